//! Periodic maintenance. The leader expires leases, promotes caught-up learners, completes replacements, leaves joint configurations and
//! compacts history. Every member advertises its name and URLs, reports its state hash and logs divergence.

use std::sync::Arc;
use std::task::Poll;

use super::change::PendingConfChange;
use super::reconcile::{Reconciler, Step, sound_successor};
use super::{Fatal, Job, LeaderError, Replica};
use crate::consensus::proposals::{Gate, Proposal};
use crate::consensus::{Role, View};
use crate::state::command::{Body, Command, HashReport, MemberUpdate, MembershipChange};
use crate::state::level;

/// Interval between checks of history, idempotency records, state hashes and the local member record.
const SLOW_INTERVAL_MS: u64 = 1_000;
/// Timeout after which an automatic membership change is retried.
const CHANGE_WITHIN_MS: u64 = 5_000;
/// Timeout in ticks for a maintenance proposal. The next check proposes it again if necessary.
const PROPOSAL_TICKS: u64 = 200;

/// State of periodic maintenance.
#[derive(Debug, Default)]
pub(super) struct Duties {
    reconciler: Reconciler,
    checked_ms: u64,
    heartbeat: usize,
    /// The pending automatic membership change and its deadline.
    changing: Option<(PendingConfChange, u64)>,
    /// Last logged error of an automatic membership change.
    change_error: Option<LeaderError>,
    /// Time of the last check of the local member record. The first check runs as soon as a leader is known.
    published_ms: Option<u64>,
    /// Hash report that is proposed until it is applied.
    pub(super) hash_report: Option<HashReport>,
    /// Last logged quarantine reason.
    quarantine: Option<String>,
}

impl<F> Replica<F> {
    /// Runs the maintenance tasks that are due. Called on every tick.
    pub(super) fn run_duties(&mut self) {
        let view = self.core.view();
        let leads = view.role == Role::Leader && view.applied_current_term && !self.core.is_leading_witness();
        self.run_lease_clock(leads, &view);
        let is_slow = self.now_ms >= self.duties.checked_ms + SLOW_INTERVAL_MS;
        if is_slow {
            self.duties.checked_ms = self.now_ms;
            self.report_hash();
            self.compare_states(leads, &view);
            self.ask_whether_member(&view);
        }
        self.publish_self(&view);
        if !leads {
            self.duties.reconciler.forget();
            self.duties.changing = None;
            return;
        }
        self.duties.heartbeat += 1;
        if self.duties.heartbeat >= self.options.heartbeat_ticks {
            self.duties.heartbeat = 0;
            self.reconcile_members(&view);
            self.refresh_witnesses(&view);
        }
        if is_slow || self.has_new_history_over_budget() {
            self.compact_history();
        }
        if is_slow {
            self.evict_idempotency(&view);
            self.expire_tokens();
        }
        self.record_idle_time(&view);
    }

    pub(super) fn election_timeout_ms(&self) -> u64 {
        self.options.election_ticks * self.options.tick_ms
    }

    /// Proposes a command without waiting for its result. Returns its sequence number.
    pub(super) fn propose_duty(&mut self, body: Body) -> Option<u64> {
        let command = Command {
            body: Some(body),
            ..Command::default()
        };
        match Proposal::new(&command, self.reader.feature_level(), Arc::new(Gate::default()), PROPOSAL_TICKS) {
            Ok(proposal) => Some(self.core.propose(proposal)),
            Err(not_yet) => {
                tracing::debug!(
                    %not_yet,
                    "maintenance command not proposed, peers must be upgraded first"
                );
                None
            }
        }
    }
}

// ---- members

impl<F> Replica<F> {
    fn reconcile_members(&mut self, view: &View) {
        if let Some((change, deadline_ms)) = self.duties.changing.take() {
            self.follow_change(change, deadline_ms);
        }
        if self.duties.changing.is_some() {
            return;
        }
        let (progress, members) = (self.progress(), self.reader.members());
        match self.duties.reconciler.next_step(self.options.id, view, &progress, &members) {
            None => {}
            Some(Step::LeaveJoint) => self.leave_joint(),
            Some(Step::TransferLeader(best)) => {
                let to = self.fit_successor().unwrap_or(best);
                if self.is_fit_successor(to) {
                    self.transfer_to(to);
                }
            }
            Some(Step::Change(change)) => self.change_members(change),
        }
    }

    fn change_members(&mut self, change: MembershipChange) {
        match self.begin_change(change) {
            Ok(change) => self.follow_change(change, self.now_ms + CHANGE_WITHIN_MS),
            Err(error) => self.report_change_error(error),
        }
    }

    fn follow_change(&mut self, mut change: PendingConfChange, deadline_ms: u64) {
        match self.advance_change(&mut change, deadline_ms) {
            Poll::Pending => self.duties.changing = Some((change, deadline_ms)),
            Poll::Ready(Ok(())) => self.duties.change_error = None,
            Poll::Ready(Err(error)) => self.report_change_error(error),
        }
    }

