//! Command results. They are determined at apply and equal on all members.

use bytes::Bytes;

pub use super::auth_outcome::{AuthDone, AuthRefusal, Needed};

/// The result of one command.
#[derive(Debug, Clone, PartialEq)]
pub struct Outcome {
    /// The revision of the write, or the current revision if nothing changed.
    pub revision: u64,
    /// The command was a duplicate (by `Idempotency-Key` or sequence number) and changed nothing.
    pub replayed: bool,
    /// The result or error.
    pub result: Result<Success, Refusal>,
}

/// Results by command.
#[derive(Debug, Clone, PartialEq)]
pub enum Success {
    /// The result of a put.
    Put {
        /// The key was new.
        created: bool,
        /// The previous key-value, if requested.
        prev: Option<KeyValue>,
        /// The attached lease, 0 = none.
        lease: u64,
    },
    /// The result of a single-key delete.
    Delete {
        /// The previous key-value, if requested.
        prev: Option<KeyValue>,
    },
    /// The result of a range delete. The revision increases only if keys were deleted.
    DeleteRange {
        /// Number of keys deleted.
        deleted: u64,
        /// The deleted key-values, if requested.
        prev: Vec<KeyValue>,
    },
    /// The result of a transaction.
    Txn {
        /// All comparisons were true.
        succeeded: bool,
        /// One response per executed operation.
        responses: Vec<TxnResponse>,
    },
    /// A lease was granted.
    LeaseGrant {
        /// The lease ID.
        id: u64,
        /// The TTL in milliseconds.
        ttl_ms: u64,
    },
    /// A lease and its keys were deleted.
    LeaseRevoke {
        /// Number of keys deleted.
        deleted: u64,
    },
    /// History was compacted.
    Compact {
        /// The new compacted revision.
        compacted_revision: u64,
    },
    /// A change of users, roles or tokens.
    Auth(AuthDone),
    /// Success without a value.
    Done,
}

impl Success {
    /// Returns whether the result contains key-values, which may be large.
    pub(in crate::state) fn has_key_values(&self) -> bool {
        match self {
            Success::Put { prev, .. } | Success::Delete { prev } => prev.is_some(),
            Success::DeleteRange { prev, .. } => !prev.is_empty(),
            Success::Txn { responses, .. } => responses.iter().any(TxnResponse::has_key_values),
            Success::LeaseGrant { .. } | Success::LeaseRevoke { .. } | Success::Compact { .. } | Success::Auth(_) | Success::Done => false,
        }
    }
}

/// Deterministic errors of a command. They are not failures of the member.
#[derive(Debug, Clone, PartialEq)]
pub enum Refusal {
    /// The key does not exist (404).
    NotFound,
    /// A condition failed (412).
    PreconditionFailed {
        /// The key's mod_revision if it exists.
        current: Option<u64>,
    },
    /// The lease does not exist (404).
    LeaseNotFound {
        /// The requested lease.
        id: u64,
    },
    /// The requested lease ID is in use.
    LeaseExists {
        /// The requested lease.
        id: u64,
    },
    /// A range delete of more keys than allowed (400).
    RangeTooLarge {
        /// Keys in the range.
        keys: u64,
        /// Keys allowed.
        max: u64,
    },
    /// The response would exceed its size limit (400).
    AnswerTooLarge {
        /// Bytes allowed.
        max: u64,
    },
    /// A transaction would visit too many keys (400).
    TooManyKeys {
        /// Keys allowed.
        max: u64,
    },
    /// The `Idempotency-Key` was used for a different request (422).
    IdempotencyKeyReused,
    /// The table of idempotency records is full (429).
    IdempotencyTableFull,
    /// Compaction beyond the current revision (400).
    FutureRevision {
        /// The current revision.
        current: u64,
    },
    /// Already compacted (410).
    Compacted {
        /// The compacted revision.
        compacted_revision: u64,
    },
    /// No such member (404).
    MemberNotFound {
        /// The requested member.
        id: u64,
    },
    /// The membership change is not possible (409).
    Conflict {
        /// The problem code.
        code: ConflictCode,
        /// The error message.
        detail: String,
    },
    /// Authentication, authorization or a change of users, roles or tokens failed.
    Auth(AuthRefusal),
    /// The command was decided by the leader of another term. Never returned to clients.
    Void,
    /// The sequence number was already applied and its result is no longer stored. The outcome is unknown to the caller (504).
    AlreadyApplied,
}

/// The problem codes of membership conflicts (409).
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ConflictCode {
    /// The ID exists with another address.
    MemberExists,
    /// The ID belongs to a removed member.
    MemberIdUsed,
    /// Another change is in progress.
    ChangeInProgress,
    /// The change would cause quorum loss.
    UnsafeChange,
    /// The member to promote is not a learner.
    NotALearner,
}

/// One key-value with its metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyValue {
    /// Key bytes.
    pub key: Bytes,
    /// Value bytes. Empty with `keys_only`.
    pub value: Bytes,
    /// Revision that created the key.
    pub create_revision: u64,
    /// Revision of this value.
    pub mod_revision: u64,
    /// Number of writes since it was created, from 1.
    pub version: u64,
    /// Attached lease, 0 = none.
    pub lease: u64,
}

/// The response of one operation of a txn.
#[derive(Debug, Clone, PartialEq)]
pub enum TxnResponse {
    /// The result of a put.
    Put {
        /// The key was new.
        created: bool,
        /// The previous key-value, if requested.
        prev: Option<KeyValue>,
    },
    /// The result of a get.
    Get {
        /// The key-values, in the requested order.
        kvs: Vec<KeyValue>,
        /// Number of keys in the whole range.
        count: u64,
        /// The limit truncated the result.
        more: bool,
    },
    /// The result of a delete.
    Delete {
        /// Number of keys deleted.
        deleted: u64,
        /// The deleted key-values, if requested.
        prev: Vec<KeyValue>,
    },
    /// The result of a nested transaction.
    Txn {
        /// All comparisons were true.
        succeeded: bool,
        /// One response per executed operation.
        responses: Vec<TxnResponse>,
    },
}

impl TxnResponse {
    fn has_key_values(&self) -> bool {
        match self {
            TxnResponse::Put { prev, .. } => prev.is_some(),
            TxnResponse::Get { kvs, .. } => !kvs.is_empty(),
            TxnResponse::Delete { prev, .. } => !prev.is_empty(),
            TxnResponse::Txn { responses, .. } => responses.iter().any(TxnResponse::has_key_values),
        }
    }

    /// Returns whether the operation changed a key.
    pub fn has_changed(&self) -> bool {
        match self {
            TxnResponse::Put { .. } => true,
            TxnResponse::Get { .. } => false,
            TxnResponse::Delete { deleted, .. } => *deleted > 0,
            TxnResponse::Txn { responses, .. } => responses.iter().any(TxnResponse::has_changed),
        }
    }
}

impl From<AuthRefusal> for Refusal {
    fn from(refusal: AuthRefusal) -> Refusal {
        Refusal::Auth(refusal)
    }
}
