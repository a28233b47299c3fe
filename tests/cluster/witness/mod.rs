//! Two data members and a witness. Members 1 and 2 store the data, and member 3 is the witness.

mod costs;
mod kills;
mod roles;

use metcd_harness::load::{Writers, check};
use metcd_harness::{Cluster, Done, SOON, Setup, eventually, metcd_path, noise, program, run, soon};
use reqwest::Method;
use serde_json::{Value, json};

use crate::membership::voters_are;

const WITNESS: u64 = 3;
const AS_WITNESS: [&str; 2] = ["--set", "node.witness=true"];

/// Starts the cluster and waits until the witness has published its role.
async fn start_pair(setup: Setup) -> Cluster {
    let mut cluster = Cluster::prepare(setup).await;
    cluster.node(WITNESS).add_args(&AS_WITNESS);
    cluster.start_all().await;
    wait_for_witness(&cluster).await;
    cluster
}

async fn wait_for_witness(cluster: &Cluster) {
    eventually("a voting witness in the member list", SOON, async || {
        let member = cluster.get_json(1, "/members").await?["members"][2].clone();
        (member["witness"] == true && member["role"] == "voter").then_some(())
    })
    .await;
}

async fn last_index(cluster: &Cluster, id: u64) -> u64 {
    cluster.status(id).await["wal"]["last_index"].as_u64().unwrap()
}

/// Waits until the data members commit 3 writes that the witness does not receive.
async fn wait_for_standby(cluster: &Cluster) {
    eventually("the witness to be on standby", SOON, async || {
        let before = last_index(cluster, WITNESS).await;
        for _ in 0..3 {
            cluster.put(1, "standby", "x").await.ok()?;
        }
        let is_behind = last_index(cluster, 1).await >= before + 3;
        (is_behind && last_index(cluster, WITNESS).await == before).then_some(())
    })
    .await;
}

/// Runs a client command against a member, and returns its stdout and stderr.
fn command(cluster: &Cluster, id: u64, args: &[&str]) -> (String, String) {
    let done = run(program(metcd_path()).args(["--endpoints", &cluster.url(id)]).args(args), b"");
    (done.text(), done.stderr)
}

fn assert_error(response: &(u16, Value), status: u16, text: &str) {
    let detail = response.1["detail"].as_str().unwrap_or_default();
    assert!(response.0 == status && detail.contains(text), "{response:?}");
}

#[tokio::test]
async fn writes_that_exist_only_on_the_witness_reach_the_returning_member() {
    let mut cluster = start_pair(Setup::routine(3)).await;
    wait_for_standby(&cluster).await;
    cluster.node(2).kill();
    let writers = Writers::start(&[cluster.url(1)], 4, "w");
    writers.progress(200).await;
    cluster.node(1).kill();
    let record = writers.stop().await;
    // The entries must be on the disk of the witness.
    cluster.node(WITNESS).restart();
    cluster.start_member(2).await;
    check(&cluster, 2, "w", &record).await;
    assert!(cluster.put(2, "after", "x").await.unwrap().is_success());
    assert_eq!(cluster.leader_of(&[2, WITNESS]).await, 2);
}

#[tokio::test]
async fn member_that_lags_behind_the_log_of_the_witness_waits_for_its_peer() {
    let mut cluster = start_pair(Setup::default().set("raft.snapshot_entries=10").set("raft.tick=20ms")).await;
    assert!(cluster.put(2, "key", "old").await.unwrap().is_success());
    let known = last_index(&cluster, 2).await;
    cluster.node(2).kill();
    // The witness retains 64 MiB.
    let value = noise(1 << 20);
    eventually("the witness to compact its log", SOON, async || {
        cluster.put(1, "large", &value).await.ok()?;
        (cluster.status(WITNESS).await["wal"]["first_index"].as_u64()? > known + 10).then_some(())
    })
    .await;
    assert!(cluster.put(1, "key", "new").await.unwrap().is_success());
    cluster.node(1).kill();
    cluster.node(2).start();
    cluster.logs(WITNESS, "no reachable member has caught up").await;
    let (status, body) = cluster.get(2, "key?timeout=300ms").await;
    assert!(matches!(status, 503 | 504), "{status} {body}");
    assert_eq!(cluster.get(WITNESS, "readyz").await.0, 503);
    soon("no leader", async || cluster.status(2).await["leader"].is_null()).await;
    let (table, warning) = command(&cluster, 2, &["status", "--timeout", "30s"]);
    assert!(table.contains("witness, not ready"), "{table}");
    assert!(warning.contains("no data member is the leader"), "{warning}");

    cluster.node(1).start();
    cluster.all_ready().await;
    assert_eq!(cluster.get(2, "key").await, (200, "new".to_owned()));
}

