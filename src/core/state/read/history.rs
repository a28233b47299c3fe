//! Change history of a key range, newest first. For a single key, it includes the version that was current at the compacted revision.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use super::reader::StateReader;
use crate::kv_store::{Order, Table};
use crate::state::error::{ReadError, StateError};
use crate::state::log::command::KeySpan;
use crate::state::mvcc::key::{descending, escaped, last_of, row_key, split_row_key};
use crate::state::mvcc::kv;
use crate::state::mvcc::row::{Origin, Row, missing_row, original_size};
use crate::state::mvcc::rows::corrupt_row_key;
use crate::state::shared::Pin;
use crate::state::tables::try_scan;
use crate::state::watch::{PrevValues, RevisionEvents, Shareable, WatchFilter};

/// Maximum rows per store scan. Bounds the time for which an engine lock is held.
const STEP_ROWS: usize = 1000;
/// Maximum rows scanned per page. A page can be short if few rows match the range.
const MAX_ROWS: usize = 200_000;

/// Query for the changes of a key range.
#[derive(Debug, Clone, PartialEq)]
pub struct HistoryQuery {
    /// The key range.
    pub span: KeySpan,
    /// Only revisions below this one.
    pub before: Option<u64>,
    /// Maximum number of revisions.
    pub limit: usize,
    /// Includes previous values.
    pub want_prev: bool,
    /// The page ends after the revision that exceeds this size.
    pub max_bytes: usize,
}

/// Result of a [`HistoryQuery`].
#[derive(Debug, Clone, PartialEq)]
pub struct HistoryPage {
    /// The revision of the read.
    pub revision: u64,
    /// Changes, newest first. Can be empty even if more pages follow, because the number of scanned rows is limited.
    pub changes: Vec<PastChange>,
    /// The `before` value of the next page, if there may be more changes.
    pub next: Option<u64>,
}

/// A change with its time and author.
#[derive(Debug, Clone, PartialEq)]
pub struct PastChange {
    /// The leader's Unix time in milliseconds, for display only. `None` for revisions written before feature level 2.
    pub time_ms: Option<u64>,
    /// Name of the user at that time. `None` for lease expiry and without authentication.
    pub user: Option<String>,
    /// The change.
    pub change: RevisionEvents,
}

/// Rows by revision, newest first.
type Rows = Vec<(u64, Vec<Arc<[u8]>>)>;

/// The retained history, pinned against compaction during the read.
struct Kept {
    pin: Pin,
    /// The oldest revision whose changes are all kept.
    oldest_changes: u64,
}

impl StateReader {
    /// Returns the changes of a key range, newest first. Can read many rows, so call it on a blocking thread.
    pub fn history(&self, query: &HistoryQuery) -> Result<HistoryPage, ReadError> {
        self.history_with(query, PrevValues::Loaded)
    }

    /// Like [`history`](Self::history), and can omit the previous values.
    pub fn history_with(&self, query: &HistoryQuery, prev_values: PrevValues) -> Result<HistoryPage, ReadError> {
        let kept = self.keep_history()?;
        let revision = self.revision();
        let below = query.before.unwrap_or(u64::MAX).min(revision + 1);
        let rows = match query.span.is_single() {
            true => self.rows_of_key(&query.span.start, below, query, &kept),
            false => self.rows_of_span(below, query, &kept),
        };
        let changes = rows.and_then(|(rows, next)| self.changes_of(rows, next, query, prev_values, &kept.pin));
        kept.pin.check()?;
        let (changes, next) = changes?;
        Ok(HistoryPage { revision, changes, next })
    }

    /// Returns the number of events of a revision, for all keys. Returns `None` if a compaction can have deleted some of them.
    pub fn total_events(&self, revision: u64) -> Result<Option<u64>, ReadError> {
        let (first, last) = (row_key(revision, 0), row_key(revision, u32::MAX));
        let range = (Bound::Included(&first[..]), Bound::Included(&last[..]));
        let mut total = 0;
        try_scan(&*self.shared.store, Table::Revision, range, Order::Desc, |key, _| {
            let (_, position) = split_row_key(key).ok_or_else(corrupt_row_key)?;
            total = u64::from(position) + 1;
            Ok(ControlFlow::Break(()))
        })?;
        Ok((revision > self.shared.compacted_revision()).then_some(total))
    }

