//! The simulated world: machines, links, clients and one event queue. Events run in one thread, ordered by time and then by creation, so
//! each seed has exactly one history.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;

use metcd_core::consensus::WITNESS_MARK;
use metcd_core::replica::{self, LeaderError};
use metcd_core::state::{SnapshotView, StateError};
use metcd_storage::snapshot::{SnapshotError, SnapshotWriter};
use raft::eraftpb::{ConfState, Message};

use crate::calls::{Answer, Calls};
use crate::clients::Client;
use crate::faults::Cure;
use crate::machine::{Machine, Trap};
use crate::network::{Network, Packet, PacketBody};
use crate::node::{Failure, Flight, LinkEvent, Origin, Process, bootstrap_snapshot};
use crate::oracle::Oracle;
use crate::plan::{MS, Micros, Plan, SECOND, Settings, TICK};
use crate::rng::Rng;
use crate::stats::Stats;
use crate::users::{self, Users};
use crate::watching::Watching;

/// A scheduled event.
#[derive(Debug)]
pub enum Event {
    Tick { slot: usize, boot: u64 },
    Wake { slot: usize, boot: u64 },
    Synced { slot: usize, boot: u64 },
    Apply { slot: usize, boot: u64 },
    Checkpoint { slot: usize, boot: u64 },
    RelayTimeout { slot: usize, boot: u64, ticket: u64, attempt: u32 },
    ConfDone { slot: usize, boot: u64, conf_state: ConfState },
    Deliver(Box<Packet>),
    Arrive(Box<Flight>),
    Link(Origin, LinkEvent),
    Unreachable { slot: usize, boot: u64, peer: u64 },
    Stream { stream: u64 },
    Start { slot: usize },
    Crash { slot: usize, boot: u64 },
    PowerCut { slot: usize, boot: u64 },
    Request { call: u64 },
    CallTimeout { call: u64 },
    Answer { client: usize, call: u64, answer: Answer },
    Act { client: usize },
    Retry { client: usize },
    Watch { watch: usize },
    Admin,
    Succession { slot: usize },
    Users,
    Fault,
    Cure(Cure),
}

struct Due {
    at: Micros,
    number: u64,
    event: Event,
}

impl PartialEq for Due {
    fn eq(&self, other: &Due) -> bool {
        (self.at, self.number) == (other.at, other.number)
    }
}
impl Eq for Due {}
impl PartialOrd for Due {
    fn partial_cmp(&self, other: &Due) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Due {
    fn cmp(&self, other: &Due) -> std::cmp::Ordering {
        (self.at, self.number).cmp(&(other.at, other.number))
    }
}

/// A snapshot transfer in progress.
struct Stream {
    from: usize,
    boot: u64,
    message: Message,
    writer: SnapshotWriter,
    sent: Vec<u8>,
}

/// Complete state of a run.
pub struct World {
    pub settings: Settings,
    pub plan: Plan,
    pub rng: Rng,
    pub now: Micros,
    queue: BinaryHeap<Reverse<Due>>,
    scheduled: u64,
    pub machines: Vec<Machine>,
    pub network: Network,
    pub clients: Vec<Client>,
    pub watches: Vec<Watching>,
    pub calls: Calls,
    pub users: Users,
    streams: BTreeMap<u64, Stream>,
    last_stream: u64,
    /// Deadlines of pending removal requests, by member and ticket.
    pub removals: BTreeMap<(u64, u64), Micros>,
    pub oracle: Oracle,
    pub stats: Stats,
    pub is_healed: bool,
    /// The hash of the whole trace.
    pub trace_hash: u64,
    pub violation: Option<String>,
    pub last_value: u64,
}

impl World {
    pub fn new(settings: Settings) -> World {
        let mut rng = Rng::new(settings.seed);
        let plan = Plan::new(&settings, &mut rng);
        World::with_plan(settings, plan, rng)
    }

