//! A directory under the name `etcd`, which etcd and metcd can own in turn.
//!
//! ```text
//! ├─ member/                 the files of etcd, which owns the directory. Or the marker (`marker.rs`): metcd owns the directory
//! ├─ member.sealed           metcd has written the marker, so its absence is a request to empty the member
//! ├─ member.scratch          a marker, while it is written or deleted
//! ├─ member.exchange-trial/  scratch files, while the exchange of two names is tried
//! ├─ member.converting/      etcd's files, until the converted cluster has committed an entry
//! ├─ member.before-metcd-1/  etcd's files, until the operator deletes them
//! ├─ member.reverting/       the files for etcd, while they are written
//! ├─ reverted.toml           `member/` was written from the files of metcd, which are still here
//! ```
//!
//! *Invariants*
//! - One exchange of two names changes the owner. etcd would create an empty cluster if `member` were missing. A file system without a
//!   trusted exchange gets two renames.
//! - The marker is durable before Raft runs. An unbound directory has acknowledged nothing, so it can always return to etcd.
//! - metcd never changes or deletes the files that etcd has written.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::identity::{IDENTITY_NAME, hex_always, read_toml, write_toml};
use super::marker::{self, Layout, Owner};
use super::replace::{is_mounted, remove_tree};
use super::unbound::remove_durably;
use super::{DataDir, DataDirError, Identity, names};
use crate::config::Config;
use crate::state::level::MARKER_DIRECTORY;
use crate::storage::disk::{self, Exchanger};

const MEMBER_NAME: &str = "member";
const CONVERTING_NAME: &str = "member.converting";
const REVERTING_NAME: &str = "member.reverting";
const SCRATCH_NAME: &str = "member.scratch";
const TRIAL_NAME: &str = "member.exchange-trial";
pub(super) const SEALED_NAME: &str = "member.sealed";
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
    /// `cluster.feature_level` does not keep a rollback to 0.3.0 possible.
    #[serde(default)]
    allows_directory: bool,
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
            allows_directory: config.cluster.feature_level.is_none_or(|level| level >= MARKER_DIRECTORY),
        }
    }

    /// Returns `None` if the marker is missing or corrupted.
    pub fn read(data_dir: &Path) -> Option<Marker> {
        let member = data_dir.join(MEMBER_NAME);
        if !marker::exists(&member) {
            return None;
        }
        read_toml(&marker::settings_file(&member)).ok().flatten()
    }

    /// Returns the marker that a revert has removed, even if a crash has interrupted that revert.
    pub(crate) fn before_revert(data_dir: &Path) -> Option<Marker> {
        let reverted: Reverted = read_toml(&data_dir.join(REVERTED_NAME)).ok()??;
        Some(reverted.marker)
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
    member.into_iter().find(|member| is_for_etcd(member))
}

fn is_for_etcd(path: &Path) -> bool {
    path.is_dir() && !marker::exists(path)
}

/// Whether etcd could start on the directory with its files.
pub fn is_owned_by_etcd(data_dir: &Path) -> bool {
    is_for_etcd(&data_dir.join(MEMBER_NAME))
}

/// Whether the files of etcd can still be needed.
pub fn is_converting(data_dir: &Path) -> bool {
    is_for_etcd(&data_dir.join(CONVERTING_NAME))
}

/// Whether `member` was deleted or emptied, which leaves etcd without its data. An unreadable file does not count as deleted.
pub(crate) fn is_erased(data_dir: &Path) -> bool {
    let member = data_dir.join(MEMBER_NAME);
    let lacks_database = member.join("snap/db").try_exists().is_ok_and(|exists| !exists);
    data_dir.join(SEALED_NAME).exists() && lacks_database && !marker::exists(&member)
}

/// Makes the data of metcd independent of `member`, until the next start under the name `etcd`.
pub(crate) fn detach_marker(data_dir: &Path) -> Result<(), DataDirError> {
    remove_durably(data_dir, SEALED_NAME).map_err(|source| DataDirError::io(data_dir, source))
}

