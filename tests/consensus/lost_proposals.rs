//! Within a term, a command is proposed again only if it was lost.

use raft::eraftpb::MessageType;

use crate::harness::{Cluster, ELECTION_TICKS};

const BYTES: usize = 10_000;

fn copies_in_the_log(cluster: &mut Cluster) -> usize {
    cluster.member(1).applied.iter().filter(|entry| entry.data.len() > BYTES).count()
}

#[test]
fn slow_command_is_proposed_once() {
    for proposer in [1, 2] {
        let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
        cluster.drops = Some(MessageType::MsgAppend);
        cluster.propose_bytes(proposer, BYTES);
        cluster.tick(5 * ELECTION_TICKS);
        cluster.drops = None;
        cluster.tick(ELECTION_TICKS);
        assert_eq!(copies_in_the_log(&mut cluster), 1);
        assert_eq!(cluster.member(proposer).core.proposals_pending(), 0);
    }
}

#[test]
fn lost_command_is_proposed_again_although_markers_were_lost_too() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    cluster.drops = Some(MessageType::MsgPropose);
    cluster.propose_bytes(2, BYTES);
    cluster.tick(3 * ELECTION_TICKS);
    cluster.drops = None;
    cluster.tick(ELECTION_TICKS);
    assert_eq!(copies_in_the_log(&mut cluster), 1);
    assert_eq!(cluster.member(2).core.proposals_pending(), 0);
}

#[test]
fn overtaken_command_is_proposed_again_at_the_next_tick() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    cluster.drops = Some(MessageType::MsgPropose);
    cluster.propose_bytes(2, BYTES);
    cluster.drops = None;
    cluster.propose(2);
    cluster.tick(2);
    assert_eq!(copies_in_the_log(&mut cluster), 1);
}
