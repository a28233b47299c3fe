//! Copies of key ranges in memory: the key index, and the ranges in which RocksDB has more tombstones than records.
//!
//! Each put, get and collected version scans the index, which costs RocksDB an iterator and a seek in each level. Under continuous deletes,
//! a scan also passes tombstones that no compaction can remove fast enough. A scan of the copies has neither cost.
//!
//! *Invariants*
//! - Between two writes, the cache has exactly the records of the database in its ranges. A write changes the database first, and then
//!   the cache in the order of its batch. So a stalled write delays no reader, and a failed one changes nothing.
//! - Within one scan, the state never gets older: the scan can continue from the cache into the database, but not the other way.
//! - Above its limit, the cache evicts the end of its *first range*, with which the index begins. The index is loaded again only after
//!   half of the limit was freed, so that loads cost less than those deletions.
//! - The other ranges save more per byte, and displace a part of the first range. Above a quarter of the limit or
//!   [`MAX_SLOW_BYTES`], all of them are evicted.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow, Range};
use std::time::Duration;

use metcd_core::kv_store::{ATOMIC_SCAN_RECORDS, OPS_PER_HOLD, Op, Order, PackedTable, SMALL_PAGE, Step, StoreError, Table, Visitor};
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::store::tagged::{Change, set_tagged};

/// The limit until a member sets its own. It suffices for about 150,000 versions of short keys.
pub(super) const DEFAULT_MAX_BYTES: usize = 8 << 20;
/// The limit of what the ranges with tombstones add to the copies, and of the changes that a load keeps.
const MAX_SLOW_BYTES: usize = 8 << 20;
/// The memory of a range or a kept change in addition to its bytes.
const ENTRY_BYTES: usize = 96;
/// The records that one step of an eviction removes.
const EVICTED_RECORDS: usize = if cfg!(test) { 8 } else { 256 };
/// The time for which a descending scan waits for a write.
const PATIENCE: Duration = Duration::from_millis(1);

const INDEX_START: &[u8] = &[Table::Index as u8];
const INDEX_END: &[u8] = &[Table::Index as u8 + 1];

/// A range of engine keys.
pub(super) type Span = Range<Vec<u8>>;

/// The first records of a range in the database.
pub(super) struct Part {
    pub(super) records: Vec<Change>,
    /// The first key that was not read.
    pub(super) end: Vec<u8>,
}

pub(super) struct RangeCache {
    /// Exclusive while the database and the copies can differ. It precedes `copies`.
    writes: RwLock<()>,
    /// No holder waits for the disk.
    copies: RwLock<Copies>,
}

struct Copies {
    /// The start and the end of each range. The ranges neither overlap nor touch.
    ranges: BTreeMap<Vec<u8>, Vec<u8>>,
    range_bytes: usize,
    records: PackedTable,
    max_bytes: usize,
    /// The growth by ranges with tombstones since their last eviction.
    slow_bytes: usize,
    loading: Option<Loading>,
    /// Whether the missing parts of the index are to be loaded.
    wants_index: bool,
}

/// A range that is being read from the database, and the writes since the start of that read.
struct Loading {
    span: Span,
    changes: Vec<Change>,
    bytes: usize,
}

