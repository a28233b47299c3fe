//! Lease expiry and renewal on the leader.
//!
//! A renewal is acknowledged only after a quorum has confirmed the leadership since its arrival. [`Renewal`]s are batched for the next
//! ReadIndex round and take effect when it completes. They wait for the apply of the round's index only if an entry can change their
//! lease. The time that a renewal spends in the server does not count against its lease.
//!
//! A relayed renewal needs no round if its follower and the leader are a quorum. The follower relays only to the leader of its current
//! term, so neither had voted in a later term when the renewal arrived at the follower. Each later leader needs one of their votes. It is
//! therefore elected after that arrival, and gives the lease its full TTL, or continues from a record that covers the renewal. Either way,
//! the lease lasts its TTL from the time at which the holder sent the renewal.
//!
//! `lease_clock` tracks the deadlines. The leader proposes `LeaseExpire`, and each member deletes the attached keys when it applies that
//! command. A large lease stays with the TTL 0 after each step, so that any leader proposes the next step.
//!
//! `records` passes the deadlines on to the next leader.

mod appended;
mod records;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raft::eraftpb::Entry;

use self::appended::{Payload, Unapplied};
pub use self::records::is_kept_record;
use super::apply_delay::ApplyDelay;
use super::lease_clock::{LeaseClock, RenewOutcome};
use super::{LeaderError, LeaderReply, Replica};
use crate::consensus::proposals::Proposal;
use crate::consensus::{Input, LogIndex, Term, View};
use crate::state::command::{Body, Command, LeaseExpire, Stamp};
use crate::state::lease::{LeaseChange, STEP_KEYS};
use crate::state::level;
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
    term: Term,
    deadline_ms: u64,
}

/// Lease state of the leader.
#[derive(Debug, Default)]
pub(super) struct Leases {
    clock: LeaseClock,
    pub(super) delay: ApplyDelay,
    /// Leases that are not loaded into the clock yet.
    unloaded: Vec<LeaseInfo>,
    /// An upper bound of the timestamps in the log.
    newest_stamp_ms: u64,
    unapplied: Unapplied,
    last_token: u64,
    /// Renewals for the next round.
    waiting: Vec<Renewal>,
    /// Renewals of in-flight rounds, by token.
    asked: BTreeMap<u64, Vec<Renewal>>,
    /// Index up to which lease changes have reached the clock.
    pub(super) applied_index: LogIndex,
    /// Confirmed renewals that wait for their read index to be applied.
    confirmed: BTreeMap<LogIndex, Vec<Renewal>>,
    /// Renewals that wait for the result of a proposed expiry.
    ending: Vec<Renewal>,
    /// Confirmed renewals that wait for the withdrawal of a recorded expiry.
    recorded: Vec<Renewal>,
    /// The leases of the withdrawals in flight, by sequence number.
    withdrawals: BTreeMap<u64, BTreeSet<u64>>,
}

impl Leases {
    pub(super) fn new(applied_index: LogIndex) -> Leases {
        Leases {
            applied_index,
            ..Leases::default()
        }
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(super) fn needs_withdrawal(&self) -> bool {
        self.clock.is_withdrawal_urgent()
    }

    /// See [`LeaseClock::next_recorded_end`].
    pub(super) fn next_recorded_end(&self) -> Option<u64> {
        self.clock.next_recorded_end()
    }

    pub(super) fn assert_invariants(&self) {
        if let Some((read_index, _)) = self.confirmed.first_key_value() {
            assert!(*read_index > self.applied_index, "renewals wait for the applied index {read_index}");
        }
    }
}

impl<F> Replica<F> {
    pub(super) fn note_lease_changes(&mut self, changes: Vec<LeaseChange>) {
        for change in changes {
            self.leases.clock.handle(change, self.now_ms);
            if let LeaseChange::Granted { id, ttl_ms: ttl_ms @ 1.. } = change
                && self.leases.clock.contains(id)
            {
                self.note_grant_record(id, ttl_ms);
            }
        }
        for renewal in std::mem::take(&mut self.leases.ending) {
            self.renew(renewal);
        }
        if self.leases.clock.can_continue() && self.runs_lease_clock() {
            self.expire_leases();
        }
    }

