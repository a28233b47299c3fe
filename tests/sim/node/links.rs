//! The connections that carry Raft messages. The production sender decides what is sent and when, and this file what happens to it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use metcd_core::replica;
use metcd_core::sender::TransportLimits;
use metcd_core::testing::link::{Carrier, Link, Output, RequestId, Response};
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};

use super::{Input, Process};
use crate::machine::time_for;
use crate::network::{Fate, Packet, PacketBody};
use crate::plan::{MS, Micros, Proxies, SECOND};
use crate::world::{Event, World};

/// Interval at which a narrow link reports progress.
const PROGRESS_INTERVAL: Micros = 50 * MS;
/// The commands of the simulation are tiny. On a narrow link, the sender sees sizes that take the same time at this bandwidth.
const NOMINAL_BYTES_PER_SECOND: u64 = 128 << 10;

/// The sending end of a link.
#[derive(Debug, Clone, Copy)]
pub struct Origin {
    pub slot: usize,
    pub boot: u64,
    incarnation: u64,
    peer: u64,
    /// A peer that leaves and returns gets a new link.
    created_at: Micros,
}

impl Origin {
    fn peer_slot(self) -> usize {
        self.peer as usize - 1
    }

    fn packet(self, message: Message) -> Packet {
        Packet {
            from_slot: self.slot,
            from_member: self.slot as u64 + 1,
            from_incarnation: self.incarnation,
            to_member: self.peer,
            body: PacketBody::Raft(message),
        }
    }
}

/// An event at the sending end of a link.
#[derive(Debug, Clone, Copy)]
pub enum LinkEvent {
    Response(RequestId, Response),
    Timer,
    /// A narrow link has sent a further part of a batch.
    Transfer,
}

/// A handshake or a batch on its way to the peer.
#[derive(Debug)]
pub struct Flight {
    origin: Origin,
    id: RequestId,
    /// The boot of the peer at the handshake of the duplex request.
    peer_boot: u64,
    fate: Fate,
    messages: Vec<Message>,
}

/// The latest duplex request of a stream.
#[derive(Default)]
struct Connection {
    peer_boot: u64,
    last_arrival: Micros,
    /// A frame was lost, so no later one arrives.
    is_dead: bool,
}

/// The link to one peer.
pub struct Outbound {
    link: Link,
    origin: Origin,
    /// For the control stream and the append stream.
    connections: [Connection; 2],
    timer_at: Option<Micros>,
    /// The appends on a narrow link, each with its remaining transfer time.
    transfers: VecDeque<(Flight, Micros)>,
    is_transfer_due: bool,
}

fn command_bytes(message: &Message, kind: MessageType) -> u64 {
    if message.get_msg_type() != kind {
        return 0;
    }
    message.entries.iter().map(|entry| entry.data.len() as u64).sum()
}

impl Process {
    /// Sends messages to the peers with a known address.
    pub(super) fn send_messages(&mut self, world: &mut World, messages: Vec<Message>) {
        let rate = world.machines[self.slot].impaired.bytes_per_second;
        let weight = rate.map_or(0, |rate| NOMINAL_BYTES_PER_SECOND / rate);
        let mut receivers = Vec::new();
        for message in messages {
            let peer = message.to;
            if !self.peers.contains(&peer) || !(1..=world.machines.len() as u64).contains(&peer) {
                continue;
            }
            let origin = Origin {
                slot: self.slot,
                boot: self.boot,
                incarnation: world.machines[self.slot].incarnation,
                peer,
                created_at: world.now,
            };
            let bytes = u64::from(message.compute_size()) + weight * command_bytes(&message, MessageType::MsgAppend);
            let outbound = self.links.entry(peer).or_insert_with(|| Outbound::new(origin));
            outbound.link.send(message, bytes as usize, Duration::from_micros(world.now));
            world.stats.messages += 1;
            if !receivers.contains(&peer) {
                receivers.push(peer);
            }
        }
        for peer in receivers {
            self.advance_link(world, peer);
        }
    }

    pub fn handle_link(&mut self, world: &mut World, origin: Origin, event: LinkEvent) {
        let Some(outbound) = self.links.get_mut(&origin.peer) else { return };
        if outbound.origin.created_at != origin.created_at {
            return;
        }
        match event {
            LinkEvent::Response(id, response) => outbound.link.receive(id, response, Duration::from_micros(world.now)),
            LinkEvent::Timer => outbound.timer_at = outbound.timer_at.filter(|at| *at > world.now),
            LinkEvent::Transfer => outbound.continue_transfer(world),
        }
        self.advance_link(world, origin.peer);
    }

