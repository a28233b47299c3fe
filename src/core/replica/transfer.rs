//! Leadership transfer on request, or as a step of a duty.
//!
//! Writes wait during each attempt. A request therefore makes one attempt. It makes a second one only if the target has lacked entries
//! or had a backlog, and has caught up while the writes continued.

use std::task::Poll;

use super::reconcile::sound_successor;
use super::request::conflict;
use super::{LeaderError, LeaderReply, Replica};
use crate::consensus::{Input, LogIndex};
use crate::state::outcome::ConflictCode;

/// Time to wait for a response from the target. It covers the first heartbeats of a new leader.
pub(super) const TARGET_RESPONSE_MS: u64 = 500;
/// Time before the deadline at which a request that still waits gets its response. The response of a leader can be relayed.
pub(super) const RESPONSE_MARGIN_MS: u64 = 200;

/// A transfer in progress. It completes when the target is the leader.
#[derive(Debug)]
pub(super) struct Transfer {
    to: u64,
    attempts: u8,
    /// The time of the request, of the end of an attempt, or of the last progress of a target that catches up.
    waits_since_ms: u64,
    match_index: LogIndex,
    /// After the first attempt, the target has lacked entries or reported a backlog.
    has_lagged: bool,
}

impl<F> Replica<F> {
    pub(super) fn begin_transfer(&self, to: u64) -> Result<Transfer, LeaderError> {
        let view = self.core.view();
        if view.learners.contains(&to) && !view.voters.contains(&to) {
            let detail = format!("member {to} is a learner and cannot lead: promote it first");
            return Err(conflict(ConflictCode::UnsafeChange, detail));
        }
        if !view.voters.contains(&to) {
            return Err(LeaderError::MemberNotFound { id: to });
        }
        if self.is_witness(to) {
            let detail = format!("member {to} is a witness and cannot lead: choose a member that stores data");
            return Err(conflict(ConflictCode::UnsafeChange, detail));
        }
        Ok(Transfer {
            to,
            attempts: 0,
            waits_since_ms: self.now_ms,
            match_index: self.core.match_index(to),
            has_lagged: false,
        })
    }

    pub(super) fn advance_transfer(&mut self, transfer: &mut Transfer, deadline_ms: u64) -> Poll<Result<LeaderReply, LeaderError>> {
        let (to, now_ms) = (transfer.to, self.now_ms);
        let (term, leader) = self.core.leadership();
        if leader == to {
            return Poll::Ready(Ok(LeaderReply::Transferred { id: to, term }));
        }
        if transfer.attempts == 0 && !self.is_active(to) {
            if now_ms < deadline_ms.min(transfer.waits_since_ms + TARGET_RESPONSE_MS) {
                return Poll::Pending;
            }
            let detail = format!("member {to} has not responded within the last election timeout");
            return Poll::Ready(Err(conflict(ConflictCode::UnsafeChange, detail)));
        }
        if now_ms >= deadline_ms {
            return Poll::Ready(Err(LeaderError::Timeout));
        }
        // An attempt or an election is in progress. The attempt can be that of a concurrent request.
        if !self.leads() || self.core.transfer_target() == Some(to) {
            transfer.attempts = transfer.attempts.max(1);
            transfer.waits_since_ms = now_ms;
            return Poll::Pending;
        }
        let awaits_backlog = transfer.attempts == 1 && self.core.reports_backlog(to);
        transfer.has_lagged |= transfer.attempts == 1 && (awaits_backlog || self.core.lacked_entries_in_transfer(to));
        if transfer.attempts == 0 || (transfer.attempts == 1 && transfer.has_lagged) {
            if !awaits_backlog && !self.core.would_repeat_failed_transfer(to) {
                transfer.attempts += 1;
                transfer.waits_since_ms = now_ms;
                self.transfer_to(to);
                return Poll::Pending;
            }
            let match_index = self.core.match_index(to);
            if std::mem::replace(&mut transfer.match_index, match_index) < match_index || awaits_backlog {
                transfer.waits_since_ms = now_ms;
            }
        }
        // A target with a slow disk can still win its election.
        if now_ms < transfer.waits_since_ms + self.election_timeout_ms() && now_ms + RESPONSE_MARGIN_MS < deadline_ms {
            return Poll::Pending;
        }
        let own_id = self.options.id;
        let detail = format!(
            "member {to} has not taken the leadership from member {own_id} in time, but can still take it: check the health of member \
             {to} and the current leader, then repeat the request"
        );
        Poll::Ready(Err(conflict(ConflictCode::UnsafeChange, detail)))
    }

    /// Selects the successor of a leader that is being removed. Waits while the successor would return the leadership.
    pub(super) fn begin_transfer_to_successor(&self, deadline_ms: u64) -> Poll<Result<Transfer, LeaderError>> {
        let any_successor = || sound_successor(self.options.id, &self.core.view(), &self.core.progress(), |_| true);
        let Some(to) = self.fit_successor().or_else(any_successor) else {
            let detail = "no other voter that stores data is reachable to take over leadership".to_owned();
            return Poll::Ready(Err(conflict(ConflictCode::UnsafeChange, detail)));
        };
        if !self.core.would_return_leadership(to) {
            return Poll::Ready(self.begin_transfer(to));
        }
        if self.now_ms + RESPONSE_MARGIN_MS < deadline_ms {
            return Poll::Pending;
        }
        let detail = format!("member {to} must take the leadership first, but still applies its log: repeat the request when it is ready");
        Poll::Ready(Err(conflict(ConflictCode::UnsafeChange, detail)))
    }

    /// Like [`advance_transfer`](Self::advance_transfer), but continues with another successor after a failure.
    pub(super) fn advance_transfer_to_successor(
        &mut self,
        transfer: &mut Transfer,
        deadline_ms: u64,
    ) -> Poll<Result<LeaderReply, LeaderError>> {
        let has_failed = self.leads() && self.core.transfer_target().is_none() && !self.core.may_transfer_unasked(transfer.to);
        if has_failed && let Some(to) = self.fit_successor() {
            *transfer = self.begin_transfer(to)?;
        }
        self.advance_transfer(transfer, deadline_ms)
    }

    /// Whether this member would keep the leadership, and a transfer to it would not keep the writes waiting.
    pub(super) fn is_fit_successor(&self, id: u64) -> bool {
        self.core.may_transfer_unasked(id) && !self.core.would_return_leadership(id)
    }

    pub(super) fn fit_successor(&self) -> Option<u64> {
        sound_successor(self.options.id, &self.core.view(), &self.core.progress(), |id| {
            self.is_fit_successor(id)
        })
    }

    /// Starts a transfer for any reason. Raft first replicates the whole log to the target, including the time that is recorded here.
    pub(super) fn transfer_to(&mut self, to: u64) {
        if !self.core.view().transferring {
            self.pass_on_time();
        }
        self.core.step(Input::TransferLeader(to));
    }

    fn is_active(&self, member: u64) -> bool {
        member == self.options.id || self.core.progress().iter().any(|peer| peer.id == member && peer.active)
    }
}