    fn keep_history(&self) -> Result<Kept, ReadError> {
        loop {
            let (compacted, oldest_changes) = self
                .shared
                .with(|published| (published.meta.compacted_revision, published.meta.oldest_changes()));
            match self.pin(Some(compacted)) {
                Ok(pin) => return Ok(Kept { pin, oldest_changes }),
                // A concurrent compaction advanced the revision. Retry.
                Err(ReadError::Compacted { .. }) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Decodes a page and returns it with its `next`. The previous values count toward its size, so it can end earlier than the rows.
    fn changes_of(
        &self,
        rows: Rows,
        next: Option<u64>,
        query: &HistoryQuery,
        prev_values: PrevValues,
        pin: &Pin,
    ) -> Result<(Vec<PastChange>, Option<u64>), StateError> {
        let filter = WatchFilter {
            want_prev: query.want_prev,
            ..WatchFilter::of(query.span.clone())
        };
        let mut changes: Vec<PastChange> = Vec::with_capacity(rows.len());
        let mut bytes = 0;
        for (revision, rows) in rows {
            if bytes >= query.max_bytes
                && let Some(last) = changes.last()
            {
                let next = last.change.revision;
                return Ok((changes, Some(next)));
            }
            bytes += rows.iter().map(|row| original_size(row)).sum::<usize>();
            let (time_ms, user) = match rows.first() {
                Some(row) => {
                    let Origin { time_ms, user } = Row::checked(revision, row)?.origin;
                    (time_ms, user.map(str::to_owned))
                }
                None => (None, None),
            };
            let change = Shareable::new(revision, rows).pinned_at(pin.revision);
            let change = change.filtered(&self.shared, &filter, prev_values)?;
            bytes += change.as_ref().map_or(0, RevisionEvents::prev_bytes);
            changes.extend(change.map(|change| PastChange { time_ms, user, change }));
        }
        Ok((changes, next))
    }

    /// Reads the history of one key from the index, where its versions are adjacent.
    fn rows_of_key(&self, key: &[u8], below: u64, query: &HistoryQuery, kept: &Kept) -> Result<(Rows, Option<u64>), StateError> {
        let store = &*self.shared.store;
        let user = escaped(key);
        let from = [&user[..], &descending(below.saturating_sub(1))].concat();
        let (mut versions, mut has_more) = (Vec::new(), false);
        let range = (Bound::Included(&from[..]), Bound::Included(&last_of(&user)[..]));
        try_scan(store, Table::Index, range, Order::Asc, |index_key, record| {
            let version = kv::version_of(index_key, record)?;
            if version.revision >= kept.oldest_changes || !version.is_tombstone {
                if versions.len() >= query.limit {
                    has_more = true;
                    return Ok(ControlFlow::Break(()));
                }
                versions.push(version);
            }
            Ok(kv::break_if(version.revision <= kept.pin.revision))
        })?;
        let (mut rows, mut bytes) = (Rows::new(), 0);
        for version in versions {
            if bytes >= query.max_bytes {
                has_more = true;
                break;
            }
            let row = kv::row_of(store, &version)?.ok_or_else(|| missing_row(&version))?;
            bytes += original_size(&row);
            rows.push((version.revision, vec![row]));
        }
        let next = rows.last().filter(|_| has_more).map(|(revision, _)| *revision);
        Ok((rows, next))
    }

    /// Reads the history of a range by scanning the revision table backwards.
    fn rows_of_span(&self, below: u64, query: &HistoryQuery, kept: &Kept) -> Result<(Rows, Option<u64>), StateError> {
        let lower = row_key(kept.oldest_changes, 0);
        let mut upper = row_key(below, 0);
        let mut walk = Backwards {
            query,
            rows: Rows::new(),
            bytes: 0,
            looked: 0,
            last: below,
            is_full: false,
        };
        while lower < upper && !walk.is_full {
            let (mut seen, mut resume) = (0, None);
            let range = (Bound::Included(&lower[..]), Bound::Excluded(&upper[..]));
            try_scan(&*self.shared.store, Table::Revision, range, Order::Desc, |key, record| {
                seen += 1;
                let flow = walk.see(key, record)?;
                if flow.is_continue() && seen >= STEP_ROWS {
                    resume = key.try_into().ok();
                    return Ok(ControlFlow::Break(()));
                }
                Ok(flow)
            })?;
            let Some(reached) = resume else { break };
            upper = reached;
        }
        for (_, rows) in &mut walk.rows {
            rows.reverse();
        }
        Ok((walk.rows, walk.is_full.then_some(walk.last)))
    }
}

/// Reverse scan of the history. Never splits a revision.
struct Backwards<'a> {
    query: &'a HistoryQuery,
    rows: Rows,
    bytes: usize,
    looked: usize,
    /// The revision being scanned.
    last: u64,
    is_full: bool,
}

impl Backwards<'_> {
    fn see(&mut self, key: &[u8], record: &[u8]) -> Result<ControlFlow<()>, StateError> {
        let (revision, _) = split_row_key(key).ok_or_else(corrupt_row_key)?;
        if revision != self.last {
            self.is_full = self.rows.len() >= self.query.limit || self.bytes >= self.query.max_bytes || self.looked >= MAX_ROWS;
            if self.is_full {
                return Ok(ControlFlow::Break(()));
            }
            self.last = revision;
        }
        self.looked += 1;
        if self.query.span.contains(Row::checked(revision, record)?.key) {
            self.bytes += original_size(record);
            match self.rows.last_mut() {
                Some((last, rows)) if *last == revision => rows.push(record.into()),
                _ => self.rows.push((revision, vec![record.into()])),
            }
        }
        Ok(ControlFlow::Continue(()))
    }
}
