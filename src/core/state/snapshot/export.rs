//! The content of a snapshot view in a form that is independent of the table formats.

use std::collections::VecDeque;

use super::view::{Record, SnapshotView};
use crate::kv_store::Table;
use crate::state::auth::Accounts;
use crate::state::error::StateError;
use crate::state::log::level::decode_whole;
use crate::state::log::outcome::KeyValue;
use crate::state::mvcc::key::split_row_key;
use crate::state::mvcc::row::{Row, key_value, original_size, share};
use crate::state::mvcc::rows::corrupt_row_key;
use crate::state::tables::lease::LeaseInfo;
use crate::state::tables::meta::{META_KEY, MetaRecord};

/// One version of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistoryEntry {
    /// The key after the change. A deletion has only `key` and `mod_revision`.
    pub kv: KeyValue,
    /// The position of the change within its revision.
    pub position: u32,
    /// Whether the change deleted the key.
    pub is_deletion: bool,
}

impl Record {
    /// Returns the version in a record of the history, with the time of the change. A deletion has the `version` 0.
    pub fn into_change(self) -> Result<Option<(KeyValue, Option<u64>)>, StateError> {
        if self.table != Table::Revision {
            return Ok(None);
        }
        let (revision, _) = split_row_key(&self.key).ok_or_else(corrupt_row_key)?;
        let time_ms = Row::checked(revision, &self.value)?.origin.time_ms;
        Ok(Some((key_value(revision, &share(self.value))?, time_ms)))
    }

    /// Returns whether this is the meta record of a witness.
    pub fn is_of_witness(&self) -> bool {
        self.table == Table::Meta && self.key == META_KEY && decode_whole(&self.value).is_some_and(|meta: MetaRecord| meta.witness)
    }
}

impl SnapshotView {
    /// Returns the users and roles.
    pub fn accounts(&self) -> Accounts {
        self.core().auth.accounts()
    }
}

/// Iterates over the history and the leases of a view.
#[derive(Debug)]
pub struct StateExport {
    view: SnapshotView,
    /// Rows that were read but exceeded the size of a step when decompressed.
    rows: VecDeque<Record>,
    /// The record key of the last lease.
    last_lease: Option<Vec<u8>>,
}

impl StateExport {
    /// Starts at the oldest version and the lowest lease ID.
    pub fn new(view: &SnapshotView) -> StateExport {
        StateExport {
            view: view.fork_at_keys(false),
            rows: VecDeque::new(),
            last_lease: None,
        }
    }

    /// Like [`new`](Self::new), but also reads the index, which reveals missing versions.
    pub fn verifying(view: &SnapshotView) -> StateExport {
        StateExport {
            view: view.fork_at_keys(true),
            rows: VecDeque::new(),
            last_lease: None,
        }
    }

    /// Reads about `max_bytes` and returns the versions among them in revision order, or `None` at the end. The list can be empty.
    ///
    /// # Errors
    /// As [`SnapshotView::next_records`].
    pub fn next_entries(&mut self, max_bytes: usize) -> Result<Option<Vec<HistoryEntry>>, StateError> {
        if self.rows.is_empty() {
            let Some(records) = self.view.next_records(max_bytes)? else {
                return Ok(None);
            };
            self.rows = records.into_iter().filter(|record| record.table == Table::Revision).collect();
        }
        let mut bytes = 0;
        let count = self.rows.iter().take_while(|row| {
            let fits = bytes <= max_bytes;
            bytes += original_size(&row.value);
            fits
        });
        let rows = self.rows.drain(..count.count());
        let entries = rows.map(|row| {
            let (revision, position) = split_row_key(&row.key).ok_or_else(corrupt_row_key)?;
            let kv = key_value(revision, &share(row.value))?;
            let is_deletion = kv.version == 0;
            Ok(HistoryEntry { kv, position, is_deletion })
        });
        entries.collect::<Result<_, _>>().map(Some)
    }

    /// Returns the next lease in the order of the IDs.
    pub fn next_lease(&mut self) -> Option<LeaseInfo> {
        let leases = &self.view.core().leases;
        let (key, _) = leases.record_after(self.last_lease.as_deref())?;
        let id = u64::from_be_bytes(*key.first_chunk()?);
        self.last_lease = Some(key);
        leases.get(id).map(|lease| lease.info(id))
    }
}
