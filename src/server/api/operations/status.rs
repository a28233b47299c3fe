//! Member status, health checks and store maintenance.
//!
//! Readiness has one definition, which all probes and metrics use.

use std::pin::pin;
use std::time::Duration;

use metcd_core::consensus::stall_limit;
use metcd_core::state::command::{Body, Compact, RevisionJump};
use metcd_core::state::outcome::Success;
use tokio::time::{Instant, sleep_until, timeout};

use super::context::{Caller, Context, IdempotencyKey, Written};
use super::error::{FailedRequest, RequestError};
use super::node::NodeStatus;
use super::readiness::NotReady;
use super::request::Request;
use super::{Api, BackupStatus, TimeoutCause, Unavailable, blocking};

/// Interval at which [`Api::ready`] looks for a fault while it waits for its read barrier. A leadership transfer takes less time.
const FAULT_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Time for which a scrape waits for the readiness check.
const SCRAPE_WAIT: Duration = Duration::from_millis(500);

/// The status of a member.
#[derive(Debug, Clone)]
pub(crate) struct Status {
    /// The member name, by default derived from the ID.
    pub name: String,
    pub cluster_id: u64,
    /// Raft role and log positions.
    pub node: NodeStatus,
    /// The current revision.
    pub revision: u64,
    /// History before this revision is compacted.
    pub compacted_revision: u64,
    /// Logical bytes of keys, values and history.
    pub store_bytes: u64,
    /// Number of leases.
    pub leases: usize,
    /// Open watches, long polls and backups.
    pub watchers: usize,
    /// The cluster's feature level.
    pub feature_level: u32,
    /// The status of the continuous backup, if one is configured.
    pub backup: Option<BackupStatus>,
    /// The state contains all writes that were acknowledged at least this long ago. `None` until the member has caught up, and on a witness.
    pub data_age: Option<Duration>,
    /// Time since the member started serving.
    pub uptime: Duration,
}

impl NodeStatus {
    fn check_faults(&self) -> Result<(), RequestError> {
        if let Some(reason) = &self.quarantined {
            return Err(RequestError::Unavailable(Unavailable::Quarantined(reason.clone())));
        }
        match self.not_ready {
            // The callers check these two themselves, with a read barrier of their own.
            None | Some(NotReady::AwaitsPromotion | NotReady::NotCaughtUp) => Ok(()),
            Some(_) => Err(RequestError::not_ready(self.not_ready_reason.clone().unwrap_or_default())),
        }
    }

    /// Fails if the member is to become a voter and does not vote yet.
    pub(crate) fn check_promotion(&self) -> Result<(), RequestError> {
        match self.awaits_promotion {
            true => Err(RequestError::not_ready(NotReady::AwaitsPromotion.to_string())),
            false => Ok(()),
        }
    }
}

impl Api {
    /// Returns the local status without contacting a peer.
    pub(crate) fn status(&self, caller: &Caller) -> Result<Status, FailedRequest> {
        let node = self.0.access.authorized_node(caller, Request::Status)?;
        let reader = node.reader();
        let id = node.id();
        let published = reader.member(id).map(|member| member.name);
        let name = published
            .filter(|name| !name.is_empty())
            .or_else(|| self.0.config.node.name.clone());
        Ok(Status {
            name: name.unwrap_or_else(|| format!("node{id}")),
            cluster_id: reader.cluster_id(),
            node: node.status(),
            revision: reader.revision(),
            compacted_revision: reader.compacted_revision(),
            store_bytes: reader.logical_bytes(),
            leases: reader.lease_count(),
            watchers: self.watchers(),
            feature_level: reader.feature_level(),
            backup: node.shared().backup.get().map(|backup| backup.report()),
            data_age: node.shared().data_age(),
            uptime: self.0.started.elapsed(),
        })
    }

    /// Waits until all members have published their names and feature levels, at most until 5 seconds after the start. etcd clients expect
    /// an initialized cluster.
    pub(crate) async fn settle(&self) {
        self.0.access.wait_for_members().await;
    }

    /// The definition of readiness for all probes, metrics and notifications: the member works, and it votes if it is to become a voter.
    pub(crate) async fn ready(&self, status: &NodeStatus) -> Result<(), RequestError> {
        self.works(status).await?;
        status.check_promotion()
    }

    /// Returns whether [`ready`](Self::ready) succeeds now.
    pub(crate) async fn is_ready(&self) -> bool {
        match self.status(&Caller::Local) {
            Ok(status) => self.ready(&status.node).await.is_ok(),
            Err(_) => false,
        }
    }

    /// Like [`is_ready`](Self::is_ready), for a scrape. A slow read barrier continues in the background, and the previous one counts.
    pub(crate) async fn is_ready_at_once(&self) -> bool {
        let api = self.clone();
        let check = tokio::spawn(async move { api.is_ready().await });
        if let Ok(Ok(is_ready)) = timeout(SCRAPE_WAIT, check).await {
            return is_ready;
        }
        self.status(&Caller::Local).is_ok_and(|status| status.node.ready)
    }

