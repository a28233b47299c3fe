//! Builds the state of a new cluster from the history of another store, and keeps its revisions.
//!
//! The caller sorts the intermediate byte strings, so this module holds no key or value in memory:
//! 1. [`StateImport::version_of`] encodes each history entry. The results sort by key, newest first.
//! 2. [`StateImport::note`] takes them in that order, computes the totals and selects the versions that a snapshot contains.
//! 3. [`StateImport::index_record`] and [`RowEncoder`] produce the records of the selected versions.

use std::sync::Arc;

use bytes::{Buf as _, BufMut as _};

use super::export::HistoryEntry;
use super::view::Record;
use crate::kv_store::{MemoryStore, Table};
use crate::state::State;
use crate::state::apply::Gathered;
use crate::state::auth::{Accounts, Auth, AuthError};
use crate::state::error::StateError;
use crate::state::log::command::MemberRecord;
use crate::state::log::compression::Stored;
use crate::state::log::level::BCRYPT_HASHES;
use crate::state::mvcc::key::{descending, escaped, row_key, split_index_key, unescape};
use crate::state::mvcc::row::{Origin, Version};

/// The reason why imported content does not form a state.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// A version after the compacted revision does not continue the previous version of its key.
    #[error("the version of the key `{}` at revision {revision} does not follow its previous version", key.escape_ascii())]
    Gap {
        key: Vec<u8>,
        /// The revision of the later version.
        revision: u64,
    },
    /// A user or role is invalid.
    #[error("a user or role is invalid: {0:?}")]
    Account(AuthError),
    /// An intermediate record is corrupted.
    #[error(transparent)]
    State(#[from] StateError),
}

/// A version that belongs to the state.
#[derive(Debug)]
pub struct Retained {
    /// Input for [`StateImport::index_record`]. `None` if the same revision changes the key again.
    pub index_entry: Option<Vec<u8>>,
    /// Input for [`RowEncoder::encode`]. Plans sort in revision order.
    pub row_plan: Vec<u8>,
}

/// Collects everything except the index and the history.
pub struct StateImport {
    state: State,
    keys: u64,
    /// The revision of the previous version, if the next version has the same key.
    newer_revision: Option<u64>,
    scratch: Vec<u8>,
}

impl StateImport {
    /// Starts an import. `keeps_compacted` means that the source has all events of the compacted revision.
    ///
    /// # Errors
    /// A user or role is invalid.
    pub fn new(compacted_revision: u64, keeps_compacted: bool, accounts: &Accounts) -> Result<StateImport, ImportError> {
        let mut state = State::open(Arc::new(MemoryStore::new()))?;
        let core = &mut state.core;
        // The level is constant, so that all builds produce the same state.
        core.meta.reach(BCRYPT_HASHES);
        core.meta.compact(compacted_revision, keeps_compacted);
        core.auth = Auth::from_accounts(accounts).map_err(ImportError::Account)?;
        core.meta.since_2.get_or_insert_default().auth = Some(core.auth.meta);
        Ok(StateImport {
            state,
            keys: 0,
            newer_revision: None,
            scratch: Vec::new(),
        })
    }

    /// Adds a lease. All leases must precede the first call of [`note`](Self::note).
    pub fn grant(&mut self, id: u64, ttl_ms: u64) {
        self.state.core.leases.grant(id, ttl_ms, false, 0);
    }

    /// Encodes the key and the metadata of an entry for [`note`](Self::note).
    pub fn version_of(entry: &HistoryEntry) -> Vec<u8> {
        encode(&escaped(&entry.kv.key), &version(entry))
    }

    /// Processes a result of [`version_of`](Self::version_of) in ascending order. `next` is the argument of the next call. Returns `None` if
    /// the version is compacted.
    ///
    /// # Errors
    /// See [`ImportError`].
    pub fn note(&mut self, encoded: &[u8], next: Option<&[u8]>) -> Result<Option<Retained>, ImportError> {
        let (escaped, mut version) = decode(encoded)?;
        let older = next.map(decode).transpose()?.filter(|(key, _)| *key == escaped);
        let newer_revision = std::mem::replace(&mut self.newer_revision, older.map(|_| version.revision));
        let replaced = older.map(|(_, older)| older).filter(|older| !older.is_tombstone);
        let is_history = version.revision > self.state.core.meta.compacted_revision;
        if is_history && version.is_tombstone && replaced.is_none() {
            // The deletion of a missing key has no effect.
            self.newer_revision = older.and(newer_revision);
            return Ok(None);
        }
        if !self.is_retained(&version, newer_revision) {
            return Ok(None);
        }
        let key = unescape(escaped).ok_or_else(undecodable)?;
        let expected = replaced.map_or((version.revision, 1), |old| (old.create_revision, old.version + 1));
        if is_history && !version.is_tombstone && (version.create_revision, version.version) != expected {
            let revision = version.revision;
            return Err(ImportError::Gap { key, revision });
        }
        if newer_revision.is_none() && !version.is_tombstone {
            self.add_live(&key, &mut version);
        }
        let size = version.logical_size(&key);
        let replaced = replaced.filter(|old| self.is_retained(old, Some(version.revision)));
        let dead_bytes = replaced.map_or(0, |old| old.logical_size(&key)) + if version.is_tombstone { size } else { 0 };
        let meta = &mut self.state.core.meta;
        meta.written_bytes += size;
        meta.dead_bytes += dead_bytes;
        meta.forgotten_bytes += if is_history { 0 } else { dead_bytes };

        let mut row_plan = row_key(version.revision, version.position).to_vec();
        row_plan.put_u64(dead_bytes);
        row_plan.put_u64(version.lease);
        let index_entry = (newer_revision != Some(version.revision)).then(|| encode(escaped, &version));
        Ok(Some(Retained { index_entry, row_plan }))
    }

