//! Copies of the key ranges in which RocksDB has more tombstones than records.
//!
//! Under continuous deletes, a compaction cannot keep such a range clean, because each one rewrites many megabytes. A scan of the copy
//! passes no tombstone, and causes no write.
//!
//! *Invariants*
//! - Whenever a reader has the lock, the cache has exactly the records of the database in its ranges. A scan that continues in the
//!   database therefore equals two consecutive scans.
//! - A reader does not wait for a stalled write. It reads the database instead.
//! - If the copies exceed [`MAX_BYTES`], all of them are discarded.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow, Range};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{RwLock, RwLockUpgradableReadGuard};

use crate::storage::store::tagged::Change;
use crate::storage::store::{Order, StoreError, Visitor};

/// The limit of the copies, which is sufficient for about 40,000 versions of short keys.
pub(super) const MAX_BYTES: usize = 8 << 20;
/// The memory of a record or a range in addition to its bytes.
const ENTRY_BYTES: usize = 96;
/// The time for which a reader waits for a write.
const PATIENCE: Duration = Duration::from_millis(1);

/// A range of engine keys.
pub(super) type Span = Range<Vec<u8>>;

impl Change {
    pub(super) fn bytes(&self) -> usize {
        entry_bytes(&self.key, self.value.as_deref().unwrap_or_default())
    }
}

fn entry_bytes(key: &[u8], value: &[u8]) -> usize {
    ENTRY_BYTES + key.len() + value.len()
}

#[derive(Default)]
pub(super) struct RangeCache(RwLock<Copies>);

#[derive(Default)]
struct Copies {
    /// The start and the end of each range. The ranges neither overlap nor touch.
    ranges: BTreeMap<Vec<u8>, Vec<u8>>,
    records: BTreeMap<Vec<u8>, Arc<[u8]>>,
    bytes: usize,
    loading: Option<Loading>,
}

/// A range that is being read from the database, and the writes since the start of that read.
struct Loading {
    span: Span,
    changes: Vec<Change>,
    bytes: usize,
}

impl RangeCache {
    /// Delays the writes to the cached ranges until the result is dropped. Returns `None` during a stalled write.
    pub(super) fn delay_writes(&self) -> Option<impl Sized> {
        self.0.try_read_for(PATIENCE)
    }

    /// Visits the cached records with which a scan begins, without their tags, and removes that part from `rest`.
    pub(super) fn scan(&self, rest: &mut Span, order: Order, visit: Visitor<'_>) -> ControlFlow<()> {
        // The caller can already hold the lock.
        let Some(copies) = self.0.try_read_recursive_for(PATIENCE) else {
            return ControlFlow::Continue(());
        };
        let found = match order {
            Order::Asc => copies.range_with(&rest.start),
            Order::Desc => copies.range_before(&rest.end),
        };
        let Some(range) = found else { return ControlFlow::Continue(()) };
        let start = range.start.max(&rest.start);
        let end = range.end.min(&rest.end);
        let mut records = copies.records.range::<Vec<u8>, _>(start..end);
        let visit_record = |(key, value): (&Vec<u8>, &Arc<[u8]>)| visit(key.get(1..).unwrap_or_default(), value);
        match order {
            Order::Asc => {
                records.try_for_each(visit_record)?;
                rest.start.clone_from(range.end);
            }
            Order::Desc => {
                records.rev().try_for_each(visit_record)?;
                rest.end.clone_from(range.start);
            }
        }
        ControlFlow::Continue(())
    }

    /// Applies changes to the copies, while `write` applies them to the database.
    pub(super) fn write(&self, changes: Vec<Change>, write: impl FnOnce(&[Change]) -> Result<(), StoreError>) -> Result<(), StoreError> {
        // This lock admits readers, but no load can begin and miss the changes.
        let copies = self.0.upgradable_read();
        if !changes.iter().any(|change| copies.is_affected_by(change)) {
            return write(&changes);
        }
        let mut copies = RwLockUpgradableReadGuard::upgrade(copies);
        write(&changes)?;
        for change in changes {
            if let Some(loading) = &mut copies.loading
                && loading.span.contains(&change.key)
            {
                loading.bytes += change.bytes();
                loading.changes.push(change.clone());
            }
            if copies.range_with(&change.key).is_some() {
                copies.apply(change);
            }
        }
        copies.enforce_limit();
        Ok(())
    }

    /// Adds a range. `read` returns the records of a span in the database, or `None` if they cannot be cached. Only one thread calls this.
    pub(super) fn load(&self, mut span: Span, read: impl FnOnce(&Span) -> Option<Vec<Change>>) {
        let mut copies = self.0.write();
        // Reading a cached part would pass its tombstones again.
        if let Some(range) = copies.range_with(&span.start) {
            span.start.clone_from(range.end);
        }
        if let Some(range) = copies.range_before(&span.end) {
            span.end.clone_from(range.start);
        }
        if span.is_empty() {
            return;
        }
        copies.loading = Some(Loading {
            span: span.clone(),
            changes: Vec::new(),
            bytes: 0,
        });
        drop(copies);
        let records = read(&span);
        let mut copies = self.0.write();
        // The cache was discarded in the meantime, so the later writes are unknown.
        let Some(loading) = copies.loading.take() else { return };
        let Some(records) = records else { return };
        for change in records.into_iter().chain(loading.changes) {
            copies.apply(change);
        }
        copies.add_range(loading.span);
        copies.enforce_limit();
    }

