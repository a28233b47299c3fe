//! Idempotency records: the first result of a request, stored for its retries (rule 14).
//!
//! From feature level 5, a key of the form `metcd-session:ID:NUMBER` belongs to a client session (Raft thesis §6.3). A session sends one
//! write at a time with rising numbers, so each write confirms all earlier ones. The session has one record, which its next write replaces,
//! and which rejects lower numbers. To an older cluster, these are plain keys.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use imbl::{OrdMap, OrdSet};
use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

use super::meta::MetaRecord;
use crate::kv_store::{KvStore, Table, WriteBatch};
use crate::state::auth::share::Tier;
use crate::state::error::StateError;
use crate::state::log::auth_command::CallerId;
use crate::state::log::command::Idempotency;
use crate::state::log::level::{CLIENT_SESSIONS, decode_whole};
use crate::state::log::outcome::{CommandError, CommandResult};
use crate::state::log::record::OutcomeRecord;

/// Stands in for the user ID of requests with an `admin-token`.
const LOCAL_NAMESPACE: u64 = u64::MAX;

/// Precedes the ID in the table key of a session. Client keys contain no control characters.
const SESSION_MARK: char = '\u{2}';
/// Lower bound of the limit of sessions, because each run of the command line is one. Apply enforces it.
const MIN_SESSIONS: u64 = 100_000;

/// A write of a client session.
pub(in crate::state) struct SessionWrite {
    /// Replaces the client's key in the table.
    pub(in crate::state) key: String,
    number: u64,
}

impl SessionWrite {
    /// Returns `None` for a plain key.
    pub(in crate::state) fn parse(key: &str, level: u32) -> Option<SessionWrite> {
        if level < CLIENT_SESSIONS {
            return None;
        }
        let (id, number) = key.strip_prefix("metcd-session:")?.split_once(':')?;
        let is_id = id.len() == 32 && id.bytes().all(|digit| digit.is_ascii_hexdigit());
        // Each number has one spelling.
        if !is_id || number.starts_with(['0', '+']) {
            return None;
        }
        Some(SessionWrite {
            key: format!("{SESSION_MARK}{id}"),
            number: number.parse().ok()?,
        })
    }

    /// Returns whether `record`, the record of the session, has the result of this write.
    pub(in crate::state) fn has_result_in(&self, record: &[u8]) -> bool {
        RecordHead::of(record).number == self.number
    }
}

#[derive(Clone, PartialEq, prost::Message)]
struct IdempotencyRecord {
    #[prost(uint64, tag = "1")]
    stamp_ms: u64,
    #[prost(bytes = "bytes", tag = "2")]
    fingerprint: Bytes,
    #[prost(message, required, tag = "3")]
    outcome: OutcomeRecord,
    /// The number of the last write of a session, or 0 for a plain key.
    #[prost(uint64, tag = "4")]
    number: u64,
}

/// The fields of an [`IdempotencyRecord`] that can be read without decoding its result.
#[derive(Clone, PartialEq, prost::Message)]
struct RecordHead {
    #[prost(uint64, tag = "1")]
    stamp_ms: u64,
    #[prost(uint64, tag = "4")]
    number: u64,
}

impl RecordHead {
    /// Cannot fail, because each record was encoded or verified by this process.
    fn of(record: &[u8]) -> RecordHead {
        RecordHead::decode(record).unwrap_or_default()
    }
}

/// Statistics of the table.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::state) struct IdempotencyStats {
    /// Stamp of the oldest record.
    pub(in crate::state) oldest_ms: Option<u64>,
    /// Number of records of plain keys.
    pub(in crate::state) records: usize,
    /// Number of sessions.
    pub(in crate::state) sessions: usize,
    /// Size of all keys and records.
    pub(in crate::state) bytes: u64,
    /// The part of `bytes` that belongs to sessions.
    session_bytes: u64,
}

/// The limit that rejects a new record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IdempotencyLimit {
    Records(u64),
    Bytes(u64),
    /// The share of a user without permissions.
    Share,
}

impl IdempotencyStats {
    pub(in crate::state) fn limit_of(&self, wanted: &Idempotency, is_session: bool) -> IdempotencyLimit {
        let (records, bytes, max_records) = match is_session {
            true => (self.sessions, self.session_bytes, wanted.max_entries.max(MIN_SESSIONS)),
            false => (self.records, self.bytes - self.session_bytes, wanted.max_entries),
        };
        if wanted.max_bytes != 0 && bytes >= wanted.max_bytes {
            IdempotencyLimit::Bytes(wanted.max_bytes)
        } else if records as u64 >= max_records {
            IdempotencyLimit::Records(max_records)
        } else {
            IdempotencyLimit::Share
        }
    }
}

