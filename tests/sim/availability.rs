//! The availability oracle: if a majority with all data is connected, a write succeeds in bounded time.
//!
//! The liveness phase starts every member, so it cannot notice that the cluster depends on one of them.

use crate::plan::{MS, Micros, SECOND};
use crate::world::{Event, World};

/// Time limit for a write, including restarts and elections.
const WITHIN: Micros = 30 * SECOND;
/// Additional time for each entry that a member lacks. The slowest plan replicates one entry per round trip.
const PER_ENTRY: Micros = 100 * MS;

impl World {
    /// Kills a process, and keeps it from starting until [`release`](Self::release).
    pub fn hold(&mut self, slot: usize) {
        self.trace(|| format!("n{} is held down", slot + 1));
        self.kill(slot, usize::MAX);
        self.machines[slot].is_held = true;
    }

    pub fn release(&mut self, slot: usize) {
        self.machines[slot].is_held = false;
        self.schedule(self.now, Event::Start { slot });
    }

    /// Returns the last index in the log of a running member, or 0.
    pub fn last_index(&self, slot: usize) -> u64 {
        let process = self.machines[slot].process.as_ref();
        process.map_or(0, |process| process.replica.view().last_index)
    }

    /// Writes through the members in `slots` until one of them acknowledges. Returns `false` after the time limit.
    pub fn write_through(&mut self, slots: &[usize]) -> bool {
        let committed = self.oracle.raft.committed_index();
        let lag = slots.iter().map(|&slot| committed.saturating_sub(self.last_index(slot))).max();
        let end = self.now + WITHIN + lag.unwrap_or(0) * PER_ENTRY;
        while self.violation.is_none() && self.now < end {
            let probes: Vec<usize> = slots.iter().map(|&slot| self.probe(slot, 2 * SECOND)).collect();
            for _ in 0..20 {
                self.run_until(self.now + 100 * MS);
                if probes.iter().any(|&client| self.clients[client].has_written) {
                    return true;
                }
            }
        }
        false
    }

    /// Reports a violation unless the connected members in `slots` acknowledge a write.
    pub fn expect_available(&mut self, slots: &[usize], after: &str) {
        self.stats.availability_checks += 1;
        if !self.write_through(slots) {
            let logs: Vec<String> = slots
                .iter()
                .map(|&slot| format!("n{} at {}", slot + 1, self.last_index(slot)))
                .collect();
            self.violation(format!("not available after {after}: {}", logs.join(", ")));
        }
    }

    /// Stops a random minority in the state that the faults have left, and expects a write from the remaining majority.
    pub fn check_availability(&mut self) {
        let Some(voters) = self.settled_voters() else {
            self.stats.skipped_majorities.changing += 1;
            return;
        };
        let (mut lost, mut majority): (Vec<usize>, Vec<usize>) = voters
            .iter()
            .partition(|&&slot| self.machines[slot].is_gone || self.machines[slot].is_corrupted);
        while majority.len() > voters.len() / 2 + 1 {
            let leader = self.leader().and_then(|leader| majority.iter().position(|slot| *slot == leader));
            let position = leader.filter(|_| self.rng.chance(500));
            let position = position.unwrap_or_else(|| self.rng.range(0, majority.len() as u64) as usize);
            lost.push(majority.remove(position));
        }
        if majority.len() <= voters.len() / 2 || !self.has_all_data(&majority) {
            self.stats.skipped_majorities.incomplete += 1;
            return;
        }
        // A new voter takes part in elections only if a member of the majority knows that its promotion is committed.
        let informed = majority.iter().filter(|&&slot| self.has_voters(slot, &voters)).count();
        if informed == 0 {
            self.stats.skipped_majorities.uninformed += 1;
            return;
        }
        self.stats.outdated_majorities += u64::from(informed < majority.len());
        lost.iter().for_each(|&slot| self.hold(slot));
        let changes = self.oracle.raft.last_conf_index();
        self.stats.availability_checks += 1;
        // After a membership change, these members may no longer be a majority.
        if !self.write_through(&majority) && self.oracle.raft.last_conf_index() == changes {
            self.violation(format!("not available with the slots {majority:?}, a majority with all data"));
        }
        lost.iter().for_each(|&slot| self.release(slot));
    }

    /// Returns the slots of the voters, unless they are changing.
    fn settled_voters(&self) -> Option<Vec<usize>> {
        let running = || self.machines.iter().filter_map(|machine| machine.process.as_ref());
        let newest = running().max_by_key(|process| process.reader.applied_index())?.reader.applied();
        let conf = &newest.conf_state;
        let is_settled = newest.index >= self.oracle.raft.last_conf_index() && conf.voters_outgoing.is_empty();
        let mut slots: Vec<usize> = conf.voters.iter().map(|id| *id as usize - 1).collect();
        slots.sort_unstable();
        is_settled.then_some(slots)
    }

    /// Whether a removal has left one data member, which lacks entries that the witness has discarded. Only a recovery ends this outage.
    pub fn is_last_copy_outrun(&self) -> bool {
        let running = || self.machines.iter().filter_map(|machine| machine.process.as_ref());
        let Some(newest) = running().max_by_key(|process| process.reader.applied_index()) else {
            return false;
        };
        let voters = newest.reader.applied().conf_state.voters;
        let (witnesses, data): (Vec<_>, Vec<_>) = running()
            .filter(|process| voters.contains(&process.id))
            .partition(|process| process.is_witness);
        let ([witness], [copy]) = (&witnesses[..], &data[..]) else {
            return false;
        };
        let start = witness.view.log_start;
        let lacks_start = start.index > copy.view.commit_index && copy.replica.consensus().term_at(start.index) != Some(start.term);
        !self.plan.witness_keeps_all && voters.len() == 2 && lacks_start
    }

    /// Whether a majority has all data. A witness that retains all entries must have every entry that the data members lack.
    fn has_all_data(&self, majority: &[usize]) -> bool {
        let (witnesses, data): (Vec<usize>, Vec<usize>) = majority.iter().partition(|&&slot| self.machines[slot].is_witness);
        let committed = self.oracle.raft.committed_index();
        let is_complete = |slot: &usize| {
            let process = self.machines[*slot].process.as_ref();
            process.is_some_and(|process| process.reader.applied_index() >= committed)
        };

        !data.is_empty() && (witnesses.is_empty() || self.plan.witness_keeps_all || data.iter().any(is_complete))
    }
}
