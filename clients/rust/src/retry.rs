//! The attempts of a request: deadlines, retries and failover.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use rand::RngExt as _;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, sleep_until};

use super::request::{AttemptError, ClientRequest, RawResponse, Repeat, Reply, Streaming};
use super::{Client, ClientError};

/// Minimum timeout of an attempt, long enough for an election. With several endpoints, a retryable attempt gets half of the remaining time,
/// so that an unresponsive member cannot use up the deadline. This minimum is capped at three quarters of the remaining time.
const MIN_SHARE: Duration = Duration::from_secs(2);
/// Initial backoff after all endpoints were tried. Doubles up to the maximum, with jitter.
const FIRST_PAUSE: Duration = Duration::from_millis(25);
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// With one endpoint, an unanswered request is sent up to this number of times.
const OVERLAPPING: u32 = 4;
/// Copies of a larger request body would compete for bandwidth.
const MAX_OVERLAPPING_BODY: usize = 64 << 10;
/// Enough for a TLS handshake and a commit.
const MIN_ATTEMPT: Duration = Duration::from_millis(500);
/// An attempt that is cancelled earlier says nothing about its member.
const SUSPECT_AFTER: Duration = Duration::from_millis(20);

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

impl Attempts {
    fn next_pause(&mut self) -> Duration {
        let pause = self.pause.mul_f64(rand::rng().random_range(0.5..1.0));
        self.pause = (self.pause * 2).min(MAX_PAUSE);
        pause
    }
}

/// Leaves the member of an attempt that is dropped. Otherwise, a caller with a short timeout would never leave a member that hangs.
struct Unanswered<'a> {
    client: &'a Client,
    endpoint: usize,
    /// `None` after the end of the attempt.
    since: Option<Instant>,
}

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        let Some(since) = self.since else { return };
        // A member that has responded to any request in the meantime does not hang.
        if since.elapsed() >= SUSPECT_AFTER && !self.client.connections.has_responded(self.endpoint, since) {
            self.client.leave(self.endpoint);
        }
    }
}

impl Client {
    /// Sends a request and parses the JSON response.
    pub(super) async fn fetch<T: DeserializeOwned>(&self, call: &ClientRequest) -> Result<T, ClientError> {
        self.send(call).await?.json()
    }

    /// Sends a request and buffers the response. Any status except 2xx and 304 is an error.
    pub(super) async fn send(&self, call: &ClientRequest) -> Result<RawResponse, ClientError> {
        self.repeat(call).await
    }

    /// Sends a request and returns after the headers of a 2xx response, without reading the body.
    pub(super) async fn stream(&self, call: &ClientRequest) -> Result<Streaming, ClientError> {
        self.repeat(call).await
    }

    /// Makes the next request use the next endpoint and a new connection.
    pub(super) fn leave(&self, endpoint: usize) {
        self.endpoints.after(endpoint);
        self.connections.retire();
    }

    async fn repeat<T: Reply>(&self, call: &ClientRequest) -> Result<T, ClientError> {
        let mut attempts = Attempts {
            deadline: Instant::now() + self.timeout,
            endpoint: self.endpoints.preferred(),
            tried: 0,
            pause: FIRST_PAUSE,
            in_doubt: false,
            refused: BTreeMap::new(),
            best_error: None,
        };
        loop {
            let mut unanswered = Unanswered {
                client: self,
                endpoint: attempts.endpoint,
                since: Some(Instant::now()),
            };
            let result = self
                .try_endpoint(call, attempts.endpoint, self.share(call, attempts.deadline))
                .await;
            unanswered.since.take();
            match result {
                Ok(done) => return Ok(done),
                Err(attempt_error) => self.prepare_retry(call, &mut attempts, attempt_error).await?,
            }
        }
    }

    /// The only endpoint can be a balancer with a hung member, so silence causes further attempts. It can also be a slow member, so
    /// the earlier attempts continue.
    async fn try_endpoint<T: Reply>(&self, call: &ClientRequest, endpoint: usize, until: Instant) -> Result<T, AttemptError> {
        let is_repeatable = call.repeat == Repeat::Harmless || (call.repeat == Repeat::Keyed && self.sends_idempotency_keys);
        let can_overlap = is_repeatable && !call.is_slow && call.body.len() <= MAX_OVERLAPPING_BODY && self.endpoints.len() == 1;
        let interval = (self.timeout / OVERLAPPING).max(MIN_ATTEMPT);
        let mut next_at = Instant::now() + interval;
        let mut is_harmless = true;
        let receiving = AtomicUsize::new(0);
        let mut running = FuturesUnordered::new();
        running.push(self.attempt(call, endpoint, until, &receiving));
        loop {
            tokio::select! {
                biased;
                Some(result) = running.next() => {
                    let Err(mut failed) = result else { return result };
                    is_harmless &= failed.harmless;
                    if failed.is_final || running.is_empty() {
                        // An attempt that is still in flight can be applied.
                        failed.harmless = is_harmless && running.is_empty();
                        return Err(failed);
                    }
                    next_at = Instant::now() + MIN_ATTEMPT;
                }
                () = sleep_until(next_at), if can_overlap && next_at + MIN_ATTEMPT < until => {
                    // Another attempt would take bandwidth from a response that is arriving.
                    if receiving.load(Ordering::Relaxed) == 0 {
                        self.connections.retire();
                        running.push(self.attempt(call, endpoint, until, &receiving));
                    }
                    next_at = Instant::now() + interval;
                }
            }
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
        // The next request must avoid this member too, even if this one ends here.
        if !attempt_error.is_final {
            attempts.endpoint = self.endpoints.after(attempts.endpoint);
            // New connections would add to an overload.
            let is_busy = attempt_error.error.problem().is_some_and(|problem| problem.status == 429);
            if !is_busy && !attempt_error.not_connected {
                self.connections.retire();
            }
        }
        if attempt_error.is_final || !allowed || all_refused || no_time {
            let error = match attempts.best_error.take() {
                _ if !attempt_error.not_connected => attempt_error.error,
                // An error from a reachable member is more useful than connection errors.
                Some(best_error) if !all_unreachable => best_error,
                Some(_) | None => ClientError::Unreachable(attempts.refused.values().map(String::as_str).collect::<Vec<_>>().join(", ")),
            };
            return Err(if attempts.in_doubt { error.unsettle() } else { error });
        }
        sleep(pause).await;
        Ok(())
    }

    /// Returns the deadline of the next attempt.
    fn share(&self, call: &ClientRequest, deadline: Instant) -> Instant {
        if call.repeat == Repeat::Never || self.endpoints.len() == 1 {
            return deadline;
        }
        let now = Instant::now();
        let left = deadline.saturating_duration_since(now);
        now + (left / 2).max(MIN_SHARE.min(left * 3 / 4))
    }
}
