//! Sans-I/O replica (PURE). [`Replica::step`] and [`Replica::tick`] take events, and [`Replica::drain`] returns the resulting jobs.
//!
//! The replica makes all decisions of a member: the order of effects, snapshot transfer, log compaction, periodic maintenance ([`duties`]),
//! leader requests and membership changes ([`membership`]). It uses no threads, channels, clocks or disks.
//! `metcd_server::raft_loop` executes the jobs on threads and tasks, and the simulation (`tests/sim`) executes them on simulated
//! machines.
//!
//! *Invariants*
//! - Jobs are executed in the order of emission. The log, the state machine and checkpoints each have a queue.
//! - The log is reset for a received snapshot only after the snapshot is durably installed (rule 11).
//! - Each leader request gets exactly one response.
//!
//! Debug builds check the bookkeeping after each step, tick and drain.

pub mod admission;
mod advertised;
pub mod applier;
mod apply_delay;
mod auth_barrier;
pub mod boot;
mod calls;
mod catch_up;
mod change;
mod checkpoint_schedule;
mod copies;
mod deferred;
mod duties;
mod job;
mod lease_clock;
mod leases;
pub(crate) mod membership;
pub mod reconcile;
mod request;
mod retention;
mod snapshots;
mod steady;
mod transfer;
mod witness;

use std::collections::{BTreeMap, BTreeSet};

use raft::eraftpb::{ConfChangeV2, ConfState, Entry, HardState, Message};

pub use advertised::{Advertised, AdvertisedInfo};
pub use auth_barrier::AuthBarrier;
pub use job::{ApplyJob, CheckpointJob, Fatal, Job, LogJob, Verdict};
pub use leases::is_kept_record;
pub use request::{LeaderError, LeaderReply, LeaderRequest, NewMember};
pub use steady::SteadyClock;

use crate::consensus::log::FetchRequest;
use crate::consensus::proposals::Proposal;
use crate::consensus::{Consensus, Effects, Input, LogIndex, PeerProgress, Term, Tick, View, Vitals, is_response};
use crate::state::command::HashReport;
use crate::state::lease::LeaseChange;
use crate::state::{SnapshotView, StateReader, level};
use crate::wal::LogStart;

/// Largest member ID. IDs must be exact in JSON parsers that represent numbers as doubles.
pub const MAX_MEMBER_ID: u64 = (1 << 53) - 1;

/// Static configuration of the replica, in addition to the consensus options.
#[derive(Debug)]
pub struct Options {
    /// ID of this member.
    pub id: u64,
    /// Boot ID of this member.
    pub boot: u64,
    /// Identifies the local data directory.
    pub incarnation: u64,
    /// The feature level to advertise.
    pub feature_level: u32,
    /// Length of a tick.
    pub tick_ms: u64,
    /// Ticks between heartbeats.
    pub heartbeat_ticks: usize,
    /// Ticks of an election timeout.
    pub election_ticks: u64,
    /// Number of applied entries between checkpoints (a snapshot file or a store sync).
    pub snapshot_entries: u64,
    /// Number of log entries retained before a checkpoint.
    pub keep_entries: u64,
    /// Ticks for which an unused snapshot offer is kept for further requests.
    pub offer_ticks: u64,
    /// The store is crash-safe, so a checkpoint is a sync without a snapshot file.
    pub store_survives_crashes: bool,
    /// Committed entries can be applied before the local sync, because the store becomes durable only through a checkpoint.
    pub applies_unsynced: bool,
    /// The retention of history of any size, in milliseconds.
    pub retain_history_ms: u64,
    /// The retention of history within its [budget](crate::resources::history). `history.retain` sets both retentions.
    pub retain_small_history_ms: u64,
    /// `history.retain_revisions`
    pub retain_revisions: u64,
    /// Time between two automatic compactions, and before the first one, unless the history would get too old.
    pub compaction_interval_ms: u64,
    /// `idempotency.retain`, in milliseconds.
    pub retain_idempotency_ms: u64,
    /// Configured name and URLs of this member.
    pub own: AdvertisedInfo,
    /// Previously advertised name and URLs.
    pub advertised: Advertised,
}

