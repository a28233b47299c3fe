//! Rule 21: no configuration change is proposed while another is pending, because raft-rs would silently turn it into an empty entry.

use metcd_core::consensus::ConfChangeError;
use raft::eraftpb::ConfChangeType;

use crate::harness::{Cluster, change_of, removal};

#[test]
fn rule_21_a_second_change_waits_until_the_first_is_applied() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    cluster.member(1).holds_applies = true;
    let (first, _) = cluster.change(1, &removal(3)).expect("the leader accepts the first change");
    let learner = change_of(&[(ConfChangeType::AddLearnerNode, 4)]);
    assert_eq!(
        cluster.change(1, &learner),
        Err(ConfChangeError::Busy),
        "the first change is committed but not applied"
    );
    assert_eq!(cluster.view(1).last_index, first, "nothing was appended for it");

    cluster.member(1).holds_applies = false;
    cluster.settle();
    assert!(cluster.change(1, &learner).is_ok());
    assert_eq!((cluster.view(1).voters, cluster.view(1).learners), (vec![1, 2], vec![4]));
}

#[test]
fn rule_21_a_new_leader_waits_for_the_change_that_it_inherits() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    for id in [2, 3] {
        cluster.member(id).holds_syncs = true;
    }
    cluster.change(1, &removal(1)).expect("the leader accepts the change");
    cluster.isolate(1);
    for id in [2, 3] {
        let member = cluster.member(id);
        (member.holds_syncs, member.holds_applies) = (false, true);
    }
    let leader = cluster.elect(&[2, 3]);
    let learner = change_of(&[(ConfChangeType::AddLearnerNode, 4)]);
    assert_eq!(cluster.change(leader, &learner), Err(ConfChangeError::Busy));
    for id in [2, 3] {
        cluster.member(id).holds_applies = false;
    }
    cluster.settle();
    assert_eq!(cluster.view(leader).voters, [2, 3], "the inherited change took effect");
    assert!(cluster.change(leader, &learner).is_ok());
}

#[test]
fn rule_21_follower_cannot_propose_a_change() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    assert_eq!(cluster.change(2, &removal(3)), Err(ConfChangeError::NotLeader));
}
