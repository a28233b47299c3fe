//! Wall clock changes on a running member must not affect any decision of the cluster.

use std::time::{Duration, Instant};

use metcd_harness::{Cluster, SOON, Setup, eventually, soon};
use reqwest::Method;
use serde_json::json;

use crate::wrong_clock::WallClock;

const LEASE: Duration = Duration::from_secs(4);

/// Returns the year in a member's `Date` header.
async fn year(cluster: &Cluster, id: u64) -> u32 {
    let response = cluster.http.get(format!("{}/livez", cluster.url(id))).send().await.unwrap();
    let date = response.headers()["date"].to_str().unwrap();
    let year = date.split(' ').nth(3).unwrap_or_else(|| panic!("{date}"));
    year.parse().unwrap_or_else(|error| panic!("{date}: {error}"))
}

/// Grants a lease with an attached key. Returns the earliest time at which its TTL can have started.
async fn grant(cluster: &Cluster, key: &str) -> Instant {
    eventually("a lease with an attached key", SOON, async || {
        let begun = Instant::now();
        let ttl = Some(json!({ "ttl": LEASE.as_secs() }));
        let (status, lease) = cluster.call(Method::POST, 2, "/v1/leases", ttl).await;
        assert_eq!(status, 201, "{lease}");
        let put = format!("{key}?lease={}", lease["id"].as_str().unwrap());
        let status = cluster.put(3, &put, "v").await.unwrap();
        assert!(status.is_success() || status == 404, "{status}");
        status.is_success().then_some(begun)
    })
    .await
}

/// Waits for the key to be deleted and checks that the lease lasted its full TTL since `begun`.
async fn ends_whole(cluster: &Cluster, key: &str, begun: Instant) {
    let lived = eventually("the lease to expire", SOON, async || {
        let (status, _) = cluster.get(2, key).await;
        assert!(status == 200 || status == 404, "{status}");
        (status == 404).then(|| begun.elapsed())
    })
    .await;
    println!("FIG {key}: a lease of {LEASE:?} expired after {lived:?}");
    assert!(lived >= LEASE, "{key} expired after {lived:?}");
}

/// Sends a PUT with a fixed idempotency key and returns whether the response is a replay.
async fn is_replayed(cluster: &Cluster, id: u64) -> bool {
    let put = cluster.http.put(format!("{}/once", cluster.url(id)));
    let response = put.header("idempotency-key", "once").body("v").send().await.unwrap();
    assert_eq!(response.status(), 201, "every retry returns the first response");
    response.headers().contains_key("idempotent-replayed")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wall_clock_jumps_do_not_affect_leases_or_idempotency() {
    let mut cluster = Cluster::prepare(Setup::of(3).steady()).await;
    let Some(clock) = WallClock::of(&mut cluster, 1) else {
        return;
    };
    cluster.start_all().await;
    cluster.have_lead(2, 1).await;
    assert!(!is_replayed(&cluster, 3).await);

    // By the wall clock, the lease would expire immediately.
    let begun = grant(&cluster, "forward").await;
    clock.set("+366d");
    let right = year(&cluster, 2).await;
    soon("the clock to be wrong", async || year(&cluster, 1).await > right).await;
    ends_whole(&cluster, "forward", begun).await;

    // By the wall clock, the lease would last two years.
    let begun = grant(&cluster, "back").await;
    clock.set("-366d");
    ends_whole(&cluster, "back", begun).await;

    // Transfer leadership in both directions between a wrong and a correct clock.
    for (key, from, to) in [("to a right clock", 1, 2), ("to a wrong clock", 2, 1)] {
        let key = key.replace(' ', "-");
        cluster.have_lead(2, from).await;
        let mut begun = grant(&cluster, &key).await;
        let requested = Instant::now();
        cluster.have_lead(2, to).await;
        // Otherwise the lease expired under the previous leader.
        if cluster.get(2, &key).await.0 == 200 {
            begun = requested;
        }
        ends_whole(&cluster, &key, begun).await;
    }
    // The cached `Date` header only moves forward, so check the timestamps of the logged leader changes.
    let log = cluster.node(1).log_text();
    let is_set_back = |years: u32| log.contains(&format!("\nnode1 {}-", right - years));
    // On January 1, going back 366 days crosses two year boundaries.
    assert!(is_set_back(1) || is_set_back(2), "the clock was never set back: {log}");
    for id in cluster.ids() {
        assert!(is_replayed(&cluster, id).await, "on member {id}");
    }
    cluster.same_content(&cluster.ids()).await;
}