/// An input of the replica other than a tick. `F` is the runtime's handle to a received snapshot file.
#[derive(Debug)]
pub enum Event<F> {
    /// An admitted message of a peer.
    Message(Message),
    /// Requests a read index for the batch of reads with this token. See [`Replica::can_begin_read`].
    Read(u64),
    /// All log batches up to this number are durable.
    Persisted(u64),
    /// Leases that the state machine granted or removed. Delivered before the client gets its response.
    Leases(Vec<LeaseChange>),
    /// Progress of the state machine.
    Applied(ApplyProgress),
    /// Entries read back from the log.
    Fetched(FetchRequest, Vec<Entry>),
    /// A requested view of the state.
    View {
        view: Box<SnapshotView>,
        /// Whether the view is for a checkpoint instead of a snapshot offer.
        for_checkpoint: bool,
    },
    /// A snapshot was received completely and verified.
    SnapshotReceived {
        /// Raft's message, without data.
        message: Message,
        file: F,
    },
    /// A snapshot transfer finished.
    SnapshotSent {
        to: u64,
        /// Whether the transfer succeeded.
        ok: bool,
    },
    /// A received snapshot is durably installed.
    Installed(LogStart),
    /// A checkpoint completed. `None` means that it failed and is retried later.
    Durable(Option<Checkpoint>),
    /// A peer could not be reached.
    Unreachable(u64),
    /// A peer that was reachable refuses connections.
    ConnectionRefused(u64),
    /// A peer reports that this member was removed.
    RemovalNotice,
    /// A request that the leader must execute.
    Request {
        /// Request ID, returned in [`Job::Answer`].
        ticket: u64,
        request: LeaderRequest,
        /// Timeout of the request.
        within_ms: u64,
        /// The peer that relayed the request. It is responsible for finding the leader.
        relayed_by: Option<u64>,
    },
    /// Result of a [`Job::Relay`].
    Relayed {
        /// Request ID from the job.
        ticket: u64,
        /// Attempt number from the job.
        attempt: u32,
        /// The leader's response or an error.
        result: Result<LeaderReply, LeaderError>,
    },
}

/// Progress of the state machine, reported in [`Event::Applied`].
#[derive(Debug, Clone, Default)]
pub struct ApplyProgress {
    /// Applied index.
    pub index: LogIndex,
    /// Cluster time of the state.
    pub cluster_time_ms: u64,
    /// Sequence numbers of the completed local proposals.
    pub settled: Vec<u64>,
    /// A new state hash to report to the cluster.
    pub hash_report: Option<HashReport>,
}

/// A durable copy of the state outside the log.
#[derive(Debug, Clone, Copy)]
pub struct Checkpoint {
    /// Applied index.
    pub index: LogIndex,
    /// Bytes of the snapshot file, 0 for a store on disk.
    pub bytes: u64,
}

/// Conditions of the machine and the network that the runtime reports on each tick.
#[derive(Debug, Clone, Default)]
pub struct Observed {
    /// Writes are rejected because the disk is nearly full.
    pub is_disk_full: bool,
    /// The history before this revision exceeds the [budget](crate::resources::history).
    pub history_over_budget: u64,
    /// The processors are the limit, so larger batches pay off.
    pub is_busy: bool,
    /// Peers that recently initiated a request. A response does not prove that a peer can reach this member.
    pub reached_by: BTreeSet<u64>,
    /// Peers that have reported for an election timeout that they cannot reach this member.
    pub unreached_by: Vec<u64>,
    /// The inputs of the health verdict.
    pub vitals: Vitals,
}

