//! Body wrappers: an idle timeout for requests and completion tracking for responses.

use std::error::Error as StdError;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::HttpBody;
use bytes::Bytes;
use hyper::body::{Frame, Incoming, SizeHint};

use super::activity::Activity;
use super::budget::Reservation;
use super::stream;
use super::timeouts::{NO_TIMEOUT, StallTimer};

/// A request body with an idle timeout, which is shortened at shutdown. With HTTP/1, the timeout ends when the response starts, because the
/// exchange is then a bidirectional stream.
///
/// tower-http's `RequestBodyTimeout` starts a timer for each chunk and ignores shutdown. This type creates a timer only if a reader waits,
/// so a body that arrives with its headers needs none.
pub struct RequestBody {
    inner: Incoming,
    timeout: Duration,
    activity: Arc<Activity>,
    waiting: Option<StallTimer>,
}

impl RequestBody {
    pub(super) fn new(inner: Incoming, timeout: Duration, activity: Arc<Activity>) -> RequestBody {
        RequestBody {
            inner,
            timeout,
            activity,
            waiting: None,
        }
    }
}

/// Error while reading a request body.
#[derive(Debug, thiserror::Error)]
pub enum BodyError {
    /// No data arrived within the body timeout (`408`).
    #[error("no data for {} ms", .0.as_millis())]
    Timeout(Duration),
    /// The connection failed or the framing is wrong.
    #[error(transparent)]
    Connection(#[from] hyper::Error),
}

/// Returns whether an error or one of its sources is a body timeout (`408 request_timeout`).
pub fn is_body_timeout(error: &(dyn StdError + 'static)) -> bool {
    let mut next = Some(error);
    while let Some(error) = next {
        if let Some(BodyError::Timeout(_)) = error.downcast_ref() {
            return true;
        }
        next = error.source();
    }
    false
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = &mut *self;
        if let Poll::Ready(frame) = Pin::new(&mut this.inner).poll_frame(cx) {
            if let Some(waiting) = &mut this.waiting {
                waiting.restart();
            }
            return Poll::Ready(frame.map(|result| result.map_err(BodyError::from)));
        }
        let draining = &this.activity.draining;
        let waiting = this.waiting.get_or_insert_with(|| StallTimer::new(this.timeout, draining));
        let mut stalled = waiting.poll(cx);
        if stalled.is_ready() && this.activity.answered.is_set() && !draining.initialized() {
            *waiting = StallTimer::new(NO_TIMEOUT, draining);
            stalled = waiting.poll(cx);
        }
        stalled.map(|timeout| Some(Err(BodyError::Timeout(timeout))))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// Marks one request as in flight until it is dropped.
pub(super) struct InFlight(Arc<Activity>);

impl InFlight {
    pub(super) fn begin(activity: &Arc<Activity>) -> InFlight {
        activity.begin_request();
        InFlight(activity.clone())
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.end_request();
    }
}

/// Maximum chunk passed to HTTP/2, equal to its frame size. HTTP/2 buffers a whole chunk even if the client does not read, so the rest of a
/// large value stays here, where the write timeout applies.
const HTTP2_CHUNK: usize = 16 * 1024;
/// Maximum chunk of a response with a reservation that is passed to HTTP/1. The chunks show the pace of the client.
const HTTP1_CHUNK: usize = 128 * 1024;
/// Upper bound of the data of a response in the buffers of hyper.
const BUFFERED_BYTES: usize = 512 * 1024;

pin_project_lite::pin_project! {
    /// A response body. The request is in flight until the body is dropped.
    pub(super) struct ResponseBody<B> {
        #[pin]
        inner: B,
        in_flight: InFlight,
        // Unsent part of the last chunk of `inner`.
        rest: Bytes,
        reservation: Option<Reservation>,
    }
}

impl<B> ResponseBody<B> {
    pub(super) fn new(inner: B, in_flight: InFlight, reservation: Option<Reservation>) -> ResponseBody<B> {
        ResponseBody {
            inner,
            in_flight,
            rest: Bytes::new(),
            reservation,
        }
    }
}

impl<B: HttpBody<Data = Bytes>> HttpBody for ResponseBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let mut this = self.project();
        let activity = &this.in_flight.0;
        let is_http2 = activity.http2.is_set();
        let is_new = this.rest.is_empty();
        let mut polled = match is_new {
            true => this.inner.as_mut().poll_frame(cx),
            false => Poll::Ready(Some(Ok(Frame::data(std::mem::take(this.rest))))),
        };
        let mut sent = polled.is_ready().then_some(0);
        if (is_http2 || this.reservation.is_some())
            && let Poll::Ready(Some(Ok(frame))) = &mut polled
            && let Some(data) = frame.data_mut()
        {
            let length = data.len();
            if is_new && let Some(reservation) = this.reservation {
                reservation.note_chunk(length);
            }
            *this.rest = data.split_off(length.min(if is_http2 { HTTP2_CHUNK } else { HTTP1_CHUNK }));
            sent = Some(data.len());
            // The last chunks outlive the reservation in those buffers. As slices, they would keep the whole response in memory.
            if this.reservation.is_some() && length > BUFFERED_BYTES && this.rest.len() <= BUFFERED_BYTES {
                *this.rest = Bytes::copy_from_slice(this.rest);
            }
        }
        if let Some(reservation) = this.reservation {
            reservation.note_sent(sent);
        }
        if is_http2 {
            stream::report_poll(polled.is_ready());
            return polled;
        }
        // hyper does not poll again after `is_end_stream` returns true.
        let is_last = matches!(&polled, Poll::Ready(Some(Ok(_)))) && this.rest.is_empty() && this.inner.is_end_stream();
        if is_last || matches!(&polled, Poll::Ready(None)) {
            activity.open_ended.set(false);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        // hyper calls this only before the first chunk.
        self.inner.size_hint()
    }
}
