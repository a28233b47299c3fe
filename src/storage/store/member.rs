//! What a member needs from its store in addition to [`KvStore`].

use metcd_core::kv_store::{KvStore, MemoryStore, StoreError};

/// The situation of a member that needs disk space.
#[derive(Debug, Clone, Copy)]
pub struct SpaceNeed {
    /// The size of the keys and their history.
    pub live_bytes: u64,
    /// Whether the log outlasts a disk that is completely full for a moment.
    pub can_log_wait: bool,
}

/// The store in the data directory of a member.
pub trait MemberStore: KvStore {
    /// Returns the error if the engine has recovered to an older batch than its durability record.
    fn suspected_loss(&self) -> Option<StoreError> {
        None
    }

    /// Lowers the durability record, after the caller has proved that nothing is missing.
    fn dismiss_loss(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// From now on, a write [waits](crate::disk::SpaceWait) if the disk is completely full.
    fn begin_service(&self) {}

    /// Sets the memory for a copy of the key index. Call it again after each change of the member's memory.
    fn limit_index_cache(&self, _bytes: u64) {}

    /// Returns the memory that this copy uses.
    fn index_cache_bytes(&self) -> u64 {
        0
    }

    /// Suspends background work for which the disk has no space, or resumes it. Call it regularly.
    fn adapt_to_disk(&self) {}

    /// Returns the disk space of deleted records to the file system. This can take long.
    ///
    /// After an error that [lacks space](crate::store::is_disk_full), the store works as before. Each other error is fatal.
    fn reclaim_space(&self, _need: SpaceNeed) -> Result<(), StoreError> {
        Ok(())
    }
}

impl MemberStore for MemoryStore {}

/// Whether a lack of disk space is the cause.
pub fn is_disk_full(error: &StoreError) -> bool {
    matches!(error, StoreError::Io { source, .. } if crate::disk::is_full(source))
}
