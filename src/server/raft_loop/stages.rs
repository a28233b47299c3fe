//! Latency breakdown of a request, for the slow request warning.

use std::time::{Duration, Instant};

use metcd_core::state::outcome::CommandResult;
use parking_lot::Mutex;

/// A command's result, sent from the apply thread to the caller.
#[derive(Debug)]
pub(crate) struct ProposalResult {
    pub(crate) outcome: CommandResult,
    pub(crate) times: ApplyTimes,
}

/// Timestamps of applying a command on this member.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ApplyTimes {
    /// The committed entry was queued for the apply thread.
    pub committed: Instant,
    /// The apply thread started the batch.
    pub begun: Instant,
    /// The batch was written to the store.
    pub applied: Instant,
}

/// Duration of each stage of a request. Stages that the request did not reach are zero.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct StageTimes {
    /// Receiving the request body from the client.
    pub receive: Duration,
    /// Waiting for quorum confirmation and for the read index to be applied.
    pub barrier: Duration,
    /// Waiting in the proposal queue.
    pub queue: Duration,
    /// From proposal to commit, including the network and the log syncs of a quorum.
    pub replicate: Duration,
    /// Waiting for the apply thread.
    pub apply_wait: Duration,
    /// Applying the batch and writing it to the store.
    pub apply: Duration,
    /// The request waited intentionally, as in a long poll.
    pub waited: bool,
    /// The client has chosen the deadline of the request, which is otherwise a default.
    pub has_client_deadline: bool,
    /// Replaces the default deadline after a wait for other requests.
    pub extended_deadline: Option<Instant>,
    /// The age of the local state at a serializable read, if it is known.
    pub data_age: Option<Duration>,
}

/// [`StageTimes`] shared by the layers that handle a request.
#[derive(Debug, Default)]
pub(crate) struct Stages(Mutex<StageTimes>);

impl Stages {
    /// Returns the recorded durations.
    pub(crate) fn times(&self) -> StageTimes {
        *self.0.lock()
    }

    /// Updates the recorded durations.
    pub(crate) fn note(&self, note: impl FnOnce(&mut StageTimes)) {
        note(&mut self.0.lock());
    }
}
