//! gRPC over HTTP/2: length-prefixed messages in the body, and the status in the trailers.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::{Body, HttpBody};
use axum::response::Response;
use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt as _, stream};
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Request, Version};
use hyper::body::Frame;

use super::auth::signed_in_by;
use super::call::Head;
use super::message::{self, Answer, Stream};
use super::services::max_message_bytes;
use super::status::{Status, write_ok};
use super::{Etcd, error};
use crate::serve::WriteTimeout;

const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
/// A batch of messages is closed when it reaches this size.
const GATHERED_BYTES: usize = 16 << 10;

/// Returns whether a request is a gRPC call. Cross-origin pages cannot send one, because the content type requires a CORS preflight.
pub fn is_grpc(parts: &Parts) -> bool {
    let content_type = parts.headers.get(CONTENT_TYPE);
    parts.version == Version::HTTP_2 && content_type.is_some_and(|value| value.as_bytes().starts_with(GRPC.as_bytes()))
}

/// Returns the response of a member that is still starting. Clients retry on another member.
pub fn unavailable() -> Response {
    refuse(&error::stopped())
}

impl Etcd {
    /// Serves a gRPC call.
    pub async fn grpc(&self, request: Request<Body>) -> Response {
        let (parts, body) = request.into_parts();
        let name = parts.uri.path().trim_start_matches('/');
        let messages = message::read(body, max_message_bytes(name));
        let mut signed_in = None;
        let (frames, is_stream) = match self.answer(name, Head::of(&parts, &parts.headers), messages).await {
            Ok(Answer::One(frame)) => {
                signed_in = signed_in_by(name, &frame);
                (Frames::One(frame), false)
            }
            Ok(Answer::Many(frames)) => (Frames::Many(batch(name, frames)), true),
            Err(status) => return refuse(&status),
        };
        let mut response = Response::new(Body::new(ResponseBody { frames }));
        response.headers_mut().insert(CONTENT_TYPE, GRPC);
        if let Some(signed_in) = signed_in {
            response.extensions_mut().insert(signed_in);
        }
        if is_stream {
            // The stream of a paused client stays open. Messages are produced only when the client reads.
            response.extensions_mut().insert(WriteTimeout(None));
        }
        response
    }
}

/// Batches watch messages that are ready at the same time. One change can produce a message for each watch on the stream.
fn batch(name: &str, mut frames: Stream<Bytes>) -> Stream<Bytes> {
    if name != "etcdserverpb.Watch/Watch" {
        return frames;
    }
    // The error or end of stream that followed the last batch.
    let mut end = None;
    let gathered = stream::poll_fn(move |cx| {
        if let Some(end) = end.take() {
            return Poll::Ready(end);
        }
        let first = match ready!(frames.as_mut().poll_next(cx)) {
            Some(Ok(first)) => first,
            last => return Poll::Ready(last),
        };
        let mut gathered = BytesMut::from(first);
        while gathered.len() < GATHERED_BYTES
            && let Poll::Ready(next) = frames.as_mut().poll_next(cx)
        {
            match next {
                Some(Ok(frame)) => gathered.extend_from_slice(&frame),
                last => {
                    end = Some(last);
                    break;
                }
            }
        }
        Poll::Ready(Some(Ok(gathered.freeze())))
    });
    gathered.boxed()
}

fn refuse(status: &Status) -> Response {
    let mut response = Response::new(Body::empty());
    response.headers_mut().insert(CONTENT_TYPE, GRPC);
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
