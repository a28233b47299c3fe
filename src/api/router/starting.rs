//! The service of the client listener, which also runs while the member joins, opens its log and loads its store.
//!
//! During startup, liveness probes succeed, so that a supervisor does not kill a member that starts slowly. Data requests wait for the
//! member until their timeout. An event stream gets its headers and then waits without a limit.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, BodyDataStream, HttpBody, to_bytes};
use axum::response::Response;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::request::Parts;
use http::{Method, Request, StatusCode};
use parking_lot::Mutex;
use tokio::sync::SetOnce;
use tokio::time::{Instant, timeout};

use super::guard::{self, Guard};
use super::{Arrived, Service};
use crate::api::RequestError;
use crate::api::etcd;
use crate::api::http::accept::{Form, negotiate};
use crate::api::http::error::ApiError;
use crate::api::http::params::Params;
use crate::api::http::route::{self, Route};
use crate::api::http::{ops, probes, respond, watch};
use crate::config::Config;

/// Interval of the comments in a waiting event stream.
const COMMENT_EVERY: Duration = Duration::from_secs(5);
/// Size limit of an error body.
const MAX_PROBLEM_BYTES: usize = 64 << 10;

/// The first start waits for a peer or for an operator.
#[derive(Clone)]
pub struct Waiting {
    /// The cause and the remedy.
    pub reason: String,
    /// The configuration for `/status` and `/metrics`. `None` if the cluster can require credentials.
    pub public: Option<Arc<Config>>,
}

/// Forwards requests to the member once it has started. Cheap to clone.
#[derive(Clone)]
pub struct Starting(Arc<Inner>);

struct Inner {
    guard: Guard,
    /// `etcd.drop_in`.
    is_drop_in: bool,
    /// The member ID, or 0 until a joining member receives it.
    member: Arc<AtomicU64>,
    request_timeout: Duration,
    max_timeout: Duration,
    waiting: Mutex<Option<Waiting>>,
    /// `None` if startup failed.
    api: SetOnce<Option<Service>>,
}

impl Starting {
    /// Creates the service. `member` is 0 until the ID is known.
    pub fn new(config: &Config, member: Arc<AtomicU64>) -> Starting {
        Starting(Arc::new(Inner {
            guard: Guard::new(config),
            is_drop_in: config.etcd.drop_in,
            member,
            request_timeout: config.limits.request_timeout,
            max_timeout: config.limits.max_timeout,
            waiting: Mutex::default(),
            api: SetOnce::new(),
        }))
    }

    /// Forwards waiting and future requests to the started member.
    pub fn started(&self, api: Service) {
        // A member starts only once.
        let _ = self.0.api.set(Some(api));
    }

    /// Sets the reason that responses report until the member has started.
    pub fn set_waiting(&self, waiting: Option<Waiting>) {
        *self.0.waiting.lock() = waiting;
    }

    /// Returns an error response with the common headers.
    pub(super) fn reject(&self, parts: &Parts, error: ApiError) -> Response {
        self.0.finish(parts, Err(error))
    }

    /// Fails waiting and future requests after a failed startup.
    pub fn give_up(&self) {
        let _ = self.0.api.set(None);
    }
}

impl Inner {
    /// Responds without the member if possible. Returns `Ok(None)` if the request has to wait.
    fn answer(&self, parts: &Parts) -> Result<Option<Response>, ApiError> {
        guard::check_head(parts)?;
        if let Err(error) = self.guard.check(parts, false) {
            return self.guard.reject(parts, error).map(Some);
        }
        let route = route::resolve(parts.uri.path())?.route;
        if self.is_drop_in
            && route.allows(&parts.method)
            && let Some(response) = probes::drop_in::during_startup(route, parts.uri.query(), &self.not_ready().problem.detail())
        {
            return Ok(Some(response));
        }
        if route.allows(&parts.method)
            && let Some(response) = probes::during_startup(route, parts.uri.query())
        {
            return Ok(Some(response));
        }
        if let Some(Waiting {
            reason,
            public: Some(config),
        }) = &*self.waiting.lock()
            && route.allows(&parts.method)
            && let Some(response) = ops::without_cluster(route, config, self.member.load(Ordering::Relaxed), reason)
        {
            return Ok(Some(response));
        }
        if route.is_data() {
            return Ok(None);
        }
        // Status and administrative requests fail immediately.
        Err(ApiError {
            health: route == Route::Health,
            ..self.not_ready()
        })
    }

