//! Creates a new cluster from existing data, after a restore or a permanent quorum loss.

use std::collections::BTreeSet;
use std::ops::{Bound, ControlFlow};

use prost::Message as _;

use super::view::Record;
use crate::kv_store::{KvStore, Order, Table, WriteBatch};
use crate::state::State;
use crate::state::apply::Gathered;
use crate::state::error::StateError;
use crate::state::log::command::MemberRecord;
use crate::state::log::level::decode_whole;
use crate::state::mvcc::gc::{CURSOR_KEY, Cursor};
use crate::state::mvcc::key::{split_index_key, split_row_key};
use crate::state::mvcc::row::Version;
use crate::state::tables::member::Members;
use crate::state::tables::meta::{ConfRecord, META_KEY, MetaRecord};

impl State {
    /// Converts this state to a new cluster with the given initial members, and discards the old members and their sessions. The revision
    /// advances by `revision_jump` and all history is compacted. Clients that use a revision, cursor or watch of the old cluster then get
    /// 410 instead of unrelated data.
    ///
    /// The result is deterministic, so all initial members get the same state.
    ///
    /// # Errors
    /// Fails if member IDs are zero or duplicated, the state is uninitialized, or the store fails.
    pub fn force_new_cluster(&mut self, cluster_id: u64, members: &[MemberRecord], revision_jump: u64) -> Result<(), StateError> {
        let write = self.replace_members(cluster_id, members)?;
        let dead_bytes = crate::state::mvcc::rows::dead_bytes_until(&*self.store, u64::MAX)?;
        let core = &mut self.core;
        let meta = &mut core.meta;
        meta.revision += revision_jump;
        // The target of a revision jump has no events.
        meta.compact(meta.revision, revision_jump > 0);
        // The value of earlier releases, which can restore other members of this cluster. `MetaRecord::separate` corrects it.
        meta.forgotten_bytes = dead_bytes;
        core.separate_if_single();
        core.samples.forget_before(core.meta.revision);
        self.commit(write, None)?;
        // The compaction invalidates the previous checkpoint of the counts.
        self.shared.counts.copy(&*self.store, &self.core.meta)
    }

    /// Like [`force_new_cluster`](Self::force_new_cluster), but keeps the revision and the history. The other members count as removed.
    ///
    /// # Errors
    /// As for that function.
    pub fn keep_only(&mut self, cluster_id: u64, members: &[MemberRecord]) -> Result<(), StateError> {
        let old = &self.core.members;
        let used: Vec<u64> = old.present.keys().chain(&old.removed).copied().collect();
        let write = self.replace_members(cluster_id, members)?;
        self.core.separate_if_single();
        self.commit(write, None)?;
        self.add_removed(&used)
    }

    /// Records the IDs that the predecessor of a new cluster has used.
    ///
    /// # Errors
    /// The store fails.
    pub fn add_removed(&mut self, ids: &[u64]) -> Result<(), StateError> {
        self.core.members.insert_removed(ids);
        self.commit(Gathered::default(), None)
    }

    fn replace_members(&mut self, cluster_id: u64, members: &[MemberRecord]) -> Result<Gathered, StateError> {
        let conf = ConfRecord::of_members(members)?;
        if self.core.meta.applied_index == 0 {
            return Err(StateError::Corrupt("the state is not initialized".into()));
        }
        if self.core.meta.witness {
            return Err(StateError::Corrupt("the state belongs to a witness and contains no keys".into()));
        }
        let mut write = WriteBatch::default();
        for table in [Table::Member, Table::Session] {
            empty(&*self.store, table, &mut write)?;
        }
        let core = &mut self.core;
        core.members = Members::default();
        core.sessions.forget();
        core.reports.forget();
        // The old cluster can have acknowledged later renewals.
        core.leases.forget_expiries();
        core.members.insert_initial(members);
        (core.meta.cluster_id, core.meta.conf) = (cluster_id, conf);
        Ok(Gathered {
            write,
            ..Gathered::default()
        })
    }
}

