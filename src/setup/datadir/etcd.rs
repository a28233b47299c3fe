//! The directory `member` of etcd's command line, which etcd and metcd can own in turn.
//!
//! Procedures for etcd save, replace and delete either `member`, or its `snap` and `wal`. The data directory of metcd is inside `snap`,
//! so they act on it as on the database of etcd. These three directories are never renamed, so each can be a link or a mount point.
//!
//! ```text
//! member/
//! ├─ wal/                          the log of etcd, or a part of the marker (`marker.rs`)
//! ├─ snap/db                       the database of etcd, which then owns `member`. Otherwise the data directory of metcd
//! ├─ snap/metcd/                   that data directory while etcd can own `member` (`place.rs`). In both places, it also has:
//!    ├─ member.marker              the settings for a return to etcd
//!    ├─ member.converting/         etcd's database, until the converted cluster has committed an entry. Its other files stay in place
//!    ├─ member.outdated/           etcd's files, while they are collected
//!    ├─ member.before-metcd-1/     etcd's files, until the operator deletes them
//!    ├─ member.reverting/          the database for etcd, while it is written
//!    ├─ reverted.toml              the files of etcd were written from those of metcd, which are still here
//! ```
//!
//! *Invariants*
//! - One rename or exchange of `snap/db` changes the owner. etcd never finds both its database and its log missing, and so creates no empty cluster.
//! - The marker is durable before Raft runs. An unbound directory has acknowledged nothing, so it can always return to etcd.
//! - metcd never changes or deletes the files that etcd has written.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::identity::{BOOT_NAME, IDENTITY_NAME, hex_always, read_toml, write_toml};
pub use super::marker::Marker;
use metcd_storage::disk;
use metcd_storage::snapshot::etcd::is_etcd_file;

use super::marker::{self, DATABASE};
use super::place::Places;
use super::replace::{names_in, remove_tree};
use super::unbound::remove_durably;
use super::{DataDir, DataDirError};
use crate::config::given_directory;

pub(super) const CONVERTING_NAME: &str = "member.converting";
pub(super) const REVERTING_NAME: &str = "member.reverting";
pub(super) const OUTDATED_NAME: &str = "member.outdated";
pub(super) const KEPT_PREFIX: &str = "member.before-metcd-";
pub(super) const REVERTED_NAME: &str = "reverted.toml";
/// The default of etcd's `--quota-backend-bytes`.
pub const DEFAULT_QUOTA_BYTES: i64 = 2 << 30;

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

/// Returns the marker that a revert has removed, even if a crash has interrupted that revert.
pub fn marker_before_revert(data_dir: &Path) -> Option<Marker> {
    let reverted: Reverted = read_toml(&data_dir.join(REVERTED_NAME)).ok()??;
    Some(reverted.marker)
}

/// Returns the directory `member` that belongs to a data directory of metcd or etcd.
pub fn member(data_dir: &Path) -> PathBuf {
    given_directory(data_dir).join("member")
}

/// Returns `member` if etcd owns it. It can be without data.
pub fn files_of_etcd(data_dir: &Path) -> Option<PathBuf> {
    is_owned_by_etcd(data_dir).then(|| member(data_dir))
}

/// Whether etcd could start on the directory with its files.
pub fn is_owned_by_etcd(data_dir: &Path) -> bool {
    let member = member(data_dir);
    if !member.is_dir() || marker::exists(&member) {
        return false;
    }
    if member.join(DATABASE).exists() {
        return true;
    }
    if is_converting(data_dir) {
        return false;
    }
    // etcd rebuilds a missing database from its log. If metcd has created `member`, a log in a --wal-dir is from an earlier member.
    let is_from_etcd = !Places::of(data_dir).beside.exists() || data_dir.join(REVERTED_NAME).exists();
    is_from_etcd || has_other_files_of_etcd(&member)
}

/// Whether `member` has a database, a log or a snapshot of etcd.
pub fn has_files_of_etcd(member: &Path) -> bool {
    has_database_of_etcd(member) || has_other_files_of_etcd(member)
}

/// Whether a member of metcd still has its marker as the only log. etcd creates a missing database before it exits on that log.
pub fn has_only_log_of_marker(data_dir: &Path) -> bool {
    let member = member(data_dir);
    DataDir::is_bound(data_dir) && marker::has_log(&member) && !has_other_files_of_etcd(&member)
}

