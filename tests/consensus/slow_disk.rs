//! A member with a slow disk applies the entries that a quorum has synced.

use crate::harness::{Cluster, removal};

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
    cluster.member(2).holds_syncs = false;
    cluster.settle();
    assert_eq!(applied(&mut cluster, 2), [2, 3, 4]);
}
