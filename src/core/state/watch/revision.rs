//! The rows of one revision, and the selection of a watcher's events from them.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::large::LARGE_BYTES;
use super::{Event, EventKind, PrevValues, RevisionEvents, WatchFilter};
use crate::state::error::StateError;
use crate::state::log::outcome::KeyValue;
use crate::state::mvcc::kv;
use crate::state::mvcc::row::{Row, key_value, missing_row, original_size, share};
use crate::state::shared::StateShared;
use crate::state::work;

/// Number of rows up to which a filter tests each row.
const FEW_ROWS: usize = 8;
/// Previous values are kept only up to this multiple of the rows, because the memory limit of recent revisions counts only the rows.
const MAX_PREV_FACTOR: usize = 4;

/// The rows of one revision. Their events are decoded once for all watchers that select all of them.
pub(in crate::state) struct Shareable {
    revision: u64,
    rows: Vec<Arc<[u8]>>,
    bytes: usize,
    /// The revision that the reader has pinned. Later compactions do not remove its previous values.
    pinned: Option<u64>,
    /// The indexes of the puts and then of the deletes, each sorted by key.
    sorted: OnceLock<Vec<usize>>,
    plain: OnceLock<RevisionEvents>,
    with_prev: OnceLock<RevisionEvents>,
}

impl Shareable {
    pub(in crate::state) fn new(revision: u64, rows: Vec<Arc<[u8]>>) -> Shareable {
        Shareable {
            revision,
            bytes: rows.iter().map(|row| original_size(row) + 64).sum(),
            rows,
            pinned: None,
            sorted: OnceLock::new(),
            plain: OnceLock::new(),
            with_prev: OnceLock::new(),
        }
    }

    /// Reads the previous values under a pin of this revision.
    pub(in crate::state) fn pinned_at(mut self, revision: u64) -> Shareable {
        self.pinned = Some(revision);
        self
    }

