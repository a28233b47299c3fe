//! Elections and leadership of a witness.
//!
//! A witness with the longest log wins the election. It accepts no proposals, sends its entries to the data members, and transfers
//! leadership to the first member that has all of them. It never sends a snapshot, so it cannot help a member whose log ends before its own
//! log begins. Such a member is *outrun*.
//!
//! The heartbeats of a leading witness make its followers reject the pre-votes of a data member that could serve. Therefore:
//!
//! - A witness steps down if no data member catches up.
//! - A witness completes a pre-vote only if a data member responds that is not outrun. Vote requests show where the log of their sender ends.
//!
//! The module only drops messages and gives up leadership, so the safety of Raft does not depend on it.

use std::collections::BTreeMap;

use raft::Progress;
use raft::eraftpb::{Message, MessageType};

use super::units::{Term, Tick};
use super::{Consensus, select_successor};

/// Election timeouts without progress after which a witness steps down, although a data member could catch up from its log. An append can
/// take 4 election timeouts.
const STALL_TIMEOUTS: u64 = 5;
/// Election timeouts for which the witness then leaves elections to the data members.
const PAUSE_TIMEOUTS: u64 = 4;
/// Election timeouts for which a member counts as outrun. Without a leader, its vote requests renew that fact sooner.
const OUTRUN_TIMEOUTS: u64 = 10;
/// Election timeouts for which a response counts. They cover the previous round of pre-votes.
const RESPONSE_TIMEOUTS: u64 = 2;

/// What a witness knows about its ability to lead.
#[derive(Debug, Default)]
pub(super) struct Candidacy {
    /// Tick at which each member was last known to be outrun.
    outrun: BTreeMap<u64, Tick>,
    /// Term, and sum of the match indexes of the data voters.
    progress: (Term, u64),
    /// Tick of the last change of `progress`.
    progressed_at: Tick,
    /// The witness completes no pre-vote before this tick.
    paused_until: Tick,
    /// The outage was logged, and no data member has been the leader since.
    is_reported: bool,
}

impl Consensus {
    /// Whether this member is a witness and the leader. Its log must not grow, so that a data member can catch up.
    pub(crate) fn is_leading_witness(&self) -> bool {
        self.options.witness && self.is_leader()
    }

    fn data_voters(&self) -> impl Iterator<Item = (u64, &Progress)> {
        let peers = self.node.raft.prs();
        let all = peers.iter().map(|(&id, progress)| (id, progress));
        all.filter(move |(id, _)| !self.is_witness(*id) && peers.conf().voters().contains(*id))
    }

    fn timeouts(&self, count: u64) -> u64 {
        count * self.options.election_ticks as u64
    }

    /// Transfers leadership as soon as a data member has the complete log.
    pub(super) fn transfer_from_witness(&mut self) {
        let raft = &self.node.raft;
        if !self.is_leading_witness() || raft.lead_transferee.is_some() || mutant!(WitnessKeepsLeading) {
            return;
        }
        let is_complete = |id| {
            raft.prs()
                .get(id)
                .is_some_and(|progress| progress.matched == raft.raft_log.last_index())
        };
        if let Some(to) = select_successor(raft.id, &self.view().voters, &self.progress(), is_complete) {
            self.node.transfer_leader(to);
        }
    }

    /// Makes a leading witness step down if no data member catches up. Called on every tick.
    pub(super) fn tick_candidacy(&mut self) {
        if !self.is_leading_witness() || mutant!(WitnessBlocks, WitnessKeepsLeading) {
            self.candidacy.is_reported &= !self.is_led();
            return;
        }
        let (term, start) = (self.node.raft.term, self.node.store().start().index);
        let matched = self.data_voters().map(|(_, progress)| progress.matched).sum();
        if self.candidacy.progress != (term, matched) {
            self.candidacy.progress = (term, matched);
            self.candidacy.progressed_at = self.tick;
            return;
        }
        let active = self.data_voters().filter(|(id, _)| self.responds(*id));
        let active: Vec<(u64, bool)> = active.map(|(id, progress)| (id, progress.next_idx <= start)).collect();
        let can_help = active.iter().any(|(_, is_outrun)| !is_outrun);
        if self.tick < self.candidacy.progressed_at + self.timeouts(if can_help { STALL_TIMEOUTS } else { 1 }) {
            return;
        }
        let outrun = active.into_iter().filter(|(_, is_outrun)| *is_outrun);
        self.candidacy.outrun.extend(outrun.map(|(id, _)| (id, self.tick)));
        if can_help {
            self.candidacy.paused_until = self.tick + self.timeouts(PAUSE_TIMEOUTS);
        }
        self.report_outage();
        self.node.raft.become_follower(term, raft::INVALID_ID);
    }

    /// Records the log position in a vote request.
    pub(super) fn note_candidate(&mut self, message: &Message) {
        if !self.options.witness || !matches!(message.get_msg_type(), MessageType::MsgRequestPreVote | MessageType::MsgRequestVote) {
            return;
        }
        // The start of the log is committed, so a log contains it exactly if it ends at or after it.
        let start = self.node.store().start();
        match (message.log_term, message.index) < (start.term, start.index) {
            true => self.candidacy.outrun.insert(message.from, self.tick),
            false => self.candidacy.outrun.remove(&message.from),
        };
    }

    /// Whether the message is a pre-vote for a witness that could not transfer leadership. The caller drops it.
    pub(super) fn declines_pre_vote(&mut self, message: &Message) -> bool {
        let is_grant = message.get_msg_type() == MessageType::MsgRequestPreVoteResponse && !message.reject;
        if !self.options.witness || !is_grant || self.is_led() || mutant!(WitnessBlocks) {
            return false;
        }
        let is_within = |tick: Option<Tick>, timeouts| tick.is_some_and(|tick| self.tick <= tick + self.timeouts(timeouts));
        let is_outrun = |id: u64| is_within(self.candidacy.outrun.get(&id).copied(), OUTRUN_TIMEOUTS);
        let can_help = self
            .data_voters()
            .any(|(id, _)| is_within(self.contacts.last_response(id), RESPONSE_TIMEOUTS) && !is_outrun(id));
        if !can_help {
            self.report_outage();
        }
        !can_help || self.tick < self.candidacy.paused_until
    }

    fn report_outage(&mut self) {
        if !std::mem::replace(&mut self.candidacy.is_reported, true) {
            tracing::error!(
                first_index = self.node.store().start().index + 1,
                "no reachable member has caught up from the log of this witness, so the witness does not lead. If the cluster is \
                 unavailable, start the data member that was running last"
            );
        }
    }
}
