//! The entry point of all client requests, above the API layers [`crate::api::http`] and [`crate::api::etcd`].
//!
//! This module selects the API layer. It also implements the parts that are common to both: header limits, host and origin checks, tracing,
//! the access log, audit events and metrics. [`crate::listener`] handles connections, header timeouts and TLS, and calls [`Starting`].
//!
//! An HTTP request passes `resolve` (path to route) → `Guard` (host and origin checks) → one handler → `finish` (common headers). The JSON
//! gateway of the etcd API is one of the routes. A gRPC call skips these steps, because a browser cannot send one.

mod audit;
mod caller;
mod compress;
mod guard;
mod metrics;
mod monitoring;
mod process;
mod rejected_origins;
mod secrets;
mod slow;
mod starting;
mod trace;
mod witness;

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use futures_util::future::BoxFuture;
use http::request::Parts;
use http::{HeaderValue, Method, Request, StatusCode, Version, header};
use hyper::body::Body as HttpBody;
use serde_json::json;
use tokio::time::Instant;
use tracing::Instrument as _;

pub use monitoring::Monitoring;
pub use starting::{Starting, Waiting};

use self::guard::Guard;
use self::metrics::Metrics;
use self::rejected_origins::RejectedOrigins;
use self::secrets::Masked;
use self::slow::SlowRequests;
use self::trace::TraceContext;
use crate::api::etcd::{self, Etcd};
use crate::api::http::body::RequestBody;
use crate::api::http::call::{HttpCall, Reply};
use crate::api::http::error::ApiError;
use crate::api::http::params::Params;
use crate::api::http::route::{self, Route, Target};
use crate::api::http::{App, credentials, respond};
use crate::api::{Api, Caller, ClaimedUser, Stages};
use crate::config::Config;
use crate::listener::{Remote, ServeStats};
use crate::telemetry::{ACCESS_TARGET, LogHandle};

/// Both API layers and the state that their requests share.
struct Frontend {
    http: App,
    etcd: Etcd,
    api: Api,
    config: Arc<Config>,
    guard: Guard,
    rejected_origins: RejectedOrigins,
    member: HeaderValue,
    metrics: Metrics,
    connections: Arc<ServeStats>,
    slow: SlowRequests,
    /// Number of anonymous requests served while authentication is enabled.
    anonymous: AtomicU64,
    started: Instant,
}

/// Request extension with the arrival time of a request that waited for the member to start.
#[derive(Debug, Clone, Copy)]
struct Arrived(Instant);

/// The whole client API as a service: call it per connection. It is always ready and never fails.
#[derive(Clone)]
pub struct Service(Arc<Frontend>);

impl Service {
    /// Creates the service from a validated configuration. `connections` holds the counters of the listener. Without `log`, `/debug/log`
    /// returns 404.
    pub fn new(api: Api, config: Arc<Config>, connections: Arc<ServeStats>, log: Option<Arc<LogHandle>>) -> Service {
        Service(Arc::new(Frontend {
            http: App {
                api: api.clone(),
                config: config.clone(),
                log,
            },
            etcd: Etcd::new(api.clone(), config.clone()),
            member: HeaderValue::from(api.id()),
            guard: Guard::new(&config),
            rejected_origins: RejectedOrigins::default(),
            api,
            config,
            metrics: Metrics::default(),
            connections,
            slow: SlowRequests::default(),
            anonymous: AtomicU64::new(0),
            started: Instant::now(),
        }))
    }
}

/// The response to a request that is being served.
type ResponseFuture = BoxFuture<'static, Result<Response, Infallible>>;

impl Service {
    fn call(&self, request: Request<Body>) -> ResponseFuture {
        let front = self.0.clone();
        let (parts, body) = request.into_parts();
        let is_grpc = etcd::is_grpc(&parts);
        let request = Request::from_parts(parts, body);
        if is_grpc {
            return Box::pin(async move { Ok(serve_grpc(&front, request).await) });
        }
        if compress::is_page(request.uri().path()) {
            let serve = move |request| {
                let front = front.clone();
                async move { Ok(serve(&front, request).await) }
            };
            return Box::pin(async { Ok(compress::respond(request, serve).await) });
        }
        Box::pin(async move { Ok(serve(&front, request).await) })
    }
}