impl Record {
    /// Replaces the cluster ID if this is the meta record. With `jump_to`, also moves a state without history to that revision.
    ///
    /// # Errors
    /// Fails if the record cannot be decoded.
    pub fn set_identity(&mut self, cluster_id: u64, jump_to: Option<u64>) -> Result<(), StateError> {
        if let Some(revision) = jump_to.filter(|_| self.table == Table::Meta && self.key == CURSOR_KEY) {
            self.value = Cursor::clean_until(revision).encode().into();
        }
        self.change_meta(|meta| {
            meta.cluster_id = cluster_id;
            if let Some(revision) = jump_to {
                meta.revision = revision;
                meta.compact(revision, true);
            }
        })
    }

    /// If this is the meta record of a new cluster, gives it counters that its predecessor has not used. Follows
    /// [`set_identity`](Self::set_identity), unless an initial member is below feature level 5.
    ///
    /// # Errors
    /// Fails if the record cannot be decoded.
    pub fn separate(&mut self) -> Result<(), StateError> {
        self.change_meta(MetaRecord::separate)
    }

    fn change_meta(&mut self, change: impl FnOnce(&mut MetaRecord)) -> Result<(), StateError> {
        if self.table == Table::Meta && self.key == META_KEY {
            let mut meta: MetaRecord =
                decode_whole(&self.value).ok_or_else(|| StateError::Corrupt("the meta record cannot be decoded".into()))?;
            change(&mut meta);
            self.value = meta.encode_to_vec().into();
        }
        Ok(())
    }
}

/// The versions that a new cluster retains: the newest version of each live key. A first pass over a snapshot collects them and a second
/// pass filters the records, so values are never buffered. Uses about 24 bytes per key.
#[derive(Debug, Default)]
pub struct LiveVersions {
    live: BTreeSet<(u64, u32)>,
    newest: Newest,
}

impl LiveVersions {
    /// Processes a record in the first pass. Index records must be in snapshot order: by key, newest first.
    ///
    /// # Errors
    /// Fails if the record cannot be decoded.
    pub fn note(&mut self, record: &Record) -> Result<(), StateError> {
        if let Some((_, version)) = self.newest.take(record)? {
            self.live.insert((version.revision, version.position));
        }
        Ok(())
    }

    /// Whether an index or revision record belongs to a retained version.
    ///
    /// # Errors
    /// Fails if the record cannot be decoded.
    pub fn keeps(&self, record: &Record) -> Result<bool, StateError> {
        let at = match record.table {
            Table::Index => index_version(record).map(|(_, version)| (version.revision, version.position))?,
            Table::Revision => split_row_key(&record.key).ok_or_else(undecodable)?,
            Table::Meta | Table::Lease | Table::LeaseKey | Table::Session | Table::Idempotency | Table::Member | Table::Auth => {
                return Ok(false);
            }
        };
        Ok(self.live.contains(&at))
    }
}

/// Selects the live version of each key from records in snapshot order.
#[derive(Debug, Default)]
pub(in crate::state) struct Newest {
    /// The escaped user key of the previous index record.
    last_key: Option<Vec<u8>>,
}

impl Newest {
    /// Returns the escaped key and version if the record is the newest of its key and is not a tombstone.
    pub(in crate::state) fn take<'a>(&mut self, record: &'a Record) -> Result<Option<(&'a [u8], Version)>, StateError> {
        if record.table != Table::Index {
            return Ok(None);
        }
        let (key, version) = index_version(record)?;
        if self.last_key.as_deref() == Some(key) {
            return Ok(None);
        }
        self.last_key = Some(key.to_vec());
        Ok((!version.is_tombstone).then_some((key, version)))
    }
}

fn index_version(record: &Record) -> Result<(&[u8], Version), StateError> {
    let (key, revision) = split_index_key(&record.key).ok_or_else(undecodable)?;
    let version = Version::decode_index(revision, &record.value).ok_or_else(undecodable)?;
    Ok((key, version))
}

fn undecodable() -> StateError {
    StateError::Corrupt("a record of the revision tables cannot be decoded".into())
}

fn empty(store: &dyn KvStore, table: Table, write: &mut WriteBatch) -> Result<(), StateError> {
    store.scan(table, (Bound::Unbounded, Bound::Unbounded), Order::Asc, &mut |key, _| {
        write.delete(table, key.to_vec());
        ControlFlow::Continue(())
    })?;
    Ok(())
}
