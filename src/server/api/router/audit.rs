//! Audit events for rejected requests, logins and administrative requests, while authentication is enabled.
//!
//! An event has the caller, the client address and the status. It never has values or secrets, and has keys only with `log.audit_keys`.
//! `user` is an authenticated user. `claimed_user` is the name in credentials that were not accepted. Events for rejected requests are
//! rate-limited ([`admit_rejection`]). Changes of users are logged separately by each member at apply.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;

use axum::response::Response;
use http::request::Parts;
use http::{Method, StatusCode};

use super::layers::ApiLayers;
use super::secrets::Masked;
use super::trace::TraceContext;
use crate::api::etcd::{self, Kind};
use crate::api::http::credentials::basic_user;
use crate::api::http::route::Route;
use crate::api::{Authenticated, Caller, ClaimedUser};
use crate::listener::Remote;
use crate::telemetry::AUDIT_TARGET;
use crate::telemetry::admit_rejection;

/// A gRPC call that fails before its first message has this response header.
const GRPC_STATUS: &str = "grpc-status";
/// Limit for logged text that a client controls.
const MAX_FIELD_CHARS: usize = 256;

/// The sender of an audited request.
struct Subject {
    client: Option<SocketAddr>,
    user: Option<String>,
    claimed_user: Option<String>,
    token: Option<u64>,
    /// Set if the credentials are a client certificate.
    certificate: Option<bool>,
    is_administrator: bool,
}

impl Subject {
    fn of(layers: &ApiLayers, parts: &Parts, response: &Response, caller: Caller) -> Subject {
        // A login ignores the credentials in its headers, which are often an expired token.
        let (caller, claimed_user) = match (response.extensions().get(), parts.extensions.get::<ClaimedUser>()) {
            (Some(Authenticated(caller)), _) => (caller.clone(), None),
            (None, Some(login)) => (Caller::Anonymous, login.get().map(str::to_owned)),
            (None, None) => {
                let name = caller
                    .password_user()
                    .or(caller.certificate_user())
                    .map(str::to_owned)
                    .or_else(|| basic_user(&parts.headers));
                (caller, name)
            }
        };
        let user = layers.api.name_of(&caller);
        Subject {
            client: parts.extensions.get::<Remote>().map(|remote| remote.addr),
            // `curl -u TOKEN:` sends a secret as the name.
            claimed_user: claimed_user.filter(|name| user.is_none() && !name.contains("mct_")),
            user,
            token: caller.token(),
            certificate: caller.certificate_user().map(|_| true),
            is_administrator: layers.api.is_administrator(&caller),
        }
    }

    /// Applies the rate limit to a failed request. An administrator's request that may still be applied is always logged.
    fn admit_failure(&self, layers: &ApiLayers, may_be_applied: bool) -> bool {
        if may_be_applied && self.is_administrator {
            return true;
        }
        let claimed_user = self.claimed_user.as_deref().filter(|name| layers.api.user_exists(name));
        admit_rejection(self.client.map(|client| client.ip()), self.user.as_deref().or(claimed_user))
    }
}

