//! Recorded expiries, from which the next leader continues. Without them, leader changes could keep an abandoned lease forever.
//!
//! From feature level 5, the state can have the expiry of a lease in cluster time. Each release since 0.4.0 trusts it.
//!
//! | Record | Written by | Withdrawn |
//! |---|---|---|
//! | Final | The leader, for a lease that has missed its renewal | For a late renewal, which waits for that commit |
//! | Provisional | A new leader, for a lease without a record. It is later than the expiry | For a renewal, which does not wait |
//! | Extended | The leader, instead of both after a late renewal. It is one TTL later than the expiry | The same |
//! | Premature | The apply of a grant, or 0.4.0 for a lease that is being renewed | Without a request |
//! | Kept | The apply of a grant with a long TTL. A new leader also keeps the final record of such a lease | For a renewal, which waits for that commit |
//!
//! A record *covers* a renewal if each later leader still gives the lease its TTL from the arrival of that renewal. This holds up to
//! one TTL before the recorded time. It holds permanently if the withdrawal is appended by then, even without a commit: a log that
//! lacks the withdrawal also lacks all later timestamps of this leader, so its cluster time is still early enough.
//!
//! A client that renews many leases in turn would pay one commit for each, and fall further behind. One late renewal therefore replaces
//! all records with extended ones. These are not replaced again, so an abandoned lease still expires. Kept records are replaced
//! only if the waits of similar leases add up, because most of them belong to keys that are never renewed.
//!
//! This relies on the order of a leader's own proposals: within its term, they are applied in order or never.
//!
//! *Effects*
//!
//! Together, leader changes can delay an expiry to about 2.4 times the TTL, or to 3.4 times if other leases are renewed late.
//!
//! | Lease at a leader change | Expiry |
//! |---|---|
//! | Has a long TTL and was never renewed, or has missed its renewal | Unchanged, but its holder gets five election timeouts once, at most the TTL |
//! | Any other | After its full TTL. All further leader changes together add at most 75 % of the TTL and a few seconds |
//! | Any lease was renewed late | Up to one TTL later, once |
//!
//! Besides the cases above, a renewal waits for one commit after a slow grant while other clients wrote, after a leader has crashed within
//! half a TTL of its election, and directly after a leader of 0.4.0 was replaced.

use crate::replica::Replica;
use crate::replica::lease_clock::{Inherited, Record};
use crate::state::command::{Body, LeaseExpiries, LeaseExpiry};
use crate::state::level;
use crate::state::reader::LeaseInfo;

/// Maximum number of expiries that are recorded per tick, and of records that are withdrawn for an extension.
const RECORDED_PER_TICK: usize = 2_000;
/// From this TTL, a punctual holder has time for one commit, and a restart of the TTL would be the greater harm.
const LONG_TTL_MS: u64 = 60_000;
/// Time after a slow grant in which its first renewal needs no commit. etcd's Go client waits only 5 s for that response.
const FIRST_RENEWAL_MS: u64 = 2_000;
/// Time for a holder to find a new leader and renew, in election timeouts.
const GRACE_ELECTIONS: u64 = 5;
/// The time that a new leader adds to each record. 0.4.0 adds half of its election timeout, which is the same by default.
const MARGIN_MS: u64 = 500;
/// The remainder of a recorded time by this number gives its [`Kind`]. A wrong kind cannot make a lease expire early.
const KIND_STEP_MS: u64 = 1_024;

/// A premature record looks like a final one that has more time left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Final,
    Provisional,
    Extended,
}

impl Kind {
    fn of(ends_ms: u64) -> Kind {
        match ends_ms % KIND_STEP_MS {
            0 => Kind::Provisional,
            1 => Kind::Extended,
            _ => Kind::Final,
        }
    }

    /// Returns the time that the record adds to the expiry.
    fn added_ms(self, ttl_ms: u64) -> u64 {
        match self {
            Kind::Final => 0,
            // A holder needs more than half, because its new leader can be further away.
            Kind::Provisional => ttl_ms - ttl_ms / 4,
            Kind::Extended => ttl_ms,
        }
    }

    /// Returns the time to record for a lease that expires at `expiry_ms`.
    fn recorded_time(self, expiry_ms: u64, ttl_ms: u64) -> u64 {
        let ends_ms = expiry_ms.saturating_add(self.added_ms(ttl_ms));
        let step_ms = ends_ms.checked_next_multiple_of(KIND_STEP_MS).unwrap_or(ends_ms);
        match self {
            Kind::Final if Kind::of(ends_ms) == Kind::Final => ends_ms,
            Kind::Final => ends_ms.saturating_add(2),
            Kind::Provisional => step_ms,
            Kind::Extended => step_ms.saturating_add(1),
        }
    }
}

