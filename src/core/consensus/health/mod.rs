//! One verdict on the health of a member. It decides the end of watches, the resignation of a leader and the diagnosis, and is one
//! input of readiness.
//!
//! Each member measures its waits for the CPU, the disk and the store ([`meter`]), and reports them with heartbeats ([`report`]). The leader
//! also measures its wait for each peer. If the report of that peer does not explain the wait, the link is the cause.
//!
//! Each impairment is reported. A leader resigns only for one that delays its work, which a slow or hung disk often does not.
//!
//! The verdict never affects safety. A wrong one costs a leader change, whose rate is limited ([`backoff`]).

mod backoff;
mod meter;
mod report;
mod verdict;

use std::collections::BTreeMap;
use std::time::Duration;

use raft::eraftpb::{Message, MessageType};

use crate::consensus::{LogIndex, Term};
use backoff::Backoff;
pub use meter::Wait;
use meter::{Meter, Pace};
use report::Report;
pub use verdict::{HealthVerdict, Impairment, Resource, Stall};

/// A short election timeout must not turn ordinary delays into impairments.
const MIN_PERIOD_MS: u64 = 1_000;
/// Periods without progress after which a member is not ready. With the defaults, this is less than the request timeout.
const STALL_PERIODS: u64 = 4;
/// Periods without a leader after which a member is cut off. This outlasts an election with a split vote.
const ISOLATED_PERIODS: u64 = 5;
/// Periods that a report covers. Members execute a large command at slightly different times.
const REPORTED_PERIODS: usize = 4;
/// Periods for which the last report of a hung member is shown. It can send no further report after a leader change (rule 3).
const HUNG_REPORT_PERIODS: u64 = 60;
/// Two waits differ clearly if one is this many times the other. Overload and large commands delay all members about equally.
const CLEAR_FACTOR: u64 = 4;
/// The reported wait of a member that accepts no entries until it has applied earlier ones.
const SATURATED_MS: u64 = 3_600_000;

/// Returns the time without progress after which the verdict makes a member unready.
pub fn stall_limit(election_timeout: Duration) -> Duration {
    election_timeout.max(Duration::from_millis(MIN_PERIOD_MS)) * STALL_PERIODS as u32
}

/// The progress of the threads and the transport at a tick.
#[derive(Debug, Clone, Default)]
pub struct Vitals {
    /// Ticks that were skipped before this one, because the process did not run.
    pub missed_ticks: u64,
    /// Identifies the current write or sync of the log.
    pub log_operation: Option<u64>,
    /// Identifies the current step of apply. A large command has many steps, and the installation of a snapshot has none.
    pub store_operation: Option<u64>,
    /// For each peer, a counter that rises while a large batch is arriving there.
    pub transfers: BTreeMap<u64, u64>,
    /// Requests with writes do not reach the leader.
    pub cannot_forward: bool,
    /// Such a request has timed out recently. The link may have recovered, or it may pass only small packets.
    pub forward_timed_out: bool,
    /// For each peer, the shortest recent round trip.
    pub round_trips_ms: BTreeMap<u64, u64>,
}

/// A condition on member IDs.
pub(super) type Selection<'a> = &'a dyn Fn(u64) -> bool;

/// The state of Raft at a tick.
pub(super) struct RaftFacts<'a> {
    pub(super) tick_ms: u64,
    pub(super) election_ticks: u64,
    pub(super) term: Term,
    /// The leader, unless it is silent.
    pub(super) leader: Option<u64>,
    pub(super) commit_index: LogIndex,
    pub(super) last_index: LogIndex,
    /// `None` on a witness, which need not receive committed entries.
    pub(super) applied_index: Option<LogIndex>,
    pub(super) applied_current_term: bool,
    /// See [`SATURATED_MS`].
    pub(super) is_saturated: bool,
    /// The index of an entry for which requests wait because of the local log.
    pub(super) awaits_disk: Option<LogIndex>,
    /// The age of the oldest command of this member that is in flight.
    pub(super) in_flight_ticks: u64,
    /// Empty except on the leader.
    pub(super) peers: Vec<PeerFacts>,
    /// Whether the members that satisfy a condition form a quorum.
    pub(super) is_quorum: &'a dyn Fn(Selection<'_>) -> bool,
}

