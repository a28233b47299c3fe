//! The latest verdicts of a member, and what follows from them for a store of a given size.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;

use super::memory::MemoryUse;
use super::shortage::{Commands, NearlyFull, Shortage};
use super::turns::Turns;

/// The threshold of the warning, equal to that of the alert in `config/prometheus`.
const NEARLY_FULL_PERCENT: u64 = 80;

#[derive(Default)]
pub struct Verdicts {
    /// `limits.max_store_bytes`; 0 is no limit.
    pub max_store_bytes: u64,
    pub low_disk: RwLock<Option<Shortage>>,
    /// The disk space above `limits.min_free_disk`, once it is measured.
    pub spare_disk_bytes: RwLock<Option<u64>>,
    /// Whether the next snapshot cannot fit on the disk.
    pub is_disk_too_small: AtomicBool,
    pub memory: RwLock<MemoryUse>,
    pub turns: Arc<Turns>,
}

impl Verdicts {
    pub fn set_memory(&self, memory: MemoryUse) {
        *self.memory.write() = memory;
        self.turns.free_bytes.store(memory.for_reads.unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Returns the reason why a store of size `bytes` must not grow.
    pub fn shortage(&self, bytes: u64) -> Option<Shortage> {
        self.full_store(bytes).or_else(|| self.low_disk.read().clone())
    }

    pub fn full_store(&self, bytes: u64) -> Option<Shortage> {
        if self.max_store_bytes > 0 && bytes >= self.max_store_bytes {
            return Some(Shortage::Store {
                bytes,
                max_bytes: self.max_store_bytes,
            });
        }
        let memory = self.memory.read();
        memory.rejects_writes.then(|| Shortage::StoreInMemory {
            mebibytes: memory.limit_bytes >> 20,
        })
    }

    /// Returns the warning if a store of size `bytes` is nearly full, but not full.
    pub fn warning(&self, bytes: u64) -> Option<String> {
        self.nearly_full(bytes).map(|full| full.message("", Commands::PLAIN).join(" "))
    }

    pub fn nearly_full(&self, bytes: u64) -> Option<NearlyFull> {
        let of_quota = bytes.saturating_mul(100).checked_div(self.max_store_bytes).unwrap_or(0);
        let memory = *self.memory.read();
        let (percent, mebibytes) = (of_quota.max(memory.percent), memory.limit_bytes >> 20);
        if percent < NEARLY_FULL_PERCENT || self.full_store(bytes).is_some() {
            return None;
        }
        let mebibytes = (percent != of_quota).then_some(mebibytes);
        Some(NearlyFull { percent, mebibytes })
    }
}