/// The number and the size of records.
#[derive(Debug, Clone, Copy, Default)]
struct Usage {
    records: u64,
    bytes: u64,
}

/// The use of one limit. Plain keys and sessions have separate limits, so that neither can displace the other.
#[derive(Debug, Clone, Default)]
struct Account {
    total: Usage,
    /// Indexed by [`namespace_of`].
    by_user: BTreeMap<u64, Usage>,
}

/// The users that have a record, by the hash of the client's key. Clones share their memory.
#[derive(Debug, Clone, Default)]
pub(in crate::state) struct Owners(OrdMap<(u64, u64), u32>);

impl Owners {
    /// Returns the users that may have a record for this key of a client, in the order of their IDs.
    pub(in crate::state) fn of(&self, key: &str) -> impl Iterator<Item = CallerId> {
        let hash = xxh3_64(key.as_bytes());
        self.0.range((hash, 0)..=(hash, u64::MAX)).map(|(&(_, user), _)| CallerId {
            user,
            token: 0,
            is_local: user == LOCAL_NAMESPACE,
        })
    }

    /// Returns the entry for a key from [`own_key`].
    fn entry(key: &str, namespace: u64) -> (u64, u64) {
        let of_client = key.split_once('\u{1}').map_or(key, |(_, key)| key);
        (xxh3_64(of_client.as_bytes()), namespace)
    }

    fn add(&mut self, key: &str, namespace: u64) {
        *self.0.entry(Owners::entry(key, namespace)).or_default() += 1;
    }

    fn remove(&mut self, key: &str, namespace: u64) {
        let entry = Owners::entry(key, namespace);
        // Several keys can have the same hash.
        if let Some(count @ 2..) = self.0.remove(&entry) {
            self.0.insert(entry, count - 1);
        }
    }
}

/// All records. Clones share their memory.
#[derive(Debug, Clone, Default)]
pub(in crate::state) struct IdempotencyTable {
    by_key: OrdMap<String, Arc<[u8]>>,
    by_stamp: OrdSet<(u64, String)>,
    /// The owners of the records that were created while authentication was enabled.
    pub(in crate::state) owners: Owners,
    plain: Account,
    sessions: Account,
    dirty: BTreeSet<String>,
}

impl IdempotencyTable {
    pub(in crate::state) fn load(store: &dyn KvStore) -> Result<IdempotencyTable, StateError> {
        let mut table = IdempotencyTable::default();
        super::read_all(store, Table::Idempotency, &mut |key, record| {
            let key = String::from_utf8(key.to_vec()).ok()?;
            let IdempotencyRecord { stamp_ms, .. } = decode_whole(record)?;
            table.by_stamp.insert((stamp_ms, key.clone()));
            table.charge(&key, record);
            table.by_key.insert(key, record.into());
            Some(())
        })?;
        Ok(table)
    }

    /// Returns the stored result or an error. `None` means that the command must be executed.
    pub(in crate::state) fn answer(
        &self,
        wanted: &Idempotency,
        owner: Option<CallerId>,
        tier: Option<Tier>,
        meta: &MetaRecord,
    ) -> Result<Option<CommandResult>, StateError> {
        let refuse = |rejection| {
            Ok(Some(CommandResult {
                revision: meta.revision,
                replayed: false,
                result: Err(rejection),
            }))
        };
        if mutant!(ForgetIdempotency) {
            return Ok(None);
        }
        // A write of a session has a plain record if its first attempt preceded feature level 5.
        let mut found = self.find(wanted, owner);
        let session = SessionWrite::parse(&wanted.key, meta.feature_level);
        if found.is_none()
            && let Some(session) = &session
            && let Some((last_number, record)) = self.last_write(session, owner)
        {
            // A delayed duplicate. The client has moved on, so it would overwrite a later write.
            if session.number < last_number && !mutant!(ApplyConfirmedAgain) {
                return refuse(CommandError::IdempotencyKeyReused);
            }
            if session.number == last_number {
                found = Some(record);
            }
        }
        let Some(record) = found else {
            let is_full = !self.has_capacity(wanted, session.as_ref(), owner, tier);
            return if is_full {
                refuse(CommandError::IdempotencyTableFull)
            } else {
                Ok(None)
            };
        };
        let record = IdempotencyRecord::decode(Bytes::from_owner(record.clone()))
            .map_err(|error| StateError::Corrupt(format!("an idempotency record: {error}")))?;
        if record.fingerprint != wanted.fingerprint {
            return refuse(CommandError::IdempotencyKeyReused);
        }
        let outcome = record
            .outcome
            .into_outcome()
            .ok_or_else(|| StateError::Corrupt("an idempotency record has no outcome".into()))?;
        Ok(Some(CommandResult { replayed: true, ..outcome }))
    }

