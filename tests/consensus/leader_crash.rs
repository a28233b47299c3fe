//! Followers elect a new leader before the election timeout if the leader is silent and refuses connections.

use metcd_core::consensus::{Input, Role};

use crate::harness::{Cluster, ELECTION_TICKS};

fn refuse(cluster: &mut Cluster, followers: &[u64]) {
    for &id in followers {
        cluster.member(id).core.step(Input::ConnectionRefused(1));
    }
}

fn leaders(cluster: &mut Cluster, ids: &[u64]) -> Vec<u64> {
    ids.iter().copied().filter(|&id| cluster.view(id).role == Role::Leader).collect()
}

#[test]
fn crashed_leader_is_replaced_in_one_term_before_the_election_timeout() {
    for voters in [&[1, 2, 3][..], &[1, 2, 3, 4, 5]] {
        for is_refused in [false, true] {
            let mut cluster = Cluster::led_by(1, voters);
            let term = cluster.view(1).term;
            cluster.isolate(1);
            if is_refused {
                refuse(&mut cluster, &voters[1..]);
            }
            cluster.tick(ELECTION_TICKS / 2);
            let expected = if is_refused { (vec![2], term + 1) } else { (vec![], term) };
            assert_eq!((leaders(&mut cluster, &voters[1..]), cluster.view(3).term), expected);
        }
    }
}

#[test]
fn follower_with_the_longer_log_wins_in_its_turn() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    cluster.cut(1, 2);
    cluster.propose(1);
    cluster.settle();
    cluster.isolate(1);
    refuse(&mut cluster, &[2, 3]);
    cluster.tick(ELECTION_TICKS - 2);
    assert_eq!(leaders(&mut cluster, &[2, 3]), [3]);
}

#[test]
fn rule_20_refused_connections_do_not_depose_a_leader_that_a_majority_hears() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    let term = cluster.view(1).term;
    // Member 2 hears the leader, and member 3 does not.
    cluster.cut(1, 3);
    for _ in 0..3 * ELECTION_TICKS {
        refuse(&mut cluster, &[2, 3]);
        cluster.tick(1);
        assert_eq!(cluster.view(2).leader, Some(1));
    }
    cluster.heal();
    cluster.tick(ELECTION_TICKS);
    for id in [1, 2, 3] {
        let view = cluster.view(id);
        assert_eq!((view.leader, view.term), (Some(1), term), "member {id}");
    }
}
