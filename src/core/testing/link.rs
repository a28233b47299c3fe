//! Both streams to one peer, for the simulation. The production [`Sender`] makes the decisions, and the caller is the network and the
//! clock. Not part of the public API.
//!
//! This mirrors `server/transport/stream.rs` for a peer with one address, and without piggybacking.

use std::collections::VecDeque;
use std::time::Duration;

use raft::eraftpb::Message;

use crate::sender::{
    Batch, BatchResult, Effect, Event, LinkFacts, Moment, Next, Outbox, Pushed, Route, Sender, StreamKind, TransportLimits, sizes,
};

/// The use of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Carrier {
    /// The start of a duplex request.
    Handshake,
    /// A batch in a duplex request.
    Frame,
    /// A batch in its own request.
    Single,
}

/// Identifies a handshake or a batch.
#[derive(Debug, Clone, Copy)]
pub struct RequestId {
    pub is_append: bool,
    pub connection: u64,
    pub carrier: Carrier,
    number: u64,
}

/// The response to a handshake or a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Response {
    Accepted,
    /// A further part of a frame has arrived.
    Progress,
    Busy,
    Refused,
    PortClosed,
    /// The connection was closed.
    Broken,
}

/// A request for the network, or a report for the replica.
pub enum Output {
    Request { id: RequestId, messages: Vec<Message> },
    Unreachable,
    ConnectionRefused,
}

const CONTROL: usize = 0;
const APPEND: usize = 1;

struct Stream {
    sender: Sender,
    outbox: Outbox,
    /// The connection of the duplex request.
    duplex: Option<u64>,
    wake_at: Option<Duration>,
}

pub struct Link {
    streams: [Stream; 2],
    last_connection: u64,
    timeouts: u64,
    transferred: u64,
    contact_at: Option<Duration>,
    outputs: VecDeque<Output>,
}

impl Link {
    pub fn new(limits: &TransportLimits) -> Link {
        let stream = |kind| Stream {
            sender: Sender::new(kind, limits),
            outbox: Outbox::new(kind, limits),
            duplex: None,
            wake_at: None,
        };
        Link {
            streams: [StreamKind::Control, StreamKind::Append].map(stream),
            last_connection: 0,
            timeouts: 0,
            transferred: 0,
            contact_at: None,
            outputs: VecDeque::new(),
        }
    }

    /// Queues a message of size `bytes`. The parts of a long append share that size.
    pub fn send(&mut self, message: Message, bytes: usize, now: Duration) {
        let data_bytes = |message: &Message| message.entries.iter().map(|entry| entry.data.len()).sum::<usize>();
        let total = data_bytes(&message);
        for part in sizes::split(message) {
            let part_bytes = (bytes * data_bytes(&part)).checked_div(total).unwrap_or(bytes);
            self.push(part, part_bytes, now);
        }
    }

    fn push(&mut self, message: Message, bytes: usize, now: Duration) {
        let is_append = self.streams[1].outbox.stream_for(&message) == StreamKind::Append;
        if self.streams[usize::from(is_append)].outbox.push(message, bytes, false, || now) == Pushed::Lost {
            self.outputs.push_back(Output::Unreachable);
        }
    }

    /// Records a request from the peer.
    pub fn note_request(&mut self, now: Duration) {
        self.contact_at = Some(now);
    }

    /// Handles a response, unless its connection was closed.
    pub fn receive(&mut self, id: RequestId, response: Response, now: Duration) {
        let stream = usize::from(id.is_append);
        if id.carrier != Carrier::Single && self.streams[stream].duplex != Some(id.connection) {
            return;
        }
        if matches!(response, Response::Accepted | Response::Progress) {
            self.contact_at = Some(now);
        }
        let number = id.number;
        let result = |outcome| Event::Result { number, outcome };
        let reason = String::new();
        let event = match (id.carrier, response) {
            (Carrier::Handshake, Response::Accepted) => Event::DuplexOpened,
            (Carrier::Handshake, _) | (Carrier::Frame, Response::PortClosed | Response::Broken) => Event::DuplexEnded { reason },
            (_, Response::Progress) => Event::Progress,
            (_, Response::Accepted) => result(BatchResult::Queued),
            (_, Response::Busy) => result(BatchResult::Busy),
            (_, Response::Refused) => result(BatchResult::Refused {
                code: String::new(),
                detail: reason,
            }),
            (_, Response::PortClosed) => result(BatchResult::PortClosed(reason)),
            (_, Response::Broken) => result(BatchResult::Failed(reason)),
        };
        self.step(stream, event, now);
    }

