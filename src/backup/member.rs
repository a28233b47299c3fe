//! The context of the backup threads: the running member, its role, and the limits that protect its clients.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::destination::{Destination, block_on};
use super::owner::{self, Claimant};
use super::{BackupError, retention};
use crate::config::BackupConfig;
use crate::disk;
use crate::runtime::{BackupShared, BackupStatus, CheckState, Event, NodeShared};
use crate::state::SnapshotView;

/// Interval at which a waiting thread checks its condition.
pub(super) const POLL: Duration = Duration::from_millis(50);
const PRUNE_INTERVAL: Duration = Duration::from_secs(600);
const BARRIER_TIMEOUT: Duration = Duration::from_secs(5);
/// While clients write, a full backup or a verification pauses for this multiple of its processor time.
const PAUSE_FACTOR: u32 = 15;
/// A member counts as busy above this number of revisions per second.
const BUSY_RATE: f64 = 200.0;
/// Work between two pauses.
const WORK_SLICE: Duration = Duration::from_millis(2);
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// Free space that temporary files leave in addition to `limits.min_free_disk`. It covers the writes between two checks.
const SPARE_BYTES: u64 = 64 << 20;

/// A member with `backup.url`.
pub(super) struct Member {
    pub(super) node: Arc<NodeShared>,
    pub(super) shared: Arc<BackupShared>,
    pub(super) destination: Destination,
    pub(super) config: BackupConfig,
    /// The directory for temporary files, inside the data directory.
    pub(super) scratch: PathBuf,
    /// `limits.min_free_disk`.
    pub(super) min_free_disk: Option<u64>,
    /// Identifies this process in the owner record.
    pub(super) process: u64,
    /// The time of the last deletion of obsolete objects.
    pub(super) pruned_at: Mutex<Option<Instant>>,
    /// A graceful shutdown has started. The uploader keeps its role until it has uploaded the last changes.
    pub(super) is_stopping: AtomicBool,
    /// The member applies no further entries.
    pub(super) is_stopped: AtomicBool,
}

/// The progress of the uploader during one Raft term.
pub(super) struct Progress {
    pub(super) term: u64,
    pub(super) cursor: Mutex<Cursor>,
    /// The destination turned out to belong to another cluster.
    pub(super) is_revoked: AtomicBool,
}

/// The position of the uploader in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Cursor {
    /// The next upload starts after this index.
    pub(super) index: u64,
    /// The revision at `index`, if it was uploaded in this term.
    pub(super) revision: Option<u64>,
    /// A full backup and the uploaded changes reach `index` without a gap.
    pub(super) is_restorable: bool,
    /// Number of times that the uploader has skipped entries.
    pub(super) skips: u64,
}

impl Member {
    pub(super) fn update(&self, change: impl FnOnce(&mut BackupStatus)) {
        change(&mut self.shared.status.lock());
    }

