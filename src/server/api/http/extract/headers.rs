//! Extractors for request headers.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::extract::FromRequestParts;
use bytes::Bytes;
use http::Method;
use http::header::{IF_MATCH, IF_NONE_MATCH};
use http::request::Parts;
use prost::Message as _;

use crate::api::http::accept::{Form, negotiate};
use crate::api::http::conditions::ConditionHeaders;
use crate::api::http::error::ApiError;
use crate::api::http::json::invalid;
use crate::api::http::respond::IDEMPOTENCY_KEY;
use crate::api::http::route::Route;
use crate::api::http::state::{HandlerState, RequestState};
use crate::api::{Conditions, IdempotencyKey};

/// Maximum length of an `Idempotency-Key`.
const MAX_IDEMPOTENCY_KEY: usize = 64;

impl FromRequestParts<HandlerState> for ConditionHeaders {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &HandlerState) -> Result<Self, ApiError> {
        ConditionHeaders::parse(&parts.headers)
    }
}

/// Rejects condition headers on a write that does not support them. An ignored condition would appear to have succeeded.
pub(crate) struct Unconditional;

impl FromRequestParts<HandlerState> for Unconditional {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &HandlerState) -> Result<Self, ApiError> {
        if parts.headers.contains_key(IF_MATCH) || parts.headers.contains_key(IF_NONE_MATCH) {
            return Err(invalid(
                "`If-Match` and `If-None-Match` apply to one key only: use the comparisons of `POST /v1/txn`",
            ));
        }
        Ok(Unconditional)
    }
}

/// The representation of a key that `Accept` prefers: the raw value or JSON.
pub(crate) struct AcceptedForm(pub(crate) Form);

impl FromRequestParts<HandlerState> for AcceptedForm {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &HandlerState) -> Result<Self, ApiError> {
        Ok(AcceptedForm(negotiate(&parts.headers, Form::Raw, Form::Json)))
    }
}

/// The header `Idempotency-Key`, if the request has it.
pub(crate) struct Idempotency(Option<KeyedRequest>);

struct KeyedRequest {
    key: String,
    method: Method,
    state: Arc<RequestState>,
}

impl FromRequestParts<HandlerState> for Idempotency {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, HandlerState(state): &HandlerState) -> Result<Self, ApiError> {
        let mut keys = parts.headers.get_all(&IDEMPOTENCY_KEY).iter();
        let Some(key) = keys.next() else { return Ok(Idempotency(None)) };
        let printable = key.as_bytes().iter().all(|byte| (b' '..=b'~').contains(byte));
        if keys.next().is_some() || key.is_empty() || key.len() > MAX_IDEMPOTENCY_KEY || !printable {
            return Err(invalid(format!(
                "`Idempotency-Key` must be 1 to {MAX_IDEMPOTENCY_KEY} printable ASCII characters, given once"
            )));
        }
        Ok(Idempotency(Some(KeyedRequest {
            key: String::from_utf8_lossy(key.as_bytes()).into_owned(),
            method: parts.method.clone(),
            state: state.clone(),
        })))
    }
}

impl Idempotency {
    /// Returns the key for a request without conditions and without a body.
    pub(crate) fn key(self) -> Option<IdempotencyKey> {
        self.key_for(None, b"")
    }

    /// Returns the key with the fingerprint of the request: a hash of the method, the decoded path, the conditions, the body, and all
    /// parameters except `timeout`. Fingerprints are stored, so their format cannot change.
    pub(crate) fn key_for(self, conditions: Option<&Conditions>, body: &[u8]) -> Option<IdempotencyKey> {
        let KeyedRequest { key, method, state } = self.0?;
        state.measurements.uses_idempotency_key.store(true, Ordering::Relaxed);
        let mut hasher = blake3::Hasher::new();
        // Length prefixes keep the fields unambiguous.
        let mut add = |chunk: &[u8]| {
            hasher.update(&(chunk.len() as u64).to_le_bytes());
            hasher.update(chunk);
        };
        add(method.as_str().as_bytes());
        let mut route = state.target.route;
        // The short and the full URL of a key identify the same request.
        if route == Route::ShortKey {
            route = Route::Key;
        }
        add(route.template().as_bytes());
        add(&state.target.argument);
        add(&conditions.map(Conditions::encode_to_vec).unwrap_or_default());
        add(body);
        for (name, value) in state.params.lock().identity() {
            add(name);
            add(value);
        }
        let fingerprint = Bytes::copy_from_slice(hasher.finalize().as_bytes());
        Some(IdempotencyKey { key, fingerprint })
    }
}
