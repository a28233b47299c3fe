//! A memory store that records writes and counts reads.

use std::collections::BTreeMap;
use std::sync::Arc;

use metcd_core::kv_store::{KeyRange, KvStore, MemoryStore, Order, StoreError, Table, Visitor, WriteBatch};
use parking_lot::Mutex;

/// Read counters of a table.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Reads {
    pub gets: usize,
    pub scans: usize,
    /// Records visited by scans.
    pub rows: usize,
}

#[derive(Default)]
pub struct ObservedStore {
    store: MemoryStore,
    keeps_records: bool,
    pub batches: Mutex<Vec<WriteBatch>>,
    reads: Mutex<BTreeMap<Table, Reads>>,
    interruption: Mutex<Option<Interruption>>,
}

struct Interruption {
    reads_before: usize,
    action: Box<dyn FnOnce() + Send>,
}

impl ObservedStore {
    /// Creates a store that claims to be persistent, like a disk engine.
    pub fn kept() -> ObservedStore {
        ObservedStore {
            keeps_records: true,
            ..ObservedStore::default()
        }
    }

    /// Runs `action` once, before the read that follows `reads_before` further reads.
    pub fn interrupt_after(&self, reads_before: usize, action: impl FnOnce() + Send + 'static) {
        let action = Box::new(action);
        *self.interruption.lock() = Some(Interruption { reads_before, action });
    }

    /// Returns whether the action has not run.
    pub fn cancel_interruption(&self) -> bool {
        self.interruption.lock().take().is_some()
    }

    fn maybe_interrupt(&self) {
        let Some(mut next) = self.interruption.lock().take() else { return };
        if next.reads_before == 0 {
            return (next.action)();
        }
        next.reads_before -= 1;
        *self.interruption.lock() = Some(next);
    }

    /// Runs `step` and returns its reads by table. Untouched tables are absent.
    pub fn reads_of<T>(&self, step: impl FnOnce() -> T) -> (T, BTreeMap<Table, Reads>) {
        self.reads.lock().clear();
        let done = step();
        (done, std::mem::take(&mut *self.reads.lock()))
    }
}

impl KvStore for ObservedStore {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Arc<[u8]>>, StoreError> {
        self.maybe_interrupt();
        self.reads.lock().entry(table).or_default().gets += 1;
        self.store.get(table, key)
    }
    fn scan(&self, table: Table, range: KeyRange<'_>, order: Order, visit: Visitor<'_>) -> Result<(), StoreError> {
        self.maybe_interrupt();
        let mut rows = 0;
        let scanned = self.store.scan(table, range, order, &mut |key, value| {
            rows += 1;
            visit(key, value)
        });
        let mut reads = self.reads.lock();
        let reads = reads.entry(table).or_default();
        reads.scans += 1;
        reads.rows += rows;
        scanned
    }
    fn write(&self, batch: WriteBatch) -> Result<(), StoreError> {
        self.batches.lock().push(batch.clone());
        self.store.write(batch)
    }
    fn sync(&self) -> Result<(), StoreError> {
        self.store.sync()
    }
    fn survives_crashes(&self) -> bool {
        self.store.survives_crashes()
    }
    fn keeps_records(&self) -> bool {
        self.keeps_records
    }
    fn clear(&self) -> Result<(), StoreError> {
        self.store.clear()
    }
    fn bytes(&self) -> u64 {
        self.store.bytes()
    }
    fn backend(&self) -> &'static str {
        self.store.backend()
    }
}
