//! Local failures of the state machine, and errors of reads.

use crate::kv_store::StoreError;

/// A local state machine failure. If it occurs during apply, the member stops.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    /// The engine failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A record or log entry cannot be decoded or is inconsistent with the state.
    #[error("state: {0}")]
    Corrupt(String),
    /// A snapshot replaced the state during a read. The read can be retried.
    #[error("state: replaced by a snapshot during the read")]
    Replaced,
    /// The caller of a read has stopped it.
    #[error("state: the read was stopped")]
    Stopped,
    /// An entry needs a newer feature level than this build has.
    #[error("state: entry {index} needs feature level {level}, this build has {own}: upgrade this member")]
    TooNew {
        /// Index of the entry.
        index: u64,
        /// The level it needs.
        level: u32,
        /// This build's level.
        own: u32,
    },
    /// The cluster, or the store, has a newer feature level than this build.
    #[error("the state has feature level {level}, but this build supports up to {own}: start the release that wrote it, or a newer one")]
    NewerState {
        /// The state's level.
        level: u32,
        /// This build's level.
        own: u32,
    },
    /// An entry has unknown fields, although its feature level is supported.
    #[error("state: entry {index} has unknown fields written by a newer release: upgrade this member")]
    UnknownFields {
        /// Index of the entry.
        index: u64,
    },
}

#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The revision is below the compacted one (410).
    #[error("history before revision {compacted_revision} is compacted")]
    Compacted {
        /// The oldest available revision.
        compacted_revision: u64,
    },
    /// The revision does not exist yet (400).
    #[error("revision {revision} is in the future: the current revision is {current}")]
    FutureRevision {
        /// The requested revision.
        revision: u64,
        /// The current revision.
        current: u64,
    },
    /// The values of one revision exceed the limit of a page of the history (400).
    #[error("revision {revision} has more than {max_value_bytes} bytes of values")]
    RevisionTooLarge { revision: u64, max_value_bytes: u64 },
    /// A local failure.
    #[error(transparent)]
    State(#[from] StateError),
}

impl From<StoreError> for ReadError {
    fn from(error: StoreError) -> ReadError {
        ReadError::State(error.into())
    }
}
