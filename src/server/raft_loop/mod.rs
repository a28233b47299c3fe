//! Executes the jobs of a [`Replica`]. A task on the peer thread owns the replica. The log, the state machine and checkpoints each have a
//! thread. This file contains the task and starts the threads.
//!
//! ```text
//!  Node ──propose/read/request──▶ Replica ──Log─────▶ log thread ────Persisted──▶ Replica
//!  peers ──messages─────────────▶    │    ──Send────▶ Transport ─▶ peers
//!                                    └────Apply─────▶ apply thread ──Applied────▶ Replica, results ─▶ Node
//! ```
//!
//! The channels are unbounded, but their producers are limited. Events are limited by `raft.proposal_queue`, one read batch, the
//! transport's windows and one unit of work per thread. Log jobs are limited by Raft's uncommitted bytes and in-flight appends. Apply jobs
//! are limited by [`metcd_core::consensus::Options::max_unapplied_bytes`].

mod apply;
mod auth_gate;
mod backlog;
mod backup_status;
mod checkpoints;
mod clock;
mod cluster_check;
mod data_age;
mod error;
mod event;
mod garbage;
mod history_budget;
mod lifecycle;
mod load;
mod log;
mod log_metrics;
mod progress;
mod quotas;
mod reach;
mod read_gate;
mod renewals;
mod shared;
mod stages;
#[cfg(test)]
mod tests;
mod time_of_day;

use std::collections::HashMap;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

use bytes::Bytes;
use raft::eraftpb::Message;
use tokio::runtime::Handle;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, JoinHandle};

use apply::ApplyWork;
use checkpoints::CheckpointWork;
use load::Load;
use log::LogWork;
use renewals::{Renewal, Renewals};
use shared::Published;

pub(crate) use crate::telemetry::{Histogram, HistogramView};
pub(crate) use backlog::{AppliedBatch, Dropped, Link, Predecessor};
pub(crate) use backup_status::{BackupShared, BackupStatus, OwnerId, PeerBackup, PeerReport};
pub(crate) use cluster_check::{CheckReport, CheckState};
pub(crate) use error::Unavailable;
pub(crate) use error::{ProposeError, TimeoutCause};
pub(crate) use event::{Event, Queued, Reply};
pub(crate) use history_budget::follow_history_budget;
pub(crate) use lifecycle::Phase;
pub(crate) use log_metrics::{WalMetrics, WalShare};
pub(crate) use quotas::count_quotas;
pub(crate) use read_gate::ReadGate;
pub(crate) use shared::{NodeShared, SharedParts};
pub(crate) use stages::{ApplyTimes, StageTimes, Stages};
pub(crate) use time_of_day::now_ms;

use metcd_core::consensus::{Persist, Vitals, Wait};
use metcd_core::replica::admission::Peer;
use metcd_core::replica::applier::Applier;
use metcd_core::replica::{self, Fatal, Job, LeaderError, LeaderReply, LeaderRequest, LogJob, Observed, Replica};
use metcd_core::state::{SnapshotView, State};
use metcd_core::wal::Wal;
use metcd_storage::snapshot::SnapshotWriter;

use crate::transport::{SnapshotSource, Transport};

/// Maximum number of events processed before jobs are executed. Bounds the latency of the first event.
const MAX_EVENTS_PER_ROUND: usize = 4096;
/// Maximum number of missed ticks replayed after a process pause. More ticks would start needless elections.
const MAX_REPLAYED_TICKS: u32 = 3;
/// A peer that initiated no request in this interval may be unable to reach this member. A non-voter checks its membership every second.
const REACHED_WITHIN: Duration = Duration::from_secs(3);
/// Timeout per peer for a membership check.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// Configuration of the runtime.
pub(crate) struct Options {
    /// Length of a tick.
    pub tick: Duration,
    pub election_timeout: Duration,
    /// Data directory, in which the advertised name and URLs are recorded.
    pub data_dir: PathBuf,
    /// Directory of snapshot files.
    pub snapshot_dir: PathBuf,
    /// Time limit for one log or store operation. If it is exceeded, the process exits, so that it is restarted.
    pub hang_timeout: Duration,
}

/// The task and the threads, to be joined after [`Event::Stop`].
pub(crate) struct Threads {
    replica: JoinHandle<()>,
    others: Vec<std::thread::JoinHandle<()>>,
}

