//! Maps API errors to gRPC statuses. Clients compare codes and complete messages, so errors that etcd has must match etcd's text exactly.

use super::status::{Code, Status};
use super::temporary::is_temporary;

use crate::api::{AuthError, CommandError, ConflictCode, FailedRequest, RequestError, Unavailable};

/// Creates a status with etcd's message prefix.
pub(super) fn known(code: Code, message: &str) -> Status {
    Status::new(code, format!("etcdserver: {message}"))
}

/// Returns whether the status has etcd's message prefix, which errors of the gRPC transport lack.
pub(super) fn is_of_server(status: &Status) -> bool {
    status.message.starts_with("etcdserver: ")
}

pub(super) fn invalid(message: &str) -> Status {
    known(Code::InvalidArgument, message)
}

pub(super) fn no_leader() -> Status {
    known(Code::Unavailable, "no leader")
}

pub(super) fn stopped() -> Status {
    known(Code::Unavailable, "server stopped")
}

/// The client's deadline has passed. The text matches grpc-go.
pub(super) fn deadline_exceeded() -> Status {
    Status::new(Code::DeadlineExceeded, "context deadline exceeded")
}

/// Maps the error of a read or lease call. After `UNAVAILABLE`, clients retry on another member.
pub(super) fn refused(refused: FailedRequest) -> Status {
    of(refused.rejection)
}

/// Maps the error of a write. A write that found no leader was not applied and gets a different code than an unknown outcome.
pub(super) fn rejected_change(refused: FailedRequest) -> Status {
    if refused.rejection == RequestError::Unavailable(Unavailable::NoLeader) {
        return deadline_exceeded();
    }
    of(refused.rejection)
}

pub(super) fn of(rejection: RequestError) -> Status {
    Status {
        is_temporary: is_temporary(&rejection),
        ..as_in_etcd(rejection)
    }
}

fn as_in_etcd(rejection: RequestError) -> Status {
    match rejection {
        RequestError::Invalid(detail) => invalid(&detail),
        RequestError::EmptyKey => invalid("key is not provided"),
        RequestError::KeyTooLarge { .. } | RequestError::ValueTooLarge { .. } => invalid("request is too large"),
        // Returned by a put with `ignore_value` or `ignore_lease`.
        RequestError::State(CommandError::NotFound) => invalid("key not found"),
        RequestError::State(CommandError::LeaseNotFound { .. }) => known(Code::NotFound, "requested lease not found"),
        RequestError::State(CommandError::LeaseExists { .. }) => known(Code::FailedPrecondition, "lease already exists"),
        RequestError::State(CommandError::MemberNotFound { .. }) => known(Code::NotFound, "member not found"),
        RequestError::State(CommandError::Conflict { code, detail, .. }) => conflict(code, &detail),
        RequestError::TooManyOperations { .. }
        | RequestError::TooManyRangeOperations { .. }
        | RequestError::TooManyRangeComparisons { .. }
        | RequestError::TxnTooDeep { .. } => invalid("too many operations in txn request"),
        RequestError::PutTwice { .. } | RequestError::PutAndDeleted { .. } => invalid("duplicate key given in txn request"),
        RequestError::State(CommandError::FutureRevision { .. }) => known(Code::OutOfRange, "mvcc: required revision is a future revision"),
        RequestError::State(CommandError::Compacted { .. }) => known(Code::OutOfRange, "mvcc: required revision has been compacted"),
        RequestError::NotCapable(_) => known(Code::FailedPrecondition, "not capable"),
        RequestError::QueueFull | RequestError::TooManyLogins | RequestError::TooManyRecordings | RequestError::TooManyScans => {
            known(Code::ResourceExhausted, "too many requests")
        }
        RequestError::Shortage(shortage) if shortage.stops_writes() => known(Code::ResourceExhausted, "mvcc: database space exceeded"),
        // The text of etcd would suggest that all writes fail.
        RequestError::Shortage(shortage) => exhausted(&shortage.to_string()),
        RequestError::Unavailable(Unavailable::NoLeader | Unavailable::Timeout(_)) => known(Code::Unavailable, "request timed out"),
        RequestError::Unavailable(Unavailable::ShuttingDown) => stopped(),
        RequestError::Unavailable(Unavailable::NotReady(reason)) => known(Code::Unavailable, &reason),
        RequestError::Unavailable(Unavailable::Quarantined(_)) => known(Code::DataLoss, "corrupt cluster"),
        RequestError::State(CommandError::RangeTooLarge { keys, max }) => exhausted(&format!(
            "the range holds {keys} keys, and one request may delete {max} (limits.max_range_delete)"
        )),
        RequestError::State(CommandError::ResponseTooLarge { max }) => {
            exhausted(&format!("the gets of a transaction may answer {max} bytes"))
        }
        RequestError::State(CommandError::TooManyKeys { max }) => exhausted(&format!(
            "a transaction may look at {max} keys, and a key that is compared, sorted or filtered counts 10 times"
        )),
        RequestError::TooManyLeases { max } => exhausted(&format!(
            "this user has reached its limit of {max} leases (limits.max_leases_per_user, lower for users without permissions)"
        )),
        RequestError::TooManyWatchers { max } => exhausted(&format!("{max} watches are open already (limits.max_watchers)")),
        RequestError::State(CommandError::Auth(rejection)) => auth(&rejection),
        RequestError::State(
            CommandError::PreconditionFailed { .. }
            | CommandError::IdempotencyKeyReused
            | CommandError::IdempotencyTableFull
            | CommandError::AlreadyApplied
            | CommandError::Void,
        )
        | RequestError::IdempotencyFull(_)
        | RequestError::RevisionTooLarge { .. }
        | RequestError::Internal => Status::internal("etcdserver: an internal error; the member's log says more"),
    }
}

