//! A request, and one attempt to send it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, header};
use hyper::body::Incoming;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout_at};

use super::connection::{Failure, MAX_ANSWER_BYTES, read_whole};
use super::credentials::{Credentials, late};
use super::encode::{Target, millis};
use super::error::{ClientError, Outcome, Problem};
use super::session::SessionWrite;
use super::{Client, json};

/// Default of the server's `limits.max_timeout`.
const MAX_SERVER_TIMEOUT: Duration = Duration::from_secs(60);
/// Allowance for network delay between the server's timeout and the client's deadline.
const TRAVEL: Duration = Duration::from_millis(250);

const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// Retry policy after an attempt with an unknown outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Repeat {
    /// The request is read-only or idempotent.
    Harmless,
    /// The server deduplicates the request by its idempotency key.
    Keyed,
    /// The request is a write without an idempotency key and must not be retried.
    Never,
}

/// A request before it is sent.
#[derive(Debug, Clone)]
pub(super) struct ClientRequest {
    pub(super) method: Method,
    pub(super) target: Target,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
    pub(super) repeat: Repeat,
    /// The source of the idempotency key.
    session: Option<Arc<SessionWrite>>,
    /// Whether the route accepts `?timeout=`.
    timed: bool,
    /// A healthy member can take long, and a second attempt would add to its work or undo a later write.
    pub(super) is_slow: bool,
}

impl ClientRequest {
    pub(super) fn read(target: Target) -> ClientRequest {
        ClientRequest {
            method: Method::GET,
            target,
            headers: HeaderMap::new(),
            body: Bytes::new(),
            repeat: Repeat::Harmless,
            session: None,
            timed: true,
            is_slow: false,
        }
    }

    /// A mutation with a fresh idempotency key.
    pub(super) fn keyed(method: Method, target: Target, body: impl Into<Bytes>) -> ClientRequest {
        let mut call = ClientRequest::once(method, target, body);
        call.repeat = Repeat::Keyed;
        call.session = Some(Arc::new(SessionWrite::begin()));
        call
    }

    /// A mutation that is retried only if it is known not to have been applied.
    pub(super) fn once(method: Method, target: Target, body: impl Into<Bytes>) -> ClientRequest {
        ClientRequest {
            method,
            body: body.into(),
            repeat: Repeat::Never,
            ..ClientRequest::read(target)
        }
    }

    /// Marks the request as idempotent.
    pub(super) fn harmless(mut self) -> ClientRequest {
        self.repeat = Repeat::Harmless;
        self
    }

    pub(super) fn slow(mut self) -> ClientRequest {
        self.is_slow = true;
        self
    }

    /// Omits `?timeout=` for a route that does not accept it.
    pub(super) fn untimed(mut self) -> ClientRequest {
        self.timed = false;
        self
    }

    pub(super) fn header(mut self, name: HeaderName, value: impl AsRef<[u8]>) -> Result<ClientRequest, ClientError> {
        let value = HeaderValue::from_bytes(value.as_ref()).map_err(|error| ClientError::Invalid(error.to_string()))?;
        self.headers.insert(name, value);
        Ok(self)
    }

    pub(super) fn accept(mut self, kind: &'static str) -> ClientRequest {
        self.headers.insert(header::ACCEPT, HeaderValue::from_static(kind));
        self
    }

    pub(super) fn is_mutation(&self) -> bool {
        self.method != Method::GET && self.repeat != Repeat::Harmless
    }

    /// Returns the outcome of an attempt that got no response.
    fn outcome_in_doubt(&self) -> Outcome {
        if self.is_mutation() {
            Outcome::Unknown
        } else {
            Outcome::NotApplied
        }
    }

    /// Builds the URL for an attempt with `left` time remaining.
    fn url(&self, base: &str, left: Duration, has_timeout: bool) -> String {
        let mut target = self.target.clone();
        if has_timeout {
            // Let the server time out first, because its error is more specific.
            let server = left.saturating_sub(TRAVEL.min(left / 4));
            target.set("timeout", millis(server.min(MAX_SERVER_TIMEOUT)));
        }
        format!("{base}{}", target.as_str())
    }
}

/// A buffered response with status 2xx or 304.
#[derive(Debug)]
pub(super) struct RawResponse {
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
}

impl RawResponse {
    pub(super) fn revision(&self) -> Result<u64, ClientError> {
        number(&self.headers, "metcd-revision").ok_or_else(|| ClientError::Protocol("no Metcd-Revision".to_owned()))
    }

    pub(super) fn json<T: DeserializeOwned>(&self) -> Result<T, ClientError> {
        json::parse(&self.body)
    }
}

/// The code for a successful response without `Metcd-Cluster`. The error is permanent, because the proxy or the server must change.
pub(super) const NO_CLUSTER_HEADER: &str = "no_cluster_header";

