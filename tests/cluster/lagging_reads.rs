//! Serializable reads on a member that lags.

use std::time::Duration;

use futures_util::future::join_all;
use metcd_harness::{Cluster, SOON, Setup, client};
use serde_json::{Value, json};

/// Sends each kind of read at a revision concurrently, and returns the statuses.
async fn read_at(url: &str, revision: u64) -> Vec<u16> {
    let client = client();
    let get = |target: String| client.get(format!("{url}{target}&consistency=serializable"));
    let post = |path: &str, body: Value| client.post(format!("{url}{path}")).json(&body);
    let range = json!({"key": "aw==", "revision": revision, "serializable": true});
    let requests = [
        get(format!("/k?revision={revision}")),
        get(format!("/v1/kv?prefix=&revision={revision}")),
        get(format!("/v1/kv?prefix=&delimiter=/&revision={revision}")),
        get(format!("/v1/kv?prefix=&revision={revision}")).header("accept", "application/x-ndjson"),
        get(format!("/v1/watch?key=k&from_revision={}", revision + 1)).header("accept", "application/x-ndjson"),
        post("/v3/kv/txn", json!({"success": [{"request_range": range}]})),
        post("/v3/kv/range", range),
    ];
    join_all(requests.map(async |request| request.timeout(SOON).send().await.unwrap().status().as_u16())).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_waits_for_an_acknowledged_revision_but_not_for_a_future_one() {
    let cluster = Cluster::start(Setup::of(3).steady().proxied()).await;
    let leader = cluster.leader().await;
    let follower = leader % 3 + 1;
    cluster.links.slow_down(follower, Duration::from_millis(300));
    assert!(cluster.put(leader, "k", "v").await.unwrap().is_success());
    let revision = cluster.status(leader).await["revision"].as_u64().unwrap();
    assert_eq!(read_at(&cluster.url(follower), revision).await, [200; 7]);
    assert_eq!(read_at(&cluster.url(follower), revision + 1).await, [400; 7]);
}
