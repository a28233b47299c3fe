//! Crashes, shutdowns and restarts of members while clients write through the remaining members.

use std::time::{Duration, Instant};

use metcd_harness::load::{Record, Writers, check, check_each};
use metcd_harness::{Cluster, SOON, Setup, eventually, in_time, soon};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::support::until_leaderless;

const WRITERS: usize = 32;

/// Allowed write outage for an election: failure detection (1 to 1.4 s), voting and a margin for a busy machine.
const ELECTION_GAP: Duration = Duration::from_millis(4_500);

fn assert_unharmed(record: &Record, what: &str) {
    println!(
        "{what}: {} writes, longest gap {:?}, slowest request {:?}",
        record.acknowledged.len(),
        record.longest_gap(),
        record.slowest
    );
    assert!(record.refused.is_empty(), "{what}: rejected {:?}", record.refused.first());
    assert!(record.unknown.is_empty(), "{what}: unknown {:?}", record.unknown.first());
}

/// Asserts that no request fails in any round, and that the longest write outage is below `gap` in at least one round. An outage caused by
/// the server recurs in every round, unlike a stall of the test machine.
async fn is_hardly_noticed(what: &str, gap: Duration, mut round: impl AsyncFnMut() -> Record) {
    let mut gaps = Vec::new();
    for _ in 0..8 {
        let record = round().await;
        assert_unharmed(&record, what);
        if record.longest_gap() < gap {
            return;
        }
        gaps.push(record.longest_gap());
    }
    panic!("{what}: the write outage was too long in every round: {gaps:?}");
}

/// Waits for a graceful shutdown and checks that the member met its own 10 s limit.
async fn stops_in_time(cluster: &mut Cluster, id: u64) {
    let status = cluster.node(id).ended(SOON).await;
    assert_eq!(status.code(), Some(0), "member {id}");
    let log = cluster.node(id).log_text();
    assert!(!log.contains("shutdown timed out"), "{log}");
}

