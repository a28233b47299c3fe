//! Request errors, and whether a failed write can still be applied.

use bytes::Bytes;

use super::txn::TxnList;
use crate::node::LeaderError;
use crate::node::{BarrierError, ProposeError};
use crate::state::StateError;
use crate::state::auth::AuthRefusal;
use crate::state::outcome::{self, ConflictCode};
use crate::state::reader::ReadError;

/// The cause of a failed request. Each API layer maps it to its own codes and messages. [`outcome`](Self::outcome) is common to all.
#[derive(Debug, Clone, PartialEq)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum Refusal {
    /// The request is invalid. Contains the message.
    Invalid(String),
    /// The key is empty.
    EmptyKey,
    /// The key exceeds [`super::MAX_KEY_BYTES`].
    KeyTooLarge { bytes: usize },
    /// The value exceeds `limits.max_value_bytes`.
    ValueTooLarge { max: u64 },
    /// The key does not exist.
    NotFound,
    /// A condition failed. `current` is the key's revision, or `None` if the key does not exist.
    PreconditionFailed { current: Option<u64> },
    /// The lease does not exist.
    LeaseNotFound { id: u64 },
    /// Authentication, authorization or a change of users, roles or tokens failed.
    Auth(AuthRefusal),
    /// The requested lease ID is in use.
    LeaseExists { id: u64 },
    /// The member does not exist.
    MemberNotFound { id: u64 },
    /// The membership change is not possible.
    Conflict { code: ConflictCode, detail: String },
    /// A range delete exceeds `limits.max_range_delete`.
    RangeTooLarge { keys: u64, max: u64 },
    /// A list of a transaction is longer than `limits.max_txn_ops`.
    TooManyOperations { list: TxnList, length: usize, max: usize },
    /// Transactions are nested deeper than `max`.
    TxnTooDeep { max: usize },
    /// A branch of a transaction puts a key twice.
    PutTwice { list: TxnList, key: Bytes },
    /// A branch of a transaction puts and deletes a key.
    PutAndDeleted { list: TxnList, key: Bytes },
    /// The response to a transaction would exceed `max` bytes.
    AnswerTooLarge { max: u64 },
    /// The ranges of a transaction contain more than `max` keys.
    TooManyKeys { max: u64 },
    /// The requested revision is in the future.
    FutureRevision { current: u64 },
    /// The requested revision is compacted.
    Compacted { compacted_revision: u64 },
    /// The idempotency key was used for a different request.
    IdempotencyKeyReused,
    /// The idempotency table is full.
    IdempotencyTableFull,
    /// The proposal queue (`raft.proposal_queue`) is full.
    QueueFull,
    /// The queue of password checks is full.
    TooManySignIns,
    /// `limits.max_watchers` is reached.
    TooManyWatchers { max: usize },
    /// The user has reached its limit of leases.
    TooManyLeases { max: u64 },
    /// No leader was found before the deadline. The request was not forwarded.
    NoLeader,
    /// The member is shutting down.
    ShuttingDown,
    /// The member is not ready. Contains the reason.
    NotReady(String),
    /// The request needs a higher feature level. Contains the remedy.
    NotCapable(String),
    /// The member's state differs from that of its peers.
    Quarantined(String),
    /// The store or the disk is full.
    QuotaExceeded(String),
    /// The deadline passed.
    Timeout(Late),
    /// A bug or a disk failure. The cause is logged, and not returned to the client.
    Internal,
}

/// The stage at which a request timed out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Late {
    /// A proposed command has no result yet.
    Command,
    /// A command was applied, and its result is no longer known.
    Result,
    /// The leader has not completed the request.
    Leader,
    /// The leader completed the change, but this member has not applied it yet.
    Here,
    /// A quorum did not confirm a read.
    Read,
    /// This member has not reached the minimum revision of a read.
    Behind,
}

/// The outcome of a failed write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The write will never be applied. A retry is safe.
    NotApplied,
    /// The write may have been applied, or may be applied later.
    Unknown,
    /// The error occurs only for reads.
    NotAMutation,
}

impl Refusal {
    /// Returns whether the failed write can still be applied.
    pub fn outcome(&self) -> Outcome {
        match self {
            Refusal::Invalid(_)
            | Refusal::EmptyKey
            | Refusal::KeyTooLarge { .. }
            | Refusal::ValueTooLarge { .. }
            | Refusal::NotFound
            | Refusal::PreconditionFailed { .. }
            | Refusal::LeaseNotFound { .. }
            | Refusal::Auth(_)
            | Refusal::LeaseExists { .. }
            | Refusal::MemberNotFound { .. }
            | Refusal::Conflict { .. }
            | Refusal::RangeTooLarge { .. }
            | Refusal::TooManyOperations { .. }
            | Refusal::TxnTooDeep { .. }
            | Refusal::PutTwice { .. }
            | Refusal::PutAndDeleted { .. }
            | Refusal::AnswerTooLarge { .. }
            | Refusal::TooManyKeys { .. }
            | Refusal::FutureRevision { .. }
            | Refusal::Compacted { .. }
            | Refusal::IdempotencyKeyReused
            | Refusal::IdempotencyTableFull
            | Refusal::QueueFull
            | Refusal::TooManySignIns
            | Refusal::TooManyWatchers { .. }
            | Refusal::TooManyLeases { .. }
            | Refusal::NoLeader
            | Refusal::ShuttingDown
            | Refusal::NotReady(_)
            | Refusal::NotCapable(_)
            | Refusal::Quarantined(_)
            | Refusal::QuotaExceeded(_) => Outcome::NotApplied,
            Refusal::Timeout(Late::Command | Late::Result | Late::Leader | Late::Here) | Refusal::Internal => Outcome::Unknown,
            Refusal::Timeout(Late::Read | Late::Behind) => Outcome::NotAMutation,
        }
    }
}