/// The leader's knowledge of a peer.
pub(super) struct PeerFacts {
    pub(super) id: u64,
    pub(super) responds: bool,
    /// Ticks since the response to a heartbeat was due.
    pub(super) overdue_ticks: u64,
    /// The match index, if entries are due at the peer. Not while it gets a snapshot of the data, which can take any time.
    pub(super) awaited_after: Option<LogIndex>,
    /// Its requests do not reach the leader.
    pub(super) is_locked_out: bool,
}

#[derive(Debug, Clone, Copy, Default)]
struct Received {
    report: Report,
    term: Term,
    at_ms: u64,
}

/// The leader's measurement of the link to a peer.
#[derive(Debug)]
struct Link {
    /// The match index and the counter of [`Vitals::transfers`].
    outbound: Wait<(u64, Option<u64>)>,
    inbound: Wait<()>,
    meter: Meter,
}

/// Selects the cause among the impairments of one member. Each resource can delay the later ones. A stall precedes slowness.
fn first_cause(impairments: [Option<Impairment>; 4]) -> Option<Impairment> {
    impairments.into_iter().flatten().min_by_key(|impairment| !impairment.stalled)
}

#[derive(Debug)]
pub(super) struct Health {
    id: u64,
    now_ms: u64,
    term: Term,
    cpu: Meter,
    disk: Meter,
    store: Meter,
    /// The waits of requests for the disk.
    disk_effect: Meter,
    disk_effect_wait: Wait,
    log_wait: Wait,
    store_wait: Wait,
    commit_wait: Wait,
    /// The applied index and the step of apply.
    apply_wait: Wait<(u64, Option<u64>)>,
    forward_wait: Wait,
    leader_wait: Wait<()>,
    links: BTreeMap<u64, Link>,
    round_trips_ms: BTreeMap<u64, u64>,
    own_report: Report,
    reports: BTreeMap<u64, Received>,
    /// Two, so that a history of slow disks does not keep a leader that commits nothing.
    local_backoff: Backoff,
    network_backoff: Backoff,
    verdict: HealthVerdict,
    /// The impairment of this member that delays requests. The verdict can name another one.
    harm: Option<Impairment>,
}

impl Health {
    pub(super) fn new(id: u64) -> Health {
        Health {
            id,
            now_ms: 0,
            term: 0,
            cpu: Meter::new(Resource::Cpu),
            disk: Meter::new(Resource::Disk),
            store: Meter::new(Resource::Store),
            disk_effect: Meter::new(Resource::Disk),
            disk_effect_wait: Wait::default(),
            log_wait: Wait::default(),
            store_wait: Wait::default(),
            commit_wait: Wait::default(),
            apply_wait: Wait::default(),
            forward_wait: Wait::default(),
            leader_wait: Wait::default(),
            links: BTreeMap::new(),
            round_trips_ms: BTreeMap::new(),
            own_report: Report::default(),
            reports: BTreeMap::new(),
            local_backoff: Backoff::default(),
            network_backoff: Backoff::default(),
            verdict: HealthVerdict::default(),
            harm: None,
        }
    }

    pub(super) fn verdict(&self) -> &HealthVerdict {
        &self.verdict
    }

    /// Adds the report of this member to an outgoing message. A report of an earlier term describes another role.
    pub(super) fn annotate(&self, message: &mut Message) {
        if message.term == self.term {
            self.own_report.write(message);
        }
    }

    /// Records the report in an incoming message. `term` is the current term of this member.
    pub(super) fn note(&mut self, message: &Message, term: Term) {
        let Some(report) = Report::read(message) else { return };
        if message.term < term {
            return;
        }
        if message.get_msg_type() != MessageType::MsgHeartbeatResponse {
            self.note_leader(message.term, report.impairment);
        }
        let received = Received {
            report,
            term: message.term,
            at_ms: self.now_ms,
        };
        self.reports.insert(message.from, received);
    }

    /// Returns the latest report of a peer in the current term.
    fn report_of(&self, id: u64) -> Report {
        let current = self.reports.get(&id).filter(|received| received.term == self.term);
        current.map_or_else(Report::default, |received| received.report)
    }

    /// Returns an index up to which the peer has all committed entries, or 0 without a report.
    pub(super) fn commit_index_of(&self, id: u64) -> LogIndex {
        self.report_of(id).commit_index
    }

    pub(super) fn set_failed_read(&mut self, has_failed_read: bool) {
        self.own_report.has_failed_read = has_failed_read;
    }

    pub(super) fn has_failed_read(&self) -> bool {
        self.own_report.has_failed_read
    }

    pub(super) fn set_backlog(&mut self, has_backlog: bool) {
        self.own_report.has_backlog = has_backlog;
    }

