//! [`Node`], the handle to a running member. It accepts proposals, read barriers and leader requests.
//!
//! A node checks no permissions. Client requests reach it only through `access`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use metcd_core::consensus::proposals::{Gate, Proposal};
use metcd_core::consensus::{Impairment, PeerProgress, Role};
use metcd_core::replica::{LeaderError, LeaderReply, LeaderRequest};
use metcd_core::resources::Shortage;
use metcd_core::state::auth::command::CallerId;
use metcd_core::state::command::{Body, Command, Idempotency, MemberRole};
use metcd_core::state::outcome::{CommandError, CommandResult};
use metcd_core::state::{SnapshotView, StateReader, facts};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::readiness::{self, NotReady, Observed};
use crate::raft_loop::{ApplyTimes, Event, NodeShared, Phase, ProposeError, Reply, Stages, TimeoutCause, Unavailable};
use crate::transport::{PeerMetrics, Transport};

/// The conditions under which a member rejects requests. Peers exchange them as JSON.
#[derive(Debug, Clone, Copy, serde::Serialize, serde::Deserialize)]
pub(crate) struct Alarms {
    /// The store or the disk is full.
    pub(crate) is_full: bool,
    pub(crate) is_quarantined: bool,
}

/// Member status for `/status`, `/readyz`, `/members` and metrics. Cheap to read because the replica task publishes it.
#[derive(Debug, Clone, serde::Serialize)]
pub(crate) struct NodeStatus {
    /// ID of this member.
    pub id: u64,
    pub role: Role,
    pub term: u64,
    /// Known leader.
    pub leader: Option<u64>,
    pub commit_index: u64,
    pub applied_index: u64,
    pub wal_engine: &'static str,
    /// Bytes of the WAL on disk.
    pub wal_bytes: u64,
    /// Number of WAL fdatasync calls since startup.
    pub wal_syncs: u64,
    /// First index in the log.
    pub first_index: u64,
    /// Last index in the log.
    pub last_index: u64,
    /// Number of pending local proposals.
    pub proposals_pending: usize,
    /// The local state shows no reason against readiness. [`super::Api::ready`] also asks the leader.
    pub ready: bool,
    /// The reason why `ready` is false.
    pub not_ready_reason: Option<String>,
    #[serde(skip)]
    pub(super) not_ready: Option<NotReady>,
    /// The member is to become a voter, and its promotion is not complete.
    #[serde(skip)]
    pub(super) awaits_promotion: bool,
    /// Reason for a quarantine. A member whose state differs from the majority stops serving. If no majority agrees, writes are rejected.
    pub quarantined: Option<String>,
    /// A conflict between the cluster of this member and its configuration or peers, with the remedy.
    pub cluster_conflict: Option<String>,
    /// The slow or stalled resources of this member and, on the leader, of its peers.
    pub impairments: Vec<Impairment>,
    /// Identifies this start of the member.
    pub boot: u64,
    /// Replication progress of each member. Empty except on the leader.
    pub peers: Vec<PeerProgress>,
}

/// Handle to a running member. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Node {
    shared: Arc<NodeShared>,
    transport: Transport,
}

/// Cancels a command that is still queued when its caller stops waiting.
struct CancelOnDrop<'a>(&'a Gate);

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

impl Node {
    /// Creates a handle from the shared state of a running member.
    pub(crate) fn new(shared: Arc<NodeShared>, transport: Transport) -> Node {
        Node { shared, transport }
    }

    /// Returns the ID of this member.
    pub(crate) fn id(&self) -> u64 {
        self.shared.id
    }

    /// Returns the state reader. Call [`ensure_serving`](Self::ensure_serving) before serving a read without a barrier.
    pub(crate) fn reader(&self) -> &StateReader {
        &self.shared.reader
    }

    /// Returns the state that the member's threads share.
    pub(crate) fn shared(&self) -> &Arc<NodeShared> {
        &self.shared
    }

    /// Asks a peer for its release. Returns `None` if it does not respond in time.
    pub(crate) async fn version_of(&self, peer_url: &str, timeout: Duration) -> Option<String> {
        let table = self.transport.fetch_members(peer_url, timeout).await.ok()?;
        table["version"].as_str().map(str::to_owned)
    }

    pub(super) fn shortage(&self) -> Option<Shortage> {
        self.shared.resources.shortage(self.shared.reader.logical_bytes())
    }

