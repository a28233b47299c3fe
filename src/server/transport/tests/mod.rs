//! The transport between real listeners on loopback.

mod addresses;
mod duplex;
mod harness;
mod impaired;
mod old_release;
mod piggyback;
mod proxy;
mod secured;
mod snapshots;

use std::{
    sync::atomic::Ordering::SeqCst,
    time::{Duration, Instant},
};

use metcd_setup::tls::Security;

use crate::transport::{FetchError, Identity, MEMBER_REMOVED, Peer};
use metcd_core::replica::{LeaderError, LeaderReply, LeaderRequest};
use metcd_core::sender::TransportLimits;
use metcd_harness::{free_ports, nowhere};
use raft::eraftpb::{Message, MessageType};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
};

use harness::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn appends_of_any_size_arrive_in_order() {
    let node = Node::start(2).await;
    let (transport, events) = transport(1, long_timeouts(), vec![node.peer()]);
    for index in 0..400 {
        transport.send(vec![append(1, 2, index, if index % 7 == 0 { 100_000 } else { 10 })]);
        if index % 3 == 0 {
            tokio::task::yield_now().await;
        }
    }
    eventually("400 appends", || node.recorder.stepped.lock().len() == 400).await;
    assert_eq!(node.recorder.indexes(), (0..400).collect::<Vec<_>>());
    assert_eq!(events.unreachable_count(2), 0);
    let stream = transport.metrics()[0].append;
    assert_eq!((stream.messages, stream.dropped, stream.failures), (400, 0, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn appends_stay_in_order_despite_losses() {
    let node = Node::start(2).await;
    let (transport, events) = transport(1, long_timeouts(), vec![node.peer()]);
    let begin = Instant::now();
    let arrived = || node.recorder.stepped.lock().len();
    // The number of lost messages varies between runs.
    for index in 0.. {
        if index >= 3000 && events.unreachable_count(2) > 0 && arrived() > 1000 {
            break;
        }
        assert!(begin.elapsed() < TIMEOUT, "{} of {index}", arrived());
        node.recorder.full.store(index % 50 < 5, SeqCst);
        transport.send(vec![append(1, 2, index, if index % 7 == 0 { 50_000 } else { 10 })]);
        if index % 10 == 0 {
            tokio::time::sleep(Duration::from_micros(500)).await;
        }
    }
    node.recorder.full.store(false, SeqCst);
    let last = || node.recorder.stepped.lock().last().map(|message| message.index);
    eventually("the queue is empty", || transport.metrics()[0].append.queued == 0).await;
    const LAST: u64 = 1 << 40;
    eventually("the last append", || {
        transport.send(vec![append(1, 2, LAST, 10)]);
        last() == Some(LAST)
    })
    .await;
    let indexes = node.recorder.indexes();
    assert!(indexes.is_sorted(), "{indexes:?}");
}

#[tokio::test]
async fn control_messages_arrive_unchanged() {
    let node = Node::start(2).await;
    let (transport, _) = transport(1, long_timeouts(), vec![node.peer()]);
    let mut heartbeat = message(MessageType::MsgHeartbeat, 1, 2, 0);
    heartbeat.context = vec![7; 24].into();
    heartbeat.commit = 5;
    let sent = vec![heartbeat, message(MessageType::MsgAppendResponse, 1, 2, 9)];
    transport.send(sent.clone());
    eventually("both", || node.recorder.stepped.lock().len() == 2).await;
    assert_eq!(*node.recorder.stepped.lock(), sent);
}

#[tokio::test]
async fn probe_of_an_idle_stream_reports_a_closed_port() {
    let [port] = free_ports();
    let listener = TcpListener::bind(("127.0.0.1", port)).await.expect("bind");
    let node = Node::start_at(listener, 2, long_timeouts());
    let (transport, events) = transport(1, long_timeouts(), vec![node.peer()]);
    transport.probe(2);
    eventually("a response", || transport.metrics()[0].round_trips.count == 1).await;
    assert!(events.closed_ports.lock().is_empty() && node.recorder.stepped.lock().is_empty());
    node.stop().await;
    transport.probe(2);
    eventually("the report", || events.closed_ports.lock().contains(&2)).await;
}

#[tokio::test]
async fn stopped_peer_is_reported_and_reconnected_after_a_restart() {
    // This port is not reassigned while the peer is down.
    let [port] = free_ports();
    let listener = TcpListener::bind(("127.0.0.1", port)).await.expect("bind");
    let node = Node::start_at(listener, 2, long_timeouts());
    let (transport, events) = transport(1, long_timeouts(), vec![node.peer()]);
    transport.send(vec![append(1, 2, 1, 10)]);
    eventually("the first", || node.recorder.stepped.lock().len() == 1).await;
    let address = node.stop().await;
    let begin = Instant::now();
    while events.unreachable_count(2) == 0 {
        assert!(begin.elapsed() < TIMEOUT);
        transport.send(vec![append(1, 2, 2, 10)]);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    // While the peer is down, messages are dropped instead of queued.
    eventually("most to be dropped", || {
        (0..1000).for_each(|index| transport.send(vec![append(1, 2, index, 10)]));
        let stream = transport.metrics()[0].append;
        stream.dropped > 1000 && stream.dropped > stream.queued as u64
    })
    .await;
    let listener = TcpListener::bind(address).await.expect("the port is free again");
    let node = Node::start_at(listener, 2, long_timeouts());
    let back = Instant::now();
    while node.recorder.stepped.lock().is_empty() {
        assert!(back.elapsed() < TIMEOUT, "still not reached");
        transport.send(vec![append(1, 2, 5, 10)]);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    eventually("the stream to be up", || !transport.metrics()[0].append.down).await;
}

#[tokio::test]
async fn a_full_receiver_makes_its_sender_report_it_unreachable() {
    let node = Node::start(2).await;
    let (transport, events) = transport(1, long_timeouts(), vec![node.peer()]);
    node.recorder.full.store(true, SeqCst);
    transport.send(vec![append(1, 2, 1, 10)]);
    eventually("unreachable", || events.unreachable_count(2) == 1).await;
    node.recorder.full.store(false, SeqCst);
    transport.send(vec![append(1, 2, 2, 10)]);
    eventually("the next", || node.recorder.indexes() == [2]).await;
}

/// Simulates a paused process, which accepts connections but does not read.
async fn stopped_peer() -> (TcpListener, Peer) {
    let listener = listen().await;
    let url = format!("http://{}", listener.local_addr().expect("address"));
    (listener, peer_at(2, url))
}

#[tokio::test]
async fn a_full_stream_drops_messages() {
    let (_listener, peer) = stopped_peer().await;
    let limits = TransportLimits {
        queue_messages: 10,
        ..long_timeouts()
    };
    let (transport, _) = transport(1, limits, vec![peer]);
    for index in 0..100 {
        transport.send(vec![append(1, 2, index, 10)]);
        tokio::task::yield_now().await;
    }
    assert!(transport.metrics()[0].append.queued <= 10);
    assert!(transport.metrics()[0].append.dropped > 0);
}

#[tokio::test]
async fn requests_to_a_paused_peer_time_out() {
    let (_listener, peer) = stopped_peer().await;
    let limits = TransportLimits {
        append_timeout: Duration::from_millis(200),
        control_timeout: Duration::from_millis(200),
        ..long_timeouts()
    };
    let (transport, events) = transport(1, limits, vec![peer]);
    transport.send(vec![append(1, 2, 1, 10), message(MessageType::MsgHeartbeat, 1, 2, 0)]);
    eventually("both streams to time out", || {
        let streams = transport.metrics().remove(0);
        streams.append.failures > 0 && streams.control.failures > 0
    })
    .await;
    assert!(events.unreachable_count(2) > 0);
}

#[tokio::test]
async fn message_to_an_unknown_peer_is_reported() {
    let (transport, events) = transport(1, long_timeouts(), vec![]);
    transport.send(vec![append(1, 9, 1, 10)]);
    assert_eq!(events.unreachable_count(9), 1);
}

#[tokio::test]
async fn rule_27_wrong_cluster_wrong_receiver_and_unknown_senders_are_rejected() {
    let node = Node::start(2).await;
    let refused_as = async |identity: Identity, peer: Peer| {
        let from = identity.member;
        let (transport, events) = transport_as(identity, long_timeouts(), Security::None);
        let to = peer.id;
        transport.set_peers(vec![peer]);
        transport.send(vec![append(from, to, 1, 10)]);
        eventually("refused", || !events.refused.lock().is_empty()).await;
        events.refused.lock()[0].1.clone()
    };
    let stranger = Identity {
        cluster_id: 1,
        ..identity(1)
    };
    assert_eq!(refused_as(stranger, node.peer()).await, "cluster_mismatch");
    assert_eq!(refused_as(identity(1), Peer { id: 3, ..node.peer() }).await, "wrong_receiver");
    node.reject_with("member_reincarnated", "another directory");
    assert_eq!(refused_as(identity(1), node.peer()).await, "member_reincarnated");
    assert!(node.recorder.stepped.lock().is_empty());
}

#[tokio::test]
async fn removed_member_is_notified() {
    let node = Node::start(2).await;
    node.reject_with(MEMBER_REMOVED, "member 1 was removed");
    let (transport, events) = transport(1, long_timeouts(), vec![node.peer()]);
    transport.send(vec![message(MessageType::MsgRequestVote, 1, 2, 1)]);
    eventually("told", || !events.removed.lock().is_empty()).await;
    assert_eq!(events.removed.lock()[0], "member 1 was removed");
}

/// Returns the headers `metcd-peer` and `metcd-header-checksum`.
fn from_1_to_2() -> (String, u32) {
    let header = format!("cluster={CLUSTER:016x};from=1;incarnation={:016x};to=2", 101);
    let checksum = crc32c::crc32c(header.as_bytes());
    (header, checksum)
}

async fn post_raw(node: &Node, path: &str, body: Vec<u8>) -> u16 {
    let (header, checksum) = from_1_to_2();
    let client = harness::client();
    let sent = client
        .post(format!("{}{path}", node.url()))
        .header("metcd-header-checksum", checksum)
        .header("metcd-peer", header)
        .body(body)
        .send();
    in_time(sent).await.expect("a response").status().as_u16()
}

fn encoded(message: &Message) -> Vec<u8> {
    use protobuf::Message as _;
    message.write_length_delimited_to_bytes().expect("encodes")
}

#[tokio::test]
async fn rule_27_malformed_forged_and_oversized_bodies_are_rejected() {
    let listener = listen().await;
    let node = Node::start_at(
        listener,
        2,
        TransportLimits {
            max_body_bytes: 10_000,
            ..long_timeouts()
        },
    );
    assert_eq!(post_raw(&node, "/raft", b"\xff\xff\xff".to_vec()).await, 400);
    assert_eq!(post_raw(&node, "/raft", encoded(&append(3, 2, 1, 10))).await, 400, "wrong sender");
    assert_eq!(
        post_raw(&node, "/raft", encoded(&message(MessageType::MsgHup, 1, 2, 1))).await,
        400,
        "local"
    );
    assert_eq!(
        post_raw(&node, "/raft", encoded(&snapshot_message(1, 2, 5))).await,
        400,
        "a snapshot"
    );
    assert_eq!(post_raw(&node, "/raft", vec![0; 20_000]).await, 413);
    assert_eq!(post_raw(&node, "/other", vec![]).await, 404);
    assert_eq!(post_raw(&node, "/raft/members", vec![]).await, 405);
    let put = harness::client()
        .put(format!("{}/raft", node.url()))
        .send()
        .await
        .expect("a response");
    assert_eq!(
        (put.status().as_u16(), &put.headers()["allow"]),
        (405, &"POST".parse().expect("a header"))
    );
    let misaddressed = format!("cluster={CLUSTER:016x};from=1;incarnation=0000000000000065;to=3");
    let table = harness::client().get(format!("{}/raft/members", node.url()));
    let answer = table.header("metcd-peer", misaddressed).send().await.expect("a response");
    assert_eq!(answer.status(), 412, "wrong receiver");
    assert!(node.recorder.stepped.lock().is_empty());
    assert_eq!(post_raw(&node, "/raft", encoded(&append(1, 2, 1, 10))).await, 200);
    assert_eq!(node.recorder.indexes(), [1]);
}

/// Rule 17: Raft treats a duplicate ReadIndex request as a new read, so the transport must not retry.
#[tokio::test]
async fn rule_17_transport_never_resends_a_message() {
    let listener = listen().await;
    let url = format!("http://{}", listener.local_addr().expect("address"));
    let (transport, events) = transport(1, long_timeouts(), vec![peer_at(2, url)]);
    let received = std::sync::Arc::new(parking_lot::Mutex::new(Vec::new()));
    let kept = received.clone();
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.expect("accepted");
            let mut request = Vec::new();
            // Read the complete request, then close without a response.
            while !is_whole(&request) && stream.read_buf(&mut request).await.is_ok_and(|n| n > 0) {}
            kept.lock().push(request);
        }
    });
    let holding = |context: &[u8]| {
        let received = received.lock();
        received
            .iter()
            .filter(|request| request.windows(context.len()).any(|part| part == context))
            .count()
    };
    let read = |context: &'static [u8]| Message {
        context: context.into(),
        ..message(MessageType::MsgReadIndex, 1, 2, 0)
    };
    transport.send(vec![read(b"the first read")]);
    eventually("the failure to be reported", || events.unreachable_count(2) > 0).await;
    // A retry would have preceded this later message on the same stream.
    eventually("the later read", || {
        transport.send(vec![read(b"a later read")]);
        holding(b"a later read") > 0
    })
    .await;
    assert_eq!(holding(b"the first read"), 1);
}

/// Whether these bytes are an HTTP/1 request with all of its body.
fn is_whole(request: &[u8]) -> bool {
    let Some(end) = request.windows(4).position(|end| end == b"\r\n\r\n") else {
        return false;
    };
    let head = String::from_utf8_lossy(&request[..end]).to_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    request.len() >= end + 4 + length.unwrap_or(0usize)
}

#[tokio::test]
async fn client_at_the_peer_port_gets_a_hint_and_not_applied() {
    let node = Node::start(2).await;
    let client = harness::client();
    let answer = in_time(client.put(format!("{}/hello", node.url())).body("world").send())
        .await
        .expect("a response");
    assert_eq!(answer.status(), 404);
    let problem: serde_json::Value = serde_json::from_slice(&answer.bytes().await.expect("a body")).expect("JSON");
    assert_eq!(
        (&problem["code"], &problem["outcome"]),
        (&"unknown_route".into(), &"not_applied".into()),
        "{problem}"
    );
    assert!(problem["detail"].as_str().expect("a text").contains("listen.client"), "{problem}");
}

#[tokio::test]
async fn redirects_are_not_followed() {
    let elsewhere = Node::start(2).await;
    let listener = listen().await;
    let url = format!("http://{}", listener.local_addr().expect("address"));
    let target = elsewhere.url();
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.expect("accepted");
            let answer =
                format!("HTTP/1.1 307 Temporary Redirect\r\nlocation: {target}/raft\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
            // Read first, because closing with unread data can discard the response.
            let _ = stream.read(&mut [0; 65536]).await;
            let _ = stream.write_all(answer.as_bytes()).await;
        }
    });
    let (transport, events) = transport(1, long_timeouts(), vec![peer_at(2, url)]);
    transport.send(vec![append(1, 2, 1, 10)]);
    eventually("the failure to be reported", || events.unreachable_count(2) > 0).await;
    assert!(elsewhere.recorder.stepped.lock().is_empty());
}

