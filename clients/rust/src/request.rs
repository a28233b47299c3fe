//! Request execution: deadlines, retries and failover.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, header};
use hyper::body::Incoming;
use rand::RngExt as _;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout_at};

use super::connection::{Failure, read_whole};
use super::encode::{Target, millis};
use super::error::{ClientError, Outcome, Problem};
use super::session::SessionWrite;
use super::{Client, json};

/// Default of the server's `limits.max_timeout`.
const MAX_SERVER_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum timeout of an attempt, long enough for an election. With several endpoints, a retryable attempt gets half of the remaining time,
/// so that an unresponsive member cannot use up the deadline. This minimum is capped at three quarters of the remaining time.
const MIN_SHARE: Duration = Duration::from_secs(2);
/// Allowance for network delay between the server's timeout and the client's deadline.
const TRAVEL: Duration = Duration::from_millis(250);
/// Initial backoff after all endpoints were tried. Doubles up to the maximum, with jitter.
const FIRST_PAUSE: Duration = Duration::from_millis(25);
const MAX_PAUSE: Duration = Duration::from_secs(1);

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
    repeat: Repeat,
    /// The source of the idempotency key.
    session: Option<Arc<SessionWrite>>,
    /// Whether the route accepts `?timeout=`.
    timed: bool,
    /// Long poll duration, added to the timeout.
    pub(super) wait: Duration,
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
            wait: Duration::ZERO,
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

    fn is_mutation(&self) -> bool {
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

    /// Builds the URL for an attempt with `left` time remaining. `timeout` is the client's timeout, excluding the long poll.
    fn url(&self, base: &str, left: Duration, timeout: Duration, takes_timeouts: bool) -> String {
        let mut target = self.target.clone();
        // A retry polls only for the remaining time.
        let wait = left.saturating_sub(timeout).min(self.wait);
        if !self.wait.is_zero() {
            target.set("wait", millis(wait));
        }
        if self.timed && takes_timeouts {
            // Let the server time out first, because its error is more specific.
            let left = left - wait;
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

pub(super) fn number(headers: &HeaderMap, name: &str) -> Option<u64> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}

/// Error of a single attempt.
struct AttemptError {
    error: ClientError,
    /// The attempt had no effect and cannot have one later.
    harmless: bool,
    /// A retry cannot succeed on any endpoint.
    is_final: bool,
    not_connected: bool,
}

/// Retry state of a request.
struct Attempts {
    deadline: Instant,
    endpoint: usize,
    tried: usize,
    pause: Duration,
    /// An attempt was made whose outcome is not known.
    in_doubt: bool,
    /// Connection errors by endpoint since the last successful connection.
    refused: BTreeMap<usize, String>,
    /// The last server error or, if there was none, the first error on an established connection.
    best_error: Option<ClientError>,
}

impl Client {
    /// Sends a request and parses the JSON response.
    pub(super) async fn fetch<T: DeserializeOwned>(&self, call: &ClientRequest) -> Result<T, ClientError> {
        self.send(call).await?.json()
    }

    /// Sends a request and buffers the response. Any status except 2xx and 304 is an error.
    pub(super) async fn send(&self, call: &ClientRequest) -> Result<RawResponse, ClientError> {
        self.repeat(call, async |client, call, endpoint, until| {
            let response = client.attempt(call, endpoint, until).await?;
            client.receive(call, endpoint, until, response).await
        })
        .await
    }

    /// Sends a request and returns after the headers of a 2xx response, without reading the body.
    pub(super) async fn stream(&self, call: &ClientRequest) -> Result<Response<Incoming>, ClientError> {
        self.repeat(call, async |client, call, endpoint, until| {
            let response = client.attempt(call, endpoint, until).await?;
            if response.status().is_success() {
                return Ok(response);
            }
            let status = client.receive(call, endpoint, until, response).await?.status;
            Err(AttemptError::fatal(ClientError::Protocol(format!("status {status}"))))
        })
        .await
    }

    /// Reads the entire body. Fails if the response is an error.
    async fn receive(
        &self,
        call: &ClientRequest,
        endpoint: usize,
        until: Instant,
        response: Response<Incoming>,
    ) -> Result<RawResponse, AttemptError> {
        let (head, body) = response.into_parts();
        let body = timeout_at(until, read_whole(body))
            .await
            .map_err(|_elapsed| self.deadline_error(call))?;
        let body = body.map_err(|failure| self.attempt_error(call, endpoint, failure))?;
        classify(call, head.status, head.headers, body)
    }

    async fn repeat<T>(
        &self,
        call: &ClientRequest,
        attempt: impl AsyncFn(&Client, &ClientRequest, usize, Instant) -> Result<T, AttemptError>,
    ) -> Result<T, ClientError> {
        let mut attempts = Attempts {
            deadline: Instant::now() + self.timeout + call.wait,
            endpoint: self.endpoints.preferred(),
            tried: 0,
            pause: FIRST_PAUSE,
            in_doubt: false,
            refused: BTreeMap::new(),
            best_error: None,
        };
        loop {
            let until = self.share(call, attempts.deadline);
            let endpoint = attempts.endpoint;
            let has_timeout = call.timed && self.endpoints.takes_timeout(endpoint);
            let mut result = attempt(self, call, endpoint, until).await;
            // A timeout above the server's `limits.max_timeout` has the same code as other invalid input. An attempt without it shows
            // which was rejected.
            if has_timeout && result.as_ref().is_err_and(AttemptError::is_invalid_request) {
                result = attempt(self, &call.clone().untimed(), endpoint, until).await;
                if result.as_ref().err().is_none_or(|failed| failed.error.is_not_met()) {
                    self.endpoints.leave_timeout_to_server(endpoint);
                }
            }
            let attempt_error = match result {
                Ok(done) => return Ok(done),
                Err(attempt_error) => attempt_error,
            };
            self.prepare_retry(call, &mut attempts, attempt_error).await?;
        }
    }

    /// Prepares the next attempt, or returns the final error of the request.
    async fn prepare_retry(&self, call: &ClientRequest, attempts: &mut Attempts, attempt_error: AttemptError) -> Result<(), ClientError> {
        let allowed = attempt_error.harmless || call.repeat != Repeat::Never;
        attempts.in_doubt |= !attempt_error.harmless && call.is_mutation();
        if attempt_error.not_connected {
            let why = format!("{}: {}", self.endpoints.url(attempts.endpoint), attempt_error.error);
            attempts.refused.insert(attempts.endpoint, why);
        } else {
            attempts.refused.clear();
            if attempts.best_error.is_none() || attempt_error.error.problem().is_some() {
                attempts.best_error = Some(attempt_error.error.clone());
            }
        }
        attempts.tried += 1;
        let whole_round = attempts.tried.is_multiple_of(self.endpoints.len());
        let all_unreachable = attempts.refused.len() >= self.endpoints.len();
        let all_refused = all_unreachable && !attempts.in_doubt;
        let pause = if whole_round { attempts.next_pause() } else { Duration::ZERO };
        let no_time = Instant::now() + pause >= attempts.deadline;
        if attempt_error.is_final || !allowed || all_refused || no_time {
            let error = match attempts.best_error.take().filter(|_| !all_unreachable) {
                _ if !attempt_error.not_connected => attempt_error.error,
                // An error from a reachable member is more useful than connection errors.
                Some(best_error) => best_error,
                None => ClientError::Unreachable(attempts.refused.values().map(String::as_str).collect::<Vec<_>>().join(", ")),
            };
            return Err(if attempts.in_doubt { error.unsettle() } else { error });
        }
        attempts.endpoint = self.endpoints.after(attempts.endpoint);
        sleep(pause).await;
        Ok(())
    }

    /// Returns the deadline of the next attempt.
    fn share(&self, call: &ClientRequest, deadline: Instant) -> Instant {
        if call.repeat == Repeat::Never || self.endpoints.len() == 1 || !call.wait.is_zero() {
            return deadline;
        }
        let now = Instant::now();
        let left = deadline.saturating_duration_since(now);
        now + (left / 2).max(MIN_SHARE.min(left * 3 / 4))
    }

    /// Sends one attempt and waits for the response headers.
    async fn attempt(&self, call: &ClientRequest, endpoint: usize, until: Instant) -> Result<Response<Incoming>, AttemptError> {
        let left = until.saturating_duration_since(Instant::now());
        let url = call.url(
            &super::socket::base_of(self.endpoints.url(endpoint)),
            left,
            self.timeout,
            self.endpoints.takes_timeout(endpoint),
        );
        let mut headers = call.headers.clone();
        if self.sends_idempotency_keys
            && let Some(session) = &call.session
            && let Ok(key) = HeaderValue::try_from(session.key())
        {
            headers.insert(IDEMPOTENCY_KEY, key);
        }
        if let Some(authorization) = &self.authorization {
            headers.insert(header::AUTHORIZATION, authorization.clone());
        }
        let opened = self.connections.open(&url, &call.method, headers, call.body.clone());
        match timeout_at(until, opened).await {
            Ok(Ok(received)) => Ok(received),
            Ok(Err(failure)) => Err(self.attempt_error(call, endpoint, failure)),
            Err(_elapsed) => Err(self.deadline_error(call)),
        }
    }

    fn attempt_error(&self, call: &ClientRequest, endpoint: usize, failure: Failure) -> AttemptError {
        match failure {
            Failure::NotConnected(cause) => AttemptError {
                is_final: false,
                not_connected: true,
                ..AttemptError::fatal(ClientError::Invalid(cause))
            },
            Failure::Malformed(cause) => AttemptError::fatal(ClientError::Invalid(cause)),
            Failure::Broken(cause) => AttemptError::in_doubt(ClientError::Lost {
                endpoint: self.endpoints.url(endpoint).to_owned(),
                cause,
                outcome: call.outcome_in_doubt(),
            }),
        }
    }

    fn deadline_error(&self, call: &ClientRequest) -> AttemptError {
        AttemptError::in_doubt(ClientError::Deadline {
            timeout: self.timeout + call.wait,
            outcome: call.outcome_in_doubt(),
        })
    }
}

impl Attempts {
    fn next_pause(&mut self) -> Duration {
        let pause = self.pause.mul_f64(rand::rng().random_range(0.5..1.0));
        self.pause = (self.pause * 2).min(MAX_PAUSE);
        pause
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

/// Classifies a response as a success, a retryable error or a final error.
fn classify(call: &ClientRequest, status: StatusCode, headers: HeaderMap, body: Bytes) -> Result<RawResponse, AttemptError> {
    if status.is_success() || status == StatusCode::NOT_MODIFIED {
        return Ok(RawResponse { status, headers, body });
    }
    let problem = Problem::read(status, &headers, &body);
    let busy = matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE);
    let late = status == StatusCode::GATEWAY_TIMEOUT;
    // If the error has no outcome (a proxy's 503), the write may have been applied.
    let harmless = !call.is_mutation() || problem.outcome == Some(Outcome::NotApplied);
    let outcome = problem.outcome.or((!harmless).then_some(Outcome::Unknown));
    Err(AttemptError {
        error: ClientError::Refused(Box::new(Problem { outcome, ..problem })),
        harmless,
        is_final: !busy && !late,
        not_connected: false,
    })
}
