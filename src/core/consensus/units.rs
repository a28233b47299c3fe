//! Names for the numbers of the consensus layer.

use std::ops::{Add, AddAssign, Sub};

/// A term of Raft.
pub(crate) type Term = u64;

/// The position of an entry in the log.
pub(crate) type LogIndex = u64;

/// A point in time, counted in ticks since the start of the process. A duration is a `u64` whose name ends in `ticks`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tick(pub(crate) u64);

impl Add<u64> for Tick {
    type Output = Tick;

    fn add(self, ticks: u64) -> Tick {
        Tick(self.0 + ticks)
    }
}

impl AddAssign<u64> for Tick {
    fn add_assign(&mut self, ticks: u64) {
        self.0 += ticks;
    }
}

impl Sub for Tick {
    type Output = u64;

    fn sub(self, earlier: Tick) -> u64 {
        self.0 - earlier.0
    }
}

/// The number of a Ready of raft-rs, and of its batch for the WAL. Each Ready has a higher number than the previous one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ReadyNumber(pub(super) u64);
