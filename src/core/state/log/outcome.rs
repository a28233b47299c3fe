//! Command results. They are determined at apply and equal on all members.
//!
//! The API layers receive these types unchanged. Types with protobuf tags are also stored (see `record`), so a new field needs a feature
//! level.

use bytes::Bytes;

pub use super::auth_outcome::{AuthDone, AuthError, Needed};
use crate::steps::Steps;

/// The result of one command.
#[derive(Debug, Clone, PartialEq)]
pub struct CommandResult {
    /// The revision of the write, or the current revision if nothing changed.
    pub revision: u64,
    /// The command was a duplicate (by `Idempotency-Key` or sequence number) and changed nothing.
    pub replayed: bool,
    /// The result or error.
    pub result: Result<Success, CommandError>,
}

/// Results by command.
#[derive(Debug, Clone, PartialEq)]
pub enum Success {
    /// The result of a put.
    Put(PutResult),
    /// The result of a single-key delete.
    Delete(DeleteResult),
    /// The result of a range delete. The revision increases only if keys were deleted.
    DeleteRange(DeleteRangeResult),
    /// The result of a transaction.
    Txn(TxnResult),
    /// A lease was granted.
    LeaseGrant(LeaseGrantResult),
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

/// The result of a put.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct PutResult {
    /// The key was new.
    #[prost(bool, tag = "1")]
    pub created: bool,
    /// The previous key-value, if requested.
    #[prost(message, optional, tag = "2")]
    pub prev: Option<KeyValue>,
    /// The attached lease, 0 = none.
    #[prost(uint64, tag = "3")]
    pub lease: u64,
}

/// The result of a single-key delete.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct DeleteResult {
    /// The previous key-value, if requested.
    #[prost(message, optional, tag = "1")]
    pub prev: Option<KeyValue>,
}

/// The result of a range delete. The revision increases only if keys were deleted.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct DeleteRangeResult {
    /// Number of keys deleted.
    #[prost(uint64, tag = "1")]
    pub deleted: u64,
    /// The deleted key-values, if requested.
    #[prost(message, repeated, tag = "2")]
    pub prev: Vec<KeyValue>,
}

/// The result of a transaction.
#[derive(Debug, Clone, PartialEq)]
pub struct TxnResult {
    /// All comparisons were true.
    pub succeeded: bool,
    /// One response per executed operation.
    pub responses: Vec<TxnResponse>,
}

/// The result of a lease grant.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct LeaseGrantResult {
    /// The lease ID.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The TTL in milliseconds.
    #[prost(uint64, tag = "2")]
    pub ttl_ms: u64,
}

/// Defines a method of [`Success`] for each variant that carries a result.
macro_rules! accessors {
    ($($name:ident -> $result:ty: $variant:pat => $value:ident;)*) => {$(
        /// Returns the result, or `self` if it belongs to another command.
        pub fn $name(self) -> Result<$result, Success> {
            if let $variant = self { Ok($value) } else { Err(self) }
        }
    )*};
}

impl Success {
    accessors! {
        into_put -> PutResult: Success::Put(result) => result;
        into_delete -> DeleteResult: Success::Delete(result) => result;
        into_delete_range -> DeleteRangeResult: Success::DeleteRange(result) => result;
        into_txn -> TxnResult: Success::Txn(result) => result;
        into_lease_grant -> LeaseGrantResult: Success::LeaseGrant(result) => result;
        into_lease_revoke -> u64: Success::LeaseRevoke { deleted } => deleted;
        into_compact -> u64: Success::Compact { compacted_revision } => compacted_revision;
        into_auth -> AuthDone: Success::Auth(result) => result;
    }

    /// Returns whether the result contains key-values, which may be large.
    pub(in crate::state) fn has_key_values(&self) -> bool {
        match self {
            Success::Put(PutResult { prev, .. }) | Success::Delete(DeleteResult { prev }) => prev.is_some(),
            Success::DeleteRange(DeleteRangeResult { prev, .. }) => !prev.is_empty(),
            Success::Txn(TxnResult { responses, .. }) => responses.iter().any(TxnResponse::has_key_values),
            Success::LeaseGrant(_) | Success::LeaseRevoke { .. } | Success::Compact { .. } | Success::Auth(_) | Success::Done => false,
        }
    }
}

/// Deterministic errors of a command. They are not failures of the member.
#[derive(Debug, Clone, PartialEq)]
pub enum CommandError {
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
    ResponseTooLarge {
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
        /// The parts of the message. A leader of 0.9.0 sends none.
        steps: Option<Box<Steps>>,
    },
    /// Authentication, authorization or a change of users, roles or tokens failed.
    Auth(AuthError),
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
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct KeyValue {
    /// Key bytes.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// Value bytes. Empty with `keys_only`.
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
    /// Revision that created the key.
    #[prost(uint64, tag = "3")]
    pub create_revision: u64,
    /// Revision of this value.
    #[prost(uint64, tag = "4")]
    pub mod_revision: u64,
    /// Number of writes since it was created, from 1.
    #[prost(uint64, tag = "5")]
    pub version: u64,
    /// Attached lease, 0 = none.
    #[prost(uint64, tag = "6")]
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

impl From<AuthError> for CommandError {
    fn from(rejection: AuthError) -> CommandError {
        CommandError::Auth(rejection)
    }
}
