//! Punctual lease holders during an impairment. A holder renews its leases one after another, in a round per third of the TTL, and moves to
//! the next member after a failure. It must lose no lease.

use metcd_core::state::command::{Body, LeaseGrant};

use super::{Client, Intent, write};
use crate::calls::{Answer, Request};
use crate::impairments::Fault;
use crate::plan::{MS, Micros, SECOND};
use crate::world::{Event, World};

const TIMEOUT: Micros = 2 * SECOND;

/// The state of a client that only holds leases.
pub(super) struct Holder {
    count: usize,
    ttl_ms: u64,
    slot: usize,
    /// Position of the next lease in the round.
    next: usize,
    round_began: Micros,
}

impl World {
    /// Starts the holders, which grant their leases first.
    pub fn start_holders(&mut self, fault: Fault) {
        // On throttled members, each renewal takes several rounds of the scheduler, so a long round is not punctual.
        let many = if fault == Fault::Throttled { 2 } else { 12 };
        for (slot, (count, ttl_ms)) in [(1, 5_000), (many, 12_000), (2, 100_000)].into_iter().enumerate() {
            let holder = Holder {
                count,
                ttl_ms,
                slot,
                next: 0,
                round_began: self.now,
            };
            let client = self.clients.len();
            self.clients.push(Client {
                holder: Some(holder),
                ..Client::default()
            });
            self.schedule(self.now, Event::Act { client });
        }
    }

    /// Abandons the leases of all holders.
    pub fn stop_holders(&mut self) {
        for client in &mut self.clients {
            if client.holder.take().is_some() {
                client.is_probe = true;
                client.leases.iter().for_each(|lease| self.oracle.lease.note_held(*lease, false));
            }
        }
    }

    /// Sends the next request of a holder.
    pub(super) fn hold_leases(&mut self, client: usize) {
        let Client { holder, leases, .. } = &self.clients[client];
        let Some(holder) = holder else { return };
        leases.iter().for_each(|lease| self.oracle.lease.note_held(*lease, true));
        let (intent, request) = match leases.get(holder.next) {
            Some(&lease) => (Intent::KeepAlive { lease }, Request::KeepAlive(lease)),
            None => {
                let ttl_ms = holder.ttl_ms;
                (Intent::Grant, write(Body::LeaseGrant(LeaseGrant { ttl_ms, id: 0 })))
            }
        };
        self.ask_member(client, holder.slot, intent, request, TIMEOUT);
    }

    /// Returns the time of the next request if the client is a holder.
    pub(super) fn advance_holder(&mut self, client: usize, response: &Answer) -> Option<Micros> {
        let holder = self.clients[client].holder.as_mut()?;
        if matches!(response, Answer::Unknown | Answer::NotApplied) {
            holder.slot = (holder.slot + 1) % self.machines.len();
            return Some(self.now + 50 * MS);
        }
        holder.next = (holder.next + 1) % holder.count;
        if holder.next > 0 {
            return Some(self.now);
        }
        holder.round_began = self.now.max(holder.round_began + holder.ttl_ms * MS / 3);
        Some(holder.round_began)
    }
}
