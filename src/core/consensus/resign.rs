//! A leader whose impairment delays clients gives up its role: it transfers the leadership, or else steps down. It then abstains from
//! elections.
//!
//! The module only starts and delays elections, so the safety of Raft does not depend on it.
//!
//! A leader resigns only if its peers form a quorum without it, and their waits are clearly shorter than its own. These cases keep the
//! leader:
//!
//! - No request waits for its disk. With the memory store, requests wait only after a membership or authentication change, in a new term,
//!   or at the limit of unsynced entries.
//! - Its CPU, store or network is slow but not stalled, and the disk of a data member hangs. That member cannot store a new term, so a
//!   leader change would end the service to its clients.
//! - A narrow or long link makes progress, which looks like overload.
//! - Only a minority of the voters cannot forward writes.

use raft::{Progress, ProgressState};

use super::health::{HealthVerdict, Impairment, PeerFacts, RaftFacts, Resource, Vitals};
use super::units::{LogIndex, Term, Tick};
use super::witness::is_on_standby;
use super::{Consensus, select_successor};

/// Election timeouts for which a member abstains after its resignation.
const ABSTENTION_TIMEOUTS: u64 = 30;
/// Election timeouts after which a failed transfer belongs to an earlier impairment.
pub(super) const ATTEMPT_TIMEOUTS: u64 = 10;

/// The last attempt of this member to resign.
#[derive(Debug, Clone, Copy)]
pub(super) struct Resignation {
    term: Term,
    tick: Tick,
}

pub(super) fn is_quorum(tracker: &raft::ProgressTracker, counts: &dyn Fn(u64) -> bool) -> bool {
    tracker.has_quorum(&tracker.iter().map(|(id, _)| *id).filter(|id| counts(*id)).collect())
}

impl Consensus {
    /// Returns the result of the last [`check_health`](Self::check_health).
    pub fn health(&self) -> &HealthVerdict {
        self.health.verdict()
    }

    /// Updates the verdict after a tick. The requests of the peers in `unreached_by` do not reach this member.
    pub fn check_health(&mut self, tick_ms: u64, vitals: &Vitals, unreached_by: &[u64]) {
        let raft = &self.node.raft;
        let last_index = raft.raft_log.last_index();
        let mut peers = Vec::new();
        if self.is_leader() {
            for (&id, progress) in raft.prs().iter().filter(|(id, _)| **id != raft.id) {
                let is_due = progress.matched < last_index && !is_on_standby(progress) && !self.needs_data_snapshot(id, progress);
                peers.push(PeerFacts {
                    id,
                    responds: self.responds(id),
                    overdue_ticks: self
                        .contacts
                        .last_response(id)
                        .map_or(0, |tick| (self.tick - tick).saturating_sub(self.options.heartbeat_ticks as u64)),
                    awaited_after: is_due.then_some(progress.matched),
                    is_locked_out: unreached_by.contains(&id),
                });
            }
        }
        let facts = RaftFacts {
            tick_ms,
            election_ticks: self.options.election_ticks as u64,
            term: raft.term,
            leader: self.is_led().then_some(raft.leader_id),
            commit_index: raft.raft_log.committed,
            last_index,
            applied_index: (!self.options.witness).then_some(self.delivery.applied_index()),
            applied_current_term: raft.apply_to_current_term(),
            is_saturated: self.is_apply_behind() || self.is_installing(),
            awaits_disk: self.entry_that_awaits_disk(),
            in_flight_ticks: self.proposals.in_flight_ticks(self.tick),
            peers,
            is_quorum: &|counts| is_quorum(raft.prs(), counts),
        };
        self.health.check(vitals, &facts);
        self.health.set_backlog(self.has_backlog());
    }

