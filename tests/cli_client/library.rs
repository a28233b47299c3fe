//! The typed methods of the crate `metcd-client`, and the first example of its documentation.

use std::path::Path;
use std::time::Duration;

use metcd_client::CompareOp::{Equal, Greater, Less, NotEqual};
use metcd_client::{Client, ClientError, Compare, Health, KeyValue, ListOptions, Op, OpResponse, RaftRole, Range, Txn};
use metcd_harness::{metcd_path, not_tested, program};

use crate::support::{SOON, Server, succeeds};

fn client(servers: &[Server]) -> Client {
    let urls = servers.iter().map(|server| &server.url);
    Client::new(urls).unwrap().with_timeout(Duration::from_secs(60))
}

fn keys(kvs: &[KeyValue]) -> Vec<&[u8]> {
    kvs.iter().map(|kv| &kv.key[..]).collect()
}

fn between(start: Option<&str>, end: Option<&str>) -> Range {
    let [start, end] = [start, end].map(|bound| bound.map(Vec::from));
    Range::Between { start, end }
}

#[test]
fn first_example_runs_while_the_first_member_is_down() {
    let example = Path::new(metcd_path()).with_file_name("examples/tour");
    let modified = |path: &Path| path.metadata().and_then(|file| file.modified()).ok();
    if modified(&example) < modified(Path::new("clients/rust/examples/tour.rs")) {
        not_tested("the first example of the client. Run cargo build --example tour");
        return;
    }
    let (mut servers, _dir) = Server::cluster(3);
    servers[0].kill();
    let urls = Vec::from_iter(servers.iter().map(|server| server.url.as_str()));
    succeeds(program(example).env("METCD_ENDPOINTS", urls.join(",")));
    assert_eq!(servers[1].ok(&["get", "jobs/report"]), "done");
}

#[tokio::test]
async fn comparisons_have_each_target_and_relation() {
    let servers = [Server::start()];
    let client = client(&servers);
    let lease = client.grant_lease_as(u64::MAX >> 1, Duration::from_secs(600)).await.unwrap();
    let lease: u64 = lease.id.parse().unwrap();
    let created = client.put(b"a\xff", "").await.unwrap().revision;
    let attach = Txn::new().then(Op::put(b"a\xff", b"\xfe").with_lease(lease));
    let modified = client.transact(&attach).await.unwrap().revision;
    for (compare, is_true) in [
        (Compare::value(b"a\xff", Equal, b"\xfe"), true),
        (Compare::value(b"a\xff", Less, "z"), false),
        (Compare::value("missing", NotEqual, "z"), false),
        (Compare::version(b"a\xff", Greater, 1), true),
        (Compare::version(b"a\xff", Less, 2), false),
        (Compare::create_revision(b"a\xff", Equal, created), true),
        (Compare::mod_revision(b"a\xff", NotEqual, modified), false),
        (Compare::lease(b"a\xff", Equal, lease), true),
        (Compare::version(Range::Prefix("a".into()), Equal, 0), false),
        (Compare::version(between(Some("b"), None), Equal, 0), true),
        (Compare::version(between(None, Some("a")), Equal, 0), true),
        (Compare::version(between(None, None), Equal, 2), true),
    ] {
        let response = client.transact(&Txn::new().when(compare.clone())).await.unwrap();
        assert_eq!((response.succeeded, response.revision), (is_true, modified), "{compare:?}");
    }
}

