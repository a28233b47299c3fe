//! Consistent view of the state for snapshots, read while apply continues.
//!
//! The small tables are clones of persistent maps. The index and revision tables are read from the store up to the view's revision. Their
//! records are immutable, and a pin protects them from garbage collection. The output depends only on the applied entries, not on the
//! progress of local garbage collection. It contains each key's version at the compacted revision and all changes that a watch can read.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use prost::Message;

use crate::kv_store::{Op, Order, Table, WriteBatch};
use crate::state::core::Core;
use crate::state::error::StateError;
use crate::state::log::{LogPosition, level};
use crate::state::mvcc::gc::{CURSOR_KEY, Cursor};
use crate::state::mvcc::key::{row_key, split_index_key, split_row_key};
use crate::state::mvcc::kv::{corrupt_index, newest};
use crate::state::mvcc::row::{Row, Version};
use crate::state::mvcc::rows::corrupt_row_key;
use crate::state::shared::{Pin, StateShared};
use crate::state::tables::divergence::REPORTS_KEY;
use crate::state::tables::meta::META_KEY;
use crate::state::tables::migrate::{self, TABLES_KEY};
use crate::state::tables::quota::QUOTAS_KEY;
use crate::state::tables::samples::SAMPLES_KEY;
use crate::state::tables::try_scan;

/// Maximum records per store scan.
const STEP: usize = 1000;

/// A snapshot record, passed to [`KvStore::write`](crate::kv_store::KvStore::write) on installation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    pub table: Table,
    /// Key within it.
    pub key: Vec<u8>,
    pub value: Arc<[u8]>,
}

impl Record {
    pub(super) fn new(table: Table, key: &[u8], value: impl Into<Arc<[u8]>>) -> Record {
        let (key, value) = (key.to_vec(), value.into());
        Record { table, key, value }
    }
}

impl From<Vec<Record>> for WriteBatch {
    fn from(records: Vec<Record>) -> Self {
        let ops = records
            .into_iter()
            .map(|Record { table, key, value }| Op::Put { table, key, value });
        Self { ops: ops.collect() }
    }
}

/// An iterator over all records of the state at one applied index.
///
/// While it exists, garbage collection does not advance beyond its compacted revision.
pub struct SnapshotView {
    /// The applied log position.
    pub applied: LogPosition,
    pub revision: u64,
    /// The view contains no history below this revision.
    pub compacted_revision: u64,
    pub cluster_id: u64,
    /// The feature level that its records need.
    pub feature_level: u32,
    core: Core,
    shared: Arc<StateShared>,
    pin: Pin,
    /// The tables that are not completely read.
    tables: &'static [Table],
    /// Key of the last record scanned in the current stage.
    after: Option<Vec<u8>>,
    /// Whether the scan has reached the current key's version at the compacted revision.
    is_key_done: bool,
    /// Number of versions older than the history whose rows have not been emitted yet.
    rows_due: u64,
}

/// The tables in the order of a snapshot.
const TABLES: &[Table] = &[
    Table::Meta,
    Table::Session,
    Table::Lease,
    Table::LeaseKey,
    Table::Idempotency,
    Table::Member,
    Table::Auth,
    Table::Index,
    Table::Revision,
];

impl SnapshotView {
    pub(in crate::state) fn new(core: Core, applied: LogPosition, shared: Arc<StateShared>, pin: Pin) -> SnapshotView {
        SnapshotView {
            applied,
            revision: core.meta.revision,
            compacted_revision: core.meta.compacted_revision,
            cluster_id: core.meta.cluster_id,
            feature_level: core.meta.feature_level,
            core,
            shared,
            pin,
            tables: TABLES,
            after: None,
            is_key_done: false,
            rows_due: 0,
        }
    }

    /// Estimates the size of the keys, values and history. Excludes sessions, leases and idempotency records.
    pub fn logical_bytes(&self) -> u64 {
        self.core.meta.logical_bytes()
    }

    /// Estimates the size of the snapshot. Only the store knows the size of its compressed values, and not each engine does.
    pub fn estimated_bytes(&self) -> Option<u64> {
        let store = &self.shared.store;
        store.is_compact().then(|| self.logical_bytes().min(store.bytes()))
    }

