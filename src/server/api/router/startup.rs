//! The state of the pipeline while the member joins, opens its log and loads its store.
//!
//! Liveness probes succeed, so that a supervisor does not kill a member that starts slowly. Data requests wait for the member until their
//! timeout. An event stream gets its headers and then waits longer.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::response::Response;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode};
use metcd_setup::config::Config;
use parking_lot::Mutex;
use tokio::sync::SetOnce;
use tokio::time::timeout;

use super::layers::ApiLayers;
use crate::api::RequestError;
use crate::api::http::accept::{Form, negotiate};
use crate::api::http::error::{ApiError, Reply};
use crate::api::http::params::Params;
use crate::api::http::route::Route;
use crate::api::http::{ops, probes, watch};
use crate::listener::HandlerInBody;

/// Interval of the comments in a waiting event stream.
const COMMENT_EVERY: Duration = Duration::from_secs(5);
/// Size limit of an error body.
const MAX_PROBLEM_BYTES: usize = 64 << 10;

/// The first start waits for a peer or for an operator.
#[derive(Clone)]
pub(crate) struct Waiting {
    /// The cause and the remedy.
    pub reason: String,
    /// The configuration for `/status` and `/metrics`. `None` if the cluster can require credentials.
    pub public: Option<Arc<Config>>,
}

pub(super) struct Startup {
    config: Arc<Config>,
    /// The member ID, or 0 until a joining member receives it.
    member: Arc<AtomicU64>,
    pub(super) waiting: Mutex<Option<Waiting>>,
    /// `None` if the start has failed.
    result: SetOnce<Option<Arc<ApiLayers>>>,
}

impl Startup {
    pub(super) fn new(config: Arc<Config>, member: Arc<AtomicU64>) -> Startup {
        Startup {
            config,
            member,
            waiting: Mutex::default(),
            result: SetOnce::new(),
        }
    }

    /// Wakes the waiting requests. `None` means that the start has failed.
    pub(super) fn end(&self, layers: Option<Arc<ApiLayers>>) {
        // A member starts only once.
        let _ = self.result.set(layers);
    }

    /// Returns the API if the member has started.
    pub(super) fn layers(&self) -> Option<&Arc<ApiLayers>> {
        self.result.get()?.as_ref()
    }

    /// Resolves when the start has succeeded or failed.
    async fn ended(&self) {
        self.result.wait().await;
    }

    /// Like [`layers`](Self::layers), after a wait of at most `patience`.
    pub(super) async fn wait(&self, patience: Duration) -> Option<&Arc<ApiLayers>> {
        if !patience.is_zero() {
            let _ = timeout(patience, self.ended()).await;
        }
        self.layers()
    }

    fn has_failed(&self) -> bool {
        matches!(self.result.get(), Some(None))
    }

    /// Returns the value of `Metcd-Member`. It is 0 before a member has joined, because clients reject a success without the header.
    pub(super) fn member_header(&self) -> HeaderValue {
        match self.layers() {
            Some(layers) => layers.member.clone(),
            None => self.member.load(Ordering::Relaxed).into(),
        }
    }

    /// Returns the time for which a request waits for the start.
    pub(super) fn patience(&self, route: Route, parts: &Parts) -> Duration {
        // These requests access no data, also after the start.
        if self.config.node.witness || parts.method == Method::OPTIONS || !route.allows(&parts.method) {
            return Duration::ZERO;
        }
        if route == Route::Etcd {
            return self.config.limits.request_timeout;
        }
        // Probes, the status and administrative requests report the startup immediately.
        if !route.is_data() {
            return Duration::ZERO;
        }
        let Ok(timeout) = self.timeout_of(parts) else {
            return Duration::ZERO;
        };
        if self.keeps_open(route, parts) {
            return timeout.min(watch::HEAD_WITHIN);
        }
        timeout
    }

    pub(super) fn timeout_of(&self, parts: &Parts) -> Result<Duration, ApiError> {
        let requested = Params::parse(parts.uri.query())?.timeout(self.config.limits.max_timeout)?;
        Ok(requested.unwrap_or(self.config.limits.request_timeout))
    }

    /// Returns whether the request gets an [`early_event_stream`]. A browser's `EventSource` never reconnects after an error status.
    pub(super) fn keeps_open(&self, route: Route, parts: &Parts) -> bool {
        route == Route::Watch
            && parts.method == Method::GET
            && negotiate(&parts.headers, Form::EventStream, Form::Ndjson) == Form::EventStream
            && self.timeout_of(parts).is_ok()
            && !self.has_failed()
    }

    /// Responds in place of the handler.
    pub(super) fn respond(&self, route: Route, parts: &Parts) -> Reply {
        let not_ready = self.not_ready();
        let query = parts.uri.query();
        if self.config.etcd.drop_in
            && let Some(response) = probes::drop_in::during_startup(route, query, &not_ready.problem.detail())
        {
            return Ok(response);
        }
        if let Some(response) = probes::during_startup(route, query) {
            return Ok(response);
        }
        if let Some(waiting) = &*self.waiting.lock()
            && let Some(config) = &waiting.public
            && let Some(response) = ops::without_cluster(route, config, self.member.load(Ordering::Relaxed), &waiting.reason)
        {
            return Ok(response);
        }
        // A request with an invalid timeout has not waited, and a retry would not help.
        if route.is_data() {
            self.timeout_of(parts)?;
        }
        Err(ApiError {
            health: route == Route::Health,
            ..not_ready
        })
    }

    pub(super) fn not_ready(&self) -> ApiError {
        if self.has_failed() {
            return RequestError::not_ready("this member stopped during startup: see its server log for the cause").into();
        }
        let detail = match &*self.waiting.lock() {
            Some(Waiting { reason, .. }) => format!("this member has no cluster yet: {reason}"),
            None => "this member is starting (joining the cluster, opening its Raft log or loading its store)".to_owned(),
        };
        RequestError::not_ready(detail).into()
    }
}

/// Returns an event stream that has comments until the response is available, and then continues with it.
pub(super) fn early_event_stream(response: BoxFuture<'static, Response>) -> Response {
    let comment = || Body::from(watch::comment("this member is starting"));
    let later = stream::unfold(Some(response), move |pending| async move {
        let mut pending = pending?;
        match timeout(COMMENT_EVERY, &mut pending).await {
            Ok(response) => Some((events_of(response).await, None)),
            Err(_elapsed) => Some((comment(), Some(pending))),
        }
    });
    let chunks = stream::iter([comment()]).chain(later).flat_map(Body::into_data_stream);
    let mut response = watch::respond_before_start(Body::from_stream(chunks));
    response.extensions_mut().insert(HandlerInBody);
    response
}

async fn events_of(response: Response) -> Body {
    if response.status() == StatusCode::OK {
        return response.into_body();
    }
    // A problem body has all fields of an `error` message.
    let problem = to_bytes(response.into_body(), MAX_PROBLEM_BYTES).await.unwrap_or_default();
    [b"event: error\ndata: ", &problem[..], b"\n\n"].concat().into()
}
