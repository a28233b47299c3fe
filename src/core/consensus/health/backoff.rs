//! Limits the rate of resignations in the whole cluster, because a fault that all members share follows the leadership.
//!
//! Each member counts the impaired leaders that it has seen go, so a successor knows that the last change was recent.

use crate::consensus::Term;

/// The first interval. It doubles while the successors are impaired too.
const FIRST_INTERVAL_MS: u64 = 60_000;
const MAX_INTERVAL_MS: u64 = 3_600_000;

#[derive(Debug, Default)]
pub(super) struct Backoff {
    /// The current term, if its leader was impaired at the last contact.
    impaired_term: Option<Term>,
    /// Last time at which a leader was impaired.
    impaired_at_ms: u64,
    changed_at_ms: u64,
    interval_ms: u64,
}

impl Backoff {
    /// Records the state of the leader of `term`.
    pub(super) fn note_leader(&mut self, term: Term, is_impaired: bool, now_ms: u64) {
        if self.impaired_term.is_some_and(|earlier| earlier != term) {
            self.changed_at_ms = now_ms;
            self.interval_ms = (2 * self.interval_ms).clamp(FIRST_INTERVAL_MS, MAX_INTERVAL_MS);
        }
        self.impaired_term = is_impaired.then_some(term);
        if is_impaired {
            self.impaired_at_ms = now_ms;
        } else if now_ms >= self.impaired_at_ms.max(self.changed_at_ms) + FIRST_INTERVAL_MS {
            // The fault is over. It must not delay the cure of an unrelated one.
            self.interval_ms = 0;
        }
    }

    pub(super) fn has_passed(&self, now_ms: u64) -> bool {
        now_ms >= self.changed_at_ms + self.interval_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_doubles_until_a_leader_stays_healthy() {
        let (mut backoff, mut now_ms) = (Backoff::default(), 5_000);
        backoff.note_leader(1, true, now_ms);
        assert!(backoff.has_passed(now_ms));
        for (term, seconds) in (2..).zip([60, 120, 240, 480, 960, 1920, 3600, 3600]) {
            backoff.note_leader(term, false, now_ms);
            now_ms += seconds * 1_000;
            backoff.note_leader(term, true, now_ms - 1);
            assert!(!backoff.has_passed(now_ms - 1) && backoff.has_passed(now_ms), "{term}");
        }
        backoff.note_leader(20, false, now_ms);
        backoff.note_leader(20, false, now_ms + 60_000);
        assert!(backoff.has_passed(now_ms + 60_000));
    }
}