    /// Reads the entries that this member has appended as the leader.
    pub(super) fn note_appended(&mut self, entries: &[Entry]) {
        if !self.runs_lease_clock() {
            return;
        }
        for entry in entries {
            let payload = Payload::of(entry);
            self.leases.unapplied.note(&payload, entry.index);
            self.note_appended_withdrawals(payload.proposals_of(self.options.id, self.options.boot));
            if let Some(Stamp(stamp_ms)) = Stamp::decode(&entry.context) {
                self.leases.newest_stamp_ms = self.leases.newest_stamp_ms.max(stamp_ms);
            }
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
            self.leases.newest_stamp_ms = self.core.stamp().0;
            self.leases.unapplied = Unapplied::default();
            for entry in self.core.unapplied_entries() {
                self.leases.unapplied.note(&Payload::of(entry), entry.index);
            }
        }
        self.load_leases();
        self.expire_leases();
        self.update_records();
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
        let due = self
            .leases
            .clock
            .take_expired((settled_ms, now_ms), MAX_EXPIRIES_PER_TICK, retry_ms, keys_of);
        if due.is_empty() {
            return;
        }
        for entry in self.core.undrained_entries() {
            self.leases.unapplied.note(&Payload::of(entry), entry.index);
        }
        // An expiry names only the ID, so it would also delete a later lease with that ID.
        let (mut postponed, expired): (Vec<u64>, Vec<u64>) = due.into_iter().partition(|id| self.may_be_granted_again(*id));
        // In the queue of proposals, a grant could overtake the expiry after that check.
        if !self.core.append_now(self.expiries_of(&expired)) {
            postponed.extend(expired);
        }
        for id in postponed {
            self.leases.clock.retry_expiry(id, now_ms + 1);
        }
    }

    fn expiries_of(&self, ids: &[u64]) -> Vec<Proposal> {
        let term = self.core.leadership().0;
        let expiry = |&id: &u64| {
            let command = Command {
                body: Some(Body::LeaseExpire(LeaseExpire { id, term })),
                ..Command::default()
            };
            // Each feature level has this command.
            Proposal::new(&command, level::FIRST, Arc::default(), 2 * self.options.election_ticks).ok()
        };
        ids.iter().filter_map(expiry).collect()
    }

    /// Returns whether the log has a grant of this ID that can succeed. A grant fails while the lease exists, so a client that repeats its
    /// grant does not postpone the expiry.
    fn may_be_granted_again(&self, id: u64) -> bool {
        if !self.leases.unapplied.has_grant(id) || mutant!(ExpireReusedId) {
            return false;
        }
        // If the state is ahead of the clock, `may_be_removed` can have read the later lease.
        self.may_be_removed(id) || self.reader.applied().index > self.leases.applied_index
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
            let inherited = self.reader.lease_expiry(id).map(|ends_ms| self.inherit_record(ends_ms, &info));
            self.leases.clock.load(&info, inherited, self.now_ms);
        }
    }

    pub(super) fn remaining_of_lease(&self, lease: u64) -> Result<LeaderReply, LeaderError> {
        let info = self.reader.lease(lease).ok_or(LeaderError::LeaseNotFound { id: lease })?;
        let remaining_ms = self.leases.clock.remaining_ms(lease, self.now_ms).or_else(|| {
            self.reader
                .lease_expiry(lease)
                .map(|ends_ms| self.inherited_time(ends_ms, info.ttl_ms))
        });
        Ok(LeaderReply::Lease {
            ttl_ms: info.ttl_ms,
            remaining_ms: remaining_ms.unwrap_or(info.ttl_ms).min(info.ttl_ms),
        })
    }

