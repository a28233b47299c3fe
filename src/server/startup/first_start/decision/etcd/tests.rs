use metcd_core::state::command::MemberRecord;
use metcd_setup::config::{AsEtcd, Config};
use metcd_setup::datadir::unbound::Unbound;

use super::*;
use crate::raft_loop::{CheckReport, CheckState};
use crate::startup::first_start::decision::{Join, Peer, Wait};
use crate::startup::probe::{Remote, Report};

const ETCD: u64 = 0xe7cd;

fn url(id: u64) -> String {
    format!("http://member{id}:1")
}

fn log(member_id: u64, last: (u64, u64)) -> EtcdLog {
    EtcdLog {
        cluster_id: ETCD,
        member_id,
        last,
        voters: vec![1, 2, 3],
        ..EtcdLog::default()
    }
}

fn starting(log: &EtcdLog) -> (u64, Response) {
    let report = Report {
        id: Some(log.member_id),
        level: 4,
        etcd: Some(log.clone()),
        ..Report::default()
    };
    (log.member_id, Response::Starting(report))
}

/// Member 1 has converted a log that ends at (2, 10).
fn converted(has_committed: bool, change: impl FnOnce(&mut Remote)) -> (u64, Response) {
    let record = |id| MemberRecord {
        id,
        peer_url: url(id),
        ..MemberRecord::default()
    };
    let past = EtcdPast {
        cluster_id: ETCD,
        term: 2,
        index: 10,
        digest: 0,
    };
    let founding = Founding {
        fingerprint: ETCD,
        level: 4,
        created_ms: 1,
        is_restored: true,
        etcd: Some(past),
    };
    let mut remote = Remote {
        cluster_id: 0xc1,
        applied_index: 1 + u64::from(has_committed),
        members: [1, 2, 3].map(record).into(),
        report: CheckReport {
            state: CheckState::Serving,
            founding: Some(founding),
            ..CheckReport::default()
        },
        is_led: has_committed,
        is_current: true,
        ..Remote::default()
    };
    change(&mut remote);
    (1, Response::Member(remote))
}

/// Returns the kind of the decision, or its message. The other members of 1 to 3 are silent.
fn outcome(log: &EtcdLog, force_new_cluster: bool, responses: &[(u64, Response)]) -> String {
    let mut config = Config::default();
    config.cluster.members.clear();
    config.advertise.peer_url = url(log.member_id);
    config.as_etcd = Some(AsEtcd {
        force_new_cluster,
        ..AsEtcd::default()
    });
    let urls: Vec<String> = (1..=3).filter(|id| *id != log.member_id).map(url).collect();
    let silent = urls.iter().map(|url| (url.clone(), Response::Silent));
    let responses = silent.chain(responses.iter().map(|(id, response)| (url(*id), response.clone())));
    let peer = |(url, response)| {
        (
            url,
            Peer {
                response,
                ..Peer::default()
            },
        )
    };
    let survey = Survey {
        peers: responses.map(peer).collect(),
        elapsed: WAIT_FOR_ALL,
        ..Survey::default()
    };
    let own = Own {
        config: &config,
        id: Some(log.member_id),
        incarnation: 5,
        directory: &Unbound::default(),
        etcd: Some(log),
        etcd_peers: &urls,
    };
    match super::super::decide(&own, &survey) {
        Decision::Convert(_) => "convert".to_owned(),
        Decision::Join(Join::Listed { id, .. }) if id == log.member_id => "join".to_owned(),
        Decision::Wait(Wait { reason, .. }) => format!("wait: {}", reason.unwrap_or_default()),
        Decision::Refuse(message) => format!("exit: {message}"),
        other @ (Decision::Create { .. } | Decision::Join(_) | Decision::Replace(_)) => panic!("{other:?}"),
    }
}

#[test]
fn exactly_one_member_of_a_majority_converts_and_it_has_the_newest_log() {
    let positions = [None, Some((2, 10)), Some((2, 12)), Some((3, 11))];
    for choice in 0..positions.len().pow(3) {
        let position = |id: u64| positions[choice / positions.len().pow(id as u32 - 1) % positions.len()];
        let logs: Vec<EtcdLog> = (1..=3).filter_map(|id| Some(log(id, position(id)?))).collect();
        let converts = |own: &&EtcdLog| {
            let peers: Vec<_> = logs.iter().filter(|peer| peer != own).map(starting).collect();
            outcome(own, false, &peers) == "convert"
        };
        let sources: Vec<_> = logs.iter().filter(converts).map(|log| log.last).collect();
        let newest = logs.iter().map(|log| log.last).max().filter(|_| logs.len() >= 2);
        assert_eq!(sources, Vec::from_iter(newest), "{logs:?}");
    }
}

