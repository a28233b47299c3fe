//! Keeps the table [`Table::Revision`] in append-only files, beside an engine with the other tables.
//!
//! Its rows are immutable and arrive in key order, so a tree would only copy them several times. A row is appended once to one of the
//! [`segments`], as a CRC32C of its key and value, and the value. The engine stores only the [`leaves`] with the locations, under the tag of
//! that table. Rows in another order, as in the first snapshots, only need more memory.
//!
//! *Invariants*
//! - The engine alone decides which rows exist. The leaves change in the same batch as the other tables.
//! - A row is durable before its leaf: an engine that survives crashes [syncs the segments](DiskEngine::sync_first) before each of its
//!   flushes. Any other engine is trusted only after a close, which syncs them first.
//! - A segment is deleted only after the engine [cannot return](DiskEngine::prevent_rollback) to a leaf that refers to it.
//! - Each read verifies the checksum (rule 8). No lock is held while a read waits for the disk.

mod cleaner;
pub(super) mod fuzzing;
mod leaves;
mod segments;

use std::ops::{Bound, ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use metcd_core::kv_store::{
    ATOMIC_SCAN_RECORDS, KeyRange, KvStore, Op, Order, ROW_KEY_LEN, StoreError, TABLES, Table, Visitor, WriteBatch, check_keys,
};
use parking_lot::{Mutex, RwLock};

use self::leaves::{Change, Key, Leaves, Row};
pub use self::segments::MAX_HISTORY_FILES;
pub(super) use self::segments::Segments;
use self::segments::{Segment, Tail};
use super::member::DiskEngine;
use super::{MemberStore, SpaceNeed, is_disk_full};
use crate::disk::SpaceWait;

const CHECKSUM_BYTES: usize = 4;
/// The size of one read or append, apart from its last row.
const STEP_BYTES: u64 = 256 << 10;
/// A read also covers this many bytes between two rows, which cost less than another system call.
const MAX_GAP_BYTES: u64 = 4 << 10;
pub(super) const EVERYTHING: KeyRange<'static> = (Bound::Unbounded, Bound::Unbounded);

/// A store with its history in files.
pub(super) struct History {
    engine: Box<dyn DiskEngine>,
    segments: Arc<Segments>,
    /// Serializes the writers. It precedes `leaves`.
    writer: Mutex<()>,
    is_closed: AtomicBool,
    /// The bytes of the new rows since the last [`prevent_rollback`](DiskEngine::prevent_rollback).
    unflushed_bytes: AtomicU64,
    /// A reader gets the segments of its rows before it releases this lock.
    leaves: RwLock<Leaves>,
    space: SpaceWait,
}

impl History {
    /// Reads the leaves, and deletes the files that they do not refer to.
    pub(super) fn open(engine: Box<dyn DiskEngine>) -> Result<History, StoreError> {
        let segments = Arc::new(Segments::open(engine.files().history())?);
        engine.sync_first(segments.clone());
        let history = History {
            engine,
            segments,
            writer: Mutex::new(()),
            is_closed: AtomicBool::new(false),
            unflushed_bytes: AtomicU64::new(0),
            leaves: RwLock::default(),
            space: SpaceWait::default(),
        };
        match history.load() {
            // The start decides whether the snapshot and the log can replace this store.
            Err(error) if !history.survives_crashes() => {
                history.engine.note_failed_read(&error);
                return history.close().and(Err(error));
            }
            Err(error) => return Err(history.suspected_loss().unwrap_or(error)),
            // After a loss, the leaves do not prove that a file is obsolete.
            Ok(()) if history.suspected_loss().is_some() => {}
            Ok(()) => history.segments.remove(history.segments.empty()),
        }
        Ok(history)
    }

    fn load(&self) -> Result<(), StoreError> {
        let mut leaves = self.leaves.write();
        let mut load = |start: &[u8], leaf: &[u8]| {
            let rows = Vec::from_iter(leaves::decode(leaf));
            for (rows, segment) in by_segment(&rows).zip(self.segments_of(&rows)?) {
                if rows.iter().any(|row| row.end() > segment.bytes.load(Relaxed)) {
                    return Err(StoreError::Corrupt(format!("{} is truncated", segment.path.display())));
                }
                segment.add(rows);
            }
            leaves.set(padded(start), Some(leaf.into()));
            Ok(())
        };
        let mut loaded = Ok(());
        self.engine.scan(Table::Revision, EVERYTHING, Order::Asc, &mut |start, leaf| {
            loaded = load(start, leaf);
            if loaded.is_ok() {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        })?;
        loaded
    }

    /// Returns the segment for each item of [`by_segment`].
    fn segments_of(&self, rows: &[Row]) -> Result<Vec<Arc<Segment>>, StoreError> {
        by_segment(rows).map(|rows| self.segments.get(rows[0].segment)).collect()
    }

    /// Visits the selected rows with their verified values. Neighbors share a read of up to `max_bytes`, which then grows, because a scan
    /// can end early.
    fn read(
        &self,
        select: impl FnOnce(&Leaves) -> Vec<Row>,
        max_bytes: &mut u64,
        visit: &mut dyn FnMut(Key, &[u8]) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, StoreError> {
        let leaves = self.leaves.read();
        let rows = select(&leaves);
        let segments = self.segments_of(&rows)?;
        drop(leaves);
        let mut buffer = Vec::new();
        for (mut rest, segment) in by_segment(&rows).zip(&segments) {
            while !rest.is_empty() {
                for (row, bytes) in self.read_first(segment, &mut rest, *max_bytes, &mut buffer)? {
                    let verified = bytes
                        .split_first_chunk()
                        .filter(|(stored, value)| **stored == checksum(row.key, value));
                    let Some((_, value)) = verified else {
                        let error = StoreError::Corrupt(format!("{} fails its checksum at byte {}", segment.path.display(), row.start));
                        self.engine.note_failed_read(&error);
                        return Err(error);
                    };
                    if visit(row.key, value).is_break() {
                        return Ok(ControlFlow::Break(()));
                    }
                }
                *max_bytes = (*max_bytes * 4).min(STEP_BYTES);
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Removes the first row of `rest` and its neighbors, and returns them with their bytes.
    fn read_first<'a, 'b>(
        &self,
        segment: &Arc<Segment>,
        rest: &mut &'a [Row],
        max_bytes: u64,
        buffer: &'b mut Vec<u8>,
    ) -> Result<impl Iterator<Item = (&'a Row, &'b [u8])> + use<'a, 'b>, StoreError> {
        let (span, count) = neighbors(rest, max_bytes);
        buffer.resize((span.end - span.start) as usize, 0);
        let read = self.segments.read(segment, span.start, buffer);
        read.inspect_err(|error| self.engine.note_failed_read(error))?;
        let (rows, buffer) = (rest.split_off(..count).unwrap_or_default(), &buffer[..]);
        Ok(rows
            .iter()
            .map(move |row| (row, &buffer[(row.start - span.start) as usize..][..row.bytes as usize])))
    }

    /// Writes a batch together with the leaves for changes with ascending keys. The caller has the lock of the writers.
    fn commit(&self, mut batch: WriteBatch, changes: &[Change]) -> Result<(), StoreError> {
        let update = self.leaves.read().plan(changes);
        for (start, leaf) in &update.leaves {
            match leaf {
                Some(leaf) => batch.put(Table::Revision, key_bytes(*start), leaf.clone()),
                None => batch.delete(Table::Revision, key_bytes(*start)),
            }
        }
        // A failed sync of the segments also stops the engine, which does not know the cause.
        self.engine
            .write(batch)
            .or_else(|error| self.segments.check_syncs().and(Err(error)))?;
        let added = Vec::from_iter(changes.iter().filter_map(|(_, row)| *row));
        by_segment(&added)
            .zip(self.segments_of(&added)?)
            .for_each(|(rows, segment)| segment.add(rows));
        let mut leaves = self.leaves.write();
        update.leaves.into_iter().for_each(|(start, leaf)| leaves.set(start, leaf));
        drop(leaves);
        self.segments.release(&update.freed);
        Ok(())
    }
}

/// Rows on their way into a tail. They keep their segments until the drop, also if no leaf refers to them.
struct Appended<'a> {
    history: &'a History,
    tail: Tail,
    rows: Vec<Row>,
    /// The number of rows that are in a segment. The buffer has the others.
    written: usize,
    buffer: Vec<u8>,
}

impl Appended<'_> {
    fn new(history: &History, tail: Tail) -> Appended<'_> {
        Appended {
            history,
            tail,
            rows: Vec::new(),
            written: 0,
            buffer: Vec::new(),
        }
    }

    fn push(&mut self, key: Key, parts: [&[u8]; 2]) -> Result<(), StoreError> {
        let bytes = (parts[0].len() + parts[1].len()) as u64;
        self.rows.push(Row {
            key,
            bytes,
            ..Row::default()
        });
        parts.iter().for_each(|part| self.buffer.extend_from_slice(part));
        if self.buffer.len() as u64 >= STEP_BYTES {
            self.flush()
        } else {
            Ok(())
        }
    }

    fn flush(&mut self) -> Result<(), StoreError> {
        let History { segments, space, .. } = self.history;
        let mut append = || segments.append(self.tail, &self.buffer, &mut self.rows[self.written..]);
        match self.tail {
            _ if self.buffer.is_empty() => {}
            Tail::New => space.retry(append, is_disk_full)?,
            Tail::Moved => append()?,
        }
        self.written = self.rows.len();
        self.buffer.clear();
        Ok(())
    }
}

impl Drop for Appended<'_> {
    fn drop(&mut self) {
        self.history.segments.release(&self.rows[..self.written]);
    }
}

fn by_segment(rows: &[Row]) -> impl Iterator<Item = &[Row]> {
    rows.chunk_by(|a, b| a.segment == b.segment)
}

/// Returns the part of a segment with the first rows, and their number.
fn neighbors(rows: &[Row], max_bytes: u64) -> (Range<u64>, usize) {
    let mut span = rows[0].start..rows[0].end();
    for (count, row) in rows.iter().enumerate().skip(1) {
        let grown = span.start.min(row.start)..span.end.max(row.end());
        if grown.end - grown.start > max_bytes.min(span.end - span.start + MAX_GAP_BYTES + row.bytes) {
            return (span, count);
        }
        span = grown;
    }
    (span, rows.len())
}

fn checksum(key: Key, value: &[u8]) -> [u8; CHECKSUM_BYTES] {
    crc32c::crc32c_append(crc32c::crc32c(&key_bytes(key)), value).to_le_bytes()
}

fn key_bytes(key: Key) -> [u8; ROW_KEY_LEN] {
    let [_, _, _, _, bytes @ ..] = key.to_be_bytes();
    bytes
}

/// Returns the key that begins with these bytes, or with which they begin.
fn padded(bytes: &[u8]) -> Key {
    let mut number = [0; size_of::<Key>()];
    let length = bytes.len().min(ROW_KEY_LEN);
    number[size_of::<Key>() - ROW_KEY_LEN..][..length].copy_from_slice(&bytes[..length]);
    Key::from_be_bytes(number)
}

fn key_of(bytes: &[u8]) -> Option<Key> {
    (bytes.len() == ROW_KEY_LEN).then(|| padded(bytes))
}

/// Converts bounds of any length.
fn keys_within((low, high): KeyRange<'_>) -> Range<Key> {
    let from = |bytes: &[u8]| padded(bytes) + Key::from(bytes.len() > ROW_KEY_LEN);
    let after = |bytes: &[u8]| padded(bytes) + Key::from(bytes.len() >= ROW_KEY_LEN);
    let start = match low {
        Bound::Included(bytes) => from(bytes),
        Bound::Excluded(bytes) => after(bytes),
        Bound::Unbounded => 0,
    };
    match high {
        Bound::Included(bytes) => start..after(bytes),
        Bound::Excluded(bytes) => start..from(bytes),
        Bound::Unbounded => start..Key::MAX,
    }
}

impl KvStore for History {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Arc<[u8]>>, StoreError> {
        if table != Table::Revision {
            return self.engine.get(table, key);
        }
        Ok(self.get_rows(&[key])?.pop().flatten())
    }

    fn get_rows(&self, keys: &[&[u8]]) -> Result<Vec<Option<Arc<[u8]>>>, StoreError> {
        let mut values = Vec::with_capacity(keys.len());
        let select = |leaves: &Leaves| leaves.find(keys.iter().filter_map(|key| key_of(key))).collect();
        let _ = self.read(select, &mut { STEP_BYTES }, &mut |key, value| {
            while key_of(keys[values.len()]) != Some(key) {
                values.push(None);
            }
            values.push(Some(value.into()));
            ControlFlow::Continue(())
        })?;
        values.resize(keys.len(), None);
        Ok(values)
    }

    fn scan(&self, table: Table, range: KeyRange<'_>, order: Order, visit: Visitor<'_>) -> Result<(), StoreError> {
        if table != Table::Revision {
            return self.engine.scan(table, range, order, visit);
        }
        let (mut rest, mut max_bytes) = (keys_within(range), MAX_GAP_BYTES);
        while !rest.is_empty() {
            let select = |leaves: &Leaves| leaves.take(&mut rest, order, ATOMIC_SCAN_RECORDS);
            let flow = self.read(select, &mut max_bytes, &mut |key, value| visit(&key_bytes(key), value))?;
            if flow.is_break() {
                break;
            }
        }
        Ok(())
    }

    fn write(&self, mut batch: WriteBatch) -> Result<(), StoreError> {
        check_keys(&batch)?;
        let mut ops = Vec::new();
        for op in batch.ops.extract_if(.., |op| op.table() == Table::Revision) {
            let key = key_of(op.key()).ok_or_else(|| StoreError::Engine(format!("the key of a row must have {ROW_KEY_LEN} bytes")))?;
            ops.push((key, if let Op::Put { value, .. } = op { Some(value) } else { None }));
        }
        // The sort is stable, so the last change of each key remains.
        ops.reverse();
        ops.sort_by_key(|(key, _)| *key);
        ops.dedup_by_key(|(key, _)| *key);
        let writer = self.writer.lock();
        let mut appended = Appended::new(self, Tail::New);
        for (key, value) in &ops {
            if let Some(value) = value {
                appended.push(*key, [&checksum(*key, value), value])?;
            }
        }
        appended.flush()?;
        let mut rows = appended.rows.iter().copied().peekable();
        let changes = Vec::from_iter(ops.iter().map(|(key, _)| (*key, rows.next_if(|row| row.key == *key))));
        self.commit(batch, &changes)?;
        self.unflushed_bytes
            .fetch_add(appended.rows.iter().map(|row| row.bytes).sum(), Relaxed);
        let has_deletions = appended.rows.len() < changes.len();
        drop((appended, writer));
        if has_deletions && !self.space.is_enabled() {
            self.clean_now()?;
        }
        Ok(())
    }

    fn sync(&self) -> Result<(), StoreError> {
        if self.survives_crashes() {
            self.segments.sync()?;
        }
        self.engine.sync().or_else(|error| self.segments.check_syncs().and(Err(error)))
    }

    fn survives_crashes(&self) -> bool {
        self.engine.survives_crashes()
    }

    fn keeps_records(&self) -> bool {
        true
    }

    fn close(&self) -> Result<(), StoreError> {
        self.space.set_enabled(false);
        self.is_closed.store(true, Relaxed);
        // No row may follow the sync of the segments. RocksDB syncs them again, and its close ends a write that waits for disk space.
        let _writer = if self.survives_crashes() { None } else { Some(self.writer.lock()) };
        self.segments.sync()?;
        self.engine.close()
    }

    fn clear(&self) -> Result<(), StoreError> {
        let _writer = self.writer.lock();
        self.engine.clear()?;
        *self.leaves.write() = Leaves::default();
        self.segments.remove(self.segments.all());
        Ok(())
    }

    fn bytes(&self) -> u64 {
        self.engine.bytes() + self.segments.bytes()
    }

    fn is_compact(&self) -> bool {
        self.engine.is_compact()
    }

    fn backend(&self) -> &'static str {
        self.engine.backend()
    }
}

impl MemberStore for History {
    fn suspected_loss(&self) -> Option<StoreError> {
        self.engine.suspected_loss()
    }

    fn dismiss_loss(&self) -> Result<(), StoreError> {
        self.engine.dismiss_loss()
    }

    fn begin_service(&self) {
        self.engine.begin_service();
        self.space.set_enabled(true);
        self.segments.reserve();
    }

    fn limit_index_cache(&self, bytes: u64) {
        self.engine.limit_index_cache(bytes);
    }

    fn index_cache_bytes(&self) -> u64 {
        self.engine.index_cache_bytes() + self.leaves.read().heap_bytes() as u64
    }

    fn maintain(&self) -> Result<(), StoreError> {
        self.engine.maintain()?;
        self.clean_gradually()
    }

    fn reclaim_space(&self, need: SpaceNeed) -> Result<(), StoreError> {
        let cleaned = self.clean_thoroughly();
        if cleaned.as_ref().is_err_and(|error| !is_disk_full(error)) {
            return cleaned;
        }
        let mut engine_bytes = 0;
        let count = &mut |key: &[u8], value: &[u8]| {
            engine_bytes += (key.len() + value.len()) as u64;
            ControlFlow::Continue(())
        };
        // A corrupted record must not stop the member here.
        let counted = TABLES
            .iter()
            .try_for_each(|table| self.engine.scan(*table, EVERYTHING, Order::Asc, count));
        let live_bytes = counted.map_or(need.live_bytes, |()| engine_bytes);
        self.engine.reclaim_space(SpaceNeed { live_bytes, ..need }).and(cleaned)
    }
}

#[cfg(test)]
mod tests;
