//! A removed member stops only after it has learned of its removal and its vote is no longer needed.

use metcd_core::consensus::Input;
use raft::eraftpb::ConfChangeV2;

use crate::harness::{Cluster, ELECTION_TICKS, LINGER_TICKS, removal};

#[test]
fn leader_replicates_to_a_removed_member_until_it_acknowledges() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    cluster.member(3).holds_applies = true;
    let (index, _) = cluster.change(1, &removal(3)).expect("removed");
    assert_eq!(cluster.view(1).voters, [1, 2]);
    assert_eq!(cluster.view(1).leaving, [3], "member 3 lacks the commit index");
    cluster.tick(3);
    assert!(cluster.view(3).commit_index >= index, "member 3 has the commit index");
    assert!(cluster.view(1).leaving.is_empty());

    cluster.member(3).holds_applies = false;
    cluster.settle();
    assert_eq!(cluster.view(3).voters, [1, 2]);
    assert!(cluster.member(3).disk.hard_state.commit >= index, "the commit index is durable");
    cluster.tick(2 * LINGER_TICKS);
    assert!(!cluster.member(3).core.has_left(), "its vote can still be needed");
    cluster.member(3).core.step(Input::RemovalNotice);
    assert!(cluster.member(3).core.has_left(), "the removal notice stops the member");
}

#[test]
fn partitioned_removed_member_receives_its_missing_entries() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    cluster.cut(1, 3);
    cluster.cut(2, 3);
    for _ in 0..5 {
        cluster.propose(1);
    }
    let (index, _) = cluster.change(1, &removal(3)).expect("removed");
    assert!(cluster.view(3).last_index < index);
    cluster.heal();
    cluster.tick(4);
    assert_eq!(cluster.view(3).voters, [1, 2]);
    assert!(cluster.member(3).disk.hard_state.commit >= index);
    assert!(cluster.view(1).leaving.is_empty());
}

/// Regression test for simulation seed 2172: raft-rs panics on a request for evicted entries.
#[test]
fn removed_member_lagging_beyond_the_cache_does_not_crash_the_leader() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    cluster.cut(1, 3);
    cluster.cut(2, 3);
    for _ in 0..20 {
        cluster.propose_bytes(1, 1 << 20);
    }
    // Evict applied entries down to the cache limit.
    cluster.tick(2);
    cluster.change(1, &removal(3)).expect("removed");
    cluster.heal();
    cluster.tick(LINGER_TICKS);
    assert!(cluster.view(1).leaving.is_empty(), "the linger timeout has passed");
    assert_eq!(cluster.view(1).voters, [1, 2]);
}

#[test]
fn leader_stops_replicating_after_the_linger_timeout() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    cluster.cut(1, 3);
    cluster.cut(2, 3);
    cluster.change(1, &removal(3)).expect("removed");
    cluster.tick(LINGER_TICKS - 1);
    assert_eq!(cluster.view(1).leaving, [3]);
    cluster.tick(1);
    assert!(cluster.view(1).leaving.is_empty());
}

#[test]
fn notified_member_with_a_leader_waits_to_apply_its_removal() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    cluster.member(3).holds_applies = true;
    cluster.change(1, &removal(3)).expect("removed");
    cluster.member(3).core.step(Input::RemovalNotice);
    cluster.tick(2);
    assert!(!cluster.member(3).core.has_left());
    cluster.member(3).holds_applies = false;
    cluster.settle();
    assert!(cluster.member(3).core.has_left());
}

#[test]
fn notified_member_without_a_leader_stops() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    cluster.isolate(3);
    cluster.tick(2 * ELECTION_TICKS);
    cluster.member(3).core.step(Input::RemovalNotice);
    assert!(!cluster.member(3).core.has_left(), "a leader may be about to be elected");
    cluster.tick(ELECTION_TICKS);
    assert!(cluster.member(3).core.has_left());
}