    /// Returns the index of an entry for which requests wait because of the local log.
    ///
    /// The peers commit without this member's sync, and the memory store applies most entries before it (`unsynced`).
    fn entry_that_awaits_disk(&self) -> Option<LogIndex> {
        let raft = &self.node.raft;
        let log = &raft.raft_log;
        if let Some(index) = self.delivery.first_held_index() {
            return Some(index);
        }
        // Unsynced entries stay in memory. New ones are dropped at the limit of the cache or at that of Raft.
        let is_full = self.is_apply_behind() || self.batching.full_at_index == Some(log.persisted);
        // A new leader serves after the sync of its first entry.
        if log.persisted < log.committed && (is_full || !raft.apply_to_current_term()) {
            return Some(log.persisted + 1);
        }
        let taken_index = self.delivery.taken_index();
        if taken_index < log.committed {
            return Some(taken_index + 1);
        }
        // The quorum can need a follower whose next entries are no longer cached.
        if log.committed < log.last_index() && self.node.store().is_fetching() {
            return Some(log.committed + 1);
        }
        None
    }

    /// Whether a member hangs, or lags and has reported a long wait. The verdict needs several seconds.
    pub(crate) fn may_be_hung(&self, id: u64) -> bool {
        let due = self.last_index_before(self.options.election_ticks);
        let lags = self.node.raft.prs().get(id).is_some_and(|progress| progress.matched < due);
        self.health().of(id).is_some_and(|found| found.is_hung()) || (lags && self.health.reports_long_wait(id))
    }

    fn needs_data_snapshot(&self, id: u64, progress: &Progress) -> bool {
        let lacks_compacted = progress.next_idx <= self.node.store().start().index;
        !self.is_witness(id) && (progress.state == ProgressState::Snapshot || lacks_compacted)
    }

    /// Gives up the leadership if the verdict asks for that and the peers can do better. `may_lead` excludes successors.
    pub fn resign_if_impaired(&mut self, may_lead: impl Fn(u64) -> bool) {
        // A witness has its own rules. A transfer ends within two election timeouts.
        if !self.is_leader() || self.options.witness || self.node.raft.lead_transferee.is_some() {
            return;
        }
        let term = self.node.raft.term;
        let attempt_ticks = ATTEMPT_TIMEOUTS * self.options.election_ticks as u64;
        let has_tried_transfer = self
            .resignation
            .is_some_and(|earlier| earlier.term == term && self.tick - earlier.tick <= attempt_ticks);
        let Some(reason) = self.health.reason_to_resign() else {
            // A transfer delays writes, so a failed one is not repeated at once.
            if self.health.has_failed_read() && !has_tried_transfer {
                self.transfer_to_intact_member(may_lead);
            } else if !has_tried_transfer {
                self.transfer_because_of_backlog(may_lead);
            }
            return;
        };
        // A member whose disk hangs serves its clients only until the next term, which it cannot store (rule 3). That is worse than a
        // slow leader. But if the requests wait for a slow disk, they already wait for the hung one.
        let hangs = |found: &Impairment| {
            let is_running = found.member == self.options.id || self.responds(found.member);
            is_running && found.stalled && found.resource == Resource::Disk && !self.is_witness(found.member)
        };
        if !reason.stalled && reason.resource != Resource::Disk && self.health().impairments.iter().any(hangs) {
            return;
        }
        let Some(to) = self.fitter_successor(reason, may_lead) else {
            return;
        };
        self.resignation = Some(Resignation { term, tick: self.tick });
        // Unlike a planned transfer, this one records no remaining TTLs, because renewals may have failed.
        if !has_tried_transfer || mutant!(NeverStepDown) {
            tracing::warn!(to, %reason, "this leader is impaired, transferring leadership");
            return self.node.transfer_leader(to);
        }
        tracing::warn!(%reason, "the leadership transfer failed, stepping down");
        self.node.raft.become_follower(term, raft::INVALID_ID);
        // The successor lacks entries of this member, but the other voters can elect it. This saves an election timeout.
        self.effects.messages.push(self.election_request(to));
        self.draw_election_timeout();
    }

    /// Records whether the store has failed a read.
    pub(crate) fn set_failed_read(&mut self, has_failed_read: bool) {
        self.health.set_failed_read(has_failed_read);
    }

