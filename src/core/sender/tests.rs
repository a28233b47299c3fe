//! Seeded runs of one sender against a model of the connections and the peer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft::eraftpb::{Entry, Message, MessageType};

use super::{Batch, BatchResult, Effect, Event, LinkFacts, MAX_BACKOFF, Mode, Moment, Next, Outbox, Pushed, Route, Sender, StreamKind};
use super::{MAX_IN_FLIGHT, MAX_SINGLE_IN_FLIGHT, TransportLimits, longest_transfer};
use crate::testing::random::Random;

const SEEDS: u64 = 40;
const KINDS: [StreamKind; 2] = [StreamKind::Append, StreamKind::Control];
const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Network {
    /// Slow, but without a loss.
    Healthy,
    Faulty,
    /// New requests get no response.
    Silent,
}

enum Happening {
    Arrival { indexes: Vec<u64> },
    Response(Event),
}

struct Run {
    seed: u64,
    random: Random,
    sender: Sender,
    outbox: Outbox,
    now: Duration,
    route: Route,
    timer: Option<Duration>,
    network: Network,
    /// By time and then by creation, each with its connection.
    agenda: BTreeMap<(Duration, u64), (u64, Happening)>,
    last_id: u64,
    /// The connection of the duplex request, and the arrival of its last batch.
    duplex: Option<(u64, Duration)>,
    /// The connection of each batch without a result.
    in_flight: BTreeMap<u64, u64>,
    /// Each message has the next index. These are the messages that the outbox has accepted.
    accepted: Vec<u64>,
    sent: Vec<u64>,
    arrived: Vec<u64>,
    /// Accepted messages that have neither arrived nor been reported as lost.
    owed: BTreeSet<u64>,
    losses: u64,
    timeouts: u64,
    modes: BTreeSet<&'static str>,
}

impl Run {
    fn new(kind: StreamKind, seed: u64, network: Network) -> Run {
        let limits = TransportLimits {
            queue_messages: 40,
            window_bytes: 256 << 10,
            batch_bytes: 64 << 10,
            ..TransportLimits::default()
        };
        Run {
            seed,
            random: Random(seed),
            sender: Sender::new(kind, &limits),
            outbox: Outbox::new(kind, &limits),
            now: Duration::ZERO,
            route: Route::default(),
            timer: None,
            network,
            agenda: BTreeMap::new(),
            last_id: 0,
            duplex: None,
            in_flight: BTreeMap::new(),
            accepted: Vec::new(),
            sent: Vec::new(),
            arrived: Vec::new(),
            owed: BTreeSet::new(),
            losses: 0,
            timeouts: 0,
            modes: BTreeSet::new(),
        }
    }

    fn moment(&self) -> Moment {
        Moment {
            now: self.now,
            route: self.route,
        }
    }

    fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn latency(&mut self) -> Duration {
        MS * (1 + self.random.below(200) as u32)
    }

    fn schedule(&mut self, at: Duration, connection: u64, happening: Happening) {
        let id = self.new_id();
        self.agenda.insert((at, id), (connection, happening));
    }

    /// Queues messages in bursts, between changes of the route and pauses of the process.
    fn load(&mut self, messages: usize) {
        for _ in 0..messages {
            let sizes = [100, 100, 100, 100, 100, 10 << 10, 40 << 10, 300 << 10];
            match self.sender.kind {
                StreamKind::Append => {
                    let bytes = sizes[self.random.index(sizes.len())];
                    self.push(bytes);
                }
                StreamKind::Control => self.push(100),
            }
            match self.random.below(50) {
                0 => self.route.known_boot += 1,
                1 => self.now += 5 * SECOND,
                2 => self.outbox.wants_probe = true,
                _ => {}
            }
            let gaps_ms = [0, 0, 0, 5, 50, 2_000];
            let gap = MS * gaps_ms[self.random.index(gaps_ms.len())];
            self.pass(gap);
        }
    }

    fn push(&mut self, bytes: usize) {
        let index = self.new_id();
        let mut message = Message {
            index,
            ..Message::default()
        };
        if self.sender.kind == StreamKind::Append {
            message.set_msg_type(MessageType::MsgAppend);
            message.entries.push(Entry::default());
        }
        let pushed = self.outbox.push(message, bytes, false, || self.now);
        if matches!(pushed, Pushed::First | Pushed::Behind) {
            self.accepted.push(index);
            self.owed.insert(index);
        }
        // Only the first message wakes the task.
        if pushed == Pushed::First {
            self.poll();
        }
    }

