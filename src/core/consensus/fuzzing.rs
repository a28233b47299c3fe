//! Fuzzing entry point, see `metcd_server::fuzzing`. Member 2 of a three-member cluster steps arbitrary messages that passed the
//! transport's validation. Entries are persisted and applied immediately.

#![cfg(any(test, feature = "fuzzing", debug_assertions))]

use protobuf::Message as _;
use raft::eraftpb::{ConfChangeV2, ConfState, Entry, EntryType, HardState, Message, MessageType};

use super::{Consensus, Input, LogImage, Options};
use crate::state::LogPosition;
use crate::wal::{LogStart, Recovered};

/// ID of the member under test.
pub const OWN: u64 = 2;
/// IDs of the senders.
pub const PEERS: [u64; 2] = [1, 3];

/// Makes the member a follower, candidate or leader according to `role`, then steps all messages.
pub fn step_all(role: u8, messages: Vec<Message>) {
    let Some((mut member, mut next)) = member_in(role % 3) else {
        return;
    };
    for message in messages {
        member.step(Input::Message(message));
        member.step(Input::Tick);
        persist_and_apply(&mut member, &mut next);
    }
}

/// Returns a follower (0), a candidate (1) or a leader (2), and the next index to apply.
pub(super) fn member_in(role: u8) -> Option<(Consensus, u64)> {
    let mut member = initial_member()?;
    let mut next = 2;
    if role >= 1 {
        member.step(Input::Campaign);
        persist_and_apply(&mut member, &mut next);
    }
    if role == 2 {
        for kind in [MessageType::MsgRequestPreVoteResponse, MessageType::MsgRequestVoteResponse] {
            // A pre-vote carries the next term.
            let (term, _) = member.leadership();
            let pre_vote = u64::from(kind == MessageType::MsgRequestPreVoteResponse);
            member.step(Input::Message(message(kind, term + pre_vote)));
            persist_and_apply(&mut member, &mut next);
        }
        assert!(member.is_leader(), "the votes of a majority make a leader");
    }
    Some((member, next))
}

pub(super) fn message(kind: MessageType, term: u64) -> Message {
    let mut message = Message {
        from: PEERS[0],
        to: OWN,
        term,
        ..Message::default()
    };
    message.set_msg_type(kind);
    message
}

/// Creates an initial member of a three-member cluster, with the bootstrap snapshot and an empty log.
pub(super) fn initial_member() -> Option<Consensus> {
    let options = Options {
        id: OWN,
        boot: 1,
        heartbeat_ticks: 2,
        election_ticks: 10,
        max_inflight: 8,
        max_message_bytes: 1 << 20,
        seed: 1,
        witness: false,
        linger_ticks: 100,
        max_unapplied_bytes: 64 << 20,
        batch_delay_ms: 0,
    };
    bootstrapped(options, ConfState::from((vec![PEERS[0], OWN, PEERS[1]], vec![])))
}

/// Starts a member with the bootstrap snapshot of `conf_state` and an empty log.
pub(crate) fn bootstrapped(options: Options, conf_state: ConfState) -> Option<Consensus> {
    let start = LogStart { index: 1, term: 1 };
    let hard_state = HardState {
        term: 1,
        commit: 1,
        ..HardState::default()
    };
    let image = LogImage {
        recovered: Recovered {
            hard_state,
            start,
            last_index: 1,
        },
        ..LogImage::default()
    };
    let applied = LogPosition {
        index: 1,
        term: 1,
        conf_state,
    };
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    Consensus::start(options, image, applied, 0, &logger).ok()
}

/// Persists and applies all pending entries. `next` is the next index to apply.
fn persist_and_apply(member: &mut Consensus, next: &mut u64) {
    loop {
        let effects = member.drain();
        if effects.persist.is_empty() && effects.apply.is_empty() {
            return;
        }
        for unit in effects.persist {
            member.step(Input::Persisted(unit.number));
        }
        for entry in effects.apply {
            assert_eq!(entry.index, *next, "entries are applied in order");
            *next += 1;
            apply(member, &entry);
        }
    }
}

fn apply(member: &mut Consensus, entry: &Entry) {
    if entry.get_entry_type() != EntryType::EntryNormal
        && let Ok(change) = ConfChangeV2::parse_from_bytes(&entry.data)
    {
        // In production, the state machine validates the change first, and an error here terminates the process.
        let _ = member.apply_conf_change(&change);
    }
    member.step(Input::Applied {
        index: entry.index,
        cluster_time_ms: 0,
        settled: Vec::new(),
    });
}
