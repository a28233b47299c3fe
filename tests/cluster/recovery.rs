//! Restarted members recover from their disk, the leader's log or a snapshot.

use std::time::{Duration, Instant};

use metcd_harness::load::{Writers, check};
use metcd_harness::{Cluster, SOON, Setup, assert_contains, client, eventually, free_port, noise, soon};
use serde_json::json;

use crate::Seed;
use crate::engines::{STORES, built, logs_with_stores, stores_or};

/// `METCD_TEST_ROUNDS` makes the loops longer.
fn rounds() -> u64 {
    std::env::var("METCD_TEST_ROUNDS")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(2)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_13_single_member_keeps_acknowledged_writes_after_random_kills() {
    let mut seed = Seed(7);
    for (wal, store) in logs_with_stores() {
        let setup = Setup::of(1).engines(wal, store).snapshots(200, 50);
        let mut cluster = Cluster::start(setup).await;
        let mut records = Vec::new();
        for round in 0..rounds() {
            let prefix = format!("r{round}-");
            let writers = Writers::start(&cluster.urls(), 8, &prefix);
            writers.progress(20).await;
            tokio::time::sleep(Duration::from_millis(seed.below(400))).await;
            cluster.node(1).kill();
            let record = writers.stop().await;
            cluster.start_member(1).await;
            records.push((prefix, record));
            for (prefix, record) in &records {
                check(&cluster, 1, prefix, record).await;
            }
        }
        println!("FIG {wal} × {store}: {} restarts", records.len());
    }
}

/// Returns the log output after the first `length` bytes.
fn logged_since(cluster: &mut Cluster, id: u64, length: usize) -> String {
    cluster.node(id).log_text().get(length..).unwrap_or_default().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_13_sled_store_is_rebuilt_only_after_a_crash() {
    const REBUILT: &str = "rebuilding it from the newest snapshot and the log";
    const LOADED: &str = "loading a snapshot";
    let setup = Setup::of(3).engines("sled", "sled").snapshots(100, 20);
    let mut cluster = Cluster::start(setup).await;
    let ids = cluster.ids();
    let member = cluster.leader().await % 3 + 1;
    let mark = cluster.node(member).data_dir.join("store").join("CLEAN");
    let mut records = Vec::new();

    // Kill one member, then all members. Each recovers from its snapshot and log.
    for (prefix, killed) in [("one-", vec![member]), ("all-", ids.clone())] {
        let writers = Writers::start(&cluster.urls(), 12, prefix);
        writers.progress(400).await;
        let length = cluster.node(member).log_text().len();
        cluster.kill_each(killed.iter().copied());
        assert!(!mark.exists());
        cluster.start_each(killed.iter().copied());
        cluster.all_ready().await;
        let log = logged_since(&mut cluster, member, length);
        assert!(log.contains(REBUILT) && log.contains(LOADED), "{log}");
        writers.progress(100).await;
        records.push((prefix, writers.stop().await));
        for (prefix, record) in &records {
            check(&cluster, member, prefix, record).await;
        }
        cluster.same_content(&ids).await;
    }

    let length = cluster.node(member).log_text().len();
    cluster.stop(member).await;
    assert!(mark.exists());
    cluster.start_member(member).await;
    assert!(!mark.exists());
    let log = logged_since(&mut cluster, member, length);
    assert!(!log.contains(REBUILT) && !log.contains(LOADED), "{log}");
    let first = cluster.status(member).await["wal"]["first_index"].as_u64().unwrap();
    let snapshots = cluster.node(member).data_dir.join("snapshots");
    let (newest, _) = metcd_storage::snapshot::files::newest(&snapshots)
        .unwrap()
        .expect("the snapshot file is kept");
    assert!(first <= newest + 1, "the log begins at {first}, the newest snapshot is {newest}");

    // A crash discards the store, although it was newer than the snapshot.
    let length = cluster.node(member).log_text().len();
    cluster.node(member).kill();
    cluster.start_member(member).await;
    assert!(logged_since(&mut cluster, member, length).contains(REBUILT));
    for (prefix, record) in &records {
        check(&cluster, member, prefix, record).await;
    }
    cluster.same_content(&ids).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_28_a_member_that_missed_a_compacted_log_catches_up_by_snapshot_under_load() {
    for store in stores_or("memory") {
        let setup = Setup::of(3).steady().engines("sled", store).snapshots(100, 20);
        let mut cluster = Cluster::start(setup).await;
        let leader = cluster.leader().await;
        let away = leader % 3 + 1;
        let urls: Vec<String> = cluster
            .ids()
            .into_iter()
            .filter(|&id| id != away)
            .map(|id| cluster.url(id))
            .collect();
        let writers = Writers::start_slow(&urls, 16, "w", Duration::from_millis(2));
        writers.progress(100).await;
        cluster.node(away).kill();
        compacted_beyond(
            &cluster,
            leader,
            cluster.status(leader).await["last_index"].as_u64().unwrap_or(0),
            &writers,
        )
        .await;
        let begun = Instant::now();
        cluster.start_member(away).await;
        println!("FIG {store}: caught up by snapshot under load after {:?}", begun.elapsed());

        // Repeat with kills during the installation.
        cluster.node(away).kill();
        let last = cluster.status(leader).await["wal"]["last_index"].as_u64().unwrap_or(0);
        compacted_beyond(&cluster, leader, last, &writers).await;
        for delay in [5, 60, 120, 250] {
            cluster.node(away).start();
            tokio::time::sleep(Duration::from_millis(delay)).await;
            cluster.node(away).kill();
        }
        cluster.start_member(away).await;
        let record = writers.stop().await;
        assert!(
            record.unknown.is_empty() && record.refused.is_empty(),
            "{:?}",
            record.refused.first()
        );
        check(&cluster, away, "w", &record).await;
        cluster.same_content(&cluster.ids()).await;
        cluster.node(away).kill();
        cluster.start_member(away).await;
        check(&cluster, away, "w", &record).await;
    }
}

/// Writes until the leader's log begins after `index`.
async fn compacted_beyond(cluster: &Cluster, leader: u64, index: u64, writers: &Writers) {
    writers.progress(100).await;
    eventually("the log to be compacted", SOON * 2, async || {
        let first = cluster.status(leader).await["wal"]["first_index"].as_u64()?;
        (first > index.max(100)).then_some(())
    })
    .await;
}

/// The cost of a snapshot transfer to a joining member.
struct CatchUp {
    took: Duration,
    /// Peak growth of resident bytes.
    sender_grew: u64,
    /// Peak resident bytes.
    receiver_peak: u64,
}

/// Fills one member with keys, then adds a second member under write load.
async fn join_a_full_member(setup: Setup, keys: u64, value_bytes: usize) -> CatchUp {
    const WRITERS: u64 = 16;
    const BATCH: u64 = 32;
    let mut cluster = Cluster::start(setup).await;
    let url = cluster.url(1);
    let mut tasks = tokio::task::JoinSet::new();
    for writer in 0..WRITERS {
        let (http, url) = (client(), url.clone());
        tasks.spawn(async move {
            for batch in 0..keys.div_ceil(WRITERS * BATCH) {
                let put = |n: u64| json!({ "put": { "key": format!("k{writer}-{batch}-{n}"), "value": noise(value_bytes) } });
                let txn = json!({ "compare": [], "then": (0..BATCH).map(put).collect::<Vec<_>>(), "else": [] });
                let response = http.post(format!("{url}/v1/txn?timeout=60s")).json(&txn).send().await.unwrap();
                assert!(response.status().is_success(), "{}", response.text().await.unwrap());
            }
        });
    }
    while let Some(done) = tasks.join_next().await {
        done.unwrap();
    }
    // Restart to release the memory used for the writes.
    cluster.stop(1).await;
    cluster.start_member(1).await;
    let writers = Writers::start_slow(&[url], 4, "w", Duration::from_millis(10));
    writers.progress(20).await;
    let before = cluster.node(1).figures().0;
    cluster.node(1).forget_peak();
    let begun = Instant::now();
    cluster.joiner(Some(2)).start();
    eventually("the new member to catch up", Duration::from_secs(600), async || {
        let response = cluster.http.get(format!("{}/readyz", cluster.url(2))).send().await.ok()?;
        response.status().is_success().then_some(())
    })
    .await;
    let took = begun.elapsed();
    let (sender, receiver) = (cluster.node(1).figures(), cluster.node(2).figures());
    let record = writers.stop().await;
    assert!(
        record.unknown.is_empty() && record.refused.is_empty(),
        "{:?}",
        record.refused.first()
    );
    let metrics = cluster.http.get(format!("{}/metrics", cluster.url(2))).send().await.unwrap();
    let metrics = metrics.text().await.unwrap();
    assert!(
        metrics.contains("metcd_snapshot_duration_seconds_count{kind=\"install\"} 1\n"),
        "expected exactly one snapshot: {metrics}"
    );
    check(&cluster, 2, "w", &record).await;
    cluster.same_content(&[1, 2]).await;
    CatchUp {
        took,
        sender_grew: sender.1.saturating_sub(before),
        receiver_peak: receiver.1,
    }
}

impl CatchUp {
    fn print(&self, keys: u64, store: &str) {
        println!(
            "FIG {keys} keys, {store}: caught up in {:?}; the sender grew by {} MiB, the receiver had {} MiB at most",
            self.took,
            self.sender_grew >> 20,
            self.receiver_peak >> 20
        );
    }
}

/// Rule 28: memory use depends on the chunk size, not on the store size.
#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_28_snapshot_is_streamed_in_chunks() {
    const KEYS: u64 = 8192;
    const VALUE: usize = 24 << 10;
    let setup = Setup::of(1).engines("raft-engine", "rocksdb");
    let costs = join_a_full_member(setup, KEYS, VALUE).await;
    costs.print(KEYS, "rocksdb");
    let all = KEYS * VALUE as u64;
    assert!(costs.sender_grew < all / 2, "the sender grew by {}", costs.sender_grew);
    assert!(costs.receiver_peak < all, "the receiver had {}", costs.receiver_peak);
}

/// `METCD_TEST_KEYS=1000000 METCD_TEST_STORE=rocksdb cargo test --release --features rocksdb --test cluster a_million -- --ignored --nocapture`
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "release: takes minutes"]
async fn a_million_keys_reach_a_new_member() {
    let keys = std::env::var("METCD_TEST_KEYS").ok().and_then(|text| text.parse().ok());
    let keys: u64 = keys.unwrap_or(1_000_000);
    let store = std::env::var("METCD_TEST_STORE").unwrap_or_default();
    let store = built(&STORES).find(|known| *known == store).unwrap_or("memory");
    join_a_full_member(Setup::of(1).engines("sled", store), keys, 256)
        .await
        .print(keys, store);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moved_member_is_reached_at_its_updated_url() {
    let mut cluster = Cluster::start(Setup::of(3).steady()).await;
    let leader = cluster.leader().await;
    let moved = leader % 3 + 1;
    let stays = cluster.ids().into_iter().find(|id| ![leader, moved].contains(id)).unwrap();
    cluster.stop(moved).await;
    let peer = format!("127.0.0.1:{}", free_port());
    let peer_url = format!("http://{peer}");
    for flag in ["--listen-peer", "--advertise-peer-url"] {
        cluster.node(moved).drop_args(flag);
    }
    cluster
        .node(moved)
        .add_args(&["--listen-peer", &peer, "--advertise-peer-url", &peer_url]);
    assert!(cluster.put(leader, "k", "while it was away").await.unwrap().is_success());
    cluster.node(moved).start();
    // A follower also accepts the update.
    let path = format!("/members/{moved}");
    let (status, member) = cluster.patch(stays, &path, json!({ "peer_url": peer_url })).await;
    assert_eq!((status, &member["peer_url"]), (200, &json!(peer_url)), "{member}");
    cluster.ready(moved).await;
    assert_eq!(cluster.get(moved, "k").await, (200, "while it was away".to_owned()));
    // The moved member is now required for the quorum.
    cluster.node(stays).kill();
    assert!(cluster.put(moved, "k", "with it").await.unwrap().is_success());
}

/// Changed flags are published at startup.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_client_url_and_name_are_published_at_startup() {
    let mut cluster = Cluster::start(Setup::routine(3).steady()).await;
    let leader = cluster.leader().await;
    let changed = leader % 3 + 1;
    let advertised = cluster.node(changed).data_dir.join("advertised.toml");
    soon("advertised.toml to be written", async || advertised.exists()).await;
    cluster.stop(changed).await;
    let port = free_port();
    let url = format!("http://127.0.0.1:{port}");
    cluster.node(changed).drop_args("--listen-client");
    cluster.node(changed).client_port = port;
    cluster
        .node(changed)
        .add_args(&["--listen-client", &format!("127.0.0.1:{port}"), "--name", "moved"]);
    cluster.start_member(changed).await;
    eventually("the leader to have the new values", SOON, async || {
        let table = cluster.get_json(leader, "/members").await?;
        let member = table["members"].as_array()?.iter().find(|member| member["id"] == changed)?.clone();
        (member["client_url"] == url && member["name"] == "moved").then_some(())
    })
    .await;
}

/// Most of a long log, including membership changes, is applied before Raft starts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_log_is_replayed_completely() {
    for store in stores_or("memory") {
        let mut cluster = Cluster::start(Setup::of(1).engines("sled", store)).await;
        let value = |round: u32| format!("{round}-{}", noise(1 << 20));
        for round in 0..26 {
            assert!(
                cluster
                    .put(1, &format!("k{}", round % 3), &value(round))
                    .await
                    .unwrap()
                    .is_success()
            );
            if round == 5 {
                let learner = json!({"peer_url": format!("http://127.0.0.1:{}", free_port())});
                let (status, response) = cluster.post(1, "/members", learner).await;
                assert_eq!(status, 201, "{response}");
            }
        }
        cluster.node(1).kill();
        cluster.start_member(1).await;
        if store == "memory" {
            assert!(cluster.node(1).log_text().contains("applying a long log"));
        }
        for round in 23..26 {
            assert!(
                cluster.get(1, &format!("k{}", round % 3)).await == (200, value(round)),
                "{store}: {round}"
            );
        }
        let members = cluster.get_json(1, "/members").await.unwrap();
        assert_eq!(members["members"][1]["role"], "learner", "{store}: {members}");
    }
}

