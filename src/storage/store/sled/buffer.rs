//! The changes that are not in the tree yet, by tagged key. They are packed like the tables of the memory store.

use std::ops::{Bound, ControlFlow, Range};
use std::sync::Arc;

use metcd_core::kv_store::{Order, PackedTable, SMALL_PAGE};

use crate::store::tagged::Change;

/// A shorter key is not much larger than its packed record.
const LONG_KEY_BYTES: usize = 48;

/// Called with a key and its new value, or `None` for its deletion.
type ChangeVisitor<'a> = &'a mut dyn FnMut(&[u8], Option<&[u8]>) -> ControlFlow<()>;

/// One byte follows each value, so an empty record is a deletion.
#[derive(Debug)]
pub(super) struct Buffer {
    records: PackedTable,
    long_key_bytes: usize,
}

impl Buffer {
    pub(super) fn new() -> Buffer {
        Buffer {
            records: PackedTable::new(SMALL_PAGE),
            long_key_bytes: 0,
        }
    }

    /// Returns the memory, or the size of the long keys if that is larger. Only the buffer shares their prefixes, and a close writes them all.
    pub(super) fn bytes(&self) -> usize {
        self.records.heap().max(self.long_key_bytes)
    }

    pub(super) fn insert(&mut self, Change { key, value }: &Change) {
        if key.len() >= LONG_KEY_BYTES && self.first(key..&successor(key), 1).is_empty() {
            self.long_key_bytes += key.len();
        }
        let record = value.as_ref().map_or_else(Arc::default, |value| [&value[..], &[0]].concat().into());
        self.records.put(key, &record);
    }

    /// The key must exist.
    pub(super) fn remove(&mut self, key: &[u8]) {
        if key.len() >= LONG_KEY_BYTES {
            self.long_key_bytes -= key.len();
        }
        self.records.delete(key);
    }

    pub(super) fn scan(&self, keys: Range<&[u8]>, order: Order, visit: ChangeVisitor<'_>) -> ControlFlow<()> {
        let mut flow = ControlFlow::Continue(());
        let bounds = (Bound::Included(keys.start), Bound::Excluded(keys.end));
        self.records.scan(bounds, order, usize::MAX, &mut |key, record| {
            flow = visit(key, record.split_last().map(|(_, value)| value));
            flow
        });
        flow
    }

    /// Returns the first changes of a range.
    pub(super) fn first(&self, keys: Range<&[u8]>, count: usize) -> Vec<Change> {
        let mut changes = Vec::new();
        let _ = self.scan(keys, Order::Asc, &mut |key, value| {
            changes.push(Change {
                key: key.to_vec(),
                value: value.map(Arc::from),
            });
            if changes.len() < count {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        });
        changes
    }
}

/// Returns the smallest key above a key.
pub(super) fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}