impl Threads {
    /// Waits for the task and all threads to finish.
    pub(crate) async fn join(self) {
        if let Err(error) = self.replica.await {
            tracing::error!(%error, "the replica task terminated abnormally");
        }
        let others = self.others;
        let joined = tokio::task::spawn_blocking(move || others.into_iter().all(|thread| thread.join().is_ok()));
        if !matches!(joined.await, Ok(true)) {
            tracing::error!("a replica thread terminated abnormally");
        }
    }
}

impl SnapshotSource for SnapshotWriter {
    fn next_chunk(&mut self) -> std::io::Result<Option<Bytes>> {
        SnapshotWriter::next_chunk(self).map_err(std::io::Error::other)
    }

    fn estimated_bytes(&self) -> u64 {
        SnapshotWriter::estimated_bytes(self)
    }
}

/// A pending leader request.
struct Request {
    reply: Option<oneshot::Sender<Result<LeaderReply, LeaderError>>>,
    /// Task that relays the request. It is aborted when obsolete, because a hung leader would tie up its resources.
    relayed: Option<AbortHandle>,
}

impl Request {
    fn answer(mut self, result: Result<LeaderReply, LeaderError>) {
        if let Some(reply) = self.reply.take() {
            // The caller may have timed out.
            let _ = reply.send(result);
        }
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        if let Some(relayed) = self.relayed.take() {
            relayed.abort();
        }
    }
}

struct RaftLoop {
    replica: Replica<PathBuf>,
    /// Buffer for the jobs of one round, reused to avoid allocations.
    jobs: Vec<Job<PathBuf>>,
    shared: Arc<NodeShared>,
    transport: Transport,
    options: Options,
    events: UnboundedReceiver<Event>,
    log_tx: Sender<LogWork>,
    apply_tx: Sender<ApplyWork>,
    checkpoint_tx: Sender<CheckpointWork>,
    /// Runtime for peer requests and small file writes.
    side: Handle,
    next_tick: Instant,
    log_watch: Wait,
    apply_watch: Wait,
    /// Start time of the snapshot transfer to each peer, for metrics.
    sending_since: HashMap<u64, Instant>,
    requests: HashMap<u64, Request>,
    renewals: Renewals,
    last_ticket: u64,
    peers: Vec<Peer>,
    /// Last published leader, for logging.
    led_by: u64,
    given_up: bool,
}

/// Starts the replica task on `runtime` and spawns the worker threads. `events` receives the events sent through `shared`.
#[expect(
    clippy::disallowed_methods,
    reason = "the producers of these queues are bounded, see the module documentation"
)]
pub(crate) fn start(
    replica: Replica<PathBuf>,
    wal: Box<dyn Wal>,
    state: State,
    shared: Arc<NodeShared>,
    transport: Transport,
    options: Options,
    (events, runtime): (UnboundedReceiver<Event>, &Handle),
) -> std::io::Result<Threads> {
    shared.auth_gate.set_barrier(replica.initial_auth_barrier());
    let (log_tx, log_rx) = channel();
    let (apply_tx, apply_rx) = channel();
    let (checkpoint_tx, checkpoint_rx) = channel();
    let applier = Applier::new(state, shared.id, shared.boot);
    let others = vec![
        log::spawn(wal, log_rx, shared.clone())?,
        apply::spawn(applier, apply_rx, shared.clone(), options.snapshot_dir.clone())?,
        checkpoints::spawn(checkpoint_rx, shared.clone(), options.snapshot_dir.clone())?,
    ];
    let task = RaftLoop {
        replica,
        jobs: Vec::new(),
        shared,
        transport,
        next_tick: Instant::now() + options.tick,
        options,
        events,
        log_tx,
        apply_tx,
        checkpoint_tx,
        side: Handle::current(),
        log_watch: Wait::default(),
        apply_watch: Wait::default(),
        sending_since: HashMap::new(),
        requests: HashMap::new(),
        renewals: Renewals::default(),
        last_ticket: 0,
        peers: Vec::new(),
        led_by: raft::INVALID_ID,
        given_up: false,
    };
    Ok(Threads {
        replica: runtime.spawn(task.run()),
        others,
    })
}

// ---- events in

