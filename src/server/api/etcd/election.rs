//! The `Election` service. The first candidate in the queue is the leader, and its value identifies it.

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use metcd_client::v1::lock_of_entry;
use metcd_storage::etcd_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse, ResignRequest,
    ResignResponse,
};
use tokio::time::Instant;

use super::Handlers;
use super::header::{pair, signed};
use super::lock::{failed, lock_failed, wait_failed};
use super::message::Stream;
use super::status::Status;
use crate::api::{FailedRequest, Lock, Queue};

/// Interval at which an unchanged election is read again, which also checks the observer's permission.
const RECHECK_INTERVAL: Duration = Duration::from_secs(300);
const NOT_LEADER: &str = "election: not leader";

impl Handlers {
    pub(super) async fn campaign(&self, request: CampaignRequest) -> Result<CampaignResponse, Status> {
        let CampaignRequest { name, lease, value } = request;
        let acquired = self
            .acquire(name.clone(), lease, Some(value), "election: session is expired")
            .await?;
        let leader = LeaderKey {
            name,
            key: acquired.entry.key,
            rev: signed(acquired.entry.create_revision),
            lease: signed(acquired.entry.lease),
        };
        Ok(CampaignResponse {
            header: self.header(acquired.revision),
            leader: Some(leader),
        })
    }

    pub(super) async fn proclaim(&self, request: ProclaimRequest) -> Result<ProclaimResponse, Status> {
        let LeaderKey { name, key, rev, lease } = given(request.leader)?;
        let found = self.api.lock_entry(&self.call_now().context(), &key).await.map_err(failed)?;
        let Some(entry) = found.kv else {
            return Err(Status::unknown(NOT_LEADER));
        };
        let lease = if lease == 0 { entry.lease } else { lease.cast_unsigned() };
        // The key would become data, and the next candidate would lead as well.
        if lock_of_entry(&key, lease, entry.version + 1).is_none() {
            return Err(Status::unknown(
                "election: this key cannot move to another lease: keep its lease, or campaign again",
            ));
        }
        let revision = self
            .lock_named(name)
            .proclaim(&key, rev.cast_unsigned(), Some(lease), request.value)
            .await;
        Ok(ProclaimResponse {
            header: self.header(revision.map_err(|error| lock_failed(error, NOT_LEADER))?),
        })
    }

    pub(super) async fn leader(&self, request: LeaderRequest) -> Result<LeaderResponse, Status> {
        let queue = self.lock_named(request.name).queue().await.map_err(failed)?;
        self.leader_of(&queue).ok_or_else(|| Status::unknown("election: no leader"))
    }

    /// Streams the current leader, then each change.
    pub(super) fn observe(&self, request: LeaderRequest) -> Stream<LeaderResponse> {
        let observer = Observer {
            handlers: self.clone(),
            election: self.lock_named(request.name),
            seen: None,
            began_without_auth: !self.api.is_auth_enabled(),
        };
        let leaders = stream::unfold(observer, |mut observer| async {
            let leader = observer.next().await;
            let leader = leader.map_err(|rejected| wait_failed(rejected, observer.began_without_auth));
            let leader = leader.inspect_err(|status| observer.handlers.note_failure("v3electionpb.Election/Observe", status));
            Some((leader, observer))
        });
        leaders.boxed()
    }

    pub(super) async fn resign(&self, request: ResignRequest) -> Result<ResignResponse, Status> {
        let LeaderKey { name, key, rev, .. } = given(request.leader)?;
        let found = self.api.lock_entry(&self.call_now().context(), &key).await.map_err(failed)?;
        if found.kv.is_none() {
            return Ok(ResignResponse {
                header: self.header(found.revision),
            });
        }
        let revision = self.lock_named(name).remove(&key, rev.cast_unsigned()).await;
        Ok(ResignResponse {
            header: self.header(revision.map_err(failed)?),
        })
    }

    fn leader_of(&self, queue: &Queue) -> Option<LeaderResponse> {
        queue.entries.first().map(|leader| LeaderResponse {
            header: self.header(queue.revision),
            kv: Some(pair(leader.clone())),
        })
    }
}

fn given(leader: Option<LeaderKey>) -> Result<LeaderKey, Status> {
    leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))
}

/// Tracks the leader of an election and its value.
struct Observer {
    handlers: Handlers,
    election: Lock,
    seen: Option<Queue>,
    began_without_auth: bool,
}

impl Observer {
    async fn next(&mut self) -> Result<LeaderResponse, FailedRequest> {
        loop {
            let queue = match &self.seen {
                Some(seen) => self.election.queue_after(seen, Instant::now() + RECHECK_INTERVAL).await?,
                None => self.election.current_queue().await?,
            };
            let has_changed = self.seen.as_ref().is_none_or(|seen| seen.entries != queue.entries);
            let leader = self.handlers.leader_of(&queue).filter(|_| has_changed);
            self.seen = Some(queue);
            if let Some(leader) = leader {
                return Ok(leader);
            }
        }
    }
}
