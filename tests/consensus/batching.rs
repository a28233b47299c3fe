//! Concurrent requests share a batch while a resource is busy. Otherwise they do not wait, and a single client never does.

use metcd_core::consensus::Input;
use raft::eraftpb::MessageType;

use crate::harness::{BATCH_DELAY_MS, Cluster};

fn applied(cluster: &mut Cluster, id: u64) -> usize {
    cluster.member(id).applied.len()
}

fn report_load(cluster: &mut Cluster, is_busy: bool, ticks: u64) {
    for member in cluster.members.values_mut() {
        (0..ticks).for_each(|_| member.core.step(Input::Load { is_busy }));
    }
}

fn busy_cluster() -> Cluster {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    report_load(&mut cluster, true, 100);
    cluster
}

/// Proposes a second command on member `id` while its first command is in flight. The second command then waits for a third.
fn overlap(id: u64) -> (Cluster, usize) {
    let mut cluster = busy_cluster();
    let before = applied(&mut cluster, id);
    cluster.member(id).holds_applies = true;
    cluster.queue(id, 1);
    cluster.queue(id, 1);
    cluster.member(id).holds_applies = false;
    cluster.settle();
    assert_eq!(applied(&mut cluster, id), before + 1);
    (cluster, before + 1)
}

#[test]
fn single_client_never_waits() {
    let mut cluster = busy_cluster();
    for id in [1, 1, 2, 2, 3, 1] {
        cluster.queue(id, 1);
        assert_eq!(cluster.member(id).core.proposals_pending(), 0);
    }
}

#[test]
fn single_client_that_is_faster_than_the_report_of_apply_does_not_wait() {
    for id in [1, 2] {
        let mut cluster = busy_cluster();
        cluster.member(id).holds_applies = true;
        cluster.queue(id, 1);
        cluster.member(id).callers.clear();
        cluster.queue(id, 1);
        cluster.member(id).holds_applies = false;
        cluster.settle();
        assert_eq!(cluster.member(id).core.proposals_pending(), 0);
    }
}

#[test]
fn two_clients_share_an_entry_without_a_timer() {
    for id in [1, 2] {
        let (mut cluster, before) = overlap(id);
        cluster.queue(id, 1);
        assert_eq!(applied(&mut cluster, id), before + 1);
        assert_eq!(cluster.member(id).core.proposals_pending(), 0);
    }
}

#[test]
fn command_waits_at_most_the_batch_delay_for_a_client_that_has_left() {
    for id in [1, 2] {
        let (mut cluster, before) = overlap(id);
        assert!(cluster.member(id).core.batch_deadline_ms().is_some());
        cluster.pass_ms(BATCH_DELAY_MS);
        assert_eq!(applied(&mut cluster, id), before + 1);
        cluster.queue(id, 1);
        assert_eq!(applied(&mut cluster, id), before + 2);
    }
}

#[test]
fn large_command_does_not_wait() {
    let (mut cluster, _) = overlap(1);
    cluster.queue(1, 1 << 19);
    assert_eq!(cluster.member(1).core.proposals_pending(), 0);
}

#[test]
fn forwarded_and_local_commands_share_an_append() {
    let (mut cluster, before) = overlap(1);
    cluster.sent.clear();
    cluster.queue(2, 1);
    assert_eq!(applied(&mut cluster, 1), before + 2);
    let appends = cluster.sent_by(1, MessageType::MsgAppend);
    let to_follower = appends.iter().filter(|append| append.to == 3 && !append.entries.is_empty());
    assert_eq!(to_follower.map(|append| append.entries.len()).collect::<Vec<_>>(), [2]);
}

#[test]
fn first_command_after_an_idle_period_does_not_wait() {
    let (mut cluster, _) = overlap(1);
    cluster.queue(1, 1);
    cluster.pass_ms(BATCH_DELAY_MS + 1);
    cluster.queue(1, 1);
    assert_eq!(cluster.member(1).core.proposals_pending(), 0);
}

