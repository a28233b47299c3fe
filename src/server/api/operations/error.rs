//! Request errors, and whether a failed write can still be applied.

use bytes::Bytes;
use metcd_core::kv_store::StoreError;
use metcd_core::replica::LeaderError;
use metcd_core::resources::Shortage;
use metcd_core::state::StateError;
use metcd_core::state::outcome::{AuthError, CommandError};
use metcd_core::state::reader::{IdempotencyLimit, ReadError};

use crate::raft_loop::{ProposeError, TimeoutCause, Unavailable};

/// The lists of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TxnList {
    Compare,
    /// The operations that run if all comparisons are true.
    Then,
    /// The operations that run otherwise.
    Else,
}

/// The cause of a failed request. Each API layer maps it to its own codes and messages. [`outcome`](Self::outcome) is common to all.
#[derive(Debug, Clone, PartialEq)]
pub enum RequestError {
    /// The replicated state does not allow the request.
    State(CommandError),
    /// The member cannot serve the request now.
    Unavailable(Unavailable),
    /// The request is invalid. Contains the message.
    Invalid(String),
    /// The key is empty.
    EmptyKey,
    /// The key exceeds [`super::MAX_KEY_BYTES`].
    KeyTooLarge { bytes: usize },
    /// The value exceeds `limits.max_value_bytes`.
    ValueTooLarge { max: u64 },
    /// A list of a transaction is longer than `limits.max_txn_ops`.
    TooManyOperations { list: TxnList, length: usize, max: usize },
    /// A transaction that writes has more operations on ranges than `limits.max_txn_range_ops`.
    TooManyRangeOperations { count: usize, max: usize },
    /// More of its comparisons than that overlap or order values.
    TooManyRangeComparisons { count: usize, max: usize },
    /// The values of one revision exceed the limit of a page of the history.
    RevisionTooLarge { revision: u64, max_value_bytes: u64 },
    /// No further response can be stored for an idempotency key.
    IdempotencyFull(IdempotencyLimit),
    /// Transactions are nested deeper than `max`.
    TxnTooDeep { max: usize },
    /// A branch of a transaction puts a key twice.
    PutTwice { list: TxnList, key: Bytes },
    /// A branch of a transaction puts and deletes a key.
    PutAndDeleted { list: TxnList, key: Bytes },
    /// The proposal queue (`raft.proposal_queue`) is full.
    QueueFull,
    /// The queue of password checks is full.
    TooManyLogins,
    /// `limits.max_watchers` is reached.
    TooManyWatchers { max: usize },
    /// Too many requests measure the load at the same time.
    TooManyRecordings,
    /// A scan or a large transaction has waited for its turn until the deadline, or other bodies leave no memory for that of the request.
    TooManyScans,
    /// The user has reached its limit of leases.
    TooManyLeases { max: u64 },
    /// The request needs a higher feature level. Contains the remedy.
    NotCapable(String),
    /// The store, the disk, a prefix or the memory is full.
    Shortage(Shortage),
    /// A bug or a disk failure. The cause is logged, and not returned to the client.
    Internal,
}

/// The outcome of a failed write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The write will never be applied. A retry is safe.
    NotApplied,
    /// The write may have been applied, or may be applied later.
    Unknown,
    /// The error occurs only for reads.
    NotAMutation,
}

impl RequestError {
    /// Returns whether the request exceeds the free memory.
    pub(super) fn lacks_memory(&self) -> bool {
        matches!(self, RequestError::Shortage(shortage) if shortage.is_of_request())
    }

    /// Returns whether the store has failed a read, so that only another member can serve the request.
    pub(super) fn is_failed_read(&self) -> bool {
        matches!(self, RequestError::Unavailable(cause) if *cause == Unavailable::of_failed_read())
    }

    /// Returns the error of a member that cannot serve the request yet.
    pub(crate) fn not_ready(reason: impl Into<String>) -> RequestError {
        RequestError::Unavailable(Unavailable::NotReady(reason.into()))
    }

    pub(super) fn invalid(detail: &str) -> RequestError {
        RequestError::Invalid(detail.to_owned())
    }

    /// Adds the revision at which the request failed.
    pub(super) fn at(self, revision: u64) -> FailedRequest {
        FailedRequest {
            revision: Some(revision),
            ..self.into()
        }
    }

    /// Returns whether the failed write can still be applied.
    pub(crate) fn outcome(&self) -> Outcome {
        match self {
            RequestError::State(CommandError::AlreadyApplied | CommandError::Void) => Outcome::Unknown,
            RequestError::State(_)
            | RequestError::Unavailable(
                Unavailable::NoLeader | Unavailable::ShuttingDown | Unavailable::NotReady(_) | Unavailable::Quarantined(_),
            )
            | RequestError::Invalid(_)
            | RequestError::EmptyKey
            | RequestError::KeyTooLarge { .. }
            | RequestError::ValueTooLarge { .. }
            | RequestError::TooManyOperations { .. }
            | RequestError::TooManyRangeOperations { .. }
            | RequestError::TooManyRangeComparisons { .. }
            | RequestError::RevisionTooLarge { .. }
            | RequestError::IdempotencyFull(_)
            | RequestError::TxnTooDeep { .. }
            | RequestError::PutTwice { .. }
            | RequestError::PutAndDeleted { .. }
            | RequestError::QueueFull
            | RequestError::TooManyLogins
            | RequestError::TooManyWatchers { .. }
            | RequestError::TooManyLeases { .. }
            | RequestError::NotCapable(_)
            | RequestError::TooManyRecordings
            | RequestError::TooManyScans
            | RequestError::Shortage(_) => Outcome::NotApplied,
            RequestError::Unavailable(Unavailable::Timeout(
                TimeoutCause::Command | TimeoutCause::Result | TimeoutCause::Leader | TimeoutCause::Here,
            ))
            | RequestError::Internal => Outcome::Unknown,
            RequestError::Unavailable(Unavailable::Timeout(TimeoutCause::Read | TimeoutCause::Behind | TimeoutCause::Scan)) => {
                Outcome::NotAMutation
            }
        }
    }
}

