//! Read-only status of the consensus layer.

use raft::eraftpb::Entry;
use raft::{ProgressState, StateRole};

use super::Consensus;
use super::progress::PeerProgress;
use super::units::{LogIndex, Term, Tick};
use super::validate::Implausible;
use super::witness::is_on_standby;
use crate::wal::LogStart;

/// A member that has applied all but this many committed entries can be ready.
pub const CAUGHT_UP_ENTRIES: u64 = 1000;

/// Raft role of this member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Replicates the log to its peers.
    Leader,
    /// Follows a leader or waits for one.
    Follower,
    /// Requests votes or pre-votes.
    Candidate,
    /// Receives the log without voting.
    Learner,
}

/// The consensus state at one point in time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct View {
    pub role: Role,
    pub term: Term,
    /// Known leader.
    pub leader: Option<u64>,
    /// This member is the leader or heard from the leader within the last election timeout.
    pub is_led: bool,
    pub commit_index: LogIndex,
    /// Last durable index of the local log.
    pub persisted_index: LogIndex,
    /// Position before the first log entry.
    pub log_start: LogStart,
    /// Last index in the log.
    pub last_index: LogIndex,
    /// This member has applied an entry of the current term.
    pub applied_current_term: bool,
    /// A leadership transfer is in progress.
    pub transferring: bool,
    /// The configuration is joint.
    pub joint: bool,
    /// A configuration change is in the log and not applied.
    pub conf_pending: bool,
    /// Voters of the applied configuration (of both halves, if joint), ascending.
    pub voters: Vec<u64>,
    /// Learners of the applied configuration, ascending.
    pub learners: Vec<u64>,
    /// Removed members that this leader still replicates to, ascending.
    pub leaving: Vec<u64>,
    /// This member is the leader and can confirm that removed members outside `leaving` are no longer needed.
    pub knows_the_departed: bool,
}

impl Consensus {
    /// Returns the entries of the log that are not applied, including uncommitted entries.
    pub(crate) fn unapplied_entries(&self) -> impl DoubleEndedIterator<Item = &Entry> {
        self.node.store().cached_after(self.delivery.applied_index())
    }

    /// Returns the current consensus state.
    pub fn view(&self) -> View {
        let raft = &self.node.raft;
        let conf = raft.prs().conf().to_conf_state();
        let mut voters: Vec<u64> = conf.voters.iter().chain(&conf.voters_outgoing).copied().collect();
        voters.sort_unstable();
        voters.dedup();
        let mut learners: Vec<u64> = conf.learners.iter().chain(&conf.learners_next).copied().collect();
        learners.sort_unstable();
        let role = match raft.state {
            StateRole::Leader => Role::Leader,
            StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
            StateRole::Follower if learners.contains(&raft.id) && !voters.contains(&raft.id) => Role::Learner,
            StateRole::Follower => Role::Follower,
        };
        View {
            role,
            term: raft.term,
            leader: (raft.leader_id != raft::INVALID_ID).then_some(raft.leader_id),
            is_led: self.is_led(),
            commit_index: raft.raft_log.committed,
            persisted_index: raft.raft_log.persisted,
            log_start: raft.store().start(),
            last_index: raft.raft_log.last_index(),
            applied_current_term: raft.apply_to_current_term(),
            transferring: raft.lead_transferee.is_some(),
            joint: !conf.voters_outgoing.is_empty(),
            conf_pending: raft.has_pending_conf(),
            voters,
            learners,
            leaving: self.leaving(),
            knows_the_departed: self.knows_the_departed(),
        }
    }

    /// Returns the term and the leader ID without building a [`View`].
    pub fn leadership(&self) -> (Term, u64) {
        (self.node.raft.term, self.node.raft.leader_id)
    }

    /// Whether this member is the leader.
    pub fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    /// Returns the progress of all members, including the leader. Empty except on the leader. Any recent message sets `reaches_leader`. If
    /// messages can be piggybacked on responses, only the transport has the accurate value.
    pub fn progress(&self) -> Vec<PeerProgress> {
        let raft = &self.node.raft;
        if raft.state != StateRole::Leader {
            return Vec::new();
        }
        let due = self.last_index_before(self.options.election_ticks);
        let mut peers: Vec<PeerProgress> = raft
            .prs()
            .iter()
            .map(|(&id, progress)| PeerProgress {
                id,
                match_index: progress.matched,
                active: id == raft.id
                    || if mutant!(ForgetHeard) {
                        progress.recent_active
                    } else {
                        self.responds(id) && !self.health().of(id).is_some_and(|found| found.is_hung())
                    },
                impairment: self.health().of(id),
                snapshot: progress.state == ProgressState::Snapshot && !is_on_standby(progress),
                lags: progress.matched < due,
                witness: self.is_witness(id),
                reaches_leader: id == raft.id || self.is_heard(id),
                keeps_up: self.log_keeps_up(id)
                    && (id == raft.id || !self.health.reports_backlog(id))
                    && !self.has_just_failed_transfer(id),
                round_trip_ms: if id == raft.id { Some(0) } else { self.health.round_trip_ms(id) },
            })
            .collect();
        peers.sort_unstable_by_key(|peer| peer.id);
        peers
    }

    /// Whether this member is the leader or heard from the leader within the last election timeout.
    pub(super) fn is_led(&self) -> bool {
        let leader = self.node.raft.leader_id;
        leader != raft::INVALID_ID && (leader == self.options.id || self.is_heard(leader))
    }

    /// Whether the term and vote are durable. Until then, no message of this term is sent (rule 3). raft-rs makes a sole voter leader as
    /// soon as it votes for itself, but a crash before the sync undoes that election.
    pub fn is_bound(&self) -> bool {
        self.durability.is_vote_durable()
    }

    /// Whether the peer has responded within the last election timeout.
    pub(super) fn responds(&self, peer: u64) -> bool {
        self.is_within(self.contacts.last_response(peer), self.options.election_ticks)
    }

    /// Whether the peer has sent any message within the last election timeout.
    fn is_heard(&self, peer: u64) -> bool {
        self.is_within(self.contacts.last_message(peer), self.options.election_ticks)
    }

    pub(super) fn is_within(&self, tick: Option<Tick>, ticks: usize) -> bool {
        tick.is_some_and(|tick| self.tick - tick <= ticks as u64)
    }

    /// Returns the sender and the reason of a rejected message, for the simulation. A correct peer never causes one.
    pub fn rejection(&self) -> Option<(u64, Implausible)> {
        self.refused.first().copied()
    }

    /// Returns the number of pending local proposals.
    pub fn proposals_pending(&self) -> usize {
        self.proposals.waiting()
    }

    /// Returns the size of the log cache.
    pub fn cached_bytes(&self) -> usize {
        self.node.store().cached_bytes()
    }
}
