//! Moves changes through the buffer into the tree.
//!
//! In the buffer, the records that each batch rewrites replace each other, and adjacent records meet, so that they share a pack. Many
//! versions are deleted before they reach the tree.
//!
//! *Invariants*
//! - A change leaves the buffer under the same lock under which its head or pack is written. Until then, it hides the record in the tree.
//! - Between two writes, the buffer has neither deletions nor long values. They would slow scans down, and retain disk space or memory.

use std::ops::RangeInclusive;
use std::sync::Arc;

use metcd_core::kv_store::{StoreError, WriteBatch};
use parking_lot::{RwLock, RwLockWriteGuard};

use super::buffer::{Buffer, successor};
use super::entry::{CHUNK_BYTES, Entry, Record, chunk_count, chunk_key, divide, encode, seal};
use super::{Engine, SEGMENT_BYTES, failed};
use crate::disk::Reservation;
use crate::store::tagged::Change;

/// The limit of the buffer until a member sets its own. The records of a unit test must reach the tree.
pub(super) const MIN_BUFFER_BYTES: usize = if cfg!(test) { 8 << 10 } else { 8 << 20 };
/// A close moves the whole buffer into the tree, which can take several seconds at this size.
pub(super) const MAX_BUFFER_BYTES: usize = 32 << 20;
/// sled splits a leaf with more entries.
const LEAF_ENTRIES: usize = 16;
/// The changes for which readers wait.
const STEP: usize = 64;
/// The changes between two waits for sled's writes. If these writes occupy all seven threads of sled, a queued truncation never runs, and
/// sled waits for it with a lock that the writes need.
const MAX_UNFLUSHED_BYTES: usize = SEGMENT_BYTES / 2;
/// The smallest size that a change counts for, because sled also rewrites its leaf after ten changes.
const MIN_CHANGE_BYTES: usize = 2048;
/// The growth of sled's file between two flushes.
const MAX_GROWTH_BYTES: u64 = 2 * SEGMENT_BYTES as u64;

#[derive(Debug)]
pub(crate) struct Writer {
    pub(super) newest_batch: u64,
    /// See [`MAX_UNFLUSHED_BYTES`].
    pub(super) unflushed_bytes: usize,
    deletions: u64,
    /// Until then, this writer has left no garbage in the tree.
    has_changed_tree: bool,
    /// The next key that leaves the full buffer. Keys leave it in turn, so each range collects changes for a whole round.
    cursor: Vec<u8>,
    /// The `CLEAN` marker exists, so further writes are not allowed.
    pub(super) closed: bool,
    /// A write has failed, and packs can overlap. The store must not get the marker.
    has_failed: bool,
    reservation: Reservation,
}

/// The chunks of a former value that the new one has not replaced.
struct StaleChunks<'a> {
    key: &'a [u8],
    numbers: RangeInclusive<usize>,
}

fn value_bytes(value: Option<&Arc<[u8]>>) -> usize {
    value.map_or(0, |value| value.len())
}

impl Writer {
    pub(super) fn new(newest_batch: u64) -> Writer {
        Writer {
            newest_batch,
            unflushed_bytes: 0,
            deletions: 0,
            has_changed_tree: false,
            cursor: Vec::new(),
            closed: false,
            has_failed: false,
            reservation: Reservation::new(MAX_GROWTH_BYTES),
        }
    }

    pub(super) fn check_open(&self) -> Result<(), StoreError> {
        if self.closed {
            return Err(StoreError::Engine("sled: a write after the store was closed".into()));
        }
        if self.has_failed {
            return Err(StoreError::Engine(
                "sled: an earlier write has failed, and the next start rebuilds the store".into(),
            ));
        }
        Ok(())
    }

