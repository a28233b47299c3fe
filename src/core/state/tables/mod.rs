//! The small replicated tables. They are loaded at startup and held in memory.

pub mod divergence;
pub(super) mod idempotency;
pub mod lease;
pub(super) mod member;
pub(super) mod meta;
pub(super) mod migrate;
pub(super) mod quota;
pub(super) mod samples;
pub(super) mod session;

use std::ops::{Bound, ControlFlow};

use super::error::StateError;
use crate::kv_store::{KeyRange, KvStore, Order, Table};

/// Callback that loads a record. Returns `None` if the record cannot be decoded.
type Take<'a> = dyn FnMut(&[u8], &[u8]) -> Option<()> + 'a;

/// Calls `take` for every record of the table.
pub(super) fn read_all(store: &dyn KvStore, table: Table, take: &mut Take<'_>) -> Result<(), StateError> {
    let corrupt = || StateError::Corrupt(format!("a record of table {table:?} cannot be decoded or has unknown fields"));
    try_scan(store, table, (Bound::Unbounded, Bound::Unbounded), Order::Asc, |key, record| {
        take(key, record).map(ControlFlow::Continue).ok_or_else(corrupt)
    })
}

/// Like [`KvStore::scan`], but the first error of `visit` stops the scan and is returned.
pub(super) fn try_scan(
    store: &dyn KvStore,
    table: Table,
    range: KeyRange<'_>,
    order: Order,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, StateError>,
) -> Result<(), StateError> {
    let mut result = Ok(());
    store.scan(table, range, order, &mut |key, record| {
        visit(key, record).unwrap_or_else(|error| {
            result = Err(error);
            ControlFlow::Break(())
        })
    })?;
    result
}
