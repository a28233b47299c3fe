//! The simulated network. Each direction of a link has its own state. Messages are delayed, dropped or duplicated according to the plan and
//! the faults. They are also reordered freely, which TCP prevents but Raft must tolerate.

use std::collections::BTreeMap;

use metcd::replication::replica::admission::MemberTable;
use metcd::replication::replica::{LeaderError, LeaderReply, LeaderRequest};
use raft::eraftpb::Message;

use crate::plan::{Micros, Plan, SECOND};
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
    /// A Raft message.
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

/// State of all links.
pub struct Network {
    latency: (Micros, Micros),
    loss_per_mille: u64,
    duplicate_per_mille: u64,
    /// Blocked directions, with the time at which each was blocked.
    cut: BTreeMap<(usize, usize), Micros>,
    /// Slot of a member that receives no entries and no snapshots, as behind a very slow link. Heartbeats still arrive.
    pub starved: Option<usize>,
    /// Time until which each narrow link is sending appends.
    pub busy_until: BTreeMap<(usize, usize), Micros>,
    /// If appends stay in order, the arrival of the last one on each link.
    pub last_appends: Option<BTreeMap<(usize, usize), Micros>>,
}

impl Network {
    pub fn new(plan: &Plan) -> Network {
        Network {
            latency: plan.latency,
            loss_per_mille: plan.loss_per_mille,
            duplicate_per_mille: plan.duplicate_per_mille,
            cut: BTreeMap::new(),
            starved: None,
            busy_until: BTreeMap::new(),
            last_appends: None,
        }
    }

    /// Stops loss, duplication and partitions.
    pub fn heal(&mut self) {
        self.loss_per_mille = 0;
        self.duplicate_per_mille = 0;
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
