//! A stream sends its batches in a duplex request, with the same order and checks as single requests.

use std::time::Duration;

use crate::transport::{MEMBER_REMOVED, Peer, PeerRejection, Transport};
use metcd_harness::nowhere;
use raft::eraftpb::MessageType;
use tokio::net::TcpListener;

use super::harness::*;
use super::proxy::Proxy;

/// Sends numbered appends until the condition is true. Returns their number.
pub async fn keep_busy(transport: &Transport, what: &str, mut holds: impl FnMut() -> bool) -> u64 {
    let mut sent = 0;
    eventually(what, || {
        transport.send(vec![append(1, 2, sent, if sent % 7 == 0 { 100_000 } else { 10 })]);
        sent += 1;
        holds()
    })
    .await;
    sent
}

pub fn duplex_batches(transport: &Transport) -> u64 {
    transport.metrics()[0].append.duplex
}

/// Checks that each append arrived once, in order and without a failure.
pub async fn check_arrival(node: &Node, transport: &Transport, sent: u64) {
    eventually("all appends", || node.recorder.indexes().len() as u64 >= sent).await;
    assert_eq!(node.recorder.indexes(), (0..sent).collect::<Vec<_>>());
    assert_eq!(transport.metrics()[0].append.failures, 0);
}

#[tokio::test]
async fn order_holds_across_duplex_requests_and_single_requests() {
    let node = Node::start(2).await;
    let proxy = Proxy::start(&node).await;
    let (transport, _) = transport(1, long_timeouts(), vec![proxy.peer.clone()]);
    let sent = keep_busy(&transport, "several duplex requests", || {
        // Another boot ID in the headers needs another request.
        let boot = duplex_batches(&transport) / 20 % 2;
        transport.set_peers(vec![Peer {
            boot,
            ..proxy.peer.clone()
        }]);
        proxy.faults.lock().duplex_requests > 5
    })
    .await;
    check_arrival(&node, &transport, sent).await;
}

#[tokio::test]
async fn results_carry_raft_responses_and_a_blocked_return_path() {
    let (back, _) = transport(2, long_timeouts(), vec![]);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let node = Node::answering(listener, 2, long_timeouts(), Some(back.clone()));
    let (there, events) = transport(1, long_timeouts(), vec![node.peer()]);
    let url = nowhere();
    back.set_peers(vec![peer_at(1, url)]);
    back.send(vec![message(MessageType::MsgPropose, 2, 1, 0)]);
    let single_batches = || there.metrics()[0].append.posts - duplex_batches(&there);
    let mut start = (0, 0, 0);
    eventually("10 results of each kind without a single request", || {
        there.send(vec![append(1, 2, 4, 10)]);
        back.send(vec![message(MessageType::MsgAppendResponse, 2, 1, 5)]);
        let now = (single_batches(), events.answered.lock().len(), events.unreached.lock().len());
        if now.0 != start.0 {
            start = now;
        }
        now.1 >= start.1 + 10 && now.2 >= start.2 + 10 && duplex_batches(&there) > 10
    })
    .await;
}

#[tokio::test]
async fn rule_27_sender_is_admitted_again_for_each_batch() {
    let node = Node::start(2).await;
    let (transport, events) = transport(1, long_timeouts(), vec![node.peer()]);
    keep_busy(&transport, "a duplex request", || duplex_batches(&transport) > 0).await;
    transport.send(vec![append(1, 2, 1 << 40, 10)]);
    eventually("the last append", || node.recorder.indexes().last() == Some(&(1 << 40))).await;
    let (code, detail) = (MEMBER_REMOVED, "removed during the request".to_owned());
    *node.recorder.refusal.lock() = Some(PeerRejection { code, detail });
    transport.send(vec![append(1, 2, 1 << 41, 10)]);
    eventually("the notice", || !events.removed.lock().is_empty()).await;
    assert_eq!(events.removed.lock()[0], "removed during the request");
    assert_eq!(node.recorder.indexes().last(), Some(&(1 << 40)));
}

#[tokio::test]
async fn older_peers_and_proxies_without_duplex_requests_lose_no_batch() {
    let older_release = "HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n";
    let half_duplex = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";
    let buffering = "";
    for response in [older_release, half_duplex, buffering] {
        let node = Node::start(2).await;
        let proxy = Proxy::start(&node).await;
        proxy.faults.lock().duplex_response = Some(response);
        let (transport, _) = transport(1, long_timeouts(), vec![proxy.peer.clone()]);
        let mut later = 0;
        let sent = keep_busy(&transport, "100 appends after the attempt", || {
            later += u32::from(proxy.faults.lock().duplex_requests > 0);
            later > 100
        })
        .await;
        check_arrival(&node, &transport, sent).await;
        assert_eq!(duplex_batches(&transport), 0, "{response}");
    }
}

/// HAProxy in HTTP mode waits for more data before it forwards a part of a body.
#[tokio::test]
async fn proxy_that_delays_frames_gets_single_requests() {
    let node = Node::start(2).await;
    let proxy = Proxy::start(&node).await;
    let (transport, _) = transport(1, long_timeouts(), vec![proxy.peer.clone()]);
    proxy.faults.lock().duplex_delay = Duration::from_millis(400);
    let sent = keep_busy(&transport, "the end of the handshake", || {
        assert_eq!(duplex_batches(&transport), 0);
        proxy.faults.lock().closed_duplex_requests > 0
    })
    .await;
    check_arrival(&node, &transport, sent).await;
}

/// A member that has restarted fills its link as soon as it responds.
#[tokio::test]
async fn link_that_fills_up_during_the_handshake_gets_a_duplex_request() {
    let node = Node::start(2).await;
    let proxy = Proxy::start(&node).await;
    let (transport, _) = transport(1, long_timeouts(), vec![proxy.peer.clone()]);
    proxy.faults.lock().duplex_delay = Duration::from_millis(400);
    proxy.faults.lock().delays_all = true;
    eventually("a batch in a duplex request", || {
        transport.send(vec![message(MessageType::MsgHeartbeat, 1, 2, 0)]);
        assert_eq!(proxy.faults.lock().closed_duplex_requests, 0);
        transport.metrics()[0].control.duplex > 0
    })
    .await;
}

#[tokio::test]
async fn rule_9_boot_is_checked_again_for_each_batch() {
    let node = Node::start(2).await;
    let (transport, events) = transport(1, long_timeouts(), vec![Peer { boot: 1, ..node.peer() }]);
    keep_busy(&transport, "a duplex request", || duplex_batches(&transport) > 0).await;
    transport.send(vec![append(1, 2, 1 << 40, 10)]);
    eventually("the last append", || node.recorder.indexes().last() == Some(&(1 << 40))).await;
    *node.recorder.boot.lock() = 2;
    transport.send(vec![append(1, 2, 1 << 41, 10)]);
    eventually("the rejection", || !events.refused.lock().is_empty()).await;
    assert_eq!(events.refused.lock()[0], (2, "member_outdated".to_owned()));
    assert_eq!(node.recorder.indexes().last(), Some(&(1 << 40)));
}
