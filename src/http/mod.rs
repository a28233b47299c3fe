//! The HTTP API.
//!
//! A request passes [`route::resolve`] (path to route) → `Guard` (host and origin checks) → one handler → `finish` (common headers). A
//! handler parses its [`call::HttpCall`], calls the [`Api`], and returns a response or an [`error::ApiError`], which determines the status
//! code.
//!
//! Invariants:
//! - The path and the query parameters are decoded once, as bytes. Dot segments and slashes are not normalized.
//! - All buffers are bounded. Oversized bodies are rejected while they arrive. Lists and watches are produced on demand.
//! - A handler has no effect until all parameters are parsed.
//! - `outcome` is never `not_applied` for a proposed command that can still be applied.
//!
//! gRPC calls go to [`crate::etcd`] before routing. [`crate::api`] implements the operations. [`crate::serve`] handles connections, header
//! timeouts and TLS, and calls [`Starting`].

mod accept;
mod audit;
mod auth;
mod backup;
mod body;
mod call;
mod changes;
mod compress;
mod conditions;
mod credentials;
mod detail;
mod error;
mod folders;
pub(crate) mod fuzzing;
mod guard;
mod json;
mod kv;
mod lease;
mod list;
mod member;
mod metrics;
mod ops;
mod page;
mod params;
mod percent;
mod probes;
mod respond;
mod route;
mod slow;
mod span;
mod starting;
mod trace;
mod txn;
mod ui;
mod watch;

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use http::request::Parts;
use http::{HeaderValue, Method, Request, StatusCode, Version, header};
use hyper::body::Body as HttpBody;
use tokio::time::Instant;
use tracing::Instrument as _;

pub use starting::Starting;

use self::body::RequestBody;
use self::call::{HttpCall, Reply};
use self::guard::Guard;
use self::metrics::Metrics;
use self::params::Params;
use self::route::{Route, Target};
use self::slow::SlowRequests;
use self::trace::TraceContext;
use crate::api::{Api, Caller, ClaimedUser, Stages};
use crate::config::Config;
use crate::etcd::{self, Etcd};
use crate::serve::{Remote, ServeStats};
use crate::telemetry::{ACCESS_TARGET, LogHandle};

/// The state shared by all handlers. Cheap to clone.
#[derive(Clone)]
pub struct AppState(Arc<App>);

/// See [`AppState`].
pub(in crate::http) struct App {
    api: Api,
    etcd: Etcd,
    config: Arc<Config>,
    guard: Guard,
    member: HeaderValue,
    metrics: Metrics,
    connections: Arc<ServeStats>,
    slow: SlowRequests,
    /// Number of anonymous requests served while authentication is enabled.
    anonymous: AtomicU64,
    log: Option<Arc<LogHandle>>,
    started: Instant,
}

impl AppState {
    /// Creates the state from a validated configuration. `connections` holds the counters of the listener. Without `log`, `/debug/log`
    /// returns 404.
    pub fn new(api: Api, config: Arc<Config>, connections: Arc<ServeStats>, log: Option<Arc<LogHandle>>) -> AppState {
        AppState(Arc::new(App {
            member: HeaderValue::from(api.id()),
            guard: Guard::new(&config),
            etcd: Etcd::new(api.clone(), config.clone()),
            api,
            config,
            metrics: Metrics::default(),
            connections,
            slow: SlowRequests::default(),
            anonymous: AtomicU64::new(0),
            log,
            started: Instant::now(),
        }))
    }
}

/// Request extension with the arrival time of a request that waited for the member to start.
#[derive(Debug, Clone, Copy)]
struct Arrived(Instant);

/// The whole client API as a service: call it per connection. It is always ready and never fails.
#[derive(Clone)]
pub struct Service(AppState);

/// The client API as a service.
pub fn service(state: AppState) -> Service {
    Service(state)
}

impl<B> tower::Service<Request<B>> for Service
where
    B: HttpBody<Data = Bytes> + Send + 'static,
    B::Error: Into<axum::BoxError>,
{
    type Response = Response;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let state = self.0.clone();
        let (parts, body) = request.into_parts();
        let is_grpc = etcd::is_grpc(&parts);
        let request = Request::from_parts(parts, Body::new(body));
        if is_grpc {
            return Box::pin(async move { Ok(serve_grpc(&state.0, request).await) });
        }
        if compress::is_page(request.uri().path()) {
            let serve = move |request| {
                let state = state.clone();
                async move { Ok(serve(&state.0, request).await) }
            };
            return Box::pin(async { Ok(compress::answer(request, serve).await) });
        }
        Box::pin(async move { Ok(serve(&state.0, request).await) })
    }
}

