//! Memory that several responses share, such as a large revision for its watches.
//!
//! The [budget](super::budget) counts that memory once. It is released when the last response has sent it. If other requests need it, each
//! response whose client has stopped reading is aborted, like a response with its own charge.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::activity::Activity;
use super::budget::{CHECK_INTERVAL, Charge, PATIENCE};

/// The pause after which a response also loses memory that only slows other responses down. No TCP timeout ends a paused HTTP/2 stream.
const MAX_PAUSE: Duration = Duration::from_secs(120);

tokio::task_local! {
    /// The response whose body is being polled.
    static POLLED: Arc<Holder>;
}

/// Response extension for a body that calls [`SharedCharge::hold`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct SharesMemory;

/// The charge of shared memory.
pub(crate) struct SharedCharge {
    pub(crate) charge: Charge,
    is_ready: AtomicBool,
}

/// The use of a [`SharedCharge`] by one response.
pub(crate) struct Hold(Arc<SharedCharge>);

impl SharedCharge {
    pub(crate) fn new(charge: Charge) -> Arc<SharedCharge> {
        let is_ready = AtomicBool::new(false);
        Arc::new(SharedCharge { charge, is_ready })
    }

    /// Records that the data exists. Until then, its responses wait for the server.
    pub(crate) fn set_ready(&self) {
        self.is_ready.store(true, Relaxed);
    }

    /// Makes the response that is being polled a holder of the memory, until the result is dropped.
    pub(crate) fn hold(self: &Arc<Self>) -> Arc<Hold> {
        let hold = Arc::new(Hold(self.clone()));
        // A long poll or a lock has no body yet, and drops its events at once.
        let _ = POLLED.try_with(|holder| {
            holder.holds.lock().push(Arc::downgrade(&hold));
            holder.began.notify_one();
        });
        hold
    }
}

/// A response with [`SharesMemory`].
#[derive(Default)]
pub(super) struct Holder {
    holds: Mutex<Vec<Weak<Hold>>>,
    began: Notify,
    polls: AtomicU32,
}

impl Holder {
    /// Polls the body of the response.
    pub(super) fn poll<T>(self: Arc<Self>, poll: impl FnOnce() -> T) -> T {
        self.polls.fetch_add(1, Relaxed);
        POLLED.sync_scope(self, poll)
    }

    pub(super) fn is_holding(&self) -> bool {
        let mut holds = self.holds.lock();
        holds.retain(|hold| hold.strong_count() > 0);
        !holds.is_empty()
    }

    /// Returns whether the response holds ready memory whose charge passes `test`.
    fn holds(&self, test: fn(&Charge) -> bool) -> bool {
        let holds = Vec::from_iter(self.holds.lock().iter().filter_map(Weak::upgrade));
        holds.iter().any(|hold| hold.0.is_ready.load(Relaxed) && test(&hold.0.charge))
    }

    /// Resolves if the response must be aborted. `activity` is weak, because it owns this future.
    pub(super) async fn eviction(self: Arc<Self>, activity: Weak<Activity>) {
        // HTTP/1 takes a frame of any size at once, so only the socket shows that its client reads.
        let writes = || activity.upgrade().map(|of| if of.http2.is_set() { 0 } else { of.writes() });
        let progress = || (self.polls.load(Relaxed), writes());
        loop {
            self.began.notified().await;
            let mut unread = Duration::ZERO;
            while self.is_holding() {
                let (before, was_ready) = (progress(), self.holds(|_| true));
                sleep(CHECK_INTERVAL).await;
                unread = match was_ready && progress() == before {
                    true => unread + CHECK_INTERVAL,
                    false => Duration::ZERO,
                };
                if (unread >= PATIENCE && self.holds(Charge::is_needed)) || (unread >= MAX_PAUSE && self.holds(Charge::is_scarce)) {
                    return;
                }
            }
        }
    }
}
