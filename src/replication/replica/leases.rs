//! Lease expiry and renewal on the leader.
//!
//! A renewal is acknowledged only after a quorum has confirmed the leadership since its arrival. [`Renewal`]s are batched for the next
//! ReadIndex round and take effect when the round's index is applied locally. The time that a renewal spends in the server does not
//! count against its lease.
//!
//! `lease_clock` tracks the deadlines. The leader proposes `LeaseExpire`, and each member deletes the attached keys when it applies that
//! command. A large lease stays with the TTL 0 after each step, so that any leader proposes the next step.

use std::collections::{BTreeMap, VecDeque};

use super::apply_delay::ApplyDelay;
use super::lease_clock::{LeaseClock, RenewOutcome};
use super::{LeaderError, LeaderReply, Replica};
use crate::replication::consensus::{Input, View};
use crate::state::command::{Body, LeaseExpire};
use crate::state::lease::{LeaseChange, STEP_KEYS};
use crate::state::reader::LeaseInfo;

/// Maximum number of expiries proposed per tick, so that a mass expiry does not flood the queue.
const MAX_EXPIRIES_PER_TICK: usize = 1_000;
/// Maximum number of leases that a new leader loads per tick, so that heartbeats are not delayed.
const LOADED_PER_TICK: usize = 20_000;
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

/// Lease state of the leader.
#[derive(Debug, Default)]
pub(super) struct Leases {
    clock: LeaseClock,
    pub(super) delay: ApplyDelay,
    /// Leases that are not loaded into the clock yet.
    unloaded: Vec<LeaseInfo>,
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
}

impl<F> Replica<F> {
    pub(super) fn note_lease_changes(&mut self, changes: Vec<LeaseChange>) {
        for change in changes {
            self.leases.clock.handle(change, self.now_ms);
        }
        for renewal in std::mem::take(&mut self.leases.ending) {
            self.renew(renewal);
        }
        if self.leases.clock.can_continue() && self.leases.clock.term() == Some(self.core.leadership().0) && self.leads() {
            self.expire_leases();
        }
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
        }
        self.load_leases();
        self.expire_leases();
    }

    fn expire_leases(&mut self) {
        let now_ms = self.now_ms;
        let settled_ms = self.leases.delay.settled_ms(now_ms);
        // A diverged lease table can be wrong. The next leader resets each lease to its full TTL.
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
        let leases = &mut self.leases;
        if leases.unloaded.is_empty() {
            return;
        }
        let rest = leases.unloaded.len().saturating_sub(LOADED_PER_TICK);
        let mut loaded = leases.unloaded.split_off(rest);
        // Skip leases that were removed after the list was read.
        loaded.retain(|lease| self.reader.lease(lease.id).is_some());
        leases.clock.load(&loaded, self.now_ms);
    }

    pub(super) fn remaining_of_lease(&self, lease: u64) -> Result<LeaderReply, LeaderError> {
        let info = self.reader.lease(lease).ok_or(LeaderError::LeaseNotFound { id: lease })?;
        let remaining_ms = self.leases.clock.remaining_ms(lease, self.now_ms);
        Ok(LeaderReply::Lease {
            ttl_ms: info.ttl_ms,
            remaining_ms: remaining_ms.unwrap_or(info.ttl_ms),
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
        if renewed == RenewOutcome::Gone
            && !self.leases.unloaded.is_empty()
            && let Some(info) = self.reader.lease(lease)
        {
            self.leases.clock.load(&[info], self.now_ms);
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
        for renewals in lists.chain([&mut leases.waiting, &mut leases.ending]) {
            expired.extend(renewals.extract_if(.., |renewal| renewal.deadline_ms <= now_ms));
        }
        for renewal in expired {
            self.finish(renewal.ticket, Err(LeaderError::Timeout));
        }
    }
}
