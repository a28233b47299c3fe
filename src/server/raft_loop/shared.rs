//! State shared by the threads of a member. All of it is small, and locks are held only briefly.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use metcd_core::consensus::proposals::{Gate, Proposal};
use metcd_core::consensus::{HealthVerdict, PeerProgress, View};
use metcd_core::kv_store::KvStore;
use metcd_core::replica::admission::Admissions;
use metcd_core::replica::{Fatal, Verdict, boot};
use metcd_core::resources::Verdicts;
use metcd_core::state::StateReader;
use metcd_core::state::command::{Body, Command};
use metcd_setup::config::advice::{AdvisedId, JOIN_EMPTY_WITH_NEW_ID, MEMBER_REMOVE};
use parking_lot::{Mutex, RwLock};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::auth_gate::AuthGate;
use super::clock::Clock;
use super::cluster_check::ClusterCheck;
use super::data_age::DataAge;
use super::history_budget::HistoryBudget;
use super::lifecycle::{Lifecycle, Phase};
use super::progress::ProgressCounter;
use super::quotas::PrefixQuotas;
use super::reach::Unreached;
use super::stages::ProposalResult;
use super::{BackupShared, Event, Histogram, ReadGate, TimeoutCause, Unavailable, WalMetrics};

/// Timeout in ticks for a proposal without a waiting caller.
const UNATTENDED_TICKS: u64 = 200;

/// Time in which a member that is cut off can disprove that with a read barrier.
const CONFIRM_CUT_OFF: Duration = Duration::from_millis(500);

/// State shared by the threads of a member.
pub(crate) struct NodeShared {
    /// ID of this member.
    pub id: u64,
    /// Boot ID of this member.
    pub boot: u64,
    /// This member is a witness.
    pub is_witness: bool,
    pub tick: Duration,
    /// Read access to the state machine.
    pub reader: StateReader,
    /// The store, for syncs on worker threads.
    pub store: Arc<dyn KvStore>,
    /// Admission control for peers.
    pub(crate) admissions: Mutex<Admissions>,
    /// Channel to the replica task.
    events: UnboundedSender<Event>,
    pub(crate) life: Lifecycle,
    is_directory_lost: AtomicBool,
    pub(crate) clock: Clock,
    pub(crate) unreached: Unreached,
    pub(crate) cluster_check: ClusterCheck,
    pub(crate) waiting: Waiting,
    pub(crate) reads: ReadGate,
    pub(super) auth_gate: AuthGate,
    pub(super) data_age: DataAge,
    /// Updated on each tick and on a change of leader or configuration.
    published: RwLock<Arc<Published>>,
    /// (term, leader ID), with ID 0 if no leader is known.
    leadership: watch::Sender<(u64, u64)>,
    /// See [`HealthVerdict::is_cut_off`].
    is_cut_off: watch::Sender<bool>,
    readiness: Readiness,
    pub(crate) resources: Verdicts,
    pub(crate) prefix_quotas: PrefixQuotas,
    pub(super) history_budget: HistoryBudget,
    /// Set before the first apply if the member has a continuous backup.
    pub(crate) backup: OnceLock<Arc<BackupShared>>,
    /// Metrics of the threads.
    pub metrics: NodeMetrics,
}

/// Callers that wait for the result of a proposal.
pub(crate) struct Waiting {
    /// Reply channels by sequence number.
    pub(crate) replies: Mutex<HashMap<u64, oneshot::Sender<ProposalResult>>>,
    pub(crate) count: Arc<AtomicUsize>,
    /// `raft.proposal_queue`
    pub(crate) max: usize,
}

/// See [`NodeShared::serving`].
struct Readiness {
    /// Requests are served only from this applied index, after the entries committed before the last stop are replayed (rule 19).
    serve_from_index: u64,
    installing: AtomicBool,
}

/// Metrics and progress counters of the worker threads.
pub(crate) struct NodeMetrics {
    /// `wal.engine`
    pub wal_engine: &'static str,
    /// Metrics of the log thread.
    pub wal: WalMetrics,
    /// Progress of the apply thread. Reported as idle during a snapshot installation, whose duration depends on the snapshot size.
    pub(crate) apply_turns: ProgressCounter,
    /// Time to apply a batch of committed entries and write it to the store.
    pub applies: Histogram,
    /// Time for a checkpoint: writing a snapshot file or syncing an on-disk store.
    pub snapshots_written: Histogram,
    /// Duration of successful snapshot transfers to peers.
    pub snapshots_sent: Histogram,
    /// Time to install a snapshot from the leader.
    pub snapshots_installed: Histogram,
    /// Number of observed leader changes, including the loss of the leader.
    pub leader_changes: AtomicU64,
    /// Number of observed leader changes, excluding the loss of the leader.
    pub leaders_seen: AtomicU64,
}

