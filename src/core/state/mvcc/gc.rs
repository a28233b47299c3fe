//! Incremental garbage collection of compacted history.
//!
//! A cursor scans the history once in revision order. Each change supersedes the previous version of its key, so scanning up to the
//! compacted revision finds all obsolete versions. The changes of the compacted revision are retained for watches that start there, and the
//! next compaction revisits them. Garbage collection is invisible to readers.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, ControlFlow};

use super::key::{descending, escaped, row_key, split_row_key};
use super::kv::{break_if, version_of};
use super::row::Row;
use super::rows::corrupt_row;
use crate::kv_store::{KvStore, Order, ROW_KEY_LEN, Table, WriteBatch};
use crate::state::error::StateError;
use crate::state::tables::try_scan;

/// Key of the cursor in [`Table::Meta`]. Local, not replicated. Snapshots carry a cursor with no pending work.
pub(in crate::state) const CURSOR_KEY: &[u8] = b"garbage";

/// Progress of garbage collection in the local store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::state) struct Cursor {
    /// Key of the last scanned row.
    at: [u8; ROW_KEY_LEN],
    /// The scanned changes of its revision may have been retained. It is not stored.
    has_kept: bool,
}

/// The fields of a row that garbage collection needs.
struct Candidate {
    revision: u64,
    position: u32,
    key: Vec<u8>,
    /// The row created its key. Any earlier versions ended with a tombstone that the cursor has already passed.
    is_first: bool,
}

impl Cursor {
    fn new(at: [u8; ROW_KEY_LEN]) -> Cursor {
        Cursor { at, has_kept: true }
    }

    /// Nothing at or below this revision is garbage.
    pub(in crate::state) fn clean_until(revision: u64) -> Cursor {
        Cursor::new(row_key(revision, u32::MAX))
    }

    pub(in crate::state) fn load(store: &dyn KvStore) -> Result<Cursor, StateError> {
        match store.get(Table::Meta, CURSOR_KEY)? {
            None => Ok(Cursor::new(row_key(0, 0))),
            Some(record) => match record[..].try_into() {
                Ok(at) => Ok(Cursor::new(at)),
                Err(_) => Err(StateError::Corrupt("the garbage cursor cannot be decoded".into())),
            },
        }
    }

    pub(in crate::state) fn encode(&self) -> Vec<u8> {
        self.at.to_vec()
    }

    /// Scans up to `budget` rows up to revision `limit` and deletes obsolete versions. Retains the changes from revision `oldest_changes`
    /// on. Returns whether work remains.
    pub(in crate::state) fn step(
        &mut self,
        store: &dyn KvStore,
        limit: u64,
        oldest_changes: u64,
        budget: usize,
    ) -> Result<bool, StateError> {
        let end = row_key(limit, u32::MAX);
        if self.at >= end {
            return Ok(false);
        }
        if let Some((revision, position)) = split_row_key(&self.at)
            && (position == u32::MAX || (self.has_kept && revision < oldest_changes))
        {
            // Revisit the last revision of the previous run, whose changes may have been retained. A compaction or the end of a pin can
            // also interrupt a run within that revision.
            self.at = row_key(revision.saturating_sub(1), u32::MAX);
        }
        let candidates = self.candidates(store, &end, budget)?;
        let is_finished = candidates.len() < budget;
        let mut batch = WriteBatch::default();
        // For each key, the revision below which this batch deletes all versions.
        let mut collected: BTreeMap<&[u8], u64> = BTreeMap::new();
        let last_revision = candidates.last().map(|last| last.revision);
        for rows in candidates.chunk_by(|a, b| a.revision == b.revision) {
            // A new key has no older versions, unless its revision has also deleted it. This spares the index lookups of all insertions.
            let is_at_its_end = Some(rows[0].revision) != last_revision;
            let skips_new_keys = is_at_its_end && rows.iter().any(|row| row.is_first) && changes_each_key_once(rows);
            for candidate in rows.iter().filter(|row| !(skips_new_keys && row.is_first)) {
                let oldest = collected.entry(&candidate.key).or_default();
                collect(store, candidate, candidate.revision >= oldest_changes, oldest, &mut batch)?;
            }
        }
        self.at = match candidates.last() {
            Some(last) if !is_finished => row_key(last.revision, last.position),
            _ => end,
        };
        self.has_kept = candidates.last().is_some_and(|last| last.revision >= oldest_changes);
        batch.put(Table::Meta, CURSOR_KEY, self.encode());
        store.write(batch)?;
        Ok(!is_finished)
    }

    fn candidates(&self, store: &dyn KvStore, end: &[u8], budget: usize) -> Result<Vec<Candidate>, StateError> {
        let mut candidates = Vec::new();
        let range = (Bound::Excluded(&self.at[..]), Bound::Included(end));
        try_scan(store, Table::Revision, range, Order::Asc, |key, record| {
            let (revision, position) = split_row_key(key).ok_or_else(corrupt_row)?;
            let row = Row::decode(revision, record).ok_or_else(corrupt_row)?;
            candidates.push(Candidate {
                revision,
                position,
                key: row.key.to_vec(),
                is_first: row.version == 1 && !row.is_tombstone,
            });
            Ok(break_if(candidates.len() >= budget))
        })?;
        Ok(candidates)
    }
}

/// Judges a revision by its last rows. If an earlier step has scanned or deleted one of its rows, the key of that row is unknown.
fn changes_each_key_once(rows: &[Candidate]) -> bool {
    let is_whole = rows.last().is_some_and(|last| last.position as usize + 1 == rows.len());
    let mut keys = BTreeSet::new();
    is_whole && rows.iter().all(|row| keys.insert(&row.key))
}

/// Deletes the versions that this change superseded. Unless `is_kept` is set, also deletes the change itself if it is a tombstone or was
/// overwritten within its revision. Scans down to revision `oldest`, and advances it.
fn collect(store: &dyn KvStore, candidate: &Candidate, is_kept: bool, oldest: &mut u64, batch: &mut WriteBatch) -> Result<(), StateError> {
    let Candidate {
        revision, position, key, ..
    } = candidate;
    let user = escaped(key);
    let end = [&user[..], &descending(*oldest)].concat();
    let mut from = user.clone();
    from.extend_from_slice(&descending(*revision));
    let mut versions = Vec::new();
    let range = (Bound::Included(&from[..]), Bound::Included(&end[..]));
    try_scan(store, Table::Index, range, Order::Asc, |index_key, record| {
        versions.push(version_of(index_key, record)?);
        Ok(ControlFlow::Continue(()))
    })?;
    let own = versions.first().filter(|version| version.revision == *revision);
    if own.is_none_or(|own| own.position != *position) {
        // Overwritten within its revision. The overwriting row deletes the older versions.
        if !is_kept {
            batch.delete(Table::Revision, row_key(*revision, *position));
        }
        return Ok(());
    }
    *oldest = *revision;
    let keeps_own = own.is_some_and(|own| is_kept || !own.is_tombstone);
    // A reader can see a part of a batch, so a tombstone must outlast the versions that it hides.
    for version in versions.iter().skip(usize::from(keeps_own)).rev() {
        let mut index_key = user.clone();
        index_key.extend_from_slice(&descending(version.revision));
        batch.delete(Table::Index, index_key);
        batch.delete(Table::Revision, row_key(version.revision, version.position));
    }
    Ok(())
}