    pub(super) fn write(&mut self, engine: &Engine, buffer: &RwLock<Buffer>, batch: WriteBatch) -> Result<(), StoreError> {
        self.newest_batch += 1;
        let mut changes = Vec::from_iter(batch.ops.into_iter().rev().map(Change::from));
        // The sort is stable, so the last change of each key remains.
        changes.sort_by(|a, b| a.key.cmp(&b.key));
        changes.dedup_by(|a, b| a.key == b.key);
        let is_urgent = |change: &&Change| change.value.as_ref().is_none_or(|value| value.len() > CHUNK_BYTES);
        let urgent = Vec::from_iter(changes.iter().filter(is_urgent).cloned());
        let mut buffered = buffer.write();
        changes.iter().for_each(|change| buffered.insert(change));
        drop(buffered);
        for step in urgent.chunks(STEP) {
            self.store(engine, buffer, step).inspect_err(|_| self.has_failed = true)?;
        }
        Ok(())
    }

    pub(super) fn shrink_to(&mut self, bytes: usize, engine: &Engine, buffer: &RwLock<Buffer>) -> Result<(), StoreError> {
        while buffer.read().bytes() > bytes {
            let step = buffer.read().first(&self.cursor..&[u8::MAX], STEP);
            self.cursor = step.get(STEP - 1).map(|last| successor(&last.key)).unwrap_or_default();
            self.store(engine, buffer, &step).inspect_err(|_| self.has_failed = true)?;
        }
        Ok(())
    }

    /// Moves sorted changes from the buffer into the tree.
    fn store(&mut self, engine: &Engine, buffer: &RwLock<Buffer>, changes: &[Change]) -> Result<(), StoreError> {
        for Change { key, value } in changes {
            self.write_chunks(engine, key, value.as_deref().unwrap_or_default())?;
        }
        // Readers then need not wait for the disk.
        if self.unflushed_bytes >= MAX_UNFLUSHED_BYTES {
            self.flush(engine)?;
        }
        let mut stale = Vec::new();
        let mut buffered = buffer.write();
        for mut rest in changes.chunk_by(|a, b| a.key[0] == b.key[0]) {
            while !rest.is_empty() {
                rest = self.change_entry(engine, rest, &mut stale)?;
            }
        }
        changes.iter().for_each(|change| buffered.remove(&change.key));
        // The next step could otherwise take the lock before the waiting readers.
        RwLockWriteGuard::unlock_fair(buffered);
        for StaleChunks { key, numbers } in stale {
            for n in numbers {
                self.set(engine, &chunk_key(key, n), None)?;
            }
        }
        self.drive_cleaner(engine, changes.iter().filter(|change| change.value.is_none()).count())
    }

    /// sled reuses a segment only after it has moved each leaf out of it, and it moves one leaf per ten changes. With the changes of the
    /// records alone, its file grows to more than ten times their size. Each deletion therefore adds a change of a separate, tiny tree.
    ///
    /// That causes most of the writes of a compaction. Three changes per deletion would shrink the file by a third, but nearly double them.
    /// Appends cost four times their size, because each split rewrites the leaf. Empty entries as in `write_chunks` avoid that, but leave
    /// each leaf in ten fragments, which halves the speed of lists.
    ///
    /// The background thread of sled would move leaves too, but it syncs after each segment, and would write after a clean close.
    fn drive_cleaner(&mut self, engine: &Engine, deletions: usize) -> Result<(), StoreError> {
        if deletions == 0 || !self.has_changed_tree {
            return Ok(());
        }
        let tree = engine.db.open_tree("cleaner").map_err(failed)?;
        for _ in 0..deletions {
            self.deletions += 1;
            self.unflushed_bytes += MIN_CHANGE_BYTES;
            // sled skips a write of the same value.
            tree.insert([], &self.deletions.to_le_bytes()).map_err(failed)?;
        }
        Ok(())
    }

    fn write_chunks(&mut self, engine: &Engine, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        let count = chunk_count(value.len());
        // The split of a leaf rewrites its entries, which would triple the writes. So the leaves split while their entries are empty.
        if count > LEAF_ENTRIES {
            for n in 1..=count {
                self.set(engine, &chunk_key(key, n), Some(Vec::new()))?;
            }
        }
        for (n, part) in value.chunks(CHUNK_BYTES).enumerate().skip(1) {
            let chunk_key = chunk_key(key, n);
            self.set(engine, &chunk_key, Some(seal(&chunk_key, self.newest_batch, &[part])))?;
        }
        Ok(())
    }

