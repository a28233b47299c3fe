//! The responses of a peer to a batch.

use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use bytes::Bytes;
use reqwest::Request;

use super::addresses::SUCCESSION;
use super::checksum;
use super::duplex::Frame;
use super::error::with_sources;
use super::http::Client;
use super::wire::{self, Addressing};

const MAX_PROBLEM_BYTES: usize = 64 << 10;

/// Piggybacked messages and their sender.
pub(super) struct PeerResponse {
    /// `None` if the response headers do not identify the sender.
    pub(super) addressing: Option<Arc<Addressing>>,
    pub(super) is_from_old_release: bool,
    pub(super) body: Bytes,
}

/// Result of a batch.
pub(super) enum SendResult {
    /// The peer queued the messages. The response can carry piggybacked messages.
    Queued {
        answer: Option<PeerResponse>,
        /// Duration for which the peer has been unable to reach this member.
        unreached: Option<Duration>,
    },
    /// The receiver's queue is full.
    Busy,
    /// The peer rejected the sender.
    Refused { code: String, detail: String },
    /// No process listens on the peer's port.
    PortClosed(String),
    /// The peer is unreachable or returned an unexpected error.
    Failed(String),
}

impl SendResult {
    fn of_problem(status: u16, (code, detail): (String, String)) -> SendResult {
        match StatusCode::from_u16(status) {
            Ok(StatusCode::TOO_MANY_REQUESTS) => SendResult::Busy,
            Ok(StatusCode::PRECONDITION_FAILED) => SendResult::Refused { code, detail },
            Ok(_) | Err(_) => SendResult::Failed(format!("{status} {code}: {detail}")),
        }
    }

    /// Converts a frame of a duplex response.
    pub(super) fn of_frame(frame: Frame, addressing: Option<&Arc<Addressing>>) -> SendResult {
        if frame.status != StatusCode::OK {
            return SendResult::of_problem(frame.status, parse_problem(&frame.body));
        }
        SendResult::Queued {
            unreached: (frame.unreached_ms > 0).then(|| Duration::from_millis(frame.unreached_ms.into())),
            answer: (!frame.body.is_empty()).then(|| PeerResponse {
                addressing: addressing.cloned(),
                // These releases accept no duplex request.
                is_from_old_release: false,
                body: frame.body,
            }),
        }
    }
}

/// Sends one batch in its own request, without retries.
pub(super) async fn post(client: Client, request: Request, max_response_bytes: usize) -> SendResult {
    match client.send(request).await {
        Ok(response) if response.status() == StatusCode::OK => read_messages(response, max_response_bytes).await,
        Ok(response) => SendResult::of_problem(response.status().as_u16(), read_problem(response).await),
        Err(err) if err.is_connection_refused() => SendResult::PortClosed(with_sources(&err)),
        Err(err) => SendResult::Failed(with_sources(&err)),
    }
}

/// Reads the piggybacked messages of a `200` response.
async fn read_messages(mut response: reqwest::Response, max_bytes: usize) -> SendResult {
    let body = match read_verified(&mut response, max_bytes).await {
        Ok(body) => body,
        Err(reason) => return SendResult::Failed(reason),
    };
    let unreached = wire::unreached(response.headers());
    let answer = (!body.is_empty()).then(|| PeerResponse {
        addressing: Addressing::parse(response.headers()).map(Arc::new),
        is_from_old_release: checksum::is_from_old_release(response.headers()),
        body,
    });
    SendResult::Queued { answer, unreached }
}

/// Reads the body of a response, and verifies its checksums.
pub(super) async fn read_verified(response: &mut reqwest::Response, max_bytes: usize) -> Result<Bytes, String> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(|error| with_sources(&error))? {
        if body.len() + chunk.len() > max_bytes {
            return Err(format!("the response is larger than {max_bytes} bytes"));
        }
        body.extend_from_slice(&chunk);
    }
    checksum::verify_headers(response.headers()).map_err(|error| error.to_string())?;
    checksum::verify_body(response.headers(), &body).map_err(|error| error.to_string())?;
    Ok(body.into())
}

/// Returns the code and detail of a problem document. The code of any other response is empty.
pub(super) async fn read_problem(mut response: reqwest::Response) -> (String, String) {
    match read_verified(&mut response, MAX_PROBLEM_BYTES).await {
        Ok(body) => parse_problem(&body),
        Err(reason) => (String::new(), reason),
    }
}

fn parse_problem(body: &[u8]) -> (String, String) {
    let problem: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
    let text = |name: &str| problem.get(name).and_then(|value| value.as_str()).unwrap_or_default().to_owned();
    // A member of 0.9.0 sends this code as a field of `wrong_receiver`.
    let code = (problem[SUCCESSION] == true).then(|| SUCCESSION.to_owned());
    (code.unwrap_or_else(|| text("code")), text("detail"))
}