    /// Starts all batches and checks that are due, and returns the time of the next call. Must follow `send` and `receive`.
    pub fn advance(&mut self, now: Duration) -> Option<Duration> {
        for stream in [APPEND, CONTROL] {
            self.advance_stream(stream, now);
        }
        self.streams.iter().filter_map(|stream| stream.wake_at).min()
    }

    pub fn next_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Returns a counter that rises while a large batch is arriving at the peer.
    pub fn transferred(&self) -> u64 {
        self.transferred
    }

    fn moment(&self, now: Duration) -> Moment {
        let route = Route {
            generation: self.timeouts,
            ..Route::default()
        };
        Moment { now, route }
    }

    fn advance_stream(&mut self, stream: usize, now: Duration) {
        loop {
            let moment = self.moment(now);
            let Stream { sender, outbox, .. } = &mut self.streams[stream];
            let next = sender.poll(outbox, false, moment);
            self.run_effects(stream);
            match next {
                Next::Batch(batch) => self.start(stream, batch, moment),
                Next::Probe => self.start(stream, Batch::default(), moment),
                Next::Wait(Some(at)) if at <= now => {
                    let facts = LinkFacts {
                        timeouts: self.timeouts,
                        since_contact: self.contact_at.map(|at| now - at),
                    };
                    self.step(stream, Event::Timer(facts), now);
                }
                Next::Wait(wake_at) => {
                    self.streams[stream].wake_at = wake_at;
                    return;
                }
            }
        }
    }

    fn start(&mut self, stream: usize, batch: Batch, moment: Moment) {
        let Stream {
            sender, outbox, duplex, ..
        } = &mut self.streams[stream];
        let started = sender.start(batch.bytes, outbox, moment);
        let (carrier, connection) = match *duplex {
            Some(connection) if started.is_duplex => (Carrier::Frame, connection),
            Some(_) | None => (Carrier::Single, self.connect()),
        };
        let id = RequestId {
            is_append: stream == APPEND,
            connection,
            carrier,
            number: started.number,
        };
        let messages = batch.messages.into_iter().map(|(message, _)| message).collect();
        self.outputs.push_back(Output::Request { id, messages });
    }

    fn connect(&mut self) -> u64 {
        self.last_connection += 1;
        self.last_connection
    }

    fn step(&mut self, stream: usize, event: Event, now: Duration) {
        let moment = self.moment(now);
        let Stream { sender, outbox, .. } = &mut self.streams[stream];
        sender.step(event, outbox, moment);
        self.run_effects(stream);
    }

    fn run_effects(&mut self, stream: usize) {
        while let Some(effect) = self.streams[stream].sender.next_effect() {
            match effect {
                Effect::OpenDuplex { .. } => {
                    let id = RequestId {
                        is_append: stream == APPEND,
                        connection: self.connect(),
                        carrier: Carrier::Handshake,
                        number: 0,
                    };
                    self.streams[stream].duplex = Some(id.connection);
                    self.outputs.push_back(Output::Request { id, messages: Vec::new() });
                }
                Effect::CloseDuplex | Effect::Abort => self.streams[stream].duplex = None,
                Effect::Transferring => self.transferred += 1,
                Effect::TimedOut => self.timeouts += 1,
                Effect::ConnectionRefused => self.outputs.push_back(Output::ConnectionRefused),
                Effect::UnreachableUnlessAppending if self.streams[APPEND].outbox.is_busy() => {}
                Effect::Unreachable | Effect::UnreachableUnlessAppending => self.outputs.push_back(Output::Unreachable),
                Effect::CameUp { .. } | Effect::Failed { .. } | Effect::Refused { .. } => {}
            }
        }
    }
}
