//! Body wrappers: an idle timeout for requests and completion tracking for responses.

use std::error::Error as StdError;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::HttpBody;
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::select;
use hyper::body::{Frame, Incoming, SizeHint};

use super::activity::Activity;
use super::budget::{self, Charge};
use super::holder::Holder;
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
    /// The last frame was read. `is_end_stream` does not report that for a chunked body.
    is_over: bool,
}

impl RequestBody {
    pub(super) fn new(inner: Incoming, timeout: Duration, activity: Arc<Activity>) -> RequestBody {
        RequestBody {
            inner,
            timeout,
            activity,
            waiting: None,
            is_over: false,
        }
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        if !self.is_over && !self.inner.is_end_stream() && !self.activity.http2.is_set() {
            self.activity.body_dropped.set(true);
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
pub(crate) fn is_body_timeout(error: &(dyn StdError + 'static)) -> bool {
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
            this.is_over = frame.is_none();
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
/// Maximum chunk of a response with a charge that is passed to HTTP/1. The chunks show that the client reads.
const HTTP1_CHUNK: usize = 128 * 1024;

/// Sets the conditions under which the current response is aborted.
pub(super) fn limit_response(activity: &Arc<Activity>, write_timeout: Duration, charge: Option<&Charge>, holder: Option<&Arc<Holder>>) {
    let of_holder = holder.map(|holder| holder.clone().eviction(Arc::downgrade(activity)).boxed());
    let eviction = match (charge.map(Charge::eviction), of_holder) {
        (Some(own), Some(shared)) => Some(select(own, shared).map(drop).boxed()),
        (own, shared) => own.or(shared),
    };
    if activity.http2.is_set() {
        return stream::report_limits(stream::Limits {
            write_timeout,
            activity: activity.clone(),
            eviction,
        });
    }
    activity.is_evictable.set(eviction.is_some());
    if eviction.is_some() {
        *activity.eviction.lock() = eviction;
    }
    activity.set_write_timeout(write_timeout);
}

type Polled<E> = Poll<Option<Result<Frame<Bytes>, E>>>;

pin_project_lite::pin_project! {
    /// A response body. The request is in flight until the body is dropped.
    pub(super) struct ResponseBody<B> {
        #[pin]
        inner: B,
        in_flight: InFlight,
        // Unsent part of the last chunk of `inner`.
        rest: Bytes,
        charge: Option<Charge>,
        holder: Option<Arc<Holder>>,
        // The write timeout, if `inner` can attach a charge.
        late_timeout: Option<Duration>,
        // `inner` has returned its trailers or its end, which wait until its data is sent.
        is_ending: bool,
        trailers: Option<Frame<Bytes>>,
    }
}

impl<B> ResponseBody<B> {
    pub(super) fn new(
        inner: B,
        in_flight: InFlight,
        charge: Option<Charge>,
        holder: Option<Arc<Holder>>,
        late_timeout: Option<Duration>,
    ) -> ResponseBody<B> {
        ResponseBody {
            inner,
            in_flight,
            rest: Bytes::new(),
            charge,
            holder,
            late_timeout,
            is_ending: false,
            trailers: None,
        }
    }
}

impl<B: HttpBody<Data = Bytes>> ResponseBody<B> {
    fn poll_uncharged(self: Pin<&mut Self>, cx: &mut Context<'_>, is_http2: bool) -> Polled<B::Error> {
        let this = self.project();
        let mut polled = match this.rest.is_empty() {
            true => this.inner.poll_frame(cx),
            false => Poll::Ready(Some(Ok(Frame::data(std::mem::take(this.rest))))),
        };
        if is_http2 {
            if let Poll::Ready(Some(Ok(frame))) = &mut polled
                && let Some(data) = frame.data_mut()
            {
                *this.rest = data.split_off(data.len().min(HTTP2_CHUNK));
                // HTTP/2 can keep the slices of an aborted response, and with them the shared memory.
                if this.holder.as_ref().is_some_and(|holder| holder.is_holding()) {
                    *data = Bytes::copy_from_slice(data);
                }
            }
            stream::report_poll(polled.is_ready());
        }
        polled
    }

    /// Polls a body with a [handler](super::HandlerInBody), and takes the charge of that handler.
    fn poll_with_handler(mut self: Pin<&mut Self>, cx: &mut Context<'_>, is_http2: bool, timeout: Duration) -> Polled<B::Error> {
        let mut charge = None;
        let polled = budget::with_attached(&mut charge, || self.as_mut().poll_uncharged(cx, is_http2));
        if let Some(charge) = charge {
            charge.note_poll(polled.is_ready());
            limit_response(&self.in_flight.0, timeout, Some(&charge), self.holder.as_ref());
            *self.project().charge = Some(charge);
        }
        polled
    }

    /// A wait for [`Charge::poll_sent`] is a wait for the client, so it is not reported and the write timeout continues.
    fn poll_charged(self: Pin<&mut Self>, cx: &mut Context<'_>, is_http2: bool, charge: &Charge) -> Polled<B::Error> {
        let mut this = self.project();
        let report = |is_ready| {
            charge.note_poll(is_ready);
            stream::report_poll(is_ready);
        };
        let is_scarce = charge.is_scarce();
        if is_scarce {
            ready!(charge.poll_sent(cx));
        }
        if this.rest.is_empty() && !*this.is_ending {
            let polled = this.inner.as_mut().poll_frame(cx);
            if polled.is_pending() {
                ready!(charge.poll_sent(cx));
            }
            report(polled.is_ready());
            match ready!(polled).transpose()?.map(Frame::into_data) {
                Some(Ok(data)) => {
                    charge.note_frame(data.len());
                    *this.rest = data;
                }
                Some(Err(trailers)) => {
                    *this.trailers = Some(trailers);
                    *this.is_ending = true;
                }
                None => *this.is_ending = true,
            }
        }
        let length = this.rest.len().min(if is_http2 { HTTP2_CHUNK } else { HTTP1_CHUNK });
        // hyper drops the body at its end. Data in its buffers would then be neither counted nor evicted.
        let is_last = *this.is_ending || (length == this.rest.len() && this.inner.is_end_stream());
        if is_last {
            ready!(charge.poll_sent(cx));
        }
        if *this.is_ending {
            return Poll::Ready(this.trailers.take().map(Ok));
        }
        let mut data = this.rest.split_to(length);
        // A slice that outlives its response would keep the whole frame in memory. HTTP/2 can keep the slices of an aborted response.
        if is_last || (is_http2 && is_scarce) {
            data = Bytes::copy_from_slice(&data);
        }
        if this.rest.is_empty() {
            *this.rest = Bytes::new();
            charge.note_frame(0);
        }
        report(true);
        Poll::Ready(Some(Ok(Frame::data(charge.track(data)))))
    }
}

impl<B: HttpBody<Data = Bytes>> HttpBody for ResponseBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<B::Error> {
        let is_http2 = self.in_flight.0.http2.is_set();
        if let Some(charge) = &self.charge
            && self.rest.is_empty()
            && !self.is_ending
            && charge.is_finished()
        {
            ready!(charge.poll_sent(cx));
            *self.as_mut().project().charge = None;
        }
        let holder = self.holder.clone();
        let mut poll = || match (self.charge.clone(), self.late_timeout) {
            (Some(charge), _) => self.as_mut().poll_charged(cx, is_http2, &charge),
            (None, Some(timeout)) => self.as_mut().poll_with_handler(cx, is_http2, timeout),
            (None, None) => self.as_mut().poll_uncharged(cx, is_http2),
        };
        let polled = match holder {
            Some(holder) => holder.poll(poll),
            None => poll(),
        };
        if is_http2 {
            return polled;
        }
        // hyper does not poll again after `is_end_stream` returns true.
        let is_last = matches!(&polled, Poll::Ready(Some(Ok(_)))) && self.is_end_stream();
        if is_last || matches!(&polled, Poll::Ready(None)) {
            self.in_flight.0.open_ended.set(false);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.trailers.is_none() && self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        // hyper calls this only before the first chunk.
        self.inner.size_hint()
    }
}