/// Returns whether a record stays until the next renewal, which waits for its withdrawal.
pub fn is_kept_record(ends_ms: u64, ttl_ms: u64) -> bool {
    ttl_ms >= LONG_TTL_MS && Kind::of(ends_ms) == Kind::Final
}

impl<F> Replica<F> {
    /// Returns the time that a new leader gives a lease with a recorded expiry.
    pub(super) fn inherited_time(&self, ends_ms: u64, ttl_ms: u64) -> u64 {
        let cluster_ms = self.core.stamp().0;
        // A leader of 0.4.0 with the same election timeout has counted on half of it for its grants.
        let margin_ms = MARGIN_MS.max(self.election_timeout_ms() / 2);
        let left_ms = ends_ms.saturating_add(margin_ms).saturating_sub(cluster_ms);
        // The holder may have been about to renew. Cluster time passes only under a leader, so the time since the expiry was part of this
        // grace period, and repeated failovers cannot extend it.
        let expiry_ms = ends_ms.saturating_sub(Kind::of(ends_ms).added_ms(ttl_ms));
        let overdue_ms = cluster_ms.saturating_sub(expiry_ms);
        let grace_ms = (GRACE_ELECTIONS * self.election_timeout_ms()).saturating_sub(overdue_ms);
        left_ms.max(grace_ms)
    }

    /// Returns the last cluster time at which a record covers a renewal.
    fn covers_until(&self, ends_ms: u64, ttl_ms: u64) -> u64 {
        // The next leader can have another election timeout, or run 0.4.0.
        let margin_ms = MARGIN_MS.min(self.election_timeout_ms() / 2);
        ends_ms.saturating_add(margin_ms).saturating_sub(ttl_ms)
    }

    pub(super) fn inherit_record(&self, ends_ms: u64, lease: &LeaseInfo) -> Inherited {
        let ttl_ms = lease.ttl_ms;
        let kind = Kind::of(ends_ms);
        if is_kept_record(ends_ms, ttl_ms) {
            return Inherited {
                left_ms: self.inherited_time(ends_ms, ttl_ms),
                record: Record::kept(self.covers_until(ends_ms, ttl_ms), lease),
                is_premature: false,
            };
        }
        let is_premature = kind == Kind::Final && ends_ms.saturating_sub(self.core.stamp().0) > ttl_ms / 2;
        Inherited {
            left_ms: self.inherited_time(ends_ms, ttl_ms),
            record: Record::new(self.covers_until(ends_ms, ttl_ms), kind != Kind::Extended && !is_premature),
            is_premature,
        }
    }

    /// Notes the record that a grant has written.
    pub(super) fn note_grant_record(&mut self, id: u64, ttl_ms: u64) {
        if self.reader.feature_level() < level::RECORDED_LEASE_EXPIRY {
            return;
        }
        // Without a record in the state, a proposal for an earlier lease with this ID can still add one.
        let ends_ms = self.reader.lease_expiry(id).unwrap_or(0);
        let covers_until_ms = self.covers_until(ends_ms, ttl_ms);
        let cluster_ms = self.core.stamp().0;
        if is_kept_record(ends_ms, ttl_ms)
            // After a slow commit, the record is too early for a client that counts the TTL from the response.
            && cluster_ms <= covers_until_ms
            // A withdrawal for an earlier lease with this ID would remove the record unnoticed.
            && !self.leases.withdrawals.values().any(|ids| ids.contains(&id))
            && let Some(lease) = self.reader.lease(id)
        {
            return self.leases.clock.note_record(id, Record::kept(covers_until_ms, &lease));
        }
        if ttl_ms >= LONG_TTL_MS {
            self.leases.clock.expect_renewal(id, self.now_ms + FIRST_RENEWAL_MS);
        }
        self.leases.clock.note_premature_record(id, covers_until_ms);
        // The grants of one tick share a withdrawal, unless a slow commit has used up a part of the covered time.
        let granted_ms = ends_ms.saturating_sub(ttl_ms);
        if cluster_ms.saturating_sub(granted_ms) > self.options.tick_ms {
            self.leases.clock.hurry_withdrawal();
        }
    }

