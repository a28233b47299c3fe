//! Measures the waits for one resource. Time passes in ticks, so a pause of the process does not count against a disk or a link.

use std::collections::VecDeque;

use super::verdict::{Impairment, Resource};

/// Number of periods that are remembered.
const WINDOW: usize = 10;
/// A resource is slow if it was slow in this many of them. A single long wait, as during a snapshot, affects fewer.
const SLOW_PERIODS: usize = 5;
/// The same for a link. Its loss also stops renewals, so the verdict must come sooner. The restart of a peer affects at most two.
const SLOW_LINK_PERIODS: usize = 3;
/// A resource is stalled if one wait lasts this many periods.
const STALLED_PERIODS: u64 = 3;

/// The units of time of the health check.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pace {
    pub(super) tick_ms: u64,
    /// An election timeout, and at least one second.
    pub(super) period_ms: u64,
}

/// The time for which an operation has been pending.
#[derive(Debug, Default)]
pub struct Wait<T = u64> {
    operation: Option<T>,
    ms: u64,
}

impl<T: PartialEq> Wait<T> {
    /// Returns the age of `operation`, `step_ms` after the last call. Its value changes with any progress, and is `None` without work.
    pub fn advance(&mut self, operation: Option<T>, step_ms: u64) -> u64 {
        if operation.is_some() && operation == self.operation {
            self.ms += step_ms;
        } else {
            self.operation = operation;
            self.ms = 0;
        }
        self.ms
    }
}

#[derive(Debug, Default)]
struct Period {
    ticks: u64,
    sum_ms: u64,
    longest_ms: u64,
    is_slow: bool,
}

/// The recent waits for a resource.
#[derive(Debug)]
pub(super) struct Meter {
    resource: Resource,
    wait_ms: u64,
    current: Period,
    /// Newest first.
    past: VecDeque<Period>,
    /// Time since the window was last free of slow periods.
    slow_ms: u64,
}

impl Meter {
    pub(super) fn new(resource: Resource) -> Meter {
        Meter {
            resource,
            wait_ms: 0,
            current: Period::default(),
            past: VecDeque::new(),
            slow_ms: 0,
        }
    }

    /// Records the age of the pending operation at one tick.
    pub(super) fn record(&mut self, wait_ms: u64, pace: Pace) {
        self.wait_ms = wait_ms;
        self.current.ticks += 1;
        self.current.sum_ms += wait_ms;
        self.current.longest_ms = self.current.longest_ms.max(wait_ms);
        if self.current.ticks * pace.tick_ms < pace.period_ms {
            return;
        }
        // A link between regions is healthy at a latency at which a disk is not.
        let divisor = if self.resource == Resource::Network { 6 } else { 16 };
        self.current.is_slow = self.current.sum_ms / self.current.ticks >= pace.period_ms / divisor;
        self.past.push_front(std::mem::take(&mut self.current));
        self.past.truncate(WINDOW);
        self.slow_ms = if self.slow_periods() == 0 {
            0
        } else {
            self.slow_ms + pace.period_ms
        };
    }

    fn slow_periods(&self) -> usize {
        self.past.iter().filter(|period| period.is_slow).count()
    }

    /// Returns the longest wait in the current period and in `periods` earlier ones.
    pub(super) fn longest_ms(&self, periods: usize) -> u64 {
        let earlier = self.past.iter().take(periods).map(|period| period.longest_ms);
        earlier.fold(self.current.longest_ms, u64::max)
    }

    pub(super) fn impairment(&self, member: u64, pace: Pace) -> Option<Impairment> {
        let stalled = self.wait_ms >= STALLED_PERIODS * pace.period_ms;
        let needed = if self.resource == Resource::Network {
            SLOW_LINK_PERIODS
        } else {
            SLOW_PERIODS
        };
        if !stalled && self.slow_periods() < needed {
            return None;
        }
        let duration_ms = if stalled { self.wait_ms } else { self.slow_ms };
        Some(Impairment {
            member,
            resource: self.resource,
            stalled,
            seconds: duration_ms / 1000,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACE: Pace = Pace {
        tick_ms: 50,
        period_ms: 1000,
    };

    /// Returns `stalled` and `seconds` after `seconds` of consecutive operations.
    fn after(meter: &mut Meter, seconds: u64, operation_ms: u64) -> Option<(bool, u64)> {
        let mut wait = Wait::default();
        for now_ms in (0..=seconds * 1000).step_by(50) {
            meter.record(wait.advance(Some(now_ms / operation_ms), 50), PACE);
        }
        meter.impairment(1, PACE).map(|found| (found.stalled, found.seconds))
    }

    #[test]
    fn only_lasting_waits_are_an_impairment() {
        let disk = &mut Meter::new(Resource::Disk);
        assert_eq!(after(disk, 20, 100), None);
        assert_eq!(after(disk, 2, u64::MAX), None);
        assert_eq!(after(disk, 20, 1), None);
        assert_eq!(after(disk, 7, 300), Some((false, 7)));
        assert_eq!(after(disk, 8, 1), None);
        assert_eq!(after(disk, 3, u64::MAX), Some((true, 3)));
    }

    #[test]
    fn a_link_between_continents_is_healthy() {
        assert_eq!(after(&mut Meter::new(Resource::Network), 60, 300), None);
    }

    #[test]
    fn an_idle_resource_does_not_wait() {
        let mut wait = Wait::default();
        assert_eq!(
            [None, None, Some(1), Some(1), Some(2)].map(|now| wait.advance(now, 50)),
            [0, 0, 0, 50, 0]
        );
    }
}
