//! Peers that change their address.

use std::sync::atomic::Ordering::SeqCst;

use metcd_setup::tls::Security;

use crate::transport::{Identity, Peer};
use metcd_harness::nowhere;
use raft::eraftpb::MessageType;

use super::harness::*;

#[tokio::test]
async fn peers_that_change_their_address_get_new_streams() {
    let (first, second) = (Node::start(2).await, Node::start(2).await);
    let (transport, _) = transport(1, long_timeouts(), vec![first.peer()]);
    transport.send(vec![append(1, 2, 1, 10)]);
    eventually("the first", || first.recorder.indexes() == [1]).await;
    transport.set_peers(vec![second.peer()]);
    transport.send(vec![append(1, 2, 2, 10)]);
    eventually("the second", || second.recorder.indexes() == [2]).await;
    assert_eq!(first.recorder.indexes(), [1]);
}

#[tokio::test]
async fn first_append_after_an_address_change_is_accepted() {
    let node = Node::start(2).await;
    let (transport, events) = transport(1, long_timeouts(), vec![node.peer()]);
    node.recorder.full.store(true, SeqCst);
    for failures in 1..=5 {
        transport.send(vec![append(1, 2, failures, 10)]);
        eventually("another failure", || events.unreachable_count(2) == failures).await;
    }
    node.recorder.full.store(false, SeqCst);
    transport.send(vec![append(1, 2, 10, 10)]);
    eventually("delivery at the old URL", || node.recorder.indexes() == [10]).await;
    transport.set_peers(vec![Peer {
        url: format!("{}/", node.url()),
        ..node.peer()
    }]);
    transport.send(vec![append(1, 2, 11, 10)]);
    eventually("a response", || {
        node.recorder.indexes() == [10, 11] || events.unreachable_count(2) > 5
    })
    .await;
    assert_eq!(node.recorder.indexes(), [10, 11]);
}

#[tokio::test]
async fn peer_is_found_at_its_configured_or_advertised_address() {
    let limits = long_timeouts;
    let nowhere = peer_at(2, nowhere());
    let beat = || vec![message(MessageType::MsgHeartbeat, 1, 2, 0)];
    let node = Node::start(2).await;
    let (listed, _) = transport(1, limits(), vec![]);
    listed.set_listed([(2, node.url())].into());
    listed.set_peers(vec![nowhere]);
    eventually("the listed address to be tried", || {
        listed.send(beat());
        !node.recorder.stepped.lock().is_empty()
    })
    .await;
    eventually("the stream to be up", || !listed.metrics()[0].control.down).await;

    // Another member listens at the old address. The moved peer advertises its new address in every request.
    let (other, moved) = (Node::start(3).await, Node::start(2).await);
    let (told, _) = transport(1, limits(), vec![Peer { id: 2, ..other.peer() }]);
    let own = Node::answering(listen().await, 1, limits(), Some(told.clone()));
    let speaker = Identity {
        peer_url: moved.url().as_str().into(),
        ..identity(2)
    };
    let (speaker, _) = transport_as(speaker, limits(), Security::None);
    speaker.set_peers(vec![own.peer()]);
    assert!(!told.is_reached_by(2, TIMEOUT));
    speaker.send(vec![message(MessageType::MsgHeartbeat, 2, 1, 0)]);
    eventually("the new address to be tried", || {
        told.send(beat());
        !moved.recorder.stepped.lock().is_empty()
    })
    .await;
    assert!(told.is_reached_by(2, TIMEOUT));
    assert_eq!(told.address_named_by(2), Some(moved.url()));
    assert!(told.is_at(2, &moved.url(), TIMEOUT).await && !told.is_at(2, &other.url(), TIMEOUT).await);
    assert!(other.recorder.stepped.lock().is_empty());
}
