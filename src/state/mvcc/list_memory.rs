//! The memory that concurrent reads share for sorting and filtering keys.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::state::error::StateError;
use crate::storage::store::StoreError;

/// Large lists must not make the small ones of locks and elections fail. A list with the limit 1 keeps up to 3,000 keys.
const SMALL_BYTES: u64 = 2 << 20;

pub(in crate::state) struct ListMemory {
    /// The free memory at the last measurement.
    pub(in crate::state) max_bytes: Arc<AtomicU64>,
    used_bytes: AtomicU64,
}

/// The part of one list, until it is dropped.
pub(super) struct Share<'a> {
    used_bytes: &'a AtomicU64,
    /// A later measurement would count this list twice.
    max_bytes: u64,
    bytes: u64,
}

impl ListMemory {
    pub(in crate::state) fn new(max_bytes: u64) -> ListMemory {
        ListMemory {
            max_bytes: Arc::new(AtomicU64::new(max_bytes)),
            used_bytes: AtomicU64::new(0),
        }
    }

    pub(super) fn share(&self) -> Share<'_> {
        Share {
            used_bytes: &self.used_bytes,
            max_bytes: self.max_bytes.load(Ordering::Relaxed),
            bytes: 0,
        }
    }
}

impl Share<'_> {
    pub(super) fn grow_to(&mut self, bytes: u64) -> Result<(), StateError> {
        let more = bytes.saturating_sub(self.bytes);
        self.bytes += more;
        let total = self.used_bytes.fetch_add(more, Ordering::Relaxed) + more;
        if total > self.max_bytes && bytes > SMALL_BYTES {
            return Err(StateError::Store(StoreError::Io {
                what: "selecting keys".into(),
                source: ErrorKind::OutOfMemory.into(),
            }));
        }
        Ok(())
    }
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        self.used_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_lists_share_the_memory_and_report_no_fault_of_the_disk() {
        let memory = ListMemory::new(10 << 20);
        let mut first = memory.share();
        first.grow_to(10 << 20).unwrap();
        let rejected = memory.share().grow_to(SMALL_BYTES + 1);
        assert!(matches!(rejected, Err(StateError::Store(error)) if !error.is_fault_of_disk()));
        memory
            .share()
            .grow_to(3000 * (super::super::keyspace::CHOSEN_KEY_BYTES + 300))
            .unwrap();
        drop(first);
        memory.share().grow_to(10 << 20).unwrap();
    }
}
