//! Installs a received snapshot in little more disk space than the store needs.
//!
//! After each step, the store is synced, the installed size is recorded, and that part of the file becomes a hole. The record is the
//! commit point of a step. After a crash, the installation continues there and writes some records again.
//!
//! *Invariants*
//! - The file was verified completely before the first step. The remaining frames still have their own checksums.
//! - Only the header and the trailer remain. They show that the log must start after this snapshot, until a checkpoint removes the file.

use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use metcd_core::kv_store::KvStore;
use metcd_core::state::level;

use super::read::open_for;
use super::{SnapshotError, files, fill, io_error};
use crate::disk::SpaceWait;
use crate::linux;

/// The store and the rest of the file exceed the complete store by one step.
const STEPS: u64 = 32;
const MIN_STEP_BYTES: u64 = 4 << 20;

/// Replaces the contents of the store with a verified file of the snapshot directory, or continues to do so. If the store survives crashes,
/// the file is no longer a snapshot afterwards.
pub fn consume(path: &Path, store: &dyn KvStore) -> Result<(), SnapshotError> {
    consume_with(path, store, &SpaceWait::default())
}

/// Like [`consume`], with a wait for the space of each record. The store has its own wait.
pub fn consume_with(path: &Path, store: &dyn KvStore, space: &SpaceWait) -> Result<(), SnapshotError> {
    let mut reader = open_for(path, "installing the snapshot")?;
    let size = path.metadata().map_err(io_error("reading", path))?.len();
    let (header_bytes, step_bytes) = (reader.meta().bytes, MIN_STEP_BYTES.max(size / STEPS));
    // An older release cannot continue. It rejects a file of this level before it changes anything.
    let has_steps = store.survives_crashes() && size > step_bytes && reader.header.version >= level::RESUMABLE_INSTALLATION;
    match files::installed_bytes(path).map_err(io_error("installing", path))? {
        Some(installed) => reader.skip_to(installed).map_err(io_error("reading", path))?,
        None if has_steps => store.clear()?,
        None => return fill(path, store).map(drop),
    }
    let mut installed = reader.meta().bytes;
    loop {
        let position = reader.meta().bytes;
        let records = reader.next_records()?;
        if position - installed >= step_bytes || (records.is_none() && position > installed) {
            store.sync()?;
            let marked = space.retry_io(|| files::mark_installed(path, position));
            marked.map_err(io_error("installing", path))?;
            if let Err(error) = release(path, header_bytes, position) {
                tracing::debug!(path = %path.display(), %error, "the installed part of the snapshot keeps its disk space");
            }
            installed = position;
        }
        match records {
            Some(records) => store.write(records.into())?,
            None => return Ok(()),
        }
    }
}

/// Returns whether the next [`consume`] would add records to those of an earlier call.
pub fn is_partly_installed(path: &Path) -> Result<bool, SnapshotError> {
    let Some(installed) = files::installed_bytes(path).map_err(io_error("reading", path))? else {
        return Ok(false);
    };
    let mut reader = open_for(path, "reading the snapshot")?;
    reader.skip_to(installed).map_err(io_error("reading", path))?;
    Ok(reader.next_records()?.is_some())
}

fn release(path: &Path, from: u64, to: u64) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(path)?;
    // Another hard link, for example in a backup, still needs the content.
    if file.metadata()?.nlink() == 1 {
        linux::punch_hole(&file, from, to - from)?;
    }
    Ok(())
}
