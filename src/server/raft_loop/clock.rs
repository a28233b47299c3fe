//! Monotonic time without jumps, for leases and cluster time.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use metcd_core::replica::SteadyClock;
use parking_lot::Mutex;

/// See [`SteadyClock`].
#[derive(Debug)]
pub(crate) struct Clock {
    started: Instant,
    /// The underlying clock is read while this lock is held.
    steady: Mutex<SteadyClock>,
    /// Total duration of the ignored jumps.
    skipped_ms: AtomicU64,
}

impl Clock {
    pub(crate) fn new(tick: Duration) -> Clock {
        Clock {
            started: Instant::now(),
            steady: Mutex::new(SteadyClock::new(0, tick.as_millis() as u64)),
            skipped_ms: AtomicU64::new(0),
        }
    }

    /// Returns the elapsed milliseconds, excluding clock jumps and process pauses.
    pub(crate) fn now_ms(&self) -> u64 {
        let mut steady = self.steady.lock();
        let shown_ms = self.started.elapsed().as_millis() as u64;
        let passed_ms = steady.at(shown_ms);
        let skipped_ms = shown_ms.saturating_sub(passed_ms);
        let before_ms = self.skipped_ms.swap(skipped_ms, Ordering::Relaxed);
        drop(steady);
        if skipped_ms > before_ms {
            tracing::warn!(
                ms = skipped_ms - before_ms,
                "process was paused or its clock jumped, leases and idempotency records expire later if this member is the leader"
            );
        }
        passed_ms
    }

    /// Converts a value of [`Self::now_ms`] to an `Instant`, for metrics.
    pub(crate) fn moment_of(&self, now_ms: u64) -> Instant {
        self.started + Duration::from_millis(now_ms.saturating_add(self.skipped_ms.load(Ordering::Relaxed)))
    }
}
