//! Counts the requests that a capacity limit rejects, for the status, the log and the metrics.
//!
//! Only the rejected client sees the error, and it often retries silently. A full store or disk has its own report.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Api, CommandError, RequestError};

/// Time after its last rejection for which a limit counts as exhausted. Also the minimum time between two of its log lines.
const REPORTED_FOR: Duration = Duration::from_secs(60);

/// A capacity that clients can use up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Limit {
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
    /// Threads and memory for lists.
    Scans,
}

impl Limit {
    const ALL: [Limit; 8] = [
        Limit::Idempotency,
        Limit::PendingWrites,
        Limit::Watchers,
        Limit::Connections,
        Limit::Leases,
        Limit::PrefixQuota,
        Limit::Logins,
        Limit::Scans,
    ];

    /// Returns the name in the status and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Limit::Idempotency => "idempotency",
            Limit::PendingWrites => "pending_writes",
            Limit::Watchers => "watchers",
            Limit::Connections => "connections",
            Limit::Leases => "leases",
            Limit::PrefixQuota => "prefix_quota",
            Limit::Logins => "logins",
            Limit::Scans => "scans",
        }
    }

    /// Returns the effect and the remedy.
    pub fn detail(self) -> &'static str {
        match self {
            Limit::Idempotency => {
                "the idempotency table is full, writes with a new key fail: reduce idempotency.retain, or raise idempotency.max_entries"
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
                "too many lists or large deletions are in progress, large ones fail: find the clients with `metcd top`, and let them use watches"
            }
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "most errors are unrelated to capacity")]
    fn of(error: &RequestError) -> Option<Limit> {
        match error {
            RequestError::State(CommandError::IdempotencyTableFull) => Some(Limit::Idempotency),
            RequestError::QueueFull => Some(Limit::PendingWrites),
            RequestError::TooManyWatchers { .. } => Some(Limit::Watchers),
            RequestError::TooManyLeases { .. } => Some(Limit::Leases),
            RequestError::PrefixQuotaExceeded(_) => Some(Limit::PrefixQuota),
            RequestError::TooManyLogins => Some(Limit::Logins),
            RequestError::TooManyScans => Some(Limit::Scans),
            _ => None,
        }
    }
}

/// The index of the free memory, which is no [`Limit`], because that released enum cannot get a further variant.
const MEMORY: usize = Limit::ALL.len();
const NO_MEMORY: &str = "a deletion or a sorted or filtered list exceeds the free memory and fails: select fewer keys, or add memory";

/// The rejections of one limit.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Rejected {
    pub(crate) name: &'static str,
    pub(crate) detail: &'static str,
    pub(crate) total: u64,
    rejected_at: Option<Instant>,
    logged_at: Option<Instant>,
}

impl Rejected {
    pub(crate) fn is_recent(&self) -> bool {
        self.rejected_at.is_some_and(|at| at.elapsed() < REPORTED_FOR)
    }
}

/// The rejections of this process, indexed by [`Limit`] and [`MEMORY`].
#[derive(Debug)]
pub(super) struct Rejections(Mutex<[Rejected; MEMORY + 1]>);

impl Rejections {
    pub(super) fn new() -> Rejections {
        Rejections(Mutex::new(std::array::from_fn(|index| Rejected {
            name: Limit::ALL.get(index).map_or("memory", |limit| limit.name()),
            detail: Limit::ALL.get(index).map_or(NO_MEMORY, |limit| limit.detail()),
            ..Rejected::default()
        })))
    }

    /// Counts the error if a limit has caused it.
    pub(super) fn note(&self, error: &RequestError) {
        if error.lacks_memory() {
            self.add(MEMORY, 1);
        } else if let Some(limit) = Limit::of(error) {
            self.add(limit as usize, 1);
        }
    }

    fn add(&self, index: usize, rejected: u64) {
        let now = Instant::now();
        let mut counts = self.0.lock();
        let count = &mut counts[index];
        count.total += rejected;
        count.rejected_at = Some(now);
        if count.logged_at.is_none_or(|at| now - at >= REPORTED_FOR) {
            count.logged_at = Some(now);
            let Rejected { name, detail, .. } = *count;
            drop(counts);
            tracing::warn!(limit = name, "{detail}");
        }
    }
}

impl Api {
    pub(crate) fn rejections(&self) -> [Rejected; MEMORY + 1] {
        *self.0.access.rejections.0.lock()
    }

    /// Returns the limits that have rejected a request within the last minute.
    pub fn exhausted_limits(&self) -> Vec<Limit> {
        Vec::from_iter(
            Limit::ALL
                .into_iter()
                .filter(|&limit| self.rejections()[limit as usize].is_recent()),
        )
    }

    /// Returns the number of requests that each limit has rejected since the start.
    pub fn limit_rejections(&self) -> Vec<(Limit, u64)> {
        Limit::ALL.map(|limit| (limit, self.rejections()[limit as usize].total)).into()
    }

    /// Follows the number of connections that the listener has rejected, until the future is dropped.
    pub async fn count_rejected_connections(self, total: impl Fn() -> u64) {
        let mut counted = 0;
        let mut ticker = tokio::time::interval(Duration::from_secs(1));
        loop {
            ticker.tick().await;
            let rejected = total() - counted;
            if rejected > 0 {
                counted += rejected;
                self.0.access.rejections.add(Limit::Connections as usize, rejected);
            }
        }
    }
}
