//! Limits on how fast an HTTP/2 connection is read.
//!
//! `h2` reads until the socket is empty before any request runs. After a pause, the backlog of a normal client therefore exceeds its
//! flood limits. These limits replace them: a connection is read in rounds, and its requests run between the rounds.

use std::{
    io,
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    time::Duration,
};

use tokio::time::Instant;

use super::limits::MAX_CALLS;

const FRAMES_PER_ROUND: u32 = 512;
/// Frames that are read while the client does not read. Each can queue a reply such as RST_STREAM, so this bounds the send queue.
const MAX_FRAMES_WHILE_STALLED: u32 = 20_000;
const RESET_WINDOW: Duration = Duration::from_secs(5);

/// Counts the frames of the current round. Only the connection's task uses it.
#[derive(Default)]
pub(super) struct ReadBudget {
    in_round: AtomicU32,
    while_stalled: AtomicU32,
}

impl ReadBudget {
    pub(super) fn spend(&self, frames: u32) {
        self.in_round.store(self.in_round.load(Relaxed) + frames, Relaxed);
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.in_round.load(Relaxed) >= FRAMES_PER_ROUND || self.while_stalled.load(Relaxed) >= MAX_FRAMES_WHILE_STALLED
    }

    /// Ends a poll of the connection. Returns true if reading was suspended and can continue, so that the task must wake itself.
    pub(super) fn end_round(&self, is_write_stalled: bool) -> bool {
        let was_exhausted = self.is_exhausted();
        let total = self.while_stalled.load(Relaxed) + self.in_round.load(Relaxed);
        self.while_stalled.store(if is_write_stalled { total } else { 0 }, Relaxed);
        self.in_round.store(0, Relaxed);
        was_exhausted && !self.is_exhausted()
    }
}

/// Rate limit against rapid reset (CVE-2023-44487). On average, a client may cancel all its calls once per second.
/// The streams for watches raise the limit only so far that the client can cancel all of them at once.
pub(super) struct ResetLimit {
    max: u64,
    count: u64,
    since: Instant,
}

impl ResetLimit {
    pub(super) fn new(max_streams: u32) -> ResetLimit {
        ResetLimit {
            max: (u64::from(max_streams.min(MAX_CALLS)) * RESET_WINDOW.as_secs()).max(max_streams.into()),
            count: 0,
            since: Instant::now(),
        }
    }

    /// Fails if the connection must be closed.
    pub(super) fn record(&mut self, resets: u32) -> io::Result<()> {
        if resets > 0 && self.since.elapsed() > RESET_WINDOW {
            (self.count, self.since) = (0, Instant::now());
        }
        self.count += u64::from(resets);
        if self.count > self.max {
            return Err(io::Error::other("the client canceled too many HTTP/2 requests"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_for_watches_do_not_multiply_the_resets() {
        for (streams, resets) in [(100, 500), (10_000, 50_000), (20_000, 50_000), (110_000, 110_000)] {
            let mut limit = ResetLimit::new(streams);
            assert!(limit.record(resets).is_ok() && ResetLimit::new(streams).record(resets + 1).is_err());
        }
    }

    #[test]
    fn reading_stops_until_the_client_reads() {
        let budget = ReadBudget::default();
        for _ in 0..MAX_FRAMES_WHILE_STALLED / FRAMES_PER_ROUND {
            budget.spend(FRAMES_PER_ROUND);
            assert!(budget.is_exhausted() && budget.end_round(true));
        }
        budget.spend(FRAMES_PER_ROUND);
        assert!(!budget.end_round(true) && budget.is_exhausted());
        assert!(budget.end_round(false) && !budget.is_exhausted());
        assert!(!budget.end_round(false), "an idle connection must not wake itself");
    }
}