impl RangeCache {
    pub(super) fn new() -> RangeCache {
        RangeCache {
            writes: RwLock::new(()),
            copies: RwLock::new(Copies::new(DEFAULT_MAX_BYTES)),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.copies.read().bytes()
    }

    /// Returns whether the limit has changed. A lower one takes effect with the next [`evict`](Self::evict).
    pub(super) fn set_max_bytes(&self, max_bytes: usize) -> bool {
        if self.copies.read().max_bytes == max_bytes {
            return false;
        }
        let mut copies = self.copies.write();
        copies.wants_index |= max_bytes > copies.max_bytes;
        copies.max_bytes = max_bytes;
        true
    }

    pub(super) fn wants_index(&self) -> bool {
        self.copies.read().wants_index
    }

    /// Visits the cached records with which a scan begins, without their tags, and removes that part from `rest`.
    ///
    /// If the scan continues, the caller must keep the result until it has created its iterator.
    pub(super) fn scan(&self, rest: &mut Span, order: Order, visit: Visitor<'_>) -> ControlFlow<(), Option<impl Sized + use<'_>>> {
        let mut copies = self.copies.read();
        let mut delayed_writes = None;
        // Such a scan could find an old version in the cache, and then miss its tombstone in the database (`ATOMIC_SCAN_RECORDS`).
        if order == Order::Desc && copies.range_before(&rest.end).is_some_and(|range| *range.start > rest.start) {
            drop(copies);
            delayed_writes = self.writes.try_read_for(PATIENCE);
            if delayed_writes.is_none() {
                return ControlFlow::Continue(None);
            }
            copies = self.copies.read();
        }
        while copies.scan_step(rest, order, visit)? {
            RwLockReadGuard::bump(&mut copies);
        }
        ControlFlow::Continue(delayed_writes)
    }

    /// Applies the changes to the copies, after `write` has applied them to the database.
    pub(super) fn write(&self, ops: &[Op], write: impl FnOnce() -> Result<(), StoreError>) -> Result<(), StoreError> {
        let _writes = self.writes.write();
        write()?;
        let mut copies = self.copies.write();
        let was_half_full = copies.is_half_full();
        let mut key = Vec::new();
        for part in ops.chunks(OPS_PER_HOLD) {
            // The history is never cached.
            for op in part.iter().filter(|op| op.table() != Table::Revision) {
                set_tagged(&mut key, op.table(), op.key());
                copies.note_change(&key, op);
            }
            RwLockWriteGuard::bump(&mut copies);
        }
        copies.wants_index |= was_half_full && !copies.is_half_full();
        evict(copies);
        Ok(())
    }

    /// Shrinks the copies to their limit.
    pub(super) fn evict(&self) {
        evict(self.copies.write());
    }

    /// Loads the next part of the index. After an error, it wants no further part.
    pub(super) fn load_index(&self, read: impl FnOnce(&Span) -> Result<Part, StoreError>) -> Result<(), StoreError> {
        let index = INDEX_START.to_vec()..INDEX_END.to_vec();
        let mut copies = self.copies.write();
        if copies.first_gap(&index).is_none() {
            copies.wants_index = false;
            return Ok(());
        }
        drop(copies);
        let loaded = self.load(&index, read);
        loaded.map(drop).inspect_err(|_| self.copies.write().wants_index = false)
    }

    /// Loads the first uncached part of a range with tombstones, and returns its end. Returns `None` if nothing was added.
    pub(super) fn load_slow_range(
        &self,
        span: &Span,
        read: impl FnOnce(&Span) -> Result<Part, StoreError>,
    ) -> Result<Option<Vec<u8>>, StoreError> {
        let copies = self.copies.read();
        let first_end = copies.range_with(INDEX_START).map(|first| first.end);
        // It would become the end of the first range, which is evicted next.
        if copies.is_half_full() && copies.first_gap(span).is_some_and(|gap| Some(&gap.start) == first_end) {
            return Ok(None);
        }
        drop(copies);
        self.load(span, read)
    }

    /// Loads the first uncached part of `span`, and returns its end. Only one thread loads.
    fn load(&self, span: &Span, read: impl FnOnce(&Span) -> Result<Part, StoreError>) -> Result<Option<Vec<u8>>, StoreError> {
        let gap = {
            let _writes = self.writes.write();
            let mut copies = self.copies.write();
            let Some(gap) = copies.first_gap(span) else { return Ok(None) };
            copies.loading = Some(Loading {
                span: gap.clone(),
                changes: Vec::new(),
                bytes: 0,
            });
            gap
        };
        let part = read(&gap);
        // The part must not be newer than its neighbors.
        let writes = self.writes.write();
        let mut copies = self.copies.write();
        let loading = copies.loading.take();
        let Part { records, end } = part?;
        // The writes since the read are unknown.
        let Some(Loading { changes, .. }) = loading else { return Ok(None) };
        let bytes_before = copies.bytes();
        for Change { key, value } in records.into_iter().chain(changes).filter(|change| change.key < end) {
            match value {
                Some(value) => copies.records.put(&key, &value),
                None => copies.records.delete(&key),
            }
        }
        copies.add_range(gap.start.clone()..end.clone());
        if copies.range_with(&gap.start).is_some_and(|range| !is_first(&range)) {
            copies.slow_bytes += copies.bytes().saturating_sub(bytes_before);
        }
        drop(writes);
        evict(copies);
        Ok(Some(end))
    }

    /// Discards all copies, while `replace` replaces the database with an empty one.
    pub(super) fn clear(&self, replace: impl FnOnce() -> Result<(), StoreError>) -> Result<(), StoreError> {
        let _writes = self.writes.write();
        let mut copies = self.copies.write();
        *copies = Copies::new(copies.max_bytes);
        drop(copies);
        replace()?;
        self.copies.write().add_range(INDEX_START.to_vec()..INDEX_END.to_vec());
        Ok(())
    }
}

fn evict(mut copies: RwLockWriteGuard<'_, Copies>) {
    while let Some(range) = copies.range_to_evict() {
        copies.evict_end_of(range);
        RwLockWriteGuard::bump(&mut copies);
    }
}

impl Copies {
    fn new(max_bytes: usize) -> Copies {
        Copies {
            ranges: BTreeMap::new(),
            range_bytes: 0,
            records: PackedTable::new(SMALL_PAGE),
            max_bytes,
            slow_bytes: 0,
            loading: None,
            wants_index: true,
        }
    }

    fn bytes(&self) -> usize {
        self.range_bytes + self.records.heap()
    }

    fn is_half_full(&self) -> bool {
        self.bytes() > self.max_bytes / 2
    }

    /// Returns the last range that starts within a bound.
    fn last_range(&self, bound: Bound<&[u8]>) -> Option<Range<&Vec<u8>>> {
        let (start, end) = self.ranges.range::<[u8], _>((Bound::Unbounded, bound)).next_back()?;
        Some(start..end)
    }

    fn range_with(&self, key: &[u8]) -> Option<Range<&Vec<u8>>> {
        self.last_range(Bound::Included(key)).filter(|range| key < &range.end[..])
    }

    /// Returns the range with the keys directly before `end`.
    fn range_before(&self, end: &[u8]) -> Option<Range<&Vec<u8>>> {
        self.last_range(Bound::Excluded(end)).filter(|range| end <= &range.end[..])
    }

    /// Returns the first part of `span` that is not cached.
    fn first_gap(&self, span: &Span) -> Option<Span> {
        let start = self.range_with(&span.start).map_or(&span.start, |range| range.end);
        let next = self.ranges.range::<Vec<u8>, _>(start..).next();
        let end = next.map_or(&span.end, |(next_start, _)| next_start.min(&span.end));
        (start < end).then(|| start.clone()..end.clone())
    }

    /// Visits the first records of `rest`, and returns whether the cache can have more. Breaks at the end of the scan.
    fn scan_step(&self, rest: &mut Span, order: Order, visit: Visitor<'_>) -> ControlFlow<(), bool> {
        let found = match order {
            Order::Asc => self.range_with(&rest.start),
            Order::Desc => self.range_before(&rest.end),
        };
        let Some(range) = found else { return ControlFlow::Continue(false) };
        let bounds = (
            Bound::Included(&range.start.max(&rest.start)[..]),
            Bound::Excluded(&range.end.min(&rest.end)[..]),
        );
        let mut flow = ControlFlow::Continue(());
        let step = self.records.scan(bounds, order, ATOMIC_SCAN_RECORDS, &mut |key, value| {
            flow = visit(key.get(1..).unwrap_or_default(), value);
            flow
        });
        flow?;
        let has_more = step != Step::Done;
        match (step, order) {
            (Step::After(key), Order::Asc) => rest.start = [&key[..], &[0]].concat(),
            (Step::After(key), Order::Desc) => rest.end = key,
            (Step::Done, Order::Asc) => rest.start.clone_from(range.end),
            (Step::Done, Order::Desc) => rest.end.clone_from(range.start),
        }
        if rest.is_empty() {
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(has_more)
    }

    /// Applies a change with this engine key if it is cached, or keeps it for the current load.
    fn note_change(&mut self, key: &[u8], op: &Op) {
        if let Some(is_first) = self.range_with(key).map(|range| is_first(&range)) {
            let bytes_before = self.bytes();
            match op {
                Op::Put { value, .. } => self.records.put(key, value),
                Op::Delete { .. } => self.records.delete(key),
            }
            if !is_first {
                self.slow_bytes = (self.slow_bytes + self.bytes()).saturating_sub(bytes_before);
            }
        } else if let Some(Loading { span, changes, bytes }) = &mut self.loading
            && (&span.start[..]..&span.end[..]).contains(&key)
        {
            let change = Change::from(op.clone());
            *bytes += ENTRY_BYTES + key.len() + change.value.as_ref().map_or(0, |value| value.len());
            changes.push(change);
            if *bytes > MAX_SLOW_BYTES {
                self.loading = None;
            }
        }
    }

    /// Merges a range with those that it touches.
    fn add_range(&mut self, mut span: Span) {
        while let Some(other) = self.last_range(Bound::Included(&span.end[..]))
            && *other.end >= span.start
        {
            let other = other.start.clone()..other.end.clone();
            self.remove_range(&other);
            span = span.start.min(other.start)..span.end.max(other.end);
        }
        self.range_bytes += bytes_of(&span);
        self.ranges.insert(span.start, span.end);
    }

    fn remove_range(&mut self, span: &Span) {
        self.ranges.remove(&span.start);
        self.range_bytes -= bytes_of(span);
    }

    fn range_to_evict(&mut self) -> Option<Span> {
        let has_many_slow_ranges = self.slow_bytes > MAX_SLOW_BYTES.min(self.max_bytes / 4);
        if !has_many_slow_ranges && self.bytes() <= self.max_bytes {
            return None;
        }
        let first = self.range_with(INDEX_START).map(|first| first.start.clone()..first.end.clone());
        let mut ranges = self.ranges.iter().map(|(start, end)| start.clone()..end.clone());
        let other = ranges.rfind(|range| Some(range) != first.as_ref());
        if has_many_slow_ranges && other.is_some() {
            return other;
        }
        if other.is_none() {
            self.slow_bytes = 0;
            self.wants_index |= has_many_slow_ranges && !self.is_half_full();
        }
        if self.bytes() <= self.max_bytes {
            return None;
        }
        self.wants_index = false;
        first.or(other)
    }

    fn evict_end_of(&mut self, range: Span) {
        let mut keys = Vec::new();
        let bounds = (Bound::Included(&range.start[..]), Bound::Excluded(&range.end[..]));
        let step = self.records.scan(bounds, Order::Desc, EVICTED_RECORDS, &mut |key, _| {
            keys.push(key.to_vec());
            ControlFlow::Continue(())
        });
        keys.iter().for_each(|key| self.records.delete(key));
        self.remove_range(&range);
        if let Step::After(end) = step
            && range.start < end
        {
            self.add_range(range.start..end);
        }
    }
}

fn is_first(range: &Range<&Vec<u8>>) -> bool {
    (&range.start[..]..&range.end[..]).contains(&INDEX_START)
}

fn bytes_of(span: &Span) -> usize {
    ENTRY_BYTES + span.start.len() + span.end.len()
}

#[cfg(test)]
mod tests;
