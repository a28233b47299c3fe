//! Members with different settings, as during a rolling change. `config::rolling` classifies all keys.

use std::time::Duration;

use metcd_harness::{Cluster, SOON, Setup, eventually, noise, soon};
use reqwest::Method;
use serde_json::{Value, json};

const LARGE: &[&str] = &[
    "limits.max_request_bytes=64MiB",
    "limits.max_value_bytes=32MiB",
    "limits.max_txn_ops=10000",
    "raft.max_message_bytes=64MiB",
    "raft.max_inflight=1024",
    "raft.batch_delay=100ms",
];
const SMALL: &[&str] = &[
    "limits.max_request_bytes=1KiB",
    "limits.max_value_bytes=1",
    "limits.max_txn_ops=1",
    "limits.max_range_delete=1",
    "limits.max_store_bytes=1",
    "limits.max_connections=2",
    "etcd.max_request_bytes=1KiB",
    "idempotency.max_entries=1",
    "idempotency.retain=1s",
    "history.retain_revisions=1",
    "raft.max_message_bytes=4KiB",
    "raft.max_inflight=1",
    "raft.proposal_queue=1",
    "raft.snapshot_entries=1",
    "raft.keep_entries=0",
    "raft.tick=100ms",
];

/// Starts one member for each list of settings. Member 1 is the leader.
async fn start(setup: Setup, settings: &[&[&str]]) -> Cluster {
    let mut cluster = Cluster::prepare(setup).await;
    for (node, settings) in cluster.nodes.iter_mut().zip(settings) {
        settings.iter().for_each(|setting| node.add_args(&["--set", setting]));
        node.start();
    }
    cluster.all_ready().await;
    cluster.have_lead(1, 1).await;
    cluster
}

/// Sends a transaction of 40 MiB to member 1.
async fn large_transaction(cluster: &Cluster) -> (u16, Value) {
    let put = |key: &str| json!({"put": {"key": key, "value": "x".repeat(20 << 20)}});
    cluster.post(1, "/v1/txn", json!({"then": [put("large/a"), put("large/b")]})).await
}

/// Two members, so that each write needs the member with the low limits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_with_the_lowest_limits_applies_the_writes_of_a_member_with_the_highest() {
    // A write is proposed again after each election timeout.
    let cluster = start(Setup::of(2).set("raft.election_ticks=60"), &[LARGE, SMALL]).await;
    eventually("feature level 4", SOON, async || {
        (cluster.status(1).await["feature_level"].as_u64()? >= 4).then_some(())
    })
    .await;
    let (status, response) = large_transaction(&cluster).await;
    assert_eq!(status, 200, "{response}");
    assert_eq!(cluster.call(Method::DELETE, 1, "/v1/kv?prefix=large/", None).await.1["deleted"], 2);
    assert!(cluster.put(1, "after", "value").await.unwrap().is_success());
    cluster.same_content(&[1, 2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_write_and_lease_succeed_at_a_pinned_feature_level() {
    let cluster = start(Setup::of(2).set("raft.election_ticks=60"), &[LARGE, &["cluster.feature_level=3"]]).await;
    let (status, response) = large_transaction(&cluster).await;
    assert_eq!(status, 200, "{response}");
    assert!(cluster.put(2, "after", "value").await.unwrap().is_success());

    // At this level, the follower chooses a random lease ID.
    let follower = metcd::client::Client::new([cluster.url(2)]).unwrap().with_timeout(SOON);
    let id = follower.grant_lease(Duration::from_secs(3600)).await.unwrap().id;
    assert!(id.parse::<u64>().unwrap() >= 10u64.pow(12), "{id}");
    follower.keep_lease_alive(&id).await.unwrap();
    follower.revoke_lease(&id).await.unwrap();
}

/// A leader of this build accepts both forms, so only the traffic shows the difference.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_batches_renewals_at_each_feature_level() {
    for level in [4_u64, 5] {
        let cluster = Cluster::start(Setup::of(2).proxied().set(&format!("cluster.feature_level={level}"))).await;
        for id in [1, 2] {
            soon("the feature level", async || cluster.status(id).await["feature_level"] == level).await;
        }
        let clients = [1, 2].map(|id| metcd::client::Client::new([cluster.url(id)]).unwrap().with_timeout(SOON));
        let lease = clients[0].grant_lease(Duration::from_secs(3600)).await.unwrap().id;
        let has_batch = eventually("a relayed renewal", SOON, async || {
            let renew_on_both = async {
                for client in &clients {
                    client.keep_lease_alive(&lease).await.unwrap();
                }
            };
            let traffic = cluster.links.record(renew_on_both).await;
            let has_batch = traffic.contains("[{\"keep_alive\"");
            (has_batch || traffic.contains("\r\n{\"keep_alive\"")).then_some(has_batch)
        })
        .await;
        assert!(has_batch, "level {level}");
    }
}

/// The transfer takes at least 4.8 s, which exceeds the timeout of an append.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_write_passes_a_slow_link() {
    let cluster = start(Setup::of(2).proxied(), &[&[], &[]]).await;
    cluster.links.slow_down(2, Duration::from_millis(150));
    assert!(cluster.put(1, "large", &noise(2 << 20)).await.unwrap().is_success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_continue_if_heartbeats_are_slower_than_the_election_timeout_of_a_peer() {
    let slow = ["raft.heartbeat_ticks=30", "raft.election_ticks=60"];
    let mut cluster = Cluster::prepare(Setup::default()).await;
    for id in [1, 2] {
        slow.iter().for_each(|setting| cluster.node(id).add_args(&["--set", setting]));
        cluster.node(id).start();
    }
    cluster.node(3).start();
    cluster.all_ready().await;
    // The leader must be one of the slow members.
    cluster.node(3).kill();
    cluster.leader_of(&[1, 2]).await;
    cluster.start_member(3).await;
    for id in 1..=3 {
        assert!(cluster.put(id, "k", "v").await.unwrap().is_success());
    }
    cluster.same_content(&[1, 2, 3]).await;
}
