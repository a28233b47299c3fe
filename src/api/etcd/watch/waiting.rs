//! A create request that waits for a permit (`limits.max_watchers`), while the open watches of its stream continue.
//!
//! Only the end of the stream moves a client to another member, and it interrupts all its watches. etcd's Go client reconnects within
//! 100 ms, so the wait also prevents a busy loop. That client resumes the waiting watches first, so each watch gets its turn.

use std::time::Duration;

use tokio::time::Instant;

use crate::api::etcd::Handlers;
use crate::api::etcd::proto::etcdserverpb::WatchCreateRequest;

const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The wait before the stream ends.
const PATIENCE: Duration = Duration::from_secs(2);
/// Extends the wait, because the client has to create each open watch again.
const PATIENCE_PER_WATCH: Duration = Duration::from_millis(10);
/// Age of a stream from which a create request is a new watch, and not part of a resumption.
const ESTABLISHED_AFTER: Duration = Duration::from_secs(10);

pub(super) struct Waiting {
    pub(super) request: WatchCreateRequest,
    /// The time of the first attempt.
    pub(super) since: Instant,
    pub(super) retry_at: Instant,
}

impl Waiting {
    pub(super) fn new(request: WatchCreateRequest, since: Instant) -> Waiting {
        Waiting {
            request,
            since,
            retry_at: Instant::now() + RETRY_INTERVAL,
        }
    }

    /// Returns whether the client should now try another member.
    pub(super) fn ends_stream(&self, handlers: &Handlers, open_watches: usize, stream_began: Instant) -> bool {
        let patience = PATIENCE + PATIENCE_PER_WATCH * u32::try_from(open_watches).unwrap_or(u32::MAX);
        if self.since.elapsed() < patience {
            return false;
        }
        // The client could only return to this member, where other clients may have taken its permits.
        let is_established = open_watches > 0 && self.since - stream_began >= ESTABLISHED_AFTER;
        !(is_established && is_only_member(handlers))
    }
}

fn is_only_member(handlers: &Handlers) -> bool {
    let members = handlers.api.known_members(&handlers.call_now().context());
    members.is_ok_and(|members| members.iter().filter(|member| !member.witness).count() == 1)
}
