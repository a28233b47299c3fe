//! The `Lock` service, and the parts that the `Election` service shares with it.

use std::time::Duration;

use bytes::Bytes;
use metcd_storage::etcd_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};

use super::call::RpcCall;
use super::status::Status;
use super::{Handlers, error};
use crate::api::{Acquired, Claim, DeleteRange, Dialect, FailedRequest, KeySpan, LeaseGrant, Lock, LockError, Tenure};

/// TTL of the lease granted for a request without a lease. It is never renewed.
const OWN_LEASE: Duration = Duration::from_secs(60);

/// Maps a final error to `UNKNOWN`, as etcd does for locks and elections.
pub(super) fn failed(rejected: FailedRequest) -> Status {
    let status = error::refused(rejected);
    if status.is_temporary {
        status
    } else {
        Status::unknown(status.message)
    }
}

/// Like [`failed`], for a call that has waited. After a new login, the same request continues at its place in the queue.
pub(super) fn wait_failed(rejected: FailedRequest, began_without_auth: bool) -> Status {
    error::outdated_credentials(&rejected.rejection, began_without_auth).unwrap_or_else(|| failed(rejected))
}

/// Like [`failed`]. `lost` is the message for a missing entry.
pub(super) fn lock_failed(error: LockError, lost: &'static str) -> Status {
    match error {
        LockError::Held(_) | LockError::Lost { .. } => Status::unknown(lost),
        LockError::Interrupted(cause) => failed(cause.into()),
        LockError::Failed(rejected) => failed(rejected),
    }
}

impl Handlers {
    pub(super) async fn lock(&self, request: LockRequest) -> Result<LockResponse, Status> {
        let acquired = self.acquire(request.name, request.lease, None, "mutex: session is expired").await?;
        Ok(LockResponse {
            header: self.header(acquired.revision),
            key: acquired.entry.key,
        })
    }

    pub(super) async fn unlock(&self, call: &RpcCall, request: UnlockRequest) -> Result<UnlockResponse, Status> {
        let found = self.api.lock_entry(&call.context(), &request.key).await.map_err(failed)?;
        if found.kv.is_none() {
            return Ok(UnlockResponse {
                header: self.header(found.revision),
            });
        }
        let delete = DeleteRange {
            span: KeySpan::single(&request.key),
            ..DeleteRange::default()
        };
        let deleted = self.api.delete_range(&call.context(), delete, None).await.map_err(failed)?;
        Ok(UnlockResponse {
            header: self.header(deleted.revision),
        })
    }

    pub(super) fn lock_named(&self, name: Bytes) -> Lock {
        self.api.lock(&self.call_now().context(), name, Dialect::Etcd)
    }

    /// Waits for a lock or the leadership without a timeout. `lost` is the message for a missing entry.
    pub(super) async fn acquire(&self, name: Bytes, lease: i64, value: Option<Bytes>, lost: &'static str) -> Result<Acquired, Status> {
        let began_without_auth = !self.api.is_auth_enabled();
        // Like a stream, the wait can outlive the token's idle timeout.
        let _renewal = self.api.keep_token_alive(&self.caller);
        match self.contend(name, lease, value).await {
            Ok(acquired) => Ok(acquired),
            Err(LockError::Failed(rejected)) => Err(wait_failed(rejected, began_without_auth)),
            Err(error) => Err(lock_failed(error, lost)),
        }
    }

    async fn contend(&self, name: Bytes, lease: i64, value: Option<Bytes>) -> Result<Acquired, LockError> {
        let lease = match lease {
            0 => {
                let grant = LeaseGrant {
                    ttl_ms: OWN_LEASE.as_millis() as u64,
                    id: 0,
                };
                self.api.grant_lease(&self.call_now().context(), grant, None).await?.result.id
            }
            lease => lease.cast_unsigned(),
        };
        let claim = Claim {
            tenure: Tenure::Lease(lease),
            value,
            until: None,
        };
        self.lock_named(name).acquire(claim).await
    }
}