    /// Returns the user that has a record of an identical request.
    pub(in crate::state) fn find_owner(&self, wanted: &Idempotency) -> Option<CallerId> {
        let mut owners = self.owners.of(&wanted.key);
        owners.find(|&owner| {
            let record = self.by_key.get(&*own_key(&wanted.key, Some(owner)));
            record.is_some_and(|record| is_answer_to(&wanted.fingerprint, record))
        })
    }

    /// Returns the number and the record of the last write of a session. The session has several records if authentication was enabled or
    /// disabled between its writes.
    fn last_write(&self, session: &SessionWrite, owner: Option<CallerId>) -> Option<(u64, &Arc<[u8]>)> {
        // While authentication is enabled, the records of other users are invisible.
        let users: Vec<CallerId> = match owner {
            Some(owner) => vec![owner],
            None => self.owners.of(&session.key).collect(),
        };
        let namespaces = users.into_iter().map(Some).chain([None]);
        let records = namespaces.filter_map(|owner| self.by_key.get(&*own_key(&session.key, owner)));
        records
            .map(|record| (RecordHead::of(record).number, record))
            .max_by_key(|(number, _)| *number)
    }

    /// Returns whether the owner may store a result. Without a tier, only the totals count.
    fn has_capacity(&self, wanted: &Idempotency, session: Option<&SessionWrite>, owner: Option<CallerId>, tier: Option<Tier>) -> bool {
        let (account, max_records) = match session {
            Some(_) => (&self.sessions, wanted.max_entries.max(MIN_SESSIONS)),
            None => (&self.plain, wanted.max_entries),
        };
        let namespace = owner.map(|owner| if owner.is_local { LOCAL_NAMESPACE } else { owner.user });
        let held = namespace
            .and_then(|namespace| account.by_user.get(&namespace))
            .copied()
            .unwrap_or_default();
        let admits = |held: u64, total: u64, limit: u64| tier.map_or(total < limit, |tier| tier.admits(held, total, limit));
        let replaces = || session.is_some_and(|session| self.by_key.contains_key(&*own_key(&session.key, owner)));
        (admits(held.records, account.total.records, max_records) || replaces())
            && (wanted.max_bytes == 0 || admits(held.bytes, account.total.bytes, wanted.max_bytes))
    }

    fn account_of(&mut self, key: &str) -> &mut Account {
        if key.contains(SESSION_MARK) {
            &mut self.sessions
        } else {
            &mut self.plain
        }
    }

    fn charge(&mut self, key: &str, record: &[u8]) {
        let bytes = (key.len() + record.len()) as u64;
        let account = self.account_of(key);
        account.total.records += 1;
        account.total.bytes += bytes;
        if let Some(namespace) = namespace_of(key) {
            let usage = account.by_user.entry(namespace).or_default();
            usage.records += 1;
            usage.bytes += bytes;
            self.owners.add(key, namespace);
        }
    }

    fn release(&mut self, key: &str, record: &[u8]) {
        let bytes = (key.len() + record.len()) as u64;
        let account = self.account_of(key);
        account.total.records -= 1;
        account.total.bytes -= bytes;
        if let Some(namespace) = namespace_of(key)
            && let Some(usage) = account.by_user.get_mut(&namespace)
        {
            usage.records -= 1;
            usage.bytes -= bytes;
            if usage.records == 0 {
                account.by_user.remove(&namespace);
            }
            self.owners.remove(key, namespace);
        }
    }

