//! A few clusters of real processes for the default tier. `tests/cluster` has the thorough tests, and takes much longer to compile.

#![allow(clippy::disallowed_methods, reason = "processes are polled, with a deadline")]

use metcd_harness::load::{Writers, check_each};
use metcd_harness::{Cluster, SOON, Setup, eventually, metcd_path, program, succeeds};

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_of_the_leader_fails_and_loses_no_write() {
    let mut cluster = Cluster::start(Setup::routine(3)).await;
    let leader = cluster.leader().await;
    let followers = cluster.ids().into_iter().filter(|id| *id != leader);
    let urls: Vec<String> = followers.map(|id| cluster.url(id)).collect();
    let writers = Writers::start(&urls, 32, "w");
    writers.progress(200).await;
    cluster.node(leader).kill();
    writers.progress(200).await;
    let record = writers.stop().await;
    assert!(record.refused.is_empty(), "{:?}", record.refused);
    assert!(record.unknown.is_empty(), "{:?}", record.unknown);
    cluster.start_member(leader).await;
    check_each(&cluster, &cluster.ids(), "w", &record).await;
}

#[tokio::test]
async fn a_joining_member_gets_the_data_and_a_vote() {
    let mut cluster = Cluster::start(Setup::routine(1)).await;
    assert!(cluster.put(1, "k", "v").await.unwrap().is_success());
    cluster.joiner(Some(2)).start();
    eventually("the promotion", SOON, async || {
        let list = cluster.get_json(1, "/members").await?;
        (list["members"][1]["role"] == "voter").then_some(())
    })
    .await;
    cluster.ready(2).await;
    assert_eq!(cluster.get(2, "k").await, (200, "v".to_owned()));
}

#[tokio::test]
async fn a_restored_snapshot_is_another_cluster_with_the_same_keys() {
    let mut cluster = Cluster::start(Setup::routine(1)).await;
    assert!(cluster.put(1, "k", "v").await.unwrap().is_success());
    let before = cluster.status(1).await;
    let file = cluster.dir().join("backup");
    let snapshot = |args: &[&str]| succeeds(program(metcd_path()).arg("snapshot").args(args).arg(&file));
    snapshot(&["save", "--timeout", "60s", "--endpoints", &cluster.url(1)]);
    let node = cluster.node(1);
    node.kill();
    std::fs::remove_dir_all(&node.data_dir).unwrap();
    snapshot(&[
        "restore",
        "--id",
        "1",
        "--advertise-peer-url",
        &node.peer_url,
        "--data-dir",
        node.data_dir.to_str().unwrap(),
    ]);
    node.start();
    cluster.ready(1).await;
    assert_eq!(cluster.get(1, "k").await, (200, "v".to_owned()));
    assert_ne!(cluster.status(1).await["cluster_id"], before["cluster_id"]);
}
