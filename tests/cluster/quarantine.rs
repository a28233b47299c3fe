//! State divergence. Members compare their hashes every 10,000 log entries. A member that differs from the majority reports this and stops
//! serving, while its peers continue.
//!
//! To simulate a silently lost write, the tests stop a member with a sled store, delete one key from its index and restart it. All
//! remaining checksums are valid, so the loss goes unnoticed. The next write of that key creates a different version on that member.

use std::ops::{Bound, ControlFlow};
use std::time::Duration;

use metcd_core::kv_store::{KvStore, Order, Table, WriteBatch};
use metcd_core::state::command::HashReport;
use metcd_core::state::divergence::HASH_REPORT_INTERVAL;
use metcd_harness::load::{Writers, check};
use metcd_harness::{Cluster, Node, SOON, Setup, assert_contains, eventually, in_time, soon};
use metcd_storage::store::{self, StoreBackend};
use prost::Message as _;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::membership::voters_are;
use crate::replacing::replace;

/// Entries reserved before the hash comparison for two joins, a restart and an election.
const ROOM: u64 = 400;

/// Advances the log to `index` with pipelined deletes of a missing key. They execute sequentially, so each adds about one entry and never
/// more.
async fn pass(cluster: &Cluster, id: u64, index: u64, connections: u64) {
    const AT_ONCE: u64 = 50;
    let port = cluster.nodes.iter().find(|node| node.id == id).unwrap().client_port;
    eventually(&format!("index {index}"), SOON, async || {
        let missing = index.saturating_sub(cluster.status(id).await["applied_index"].as_u64()?);
        let mut tasks = JoinSet::new();
        for _ in 0..connections {
            let mut left = missing.div_ceil(connections);
            tasks.spawn(async move {
                let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
                while left > 0 {
                    let count = left.min(AT_ONCE) as usize;
                    left -= count as u64;
                    let requests = "DELETE /nothing HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n".repeat(count);
                    stream.write_all(requests.as_bytes()).await.unwrap();
                    let mut responses = Vec::new();
                    while String::from_utf8_lossy(&responses).matches("\"not_found\"").count() < count {
                        let read = stream.read_buf(&mut responses).await.unwrap();
                        assert_ne!(
                            read,
                            0,
                            "member {id} closed the connection: {}",
                            String::from_utf8_lossy(&responses)
                        );
                    }
                }
            });
        }
        while let Some(ended) = tasks.join_next().await {
            ended.unwrap();
        }
        (missing == 0).then_some(())
    })
    .await;
}

/// Stops a member gracefully, modifies its store and restarts it.
async fn tamper(cluster: &mut Cluster, id: u64, change: impl Fn(&dyn KvStore) -> WriteBatch) {
    cluster.stop(id).await;
    let store = store::open(StoreBackend::Sled, &cluster.node(id).data_dir.join("store")).unwrap();
    store.write(change(&*store)).unwrap();
    store.close().unwrap();
    drop(store);
    cluster.node(id).start();
}

/// Returns a batch that deletes the only version of a key.
fn losing(store: &dyn KvStore, key: &str) -> WriteBatch {
    let mut batch = WriteBatch::default();
    let everything = (Bound::Unbounded, Bound::Unbounded);
    store
        .scan(Table::Index, everything, Order::Asc, &mut |index_key, _| {
            if index_key.starts_with(key.as_bytes()) {
                batch.delete(Table::Index, index_key);
            }
            ControlFlow::Continue(())
        })
        .unwrap();
    assert_eq!(batch.ops.len(), 1, "{key} has one version");
    batch
}

/// Starts three members with a log just before the first hash comparison. Members 2 and 3 have sled stores.
async fn about_to_compare() -> Cluster {
    // Writing 10,000 entries is faster on a single member without syncs. The peers then receive a snapshot.
    let mut cluster = Cluster::start(Setup::of(1).set("wal.sync=false").alone()).await;
    assert!(cluster.put(1, "victim", "first").await.unwrap().is_success());
    pass(&cluster, 1, HASH_REPORT_INTERVAL - ROOM, 2).await;
    for id in [2, 3] {
        let node = cluster.joiner(Some(id));
        node.set_arg("--store", "sled");
        node.start();
        cluster.ready(id).await;
    }
    voters_are(&cluster, 1, &[1, 2, 3]).await;
    let applied = cluster.status(1).await["applied_index"].as_u64().unwrap();
    assert!(applied + ROOM / 4 < HASH_REPORT_INTERVAL, "the log is at {applied} already");
    cluster
}

