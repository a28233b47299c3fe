//! The JSON gateway (`POST /v3/…`). Requests and responses are translated to and from protobuf using the message descriptors. Fields that
//! are zero, false or empty are omitted, because clients test for their absence.

pub(super) mod codec;
mod encoded;
mod once;
mod range;
pub(super) mod scanner;
pub(super) mod spelling;
mod stream;

use std::collections::HashMap;

use axum::body::{Body, HttpBody as _};
use axum::response::Response;
use futures_util::StreamExt as _;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Version};
use prost_reflect::{DescriptorPool, MessageDescriptor};
use serde_json::json;

use super::auth::authenticated_by;
use super::call::Head;
use super::message::ResponseFrames;
use super::paths::{PATHS, without_version};
use super::services::has_request_stream;
use super::status::{Code, Status};
use super::{Etcd, error};
use crate::api::{Authenticated, Caller};

const DESCRIPTORS: &[u8] = include_bytes!("../../../storage/etcd_proto/descriptors.bin");
const JSON: HeaderValue = HeaderValue::from_static("application/json");
/// Prefix of headers that are passed on as gRPC metadata.
const METADATA: &str = "grpc-metadata-";
static GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
/// Larger responses are serialized on a blocking thread.
const LARGE_ANSWER: usize = 256 << 10;

/// Returns the unverified caller of a gateway request.
pub(crate) fn caller_of_json(parts: &Parts) -> Caller {
    Head::of(parts, &metadata(&parts.headers)).caller()
}

/// Returns the descriptors of all services and messages.
pub(super) fn descriptions() -> DescriptorPool {
    // The descriptors are compiled in and checked by a test.
    DescriptorPool::decode(DESCRIPTORS).unwrap_or_default()
}

/// Gateway methods by path.
pub(super) struct Calls(HashMap<&'static str, RpcCall>);

/// A gateway method.
struct RpcCall {
    /// gRPC path without the leading `/`.
    name: String,
    request: MessageDescriptor,
    answer: MessageDescriptor,
    /// The request or the response is a stream.
    is_stream: bool,
}

impl RpcCall {
    /// Maximum size of a JSON request: the largest message in base64, plus field names.
    fn max_bytes(&self, etcd: &Etcd) -> usize {
        etcd.handlers.max_message_bytes(&self.name) * 3 / 2
    }
}

impl Calls {
    /// Resolves [`PATHS`] against the descriptors.
    pub(super) fn new(descriptions: &DescriptorPool) -> Calls {
        let calls = PATHS.iter().filter_map(|&(path, service, name)| {
            let described = descriptions.get_service_by_name(service)?;
            let method = described.methods().find(|method| method.name() == name)?;
            let call = RpcCall {
                name: format!("{service}/{name}"),
                request: method.input(),
                answer: method.output(),
                is_stream: method.is_client_streaming() || method.is_server_streaming(),
            };
            Some((path, call))
        });
        Calls(calls.collect())
    }
}

impl Etcd {
    /// Serves a JSON request below `/v3/` or `/v3beta/`.
    pub(crate) async fn json(&self, parts: &Parts, mut body: Body) -> Response {
        let Some(call) = without_version(parts.uri.path()).and_then(|rest| self.json.0.get(rest)) else {
            return refuse(StatusCode::NOT_FOUND, &Status::new(Code::NotFound, "Not Found"));
        };
        if parts.method != Method::POST {
            return refuse(StatusCode::NOT_IMPLEMENTED, &Status::unimplemented("Method Not Allowed"));
        }
        let headers = metadata(&parts.headers);
        let head = Head::of(parts, &headers);
        if parts.version == Version::HTTP_2 && has_request_stream(&call.name) && self.handlers.accepts(&head.caller()) {
            body = self.handlers.shared.read_ahead.wrap(body);
        }
        if call.is_stream {
            return stream::serve(self, call, head, body).await;
        }
        match self.unary(call, head, body).await {
            Ok((answer, authenticated)) => {
                let mut response = document(StatusCode::OK, answer);
                if let Some(authenticated) = authenticated {
                    response.extensions_mut().insert(authenticated);
                }
                response
            }
            Err(status) => refuse(http_status(status.code), &status),
        }
    }

    async fn unary(&self, call: &RpcCall, head: Head<'_>, body: Body) -> Result<(Body, Option<Authenticated>), Status> {
        let (descriptor, max_bytes) = (call.request.clone(), call.max_bytes(self));
        let mut upload = self.handlers.api.upload();
        // The body is read only after authentication.
        let message = async move {
            let too_large = || error::invalid("request is too large");
            if body.size_hint().lower() > max_bytes as u64 {
                return Err(too_large());
            }
            let (mut chunks, mut json) = (body.into_data_stream(), crate::api::Received::default());
            while let Some(chunk) = chunks.next().await {
                let chunk = chunk.map_err(|_| Status::new(Code::Canceled, "the request body was aborted"))?;
                if json.len() + chunk.len() > max_bytes {
                    return Err(too_large());
                }
                upload.grow_to(json.len() + chunk.len()).map_err(error::of)?;
                json.push(&chunk);
            }
            upload.attach(codec::read(&descriptor, &json.into_bytes())?).map_err(error::of)
        };
        let messages = futures_util::stream::once(message).boxed();
        let frame = match self.answer(&call.name, head, messages).await? {
            ResponseFrames::One(frame) => frame,
            ResponseFrames::Large(large) => return Ok((range::body(*large, &call.answer)?, None)),
            ResponseFrames::Many(_) => return Err(Status::internal("a unary method returned a stream")),
        };
        let authenticated = authenticated_by(&call.name, &frame);
        let descriptor = call.answer.clone();
        let written = if frame.len() < LARGE_ANSWER {
            codec::write(descriptor, frame)
        } else {
            let written = self.handlers.api.convert(move || codec::write(descriptor, frame)).await;
            written.map_err(error::refused)?
        };
        Ok((written?.into(), authenticated))
    }
}

/// Extracts gRPC metadata: `Authorization`, `Grpc-Timeout` and headers with the metadata prefix.
fn metadata(headers: &HeaderMap) -> HeaderMap {
    let mut metadata = HeaderMap::new();
    for (name, value) in headers {
        let name = match name.as_str().strip_prefix(METADATA) {
            Some(rest) => rest.parse().ok().filter(|name| *name != GRPC_TIMEOUT),
            None => Some(name.clone()).filter(|name| [&AUTHORIZATION, &GRPC_TIMEOUT].contains(&name)),
        };
        if let Some(name) = name {
            metadata.append(name, value.clone());
        }
    }
    metadata
}

fn document(status: StatusCode, body: Body) -> Response {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, JSON);
    response
}

/// Builds an error response with the fields of both old and new gateway versions.
fn refuse(status: StatusCode, rejection: &Status) -> Response {
    let (code, message) = (rejection.code as i32, &rejection.message);
    let body = json!({"error": message, "code": code, "message": message});
    document(status, body.to_string().into())
}

/// Maps a gRPC code to an HTTP status.
fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        // nginx's status for a request that the client closed.
        Code::Canceled => StatusCode::from_u16(499).unwrap_or(StatusCode::BAD_REQUEST),
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_path_has_a_method() {
        assert_eq!(Calls::new(&descriptions()).0.len(), PATHS.len());
    }
}
