//! How a data directory became part of its cluster. This distinguishes an outdated configuration from a wrong directory.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::identity::{hex, read_text, verified, write_verified};
use super::replace::last_kept;
use super::{DataDirError, Identity};
use crate::disk;

const ORIGIN_NAME: &str = "origin.toml";
const RESTORED_OPEN_NAME: &str = "restored-open";

/// The content of `origin.toml`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The cluster that `metcd recover` replaced.
    #[serde(with = "hex", default, skip_serializing_if = "Option::is_none")]
    pub recovered_from: Option<u64>,
    /// The last `cluster.join` that led to the cluster of this member. `None` if the member joined without recording it.
    pub join: Option<Vec<String>>,
}

impl Origin {
    /// Reads the file. If it is missing or corrupted, derives the origin from the other files of the directory.
    pub fn read(data_dir: &Path) -> Origin {
        match Origin::read_file(&data_dir.join(ORIGIN_NAME)) {
            Ok(Some(origin)) => return origin,
            Ok(None) => {}
            Err(_) => tracing::warn!(data_dir = %data_dir.display(), "ignoring {ORIGIN_NAME}, which is unreadable or corrupted"),
        }
        if let Some(kept) = last_kept(data_dir) {
            return Origin::after_recovery(&kept);
        }
        let identity = Identity::read(data_dir).ok().flatten();
        let is_initial_member = identity.is_some_and(|identity| !identity.cluster_name.is_empty());
        Origin {
            recovered_from: None,
            join: is_initial_member.then(Vec::new),
        }
    }

    fn read_file(path: &Path) -> Result<Option<Origin>, DataDirError> {
        let Some(text) = read_text(path)? else { return Ok(None) };
        toml::from_str(verified(path, &text)?).map_err(|error| DataDirError::damaged(path, error.message()))
    }

    /// Returns the origin of a cluster that is recovered from `old_dir`.
    pub fn after_recovery(old_dir: &Path) -> Origin {
        Origin {
            recovered_from: Identity::read(old_dir).ok().flatten().and_then(|identity| identity.cluster_id),
            ..Origin::read(old_dir)
        }
    }

    /// Writes the file durably.
    pub fn write(&self, data_dir: &Path) -> Result<(), DataDirError> {
        let path = data_dir.join(ORIGIN_NAME);
        let body = toml::to_string(self).map_err(|error| DataDirError::io(&path, io::Error::other(error)))?;
        write_verified(&path, &format!("# Written by metcd; do not edit.\n{body}"))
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
