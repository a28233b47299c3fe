//! Response builders, header names and entity tags.

use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};

use crate::api::WriteResult;

/// The ID of the responding member.
pub(crate) static METCD_MEMBER: HeaderName = HeaderName::from_static("metcd-member");
/// The cluster to which the revisions of a list or a watch belong.
static METCD_CLUSTER: HeaderName = HeaderName::from_static("metcd-cluster");
/// The revision of the response.
pub(crate) static METCD_REVISION: HeaderName = HeaderName::from_static("metcd-revision");
/// The age of the data of a serializable read, in seconds.
static METCD_DATA_AGE: HeaderName = HeaderName::from_static("metcd-data-age");
/// Marks a stored response to a repeated request.
pub(super) static IDEMPOTENT_REPLAYED: HeaderName = HeaderName::from_static("idempotent-replayed");
/// The request header that identifies a write.
pub(crate) static IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
/// Marks the response to a request whose `Idempotency-Key` had no effect.
pub(crate) static IDEMPOTENCY_KEY_IGNORED: HeaderName = HeaderName::from_static("idempotency-key-ignored");
/// The estimated size of a backup, for progress bars.
pub(super) static METCD_SNAPSHOT_BYTES_ESTIMATE: HeaderName = HeaderName::from_static("metcd-snapshot-bytes-estimate");
static X_ACCEL_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

/// `application/octet-stream`: every raw value.
pub(super) const RAW: HeaderValue = HeaderValue::from_static("application/octet-stream");
/// `application/json`
pub(super) const JSON: HeaderValue = HeaderValue::from_static("application/json");
/// `application/x-ndjson`
pub(super) const NDJSON: HeaderValue = HeaderValue::from_static("application/x-ndjson");

/// Returns the entity tag of the raw or JSON representation of a key.
pub(super) fn etag(mod_revision: u64, json: bool) -> HeaderValue {
    let mut digits = itoa::Buffer::new();
    let digits = digits.format(mod_revision).as_bytes();
    let mut tag = Vec::with_capacity(digits.len() + 7);
    tag.push(b'"');
    tag.extend_from_slice(digits);
    tag.extend_from_slice(if json { b"-json\"" } else { b"\"" });
    // Quotes, digits and `-json` are legal in a header value.
    HeaderValue::from_maybe_shared(Bytes::from(tag)).unwrap_or(HeaderValue::from_static("\"\""))
}

fn build(status: StatusCode, body: Body) -> Response {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    // The response to a GET has nine headers. A growing map would insert most of them twice.
    *response.headers_mut() = HeaderMap::with_capacity(12);
    response
}

/// Builds a response without a body.
pub(crate) fn empty(status: StatusCode) -> Response {
    build(status, Body::empty())
}

/// Builds a response with a body.
pub(crate) fn with_body(status: StatusCode, content_type: HeaderValue, body: impl Into<Body>) -> Response {
    let mut response = build(status, body.into());
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
}

/// Builds a streamed response and disables proxy buffering, which would delay the chunks.
pub(super) fn stream(content_type: HeaderValue, body: Body) -> Response {
    let mut response = with_body(StatusCode::OK, content_type, body);
    response.headers_mut().insert(&X_ACCEL_BUFFERING, HeaderValue::from_static("no"));
    response
}

/// Disables content sniffing, and unless the handler has set `Cache-Control`, caching and compression. An entity tag is only a revision,
/// so a cache could keep the value of an earlier cluster. A proxy that compresses weakens the tag, which then fails in `If-Match`.
pub(crate) fn seal(headers: &mut HeaderMap) {
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers
        .entry(header::CACHE_CONTROL)
        .or_insert(HeaderValue::from_static("no-store, no-transform"));
}

/// Builds a plain text response with status 200.
pub(super) fn text(text: impl Into<Body>) -> Response {
    with_body(StatusCode::OK, HeaderValue::from_static("text/plain; charset=utf-8"), text)
}

/// Adds the headers of a successful write.
pub(super) fn applied<T>(applied: &WriteResult<T>, response: impl IntoResponse) -> Response {
    mark_replay(applied, at_revision(response, applied.revision))
}

/// Sets `Idempotent-Replayed` if the result is that of an earlier request.
pub(super) fn mark_replay<T>(applied: &WriteResult<T>, response: impl IntoResponse) -> Response {
    let mut response = response.into_response();
    if applied.replayed {
        response
            .headers_mut()
            .insert(&IDEMPOTENT_REPLAYED, HeaderValue::from_static("true"));
    }
    response
}

/// Sets `Metcd-Revision`.
pub(super) fn at_revision(response: impl IntoResponse, revision: u64) -> Response {
    let mut response = response.into_response();
    response.headers_mut().insert(&METCD_REVISION, HeaderValue::from(revision));
    response
}

/// Sets `Metcd-Cluster`. A member that has no cluster yet has the ID 0, and sends no header.
pub(super) fn in_cluster(mut response: Response, id: u64) -> Response {
    if id != 0
        && let Ok(id) = HeaderValue::try_from(format!("{id:016x}"))
    {
        response.headers_mut().insert(&METCD_CLUSTER, id);
    }
    response
}

/// Sets `Metcd-Data-Age`.
pub(crate) fn set_data_age(headers: &mut HeaderMap, age: Duration) {
    // Digits and a point are legal in a header value.
    if let Ok(seconds) = HeaderValue::try_from(format!("{}.{:03}", age.as_secs(), age.subsec_millis())) {
        headers.insert(&METCD_DATA_AGE, seconds);
    }
}