/// Rejects a marker that was copied or moved back without its data. etcd would serve that data, so the member must not start without it.
pub(super) fn check_marker(data_dir: &Path) -> Result<(), DataDirError> {
    let Some(Layout::Directory(owner)) = marker::layout(&data_dir.join(MEMBER_NAME)) else {
        return Ok(());
    };
    let is_own = Identity::read(data_dir)?.is_some_and(|identity| identity.incarnation == owner.incarnation);
    // A recovery replaces the data next to the marker.
    let is_recovered = DataDir::is_bound(data_dir) && !data_dir.join(SEALED_NAME).exists();
    if is_own || is_recovered {
        return Ok(());
    }
    Err(DataDirError::Mismatch {
        path: data_dir.display().to_string(),
        what: "the member",
        theirs: "whose marker is in `member`".to_owned(),
        ours: "a directory without its data".to_owned(),
        remedy: "metcd keeps its data next to `member`. Restore the entire data directory, or move the content of before-recovery-N \
                 back. For an empty member, delete `member`",
    })
}

/// Replaces the regular file of 0.3.0 with the directory, when that release can no longer open the data.
pub(super) fn upgrade_marker(data_dir: &Path, identity: &Identity) -> Result<(), DataDirError> {
    match Marker::read(data_dir) {
        Some(marker) if identity.format >= MARKER_DIRECTORY && data_dir.join(MEMBER_NAME).is_file() => seal(data_dir, identity, &marker),
        Some(_) | None => Ok(()),
    }
}

/// Whether `metcd etcd revert` has completed, and metcd has not taken the directory again.
pub(super) fn is_reverted(data_dir: &Path) -> bool {
    data_dir.join(REVERTED_NAME).exists() && !marker::exists(&data_dir.join(MEMBER_NAME)) && !is_for_etcd(&data_dir.join(REVERTING_NAME))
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
        replace_with_marker(&self.path, &self.identity, &self.path.join(CONVERTING_NAME), marker)
    }

    /// Writes or updates the marker. A `member` directory, which must be without data, is kept under another name.
    ///
    /// # Errors
    /// The files cannot be written or renamed.
    pub fn seal(&self, marker: &Marker) -> Result<(), DataDirError> {
        seal(&self.path, &self.identity, marker)
    }

    /// Returns an unbound directory to its state before [`seal_for_conversion`](Self::seal_for_conversion). Idempotent.
    ///
    /// # Errors
    /// The files cannot be renamed.
    pub fn unseal(&self) -> Result<(), DataDirError> {
        self.at(CONVERTING_NAME, |moved| match (is_for_etcd(moved), is_owned_by_etcd(&self.path)) {
            (true, false) => self.replace_marker(CONVERTING_NAME),
            // The operator has provided other files.
            (true, true) => keep_files_of_etcd(&self.path).map(drop),
            (false, _) => remove_marker(moved),
        })
    }

    fn replace_marker(&self, name: &str) -> io::Result<()> {
        let member = self.path.join(MEMBER_NAME);
        let directory = self.path.join(name);
        remove_durably(&self.path, SEALED_NAME)?;
        if member.exists() && exchange_member(&self.path, &directory)? {
            return remove_marker(&directory);
        }
        clear_scratch(&self.path)?;
        // No sync separates the renames, because etcd would create an empty cluster after a crash between them.
        if member.try_exists()? {
            fs::rename(&member, self.path.join(SCRATCH_NAME))?;
        }
        fs::rename(directory, member)?;
        disk::sync_dir(&self.path)?;
        clear_scratch(&self.path)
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
        replace_with_marker(&self.path, &self.identity, &self.path.join(REVERTING_NAME), &reverted.marker)?;
        self.clear_revert()
    }

    /// Deletes the leftovers of an interrupted revert. metcd must own the directory.
    ///
    /// # Errors
    /// The files cannot be deleted.
    pub fn clear_revert(&self) -> Result<(), DataDirError> {
        self.at(REVERTED_NAME, |_| remove_durably(&self.path, REVERTED_NAME))?;
        self.at(REVERTING_NAME, |path| match is_for_etcd(path) {
            true => remove_tree(path),
            false => remove_marker(path),
        })
    }
}

