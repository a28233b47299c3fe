//! Rule 23: with a live quorum, a joint configuration is left within 10 s, even after a leader change.

use metcd_core::replica::reconcile::{Reconciler, Step};
use raft::eraftpb::{ConfChangeTransition, ConfChangeType, ConfChangeV2};

use crate::harness::{Cluster, change_of};

/// Ten seconds in ticks of 100 ms.
const MAX_JOINT_TICKS: u64 = 100;

/// Shrinks five members to three and isolates the leader, member 1, as soon as it has entered the joint configuration.
fn isolate_leader_in_joint_configuration(transition: ConfChangeTransition) -> Cluster {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3, 4, 5]);
    let mut change = change_of(&[(ConfChangeType::RemoveNode, 4), (ConfChangeType::RemoveNode, 5)]);
    change.set_transition(transition);
    let proposed = cluster.member(1).core.propose_conf_change(&change);
    proposed.expect("the leader accepts the change");
    for _ in 0..100 {
        if cluster.view(1).joint {
            break;
        }
        cluster.step_all();
    }
    assert!(cluster.view(1).joint, "the joint configuration was not entered");
    cluster.isolate(1);
    cluster
}

/// Checks that members 2 and 3 leave the joint configuration, and member 1 after it reconnects. Calls `care` after each tick.
fn is_left(mut cluster: Cluster, mut care: impl FnMut(&mut Cluster)) {
    let (mut was_joint, mut ticks) = (false, 0);
    while [2, 3]
        .iter()
        .any(|&id| cluster.view(id).joint || cluster.view(id).voters != [1, 2, 3])
    {
        ticks += 1;
        assert!(ticks <= MAX_JOINT_TICKS, "{:?}", cluster.view(2));
        cluster.tick(1);
        was_joint |= cluster.view(2).joint;
        care(&mut cluster);
    }
    assert!(was_joint, "the followers did not enter the joint configuration");
    assert!(cluster.view(1).joint, "the isolated member is still in the joint configuration");

    cluster.heal();
    cluster.tick(MAX_JOINT_TICKS);
    for id in [1, 2, 3] {
        assert!(!cluster.view(id).joint, "member {id}");
        assert_eq!(cluster.view(id).voters, [1, 2, 3], "member {id}");
    }
}

/// Production uses automatic transitions, which Raft completes.
#[test]
fn rule_23_the_next_leader_leaves_the_joint_configuration_that_it_inherits() {
    let cluster = isolate_leader_in_joint_configuration(ConfChangeTransition::Auto);
    is_left(cluster, |_| {});
}

/// If Raft does not complete the transition, the reconciler does.
#[test]
fn rule_23_reconciler_leaves_an_explicit_joint_configuration() {
    let cluster = isolate_leader_in_joint_configuration(ConfChangeTransition::Explicit);
    let mut reconciler = Reconciler::default();
    is_left(cluster, |cluster| {
        for id in [2, 3] {
            let view = cluster.view(id);
            if !cluster.member(id).core.is_leader() || !view.applied_current_term {
                continue;
            }
            let peers = cluster.member(id).core.progress();
            match reconciler.next_step(id, &view, &peers, &[]) {
                Some(Step::LeaveJoint) => drop(cluster.change(id, &ConfChangeV2::default()).expect("nothing else is pending")),
                Some(other) => panic!("unexpected step: {other:?}"),
                None => {}
            }
        }
    });
}
