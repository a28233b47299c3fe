//! Sending snapshots. The body is the Raft message followed by chunks that a blocking thread reads ahead of the network.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use axum::http::StatusCode;
use bytes::Bytes;
use metcd_core::sender::TransportLimits;
use parking_lot::Mutex;
use raft::eraftpb::Message;
use reqwest::{Body, Method};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};

use super::error::with_sources;
use super::http::{self, Client};
use super::link::Destination;
use super::response::read_problem;
use super::wire::{SNAPSHOT_BYTES, WireError, encode_into};
use super::{PeerEvents, SnapshotSource, checksum};

/// Chunks read ahead of the network.
const READ_AHEAD: usize = 4;

/// Guard that reports a transfer exactly once: as a success in [`sent`](Self::sent), or as a failure on drop.
pub(super) struct Report {
    peer: u64,
    events: Option<Arc<dyn PeerEvents>>,
}

impl Report {
    pub(super) fn new(peer: u64, events: Arc<dyn PeerEvents>) -> Report {
        Report {
            peer,
            events: Some(events),
        }
    }

    pub(super) fn sent(mut self) {
        if let Some(events) = self.events.take() {
            events.snapshot_sent(self.peer, true);
        }
    }
}

impl Drop for Report {
    fn drop(&mut self) {
        if let Some(events) = self.events.take() {
            events.snapshot_sent(self.peer, false);
        }
    }
}

/// Guard that limits a peer to one snapshot transfer at a time.
pub(super) struct TransferPermit(Arc<Mutex<bool>>);

impl TransferPermit {
    pub(super) fn begin(place: &Arc<Mutex<bool>>) -> Option<TransferPermit> {
        let mut taken = place.lock();
        let free = !std::mem::replace(&mut *taken, true);
        free.then(|| TransferPermit(place.clone()))
    }
}

impl Drop for TransferPermit {
    fn drop(&mut self) {
        *self.0.lock() = false;
    }
}

/// Failure to send a snapshot.
#[derive(Debug, thiserror::Error)]
pub(super) enum SendError {
    #[error("rejected ({code}): {detail}")]
    Refused { code: String, detail: String },
    #[error("{status} {code}: {detail}")]
    Failed { status: StatusCode, code: String, detail: String },
    #[error("{0}")]
    Broken(String),
    #[error("no progress for {0:?}")]
    Stalled(Duration),
    #[error(transparent)]
    Encode(#[from] WireError),
}

/// Sends a snapshot and waits until the receiver has verified it and made it durable.
pub(super) async fn send(
    client: &Client,
    destination: &Destination,
    message: &Message,
    source: Box<dyn SnapshotSource>,
    limits: &TransportLimits,
) -> Result<(), SendError> {
    let mut url = destination.addresses.url();
    url.set_path(&format!("{}/snapshot", url.path()));
    let mut head = Vec::new();
    encode_into(&mut head, message)?;
    // The chunks after the message have their own checksums.
    let mut headers = destination.headers();
    checksum::add_for_body(&mut headers, &head);
    let (progress, estimate) = (Arc::new(Progress::default()), source.estimated_bytes());
    let body = Body::wrap_stream(stream_of(head.into(), source, progress.clone()));
    let broken = |err: http::Error| SendError::Broken(with_sources(&err));
    let request = client.request(Method::POST, url).headers(headers).body(body);
    let request = request.header(SNAPSHOT_BYTES, estimate).build().map_err(|err| broken(err.into()))?;
    let response = tokio::select! {
        response = client.send(request) => response.map_err(broken)?,
        stalled = progress.stall(limits) => return Err(stalled),
    };
    let status = response.status();
    if status == StatusCode::OK {
        return Ok(());
    }
    let (code, detail) = read_problem(response).await;
    match status {
        StatusCode::PRECONDITION_FAILED => Err(SendError::Refused { code, detail }),
        _ => Err(SendError::Failed { status, code, detail }),
    }
}

/// Builds the body stream. If it is dropped, the blocking thread exits after its current chunk.
fn stream_of(
    head: Bytes,
    mut source: Box<dyn SnapshotSource>,
    progress: Arc<Progress>,
) -> impl futures_util::Stream<Item = io::Result<Bytes>> + Send + 'static {
    let (chunk_tx, chunk_rx) = mpsc::channel::<io::Result<Bytes>>(READ_AHEAD);
    tokio::task::spawn_blocking(move || {
        while let Some(chunk) = source.next_chunk().transpose() {
            let failed = chunk.is_err();
            if chunk_tx.blocking_send(chunk).is_err() || failed {
                return;
            }
        }
    });
    let first = (Some(head), chunk_rx, progress);
    futures_util::stream::unfold(first, |(head, mut chunk_rx, progress)| async move {
        let chunk = match head {
            Some(head) => Some(Ok(head)),
            None => chunk_rx.recv().await,
        };
        progress.note(chunk.is_none());
        chunk.map(|chunk| (chunk, (None, chunk_rx, progress)))
    })
}

/// Number of chunks that the connection has consumed.
#[derive(Default)]
struct Progress(AtomicU64);

/// The body is sent and the response is pending.
const FINISHED: u64 = u64::MAX;

impl Progress {
    fn note(&self, finished: bool) {
        self.0.store(if finished { FINISHED } else { self.0.load(Relaxed) + 1 }, Relaxed);
    }

    /// Returns when the transfer has made no progress within its timeout.
    async fn stall(&self, limits: &TransportLimits) -> SendError {
        let mut seen = 0;
        let mut since = Instant::now();
        loop {
            let limit = if seen == FINISHED {
                limits.snapshot_finish_timeout
            } else {
                limits.snapshot_idle_timeout
            };
            sleep_until(since + limit).await;
            let now = self.0.load(Relaxed);
            if now == seen {
                return SendError::Stalled(limit);
            }
            (seen, since) = (now, Instant::now());
        }
    }
}
