//! Progress reporting from a worker thread to the watchdog.

use std::sync::atomic::{AtomicU64, Ordering};

/// Counter that advances with each operation of a thread. It is odd while the thread is busy.
#[derive(Debug, Default)]
pub(crate) struct ProgressCounter(AtomicU64);

impl ProgressCounter {
    /// Marks the start of an operation. Called only by the worker thread.
    pub(crate) fn begin(&self) {
        self.0.store((self.0.load(Ordering::Relaxed) + 1) | 1, Ordering::Relaxed);
    }

    /// Marks the thread as idle. Called only by the worker thread.
    pub(crate) fn end(&self) {
        self.0.store((self.0.load(Ordering::Relaxed) | 1) + 1, Ordering::Relaxed);
    }

    /// Returns a unique number for the current operation, or `None` if the thread is idle.
    pub(crate) fn current(&self) -> Option<u64> {
        let turns = self.0.load(Ordering::Relaxed);
        (turns % 2 == 1).then_some(turns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_operation_has_a_unique_number_and_idle_has_none() {
        let turns = ProgressCounter::default();
        let mut seen = Vec::new();
        for _ in 0..3 {
            assert_eq!(turns.current(), None);
            turns.begin();
            seen.push(turns.current());
            turns.begin();
            seen.push(turns.current());
            turns.end();
            turns.end();
        }
        let numbers: std::collections::BTreeSet<u64> = seen.iter().copied().flatten().collect();
        assert_eq!(numbers.len(), seen.len(), "{seen:?}");
    }
}