    /// Applies those changes of a table that belong to the same entry as the first one. Returns the remaining changes.
    fn change_entry<'a>(
        &mut self,
        engine: &Engine,
        changes: &'a [Change],
        stale: &mut Vec<StaleChunks<'a>>,
    ) -> Result<&'a [Change], StoreError> {
        let Some((stored_key, sealed)) = engine.entries_from(&changes[0].key).next().transpose().map_err(failed)? else {
            self.insert(engine, &merge(&[], changes))?;
            return Ok(&[]);
        };
        let tree_key = &*engine.tree_key(&stored_key);
        let entry = Entry::decode(tree_key, &sealed)?;
        let (changes, rest) = changes.split_at(changes.partition_point(|change| *change.key <= *tree_key));
        let change_of_tree_key = changes.last().filter(|change| change.key == tree_key);
        let former = match entry {
            Entry::Records(records) => records,
            Entry::Chunked(head) => {
                stale.extend(change_of_tree_key.map(|Change { key, value }| StaleChunks {
                    key,
                    numbers: chunk_count(value_bytes(value.as_ref())) + 1..=chunk_count(head.total),
                }));
                Vec::new()
            }
        };
        let records = merge(&former, changes);
        if records != former {
            self.insert(engine, &records)?;
        }
        if change_of_tree_key.is_some_and(|change| change.value.is_none()) {
            self.set(engine, tree_key, None)?;
        }
        Ok(rest)
    }

    fn insert(&mut self, engine: &Engine, records: &[Record<'_>]) -> Result<(), StoreError> {
        // An earlier release can still open a store in its format, and cannot read packs.
        let entries = if engine.has_escaped_keys {
            divide(records)
        } else {
            records.chunks(1).collect()
        };
        for records in entries {
            let tree_key = records[records.len() - 1].key;
            self.set(engine, tree_key, Some(encode(tree_key, self.newest_batch, records)))?;
        }
        Ok(())
    }

    /// Sets or removes an entry.
    pub(super) fn set(&mut self, engine: &Engine, tree_key: &[u8], sealed: Option<Vec<u8>>) -> Result<(), StoreError> {
        // Only long values and very long keys get here.
        if self.unflushed_bytes >= 2 * MAX_UNFLUSHED_BYTES {
            self.flush(engine)?;
        }
        self.unflushed_bytes += MIN_CHANGE_BYTES.max(tree_key.len() + sealed.as_ref().map_or(0, Vec::len));
        self.has_changed_tree = true;
        let stored_key = engine.stored_key(tree_key);
        let former = match sealed {
            Some(sealed) => engine.db.insert(stored_key, sealed),
            None => engine.db.remove(stored_key),
        };
        former.map(drop).map_err(failed)
    }

    fn flush(&mut self, engine: &Engine) -> Result<(), StoreError> {
        self.unflushed_bytes = 0;
        engine.db.flush().map_err(failed)?;
        if engine.space.is_enabled() {
            self.reserve(engine);
        }
        Ok(())
    }

    /// Waits for the disk space of the writes up to the next flush.
    pub(super) fn reserve(&mut self, engine: &Engine) {
        self.reservation.renew(&engine.file, &engine.space);
    }

    /// Like [`reserve`](Self::reserve), for the file of a new generation.
    pub(super) fn reserve_anew(&mut self, engine: &Engine) {
        self.reservation = Reservation::new(MAX_GROWTH_BYTES);
        self.reserve(engine);
    }
}

/// Returns the sorted records after the sorted changes.
fn merge<'a>(mut former: &[Record<'a>], changes: &'a [Change]) -> Vec<Record<'a>> {
    let mut records = Vec::with_capacity(former.len() + changes.len());
    for Change { key, value } in changes {
        let (before, rest) = former.split_at(former.partition_point(|record| record.key < &key[..]));
        records.extend_from_slice(before);
        records.extend(value.as_deref().map(|value| Record { key, value }));
        let is_replaced = rest.first().is_some_and(|record| record.key == key);
        former = &rest[usize::from(is_replaced)..];
    }
    records.extend_from_slice(former);
    records
}
