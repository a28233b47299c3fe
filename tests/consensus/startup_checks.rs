//! Rules 7 and 9: a member starts only if its log and state have the same history, and uses the higher commit index of the two. A member
//! whose log lacks acknowledged entries does not participate.

use metcd_core::consensus::StartError;
use metcd_core::state::LogPosition;
use raft::eraftpb::{ConfState, Entry, HardState, MessageType};

use crate::harness::{Cluster, Disk, ELECTION_TICKS, options, start};

/// Returns a log with entries 2 to 5 and commit index 4. Entries 4 and 5 have term 3.
fn disk() -> Disk {
    let entry = |index| Entry {
        index,
        term: if index < 4 { 2 } else { 3 },
        ..Entry::default()
    };
    Disk {
        entries: (2..=5).map(|index| (index, entry(index))).collect(),
        hard_state: HardState {
            term: 3,
            commit: 4,
            ..HardState::default()
        },
    }
}

fn applied(index: u64, term: u64) -> LogPosition {
    LogPosition {
        index,
        term,
        conf_state: ConfState::from((vec![1, 2, 3], vec![])),
    }
}

#[test]
fn rule_7_state_ahead_of_the_log_is_rejected() {
    let rejected = start(options(1, 1), &disk(), applied(6, 3)).err();
    assert!(
        matches!(rejected, Some(StartError::StateAhead { applied: 6, last: 5 })),
        "{rejected:?}"
    );
}

#[test]
fn rule_7_state_before_the_log_start_is_rejected() {
    let rejected = start(options(1, 1), &disk(), applied(0, 0)).err();
    assert!(
        matches!(rejected, Some(StartError::StateBehind { applied: 0, start: 1 })),
        "{rejected:?}"
    );
}

#[test]
fn rule_7_state_with_another_history_is_rejected() {
    let rejected = start(options(1, 1), &disk(), applied(4, 2)).err();
    assert!(
        matches!(
            rejected,
            Some(StartError::TermMismatch {
                index: 4,
                state_term: 2,
                log_term: 3
            })
        ),
        "{rejected:?}"
    );
}

#[test]
fn rule_7_the_commit_index_is_the_larger_of_the_durable_and_the_applied_one() {
    for (applied_index, term, committed) in [(3, 2, 4), (4, 3, 4), (5, 3, 5)] {
        let core = start(options(1, 1), &disk(), applied(applied_index, term)).expect("log and state match");
        assert_eq!(core.view().commit_index, committed);
    }
}

#[test]
fn rule_9_member_that_lost_acknowledged_entries_does_not_participate() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    let older = cluster.member(3).disk.clone();
    for _ in 0..5 {
        cluster.propose(1);
    }
    cluster.tick(1);
    assert!(!cluster.member(3).core.has_lost_log());
    cluster.member(3).disk = older;
    cluster.restart(3);
    cluster.tick(1);
    assert!(cluster.member(3).core.has_lost_log());
    let responses = [
        MessageType::MsgAppendResponse,
        MessageType::MsgRequestVoteResponse,
        MessageType::MsgRequestPreVoteResponse,
        MessageType::MsgRequestPreVote,
    ];
    let reported = |cluster: &Cluster| responses.iter().map(|&kind| cluster.sent_by(3, kind).len()).sum::<usize>();
    let before = reported(&cluster);
    // If member 2 lacked the entries that 1 and 3 committed, a vote from 3 would lose them.
    cluster.isolate(1);
    cluster.tick(5 * ELECTION_TICKS);
    assert!(!cluster.member(2).core.is_leader());
    assert_eq!(reported(&cluster), before, "no vote, no acknowledgement, no campaign");
}
