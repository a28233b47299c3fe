//! The keys of the engines on disk, in which all tables share one key space: the tag of the table precedes each key.

use std::ops::Bound;
use std::sync::Arc;

use metcd_core::kv_store::{Op, Table};

/// The new value of an engine key, or its deletion.
#[derive(Clone)]
pub(super) struct Change {
    pub(super) key: Vec<u8>,
    pub(super) value: Option<Arc<[u8]>>,
}

impl From<Op> for Change {
    fn from(op: Op) -> Change {
        let key = tagged(op.table(), op.key());
        match op {
            Op::Put { value, .. } => Change { key, value: Some(value) },
            Op::Delete { .. } => Change { key, value: None },
        }
    }
}

pub(super) fn tagged(table: Table, key: &[u8]) -> Vec<u8> {
    [&[table as u8], key].concat()
}

/// Like [`tagged`], without an allocation for each key.
#[cfg(feature = "rocksdb")]
pub(super) fn set_tagged(buffer: &mut Vec<u8>, table: Table, key: &[u8]) {
    buffer.clear();
    buffer.push(table as u8);
    buffer.extend_from_slice(key);
}

/// Returns the smallest engine key greater than `key`.
fn behind(table: Table, key: &[u8]) -> Vec<u8> {
    [&[table as u8], key, &[0]].concat()
}

/// Returns the inclusive lower bound as an engine key.
pub(super) fn lower_bound(table: Table, low: Bound<&[u8]>) -> Vec<u8> {
    match low {
        Bound::Included(key) => tagged(table, key),
        Bound::Excluded(key) => behind(table, key),
        Bound::Unbounded => tagged(table, &[]),
    }
}

/// Returns the exclusive upper bound as an engine key.
pub(super) fn upper_bound(table: Table, high: Bound<&[u8]>) -> Vec<u8> {
    match high {
        Bound::Included(key) => behind(table, key),
        Bound::Excluded(key) => tagged(table, key),
        Bound::Unbounded => vec![table as u8 + 1],
    }
}
