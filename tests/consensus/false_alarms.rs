//! Late and repeated messages of correct peers are not rejected, and a member that has recovered is ready.

use metcd_core::consensus::{Input, Stall};
use raft::eraftpb::{Message, MessageType};

use crate::harness::{Cluster, ELECTION_TICKS};

fn last_sent(cluster: &Cluster, from: u64, to: u64, kind: MessageType) -> Message {
    let mut sent = cluster.sent_by(from, kind).into_iter();
    sent.rfind(|message| message.to == to).unwrap().clone()
}

#[test]
fn repeated_append_in_one_ready_is_no_contradiction() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    cluster.isolate(1);
    cluster.propose(1);
    let leader = cluster.elect(&[2, 3]);
    let mut append = cluster.sent_by(leader, MessageType::MsgAppend)[0].clone();
    (append.to, append.commit) = (1, 3);
    let former_leader = &mut cluster.member(1).core;
    former_leader.step(Input::Message(append.clone()));
    former_leader.step(Input::Message(append.clone()));
    assert_eq!(former_leader.rejection(), None);

    append.term += 1;
    append.entries[0].term += 1;
    former_leader.step(Input::Message(append));
    assert!(former_leader.rejection().is_some(), "a real contradiction");
}

#[test]
fn late_request_to_campaign_is_ignored() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    cluster.member(1).core.step(Input::TransferLeader(2));
    cluster.settle();
    let (term, request) = (cluster.view(2).term, last_sent(&cluster, 1, 2, MessageType::MsgTimeoutNow));
    cluster.member(2).core.step(Input::Message(request));
    cluster.settle();
    assert_eq!((cluster.view(2).term, cluster.member(2).core.rejection()), (term, None));
}

#[test]
fn acknowledgement_of_entries_that_the_crashed_leader_had_not_synced_is_ignored() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    cluster.member(1).holds_syncs = true;
    cluster.propose(1);
    let acknowledgement = last_sent(&cluster, 2, 1, MessageType::MsgAppendResponse);
    cluster.restart(1);
    cluster.member(1).core.step(Input::Message(acknowledgement));
    assert_eq!(cluster.member(1).core.rejection(), None);
}

#[test]
fn append_is_valid_if_raft_goes_back_in_the_log_within_one_ready() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    cluster.cut(1, 3);
    cluster.propose(1);
    cluster.heal();
    let response = last_sent(&cluster, 3, 1, MessageType::MsgHeartbeatResponse);
    let leader = &mut cluster.member(1).core;
    leader.step(Input::Message(response.clone()));
    leader.step(Input::Unreachable(3));
    leader.step(Input::Message(response));
    cluster.settle();
    assert_eq!((cluster.view(3).last_index, cluster.member(3).core.rejection()), (3, None));
}

#[test]
fn past_timeout_makes_a_follower_unready_only_while_a_command_waits() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    cluster.member(2).vitals.forward_timed_out = true;
    for _ in 0..5 * ELECTION_TICKS {
        cluster.propose(2);
        cluster.tick_with_health(1);
        assert_eq!(cluster.member(2).core.health().stall, None);
    }
    cluster.drops = Some(MessageType::MsgPropose);
    cluster.propose(2);
    cluster.tick_with_health(ELECTION_TICKS);
    assert_eq!(cluster.member(2).core.health().stall, Some(Stall::Forward));
    cluster.drops = None;
    cluster.tick_with_health(ELECTION_TICKS);
    assert_eq!(cluster.member(2).core.health().stall, None);
}

/// Writes on `running` for longer than the health check remembers. At no tick may one of these members report an impairment.
#[track_caller]
fn assert_no_diagnosis(cluster: &mut Cluster, running: &[u64], pause_ticks: u64) {
    for tick in 0..12 * ELECTION_TICKS {
        for &id in running {
            // Each sync and each step of apply takes one tick. The process and the disk pause once.
            let member = cluster.member(id);
            member.vitals.store_operation = Some(tick.max(pause_ticks));
            member.vitals.missed_ticks = if tick == 0 { pause_ticks } else { 0 };
            member.holds_syncs = true;
        }
        cluster.propose(running[tick as usize % running.len()]);
        cluster.tick_with_health(1);
        for &id in running {
            assert_eq!(cluster.member(id).core.health().impairments, [], "member {id} at tick {tick}");
            cluster.member(id).holds_syncs = tick < pause_ticks;
        }
        cluster.settle();
    }
}

#[test]
fn load_short_pauses_transfers_and_crashes_cause_no_diagnosis() {
    let all = [1, 2, 3];
    let mut cluster = Cluster::led_by(1, &all);
    assert_no_diagnosis(&mut cluster, &all, 0);
    assert_no_diagnosis(&mut cluster, &all, ELECTION_TICKS / 2);
    cluster.member(1).core.step(Input::TransferLeader(2));
    assert_no_diagnosis(&mut cluster, &all, 0);
    assert!(cluster.member(2).core.is_leader());
    for (crashed, running) in [(3, [1, 2]), (2, [1, 3])] {
        cluster.isolate(crashed);
        assert_no_diagnosis(&mut cluster, &running, 0);
        cluster.restart(crashed);
        cluster.heal();
        assert_no_diagnosis(&mut cluster, &all, 0);
    }
}