/// Returns the status, code and outcome of an error, and whether it has a `Retry-After` header.
async fn refusal(request: reqwest::RequestBuilder) -> (u16, String, String, bool) {
    let response = request.send().await.unwrap();
    let status = response.status().as_u16();
    let retry = response.headers().contains_key("retry-after");
    let problem: Value = response.json().await.unwrap_or_default();
    let text = |name: &str| problem[name].as_str().unwrap_or_default().to_owned();
    (status, text("code"), text("outcome"), retry)
}

async fn logs_quarantine(node: &Node, reason: &str) {
    let is_report = |line: &str| line.contains("ERROR") && line.contains(reason);
    soon("the quarantine to be logged", async || node.log_text().lines().any(is_report)).await;
}

async fn metric(cluster: &Cluster, id: u64, name: &str) -> Option<String> {
    let text = cluster.get(id, "metrics").await.1;
    let line = text.lines().find(|line| line.split([' ', '{']).next() == Some(name))?;
    line.rsplit(' ').next().map(str::to_owned)
}

async fn quarantined(cluster: &Cluster, id: u64) -> String {
    eventually(&format!("member {id} to be quarantined"), SOON, async || {
        cluster.status(id).await["quarantined"].as_str().map(str::to_owned)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diverged_leader_transfers_leadership_and_stops_serving() {
    let mut cluster = about_to_compare().await;
    let (status, lease) = cluster.post(3, "/v1/leases", json!({ "ttl": 600 })).await;
    assert_eq!(status, 201, "{lease}");
    let lease: u64 = lease["id"].as_str().unwrap().parse().unwrap();
    let its_time = format!("/v1/leases/{lease}?timeout=60s");
    // The linearizable read ensures that member 2 applies the grant before the lease is deleted.
    assert_eq!(cluster.get(2, "victim").await, (200, "first".to_owned()));
    tamper(&mut cluster, 2, |store| {
        let mut batch = losing(store, "victim");
        let key = lease.to_be_bytes();
        assert!(store.get(Table::Lease, &key).unwrap().is_some(), "there is a lease to lose");
        batch.delete(Table::Lease, key);
        batch
    })
    .await;
    cluster.ready(2).await;
    // Only member 2 applies the following put as the creation of a key.
    assert_eq!(cluster.get(2, "victim").await.0, 404, "the modified store is not rebuilt");
    assert!(cluster.put(1, "victim", "second").await.unwrap().is_success());
    soon("member 2 to lead, which has lost the lease, too", async || {
        cluster.have_lead(1, 2).await;
        cluster.call(Method::GET, 2, &its_time, None).await.0 == 404
    })
    .await;
    assert!(cluster.status(2).await["quarantined"].is_null());
    let watch = cluster
        .http
        .get(format!("{}/v1/watch?prefix=never", cluster.url(2)))
        .timeout(Duration::from_secs(600))
        .send()
        .await
        .unwrap();
    assert_eq!(watch.status(), 200);
    let watch = tokio::spawn(watch.text());

    let writers = Writers::start_slow(&cluster.urls(), 6, "w", Duration::from_millis(20));
    writers.progress(20).await;
    pass(&cluster, 3, HASH_REPORT_INTERVAL, 1).await;
    let reason = quarantined(&cluster, 2).await;
    let told = format!("the state of member 2 at index {HASH_REPORT_INTERVAL} differs from that of 2 of 3 voters");
    assert_eq!(reason, told);
    // Leader requests wait for a leader that has not diverged.
    let keep = format!("/v1/leases/{lease}/keepalive?timeout=60s");
    for (method, path) in [(Method::GET, &its_time), (Method::POST, &keep)] {
        let (status, response) = cluster.call(method, 3, path, None).await;
        assert_eq!(status, 200, "{path}: {response}");
    }

    // All endpoints report the quarantine, and no request is served from the local state.
    let (http, url) = (cluster.http.clone(), cluster.url(2));
    let rejected = |outcome: &str| (503, "quarantined".to_owned(), outcome.to_owned(), true);
    for read in [
        "/victim",
        "/victim?consistency=serializable",
        "/v1/kv?prefix=",
        "/v1/hash",
        "/readyz",
    ] {
        assert_eq!(refusal(http.get(format!("{url}{read}"))).await, rejected(""), "{read}");
    }
    let new_watch = || http.get(format!("{url}/v1/watch?key=a"));
    assert_eq!(refusal(new_watch().header("accept", "application/x-ndjson")).await, rejected(""));
    // An `EventSource` gets the error in the stream, because it would not reconnect after a status other than 200.
    let told_in_stream = new_watch().send().await.unwrap().text().await.unwrap();
    assert!(
        told_in_stream.starts_with("event: error") && told_in_stream.contains("\"quarantined\""),
        "{told_in_stream}"
    );
    assert_eq!(refusal(http.put(format!("{url}/k")).body("v")).await, rejected("not_applied"));
    let txn = json!({ "then": [{ "put": { "key": "k", "value": "v" } }] });
    assert_eq!(
        refusal(http.post(format!("{url}/v1/txn")).json(&txn)).await,
        rejected("not_applied")
    );
    assert_eq!(http.get(format!("{url}/health")).send().await.unwrap().status(), 503);
    assert_eq!(http.get(format!("{url}/livez")).send().await.unwrap().status(), 200);
    let flags = [
        metric(&cluster, 1, "metcd_quarantined").await,
        metric(&cluster, 2, "metcd_quarantined").await,
    ];
    assert_eq!(flags, [Some("0".to_owned()), Some("1".to_owned())]);
    logs_quarantine(cluster.node(2), &told).await;

    // The healthy members continue with a new leader.
    eventually("member 2 to transfer leadership", SOON, async || {
        (cluster.status(1).await["leader"].as_u64()? != 2).then_some(())
    })
    .await;
    writers.progress(50).await;
    let record = writers.stop().await;
    assert!(record.unknown.is_empty(), "{:?}", record.unknown.first());
    let other = record.refused.iter().find(|(_, reason)| !reason.contains("\"quarantined\""));
    assert_eq!(other, None);
    for id in [1, 3] {
        check(&cluster, id, "w", &record).await;
        assert_eq!(cluster.get(id, "victim").await, (200, "second".to_owned()));
        cluster.ready(id).await;
    }
    cluster.same_content(&[1, 3]).await;

    // An open watch is closed with the same error.
    let stream = in_time("the watch is closed", watch).await.unwrap().unwrap();
    assert_contains(&stream, &["event: error", "\"quarantined\""]);

    // The quarantine survives a restart. Only a replacement resolves it.
    cluster.node(2).restart();
    assert_eq!(quarantined(&cluster, 2).await, told);
    let peer_url = cluster.joiner(Some(4)).peer_url.clone();
    cluster.node(4).start();
    replace(&cluster, 1, 2, (4, &peer_url)).await;
    voters_are(&cluster, 1, &[1, 3, 4]).await;
    assert_eq!(cluster.node(2).ended(SOON).await.code(), Some(1));
    cluster.ready(4).await;
    check(&cluster, 4, "w", &record).await;
    cluster.same_content(&[1, 3, 4]).await;
}

/// Stored format of the hash reports.
#[derive(Clone, PartialEq, prost::Message)]
struct Reports {
    #[prost(message, repeated, tag = "1")]
    reports: Vec<HashReport>,
}

/// Without a majority, the correct state is unknown. The reports are written directly to all stores, because the previous test covers
/// reporting.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_are_rejected_if_all_states_differ_until_a_member_is_replaced() {
    let mut cluster = Cluster::start(Setup::of(3).engines("sled", "sled")).await;
    assert!(cluster.put(1, "k", "before").await.unwrap().is_success());
    for id in 1..=3 {
        tamper(&mut cluster, id, |_| {
            let report = |member: u64| HashReport {
                member,
                index: HASH_REPORT_INTERVAL,
                hash: vec![member as u8; 16].into(),
            };
            let mut batch = WriteBatch::default();
            let record = Reports {
                reports: (1..=3).map(report).collect(),
            };
            batch.put(Table::Meta, &b"reports"[..], record.encode_to_vec());
            batch
        })
        .await;
        if id < 3 {
            eventually("a leader", SOON, async || cluster.status(id).await["leader"].as_u64()).await;
        }
    }
    cluster.leader().await;
    let told = format!("the voters' states differ at index {HASH_REPORT_INTERVAL}, without a majority that agrees");
    let http = cluster.http.clone();
    for id in 1..=3 {
        assert_eq!(quarantined(&cluster, id).await, told);
        let put = http.put(format!("{}/k", cluster.url(id))).body("during");
        assert_eq!(refusal(put).await, (503, "quarantined".into(), "not_applied".into(), true));
        assert_eq!(metric(&cluster, id, "metcd_quarantined").await, Some("1".to_owned()));
        logs_quarantine(cluster.node(id), &told).await;
    }
    // Reads continue, because no member has better data. Writes resume after an operator resolves the conflict with a replacement.
    let leader = cluster.leader().await;
    let gone = leader % 3 + 1;
    assert_eq!(cluster.get(gone, "k").await, (200, "before".to_owned()));
    let peer_url = cluster.joiner(Some(4)).peer_url.clone();
    cluster.node(4).start();
    replace(&cluster, leader, gone, (4, &peer_url)).await;
    let voters: Vec<u64> = (1..=4).filter(|&id| id != gone).collect();
    voters_are(&cluster, leader, &voters).await;
    assert!(cluster.put(leader, "k", "after").await.unwrap().is_success());
    cluster.ready(4).await;
    assert_eq!(cluster.get(4, "k").await, (200, "after".to_owned()));
}
