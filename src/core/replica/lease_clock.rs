//! Lease expiry times, tracked only by the leader (PURE). Times are milliseconds of the caller's monotonic clock.
//!
//! *Invariants*
//! - A lease expires no earlier than its TTL (or the shorter time that a renewal requested) after its grant or its last acknowledged
//!   renewal.
//! - A new leader continues from the expiry that the state has recorded. A lease without one gets its full TTL.
//! - A renewal is acknowledged only if each expiry that is recorded or proposed covers it, so a recorded expiry is never too early.
//!   `leases/records.rs` defines these terms.
//! - The expiry of a lease that is not renewed gets recorded, but never while a withdrawal for that lease is in flight.
//! - After an expiry is proposed, a renewal waits for the result of that proposal. An acknowledged renewal therefore always takes effect.
//! - A lease does not expire while one of its renewals waits.

use std::collections::{BTreeMap, BTreeSet};

use crate::state::lease::{LeaseChange, STEP_KEYS};
use crate::state::reader::LeaseInfo;

/// The part of the TTL after which a renewal is missed. A holder that sends it after half the TTL needs time to reach the leader.
const MISSED_AFTER_PERCENT: u64 = 60;
/// The part of the time without a waiting renewal that is subtracted from the waits of a class.
const FORGIVEN_PERCENT: u64 = 50;
/// Maximum number of kept records of one class that become extensible per tick.
const RELEASED_PER_TICK: usize = 2_000;

/// Result of a renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RenewOutcome {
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

/// The recorded expiry that a new leader finds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Inherited {
    pub left_ms: u64,
    pub record: Record,
    /// The record would delay a punctual holder.
    pub is_premature: bool,
}

/// A lease whose expiry must be recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Unrenewed {
    pub id: u64,
    pub ttl_ms: u64,
    pub ends_ms: u64,
    /// An earlier leader can have renewed the lease just before the end of its term.
    pub may_be_punctual: bool,
}

/// Similar leases. The leader cannot tell which leases one client holds, but they are usually of one class.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Class {
    is_owned: bool,
    /// The binary logarithm of the TTL.
    magnitude: u32,
}

impl Class {
    /// Returns the total time for which renewals can wait for the withdrawal of kept records: 2 to 3 % of the TTL. A client that renews
    /// in turn falls behind by that much.
    fn max_waited_ms(self) -> u64 {
        (1 << self.magnitude) / 32
    }
}

/// An expiry that the replicated state has, or that a proposal can still add.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Record {
    /// The last cluster time at which the record covers a renewal.
    covers_until_ms: u64,
    /// After a late renewal of any lease, an extended record replaces it.
    is_extensible: bool,
    /// Set for a kept record, which only the renewals of that class can replace.
    kept: Option<Class>,
    /// The sequence number of the proposal that withdraws it.
    withdrawal: Option<u64>,
}

impl Record {
    pub(crate) fn new(covers_until_ms: u64, is_extensible: bool) -> Record {
        Record {
            covers_until_ms,
            is_extensible,
            kept: None,
            withdrawal: None,
        }
    }

