//! A member must not start an election until a received snapshot is durable and applied. raft-rs 0.7 scans unapplied committed entries for
//! configuration changes and panics if a snapshot has replaced them. Regression tests for simulation seed 2551, in which a full disk kept
//! the snapshot from becoming durable.

use metcd_core::consensus::{Consensus, Effects, Input};
use metcd_core::wal::LogStart;
use raft::eraftpb::{ConfState, Message, MessageType};

use crate::harness::{ELECTION_TICKS, bootstrap_disk, bootstrapped, options, start};

const SNAPSHOT: LogStart = LogStart { index: 50, term: 5 };

fn conf() -> ConfState {
    ConfState::from((vec![1, 2, 3], Vec::new()))
}

fn from_leader(kind: MessageType) -> Message {
    let mut message = Message::default();
    message.set_msg_type(kind);
    (message.from, message.to, message.term) = (1, 3, SNAPSHOT.term);
    message
}

/// Sends a snapshot to member 3. Returns the member and the number of the batch to persist.
fn sent_a_snapshot() -> (Consensus, u64) {
    let mut core = start(options(3, 1), &bootstrap_disk(), bootstrapped(conf())).expect("starts");
    let mut message = from_leader(MessageType::MsgSnapshot);
    let metadata = message.mut_snapshot().mut_metadata();
    (metadata.index, metadata.term) = (SNAPSHOT.index, SNAPSHOT.term);
    metadata.set_conf_state(conf());
    core.step(Input::Message(message));
    let Effects { persist, .. } = core.drain();
    let unit = persist.iter().find(|unit| unit.snapshot.is_some()).expect("a snapshot to write");
    assert_eq!(unit.snapshot, Some(SNAPSHOT));
    let number = unit.number;
    (core, number)
}

/// Whether the member requests votes within five election timeouts.
fn campaigns(core: &mut Consensus) -> bool {
    (0..5 * ELECTION_TICKS).any(|_| {
        core.step(Input::Tick);
        let asks = |message: &Message| message.get_msg_type() == MessageType::MsgRequestPreVote;
        core.drain().messages.iter().any(asks)
    })
}

fn applied(core: &mut Consensus) {
    core.step(Input::Applied {
        index: SNAPSHOT.index,
        cluster_time_ms: 0,
        settled: Vec::new(),
    });
}

#[test]
fn no_election_before_the_snapshot_is_durable_and_applied() {
    let (mut core, number) = sent_a_snapshot();
    assert!(!campaigns(&mut core), "the snapshot is neither applied nor durable");
    applied(&mut core);
    assert!(!campaigns(&mut core), "the snapshot is applied but not durable");
    core.step(Input::Persisted(number));
    assert!(campaigns(&mut core), "the installation is complete and the leader is silent");
}

#[test]
fn leadership_transfer_is_ignored_during_installation() {
    let (mut core, number) = sent_a_snapshot();
    core.step(Input::Message(from_leader(MessageType::MsgTimeoutNow)));
    core.drain();
    applied(&mut core);
    core.step(Input::Persisted(number));
    core.drain();
    core.step(Input::Message(from_leader(MessageType::MsgTimeoutNow)));
    let asks = |message: &Message| message.get_msg_type() == MessageType::MsgRequestVote;
    let persist = core.drain().persist;
    core.step(Input::Persisted(persist.last().expect("its vote for itself").number));
    assert!(core.drain().messages.iter().any(asks));
}
