//! The bandwidth limit. It applies to whole objects, so it bounds the average rate and not the rate within one object.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Spaces transfers in the order of their arrival.
pub(super) struct Throttle {
    /// 0 is no limit.
    pub(super) bytes_per_second: u64,
    free_at: Mutex<Instant>,
}

impl Throttle {
    pub(super) fn new(bytes_per_second: u64) -> Throttle {
        let free_at = Mutex::new(Instant::now());
        Throttle { bytes_per_second, free_at }
    }

    /// Accounts for a transfer at `now`, and returns the wait before it.
    pub(super) fn reserve(&self, bytes: u64, now: Instant) -> Duration {
        if self.bytes_per_second == 0 {
            return Duration::ZERO;
        }
        let mut free_at = self.free_at.lock();
        let start = now.max(*free_at);
        *free_at = start + Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        start - now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfers_wait_for_earlier_transfers_and_idle_time_is_not_saved() {
        let (throttle, second) = (Throttle::new(1000), Duration::from_secs(1));
        let now = Instant::now();
        assert_eq!(
            [2000, 500, 1].map(|bytes| throttle.reserve(bytes, now)),
            [Duration::ZERO, 2 * second, second * 5 / 2]
        );
        let later = now + 100 * second;
        assert_eq!([3000, 1].map(|bytes| throttle.reserve(bytes, later)), [Duration::ZERO, 3 * second]);
        assert_eq!(Throttle::new(0).reserve(u64::MAX, now), Duration::ZERO);
    }
}
