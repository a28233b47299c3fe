//! Identifies the caller of an HTTP request for the host check and the logs. Each API layer has its own syntax for credentials.

use http::header::{AUTHORIZATION, HeaderValue};
use http::request::Parts;
use tokio::time::Instant;

use super::guard::Guard;
use super::layers::ApiLayers;
use super::target::OnMetricsListener;
use crate::api::etcd::{self, Kind};
use crate::api::http::error::{ApiError, Problem};
use crate::api::http::route::Route;
use crate::api::{Caller, Stages};
use crate::listener::Remote;

impl ApiLayers {
    /// Checks the host and origin of a request. Returns the origin for the CORS headers.
    ///
    /// If authentication is enabled, valid credentials replace the host check, because a page that uses DNS rebinding has none. A login
    /// ignores `Authorization`, so its host is always checked.
    pub(super) async fn check_origin(
        &self,
        guard: &Guard,
        route: Route,
        parts: &Parts,
        is_auth_enabled: bool,
    ) -> Result<Option<HeaderValue>, ApiError> {
        let checks_credentials = is_auth_enabled && parts.headers.contains_key(AUTHORIZATION) && !is_login(route, parts);
        let is_open = || {
            route.is_open(&parts.method)
                || self.has_open_metrics(route, parts)
                || route == Route::Etcd && Kind::of(parts.uri.path()).is_open()
        };
        // All other routes verify the credentials later.
        let checked = guard.check(parts, checks_credentials && !is_open());
        let is_unknown_host = checked
            .as_ref()
            .is_err_and(|error| matches!(error.problem, Problem::UnknownHost(_)));
        if is_unknown_host && checks_credentials && Box::pin(self.has_valid_credentials(route, parts)).await {
            return guard.check(parts, true);
        }
        checked
    }

    /// Returns whether the request is for `/metrics` and needs no credentials.
    pub(super) fn has_open_metrics(&self, route: Route, parts: &Parts) -> bool {
        route == Route::Metrics && (self.config.etcd.drop_in || parts.extensions.get::<OnMetricsListener>().is_some())
    }

    /// Verifies credentials against the local state, because probes must work without a quorum.
    async fn has_valid_credentials(&self, route: Route, parts: &Parts) -> bool {
        let address = parts.extensions.get::<Remote>().map(|remote| remote.addr.ip());
        let stages = Stages::default();
        let mut context = self.api.context(self.caller_at(route, parts), address, Instant::now(), &stages);
        context.consistency.serializable = true;
        self.api.authenticate_caller(&context).await.is_ok()
    }

    /// Returns the claimed identity, using etcd's header syntax on etcd routes.
    pub(super) fn caller_at(&self, route: Route, parts: &Parts) -> Caller {
        if route == Route::Etcd {
            etcd::caller_of_json(parts)
        } else {
            self.http.caller_of(parts)
        }
    }
}

/// Returns whether the request is a login through the HTTP API or the JSON gateway.
pub(super) fn is_login(route: Route, parts: &Parts) -> bool {
    route == Route::Login || route == Route::Etcd && Kind::of(parts.uri.path()) == Kind::SignIn
}
