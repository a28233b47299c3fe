//! Quorum loss, partitions, invalid peers and overload.

use std::time::{Duration, Instant};

use metcd_harness::load::{Writers, check};
use metcd_harness::{Cluster, SOON, Setup, eventually, in_time, soon};
use reqwest::Method;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::support::{cluster_id_of, until_leaderless, until_named};

async fn code_of(response: reqwest::Response) -> (u16, String, String) {
    let status = response.status().as_u16();
    let body: Value = response.json().await.unwrap_or(Value::Null);
    let text = |name: &str| body[name].as_str().unwrap_or_default().to_owned();
    (status, text("code"), text("outcome"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quorum_loss_reports_accurate_outcomes_and_recovers_automatically() {
    let mut cluster = Cluster::start(Setup::routine(3)).await;
    let put = async |cluster: &Cluster, id: u64, key: &str| {
        let url = format!("{}/{key}?timeout=800ms", cluster.url(id));
        code_of(cluster.http.put(url).body("during").send().await.unwrap()).await
    };
    let (leader, others) = eventually("a write before the leader detects the quorum loss", SOON, async || {
        let leader = cluster.leader().await;
        let others: Vec<u64> = cluster.ids().into_iter().filter(|&id| id != leader).collect();
        assert!(cluster.put(leader, "k", "before").await.unwrap().is_success());
        cluster.kill_each(others.iter().copied());
        // The write is proposed, so its outcome is unknown.
        let early = put(&cluster, leader, "early").await;
        if early.2 == "not_applied" {
            // The machine stalled and the leader has already stepped down.
            cluster.start_each(others.iter().copied());
            cluster.all_ready().await;
            return None;
        }
        assert_eq!(early, (504, "timeout".into(), "unknown".into()));
        Some((leader, others))
    })
    .await;
    until_leaderless("the leader of a minority to step down", &cluster, leader).await;
    let term = cluster.status(leader).await["term"].as_u64().unwrap();
    assert_eq!(put(&cluster, leader, "late").await, (503, "no_leader".into(), "not_applied".into()));

    let url = cluster.url(leader);
    let http = cluster.http.clone();
    let get = |path: &str| http.get(format!("{url}{path}")).send();
    assert_eq!(get("/k?consistency=serializable").await.unwrap().text().await.unwrap(), "before");
    assert_eq!(code_of(get("/k?timeout=500ms").await.unwrap()).await.0, 503);
    assert_eq!(get("/livez").await.unwrap().status(), 200);
    assert_eq!(get("/readyz").await.unwrap().status(), 503);
    let health = get("/health?timeout=500ms").await.unwrap();
    assert_eq!(health.status(), 503);
    let health: Value = health.json().await.unwrap();
    assert_eq!(health["health"], false, "{health}");
    assert!(health["reason"].as_str().is_some_and(|reason| !reason.is_empty()), "{health}");
    assert_eq!(get("/leader?timeout=500ms").await.unwrap().status(), 503);
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(
        cluster.status(leader).await["term"].as_u64(),
        Some(term),
        "rule 20: failed pre-votes do not raise the term"
    );

    cluster.start_each(others.iter().copied());
    cluster.all_ready().await;
    assert_eq!(get("/health").await.unwrap().status(), 200);
    assert_eq!(cluster.get(leader, "late").await.0, 404);
    let early = cluster.get(leader, "early").await;
    for &id in &others {
        assert_eq!(cluster.get(id, "early").await, early, "all members must agree on the outcome");
    }
    assert!(cluster.put(others[0], "k", "after").await.unwrap().is_success());
}

/// The client and peer listeners of a real member enforce their limits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_30_both_listeners_limit_header_time_and_connections() {
    let setup = Setup::of(1).set("limits.header_timeout=\"1s\"").set("limits.max_connections=6");
    let mut cluster = Cluster::start(setup).await;
    let (client_port, peer_port) = (cluster.node(1).client_port, cluster.node(1).peer_port);
    for (port, max) in [(client_port, 6), (peer_port, 512)] {
        for half in ["", "POST /raft HTTP/1.1\r\nhost: loc", "PRI * HTTP/2.0\r\n"] {
            let response = said_until_closed(port, half).await;
            assert!(
                response.starts_with("HTTP/1.1 408 ") && response.contains("request_timeout"),
                "port {port}, {half:?}: {response}"
            );
        }
        // Each connection stays open after its response. The harness holds one or two more.
        let mut open = Vec::new();
        while open.len() <= max {
            let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
            // The server may have closed the connection already.
            let _ = stream.write_all(b"GET /livez HTTP/1.1\r\nhost: localhost\r\n\r\n").await;
            let mut response = [0; 12];
            let read = in_time("a response", stream.read_exact(&mut response)).await;
            // The request can miss the header timeout on a busy machine.
            if read.is_err() || &response == b"HTTP/1.1 408" {
                continue;
            }
            open.push(stream);
            if &response == b"HTTP/1.1 429" {
                break;
            }
        }
        let mut last = open.pop().unwrap();
        let mut rest = String::new();
        in_time("a response", last.read_to_string(&mut rest)).await.unwrap();
        assert!(
            rest.starts_with(" Too Many Requests\r\n") && rest.contains("overloaded"),
            "port {port}: {rest}"
        );
    }
    cluster.ready(1).await;
}

/// Sends bytes and reads until the listener closes the connection.
async fn said_until_closed(port: u16, sent: &str) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    stream.write_all(sent.as_bytes()).await.unwrap();
    let mut response = String::new();
    // Ignore a reset after the response.
    let _ = in_time("the connection is closed", stream.read_to_string(&mut response)).await;
    response
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_20_an_isolated_member_never_raises_the_term_and_a_minority_leader_steps_down() {
    // A partition is a real fault of the network.
    let cluster = Cluster::start(Setup::routine(3).permitting("the peer network of").proxied()).await;
    let writers = Writers::start(&cluster.urls(), 12, "w");
    writers.progress(100).await;
    // Retry, because a machine stall of one second also causes an election.
    let leader = eventually("a follower to be isolated and rejoin without an election", SOON, async || {
        let leader = cluster.leader().await;
        let follower = leader % 3 + 1;
        let term = cluster.status(leader).await["term"].clone();
        cluster.links.isolate(follower, &cluster.ids());
        tokio::time::sleep(Duration::from_secs(4)).await;
        let alone = cluster.status(follower).await["term"].clone();
        cluster.links.heal();
        cluster.leader().await;
        let is_same = alone == term && cluster.status(leader).await["term"] == term;
        cluster.unless_overloaded(is_same, "the isolation raised the term")?;
        Some(leader)
    })
    .await;

    let begun = Instant::now();
    cluster.links.isolate(leader, &cluster.ids());
    let rest: Vec<u64> = cluster.ids().into_iter().filter(|&id| id != leader).collect();
    eventually("the majority to elect a leader", SOON, async || {
        let named = cluster.status(rest[0]).await["leader"].as_u64()?;
        rest.contains(&named).then_some(())
    })
    .await;
    println!("FIG isolation of the leader: a new one after {:?}", begun.elapsed());
    soon("the leader of a minority to step down", async || {
        cluster.status(leader).await["role"] != "leader"
    })
    .await;
    cluster.links.heal();
    cluster.leader().await;
    writers.progress(50).await;
    let record = writers.stop().await;
    println!(
        "FIG partitions: {} acknowledged, {} unknown, {} rejected",
        record.acknowledged.len(),
        record.unknown.len(),
        record.refused.len()
    );
    check(&cluster, leader, "w", &record).await;
    cluster.same_content(&cluster.ids()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_way_partition_does_not_stop_the_cluster() {
    let cluster = Cluster::start(Setup::of(3).proxied()).await;
    let leader = cluster.leader().await;
    let follower = leader % 3 + 1;
    for (from, to) in [(leader, follower), (follower, leader)] {
        cluster.links.cut_one_way(from, to);
        let writers = Writers::start(&[cluster.url(follower % 3 + 1)], 4, &format!("w{from}-"));
        tokio::time::sleep(Duration::from_secs(2)).await;
        writers.progress(100).await;
        cluster.links.heal();
        let record = writers.stop().await;
        println!("FIG one-way cut {from} → {to}: longest gap {:?}", record.longest_gap());
        assert!(record.unknown.is_empty() && record.refused.is_empty());
    }
    cluster.same_content(&cluster.ids()).await;
}

/// One-way delay at which a ReadIndex round exceeds its initial timeout.
const LONG_WAY: Duration = Duration::from_millis(120);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_and_writes_work_with_high_latency() {
    let cluster = Cluster::start(Setup::of(3).proxied()).await;
    for id in cluster.ids() {
        cluster.links.slow_down(id, LONG_WAY);
    }
    for round in 0..3 {
        for id in cluster.ids() {
            let value = format!("v{round}-{id}");
            assert!(cluster.put(id, "k?timeout=60s", &value).await.unwrap().is_success());
            let next = id % 3 + 1;
            let begun = Instant::now();
            assert_eq!(cluster.get(next, "k?timeout=60s").await, (200, value), "on {next}, after {id}");
            println!("FIG a read over links of {LONG_WAY:?}: {:?}", begun.elapsed());
        }
    }
}

/// The leader still gets responses to its requests, so without a transfer it would stay leader while all forwarded requests are lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_leader_transfers_leadership_and_no_request_fails() {
    let mut cluster = Cluster::start(Setup::of(3).proxied()).await;
    // A leader that stalls for one second is deposed before it detects the problem. Retry with the next leader.
    eventually("a logged leadership transfer", SOON, async || {
        let leader = cluster.leader().await;
        let others: Vec<u64> = cluster.ids().into_iter().filter(|&id| id != leader).collect();
        let urls: Vec<String> = others.iter().map(|&id| cluster.url(id)).collect();
        let writers = Writers::start(&urls, 4, "w");
        writers.progress(20).await;
        for &other in &others {
            cluster.links.cut_one_way(other, leader);
        }
        eventually("another leader", SOON, async || {
            let seen = cluster.status(others[0]).await["leader"].as_u64()?;
            (seen != leader).then_some(())
        })
        .await;
        writers.progress(100).await;
        let log = cluster.node(leader).log_text();
        cluster.links.heal();
        let record = writers.stop().await;
        println!("FIG unreachable leader: longest gap {:?}", record.longest_gap());
        assert!(record.unknown.is_empty() && record.refused.is_empty());
        log.contains("this leader is impaired").then_some(())
    })
    .await;
    cluster.same_content(&cluster.ids()).await;
}

/// Rule 24: a member with a wrong address can send to the leader and still be unreachable.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_24_a_member_that_can_send_and_cannot_be_reached_does_not_count_as_healthy() {
    let cluster = Cluster::start(Setup::of(3).proxied()).await;
    let leader = cluster.leader().await;
    let (mute, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    // Also block the other member, which could win an election.
    cluster.links.cut_one_way(leader, mute);
    cluster.links.cut_one_way(other, mute);
    eventually("the member to be reported as unhealthy", SOON, async || {
        let table = cluster.get_json(leader, "/members").await?;
        let members = table["members"].as_array()?.clone();
        members
            .iter()
            .any(|member| member["id"] == mute && member["healthy"] == false)
            .then_some(())
    })
    .await;
    let (status, response) = cluster.delete(leader, &format!("/members/{other}")).await;
    assert_eq!((status, &response["code"]), (409, &"unsafe_change".into()), "{response}");
    cluster.links.heal();
    cluster.same_content(&cluster.ids()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_27_garbage_and_invalid_senders_have_no_effect() {
    let mut cluster = Cluster::start(Setup::of(3).steady()).await;
    let leader = cluster.leader().await;
    let ports: Vec<u16> = cluster.nodes.iter().flat_map(|node| [node.client_port, node.peer_port]).collect();
    let mut seed = crate::Seed(3);
    let cluster_id = cluster_id_of(&cluster).await;
    let peer = format!("http://127.0.0.1:{}/raft", cluster.node(leader).peer_port);
    let other = leader % 3 + 1;
    let forged = [
        (
            format!("cluster=00000000deadbeef;from={other};incarnation=0000000000000001;to={leader}"),
            412,
        ),
        (format!("cluster={cluster_id};from=9;incarnation=0000000000000001;to={leader}"), 412),
        (
            format!("cluster={cluster_id};from={other};incarnation=0000000000000001;to={leader}"),
            412,
        ),
        (format!("cluster={cluster_id};from={other};incarnation=0000000000000001;to=9"), 412),
        ("cluster=;;;".to_owned(), 400),
    ];
    until_named("incarnations to be known", &cluster, leader).await;
    // Retry, because a machine stall of one second also causes an election.
    soon("invalid requests without an election", async || {
        let term = cluster.status(leader).await["term"].clone();
        for &port in &ports {
            for size in [1, 10, 1_000, 100_000] {
                let mut garbage: Vec<u8> = (0..size).map(|_| seed.draw() as u8).collect();
                if size == 1_000 {
                    garbage.splice(0..0, *b"POST /raft HTTP/1.1\r\nhost: x\r\ncontent-length: 1000\r\n\r\n");
                }
                let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
                // The server is allowed to close the connection early.
                let _ = stream.write_all(&garbage).await;
                let _ = stream.shutdown().await;
                let mut response = Vec::new();
                let _ = tokio::time::timeout(Duration::from_secs(2), stream.read_to_end(&mut response)).await;
            }
        }
        for (addressing, wanted) in forged.iter().chain(&forged) {
            for path in ["", "/call", "/snapshot"] {
                let request = cluster
                    .http
                    .request(Method::POST, format!("{peer}{path}"))
                    .header("metcd-header-checksum", crc32c::crc32c(format!("{addressing}500").as_bytes()))
                    .header("metcd-peer", addressing);
                let status = request
                    .header("metcd-deadline-ms", "500")
                    .body("{\"progress\":null}")
                    .send()
                    .await
                    .unwrap()
                    .status();
                assert_eq!(status, *wanted, "{path} as {addressing}");
            }
        }
        cluster.status(leader).await["term"] == term
    })
    .await;
    for node in &mut cluster.nodes {
        assert!(node.is_running());
    }
    assert!(cluster.put(other, "k", "v").await.unwrap().is_success());

    // Each invalid sender made six requests and is logged once. The log is complete after the member exits.
    cluster.stop(leader).await;
    let log = cluster.node(leader).log_text();
    for (from, code) in [
        (other, "cluster_mismatch"),
        (9, "unknown_member"),
        (other, "member_reincarnated"),
        (other, "wrong_receiver"),
    ] {
        let parts = [
            "request between peers was rejected",
            &format!("peer={from} "),
            &format!("code=\"{code}\""),
        ];
        let is_it = |line: &&str| parts.iter().all(|part| line.contains(part));
        assert_eq!(log.lines().filter(is_it).count(), 1, "{code} of {from}: {log}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_30_overload_is_rejected_without_a_leader_change() {
    let cluster = Cluster::start(Setup::of(3).set("raft.proposal_queue=8")).await;
    let mut rounds = 0;
    // Retry, because a machine stall of one second also causes an election.
    eventually("overload under which leadership is never lost", SOON, async || {
        rounds += 1;
        let prefix = format!("w{rounds}-");
        let leader = cluster.leader().await;
        let term = cluster.status(leader).await["term"].clone();
        let writers = Writers::start(&cluster.urls(), 96, &prefix);
        writers.progress(3_000).await;
        let record = writers.stop().await;
        let overloaded = record
            .refused
            .iter()
            .filter(|(_, reason)| reason.contains("\"overloaded\""))
            .count();
        assert!(overloaded > 0, "no request was rejected");
        assert_eq!(overloaded, record.refused.len(), "{:?}", record.refused.first());
        assert!(record.unknown.is_empty(), "{:?}", record.unknown.first());
        check(&cluster, leader, &prefix, &record).await;
        let is_same = cluster.leader().await == leader && cluster.status(leader).await["term"] == term;
        cluster.unless_overloaded(is_same, "the load caused an election")
    })
    .await;
}
