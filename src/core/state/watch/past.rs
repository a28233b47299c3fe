//! Reads the changes of a key range from the store.
//!
//! The history is ordered by revision and the index by key. Neither size is known in advance, so a watcher reads both in turns and uses
//! the result that is complete first. Its cost follows the smaller of the history and the versions of its keys.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use super::BATCH_BYTES;
use super::large::LARGE_BYTES;
use super::revision::event_bytes;
use crate::kv_store::{KvStore, Order, Table};
use crate::state::error::StateError;
use crate::state::log::command::KeySpan;
use crate::state::mvcc::key::{IndexSpan, as_bound, descending, row_key, split_index_key, split_row_key};
use crate::state::mvcc::kv::{break_if, corrupt_index, version_of};
use crate::state::mvcc::row::{Row, Version, missing_row, original_size};
use crate::state::mvcc::rows::corrupt_row_key;
use crate::state::shared::StateShared;
use crate::state::tables::try_scan;

/// Maximum history rows scanned per step.
const STEP_ROWS: usize = 1000;
/// Maximum index records scanned per step.
const STEP_RECORDS: usize = 2000;
/// Maximum number of revisions that a search returns.
const MAX_FOUND: usize = 1024;
/// History scans prefer to stop at multiples of this revision, so that watchers align and can share batches.
const BATCH_ALIGNMENT: u64 = 64;
/// Number of versions of one key to pass over before skipping the rest with a seek.
const RUN: usize = 16;
/// Number of rows of other keys after which the rows of a revision are looked up in the index.
const MAX_OTHER_ROWS: usize = 32;

/// The rows of a revision that the same revision overwrites, as sorted pairs: the position of the key's last row, and their own position.
/// The index has only the last row.
pub(super) type Overwritten = Arc<[(u32, u32)]>;

/// A resumable scan of the versions in a key range. It returns the versions of each key in ascending order.
struct VersionScan(IndexSpan);

impl VersionScan {
    fn new(span: &KeySpan) -> VersionScan {
        VersionScan(IndexSpan::new(span, None, true))
    }

    /// Calls `visit` for the versions in the revisions `(after, until]`. `visit` can lower `until`. Returns whether the scan was completed
    /// within `budget` records.
    fn run(
        &mut self,
        store: &dyn KvStore,
        (after, until): (u64, &mut u64),
        budget: &mut usize,
        mut visit: impl FnMut(Version, &mut u64),
    ) -> Result<bool, StateError> {
        let (mut key, mut passed) = (Vec::new(), 0);
        while !self.0.is_empty() {
            if *budget == 0 {
                return Ok(false);
            }
            let (mut resume, mut seen) = (None, 0);
            let range = (as_bound(&self.0.lower), as_bound(&self.0.upper));
            try_scan(store, Table::Index, range, Order::Desc, |index_key, record| {
                let (user, revision) = split_index_key(index_key).ok_or_else(corrupt_index)?;
                if user != key {
                    user.clone_into(&mut key);
                    passed = 0;
                }
                (*budget, seen) = (*budget - 1, seen + 1);
                if revision > after && revision <= *until {
                    visit(version_of(index_key, record)?, until);
                } else {
                    passed += 1;
                }
                if passed >= RUN {
                    passed = 0;
                    let newer = descending(after);
                    resume = Some([user, if revision <= after { &newer } else { &[] }].concat());
                } else if *budget == 0 || seen >= STEP_RECORDS {
                    resume = Some(index_key.to_vec());
                }
                Ok(resume.as_ref().map_or(ControlFlow::Continue(()), |_| ControlFlow::Break(())))
            })?;
            let Some(resume) = resume else { break };
            self.0.upper = Bound::Excluded(resume);
        }
        Ok(true)
    }
}

/// A search in the index for the next revisions that change a key range.
pub(super) struct Search {
    /// `None` if the search is complete.
    scan: Option<VersionScan>,
    found: BTreeSet<u64>,
    /// The search covers the revisions up to this one.
    pub(super) until: u64,
}