/// Fails if a list or a watch comes from another cluster than `known`, whose revisions mean nothing there.
pub(super) fn require_cluster(known: &mut Option<u64>, headers: &HeaderMap) -> Result<(), ClientError> {
    let header = headers.get("metcd-cluster").and_then(|id| id.to_str().ok());
    let Some(cluster) = header.and_then(|id| u64::from_str_radix(id, 16).ok()) else {
        let why = "the header Metcd-Cluster is missing, so a replaced cluster would pass unnoticed: let the proxy forward it, or upgrade \
                   the server";
        return Err(ClientError::rejection(200, NO_CLUSTER_HEADER, why.to_owned()));
    };
    if *known.get_or_insert(cluster) != cluster {
        let detail = "the endpoint now belongs to another cluster: read the keys again";
        return Err(ClientError::rejection(410, "compacted", detail.to_owned()));
    }
    Ok(())
}

pub(super) fn number(headers: &HeaderMap, name: &str) -> Option<u64> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}

/// A successful response whose body has not been read.
#[derive(Debug)]
pub(super) struct Streaming {
    pub(super) response: Response<Incoming>,
    /// The index of the endpoint that sends it.
    pub(super) endpoint: usize,
}

/// The form in which a caller takes a response.
pub(super) trait Reply: Sized + Send {
    fn receive(client: &Client, call: &ClientRequest, opened: Streaming) -> impl Future<Output = Result<Self, AttemptError>> + Send;
}

impl Reply for RawResponse {
    async fn receive(client: &Client, call: &ClientRequest, opened: Streaming) -> Result<RawResponse, AttemptError> {
        let (head, body) = opened.response.into_parts();
        let body = read_whole(body).await;
        let body = body.map_err(|failure| client.attempt_error(call, opened.endpoint, failure))?;
        classify(call, head.status, head.headers, body)
    }
}

impl Reply for Streaming {
    async fn receive(client: &Client, call: &ClientRequest, opened: Streaming) -> Result<Streaming, AttemptError> {
        if opened.response.status().is_success() && is_from_metcd(opened.response.headers()) {
            return Ok(opened);
        }
        let status = RawResponse::receive(client, call, opened).await?.status;
        Err(AttemptError::fatal(ClientError::Protocol(format!("status {status}"))))
    }
}

/// Error of a single attempt.
pub(super) struct AttemptError {
    pub(super) error: ClientError,
    /// The attempt had no effect and cannot have one later.
    pub(super) harmless: bool,
    /// A retry cannot succeed on any endpoint.
    pub(super) is_final: bool,
    pub(super) not_connected: bool,
}

impl Client {
    /// Sends a request to one endpoint, and repeats it after a rejection that the client can correct.
    /// `receiving` counts the attempts of the request that are reading a response body.
    pub(super) async fn attempt<T: Reply>(
        &self,
        call: &ClientRequest,
        endpoint: usize,
        until: Instant,
        receiving: &AtomicUsize,
    ) -> Result<T, AttemptError> {
        let mut has_timeout = call.timed && self.endpoints.takes_timeout(endpoint);
        let mut has_dropped_timeout = false;
        let mut has_replaced_token = false;
        loop {
            let authorization = self.authorization_until(until).await?;
            let exchange = async {
                let response = self.open(call, endpoint, until, has_timeout, authorization.clone()).await?;
                self.connections.note_response(endpoint);
                if response.status() == StatusCode::UNAUTHORIZED
                    && let Some(credentials) = &self.credentials
                    && let Some(rejected) = &authorization
                {
                    credentials.discard(rejected).await;
                }
                receiving.fetch_add(1, Ordering::Relaxed);
                let received = T::receive(self, call, Streaming { response, endpoint }).await;
                receiving.fetch_sub(1, Ordering::Relaxed);
                received
            };
            let result = timeout_at(until, exchange).await.map_err(|_elapsed| self.deadline_error(call))?;
            match &result {
                Err(failed) if !has_replaced_token && self.needs_new_token(&failed.error) => has_replaced_token = true,
                // A timeout above the server's `limits.max_timeout` has the same code as other invalid input. An attempt without it shows
                // which was rejected.
                Err(failed) if has_timeout && failed.is_invalid_request() => {
                    has_timeout = false;
                    has_dropped_timeout = true;
                }
                Err(failed) if !failed.error.is_not_met() => return result,
                Ok(_) | Err(_) => {
                    if has_dropped_timeout {
                        self.endpoints.leave_timeout_to_server(endpoint);
                    }
                    return result;
                }
            }
        }
    }

    /// Returns whether background work continues after the error.
    #[doc(hidden)]
    #[must_use]
    pub fn can_recover(&self, error: &ClientError) -> bool {
        error.is_transient() || self.needs_new_token(error)
    }

