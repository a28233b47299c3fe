//! The reserve file. Deleting it lets a member start, compact and shut down on a full disk.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use metcd_storage::disk::{free_bytes, sync_dir};
use metcd_storage::linux;
use rustix::fs::FallocateFlags;

/// The size of the reserve file.
pub const BYTES: u64 = 16 << 20;

pub(super) const NAME: &str = "reserve";

/// Creates the file if twice [`BYTES`] are free. Returns whether the file exists.
pub fn keep(data_dir: &Path) -> io::Result<bool> {
    let path = data_dir.join(NAME);
    // In a copy of the directory, the file can have its size without its blocks.
    if exists(data_dir) && path.metadata()?.blocks() * 512 >= BYTES {
        return Ok(true);
    }
    if !has_space(data_dir, 2 * BYTES)? {
        return Ok(exists(data_dir));
    }
    let file = OpenOptions::new().write(true).create(true).truncate(false).open(&path)?;
    allocate(&file)?;
    file.sync_all()?;
    sync_dir(data_dir)?;
    Ok(true)
}

/// Returns whether the file exists with its full size.
pub fn exists(data_dir: &Path) -> bool {
    fs::metadata(data_dir.join(NAME)).is_ok_and(|meta| meta.len() >= BYTES)
}

/// Deletes the file. Returns whether it existed.
pub(crate) fn release(data_dir: &Path) -> io::Result<bool> {
    match fs::remove_file(data_dir.join(NAME)) {
        Ok(()) => sync_dir(data_dir).map(|()| true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Deletes the file if the disk is full, or a quota is exceeded.
pub fn release_if_full(data_dir: &Path) -> io::Result<()> {
    if data_dir.join(NAME).exists() && !has_space(data_dir, BYTES)? && release(data_dir)? {
        tracing::warn!(data_dir = %data_dir.display(), "the disk is full: the reserve was released so that the member can start, compact and shut down");
    }
    Ok(())
}

/// Returns whether the disk and its quotas permit `bytes` more.
fn has_space(data_dir: &Path, bytes: u64) -> io::Result<bool> {
    let free = free_bytes(data_dir)?;
    // A trial must not take the last blocks of the disk from a write of the log.
    if free < bytes + BYTES {
        return Ok(free >= bytes);
    }
    // The free space omits most quotas, so only an allocation reveals them.
    let trial = tempfile::tempfile_in(data_dir).and_then(|file| linux::allocate_without_growth(&file, 0, bytes));
    Ok(!trial.is_err_and(|error| error.kind() == io::ErrorKind::QuotaExceeded))
}

/// Allocates blocks. Writes zeros if the file system does not support `fallocate`.
fn allocate(mut file: &File) -> io::Result<()> {
    match rustix::fs::fallocate(file, FallocateFlags::empty(), 0, BYTES) {
        Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => {
            let block = vec![0; 1 << 20];
            (0..BYTES >> 20).try_for_each(|_| file.write_all(&block))
        }
        result => result.map_err(io::Error::from),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_allocates_and_releases_blocks() {
        let root = tempfile::tempdir().expect("tempdir");
        assert!(keep(root.path()).expect("keep"));
        let blocks = fs::metadata(root.path().join(NAME)).expect("metadata").blocks();
        assert!(blocks * 512 >= BYTES, "{blocks} blocks");
        assert!(keep(root.path()).expect("keep again"));
        assert!(release(root.path()).expect("release"));
        assert!(!release(root.path()).expect("release again"));
    }

    #[test]
    fn sparse_copy_of_the_reserve_gets_its_blocks() {
        let root = tempfile::tempdir().expect("tempdir");
        let file = File::create(root.path().join(NAME)).expect("create");
        file.set_len(BYTES).expect("extend");
        assert!(keep(root.path()).expect("keep"));
        assert!(file.metadata().expect("metadata").blocks() * 512 >= BYTES);
    }
}
