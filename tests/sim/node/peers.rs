//! Handling of peer messages. Admission mirrors `src/server/startup/peers.rs`.

use metcd_core::replica;
use metcd_core::replica::admission::{Introduction, MEMBER_REMOVED, MemberTable, SenderIdentity};
use metcd_core::state::level;
use metcd_storage::snapshot::{self, SnapshotReader};
use raft::eraftpb::{Message, MessageType};

use super::start::{CLUSTER_ID, peer_url};
use super::{File, Process};
use crate::network::{Packet, PacketBody};
use crate::world::World;

/// Minimum interval between member table requests to unknown peers.
const ASK_TICKS: u64 = 2;
/// Interval between requests for the departed members.
const DEPARTED_TICKS: u64 = 10;

impl Process {
    /// Sends a packet if the peer's address is known.
    pub fn send_packet(&self, world: &mut World, to: u64, body: PacketBody) {
        if self.peers.contains(&to) {
            self.send_to_address(world, to, body);
        }
    }

    /// Sends to an advertised address, or responds on the same connection.
    fn send_to_address(&self, world: &mut World, to: u64, body: PacketBody) {
        world.send(Packet {
            from_slot: self.slot,
            from_member: self.id,
            from_incarnation: world.machines[self.slot].incarnation,
            to_member: to,
            body,
        });
    }

    /// Handles a packet.
    pub fn receive(&mut self, world: &mut World, packet: Packet) {
        if packet.to_member != self.id {
            return;
        }
        if self.receive_openly(world, &packet) || !self.admits(world, packet.from_member, packet.from_incarnation) {
            return;
        }
        self.receive_admitted(world, packet);
    }

    pub(super) fn receive_admitted(&mut self, world: &mut World, packet: Packet) {
        match packet.body {
            PacketBody::Raft(mut message) => {
                if self.level < level::THIRD {
                    // An older release does not recognize a witness and sends it complete snapshots.
                    message.priority = 0;
                }
                let is_healthy_response = message.get_msg_type() == MessageType::MsgHeartbeatResponse && message.log_term == 0;
                if is_healthy_response && world.machines[packet.from_slot].omits_apply_report {
                    message.commit_term = 0;
                }
                self.reached_at.insert(packet.from_member, world.now);
                self.tell(world, replica::Event::Message(message));
            }
            PacketBody::ToLeader {
                ticket,
                attempt,
                request,
                within_ms,
            } => {
                let own_ticket = self.relay_ticket((packet.from_member, ticket, attempt));
                let event = replica::Event::Request {
                    ticket: own_ticket,
                    request,
                    within_ms,
                    relayed_by: Some(packet.from_member),
                };
                self.tell(world, event);
            }
            PacketBody::FromLeader { ticket, attempt, result } => self.tell(world, replica::Event::Relayed { ticket, attempt, result }),
            PacketBody::AskWhetherMember => {
                self.reached_at.insert(packet.from_member, world.now);
            }
            PacketBody::Removed | PacketBody::AskMembers | PacketBody::Members(_) => {}
        }
    }

    /// Handles packets that need no admission. Returns `false` for other packets.
    fn receive_openly(&mut self, world: &mut World, packet: &Packet) -> bool {
        match &packet.body {
            PacketBody::Removed => self.tell(world, replica::Event::RemovalNotice),
            PacketBody::AskMembers => {
                let table = self.admissions.table(&self.reader, || self.view.clone(), false);
                self.send_to_address(world, packet.from_member, PacketBody::Members(table));
            }
            PacketBody::Members(table) if self.asked_leader.take_if(|leader| *leader == packet.from_member).is_some() => {
                self.admissions.learn_departed(table);
            }
            PacketBody::Members(table) => self.be_introduced(world, packet, table.clone()),
            PacketBody::Raft(_) | PacketBody::AskWhetherMember | PacketBody::ToLeader { .. } | PacketBody::FromLeader { .. } => {
                return false;
            }
        }
        true
    }

    fn be_introduced(&mut self, world: &mut World, packet: &Packet, table: MemberTable) {
        // Accept only a requested table. In production, the response arrives on the request's connection.
        if !self.unknown_peers.remove(&(packet.from_member, packet.from_incarnation)) {
            return;
        }
        let from = (packet.from_member, packet.from_incarnation);
        let introduction = self.admissions.introduce(&self.reader, from, table);
        world.trace(|| format!("n{} is introduced to n{}: {introduction:?}", self.id, packet.from_member));
        match introduction {
            Introduction::Accepted => world.stats.introductions += 1,
            Introduction::Removed => self.tell(world, replica::Event::RemovalNotice),
            Introduction::Refused(_) => {}
        }
    }

    /// Whether the sender is admitted.
    pub fn admits(&mut self, world: &mut World, member: u64, incarnation: u64) -> bool {
        let url = peer_url(world.machines[member as usize - 1].address);
        let sender = SenderIdentity {
            cluster_id: CLUSTER_ID,
            member,
            incarnation,
            peer_url: Some(&url),
        };
        let is_stranger = self.admissions.wants_introduction(&self.reader, &sender, self.view.is_led);
        if is_stranger && self.ticks >= self.may_ask_at {
            self.may_ask_at = self.ticks + ASK_TICKS;
            self.unknown_peers.insert((member, incarnation));
            self.send_to_address(world, member, PacketBody::AskMembers);
        }
        match self.admissions.admit(&self.reader, &sender, || self.view.clone()) {
            Ok(()) => true,
            Err(rejection) => {
                if rejection.code == MEMBER_REMOVED {
                    self.send_to_address(world, member, PacketBody::Removed);
                }
                false
            }
        }
    }

    pub(super) fn ask_who_departed(&mut self, world: &mut World) {
        if !self.ticks.is_multiple_of(DEPARTED_TICKS) || !self.admissions.take_wish_for_departed() {
            return;
        }
        if let Some(leader) = self.view.leader.filter(|&leader| leader != self.id) {
            self.asked_leader = Some(leader);
            self.send_packet(world, leader, PacketBody::AskMembers);
        }
    }

    /// Verifies a complete snapshot and passes it to the replica.
    pub fn receive_snapshot(&mut self, world: &mut World, message: Message, file: File) -> bool {
        let announced = message.get_snapshot().get_metadata();
        let (index, term) = (announced.index, announced.term);
        let verified = SnapshotReader::new_as(&file[..], self.level).and_then(snapshot::verify);
        match verified {
            Ok(meta) if (meta.applied.index, meta.applied.term) == (index, term) => {
                self.tell(world, replica::Event::SnapshotReceived { message, file });
                true
            }
            _ => false,
        }
    }
}