    /// Returns the counters of [`Vitals::transfers`](metcd_core::consensus::Vitals::transfers).
    pub(super) fn transfers(&self) -> BTreeMap<u64, u64> {
        self.links
            .iter()
            .map(|(peer, outbound)| (*peer, outbound.link.transferred()))
            .collect()
    }

    fn advance_link(&mut self, world: &mut World, peer: u64) {
        let Some(outbound) = self.links.get_mut(&peer) else { return };
        for report in outbound.advance(world) {
            self.enqueue_later(world, Input::Replica(report));
        }
    }

    /// Admits the sender, and passes the messages of a batch to the replica together.
    fn receive_batch(&mut self, world: &mut World, flight: Flight) -> Response {
        let from = flight.origin.slot as u64 + 1;
        if !self.admits(world, from, flight.origin.incarnation) {
            return Response::Refused;
        }
        self.reached_at.insert(from, world.now);
        if let Some(outbound) = self.links.get_mut(&from) {
            outbound.link.note_request(Duration::from_micros(world.now));
        }
        if flight.fate == Fate::Busy {
            return Response::Busy;
        }
        if flight.messages.len() > 1 && !self.is_wake_due {
            self.wake_at(world, world.now);
        }
        for message in flight.messages {
            if world.note_arrival(&message) {
                self.receive_admitted(world, flight.origin.packet(message));
            }
        }
        if flight.fate == Fate::ResetAfterArrival {
            Response::Broken
        } else {
            Response::Accepted
        }
    }
}

impl Outbound {
    fn new(origin: Origin) -> Outbound {
        Outbound {
            link: Link::new(&TransportLimits::default()),
            origin,
            connections: Default::default(),
            timer_at: None,
            transfers: VecDeque::new(),
            is_transfer_due: false,
        }
    }

    /// Sends all requests that are due, and returns the reports for the replica.
    fn advance(&mut self, world: &mut World) -> Vec<replica::Event<super::File>> {
        if let Some(at) = self.link.advance(Duration::from_micros(world.now)) {
            let at = at.as_micros() as Micros;
            if self.timer_at.is_none_or(|set| at < set) {
                self.timer_at = Some(at);
                world.schedule(at, Event::Link(self.origin, LinkEvent::Timer));
            }
        }
        let peer = self.origin.peer;
        let mut reports = Vec::new();
        while let Some(output) = self.link.next_output() {
            match output {
                Output::Request { id, messages } => self.transmit(world, id, messages),
                Output::Unreachable => {
                    world.trace(|| format!("n{} reports a loss of messages to n{peer}", self.origin.slot + 1));
                    world.stats.reported_losses += 1;
                    reports.push(replica::Event::Unreachable(peer));
                }
                Output::ConnectionRefused => reports.push(replica::Event::ConnectionRefused(peer)),
            }
        }
        reports
    }

    fn transmit(&mut self, world: &mut World, id: RequestId, mut messages: Vec<Message>) {
        let origin = self.origin;
        let connection = &mut self.connections[usize::from(id.is_append)];
        match id.carrier {
            Carrier::Handshake => {
                *connection = Connection {
                    peer_boot: world.machines[origin.peer_slot()].boot,
                    ..Connection::default()
                };
            }
            Carrier::Frame if connection.is_dead => return,
            Carrier::Frame => world.stats.duplex_batches += 1,
            Carrier::Single => world.stats.single_batches += 1,
        }
        let bytes_of = |kind| messages.iter().map(|message| command_bytes(message, kind)).sum::<u64>();
        let append_bytes = bytes_of(MessageType::MsgAppend);
        let fate = if world.loses_large(origin.slot, origin.peer_slot()) && append_bytes + bytes_of(MessageType::MsgPropose) > 0 {
            Fate::Silence
        } else {
            world.network.fate(origin.slot, origin.peer_slot(), &mut world.rng)
        };
        if id.carrier == Carrier::Frame && !matches!(fate, Fate::Arrival | Fate::Busy) {
            connection.is_dead = true;
        }
        match fate {
            Fate::Silence if id.carrier == Carrier::Handshake => {
                let at = world.now + TransportLimits::default().append_timeout.as_micros() as Micros;
                return world.schedule(at, Event::Link(origin, LinkEvent::Response(id, Response::Broken)));
            }
            Fate::Silence => return,
            Fate::Rejection => return world.respond(origin, id, Response::PortClosed),
            Fate::Reset => return world.respond(origin, id, Response::Broken),
            Fate::Arrival | Fate::ResetAfterArrival => messages.retain(|message| world.stays_in_batch(origin, message)),
            Fate::Busy => {}
        }
        let flight = Flight {
            origin,
            id,
            peer_boot: connection.peer_boot,
            fate,
            messages,
        };
        world.machines[origin.peer_slot()].received_bytes += append_bytes;
        let rate = world.link_rate(origin);
        if !id.is_append || id.carrier == Carrier::Handshake || (rate.is_none() && self.transfers.is_empty()) {
            return self.launch(world, flight);
        }
        // The sender has closed each earlier connection with appends.
        self.transfers.retain(|(earlier, _)| earlier.id.connection == id.connection);
        self.transfers.push_back((flight, time_for(append_bytes, rate)));
        if !std::mem::replace(&mut self.is_transfer_due, true) {
            world.schedule(world.now, Event::Link(origin, LinkEvent::Transfer));
        }
    }

