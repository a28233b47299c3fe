//! Read access to the state. The handle is cheap to clone, and reads do not block the writer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::quota::dead_bytes_at;
pub use super::range::{RangePage, RangeQuery, TxnRead};
use crate::kv_store::Table;
use crate::resources::history::revision_for;
pub use crate::state::error::ReadError;
use crate::state::error::StateError;
use crate::state::log::LogPosition;
use crate::state::log::auth_command::CallerId;
use crate::state::log::command::{HashReport, Idempotency, MemberRecord};
use crate::state::log::outcome::KeyValue;
use crate::state::mvcc::keyspace::check_memory;
use crate::state::mvcc::kv::{self, AsOf};
use crate::state::mvcc::row::{key_value, missing_row, share};
use crate::state::mvcc::rows::dead_bytes_until;
pub use crate::state::shared::Pin;
use crate::state::shared::StateShared;
use crate::state::tables::divergence::Reports;
pub use crate::state::tables::idempotency::IdempotencyLimit;
use crate::state::tables::idempotency::{SessionWrite, own_key};
pub use crate::state::tables::lease::LeaseInfo;
use crate::state::watch::{WatchFilter, Watcher};

/// Status of an ID in the member table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// The table is empty, because this member has not joined a cluster yet.
    Uninitialized,
    /// A current member.
    Member {
        /// Identifies the member's data directory. 0 if none is registered yet.
        incarnation: u64,
    },
    /// A removed member.
    Removed,
    /// The ID has never been used.
    Unknown,
}

/// A read handle for the state.
#[derive(Clone)]
pub struct StateReader {
    pub(in crate::state) shared: Arc<StateShared>,
    /// A read of this handle that cannot be sent in chunks fails if it needs more memory.
    pub max_selected_bytes: u64,
}

impl std::fmt::Debug for StateReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StateReader")
            .field("applied_index", &self.applied_index())
            .finish_non_exhaustive()
    }
}

impl StateReader {
    /// The current revision.
    pub fn revision(&self) -> u64 {
        self.shared.revision()
    }

    /// The oldest revision that can be read.
    pub fn compacted_revision(&self) -> u64 {
        self.shared.compacted_revision()
    }

    /// Returns the numbers of puts and of deleted keys since the state was opened.
    pub fn applied_changes(&self) -> (u64, u64) {
        (
            self.shared.puts.load(Ordering::Relaxed),
            self.shared.deletes.load(Ordering::Relaxed),
        )
    }

    /// Returns the applied log position.
    pub fn applied(&self) -> LogPosition {
        self.shared.with(|published| LogPosition {
            index: published.meta.applied_index,
            term: published.meta.applied_term,
            conf_state: (*published.conf_state).clone(),
        })
    }

    /// Index of the last applied entry: an atomic load.
    pub fn applied_index(&self) -> u64 {
        self.shared.applied_index.load(Ordering::Acquire)
    }

    /// Returns whether authentication is enabled. Costs one relaxed load.
    pub fn is_auth_enabled(&self) -> bool {
        self.shared.is_auth_enabled.load(Ordering::Relaxed)
    }

    /// Changes with users, roles and tokens. If it is equal before and after a read, the authorization is still valid.
    pub fn auth_stamp(&self) -> u64 {
        self.shared.auth_stamp.load(Ordering::Relaxed)
    }

    /// Waits until authentication is enabled.
    pub async fn wait_auth_enabled(&self) {
        // The sender lives as long as this reader.
        let _ = self.shared.users.subscribe().wait_for(|is_enabled| *is_enabled).await;
    }

    /// Waits until local garbage collection has reached `revision`.
    pub async fn wait_collected(&self, revision: u64) {
        let _ = self.shared.collected.subscribe().wait_for(|known| *known >= revision).await;
    }

    /// Waits until local garbage collection has reached `revision`, or the oldest pinned revision if that is lower.
    pub async fn wait_collected_up_to_pins(&self, revision: u64) {
        self.wait_collected(revision.min(self.shared.garbage_limit())).await;
    }

    /// Returns whether local garbage collection has reached the compacted revision.
    pub fn is_collected(&self) -> bool {
        *self.shared.collected.borrow() >= self.shared.compacted_revision()
    }

    /// Returns once the applied index is at least `index`.
    pub async fn wait_applied(&self, index: u64) {
        if self.applied_index() < index {
            self.shared.wait(|progress| progress.applied_index >= index).await;
        }
    }

    /// Returns once the revision is at least `revision`.
    pub async fn wait_revision(&self, revision: u64) {
        if self.revision() < revision {
            self.shared.wait(|progress| progress.revision >= revision).await;
        }
    }

