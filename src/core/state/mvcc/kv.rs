//! Point lookups and range scans of the index at a revision.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use super::blocks::ScanSkip;
use super::key::{IndexSpan, REVISION_LEN, as_bound, descending, escaped, last_of, push_escaped, row_key, split_index_key, unescape};
use super::row::Version;
use crate::kv_store::{ATOMIC_SCAN_RECORDS, KvStore, Order, Table};
use crate::state::error::StateError;

/// Maximum records per store scan. Bounds the time for which an engine lock is held.
const STEP: usize = 1000;
/// Number of versions of one key to scan before skipping the rest with a seek.
const RUN: usize = 16;
/// Number of records without a live key after which a scan tries to skip empty blocks.
const SKIP_AFTER: usize = 256;

pub(in crate::state) fn corrupt_index() -> StateError {
    StateError::Corrupt("a record of the key index cannot be decoded".into())
}

/// Returns the newest version of `key` at or below `at`, including tombstones. Leaves the escaped key in `scratch`.
pub(in crate::state) fn newest(store: &dyn KvStore, key: &[u8], at: u64, scratch: &mut Vec<u8>) -> Result<Option<Version>, StateError> {
    scratch.clear();
    push_escaped(scratch, key);
    newest_of_escaped(store, at, scratch)
}

/// Like [`newest`], for the escaped key in `scratch`. Temporarily appends the revision to `scratch`.
fn newest_of_escaped(store: &dyn KvStore, at: u64, scratch: &mut Vec<u8>) -> Result<Option<Version>, StateError> {
    let (user_len, end) = (scratch.len(), last_of(scratch));
    scratch.extend_from_slice(&descending(at));
    let mut found = Ok(None);
    let visit = &mut |index_key: &[u8], record: &[u8]| {
        found = version_of(index_key, record).map(Some);
        ControlFlow::Break(())
    };
    store.scan(Table::Index, (Bound::Included(scratch), Bound::Included(&end)), Order::Asc, visit)?;
    scratch.truncate(user_len);
    found
}

/// Decodes a record of the key index.
pub(in crate::state) fn version_of(index_key: &[u8], record: &[u8]) -> Result<Version, StateError> {
    let version = split_index_key(index_key).and_then(|(_, revision)| Version::decode_index(revision, record));
    version.ok_or_else(corrupt_index)
}

/// The row of a version.
pub(in crate::state) fn row_of(store: &dyn KvStore, version: &Version) -> Result<Option<Arc<[u8]>>, StateError> {
    Ok(store.get(Table::Revision, &row_key(version.revision, version.position))?)
}

/// A live key found by a walk.
#[derive(Debug, Clone)]
pub(in crate::state) struct Hit {
    pub(in crate::state) key: Vec<u8>,
    pub(in crate::state) version: Version,
}

/// Knows which parts of the index have no live keys.
pub(in crate::state) trait SkipsEmptyBlocks {
    /// Returns where a scan at `key` must continue to find the next key that was live at revision `at`.
    fn skip_empty(&self, key: &[u8], at: u64, is_descending: bool) -> ScanSkip;
}

/// The index as of a revision.
#[derive(Clone, Copy)]
pub(in crate::state) struct AsOf<'a> {
    pub(in crate::state) store: &'a dyn KvStore,
    pub(in crate::state) at: u64,
    /// Used to skip empty blocks. If `None`, deleted keys are also visited.
    pub(in crate::state) counts: Option<&'a dyn SkipsEmptyBlocks>,
}

/// Callback for an escaped key and its version.
pub(super) type Visit<'a> = dyn FnMut(&[u8], Version) -> ControlFlow<()> + 'a;

/// Calls `visit` for each live key in order until it breaks. `visit` may run under an engine lock, so it must be fast and must not call the
/// store.
pub(in crate::state) fn walk(index: AsOf<'_>, span: IndexSpan, is_descending: bool, visit: &mut Visit<'_>) -> Result<(), StateError> {
    scan(index, span, is_descending, index.counts.is_none(), visit)
}

/// Like [`walk`]. With `wants_dead`, also visits the deleted keys that it does not skip.
pub(super) fn scan(
    index: AsOf<'_>,
    mut span: IndexSpan,
    is_descending: bool,
    wants_dead: bool,
    visit: &mut Visit<'_>,
) -> Result<(), StateError> {
    let AsOf { store, at, counts } = index;
    let mut walk = Walk {
        at,
        is_descending,
        wants_dead,
        is_decided: true,
        ..Walk::default()
    };
    let step = if is_descending { ATOMIC_SCAN_RECORDS } else { STEP };
    while !span.is_empty() {
        let mut seen = 0;
        walk.resume = Resume::Done;
        let order = if is_descending { Order::Desc } else { Order::Asc };
        store.scan(
            Table::Index,
            (as_bound(&span.lower), as_bound(&span.upper)),
            order,
            &mut |index_key, record| {
                seen += 1;
                let flow = walk.see(index_key, record, visit);
                if flow.is_continue() && (seen >= step || walk.dead_records >= SKIP_AFTER) {
                    walk.resume = Resume::Behind(index_key.to_vec());
                    return ControlFlow::Break(());
                }
                flow
            },
        )?;
        if let Some(error) = walk.error.take() {
            return Err(error);
        }
        let resume = std::mem::replace(&mut walk.resume, Resume::Done);
        // Before the next step, garbage collection can delete the newer version or the tombstone that hides the candidate.
        if is_descending && matches!(resume, Resume::Behind(_)) {
            walk.candidate = newest_of_escaped(store, at, &mut walk.user)?;
            walk.is_decided = true;
        }
        if matches!(resume, Resume::Behind(_) | Resume::From(_)) && walk.dead_records >= SKIP_AFTER {
            walk.dead_records = 0;
            let way = match counts {
                Some(counts) => counts.skip_empty(&unescape(&walk.user).ok_or_else(corrupt_index)?, at, is_descending),
                None => ScanSkip::Here,
            };
            match way {
                ScanSkip::Here => {}
                ScanSkip::Over => return Ok(()),
                ScanSkip::From(border) => {
                    // The current key is in an empty block.
                    (walk.candidate, walk.is_decided) = (None, true);
                    match is_descending {
                        true => span.upper = Bound::Excluded(escaped(&border)),
                        false => span.lower = Bound::Included(escaped(&border)),
                    }
                    continue;
                }
            }
        }
        match resume {
            Resume::Stopped => return Ok(()),
            Resume::Done => break,
            Resume::Behind(bound) if is_descending => span.upper = Bound::Excluded(bound),
            Resume::Behind(bound) => span.lower = Bound::Excluded(bound),
            Resume::From(bound) => span.lower = Bound::Included(bound),
            Resume::Resolve => {
                let mut user = walk.user.clone();
                walk.candidate = newest_of_escaped(store, at, &mut user)?;
                if walk.deliver_candidate(visit).is_break() {
                    return Ok(());
                }
                span.upper = Bound::Excluded(user);
            }
        }
    }
    let _ = walk.deliver_candidate(visit);
    Ok(())
}

