//! A simulated administrator that adds, removes and replaces members and transfers leadership through random members.

use metcd_core::replica::{LeaderRequest, NewMember};

use crate::machine::Machine;
use crate::node::peer_url;
use crate::plan::SECOND;
use crate::world::{Event, World};

/// Maximum number of machines in addition to the initial members.
const MAX_EXTRA_MACHINES: u64 = 5;

/// Whether the machine may never return.
fn is_lost(machine: &Machine) -> bool {
    machine.is_gone || machine.is_corrupted
}

impl World {
    /// Returns the slot of the running leader with the highest term.
    pub fn leader(&self) -> Option<usize> {
        let leading = |slot: &usize| {
            let machine = &self.machines[*slot];
            !machine.is_paused
                && machine
                    .process
                    .as_ref()
                    .is_some_and(|process| process.replica.consensus().is_leader())
        };
        (0..self.machines.len()).filter(leading).max_by_key(|&slot| {
            let process = self.machines[slot].process.as_ref();
            process.map_or(0, |process| process.replica.consensus().leadership().0)
        })
    }

    pub fn administer(&mut self) {
        if self.is_healed {
            return;
        }
        let at = self.now + self.rng.range(SECOND / 2, self.plan.admin_pause);
        self.schedule(at, Event::Admin);
        if self.rng.chance(200) {
            let to = self.rng.range(1, self.machines.len() as u64 + 1);
            return self.ask_for(LeaderRequest::Transfer { to });
        }
        if self.plan.replaces_lost {
            return self.start_successor();
        }
        let has_lost = self.machines.iter().any(is_lost);
        if self.plan.membership || has_lost {
            self.change_members();
        }
    }

    fn change_members(&mut self) {
        let Some(process) = self.leader().and_then(|leader| self.machines[leader].process.as_ref()) else {
            return;
        };
        let members: Vec<u64> = process.reader.members().iter().map(|member| member.id).collect();
        let voters = process.view.voters.clone();
        let gone = members.iter().copied().find(|&id| is_lost(&self.machines[id as usize - 1]));
        let can_add = (self.machines.len() as u64) < self.plan.initial_members + MAX_EXTRA_MACHINES;
        let victim = gone.or_else(|| self.rng.pick(&members).copied());
        let is_replacement = can_add && self.rng.chance(500);
        if can_add && (is_replacement || self.rng.chance(300)) {
            return self.add_member(victim.filter(|_| is_replacement));
        }
        let Some(victim) = victim else { return };
        // The leader must reject a removal that leaves no quorum. It cannot know that a corrupted disk will fail at the next start.
        let has_hidden_loss = self.machines.iter().any(|machine| machine.is_corrupted && !machine.is_gone);
        if !has_hidden_loss && self.rng.chance(300) {
            let other = self.rng.pick(&voters).copied().unwrap_or(victim);
            self.oracle.removals.insert(other);
            self.ask_for(LeaderRequest::Remove { id: other, force: false });
            if self.rng.chance(500) {
                return;
            }
        }
        self.oracle.removals.insert(victim);
        self.ask_for(LeaderRequest::Remove { id: victim, force: false });
        if self.rng.chance(300) {
            // A concurrent transfer to the same member can make it apply its own removal as leader.
            self.ask_for(LeaderRequest::Transfer { to: victim });
        }
    }

    /// Whether a new member is a witness. Two witnesses can form a quorum, so they coexist only if they retain all entries.
    fn needs_witness(&self, replaces: Option<u64>) -> bool {
        let replaces_witness = replaces.is_some_and(|id| self.machines[id as usize - 1].is_witness);
        let replaces_data = replaces.is_some() && !replaces_witness;
        (self.plan.has_witness && !self.has_witness() && !replaces_data) || (replaces_witness && self.plan.witness_keeps_all)
    }

    /// Whether a witness is running or can return.
    pub fn has_witness(&self) -> bool {
        self.machines.iter().any(|machine| machine.is_witness && !machine.is_gone)
    }

    fn add_member(&mut self, replaces: Option<u64>) {
        let is_witness = self.needs_witness(replaces);
        let slot = self.add_machine();
        self.machines[slot].is_witness = is_witness;
        let id = slot as u64 + 1;
        let registers_itself = self.rng.chance(500);
        let add = NewMember {
            id: Some(id),
            peer_url: peer_url(id),
            client_url: None,
            name: None,
            voter: self.rng.chance(700),
            incarnation: registers_itself.then_some(self.machines[slot].incarnation),
            witness: false,
        };
        self.oracle.removals.extend(replaces);
        self.ask_for(match replaces {
            Some(remove) => LeaderRequest::Replace { remove, add },
            None => LeaderRequest::AddMember(add),
        });
        let at = self.now + self.rng.range(1, 3 * SECOND);
        self.schedule(at, Event::Start { slot });
    }

    /// Sends the request to a random running member that is not a witness.
    pub fn ask_for(&mut self, request: LeaderRequest) {
        let runs = |slot: &usize| {
            let machine = &self.machines[*slot];
            machine.process.is_some() && !machine.is_paused && !machine.is_witness
        };
        let running: Vec<usize> = (0..self.machines.len()).filter(runs).collect();
        let Some(&slot) = self.rng.pick(&running) else { return };
        self.trace(|| format!("ADMIN request to n{}: {request:?}", slot + 1));
        let until = self.now + self.rng.range(SECOND, 10 * SECOND);
        self.with_process(slot, |process, world| process.administer(world, request, until));
    }
}
