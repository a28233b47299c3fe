//! The errors of the HTTP API and their status codes.

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use http::{HeaderValue, StatusCode, header};

use super::conditions::Tag;
use super::{detail, respond};
use crate::api::{AuthError, CommandError, ConflictCode, FailedRequest, Held, LockError, Outcome, RequestError, Unavailable};

/// The result of a handler.
pub(crate) type Reply<T = Response> = Result<T, ApiError>;

/// An error from the member or from the HTTP layer.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Problem {
    /// A protocol-independent error.
    Refused(RequestError),
    /// 400: malformed request. The detail names the field.
    InvalidRequest(String),
    /// 400: the body is not the JSON object that the route expects.
    InvalidJson(String),
    /// 400: the key is missing or has an invalid escape.
    InvalidKey(String),
    /// 400: unsupported query parameter.
    UnknownParameter { name: String, hint: String },
    /// 401: `Authorization` lacks the scheme or the credentials.
    NoScheme,
    /// 403: cross-origin request.
    CrossOrigin(String),
    /// 403: `Host` is not a name of this server.
    UnknownHost(String),
    /// 404, with a similar route as a suggestion.
    UnknownRoute(Option<&'static str>),
    /// 404: the request arrived on a metrics listener.
    MetricsOnly,
    /// 404: the quota to remove does not exist.
    NoSuchQuota,
    /// 404: an election has no candidate.
    NoElectedLeader,
    /// 409: the lock has this holder.
    LockHeld(Box<Held>),
    /// 412: the entry of a lock does not exist, or is not the holder.
    LockLost,
    /// 503 or 504 during the wait for a lock. The entry may still be in the queue.
    WaitInterrupted(Unavailable),
    /// 405.
    MethodNotAllowed { allow: &'static str, detail: String },
    /// 405: the short URL of a key starts with a reserved segment.
    ReservedKey { allow: &'static str, detail: String },
    /// 408: reading the body timed out.
    RequestTimeout,
    /// 412: `If-Match` contains a weak tag, which never matches.
    WeakTag { current: u64, tag: Tag },
    /// 413: a body other than a value is too large.
    RequestTooLarge { max: u64 },
    /// 414: the request target is too long.
    UriTooLong { bytes: usize, max: usize },
    /// 431: the header fields are too large.
    HeadersTooLarge { max: usize },
}

impl Problem {
    pub(super) fn status_and_code(&self) -> (StatusCode, &'static str) {
        match self {
            Problem::Refused(rejection) => of_rejection(rejection),
            Problem::InvalidRequest(_) | Problem::InvalidJson(_) => (StatusCode::BAD_REQUEST, "invalid_request"),
            Problem::InvalidKey(_) => (StatusCode::BAD_REQUEST, "invalid_key"),
            Problem::UnknownParameter { .. } => (StatusCode::BAD_REQUEST, "unknown_parameter"),
            Problem::NoScheme => (StatusCode::UNAUTHORIZED, "unauthenticated"),
            Problem::CrossOrigin(_) => (StatusCode::FORBIDDEN, "cross_origin"),
            Problem::UnknownHost(_) => (StatusCode::FORBIDDEN, "unknown_host"),
            Problem::UnknownRoute(_) | Problem::MetricsOnly => (StatusCode::NOT_FOUND, "unknown_route"),
            Problem::NoSuchQuota | Problem::NoElectedLeader => (StatusCode::NOT_FOUND, "not_found"),
            Problem::LockHeld(_) => (StatusCode::CONFLICT, "lock_held"),
            Problem::LockLost => (StatusCode::PRECONDITION_FAILED, "lock_lost"),
            Problem::WaitInterrupted(cause) => of_rejection(&RequestError::Unavailable(cause.clone())),
            Problem::MethodNotAllowed { .. } => (StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed"),
            Problem::ReservedKey { .. } => (StatusCode::METHOD_NOT_ALLOWED, "reserved_key"),
            Problem::RequestTimeout => (StatusCode::REQUEST_TIMEOUT, "request_timeout"),
            Problem::WeakTag { .. } => (StatusCode::PRECONDITION_FAILED, "precondition_failed"),
            Problem::RequestTooLarge { .. } => (StatusCode::PAYLOAD_TOO_LARGE, "request_too_large"),
            Problem::UriTooLong { .. } => (StatusCode::URI_TOO_LONG, "uri_too_long"),
            Problem::HeadersTooLarge { .. } => (StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, "headers_too_large"),
        }
    }
}

fn of_rejection(rejection: &RequestError) -> (StatusCode, &'static str) {
    match rejection {
        RequestError::Invalid(_)
        | RequestError::State(CommandError::RangeTooLarge { .. })
        | RequestError::TooManyOperations { .. }
        | RequestError::TooManyRangeOperations { .. }
        | RequestError::TooManyRangeComparisons { .. }
        | RequestError::TxnTooDeep { .. }
        | RequestError::PutTwice { .. }
        | RequestError::PutAndDeleted { .. }
        | RequestError::State(CommandError::ResponseTooLarge { .. } | CommandError::TooManyKeys { .. }) => {
            (StatusCode::BAD_REQUEST, "invalid_request")
        }
        RequestError::RevisionTooLarge { .. } => (StatusCode::BAD_REQUEST, "revision_too_large"),
        RequestError::EmptyKey => (StatusCode::BAD_REQUEST, "invalid_key"),
        RequestError::KeyTooLarge { .. } => (StatusCode::BAD_REQUEST, "key_too_large"),
        RequestError::State(CommandError::FutureRevision { .. }) => (StatusCode::BAD_REQUEST, "future_revision"),
        RequestError::State(CommandError::NotFound) => (StatusCode::NOT_FOUND, "not_found"),
        RequestError::State(CommandError::LeaseNotFound { .. }) => (StatusCode::NOT_FOUND, "lease_not_found"),
        RequestError::State(CommandError::LeaseExists { .. }) => (StatusCode::CONFLICT, "lease_exists"),
        RequestError::State(CommandError::MemberNotFound { .. }) => (StatusCode::NOT_FOUND, "member_not_found"),
        RequestError::State(CommandError::Auth(rejection)) => of_users(rejection),
        RequestError::State(CommandError::Conflict { code, .. }) => (StatusCode::CONFLICT, conflict_code(*code)),
        RequestError::State(CommandError::Compacted { .. }) => (StatusCode::GONE, "compacted"),
        RequestError::State(CommandError::PreconditionFailed { .. }) => (StatusCode::PRECONDITION_FAILED, "precondition_failed"),
        RequestError::ValueTooLarge { .. } => (StatusCode::PAYLOAD_TOO_LARGE, "value_too_large"),
        RequestError::State(CommandError::IdempotencyKeyReused) => (StatusCode::UNPROCESSABLE_ENTITY, "idempotency_key_reused"),
        RequestError::QueueFull
        | RequestError::TooManyLogins
        | RequestError::TooManyRecordings
        | RequestError::TooManyScans
        | RequestError::IdempotencyFull(_)
        | RequestError::TooManyLeases { .. } => (StatusCode::TOO_MANY_REQUESTS, "overloaded"),
        RequestError::TooManyWatchers { .. } => (StatusCode::TOO_MANY_REQUESTS, "too_many_watchers"),
        RequestError::State(CommandError::AlreadyApplied | CommandError::Void | CommandError::IdempotencyTableFull)
        | RequestError::Internal => (StatusCode::INTERNAL_SERVER_ERROR, "internal"),
        RequestError::Unavailable(Unavailable::NoLeader) => (StatusCode::SERVICE_UNAVAILABLE, "no_leader"),
        RequestError::Unavailable(Unavailable::ShuttingDown) => (StatusCode::SERVICE_UNAVAILABLE, "shutting_down"),
        RequestError::Unavailable(Unavailable::NotReady(_)) | RequestError::NotCapable(_) => (StatusCode::SERVICE_UNAVAILABLE, "not_ready"),
        RequestError::Unavailable(Unavailable::Quarantined(_)) => (StatusCode::SERVICE_UNAVAILABLE, "quarantined"),
        RequestError::Unavailable(Unavailable::Timeout(_)) => (StatusCode::GATEWAY_TIMEOUT, "timeout"),
        RequestError::Shortage(_) => (StatusCode::INSUFFICIENT_STORAGE, "quota_exceeded"),
    }
}

fn of_users(rejection: &AuthError) -> (StatusCode, &'static str) {
    match rejection {
        AuthError::NoCredentials | AuthError::WrongCredentials | AuthError::NoCertificateUser => {
            (StatusCode::UNAUTHORIZED, "unauthenticated")
        }
        AuthError::Denied(_) => (StatusCode::FORBIDDEN, "permission_denied"),
        AuthError::NoSuchUser(_) => (StatusCode::NOT_FOUND, "user_not_found"),
        AuthError::NoSuchRole(_) => (StatusCode::NOT_FOUND, "role_not_found"),
        AuthError::NoSuchToken(_) => (StatusCode::NOT_FOUND, "token_not_found"),
        AuthError::Changed { .. } => (StatusCode::PRECONDITION_FAILED, "precondition_failed"),
        AuthError::LastAdmin => (StatusCode::CONFLICT, "last_admin"),
        AuthError::Invalid(_) => (StatusCode::BAD_REQUEST, "invalid_request"),
    }
}

fn conflict_code(code: ConflictCode) -> &'static str {
    match code {
        ConflictCode::MemberExists => "member_exists",
        ConflictCode::MemberIdUsed => "member_id_used",
        ConflictCode::ChangeInProgress => "change_in_progress",
        ConflictCode::UnsafeChange => "unsafe_change",
        ConflictCode::NotALearner => "not_a_learner",
    }
}

impl Problem {
    /// Returns the stable problem code.
    pub(crate) fn code(&self) -> &'static str {
        self.status_and_code().1
    }

    /// Returns the human-readable message.
    pub(crate) fn detail(&self) -> String {
        detail::of(self)
    }

    /// Returns the `outcome` of a failed write: `unknown` if it may still be applied.
    pub(super) fn outcome(&self) -> &'static str {
        if let Problem::WaitInterrupted(_) = self {
            return "unknown";
        }
        // The HTTP layer rejects requests before they have any effect.
        let Problem::Refused(rejection) = self else { return "not_applied" };
        match rejection.outcome() {
            Outcome::NotApplied => "not_applied",
            // A failed read after a write does not reveal the outcome of the write.
            Outcome::Unknown | Outcome::NotAMutation => "unknown",
        }
    }

    /// Returns the revision of the compaction that has caused the error.
    pub(super) fn compacted_revision(&self) -> Option<u64> {
        let Problem::Refused(RequestError::State(CommandError::Compacted { compacted_revision })) = self else {
            return None;
        };
        Some(*compacted_revision)
    }

    /// Returns the current revision of the key whose condition failed.
    fn current_revision(&self) -> Option<u64> {
        if let Problem::WeakTag { current, .. } = self {
            return Some(*current);
        }
        let Problem::Refused(RequestError::State(
            CommandError::PreconditionFailed { current } | CommandError::Auth(AuthError::Changed { current }),
        )) = self
        else {
            return None;
        };
        *current
    }
}

