//! The member table: current members, removed IDs and validation of membership changes.
//!
//! *Invariants*
//! - A removed ID is stored permanently, including in snapshots, and is never accepted again (rule 25).
//! - A member is in the table exactly while it has a role in the Raft configuration. A member removed by joint consensus remains reachable
//!   until the joint configuration ends, because the outgoing quorum may need it.
//! - A change is validated before it is passed to Raft. A rejection is a deterministic result, identical on all members (rule 24).

use std::collections::BTreeSet;

use imbl::{OrdMap, OrdSet};
use prost::Message;
use raft::eraftpb::{ConfChangeType, ConfChangeV2};

use super::meta::{ConfRecord, MetaRecord};
use crate::kv_store::{KvStore, Table, WriteBatch};
use crate::state::error::StateError;
use crate::state::log::command::{MemberRecord, MemberRole, MemberUpdate, MembershipChange};
use crate::state::log::level::decode_whole;
use crate::state::log::outcome::{CommandError, ConflictCode};
use crate::steps::Steps;

const PRESENT: u8 = 1;
const REMOVED: u8 = 2;

/// The table. Clones share their memory.
#[derive(Debug, Clone, Default)]
pub(in crate::state) struct Members {
    pub(in crate::state) present: OrdMap<u64, MemberRecord>,
    pub(in crate::state) removed: OrdSet<u64>,
    dirty: BTreeSet<u64>,
}

/// Rejects a membership change.
pub(in crate::state) fn conflict(code: ConflictCode, detail: impl Into<String>) -> Result<(), CommandError> {
    let detail = detail.into();
    let steps = Some(Box::new(Steps::of_text(detail.clone())));
    Err(CommandError::Conflict { code, detail, steps })
}

impl Members {
    /// Inserts the initial members of a cluster.
    pub(in crate::state) fn insert_initial(&mut self, members: &[MemberRecord]) {
        members.iter().for_each(|member| self.insert(member.clone()));
    }

    /// Records IDs that an earlier cluster has used, except those of present members.
    pub(in crate::state) fn insert_removed(&mut self, ids: &[u64]) {
        for id in ids.iter().filter(|id| !self.present.contains_key(*id)) {
            self.removed.insert(*id);
            self.dirty.insert(*id);
        }
    }

    pub(in crate::state) fn load(store: &dyn KvStore) -> Result<Members, StateError> {
        let mut members = Members::default();
        super::read_all(store, Table::Member, &mut |key, record| {
            let (kind, id) = key.split_first()?;
            let id = u64::from_be_bytes(id.try_into().ok()?);
            match *kind {
                PRESENT => drop(members.present.insert(id, decode_whole(record)?)),
                REMOVED => drop(members.removed.insert(id)),
                _ => return None,
            }
            Some(())
        })?;
        Ok(members)
    }

    pub(in crate::state) fn insert(&mut self, member: MemberRecord) {
        self.dirty.insert(member.id);
        self.present.insert(member.id, member);
    }

    /// Returns a copy that [`store`](Self::store) writes completely.
    pub(in crate::state) fn unwritten(&self) -> Members {
        Members {
            dirty: self.present.keys().chain(&self.removed).copied().collect(),
            ..self.clone()
        }
    }

    /// Returns the voters that are not witnesses.
    pub(in crate::state) fn with_data(&self, voters: &[u64]) -> Vec<u64> {
        let has_data = |id: &u64| self.present.get(id).is_none_or(|member| !member.witness);
        voters.iter().copied().filter(has_data).collect()
    }

    /// Removes members that are not in the Raft configuration and marks their replacements as complete. Returns the removed IDs.
    pub(in crate::state) fn retain(&mut self, conf: &ConfRecord) -> Vec<u64> {
        let gone: Vec<u64> = self.present.keys().copied().filter(|id| !conf.contains(*id)).collect();
        for id in &gone {
            self.present.remove(id);
            self.removed.insert(*id);
            self.dirty.insert(*id);
        }
        let done: Vec<MemberRecord> = self
            .present
            .values()
            .filter(|member| gone.contains(&member.replaces))
            .cloned()
            .collect();
        for member in done {
            self.insert(MemberRecord { replaces: 0, ..member });
        }
        gone
    }

