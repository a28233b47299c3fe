//! The `Lock` service. It uses the same keys as etcd's client-side mutex, so both exclude each other.

use bytes::Bytes;

use super::Front;
use super::call::RpcCall;
use super::proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use super::queue::failed;
use super::status::Status;
use crate::api::{DeleteRange, KeySpan};

impl Front {
    /// Waits for the lock without a timeout.
    pub(super) async fn lock(&self, request: LockRequest) -> Result<LockResponse, Status> {
        let place = self.queue_up(request.name, request.lease, Bytes::new()).await?;
        let (place, revision) = place.turn().await?;
        if !place.is_kept().await? {
            return Err(Status::unknown("mutex: session is expired"));
        }
        Ok(LockResponse {
            header: self.header(revision),
            key: place.key.clone(),
        })
    }

    pub(super) async fn unlock(&self, call: &RpcCall, request: UnlockRequest) -> Result<UnlockResponse, Status> {
        let delete = DeleteRange {
            span: KeySpan::single(&request.key),
            ..DeleteRange::default()
        };
        let deleted = self.api.delete_range(&call.context(), delete, None).await.map_err(failed)?;
        Ok(UnlockResponse {
            header: self.header(deleted.revision),
        })
    }
}