/// A problem with the metadata of its response.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ApiError {
    pub(crate) problem: Problem,
    /// The revision at which the request failed. Defaults to the current revision of the member.
    pub(crate) revision: Option<u64>,
    /// Adds the fields `health` and `reason`, for `GET /health`.
    pub(crate) health: bool,
    /// The error is the stored result of an earlier request with the same idempotency key.
    pub(crate) replayed: bool,
}

impl From<RequestError> for ApiError {
    fn from(rejection: RequestError) -> ApiError {
        Problem::Refused(rejection).into()
    }
}

impl From<FailedRequest> for ApiError {
    fn from(refused: FailedRequest) -> ApiError {
        ApiError {
            revision: refused.revision,
            replayed: refused.replayed,
            ..refused.rejection.into()
        }
    }
}

impl From<LockError> for ApiError {
    fn from(error: LockError) -> ApiError {
        match error {
            LockError::Held(held) => Problem::LockHeld(held).into(),
            LockError::Lost { revision, replayed } => ApiError {
                revision: Some(revision),
                replayed,
                ..Problem::LockLost.into()
            },
            LockError::Interrupted(cause) => Problem::WaitInterrupted(cause).into(),
            LockError::Failed(failed) => failed.into(),
        }
    }
}

impl From<Problem> for ApiError {
    fn from(problem: Problem) -> ApiError {
        ApiError {
            problem,
            revision: None,
            health: false,
            replayed: false,
        }
    }
}

