//! Snapshot streams, used for lagging followers, for restarts with the memory store, and for backups.
//!
//! ```text
//! "metcdsnp" | header frame | chunk frame … | trailer frame
//! frame   = kind: u8 | payload length: u32 | crc32c of kind, length and payload: u32 | payload        (big endian)
//! header  = snapshot metadata (protobuf)
//! chunk   = records: table, key length, key, value length, value
//! trailer = number of chunks and records, blake3 of all bytes before the trailer frame (protobuf)
//! ```
//!
//! *Invariants*
//! - The format version is the feature level of the state, so an older release can read the snapshot until the level is raised.
//! - The framing does not change with the level, so a client of any release can verify a download.
//! - Each frame is verified when read, and the trailer verifies the entire stream. No data may follow the trailer (rule 8).
//! - [`install`] verifies the entire file first. A truncated or altered file leaves the store unchanged.
//! - Readers and writers buffer only a few chunks. A chunk holds about [`CHUNK_BYTES`], or one larger record.

mod consume;
mod error;
pub mod etcd;
pub mod files;
mod format;
pub mod fuzzing;
mod read;
mod write;

use std::io::Read;
use std::path::Path;
use std::sync::mpsc;
use std::thread;

pub use crate::progress::Check;
pub use consume::{consume, consume_with, is_partly_installed};
pub use error::SnapshotError;
use error::{corrupt, io_error};
pub use format::{CHUNK_BYTES, MAGIC, SnapshotMeta};
pub use read::{SnapshotReader, open_for, open_reader, tally_file, verify, verify_checksums, verify_file};
pub use write::{RecordSource, SnapshotWriter, set_identity, write_file, write_file_checked, write_file_paced, write_file_with};

use metcd_core::kv_store::{KvStore, WriteBatch};

/// Read-ahead of the reader thread in [`fill`].
const BATCHES_AHEAD: usize = 2;

/// Verifies the file and durably replaces the contents of the store. Call [`State::open`](metcd_core::state::State::open) or
/// [`State::reload`](metcd_core::state::State::reload) afterwards.
///
/// A crash leaves the store inconsistent. The caller must first record the pending installation (through the file name) and repeat it after
/// a crash.
pub fn install(path: &Path, store: &dyn KvStore) -> Result<SnapshotMeta, SnapshotError> {
    verify_file(path)?;
    fill(path, store)
}

/// Replaces the contents of the store with a stream that has already been verified.
pub fn load(mut reader: SnapshotReader<impl Read>, store: &dyn KvStore) -> Result<SnapshotMeta, SnapshotError> {
    store.clear()?;
    while let Some(batch) = next_batch(&mut reader)? {
        store.write(batch)?;
    }
    store.sync()?;
    Ok(reader.meta().clone())
}

/// Replaces the contents of the store in one pass, while a separate thread reads and verifies the file. Use it only with a verified file or
/// a disposable in-memory store. After an error, the store is incomplete and must not be used.
pub fn fill(path: &Path, store: &dyn KvStore) -> Result<SnapshotMeta, SnapshotError> {
    fill_checked(path, store, &mut || Ok(()))
}

/// Like [`verify_file`], with a check after each chunk.
pub fn verify_checked(path: &Path, check: Check<'_>) -> Result<(), SnapshotError> {
    let mut reader = open_for(path, "verifying the snapshot")?;
    while reader.next_chunk(&mut |_, _, _| {})? {
        check().map_err(io_error("verifying", path))?;
    }
    Ok(())
}

/// Like [`fill`], with a check before each chunk.
pub fn fill_checked(path: &Path, store: &dyn KvStore, check: Check<'_>) -> Result<SnapshotMeta, SnapshotError> {
    let mut reader = open_for(path, "loading the snapshot")?;
    store.clear()?;
    let (read, batches) = mpsc::sync_channel(BATCHES_AHEAD);
    thread::scope(|scope| {
        let reading = scope.spawn(move || {
            while let Some(batch) = next_batch(&mut reader)? {
                if read.send(batch).is_err() {
                    // The store failed. The receiver reports the error.
                    break;
                }
            }
            Ok(reader.meta().clone())
        });
        for batch in batches {
            check().map_err(io_error("loading", path))?;
            store.write(batch)?;
        }
        let meta = reading.join().unwrap_or_else(|_| Err(corrupt("the reader thread failed")))?;
        store.sync()?;
        Ok(meta)
    })
}

fn next_batch(reader: &mut SnapshotReader<impl Read>) -> Result<Option<WriteBatch>, SnapshotError> {
    Ok(reader.next_records()?.map(WriteBatch::from))
}
