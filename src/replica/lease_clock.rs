//! Lease expiry times, tracked only by the leader (PURE). Times are milliseconds of the caller's monotonic clock.
//!
//! *Invariants*
//! - A lease expires no earlier than its TTL (or the shorter time that a renewal requested) after its grant, its last acknowledged renewal
//!   or this leader's election. A new leader resets every lease to its full TTL, because it does not know the previous renewals.
//! - After an expiry is proposed, a renewal waits for the result of that proposal. An acknowledged renewal therefore always takes effect.

use std::collections::{BTreeMap, BTreeSet};

use crate::state::lease::LeaseChange;
use crate::state::reader::LeaseInfo;

/// Result of a renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RenewOutcome {
    /// The lease was renewed.
    Renewed { ttl_ms: u64 },
    /// No such lease.
    Gone,
    /// The expiry was proposed and is not applied yet.
    Expiring,
    /// This member is not the leader.
    NotLeader,
}

#[derive(Debug, Clone, Copy)]
struct Running {
    ttl_ms: u64,
    ends_ms: u64,
    expiring: bool,
}

/// Expiry times of all leases. Empty except on the leader.
#[derive(Debug, Default)]
pub struct LeaseClock {
    term: Option<u64>,
    leases: BTreeMap<u64, Running>,
    /// (expiry time, ID), ordered so that a tick visits only expired leases.
    by_end: BTreeSet<(u64, u64)>,
}

impl LeaseClock {
    /// Returns the term in which the clock runs.
    pub fn term(&self) -> Option<u64> {
        self.term
    }

    /// Starts the clock on a leader that has applied an entry of its term. Each lease gets its full TTL when [loaded](Self::load).
    pub fn lead(&mut self, term: u64) {
        self.step_down();
        self.term = Some(term);
    }

    /// Adds leases that were granted before this leader's term.
    pub fn load(&mut self, leases: &[LeaseInfo], now_ms: u64) {
        for lease in leases {
            let ttl_ms = if mutant!(ShortLeases) { lease.ttl_ms / 2 } else { lease.ttl_ms };
            self.start(lease.id, ttl_ms, ttl_ms, now_ms);
        }
    }

    /// Stops the clock and discards all expiry times.
    pub fn step_down(&mut self) {
        self.term = None;
        self.leases.clear();
        self.by_end.clear();
    }

    /// Tracks an applied grant or removal.
    pub fn handle(&mut self, change: LeaseChange, now_ms: u64) {
        if self.term.is_none() {
            return;
        }
        match change {
            LeaseChange::Granted { id, ttl_ms } => self.start(id, ttl_ms, ttl_ms, now_ms),
            LeaseChange::Removed { id } => self.forget(id),
        }
    }

    fn start(&mut self, id: u64, ttl_ms: u64, left_ms: u64, now_ms: u64) {
        self.forget(id);
        let ends_ms = now_ms.saturating_add(left_ms);
        self.leases.insert(
            id,
            Running {
                ttl_ms,
                ends_ms,
                expiring: false,
            },
        );
        self.by_end.insert((ends_ms, id));
    }

    fn forget(&mut self, id: u64) {
        if let Some(lease) = self.leases.remove(&id) {
            self.by_end.remove(&(lease.ends_ms, id));
        }
    }

    /// Resets the remaining TTL to the full TTL, or to `left_ms` if that is shorter.
    pub fn renew(&mut self, id: u64, left_ms: Option<u64>, now_ms: u64) -> RenewOutcome {
        if self.term.is_none() {
            return RenewOutcome::NotLeader;
        }
        match self.leases.get(&id).copied() {
            None => RenewOutcome::Gone,
            Some(lease) if mutant!(RenewNothing) => RenewOutcome::Renewed { ttl_ms: lease.ttl_ms },
            Some(lease) if lease.expiring && !mutant!(RenewExpiring) => RenewOutcome::Expiring,
            Some(lease) => {
                self.start(id, lease.ttl_ms, left_ms.unwrap_or(lease.ttl_ms).min(lease.ttl_ms), now_ms);
                RenewOutcome::Renewed { ttl_ms: lease.ttl_ms }
            }
        }
    }

