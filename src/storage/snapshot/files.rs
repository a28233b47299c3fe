//! The snapshot directory. A file is renamed to `<index>.snap` only when it is complete, verified and durable, so the rename is the commit
//! point. With a file `<index>.installed`, the start of the snapshot exists only in the store, see [`consume`](super::consume()).

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::disk::{parent_of, remove_gradually, sync_dir, write_atomically};

/// The place of metcd's files in a data directory of etcd's command line. `src/setup/datadir/place.rs` has the reasons.
pub const AS_DATABASE: &str = "member/snap/db";
/// Their place while etcd can own the directory, and in 0.9.0.
pub const BESIDE_DATABASE: &str = "member/snap/metcd";
/// The suffix of snapshots there. Cleanup jobs delete `*.snap`, because etcd does not need these files, but a store in memory does.
pub const SUFFIX_IN_MEMBER: &str = "state";
const SUFFIX: &str = "snap";
const INSTALLED: &str = "installed";

/// Whether a path is one of the places below `member`.
pub fn is_below_member(path: &Path) -> bool {
    path.ends_with(AS_DATABASE) || path.ends_with(BESIDE_DATABASE)
}

/// Returns the path of the snapshot at an applied index.
pub fn path_of(dir: &Path, index: u64) -> PathBuf {
    let path = dir.join(format!("{index:020}.{SUFFIX}"));
    let other = path.with_extension(SUFFIX_IN_MEMBER);
    let is_in_member = dir.ancestors().any(is_below_member);
    if other.exists() || (is_in_member && !path.exists()) {
        other
    } else {
        path
    }
}

fn index_of(path: &Path) -> Option<u64> {
    if ![SUFFIX, SUFFIX_IN_MEMBER].contains(&path.extension()?.to_str()?) {
        return None;
    }
    path.file_stem()?.to_str()?.parse().ok()
}

/// Returns the index and path of the newest complete snapshot.
pub fn newest(dir: &Path) -> io::Result<Option<(u64, PathBuf)>> {
    Ok(list(dir)?.into_iter().filter_map(|path| Some((index_of(&path)?, path))).max())
}

/// Renames a received, verified and synced file to its final name.
pub fn adopt(received: &Path, dir: &Path, index: u64) -> io::Result<PathBuf> {
    let path = path_of(dir, index);
    fs::rename(received, &path)?;
    sync_dir(dir)?;
    Ok(path)
}

/// Returns the size of the part of a snapshot that only the store contains.
pub fn installed_bytes(path: &Path) -> io::Result<Option<u64>> {
    let record = path.with_extension(INSTALLED);
    let invalid = |_| io::Error::other(format!("{} is corrupted", record.display()));
    match fs::read_to_string(&record) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        text => text?.parse().map(Some).map_err(invalid),
    }
}

/// Durably records that the store contains the first `bytes` of a snapshot.
pub(super) fn mark_installed(path: &Path, bytes: u64) -> io::Result<()> {
    write_atomically(&path.with_extension(INSTALLED), bytes.to_string().as_bytes())
}

/// Removes a snapshot, and then the record of its installation.
pub fn remove(path: &Path) -> io::Result<()> {
    remove_gradually(path)?;
    let record = path.with_extension(INSTALLED);
    if record.try_exists()? {
        sync_dir(parent_of(path))?;
        fs::remove_file(record)?;
    }
    Ok(())
}

/// Removes the snapshots older than `index`.
pub fn remove_older(dir: &Path, index: u64) -> io::Result<()> {
    for path in list(dir)? {
        if index_of(&path).is_some_and(|older| older < index) {
            remove(&path)?;
        }
    }
    Ok(())
}

/// Removes partial files left by a crash.
pub fn remove_incomplete(dir: &Path) -> io::Result<()> {
    for path in list(dir)? {
        let has = |suffix| path.with_extension(suffix).try_exists();
        let is_record = path.extension() == Some(INSTALLED.as_ref()) && (has(SUFFIX)? || has(SUFFIX_IN_MEMBER)?);
        if index_of(&path).is_none() && !is_record && path.is_file() {
            fs::remove_file(&path)?;
        }
    }
    Ok(())
}

fn list(dir: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(dir)?.map(|entry| entry.map(|entry| entry.path())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_of_an_installation_lasts_as_long_as_its_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let (orphan, path) = (path_of(dir.path(), 6), path_of(dir.path(), 7));
        fs::write(&path, b"x").unwrap();
        mark_installed(&orphan, 1).and_then(|()| mark_installed(&path, 2)).unwrap();
        remove_incomplete(dir.path()).unwrap();
        assert_eq!([&orphan, &path].map(|path| installed_bytes(path).unwrap()), [None, Some(2)]);
        remove_older(dir.path(), 8).unwrap();
        assert!(list(dir.path()).unwrap().is_empty());
    }

    #[test]
    fn only_complete_snapshots_count_and_the_newest_wins() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["incoming-1-7.tmp", "00000000000000000007.snap", "00000000000000000012.snap"] {
            fs::write(dir.path().join(name), b"x").unwrap();
        }
        remove_incomplete(dir.path()).unwrap();
        assert_eq!(list(dir.path()).unwrap().len(), 2);
        assert_eq!(newest(dir.path()).unwrap(), Some((12, path_of(dir.path(), 12))));
        remove_older(dir.path(), 12).unwrap();
        assert_eq!(list(dir.path()).unwrap(), [path_of(dir.path(), 12)]);
        let received = dir.path().join("incoming");
        fs::write(&received, b"y").unwrap();
        assert_eq!(adopt(&received, dir.path(), 20).unwrap(), path_of(dir.path(), 20));
        assert_eq!(newest(dir.path()).unwrap(), Some((20, path_of(dir.path(), 20))));
    }
}