impl Search {
    pub(super) fn new(span: &KeySpan, until: u64) -> Search {
        Search {
            scan: Some(VersionScan::new(span)),
            found: BTreeSet::new(),
            until,
        }
    }

    /// Continues the search for the revisions after `after`, which must not decrease. If the search is complete, returns them and `until`.
    pub(super) fn step(&mut self, store: &dyn KvStore, after: u64) -> Result<Option<(&BTreeSet<u64>, u64)>, StateError> {
        let Search { scan, found, until } = self;
        *found = found.split_off(&(after + 1));
        let note = |version: Version, until: &mut u64| {
            found.insert(version.revision);
            if found.len() > MAX_FOUND
                && let Some(last) = found.pop_last()
            {
                *until = last - 1;
            }
        };
        if let Some(running) = scan
            && running.run(store, (after, until), &mut { STEP_RECORDS }, note)?
        {
            *scan = None;
        }
        Ok(scan.is_none().then_some((&*found, *until)))
    }
}

/// A part of the history.
pub(super) struct HistoryStep {
    /// The rows within the key range, by revision.
    pub(super) changes: BTreeMap<u64, Vec<Arc<[u8]>>>,
    pub(super) seen_until: u64,
    /// The revision after `seen_until`, if the step has ended because its rows exceed [`LARGE_BYTES`].
    pub(super) large: Option<u64>,
}

/// Reads a bounded part of the history in the revisions `(after, until]`, whole revisions only. The caller must check afterwards that these
/// revisions are not compacted, also after an error.
pub(super) fn history_step(shared: &StateShared, (after, until): (u64, u64), span: &KeySpan) -> Result<HistoryStep, StateError> {
    let mut changes: BTreeMap<u64, Vec<Arc<[u8]>>> = BTreeMap::new();
    let (mut rows, mut bytes, mut last) = (0, 0, after);
    let (mut seen_until, mut large) = (until, None);
    while last < seen_until {
        let (mut other_rows, mut memory) = (0, 0);
        let bounds = (row_key(last + 1, 0), row_key(until, u32::MAX));
        let range = (Bound::Included(&bounds.0[..]), Bound::Included(&bounds.1[..]));
        try_scan(&*shared.store, Table::Revision, range, Order::Asc, |key, record| {
            let (revision, _) = split_row_key(key).ok_or_else(corrupt_row_key)?;
            if revision != last {
                let is_full = rows >= STEP_ROWS || bytes >= BATCH_BYTES;
                let meets = (rows >= STEP_ROWS / 2 || bytes >= BATCH_BYTES / 2) && last.is_multiple_of(BATCH_ALIGNMENT);
                if is_full || meets {
                    seen_until = last;
                    return Ok(ControlFlow::Break(()));
                }
                (last, other_rows, memory) = (revision, 0, 0);
            }
            rows += 1;
            if span.contains(Row::checked(revision, record)?.key) {
                bytes += original_size(record);
                memory += event_bytes(record);
                if memory <= LARGE_BYTES {
                    changes.entry(revision).or_default().push(record.into());
                }
            } else {
                other_rows += 1;
            }
            Ok(break_if(other_rows > MAX_OTHER_ROWS || memory > LARGE_BYTES))
        })?;
        if other_rows > MAX_OTHER_ROWS {
            let mut found = Vec::new();
            memory = 0;
            visit_rows(shared, last, span, &mut rows, |row| {
                (bytes, memory) = (bytes + original_size(&row), memory + event_bytes(&row));
                found.push(row);
                Ok(break_if(memory > LARGE_BYTES))
            })?;
            if !found.is_empty() {
                changes.insert(last, found);
            }
        }
        if memory > LARGE_BYTES {
            changes.remove(&last);
            (seen_until, large) = (last - 1, Some(last));
        } else if other_rows <= MAX_OTHER_ROWS {
            break;
        }
    }
    Ok(HistoryStep {
        changes,
        seen_until,
        large,
    })
}