    pub(super) fn reports_backlog(&self, id: u64) -> bool {
        self.report_of(id).has_backlog
    }

    /// Whether the peer has yet to apply the log of earlier terms, or has a backlog since then. 0.7.0 reports neither.
    pub(super) fn reports_unapplied_log(&self, id: u64) -> bool {
        let report = self.report_of(id);
        report.awaits_term || report.has_backlog
    }

    /// Whether the peer has reported in this term that it has applied its log.
    pub(super) fn reports_applied_log(&self, id: u64) -> bool {
        self.report_of(id).commit_index > 0 && !self.reports_unapplied_log(id)
    }

    /// Whether the peer has reported in this term that it has no fault.
    pub(super) fn reports_no_fault(&self, id: u64) -> bool {
        let report = self.report_of(id);
        report.commit_index > 0 && report.impairment.is_none() && !report.has_failed_read
    }

    pub(super) fn reports_long_wait(&self, id: u64) -> bool {
        self.report_of(id).longest_wait_ms >= MIN_PERIOD_MS / 2
    }

    /// Whether the peer drops new entries until it has applied earlier ones.
    pub(super) fn reports_saturation(&self, id: u64) -> bool {
        self.report_of(id).longest_wait_ms >= SATURATED_MS
    }

    pub(super) fn round_trip_ms(&self, id: u64) -> Option<u64> {
        self.round_trips_ms.get(&id).copied()
    }

    fn note_leader(&mut self, term: Term, impairment: Option<Impairment>) {
        let is_local = impairment.map(|found| found.is_local());
        self.local_backoff.note_leader(term, is_local == Some(true), self.now_ms);
        self.network_backoff.note_leader(term, is_local == Some(false), self.now_ms);
    }

    /// Updates the verdict. Called on every tick.
    pub(super) fn check(&mut self, vitals: &Vitals, raft: &RaftFacts<'_>) {
        let pace = Pace {
            tick_ms: raft.tick_ms,
            period_ms: MIN_PERIOD_MS.max(raft.election_ticks * raft.tick_ms),
        };
        if self.term != raft.term {
            self.term = raft.term;
            self.links.clear();
            self.commit_wait = Wait::default();
        }
        self.round_trips_ms.clone_from(&vitals.round_trips_ms);
        self.measure_resources(vitals, pace);
        let links = self.measure_links(vitals, raft, pace);
        let [cpu, disk, store] = [&self.cpu, &self.disk, &self.store].map(|meter| meter.impairment(self.id, pace));
        let network = self.own_network(&links, raft);
        let own = first_cause([cpu, disk, store, network]);
        self.harm = if self.measure_disk_effect(raft, pace) || mutant!(ResignWithoutEffect) {
            own
        } else {
            first_cause([cpu, None, store, network])
        };
        let impairments = self.name_culprits(own, &links, raft, pace);
        let verdict = HealthVerdict {
            impairments,
            ..self.measure_progress(vitals, raft, pace)
        };
        self.own_report.commit_index = raft.commit_index;
        self.own_report.awaits_term = !raft.applied_current_term;
        let leads = raft.leader == Some(self.id);
        // The backoff of the followers must count the reason of a resignation.
        self.own_report.impairment = if leads { self.harm.or(own) } else { own };
        self.own_report.longest_wait_ms = match raft.is_saturated {
            true => SATURATED_MS,
            false => self.longest_wait_ms(REPORTED_PERIODS),
        };
        if leads {
            self.note_leader(raft.term, self.own_report.impairment);
        }
        self.log_changes(&verdict);
        self.verdict = verdict;
    }

    fn longest_wait_ms(&self, periods: usize) -> u64 {
        let meters = [&self.cpu, &self.disk, &self.store];
        meters.iter().map(|meter| meter.longest_ms(periods)).max().unwrap_or(0)
    }

    fn measure_resources(&mut self, vitals: &Vitals, pace: Pace) {
        // A long pause or a jump of the clock is a single event, which the election timeout handles.
        let missed_ticks = vitals.missed_ticks.min(pace.period_ms / pace.tick_ms.max(1));
        for late_ticks in 0..=missed_ticks {
            self.now_ms += pace.tick_ms;
            self.cpu.record(late_ticks * pace.tick_ms, pace);
        }
        self.disk.record(self.log_wait.advance(vitals.log_operation, pace.tick_ms), pace);
        self.store
            .record(self.store_wait.advance(vitals.store_operation, pace.tick_ms), pace);
    }

