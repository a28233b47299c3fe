//! Change history of a key range, newest first. For a single key, it includes the version that was current at the compacted revision.
//!
//! A page is selected and measured before any of its values is loaded, because a deletion of a few bytes can have previous values of any size.

use std::ops::{Bound, ControlFlow};

use bytes::Bytes;

use super::reader::StateReader;
use crate::kv_store::{Order, Table};
use crate::state::error::{ReadError, StateError};
use crate::state::log::command::KeySpan;
use crate::state::log::outcome::KeyValue;
use crate::state::mvcc::key::{descending, escaped, last_of, row_key, split_row_key};
use crate::state::mvcc::keyspace::check_memory;
use crate::state::mvcc::kv;
use crate::state::mvcc::row::{Origin, Row, Version, key_value, missing_row, share};
use crate::state::mvcc::rows::corrupt_row_key;
use crate::state::shared::Pin;
use crate::state::tables::try_scan;
use crate::state::watch::{Event, EventKind, RevisionEvents};

/// Maximum rows per store scan. Bounds the time for which an engine lock is held.
const STEP_ROWS: usize = 1000;
/// Maximum rows scanned per page. A page can be short if few rows match the range.
const MAX_ROWS: usize = 200_000;
/// The memory of a version in a page and in its JSON, without its key and its value.
const VERSION_BYTES: u64 = 500;
/// A key or a value is in the page, and in a buffer for its JSON that grows by doubling.
const COPIES: u64 = 3;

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
    /// Leaves all values empty, and does not load them.
    pub keys_only: bool,
    /// The page ends after the revision that exceeds this size.
    pub max_bytes: usize,
    /// The limit of the values of one revision, including the previous ones.
    pub max_value_bytes: u64,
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

/// A change of one key, without its values.
struct Found {
    key: Bytes,
    version: Version,
    prev: Option<Version>,
}

/// The changes of one revision, without their values.
struct Selected {
    revision: u64,
    time_ms: Option<u64>,
    user: Option<String>,
    found: Vec<Found>,
    size: Size,
}

impl Selected {
    fn new(revision: u64, Origin { time_ms, user }: Origin<'_>) -> Selected {
        Selected {
            revision,
            time_ms,
            user: user.map(str::to_owned),
            found: Vec::new(),
            size: Size::default(),
        }
    }

    fn push(&mut self, query: &HistoryQuery, key: &[u8], version: Version) {
        self.size.add(query, key, &version);
        let key = Bytes::copy_from_slice(key);
        self.found.push(Found { key, version, prev: None });
    }
}

/// The size of versions in a response.
#[derive(Default, Clone, Copy)]
struct Size {
    versions: u64,
    key_bytes: u64,
    value_bytes: u64,
}

impl Size {
    fn add(&mut self, query: &HistoryQuery, key: &[u8], version: &Version) {
        self.versions += 1;
        self.key_bytes += key.len() as u64;
        if !query.keys_only {
            self.value_bytes += version.value_len;
        }
    }

    fn memory(self) -> u64 {
        self.versions * VERSION_BYTES + COPIES * (self.key_bytes + self.value_bytes)
    }
}

/// The revisions of a page, newest first, and the `before` value of the next page.
type Selection = (Vec<Selected>, Option<u64>);

/// The retained history, pinned against compaction during the read.
struct Kept {
    pin: Pin,
    /// The oldest revision whose changes are all kept.
    oldest_changes: u64,
}

impl StateReader {
    /// Returns the changes of a key range, newest first. Can read many rows, so call it on a blocking thread.
    pub fn history(&self, query: &HistoryQuery) -> Result<HistoryPage, ReadError> {
        self.history_if(query, &mut |_| true)
    }

    /// Like [`history`](Self::history). `admit` gets the memory of the page before its values are loaded. If it returns `false`, the page
    /// is empty. A page ends before a revision that exceeds a limit, and fails if it starts with that revision.
    pub fn history_if(&self, query: &HistoryQuery, admit: &mut dyn FnMut(u64) -> bool) -> Result<HistoryPage, ReadError> {
        let kept = self.keep_history()?;
        let page = self.read_history(query, &kept, admit);
        kept.pin.check()?;
        page
    }

