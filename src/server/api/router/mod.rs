//! The entry point of all client requests, above the API layers [`crate::api::http`] and [`crate::api::etcd`].
//!
//! This module selects the API layer. It also implements the parts that are common to both: header limits, host and origin checks, tracing,
//! the access log, audit events and metrics. [`crate::listener`] handles connections, header timeouts and TLS, and calls [`ClientService`].
//!
//! An HTTP request passes the steps of [`pipeline`]: route, wait for the start, host and origin checks, authentication, axum handler, common
//! headers, logs. The JSON gateway of the etcd API is one of the routes. A gRPC call needs no host check, because a browser cannot send one.

mod audit;
mod caller;
mod compress;
mod guard;
mod handlers;
mod layers;
mod metrics;
mod pipeline;
mod process;
mod rejected_origins;
mod secrets;
mod slow;
mod startup;
mod target;
mod trace;
mod witness;

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::task::{Context, Poll};

use axum::body::{Body, HttpBody};
use axum::response::Response;
use bytes::Bytes;
use http::Request;
use metcd_setup::config::Config;

pub(crate) use self::layers::Service;
use self::pipeline::{Pipeline, ResponseFuture};
pub(crate) use self::startup::Waiting;
use self::target::OnMetricsListener;
use crate::api::etcd;

/// The service of the client listeners, from the start of the process to its end. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ClientService(Arc<Pipeline>);

impl ClientService {
    /// Creates the service. `member` is 0 until the ID is known.
    pub(crate) fn new(config: &Config, member: Arc<AtomicU64>) -> ClientService {
        ClientService(Arc::new(Pipeline::new(Arc::new(config.clone()), member)))
    }

    /// Forwards waiting and future requests to the started member.
    pub(crate) fn started(&self, api: Service) {
        self.0.startup.end(Some(api.0));
    }

    /// Sets the reason that responses report until the member has started.
    pub(crate) fn set_waiting(&self, waiting: Option<Waiting>) {
        *self.0.startup.waiting.lock() = waiting;
    }

    /// Fails waiting and future requests after a failed startup.
    pub(crate) fn give_up(&self) {
        self.0.startup.end(None);
    }
}

impl<B> tower::Service<Request<B>> for ClientService
where
    B: HttpBody<Data = Bytes> + Send + 'static,
    B::Error: Into<axum::BoxError>,
{
    type Response = Response;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let pipeline = self.0.clone();
        let (parts, body) = request.into_parts();
        let body = Body::new(body);
        if etcd::is_grpc(&parts) {
            return Box::pin(async move { Ok(pipeline.grpc(parts, body).await) });
        }
        pipeline.http(parts, body)
    }
}

/// The service of `listen.metrics_urls`: only metrics and probes, without credentials.
#[derive(Clone)]
pub(crate) struct Monitoring(pub ClientService);

impl<B> tower::Service<Request<B>> for Monitoring
where
    B: HttpBody<Data = Bytes> + Send + 'static,
    B::Error: Into<axum::BoxError>,
{
    type Response = Response;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let ClientService(pipeline) = self.0.clone();
        let (mut parts, body) = request.into_parts();
        parts.extensions.insert(OnMetricsListener);
        pipeline.http(parts, Body::new(body))
    }
}

#[cfg(test)]
mod tests {
    use axum::body::to_bytes;
    use futures_util::{FutureExt as _, StreamExt as _};
    use http::{StatusCode, header};
    use tower::Service as _;

    use super::*;

    fn starting() -> ClientService {
        ClientService::new(&Config::default(), Arc::default())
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
            (
                StatusCode::OK,
                &"text/event-stream; charset=utf-8".parse().unwrap(),
                &"no-store, no-transform".parse().unwrap()
            )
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
    async fn an_event_stream_ends_if_the_startup_lasts() {
        let mut starting = starting();
        let request = Request::get("/v1/watch?key=a").header(header::HOST, "127.0.0.1");
        let Ok(response) = starting.call(request.body(Body::empty()).unwrap()).await;
        assert_eq!(response.headers()[header::CONNECTION], "close");
        // Endless comments exceed this limit.
        let body = to_bytes(response.into_body(), 1000).await.unwrap();
        let text = String::from_utf8_lossy(&body);
        assert!(text.contains("event: error\n") && text.contains("not_ready"), "{text}");
    }

    #[tokio::test]
    async fn an_ndjson_watch_gets_503_during_startup() {
        let request = Request::get("/v1/watch?key=a&timeout=10ms").header(header::HOST, "127.0.0.1");
        let request = request.header(header::ACCEPT, "application/x-ndjson").body(Body::empty());
        let answer = starting().call(request.expect("a request")).await.expect("infallible");
        assert_eq!(answer.status(), StatusCode::SERVICE_UNAVAILABLE);
    }

    #[tokio::test]
    async fn an_allowed_origin_gets_cors_headers_during_startup() {
        let origin = "https://app.example";
        let mut config = Config::default();
        config.http.allowed_origins = vec![origin.to_owned()];
        for (method, target, status) in [
            ("OPTIONS", "/k", 204),
            ("GET", "/k", 503),
            ("GET", "/livez", 200),
            ("GET", "/v1/watch", 200),
        ] {
            let request = Request::builder()
                .method(method)
                .uri(format!("http://127.0.0.1{target}?timeout=1ms"));
            let request = request.header(header::ORIGIN, origin).body(Body::empty()).unwrap();
            let Ok(response) = ClientService::new(&config, Arc::default()).call(request).await;
            assert_eq!(response.status(), status, "{method} {target}");
            assert_eq!(response.headers()[header::ACCESS_CONTROL_ALLOW_ORIGIN], origin, "{method} {target}");
        }
    }

    #[tokio::test]
    async fn the_gateway_of_etcd_waits_for_startup() {
        for target in ["/v3/kv/range", "/v3beta/kv/range"] {
            let request = Request::post(target).header(header::HOST, "127.0.0.1").body(Body::from("{}"));
            let mut starting = starting();
            let mut early = starting.call(request.unwrap());
            assert!((&mut early).now_or_never().is_none(), "{target}");
            starting.give_up();
            assert_eq!(early.await.unwrap().status(), 503, "{target}");
        }
    }
}
