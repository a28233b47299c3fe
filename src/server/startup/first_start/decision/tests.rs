//! Enumerates the inputs of [`decide`], and checks its invariants on each combination.

#![expect(clippy::wildcard_enum_match_arm, reason = "each check selects a few kinds")]

use std::collections::BTreeSet;

use metcd_setup::config::{Flag, FlagValue, Sources};
use metcd_setup::datadir::unbound::{Ballot, Proposal, RestoredState};

use super::*;
use crate::raft_loop::{CheckReport, CheckState};

const URLS: [&str; 3] = ["http://a:1", "http://b:1", "http://c:1"];
/// A member that no setting names.
const STRANGER: &str = "http://d:1";
const INCARNATION: u64 = 55;
const RANDOM_ID: u64 = 777;
const CLUSTER: u64 = 0xc1;
const BACKUP: u64 = 0xbac;

/// The settings of member 1.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Setup {
    Alone,
    FuturePeers,
    Listed,
    Join,
    JoinPeers,
}

/// The record of member 1 in a running cluster.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Record {
    Missing,
    Unused,
    Added,
    Used,
    Removed,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Kind {
    Pending,
    Silent,
    Foreign,
    /// It has the same settings and content, and has accepted a cluster ID.
    Twin,
    OtherList,
    OtherBackup,
    Joining,
    Member {
        has_fingerprint: bool,
        record: Record,
        is_led: bool,
    },
}

fn kinds() -> Vec<Kind> {
    use Kind::*;
    let mut kinds = vec![Pending, Silent, Foreign, Twin, OtherList, OtherBackup, Joining];
    for record in [Record::Missing, Record::Unused, Record::Added, Record::Used, Record::Removed] {
        for (has_fingerprint, is_led) in [(false, false), (false, true), (true, false), (true, true)] {
            kinds.push(Member {
                has_fingerprint,
                record,
                is_led,
            });
        }
    }
    kinds
}

fn config(setup: Setup, replaces: bool) -> Config {
    let list = |items: &[&str]| FlagValue::List(items.iter().map(|item| (*item).to_owned()).collect());
    let text = |text: &str| FlagValue::Text(text.to_owned());
    let mut settings = vec![
        ("node.id", text("1")),
        ("node.data_dir", text("/nonexistent")),
        ("advertise.peer_url", text(URLS[0])),
        ("cluster.replace_lost_members", text(&replaces.to_string())),
    ];
    settings.extend(match setup {
        Setup::Alone => None,
        Setup::FuturePeers => Some(("cluster.future_peers", list(&URLS[1..]))),
        Setup::Listed => Some(("cluster.members", list(&["1=http://a:1", "2=http://b:1", "3=http://c:1"]))),
        Setup::Join => Some(("cluster.join", list(&["http://b:2"]))),
        Setup::JoinPeers => Some(("cluster.join_peers", list(&URLS[1..]))),
    });
    let flag = |(path, value): (&str, FlagValue)| Flag {
        path: path.to_owned(),
        value,
        origin: path.to_owned(),
    };
    let flags = settings.into_iter().map(flag).collect();
    metcd_setup::config::load(&Sources {
        flags,
        ..Sources::default()
    })
    .unwrap()
    .config
}

fn proposal(own: &Own<'_>) -> Proposal {
    Proposal {
        ballot: Ballot { round: 1, member: 2 },
        cluster_id: CLUSTER,
        founding: Founding {
            fingerprint: own.fingerprint().unwrap_or(1),
            level: 4,
            created_ms: 5,
            is_restored: own.is_restored(),
            etcd: None,
        },
    }
}