/// Serves a gRPC call. The HTTP status is always 200, because gRPC has a separate status.
async fn serve_grpc(front: &Frontend, request: Request<Body>) -> Response {
    if front.config.node.witness {
        let (parts, body) = request.into_parts();
        return match etcd::is_health_check(&parts) {
            true => etcd::check_health_of(Some(&front.api), &parts.headers, body, front.config.limits.request_timeout).await,
            false => etcd::unavailable(),
        };
    }
    let is_auth_enabled = front.api.is_auth_enabled();
    front.connections.set_authentication(is_auth_enabled);
    let is_auth_request = is_auth_request(request.uri().path());
    if !front.config.log.access_log && !is_auth_enabled && !is_auth_request {
        return front.etcd.grpc(request).await;
    }
    let (arrived, received) = (Instant::now(), request.body().size_hint().lower());
    let (mut parts, body) = request.into_parts();
    if is_auth_request && etcd::Kind::of(parts.uri.path()) == etcd::Kind::SignIn {
        parts.extensions.insert(ClaimedUser::default());
    }
    protect_connection(front, is_auth_enabled, &parts, || etcd::caller_of(&parts));
    let response = front.etcd.grpc(Request::from_parts(parts.clone(), body)).await;
    if is_auth_request {
        front.connections.expose_addresses();
    }
    let mut is_logged = front.config.log.access_log;
    if is_auth_enabled || front.api.is_auth_enabled() {
        is_logged &= audit::note_grpc(front, &parts, &response);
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
fn protect_connection(front: &Frontend, is_auth_enabled: bool, parts: &Parts, caller: impl FnOnce() -> Caller) {
    front.connections.set_authentication(is_auth_enabled);
    if is_auth_enabled && let Some(remote) = parts.extensions.get::<Remote>() {
        remote.slot.protect(|| front.api.name_of(&caller()));
    }
}

async fn serve(front: &Arc<Frontend>, request: Request<Body>) -> Response {
    let was_auth_enabled = front.api.is_auth_enabled();
    let (mut parts, body) = request.into_parts();
    let arrived = parts.extensions.get().map_or_else(Instant::now, |&Arrived(at)| at);
    let mut trace = TraceContext::of(&parts.headers);
    let span = trace.span(&parts, front.config.log.access_log);
    let stages = Stages::default();
    let mut body = RequestBody::new(body, parts.headers.contains_key(header::EXPECT));
    let target = guard::check_head(&parts).and_then(|()| resolve(&parts));
    // An oversized or undecodable path counts as an invalid key.
    let route = target.as_ref().map_or(Route::ShortKey, |target| target.route);
    protect_connection(front, was_auth_enabled, &parts, || front.caller_at(route, &parts));
    if caller::is_login(route, &parts) {
        parts.extensions.insert(ClaimedUser::default());
    }
    let (cors, reply) = match (front.check_origin(route, &parts, was_auth_enabled).await, target) {
        (Err(failed), _) => {
            front.rejected_origins.note(&failed.problem);
            (None, front.guard.reject(&parts, failed))
        }
        (Ok(cors), Err(invalid)) => (cors, Err(invalid)),
        (Ok(cors), Ok(target)) => {
            let reply = dispatch(front, &parts, &mut body, target, &stages, arrived);
            (cors, reply.instrument(span.clone()).await)
        }
    };
    let received = body.received();
    let is_unread = body.discard();
    let mut response = reply.unwrap_or_else(|error| error.into_response_to(&parts));
    if let Some(origin) = cors {
        guard::add_cors(response.headers_mut(), origin, &parts.method, route.allow());
    }
    if front.guard.depends_on_origin() {
        response.headers_mut().append(header::VARY, HeaderValue::from_static("Origin"));
    }
    // The unread body would block the next request.
    if is_unread && parts.version <= Version::HTTP_11 {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    let times = stages.times();
    if let Some(age) = times.data_age {
        respond::set_data_age(response.headers_mut(), age);
    }
    let response = finish(front, route, &parts, &trace, response);
    let took = arrived.elapsed();
    front.metrics.observe(route, response.status(), took);
    if is_auth_request(parts.uri.path()) {
        front.connections.expose_addresses();
    }
    let mut is_logged = front.config.log.access_log;
    if was_auth_enabled || front.api.is_auth_enabled() {
        // A password is known only after it was verified.
        protect_connection(front, front.api.is_auth_enabled(), &parts, || front.caller_at(route, &parts));
        is_logged &= audit::note(front, route, &parts, &response, &trace);
    }
    if is_logged {
        log_access(&parts, &response, received, took, &trace);
    }
    if !span.is_disabled() {
        let (status, micros) = (response.status().as_u16(), took.as_micros() as u64);
        span.in_scope(|| tracing::debug!(target: trace::TARGET, status, micros, "answered"));
    }
    slow::check(front, route, &parts, response.status(), took, &times, &trace);
    response
}

/// Finds the target of an HTTP request.
fn resolve(parts: &Parts) -> Result<Target, ApiError> {
    match parts.uri.path() {
        "*" if parts.method == Method::OPTIONS => route::resolve("/"),
        // Old etcd clients use the prefix `/v3beta/`. It does not conflict with keys, which do not support POST.
        path if etcd::is_call(path) && (parts.method == Method::POST || path.starts_with("/v3/")) => Ok(Target::whole(Route::Etcd)),
        path => route::resolve(path),
    }
}

/// Writes an access log line before the response is sent. The length of a stream is unknown at that time.
fn log_access(parts: &Parts, response: &Response, received: u64, took: Duration, trace: &TraceContext) {
    let client = parts.extensions.get::<Remote>().map(|remote| tracing::field::display(remote.addr));
    let (method, target, status) = (&parts.method, Masked(&parts.uri), response.status().as_u16());
    let sent = response.body().size_hint().exact();
    let micros = took.as_micros() as u64;
    tracing::info!(target: ACCESS_TARGET, client, %method, %target, status, received, sent, micros, trace_id = %trace.trace);
}

async fn dispatch(
    front: &Arc<Frontend>,
    parts: &Parts,
    body: &mut RequestBody,
    target: Target,
    stages: &Stages,
    arrived: Instant,
) -> Reply {
    if front.config.node.witness {
        witness::check(target.route)?;
    }
    if parts.method == Method::OPTIONS && target.route != Route::Unknown {
        let mut response = respond::empty(StatusCode::NO_CONTENT);
        response
            .headers_mut()
            .insert(header::ALLOW, HeaderValue::from_static(target.route.allow()));
        return Ok(response);
    }
    if target.route == Route::Etcd {
        let response = front.etcd.json(parts, body.take()).await;
        let is_served = response.status().is_success() && etcd::Kind::of(parts.uri.path()) == etcd::Kind::Ordinary;
        if is_served
            && front.api.is_auth_enabled()
            && front.caller_at(target.route, parts) == Caller::Anonymous
            && front.api.knows(&Caller::Anonymous)
        {
            front.anonymous.fetch_add(1, Ordering::Relaxed);
        }
        return Ok(response);
    }
    if !target.route.allows(&parts.method) {
        return Err(route::reject_method(&target, &parts.method, parts.uri.path()));
    }
    let route = target.route;
    // etcd ignores unknown parameters. Its probes read the query themselves.
    let ignores_query = front.config.etcd.drop_in && guard::is_route_of_etcd(route);
    let params = Params::parse(parts.uri.query().filter(|_| !ignores_query))?;
    let is_exempt = front.has_open_metrics(route, parts);
    let mut call = HttpCall {
        app: &front.http,
        parts,
        body,
        route,
        argument: target.argument,
        params,
        stages,
        arrived,
        caller: if is_exempt { Caller::Local } else { front.http.caller_of(parts) },
    };
    let call = &mut call;
    if !front.api.is_auth_state_current() {
        Box::pin(call.wait_for_auth_state()).await?;
    }
    if front.api.is_auth_enabled() && !route.is_open(&parts.method) {
        call.authenticate_caller().await?;
        if call.caller == Caller::Anonymous {
            front.anonymous.fetch_add(1, Ordering::Relaxed);
        }
    }
    if route == Route::Metrics {
        return Box::pin(metrics::get(front, call)).await;
    }
    if route == Route::Version {
        return version(call);
    }
    crate::api::http::handle(call).await
}

/// `GET /version`
fn version(call: &mut HttpCall<'_>) -> Reply {
    call.context()?;
    call.params.finish()?;
    let body = json!({
        "version": env!("CARGO_PKG_VERSION"),
        "api": "v1",
        "etcdserver": etcd::VERSION,
        "etcdcluster": etcd::CLUSTER_VERSION,
    });
    Ok(respond::json(StatusCode::OK, &body))
}

/// Adds the headers common to all responses.
fn finish(front: &Frontend, route: Route, parts: &Parts, trace: &TraceContext, mut response: Response) -> Response {
    let status = response.status();
    let headers = response.headers_mut();
    headers.insert(&trace::TRACEPARENT, trace.header());
    headers.insert(&respond::METCD_MEMBER, front.member.clone());
    respond::seal(headers);
    if status == StatusCode::UNAUTHORIZED {
        // The revision would reveal the write rate to unauthenticated clients.
        headers.remove(&respond::METCD_REVISION);
        credentials::add_challenge(headers, &parts.headers);
    } else if route.is_data() && !headers.contains_key(&respond::METCD_REVISION) && front.http.knows_caller(parts) {
        headers.insert(&respond::METCD_REVISION, HeaderValue::from(front.api.revision()));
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
