//! Replication to a witness, and the leadership of a witness.
//!
//! A witness is an ordinary Raft voter whose state has no keys. This module only delays messages and selects between entries and snapshots,
//! so the safety of Raft does not depend on it.
//!
//! - A witness marks its responses. The leader therefore recognizes a joining witness before it sends the first snapshot.
//! - While the data members form a quorum and keep up, the witness is on *standby* and gets only heartbeats.
//! - Otherwise the leader sends a snapshot without keys, followed by all new entries. The snapshot skips only entries that were committed
//!   without the witness.
//! - A witness with the longest log wins the election. It accepts no proposals, sends its entries to the data members, and transfers
//!   leadership to the first member that has all of them. It never sends a snapshot.

use std::collections::{BTreeMap, VecDeque};

use raft::eraftpb::{Message, MessageType};
use raft::{Progress, ProgressState};

use super::Consensus;
use crate::state::LogPosition;

/// Value of `Message::priority` in the responses of a witness and in snapshots for a witness. raft-rs reads the field only in vote requests.
pub const WITNESS_MARK: i64 = -1;
/// Index of the pending snapshot that represents standby. raft-rs sends no entries while a snapshot is pending.
const STANDBY: u64 = u64::MAX;
/// Election timeouts between two refreshes of a witness on standby. A refresh also shows that its disk works.
const REFRESH_TIMEOUTS: u64 = 60;

/// The leader's replication plan for one witness.
#[derive(Debug)]
struct Plan {
    /// Index that the witness must reach before standby.
    goal: u64,
    /// A snapshot can replace the committed entries that the witness lacks.
    may_skip: bool,
    /// Tick of the last change of the goal.
    since_tick: u64,
}

/// The leader's state for all witnesses. It is valid for one term.
#[derive(Debug, Default)]
pub(super) struct Standby {
    term: u64,
    plans: BTreeMap<u64, Plan>,
    /// Last index of the log at each recent tick, oldest first.
    last_indexes: VecDeque<u64>,
    /// Last tick at which the data members did not form a current quorum.
    needed_at: u64,
}

pub(super) fn is_on_standby(progress: &Progress) -> bool {
    progress.state == ProgressState::Snapshot && progress.pending_snapshot == STANDBY
}

fn is_replication_response(message: &Message) -> bool {
    matches!(
        message.get_msg_type(),
        MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse
    )
}

// ---- on the leader

impl Consensus {
    /// Whether `id` is this witness, or a peer that has responded as a witness.
    pub fn is_witness(&self, id: u64) -> bool {
        (id == self.options.id && self.options.witness) || self.node.store().is_witness(id)
    }

    /// Records the mark of a witness. Called before Raft processes the message, which can request a snapshot.
    pub(super) fn note_witness(&mut self, message: &Message) {
        if message.priority == WITNESS_MARK && is_replication_response(message) {
            self.node.mut_store().note_witness(message.from);
        }
    }

    /// Called after Raft has processed a message. A witness that forwards a proposal needs the resulting entry.
    pub(super) fn follow_witness(&mut self, id: u64, kind: MessageType) {
        if !self.node.store().is_witness(id) || !self.prepare_standby() {
            return;
        }
        if kind == MessageType::MsgPropose {
            self.wake(id);
        }
        self.advance_plan(id);
    }

    /// Sends the current state to all witnesses.
    pub(super) fn refresh_witnesses(&mut self) {
        if self.prepare_standby() {
            for id in self.witnesses() {
                self.wake(id);
                self.advance_plan(id);
            }
        }
    }

    /// Starts or ends standby. Called on every tick.
    pub(super) fn tick_witnesses(&mut self) {
        let witnesses = self.witnesses();
        if witnesses.is_empty() || !self.prepare_standby() {
            return;
        }
        let last_index = self.node.raft.raft_log.last_index();
        let last_indexes = &mut self.standby.last_indexes;
        last_indexes.push_back(last_index);
        if last_indexes.len() > (self.options.election_ticks / 4).max(2) {
            last_indexes.pop_front();
        }
        let is_needed = self.is_witness_needed();
        if is_needed {
            self.standby.needed_at = self.tick;
        }
        let refresh_ticks = REFRESH_TIMEOUTS * self.options.election_ticks as u64;
        for id in witnesses {
            let is_old = self
                .standby
                .plans
                .get(&id)
                .is_some_and(|plan| self.tick >= plan.since_tick + refresh_ticks);
            if (is_needed || is_old) && self.is_peer_on_standby(id) {
                self.wake(id);
            }
            self.advance_plan(id);
        }
    }

    pub(super) fn is_peer_on_standby(&self, id: u64) -> bool {
        self.node.raft.prs().get(id).is_some_and(is_on_standby)
    }

    /// Returns the known witnesses among the peers.
    fn witnesses(&self) -> Vec<u64> {
        let is_configured = |id: &u64| self.node.raft.prs().get(*id).is_some();
        self.node.store().witnesses().filter(is_configured).collect()
    }

    /// Discards the state of an earlier term. Returns `false` unless this member is a data member and the leader.
    fn prepare_standby(&mut self) -> bool {
        if self.options.witness || !self.is_leader() {
            return false;
        }
        if self.standby.term != self.node.raft.term {
            self.standby = Standby {
                term: self.node.raft.term,
                needed_at: self.tick,
                ..Standby::default()
            };
        }
        true
    }