    /// Discards all copies, while `replace` replaces the database.
    pub(super) fn clear(&self, replace: impl FnOnce() -> Result<(), StoreError>) -> Result<(), StoreError> {
        let mut copies = self.0.write();
        *copies = Copies::default();
        replace()
    }
}

impl Copies {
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

    fn is_affected_by(&self, Change { key, .. }: &Change) -> bool {
        self.range_with(key).is_some() || self.loading.as_ref().is_some_and(|loading| loading.span.contains(key))
    }

    fn apply(&mut self, Change { key, value }: Change) {
        if let Some(old) = self.records.remove(&key) {
            self.bytes -= entry_bytes(&key, &old);
        }
        if let Some(value) = value {
            self.bytes += entry_bytes(&key, &value);
            self.records.insert(key, value);
        }
    }

    /// Merges a range with those that it overlaps or touches.
    fn add_range(&mut self, mut span: Span) {
        while let Some(other) = self.last_range(Bound::Included(&span.end[..]))
            && *other.end >= span.start
        {
            let other = other.start.clone()..other.end.clone();
            self.ranges.remove(&other.start);
            self.bytes -= entry_bytes(&other.start, &other.end);
            span = span.start.min(other.start)..span.end.max(other.end);
        }
        self.bytes += entry_bytes(&span.start, &span.end);
        self.ranges.insert(span.start, span.end);
    }

    fn enforce_limit(&mut self) {
        if self.bytes + self.loading.as_ref().map_or(0, |loading| loading.bytes) > MAX_BYTES {
            *self = Copies::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    type Database = BTreeMap<Vec<u8>, Arc<[u8]>>;

    fn span(random: &mut StdRng) -> Span {
        let start = random.random_range(0..40);
        vec![1, start]..vec![1, start + random.random_range(1..10)]
    }

    /// Some values fill half of the cache.
    fn write(cache: &RangeCache, database: &mut Database, random: &mut StdRng) {
        let key = span(random).start;
        let bytes = if random.random_ratio(1, 30) { MAX_BYTES / 2 } else { 1 };
        let value: Option<Arc<[u8]>> = random.random_bool(0.6).then(|| vec![random.random::<u8>(); bytes].into());
        match &value {
            Some(value) => database.insert(key.clone(), value.clone()),
            None => database.remove(&key),
        };
        cache.write(vec![Change { key, value }], |_| Ok(())).unwrap();
    }

    #[test]
    fn scans_equal_the_database_after_writes_during_loads() {
        let (cache, mut database, mut random) = (RangeCache::default(), Database::new(), StdRng::seed_from_u64(1));
        let mut cached = 0;
        for step in 0..3000 {
            write(&cache, &mut database, &mut random);
            let rejected = Change {
                key: span(&mut random).start,
                value: None,
            };
            cache.write(vec![rejected], |_| Err(StoreError::Engine("full".into()))).unwrap_err();
            if step % 5 == 0 {
                cache.load(span(&mut random), |loaded| {
                    assert!(cache.0.read().range_with(&loaded.start).is_none(), "step {step}");
                    assert!(cache.0.read().range_before(&loaded.end).is_none(), "step {step}");
                    write(&cache, &mut database, &mut random);
                    let records = database.range(loaded.clone()).map(|(key, value)| Change {
                        key: key.clone(),
                        value: Some(value.clone()),
                    });
                    let records = records.collect();
                    if step % 35 == 0 {
                        cache.clear(|| Ok(())).unwrap();
                    }
                    (0..5).for_each(|_| write(&cache, &mut database, &mut random));
                    Some(records)
                });
            }
            let stored = |span: &Span| {
                let records = database.iter().filter(|(key, _)| span.contains(*key));
                Vec::from_iter(records.map(|(key, value)| (key[1], value[0])))
            };
            for order in [Order::Asc, Order::Desc] {
                let whole = span(&mut random);
                let (mut rest, mut found) = (whole.clone(), Vec::new());
                let _ = cache.scan(&mut rest, order, &mut |key, value| {
                    found.push((key[0], value[0]));
                    ControlFlow::Continue(())
                });
                cached += found.len();
                match order {
                    Order::Asc => found.extend(stored(&rest)),
                    Order::Desc => found = stored(&rest).into_iter().chain(found.into_iter().rev()).collect(),
                }
                assert_eq!(found, stored(&whole), "step {step}");
            }
            let bytes: usize = cache.0.read().records.values().map(|value| value.len()).sum();
            assert!(bytes < MAX_BYTES, "step {step}");
        }
        assert!(cached > 500, "{cached} cached records");
    }
}
