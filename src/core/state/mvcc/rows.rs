//! Scans of the history.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use super::key::{ROW_KEY_LEN, row_key, split_row_key};
use super::kv::{break_if, row_of};
use super::row::{Row, Version, missing_row};
use crate::kv_store::{KvStore, Order, Table};
use crate::state::error::StateError;

/// Limits per store scan. They bound the time for which an engine lock is held.
const STEP_ROWS: usize = 1000;
const STEP_BYTES: usize = 256 << 10;
/// Cost model: reading a row costs one index key, plus one for each multiple of this size.
const BYTES_PER_KEY: u64 = 256;
/// A lookup in an engine on disk costs about as much as a scan of this many small rows.
const ROWS_PER_LOOKUP: u64 = 8;
/// Fewer lookups are faster than the start of a scan.
const MIN_RUN: usize = 4;
/// RocksDB looks up this many keys together.
const ROWS_PER_CALL: usize = 32;
/// The copy of a larger value costs more than its lookup.
const SMALL_VALUE_BYTES: u64 = 2048;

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

/// Returns the rows of different versions. An engine on disk reads them in its own order, and neighbors with one scan.
pub(in crate::state) fn rows_of(store: &dyn KvStore, versions: &[&Version]) -> Result<Vec<Arc<[u8]>>, StateError> {
    let mut rows = vec![None; versions.len()];
    let mut wanted = Vec::from_iter(versions.iter().zip(&mut rows).map(|(version, row)| Wanted { version, row }));
    if store.keeps_records() {
        wanted.sort_unstable_by_key(|wanted| (wanted.version.revision, wanted.version.position));
        let runs = wanted.chunk_by_mut(|a, b| are_neighbors(a.version, b.version));
        runs.filter(|run| run.len() >= MIN_RUN).for_each(|run| scan_run(store, run));
        look_up_small_rows(store, &mut wanted)?;
    }
    for Wanted { version, row } in wanted.into_iter().filter(|wanted| wanted.row.is_none()) {
        *row = Some(row_of(store, version)?.ok_or_else(|| missing_row(version))?);
    }
    Ok(rows.into_iter().flatten().collect())
}

struct Wanted<'a> {
    version: &'a Version,
    row: &'a mut Option<Arc<[u8]>>,
}

impl Wanted<'_> {
    fn key(&self) -> [u8; ROW_KEY_LEN] {
        row_key(self.version.revision, self.version.position)
    }
}

fn are_neighbors(a: &Version, b: &Version) -> bool {
    let min_distance = match b.revision - a.revision {
        0 => u64::from(b.position - a.position),
        revisions => revisions + u64::from(b.position),
    };
    min_distance <= ROWS_PER_LOOKUP && a.value_len.max(b.value_len) <= SMALL_VALUE_BYTES
}

/// Fills the first rows of a run. It stops if the rows in between are too many or too large.
fn scan_run(store: &dyn KvStore, run: &mut [Wanted<'_>]) {
    let [first, last] = [&run[0], &run[run.len() - 1]].map(Wanted::key);
    let range = (Bound::Included(&first[..]), Bound::Included(&last[..]));
    let mut rest = run.iter_mut().peekable();
    let mut skipped = 0;
    // An error can concern the row of another key. Otherwise, the lookup reports it.
    let _ = store.scan(Table::Revision, range, Order::Asc, &mut |key, record| {
        match rest.next_if(|wanted| wanted.key() == key) {
            Some(wanted) => {
                *wanted.row = Some(record.into());
                skipped = 0;
            }
            None => skipped += 1 + record.len() as u64 / SMALL_VALUE_BYTES,
        }
        break_if(skipped > ROWS_PER_LOOKUP || rest.peek().is_none())
    });
}

/// Fills the missing rows with small values. The engine holds the blocks of all rows of a call at once.
fn look_up_small_rows(store: &dyn KvStore, wanted: &mut [Wanted<'_>]) -> Result<(), StateError> {
    let is_due = |wanted: &&mut Wanted<'_>| wanted.row.is_none() && wanted.version.value_len <= SMALL_VALUE_BYTES;
    let mut due = Vec::from_iter(wanted.iter_mut().filter(is_due));
    for part in due.chunks_mut(ROWS_PER_CALL).filter(|part| part.len() > 1) {
        let keys = Vec::from_iter(part.iter().map(|wanted| wanted.key()));
        let found = store.get_rows(&Vec::from_iter(keys.iter().map(|key| &key[..])))?;
        for (wanted, row) in part.iter_mut().zip(found) {
            *wanted.row = row;
        }
    }
    Ok(())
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
