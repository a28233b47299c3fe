//! Step 2: the write-ahead log, whose engines are in `metcd-storage`. Raft entries and hard state are durable before they are acknowledged.
//!
//! *Invariants*
//! - When [`Wal::append`] returns `Ok`, an fdatasync has covered the batch and all earlier batches (rules 2 and 5). The durability record,
//!   which detects later corruption, follows within 50 ms.
//! - The entries and hard state of a batch are one atomic unit (rule 6). Appending at index i removes all entries ≥ i in the same unit
//!   (rule 10).
//! - Every record is checksummed and verified on every read (rule 8). Corruption causes an error, never a shorter log.
//! - A failed write or sync poisons the log. The caller exits the process without a retry (rule 5). The next process discards cached pages
//!   that the disk does not have.

use std::time::Duration;

use raft::eraftpb::{Entry, HardState};

/// Entries and hard state that are made durable by one sync.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct WalBatch {
    /// Consecutive entries. If the first has index i, every older entry with index ≥ i is removed first.
    pub entries: Vec<Entry>,
    /// The newest hard state, if it changed.
    pub hard_state: Option<HardState>,
}

/// The position before the first entry, set by a snapshot or log compaction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogStart {
    /// Index of the last entry that is no longer in the log. The first entry has `index + 1`.
    pub index: u64,
    pub term: u64,
}

/// The verified state of a log on open.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Recovered {
    /// The durable hard state (default if none was ever written).
    pub hard_state: HardState,
    /// The position before the first entry.
    pub start: LogStart,
    /// Index of the last entry; equal to `start.index` when the log is empty.
    pub last_index: u64,
}

/// Log statistics for `/status` and the metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WalStats {
    /// Bytes on disk (or in memory, for the in-memory engine).
    pub bytes: u64,
    /// Completed fdatasync or equivalent calls since startup.
    pub syncs: u64,
    /// Time that appends and compactions spent in syncs, including synchronous writes.
    pub sync_time: Duration,
}

/// A write-ahead log. It is owned by the WAL thread and never used concurrently.
pub trait Wal: Send {
    /// Returns the state found on open. Later writes do not update it.
    fn recovered(&self) -> &Recovered;

    /// Writes the batch and makes it durable. Panics if the entries would leave a gap or are not after the log start.
    fn append(&mut self, batch: &WalBatch) -> Result<(), WalError>;

    /// Entries `low..high`, at least one, then as many as fit in `max_bytes` (sum of protobuf sizes).
    /// `Compacted` if `low` is not above the start; entries missing inside the log are `Corrupt`.
    fn entries(&self, low: u64, high: u64, max_bytes: u64) -> Result<Vec<Entry>, WalError>;

    /// Durably records the new log start, then removes the entries up to and including `to.index`, incrementally if the engine would
    /// otherwise stall. A snapshot or the store must already be durable at `to.index` or later (rule 11).
    fn compact(&mut self, to: LogStart) -> Result<(), WalError>;

    /// Atomically and durably resets the log to `start` and `hard_state` after a snapshot was installed.
    fn reset(&mut self, start: LogStart, hard_state: &HardState) -> Result<(), WalError>;

    /// Fails if a background write (durability record or sled checkpoint) failed. The next append also reports this, but an idle log must
    /// be polled (rule 5).
    fn check_background(&self) -> Result<(), WalError>;

    /// Completes all background writes and reports their errors. No appends may follow. Dropping the log also completes them, but ignores
    /// errors. Durability does not depend on any writes that the engine libraries perform on drop.
    fn close(&mut self) -> Result<(), WalError>;

    /// Returns statistics. This is cheap, and file sizes can be up to one second old.
    fn stats(&self) -> WalStats;

    /// `sled`, `raft-engine`, `rocksdb` or `memory`.
    fn engine(&self) -> &'static str;
}

/// Error opening, reading or writing the log.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// An I/O operation failed. Poisons the log.
    #[error("wal: {what}: {source}")]
    Io { what: String, source: std::io::Error },
    /// An internal engine error. Poisons the log.
    #[error("wal: {0}")]
    Engine(String),
    /// A record fails its checksum, its hash chain or its order; the text names the first bad index.
    #[error("wal: corrupted: {0}")]
    Corrupt(String),
    /// Acknowledged data is missing, because the log has a gap or is behind its durability record (rule 9). The message includes a remedy.
    #[error("wal: lost data: {0}")]
    Lost(String),
    /// The requested entries were compacted.
    #[error("wal: entry {index} is compacted (the log begins after {start})")]
    Compacted { index: u64, start: u64 },
    /// The directory belongs to another engine or a newer format, or this build lacks the engine.
    #[error("wal: {0}")]
    Refused(String),
}
