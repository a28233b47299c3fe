//! The age of the local state: an upper bound of the time since a write was acknowledged that this member has not applied.
//!
//! The member periodically runs a read barrier. After the barrier, its state contains each write that was acknowledged before the barrier
//! started. The time of the last heartbeat would be no such bound: a heartbeat can wait in a buffer, come from a deposed leader, or pass
//! while appends fail. The barrier needs neither synchronized clocks nor a leader of this release.
//!
//! A member is *caught up* while its barriers are fast enough for a readiness probe. The age cannot show that, because it reaches twice
//! the duration of a barrier.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metcd_core::consensus::Role;
use tokio::time::{Instant, sleep_until};

use super::NodeShared;

/// Interval between two barriers of a voter. Each barrier causes a round of heartbeats.
const VOTER_INTERVAL: Duration = Duration::from_secs(1);
/// Keeps the age of a remote learner below one second.
const LEARNER_INTERVAL: Duration = Duration::from_millis(500);
const NEVER: u64 = u64::MAX;

/// The start of the last completed barrier. It uses the plain monotonic clock, because a pause of the process ages the data.
pub(super) struct DataAge {
    epoch: Instant,
    /// Milliseconds after `epoch`, rounded down, or [`NEVER`].
    confirmed_ms: AtomicU64,
    /// The time by which the next barrier must be complete, in milliseconds after `epoch`.
    caught_up_until_ms: AtomicU64,
}

impl Default for DataAge {
    fn default() -> DataAge {
        DataAge {
            epoch: Instant::now(),
            confirmed_ms: AtomicU64::new(NEVER),
            caught_up_until_ms: AtomicU64::new(0),
        }
    }
}

impl DataAge {
    fn now_ms(&self) -> u64 {
        self.epoch.elapsed().as_millis() as u64
    }
}

impl NodeShared {
    /// Returns the age, rounded up to milliseconds. It is unknown until the member has caught up once after its start, and on a witness.
    pub(crate) fn data_age(&self) -> Option<Duration> {
        let confirmed_ms = self.data_age.confirmed_ms.load(Ordering::Acquire);
        (confirmed_ms != NEVER).then(|| Duration::from_millis(self.data_age.now_ms().saturating_sub(confirmed_ms) + 1))
    }

    /// Returns whether the latest barrier was complete within its time limit, and the next one is not overdue. Always `false` on a witness.
    pub(crate) fn is_caught_up(&self) -> bool {
        self.data_age.now_ms() < self.data_age.caught_up_until_ms.load(Ordering::Relaxed)
    }

    /// Records whether a barrier was complete within `limit`.
    pub(crate) fn note_barrier(&self, is_in_time: bool, limit: Duration) {
        let next_ms = self.data_age.now_ms() + (VOTER_INTERVAL + limit).as_millis() as u64;
        let until_ms = if is_in_time { next_ms } else { 0 };
        self.data_age.caught_up_until_ms.store(until_ms, Ordering::Relaxed);
    }

    /// Measures the age in the background until the member stops. `limit` is the time that a readiness probe gives its barrier.
    pub(crate) fn track_data_age(self: Arc<Self>, limit: Duration) {
        tokio::spawn(async move {
            tokio::select! {
                () = self.life.given_up() => {}
                () = self.repeat_barriers(limit) => {}
            }
        });
    }

    async fn repeat_barriers(&self, limit: Duration) {
        loop {
            let (started, started_ms) = (Instant::now(), self.data_age.now_ms());
            // With a deadline, a member that lags by more than the timeout would never complete a barrier.
            if self.barrier().await.is_ok() {
                self.data_age.confirmed_ms.store(started_ms, Ordering::Release);
                // A late barrier can end together with that of a probe, whose result is newer.
                if started.elapsed() <= limit {
                    self.note_barrier(true, limit);
                }
            }
            let is_learner = self.published().view.role == Role::Learner;
            sleep_until(started + if is_learner { LEARNER_INTERVAL } else { VOTER_INTERVAL }).await;
        }
    }
}