    /// Lets time pass. As in the task, a response that is due precedes the timer.
    fn pass(&mut self, duration: Duration) {
        let end = self.now + duration;
        loop {
            let due = self.agenda.keys().next().map(|(at, _)| *at);
            let Some(next) = [due, self.timer].into_iter().flatten().min().filter(|at| *at <= end) else {
                break;
            };
            self.now = self.now.max(next);
            if due.is_none_or(|at| at > self.now) {
                // The other stream stays in contact with the peer.
                let since_contact = Some(Duration::ZERO);
                self.step(Event::Timer(LinkFacts {
                    timeouts: self.timeouts,
                    since_contact,
                }));
                continue;
            }
            match self.agenda.pop_first().unwrap().1.1 {
                Happening::Arrival { indexes } => {
                    self.owed.retain(|index| !indexes.contains(index));
                    self.arrived.extend(indexes);
                }
                Happening::Response(event) => self.step(event),
            }
        }
        self.now = end;
    }

    fn step(&mut self, event: Event) {
        if let Event::Result { number, .. } = &event {
            self.in_flight.remove(number);
        }
        let moment = self.moment();
        self.sender.step(event, &mut self.outbox, moment);
        self.run_effects();
        self.poll();
    }

    fn poll(&mut self) {
        self.timer = loop {
            let moment = self.moment();
            let next = self.sender.poll(&mut self.outbox, false, moment);
            self.run_effects();
            match next {
                Next::Batch(batch) => self.start(batch),
                Next::Probe => self.start(Batch::default()),
                Next::Wait(timer) => break timer,
            }
        };
        let is_waiting = !self.in_flight.is_empty() || self.outbox.is_down();
        assert!(!is_waiting || self.timer.is_some(), "seed {}: a wait without a timer", self.seed);
        self.modes.insert(match self.sender.mode {
            Mode::Single { .. } => "single",
            Mode::Testing { .. } => "testing",
            Mode::Duplex { .. } => "duplex",
            Mode::Draining { .. } => "draining",
            Mode::Closed { .. } => "closed",
            Mode::Reopening { .. } => "reopening",
        });
    }

    fn run_effects(&mut self) {
        while let Some(effect) = self.sender.next_effect() {
            match effect {
                Effect::OpenDuplex { .. } => self.shake_hands(),
                Effect::CloseDuplex => {
                    let (closed, _) = self.duplex.take().unwrap();
                    self.agenda.retain(|_, (connection, _)| *connection != closed);
                }
                Effect::Abort => {
                    self.duplex = None;
                    self.agenda.clear();
                    self.in_flight.clear();
                }
                Effect::TimedOut => {
                    self.timeouts += 1;
                    self.route.generation += 1;
                }
                Effect::Unreachable | Effect::UnreachableUnlessAppending => {
                    self.losses += 1;
                    self.owed.clear();
                }
                Effect::Transferring
                | Effect::CameUp { .. }
                | Effect::Failed { .. }
                | Effect::Refused { .. }
                | Effect::ConnectionRefused => {}
            }
        }
    }

    fn shake_hands(&mut self) {
        let connection = self.new_id();
        assert!(self.duplex.replace((connection, self.now)).is_none(), "seed {}", self.seed);
        let failed = Event::DuplexEnded { reason: String::new() };
        let (took, event) = if self.network == Network::Silent {
            (self.sender.limits.append_timeout, failed)
        } else if self.random.below(4) == 0 {
            (self.latency(), failed)
        } else {
            (2 * self.latency(), Event::DuplexOpened)
        };
        self.schedule(self.now + took, connection, Happening::Response(event));
    }