fn layout(data_dir: &Path, identity: &Identity, marker: &Marker) -> Layout {
    // 0.3.0 would take a directory for the data of etcd.
    let can_roll_back = identity.format < MARKER_DIRECTORY && (!marker.allows_directory || data_dir.join(MEMBER_NAME).is_file());
    if can_roll_back {
        return Layout::File;
    }
    Layout::Directory(Owner {
        incarnation: identity.incarnation,
    })
}

fn seal(data_dir: &Path, identity: &Identity, marker: &Marker) -> Result<(), DataDirError> {
    let io_error = |source| DataDirError::io(data_dir, source);
    let member = data_dir.join(MEMBER_NAME);
    let layout = layout(data_dir, identity, marker);
    let is_marker = marker::exists(&member);
    if !is_marker || member.is_file() != (layout == Layout::File) {
        let kept = unused_name(data_dir, KEPT_PREFIX).map_err(io_error)?;
        replace_with_marker(data_dir, identity, &kept, marker)?;
        if is_marker {
            remove_marker(&kept).map_err(io_error)?;
        }
    } else if marker::layout(&member) != Some(layout) || Marker::read(data_dir).as_ref() != Some(marker) {
        marker::write(&member, marker, layout)?;
    }
    if !data_dir.join(SEALED_NAME).exists() {
        let text = b"If `member` is deleted, the next start under the name etcd is that of an empty member.\n";
        disk::write_atomically(&data_dir.join(SEALED_NAME), text).map_err(io_error)?;
    }
    Ok(())
}

/// Puts a new marker in the place of `member`, whose content gets the path `moved`.
fn replace_with_marker(data_dir: &Path, identity: &Identity, moved: &Path, marker: &Marker) -> Result<(), DataDirError> {
    let member = data_dir.join(MEMBER_NAME);
    let scratch = data_dir.join(SCRATCH_NAME);
    let io_error = |source| DataDirError::io(&member, source);
    // Without an atomic exchange, a crash can leave no `member`. That must not empty the member.
    detach_marker(data_dir)?;
    if marker::exists(moved) {
        remove_marker(moved).map_err(io_error)?;
    }
    clear_scratch(data_dir).map_err(io_error)?;
    // Under another name, an incomplete marker would count as the files of etcd.
    marker::write(&scratch, marker, layout(data_dir, identity, marker))?;
    let install = || {
        if member.symlink_metadata().is_ok() {
            fs::rename(&scratch, moved)?;
            disk::sync_dir(data_dir)?;
            if exchange_member(data_dir, moved)? {
                return Ok(());
            }
            fs::rename(moved, &scratch)?;
            fs::rename(&member, moved)?;
        }
        fs::rename(&scratch, &member)?;
        disk::sync_dir(data_dir)
    };
    install().map_err(io_error)
}

/// Exchanges the names of `member` and `other`. Returns false if the file system is not trusted with that.
fn exchange_member(data_dir: &Path, other: &Path) -> io::Result<bool> {
    match Exchanger::after_trial(&data_dir.join(TRIAL_NAME)) {
        Some(exchanger) => exchanger.exchange(&data_dir.join(MEMBER_NAME), other),
        None => Ok(false),
    }
}

/// Deletes a marker atomically and durably, if it exists.
fn remove_marker(path: &Path) -> io::Result<()> {
    let data_dir = disk::parent_of(path);
    clear_scratch(data_dir)?;
    if !path.try_exists()? {
        return Ok(());
    }
    fs::rename(path, data_dir.join(SCRATCH_NAME))?;
    disk::sync_dir(data_dir)?;
    clear_scratch(data_dir)
}

fn clear_scratch(data_dir: &Path) -> io::Result<()> {
    let scratch = data_dir.join(SCRATCH_NAME);
    // Scripts save snapshots below `member`.
    if !marker::remove(&scratch)? {
        fs::rename(scratch, unused_name(data_dir, "member.other-files-")?)?;
    }
    Ok(())
}