    /// Returns at most `max` expired leases. A lease that still exists after `retry_ms` is returned again.
    pub fn take_expired(&mut self, now_ms: u64, max: usize, retry_ms: u64) -> Vec<u64> {
        let due: Vec<(u64, u64)> = self
            .by_end
            .iter()
            .take_while(|&&(ends_ms, _)| ends_ms <= now_ms)
            .take(max)
            .copied()
            .collect();
        for &(ends_ms, id) in &due {
            if let Some(lease) = self.leases.get_mut(&id) {
                self.by_end.remove(&(ends_ms, id));
                lease.expiring = true;
                lease.ends_ms = now_ms.saturating_add(retry_ms);
                self.by_end.insert((lease.ends_ms, id));
            }
        }
        due.into_iter().map(|(_, id)| id).collect()
    }

    /// Returns the remaining TTL of a tracked lease.
    pub fn remaining_ms(&self, id: u64, now_ms: u64) -> Option<u64> {
        let lease = self.leases.get(&id)?;
        Some(if lease.expiring { 0 } else { lease.ends_ms.saturating_sub(now_ms) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(ttl_ms: u64) -> LeaseInfo {
        LeaseInfo {
            id: 7,
            ttl_ms,
            owned: false,
        }
    }

    fn leading(ttl_ms: u64) -> LeaseClock {
        let mut clock = LeaseClock::default();
        clock.lead(3);
        clock.load(&[lease(ttl_ms)], 1_000);
        clock
    }

    #[test]
    fn lease_expires_exactly_after_its_ttl() {
        let mut clock = leading(500);
        assert!(clock.take_expired(1_499, 10, 100).is_empty());
        assert_eq!(clock.take_expired(1_500, 10, 100), [7]);
        assert!(clock.take_expired(1_501, 10, 100).is_empty());
        assert_eq!(clock.take_expired(1_600, 10, 100), [7]);
    }

    #[test]
    fn renewal_resets_the_ttl() {
        let mut clock = leading(500);
        assert_eq!(clock.renew(7, None, 1_400), RenewOutcome::Renewed { ttl_ms: 500 });
        assert!(clock.take_expired(1_899, 10, 100).is_empty());
        assert_eq!(clock.remaining_ms(7, 1_800), Some(100));
    }

    #[test]
    fn renewal_can_request_a_shorter_ttl() {
        let mut clock = leading(500);
        assert_eq!(clock.renew(7, Some(200), 1_100), RenewOutcome::Renewed { ttl_ms: 500 });
        assert_eq!(clock.remaining_ms(7, 1_100), Some(200));
        clock.renew(7, Some(900), 1_200);
        assert_eq!(clock.remaining_ms(7, 1_200), Some(500), "the granted TTL is the maximum");
        clock.renew(7, Some(100), 1_200);
        clock.renew(7, None, 1_250);
        assert_eq!(clock.remaining_ms(7, 1_250), Some(500));
    }

    #[test]
    fn lease_with_a_proposed_expiry_is_not_renewed() {
        let mut clock = leading(500);
        clock.take_expired(1_500, 10, 100);
        assert_eq!(clock.renew(7, None, 1_501), RenewOutcome::Expiring);
        clock.handle(LeaseChange::Removed { id: 7 }, 1_502);
        assert_eq!(clock.renew(7, None, 1_503), RenewOutcome::Gone);
    }

    #[test]
    fn a_new_leader_gives_every_lease_its_full_ttl() {
        let mut clock = leading(500);
        clock.step_down();
        assert_eq!(clock.renew(7, None, 1_100), RenewOutcome::NotLeader);
        clock.lead(4);
        clock.load(&[lease(500)], 1_450);
        assert!(clock.take_expired(1_949, 10, 100).is_empty());
        assert_eq!(clock.take_expired(1_950, 10, 100), [7]);
    }
}