    fn start(&mut self, batch: Batch) {
        let moment = self.moment();
        let started = self.sender.start(batch.bytes, &mut self.outbox, moment);
        let number = started.number;
        let indexes: Vec<u64> = batch.messages.iter().map(|(message, _)| message.index).collect();
        self.sent.extend(&indexes);
        let (connection, free_at) = if started.is_duplex {
            self.duplex.unwrap()
        } else {
            (self.new_id(), self.now)
        };
        self.in_flight.insert(number, connection);
        if self.sender.kind == StreamKind::Append {
            let is_alone = self.in_flight.values().all(|other| *other == connection);
            assert!(is_alone, "seed {}: appends on two connections", self.seed);
        }

        let mut at = free_at.max(self.now + self.latency());
        let fault = match self.network {
            Network::Healthy => None,
            Network::Faulty => Some(self.random.below(40)),
            Network::Silent => Some(0),
        };
        let reason = String::new;
        let failure = |outcome| Event::Result { number, outcome };
        let failure = match fault {
            Some(0) => return,
            Some(1) => Some(failure(BatchResult::Busy)),
            Some(2) => Some(failure(BatchResult::Refused {
                code: reason(),
                detail: reason(),
            })),
            Some(3) => Some(failure(BatchResult::Failed(reason()))),
            Some(4) if started.is_duplex => Some(Event::DuplexEnded { reason: reason() }),
            Some(4) => Some(failure(BatchResult::PortClosed(reason()))),
            Some(_) | None => None,
        };
        if let Some(event) = failure {
            return self.schedule(at, connection, Happening::Response(event));
        }
        // The link carries 80 KiB per second, so a large batch outlasts all timeouts.
        for _ in 0..batch.bytes / (16 << 10) {
            at += 200 * MS;
            if started.is_duplex {
                self.schedule(at, connection, Happening::Response(Event::Progress));
            }
        }
        if started.is_duplex {
            self.duplex = Some((connection, at));
        }
        self.schedule(at, connection, Happening::Arrival { indexes });
        let outcome = BatchResult::Queued;
        let back_at = at + self.latency();
        self.schedule(back_at, connection, Happening::Response(Event::Result { number, outcome }));
    }

    /// Heals the network, and expects the stream to come up and deliver or report all messages.
    fn settle(&mut self) {
        self.network = Network::Healthy;
        self.pass(300 * SECOND);
        assert!(!self.outbox.is_down() && !self.outbox.is_busy(), "seed {}", self.seed);
        assert!(self.owed.is_empty(), "seed {}: lost without a report: {:?}", self.seed, self.owed);
    }
}

fn is_ascending(indexes: &[u64]) -> bool {
    indexes.is_sorted_by(|earlier, later| earlier < later)
}

#[test]
fn appends_stay_in_order_in_all_modes() {
    let mut modes = BTreeSet::new();
    for seed in 0..SEEDS {
        let mut run = Run::new(StreamKind::Append, seed, Network::Faulty);
        run.load(200);
        run.settle();
        assert!(run.losses > 0 && !run.arrived.is_empty(), "seed {seed}");
        assert!(is_ascending(&run.arrived), "seed {seed}: {:?}", run.arrived);
        modes.extend(run.modes);
    }
    assert_eq!(modes.len(), 6, "{modes:?}");
}

#[test]
fn rule_17_sender_repeats_no_message_after_a_failure() {
    for seed in 0..SEEDS {
        let mut run = Run::new(KINDS[seed as usize % 2], seed, Network::Faulty);
        run.load(200);
        run.settle();
        assert!(is_ascending(&run.sent), "seed {seed}: {:?}", run.sent);
    }
}

/// Raft repeats its appends after each report, so a slow link, a pause or the replacement of a request must cause none.
#[test]
fn without_a_loss_each_message_arrives_once_and_nothing_is_reported() {
    for seed in 0..SEEDS {
        let mut run = Run::new(KINDS[seed as usize % 2], seed, Network::Healthy);
        run.load(200);
        run.settle();
        assert_eq!(run.losses, 0, "seed {seed}");
        run.arrived.sort_unstable();
        assert_eq!(run.arrived, run.accepted, "seed {seed}");
    }
}

#[test]
fn each_silence_ends_in_a_timeout_and_probes_end_the_outage() {
    for seed in 0..SEEDS {
        let kind = KINDS[seed as usize % 2];
        let mut run = Run::new(kind, seed, Network::Faulty);
        run.load(seed as usize);
        run.settle();
        run.network = Network::Silent;
        let bytes = [100, 300 << 10][run.random.index(2)];
        run.push(bytes);
        let limits = run.sender.limits.clone();
        let allowed = match kind {
            StreamKind::Control => limits.control_timeout,
            // A large batch first waits for the handshake.
            StreamKind::Append => 2 * limits.append_timeout + longest_transfer(bytes),
        };
        let earlier = run.timeouts;
        run.pass(limits.control_timeout - 100 * MS);
        assert_eq!(run.timeouts, earlier, "seed {seed}");
        run.pass(allowed - limits.control_timeout + 300 * MS);
        assert!(run.timeouts > earlier && run.outbox.is_down() && run.owed.is_empty(), "seed {seed}");

        run.pass(SECOND * seed as u32);
        run.network = Network::Healthy;
        run.pass(limits.append_timeout + MAX_BACKOFF + SECOND);
        assert!(!run.outbox.is_down(), "seed {seed}");
    }
}

