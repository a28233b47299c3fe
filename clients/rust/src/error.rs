//! Client errors and the outcome of failed writes.

use std::time::Duration;

use http::{HeaderMap, StatusCode, header};
use serde::Deserialize;

use crate::tls::trust::TLS_FAILED;
use crate::{Shortage, remedy};

/// Outcome of a failed write. Always `NotApplied` for reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The write was not and will not be applied. Retrying is safe.
    NotApplied,
    /// The write may have been applied, or may be applied later.
    Unknown,
}

/// Error of a client request.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum ClientError {
    /// The request is invalid and was not sent.
    #[error("{0}")]
    Invalid(String),
    /// All connection attempts failed, so the request was not sent. Contains the reason for each endpoint.
    #[error("{}", unreachable(.0))]
    Unreachable(String),
    /// The connection closed before the response was complete.
    #[error("the connection to {endpoint} was lost: {cause}{}", doubt(*.outcome))]
    Lost {
        /// The endpoint.
        endpoint: String,
        /// The transport error.
        cause: String,
        /// Whether the change may have happened.
        outcome: Outcome,
    },
    /// The deadline passed.
    #[error("no response within {}{}", seconds(*.timeout), more_time(*.outcome))]
    Deadline {
        /// The timeout that expired.
        timeout: Duration,
        /// Whether the change may have happened.
        outcome: Outcome,
    },
    /// The server returned an error.
    #[error("{0}")]
    Refused(Box<Problem>),
    /// The response does not conform to the HTTP API.
    #[error("unexpected response: {0}")]
    Protocol(String),
}

fn unreachable(reasons: &str) -> String {
    match reasons.contains(TLS_FAILED) {
        true => format!("cannot connect to {reasons}"),
        false => format!(
            "no endpoint is reachable ({reasons}): is the server running? {}",
            remedy::current().endpoints
        ),
    }
}

fn doubt(outcome: Outcome) -> &'static str {
    match outcome {
        Outcome::NotApplied => "",
        Outcome::Unknown => "; the change may or may not have been made, so check before you retry",
    }
}

fn more_time(outcome: Outcome) -> String {
    match outcome {
        Outcome::NotApplied => format!(": {}", remedy::current().timeout),
        Outcome::Unknown => doubt(outcome).to_owned(),
    }
}

fn seconds(timeout: Duration) -> String {
    format!("{} s", timeout.as_secs_f64())
}

impl ClientError {
    /// Whether the change may have happened.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Invalid(_) | Self::Unreachable(_) => Outcome::NotApplied,
            Self::Lost { outcome, .. } | Self::Deadline { outcome, .. } => *outcome,
            Self::Refused(problem) => problem.outcome.unwrap_or(Outcome::NotApplied),
            Self::Protocol(_) => Outcome::Unknown,
        }
    }

    /// Returns the stable `code` of a server error.
    #[must_use]
    pub fn code(&self) -> Option<&str> {
        self.problem().map(|problem| problem.code.as_str())
    }

    /// Returns the problem details of a server error.
    #[must_use]
    pub fn problem(&self) -> Option<&Problem> {
        match self {
            Self::Refused(problem) => Some(problem),
            Self::Invalid(_) | Self::Unreachable(_) | Self::Lost { .. } | Self::Deadline { .. } | Self::Protocol(_) => None,
        }
    }

    /// Whether the error is an expected negative result: a missing resource or a failed condition.
    #[must_use]
    pub fn is_not_met(&self) -> bool {
        self.problem().is_some_and(Problem::is_result)
    }

    /// Whether the same request can succeed later.
    pub(super) fn is_transient(&self) -> bool {
        match self.problem() {
            Some(problem) => problem.status >= 500 || problem.is_retryable(),
            None => !matches!(self, Self::Invalid(_)),
        }
    }

    /// Creates the error that a member would return for the same cause.
    pub(super) fn rejection(status: u16, code: &str, detail: String) -> ClientError {
        Self::Refused(Box::new(Problem::new(status, code, detail)))
    }

    /// Marks the outcome as unknown, because an earlier attempt may have been applied.
    pub(super) fn unsettle(mut self) -> ClientError {
        match &mut self {
            Self::Lost { outcome, .. } | Self::Deadline { outcome, .. } => *outcome = Outcome::Unknown,
            Self::Refused(problem) if !problem.is_result() => problem.outcome = Some(Outcome::Unknown),
            Self::Unreachable(endpoints) => {
                return Self::Lost {
                    endpoint: "every endpoint".to_owned(),
                    cause: std::mem::take(endpoints),
                    outcome: Outcome::Unknown,
                };
            }
            Self::Refused(_) | Self::Invalid(_) | Self::Protocol(_) => {}
        }
        self
    }
}