/// The decision logic of one member. See the module documentation.
pub struct Replica<F> {
    options: Options,
    core: Consensus,
    reader: StateReader,
    tick: Tick,
    now_ms: u64,
    observed: Observed,
    /// Time of the last response from each peer, which proves a complete round trip.
    last_response_ms: BTreeMap<u64, u64>,
    leadership: (Term, u64),
    snapshots: snapshots::Snapshots<F>,
    leases: leases::Leases,
    duties: duties::Duties,
    retention: retention::Retention,
    calls: BTreeMap<u64, request::LeaderCall>,
    deferred: BTreeMap<u64, deferred::Received>,
    tasks: membership::Tasks,
    witnesses: witness::Witnesses,
    jobs: Vec<Job<F>>,
}

impl<F> Replica<F> {
    /// Creates a replica from a newly started consensus layer. `durable_index` is the index of the last checkpoint.
    pub fn new(mut core: Consensus, reader: StateReader, options: Options, durable_index: LogIndex) -> Replica<F> {
        if core.view().voters == [options.id] {
            core.step(Input::Campaign);
        }
        let log_size = core.take_log_size();
        let state_bytes = if options.store_survives_crashes {
            0
        } else {
            reader.logical_bytes()
        };
        let snapshots = snapshots::Snapshots::new(durable_index, log_size, &options, state_bytes, reader.is_witness());
        Replica {
            leadership: core.leadership(),
            core,
            tick: Tick(0),
            now_ms: 0,
            observed: Observed::default(),
            last_response_ms: BTreeMap::new(),
            snapshots,
            leases: leases::Leases::new(reader.applied_index()),
            duties: duties::Duties::default(),
            retention: retention::Retention::default(),
            calls: BTreeMap::new(),
            deferred: BTreeMap::new(),
            tasks: membership::Tasks::default(),
            witnesses: witness::Witnesses::default(),
            jobs: Vec::new(),
            reader,
            options,
        }
    }

    /// Advances the monotonic time for leases and cluster time.
    pub fn set_now(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
        self.core.set_now(self.now_ms);
    }

    /// Sets the wall-clock time that the leader records with changes. It is only informational.
    pub fn set_time_of_day(&mut self, day_ms: u64) {
        if self.reader.feature_level() >= level::CHANGE_TIMES {
            self.core.set_time_of_day(day_ms);
        }
    }

    /// Queues a proposal and returns its sequence number. The state machine returns the result unless the proposal [expires](Job::Expire).
    pub fn propose(&mut self, proposal: Proposal) -> u64 {
        self.core.propose(proposal)
    }

    /// Applies a configuration change to Raft when the state machine reaches its entry (rule 22).
    ///
    /// # Errors
    /// Raft rejects the committed change, which is fatal for this member.
    pub fn apply_conf_change(&mut self, change: &ConfChangeV2) -> raft::Result<ConfState> {
        self.core.apply_conf_change(change)
    }

    /// Processes one event.
    pub fn step(&mut self, event: Event<F>) {
        match event {
            Event::Message(message) => {
                if is_response(&message) {
                    self.last_response_ms.insert(message.from, self.now_ms);
                }
                self.core.step(Input::Message(message));
            }
            Event::Read(token) => self.core.step(Input::Read(token)),
            Event::Persisted(number) => self.core.step(Input::Persisted(number)),
            Event::Leases(changes) => self.note_lease_changes(changes),
            Event::Applied(applied) => self.handle_applied(applied),
            Event::Fetched(fetch_request, entries) => self.core.step(Input::Fetched(fetch_request, entries)),
            Event::View {
                view,
                for_checkpoint: true,
            } => self.queue_checkpoint(view),
            Event::View {
                view,
                for_checkpoint: false,
            } => self.offer_snapshot(*view),
            Event::SnapshotReceived { message, file } => self.handle_received_snapshot(message, file),
            Event::SnapshotSent { to, ok } => self.handle_sent_snapshot(to, ok),
            Event::Installed(start) => self.handle_installed_snapshot(start),
            Event::Durable(checkpoint) => self.handle_checkpoint(checkpoint),
            Event::Unreachable(peer) => self.core.step(Input::Unreachable(peer)),
            Event::ConnectionRefused(peer) => self.core.step(Input::ConnectionRefused(peer)),
            Event::RemovalNotice => self.core.step(Input::RemovalNotice),
            Event::Request {
                ticket,
                request,
                within_ms,
                relayed_by,
            } => self.handle_request(ticket, request, within_ms, relayed_by),
            Event::Relayed { ticket, attempt, result } => self.handle_relayed(ticket, attempt, result),
        }
        self.debug_assert_invariants();
    }

