//! A follower relays renewals in batches. A request for each would cost both members more than the renewal itself.
//!
//! A renewal waits for the batch in flight, but only until the next tick, because that batch can wait for a commit or a dead leader.
//!
//! The batches use the pooled connections of calls instead of a Raft stream. On a slow link, a batch would delay the heartbeats of the
//! control stream, or wait behind the large writes of the append stream.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;

use super::{Event, NodeShared};
use crate::replication::replica::{self, LeaderRequest};
use crate::replication::transport::Transport;

/// Keeps a batch within the size limit of a call.
const MAX_BATCH: usize = 512;

/// The fields of [`Job::Relay`](replica::Job::Relay).
pub(super) struct Renewal {
    pub(super) ticket: u64,
    pub(super) attempt: u32,
    pub(super) to: u64,
    pub(super) request: LeaderRequest,
    pub(super) within_ms: u64,
}

#[derive(Default)]
pub(super) struct Renewals {
    leader: u64,
    waiting: Vec<Renewal>,
    /// These tasks share the thread of the loop, so a task has finished when the loop receives its results.
    in_flight: JoinSet<()>,
}

impl Renewals {
    pub(super) fn add(&mut self, renewal: Renewal, shared: &Arc<NodeShared>, transport: &Transport) {
        if renewal.to != self.leader {
            // The replica has given up the attempts with the earlier leader. If it hangs, they would hold the permits of the transport.
            *self = Renewals::default();
            self.leader = renewal.to;
        }
        self.waiting.push(renewal);
        if self.waiting.len() == MAX_BATCH {
            self.send(shared, transport);
        }
    }

    pub(super) fn send_if_idle(&mut self, shared: &Arc<NodeShared>, transport: &Transport) {
        if self.waiting.is_empty() {
            return;
        }
        while self.in_flight.try_join_next().is_some() {}
        if self.in_flight.is_empty() {
            self.send(shared, transport);
        }
    }

    pub(super) fn send(&mut self, shared: &Arc<NodeShared>, transport: &Transport) {
        // The replica ends each renewal at its own deadline.
        let Some(within_ms) = self.waiting.iter().map(|renewal| renewal.within_ms).max() else {
            return;
        };
        let (attempts, requests): (Vec<_>, Vec<_>) = self
            .waiting
            .drain(..)
            .map(|renewal| ((renewal.ticket, renewal.attempt), renewal.request))
            .unzip();
        let (shared, transport, leader) = (shared.clone(), transport.clone(), self.leader);
        self.in_flight.spawn(async move {
            let results = transport.renew(leader, &requests, Duration::from_millis(within_ms)).await;
            for ((ticket, attempt), result) in attempts.into_iter().zip(results) {
                shared.send(Event::Replica(replica::Event::Relayed { ticket, attempt, result }));
            }
        });
    }
}