    /// Returns the hash of the live keys.
    pub fn hash(&self) -> u128 {
        self.core.meta.hash()
    }

    /// Returns an independent view of the same state, positioned at the start.
    pub fn fork(&self) -> SnapshotView {
        SnapshotView::new(self.core.clone(), self.applied.clone(), self.shared.clone(), self.pin.fork())
    }

    /// Like [`fork`](Self::fork), but positioned at the index or at the history.
    pub(super) fn fork_at_keys(&self, with_index: bool) -> SnapshotView {
        SnapshotView {
            tables: if with_index {
                &[Table::Index, Table::Revision]
            } else {
                &[Table::Revision]
            },
            ..self.fork()
        }
    }

    /// Returns the small tables.
    pub(super) fn core(&self) -> &Core {
        &self.core
    }

    /// Returns about `max_bytes` of records, or `None` at the end. Reads the store, so do not call it on an async thread.
    ///
    /// # Errors
    /// Returns [`StateError::Replaced`] after a snapshot has replaced the state. The view is then unusable.
    pub fn next_records(&mut self, max_bytes: usize) -> Result<Option<Vec<Record>>, StateError> {
        let read = self.read_records(max_bytes);
        // Check the pin first. After a replacement, a missing record does not indicate corruption.
        self.pin.check()?;
        read
    }

    fn read_records(&mut self, max_bytes: usize) -> Result<Option<Vec<Record>>, StateError> {
        let mut records = Vec::new();
        let mut bytes = 0;
        while let Some((&table, rest)) = self.tables.split_first()
            && bytes < max_bytes
        {
            let before = records.len();
            let has_more = self.read_table(table, &mut records, max_bytes - bytes)?;
            let sizes = records[before..].iter().map(|record| record.key.len() + record.value.len());
            bytes += sizes.sum::<usize>();
            if !has_more {
                self.tables = rest;
                self.after = None;
            }
        }
        Ok((!records.is_empty()).then_some(records))
    }

    /// Returns the cluster time at the applied index.
    pub fn cluster_time_ms(&self) -> u64 {
        self.core.meta.cluster_time_ms
    }

    fn read_meta(&self, records: &mut Vec<Record>) -> bool {
        let mut push = |key: &[u8], value: Vec<u8>| records.push(Record::new(Table::Meta, key, value));
        push(META_KEY, self.core.meta.encode_to_vec());
        push(SAMPLES_KEY, self.core.samples.encode());
        push(REPORTS_KEY, self.core.reports.encode());
        push(CURSOR_KEY, Cursor::clean_until(self.compacted_revision).encode());
        if let Some(quotas) = self.core.quotas.encode() {
            push(QUOTAS_KEY, quotas);
        }
        if self.core.tables > level::FIRST {
            push(TABLES_KEY, migrate::encode(self.core.tables));
        }
        false
    }

    /// Reads the next records of a table. Returns whether it may have more.
    fn read_table(&mut self, table: Table, records: &mut Vec<Record>, max_bytes: usize) -> Result<bool, StateError> {
        let after = self.after.as_deref();
        let owned = |record: Option<(Vec<u8>, Vec<u8>)>| record.map(|(key, value)| (key, value.into()));
        let record = match table {
            Table::Meta => return Ok(self.read_meta(records)),
            Table::Index => return self.read_index(records, max_bytes),
            Table::Revision => return self.read_revisions(records, max_bytes),
            Table::Session if mutant!(SnapshotWithoutSessions) => None,
            Table::Lease if mutant!(SnapshotWithoutLeases) => None,
            Table::Idempotency if mutant!(SnapshotWithoutIdempotency) => None,
            Table::Session => owned(self.core.sessions.record_after(after)),
            Table::Lease => owned(self.core.leases.record_after(after)),
            Table::LeaseKey => owned(self.core.leases.key_record_after(after)),
            Table::Idempotency => self.core.idempotency.record_after(after),
            Table::Member => owned(self.core.members.record_after(after)),
            Table::Auth => self.core.auth.record_after(after),
        };
        let Some((key, value)) = record else { return Ok(false) };
        self.after = Some(key.clone());
        records.push(Record { table, key, value });
        Ok(true)
    }

