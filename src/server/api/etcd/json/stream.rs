//! Streaming calls of the JSON gateway: one document per request and one line per response.

use std::convert::Infallible;

use axum::body::Body;
use axum::response::Response;
use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::future::ready;
use futures_util::{StreamExt as _, stream};
use http::StatusCode;
use http_body_util::BodyExt as _;
use prost_reflect::MessageDescriptor;
use serde_json::json;

use super::scanner::Scanner;
use super::{RpcCall, codec, document, http_status};
use crate::api::etcd::call::Head;
use crate::api::etcd::message::ResponseFrames;
use crate::api::etcd::status::Status;
use crate::api::etcd::temporary::aborted_request;
use crate::api::etcd::watch::gateway;
use crate::api::etcd::{Etcd, error};
use crate::listener::{Background, SharesMemory};

/// Serves a streaming call. The response headers wait for the first message, so that an early error determines the HTTP status.
pub(super) async fn serve(etcd: &Etcd, call: &RpcCall, head: Head<'_>, body: Body) -> Response {
    let requests = Documents {
        body,
        buffer: BytesMut::new(),
        descriptor: call.request.clone(),
        max_bytes: call.max_bytes(etcd),
        scanner: Scanner::default(),
        is_over: false,
    };
    let messages = stream::unfold(requests, |mut requests| async {
        let message = requests.next().await?;
        Some((message, requests))
    });
    let mut responses = match etcd.answer(&call.name, head, messages.boxed()).await {
        Ok(ResponseFrames::Many(responses)) => responses,
        Ok(ResponseFrames::One(answer)) => stream::once(ready(Ok(answer.into()))).boxed(),
        Ok(ResponseFrames::Large(_)) => return refuse(&Status::internal("a streaming method returned a unary range")),
        Err(status) => return refuse(&status),
    };
    let first = match responses.next().await {
        Some(Err(status)) => return refuse(&status),
        first => first,
    };
    let descriptor = call.answer.clone();
    // An error is the last line of the stream.
    let line_of = move |frame: Bytes| match codec::write(descriptor.clone(), frame) {
        Ok(message) => Bytes::from([b"{\"result\":", &message[..], b"}\n"].concat()),
        Err(status) => failure(&status).into(),
    };
    let lines = stream::iter(first).chain(responses).flat_map(move |answer| {
        let chunks = match answer {
            Ok(frame) => match &frame.large {
                Some(changes) => gateway::chunks(&frame, changes, &line_of),
                None => vec![line_of(frame.into_contiguous())],
            },
            Err(status) => vec![failure(&status).into()],
        };
        stream::iter(chunks).map(Ok::<Bytes, Infallible>)
    });
    let mut response = document(StatusCode::OK, Body::from_stream(lines));
    // As in `/v1/watch`, a slow watcher catches up from the history.
    response.extensions_mut().insert(Background);
    response.extensions_mut().insert(SharesMemory);
    if etcd.handlers.may_buffer_for(&head.caller()) {
        response.extensions_mut().insert(etcd.handlers.stream_write_timeout(&call.name));
    }
    response
}

fn refuse(status: &Status) -> Response {
    document(http_status(status.code), failure(status).into())
}

/// Splits a request body into JSON documents and converts them to protobuf.
struct Documents {
    body: Body,
    buffer: BytesMut,
    descriptor: MessageDescriptor,
    max_bytes: usize,
    scanner: Scanner,
    is_over: bool,
}

impl Documents {
    async fn next(&mut self) -> Option<Result<Bytes, Status>> {
        let message = self.read().await;
        self.is_over |= !matches!(message, Some(Ok(_)));
        message
    }

    async fn read(&mut self) -> Option<Result<Bytes, Status>> {
        while !self.is_over {
            match self.take(false) {
                Ok(None) => {}
                Ok(Some(message)) => return Some(Ok(message)),
                Err(status) => return Some(Err(status)),
            }
            match self.body.frame().await {
                // End of the body.
                None => {
                    self.is_over = true;
                    return self.take(true).transpose();
                }
                Some(Err(cause)) => return Some(Err(aborted_request(&cause))),
                Some(Ok(frame)) => self.buffer.extend_from_slice(frame.data_ref().map_or(&[], |data| data)),
            }
        }
        None
    }

    /// Removes the next document from the buffer if it is complete.
    fn take(&mut self, is_last: bool) -> Result<Option<Bytes>, Status> {
        self.buffer.advance(self.buffer.len() - self.buffer.trim_ascii_start().len());
        let end = self.scanner.find_end(&self.buffer);
        if end.unwrap_or(self.buffer.len()) > self.max_bytes {
            return Err(error::invalid("request is too large"));
        }
        let end = match end {
            Some(end) => end,
            // The parser reports where the document is truncated.
            None if is_last && !self.buffer.is_empty() => self.buffer.len(),
            None => return Ok(None),
        };
        let document = self.buffer.split_to(end);
        codec::read(&self.descriptor, &document).map(Some)
    }
}

/// Formats a stream error with the fields of both old and new gateway versions.
fn failure(status: &Status) -> String {
    let (code, message, http) = (status.code as i32, &status.message, http_status(status.code));
    let error = json!({
        "code": code,
        "message": message,
        "grpc_code": code,
        "http_code": http.as_u16(),
        "http_status": http.canonical_reason().unwrap_or_default(),
    });
    format!("{}\n", json!({ "error": error }))
}
