//! The lag of a member in time. A number of entries says little, because an entry has any size and an idle log does not grow.

use std::collections::VecDeque;

use super::Consensus;
use super::units::{LogIndex, Term};

/// The growth of the leader's log during the last election timeout.
#[derive(Debug, Default)]
pub(super) struct Growth {
    term: Term,
    /// Last index of the log at each tick, oldest first.
    last_indexes: VecDeque<LogIndex>,
}

/// The commit index of this member at each tick of the last election timeout, oldest first.
#[derive(Debug, Default)]
pub(super) struct Commits(VecDeque<LogIndex>);

impl Consensus {
    /// Records the commit index. Called on every tick.
    pub(super) fn note_commits(&mut self) {
        if self.commits.0.len() > self.options.election_ticks {
            self.commits.0.pop_front();
        }
        self.commits.0.push_back(self.node.raft.raft_log.committed);
    }

    /// Whether a committed entry has waited for the state machine for an election timeout, as after a catch-up. A large command is faster.
    pub(super) fn has_backlog(&self) -> bool {
        let is_due = |index: &LogIndex| self.delivery.applied_index() < *index;
        !self.options.witness && self.commits.0.len() > self.options.election_ticks && self.commits.0.front().is_some_and(is_due)
    }

    /// Records the witnesses among the members. Otherwise only a leader would know them.
    pub(crate) fn set_listed_witnesses(&mut self, ids: Vec<u64>) {
        self.listed_witnesses = ids;
    }

    /// Whether this member starts its election after its peers, because a leader renews no lease until it has applied its log. It still
    /// starts one, because it can be the only member with a complete log.
    pub(super) fn campaigns_last(&self) -> bool {
        let data_voters = || self.view().voters.iter().filter(|id| !self.listed_witnesses.contains(id)).count();
        // Apart from the lost leader and this member, only a third member with data could serve earlier.
        self.has_backlog() && data_voters() > 2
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
    pub fn is_silent(&self, id: u64) -> bool {
        let has_led = self.growth.term == self.node.raft.term && self.growth.last_indexes.len() > self.options.election_ticks;
        has_led && id != self.options.id && !self.responds(id)
    }
}