    pub fn with_plan(settings: Settings, plan: Plan, rng: Rng) -> World {
        let mut network = Network::new(&plan);
        network.heal();
        let mut world = World {
            settings,
            rng,
            now: 0,
            queue: BinaryHeap::new(),
            scheduled: 0,
            machines: Vec::new(),
            network,
            clients: (0..plan.clients).map(|_| Client::default()).collect(),
            watches: Vec::new(),
            calls: Calls::default(),
            users: Users::default(),
            streams: BTreeMap::new(),
            last_stream: 0,
            removals: BTreeMap::new(),
            oracle: Oracle::default(),
            stats: Stats::default(),
            is_healed: false,
            trace_hash: 0xcbf2_9ce4_8422_2325,
            violation: None,
            last_value: 0,
            plan,
        };
        world.found();
        world
    }

    fn found(&mut self) {
        let snapshot = bootstrap_snapshot(self.plan.initial_members);
        for member in 1..=self.plan.initial_members {
            let slot = self.add_machine();
            self.machines[slot].is_witness = self.plan.has_witness && member == self.plan.initial_members;
            self.machines[slot].starts_upgraded = self.plan.starts_upgraded;
            self.machines[slot].snapshots.insert(1, snapshot.clone());
            let at = self.rng.range(0, 500 * MS);
            self.schedule(at, Event::Start { slot });
        }
        for client in 0..self.clients.len() {
            let at = self.rng.range(0, 3 * SECOND);
            self.schedule(at, Event::Act { client });
        }
        for _ in 0..2 {
            self.add_watch();
        }
    }

    /// Starts the faults and the administrators.
    pub fn begin_safety_phase(&mut self) {
        self.network = Network::new(&self.plan);
        self.schedule(self.now + 5 * SECOND, Event::Admin);
        if self.settings.seed.is_multiple_of(3) {
            self.schedule(self.now + 5 * SECOND, Event::Users);
        }
        self.schedule(self.now + 3 * SECOND, Event::Fault);
        self.start_chooser();
    }

    /// Adds a stopped machine with an empty disk.
    pub fn add_machine(&mut self) -> usize {
        let slot = self.machines.len();
        self.machines.push(Machine {
            member: slot as u64 + 1,
            address: slot as u64 + 1,
            name: format!("n{}", slot + 1),
            incarnation: self.rng.next() | 1,
            ..Machine::default()
        });
        slot
    }

    pub fn schedule(&mut self, at: Micros, event: Event) {
        self.scheduled += 1;
        self.queue.push(Reverse(Due {
            at: at.max(self.now),
            number: self.scheduled,
            event,
        }));
    }

    pub fn faults_are_on(&self) -> bool {
        !self.is_healed && self.now < self.settings.faults_until
    }

    /// Prints a trace line if tracing is enabled.
    pub fn trace(&self, line: impl FnOnce() -> String) {
        if self.settings.trace {
            println!("{:>12.6} {}", self.now as f64 / 1e6, line());
        }
    }

    /// Records a violation. The first violation stops the run.
    pub fn violation(&mut self, what: String) {
        self.trace(|| format!("VIOLATION {what}"));
        self.violation.get_or_insert(what);
    }

    fn mix(&mut self, values: &[u64]) {
        for value in values {
            self.trace_hash = (self.trace_hash ^ value).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(29);
        }
    }