/// Creates the status for a limit that etcd does not have.
pub(super) fn exhausted(detail: &str) -> Status {
    known(Code::ResourceExhausted, detail)
}

/// Maps an error of a call whose credentials were accepted earlier, if a new login can resolve it. Clients resume a stream because of the
/// code, and repeat a unary call with a new token because of the message.
pub(super) fn outdated_credentials(rejection: &RequestError, began_without_auth: bool) -> Option<Status> {
    let RequestError::State(CommandError::Auth(error)) = rejection else {
        return None;
    };
    if *error == AuthError::WrongCredentials {
        return Some(known(Code::Unavailable, NO_TOKEN));
    }
    // A client gets no token while authentication is disabled, so the permissions of `anonymous` or its certificate prove nothing.
    if *error == AuthError::NoCredentials || began_without_auth {
        return Some(needs_login());
    }
    None
}

/// Ends a call that has no token because it began while authentication was disabled.
pub(super) fn needs_login() -> Status {
    known(Code::Unavailable, NO_USER)
}

const NO_USER: &str = "user name is empty";
const NO_TOKEN: &str = "invalid auth token";
const NO_RIGHT: &str = "permission denied";

/// Returns whether the message reports an invalid token or a missing permission, regardless of the code.
pub(super) fn is_permission_error(status: &Status) -> bool {
    let message = status.message.strip_prefix("etcdserver: ");
    message.is_some_and(|message| [NO_TOKEN, NO_RIGHT].contains(&message))
}

fn auth(rejection: &AuthError) -> Status {
    match rejection {
        AuthError::NoCredentials => invalid(NO_USER),
        AuthError::WrongCredentials => known(Code::Unauthenticated, NO_TOKEN),
        AuthError::Denied(_) | AuthError::NoCertificateUser => known(Code::PermissionDenied, NO_RIGHT),
        AuthError::NoSuchUser(_) => known(Code::FailedPrecondition, "user name not found"),
        AuthError::NoSuchRole(_) => known(Code::FailedPrecondition, "role name not found"),
        AuthError::NoSuchToken(_) | AuthError::Changed { .. } | AuthError::LastAdmin | AuthError::Invalid(_) => {
            invalid("invalid auth management")
        }
    }
}

fn conflict(code: ConflictCode, detail: &str) -> Status {
    let message = match code {
        ConflictCode::MemberExists => "Peer URLs already exists",
        ConflictCode::MemberIdUsed => "member ID already exist",
        ConflictCode::UnsafeChange => "re-configuration failed due to not enough started members",
        ConflictCode::NotALearner => "can only promote a learner member",
        ConflictCode::ChangeInProgress => detail,
    };
    known(Code::FailedPrecondition, message)
}