    fn continue_transfer(&mut self, world: &mut World) {
        let is_narrow = world.link_rate(self.origin).is_some();
        while let Some((flight, remaining)) = self.transfers.pop_front() {
            if remaining == 0 || !is_narrow {
                self.launch(world, flight);
                continue;
            }
            if flight.id.carrier == Carrier::Frame {
                self.link.receive(flight.id, Response::Progress, Duration::from_micros(world.now));
            }
            let step = remaining.min(PROGRESS_INTERVAL);
            self.transfers.push_front((flight, remaining - step));
            return world.schedule(world.now + step, Event::Link(self.origin, LinkEvent::Transfer));
        }
        self.is_transfer_due = false;
    }

    /// Each request has its own delay. Only the frames of one connection stay in order.
    fn launch(&mut self, world: &mut World, flight: Flight) {
        let mut at = world.now + world.network.delay(&mut world.rng);
        if flight.id.carrier == Carrier::Frame {
            let connection = &mut self.connections[usize::from(flight.id.is_append)];
            at = at.max(connection.last_arrival);
            connection.last_arrival = at;
        }
        world.schedule(at, Event::Arrive(Box::new(flight)));
    }
}

impl World {
    fn link_rate(&self, origin: Origin) -> Option<u64> {
        let of_sender = self.machines[origin.slot].impaired.bytes_per_second;
        of_sender.into_iter().chain(self.machines[origin.peer_slot()].rates.link).min()
    }

    /// Injects the faults of a single message. They exceed those of a real connection, but Raft must tolerate them.
    fn stays_in_batch(&mut self, origin: Origin, message: &Message) -> bool {
        let Origin { slot, boot, peer, .. } = origin;
        if message.get_msg_type() == MessageType::MsgTimeoutNow && self.machines[slot].impaired.loses_handover {
            return false;
        }
        let delays = self.network.route(slot, origin.peer_slot(), &mut self.rng);
        if delays.is_empty() {
            if self.rng.chance(300) {
                let at = self.now + self.rng.skewed(MS, SECOND);
                self.schedule(at, Event::Unreachable { slot, boot, peer });
            }
            return false;
        }
        let stays = !self.network.reorders(message, &mut self.rng);
        for delay in &delays[usize::from(stays)..] {
            let packet = origin.packet(message.clone());
            self.schedule(self.now + delay, Event::Deliver(Box::new(packet)));
        }
        stays
    }

    pub fn arrive(&mut self, flight: Flight) {
        let Flight { origin, id, .. } = flight;
        let machine = &mut self.machines[origin.peer_slot()];
        if machine.process.is_none() {
            let address = machine.address;
            let has_successor = self
                .machines
                .iter()
                .any(|other| other.address == address && other.process.is_some());
            return self.respond(origin, id, if has_successor { Response::Refused } else { Response::PortClosed });
        }
        if machine.is_paused {
            return machine.stalled.push(Event::Arrive(Box::new(flight)));
        }
        let has_proxy = match self.plan.proxies {
            Proxies::None => false,
            Proxies::Quarter => machine.incarnation % 8 == 1,
            Proxies::All => true,
        };
        if id.carrier != Carrier::Single && (has_proxy || machine.boot != flight.peer_boot) {
            return self.respond(origin, id, Response::Broken);
        }
        self.with_process(origin.peer_slot(), |process, world| {
            let response = process.receive_batch(world, flight);
            world.respond(origin, id, response);
        });
    }

    /// A blocked direction stops requests, as a firewall does. The responses to the requests of the other direction pass.
    fn respond(&mut self, origin: Origin, id: RequestId, response: Response) {
        let at = self.now + self.network.delay(&mut self.rng);
        self.schedule(at, Event::Link(origin, LinkEvent::Response(id, response)));
    }
}
