//! A ready member completes writes, and all probes agree. A member without its files stops.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use metcd_harness::{Cluster, SOON, Setup, assert_contains, client, copy_dir, eventually, noise, soon};
use serde_json::json;

use crate::membership::voters_are;

/// Returns the results of `/readyz`, `/health`, `metcd_ready`, gRPC and `/status`.
async fn probes(cluster: &mut Cluster, id: u64) -> [bool; 5] {
    [
        cluster.get(id, "readyz").await.0 == 200,
        cluster.get(id, "health?timeout=500ms").await.0 == 200,
        cluster.get(id, "metrics").await.1.contains("\nmetcd_ready 1\n"),
        crate::grpc::is_ready(cluster.node(id).client_port),
        cluster.status(id).await["ready"] == true,
    ]
}

async fn all_probes_report(cluster: &mut Cluster, id: u64, ready: bool) {
    let what = format!("all probes of member {id} to report {ready}");
    soon(&what, async || probes(cluster, id).await == [ready; 5]).await;
}

async fn reason_becomes(cluster: &Cluster, id: u64, text: &str) {
    eventually(&format!("member {id} to report {text:?}"), SOON, async || {
        cluster.status(id).await["not_ready_reason"].as_str()?.contains(text).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn future_voter_is_ready_only_when_it_votes() {
    let mut cluster = Cluster::start(Setup::of(1)).await;
    for (id, witness) in [(2, false), (3, true)] {
        let node = cluster.joiner(Some(id));
        node.set(&format!("node.witness={witness}"));
        node.start();
        eventually("the first successful probe", SOON, async || {
            for path in ["readyz", "readyz?exclude=linearizable_read", "health?timeout=100ms"] {
                if cluster.get(id, path).await.0 == 200 {
                    return Some(());
                }
            }
            cluster.get(id, "metrics").await.1.contains("\nmetcd_ready 1\n").then_some(())
        })
        .await;
        assert_ne!(cluster.status(id).await["role"], "learner");
        all_probes_report(&mut cluster, id, true).await;
    }
    voters_are(&cluster, 1, &[1, 2, 3]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permanent_learner_is_ready_while_it_has_a_leader() {
    let mut cluster = Cluster::start(Setup::of(1)).await;
    let learner = json!({"id": 2, "peer_url": cluster.joiner(Some(2)).peer_url, "role": "learner"});
    assert_eq!(cluster.post(1, "/members", learner).await.0, 201);
    cluster.start_member(2).await;
    all_probes_report(&mut cluster, 2, true).await;
    assert_eq!(cluster.status(2).await["role"], "learner");
    cluster.node(1).pause();
    reason_becomes(&cluster, 2, "leader").await;
    assert_eq!(probes(&mut cluster, 2).await, [false; 5]);
}

/// Each read barrier takes more than half an election timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn distant_member_is_ready() {
    const ROUND_TRIP: Duration = Duration::from_millis(600);
    let cluster = Cluster::start(Setup::of(3).proxied()).await;
    cluster.have_lead(1, 1).await;
    cluster.links.set_remote_site(&[3], ROUND_TRIP);
    eventually("three successful probes in a row", SOON, async || {
        for _ in 0..3 {
            if cluster.get(3, "readyz").await.0 != 200 {
                return None;
            }
        }
        Some(())
    })
    .await;
    eventually(
        "a scrape that is faster than the barrier and reports the previous one",
        SOON,
        async || {
            let begun = Instant::now();
            let is_ready = cluster.get(3, "metrics").await.1.contains("\nmetcd_ready 1\n");
            (is_ready && begun.elapsed() < ROUND_TRIP).then_some(())
        },
    )
    .await;
}

/// The member applies each entry that it receives, so only the leader's commit index shows its lag.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_lacks_most_of_the_log_is_not_ready() {
    let mut cluster = Cluster::start(Setup::of(3).proxied()).await;
    cluster.have_lead(1, 2).await;
    let value = noise(100_000);
    for is_restarted in [true, false] {
        let revision = cluster.status(2).await["revision"].as_u64().unwrap();
        cluster.links.isolate(1, &[2, 3]);
        if is_restarted {
            cluster.node(1).kill();
        }
        for _ in 0..300 {
            assert!(cluster.put(2, "k?timeout=60s", &value).await.unwrap().is_success());
        }
        cluster.links.slow_down(1, Duration::from_millis(100));
        cluster.links.heal();
        if is_restarted {
            cluster.node(1).start();
        }
        reason_becomes(&cluster, 1, "not caught up").await;
        let status = cluster.status(1).await;
        assert!(
            status["ready"] == false && status["revision"].as_u64().unwrap() < revision + 300,
            "{status}"
        );
        cluster.links.slow_down(1, Duration::ZERO);
        all_probes_report(&mut cluster, 1, true).await;
    }
}

/// Heartbeats and linearizable reads keep working, so only the missing commit shows the outage.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_member_is_ready_while_replication_is_stalled() {
    let mut cluster = Cluster::prepare(Setup::default().proxied()).await;
    cluster.node(3).set("node.witness=true");
    cluster.start_all().await;
    cluster.have_lead(1, 1).await;
    assert!(cluster.put(1, "k", "1").await.unwrap().is_success());

    cluster.links.starve(&[2]);
    assert!(cluster.put(1, "k", "2").await.unwrap().is_success());
    reason_becomes(&cluster, 2, "no progress").await;
    assert_eq!(probes(&mut cluster, 2).await, [false; 5]);
    all_probes_report(&mut cluster, 1, true).await;

    cluster.links.starve(&[2, 3]);
    assert_eq!(cluster.put(1, "k?timeout=200ms", "3").await.unwrap(), 504);
    for id in 1..=3 {
        reason_becomes(&cluster, id, "cannot commit").await;
        assert_eq!(probes(&mut cluster, id).await, [false; 5], "member {id}");
    }
    cluster.links.starve(&[]);
    for id in 1..=3 {
        all_probes_report(&mut cluster, id, true).await;
    }
}

/// Two members, because a leader that a majority cannot reach transfers its leadership.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_that_cannot_forward_writes_is_not_ready() {
    let mut cluster = Cluster::start(Setup::of(2).proxied()).await;
    cluster.have_lead(1, 1).await;
    cluster.links.starve(&[1]);
    assert!(!cluster.put(2, "k?timeout=200ms", "lost").await.unwrap().is_success());
    reason_becomes(&cluster, 2, "cannot forward").await;
    assert_eq!(probes(&mut cluster, 2).await, [false; 5]);
    cluster.links.starve(&[]);
    all_probes_report(&mut cluster, 2, true).await;
}

fn delete(path: &Path) {
    // The member can create a file during the deletion.
    while std::fs::remove_dir_all(path).is_err() && path.exists() {}
}

fn move_away(path: &Path) {
    std::fs::rename(path, path.with_extension("moved")).unwrap();
}

fn replace_with_a_copy(path: &Path) {
    let copy = path.with_extension("copy");
    copy_dir(path, &copy);
    let here = rustix::fs::CWD;
    rustix::fs::renameat_with(here, &copy, here, path, rustix::fs::RenameFlags::EXCHANGE).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_exits_with_a_remedy_when_its_files_are_deleted_moved_or_replaced() {
    let mut cases = vec![
        ("sled", "memory", "", delete as fn(&Path)),
        ("sled", "memory", "snapshots", delete),
        ("sled", "sled", "", replace_with_a_copy),
        ("raft-engine", "memory", "wal", delete),
        ("raft-engine", "sled", "", move_away),
    ];
    if cfg!(feature = "rocksdb") {
        cases.extend([
            ("rocksdb", "rocksdb", "wal", delete as fn(&Path)),
            ("sled", "rocksdb", "store", move_away),
        ]);
    }
    for (wal, store, part, lose) in cases {
        let mut cluster = Cluster::start(Setup::of(1).engines(wal, store)).await;
        assert!(cluster.put(1, "k", "v").await.unwrap().is_success());
        let node = cluster.node(1);
        lose(node.data_dir.join(part).components().as_path());
        assert_eq!(node.ended(SOON).await.code(), Some(1), "{wal} {store} {part}");
        let log = node.log_text();
        assert_contains(&log, &["while the member was running", "snapshot restore"]);
        assert!(!node.data_dir.join("store/CLEAN").exists(), "a copy was marked as cleanly closed");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn journal_half_that_becomes_a_segment_is_not_a_lost_file() {
    let mut cluster = Cluster::start(Setup::of(1).engines("sled", "memory")).await;
    let journal = cluster.node(1).data_dir.join("wal/journal-1");
    let first = journal.metadata().unwrap().ino();
    let mut random = metcd_core::testing::random::Random(1);
    let value: Vec<u8> = (0..125_000).flat_map(|_| random.draw().to_le_bytes()).collect();
    let (client, url) = (client(), cluster.url(1));
    for number in 0..40 {
        let put = client.put(format!("{url}/{number}")).body(value.clone());
        assert!(put.send().await.unwrap().status().is_success());
    }
    assert_ne!(journal.metadata().unwrap().ino(), first);
    cluster.node(1).terminate();
    assert!(cluster.node(1).ended(SOON).await.success(), "{}", cluster.node(1).log_text());
    cluster.start_member(1).await;
    for number in 0..40 {
        assert!(client.get(format!("{url}/{number}")).send().await.unwrap().bytes().await.unwrap() == value);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_after_a_kill_logs_no_corruption() {
    let mut cluster = Cluster::start(Setup::of(1).engines("raft-engine", "memory")).await;
    assert!(cluster.put(1, "k", "v").await.unwrap().is_success());
    cluster.node(1).kill();
    cluster.start_member(1).await;
    cluster.node(1).shut_down().await;
    let log = cluster.node(1).log_text();
    assert!(!log.to_lowercase().contains("corrupt"), "{log}");
}
