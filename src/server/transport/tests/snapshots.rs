//! Snapshot transfers are chunked, atomic and reported exactly once (rule 28).

use std::{
    sync::atomic::{AtomicUsize, Ordering::SeqCst},
    time::Duration,
};

use crate::transport::SnapshotSource;
use metcd_core::sender::TransportLimits;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::{encoded, harness::*, stopped_peer};

fn with_idle_timeout(snapshot_idle_timeout: Duration) -> TransportLimits {
    TransportLimits {
        snapshot_idle_timeout,
        ..long_timeouts()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_arrives_complete_and_is_reported_once() {
    let node = Node::start(2).await;
    let (transport, events) = transport(1, long_timeouts(), vec![node.peer()]);
    transport.send_snapshot(snapshot_message(1, 2, 77), Box::new(Chunks::whole(40, 100_000)));
    eventually("reported", || !events.snapshots.lock().is_empty()).await;
    assert_eq!(*events.snapshots.lock(), [(2, true)]);
    let received = node.recorder.snapshots.lock();
    let [(1, 77, bytes)] = &received[..] else {
        panic!("one snapshot of index 77 from 1")
    };
    assert_eq!(bytes.len(), 40 * 100_000 + 3);
    drop(received);
    assert_eq!(node.recorder.files(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_28_failed_snapshot_is_reported_once_and_leaves_no_file() {
    let node = Node::start(2).await;
    let (transport, events) = transport(1, long_timeouts(), vec![node.peer()]);
    for (round, then) in [Ending::Corrupt, Ending::Failure].into_iter().enumerate() {
        transport.send_snapshot(
            snapshot_message(1, 2, 5),
            Box::new(Chunks {
                left: 20,
                size: 50_000,
                then,
            }),
        );
        eventually("reported", || events.snapshots.lock().len() == round + 1).await;
        eventually("cleaned up", || node.recorder.files() == 0).await;
    }
    // The receiver is unknown.
    transport.send_snapshot(snapshot_message(1, 9, 5), Box::new(Chunks::whole(1, 1)));
    assert_eq!(*events.snapshots.lock(), [(2, false), (2, false), (9, false)]);
    assert!(node.recorder.snapshots.lock().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_28_a_snapshot_that_cannot_be_stored_is_reported() {
    let node = Node::start(2).await;
    std::fs::remove_dir(node.recorder.directory.path()).expect("empty");
    let (transport, events) = transport(1, long_timeouts(), vec![node.peer()]);
    transport.send_snapshot(snapshot_message(1, 2, 5), Box::new(Chunks::whole(20, 50_000)));
    eventually("reported", || *events.snapshots.lock() == [(2, false)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_28_snapshot_to_a_paused_peer_times_out() {
    let (_listener, peer) = stopped_peer().await;
    let limits = with_idle_timeout(Duration::from_millis(200));
    let (transport, events) = transport(1, limits, vec![peer]);
    transport.send_snapshot(snapshot_message(1, 2, 5), Box::new(Chunks::whole(10_000, 100_000)));
    eventually("the transfer to fail", || *events.snapshots.lock() == [(2, false)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_28_a_second_snapshot_at_the_same_time_fails_at_once() {
    let (_listener, peer) = stopped_peer().await;
    let (transport, events) = transport(1, long_timeouts(), vec![peer]);
    for (index, failed) in [(5, 0), (6, 1)] {
        let chunks = Chunks::whole(10_000, 100_000);
        transport.send_snapshot(snapshot_message(1, 2, index), Box::new(chunks));
        assert_eq!(*events.snapshots.lock(), vec![(2, false); failed]);
    }
}

/// Sends the start of a long snapshot, and keeps the connection open.
async fn send_half(node: &Node, head: &[u8]) -> TcpStream {
    let (header, checksum) = super::from_1_to_2();
    let request = format!(
        "POST /raft/snapshot HTTP/1.1\r\nhost: a\r\nmetcd-peer: {header}\r\nmetcd-header-checksum: {checksum}\r\n\
         content-length: 1000000\r\n\r\n"
    );
    let mut stream = TcpStream::connect(node.address).await.expect("connect");
    let half = [request.as_bytes(), head, b"half of it"].concat();
    stream.write_all(&half).await.expect("sent");
    stream
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_28_aborted_snapshot_leaves_no_file() {
    let node = Node::start(2).await;
    let head = encoded(&snapshot_message(1, 2, 5));
    let stream = send_half(&node, &head).await;
    eventually("a file", || node.recorder.files() == 1).await;
    assert_eq!(super::post_raw(&node, "/raft/snapshot", head).await, 429, "one at a time");
    drop(stream);
    eventually("cleaned up", || node.recorder.files() == 0).await;
    assert!(node.recorder.snapshots.lock().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_28_stalled_sender_blocks_the_receiver_only_until_the_timeout() {
    let listener = listen().await;
    let limits = with_idle_timeout(Duration::from_millis(200));
    let node = Node::start_at(listener, 2, limits);
    let mut stream = send_half(&node, &encoded(&snapshot_message(1, 2, 5))).await;
    // The file exists too briefly to wait for it.
    let mut response = [0; 12];
    in_time(stream.read_exact(&mut response)).await.expect("a response");
    assert_eq!(&response, b"HTTP/1.1 408");
    assert_eq!(node.recorder.files(), 0);
    let (transport, events) = transport(1, long_timeouts(), vec![node.peer()]);
    let mut sent = 0;
    eventually("the next snapshot", || {
        let reported = events.snapshots.lock().clone();
        // Retry like a leader, because this transfer can also stall on a slow machine.
        if reported.len() == sent && !reported.contains(&(2, true)) {
            let chunks = Chunks::whole(3, 1000);
            transport.send_snapshot(snapshot_message(1, 2, 6), Box::new(chunks));
            sent += 1;
        }
        reported.contains(&(2, true))
    })
    .await;
    // The stalled sender stayed connected throughout.
    drop(stream);
}

/// An endless snapshot source that counts the chunks read.
struct Counted(std::sync::Arc<AtomicUsize>);

impl SnapshotSource for Counted {
    fn next_chunk(&mut self) -> std::io::Result<Option<bytes::Bytes>> {
        self.0.fetch_add(1, SeqCst);
        Ok(Some(vec![0; 256 << 10].into()))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_28_paused_receiver_applies_backpressure_to_the_source() {
    let (_listener, peer) = stopped_peer().await;
    let limits = with_idle_timeout(Duration::from_millis(500));
    let (transport, events) = transport(1, limits, vec![peer]);
    let read = std::sync::Arc::new(AtomicUsize::new(0));
    transport.send_snapshot(snapshot_message(1, 2, 5), Box::new(Counted(read.clone())));
    eventually("the transfer to fail", || *events.snapshots.lock() == [(2, false)]).await;
    eventually("something to be read", || read.load(SeqCst) > 0).await;
    // The read-ahead, the client's buffer and two socket buffers hold a few MB at most.
    let read = read.load(SeqCst);
    assert!((1..100).contains(&read), "{read} chunks of 256 KiB");
}

/// An endless snapshot that is larger than any disk.
struct Huge;

impl SnapshotSource for Huge {
    fn next_chunk(&mut self) -> std::io::Result<Option<bytes::Bytes>> {
        Ok(Some(vec![0].into()))
    }

    fn estimated_bytes(&self) -> u64 {
        u64::MAX
    }
}

#[tokio::test]
async fn snapshot_that_cannot_fit_is_rejected_at_its_start() {
    let node = Node::start(2).await;
    let (transport, events) = transport(1, long_timeouts(), vec![node.peer()]);
    transport.send_snapshot(snapshot_message(1, 2, 5), Box::new(Huge));
    eventually("the rejection", || !events.snapshots.lock().is_empty()).await;
    assert_eq!((&events.snapshots.lock()[..], node.recorder.files()), (&[(2, false)][..], 0));
}