fn response(kind: Kind, id: u64, own: &Own<'_>) -> Response {
    let proposal = proposal(own);
    let starting = |fingerprint, is_restored| {
        Response::Starting(Report {
            id: Some(id),
            fingerprint,
            is_restored,
            level: 4,
            expects: vec![URLS[0].to_owned()],
            is_voting: true,
            votes: Votes {
                fingerprint: proposal.founding.fingerprint,
                promised: proposal.ballot,
                accepted: Some(proposal),
            },
            ..Report::default()
        })
    };
    let (has_fingerprint, record, is_led) = match kind {
        Kind::Pending => return Response::Pending,
        Kind::Silent => return Response::Silent,
        Kind::Foreign => return Response::Foreign("404".to_owned()),
        Kind::Twin => return starting(own.fingerprint(), own.is_restored()),
        Kind::OtherList => return starting(Some(2), false),
        Kind::OtherBackup => return starting(Some(3), true),
        Kind::Joining => return starting(None, false),
        Kind::Member {
            has_fingerprint,
            record,
            is_led,
        } => (has_fingerprint, record, is_led),
    };
    let member = |id: u64, incarnation| MemberRecord {
        id,
        incarnation,
        peer_url: URLS[id as usize - 1].to_owned(),
        client_url: format!("http://client{id}:1"),
        bound_by_url: id == 1 && record == Record::Added,
        ..MemberRecord::default()
    };
    let first = match record {
        Record::Missing | Record::Removed => None,
        Record::Unused | Record::Added => Some(member(1, 0)),
        Record::Used => Some(member(1, 99)),
    };
    let fingerprint = if has_fingerprint { proposal.founding.fingerprint } else { 4 };
    Response::Member(Remote {
        cluster_id: CLUSTER + u64::from(!has_fingerprint),
        // A record is added, used and removed in this order.
        applied_index: 1 + record as u64,
        members: first.into_iter().chain([member(2, 2), member(3, 3)]).collect(),
        removed: Vec::from_iter((record == Record::Removed).then_some(1)),
        report: CheckReport {
            state: CheckState::Serving,
            founding: Some(Founding {
                fingerprint,
                ..proposal.founding
            }),
            ..CheckReport::default()
        },
        is_led,
        is_current: true,
        ..Remote::default()
    })
}

fn survey(own: &Own<'_>, kinds: [Kind; 2], stranger: Option<Kind>, elapsed: Duration) -> Survey {
    let peer = |kind, id, addressed| Peer {
        response: response(kind, id, own),
        since: Duration::ZERO,
        addressed,
    };
    let expected = own.expected_urls().into_iter().zip(kinds).zip(2..);
    let mut peers: BTreeMap<String, Peer> = expected.map(|((url, kind), id)| (url, peer(kind, id, None))).collect();
    // Only the member of a cluster sends Raft messages.
    let addressed = |kind| u64::from(matches!(kind, Kind::Member { .. } | Kind::Silent | Kind::Foreign));
    peers.extend(stranger.map(|kind| (STRANGER.to_owned(), peer(kind, 4, Some(addressed(kind))))));
    Survey {
        peers,
        elapsed,
        tls_mismatch_at: None,
        earlier_backup: EarlierBackup::Absent,
        random_id: RANDOM_ID,
        now_ms: 9,
    }
}

