//! Sans-I/O consensus layer over raft-rs (PURE). [`Consensus::step`] takes inputs and [`Consensus::drain`] returns the resulting effects,
//! which the replica handles. The module uses no sockets, clocks, disks, threads or global randomness.
//!
//! *Invariants*
//! - Effects must be executed in the field order of [`Effects`], and before the effects of the next drain.
//! - A vote, pre-vote or append response is sent only after the state that it depends on is durable (rules 2 and 3). [`Input::Persisted`]
//!   releases these messages.
//! - No other method of the Raft node is called between `ready()` and `advance_append_async`.
//! - A committed configuration change is applied, and its commit acknowledged, only after the commit index is durable locally. Other commit
//!   indexes can be relearned after a crash, but the quorum of the old configuration may no longer exist. The same applies to a new
//!   peer URL, without which the quorum may be unreachable.
//! - Each ReadIndex round has a unique context (rule 17). raft-rs 0.7 returns a stale index for a repeated context.
//!
//! Debug builds check the bookkeeping after each step ([`invariants`]). `departures.md` explains the departures from plain Raft.

mod announce;
mod batching;
mod cluster_clock;
mod contacts;
mod delivery;
mod durability;
mod election;
mod failed_transfers;
pub mod fuzzing;
mod health;
mod invariants;
mod io;
mod lag;
mod leader_crash;
mod leaving;
pub mod log;
mod log_size;
mod message_fields;
mod progress;
pub mod proposals;
mod reads;
mod ready;
mod repeats;
mod resign;
mod sent;
mod status;
mod successor;
mod units;
mod unsynced;
pub(crate) mod validate;
mod witness;
mod witness_leader;

pub use health::{HealthVerdict, Impairment, Resource, Stall, Vitals, Wait, stall_limit};
pub use io::{ConfChangeError, Effects, Input, LogImage, Options, Persist, StartError};
pub(crate) use log_size::LogSize;
pub use message_fields::WITNESS_MARK;
pub use progress::PeerProgress;
pub use status::{CAUGHT_UP_ENTRIES, Role, View};
pub(crate) use successor::select_successor;
pub use units::Tick;
pub(crate) use units::{LogIndex, Term};

use std::collections::BTreeSet;

use bytes::Bytes;
use raft::eraftpb::{ConfChangeV2, ConfState, Entry, Message, MessageType};
use raft::{Error, RawNode, SnapshotStatus, StateRole, Storage};

use crate::state::LogPosition;
use crate::state::command::Stamp;
use cluster_clock::ClusterClock;
use contacts::Contacts;
use delivery::Delivery;
use durability::Durability;
use election::Elections;
use log::LogCache;
use proposals::{Proposal, Proposals};
use reads::Reads;
use units::ReadyNumber;
use validate::Implausible;

/// Maximum size of the commands that are batched into one Raft entry.
const MAX_ENTRY_BYTES: usize = 1 << 20;
/// Size of the log cache. Older entries are read from the WAL.
const MAX_CACHED_BYTES: usize = 16 << 20;
/// Size of the log cache of a witness.
const MAX_WITNESS_CACHED_BYTES: usize = 256 << 10;
/// Size of uncommitted entries above which Raft drops proposals.
const MAX_UNCOMMITTED_BYTES: u64 = 128 << 20;
/// Maximum size of the committed entries in one Ready.
const MAX_COMMITTED_BYTES: u64 = 8 << 20;

/// Number of rejected messages that are logged as warnings per process. Later rejections are logged at debug level.
const MAX_LOGGED_REJECTIONS: usize = 100;

/// Whether the message is a response, which proves that this member can reach the sender.
pub fn is_response(message: &Message) -> bool {
    matches!(
        message.get_msg_type(),
        MessageType::MsgAppendResponse
            | MessageType::MsgHeartbeatResponse
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgRequestPreVoteResponse
    )
}