    /// Processes events until `end` or the first violation.
    pub fn run_until(&mut self, end: Micros) {
        while self.violation.is_none() {
            match self.queue.peek() {
                Some(Reverse(due)) if due.at <= end => {}
                Some(_) | None => break,
            }
            let Some(Reverse(due)) = self.queue.pop() else { break };
            self.now = due.at;
            self.stats.events += 1;
            self.mix(&[due.at, due.number]);
            self.happen(due.event);
            if self.violation.is_none()
                && let Some(fault) = self.oracle.raft.take_fault()
            {
                self.violation(fault);
            }
            if self.violation.is_none()
                && let Some(fault) = self.oracle.take_fault()
            {
                self.violation(fault);
            }
        }
        self.now = self.now.max(end);
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Tick { slot, boot } => self.tick(slot, boot),
            Event::Wake { slot, boot } => self.at_process(slot, boot, event, |process, world| process.take_inputs(world)),
            Event::Synced { slot, .. } if self.machines[slot].impaired.is_disk_hung => self.schedule(self.now + SECOND, event),
            Event::Apply { slot, .. } if self.machines[slot].impaired.is_store_hung => self.schedule(self.now + SECOND, event),
            Event::Synced { slot, boot } => self.at_process(slot, boot, event, |process, world| process.synced(world)),
            Event::Apply { slot, boot } => self.at_process(slot, boot, event, |process, world| process.apply_step(world)),
            Event::ConfDone {
                slot,
                boot,
                ref conf_state,
            } => {
                let conf_state = conf_state.clone();
                self.at_process(slot, boot, event, |process, world| process.answer_conf(world, conf_state));
            }
            Event::Checkpoint { slot, boot } => self.at_process(slot, boot, event, |process, world| process.finish_checkpoint(world)),
            Event::RelayTimeout {
                slot,
                boot,
                ticket,
                attempt,
            } => self.at_process(slot, boot, event, |process, world| {
                let result = Err(LeaderError::Timeout);
                process.tell(world, replica::Event::Relayed { ticket, attempt, result });
            }),
            Event::Unreachable { slot, boot, peer } => self.at_process(slot, boot, event, |process, world| {
                process.tell(world, replica::Event::Unreachable(peer));
                // A false alarm: only a message was lost.
                process.tell(world, replica::Event::ConnectionRefused(peer));
            }),
            Event::Deliver(packet) => self.deliver(*packet),
            Event::Arrive(flight) => self.arrive(*flight),
            Event::Link(origin, happened) => self.at_process(origin.slot, origin.boot, event, |process, world| {
                process.handle_link(world, origin, happened);
            }),
            Event::Stream { stream } => self.continue_stream(stream),
            Event::Start { slot } => self.start(slot),
            Event::Crash { slot, boot } => self.crash_at_point(slot, boot),
            Event::PowerCut { slot, boot } => self.cut_power(slot, boot),
            Event::Request { call } => self.deliver_request(call),
            Event::CallTimeout { call } => self.call_timeout(call),
            Event::Answer { client, call, answer } if users::is_one(client) => self.users_hear(client, call, answer),
            Event::Answer { client, call, answer } => self.handle_response(client, call, answer),
            Event::Act { client } => self.act(client),
            Event::Retry { client } => self.ask_again_now(client),
            Event::Watch { watch } => self.poll_watch(watch),
            Event::Admin => self.administer(),
            Event::Succession { slot } => self.request_succession(slot),
            Event::Users => self.users_act(),
            Event::Fault => self.inject_fault(),
            Event::Cure(cure) => self.cure(cure),
        }
    }

    // ---- processes

    /// Calls `act` with the process in `slot` and the world, then handles a failure of the process.
    pub fn with_process(&mut self, slot: usize, act: impl FnOnce(&mut Process, &mut World)) {
        let Some(mut process) = self.machines[slot].process.take() else {
            return;
        };
        act(&mut process, self);
        match process.failed.take() {
            None => self.machines[slot].process = Some(process),
            Some(failure) => {
                self.machines[slot].process = Some(process);
                self.end_process(slot, failure);
            }
        }
    }

    /// Delivers an event to a specific boot of a process. A paused process receives it on resumption.
    fn at_process(&mut self, slot: usize, boot: u64, event: Event, act: impl FnOnce(&mut Process, &mut World)) {
        let machine = &mut self.machines[slot];
        if machine.boot != boot || machine.process.is_none() {
            return;
        }
        if machine.is_paused {
            machine.stalled.push(event);
            return;
        }
        self.with_process(slot, act);
    }

    fn tick(&mut self, slot: usize, boot: u64) {
        let machine = &self.machines[slot];
        if machine.boot != boot || machine.process.is_none() {
            return;
        }
        let at = self.now + machine.clock.real(TICK);
        self.schedule(at, Event::Tick { slot, boot });
        if self.machines[slot].is_paused {
            self.machines[slot].missed_ticks += 1;
        } else {
            self.with_process(slot, |process, world| process.tick(world, 1));
        }
    }

