//! The default retention of the history, on members whose data is older than an hour.

use std::time::{Duration, Instant};

use metcd_core::state::command::Stamp;
use metcd_core::wal::WalBatch;
use metcd_harness::{Cluster, Setup, copy_dir, metcd_path, noise, program, soon, succeeds};
use metcd_storage::wal;
use raft::eraftpb::Entry;
use reqwest::Method;
use serde_json::json;

const KIB: usize = 1024;
/// The revision of the value that was deleted.
const BEFORE_DELETION: u64 = 2;

async fn put(cluster: &Cluster, id: u64, key: &str, bytes: usize) -> u16 {
    let key = format!("{key}?timeout=25s");
    cluster.put(id, &key, &noise(bytes)).await.unwrap().as_u16()
}

/// Writes a key that needs the space of the old history. A busy machine can outlast the wait, but the write must not fail without one.
async fn put_after_compaction(cluster: &Cluster, id: u64, key: &str, bytes: usize) {
    soon("space for the write", async || {
        let began = Instant::now();
        let status = put(cluster, id, key, bytes).await;
        assert!(status < 300 || began.elapsed() >= Duration::from_secs(2), "{status}");
        status < 300
    })
    .await;
}

/// Returns a stopped member that has deleted two keys at least 70 minutes ago. One had 50 KiB.
async fn aged_member() -> Cluster {
    let mut cluster = Cluster::start(Setup::of(1)).await;
    cluster.put_soon(1, "app/secret", "old").await;
    assert_eq!(put(&cluster, 1, "team/report", 50 * KIB).await, 201);
    for key in ["/app/secret", "/team/report"] {
        assert!(cluster.delete(1, key).await.0 < 300);
    }
    let engine = serde_json::from_value(cluster.status(1).await["wal"]["engine"].take()).unwrap();
    cluster.stop(1).await;

    // A member ignores jumps of its clock, but continues at the cluster time of its last entry. The first entry dates the last revision.
    let mut log = wal::open(engine, &cluster.node(1).data_dir.join("wal"), true).unwrap();
    let found = log.recovered().clone();
    let entries = [30, 100].into_iter().zip(found.last_index + 1..).map(|(minutes, index)| Entry {
        index,
        term: found.hard_state.term,
        context: Stamp(minutes * 60_000).encode(),
        ..Entry::default()
    });
    let entries = entries.collect();
    log.append(&WalBatch { entries, hard_state: None }).unwrap();
    log.close().unwrap();
    cluster
}

async fn has_old_value(cluster: &Cluster, id: u64) -> bool {
    match cluster.get(id, &format!("app/secret?revision={BEFORE_DELETION}")).await {
        (200, value) if value == "old" => true,
        (410, _) => false,
        other => panic!("{other:?}"),
    }
}

/// The expiry of a key shows that the leader has run its periodic checks during this time.
async fn assert_old_value_stays(cluster: &Cluster, id: u64) {
    cluster.put_soon(id, "timer?ttl=3s", "x").await;
    soon("the expiry of the timer", async || cluster.get(id, "timer").await.0 == 404).await;
    assert!(has_old_value(cluster, id).await);
}

async fn until_compacted(cluster: &Cluster, id: u64) {
    soon("the compaction of the old history", async || !has_old_value(cluster, id).await).await;
}

async fn set_quota(cluster: &Cluster, prefix: &str, bytes: usize) {
    let (path, quota) = (format!("/v1/quotas?prefix={prefix}"), json!({"max_bytes": bytes}));
    assert_eq!(cluster.call(Method::PUT, 1, &path, Some(quota)).await.0, 204);
}

/// Restarts member 1 with the aged data and only these further settings.
async fn start_again(cluster: &mut Cluster, usual: &[String], settings: &[&str]) {
    let copy = cluster.dir().join("aged");
    let node = cluster.node(1);
    node.kill();
    std::fs::remove_dir_all(&node.data_dir).unwrap();
    copy_dir(&copy, &node.data_dir);
    node.drop_args("--set");
    let all = usual.iter().map(String::as_str).chain(settings.iter().copied());
    all.for_each(|setting| node.set(setting));
    cluster.start_member(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_history_survives_restarts_and_yields_to_each_limit() {
    let mut cluster = aged_member().await;
    let copy = cluster.dir().join("aged");
    copy_dir(&cluster.node(1).data_dir, &copy);
    let usual = cluster.node(1).values_of("--set");

    start_again(&mut cluster, &usual, &["history.retain=65m"]).await;
    assert_eq!(cluster.status(1).await["min_history_seconds"], 3900);
    until_compacted(&cluster, 1).await;

    start_again(&mut cluster, &usual, &["limits.min_free_disk=1000TiB"]).await;
    until_compacted(&cluster, 1).await;

    // The burst fits only without the old history.
    start_again(&mut cluster, &usual, &["limits.max_store_bytes=1MiB"]).await;
    assert_old_value_stays(&cluster, 1).await;
    assert_eq!(put(&cluster, 1, "large", 1000 * KIB).await, 201);
    put_after_compaction(&cluster, 1, "small", KIB).await;
    until_compacted(&cluster, 1).await;

    // A prefix near its quota matters only if it has history. The last hour stays in any case.
    start_again(&mut cluster, &usual, &[]).await;
    assert_eq!(cluster.status(1).await["min_history_seconds"], 3600);
    set_quota(&cluster, "full/", 10 * KIB).await;
    assert_eq!(put(&cluster, 1, "full/key", 9 * KIB).await, 201);
    assert_old_value_stays(&cluster, 1).await;
    let recent = cluster.status(1).await["revision"].clone();
    assert!(cluster.delete(1, "/full/key").await.0 < 300);
    until_compacted(&cluster, 1).await;
    assert_eq!(cluster.get(1, &format!("full/key?revision={recent}")).await.0, 200);

    // One write on a follower needs the space of the old history. A write that can never fit does not get it.
    start_again(&mut cluster, &usual, &[]).await;
    set_quota(&cluster, "team/", 1024 * KIB).await;
    cluster.join(2).await;
    assert_eq!(put(&cluster, 2, "team/video", 1100 * KIB).await, 507);
    assert_old_value_stays(&cluster, 2).await;
    put_after_compaction(&cluster, 2, "team/video", 1000 * KIB).await;
    until_compacted(&cluster, 2).await;
    cluster.node(2).kill();

    // A new leader keeps the history and its times, until a small member joins.
    start_again(&mut cluster, &usual, &[]).await;
    cluster.nodes.truncate(1);
    cluster.join(3).await;
    cluster.have_lead(1, 3).await;
    assert_old_value_stays(&cluster, 3).await;
    let log = ["log", "app/secret", "--since", "6d", "--output", "json"];
    let log = succeeds(program(metcd_path()).args(["--endpoints", &cluster.url(3)]).args(log));
    assert_eq!(log.text().matches("\"time\"").count(), 2, "{}", log.text());
    let small = cluster.joiner(Some(4));
    small.set("limits.max_store_bytes=200KiB");
    small.start();
    until_compacted(&cluster, 3).await;
    cluster.logs(3, "history is too large to keep for seven days").await;
}
