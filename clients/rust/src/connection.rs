//! Connection pool and single request attempts.
//!
//! The client uses hyper directly, because reqwest's URL type normalizes the path segments `.` and `..` even if they are percent-encoded.
//! Both are valid keys.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response};
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper_util::client::legacy;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use tokio::time::Instant;

use super::socket::{self, WithSockets};
use crate::remedy::Remedies;
use crate::text::root_cause;
use crate::tls::connect::Connector;
use crate::tls::trust::{Trust, handshake_failure, verdict_of};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Idle timeout of pooled connections. Shorter than the server's timeout.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Limit for buffered responses. A page contains at most 16 MiB of data, and JSON escaping can expand it sixfold.
pub(super) const MAX_ANSWER_BYTES: usize = 128 << 20;

type Pool = legacy::Client<WithSockets, Full<Bytes>>;

/// Keep-alive connections to all endpoints.
#[derive(Debug, Clone)]
pub(super) struct Connections {
    pool: Arc<Mutex<Arc<Pool>>>,
    /// The time of the last response headers, by endpoint.
    responded_at: Arc<Mutex<BTreeMap<usize, Instant>>>,
    pub(super) trust: Trust,
}

/// How an attempt failed.
#[derive(Debug)]
pub(super) enum Failure {
    /// No connection, so nothing was sent.
    NotConnected(String),
    /// The request may have been sent, but no complete response arrived.
    Broken(String),
    /// The response exceeds [`MAX_ANSWER_BYTES`].
    TooLarge,
    /// The request could not be built, which indicates a bug in the caller.
    Malformed(String),
}

impl Connections {
    /// Creates a pool that verifies `https` servers with `trust`.
    pub(super) fn new(trust: Trust) -> Connections {
        let pool = Arc::new(Mutex::new(new_pool(&trust)));
        Connections {
            pool,
            responded_at: Arc::default(),
            trust,
        }
    }

    pub(super) fn note_response(&self, endpoint: usize) {
        let mut responded_at = self.responded_at.lock().unwrap_or_else(PoisonError::into_inner);
        responded_at.insert(endpoint, Instant::now());
    }

    pub(super) fn has_responded(&self, endpoint: usize, since: Instant) -> bool {
        let responded_at = self.responded_at.lock().unwrap_or_else(PoisonError::into_inner);
        responded_at.get(&endpoint).is_some_and(|at| *at > since)
    }

    /// Makes later requests use new connections. Behind a TCP balancer, each open one can lead to the member that has failed.
    pub(super) fn retire(&self) {
        *self.pool.lock().unwrap_or_else(PoisonError::into_inner) = new_pool(&self.trust);
    }

    /// Sends a request and returns when the response headers have arrived.
    pub(super) async fn open(
        &self,
        url: &str,
        method: &Method,
        headers: HeaderMap,
        body: Bytes,
        remedies: &Remedies,
    ) -> Result<Response<Incoming>, Failure> {
        let mut request = Request::builder()
            .method(method)
            .uri(url)
            .body(Full::new(body))
            .map_err(|error| Failure::Malformed(error.to_string()))?;
        *request.headers_mut() = headers;
        socket::set_host(&mut request);
        let pool = self.pool.lock().unwrap_or_else(PoisonError::into_inner).clone();
        pool.request(request).await.map_err(|error| {
            let is_unsent = error.is_connect() || verdict_of(Some(&error)).is_some();
            match is_unsent {
                true => Failure::NotConnected(handshake_failure(&error, remedies).unwrap_or_else(|| root_cause(&error))),
                false => Failure::Broken(root_cause(&error)),
            }
        })
    }
}

fn new_pool(trust: &Trust) -> Arc<Pool> {
    let mut tcp = HttpConnector::new();
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
    // The pool retries a request only if the pooled connection closed before any byte was written.
    let pool = legacy::Client::builder(TokioExecutor::new())
        .pool_idle_timeout(IDLE_TIMEOUT)
        .pool_timer(TokioTimer::new())
        .build(WithSockets {
            tcp: Connector::new(tcp, trust.clone()),
            trust: trust.clone(),
        });
    Arc::new(pool)
}

pub(super) async fn read_whole(body: Incoming) -> Result<Bytes, Failure> {
    match Limited::new(body, MAX_ANSWER_BYTES).collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(Failure::TooLarge),
        Err(error) => Err(Failure::Broken(error.to_string())),
    }
}
