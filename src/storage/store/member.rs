//! What a member needs from its store in addition to [`KvStore`].

use std::sync::Arc;

use metcd_core::kv_store::{KvStore, MemoryStore, StoreError};

use super::files::StoreDir;
use super::history::Segments;

/// The situation of a member that needs disk space.
#[derive(Debug, Clone, Copy)]
pub struct SpaceNeed {
    /// The size of the records.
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

    /// Returns the memory of this copy and of the locations of the history.
    fn index_cache_bytes(&self) -> u64 {
        0
    }

    /// Does a bounded part of the background work, and suspends the work for which the disk has no space. Call it four times per second.
    /// An error is fatal.
    fn maintain(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Returns the disk space of deleted records to the file system. This can take long.
    ///
    /// After an error that [lacks space](crate::store::is_disk_full), the store works as before. Each other error is fatal.
    fn reclaim_space(&self, _need: SpaceNeed) -> Result<(), StoreError> {
        Ok(())
    }
}

impl MemberStore for MemoryStore {}

/// What the [history](super::history) needs from the engine beside it.
pub(super) trait DiskEngine: MemberStore {
    fn files(&self) -> &StoreDir;

    /// From now on, no batch survives a crash unless the segments were synced after it.
    fn sync_first(&self, _segments: Arc<Segments>) {}

    /// Ensures that no start finds a state from before this call. It does not wait for disk space.
    fn prevent_rollback(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Lets an engine that can be rebuilt record that a file of the store is unreadable.
    fn note_failed_read(&self, _error: &StoreError) {}
}

/// Whether a lack of disk space is the cause.
pub fn is_disk_full(error: &StoreError) -> bool {
    matches!(error, StoreError::Io { source, .. } if crate::disk::is_full(source))
}
