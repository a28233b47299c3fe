//! The human-readable `detail` of each error, with the remedy for HTTP clients.

use super::error::Problem;
use crate::api::{
    AuthError, CommandError, IdempotencyLimit, KeyAccess, MAX_KEY_BYTES, Needed, RequestError, TimeoutCause, TxnList, Unavailable,
};

/// Returns the message for a problem.
pub(super) fn of(problem: &Problem) -> String {
    match problem {
        Problem::Refused(rejection) => of_rejection(rejection),
        Problem::InvalidRequest(detail)
        | Problem::InvalidJson(detail)
        | Problem::InvalidKey(detail)
        | Problem::CrossOrigin(detail)
        | Problem::UnknownHost(detail)
        | Problem::MethodNotAllowed { detail, .. }
        | Problem::ReservedKey { detail, .. } => detail.clone(),
        Problem::UnknownParameter { name, hint } => format!("unknown parameter `{name}`{hint}"),
        Problem::NoScheme => "the `Authorization` header needs a scheme and credentials: `Authorization: Bearer TOKEN`".to_owned(),
        Problem::UnknownRoute(None) => "unknown route; `/openapi.json` describes the API".to_owned(),
        Problem::UnknownRoute(Some(meant)) => format!("unknown route; did you mean `{meant}`?"),
        Problem::MetricsOnly => "this listener serves only `/metrics`, `/health`, `/livez` and `/readyz`: use the client port".to_owned(),
        Problem::NoSuchQuota => "quota not found: the prefix and the scope (total or per child) must match a listed quota".to_owned(),
        Problem::NoElectedLeader => "the election has no leader".to_owned(),
        Problem::LockHeld(held) => format!(
            "the lock or leadership is held by `{}` with the fencing token {}: use `?wait=30s` to wait for it, or a longer time",
            shown(if held.holder.value.is_empty() {
                &held.holder.key
            } else {
                &held.holder.value
            }),
            held.holder.create_revision
        ),
        Problem::LockLost => {
            "this client does not hold the lock or leadership: it has expired or was released, or the name or the fencing token is \
             wrong. Stop the work that it protects, and acquire it again"
                .to_owned()
        }
        Problem::WaitInterrupted(cause) => format!(
            "the wait was interrupted. To keep the place in the queue, retry on any member with the same `lease` or `Idempotency-Key`. \
             Cause: {}",
            of_rejection(&RequestError::Unavailable(cause.clone()))
        ),
        Problem::RequestTimeout => "timed out reading the request body".to_owned(),
        Problem::WeakTag { current, tag } => format!(
            "precondition failed: the key is at revision {current}. `{tag}` is a weak tag and never matches `If-Match`. \
             Compressing proxies create weak tags. Send the tag without `W/`"
        ),
        Problem::RequestTooLarge { max } => format!("the body is larger than {max} bytes (`limits.max_request_bytes`)"),
        Problem::UriTooLong { bytes, max } => format!("the request target has {bytes} bytes, at most {max} are allowed"),
        Problem::HeadersTooLarge { max } => format!("the header fields have more than {max} bytes"),
    }
}