    /// Withdraws the unwanted records and writes the missing ones. Called on every tick.
    pub(super) fn update_records(&mut self) {
        let waiting = self.leases.recorded.iter().map(|renewal| renewal.lease);
        self.leases.clock.limit_waits(waiting, self.options.tick_ms, self.now_ms);
        self.leases.clock.extend_records(RECORDED_PER_TICK, self.now_ms);
        self.withdraw_records();
        self.record_expiries();
    }

    fn record_expiries(&mut self) {
        // A diverged lease table can have wrong TTLs.
        if !self.runs_lease_clock()
            || self.reader.feature_level() < level::RECORDED_LEASE_EXPIRY
            || self.reader.divergence(self.options.id).is_some()
        {
            return;
        }
        let cluster_ms = self.core.stamp().0;
        let settled_ms = self.leases.delay.settled_ms(self.now_ms);
        let mut changes = Vec::new();
        for lease in self.leases.clock.unrenewed(RECORDED_PER_TICK, settled_ms) {
            let left_ms = lease.ends_ms.saturating_sub(self.now_ms).min(lease.ttl_ms);
            // Only the record of a slow grant is written this early.
            let is_kept = lease.ttl_ms >= LONG_TTL_MS && !lease.may_be_punctual && left_ms > lease.ttl_ms / 2;
            let kind = if is_kept {
                Kind::Final
            } else if self.leases.clock.has_late_holder(self.now_ms) {
                Kind::Extended
            } else if lease.may_be_punctual {
                Kind::Provisional
            } else {
                Kind::Final
            };
            let ends_ms = kind.recorded_time(cluster_ms.saturating_add(left_ms), lease.ttl_ms);
            let covers_until_ms = self.covers_until(ends_ms, lease.ttl_ms);
            let record = if is_kept && let Some(info) = self.reader.lease(lease.id) {
                Record::kept(covers_until_ms, &info)
            } else {
                Record::new(covers_until_ms, kind != Kind::Extended)
            };
            self.leases.clock.note_record(lease.id, record);
            changes.push(LeaseExpiry {
                id: lease.id,
                ends_ms: Some(ends_ms),
            });
        }
        self.propose_expiries(changes);
    }

    /// Returns the sequence number of the proposal, unless there are no changes.
    fn propose_expiries(&mut self, leases: Vec<LeaseExpiry>) -> Option<u64> {
        if leases.is_empty() {
            return None;
        }
        let term = self.core.leadership().0;
        self.propose_duty(Body::LeaseExpiries(LeaseExpiries { term, leases }))
    }

    /// Proposes the withdrawal that cannot wait for the next tick.
    pub(in crate::replica) fn begin_withdrawal(&mut self) {
        if self.leases.needs_withdrawal() {
            self.withdraw_records();
        }
    }

    fn withdraw_records(&mut self) {
        let leases = self.leases.clock.take_unwanted_records();
        if !self.runs_lease_clock() || mutant!(KeepRecordedExpiry) {
            return;
        }
        let Some(seq) = self.propose_expiries(leases.iter().map(|&id| LeaseExpiry { id, ends_ms: None }).collect()) else {
            return;
        };
        self.leases.clock.begin_withdrawal(&leases, seq);
        self.leases.withdrawals.insert(seq, leases);
    }

    /// Handles the withdrawals among these proposals, which follow the newest timestamp in the log.
    pub(super) fn note_appended_withdrawals(&mut self, proposals: &[u64]) {
        let mut has_withdrawal = false;
        for seq in proposals {
            if let Some(leases) = self.leases.withdrawals.get(seq) {
                self.leases.clock.note_appended(leases, *seq, self.leases.newest_stamp_ms);
                has_withdrawal = true;
            }
        }
        if has_withdrawal {
            self.retry_recorded_renewals();
        }
    }

    /// Handles the withdrawals among these proposals, which were applied or have timed out.
    pub(in crate::replica) fn end_withdrawal(&mut self, proposals: &[u64], is_applied: bool) {
        let mut has_withdrawal = false;
        for seq in proposals {
            if let Some(leases) = self.leases.withdrawals.remove(seq) {
                self.leases.clock.end_withdrawal(&leases, *seq, is_applied);
                has_withdrawal = true;
            }
        }
        if has_withdrawal {
            self.retry_recorded_renewals();
        }
    }

    /// After a leader change, returns the renewals that wait for a withdrawal to their callers, which try the next leader.
    pub(in crate::replica) fn abandon_withdrawal(&mut self) {
        self.leases.withdrawals.clear();
        self.retry_recorded_renewals();
    }

    fn retry_recorded_renewals(&mut self) {
        for renewal in std::mem::take(&mut self.leases.recorded) {
            self.renew(renewal);
        }
    }
}
