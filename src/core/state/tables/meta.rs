//! The meta record, which is written with every batch.

use prost::Message;
use raft::eraftpb::ConfState;

use crate::kv_store::{KvStore, Table, WriteBatch};
use crate::state::auth::AuthMeta;
use crate::state::error::StateError;
use crate::state::log::command::{MemberRecord, MemberRole};
use crate::state::log::level::{EXTENDED_META_RECORD, FIRST, decode_whole};

/// The range of assigned lease IDs. The client has the same constant, with its reasons.
pub const ASSIGNED_LEASE_IDS: std::ops::Range<u64> = 1_000_000_000_000..100_000_000_000_000;

/// Key of [`MetaRecord`] in [`Table::Meta`].
pub(in crate::state) const META_KEY: &[u8] = b"state";

/// The number of IDs after [`MetaRecord::id_base`] that count as the cluster's own.
const ID_BLOCK: u64 = 1_000_000_000_000;

/// The scalar fields of the replicated state.
///
/// Members of different releases compare the whole record ([`fingerprint`](Self::fingerprint)). The fields of a feature level are therefore
/// in a separate message, which is absent until [`reach`](Self::reach) creates it.
#[derive(Clone, PartialEq, prost::Message)]
pub(in crate::state) struct MetaRecord {
    /// The feature level of the state. Every release reads this tag first and rejects a level above its own.
    #[prost(uint32, tag = "1")]
    format: u32,
    #[prost(uint64, tag = "2")]
    pub(in crate::state) applied_index: u64,
    #[prost(uint64, tag = "3")]
    pub(in crate::state) applied_term: u64,
    #[prost(message, required, tag = "4")]
    pub(in crate::state) conf: ConfRecord,
    #[prost(uint64, tag = "5")]
    pub(in crate::state) cluster_id: u64,
    /// The current revision.
    #[prost(uint64, tag = "6")]
    pub(in crate::state) revision: u64,
    #[prost(uint64, tag = "7")]
    pub(in crate::state) compacted_revision: u64,
    /// The highest stamp applied.
    #[prost(uint64, tag = "8")]
    pub(in crate::state) cluster_time_ms: u64,
    /// The last assigned lease ID.
    #[prost(uint64, tag = "9")]
    pub(in crate::state) last_lease_id: u64,
    /// Logical size of all versions ever written.
    #[prost(uint64, tag = "10")]
    pub(in crate::state) written_bytes: u64,
    /// Logical size of the versions that compaction can delete, see `Row::dead_bytes`.
    #[prost(uint64, tag = "11")]
    pub(in crate::state) dead_bytes: u64,
    /// Logical size of the compacted versions.
    #[prost(uint64, tag = "12")]
    pub(in crate::state) forgotten_bytes: u64,
    /// The state hash, two halves of a `u128`.
    #[prost(fixed64, tag = "13")]
    pub(in crate::state) hash_high: u64,
    #[prost(fixed64, tag = "14")]
    pub(in crate::state) hash_low: u64,
    /// The cluster's feature level. Never decreases.
    #[prost(uint32, tag = "15")]
    pub(in crate::state) feature_level: u32,
    #[prost(message, optional, tag = "16")]
    pub(in crate::state) since_2: Option<Since2>,
    /// This is the state of a witness, which is never compared with other states.
    #[prost(bool, tag = "17")]
    pub(in crate::state) witness: bool,
}

/// The fields of [`MetaRecord`] that feature level 2 added.
#[derive(Clone, PartialEq, prost::Message)]
pub(in crate::state) struct Since2 {
    /// The events of the compacted revision, including deletions, are retained. True after a compaction at this level. See
    /// [`MetaRecord::oldest_changes`].
    #[prost(bool, tag = "1")]
    pub(in crate::state) keeps_compacted: bool,
    /// Absent before the first change of users, roles or tokens.
    #[prost(message, optional, tag = "2")]
    pub(in crate::state) auth: Option<AuthMeta>,
}

impl MetaRecord {
    /// Returns the record of an empty store.
    pub(in crate::state) fn initial() -> MetaRecord {
        MetaRecord {
            format: FIRST,
            revision: 1,
            feature_level: FIRST,
            ..MetaRecord::default()
        }
    }