/// Consensus status that the replica last published.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Published {
    pub view: View,
    /// Replication progress of each member. Empty except on the leader.
    pub(crate) peers: Vec<PeerProgress>,
    pub(crate) proposals_pending: usize,
    pub(crate) health: HealthVerdict,
}

/// Arguments of [`NodeShared::new`].
pub(crate) struct SharedParts {
    /// ID of this member.
    pub id: u64,
    /// Boot ID of this member.
    pub boot: u64,
    /// Read access to the state machine.
    pub reader: StateReader,
    pub store: Arc<dyn KvStore>,
    /// Channel to the replica task.
    pub events: UnboundedSender<Event>,
    /// Consensus status at startup.
    pub view: View,
    /// `raft.proposal_queue`.
    pub max_waiting: usize,
    /// `raft.tick`.
    pub tick: Duration,
    /// Durable commit index at startup.
    pub serve_from_index: u64,
    /// `limits.max_store_bytes`.
    pub max_store_bytes: u64,
    /// `history.retain` is not set.
    pub has_history_budget: bool,
    /// `wal.engine`.
    pub wal_engine: &'static str,
    /// Admission control for peers.
    pub admissions: Admissions,
}

impl NodeShared {
    /// Creates the shared state.
    pub(crate) fn new(parts: SharedParts) -> NodeShared {
        let leadership = (parts.view.term, parts.view.leader.unwrap_or(0));
        let published = Published {
            view: parts.view,
            peers: Vec::new(),
            proposals_pending: 0,
            health: HealthVerdict::default(),
        };
        NodeShared {
            id: parts.id,
            boot: parts.boot,
            is_witness: parts.reader.is_witness(),
            tick: parts.tick,
            reader: parts.reader,
            store: parts.store,
            admissions: Mutex::new(parts.admissions),
            events: parts.events,
            life: Lifecycle::default(),
            is_directory_lost: AtomicBool::new(false),
            clock: Clock::new(parts.tick),
            unreached: Unreached::default(),
            cluster_check: ClusterCheck::default(),
            waiting: Waiting {
                replies: Mutex::default(),
                count: Arc::default(),
                max: parts.max_waiting,
            },
            reads: ReadGate::default(),
            auth_gate: AuthGate::default(),
            data_age: DataAge::default(),
            published: RwLock::new(Arc::new(published)),
            leadership: watch::Sender::new(leadership),
            is_cut_off: watch::Sender::new(false),
            readiness: Readiness {
                serve_from_index: parts.serve_from_index,
                installing: AtomicBool::new(false),
            },
            resources: Verdicts {
                max_store_bytes: parts.max_store_bytes,
                ..Verdicts::default()
            },
            prefix_quotas: PrefixQuotas::default(),
            history_budget: HistoryBudget::new(parts.has_history_budget),
            backup: OnceLock::new(),
            metrics: NodeMetrics {
                wal_engine: parts.wal_engine,
                wal: WalMetrics::default(),
                apply_turns: ProgressCounter::default(),
                applies: Histogram::default(),
                snapshots_written: Histogram::default(),
                snapshots_sent: Histogram::default(),
                snapshots_installed: Histogram::default(),
                leader_changes: AtomicU64::new(0),
                leaders_seen: AtomicU64::new(0),
            },
        }
    }

    /// Queues an event for the replica. The event is dropped if the task has stopped, because the process is then exiting.
    pub(crate) fn send(&self, event: Event) {
        let _ = self.events.send(event);
    }

    /// Proposes a command without waiting for its result.
    pub(crate) fn propose_unattended(&self, body: Body) {
        let command = Command {
            seq: 0,
            idempotency: None,
            caller: None,
            body: Some(body),
        };
        match Proposal::new(&command, self.reader.feature_level(), Arc::new(Gate::default()), UNATTENDED_TICKS) {
            Ok(proposal) => self.send(Event::Propose { proposal, reply: None }),
            Err(not_yet) => {
                tracing::debug!(%not_yet, "command not proposed, peers must be upgraded first")
            }
        }
    }
}