    /// Returns the alarms of this member.
    pub(crate) fn alarms(&self) -> Alarms {
        Alarms {
            is_full: self.shortage().is_some(),
            is_quarantined: self.shared.quarantine().is_some() || self.shared.check_store().is_err(),
        }
    }

    /// Asks a peer for its alarms. Returns `None` if it does not respond in time, or has an older release.
    pub(super) async fn alarms_of(&self, peer_url: &str, timeout: Duration) -> Option<Alarms> {
        let mut table = self.transport.fetch_members(peer_url, timeout).await.ok()?;
        serde_json::from_value(table.get_mut("alarms")?.take()).ok()
    }

    /// Returns the number of pending proposals and its limit, `raft.proposal_queue`.
    pub(crate) fn proposal_queue(&self) -> (usize, usize) {
        (self.shared.waiting.count.load(Ordering::Relaxed), self.shared.waiting.max)
    }

    /// Proposes a command and waits until it is applied locally or `deadline` passes. Records the latency breakdown in `stages`.
    pub(crate) async fn propose(
        &self,
        body: Body,
        idempotency: Option<Idempotency>,
        deadline: Instant,
        stages: &Stages,
    ) -> Result<CommandResult, ProposeError> {
        self.propose_as(None, 0, body, idempotency, deadline, stages).await
    }

    /// Like [`propose`](Self::propose), on behalf of `caller`. The queue may exceed `raft.proposal_queue` by `reserve`.
    pub(crate) async fn propose_as(
        &self,
        caller: Option<CallerId>,
        reserve: usize,
        body: Body,
        idempotency: Option<Idempotency>,
        deadline: Instant,
        stages: &Stages,
    ) -> Result<CommandResult, ProposeError> {
        self.admit(&body, idempotency.as_ref(), caller, deadline).await?;
        // The proposal is counted until the consensus layer also drops it, so a disconnecting client does not free its queue slot early.
        let gate = Arc::new(Gate::counted(&self.shared.waiting.count));
        if self.shared.waiting.count.load(Ordering::Relaxed) > self.shared.waiting.max + reserve {
            return Err(ProposeError::Overloaded);
        }
        let _cancel_on_drop = CancelOnDrop(&gate);
        let command = Command {
            seq: 0,
            idempotency,
            caller,
            body: Some(body),
        };
        let proposal = self.proposal(&command, &gate, deadline).await?;
        let (reply, applied) = oneshot::channel();
        let queued = std::time::Instant::now();
        self.shared.send(Event::Propose {
            proposal,
            reply: Some(Reply(reply)),
        });
        let applied = tokio::time::timeout_at(deadline, applied).await;
        let times = applied.as_ref().ok().and_then(|applied| Some(applied.as_ref().ok()?.times));
        self.note_stages(stages, queued, &gate, times);
        match applied {
            Ok(Ok(applied)) if applied.outcome.result == Err(CommandError::AlreadyApplied) => {
                Err(Unavailable::Timeout(TimeoutCause::Command).into())
            }
            Ok(Ok(applied)) => Ok(applied.outcome),
            Ok(Err(_)) if gate.cancel() => Err(self.stopped_or(Unavailable::NoLeader.into())),
            Ok(Err(_)) => Err(Unavailable::Timeout(TimeoutCause::Command).into()),
            Err(_) if gate.cancel() => Err(Unavailable::NoLeader.into()),
            Err(_) => Err(Unavailable::Timeout(TimeoutCause::Command).into()),
        }
    }

    /// Builds a proposal and checks its feature level. In a new cluster, waits until all members have advertised their level. During an
    /// upgrade, immediately rejects a command that older members do not support. The client can retry.
    async fn proposal(&self, command: &Command, gate: &Arc<Gate>, deadline: Instant) -> Result<Proposal, ProposeError> {
        let reader = &self.shared.reader;
        loop {
            let applied = reader.applied_index();
            let ttl = deadline.saturating_duration_since(Instant::now());
            let ttl_ticks = (ttl.as_millis() / self.shared.tick.as_millis().max(1)) as u64 + 1;
            let cluster = reader.feature_level();
            let not_yet = match Proposal::new(command, cluster, gate.clone(), ttl_ticks) {
                Ok(proposal) => return Ok(proposal),
                Err(not_yet) => not_yet,
            };
            let news = tokio::time::timeout_at(deadline, reader.wait_applied(applied + 1));
            if !reader.soon_has(not_yet.needed) || news.await.is_err() {
                return Err(ProposeError::NotCapable(not_yet));
            }
        }
    }