    /// Checks that this member completes reads and writes. `status` cannot show that the leader is unreachable or ahead, so the check
    /// includes a read barrier.
    pub(crate) async fn works(&self, status: &NodeStatus) -> Result<(), RequestError> {
        status.check_faults()?;
        if self.0.config.node.witness {
            return Ok(());
        }
        // A long or full link makes the barrier slow although all requests succeed, so it gets as much time as the health verdict allows.
        let raft = &self.0.config.raft;
        let limit = stall_limit(raft.tick * raft.election_ticks as u32);
        let mut barrier = pin!(self.0.access.catch_up(Instant::now() + limit));
        loop {
            let waited = timeout(FAULT_CHECK_INTERVAL, &mut barrier).await;
            // The entries before the barrier can contain a fault too, such as the removal of this member.
            self.status(&Caller::Local)
                .map_err(|failed| failed.rejection)?
                .node
                .check_faults()?;
            if let Ok(caught_up) = waited {
                self.0.access.note_barrier(caught_up.is_ok(), limit);
                return caught_up.map_err(|_| RequestError::not_ready(NotReady::NotCaughtUp.to_string()));
            }
        }
    }

    /// Checks that this member serves serializable reads and is not about to shut down. Requires no leader.
    pub(crate) fn ready_for_local_reads(&self) -> Result<(), RequestError> {
        let node = self.0.access.authorized_node(&Caller::Local, Request::Leases);
        let node = node.map_err(|failed| failed.rejection)?;
        let life = &node.shared().life;
        if life.is_running() && life.is_draining() {
            return Err(RequestError::not_ready(NotReady::Draining.to_string()));
        }
        if !life.is_running() {
            return Err(RequestError::not_ready(NotReady::Stopping.to_string()));
        }
        if node.shared().is_witness {
            return Ok(());
        }
        node.ensure_serving().map_err(|error| FailedRequest::from(error).rejection)
    }

    /// Like [`ready`](Self::ready), but waits until `deadline` for a leader, the catch-up and the first write. Requires no credentials.
    pub(crate) async fn healthy(&self, deadline: Instant) -> Result<(), FailedRequest> {
        if !self.0.config.node.witness {
            self.0.access.catch_up(deadline).await?;
        }
        let mut status = self.status(&Caller::Local)?.node;
        // The member already serves requests, so a client expects it to be healthy.
        while status.not_ready == Some(NotReady::Unpublished) && status.cluster_conflict.is_none() && Instant::now() < deadline {
            sleep_until(deadline.min(Instant::now() + Duration::from_millis(10))).await;
            status = self.status(&Caller::Local)?.node;
        }
        status.check_faults()?;
        Ok(status.check_promotion()?)
    }

    /// Checks the permission for store maintenance. No work is needed, because space is reclaimed continuously.
    pub(crate) async fn authorize_maintenance(&self, context: &Context<'_>) -> Result<(), FailedRequest> {
        self.0.access.admit(context, Request::Maintenance).await.map(drop)
    }

    /// Compacts the history before a revision and returns the compacted revision.
    pub(crate) async fn compact(&self, context: &Context<'_>, revision: u64, idempotency: Option<IdempotencyKey>) -> Written<u64> {
        let compact = Body::Compact(Compact { revision });
        self.write(context, compact, idempotency, Success::into_compact).await
    }

    /// Jumps to a later revision, compacts all history and returns the compacted revision.
    pub(crate) async fn leap(&self, context: &Context<'_>, revision: u64, idempotency: Option<IdempotencyKey>) -> Written<u64> {
        let jump = Body::RevisionJump(RevisionJump { revision });
        self.write(context, jump, idempotency, Success::into_compact).await
    }

    /// Waits until this member has deleted the history that was compacted up to a revision.
    pub(crate) async fn wait_collected(&self, context: &Context<'_>, revision: u64) -> Result<(), FailedRequest> {
        let node = self.0.access.authorized_node(&context.caller, Request::Status)?;
        // A list pins its revision at the pace of its client, for which this caller must not wait.
        let except_pinned = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            node.reader().wait_collected_up_to_pins(revision).await;
        };
        tokio::select! {
            () = node.reader().wait_collected(revision) => Ok(()),
            () = except_pinned => Ok(()),
            () = sleep_until(context.deadline) => Err(Unavailable::Timeout(TimeoutCause::Here).into()),
            () = node.shutting_down() => Err(Unavailable::ShuttingDown.into()),
        }
    }

    /// Returns a revision (by default the current one) and the hash of the store at that revision. The hash is equal on all members.
    pub(crate) async fn hash(&self, context: &Context<'_>, revision: Option<u64>) -> Result<(u64, u128), FailedRequest> {
        self.0.access.reach(context, revision).await?;
        let reader = self.0.access.read(context, Request::Hash).await?.clone();
        let hash = blocking(move || Ok(reader.hash(revision)?)).await?;
        self.0.access.confirm(&context.caller, Request::Hash)?;
        Ok(hash)
    }
}