// ---- lifecycle

impl NodeShared {
    /// Subscribes to lifecycle changes.
    pub(crate) fn phases(&self) -> watch::Receiver<Phase> {
        self.life.follow()
    }

    /// Reports a fatal error. The member stops serving and the process exits with this error.
    pub(crate) fn fail(&self, Fatal { reason, verdict }: Fatal) {
        let id = AdvisedId(self.id);
        let reason = match verdict {
            Verdict::Startable => reason,
            Verdict::Removed => format!("member {id} {reason}. Its data directory cannot be reused. To rejoin, {JOIN_EMPTY_WITH_NEW_ID}"),
            Verdict::Outdated => {
                format!("{reason}. Remove the member ({MEMBER_REMOVE} {id}) and add it again with an empty data directory")
            }
        };
        self.life.fail(Fatal { reason, verdict });
        // No further entry is applied, so report an unknown outcome to waiting callers before their deadline.
        self.waiting.replies.lock().clear();
    }

    /// Like [`fail`](Self::fail), after the data directory was deleted or replaced.
    pub(crate) fn fail_without_directory(&self, fatal: Fatal) {
        self.is_directory_lost.store(true, Ordering::Release);
        self.fail(fatal);
    }

    /// Closes the store, unless that would mark the files of another directory as cleanly closed.
    pub(super) fn close_store(&self) -> Result<(), metcd_core::kv_store::StoreError> {
        match self.is_directory_lost.load(Ordering::Acquire) {
            true => Ok(()),
            false => self.store.close(),
        }
    }

    /// Stops this member and returns `true` if its data directory predates `known`, a boot ID that the cluster has seen.
    pub(crate) fn end_if_outdated(&self, known: u64) -> bool {
        let is_outdated = boot::is_outdated(self.boot, known);
        if is_outdated {
            self.fail(Fatal::older_copy());
        }
        is_outdated
    }

    /// Fails all requests that wait for a quorum. Used only after a quorum loss during shutdown.
    pub(crate) fn give_up(&self) {
        self.life.give_up();
        self.reads.close();
        self.send(Event::GiveUp);
    }
}

// ---- published status

impl NodeShared {
    pub(crate) fn publish(&self, published: Published) {
        let is_cut_off = published.health.is_cut_off;
        *self.published.write() = Arc::new(published);
        self.is_cut_off
            .send_if_modified(|last| std::mem::replace(last, is_cut_off) != is_cut_off);
    }

    /// Resolves when this member is stalled or isolated, with the error that ends its watches and waits.
    pub(crate) async fn cut_off(&self) -> Unavailable {
        let mut verdicts = self.is_cut_off.subscribe();
        loop {
            // This value owns the sender, so the channel is open.
            let _ = verdicts.wait_for(|is_cut_off| *is_cut_off).await;
            // The verdict is one tick old. A watch that was opened just after the recovery must not end.
            let confirmed_at = Instant::now() + CONFIRM_CUT_OFF;
            if Box::pin(self.read_barrier(confirmed_at)).await.is_err() {
                break;
            }
            Box::pin(tokio::time::sleep_until(confirmed_at)).await;
        }
        if !self.is_led() {
            return Unavailable::NoLeader;
        }
        Unavailable::NotReady("this member receives or applies no changes: check its status, and use another member".into())
    }

    pub(crate) fn published(&self) -> Arc<Published> {
        self.published.read().clone()
    }

    /// Returns the consensus status as of the last tick.
    pub(crate) fn view(&self) -> View {
        self.published.read().view.clone()
    }

    /// Returns the replication progress as of the last tick. Empty except on the leader.
    pub(crate) fn peers(&self) -> Vec<PeerProgress> {
        self.published.read().peers.clone()
    }

    /// Whether this member is the leader or heard from the leader within one election timeout, as of the last tick.
    pub(crate) fn is_led(&self) -> bool {
        self.published.read().view.is_led
    }

    /// Publishes the term and leader. Returns whether they changed.
    pub(crate) fn publish_leadership(&self, leadership: (u64, u64)) -> bool {
        self.leadership.send_if_modified(|now| {
            let changed = *now != leadership;
            if now.1 != leadership.1 {
                self.metrics.leader_changes.fetch_add(1, Ordering::Relaxed);
                self.metrics.leaders_seen.fetch_add(u64::from(leadership.1 != 0), Ordering::Relaxed);
            }
            *now = leadership;
            changed
        })
    }

