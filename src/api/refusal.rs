//! Request errors, and whether a failed write can still be applied.

use bytes::Bytes;

use super::txn::TxnList;
use crate::node::{Late, LeaderError, ProposeError, Unavailable};
use crate::state::StateError;
use crate::state::outcome::Refusal as CommandError;
use crate::state::reader::ReadError;

/// The cause of a failed request. Each API layer maps it to its own codes and messages. [`outcome`](Self::outcome) is common to all.
#[derive(Debug, Clone, PartialEq)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum Refusal {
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
    /// Transactions are nested deeper than `max`.
    TxnTooDeep { max: usize },
    /// A branch of a transaction puts a key twice.
    PutTwice { list: TxnList, key: Bytes },
    /// A branch of a transaction puts and deletes a key.
    PutAndDeleted { list: TxnList, key: Bytes },
    /// The proposal queue (`raft.proposal_queue`) is full.
    QueueFull,
    /// The queue of password checks is full.
    TooManySignIns,
    /// `limits.max_watchers` is reached.
    TooManyWatchers { max: usize },
    /// The user has reached its limit of leases.
    TooManyLeases { max: u64 },
    /// The request needs a higher feature level. Contains the remedy.
    NotCapable(String),
    /// The store or the disk is full.
    QuotaExceeded(String),
    /// A bug or a disk failure. The cause is logged, and not returned to the client.
    Internal,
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
            Refusal::State(CommandError::AlreadyApplied | CommandError::Void) => Outcome::Unknown,
            Refusal::State(_)
            | Refusal::Unavailable(
                Unavailable::NoLeader | Unavailable::ShuttingDown | Unavailable::NotReady(_) | Unavailable::Quarantined(_),
            )
            | Refusal::Invalid(_)
            | Refusal::EmptyKey
            | Refusal::KeyTooLarge { .. }
            | Refusal::ValueTooLarge { .. }
            | Refusal::TooManyOperations { .. }
            | Refusal::TxnTooDeep { .. }
            | Refusal::PutTwice { .. }
            | Refusal::PutAndDeleted { .. }
            | Refusal::QueueFull
            | Refusal::TooManySignIns
            | Refusal::TooManyWatchers { .. }
            | Refusal::TooManyLeases { .. }
            | Refusal::NotCapable(_)
            | Refusal::QuotaExceeded(_) => Outcome::NotApplied,
            Refusal::Unavailable(Unavailable::Timeout(Late::Command | Late::Result | Late::Leader | Late::Here)) | Refusal::Internal => {
                Outcome::Unknown
            }
            Refusal::Unavailable(Unavailable::Timeout(Late::Read | Late::Behind)) => Outcome::NotAMutation,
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
            ProposeError::Unavailable(cause) => Refusal::Unavailable(cause),
            ProposeError::Overloaded => Refusal::QueueFull,
            ProposeError::NotCapable(not_yet) => Refusal::NotCapable(not_yet.to_string()),
            ProposeError::Quota(detail) => Refusal::QuotaExceeded(detail),
        }
        .into()
    }
}

impl From<ReadError> for Refused {
    fn from(error: ReadError) -> Refused {
        match error {
            ReadError::Compacted { compacted_revision } => Refusal::State(CommandError::Compacted { compacted_revision }),
            ReadError::FutureRevision { current, .. } => Refusal::State(CommandError::FutureRevision { current }),
            ReadError::State(StateError::Replaced) => {
                Refusal::Unavailable(Unavailable::NotReady("this member is installing a snapshot".into()))
            }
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
            LeaderError::NoLeader => Refusal::Unavailable(Unavailable::NoLeader),
            LeaderError::Timeout => Refusal::Unavailable(Unavailable::Timeout(Late::Leader)),
            LeaderError::Conflict { code, detail } => Refusal::State(CommandError::Conflict { code, detail }),
            LeaderError::MemberNotFound { id } => Refusal::State(CommandError::MemberNotFound { id }),
            LeaderError::LeaseNotFound { id } => Refusal::State(CommandError::LeaseNotFound { id }),
            LeaderError::Invalid(detail) => Refusal::Invalid(detail),
            LeaderError::ShuttingDown => Refusal::Unavailable(Unavailable::ShuttingDown),
        }
        .into()
    }
}

impl From<Unavailable> for Refused {
    fn from(cause: Unavailable) -> Refused {
        Refusal::Unavailable(cause).into()
    }
}

impl From<CommandError> for Refused {
    fn from(error: CommandError) -> Refused {
        Refusal::from(error).into()
    }
}

/// Embeds an error of the state. `AlreadyApplied` and `Void` are internal to the log and never reach an API layer.
impl From<CommandError> for Refusal {
    fn from(error: CommandError) -> Refusal {
        if error == CommandError::AlreadyApplied {
            Refusal::Unavailable(Unavailable::Timeout(Late::Result))
        } else if error == CommandError::Void {
            tracing::error!("client command was discarded as void");
            Refusal::Internal
        } else {
            Refusal::State(error)
        }
    }
}