    fn not_ready(&self) -> ApiError {
        let detail = match &*self.waiting.lock() {
            Some(Waiting { reason, .. }) => format!("this member has no cluster yet: {reason}"),
            None => "this member is starting (joining the cluster, opening its log or loading its store)".to_owned(),
        };
        RequestError::not_ready(detail).into()
    }

    fn longest(&self, parts: &Parts) -> Result<Duration, ApiError> {
        let asked = Params::parse(parts.uri.query())?.duration("timeout", false, self.max_timeout)?;
        Ok(asked.unwrap_or(self.request_timeout))
    }

    fn finish(&self, parts: &Parts, reply: Result<Response, ApiError>) -> Response {
        let mutation = !matches!(parts.method, Method::GET | Method::HEAD | Method::OPTIONS);
        let mut response = reply.unwrap_or_else(|error| error.into_response(mutation));
        let headers = response.headers_mut();
        respond::seal(headers);
        match self.member.load(Ordering::Relaxed) {
            0 => {}
            id => drop(headers.insert(&respond::METCD_MEMBER, id.into())),
        }
        if parts.method == Method::HEAD {
            super::strip_body(&mut response);
        }
        response
    }
}

/// An event stream that was opened during startup.
enum Early {
    Waiting(Arc<Inner>, Box<Parts>),
    Started(BodyDataStream),
    Ended,
}

impl Early {
    fn answer(inner: Arc<Inner>, parts: Parts) -> Response {
        let early = Early::Waiting(inner, Box::new(parts));
        let first = stream::once(ready(Ok(Early::comment())));
        let body = first.chain(stream::unfold(early, Early::next_chunk));
        watch::respond_with(Form::EventStream, Body::from_stream(body))
    }

    fn comment() -> Bytes {
        watch::comment("this member is starting")
    }

    async fn next_chunk(self) -> Option<(Result<Bytes, axum::Error>, Early)> {
        let (inner, parts) = match self {
            Early::Waiting(inner, parts) => (inner, parts),
            Early::Started(mut chunks) => {
                let chunk = chunks.next().await?;
                return Some((chunk, Early::Started(chunks)));
            }
            Early::Ended => return None,
        };
        let failed = match timeout(COMMENT_EVERY, inner.api.wait()).await {
            Err(_elapsed) => return Some((Ok(Early::comment()), Early::Waiting(inner, parts))),
            Ok(None) => not_started().into_response(false),
            Ok(Some(api)) => {
                let Ok(response) = api.call(Request::from_parts(*parts, Body::empty())).await;
                if response.status() == StatusCode::OK {
                    let mut chunks = response.into_body().into_data_stream();
                    let chunk = chunks.next().await?;
                    return Some((chunk, Early::Started(chunks)));
                }
                response
            }
        };
        // A problem body has all fields of an `error` message.
        let problem = to_bytes(failed.into_body(), MAX_PROBLEM_BYTES).await.unwrap_or_default();
        let message = [b"event: error\ndata: ", &problem[..], b"\n\n"].concat();
        Some((Ok(message.into()), Early::Ended))
    }
}

/// Returns whether the client can be a browser's `EventSource`, which never reconnects after an error status.
fn is_event_source(parts: &Parts) -> bool {
    let route = route::resolve(parts.uri.path()).map(|target| target.route);
    route == Ok(Route::Watch)
        && parts.method == Method::GET
        && negotiate(&parts.headers, Form::EventStream, Form::Ndjson) == Form::EventStream
}

fn not_started() -> ApiError {
    RequestError::not_ready("this member stopped during startup: see its log for the cause").into()
}

