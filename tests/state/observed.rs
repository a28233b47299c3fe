//! A memory store that records writes, counts reads, and runs other work where an engine can release its lock.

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
    pub after_scan: Hook,
    /// Runs after each change of a batch.
    pub after_change: Hook,
}

type Hook = Mutex<Option<Box<dyn FnMut() + Send>>>;

fn call(hook: &Hook) {
    // The hook itself uses the store.
    if let Some(Some(hook)) = hook.try_lock().as_deref_mut() {
        hook();
    }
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
        self.reads.lock().entry(table).or_default().scans += 1;
        self.reads.lock().entry(table).or_default().rows += rows;
        scanned.inspect(|()| call(&self.after_scan))
    }
    fn write(&self, batch: WriteBatch) -> Result<(), StoreError> {
        self.batches.lock().push(batch.clone());
        if self.after_change.lock().is_none() {
            return self.store.write(batch);
        }
        for op in batch.ops {
            self.store.write(WriteBatch { ops: vec![op] })?;
            call(&self.after_change);
        }
        Ok(())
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
