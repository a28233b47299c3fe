//! gRPC over HTTP/2: length-prefixed messages in the body, and the status in the trailers.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::response::Response;
use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt as _, stream};
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Version};
use hyper::body::Frame;

use super::auth::authenticated_by;
use super::call::{Head, caller_of};
use super::gzip::Gzip;
use super::message::{self, Framed, ReadOptions, ResponseFrames, Stream};
use super::services::{MAX_OPEN_BYTES, has_request_stream};
use super::status::{Status, write_ok};
use super::temporary::Method;
use super::{Etcd, error, health};
use crate::listener::SharesMemory;

static GRPC_ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
static GRPC_ACCEPT_ENCODING: HeaderName = HeaderName::from_static("grpc-accept-encoding");
const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
/// A batch of messages is closed when it reaches this size.
const GATHERED_BYTES: usize = 16 << 10;

/// Returns whether a request is a gRPC call. Cross-origin pages cannot send one, because the content type requires a CORS preflight.
pub(crate) fn is_grpc(parts: &Parts) -> bool {
    let content_type = parts.headers.get(CONTENT_TYPE);
    parts.version == Version::HTTP_2 && content_type.is_some_and(|value| value.as_bytes().starts_with(GRPC.as_bytes()))
}

/// Returns the response of a member that is still starting. Clients retry on another member.
pub(crate) fn unavailable() -> Response {
    refuse(&error::stopped())
}

/// Like [`unavailable`], in the form after which the client of this call continues.
pub(crate) fn unavailable_for(parts: &Parts) -> Response {
    let name = parts.uri.path().strip_prefix('/').unwrap_or_default();
    refuse(&Method::of(name, true).report(error::stopped()))
}

/// Returns whether a gRPC call is a health check, which [`check_health`] can serve.
pub(crate) fn is_health_check(parts: &Parts) -> bool {
    parts.uri.path() == "/grpc.health.v1.Health/Check"
}

/// Serves a health check without the other services. `api` is `None` while the member is starting.
pub(crate) async fn check_health(api: Option<&crate::api::Api>, headers: &HeaderMap, body: Body, timeout: Duration) -> Response {
    let options = ReadOptions {
        max_bytes: MAX_OPEN_BYTES,
        gzip: is_gzip(headers).then(Gzip::default),
        stall_timeout: None,
        upload: None,
    };
    let mut requests = message::decode_all(message::read(body, options));
    let Ok(Some(request)) = tokio::time::timeout(timeout, requests.next()).await else {
        return unavailable();
    };
    match async { health::check(api, request?).await }.await {
        Ok(response) => respond(Frames::One(message::frame(&response))),
        Err(status) => refuse(&status),
    }
}

fn is_gzip(headers: &HeaderMap) -> bool {
    headers.get(&GRPC_ENCODING).is_some_and(|encoding| encoding == "gzip")
}

impl Etcd {
    /// Serves a gRPC call.
    pub(crate) async fn grpc(&self, request: Request<Body>) -> Response {
        let (parts, mut body) = request.into_parts();
        // Exactly one slash, as in `Kind::of`. Otherwise a call could bypass the audit log.
        let name = parts.uri.path().strip_prefix('/').unwrap_or_default();
        let handlers = &self.handlers;
        // Callers without permissions get no read-ahead memory and keep the write timeout.
        let is_accepted = || handlers.may_buffer_for(&caller_of(&parts));
        if has_request_stream(name) && is_accepted() {
            body = handlers.shared.read_ahead.wrap(body);
        }
        let options = ReadOptions {
            max_bytes: handlers.max_message_bytes(name),
            gzip: is_gzip(&parts.headers).then(|| handlers.shared.gzip.clone()),
            stall_timeout: (!has_request_stream(name)).then_some(handlers.config.limits.header_timeout),
            upload: (!has_request_stream(name)).then(|| handlers.api.upload()),
        };
        let messages = message::read(body, options);
        let mut authenticated = None;
        let (frames, is_stream) = match self.answer(name, Head::of(&parts, &parts.headers), messages).await {
            Ok(ResponseFrames::One(frame)) => {
                authenticated = authenticated_by(name, &frame);
                (Frames::One(frame), false)
            }
            Ok(ResponseFrames::Large(large)) => (Frames::Many(large.into_chunks()), false),
            Ok(ResponseFrames::Many(frames)) => (Frames::Many(batch(name, frames)), true),
            Err(status) => return refuse(&status),
        };
        let mut response = respond(frames);
        if let Some(authenticated) = authenticated {
            response.extensions_mut().insert(authenticated);
        }
        if is_stream {
            response.extensions_mut().insert(SharesMemory);
        }
        if is_stream && is_accepted() {
            // The stream of a paused client stays open. Messages are produced only when the client reads.
            response.extensions_mut().insert(handlers.stream_write_timeout(name));
        }
        response
    }
}