    fn needs_new_token(&self, error: &ClientError) -> bool {
        error.code() == Some("unauthenticated") && matches!(self.credentials, Some(Credentials::Function { .. }))
    }

    /// Returns the value of the `Authorization` header.
    pub(super) async fn authorization(&self) -> Result<Option<HeaderValue>, ClientError> {
        match &self.credentials {
            Some(credentials) => credentials.header().await.map(Some),
            None => Ok(None),
        }
    }

    async fn authorization_until(&self, until: Instant) -> Result<Option<HeaderValue>, AttemptError> {
        let authorization = timeout_at(until, self.authorization()).await.unwrap_or_else(|_elapsed| Err(late()));
        authorization.map_err(|error| AttemptError {
            is_final: false,
            ..AttemptError::fatal(error)
        })
    }

    /// Sends the request and waits for the response headers.
    async fn open(
        &self,
        call: &ClientRequest,
        endpoint: usize,
        until: Instant,
        has_timeout: bool,
        authorization: Option<HeaderValue>,
    ) -> Result<Response<Incoming>, AttemptError> {
        let left = until.saturating_duration_since(Instant::now());
        let url = call.url(&super::socket::base_of(self.endpoints.url(endpoint)), left, has_timeout);
        let mut headers = call.headers.clone();
        if self.sends_idempotency_keys
            && let Some(session) = &call.session
            && let Ok(key) = HeaderValue::try_from(session.key())
        {
            headers.insert(IDEMPOTENCY_KEY, key);
        }
        if let Some(authorization) = authorization {
            headers.insert(header::AUTHORIZATION, authorization);
        }
        let remedies = self.remedies.unwrap_or_else(crate::remedy::current);
        let opened = self.connections.open(&url, &call.method, headers, call.body.clone(), remedies);
        opened.await.map_err(|failure| self.attempt_error(call, endpoint, failure))
    }

    fn attempt_error(&self, call: &ClientRequest, endpoint: usize, failure: Failure) -> AttemptError {
        match failure {
            Failure::NotConnected(cause) => AttemptError {
                is_final: false,
                not_connected: true,
                ..AttemptError::fatal(ClientError::Invalid(cause))
            },
            Failure::Malformed(cause) => AttemptError::fatal(ClientError::Invalid(cause)),
            // Each member would build the same response.
            Failure::TooLarge => {
                let detail = format!(
                    "the response exceeds {} MiB: select fewer keys, or omit the values",
                    MAX_ANSWER_BYTES >> 20
                );
                AttemptError {
                    harmless: !call.is_mutation(),
                    ..AttemptError::fatal(ClientError::rejection(200, "response_too_large", detail))
                }
            }
            Failure::Broken(cause) => AttemptError::in_doubt(ClientError::Lost {
                endpoint: self.endpoints.url(endpoint).to_owned(),
                cause,
                outcome: call.outcome_in_doubt(),
            }),
        }
    }

    fn deadline_error(&self, call: &ClientRequest) -> AttemptError {
        AttemptError::in_doubt(ClientError::Deadline {
            timeout: self.timeout,
            outcome: call.outcome_in_doubt(),
        })
    }
}

impl AttemptError {
    fn is_invalid_request(&self) -> bool {
        self.harmless && self.error.code() == Some("invalid_request")
    }

    fn fatal(error: ClientError) -> AttemptError {
        AttemptError {
            error,
            harmless: true,
            is_final: true,
            not_connected: false,
        }
    }

    /// The request may have reached the server.
    fn in_doubt(error: ClientError) -> AttemptError {
        AttemptError {
            error,
            harmless: false,
            is_final: false,
            not_connected: false,
        }
    }
}

/// A gateway can send its login page with the status 200.
fn is_from_metcd(headers: &HeaderMap) -> bool {
    headers.contains_key("metcd-member") || headers.contains_key("metcd-revision")
}

/// Classifies a response as a success, a retryable error or a final error.
fn classify(call: &ClientRequest, status: StatusCode, headers: HeaderMap, body: Bytes) -> Result<RawResponse, AttemptError> {
    if (status.is_success() || status == StatusCode::NOT_MODIFIED) && is_from_metcd(&headers) {
        return Ok(RawResponse { status, headers, body });
    }
    let problem = Problem::read(status, &headers, &body);
    let is_final = !problem.is_retryable();
    // If the error has no outcome (a proxy's 503), the write may have been applied.
    let harmless = !call.is_mutation() || problem.outcome == Some(Outcome::NotApplied);
    let outcome = problem.outcome.or((!harmless).then_some(Outcome::Unknown));
    Err(AttemptError {
        error: ClientError::Refused(Box::new(Problem { outcome, ..problem })),
        harmless,
        is_final,
        not_connected: false,
    })
}