/// Serves a gRPC call. The HTTP status is always 200, because gRPC has a separate status.
async fn serve_grpc(app: &App, request: Request<Body>) -> Response {
    let is_auth_enabled = app.api.is_auth_enabled();
    app.connections.set_authentication(is_auth_enabled);
    let is_auth_request = is_auth_request(request.uri().path());
    if !app.config.log.access_log && !is_auth_enabled && !is_auth_request {
        return app.etcd.grpc(request).await;
    }
    let (arrived, received) = (Instant::now(), request.body().size_hint().lower());
    let (mut parts, body) = request.into_parts();
    if is_auth_request && etcd::Kind::of(parts.uri.path()) == etcd::Kind::SignIn {
        parts.extensions.insert(ClaimedUser::default());
    }
    protect_connection(app, is_auth_enabled, &parts, || etcd::caller_of(&parts.headers));
    let response = app.etcd.grpc(Request::from_parts(parts.clone(), body)).await;
    if is_auth_request {
        app.connections.expose_addresses();
    }
    let mut is_logged = app.config.log.access_log;
    if is_auth_enabled || app.api.is_auth_enabled() {
        is_logged &= audit::note_grpc(app, &parts, &response);
    }
    if is_logged {
        log_access(&parts, &response, received, arrived.elapsed(), &TraceContext::of(&parts.headers));
    }
    response
}

/// Returns whether the request can create users or enable authentication. Client addresses are needed from then on.
fn is_auth_request(path: &str) -> bool {
    ["/v1/auth", "/v3/auth/", "/v3beta/auth/", "/etcdserverpb.Auth/"]
        .iter()
        .any(|known| path.starts_with(known))
}

/// Protects the connection of an authenticated caller from eviction at the connection limit.
fn protect_connection(app: &App, is_auth_enabled: bool, parts: &Parts, caller: impl FnOnce() -> Caller) {
    app.connections.set_authentication(is_auth_enabled);
    if is_auth_enabled && let Some(remote) = parts.extensions.get::<Remote>() {
        remote.slot.protect(|| app.api.name_of(&caller()));
    }
}

