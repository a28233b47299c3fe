//! Reads request bodies with size and time limits. No data beyond the size limit is buffered.

use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::Body as _;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use super::error::{ApiError, Problem};
use crate::listener::is_body_timeout;

/// Limits for draining an unread body, which allows the client to receive the response.
const DRAIN_TIME: Duration = Duration::from_secs(5);
const DRAIN_BYTES: usize = 64 << 20;

/// The body of one request.
pub(crate) struct RequestBody {
    /// Never locked, only accessed through `&mut`. The mutex makes the type `Sync`.
    body: Mutex<Body>,
    /// The request has `Expect: 100-continue` and was not read, so the client has not started sending.
    awaits_continue: bool,
    done: bool,
    received: u64,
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

impl RequestBody {
    /// `expects_continue`: the request has `Expect: 100-continue`.
    pub(crate) fn new(body: Body, expects_continue: bool) -> RequestBody {
        RequestBody {
            body: Mutex::new(body),
            awaits_continue: expects_continue,
            done: false,
            received: 0,
        }
    }

    /// Returns the number of bytes read.
    pub(crate) fn received(&self) -> u64 {
        self.received
    }

    /// Takes the body for a handler that reads it directly.
    pub(crate) fn take(&mut self) -> Body {
        (self.awaits_continue, self.done) = (false, true);
        std::mem::take(self.body.get_mut())
    }

    /// Copies the complete body, because a slice would pin the read buffer of the connection. Fails with `too_large` as soon as
    /// `Content-Length` or the received data exceeds the limit.
    pub(super) async fn read(&mut self, limits: BodyLimits, too_large: fn(u64) -> Problem) -> Result<Bytes, ApiError> {
        let declared = self.body.get_mut().size_hint().lower();
        if declared > limits.max_bytes {
            return Err(too_large(limits.max_bytes).into());
        }
        // Reserve at most 64 KiB, so that a header cannot cause a large allocation.
        let mut bytes = Vec::with_capacity(usize::try_from(declared).unwrap_or(0).min(64 << 10));
        while let Some(chunk) = self.next(limits).await? {
            if (bytes.len() + chunk.len()) as u64 > limits.max_bytes {
                return Err(too_large(limits.max_bytes).into());
            }
            bytes.extend_from_slice(&chunk);
        }
        Ok(bytes.into())
    }

    async fn next(&mut self, limits: BodyLimits) -> Result<Option<Bytes>, ApiError> {
        let body = self.body.get_mut();
        if self.done || body.is_end_stream() {
            self.done = true;
            return Ok(None);
        }
        self.awaits_continue = false;
        let until = limits.deadline.min(Instant::now() + limits.idle);
        loop {
            match timeout_at(until, body.frame()).await {
                Ok(Some(Ok(frame))) => {
                    // Trailers are ignored.
                    if let Ok(data) = frame.into_data() {
                        self.received += data.len() as u64;
                        return Ok(Some(data));
                    }
                }
                Ok(None) => {
                    self.done = true;
                    return Ok(None);
                }
                Ok(Some(Err(cause))) if is_body_timeout(&cause) => return Err(Problem::RequestTimeout.into()),
                Ok(Some(Err(cause))) => {
                    tracing::debug!(target: "metcd::http::body", %cause, "request body was aborted");
                    self.done = true;
                    return Err(Problem::InvalidRequest("the request body is incomplete".to_owned()).into());
                }
                Err(_elapsed) => return Err(Problem::RequestTimeout.into()),
            }
        }
    }

    /// Drains the rest of the body in the background, within limits. If the server closed the connection while the client is sending, the
    /// client's kernel would discard the response.
    ///
    /// Returns whether data was left unread. In that case an HTTP/1 connection may not be reusable.
    pub(crate) fn discard(self) -> bool {
        let mut body = self.body.into_inner();
        if self.done || body.is_end_stream() {
            return false;
        }
        if self.awaits_continue {
            return true;
        }
        tokio::spawn(async move {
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
        });
        true
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream;

    use super::*;
    use crate::api::RequestError;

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
        RequestBody::new(body, false)
            .read(limits, too_large)
            .await
            .map_err(|error| error.problem)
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