    pub fn clock_ms(&self, slot: usize) -> u64 {
        self.machines[slot].clock.now_ms(self.now)
    }

    /// Returns the duration of the next sync.
    pub fn sync_duration(&mut self, slot: usize) -> Micros {
        let (low, high) = self.plan.sync;
        let machine = &self.machines[slot];
        let factor = match machine.trap {
            // The process crashes before this sync completes.
            Trap::Sprung => return 10 * SECOND,
            Trap::None | Trap::Set | Trap::Entered if machine.is_slow => 50,
            Trap::None | Trap::Set | Trap::Entered => 1,
        };
        machine.impaired.sync_delay + self.rng.skewed(low, high + 1) * factor
    }

    fn start(&mut self, slot: usize) {
        let machine = &mut self.machines[slot];
        if machine.process.is_some() || machine.is_gone || machine.is_held {
            return;
        }
        let seed = self.settings.seed;
        match Process::start(machine, &self.plan, seed, self.now, &mut self.oracle.raft) {
            Ok(process) => {
                let (member, boot) = (machine.member, machine.boot);
                machine.process = Some(Box::new(process));
                let level = machine.level(self.plan.initial_members);
                self.trace(|| format!("n{member} starts, boot {boot}, feature level {level}"));
                self.with_process(slot, Process::audit);
                self.schedule(self.now + 1, Event::Wake { slot, boot });
                let at = self.now + self.rng.range(1, TICK);
                self.schedule(at, Event::Tick { slot, boot });
            }
            Err(failure) => {
                let (member, is_corrupted) = (machine.member, machine.is_corrupted);
                machine.is_gone = true;
                self.trace(|| format!("n{member} does not start: {failure:?}"));
                if !is_corrupted && !self.is_left_behind(member, &failure) {
                    self.violation(format!("n{member} failed to start with an intact disk: {failure:?}"));
                }
            }
        }
    }

    /// Handles the exit of a process.
    fn end_process(&mut self, slot: usize, failure: Failure) {
        let member = self.machines[slot].member;
        self.trace(|| format!("n{member} exits: {failure:?}"));
        match failure {
            Failure::Removed => {
                self.kill(slot, usize::MAX);
                self.machines[slot].is_gone = true;
                self.stats.removed += 1;
                if !self.oracle.removals.contains(&member) {
                    self.violation(format!("n{member} stopped as removed, but no removal was requested"));
                }
            }
            failure if self.is_left_behind(member, &failure) => {
                self.kill(slot, usize::MAX);
                self.machines[slot].is_gone = true;
            }
            Failure::Disk(_) => {
                self.kill(slot, usize::MAX);
                let at = self.now + self.rng.range(SECOND, 5 * SECOND);
                self.schedule(at, Event::Start { slot });
            }
            Failure::Bug(what) => self.violation(format!("n{member} stopped: {what}")),
        }
    }

    /// Whether a removed member failed on a newer feature level. This is expected, because the cluster does not wait for its upgrade.
    fn is_left_behind(&self, member: u64, failure: &Failure) -> bool {
        let (Failure::Disk(why) | Failure::Bug(why)) = failure else {
            return false;
        };
        self.oracle.removals.contains(&member) && why.contains("feature level")
    }

    /// Kills the process. The first `keep` unsynced bytes of the log survive.
    pub fn kill(&mut self, slot: usize, keep: usize) {
        self.drop_calls_of(slot);
        let machine = &mut self.machines[slot];
        machine.process = None;
        machine.is_paused = false;
        machine.crash_points = 0;
        machine.stalled.clear();
        machine.disk.crash(keep);
        self.close_watches_of(slot);
    }

    // ---- packets

    pub fn send(&mut self, packet: Packet) {
        let Some(to) = (packet.to_member as usize).checked_sub(1).filter(|&to| to < self.machines.len()) else {
            return;
        };
        self.stats.messages += 1;
        if self.machines[to].process.is_none() {
            return;
        }
        for delay in self.network.route(packet.from_slot, to, &mut self.rng) {
            let at = self.now + delay;
            self.schedule(at, Event::Deliver(Box::new(packet.clone())));
        }
    }

