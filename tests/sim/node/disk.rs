//! Simulated log, apply and checkpoint threads. Each job takes virtual time, and the process can crash between any two steps.

use metcd_core::consensus::Persist;
use metcd_core::replica::applier::ApplyResults;
use metcd_core::replica::{self, ApplyJob, Checkpoint, CheckpointJob, LogJob};
use metcd_core::state::{SnapshotView, StateError, run_length};
use metcd_core::wal::{LogStart, Wal, WalBatch, WalError};
use metcd_storage::snapshot::SnapshotError;
use raft::eraftpb::{ConfChangeV2, ConfState, Entry};

use super::start::{install, write_snapshot};
use super::{Applying, Failure, File, Input, Process};
use crate::machine::time_for;
use crate::oracle::history::Auditor;
use crate::oracle::raft::Written;
use crate::plan::MS;
use crate::world::{Event, World};

/// Number of records in one garbage collection step.
const GARBAGE_STEP: usize = 64;

fn bytes_of(entries: &[Entry]) -> u64 {
    entries.iter().map(|entry| entry.data.len() as u64).sum()
}

// ---- the log

impl Process {
    pub(super) fn queue_log(&mut self, world: &mut World, job: LogJob) {
        self.log_jobs.push_back(job);
        if self.syncing.is_none() {
            self.run_log(world);
        }
    }

    /// Writes the queued batches as one group and starts the sync.
    fn run_log(&mut self, world: &mut World) {
        if let Err(error) = self.write_group(world) {
            self.fail_disk(error);
        }
    }

    pub(super) fn fail_disk(&mut self, error: WalError) {
        let failure = match error {
            WalError::Io { .. } => Failure::Disk(error.to_string()),
            other => Failure::Bug(other.to_string()),
        };
        // Keep the first error. The log fails all later operations.
        self.failed.get_or_insert(failure);
    }

    fn write_group(&mut self, world: &mut World) -> Result<(), WalError> {
        let mut number = None;
        let mut bytes = 0;
        while let Some(job) = self.log_jobs.pop_front() {
            match job {
                LogJob::Persist(unit) if unit.snapshot.is_none() => {
                    number = Some(unit.number);
                    bytes += bytes_of(&unit.entries);
                    self.unsynced.extend(unit.entries.iter().map(Written::from));
                    world.enter_trap(self.slot, &unit.entries);
                    self.wal.append_unsynced(&WalBatch {
                        entries: unit.entries,
                        hard_state: unit.hard_state,
                    })?;
                }
                other if number.is_some() => {
                    // Jobs other than appends wait for the preceding sync.
                    self.log_jobs.push_front(other);
                    break;
                }
                LogJob::Persist(unit) => number = Some(self.reset_log(world, unit)?),
                LogJob::Compact(to) => {
                    self.wal.compact(to)?;
                    world.pass_crash_point(self.slot);
                }
                LogJob::Fetch(wish) => {
                    let entries = match self.wal.entries(wish.low, wish.high, wish.max_bytes) {
                        Ok(entries) => entries,
                        Err(WalError::Compacted { .. }) => Vec::new(),
                        Err(error) => return Err(error),
                    };
                    world.stats.fetches += 1;
                    self.enqueue_later(world, Input::Replica(replica::Event::Fetched(wish, entries)));
                }
            }
        }
        if let Some(number) = number {
            self.syncing = Some(number);
            world.pass_crash_point(self.slot);
            let at = world.now + time_for(bytes, world.machines[self.slot].rates.log) + world.sync_duration(self.slot);
            world.schedule(at, self.event(|slot, boot| Event::Synced { slot, boot }));
        }
        Ok(())
    }

    /// Resets the log after a snapshot installation.
    fn reset_log(&mut self, world: &mut World, unit: Persist) -> Result<u64, WalError> {
        if let (Some(start), Some(hard_state)) = (unit.snapshot, &unit.hard_state) {
            self.wal.reset(start, hard_state)?;
            world.oracle.raft.note_begin(self.id, start);
            world.pass_crash_point(self.slot);
        }
        self.unsynced.extend(unit.entries.iter().map(Written::from));
        if !unit.entries.is_empty() {
            self.wal.append(&WalBatch {
                entries: unit.entries,
                hard_state: None,
            })?;
        }
        Ok(unit.number)
    }