#[test]
fn batches_wait_for_a_result_only_at_the_limit() {
    for kind in KINDS {
        let mut run = Run::new(kind, 0, Network::Healthy);
        while !matches!(run.sender.mode, Mode::Duplex { .. }) {
            run.push(100);
            run.pass(SECOND);
        }
        (0..MAX_IN_FLIGHT + 10).for_each(|_| run.push(1));
        assert_eq!(run.in_flight.len(), MAX_IN_FLIGHT);
        assert_eq!(run.outbox.messages(), 10);
    }
}

#[test]
fn control_messages_pass_an_outdated_duplex_request_up_to_a_limit() {
    let mut run = Run::new(StreamKind::Control, 0, Network::Healthy);
    while !matches!(run.sender.mode, Mode::Duplex { .. }) {
        run.push(100);
        run.pass(SECOND);
    }
    (0..10).for_each(|_| run.push(100));
    run.route.known_boot += 1;
    (0..10).for_each(|_| run.push(100));
    assert_eq!(run.in_flight.len(), 10 + MAX_SINGLE_IN_FLIGHT);
    let moment = run.moment();
    while run.sender.next_batch_size(&run.outbox, true, run.now).is_some() {
        run.sender.start(100, &mut run.outbox, moment);
        assert!(run.sender.in_flight.len() < 20, "a waiting response lifts the limit");
    }
}

#[test]
fn backoff_doubles_and_an_untried_address_needs_none() {
    let limits = TransportLimits::default();
    let mut sender = Sender::new(StreamKind::Control, &limits);
    let mut outbox = Outbox::new(StreamKind::Control, &limits);
    let mut moment = Moment {
        now: Duration::ZERO,
        route: Route::default(),
    };
    for (is_untried, backoff_ms) in [(false, 50), (true, 0), (false, 100), (false, 200), (false, 400), (false, 500)] {
        let number = sender.start(0, &mut outbox, moment).number;
        let outcome = BatchResult::Failed(String::new());
        sender.step(Event::Result { number, outcome }, &mut outbox, moment);
        if is_untried {
            sender.step(Event::UntriedAddress, &mut outbox, moment);
        }
        moment.now += MS * backoff_ms;
        assert_eq!(outbox.next_probe(moment.now), Some(moment.now));
    }
}

/// Returns a run whose first handshake has begun.
fn testing(kind: StreamKind) -> Run {
    let mut run = Run::new(kind, 0, Network::Silent);
    deliver(&mut run);
    assert!(matches!(run.sender.mode, Mode::Testing { .. }));
    run
}

/// Sends a batch, and reports its arrival at once.
fn deliver(run: &mut Run) {
    run.push(100);
    let number = run.sender.last_number;
    let outcome = BatchResult::Queued;
    run.step(Event::Result { number, outcome });
}

#[test]
fn proxy_that_ends_duplex_requests_causes_single_requests_for_ten_seconds() {
    for passes_handshake in [false, true] {
        let mut run = testing(StreamKind::Append);
        if passes_handshake {
            run.step(Event::DuplexOpened);
        }
        run.step(Event::DuplexEnded { reason: String::new() });
        run.pass(10 * SECOND - MS);
        deliver(&mut run);
        assert!(run.duplex.is_none());
        run.pass(MS);
        deliver(&mut run);
        assert!(run.duplex.is_some());
        assert_eq!(run.losses, 0);
    }
}

#[test]
fn restarted_peer_gets_a_handshake_at_once() {
    let mut run = testing(StreamKind::Control);
    run.step(Event::DuplexEnded { reason: String::new() });
    run.push(100);
    let number = run.sender.last_number;
    let outcome = BatchResult::PortClosed(String::new());
    run.step(Event::Result { number, outcome });
    run.now += MAX_BACKOFF;
    deliver(&mut run);
    assert!(run.duplex.is_some());
}

#[test]
fn timeout_of_the_control_stream_shortens_that_of_appends() {
    let mut run = Run::new(StreamKind::Append, 0, Network::Silent);
    run.push(100);
    run.pass(500 * MS);
    run.timeouts += 1;
    run.pass(700 * MS);
    assert_eq!(run.losses, 1);
}
