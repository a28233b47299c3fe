//! The steps of each client request, in each phase of the member.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::handler::Handler;
use axum::response::{IntoResponse as _, Response};
use futures_util::future::BoxFuture;
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode, Version, header};
use metcd_setup::config::Config;
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::Instrument as _;

use super::guard::{self, Guard};
use super::layers::ApiLayers;
use super::rejected_origins::RejectedOrigins;
use super::secrets::Masked;
use super::startup::{self, Startup};
use super::trace::{self, TraceContext};
use super::{audit, caller, compress, handlers, slow, target, witness};
use crate::api::http::body::{Measurements, RequestBody};
use crate::api::http::error::{ApiError, Problem, Reply};
use crate::api::http::params::Params;
use crate::api::http::route::{self, Route, Target};
use crate::api::http::state::{HandlerState, RequestState};
use crate::api::http::watch::{NotStarted, START_WITHIN};
use crate::api::http::{credentials, problem, respond};
use crate::api::{Caller, ClaimedUser, etcd};
use crate::listener::{Downgraded, Remote};
use crate::telemetry::ACCESS_TARGET;

/// The response to a request that is being served.
pub(super) type ResponseFuture = BoxFuture<'static, Result<Response, Infallible>>;

pub(super) struct Pipeline {
    config: Arc<Config>,
    guard: Guard,
    rejected_origins: RejectedOrigins,
    pub(super) startup: Startup,
}

/// An HTTP request on its way through the pipeline.
struct Exchange<'a> {
    /// The handler consumes a copy. The errors, the audit log and the access log need the request afterwards.
    parts: Parts,
    route: Route,
    arrived: Instant,
    trace: TraceContext,
    measurements: Arc<Measurements>,
    /// `None` if the member has not started.
    layers: Option<&'a Arc<ApiLayers>>,
    /// The state at the arrival. The request itself can change it.
    was_auth_enabled: bool,
}

impl Pipeline {
    pub(super) fn new(config: Arc<Config>, member: Arc<AtomicU64>) -> Pipeline {
        Pipeline {
            guard: Guard::new(&config),
            rejected_origins: RejectedOrigins::default(),
            startup: Startup::new(config.clone(), member),
            config,
        }
    }

    pub(super) fn http(self: Arc<Self>, parts: Parts, body: Body) -> ResponseFuture {
        if compress::is_page(parts.uri.path()) {
            let serve = move |request: Request| {
                let (parts, body) = request.into_parts();
                self.clone().serve(parts, body)
            };
            return Box::pin(async { Ok(compress::respond(Request::from_parts(parts, body), serve).await) });
        }
        Box::pin(self.serve(parts, body))
    }

    async fn serve(self: Arc<Self>, mut parts: Parts, body: Body) -> Result<Response, Infallible> {
        let arrived = Instant::now();
        let mut trace = TraceContext::of(&parts.headers);
        let span = trace.span(&parts, self.config.log.access_log);
        let target = guard::check_head(&parts).and_then(|()| target::resolve(&parts));
        let route = match &target {
            Ok(target) => target.route,
            Err(error) if error.problem == Problem::MetricsOnly => Route::Unknown,
            // An oversized or undecodable path counts as an invalid key.
            Err(_) => Route::ShortKey,
        };
        if caller::is_login(route, &parts) {
            parts.extensions.insert(ClaimedUser::default());
        }
        // The API layers exist when the member has started. A request that `admit` or `dispatch` rejects does not wait for them.
        let mut layers = self.startup.layers();
        if layers.is_none() && target.is_ok() && self.guard.check(&parts, false).is_ok() {
            layers = Box::pin(self.startup.wait(self.startup.patience(route, &parts))).await;
        }
        let exchange = Exchange {
            parts,
            route,
            arrived,
            trace,
            measurements: Arc::default(),
            layers,
            was_auth_enabled: layers.is_some_and(|layers| layers.api.is_auth_enabled()),
        };
        let expects_continue = exchange.parts.headers.contains_key(header::EXPECT);
        let body = RequestBody::new(body, expects_continue, exchange.measurements.clone());

        let (cors, reply) = match self.admit(&exchange).await {
            Ok(cors) => (cors, self.dispatch(&exchange, target, body).instrument(span.clone()).await),
            Err(rejected) => {
                // The headers of the response depend on whether the body was left unread.
                drop(body);
                self.rejected_origins.note(&rejected.problem);
                (None, self.guard.reject(&exchange.parts, rejected))
            }
        };

        let mut response = reply.unwrap_or_else(ApiError::into_response);
        self.finish(&exchange, cors, &mut response);
        let took = arrived.elapsed();
        self.record(&exchange, &response, took);
        if !span.is_disabled() {
            let status = response.status().as_u16();
            span.in_scope(|| tracing::debug!(target: trace::TARGET, status, micros = took.as_micros() as u64, "answered"));
        }
        Ok(response)
    }

