//! The `Lease` service. `LeaseKeepAlive` and `LeaseTimeToLive` report a missing lease in the response instead of failing.

pub(super) mod forwarded;
mod keep_alive;

use futures_util::StreamExt as _;
use metcd_storage::etcd_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest, LeaseLeasesResponse,
    LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};

use super::call::RpcCall;
use super::header::signed;
use super::message::Stream;
use super::status::{Code, Status};
use super::{Handlers, error};
use crate::api::{CommandError, LeaseGrant, MAX_TTL, RequestError};

impl Handlers {
    pub(super) async fn lease_grant(&self, call: &RpcCall, request: LeaseGrantRequest) -> Result<LeaseGrantResponse, Status> {
        let LeaseGrantRequest { ttl, id } = request;
        let ttl = u64::try_from(ttl).unwrap_or(0).max(1);
        if ttl > MAX_TTL.as_secs() {
            return Err(error::known(Code::OutOfRange, "too large lease TTL"));
        }
        let id = id.cast_unsigned();
        let grant = LeaseGrant { ttl_ms: ttl * 1000, id };
        let applied = self.api.grant_lease(&call.context(), grant, None).await;
        let applied = applied.map_err(error::rejected_change)?;
        Ok(LeaseGrantResponse {
            header: self.header(applied.revision),
            id: signed(applied.result.id),
            ttl: seconds(applied.result.ttl_ms),
            error: String::new(),
        })
    }

    pub(super) async fn lease_revoke(&self, call: &RpcCall, request: LeaseRevokeRequest) -> Result<LeaseRevokeResponse, Status> {
        let id = request.id.cast_unsigned();
        let applied = self.api.revoke_lease(&call.context(), id, None).await;
        let applied = applied.map_err(error::rejected_change)?;
        Ok(LeaseRevokeResponse {
            header: self.header(applied.revision),
        })
    }

    /// Serves `LeaseKeepAlive`. Clients take a TTL of 0 as final, but a stream from before `auth enable` has no token, so its lease may
    /// only be hidden from `anonymous`. That stream ends instead, and the client logs in for the next one.
    pub(super) fn renew_leases(&self, requests: Stream<LeaseKeepAliveRequest>) -> Stream<LeaseKeepAliveResponse> {
        let api = self.api.clone();
        let began_without_auth = !api.is_auth_enabled();
        let check = move |response: Result<LeaseKeepAliveResponse, Status>| {
            let response = response?;
            if response.ttl == 0 && began_without_auth && api.is_auth_enabled() {
                return Err(error::needs_login());
            }
            Ok(response)
        };
        self.lease_keep_alive(requests).map(check).boxed()
    }

    pub(super) async fn lease_time_to_live(
        &self,
        call: &RpcCall,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, Status> {
        let LeaseTimeToLiveRequest { id, keys } = request;
        match self.api.lease(&call.context(), id.cast_unsigned(), keys).await {
            Ok(lease) => Ok(LeaseTimeToLiveResponse {
                header: self.header(lease.revision),
                id,
                ttl: seconds(lease.remaining_ms.unwrap_or(0)),
                granted_ttl: seconds(lease.info.ttl_ms),
                keys: lease.keys,
            }),
            Err(rejected) if matches!(rejected.rejection, RequestError::State(CommandError::LeaseNotFound { .. })) => {
                Ok(LeaseTimeToLiveResponse {
                    header: self.header(rejected.revision.unwrap_or_else(|| self.api.revision())),
                    id,
                    ttl: -1,
                    ..LeaseTimeToLiveResponse::default()
                })
            }
            Err(rejected) => Err(error::refused(rejected)),
        }
    }

    pub(super) async fn lease_leases(&self, call: &RpcCall, _request: LeaseLeasesRequest) -> Result<LeaseLeasesResponse, Status> {
        let leases = self.api.leases(&call.context()).await.map_err(error::refused)?;
        let ids = leases.leases.iter().map(|lease| LeaseStatus { id: signed(lease.id) });
        Ok(LeaseLeasesResponse {
            header: self.header(leases.revision),
            leases: ids.collect(),
        })
    }
}

/// Whole seconds, rounded down.
fn seconds(ms: u64) -> i64 {
    signed(ms / 1000)
}
