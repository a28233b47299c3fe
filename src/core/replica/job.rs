//! Jobs that a [`Replica`](super::Replica) emits.

use raft::eraftpb::{Entry, Message};

use super::{AuthBarrier, LeaderError, LeaderReply, LeaderRequest};
use crate::consensus::log::FetchRequest;
use crate::consensus::{LogIndex, Persist};
use crate::replica::AdvertisedInfo;
use crate::state::SnapshotView;
use crate::wal::LogStart;

/// An action for the runtime. `F` is the runtime's handle to a received snapshot file.
pub enum Job<F> {
    /// Sends messages. Raft retransmits lost messages.
    Send(Vec<Message>),
    /// Streams a snapshot to a peer and reports the result.
    SendSnapshot {
        /// Raft's message, without data.
        message: Message,
        /// The state to send.
        view: Box<SnapshotView>,
    },
    /// A job for the log queue.
    Log(LogJob),
    /// Delays new requests until the state has passed an authentication change. Precedes the job that appends the change.
    SetAuthBarrier(AuthBarrier),
    /// A job for the state machine queue.
    Apply(ApplyJob<F>),
    /// A job for the checkpoint queue, which runs concurrently with the other queues.
    Checkpoint(CheckpointJob<F>),
    /// Allows a batch of reads to be served once the index is applied.
    ConfirmRead {
        /// Token from [`Event::Read`](super::Event::Read).
        token: u64,
        index: LogIndex,
    },
    /// Reports the sequence numbers of expired local proposals.
    Expire(Vec<u64>),
    /// Relays a request to a peer, which executes it if it is the leader.
    Relay {
        /// Request ID, returned with the result.
        ticket: u64,
        /// Attempt number, returned with the result.
        attempt: u32,
        /// ID of the peer.
        to: u64,
        request: LeaderRequest,
        /// Timeout of the request.
        within_ms: u64,
    },
    /// Checks this member's membership with its peers, which reject a removed member.
    AskWhetherMember,
    /// Returns the result of a leader request.
    Answer {
        /// ID of the request.
        ticket: u64,
        result: Result<LeaderReply, LeaderError>,
    },
    /// Records on disk the name and URLs that this member has advertised.
    NoteAdvertised(AdvertisedInfo),
    Stop(Fatal),
}

/// Work for the log.
pub enum LogJob {
    /// Makes a batch durable and reports completion. A batch with a snapshot resets the log.
    Persist(Persist),
    /// Removes old entries.
    Compact(LogStart),
    /// Reads entries from the log.
    Fetch(FetchRequest),
}

/// Work for the state machine.
pub enum ApplyJob<F> {
    /// Applies committed entries.
    Entries(Vec<Entry>),
    /// Requests a view of the state.
    View {
        /// Returned in [`Event::View`](super::Event::View).
        for_checkpoint: bool,
    },
    /// Replaces the state with a received snapshot.
    Install {
        /// Verified file.
        file: F,
        /// Log position of the snapshot.
        start: LogStart,
    },
}

/// Work on checkpoints and snapshot files.
pub enum CheckpointJob<F> {
    /// Makes the view durable: syncs a crash-safe store, or writes a snapshot file for other stores.
    Make(Box<SnapshotView>),
    /// Removes the snapshot files before this index.
    RemoveOlder(u64),
    /// Removes an unused received file.
    Remove(F),
}

/// A fatal error. The member stops serving and the process exits.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct Fatal {
    /// Error message. The server adds the remedy for the verdicts `Removed` and `Outdated`.
    pub reason: String,
    /// Consequence for the data directory.
    pub verdict: Verdict,
}

/// Whether a member can restart from its data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The member can restart. The failure may be transient.
    Startable,
    /// The member was removed from the cluster.
    Removed,
    /// The directory lacks acknowledged data, so the member must not vote again (rule 9).
    Outdated,
}

impl Fatal {
    /// Creates an error after which the member can restart.
    pub fn new(reason: impl ToString) -> Fatal {
        Fatal {
            reason: reason.to_string(),
            verdict: Verdict::Startable,
        }
    }

    /// Creates the error for a data directory that lacks acknowledged data.
    pub(crate) fn outdated(reason: &str) -> Fatal {
        Fatal {
            reason: reason.to_owned(),
            verdict: Verdict::Outdated,
        }
    }

    /// Creates the error for a data directory that predates the last boot of its member known to the cluster (rule 9).
    pub fn older_copy() -> Fatal {
        Fatal::outdated(
            "the data directory is an older copy: the cluster has seen a later start of this member and relies on the entries \
             acknowledged then",
        )
    }

    /// Creates the error for a member that was removed from the cluster. The server puts the member in front of the reason.
    pub(crate) fn removed() -> Fatal {
        Fatal {
            reason: "was removed from the cluster and is stopping".to_owned(),
            verdict: Verdict::Removed,
        }
    }
}
