//! The scheduling priority of password hashes.
//!
//! A flood of guesses must not take the processor from Raft, so it runs at low priority. But on a busy machine, a thread of low priority
//! can need longer for one hash than a request may wait. Therefore a small allowance of hashes keeps the priority of the member.

use std::time::{Duration, Instant};

use metcd_storage::linux;

/// The number of hashes that keep their priority after a quiet period: about one second of processor time.
const BURST: u32 = 32;
/// The allowance grows by one hash in this time. A flood gets about 6 % of one core at the priority of the member.
const INTERVAL: Duration = Duration::from_millis(500);
/// The increase of the nice value for the other hashes.
const NICE: i32 = 10;

/// Limits the rate of hashes at the priority of the member.
pub(super) struct Allowance {
    /// The time at which the allowance is complete again.
    complete_at: Instant,
}

impl Allowance {
    pub(super) fn new(now: Instant) -> Allowance {
        Allowance { complete_at: now }
    }

    /// Runs `hash` and waits for it. If the allowance is spent and no thread can start, drops `hash`.
    pub(super) fn run(&mut self, now: Instant, hash: impl FnOnce() + Send) {
        let complete_at = self.complete_at.max(now) + INTERVAL;
        if complete_at <= now + INTERVAL * BURST {
            self.complete_at = complete_at;
            hash();
        } else {
            run_at_low_priority(hash);
        }
    }
}

/// Uses a new thread, because a thread without privileges cannot raise its priority again.
fn run_at_low_priority(hash: impl FnOnce() + Send) {
    std::thread::scope(|scope| {
        let started = std::thread::Builder::new().name("passwords".into()).spawn_scoped(scope, || {
            linux::lower_thread_priority(NICE);
            hash();
        });
        if let Err(cause) = started {
            tracing::error!(%cause, "failed to start a password hashing thread, a request is rejected");
        }
    });
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    /// Runs `count` hashes at one instant, and returns how many of them ran on the calling thread.
    fn favored(allowance: &mut Allowance, now: Instant, count: u32) -> u32 {
        let current = || (std::thread::current().id(), rustix::process::getpriority_process(None).unwrap());
        let own @ (_, own_nice) = current();
        let mut favored = 0;
        for _ in 0..count {
            let mut seen = None;
            allowance.run(now, || seen = Some(current()));
            match seen.expect("each hash runs") {
                seen if seen == own => favored += 1,
                (_, nice) => assert_eq!(nice, (own_nice + NICE).min(19)),
            }
        }
        assert_eq!(current(), own);
        favored
    }

    #[test]
    fn only_hashes_above_the_allowance_have_low_priority() {
        let start = Instant::now();
        let allowance = &mut Allowance::new(start);
        assert_eq!(favored(allowance, start, 100), BURST);
        // Hashes of low priority do not delay the next allowance.
        for step in 1..=10 {
            assert_eq!(favored(allowance, start + INTERVAL * step, 5), 1);
        }
        assert_eq!(favored(allowance, start + Duration::from_secs(3600), 100), BURST);
    }
}
