//! Entries are sent again only after a rejection or a reported loss.

use metcd_core::consensus::Input;
use raft::eraftpb::MessageType;

use crate::harness::{Cluster, ELECTION_TICKS, removal};

fn entries_sent_to(cluster: &Cluster, to: u64) -> Vec<u64> {
    let appends = cluster.sent_by(1, MessageType::MsgAppend).into_iter();
    let entries = appends.filter(|append| append.to == to).flat_map(|append| append.entries.iter());
    entries.map(|entry| entry.index).collect()
}

/// Returns a cluster whose leader probes member 3, which lacks entry 3.
fn probing() -> Cluster {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    cluster.cut(1, 3);
    cluster.propose(1);
    cluster.member(1).core.step(Input::Unreachable(3));
    cluster.heal();
    cluster.sent.clear();
    cluster
}

#[test]
fn follower_with_a_hung_disk_gets_each_entry_once() {
    let mut cluster = probing();
    cluster.member(3).holds_syncs = true;
    for token in 0..3 {
        cluster.tick(ELECTION_TICKS);
        cluster.member(1).core.step(Input::Read(token));
        cluster.propose(1);
    }
    cluster.tick(1);
    assert_eq!(cluster.view(3).last_index, 6);
    cluster.member(3).holds_syncs = false;
    cluster.tick(2);
    assert_eq!(entries_sent_to(&cluster, 3), [3, 4, 5, 6]);
    assert_eq!(cluster.member(3).applied.len(), 5);
}

#[test]
fn removed_member_with_a_hung_disk_gets_each_entry_once() {
    let mut cluster = probing();
    cluster.member(3).holds_syncs = true;
    cluster.change(1, &removal(3)).unwrap();
    cluster.tick(ELECTION_TICKS);
    assert_eq!(entries_sent_to(&cluster, 3), [3, 4]);
}

#[test]
fn lost_probe_is_repeated_after_a_rejection_or_a_report() {
    for is_reported in [false, true] {
        let mut cluster = probing();
        cluster.drops = Some(MessageType::MsgAppend);
        cluster.tick(ELECTION_TICKS);
        cluster.drops = None;
        if is_reported {
            // The rejection would wait for the disk.
            cluster.member(3).holds_syncs = true;
            cluster.member(1).core.step(Input::Unreachable(3));
        }
        cluster.tick(1);
        assert_eq!(cluster.view(3).last_index, 3);
        assert_eq!(entries_sent_to(&cluster, 3), [3, 3]);
    }
}

#[test]
fn follower_that_drops_entries_gets_them_again_when_it_has_space() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    cluster.member(3).holds_applies = true;
    for _ in 0..24 {
        cluster.propose_bytes(1, 1 << 20);
        cluster.tick_with_health(1);
    }
    cluster.tick_with_health(ELECTION_TICKS);
    cluster.sent.clear();
    cluster.tick_with_health(ELECTION_TICKS);
    assert_eq!(entries_sent_to(&cluster, 3), [0; 0]);
    cluster.member(3).holds_applies = false;
    cluster.tick_with_health(ELECTION_TICKS);
    assert_eq!(cluster.view(3).last_index, cluster.view(1).last_index);
}