    /// A leader with a corrupted store cannot send snapshots. It still commits writes, so it never steps down without a successor.
    fn transfer_to_intact_member(&mut self, may_lead: impl Fn(u64) -> bool) {
        let is_eligible = |id: u64| self.health.reports_no_fault(id) && self.log_keeps_up(id) && may_lead(id);
        let Some(to) = select_successor(self.options.id, &self.view().voters, &self.progress(), is_eligible) else {
            return;
        };
        self.resignation = Some(Resignation {
            term: self.node.raft.term,
            tick: self.tick,
        });
        tracing::warn!(to, "this leader cannot read its store, transferring leadership");
        self.node.transfer_leader(to);
    }

    fn fitter_successor(&self, reason: Impairment, may_lead: impl Fn(u64) -> bool) -> Option<u64> {
        let raft = &self.node.raft;
        let is_fit = |id: u64| id != raft.id && self.responds(id) && self.health.is_fitter(id, reason);
        // If each quorum needs this member, it would delay another leader just as much.
        if !is_quorum(raft.prs(), &is_fit) && !mutant!(ResignWithoutQuorum) {
            return None;
        }
        let has_witness = raft.prs().iter().any(|(id, _)| self.is_witness(*id));
        let mut peers = self.progress();
        for peer in &mut peers {
            // The acknowledgements can be lost.
            peer.match_index = peer.match_index.max(self.health.commit_index_of(peer.id));
        }
        let is_eligible = |id: u64| {
            // A quorum of data members has all committed entries. A witness can have discarded those that its peer lacks.
            let has_committed = peers
                .iter()
                .any(|peer| peer.id == id && peer.match_index >= raft.raft_log.committed);
            let has_data = !has_witness || has_committed || mutant!(ResignToLaggard);
            // An older release sends no reports. It can be just as slow, and it would never resign.
            let is_comparable = reason.stalled || self.health.commit_index_of(id) > 0;
            has_data && is_comparable && is_fit(id) && may_lead(id)
        };
        select_successor(raft.id, &self.view().voters, &peers, is_eligible)
    }

    /// Whether this member gives its peers a head start in elections. It still votes, and it leads again if no peer can.
    pub(super) fn abstains(&self) -> bool {
        let duration = ABSTENTION_TIMEOUTS * self.options.election_ticks as u64;
        let has_resigned = self.resignation.is_some_and(|resignation| self.tick < resignation.tick + duration);
        (has_resigned || self.health.has_failed_read()) && !mutant!(NeverAbstain)
    }
}

#[cfg(all(test, debug_assertions))]
mod tests {
    use raft::eraftpb::{Message, MessageType};

    use super::super::Input;
    use super::super::fuzzing::{PEERS, member_in, message};
    use super::*;

    /// Returns the successor of a leader that cannot read its store. The leader's log ends at 2.
    fn successor_after_failed_read(peers: [(LogIndex, bool); 2]) -> Option<u64> {
        let (mut leader, _) = member_in(2).unwrap();
        let (term, _) = leader.leadership();
        for (from, (index, has_backlog)) in PEERS.into_iter().zip(peers) {
            for kind in [MessageType::MsgAppendResponse, MessageType::MsgHeartbeatResponse] {
                leader.step(Input::Message(Message {
                    from,
                    index,
                    commit_term: u64::from(has_backlog && kind == MessageType::MsgHeartbeatResponse),
                    ..message(kind, term)
                }));
            }
        }
        leader.set_failed_read(true);
        leader.check_health(50, &Vitals::default(), &[]);
        leader.resign_if_impaired(|_| true);
        leader.node.raft.lead_transferee
    }

    #[test]
    fn peer_with_a_backlog_is_the_last_choice_of_a_leader_that_cannot_read_its_store() {
        assert_eq!(successor_after_failed_read([(2, true), (2, false)]), Some(PEERS[1]));
        assert_eq!(successor_after_failed_read([(1, true), (1, false)]), None);
        assert_eq!(successor_after_failed_read([(2, true), (2, true)]), Some(PEERS[0]));
        assert_eq!(successor_after_failed_read([(1, false), (2, true)]), Some(PEERS[1]));
    }
}
