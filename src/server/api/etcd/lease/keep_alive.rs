//! The `LeaseKeepAlive` stream: one response per request. The renewal of one lease does not delay that of another.

mod pending;

use std::pin::pin;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use metcd_storage::etcd_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use tokio::time::{Instant, sleep_until};

use self::pending::{Completed, PendingRenewals};
use crate::api::etcd::header::signed;
use crate::api::etcd::message::Stream;
use crate::api::etcd::status::Status;
use crate::api::etcd::{Handlers, error};
use crate::api::{CommandError, FailedRequest, RequestError, TimeoutCause, Unavailable};

/// Concurrent renewals per stream. Further leases wait in the backlog.
const MAX_RENEWALS: usize = 1_024;
/// Requests without a response per stream. Reading pauses at this limit.
const MAX_BACKLOG: usize = 65_536;

#[derive(Clone, Copy)]
struct Renewal {
    id: i64,
    revision: u64,
    /// In seconds. Zero if the lease does not exist.
    ttl: u64,
}

struct Attempt {
    id: i64,
    started: Instant,
    result: Result<Renewal, Status>,
    /// The leader has not responded.
    has_timed_out: bool,
}

struct Session {
    handlers: Handlers,
    requests: Stream<LeaseKeepAliveRequest>,
    /// Final status of `requests`. It is reported after all responses.
    end: Option<Result<(), Status>>,
    backlog: PendingRenewals<Result<Renewal, Status>>,
    attempts: FuturesUnordered<BoxFuture<'static, Attempt>>,
    /// The end of the last attempt that has renewed a lease.
    renewed_at: Option<Instant>,
}

impl Handlers {
    pub(in crate::api::etcd) fn lease_keep_alive(&self, requests: Stream<LeaseKeepAliveRequest>) -> Stream<LeaseKeepAliveResponse> {
        let session = Session {
            handlers: self.clone(),
            requests,
            end: None,
            backlog: PendingRenewals::new(),
            attempts: FuturesUnordered::new(),
            renewed_at: None,
        };
        let responses = stream::try_unfold(session, |mut session| async move {
            Ok(session.next().await?.map(|response| (response, session)))
        });
        responses.boxed()
    }

    async fn renew(self, id: i64) -> Attempt {
        let started = Instant::now();
        let call = self.call_until(self.forwarding_deadline(started));
        // Read the revision first: a successful renewal proves that the lease had not expired at this revision.
        let revision = self.api.revision();
        let context = call.context();
        let renewal = pin!(self.api.keep_lease_alive(&context, id.cast_unsigned(), None));
        let result = self.unless_leaderless(started, renewal).await;
        let has_timed_out = matches!(&result, Ok(Err(failed)) if has_timed_out(failed));
        let ttl = result.and_then(|result| match result {
            Ok(ttl_ms) => Ok(ttl_ms / 1000),
            Err(rejected) if matches!(rejected.rejection, RequestError::State(CommandError::LeaseNotFound { .. })) => Ok(0),
            Err(rejected) => Err(error::refused(rejected)),
        });
        let result = ttl.map(|ttl| Renewal { id, revision, ttl });
        Attempt {
            id,
            started,
            result,
            has_timed_out,
        }
    }
}

impl Session {
    async fn next(&mut self) -> Result<Option<LeaseKeepAliveResponse>, Status> {
        loop {
            let now = Instant::now();
            if let Some(completed) = self.backlog.pop(now) {
                return self.response(completed).map(Some);
            }
            let pending = self.backlog.len();
            if pending == 0 {
                if let Some(end) = self.end.take() {
                    return end.map(|()| None);
                }
                // Free the buffers.
                self.backlog = PendingRenewals::new();
            }
            while self.attempts.len() < MAX_RENEWALS
                && let Some(id) = self.backlog.start()
            {
                self.attempt(id);
            }
            let overtakes_at = self.backlog.overtakes_at();
            tokio::select! {
                biased;
                request = self.requests.next(), if self.end.is_none() && pending < MAX_BACKLOG => match request {
                    Some(Ok(request)) => self.backlog.add(request.id),
                    Some(Err(status)) => self.end = Some(Err(status)),
                    None => self.end = Some(Ok(())),
                },
                Some(attempt) = self.attempts.next() => self.handle_attempt(attempt),
                () = sleep_until(overtakes_at.unwrap_or(now)), if overtakes_at.is_some() => {}
                status = self.handlers.idle(), if pending == 0 && self.renewed_at.is_none() => return Err(status),
            }
        }
    }

    fn attempt(&mut self, id: i64) {
        self.attempts.push(self.handlers.clone().renew(id).boxed());
    }

    fn handle_attempt(&mut self, attempt: Attempt) {
        let Attempt {
            id,
            started,
            result,
            has_timed_out,
        } = attempt;
        let now = Instant::now();
        match &result {
            Ok(renewal) if renewal.ttl != 0 => self.renewed_at = Some(now),
            // An error ends the stream, so that the client tries another member. That only harms the leases that are being renewed here.
            Err(_) if has_timed_out && self.renewed_at.is_some_and(|at| at > started) => return self.attempt(id),
            Ok(_) | Err(_) => {}
        }
        self.backlog.complete(id, &Completed { result, at: now });
    }

    fn response(&self, completed: Completed<Result<Renewal, Status>>) -> Result<LeaseKeepAliveResponse, Status> {
        let renewal = completed.result?;
        // Clients count the TTL from the response, so a late response reports less. Zero is reserved for a missing lease.
        let ttl = renewal.ttl.saturating_sub(completed.at.elapsed().as_secs()).max(renewal.ttl.min(1));
        Ok(LeaseKeepAliveResponse {
            header: self.handlers.header(renewal.revision),
            id: renewal.id,
            ttl: signed(ttl),
        })
    }
}

fn has_timed_out(failed: &FailedRequest) -> bool {
    matches!(
        failed.rejection,
        RequestError::Unavailable(Unavailable::Timeout(TimeoutCause::Leader))
    )
}