    /// Returns a record that stays until a renewal.
    pub(super) fn kept(covers_until_ms: u64, lease: &LeaseInfo) -> Record {
        let class = Class {
            is_owned: lease.owned,
            magnitude: lease.ttl_ms.max(1).ilog2(),
        };
        Record {
            kept: Some(class),
            ..Record::new(covers_until_ms, false)
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct Running {
    ttl_ms: u64,
    ends_ms: u64,
    /// The time at which the next renewal is missed, or 0 if this leader has seen neither the grant nor a renewal.
    missed_ms: u64,
    /// The number of keys, if the expiry was proposed.
    expiring: Option<usize>,
    record: Option<Record>,
}

/// Expiry times of all leases. Empty except on the leader.
#[derive(Debug, Default)]
pub(crate) struct LeaseClock {
    term: Option<u64>,
    leases: BTreeMap<u64, Running>,
    /// (expiry time, ID), ordered so that a tick visits only expired leases.
    by_end: BTreeSet<(u64, u64)>,
    /// Replaces `by_end` for the leases with a record.
    recorded_by_end: BTreeSet<(u64, u64)>,
    /// (time of the last step, ID) of the leases whose deletion needs another step.
    unfinished: BTreeSet<(u64, u64)>,
    /// (retry time, ID) of the proposed expiries.
    by_retry: BTreeSet<(u64, u64)>,
    /// ([`Running::missed_ms`], ID) of the leases without a record.
    unrecorded: BTreeSet<(u64, u64)>,
    /// (expiry time, ID) of the leases with an extensible record.
    extensible: BTreeSet<(u64, u64)>,
    /// (class, ID) of the leases with a kept record.
    kept: BTreeSet<(Class, u64)>,
    /// The recent time for which renewals have waited for the withdrawal of kept records.
    waited_ms: BTreeMap<Class, u64>,
    /// One TTL after the last late renewal. Its client can renew other leases late until then.
    late_holder_until_ms: u64,
    /// The leases whose record needs a withdrawal.
    unwanted: BTreeSet<u64>,
    is_withdrawal_urgent: bool,
    /// The number of keys of the proposed expiries.
    expiring_keys: usize,
    is_paused: bool,
}

impl LeaseClock {
    /// Returns the term in which the clock runs.
    pub(crate) fn term(&self) -> Option<u64> {
        self.term
    }

    /// Starts the clock on a leader that has applied an entry of its term. The existing leases must then be [loaded](Self::load).
    pub(crate) fn lead(&mut self, term: u64) {
        self.step_down();
        self.term = Some(term);
    }

    /// Adds a lease that was granted before this leader's term.
    pub(crate) fn load(&mut self, lease: &LeaseInfo, inherited: Option<Inherited>, now_ms: u64) {
        // A renewal or a new grant has added it.
        if self.leases.contains_key(&lease.id) {
            return;
        }
        let ttl_ms = if mutant!(ShortLeases) { lease.ttl_ms / 2 } else { lease.ttl_ms };
        let running = Running {
            ttl_ms,
            ends_ms: end_of(ttl_ms, inherited.map(|inherited| inherited.left_ms), now_ms),
            missed_ms: 0,
            expiring: None,
            record: inherited.map(|inherited| inherited.record),
        };
        self.insert(lease.id, running);
        if inherited.is_some_and(|inherited| inherited.is_premature) {
            self.unwanted.insert(lease.id);
        }
    }

    /// Stops the clock and discards all expiry times.
    pub(crate) fn step_down(&mut self) {
        *self = LeaseClock::default();
    }

    /// Tracks an applied grant or removal.
    pub(crate) fn handle(&mut self, change: LeaseChange, now_ms: u64) {
        if self.term.is_none() {
            return;
        }
        let (LeaseChange::Granted { id, .. } | LeaseChange::Removed { id }) = change;
        self.forget(id);
        self.unwanted.remove(&id);
        if let LeaseChange::Granted { ttl_ms, .. } = change {
            let lease = Running {
                ttl_ms,
                ends_ms: now_ms.saturating_add(ttl_ms),
                missed_ms: missed_after(ttl_ms, now_ms),
                expiring: None,
                record: None,
            };
            self.insert(id, lease);
        }
    }

    fn update(&mut self, id: u64, change: impl FnOnce(&mut Running)) {
        if let Some(mut lease) = self.forget(id) {
            change(&mut lease);
            self.insert(id, lease);
        }
    }

    fn insert(&mut self, id: u64, lease: Running) {
        self.expiring_keys += lease.expiring.unwrap_or(0);
        self.queue_of(lease).insert((lease.ends_ms, id));
        if lease.record.is_none() && lease.ttl_ms != 0 {
            self.unrecorded.insert((lease.missed_ms, id));
        }
        if lease.record.is_some_and(|record| record.is_extensible) {
            self.extensible.insert((lease.ends_ms, id));
        }
        if let Some(Record { kept: Some(class), .. }) = lease.record {
            self.kept.insert((class, id));
        }
        self.leases.insert(id, lease);
    }

    fn forget(&mut self, id: u64) -> Option<Running> {
        let lease = self.leases.remove(&id)?;
        self.expiring_keys -= lease.expiring.unwrap_or(0);
        self.queue_of(lease).remove(&(lease.ends_ms, id));
        match lease.record {
            None => self.unrecorded.remove(&(lease.missed_ms, id)),
            Some(_) => self.extensible.remove(&(lease.ends_ms, id)),
        };
        if let Some(Record { kept: Some(class), .. }) = lease.record {
            self.kept.remove(&(class, id));
        }
        Some(lease)
    }

    fn queue_of(&mut self, lease: Running) -> &mut BTreeSet<(u64, u64)> {
        match lease {
            Running { expiring: Some(_), .. } => &mut self.by_retry,
            Running { ttl_ms: 0, .. } => &mut self.unfinished,
            Running { record: Some(_), .. } => &mut self.recorded_by_end,
            Running { .. } => &mut self.by_end,
        }
    }

    /// Returns whether the lease is tracked.
    pub(crate) fn contains(&self, id: u64) -> bool {
        self.leases.contains_key(&id)
    }

    /// Resets the remaining TTL to the full TTL, or to `left_ms` if that is shorter. `cluster_ms` returns the time that a record must cover.
    pub(crate) fn renew(&mut self, id: u64, left_ms: Option<u64>, now_ms: u64, cluster_ms: impl Fn() -> u64) -> RenewOutcome {
        if self.term.is_none() {
            return RenewOutcome::NotLeader;
        }
        let is_too_early = |record: Record| record.covers_until_ms < cluster_ms() || mutant!(WithdrawEachRecord);
        match self.leases.get(&id).copied() {
            None | Some(Running { ttl_ms: 0, .. }) => RenewOutcome::Gone,
            Some(lease) if mutant!(RenewNothing) => RenewOutcome::Renewed { ttl_ms: lease.ttl_ms },
            Some(lease) if lease.expiring.is_some() && !mutant!(RenewExpiring) => RenewOutcome::Expiring,
            // The next leader would expire the lease at the recorded time.
            Some(lease) if lease.record.is_some_and(is_too_early) && !mutant!(KeepRecordedExpiry) => RenewOutcome::Recorded,
            Some(Running { ttl_ms, .. }) => {
                self.update(id, |lease| {
                    lease.ends_ms = end_of(ttl_ms, left_ms, now_ms);
                    lease.missed_ms = missed_after(ttl_ms, now_ms);
                    lease.expiring = None;
                });
                self.note_holder(id);
                RenewOutcome::Renewed { ttl_ms }
            }
        }
    }

    /// Postpones the expiry while a renewal waits for its confirmation. If the renewal times out at `deadline_ms`, the TTL starts then.
    pub(crate) fn hold(&mut self, id: u64, left_ms: Option<u64>, deadline_ms: u64) {
        if let Some(lease) = self.leases.get(&id)
            && lease.expiring.is_none()
            && lease.ttl_ms != 0
            && !mutant!(RenewNothing)
        {
            self.update(id, |lease| {
                lease.ends_ms = end_of(lease.ttl_ms, left_ms, deadline_ms).max(lease.ends_ms);
                lease.missed_ms = missed_after(lease.ttl_ms, deadline_ms).max(lease.missed_ms);
            });
            self.note_holder(id);
        }
    }

    /// Requests the withdrawal of the record of a lease that is being renewed.
    fn note_holder(&mut self, id: u64) {
        if self.record_of(id).is_some_and(|record| record.withdrawal.is_none()) {
            self.unwanted.insert(id);
            self.hurry_withdrawal();
        }
    }

    /// Notes that a renewal waits for a withdrawal. It is late if its record is extensible. Otherwise the record is kept, or the
    /// grant was slow.
    pub(crate) fn note_waiting_renewal(&mut self, id: u64, now_ms: u64) {
        if let Some(lease) = self.leases.get(&id)
            && lease.record.is_some_and(|record| record.is_extensible)
            && !mutant!(WithdrawEachRecord)
        {
            self.late_holder_until_ms = self.late_holder_until_ms.max(now_ms.saturating_add(lease.ttl_ms));
        }
    }

    /// Counts a tick in which the renewals of the leases in `waiting` wait for withdrawals. If the waits for kept records add up, these
    /// renewals count as late, and the kept records of their classes become extensible.
    pub(super) fn limit_waits(&mut self, waiting: impl Iterator<Item = u64>, tick_ms: u64, now_ms: u64) {
        let classes: BTreeSet<Class> = waiting.filter_map(|id| self.record_of(id)?.kept).collect();
        for (class, waited_ms) in &mut self.waited_ms {
            if !classes.contains(class) {
                *waited_ms = waited_ms.saturating_sub(tick_ms * FORGIVEN_PERCENT / 100);
            }
        }
        for class in classes {
            let waited_ms = self.waited_ms.entry(class).or_default();
            *waited_ms = (*waited_ms + tick_ms).min(class.max_waited_ms());
            if *waited_ms < class.max_waited_ms() {
                continue;
            }
            let similar = self.kept.range((class, 0)..=(class, u64::MAX)).take(RELEASED_PER_TICK);
            for id in similar.map(|(_, id)| *id).collect::<Vec<u64>>() {
                self.update(id, |lease| {
                    if let Some(record) = &mut lease.record {
                        record.kept = None;
                        record.is_extensible = true;
                    }
                    // Otherwise the next record could be a kept one again.
                    if lease.missed_ms <= now_ms {
                        lease.missed_ms = 0;
                    }
                });
                self.note_waiting_renewal(id, now_ms);
            }
        }
    }

    /// Returns whether new records must be extended ones.
    pub(crate) fn has_late_holder(&self, now_ms: u64) -> bool {
        now_ms < self.late_holder_until_ms
    }

    /// After a late renewal, requests the withdrawal of at most `max` extensible records. Their leases are then recorded again.
    pub(crate) fn extend_records(&mut self, max: usize, now_ms: u64) {
        if !self.has_late_holder(now_ms) {
            return;
        }
        for _ in 0..max {
            let Some((_, id)) = self.extensible.pop_first() else { break };
            if let Some(Running { record: Some(record), .. }) = self.leases.get_mut(&id) {
                record.is_extensible = false;
                if record.withdrawal.is_none() {
                    self.unwanted.insert(id);
                }
            }
        }
    }

    fn record_of(&self, id: u64) -> Option<Record> {
        self.leases.get(&id)?.record
    }

    /// Returns at most `max` leases without a record that this leader has not seen renewed in time.
    pub(crate) fn unrenewed(&self, max: usize, now_ms: u64) -> Vec<Unrenewed> {
        let describe = |&(missed_ms, id): &(u64, u64)| {
            let lease = self.leases.get(&id)?;
            Some(Unrenewed {
                id,
                ttl_ms: lease.ttl_ms,
                ends_ms: lease.ends_ms,
                may_be_punctual: missed_ms == 0,
            })
        };
        self.unrecorded
            .range(..=(now_ms, u64::MAX))
            .take(max)
            .filter_map(describe)
            .collect()
    }

    /// Notes a record that the state has or can get.
    pub(crate) fn note_record(&mut self, id: u64, record: Record) {
        self.update(id, |lease| lease.record = Some(record));
    }

    /// Notes a record that covers renewals up to the cluster time `covers_until_ms`, and requests its withdrawal.
    pub(crate) fn note_premature_record(&mut self, id: u64, covers_until_ms: u64) {
        if self.contains(id) {
            self.note_record(id, Record::new(covers_until_ms, false));
            self.unwanted.insert(id);
        }
    }

    /// Makes the lease [unrenewed](Self::unrenewed) at `at_ms`, unless a renewal arrives.
    pub(super) fn expect_renewal(&mut self, id: u64, at_ms: u64) {
        self.update(id, |lease| lease.missed_ms = at_ms);
    }

    /// Notes that the requested withdrawals must not wait for the next tick.
    pub(crate) fn hurry_withdrawal(&mut self) {
        self.is_withdrawal_urgent = true;
    }

    /// See [`hurry_withdrawal`](Self::hurry_withdrawal).
    pub(crate) fn is_withdrawal_urgent(&self) -> bool {
        self.is_withdrawal_urgent
    }

    /// Returns the leases for the next withdrawal.
    pub(crate) fn take_unwanted_records(&mut self) -> BTreeSet<u64> {
        self.is_withdrawal_urgent = false;
        std::mem::take(&mut self.unwanted)
    }

    /// Notes that the proposal `seq` withdraws the records of these leases.
    pub(crate) fn begin_withdrawal(&mut self, ids: &BTreeSet<u64>, seq: u64) {
        for id in ids {
            if let Some(Running { record: Some(record), .. }) = self.leases.get_mut(id) {
                record.withdrawal = Some(seq);
            }
        }
    }

    /// Notes that the proposal `seq` is in the log, after entries with timestamps up to `cluster_ms`.
    pub(crate) fn note_appended(&mut self, ids: &BTreeSet<u64>, seq: u64, cluster_ms: u64) {
        for id in ids {
            // A leader that lacks the withdrawal continues at `cluster_ms` at the latest.
            if let Some(Running { record: Some(record), .. }) = self.leases.get_mut(id)
                && record.withdrawal == Some(seq)
                && cluster_ms <= record.covers_until_ms
            {
                record.covers_until_ms = u64::MAX;
            }
        }
    }

    /// Notes that the proposal `seq` was applied or has timed out.
    pub(crate) fn end_withdrawal(&mut self, ids: &BTreeSet<u64>, seq: u64, is_applied: bool) {
        for &id in ids {
            let Some(record) = self.record_of(id) else { continue };
            // The ID can have been granted again since the proposal.
            if record.withdrawal != Some(seq) {
                continue;
            }
            if is_applied {
                self.update(id, |lease| lease.record = None);
            } else {
                self.note_premature_record(id, record.covers_until_ms);
            }
        }
    }

    /// Returns the earliest recorded expiry.
    pub(crate) fn next_recorded_end(&self) -> Option<u64> {
        self.recorded_by_end.first().map(|(ends_ms, _)| *ends_ms)
    }

    /// Returns at most `max` leases that expired up to `settled_ms`, and the leases whose deletion needs another step. A lease that still
    /// exists after `retry_ms` is returned again. `keys_of` counts the keys of a lease. Expiries pause while about [`STEP_KEYS`] keys wait
    /// for their deletion, so that other commands can run in between.
    pub(crate) fn take_expired(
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

    /// Makes [`take_expired`](Self::take_expired) return a lease again at `at_ms`, because its expiry was not proposed.
    pub(super) fn retry_expiry(&mut self, id: u64, at_ms: u64) {
        self.update(id, |lease| lease.ends_ms = at_ms);
    }

    /// Returns whether expiries waited for the deletion of earlier keys, and can continue now.
    pub(crate) fn can_continue(&self) -> bool {
        (self.is_paused || !self.unfinished.is_empty()) && self.expiring_keys < STEP_KEYS
    }

    /// Returns the remaining TTL of a tracked lease.
    pub(crate) fn remaining_ms(&self, id: u64, now_ms: u64) -> Option<u64> {
        let lease = self.leases.get(&id)?;
        let remaining_ms = lease.ends_ms.saturating_sub(now_ms).min(lease.ttl_ms);
        Some(if lease.expiring.is_some() { 0 } else { remaining_ms })
    }
}

/// Returns the expiry of a lease that has `left_ms` at the time `from_ms`, but at most its TTL.
fn end_of(ttl_ms: u64, left_ms: Option<u64>, from_ms: u64) -> u64 {
    from_ms.saturating_add(left_ms.unwrap_or(ttl_ms).min(ttl_ms))
}

/// Returns the time at which a lease that was renewed at `from_ms` has missed its next renewal.
fn missed_after(ttl_ms: u64, from_ms: u64) -> u64 {
    from_ms.saturating_add(ttl_ms.saturating_mul(MISSED_AFTER_PERCENT).div_ceil(100))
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
        clock.renew(7, None, 1_200, || 0);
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
        assert_eq!(clock.renew(7, None, 1_610, || 0), RenewOutcome::Gone);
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
        assert_eq!(clock.renew(7, None, 1_400, || 0), RenewOutcome::Renewed { ttl_ms: 500 });
        assert!(expired(&mut clock, 1_899).is_empty());
        assert_eq!(clock.remaining_ms(7, 1_800), Some(100));
    }

    #[test]
    fn renewal_can_request_a_shorter_ttl() {
        let mut clock = leading(500);
        assert_eq!(clock.renew(7, Some(200), 1_100, || 0), RenewOutcome::Renewed { ttl_ms: 500 });
        assert_eq!(clock.remaining_ms(7, 1_100), Some(200));
        clock.renew(7, Some(900), 1_200, || 0);
        assert_eq!(clock.remaining_ms(7, 1_200), Some(500), "the granted TTL is the maximum");
        clock.renew(7, Some(100), 1_200, || 0);
        clock.renew(7, None, 1_250, || 0);
        assert_eq!(clock.remaining_ms(7, 1_250), Some(500));
    }

    #[test]
    fn lease_with_a_proposed_expiry_is_not_renewed() {
        let mut clock = leading(500);
        expired(&mut clock, 1_500);
        assert_eq!(clock.renew(7, None, 1_501, || 0), RenewOutcome::Expiring);
        clock.handle(LeaseChange::Removed { id: 7 }, 1_502);
        assert_eq!(clock.renew(7, None, 1_503, || 0), RenewOutcome::Gone);
    }

    #[test]
    fn lease_without_a_recorded_expiry_gets_its_full_ttl_from_a_new_leader() {
        let mut clock = leading(500);
        clock.step_down();
        assert_eq!(clock.renew(7, None, 1_100, || 0), RenewOutcome::NotLeader);
        clock.lead(4);
        clock.load(&lease(500), None, 1_450);
        assert!(expired(&mut clock, 1_949).is_empty());
        assert_eq!(expired(&mut clock, 1_950), [7]);
    }

    fn unrenewed(clock: &LeaseClock, now_ms: u64) -> Vec<(u64, bool)> {
        let leases = clock.unrenewed(10, now_ms);
        leases.iter().map(|lease| (lease.id, lease.may_be_punctual)).collect()
    }

    fn withdraw(clock: &mut LeaseClock, seq: u64) -> BTreeSet<u64> {
        let ids = clock.take_unwanted_records();
        assert_eq!(ids, [7].into());
        clock.begin_withdrawal(&ids, seq);
        ids
    }

    /// Returns whether a renewal at this cluster time must wait.
    fn waits(clock: &mut LeaseClock, cluster_ms: u64) -> bool {
        clock.hold(7, None, 1_000);
        clock.renew(7, None, 1_000, || cluster_ms) == RenewOutcome::Recorded
    }

    #[test]
    fn only_a_lease_without_renewals_is_recorded() {
        let mut clock = leading(100_000);
        assert_eq!(unrenewed(&clock, 1_000), [(7, true)]);
        for now_ms in [1_000, 51_000, 101_000] {
            clock.renew(7, None, now_ms, || 0);
            assert!(unrenewed(&clock, now_ms + 55_000).is_empty());
        }
        assert_eq!(clock.next_recorded_end(), None);
        assert_eq!(unrenewed(&clock, 161_000), [(7, false)]);
        clock.note_record(7, Record::new(0, true));
        assert_eq!(clock.next_recorded_end(), Some(201_000));
    }

    #[test]
    fn lease_with_a_waiting_renewal_is_not_recorded() {
        let mut clock = leading(500);
        clock.hold(7, None, 6_000);
        assert!(unrenewed(&clock, 6_000).is_empty());
    }

    #[test]
    fn record_covers_renewals_permanently_if_its_withdrawal_is_appended_in_time() {
        for (appended_after_ms, is_covered) in [(200, true), (201, false)] {
            let mut clock = leading(500);
            clock.note_record(7, Record::new(200, true));
            assert!(!waits(&mut clock, 200));
            assert!(clock.is_withdrawal_urgent());
            let ids = withdraw(&mut clock, 1);
            assert!(waits(&mut clock, 201), "the proposal is only queued");
            clock.note_appended(&ids, 1, appended_after_ms);
            assert_eq!(waits(&mut clock, 9_000), !is_covered);
            assert!(unrenewed(&clock, 9_000).is_empty(), "the withdrawal is in flight");
        }
    }

    #[test]
    fn late_renewal_waits_until_the_record_is_withdrawn() {
        let mut clock = leading(500);
        clock.note_record(7, Record::new(200, true));
        assert!(waits(&mut clock, 300));
        let ids = withdraw(&mut clock, 1);
        clock.end_withdrawal(&ids, 1, false);
        assert!(waits(&mut clock, 300), "the proposal timed out");
        withdraw(&mut clock, 2);
        clock.handle(LeaseChange::Granted { id: 7, ttl_ms: 500 }, 1_000);
        clock.note_premature_record(7, 200);
        clock.note_appended(&ids, 2, 0);
        clock.end_withdrawal(&ids, 2, true);
        assert!(waits(&mut clock, 300), "the proposal was for an earlier lease");
        withdraw(&mut clock, 3);
        clock.end_withdrawal(&ids, 3, true);
        assert!(!waits(&mut clock, 300));
    }
}