    /// Subscribes to changes of (term, leader ID). The ID is 0 if no leader is known.
    pub(crate) fn leaderships(&self) -> watch::Receiver<(u64, u64)> {
        self.leadership.subscribe()
    }

    /// Returns the current leader, if known.
    pub(crate) fn leader(&self) -> Option<u64> {
        let (_, leader) = *self.leadership.borrow();
        (leader != 0).then_some(leader)
    }

    /// Returns the current term.
    pub(crate) fn term(&self) -> u64 {
        self.leadership.borrow().0
    }
}

// ---- serving

impl NodeShared {
    /// Index of the last applied entry.
    pub(crate) fn applied_index(&self) -> u64 {
        self.reader.applied_index()
    }

    /// Blocks reads while a snapshot replaces the state.
    pub(crate) fn set_installing(&self, installing: bool) {
        self.readiness.installing.store(installing, Ordering::Release);
    }

    /// Returns the reason for a quarantine: this member has diverged, or no majority agrees on the state.
    pub(crate) fn quarantine(&self) -> Option<String> {
        self.reader.divergence(self.id).or_else(|| self.reader.disagreement())
    }

    /// Fails if the store has failed a read, and clients have a better member. Such a member leads only if no intact member can.
    ///
    /// A response that is sent in chunks needs this check, because clients do not retry it after its start.
    pub(crate) fn check_store(&self) -> Result<(), Unavailable> {
        if self.reader.has_failed_read() && self.leader().is_some_and(|leader| leader != self.id) {
            return Err(Unavailable::of_failed_read());
        }
        Ok(())
    }

    /// Fails if requests must not be served from the local state.
    pub(crate) fn serving(&self) -> Result<(), Unavailable> {
        if self.is_witness {
            return Err(Unavailable::of_witness());
        }
        self.has_state()
    }

    /// Fails if the local state is missing, incomplete or wrong.
    pub(crate) fn has_state(&self) -> Result<(), Unavailable> {
        if self.life.is_over() {
            return Err(Unavailable::ShuttingDown);
        }
        if let Some(reason) = self.reader.divergence(self.id) {
            return Err(Unavailable::Quarantined(reason));
        }
        if self.readiness.installing.load(Ordering::Acquire) {
            return Err(Unavailable::NotReady("this member is installing a snapshot".into()));
        }
        let (applied, first) = (self.applied_index(), self.readiness.serve_from_index);
        if applied == 0 {
            return Err(Unavailable::NotReady(
                "this member is not in its cluster's configuration yet".into(),
            ));
        }
        if applied < first {
            return Err(Unavailable::NotReady(format!(
                "this member is replaying its Raft log ({applied} of {first})"
            )));
        }
        Ok(())
    }

    /// Waits until a local read is linearizable: joins the next ReadIndex round and waits for its index to be applied (rule 16).
    pub(crate) async fn read_barrier(&self, deadline: Instant) -> Result<(), Unavailable> {
        if self.is_witness {
            return Err(Unavailable::of_witness());
        }
        match tokio::time::timeout_at(deadline, self.barrier()).await {
            Ok(done) => done,
            Err(_) => match self.serving() {
                Err(reason) => Err(reason),
                Ok(()) if self.leader().is_none() => Err(Unavailable::NoLeader),
                Ok(()) => Err(Unavailable::Timeout(TimeoutCause::Read)),
            },
        }
    }

    pub(super) async fn barrier(&self) -> Result<(), Unavailable> {
        if let Err(failed @ (Unavailable::Quarantined(_) | Unavailable::ShuttingDown)) = self.serving() {
            return Err(failed);
        }
        let (round, first) = self.reads.join();
        let mut confirmed = pin!(round.confirmed.notified());
        confirmed.as_mut().enable();
        if first {
            self.send(Event::ReadWanted);
        }
        let mut index = round.index.load(Ordering::Acquire);
        if index == 0 && !self.reads.is_closed() {
            confirmed.await;
            index = round.index.load(Ordering::Acquire);
        }
        if index == 0 {
            return Err(Unavailable::ShuttingDown);
        }
        if self.applied_index() < index {
            self.reader.wait_applied(index).await;
        }
        loop {
            match self.serving() {
                Err(Unavailable::NotReady(_)) => tokio::time::sleep(self.tick).await,
                other => return other,
            }
        }
    }
}
