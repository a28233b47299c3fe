//! A directory under the name `etcd`, which etcd and metcd can own in turn.
//!
//! ```text
//! ├─ member/                 etcd owns the directory
//! ├─ member                  the marker, a regular file on which etcd exits: metcd owns the directory
//! ├─ member.converting/      etcd's files, until the converted cluster has committed an entry
//! ├─ member.before-metcd-1/  etcd's files, until the operator deletes them
//! ├─ member.reverting/       the files for etcd, while they are written
//! ├─ reverted.toml           `member/` was written from the files of metcd, which are still here
//! ```
//!
//! *Invariants*
//! - One exchange of two names changes the owner. etcd would create an empty cluster if `member` were missing.
//! - The marker is durable before Raft runs. An unbound directory has acknowledged nothing, so it can always return to etcd.
//! - metcd never changes or deletes the files that etcd has written.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::identity::{IDENTITY_NAME, hex_always, read_toml, write_toml};
use super::replace::{is_mounted, remove_tree};
use super::unbound::remove_durably;
use super::{DataDir, DataDirError, names};
use crate::config::Config;
use crate::storage::disk;

const MEMBER_NAME: &str = "member";
const CONVERTING_NAME: &str = "member.converting";
const REVERTING_NAME: &str = "member.reverting";
const KEPT_PREFIX: &str = "member.before-metcd-";
pub(super) const REVERTED_NAME: &str = "reverted.toml";
/// The default of etcd's `--quota-backend-bytes`.
pub(crate) const DEFAULT_QUOTA_BYTES: i64 = 2 << 30;

/// The content of the marker: the settings of the last start that a return to etcd needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marker {
    /// For an operator who opens the file.
    note: String,
    /// Whether the peer URLs have the scheme `https`.
    pub has_peer_tls: bool,
    /// etcd's `--wal-dir`.
    pub wal_dir: Option<String>,
    /// etcd's `--quota-backend-bytes`, or 0 without a quota. Missing in the files of 0.3.0.
    pub(crate) quota_bytes: Option<u64>,
}

impl Marker {
    /// Returns the marker for these settings.
    pub fn of(config: &Config) -> Marker {
        let wal_dir = config.as_etcd.as_ref().and_then(|etcd| etcd.wal_dir.as_ref());
        Marker {
            note: "This file stops etcd, because metcd has the data. To return to etcd, run `metcd etcd revert --data-dir DIR`.".into(),
            has_peer_tls: config.tls_peer.is_enabled(),
            wal_dir: wal_dir.map(|path| path.display().to_string()),
            quota_bytes: config.as_etcd.as_ref().map(|_| config.limits.max_store_bytes),
        }
    }

    /// Returns `None` if the marker is missing or corrupted.
    pub fn read(data_dir: &Path) -> Option<Marker> {
        read_toml(&data_dir.join(MEMBER_NAME)).ok().flatten()
    }
}

/// The content of `reverted.toml`. It identifies the files for etcd as they were written.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reverted {
    /// The cluster ID for etcd.
    #[serde(with = "hex_always")]
    pub cluster_id: u64,
    /// The index of the last entry in the log for etcd.
    pub last_index: u64,
    /// The marker that the files replaced.
    pub marker: Marker,
}

/// Returns the directory with the data of etcd, if etcd owns `data_dir` or a conversion is incomplete.
pub fn files_of_etcd(data_dir: &Path) -> Option<PathBuf> {
    let member = [MEMBER_NAME, CONVERTING_NAME].map(|name| data_dir.join(name));
    member.into_iter().find(|member| member.is_dir())
}

/// Whether etcd could start on the directory with its files.
pub fn is_owned_by_etcd(data_dir: &Path) -> bool {
    data_dir.join(MEMBER_NAME).is_dir()
}

/// Whether the files of etcd can still be needed.
pub fn is_converting(data_dir: &Path) -> bool {
    data_dir.join(CONVERTING_NAME).is_dir()
}

/// Whether `metcd etcd revert` has completed, and metcd has not taken the directory again.
pub(super) fn is_reverted(data_dir: &Path) -> bool {
    data_dir.join(REVERTED_NAME).exists() && !data_dir.join(MEMBER_NAME).is_file() && !data_dir.join(REVERTING_NAME).is_dir()
}

/// Fails if metcd cannot use a directory that etcd accepts. Changes nothing.
///
/// # Errors
/// `member` is a mount point, so the data of metcd would be outside of that volume. Or another file has a name that metcd needs.
pub fn obstacle(data_dir: &Path) -> Result<(), DataDirError> {
    let member = data_dir.join(MEMBER_NAME);
    if member.is_dir() && is_mounted(&member).map_err(|source| DataDirError::io(&member, source))? {
        return Err(DataDirError::PartMounted(member.display().to_string()));
    }
    match names::collision(data_dir).filter(|_| !data_dir.join(IDENTITY_NAME).exists()) {
        Some(name) => Err(DataDirError::Collision(data_dir.join(name).display().to_string())),
        None => Ok(()),
    }
}

/// Ends a conversion, and returns the new path of etcd's files.
///
/// # Errors
/// The directory cannot be renamed.
pub fn keep_files_of_etcd(data_dir: &Path) -> io::Result<PathBuf> {
    let kept = unused_name(data_dir, KEPT_PREFIX)?;
    fs::rename(data_dir.join(CONVERTING_NAME), &kept)?;
    disk::sync_dir(data_dir).map(|()| kept)
}

