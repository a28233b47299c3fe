//! Peers of 0.3.0 and earlier, which send no `metcd-header-checksum`.

use std::sync::atomic::Ordering::SeqCst;

use crate::transport::MEMBER_REMOVED;
use axum::Router;
use axum::routing::post;
use raft::eraftpb::MessageType;
use tokio::net::TcpListener;

use super::harness::*;
use super::{encoded, from_1_to_2};

#[tokio::test]
async fn raft_requests_get_400_and_probes_a_response() {
    let node = Node::start(2).await;
    // This rejection would stop the sender.
    node.reject_with(MEMBER_REMOVED, "");
    let send = async |request: reqwest::RequestBuilder, sender: String| {
        let response = in_time(request.header("metcd-peer", sender).send()).await.unwrap();
        (response.status().as_u16(), response.json::<serde_json::Value>().await.unwrap())
    };
    let post = |path: &str| {
        client()
            .post(format!("{}/raft{path}", node.url()))
            .body(encoded(&append(1, 2, 1, 10)))
    };
    for path in ["", "/stream", "/call", "/snapshot"] {
        let (status, problem) = send(post(path), from_1_to_2().0).await;
        assert_eq!((status, problem["code"].as_str()), (400, Some("unsupported_release")), "{path}");
        assert!(problem["detail"].as_str().unwrap().contains("stop all members"));
    }
    assert!(node.recorder.stepped.lock().is_empty() && node.recorder.calls.load(SeqCst) == 0 && node.recorder.files() == 0);
    let probe = client().get(format!("{}/raft/members", node.url()));
    assert_eq!(send(probe, from_1_to_2().0).await.0, 200);
    // The same check notes the contact.
    let (_, problem) = send(post(""), "cluster=7;from=1;incarnation=1;to=2".to_owned()).await;
    assert_eq!(problem["code"], "cluster_mismatch");
}

#[tokio::test]
async fn messages_in_a_response_are_dropped() {
    let sender = format!("cluster={CLUSTER:016x};from=2;incarnation=0000000000000066;to=1");
    let checksum = crc32c::crc32c(sender.as_bytes()).to_string();
    // Only the response to the second heartbeat has the checksum.
    let respond = move |body: bytes::Bytes| async move {
        let is_new = body == encoded(&message(MessageType::MsgHeartbeat, 1, 2, 2));
        let name = if is_new { "metcd-header-checksum" } else { "other" };
        let response = message(MessageType::MsgHeartbeatResponse, 2, 1, u64::from(is_new));
        ([("metcd-peer", sender), (name, checksum)], encoded(&response))
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, Router::new().route("/raft", post(respond))).into_future());
    let (transport, events) = transport(1, long_timeouts(), vec![peer_at(2, url)]);
    transport.send(vec![message(MessageType::MsgHeartbeat, 1, 2, 1)]);
    eventually("the first response", || transport.metrics()[0].received_bytes > 0).await;
    transport.send(vec![message(MessageType::MsgHeartbeat, 1, 2, 2)]);
    eventually("the second response", || !events.answered.lock().is_empty()).await;
    assert_eq!(Vec::from_iter(events.answered.lock().iter().map(|message| message.index)), [1]);
}
