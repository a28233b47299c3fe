//! The directories `before-recovery-N`, which have the content that a recovery or a repair has replaced.
//!
//! A *repair* is a start with etcd's `--force-new-cluster`. Cluster managers repeat repairs without an operator,
//! so only the copy of the latest one stays. A copy without the marker is never deleted: it can be from
//! `metcd recover`, or have the only data that is newer than a restored snapshot.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use metcd_storage::disk;

use super::names;
use super::replace::remove_tree;

pub(super) const PREFIX: &str = "before-recovery-";
/// Marks the copy of a repair. It contains the name of the copy, so a renamed or duplicated copy stays.
const MARKER_NAME: &str = "replaced-by-repair";

fn name(number: u32) -> String {
    format!("{PREFIX}{number}")
}

/// Returns the numbers of the copies, oldest first.
fn numbers(data_dir: &Path) -> io::Result<Vec<u32>> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(data_dir)? {
        let name = entry?.file_name();
        numbers.extend(name.to_str().and_then(|name| name.strip_prefix(PREFIX)?.parse::<u32>().ok()));
    }
    numbers.sort_unstable();
    Ok(numbers)
}

/// Returns the name for a new copy. Its number is the highest, even if an earlier copy was deleted.
pub(super) fn next_name(data_dir: &Path) -> io::Result<String> {
    let last = numbers(data_dir)?.pop().unwrap_or(0);
    Ok(name(last.checked_add(1).ok_or(io::ErrorKind::AlreadyExists)?))
}

/// Returns the newest copy.
pub(super) fn last(data_dir: &Path) -> Option<PathBuf> {
    Some(data_dir.join(name(numbers(data_dir).ok()?.pop()?)))
}

/// Allows a later repair to delete this copy. After a failure or a crash, the copy only stays longer.
pub fn mark_as_repair(copy: &Path) {
    let name = copy.file_name().unwrap_or_default();
    if let Err(error) = disk::write_atomically(&copy.join(MARKER_NAME), name.as_encoded_bytes()) {
        tracing::warn!(%error, copy = %copy.display(), "cannot mark the copy of this repair; a later repair will keep it");
    }
}

/// Returns the copies of all repairs but the latest.
pub fn of_earlier_repairs(data_dir: &Path) -> Vec<PathBuf> {
    let is_of_repair = |name: &String| {
        let copy = data_dir.join(name);
        // The operator has moved the target of a link to another disk.
        !copy.is_symlink() && fs::read(copy.join(MARKER_NAME)).is_ok_and(|marked| marked == name.as_bytes())
    };
    let names = numbers(data_dir).unwrap_or_default().into_iter().map(name);
    let mut copies = Vec::from_iter(names.filter(is_of_repair).map(|name| data_dir.join(name)));
    copies.pop();
    copies
}

/// Deletes a copy, except for files of other programs. The marker is last, so that the next start completes an interrupted deletion.
pub fn delete(copy: &Path) -> io::Result<()> {
    for entry in fs::read_dir(copy)? {
        let entry = entry?;
        if !entry.file_name().to_str().is_some_and(names::is_own) {
            continue;
        }
        match entry.file_type()?.is_dir() {
            true => remove_tree(&entry.path())?,
            false => fs::remove_file(entry.path())?,
        }
    }
    disk::sync_dir(copy)?;
    fs::remove_file(copy.join(MARKER_NAME))?;
    match fs::remove_dir(copy) {
        Err(error) if error.kind() != io::ErrorKind::DirectoryNotEmpty => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Returns the end of a warning about disk space. It is empty without copies.
pub fn in_warning(data_dir: &Path) -> String {
    let names = Vec::from_iter(numbers(data_dir).unwrap_or_default().into_iter().map(name));
    if names.is_empty() {
        return String::new();
    }
    let (path, names) = (data_dir.display(), names.join(", "));
    format!(". {path} also has copies of earlier data, which this member does not need: {names}")
}
