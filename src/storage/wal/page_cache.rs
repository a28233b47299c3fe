//! Makes the page cache agree with the disk before a log is recovered.
//!
//! A failed write can remain in the cache. On a file system without direct I/O, pages that are in use cannot be evicted or compared.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use metcd_core::wal::WalError;

use super::error::io_error;
use crate::linux;

/// Alignment of the buffers, offsets and lengths of direct I/O.
pub(super) const BLOCK_BYTES: usize = 4096;
const CHUNK_BYTES: usize = 1 << 20;

/// Evicts the files below `dir` from the page cache and reads them from the disk.
///
/// After a failed write, the kernel may keep the pages and mark them clean, although the disk does not have them (rule 5). A log recovered
/// from such pages would acknowledge entries that the next power failure loses. With `sync`, dirty pages are written first. Otherwise
/// nothing is written, and pages may stay cached.
pub(crate) fn reload_from_disk(dir: &Path, sync: bool) -> Result<(), WalError> {
    for entry in fs::read_dir(dir).map_err(io_error("list", dir))? {
        let entry = entry.map_err(io_error("list", dir))?;
        let (path, kind) = (entry.path(), entry.file_type().map_err(io_error("stat", &entry.path()))?);
        if kind.is_dir() {
            reload_from_disk(&path, sync)?;
        }
        // Skip special and unreadable files. The engine reports an error if it needs such a file.
        if !kind.is_file() {
            continue;
        }
        let file = match File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => continue,
            opened => opened.map_err(io_error("open", &path))?,
        };
        if sync {
            file.sync_data().map_err(io_error("fdatasync", &path))?;
        }
        if let Err(error) = linux::evict_pages(&file) {
            tracing::debug!(
                path = %path.display(), %error,
                "cannot evict the file from the page cache, reads may not reflect the disk"
            );
        }
        // sled and raft-engine treat a read error as a torn write and would discard acknowledged entries.
        let read = match sync {
            true => read_and_compare(&path, file),
            false => io::copy(&mut io::BufReader::with_capacity(CHUNK_BYTES, file), &mut io::sink()).map(drop),
        };
        read.map_err(io_error("read", &path))?;
    }
    Ok(())
}

/// Reads a file through the page cache and, if the file system supports it, directly.
///
/// Eviction is advisory: it skips pages that are mapped or briefly in use. Such a page is overwritten with the content of the disk, because a
/// direct write always invalidates the cache.
fn read_and_compare(path: &Path, file: File) -> io::Result<()> {
    let mut direct = linux::open_direct(OpenOptions::new().read(true), path).ok();
    let (mut cached, mut buffer) = (Vec::with_capacity(CHUNK_BYTES), vec![0; CHUNK_BYTES + BLOCK_BYTES]);
    let begin = buffer.as_ptr().align_offset(BLOCK_BYTES);
    for offset in (0..).step_by(CHUNK_BYTES) {
        cached.clear();
        if (&file).take(CHUNK_BYTES as u64).read_to_end(&mut cached)? == 0 {
            break;
        }
        let on_disk = &mut buffer[begin..begin + cached.len().next_multiple_of(BLOCK_BYTES)];
        match direct.as_ref().map(|direct| direct.read_at(on_disk, offset)) {
            // Some file systems accept the flag and fail on the first I/O.
            Some(Err(error)) if error.kind() == io::ErrorKind::InvalidInput => direct = None,
            Some(Err(error)) => return Err(error),
            Some(Ok(read)) if read == cached.len() && on_disk[..read] != cached[..] => {
                tracing::warn!(
                    path = %path.display(), offset,
                    "discarding cached data that a failed write did not store"
                );
                on_disk[read..].fill(0);
                overwrite(path, on_disk, offset)?;
            }
            Some(Ok(_)) | None => {}
        }
    }
    Ok(())
}

/// Writes whole blocks directly and durably, without changing the size of the file.
fn overwrite(path: &Path, blocks: &[u8], offset: u64) -> io::Result<()> {
    let file = linux::open_direct(OpenOptions::new().write(true), path)?;
    let bytes = file.metadata()?.len();
    file.write_all_at(blocks, offset)?;
    file.set_len(bytes)?;
    file.sync_data()
}
