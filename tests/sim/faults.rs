//! Fault injection. Faults occur at random intervals, and most heal after a random time.

use std::io;

use metcd_storage::wal::memory::FaultAt;
use raft::eraftpb::{Entry, EntryType};

use crate::machine::{FASTEST_CLOCK, Machine, SLOWEST_CLOCK, Trap};
use crate::plan::{FaultKind, MS, Micros, SECOND};
use crate::world::{Event, World};

/// A shorter jump between two ticks is indistinguishable from a fast clock.
const MIN_CLOCK_JUMP: Micros = 1_001 * MS;
const MAX_CLOCK_JUMP: Micros = 300 * SECOND;

/// The end of a fault.
#[derive(Debug)]
pub enum Cure {
    Links,
    Link(usize, usize),
    Resume(usize),
    /// Resumes a suspended machine with its clock at `own_time`, unless the process has restarted.
    Wake {
        slot: usize,
        boot: u64,
        own_time: Micros,
    },
    Clock(usize),
    Disk(usize),
    Storage,
}

impl World {
    /// Injects a random fault and schedules the next fault.
    pub fn inject_fault(&mut self) {
        if !self.faults_are_on() {
            return;
        }
        let at = self.now + self.rng.range(100 * MS, self.plan.fault_pause);
        self.schedule(at, Event::Fault);
        let faults = self.plan.faults.clone();
        let Some(&kind) = self.rng.pick(&faults) else { return };
        let slot = match self.leader() {
            Some(leader) if self.rng.chance(self.plan.leader_per_mille) => leader,
            _ => self.rng.range(0, self.machines.len() as u64) as usize,
        };
        if self.inject(kind, slot) {
            self.trace(|| format!("FAULT {kind:?} n{}", slot + 1));
            *self.stats.faults.entry(kind).or_default() += 1;
        }
    }

    pub fn inject(&mut self, kind: FaultKind, slot: usize) -> bool {
        let until = self.now + self.rng.skewed(200 * MS, 12 * SECOND);
        let others: Vec<usize> = (0..self.machines.len()).filter(|&other| other != slot).collect();
        match kind {
            // These faults are active from the start of the run.
            FaultKind::Loss | FaultKind::Duplication | FaultKind::Delay => return true,
            FaultKind::Partition => {
                // 40% of the partitions isolate a single machine.
                let is_alone = self.rng.chance(400);
                let side: Vec<bool> = (0..self.machines.len())
                    .map(|other| if is_alone { other == slot } else { self.rng.chance(500) })
                    .collect();
                self.cut_where(|from, to| side[from] != side[to]);
                self.schedule(until, Event::Cure(Cure::Links));
            }
            FaultKind::Ring => {
                let count = self.machines.len();
                self.cut_where(|from, to| (from + 1) % count != to && (to + 1) % count != from);
                self.schedule(until, Event::Cure(Cure::Links));
            }
            FaultKind::OneWay => {
                let Some(&other) = self.rng.pick(&others) else { return false };
                self.network.cut(slot, other, self.now);
                self.schedule(until, Event::Cure(Cure::Link(slot, other)));
            }
            FaultKind::Swizzle => {
                for other in others {
                    for (from, to) in [(slot, other), (other, slot)] {
                        let end = self.now + self.rng.range(200 * MS, 12 * SECOND);
                        self.network.cut(from, to, self.now);
                        self.schedule(end, Event::Cure(Cure::Link(from, to)));
                    }
                }
            }
            FaultKind::Crash => return self.crash(slot),
            FaultKind::CrashPoint => {
                self.machines[slot].crash_points = self.rng.range(1, 20);
                return self.machines[slot].process.is_some();
            }
            FaultKind::Blackout => {
                for slot in 0..self.machines.len() {
                    self.crash(slot);
                }
            }
            FaultKind::Pause => {
                self.machines[slot].is_paused = self.machines[slot].process.is_some();
                self.schedule(until, Event::Cure(Cure::Resume(slot)));
            }
            FaultKind::Suspend => {
                let machine = &mut self.machines[slot];
                if machine.is_paused || machine.process.is_none() {
                    return false;
                }
                machine.is_paused = true;
                let (boot, own_time) = (machine.boot, machine.clock.at(self.now));
                self.schedule(until, Event::Cure(Cure::Wake { slot, boot, own_time }));
            }
            FaultKind::Clock => {
                let rate = self.rng.range(SLOWEST_CLOCK, FASTEST_CLOCK + 1);
                self.machines[slot].clock.set_rate(self.now, rate);
                self.schedule(until, Event::Cure(Cure::Clock(slot)));
            }
            FaultKind::ClockJump => self.leap(slot),
            FaultKind::SlowDisk => {
                self.machines[slot].is_slow = true;
                self.schedule(until, Event::Cure(Cure::Disk(slot)));
            }
            FaultKind::StorageStall => {
                self.stall_storage(true);
                let end = self.now + self.rng.range(SECOND, 5 * SECOND);
                self.schedule(end, Event::Cure(Cure::Storage));
            }
            FaultKind::ChangeTrap => {
                self.machines[slot].trap = Trap::Set;
                return self.machines[slot].process.is_some();
            }
            FaultKind::FullSnapshotDisk => {
                self.machines[slot].is_full = true;
                self.schedule(until, Event::Cure(Cure::Disk(slot)));
            }
            FaultKind::FullDisk => return self.fail_disk(slot, FaultAt::Write, io::ErrorKind::StorageFull),
            FaultKind::FailedSync => return self.fail_disk(slot, FaultAt::Sync, io::ErrorKind::Other),
            FaultKind::BitFlip => return self.flip_bit(slot),
            FaultKind::Wipe => return self.wipe(slot),
        }
        true
    }

