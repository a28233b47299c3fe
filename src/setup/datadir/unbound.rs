//! The state of a directory before its first start has selected a cluster, and the way back to that state.

use std::path::Path;
use std::{fs, io};

use metcd_storage::disk;
use serde::{Deserialize, Serialize};

use super::identity::{hex_always, read_toml, write_toml};
use super::origin::{CLAIM_NAME, EtcdPast, Founding, ORIGIN_NAME, SOURCE_NAME};
use super::{DataDir, DataDirError, advertised, names};
use crate::config::InitialMember;

pub(super) const UNBOUND_NAME: &str = "first-start.toml";
pub(super) const DISCARDED_NAME: &str = "discarded";

/// The content of `first-start.toml`. The file is deleted when the directory is bound to its cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unbound {
    /// Set by a restore or a recovery.
    pub restored: Option<RestoredState>,
    /// The votes of this member on the identity of a new cluster.
    pub votes: Option<Votes>,
}

/// The first state of a cluster that has not started yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredState {
    /// Equal on all members that were restored from one backup with one member list.
    #[serde(with = "hex_always")]
    pub fingerprint: u64,
    pub members: Vec<InitialMember>,
    /// The first start raises the revision, so that two restores of one backup have different revisions.
    #[serde(default)]
    pub jumps: bool,
    /// Set by etcd's `--force-new-cluster`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub etcd: Option<EtcdPast>,
}

/// The durable state of one member in the agreement on a new cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Votes {
    /// The votes apply only to members with this fingerprint.
    #[serde(with = "hex_always")]
    pub fingerprint: u64,
    /// The member accepts no proposal with a lower ballot.
    pub promised: Ballot,
    /// The accepted proposal with the highest ballot.
    pub accepted: Option<Proposal>,
}

/// Orders proposals. Each member has its own ballots.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Ballot {
    /// Increases with each attempt.
    pub round: u32,
    /// The proposing member.
    pub member: u64,
}

/// The proposed identity of a new cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Proposal {
    pub ballot: Ballot,
    /// A random number.
    #[serde(with = "hex_always")]
    pub cluster_id: u64,
    /// The other facts that all initial members need.
    pub founding: Founding,
}

impl DataDir {
    /// Returns `None` if the directory belongs to a cluster.
    ///
    /// # Errors
    /// The file is unreadable or corrupted.
    pub fn unbound(&self) -> Result<Option<Unbound>, DataDirError> {
        // An older release starts a restored directory without deleting the file.
        if !self.is_new() && self.identity.has_log {
            return Ok(None);
        }
        let unbound: Unbound = read_toml(&self.path.join(UNBOUND_NAME))?.unwrap_or_default();
        Ok(match self.is_new() {
            true => Some(Unbound { restored: None, ..unbound }),
            false => Some(unbound).filter(|unbound| unbound.restored.is_some()),
        })
    }

    /// Writes `first-start.toml` durably.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write_unbound(&self, unbound: &Unbound) -> Result<(), DataDirError> {
        write_toml(&self.path.join(UNBOUND_NAME), unbound)
    }

    /// Ends the first start. A restored directory exchanges its fingerprint for the cluster ID.
    ///
    /// # Errors
    /// See [`set_cluster`](Self::set_cluster).
    pub fn bind(&mut self, cluster_id: u64, node_id: u64) -> Result<(), DataDirError> {
        if self.unbound()?.is_some() {
            self.identity.cluster_id = None;
        }
        self.set_cluster(cluster_id, node_id)?;
        remove_durably(&self.path, UNBOUND_NAME).map_err(|source| DataDirError::io(&self.path, source))
    }

    /// Makes the next start treat the directory as empty. It must contain no acknowledged write.
    pub fn note_discarded(&self) -> io::Result<()> {
        disk::write_atomically(&self.path.join(DISCARDED_NAME), b"The next start deletes this unused cluster.\n")
    }

    /// Like [`note_discarded`](Self::note_discarded), for a member that is not running.
    ///
    /// # Errors
    /// The files cannot be written.
    pub fn discard(&self) -> Result<(), DataDirError> {
        self.note_discarded().map_err(|source| DataDirError::io(&self.path, source))?;
        complete_discard(&self.path)
    }

    /// Whether a directory has the data of a cluster, also from a restore. It needs no lock, and an unreadable identity counts as data.
    pub fn is_bound(path: &Path) -> bool {
        let has_cluster = super::Identity::read(path).map(|identity| identity.is_some_and(|identity| identity.cluster_id.is_some()));
        has_cluster.unwrap_or(true) && !path.join(DISCARDED_NAME).exists()
    }
}

/// Completes [`DataDir::note_discarded`]. The identity without a cluster is the commit point.
pub(super) fn complete_discard(path: &Path) -> Result<(), DataDirError> {
    let io_error = |source| DataDirError::io(path, source);
    if !path.join(DISCARDED_NAME).try_exists().map_err(io_error)? {
        return Ok(());
    }
    if let Some(identity) = super::Identity::read(path)? {
        let cluster_id = None;
        super::Identity { cluster_id, ..identity }.write(path)?;
    }
    for name in [ORIGIN_NAME, CLAIM_NAME, SOURCE_NAME, advertised::ADVERTISED_NAME, DISCARDED_NAME] {
        remove_durably(path, name).map_err(io_error)?;
    }
    Ok(())
}

/// Deletes what an interrupted first start or restore left in a directory without a cluster. Raft has never run on that data, or it was
/// discarded. The subdirectories stay, because they can be mount points.
pub(super) fn clear_data(path: &Path) -> io::Result<()> {
    for directory in names::PARTS {
        empty(&names::locate(path, directory))?;
    }
    Ok(())
}

/// Deletes the content of a directory durably, if the directory exists.
pub fn empty(directory: &Path) -> io::Result<()> {
    if !directory.is_dir() {
        return Ok(());
    }
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        match entry.file_type()?.is_dir() {
            true if entry.file_name() == "lost+found" => {}
            true => fs::remove_dir_all(entry.path())?,
            false => fs::remove_file(entry.path())?,
        }
    }
    disk::sync_dir(directory)
}

pub(super) fn remove_durably(directory: &Path, name: &str) -> io::Result<()> {
    match fs::remove_file(directory.join(name)) {
        Ok(()) => disk::sync_dir(directory),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}
