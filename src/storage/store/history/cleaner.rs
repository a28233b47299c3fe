//! Returns the disk space of deleted rows: it moves the remaining rows out of a segment, and deletes its file.
//!
//! A move is an ordinary write in small steps, so it blocks no reader. It needs free space only for the remaining rows of one segment.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use metcd_core::kv_store::{Order, StoreError, WriteBatch};

use super::leaves::Row;
use super::segments::{Segment, Tail};
use super::{Appended, History, STEP_BYTES};
use crate::store::files::require_writable;
use crate::store::is_disk_full;

/// The rounds for which a half empty segment waits. A running collection often deletes its other rows too.
pub(super) const PATIENCE_ROUNDS: u64 = 20;
/// The bytes that one round moves, apart from its last segment.
const BYTES_PER_ROUND: u64 = 16 << 20;
/// An append to the log waits for all earlier work of the disk, so the rows are synced early.
const MAX_UNSYNCED_BYTES: u64 = 2 << 20;
/// RocksDB flushes by the size of the index, but a start after a crash applies the values again too.
const MAX_UNFLUSHED_BYTES: u64 = if cfg!(test) { 2 << 20 } else { 64 << 20 };
/// Less space is not worth the early end of a tail.
const MIN_DEAD_BYTES: u64 = if cfg!(test) { 4 << 10 } else { 256 << 10 };
/// The disk space that a move leaves to the log.
const MIN_FREE_BYTES: u64 = 4 << 20;
/// With less free space, each segment is deleted before the next one is moved.
const AMPLE_BYTES: u64 = 256 << 20;
/// The rows that one step looks at.
const STEP_ROWS: usize = 1024;
/// The look at a row costs as much as a move of this many bytes.
const BYTES_PER_LOOK: u64 = 8;

/// Whether at most `percent` of a segment are live. This bounds the moved bytes by a multiple of the deleted ones.
fn is_below(segment: &Segment, percent: u64) -> bool {
    segment.dead_bytes() >= MIN_DEAD_BYTES && segment.live_bytes.load(Relaxed) * 100 <= segment.bytes.load(Relaxed) * percent
}

impl History {
    /// Does one round of the work of a serving member.
    pub(super) fn clean_gradually(&self) -> Result<(), StoreError> {
        self.segments.check_syncs()?;
        let is_due = |segment: &Segment| is_below(segment, 50) && segment.age.fetch_add(1, Relaxed) >= PATIENCE_ROUNDS;
        unless_disk_is_full(self.clean(is_due, BYTES_PER_ROUND))?;
        self.segments.reserve();
        if self.segments.unsynced_bytes() >= MAX_UNSYNCED_BYTES {
            self.segments.sync()?;
        }
        Ok(())
    }

    /// Keeps the files of a start or a tool small. They have no rounds.
    pub(super) fn clean_now(&self) -> Result<(), StoreError> {
        unless_disk_is_full(self.clean(|segment| is_below(segment, 25), u64::MAX))
    }

    /// Returns nearly all space of deleted rows, for a disk that is nearly full.
    pub(super) fn clean_thoroughly(&self) -> Result<(), StoreError> {
        self.clean(|segment| is_below(segment, 90), u64::MAX)
    }

    /// Empties the due segments, the cheapest first.
    fn clean(&self, is_due: impl Fn(&Segment) -> bool, mut budget: u64) -> Result<(), StoreError> {
        let mut due = self.segments.all();
        due.retain(|segment| is_due(segment));
        due.sort_by_cached_key(|segment| segment.live_bytes.load(Relaxed));
        for segment in due {
            let live_bytes = segment.live_bytes.load(Relaxed);
            if live_bytes == 0 {
                self.segments.seal(&segment);
                continue;
            }
            if segment.is_unreadable.load(Relaxed) {
                continue;
            }
            if budget == 0 || self.is_closed.load(Relaxed) {
                break;
            }
            let require = |bytes| require_writable("cleaning", &self.segments.dir, bytes);
            if require(AMPLE_BYTES).is_err() {
                self.remove_empty()?;
                require(live_bytes + MIN_FREE_BYTES)?;
            }
            // Until here, a tail keeps its reserved space.
            self.segments.seal(&segment);
            budget = budget.saturating_sub(self.move_rows(&segment)?);
        }
        self.remove_empty()
    }

    /// Copies the rows with their checksums, so a corrupted row stays an error for its readers only. Returns the cost in bytes.
    fn move_rows(&self, segment: &Arc<Segment>) -> Result<u64, StoreError> {
        let (mut keys, mut cost) = (segment.keys.lock().clone(), segment.live_bytes.load(Relaxed));
        let mut buffer = Vec::new();
        while !keys.is_empty() && !self.is_closed.load(Relaxed) {
            let mut rows = self.leaves.read().take(&mut keys, Order::Asc, STEP_ROWS);
            cost += BYTES_PER_LOOK * rows.len() as u64;
            rows.retain(|row| row.segment == segment.number);
            if rows.is_empty() {
                continue;
            }
            let (mut copies, mut rest) = (Appended::new(self, Tail::Moved), &rows[..]);
            while !rest.is_empty() {
                match self.read_first(segment, &mut rest, STEP_BYTES, &mut buffer) {
                    Ok(mut read) => read.try_for_each(|(row, bytes)| copies.push(row.key, [bytes, &[]]))?,
                    Err(error) => {
                        tracing::warn!(%error, "a file of the store keeps the space of its deleted values: check the disk");
                        segment.is_unreadable.store(error.is_fault_of_disk(), Relaxed);
                        segment.age.store(0, Relaxed);
                        return Ok(cost);
                    }
                }
            }
            copies.flush()?;
            let _writer = self.writer.lock();
            if self.is_closed.load(Relaxed) {
                break;
            }
            // A write can have deleted or replaced a row since its copy.
            let current = HashSet::<Row>::from_iter(self.leaves.read().find(rows.iter().map(|row| row.key)));
            let moves = rows.iter().zip(&copies.rows).filter(|(row, _)| current.contains(row));
            self.commit(
                WriteBatch::default(),
                &Vec::from_iter(moves.map(|(_, copy)| (copy.key, Some(*copy)))),
            )?;
        }
        Ok(cost)
    }

    /// Also bounds the work of a start after a crash.
    fn remove_empty(&self) -> Result<(), StoreError> {
        let empty = self.segments.empty();
        if !empty.is_empty() || self.unflushed_bytes.load(Relaxed) >= MAX_UNFLUSHED_BYTES {
            self.unflushed_bytes.store(0, Relaxed);
            self.engine.prevent_rollback()?;
            self.segments.remove(empty);
        }
        Ok(())
    }
}

/// The work is repeated later, and a member that needs the space [asks for it](crate::store::MemberStore::reclaim_space).
fn unless_disk_is_full(result: Result<(), StoreError>) -> Result<(), StoreError> {
    result.or_else(|error| if is_disk_full(&error) { Ok(()) } else { Err(error) })
}
