//! Standby and leadership of a witness. The simulation covers snapshots and membership changes.

use metcd_core::consensus::Input;
use metcd_core::wal::LogStart;
use raft::eraftpb::MessageType;

use crate::harness::{Cluster, ELECTION_TICKS};

/// Elects the witness while member 2 lacks its entries and member 1 is isolated.
fn led_by_witness() -> Cluster {
    let mut cluster = Cluster::with_witness();
    cluster.isolate(2);
    for _ in 0..3 {
        cluster.propose(1);
    }
    cluster.tick(2);
    cluster.isolate(1);
    cluster.tick(3 * ELECTION_TICKS);
    cluster.heal();
    cluster.isolate(1);
    cluster.member(3).core.step(Input::Campaign);
    while !cluster.member(3).core.is_leader() {
        assert!(cluster.step_all(), "the witness is not elected");
    }
    cluster
}

/// Discards the entries that member 2 lacks.
fn compact_witness(cluster: &mut Cluster) {
    let index = cluster.view(3).commit_index;
    let term = cluster.member(3).core.term_at(index).unwrap();
    cluster.member(3).core.step(Input::Compacted(LogStart { index, term }));
}

#[test]
fn leading_witness_steps_down_for_an_outrun_member_and_is_not_elected_again() {
    let mut cluster = led_by_witness();
    compact_witness(&mut cluster);
    let term = cluster.view(3).term;
    cluster.tick(2 * ELECTION_TICKS);
    assert!(!cluster.member(3).core.is_leader());
    cluster.tick(30 * ELECTION_TICKS);
    assert_eq!((cluster.view(2).leader, cluster.view(3).term), (None, term));

    cluster.heal();
    cluster.cut(1, 3);
    assert_eq!(cluster.elect(&[1, 2, 3]), 1);
}

#[test]
fn witness_that_stepped_down_helps_a_member_that_can_catch_up() {
    let mut cluster = led_by_witness();
    compact_witness(&mut cluster);
    cluster.tick(3 * ELECTION_TICKS);
    // Member 1 lacks the entry of the witness's term, so only the witness can be elected.
    cluster.heal();
    cluster.cut(1, 2);
    assert_eq!(cluster.elect(&[1, 2]), 1);
}

#[test]
fn leading_witness_steps_down_if_a_data_member_makes_no_progress() {
    let mut cluster = led_by_witness();
    // Member 2 catches up, but never gets the request to start an election.
    cluster.drops = Some(MessageType::MsgTimeoutNow);
    cluster.tick(6 * ELECTION_TICKS);
    assert!(!cluster.member(3).core.is_leader());
    assert_eq!(cluster.elect(&[2, 3]), 2);
}

#[test]
fn refresh_sends_no_entries_to_a_witness_on_standby() {
    let mut cluster = Cluster::with_witness();
    cluster.tick(2 * ELECTION_TICKS);
    let last_index = cluster.view(3).last_index;
    cluster.propose(1);
    cluster.member(1).core.step(Input::RefreshWitnesses);
    assert_eq!(cluster.member(1).core.drain().witness_snapshots, [3].into());
    for _ in 0..70 {
        cluster.propose(1);
        cluster.tick(ELECTION_TICKS);
    }
    assert_eq!(cluster.view(3).last_index, last_index);
}
