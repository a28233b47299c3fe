//! The receiving side of a duplex request.

use std::convert::Infallible;
use std::pin::Pin;
use std::time::Duration;

use axum::body::Body;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, FuturesUnordered};
use http_body_util::BodyExt as _;
use metcd_core::sender::IDLE_TIMEOUT;
use tokio::time::{Instant, Sleep, sleep};

use super::frame::{Frame, FrameError, Frames, PROGRESS};

/// Time without data after which the request ends, because its sender may be gone. A sender stops using it earlier.
const MAX_SILENCE: Duration = IDLE_TIMEOUT.saturating_mul(2);
/// Minimum interval between two reports that a batch is still arriving.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(20);
/// Reading pauses at this number of batches without a result.
const MAX_PENDING: usize = 16;

struct Exchange<F, R> {
    body: Body,
    frames: Frames,
    received_at: Instant,
    reported_at: Instant,
    silence: Pin<Box<Sleep>>,
    stopped: BoxFuture<'static, ()>,
    take: F,
    pending: FuturesUnordered<R>,
}

/// Returns the response to the batches in `body`, which lasts at most until `stopped`. `take` gets the batches in order. It returns the
/// future result of a batch, or `None` to end the response.
pub(in super::super) fn answer<F, R>(body: Body, max_body_bytes: usize, stopped: BoxFuture<'static, ()>, take: F) -> Body
where
    F: Fn(Result<Frame, FrameError>) -> Option<R> + Send + 'static,
    R: Future<Output = Frame> + Send + 'static,
{
    let exchange = Box::new(Exchange {
        body,
        frames: Frames::new(max_body_bytes),
        received_at: Instant::now(),
        reported_at: Instant::now(),
        silence: Box::pin(sleep(MAX_SILENCE)),
        stopped,
        take,
        pending: FuturesUnordered::new(),
    });
    Body::from_stream(stream::unfold(exchange, |mut exchange| async move {
        let result = exchange.next_result().await?;
        Some((Ok::<_, Infallible>(result.encode()), exchange))
    }))
}

impl<F, R> Exchange<F, R>
where
    F: Fn(Result<Frame, FrameError>) -> Option<R>,
    R: Future<Output = Frame>,
{
    /// Reading continues while a result waits for a piggybacked message, because the next batch ends that wait.
    async fn next_result(&mut self) -> Option<Frame> {
        loop {
            while self.pending.len() < MAX_PENDING
                && let Some(frame) = self.frames.pop().transpose()
            {
                if matches!(frame, Ok(Frame { number: PROGRESS, .. })) {
                    return Some(Frame::default());
                }
                self.pending.push((self.take)(frame)?);
            }
            // The sender cannot otherwise distinguish a slow link from a dead connection.
            if self.frames.is_within_frame() && self.received_at >= self.reported_at + PROGRESS_INTERVAL {
                self.reported_at = self.received_at;
                return Some(Frame::default());
            }
            tokio::select! {
                biased;
                Some(result) = self.pending.next() => return Some(result),
                chunk = self.body.frame(), if self.pending.len() < MAX_PENDING => {
                    self.frames.push(chunk?.ok()?.into_data().ok()?);
                    self.received_at = Instant::now();
                }
                () = &mut self.stopped => return None,
                () = &mut self.silence => {
                    if self.received_at.elapsed() >= MAX_SILENCE {
                        return None;
                    }
                    self.silence.as_mut().reset(self.received_at + MAX_SILENCE);
                }
            }
        }
    }
}
