//! The sending side of a duplex request.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream;
use metcd_core::sender::TransportLimits;
use reqwest::{Body, Request, Response};
use tokio::sync::mpsc::{self, UnboundedSender};
use tokio::time::{Instant, timeout};

use super::super::checksum;
use super::super::error::with_sources;
use super::super::http::Client;
use super::super::link::Link;
use super::super::response::SendResult;
use super::super::wire::Addressing;
use super::frame::{Frame, Frames, PROGRESS};

/// A larger body follows its head as a separate chunk, which saves a copy.
const MAX_COPIED_BYTES: usize = 64 << 10;
/// A frame that takes this much longer than a round trip was delayed by a proxy. HAProxy waits 200 ms for more data by default.
const MAX_FRAME_DELAY: Duration = Duration::from_millis(150);
/// Number of delayed frames after which the handshake fails. A single one can be a lost packet or a pause.
const DELAYED_FRAMES: usize = 3;

/// A duplex request. Dropping it closes its connection.
pub(in super::super) struct Duplex {
    body: UnboundedSender<Bytes>,
    phase: Phase,
}

enum Phase {
    Handshake(BoxFuture<'static, Result<Results, String>>),
    Open(Box<Results>),
}

pub(in super::super) enum DuplexEvent {
    /// The handshake is complete.
    Opened,
    /// The peer has received a further part of a batch.
    Progress,
    Result {
        number: u64,
        result: SendResult,
    },
}

impl Duplex {
    /// Prepares a request with the address and the headers of `request`. [`next`](Self::next) drives it. On an `untested` link,
    /// the handshake fails if frames are much slower than the single requests at the same time.
    pub(in super::super) fn new(client: Client, mut request: Request, limits: &TransportLimits, untested: Option<Arc<Link>>) -> Duplex {
        let url = request.url_mut();
        url.set_path(&format!("{}/stream", url.path()));
        #[expect(clippy::disallowed_methods, reason = "the window of the stream bounds the queue")]
        let (body, mut chunks) = mpsc::unbounded_channel();
        // The error closes the connection.
        let closed = || io::Error::other("the duplex request was closed");
        let chunks = stream::poll_fn(move |context| chunks.poll_recv(context).map(|chunk| Some(chunk.ok_or_else(closed))));
        *request.body_mut() = Some(Body::wrap_stream(chunks));
        let results = timeout(
            limits.append_timeout,
            handshake(client, request, body.clone(), limits.max_body_bytes, untested),
        );
        Duplex {
            body,
            phase: Phase::Handshake(Box::pin(async { results.await.map_err(|_| "the handshake timed out".to_owned())? })),
        }
    }

    /// Sends a batch. If the connection is closed, [`next`](Self::next) reports that.
    pub(in super::super) fn send(&mut self, number: u64, body: Bytes) {
        let frame = Frame {
            number,
            body,
            ..Frame::default()
        };
        if frame.body.len() <= MAX_COPIED_BYTES {
            let _ = self.body.send(frame.encode());
        } else {
            let _ = self.body.send(Bytes::copy_from_slice(&frame.head()));
            let _ = self.body.send(frame.body);
        }
    }

    /// Waits for the next event. A canceled call loses none. After an error, the request must be dropped.
    pub(in super::super) async fn next(&mut self) -> Result<DuplexEvent, String> {
        let log = |reason: &String| tracing::debug!(reason, "duplex request failed, each batch gets its own request");
        match &mut self.phase {
            Phase::Handshake(results) => {
                self.phase = Phase::Open(Box::new(results.await.inspect_err(log)?));
                Ok(DuplexEvent::Opened)
            }
            Phase::Open(results) => results.next().await.inspect_err(log),
        }
    }
}

/// Proves that frames pass in both directions without a delay.
async fn handshake(
    client: Client,
    request: Request,
    body: UnboundedSender<Bytes>,
    max_body_bytes: usize,
    untested: Option<Arc<Link>>,
) -> Result<Results, String> {
    let response = client.send(request).await.map_err(|error| with_sources(&error))?;
    if response.status() != StatusCode::OK {
        return Err(response.status().to_string());
    }
    checksum::verify_headers(response.headers()).map_err(|error| error.to_string())?;
    let mut results = Results {
        addressing: Addressing::parse(response.headers()).map(Arc::new),
        frames: Frames::new(max_body_bytes),
        response,
    };
    for _ in 0..DELAYED_FRAMES {
        let sent_at = Instant::now();
        // A proxy can end the request body when the response starts, so the first frame follows the response headers.
        let _ = body.send(Frame::default().encode());
        results.next().await?;
        let round_trip = untested.as_ref().map(|link| link.current_round_trip());
        if round_trip.is_none_or(|round_trip| sent_at.elapsed() < round_trip + MAX_FRAME_DELAY) {
            return Ok(results);
        }
    }
    Err("a proxy delays the frames".to_owned())
}

/// The response to a duplex request.
struct Results {
    response: Response,
    addressing: Option<Arc<Addressing>>,
    frames: Frames,
}

impl Results {
    async fn next(&mut self) -> Result<DuplexEvent, String> {
        loop {
            if let Some(frame) = self.frames.pop().map_err(|error| error.to_string())? {
                let number = frame.number;
                if number == PROGRESS {
                    return Ok(DuplexEvent::Progress);
                }
                let result = SendResult::of_frame(frame, self.addressing.as_ref());
                return Ok(DuplexEvent::Result { number, result });
            }
            let chunk = self.response.chunk().await.map_err(|error| with_sources(&error))?;
            self.frames.push(chunk.ok_or("the response ended")?);
        }
    }
}