impl RaftLoop {
    async fn run(mut self) {
        self.update_peers();
        let mut load = Load::of_this_thread();
        let mut timer = pin!(tokio::time::sleep_until(self.next_tick.into()));
        loop {
            self.perform();
            let collects_until = |last_batch_ms| self.replica.consensus().collects_until(last_batch_ms);
            let renewals_ms = self.renewals.send_due(collects_until, &self.shared, &self.transport);
            let deadlines_ms = [self.replica.batch_deadline_ms(), renewals_ms].into_iter().flatten();
            let deadlines = deadlines_ms.map(|at_ms| self.shared.clock.moment_of(at_ms));
            let wake_at = deadlines.fold(self.next_tick, Instant::min).into();
            // Most batches start before their deadline. One needless wake-up costs less than two resets for each of them.
            if wake_at < timer.deadline() || timer.is_elapsed() {
                timer.as_mut().reset(wake_at);
            }
            tokio::select! {
                event = self.events.recv() => match event {
                    Some(event) => if self.take_events(event) {
                        return self.stop();
                    },
                    None => return self.stop(),
                },
                // After a pause of this task, waiting renewals must precede the tick that expires their leases.
                () = &mut timer => match self.events.try_recv() {
                    Ok(event) => if self.take_events(event) {
                        return self.stop();
                    },
                    Err(_) => self.replica.set_now(self.shared.clock.now_ms()),
                },
            }
            self.make_ticks(&mut load);
        }
    }

    /// Processes `first` and further queued events. Returns `true` if the task must stop.
    fn take_events(&mut self, first: Event) -> bool {
        self.replica.set_now(self.shared.clock.now_ms());
        self.replica.set_time_of_day(time_of_day::now_ms());
        let mut next = Some(first);
        for _ in 0..MAX_EVENTS_PER_ROUND {
            let Some(event) = next.take() else { break };
            if self.handle(event) {
                return true;
            }
            next = self.events.try_recv().ok();
        }
        if let Some(event) = next {
            return self.handle(event);
        }
        false
    }

    fn handle(&mut self, event: Event) -> bool {
        match event {
            // Dropping the reply channel signals to the caller that the command was not proposed.
            Event::Propose { .. } if self.given_up => {}
            Event::Propose { proposal, reply } => {
                let seq = self.replica.propose(proposal);
                if let Some(Reply(reply)) = reply {
                    self.shared.waiting.replies.lock().insert(seq, reply);
                }
            }
            Event::ReadWanted => {}
            Event::Messages { messages, queued } => {
                drop(queued);
                for message in messages {
                    self.replica.step(replica::Event::Message(message));
                }
            }
            Event::PeersFound(peers) => {
                // A joining member needs these addresses only until its first snapshot provides the member list.
                if self.peers.is_empty() {
                    self.transport.set_peers(peers);
                }
            }
            Event::ConfChange { change, reply } => {
                let result = self.replica.apply_conf_change(&change);
                // Publish before reporting completion, because the next request is validated against the new configuration.
                self.publish();
                // The send fails only if the process is exiting.
                let _ = reply.send(result);
            }
            Event::Request {
                request,
                deadline,
                relayed_by,
                reply,
            } => {
                self.last_ticket += 1;
                self.requests.insert(
                    self.last_ticket,
                    Request {
                        reply: Some(reply),
                        relayed: None,
                    },
                );
                self.replica.step(replica::Event::Request {
                    ticket: self.last_ticket,
                    request,
                    within_ms: deadline.saturating_duration_since(tokio::time::Instant::now()).as_millis() as u64,
                    relayed_by,
                });
            }
            // The state of a witness must never become a backup.
            Event::Backup(_) if self.shared.is_witness => {}
            Event::Backup(reply) => self.to_apply(ApplyWork::Backup(reply)),
            Event::Replica(event) => {
                if let replica::Event::SnapshotSent { to, ok } = event
                    && let Some(since) = self.sending_since.remove(&to).filter(|_| ok)
                {
                    self.shared.metrics.snapshots_sent.observe(since.elapsed());
                }
                self.replica.step(event);
            }
            Event::GiveUp => {
                self.given_up = true;
                self.shared.waiting.replies.lock().clear();
            }
            Event::Stop => return true,
        }
        false
    }