    /// Completes the sync.
    pub fn synced(&mut self, world: &mut World) {
        let Some(number) = self.syncing.take() else { return };
        if let Err(error) = self.wal.sync() {
            return self.fail_disk(error);
        }
        world.oracle.raft.note_synced(self.id, &self.unsynced);
        self.unsynced.clear();
        world.pass_crash_point(self.slot);
        world.spring_trap(self.slot);
        self.run_log(world);
        if self.failed.is_none() {
            self.tell(world, replica::Event::Persisted(number));
        }
    }
}

// ---- the state machine

impl Process {
    pub(super) fn queue_apply(&mut self, world: &mut World, job: ApplyJob<File>) {
        self.apply_jobs.push_back(job);
        self.schedule_apply(world);
    }

    fn schedule_apply(&mut self, world: &mut World) {
        if !self.is_apply_due {
            self.is_apply_due = true;
            let longest = match self.applying {
                // A snapshot is written and synced first.
                Some(Applying::Adopting(..)) => 400 * MS,
                _ if world.machines[self.slot].is_slow => 200 * MS,
                _ => 4 * MS,
            };
            let next_bytes = match self.apply_jobs.front() {
                Some(ApplyJob::Entries(entries)) => entries.first().map_or(0, |entry| entry.data.len() as u64),
                _ => 0,
            };
            let at = world.now + time_for(next_bytes, world.machines[self.slot].rates.store) + world.rng.skewed(10, longest);
            world.schedule(at, self.event(|slot, boot| Event::Apply { slot, boot }));
        }
    }

    /// Runs one step of the apply thread.
    pub fn apply_step(&mut self, world: &mut World) {
        self.is_apply_due = false;
        if let Err(error) = self.apply_some(world) {
            self.failed = Some(Failure::Bug(format!("apply: {error}")));
            return;
        }
        if matches!(self.applying, Some(Applying::Conf(..))) {
            return;
        }
        if !self.apply_jobs.is_empty() || self.applying.is_some() {
            self.schedule_apply(world);
        } else if world.rng.chance(100) {
            match self.applier.state.collect_garbage(GARBAGE_STEP) {
                Ok(_) => {}
                Err(error) => self.failed = Some(Failure::Bug(format!("garbage: {error}"))),
            }
        }
    }

    fn apply_some(&mut self, world: &mut World) -> Result<(), StateError> {
        match self.applying.take() {
            Some(Applying::Adopting(file, start)) => {
                world.machines[self.slot].snapshots.insert(start.index, file.clone());
                self.applying = Some(Applying::Adopted(file, start));
                world.pass_crash_point(self.slot);
                return Ok(());
            }
            Some(Applying::Adopted(file, start)) => return self.complete_install(world, &file, start),
            Some(Applying::Conf(entry)) => {
                self.applying = Some(Applying::Conf(entry));
                return Ok(());
            }
            None => {}
        }
        // The wait for this step has covered only its first entry.
        let has_rate = world.machines[self.slot].rates.store.is_some();
        let max_length = if has_rate { 1 } else { usize::MAX };
        let mut run: Vec<Entry> = Vec::new();
        while let Some(job) = self.apply_jobs.pop_front() {
            match job {
                ApplyJob::Entries(mut entries) => {
                    let mut rest = entries.split_off(run_length(&entries).min(max_length));
                    run.extend(entries);
                    if rest.is_empty() && !has_rate {
                        continue;
                    }
                    self.apply_run(world, &run)?;
                    let is_conf = !rest.is_empty() && run_length(&rest) == 0;
                    let conf = is_conf.then(|| rest.remove(0));
                    if !rest.is_empty() {
                        self.apply_jobs.push_front(ApplyJob::Entries(rest));
                    }
                    return conf.map_or(Ok(()), |conf| self.begin_conf(world, conf));
                }
                special => {
                    self.apply_run(world, &run)?;
                    self.special(world, special);
                    return Ok(());
                }
            }
        }
        self.apply_run(world, &run)
    }

