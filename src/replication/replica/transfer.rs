//! Leadership transfer on request.

use std::task::Poll;

use super::request::conflict;
use super::{LeaderError, LeaderReply, Replica};
use crate::replication::consensus::Input;
use crate::state::outcome::ConflictCode;

/// Time to wait for a response from the target. It covers the first heartbeats of a new leader.
pub(super) const TARGET_RESPONSE_MS: u64 = 500;
/// Retry interval, because Raft aborts a transfer within two election timeouts.
const RETRY_INTERVAL_MS: u64 = 500;

/// A transfer in progress. It completes when the target is the leader.
#[derive(Debug)]
pub(super) struct Transfer {
    to: u64,
    since_ms: u64,
    asked_ms: Option<u64>,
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
            since_ms: self.now_ms,
            asked_ms: None,
        })
    }

    pub(super) fn advance_transfer(&mut self, transfer: &mut Transfer, deadline_ms: u64) -> Poll<Result<LeaderReply, LeaderError>> {
        let (to, now_ms) = (transfer.to, self.now_ms);
        let (term, leader) = self.core.leadership();
        if leader == to {
            return Poll::Ready(Ok(LeaderReply::Transferred { id: to, term }));
        }
        if transfer.asked_ms.is_none() && !self.is_active(to) {
            if now_ms < deadline_ms.min(transfer.since_ms + TARGET_RESPONSE_MS) {
                return Poll::Pending;
            }
            let detail = format!("member {to} has not responded within the last election timeout");
            return Poll::Ready(Err(conflict(ConflictCode::UnsafeChange, detail)));
        }
        if now_ms >= deadline_ms {
            return Poll::Ready(Err(LeaderError::Timeout));
        }
        if self.leads() && transfer.asked_ms.is_none_or(|asked_ms| now_ms >= asked_ms + RETRY_INTERVAL_MS) {
            transfer.asked_ms = Some(now_ms);
            self.transfer_to(to);
        }
        Poll::Pending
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
