//! The `LeaseKeepAlive` stream: one response per request, in request order.
//!
//! etcd's Go client repeats every pending request twice per second. After an election, most of the backlog is repetitions, and leases
//! would expire behind them. Requests are therefore processed in batches, with one renewal per lease and batch. The renewal starts after
//! all requests of the batch have arrived, so it is valid for each of them.

use std::collections::{HashMap, HashSet, VecDeque};

use futures_util::{StreamExt as _, stream};
use tokio::time::Instant;

use crate::api::etcd::header::signed;
use crate::api::etcd::message::Stream;
use crate::api::etcd::proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use crate::api::etcd::status::Status;
use crate::api::etcd::{Handlers, error};
use crate::api::{CommandError, RequestError};

/// Concurrent renewals per stream. Each renewal waits for the leader.
const RENEWALS: usize = 64;
/// Requests per batch. Reading pauses while the next batch is full.
const MAX_BATCH: usize = 65_536;

struct Renewal {
    id: i64,
    revision: u64,
    /// In seconds. Zero if the lease does not exist.
    ttl: u64,
    completed: Instant,
}

struct Session {
    handlers: Handlers,
    requests: Stream<LeaseKeepAliveRequest>,
    /// Final status of `requests`. It is reported after all responses.
    end: Option<Result<(), Status>>,
    /// Lease IDs of the requests in the current batch that have no response yet.
    batch: VecDeque<i64>,
    next_batch: VecDeque<i64>,
    renewals: Stream<Renewal>,
    renewed: HashMap<i64, Renewal>,
    is_idle: bool,
}

impl Handlers {
    pub(in crate::api::etcd) fn lease_keep_alive(&self, requests: Stream<LeaseKeepAliveRequest>) -> Stream<LeaseKeepAliveResponse> {
        let session = Session {
            handlers: self.clone(),
            requests,
            end: None,
            batch: VecDeque::new(),
            next_batch: VecDeque::new(),
            renewals: stream::empty().boxed(),
            renewed: HashMap::new(),
            is_idle: true,
        };
        let responses = stream::try_unfold(session, |mut session| async move {
            Ok(session.next().await?.map(|response| (response, session)))
        });
        responses.boxed()
    }

    async fn renew(self, id: i64) -> Result<Renewal, Status> {
        let call = self.call_now();
        // Read the revision first: a successful renewal proves that the lease had not expired at this revision.
        let revision = self.api.revision();
        let ttl = match self.api.keep_lease_alive(&call.context(), id.cast_unsigned(), None).await {
            Ok(ttl_ms) => ttl_ms / 1000,
            Err(rejected) if matches!(rejected.rejection, RequestError::State(CommandError::LeaseNotFound { .. })) => 0,
            Err(rejected) => return Err(error::refused(rejected)),
        };
        Ok(Renewal {
            id,
            revision,
            ttl,
            completed: Instant::now(),
        })
    }
}

impl Session {
    async fn next(&mut self) -> Result<Option<LeaseKeepAliveResponse>, Status> {
        loop {
            if let Some(response) = self.pop_response() {
                return Ok(Some(response));
            }
            if self.batch.is_empty() {
                self.renewed = HashMap::new();
                if !self.next_batch.is_empty() {
                    self.start_batch();
                } else if let Some(end) = self.end.take() {
                    return end.map(|()| None);
                } else {
                    // Free the buffers of the last batch.
                    self.batch = VecDeque::new();
                    self.renewals = stream::empty().boxed();
                }
            }
            tokio::select! {
                biased;
                request = self.requests.next(), if self.end.is_none() && self.next_batch.len() < MAX_BATCH => match request {
                    Some(Ok(request)) => self.next_batch.push_back(request.id),
                    Some(Err(status)) => self.end = Some(Err(status)),
                    None => self.end = Some(Ok(())),
                },
                Some(renewal) = self.renewals.next(), if !self.batch.is_empty() => {
                    let renewal = renewal?;
                    self.is_idle &= renewal.ttl == 0;
                    self.renewed.insert(renewal.id, renewal);
                }
                status = self.handlers.idle(), if self.is_idle && self.batch.is_empty() => return Err(status),
            }
        }
    }

    fn start_batch(&mut self) {
        self.batch = std::mem::take(&mut self.next_batch);
        let (handlers, mut seen) = (self.handlers.clone(), HashSet::new());
        let distinct: Vec<i64> = self.batch.iter().copied().filter(|&id| seen.insert(id)).collect();
        self.renewals = stream::iter(distinct)
            .map(move |id| handlers.clone().renew(id))
            .buffered(RENEWALS)
            .boxed();
    }

    fn pop_response(&mut self) -> Option<LeaseKeepAliveResponse> {
        let renewal = self.renewed.get(self.batch.front()?)?;
        self.batch.pop_front();
        // Clients count the TTL from the response, so a late response reports less. Zero is reserved for a missing lease.
        let ttl = renewal
            .ttl
            .saturating_sub(renewal.completed.elapsed().as_secs())
            .max(renewal.ttl.min(1));
        Some(LeaseKeepAliveResponse {
            header: self.handlers.header(renewal.revision),
            id: renewal.id,
            ttl: signed(ttl),
        })
    }
}
