//! Reads the facts about leases from an entry that the leader has appended. The decoder skips all other fields.

use std::collections::BTreeMap;

use prost::Message as _;
use raft::eraftpb::{Entry, EntryType};

use crate::consensus::LogIndex;
use crate::state::command::{LeaseExpire, LeaseGrant, LeaseRevoke};

/// The lease IDs that unapplied entries name, each with the last index of such an entry.
#[derive(Debug, Default)]
pub(super) struct Unapplied {
    grants: BTreeMap<u64, LogIndex>,
    /// Revocations and expiries.
    removals: BTreeMap<u64, LogIndex>,
}

impl Unapplied {
    pub(super) fn note(&mut self, payload: &Payload, index: LogIndex) {
        let Some(commands) = &payload.commands else { return };
        let chosen = commands.grants.iter().filter(|grant| grant.id != 0);
        self.grants.extend(chosen.map(|grant| (grant.id, index)));
        self.removals
            .extend(commands.revocations.iter().map(|revocation| (revocation.id, index)));
        self.removals.extend(commands.expiries.iter().map(|expiry| (expiry.id, index)));
    }

    pub(super) fn forget(&mut self, applied_index: LogIndex) {
        self.grants.retain(|_, index| *index > applied_index);
        self.removals.retain(|_, index| *index > applied_index);
    }

    pub(super) fn has_grant(&self, id: u64) -> bool {
        self.grants.contains_key(&id)
    }

    pub(super) fn has_removal(&self, id: u64) -> bool {
        self.removals.contains_key(&id)
    }
}

/// A subset of the fields of `EntryPayload`.
#[derive(prost::Message)]
pub(super) struct Payload {
    #[prost(uint64, tag = "2")]
    member: u64,
    #[prost(uint64, tag = "3")]
    boot: u64,
    /// Protobuf merges the elements of a repeated field if the field is declared as a single message.
    #[prost(message, optional, tag = "5")]
    commands: Option<MergedCommands>,
}

#[derive(prost::Message)]
struct MergedCommands {
    #[prost(uint64, repeated, tag = "1")]
    seqs: Vec<u64>,
    #[prost(message, repeated, tag = "14")]
    grants: Vec<LeaseGrant>,
    #[prost(message, repeated, tag = "15")]
    revocations: Vec<LeaseRevoke>,
    #[prost(message, repeated, tag = "16")]
    expiries: Vec<LeaseExpire>,
}

impl Payload {
    /// An entry that cannot be decoded has no commands. The state machine reports it.
    pub(super) fn of(entry: &Entry) -> Payload {
        if entry.get_entry_type() != EntryType::EntryNormal {
            return Payload::default();
        }
        Payload::decode(&entry.data[..]).unwrap_or_default()
    }

    /// Returns the sequence numbers of the commands that a process has proposed.
    pub(super) fn proposals_of(&self, member: u64, boot: u64) -> &[u64] {
        match &self.commands {
            Some(commands) if self.member == member && self.boot == boot => &commands.seqs,
            Some(_) | None => &[],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::command::{Body, Command, EntryPayload, Put};

    #[test]
    fn payload_has_the_proposals_and_the_named_leases() {
        let bodies = [
            Body::LeaseRevoke(LeaseRevoke { id: 7 }),
            Body::Put(Put::default()),
            Body::LeaseGrant(LeaseGrant { ttl_ms: 1, id: 8 }),
            Body::LeaseGrant(LeaseGrant { ttl_ms: 1, id: 0 }),
            Body::LeaseExpire(LeaseExpire { id: 9, term: 1 }),
        ];
        let command = |(seq, body)| Command {
            seq,
            body: Some(body),
            ..Command::default()
        };
        let payload = EntryPayload {
            member: 2,
            boot: 3,
            commands: (11..).zip(bodies).map(command).collect(),
            ..EntryPayload::default()
        };
        let payload = Payload::of(&Entry {
            data: payload.encode_to_vec().into(),
            ..Entry::default()
        });
        assert_eq!(payload.proposals_of(2, 3), [11, 12, 13, 14, 15]);
        assert!(payload.proposals_of(2, 4).is_empty());
        let mut unapplied = Unapplied::default();
        unapplied.note(&payload, 5);
        assert_eq!(unapplied.grants, [(8, 5)].into());
        assert_eq!(unapplied.removals, [(7, 5), (9, 5)].into());
    }
}
