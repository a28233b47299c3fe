//! Scans of the history.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use super::key::{row_key, split_row_key};
use super::row::{Row, Version, missing_row};
use crate::kv_store::{KvStore, Order, Table};
use crate::state::error::StateError;

/// Limits per store scan. They bound the time for which an engine lock is held.
const STEP_ROWS: usize = 1000;
const STEP_BYTES: usize = 256 << 10;
/// Cost model: reading a row costs one index key, plus one for each multiple of this size.
const BYTES_PER_KEY: u64 = 256;

pub(in crate::state) fn corrupt_row_key() -> StateError {
    StateError::Corrupt("a key of the history cannot be decoded".into())
}

pub(super) fn corrupt_row() -> StateError {
    StateError::Corrupt("a row of the history cannot be decoded".into())
}

/// Calls `visit` with each row and its length for the revisions `(after, until]`, in order. Returns `false` if `visit` breaks. `visit` must
/// not call the store.
pub(in crate::state) fn walk(
    store: &dyn KvStore,
    (after, until): (u64, u64),
    visit: &mut dyn FnMut(&Row<'_>, usize) -> ControlFlow<()>,
) -> Result<bool, StateError> {
    let mut from = row_key(after, u32::MAX);
    let end = row_key(until, u32::MAX);
    loop {
        let (mut rows, mut bytes, mut resume, mut is_whole) = (0, 0, None, Ok(true));
        let range = (Bound::Excluded(&from[..]), Bound::Included(&end[..]));
        store.scan(Table::Revision, range, Order::Asc, &mut |at, record| {
            let row = split_row_key(at).and_then(|(revision, _)| Row::decode(revision, record));
            let Some(row) = row else {
                is_whole = Err(corrupt_row());
                return ControlFlow::Break(());
            };
            if visit(&row, record.len()).is_break() {
                is_whole = Ok(false);
                return ControlFlow::Break(());
            }
            (rows, bytes) = (rows + 1, bytes + record.len());
            if rows >= STEP_ROWS || bytes >= STEP_BYTES {
                resume = at.try_into().ok();
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        })?;
        match (is_whole?, resume) {
            (true, Some(last)) => from = last,
            (is_whole, _) => return Ok(is_whole),
        }
    }
}

/// Returns the rows of different versions. A store on disk reads them in its own order, and neighbors together.
pub(in crate::state) fn rows_of(store: &dyn KvStore, versions: &[&Version]) -> Result<Vec<Arc<[u8]>>, StateError> {
    let mut wanted = Vec::from_iter(versions.iter().map(|version| row_key(version.revision, version.position)).zip(0..));
    if store.keeps_records() {
        wanted.sort_unstable();
    }
    let mut rows = vec![None; versions.len()];
    for ((_, at), row) in wanted
        .iter()
        .zip(store.get_rows(&Vec::from_iter(wanted.iter().map(|(key, _)| &key[..])))?)
    {
        rows[*at] = row;
    }
    let required = rows
        .into_iter()
        .zip(versions)
        .map(|(row, version)| row.ok_or_else(|| missing_row(version)));
    required.collect()
}

/// Returns the leader's wall-clock time at an uncompacted revision, if the history has it.
pub(in crate::state) fn time_of_day(store: &dyn KvStore, revision: u64) -> Result<Option<u64>, StateError> {
    match store.get(Table::Revision, &row_key(revision, 0))? {
        Some(record) => Ok(Row::checked(revision, &record)?.origin.time_ms),
        None => Ok(None),
    }
}

/// Like [`walk`], but stops and returns `false` when the cost exceeds that of reading `budget` index keys.
pub(in crate::state) fn walk_within(
    store: &dyn KvStore,
    between: (u64, u64),
    mut budget: u64,
    visit: &mut dyn FnMut(&Row<'_>),
) -> Result<bool, StateError> {
    // Each revision has at least one row.
    if between.1.saturating_sub(between.0) > budget {
        return Ok(false);
    }
    walk(store, between, &mut |row, len| {
        match budget.checked_sub(1 + len as u64 / BYTES_PER_KEY) {
            Some(left) => budget = left,
            None => return ControlFlow::Break(()),
        }
        visit(row);
        ControlFlow::Continue(())
    })
}

/// Returns the dead bytes recorded in the last stored row at or before `revision`.
pub(in crate::state) fn dead_bytes_until(store: &dyn KvStore, revision: u64) -> Result<u64, StateError> {
    let mut found = Ok(0);
    let end = row_key(revision, u32::MAX);
    let range = (Bound::Unbounded, Bound::Included(&end[..]));
    store.scan(Table::Revision, range, Order::Desc, &mut |key, record| {
        let revision = split_row_key(key).map_or(revision, |(revision, _)| revision);
        found = Row::checked(revision, record).map(|row| row.dead_bytes);
        ControlFlow::Break(())
    })?;
    found
}
