//! Command execution. The result depends only on the previous state and the entry.
//!
//! A [`Batch`] collects the changes of one [`State::apply`](super::State::apply). Later commands see the changes of earlier ones.

mod compact;
mod txn;

use std::collections::btree_map;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use raft::eraftpb::Entry;

use super::auth::AccountChange;
use super::auth::share::Tier;
use super::core::Core;
use super::error::StateError;
use super::log::auth_command::CallerId;
use super::log::command::{Body, Command, Conditions, Delete, DeleteRange, EntryPayload, Idempotency, LeaseGrant, Put, Stamp, hold_at};
use super::log::compression::Stored;
use super::log::level;
use super::log::needs::Need;
use super::log::outcome::{CommandError, CommandResult, DeleteRangeResult, DeleteResult, KeyValue, LeaseGrantResult, PutResult, Success};
use super::log::{ProposalId, facts};
use super::mvcc::counts::{Counts, Life};
use super::mvcc::gaps::Gaps;
use super::mvcc::key::{descending, push_escaped, row_key};
use super::mvcc::keyspace::{Changed, Current, Decompressed, Keyspace, Pending};
use super::mvcc::row::{Origin, RowEvent, Version};
use super::mvcc::txn::{Stop, response_size};
use super::tables::lease::{MAX_ATOMIC_KEYS, STEP_KEYS};
use super::tables::session::SequenceStatus;
use crate::kv_store::{KvStore, Table, WriteBatch};

/// The output of a finished [`Batch`].
#[derive(Default)]
pub(super) struct Gathered {
    /// Changes for the store.
    pub(super) write: WriteBatch,
    /// Events for watchers.
    pub(super) events: Vec<RowEvent>,
    /// Key creations and deletions for the key counts.
    pub(super) lives: Vec<Life>,
    /// Changes for the audit log.
    pub(super) accounts: Vec<AccountChange>,
}

/// The changes of one call of `apply`, not yet written.
pub(crate) struct Batch<'a> {
    store: &'a dyn KvStore,
    counts: &'a Counts,
    pub(super) core: &'a mut Core,
    gathered: Gathered,
    changed: Changed,
    decompressed: Decompressed,
    gaps: Gaps,
    /// Number of key changes by the current command. If not 0, the revision is incremented after the command.
    position: u32,
    /// Term of the current entry.
    term: u64,
    /// User ID of the current command's caller, or 0.
    user: u64,
    /// The leader's wall-clock time when it appended the current entry.
    time_ms: Option<u64>,
    escaped: Vec<u8>,
    scratch: Vec<u8>,
    /// Called before each command, and for each key of a large command.
    pulse: &'a dyn Fn(),
}

