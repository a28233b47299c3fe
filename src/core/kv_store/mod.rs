//! Step 4: the ordered, byte-keyed [`KvStore`] of the state machine, and the [`MemoryStore`]. `metcd-storage` has the engines on disk.
//!
//! *Invariants*
//! - [`KvStore::write`] is atomic across a crash. A concurrent reader can see only the first changes of a large batch.
//! - A batch is visible to all readers when `write` returns, and durable only after [`KvStore::sync`]. The write-ahead log makes commits
//!   durable, so the store needs a sync only before log compaction (rule 11).
//! - Synced data survives a crash only if [`KvStore::survives_crashes`] is true. Other engines reopen empty unless [`KvStore::close`] was
//!   called. They never recover partial data.
//! - Engines are unaware of revisions and need no snapshots of their own. Reads are consistent because records are immutable and carry
//!   their revision (see [`crate::state`]).

mod memory;
mod monitored;

use std::{ops::Bound, ops::ControlFlow, sync::Arc};

pub use memory::{MemoryStore, OPS_PER_HOLD, PackedTable, SMALL_PAGE, Step};
pub(crate) use monitored::Monitored;

/// Maximum length of a record key. A user key has at most 4 KiB, escaping can double it, and the revision is appended.
pub const MAX_KEY_BYTES: usize = 12 * 1024;

/// The length of each key of [`Table::Revision`].
pub const ROW_KEY_LEN: usize = 12;

/// No write takes effect between the first records of a descending scan, up to this number.
pub const ATOMIC_SCAN_RECORDS: usize = 256;

/// A separate key space of the store, sorted in byte order. Engines can implement it with a prefix byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Table {
    /// Singletons: applied index and term, `ConfState`, revision counters, state hash, cluster time, identity.
    Meta = 1,
    /// (user key, revision) → version metadata.
    Index = 2,
    /// (revision, position) → key, value and metadata. This is the history in chronological order.
    Revision = 3,
    /// lease id → ttl and kind.
    Lease = 4,
    /// (lease id, user key) → nothing.
    LeaseKey = 5,
    /// member ID → applied proposals.
    Session = 6,
    /// Idempotency-Key records.
    Idempotency = 7,
    /// member id → names, addresses, incarnation, wanted role; removed ids too.
    Member = 8,
    /// Users, roles and tokens. Empty before feature level 2.
    Auth = 9,
}

/// Every table, in the order of its tag.
pub const TABLES: [Table; 9] = [
    Table::Meta,
    Table::Index,
    Table::Revision,
    Table::Lease,
    Table::LeaseKey,
    Table::Session,
    Table::Idempotency,
    Table::Member,
    Table::Auth,
];

/// One change in a [`WriteBatch`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Op {
    /// Sets `key` to `value`, replacing any existing value.
    Put { table: Table, key: Vec<u8>, value: Arc<[u8]> },
    /// Removes `key`; nothing happens if it is absent.
    Delete { table: Table, key: Vec<u8> },
}

impl Op {
    /// The table it changes.
    pub fn table(&self) -> Table {
        match self {
            Op::Put { table, .. } | Op::Delete { table, .. } => *table,
        }
    }

    /// The key it changes.
    pub fn key(&self) -> &[u8] {
        match self {
            Op::Put { key, .. } | Op::Delete { key, .. } => key,
        }
    }
}

/// An ordered list of changes that become visible together. A later operation on the same key wins.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WriteBatch {
    /// The changes, in order.
    pub ops: Vec<Op>,
}

impl WriteBatch {
    pub fn put(&mut self, table: Table, key: impl Into<Vec<u8>>, value: impl Into<Arc<[u8]>>) {
        self.ops.push(Op::Put {
            table,
            key: key.into(),
            value: value.into(),
        });
    }

    pub fn delete(&mut self, table: Table, key: impl Into<Vec<u8>>) {
        self.ops.push(Op::Delete { table, key: key.into() });
    }
}

/// Enforces [`MAX_KEY_BYTES`] before any change is made.
pub fn check_keys(batch: &WriteBatch) -> Result<(), StoreError> {
    match batch.ops.iter().find(|op| op.key().len() > MAX_KEY_BYTES) {
        Some(op) => Err(StoreError::Engine(format!(
            "a key of {} bytes is over the limit of {MAX_KEY_BYTES}",
            op.key().len()
        ))),
        None => Ok(()),
    }
}

/// Direction of a scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    /// Ascending byte order.
    Asc,
    /// Descending byte order.
    Desc,
}

/// A range of keys within one table.
pub type KeyRange<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// Called with key and value of each record of a scan.
pub type Visitor<'a> = &'a mut (dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a);

/// A local engine failure. It stops the member if apply meets it, and is never the result of a command.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// An I/O operation failed.
    #[error("store: {what}: {source}")]
    Io { what: String, source: std::io::Error },
    /// An internal engine error.
    #[error("store: {0}")]
    Engine(String),
    /// A record fails its checksum or cannot be decoded.
    #[error("store: corrupted record: {0}")]
    Corrupt(String),
    /// This build or configuration cannot use the directory. The message includes a remedy.
    #[error("store: {0}")]
    Refused(String),
}

/// An ordered byte-keyed store. See the module documentation for the invariants.
pub trait KvStore: Send + Sync + 'static {
    /// The value of `key`, or `None`.
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Arc<[u8]>>, StoreError>;

    /// Like [`get`](Self::get) for several keys of [`Table::Revision`]. Neighbors in ascending order can share a read.
    fn get_rows(&self, keys: &[&[u8]]) -> Result<Vec<Option<Arc<[u8]>>>, StoreError> {
        keys.iter().map(|key| self.get(Table::Revision, key)).collect()
    }

    /// Calls `visit` for each record of the range in order, until it breaks.
    ///
    /// The visitor may run under the engine's read lock, so it must be fast and must not call the store. Callers split long scans into
    /// steps (1,000 records or 256 KiB) to bound the writer's wait. Concurrent writes may or may not be visible.
    fn scan(&self, table: Table, range: KeyRange<'_>, order: Order, visit: Visitor<'_>) -> Result<(), StoreError>;

    /// Applies the batch in order, and atomically across a crash; visible to all readers on return, durable after the next [`sync`](Self::sync).
    fn write(&self, batch: WriteBatch) -> Result<(), StoreError>;

    /// Makes all earlier writes durable with fdatasync. Does nothing in the memory engine (see [`keeps_records`](Self::keeps_records)).
    fn sync(&self) -> Result<(), StoreError>;

    /// Whether [synced](Self::sync) data survives a crash or power failure. If not, the member keeps snapshot files to rebuild the store
    /// and compacts its log only up to them.
    fn survives_crashes(&self) -> bool;

    /// Whether the data persists across [`close`](Self::close) and reopening.
    fn keeps_records(&self) -> bool;

    /// Closes the store cleanly and makes all data durable. Only reads are allowed afterwards.
    fn close(&self) -> Result<(), StoreError> {
        self.sync()
    }

    /// Removes every record of every table, durably. Used before a snapshot is loaded.
    fn clear(&self) -> Result<(), StoreError>;

    /// Returns the size on disk, or the estimated heap size of the memory engine. Cheap enough for `/status`.
    fn bytes(&self) -> u64;

    /// Whether [`bytes`](Self::bytes) is close to the size of the records, at least some time after a deletion.
    fn is_compact(&self) -> bool {
        true
    }

    /// `memory`, `sled` or `rocksdb`: as in the configuration and in `/status`.
    fn backend(&self) -> &'static str;
}
