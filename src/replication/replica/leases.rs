//! Lease expiry and renewal on the leader.
//!
//! A renewal is acknowledged only after a quorum has confirmed the leadership since its arrival. [`Renewal`]s are batched for the next
//! ReadIndex round and take effect when the round's index is applied locally. The time that a renewal spends in the server does not
//! count against its lease.
//!
//! `lease_clock` tracks the deadlines. The leader proposes `LeaseExpire`, and each member deletes the attached keys when it applies that
//! command. A large lease stays with the TTL 0 after each step, so that any leader proposes the next step.
//!
//! From feature level 5, `LeaseExpiries` records deadlines for the next leader, and withdraws them for a renewal. This relies on the order
//! of a leader's own proposals: within its term, they are applied in order or never.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::apply_delay::ApplyDelay;
use super::lease_clock::{LeaseClock, RenewOutcome};
use super::{LeaderError, LeaderReply, Replica};
use crate::replication::consensus::{Input, View};
use crate::state::command::{Body, LeaseExpire, LeaseExpiries, LeaseExpiry};
use crate::state::lease::{LeaseChange, STEP_KEYS};
use crate::state::level;
use crate::state::reader::LeaseInfo;

/// Maximum number of expiries proposed per tick, so that a mass expiry does not flood the queue.
const MAX_EXPIRIES_PER_TICK: usize = 1_000;
/// Maximum number of leases that a new leader loads per tick, so that heartbeats are not delayed.
const LOADED_PER_TICK: usize = 20_000;
/// Maximum number of expiries that are recorded per tick.
const RECORDED_PER_TICK: usize = 2_000;
/// Maximum number of expiries that a leadership transfer records. The other leases were renewed last, and get their full TTL.
const RECORDED_PER_TRANSFER: usize = 20_000;
/// Time after which a new leader records the leases that got their full TTL, so that the next crash does not repeat that.
const RECORD_INHERITED_AFTER_MS: u64 = 1_000;
/// Time for a holder to find a new leader and renew, in election timeouts.
const GRACE_ELECTIONS: u64 = 5;
/// Distinguishes renewal tokens from the runtime's read tokens.
const RENEWAL_TOKEN: u64 = 1 << 63;

/// A pending renewal.
#[derive(Debug, Clone, Copy)]
struct Renewal {
    ticket: u64,
    lease: u64,
    /// Requested remaining TTL, or `None` for the full TTL.
    left_ms: Option<u64>,
    /// Term in which the request arrived.
    term: u64,
    deadline_ms: u64,
}

/// A proposal that withdraws recorded expiries.
#[derive(Debug)]
struct Withdrawal {
    seq: u64,
    leases: BTreeSet<u64>,
}

/// Lease state of the leader.
#[derive(Debug, Default)]
pub(super) struct Leases {
    clock: LeaseClock,
    pub(super) delay: ApplyDelay,
    /// Leases that are not loaded into the clock yet.
    unloaded: Vec<LeaseInfo>,
    /// See [`RECORD_INHERITED_AFTER_MS`]. `None` afterwards.
    record_inherited_at_ms: Option<u64>,
    last_token: u64,
    /// Renewals for the next round.
    waiting: Vec<Renewal>,
    /// Renewals of in-flight rounds, by token.
    asked: BTreeMap<u64, Vec<Renewal>>,
    /// Index up to which lease changes have reached the clock.
    applied_index: u64,
    /// Confirmed renewals that wait for their read index to be applied.
    confirmed: VecDeque<(u64, Vec<Renewal>)>,
    /// Renewals that wait for the result of a proposed expiry.
    ending: Vec<Renewal>,
    /// Confirmed renewals that wait for the withdrawal of a recorded expiry.
    recorded: Vec<Renewal>,
    /// The proposal of a withdrawal. Further renewals wait for the next one.
    withdrawal: Option<Withdrawal>,
}