/// Batches watch messages that are ready at the same time. One change can produce a message for each watch on the stream. Shared bytes end
/// a batch and are sent without a copy.
fn batch(name: &str, mut frames: Stream<Framed>) -> Stream<Bytes> {
    if name != "etcdserverpb.Watch/Watch" {
        return frames.map(|frame| frame.map(Framed::into_contiguous)).boxed();
    }
    // The shared bytes, the error or the end of the stream that followed the last batch.
    let mut held = None;
    let gathered = stream::poll_fn(move |cx| {
        if let Some(held) = held.take() {
            return Poll::Ready(held);
        }
        let Framed { head, mut shared, .. } = match ready!(frames.as_mut().poll_next(cx)) {
            Some(Ok(first)) => first,
            last => return Poll::Ready(last.and_then(Result::err).map(Err)),
        };
        let mut gathered = BytesMut::from(head);
        while shared.is_empty()
            && gathered.len() < GATHERED_BYTES
            && let Poll::Ready(next) = frames.as_mut().poll_next(cx)
        {
            let Some(Ok(frame)) = next else {
                held = Some(next.and_then(Result::err).map(Err));
                break;
            };
            gathered.extend_from_slice(&frame.head);
            shared = frame.shared;
        }
        if !shared.is_empty() {
            held = Some(Some(Ok(shared)));
        }
        Poll::Ready(Some(Ok(gathered.freeze())))
    });
    gathered.boxed()
}

fn respond(frames: Frames) -> Response {
    let mut response = Response::new(Body::new(ResponseBody { frames }));
    response.headers_mut().insert(CONTENT_TYPE, GRPC);
    response
}

fn refuse(status: &Status) -> Response {
    let mut response = Response::new(Body::empty());
    response.headers_mut().insert(CONTENT_TYPE, GRPC);
    response
        .headers_mut()
        .insert(&GRPC_ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
    status.write(response.headers_mut());
    response
}

/// Response body: messages followed by trailers.
struct ResponseBody {
    frames: Frames,
}

enum Frames {
    One(Bytes),
    Many(Stream<Bytes>),
    /// All messages were sent.
    Sent,
    /// The trailers were sent.
    Ended,
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let mut trailers = HeaderMap::new();
        match &mut self.frames {
            Frames::One(frame) => {
                let frame = std::mem::take(frame);
                self.frames = Frames::Sent;
                return Poll::Ready(Some(Ok(Frame::data(frame))));
            }
            Frames::Many(frames) => match ready!(frames.as_mut().poll_next(cx)) {
                Some(Ok(frame)) => return Poll::Ready(Some(Ok(Frame::data(frame)))),
                Some(Err(status)) => status.write(&mut trailers),
                None => write_ok(&mut trailers),
            },
            Frames::Sent => write_ok(&mut trailers),
            Frames::Ended => return Poll::Ready(None),
        }
        self.frames = Frames::Ended;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self.frames, Frames::Ended)
    }
}