    /// `own`: the highest level that this build understands.
    pub(in crate::state) fn load(store: &dyn KvStore, own: u32) -> Result<MetaRecord, StateError> {
        let Some(record) = store.get(Table::Meta, META_KEY)? else {
            return Ok(MetaRecord::initial());
        };
        let corrupted = |why: &str| StateError::Corrupt(format!("the state's meta record {why}"));
        // The other fields of a newer record may not be decodable.
        let LevelRecord { format: level } = LevelRecord::decode(&record[..]).map_err(|error| corrupted(&error.to_string()))?;
        if level > own {
            return Err(StateError::NewerState { level, own });
        }
        decode_whole(&record).ok_or_else(|| corrupted("cannot be decoded or has unknown fields"))
    }

    /// Returns the fields that a witness stores.
    pub(in crate::state) fn for_witness(&self) -> MetaRecord {
        let mut meta = MetaRecord {
            applied_index: self.applied_index,
            applied_term: self.applied_term,
            conf: self.conf.clone(),
            cluster_id: self.cluster_id,
            cluster_time_ms: self.cluster_time_ms,
            witness: true,
            ..MetaRecord::initial()
        };
        meta.reach(self.feature_level);
        meta
    }

    /// Sets the cluster's feature level.
    pub(in crate::state) fn reach(&mut self, level: u32) {
        (self.format, self.feature_level) = (level, level);
        if level >= EXTENDED_META_RECORD {
            self.since_2.get_or_insert_default();
        }
    }

    /// Returns the logical size of the versions that a compaction would delete.
    pub(in crate::state) fn history_bytes(&self) -> u64 {
        self.dead_bytes.saturating_sub(self.forgotten_bytes)
    }

    /// Returns the number from which this cluster counts its lease IDs, and after a restore its token IDs. It is as random as the cluster ID.
    pub(in crate::state) fn id_base(&self) -> u64 {
        let bases = ASSIGNED_LEASE_IDS.end - ID_BLOCK - ASSIGNED_LEASE_IDS.start;
        ASSIGNED_LEASE_IDS.start + xxhash_rust::xxh3::xxh3_64(&self.cluster_id.to_be_bytes()) % bases
    }

    /// Moves the counter of lease IDs to [`id_base`](Self::id_base), unless this cluster has already done so. Clients outlive a cluster, and
    /// would renew, use and revoke the lease of another client if its ID were repeated.
    pub(in crate::state) fn use_own_lease_ids(&mut self) {
        let base = self.id_base();
        if !self.witness && !(base..base + ID_BLOCK).contains(&self.last_lease_id) {
            self.last_lease_id = base;
        }
    }

    /// Corrects the size of a store without history. A restore of an earlier release takes it from a row that can be compacted.
    pub(in crate::state) fn correct_size(&mut self) {
        if self.compacted_revision == self.revision {
            self.forgotten_bytes = self.dead_bytes;
        }
    }

    /// Separates the counters of a new cluster from those of its predecessor, which kept counting after the backup. The cluster ID and the
    /// first revision must be final.
    pub(in crate::state) fn separate(&mut self) {
        self.last_lease_id = 0;
        self.use_own_lease_ids();
        self.correct_size();
        let base = self.id_base();
        let Some(auth) = self.since_2.as_mut().and_then(|since_2| since_2.auth.as_mut()) else {
            return;
        };
        auth.move_token_ids(base);
        // A cluster that continues the history also continues its revisions.
        if self.compacted_revision == self.revision {
            auth.raise_revision(self.revision);
        }
    }

    /// Returns the oldest revision at which a watch can start.
    pub(in crate::state) fn oldest_changes(&self) -> u64 {
        let keeps_compacted = self.since_2.as_ref().is_some_and(|since_2| since_2.keeps_compacted);
        self.compacted_revision + u64::from(!keeps_compacted)
    }

    /// Records a compaction. `has_changes` means that all events of `revision` are retained.
    pub(in crate::state) fn compact(&mut self, revision: u64, has_changes: bool) {
        self.compacted_revision = revision;
        if let Some(since_2) = &mut self.since_2 {
            since_2.keeps_compacted = has_changes;
        }
    }

    pub(in crate::state) fn store(&self, batch: &mut WriteBatch) {
        batch.put(Table::Meta, META_KEY, self.encode_to_vec());
    }

    pub(in crate::state) fn hash(&self) -> u128 {
        u128::from(self.hash_high) << 64 | u128::from(self.hash_low)
    }

    pub(in crate::state) fn set_hash(&mut self, hash: u128) {
        self.hash_high = (hash >> 64) as u64;
        self.hash_low = hash as u64;
    }

    /// See [`StateReader::logical_bytes`](crate::state::read::reader::StateReader::logical_bytes).
    pub(in crate::state) fn logical_bytes(&self) -> u64 {
        self.written_bytes.saturating_sub(self.forgotten_bytes)
    }