/// With an empty log, the member could form a quorum that lacks committed entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_without_its_log_does_not_start() {
    let mut cluster = Cluster::start(Setup::of(1)).await;
    assert!(cluster.put(1, "k", "v").await.unwrap().is_success());
    cluster.node(1).kill();
    let wal = cluster.node(1).data_dir.join("wal");
    assert!(wal.is_dir(), "{}", wal.display());
    let aside = cluster.dir().join("wal-aside");
    std::fs::rename(&wal, &aside).unwrap();
    assert_eq!(cluster.node(1).run_to_exit().await, Some(1));
    assert!(cluster.node(1).log_text().contains("the log of this member is missing"));
    assert!(!wal.exists(), "no empty log is created");
    std::fs::rename(&aside, &wal).unwrap();
    cluster.start_member(1).await;
    assert_eq!(cluster.get(1, "k").await, (200, "v".to_owned()));
}

/// RocksDB aborts if a task closes the store while exit handlers run.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_directly_after_startup_exits_with_0() {
    for store in stores_or("rocksdb") {
        let mut cluster = Cluster::start(Setup::of(1).engines("sled", store)).await;
        for _ in 0..8 {
            assert!(cluster.put(1, "k", "v").await.unwrap().is_success());
            cluster.node(1).terminate();
            let status = cluster.node(1).ended(SOON).await;
            assert_eq!(status.code(), Some(0), "{store}: {status}");
            cluster.start_member(1).await;
        }
    }
}

