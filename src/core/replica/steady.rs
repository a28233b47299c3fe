//! The time source for leases and cluster time (PURE). Times are milliseconds of the caller's monotonic clock.
//!
//! A process cannot distinguish a clock jump, as in a virtual machine, from its own pause. Both count as zero elapsed time, so leases,
//! idempotency records and history can expire late but never early. Steps that are plausible on a slow machine are counted.

/// Longest interval between two clock readings in a healthy process.
const LONGEST_STEP_MS: u64 = 1_000;
/// The limit in ticks, used if it is longer. Each tick reads the clock.
const LONGEST_STEP_TICKS: u64 = 3;

/// A monotonic clock that ignores jumps.
#[derive(Debug)]
pub struct SteadyClock {
    longest_step_ms: u64,
    last_ms: u64,
    passed_ms: u64,
}

impl SteadyClock {
    /// Creates a clock that starts at 0 at `now_ms`. It must be read at least once per tick.
    pub fn new(now_ms: u64, tick_ms: u64) -> SteadyClock {
        SteadyClock {
            longest_step_ms: LONGEST_STEP_MS.max(tick_ms.saturating_mul(LONGEST_STEP_TICKS)),
            last_ms: now_ms,
            passed_ms: 0,
        }
    }

    /// Returns the elapsed time at `now_ms`, excluding jumps.
    pub fn at(&mut self, now_ms: u64) -> u64 {
        let step_ms = now_ms.saturating_sub(self.last_ms);
        self.last_ms = now_ms;
        if step_ms <= self.longest_step_ms || mutant!(TrustLeaps) {
            self.passed_ms += step_ms;
        }
        self.passed_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_jumps_are_ignored() {
        let mut clock = SteadyClock::new(5_000, 100);
        assert_eq!(clock.at(5_000), 0);
        assert_eq!(clock.at(5_100), 100);
        assert_eq!(clock.at(6_100), 1_100, "this step is plausible on a slow machine");
        assert_eq!(clock.at(60_000), 1_100, "forward");
        assert_eq!(clock.at(60_100), 1_200);
        assert_eq!(clock.at(10_000), 1_200, "back");
        assert_eq!(clock.at(10_100), 1_300);
    }

    #[test]
    fn long_ticks_are_not_jumps() {
        let mut clock = SteadyClock::new(0, 5_000);
        assert_eq!(clock.at(5_000), 5_000);
        assert_eq!(clock.at(12_000), 12_000);
        assert_eq!(clock.at(112_000), 12_000);
    }
}