    /// Whether the voters are changing, or the data members alone have not replicated an entry within a quarter of an election timeout.
    fn is_witness_needed(&self) -> bool {
        let raft = &self.node.raft;
        let conf = raft.prs().conf().to_conf_state();
        let due = self.standby.last_indexes.front().copied().unwrap_or(0);
        let is_current = |id: &&u64| {
            let is_active = **id == raft.id || self.is_recent(self.answered.get(id));
            is_active && !self.is_witness(**id) && raft.prs().get(**id).is_some_and(|progress| progress.matched >= due)
        };
        let has_quorum = conf.voters.iter().filter(is_current).count() > conf.voters.len() / 2;
        !has_quorum || !conf.voters_outgoing.is_empty() || raft.has_pending_conf()
    }

    fn new_plan(&self) -> Plan {
        Plan {
            goal: self.node.raft.raft_log.last_index(),
            may_skip: true,
            since_tick: self.tick,
        }
    }

    /// Replicates to the witness at least up to the current end of the log.
    fn wake(&mut self, id: u64) {
        let plan = self.new_plan();
        let Some(progress) = self.node.raft.mut_prs().get_mut(id) else {
            return;
        };
        if is_on_standby(progress) {
            // Clears the pending index, so that the probe starts at the match index.
            progress.snapshot_failure();
            progress.become_probe();
            self.standby.plans.insert(id, plan);
        } else if let Some(current) = self.standby.plans.get_mut(&id) {
            (current.goal, current.since_tick) = (plan.goal, plan.since_tick);
        }
    }

    /// Starts standby if the witness has reached its goal, or requests a snapshot if it lacks applied entries.
    fn advance_plan(&mut self, id: u64) {
        let is_calm = self.tick >= self.standby.needed_at + self.options.election_ticks as u64;
        let is_voter = self.node.raft.prs().conf().voters().contains(id);
        let is_active = self.is_recent(self.answered.get(&id));
        let first = self.new_plan();
        let Some(progress) = self.node.raft.mut_prs().get_mut(id) else {
            return;
        };
        let plan = self.standby.plans.entry(id).or_insert(first);
        match progress.state {
            ProgressState::Snapshot => {}
            _ if is_calm && is_voter && progress.matched >= plan.goal => progress.become_snapshot(STANDBY),
            ProgressState::Replicate => plan.may_skip = false,
            ProgressState::Probe if plan.may_skip && is_active && progress.next_idx <= self.applied_index => {
                plan.may_skip = false;
                self.node.store().request_witness_snapshot(id);
            }
            ProgressState::Probe => {}
        }
    }

    /// Starts the transfer of a snapshot without keys, after [`Effects::witness_snapshots`](super::Effects::witness_snapshots). Returns
    /// Raft's message, or `None` if the snapshot must not be sent. The caller reports [`Input::SnapshotSent`](super::Input::SnapshotSent).
    pub fn begin_witness_snapshot(&mut self, to: u64, position: &LogPosition) -> Option<Message> {
        let conf = &position.conf_state;
        // Raft ignores a snapshot that does not contain the receiver.
        let has_receiver = [&conf.voters, &conf.learners, &conf.voters_outgoing]
            .iter()
            .any(|ids| ids.contains(&to));
        if !self.is_leader() || !self.is_bound() || !has_receiver {
            return None;
        }
        let progress = self.node.raft.mut_prs().get_mut(to);
        progress
            .filter(|progress| progress.state != ProgressState::Snapshot)?
            .become_snapshot(position.index);
        let mut message = Message {
            from: self.options.id,
            to,
            term: self.node.raft.term,
            priority: WITNESS_MARK,
            ..Message::default()
        };
        message.set_msg_type(MessageType::MsgSnapshot);
        let metadata = message.mut_snapshot().mut_metadata();
        (metadata.index, metadata.term) = (position.index, position.term);
        metadata.set_conf_state(conf.clone());
        Some(message)
    }
}

// ---- on the witness

impl Consensus {
    /// Whether this member is a witness and the leader. Its log must not grow, so that a data member can catch up.
    pub fn is_leading_witness(&self) -> bool {
        self.options.witness && self.is_leader()
    }

    /// Transfers leadership to the data member with the complete log that has responded last.
    pub(super) fn transfer_from_witness(&mut self) {
        let raft = &self.node.raft;
        if !self.is_leading_witness() || raft.lead_transferee.is_some() || mutant!(WitnessKeepsLeading) {
            return;
        }
        let is_successor = |&(&id, progress): &(&u64, &Progress)| {
            !self.is_witness(id) && raft.prs().conf().voters().contains(id) && progress.matched == raft.raft_log.last_index()
        };
        let successors = raft.prs().iter().filter(is_successor);
        if let Some((_, to)) = successors.map(|(&id, _)| (self.answered.get(&id).copied(), id)).max() {
            self.node.transfer_leader(to);
        }
    }

    /// Marks the outgoing responses of a witness.
    pub(super) fn mark_responses(&mut self) {
        if self.options.witness {
            let responses = self.effects.messages.iter_mut().filter(|message| is_replication_response(message));
            responses.for_each(|message| message.priority = WITNESS_MARK);
        }
    }
}
