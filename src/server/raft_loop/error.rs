//! Errors of proposals and read barriers.

use metcd_core::resources::Shortage;
use metcd_core::state::level::NotYet;

/// The reason why a member cannot serve a read or a write. A failed write can still be applied only after a timeout.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unavailable {
    /// No leader was found before the deadline. The request was not forwarded (`503 no_leader`).
    #[error("no leader was elected within the request's timeout")]
    NoLeader,
    /// The deadline passed at this stage (`504 timeout`).
    #[error("the request timed out")]
    Timeout(TimeoutCause),
    /// The member is stopping (`503 shutting_down`).
    #[error("the member is shutting down")]
    ShuttingDown,
    /// The member is joining, replaying its log or installing a snapshot (`503 not_ready`). Contains the reason.
    #[error("{0}")]
    NotReady(String),
    /// This member's state differs from the majority, or no majority agrees (`503 quarantined`).
    #[error("this member is quarantined: {0}")]
    Quarantined(String),
}

/// The stage at which a request timed out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimeoutCause {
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
    /// A scan of the keys is not complete.
    Scan,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ProposeError {
    /// The member cannot serve the command.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// The proposal queue is full (`429 overloaded`, `not_applied`).
    #[error("the proposal queue is full")]
    Overloaded,
    /// A member runs a release that does not support the command (`503 not_ready`, `not_applied`).
    #[error(transparent)]
    NotCapable(NotYet),
    /// The store, the disk or a prefix is full (`507 quota_exceeded`, `not_applied`).
    #[error("{0}")]
    Shortage(Shortage),
}

impl Unavailable {
    /// Returns the error of a member whose engine has failed a read. Clients retry it on another member.
    pub(crate) fn of_failed_read() -> Unavailable {
        Unavailable::NotReady(
            "this member cannot read its store, because of corruption or an I/O error: check its server log and its disk. A restart \
             rebuilds a sled store. Otherwise replace the member, or restore a backup if no member is intact"
                .into(),
        )
    }

    /// Returns the error for a data request to a witness.
    pub(crate) fn of_witness() -> Unavailable {
        Unavailable::NotReady("this member is a witness and serves no data: use another member".into())
    }
}