    /// Advances the replica by `ticks` ticks to the time `now_ms`.
    pub fn tick(&mut self, ticks: u32, now_ms: u64, observed: Observed) {
        for _ in 0..ticks {
            self.tick += 1;
            self.core.step(Input::Tick);
        }
        self.set_now(now_ms);
        self.core.step(Input::Load { is_busy: observed.is_busy });
        self.observed = observed;
        self.withdraw_old_offer();
        self.follow_catch_up();
        self.maybe_make_checkpoint();
        if self.observed.is_disk_full {
            self.compact_log();
        }
        self.check_own_membership();
        self.check_health();
        self.run_duties();
        self.advance_tasks();
        self.advance_calls();
        self.time_out_renewals();
        self.debug_assert_invariants();
    }

    /// Appends all pending jobs to `jobs`.
    pub fn drain(&mut self, jobs: &mut Vec<Job<F>>) {
        self.collect_jobs();
        // A renewal that was confirmed just now must not wait for the next event.
        if self.leases.needs_withdrawal() {
            self.collect_jobs();
        }
        jobs.append(&mut self.jobs);
        self.debug_assert_invariants();
    }

    /// Panics in a debug build if the bookkeeping is inconsistent. Each check takes constant time, and holds for every message of a peer.
    fn debug_assert_invariants(&self) {
        if cfg!(debug_assertions) {
            self.snapshots.assert_invariants(self.core.is_applying());
            self.leases.assert_invariants();
        }
    }

    fn collect_jobs(&mut self) {
        self.begin_renewals();
        self.begin_withdrawal();
        let Effects {
            mut messages,
            persist,
            mut apply,
            reads,
            fetch,
            snapshot_wanted,
            witness_snapshots,
            expired,
        } = self.core.drain();
        self.core.mark_idle(&mut messages, || self.reader.may_have_watches());
        self.send(messages);
        for unit in persist {
            // The acknowledgement of these entries can commit an authentication change, so requests must wait from now on (rule 31).
            if let Some(barrier) = AuthBarrier::appended(&unit.entries)
                && !mutant!(NoAuthBarrierAtAppend)
            {
                self.jobs.push(Job::SetAuthBarrier(barrier));
            }
            self.note_appended(&unit.entries);
            self.persist(unit);
        }
        if self.options.applies_unsynced {
            apply.extend(self.core.take_unsynced(auth_barrier::needs_sync));
        }
        if let Some(last) = apply.last() {
            self.leases.delay.note_queued(last.index, self.now_ms);
            self.jobs.push(Job::Apply(ApplyJob::Entries(apply)));
        }
        for (token, index) in reads {
            if !self.confirm_renewals(token, index) {
                self.jobs.push(Job::ConfirmRead { token, index });
            }
        }
        self.jobs
            .extend(fetch.into_iter().map(|fetch_request| Job::Log(LogJob::Fetch(fetch_request))));
        if snapshot_wanted {
            self.request_view();
        }
        for to in witness_snapshots {
            self.send_witness_snapshot(to);
        }
        if !expired.is_empty() {
            self.end_withdrawal(&expired, false);
            self.jobs.push(Job::Expire(expired));
        }
        self.write_synced_checkpoint();
        self.drop_ignored_snapshot();
        self.follow_leadership();
    }

