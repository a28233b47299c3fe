//! Messages that a read or an election does not wait for.

use metcd_core::consensus::Input;
use raft::eraftpb::MessageType;

use crate::harness::{Cluster, ELECTION_TICKS};

#[test]
fn rule_16_the_follower_that_reads_confirms_the_leader_only_if_both_are_a_quorum() {
    for (voters, responses) in [(&[1, 2, 3][..], 1), (&[1, 2, 3, 4], 0), (&[1, 2, 3, 4, 5], 0)] {
        let mut cluster = Cluster::led_by(1, voters);
        cluster.tick(2);
        cluster.drops = Some(MessageType::MsgHeartbeat);
        cluster.member(2).core.step(Input::Read(7));
        cluster.settle();
        assert_eq!(cluster.sent_by(1, MessageType::MsgReadIndexResp).len(), responses, "{voters:?}");
    }
}

#[test]
fn rule_16_a_follower_in_a_later_term_ignores_the_read_index_of_the_deposed_leader() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    cluster.tick(2);
    cluster.isolate(1);
    cluster.member(2).core.step(Input::Read(7));
    let request = cluster.member(2).core.drain().messages.remove(0);
    cluster.member(1).core.step(Input::Message(request));
    let response = cluster.member(1).core.drain().messages.remove(0);
    assert_eq!(response.get_msg_type(), MessageType::MsgReadIndexResp);
    // Without a commit in the new term, the read is still pending.
    cluster.drops = Some(MessageType::MsgAppend);
    cluster.tick(4 * ELECTION_TICKS);
    assert!(cluster.view(2).term > response.term);
    cluster.member(2).core.step(Input::Message(response));
    assert_eq!(cluster.member(2).core.drain().reads, []);
}

#[test]
fn simultaneous_pre_votes_need_one_election() {
    let mut cluster = Cluster::of(&[1, 2, 3]);
    cluster.isolate(1);
    for id in [2, 3] {
        cluster.member(id).core.step(Input::Campaign);
    }
    cluster.settle();
    assert_eq!(cluster.view(3).leader, Some(2));
}

#[test]
fn reads_cause_no_appends_to_a_lagging_follower() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    cluster.isolate(3);
    cluster.member(2).holds_syncs = true;
    cluster.propose(1);
    cluster.sent.clear();
    for token in 0..100 {
        cluster.member(1).core.step(Input::Read(token));
        cluster.settle();
    }
    assert!(cluster.member(1).core.can_begin_read(), "the rounds are confirmed");
    assert_eq!(cluster.sent_by(1, MessageType::MsgAppend).len(), 0);
    cluster.tick(1);
    assert_eq!(
        cluster.sent_by(1, MessageType::MsgAppend).len(),
        1,
        "a heartbeat still finds lost entries"
    );
}

/// While a read is pending, the heartbeats of ticks also have its context.
#[test]
fn paused_follower_gets_one_probe_per_tick_during_reads() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    cluster.isolate(3);
    cluster.drops = Some(MessageType::MsgAppend);
    cluster.member(1).core.step(Input::Unreachable(2));
    cluster.propose(1);
    cluster.sent.clear();
    cluster.member(1).core.step(Input::Read(7));
    let _lost = cluster.member(1).core.drain();
    cluster.tick(1);
    cluster.member(1).core.step(Input::Read(8));
    cluster.settle();
    cluster.propose(1);
    let appends = cluster.sent_by(1, MessageType::MsgAppend);
    assert_eq!(appends.iter().filter(|append| append.to == 2).count(), 1);
}