/// Raft state of one member, with its pending proposals and reads.
pub struct Consensus {
    options: Options,
    node: RawNode<LogCache>,
    proposals: Proposals,
    reads: Reads,
    tick: Tick,
    now_ms: u64,
    clock: ClusterClock,
    contacts: Contacts,
    elections: Elections,
    durability: Durability,
    delivery: Delivery,
    health: health::Health,
    resignation: Option<resign::Resignation>,
    batching: batching::Batching,
    announcements: announce::Announcements,
    sent: sent::Sent,
    leaving: leaving::Leaving,
    suspicion: Option<leader_crash::Suspicion>,
    growth: lag::Growth,
    commits: lag::Commits,
    failed_transfers: failed_transfers::FailedTransfers,
    standby: witness::Standby,
    candidacy: witness_leader::Candidacy,
    /// (sender, reason) of the rejections that were logged as warnings.
    refused: BTreeSet<(u64, Implausible)>,
    /// See [`has_lost_log`](Self::has_lost_log).
    has_lost_log: bool,
    log_size: LogSize,
    effects: Effects,
}

impl Consensus {
    /// Starts from the recovered log and state, after verifying that they have the same history (rule 7).
    pub fn start(
        options: Options,
        image: LogImage,
        applied: LogPosition,
        cluster_time_ms: u64,
        logger: &slog::Logger,
    ) -> Result<Consensus, StartError> {
        let start = image.recovered.start;
        let last = image.recovered.last_index;
        if applied.index > last {
            return Err(StartError::StateAhead {
                applied: applied.index,
                last,
            });
        }
        if applied.index < start.index {
            return Err(StartError::StateBehind {
                applied: applied.index,
                start: start.index,
            });
        }
        let mut hard_state = image.recovered.hard_state;
        hard_state.commit = hard_state.commit.max(applied.index).min(last);
        if mutant!(ForgetVote) {
            hard_state.vote = 0;
        }
        let durability = Durability::new(&hard_state);
        let delivery = Delivery::new(applied.index, hard_state.commit);
        let mut conf_state = applied.conf_state.clone();
        if mutant!(LearnerVotes) {
            conf_state.voters.append(&mut conf_state.learners);
        }
        let cache = LogCache::new(hard_state, conf_state, start, image.term_runs, image.tail);
        let log_term = cache.term(applied.index)?;
        if log_term != applied.term {
            return Err(StartError::TermMismatch {
                index: applied.index,
                state_term: applied.term,
                log_term,
            });
        }
        let node = RawNode::new(&raft_config(&options, applied.index), cache, logger)?;
        let mut consensus = Consensus {
            proposals: Proposals::new(options.id, options.boot),
            reads: Reads::new(options.id, options.boot),
            health: health::Health::new(options.id),
            options,
            node,
            tick: Tick(0),
            now_ms: 0,
            clock: ClusterClock::new(cluster_time_ms),
            contacts: Contacts::default(),
            elections: Elections::new(),
            durability,
            delivery,
            resignation: None,
            batching: batching::Batching::default(),
            announcements: announce::Announcements::default(),
            sent: sent::Sent::default(),
            leaving: leaving::Leaving::default(),
            suspicion: None,
            growth: lag::Growth::default(),
            commits: lag::Commits::default(),
            failed_transfers: failed_transfers::FailedTransfers::default(),
            standby: witness::Standby::default(),
            candidacy: witness_leader::Candidacy::default(),
            refused: BTreeSet::new(),
            has_lost_log: false,
            log_size: image.size,
            effects: Effects::default(),
        };
        consensus.note_own_membership();
        consensus.draw_election_timeout();
        Ok(consensus)
    }

    /// Takes the log size at startup. The caller tracks it from then on.
    pub(crate) fn take_log_size(&mut self) -> LogSize {
        std::mem::take(&mut self.log_size)
    }