impl<B> tower::Service<Request<B>> for Starting
where
    B: HttpBody<Data = Bytes> + Send + 'static,
    B::Error: Into<axum::BoxError>,
{
    type Response = Response;
    type Error = Infallible;
    type Future = super::ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let request = request.map(Body::new);
        if let Some(Some(api)) = self.0.api.get() {
            return api.call(request);
        }
        let arrived = Arrived(Instant::now());
        let (parts, body) = request.into_parts();
        let inner = self.0.clone();
        if etcd::is_grpc(&parts) {
            return Box::pin(async move {
                if etcd::is_health_check(&parts) {
                    return Ok(etcd::check_health(&parts.headers, body, inner.request_timeout).await);
                }
                match timeout(inner.request_timeout, inner.api.wait()).await {
                    Ok(Some(api)) => api.call(Request::from_parts(parts, body)).await,
                    Ok(None) | Err(_) => Ok(etcd::unavailable()),
                }
            });
        }
        let longest = match inner.answer(&parts) {
            Ok(Some(response)) => return Box::pin(ready(Ok(inner.finish(&parts, Ok(response))))),
            Ok(None) => inner.longest(&parts),
            Err(error) => Err(error),
        };
        let longest = match longest {
            Ok(longest) => longest,
            Err(error) => return Box::pin(ready(Ok(inner.finish(&parts, Err(error))))),
        };
        let is_event_source = is_event_source(&parts);
        let longest = if is_event_source {
            longest.min(watch::HEAD_WITHIN)
        } else {
            longest
        };
        Box::pin(async move {
            match timeout(longest, inner.api.wait()).await {
                Ok(Some(api)) => {
                    let mut request = Request::from_parts(parts, body);
                    // The wait counts toward the timeout.
                    request.extensions_mut().insert(arrived);
                    api.call(request).await
                }
                Ok(None) => Ok(inner.finish(&parts, Err(not_started()))),
                Err(_) if is_event_source => {
                    let response = Early::answer(inner.clone(), parts.clone());
                    Ok(inner.finish(&parts, Ok(response)))
                }
                Err(_) => Ok(inner.finish(&parts, Err(inner.not_ready()))),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use http::header;
    use tower::Service as _;

    use super::*;

    fn starting() -> Starting {
        Starting::new(&Config::default(), Arc::default())
    }

    fn put() -> Request<Body> {
        let request = Request::put("/k").header(header::HOST, "127.0.0.1");
        request.body(Body::from("v")).expect("a request")
    }

    #[tokio::test]
    async fn only_liveness_probes_succeed_during_startup() {
        for (target, status) in [
            ("/livez?exclude=a&exclude=b", 200),
            ("/livez/serializable_read", 200),
            ("/health?exclude=NOSPACE&serializable=true", 200),
            ("/health?serializable=false", 503),
            ("/readyz?exclude=linearizable_read", 503),
            ("/readyz/serializable_read", 503),
        ] {
            let request = Request::get(target).header(header::HOST, "127.0.0.1").body(Body::empty());
            let Ok(response) = starting().call(request.unwrap()).await;
            assert_eq!(response.status(), status, "{target}");
        }
    }

    #[tokio::test]
    async fn waiting_requests_fail_if_startup_fails() {
        let starting = starting();
        let mut early = starting.clone().call(put());
        assert!((&mut early).now_or_never().is_none(), "it waits");
        starting.give_up();
        for answer in [early, starting.clone().call(put())] {
            let answer = answer.await.expect("infallible");
            assert_eq!(answer.status(), StatusCode::SERVICE_UNAVAILABLE);
            let body = to_bytes(answer.into_body(), 1 << 16).await.expect("a body");
            let problem: serde_json::Value = serde_json::from_slice(&body).expect("JSON");
            assert_eq!(
                (&problem["code"], &problem["outcome"]),
                (&"not_ready".into(), &"not_applied".into())
            );
            assert!(problem["detail"].as_str().expect("a text").contains("stopped during startup"));
        }
    }
    #[tokio::test]
    async fn an_event_stream_waits_for_startup_and_reports_its_failure() {
        let mut starting = starting();
        let request = Request::get("/v1/watch?key=a").header(header::HOST, "127.0.0.1");
        let answer = starting
            .call(request.body(Body::empty()).expect("a request"))
            .await
            .expect("infallible");
        assert_eq!(
            (
                answer.status(),
                &answer.headers()["content-type"],
                &answer.headers()["cache-control"]
            ),
            (StatusCode::OK, &"text/event-stream".parse().unwrap(), &"no-store".parse().unwrap())
        );
        let mut chunks = answer.into_body().into_data_stream();
        let chunk = chunks.next().await.expect("a chunk").expect("whole");
        assert_eq!(chunk, ": this member is starting\n\n");
        starting.give_up();
        let chunk = chunks.next().await.expect("a chunk").expect("whole");
        let problem = chunk.strip_prefix(b"event: error\ndata: ").expect("an error");
        let problem: serde_json::Value = serde_json::from_slice(problem).expect("JSON");
        assert_eq!(problem["code"], "not_ready");
        assert!(chunks.next().await.is_none());
    }

    #[tokio::test]
    async fn an_ndjson_watch_gets_503_during_startup() {
        let request = Request::get("/v1/watch?key=a&timeout=10ms").header(header::HOST, "127.0.0.1");
        let request = request.header(header::ACCEPT, "application/x-ndjson").body(Body::empty());
        let answer = starting().call(request.expect("a request")).await.expect("infallible");
        assert_eq!(answer.status(), StatusCode::SERVICE_UNAVAILABLE);
    }
}