    /// Returns the term if this member is the leader and serves requests.
    pub(super) fn leading_term(&self) -> Option<u64> {
        let (term, leader) = *self.node.leaderships().borrow();
        // A cluster that was created by mistake must not claim the destination.
        let is_checked = self.node.cluster_check.report().state == CheckState::Serving;
        (leader == self.node.id && is_checked && self.node.serving().is_ok()).then_some(term)
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Acquire)
    }

    /// Fails if full backups and verifications of this term must stop.
    pub(super) fn ensure_uploader(&self, progress: &Progress) -> Result<(), BackupError> {
        let is_uploader = self.leading_term() == Some(progress.term) && !progress.is_revoked.load(Ordering::Acquire);
        (is_uploader && !self.is_stopping()).then_some(()).ok_or(BackupError::Cancelled)
    }

    /// Waits until this member has applied all committed entries.
    pub(super) fn catch_up(&self) -> Result<(), BackupError> {
        let barrier = block_on(async { self.node.read_barrier(tokio::time::Instant::now() + BARRIER_TIMEOUT).await })?;
        barrier.map_err(|_| BackupError::Cancelled)
    }

    /// Claims the destination as the leader of `term`. See [`owner::claim`].
    pub(super) fn claim(&self, term: u64, is_renewal: bool) -> Result<(), BackupError> {
        let mut claimant = Claimant::of(&self.node.reader);
        (claimant.record.term, claimant.record.process) = (term, self.process);
        let result = owner::claim(&self.destination, &claimant, is_renewal);
        if matches!(result, Err(BackupError::Foreign(_))) {
            // A deposed leader can find the record of its successor.
            self.catch_up()?;
            if self.leading_term() != Some(term) {
                return Err(BackupError::Cancelled);
            }
        }
        result
    }

    /// Deletes obsolete objects. A failure is not a failure of the backup, because object lock rejects deletions for a configured time.
    pub(super) fn prune(&self) -> Result<usize, BackupError> {
        let deleted = retention::prune(&self.destination, (&self.config).into())?;
        *self.pruned_at.lock() = Some(Instant::now());
        Ok(deleted)
    }

    /// Frees space after a failed write, because a full destination cannot store the verification that normally precedes a deletion.
    pub(super) fn prune_after_failure(&self) {
        let is_due = self.pruned_at.lock().is_none_or(|at| at.elapsed() >= PRUNE_INTERVAL);
        if is_due && owner::check(&self.destination, &Claimant::of(&self.node.reader)).is_ok() {
            // The caller reports the failed write.
            let _ = self.prune();
        }
    }

    pub(super) fn snapshot_view(&self) -> Result<SnapshotView, BackupError> {
        let (reply, view) = oneshot::channel();
        self.node.send(Event::Backup(reply));
        view.blocking_recv().map_err(|_| BackupError::Cancelled)
    }

    pub(super) fn upload(&self, name: &str, object: Bytes) -> Result<(), BackupError> {
        let bytes = object.len() as u64;
        self.destination.upload(name, object)?;
        self.update(|status| status.uploaded_bytes += bytes);
        Ok(())
    }

    /// Stores the result of an attempt in the status, and logs the first failure and the recovery.
    pub(super) fn report(&self, slot: fn(&mut BackupStatus) -> &mut Option<String>, error: Option<&BackupError>) {
        if matches!(error, Some(BackupError::Cancelled)) {
            return;
        }
        let previous = std::mem::replace(slot(&mut self.shared.status.lock()), error.map(ToString::to_string));
        match (previous, error) {
            (None, Some(error)) => tracing::warn!(%error, "backup failed and will be retried"),
            (Some(_), None) => tracing::info!("backup resumed"),
            (None, None) | (Some(_), Some(_)) => {}
        }
    }

    /// Returns the [`Pace`](super::Pace) of a full backup or a verification. It yields the processor to clients, and cancels the work if
    /// the role ends or disk space is low.
    pub(super) fn pacer<'a>(&'a self, progress: &'a Progress) -> impl FnMut() -> Result<(), BackupError> + 'a {
        let mut worked_until = thread_time();
        let (mut sampled_at, mut revision, mut is_busy) = (Instant::now(), self.node.reader.revision(), false);
        move || {
            let worked = thread_time().saturating_sub(worked_until);
            if worked < WORK_SLICE {
                return Ok(());
            }
            self.ensure_uploader(progress)?;
            self.ensure_disk_space()?;
            if sampled_at.elapsed() >= POLL {
                let (previous, seconds) = (revision, sampled_at.elapsed().as_secs_f64());
                (sampled_at, revision) = (Instant::now(), self.node.reader.revision());
                is_busy = revision.saturating_sub(previous) as f64 > BUSY_RATE * seconds;
            }
            if is_busy {
                sleep((worked * PAUSE_FACTOR).min(MAX_PAUSE));
            }
            worked_until = thread_time();
            Ok(())
        }
    }

    /// Fails before temporary files would make the member reject writes.
    pub(super) fn ensure_disk_space(&self) -> Result<(), BackupError> {
        let space = disk::space(&self.scratch)?;
        let needed = space.min_free(self.min_free_disk) + SPARE_BYTES.min(space.total / 16);
        if space.free >= needed {
            return Ok(());
        }
        let (path, free) = (self.scratch.display(), space.free);
        Err(BackupError::Local(format!(
            "a full backup or verification was aborted, because {path} has {free} free bytes and needs a reserve of {needed}: free disk space"
        )))
    }
}

/// Returns the processor time of the current thread.
fn thread_time() -> Duration {
    Duration::try_from(rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime)).unwrap_or_default()
}

#[expect(clippy::disallowed_methods, reason = "the backup threads run no asynchronous tasks")]
pub(super) fn sleep(duration: Duration) {
    std::thread::sleep(duration);
}

/// Sleeps for `duration`, or until `is_over` returns true.
pub(super) fn sleep_unless(duration: Duration, is_over: impl Fn() -> bool) {
    let begun = Instant::now();
    while begun.elapsed() < duration && !is_over() {
        sleep(POLL);
    }
}

/// Doubles the delay after each consecutive failure.
pub(super) struct Backoff {
    next: Duration,
    max: Duration,
}

impl Backoff {
    const FIRST: Duration = Duration::from_millis(250);

    pub(super) fn up_to(max: Duration) -> Backoff {
        Backoff { next: Backoff::FIRST, max }
    }

    pub(super) fn delay(&mut self) -> Duration {
        let delay = self.next.min(self.max);
        self.next = delay * 2;
        delay
    }

    pub(super) fn reset(&mut self) {
        self.next = Backoff::FIRST;
    }
}