#[tokio::test]
async fn each_operation_has_a_typed_result() {
    let servers = [Server::start()];
    let client = client(&servers);
    for key in [b"a", b"b", b"c"] {
        client.put(key, "old").await.unwrap();
    }
    let last_two = ListOptions {
        limit: Some(2),
        descending: true,
        keys_only: true,
        ..ListOptions::default()
    };
    let nested = Txn::new().when(Compare::version("a", Equal, 0)).or_else(Op::get("a"));
    let txn = Txn::new()
        .then(Op::list(between(None, None), &last_two))
        .then(Op::put("a", "new").with_prev())
        .then(Op::delete(between(Some("b"), Some("d"))).with_prev())
        .then(Op::delete("missing"))
        .then(Op::txn(nested));
    let responses = client.transact(&txn).await.unwrap().responses;
    let [list, put, delete, missing, nested] = &responses[..] else {
        panic!("{responses:?}")
    };
    assert!(matches!(list, OpResponse::Get { kvs, count: 3, more: true, .. } if keys(kvs) == [b"c", b"b"] && kvs[0].value.is_empty()));
    assert!(matches!(put, OpResponse::Put { created: false, prev: Some(prev), .. } if prev.value == b"old"));
    assert!(matches!(delete, OpResponse::Delete { deleted: 2, prev, .. } if keys(prev) == [b"b", b"c"]));
    assert!(matches!(missing, OpResponse::Delete { deleted: 0, prev, .. } if prev.is_empty()));
    assert!(matches!(nested, OpResponse::Txn { succeeded: false, responses, .. }
        if matches!(&responses[..], [OpResponse::Get { kvs, .. }] if kvs[0].value == b"new")));
}

#[tokio::test]
async fn unusable_options_and_a_lost_lock_change_nothing() {
    let servers = [Server::start()];
    let client = client(&servers);
    let write = Txn::new().then(Op::put("a", ""));
    let paged = ListOptions {
        after: Some("a".to_owned()),
        ..ListOptions::default()
    };
    for op in [
        Op::get("b").with_prev(),
        Op::delete("b").with_lease(1),
        Op::list(between(None, None), &paged),
        // As in `delete_range`, only the empty prefix deletes all keys.
        Op::delete(between(None, None)),
    ] {
        let error = client.transact(&write.clone().or_else(op.clone())).await.unwrap_err();
        assert_eq!(error.code(), Some("invalid_request"), "{op:?}");
    }
    let error = client.transact(&Txn::new().then(Op::txn(write.clone()).with_prev())).await;
    assert!(matches!(error, Err(ClientError::Invalid(_))), "{error:?}");

    let lock = client.lock(b"job", Duration::from_secs(600)).await.unwrap();
    let fenced = lock.fenced();
    assert!(fenced.transact(&Txn::new().then(Op::put("b", ""))).await.unwrap().succeeded);
    lock.release().await.unwrap();
    assert_eq!(fenced.transact(&write).await.unwrap_err().code(), Some("lock_lost"));
    assert_eq!(client.get(b"a").await.unwrap(), None);
}

#[tokio::test]
async fn status_and_health_report_a_full_store() {
    let servers = [Server::start_with(&["--set", "limits.max_store_bytes=100000"])];
    let client = client(&servers);
    assert_eq!(client.member_health().await.unwrap(), Health::default());
    let mut revision = 0;
    while let Ok(put) = client.put(b"a", vec![0; 30_000]).await {
        revision = put.revision;
        assert!(revision < 100, "the store has no limit");
    }
    let status = client.member_status().await.unwrap();
    assert_eq!(
        (status.role, status.leader, status.ready),
        (RaftRole::Leader, Some(status.id), true)
    );
    assert_eq!((status.revision, status.store.max_bytes), (revision, 100_000));
    let health = client.member_health().await.unwrap();
    assert!(health.writes_refused.is_some() || health.store_warning.is_some(), "{health:?}");
    assert_eq!(status.writes_refused.is_some(), health.writes_refused.is_some());
}

#[tokio::test]
async fn writes_of_many_clients_need_few_idempotency_records() {
    let server = Server::start_with(&["--set", "idempotency.max_entries=1"]);
    for _ in 0..50 {
        let client = Client::new([&server.url]).unwrap().with_timeout(SOON);
        let puts = (0..4).map(|_| client.put(b"k", "v"));
        futures_util::future::try_join_all(puts).await.unwrap();
    }
    assert_eq!(server.ok(&["put", "k", "v"]).trim(), "revision 202");
    let metrics = std::process::Command::new("curl")
        .arg(format!("{}/metrics", server.url))
        .output()
        .unwrap();
    let metrics = String::from_utf8(metrics.stdout).unwrap();
    let sessions = metrics.lines().find_map(|line| line.strip_prefix("metcd_idempotency_sessions "));
    // Other tests of this process share the sessions.
    assert!((5..100).contains(&sessions.unwrap().parse::<u64>().unwrap()), "{sessions:?}");
}
