//! A client that chooses its lease ID, and grants it again as soon as the lease is revoked or has expired.

use metcd_core::state::command::{Body, LeaseGrant, LeaseRevoke};

use super::{Client, Intent, Pending, write};
use crate::calls::{Answer, Request};
use crate::oracle::lease::{CHOSEN_ID_STEP, FIRST_CHOSEN_ID, identity};
use crate::plan::{FaultKind, MS, Micros, SECOND};
use crate::world::{Event, World};

const TIMEOUT: Micros = 8 * SECOND;
/// Some leases get this additional TTL, which outlasts the wait for their grant.
const LONGER_MS: u64 = 10_000;

/// The state of that client.
pub(super) struct Chooser {
    id: u64,
    /// The TTL of the last grant request. Each request has another one.
    ttl_ms: u64,
    /// The TTL of the last acknowledged grant.
    granted_ms: u64,
    /// The member that has just acknowledged a grant.
    granted_by: Option<usize>,
}

impl World {
    pub fn start_chooser(&mut self) {
        let client = self.clients.len();
        let chooser = Chooser {
            id: FIRST_CHOSEN_ID,
            ttl_ms: 600,
            granted_ms: 0,
            granted_by: None,
        };
        self.clients.push(Client {
            chooser: Some(chooser),
            ..Client::default()
        });
        self.schedule(self.now, Event::Act { client });
    }

    /// Sends the next request of the client.
    pub(super) fn reuse_lease_id(&mut self, client: usize) {
        let slot = self.pick_member();
        let Some(chooser) = &mut self.clients[client].chooser else { return };
        let id = chooser.id;
        let lease = identity(id, chooser.granted_ms);
        if let Some(slot) = chooser.granted_by.take() {
            return self.ask_member(client, slot, Intent::TimeToLive { lease }, Request::TimeToLive(id), TIMEOUT);
        }
        if self.rng.chance(if chooser.granted_ms > LONGER_MS { 800 } else { 200 }) {
            self.oracle.lease.note_revoked(lease);
            return self.ask_member(client, slot, Intent::Revoke, write(Body::LeaseRevoke(LeaseRevoke { id })), TIMEOUT);
        }
        chooser.ttl_ms = chooser.ttl_ms % LONGER_MS + 1 + if self.rng.chance(400) { LONGER_MS } else { 0 };
        let grant = LeaseGrant {
            ttl_ms: chooser.ttl_ms,
            id,
        };
        self.ask_member(client, slot, Intent::Grant, write(Body::LeaseGrant(grant)), TIMEOUT);
    }

    /// Returns the time of the next request if the client chooses its ID.
    pub(super) fn advance_chooser(&mut self, client: usize, pending: &Pending, response: &Answer) -> Option<Micros> {
        let chooser = self.clients[client].chooser.as_mut()?;
        match (&pending.intent, response) {
            (Intent::Grant, Answer::Outcome(outcome)) if outcome.result.is_ok() => {
                self.stats.reused_ids += u64::from(chooser.granted_ms != 0);
                chooser.granted_ms = chooser.ttl_ms;
                chooser.granted_by = Some(pending.slot);
                // A random stall rarely covers both the expiry and the next grant.
                if self.faults_are_on() && self.plan.faults.contains(&FaultKind::StorageStall) && self.rng.chance(150) {
                    self.inject(FaultKind::StorageStall, pending.slot);
                }
                Some(self.now)
            }
            // This revocation can still delete any later lease with the ID.
            (Intent::Revoke, Answer::Unknown) => {
                chooser.id += CHOSEN_ID_STEP;
                chooser.granted_ms = 0;
                Some(self.now)
            }
            (Intent::Revoke, _) => Some(self.now),
            _ => Some(self.now + self.rng.range(MS, 2 * SECOND)),
        }
    }
}
