//! Counts the requests that a capacity limit rejects, for the status, the log and the metrics.
//!
//! Only the rejected client sees the error, and it often retries silently. A full store or disk has its own report.

use std::time::Duration;

use metcd_core::resources::Shortage;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Api, RequestError};

/// Time after its last rejection for which a limit counts as exhausted. Also the minimum time between two of its log lines.
const REPORTED_FOR: Duration = Duration::from_secs(60);

/// A capacity that clients can use up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Limit {
    /// Records of idempotency keys or client sessions.
    Idempotency,
    /// Writes that wait for their result.
    PendingWrites,
    /// Watches, long polls and backups.
    Watchers,
    /// Client connections.
    Connections,
    /// The leases of one user.
    Leases,
    /// The size of a prefix.
    PrefixQuota,
    /// Pending password checks.
    Logins,
    /// Threads and memory for lists and large requests.
    Scans,
    /// The free memory, for one request.
    Memory,
}

impl Limit {
    const ALL: [Limit; 9] = [
        Limit::Idempotency,
        Limit::PendingWrites,
        Limit::Watchers,
        Limit::Connections,
        Limit::Leases,
        Limit::PrefixQuota,
        Limit::Logins,
        Limit::Scans,
        Limit::Memory,
    ];

    /// Returns the name in the status and in metrics.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Limit::Idempotency => "idempotency",
            Limit::PendingWrites => "pending_writes",
            Limit::Watchers => "watchers",
            Limit::Connections => "connections",
            Limit::Leases => "leases",
            Limit::PrefixQuota => "prefix_quota",
            Limit::Logins => "logins",
            Limit::Scans => "scans",
            Limit::Memory => "memory",
        }
    }

    /// Returns the effect and the remedy.
    pub(crate) fn detail(self) -> &'static str {
        match self {
            Limit::Idempotency => {
                "the idempotency table has reached idempotency.max_entries or its size limit, writes with a new key fail: reduce \
                 idempotency.retain, or raise the number if the errors name it"
            }
            Limit::PendingWrites => "too many writes are pending, new writes fail: reduce the load, or raise raft.proposal_queue",
            Limit::Watchers => "too many watches and waits are open, new watches fail or wait: raise limits.max_watchers",
            Limit::Connections => {
                "too many connections are open, new connections fail: raise limits.max_connections and the limit of open files"
            }
            Limit::Leases => "a user has too many leases, its grants fail: revoke unused leases, or raise limits.max_leases_per_user",
            Limit::PrefixQuota => "a prefix has reached its quota, writes to it fail: see `metcd quota list`",
            Limit::Logins => "too many password checks are pending, logins fail: let services use tokens",
            Limit::Scans => {
                "too many lists or large requests are in progress, large ones fail: find the clients with `metcd top`, and let them use watches"
            }
            Limit::Memory => "a deletion, or a read that has no pages, exceeds the free memory and fails: select fewer keys, or add memory",
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "most errors are unrelated to capacity")]
    fn of(error: &RequestError) -> Option<Limit> {
        match error {
            RequestError::IdempotencyFull(_) => Some(Limit::Idempotency),
            RequestError::QueueFull => Some(Limit::PendingWrites),
            RequestError::TooManyWatchers { .. } => Some(Limit::Watchers),
            RequestError::TooManyLeases { .. } => Some(Limit::Leases),
            RequestError::Shortage(Shortage::Prefix { .. }) => Some(Limit::PrefixQuota),
            RequestError::Shortage(shortage) if shortage.is_of_request() => Some(Limit::Memory),
            RequestError::TooManyLogins => Some(Limit::Logins),
            RequestError::TooManyScans => Some(Limit::Scans),
            _ => None,
        }
    }
}

/// The rejections of one limit.
#[derive(Debug, Clone, Copy, Default)]
struct Rejected {
    total: u64,
    rejected_at: Option<Instant>,
    logged_at: Option<Instant>,
}

/// The rejections of this process, indexed by [`Limit`].
#[derive(Debug)]
pub(super) struct Rejections(Mutex<[Rejected; Limit::ALL.len()]>);

impl Rejections {
    pub(super) fn new() -> Rejections {
        Rejections(Mutex::default())
    }

    /// Counts the error if a limit has caused it.
    pub(super) fn note(&self, error: &RequestError) {
        if let Some(limit) = Limit::of(error) {
            self.add(limit, 1);
        }
    }

    fn add(&self, limit: Limit, rejected: u64) {
        let now = Instant::now();
        let mut counts = self.0.lock();
        let count = &mut counts[limit as usize];
        count.total += rejected;
        count.rejected_at = Some(now);
        if count.logged_at.is_none_or(|at| now - at >= REPORTED_FOR) {
            count.logged_at = Some(now);
            drop(counts);
            tracing::warn!(limit = limit.name(), "{}", limit.detail());
        }
    }
}

impl Api {
    /// Returns the limits that have rejected a request within the last minute.
    pub(crate) fn exhausted_limits(&self) -> impl Iterator<Item = Limit> {
        let counts = *self.0.access.rejections.0.lock();
        let is_recent = move |limit: &Limit| counts[*limit as usize].rejected_at.is_some_and(|at| at.elapsed() < REPORTED_FOR);
        Limit::ALL.into_iter().filter(is_recent)
    }

    /// Returns the number of requests that each limit has rejected since the start.
    pub(crate) fn limit_rejections(&self) -> [(Limit, u64); Limit::ALL.len()] {
        let counts = self.0.access.rejections.0.lock();
        Limit::ALL.map(|limit| (limit, counts[limit as usize].total))
    }

    /// Follows the number of connections that the listener has rejected, until the future is dropped.
    pub(crate) async fn count_rejected_connections(self, total: impl Fn() -> u64) {
        let mut counted = 0;
        let mut ticker = tokio::time::interval(Duration::from_secs(1));
        loop {
            ticker.tick().await;
            let rejected = total() - counted;
            if rejected > 0 {
                counted += rejected;
                self.0.access.rejections.add(Limit::Connections, rejected);
            }
        }
    }
}
