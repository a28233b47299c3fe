//! A member with a slow disk applies the entries that a quorum has synced, and can take over the leadership.

use metcd_core::consensus::Input;
use raft::eraftpb::MessageType;

use crate::harness::{Cluster, ELECTION_TICKS, removal};

fn with_slow_disks(slow: &[u64]) -> Cluster {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3, 4, 5]);
    for member in cluster.members.values_mut() {
        member.applies_unsynced = true;
    }
    for &id in slow {
        cluster.member(id).holds_syncs = true;
    }
    cluster
}

fn applied(cluster: &mut Cluster, id: u64) -> Vec<u64> {
    cluster.member(id).applied.iter().map(|entry| entry.index).collect()
}

#[test]
fn rule_13_entry_is_applied_once_before_the_local_sync() {
    for slow in [1, 2] {
        let mut cluster = with_slow_disks(&[slow]);
        cluster.propose(slow);
        cluster.propose(slow);
        assert_eq!(applied(&mut cluster, slow), [2, 3, 4]);
        assert_eq!(cluster.view(slow).persisted_index, 2);
        cluster.member(slow).holds_syncs = false;
        cluster.propose(slow);
        assert_eq!(applied(&mut cluster, slow), [2, 3, 4, 5]);
    }
}

#[test]
fn rule_1_entry_is_not_applied_before_a_quorum_has_synced_it() {
    let mut cluster = with_slow_disks(&[1, 2, 3]);
    cluster.propose(1);
    for id in 1..=5 {
        assert_eq!(applied(&mut cluster, id), [2]);
    }
}

#[test]
fn leader_that_crashes_before_its_sync_gets_the_applied_entry_back() {
    let mut cluster = with_slow_disks(&[1]);
    cluster.propose(1);
    let entry = cluster.member(1).applied[1].clone();
    cluster.restart(1);
    assert!(!cluster.member(1).disk.entries.contains_key(&entry.index));
    assert_ne!(cluster.elect(&[1, 2, 3, 4, 5]), 1);
    cluster.tick(2);
    assert_eq!(cluster.member(1).applied[1], entry);
}

#[test]
fn rule_22_configuration_change_and_later_entries_wait_for_the_local_sync() {
    let mut cluster = with_slow_disks(&[2]);
    cluster.change(1, &removal(5)).unwrap();
    cluster.propose(1);
    cluster.tick(1);
    assert_eq!(applied(&mut cluster, 1), [2, 3, 4]);
    assert_eq!(applied(&mut cluster, 2), [2]);
    cluster.release_syncs(2);
    assert_eq!(applied(&mut cluster, 2), [2, 3, 4]);
}

/// Starts a transfer from 1 to 2, while a write waits for the disk of 2. That disk needs most of an election timeout for it.
fn with_successor_that_has_just_caught_up() -> Cluster {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    cluster.member(2).holds_syncs = true;
    cluster.propose(1);
    cluster.member(1).core.step(Input::TransferLeader(2));
    cluster.tick(ELECTION_TICKS - 2);
    cluster.member(2).holds_syncs = false;
    // The first round syncs, and the second delivers the acknowledgement.
    cluster.step_all();
    cluster.step_all();
    cluster.member(2).holds_syncs = true;
    // A busy leader reaches the end of the timeout before it sends its request to campaign.
    for _ in 0..2 {
        cluster.member(1).core.step(Input::Tick);
    }
    cluster
}

#[test]
fn transfer_succeeds_if_the_successor_syncs_its_entries_and_its_vote_slowly() {
    let mut cluster = with_successor_that_has_just_caught_up();
    let write = cluster.propose(1);
    cluster.tick(ELECTION_TICKS - 3);
    cluster.release_syncs(2);
    assert!(cluster.member(2).core.is_leader());
    cluster.tick(2);
    assert!(!cluster.member(1).callers.contains_key(&write), "the waiting write is applied");
}

#[test]
fn writes_resume_one_election_timeout_after_a_request_that_the_successor_ignores() {
    let mut cluster = with_successor_that_has_just_caught_up();
    cluster.drops = Some(MessageType::MsgTimeoutNow);
    cluster.member(2).holds_syncs = false;
    let write = cluster.propose(1);
    cluster.tick(ELECTION_TICKS - 3);
    assert!(cluster.member(1).callers.contains_key(&write), "the write still waits");
    cluster.tick(1);
    assert!(cluster.sent_by(1, MessageType::MsgTimeoutNow).len() > 1, "the request is repeated");
    assert!(cluster.member(1).core.is_leader());
    assert!(!cluster.member(1).callers.contains_key(&write), "the waiting write is applied");
}