#[test]
fn removal_survives_a_restart() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    cluster.change(1, &removal(3)).expect("removed");
    cluster.tick(LINGER_TICKS / 2);
    cluster.isolate(3);
    cluster.restart(3);
    assert_eq!(cluster.view(3).voters, [1, 2], "the removal is on the member's disk");
    assert!(!cluster.member(3).core.has_left());
    cluster.member(3).core.step(Input::RemovalNotice);
    assert!(cluster.member(3).core.has_left());
}

/// Runs until the leader, member 1, has committed the change but not yet processed the commit.
fn propose_until_committed(cluster: &mut Cluster, change: &ConfChangeV2) -> u64 {
    let proposed = cluster.member(1).core.propose_conf_change(change);
    let (index, _) = proposed.expect("the leader accepts the change");
    for _ in 0..100 {
        cluster.step_all();
        if cluster.view(1).commit_index >= index {
            return index;
        }
    }
    panic!("the change is never committed");
}

/// Two members shrink to one. If the remaining member crashed before syncing the commit index, it would need the removed member's vote.
#[test]
fn removal_takes_effect_only_after_its_commit_is_durable() {
    let mut cluster = Cluster::led_by(1, &[1, 2]);
    cluster.member(2).holds_applies = true;
    // The entry becomes durable on both members, but the commit index does not.
    propose_until_committed(&mut cluster, &removal(2));
    cluster.member(1).holds_syncs = true;
    cluster.settle();
    assert_eq!(cluster.view(1).voters, [1, 2], "not applied before the commit index is durable");
    assert!(cluster.member(1).unapplied.is_empty());
    cluster.release_syncs(1);
    assert_eq!(cluster.view(1).voters, [1]);
    let change = cluster.view(1).commit_index;
    assert!(cluster.member(1).disk.hard_state.commit >= change, "the commit index is durable");
}

#[test]
fn an_acknowledgement_that_covers_a_change_waits_for_the_disk() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3, 4]);
    let index = propose_until_committed(&mut cluster, &removal(4));
    // The followers have the entry but not the commit index.
    assert!(cluster.view(2).commit_index < index);
    cluster.member(2).holds_syncs = true;
    cluster.isolate(3);
    cluster.sent.clear();
    cluster.tick(3);
    assert!(cluster.view(2).commit_index >= index);
    let tells = |cluster: &Cluster| cluster.sent.iter().any(|message| message.from == 2 && message.commit >= index);
    assert!(!tells(&cluster), "the commit was acknowledged before the sync: {:?}", cluster.sent);
    assert!(
        cluster.view(1).leaving.contains(&4),
        "the commit is durable on only one of three voters"
    );
    cluster.release_syncs(2);
    cluster.tick(2);
    assert!(tells(&cluster));
    assert!(cluster.view(1).leaving.is_empty());
}

#[test]
fn new_leader_confirms_departures_after_a_commit_in_its_term() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3, 4]);
    cluster.change(1, &removal(4)).expect("removed");
    cluster.tick(3);
    assert!(cluster.view(1).knows_the_departed);
    assert!(!cluster.view(2).knows_the_departed, "member 2 is not the leader");
    cluster.isolate(1);
    let leader = cluster.elect(&[2, 3]);
    cluster.settle();
    assert!(cluster.view(leader).knows_the_departed);
    assert!(cluster.view(leader).leaving.is_empty());
}

#[test]
fn removed_member_still_votes_for_peers_that_missed_the_commit() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3, 4]);
    cluster.cut(1, 3);
    cluster.member(2).holds_syncs = true;
    cluster.change(1, &removal(4)).expect("the leader accepts the change");
    cluster.cut_one_way(1, 2);
    cluster.release_syncs(2);
    assert_eq!(
        cluster.view(1).voters,
        [1, 2, 3],
        "the acknowledgement of member 2 committed the change"
    );
    // The leader fails before member 2 learns of the commit. Members 2 and 3 need member 4 for a quorum of the old configuration.
    cluster.isolate(1);
    cluster.elect(&[2, 4]);
    assert!(!cluster.member(4).core.has_left());
}
