//! Early election after a leader crash. A refused connection shows that the leader's process has exited, long before the election timeout.
//!
//! A follower forgets a leader that is silent and has refused a connection. It then grants pre-votes and starts an election in its turn.
//! A false alarm is harmless: a pre-vote needs a majority that has also forgotten the leader, and the next heartbeat restores the leader.
//! Reads use no leader lease, so safety never depends on the election timeout.

use raft::StateRole;

use super::Consensus;
use super::units::{Term, Tick};

/// Ticks between the turns of two followers. The first election completes within this time, which avoids a split vote.
const TURN_TICKS: u64 = 2;

/// A leader that has refused a connection and has sent no message since.
#[derive(Debug, Clone, Copy)]
pub(super) struct Suspicion {
    leader: u64,
    term: Term,
    /// The tick at which this member forgot the leader.
    forgotten_at: Option<Tick>,
}

impl Consensus {
    /// Returns the leader if its heartbeat is overdue. The caller tries to connect to it.
    pub(crate) fn silent_leader(&self) -> Option<u64> {
        let raft = &self.node.raft;
        if raft.state != StateRole::Follower {
            return None;
        }
        let heard = self.contacts.last_message(raft.leader_id)?;
        (self.tick - heard > self.options.heartbeat_ticks as u64).then_some(raft.leader_id)
    }

    pub(super) fn note_refused_connection(&mut self, peer: u64) {
        let raft = &self.node.raft;
        if raft.state == StateRole::Follower && raft.leader_id == peer {
            self.suspicion = Some(Suspicion {
                leader: peer,
                term: raft.term,
                forgotten_at: None,
            });
        }
    }

    /// Clears the suspicion if its subject has sent a message.
    pub(super) fn note_alive(&mut self, peer: u64) {
        self.suspicion.take_if(|suspicion| suspicion.leader == peer);
    }

    /// Called before Raft's tick. In this member's turn, it expires the election timeout, so that the tick starts the election.
    pub(super) fn act_on_suspicion(&mut self) {
        let Some(mut suspicion) = self.suspicion.take().filter(|suspicion| suspicion.term == self.node.raft.term) else {
            return;
        };
        if suspicion.forgotten_at.is_none() && self.silent_leader() == Some(suspicion.leader) {
            self.node.raft.leader_id = raft::INVALID_ID;
            suspicion.forgotten_at = Some(self.tick);
        }
        if let Some(elapsed) = suspicion.forgotten_at.map(|at| self.tick - at) {
            // If no majority agrees within an election timeout, the ordinary timeouts apply.
            if elapsed > self.options.election_ticks as u64 {
                return;
            }
            if self.is_turn(suspicion.leader, elapsed) && !self.abstains() {
                self.node.raft.election_elapsed = self.node.raft.randomized_election_timeout();
            }
        }
        self.suspicion = Some(suspicion);
    }

    /// The remaining voters take turns in the order of their IDs. The first turn starts one tick late, when the peers have also forgotten
    /// the leader. Later turns help if a candidate's log is too short.
    fn is_turn(&self, leader: u64, elapsed: u64) -> bool {
        let mut voters = self.view().voters;
        voters.retain(|voter| *voter != leader);
        let position = voters.iter().position(|voter| *voter == self.options.id);
        position.is_some_and(|position| elapsed % (TURN_TICKS * voters.len() as u64) == 1 + TURN_TICKS * position as u64)
    }
}