    /// Whether a ReadIndex round can start immediately. If so, the caller submits all waiting reads as one batch (rule 16).
    pub fn can_begin_read(&self) -> bool {
        self.core.can_begin_read()
    }

    /// Whether lease renewals need a ReadIndex round in the next [`drain`](Self::drain).
    pub fn wants_read(&self) -> bool {
        self.leases.has_waiting()
    }

    /// Returns the time at which [`drain`](Self::drain) must be called for requests that wait for a larger batch.
    pub fn batch_deadline_ms(&self) -> Option<u64> {
        self.core.batch_deadline_ms()
    }

    /// Returns the leader if its heartbeat is overdue. The caller tries to connect to it, and reports [`Event::ConnectionRefused`].
    pub fn silent_leader(&self) -> Option<u64> {
        self.core.silent_leader()
    }

    /// Takes the unwritten commit index for a graceful shutdown.
    pub fn take_lazy_hard_state(&mut self) -> Option<HardState> {
        self.core.take_lazy_hard_state()
    }

    /// Returns the last authentication change in the recovered log that is not applied. [`Job::SetAuthBarrier`] reports later changes.
    pub fn initial_auth_barrier(&self) -> AuthBarrier {
        if mutant!(NoAuthBarrierAtStart) {
            return AuthBarrier::default();
        }
        AuthBarrier::recovered(self.core.unapplied_entries()).unwrap_or_default()
    }

    /// Returns the consensus layer for inspection.
    pub fn consensus(&self) -> &Consensus {
        &self.core
    }

    /// Returns the current consensus state.
    pub fn view(&self) -> View {
        self.core.view()
    }

    /// Returns the replication progress of all members. Empty except on the leader.
    pub fn progress(&self) -> Vec<PeerProgress> {
        let (mut peers, commit_index) = (self.core.progress(), self.core.view().commit_index);
        for peer in peers.iter_mut().filter(|peer| peer.id != self.options.id) {
            peer.lags |= self.lacks_many_bytes(peer.match_index, commit_index);
            peer.witness |= self.reader.member(peer.id).is_some_and(|member| member.witness);
            peer.reaches_leader = self.observed.reached_by.contains(&peer.id);
        }
        peers
    }

    fn handle_applied(&mut self, applied: ApplyProgress) {
        let ApplyProgress {
            index,
            cluster_time_ms,
            settled,
            hash_report,
        } = applied;
        self.end_withdrawal(&settled, true);
        self.core.step(Input::Applied {
            index,
            cluster_time_ms,
            settled,
        });
        if hash_report.is_some() {
            self.duties.hash_report = hash_report;
        }
        self.take_arrived_snapshot();
        self.leases.delay.note_applied(index, self.now_ms);
        self.renew_applied(index);
        self.advance_deferred();
        self.advance_tasks();
    }

    /// Retries pending calls and tasks after a leader change.
    fn follow_leadership(&mut self) {
        let now = self.core.leadership();
        if self.leadership != now {
            self.leadership = now;
            self.abandon_withdrawal();
            self.advance_tasks();
            self.advance_calls();
        }
    }

    /// Whether this member executes leader requests. An elected witness leaves them to its successor.
    fn leads(&self) -> bool {
        self.core.leadership().1 == self.options.id && !self.core.is_leading_witness()
    }

    /// Stops a member that was removed or lost its log. It must not campaign, vote or serve again.
    fn check_own_membership(&mut self) {
        if self.core.has_left() {
            self.jobs.push(Job::Stop(Fatal::removed()));
        }
        if self.core.has_lost_log() {
            self.jobs.push(Job::Stop(Fatal::outdated(
                "the Raft log lacks entries that this member acknowledged to the leader: the data directory is an older copy, or the \
                 disk lost synced data",
            )));
        }
    }
}
