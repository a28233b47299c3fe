//! The lag of a member in time. A number of entries says little, because an entry has any size and an idle log does not grow.

use std::collections::VecDeque;

use super::units::{LogIndex, Term};
use super::{Consensus, select_successor};

/// The growth of the leader's log during the last election timeout.
#[derive(Debug, Default)]
pub(super) struct Growth {
    term: Term,
    /// Last index of the log at each tick, oldest first.
    last_indexes: VecDeque<LogIndex>,
}

/// The growth of this member's commit index during the last election timeout.
#[derive(Debug, Default)]
pub(super) struct Commits {
    /// The commit index at each tick, oldest first.
    indexes: VecDeque<LogIndex>,
    /// The term of the last election that a leader has asked for, and that leader.
    requested: Option<(Term, u64)>,
}

impl Consensus {
    /// Records the commit index. Called on every tick.
    pub(super) fn note_commits(&mut self) {
        if self.commits.indexes.len() > self.options.election_ticks {
            self.commits.indexes.pop_front();
        }
        self.commits.indexes.push_back(self.node.raft.raft_log.committed);
    }

    /// Whether a committed entry has waited for the state machine for an election timeout, as after a catch-up. A large command is faster.
    pub(super) fn has_backlog(&self) -> bool {
        let is_due = |index: &LogIndex| self.delivery.applied_index() < *index;
        let indexes = &self.commits.indexes;
        !self.options.witness && indexes.len() > self.options.election_ticks && indexes.front().is_some_and(is_due)
    }

    /// Called after a message that has made this member a candidate, as the target of a transfer.
    pub(super) fn note_requested_election(&mut self, by: u64) {
        self.commits.requested = Some((self.node.raft.term, by));
    }

    /// A new leader renews no lease until it has applied its log, so it passes the leadership to a peer that has, also after a planned
    /// transfer. The election does not prefer that peer, because it can lack entries, and a wait for it would delay all writes.
    pub(super) fn transfer_because_of_backlog(&mut self, may_lead: impl Fn(u64) -> bool) {
        let raft = &self.node.raft;
        if !self.has_backlog() || raft.apply_to_current_term() {
            return;
        }
        let health = &self.health;
        // A peer with 0.7.0 reports no backlog, and is eligible. It rarely has one too, and its limit in a catch-up is usually lower.
        let can_renew = |id: u64| health.reports_no_fault(id) && !health.reports_unapplied_log(id) && self.log_keeps_up(id);
        let is_eligible = |id: u64| can_renew(id) && !self.has_just_failed_transfer(id) && may_lead(id);
        let (voters, peers) = (self.view().voters, self.progress());
        let mut successor = select_successor(raft.id, &voters, &peers, |id| is_eligible(id) && !self.is_predecessor(id));
        // The leader that has asked for this election can be about to stop. It is the last choice, and first gets the time to exit.
        if successor.is_none() && self.has_led_for_a_timeout() {
            successor = select_successor(raft.id, &voters, &peers, is_eligible);
        }
        if let Some(to) = successor {
            tracing::info!(to, "this leader still applies missed entries, transferring leadership");
            self.node.transfer_leader(to);
        }
    }

    /// Whether this peer has asked for the election of the current term.
    fn is_predecessor(&self, id: u64) -> bool {
        self.commits.requested == Some((self.node.raft.term, id))
    }

    pub(crate) fn reports_backlog(&self, id: u64) -> bool {
        self.health.reports_backlog(id)
    }

    /// Whether this peer would return the leadership to this member, because it has not reported in this term that it has applied its log.
    pub(crate) fn would_return_leadership(&self, id: u64) -> bool {
        // A member with a backlog of its own does not get the leadership back.
        !self.has_backlog() && !self.health.reports_applied_log(id)
    }

    /// Records the end of the leader's log. Called on every tick.
    pub(super) fn note_growth(&mut self) {
        if !self.is_leader() {
            return;
        }
        let (growth, raft) = (&mut self.growth, &self.node.raft);
        if std::mem::replace(&mut growth.term, raft.term) != raft.term {
            growth.last_indexes.clear();
        }
        if growth.last_indexes.len() > self.options.election_ticks {
            growth.last_indexes.pop_front();
        }
        growth.last_indexes.push_back(raft.raft_log.last_index());
    }

    /// Returns the last index of the leader's log `ticks` ticks ago, or at its election if that is later.
    pub(super) fn last_index_before(&self, ticks: usize) -> LogIndex {
        let indexes = &self.growth.last_indexes;
        let index = indexes.get(indexes.len().saturating_sub(ticks + 1));
        let index = index.filter(|_| self.growth.term == self.node.raft.term);
        index.copied().unwrap_or_else(|| self.node.raft.raft_log.last_index())
    }

    /// Whether a member lacks neither an entry nor a response to a heartbeat for more than a moment.
    pub(super) fn log_keeps_up(&self, id: u64) -> bool {
        let raft = &self.node.raft;
        let moment_ticks = (self.options.election_ticks / 4).max(2 * self.options.heartbeat_ticks);
        let due = self.last_index_before(moment_ticks);
        let has_just_responded = id == raft.id || self.is_within(self.contacts.last_response(id), moment_ticks);
        has_just_responded && raft.prs().get(id).is_some_and(|progress| progress.matched >= due)
    }

    /// Whether a peer has not responded to this leader for an election timeout. A new leader cannot know that yet.
    pub(crate) fn is_silent(&self, id: u64) -> bool {
        self.has_led_for_a_timeout() && id != self.options.id && !self.responds(id)
    }

    fn has_led_for_a_timeout(&self) -> bool {
        self.growth.term == self.node.raft.term && self.growth.last_indexes.len() > self.options.election_ticks
    }
}
