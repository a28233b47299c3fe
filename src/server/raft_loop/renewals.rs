//! A follower relays renewals in batches. A request for each would cost both members more than the renewal itself.
//!
//! The batches follow the rule of `consensus::batching`. At their limit, a renewal waits only until the next tick, because the batches in
//! flight can wait for a dead leader. Renewals that are likely to wait for a commit have their own batches, so that they delay no punctual
//! holder.
//!
//! The batches use the pooled connections of calls instead of a Raft stream. On a slow link, a batch would delay the heartbeats of the
//! control stream, or wait behind the large writes of the append stream.

use std::sync::Arc;
use std::time::Duration;

use metcd_core::replica::{self, LeaderRequest};
use metcd_core::state::StateReader;
use tokio::task::JoinSet;

use super::{Event, NodeShared};
use crate::transport::Transport;

/// Keeps a batch within the size limit of a call.
const MAX_BATCH: usize = 512;
/// Number of punctual batches in flight at which renewals wait for a result or a tick. Each batch needs a connection.
pub(super) const MAX_OVERLAPPING: usize = 16;
/// The same for late batches, which can keep their connections for the time of a slow commit.
const MAX_OVERLAPPING_LATE: usize = 4;
/// Number of batches in flight at which late renewals wait for a full batch. They must leave most permits of the transport to others.
const MAX_LATE_BATCHES: usize = MAX_OVERLAPPING_LATE + 16;

/// The fields of [`Job::Relay`](replica::Job::Relay).
pub(super) struct Renewal {
    pub(super) ticket: u64,
    pub(super) attempt: u32,
    pub(super) to: u64,
    pub(super) request: LeaderRequest,
    pub(super) within_ms: u64,
}

impl Renewal {
    /// Returns whether the lease has missed a renewal, or an earlier attempt has failed.
    fn is_late(&self, reader: &StateReader) -> bool {
        if self.attempt > 1 {
            return true;
        }
        let LeaderRequest::KeepAlive { lease, .. } = self.request else {
            return false;
        };
        let Some(ends_ms) = reader.lease_expiry(lease) else { return false };
        let left_ms = ends_ms.saturating_sub(reader.cluster_time_ms());
        reader
            .lease(lease)
            .is_some_and(|lease| left_ms < lease.ttl_ms / 2 || replica::is_kept_record(ends_ms, lease.ttl_ms))
    }
}

#[derive(Default)]
pub(super) struct Renewals {
    leader: u64,
    punctual: Batches,
    late: Batches,
    /// Batches of earlier ticks, for which no renewal waits. Each ends at its deadline.
    overdue: Vec<JoinSet<()>>,
}

impl Renewals {
    pub(super) fn add(&mut self, renewal: Renewal, shared: &Arc<NodeShared>, transport: &Transport) {
        if renewal.to != self.leader {
            // The replica has given up the attempts with the earlier leader. If it hangs, they would hold the permits of the transport.
            *self = Renewals::default();
            self.leader = renewal.to;
        }
        let batches = if renewal.is_late(&shared.reader) {
            &mut self.late
        } else {
            &mut self.punctual
        };
        batches.waiting.push(renewal);
        if batches.waiting.len() == MAX_BATCH {
            batches.send(self.leader, shared, transport);
        }
    }

    /// Sends the waiting renewals, or returns the time until which they are collected. `collects_until` gets that of the last batch.
    pub(super) fn send_due(
        &mut self,
        collects_until: impl Fn(u64) -> Option<u64>,
        shared: &Arc<NodeShared>,
        transport: &Transport,
    ) -> Option<u64> {
        self.overdue.retain_mut(has_tasks);
        let overdue: usize = self.overdue.iter().map(JoinSet::len).sum();
        let kinds = [
            (&mut self.punctual, MAX_OVERLAPPING.saturating_sub(overdue)),
            (&mut self.late, MAX_OVERLAPPING_LATE),
        ];
        let deadlines_ms = kinds.map(|(batches, max_in_flight)| {
            if batches.waiting.is_empty() {
                return None;
            }
            if has_tasks(&mut batches.in_flight) {
                let until_ms = collects_until(batches.sent_ms);
                if until_ms.is_some() || batches.in_flight.len() >= max_in_flight {
                    return until_ms;
                }
            }
            batches.send(self.leader, shared, transport);
            None
        });
        deadlines_ms.into_iter().flatten().min()
    }

    #[cfg(test)]
    pub(super) fn waiting(&self) -> usize {
        self.punctual.waiting.len() + self.late.waiting.len()
    }

    /// Sends the waiting renewals. Called on every tick.
    pub(super) fn send(&mut self, shared: &Arc<NodeShared>, transport: &Transport) {
        // One slow batch must not limit all later renewals to one round per tick.
        if has_tasks(&mut self.punctual.in_flight) {
            self.overdue.push(std::mem::take(&mut self.punctual.in_flight));
        }
        self.punctual.send(self.leader, shared, transport);
        if !has_tasks(&mut self.late.in_flight) || self.late.in_flight.len() < MAX_LATE_BATCHES {
            self.late.send(self.leader, shared, transport);
        }
    }
}

fn has_tasks(tasks: &mut JoinSet<()>) -> bool {
    while tasks.try_join_next().is_some() {}
    !tasks.is_empty()
}

#[derive(Default)]
struct Batches {
    waiting: Vec<Renewal>,
    sent_ms: u64,
    /// These tasks share the thread of the loop, so a task has finished when the loop receives its results.
    in_flight: JoinSet<()>,
}

impl Batches {
    fn send(&mut self, leader: u64, shared: &Arc<NodeShared>, transport: &Transport) {
        // The replica ends each renewal at its own deadline.
        let Some(within_ms) = self.waiting.iter().map(|renewal| renewal.within_ms).max() else {
            return;
        };
        self.sent_ms = shared.clock.now_ms();
        let (attempts, requests): (Vec<_>, Vec<_>) = self
            .waiting
            .drain(..)
            .map(|renewal| ((renewal.ticket, renewal.attempt), renewal.request))
            .unzip();
        let (shared, transport) = (shared.clone(), transport.clone());
        self.in_flight.spawn(async move {
            let results = transport.renew(leader, &requests, Duration::from_millis(within_ms)).await;
            for ((ticket, attempt), result) in attempts.into_iter().zip(results) {
                shared.send(Event::Replica(replica::Event::Relayed { ticket, attempt, result }));
            }
        });
    }
}