    fn make_ticks(&mut self, load: &mut Load) {
        let mut due = 0_u32;
        while Instant::now() >= self.next_tick {
            self.next_tick += self.options.tick;
            due = due.saturating_add(1);
        }
        if due == 0 {
            return;
        }
        let made = due.min(MAX_REPLAYED_TICKS);
        let observed = self.observe(due - 1, load.was_busy());
        self.replica.tick(made, self.shared.clock.now_ms(), observed);
        if let Some(leader) = self.replica.silent_leader() {
            self.transport.probe(leader);
        }
        self.update_peers();
        self.renewals.send(&self.shared, &self.transport);
        self.check_threads(made);
        self.publish();
    }

    fn observe(&self, missed_ticks: u32, is_busy: bool) -> Observed {
        let ids = self.peers.iter().map(|peer| peer.id);
        let (_, leader) = self.replica.consensus().leadership();
        Observed {
            vitals: Vitals {
                missed_ticks: missed_ticks.into(),
                log_operation: self.shared.metrics.wal.turns.current(),
                store_operation: self.shared.metrics.apply_turns.current(),
                transfers: self.transport.transfers(),
                cannot_forward: self.transport.is_append_stream_down(leader),
                forward_timed_out: self.transport.has_append_timed_out(leader),
                round_trips_ms: self.transport.round_trips_ms(),
            },
            is_busy,
            is_disk_full: self.shared.resources.low_disk.read().is_some(),
            history_over_budget: self.shared.history_budget.exceeded_until(),
            reached_by: ids.filter(|&id| self.transport.is_reached_by(id, REACHED_WITHIN)).collect(),
            unreached_by: self.shared.unreached.lasting(self.options.election_timeout),
        }
    }
}

/// Queries the peers until one responds as leader or rejects this member. The transport reports a rejection.
async fn ask_whether_member(transport: Transport, leader: u64) {
    let mut members = transport.peers();
    members.sort_by_key(|&member| member != leader);
    for member in members {
        match transport.call(member, &LeaderRequest::Progress, ASK_TIMEOUT).await {
            // The peer is unavailable or not the leader. Try the next peer.
            Err(LeaderError::NoLeader | LeaderError::Timeout) => {}
            _ => break,
        }
    }
}

// ---- jobs out

impl RaftLoop {
    /// Executes all pending jobs. If that permits a read round, it starts immediately, because its readers have already sent their
    /// wake-up event.
    fn perform(&mut self) {
        self.perform_once();
        if self.replica.can_begin_read() && (self.shared.reads.is_wanted() || self.replica.wants_read()) {
            self.perform_once();
        }
    }

    fn perform_once(&mut self) {
        if self.replica.can_begin_read()
            && let Some(token) = self.shared.reads.start_round()
        {
            self.replica.step(replica::Event::Read(token));
        }
        let mut jobs = std::mem::take(&mut self.jobs);
        self.replica.drain(&mut jobs);
        for job in jobs.drain(..) {
            self.execute(job);
        }
        self.jobs = jobs;
        self.publish_leadership();
    }

    fn execute(&mut self, job: Job<PathBuf>) {
        match job {
            Job::Send(messages) => self.transport.send(messages),
            Job::SendSnapshot { message, view } => self.send_snapshot(message, *view),
            Job::Log(job) => self.to_log(LogWork::Job(job)),
            Job::SetAuthBarrier(barrier) => self.shared.auth_gate.set_barrier(barrier),
            Job::Apply(job) => self.to_apply(ApplyWork::Job(job, Instant::now())),
            Job::Checkpoint(job) => self.to_checkpoints(CheckpointWork::Job(job)),
            Job::ConfirmRead { token, index } => self.shared.reads.confirm(token, index),
            Job::Expire(expired) => {
                let mut replies = self.shared.waiting.replies.lock();
                for seq in expired {
                    replies.remove(&seq);
                }
            }
            Job::Relay {
                ticket,
                attempt,
                to,
                request,
                within_ms,
            } => {
                let Some(waiting) = self.requests.get_mut(&ticket) else { return };
                if matches!(request, LeaderRequest::KeepAlive { .. }) {
                    let renewal = Renewal {
                        ticket,
                        attempt,
                        to,
                        request,
                        within_ms,
                    };
                    return self.renewals.add(renewal, &self.shared, &self.transport);
                }
                let (shared, transport) = (self.shared.clone(), self.transport.clone());
                let relayed = self.side.spawn(async move {
                    let result = transport.call(to, &request, Duration::from_millis(within_ms)).await;
                    shared.send(Event::Replica(replica::Event::Relayed { ticket, attempt, result }));
                });
                if let Some(earlier) = waiting.relayed.replace(relayed.abort_handle()) {
                    earlier.abort();
                }
            }
            Job::Answer { ticket, result } => {
                if let Some(request) = self.requests.remove(&ticket) {
                    request.answer(result);
                }
            }
            Job::AskWhetherMember => {
                let (transport, leader) = (self.transport.clone(), self.replica.consensus().leadership().1);
                self.side.spawn(ask_whether_member(transport, leader));
            }
            Job::NoteAdvertised(reported) => {
                let data_dir = self.options.data_dir.clone();
                self.side.spawn_blocking(move || {
                    if let Err(error) = metcd_setup::datadir::advertised::write(&data_dir, &reported) {
                        tracing::warn!(
                            %error,
                            "cannot record the advertised name and URLs, the next start may advertise them again or miss a change"
                        );
                    }
                });
            }
            Job::Stop(fatal) => self.shared.fail(fatal),
        }
    }

