//! The bandwidth limit. It applies to whole objects, so it bounds the average rate and not the rate within one object.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The transfers that a transfer waits for. All transfers delay later bulk transfers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lane {
    /// Small records, and the last changes of a shutdown, wait for none.
    Immediate,
    /// Changes wait only for earlier changes.
    Changes,
    /// Full backups and verifications wait for all.
    Bulk,
}

/// Spaces the transfers of each lane in the order of their arrival.
pub(super) struct Throttle {
    /// 0 is no limit.
    pub(super) bytes_per_second: u64,
    /// The end of the reserved time for changes, and for all transfers.
    free_at: Mutex<(Instant, Instant)>,
}

impl Throttle {
    pub(super) fn new(bytes_per_second: u64) -> Throttle {
        let free_at = Mutex::new((Instant::now(), Instant::now()));
        Throttle { bytes_per_second, free_at }
    }

    /// Accounts for a transfer at `now`, and returns the wait before it.
    pub(super) fn reserve(&self, lane: Lane, bytes: u64, now: Instant) -> Duration {
        if self.bytes_per_second == 0 {
            return Duration::ZERO;
        }
        let duration = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        let (changes, all) = &mut *self.free_at.lock();
        let book = |free_at: &mut Instant| {
            let start = now.max(*free_at);
            *free_at = start + duration;
            start - now
        };
        let bulk_wait = book(all);
        match lane {
            Lane::Immediate => Duration::ZERO,
            Lane::Changes => book(changes),
            Lane::Bulk => bulk_wait,
        }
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
            [2000, 500, 1].map(|bytes| throttle.reserve(Lane::Bulk, bytes, now)),
            [Duration::ZERO, 2 * second, second * 5 / 2]
        );
        let later = now + 100 * second;
        assert_eq!(
            [3000, 1].map(|bytes| throttle.reserve(Lane::Bulk, bytes, later)),
            [Duration::ZERO, 3 * second]
        );
        assert_eq!(Throttle::new(0).reserve(Lane::Bulk, u64::MAX, now), Duration::ZERO);
    }

    #[test]
    fn changes_overtake_a_full_backup_and_delay_it() {
        let throttle = Throttle::new(1000);
        let now = Instant::now();
        let lanes = [Lane::Bulk, Lane::Bulk, Lane::Changes, Lane::Changes, Lane::Immediate, Lane::Bulk];
        assert_eq!(lanes.map(|lane| throttle.reserve(lane, 1000, now).as_secs()), [0, 1, 0, 1, 0, 5]);
    }
}