    fn special(&mut self, world: &mut World, job: ApplyJob<File>) {
        match job {
            ApplyJob::Entries(_) => {}
            ApplyJob::View { for_checkpoint } => {
                let view = Box::new(self.applier.state.snapshot_view());
                self.tell(world, replica::Event::View { view, for_checkpoint });
            }
            ApplyJob::Install { file, start } => {
                self.is_installing = true;
                self.applying = Some(Applying::Adopting(file, start));
                world.pass_crash_point(self.slot);
            }
        }
    }

    fn complete_install(&mut self, world: &mut World, file: &File, start: LogStart) -> Result<(), StateError> {
        if let Err(error) = install(file, self.store.as_ref(), self.level) {
            self.failed = Some(Failure::Bug(format!("a verified snapshot does not install: {error}")));
            return Ok(());
        }
        self.applier.state.reload()?;
        self.is_installing = false;
        world.stats.installs += 1;
        world.oracle.raft.note_conf(start.index, &self.applier.state.applied().conf_state);
        world.pass_crash_point(self.slot);
        world.trace(|| format!("n{} installed snapshot {start:?}", self.id));
        self.audit(world);
        self.report_applied(world);
        self.tell(world, replica::Event::Installed(start));
        Ok(())
    }

    fn apply_run(&mut self, world: &mut World, entries: &[Entry]) -> Result<(), StateError> {
        if entries.is_empty() {
            return Ok(());
        }
        let outcomes = self.applier.apply(entries, &|| {})?;
        world.pass_crash_point(self.slot);
        self.audit(world);
        self.answer(world, outcomes);
        self.report_applied(world);
        Ok(())
    }

    fn report_applied(&mut self, world: &mut World) {
        let applied = self.applier.report();
        if !self.is_witness {
            world.oracle.lease.note_state(world.now, &self.reader);
        }
        match self.is_witness {
            true => world.oracle.state.note_witness(self.id, applied.index, &self.reader),
            false => world.oracle.state.note(self.id, applied.index, &self.reader),
        }
        self.enqueue_later(world, Input::Replica(replica::Event::Applied(applied)));
    }

    /// Returns the results to the clients. No other code acknowledges a write (rule 1).
    fn answer(&mut self, world: &mut World, outcomes: ApplyResults) {
        let ApplyResults { leases, answers, .. } = outcomes;
        for &change in &leases {
            world.oracle.lease.note_change(world.now, change);
        }
        if !leases.is_empty() {
            self.tell(world, replica::Event::Leases(leases));
        }
        for (seq, outcome) in answers {
            if let Some(call) = self.replies.remove(&seq) {
                world.answer_outcome(call, outcome);
            }
        }
    }

    /// Passes a configuration change to Raft exactly when its entry is applied (rule 22).
    fn begin_conf(&mut self, world: &mut World, entry: Entry) -> Result<(), StateError> {
        match self.applier.begin_conf(&entry)? {
            None => self.note_conf(world, &entry),
            Some(change) => {
                self.applying = Some(Applying::Conf(entry));
                self.enqueue(world, Input::ConfChange(change));
            }
        }
        Ok(())
    }

    /// Applies the configuration change to Raft.
    pub(super) fn take_conf(&mut self, world: &mut World, change: &ConfChangeV2) {
        match self.replica.apply_conf_change(change) {
            Ok(conf_state) => {
                if let Some(Applying::Conf(entry)) = &self.applying {
                    // Raft uses the new quorum from this point.
                    world.oracle.raft.note_conf(entry.index, &conf_state);
                }
                // Publish before reporting completion, because the next request is validated against the new configuration.
                self.publish();
                let at = world.now + world.rng.skewed(1, MS);
                world.schedule(at, self.event(|slot, boot| Event::ConfDone { slot, boot, conf_state }));
            }
            Err(error) => self.failed = Some(Failure::Bug(format!("Raft rejected a committed configuration change: {error}"))),
        }
    }

