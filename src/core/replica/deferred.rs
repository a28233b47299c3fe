//! Leader requests that wait for the leader's apply.
//!
//! A follower or an earlier leader can have applied and acknowledged an entry that this leader has not applied. A response from the local
//! state would contradict that acknowledgement. Such a request waits for the entries that were committed at its arrival. Renewals have
//! their own queue (`leases`), because they also need a quorum.

use super::{LeaderError, LeaderRequest, Replica};
use crate::consensus::{LogIndex, Term};

/// A request that this member has received as the leader.
#[derive(Debug)]
pub(super) struct Received {
    pub(super) request: LeaderRequest,
    pub(super) deadline_ms: u64,
    pub(super) relayed_by: Option<u64>,
    pub(super) term: Term,
    /// The commit index at the arrival. Later commits do not prolong the wait.
    pub(super) commit_index: LogIndex,
}

impl<F> Replica<F> {
    /// Returns whether an acknowledged entry that is not applied here can change the response.
    pub(super) fn must_defer(&self, received: &Received) -> bool {
        let depends_on_state = match received.request {
            LeaderRequest::KeepAlive { .. } | LeaderRequest::Progress => false,
            LeaderRequest::TimeToLive { lease } => self.may_be_granted(lease),
            // These two requests are the remedies for a leader whose apply hangs, so only their rejection waits.
            LeaderRequest::Transfer { to } => !self.core.view().voters.contains(&to),
            LeaderRequest::Remove { id, .. } => self.reader.member(id).is_none(),
            LeaderRequest::AddMember(_) | LeaderRequest::Promote { .. } | LeaderRequest::Replace { .. } | LeaderRequest::ReplaceLost(_) => {
                true
            }
        };
        if !depends_on_state || mutant!(RespondBeforeApply) {
            return false;
        }
        // A new leader knows the commits of its predecessor only after its own first commit.
        self.leases.applied_index < received.commit_index || !self.core.view().applied_current_term
    }

    /// Executes or fails the requests whose wait has ended.
    pub(super) fn advance_deferred(&mut self) {
        for (ticket, received) in std::mem::take(&mut self.deferred) {
            if self.core.leadership() != (received.term, self.options.id) {
                self.finish(ticket, Err(LeaderError::NoLeader));
            } else if received.deadline_ms <= self.now_ms {
                self.finish(ticket, Err(LeaderError::Timeout));
            } else {
                self.execute_received(ticket, received);
            }
        }
    }
}