    /// Logs an error once, because it can recur until an operator acts.
    fn report_change_error(&mut self, error: LeaderError) {
        if self.duties.change_error.as_ref() != Some(&error) {
            tracing::warn!(%error, "membership change failed, retrying");
            self.duties.change_error = Some(error);
        }
    }

    /// Makes a non-voter check its membership with its peers. A rejection stops this member.
    ///
    /// A voter that missed its removal learns of it when it campaigns. Three kinds of members would never send a request: a learner, which
    /// would serve stale data, a joining member with an unregistered data directory, and a removed member that waits for its removal
    /// notice. The check also proves to the leader that a learner can reach it.
    fn ask_whether_member(&mut self, view: &View) {
        if !view.voters.contains(&self.options.id) || self.reader.applied_index() == 0 {
            self.jobs.push(Job::AskWhetherMember);
        }
    }

    /// Updates this member's record with its configured name, URLs and feature level.
    fn publish_self(&mut self, view: &View) {
        let is_waiting = self.duties.published_ms.is_some_and(|at_ms| self.now_ms < at_ms + SLOW_INTERVAL_MS);
        if view.leader.is_none() || is_waiting {
            return;
        }
        self.duties.published_ms = Some(self.now_ms);
        let members = self.reader.members();
        let Some(record) = members.iter().find(|member| member.id == self.options.id) else {
            return;
        };
        let known_boot = self.reader.boots().get(&self.options.id).copied();
        if known_boot.is_some_and(|known| super::boot::is_outdated(self.options.boot, known)) {
            self.jobs.push(Job::Stop(Fatal::older_copy()));
            return;
        }
        let (own, advertised) = (&self.options.own, &self.options.advertised);
        // A sole voter can change its peer URL directly, because a wrong URL cannot cost votes. See `startup::addresses` for other cases.
        let is_alone = view.voters == [self.options.id];
        let own_peer_url = own.peer_url.as_deref().unwrap_or_default();
        let peer_url = is_alone.then(|| advertised.new_peer_url(&record.peer_url, own_peer_url));
        let (incarnation, feature_level) = (self.options.incarnation, self.options.feature_level);
        let update = MemberUpdate {
            id: self.options.id,
            name: advertised.news(|reported| &reported.name, &record.name, &own.name),
            client_url: advertised.news(|reported| &reported.client_url, &record.client_url, &own.client_url),
            peer_url: peer_url.flatten(),
            incarnation: (record.incarnation == 0).then_some(incarnation),
            feature_level: (record.feature_level != feature_level).then_some(feature_level),
            wanted_role: None,
            witness: !record.witness && self.core.is_witness(self.options.id) && self.reader.feature_level() >= level::WITNESSES,
        };
        let has_changes = update.name.is_some() || update.client_url.is_some() || update.peer_url.is_some();
        if !has_changes && self.options.advertised.note(&self.options.own) {
            self.jobs.push(Job::NoteAdvertised(self.options.own.clone()));
        }
        // Advertise every boot, even without changes. This detects a later start from an older copy of the data directory.
        let is_told = known_boot == Some(self.options.boot);
        if !is_told || has_changes || update.incarnation.is_some() || update.feature_level.is_some() || update.witness {
            self.propose_duty(Body::MemberUpdate(update));
        }
    }
}

// ---- divergence and health

impl<F> Replica<F> {
    fn report_hash(&mut self) {
        self.duties.hash_report.take_if(|report| !self.reader.lacks_hash_report(report));
        if let Some(report) = self.duties.hash_report.clone() {
            self.propose_duty(Body::HashReport(report));
        }
    }

    /// Logs changes of the quarantine status. A diverged leader transfers leadership, because it would expire leases from a wrong table and
    /// send its state to followers in snapshots.
    fn compare_states(&mut self, leads: bool, view: &View) {
        let own_id = self.options.id;
        let quarantine = self.reader.divergence(own_id).or_else(|| self.reader.disagreement());
        if quarantine != self.duties.quarantine {
            match &quarantine {
                Some(reason) => {
                    tracing::error!(
                        %reason,
                        "member is quarantined, replace it and keep its data directory for analysis"
                    )
                }
                None => tracing::info!("quarantine lifted, the members' states match again"),
            }
            self.duties.quarantine = quarantine;
        }
        let differs = |id| self.reader.divergence(id).is_some();
        if !leads || view.transferring || !differs(own_id) {
            return;
        }
        let is_sound = |id| !differs(id) && self.core.may_transfer_unasked(id);
        if let Some(to) = sound_successor(own_id, view, &self.core.progress(), is_sound) {
            self.transfer_to(to);
        }
    }

    /// Updates the health verdict and acts on it. Called on every tick.
    pub(super) fn check_health(&mut self) {
        self.core.set_failed_read(self.reader.has_failed_read());
        self.core
            .check_health(self.options.tick_ms, &self.observed.vitals, &self.observed.unreached_by);
        let reader = &self.reader;
        self.core.resign_if_impaired(|id| reader.divergence(id).is_none());
    }
}