/// Creates a missing database as an empty file, which has the same meaning for etcd. The directory then stays with etcd although metcd
/// adds its own files.
pub fn create_missing_database(member: &Path) -> io::Result<()> {
    let database = member.join(DATABASE);
    if database.exists() {
        return Ok(());
    }
    disk::create_dir_durably(disk::parent_of(&database))?;
    disk::write_atomically(&database, b"")
}

/// Whether the files of etcd can still be needed.
pub fn is_converting(data_dir: &Path) -> bool {
    has_database_of_etcd(&data_dir.join(CONVERTING_NAME))
}

pub(super) fn has_database_of_etcd(member: &Path) -> bool {
    member.join(DATABASE).exists() && !marker::exists(member)
}

/// Whether `metcd etcd revert` has completed, and metcd has not taken the directory again.
pub(super) fn is_reverted(data_dir: &Path) -> bool {
    let is_installed = !marker::exists(&member(data_dir)) && !has_database_of_etcd(&data_dir.join(REVERTING_NAME));
    is_installed && data_dir.join(REVERTED_NAME).exists()
}

/// Rejects a marker without its data, for example a copy of `member` from a release before 0.9.0. The member must not start empty.
///
/// Also rejects the results of `cp SNAPSHOT member/snap/db` and `cp -a SAVED member/snap/db`, which succeed without restoring anything,
/// and of a copy of etcd's files over `member`, which fails only for the database.
pub fn check_marker(data_dir: &Path) -> Result<(), DataDirError> {
    let member = member(data_dir);
    let database = member.join(DATABASE);
    for path in names_in(&database).into_iter().flatten().map(|name| database.join(name)) {
        if path.is_file() && is_etcd_file(&path) {
            return Err(DataDirError::DatabaseInside(path.display().to_string()));
        }
        if path.join(marker::INSIDE_NAME).exists() {
            return Err(DataDirError::CopyInside(path.display().to_string()));
        }
    }
    let lacks = |name| data_dir.join(name).try_exists().is_ok_and(|exists| !exists);
    let is_settled = [CONVERTING_NAME, OUTDATED_NAME, REVERTING_NAME, REVERTED_NAME]
        .into_iter()
        .all(lacks);
    if is_settled && database.is_dir() && DataDir::is_bound(data_dir) {
        let mut files = other_files_of_etcd(&member).into_iter().flatten();
        if files.any(|file| file.extension().is_some_and(|extension| extension == "wal" || extension == "snap")) {
            return Err(DataDirError::LogBeside(member.display().to_string()));
        }
    }
    match marker::exists(&member) && lacks(IDENTITY_NAME) && lacks(BOOT_NAME) {
        true => Err(DataDirError::MarkerWithoutData(member.display().to_string())),
        false => Ok(()),
    }
}

/// Returns the paths of etcd's log and snapshot files, relative to `member`. Scripts save other files in the same directories.
fn other_files_of_etcd(member: &Path) -> io::Result<Vec<PathBuf>> {
    let is_of_etcd = |name: &str| {
        let is_numbered = name.get(..16).is_some_and(|number| u64::from_str_radix(number, 16).is_ok());
        is_numbered || name.starts_with("db.tmp.") || ["0.tmp", "1.tmp"].contains(&name)
    };
    let mut files = Vec::new();
    for directory in ["snap", "wal"].map(Path::new) {
        if !member.join(directory).is_dir() {
            continue;
        }
        for entry in fs::read_dir(member.join(directory))? {
            let entry = entry?;
            if entry.file_name().to_str().is_some_and(is_of_etcd) && !marker::is_placeholder(&entry.path()) {
                files.push(directory.join(entry.file_name()));
            }
        }
    }
    Ok(files)
}

/// Unreadable directories count as files.
pub(super) fn has_other_files_of_etcd(member: &Path) -> bool {
    !other_files_of_etcd(member).is_ok_and(|files| files.is_empty())
}

/// Moves one file between two directories with the structure of `member`.
fn move_file(relative: &Path, from: &Path, to: &Path) -> io::Result<()> {
    disk::create_dir_durably(disk::parent_of(&to.join(relative)))?;
    disk::move_durably(&from.join(relative), &to.join(relative))
}

