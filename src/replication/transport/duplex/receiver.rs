//! The receiving side of a duplex request.

use std::convert::Infallible;
use std::pin::Pin;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::{self, FuturesUnordered};
use http_body_util::BodyExt as _;
use tokio::time::{Sleep, sleep};

use super::{Frame, Frames, HANDSHAKE, MAX_BATCH_BYTES};

/// No batch is read after this time. It leaves a slow link time for the last batches of the sender.
const MAX_AGE: Duration = Duration::from_secs(10);
/// Reading pauses at this number of batches without a result. It exceeds a sender's in-flight limit.
const MAX_PENDING: usize = 16;

struct Exchange<B, F, R> {
    body: B,
    frames: Frames,
    is_open: bool,
    expiry: Pin<Box<Sleep>>,
    take: F,
    pending: FuturesUnordered<R>,
}

/// Returns the response to the batches in `body`. `take` starts the processing of a batch, or ends the response with `None`.
pub(in super::super) fn answer<B, F, R>(body: B, take: F) -> Body
where
    B: HttpBody<Data = Bytes> + Send + Unpin + 'static,
    F: Fn(Frame) -> Option<R> + Send + 'static,
    R: Future<Output = Frame> + Send + 'static,
{
    let exchange = Exchange {
        body,
        frames: Frames::new(MAX_BATCH_BYTES),
        is_open: true,
        expiry: Box::pin(sleep(MAX_AGE)),
        take,
        pending: FuturesUnordered::new(),
    };
    Body::from_stream(stream::unfold(exchange, |mut exchange| async move {
        let result = exchange.next_result().await?;
        Some((Ok::<_, Infallible>(result.encode()), exchange))
    }))
}

impl<B, F, R> Exchange<B, F, R>
where
    B: HttpBody<Data = Bytes> + Unpin,
    F: Fn(Frame) -> Option<R>,
    R: Future<Output = Frame>,
{
    /// Batches run concurrently, because a result can wait for a piggybacked message until the next batch arrives.
    async fn next_result(&mut self) -> Option<Frame> {
        loop {
            while self.pending.len() < MAX_PENDING
                && let Some(frame) = self.frames.pop().ok()?
            {
                if frame.number == HANDSHAKE {
                    return Some(Frame::default());
                }
                self.pending.push((self.take)(frame)?);
            }
            tokio::select! {
                biased;
                () = &mut self.expiry, if self.is_open => self.is_open = false,
                Some(result) = self.pending.next() => return Some(result),
                chunk = self.body.frame(), if self.is_open && self.pending.len() < MAX_PENDING => {
                    match chunk.and_then(|chunk| chunk.ok()?.into_data().ok()) {
                        Some(chunk) => self.frames.push(&chunk),
                        None => self.is_open = false,
                    }
                }
                else => return None,
            }
        }
    }
}
