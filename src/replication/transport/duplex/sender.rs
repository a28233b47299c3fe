//! The sending side of a duplex request.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, StatusCode};
use bytes::Bytes;
use futures_util::stream;
use parking_lot::Mutex;
use reqwest::{Body, Request};
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use super::super::addresses::Turn;
use super::super::error::with_sources;
use super::super::http::Client;
use super::super::response::SendResult;
use super::{Frame, Frames, HANDSHAKE, LIFETIME, MAX_BATCH_BYTES};

/// A stream with this number of batches within [`LIFETIME`] opens a request. An idle cluster stays below it.
const BUSY_BATCHES: u32 = 40;
/// Delay after a request that failed. An older release and some proxies never accept one.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// The duplex request of one stream, if it has one.
pub(in super::super) struct Duplex {
    current: Option<Current>,
    /// The start of the current period, and the batches since.
    load: (Instant, u32),
    retry_at: Instant,
}

struct Current {
    shared: Arc<Mutex<Shared>>,
    task: AbortHandle,
    turn: Turn,
    known_boot: u64,
}

/// State that the stream shares with the task of the request.
struct Shared {
    /// The request body, which the in-flight limit of the stream bounds. `None` after the last batch.
    body: Option<mpsc::UnboundedSender<Bytes>>,
    /// The handshake is complete.
    is_ready: bool,
    /// The batches without a result, by number.
    waiting: Vec<(u64, oneshot::Sender<SendResult>)>,
    has_failed: bool,
}

impl Drop for Current {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Duplex {
    pub(in super::super) fn new() -> Duplex {
        Duplex {
            current: None,
            load: (Instant::now(), 0),
            retry_at: Instant::now(),
        }
    }

    /// Sends a batch and returns its result, or returns `None` if the batch needs its own request. `known_boot` is the boot ID for the
    /// headers of such a request.
    pub(in super::super) fn send(
        &self,
        number: u64,
        known_boot: u64,
        body: &Bytes,
    ) -> Option<(Turn, impl Future<Output = SendResult> + use<>)> {
        let current = self.current.as_ref().filter(|current| current.known_boot == known_boot)?;
        let mut shared = current.shared.lock();
        let sender = shared.body.as_ref().filter(|_| shared.is_ready && body.len() <= MAX_BATCH_BYTES)?;
        let frame = Frame {
            number,
            body: body.clone(),
            ..Frame::default()
        };
        sender.send(frame.encode()).ok()?;
        let (reply, result) = oneshot::channel();
        shared.waiting.push((number, reply));
        let canceled = |_| SendResult::Failed("the duplex request was canceled".into());
        Some((current.turn, async move { result.await.unwrap_or_else(canceled) }))
    }

    /// Counts a batch, and returns whether the stream should [`open`](Self::open) a request.
    pub(in super::super) fn note_batch(&mut self, now: Instant) -> bool {
        if let Some(ended) = self.current.take_if(|current| current.task.is_finished())
            && ended.shared.lock().has_failed
        {
            self.retry_at = now + RETRY_AFTER;
        }
        let (since, batches) = &mut self.load;
        let is_busy = *batches >= BUSY_BATCHES;
        if now >= *since + LIFETIME {
            (*since, *batches) = (now, 0);
        }
        *batches = batches.saturating_add(1);
        is_busy && self.current.is_none() && now >= self.retry_at
    }

    /// Starts a request with the address and the headers of `request`.
    pub(in super::super) fn open(&mut self, client: Client, (turn, mut request): (Turn, Request), known_boot: u64, max_body_bytes: usize) {
        let url = request.url_mut();
        url.set_path(&format!("{}/duplex", url.path()));
        #[expect(clippy::disallowed_methods, reason = "the in-flight limit of the stream bounds the queue")]
        let (sender, mut chunks) = mpsc::unbounded_channel();
        let shared = Arc::new(Mutex::new(Shared {
            body: Some(sender),
            is_ready: false,
            waiting: Vec::new(),
            has_failed: false,
        }));
        // Without a handshake, the error closes the connection. A peer that has not read the body may close it during the next request.
        let state = Arc::downgrade(&shared);
        let end = move || {
            let is_ready = state.upgrade().is_some_and(|shared| shared.lock().is_ready);
            (!is_ready).then(|| Err(io::Error::other("the peer did not accept the duplex request")))
        };
        let chunks = stream::poll_fn(move |context| chunks.poll_recv(context).map(|chunk| chunk.map(Ok).or_else(&end)));
        *request.body_mut() = Some(Body::wrap_stream(chunks));
        self.current = Some(Current {
            task: tokio::spawn(run(client, request, shared.clone(), max_body_bytes)).abort_handle(),
            shared,
            turn,
            known_boot,
        });
    }

    /// Ends the request after the results of its batches.
    pub(in super::super) fn close(&self) {
        if let Some(current) = &self.current {
            current.shared.lock().body = None;
        }
    }

    /// Closes the connection of the request, because the peer hangs.
    pub(in super::super) fn abort(&mut self) {
        if self.current.take().is_some() {
            self.retry_at = Instant::now() + RETRY_AFTER;
        }
    }
}

async fn run(client: Client, request: Request, shared: Arc<Mutex<Shared>>, max_body_bytes: usize) {
    // The stream times out the batches that remain.
    let expiry = async {
        sleep(LIFETIME).await;
        shared.lock().body = None;
        loop {
            sleep(LIFETIME).await;
            if shared.lock().waiting.is_empty() {
                return "the response did not end".to_owned();
            }
        }
    };
    let reason = tokio::select! {
        biased;
        result = read_results(client, request, &shared, max_body_bytes) => result.err().unwrap_or_else(|| "the response ended".into()),
        reason = expiry => reason,
    };
    let mut shared = shared.lock();
    shared.body = None;
    shared.has_failed = !shared.is_ready || !shared.waiting.is_empty();
    if shared.has_failed {
        tracing::debug!(reason, "duplex request failed, each batch gets its own request");
    }
    for (_, reply) in shared.waiting.drain(..) {
        // The stream may have dropped the batch.
        let _ = reply.send(SendResult::Failed(reason.clone()));
    }
}

async fn read_results(client: Client, request: Request, shared: &Mutex<Shared>, max_body_bytes: usize) -> Result<(), String> {
    let mut response = client.send(request).await.map_err(|error| with_sources(&error))?;
    if response.status() != StatusCode::OK {
        return Err(response.status().to_string());
    }
    // A proxy can end the request body when the response starts, so the handshake follows the response headers.
    if let Some(body) = &shared.lock().body {
        let _ = body.send(Frame::default().encode());
    }
    let headers: Arc<HeaderMap> = Arc::new(std::mem::take(response.headers_mut()));
    let mut frames = Frames::new(max_body_bytes);
    while let Some(chunk) = response.chunk().await.map_err(|error| with_sources(&error))? {
        frames.push(&chunk);
        while let Some(frame) = frames.pop().map_err(|error| error.to_string())? {
            let mut shared = shared.lock();
            if frame.number == HANDSHAKE {
                shared.is_ready = true;
                continue;
            }
            let at = shared.waiting.iter().position(|(number, _)| *number == frame.number);
            let (_, reply) = shared
                .waiting
                .swap_remove(at.ok_or("the peer sent the result of an unknown batch")?);
            let _ = reply.send(SendResult::of_frame(frame, &headers));
        }
    }
    Ok(())
}
