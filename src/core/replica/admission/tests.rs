//! Tests of peer admission.

use std::sync::Arc;

use super::*;
use crate::consensus::Role;
use crate::kv_store::MemoryStore;
use crate::state::State;
use crate::wal::LogStart;

const CLUSTER: u64 = 0xc1;
const OWN: u64 = 1;

fn url(id: u64) -> String {
    format!("http://10.0.0.{id}:6380")
}

fn record(id: u64) -> MemberRecord {
    MemberRecord {
        id,
        peer_url: url(id),
        incarnation: 100 + id,
        ..MemberRecord::default()
    }
}

/// Bootstraps member 1 of a cluster with the given initial members, at index 1.
fn member(initial_members: &[MemberRecord]) -> (State, Admissions) {
    let mut state = State::open(Arc::new(MemoryStore::new())).expect("opens");
    state.bootstrap(CLUSTER, initial_members).expect("founds");
    (state, Admissions::new(OWN, CLUSTER, 100 + OWN))
}

fn initial_members() -> [MemberRecord; 3] {
    [record(1), record(2), record(3)]
}

fn sender<'a>(id: u64, peer_url: Option<&'a str>) -> SenderIdentity<'a> {
    SenderIdentity {
        cluster_id: CLUSTER,
        member: id,
        incarnation: 100 + id,
        peer_url,
    }
}

/// Returns a table in which members 4 and 5 have replaced members 2 and 3.
fn newer() -> MemberTable {
    MemberTable {
        cluster_id: format!("{CLUSTER:016x}"),
        applied_index: 50,
        members: vec![record(1), record(4), record(5)],
        removed: vec![2, 3],
        departed: vec![],
        stopping: false,
    }
}

fn follower() -> View {
    View {
        role: Role::Follower,
        term: 2,
        leader: Some(2),
        is_led: true,
        commit_index: 1,
        persisted_index: 1,
        log_start: LogStart { index: 1, term: 1 },
        last_index: 1,
        applied_current_term: true,
        transferring: false,
        joint: false,
        conf_pending: false,
        voters: vec![1, 2, 3],
        learners: vec![],
        leaving: vec![],
        knows_the_departed: false,
    }
}

fn leader(leaving: &[u64]) -> View {
    View {
        role: Role::Leader,
        leaving: leaving.to_vec(),
        knows_the_departed: true,
        ..follower()
    }
}

fn code(result: Result<(), PeerRejection>) -> &'static str {
    result.map_or_else(|rejection| rejection.code, |()| "admitted")
}

#[test]
fn rule_28_unknown_peer_with_a_successor_table_is_admitted() {
    let (state, mut admissions) = member(&initial_members());
    let reader = state.reader();
    let four = url(4);
    let unknown = sender(4, Some(&four));
    assert_eq!(code(admissions.admit(&reader, &unknown, follower)), UNKNOWN);
    assert!(admissions.wants_introduction(&reader, &unknown, false));
    assert_eq!(admissions.introduce(&reader, (4, 104), newer()), Introduction::Accepted);
    assert_eq!(code(admissions.admit(&reader, &unknown, follower)), "admitted");
    assert_eq!(
        code(admissions.admit(&reader, &sender(5, None), follower)),
        "admitted",
        "all members of the table are admitted"
    );
    let wiped = SenderIdentity { incarnation: 9, ..unknown };
    assert_eq!(code(admissions.admit(&reader, &wiped, follower)), REINCARNATED);
    assert_eq!(
        admissions.peers(&reader, &[]).iter().map(|peer| peer.id).collect::<Vec<_>>(),
        [4, 5]
    );
    assert!(
        !admissions.wants_introduction(&reader, &unknown, false),
        "the table is fetched only once"
    );
}

