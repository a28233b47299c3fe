//! The leader's duties that follow cluster time: it compacts the history, evicts idempotency records and expires tokens.
//!
//! A new leader continues at the time of the last entry, and the time since then is lost. While anything waits for its expiry, the leader
//! of an idle cluster therefore appends entries without an effect. Their interval is a fraction of the waiting time, which bounds the loss
//! of one failover. It is also a fraction of the leader's time in office, which bounds the loss of many.

use super::Replica;
use crate::consensus::View;
use crate::state::auth::command::{AuthChange, AuthCommand};
use crate::state::command::{Body, Compact, Evict};

/// The shortest interval of the entries that record the time.
const MIN_INTERVAL_MS: u64 = 1_000;
/// For tokens and leases: the divisor that gives the interval, and the longest interval.
const EXPIRY_PRECISION: u64 = 20;
const MAX_EXPIRY_INTERVAL_MS: u64 = 300_000;
/// For retention times: the divisor that gives the interval, and the tolerated delay of a compaction.
const RETENTION_PRECISION: u64 = 50;
/// A new leader does not reduce the interval of a retention time below this. Late history does no harm while nothing is written.
const NEW_LEADER_INTERVAL_MS: u64 = 30_000;
/// Ten years, the maximum of `history.retain`. It stands for an unlimited retention.
const UNLIMITED_MS: u64 = 3_650 * 86_400_000;

/// The times of the last proposals, on the local clock.
#[derive(Debug, Default)]
pub(super) struct Retention {
    compacted_ms: u64,
    recorded_ms: u64,
    /// The last term in which this member was the leader, and the start of that leadership.
    term: u64,
    leads_since_ms: u64,
    /// [`Observed::history_over_budget`](super::Observed::history_over_budget) at the last check.
    over_budget: u64,
}

impl<F> Replica<F> {
    /// Returns whether a compaction should not wait for the next check, because a write may wait for its space.
    pub(super) fn has_new_history_over_budget(&self) -> bool {
        // The value also grows in a busy cluster, which has no old history to gain.
        self.observed.history_over_budget > self.retention.over_budget
            && self.revision_at_age(self.options.retain_history_ms) > self.reader.compacted_revision()
    }

    pub(super) fn compact_history(&mut self) {
        self.retention.over_budget = self.observed.history_over_budget;
        let retain_ms = self.options.retain_history_ms;
        let compacted = self.reader.compacted_revision();
        // The interval of etcd's flags starts again with each restart, and can be as long as the retention.
        let interval_ms = self.options.compaction_interval_ms;
        let is_too_old = self.revision_at_age(retain_ms.saturating_add(retain_ms / RETENTION_PRECISION)) > compacted;
        let is_too_long = self.revision_at_age(interval_ms).saturating_sub(self.options.retain_revisions) > compacted;
        if self.now_ms - self.retention.compacted_ms < interval_ms && !is_too_old && !is_too_long {
            return;
        }
        let by_count = self.reader.revision().saturating_sub(self.options.retain_revisions);
        let by_size = self.retention.over_budget.min(self.revision_at_age(retain_ms));
        let by_age = self.revision_at_age(self.options.retain_small_history_ms);
        let revision = by_count.max(by_size).max(by_age);
        if revision > compacted {
            self.retention.compacted_ms = self.now_ms;
            self.propose_duty(Body::Compact(Compact { revision }));
        }
    }

    /// Returns the newest revision that is known to be `age_ms` old, or 0.
    fn revision_at_age(&self, age_ms: u64) -> u64 {
        let stamp_ms = self.core.stamp().0.checked_sub(age_ms);
        stamp_ms.and_then(|stamp_ms| self.reader.revision_before(stamp_ms)).unwrap_or(0)
    }

    pub(super) fn evict_idempotency(&mut self, view: &View) {
        let Some(up_to_stamp) = self.core.stamp().0.checked_sub(self.options.retain_idempotency_ms) else {
            return;
        };
        let oldest = self.reader.oldest_idempotency_stamp();
        if oldest.is_some_and(|oldest| oldest <= up_to_stamp) {
            self.propose_duty(Body::Evict(Evict {
                up_to_stamp,
                term: view.term,
            }));
        }
    }

    /// Proposes the expiry of tokens, because cluster time does not advance on the followers of an idle cluster.
    pub(super) fn expire_tokens(&mut self) {
        let now_ms = self.core.stamp().0;
        if self.reader.next_token_end().is_some_and(|ends_ms| ends_ms <= now_ms) {
            let change = Some(AuthChange::EndTokens(now_ms));
            self.propose_duty(Body::Auth(AuthCommand { change }));
        }
    }

    /// Records the time if no entry has done so within the interval. This also gives the last revision its sample.
    pub(super) fn record_idle_time(&mut self, view: &View) {
        if self.retention.term != view.term {
            self.retention.term = view.term;
            self.retention.leads_since_ms = self.now_ms;
        }
        // The last proposal may not be applied yet.
        let idle_ms = self.unrecorded_ms().min(self.now_ms - self.retention.recorded_ms);
        if idle_ms >= MIN_INTERVAL_MS && self.idle_interval_ms().is_some_and(|interval_ms| idle_ms >= interval_ms) {
            self.record_time();
        }
    }

    /// Records the time for the target of a leadership transfer.
    pub(super) fn pass_on_time(&mut self) {
        if self.unrecorded_ms() > self.options.tick_ms && self.idle_interval_ms().is_some() {
            self.record_time();
        }
    }

    fn unrecorded_ms(&self) -> u64 {
        self.core.stamp().0.saturating_sub(self.reader.cluster_time_ms())
    }

    /// Returns the time that may pass without an entry, or `None` if nothing waits for its expiry.
    fn idle_interval_ms(&self) -> Option<u64> {
        let in_office_ms = self.now_ms - self.retention.leads_since_ms;
        let for_expiry = |left_ms: u64| (left_ms.min(in_office_ms) / EXPIRY_PRECISION).min(MAX_EXPIRY_INTERVAL_MS);
        let for_retention = |retain_ms: u64| {
            let of_leader_ms = (in_office_ms / RETENTION_PRECISION).max(NEW_LEADER_INTERVAL_MS);
            (retain_ms / RETENTION_PRECISION).min(of_leader_ms)
        };
        let mut intervals = Vec::new();
        if let Some(ends_ms) = self.reader.next_token_end() {
            intervals.push(for_expiry(ends_ms.saturating_sub(self.core.stamp().0)));
        }
        if let Some(ends_ms) = self.leases.next_recorded_end() {
            intervals.push(for_expiry(ends_ms.saturating_sub(self.now_ms)));
        }
        let has_history = self.reader.revision() > self.reader.compacted_revision().max(1);
        if has_history && self.options.retain_history_ms < UNLIMITED_MS {
            // Followers know the age of the history only from the entries, so they stay frequent until all of it is clearly old.
            let (retain_ms, small_ms) = (self.options.retain_history_ms, self.options.retain_small_history_ms);
            let is_all_old = self.reader.recorded_revision_at_age(2 * retain_ms) == self.reader.revision();
            intervals.push(for_retention(if is_all_old { small_ms } else { retain_ms }));
        }
        if self.reader.oldest_idempotency_stamp().is_some() {
            intervals.push(for_retention(self.options.retain_idempotency_ms));
        }
        intervals.into_iter().min()
    }

    /// Proposes an entry that has only its timestamp. No entry has the term 0, so this command is void in each release.
    fn record_time(&mut self) {
        self.retention.recorded_ms = self.now_ms;
        self.propose_duty(Body::Evict(Evict { up_to_stamp: 0, term: 0 }));
    }
}
