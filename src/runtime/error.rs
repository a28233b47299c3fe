//! Errors of proposals and read barriers.

use crate::state::level::NotYet;

/// A failed proposal. Each variant documents whether the outcome is `not_applied` or `unknown`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The deadline passed before the command was proposed, and it never will be (`503 no_leader`, `not_applied`).
    #[error("no leader was elected within the request's timeout")]
    NoLeader,
    /// The deadline passed after the command was proposed, so it can still be applied (`504 timeout`, `unknown`).
    #[error("the request timed out after the command was proposed, its outcome is unknown")]
    Timeout,
    /// The proposal queue is full (`429 overloaded`, `not_applied`).
    #[error("the proposal queue is full")]
    Overloaded,
    /// The member is stopping and did not propose the command (`503 shutting_down`, `not_applied`).
    #[error("the member is shutting down")]
    ShuttingDown,
    /// This member's state differs from the majority, or no majority agrees (`503 quarantined`, `not_applied`).
    #[error("this member is quarantined: {0}")]
    Quarantined(String),
    /// This member is not in its cluster's configuration yet (`503 not_ready`, `not_applied`).
    #[error("{0}")]
    NotReady(String),
    /// A member runs a release that does not support the command (`503 not_ready`, `not_applied`).
    #[error(transparent)]
    NotCapable(NotYet),
    /// The store is over `limits.max_store_bytes`, or the disk is nearly full (`507 quota_exceeded`, `not_applied`).
    #[error("{0}")]
    Quota(String),
}

/// Why a linearizable read cannot be served.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BarrierError {
    /// No quorum confirmed within the deadline, and no leader is known (`503 no_leader`).
    #[error("no leader was elected within the request's timeout")]
    NoLeader,
    /// A leader is known, but quorum confirmation or the local apply was too slow (`504 timeout`).
    #[error("the read was not confirmed by a quorum within the request's timeout")]
    Timeout,
    /// The member is stopping (`503 shutting_down`).
    #[error("the member is shutting down")]
    ShuttingDown,
    /// Joining, replaying or installing a snapshot (`503 not_ready`).
    #[error("{0}")]
    NotReady(String),
    /// See [`ProposeError::Quarantined`].
    #[error("this member is quarantined: {0}")]
    Quarantined(String),
}
