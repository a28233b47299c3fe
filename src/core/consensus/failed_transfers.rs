//! The leadership transfers that a target ignores, and those that Raft has aborted in this term.
//!
//! A leader appends nothing during a transfer, which Raft aborts after an election timeout. Each repetition would delay all writes again.
//! The first transfer to a member always starts. A further one needs evidence that the member has recovered.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};

use super::Consensus;
use super::resign::{ATTEMPT_TIMEOUTS, is_quorum};
use super::units::{LogIndex, Term, Tick};

#[derive(Debug, Clone, Copy)]
struct Failure {
    term: Term,
    tick: Tick,
    /// The end of the leader's log.
    last_index: LogIndex,
    /// The target did not get the whole log in time, so it was not asked to start an election.
    lacked_entries: bool,
}

/// The last failure of each target.
#[derive(Debug, Default)]
pub(super) struct FailedTransfers(BTreeMap<u64, Failure>);

impl Consensus {
    /// Returns the target of the transfer in progress.
    pub(crate) fn transfer_target(&self) -> Option<u64> {
        self.node.raft.lead_transferee
    }

    /// Repeats the request for an election with each heartbeat of a transfer. Raft sends it once, but it can be lost, and the target
    /// ignores it until it has applied each membership change. Called on every tick.
    pub(super) fn repeat_election_request(&mut self) {
        let Some(to) = self.transfer_target() else { return };
        let raft = &self.node.raft;
        // A target that lacks entries would depose this leader without winning.
        if raft.heartbeat_elapsed() == 0 && self.match_index(to) == raft.raft_log.last_index() {
            // A request among the messages of Raft would restart the timer of the transfer.
            self.effects.messages.push(self.election_request(to));
        }
    }

    /// Returns the message that makes a follower start an election without a pre-vote.
    pub(super) fn election_request(&self, to: u64) -> Message {
        let mut request = Message {
            from: self.options.id,
            to,
            term: self.node.raft.term,
            ..Message::default()
        };
        request.set_msg_type(MessageType::MsgTimeoutNow);
        request
    }

    /// Records that the tick has aborted the transfer to `to`.
    pub(super) fn note_failed_transfer(&mut self, to: u64) {
        let raft = &self.node.raft;
        let last_index = raft.raft_log.last_index();
        let failure = Failure {
            term: raft.term,
            tick: self.tick,
            last_index,
            lacked_entries: self.match_index(to) < last_index,
        };
        self.failed_transfers.0.retain(|_, earlier| earlier.term == failure.term);
        self.failed_transfers.0.insert(to, failure);
    }

    /// Returns the end of a peer's log, as far as this leader knows it.
    pub(crate) fn match_index(&self, id: u64) -> LogIndex {
        self.node.raft.prs().get(id).map_or(0, |progress| progress.matched)
    }

    fn failure_of(&self, id: u64) -> Option<&Failure> {
        self.failed_transfers
            .0
            .get(&id)
            .filter(|failure| failure.term == self.node.raft.term)
    }

    /// Whether a transfer to this member has failed so recently that only a request may repeat it.
    pub(super) fn has_just_failed_transfer(&self, id: u64) -> bool {
        let ticks = ATTEMPT_TIMEOUTS as usize * self.options.election_ticks;
        self.is_within(self.failure_of(id).map(|failure| failure.tick), ticks)
    }

    /// Whether the last transfer to this member has failed because the member lacked entries.
    pub(crate) fn lacked_entries_in_transfer(&self, id: u64) -> bool {
        self.failure_of(id).is_some_and(|failure| failure.lacked_entries)
    }

    /// Whether a transfer to this member has failed, and the member has not recovered since.
    pub(crate) fn would_repeat_failed_transfer(&self, id: u64) -> bool {
        let Some(failure) = self.failure_of(id) else { return false };
        let has_responded = self.contacts.last_response(id).is_some_and(|tick| tick >= failure.tick);
        let due = failure.last_index.max(self.last_index_before(self.options.election_ticks));
        !has_responded || self.match_index(id) < due || (self.may_ignore_transfer(id) && self.has_just_failed_transfer(id))
    }

    /// Whether a transfer to this member may start without a request. After a failure, the member must have recovered.
    pub(crate) fn may_transfer_unasked(&self, id: u64) -> bool {
        let has_recovered = !self.has_just_failed_transfer(id) && !self.would_repeat_failed_transfer(id) && !self.reports_backlog(id);
        self.failure_of(id).is_none() || has_recovered
    }

    /// A member starts no election before it has applied each membership change. A fault can precede a backlog.
    fn may_ignore_transfer(&self, id: u64) -> bool {
        self.reports_backlog(id) || !self.health.reports_no_fault(id)
    }

    /// Whether the target of a failed transfer starts its election late, and has missed entries since then. Its term deposes this
    /// leader, but it cannot win, so the writes would wait for another election timeout.
    pub(super) fn is_late_candidacy(&self, message: &Message) -> bool {
        let raft = &self.node.raft;
        if !self.is_leader() || message.term.checked_sub(raft.term) != Some(1) || self.transfer_target().is_some() {
            return false;
        }
        // A leader that was cut off can have a successor, which it must not disturb.
        if !is_quorum(raft.prs(), &|id| self.log_keeps_up(id)) {
            return false;
        }
        let kind = message.get_msg_type();
        if kind == MessageType::MsgRequestVote {
            return self.failure_of(message.from).is_some() && !raft.raft_log.is_up_to_date(message.index, message.log_term);
        }
        // The response of any member that has heard of the new term can overtake the request for a vote.
        let targets = raft.prs().iter().filter(|(id, _)| self.failure_of(**id).is_some());
        let longest_log = targets.map(|(_, progress)| progress.matched).max();
        kind == MessageType::MsgAppendResponse && longest_log.is_some_and(|index| index < raft.raft_log.last_index())
    }

    /// Starts an election after a late candidacy, as if this member were the target of a transfer. The peers that have not heard of the
    /// candidate would ignore a pre-vote.
    pub(super) fn regain_leadership(&mut self) {
        // A witness and a member that has resigned leave the election to their peers.
        if self.options.witness || self.abstains() {
            return;
        }
        if let Err(error) = self.node.step(self.election_request(self.options.id)) {
            tracing::debug!(%error, "failed to start an election");
        }
    }
}