    /// Processes one input. Effects accumulate until [`drain`](Self::drain).
    pub fn step(&mut self, input: Input) {
        match input {
            Input::Tick => self.handle_tick(),
            Input::Message(message) => self.handle_message(message),
            Input::Read(token) => self.reads.add(token),
            Input::Persisted(number) => self.handle_persisted(ReadyNumber(number)),
            Input::Applied {
                index,
                cluster_time_ms,
                settled,
            } => self.handle_applied(index, cluster_time_ms, &settled),
            Input::Fetched(fetch_request, entries) => {
                self.node.mut_store().fetched(fetch_request.low, entries);
                self.node.on_entries_fetched(fetch_request.context);
            }
            Input::SnapshotOffered(snapshot) => self.node.mut_store().offer_snapshot(snapshot),
            // The report must not end the standby of a witness.
            Input::SnapshotSent { to, .. } if self.is_peer_on_standby(to) => {}
            Input::SnapshotSent { to, ok } => {
                let status = if ok { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
                self.node.report_snapshot(to, status);
            }
            Input::Unreachable(peer) => {
                self.sent.note_loss(peer);
                self.node.report_unreachable(peer);
            }
            Input::ConnectionRefused(peer) => self.note_refused_connection(peer),
            Input::Compacted(to) => self.node.mut_store().compact(to),
            Input::RemovalNotice => self.handle_removal_notice(),
            Input::RefreshWitnesses => self.refresh_witnesses(),
            Input::Load { is_busy } => self.adapt_batch_interval(is_busy),
            Input::TransferLeader(to) => {
                // Raft drops proposals during a transfer.
                self.propose_forwarded();
                self.propose_local();
                self.node.transfer_leader(to);
            }
            Input::Campaign => {
                if let Err(error) = self.node.campaign() {
                    tracing::debug!(%error, "failed to start an election");
                }
            }
        }
        self.draw_election_timeout();
        self.debug_assert_invariants();
    }

    /// Sets the current time from the caller's monotonic clock. The epoch is arbitrary.
    pub fn set_now(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
        self.proposals.set_now(self.now_ms);
    }

    /// Sets the wall-clock time for new entries. Must not be called until all members can decode it.
    pub(crate) fn set_time_of_day(&mut self, day_ms: u64) {
        self.clock.set_time_of_day(day_ms, self.now_ms);
    }

    /// Queues a proposal and returns its sequence number.
    pub fn propose(&mut self, proposal: Proposal) -> u64 {
        let seq = self.proposals.add(proposal, self.tick.0);
        self.count_concurrent();
        seq
    }

    /// Appends a few small commands to the leader's log now, ahead of all queued commands. The caller thus knows each entry that precedes
    /// them. Returns `false` if Raft drops the entry, which is not proposed again.
    pub(crate) fn append_now(&mut self, proposals: Vec<Proposal>) -> bool {
        let Some((data, seqs)) = self.proposals.pack_ahead(proposals, self.node.raft.term, self.tick) else {
            return true;
        };
        if self.node.propose(self.context().to_vec(), data).is_ok() {
            return true;
        }
        for seq in seqs {
            self.proposals.remove(seq);
        }
        false
    }

    /// Returns the entries that were appended since the last [`drain`](Self::drain).
    pub(crate) fn undrained_entries(&self) -> &[Entry] {
        self.node.raft.raft_log.unstable_entries()
    }

    /// Proposes a configuration change on the leader. Fails if another change is pending, because Raft would silently drop the new one
    /// (rule 21). Returns the index and term of the entry. The change takes effect only if an entry with that index and term is applied.
    pub fn propose_conf_change(&mut self, change: &ConfChangeV2) -> Result<(LogIndex, Term), ConfChangeError> {
        let raft = &self.node.raft;
        if raft.state != StateRole::Leader || raft.lead_transferee.is_some() || self.options.witness {
            return Err(ConfChangeError::NotLeader);
        }
        let leaving = change.changes.is_empty();
        if raft.has_pending_conf()
            || !raft.apply_to_current_term()
            || (raft.prs().conf().to_conf_state().voters_outgoing.is_empty() == leaving)
        {
            return Err(ConfChangeError::Busy);
        }
        let term = raft.term;
        let context = self.context().to_vec();
        match self.node.propose_conf_change(context, change.clone()) {
            Ok(()) => {
                if mutant!(ConfAtAppend) {
                    // The injected bug ignores the result.
                    let _ = self.node.apply_conf_change(change);
                }
                Ok((self.node.raft.raft_log.last_index(), term))
            }
            Err(_) => Err(ConfChangeError::Busy),
        }
    }

    /// Applies a configuration change to Raft. Must be called exactly when the state machine applies the entry (rule 22).
    pub fn apply_conf_change(&mut self, change: &ConfChangeV2) -> Result<ConfState, Error> {
        let before = self.matched_before_change();
        let conf_state = self.node.apply_conf_change(change)?;
        self.note_departures(before);
        self.await_roles(&conf_state.learners);
        self.note_own_membership();
        // An older snapshot lacks the members that this change added, and Raft rejects a snapshot that does not contain the receiver.
        if !mutant!(OldOffer) {
            self.node.mut_store().offer_snapshot(None);
        }
        let raft = &mut self.node.raft;
        if raft.state == StateRole::Leader && !raft.promotable() && !mutant!(RemovedLeader) {
            // In raft-rs, a removed leader does not step down and panics on the next acknowledgement.
            raft.become_follower(raft.term, raft::INVALID_ID);
        }
        self.draw_election_timeout();
        Ok(conf_state)
    }

    /// Whether entries that this member acknowledged are missing from its log, because the data directory is an older copy or the disk lost
    /// synced data. The member then sends no votes or acknowledgements, which could be counted twice (rule 9).
    pub fn has_lost_log(&self) -> bool {
        self.has_lost_log
    }

    /// Whether committed entries are waiting to be applied. A received snapshot must wait for them. Otherwise it would be installed first,
    /// and a configuration change among the entries would be applied twice.
    pub(crate) fn is_applying(&self) -> bool {
        self.delivery.is_applying()
    }

    /// Returns the effects of all inputs since the last call.
    pub fn drain(&mut self) -> Effects {
        self.run_leader_clock();
        self.transfer_from_witness();
        self.propose_queued();
        self.begin_read_round();
        self.handle_readies();
        self.announce_commit();
        self.handle_readies();
        self.draw_election_timeout();
        self.omit_sent_entries();
        self.mark_responses();
        self.effects.messages.iter_mut().for_each(|message| self.health.annotate(message));
        let store = self.node.mut_store();
        self.effects.fetch = store.take_fetch_requests();
        self.effects.snapshot_wanted |= store.take_snapshot_request();
        self.effects.witness_snapshots = store.take_witness_requests();
        if self.options.witness {
            // The state of a witness would erase the keys of the receiver.
            self.effects.snapshot_wanted = false;
        }
        self.debug_assert_invariants();
        std::mem::take(&mut self.effects)
    }

    fn handle_readies(&mut self) {
        while self.node.has_ready() {
            self.handle_ready();
        }
    }

    fn handle_tick(&mut self) {
        self.tick += 1;
        if self.has_lost_log {
            return;
        }
        let expired = self.proposals.expire(self.tick.0);
        self.effects.expired.extend(expired);
        self.act_on_suspicion();
        if self.resubmission_is_safe() {
            self.repeat_lost_proposals();
        }
        let heartbeat_ticks = self.options.heartbeat_ticks.max(2) as u64;
        let most = 2 * (self.options.election_ticks as u64).max(heartbeat_ticks);
        self.reads.handle_tick(self.tick, 2 * heartbeat_ticks, most);
        let raft = &self.node.raft;
        if raft.state != StateRole::Leader && raft.raft_log.persisted < raft.raft_log.last_index() && raft.prs().is_singleton() {
            // raft-rs asserts that a new leader's log is durable; a sole voter elects itself within one call.
            return;
        }
        let target = self.transfer_target();
        self.tick_raft();
        if let Some(to) = target
            && self.is_leader()
            && self.transfer_target().is_none()
        {
            self.note_failed_transfer(to);
        }
        self.repeat_election_request();
        self.replicate_to_departing();
        self.note_growth();
        self.note_commits();
        self.tick_witnesses();
        self.tick_candidacy();
        self.trim_cache();
    }

    fn trim_cache(&mut self) {
        let settled = self.delivery.settled_index();
        let max_bytes = if self.options.witness {
            MAX_WITNESS_CACHED_BYTES
        } else {
            MAX_CACHED_BYTES
        };
        self.node.mut_store().trim(settled, max_bytes);
    }

    fn tick_raft(&mut self) {
        let raft = &self.node.raft;
        let state_before = raft.state;
        if raft.leader_id != raft::INVALID_ID {
            self.elections.note_leader();
        }
        // No peer can respond before this sync, which holds back all messages (rule 3). The time is not their silence.
        if state_before != StateRole::Leader && raft.leader_id == raft::INVALID_ID && !self.is_bound() && !mutant!(FixedElectionTimeout) {
            self.elections.note_sync_tick();
            return;
        }
        if self.is_installing() && raft.election_elapsed + 1 >= raft.randomized_election_timeout() {
            // Keep the election timeout expired, so that this member still grants votes.
            self.node.raft.election_elapsed = self.options.election_ticks.max(raft.election_elapsed);
        } else if self.node.tick() && matches!(self.node.raft.state, StateRole::PreCandidate | StateRole::Candidate) {
            self.elections.note_campaign(state_before);
        }
    }

    /// Whether a snapshot has replaced the log and is not yet durable and applied. Starting an election in this state panics in raft-rs
    /// 0.7, which scans the entries covered by the snapshot for configuration changes.
    fn is_installing(&self) -> bool {
        self.node
            .store()
            .first_index()
            .is_ok_and(|first| self.node.raft.raft_log.applied + 1 < first)
    }

    /// Whether an entry of the current term is applied. All surviving entries of earlier terms precede it, so proposals that are still
    /// pending were lost and must be proposed again.
    fn resubmission_is_safe(&self) -> bool {
        self.node.raft.leader_id != raft::INVALID_ID && self.node.raft.apply_to_current_term()
    }

    fn repeat_lost_proposals(&mut self) {
        let timeout = self.options.election_ticks as u64;
        // A witness does not apply markers. Its only command is small.
        let max_age = if self.options.witness { timeout } else { u64::MAX };
        self.proposals.requeue(self.node.raft.term, self.tick.0, max_age);
        // The commands of a leader are in its log.
        if !self.is_leader() && !self.options.witness {
            self.proposals.mark_overdue(self.tick, timeout);
        }
    }

    fn handle_message(&mut self, message: Message) {
        if self.has_lost_log {
            return;
        }
        if let Err(reason) = validate::check(&self.node, &message).and_then(|()| validate::check_role(&message, self.options.witness)) {
            self.has_lost_log |= reason == validate::LOST_LOG;
            let kind = message.get_msg_type();
            // Warn once per sender and reason, because some rejections recur with every heartbeat.
            if self.refused.len() < MAX_LOGGED_REJECTIONS && self.refused.insert((message.from, reason)) {
                tracing::warn!(from = message.from, ?kind, %reason, "rejected a Raft message");
            } else {
                tracing::debug!(from = message.from, ?kind, %reason, "rejected a Raft message");
            }
            return;
        }
        let has_responded_in_tick = self.contacts.last_response(message.from) == Some(self.tick);
        self.contacts.note(message.from, self.tick, is_response(&message));
        self.note_alive(message.from);
        self.health.note(&message, self.node.raft.term);
        self.announcements.note_received(&message);
        self.note_departing(&message);
        self.note_witness(&message);
        self.note_candidate(&message);
        if self.declines_pre_vote(&message) {
            return;
        }
        if message.get_msg_type() == MessageType::MsgReadIndex && !self.is_leader() {
            // raft-rs would forward the request under the ID of its sender, which the next receiver rejects. The sender retries (rule 18).
            return;
        }
        if message.get_msg_type() == MessageType::MsgReadIndex && self.is_confirmed_by(message.from) {
            return self.return_read_index(message);
        }
        // The request of a former leader can arrive late.
        if message.get_msg_type() == MessageType::MsgTimeoutNow && (message.from != self.node.raft.leader_id || self.is_installing()) {
            return;
        }
        let brings_entries =
            matches!(message.get_msg_type(), MessageType::MsgAppend | MessageType::MsgPropose) && !message.entries.is_empty();
        if brings_entries && self.is_apply_behind() {
            return;
        }
        if self.yields_to(&message) {
            self.elections.note_yield();
            self.node.raft.become_follower(self.node.raft.term, raft::INVALID_ID);
        }
        let (kind, from) = (message.get_msg_type(), message.from);
        if kind == MessageType::MsgPropose {
            return self.queue_forwarded(message);
        }
        let is_rejection = kind == MessageType::MsgAppendResponse && message.reject && message.term == self.node.raft.term;
        let (index, before) = (message.index, self.position_of(from));
        let confirms_read = kind == MessageType::MsgHeartbeatResponse && !message.context.is_empty() && message.term == self.node.raft.term;
        let is_late_candidacy = self.is_late_candidacy(&message);
        let stepped = if confirms_read && has_responded_in_tick {
            self.step_without_append(message)
        } else {
            self.node.step(message)
        };
        if let Err(error) = stepped {
            tracing::debug!(%error, ?kind, "failed to step a Raft message");
        }
        if is_rejection && self.is_leader() {
            self.note_rejection(from, index, before);
        }
        if kind == MessageType::MsgTimeoutNow && self.node.raft.state == StateRole::Candidate {
            self.note_requested_election(from);
        }
        if is_late_candidacy {
            self.regain_leadership();
        }
        self.give_successor_time_to_vote();
        self.follow_witness(from, kind);
    }

    /// Restarts the timer of a transfer if the successor has just caught up. Raft aborts a transfer one election timeout after its start,
    /// and appends again. A successor that is still syncing its vote would then lack entries, and depose this leader without winning.
    fn give_successor_time_to_vote(&mut self) {
        let raft = &mut self.node.raft;
        let last_sent = raft.msgs.last().map(Message::get_msg_type);
        if last_sent == Some(MessageType::MsgTimeoutNow) {
            raft.election_elapsed = 0;
        }
    }

    /// Whether this member gives up its pre-vote for a simultaneous one of a peer. Both would otherwise become candidates and split the
    /// vote. That is likely if their requests have waited for slow syncs, which also make the next election expensive.
    fn yields_to(&self, message: &Message) -> bool {
        let raft = &self.node.raft;
        if raft.state != StateRole::PreCandidate || message.get_msg_type() != MessageType::MsgRequestPreVote {
            return false;
        }
        let can_win = message.term > raft.term && raft.raft_log.is_up_to_date(message.index, message.log_term);
        can_win && message.from < raft.id && self.elections.may_yield()
    }

    fn handle_persisted(&mut self, synced: ReadyNumber) {
        let completed = self.durability.complete(synced, &mut self.effects.messages);
        self.node.on_persist_ready(completed.0);
        self.delivery.maybe_open_gate(completed, &mut self.effects.apply);
        self.advance_apply();
    }

    fn handle_applied(&mut self, index: LogIndex, cluster_time_ms: u64, settled: &[u64]) {
        self.delivery.note_applied(index);
        self.advance_apply();
        // A catch-up applies many megabytes between two ticks. Only a leader needs applied entries, for its followers.
        if !self.is_leader() {
            self.trim_cache();
        }
        self.clock.note_applied(cluster_time_ms);
        for &seq in settled {
            self.proposals.settle(seq);
        }
    }

    /// Raft requires applied entries to be durable in its log. After a snapshot, the state machine can briefly be ahead of the log.
    fn advance_apply(&mut self) {
        let log = &self.node.raft.raft_log;
        let reachable = self.delivery.applied_index().min(log.persisted).min(log.committed);
        if reachable > log.applied {
            self.node.advance_apply_to(reachable);
        }
    }

    fn run_leader_clock(&mut self) {
        let raft = &self.node.raft;
        if raft.state != StateRole::Leader {
            self.clock.stop();
        } else if raft.apply_to_current_term() {
            self.clock.run(raft.term, self.now_ms);
        }
    }

    /// Returns the cluster time, which advances only on the leader ([`cluster_clock`]).
    pub(crate) fn stamp(&self) -> Stamp {
        self.clock.stamp(self.now_ms)
    }

    fn context(&self) -> Bytes {
        self.clock.context(self.now_ms)
    }

    fn stamp_entries(&self, message: &mut Message) {
        let stamp = self.context();
        for entry in message.mut_entries() {
            entry.context = stamp.clone();
        }
    }

    /// Whether unapplied entries exceed their memory limit. Applied entries are evicted down to [`MAX_CACHED_BYTES`], so any excess is
    /// unapplied. Below this limit, a commit needs only the logs of a quorum, however slow their stores are.
    fn is_apply_behind(&self) -> bool {
        self.node.store().cached_bytes() > MAX_CACHED_BYTES + self.options.max_unapplied_bytes
    }

    /// Whether a ReadIndex round can start immediately. If so, the caller submits all waiting reads as one batch.
    pub fn can_begin_read(&self) -> bool {
        !self.reads.is_full() && self.collects_reads_until().is_none() && self.takes_reads()
    }

    /// raft-rs silently drops ReadIndex requests before the first commit of the term (rule 19), because writes that an earlier leader
    /// acknowledged can be ahead of the new leader's commit index.
    fn takes_reads(&self) -> bool {
        let raft = &self.node.raft;
        raft.leader_id != raft::INVALID_ID && (raft.commit_to_current_term() || mutant!(ReadInAnyTerm))
    }

    /// Whether this leader and the follower that asks for a read index or relays a renewal are a quorum, as in a cluster of three.
    ///
    /// A follower asks only the leader of its current term. Both have thus been in this term or an earlier one after the request
    /// arrived, which is all that a round of heartbeats would prove (rule 16).
    pub(crate) fn is_confirmed_by(&self, follower: u64) -> bool {
        let raft = &self.node.raft;
        let is_quorum = raft.prs().has_quorum(&[raft.id, follower].into_iter().collect());
        is_quorum && raft.commit_to_current_term()
    }

    pub(crate) fn commit_index(&self) -> LogIndex {
        self.node.raft.raft_log.committed
    }

    fn return_read_index(&mut self, mut request: Message) {
        let raft = &self.node.raft;
        let mut response = Message {
            from: raft.id,
            to: request.from,
            term: raft.term,
            index: raft.raft_log.committed,
            entries: request.take_entries(),
            ..Message::default()
        };
        response.set_msg_type(MessageType::MsgReadIndexResp);
        self.effects.messages.push(response);
    }

    fn begin_read_round(&mut self) {
        let raft = &self.node.raft;
        let takes_reads = self.takes_reads();
        self.reads.watch_leader(raft.term, raft.leader_id);
        if takes_reads && let Some(context) = self.reads.begin_round(self.tick) {
            self.batching.note_read_round(self.now_ms);
            if mutant!(ReadInAnyTerm) && self.is_leader() && !self.node.raft.commit_to_current_term() {
                let index = self.node.raft.raft_log.committed;
                self.effects.reads.extend(self.reads.finish_round(&context, index));
                return;
            }
            if mutant!(ReadWithoutQuorum) {
                let index = self.delivery.applied_index();
                self.effects.reads.extend(self.reads.finish_round(&context, index));
                return;
            }
            self.node.read_index(context);
        }
    }

    fn draw_election_timeout(&mut self) {
        let raft = &self.node.raft;
        let ticks = self.elections.timeout_ticks(&self.options, raft.term, raft.state, self.abstains());
        self.node.raft.set_randomized_election_timeout(ticks);
    }
}

/// Sets all options explicitly, because several defaults of raft-rs are unsafe or unbounded.
fn raft_config(options: &Options, applied_index: LogIndex) -> raft::Config {
    raft::Config {
        id: options.id,
        election_tick: options.election_ticks,
        heartbeat_tick: options.heartbeat_ticks,
        min_election_tick: options.election_ticks,
        max_election_tick: election::max_timeout_ticks(options),
        applied: applied_index,
        max_size_per_msg: options.max_message_bytes,
        max_inflight_msgs: options.max_inflight,
        check_quorum: true,
        pre_vote: true,
        read_only_option: raft::ReadOnlyOption::Safe,
        skip_bcast_commit: true,
        batch_append: true,
        priority: 0,
        max_uncommitted_size: MAX_UNCOMMITTED_BYTES,
        max_committed_size_per_ready: MAX_COMMITTED_BYTES,
    }
}
