//! Proposing and tracking a single membership change.

use std::task::{Poll, ready};

use raft::eraftpb::ConfChangeV2;

use super::copies::{Objection, Replacement, Roster};
use super::reconcile::conf_change;
use super::request::conflict;
use super::{LeaderError, Replica};
use crate::consensus::ConfChangeError;
use crate::state::command::MembershipChange;
use crate::state::outcome::ConflictCode;
use crate::state::{facts, level};

/// Election timeouts for which a change waits until the members have the data.
const DATA_TIMEOUTS: u64 = 3;

/// A membership change that is proposed when no other change is pending and enough copies of the data remain (`copies`). It completes when
/// its index is applied locally. The caller must check the member table for the effect, because Raft can drop the change and the state can
/// reject it.
#[derive(Debug)]
pub(super) struct PendingConfChange {
    change: MembershipChange,
    /// The change does not wait until the members have the data.
    pub(super) force: bool,
    /// Last index of the log and time at the first check.
    first_check: Option<(u64, u64)>,
    index: Option<u64>,
}

impl PendingConfChange {
    pub(super) fn is_proposed(&self) -> bool {
        self.index.is_some()
    }
}

impl<F> Replica<F> {
    pub(super) fn begin_change(&self, mut change: MembershipChange) -> Result<PendingConfChange, LeaderError> {
        let needed = level::admit(facts::level_of_change(&change), self.reader.feature_level())
            .map_err(|not_yet| conflict(ConflictCode::UnsafeChange, not_yet.to_string()))?;
        if needed > level::FIRST {
            change.feature_level = needed;
        }
        Ok(PendingConfChange {
            change,
            force: false,
            first_check: None,
            index: None,
        })
    }

    pub(super) fn advance_change(&mut self, change: &mut PendingConfChange, deadline_ms: u64) -> Poll<Result<(), LeaderError>> {
        let is_over = self.now_ms >= deadline_ms;
        if change.index.is_none() {
            ready!(self.wait_for_copies(change, deadline_ms))?;
        }
        let index = match change.index {
            Some(index) => index,
            None => match self.core.propose_conf_change(&conf_change(&change.change)) {
                Ok((index, _term)) => {
                    let MembershipChange { add, promote, remove, .. } = &change.change;
                    let add: Vec<u64> = add.iter().map(|member| member.id).collect();
                    tracing::info!(?add, ?promote, ?remove, "changing the membership");
                    *change.index.insert(index)
                }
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

    fn wait_for_copies(&mut self, pending: &mut PendingConfChange, deadline_ms: u64) -> Poll<Result<(), LeaderError>> {
        let view = self.core.view();
        // In these states, the consensus layer rejects the proposal.
        if !self.leads() || view.transferring || view.conf_pending || view.joint || !view.applied_current_term {
            return Poll::Ready(Ok(()));
        }
        let (last_index, since_ms) = *pending.first_check.get_or_insert((view.last_index, self.now_ms));
        let until_ms = deadline_ms.min(since_ms + DATA_TIMEOUTS * self.election_timeout_ms());
        match self.check_change(&pending.change, last_index, pending.force) {
            Err(objection) if objection.is_temporary() && self.now_ms < until_ms => Poll::Pending,
            checked => Poll::Ready(Ok(checked?)),
        }
    }

    /// Proposes leaving a joint configuration that an earlier leader entered (rule 23). The reconciler retries on failure.
    pub(super) fn leave_joint(&mut self) {
        let _ = self.core.propose_conf_change(&ConfChangeV2::default());
    }
}

impl<F> Replica<F> {
    /// Returns the roster without the replication state.
    fn roster(&self) -> Roster {
        let members = self.reader.members();
        let replacing = members.iter().filter(|member| member.replaces != 0);
        Roster {
            voters: self.core.view().voters,
            witnesses: members.iter().map(|member| member.id).filter(|id| self.is_witness(*id)).collect(),
            replacements: replacing
                .map(|member| Replacement {
                    new: member.id,
                    old: member.replaces,
                })
                .collect(),
            ..Roster::default()
        }
    }

    /// Checks a change on the leader. `requested_at` is the last index of the log at the request. `force` skips the check of the data.
    pub(super) fn check_change(&mut self, change: &MembershipChange, requested_at: u64, force: bool) -> Result<(), Objection> {
        let mut roster = self.roster();
        roster.check_roles(change)?;
        if force || mutant!(PromoteLagging) {
            return Ok(());
        }
        // A witness in standby skips entries, which a data member can still lack after the change.
        if !mutant!(WitnessSkipsInChange) {
            self.core.wake_witnesses();
        }
        for peer in self.progress() {
            // An entry that a witness has skipped exists only on data members.
            let has_data = peer.active && !peer.snapshot && !peer.lags && peer.match_index >= self.core.skipped_by_witnesses();
            if peer.id == self.options.id || (peer.match_index >= requested_at && (peer.witness || has_data)) {
                roster.current.push(peer.id);
            }
            if self.core.is_silent(peer.id) {
                roster.silent.push(peer.id);
            }
        }
        roster.check_data(change)
    }

    /// Checks early that witness `id` can become a voter. It replaces member `replaces`, unless that is 0.
    pub(super) fn check_new_witness(&self, id: u64, replaces: u64) -> Result<(), Objection> {
        let mut roster = self.roster();
        let replaces = self.reader.member(replaces).map(|old| old.id);
        roster.witnesses.push(id);
        roster.replacements.extend(replaces.map(|old| Replacement { new: id, old }));
        roster.check_roles(&MembershipChange {
            promote: vec![id],
            remove: replaces.into_iter().collect(),
            ..MembershipChange::default()
        })
    }
}