#[tokio::test]
async fn joining_witness_gets_no_keys_and_serves_no_data() {
    let mut cluster = Cluster::start(Setup::of(2)).await;
    assert!(cluster.put(1, "key", "confidential").await.unwrap().is_success());
    let node = cluster.joiner(Some(WITNESS));
    node.add_args(&AS_WITNESS);
    node.start();
    cluster.ready(WITNESS).await;
    wait_for_witness(&cluster).await;

    let status = cluster.status(WITNESS).await;
    assert_eq!((&status["witness"], &status["store"]["bytes"]), (&json!(true), &json!(0)));
    for path in ["health", "livez", "metrics", "version"] {
        assert_eq!(cluster.get(WITNESS, path).await.0, 200, "{path}");
    }
    for (method, path) in [
        (Method::GET, "/key?consistency=serializable"),
        (Method::PUT, "/key"),
        (Method::GET, "/v1/watch?prefix="),
        (Method::GET, "/v1/snapshot"),
        (Method::DELETE, "/members/1"),
        (Method::POST, "/v3/kv/range"),
    ] {
        assert_error(&cluster.call(method, WITNESS, path, None).await, 503, "witness");
    }
    let listed = cluster.post(1, "/v3/cluster/member/list", json!({})).await.1;
    let has_url = |position: usize| listed["members"][position]["clientURLs"][0].is_string();
    assert_eq!([0, 1, 2].map(has_url), [true, true, false], "{listed}");
    let transfer = cluster.post(1, "/leader", json!({"id": WITNESS})).await;
    assert_error(&transfer, 409, "witness");
    assert_eq!(cluster.delete(1, "/members/2").await.0 / 100, 2);
    assert_error(&cluster.delete(1, "/members/1").await, 409, "stores data");

    let node = cluster.node(WITNESS);
    node.kill();
    for file in std::fs::read_dir(node.data_dir.join("snapshots")).unwrap() {
        let bytes = std::fs::read(file.unwrap().path()).unwrap();
        assert!(!String::from_utf8_lossy(&bytes).contains("confidential"));
    }
    let Done { code, stderr, .. } = node.recover();
    assert!(code != 0 && stderr.contains("belongs to a witness"), "{stderr}");
    node.drop_args("--set");
    node.start();
    assert_eq!(node.ended(SOON).await.code(), Some(2));
    assert!(node.log_text().contains("belongs to the role witness"));
}

#[tokio::test]
async fn witness_without_data_members_does_not_start() {
    let mut cluster = Cluster::prepare(Setup::of(1).set(AS_WITNESS[1])).await;
    let node = cluster.node(1);
    node.start();
    assert_eq!(node.ended(SOON).await.code(), Some(2));
    assert!(node.log_text().contains("a witness needs two members"));
}

#[tokio::test]
async fn witness_does_not_join_below_feature_level_3() {
    let mut cluster = Cluster::prepare(Setup::of(2)).await;
    cluster.node(2).set("cluster.feature_level=2");
    cluster.start_all().await;
    let node = cluster.joiner(Some(WITNESS));
    node.add_args(&AS_WITNESS);
    node.start();
    cluster.logs(WITNESS, "needs feature level 3").await;
    let list = cluster.get_json(1, "/members").await.unwrap();
    assert_eq!(list["members"].as_array().map(Vec::len), Some(2), "{list}");
}

#[tokio::test]
async fn rule_25_lost_witness_is_replaced_under_a_new_id() {
    let mut cluster = start_pair(Setup::default().set("cluster.replace_lost_members=true")).await;
    let node = cluster.node(WITNESS);
    node.kill();
    std::fs::remove_dir_all(&node.data_dir).unwrap();
    node.start();
    voters_are(&cluster, 1, &[1, 2, 4]).await;
    wait_for_witness(&cluster).await;
    cluster.node(2).kill();
    assert!(cluster.put(1, "key", "value").await.unwrap().is_success());
}

#[tokio::test]
async fn lost_member_is_replaced_only_by_a_member_with_its_role() {
    let mut cluster = start_pair(Setup::default().set("cluster.replace_lost_members=true")).await;
    for (id, is_witness, text) in [(2, true, "only a data member"), (WITNESS, false, "only a witness")] {
        let peer_url = cluster.node(id).peer_url.clone();
        let body = json!({ "peer_url": peer_url, "incarnation": "77", "witness": is_witness });
        let response = eventually("the incarnation of the member", SOON, async || {
            let response = cluster.post(1, "/members", body.clone()).await;
            (response.0 == 409).then_some(response)
        })
        .await;
        assert_error(&response, 409, text);
    }
    let manual = json!({ "peer_url": "http://127.0.0.1:1", "witness": true });
    assert_error(&cluster.post(1, "/members", manual).await, 400, "metcd witness");
}

#[tokio::test]
#[ignore = "extended: a removal and a recovery"]
async fn removed_data_member_can_be_recovered() {
    let mut cluster = start_pair(Setup::default()).await;
    assert!(cluster.put(2, "key", "value").await.unwrap().is_success());
    soon("the removal", async || {
        matches!(crate::membership::remove(&cluster, 1, 2).await.0, 200 | 404)
    })
    .await;
    cluster.node(2).ended(SOON).await;
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    let node = cluster.node(2);
    let recovered = node.recover();
    assert_eq!(recovered.code, 0, "{}", recovered.stderr);
    node.start();
    cluster.ready(2).await;
    assert_eq!(cluster.get(2, "key").await, (200, "value".to_owned()));
    assert!(cluster.put(2, "key", "new").await.unwrap().is_success());
}