    /// Stores the result of a command if it is replayable (2xx, 404, 412).
    pub(in crate::state) fn record(&mut self, wanted: &Idempotency, owner: Option<CallerId>, meta: &MetaRecord, outcome: &CommandResult) {
        let Some(outcome) = OutcomeRecord::from_outcome(outcome) else {
            return;
        };
        let session = SessionWrite::parse(&wanted.key, meta.feature_level);
        let stamp_ms = meta.cluster_time_ms;
        let record = IdempotencyRecord {
            stamp_ms,
            fingerprint: wanted.fingerprint.clone(),
            outcome,
            number: session.as_ref().map_or(0, |session| session.number),
        };
        let record = record.encode_to_vec();
        let key = own_key(session.as_ref().map_or(&wanted.key, |session| &session.key), owner).into_owned();
        self.charge(&key, &record);
        let replaced = self.by_key.insert(key.clone(), record.into());
        if session.is_some()
            && let Some(confirmed) = replaced
        {
            self.release(&key, &confirmed);
            self.by_stamp.remove(&(RecordHead::of(&confirmed).stamp_ms, key.clone()));
        }
        self.by_stamp.insert((stamp_ms, key.clone()));
        self.dirty.insert(key);
    }

    /// Finds the owner's record. A record created while authentication was disabled matches any user's identical request.
    fn find(&self, wanted: &Idempotency, owner: Option<CallerId>) -> Option<&Arc<[u8]>> {
        let own = self.by_key.get(&*own_key(&wanted.key, owner));
        let anonymous = || {
            self.by_key
                .get(&wanted.key)
                .filter(|record| is_answer_to(&wanted.fingerprint, record))
        };
        own.or_else(anonymous)
    }

    /// Deletes the records created at or before `up_to_stamp_ms`.
    pub(in crate::state) fn evict(&mut self, up_to_stamp_ms: u64) {
        while self.by_stamp.get_min().is_some_and(|(stamp_ms, _)| *stamp_ms <= up_to_stamp_ms)
            && let Some((_, key)) = self.by_stamp.remove_min()
        {
            if let Some(record) = self.by_key.remove(&key) {
                self.release(&key, &record);
            }
            self.dirty.insert(key);
        }
    }

    pub(in crate::state) fn metrics(&self) -> IdempotencyStats {
        IdempotencyStats {
            oldest_ms: self.by_stamp.get_min().map(|(stamp_ms, _)| *stamp_ms),
            records: self.plain.total.records as usize,
            sessions: self.sessions.total.records as usize,
            bytes: self.plain.total.bytes + self.sessions.total.bytes,
            session_bytes: self.sessions.total.bytes,
        }
    }

    /// Writes the changes since the last call. Returns whether there were any.
    pub(in crate::state) fn store(&mut self, batch: &mut WriteBatch) -> bool {
        let was_dirty = !self.dirty.is_empty();
        while let Some(key) = self.dirty.pop_first() {
            match self.by_key.get(&key) {
                Some(record) => batch.put(Table::Idempotency, key, record.clone()),
                None => batch.delete(Table::Idempotency, key),
            }
        }
        was_dirty
    }

    /// The record that follows `after`, for snapshots.
    pub(in crate::state) fn record_after(&self, after: Option<&[u8]>) -> Option<(Vec<u8>, Arc<[u8]>)> {
        let from = match after {
            None => String::new(),
            Some(key) => format!("{}\0", std::str::from_utf8(key).ok()?),
        };
        self.by_key
            .range(from..)
            .next()
            .map(|(key, record)| (key.clone().into_bytes(), record.clone()))
    }
}

/// Returns the table key. Each user, including the anonymous user, has its own namespace. `owner` is `None` if authentication is disabled.
pub(in crate::state) fn own_key<'a>(key: &'a str, owner: Option<CallerId>) -> Cow<'a, str> {
    // Client keys contain no control characters.
    match owner {
        None => Cow::Borrowed(key),
        Some(CallerId { is_local: true, .. }) => Cow::Owned(format!("local\u{1}{key}")),
        Some(CallerId { user, .. }) => Cow::Owned(format!("{user}\u{1}{key}")),
    }
}

/// Returns the user ID in a key from [`own_key`].
fn namespace_of(key: &str) -> Option<u64> {
    let (owner, _) = key.split_once('\u{1}')?;
    Some(owner.parse().unwrap_or(LOCAL_NAMESPACE))
}

/// Returns whether a record belongs to a request with this fingerprint.
pub(in crate::state) fn is_answer_to(fingerprint: &[u8], record: &[u8]) -> bool {
    IdempotencyRecord::decode(record).is_ok_and(|record| record.fingerprint == fingerprint)
}
