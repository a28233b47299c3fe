//! The rule for requests that hold many keys at once: large requests take turns, and one fails only if it alone exceeds the free memory.
//!
//! The holder of the turn waits for no client, thread or response budget. A request that waits for the turn holds none of its keys.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};

/// A request up to this fraction of the free memory needs no turn. If more threads can read, each gets a smaller fraction.
const SMALL_FRACTION: u64 = 16;
/// Locks and elections need reads up to this size, which never wait or fail. A list with the limit 1 keeps up to 3,000 keys.
pub const SMALL_READ_BYTES: u64 = 2 << 20;
/// The unit in which small commands share the free memory. Any number of them can arrive, so together they get only a quarter.
const PARTS: u64 = 1 << 18;
/// The memory of a deleted key during apply. Five copies of the key come in addition.
pub const DELETED_KEY_BYTES: u64 = 700;
/// The part that stays until the compaction.
pub const TOMBSTONE_BYTES: u64 = 100;
/// Locks and leases need deletions up to this size, so these never wait, and are rejected last.
pub const SMALL_DELETION_BYTES: u64 = 32 * DELETED_KEY_BYTES;

/// Estimates the memory of a deletion, which needs all its keys at once.
pub fn deletion_bytes(keys: u64, mean_length: u64) -> u64 {
    keys * (DELETED_KEY_BYTES + 5 * mean_length)
}

pub struct Turns {
    /// The result of the last measurement, or `u64::MAX` if this member rejects nothing.
    pub free_bytes: Arc<AtomicU64>,
    turn: Arc<Semaphore>,
    /// Reads queue here first, so that at most two of them precede a deletion.
    next_read: Mutex<()>,
    small_commands: Arc<Semaphore>,
}

impl Default for Turns {
    fn default() -> Turns {
        Turns {
            free_bytes: Arc::new(AtomicU64::new(u64::MAX)),
            turn: Arc::new(Semaphore::new(1)),
            next_read: Mutex::new(()),
            small_commands: Arc::new(Semaphore::new(PARTS as usize / 4)),
        }
    }
}

impl Turns {
    /// Returns the memory of a read with the turn, or of each of `threads` reads without it. Their sum fits into the free memory,
    /// unless that has less than [`SMALL_READ_BYTES`] for each thread.
    pub fn read_bytes(&self, has_turn: bool, threads: usize) -> u64 {
        let fraction = if has_turn { 1 } else { SMALL_FRACTION.max(threads as u64) };
        (self.free_bytes.load(Ordering::Relaxed) / fraction).max(SMALL_READ_BYTES)
    }

    /// Returns `None` if a command needs the turn, or must wait for other small commands.
    pub fn try_small_command(&self, bytes: u64, free_bytes: u64) -> Option<OwnedSemaphorePermit> {
        self.small_commands
            .clone()
            .try_acquire_many_owned(parts_if_small(bytes, free_bytes)?)
            .ok()
    }

    /// A small command waits only for other small commands.
    pub async fn wait_as_command(&self, bytes: u64, free_bytes: u64, is_read: bool) -> Option<OwnedSemaphorePermit> {
        match parts_if_small(bytes, free_bytes) {
            Some(parts) => self.small_commands.clone().acquire_many_owned(parts).await.ok(),
            None => self.wait(is_read).await,
        }
    }

    /// Returns whether a permit of [`wait_as_command`](Self::wait_as_command) still suffices. Small changes cause no second wait.
    pub fn covers(&self, permit: &OwnedSemaphorePermit, bytes: u64, free_bytes: u64) -> bool {
        let is_turn = Arc::ptr_eq(permit.semaphore(), &self.turn);
        is_turn || parts_if_small(bytes, free_bytes).is_some_and(|parts| parts as usize <= 2 * permit.num_permits())
    }

    pub async fn wait(&self, is_read: bool) -> Option<OwnedSemaphorePermit> {
        let _first = if is_read { Some(self.next_read.lock().await) } else { None };
        self.turn.clone().acquire_owned().await.ok()
    }

    pub fn is_taken(&self) -> bool {
        self.turn.available_permits() == 0
    }
}

fn parts_if_small(bytes: u64, free_bytes: u64) -> Option<u32> {
    if bytes >= free_bytes / SMALL_FRACTION {
        return None;
    }
    Some((bytes * PARTS).div_ceil(free_bytes) as u32)
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn poll_once<T>(future: impl Future<Output = T>) -> Option<T> {
        match std::pin::pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(value) => Some(value),
            Poll::Pending => None,
        }
    }

    #[test]
    fn deletion_waits_for_two_reads_at_most_and_starves_none() {
        let turns = Turns::default();
        let mut turn = poll_once(turns.wait(true)).unwrap();
        let kinds = [true, true, true, false, false];
        let mut waiting = Vec::from_iter(kinds.into_iter().enumerate().map(|(n, is_read)| (n, Box::pin(turns.wait(is_read)))));
        assert!(waiting.iter_mut().all(|(_, wait)| poll_once(wait).is_none()));
        for expected in [0, 3, 4, 1, 2] {
            drop(turn.take());
            waiting.retain_mut(|(n, wait)| {
                let Some(permit) = poll_once(wait) else { return true };
                assert_eq!(*n, expected);
                turn = permit;
                false
            });
            assert!(turn.is_some());
        }
    }

    #[test]
    fn cancelled_wait_blocks_no_request() {
        let turns = Turns::default();
        let turn = poll_once(turns.wait(false)).unwrap();
        assert!(poll_once(turns.wait(true)).is_none() && turns.is_taken());
        drop(turn);
        assert!(!turns.is_taken());
        assert!(poll_once(turns.wait(true)).is_some());
    }

    #[test]
    fn small_commands_are_concurrent_until_their_sum_is_large() {
        let (turns, free_bytes) = (Turns::default(), 1 << 30);
        let _turn = poll_once(turns.wait(true)).unwrap();
        assert!(turns.try_small_command(free_bytes / 16, free_bytes).is_none());
        assert!(turns.try_small_command(1, 0).is_none());
        let admitted = Vec::from_iter(std::iter::from_fn(|| turns.try_small_command(1 << 20, free_bytes)));
        assert_eq!(admitted.len(), 256);
        let mut next = Box::pin(turns.wait_as_command(1 << 20, free_bytes, false));
        assert!(poll_once(&mut next).is_none());
        drop(admitted);
        assert!(poll_once(next).flatten().is_some(), "it needs no turn");
        assert!(poll_once(turns.wait_as_command(free_bytes / 16, free_bytes, false)).is_none());
    }

    #[test]
    fn share_of_a_small_command_does_not_cover_its_growth() {
        let (turns, free_bytes) = (Turns::default(), 1 << 30);
        let share = turns.try_small_command(1 << 20, free_bytes).unwrap();
        assert!(turns.covers(&share, 1 << 20, free_bytes / 4 * 3));
        assert!(!turns.covers(&share, 1 << 20, free_bytes / 3) && !turns.covers(&share, 3 << 20, free_bytes));
        let turn = poll_once(turns.wait(false)).flatten().unwrap();
        assert!(turns.covers(&turn, free_bytes, free_bytes));
    }
}
