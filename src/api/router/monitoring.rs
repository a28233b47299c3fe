//! The service of `listen.metrics_urls`: metrics and probes without credentials.

use std::convert::Infallible;
use std::future::ready;
use std::task::{Context, Poll};

use axum::body::HttpBody;
use axum::response::Response;
use bytes::Bytes;
use http::Request;

use super::Starting;
use crate::api::etcd;
use crate::api::http::error::{ApiError, Problem};
use crate::api::http::route::{self, Route};

/// Request extension that exempts `GET /metrics` from authentication, and the request from the host check.
#[derive(Debug, Clone, Copy)]
pub(super) struct OnMetricsListener;

/// Passes requests for metrics and probes to the client service, and rejects all others.
#[derive(Clone)]
pub struct Monitoring(pub Starting);

impl<B> tower::Service<Request<B>> for Monitoring
where
    B: HttpBody<Data = Bytes> + Send + 'static,
    B::Error: Into<axum::BoxError>,
{
    type Response = Response;
    type Error = Infallible;
    type Future = <Starting as tower::Service<Request<B>>>::Future;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        use Route::{Health, Livez, LivezCheck, Metrics, Readyz, ReadyzCheck};
        let (mut parts, body) = request.into_parts();
        let route = route::resolve(parts.uri.path()).map(|target| target.route);
        if etcd::is_grpc(&parts) || !matches!(route, Ok(Metrics | Health | Livez | LivezCheck | Readyz | ReadyzCheck)) {
            return Box::pin(ready(Ok(self.0.reject(&parts, ApiError::from(Problem::MetricsOnly)))));
        }
        parts.extensions.insert(OnMetricsListener);
        self.0.call(Request::from_parts(parts, body))
    }
}
