//! The in-memory part of the state, and the changes that involve several of its tables.

use prost::Message;
use raft::eraftpb::Entry;

use super::auth::{Auth, Moment};
use super::error::StateError;
use super::log::auth_command::{AuthCommand, CallerId};
use super::log::command::{MemberRecord, MemberRole, MembershipChange, Stamp};
use super::log::level::{CLUSTER_SPECIFIC_IDS, COMPLETE_TIME_SAMPLES, CORRECTED_STORE_SIZE, is_whole};
use super::log::outcome::{CommandError, CommandResult, Success};
use super::mvcc::rows;
use super::tables::divergence::{Due, HASH_REPORT_INTERVAL, Reports};
use super::tables::idempotency::IdempotencyTable;
use super::tables::lease::Leases;
use super::tables::member::{self, Members};
use super::tables::meta::MetaRecord;
use super::tables::migrate;
use super::tables::quota::Quotas;
use super::tables::samples::Samples;
use super::tables::session::Sessions;
use crate::kv_store::KvStore;

/// The state except for the two revision tables. Held completely in memory and mirrored in the store.
#[derive(Clone)]
pub(super) struct Core {
    pub(super) meta: MetaRecord,
    pub(super) samples: Samples,
    pub(super) sessions: Sessions,
    pub(super) leases: Leases,
    pub(super) idempotency: IdempotencyTable,
    pub(super) members: Members,
    pub(super) auth: Auth,
    pub(super) reports: Reports,
    pub(super) quotas: Quotas,
    /// The highest feature level that this build understands.
    pub(super) own_level: u32,
    /// The ID of the local member, or 0 if not set.
    pub(super) own_id: u64,
    /// No command is executed once this revision is reached. Only a restore sets it.
    pub(super) last_revision: u64,
    /// The feature level of the table formats, see [`migrate`].
    pub(super) tables: u32,
}

impl Core {
    pub(super) fn load(store: &dyn KvStore, own_level: u32) -> Result<Core, StateError> {
        let meta = MetaRecord::load(store, own_level)?;
        let mut samples = Samples::load(store)?;
        if meta.feature_level < COMPLETE_TIME_SAMPLES {
            samples.fill_gaps(meta.compacted_revision, &|revision| rows::time_of_day(store, revision))?;
        }
        Ok(Core {
            auth: Auth::load(store, meta.since_2.as_ref().and_then(|since_2| since_2.auth))?,
            own_level,
            own_id: 0,
            last_revision: u64::MAX,
            tables: migrate::bring_up_to_date(store, meta.feature_level, migrate::STEPS)?,
            meta,
            samples,
            sessions: Sessions::load(store)?,
            leases: Leases::load(store)?,
            idempotency: IdempotencyTable::load(store)?,
            members: Members::load(store)?,
            reports: Reports::load(store)?,
            quotas: Quotas::load(store)?,
        })
    }

    /// Advances cluster time to an entry's stamp.
    pub(super) fn advance_time(&mut self, entry: &Entry) {
        if let Some(Stamp(stamp_ms)) = Stamp::decode(&entry.context) {
            self.meta.cluster_time_ms = self.meta.cluster_time_ms.max(stamp_ms);
            self.samples.note(self.meta.cluster_time_ms, self.meta.revision);
        }
    }

    /// Returns the result of a command that was executed at the current revision.
    pub(super) fn result(&self, result: Result<Success, CommandError>) -> CommandResult {
        CommandResult {
            revision: self.meta.revision,
            replayed: false,
            result,
        }
    }

    /// Raises the cluster's feature level to the lowest level that a member advertises. The level never decreases.
    pub(super) fn raise_feature_level(&mut self) {
        let level = self.members.common_feature_level();
        if level > self.meta.feature_level {
            self.meta.reach(level);
            if level >= CLUSTER_SPECIFIC_IDS {
                self.meta.use_own_lease_ids();
            }
            if level >= CORRECTED_STORE_SIZE {
                self.meta.correct_size();
            }
        }
    }

    /// Completes the first state of a cluster that inherits data. Several members must have equal states, also with an older release among
    /// them, so they do this at their first start instead.
    pub(super) fn separate_if_single(&mut self) {
        if self.members.present.len() > 1 {
            return;
        }
        self.meta.separate();
        if let Some(auth) = self.meta.since_2.as_ref().and_then(|since_2| since_2.auth) {
            self.auth.meta = auth;
        }
    }

    pub(super) fn forget_tokens(&mut self) {
        self.auth.forget_tokens();
        if let Some(since_2) = &mut self.meta.since_2 {
            since_2.auth = Some(self.auth.meta);
        }
    }

    pub(super) fn change_auth(&mut self, command: &AuthCommand, caller: Option<CallerId>) -> Result<Success, CommandError> {
        let at = Moment {
            now_ms: self.meta.cluster_time_ms,
            revision: self.meta.revision,
            level: self.meta.feature_level,
            caller,
        };
        let was_enabled = self.auth.meta.enabled;
        let changed = self.auth.change(command, at);
        if self.auth.meta.enabled != was_enabled {
            self.auth.note_switch();
        }
        self.meta.since_2.get_or_insert_default().auth = Some(self.auth.meta);
        changed
    }

    /// Fails if the cluster's level exceeds this build's. That happens if a member advertised a level and was rolled back before the entry
    /// was applied. A removed member is exempt: its removal may raise the level while its peers still need it.
    pub(super) fn check_own_level(&self) -> Result<(), StateError> {
        let (level, own) = (self.meta.feature_level, self.own_level);
        if level > own && !self.members.removed.contains(&self.own_id) {
            return Err(StateError::NewerState { level, own });
        }
        Ok(())
    }

    /// Fails if the content decoded from `bytes` needs a higher feature level or has unknown fields.
    pub(super) fn check_known(&self, index: u64, level: u32, content: &impl Message, bytes: &[u8]) -> Result<(), StateError> {
        let own = self.own_level;
        if level > own {
            return Err(StateError::TooNew { index, level, own });
        }
        if !is_whole(content, bytes) {
            return Err(StateError::UnknownFields { index });
        }
        Ok(())
    }

    /// Advances the applied position. Returns the hash report if one is due.
    pub(super) fn pass(&mut self, entry: &Entry) -> Option<Due> {
        (self.meta.applied_index, self.meta.applied_term) = (entry.index, entry.term);
        (entry.index.is_multiple_of(HASH_REPORT_INTERVAL) && !self.meta.witness).then(|| Due {
            index: entry.index,
            hash: self.meta.fingerprint(),
        })
    }

    /// Updates the member table to match the new configuration.
    pub(super) fn change_members(&mut self, change: &MembershipChange) {
        for member in &change.add {
            self.members.insert(member::entering(member, change));
        }
        for id in &change.promote {
            if let Some(member) = self.members.present.get(id).cloned() {
                self.members.insert(MemberRecord {
                    wanted_role: MemberRole::Voter as i32,
                    ..member
                });
            }
        }
        for id in self.members.retain(&self.meta.conf) {
            self.sessions.remove(id);
        }
        self.raise_feature_level();
    }
}
