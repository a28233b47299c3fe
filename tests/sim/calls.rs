//! In-flight client requests. Each request gets at most one response.

use std::collections::BTreeMap;
use std::sync::Arc;

use metcd_core::consensus::proposals::Gate;
use metcd_core::state::command::{Command, KeySpan};
use metcd_core::state::outcome::{CommandError, CommandResult, KeyValue};
use metcd_core::state::reader::{RangeQuery, StateReader};

use crate::plan::{MS, Micros};
use crate::world::{Event, World};

/// A client request.
#[derive(Debug, Clone)]
pub enum Request {
    /// A command and its timeout.
    Write(Command, Micros),
    /// A range read, linearizable with `barrier` and serializable without it.
    Read {
        span: KeySpan,
        barrier: bool,
        min_revision: u64,
    },
    KeepAlive(u64),
    /// A read barrier, and then a request to the leader if the lease exists.
    TimeToLive(u64),
}

/// The response that a client receives.
#[derive(Debug, Clone)]
pub enum Answer {
    Outcome(CommandResult),
    Page {
        revision: u64,
        kvs: Vec<KeyValue>,
    },
    /// A lease was renewed or found.
    Lease {
        ttl_ms: u64,
        remaining_ms: u64,
    },
    /// The lease does not exist.
    Gone,
    /// The request has not taken effect and never will.
    NotApplied,
    /// The outcome is unknown.
    Unknown,
}

struct Call {
    client: usize,
    slot: usize,
    boot: u64,
    until: Micros,
    request: Request,
    gate: Option<Arc<Gate>>,
}

/// All in-flight requests.
#[derive(Default)]
pub struct Calls {
    open: BTreeMap<u64, Call>,
    last: u64,
}

impl Calls {
    pub fn note_gate(&mut self, call: u64, gate: Arc<Gate>) {
        if let Some(call) = self.open.get_mut(&call) {
            call.gate = Some(gate);
        }
    }

    /// Returns the client's deadline.
    pub fn deadline(&self, call: u64) -> Option<Micros> {
        self.open.get(&call).map(|call| call.until)
    }
}

impl World {
    /// Sends a client request to the member in `slot`.
    pub fn call(&mut self, client: usize, slot: usize, request: Request, timeout: Micros) -> u64 {
        self.calls.last += 1;
        let id = self.calls.last;
        let until = self.now + timeout;
        let boot = self.machines[slot].boot;
        let call = Call {
            client,
            slot,
            boot,
            until,
            request,
            gate: None,
        };
        self.calls.open.insert(id, call);
        let at = self.now + self.rng.skewed(50, 3 * MS);
        self.schedule(at, Event::Request { call: id });
        self.schedule(until, Event::CallTimeout { call: id });
        id
    }

    /// Delivers a request to its machine.
    pub fn deliver_request(&mut self, id: u64) {
        let Some(call) = self.calls.open.get_mut(&id) else { return };
        let (slot, request) = (call.slot, call.request.clone());
        let machine = &mut self.machines[slot];
        if machine.is_paused {
            machine.stalled.push(Event::Request { call: id });
            return;
        }
        if machine.process.is_none() {
            // Connection refused, so no member has seen the request.
            return self.refuse(id);
        }
        call.boot = machine.boot;
        self.with_process(slot, |process, world| process.request(world, id, request));
    }

    /// Handles a request timeout.
    pub fn call_timeout(&mut self, id: u64) {
        let Some(call) = self.calls.open.get(&id) else { return };
        let machine = &self.machines[call.slot];
        if machine.process.is_some() && !machine.is_paused && machine.boot == call.boot {
            self.give_up(id);
        } else {
            // A client-side timeout has an unknown outcome.
            self.answer(id, Answer::Unknown);
        }
    }

    /// Completes all requests of a crashed process with an unknown outcome.
    pub fn drop_calls_of(&mut self, slot: usize) {
        let boot = self.machines[slot].boot;
        let of = |call: &Call| call.slot == slot && call.boot == boot;
        let dead: Vec<u64> = self.calls.open.iter().filter(|(_, call)| of(call)).map(|(&id, _)| id).collect();
        for id in dead {
            self.answer(id, Answer::Unknown);
        }
    }

    /// Handles a server-side timeout. The gate determines whether the command was proposed.
    pub fn give_up(&mut self, id: u64) {
        let Some(call) = self.calls.open.get(&id) else { return };
        let is_cancelled = match (&call.gate, &call.request) {
            (Some(gate), _) => gate.cancel(),
            (None, Request::Write(..)) => false,
            (None, Request::Read { .. } | Request::KeepAlive(_) | Request::TimeToLive(_)) => true,
        };
        let response = if is_cancelled { Answer::NotApplied } else { Answer::Unknown };
        self.answer(id, response);
    }

    /// Rejects a request before it is proposed.
    pub fn refuse(&mut self, id: u64) {
        self.answer(id, Answer::NotApplied);
    }

    pub fn answer_outcome(&mut self, id: u64, outcome: CommandResult) {
        let response = match outcome.result {
            Err(CommandError::AlreadyApplied) => Answer::Unknown,
            _ => Answer::Outcome(outcome),
        };
        self.answer(id, response);
    }

    /// Serves a read. Returns `false` if the member has not reached the requested revision.
    pub fn answer_read(&mut self, id: u64, reader: &StateReader) -> bool {
        let Some(call) = self.calls.open.get(&id) else { return true };
        let Request::Read { span, min_revision, .. } = &call.request else {
            return true;
        };
        if reader.revision() < *min_revision {
            return false;
        }
        let query = RangeQuery {
            limit: 10_000,
            ..RangeQuery::of(span.clone())
        };
        match reader.range(&query) {
            Ok(page) => self.answer(
                id,
                Answer::Page {
                    revision: page.revision,
                    kvs: page.kvs,
                },
            ),
            Err(error) => self.violation(format!("a read of the current revision failed: {error}")),
        }
        true
    }

    /// Completes a request. While faults are enabled, 1% of the responses are lost.
    pub fn answer(&mut self, id: u64, answer: Answer) {
        let Some(call) = self.calls.open.remove(&id) else { return };
        let is_probe = self.clients.get(call.client).is_some_and(|client| client.is_probe);
        let is_lost = self.faults_are_on() && self.rng.chance(10) && !is_probe;
        let answer = if is_lost { Answer::Unknown } else { answer };
        let at = self.now + self.rng.skewed(50, 3 * MS);
        let client = call.client;
        self.schedule(at, Event::Answer { client, call: id, answer });
    }
}
