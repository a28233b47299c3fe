//! Schedules with a lasting impairment. Their oracles apply while it lasts: healthy members serve and keep their watches, a leader that
//! delays requests is replaced in time, the culprit is named, and no leader changes without need. With the memory store, a member with a
//! slow or hung disk counts as healthy.

use metcd_core::consensus::{HealthVerdict, Resource};

use crate::faults::Cure;
use crate::machine::Impaired;
use crate::plan::{MS, Micros, SECOND};
use crate::world::World;

/// A throttled member runs for 20 ms in each round.
const ROUND: Micros = 420 * MS;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    HungDisk,
    HungStore,
    SlowDisk,
    Throttled,
    /// Messages with commands are lost.
    LosesLarge,
    /// The request to campaign is lost too.
    LosesLargeAndHandover,
    NarrowLinks,
    /// Each entry takes seconds, as a large command does on a full link.
    FullLinks,
    None,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Victim {
    Leader,
    LeaderBesideWitness,
    /// Each entry is applied after its local sync.
    LeaderWithStoreOnDisk,
    /// Two of five members, with the memory store.
    LeaderAndFollower,
    /// All members have been reporting a slow disk.
    LeaderAmongSlowDisks,
    /// One of the two followers is down.
    NeededLeader,
    /// The other data member gets no entries, so the leader commits with the witness.
    OnlyCurrentMember,
    Follower,
    All,
    AllAndLeaderCrashes,
}

impl Victim {
    pub fn has_witness(self) -> bool {
        matches!(self, Victim::LeaderBesideWitness | Victim::OnlyCurrentMember)
    }

    pub fn needs_three_members(self) -> bool {
        self.has_witness() || self == Victim::NeededLeader
    }
}

pub const CASES: [(Fault, Victim); 25] = [
    (Fault::HungDisk, Victim::Leader),
    (Fault::HungStore, Victim::Leader),
    (Fault::SlowDisk, Victim::Leader),
    (Fault::Throttled, Victim::Leader),
    (Fault::LosesLarge, Victim::Leader),
    (Fault::LosesLargeAndHandover, Victim::Leader),
    (Fault::HungDisk, Victim::LeaderBesideWitness),
    (Fault::Throttled, Victim::LeaderBesideWitness),
    (Fault::LosesLarge, Victim::LeaderBesideWitness),
    (Fault::LosesLarge, Victim::LeaderAmongSlowDisks),
    (Fault::Throttled, Victim::NeededLeader),
    (Fault::Throttled, Victim::OnlyCurrentMember),
    (Fault::HungDisk, Victim::Follower),
    (Fault::HungStore, Victim::Follower),
    (Fault::LosesLarge, Victim::Follower),
    (Fault::SlowDisk, Victim::All),
    (Fault::Throttled, Victim::All),
    (Fault::LosesLarge, Victim::All),
    (Fault::NarrowLinks, Victim::All),
    (Fault::FullLinks, Victim::All),
    (Fault::SlowDisk, Victim::AllAndLeaderCrashes),
    (Fault::None, Victim::AllAndLeaderCrashes),
    (Fault::HungDisk, Victim::LeaderWithStoreOnDisk),
    (Fault::SlowDisk, Victim::LeaderWithStoreOnDisk),
    (Fault::HungDisk, Victim::LeaderAndFollower),
];

impl Fault {
    fn effect(self) -> Impaired {
        Impaired {
            is_disk_hung: self == Fault::HungDisk,
            is_store_hung: self == Fault::HungStore,
            sync_delay: if self == Fault::SlowDisk { 1_500 * MS } else { 0 },
            is_throttled: self == Fault::Throttled,
            loses_large: matches!(self, Fault::LosesLarge | Fault::LosesLargeAndHandover),
            loses_handover: self == Fault::LosesLargeAndHandover,
            bytes_per_second: match self {
                Fault::NarrowLinks => Some(20_000),
                Fault::FullLinks => Some(8),
                _ => None,
            },
        }
    }

    fn resource(self) -> Resource {
        match self {
            Fault::HungDisk | Fault::SlowDisk => Resource::Disk,
            Fault::HungStore => Resource::Store,
            Fault::Throttled => Resource::Cpu,
            _ => Resource::Network,
        }
    }

    fn replaced_within(self) -> Micros {
        match self {
            Fault::SlowDisk | Fault::Throttled => 20 * SECOND,
            // The election starts at its timeout, and can have a split vote.
            Fault::LosesLargeAndHandover => 9 * SECOND,
            _ => 5 * SECOND,
        }
    }
}

/// What the oracles have seen during an impairment.
#[derive(Debug, Default)]
struct Observation {
    replaced_after: Option<Micros>,
    named_after: Option<Micros>,
    /// Slots of the members that have ended their watches.
    cut_off: Vec<usize>,
    /// Writes in the last seconds that failed.
    failed_writes: usize,
}

