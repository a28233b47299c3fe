//! A leader resigns for a disk only if requests wait for it, and the nearest peer succeeds it.

use metcd_core::consensus::{Input, Options, Resource};
use raft::eraftpb::{ConfChangeType, ConfState};

use crate::harness::{Cluster, ELECTION_TICKS, bootstrap_disk, bootstrapped, change_of, options, start};

fn with_hung_disks(mut cluster: Cluster, hung: &[u64]) -> Cluster {
    for (id, member) in &mut cluster.members {
        member.applies_unsynced = true;
        member.holds_syncs = hung.contains(id);
    }
    cluster
}

fn hung_leader_of_three() -> Cluster {
    with_hung_disks(Cluster::led_by(1, &[1, 2, 3]), &[1])
}

/// Proposes a command on `id` once per election timeout. Returns whether the term has changed.
fn changes_leader(cluster: &mut Cluster, id: u64, timeouts: u64) -> bool {
    let term = cluster.view(2).term;
    for _ in 0..timeouts {
        cluster.propose(id);
        cluster.tick_with_health(ELECTION_TICKS);
    }
    cluster.view(2).term != term
}

#[test]
fn hung_disks_of_a_minority_are_reported_and_their_members_keep_serving() {
    let five = with_hung_disks(Cluster::led_by(1, &[1, 2, 3, 4, 5]), &[1, 3]);
    let beside_witness = with_hung_disks(Cluster::with_witness(), &[1]);
    for (mut cluster, id) in [(hung_leader_of_three(), 1), (five, 3), (beside_witness, 1)] {
        // The commands outnumber the appends that can be in flight.
        assert!(!changes_leader(&mut cluster, id, 80));
        assert_eq!(cluster.member(id).core.proposals_pending(), 0);
        let found = cluster.member(1).core.health().of(id).unwrap();
        assert_eq!((found.resource, found.stalled), (Resource::Disk, true));
    }
}

#[test]
fn leader_with_a_store_on_disk_resigns_to_the_nearest_peer() {
    for (round_trips_ms, nearest) in [([(2, 1), (3, 80)], 2), ([(2, 80), (3, 1)], 3)] {
        let mut cluster = hung_leader_of_three();
        cluster.member(1).applies_unsynced = false;
        cluster.member(1).vitals.round_trips_ms = round_trips_ms.into();
        assert!(changes_leader(&mut cluster, 2, 4));
        assert_eq!(cluster.view(2).leader, Some(nearest));
    }
}

#[test]
fn hung_leader_resigns_when_a_membership_change_waits_for_its_disk() {
    let mut cluster = hung_leader_of_three();
    assert!(!changes_leader(&mut cluster, 2, 10));
    cluster.change(1, &change_of(&[(ConfChangeType::AddLearnerNode, 4)])).unwrap();
    assert!(changes_leader(&mut cluster, 2, 1));
}

#[test]
fn hung_leader_resigns_when_unsynced_entries_reach_the_memory_limit() {
    let mut cluster = hung_leader_of_three();
    assert!(!changes_leader(&mut cluster, 2, 10));
    for _ in 0..22 {
        cluster.propose_bytes(2, 1 << 20);
    }
    assert!(changes_leader(&mut cluster, 2, 2));
    assert_eq!(cluster.member(2).core.proposals_pending(), 0);
}

/// Raft counts an entry as uncommitted until its local sync. With the server's options, its limit comes before that of the cache.
#[test]
fn hung_leader_resigns_when_raft_drops_proposals() {
    for proposer in [1, 2] {
        let mut cluster = Cluster::of(&[1, 2, 3]);
        let options = Options {
            max_unapplied_bytes: 128 << 20,
            ..options(1, 1)
        };
        let applied = bootstrapped(ConfState::from((vec![1, 2, 3], Vec::new())));
        cluster.member(1).core = start(options, &bootstrap_disk(), applied).unwrap();
        cluster.campaign(1);
        let mut cluster = with_hung_disks(cluster, &[1]);
        for _ in 0..15 {
            cluster.propose_bytes(proposer, 8 << 20);
            cluster.tick_with_health(1);
        }
        assert!(!changes_leader(&mut cluster, proposer, 5));
        cluster.propose_bytes(proposer, 8 << 20);
        assert!(changes_leader(&mut cluster, 3, 2), "proposer {proposer}");
    }
}

#[test]
fn hung_leader_resigns_when_an_authentication_change_waits_for_its_disk() {
    let mut cluster = hung_leader_of_three();
    assert!(!changes_leader(&mut cluster, 2, 10));
    cluster.member(1).needs_sync = Some(cluster.view(1).last_index + 1);
    assert!(changes_leader(&mut cluster, 2, 1));
}

#[test]
fn hung_leader_resigns_when_the_quorum_waits_for_a_read_from_its_log() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    cluster.isolate(3);
    for _ in 0..3 {
        cluster.propose_bytes(1, 8 << 20);
        cluster.tick(1);
    }
    cluster.heal();
    cluster.member(1).holds_fetches = true;
    assert!(changes_leader(&mut with_hung_disks(cluster, &[1]), 2, 5));
}

#[test]
fn leader_resigns_if_its_disk_hangs_before_the_first_entry_of_its_term() {
    let mut cluster = Cluster::of(&[1, 2, 3]);
    cluster.member(1).core.step(Input::Campaign);
    while !cluster.member(1).core.is_leader() {
        assert!(cluster.step_all());
    }
    assert!(changes_leader(&mut with_hung_disks(cluster, &[1]), 2, 5));
}

#[test]
fn leader_stays_if_each_quorum_has_a_hung_disk() {
    let mut cluster = with_hung_disks(Cluster::led_by(1, &[1, 2, 3]), &[1, 3]);
    assert!(!changes_leader(&mut cluster, 2, 10));
    cluster.member(3).holds_syncs = false;
    assert!(!changes_leader(&mut cluster, 1, 10));
    assert_eq!(cluster.member(1).core.proposals_pending(), 0);
}

#[test]
fn slow_leader_stays_while_a_new_term_would_stop_a_member_with_a_hung_disk() {
    let mut cluster = with_hung_disks(Cluster::led_by(1, &[1, 2, 3, 4, 5]), &[3]);
    assert!(!changes_leader(&mut cluster, 3, 4));
    cluster.member(1).vitals.missed_ticks = 4;
    assert!(!changes_leader(&mut cluster, 3, 5));
    cluster.member(3).holds_syncs = false;
    assert!(changes_leader(&mut cluster, 3, 5));
}

#[test]
fn slow_leader_does_not_resign_to_an_older_member() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    cluster.omits_reports = true;
    assert!(!changes_leader(&mut cluster, 2, 4));
    cluster.member(1).vitals.missed_ticks = 4;
    assert!(!changes_leader(&mut cluster, 2, 10));
    cluster.omits_reports = false;
    assert!(changes_leader(&mut cluster, 2, 5));
}

/// The member with the hung disk serves no client in any term.
#[test]
fn leader_with_a_store_on_a_slow_disk_resigns_although_another_disk_hangs() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3, 4, 5]);
    cluster.member(3).holds_syncs = true;
    assert!(!changes_leader(&mut cluster, 2, 4));
    for _ in 0..10 {
        cluster.member(1).holds_syncs = true;
        changes_leader(&mut cluster, 2, 1);
        cluster.release_syncs(1);
    }
    assert_ne!(cluster.view(2).leader, Some(1));
}
