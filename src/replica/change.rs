//! Proposing and tracking a single membership change.

use std::task::Poll;

use raft::eraftpb::ConfChangeV2;

use super::reconcile::conf_change;
use super::{LeaderError, Replica};
use crate::consensus::ConfChangeError;
use crate::state::command::MembershipChange;
use crate::state::outcome::ConflictCode;
use crate::state::{facts, level};

/// A membership change that is proposed when no other change is pending, and completes when its index is applied locally. The caller must
/// check the member table for the effect, because Raft can drop the change and the state can reject it.
#[derive(Debug)]
pub(super) struct PendingConfChange {
    conf_change: ConfChangeV2,
    index: Option<u64>,
}

impl<F> Replica<F> {
    pub(super) fn begin_change(&self, mut change: MembershipChange) -> Result<PendingConfChange, LeaderError> {
        let needed = level::admit(facts::level_of_change(&change), self.reader.feature_level())
            .map_err(|not_yet| conflict(ConflictCode::UnsafeChange, not_yet.to_string()))?;
        if needed > level::FIRST {
            change.feature_level = needed;
        }
        Ok(PendingConfChange {
            conf_change: conf_change(&change),
            index: None,
        })
    }

    pub(super) fn advance_change(&mut self, change: &mut PendingConfChange, deadline_ms: u64) -> Poll<Result<(), LeaderError>> {
        let is_over = self.now_ms >= deadline_ms;
        let index = match change.index {
            Some(index) => index,
            None => match self.core.propose_conf_change(&change.conf_change) {
                Ok((index, _term)) => *change.index.insert(index),
                Err(ConfChangeError::NotLeader) => return Poll::Ready(Err(LeaderError::NoLeader)),
                Err(ConfChangeError::Busy) if !is_over => return Poll::Pending,
                Err(ConfChangeError::Busy) => {
                    return Poll::Ready(Err(conflict(
                        ConflictCode::ChangeInProgress,
                        "another membership change is in progress, retry after it completes".into(),
                    )));
                }
            },
        };
        match self.reader.applied_index() >= index {
            true => Poll::Ready(Ok(())),
            false if is_over => Poll::Ready(Err(LeaderError::Timeout)),
            false => Poll::Pending,
        }
    }

    /// Proposes leaving a joint configuration that an earlier leader entered (rule 23). The reconciler retries on failure.
    pub(super) fn leave_joint(&mut self) {
        let _ = self.core.propose_conf_change(&ConfChangeV2::default());
    }
}

pub(super) fn conflict(code: ConflictCode, detail: String) -> LeaderError {
    LeaderError::Conflict { code, detail }
}
