//! Lease expiry times, tracked only by the leader (PURE). Times are milliseconds of the caller's monotonic clock.
//!
//! *Invariants*
//! - A lease expires no earlier than its TTL (or the shorter time that a renewal requested) after its grant or its last acknowledged
//!   renewal.
//! - A new leader continues from the expiry that the state has recorded. A lease without one gets its full TTL.
//! - A renewal is acknowledged only while no expiry is recorded or proposed, so a recorded expiry is never too early.
//! - The expiry of a lease that is not renewed gets recorded. Renewals within half the TTL and [`RECORD_WITHIN_MS`] need no log entries.
//! - After an expiry is proposed, a renewal waits for the result of that proposal. An acknowledged renewal therefore always takes effect.
//! - A lease does not expire while one of its renewals waits.

use std::collections::{BTreeMap, BTreeSet};

use crate::state::lease::{LeaseChange, STEP_KEYS};
use crate::state::reader::LeaseInfo;

/// The expiry is recorded after half the TTL without a renewal, but at most after this time. It bounds what a lease gains from a crash.
const RECORD_WITHIN_MS: u64 = 30_000;
/// The time that the renewal of a recorded lease can take, if one client renews many leases through a slow disk.
const SLOW_RENEWAL_MS: u64 = 5;

/// Result of a renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RenewOutcome {
    /// The lease was renewed.
    Renewed { ttl_ms: u64 },
    /// No such lease.
    Gone,
    /// The expiry was proposed and is not applied yet.
    Expiring,
    /// The recorded expiry must be withdrawn first.
    Recorded,
    /// This member is not the leader.
    NotLeader,
}

/// Whether the replicated state has the expiry of a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Record {
    /// It has none. Without a renewal, the expiry is recorded at `due_ms`.
    Missing { due_ms: u64 },
    /// It has one, or a proposal can still add one.
    Present,
    /// The proposal with this sequence number withdraws it.
    Withdrawing { seq: u64 },
}

