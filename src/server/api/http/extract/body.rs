//! Extractors for the request body. Each has a size limit and ends at the deadline of the request.

use axum::extract::{FromRequest, FromRequestParts, Request};
use bytes::Bytes;
use http::header::{CONTENT_ENCODING, CONTENT_RANGE, CONTENT_TYPE, HeaderMap, HeaderValue};
use metcd_client::v1::Login;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::headers::{Idempotency, Unconditional};
use crate::api::http::body::{self, BodyLimits};
use crate::api::http::error::{ApiError, Problem};
use crate::api::http::json::{self, invalid};
use crate::api::http::state::{HandlerState, RequestState};
use crate::api::{IdempotencyKey, RequestError};

const MAX_LOGIN_BYTES: u64 = 16 << 10;

/// The value of a key.
pub(crate) struct Value(pub(crate) Bytes);

impl FromRequest<HandlerState> for Value {
    type Rejection = ApiError;

    async fn from_request(mut request: Request, HandlerState(state): &HandlerState) -> Result<Self, ApiError> {
        // RFC 9110 §14.5: ignoring the header would replace the value with a fragment.
        if request.headers().contains_key(CONTENT_RANGE) {
            return Err(invalid("`Content-Range` is not supported: send the complete value"));
        }
        // No reader would learn the coding.
        let is_plain = |coding: &HeaderValue| coding.is_empty() || coding.as_bytes().eq_ignore_ascii_case(b"identity");
        if !request.headers().get_all(CONTENT_ENCODING).iter().all(is_plain) {
            return Err(invalid(
                "`Content-Encoding` is not supported: send the plain value, or omit the header to store the encoded bytes",
            ));
        }
        let max_bytes = state.app.config.limits.max_value_bytes;
        Ok(Value(receive(&mut request, state, max_bytes, value_too_large).await?))
    }
}

/// The value that describes the holder of a lock. An empty body is no value.
pub(crate) struct Description(pub(crate) Option<Bytes>);

impl FromRequest<HandlerState> for Description {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &HandlerState) -> Result<Self, ApiError> {
        let Value(value) = Value::from_request(request, state).await?;
        // A waiter can keep it for hours, so it must not hold the memory for bodies.
        let value = Bytes::copy_from_slice(&value);
        Ok(Description(if value.is_empty() { None } else { Some(value) }))
    }
}

/// A body that is not a value.
pub(crate) struct RawBody(pub(crate) Bytes);

impl FromRequest<HandlerState> for RawBody {
    type Rejection = ApiError;

    async fn from_request(mut request: Request, HandlerState(state): &HandlerState) -> Result<Self, ApiError> {
        let max_bytes = state.app.config.limits.max_request_bytes;
        let too_large = |max| Problem::RequestTooLarge { max };
        Ok(RawBody(receive(&mut request, state, max_bytes, too_large).await?))
    }
}

/// A JSON object. Unlike with axum's `Json`, `Content-Type` is ignored, because `curl -d` sends the type of a form.
pub(crate) struct JsonBody<T>(pub(crate) T);

impl<T: DeserializeOwned> FromRequest<HandlerState> for JsonBody<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &HandlerState) -> Result<Self, ApiError> {
        let RawBody(body) = RawBody::from_request(request, state).await?;
        Ok(JsonBody(json::parse(&body)?))
    }
}

/// The JSON object of an unconditional write, and its idempotency key.
pub(crate) struct Command<T>(pub(crate) T, pub(crate) Option<IdempotencyKey>);

impl<T: DeserializeOwned> FromRequest<HandlerState> for Command<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &HandlerState) -> Result<Self, ApiError> {
        let (mut parts, body) = request.into_parts();
        Unconditional::from_request_parts(&mut parts, state).await?;
        let idempotency = Idempotency::from_request_parts(&mut parts, state).await?;
        let RawBody(body) = RawBody::from_request(Request::from_parts(parts, body), state).await?;
        let idempotency = idempotency.key_for(None, &body);
        Ok(Command(json::parse(&body)?, idempotency))
    }
}

/// Requires an empty body or `{}`, so that no field is silently ignored.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct EmptyBody {}

impl FromRequest<HandlerState> for EmptyBody {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &HandlerState) -> Result<Self, ApiError> {
        let RawBody(body) = RawBody::from_request(request, state).await?;
        if body.is_empty() {
            return Ok(EmptyBody {});
        }
        json::parse(&body)
    }
}

/// The body of a login. Its limit is small, because the caller is not authenticated.
pub(crate) struct LoginBody(pub(crate) Login);

impl FromRequest<HandlerState> for LoginBody {
    type Rejection = ApiError;

    async fn from_request(mut request: Request, HandlerState(state): &HandlerState) -> Result<Self, ApiError> {
        let too_large = |max| Problem::InvalidRequest(format!("a login request must have at most {max} bytes"));
        let body = receive(&mut request, state, MAX_LOGIN_BYTES, too_large).await?;
        Ok(LoginBody(json::parse(&body)?))
    }
}

fn value_too_large(max: u64) -> Problem {
    Problem::Refused(RequestError::ValueTooLarge { max })
}

async fn receive(request: &mut Request, state: &RequestState, max_bytes: u64, too_large: fn(u64) -> Problem) -> Result<Bytes, ApiError> {
    let limits = BodyLimits {
        max_bytes,
        idle: state.app.config.limits.header_timeout,
        deadline: state.deadline,
    };
    let begun = Instant::now();
    let mut upload = state.app.api.upload();
    let body = body::read(request.body_mut(), limits, too_large, |bytes| upload.grow_to(bytes)).await;
    state.measurements.stages.note(|times| times.receive = begun.elapsed());
    let body = upload.attach(body?)?;
    // A form starts with its boundary. Storing it would add the boundary and the part headers to the value.
    if body.starts_with(b"--") && is_multipart_form(request.headers()) {
        let detail = "`multipart/form-data` is not supported: send the file as the request body (`curl --data-binary @FILE`)";
        return Err(invalid(detail));
    }
    Ok(body)
}

fn is_multipart_form(headers: &HeaderMap) -> bool {
    let content_type = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let media_type = content_type.and_then(|value| value.split(';').next());
    media_type.is_some_and(|name| name.trim().eq_ignore_ascii_case("multipart/form-data"))
}
