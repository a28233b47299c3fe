//! Members and clients that are impaired but not dead. `scripts/chaos --impair` adds disks, packets and the time limits.

use std::time::Duration;

use metcd_harness::{Cluster, SOON, Setup, assert_lacks, client, eventually, in_time, soon};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Reads until `text` arrives. Returns `false` if the response ends first.
async fn delivers(response: &mut reqwest::Response, text: &str) -> bool {
    let mut received = String::new();
    while !received.contains(text) {
        let Ok(Some(chunk)) = in_time("a chunk or the end", response.chunk()).await else {
            return false;
        };
        received += &String::from_utf8_lossy(&chunk);
    }
    true
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_entries_is_named_and_ends_the_waits_that_need_current_data() {
    let cluster = Cluster::start(Setup::of(3).proxied()).await;
    cluster.have_lead(1, 1).await;
    assert!(cluster.put(3, "k", "old").await.unwrap().is_success());
    let (http, url) = (client(), cluster.url(3));
    let get = |path: &str| http.get(format!("{url}/{path}")).send();
    let of_etcd = |needs_leader: &str| {
        let request = http.post(format!("{url}/v3/watch")).header("Grpc-Metadata-hasleader", needs_leader);
        request.json(&json!({"create_request": {"key": "aw=="}})).send()
    };
    let revision = &cluster.status(3).await["revision"];
    let poll = tokio::spawn(get(&format!("k?wait=60s&after={revision}")));
    let mut current = get("v1/watch?key=k").await.unwrap();
    let mut stale = get("v1/watch?key=k&consistency=serializable").await.unwrap();
    let (mut led, mut unled) = (of_etcd("true").await.unwrap(), of_etcd("false").await.unwrap());
    soon("five watches", async || cluster.status(3).await["watchers"] == 5).await;

    cluster.links.starve(&[3]);
    assert!(cluster.put(1, "k", "new").await.unwrap().is_success());
    assert!(delivers(&mut current, "error").await);
    assert!(delivers(&mut led, "no leader").await);
    assert_eq!(in_time("a response", poll).await.unwrap().unwrap().status(), 503);
    eventually("the diagnosis", SOON, async || {
        let members = cluster.get_json(2, "/members").await?;
        let detail = members["members"][2]["impairment"]["detail"].as_str()?;
        let (_, metrics) = cluster.get(members["leader"].as_u64()?, "metrics").await;
        let has_metric = metrics.contains(r#"metcd_impaired_seconds{id="3",resource="network"}"#);
        (has_metric && detail.contains("network of member 3 has been stalled for")).then_some(())
    })
    .await;

    cluster.links.starve(&[]);
    assert!(delivers(&mut stale, "\"new\"").await);
    assert!(delivers(&mut unled, "bmV3").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_receives_no_writes_resigns() {
    let cluster = Cluster::start(Setup::of(3).proxied()).await;
    cluster.have_lead(1, 1).await;
    cluster.links.starve(&[1]);
    eventually("writes through both followers", 2 * SOON, async || {
        let (second, third) = tokio::join!(cluster.put(2, "k", "2"), cluster.put(3, "k", "3"));
        (second.ok()?.is_success() && third.ok()?.is_success()).then_some(())
    })
    .await;
    assert_ne!(cluster.leader_of(&[2, 3]).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_leader_selects_the_successor_at_its_site() {
    // The leader skips a member that a busy machine pauses for five ticks.
    let setup = Setup::of(3).proxied().set("raft.tick=100ms").set("raft.heartbeat_ticks=1");
    let mut cluster = Cluster::prepare(setup).await;
    cluster.links.set_remote_site(&[2], Duration::from_millis(100));
    cluster.start_all().await;
    cluster.have_lead(1, 1).await;
    for id in [2, 3, 2, 3] {
        assert!(cluster.put(id, "k", "v").await.unwrap().is_success());
    }
    cluster.node(1).shut_down().await;
    assert_eq!(cluster.leader_of(&[2, 3]).await, 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_aborted_handshake_and_a_removal_are_not_reported_as_configuration_errors() {
    let mut cluster = Cluster::start(Setup::of(3).steady().secured(true)).await;
    cluster.have_lead(1, 1).await;
    // The start of a TLS record, as from a peer that gives up during a pause of this member.
    let mut socket = TcpStream::connect(("127.0.0.1", cluster.node(1).peer_port)).await.unwrap();
    socket.write_all(&[0x16, 3, 1]).await.unwrap();
    socket.shutdown().await.unwrap();
    let _ = socket.read_to_end(&mut Vec::new()).await;
    assert_eq!(cluster.delete(1, "/members/3").await.0, 200);
    cluster.node(3).ended(SOON).await;
    for node in &mut cluster.nodes {
        if node.is_running() {
            node.terminate();
            node.ended(SOON).await;
        }
        let log = node.log_text();
        assert_lacks(&log, &["between peers was rejected", "tls.peer.secret_file, or"]);
    }
}
