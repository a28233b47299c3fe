//! [`Node`], the handle to a running member. It accepts proposals, read barriers and leader requests.
//!
//! A node checks no permissions. Client requests reach it only through `access`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use prost::Message as _;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::replication::consensus::proposals::{Gate, Proposal};
use crate::replication::consensus::{CAUGHT_UP_ENTRIES, Impairment, PeerProgress, Role, Stall};
use crate::replication::raft_loop::{
    ApplyTimes, Event, NodeShared, Phase, ProposeError, Published, Reply, Stages, TimeoutCause, Unavailable,
};
use crate::replication::replica::{LeaderError, LeaderReply, LeaderRequest};
use crate::replication::transport::{PeerMetrics, Transport, sizes};
use crate::state::auth::command::CallerId;
use crate::state::command::{Body, Command, Idempotency, MemberRole};
use crate::state::outcome::{CommandError, CommandResult};
use crate::state::{SnapshotView, StateReader, facts, level};

/// The reason why a future voter is not ready. Stopping a voter could cause a quorum loss until the promotion is complete.
pub(super) const AWAITS_PROMOTION: &str = "this member is to become a voter, and its promotion is not complete yet";
/// The reason why a member is not ready before the first write of its first start.
pub(super) const UNPUBLISHED: &str = "this member's client URL has not been published to the cluster yet";
/// The reason of a member whose read barrier takes too long.
pub(super) const NOT_CAUGHT_UP: &str = "not caught up with the commit index of the leader yet";

/// The conditions under which a member rejects requests. Peers exchange them as JSON.
#[derive(Debug, Clone, Copy, serde::Serialize, serde::Deserialize)]
pub(crate) struct Alarms {
    /// The store or the disk is full.
    pub(crate) is_full: bool,
    pub(crate) is_quarantined: bool,
}

/// Member status for `/status`, `/readyz`, `/members` and metrics. Cheap to read because the replica task publishes it.
#[derive(Debug, Clone, serde::Serialize)]
pub struct NodeStatus {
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
    /// Like `not_ready_reason`, but ignores a pending promotion and the latest read barrier.
    #[serde(skip)]
    pub(super) fault: Option<String>,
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
pub struct Node {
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
    pub fn new(shared: Arc<NodeShared>, transport: Transport) -> Node {
        Node { shared, transport }
    }

    /// Returns the ID of this member.
    pub fn id(&self) -> u64 {
        self.shared.id
    }

    /// Returns the state reader. Call [`ensure_serving`](Self::ensure_serving) before serving a read without a barrier.
    pub fn reader(&self) -> &StateReader {
        &self.shared.reader
    }

    /// Returns the state that the member's threads share.
    pub fn shared(&self) -> &Arc<NodeShared> {
        &self.shared
    }

    /// Asks a peer for its release. Returns `None` if it does not respond in time.
    pub async fn version_of(&self, peer_url: &str, timeout: Duration) -> Option<String> {
        let table = self.transport.fetch_members(peer_url, timeout).await.ok()?;
        Some(version_in(&table).to_owned())
    }

    /// Returns the alarms of this member.
    pub(crate) fn alarms(&self) -> Alarms {
        Alarms {
            is_full: self.shared.quota.error_for(self.shared.reader.logical_bytes()).is_some(),
            is_quarantined: self.shared.quarantine().is_some() || self.shared.check_store().is_err(),
        }
    }

    /// Asks a peer for its alarms. Returns `None` if it does not respond in time, or has an older release.
    pub(super) async fn alarms_of(&self, peer_url: &str, timeout: Duration) -> Option<Alarms> {
        alarms_in(self.transport.fetch_members(peer_url, timeout).await.ok()?)
    }

    /// Returns the number of pending proposals and its limit, `raft.proposal_queue`.
    pub fn proposal_queue(&self) -> (usize, usize) {
        (self.shared.waiting.count.load(Ordering::Relaxed), self.shared.waiting.max)
    }