impl World {
    pub fn play_impairment(&mut self, fault: Fault, victim: Victim, leader: usize) {
        let all: Vec<usize> = (0..self.machines.len()).collect();
        let follower = usize::from(leader == 0);
        let impaired = match victim {
            Victim::Follower => vec![follower],
            Victim::LeaderAndFollower => vec![leader, follower],
            Victim::All | Victim::AllAndLeaderCrashes => all.clone(),
            _ => vec![leader],
        };
        let is_harmless = fault.resource() == Resource::Disk && self.plan.applies_unsynced;
        let absent = match victim {
            Victim::AllAndLeaderCrashes => Some(leader),
            Victim::NeededLeader | Victim::OnlyCurrentMember => Some(follower),
            Victim::All => None,
            _ if is_harmless => None,
            Victim::Follower => Some(follower),
            _ => Some(leader),
        };
        let must_resign = absent == Some(leader) && victim != Victim::AllAndLeaderCrashes;
        let mut serving = all.clone();
        serving.retain(|slot| Some(*slot) != absent && !self.machines[*slot].is_witness);

        self.trace(|| format!("IMPAIRMENT {fault:?} {victim:?}"));
        let elections = self.oracle.raft.elections();
        let mut effect = fault.effect();
        if victim == Victim::LeaderAmongSlowDisks {
            effect.sync_delay = 300 * MS;
            self.machines
                .iter_mut()
                .for_each(|machine| machine.impaired.sync_delay = effect.sync_delay);
            for _ in 0..30 {
                self.probe(leader, 5 * SECOND);
                self.run_until(self.now + effect.sync_delay);
            }
        }
        impaired.iter().for_each(|&slot| self.machines[slot].impaired = effect);
        match victim {
            Victim::NeededLeader => self.hold(follower),
            Victim::AllAndLeaderCrashes => self.hold(leader),
            Victim::OnlyCurrentMember => self.network.starved = Some(follower),
            _ => {}
        }
        let seen = self.observe_impairment(fault, leader, impaired[0], &serving);

        let is_outage = victim == Victim::All && matches!(fault, Fault::LosesLarge | Fault::FullLinks);
        // A leader cannot know that the links of its peers are as bad as its own.
        let may_change = must_resign || victim == Victim::AllAndLeaderCrashes || (is_outage && fault == Fault::LosesLarge);
        let changes = self.oracle.raft.elections() - elections;
        let lacks_changes = victim == Victim::Follower && fault != Fault::HungDisk;
        let is_ordinary = (impaired.len() < all.len() && fault != Fault::SlowDisk) || fault == Fault::None;
        let problem = if must_resign
            && seen
                .replaced_after
                .is_none_or(|after| after > fault.replaced_within() + 2 * self.machines[follower].impaired.sync_delay)
        {
            Some("the leader was not replaced in time")
        } else if changes > usize::from(may_change) {
            Some("a needless leader change")
        } else if seen.failed_writes > 0 && !is_outage {
            Some("not available")
        } else if impaired.len() == 1 && seen.named_after.is_none_or(|after| after > 10 * SECOND) {
            Some("the culprit was not named")
        } else if lacks_changes && !seen.cut_off.contains(&follower) {
            Some("a stalled member kept its watches")
        } else if is_ordinary && serving.iter().any(|slot| seen.cut_off.contains(slot)) {
            Some("a healthy member ended its watches")
        } else {
            None
        };
        if let Some(problem) = problem {
            self.violation(format!("{problem} during {fault:?} of {victim:?}: {changes} changes, {seen:?}"));
        }
        self.network.starved = None;
        for slot in all {
            self.machines[slot].impaired = Impaired::default();
            self.release(slot);
        }
        self.stats.impairments += 1;
    }

    /// Runs for 50 s with one write per round. The writes from 25 s to 35 s must succeed.
    fn observe_impairment(&mut self, fault: Fault, leader: usize, culprit: usize, serving: &[usize]) -> Observation {
        let (begun, mut seen, mut counted) = (self.now, Observation::default(), Vec::new());
        let mut throttled: Vec<usize> = (0..self.machines.len()).collect();
        throttled.retain(|slot| self.machines[*slot].impaired.is_throttled);
        for (round, &slot) in (0..50 * SECOND / ROUND).zip(serving.iter().cycle()) {
            let elapsed = self.now - begun;
            // The leader has clients too.
            if round < 4 {
                self.probe(leader, SECOND);
            }
            if elapsed < 35 * SECOND {
                let client = self.probe(slot, 14 * SECOND);
                counted.extend((elapsed >= 25 * SECOND).then_some(client));
            }
            throttled.iter().for_each(|&slot| self.machines[slot].is_paused = true);
            self.run_until(self.now + ROUND - 20 * MS);
            throttled.iter().for_each(|&slot| self.cure(Cure::Resume(slot)));
            self.run_until(self.now + 20 * MS);

            if self.leader().is_some_and(|now| now != leader) {
                seen.replaced_after.get_or_insert(elapsed);
            }
            for (slot, verdict) in self.verdicts() {
                if verdict
                    .of(culprit as u64 + 1)
                    .is_some_and(|found| found.resource == fault.resource())
                {
                    seen.named_after.get_or_insert(elapsed);
                }
                if verdict.is_cut_off && !seen.cut_off.contains(&slot) {
                    seen.cut_off.push(slot);
                }
            }
        }
        seen.failed_writes = counted.iter().filter(|client| !self.clients[**client].has_written).count();
        seen
    }

    fn verdicts(&self) -> impl Iterator<Item = (usize, &HealthVerdict)> {
        let running = self.machines.iter().filter_map(|machine| machine.process.as_ref());
        running.map(|process| (process.slot, process.replica.consensus().health()))
    }
}
