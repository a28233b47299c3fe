//! The simulated network. Each direction of a link has its own state. Messages are delayed, dropped, duplicated or reordered, and
//! connections fail, according to the plan and the faults.

use std::collections::BTreeMap;

use metcd_core::consensus::is_response;
use metcd_core::replica::admission::MemberTable;
use metcd_core::replica::{LeaderError, LeaderReply, LeaderRequest};
use raft::eraftpb::Message;

use crate::plan::{FaultKind, Micros, Plan, SECOND};
use crate::rng::Rng;

/// A message between machines.
#[derive(Debug, Clone)]
pub struct Packet {
    pub from_slot: usize,
    pub from_member: u64,
    pub from_incarnation: u64,
    pub to_member: u64,
    pub body: PacketBody,
}

/// Payload of a packet.
#[derive(Debug, Clone)]
pub enum PacketBody {
    /// A Raft message outside its batch: a duplicate, or a message that is reordered.
    Raft(Message),
    /// Notice that the receiver was removed from the cluster.
    Removed,
    /// Membership check of a non-voter. Only a removed member gets a response.
    AskWhetherMember,
    /// `GET /raft/members` to the receiver's advertised URL.
    AskMembers,
    /// Response to `AskMembers`.
    Members(MemberTable),
    /// A relayed leader request.
    ToLeader {
        ticket: u64,
        attempt: u32,
        request: LeaderRequest,
        within_ms: u64,
    },
    /// Response to `ToLeader`.
    FromLeader {
        ticket: u64,
        attempt: u32,
        result: Result<LeaderReply, LeaderError>,
    },
}

/// What happens to a handshake or a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    Arrival,
    /// It is lost, and the sender gets no response.
    Silence,
    /// A firewall responds like a closed port.
    Rejection,
    /// The connection breaks before the arrival.
    Reset,
    /// The connection breaks before the response.
    ResetAfterArrival,
    /// The queue of the receiver is full.
    Busy,
}

/// State of all links.
pub struct Network {
    latency: (Micros, Micros),
    loss_per_mille: u64,
    duplicate_per_mille: u64,
    reorder_per_mille: u64,
    /// Blocked directions, with the time at which each was blocked.
    cut: BTreeMap<(usize, usize), Micros>,
    /// Slot of a member that receives no entries and no snapshots, as behind a very slow link. Heartbeats still arrive.
    pub starved: Option<usize>,
}

impl Network {
    pub fn new(plan: &Plan) -> Network {
        Network {
            latency: plan.latency,
            loss_per_mille: plan.loss_per_mille,
            duplicate_per_mille: plan.duplicate_per_mille,
            reorder_per_mille: if plan.faults.contains(&FaultKind::Delay) { 200 } else { 0 },
            cut: BTreeMap::new(),
            starved: None,
        }
    }

    /// Stops loss, duplication, partitions and the reordering of requests.
    pub fn heal(&mut self) {
        self.loss_per_mille = 0;
        self.duplicate_per_mille = 0;
        self.reorder_per_mille = 0;
        self.latency = (self.latency.0, self.latency.0 * 5);
        self.cut.clear();
    }

    pub fn cut(&mut self, from: usize, to: usize, now: Micros) {
        self.cut.entry((from, to)).or_insert(now);
    }

    pub fn join(&mut self, from: usize, to: usize) {
        self.cut.remove(&(from, to));
    }

    pub fn join_all(&mut self) {
        self.cut.clear();
    }

    pub fn is_cut(&self, from: usize, to: usize) -> bool {
        self.cut.contains_key(&(from, to))
    }

    /// Whether the link is blocked only in this direction, and has been since `then`.
    pub fn is_cut_since(&self, from: usize, to: usize, then: Micros) -> bool {
        !self.is_cut(to, from) && self.cut.get(&(from, to)).is_some_and(|&since| since <= then)
    }

    pub fn fate(&self, from: usize, to: usize, rng: &mut Rng) -> Fate {
        if self.is_cut(from, to) {
            return if rng.chance(300) { Fate::Rejection } else { Fate::Silence };
        }
        // A failed connection loses many messages, so it is rarer than the loss of one.
        if !rng.chance(self.loss_per_mille) || !rng.chance(100) {
            return Fate::Arrival;
        }
        [Fate::Silence, Fate::Reset, Fate::ResetAfterArrival, Fate::Busy][rng.range(0, 4) as usize]
    }

    /// Whether a message leaves its batch and gets its own delay.
    pub fn reorders(&self, message: &Message, rng: &mut Rng) -> bool {
        // A piggybacked response travels on another connection, so even a healthy link reorders responses.
        rng.chance(if is_response(message) { 300 } else { self.reorder_per_mille })
    }

    /// Returns the delay of each copy of a message. Empty if the message is lost.
    pub fn route(&self, from: usize, to: usize, rng: &mut Rng) -> Vec<Micros> {
        if self.is_cut(from, to) || rng.chance(self.loss_per_mille) {
            return Vec::new();
        }
        let mut delays = vec![self.delay(rng)];
        if rng.chance(self.duplicate_per_mille) {
            // Some duplicates arrive up to 40 s late.
            let is_late = rng.chance(50);
            delays.push(if is_late {
                rng.range(SECOND, 40 * SECOND)
            } else {
                self.delay(rng) * 3
            });
        }
        delays
    }

    /// Returns a random one-way delay.
    pub fn delay(&self, rng: &mut Rng) -> Micros {
        rng.skewed(self.latency.0, self.latency.1 + 1)
    }
}