fn of_rejection(rejection: &RequestError) -> String {
    match rejection {
        RequestError::Invalid(detail)
        | RequestError::State(CommandError::Conflict { detail, .. })
        | RequestError::Unavailable(Unavailable::NotReady(detail))
        | RequestError::NotCapable(detail) => detail.clone(),
        RequestError::Shortage(shortage) => shortage.to_string(),
        RequestError::Unavailable(Unavailable::Quarantined(reason)) => format!("this member is quarantined: {reason}"),
        RequestError::EmptyKey => "the key is empty; to list keys, use `/v1/kv?prefix=` without `/` before the `?`".to_owned(),
        RequestError::KeyTooLarge { bytes } => format!("the key has {bytes} bytes, at most {MAX_KEY_BYTES} are allowed"),
        RequestError::ValueTooLarge { max } => format!("the value is larger than {max} bytes (`limits.max_value_bytes`)"),
        RequestError::State(CommandError::NotFound) => "key not found".to_owned(),
        RequestError::State(CommandError::PreconditionFailed { current: Some(current) }) => {
            format!("precondition failed: the key is at revision {current}")
        }
        RequestError::State(CommandError::PreconditionFailed { current: None }) => "precondition failed: the key does not exist".to_owned(),
        RequestError::State(CommandError::LeaseNotFound { id }) => {
            format!("lease {id} not found: it has expired, was revoked or is not accessible. Grant a new lease with `POST /v1/leases`")
        }
        RequestError::State(CommandError::LeaseExists { id }) => format!("lease {id} already exists"),
        RequestError::State(CommandError::Auth(rejection)) => of_users(rejection),
        RequestError::State(CommandError::MemberNotFound { id }) => format!("member {id} not found"),
        RequestError::State(CommandError::RangeTooLarge { keys, max }) => {
            format!("the range contains {keys} keys, but one request can delete at most {max} (`limits.max_range_delete`)")
        }
        RequestError::TooManyOperations { list, length, max } => {
            format!("`{}` has {length} elements, at most {max} are allowed", name(*list))
        }
        RequestError::TooManyRangeOperations { count, max } => format!(
            "the transaction writes and has {count} operations on ranges, at most {max} are allowed (`limits.max_txn_range_ops`): split \
             it, or send its gets in a transaction without writes"
        ),
        RequestError::TooManyRangeComparisons { count, max } => format!(
            "the transaction writes and has {count} comparisons that overlap in their ranges or order values, at most {max} are allowed \
             (`limits.max_txn_range_ops`): split it"
        ),
        RequestError::RevisionTooLarge { revision, max_value_bytes } => format!(
            "the values of revision {revision} exceed {max_value_bytes} bytes in this range: omit the values, select a smaller range, or \
             continue before that revision"
        ),
        RequestError::TxnTooDeep { max } => format!("transactions can be nested at most {max} levels deep"),
        RequestError::PutTwice { list, key } => format!("`{}` puts the key `{}` twice", name(*list), shown(key)),
        RequestError::PutAndDeleted { list, key } => format!("`{}` puts and deletes the key `{}`", name(*list), shown(key)),
        RequestError::State(CommandError::ResponseTooLarge { max }) => {
            format!("the response would exceed {max} bytes: use a lower `limit` or `keys_only`, or list the keys with GET /v1/kv")
        }
        RequestError::State(CommandError::TooManyKeys { max }) => {
            format!(
                "the ranges of this transaction contain more than {max} keys, where a key that is compared, sorted or filtered \
                 counts 10 times: use narrower ranges, or GET /v1/kv"
            )
        }
        RequestError::State(CommandError::FutureRevision { current }) => {
            format!("the requested revision is in the future: the current revision is {current}")
        }
        RequestError::State(CommandError::Compacted { compacted_revision }) => format!(
            "history before revision {compacted_revision} is compacted. Read at {compacted_revision} or later. To resume a watch, \
             read the keys again and watch from {} or later",
            compacted_revision.saturating_add(1)
        ),
        RequestError::State(CommandError::IdempotencyKeyReused) => {
            "this `Idempotency-Key` was already used for a different request, or its session has sent a later write: use a new key for \
             each request"
                .to_owned()
        }
        RequestError::IdempotencyFull(IdempotencyLimit::Records(max)) => {
            format!("too many idempotency keys are stored, the limit is {max} (`idempotency.max_entries`): retry later")
        }
        RequestError::IdempotencyFull(IdempotencyLimit::Bytes(max)) => format!(
            "the stored responses of writes with idempotency keys have reached {} MiB: retry after `idempotency.retain`, and send large \
             gets in a transaction without writes",
            max >> 20
        ),
        RequestError::IdempotencyFull(IdempotencyLimit::Share) => {
            "too many idempotency keys are stored for this user, whose share of `idempotency.max_entries` is small: retry later".to_owned()
        }
        RequestError::QueueFull => "the proposal queue is full (`raft.proposal_queue`): retry later".to_owned(),
        RequestError::TooManyLogins => "too many password checks are pending: retry later, or authenticate with a token".to_owned(),
        RequestError::TooManyScans => {
            "too many lists or large requests are in progress: retry later. A list waits until its `timeout`".to_owned()
        }
        RequestError::TooManyRecordings => "too many requests measure the load of this member: retry later".to_owned(),
        RequestError::TooManyLeases { max } => format!(
            "this user has reached its limit of {max} leases (`limits.max_leases_per_user`, lower for users without permissions): \
             revoke unused leases"
        ),
        RequestError::TooManyWatchers { max } => {
            format!("this member has reached its limit of {max} watches and long polls (`limits.max_watchers`)")
        }
        RequestError::Unavailable(Unavailable::NoLeader) => {
            "no leader accepted the request before the timeout. If `GET /status` shows a `leader`, increase `?timeout=`. Otherwise \
         check that a majority of the members is running. Reads with `?consistency=serializable` need no leader"
                .to_owned()
        }
        RequestError::Unavailable(Unavailable::ShuttingDown) => "this member is shutting down".to_owned(),
        RequestError::Unavailable(Unavailable::Timeout(late)) => of_late(*late).to_owned(),
        RequestError::State(CommandError::AlreadyApplied | CommandError::Void | CommandError::IdempotencyTableFull)
        | RequestError::Internal => "internal error: see the server log for the cause".to_owned(),
    }
}