    /// Returns whether requests wait for the disk: repeatedly, or for a disk that hangs.
    fn measure_disk_effect(&mut self, raft: &RaftFacts<'_>, pace: Pace) -> bool {
        let wait_ms = self.disk_effect_wait.advance(raft.awaits_disk, pace.tick_ms);
        self.disk_effect.record(wait_ms, pace);
        let hangs = self.disk.impairment(self.id, pace).is_some_and(|disk| disk.stalled);
        self.disk_effect.impairment(self.id, pace).is_some() || (hangs && wait_ms >= pace.period_ms / 2)
    }

    /// Returns the impaired links of a leader, each under the ID of its peer.
    fn measure_links(&mut self, vitals: &Vitals, raft: &RaftFacts<'_>, pace: Pace) -> Vec<Impairment> {
        self.links.retain(|id, _| raft.peers.iter().any(|peer| peer.id == *id));
        let mut impaired = Vec::new();
        for peer in &raft.peers {
            let report = self.report_of(peer.id);
            let link = self.links.entry(peer.id).or_insert_with(|| Link {
                outbound: Wait::default(),
                inbound: Wait::default(),
                meter: Meter::new(Resource::Network),
            });
            let mut awaited = peer.awaited_after.map(|index| (index, vitals.transfers.get(&peer.id).copied()));
            if mutant!(BlameFullLink) {
                awaited = peer.awaited_after.map(|index| (index, None));
            }
            // The restart of a peer says nothing about its link.
            if !peer.responds {
                awaited = None;
            }
            let mut wait_ms = link.outbound.advance(awaited, pace.tick_ms);
            // Without writes, heartbeats show the loss that delays reads and renewals.
            if peer.responds && awaited.is_none() {
                wait_ms = peer.overdue_ticks * pace.tick_ms;
            }
            // The peer has the entries and is busy with them.
            if report.longest_wait_ms.saturating_mul(CLEAR_FACTOR) >= wait_ms {
                wait_ms = 0;
            }
            link.meter.record(wait_ms, pace);
            // Both reports of the other direction come only after the fault has lasted.
            let is_locked_out = peer.is_locked_out || (peer.responds && report.is_blocked);
            let inbound_ms = link.inbound.advance(is_locked_out.then_some(()), pace.tick_ms);
            if is_locked_out {
                impaired.push(Impairment {
                    member: peer.id,
                    resource: Resource::Network,
                    stalled: true,
                    seconds: (inbound_ms + 2 * pace.period_ms) / 1000,
                });
            } else {
                impaired.extend(link.meter.impairment(peer.id, pace));
            }
        }
        impaired
    }

    /// If each quorum needs one of several impaired links, the fault is probably at their common end.
    fn own_network(&self, links: &[Impairment], raft: &RaftFacts<'_>) -> Option<Impairment> {
        let is_impaired = |id: u64| links.iter().any(|link| link.member == id);
        let is_silent = |id: u64| raft.peers.iter().any(|peer| peer.id == id && !peer.responds);
        if links.len() < 2 || (raft.is_quorum)(&|id| !is_impaired(id) && !is_silent(id)) {
            return None;
        }
        let mildest = links.iter().min_by_key(|link| (link.stalled, link.seconds));
        mildest.map(|link| Impairment { member: self.id, ..*link })
    }

    fn name_culprits(&mut self, own: Option<Impairment>, links: &[Impairment], raft: &RaftFacts<'_>, pace: Pace) -> Vec<Impairment> {
        let link_to = |id: u64| links.iter().copied().find(|link| link.member == id);
        let oldest_ms = self.now_ms.saturating_sub(HUNG_REPORT_PERIODS * pace.period_ms);
        self.reports.retain(|_, received| received.at_ms >= oldest_ms);
        let mut culprits = Vec::from_iter(own);
        for peer in &raft.peers {
            let reported = self.reports.get(&peer.id).and_then(|received| received.report.impairment);
            if let Some(reported) = reported
                && (peer.responds || reported.is_hung())
            {
                culprits.push(reported);
            } else if peer.responds && own.is_none() {
                // An impaired leader delays its links itself.
                culprits.extend(link_to(peer.id));
            }
        }
        culprits
    }