    /// Proposes a command and waits until it is applied locally or `deadline` passes. Records the latency breakdown in `stages`.
    pub async fn propose(
        &self,
        body: Body,
        idempotency: Option<Idempotency>,
        deadline: Instant,
        stages: &Stages,
    ) -> Result<CommandResult, ProposeError> {
        self.propose_as(None, 0, body, idempotency, deadline, stages).await
    }

    /// Like [`propose`](Self::propose), on behalf of `caller`. The queue may exceed `raft.proposal_queue` by `reserve`.
    pub async fn propose_as(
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
        let for_size = sizes::level_for_command(command.encoded_len());
        loop {
            let applied = reader.applied_index();
            let ttl = deadline.saturating_duration_since(Instant::now());
            let ttl_ticks = (ttl.as_millis() / self.shared.tick.as_millis().max(1)) as u64 + 1;
            let cluster = reader.feature_level();
            let fits = if for_size > level::FIRST {
                level::admit(for_size, cluster)
            } else {
                Ok(for_size)
            };
            let not_yet = match fits.and_then(|_| Proposal::new(command, cluster, gate.clone(), ttl_ticks)) {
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
    pub fn peer_queues(&self) -> Vec<PeerMetrics> {
        self.transport.metrics()
    }

    /// Returns the number of plaintext peer connections in a cluster that otherwise uses TLS.
    pub fn plain_peer_connections(&self) -> usize {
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
        let failed = match facts::grows(body).then(|| self.shared.quota.check(self.shared.reader.logical_bytes())) {
            Some(Ok(())) => self.shared.check_prefix_quotas(body, deadline).await,
            checked => checked.unwrap_or(Ok(())),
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
    pub async fn read_barrier(&self, deadline: Instant) -> Result<(), Unavailable> {
        self.shared.read_barrier(deadline).await
    }

    /// Returns a consistent view of the state for a backup. After a [`read_barrier`](Self::read_barrier), the view contains all previously
    /// acknowledged writes.
    pub async fn snapshot_view(&self, deadline: Instant) -> Result<SnapshotView, Unavailable> {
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
    pub fn ensure_serving(&self) -> Result<(), Unavailable> {
        self.shared.serving()?;
        self.shared.ensure_caught_up()
    }

    /// Executes a request on the leader, locally or through the peer transport.
    pub async fn call_leader(&self, request: LeaderRequest, deadline: Instant) -> Result<LeaderReply, LeaderError> {
        self.request(request, deadline, None).await
    }

    /// Executes a request of the member `from` if this member is the leader. It is not relayed any further.
    pub async fn execute_relayed(&self, from: u64, request: LeaderRequest, deadline: Instant) -> Result<LeaderReply, LeaderError> {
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
    pub fn status(&self) -> NodeStatus {
        let published = self.shared.published();
        let view = &published.view;
        let stats = self.shared.metrics.wal.stats();
        let applied_index = self.shared.applied_index();
        let cluster_conflict = self.shared.cluster_check.conflict();
        let fault = match (self.fault(&published, applied_index), &cluster_conflict) {
            (Some(reason), Some(conflict)) => Some(format!("{reason}: {conflict}")),
            (reason, _) => reason.or_else(|| self.shared.cluster_check.blocking_conflict()),
        };
        // In a joint configuration, the quorum still depends on the replaced member.
        let awaits_promotion = self.shared.reader.member(self.shared.id).is_some_and(|own| {
            own.wanted_role == MemberRole::Voter as i32 && (!view.voters.contains(&own.id) || (view.joint && own.replaces != 0))
        });
        let not_ready_reason = match &fault {
            Some(fault) => Some(fault.clone()),
            None if awaits_promotion => Some(AWAITS_PROMOTION.into()),
            // A probe waits for a read barrier. The status must not wait, so it takes the result of the latest one.
            None if !self.shared.is_witness && !self.shared.is_caught_up() => Some(NOT_CAUGHT_UP.into()),
            None => None,
        };
        NodeStatus {
            id: self.shared.id,
            role: view.role,
            term: view.term,
            leader: self.shared.leader(),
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
            fault,
            awaits_promotion,
            quarantined: self.shared.quarantine(),
            cluster_conflict,
            impairments: published.health.impairments.clone(),
            boot: self.shared.boot,
            peers: published.peers.clone(),
        }
    }

    /// Returns the reason why this member does not complete requests. A full store is none, because deletes must reach the member.
    fn fault(&self, published: &Published, applied_index: u64) -> Option<String> {
        let view = &published.view;
        if !self.shared.life.is_running() {
            return Some("shutting down".into());
        }
        if self.shared.life.is_draining() {
            return Some("about to shut down (server.drain)".into());
        }
        if let Err(reason) = self.shared.has_state().and_then(|()| self.shared.check_store()) {
            return Some(reason.to_string());
        }
        if let Some(reason) = self.shared.quarantine() {
            return Some(Unavailable::Quarantined(reason).to_string());
        }
        let Some(leader) = self.shared.leader() else {
            return Some(match self.shared.unreached.rejections.lasting() {
                Some(rejection) => format!("no leader is known, and {rejection}"),
                None => "no leader is known".into(),
            });
        };
        if self.shared.is_witness && (!view.is_led || view.role == Role::Leader) {
            return Some("this witness has no contact with a leader that stores data".into());
        }
        // A learner keeps the ID of a silent leader.
        if view.role == Role::Learner && !view.is_led {
            return Some(format!("the leader, member {leader}, is silent"));
        }
        match published.health.stall {
            Some(Stall::Apply(index)) if index < applied_index => {}
            Some(_) if self.shared.reader.member(leader).is_some_and(|member| member.witness) => {
                return Some("the leader is a witness and commits no writes: start the data member that was running last".into());
            }
            Some(stall @ Stall::Apply(_)) => {
                return Some(match published.health.of(self.shared.id) {
                    Some(cause) => format!("{stall}, because {cause}"),
                    None => format!("{stall}: check its server log and its connection to the leader"),
                });
            }
            Some(stall) => return Some(stall.to_string()),
            None => {}
        }
        if is_catching_up(view.commit_index.saturating_sub(applied_index), self.shared.data_age()) {
            return Some(format!("applied {applied_index} of {} committed entries", view.commit_index));
        }
        match self.shared.reader.member(self.shared.id) {
            Some(own) if own.client_url.is_empty() => Some(UNPUBLISHED.into()),
            Some(_) => None,
            None => Some("this member is not in its cluster's configuration".into()),
        }
    }

    /// Resolves when shutdown begins. Long polls and watches then fail with `shutting_down`.
    pub async fn shutting_down(&self) {
        let mut phases = self.shared.phases();
        // An error means that the member has already stopped.
        let _ = phases.wait_for(|phase| *phase != Phase::Running).await;
    }
}

/// Returns the release that the member table of a peer reports.
fn version_in(table: &serde_json::Value) -> &str {
    table["version"].as_str().unwrap_or("<0.3.0")
}

fn alarms_in(mut table: serde_json::Value) -> Option<Alarms> {
    serde_json::from_value(table.get_mut("alarms")?.take()).ok()
}

/// Whether a member lags too far to be ready. At a high rate, a short pause of apply leaves many entries on all members at once, so the
/// data must also be old.
fn is_catching_up(unapplied_entries: u64, data_age: Option<Duration>) -> bool {
    const MAX_AGE: Duration = Duration::from_secs(4);
    unapplied_entries > CAUGHT_UP_ENTRIES && data_age.is_none_or(|age| age > MAX_AGE)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn older_peer_reports_no_version_and_no_alarms() {
        let table = json!({"members": []});
        assert_eq!(version_in(&table), "<0.3.0");
        assert!(alarms_in(table).is_none());
    }

    #[test]
    fn short_pause_of_apply_keeps_a_member_ready() {
        assert!(!is_catching_up(5_000, Some(Duration::from_secs(2))));
        assert!(is_catching_up(5_000, Some(Duration::from_secs(5))));
        assert!(is_catching_up(5_000, None), "after the start");
        assert!(!is_catching_up(10, None));
    }
}
