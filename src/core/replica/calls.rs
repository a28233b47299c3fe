//! Routing of leader requests. The leader executes a request, and other members relay it.
//!
//! If the leader fails during a request, the request is retried on the next leader. All requests are safe to retry, and a change that an
//! earlier attempt completed counts as success.

use super::deferred::Received;
use super::request::{LeaderCall, map_retry_result};
use super::{Job, LeaderError, LeaderReply, LeaderRequest, Replica};

/// Delay before a retry.
const RETRY_MS: u64 = 50;

impl<F> Replica<F> {
    pub(super) fn handle_request(&mut self, ticket: u64, request: LeaderRequest, within_ms: u64, relayed_by: Option<u64>) {
        let deadline_ms = self.now_ms.saturating_add(within_ms);
        if relayed_by.is_some() {
            return self.execute(ticket, request, deadline_ms, relayed_by);
        }
        let call = LeaderCall {
            request,
            deadline_ms,
            retry_at_ms: self.now_ms,
            attempt: 0,
            asked: None,
            has_begun: false,
        };
        self.calls.insert(ticket, call);
        self.advance_call(ticket);
    }

    pub(super) fn advance_calls(&mut self) {
        self.advance_deferred();
        let tickets: Vec<u64> = self.calls.keys().copied().collect();
        for ticket in tickets {
            self.advance_call(ticket);
        }
    }

    fn advance_call(&mut self, ticket: u64) {
        let (term, leader) = self.core.leadership();
        let Some(call) = self.calls.get_mut(&ticket) else { return };
        // A retry could reach the successor of a target with a backlog, and would transfer the leadership again.
        let has_new_leader = leader != raft::INVALID_ID && call.asked.is_some_and(|asked| asked != leader);
        if has_new_leader && matches!(call.request, LeaderRequest::Transfer { to } if to == leader) {
            return self.complete_call(ticket, Ok(LeaderReply::Transferred { id: leader, term }));
        }
        if call.deadline_ms <= self.now_ms {
            let may_happen = call.has_begun || call.asked.is_some();
            let error = if may_happen { LeaderError::Timeout } else { LeaderError::NoLeader };
            return self.complete_call(ticket, Err(error));
        }
        match call.asked {
            // A hung leader keeps the connection open without responding, so retry as soon as a new leader is known.
            Some(_) if has_new_leader => self.finish(ticket, Err(LeaderError::Timeout)),
            None if leader != raft::INVALID_ID && call.retry_at_ms <= self.now_ms => self.ask(ticket, leader),
            Some(_) | None => {}
        }
    }

    fn ask(&mut self, ticket: u64, leader: u64) {
        let Some(call) = self.calls.get_mut(&ticket) else { return };
        call.attempt += 1;
        call.asked = Some(leader);
        let (request, deadline_ms) = (call.request.clone(), call.deadline_ms);
        if leader == self.options.id {
            return self.execute(ticket, request, deadline_ms, None);
        }
        // The leader counts a relayed renewal as proof that this member has followed it after the arrival (`leases`).
        self.jobs.push(Job::Relay {
            ticket,
            attempt: call.attempt,
            to: leader,
            request,
            within_ms: deadline_ms - self.now_ms,
        });
    }

    pub(super) fn handle_relayed(&mut self, ticket: u64, attempt: u32, result: Result<LeaderReply, LeaderError>) {
        let is_current = |call: &LeaderCall| call.attempt == attempt && call.asked.is_some();
        if self.calls.get(&ticket).is_some_and(is_current) {
            self.finish(ticket, result);
        }
    }

    /// Handles the result of a local or relayed attempt.
    pub(super) fn finish(&mut self, ticket: u64, result: Result<LeaderReply, LeaderError>) {
        let Some(call) = self.calls.get_mut(&ticket) else {
            self.jobs.push(Job::Answer { ticket, result });
            return;
        };
        // Cancel any local task for this attempt.
        self.tasks.forget(ticket);
        self.deferred.remove(&ticket);
        call.asked = None;
        let result = if call.has_begun {
            map_retry_result(&call.request, result)
        } else {
            result
        };
        call.has_begun |= result == Err(LeaderError::Timeout);
        match result {
            // Retry only transient errors. A conflict is final, regardless of earlier attempts.
            Err(LeaderError::NoLeader | LeaderError::ShuttingDown | LeaderError::Timeout) if self.now_ms + RETRY_MS < call.deadline_ms => {
                call.retry_at_ms = self.now_ms + RETRY_MS;
            }
            Err(LeaderError::NoLeader | LeaderError::ShuttingDown) if call.has_begun => {
                self.complete_call(ticket, Err(LeaderError::Timeout));
            }
            result => self.complete_call(ticket, result),
        }
    }

    fn complete_call(&mut self, ticket: u64, result: Result<LeaderReply, LeaderError>) {
        self.tasks.forget(ticket);
        self.deferred.remove(&ticket);
        self.calls.remove(&ticket);
        self.jobs.push(Job::Answer { ticket, result });
    }

    /// Executes a request if this member is the leader.
    fn execute(&mut self, ticket: u64, request: LeaderRequest, deadline_ms: u64, relayed_by: Option<u64>) {
        let received = Received {
            request,
            deadline_ms,
            relayed_by,
            term: self.core.leadership().0,
            commit_index: self.core.commit_index(),
        };
        self.execute_received(ticket, received);
    }

    pub(super) fn execute_received(&mut self, ticket: u64, received: Received) {
        if self.leads() && self.must_defer(&received) {
            self.deferred.insert(ticket, received);
            return;
        }
        let Received {
            request,
            deadline_ms,
            relayed_by,
            ..
        } = received;
        // A quarantined leader can have a wrong lease table and is about to transfer leadership. Leave the request to its successor.
        let asks_state = matches!(request, LeaderRequest::KeepAlive { .. } | LeaderRequest::TimeToLive { .. });
        if !self.leads() || (asks_state && self.reader.divergence(self.options.id).is_some()) {
            return self.finish(ticket, Err(LeaderError::NoLeader));
        }
        match request {
            LeaderRequest::KeepAlive { lease, left_ms } => self.begin_renewal(ticket, (lease, left_ms), deadline_ms, relayed_by),
            LeaderRequest::TimeToLive { lease } => {
                let remaining = self.remaining_of_lease(lease);
                self.finish(ticket, remaining);
            }
            LeaderRequest::Progress => {
                let reply = LeaderReply::Progress {
                    term: self.core.leadership().0,
                    peers: self.progress(),
                };
                self.finish(ticket, Ok(reply));
            }
            LeaderRequest::AddMember(_)
            | LeaderRequest::Promote { .. }
            | LeaderRequest::Remove { .. }
            | LeaderRequest::Replace { .. }
            | LeaderRequest::ReplaceLost(_)
            | LeaderRequest::Transfer { .. } => self.begin_task(ticket, request, deadline_ms),
        }
    }
}
