//! Copies a store of 0.9.0 or an earlier release, whose engine also has the history, into the current format.
//!
//! *Invariants*
//! - The copy is a complete store in a subdirectory, and the old one is closed meanwhile. The rename of `STORE` is the commit point.
//!   Only a crash between the renames of `CLEAN` and `STORE` makes sled rebuild the store.
//! - A copy that fails prevents no start. The member then uses the old store, which the earlier release can still open.

use std::ops::ControlFlow;
use std::path::Path;

use metcd_core::kv_store::{Order, StoreError, TABLES, WriteBatch};

use super::files::{self, io_error, remove_tree};
use super::history::EVERYTHING;
use super::{StoreBackend, open, open_unchecked};
use crate::disk;
use crate::progress::{Check, Progress};

/// The size of one batch of the copy.
const STEP_BYTES: usize = if cfg!(test) { 1 << 10 } else { 1 << 20 };

/// Migrates the store in `dir`, which must not be open, unless it has the current format. An error of `check` ends the start.
///
/// The copy leaves the configured `min_free` bytes of disk space. RocksDB's store can grow, and must still accept writes afterwards.
pub fn migrate(backend: StoreBackend, dir: &Path, min_free: Option<u64>, check: Check<'_>) -> Result<(), StoreError> {
    // Each release that opens the store removes a directory with such a name.
    let next = dir.join(format!("{}-migration", backend.name()));
    if !files::read(dir, backend.name())?.is_some_and(|marker| marker.needs_migration) {
        return Ok(());
    }
    let mut is_stopped = false;
    let copied = if next.exists() {
        // A copy that exceeds the memory or the patience of a supervisor must not prevent each start.
        Err(StoreError::Engine("the previous start exited during the copy".into()))
    } else {
        copy(backend, dir, &next, min_free, &mut || check().inspect_err(|_| is_stopped = true))
    };
    match copied {
        Ok(()) => files::adopt(&next, dir)?,
        Err(error) if is_stopped => {
            // A supervisor sends SIGTERM at its timeout, so the next start must know of this attempt too.
            remove_tree(&next)?;
            std::fs::create_dir(&next).map_err(|error| io_error("creating", &next, error))?;
            return Err(error);
        }
        Err(error) => tracing::warn!(
            %error,
            "the store keeps its old format, which is slower: correct the cause, and restart the member. A copy of the store must fit \
             on the disk, and into the start timeout of a supervisor"
        ),
    }
    remove_tree(&next)
}

fn copy(backend: StoreBackend, dir: &Path, next: &Path, min_free: Option<u64>, check: Check<'_>) -> Result<(), StoreError> {
    let old = open_unchecked(backend, dir)?;
    // The start must first prove that this store is complete.
    if let Some(loss) = old.suspected_loss() {
        return Err(loss);
    }
    // The snapshot for a rebuild can be corrupted, so a crash during the copy must not discard the store.
    old.close()?;
    if old.is_compact() {
        disk::ensure_space(dir, 2 * old.bytes()).map_err(|error| io_error("copying", dir, error))?;
    }
    tracing::info!("copying the store of an earlier release into the current format");
    // The opening of a crashed sled store has begun another generation.
    let generation = files::read(dir, backend.name())?.map_or(0, |marker| marker.generation);
    files::create(next, backend.name(), generation + 1)?;
    let new = open(backend, next)?;
    let mut progress = Progress::new("copying the store", 0);
    let mut write = |batch| {
        progress.reach(0);
        let space = check()
            .and_then(|()| disk::space(dir))
            .map_err(|error| io_error("copying", dir, error))?;
        if space.free < space.min_free(min_free) {
            return Err(io_error("copying", dir, rustix::io::Errno::NOSPC.into()));
        }
        new.write(batch)
    };
    for table in TABLES {
        let (mut batch, mut bytes, mut written) = (WriteBatch::default(), 0, Ok(()));
        old.scan(table, EVERYTHING, Order::Asc, &mut |key, value| {
            batch.put(table, key, value);
            bytes += key.len() + value.len();
            if bytes >= STEP_BYTES {
                (bytes, written) = (0, write(std::mem::take(&mut batch)));
            }
            if written.is_ok() {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        })?;
        written.and_then(|()| write(batch))?;
    }
    new.close()
}

#[cfg(test)]
mod tests;