/// Ends a conversion.
///
/// # Errors
/// The files cannot be moved. The next start continues.
pub fn keep_files_of_etcd(data_dir: &Path) -> Result<Option<PathBuf>, DataDirError> {
    let converting = data_dir.join(CONVERTING_NAME);
    disk::move_durably(&converting, &data_dir.join(OUTDATED_NAME)).map_err(|source| DataDirError::io(&converting, source))?;
    complete_marker(data_dir)
}

/// Moves the outdated files of etcd out of the way, and returns their new path. The database must be the marker.
fn complete_marker(data_dir: &Path) -> Result<Option<PathBuf>, DataDirError> {
    let member = member(data_dir);
    let outdated = data_dir.join(OUTDATED_NAME);
    let collect = || {
        for file in other_files_of_etcd(&member)? {
            move_file(&file, &member, &outdated)?;
        }
        outdated.exists().then(|| keep(&outdated)).transpose()
    };
    let kept = collect().map_err(|source| DataDirError::io(&outdated, source))?;
    marker::write_log(&member)?;
    Ok(kept)
}

/// Renames a directory with files of etcd to the next `member.before-metcd-N`.
pub(super) fn keep(files: &Path) -> io::Result<PathBuf> {
    let kept = unused_name(disk::parent_of(files), KEPT_PREFIX)?;
    disk::move_durably(files, &kept).map(|()| kept)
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

    /// Replaces the database of etcd with this directory, which changes its [`path`](Self::path). [`unseal`](Self::unseal) reverses this.
    ///
    /// # Errors
    /// The files cannot be written or renamed.
    pub fn seal_for_conversion(&mut self, marker: &Marker) -> Result<(), DataDirError> {
        let member = member(&self.path);
        self.at(CONVERTING_NAME, |converting| {
            let (database, moved) = (member.join(DATABASE), converting.join(DATABASE));
            disk::create_dir_durably(disk::parent_of(&moved))?;
            // Without hard links, a crash can leave no database. etcd then rebuilds it from its log, or exits.
            match fs::hard_link(&database, &moved) {
                Ok(()) => disk::sync_dir(disk::parent_of(&moved)),
                Err(_) => disk::move_durably(&database, &moved),
            }
        })?;
        self.move_in(Some(marker))
    }

    /// Writes or updates the marker, which can change the [`path`](Self::path). Files of etcd, which must be outdated or without data, are
    /// kept under another name.
    ///
    /// # Errors
    /// The marker cannot be written.
    pub fn seal(&mut self, marker: &Marker) -> Result<(), DataDirError> {
        self.seal_database(marker)?;
        self.become_database()
    }

    /// Puts this directory in the place of a marker, which changes its [`path`](Self::path). Idempotent.
    ///
    /// # Errors
    /// The directory cannot be renamed.
    pub fn become_database(&mut self) -> Result<(), DataDirError> {
        // The log is first, because it stops etcd if a crash leaves no database.
        let completed = (!is_converting(&self.path)).then(|| complete_marker(&self.path));
        self.move_in(Marker::read(&member(&self.path)).as_ref())?;
        match completed {
            None | Some(Ok(None)) => {}
            Some(Ok(Some(kept))) => {
                let kept = self.path.join(kept.file_name().unwrap_or_default());
                tracing::info!(kept = %kept.display(), "moved outdated files of etcd, which can be deleted");
            }
            Some(Err(error)) => tracing::warn!(%error, "cannot move the outdated files of etcd; the next start tries again"),
        }
        Ok(())
    }

    /// Completes a return to etcd that a crash has interrupted between its two renames.
    pub(super) fn install_successor(&self) -> Result<(), DataDirError> {
        let places = Places::of(&self.path);
        self.at(OUTDATED_NAME, |outdated| {
            if places.database.is_dir() {
                return places.remove_leftovers();
            }
            // During a conversion, the file is a second link to the original database, which `unseal` returns. With a marker, metcd
            // has taken the directory back, and can have acknowledged later writes.
            if is_converting(&self.path) || marker::exists(&member(&self.path)) {
                return fs::remove_file(&places.successor);
            }
            // etcd creates an empty database before it exits on the log of a revert.
            if places.database.exists() {
                move_file(DATABASE.as_ref(), &member(&self.path), outdated)?;
            }
            disk::move_durably(&places.successor, &places.database)
        })
    }

    fn seal_database(&self, marker: &Marker) -> Result<(), DataDirError> {
        let member = member(&self.path);
        if has_database_of_etcd(&member) {
            self.at(OUTDATED_NAME, |outdated| move_file(DATABASE.as_ref(), &member, outdated))?;
        }
        match Marker::read(&member).as_ref() == Some(marker) {
            true => Ok(()),
            false => marker::write_database(&member, Some(marker)),
        }
    }

    /// Returns an unbound directory to its state and its path before [`seal_for_conversion`](Self::seal_for_conversion). Idempotent.
    ///
    /// # Errors
    /// The files cannot be renamed.
    pub fn unseal(&mut self) -> Result<(), DataDirError> {
        let member = member(&self.path);
        if is_converting(&self.path) && member.join(DATABASE).is_dir() {
            let original = self.path.join(CONVERTING_NAME).join(DATABASE);
            self.move_out(|successor| {
                // Without hard links, the database follows below.
                let _ = fs::hard_link(original, successor);
                Ok(())
            })?;
        }
        let inode = |member: &Path| member.join(DATABASE).metadata().map(|file| (file.dev(), file.ino())).ok();
        self.at(CONVERTING_NAME, |converting| {
            if is_converting(&self.path) {
                if !has_database_of_etcd(&member) {
                    move_file(DATABASE.as_ref(), converting, &member)?;
                } else if inode(&member) != inode(converting) {
                    // The operator has provided other files.
                    keep(converting)?;
                }
            }
            remove_tree(converting)?;
            disk::sync_dir(&self.path)
        })
    }

    /// Clears `member` except for the marker's database, and returns a new directory for the content of its `snap`.
    ///
    /// # Errors
    /// Earlier files cannot be moved or deleted.
    pub fn begin_revert(&self, marker: &Marker) -> Result<PathBuf, DataDirError> {
        self.seal_database(marker)?;
        self.clear_revert()?;
        complete_marker(&self.path)?;
        self.at(REVERTING_NAME, |reverting| {
            marker::remove_log(&member(&self.path))?;
            disk::create_dir_durably(&reverting.join("snap")).map(|()| reverting.join("snap"))
        })
    }

    /// Replaces the marker with the files of [`begin_revert`](Self::begin_revert), which can change the [`path`](Self::path). They and the
    /// log must be complete and durable.
    ///
    /// # Errors
    /// The files cannot be written or renamed.
    pub fn finish_revert(&mut self, reverted: &Reverted) -> Result<(), DataDirError> {
        write_toml(&self.path.join(REVERTED_NAME), reverted)?;
        let (member, owner) = (member(&self.path), self.at(IDENTITY_NAME, Path::metadata)?);
        self.at(REVERTING_NAME, |reverting| {
            disk::give_to(&owner, &self.path.canonicalize()?)?;
            let files = other_files_of_etcd(reverting)?;
            files.iter().try_for_each(|file| move_file(file, reverting, &member))
        })?;
        if member.join(DATABASE).is_dir() {
            let database = self.path.join(REVERTING_NAME).join(DATABASE);
            // A move to another file system creates a new file.
            self.move_out(|successor| disk::move_durably(&database, successor).and_then(|()| disk::give_to(&owner, successor)))?;
        } else {
            self.at(REVERTING_NAME, |reverting| move_file(DATABASE.as_ref(), reverting, &member))?;
        }
        self.at(REVERTING_NAME, remove_tree)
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
    /// The files cannot be written or deleted.
    pub fn undo_revert(&self, reverted: &Reverted) -> Result<(), DataDirError> {
        marker::write_database(&member(&self.path), Some(&reverted.marker))?;
        self.clear_revert()
    }

    /// Deletes the leftovers of an interrupted revert. metcd must own the directory.
    ///
    /// # Errors
    /// The files cannot be deleted.
    pub fn clear_revert(&self) -> Result<(), DataDirError> {
        // Until the files that the revert has written are collected, `check_marker` must not take them for a copy.
        let has_leftovers = [REVERTED_NAME, REVERTING_NAME].iter().any(|name| self.path.join(name).exists());
        if has_leftovers && has_other_files_of_etcd(&member(&self.path)) {
            self.at(OUTDATED_NAME, disk::create_dir_durably)?;
        }
        self.at(REVERTED_NAME, |_| remove_durably(&self.path, REVERTED_NAME))?;
        self.at(REVERTING_NAME, remove_tree)
    }
}
