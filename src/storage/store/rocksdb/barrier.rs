//! Syncs the segments of the history before each flush, so that no batch survives a power failure without its rows.
//!
//! RocksDB also flushes by itself: if a memtable is full, before a manual compaction, after an error and at its end. The bindings have no
//! listener for that. But a flush resolves a merge operand that follows a value, before it commits its file. So each batch with leaves
//! contains such a pair, and the merge operator syncs. If it fails, the flush fails, and RocksDB rejects all writes.

use std::sync::{Arc, OnceLock};

use rocksdb::{MergeOperands, Options, WriteBatch};

use crate::store::history::Segments;

/// It follows all tables, and nothing reads it.
const KEY: &[u8] = &[0xff];

#[derive(Clone, Default)]
pub(super) struct Barrier(Arc<OnceLock<Arc<Segments>>>);

impl Barrier {
    pub(super) fn guard(&self, segments: Arc<Segments>) {
        self.0.get_or_init(|| segments);
    }

    #[cfg(test)]
    pub(super) fn unsynced_bytes(&self) -> u64 {
        self.0.get().unwrap().unsynced_bytes()
    }

    pub(super) fn add_to(&self, options: &mut Options) {
        let barrier = self.clone();
        options.set_merge_operator_associative("metcd.barrier", move |_: &[u8], _: Option<&[u8]>, _: &MergeOperands| {
            // The segments keep the error for the next write.
            barrier.0.get()?.sync().ok().map(|()| vec![0])
        });
    }

    pub(super) fn add_to_batch(&self, batch: &mut WriteBatch) {
        // Before its migration, a store has no segments.
        if self.0.get().is_some() {
            batch.put(KEY, [0]);
            batch.merge(KEY, [0]);
        }
    }
}