/// Only a leader can commit the incarnation of a new voter, and its election can need the vote of this member.
#[test]
fn rule_28_introduced_member_without_an_incarnation_is_bound_at_its_first_contact() {
    let (state, mut admissions) = member(&initial_members());
    let reader = state.reader();
    let unbound = |id| MemberRecord {
        incarnation: 0,
        bound_by_url: true,
        ..record(id)
    };
    let table = MemberTable {
        members: vec![record(1), unbound(4), unbound(5)],
        ..newer()
    };
    assert!(matches!(
        admissions.introduce(&reader, (4, 0), table.clone()),
        Introduction::Refused(_)
    ));
    let of_an_empty_directory = MemberTable {
        applied_index: 1,
        ..table.clone()
    };
    assert!(matches!(
        admissions.introduce(&reader, (4, 9), of_an_empty_directory),
        Introduction::Refused(_)
    ));

    assert_eq!(admissions.introduce(&reader, (4, 104), table), Introduction::Accepted);
    for id in [4, 5] {
        let own_url = url(id);
        let voter = sender(id, Some(&own_url));
        assert_eq!(
            code(admissions.admit(&reader, &sender(id, Some(&url(9))), follower)),
            PEER_URL_MISMATCH
        );
        assert_eq!(code(admissions.admit(&reader, &voter, follower)), "admitted");
        let wiped = SenderIdentity { incarnation: 9, ..voter };
        assert_eq!(code(admissions.admit(&reader, &wiped, follower)), REINCARNATED);
    }
}

#[test]
fn rule_27_table_that_is_not_a_successor_is_rejected() {
    let (state, mut admissions) = member(&initial_members());
    let reader = state.reader();
    let tables = [
        MemberTable {
            cluster_id: "00000000000000c2".into(),
            ..newer()
        },
        MemberTable {
            cluster_id: "nonsense".into(),
            ..newer()
        },
        MemberTable {
            applied_index: 1,
            ..newer()
        },
        MemberTable {
            members: vec![record(1), record(5)],
            ..newer()
        },
        MemberTable {
            members: vec![
                record(1),
                MemberRecord {
                    incarnation: 9,
                    ..record(4)
                },
            ],
            ..newer()
        },
        MemberTable {
            members: vec![record(4), record(5)],
            ..newer()
        },
        MemberTable {
            members: vec![
                MemberRecord {
                    incarnation: 9,
                    ..record(1)
                },
                record(4),
            ],
            ..newer()
        },
        MemberTable {
            removed: vec![2],
            ..newer()
        },
        MemberTable {
            removed: vec![2, 3, 5],
            ..newer()
        },
    ];
    for table in tables {
        let response = admissions.introduce(&reader, (4, 104), table.clone());
        assert!(matches!(response, Introduction::Refused(_)), "{table:?}");
    }
    assert_eq!(code(admissions.admit(&reader, &sender(4, None), follower)), UNKNOWN);
    assert_eq!(
        admissions.peers(&reader, &[]).iter().map(|peer| peer.id).collect::<Vec<_>>(),
        [2, 3]
    );
}

#[test]
fn rule_27_member_with_a_leader_requests_no_introduction() {
    let (state, mut admissions) = member(&initial_members());
    let four = url(4);
    assert!(!admissions.wants_introduction(&state.reader(), &sender(4, Some(&four)), true));
    assert!(
        !admissions.wants_introduction(&state.reader(), &sender(4, None), false),
        "the sender advertises no URL"
    );
    let two = url(2);
    assert!(
        !admissions.wants_introduction(&state.reader(), &sender(2, Some(&two)), false),
        "the sender and its URL are known"
    );
    assert!(
        admissions.wants_introduction(&state.reader(), &sender(2, Some(&four)), false),
        "the sender's URL changed"
    );
}

#[test]
fn member_learns_of_its_removal_from_a_newer_table() {
    let (state, mut admissions) = member(&initial_members());
    let table = MemberTable {
        members: vec![record(4), record(5)],
        removed: vec![1, 2, 3],
        departed: vec![1, 2],
        ..newer()
    };
    assert_eq!(
        admissions.introduce(&state.reader(), (4, 104), table.clone()),
        Introduction::Removed
    );
    // The member's vote can still be needed, so it admits the new members and keeps running.
    let early = MemberTable {
        departed: vec![2],
        applied_index: 51,
        ..table
    };
    assert_eq!(admissions.introduce(&state.reader(), (4, 104), early), Introduction::Accepted);
}