/// The message must not suggest emptying the directory of the only member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_file_is_reported_with_the_remedy() {
    let mut cluster = Cluster::start(Setup::of(1)).await;
    cluster.stop(1).await;
    let data_dir = cluster.node(1).data_dir.clone();
    for name in ["wal/fence", "wal/journal-0", "identity.toml", "boot"] {
        let (file, aside) = (data_dir.join(name), data_dir.with_extension("aside"));
        std::fs::rename(&file, &aside).unwrap();
        cluster.node(1).start();
        assert_eq!(cluster.node(1).ended(SOON).await.code(), Some(1), "{name}");
        let log = cluster.node(1).log_text();
        let last = log.lines().last().unwrap_or_default();
        assert_contains(last, &[name, "is missing"]);
        assert_contains(last, &["under a new ID", "metcd snapshot restore"]);
        std::fs::rename(&aside, &file).unwrap();
    }
    let snapshots = std::fs::read_dir(data_dir.join("snapshots")).unwrap();
    let newest = snapshots.map(|entry| entry.unwrap().path()).max().unwrap();
    let intact = std::fs::read(&newest).unwrap();
    std::fs::write(&newest, &intact[..intact.len() - 9]).unwrap();
    assert_eq!(cluster.node(1).run_to_exit().await, Some(1));
    let log = cluster.node(1).log_text();
    let last = log.lines().last().unwrap_or_default();
    assert_contains(last, &[&newest.display().to_string(), "put an intact copy of this file there"]);
    std::fs::write(&newest, &intact).unwrap();
    cluster.start_member(1).await;
}
