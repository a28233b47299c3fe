//! Checks that no lease expires early. After each acknowledged grant or renewal, it must last its full TTL on the fastest clock.
//! The lease of a punctual holder with access to a quorum must not expire at all. No response reports less than the guaranteed time.

use std::collections::{BTreeMap, BTreeSet};

use metcd_core::state::{LeaseChange, StateReader};

use super::at;
use crate::machine::FASTEST_CLOCK;
use crate::plan::{MS, Micros};

/// Clients choose IDs from this number on, in steps of [`CHOSEN_ID_STEP`]. The cluster assigns lower IDs.
pub const FIRST_CHOSEN_ID: u64 = 1_000_000_000_000_000_000;
/// Exceeds each TTL in milliseconds.
pub const CHOSEN_ID_STEP: u64 = 1_000_000;

/// Returns the number under which the oracle knows a lease. Each grant of a chosen ID has another TTL.
pub fn identity(id: u64, ttl_ms: u64) -> u64 {
    if id >= FIRST_CHOSEN_ID { id + ttl_ms } else { id }
}

#[derive(Default)]
struct Lease {
    /// Earliest allowed expiry.
    until: Micros,
    removed: Option<Micros>,
    /// A client requested the revocation.
    is_revoked: bool,
    /// A punctual holder renews it.
    is_held: bool,
}

#[derive(Default)]
pub struct LeaseOracle {
    leases: BTreeMap<u64, Lease>,
    fault: Option<String>,
    pub expired: u64,
    /// Leases whose grant was applied.
    begun: BTreeSet<u64>,
    /// Leases whose grant was acknowledged.
    granted: BTreeSet<u64>,
    /// Number of grant requests with an unknown outcome.
    unknown_grants: usize,
    /// (ID, TTL) of the leases with a chosen ID that are not known to be removed.
    chosen: BTreeSet<(u64, u64)>,
    /// The highest applied index of any member.
    newest_index: u64,
}

impl LeaseOracle {
    pub fn take_fault(&mut self) -> Option<String> {
        self.fault.take()
    }

    /// Records an acknowledged grant or renewal that was sent at `asked`.
    pub fn note_alive(&mut self, id: u64, requested: Micros, ttl_ms: u64) {
        let lease = self.leases.entry(id).or_default();
        let until = (requested + ttl_ms * MS * 1000 / FASTEST_CLOCK).saturating_sub(2 * MS);
        lease.until = lease.until.max(until);
        self.check(id);
    }

    /// Records an acknowledged grant and checks that its ID is unique.
    pub fn note_granted(&mut self, id: u64) -> Result<(), String> {
        match self.granted.insert(id) {
            true => Ok(()),
            false => Err(format!("lease {id} is granted to two requests")),
        }
    }

    pub fn note_grant_unknown(&mut self) {
        self.unknown_grants += 1;
    }

    /// Checks that each granted lease matches a request.
    pub fn check_end(&self) -> Result<(), String> {
        let unacknowledged = self.begun.difference(&self.granted).count();
        match unacknowledged <= self.unknown_grants {
            true => Ok(()),
            false => Err(format!(
                "{unacknowledged} grants were not acknowledged, but only {} grant requests have an unknown outcome",
                self.unknown_grants
            )),
        }
    }

    pub fn note_held(&mut self, id: u64, is_held: bool) {
        self.leases.entry(id).or_default().is_held = is_held;
        self.check(id);
    }

    pub fn note_revoked(&mut self, id: u64) {
        self.leases.entry(id).or_default().is_revoked = true;
    }

    /// Records that a member applied a grant or removal.
    pub fn note_change(&mut self, now: Micros, change: LeaseChange) {
        match change {
            LeaseChange::Granted { id, ttl_ms } => {
                if self.begun.insert(identity(id, ttl_ms)) && id >= FIRST_CHOSEN_ID {
                    self.chosen.insert((id, ttl_ms));
                }
            }
            // A lagging member removes an earlier lease with this ID. See `note_state`.
            LeaseChange::Removed { id: FIRST_CHOSEN_ID.. } => {}
            LeaseChange::Removed { id } => self.note_removed(now, id),
        }
    }

    /// Finds the removed leases with a chosen ID, if this is the newest state.
    pub fn note_state(&mut self, now: Micros, reader: &StateReader) {
        if reader.applied_index() < self.newest_index {
            return;
        }
        self.newest_index = reader.applied_index();
        for (id, ttl_ms) in self.chosen.clone() {
            if reader.lease(id).is_none_or(|lease| lease.ttl_ms != ttl_ms) {
                self.chosen.remove(&(id, ttl_ms));
                self.note_removed(now, identity(id, ttl_ms));
            }
        }
    }

    /// Checks the remaining time that the holder of a lease has received. A missing lease has none.
    pub fn check_remaining(&self, id: u64, now: Micros, remaining_ms: u64) -> Result<(), String> {
        match self.leases.get(&id) {
            Some(lease) if !lease.is_revoked && now + remaining_ms * MS < lease.until => Err(format!(
                "lease {id} is reported with {remaining_ms} ms left at {}, but was guaranteed until {}",
                at(now),
                at(lease.until)
            )),
            Some(_) | None => Ok(()),
        }
    }

    fn note_removed(&mut self, now: Micros, id: u64) {
        let lease = self.leases.entry(id).or_default();
        if lease.removed.is_none() {
            lease.removed = Some(now);
            self.expired += u64::from(!lease.is_revoked);
            self.check(id);
        }
    }

    fn check(&mut self, id: u64) {
        let Some(lease) = self.leases.get(&id) else { return };
        if let Some(removed) = lease.removed
            && lease.is_held
        {
            self.fault = Some(format!("a punctual holder lost lease {id} at {}", at(removed)));
        }
        if let Some(removed) = lease.removed
            && removed < lease.until
            && !lease.is_revoked
        {
            let (removed, until) = (at(removed), at(lease.until));
            self.fault = Some(format!("lease {id} expired at {removed}, but was guaranteed until {until}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_of_a_held_lease_is_detected() {
        let mut oracle = LeaseOracle::default();
        oracle.note_change(0, LeaseChange::Removed { id: 7 });
        assert_eq!(oracle.take_fault(), None);
        oracle.note_held(8, true);
        oracle.note_change(0, LeaseChange::Removed { id: 8 });
        assert!(oracle.take_fault().is_some());
    }

    #[test]
    fn duplicate_grant_is_detected() {
        let mut oracle = LeaseOracle::default();
        for id in [7, 8] {
            oracle.note_change(0, LeaseChange::Granted { id, ttl_ms: 1_000 });
        }
        oracle.note_granted(7).unwrap();
        assert!(oracle.note_granted(7).is_err());
        assert!(oracle.check_end().is_err());
        oracle.note_grant_unknown();
        assert_eq!(oracle.check_end(), Ok(()));
    }
}
