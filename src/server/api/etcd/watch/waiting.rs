//! A create request that waits for a quorum or a permit (`limits.max_watchers`), while the open watches of its stream continue.
//!
//! Only the end of the stream moves a client to another member, and all its watches then lose their permits. A stream therefore ends only
//! while the client creates its first watches, as after a failover. etcd's Go client reconnects within 100 ms, so the wait also prevents
//! a busy loop.

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use metcd_storage::etcd_proto::etcdserverpb::WatchCreateRequest;
use tokio::time::{Instant, sleep};

use super::feed::{self, Attempt};
use crate::api::WatchFilter;
use crate::api::etcd::Handlers;

const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The wait before the stream ends.
const PATIENCE: Duration = Duration::from_secs(2);
/// Extends both periods, because a client creates its watches one after another.
const TIME_PER_WATCH: Duration = Duration::from_millis(10);
/// Age of a stream from which a create request is a new watch, and not part of a resumption.
const ESTABLISHED_AFTER: Duration = Duration::from_secs(10);

pub(super) struct Waiting {
    pub(super) request: WatchCreateRequest,
    pub(super) filter: WatchFilter,
    from: Option<u64>,
    /// The start of the wait for a permit.
    pub(super) since: Instant,
    pub(super) attempt: BoxFuture<'static, Attempt>,
}

impl Waiting {
    pub(super) fn new(handlers: &Handlers, request: WatchCreateRequest, filter: WatchFilter, from: Option<u64>) -> Waiting {
        Waiting {
            attempt: feed::open(handlers.clone(), filter.clone(), from).boxed(),
            request,
            filter,
            from,
            since: Instant::now(),
        }
    }

    /// Replaces the completed attempt.
    pub(super) fn retry(mut self, handlers: &Handlers) -> Waiting {
        let attempt = feed::open(handlers.clone(), self.filter.clone(), self.from);
        self.attempt = sleep(RETRY_INTERVAL).then(|()| attempt).boxed();
        self
    }

    pub(super) fn is_overdue(&self, open_watches: usize) -> bool {
        self.since.elapsed() >= PATIENCE + time_to_create(open_watches)
    }

    /// Returns whether the client should now try another member.
    pub(super) fn ends_stream(&self, handlers: &Handlers, open_watches: usize, stream_began: Instant) -> bool {
        if !self.is_overdue(open_watches) {
            return false;
        }
        let is_established = self.since - stream_began >= ESTABLISHED_AFTER + time_to_create(open_watches);
        open_watches == 0 || (!is_established && !is_only_member(handlers))
    }
}

fn time_to_create(watches: usize) -> Duration {
    TIME_PER_WATCH * u32::try_from(watches).unwrap_or(u32::MAX)
}

fn is_only_member(handlers: &Handlers) -> bool {
    let members = handlers.api.known_members(&handlers.call_now().context());
    members.is_ok_and(|members| members.iter().filter(|member| !member.witness).count() == 1)
}
