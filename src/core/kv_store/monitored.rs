//! A store that counts the records that are read, and records whether its engine has failed a read.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::{KeyRange, KvStore, Order, StoreError, Table, Visitor, WriteBatch};

/// The load of clients can cause these I/O errors, and they end with it. RocksDB reports only their text, which depends on the C library.
const SHORTAGES: [&str; 4] = [
    "Too many open files",
    "No file descriptors",
    "Cannot allocate memory",
    "Out of memory",
];

impl StoreError {
    /// Whether the files or the disk of this member are the cause, so that another member can serve the same read.
    pub fn is_fault_of_disk(&self) -> bool {
        match self {
            StoreError::Corrupt(_) => true,
            StoreError::Io { source, .. } if source.kind() == std::io::ErrorKind::OutOfMemory => false,
            StoreError::Io { source, .. } => !SHORTAGES.iter().any(|text| source.to_string().contains(text)),
            StoreError::Engine(_) | StoreError::Refused(_) => false,
        }
    }
}

pub(crate) struct Monitored {
    store: Arc<dyn KvStore>,
    has_failed: AtomicBool,
    records_read: AtomicU64,
}

impl Monitored {
    pub(crate) fn new(store: Arc<dyn KvStore>) -> Monitored {
        Monitored {
            store,
            has_failed: AtomicBool::new(false),
            records_read: AtomicU64::new(0),
        }
    }

    pub(crate) fn records_read(&self) -> u64 {
        self.records_read.load(Ordering::Relaxed)
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    /// Call this after a snapshot has replaced all records.
    pub(crate) fn reset(&self) {
        self.has_failed.store(false, Ordering::Relaxed);
    }

    fn note(&self, error: &StoreError) {
        if error.is_fault_of_disk() && !self.has_failed.swap(true, Ordering::Relaxed) {
            tracing::error!(
                %error,
                "this member cannot read its store: check its disk, and see `metcd status` or `etcdctl endpoint status --cluster`"
            );
        }
    }
}

impl KvStore for Monitored {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Arc<[u8]>>, StoreError> {
        self.records_read.fetch_add(1, Ordering::Relaxed);
        self.store.get(table, key).inspect_err(|error| self.note(error))
    }

    fn get_rows(&self, keys: &[&[u8]]) -> Result<Vec<Option<Arc<[u8]>>>, StoreError> {
        self.records_read.fetch_add(keys.len() as u64, Ordering::Relaxed);
        self.store.get_rows(keys).inspect_err(|error| self.note(error))
    }

    fn scan(&self, table: Table, range: KeyRange<'_>, order: Order, visit: Visitor<'_>) -> Result<(), StoreError> {
        let mut records = 0;
        let scanned = self.store.scan(table, range, order, &mut |key, record| {
            records += 1;
            visit(key, record)
        });
        self.records_read.fetch_add(records, Ordering::Relaxed);
        scanned.inspect_err(|error| self.note(error))
    }

    fn write(&self, batch: WriteBatch) -> Result<(), StoreError> {
        self.store.write(batch)
    }

    fn sync(&self) -> Result<(), StoreError> {
        self.store.sync()
    }

    fn survives_crashes(&self) -> bool {
        self.store.survives_crashes()
    }

    fn keeps_records(&self) -> bool {
        self.store.keeps_records()
    }

    fn close(&self) -> Result<(), StoreError> {
        self.store.close()
    }

    fn clear(&self) -> Result<(), StoreError> {
        self.store.clear()
    }

    fn bytes(&self) -> u64 {
        self.store.bytes()
    }

    fn is_compact(&self) -> bool {
        self.store.is_compact()
    }

    fn backend(&self) -> &'static str {
        self.store.backend()
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    #[test]
    fn shortage_of_descriptors_or_memory_is_no_fault_of_the_disk() {
        for (code, expected) in [
            (Errno::IO, true),
            (Errno::MFILE, false),
            (Errno::NFILE, false),
            (Errno::NOMEM, false),
        ] {
            let error = StoreError::Io {
                what: "reading".into(),
                source: code.into(),
            };
            assert_eq!(error.is_fault_of_disk(), expected, "{error}");
        }
    }
}