impl Leases {
    pub(super) fn new(applied_index: u64) -> Leases {
        Leases {
            applied_index,
            ..Leases::default()
        }
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(super) fn needs_withdrawal(&self) -> bool {
        self.withdrawal.is_none() && !self.recorded.is_empty()
    }

    /// See [`LeaseClock::next_recorded_end`].
    pub(super) fn next_recorded_end(&self) -> Option<u64> {
        self.clock.next_recorded_end()
    }
}

impl<F> Replica<F> {
    pub(super) fn note_lease_changes(&mut self, changes: Vec<LeaseChange>) {
        let is_recorded = self.reader.feature_level() >= level::FIFTH;
        let mut slow_grants = Vec::new();
        for change in changes {
            self.leases.clock.handle(change, is_recorded, self.now_ms);
            if let LeaseChange::Granted { id, ttl_ms } = change
                && self.runs_lease_clock()
                && self.is_recorded_too_early(id, ttl_ms)
            {
                slow_grants.push(id);
            }
        }
        self.record_expiries(slow_grants);
        for renewal in std::mem::take(&mut self.leases.ending) {
            self.renew(renewal);
        }
        if self.leases.clock.can_continue() && self.runs_lease_clock() {
            self.expire_leases();
        }
    }

    fn runs_lease_clock(&self) -> bool {
        self.leads() && self.leases.clock.term() == Some(self.core.leadership().0)
    }

    /// Proposes the expiry of leases whose TTL has elapsed.
    pub(super) fn run_lease_clock(&mut self, leads: bool, view: &View) {
        if !leads && !mutant!(ExpireOnFollowers) {
            self.leases.clock.step_down();
            self.leases.unloaded.clear();
            self.leases.delay = ApplyDelay::default();
            return;
        }
        if self.leases.clock.term() != Some(view.term) {
            self.leases.clock.lead(view.term);
            self.leases.unloaded = self.reader.leases();
            self.leases.record_inherited_at_ms = Some(self.now_ms + RECORD_INHERITED_AFTER_MS);
        }
        self.load_leases();
        self.expire_leases();
        if self.leases.record_inherited_at_ms.take_if(|at_ms| *at_ms <= self.now_ms).is_some() {
            self.pass_on_leases();
        }
        self.record_expiries(self.leases.clock.unrenewed(RECORDED_PER_TICK, self.now_ms));
    }

    fn expire_leases(&mut self) {
        let now_ms = self.now_ms;
        let settled_ms = self.leases.delay.settled_ms(now_ms);
        // A diverged lease table can be wrong. The next leader expires the leases.
        if self.reader.divergence(self.options.id).is_some() {
            return;
        }
        let retry_ms = 2 * self.election_timeout_ms();
        let keys_of = |id| self.reader.count_lease_keys(id, STEP_KEYS);
        let term = self.core.leadership().0;
        for id in self
            .leases
            .clock
            .take_expired((settled_ms, now_ms), MAX_EXPIRIES_PER_TICK, retry_ms, keys_of)
        {
            self.propose_duty(Body::LeaseExpire(LeaseExpire { id, term }));
        }
    }

    fn load_leases(&mut self) {
        let rest = self.leases.unloaded.len().saturating_sub(LOADED_PER_TICK);
        for lease in self.leases.unloaded.split_off(rest) {
            self.load_lease(lease.id);
        }
    }

    fn load_lease(&mut self, id: u64) {
        // The lease can have been removed since the list was read.
        if let Some(info) = self.reader.lease(id) {
            let left_ms = self.inherited_time(id);
            self.leases.clock.load(&info, left_ms, self.now_ms);
        }
    }

    /// Returns the time that a new leader gives a lease with a recorded expiry.
    fn inherited_time(&self, id: u64) -> Option<u64> {
        let ends_ms = self.reader.lease_expiry(id)?;
        let cluster_ms = self.core.stamp().0;
        // The holder may have been about to renew. Cluster time passes only under a leader, so the time since the expiry was part of this
        // grace period, and repeated failovers cannot extend it.
        let overdue_ms = cluster_ms.saturating_sub(ends_ms);
        let grace_ms = (GRACE_ELECTIONS * self.election_timeout_ms()).saturating_sub(overdue_ms);
        Some(
            ends_ms
                .saturating_add(self.commit_allowance_ms())
                .saturating_sub(cluster_ms)
                .max(grace_ms),
        )
    }

