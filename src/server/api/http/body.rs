//! Reads request bodies with size and time limits. No data beyond the size limit is buffered.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout_at};

use super::error::{ApiError, Problem};
use crate::api::{Received, RequestError, Stages};
use crate::listener::is_body_timeout;

/// Limits for draining an unread body, which allows the client to receive the response.
const DRAIN_TIME: Duration = Duration::from_secs(5);
const DRAIN_BYTES: usize = 64 << 20;
/// A body up to this size fits into the buffers of the sockets, so its client is not blocked in a write.
const SMALL_BYTES: u64 = 64 << 10;

/// The measurements of a request, which the pipeline reads after the handler has consumed the request.
#[derive(Default)]
pub(crate) struct Measurements {
    pub(crate) stages: Stages,
    /// The number of bytes that were read from the body.
    pub(crate) received: AtomicU64,
    /// The body was dropped before its end. An HTTP/1 connection may not be reusable.
    pub(crate) has_unread_body: AtomicBool,
    /// The response has a successful status. A body that still exists is a request stream, which ends with the response and is not drained.
    pub(crate) has_succeeded: AtomicBool,
    /// The handler has passed the `Idempotency-Key` to its operation.
    pub(crate) uses_idempotency_key: AtomicBool,
}

/// A request body that counts its bytes, and that is drained if it is dropped early.
pub(crate) struct RequestBody {
    body: Body,
    /// The request has `Expect: 100-continue` and was not read, so the client has not started sending.
    awaits_continue: bool,
    done: bool,
    /// A small body is not drained. With HTTP/1, hyper then keeps the connection if the whole body has arrived, and closes it otherwise.
    pub(crate) leaves_small_rest: bool,
    measurements: Arc<Measurements>,
}

impl RequestBody {
    /// `expects_continue`: the request has `Expect: 100-continue`.
    pub(crate) fn new(body: Body, expects_continue: bool, measurements: Arc<Measurements>) -> RequestBody {
        RequestBody {
            body,
            awaits_continue: expects_continue,
            done: false,
            leaves_small_rest: false,
            measurements,
        }
    }

    /// Returns the body for a handler.
    pub(crate) fn into_body(self) -> Body {
        if self.is_end_stream() {
            return Body::empty();
        }
        Body::new(self)
    }
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        self.awaits_continue = false;
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        match &frame {
            Some(Ok(frame)) => {
                let bytes = frame.data_ref().map_or(0, Bytes::len);
                self.measurements.received.fetch_add(bytes as u64, Ordering::Relaxed);
            }
            // A slow client can still be sending.
            Some(Err(cause)) if is_body_timeout(cause) => {}
            Some(Err(_)) | None => self.done = true,
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.done || self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        if self.is_end_stream() || self.measurements.has_succeeded.load(Ordering::Relaxed) {
            return;
        }
        let known_bytes = self
            .size_hint()
            .lower()
            .saturating_add(self.measurements.received.load(Ordering::Relaxed));
        if self.leaves_small_rest && known_bytes <= SMALL_BYTES {
            return;
        }
        self.measurements.has_unread_body.store(true, Ordering::Relaxed);
        // If the server closed the connection while the client is sending, the client's kernel would discard the response.
        if !self.awaits_continue
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(drain(std::mem::take(&mut self.body)));
        }
    }
}

async fn drain(mut body: Body) {
    let mut left = DRAIN_BYTES;
    let drained = async {
        while let Some(Ok(frame)) = body.frame().await
            && left > 0
        {
            left = left.saturating_sub(frame.data_ref().map_or(0, Bytes::len));
        }
    };
    // Any remaining data is dropped with the connection.
    let _ = timeout_at(Instant::now() + DRAIN_TIME, drained).await;
}

/// Limits for reading a body.
#[derive(Debug, Clone, Copy)]
pub(super) struct BodyLimits {
    pub(super) max_bytes: u64,
    /// Maximum time between two chunks.
    pub(super) idle: Duration,
    /// Deadline for the complete body.
    pub(super) deadline: Instant,
}

