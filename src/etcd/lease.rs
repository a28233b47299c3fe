//! The `Lease` service. `LeaseKeepAlive` and `LeaseTimeToLive` report a missing lease in the response instead of failing.

use futures_util::{StreamExt as _, stream};

use super::call::Call;
use super::header::signed;
use super::message::Stream;
use super::proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest, LeaseLeasesResponse,
    LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use super::status::{Code, Status};
use super::{Front, error};
use crate::api::{LeaseGrant, MAX_TTL, Refusal};

/// Concurrent renewals per stream. Each renewal waits for the leader.
const RENEWALS: usize = 64;

impl Front {
    pub(super) async fn lease_grant(&self, call: &Call, request: LeaseGrantRequest) -> Result<LeaseGrantResponse, Status> {
        let LeaseGrantRequest { ttl, id } = request;
        let ttl = u64::try_from(ttl).unwrap_or(0).max(1);
        if ttl > MAX_TTL.as_secs() {
            return Err(error::known(Code::OutOfRange, "too large lease TTL"));
        }
        let id = u64::try_from(id).map_err(|_| error::invalid("a lease's ID is positive"))?;
        let grant = LeaseGrant { ttl_ms: ttl * 1000, id };
        let applied = self.api.grant_lease(&call.context(), grant, None).await;
        let applied = applied.map_err(error::refused_change)?;
        Ok(LeaseGrantResponse {
            header: self.header(applied.revision),
            id: signed(applied.result.id),
            ttl: seconds(applied.result.ttl_ms),
            error: String::new(),
        })
    }

    pub(super) async fn lease_revoke(&self, call: &Call, request: LeaseRevokeRequest) -> Result<LeaseRevokeResponse, Status> {
        let id = request.id.cast_unsigned();
        let applied = self.api.revoke_lease(&call.context(), id, None).await;
        let applied = applied.map_err(error::refused_change)?;
        Ok(LeaseRevokeResponse {
            header: self.header(applied.revision),
        })
    }

    /// Returns one response per request, in request order.
    pub(super) fn lease_keep_alive(&self, requests: Stream<LeaseKeepAliveRequest>) -> Stream<LeaseKeepAliveResponse> {
        let front = self.clone();
        let renewals = requests.map(move |request| {
            let front = front.clone();
            async move { front.renew(request?.id).await }
        });
        let state = (renewals.buffered(RENEWALS).boxed(), self.clone(), true);
        let responses = stream::unfold(Some(state), |state| async move {
            let (mut responses, front, is_idle) = state?;
            let response = tokio::select! {
                biased;
                response = responses.next() => response?,
                status = front.idle(), if is_idle => return Some((Err(status), None)),
            };
            let is_idle = is_idle && !response.as_ref().is_ok_and(|response| response.ttl > 0);
            Some((response, Some((responses, front, is_idle))))
        });
        responses.boxed()
    }

    pub(super) async fn lease_time_to_live(&self, call: &Call, request: LeaseTimeToLiveRequest) -> Result<LeaseTimeToLiveResponse, Status> {
        let LeaseTimeToLiveRequest { id, keys } = request;
        let gone = |revision| LeaseTimeToLiveResponse {
            header: self.header(revision),
            id,
            ttl: -1,
            granted_ttl: 0,
            keys: Vec::new(),
        };
        let answer = match self.api.lease(&call.context(), id.cast_unsigned(), keys).await {
            Ok(lease) => LeaseTimeToLiveResponse {
                header: self.header(lease.revision),
                id,
                ttl: seconds(lease.remaining_ms.unwrap_or(0)),
                granted_ttl: seconds(lease.info.ttl_ms),
                keys: lease.keys,
            },
            Err(refused) if matches!(refused.refusal, Refusal::LeaseNotFound { .. }) => {
                gone(refused.revision.unwrap_or_else(|| self.api.revision()))
            }
            Err(refused) => return Err(error::refused(refused)),
        };
        Ok(answer)
    }

    pub(super) async fn lease_leases(&self, call: &Call, _request: LeaseLeasesRequest) -> Result<LeaseLeasesResponse, Status> {
        let leases = self.api.leases(&call.context()).await.map_err(error::refused)?;
        let ids = leases.leases.iter().map(|lease| LeaseStatus { id: signed(lease.id) });
        Ok(LeaseLeasesResponse {
            header: self.header(leases.revision),
            leases: ids.collect(),
        })
    }
}

impl Front {
    async fn renew(&self, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
        let call = self.call_now();
        // Read the revision first: a successful renewal proves that the lease had not expired at this revision.
        let header = self.header(self.api.revision());
        let ttl = match self.api.keep_lease_alive(&call.context(), id.cast_unsigned(), None).await {
            Ok(ttl_ms) => seconds(ttl_ms),
            Err(refused) if matches!(refused.refusal, Refusal::LeaseNotFound { .. }) => 0,
            Err(refused) => return Err(error::refused(refused)),
        };
        Ok(LeaseKeepAliveResponse { header, id, ttl })
    }
}

/// Whole seconds, rounded down.
fn seconds(ms: u64) -> i64 {
    signed(ms / 1000)
}