async fn serve(app: &Arc<App>, request: Request<Body>) -> Response {
    let was_auth_enabled = app.api.is_auth_enabled();
    let (mut parts, body) = request.into_parts();
    let arrived = parts.extensions.get().map_or_else(Instant::now, |&Arrived(at)| at);
    let mut trace = TraceContext::of(&parts.headers);
    let span = trace.span(&parts, app.config.log.access_log);
    let stages = Stages::default();
    let mut body = RequestBody::new(body, parts.headers.contains_key(header::EXPECT));
    let path = match parts.uri.path() {
        "*" if parts.method == Method::OPTIONS => "/",
        path => path,
    };
    let target = guard::check_head(&parts).and_then(|()| {
        // Old etcd clients use this prefix. It does not conflict with keys, which do not support POST.
        if parts.method == Method::POST && path.starts_with("/v3beta/") && etcd::is_call(path) {
            return Ok(Target::whole(Route::Etcd));
        }
        route::resolve(path)
    });
    // An oversized or undecodable path counts as an invalid key.
    let route = target.as_ref().map_or(Route::ShortKey, |target| target.route);
    protect_connection(app, was_auth_enabled, &parts, || app.caller_at(route, &parts));
    if credentials::is_login(route, &parts) {
        parts.extensions.insert(ClaimedUser::default());
    }
    let (cors, reply) = match (app.check_origin(route, &parts, was_auth_enabled).await, target) {
        (Err(failed), _) => (None, Err(failed)),
        (Ok(cors), Err(invalid)) => (cors, Err(invalid)),
        (Ok(cors), Ok(target)) => {
            let reply = dispatch(app, &parts, &mut body, target, &stages, arrived);
            (cors, reply.instrument(span.clone()).await)
        }
    };
    let received = body.received();
    let is_unread = body.discard();
    let mutation = !matches!(parts.method, Method::GET | Method::HEAD | Method::OPTIONS);
    let mut response = reply.unwrap_or_else(|error| error.into_response(mutation));
    if let Some(origin) = cors {
        guard::add_cors(response.headers_mut(), origin, &parts.method, route.allow());
    }
    if app.guard.depends_on_origin() {
        response.headers_mut().append(header::VARY, HeaderValue::from_static("Origin"));
    }
    // The unread body would block the next request.
    if is_unread && parts.version <= Version::HTTP_11 {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    let response = finish(app, route, &parts, &trace, response);
    let took = arrived.elapsed();
    app.metrics.observe(route, response.status(), took);
    if is_auth_request(parts.uri.path()) {
        app.connections.expose_addresses();
    }
    let mut is_logged = app.config.log.access_log;
    if was_auth_enabled || app.api.is_auth_enabled() {
        // A password is known only after it was verified.
        protect_connection(app, app.api.is_auth_enabled(), &parts, || app.caller_at(route, &parts));
        is_logged &= audit::note(app, route, &parts, &response, &trace);
    }
    if is_logged {
        log_access(&parts, &response, received, took, &trace);
    }
    if !span.is_disabled() {
        let (status, micros) = (response.status().as_u16(), took.as_micros() as u64);
        span.in_scope(|| tracing::debug!(target: trace::TARGET, status, micros, "answered"));
    }
    slow::check(app, route, &parts, response.status(), took, &stages.times(), &trace);
    response
}

/// Writes an access log line before the response is sent. The length of a stream is unknown at that time.
fn log_access(parts: &Parts, response: &Response, received: u64, took: Duration, trace: &TraceContext) {
    let client = parts.extensions.get::<Remote>().map(|remote| tracing::field::display(remote.addr));
    let (method, target, status) = (&parts.method, &parts.uri, response.status().as_u16());
    let sent = response.body().size_hint().exact();
    let micros = took.as_micros() as u64;
    tracing::info!(target: ACCESS_TARGET, client, %method, %target, status, received, sent, micros, trace_id = %trace.trace);
}

async fn dispatch(app: &Arc<App>, parts: &Parts, body: &mut RequestBody, target: Target, stages: &Stages, arrived: Instant) -> Reply {
    if parts.method == Method::OPTIONS && target.route != Route::Unknown {
        let mut response = respond::empty(StatusCode::NO_CONTENT);
        response
            .headers_mut()
            .insert(header::ALLOW, HeaderValue::from_static(target.route.allow()));
        return Ok(response);
    }
    if target.route == Route::Etcd {
        let response = app.etcd.json(parts, body.take()).await;
        let is_served = response.status().is_success() && etcd::Kind::of(parts.uri.path()) == etcd::Kind::Ordinary;
        if is_served
            && app.api.is_auth_enabled()
            && app.caller_at(target.route, parts) == Caller::Anonymous
            && app.api.knows(&Caller::Anonymous)
        {
            app.anonymous.fetch_add(1, Ordering::Relaxed);
        }
        return Ok(response);
    }
    if !target.route.allows(&parts.method) {
        return Err(route::reject_method(&target, &parts.method, parts.uri.path()));
    }
    let params = Params::parse(parts.uri.query())?;
    let route = target.route;
    let mut call = HttpCall {
        app,
        parts,
        body,
        route,
        argument: target.argument,
        params,
        stages,
        arrived,
        caller: app.caller_of(parts),
    };
    let call = &mut call;
    if !app.api.is_auth_state_current() {
        Box::pin(call.wait_for_auth_state()).await?;
    }
    if app.api.is_auth_enabled() && !route.is_open(&parts.method) {
        call.authenticate_caller().await?;
        if call.caller == Caller::Anonymous {
            app.anonymous.fetch_add(1, Ordering::Relaxed);
        }
    }
    match (route, parts.method.as_str()) {
        (Route::ShortKey | Route::Key, "PUT") => kv::put(call).await,
        (Route::ShortKey | Route::Key, "DELETE") => kv::delete(call).await,
        (Route::ShortKey | Route::Key, _) => kv::get(call).await,
        (Route::Range, "DELETE") => list::delete_range(call).await,
        (Route::Range, _) => list::list(call).await,
        (Route::Txn, _) => txn::txn(call).await,
        (Route::Watch, _) => watch::watch(call).await,
        (Route::Leases, "POST") => lease::grant(call).await,
        (Route::Leases, _) => lease::list(call).await,
        (Route::Lease, "DELETE") => lease::revoke(call).await,
        (Route::Lease, _) => lease::show(call).await,
        (Route::KeepAlive, _) => lease::keep_alive(call).await,
        (Route::Compact, _) => ops::compact(call).await,
        (Route::Changes, _) => changes::changes(call).await,
        (Route::Hash, _) => list::hash(call).await,
        (Route::Auth, "PUT") => auth::enable(call).await,
        (Route::Auth, _) => auth::status(call).await,
        (Route::Identity, _) => auth::oneself(call).await,
        (Route::Login, _) => auth::login(call).await,
        (Route::Check, _) => auth::check(call).await,
        (Route::Users, _) => auth::users(call).await,
        (Route::User, "PUT" | "PATCH") => auth::put_user(call).await,
        (Route::User, "DELETE") => auth::delete_user(call).await,
        (Route::User, _) => auth::user(call).await,
        (Route::Roles, _) => auth::roles(call).await,
        (Route::Role, "PUT") => auth::put_role(call).await,
        (Route::Role, "DELETE") => auth::delete_role(call).await,
        (Route::Role, _) => auth::role(call).await,
        (Route::Tokens, "POST") => auth::create_token(call).await,
        (Route::Tokens, _) => auth::tokens(call).await,
        (Route::Token, _) => auth::delete_token(call).await,
        (Route::Members, "POST") => member::add(call).await,
        (Route::Members, _) => member::list(call).await,
        (Route::Replace, _) => member::replace(call).await,
        (Route::Member, "PATCH") => member::update(call).await,
        (Route::Member, _) => member::remove(call).await,
        (Route::Promote, _) => member::promote(call).await,
        (Route::Leader, "POST") => member::transfer(call).await,
        (Route::Leader, _) => member::leader(call).await,
        (Route::Root, _) => ops::welcome(call),
        (Route::Health, _) => probes::health(call).await,
        (Route::Livez | Route::LivezCheck, _) => probes::livez(call),
        (Route::Readyz | Route::ReadyzCheck, _) => probes::readyz(call).await,
        (Route::Status, _) => ops::status(call),
        (Route::Version, _) => ops::version(call),
        (Route::Metrics, _) => ops::metrics(call),
        (Route::OpenApi, _) => ops::openapi(call),
        (Route::DebugLog, "PUT") => ops::set_log_filter(call).await,
        (Route::DebugLog, _) => ops::log_filter(call),
        (Route::Snapshot, _) => backup::snapshot(call).await,
        (Route::Ui | Route::UiFile, _) => ui::page(call),
        (Route::Etcd | Route::Unknown, _) => Err(route::unknown(&call.argument).into()),
    }
}

/// Adds the headers common to all responses.
fn finish(app: &App, route: Route, parts: &Parts, trace: &TraceContext, mut response: Response) -> Response {
    let status = response.status();
    let headers = response.headers_mut();
    headers.insert(&trace::TRACEPARENT, trace.header());
    headers.insert(&respond::METCD_MEMBER, app.member.clone());
    respond::seal(headers);
    if status == StatusCode::UNAUTHORIZED {
        // The revision would reveal the write rate to unauthenticated clients.
        headers.remove(&respond::METCD_REVISION);
        credentials::add_challenge(headers, &parts.headers);
    } else if route.is_data() && !headers.contains_key(&respond::METCD_REVISION) && app.knows_caller(parts) {
        headers.insert(&respond::METCD_REVISION, HeaderValue::from(app.api.revision()));
    }
    if parts.method == Method::HEAD {
        strip_body(&mut response);
    }
    response
}

/// Converts a GET response to a HEAD response with the same `Content-Length`.
fn strip_body(response: &mut Response) {
    if let Some(length) = response.body().size_hint().exact()
        && response.status() != StatusCode::NOT_MODIFIED
    {
        response.headers_mut().insert(header::CONTENT_LENGTH, HeaderValue::from(length));
    }
    *response.body_mut() = Body::empty();
}
