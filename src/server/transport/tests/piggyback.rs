//! Raft responses travel in HTTP responses, so they arrive even if the return path is blocked.

use std::sync::Arc;
use std::time::Duration;

use crate::transport::Transport;
use metcd_harness::{free_ports, nowhere};
use raft::eraftpb::MessageType;
use tokio::net::TcpListener;

use super::harness::*;

/// Returns the transport of member 1 and its events, then member 2 and its transport, which has the identity `back_id`.
async fn pair(back_id: u64) -> (Transport, Arc<Events>, Node, Transport) {
    let (back, _) = transport(back_id, long_timeouts(), vec![]);
    let node = Node::answering(listen().await, 2, long_timeouts(), Some(back.clone()));
    let (there, events) = transport(1, long_timeouts(), vec![node.peer()]);
    (there, events, node, back)
}

#[tokio::test]
async fn raft_responses_are_piggybacked() {
    let (there, events, node, back) = pair(2).await;
    // The return address is unused, so only piggybacked messages can arrive.
    back.set_peers(vec![peer_at(1, nowhere())]);
    let acknowledgement = message(MessageType::MsgAppendResponse, 2, 1, 5);
    // Repeat, because a response is delayed only briefly.
    eventually("a piggybacked acknowledgement", || {
        there.send(vec![append(1, 2, 4, 10)]);
        back.send(vec![acknowledgement.clone()]);
        events.answered.lock().first() == Some(&acknowledgement)
    })
    .await;
    assert!(back.metrics()[0].control.rides > 0 && !node.recorder.stepped.lock().is_empty());
}

#[tokio::test]
async fn peer_reports_a_blocked_return_path_until_it_recovers() {
    let (there, events, node, back) = pair(2).await;
    let [way_back] = free_ports();
    back.set_peers(vec![peer_at(1, format!("http://127.0.0.1:{way_back}"))]);
    let beat = || vec![message(MessageType::MsgHeartbeat, 1, 2, 0)];
    there.send(beat());
    eventually("the first", || node.recorder.stepped.lock().len() == 1).await;
    assert!(events.unreached.lock().is_empty(), "the peer has not sent a request yet");

    back.send(vec![message(MessageType::MsgPropose, 2, 1, 0)]);
    eventually("the stream to fail", || back.metrics()[0].append.down).await;
    // The reported age grows without further messages.
    eventually("a growing age", || {
        there.send(beat());
        let unreached = events.unreached.lock();
        unreached.iter().all(|(peer, _)| *peer == 2) && unreached.iter().any(|(_, age)| *age > Some(Duration::from_millis(700)))
    })
    .await;

    // A probe detects that the return path works again.
    let listener = TcpListener::bind(("127.0.0.1", way_back)).await.expect("bind");
    let _there = Node::answering(listener, 1, long_timeouts(), None);
    eventually("the stream to be up", || !back.metrics()[0].append.down).await;
    eventually("the recovery to be reported", || {
        there.send(beat());
        events.unreached.lock().last() == Some(&(2, None))
    })
    .await;
}

#[tokio::test]
async fn rule_27_piggybacked_messages_need_the_correct_sender_receiver_and_cluster() {
    // Member 2 responds with messages that claim to be from member 3.
    let (there, events, node, back) = pair(3).await;
    back.set_peers(vec![peer_at(1, nowhere())]);
    let rides = || back.metrics()[0].control.rides;
    // Repeat, because a response is delayed only briefly.
    eventually("an invalid message to be piggybacked", || {
        there.send(vec![append(1, 2, 4, 10)]);
        back.send(vec![message(MessageType::MsgAppendResponse, 3, 1, 5)]);
        rides() > 0
    })
    .await;
    eventually("a valid message", || {
        there.send(vec![append(1, 2, 6, 10)]);
        back.send(vec![message(MessageType::MsgAppendResponse, 2, 1, 7)]);
        !events.answered.lock().is_empty()
    })
    .await;
    assert!(!node.recorder.indexes().is_empty());
    assert!(events.answered.lock().iter().all(|message| message.index == 7));
}

#[tokio::test]
async fn rule_24_heartbeats_are_never_piggybacked() {
    let (there, events, _node, back) = pair(2).await;
    back.set_peers(vec![peer_at(1, nowhere())]);
    let mut is_beat_next = true;
    eventually("piggybacked responses and failed heartbeats", || {
        there.send(vec![append(1, 2, 4, 10)]);
        let kind = match is_beat_next {
            true => MessageType::MsgHeartbeat,
            false => MessageType::MsgAppendResponse,
        };
        back.send(vec![message(kind, 2, 1, 5)]);
        is_beat_next = !is_beat_next;
        back.metrics()[0].control.failures >= 3 && events.answered.lock().len() >= 5
    })
    .await;
    let answered = events.answered.lock();
    assert!(
        answered
            .iter()
            .all(|message| message.get_msg_type() == MessageType::MsgAppendResponse)
    );
}

/// Otherwise a candidate with a wrong peer URL would get no votes, and the URL could not be corrected.
#[tokio::test]
async fn responses_are_piggybacked_to_an_unreachable_peer() {
    let (there, events, node, back) = pair(2).await;
    back.set_peers(vec![peer_at(1, nowhere())]);
    back.send(vec![message(MessageType::MsgHeartbeatResponse, 2, 1, 0)]);
    eventually("the stream to be down", || back.metrics()[0].control.down).await;
    // Messages are dropped while no response is pending, which Raft tolerates.
    eventually("answers", || {
        there.send(vec![append(1, 2, 4, 10)]);
        back.send(vec![message(MessageType::MsgAppendResponse, 2, 1, 5)]);
        events.answered.lock().len() >= 20
    })
    .await;
    assert!(back.metrics()[0].control.down && node.recorder.stepped.lock().len() >= 20);
}