    /// Checks the host and the origin. Returns the origin for the CORS headers.
    async fn admit(&self, exchange: &Exchange<'_>) -> Result<Option<HeaderValue>, ApiError> {
        let Exchange { parts, route, .. } = exchange;
        // Credentials cannot replace the host check until the member has loaded its users.
        let Some(layers) = exchange.layers else {
            return self.guard.check(parts, false);
        };
        protect_connection(layers, exchange.was_auth_enabled, parts, || layers.caller_at(*route, parts));
        layers.check_origin(&self.guard, *route, parts, exchange.was_auth_enabled).await
    }

    /// Responds to the requests that need no handler or cannot have one yet. For all others, authenticates the caller and calls the handler.
    async fn dispatch(self: &Arc<Self>, exchange: &Exchange<'_>, target: Result<Target, ApiError>, mut body: RequestBody) -> Reply {
        // gRPC clients take 503 as `UNAVAILABLE`, and the other errors of an HTTP route as final.
        if is_downgraded_grpc(&exchange.parts) {
            return Err(self.startup.not_ready());
        }
        let target = target?;
        let route = target.route;
        let parts = &exchange.parts;
        if self.config.node.witness {
            witness::check(route)?;
        }
        if parts.method == Method::OPTIONS && route != Route::Unknown {
            return Ok((StatusCode::NO_CONTENT, [(header::ALLOW, route.allow())]).into_response());
        }
        if route == Route::Etcd {
            let layers = exchange.layers.ok_or_else(|| self.startup.not_ready())?;
            // As with etcd, a rejected call keeps its connection.
            body.leaves_small_rest = parts.version <= Version::HTTP_11;
            let request = Request::from_parts(parts.clone(), body.into_body());
            return Ok(Handler::call(handlers::gateway, request, layers.clone()).await);
        }
        let Some(handler) = handlers::find(route, &parts.method) else {
            return Err(route::reject_method(&target, &parts.method, parts.uri.path()));
        };
        let Some(layers) = exchange.layers else {
            return self.respond_during_startup(route, parts);
        };
        let mut state = self.state_of(exchange, layers, target)?;
        if !layers.api.is_auth_state_current() {
            Box::pin(state.wait_for_auth_state(parts)).await?;
        }
        if layers.api.is_auth_enabled() && !route.is_open(&parts.method) {
            state.authenticate_caller(parts).await?;
            if state.caller == Caller::Anonymous {
                layers.anonymous.fetch_add(1, Ordering::Relaxed);
            }
        }
        let response = {
            let mut request = Request::from_parts(parts.clone(), body.into_body());
            // The metrics cover both API layers, which do not know each other.
            if route == Route::Metrics {
                request.extensions_mut().insert(layers.clone());
            }
            handler(request, HandlerState(Arc::new(state)))
        };
        Ok(response.await)
    }

    fn state_of(&self, exchange: &Exchange<'_>, layers: &ApiLayers, target: Target) -> Result<RequestState, ApiError> {
        let parts = &exchange.parts;
        // etcd ignores unknown parameters. Its probes read the query themselves.
        let ignores_query = self.config.etcd.drop_in && guard::is_route_of_etcd(target.route);
        let params = Params::parse(if ignores_query { None } else { parts.uri.query() })?;
        let timeout = params.peek_timeout(self.config.limits.max_timeout);
        if timeout.is_some() {
            exchange.measurements.stages.note(|times| times.has_client_deadline = true);
        }
        let is_exempt = layers.has_open_metrics(target.route, parts);
        Ok(RequestState {
            app: layers.http.clone(),
            target,
            params: Mutex::new(params),
            caller: if is_exempt { Caller::Local } else { layers.http.caller_of(parts) },
            address: parts.extensions.get::<Remote>().map(|remote| remote.addr.ip()),
            // A wait for the start counts toward the timeout.
            deadline: layers.api.deadline(exchange.arrived, timeout),
            measurements: exchange.measurements.clone(),
        })
    }

