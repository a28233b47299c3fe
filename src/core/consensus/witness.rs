//! Replication to a witness. See `witness_leader` for its elections.
//!
//! A witness is an ordinary Raft voter whose state has no keys. This module only delays messages and selects between entries and snapshots,
//! so the safety of Raft does not depend on it.
//!
//! - A witness marks its responses. The leader therefore recognizes a joining witness before it sends the first snapshot.
//! - While the data members form a quorum and keep up, the witness is on *standby* and gets only heartbeats and snapshots without keys.
//! - Otherwise the leader sends such a snapshot, followed by all new entries. The snapshot skips only entries that were committed without the
//!   witness, so a quorum of data members has them.
//! - A new voter was not part of that quorum. It is promoted only when it has the skipped entries (`replica::copies`), and the witness skips
//!   no further entries until the change is complete.

use std::collections::BTreeMap;

use protobuf::Message as _;
use raft::eraftpb::{ConfChangeType, ConfChangeV2, EntryType, Message, MessageType};
use raft::{Progress, ProgressState};

use super::Consensus;
use super::message_fields::WITNESS_MARK;
use super::units::{LogIndex, Term, Tick};
use crate::state::LogPosition;

/// Index of the pending snapshot that represents standby. raft-rs sends no entries while a snapshot is pending.
const STANDBY: LogIndex = u64::MAX;
/// Election timeouts between two refreshes of a witness on standby. A refresh also shows that its disk works.
const REFRESH_TIMEOUTS: u64 = 60;

/// The leader's replication plan for one witness.
#[derive(Debug)]
struct Plan {
    /// Index that the witness must reach before standby, or with a snapshot during standby.
    goal: LogIndex,
    /// A snapshot can replace the committed entries that the witness lacks.
    may_skip: bool,
    /// Tick of the last change of the goal.
    since_tick: Tick,
    /// Earliest tick of the next snapshot during standby.
    retry_tick: Tick,
}

/// The leader's state for all witnesses. It is valid for one term.
#[derive(Debug, Default)]
pub(super) struct Standby {
    term: Term,
    plans: BTreeMap<u64, Plan>,
    /// Highest index of a snapshot for a witness.
    skipped_to: LogIndex,
    /// Last tick at which the data members did not form a current quorum, or a membership change was prepared.
    needed_at: Tick,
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
    pub(crate) fn is_witness(&self, id: u64) -> bool {
        (id == self.options.id && self.options.witness) || self.node.store().is_witness(id)
    }

    /// Records the mark of a witness. Called before Raft processes the message, which can request a snapshot.
    pub(super) fn note_witness(&mut self, message: &Message) {
        if message.priority == WITNESS_MARK && is_replication_response(message) {
            self.node.mut_store().note_witness(message.from);
        }
    }