    fn read_history(&self, query: &HistoryQuery, kept: &Kept, admit: &mut dyn FnMut(u64) -> bool) -> Result<HistoryPage, ReadError> {
        let revision = self.revision();
        let below = query.before.unwrap_or(u64::MAX).min(revision + 1);
        let selection = match query.span.is_single() {
            true => self.select_of_key(below, query, kept)?,
            false => self.select_of_span(below, query, kept)?,
        };
        let (mut selected, next) = self.cut_to_size(selection, query, &kept.pin)?;
        if !admit(selected.iter().map(|change| change.size.memory()).sum()) {
            selected.clear();
        }
        let changes = selected.into_iter().map(|change| self.load_change(change, query));
        let changes = changes.collect::<Result<_, _>>()?;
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

    /// Adds the previous versions. They count toward the size of the page, so it can end earlier than the selection.
    fn cut_to_size(&self, (selected, next): Selection, query: &HistoryQuery, pin: &Pin) -> Result<Selection, ReadError> {
        let mut page: Vec<Selected> = Vec::with_capacity(selected.len());
        let (mut bytes, mut memory) = (0, 0);
        for mut change in selected {
            let last = page.last().map(|change| change.revision);
            if last.is_some() && bytes >= query.max_bytes as u64 {
                return Ok((page, last));
            }
            // The versions before the compacted revision may be deleted.
            if query.want_prev && change.revision > pin.revision {
                self.find_previous(&mut change, query)?;
            }
            bytes += change.size.key_bytes + change.size.value_bytes;
            memory += change.size.memory();
            match self.check_size(&change, memory, query) {
                Ok(()) => page.push(change),
                Err(_) if last.is_some() => return Ok((page, last)),
                Err(error) => return Err(error),
            }
        }
        Ok((page, next))
    }

    /// `memory` is that of the page up to and including `change`.
    fn check_size(&self, change: &Selected, memory: u64, query: &HistoryQuery) -> Result<(), ReadError> {
        if change.size.value_bytes > query.max_value_bytes && change.found.len() > 1 {
            return Err(ReadError::RevisionTooLarge {
                revision: change.revision,
                max_value_bytes: query.max_value_bytes,
            });
        }
        // A single key can always be read.
        if change.found.len() == 1 && memory == change.size.memory() {
            return Ok(());
        }
        Ok(check_memory(memory, self.max_selected_bytes)?)
    }

    /// Several changes of a key in one revision all report its state before that revision.
    fn find_previous(&self, change: &mut Selected, query: &HistoryQuery) -> Result<(), StateError> {
        let mut scratch = Vec::new();
        for Found { key, version, prev } in &mut change.found {
            // A newly created key has no previous value, even if the same revision deleted it first.
            if !version.is_tombstone && version.create_revision == change.revision {
                continue;
            }
            *prev = kv::newest(&*self.shared.store, key, change.revision - 1, &mut scratch)?.filter(|prev| !prev.is_tombstone);
            if let Some(prev) = prev {
                change.size.add(query, key, prev);
            }
        }
        Ok(())
    }

    fn load_change(&self, change: Selected, query: &HistoryQuery) -> Result<PastChange, StateError> {
        let load = |key: &Bytes, version: &Version| -> Result<KeyValue, StateError> {
            if query.keys_only || version.value_len == 0 {
                return Ok(version.without_value(key.clone()));
            }
            let row = kv::row_of(&*self.shared.store, version)?.ok_or_else(|| missing_row(version))?;
            key_value(version.revision, &share(row))
        };
        let event = |Found { key, version, prev }: Found| {
            Ok(Event {
                kind: if version.is_tombstone { EventKind::Delete } else { EventKind::Put },
                kv: load(&key, &version)?,
                prev: prev.map(|prev| load(&key, &prev)).transpose()?,
            })
        };
        let events = change.found.into_iter().map(event).collect::<Result<_, StateError>>()?;
        Ok(PastChange {
            time_ms: change.time_ms,
            user: change.user,
            change: RevisionEvents::new(change.revision, events),
        })
    }

    /// Selects the history of one key from the index, where its versions are adjacent.
    fn select_of_key(&self, below: u64, query: &HistoryQuery, kept: &Kept) -> Result<Selection, StateError> {
        let store = &*self.shared.store;
        let key = &query.span.start;
        let user = escaped(key);
        let from = [&user[..], &descending(below.saturating_sub(1))].concat();
        let (mut versions, mut bytes, mut has_more) = (Vec::new(), 0, false);
        let range = (Bound::Included(&from[..]), Bound::Included(&last_of(&user)[..]));
        try_scan(store, Table::Index, range, Order::Asc, |index_key, record| {
            let version = kv::version_of(index_key, record)?;
            if version.revision >= kept.oldest_changes || !version.is_tombstone {
                if versions.len() >= query.limit || bytes >= query.max_bytes as u64 {
                    has_more = true;
                    return Ok(ControlFlow::Break(()));
                }
                // Only the row has the time and the user, so a page without values reads it too.
                bytes += version.logical_size(key);
                versions.push(version);
            }
            Ok(kv::break_if(version.revision <= kept.pin.revision))
        })?;
        let mut selected = Vec::with_capacity(versions.len());
        for version in versions {
            let row = kv::row_of(store, &version)?.ok_or_else(|| missing_row(&version))?;
            let mut change = Selected::new(version.revision, Row::checked(version.revision, &row)?.origin);
            change.push(query, key, version);
            selected.push(change);
        }
        let next = selected.last().filter(|_| has_more).map(|change| change.revision);
        Ok((selected, next))
    }

    /// Selects the history of a range by scanning the revision table backwards.
    fn select_of_span(&self, below: u64, query: &HistoryQuery, kept: &Kept) -> Result<Selection, StateError> {
        let lower = row_key(kept.oldest_changes, 0);
        let mut upper = row_key(below, 0);
        let mut walk = Backwards {
            query,
            max_memory: self.max_selected_bytes,
            selected: Vec::new(),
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
        for change in &mut walk.selected {
            change.found.reverse();
        }
        Ok((walk.selected, walk.is_full.then_some(walk.last)))
    }
}

/// Reverse scan of the history. It ends within a revision only if [`StateReader::check_size`] rejects that revision.
struct Backwards<'a> {
    query: &'a HistoryQuery,
    max_memory: u64,
    selected: Vec<Selected>,
    bytes: u64,
    looked: usize,
    /// The revision being scanned.
    last: u64,
    is_full: bool,
}

impl Backwards<'_> {
    fn see(&mut self, key: &[u8], record: &[u8]) -> Result<ControlFlow<()>, StateError> {
        let (revision, position) = split_row_key(key).ok_or_else(corrupt_row_key)?;
        if revision != self.last {
            let query = self.query;
            self.is_full = self.selected.len() >= query.limit || self.bytes >= query.max_bytes as u64 || self.looked >= MAX_ROWS;
            if self.is_full {
                return Ok(ControlFlow::Break(()));
            }
            self.last = revision;
        }
        self.looked += 1;
        let row = Row::checked(revision, record)?;
        if !self.query.span.contains(row.key) {
            return Ok(ControlFlow::Continue(()));
        }
        let version = row.version_at(revision, position);
        self.bytes += version.logical_size(row.key);
        let change = self.selected.pop_if(|change| change.revision == revision);
        let mut change = change.unwrap_or_else(|| Selected::new(revision, row.origin));
        change.push(self.query, row.key, version);
        self.is_full = change.found.len() > 1 && change.size.memory() > self.max_memory;
        self.selected.push(change);
        Ok(kv::break_if(self.is_full))
    }
}
