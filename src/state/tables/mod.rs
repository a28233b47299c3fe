//! The small replicated tables. They are loaded at startup and held in memory.

pub mod divergence;
pub(super) mod idempotency;
pub mod lease;
pub(super) mod member;
pub(super) mod meta;
pub(super) mod migrate;
pub(super) mod session;

use std::ops::{Bound, ControlFlow};

use super::error::StateError;
use crate::store::{KvStore, Order, Table};

/// Callback that loads a record. Returns `None` if the record cannot be decoded.
type Take<'a> = dyn FnMut(&[u8], &[u8]) -> Option<()> + 'a;

/// Calls `take` for every record of the table.
pub(super) fn read_all(store: &dyn KvStore, table: Table, take: &mut Take<'_>) -> Result<(), StateError> {
    let mut is_corrupted = false;
    store.scan(
        table,
        (Bound::Unbounded, Bound::Unbounded),
        Order::Asc,
        &mut |key, record| match take(key, record) {
            Some(()) => ControlFlow::Continue(()),
            None => {
                is_corrupted = true;
                ControlFlow::Break(())
            }
        },
    )?;
    if is_corrupted {
        Err(StateError::Corrupt(format!(
            "a record of table {table:?} cannot be decoded or has unknown fields"
        )))
    } else {
        Ok(())
    }
}
