//! Links that are slow, forget their connections or corrupt data.

use std::sync::Arc;
use std::time::Duration;

use crate::transport::{Peer, Transport};
use metcd_core::replica::{LeaderError, LeaderRequest};
use metcd_core::sender::TransportLimits;
use metcd_harness::nowhere;
use raft::eraftpb::{Message, MessageType};

use super::duplex::{check_arrival, duplex_batches, keep_busy};
use super::harness::*;
use super::proxy::Proxy;

const RENEWAL: LeaderRequest = LeaderRequest::KeepAlive { lease: 30, left_ms: None };

/// Member 1, which sends to member 2 through a proxy.
struct Link {
    node: Node,
    proxy: Proxy,
    transport: Transport,
    events: Arc<Events>,
}

impl Link {
    async fn new(limits: TransportLimits) -> Link {
        let node = Node::start(2).await;
        let proxy = Proxy::start(&node).await;
        let (transport, events) = transport(1, limits, vec![proxy.peer.clone()]);
        Link {
            node,
            proxy,
            transport,
            events,
        }
    }

    async fn with_duplex(limits: TransportLimits) -> Link {
        let link = Link::new(limits).await;
        let sent = keep_busy(&link.transport, "a duplex request", || duplex_batches(&link.transport) > 0).await;
        check_arrival(&link.node, &link.transport, sent).await;
        link.node.recorder.stepped.lock().clear();
        link
    }

    /// Repeats a message until it arrives, as Raft does.
    async fn deliver(&self, message: &Message) {
        eventually("the message", || {
            self.transport.send(vec![message.clone()]);
            self.node.recorder.stepped.lock().contains(message)
        })
        .await;
    }
}

fn heartbeat() -> Message {
    message(MessageType::MsgHeartbeat, 1, 2, 0)
}

#[tokio::test]
async fn rule_8_corrupted_append_is_reported_as_lost() {
    for link in [Link::new(long_timeouts()).await, Link::with_duplex(long_timeouts()).await] {
        let mut sent = append(1, 2, 1, 0);
        sent.entries[0].data = "replicas=1".into();
        link.proxy.faults.lock().corrupts = Some("replicas=1");
        link.deliver(&sent).await;
        assert!(link.node.recorder.stepped.lock().iter().all(|message| *message == sent));
        assert!(link.events.unreachable_count(2) > 0);
    }
}

#[tokio::test]
async fn rule_8_corrupted_header_stops_no_member() {
    let link = Link::new(long_timeouts()).await;
    link.transport.set_peers(vec![Peer {
        boot: 1,
        ..link.proxy.peer.clone()
    }]);
    link.proxy.faults.lock().corrupts = Some("receiver-boot: 1");
    link.transport.send(vec![heartbeat()]);
    eventually("the failure", || link.events.unreachable_count(2) > 0).await;
    assert_eq!(*link.events.refused.lock(), []);
}

#[tokio::test]
async fn rule_8_corrupted_calls_tables_and_snapshot_messages_fail() {
    let link = Link::new(long_timeouts()).await;
    let corrupt = |text| link.proxy.faults.lock().corrupts = Some(text);
    corrupt("\"lease\":30");
    assert_eq!(link.transport.call(2, &RENEWAL, TIMEOUT).await, Err(LeaderError::NoLeader));
    corrupt("\"ttl_ms\":30");
    assert_eq!(link.transport.call(2, &RENEWAL, TIMEOUT).await, Err(LeaderError::Timeout));
    corrupt("\"answered_by\":2");
    assert!(link.transport.fetch_members(&link.proxy.peer.url, TIMEOUT).await.is_err());
    corrupt("context");
    let mut message = snapshot_message(1, 2, 5);
    message.context = "context".into();
    link.transport.send_snapshot(message, Box::new(Chunks::whole(0, 0)));
    eventually("the report", || !link.events.snapshots.lock().is_empty()).await;
    assert_eq!(*link.events.snapshots.lock(), [(2, false)]);
}

#[tokio::test]
async fn one_timeout_discards_all_connections() {
    // Only the control stream can time out during this test.
    let link = Link::with_duplex(TransportLimits {
        control_timeout: Duration::from_millis(500),
        append_timeout: 10 * TIMEOUT,
        ..long_timeouts()
    })
    .await;
    let renew = || link.transport.call(2, &RENEWAL, 10 * TIMEOUT);
    link.deliver(&heartbeat()).await;
    futures_util::future::join_all([renew(), renew(), renew()]).await;
    link.proxy.forget_connections();
    link.transport.send(vec![heartbeat()]);
    assert_eq!(in_time(renew()).await, Err(LeaderError::Timeout));
    link.deliver(&append(1, 2, 1, 10)).await;
    in_time(async { while renew().await.is_err() {} }).await;
}

#[tokio::test]
async fn slow_append_outlasts_all_timeouts_while_it_makes_progress() {
    let link = Link::with_duplex(TransportLimits {
        control_timeout: Duration::from_secs(1),
        append_timeout: Duration::from_secs(2),
        ..long_timeouts()
    })
    .await;
    link.proxy.faults.lock().append_delay = Duration::from_millis(20);
    link.proxy.faults.lock().passes_only_appends = true;
    link.transport.send(vec![append(1, 2, 1, 3 << 20), heartbeat()]);
    eventually("the append", || {
        let has_arrived = link.node.recorder.indexes() == [1];
        assert!(has_arrived || link.events.unreachable_count(2) == 0, "Raft would repeat the append");
        has_arrived
    })
    .await;
    eventually("a timeout of the heartbeat", || link.transport.metrics()[0].control.failures > 0).await;
}

#[tokio::test]
async fn append_in_flight_delays_no_heartbeat_or_renewal() {
    let link = Link::with_duplex(long_timeouts()).await;
    link.proxy.faults.lock().holds_appends = true;
    link.transport.send(vec![append(1, 2, 1 << 20, 100_000)]);
    assert!(link.transport.call(2, &RENEWAL, TIMEOUT).await.is_ok());
    link.deliver(&heartbeat()).await;
    link.proxy.faults.lock().holds_appends = false;
    eventually("the append", || link.node.recorder.indexes().contains(&(1 << 20))).await;
}

#[tokio::test]
async fn entries_that_are_dropped_during_a_backoff_are_reported_as_lost() {
    let url = nowhere();
    let (transport, events) = transport(1, long_timeouts(), vec![peer_at(2, url)]);
    // The streams cannot run between the two counts, because this test has one thread.
    eventually("a report", || {
        let before = events.unreachable_count(2);
        transport.send(vec![append(1, 2, 1, 10)]);
        events.unreachable_count(2) > before
    })
    .await;
}

#[tokio::test]
async fn full_queue_drains_without_a_repetition_or_an_append_behind_the_gap() {
    let link = Link::new(TransportLimits {
        queue_bytes: 25_000,
        ..long_timeouts()
    })
    .await;
    link.transport.send((1..=3).map(|index| append(1, 2, index, 10_000)).collect());
    link.transport.send(vec![append(1, 2, 4, 10)]);
    link.deliver(&append(1, 2, 5, 10)).await;
    assert_eq!(link.node.recorder.indexes()[..3], [1, 2, 5]);
    assert_eq!(link.events.unreachable_count(2), 0);
}