/// A request error with its response metadata.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct FailedRequest {
    pub rejection: RequestError,
    /// The revision at which the request failed, if any.
    pub revision: Option<u64>,
    /// The error is that of an earlier request with the same idempotency key.
    pub replayed: bool,
}

impl FailedRequest {
    /// Names the result for which a read has lacked memory.
    pub(super) fn naming_shortage(mut self, shortage: Shortage) -> FailedRequest {
        if self.rejection.lacks_memory() {
            self.rejection = RequestError::Shortage(shortage);
        }
        self
    }

    /// Returns the cause if it concerns credentials, permissions, users, roles or tokens.
    pub(crate) fn auth_error(&self) -> Option<&AuthError> {
        let RequestError::State(CommandError::Auth(error)) = &self.rejection else {
            return None;
        };
        Some(error)
    }
}

impl From<RequestError> for FailedRequest {
    fn from(rejection: RequestError) -> FailedRequest {
        FailedRequest {
            rejection,
            revision: None,
            replayed: false,
        }
    }
}

impl From<ProposeError> for FailedRequest {
    fn from(error: ProposeError) -> FailedRequest {
        match error {
            ProposeError::Unavailable(cause) => RequestError::Unavailable(cause),
            ProposeError::Overloaded => RequestError::QueueFull,
            ProposeError::NotCapable(not_yet) => RequestError::NotCapable(not_yet.to_string()),
            ProposeError::Shortage(shortage) => RequestError::Shortage(shortage),
        }
        .into()
    }
}

impl From<ReadError> for FailedRequest {
    fn from(error: ReadError) -> FailedRequest {
        match error {
            ReadError::Compacted { compacted_revision } => RequestError::State(CommandError::Compacted { compacted_revision }),
            ReadError::FutureRevision { current, .. } => RequestError::State(CommandError::FutureRevision { current }),
            ReadError::RevisionTooLarge { revision, max_value_bytes } => RequestError::RevisionTooLarge { revision, max_value_bytes },
            ReadError::State(StateError::Stopped) => RequestError::Unavailable(Unavailable::Timeout(TimeoutCause::Scan)),
            ReadError::State(StateError::Replaced) => RequestError::not_ready("this member is installing a snapshot"),
            ReadError::State(StateError::Store(cause)) if cause.is_fault_of_disk() => {
                RequestError::Unavailable(Unavailable::of_failed_read())
            }
            ReadError::State(StateError::Store(StoreError::Io { source, .. })) if source.kind() == std::io::ErrorKind::OutOfMemory => {
                RequestError::Shortage(Shortage::List)
            }
            ReadError::State(cause) => {
                tracing::error!(%cause, "read failed");
                RequestError::Internal
            }
        }
        .into()
    }
}

impl From<LeaderError> for FailedRequest {
    fn from(error: LeaderError) -> FailedRequest {
        match error {
            LeaderError::NoLeader => RequestError::Unavailable(Unavailable::NoLeader),
            LeaderError::Timeout => RequestError::Unavailable(Unavailable::Timeout(TimeoutCause::Leader)),
            LeaderError::Conflict { code, detail, steps } => RequestError::State(CommandError::Conflict { code, detail, steps }),
            LeaderError::MemberNotFound { id } => RequestError::State(CommandError::MemberNotFound { id }),
            LeaderError::LeaseNotFound { id } => RequestError::State(CommandError::LeaseNotFound { id }),
            LeaderError::Invalid(detail) => RequestError::Invalid(detail),
            LeaderError::ShuttingDown => RequestError::Unavailable(Unavailable::ShuttingDown),
        }
        .into()
    }
}

impl From<Unavailable> for FailedRequest {
    fn from(cause: Unavailable) -> FailedRequest {
        RequestError::Unavailable(cause).into()
    }
}

impl From<CommandError> for FailedRequest {
    fn from(error: CommandError) -> FailedRequest {
        RequestError::from(error).into()
    }
}

/// Embeds an error of the state. `AlreadyApplied` and `Void` are internal to the log and never reach an API layer.
impl From<CommandError> for RequestError {
    fn from(error: CommandError) -> RequestError {
        if error == CommandError::AlreadyApplied {
            RequestError::Unavailable(Unavailable::Timeout(TimeoutCause::Result))
        } else if error == CommandError::Void {
            tracing::error!("client command was discarded as void");
            RequestError::Internal
        } else {
            RequestError::State(error)
        }
    }
}
