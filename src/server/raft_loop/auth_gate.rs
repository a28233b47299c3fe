//! Delays requests while the authentication state of this member may be outdated (rule 31).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use metcd_core::replica::AuthBarrier;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::{NodeShared, Unavailable};

/// The time for which a request that needs no quorum waits for a leader.
const LEADERLESS_WAIT: Duration = Duration::from_secs(1);
/// A restarted member stops waiting after this number of election timeouts if it has no leader.
const ELECTIONS_TO_FIND_LEADER: u32 = 2;
/// After this number of election timeouts, a member that is still catching up serves its status and metrics.
const ELECTIONS_TO_CATCH_UP: u32 = 10;
const CATCHING_UP: &str = "this member has restarted and is catching up with the leader";

#[derive(Default)]
pub(super) struct AuthGate {
    barrier: Mutex<AuthBarrier>,
    /// A copy of the barrier's index, which each request reads without a lock.
    index: AtomicU64,
    is_catching_up: AtomicBool,
    caught_up: Notify,
    /// Set if the catch-up continues after the delay of requests has ended.
    is_lagging: AtomicBool,
}

impl AuthGate {
    fn end_delay(&self, is_lagging: bool) {
        self.is_lagging.store(is_lagging, Ordering::Release);
        self.is_catching_up.store(false, Ordering::Release);
        self.caught_up.notify_waiters();
    }

    pub(super) fn set_barrier(&self, barrier: AuthBarrier) {
        *self.barrier.lock() = barrier;
        self.index.store(barrier.index, Ordering::Release);
    }
}

impl NodeShared {
    /// Returns whether a request can skip [`wait_for_auth_state`](Self::wait_for_auth_state).
    pub(crate) fn is_auth_state_current(&self) -> bool {
        let gate = &self.auth_gate;
        !gate.is_catching_up.load(Ordering::Acquire) && gate.index.load(Ordering::Acquire) <= self.applied_index()
    }

    /// Waits until the state contains each authentication change that this member can know of.
    pub(crate) async fn wait_for_auth_state(&self, deadline: Instant, needs_quorum: bool) -> Result<(), Unavailable> {
        self.pass_auth_barrier(deadline, needs_quorum).await?;
        let caught_up = self.auth_gate.caught_up.notified();
        if !self.auth_gate.is_catching_up.load(Ordering::Acquire) {
            return Ok(());
        }
        match timeout_at(deadline, caught_up).await {
            Ok(()) => self.pass_auth_barrier(deadline, needs_quorum).await,
            Err(_) if self.leader().is_none() => Err(Unavailable::NoLeader),
            Err(_) => Err(Unavailable::NotReady(CATCHING_UP.into())),
        }
    }

    async fn pass_auth_barrier(&self, deadline: Instant, needs_quorum: bool) -> Result<(), Unavailable> {
        let (barrier, arrived) = (*self.auth_gate.barrier.lock(), Instant::now());
        while !barrier.is_passed(&self.reader) {
            if !self.life.can_commit() {
                return Err(Unavailable::ShuttingDown);
            }
            let now = Instant::now();
            if now >= deadline || (!needs_quorum && now >= arrived + LEADERLESS_WAIT && !self.is_led()) {
                let reason = "the Raft log of this member contains an authentication change that is not confirmed yet; retry on another \
                              member, or restore the quorum";
                return Err(Unavailable::NotReady(reason.into()));
            }
            // If the change is overwritten, the applied index may stay below the barrier.
            let _ = timeout_at(deadline.min(now + self.tick), self.reader.wait_applied(barrier.index)).await;
        }
        Ok(())
    }

    /// Returns whether a restarted member still applies the entries that it has missed.
    pub(super) fn is_catching_up_after_restart(&self) -> bool {
        self.auth_gate.is_catching_up.load(Ordering::Acquire) || self.auth_gate.is_lagging.load(Ordering::Acquire)
    }

    /// Fails while a restarted member knows that it lacks committed entries.
    pub(crate) fn ensure_caught_up(&self) -> Result<(), Unavailable> {
        if self.auth_gate.is_lagging.load(Ordering::Acquire) {
            return Err(Unavailable::NotReady(CATCHING_UP.into()));
        }
        Ok(())
    }

    /// Delays requests until this member has applied the entries that were committed while it was stopped.
    ///
    /// Without a leader the delay ends, because status, metrics and serializable reads must be available after a quorum loss.
    pub(crate) fn catch_up_after_restart(self: Arc<Self>, election_timeout: Duration) {
        self.auth_gate.is_catching_up.store(true, Ordering::Release);
        tokio::spawn(async move {
            for elapsed in 1.. {
                match self.read_barrier(Instant::now() + election_timeout).await {
                    Ok(()) | Err(Unavailable::ShuttingDown | Unavailable::Quarantined(_)) => break,
                    Err(_) if elapsed >= ELECTIONS_TO_FIND_LEADER && !self.is_led() => break,
                    Err(_) if elapsed == ELECTIONS_TO_CATCH_UP => self.auth_gate.end_delay(true),
                    Err(_) => {}
                }
            }
            self.auth_gate.end_delay(false);
        });
    }
}