    fn lower_bound(after: Option<&[u8]>) -> Bound<&[u8]> {
        after.map_or(Bound::Unbounded, Bound::Excluded)
    }

    fn read_index(&mut self, records: &mut Vec<Record>, max_bytes: usize) -> Result<bool, StateError> {
        let (revision, compacted) = (self.revision, self.compacted_revision);
        let oldest_changes = self.core.meta.oldest_changes();
        let mut last = self.after.clone();
        let (mut is_key_done, mut rows_due) = (self.is_key_done, self.rows_due);
        let (mut seen, mut bytes, mut has_more) = (0, 0, false);
        let range = (Self::lower_bound(self.after.as_deref()), Bound::Unbounded);
        try_scan(&*self.shared.store, Table::Index, range, Order::Asc, |key, record| {
            if seen >= STEP || bytes >= max_bytes {
                has_more = true;
                return Ok(ControlFlow::Break(()));
            }
            seen += 1;
            let (user, made) = split_index_key(key).ok_or_else(corrupt_index)?;
            let is_same_key = last
                .as_deref()
                .and_then(split_index_key)
                .is_some_and(|(last_user, _)| last_user == user);
            is_key_done &= is_same_key;
            last = Some(key.to_vec());
            if made > revision || is_key_done {
                return Ok(ControlFlow::Continue(()));
            }
            let version = Version::decode_index(made, record).ok_or_else(corrupt_index)?;
            is_key_done = made <= compacted;
            if made >= oldest_changes || !version.is_tombstone {
                records.push(Record::new(Table::Index, key, record));
                bytes += key.len() + record.len();
            }
            rows_due += u64::from(made < oldest_changes && !version.is_tombstone);
            Ok(ControlFlow::Continue(()))
        })?;
        (self.after, self.is_key_done, self.rows_due) = (last, is_key_done, rows_due);
        Ok(has_more)
    }

    /// Emits rows in revision order, which is the fastest insertion order for the stores.
    fn read_revisions(&mut self, records: &mut Vec<Record>, max_bytes: usize) -> Result<bool, StateError> {
        let end = row_key(self.revision, u32::MAX);
        let (mut rows, mut bytes, mut has_more) = (Vec::new(), 0, false);
        let range = (Self::lower_bound(self.after.as_deref()), Bound::Included(&end[..]));
        self.shared.store.scan(Table::Revision, range, Order::Asc, &mut |key, record| {
            if rows.len() >= STEP || bytes >= max_bytes {
                has_more = true;
                return ControlFlow::Break(());
            }
            bytes += key.len() + record.len();
            rows.push(Record::new(Table::Revision, key, record));
            ControlFlow::Continue(())
        })?;
        if let Some(last) = rows.last() {
            self.after = Some(last.key.clone());
        }
        let mut scratch = Vec::new();
        for row in rows {
            if self.is_needed(&row, &mut scratch)? {
                records.push(row);
            }
        }
        if !has_more && self.rows_due != 0 {
            let detail = format!("the rows of {} versions are missing", self.rows_due);
            return Err(StateError::Corrupt(detail));
        }
        Ok(has_more)
    }

    /// Whether a row is part of the history or was live at its start. Other rows are awaiting garbage collection.
    fn is_needed(&mut self, row: &Record, scratch: &mut Vec<u8>) -> Result<bool, StateError> {
        let (revision, position) = split_row_key(&row.key).ok_or_else(corrupt_row_key)?;
        if revision >= self.core.meta.oldest_changes() {
            return Ok(true);
        }
        let decoded = Row::checked(revision, &row.value)?;
        if decoded.is_tombstone {
            return Ok(false);
        }
        let lived = newest(&*self.shared.store, decoded.key, self.compacted_revision, scratch)?;
        let is_needed = lived.is_some_and(|lived| (lived.revision, lived.position) == (revision, position));
        self.rows_due = self.rows_due.saturating_sub(u64::from(is_needed));
        Ok(is_needed)
    }
}

impl std::fmt::Debug for SnapshotView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotView")
            .field("applied", &self.applied)
            .field("revision", &self.revision)
            .finish_non_exhaustive()
    }
}