/// Problem details of a server error (RFC 9457).
#[derive(Debug, Clone, PartialEq, Deserialize, thiserror::Error)]
#[error("{detail} ({code}){}", doubt(.outcome.unwrap_or(Outcome::NotApplied)))]
#[non_exhaustive]
pub struct Problem {
    /// The HTTP status.
    pub status: u16,
    /// Stable error code, listed in the HTTP API reference.
    pub code: String,
    /// Human-readable message.
    #[serde(default)]
    pub detail: String,
    /// Outcome of a failed write.
    pub outcome: Option<Outcome>,
    /// For `compacted`: the oldest available revision.
    pub compacted_revision: Option<u64>,
    /// For `precondition_failed`: the key's current revision, if the key exists.
    #[serde(skip)]
    pub current_revision: Option<u64>,
    /// For `quota_exceeded`: the limit, the cause and a remedy.
    pub shortage: Option<Shortage>,
    /// For `timeout`: `scan` if the member was still counting keys, and `revision` if it had not reached the requested revision.
    pub waited_for: Option<String>,
    /// For `tls_required`: the URL at which the member serves clients.
    pub client_url: Option<String>,
    /// The parts of `detail`, from which the command line writes the advised commands with its own flags.
    #[doc(hidden)]
    pub steps: Option<serde_json::Value>,
}

/// Code for error responses without problem details, which do not come from metcd.
pub const NO_PROBLEM: &str = "http";

impl Problem {
    pub(super) fn new(status: u16, code: &str, detail: String) -> Problem {
        Problem {
            status,
            code: code.to_owned(),
            detail,
            outcome: None,
            compacted_revision: None,
            current_revision: None,
            shortage: None,
            waited_for: None,
            client_url: None,
            steps: None,
        }
    }

    /// Whether the error is the result of a command. It is stored under the idempotency key, so it applies to every attempt.
    fn is_result(&self) -> bool {
        matches!(self.status, 404 | 412) && !matches!(self.code.as_str(), "unknown_route" | NO_PROBLEM)
    }

    /// Whether another attempt within the deadline can succeed.
    pub(super) fn is_retryable(&self) -> bool {
        // The page of a proxy says nothing about the request, unless it rejects its size.
        if self.code == NO_PROBLEM {
            return !matches!(self.status, 413 | 414 | 431);
        }
        matches!(self.status, 408 | 429 | 503 | 504)
    }

    /// Parses an error response. Any other body, such as a proxy's error page, gets the code `http`.
    pub(super) fn read(status: StatusCode, headers: &HeaderMap, body: &[u8]) -> Problem {
        let mut problem = serde_json::from_slice(body).unwrap_or_else(|_| {
            let detail = format!("the response is {status} and does not come from metcd");
            Problem::new(status.as_u16(), NO_PROBLEM, detail)
        });
        problem.current_revision = headers.get(header::ETAG).and_then(|tag| revision_of_tag(tag.as_bytes()));
        problem
    }
}

/// The revision in `"7"` or `"7-json"`.
pub(super) fn revision_of_tag(tag: &[u8]) -> Option<u64> {
    let digits = std::str::from_utf8(tag).ok()?.strip_prefix('"')?.strip_suffix('"')?;
    digits.strip_suffix("-json").unwrap_or(digits).parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(status: u16, code: &str, outcome: Option<Outcome>) -> ClientError {
        let body = serde_json::json!({"status": status, "code": code, "detail": "d"});
        let mut problem = Problem::read(
            StatusCode::from_u16(status).unwrap(),
            &HeaderMap::new(),
            body.to_string().as_bytes(),
        );
        problem.outcome = outcome;
        ClientError::Refused(Box::new(problem))
    }

    #[test]
    fn uncertain_attempt_makes_unrecorded_errors_unknown() {
        for (error, outcome) in [
            (refused(507, "quota_exceeded", Some(Outcome::NotApplied)), Outcome::Unknown),
            (refused(503, "no_leader", Some(Outcome::NotApplied)), Outcome::Unknown),
            (ClientError::Unreachable("x".to_owned()), Outcome::Unknown),
            (refused(412, "precondition_failed", Some(Outcome::NotApplied)), Outcome::NotApplied),
            (refused(404, "not_found", Some(Outcome::NotApplied)), Outcome::NotApplied),
        ] {
            assert_eq!(error.clone().unsettle().outcome(), outcome, "{error:?}");
        }
    }

    #[test]
    fn not_found_and_failed_conditions_are_expected_results() {
        assert!(refused(404, "not_found", None).is_not_met());
        assert!(refused(412, "precondition_failed", None).is_not_met());
        assert!(!refused(404, "unknown_route", None).is_not_met());
        assert!(!refused(409, "member_exists", None).is_not_met());
    }

    #[test]
    fn error_without_problem_details_gets_the_code_http() {
        let problem = Problem::read(StatusCode::BAD_GATEWAY, &HeaderMap::new(), b"<html>");
        assert_eq!((problem.status, problem.code.as_str()), (502, "http"));
    }

    #[test]
    fn revision_is_parsed_from_both_etag_formats() {
        assert_eq!(revision_of_tag(b"\"7\""), Some(7));
        assert_eq!(revision_of_tag(b"\"7-json\""), Some(7));
        assert_eq!(revision_of_tag(b"W/\"7\""), None);
    }
}