    /// Returns whether a watch can read the version, or its key had it at the compacted revision.
    fn is_retained(&self, version: &Version, newer_revision: Option<u64>) -> bool {
        let meta = &self.state.core.meta;
        let is_superseded = newer_revision.is_some_and(|newer| newer <= meta.compacted_revision);
        version.revision >= meta.oldest_changes() || !(version.is_tombstone || is_superseded)
    }

    /// Counts the current version of a key. A lease that does not exist is removed from the version.
    fn add_live(&mut self, key: &[u8], version: &mut Version) {
        let core = &mut self.state.core;
        match core.leases.get(version.lease) {
            Some(_) => core.leases.attach(version.lease, key),
            None => version.lease = 0,
        }
        let hash = core.meta.hash().wrapping_add(version.digest(key, &mut self.scratch));
        core.meta.set_hash(hash);
        self.keys += 1;
    }

    /// Returns the number of live keys so far.
    pub fn keys(&self) -> u64 {
        self.keys
    }

    /// Returns the hash of the live keys so far.
    pub fn hash(&self) -> u128 {
        self.state.core.meta.hash()
    }

    /// Converts a [`Retained::index_entry`].
    ///
    /// # Errors
    /// The entry is corrupted.
    pub fn index_record(entry: &[u8]) -> Result<Record, StateError> {
        let (key, value) = split(entry).ok_or_else(undecodable)?;
        Ok(Record::new(Table::Index, key, value))
    }

    /// Returns the first state of a cluster at `revision`, without the index and the history.
    ///
    /// # Errors
    /// Member IDs are zero or duplicated.
    pub fn finish(mut self, revision: u64, cluster_id: u64, members: &[MemberRecord]) -> Result<State, StateError> {
        self.state.core.meta.revision = revision;
        self.state.bootstrap(cluster_id, members)?;
        self.state.core.separate_if_single();
        self.state.commit(Gathered::default(), None)?;
        Ok(self.state)
    }
}

/// Produces the rows of the history in revision order.
#[derive(Debug, Default)]
pub struct RowEncoder {
    dead_bytes: u64,
    row: Vec<u8>,
}

impl RowEncoder {
    /// Returns the row of an entry, or `None` if the [`Retained::row_plan`] belongs to another entry.
    pub fn encode(&mut self, entry: &HistoryEntry, plan: &[u8]) -> Option<Record> {
        let key = row_key(entry.kv.mod_revision, entry.position);
        let mut plan = plan.strip_prefix(&key)?;
        self.dead_bytes += plan.try_get_u64().ok()?;
        let lease = plan.try_get_u64().ok()?;
        let value: &[u8] = if entry.is_deletion { &[] } else { &entry.kv.value };
        let version = Version { lease, ..version(entry) };
        version.encode_row(
            &entry.kv.key,
            Stored::plain(value),
            self.dead_bytes,
            Origin::default(),
            &mut self.row,
        );
        Some(Record::new(Table::Revision, &key, &self.row[..]))
    }
}

fn version(HistoryEntry { kv, position, is_deletion }: &HistoryEntry) -> Version {
    if *is_deletion {
        return Version::tombstone(kv.mod_revision, *position);
    }
    Version {
        create_revision: kv.create_revision,
        version: kv.version,
        ..Version::next(None, kv.mod_revision, *position, &kv.value, kv.lease)
    }
}

/// Concatenates the index key, the descending position, the index record and the length of that record.
fn encode(escaped: &[u8], version: &Version) -> Vec<u8> {
    let mut record = Vec::with_capacity(64);
    version.encode_index(&mut record);
    let position = (!version.position).to_be_bytes();
    [escaped, &descending(version.revision), &position, &record, &[record.len() as u8]].concat()
}

/// Returns the index key and the index record.
fn split(encoded: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = encoded.split_last()?;
    let (rest, record) = rest.split_at_checked(rest.len().checked_sub(usize::from(*length))?)?;
    Some((rest.split_last_chunk::<4>()?.0, record))
}

fn decode(encoded: &[u8]) -> Result<(&[u8], Version), StateError> {
    let decoded = split(encoded).and_then(|(key, record)| {
        let (escaped, revision) = split_index_key(key)?;
        Some((escaped, Version::decode_index(revision, record)?))
    });
    decoded.ok_or_else(undecodable)
}

fn undecodable() -> StateError {
    StateError::Corrupt("a temporary record of the import cannot be decoded".into())
}
