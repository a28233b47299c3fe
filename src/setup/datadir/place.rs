//! The two places of the data directory in `member/snap`: `db` while metcd owns `member`, and `metcd` while etcd can own it.
//!
//! Manuals of etcd and Talos save the file `snap/db` before they wipe a disk. As a directory, it fails a plain copy, and a recursive copy
//! has all data. No other type of file does both: root reads each regular file, and `cp -a` copies a link or a pipe without an error.
//!
//! A directory there makes none of these programs delete data:
//! - etcd 3.4 and 3.7 exit when they open it, like on any other file that is no database.
//! - Bitnami's script tests whether the data directory is empty, OpenShift whether `member` exists, and kubeadm copies all of it.
//! - k0s takes it for a missing database, and with a join token asks the cluster to add the member again. k0s runs only its own etcd.
//!
//! *Invariants*
//! - The directory moves with one rename, so it is complete in one of the places.
//! - With an atomic exchange, `snap/db` always exists. Without it, a crash can leave it missing, but then `wal` has a log.
//! - A regular file `snap/metcd` is a leftover of an exchange, and never the only copy of data.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use metcd_storage::disk::{self, Exchanger};
use metcd_storage::snapshot::files::{AS_DATABASE, BESIDE_DATABASE};

use super::identity::IDENTITY_NAME;
use super::marker::{self, Marker};
use super::replace::{is_mounted, mount_point_in};
use super::{DataDir, DataDirError};
use crate::config::given_directory;

pub(super) const TRIAL_NAME: &str = "member.exchange-trial";

/// The paths in `member/snap`.
pub(super) struct Places {
    pub database: PathBuf,
    pub beside: PathBuf,
    /// The database of etcd that is about to replace the directory.
    pub successor: PathBuf,
}

impl Places {
    pub(super) fn of(data_dir: &Path) -> Places {
        let database = given_directory(data_dir).join(AS_DATABASE);
        Places {
            beside: given_directory(data_dir).join(BESIDE_DATABASE),
            successor: database.with_extension("next"),
            database,
        }
    }

    /// Whether both places lead to one directory.
    fn is_linked(&self) -> bool {
        let target = self.database.canonicalize();
        target.is_ok_and(|target| self.beside.canonicalize().is_ok_and(|beside| beside == target))
    }

    /// Returns false if the file system cannot exchange the two places.
    fn exchange(&self) -> io::Result<bool> {
        let exchanger = Exchanger::after_trial(&self.database.with_file_name(TRIAL_NAME));
        exchanger.map_or(Ok(false), |exchanger| exchanger.exchange(&self.database, &self.beside))
    }

    /// Deletes the files of an interrupted move. The directory must be the database.
    pub(super) fn remove_leftovers(&self) -> io::Result<()> {
        for leftover in [&self.beside, &self.successor].into_iter().filter(|path| path.is_file()) {
            fs::remove_file(leftover)?;
            disk::sync_dir(disk::parent_of(leftover))?;
        }
        Ok(())
    }

    fn move_in(&self) -> io::Result<()> {
        if mounted_part(&self.beside)?.is_some() {
            // The next boot would mount the volume at its old path.
            let link = disk::temporary_name(&self.database);
            let _ = fs::remove_file(&link);
            symlink(self.beside.file_name().unwrap_or_default(), &link)?;
            return disk::move_durably(&link, &self.database);
        }
        if self.database.symlink_metadata().is_ok() {
            if self.exchange()? {
                return Ok(());
            }
            fs::remove_file(&self.database)?;
        }
        rename_durably(&self.beside, &self.database)
    }

    fn move_out(&self) -> io::Result<()> {
        let has_successor = self.successor.exists();
        // An operator can have linked the earlier path to the database.
        if self.is_linked() && !self.database.is_symlink() {
            fs::remove_file(&self.beside)?;
        }
        if self.is_linked() {
            return match has_successor {
                true => rename_durably(&self.successor, &self.database),
                false => fs::remove_file(&self.database),
            };
        }
        if has_successor && !self.beside.exists() {
            rename_durably(&self.successor, &self.beside)?;
            if self.exchange()? {
                return Ok(());
            }
            rename_durably(&self.beside, &self.successor)?;
        }
        rename_durably(&self.database, &self.beside)?;
        match has_successor {
            true => rename_durably(&self.successor, &self.database),
            false => Ok(()),
        }
    }
}

/// Unlike [`disk::move_durably`], this never merges two directories.
fn rename_durably(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    disk::sync_dir(disk::parent_of(to))
}

fn mounted_part(directory: &Path) -> io::Result<Option<PathBuf>> {
    match (directory.is_symlink(), is_mounted(directory)?) {
        // A rename of the link leaves its target in place.
        (true, _) => Ok(None),
        (false, true) => Ok(Some(directory.to_owned())),
        (false, false) => mount_point_in(directory),
    }
}

/// Fails if both places have a member, or if another process has moved the directory since its path was resolved.
pub(super) fn reject_both(path: &Path) -> Result<(), DataDirError> {
    let places = Places::of(path);
    let has_second = path == places.beside || places.beside.join(IDENTITY_NAME).exists();
    match has_second && places.database.is_dir() && !places.is_linked() {
        true => Err(DataDirError::BothPlaces(disk::parent_of(&places.database).display().to_string())),
        false => Ok(()),
    }
}

/// Returns a warning if the database is a link, which a recursive copy does not follow.
pub(super) fn warning(data_dir: &Path) -> Option<String> {
    let database = Places::of(data_dir).database;
    if !database.is_symlink() || !database.is_dir() {
        return None;
    }
    let target = database.canonicalize().ok()?;
    Some(format!(
        "{} is only a link to {}: include that directory in each copy",
        database.display(),
        target.display()
    ))
}

impl DataDir {
    /// Moves the directory to the place of the database, and deletes the file there. No part of the directory must be open by its path.
    pub(super) fn move_in(&mut self, settings: Option<&Marker>) -> Result<(), DataDirError> {
        reject_both(&self.path)?;
        let places = Places::of(&self.path);
        let io_error = |source| DataDirError::io(&places.database, source);
        if !places.database.is_dir() {
            // After a crash without a database, only that file has the settings.
            if settings.is_some() || !self.path.join(marker::INSIDE_NAME).exists() {
                marker::write_inside(&self.path, settings)?;
            }
            places.move_in().map_err(io_error)?;
            self.path.clone_from(&places.database);
        }
        places.remove_leftovers().map_err(io_error)
    }

    /// Reverses [`move_in`](Self::move_in). `provide` gets the path at which it can create the database of etcd, with durable content.
    pub(super) fn move_out(&mut self, provide: impl FnOnce(&Path) -> io::Result<()>) -> Result<(), DataDirError> {
        let places = Places::of(&self.path);
        let io_error = |source| DataDirError::io(&places.database, source);
        if !places.is_linked()
            && let Some(mounted) = mounted_part(&places.database).map_err(io_error)?
        {
            return Err(DataDirError::PartMounted(mounted.display().to_string()));
        }
        places.remove_leftovers().map_err(io_error)?;
        provide(&places.successor).and_then(|()| places.move_out()).map_err(io_error)?;
        self.path = places.beside;
        Ok(())
    }
}
