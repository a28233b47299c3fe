//! Finds the route of an HTTP request among the routes of both API layers.

use http::Method;
use http::request::Parts;

use crate::api::etcd;
use crate::api::http::error::{ApiError, Problem};
use crate::api::http::route::{self, Route, Target};

/// Request extension that limits the routes to metrics and probes. It exempts `GET /metrics` from authentication, and the request from the
/// host check.
#[derive(Debug, Clone, Copy)]
pub(super) struct OnMetricsListener;

/// Finds the target of an HTTP request.
pub(super) fn resolve(parts: &Parts) -> Result<Target, ApiError> {
    if parts.extensions.get::<OnMetricsListener>().is_some() {
        return resolve_monitoring(parts);
    }
    match parts.uri.path() {
        "*" if parts.method == Method::OPTIONS => route::resolve("/"),
        // Old etcd clients use the prefix `/v3beta/`. It does not conflict with keys, which do not support POST.
        path if etcd::is_call(path) && (parts.method == Method::POST || path.starts_with("/v3/")) => Ok(Target::whole(Route::Etcd)),
        path => route::resolve(path),
    }
}

fn resolve_monitoring(parts: &Parts) -> Result<Target, ApiError> {
    use Route::{Health, Livez, LivezCheck, Metrics, Readyz, ReadyzCheck};
    if let Ok(target) = route::resolve(parts.uri.path())
        && matches!(target.route, Metrics | Health | Livez | LivezCheck | Readyz | ReadyzCheck)
        && !etcd::is_grpc(parts)
    {
        return Ok(target);
    }
    Err(Problem::MetricsOnly.into())
}
