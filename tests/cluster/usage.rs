//! Quotas, usage and load in clusters, and the reports of a full store.

use std::process::Output;

use metcd_harness::load::Writers;
use metcd_harness::{Cluster, SOON, Setup, eventually, metcd_path, program};
use serde_json::{Value, json};

use crate::backup::caught_up;
use crate::backup::store::Store;
use crate::identity::{back_up, restore, start_with};

async fn command(cluster: &Cluster, id: u64, args: &[&str]) -> (String, String) {
    let mut command = program(metcd_path());
    command.args(["--endpoints", &cluster.url(id), "--timeout", "60s"]).args(args);
    let Output { stdout, stderr, .. } = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
    (String::from_utf8(stdout).unwrap(), String::from_utf8(stderr).unwrap())
}

async fn json_of(cluster: &Cluster, id: u64, args: &[&str]) -> Value {
    let (stdout, stderr) = command(cluster, id, &[args, &["--output", "json"]].concat()).await;
    serde_json::from_str(&stdout).unwrap_or_else(|_| panic!("{args:?}: {stderr}"))
}

/// Fills `q/full/` to its quota of 2,000 bytes with two keys.
async fn fill_quota(cluster: &Cluster) {
    assert_eq!(
        json_of(cluster, 1, &["quota", "set", "q/", "2000", "--per-child"]).await["max_bytes"],
        2000
    );
    for key in ["q/full/1", "q/full/2"] {
        assert_eq!(cluster.put(1, key, &"x".repeat(1000 - 64 - key.len())).await.unwrap(), 201);
    }
}