    /// Withholds snapshots from new learners until their first response shows their role. raft-rs presumes that they are active.
    pub(super) fn await_roles(&mut self, learners: &[u64]) {
        for id in learners.iter().filter(|id| self.contacts.last_response(**id).is_none()) {
            if let Some(progress) = self.node.raft.mut_prs().get_mut(*id) {
                progress.recent_active = false;
            }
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
                self.refresh(id);
                self.advance_plan(id);
            }
        }
    }

    /// Ends standby for at least an election timeout, in preparation for a membership change.
    pub(crate) fn wake_witnesses(&mut self) {
        if self.prepare_standby() {
            self.standby.needed_at = self.tick;
            for id in self.witnesses() {
                self.wake(id);
                self.advance_plan(id);
            }
        }
    }

    /// Returns the highest index that this leader has let a witness skip in its term.
    pub(crate) fn skipped_by_witnesses(&self) -> LogIndex {
        match self.standby.term == self.node.raft.term {
            true => self.standby.skipped_to,
            false => 0,
        }
    }

    /// Starts or ends standby. Called on every tick.
    pub(super) fn tick_witnesses(&mut self) {
        let witnesses = self.witnesses();
        if witnesses.is_empty() || !self.prepare_standby() {
            return;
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
            if is_needed && self.is_peer_on_standby(id) {
                self.wake(id);
            } else if is_old && self.is_peer_on_standby(id) {
                self.refresh(id);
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
        let due = self.last_index_before((self.options.election_ticks / 4).max(2) - 1);
        let is_current = |id: &&u64| {
            let is_active = **id == raft.id || self.responds(**id);
            is_active && !self.is_witness(**id) && raft.prs().get(**id).is_some_and(|progress| progress.matched >= due)
        };
        let has_quorum = conf.voters.iter().filter(is_current).count() > conf.voters.len() / 2;
        !has_quorum || !conf.voters_outgoing.is_empty() || raft.has_pending_conf()
    }

    /// Returns the data members that an unapplied or joint configuration change promotes.
    fn entering_voters(&self) -> Vec<u64> {
        let conf = self.node.raft.prs().conf().to_conf_state();
        let mut ids = conf.voters;
        ids.retain(|id| !conf.voters_outgoing.is_empty() && !conf.voters_outgoing.contains(id));
        for entry in self.unapplied_entries() {
            if entry.get_entry_type() == EntryType::EntryConfChangeV2
                && let Ok(change) = ConfChangeV2::parse_from_bytes(&entry.data)
            {
                let promotions = change.changes.iter().filter(|single| single.change_type == ConfChangeType::AddNode);
                ids.extend(promotions.map(|single| single.node_id));
            }
        }
        ids.retain(|id| !self.is_witness(*id) && !mutant!(WitnessSkipsInChange, PromoteLagging));
        ids
    }

    /// Whether a snapshot at `index` must wait, because it would skip entries that a running new voter lacks. If the log of the leader
    /// reaches back far enough, the witness gets those entries instead.
    fn would_strand_voter(&self, index: LogIndex) -> bool {
        let lacks = |id: u64| self.node.raft.prs().get(id).is_some_and(|progress| progress.matched < index);
        self.entering_voters().into_iter().any(|id| lacks(id) && !self.is_silent(id))
    }

    fn new_plan(&self) -> Plan {
        Plan {
            goal: self.node.raft.raft_log.last_index(),
            may_skip: true,
            since_tick: self.tick,
            retry_tick: Tick(0),
        }
    }

    /// Brings the witness to the commit index. A witness on standby stays on standby and gets no entries.
    fn refresh(&mut self, id: u64) {
        if let Some(plan) = self.standby.plans.get_mut(&id) {
            plan.goal = plan.goal.max(self.node.raft.raft_log.committed);
            (plan.since_tick, plan.retry_tick) = (self.tick, Tick(0));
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
        let is_active = self.responds(id);
        let first = self.new_plan();
        let is_behind = |progress: &Progress| progress.state == ProgressState::Probe && progress.next_idx <= self.delivery.applied_index();
        let can_skip = is_active && self.node.raft.prs().get(id).is_some_and(is_behind) && self.entering_voters().is_empty();
        let Some(progress) = self.node.raft.mut_prs().get_mut(id) else {
            return;
        };
        let plan = self.standby.plans.entry(id).or_insert(first);
        match progress.state {
            _ if is_on_standby(progress) && is_active && progress.matched < plan.goal && self.tick >= plan.retry_tick => {
                plan.retry_tick = self.tick + 2 * self.options.election_ticks as u64;
                self.node.store().request_witness_snapshot(id);
            }
            ProgressState::Snapshot => {}
            _ if is_calm && is_voter && progress.matched >= plan.goal => progress.become_snapshot(STANDBY),
            ProgressState::Replicate => plan.may_skip = false,
            ProgressState::Probe if plan.may_skip && can_skip => {
                plan.may_skip = false;
                self.node.store().request_witness_snapshot(id);
            }
            ProgressState::Probe => {}
        }
    }

    /// Starts the transfer of a snapshot without keys, after [`Effects::witness_snapshots`](super::Effects::witness_snapshots). Returns
    /// Raft's message, or `None` if the snapshot must not be sent. The caller reports [`Input::SnapshotSent`](super::Input::SnapshotSent).
    pub(crate) fn begin_witness_snapshot(&mut self, to: u64, position: &LogPosition) -> Option<Message> {
        let conf = &position.conf_state;
        // Raft ignores a snapshot that does not contain the receiver.
        let has_receiver = [&conf.voters, &conf.learners, &conf.voters_outgoing]
            .iter()
            .any(|ids| ids.contains(&to));
        if !self.prepare_standby() || !self.is_bound() || !has_receiver || self.would_strand_voter(position.index) {
            return None;
        }
        let progress = self.node.raft.mut_prs().get_mut(to)?;
        if progress.state != ProgressState::Snapshot {
            progress.become_snapshot(position.index);
        } else if !is_on_standby(progress) {
            return None;
        }
        self.standby.skipped_to = self.standby.skipped_to.max(position.index);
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
    /// Marks the outgoing responses of a witness.
    pub(super) fn mark_responses(&mut self) {
        if self.options.witness {
            let responses = self.effects.messages.iter_mut().filter(|message| is_replication_response(message));
            responses.for_each(|message| message.priority = WITNESS_MARK);
        }
    }
}
