//! The apply thread, the only writer of the state machine. It applies committed entries and returns the results to waiting callers.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use metcd_core::replica::applier::{Applier, ApplyResults};
use metcd_core::replica::{self, ApplyJob, Fatal};
use metcd_core::state::auth::AccountChange;
use metcd_core::state::{SnapshotView, StateError, run_length};
use metcd_storage::disk::SpaceWait;
use metcd_storage::snapshot::{self, files as snapshot_files};
use raft::eraftpb::Entry;
use tokio::sync::oneshot;

use super::garbage::{GarbagePacer, SavedTime};
use super::stages::{ApplyTimes, ProposalResult};
use super::{AppliedBatch, Event, NodeShared, Predecessor};

/// Time between two checks whether a pin still delays garbage collection.
const PIN_INTERVAL: Duration = Duration::from_millis(100);

/// Work items, executed in order.
pub(super) enum ApplyWork {
    /// A job from the replica and the time at which it was queued.
    Job(ApplyJob<PathBuf>, Instant),
    /// Requests a view of the state for a backup.
    Backup(oneshot::Sender<SnapshotView>),
    /// Closes the store and stops the thread.
    Close,
}

/// An error that stops the apply thread.
#[derive(Debug, thiserror::Error)]
enum ApplyError {
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Store(#[from] metcd_core::kv_store::StoreError),
    #[error(transparent)]
    Snapshot(#[from] snapshot::SnapshotError),
    #[error("snapshot: {0}")]
    Io(#[from] std::io::Error),
    #[error("Raft rejected a committed configuration change: {0}")]
    Raft(#[from] raft::Error),
    #[error("the replica has stopped")]
    Stopped,
}

pub(super) fn spawn(
    applier: Applier,
    work: Receiver<ApplyWork>,
    shared: Arc<NodeShared>,
    snapshot_dir: PathBuf,
) -> std::io::Result<JoinHandle<()>> {
    let thread = ApplyThread {
        applier,
        shared,
        snapshot_dir,
        garbage: true,
        pacer: GarbagePacer::new(Instant::now()),
        saved_time: SavedTime::default(),
    };
    std::thread::Builder::new().name("apply".into()).spawn(move || thread.run(&work))
}

struct ApplyThread {
    applier: Applier,
    shared: Arc<NodeShared>,
    snapshot_dir: PathBuf,
    /// Whether to run garbage collection when idle.
    garbage: bool,
    pacer: GarbagePacer,
    saved_time: SavedTime,
}

impl ApplyThread {
    /// Runs the thread. A local failure terminates the process.
    fn run(mut self, work: &Receiver<ApplyWork>) {
        match self.work(work) {
            Ok(()) => {}
            // The process is exiting. Close the store cleanly and leave the remaining entries for the next start.
            Err(ApplyError::Stopped) => {
                if let Err(error) = self.shared.close_store() {
                    self.shared.fail(Fatal::new(error));
                }
            }
            Err(error) => self.shared.fail(Fatal::new(error)),
        }
    }

    fn work(&mut self, work: &Receiver<ApplyWork>) -> Result<(), ApplyError> {
        let mut queue = VecDeque::new();
        while self.next_work(work, &mut queue)? {
            let mut entries = Vec::new();
            let mut committed = None;
            while let Some(work) = queue.pop_front() {
                match work {
                    ApplyWork::Job(ApplyJob::Entries(more), at) => {
                        // The wait time of a batch starts with its first job.
                        committed.get_or_insert(at);
                        entries.extend(more);
                    }
                    other @ (ApplyWork::Job(..) | ApplyWork::Backup(_) | ApplyWork::Close) => {
                        self.apply(std::mem::take(&mut entries), committed.take())?;
                        if self.special(other)? {
                            return Ok(());
                        }
                    }
                }
            }
            self.apply(entries, committed)?;
        }
        Ok(())
    }

    /// Collects garbage until work arrives, then moves all queued work to `queue`. Returns `false` if the replica has stopped.
    fn next_work(&mut self, work: &Receiver<ApplyWork>, queue: &mut VecDeque<ApplyWork>) -> Result<bool, ApplyError> {
        while self.garbage {
            self.shared.metrics.apply_turns.end();
            let is_urgent = self.applier.state.is_collection_awaited();
            match work.recv_timeout(if is_urgent {
                Duration::ZERO
            } else {
                self.pacer.pause(Instant::now())
            }) {
                Ok(work) => {
                    queue.push_back(work);
                    break;
                }
                Err(RecvTimeoutError::Timeout) => self.collect_garbage()?,
                Err(RecvTimeoutError::Disconnected) => return Ok(false),
            }
        }
        if queue.is_empty() {
            self.shared.metrics.apply_turns.end();
            let state = &self.applier.state;
            // The release of a pin does not wake this thread. The order of the checks covers a release between them.
            let received = match state.is_garbage_pinned() || state.has_garbage() {
                true => work.recv_timeout(PIN_INTERVAL),
                false => work.recv().map_err(RecvTimeoutError::from),
            };
            match received {
                Ok(work) => queue.push_back(work),
                Err(RecvTimeoutError::Timeout) => self.garbage = state.has_garbage(),
                Err(RecvTimeoutError::Disconnected) => return Ok(false),
            }
        }
        queue.extend(work.try_iter());
        Ok(true)
    }

    fn collect_garbage(&mut self) -> Result<(), ApplyError> {
        self.shared.metrics.apply_turns.begin();
        let begun = Instant::now();
        self.garbage = self.applier.state.collect_garbage(self.pacer.step())?;
        if !self.garbage {
            self.saved_time = SavedTime::default();
        }
        if !self.garbage && self.applier.state.is_garbage_pinned() {
            self.pacer.note_pinned(Instant::now());
        } else {
            self.pacer.note_step(begun, Instant::now(), self.garbage);
        }
        Ok(())
    }

    /// Returns whether a member that catches up must collect garbage before its next batch. Unlike a running member, it has no pauses
    /// between its commands.
    fn catch_up_needs_collection(&mut self) -> bool {
        let state = &mut self.applier.state;
        if !state.has_garbage() {
            return false;
        }
        let has_time = self.saved_time.is_available(state.reader().cluster_time_ms(), Instant::now());
        if !state.has_outgrown_its_compaction(self.shared.resources.spare_disk_bytes.read().unwrap_or(0)) {
            return false;
        }
        // A restarted member has no clients yet. After a pause or a partition it has, and only the memory store always collects fast enough.
        let can_afford = has_time || !self.shared.store.keeps_records();
        self.shared.is_catching_up_after_restart() || (can_afford && !self.shared.is_caught_up())
    }

    /// Executes one work item without batching. Returns `true` if the thread must stop.
    fn special(&mut self, work: ApplyWork) -> Result<bool, ApplyError> {
        match work {
            ApplyWork::Job(ApplyJob::Entries(entries), committed) => self.apply(entries, Some(committed))?,
            ApplyWork::Job(ApplyJob::View { for_checkpoint }, _) => {
                let view = Box::new(self.applier.state.snapshot_view());
                self.send(replica::Event::View { view, for_checkpoint });
            }
            ApplyWork::Job(ApplyJob::Install { file, start }, _) => {
                let begun = Instant::now();
                self.shared.metrics.apply_turns.end();
                self.shared.set_installing(true);
                let space = SpaceWait::enabled();
                let file = space.retry_io(|| snapshot_files::adopt(&file, &self.snapshot_dir, start.index))?;
                self.applier.state.begin_replacement();
                // The file was verified on receipt.
                snapshot::consume_with(&file, self.shared.store.as_ref(), &space)?;
                self.applier.state.reload()?;
                self.shared.set_installing(false);
                self.shared.metrics.snapshots_installed.observe(begun.elapsed());
                self.report_applied();
                self.send(replica::Event::Installed(start));
            }
            ApplyWork::Backup(reply) => {
                // The caller may have timed out.
                let _ = reply.send(self.applier.state.snapshot_view());
            }
            ApplyWork::Close => {
                self.applier.state.prepare_close()?;
                self.shared.close_store()?;
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn send(&self, event: replica::Event<PathBuf>) {
        self.shared.send(Event::Replica(event));
    }

    fn apply(&mut self, entries: Vec<Entry>, committed: Option<Instant>) -> Result<(), ApplyError> {
        if entries.is_empty() {
            return Ok(());
        }
        let begun = Instant::now();
        let committed = committed.unwrap_or(begun);
        let mut rest = &entries[..];
        while let Some(first) = rest.first() {
            while self.catch_up_needs_collection() || self.pacer.has_turn(Instant::now()) {
                self.collect_garbage()?;
            }
            let part_begun = Instant::now();
            self.shared.metrics.apply_turns.begin();
            let run = run_length(rest);
            let before = self.shared.backup.get().map(|_| Predecessor::of(&self.applier.state));
            if run == 0 {
                self.apply_conf(first)?;
                self.keep_for_backup(before, &rest[..1]);
                rest = &rest[1..];
                continue;
            }
            let (outcomes, run) = self.applier.apply_part(&rest[..run], &|| self.shared.metrics.apply_turns.begin())?;
            let applied = Instant::now();
            self.pacer.note_applied(self.applier.state.last_change_count(), part_begun, applied);
            self.answer(outcomes, ApplyTimes { committed, begun, applied });
            self.keep_for_backup(before, &rest[..run]);
            rest = &rest[run..];
        }
        self.shared.metrics.applies.observe(begun.elapsed());
        self.garbage = true;
        self.report_applied();
        Ok(())
    }

    fn keep_for_backup(&self, before: Option<Predecessor>, applied: &[Entry]) {
        if let Some((backup, before)) = self.shared.backup.get().zip(before)
            && let Some(batch) = AppliedBatch::of(applied, &self.shared.reader)
        {
            backup.backlog.push(AppliedBatch { before, ..batch });
        }
    }

    fn report_applied(&mut self) {
        let report = self.applier.report();
        self.send(replica::Event::Applied(report));
    }

    /// Returns the results to the waiting callers. No other code acknowledges a write (rule 1).
    fn answer(&mut self, outcomes: ApplyResults, times: ApplyTimes) {
        let ApplyResults { leases, answers, accounts } = outcomes;
        accounts.iter().for_each(AccountChange::log);
        if !leases.is_empty() {
            self.send(replica::Event::Leases(leases));
        }
        let mut replies = self.shared.waiting.replies.lock();
        for (seq, outcome) in answers {
            if let Some(reply) = replies.remove(&seq) {
                // The caller may have timed out.
                let _ = reply.send(ProposalResult { outcome, times });
            }
        }
    }

    /// Applies a configuration change to Raft and stores the resulting configuration at the entry's index (rule 22).
    fn apply_conf(&mut self, entry: &Entry) -> Result<(), ApplyError> {
        let Some(change) = self.applier.begin_conf(entry)? else {
            return Ok(());
        };
        let (reply, response) = sync_channel(1);
        self.shared.send(Event::ConfChange { change, reply });
        let conf_state = response.recv().map_err(|_| ApplyError::Stopped)??;
        self.applier.finish_conf(entry, conf_state)?;
        Ok(())
    }
}
