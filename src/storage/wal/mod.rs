//! The engines of `Wal`, which states their invariants.
//!
//! - [`open()`] selects an engine.
//! - `checked` implements the hash chain, meta record and verification for all engines.
//! - `record` defines the encoding.
//! - `fence` stores the durability record outside the engine.
//! - `files` manages the directory, its lock and its marker.
//! - `sled` (with a journal and segments), `raft_engine`, `rocksdb` and [`memory`] store the records.
//! - [`inspect`] reads a log without modifying it.

mod checked;
#[cfg(test)]
mod conformance;
mod engine_files;
mod error;
mod fence;
mod files;
pub mod fuzzing;
pub mod inspect;
pub mod memory;
mod open;
mod page_cache;
mod raft_engine;
mod record;
#[cfg(feature = "rocksdb")]
mod rocksdb;
mod sled;

use serde::{Deserialize, Serialize};

pub use self::open::{check, open, open_sled_with_journal};

/// Storage engine of the write-ahead log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum WalEngine {
    /// sled, the default.
    #[serde(rename = "sled")]
    Sled,
    /// TiKV's raft-engine.
    #[serde(rename = "raft-engine")]
    RaftEngine,
    /// RocksDB. Requires the `rocksdb` feature.
    #[serde(rename = "rocksdb")]
    RocksDb,
}

impl WalEngine {
    /// All names, in the order of the variants.
    pub const NAMES: &[&'static str] = &["sled", "raft-engine", "rocksdb"];

    /// The name in configuration files, `/status` and data directories.
    pub fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }
}