/// Returns the first path in `directory` with this prefix and a number that does not exist.
///
/// # Errors
/// All numbers are used.
pub fn unused_name(directory: &Path, prefix: &str) -> io::Result<PathBuf> {
    let mut paths = (1..u32::MAX).map(|number| directory.join(format!("{prefix}{number}")));
    paths.find(|path| !path.exists()).ok_or_else(|| io::ErrorKind::AlreadyExists.into())
}

impl DataDir {
    fn at<T>(&self, name: &str, action: impl FnOnce(&Path) -> io::Result<T>) -> Result<T, DataDirError> {
        let path = self.path.join(name);
        action(&path).map_err(|source| DataDirError::io(&path, source))
    }

    /// Replaces the directory of etcd with the marker. [`unseal`](Self::unseal) reverses this.
    ///
    /// # Errors
    /// The files cannot be written or renamed.
    pub fn seal_for_conversion(&self, marker: &Marker) -> Result<(), DataDirError> {
        self.replace_with_marker(&self.path.join(CONVERTING_NAME), marker)
    }

    /// Writes or updates the marker. A `member` directory, which must be without data, is kept under another name.
    ///
    /// # Errors
    /// The files cannot be written or renamed.
    pub fn seal(&self, marker: &Marker) -> Result<(), DataDirError> {
        if is_owned_by_etcd(&self.path) {
            let kept = self.at(MEMBER_NAME, |_| unused_name(&self.path, KEPT_PREFIX))?;
            return self.replace_with_marker(&kept, marker);
        }
        match Marker::read(&self.path).as_ref() == Some(marker) {
            true => Ok(()),
            false => write_toml(&self.path.join(MEMBER_NAME), marker),
        }
    }

    fn replace_with_marker(&self, moved: &Path, marker: &Marker) -> Result<(), DataDirError> {
        write_toml(moved, marker)?;
        if self.at(MEMBER_NAME, |member| exchange(member, moved))? {
            return Ok(());
        }
        self.at(MEMBER_NAME, |member| {
            fs::remove_file(moved).and_then(|()| fs::rename(member, moved))
        })?;
        write_toml(&self.path.join(MEMBER_NAME), marker)
    }

    /// Returns an unbound directory to its state before [`seal_for_conversion`](Self::seal_for_conversion). Idempotent.
    ///
    /// # Errors
    /// The files cannot be renamed.
    pub fn unseal(&self) -> Result<(), DataDirError> {
        self.at(CONVERTING_NAME, |moved| match (moved.is_dir(), is_owned_by_etcd(&self.path)) {
            (true, false) => self.replace_marker(CONVERTING_NAME),
            // The operator has provided other files.
            (true, true) => keep_files_of_etcd(&self.path).map(drop),
            (false, _) => remove_durably(&self.path, CONVERTING_NAME),
        })
    }

    fn replace_marker(&self, name: &str) -> io::Result<()> {
        let (member, directory) = (self.path.join(MEMBER_NAME), self.path.join(name));
        if member.exists() && exchange(&member, &directory)? {
            return remove_durably(&self.path, name);
        }
        remove_durably(&self.path, MEMBER_NAME)?;
        fs::rename(directory, member)?;
        disk::sync_dir(&self.path)
    }

    /// Returns a new empty directory for the files of etcd.
    ///
    /// # Errors
    /// Leftovers of an earlier attempt cannot be deleted.
    pub fn begin_revert(&self) -> Result<PathBuf, DataDirError> {
        self.clear_revert()?;
        self.at(REVERTING_NAME, |path| disk::create_dir_durably(path).map(|()| path.to_owned()))
    }

    /// Replaces the marker with the directory of [`begin_revert`](Self::begin_revert), which must be complete and durable.
    ///
    /// # Errors
    /// The files cannot be written or renamed.
    pub fn finish_revert(&self, reverted: &Reverted) -> Result<(), DataDirError> {
        self.seal(&reverted.marker)?;
        write_toml(&self.path.join(REVERTED_NAME), reverted)?;
        self.at(REVERTING_NAME, |_| self.replace_marker(REVERTING_NAME))
    }

    /// Returns the record of [`finish_revert`](Self::finish_revert), unless metcd has taken the directory again.
    ///
    /// # Errors
    /// The file is unreadable or corrupted.
    pub fn reverted(&self) -> Result<Option<Reverted>, DataDirError> {
        match is_reverted(&self.path) {
            true => read_toml(&self.path.join(REVERTED_NAME)),
            false => Ok(None),
        }
    }

    /// Reverses [`finish_revert`](Self::finish_revert). etcd must not have added an entry.
    ///
    /// # Errors
    /// The files cannot be renamed or deleted.
    pub fn undo_revert(&self, reverted: &Reverted) -> Result<(), DataDirError> {
        self.replace_with_marker(&self.path.join(REVERTING_NAME), &reverted.marker)?;
        self.clear_revert()
    }

    /// Deletes the leftovers of an interrupted revert. metcd must own the directory.
    ///
    /// # Errors
    /// The files cannot be deleted.
    pub fn clear_revert(&self) -> Result<(), DataDirError> {
        self.at(REVERTED_NAME, |_| remove_durably(&self.path, REVERTED_NAME))?;
        self.at(REVERTING_NAME, |path| match path.is_dir() {
            true => remove_tree(path),
            false => remove_durably(&self.path, REVERTING_NAME),
        })
    }
}

/// Exchanges two names in one directory atomically and durably. Returns false if the file system cannot do that.
fn exchange(one: &Path, other: &Path) -> io::Result<bool> {
    match renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE) {
        Ok(()) => disk::sync_dir(disk::parent_of(one)).map(|()| true),
        Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => Ok(false),
        Err(error) => Err(error.into()),
    }
}