#[test]
fn leadership_transfer_keeps_a_waiting_command_of_a_follower() {
    let (mut cluster, _) = overlap(1);
    cluster.queue(1, 1);
    cluster.queue(2, 1);
    assert_eq!(cluster.member(2).core.proposals_pending(), 1);
    cluster.member(1).core.step(Input::TransferLeader(3));
    cluster.settle();
    assert!(cluster.member(3).core.is_leader());
    assert_eq!(cluster.member(2).core.proposals_pending(), 0);
}

#[test]
fn commands_wait_for_no_message_after_the_load_has_ended() {
    let mut cluster = busy_cluster();
    report_load(&mut cluster, false, BATCH_DELAY_MS);
    cluster.drops = Some(MessageType::MsgAppendResponse);
    for id in [1, 1, 2, 2, 1] {
        let before = cluster.view(3).last_index;
        cluster.queue(id, 1);
        assert_eq!(cluster.view(3).last_index, before + 1);
    }
}

#[test]
fn commands_are_collected_during_a_sync_for_at_most_the_batch_delay() {
    for is_hung in [false, true] {
        let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
        let before = cluster.view(3).last_index;
        cluster.drops = Some(MessageType::MsgAppendResponse);
        cluster.member(1).holds_syncs = true;
        for _ in 0..3 {
            cluster.queue(1, 1);
        }
        assert_eq!(cluster.view(3).last_index, before + 1);
        cluster.member(1).holds_syncs = is_hung;
        cluster.pass_ms(if is_hung { BATCH_DELAY_MS } else { 0 });
        assert_eq!(cluster.view(3).last_index, before + 2);
    }
}

#[test]
fn single_client_does_not_wait_for_the_hung_disk_of_the_leader() {
    let mut cluster = busy_cluster();
    cluster.member(1).holds_syncs = true;
    for _ in 0..3 {
        cluster.queue(2, 1);
        assert_eq!(cluster.member(2).core.proposals_pending(), 0);
    }
}

#[test]
fn reads_are_collected_for_an_interval_that_follows_the_load() {
    for (busy_ticks, interval_ms) in [(0, 0), (1, 1), (100, BATCH_DELAY_MS)] {
        let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
        report_load(&mut cluster, true, busy_ticks);
        cluster.member(1).core.step(Input::Read(7));
        cluster.settle();
        assert!(cluster.member(1).core.can_begin_read(), "a single client never waits");
        cluster.isolate(1);
        cluster.member(1).core.step(Input::Read(8));
        cluster.settle();
        for _ in 0..interval_ms {
            assert!(!cluster.member(1).core.can_begin_read());
            assert!(cluster.member(1).core.batch_deadline_ms().is_some());
            cluster.pass_ms(1);
        }
        assert!(cluster.member(1).core.can_begin_read());
    }
}

#[test]
fn only_a_follower_without_waiting_clients_learns_of_a_commit_later() {
    let mut cluster = busy_cluster();
    let before = applied(&mut cluster, 3);
    cluster.member(2).has_watches = true;
    cluster.queue(1, 1);
    assert_eq!([2, 3].map(|id| applied(&mut cluster, id)), [before + 1, before]);
    assert!(cluster.member(1).core.batch_deadline_ms().is_some());
    cluster.pass_ms(2);
    assert_eq!(applied(&mut cluster, 3), before + 1);
    assert_eq!(cluster.member(1).core.batch_deadline_ms(), None);
}

#[test]
fn commands_do_not_wait_for_a_log_that_the_followers_have_overtaken() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    cluster.member(1).holds_syncs = true;
    cluster.queue(1, 1);
    let before = cluster.view(3).last_index;
    cluster.drops = Some(MessageType::MsgAppendResponse);
    cluster.queue(1, 1);
    cluster.queue(1, 1);
    assert_eq!(cluster.view(3).last_index, before + 2);
}

#[test]
fn collected_command_keeps_its_deadline_if_another_caller_leaves() {
    let mut cluster = busy_cluster();
    cluster.members.values_mut().for_each(|member| member.has_watches = true);
    cluster.member(1).holds_applies = true;
    for _ in 0..9 {
        cluster.queue(1, 1);
    }
    cluster.member(1).callers.pop_first();
    assert!(cluster.member(1).core.batch_deadline_ms().is_some());
}