    pub(super) fn revision(&self) -> u64 {
        self.revision
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the events that pass the filter, if any. The cost follows their number, not the size of the revision.
    pub(in crate::state) fn filtered(
        &self,
        shared: &StateShared,
        filter: &WatchFilter,
        prev_values: PrevValues,
    ) -> Result<Option<RevisionEvents>, StateError> {
        let decode = |indexes: &mut dyn Iterator<Item = usize>| {
            let events = indexes.map(|index| self.event(shared, index, filter.want_prev, prev_values));
            Ok::<_, StateError>(RevisionEvents::new(self.revision, events.collect::<Result<_, _>>()?))
        };
        match self.select(filter)? {
            Selection::Some(indexes) if indexes.is_empty() => Ok(None),
            Selection::Some(indexes) => decode(&mut indexes.into_iter()).map(Some),
            // The shared events have previous values.
            Selection::All if filter.want_prev && prev_values == PrevValues::Omitted => decode(&mut (0..self.rows.len())).map(Some),
            Selection::All => {
                let slot = if filter.want_prev { &self.with_prev } else { &self.plain };
                if let Some(shared) = slot.get() {
                    return Ok(Some(shared.clone()));
                }
                let change = decode(&mut (0..self.rows.len()))?;
                if change.prev_bytes() > MAX_PREV_FACTOR * self.bytes {
                    return Ok(Some(change));
                }
                // Another watcher may have been faster.
                Ok(Some(slot.get_or_init(|| change).clone()))
            }
        }
    }

    /// Returns whether the events that pass the filter exceed [`LARGE_BYTES`]. Reads no value. `is_known` tells whether another watcher
    /// has found that they do.
    pub(super) fn is_large(
        &self,
        shared: &StateShared,
        filter: &WatchFilter,
        prev_values: PrevValues,
        is_known: impl FnOnce() -> bool,
    ) -> Result<bool, StateError> {
        let prev_bytes = match filter.loads_prev(prev_values) {
            true => self.with_prev.get().map(RevisionEvents::prev_bytes),
            false => Some(0),
        };
        if prev_bytes.is_some_and(|bytes| bytes + self.bytes + self.rows.len() * size_of::<Event>() <= LARGE_BYTES) {
            return Ok(false);
        }
        if is_known() {
            return Ok(true);
        }
        let mut bytes = 0;
        for row in self.selected(filter)? {
            bytes += memory_of(shared, (self.revision, row), filter, prev_values)?;
            if bytes > LARGE_BYTES {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the rows that pass the filter.
    pub(super) fn selected(&self, filter: &WatchFilter) -> Result<impl Iterator<Item = &Arc<[u8]>>, StateError> {
        let (all, some) = match self.select(filter)? {
            Selection::All => (&self.rows[..], Vec::new()),
            Selection::Some(indexes) => (&[][..], indexes),
        };
        Ok(all.iter().chain(some.into_iter().map(|index| &self.rows[index])))
    }

    fn select(&self, filter: &WatchFilter) -> Result<Selection, StateError> {
        if self.rows.len() <= FEW_ROWS {
            let mut passes = [false; FEW_ROWS];
            for (row, passes) in self.rows.iter().zip(&mut passes) {
                let row = Row::checked(self.revision, row)?;
                *passes = filter.wants(row.is_tombstone) && filter.span.contains(row.key);
            }
            let indexes = (0..FEW_ROWS).filter(|index| passes[*index]);
            return Ok(self.selection(indexes.clone().count(), indexes));
        }
        let sorted = self.sorted.get_or_init(|| {
            let mut indexes = Vec::from_iter(0..self.rows.len());
            indexes.sort_by_cached_key(|index| self.sort_key(*index));
            indexes
        });
        let [puts, deletes] = [false, true].map(|is_delete| {
            if !filter.wants(is_delete) {
                return &[][..];
            }
            let from = &sorted[sorted.partition_point(|index| self.sort_key(*index) < (is_delete, &filter.span.start[..]))..];
            &from[..from.partition_point(|index| {
                let (kind, key) = self.sort_key(*index);
                kind == is_delete && filter.span.contains(key)
            })]
        });
        Ok(self.selection(puts.len() + deletes.len(), puts.iter().chain(deletes).copied()))
    }

    fn selection(&self, count: usize, indexes: impl Iterator<Item = usize>) -> Selection {
        if count > 0 && count == self.rows.len() {
            return Selection::All;
        }
        let mut indexes = Vec::from_iter(indexes);
        indexes.sort_unstable();
        Selection::Some(indexes)
    }

    /// Returns whether a row is a delete, and its key. The rows of a large revision were validated when they were read.
    fn sort_key(&self, index: usize) -> (bool, &[u8]) {
        work::step();
        Row::decode(self.revision, &self.rows[index]).map_or((false, &[][..]), |row| (row.is_tombstone, row.key))
    }

    fn event(&self, shared: &StateShared, index: usize, want_prev: bool, prev_values: PrevValues) -> Result<Event, StateError> {
        work::step();
        let record = share(self.rows[index].clone());
        let row = Row::checked(self.revision, &record)?;
        let kv = key_value(self.revision, &record)?;
        let prev = if want_prev && has_prev(self.revision, &row) {
            previous(shared, self, &kv.key, prev_values)?
        } else {
            None
        };
        let kind = if row.is_tombstone { EventKind::Delete } else { EventKind::Put };
        Ok(Event { kind, kv, prev })
    }
}

/// A newly created key has no previous value, even if the same revision deleted it first.
pub(super) fn has_prev(revision: u64, row: &Row<'_>) -> bool {
    row.is_tombstone || row.create_revision != revision
}

/// Returns the memory of the event of a row, without a previous value.
pub(super) fn event_bytes(record: &[u8]) -> usize {
    size_of::<Event>() + original_size(record)
}

/// Returns the memory of the event of a row. The index has the size of its previous value.
pub(super) fn memory_of(
    shared: &StateShared,
    (revision, record): (u64, &[u8]),
    filter: &WatchFilter,
    prev_values: PrevValues,
) -> Result<usize, StateError> {
    let mut bytes = event_bytes(record);
    let row = Row::checked(revision, record)?;
    if filter.loads_prev(prev_values) && has_prev(revision, &row) {
        let before = kv::newest(&*shared.store, row.key, revision - 1, &mut Vec::new())?;
        bytes += before.map_or(0, |version| row.key.len() + version.value_len as usize);
    }
    Ok(bytes)
}

/// The rows that pass a filter.
enum Selection {
    All,
    /// Their indexes, in ascending order.
    Some(Vec<usize>),
}

/// Returns the key's state before `change`, or `None` if it did not exist or is compacted. Several changes in one revision all report the
/// same previous state.
fn previous(shared: &StateShared, change: &Shareable, key: &Bytes, values: PrevValues) -> Result<Option<KeyValue>, StateError> {
    let before = change.revision - 1;
    let version = kv::newest(&*shared.store, key, before, &mut Vec::new())?.filter(|version| !version.is_tombstone);
    let row = match &version {
        Some(version) if values == PrevValues::Loaded => kv::row_of(&*shared.store, version)?,
        Some(_) | None => None,
    };
    match (version, row) {
        _ if before < change.pinned.unwrap_or_else(|| shared.compacted_revision()) => Ok(None),
        (Some(version), _) if values == PrevValues::Omitted => Ok(Some(version.without_value(key.clone()))),
        (Some(version), Some(row)) => Ok(Some(key_value(version.revision, &share(row))?)),
        (Some(version), None) => Err(missing_row(&version)),
        (None, _) => Ok(None),
    }
}
