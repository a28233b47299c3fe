//! Rule 20: a member that was partitioned or missed its removal neither raises the term nor deposes the leader.

use crate::harness::{Cluster, ELECTION_TICKS, LINGER_TICKS, removal};

/// Duration of each phase, in election timeouts.
const LONG: u64 = 5;

#[test]
fn rule_20_partitioned_member_does_not_disrupt_the_leader() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    let term = cluster.view(1).term;
    cluster.isolate(3);
    cluster.tick(LONG * ELECTION_TICKS);
    assert_eq!(cluster.view(3).leader, None, "member 3 has lost its leader");
    cluster.heal();
    cluster.tick(LONG * ELECTION_TICKS);
    for id in [1, 2, 3] {
        let view = cluster.view(id);
        assert_eq!((view.leader, view.term), (Some(1), term), "member {id}");
    }
}

#[test]
fn rule_20_member_that_missed_its_removal_does_not_disrupt_the_leader() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    let term = cluster.view(1).term;
    cluster.isolate(3);
    cluster.change(1, &removal(3)).expect("removed");
    // The member reconnects after the leader's linger timeout.
    cluster.tick(LINGER_TICKS);
    assert!(cluster.view(1).leaving.is_empty());
    cluster.heal();
    cluster.tick(LONG * ELECTION_TICKS);
    assert_eq!(cluster.view(3).voters, [1, 2, 3], "member 3 missed its removal");
    assert_eq!(cluster.view(3).leader, None, "member 3 is campaigning");
    for id in [1, 2] {
        let view = cluster.view(id);
        assert_eq!((view.leader, view.term), (Some(1), term), "member {id}");
    }
}