fn of_users(rejection: &AuthError) -> String {
    match rejection {
        AuthError::NoCredentials => {
            "authentication is required: use `curl -u NAME` with a password or token, or send `Authorization: Bearer TOKEN` \
         (`METCD_TOKEN` for `metcd`)"
                .to_owned()
        }
        AuthError::WrongCredentials => {
            "the token or password is not valid: it is incorrect, expired or revoked, or belongs to another user".to_owned()
        }
        AuthError::NoCertificateUser => {
            "the common name of the client certificate is not a user with certificate authentication: an administrator can run `metcd \
             user add NAME --certificate` or `metcd user certificate NAME`"
                .to_owned()
        }
        AuthError::Denied(needed) => format!("permission denied: the request requires {}", of_needed(needed)),
        AuthError::NoSuchUser(name) => format!("user `{}` not found", shown(name.as_bytes())),
        AuthError::NoSuchRole(name) => format!("role `{}` not found", shown(name.as_bytes())),
        AuthError::NoSuchToken(id) => format!("token {id} not found"),
        AuthError::Changed { current: Some(current) } => format!("precondition failed: the last change was at auth revision {current}"),
        AuthError::Changed { current: None } => "precondition failed: the user or role does not exist".to_owned(),
        AuthError::LastAdmin => {
            "at least one user must have the role `root` and a password or a token without expiry: create one first (`POST \
             /v1/auth/tokens`)"
                .to_owned()
        }
        AuthError::Invalid(detail) => (*detail).to_owned(),
    }
}

/// Describes a missing permission. Reveals only keys that the request contained.
fn of_needed(needed: &Needed) -> String {
    let (access, span) = match needed {
        Needed::Role(role) => return format!("the role `{}`", role.name()),
        Needed::Owner => return "the role `root` or ownership of the resource".to_owned(),
        Needed::Keys(access, span) => (access, span),
    };
    let access = match access {
        KeyAccess::Read => "read",
        KeyAccess::Write => "write",
        KeyAccess::ReadWrite => "readwrite",
    };
    if span.is_single() {
        return format!("`{access}` on the key `{}`", shown(&span.start));
    }
    if span.is_prefix() {
        return match &span.start[..] {
            b"" => format!("`{access}` on all keys"),
            prefix => format!("`{access}` on the prefix `{}`", shown(prefix)),
        };
    }
    let end = span
        .end
        .as_ref()
        .map_or_else(|| "the last key".to_owned(), |end| format!("`{}`", shown(end)));
    format!("`{access}` on the keys from `{}` to {end}", shown(&span.start))
}

/// Returns the field name in the request body.
fn name(list: TxnList) -> &'static str {
    match list {
        TxnList::Compare => "compare",
        TxnList::Then => "then",
        TxnList::Else => "else",
    }
}

/// Truncates a key for use in a message.
fn shown(key: &[u8]) -> String {
    String::from_utf8_lossy(key).chars().take(64).collect()
}

fn of_late(late: TimeoutCause) -> &'static str {
    match late {
        TimeoutCause::Command => "the request timed out after it was proposed and may still be applied",
        TimeoutCause::Scan => "the member did not finish counting the keys before the timeout: increase `?timeout=`",
        TimeoutCause::Result => "the request was applied, but its result is no longer available",
        TimeoutCause::Leader => "the request timed out and may still be applied",
        TimeoutCause::Here => "the change is committed, but this member did not apply it before the timeout",
        TimeoutCause::Read => "a quorum did not confirm the read before the timeout",
        TimeoutCause::Behind => {
            "this member did not reach `min_revision` or the revision of the previous page before the timeout: check that the \
             revision exists (`revision` in `GET /status`)"
        }
    }
}