#[tokio::test]
async fn relayed_requests_return_a_result_or_time_out() {
    let node = Node::start(2).await;
    let (transport, _) = transport(1, long_timeouts(), vec![node.peer()]);
    let alive = transport
        .call(2, &LeaderRequest::KeepAlive { lease: 30, left_ms: None }, TIMEOUT)
        .await;
    assert_eq!(
        alive,
        Ok(LeaderReply::Lease {
            ttl_ms: 30,
            remaining_ms: TIMEOUT.as_millis() as u64
        })
    );
    let promoted = transport.call(2, &LeaderRequest::Promote { id: 8 }, TIMEOUT).await;
    assert_eq!(promoted, Err(LeaderError::MemberNotFound { id: 8 }));
    assert_eq!(
        transport.call(9, &LeaderRequest::Progress, TIMEOUT).await,
        Err(LeaderError::NoLeader)
    );
    let late = transport.call(2, &LeaderRequest::Progress, Duration::from_millis(100)).await;
    assert_eq!(late, Err(LeaderError::Timeout), "the request was started");
    node.reject_with("unknown_member", "");
    assert_eq!(
        transport.call(2, &LeaderRequest::Progress, TIMEOUT).await,
        Err(LeaderError::NoLeader),
        "the request was not started"
    );
    transport.set_peers(vec![peer_at(2, nowhere())]);
    assert_eq!(
        transport.call(2, &LeaderRequest::Progress, TIMEOUT).await,
        Err(LeaderError::NoLeader),
        "the peer is down"
    );
}

