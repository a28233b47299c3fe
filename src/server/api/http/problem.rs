//! The body of an error: `application/problem+json` (RFC 9457) with a stable `code`.

use axum::response::Response;
use http::Method;
use http::request::Parts;
use metcd_client::v1::status::Shortage;
use serde::Serialize;

use super::advice;
use super::error::{ApiError, Problem};
use super::objects::LockEntry;
use super::ops::responses;
use crate::api::{CommandError, RequestError, Steps, TimeoutCause, Unavailable};

#[derive(Serialize)]
struct Document<'a> {
    r#type: &'static str,
    title: &'static str,
    status: u16,
    detail: &'a str,
    code: &'static str,
    /// For a write: `unknown` if it may have been applied or can still be applied, otherwise `not_applied`. Clients rely on this field to
    /// retry safely.
    #[serde(skip_serializing_if = "Option::is_none")]
    outcome: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    compacted_revision: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    holder: Option<LockEntry<'a>>,
    /// Follows `holder`, because the manual's `leader.sh` reads the last token of the body.
    #[serde(skip_serializing_if = "Option::is_none")]
    waiter: Option<LockEntry<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    shortage: Option<Shortage>,
    #[serde(skip_serializing_if = "Option::is_none")]
    waited_for: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    steps: Option<&'a Steps>,
    #[serde(flatten)]
    health: Option<Unhealthy<'a>>,
}

#[derive(Serialize)]
struct Unhealthy<'a> {
    health: bool,
    reason: &'a str,
}

impl<'a> Document<'a> {
    fn new(error: &'a ApiError, is_write: bool, detail: &'a str) -> Document<'a> {
        let (status, code) = error.problem.status_and_code();
        let mut document = Document {
            r#type: "about:blank",
            title: status.canonical_reason().unwrap_or("Error"),
            status: status.as_u16(),
            detail,
            code,
            outcome: None,
            compacted_revision: error.problem.compacted_revision(),
            holder: None,
            waiter: None,
            shortage: None,
            waited_for: None,
            steps: None,
            health: None,
        };
        if is_write {
            document.outcome = Some(error.problem.outcome());
        }
        if let Problem::LockHeld(held) = &error.problem {
            document.holder = Some(LockEntry::of(&held.holder));
            document.waiter = held.waiter.as_ref().map(LockEntry::of);
        }
        if let Problem::Refused(RequestError::Shortage(shortage)) = &error.problem {
            document.shortage = Some(responses::shortage(shortage));
        }
        if let Problem::Refused(RequestError::Unavailable(Unavailable::Timeout(cause))) = &error.problem {
            document.waited_for = match cause {
                TimeoutCause::Scan => Some("scan"),
                TimeoutCause::Behind => Some("revision"),
                TimeoutCause::Command | TimeoutCause::Result | TimeoutCause::Leader | TimeoutCause::Here | TimeoutCause::Read => None,
            };
        }
        if let Problem::Refused(RequestError::State(CommandError::Conflict { steps, .. })) = &error.problem {
            document.steps = steps.as_deref();
        }
        if error.health {
            document.health = Some(Unhealthy {
                health: false,
                reason: detail,
            });
        }
        document
    }
}

/// Adds the body to the response of an [`ApiError`]. The message names the request that the client probably meant.
pub(crate) fn write_body(response: &mut Response, request: &Parts) {
    let Some(error) = response.extensions_mut().remove::<ApiError>() else {
        return;
    };
    let is_write = !matches!(request.method, Method::GET | Method::HEAD | Method::OPTIONS);
    let detail = advice::detail(&error.problem, request).unwrap_or_else(|| error.problem.detail());
    *response.body_mut() = super::objects::encode(&Document::new(&error, is_write, &detail)).into();
}

#[cfg(test)]
mod tests {
    use axum::response::IntoResponse as _;
    use http::HeaderValue;

    use super::*;

    fn body(error: ApiError, mutation: bool) -> serde_json::Value {
        serde_json::to_value(Document::new(&error, mutation, &error.problem.detail())).unwrap()
    }

    #[test]
    fn a_problem_has_the_members_of_rfc_9457_and_its_code() {
        let body = body(Problem::InvalidRequest("`limit` \"x\"".to_owned()).into(), false);
        assert_eq!(
            body,
            serde_json::json!({"type": "about:blank", "title": "Bad Request", "status": 400, "detail": "`limit` \"x\"", "code": "invalid_request"})
        );
    }

    #[test]
    fn the_outcome_is_unknown_only_where_the_change_may_still_happen() {
        for (rejection, outcome) in [
            (RequestError::Unavailable(Unavailable::Timeout(TimeoutCause::Command)), "unknown"),
            (RequestError::Unavailable(Unavailable::Timeout(TimeoutCause::Here)), "unknown"),
            (RequestError::Internal, "unknown"),
            (RequestError::Unavailable(Unavailable::NoLeader), "not_applied"),
            (RequestError::QueueFull, "not_applied"),
            (
                RequestError::State(CommandError::PreconditionFailed { current: None }),
                "not_applied",
            ),
        ] {
            assert_eq!(body(rejection.clone().into(), true)["outcome"], outcome, "{rejection:?}");
            assert!(body(rejection.into(), false).get("outcome").is_none());
        }
        assert_eq!(body(Problem::RequestTimeout.into(), true)["outcome"], "not_applied");
    }

    #[test]
    fn a_timeout_names_what_the_member_waited_for() {
        let waited_for = |cause| body(RequestError::Unavailable(Unavailable::Timeout(cause)).into(), false)["waited_for"].take();
        assert_eq!([TimeoutCause::Scan, TimeoutCause::Behind].map(waited_for), ["scan", "revision"]);
        assert!(waited_for(TimeoutCause::Read).is_null());
    }

    #[test]
    fn headers_follow_the_problem() {
        let failed = ApiError::at(RequestError::State(CommandError::PreconditionFailed { current: Some(7) }), 9).into_response();
        assert_eq!(failed.status(), 412);
        assert_eq!(failed.headers()["etag"], "\"7\"");
        assert_eq!(failed.headers()["metcd-revision"], "9");
        let full = ApiError::from(RequestError::QueueFull).into_response();
        assert_eq!(
            (full.status().as_u16(), &full.headers()["retry-after"]),
            (429, &HeaderValue::from_static("1"))
        );
        assert_eq!(full.headers()["content-type"], "application/problem+json");
    }

    #[test]
    fn compacted_names_the_revision() {
        assert_eq!(
            body(RequestError::State(CommandError::Compacted { compacted_revision: 5 }).into(), false)["compacted_revision"],
            5
        );
    }
}
