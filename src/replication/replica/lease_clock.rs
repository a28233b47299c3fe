//! Lease expiry times, tracked only by the leader (PURE). Times are milliseconds of the caller's monotonic clock.
//!
//! *Invariants*
//! - A lease expires no earlier than its TTL (or the shorter time that a renewal requested) after its grant, its last acknowledged renewal
//!   or this leader's election. A new leader resets every lease to its full TTL, because it does not know the previous renewals.
//! - After an expiry is proposed, a renewal waits for the result of that proposal. An acknowledged renewal therefore always takes effect.
//! - A lease does not expire while one of its renewals waits.

use std::collections::{BTreeMap, BTreeSet};

use crate::state::lease::{LeaseChange, STEP_KEYS};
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
    /// The number of keys, if the expiry was proposed.
    expiring: Option<usize>,
}

/// Expiry times of all leases. Empty except on the leader.
#[derive(Debug, Default)]
pub struct LeaseClock {
    term: Option<u64>,
    leases: BTreeMap<u64, Running>,
    /// (expiry time, ID), ordered so that a tick visits only expired leases.
    by_end: BTreeSet<(u64, u64)>,
    /// (time of the last step, ID) of the leases whose deletion needs another step.
    unfinished: BTreeSet<(u64, u64)>,
    /// (retry time, ID) of the proposed expiries.
    by_retry: BTreeSet<(u64, u64)>,
    /// The number of keys of the proposed expiries.
    expiring_keys: usize,
    is_paused: bool,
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
        *self = LeaseClock::default();
    }

    /// Tracks an applied grant or removal.
    pub fn handle(&mut self, change: LeaseChange, now_ms: u64) {
        if self.term.is_none() {
            return;
        }
        match change {
            LeaseChange::Granted { id, ttl_ms } => self.start(id, ttl_ms, ttl_ms, now_ms),
            LeaseChange::Removed { id } => drop(self.forget(id)),
        }
    }

    fn start(&mut self, id: u64, ttl_ms: u64, left_ms: u64, now_ms: u64) {
        self.forget(id);
        let lease = Running {
            ttl_ms,
            ends_ms: now_ms.saturating_add(left_ms),
            expiring: None,
        };
        self.insert(id, lease);
    }

    fn insert(&mut self, id: u64, lease: Running) {
        self.expiring_keys += lease.expiring.unwrap_or(0);
        self.queue_of(lease).insert((lease.ends_ms, id));
        self.leases.insert(id, lease);
    }

    fn forget(&mut self, id: u64) -> Option<Running> {
        let lease = self.leases.remove(&id)?;
        self.expiring_keys -= lease.expiring.unwrap_or(0);
        self.queue_of(lease).remove(&(lease.ends_ms, id));
        Some(lease)
    }

    fn queue_of(&mut self, lease: Running) -> &mut BTreeSet<(u64, u64)> {
        match lease {
            Running { expiring: Some(_), .. } => &mut self.by_retry,
            Running { ttl_ms: 0, .. } => &mut self.unfinished,
            Running { .. } => &mut self.by_end,
        }
    }

    /// Resets the remaining TTL to the full TTL, or to `left_ms` if that is shorter.
    pub fn renew(&mut self, id: u64, left_ms: Option<u64>, now_ms: u64) -> RenewOutcome {
        if self.term.is_none() {
            return RenewOutcome::NotLeader;
        }
        match self.leases.get(&id).copied() {
            None | Some(Running { ttl_ms: 0, .. }) => RenewOutcome::Gone,
            Some(lease) if mutant!(RenewNothing) => RenewOutcome::Renewed { ttl_ms: lease.ttl_ms },
            Some(lease) if lease.expiring.is_some() && !mutant!(RenewExpiring) => RenewOutcome::Expiring,
            Some(lease) => {
                self.start(id, lease.ttl_ms, left_ms.unwrap_or(lease.ttl_ms).min(lease.ttl_ms), now_ms);
                RenewOutcome::Renewed { ttl_ms: lease.ttl_ms }
            }
        }
    }

    /// Postpones the expiry while a renewal waits for its confirmation. If the renewal times out at `deadline_ms`, the TTL starts then.
    pub fn hold(&mut self, id: u64, left_ms: Option<u64>, deadline_ms: u64) {
        if let Some(lease) = self.leases.get(&id).copied()
            && lease.expiring.is_none()
            && lease.ttl_ms != 0
            && !mutant!(RenewNothing)
        {
            let left_ms = left_ms.unwrap_or(lease.ttl_ms).min(lease.ttl_ms);
            self.start(
                id,
                lease.ttl_ms,
                left_ms.max(lease.ends_ms.saturating_sub(deadline_ms)),
                deadline_ms,
            );
        }
    }

    /// Returns at most `max` leases that expired up to `settled_ms`, and the leases whose deletion needs another step. A lease that still
    /// exists after `retry_ms` is returned again. `keys_of` counts the keys of a lease. Expiries pause while about [`STEP_KEYS`] keys wait
    /// for their deletion, so that other commands can run in between.
    pub fn take_expired(
        &mut self,
        (settled_ms, now_ms): (u64, u64),
        max: usize,
        retry_ms: u64,
        keys_of: impl Fn(u64) -> usize,
    ) -> Vec<u64> {
        let mut due = Vec::new();
        let first = |set: &BTreeSet<(u64, u64)>, until_ms| set.first().copied().filter(|(at_ms, _)| *at_ms <= until_ms);
        while due.len() < max {
            self.is_paused = self.expiring_keys >= STEP_KEYS;
            let new = || first(&self.by_end, settled_ms).or(first(&self.unfinished, now_ms));
            let Some((_, id)) = first(&self.by_retry, now_ms).or_else(|| new().filter(|_| !self.is_paused)) else {
                break;
            };
            let Some(mut lease) = self.forget(id) else { break };
            lease.expiring.get_or_insert_with(|| keys_of(id));
            lease.ends_ms = now_ms.saturating_add(retry_ms.max(1));
            self.insert(id, lease);
            due.push(id);
        }
        due
    }

    /// Returns whether expiries waited for the deletion of earlier keys, and can continue now.
    pub fn can_continue(&self) -> bool {
        (self.is_paused || !self.unfinished.is_empty()) && self.expiring_keys < STEP_KEYS
    }

    /// Returns the remaining TTL of a tracked lease.
    pub fn remaining_ms(&self, id: u64, now_ms: u64) -> Option<u64> {
        let lease = self.leases.get(&id)?;
        let remaining_ms = lease.ends_ms.saturating_sub(now_ms).min(lease.ttl_ms);
        Some(if lease.expiring.is_some() { 0 } else { remaining_ms })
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

    fn expired(clock: &mut LeaseClock, now_ms: u64) -> Vec<u64> {
        clock.take_expired((now_ms, now_ms), 10, 100, |_| 1)
    }

    #[test]
    fn waiting_renewal_postpones_the_expiry() {
        let mut clock = leading(500);
        clock.hold(7, None, 6_000);
        assert!(expired(&mut clock, 6_499).is_empty());
        assert_eq!(clock.remaining_ms(7, 2_000), Some(500));
        assert_eq!(expired(&mut clock, 6_500), [7], "the renewal timed out");
        let mut clock = leading(500);
        clock.hold(7, None, 6_000);
        clock.renew(7, None, 1_200);
        assert_eq!(expired(&mut clock, 1_700), [7], "the renewal was confirmed");
    }

    #[test]
    fn expiries_wait_for_the_deletion_of_earlier_keys() {
        let mut clock = leading(500);
        (8..=10).for_each(|id| clock.handle(LeaseChange::Granted { id, ttl_ms: 500 }, 1_000));
        let expired = |clock: &mut LeaseClock, now_ms| clock.take_expired((now_ms, now_ms), 10, 100, |_| STEP_KEYS / 2);
        assert_eq!(expired(&mut clock, 1_500), [7, 8]);
        assert_eq!(expired(&mut clock, 1_600), [7, 8], "lost proposals are retried");
        assert!(!clock.can_continue());
        clock.handle(LeaseChange::Granted { id: 7, ttl_ms: 0 }, 1_610);
        assert_eq!(clock.renew(7, None, 1_610), RenewOutcome::Gone);
        clock.handle(LeaseChange::Removed { id: 8 }, 1_610);
        assert!(clock.can_continue());
        assert_eq!(expired(&mut clock, 1_610), [9, 10]);
        clock.handle(LeaseChange::Removed { id: 9 }, 1_620);
        assert_eq!(expired(&mut clock, 1_620), [7], "the next step");
    }

    #[test]
    fn lease_expires_exactly_after_its_ttl() {
        let mut clock = leading(500);
        assert!(expired(&mut clock, 1_499).is_empty());
        assert_eq!(expired(&mut clock, 1_500), [7]);
        assert!(expired(&mut clock, 1_501).is_empty());
        assert_eq!(expired(&mut clock, 1_600), [7]);
    }

    #[test]
    fn renewal_resets_the_ttl() {
        let mut clock = leading(500);
        assert_eq!(clock.renew(7, None, 1_400), RenewOutcome::Renewed { ttl_ms: 500 });
        assert!(expired(&mut clock, 1_899).is_empty());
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
        expired(&mut clock, 1_500);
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
        assert!(expired(&mut clock, 1_949).is_empty());
        assert_eq!(expired(&mut clock, 1_950), [7]);
    }
}