    /// Returns the digest that members compare. It must be equal at equal applied indexes.
    pub(in crate::state) fn fingerprint(&self) -> u128 {
        xxhash_rust::xxh3::xxh3_128(&self.encode_to_vec())
    }
}

/// The first field of [`MetaRecord`], which is stable across releases.
#[derive(Clone, PartialEq, prost::Message)]
struct LevelRecord {
    #[prost(uint32, tag = "1")]
    format: u32,
}

/// Raft's `ConfState` with sorted IDs, so that equal configurations have equal encodings.
#[derive(Clone, PartialEq, prost::Message)]
pub(in crate::state) struct ConfRecord {
    #[prost(uint64, repeated, tag = "1")]
    pub(in crate::state) voters: Vec<u64>,
    #[prost(uint64, repeated, tag = "2")]
    pub(in crate::state) learners: Vec<u64>,
    #[prost(uint64, repeated, tag = "3")]
    pub(in crate::state) voters_outgoing: Vec<u64>,
    #[prost(uint64, repeated, tag = "4")]
    pub(in crate::state) learners_next: Vec<u64>,
    #[prost(bool, tag = "5")]
    pub(in crate::state) auto_leave: bool,
}

impl ConfRecord {
    /// Returns the configuration of a new cluster, in which all `members` have their target roles.
    pub(in crate::state) fn of_members(members: &[MemberRecord]) -> Result<ConfRecord, StateError> {
        let mut ids: Vec<u64> = members.iter().map(|member| member.id).collect();
        ids.sort_unstable();
        ids.dedup();
        let is_learner = |id: &u64| (members.iter()).any(|member| member.id == *id && member.wanted_role() == MemberRole::Learner);
        let (learners, voters): (Vec<u64>, Vec<u64>) = ids.iter().copied().partition(is_learner);
        if ids.len() != members.len() || ids.contains(&0) || voters.is_empty() {
            return Err(StateError::Corrupt("initial members need unique, nonzero IDs".into()));
        }
        Ok(ConfRecord {
            voters,
            learners,
            ..ConfRecord::default()
        })
    }

    pub(in crate::state) fn is_joint(&self) -> bool {
        !self.voters_outgoing.is_empty()
    }

    /// Returns whether the configuration contains `id` in any role.
    pub(in crate::state) fn contains(&self, id: u64) -> bool {
        [&self.voters, &self.learners, &self.voters_outgoing, &self.learners_next]
            .iter()
            .any(|ids| ids.contains(&id))
    }
}

impl From<&ConfState> for ConfRecord {
    fn from(conf: &ConfState) -> ConfRecord {
        let sorted = |ids: &[u64]| {
            let mut ids = ids.to_vec();
            ids.sort_unstable();
            ids
        };
        ConfRecord {
            voters: sorted(&conf.voters),
            learners: sorted(&conf.learners),
            voters_outgoing: sorted(&conf.voters_outgoing),
            learners_next: sorted(&conf.learners_next),
            auto_leave: conf.auto_leave,
        }
    }
}

impl From<&ConfRecord> for ConfState {
    fn from(record: &ConfRecord) -> ConfState {
        let mut conf = ConfState::default();
        conf.set_voters(record.voters.clone());
        conf.set_learners(record.learners.clone());
        conf.set_voters_outgoing(record.voters_outgoing.clone());
        conf.set_learners_next(record.learners_next.clone());
        conf.set_auto_leave(record.auto_leave);
        conf
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv_store::MemoryStore;

    #[test]
    fn fields_of_a_level_are_absent_until_the_cluster_reaches_it() {
        // The empty state as the first release encodes it.
        let first = b"\x08\x01\x22\x00\x30\x01\x78\x01";
        let mut meta = MetaRecord::initial();
        assert_eq!(meta.encode_to_vec(), first);
        assert_eq!(meta.fingerprint(), xxhash_rust::xxh3::xxh3_128(first));
        meta.reach(2);
        let with_it = meta.fingerprint();
        meta.compact(0, true);
        assert_ne!(meta.fingerprint(), with_it);
    }

    #[test]
    fn state_of_a_newer_level_is_rejected() {
        let store = MemoryStore::new();
        let mut meta = MetaRecord::initial();
        for level in [1, 2] {
            meta.reach(level);
            let mut batch = WriteBatch::default();
            meta.store(&mut batch);
            store.write(batch).unwrap();
            assert_eq!(MetaRecord::load(&store, 2).unwrap(), meta);
        }
        let failed = MetaRecord::load(&store, 1).unwrap_err();
        assert!(matches!(failed, StateError::NewerState { level: 2, own: 1 }), "{failed}");
    }
}
