//! Handling of client requests. Mirrors `metcd::node::Node`.

use std::sync::Arc;

use metcd_core::consensus::proposals::{Gate, Proposal};
use metcd_core::replica::{self, LeaderError, LeaderReply, LeaderRequest};
use metcd_core::state::command::Command;

use super::{Input, Process};
use crate::calls::{Answer, Request};
use crate::network::PacketBody;
use crate::plan::{MS, Micros, TICK};
use crate::world::World;

/// An operation that waits for a read barrier.
#[derive(Debug, Clone, Copy)]
pub enum Waiter {
    /// A linearizable read.
    Read(u64),
    /// A watch that starts at the current revision.
    Watch(usize),
    TimeToLive {
        call: u64,
        lease: u64,
    },
}

/// Tickets of requests that other members relay.
const RELAYED: u64 = 1 << 62;
/// Tickets of the administrator, which checks the member table instead of the response.
const ADMIN: u64 = 1 << 61;

fn leader_request(world: &World, ticket: u64, request: LeaderRequest, until: Micros) -> replica::Event<super::File> {
    replica::Event::Request {
        ticket,
        request,
        within_ms: until.saturating_sub(world.now) / MS,
        relayed_by: None,
    }
}

impl Process {
    /// Passes the authentication state to the oracle if a request that arrives now would be served.
    pub(super) fn check_auth_state(&self, world: &mut World) {
        if self.is_witness {
            return;
        }
        if self.awaits_auth_change() {
            world.stats.auth_delays += 1;
        } else if let Err(fault) = world.oracle.auth.check_serving(self.id, &self.reader, self.replica.consensus()) {
            world.violation(fault);
        }
    }

    /// Returns whether requests wait for an authentication change.
    pub fn awaits_auth_change(&self) -> bool {
        !self.auth_barrier.is_passed(&self.reader)
    }

    /// Handles a client request.
    pub fn request(&mut self, world: &mut World, call: u64, request: Request) {
        if self.is_witness {
            return world.refuse(call);
        }
        if let Request::Write(command, timeout) = request {
            return self.propose(world, call, &command, timeout);
        }
        if self.reader.applied_index() == 0 {
            return world.refuse(call);
        }
        match request {
            Request::Write(..) => {}
            Request::Read { barrier: true, .. } => self.join_barrier(world, Waiter::Read(call)),
            Request::Read { barrier: false, .. } => self.waiting.push((0, Waiter::Read(call))),
            Request::TimeToLive(lease) => self.join_barrier(world, Waiter::TimeToLive { call, lease }),
            Request::KeepAlive(lease) => {
                let until = world.calls.deadline(call).unwrap_or(world.now);
                self.ask_leader(world, call, LeaderRequest::KeepAlive { lease, left_ms: None }, until);
            }
        }
        self.serve_reads(world);
    }

    fn propose(&mut self, world: &mut World, call: u64, command: &Command, timeout: Micros) {
        if self.reader.applied_index() == 0 {
            return world.refuse(call);
        }
        let gate = Arc::new(Gate::default());
        let proposal = Proposal::new(command, self.reader.feature_level(), gate.clone(), timeout / TICK + 1);
        // This member has not applied the required feature level yet.
        let Ok(proposal) = proposal else { return world.refuse(call) };
        world.calls.note_gate(call, gate);
        let call = Some(call);
        self.enqueue(world, Input::Propose { proposal, call });
    }

    /// Joins the next ReadIndex round.
    pub fn join_barrier(&mut self, world: &mut World, waiter: Waiter) {
        self.gathering.push(waiter);
        if self.gathering.len() == 1 {
            self.enqueue(world, Input::ReadWanted);
        }
    }

    /// Whether reads can be served from the local state.
    fn is_serving(&self) -> bool {
        let applied = self.reader.applied_index();
        !self.is_installing && applied > 0 && applied >= self.serve_from && self.reader.divergence(self.id).is_none()
    }

    /// Serves the waiters whose read index is applied.
    pub(super) fn serve_reads(&mut self, world: &mut World) {
        if self.waiting.is_empty() || !self.is_serving() {
            return;
        }
        let applied = self.reader.applied_index();
        for (index, waiter) in std::mem::take(&mut self.waiting) {
            if index > applied || !self.serve(world, waiter) {
                self.waiting.push((index, waiter));
            }
        }
    }

    /// Returns `false` if the waiter must keep waiting.
    fn serve(&mut self, world: &mut World, waiter: Waiter) -> bool {
        match waiter {
            Waiter::Read(call) => return world.answer_read(call, &self.reader),
            Waiter::Watch(watch) => world.open_watch(watch, self.slot, &self.reader),
            Waiter::TimeToLive { call, lease } if self.reader.lease(lease).is_none() => world.answer(call, Answer::Gone),
            Waiter::TimeToLive { call, lease } => {
                let until = world.calls.deadline(call).unwrap_or(world.now);
                let request = leader_request(world, call, LeaderRequest::TimeToLive { lease }, until);
                self.enqueue_later(world, Input::Replica(request));
            }
        }
        true
    }

    // ---- requests to the leader

    /// Submits a leader request for a local client.
    fn ask_leader(&mut self, world: &mut World, ticket: u64, request: LeaderRequest, until: Micros) {
        let event = leader_request(world, ticket, request, until);
        self.tell(world, event);
    }

    /// Submits a leader request for the administrator.
    pub fn administer(&mut self, world: &mut World, request: LeaderRequest, until: Micros) {
        self.last_ticket += 1;
        if matches!(request, LeaderRequest::Remove { .. } | LeaderRequest::Replace { .. }) {
            world.removals.insert((self.id, self.last_ticket), until);
        }
        self.ask_leader(world, ADMIN | self.last_ticket, request, until);
    }

    pub(super) fn relay_ticket(&mut self, origin: (u64, u64, u32)) -> u64 {
        self.last_ticket += 1;
        let ticket = RELAYED | self.last_ticket;
        self.relayed.insert(ticket, origin);
        ticket
    }

    pub(super) fn answer_request(&mut self, world: &mut World, ticket: u64, result: Result<LeaderReply, LeaderError>) {
        if let Some((member, ticket, attempt)) = self.relayed.remove(&ticket) {
            return self.send_packet(world, member, PacketBody::FromLeader { ticket, attempt, result });
        }
        if ticket & ADMIN != 0 {
            world.removals.remove(&(self.id, ticket & !ADMIN));
            return world.trace(|| format!("n{} responds to the administrator: {result:?}", self.id));
        }
        let answer = match result {
            Ok(LeaderReply::Lease { ttl_ms, remaining_ms }) => Answer::Lease { ttl_ms, remaining_ms },
            Err(LeaderError::LeaseNotFound { .. }) => Answer::Gone,
            _ => Answer::Unknown,
        };
        world.answer(ticket, answer);
    }
}