    pub fn loses_large(&self, from: usize, to: usize) -> bool {
        [from, to]
            .iter()
            .any(|slot| self.machines.get(*slot).is_some_and(|machine| machine.impaired.loses_large))
    }

    /// Adds a message to the trace. Returns `false` if its receiver is starved of it.
    pub fn note_arrival(&mut self, message: &Message) -> bool {
        if self.network.starved == Some(message.to as usize - 1) && !message.entries.is_empty() {
            return false;
        }
        self.mix(&[message.get_msg_type() as u64, message.from, message.to, message.term, message.index]);
        self.trace(|| crate::trace::message(message));
        true
    }

    fn deliver(&mut self, packet: Packet) {
        let slot = packet.to_member as usize - 1;
        if let PacketBody::Raft(message) = &packet.body
            && !self.note_arrival(message)
        {
            return;
        }
        let machine = &mut self.machines[slot];
        if machine.process.is_none() {
            return;
        }
        if machine.is_paused {
            machine.stalled.push(Event::Deliver(Box::new(packet)));
            return;
        }
        self.with_process(slot, |process, world| process.receive(world, packet));
    }

    // ---- snapshot transfers

    pub fn begin_stream(&mut self, from: usize, boot: u64, message: Message, view: SnapshotView) {
        if let Err(fault) = crate::oracle::raft::check_offer(&message, &view) {
            return self.violation(fault);
        }
        self.stats.witness_snapshots += u64::from(message.priority == WITNESS_MARK);
        self.last_stream += 1;
        let stream = self.last_stream;
        self.streams.insert(
            stream,
            Stream {
                from,
                boot,
                message,
                writer: SnapshotWriter::new(view),
                sent: Vec::new(),
            },
        );
        let at = self.now + self.network.delay(&mut self.rng);
        self.schedule(at, Event::Stream { stream });
    }

    fn continue_stream(&mut self, id: u64) {
        let Some(mut stream) = self.streams.remove(&id) else { return };
        let from = stream.from;
        let to = stream.message.to as usize - 1;
        if self.machines[from].boot != stream.boot || self.machines[from].process.is_none() {
            return;
        }
        let is_broken = self.network.is_cut(from, to)
            || self.network.starved == Some(to)
            || self.loses_large(from, to)
            || self.machines.get(to).is_none_or(|machine| machine.process.is_none())
            || self.rng.chance(if self.faults_are_on() { 20 } else { 0 });
        if is_broken {
            return self.report_stream(&stream, false);
        }
        match stream.writer.next_chunk() {
            Ok(Some(chunk)) => {
                stream.sent.extend_from_slice(&chunk);
                self.streams.insert(id, stream);
                let at = self.now + self.network.delay(&mut self.rng);
                self.schedule(at, Event::Stream { stream: id });
            }
            Ok(None) => {
                let file: Arc<[u8]> = std::mem::take(&mut stream.sent).into();
                let message = stream.message.clone();
                let mut is_taken = false;
                let incarnation = self.machines[from].incarnation;
                if !self.machines[to].is_paused {
                    self.with_process(to, |process, world| {
                        is_taken = !world.machines[to].is_full
                            && process.admits(world, from as u64 + 1, incarnation)
                            && process.receive_snapshot(world, message, file);
                    });
                }
                self.report_stream(&stream, is_taken);
            }
            // The sender installed a snapshot during the transfer.
            Err(SnapshotError::State(StateError::Replaced)) => self.report_stream(&stream, false),
            Err(error) => self.violation(format!("a snapshot cannot be streamed: {error}")),
        }
    }

    /// Reports the result to the sender, as rule 28 requires.
    fn report_stream(&mut self, stream: &Stream, ok: bool) {
        let to = stream.message.to;
        let (slot, boot) = (stream.from, stream.boot);
        let machine = &mut self.machines[slot];
        if machine.boot != boot {
            return;
        }
        self.with_process(slot, |process, world| process.tell(world, replica::Event::SnapshotSent { to, ok }));
    }
}