#[tokio::test]
async fn member_list_requires_only_the_cluster_id() {
    let node = Node::start(2).await;
    node.reject_with("member_reincarnated", "");
    let (transport, _) = transport(1, long_timeouts(), vec![]);
    let members = transport.fetch_members(&node.url(), TIMEOUT).await;
    assert_eq!(members, Ok(serde_json::json!({ "answered_by": 2 })));
    for path in ["raft/members", "raft/nowhere"] {
        let answer = harness::client()
            .get(format!("{}/{path}", node.url()))
            .send()
            .await
            .expect("a response");
        assert_eq!(answer.headers()["metcd-member"], "2", "{path}");
        assert_eq!(answer.headers()["x-content-type-options"], "nosniff", "{path}");
    }
    let stranger = Identity {
        cluster_id: 9,
        ..identity(1)
    };
    let (stranger, _) = transport_as(stranger, long_timeouts(), Security::None);
    let refused = stranger.fetch_members(&node.url(), TIMEOUT).await;
    assert!(
        matches!(refused, Err(FetchError::Refused { status: 412, ref code, .. }) if code == "cluster_mismatch"),
        "{refused:?}"
    );
    assert!(matches!(
        transport.fetch_members("nonsense", TIMEOUT).await,
        Err(FetchError::BadUrl(_))
    ));
}

#[tokio::test]
async fn rule_9_every_request_reveals_an_outdated_data_directory() {
    let node = Node::start(2).await;
    *node.recorder.boot.lock() = 7;
    let known = |boot| Peer { boot, ..node.peer() };
    let (transport, events) = transport(1, long_timeouts(), vec![known(7)]);
    let beat = |term| Message {
        term,
        ..message(MessageType::MsgHeartbeat, 1, 2, 0)
    };
    transport.send(vec![beat(1)]);
    eventually("the heartbeat", || node.recorder.stepped.lock().len() == 1).await;
    // The existing streams use the new boot ID.
    transport.set_peers(vec![known(8)]);
    transport.send(vec![beat(2)]);
    eventually("refused", || !events.refused.lock().is_empty()).await;
    assert_eq!(events.refused.lock()[0], (2, "member_outdated".to_owned()));
    let called = transport.call(2, &LeaderRequest::Progress, TIMEOUT).await;
    assert_eq!(called, Err(LeaderError::NoLeader));
    assert_eq!(node.recorder.stepped.lock().len(), 1, "the rejected message is not stepped");
    assert_eq!(node.recorder.calls.load(SeqCst), 0);
}