impl Record {
    fn after_renewal(ttl_ms: u64, now_ms: u64) -> Record {
        Record::Missing {
            due_ms: now_ms.saturating_add((ttl_ms / 2).min(RECORD_WITHIN_MS)),
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct Running {
    ttl_ms: u64,
    ends_ms: u64,
    /// The number of keys, if the expiry was proposed.
    expiring: Option<usize>,
    record: Record,
}

/// Expiry times of all leases. Empty except on the leader.
#[derive(Debug, Default)]
pub struct LeaseClock {
    term: Option<u64>,
    leases: BTreeMap<u64, Running>,
    /// (expiry time, ID), ordered so that a tick visits only expired leases.
    by_end: BTreeSet<(u64, u64)>,
    /// Replaces `by_end` for the leases with [`Record::Present`].
    recorded_by_end: BTreeSet<(u64, u64)>,
    /// (time of the last step, ID) of the leases whose deletion needs another step.
    unfinished: BTreeSet<(u64, u64)>,
    /// (retry time, ID) of the proposed expiries.
    by_retry: BTreeSet<(u64, u64)>,
    /// (due time, ID) of the leases with [`Record::Missing`].
    unrecorded: BTreeSet<(u64, u64)>,
    /// The number of keys of the proposed expiries.
    expiring_keys: usize,
    is_paused: bool,
}

impl LeaseClock {
    /// Returns the term in which the clock runs.
    pub fn term(&self) -> Option<u64> {
        self.term
    }

    /// Starts the clock on a leader that has applied an entry of its term. The existing leases must then be [loaded](Self::load).
    pub fn lead(&mut self, term: u64) {
        self.step_down();
        self.term = Some(term);
    }

    /// Adds a lease that was granted before this leader's term. `left_ms` is its remaining time if its expiry is recorded.
    pub fn load(&mut self, lease: &LeaseInfo, left_ms: Option<u64>, now_ms: u64) {
        // A renewal or a new grant has added it.
        if self.leases.contains_key(&lease.id) {
            return;
        }
        let ttl_ms = if mutant!(ShortLeases) { lease.ttl_ms / 2 } else { lease.ttl_ms };
        let record = match left_ms {
            Some(_) => Record::Present,
            None => Record::after_renewal(ttl_ms, now_ms),
        };
        self.start(lease.id, ttl_ms, end_of(ttl_ms, left_ms, now_ms), record);
    }

    /// Stops the clock and discards all expiry times.
    pub fn step_down(&mut self) {
        *self = LeaseClock::default();
    }

    /// Tracks an applied grant or removal. `is_recorded` means that a grant can have recorded its expiry.
    pub fn handle(&mut self, change: LeaseChange, is_recorded: bool, now_ms: u64) {
        if self.term.is_none() {
            return;
        }
        match change {
            LeaseChange::Granted { id, ttl_ms } => {
                let record = if is_recorded {
                    Record::Present
                } else {
                    Record::after_renewal(ttl_ms, now_ms)
                };
                self.start(id, ttl_ms, now_ms.saturating_add(ttl_ms), record);
            }
            LeaseChange::Removed { id } => drop(self.forget(id)),
        }
    }

    fn start(&mut self, id: u64, ttl_ms: u64, ends_ms: u64, record: Record) {
        self.forget(id);
        let lease = Running {
            ttl_ms,
            ends_ms,
            expiring: None,
            record,
        };
        self.insert(id, lease);
    }

    fn insert(&mut self, id: u64, lease: Running) {
        self.expiring_keys += lease.expiring.unwrap_or(0);
        self.queue_of(lease).insert((lease.ends_ms, id));
        if let Record::Missing { due_ms } = lease.record {
            self.unrecorded.insert((due_ms, id));
        }
        self.leases.insert(id, lease);
    }

    fn forget(&mut self, id: u64) -> Option<Running> {
        let lease = self.leases.remove(&id)?;
        self.expiring_keys -= lease.expiring.unwrap_or(0);
        self.queue_of(lease).remove(&(lease.ends_ms, id));
        if let Record::Missing { due_ms } = lease.record {
            self.unrecorded.remove(&(due_ms, id));
        }
        Some(lease)
    }

    fn queue_of(&mut self, lease: Running) -> &mut BTreeSet<(u64, u64)> {
        match lease {
            Running { expiring: Some(_), .. } => &mut self.by_retry,
            Running { ttl_ms: 0, .. } => &mut self.unfinished,
            Running {
                record: Record::Present, ..
            } => &mut self.recorded_by_end,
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
            // The next leader would expire the lease at the recorded time.
            Some(lease) if !matches!(lease.record, Record::Missing { .. }) && !mutant!(KeepRecordedExpiry) => RenewOutcome::Recorded,
            Some(lease) => {
                let record = Record::after_renewal(lease.ttl_ms, now_ms);
                self.start(id, lease.ttl_ms, end_of(lease.ttl_ms, left_ms, now_ms), record);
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
            let ends_ms = end_of(lease.ttl_ms, left_ms, deadline_ms).max(lease.ends_ms);
            self.start(id, lease.ttl_ms, ends_ms, lease.record);
        }
    }

    /// Returns at most `max` leases whose expiry must be recorded, because they are not being renewed.
    pub fn unrenewed(&self, max: usize, now_ms: u64) -> Vec<u64> {
        self.unrecorded.range(..=(now_ms, u64::MAX)).take(max).map(|(_, id)| *id).collect()
    }

    /// Returns at most `max` leases whose expiry can be recorded although they are being renewed. The next renewal of each then needs a
    /// commit, so the TTL must suffice for all these renewals.
    pub fn recordable(&self, max: usize) -> Vec<u64> {
        let min_ttl_ms = self.unrecorded.len() as u64 * SLOW_RENEWAL_MS;
        let ids = self.unrecorded.iter().take(max).map(|(_, id)| *id);
        ids.filter(|id| self.leases.get(id).is_some_and(|lease| lease.ttl_ms >= min_ttl_ms))
            .collect()
    }

    /// Returns the remaining time to record. From now on, the expiry counts as recorded.
    pub fn record(&mut self, id: u64, now_ms: u64) -> Option<u64> {
        self.set_record(id, Record::Present);
        self.remaining_ms(id, now_ms)
    }

    /// Notes that the proposal `seq` withdraws the recorded expiry.
    pub fn begin_withdrawal(&mut self, id: u64, seq: u64) {
        self.set_record(id, Record::Withdrawing { seq });
    }

    /// Notes that the proposal `seq` was applied or has timed out.
    pub fn end_withdrawal(&mut self, id: u64, seq: u64, is_applied: bool, now_ms: u64) {
        // The ID can have been granted again since the proposal.
        if let Some(lease) = self.leases.get(&id)
            && lease.record == (Record::Withdrawing { seq })
        {
            let record = if is_applied {
                Record::after_renewal(lease.ttl_ms, now_ms)
            } else {
                Record::Present
            };
            self.set_record(id, record);
        }
    }

    fn set_record(&mut self, id: u64, record: Record) {
        if let Some(lease) = self.forget(id) {
            self.insert(id, Running { record, ..lease });
        }
    }

    /// Returns the earliest recorded expiry.
    pub fn next_recorded_end(&self) -> Option<u64> {
        self.recorded_by_end.first().map(|(ends_ms, _)| *ends_ms)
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
            let expired = [&self.by_end, &self.recorded_by_end]
                .into_iter()
                .filter_map(|set| first(set, settled_ms))
                .min();
            let mut next = first(&self.by_retry, now_ms);
            // Retries continue during a pause, because only their deletions can end it.
            if next.is_none() && !self.is_paused {
                next = expired.or(first(&self.unfinished, now_ms));
            }
            let Some((_, id)) = next else { break };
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

/// Returns the expiry of a lease that has `left_ms` at the time `from_ms`, but at most its TTL.
fn end_of(ttl_ms: u64, left_ms: Option<u64>, from_ms: u64) -> u64 {
    from_ms.saturating_add(left_ms.unwrap_or(ttl_ms).min(ttl_ms))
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
        clock.load(&lease(ttl_ms), None, 1_000);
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
        (8..=10).for_each(|id| clock.handle(LeaseChange::Granted { id, ttl_ms: 500 }, false, 1_000));
        let expired = |clock: &mut LeaseClock, now_ms| clock.take_expired((now_ms, now_ms), 10, 100, |_| STEP_KEYS / 2);
        assert_eq!(expired(&mut clock, 1_500), [7, 8]);
        assert_eq!(expired(&mut clock, 1_600), [7, 8], "lost proposals are retried");
        assert!(!clock.can_continue());
        clock.handle(LeaseChange::Granted { id: 7, ttl_ms: 0 }, false, 1_610);
        assert_eq!(clock.renew(7, None, 1_610), RenewOutcome::Gone);
        clock.handle(LeaseChange::Removed { id: 8 }, false, 1_610);
        assert!(clock.can_continue());
        assert_eq!(expired(&mut clock, 1_610), [9, 10]);
        clock.handle(LeaseChange::Removed { id: 9 }, false, 1_620);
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
        clock.handle(LeaseChange::Removed { id: 7 }, false, 1_502);
        assert_eq!(clock.renew(7, None, 1_503), RenewOutcome::Gone);
    }

    #[test]
    fn lease_without_a_recorded_expiry_gets_its_full_ttl_from_a_new_leader() {
        let mut clock = leading(500);
        clock.step_down();
        assert_eq!(clock.renew(7, None, 1_100), RenewOutcome::NotLeader);
        clock.lead(4);
        clock.load(&lease(500), None, 1_450);
        assert!(expired(&mut clock, 1_949).is_empty());
        assert_eq!(expired(&mut clock, 1_950), [7]);
    }

    #[test]
    fn only_a_lease_without_renewals_is_recorded() {
        let mut clock = leading(9_000);
        for now_ms in [1_500, 4_500, 7_500] {
            assert!(clock.unrenewed(10, now_ms).is_empty());
            assert_eq!(clock.renew(7, None, now_ms), RenewOutcome::Renewed { ttl_ms: 9_000 });
        }
        assert_eq!(clock.next_recorded_end(), None);
        assert_eq!(clock.unrenewed(10, 12_000), [7]);
        assert_eq!(clock.record(7, 12_000), Some(4_500));
        clock.handle(LeaseChange::Granted { id: 8, ttl_ms: 1 }, false, 12_000);
        assert_eq!(clock.next_recorded_end(), Some(16_500));
    }

    #[test]
    fn renewal_waits_until_the_recorded_expiry_is_withdrawn() {
        let mut clock = leading(500);
        let grant = LeaseChange::Granted { id: 7, ttl_ms: 500 };
        clock.handle(grant, true, 1_000);
        clock.begin_withdrawal(7, 1);
        assert_eq!(clock.renew(7, None, 1_000), RenewOutcome::Recorded);
        clock.end_withdrawal(7, 1, false, 1_000);
        assert_eq!(clock.renew(7, None, 1_000), RenewOutcome::Recorded, "the proposal timed out");
        clock.begin_withdrawal(7, 2);
        clock.handle(grant, true, 1_000);
        clock.end_withdrawal(7, 2, true, 1_000);
        assert_eq!(
            clock.renew(7, None, 1_000),
            RenewOutcome::Recorded,
            "the proposal was for an earlier lease"
        );
        clock.begin_withdrawal(7, 3);
        clock.end_withdrawal(7, 3, true, 1_000);
        assert_eq!(clock.renew(7, None, 1_000), RenewOutcome::Renewed { ttl_ms: 500 });
    }

    #[test]
    fn many_short_leases_are_not_recorded_while_they_are_renewed() {
        let mut clock = leading(60_000);
        (100..3_000).for_each(|id| clock.handle(LeaseChange::Granted { id, ttl_ms: 10_000 }, false, 1_000));
        assert_eq!(clock.recordable(usize::MAX), [7]);
    }
}
