//! The CRC-32C of requests and responses. The checksum of TCP is weak, and does not cover the memory of a proxy.
//!
//! A missing checksum is no corruption: of all responses, only those with Raft messages have a checksum of their headers. Releases before
//! 0.4.0 never send it, which identifies them ([`is_from_old_release`]).

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use crc32c::{crc32c, crc32c_append};

const OF_HEADERS: HeaderName = HeaderName::from_static("metcd-header-checksum");
const OF_BODY: HeaderName = HeaderName::from_static("metcd-body-checksum");

/// The headers whose values have an effect. A wrong boot ID or incarnation would stop a member. Peers must agree on this list.
static COVERED: [HeaderName; 6] = [
    HeaderName::from_static("metcd-peer"),
    HeaderName::from_static("metcd-peer-url"),
    HeaderName::from_static("metcd-receiver-boot"),
    HeaderName::from_static("metcd-unreached-ms"),
    HeaderName::from_static("metcd-snapshot-bytes-estimate"),
    HeaderName::from_static("metcd-deadline-ms"),
];

/// Error code for [`Corrupted`].
pub(super) const MISMATCH: &str = "checksum_mismatch";

/// Error code for [`UPGRADE_STEP`].
pub(super) const OLD_RELEASE: &str = "unsupported_release";
pub(super) const UPGRADE_STEP: &str = "Raft messages without the header metcd-header-checksum are rejected: their sender runs 0.3.0 or \
                                       earlier, or a proxy removes the header. Upgrade one release at a time, or stop all members and \
                                       start the new release on each";

/// Whether a request, or a response with Raft messages, is from a release whose messages must not reach Raft.
pub(super) fn is_from_old_release(headers: &HeaderMap) -> bool {
    !headers.contains_key(OF_HEADERS)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("data was corrupted between the peers: check their network devices and proxies")]
pub(super) struct Corrupted;

/// Must be called after all other headers are set.
pub(super) fn add_for_headers(headers: &mut HeaderMap) {
    headers.insert(OF_HEADERS, of_headers(headers).into());
}

pub(super) fn add_for_body(headers: &mut HeaderMap, body: &[u8]) {
    headers.insert(OF_BODY, crc32c(body).into());
}

pub(super) fn verify_headers(headers: &HeaderMap) -> Result<(), Corrupted> {
    verify(headers.get(OF_HEADERS), of_headers(headers))
}

pub(super) fn verify_body(headers: &HeaderMap, body: &[u8]) -> Result<(), Corrupted> {
    verify(headers.get(OF_BODY), crc32c(body))
}

fn verify(sent: Option<&HeaderValue>, actual: u32) -> Result<(), Corrupted> {
    let Some(sent) = sent else { return Ok(()) };
    if sent.to_str().ok().and_then(|text| text.parse().ok()) != Some(actual) {
        return Err(Corrupted);
    }
    Ok(())
}

fn of_headers(headers: &HeaderMap) -> u32 {
    let values = COVERED.iter().filter_map(|name| headers.get(name));
    values.fold(0, |sum, value| crc32c_append(sum, value.as_bytes()))
}
