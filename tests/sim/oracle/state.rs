//! Checks determinism: the state at an applied index is equal on all members and across restarts (rules 12 and 13).

use std::collections::BTreeMap;

use metcd_core::state::StateReader;

#[derive(Default)]
pub struct StateOracle {
    /// For each applied index, the first member that reached it and its state summary.
    seen: BTreeMap<u64, (u64, Summary)>,
    /// For each applied index, the first member or witness that reached it and its voters.
    voters: BTreeMap<u64, (u64, [Vec<u64>; 2])>,
    fault: Option<String>,
    pub compared: u64,
    /// Highest observed feature level.
    pub feature_level: u32,
}

/// The parts of the state that are cheap to compare.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Summary {
    revision: u64,
    hash: u128,
    compacted: u64,
    cluster_time_ms: u64,
    logical_bytes: u64,
    idempotency: (usize, Option<u64>),
    feature_level: u32,
    auth: (bool, u64),
    leases: u64,
    members: u64,
    voters: Vec<u64>,
}

impl StateOracle {
    pub fn take_fault(&mut self) -> Option<String> {
        self.fault.take()
    }

    /// Checks that a witness stores no data and has the same voters as its peers.
    pub fn note_witness(&mut self, node: u64, applied_index: u64, reader: &StateReader) {
        if reader.logical_bytes() > 0 || reader.lease_count() > 0 || reader.idempotency_len() > 0 || reader.is_auth_enabled() {
            self.fault = Some(format!("the witness n{node} stores data at applied index {applied_index}"));
        }
        self.note_voters(node, applied_index, reader);
    }

    fn note_voters(&mut self, node: u64, applied_index: u64, reader: &StateReader) {
        let conf = reader.applied().conf_state;
        let voters = [conf.voters, conf.voters_outgoing];
        let (first_node, first) = self.voters.entry(applied_index).or_insert_with(|| (node, voters.clone()));
        if *first != voters {
            self.fault = Some(format!(
                "the voters of n{node} and n{first_node} differ at applied index {applied_index}: {voters:?} and {first:?}"
            ));
        }
    }

    pub fn note(&mut self, node: u64, applied_index: u64, reader: &StateReader) {
        self.note_voters(node, applied_index, reader);
        let (revision, hash) = match reader.hash(None) {
            Ok(found) => found,
            Err(error) => return self.fault = Some(format!("n{node} cannot compute its hash: {error}")),
        };
        self.feature_level = self.feature_level.max(reader.feature_level());
        let conf = reader.applied().conf_state;
        let summary = Summary {
            revision,
            hash,
            compacted: reader.compacted_revision(),
            cluster_time_ms: reader.cluster_time_ms(),
            logical_bytes: reader.logical_bytes(),
            idempotency: (reader.idempotency_len(), reader.oldest_idempotency_stamp()),
            feature_level: reader.feature_level(),
            auth: reader.auth(),
            leases: reader.leases().iter().fold(0, |sum, lease| sum ^ (lease.id << 32 | lease.ttl_ms)),
            members: reader.members().iter().fold(reader.removed().iter().sum(), |sum, member| {
                let parts = [
                    member.id,
                    member.incarnation,
                    member.wanted_role as u64,
                    member.replaces,
                    u64::from(member.feature_level),
                ];
                parts.iter().fold(sum, |sum: u64, part| sum.wrapping_mul(0x0100_0000_01b3) ^ part)
            }),
            voters: conf
                .voters
                .iter()
                .chain(&conf.voters_outgoing)
                .chain(&conf.learners)
                .copied()
                .collect(),
        };
        let (first_node, first) = self.seen.entry(applied_index).or_insert_with(|| (node, summary.clone()));
        if *first_node != node {
            self.compared += 1;
        }
        if *first != summary {
            self.fault = Some(format!(
                "the states of n{node} and n{first_node} differ at applied index {applied_index}:\n  {summary:?}\n  {first:?}"
            ));
        }
    }
}
