//! Automatic replacement (`cluster.replace_lost_members`). A machine with an empty disk requests the place of the member with its name.
//! That member has lost its disk, is running behind a partition, or is healthy.

use metcd_core::replica::{LeaderRequest, NewMember};
use metcd_core::state::StateReader;

use crate::faults::Cure;
use crate::machine::Machine;
use crate::node::peer_url;
use crate::plan::SECOND;
use crate::world::{Event, World};

/// Maximum number of successors of members that are not lost.
const MAX_NEEDLESS_SUCCESSORS: u64 = 3;

impl World {
    /// Starts a successor for a lost voter, or else for a random voter.
    pub fn start_successor(&mut self) {
        let Some(process) = self.leader().and_then(|leader| self.machines[leader].process.as_ref()) else {
            return;
        };
        let mut slots: Vec<usize> = process.view.voters.iter().map(|id| *id as usize - 1).collect();
        // A member that has not published its name and its role needs an operator, which is not simulated.
        let members = process.reader.members();
        slots.retain(|&slot| {
            let record = members.iter().find(|member| member.id == slot as u64 + 1);
            record.is_some_and(|record| record.incarnation != 0 && record.witness == self.machines[slot].is_witness)
        });
        slots.retain(|&slot| !self.machines.iter().any(|other| other.is_waiting_for(&self.machines[slot])));
        let lost = slots.iter().copied().find(|&slot| self.machines[slot].is_gone);
        let may_add = (self.machines.len() as u64) < self.plan.initial_members + MAX_NEEDLESS_SUCCESSORS;
        let Some(old) = lost.or_else(|| self.rng.pick(&slots).copied().filter(|_| may_add)) else {
            return;
        };
        if lost.is_none() && self.faults_are_on() && self.rng.chance(800) {
            self.cut_where(|from, to| from == old || to == old);
            let until = self.now + self.rng.range(SECOND, 12 * SECOND);
            self.schedule(until, Event::Cure(Cure::Links));
        }
        let slot = self.add_machine();
        let (name, is_witness) = (self.machines[old].name.clone(), self.machines[old].is_witness);
        let machine = &mut self.machines[slot];
        (machine.name, machine.is_witness, machine.succeeds) = (name, is_witness, Some(old));
        // A StatefulSet gives the new pod the name and the address of the old one.
        if lost.is_some() && self.rng.chance(700) {
            self.machines[slot].address = self.machines[old].address;
            self.stats.reused_addresses += 1;
        }
        // The leader removes the successor if it cancels the replacement.
        self.oracle.removals.extend([old as u64 + 1, slot as u64 + 1]);
        self.trace(|| format!("n{} starts as the successor of n{}", slot + 1, old + 1));
        self.request_succession(slot);
    }

    /// Repeats the request until the successor is registered, and follows the replacement until the old member is removed.
    pub fn request_succession(&mut self, slot: usize) {
        let Some(old) = self.machines[slot].succeeds else { return };
        let at = self.now + self.rng.range(SECOND, 4 * SECOND);
        self.schedule(at, Event::Succession { slot });
        let Some(process) = self.leader().and_then(|leader| self.machines[leader].process.as_ref()) else {
            return;
        };
        let (reader, id) = (process.reader.clone(), slot as u64 + 1);
        if reader.is_removed(old as u64 + 1) {
            self.machines[slot].succeeds = None;
            self.stats.replaced += 1;
            self.stats.replaced_alive += u64::from(self.machines[old].was_alive_when_succeeded);
        } else if reader.is_removed(id) || self.machines[slot].is_gone {
            self.machines[slot].succeeds = None;
        } else if reader.members().iter().any(|member| member.id == id) {
            if self.machines[slot].boot == 0 {
                self.machines[old].was_alive_when_succeeded = self.machines[old].process.is_some();
                self.schedule(self.now, Event::Start { slot });
            }
        } else {
            self.ask_for(LeaderRequest::ReplaceLost(NewMember {
                id: Some(id),
                peer_url: peer_url(self.machines[slot].address),
                client_url: None,
                name: Some(self.machines[slot].name.clone()),
                voter: true,
                incarnation: Some(self.machines[slot].incarnation),
                witness: self.machines[slot].is_witness,
            }));
        }
    }

    /// Checks that replacements run one at a time and never change the number of voters.
    pub fn check_successions(&mut self, node: u64, reader: &StateReader) {
        if !self.plan.replaces_lost {
            return;
        }
        let (members, voters) = (reader.members(), reader.applied().conf_state.voters);
        let pending: Vec<u64> = members
            .iter()
            .filter(|member| member.replaces != 0)
            .map(|member| member.id)
            .collect();
        if pending.len() > 1 {
            self.violation(format!("n{node} has several pending replacements: {pending:?}"));
        }
        // A leader without a reachable successor promotes the new member before its own removal.
        let expected = self.plan.initial_members as usize;
        if !(expected..=expected + pending.len()).contains(&voters.len()) {
            self.violation(format!("n{node} has the voters {voters:?} after an automatic replacement"));
        }
    }

    /// Returns a lost member whose successor is still waiting.
    pub fn unreplaced(&self) -> Option<u64> {
        let mut old = self.machines.iter().filter_map(|machine| machine.succeeds);
        old.find(|&old| self.machines[old].is_gone).map(|old| old as u64 + 1)
    }
}

impl Machine {
    fn is_waiting_for(&self, other: &Machine) -> bool {
        self.succeeds.is_some() && self.name == other.name
    }
}