    /// Records the duration of each stage that the proposal reached.
    fn note_stages(&self, stages: &Stages, queued: std::time::Instant, gate: &Gate, times: Option<ApplyTimes>) {
        // The consensus clock has millisecond resolution.
        let handed = gate.handed_ms().map(|ms| self.shared.clock.moment_of(ms).max(queued));
        let now = std::time::Instant::now();
        stages.note(|noted| {
            noted.queue = handed.unwrap_or(now).saturating_duration_since(queued);
            let Some(handed) = handed else { return };
            noted.replicate = times.map_or(now, |times| times.committed).saturating_duration_since(handed);
            if let Some(times) = times {
                noted.apply_wait = times.begun.saturating_duration_since(times.committed);
                noted.apply = times.applied.saturating_duration_since(times.begun);
            }
        });
    }

    /// Returns the send queue metrics of each peer, ordered by ID.
    pub(crate) fn peer_queues(&self) -> Vec<PeerMetrics> {
        self.transport.metrics()
    }

    /// Returns the number of plaintext peer connections in a cluster that otherwise uses TLS.
    pub(crate) fn plain_peer_connections(&self) -> usize {
        self.transport.plain_connections()
    }

    fn stopped_or(&self, error: ProposeError) -> ProposeError {
        if self.shared.life.is_running() {
            error
        } else {
            Unavailable::ShuttingDown.into()
        }
    }

    /// Runs the admission checks for a command before it is proposed.
    async fn admit(
        &self,
        body: &Body,
        idempotency: Option<&Idempotency>,
        caller: Option<CallerId>,
        deadline: Instant,
    ) -> Result<(), ProposeError> {
        match self.shared.serving() {
            Ok(()) => {}
            // Commands are accepted during log replay or snapshot installation. They are applied afterwards, in log order.
            Err(Unavailable::NotReady(_)) if self.shared.applied_index() > 0 && !self.shared.is_witness => {}
            Err(cause) => return Err(cause.into()),
        }
        if let Some(reason) = self.shared.reader.disagreement() {
            return Err(Unavailable::Quarantined(reason).into());
        }
        if !self.shared.life.can_commit() {
            return Err(Unavailable::ShuttingDown.into());
        }
        if !facts::grows(body) {
            return Ok(());
        }
        let mut shortage = self.shortage();
        // The box keeps the future of every write small.
        if shortage.is_some() && Box::pin(self.shared.free_old_history(deadline)).await {
            shortage = self.shortage();
        }
        let failed = match shortage {
            Some(shortage) => Err(ProposeError::Shortage(shortage)),
            None => self.shared.check_prefix_quotas(body, deadline).await,
        };
        let (Err(rejection), Some(idempotency)) = (&failed, idempotency) else {
            return failed;
        };
        // A retry of a completed write returns the stored result and needs no space. The read barrier is needed because this member may not
        // have applied the original write yet.
        self.read_barrier(deadline).await.map_err(|error| match error {
            Unavailable::NoLeader | Unavailable::ShuttingDown => error.into(),
            Unavailable::Timeout(_) | Unavailable::NotReady(_) | Unavailable::Quarantined(_) => rejection.clone(),
        })?;
        if self.shared.reader.has_stored_result(&idempotency.key, caller) {
            Ok(())
        } else {
            failed
        }
    }

    /// Waits until a local read is linearizable: joins the next ReadIndex round and waits for its index to be applied (rule 16).
    pub(crate) async fn read_barrier(&self, deadline: Instant) -> Result<(), Unavailable> {
        self.shared.read_barrier(deadline).await
    }

    /// Returns a consistent view of the state for a backup. After a [`read_barrier`](Self::read_barrier), the view contains all previously
    /// acknowledged writes.
    pub(crate) async fn snapshot_view(&self, deadline: Instant) -> Result<SnapshotView, Unavailable> {
        self.shared.serving()?;
        self.shared.check_store()?;
        let (reply, view) = oneshot::channel();
        self.shared.send(Event::Backup(reply));
        match tokio::time::timeout_at(deadline, view).await {
            Ok(Ok(view)) => Ok(view),
            Ok(Err(_)) => Err(Unavailable::ShuttingDown),
            Err(_) => Err(Unavailable::Timeout(TimeoutCause::Read)),
        }
    }