    // ---- recorded expiries

    /// Records the remaining times for the next leader.
    pub(super) fn pass_on_leases(&mut self) {
        self.record_expiries(self.leases.clock.recordable(RECORDED_PER_TRANSFER));
    }

    /// Returns the time that a new leader adds to a recorded expiry. A grant counts from the timestamp of its entry, but its client can count
    /// from the response.
    fn commit_allowance_ms(&self) -> u64 {
        self.election_timeout_ms() / 2
    }

    /// Returns whether a grant has taken so long that its recorded expiry must be postponed.
    fn is_recorded_too_early(&self, id: u64, ttl_ms: u64) -> bool {
        let needed_ms = self
            .core
            .stamp()
            .0
            .saturating_add(ttl_ms)
            .saturating_sub(self.commit_allowance_ms());
        ttl_ms != 0 && self.reader.lease_expiry(id).is_some_and(|ends_ms| ends_ms < needed_ms)
    }

    fn record_expiries(&mut self, leases: Vec<u64>) {
        if leases.is_empty() || !self.runs_lease_clock() || self.reader.feature_level() < level::FIFTH {
            return;
        }
        // A diverged lease table can have wrong TTLs.
        if self.reader.divergence(self.options.id).is_some() {
            return;
        }
        let cluster_ms = self.core.stamp().0;
        let mut changes = Vec::with_capacity(leases.len());
        for id in leases {
            if let Some(left_ms) = self.leases.clock.record(id, self.now_ms) {
                let ends_ms = Some(cluster_ms.saturating_add(left_ms));
                changes.push(LeaseExpiry { id, ends_ms });
            }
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

    /// Proposes the withdrawal for which renewals wait.
    pub(super) fn begin_withdrawal(&mut self) {
        if !self.leases.needs_withdrawal() || !self.runs_lease_clock() {
            return;
        }
        let leases: BTreeSet<u64> = self.leases.recorded.iter().map(|renewal| renewal.lease).collect();
        let Some(seq) = self.propose_expiries(leases.iter().map(|&id| LeaseExpiry { id, ends_ms: None }).collect()) else {
            return;
        };
        for &id in &leases {
            self.leases.clock.begin_withdrawal(id, seq);
        }
        self.leases.withdrawal = Some(Withdrawal { seq, leases });
    }

    /// Continues the waiting renewals if the withdrawal is among these proposals, which were applied or have timed out.
    pub(super) fn end_withdrawal(&mut self, proposals: &[u64], is_applied: bool) {
        let Some(Withdrawal { seq, leases }) = self.leases.withdrawal.take_if(|withdrawal| proposals.contains(&withdrawal.seq)) else {
            return;
        };
        for id in leases {
            self.leases.clock.end_withdrawal(id, seq, is_applied, self.now_ms);
        }
        for renewal in std::mem::take(&mut self.leases.recorded) {
            self.renew(renewal);
        }
    }

    /// After a leader change, returns the renewals that wait for a withdrawal to their callers, which try the next leader.
    pub(super) fn abandon_withdrawal(&mut self) {
        self.leases.withdrawal = None;
        for renewal in std::mem::take(&mut self.leases.recorded) {
            self.finish(renewal.ticket, Err(LeaderError::NoLeader));
        }
    }

    pub(super) fn remaining_of_lease(&self, lease: u64) -> Result<LeaderReply, LeaderError> {
        let info = self.reader.lease(lease).ok_or(LeaderError::LeaseNotFound { id: lease })?;
        let remaining_ms = self
            .leases
            .clock
            .remaining_ms(lease, self.now_ms)
            .or_else(|| self.inherited_time(lease));
        Ok(LeaderReply::Lease {
            ttl_ms: info.ttl_ms,
            remaining_ms: remaining_ms.unwrap_or(info.ttl_ms).min(info.ttl_ms),
        })
    }

    // ---- renewals

    pub(super) fn begin_renewal(&mut self, ticket: u64, (lease, left_ms): (u64, Option<u64>), deadline_ms: u64) {
        self.leases.clock.hold(lease, left_ms, deadline_ms);
        self.leases.waiting.push(Renewal {
            ticket,
            lease,
            left_ms,
            term: self.core.leadership().0,
            deadline_ms,
        });
    }

    /// Starts a ReadIndex round for the waiting renewals. Later renewals join the next round (rule 16).
    pub(super) fn begin_renewals(&mut self) {
        if self.leases.waiting.is_empty() || !self.core.can_begin_read() {
            return;
        }
        self.leases.last_token += 1;
        let token = RENEWAL_TOKEN | self.leases.last_token;
        let waiting = std::mem::take(&mut self.leases.waiting);
        self.leases.asked.insert(token, waiting);
        self.core.step(Input::Read(token));
    }

    /// Handles a confirmed round. Returns `false` if the token does not belong to renewals.
    pub(super) fn confirm_renewals(&mut self, token: u64, index: u64) -> bool {
        if token & RENEWAL_TOKEN == 0 {
            return false;
        }
        let renewals = self.leases.asked.remove(&token).unwrap_or_default();
        self.leases.confirmed.push_back((index, renewals));
        self.renew_applied(self.leases.applied_index);
        true
    }

    /// Executes the confirmed renewals up to `applied_index`. The clock must have all lease changes up to that index.
    pub(super) fn renew_applied(&mut self, applied_index: u64) {
        self.leases.applied_index = self.leases.applied_index.max(applied_index);
        while self
            .leases
            .confirmed
            .front()
            .is_some_and(|&(index, _)| index <= self.leases.applied_index)
        {
            let Some((_, renewals)) = self.leases.confirmed.pop_front() else {
                break;
            };
            for renewal in renewals {
                self.renew(renewal);
            }
        }
    }

    fn renew(&mut self, renewal: Renewal) {
        let Renewal {
            ticket,
            lease,
            left_ms,
            term,
            ..
        } = renewal;
        if self.core.leadership() != (term, self.options.id) {
            return self.finish(ticket, Err(LeaderError::NoLeader));
        }
        let mut renewed = self.leases.clock.renew(lease, left_ms, self.now_ms);
        if renewed == RenewOutcome::Gone && !self.leases.unloaded.is_empty() {
            self.load_lease(lease);
            renewed = self.leases.clock.renew(lease, left_ms, self.now_ms);
        }
        match renewed {
            RenewOutcome::Renewed { ttl_ms } => self.finish(
                ticket,
                Ok(LeaderReply::Lease {
                    ttl_ms,
                    remaining_ms: left_ms.unwrap_or(ttl_ms).min(ttl_ms),
                }),
            ),
            RenewOutcome::Gone => self.finish(ticket, Err(LeaderError::LeaseNotFound { id: lease })),
            RenewOutcome::Expiring => self.leases.ending.push(renewal),
            RenewOutcome::Recorded => {
                // The lease may not have been loaded when the renewal arrived.
                self.leases.clock.hold(lease, left_ms, renewal.deadline_ms);
                self.leases.recorded.push(renewal);
            }
            RenewOutcome::NotLeader => self.finish(ticket, Err(LeaderError::NoLeader)),
        }
    }

    /// Fails renewals whose deadline has passed.
    pub(super) fn time_out_renewals(&mut self) {
        let now_ms = self.now_ms;
        let leases = &mut self.leases;
        let lists = leases
            .asked
            .values_mut()
            .chain(leases.confirmed.iter_mut().map(|(_, renewals)| renewals));
        let mut expired = Vec::new();
        for renewals in lists.chain([&mut leases.waiting, &mut leases.ending, &mut leases.recorded]) {
            expired.extend(renewals.extract_if(.., |renewal| renewal.deadline_ms <= now_ms));
        }
        for renewal in expired {
            self.finish(renewal.ticket, Err(LeaderError::Timeout));
        }
    }
}
