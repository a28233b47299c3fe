//! Events for the replica task.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::SyncSender;

use metcd_core::consensus::proposals::Proposal;
use metcd_core::replica::admission::Peer;
use metcd_core::replica::{self, LeaderError, LeaderReply, LeaderRequest};
use metcd_core::state::SnapshotView;
use raft::eraftpb::{ConfChangeV2, ConfState, Message};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::stages::ProposalResult;

/// Channel for the result of a proposal.
pub(crate) struct Reply(pub(crate) oneshot::Sender<ProposalResult>);

/// An input of the replica task other than a timer.
pub(crate) enum Event {
    Propose {
        /// The command.
        proposal: Proposal,
        /// Channel for the result, or `None` if no caller waits.
        reply: Option<Reply>,
    },
    /// A reader is waiting in [`ReadGate`](super::ReadGate).
    ReadWanted,
    /// Admitted messages of one peer, in order.
    Messages {
        messages: Vec<Message>,
        /// Counts the messages as queued until it is dropped.
        queued: Queued,
    },
    /// Peer addresses from the cluster, for a joining member that has no state yet.
    PeersFound(Vec<Peer>),
    /// The state machine has reached a configuration change and waits for Raft to apply it (rule 22).
    ConfChange {
        change: ConfChangeV2,
        /// Channel for the resulting Raft configuration.
        reply: SyncSender<raft::Result<ConfState>>,
    },
    /// A request that the leader must execute.
    Request {
        request: LeaderRequest,
        /// Deadline of the request.
        deadline: Instant,
        /// The peer that relayed the request.
        relayed_by: Option<u64>,
        /// Channel for the result.
        reply: oneshot::Sender<Result<LeaderReply, LeaderError>>,
    },
    /// Requests a view of the state for a backup.
    Backup(oneshot::Sender<SnapshotView>),
    /// An event that is passed to the replica unchanged.
    Replica(replica::Event<PathBuf>),
    /// Fails all pending and future proposals, after a quorum loss during shutdown.
    GiveUp,
    /// Stops all threads gracefully.
    Stop,
}

/// Guard that counts messages until the replica has dequeued them.
pub(crate) struct Queued {
    count: usize,
    total: Arc<AtomicUsize>,
}

impl Queued {
    /// Adds `count` messages to `total`. Returns `None` if more than `max` are already queued.
    pub(crate) fn count(total: &Arc<AtomicUsize>, count: usize, max: usize) -> Option<Queued> {
        let queued = Queued {
            count,
            total: total.clone(),
        };
        // Input is bounded before it is buffered (rule 30). Dropping `queued` subtracts the messages again.
        if total.fetch_add(count, Ordering::Relaxed) > max {
            return None;
        }
        Some(queued)
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        self.total.fetch_sub(self.count, Ordering::Relaxed);
    }
}