impl ApiError {
    /// Creates an error that occurred at a revision.
    pub(super) fn at(rejection: RequestError, revision: u64) -> ApiError {
        ApiError {
            revision: Some(revision),
            ..rejection.into()
        }
    }

    /// Prefixes the message with a location in the JSON body.
    pub(super) fn within(mut self, part: &str) -> ApiError {
        if self.problem == Problem::Refused(RequestError::EmptyKey) {
            self.problem = Problem::InvalidKey(self.problem.detail());
        }
        if let Problem::InvalidRequest(detail) | Problem::InvalidKey(detail) = &mut self.problem {
            *detail = format!("{part}: {detail}");
        }
        self
    }
}

/// Sets the status and the headers. The body depends on the request, so the pipeline adds it with [`super::problem::write_body`].
impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let (status, _) = self.problem.status_and_code();
        let mut response = respond::with_body(status, HeaderValue::from_static("application/problem+json"), Body::empty());
        let headers = response.headers_mut();
        if let Some(revision) = self.revision {
            headers.insert(&respond::METCD_REVISION, HeaderValue::from(revision));
        }
        if self.replayed {
            headers.insert(&respond::IDEMPOTENT_REPLAYED, HeaderValue::from_static("true"));
        }
        if matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
            headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        if let Problem::MethodNotAllowed { allow, .. } | Problem::ReservedKey { allow, .. } = &self.problem {
            headers.insert(header::ALLOW, HeaderValue::from_static(allow));
        }
        if let Some(current) = self.problem.current_revision() {
            headers.insert(header::ETAG, respond::etag(current, false));
        }
        response.extensions_mut().insert(self);
        response
    }
}