    pub fn stall_storage(&mut self, is_hung: bool) {
        for machine in &mut self.machines {
            machine.impaired.is_disk_hung = is_hung;
        }
    }

    /// Makes a machine's clock jump forward. Its process replays 3 ticks.
    fn leap(&mut self, slot: usize) {
        let by = self.rng.skewed(MIN_CLOCK_JUMP, MAX_CLOCK_JUMP);
        let machine = &mut self.machines[slot];
        machine.clock.set(self.now, machine.clock.at(self.now) + by);
        if !machine.is_paused {
            self.with_process(slot, |process, world| process.tick(world, 3));
        }
    }

    pub fn cut_where(&mut self, is_cut: impl Fn(usize, usize) -> bool) {
        let count = self.machines.len();
        for (from, to) in (0..count).flat_map(|from| (0..count).map(move |to| (from, to))) {
            if from != to && is_cut(from, to) {
                self.network.cut(from, to, self.now);
            }
        }
    }

    fn crash(&mut self, slot: usize) -> bool {
        if self.machines[slot].process.is_none() {
            return false;
        }
        // Unsynced data survives a process crash. A power failure loses all or part of it.
        let unsynced = self.machines[slot].disk.unsynced_bytes() as u64;
        let keep = match self.rng.range(0, 3) {
            0 => usize::MAX,
            1 => 0,
            _ => self.rng.range(0, unsynced + 1) as usize,
        };
        self.kill(slot, keep);
        let at = self.now + self.rng.skewed(50 * MS, 10 * SECOND);
        self.schedule(at, Event::Start { slot });
        true
    }

    /// Marks a point between two dependent steps at which the process can crash. The crash is a separate event that precedes all other
    /// events of the process.
    pub fn pass_crash_point(&mut self, slot: usize) {
        let points = &mut self.machines[slot].crash_points;
        if *points == 0 {
            return;
        }
        *points -= 1;
        if *points == 0 && self.faults_are_on() {
            let boot = self.machines[slot].boot;
            self.schedule(self.now, Event::Crash { slot, boot });
        }
    }

    pub fn crash_at_point(&mut self, slot: usize, boot: u64) {
        if self.machines[slot].boot == boot && self.crash(slot) {
            self.trace(|| format!("FAULT CrashPoint n{} crashes", slot + 1));
        }
    }

    /// Advances an armed trap if the log writes a configuration change.
    pub fn enter_trap(&mut self, slot: usize, entries: &[Entry]) {
        let trap = &mut self.machines[slot].trap;
        if *trap == Trap::Set && entries.iter().any(|entry| entry.get_entry_type() != EntryType::EntryNormal) {
            *trap = Trap::Entered;
        }
    }