    /// Resumes the apply thread after a configuration change.
    pub fn answer_conf(&mut self, world: &mut World, conf_state: ConfState) {
        let Some(Applying::Conf(entry)) = self.applying.take() else {
            return;
        };
        match self.applier.finish_conf(&entry, conf_state) {
            Ok(()) => {
                self.note_conf(world, &entry);
                self.schedule_apply(world);
            }
            Err(error) => self.failed = Some(Failure::Bug(error.to_string())),
        }
    }

    fn note_conf(&mut self, world: &mut World, entry: &Entry) {
        world.trace(|| format!("n{} conf at {}: {:?}", self.id, entry.index, self.reader.applied().conf_state));
        world.stats.conf_changes += 1;
        world.check_successions(self.id, &self.reader);
        world.pass_crash_point(self.slot);
        self.report_applied(world);
    }

    /// Reports all key changes to the oracles.
    pub fn audit(&mut self, world: &mut World) {
        if self.is_witness {
            return;
        }
        if let Err(fault) = Auditor::follow(&mut world.oracle.history, &mut self.auditor, &self.reader) {
            world.violation(format!("n{}: {fault}", self.id));
        }
    }
}

// ---- checkpoints

impl Process {
    pub(super) fn queue_checkpoint(&mut self, world: &mut World, job: CheckpointJob<File>) {
        self.checkpoints.push_back(job);
        if self.checkpoints.len() == 1 {
            self.begin_checkpoint(world);
        }
    }

    fn begin_checkpoint(&mut self, world: &mut World) {
        let longest = match self.checkpoints.front() {
            Some(CheckpointJob::Make(_)) => 500 * MS,
            Some(CheckpointJob::RemoveOlder(_) | CheckpointJob::Remove(_)) => 4 * MS,
            None => return,
        };
        let at = world.now + world.rng.skewed(MS, longest);
        world.schedule(at, self.event(|slot, boot| Event::Checkpoint { slot, boot }));
    }

    /// Completes the first queued job.
    pub fn finish_checkpoint(&mut self, world: &mut World) {
        match self.checkpoints.pop_front() {
            Some(CheckpointJob::Make(view)) => self.make_checkpoint(world, view),
            Some(CheckpointJob::RemoveOlder(index)) => self.remove_older(world, index),
            // Received files are not stored on the simulated disk until installation.
            Some(CheckpointJob::Remove(_)) | None => {}
        }
        self.begin_checkpoint(world);
    }

    /// Mirrors `snapshot_files::remove_older`.
    fn remove_older(&self, world: &mut World, index: u64) {
        let snapshots = &mut world.machines[self.slot].snapshots;
        *snapshots = snapshots.split_off(&index);
    }

    /// Writes a durable snapshot file.
    fn make_checkpoint(&mut self, world: &mut World, view: Box<SnapshotView>) {
        let index = view.applied.index;
        let written = match world.machines[self.slot].is_full {
            true => None,
            false => match write_snapshot(*view) {
                Ok(file) => Some(file),
                // A snapshot from the leader replaced the state concurrently.
                Err(SnapshotError::State(StateError::Replaced)) => None,
                Err(error) => {
                    self.failed = Some(Failure::Bug(format!("a snapshot cannot be written: {error}")));
                    return;
                }
            },
        };
        let made = written.map(|file| {
            let bytes = file.len() as u64;
            world.machines[self.slot].snapshots.insert(index, file);
            world.pass_crash_point(self.slot);
            self.remove_older(world, index);
            world.stats.snapshots += 1;
            world.pass_crash_point(self.slot);
            Checkpoint { index, bytes }
        });
        // A failed checkpoint is retried, and the log is retained until then.
        self.tell(world, replica::Event::Durable(made));
    }
}
