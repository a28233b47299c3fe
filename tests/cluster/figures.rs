//! Metrics for a member that goes down and catches up.

use std::time::Duration;

use metcd_harness::load::{Writers, check};
use metcd_harness::{Cluster, SOON, Setup, eventually};

/// Returns a sample from a member's `/metrics` by name and labels.
pub async fn sample(cluster: &Cluster, id: u64, name: &str) -> Option<f64> {
    let page = cluster.http.get(format!("{}/metrics", cluster.url(id))).send().await.ok()?;
    let page = page.text().await.ok()?;
    let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
    value.parse().ok()
}

/// Returns a peer metric from the current leader. Only the leader exports it, and an election can occur at any time.
async fn of_peer(cluster: &Cluster, requested: u64, name: &str, id: u64) -> Option<f64> {
    let leader = cluster.status(requested).await["leader"].as_u64()?;
    sample(cluster, leader, &format!("metcd_peer_{name}{{id=\"{id}\"}}")).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_report_lag_and_snapshot_catch_up() {
    const INSTALLED: &str = "metcd_snapshot_duration_seconds_count{kind=\"install\"}";
    const SENT: &str = "metcd_snapshot_duration_seconds_count{kind=\"send\"}";
    let setup = Setup::of(3).steady().snapshots(100, 20);
    let mut cluster = Cluster::start(setup).await;
    let leader = cluster.leader().await;
    let (away, here) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    assert_eq!(sample(&cluster, away, INSTALLED).await, Some(0.0));
    let writers = Writers::start_slow(&[cluster.url(leader)], 8, "w", Duration::from_millis(2));
    writers.progress(50).await;

    cluster.node(away).kill();
    let mut lag = 0.0;
    for more in [50.0, 200.0] {
        lag = eventually("the lag to grow", SOON, async || {
            let now = of_peer(&cluster, here, "lag_entries", away).await?;
            (now >= lag + more).then_some(now)
        })
        .await;
    }
    eventually("the killed member to be inactive", SOON, async || {
        (of_peer(&cluster, here, "active", away).await? == 0.0).then_some(())
    })
    .await;
    eventually("the running follower to be active", SOON, async || {
        let leads = cluster.status(here).await["leader"] == here;
        let other = if leads { leader } else { here };
        (of_peer(&cluster, here, "active", other).await? == 1.0).then_some(())
    })
    .await;
    // After log compaction, the member needs a snapshot.
    let applied = cluster.status(leader).await["applied_index"].as_u64().unwrap();
    eventually("log compaction", SOON, async || {
        (cluster.status(leader).await["wal"]["first_index"].as_u64()? > applied).then_some(())
    })
    .await;
    cluster.start_member(away).await;
    eventually("the installation to be counted", SOON, async || {
        (sample(&cluster, away, INSTALLED).await? >= 1.0).then_some(())
    })
    .await;
    let record = writers.stop().await;
    check(&cluster, away, "w", &record).await;
    eventually("the sender to count the transfer", SOON, async || {
        let sent = sample(&cluster, leader, SENT).await? + sample(&cluster, here, SENT).await?;
        (sent >= 1.0).then_some(())
    })
    .await;
    eventually("the lag to reach zero", SOON, async || {
        (of_peer(&cluster, here, "lag_entries", away).await? == 0.0).then_some(())
    })
    .await;
}