    /// Reads a key at the given or current revision. Also returns the revision of the read.
    pub fn get(&self, key: &[u8], revision: Option<u64>) -> Result<(u64, Option<KeyValue>), ReadError> {
        let store = &*self.shared.store;
        let mut scratch = Vec::with_capacity(key.len() + 16);
        loop {
            let epoch = self.shared.epoch();
            let at = self.readable_revision(revision)?;
            let read = kv::newest(store, key, at, &mut scratch).and_then(|version| {
                let version = version.filter(|version| !version.is_tombstone);
                let row = version.as_ref().map(|version| kv::row_of(store, version)).transpose()?;
                Ok((version, row.flatten()))
            });
            self.shared.check_epoch(epoch)?;
            let (version, row) = read?;
            // The revision was compacted during the read, so records may be missing. Retry at the new current revision.
            if !self.shared.is_readable(at) {
                match revision {
                    None => continue,
                    Some(_) => return Err(self.compacted()),
                }
            }
            return match (version, row) {
                (None, _) => Ok((at, None)),
                (Some(version), Some(row)) => Ok((at, Some(key_value(version.revision, &share(row))?))),
                (Some(version), None) => Err(missing_row(&version).into()),
            };
        }
    }

    /// The index as of a revision that is pinned.
    pub(in crate::state) fn index(&self, at: u64) -> AsOf<'_> {
        AsOf {
            store: &*self.shared.store,
            at,
            counts: Some(&self.shared.counts),
        }
    }

    fn compacted(&self) -> ReadError {
        ReadError::Compacted {
            compacted_revision: self.compacted_revision(),
        }
    }

    /// Resolves the requested revision and checks that it is available.
    fn readable_revision(&self, wanted: Option<u64>) -> Result<u64, ReadError> {
        let current = self.revision();
        let revision = wanted.unwrap_or(current);
        if revision > current {
            return Err(ReadError::FutureRevision { revision, current });
        }
        if wanted.is_some() && !self.shared.is_readable(revision) {
            return Err(self.compacted());
        }
        Ok(revision)
    }

    /// Pins a revision (`None`: the current one) against compaction.
    pub fn pin(&self, revision: Option<u64>) -> Result<Pin, ReadError> {
        loop {
            let epoch = self.shared.epoch();
            let at = self.readable_revision(revision)?;
            if let Some(pin) = Pin::new(at, &self.shared) {
                return Ok(pin);
            }
            self.shared.check_epoch(epoch)?;
            if revision.is_some() {
                return Err(self.compacted());
            }
        }
    }

    /// Looks up a lease.
    pub fn lease(&self, id: u64) -> Option<LeaseInfo> {
        self.shared.with(|published| published.leases.get(id)).map(|lease| lease.info(id))
    }

    /// Returns the number of leases.
    pub fn lease_count(&self) -> usize {
        self.shared.with(|published| published.leases.len())
    }

    /// Returns all leases, ordered by ID.
    pub fn leases(&self) -> Vec<LeaseInfo> {
        let leases = self.shared.with(|published| published.leases.clone());
        leases.all()
    }

    /// The keys attached to a lease, in byte order.
    pub fn lease_keys(&self, id: u64) -> Result<Vec<bytes::Bytes>, ReadError> {
        let leases = self.shared.with(|published| published.leases.clone());
        Ok(leases.keys(id).cloned().collect())
    }

    /// Returns the memory of the keys of a lease in a response. It stops counting above `max_bytes`.
    pub fn memory_of_lease_keys(&self, id: u64, max_bytes: u64) -> u64 {
        let leases = self.shared.with(|published| published.leases.clone());
        let mut bytes = 0;
        for key in leases.keys(id) {
            // The buffer of the response grows by doubling.
            bytes += 64 + 2 * key.len() as u64;
            if bytes > max_bytes {
                break;
            }
        }
        bytes
    }

    /// Fails if a read of this handle cannot have this much memory.
    pub fn check_memory(&self, bytes: u64) -> Result<(), ReadError> {
        Ok(check_memory(bytes, self.max_selected_bytes)?)
    }

    /// Counts the keys attached to a lease, up to `max`.
    pub fn count_lease_keys(&self, id: u64, max: usize) -> usize {
        let leases = self.shared.with(|published| published.leases.clone());
        leases.keys(id).take(max).count()
    }

    /// Returns the recorded expiry of a lease in cluster time. The leader withdraws it for a lease that is being renewed.
    pub fn lease_expiry(&self, id: u64) -> Option<u64> {
        self.shared.with(|published| published.leases.get(id)?.ends_ms)
    }

    /// Returns all members, ordered by ID.
    pub fn members(&self) -> Vec<MemberRecord> {
        self.shared.with(|published| published.members.present.values().cloned().collect())
    }

    /// Returns the record of a current member.
    pub fn member(&self, id: u64) -> Option<MemberRecord> {
        self.shared.with(|published| published.members.present.get(&id).cloned())
    }

    /// Waits until a condition on the state holds. It is checked again after each applied batch.
    pub async fn wait_until(&self, holds: impl Fn() -> bool) {
        loop {
            let next = self.applied_index() + 1;
            if holds() {
                return;
            }
            self.wait_applied(next).await;
        }
    }

    /// Returns the newest boot ID seen in each member's proposals.
    pub fn boots(&self) -> Arc<BTreeMap<u64, u64>> {
        self.shared.with(|published| published.boots.clone())
    }

    /// Whether this ID belongs to a removed member.
    pub fn is_removed(&self, id: u64) -> bool {
        self.shared.with(|published| published.members.removed.contains(&id))
    }

    /// Returns the IDs of removed members in ascending order.
    pub fn removed(&self) -> Vec<u64> {
        self.shared.with(|published| published.members.removed.iter().copied().collect())
    }

    /// Looks up a sender in the member table. Called for every peer request, so it must be cheap.
    pub fn admission(&self, id: u64) -> Admission {
        self.shared.with(|published| {
            if published.members.present.is_empty() {
                Admission::Uninitialized
            } else if let Some(member) = published.members.present.get(&id) {
                Admission::Member {
                    incarnation: member.incarnation,
                }
            } else if published.members.removed.contains(&id) {
                Admission::Removed
            } else {
                Admission::Unknown
            }
        })
    }

    /// The cluster ID.
    pub fn cluster_id(&self) -> u64 {
        self.shared.with(|published| published.meta.cluster_id)
    }

    /// Cluster time in milliseconds: the highest applied stamp. The leader advances it with its monotonic clock.
    pub fn cluster_time_ms(&self) -> u64 {
        self.shared.with(|published| published.meta.cluster_time_ms)
    }

    /// The cluster's feature level. Commands of a higher level must not be proposed.
    pub fn feature_level(&self) -> u32 {
        self.shared.with(|published| published.meta.feature_level)
    }

    /// Whether all members that have already advertised a feature level support `feature_level`.
    pub fn soon_has(&self, feature_level: u32) -> bool {
        self.shared.with(|published| published.members.soon_have(feature_level))
    }

    /// Logical size of the live keys and history, which `limits.max_store_bytes` limits. It is part of the replicated state.
    ///
    /// Each retained version, including a tombstone, counts as its key and value plus 64 bytes.
    pub fn logical_bytes(&self) -> u64 {
        self.shared.with(|published| published.meta.logical_bytes())
    }

    /// The part of [`logical_bytes`](Self::logical_bytes) that no compaction can delete.
    pub fn live_bytes(&self) -> u64 {
        self.shared
            .with(|published| published.meta.written_bytes.saturating_sub(published.meta.dead_bytes))
    }

    /// The part of [`logical_bytes`](Self::logical_bytes) that a compaction can delete.
    pub fn history_bytes(&self) -> u64 {
        self.shared.with(|published| published.meta.history_bytes())
    }

    /// Returns the compaction that brings [`history_bytes`](Self::history_bytes) within a budget. Reads a logarithmic number of rows.
    pub fn revision_for_history_budget(&self, budget: u64) -> Result<u64, StateError> {
        let (pin, meta) = self.pin_history(|published| published.meta.clone())?;
        let bytes_after = |revision| match revision == meta.compacted_revision {
            // The row of this revision can be deleted.
            true => Ok(meta.history_bytes()),
            false => dead_bytes_until(&*self.shared.store, revision).map(|dead_bytes| meta.dead_bytes.saturating_sub(dead_bytes)),
        };
        let revision = revision_for(budget, (meta.compacted_revision, meta.revision), bytes_after);
        pin.check()?;
        revision
    }

    /// Returns the newest revision that was `age_ms` old at the last applied entry, or 0.
    pub fn recorded_revision_at_age(&self, age_ms: u64) -> u64 {
        let stamp_ms = self.cluster_time_ms().checked_sub(age_ms);
        stamp_ms.and_then(|stamp_ms| self.revision_before(stamp_ms)).unwrap_or(0)
    }

    /// Returns the newest revision sampled at or before cluster time `stamp_ms`, if any. Compacting at this revision retains all history
    /// since that time.
    pub fn revision_before(&self, stamp_ms: u64) -> Option<u64> {
        self.shared.with(|published| published.samples.revision_before(stamp_ms))
    }

    /// Returns the creation time (cluster time in milliseconds) of the oldest idempotency record. Used for eviction.
    pub fn oldest_idempotency_stamp(&self) -> Option<u64> {
        self.shared.with(|published| published.idempotency.oldest_ms)
    }

    /// Whether a response is stored for this `Idempotency-Key`. Store errors yield `false`, because apply will report them.
    pub fn has_stored_result(&self, key: &str, caller: Option<CallerId>) -> bool {
        let records = |key: &str| -> Vec<_> {
            // Authentication may have been enabled or disabled since the first attempt.
            let users: Vec<CallerId> = self.shared.with(|published| match published.auth.meta.enabled {
                true => vec![caller.unwrap_or_default()],
                false => published.record_owners.of(key).collect(),
            });
            let read = |owner| self.shared.store.get(Table::Idempotency, own_key(key, owner).as_bytes()).ok()?;
            users.into_iter().map(Some).chain([None]).filter_map(read).collect()
        };
        if !records(key).is_empty() {
            return true;
        }
        let session = SessionWrite::parse(key, self.feature_level());
        session.is_some_and(|session| records(&session.key).iter().any(|record| session.has_result_in(record)))
    }

    /// Returns the limit that has rejected a new record.
    pub fn idempotency_limit(&self, wanted: &Idempotency) -> IdempotencyLimit {
        let is_session = SessionWrite::parse(&wanted.key, self.feature_level()).is_some();
        self.shared.with(|published| published.idempotency.limit_of(wanted, is_session))
    }

    /// Number of client sessions.
    pub fn idempotency_sessions(&self) -> usize {
        self.shared.with(|published| published.idempotency.sessions)
    }

    /// Encoded size of the idempotency records of plain keys and of sessions.
    pub fn idempotency_bytes(&self) -> u64 {
        self.shared.with(|published| published.idempotency.bytes)
    }

    /// Number of idempotency records of plain keys.
    pub fn idempotency_len(&self) -> usize {
        self.shared.with(|published| published.idempotency.records)
    }

    /// Returns the logical size of the compacted history that only became obsolete after a pinned revision.
    pub fn bytes_retained_by(&self, pin: &Pin) -> u64 {
        if self.compacted_revision() <= pin.revision {
            return 0;
        }
        // The reader of the pin reports a failure of the store.
        let Ok(Some(older_bytes)) = dead_bytes_at(self, pin.revision) else {
            return 0;
        };
        self.compacted_bytes().saturating_sub(older_bytes)
    }

    /// Returns the logical size of all history that was ever compacted.
    pub fn compacted_bytes(&self) -> u64 {
        self.shared.with(|published| published.meta.forgotten_bytes)
    }

    /// Returns the number of records that requests, apply and background work have read from the store.
    pub fn records_read(&self) -> u64 {
        self.shared.monitor.records_read()
    }

    /// Whether the engine has reported corruption or an I/O error to a reader.
    pub fn has_failed_read(&self) -> bool {
        self.shared.monitor.has_failed()
    }

    /// Returns the reason for a quarantine if this member's state differs from the majority.
    pub fn divergence(&self, own_id: u64) -> Option<String> {
        self.judge_reports(|reports, voters| reports.divergence(own_id, voters))
    }

    /// Returns the reason for rejecting all writes if the members' states differ and no majority agrees.
    pub fn disagreement(&self) -> Option<String> {
        self.judge_reports(Reports::disagreement)
    }

    /// Calls `judge` with the voters that report hashes, if any reports conflict.
    fn judge_reports(&self, judge: impl FnOnce(&Reports, &[u64]) -> Option<String>) -> Option<String> {
        self.shared.with(|published| {
            let voters = || published.members.with_data(&published.conf_state.voters);
            published.reports.has_conflict().then(|| judge(&published.reports, &voters()))?
        })
    }

    /// Whether this report must still be proposed: it is not applied yet, and its index is still tracked.
    pub fn lacks_hash_report(&self, report: &HashReport) -> bool {
        self.shared.with(|published| published.reports.lacks(report.member, report.index))
    }

    /// Returns `false` only if no watch, long poll or lock waits for a change. It does not wait for the writer.
    pub(crate) fn may_have_watches(&self) -> bool {
        self.shared.hub.try_lock().is_none_or(|hub| hub.has_watchers())
    }

    /// Opens a watch that delivers all revisions after `after_revision`. Can fail with `Compacted` or `FutureRevision`.
    pub fn watch(&self, filter: WatchFilter, after_revision: u64) -> Result<Watcher, ReadError> {
        let current = self.revision();
        if after_revision > current {
            return Err(ReadError::FutureRevision {
                revision: after_revision,
                current,
            });
        }
        self.watch_ahead(filter, after_revision)
    }

    /// Like [`watch`](Self::watch), but accepts a future revision and delivers no events until then.
    pub fn watch_ahead(&self, filter: WatchFilter, after_revision: u64) -> Result<Watcher, ReadError> {
        Watcher::open(self.shared.clone(), filter, after_revision)
    }
}