fn others(cluster: &Cluster, id: u64) -> (Vec<u64>, Vec<String>) {
    let ids: Vec<u64> = cluster.ids().into_iter().filter(|&other| other != id).collect();
    let urls = ids.iter().map(|&id| cluster.url(id)).collect();
    (ids, urls)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_is_immediately_visible_on_every_member() {
    let cluster = Cluster::start(Setup::routine(3)).await;
    for round in 0..30 {
        let (writer, reader) = (round % 3 + 1, (round / 3) % 3 + 1);
        let value = format!("v{round}");
        assert!(cluster.put(writer, "k", &value).await.unwrap().is_success());
        assert_eq!(cluster.get(reader, "k").await, (200, value));
    }
    cluster.same_content(&[1, 2, 3]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_1_member_applies_a_write_before_acknowledging_it() {
    let cluster = Cluster::start(Setup::routine(3)).await;
    for round in 0..30 {
        let (writer, next) = (round % 3 + 1, (round + 1) % 3 + 1);
        let value = format!("v{round}");
        let put = cluster.send_put(writer, "k", &value).await.unwrap();
        assert!(put.status().is_success(), "{put:?}");
        let revision = put.headers()["metcd-revision"].to_str().unwrap();
        // The write is immediately visible locally. On a lagging member, `min_revision` makes it visible.
        assert_eq!(
            cluster.get(writer, "k?consistency=serializable").await,
            (200, value.clone()),
            "on {writer}, which acknowledged the write"
        );
        let later = format!("k?consistency=serializable&min_revision={revision}");
        assert_eq!(cluster.get(next, &later).await, (200, value), "on {next}, after {writer}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_followers_replace_a_killed_leader_before_the_election_timeout() {
    let mut cluster = Cluster::start(Setup::routine(3).alone()).await;
    // The followers get an election timeout of 200 s, which exceeds the deadlines of this test.
    for id in [2, 3] {
        let node = cluster.node(id);
        node.kill();
        node.add_args(&["--set", "raft.tick=200ms", "--set", "raft.election_ticks=1000"]);
        node.start();
        cluster.ready(id).await;
    }
    cluster.have_lead(1, 1).await;
    cluster.same_content(&[1, 2, 3]).await;
    cluster.node(1).kill();
    cluster.leader_of(&[2, 3]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kill_of_the_leader_under_load_fails_no_request_and_loses_no_acknowledgement() {
    is_hardly_noticed("kill -9 of the leader", ELECTION_GAP, async || {
        let mut cluster = Cluster::start(Setup::routine(3).alone()).await;
        let leader = cluster.leader().await;
        let (ids, urls) = others(&cluster, leader);
        let writers = Writers::start(&urls, WRITERS, "w");
        writers.progress(500).await;
        cluster.node(leader).kill();
        writers.progress(500).await;
        let record = writers.stop().await;
        check_each(&cluster, &ids, "w", &record).await;
        cluster.start_member(leader).await;
        check(&cluster, leader, "w", &record).await;
        cluster.same_content(&cluster.ids()).await;
        record
    })
    .await;
}

/// A hung leader keeps its connections open without responding. Leader requests must move to the next leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_hangs_fails_no_keepalive_and_no_membership_request() {
    let mut cluster = Cluster::start(Setup::routine(3)).await;
    let leader = cluster.leader().await;
    let (ids, _) = others(&cluster, leader);
    let ttl = Some(serde_json::json!({"ttl": 600}));
    let (status, lease) = cluster.call(reqwest::Method::POST, ids[0], "/v1/leases", ttl).await;
    assert_eq!(status, 201, "{lease}");
    cluster.node(leader).pause();
    let keepalive = format!("/v1/leases/{}/keepalive?timeout=60s", lease["id"].as_str().unwrap());
    let (status, renewed) = cluster.call(reqwest::Method::POST, ids[0], &keepalive, None).await;
    assert_eq!(status, 200, "{renewed}");
    let name = Some(serde_json::json!({"name": "renamed"}));
    let path = format!("/members/{}?timeout=60s", ids[1]);
    let (status, member) = cluster.call(reqwest::Method::PATCH, ids[1], &path, name).await;
    assert_eq!(status, 200, "{member}");
    cluster.node(leader).resume();
    cluster.ready(leader).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_16_paused_ex_leader_serves_no_stale_read() {
    is_hardly_noticed("SIGSTOP of the leader", ELECTION_GAP, async || {
        let mut cluster = Cluster::start(Setup::routine(3).alone()).await;
        let leader = cluster.leader().await;
        let (ids, urls) = others(&cluster, leader);
        assert!(cluster.put(leader, "k", "old").await.unwrap().is_success());
        let writers = Writers::start(&urls, WRITERS, "w");
        writers.progress(500).await;
        cluster.node(leader).pause();
        writers.progress(500).await;
        let record = writers.stop().await;
        assert!(cluster.put(ids[0], "k", "new").await.unwrap().is_success());
        // The reads are in flight before the former leader resumes.
        let mut reads = Vec::new();
        for _ in 0..16 {
            let mut read = TcpStream::connect(("127.0.0.1", cluster.node(leader).client_port)).await.unwrap();
            read.write_all(b"GET /k HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n")
                .await
                .unwrap();
            reads.push(read);
        }
        cluster.node(leader).resume();
        for mut read in reads {
            let mut response = String::new();
            in_time("a response", read.read_to_string(&mut response)).await.unwrap();
            assert!(response.ends_with("\r\n\r\nnew"), "{response}");
        }
        check(&cluster, leader, "w", &record).await;
        cluster.same_content(&cluster.ids()).await;
        record
    })
    .await;
}

/// Sends a renewal on an open connection without reading the response.
async fn send_keepalive(connection: &mut TcpStream, lease: &str) {
    let request = format!("POST /v1/leases/{lease}/keepalive?timeout=60s HTTP/1.1\r\nhost: localhost\r\ncontent-length: 0\r\n\r\n");
    connection.write_all(request.as_bytes()).await.unwrap();
}

/// Reads the status and body of the next response.
async fn receive(connection: &mut TcpStream) -> (u16, serde_json::Value) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(connection.read_u8().await.expect("a response"));
    }
    let head = String::from_utf8(head).unwrap().to_ascii_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.unwrap_or_else(|| panic!("{head}")).parse().unwrap()];
    connection.read_exact(&mut body).await.unwrap();
    (head[9..12].parse().unwrap(), serde_json::from_slice(&body).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_16_paused_ex_leader_does_not_renew_a_revoked_lease() {
    let mut cluster = Cluster::start(Setup::routine(3)).await;
    // Repeat, because the renewals race with peer messages when the process resumes.
    for _ in 0..4 {
        let leader = cluster.leader().await;
        let (ids, _) = others(&cluster, leader);
        let ttl = Some(serde_json::json!({"ttl": 600}));
        let (status, lease) = cluster.call(reqwest::Method::POST, leader, "/v1/leases", ttl).await;
        assert_eq!(status, 201, "{lease}");
        let lease = lease["id"].as_str().unwrap();
        let mut connections = Vec::new();
        for _ in 0..16 {
            let address = ("127.0.0.1", cluster.node(leader).client_port);
            let mut connection = TcpStream::connect(address).await.unwrap();
            send_keepalive(&mut connection, lease).await;
            let (status, renewed) = receive(&mut connection).await;
            assert_eq!(status, 200, "{renewed}");
            connections.push(connection);
        }

        cluster.node(leader).pause();
        let path = format!("/v1/leases/{lease}?timeout=60s");
        let (status, revoked) = cluster.delete(ids[0], &path).await;
        assert_eq!(status, 200, "{revoked}");
        // Loopback delivers immediately, so the requests are waiting on accepted connections when the former leader resumes.
        for connection in &mut connections {
            send_keepalive(connection, lease).await;
        }
        cluster.node(leader).resume();
        for connection in &mut connections {
            let (status, problem) = receive(connection).await;
            let is_gone = (status, problem["code"].as_str()) == (404, Some("lease_not_found"));
            assert!(is_gone || problem["outcome"] == "not_applied", "{status} {problem}");
        }
        cluster.ready(leader).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sigterm_transfers_leadership_and_completes_in_flight_requests() {
    is_hardly_noticed("SIGTERM of the leader", Duration::from_secs(1), async || {
        let mut cluster = Cluster::start(Setup::routine(3).alone()).await;
        let leader = cluster.leader().await;
        let (_, urls) = others(&cluster, leader);
        let survivors = Writers::start(&urls, WRITERS, "w");
        let own = Writers::start(&[cluster.url(leader)], 8, "x");
        survivors.progress(500).await;
        let begun = Instant::now();
        cluster.node(leader).terminate();
        stops_in_time(&mut cluster, leader).await;
        println!("SIGTERM of the leader: exited after {:?}", begun.elapsed());
        survivors.progress(500).await;
        let record = survivors.stop().await;
        let own = own.stop().await;
        let any = cluster.ids().into_iter().find(|&id| id != leader).unwrap();
        // In HTTP/1.1, a request that races with the close of an idle connection gets no response. It must not have been executed.
        let there = cluster.all(any, "x").await;
        let dropped: Vec<_> = own.unknown.iter().filter(|key| there.contains_key(*key)).collect();
        assert!(dropped.is_empty(), "applied without a response: {dropped:?}");
        check(&cluster, any, "w", &record).await;
        check(&cluster, any, "x", &own).await;
        record
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_crash_does_not_affect_clients_of_other_members() {
    is_hardly_noticed("kill -9 of a follower", Duration::from_secs(1), async || {
        let mut cluster = Cluster::start(Setup::routine(3).alone()).await;
        let leader = cluster.leader().await;
        let follower = cluster.ids().into_iter().find(|&id| id != leader).unwrap();
        let (_, urls) = others(&cluster, follower);
        let writers = Writers::start(&urls, WRITERS, "w");
        writers.progress(500).await;
        cluster.node(follower).kill();
        writers.progress(500).await;
        cluster.start_member(follower).await;
        writers.progress(200).await;
        let record = writers.stop().await;
        check(&cluster, follower, "w", &record).await;
        cluster.same_content(&cluster.ids()).await;
        record
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_a_crash_of_all_members() {
    let mut cluster = Cluster::start(Setup::routine(3)).await;
    let mut records = Vec::new();
    for round in 0..3 {
        let prefix = format!("r{round}-");
        let writers = Writers::start(&cluster.urls(), WRITERS, &prefix);
        writers.progress(300).await;
        cluster.kill_all();
        let record = writers.stop().await;
        let begun = Instant::now();
        cluster.start_all().await;
        println!("all killed: ready again after {:?}", begun.elapsed());
        records.push((prefix, record));
        for (prefix, record) in &records {
            check(&cluster, 1 + round % 3, prefix, record).await;
        }
    }
    cluster.same_content(&cluster.ids()).await;
}

/// Reads a key from a starting member until it is ready. Returns the number of error responses.
async fn refusals_until_ready(cluster: &Cluster, id: u64, key: &str, value: &str) -> usize {
    let mut rejections = 0;
    eventually(&format!("member {id} to be ready"), SOON, async || {
        let is_ready = cluster.get(id, "readyz").await.0 == 200;
        match cluster.get(id, &format!("{key}?timeout=300ms")).await {
            // The member is not listening yet.
            (0, _) => {}
            (200, found) => assert_eq!(found, value, "{key} on member {id}"),
            // The member has not heard from the leader within the timeout.
            (503 | 504, _) => rejections += 1,
            (status, answer) => panic!("{key} on member {id}: {status} {answer}"),
        }
        is_ready.then_some(())
    })
    .await;
    rejections
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_19_starting_member_returns_the_acknowledged_value_or_an_error() {
    let mut cluster = Cluster::start(Setup::routine(3)).await;
    for round in 0..3 {
        // Each round overwrites one key and creates another.
        let (value, new) = (format!("v{round}"), format!("new{round}"));
        for number in 0..20 {
            let old = format!("old{number}");
            assert!(cluster.put(number % 3 + 1, "k", &old).await.unwrap().is_success());
        }
        assert!(cluster.put(1, &new, &value).await.unwrap().is_success());
        assert!(cluster.put(2, "k", &value).await.unwrap().is_success());
        cluster.kill_all();
        for node in &mut cluster.nodes {
            node.start();
        }
        let ids = cluster.ids();
        let reads = ids
            .iter()
            .flat_map(|&id| ["k", &new].map(|key| refusals_until_ready(&cluster, id, key, &value)));
        let rejections: usize = futures_util::future::join_all(reads).await.into_iter().sum();
        println!("all killed: {rejections} reads failed before all were ready");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn simultaneous_shutdown_is_graceful_within_ten_seconds() {
    let mut cluster = Cluster::start(Setup::routine(3)).await;
    for round in 0..3 {
        // A member that waited for the deadlines of these writes would exceed its shutdown limit.
        let prefix = format!("r{round}-");
        let writers = Writers::start_patient(&cluster.urls(), WRITERS, &prefix);
        writers.progress(300).await;
        let begun = Instant::now();
        for node in &cluster.nodes {
            match round {
                2 => node.signal("INT"),
                _ => node.terminate(),
            }
        }
        for id in cluster.ids() {
            stops_in_time(&mut cluster, id).await;
            println!("simultaneous shutdown: member {id} exited after {:?}", begun.elapsed());
        }
        let record = writers.stop().await;
        cluster.start_all().await;
        check(&cluster, 1 + round % 3, &prefix, &record).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_member_fails_uncommittable_requests_at_shutdown() {
    for _ in 0..8 {
        if the_last_member_stops_with_a_proposal().await {
            return;
        }
    }
    panic!("no write was proposed before the leader stepped down");
}

/// Returns `false` if the machine stalled and the leader stepped down before the first write.
async fn the_last_member_stops_with_a_proposal() -> bool {
    let mut cluster = Cluster::start(Setup::of(3)).await;
    let leader = cluster.leader().await;
    let (others, _) = others(&cluster, leader);
    cluster.kill_each(others);
    let put = |key: &str| {
        let request = cluster.http.put(format!("{}/{key}?timeout=60s", cluster.url(leader))).body("v");
        tokio::spawn(async move {
            let response = request.send().await.expect("a response");
            let status = response.status().as_u16();
            let problem: serde_json::Value = response.json().await.unwrap_or_default();
            (status, problem["code"].to_string(), problem["outcome"].to_string())
        })
    };
    // The first write is proposed before the leader detects the quorum loss. The second arrives after it steps down and is never proposed.
    let proposed = put("early");
    until_leaderless("the leader of a minority to step down", &cluster, leader).await;
    let pending = cluster.status(leader).await["proposals_pending"].as_u64();
    let waiting = put("late");
    let read = cluster.http.get(format!("{}/late?timeout=60s", cluster.url(leader)));
    // The read can arrive after the listener has closed.
    let read = tokio::spawn(async move { read.send().await.map_or(503, |response| response.status().as_u16()) });
    soon("the second write to wait", async || {
        cluster.status(leader).await["proposals_pending"].as_u64() > pending
    })
    .await;

    cluster.node(leader).terminate();
    stops_in_time(&mut cluster, leader).await;
    let response = |status: u16, code: &str, outcome: &str| (status, format!("{code:?}"), format!("{outcome:?}"));
    let rejected = response(503, "shutting_down", "not_applied");
    assert_eq!(waiting.await.unwrap(), rejected);
    assert_eq!(read.await.unwrap(), 503);
    let proposed = proposed.await.unwrap();
    if proposed == rejected {
        return false;
    }
    assert_eq!(proposed, response(504, "timeout", "unknown"));
    true
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sigterm_closes_watches_and_long_polls_with_shutting_down() {
    let mut cluster = Cluster::start(Setup::of(1)).await;
    assert!(cluster.put(1, "k", "v").await.unwrap().is_success());
    let url = cluster.url(1);
    let get = |path: &str, accept: &str| {
        let request = cluster.http.get(format!("{url}{path}")).header("accept", accept);
        tokio::spawn(async move {
            let response = request.send().await.unwrap();
            (response.status().as_u16(), response.text().await.unwrap())
        })
    };
    let events = get("/v1/watch?prefix=", "text/event-stream");
    let lines = get("/v1/watch?prefix=", "application/x-ndjson");
    let wait = get("/k?wait=20s", "*/*");
    soon("all three watchers to be registered", async || {
        let metrics = cluster.get(1, "metrics").await.1;
        metrics.lines().any(|line| line == "metcd_watchers 3")
    })
    .await;
    cluster.node(1).terminate();
    stops_in_time(&mut cluster, 1).await;

    let (status, text) = events.await.unwrap();
    assert_eq!(status, 200);
    let last = text.trim_end().rsplit("\n\n").next().unwrap();
    let data = last.strip_prefix("event: error\ndata: ").unwrap_or_else(|| panic!("{text}"));
    let (status, text) = lines.await.unwrap();
    assert_eq!(status, 200);
    let line = text.lines().last().unwrap();
    let (status, problem) = wait.await.unwrap();
    assert_eq!(status, 503, "{problem}");
    for message in [data, line, &problem] {
        let message: serde_json::Value = serde_json::from_str(message).unwrap();
        assert_eq!(message["code"], "shutting_down", "{message}");
    }
    assert!(line.contains("\"type\":\"error\""), "{line}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_sigterm_aborts_a_blocked_shutdown() {
    let mut cluster = Cluster::start(Setup::of(1)).await;
    // An accepted request with a body that never completes.
    let mut held = TcpStream::connect(("127.0.0.1", cluster.node(1).client_port)).await.unwrap();
    let head = "PUT /k?timeout=25s HTTP/1.1\r\nhost: localhost\r\nexpect: 100-continue\r\ncontent-length: 100000\r\n\r\n";
    held.write_all(head.as_bytes()).await.unwrap();
    let mut response = [0; 25];
    held.read_exact(&mut response).await.unwrap();
    assert_eq!(&response, b"HTTP/1.1 100 Continue\r\n\r\n");
    let held = tokio::spawn(async move {
        while held.write_all(b"x").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });

    cluster.node(1).terminate();
    // Two simultaneous signals can be coalesced.
    cluster.logs(1, "shutting down gracefully").await;
    assert!(cluster.node(1).is_running(), "shutdown waits for the request");
    cluster.node(1).terminate();
    let status = cluster.node(1).ended(SOON).await;
    assert_eq!(status.code(), Some(1), "the second signal forces an exit");
    held.await.unwrap();
    let log = cluster.node(1).log_text();
    assert!(!log.contains("shutdown timed out"), "{log}");
    cluster.start_member(1).await;
    assert_eq!(cluster.get(1, "k").await.0, 404);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_members_tolerate_two_failures() {
    is_hardly_noticed("kill -9 of two of five", ELECTION_GAP + Duration::from_secs(2), async || {
        let mut cluster = Cluster::start(Setup::routine(5).alone()).await;
        let leader = cluster.leader().await;
        let second = leader % 5 + 1;
        let rest: Vec<u64> = cluster.ids().into_iter().filter(|&id| id != leader && id != second).collect();
        let urls: Vec<String> = rest.iter().map(|&id| cluster.url(id)).collect();
        let writers = Writers::start(&urls, WRITERS, "w");
        writers.progress(500).await;
        cluster.node(second).kill();
        cluster.node(leader).kill();
        writers.progress(500).await;
        let record = writers.stop().await;
        check_each(&cluster, &rest, "w", &record).await;
        cluster.node(leader).start();
        cluster.node(second).start();
        cluster.all_ready().await;
        cluster.same_content(&cluster.ids()).await;
        record
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_transfer_causes_only_a_brief_pause() {
    is_hardly_noticed("five transfers", Duration::from_millis(1_500), async || {
        let cluster = Cluster::start(Setup::routine(3).alone()).await;
        let writers = Writers::start(&cluster.urls(), WRITERS, "w");
        writers.progress(300).await;
        for _ in 0..5 {
            let leader = cluster.leader().await;
            let to = leader % 3 + 1;
            cluster.have_lead(leader, to).await;
            writers.progress(100).await;
        }
        let record = writers.stop().await;
        check(&cluster, 1, "w", &record).await;
        record
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfer_to_a_member_that_has_just_hung_fails_before_its_deadline_in_each_api() {
    for (path, field, expected) in [
        ("/leader?timeout=1m", "id", (409, "unsafe_change")),
        ("/v3/maintenance/transfer-leadership", "targetID", (400, "bad leader transferee")),
    ] {
        let mut cluster = Cluster::start(Setup::of(3).set("limits.request_timeout=1m")).await;
        let leader = cluster.leader().await;
        let (target, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        cluster.node(target).pause();
        let body = serde_json::json!({field: target});
        let (status, response) = cluster.post(leader, path, body).await;
        assert!(
            status == expected.0 && response.to_string().contains(expected.1),
            "{status} {response}"
        );
        assert!(cluster.put(other, "key", "during the hang").await.unwrap().is_success());
        cluster.node(target).resume();
        cluster.have_lead(leader, target).await;
    }
}