async fn assert_enforced(cluster: &Cluster, id: u64) {
    // The list waits until this member has counted the keys.
    assert_eq!(
        json_of(cluster, id, &["quota", "list"]).await["quotas"][0]["bytes"],
        2000,
        "member {id}"
    );
    assert_eq!(cluster.put(id, "q/full/3", "").await.unwrap(), 507, "member {id}");
    assert!(cluster.put(id, "q/other/1", "").await.unwrap().is_success(), "member {id}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quotas_survive_a_snapshot_from_the_leader_a_crash_and_a_restore() {
    let mut cluster = Cluster::prepare(Setup::of(3).snapshots(20, 1)).await;
    crate::stores::start_with_each_store(&mut cluster).await;
    cluster.have_lead(1, 1).await;
    cluster.node(3).kill();
    fill_quota(&cluster).await;
    let applied = cluster.status(1).await["applied_index"].as_u64();
    eventually("the compaction of the log", SOON, async || {
        cluster.put(1, "filler", "").await.ok()?;
        (cluster.status(1).await["wal"]["first_index"].as_u64() > applied).then_some(())
    })
    .await;
    cluster.start_member(3).await;
    cluster.node(2).restart();
    cluster.all_ready().await;
    for id in cluster.ids() {
        assert_enforced(&cluster, id).await;
    }
    cluster.logs(2, "write rejected, the prefix `q/full/`").await;

    // A higher quota applies at once on other members.
    json_of(&cluster, 1, &["quota", "set", "q/", "3000", "--per-child"]).await;
    assert_eq!(cluster.put(2, "q/full/3", "").await.unwrap(), 201);
    cluster.delete(2, "/q/full/3").await;
    json_of(&cluster, 1, &["quota", "set", "q/", "2000", "--per-child"]).await;

    let file = back_up(&mut cluster, "backup");
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    restore(&mut cluster, 1, &file, &[1]);
    start_with(&mut cluster, 1, &[1]);
    cluster.ready(1).await;
    assert_enforced(&cluster, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quotas_and_top_work_with_a_witness_and_the_continuous_backup() {
    let store = Store::directory();
    let mut cluster = Cluster::prepare(store.configure(Setup::of(3))).await;
    cluster.node(3).set("node.witness=true");
    cluster.start_all().await;
    caught_up(&cluster).await;
    fill_quota(&cluster).await;
    assert_enforced(&cluster, 2).await;

    let writers = [
        Writers::start(&[cluster.url(1)], 1, "one/"),
        Writers::start(&[cluster.url(2)], 1, "two/"),
    ];
    let top = eventually("the load of both data members", SOON, async || {
        let top = json_of(&cluster, 1, &["top", "--duration", "300ms"]).await;
        let has = |prefix: &str| top["prefixes"].as_array().unwrap().iter().any(|entry| entry["prefix"] == prefix);
        (has("one/") && has("two/")).then_some(top)
    })
    .await;
    assert_eq!((&top["members"], &top["missing"]), (&json!(2), &json!([])));
    assert_eq!(top["addresses"][0]["writes"], top["writes"]);
    for writers in writers {
        writers.stop().await;
    }

    caught_up(&cluster).await;
    cluster.node(2).kill();
    let (_, warning) = command(&cluster, 1, &["top", "--duration", "10ms"]).await;
    assert!(warning.contains(&format!("the load of {} is missing", cluster.url(2))), "{warning}");
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    let node = cluster.node(1);
    std::fs::remove_dir_all(&node.data_dir).unwrap();
    let (dir, member) = (node.data_dir.display().to_string(), format!("1={}", node.peer_url));
    let args = [
        "--id",
        "1",
        "--data-dir",
        &dir,
        "--advertise-peer-url",
        &node.peer_url,
        "--member",
        &member,
    ];
    store.backup("restore", &args).await.unwrap();
    start_with(&mut cluster, 1, &[1]);
    cluster.ready(1).await;
    assert_enforced(&cluster, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_filling_store_is_reported_with_its_largest_prefix_and_the_remedy_frees_it() {
    let mut cluster = Cluster::start(Setup::of(1).set("limits.max_store_bytes=100KiB").set("limits.max_range_delete=7")).await;
    let value = "x".repeat(4000);
    for number in 0..19 {
        assert_eq!(cluster.put(1, &format!("r/big/{number:02}"), &value).await.unwrap(), 201);
    }
    // The member logs only its first usage above 80 %, so one write must reach the expected usage.
    let puts = [("r/big/19", 1), ("r/small/1", 1), ("r/small/2", 2)].map(|(key, n)| json!({"put": {"key": key, "value": value.repeat(n)}}));
    assert_eq!(cluster.post(1, "/v1/txn", json!({"then": puts})).await.0, 200);
    let largest = "`r/big/` 87 %, `r/small/` 12 %";
    let assert_reported = async |cluster: &mut Cluster, note: &str, warning: &str, largest: &str| {
        let (table, of_status) = command(cluster, 1, &["status"]).await;
        let (health, of_health) = command(cluster, 1, &["health"]).await;
        assert!(table.contains(note) && health == "healthy\n", "{table}{health}");
        cluster.logs(1, warning).await;
        for text in [of_status, of_health, cluster.node(1).log_text()] {
            assert!(text.contains(warning) && text.contains(largest), "{text}");
        }
    };
    assert_reported(&mut cluster, "store nearly full", "it uses 91 % of limits.max_store_bytes", largest).await;
    cluster.put(1, "r/small/3", &value.repeat(5)).await.unwrap();
    assert_reported(
        &mut cluster,
        "writes are rejected",
        "limits.max_store_bytes is 102400",
        "`r/big/` 71 %",
    )
    .await;

    let (_, error) = command(&cluster, 1, &["del", "--prefix", "r/big/"]).await;
    assert!(error.contains("add --batches"), "{error}");
    let deleted = json_of(&cluster, 1, &["del", "--prefix", "r/big/", "--batches"]).await;
    assert_eq!((&deleted["deleted"], cluster.all(1, "").await.len()), (&json!(20), 3));
    json_of(&cluster, 1, &["compact", &deleted["revision"].to_string()]).await;
    assert_eq!(cluster.put(1, "k", "").await.unwrap(), 201);
    assert_eq!(command(&cluster, 1, &["health"]).await.1, "");
    cluster.logs(1, "writes resume").await;
    assert_eq!(
        json_of(&cluster, 1, &["del", "--prefix", "", "--yes", "--batches"]).await["deleted"],
        4
    );
}