/// Copies the complete body, because a slice would pin the read buffer of the connection. Fails with `too_large` as soon as
/// `Content-Length` or the received data exceeds the limit. `admit` gets the size to which the copy is about to grow.
pub(super) async fn read(
    body: &mut Body,
    limits: BodyLimits,
    too_large: fn(u64) -> Problem,
    mut admit: impl FnMut(usize) -> Result<(), RequestError>,
) -> Result<Bytes, ApiError> {
    let declared = body.size_hint().lower();
    if declared > limits.max_bytes {
        return Err(too_large(limits.max_bytes).into());
    }
    let mut bytes = Received::default();
    while !body.is_end_stream() {
        let until = limits.deadline.min(Instant::now() + limits.idle);
        let frame = match timeout_at(until, body.frame()).await {
            Ok(Some(Ok(frame))) => frame,
            Ok(None) => break,
            Ok(Some(Err(cause))) if is_body_timeout(&cause) => return Err(Problem::RequestTimeout.into()),
            Ok(Some(Err(cause))) => {
                tracing::debug!(%cause, "request body was aborted");
                return Err(Problem::InvalidRequest("the request body is incomplete".to_owned()).into());
            }
            Err(_elapsed) => return Err(Problem::RequestTimeout.into()),
        };
        // Trailers are ignored.
        let Some(chunk) = frame.data_ref() else { continue };
        if (bytes.len() + chunk.len()) as u64 > limits.max_bytes {
            return Err(too_large(limits.max_bytes).into());
        }
        admit(bytes.len() + chunk.len())?;
        bytes.push(chunk);
    }
    Ok(bytes.into_bytes())
}

#[cfg(test)]
mod tests {
    use futures_util::stream;

    use super::*;

    fn limits(max_bytes: u64, idle_ms: u64) -> BodyLimits {
        BodyLimits {
            max_bytes,
            idle: Duration::from_millis(idle_ms),
            deadline: Instant::now() + Duration::from_secs(10),
        }
    }

    fn too_large(max: u64) -> Problem {
        Problem::Refused(RequestError::ValueTooLarge { max })
    }

    async fn read(body: Body, limits: BodyLimits) -> Result<Bytes, Problem> {
        super::read(
            &mut RequestBody::new(body, false, Arc::default()).into_body(),
            limits,
            too_large,
            |_| Ok(()),
        )
        .await
        .map_err(|error| error.problem)
    }

    #[tokio::test]
    async fn a_request_stream_is_not_drained_after_its_successful_response() {
        for has_succeeded in [false, true] {
            let (client, mut chunks) = tokio::sync::mpsc::channel::<Result<Bytes, axum::Error>>(1);
            let open = Body::from_stream(stream::poll_fn(move |cx| chunks.poll_recv(cx)));
            let body = RequestBody::new(open, false, Arc::default());
            body.measurements.has_succeeded.store(has_succeeded, Ordering::Relaxed);
            drop(body);
            assert_eq!(client.is_closed(), has_succeeded);
        }
    }

    #[tokio::test]
    async fn a_declared_length_over_the_limit_is_rejected_unread() {
        assert_eq!(
            read(Body::from(vec![0; 11]), limits(10, 50)).await,
            Err(Problem::Refused(RequestError::ValueTooLarge { max: 10 }))
        );
        assert_eq!(read(Body::from(vec![7; 10]), limits(10, 50)).await.unwrap(), vec![7; 10]);
        assert_eq!(read(Body::empty(), limits(0, 50)).await.unwrap(), "");
    }

    #[tokio::test]
    async fn an_endless_body_is_rejected_at_the_limit() {
        let endless = stream::repeat_with(|| Ok::<_, std::io::Error>(Bytes::from_static(b"abcd")));
        assert_eq!(
            read(Body::from_stream(endless), limits(10, 50)).await,
            Err(Problem::Refused(RequestError::ValueTooLarge { max: 10 }))
        );
    }

    #[tokio::test]
    async fn a_body_that_stalls_times_out() {
        let stalled = stream::pending::<Result<Bytes, std::io::Error>>();
        assert_eq!(read(Body::from_stream(stalled), limits(10, 50)).await, Err(Problem::RequestTimeout));
    }

    #[tokio::test]
    async fn a_broken_body_is_an_error_not_a_short_value() {
        let broken = stream::iter([Ok(Bytes::from_static(b"ab")), Err(std::io::Error::other("gone"))]);
        assert!(matches!(
            read(Body::from_stream(broken), limits(10, 50)).await,
            Err(Problem::InvalidRequest(_))
        ));
    }
}