    fn send_snapshot(&mut self, message: Message, view: SnapshotView) {
        self.sending_since.insert(message.to, Instant::now());
        self.transport.send_snapshot(message, Box::new(SnapshotWriter::new(view)));
    }

    fn publish(&self) {
        let consensus = self.replica.consensus();
        self.shared.publish(Published {
            view: self.replica.view(),
            peers: self.replica.progress(),
            proposals_pending: consensus.proposals_pending(),
            health: consensus.health().clone(),
        });
    }

    /// Publishes and logs a change of term or leader.
    fn publish_leadership(&mut self) {
        let (term, leader) = self.replica.consensus().leadership();
        if !self.shared.publish_leadership((term, leader)) {
            return;
        }
        self.publish();
        if leader == self.shared.id {
            tracing::info!(term, "became leader");
        } else if leader != raft::INVALID_ID {
            tracing::info!(term, leader, "following a leader");
        } else if self.led_by != raft::INVALID_ID {
            tracing::info!(term, last_leader = self.led_by, "lost the leader");
        }
        self.led_by = leader;
    }

    fn update_peers(&mut self) {
        let leaving = self.replica.consensus().leaving();
        let peers = self.shared.admissions.lock().peers(&self.shared.reader, &leaving);
        if peers != self.peers {
            self.peers.clone_from(&peers);
            self.transport.set_peers(peers);
        }
    }

    /// Stops the member if the log or the store hangs. A restart can cure that. The writers of sled 0.34.7 can also deadlock on a healthy disk.
    fn check_threads(&mut self, ticks: u32) {
        let step_ms = (self.options.tick * ticks).as_millis() as u64;
        let (shared, metrics) = (&self.shared, &self.shared.metrics);
        let threads = [
            ("log", &mut self.log_watch, &metrics.wal.turns, metrics.wal_engine),
            ("store", &mut self.apply_watch, &metrics.apply_turns, shared.store.backend()),
        ];
        for (what, watch, turns, engine) in threads {
            let waited = Duration::from_millis(watch.advance(turns.current(), step_ms));
            if waited >= self.options.hang_timeout {
                shared.fail(Fatal::new(format!(
                    "the {what} has not finished a write for {} s: the disk or the engine ({engine}) is hung. Check the disk and \
                     restart the member. No acknowledged write is lost",
                    waited.as_secs(),
                )));
            }
        }
    }

    fn stop(mut self) {
        self.perform();
        let unit = Persist {
            hard_state: self.replica.take_lazy_hard_state(),
            ..Persist::default()
        };
        self.to_log(LogWork::Job(LogJob::Persist(unit)));
        self.to_log(LogWork::Close);
        self.to_apply(ApplyWork::Close);
        self.to_checkpoints(CheckpointWork::Close);
    }

    // A send fails only if the thread has reported a fatal error and the process is exiting.
    fn to_log(&self, work: LogWork) {
        let _ = self.log_tx.send(work);
    }

    fn to_apply(&self, work: ApplyWork) {
        let _ = self.apply_tx.send(work);
    }

    fn to_checkpoints(&self, work: CheckpointWork) {
        let _ = self.checkpoint_tx.send(work);
    }
}
