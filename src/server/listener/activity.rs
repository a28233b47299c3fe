//! Connection state that the socket, the service and the response bodies update and the timeouts read.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::SetOnce;

use super::pacing::ReadBudget;

/// A shared flag. Relaxed ordering is sufficient: HTTP/1 uses one task, and with HTTP/2 a stale value only delays a timeout.
#[derive(Default)]
pub(crate) struct Flag(AtomicBool);

impl Flag {
    pub(super) fn is_set(&self) -> bool {
        self.0.load(Relaxed)
    }

    pub(super) fn set(&self, value: bool) {
        self.0.store(value, Relaxed);
    }

    /// Clears the flag and returns whether it was set.
    pub(super) fn take(&self) -> bool {
        self.is_set() && self.0.swap(false, Relaxed)
    }
}

/// State of one connection.
pub(super) struct Activity {
    in_flight: AtomicU32,
    requests: AtomicU32,
    /// HTTP/1: the [approved](super::framing) requests that hyper has not parsed yet.
    approved: AtomicUsize,
    writes: AtomicU32,
    write_timeout_ms: AtomicU64,
    pub(super) read_budget: ReadBudget,
    /// The HTTP/2 preface was received.
    pub(super) http2: Flag,
    /// HTTP/2: flushes are deferred to batch writes. After clearing this flag, the connection must be polled again.
    pub(super) gathers: Flag,
    /// Batched data is waiting to be sent.
    pub(super) has_gathered: Flag,
    /// The request headers are incomplete.
    pub(super) head_begun: Flag,
    /// The request headers timed out.
    pub(super) head_late: Flag,
    /// HTTP/1: the response headers were passed to hyper.
    pub(super) answered: Flag,
    /// HTTP/1: a request body was dropped before its end.
    pub(super) body_dropped: Flag,
    /// The last write blocked.
    pub(super) write_stalled: Flag,
    /// The client closed its side with a request in flight.
    pub(super) half_closed: Flag,
    /// The running handler has called [`cancel_at_half_close`](super::cancel_at_half_close).
    pub(super) needs_client: Flag,
    /// A handler has called [`begin_health_check`](super::begin_health_check).
    pub(super) checks_health: Flag,
    /// The current response is a [`Background`](super::Background) response.
    pub(super) background: Flag,
    /// The current response is close-delimited and incomplete.
    pub(super) open_ended: Flag,
    /// HTTP/1: the current response has an [`eviction`](Self::eviction).
    pub(super) is_evictable: Flag,
    /// See [`Charge::eviction`](super::Charge::eviction).
    pub(super) eviction: Mutex<Option<BoxFuture<'static, ()>>>,
    /// Set when the listener shuts down.
    pub(super) draining: Arc<SetOnce<()>>,
}

/// The event that a connection waits for. The counter distinguishes consecutive waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// The first request headers, or the rest of later headers.
    Head(u32),
    /// The next request.
    Idle(u32),
    Service,
    /// The service, on a half-closed connection. Each write restarts the timeout.
    HalfClosed(u32),
    /// A writable socket. Each write restarts the timeout.
    Write(u32),
}

impl Activity {
    pub(super) fn new(draining: Arc<SetOnce<()>>) -> Activity {
        let head_begun = Flag::default();
        head_begun.set(true);
        Activity {
            in_flight: AtomicU32::new(0),
            requests: AtomicU32::new(0),
            approved: AtomicUsize::new(0),
            writes: AtomicU32::new(0),
            write_timeout_ms: AtomicU64::new(u64::MAX),
            read_budget: ReadBudget::default(),
            http2: Flag::default(),
            gathers: Flag::default(),
            has_gathered: Flag::default(),
            head_begun,
            head_late: Flag::default(),
            answered: Flag::default(),
            body_dropped: Flag::default(),
            write_stalled: Flag::default(),
            half_closed: Flag::default(),
            needs_client: Flag::default(),
            checks_health: Flag::default(),
            background: Flag::default(),
            open_ended: Flag::default(),
            is_evictable: Flag::default(),
            eviction: Mutex::default(),
            draining,
        }
    }

    pub(super) fn phase(&self) -> Phase {
        if self.write_stalled.is_set() {
            Phase::Write(self.writes())
        } else if self.half_closed.is_set() && !self.is_waiting() {
            Phase::HalfClosed(self.writes())
        } else if !self.is_waiting() {
            Phase::Service
        } else if self.head_begun.is_set() {
            Phase::Head(self.requests())
        } else {
            Phase::Idle(self.requests())
        }
    }

    pub(super) fn approve_requests(&self, count: usize) {
        self.approved.fetch_add(count, Relaxed);
    }

    /// Returns whether the next HTTP/1 request may be served.
    pub(super) fn take_approval(&self) -> bool {
        let is_approved = self.approved.load(Relaxed) > 0;
        self.approved.fetch_sub(is_approved.into(), Relaxed);
        is_approved
    }

    /// Records complete request headers.
    pub(super) fn begin_request(&self) {
        self.in_flight.fetch_add(1, Relaxed);
        self.requests.fetch_add(1, Relaxed);
        self.head_begun.set(false);
        self.answered.set(false);
        self.body_dropped.set(false);
        // A pipelined request can follow a half-close, which is then detected again.
        self.half_closed.set(false);
    }

    /// Records a completed or aborted response.
    pub(super) fn end_request(&self) {
        self.in_flight.fetch_sub(1, Relaxed);
    }

    /// No request is in flight.
    pub(super) fn is_waiting(&self) -> bool {
        self.in_flight.load(Relaxed) == 0
    }

    /// Requests so far, modulo 2^32.
    pub(super) fn requests(&self) -> u32 {
        self.requests.load(Relaxed)
    }

    /// Writes so far, modulo 2^32.
    pub(super) fn writes(&self) -> u32 {
        self.writes.load(Relaxed)
    }

    /// Records a completed write.
    pub(super) fn note_written(&self) {
        self.writes.fetch_add(1, Relaxed);
        self.write_stalled.set(false);
    }

    /// Returns the write timeout of the current response.
    pub(super) fn write_timeout(&self) -> Duration {
        Duration::from_millis(self.write_timeout_ms.load(Relaxed))
    }

    pub(super) fn set_write_timeout(&self, timeout: Duration) {
        let ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        self.write_timeout_ms.store(ms, Relaxed);
    }
}