#[test]
fn only_stopped_voters_of_the_same_cluster_and_snapshot_count() {
    let own = log(1, (2, 10));
    let older = log(2, (2, 9));
    let with = |change: fn(&mut EtcdLog)| {
        let mut peer = older.clone();
        change(&mut peer);
        outcome(&own, false, &[starting(&peer)])
    };
    assert_eq!(with(|_| {}), "convert");
    assert!(with(|peer| peer.cluster_id += 1).contains("Missing members: [2, 3]"));
    assert!(with(|peer| peer.member_id = 4).contains("Missing members: [2, 3]"), "a learner");
    assert!(with(|peer| (peer.last, peer.digest) = ((2, 10), 7)).contains("different snapshots"));
    let running = (3, Response::Etcd("3.7.4".into()));
    assert!(outcome(&own, false, &[starting(&older), running]).contains("etcd is running"));
    let learner = starting(&log(4, (2, 11)));
    assert_eq!(outcome(&own, false, &[starting(&older), learner]), "convert");
    let is_converting = true;
    let busy = starting(&EtcdLog { is_converting, ..older });
    assert!(outcome(&own, false, &[busy, starting(&log(3, (2, 8)))]).contains("member 2 has the newest Raft log"));
}

#[test]
fn a_late_member_joins_only_if_the_cluster_has_its_acknowledged_writes() {
    let late = |last, committed, cluster| outcome(&EtcdLog { committed, ..log(3, last) }, false, &[cluster]);
    assert_eq!(late((2, 10), (2, 9), converted(false, |_| {})), "join");
    assert!(late((2, 11), (2, 9), converted(false, |_| {})).starts_with("wait"));
    assert_eq!(late((2, 11), (2, 10), converted(true, |_| {})), "join");
    assert!(late((3, 9), (3, 9), converted(true, |_| {})).contains("has committed writes on this member"));
    let used = converted(true, |remote| remote.members[2].incarnation = 9);
    assert!(late((2, 10), (2, 10), used).contains("does not belong to the running cluster"));
    let removed = converted(true, |remote| drop(remote.members.pop()));
    assert!(late((2, 10), (2, 10), removed).starts_with("exit"));
    // Members 2 and 3 have run as etcd after member 1 created its cluster.
    let peers = [converted(false, |_| {}), starting(&log(2, (3, 20)))];
    assert_eq!(outcome(&log(3, (3, 21)), false, &peers), "convert");
}

#[test]
fn only_one_forced_member_creates_a_cluster() {
    let alone = |id| EtcdLog {
        voters: vec![id],
        ..log(id, (2, 10))
    };
    let forced = |id| {
        let (id, forces) = (Some(id), Some(ETCD));
        Response::Starting(Report {
            id,
            forces,
            ..Report::default()
        })
    };
    assert_eq!(outcome(&alone(2), true, &[(3, forced(3)), starting(&log(1, (9, 99)))]), "convert");
    assert!(outcome(&alone(2), true, &[(1, forced(1))]).contains("only one member"));
    let busy = Report {
        id: Some(3),
        forces: Some(ETCD),
        etcd: Some(EtcdLog {
            is_converting: true,
            ..alone(3)
        }),
        ..Report::default()
    };
    assert!(outcome(&alone(2), true, &[(3, Response::Starting(busy))]).contains("only one member"));
    assert!(outcome(&alone(2), true, &[converted(true, |_| {})]).starts_with("wait"));
    assert!(outcome(&log(1, (2, 10)), false, &[starting(&log(2, (2, 9))), (3, forced(3))]).contains("only one member"));
}

#[test]
fn a_member_with_a_corruption_alarm_supports_a_peer_and_does_not_convert() {
    let alarmed = |id, index, named| EtcdLog {
        corrupted: vec![named],
        ..log(id, (2, index))
    };
    let with = |own, peers: &[EtcdLog]| outcome(&own, false, &Vec::from_iter(peers.iter().map(starting)));
    assert!(with(alarmed(1, 10, 1), &[alarmed(2, 10, 1)]).starts_with("wait"));
    assert_eq!(with(alarmed(2, 10, 1), &[alarmed(1, 10, 1)]), "convert");
    // Entry 11 can be acknowledged, unless member 3 lacks it too.
    assert!(with(alarmed(2, 10, 1), &[alarmed(1, 11, 1)]).contains("CORRUPT"));
    assert_eq!(with(alarmed(2, 10, 1), &[alarmed(1, 11, 1), alarmed(3, 10, 1)]), "convert");
    assert!(with(alarmed(1, 10, 0), &[alarmed(2, 10, 0)]).contains("CORRUPT"), "unidentified");
    assert_eq!(with(log(1, (2, 11)), &[alarmed(2, 10, 1)]), "convert", "disarmed");
    let forced = EtcdLog {
        voters: vec![1],
        ..alarmed(1, 10, 0)
    };
    assert_eq!(outcome(&forced, true, &[]), "convert");
}