impl<'a> Batch<'a> {
    pub(super) fn new(store: &'a dyn KvStore, counts: &'a Counts, core: &'a mut Core, pulse: &'a dyn Fn()) -> Batch<'a> {
        Batch {
            store,
            counts,
            core,
            gathered: Gathered::default(),
            changed: Changed::new(),
            decompressed: Decompressed::default(),
            gaps: Gaps::default(),
            position: 0,
            term: 0,
            user: 0,
            time_ms: None,
            escaped: Vec::new(),
            scratch: Vec::new(),
            pulse,
        }
    }

    /// Returns the number of changes for the store so far.
    pub(super) fn record_count(&self) -> usize {
        self.gathered.write.ops.len()
    }

    pub(super) fn finish(self) -> Gathered {
        self.gathered
    }

    /// Applies one normal entry and appends its results to `results`.
    pub(super) fn apply_entry(&mut self, entry: &Entry, results: &mut Vec<(ProposalId, CommandResult)>) -> Result<(), StateError> {
        self.core.advance_time(entry);
        self.term = entry.term;
        self.time_ms = Stamp::time_of_day(&entry.context);
        if entry.data.is_empty() {
            return Ok(());
        }
        let payload = EntryPayload::decode(entry.data.clone())
            .map_err(|error| StateError::Corrupt(format!("entry {} cannot be decoded: {error}", entry.index)))?;
        self.core.check_known(entry.index, payload.feature_level, &payload, &entry.data)?;
        let (member, boot) = (payload.member, payload.boot);
        // The session of a removed member is deleted, so its late proposals cannot be deduplicated. They are discarded.
        if self.core.members.removed.contains(&member) || !self.core.sessions.enter(member, boot, payload.low_water) {
            return Ok(());
        }
        self.core.sessions.trim(member, self.core.meta.feature_level);
        results.reserve(payload.commands.len());
        self.gathered.write.ops.reserve(payload.commands.len() * 2 + 4);
        for command in &payload.commands {
            if self.core.meta.revision >= self.core.last_revision {
                break;
            }
            (self.pulse)();
            if self.core.meta.witness && !matches!(command.body, Some(Body::MemberUpdate(_))) {
                continue;
            }
            let proposal = ProposalId {
                member,
                boot,
                seq: command.seq,
            };
            match self.core.sessions.seen(member, command.seq) {
                SequenceStatus::Dropped => {}
                SequenceStatus::Applied(known) => results.push((proposal, self.again(command, known)?)),
                SequenceStatus::Read { revision } => {
                    let known = self.read_again(command, revision)?;
                    results.push((proposal, self.again(command, known)?));
                }
                SequenceStatus::Fresh => {
                    let outcome = self.execute_once(command, entry.index)?;
                    let level = self.core.meta.feature_level;
                    self.core.sessions.record(member, command, &outcome, level);
                    results.push((proposal, outcome));
                }
            }
        }
        Ok(())
    }

    /// Returns the user under which an earlier attempt was recorded. Authentication may have been disabled since that attempt.
    fn record_owner(&self, command: &Command, wanted: &Idempotency) -> Option<CallerId> {
        match self.owner_of(command) {
            None if self.core.meta.feature_level >= level::RETRIES_AFTER_AUTH_DISABLE => self.core.idempotency.find_owner(wanted),
            owner => owner,
        }
    }

    /// Returns the result of a duplicate command from the session, or else from its idempotency record.
    fn again(&self, command: &Command, known: CommandResult) -> Result<CommandResult, StateError> {
        match &command.idempotency {
            Some(wanted) if known.result == Err(CommandError::AlreadyApplied) => {
                let owner = self.record_owner(command, wanted);
                let recorded = self.core.idempotency.answer(wanted, owner, None, &self.core.meta)?;
                Ok(recorded.filter(|recorded| recorded.replayed).unwrap_or(known))
            }
            Some(_) | None => Ok(known),
        }
    }

    /// Returns the owner of the command's idempotency key if authentication is enabled.
    fn owner_of(&self, command: &Command) -> Option<CallerId> {
        if !self.core.auth.meta.enabled {
            return None;
        }
        Some(command.caller.unwrap_or_default())
    }

    /// Returns the caller's tier if the idempotency table is divided among users.
    fn tier_of(&self, command: &Command) -> Option<Tier> {
        // An older member does not divide the table, and all members must reject the same commands (rule 12).
        if self.core.meta.feature_level < level::IDEMPOTENCY_SHARES {
            return None;
        }
        let owner = self.owner_of(command)?;
        Some(self.core.auth.consumer(owner, self.core.meta.cluster_time_ms).tier)
    }

    fn execute_once(&mut self, command: &Command, entry_index: u64) -> Result<CommandResult, StateError> {
        let Some(body) = &command.body else {
            return Err(StateError::Corrupt(format!(
                "entry {entry_index} contains a command that this build does not support"
            )));
        };
        if self.core.meta.witness {
            return self.execute(body, None);
        }
        if let Err(rejection) = self.admit(command.caller.as_ref(), body) {
            return Ok(self.core.result(Err(rejection)));
        }
        let missing = self.missing_for_users(body);
        if let Some(wanted) = &command.idempotency
            && !(mutant!(DeleteAgain) && matches!(body, Body::Delete(_)))
            && !(mutant!(TxnAgain) && matches!(body, Body::Txn(_)))
            && let Some(answer) =
                self.core
                    .idempotency
                    .answer(wanted, self.record_owner(command, wanted), self.tier_of(command), &self.core.meta)?
            && (answer.replayed || missing.is_none())
        {
            return Ok(answer);
        }
        if let Some(id) = missing {
            return Ok(self.core.result(Err(CommandError::LeaseNotFound { id })));
        }
        let outcome = self.execute(body, command.caller)?;
        if let Body::Auth(_) = body {
            self.gathered.accounts.extend(self.core.auth.take_changes(command.caller.as_ref()));
        }
        if let Some(wanted) = &command.idempotency {
            let owner = self.owner_of(command);
            self.core.idempotency.record(wanted, owner, &self.core.meta, &outcome);
        }
        Ok(outcome)
    }

    /// Checks permissions against the current state. A retry is also checked before its stored result is returned.
    fn admit(&mut self, caller: Option<&CallerId>, body: &Body) -> Result<(), CommandError> {
        let core = &*self.core;
        self.user = core.auth.authorize(caller, body, &core.leases, core.meta.cluster_time_ms)?;
        Ok(())
    }

    /// Returns the first lease in a command that does not exist, if authentication is enabled. It must be rejected as early as an
    /// inaccessible lease, or a failing condition would reveal the difference.
    fn missing_for_users(&self, body: &Body) -> Option<u64> {
        if !self.core.auth.meta.enabled {
            return None;
        }
        let leases = &self.core.leases;
        let looked_at = facts::needs(body, &mut |need| match need {
            Need::Lease(_, id) if leases.get(id).is_none() => Err(id),
            Need::Lease(..) | Need::Authenticated | Need::Keys(..) | Need::Role(_) | Need::Account(_) | Need::Token(_) => Ok(()),
        });
        looked_at.err()
    }

    fn execute(&mut self, body: &Body, caller: Option<CallerId>) -> Result<CommandResult, StateError> {
        self.position = 0;
        let result = Stop::split(self.dispatch(body, caller))?;
        if self.position > 0 {
            self.core.meta.revision += 1;
            if mutant!(TwoRevisions) && self.position > 1 {
                self.core.meta.revision += 1;
            }
        }
        Ok(self.core.result(result))
    }

    fn dispatch(&mut self, body: &Body, caller: Option<CallerId>) -> Result<Success, Stop> {
        match body {
            Body::Put(put) => self.put(put),
            Body::Delete(delete) => self.delete(delete),
            Body::DeleteRange(delete) => self.delete_range(delete),
            Body::Txn(txn) => self.txn(txn),
            Body::LeaseGrant(grant) => Ok(self.lease_grant(grant)?),
            Body::LeaseRevoke(revoke) => self.lease_end(revoke.id, true),
            Body::LeaseExpire(expire) if expire.term != self.term && !mutant!(ExpireInAnyTerm) => Err(CommandError::Void.into()),
            Body::LeaseExpire(expire) => self.lease_end(expire.id, false),
            Body::LeaseExpiries(expiries) if expiries.term != self.term => Err(CommandError::Void.into()),
            Body::LeaseExpiries(expiries) => {
                for expiry in &expiries.leases {
                    self.core.leases.set_expiry(expiry.id, expiry.ends_ms);
                }
                Ok(Success::Done)
            }
            Body::Compact(compact) => self.compact(compact.revision),
            Body::RevisionJump(leap) => self.leap(leap.revision),
            Body::Evict(evict) if evict.term != self.term => Err(CommandError::Void.into()),
            Body::Evict(evict) => {
                self.core.idempotency.evict(evict.up_to_stamp);
                Ok(Success::Done)
            }
            Body::MemberUpdate(update) => {
                self.core.members.update(update)?;
                self.core.raise_feature_level();
                self.core.check_own_level()?;
                Ok(Success::Done)
            }
            Body::HashReport(report) => {
                self.core.reports.note(report);
                Ok(Success::Done)
            }
            Body::SetQuota(quota) => Ok(self.core.quotas.set(quota).map(|()| Success::Done)?),
            Body::Auth(command) => Ok(self.core.change_auth(command, caller)?),
        }
    }

    // ---- reads that include the pending changes

    fn keys(&self) -> Keyspace<'_> {
        Keyspace {
            store: self.store,
            counts: self.counts,
            at: u64::MAX,
            changed: &self.changed,
            decompressed: &self.decompressed,
            gaps: &self.gaps,
            pulse: self.pulse,
            must_stop: &|| false,
            max_bytes: u64::MAX,
        }
    }

    fn current(&mut self, key: &[u8]) -> Result<Option<Current>, StateError> {
        let mut escaped = std::mem::take(&mut self.escaped);
        let current = self.keys().current(key, &mut escaped);
        self.escaped = escaped;
        current
    }

    fn load_if(&self, is_wanted: bool, current: Option<&Current>) -> Result<Option<KeyValue>, StateError> {
        match current {
            Some(current) if is_wanted => Ok(Some(self.keys().load(current)?)),
            Some(_) | None => Ok(None),
        }
    }

    fn load_all_if(&self, is_wanted: bool, keys: &[(Bytes, Current)]) -> Result<Vec<KeyValue>, StateError> {
        let wanted = if is_wanted { keys } else { &[] };
        wanted.iter().map(|(_, current)| self.keys().load(current)).collect()
    }

    // ---- changing keys

    fn write_key(&mut self, key: &Bytes, value: Stored<'_>, old: Option<&Version>, lease: u64) -> Result<(), StateError> {
        let version = Version::next(old, self.core.meta.revision + 1, self.position, &value.original()?, lease);
        self.count_hash(key, old, Some(&version));
        if let Some(old) = old
            && old.lease != 0
            && old.lease != lease
        {
            self.core.leases.detach(old.lease, key);
        }
        if lease != 0 && old.is_none_or(|old| old.lease != lease) {
            self.core.leases.attach(lease, key);
        }
        self.push_version(key, value, old, version);
        Ok(())
    }

    fn delete_key(&mut self, key: &Bytes, old: &Version) {
        (self.pulse)();
        self.count_hash(key, Some(old), None);
        if old.lease != 0 {
            self.core.leases.detach(old.lease, key);
        }
        let tombstone = Version::tombstone(self.core.meta.revision + 1, self.position);
        self.push_version(key, Stored::default(), Some(old), tombstone);
    }

    fn count_hash(&mut self, key: &[u8], old: Option<&Version>, new: Option<&Version>) {
        let mut hash = self.core.meta.hash();
        if let Some(old) = old {
            hash = hash.wrapping_sub(old.digest(key, &mut self.scratch));
        }
        if let Some(new) = new {
            hash = hash.wrapping_add(new.digest(key, &mut self.scratch));
        }
        self.core.meta.set_hash(hash);
    }

    fn push_version(&mut self, key: &Bytes, value: Stored<'_>, old: Option<&Version>, version: Version) {
        let meta = &mut self.core.meta;
        let size = version.logical_size(key);
        meta.written_bytes += size;
        meta.dead_bytes += old.map_or(0, |old| old.logical_size(key)) + if version.is_tombstone { size } else { 0 };

        self.escaped.clear();
        push_escaped(&mut self.escaped, key);
        self.escaped.extend_from_slice(&descending(version.revision));
        version.encode_index(&mut self.scratch);
        self.gathered.write.put(Table::Index, &self.escaped[..], &self.scratch[..]);

        let origin = Origin {
            time_ms: self.time_ms,
            user: self.core.auth.name(self.user),
        };
        version.encode_row(key, value, meta.dead_bytes, origin, &mut self.scratch);
        let row: Arc<[u8]> = self.scratch[..].into();
        self.gathered
            .write
            .put(Table::Revision, row_key(version.revision, version.position), row.clone());
        self.gathered.events.push((version.revision, row.clone()));
        self.position += 1;
        if old.is_none() || version.is_tombstone {
            self.gathered.lives.push(Life {
                key: key.clone(),
                begins: !version.is_tombstone,
            });
        }

        match self.changed.entry(key.clone()) {
            btree_map::Entry::Occupied(mut pending) => {
                let pending = pending.get_mut();
                let earlier = (
                    std::mem::replace(&mut pending.version, version),
                    std::mem::replace(&mut pending.row, row),
                );
                pending.earlier.push(earlier);
            }
            btree_map::Entry::Vacant(place) => {
                place.insert(Pending {
                    version,
                    row,
                    earlier: Vec::new(),
                    is_live_in_store: old.is_some(),
                });
            }
        }
    }

    // ---- commands

    fn put(&mut self, put: &Put) -> Result<Success, Stop> {
        let current = self.current(&put.key)?;
        check_conditions(put.conditions.as_ref(), current.as_ref())?;
        if let Some(id) = self.missing_lease(put) {
            return Err(CommandError::LeaseNotFound { id }.into());
        }
        if (put.keep_value || put.keep_lease) && current.is_none() {
            return Err(CommandError::NotFound.into());
        }
        let prev = self.load_if(put.want_prev, current.as_ref())?;
        let lease = self.put_key(put, current.as_ref())?;
        Ok(Success::Put(PutResult {
            created: current.is_none(),
            prev,
            lease,
        }))
    }

    /// Returns the lease that a put requests if it cannot be attached.
    fn missing_lease(&self, put: &Put) -> Option<u64> {
        let is_missing = put.ttl_ms == 0 && put.lease != 0 && !self.core.leases.is_attachable(put.lease);
        is_missing.then_some(put.lease)
    }

    /// Writes the key after all checks. Returns the attached lease.
    fn put_key(&mut self, put: &Put, current: Option<&Current>) -> Result<u64, StateError> {
        let old = current.map(|current| &current.version);
        let lease = if put.keep_lease {
            old.map_or(0, |old| old.lease)
        } else if put.ttl_ms != 0 {
            self.new_lease(put.ttl_ms, true)
        } else {
            put.lease
        };
        let kept = self.load_if(put.keep_value, current)?;
        let value = kept.as_ref().map_or(Stored::of(put), |kept| Stored::plain(&kept.value));
        self.write_key(&put.key, value, old, lease)?;
        Ok(lease)
    }

    fn delete(&mut self, delete: &Delete) -> Result<Success, Stop> {
        let current = self.current(&delete.key)?;
        check_conditions(delete.conditions.as_ref(), current.as_ref())?;
        let current = current.ok_or(CommandError::NotFound)?;
        let prev = self.load_if(delete.want_prev, Some(&current))?;
        self.delete_key(&delete.key, &current.version);
        Ok(Success::Delete(DeleteResult { prev }))
    }

    fn delete_range(&mut self, delete: &DeleteRange) -> Result<Success, Stop> {
        if delete.max_keys != 0 {
            let (keys, max) = (self.keys().count(&delete.span)?, delete.max_keys);
            if keys > max {
                return Err(CommandError::RangeTooLarge { keys, max }.into());
            }
        }
        let keys = self.keys().list(&delete.span, false, usize::MAX)?;
        if delete.want_prev && delete.max_response_bytes != 0 {
            let max = delete.max_response_bytes;
            if keys.iter().map(|(key, current)| response_size(key, &current.version)).sum::<u64>() > max {
                return Err(CommandError::ResponseTooLarge { max }.into());
            }
        }
        let prev = self.load_all_if(delete.want_prev, &keys)?;
        for (n, (key, current)) in keys.iter().enumerate() {
            if mutant!(DeleteLess) && n == 1 {
                continue;
            }
            self.delete_key(key, &current.version);
        }
        Ok(Success::DeleteRange(DeleteRangeResult {
            deleted: keys.len() as u64,
            prev,
        }))
    }

    fn new_lease(&mut self, ttl_ms: u64, is_owned: bool) -> u64 {
        let meta = &mut self.core.meta;
        // Skip IDs that clients have chosen.
        loop {
            meta.last_lease_id += 1;
            if self.core.leases.get(meta.last_lease_id).is_none() {
                break;
            }
        }
        let id = meta.last_lease_id;
        self.grant(id, ttl_ms, is_owned);
        id
    }

    fn grant(&mut self, id: u64, ttl_ms: u64, is_owned: bool) {
        let core = &mut *self.core;
        core.leases.grant(id, ttl_ms, is_owned, self.user);
        if core.meta.feature_level >= level::RECORDED_LEASE_EXPIRY {
            core.leases.set_expiry(id, Some(core.meta.cluster_time_ms.saturating_add(ttl_ms)));
        }
    }

    fn lease_grant(&mut self, grant: &LeaseGrant) -> Result<Success, CommandError> {
        let id = if grant.id == 0 {
            self.new_lease(grant.ttl_ms, false)
        } else if self.core.leases.get(grant.id).is_some() {
            return Err(CommandError::LeaseExists { id: grant.id });
        } else {
            self.grant(grant.id, grant.ttl_ms, false);
            grant.id
        };
        Ok(Success::LeaseGrant(LeaseGrantResult { id, ttl_ms: grant.ttl_ms }))
    }

    /// Deletes a revoked or expired lease and its keys in one revision, or executes one step for a large lease. The leader proposes the
    /// further steps. With `counts_all`, the result includes their keys.
    fn lease_end(&mut self, id: u64, counts_all: bool) -> Result<Success, Stop> {
        let leases = &self.core.leases;
        leases.get(id).ok_or(CommandError::LeaseNotFound { id })?;
        let is_in_steps = self.core.meta.feature_level >= level::STEPWISE_LEASE_DELETION && leases.keys(id).nth(MAX_ATOMIC_KEYS).is_some();
        let step = if is_in_steps { STEP_KEYS } else { usize::MAX };
        let keys: Vec<Bytes> = leases.keys(id).take(step).cloned().collect();
        for key in &keys {
            let current = self.current(key)?.filter(|current| current.version.lease == id);
            let current = current.ok_or_else(|| StateError::Corrupt(format!("lease {id} lists a key that is not attached to it")))?;
            self.delete_key(key, &current.version);
        }
        let left = self.core.leases.keys(id).take(if counts_all { usize::MAX } else { 1 }).count();
        match left {
            0 => self.core.leases.remove(id),
            _ => self.core.leases.keep_for_next_step(id),
        }
        Ok(Success::LeaseRevoke {
            deleted: (keys.len() + if counts_all { left } else { 0 }) as u64,
        })
    }
}

/// Checks the conditions of a PUT or DELETE against the current key.
fn check_conditions(conditions: Option<&Conditions>, current: Option<&Current>) -> Result<(), CommandError> {
    let current = current.map(|current| current.version.revision);
    if conditions.is_none_or(|conditions| hold_at(conditions, current)) || mutant!(IgnoreConditions) {
        Ok(())
    } else {
        Err(CommandError::PreconditionFailed { current })
    }
}