    /// Triggers the trap once that write is durable.
    pub fn spring_trap(&mut self, slot: usize) {
        let machine = &mut self.machines[slot];
        if machine.trap == Trap::Entered && !self.is_healed {
            machine.trap = Trap::Sprung;
            let boot = machine.boot;
            let at = self.now + self.rng.range(200 * MS, 4 * SECOND);
            self.schedule(at, Event::PowerCut { slot, boot });
        }
    }

    pub fn cut_power(&mut self, slot: usize, boot: u64) {
        let machine = &mut self.machines[slot];
        machine.trap = Trap::None;
        if machine.boot == boot && machine.process.is_some() {
            self.trace(|| format!("FAULT ChangeTrap n{} crashes", slot + 1));
            self.kill(slot, 0);
            let at = self.now + self.rng.range(50 * MS, 5 * SECOND);
            self.schedule(at, Event::Start { slot });
        }
    }

    fn fail_disk(&mut self, slot: usize, at: FaultAt, kind: io::ErrorKind) -> bool {
        if self.machines[slot].process.is_none() {
            return false;
        }
        let after = self.rng.range(0, 5);
        self.machines[slot].disk.fail(at, after, kind);
        true
    }

    /// Decides whether this member's disk can be lost now.
    fn can_lose(&mut self, slot: usize) -> bool {
        if self.can_lose_when_settled(slot) {
            return true;
        }
        let is_tolerated = self.can_lose_during_change(slot);
        self.stats.losses_in_changes += u64::from(is_tolerated);
        is_tolerated
    }

    /// Whether a majority remains with the worst outcome of the requested changes: each lost member votes, and each other removal succeeds.
    fn can_lose_during_change(&self, slot: usize) -> bool {
        let is_lost = |machine: &Machine| machine.member == slot as u64 + 1 || machine.is_gone || machine.is_corrupted;
        let stays = |machine: &Machine| !is_lost(machine) && !self.oracle.removals.contains(&machine.member);
        let staying = self.machines.iter().filter(|machine| stays(machine));
        let running = staying.filter_map(|machine| machine.process.as_ref());
        let voting = running.filter(|process| process.view.voters.contains(&process.id));
        let Some(newest) = voting.max_by_key(|process| process.reader.applied_index()) else {
            return false;
        };
        let conf = newest.reader.applied().conf_state;
        let unremoved = self.machines.iter().filter(|machine| !newest.reader.is_removed(machine.member));
        let lost = unremoved.filter(|machine| is_lost(machine)).count();
        let has_majority = |voters: &[u64]| voters.iter().filter(|id| stays(&self.machines[**id as usize - 1])).count() > lost;
        let mut intact = conf.voters.clone();
        intact.retain(|id| stays(&self.machines[*id as usize - 1]));
        has_majority(&conf.voters)
            && (conf.voters_outgoing.is_empty() || has_majority(&conf.voters_outgoing))
            && self.survives_with_witness(slot, &intact)
    }

    /// Whether the cluster tolerates the permanent loss of this member's disk. Always `false` during a membership change.
    fn can_lose_when_settled(&self, slot: usize) -> bool {
        let views = self.machines.iter().filter_map(|machine| machine.process.as_ref());
        let Some(newest) = views.max_by_key(|process| process.reader.applied_index()) else {
            return false;
        };
        let view = newest.replica.view();
        let conf = newest.reader.applied().conf_state;
        if view.joint || view.conf_pending || !conf.voters_outgoing.is_empty() || self.oracle.raft.conf_in_flight() {
            return false;
        }
        // A pending removal request could remove another member.
        if self.removals.values().any(|until| *until > self.now) {
            return false;
        }
        // A pending replacement could remove a voter automatically before the loss is detected.
        if newest.reader.members().iter().any(|member| member.replaces != 0) {
            return false;
        }
        // All voters must have the newest configuration, because an older configuration can need more votes.
        let has_conf = |id: &u64| {
            let process = self.machines[*id as usize - 1].process.as_ref();
            process.is_some_and(|process| process.reader.applied().conf_state == conf)
        };
        if !conf.voters.iter().all(|id| self.machines[*id as usize - 1].is_gone || has_conf(id)) {
            return false;
        }
        if !conf.voters.contains(&(slot as u64 + 1)) {
            // A learner could be about to be promoted.
            return false;
        }
        let is_lost = |id: &&u64| **id == slot as u64 + 1 || self.machines[**id as usize - 1].is_gone;
        let lost = conf.voters.iter().filter(is_lost).count();
        2 * lost < conf.voters.len() && self.survives_with_witness(slot, &conf.voters)
    }

