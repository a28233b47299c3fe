//! The contents of the Raft log and the results of applying it. These types do not depend on the state.

pub mod auth_command;
pub(super) mod auth_outcome;
pub mod command;
pub mod compression;
pub mod facts;
mod keys;
pub mod level;
pub mod needs;
pub mod outcome;
pub(crate) mod probe;
pub(super) mod record;
pub(super) mod run;

use raft::eraftpb::ConfState;

/// Identifies a proposal, so that its result can be delivered to the caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProposalId {
    /// ID of the proposing member.
    pub member: u64,
    /// Boot ID of that member.
    pub boot: u64,
    /// Sequence within the boot.
    pub seq: u64,
}

/// Log position of the state machine.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LogPosition {
    /// Index of the last applied entry.
    pub index: u64,
    /// Its term.
    pub term: u64,
    /// The configuration after it.
    pub conf_state: ConfState,
}
