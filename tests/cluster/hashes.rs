//! `/v1/hash` of a revision is equal on all members, across storage engines and restarts.

use metcd_harness::load::Writers;
use metcd_harness::{Cluster, Setup, soon};
use reqwest::Method;

/// Returns the hash that a member recomputes for `revision`, or its incrementally maintained hash for `None`.
async fn hash(cluster: &Cluster, id: u64, revision: Option<u64>) -> (u64, String) {
    let query = revision.map_or_else(String::new, |revision| format!("?revision={revision}"));
    let (status, response) = cluster.call(Method::GET, id, &format!("/v1/hash{query}"), None).await;
    assert_eq!(status, 200, "{response}");
    (
        response["revision"].as_u64().unwrap(),
        response["hash"].as_str().unwrap().to_owned(),
    )
}

/// Reads the current revision and hash from one member, checks that all members agree, and returns them.
async fn agreed(cluster: &Cluster, from: u64) -> (u64, String) {
    let kept = hash(cluster, from, None).await;
    // Make the revision historical.
    assert!(cluster.put(from, "later", &kept.1).await.unwrap().is_success());
    for id in cluster.ids() {
        assert_eq!(hash(cluster, id, Some(kept.0)).await, kept, "member {id}, compared with {from}");
    }
    kept
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hash_of_a_revision_matches_across_members_engines_and_restarts() {
    let mut cluster = Cluster::prepare(Setup::of(3).snapshots(50, 10)).await;
    crate::stores::start_with_each_store(&mut cluster).await;
    let mut told = Vec::new();
    for restarted in 1..=3 {
        let stays = restarted % 3 + 1;
        let writers = Writers::start(&[cluster.url(stays)], 8, &format!("w{restarted}-"));
        writers.progress(100).await;
        for from in cluster.ids() {
            told.push(agreed(&cluster, from).await);
        }
        // Also cover overwrites, attached keys and range deletes.
        assert!(cluster.put(stays, "leased?ttl=10m", "v").await.unwrap().is_success());
        let deleted = cluster.delete(stays, &format!("/v1/kv?prefix=w{restarted}-1")).await;
        assert_eq!(deleted.0, 200, "{}", deleted.1);
        cluster.node(restarted).kill();
        writers.progress(100).await;
        cluster.start_member(restarted).await;
        told.push(agreed(&cluster, restarted).await);
        writers.progress(50).await;
        writers.stop().await;
    }
    // The hashes of earlier revisions never change.
    for kept in &told {
        for id in cluster.ids() {
            assert_eq!(hash(&cluster, id, Some(kept.0)).await, *kept, "member {id}");
        }
    }
    told.dedup_by(|one, other| one.1 == other.1);
    assert!(told.len() > 9, "the content must change between samples: {told:?}");
    soon("equal current hashes", async || {
        let now = [
            hash(&cluster, 1, None).await,
            hash(&cluster, 2, None).await,
            hash(&cluster, 3, None).await,
        ];
        now.windows(2).all(|pair| pair[0] == pair[1])
    })
    .await;
}
