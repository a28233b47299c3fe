//! The `grpc.health.v1` service. As in etcd, it reports `SERVING` while the process runs, so that a liveness probe does not restart
//! all members after a quorum loss. `/readyz` reports readiness.

use futures_util::{StreamExt as _, stream};

use super::Front;
use super::idle::Owner;
use super::message::Stream;
use super::proto::health::health_check_response::ServingStatus;
use super::proto::health::{HealthCheckRequest, HealthCheckResponse};
use super::status::{Code, Status};

/// Serves `Check`. The only known service is the empty name, which means the whole server.
pub(super) async fn check(request: HealthCheckRequest) -> Result<HealthCheckResponse, Status> {
    if !request.service.is_empty() {
        return Err(Status::new(Code::NotFound, "unknown service"));
    }
    Ok(response(ServingStatus::Serving))
}

impl Front {
    /// Sends the status, which never changes, and keeps the stream open.
    pub(super) fn watch_health(&self, request: HealthCheckRequest) -> Stream<HealthCheckResponse> {
        let status = if request.service.is_empty() {
            ServingStatus::Serving
        } else {
            ServingStatus::ServiceUnknown
        };
        let front = self.clone();
        let end = async move { Err(front.idle_as(Owner::Health).await) };
        stream::iter([Ok(response(status))]).chain(stream::once(end)).boxed()
    }
}

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status as i32 }
}