/// Checks the invariants. Returns the kind of the decision.
fn check(own: &Own<'_>, setup: Setup, peers: [Kind; 2], stranger: Option<Kind>, elapsed: Duration) -> &'static str {
    let survey = survey(own, peers, stranger, elapsed);
    let decision = decide(own, &survey);
    let case = || format!("{setup:?}, {:?}, {peers:?}, {stranger:?}, {elapsed:?}: {decision:?}", own.directory);
    let peers = &peers[..own.expected_urls().len()];
    let all = || peers.iter().chain(&stranger).copied();
    let records = |cluster_id: u64| -> Vec<Record> {
        let of_cluster = |kind| match kind {
            Kind::Member {
                has_fingerprint, record, ..
            } if has_fingerprint == (cluster_id == CLUSTER) => Some(record),
            _ => None,
        };
        all().filter_map(of_cluster).collect()
    };
    let is_free = |cluster_id| {
        let newest = records(cluster_id).into_iter().max_by_key(|record| *record as u8);
        matches!(newest, Some(Record::Unused | Record::Added))
    };
    let has_cluster = all().any(|kind| matches!(kind, Kind::Member { .. }));
    let takes_part = || {
        let contacted = Survey {
            peers: survey.peers.clone(),
            tls_mismatch_at: Some(elapsed),
            ..survey
        };
        assert!(
            own.is_restored() || matches!(decide(own, &contacted), Decision::Wait(Wait { votes: None, .. })),
            "{}",
            case()
        );
        assert!(
            elapsed >= LISTEN_FOR && !matches!(setup, Setup::Join | Setup::JoinPeers),
            "{}",
            case()
        );
        assert!(
            !all().any(|kind| kind == Kind::Pending) && !peers.contains(&Kind::Foreign),
            "{}",
            case()
        );
        assert!(setup != Setup::Listed || peers.contains(&Kind::Twin), "no majority: {}", case());
        if own.is_restored() {
            let is_rival = |kind| matches!(kind, Kind::Member { is_led: true, .. });
            assert!(!stranger.is_some_and(is_rival), "{}", case());
            return;
        }
        assert!(!has_cluster && !all().any(|kind| kind == Kind::OtherBackup), "{}", case());
        assert!(!matches!(stranger, Some(Kind::Silent | Kind::Foreign)), "{}", case());
        assert!(setup == Setup::Listed || !all().any(|kind| kind == Kind::OtherList), "{}", case());
        assert!(
            setup != Setup::Listed || peers == [Kind::Twin; 2],
            "a member is missing: {}",
            case()
        );
        assert!(setup != Setup::FuturePeers || !peers.contains(&Kind::Silent), "{}", case());
    };
    match &decision {
        Decision::Create { cluster_id: CLUSTER, .. } if is_free(CLUSTER) => "follow",
        Decision::Create { cluster_id, .. } => {
            takes_part();
            let expected = match (setup, own.is_restored()) {
                (Setup::Listed, _) => CLUSTER,
                (_, true) => BACKUP,
                (_, false) => RANDOM_ID,
            };
            assert_eq!(*cluster_id, expected, "{}", case());
            "create"
        }
        Decision::Wait(Wait { votes: Some(_), .. }) => {
            takes_part();
            "vote"
        }
        Decision::Wait(Wait { reason, .. }) => {
            let is_brief = elapsed < WAIT_FOR_START || all().any(|kind| kind == Kind::Pending);
            assert!(reason.as_ref().map_or(is_brief, |reason| !reason.contains("http")), "{}", case());
            "wait"
        }
        Decision::Join(Join::Listed { cluster_id, id, .. }) => {
            assert!(!own.is_restored() && *id == 1 && is_free(*cluster_id), "{}", case());
            "join as listed"
        }
        Decision::Join(Join::Register(_)) => {
            let is_allowed = setup == Setup::Join || (setup == Setup::FuturePeers && has_cluster);
            assert!(!own.is_restored() && is_allowed, "{}", case());
            "register"
        }
        Decision::Replace(urls) => {
            let is_lost = |kind| {
                matches!(
                    kind,
                    Kind::Member {
                        record: Record::Used | Record::Removed,
                        ..
                    }
                )
            };
            assert!(!own.is_restored() && own.config.cluster.replace_lost_members, "{}", case());
            assert!(all().any(is_lost) && !urls.is_empty(), "{}", case());
            "replace"
        }
        Decision::Convert(_) => panic!("the directory has no data of etcd"),
        Decision::Refuse(message) => {
            // An exit without a response would depend on the start order.
            assert!(has_cluster && !own.is_restored(), "{}", case());
            assert!(
                ["--join", "cluster.join_peers"].iter().any(|way| message.contains(way)),
                "{}",
                case()
            );
            "refuse"
        }
    }
}

#[test]
fn every_combination_of_directory_settings_and_responses_keeps_the_invariants() {
    let kinds = kinds();
    let mut seen = BTreeSet::new();
    for setup in [Setup::Alone, Setup::FuturePeers, Setup::Listed, Setup::Join, Setup::JoinPeers] {
        for (is_restored, replaces) in [(false, false), (false, true), (true, true)] {
            let config = config(setup, replaces);
            if is_restored && config.cluster.joins() {
                // A restore rejects these settings, and `cluster_check` handles them at the start.
                continue;
            }
            let restored = is_restored.then(|| RestoredState {
                jumps: true,
                etcd: None,
                fingerprint: BACKUP,
                members: config.cluster.members.clone(),
            });
            let directory = Unbound { restored, votes: None };
            let own = first_member(&config, &directory);
            let listed = if own.expected_urls().is_empty() { &kinds[..1] } else { &kinds[..] };
            for (position, &second) in listed.iter().enumerate() {
                for &third in &listed[position..] {
                    // A stranger differs from a listed peer only in the cause of its probe, so one listed peer next to it is enough.
                    let strangers = if second == third || second == Kind::Silent {
                        &kinds[..]
                    } else {
                        &[]
                    };
                    for stranger in strangers.iter().copied().map(Some).chain([None]) {
                        seen.insert(check(&own, setup, [second, third], stranger, WAIT_FOR_START));
                    }
                    seen.insert(check(&own, setup, [third, second], None, LISTEN_FOR / 2));
                }
            }
        }
    }
    let expected = [
        "create",
        "follow",
        "join as listed",
        "refuse",
        "register",
        "replace",
        "vote",
        "wait",
    ];
    assert_eq!(Vec::from_iter(seen), expected);
}

#[test]
fn an_earlier_backup_prevents_only_the_creation_of_an_empty_cluster() {
    use EarlierBackup::{Absent, Found, Pending, Unreachable};
    let (kinds, mut prevented) = (kinds(), 0);
    let results = [Absent, Unreachable, Pending, Found];
    for setup in [Setup::Alone, Setup::FuturePeers, Setup::Listed, Setup::Join, Setup::JoinPeers] {
        let config = config(setup, true);
        let restored = RestoredState {
            jumps: true,
            etcd: None,
            fingerprint: BACKUP,
            members: config.cluster.members.clone(),
        };
        for restored in [None, Some(restored)] {
            let directory = Unbound { restored, votes: None };
            let own = first_member(&config, &directory);
            for (&second, &third) in kinds.iter().flat_map(|second| kinds.iter().map(move |third| (second, third))) {
                let mut survey = survey(&own, [second, third], None, WAIT_FOR_START);
                let without = decide(&own, &survey);
                let is_new_cluster = matches!(without, Decision::Create { .. } | Decision::Wait(Wait { votes: Some(_), .. }))
                    && survey.peers.values().all(|peer| !matches!(peer.response, Response::Member(_)));
                for (here, there) in results.into_iter().flat_map(|here| results.map(|there| (here, there))) {
                    survey.earlier_backup = here;
                    if let Some(Response::Starting(report)) = survey.peers.get_mut(URLS[1]).map(|peer| &mut peer.response) {
                        report.earlier_backup = there;
                    }
                    let known = [here, if setup == Setup::Listed { there } else { Absent }];
                    let expected = match is_new_cluster && !own.is_restored() {
                        true if known.contains(&Found) => wait(lost_data()),
                        true if known.contains(&Pending) => wait(None),
                        true | false => without.clone(),
                    };
                    prevented += usize::from(expected != without);
                    assert_eq!(decide(&own, &survey), expected, "{setup:?}, {second:?}, {third:?}, {known:?}");
                }
            }
        }
    }
    assert!(prevented > 0);
}

#[test]
fn unused_id_is_taken_only_from_a_current_member_table() {
    let config = config(Setup::Listed, false);
    let directory = Unbound::default();
    let own = first_member(&config, &directory);
    let replaying = Kind::Member {
        has_fingerprint: true,
        record: Record::Unused,
        is_led: false,
    };
    let mut survey = survey(&own, [replaying, Kind::Silent], None, WAIT_FOR_ALL);
    let Response::Member(remote) = &mut survey.peers.get_mut(URLS[1]).unwrap().response else {
        unreachable!()
    };
    remote.is_current = false;
    assert_eq!(decide(&own, &survey), wait(None));
    // The quorum can depend on this member.
    survey.elapsed = WAIT_FOR_START;
    assert!(matches!(decide(&own, &survey), Decision::Create { cluster_id: CLUSTER, .. }));
}

fn first_member<'a>(config: &'a Config, directory: &'a Unbound) -> Own<'a> {
    Own {
        etcd: None,
        etcd_peers: &[],
        config,
        id: Some(1),
        incarnation: INCARNATION,
        directory,
    }
}

fn starting_reports(survey: &mut Survey) -> impl Iterator<Item = &mut Report> {
    survey.peers.values_mut().filter_map(|peer| match &mut peer.response {
        Response::Starting(report) => Some(report),
        _ => None,
    })
}

#[test]
fn only_etcds_command_line_creates_an_empty_cluster_without_a_member() {
    let (mut config, directory) = (config(Setup::Listed, false), Unbound::default());
    let without_third = |config: &Config| {
        let own = first_member(config, &directory);
        decide(&own, &survey(&own, [Kind::Twin, Kind::Silent], None, 100 * WAIT_FOR_START))
    };
    let Decision::Wait(Wait { reason, votes: None, .. }) = without_third(&config) else {
        panic!("the member votes")
    };
    assert!(reason.unwrap().contains("Missing members: 3."));
    config.as_etcd = Some(metcd_setup::config::AsEtcd::default());
    assert!(matches!(without_third(&config), Decision::Wait(Wait { votes: Some(_), .. })));
}

#[test]
fn absent_member_does_not_lower_the_level_of_a_restored_cluster() {
    let config = config(Setup::Listed, false);
    let restored = Some(RestoredState {
        jumps: true,
        etcd: None,
        fingerprint: BACKUP,
        members: config.cluster.members.clone(),
    });
    // All members have promised the ballot of this member, so it proposes a level.
    let votes = Votes {
        fingerprint: BACKUP,
        promised: Ballot { round: 1, member: 1 },
        accepted: None,
    };
    let directory = Unbound {
        restored,
        votes: Some(votes),
    };
    let own = first_member(&config, &directory);
    for third in [Kind::Twin, Kind::Silent] {
        let mut survey = survey(&own, [Kind::Twin, third], None, WAIT_FOR_ALL);
        for report in starting_reports(&mut survey) {
            report.level = 5;
            report.votes = votes;
        }
        let Decision::Wait(Wait { votes: Some(votes), .. }) = decide(&own, &survey) else {
            panic!("the member does not vote")
        };
        assert_eq!(votes.accepted.unwrap().founding.level, 5, "{third:?}");
    }
}

#[test]
fn cluster_of_an_older_member_is_recognized_by_its_id() {
    let config = config(Setup::Listed, false);
    let directory = Unbound::default();
    let own = first_member(&config, &directory);
    let creator = Kind::Member {
        has_fingerprint: true,
        record: Record::Unused,
        is_led: true,
    };
    let fingerprint = own.fingerprint().unwrap();
    for (cluster_id, follows) in [(fingerprint, true), (CLUSTER, false)] {
        let mut survey = survey(&own, [creator; 2], None, WAIT_FOR_START);
        for peer in survey.peers.values_mut() {
            let Response::Member(remote) = &mut peer.response else {
                unreachable!()
            };
            remote.cluster_id = cluster_id;
            remote.report.founding = None;
        }
        let decision = decide(&own, &survey);
        let create = Decision::Create {
            cluster_id,
            founding: None,
        };
        assert_eq!(decision == create, follows, "{decision:?}");
    }
}

#[test]
fn majority_waits_longer_for_an_older_member_that_probes_before_it_listens() {
    let mut config = config(Setup::Listed, false);
    config.as_etcd = Some(metcd_setup::config::AsEtcd::default());
    let directory = Unbound::default();
    let own = first_member(&config, &directory);
    let mut survey = survey(&own, [Kind::Twin, Kind::Silent], None, WAIT_FOR_ALL);
    assert_ne!(decide(&own, &survey), wait(None));
    survey.peers.get_mut(URLS[2]).unwrap().addressed = Some(0);
    assert_eq!(decide(&own, &survey), wait(None));
    survey.elapsed = WAIT_FOR_START;
    assert_ne!(decide(&own, &survey), wait(None));
}

#[test]
fn conversion_prefers_compared_content_at_each_level() {
    let config = config(Setup::Listed, false);
    let directory = Unbound::default();
    let log = |member_id, content| EtcdLog {
        cluster_id: 0xe7cd,
        member_id,
        last: (2, 10),
        voters: vec![1, 2, 3],
        content,
        ..EtcdLog::default()
    };
    let unreadable = log(1, None);
    let own = Own {
        etcd: Some(&unreadable),
        ..first_member(&config, &directory)
    };
    for level in [4, 5] {
        let report = Report {
            id: Some(2),
            level,
            etcd: Some(log(2, Some(metcd_storage::snapshot::etcd::Digests::default()))),
            ..Report::default()
        };
        let mut survey = survey(&first_member(&config, &directory), [Kind::Silent; 2], None, WAIT_FOR_ALL);
        survey.peers.get_mut(URLS[1]).unwrap().response = Response::Starting(report);
        assert!(!matches!(decide(&own, &survey), Decision::Convert(_)), "level {level}");
    }
}