/// A request error with its response metadata.
#[derive(Debug, Clone, PartialEq)]
pub struct Refused {
    /// The cause.
    pub refusal: Refusal,
    /// The revision at which the request failed, if any.
    pub revision: Option<u64>,
    /// The error is that of an earlier request with the same idempotency key.
    pub replayed: bool,
}

impl From<Refusal> for Refused {
    fn from(refusal: Refusal) -> Refused {
        Refused {
            refusal,
            revision: None,
            replayed: false,
        }
    }
}

impl Refusal {
    /// Adds the revision at which the request failed.
    pub(super) fn at(self, revision: u64) -> Refused {
        Refused {
            revision: Some(revision),
            ..self.into()
        }
    }
}

impl From<ProposeError> for Refused {
    fn from(error: ProposeError) -> Refused {
        match error {
            ProposeError::NoLeader => Refusal::NoLeader,
            ProposeError::Timeout => Refusal::Timeout(Late::Command),
            ProposeError::Overloaded => Refusal::QueueFull,
            ProposeError::ShuttingDown => Refusal::ShuttingDown,
            ProposeError::Quarantined(reason) => Refusal::Quarantined(reason),
            ProposeError::NotReady(reason) => Refusal::NotReady(reason),
            ProposeError::NotCapable(not_yet) => Refusal::NotCapable(not_yet.to_string()),
            ProposeError::Quota(detail) => Refusal::QuotaExceeded(detail),
        }
        .into()
    }
}

impl From<BarrierError> for Refused {
    fn from(error: BarrierError) -> Refused {
        match error {
            BarrierError::NoLeader => Refusal::NoLeader,
            BarrierError::Timeout => Refusal::Timeout(Late::Read),
            BarrierError::ShuttingDown => Refusal::ShuttingDown,
            BarrierError::Quarantined(reason) => Refusal::Quarantined(reason),
            BarrierError::NotReady(reason) => Refusal::NotReady(reason),
        }
        .into()
    }
}

impl From<ReadError> for Refused {
    fn from(error: ReadError) -> Refused {
        match error {
            ReadError::Compacted { compacted_revision } => Refusal::Compacted { compacted_revision },
            ReadError::FutureRevision { current, .. } => Refusal::FutureRevision { current },
            ReadError::State(StateError::Replaced) => Refusal::NotReady("this member is installing a snapshot".into()),
            ReadError::State(cause) => {
                tracing::error!(%cause, "read failed");
                Refusal::Internal
            }
        }
        .into()
    }
}

impl From<LeaderError> for Refused {
    fn from(error: LeaderError) -> Refused {
        match error {
            LeaderError::NoLeader => Refusal::NoLeader,
            LeaderError::Timeout => Refusal::Timeout(Late::Leader),
            LeaderError::Conflict { code, detail } => Refusal::Conflict { code, detail },
            LeaderError::MemberNotFound { id } => Refusal::MemberNotFound { id },
            LeaderError::LeaseNotFound { id } => Refusal::LeaseNotFound { id },
            LeaderError::Invalid(detail) => Refusal::Invalid(detail),
            LeaderError::ShuttingDown => Refusal::ShuttingDown,
        }
        .into()
    }
}

/// Converts an error from apply.
impl From<outcome::Refusal> for Refusal {
    fn from(refusal: outcome::Refusal) -> Refusal {
        match refusal {
            outcome::Refusal::NotFound => Refusal::NotFound,
            outcome::Refusal::PreconditionFailed { current } => Refusal::PreconditionFailed { current },
            outcome::Refusal::LeaseNotFound { id } => Refusal::LeaseNotFound { id },
            outcome::Refusal::LeaseExists { id } => Refusal::LeaseExists { id },
            outcome::Refusal::RangeTooLarge { keys, max } => Refusal::RangeTooLarge { keys, max },
            outcome::Refusal::AnswerTooLarge { max } => Refusal::AnswerTooLarge { max },
            outcome::Refusal::TooManyKeys { max } => Refusal::TooManyKeys { max },
            outcome::Refusal::IdempotencyKeyReused => Refusal::IdempotencyKeyReused,
            outcome::Refusal::IdempotencyTableFull => Refusal::IdempotencyTableFull,
            outcome::Refusal::FutureRevision { current } => Refusal::FutureRevision { current },
            outcome::Refusal::Compacted { compacted_revision } => Refusal::Compacted { compacted_revision },
            outcome::Refusal::MemberNotFound { id } => Refusal::MemberNotFound { id },
            outcome::Refusal::Conflict { code, detail } => Refusal::Conflict { code, detail },
            outcome::Refusal::Auth(refusal) => Refusal::Auth(refusal),
            outcome::Refusal::AlreadyApplied => Refusal::Timeout(Late::Result),
            outcome::Refusal::Void => {
                tracing::error!("client command was discarded as void");
                Refusal::Internal
            }
        }
    }
}