    fn respond_during_startup(self: &Arc<Self>, route: Route, parts: &Parts) -> Reply {
        if !self.startup.keeps_open(route, parts) {
            return self.startup.respond(route, parts);
        }
        // The headers are sent now. After the start, the request passes the pipeline again, and its response continues the stream.
        let pipeline = self.clone();
        let parts = parts.clone();
        let patience = self.startup.timeout_of(&parts)?.max(START_WITHIN);
        Ok(startup::early_event_stream(Box::pin(async move {
            if pipeline.startup.wait(patience).await.is_none() {
                let mut response = pipeline.startup.not_ready().into_response();
                problem::write_body(&mut response, &parts);
                return response;
            }
            let Ok(response) = pipeline.http(parts, Body::empty()).await;
            response
        })))
    }

    /// Adds the body of an error, and the headers that all responses have.
    fn finish(&self, exchange: &Exchange<'_>, cors: Option<HeaderValue>, response: &mut Response) {
        let Exchange { parts, route, .. } = exchange;
        problem::write_body(response, parts);
        let status = response.status();
        exchange.measurements.has_succeeded.store(status.is_success(), Ordering::Relaxed);
        let is_unavailable = matches!(status, StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT)
            || response.extensions().get::<NotStarted>().is_some();
        let headers = response.headers_mut();
        if let Some(origin) = cors {
            guard::add_cors(headers, origin, &parts.method, route.allow());
        }
        if self.guard.depends_on_origin() {
            headers.append(header::VARY, HeaderValue::from_static("Origin"));
        }
        // The unread body would block the next request.
        let has_unread_body = exchange.measurements.has_unread_body.load(Ordering::Relaxed);
        // A web page cannot choose a new connection, so a TCP balancer would pass each retry of its copy to this member.
        let must_move = is_unavailable && matches!(route, Route::Range | Route::Watch);
        if (has_unread_body || must_move) && parts.version <= Version::HTTP_11 {
            headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        if let Some(age) = exchange.measurements.stages.times().data_age {
            respond::set_data_age(headers, age);
        }
        if !exchange.measurements.uses_idempotency_key.load(Ordering::Relaxed) && parts.headers.contains_key(&respond::IDEMPOTENCY_KEY) {
            headers.insert(&respond::IDEMPOTENCY_KEY_IGNORED, HeaderValue::from_static("true"));
        }
        headers.insert(&trace::TRACEPARENT, exchange.trace.header());
        headers.insert(&respond::METCD_MEMBER, self.startup.member_header());
        respond::seal(headers);
        if status == StatusCode::UNAUTHORIZED {
            // The revision would reveal the write rate to unauthenticated clients.
            headers.remove(&respond::METCD_REVISION);
            credentials::add_challenge(headers, &parts.headers);
        } else if let Some(layers) = exchange.layers
            && route.is_data()
            && !headers.contains_key(&respond::METCD_REVISION)
            && layers.http.knows_caller(parts)
        {
            headers.insert(&respond::METCD_REVISION, HeaderValue::from(layers.api.revision()));
        }
        if parts.method == Method::HEAD {
            strip_body(response);
        }
        if *route == Route::Etcd && parts.version <= Version::HTTP_11 {
            etcd::spell_headers(response);
        }
    }

    /// Updates the metrics and writes the logs.
    fn record(&self, exchange: &Exchange<'_>, response: &Response, took: Duration) {
        let Exchange { parts, route, trace, .. } = exchange;
        let mut is_logged = self.config.log.access_log;
        if let Some(layers) = exchange.layers {
            layers.metrics.observe(*route, response.status(), took);
            if *route != Route::Unknown && is_auth_request(parts.uri.path()) {
                layers.connections.expose_addresses();
            }
            if exchange.was_auth_enabled || layers.api.is_auth_enabled() {
                // A password is known only after it was verified.
                protect_connection(layers, layers.api.is_auth_enabled(), parts, || layers.caller_at(*route, parts));
                is_logged &= audit::note(layers, *route, parts, response, trace);
            }
            let times = exchange.measurements.stages.times();
            slow::check(layers, *route, parts, response.status(), took, &times, trace);
        }
        if is_logged {
            log_access(parts, response, exchange.measurements.received.load(Ordering::Relaxed), took, trace);
        }
    }

    /// Serves a gRPC call. The HTTP status is always 200, because gRPC has a separate status.
    pub(super) async fn grpc(&self, parts: Parts, body: Body) -> Response {
        let has_idempotency_key = parts.headers.contains_key(&respond::IDEMPOTENCY_KEY);
        let mut response = self.serve_grpc(parts, body).await;
        if has_idempotency_key {
            let headers = response.headers_mut();
            headers.insert(&respond::IDEMPOTENCY_KEY_IGNORED, HeaderValue::from_static("true"));
        }
        response
    }

    async fn serve_grpc(&self, mut parts: Parts, body: Body) -> Response {
        let timeout = self.config.limits.request_timeout;
        let is_witness = self.config.node.witness;
        let mut layers = self.startup.layers();
        // A member without the services of etcd still reports its health.
        if (is_witness || layers.is_none()) && etcd::is_health_check(&parts) {
            let api = layers.map(|layers| &layers.api);
            return Box::pin(etcd::check_health(api, &parts.headers, body, timeout)).await;
        }
        if is_witness {
            return etcd::unavailable_for(&parts);
        }
        if layers.is_none() {
            layers = Box::pin(self.startup.wait(timeout)).await;
        }
        let Some(layers) = layers else {
            return etcd::unavailable_for(&parts);
        };
        let is_auth_enabled = layers.api.is_auth_enabled();
        layers.connections.set_authentication(is_auth_enabled);
        let is_auth_request = is_auth_request(parts.uri.path());
        if !layers.config.log.access_log && !is_auth_enabled && !is_auth_request {
            return layers.etcd.grpc(Request::from_parts(parts, body)).await;
        }
        let arrived = Instant::now();
        let received = body.size_hint().lower();
        if is_auth_request && etcd::Kind::of(parts.uri.path()) == etcd::Kind::SignIn {
            parts.extensions.insert(ClaimedUser::default());
        }
        protect_connection(layers, is_auth_enabled, &parts, || etcd::caller_of(&parts));
        let response = layers.etcd.grpc(Request::from_parts(parts.clone(), body)).await;
        if is_auth_request {
            layers.connections.expose_addresses();
        }
        let mut is_logged = layers.config.log.access_log;
        if is_auth_enabled || layers.api.is_auth_enabled() {
            is_logged &= audit::note_grpc(layers, &parts, &response);
        }
        if is_logged {
            log_access(&parts, &response, received, arrived.elapsed(), &TraceContext::of(&parts.headers));
        }
        response
    }
}

/// Returns whether a proxy has forwarded a gRPC call over HTTP/1.1, which a starting member has selected.
fn is_downgraded_grpc(parts: &Parts) -> bool {
    let is_grpc = |content_type: &HeaderValue| content_type.as_bytes().starts_with(b"application/grpc");
    parts.extensions.get::<Downgraded>().is_some() && parts.headers.get(header::CONTENT_TYPE).is_some_and(is_grpc)
}

/// Returns whether the request can create users or enable authentication. Client addresses are needed from then on.
fn is_auth_request(path: &str) -> bool {
    ["/v1/auth", "/v3/auth/", "/v3beta/auth/", "/etcdserverpb.Auth/"]
        .iter()
        .any(|known| path.starts_with(known))
}

/// Protects the connection of an authenticated caller from eviction at the connection limit.
fn protect_connection(layers: &ApiLayers, is_auth_enabled: bool, parts: &Parts, caller: impl FnOnce() -> Caller) {
    layers.connections.set_authentication(is_auth_enabled);
    if is_auth_enabled && let Some(remote) = parts.extensions.get::<Remote>() {
        remote.slot.protect(|| layers.api.name_of(&caller()));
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

/// Converts a GET response to a HEAD response with the same `Content-Length`.
fn strip_body(response: &mut Response) {
    if let Some(length) = response.body().size_hint().exact()
        && response.status() != StatusCode::NOT_MODIFIED
    {
        response.headers_mut().insert(header::CONTENT_LENGTH, HeaderValue::from(length));
    }
    *response.body_mut() = Body::empty();
}