    /// Returns the highest feature level that all members support, or 0 if a member has not advertised its level.
    pub(in crate::state) fn common_feature_level(&self) -> u32 {
        self.present.values().map(|member| member.feature_level).min().unwrap_or(0)
    }

    /// Whether all members that have already advertised a feature level support `level`.
    pub(in crate::state) fn soon_have(&self, level: u32) -> bool {
        self.present
            .values()
            .all(|member| member.feature_level == 0 || member.feature_level >= level)
    }

    pub(in crate::state) fn update(&mut self, update: &MemberUpdate) -> Result<(), CommandError> {
        let Some(known) = self.present.get(&update.id) else {
            return Err(CommandError::MemberNotFound { id: update.id });
        };
        let mut member = known.clone();
        if let Some(incarnation) = update.incarnation {
            if member.incarnation != 0 && member.incarnation != incarnation {
                let detail = format!(
                    "member {} is bound to another data directory; remove it and join under a new id",
                    update.id
                );
                return conflict(ConflictCode::MemberIdUsed, detail);
            }
            member.incarnation = incarnation;
        }
        if let Some(peer_url) = &update.peer_url {
            self.check_peer_url(update.id, peer_url)?;
            member.peer_url.clone_from(peer_url);
        }
        if let Some(name) = &update.name {
            member.name.clone_from(name);
        }
        if let Some(client_url) = &update.client_url {
            member.client_url.clone_from(client_url);
        }
        if let Some(feature_level) = update.feature_level {
            member.feature_level = feature_level;
        }
        if let Some(wanted_role) = update.wanted_role {
            member.wanted_role = wanted_role;
        }
        member.witness |= update.witness;
        if member != *known {
            self.insert(member);
        }
        Ok(())
    }

    fn check_peer_url(&self, id: u64, peer_url: &str) -> Result<(), CommandError> {
        match self.present.values().find(|other| other.id != id && other.peer_url == peer_url) {
            Some(other) => conflict(
                ConflictCode::MemberExists,
                format!("member {} has the address {peer_url} already", other.id),
            ),
            None => Ok(()),
        }
    }

    /// Validates a membership change against the current configuration and the corresponding Raft change.
    pub(in crate::state) fn check(
        &self,
        meta: &MetaRecord,
        raft_change: &ConfChangeV2,
        change: &MembershipChange,
    ) -> Result<(), CommandError> {
        let conf = &meta.conf;
        if conf.is_joint() {
            return conflict(ConflictCode::ChangeInProgress, "another membership change is in progress");
        }
        for member in &change.add {
            self.check_add(member)?;
            // The URLs on a witness can be outdated. An additional learner is harmless, but a missing member would change its quorum.
            if !meta.witness {
                self.check_peer_url(member.id, &member.peer_url)?;
            }
        }
        for id in &change.promote {
            if !self.present.contains_key(id) {
                return Err(CommandError::MemberNotFound { id: *id });
            }
            if !conf.learners.contains(id) {
                return conflict(ConflictCode::NotALearner, format!("member {id} is not a learner"));
            }
        }
        let mut leaving = change
            .remove
            .iter()
            .copied()
            .chain((change.replaces != 0).then_some(change.replaces));
        if let Some(id) = leaving.find(|id| !self.present.contains_key(id)) {
            return Err(CommandError::MemberNotFound { id });
        }
        check_agreement(raft_change, change)?;
        let keeps_a_voter = conf.voters.iter().any(|id| !change.remove.contains(id)) || !change.promote.is_empty();
        if !keeps_a_voter {
            return conflict(ConflictCode::UnsafeChange, "the cluster would be left without a voter");
        }
        Ok(())
    }

