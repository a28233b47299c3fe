//! Backpressure from the state machine. Unapplied entries stay in memory, so a member that applies slowly stops accepting entries. The
//! leader resends them when the member has caught up.

use crate::harness::{Cluster, MAX_UNAPPLIED_BYTES};

const MIB: usize = 1 << 20;

#[test]
fn slow_follower_bounds_its_memory_and_catches_up_later() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    cluster.member(3).holds_applies = true;
    for _ in 0..60 {
        cluster.propose_bytes(1, MIB);
        cluster.tick(1);
    }
    let (leader, follower) = (cluster.view(1), cluster.view(3));
    assert_eq!(leader.commit_index, leader.last_index, "the other two members keep committing");
    assert!(follower.last_index < leader.last_index);
    // The cache holds up to 16 MiB in addition to the limit.
    let held = cluster.member(3).core.cached_bytes();
    assert!(held < MAX_UNAPPLIED_BYTES + 18 * MIB, "{held} bytes in memory");

    cluster.member(3).holds_applies = false;
    cluster.tick(120);
    assert_eq!(cluster.view(3).last_index, cluster.view(1).last_index);
    assert_eq!(cluster.member(3).applied.len(), cluster.member(1).applied.len());
}

#[test]
fn slow_leader_bounds_its_memory_by_delaying_proposals() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    cluster.member(1).holds_applies = true;
    for _ in 0..60 {
        cluster.propose_bytes(1, MIB);
        cluster.tick(1);
    }
    let held = cluster.member(1).core.cached_bytes();
    assert!(held < MAX_UNAPPLIED_BYTES + 18 * MIB, "{held} bytes in memory");
    assert!(cluster.member(1).core.is_leader());

    cluster.member(1).holds_applies = false;
    cluster.tick(120);
    assert_eq!(cluster.member(1).core.proposals_pending(), 0, "the delayed commands were proposed");
}