    /// Whether the remaining data members can get all committed entries, which can exist only on this disk and on a witness.
    fn survives_with_witness(&self, slot: usize, voters: &[u64]) -> bool {
        if !self.has_witness() || self.machines[slot].is_witness {
            return true;
        }
        let others = voters.iter().map(|id| &self.machines[*id as usize - 1]);
        let mut others = others
            .filter(|machine| machine.member != slot as u64 + 1 && !machine.is_witness && !machine.is_gone)
            .peekable();
        // After a membership change, a data member can lack entries from before the log of the witness.
        let is_unchanged = self.machines.len() as u64 == self.plan.initial_members && self.oracle.removals.is_empty();
        let committed = self.oracle.raft.committed_index();
        let is_current = |machine: &Machine| {
            machine
                .process
                .as_ref()
                .is_some_and(|process| process.reader.applied_index() >= committed)
        };
        self.plan.witness_keeps_all && others.peek().is_some() && (is_unchanged || others.all(is_current))
    }

    fn flip_bit(&mut self, slot: usize) -> bool {
        let is_idle = self.machines[slot].is_gone || self.machines[slot].process.is_none();
        if is_idle || !self.can_lose(slot) {
            return false;
        }
        self.crash(slot);
        let machine = &mut self.machines[slot];
        machine.is_corrupted = true;
        let bits = machine.disk.bytes() as u64 * 8;
        if bits > 0 {
            let bit = self.rng.range(0, bits);
            self.machines[slot].disk.flip_bit(bit as usize);
        }
        true
    }

    /// Destroys the disk, which makes the member ID unusable. The administrator replaces the member.
    fn wipe(&mut self, slot: usize) -> bool {
        if self.machines[slot].is_gone || self.machines[slot].process.is_none() || !self.can_lose(slot) {
            return false;
        }
        self.kill(slot, 0);
        self.machines[slot].is_gone = true;
        true
    }

    pub fn cure(&mut self, cure: Cure) {
        match cure {
            Cure::Links => self.network.join_all(),
            Cure::Link(from, to) => self.network.join(from, to),
            Cure::Storage => self.stall_storage(false),
            Cure::Resume(slot) => self.resume(slot),
            Cure::Wake { slot, boot, own_time } => {
                let machine = &mut self.machines[slot];
                if machine.is_paused && machine.boot == boot {
                    machine.clock.set(self.now, own_time);
                    self.resume(slot);
                }
            }
            Cure::Clock(slot) => self.machines[slot].clock.set_rate(self.now, 1000),
            Cure::Disk(slot) => {
                let machine = &mut self.machines[slot];
                (machine.is_slow, machine.is_full) = (false, false);
            }
        }
    }

    /// Resumes a paused process. It receives all delayed events and replays 3 ticks.
    pub fn resume(&mut self, slot: usize) {
        let machine = &mut self.machines[slot];
        if !machine.is_paused {
            return;
        }
        machine.is_paused = false;
        for event in std::mem::take(&mut machine.stalled) {
            let at = self.now + self.rng.range(0, 2 * MS);
            self.schedule(at, event);
        }
        self.with_process(slot, |process, world| {
            process.tick(world, 3);
            // The event loop can take all messages of the pause at once.
            if world.rng.chance(500) {
                process.wake_at(world, world.now + 2 * MS);
            }
        });
    }

    /// Heals all links, clocks and disks, and restarts all processes that can run.
    pub fn heal(&mut self) {
        self.is_healed = true;
        self.network.heal();
        self.stall_storage(false);
        for slot in 0..self.machines.len() {
            self.resume(slot);
            let machine = &mut self.machines[slot];
            (machine.is_slow, machine.is_full, machine.trap) = (false, false, Trap::None);
            machine.clock.set_rate(self.now, 1000);
            self.schedule(self.now, Event::Start { slot });
        }
    }
}