/// Continuation after a store scan.
#[derive(Default)]
enum Resume {
    /// The span is finished.
    #[default]
    Done,
    /// The visitor stopped the scan.
    Stopped,
    /// Continue after this record, in scan order.
    Behind(Vec<u8>),
    /// Ascending only: continue at this record.
    From(Vec<u8>),
    /// Descending only: seek to the newest of the current key's many versions, then continue with the next key.
    Resolve,
}

#[derive(Default)]
struct Walk {
    at: u64,
    is_descending: bool,
    wants_dead: bool,
    /// Records since the last live key.
    dead_records: usize,
    /// The current escaped key.
    user: Vec<u8>,
    /// Number of its versions scanned so far.
    run: usize,
    /// The visible version of the current key has been found.
    is_decided: bool,
    /// The newest visible version so far. A descending scan sees the oldest version first.
    candidate: Option<Version>,
    resume: Resume,
    error: Option<StateError>,
}

impl Walk {
    fn see(&mut self, index_key: &[u8], record: &[u8], visit: &mut Visit<'_>) -> ControlFlow<()> {
        let Some((user, revision)) = split_index_key(index_key) else {
            self.error = Some(corrupt_index());
            return ControlFlow::Break(());
        };
        if user != self.user {
            if self.deliver_candidate(visit).is_break() {
                self.resume = Resume::Stopped;
                return ControlFlow::Break(());
            }
            self.user.clear();
            self.user.extend_from_slice(user);
            self.run = 0;
            self.is_decided = false;
        }
        (self.run, self.dead_records) = (self.run + 1, self.dead_records + 1);
        if !self.is_decided && revision <= self.at {
            let Some(version) = Version::decode_index(revision, record) else {
                self.error = Some(corrupt_index());
                return ControlFlow::Break(());
            };
            self.candidate = Some(version);
            if !self.is_descending {
                self.is_decided = true;
                if self.deliver_candidate(visit).is_break() {
                    self.resume = Resume::Stopped;
                    return ControlFlow::Break(());
                }
            }
        }
        if self.run >= RUN { self.skip() } else { ControlFlow::Continue(()) }
    }

    /// Skips versions of the current key with a seek.
    fn skip(&mut self) -> ControlFlow<()> {
        self.run = 0;
        if self.is_descending {
            self.is_decided = true;
            self.resume = Resume::Resolve;
            return ControlFlow::Break(());
        }
        let mut bound = Vec::with_capacity(self.user.len() + REVISION_LEN);
        bound.extend_from_slice(&self.user);
        bound.extend_from_slice(&descending(if self.is_decided { 0 } else { self.at }));
        self.resume = Resume::From(bound);
        ControlFlow::Break(())
    }

    fn deliver_candidate(&mut self, visit: &mut Visit<'_>) -> ControlFlow<()> {
        match self.candidate.take() {
            Some(version) if !version.is_tombstone => {
                self.dead_records = 0;
                visit(&self.user, version)
            }
            Some(version) if self.wants_dead => visit(&self.user, version),
            Some(_) | None => ControlFlow::Continue(()),
        }
    }
}

/// The first `limit` live keys of the span, in order.
pub(in crate::state) fn list(index: AsOf<'_>, span: IndexSpan, is_descending: bool, limit: usize) -> Result<Vec<Hit>, StateError> {
    collect(|visit| walk(index, span, is_descending, visit), limit, &|| {})
}

/// Returns the first `limit` keys of a walk, and calls `pulse` for each.
pub(super) fn collect(
    walk: impl FnOnce(&mut Visit<'_>) -> Result<(), StateError>,
    limit: usize,
    pulse: &dyn Fn(),
) -> Result<Vec<Hit>, StateError> {
    let mut hits = Vec::new();
    let mut is_corrupted = false;
    if limit == 0 {
        return Ok(hits);
    }
    walk(&mut |user, version| {
        pulse();
        match unescape(user) {
            Some(key) => hits.push(Hit { key, version }),
            None => is_corrupted = true,
        }
        break_if(is_corrupted || hits.len() >= limit)
    })?;
    if is_corrupted { Err(corrupt_index()) } else { Ok(hits) }
}

/// Ends a scan if `is_done` is set.
pub(in crate::state) fn break_if(is_done: bool) -> ControlFlow<()> {
    if is_done {
        ControlFlow::Break(())
    } else {
        ControlFlow::Continue(())
    }
}