    /// Fails if this member must not serve requests, because it is quarantined, installing a snapshot or not in the cluster.
    pub(crate) fn ensure_serving(&self) -> Result<(), Unavailable> {
        self.shared.serving()?;
        self.shared.ensure_caught_up()
    }

    /// Executes a request on the leader, locally or through the peer transport.
    pub(crate) async fn call_leader(&self, request: LeaderRequest, deadline: Instant) -> Result<LeaderReply, LeaderError> {
        self.request(request, deadline, None).await
    }

    /// Executes a request of the member `from` if this member is the leader. It is not relayed any further.
    pub(crate) async fn execute_relayed(&self, from: u64, request: LeaderRequest, deadline: Instant) -> Result<LeaderReply, LeaderError> {
        self.request(request, deadline, Some(from)).await
    }

    async fn request(&self, request: LeaderRequest, deadline: Instant, relayed_by: Option<u64>) -> Result<LeaderReply, LeaderError> {
        let (reply, response) = oneshot::channel();
        self.shared.send(Event::Request {
            request,
            deadline,
            relayed_by,
            reply,
        });
        tokio::select! {
            // The process is exiting, and the request may have started.
            response = response => response.unwrap_or(Err(LeaderError::Timeout)),
            () = self.shared.life.given_up() => Err(LeaderError::Timeout),
        }
    }

    /// The last published status.
    pub(crate) fn status(&self) -> NodeStatus {
        let published = self.shared.published();
        let view = &published.view;
        let stats = self.shared.metrics.wal.stats();
        let applied_index = self.shared.applied_index();
        let cluster_conflict = self.shared.cluster_check.conflict();
        let (own, leader) = (self.shared.reader.member(self.shared.id), self.shared.leader());
        // In a joint configuration, the quorum still depends on the replaced member.
        let awaits_promotion = own.as_ref().is_some_and(|own| {
            own.wanted_role == MemberRole::Voter as i32 && (!view.voters.contains(&own.id) || (view.joint && own.replaces != 0))
        });
        let quarantined = self.shared.quarantine();
        let unusable = self.shared.has_state().and_then(|()| self.shared.check_store()).err();
        let not_ready = readiness::judge(Observed {
            is_stopping: !self.shared.life.is_running(),
            is_draining: self.shared.life.is_draining(),
            unusable: unusable.or_else(|| quarantined.clone().map(Unavailable::Quarantined)),
            leader,
            is_leader_a_witness: leader
                .and_then(|id| self.shared.reader.member(id))
                .is_some_and(|member| member.witness),
            rejection: self.shared.unreached.rejections.lasting(),
            is_witness: self.shared.is_witness,
            role: Some(view.role),
            is_led: view.is_led,
            stall: published.health.stall,
            impairment: published.health.of(self.shared.id),
            applied_index,
            commit_index: view.commit_index,
            data_age: self.shared.data_age(),
            has_client_url: own.map(|own| !own.client_url.is_empty()),
            blocking_conflict: self.shared.cluster_check.blocking_conflict(),
            awaits_promotion,
            is_caught_up: self.shared.is_caught_up(),
        });
        let not_ready_reason = not_ready.as_ref().map(|reason| reason.describe(cluster_conflict.as_deref()));
        NodeStatus {
            id: self.shared.id,
            role: view.role,
            term: view.term,
            leader,
            commit_index: view.commit_index.max(applied_index),
            applied_index,
            wal_engine: self.shared.metrics.wal_engine,
            wal_bytes: stats.bytes,
            wal_syncs: stats.syncs,
            first_index: view.log_start.index + 1,
            last_index: view.last_index.max(applied_index),
            proposals_pending: published.proposals_pending,
            ready: not_ready_reason.is_none(),
            not_ready_reason,
            not_ready,
            awaits_promotion,
            quarantined,
            cluster_conflict,
            impairments: published.health.impairments.clone(),
            boot: self.shared.boot,
            peers: published.peers.clone(),
        }
    }

    /// Resolves when shutdown begins. Long polls and watches then fail with `shutting_down`.
    pub(crate) async fn shutting_down(&self) {
        let mut phases = self.shared.phases();
        // An error means that the member has already stopped.
        let _ = phases.wait_for(|phase| *phase != Phase::Running).await;
    }
}