/// Calls `visit` with the rows of a revision within a key range, outside of the locks of the store. Uses the index if that is cheaper.
/// Adds the number of records read from it to `cost`.
pub(super) fn visit_rows(
    shared: &StateShared,
    revision: u64,
    span: &KeySpan,
    cost: &mut usize,
    mut visit: impl FnMut(Arc<[u8]>) -> Result<ControlFlow<()>, StateError>,
) -> Result<(), StateError> {
    let store = &*shared.store;
    let mut size = 0;
    scan_revision(store, revision, 0, Order::Desc, |position, _, _| {
        size = position as usize + 1;
        ControlFlow::Break(())
    })?;
    let (mut budget, mut positions) = (size, Vec::new());
    let note = |version: Version, _: &mut u64| positions.push(version.position);
    let is_complete = VersionScan::new(span).run(store, (revision - 1, &mut { revision }), &mut budget, note)?;
    *cost += size - budget;
    if !is_complete || positions.len() > size / 2 {
        let mut next = Some(0);
        while let Some(from) = next.take() {
            let (mut rows, mut bytes) = (Vec::new(), 0);
            scan_revision(store, revision, from, Order::Asc, |position, key, record| {
                if bytes >= BATCH_BYTES {
                    next = Some(position);
                } else if span.contains(key) {
                    bytes += record.len();
                    rows.push(record.into());
                }
                break_if(next.is_some())
            })?;
            for row in rows {
                if visit(row)?.is_break() {
                    return Ok(());
                }
            }
        }
    } else if !positions.is_empty() {
        let overwritten = overwritten(shared, revision)?;
        let with_earlier = |last: u32| {
            let from = &overwritten[overwritten.partition_point(|(of, _)| *of < last)..];
            let earlier = from.iter().take_while(move |(of, _)| *of == last);
            earlier.map(|(_, position)| *position).chain([last])
        };
        for position in positions.into_iter().flat_map(with_earlier).collect::<BTreeSet<u32>>() {
            let row = store.get(Table::Revision, &row_key(revision, position))?;
            let row = row.ok_or_else(|| missing_row(&Version::tombstone(revision, position)))?;
            Row::checked(revision, &row)?;
            if visit(row)?.is_break() {
                break;
            }
        }
    }
    Ok(())
}

/// Finds the overwritten rows of a revision with one scan for all watchers.
fn overwritten(shared: &StateShared, revision: u64) -> Result<Overwritten, StateError> {
    if let Some(known) = shared.hub.lock().overwritten(revision) {
        return Ok(known);
    }
    let epoch = shared.epoch();
    let mut last_rows: BTreeMap<Vec<u8>, u32> = BTreeMap::new();
    let mut pairs = Vec::new();
    scan_revision(&*shared.store, revision, 0, Order::Desc, |position, key, _| {
        let last = *last_rows.entry(key.to_vec()).or_insert(position);
        pairs.extend((last != position).then_some((last, position)));
        ControlFlow::Continue(())
    })?;
    pairs.sort_unstable();
    let pairs = Overwritten::from(pairs);
    let mut hub = shared.hub.lock();
    // The rows of a compacted revision can be incomplete, but no watcher reads them.
    if shared.check_epoch(epoch).is_ok() {
        hub.keep_overwritten(revision, pairs.clone());
    }
    Ok(pairs)
}

/// Calls `visit` with the position, the key and the record of each row of a revision from the position `from` on.
fn scan_revision(
    store: &dyn KvStore,
    revision: u64,
    from: u32,
    order: Order,
    mut visit: impl FnMut(u32, &[u8], &[u8]) -> ControlFlow<()>,
) -> Result<(), StateError> {
    let bounds = (row_key(revision, from), row_key(revision, u32::MAX));
    let range = (Bound::Included(&bounds.0[..]), Bound::Included(&bounds.1[..]));
    try_scan(store, Table::Revision, range, order, |key, record| {
        let (_, position) = split_row_key(key).ok_or_else(corrupt_row_key)?;
        Ok(visit(position, Row::checked(revision, record)?.key, record))
    })
}
