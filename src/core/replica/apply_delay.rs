//! Measures how long apply delays requests, so that this delay does not count against leases (PURE).
//!
//! A renewal can wait for apply before it reaches the leader, for example for its permission check. A lease that becomes due during such a
//! wait therefore expires only after the wait has ended and the same time has passed again. Under a constant overload, leases expire late
//! by twice the delay of apply.

use std::collections::VecDeque;

use crate::consensus::LogIndex;

/// Entries that are queued within this time are measured together.
const RESOLUTION_MS: u64 = 10;

/// Entries that were queued for apply at about the same time.
#[derive(Debug)]
struct Queued {
    last_index: LogIndex,
    since_ms: u64,
}

/// A completed wait.
#[derive(Debug)]
struct Delay {
    since_ms: u64,
    counts_until_ms: u64,
}

/// The recent delays of apply, oldest first. Each queue has at most one element per [`RESOLUTION_MS`] of the delay.
#[derive(Debug, Default)]
pub(super) struct ApplyDelay {
    queued: VecDeque<Queued>,
    completed: VecDeque<Delay>,
}

impl ApplyDelay {
    pub(super) fn note_queued(&mut self, last_index: LogIndex, now_ms: u64) {
        match self.queued.back_mut() {
            Some(last) if now_ms < last.since_ms + RESOLUTION_MS => last.last_index = last_index,
            Some(_) | None => self.queued.push_back(Queued {
                last_index,
                since_ms: now_ms,
            }),
        }
    }

    pub(super) fn note_applied(&mut self, index: LogIndex, now_ms: u64) {
        while let Some(&Queued { last_index, since_ms }) = self.queued.front()
            && last_index <= index
        {
            self.queued.pop_front();
            let waited_ms = now_ms - since_ms;
            if waited_ms >= RESOLUTION_MS {
                let counts_until_ms = now_ms + waited_ms;
                self.completed.push_back(Delay { since_ms, counts_until_ms });
            }
        }
    }

    /// Returns the time up to which all renewals have had the opportunity to arrive.
    pub(super) fn settled_ms(&mut self, now_ms: u64) -> u64 {
        while self.completed.front().is_some_and(|delay| delay.counts_until_ms <= now_ms) {
            self.completed.pop_front();
        }
        let completed = self.completed.front().map(|delay| delay.since_ms);
        completed.or(self.queued.front().map(|queued| queued.since_ms)).unwrap_or(now_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_command_counts_until_its_duration_has_passed_again() {
        let mut delay = ApplyDelay::default();
        delay.note_queued(7, 1_000);
        delay.note_applied(7, 1_002);
        assert_eq!(delay.settled_ms(1_003), 1_003, "a fast command");
        delay.note_queued(8, 2_000);
        assert_eq!(delay.settled_ms(4_000), 2_000);
        delay.note_applied(8, 5_000);
        assert_eq!(delay.settled_ms(7_999), 2_000);
        assert_eq!(delay.settled_ms(8_000), 8_000);
    }

    #[test]
    fn leases_expire_under_a_constant_overload() {
        let mut delay = ApplyDelay::default();
        for index in 1..100 {
            delay.note_queued(index, index * 100);
            delay.note_applied(index.saturating_sub(5), index * 100);
            assert!(delay.settled_ms(index * 100) + 1_000 >= index * 100);
        }
    }
}