    /// Returns the effects on the clients of this member. Heartbeats and read barriers can succeed while no write completes.
    fn measure_progress(&mut self, vitals: &Vitals, raft: &RaftFacts<'_>, pace: Pace) -> HealthVerdict {
        let limit_ms = STALL_PERIODS * pace.period_ms;
        let leads = raft.leader == Some(self.id);
        let of_leader = raft.leader.map_or_else(Report::default, |leader| self.report_of(leader));

        let uncommitted = (leads && raft.last_index > raft.commit_index).then_some(raft.commit_index);
        let cannot_commit = self.commit_wait.advance(uncommitted, pace.tick_ms) >= limit_ms;
        let is_suspect = vitals.cannot_forward || vitals.forward_timed_out;
        let suspect_ms = self.forward_wait.advance(if is_suspect { raft.leader } else { None }, pace.tick_ms);
        // A past timeout only explains a wait. Without one, the link has recovered.
        let is_waiting = vitals.cannot_forward || raft.in_flight_ticks * pace.tick_ms >= pace.period_ms / 2;
        let cannot_forward = suspect_ms >= limit_ms && is_waiting;
        self.own_report.is_blocked = cannot_commit || cannot_forward;

        let commit_index = raft.commit_index.max(of_leader.commit_index);
        let is_behind = |applied: &u64| raft.leader.is_some() && (*applied < commit_index || !raft.applied_current_term);
        let behind = raft.applied_index.filter(is_behind);
        let step = behind.map(|applied| (applied, vitals.store_operation));
        let cannot_apply = self.apply_wait.advance(step, pace.tick_ms) >= limit_ms;

        let leaderless_ms = self.leader_wait.advance(raft.leader.is_none().then_some(()), pace.tick_ms);
        let is_isolated = leaderless_ms >= ISOLATED_PERIODS * pace.period_ms || (mutant!(CutOffInElection) && leaderless_ms > 0);
        let stall = if cannot_commit || of_leader.is_blocked {
            Some(Stall::Commit)
        } else if cannot_forward {
            Some(Stall::Forward)
        } else if cannot_apply {
            behind.map(Stall::Apply)
        } else {
            None
        };
        HealthVerdict {
            impairments: Vec::new(),
            stall,
            // While the leader cannot commit, a watch misses nothing, and no other member would serve it better.
            is_cut_off: (cannot_apply || is_isolated) && !mutant!(NeverCutOff),
        }
    }

    fn log_changes(&self, verdict: &HealthVerdict) {
        for impairment in &verdict.impairments {
            let earlier = self.verdict.of(impairment.member);
            if earlier.is_none_or(|earlier| earlier.resource != impairment.resource || (impairment.stalled && !earlier.stalled)) {
                tracing::warn!(member = impairment.member, resource = impairment.resource.name(), "{impairment}");
            }
        }
        if let (Some(earlier), None) = (self.verdict.of(self.id), verdict.of(self.id))
            && earlier.is_local()
        {
            tracing::info!(resource = earlier.resource.name(), "this member is no longer impaired");
        }
        if let (None, Some(reason)) = (self.verdict.stall, verdict.stall) {
            tracing::warn!(%reason, "writes are stalled, this member is not ready");
        }
    }

    /// Returns the impairment for which this member should give up the leadership now.
    pub(super) fn reason_to_resign(&self) -> Option<Impairment> {
        let own = self.harm?;
        if own.stalled && mutant!(StalledLeaderStays) {
            return None;
        }
        if !own.stalled && mutant!(SlowLeaderStays) {
            return None;
        }
        let has_waited = self.network_backoff.has_passed(self.now_ms) && (own.stalled || self.local_backoff.has_passed(self.now_ms));
        // A hung member would lose all leases during the backoff, and it cannot be elected again.
        (own.is_hung() || has_waited || mutant!(ResignWithoutBackoff)).then_some(own)
    }

    /// Whether a peer is free of the fault that this member has.
    pub(super) fn is_fitter(&self, peer: u64, own: Impairment) -> bool {
        if mutant!(ResignAmongEquals) {
            return true;
        }
        let report = self.report_of(peer);
        if own.is_local() {
            // The wait for a harmless disk would make each peer look better.
            let own_ms = match own.resource {
                Resource::Disk => self.longest_wait_ms(1),
                Resource::Cpu | Resource::Store | Resource::Network => self.cpu.longest_ms(1).max(self.store.longest_ms(1)),
            };
            return report.longest_wait_ms.saturating_mul(CLEAR_FACTOR) < own_ms;
        }
        // Only a leader uses its links to all peers, so an election must show whether those of this peer are better.
        let is_usable = report.impairment.is_none_or(|theirs| own.stalled && !theirs.is_hung());
        is_usable && report.longest_wait_ms < SATURATED_MS
    }
}
