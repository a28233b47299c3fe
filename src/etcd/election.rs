//! The `Election` service. The first candidate in the queue is the leader, and its value identifies it.

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};

use super::Front;
use super::header::{pair, signed};
use super::message::Stream;
use super::proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse, ResignRequest,
    ResignResponse,
};
use super::queue::{failed, is_created_at, operation, pass};
use super::status::Status;
use crate::api::{FailedRequest, KeySpan, KeyValue, Put, Txn, TxnOpBody};

impl Front {
    pub(super) async fn campaign(&self, request: CampaignRequest) -> Result<CampaignResponse, Status> {
        let CampaignRequest { name, lease, value } = request;
        let place = self.queue_up(name.clone(), lease, value.clone()).await?;
        let mut leader = LeaderKey {
            name,
            key: place.key.clone(),
            rev: signed(place.created),
            lease: signed(place.lease),
        };
        if place.value.as_ref().is_some_and(|there| *there != value) {
            self.proclaim_value(&leader, value).await?;
        }
        let (place, revision) = place.turn().await?;
        if !place.is_kept().await? {
            return Err(Status::unknown("election: session is expired"));
        }
        leader.rev = signed(place.created);
        Ok(CampaignResponse {
            header: self.header(revision),
            leader: Some(leader),
        })
    }

    pub(super) async fn proclaim(&self, request: ProclaimRequest) -> Result<ProclaimResponse, Status> {
        let ProclaimRequest { leader, value } = request;
        let revision = self.proclaim_value(&given(leader)?, value).await?;
        Ok(ProclaimResponse {
            header: self.header(revision),
        })
    }

    pub(super) async fn leader(&self, request: LeaderRequest) -> Result<LeaderResponse, Status> {
        match self.first(&request.name).await.map_err(failed)? {
            (revision, Some(kv)) => Ok(self.leads(revision, kv)),
            (_, None) => Err(Status::unknown("election: no leader")),
        }
    }

    /// Streams the current leader, then each change.
    pub(super) fn observe(&self, request: LeaderRequest) -> Stream<LeaderResponse> {
        let observer = Observer {
            front: self.clone(),
            name: request.name,
            seen: None,
        };
        let leaders = stream::unfold(observer, |mut observer| async {
            let leader = observer.next().await.map_err(failed);
            let leader = leader.inspect_err(|status| observer.front.note_failure("v3electionpb.Election/Observe", status));
            Some((leader, observer))
        });
        leaders.boxed()
    }

    pub(super) async fn resign(&self, request: ResignRequest) -> Result<ResignResponse, Status> {
        let leader = given(request.leader)?;
        let revision = self.leave(&leader.key, leader.rev.cast_unsigned()).await;
        Ok(ResignResponse {
            header: self.header(revision.map_err(failed)?),
        })
    }
}

fn given(leader: Option<LeaderKey>) -> Result<LeaderKey, Status> {
    leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))
}

impl Front {
    /// Updates a candidate's value if its key still exists.
    async fn proclaim_value(&self, leader: &LeaderKey, value: Bytes) -> Result<u64, Status> {
        let put = Put {
            key: leader.key.clone(),
            value,
            lease: leader.lease.cast_unsigned(),
            ..Put::default()
        };
        let txn = Txn {
            compare: vec![is_created_at(&leader.key, leader.rev.cast_unsigned())],
            then: operation(TxnOpBody::Put(put)),
            ..Txn::default()
        };
        let call = self.call_now();
        let applied = self.api.txn(&call.context(), txn, None).await.map_err(failed)?;
        if !applied.result.succeeded {
            return Err(Status::unknown("election: not leader"));
        }
        Ok(applied.revision)
    }

    fn leads(&self, revision: u64, kv: KeyValue) -> LeaderResponse {
        LeaderResponse {
            header: self.header(revision),
            kv: Some(pair(kv)),
        }
    }
}

/// Tracks the leader of an election and its value.
struct Observer {
    front: Front,
    name: Bytes,
    /// Key, modification revision and read revision of the last reported leader.
    seen: Option<(Bytes, u64, u64)>,
}

impl Observer {
    async fn next(&mut self) -> Result<LeaderResponse, FailedRequest> {
        loop {
            match self.check().await {
                Ok(Some(leader)) => return Ok(leader),
                Ok(None) => {}
                Err(rejected) => pass(rejected).await?,
            }
        }
    }

    /// Waits for a change. Returns the leader if it differs from the last reported one.
    async fn check(&mut self) -> Result<Option<LeaderResponse>, FailedRequest> {
        if let Some((key, _, revision)) = &self.seen {
            self.front.next_change(KeySpan::single(key), true, *revision).await?;
        }
        let (revision, leader) = self.front.first(&self.name).await?;
        let Some(kv) = leader else {
            self.seen = None;
            self.front.next_arrival(&self.name, revision).await?;
            return Ok(None);
        };
        let has_changed = self
            .seen
            .as_ref()
            .is_none_or(|(key, changed, _)| (key, *changed) != (&kv.key, kv.mod_revision));
        self.seen = Some((kv.key.clone(), kv.mod_revision, revision));
        Ok(has_changed.then(|| self.front.leads(revision, kv)))
    }
}