/// Logs an HTTP request if it is subject to auditing. Returns false if the rate limit suppressed the line, in which
/// case the access log omits the request too.
pub(super) fn note(layers: &ApiLayers, route: Route, parts: &Parts, response: &Response, trace: &TraceContext) -> bool {
    let status = response.status();
    let kind = (route == Route::Etcd).then(|| Kind::of(parts.uri.path()));
    let is_denied = matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
        || kind.is_some_and(|kind| lacks_credentials(layers, kind, &layers.caller_at(route, parts)));
    // A password whose check did not finish was a guess too.
    let is_unverified =
        |caller: Caller| caller.password_user().is_some() && layers.api.is_auth_enabled() && layers.api.name_of(&caller).is_none();
    let is_denied = is_denied || (matches!(status.as_u16(), 429 | 503 | 504) && is_unverified(layers.caller_at(route, parts)));
    if !is_denied && !kind.map_or_else(|| is_administrative(route, &parts.method), Kind::is_remembered) {
        return true;
    }
    let subject = Subject::of(layers, parts, response, layers.caller_at(route, parts));
    // OPTIONS succeeds without credentials and has no effect.
    let is_served = status.is_success() && !is_denied && parts.method != Method::OPTIONS;
    if !is_served && !subject.admit_failure(layers, matches!(status.as_u16(), 500 | 503 | 504)) {
        return false;
    }
    let url = layers.config.log.audit_keys.then(|| Masked(&parts.uri).to_string());
    tracing::info!(
        target: AUDIT_TARGET,
        client = subject.client.map(tracing::field::display),
        user = subject.user,
        claimed_user = subject.claimed_user.as_deref().map(truncated),
        token = subject.token,
        certificate = subject.certificate,
        method = %truncated(parts.method.as_str()),
        route = route.template(),
        url = url.as_deref().map(|url| tracing::field::display(if is_served { url } else { truncated(url) })),
        status = status.as_u16(),
        trace_id = %trace.trace,
    );
    true
}

/// Like [`note`], for a gRPC call. Also counts served anonymous calls.
pub(super) fn note_grpc(layers: &ApiLayers, parts: &Parts, response: &Response) -> bool {
    let code = response
        .headers()
        .get(GRPC_STATUS)
        .and_then(|code| code.to_str().ok())
        .unwrap_or("0");
    let (caller, kind) = (etcd::caller_of(parts), Kind::of(parts.uri.path()));
    // PermissionDenied, Unauthenticated
    let is_denied = matches!(code, "7" | "16") || lacks_credentials(layers, kind, &caller);
    let is_served = code == "0" && !is_denied;
    if is_served && kind == Kind::Ordinary && caller == Caller::Anonymous {
        layers.anonymous.fetch_add(1, Ordering::Relaxed);
    }
    if !is_denied && !kind.is_remembered() {
        return true;
    }
    let subject = Subject::of(layers, parts, response, caller);
    // DeadlineExceeded, Unavailable
    if !is_served && !subject.admit_failure(layers, matches!(code, "4" | "14")) {
        return false;
    }
    tracing::info!(
        target: AUDIT_TARGET,
        client = subject.client.map(tracing::field::display),
        user = subject.user,
        claimed_user = subject.claimed_user.as_deref().map(truncated),
        token = subject.token,
        certificate = subject.certificate,
        route = truncated(parts.uri.path()),
        grpc_status = code,
        trace_id = %TraceContext::of(&parts.headers).trace,
    );
    true
}

/// Limits the length of request data in a log line.
pub(super) fn truncated(text: &str) -> &str {
    text.char_indices().nth(MAX_FIELD_CHARS).map_or(text, |(at, _)| &text[..at])
}

/// Returns whether an etcd call lacks required credentials. Its status is ambiguous, because etcd uses `InvalidArgument` for this error.
fn lacks_credentials(layers: &ApiLayers, kind: Kind, caller: &Caller) -> bool {
    *caller == Caller::Anonymous && !kind.is_open() && !layers.api.knows(caller)
}

/// Returns whether a request logs in, reconfigures the cluster, changes a quota, compacts history or downloads a backup.
fn is_administrative(route: Route, method: &Method) -> bool {
    let reads = matches!(*method, Method::GET | Method::HEAD);
    let is_auth = matches!(
        route,
        Route::Auth | Route::Login | Route::User | Route::Role | Route::Tokens | Route::Token
    );
    let is_cluster = matches!(
        route,
        Route::Members | Route::Replace | Route::Member | Route::Promote | Route::Leader
    );
    matches!(route, Route::Compact | Route::Snapshot)
        || !reads && (is_auth || is_cluster || matches!(route, Route::DebugLog | Route::Quotas))
}
