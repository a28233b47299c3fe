//! How a data directory became part of its cluster. This distinguishes an outdated configuration from a wrong directory.

use std::io;
use std::path::Path;

use metcd_storage::disk;
use serde::{Deserialize, Serialize};

use super::identity::{hex, hex_always, read_toml, write_toml};
use super::{DataDirError, Identity, copies};

pub(super) const ORIGIN_NAME: &str = "origin.toml";
/// The file of a [`Claim`].
pub const CLAIM_NAME: &str = "listed-by.toml";
pub(super) const SOURCE_NAME: &str = "joined-from.toml";
pub(super) const RESTORED_OPEN_NAME: &str = "restored-open";

/// The content of `origin.toml`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The cluster that `metcd recover` replaced.
    #[serde(with = "hex", default, skip_serializing_if = "Option::is_none")]
    pub recovered_from: Option<u64>,
    /// The last `cluster.join` that led to the cluster of this member. `None` if the member joined without recording it.
    pub join: Option<Vec<String>>,
    /// `None` if a release before 0.3.0 created the cluster, or until a joining member has learned it from a peer.
    pub founding: Option<Founding>,
}

/// The facts about the creation of a cluster, which are equal on all members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Founding {
    /// A hash of the initial members and of the cluster name or the backup. Separate clusters can have the same fingerprint.
    #[serde(with = "hex_always")]
    pub fingerprint: u64,
    /// The feature level of the first state. A restored cluster has the level of its backup, and this selects the rules for its counters.
    pub level: u32,
    /// Wall-clock time. It selects the first revision after a restore. Release 0.3.0 also compares it between clusters.
    pub created_ms: u64,
    /// Whether a restore or a recovery provided the first state.
    pub is_restored: bool,
    /// Set after a conversion of etcd's data, and after etcd's `--force-new-cluster`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub etcd: Option<EtcdPast>,
}

/// The cluster that a new cluster continues for the clients of etcd.
///
/// Raft uses another cluster ID, because etcd gives each restore with one member list the same ID.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EtcdPast {
    /// The cluster ID in the responses of the etcd API.
    #[serde(with = "hex_always")]
    pub cluster_id: u64,
    /// The term of the last converted entry. The etcd API adds it to each term, because clients reject a lower term from the same cluster.
    pub term: u64,
    /// The index of that entry.
    pub index: u64,
    /// Identifies the snapshot of a restored etcd that has never had a leader. Otherwise 0.
    #[serde(with = "hex_always")]
    pub digest: u64,
}

/// Another cluster that could write has reached this member and a majority of the voters. The member rejects requests.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Claim {
    /// The other cluster.
    #[serde(with = "hex_always")]
    pub cluster_id: u64,
    /// The peer URLs of its other members.
    pub peer_urls: Vec<String>,
    /// The voters of this cluster at that time. Empty in the files of 0.3.0.
    #[serde(default)]
    pub voters: Vec<u64>,
    /// The voters have received the requests of the other cluster. Missing before 0.5.0.
    #[serde(default)]
    pub is_confirmed: bool,
}

impl Claim {
    /// Reads the file. A corrupted file is a claim of an unknown cluster.
    pub fn read(data_dir: &Path) -> Option<Claim> {
        read_toml(&data_dir.join(CLAIM_NAME)).unwrap_or_else(|_| Some(Claim::default()))
    }

    /// Writes the file durably.
    pub fn write(&self, data_dir: &Path) -> Result<(), DataDirError> {
        write_toml(&data_dir.join(CLAIM_NAME), self)
    }

    /// Deletes the file durably.
    pub fn remove(data_dir: &Path) -> Result<(), DataDirError> {
        super::unbound::remove_durably(data_dir, CLAIM_NAME).map_err(|source| DataDirError::io(data_dir, source))
    }
}

/// The members from which a joining member expects its first state. Its configuration need not list them.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Source {
    /// Describes the member that had the newest state.
    pub member: String,
    pub peer_urls: Vec<String>,
}

impl Source {
    /// Returns `None` if the file is missing or corrupted.
    pub fn read(data_dir: &Path) -> Option<Source> {
        read_toml(&data_dir.join(SOURCE_NAME)).ok().flatten()
    }

    pub fn write(&self, data_dir: &Path) -> Result<(), DataDirError> {
        write_toml(&data_dir.join(SOURCE_NAME), self)
    }
}

impl Origin {
    /// Reads the file. If it is missing or corrupted, derives the origin from the other files of the directory.
    pub fn read(data_dir: &Path) -> Origin {
        match read_toml(&data_dir.join(ORIGIN_NAME)) {
            Ok(Some(origin)) => return origin,
            Ok(None) => {}
            Err(_) => tracing::warn!(data_dir = %data_dir.display(), "ignoring {ORIGIN_NAME}, which is unreadable or corrupted"),
        }
        if let Some(kept) = copies::last(data_dir) {
            return Origin::after_recovery(&kept);
        }
        let identity = Identity::read(data_dir).ok().flatten();
        let is_initial_member = identity.is_some_and(|identity| !identity.cluster_name.is_empty());
        Origin {
            join: is_initial_member.then(Vec::new),
            ..Origin::default()
        }
    }

    /// Returns the origin of a cluster that is recovered from `old_dir`.
    pub fn after_recovery(old_dir: &Path) -> Origin {
        Origin {
            recovered_from: Identity::read(old_dir).ok().flatten().and_then(|identity| identity.cluster_id),
            founding: None,
            ..Origin::read(old_dir)
        }
    }

    /// Writes the file durably.
    pub fn write(&self, data_dir: &Path) -> Result<(), DataDirError> {
        write_toml(&data_dir.join(ORIGIN_NAME), self)
    }
}

/// Records that the directory was restored from a backup in which authentication is disabled.
pub fn mark_restored_open(data_dir: &Path) -> io::Result<()> {
    let text = b"Restored without authentication. A start with auth.root_token_file enables it.\n";
    disk::write_atomically(&data_dir.join(RESTORED_OPEN_NAME), text)
}

/// Returns whether authentication has been disabled ever since the directory was restored.
pub fn is_restored_open(data_dir: &Path) -> bool {
    data_dir.join(RESTORED_OPEN_NAME).exists()
}

/// Deletes the marker of [`mark_restored_open`].
pub fn clear_restored_open(data_dir: &Path) -> io::Result<()> {
    std::fs::remove_file(data_dir.join(RESTORED_OPEN_NAME))?;
    disk::sync_dir(data_dir)
}
