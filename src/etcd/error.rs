//! Maps API errors to gRPC statuses. Clients compare codes and complete messages, so errors that etcd has must match etcd's text exactly.

use super::status::{Code, Status};

use crate::api::{AuthRefusal, CommandError, ConflictCode, Refusal, Refused, Unavailable};

/// Creates a status with etcd's message prefix.
pub(super) fn known(code: Code, message: &str) -> Status {
    Status::new(code, format!("etcdserver: {message}"))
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
pub(super) fn refused(refused: Refused) -> Status {
    of(refused.refusal)
}

/// Maps the error of a write. A write that found no leader was not applied and gets a different code than an unknown outcome.
pub(super) fn refused_change(refused: Refused) -> Status {
    if refused.refusal == Refusal::Unavailable(Unavailable::NoLeader) {
        return deadline_exceeded();
    }
    of(refused.refusal)
}

pub(super) fn of(refusal: Refusal) -> Status {
    match refusal {
        Refusal::Invalid(detail) => invalid(&detail),
        Refusal::EmptyKey => invalid("key is not provided"),
        Refusal::KeyTooLarge { .. } | Refusal::ValueTooLarge { .. } => invalid("request is too large"),
        // Returned by a put with `ignore_value` or `ignore_lease`.
        Refusal::State(CommandError::NotFound) => invalid("key not found"),
        Refusal::State(CommandError::LeaseNotFound { .. }) => known(Code::NotFound, "requested lease not found"),
        Refusal::State(CommandError::LeaseExists { .. }) => known(Code::FailedPrecondition, "lease already exists"),
        Refusal::State(CommandError::MemberNotFound { .. }) => known(Code::NotFound, "member not found"),
        Refusal::State(CommandError::Conflict { code, detail }) => conflict(code, &detail),
        Refusal::TooManyOperations { .. } | Refusal::TxnTooDeep { .. } => invalid("too many operations in txn request"),
        Refusal::PutTwice { .. } | Refusal::PutAndDeleted { .. } => invalid("duplicate key given in txn request"),
        Refusal::State(CommandError::FutureRevision { .. }) => known(Code::OutOfRange, "mvcc: required revision is a future revision"),
        Refusal::State(CommandError::Compacted { .. }) => known(Code::OutOfRange, "mvcc: required revision has been compacted"),
        Refusal::NotCapable(_) => known(Code::FailedPrecondition, "not capable"),
        Refusal::QueueFull | Refusal::TooManySignIns => known(Code::ResourceExhausted, "too many requests"),
        Refusal::QuotaExceeded(_) => known(Code::ResourceExhausted, "mvcc: database space exceeded"),
        Refusal::Unavailable(Unavailable::NoLeader | Unavailable::Timeout(_)) => known(Code::Unavailable, "request timed out"),
        Refusal::Unavailable(Unavailable::ShuttingDown) => stopped(),
        Refusal::Unavailable(Unavailable::NotReady(reason)) => known(Code::Unavailable, &reason),
        Refusal::Unavailable(Unavailable::Quarantined(_)) => known(Code::DataLoss, "corrupt cluster"),
        Refusal::State(CommandError::RangeTooLarge { keys, max }) => exhausted(&format!(
            "the range holds {keys} keys, and one request may delete {max} (limits.max_range_delete)"
        )),
        Refusal::State(CommandError::AnswerTooLarge { max }) => exhausted(&format!("the gets of a transaction may answer {max} bytes")),
        Refusal::State(CommandError::TooManyKeys { max }) => exhausted(&format!("a transaction may look at {max} keys")),
        Refusal::TooManyLeases { max } => exhausted(&format!(
            "this user has reached its limit of {max} leases (limits.max_leases_per_user, lower for users without permissions)"
        )),
        Refusal::TooManyWatchers { max } => exhausted(&format!("{max} watches are open already (limits.max_watchers)")),
        Refusal::State(CommandError::Auth(refusal)) => auth(&refusal),
        Refusal::State(
            CommandError::PreconditionFailed { .. }
            | CommandError::IdempotencyKeyReused
            | CommandError::IdempotencyTableFull
            | CommandError::AlreadyApplied
            | CommandError::Void,
        )
        | Refusal::Internal => Status::internal("etcdserver: an internal error; the member's log says more"),
    }
}

/// Creates the status for a limit that etcd does not have.
pub(super) fn exhausted(detail: &str) -> Status {
    known(Code::ResourceExhausted, detail)
}

const NO_TOKEN: &str = "invalid auth token";
const NO_RIGHT: &str = "permission denied";

/// Returns whether the message reports an invalid token or a missing permission, regardless of the code.
pub(super) fn is_for_rights(status: &Status) -> bool {
    let message = status.message.strip_prefix("etcdserver: ");
    message.is_some_and(|message| [NO_TOKEN, NO_RIGHT].contains(&message))
}

fn auth(refusal: &AuthRefusal) -> Status {
    match refusal {
        AuthRefusal::NoCredentials => invalid("user name is empty"),
        AuthRefusal::WrongCredentials => known(Code::Unauthenticated, NO_TOKEN),
        AuthRefusal::Denied(_) => known(Code::PermissionDenied, NO_RIGHT),
        AuthRefusal::NoSuchUser(_) => known(Code::FailedPrecondition, "user name not found"),
        AuthRefusal::NoSuchRole(_) => known(Code::FailedPrecondition, "role name not found"),
        AuthRefusal::NoSuchToken(_) | AuthRefusal::Changed { .. } | AuthRefusal::LastAdmin | AuthRefusal::Invalid(_) => {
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
