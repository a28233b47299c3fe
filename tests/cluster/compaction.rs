//! Automatic history compaction, at the same revision on all members.

use std::path::Path;

use metcd_harness::{Cluster, SOON, Setup, eventually, noise, soon};
use serde_json::{Value, json};

/// Writes one key once per value, rotating through the members.
async fn write(cluster: &Cluster, ids: &[u64], values: std::ops::Range<usize>) {
    for value in values {
        let id = ids[value % ids.len()];
        assert!(cluster.put(id, "k", &format!("v{value}")).await.unwrap().is_success());
    }
}

/// Waits until each member is compacted exactly at `revision`, then checks reads before and at that revision.
async fn is_compacted_at(cluster: &Cluster, ids: &[u64], revision: u64, value: &str) {
    soon(&format!("compaction at revision {revision}"), async || {
        let mut compacted = Vec::new();
        for &id in ids {
            compacted.push(cluster.status(id).await["compacted_revision"].as_u64());
        }
        compacted.iter().all(|at| *at == Some(revision))
    })
    .await;
    for &id in ids {
        let (status, problem) = cluster.get(id, &format!("k?revision={}", revision - 1)).await;
        assert_eq!(status, 410, "on member {id}: {problem}");
        let problem: Value = serde_json::from_str(&problem).unwrap();
        assert_eq!(problem["code"], "compacted", "on member {id}");
        assert_eq!(problem["compacted_revision"], revision, "on member {id}");
        let oldest = cluster.get(id, &format!("k?revision={revision}")).await;
        assert_eq!(oldest, (200, value.to_owned()), "on member {id}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_is_compacted_by_count_on_every_member_and_after_failover() {
    let mut cluster = Cluster::start(Setup::of(3).steady().set("history.retain_revisions=10")).await;
    let all = cluster.ids();
    // An empty store is at revision 1.
    write(&cluster, &all, 0..50).await;
    is_compacted_at(&cluster, &all, 41, "v39").await;

    let leader = cluster.leader().await;
    cluster.node(leader).kill();
    let rest: Vec<u64> = all.iter().copied().filter(|&id| id != leader).collect();
    cluster.leader_of(&rest).await;
    write(&cluster, &rest, 50..70).await;
    is_compacted_at(&cluster, &rest, 61, "v59").await;
    cluster.start_member(leader).await;
    is_compacted_at(&cluster, &all, 61, "v59").await;
    cluster.same_content(&all).await;
}

/// Returns the total size of a member's snapshot files.
fn snapshot_bytes(dir: &Path) -> u64 {
    let files = std::fs::read_dir(dir.join("snapshots")).unwrap();
    files.map(|file| file.unwrap().metadata().map_or(0, |file| file.len())).sum()
}

/// The snapshot file of an in-memory store must shrink with the data, even without further writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delete_and_compaction_free_disk_space() {
    const KEYS: usize = 30;
    let mut cluster = Cluster::start(Setup::of(1).set("raft.snapshot_entries=25")).await;
    let dir = cluster.node(1).data_dir.clone();
    let value = noise(1_000_000);
    for key in 0..KEYS {
        assert!(cluster.put(1, &format!("k{key}"), &value).await.unwrap().is_success());
    }
    soon("a snapshot with most of the data", async || snapshot_bytes(&dir) > 17_500_000).await;
    let (status, _) = cluster.delete(1, "/v1/kv?prefix=k").await;
    assert_eq!(status, 200);
    let revision = cluster.status(1).await["revision"].clone();
    let (status, _) = cluster.post(1, "/v1/compact", json!({ "revision": revision })).await;
    assert_eq!(status, 200);
    // The minimum checkpoint interval depends on the duration of the last checkpoint.
    eventually("the snapshot to shrink", 4 * SOON, async || {
        (snapshot_bytes(&dir) < 1_000_000).then_some(())
    })
    .await;
}