    // ---- renewals

    pub(super) fn begin_renewal(&mut self, ticket: u64, (lease, left_ms): (u64, Option<u64>), deadline_ms: u64, relayed_by: Option<u64>) {
        self.leases.clock.hold(lease, left_ms, deadline_ms);
        let renewal = Renewal {
            ticket,
            lease,
            left_ms,
            term: self.core.leadership().0,
            deadline_ms,
        };
        match relayed_by {
            Some(follower) if self.core.is_confirmed_by(follower) || mutant!(RenewWithoutQuorum) => {
                self.renew_confirmed(vec![renewal], self.core.commit_index());
            }
            Some(_) | None => self.leases.waiting.push(renewal),
        }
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
    pub(super) fn confirm_renewals(&mut self, token: u64, index: LogIndex) -> bool {
        if token & RENEWAL_TOKEN == 0 {
            return false;
        }
        let renewals = self.leases.asked.remove(&token).unwrap_or_default();
        self.renew_confirmed(renewals, index);
        true
    }

    /// Executes the renewals that no entry up to the read index can affect, and queues the others.
    fn renew_confirmed(&mut self, renewals: Vec<Renewal>, index: LogIndex) {
        for renewal in renewals {
            // Apply can wait for the local disk or a slow command.
            if index > self.leases.applied_index && (self.may_be_granted(renewal.lease) || self.may_be_removed(renewal.lease)) {
                self.leases.confirmed.entry(index).or_default().push(renewal);
            } else {
                self.renew(renewal);
            }
        }
    }

    /// Returns whether an entry that has not reached the clock can grant the lease. A follower can have acknowledged it.
    pub(super) fn may_be_granted(&self, id: u64) -> bool {
        !self.runs_lease_clock() || !self.leases.clock.contains(id) || self.leases.unapplied.has_grant(id)
    }

    /// Returns whether such an entry can remove the lease.
    fn may_be_removed(&self, id: u64) -> bool {
        // Any write can remove the lease that belongs to a key.
        self.leases.unapplied.has_removal(id) || self.reader.lease(id).is_none_or(|lease| lease.owned)
    }

    /// Executes the confirmed renewals up to `applied_index`. The clock must have all lease changes up to that index.
    pub(super) fn renew_applied(&mut self, applied_index: LogIndex) {
        if applied_index > self.leases.applied_index {
            self.leases.applied_index = applied_index;
            self.leases.unapplied.forget(applied_index);
        }
        while let Some(oldest) = self.leases.confirmed.first_entry()
            && *oldest.key() <= self.leases.applied_index
        {
            for renewal in oldest.remove() {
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
        if self.core.leadership() != (term, self.options.id) || !self.runs_lease_clock() {
            return self.finish(ticket, Err(LeaderError::NoLeader));
        }
        if !self.leases.unloaded.is_empty() && !self.leases.clock.contains(lease) {
            self.load_lease(lease);
        }
        // A transfer drops proposals. The successor would keep a record that delays the next renewal, so it gets this one.
        let cluster_ms = || {
            if self.core.view().transferring {
                u64::MAX
            } else {
                self.core.stamp().0
            }
        };
        let renewed = self.leases.clock.renew(lease, left_ms, self.now_ms, cluster_ms);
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
                if !self.core.view().transferring {
                    self.leases.clock.note_waiting_renewal(lease, self.now_ms);
                }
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
        let lists = leases.asked.values_mut().chain(leases.confirmed.values_mut());
        let mut expired = Vec::new();
        for renewals in lists.chain([&mut leases.waiting, &mut leases.ending, &mut leases.recorded]) {
            expired.extend(renewals.extract_if(.., |renewal| renewal.deadline_ms <= now_ms));
        }
        for renewal in expired {
            self.finish(renewal.ticket, Err(LeaderError::Timeout));
        }
    }
}
