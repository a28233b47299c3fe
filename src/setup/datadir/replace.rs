//! Replaces the content of a data directory in place. The directory may be a mount point, and its parent may be read-only.
//!
//! ```text
//! metcd-data/
//! ├─ next/              the new content, while it is built
//! ├─ replacing          lists the entries of next/ and the destination of the old content
//! ├─ before-recovery-1/ the old content
//! ```
//!
//! *Invariants*
//! - `replacing` is the commit point. If it exists, opening the directory completes the replacement. Otherwise `next` is discarded.
//! - Files of other programs stay in place.
//! - The old or the new `identity.toml` exists at all times.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use metcd_storage::{disk, linux};

use super::identity::{IDENTITY_NAME, verified, write_verified};
use super::{DataDir, DataDirError, LOCK_NAME, copies, names, reserve};

pub(super) const NEXT_NAME: &str = "next";
const MARKER_NAME: &str = "replacing";
/// Exists while a backup is being restored.
pub(super) const RESTORING_NAME: &str = "restoring";

impl DataDir {
    /// Returns an unused path for the new content, to be opened as a separate data directory.
    ///
    /// # Errors
    /// Leftovers of an earlier attempt cannot be deleted, or a subdirectory is a mount point.
    pub fn begin_next(&self) -> Result<PathBuf, DataDirError> {
        if let Some(mounted) = mount_point_in(self.path()).map_err(|source| DataDirError::io(self.path(), source))? {
            return Err(DataDirError::PartMounted(mounted.display().to_string()));
        }
        let next = self.path().join(NEXT_NAME);
        remove_tree(&next).map_err(|source| DataDirError::io(&next, source))?;
        for part in names::PARTS
            .map(names::prefixed)
            .iter()
            .filter(|part| self.path().join(part).is_dir())
        {
            disk::create_dir_durably(&next.join(part)).map_err(|source| DataDirError::io(&next, source))?;
        }
        Ok(next)
    }

    /// Discards the content of [`begin_next`](Self::begin_next). Leftovers are deleted when the directory is next opened.
    pub fn give_up_next(&self) {
        let _ = remove_tree(&self.path().join(NEXT_NAME));
    }

    /// Installs the new content, which must be complete, durable and closed. Returns the path of the old content. An interrupted
    /// replacement is completed when the directory is next opened.
    pub fn finish_next(self) -> Result<PathBuf, DataDirError> {
        let io_error = |source| DataDirError::io(self.path(), source);
        let kept = copies::next_name(self.path()).map_err(io_error)?;
        let next = self.path().join(NEXT_NAME);
        disk::sync_dir(&next).map_err(io_error)?;
        let names = names_in(&next).map_err(io_error)?;
        let names = names.iter().filter(|name| *name != LOCK_NAME && *name != RESTORING_NAME);
        let lines: Vec<&str> = std::iter::once(&kept).chain(names).map(String::as_str).collect();
        write_verified(&self.path().join(MARKER_NAME), &format!("{}\n", lines.join("\n")))?;
        complete_or_discard(self.path())?;
        Ok(self.path().join(kept))
    }
}

/// Creates the restore marker, rejects a start after an interrupted restore, or deletes the marker of a completed restore.
pub(super) fn check_restore(path: &Path, is_new: bool, restores: bool) -> Result<(), DataDirError> {
    let marker = path.join(RESTORING_NAME);
    let io_error = |source| DataDirError::io(&marker, source);
    match (is_new, restores) {
        (true, true) => disk::write_atomically(&marker, b"A backup is being restored to this directory.\n").map_err(io_error),
        (true, false) if marker.exists() => Err(DataDirError::HalfRestored(path.display().to_string())),
        (true, false) => Ok(()),
        (false, _) => match fs::remove_file(&marker) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_error(error)),
            Ok(()) | Err(_) => Ok(()),
        },
    }
}

/// Completes a committed replacement or discards an uncommitted one. Requires the directory lock.
pub(super) fn complete_or_discard(path: &Path) -> Result<(), DataDirError> {
    let io_error = |source| DataDirError::io(path, source);
    let (marker, next) = (path.join(MARKER_NAME), path.join(NEXT_NAME));
    let text = match fs::read_to_string(&marker) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return remove_tree(&next).map_err(io_error),
        Err(error) => return Err(DataDirError::io(&marker, error)),
    };
    let mut lines = verified(&marker, &text)?.lines();
    let kept = path.join(lines.next().unwrap_or_default());
    let new: Vec<&str> = lines.collect();
    swap(path, &next, &kept, &new).map_err(io_error)?;
    remove_tree(&next).map_err(io_error)?;
    fs::remove_file(&marker).and_then(|()| disk::sync_dir(path)).map_err(io_error)
}

/// Moves the old content to `kept` and the `new` entries from `next` to `path`. Idempotent.
fn swap(path: &Path, next: &Path, kept: &Path, new: &[&str]) -> io::Result<()> {
    disk::create_dir_durably(kept)?;
    let is_in_place = |name: &str| new.contains(&name) && !next.join(name).exists();
    let is_old = |name: &str| names::is_own(name) && !new.contains(&names::prefixed(name).as_str()) && !is_in_place(name);
    for name in names_in(path)?.iter().filter(|name| is_old(name)) {
        if name == IDENTITY_NAME {
            // The new identity replaces this file atomically at the end.
            disk::write_atomically(&kept.join(name), &fs::read(path.join(name))?)?;
        } else {
            fs::rename(path.join(name), kept.join(name))?;
        }
    }
    // The old content needs no reserve file.
    reserve::release(kept)?;
    disk::sync_dir(kept)?;
    disk::sync_dir(path)?;
    let (identity, others): (Vec<&str>, Vec<&str>) = new.iter().partition(|name| **name == IDENTITY_NAME);
    for name in others.into_iter().chain(identity) {
        if next.join(name).exists() {
            fs::rename(next.join(name), path.join(name))?;
        }
    }
    disk::sync_dir(path)
}

pub(super) fn names_in(dir: &Path) -> io::Result<Vec<String>> {
    let name = |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
    fs::read_dir(dir)?.map(name).collect()
}

/// Returns a mount point among the entries that must be moved.
pub(super) fn mount_point_in(dir: &Path) -> io::Result<Option<PathBuf>> {
    for name in names_in(dir)?.iter().filter(|name| names::is_own(name)) {
        let path = names::locate(dir, name);
        if is_mounted(&path)? {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

pub(super) fn is_mounted(path: &Path) -> io::Result<bool> {
    match linux::is_mount_root(path) {
        Some(is_mounted) => Ok(is_mounted),
        None => is_on_another_device(path),
    }
}

/// Detects most mount points, but not a bind mount within one file system.
fn is_on_another_device(path: &Path) -> io::Result<bool> {
    let entry = path.symlink_metadata()?;
    Ok(entry.is_dir() && entry.dev() != disk::parent_of(path).metadata()?.dev())
}

pub(super) fn remove_tree(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
    fn detects_mount_points_without_the_statx_attribute() {
        for (path, expected) in [("/proc", true), ("/proc/self", false), ("/usr", false)] {
            assert_eq!(is_mounted(Path::new(path)).unwrap(), expected, "{path}");
            assert_eq!(is_on_another_device(Path::new(path)).unwrap(), expected, "{path}");
        }
    }
}
