//! The `grpc.health.v1` service. As in etcd, the whole server (the empty name) is `SERVING` while the process runs, so that a liveness
//! probe does not restart all members after a quorum loss. The service [`READINESS`] has the result of `/readyz`.
//! With etcd's command line, no call arrives before the member has joined its cluster.

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use metcd_storage::etcd_proto::health::health_check_response::ServingStatus;
use metcd_storage::etcd_proto::health::{HealthCheckRequest, HealthCheckResponse};

use super::Handlers;
use super::idle::Owner;
use super::message::Stream;
use super::status::{Code, Status};
use crate::api::Api;

const READINESS: &str = "readiness";
/// Interval between the checks for a watch of [`READINESS`].
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

async fn status_of(api: Option<&Api>, service: &str) -> ServingStatus {
    match (service, api) {
        ("", _) => ServingStatus::Serving,
        (READINESS, Some(api)) if api.is_ready().await => ServingStatus::Serving,
        (READINESS, _) => ServingStatus::NotServing,
        _ => ServingStatus::ServiceUnknown,
    }
}

/// Serves `Check`. `api` is `None` while the member is starting.
pub(super) async fn check(api: Option<&Api>, request: HealthCheckRequest) -> Result<HealthCheckResponse, Status> {
    let status = status_of(api, &request.service).await;
    if status == ServingStatus::ServiceUnknown {
        return Err(Status::new(Code::NotFound, "unknown service"));
    }
    Ok(response(status))
}

/// Returns the status of `service` as soon as it differs from `sent`.
async fn next_status(api: &Api, service: &str, sent: Option<ServingStatus>) -> ServingStatus {
    loop {
        let status = status_of(Some(api), service).await;
        if sent != Some(status) {
            return status;
        }
        if service != READINESS {
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

impl Handlers {
    /// Sends the status and each change of it.
    pub(super) fn watch_health(&self, request: HealthCheckRequest) -> Stream<HealthCheckResponse> {
        let start = Some((self.clone(), request.service, None));
        let statuses = stream::unfold(start, |state| async move {
            let (handlers, service, sent) = state?;
            let next = tokio::select! {
                biased;
                status = next_status(&handlers.api, &service, sent) => Ok(status),
                evicted = handlers.idle_as(Owner::Health) => Err(evicted),
            };
            let state = next.as_ref().ok().map(|status| (handlers, service, Some(*status)));
            Some((next.map(response), state))
        });
        statuses.boxed()
    }
}

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status as i32 }
}
