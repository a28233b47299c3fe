//! Batching of readers for ReadIndex rounds.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// A ReadIndex round on which readers wait.
#[derive(Debug, Default)]
pub(super) struct Round {
    /// The read index, or 0 until the round is confirmed.
    pub(super) index: AtomicU64,
    pub(super) confirmed: Notify,
}

/// Batches all readers that wait for the next ReadIndex round into one Raft read.
#[derive(Debug, Default)]
pub(crate) struct ReadGate {
    gathering: Mutex<Gathering>,
    /// No further round will be confirmed.
    closed: AtomicBool,
    sent: Mutex<HashMap<u64, Arc<Round>>>,
}

#[derive(Debug, Default)]
struct Gathering {
    round: Arc<Round>,
    wanted: bool,
    next_token: u64,
}

impl ReadGate {
    /// Joins the next round. Returns `true` to the first reader, which must wake the replica.
    pub(super) fn join(&self) -> (Arc<Round>, bool) {
        let mut gathering = self.gathering.lock();
        let first = !std::mem::replace(&mut gathering.wanted, true);
        (gathering.round.clone(), first)
    }

    /// Whether any reader waits for the next round.
    pub(crate) fn is_wanted(&self) -> bool {
        self.gathering.lock().wanted
    }

    /// Starts a round and returns its token. Later readers join the next round (rule 16).
    pub(crate) fn start_round(&self) -> Option<u64> {
        let mut gathering = self.gathering.lock();
        if !std::mem::take(&mut gathering.wanted) {
            return None;
        }
        gathering.next_token += 1;
        let round = std::mem::take(&mut gathering.round);
        self.sent.lock().insert(gathering.next_token, round);
        Some(gathering.next_token)
    }

    /// Wakes all readers without an index and prevents further waiting.
    pub(super) fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.gathering.lock().round.confirmed.notify_waiters();
        for (_, round) in self.sent.lock().drain() {
            round.confirmed.notify_waiters();
        }
    }

    /// Must be checked after registering for the notification, because [`close`](Self::close) sets the flag before it notifies.
    pub(super) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Wakes the readers of a round that a quorum confirmed at `index`.
    pub(crate) fn confirm(&self, token: u64, index: u64) {
        if let Some(round) = self.sent.lock().remove(&token) {
            round.index.store(index, Ordering::Release);
            round.confirmed.notify_waiters();
        }
    }
}
