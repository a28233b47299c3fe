//! Detection of hung worker threads.

use std::time::Duration;

/// Checks one thread on every tick.
///
/// Time is measured in ticks, so that a process pause does not count as a hung disk.
#[derive(Debug, Default)]
pub struct Watchdog {
    /// The thread's current operation and the tick at which it was first observed.
    turn: Option<u64>,
    since: u64,
}

impl Watchdog {
    /// Returns the duration of the current operation `turn`, which is `None` if the thread is idle.
    pub fn waited(&mut self, turn: Option<u64>, now: u64, tick: Duration) -> Duration {
        if turn.is_none() || turn != self.turn {
            (self.turn, self.since) = (turn, now);
        }
        tick.saturating_mul(u32::try_from(now - self.since).unwrap_or(u32::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_current_operation_is_timed() {
        let mut dog = Watchdog::default();
        let tick = Duration::from_secs(1);
        let waits: Vec<u64> = [None, None, Some(1), Some(1), Some(1), Some(3), None, Some(5), Some(5)]
            .into_iter()
            .zip(1..)
            .map(|(turn, now)| dog.waited(turn, now, tick).as_secs())
            .collect();
        assert_eq!(waits, [0, 0, 0, 1, 2, 0, 0, 0, 1]);
    }
}