#[test]
fn manually_added_member_is_bound_to_the_sender_with_its_url() {
    let by_hand = MemberRecord {
        incarnation: 0,
        bound_by_url: true,
        ..record(2)
    };
    let (state, mut admissions) = member(&[record(1), by_hand]);
    let reader = state.reader();
    let (right, wrong) = (url(2), url(9));
    for elsewhere in [Some(&*wrong), None] {
        assert_eq!(code(admissions.admit(&reader, &sender(2, elsewhere), follower)), PEER_URL_MISMATCH);
    }
    assert_eq!(code(admissions.admit(&reader, &sender(2, Some(&right)), follower)), "admitted");
    let second = SenderIdentity {
        incarnation: 9,
        ..sender(2, Some(&right))
    };
    assert_eq!(code(admissions.admit(&reader, &second, follower)), REINCARNATED);
}

#[test]
fn initial_member_is_bound_at_first_contact_from_any_url() {
    let initial_member = MemberRecord {
        incarnation: 0,
        ..record(2)
    };
    let (state, mut admissions) = member(&[record(1), initial_member]);
    let proxy = url(9);
    assert_eq!(
        code(admissions.admit(&state.reader(), &sender(2, Some(&proxy)), follower)),
        "admitted"
    );
}

#[test]
fn removed_member_stays_a_peer_only_while_it_is_leaving() {
    let (state, mut admissions) = member(&[record(1), record(2)]);
    assert_eq!(admissions.peers(&state.reader(), &[]).len(), 1);
    let (after, _) = member(&[record(1), record(3)]);
    // A second state represents the cluster after the removal.
    assert_eq!(
        admissions
            .peers(&after.reader(), &[2])
            .iter()
            .map(|peer| peer.id)
            .collect::<Vec<_>>(),
        [2, 3]
    );
    assert!(admissions.is_seen(&sender(2, None)));
    let copy = SenderIdentity {
        incarnation: 9,
        ..sender(2, None)
    };
    assert!(!admissions.is_seen(&copy));
    assert_eq!(
        admissions
            .peers(&after.reader(), &[])
            .iter()
            .map(|peer| peer.id)
            .collect::<Vec<_>>(),
        [3]
    );
    assert!(!admissions.is_seen(&sender(2, None)));
}

/// Regression test for simulation seed 2746, in which a learner stopped a removed member whose vote was still needed.
#[test]
fn follower_sends_member_removed_only_after_leader_confirmation() {
    let (_, mut admissions) = member(&initial_members());
    let gone = sender(2, None);
    assert_eq!(code(admissions.admit_removed(&gone, &follower())), LEAVING);
    assert!(admissions.take_wish_for_departed(), "the leader's table is requested");
    assert!(!admissions.take_wish_for_departed(), "once");

    let others = MemberTable {
        departed: vec![3],
        ..newer()
    };
    admissions.learn_departed(&others);
    assert_eq!(code(admissions.admit_removed(&gone, &follower())), LEAVING);
    let foreign = MemberTable {
        cluster_id: "c2".to_owned(),
        departed: vec![2],
        ..newer()
    };
    admissions.learn_departed(&foreign);
    assert_eq!(code(admissions.admit_removed(&gone, &follower())), LEAVING);
    let says_so = MemberTable {
        departed: vec![2],
        ..newer()
    };
    admissions.learn_departed(&says_so);
    assert_eq!(code(admissions.admit_removed(&gone, &follower())), MEMBER_REMOVED);
}

#[test]
fn leader_sends_member_removed_once_the_member_has_departed() {
    let (state, mut admissions) = member(&initial_members());
    let gone = sender(2, None);
    admissions.peers(&state.reader(), &[]);
    assert_eq!(code(admissions.admit_removed(&gone, &leader(&[2]))), "admitted");
    assert!(!admissions.has_departed(2, &leader(&[2])));
    assert_eq!(code(admissions.admit_removed(&gone, &leader(&[]))), MEMBER_REMOVED);
    assert!(admissions.has_departed(2, &leader(&[])));
    let fresh = View {
        knows_the_departed: false,
        ..leader(&[])
    };
    assert_eq!(
        code(admissions.admit_removed(&gone, &fresh)),
        LEAVING,
        "no entry of the leader's term is committed"
    );
}