    fn check_add(&self, member: &MemberRecord) -> Result<(), CommandError> {
        if member.id == 0 {
            return conflict(ConflictCode::UnsafeChange, "0 is not a valid member ID");
        }
        if self.removed.contains(&member.id) {
            return conflict(
                ConflictCode::MemberIdUsed,
                format!("id {} was removed once and is never used again", member.id),
            );
        }
        if self.present.contains_key(&member.id) {
            return conflict(ConflictCode::MemberExists, format!("member {} exists already", member.id));
        }
        Ok(())
    }

    /// Adds pending changes to `batch` and returns whether there were any.
    pub(in crate::state) fn store(&mut self, batch: &mut WriteBatch) -> bool {
        let was_dirty = !self.dirty.is_empty();
        while let Some(id) = self.dirty.pop_first() {
            match self.present.get(&id) {
                Some(member) => batch.put(Table::Member, record_key(PRESENT, id), member.encode_to_vec()),
                None => batch.delete(Table::Member, record_key(PRESENT, id)),
            }
            if self.removed.contains(&id) {
                batch.put(Table::Member, record_key(REMOVED, id), Vec::new());
            }
        }
        was_dirty
    }

    /// The record that follows `after`, for snapshots.
    pub(in crate::state) fn record_after(&self, after: Option<&[u8]>) -> Option<(Vec<u8>, Vec<u8>)> {
        // `None`: no id can follow the last one.
        let (kind, from) = match after {
            None => (PRESENT, Some(0)),
            Some(key) => {
                let (kind, id) = key.split_first()?;
                (*kind, u64::from_be_bytes(id.try_into().ok()?).checked_add(1))
            }
        };
        if kind == PRESENT {
            if let Some((id, member)) = from.and_then(|from| self.present.range(from..).next()) {
                return Some((record_key(PRESENT, *id), member.encode_to_vec()));
            }
            if mutant!(SnapshotWithoutRemoved) {
                return None;
            }
            return self.removed.get_min().map(|id| (record_key(REMOVED, *id), Vec::new()));
        }
        self.removed.range(from?..).next().map(|id| (record_key(REMOVED, *id), Vec::new()))
    }
}

fn record_key(kind: u8, id: u64) -> Vec<u8> {
    let mut key = vec![kind];
    key.extend_from_slice(&id.to_be_bytes());
    key
}

/// Checks that the Raft change and the membership change are equivalent and name each ID once.
fn check_agreement(raft_change: &ConfChangeV2, change: &MembershipChange) -> Result<(), CommandError> {
    let sorted = |ids: &mut dyn Iterator<Item = u64>| {
        let mut ids: Vec<u64> = ids.collect();
        ids.sort_unstable();
        ids
    };
    let ids_of = |kind| {
        let changes = raft_change.get_changes().iter().filter(|single| single.get_change_type() == kind);
        sorted(&mut changes.map(|single| single.node_id))
    };
    let entering = sorted(&mut change.add.iter().map(|member| member.id));
    let promoted = sorted(&mut change.promote.iter().copied());
    let removed = sorted(&mut change.remove.iter().copied());
    let is_same = entering == ids_of(ConfChangeType::AddLearnerNode)
        && promoted == ids_of(ConfChangeType::AddNode)
        && removed == ids_of(ConfChangeType::RemoveNode);
    let all: BTreeSet<u64> = entering.iter().chain(&promoted).chain(&removed).copied().collect();
    let is_unique = all.len() == entering.len() + promoted.len() + removed.len();
    let urls: BTreeSet<&str> = change.add.iter().map(|member| member.peer_url.as_str()).collect();
    if !is_same || !is_unique || all.is_empty() || urls.len() != change.add.len() {
        return conflict(ConflictCode::UnsafeChange, "the change contradicts itself");
    }
    Ok(())
}

/// Returns the record of a new member. A replacement is linked to the replaced member and will become a voter.
pub(in crate::state) fn entering(member: &MemberRecord, change: &MembershipChange) -> MemberRecord {
    let mut member = member.clone();
    if change.replaces != 0 {
        member.replaces = change.replaces;
        member.wanted_role = MemberRole::Voter as i32;
    }
    member
}
