//! The engines of `KvStore` on disk, sled and RocksDB, the files of their [`history`], and the selection of an engine by [`open()`].

#[cfg(test)]
mod conformance;
mod files;
mod history;
mod member;
mod migration;
mod open;
#[cfg(feature = "rocksdb")]
mod rocksdb;
mod scratch;
mod sled;
mod tagged;

use serde::{Deserialize, Serialize};

pub use files::{adopt, discard_at_next_open, has_failed_read, remove_other_engines, stored_backend};
pub use history::MAX_HISTORY_FILES;
#[cfg(any(feature = "fuzzing", debug_assertions))]
pub use history::fuzzing::history_files;
pub use member::{MemberStore, SpaceNeed, is_disk_full};
pub use migration::migrate;
pub use open::{check, open, open_unchecked};
pub use scratch::Scratch;

/// Backend of the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoreBackend {
    /// In memory, the default.
    #[serde(rename = "memory")]
    Memory,
    /// sled, on disk.
    #[serde(rename = "sled")]
    Sled,
    /// RocksDB, on disk. Requires the `rocksdb` feature.
    #[serde(rename = "rocksdb")]
    RocksDb,
}

impl StoreBackend {
    /// All names, in the order of the variants.
    pub const NAMES: &[&'static str] = &["memory", "sled", "rocksdb"];

    /// The name in configuration files, `/status` and data directories.
    pub fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }

    /// Returns the backend with this name.
    pub fn named(name: &str) -> Option<StoreBackend> {
        let all = [StoreBackend::Memory, StoreBackend::Sled, StoreBackend::RocksDb];
        all.into_iter().find(|backend| backend.name() == name)
    }
}
