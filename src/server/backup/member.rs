//! The context of the backup threads: the running member, its role, and the limits that protect its clients.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use metcd_core::state::SnapshotView;
use metcd_setup::config::BackupConfig;
use metcd_storage::disk;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::catalog::Catalog;
use super::destination::Destination;
use super::location::Location;
use super::names::{FullName, Point};
use super::owner::{self, Claimant, Owner};
use super::request::block_on;
use super::throttle::Lane;
use super::{BackupError, history, retention};
use crate::raft_loop::{BackupShared, BackupStatus, CheckState, Event, NodeShared};

/// Interval at which a waiting thread checks its condition.
pub(super) const POLL: Duration = Duration::from_millis(50);
/// While uploads fail, obsolete objects are deleted at this multiple of `backup.max_lag`.
const PRUNE_FACTOR: u32 = 60;
const BARRIER_TIMEOUT: Duration = Duration::from_secs(5);
/// While clients write, a full backup or a verification pauses for this multiple of its processor time.
const PAUSE_FACTOR: u32 = 15;
/// The factor after [`LONG_WORK`]. With the higher one, a store of 30 GB would not be backed up and verified within an hour.
const LONG_PAUSE_FACTOR: u32 = 2;
const LONG_WORK: Duration = Duration::from_secs(30);
/// A member counts as busy above this number of revisions per second.
const BUSY_RATE: f64 = 200.0;
/// Work between two pauses.
const WORK_SLICE: Duration = Duration::from_millis(2);
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// Free space that temporary files leave in addition to `limits.min_free_disk`. It covers the writes between two checks.
const SPARE_BYTES: u64 = 64 << 20;

/// The values that the backup threads of a member share.
pub(super) struct BackupContext {
    pub(super) node: Arc<NodeShared>,
    pub(super) shared: Arc<BackupShared>,
    /// The destination of `backup.url`.
    pub(super) top: Arc<Destination>,
    /// The location of the backup of this member. It changes only to a location that the uploader has accepted, so an operation that is in
    /// flight never continues on the objects of another cluster.
    pub(super) location: Mutex<Location>,
    pub(super) config: BackupConfig,
    /// The directory for temporary files, inside the data directory.
    pub(super) scratch: PathBuf,
    /// `limits.min_free_disk`.
    pub(super) min_free_disk: Option<u64>,
    /// Identifies this process in the owner record.
    pub(super) process: u64,
    /// The time at which a failed upload last caused a deletion of obsolete objects.
    pub(super) pruned_at: Mutex<Option<Instant>>,
    /// The full backup that this member is uploading.
    pub(super) in_flight: Mutex<Option<FullName>>,
    /// The generation of an owner record that this member has written and could not read.
    pub(super) unconfirmed: Mutex<Option<u64>>,
    /// A graceful shutdown has started. The uploader keeps its role until it has uploaded the last changes.
    pub(super) is_stopping: AtomicBool,
    /// The member applies no further entries.
    pub(super) is_stopped: AtomicBool,
}

/// The reason why a member uploads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// It is the leader of this term.
    Leader(u64),
    /// The cluster has no leader, or the leader cannot upload.
    Substitute,
}

/// The state of the destination, after it was compared with this member.
pub(super) struct Survey {
    pub(super) owner: Owner,
    pub(super) catalog: Catalog,
    /// The last restorable moment, if this member can continue from it.
    pub(super) end: Option<Point>,
}

/// The progress of the uploader while it has one role.
pub(super) struct Progress {
    pub(super) role: Role,
    pub(super) cursor: Mutex<Cursor>,
    /// The role has ended, or the destination must be compared with this member again.
    pub(super) is_revoked: AtomicBool,
}

/// The position of the uploader in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Cursor {
    /// The next upload starts after this index.
    pub(super) index: u64,
    /// The revision at `index`, if it is known to be in the backup.
    pub(super) revision: Option<u64>,
    /// A full backup and the uploaded changes reach `index` without a gap.
    pub(super) is_restorable: bool,
    /// Number of times that the uploader has skipped entries.
    pub(super) skips: u64,
}

impl BackupContext {
    pub(super) fn destination(&self) -> Arc<Destination> {
        self.location.lock().destination.clone()
    }

    /// Selects the location for the uploads of this member.
    pub(super) fn move_to(&self, location: Location) {
        let mut current = self.location.lock();
        if current.directory != location.directory {
            let url = location.destination.url();
            tracing::info!(%url, "backup.url has been used by another cluster or history, this cluster writes to its own directory");
            self.set_location(&mut current, location);
        }
    }

    /// Selects the location of a peer that uploads. Fails if this member has become an uploader in the meantime, and chooses its own.
    pub(super) fn follow(&self, location: Location) -> Result<(), BackupError> {
        let mut current = self.location.lock();
        if current.directory != location.directory && (self.shared.status.lock().is_uploader || self.is_stopping()) {
            return Err(BackupError::Cancelled);
        }
        self.set_location(&mut current, location);
        Ok(())
    }

    /// A later history is an error until the operator confirms it, because it can be the only sign of lost writes or of a clone.
    fn set_location(&self, current: &mut Location, location: Location) {
        let error = location.directory.and_then(|directory| directory.history).map(|_| {
            let url = location.destination.url();
            format!("this cluster was rolled back or cloned, so its backup continues in {url}: set backup.url to that URL on all members")
        });
        self.update(|status| status.history_error = error);
        *current = location;
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut BackupStatus)) {
        change(&mut self.shared.status.lock());
    }

    /// Publishes the index and the revision up to which the backup can be restored.
    pub(super) fn set_restorable(&self, end: Option<(u64, u64)>) {
        self.shared.backlog.set_restorable(end.map_or(0, |(index, _)| index));
        self.update(|status| status.revision = end.map(|(_, revision)| revision));
    }

    /// Clears the status of a destination that does not contain the backup of this cluster.
    pub(super) fn forget_backup(&self) {
        *self.shared.owner.lock() = None;
        self.set_restorable(None);
        self.update(|status| status.verified = None);
    }

    /// Returns `None` if another member is responsible for the backup, or if the state of this member is not usable.
    pub(super) fn role(&self) -> Option<Role> {
        let (term, leader) = *self.node.leaderships().borrow();
        let check = self.node.cluster_check.report().state;
        if check == CheckState::Blocked || self.node.serving().is_err() {
            return None;
        }
        if leader == self.node.id {
            // A cluster that was created by mistake must not claim the destination.
            if check != CheckState::Serving {
                return None;
            }
            return Some(Role::Leader(term));
        }
        // Without a leader, each survivor can have other committed entries.
        if leader == 0 {
            return Some(Role::Substitute);
        }
        if self.can_upload(leader) || self.has_senior_uploader() {
            return None;
        }
        Some(Role::Substitute)
    }

    /// A data member that has not responded is assumed to upload.
    fn can_upload(&self, id: u64) -> bool {
        match self.shared.peers.lock().get(&id) {
            Some(peer) => peer.can_upload(),
            None => self.node.reader.member(id).is_none_or(|member| !member.witness),
        }
    }

    /// Returns whether a peer with a lower ID uploads.
    pub(super) fn has_senior_uploader(&self) -> bool {
        self.shared.uploading_peer().is_some_and(|(id, _)| id < self.node.id)
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Acquire)
    }

    /// Fails if full backups and verifications of this role must stop.
    pub(super) fn ensure_uploader(&self, progress: &Progress) -> Result<(), BackupError> {
        let is_junior = progress.role == Role::Substitute && self.has_senior_uploader();
        let is_uploader = self.role() == Some(progress.role) && !is_junior && !progress.is_revoked.load(Ordering::Acquire);
        if !is_uploader || self.is_stopping() {
            return Err(BackupError::Cancelled);
        }
        Ok(())
    }

    /// Waits until this member has applied all committed entries.
    pub(super) fn catch_up(&self) -> Result<(), BackupError> {
        if self.is_stopping() || self.node.leader().is_none() {
            return Err(BackupError::Cancelled);
        }
        let barrier = block_on(async { self.node.read_barrier(tokio::time::Instant::now() + BARRIER_TIMEOUT).await })?;
        barrier.map_err(|_| BackupError::Cancelled)
    }

    fn claimant(&self, role: Role) -> Claimant {
        let mut claimant = Claimant::of(&self.node.reader);
        claimant.record.process = self.process;
        if let Role::Leader(term) = role {
            claimant.record.term = term;
        }
        claimant
    }

    /// A deposed leader can find the record of its successor, and a lagging member may not know the members in a record.
    fn confirm<T>(&self, role: Role, attempt: impl Fn() -> Result<T, BackupError>) -> Result<T, BackupError> {
        match attempt() {
            Err(error) if error.is_foreign() && role == Role::Substitute => self.catch_up().and_then(|()| attempt()),
            Err(foreign) if foreign.is_foreign() => {
                self.catch_up()?;
                Err(if self.role() == Some(role) {
                    foreign
                } else {
                    BackupError::Cancelled
                })
            }
            result => result,
        }
    }

    /// Lists the destination, and fails unless it is empty or contains the history of this member. Objects with changes up to the index
    /// `after` were compared before.
    pub(super) fn survey(&self, role: Role, after: u64) -> Result<Survey, BackupError> {
        self.survey_of(&self.destination(), role, after)
    }

    /// Like [`survey`](Self::survey), for any destination.
    pub(super) fn survey_of(&self, destination: &Destination, role: Role, after: u64) -> Result<Survey, BackupError> {
        let owner = self.confirm(role, || owner::check(destination, &self.claimant(role)))?;
        let mut catalog = Catalog::load_recent(destination, owner.cluster_id())?;
        let end = history::check(self, destination, &mut catalog, after, owner.cluster_id().is_some())?;
        Ok(Survey { owner, catalog, end })
    }

    /// Claims a surveyed destination. See [`owner::claim`].
    pub(super) fn claim(&self, role: Role, owner: &Owner, is_renewal: bool) -> Result<(), BackupError> {
        // Credentials that cannot read must not create one record per attempt.
        if let Some(error) = &owner.unreadable
            && *self.unconfirmed.lock() == Some(owner.highest)
        {
            return Err(BackupError::Unavailable(error.to_string()));
        }
        let claimed = self.confirm(role, || owner::claim(&self.destination(), &self.claimant(role), owner, is_renewal));
        if matches!(claimed, Err(BackupError::Unreadable { .. })) {
            *self.unconfirmed.lock() = Some(owner.highest + 1);
        }
        *self.shared.owner.lock() = Some(claimed?);
        Ok(())
    }

    /// Tests the permission to write, without creating an object.
    pub(super) fn test_write(&self) -> Result<(), BackupError> {
        let owner = (*self.shared.owner.lock()).ok_or(BackupError::Cancelled)?;
        owner::test_write(&self.destination(), owner.generation)
    }

    /// Deletes obsolete objects. A failure is reported separately, because the backup stays complete.
    pub(super) fn prune(&self) {
        let is_in_flight = |full: &FullName| *self.in_flight.lock() == Some(*full) || self.shared.uploading_peer().is_some();
        let result = retention::prune(
            &self.destination(),
            self.node.reader.cluster_id(),
            (&self.config).into(),
            is_in_flight,
        );
        let error = result.as_ref().err().map(|error| format!("obsolete objects remain: {error}"));
        match &error {
            None => tracing::debug!(objects = result.ok(), "obsolete backup objects deleted"),
            Some(error) => tracing::warn!(error, "backup retention failed and will be retried after the next full backup"),
        }
        self.update(|status| status.retention_error = error);
    }

    /// Frees space after a failed write, because a full destination cannot store the verification that normally precedes a deletion.
    pub(super) fn prune_after_failure(&self) {
        let is_due = self
            .pruned_at
            .lock()
            .is_none_or(|at| at.elapsed() >= PRUNE_FACTOR * self.config.max_lag);
        let is_owner =
            || owner::check(&self.destination(), &Claimant::of(&self.node.reader)).is_ok_and(|owner| owner.cluster_id().is_some());
        if is_due && !self.is_stopping() && self.shared.uploading_peer().is_none() && is_owner() {
            *self.pruned_at.lock() = Some(Instant::now());
            self.prune();
        }
    }

    pub(super) fn snapshot_view(&self) -> Result<SnapshotView, BackupError> {
        let (reply, view) = oneshot::channel();
        self.node.send(Event::Backup(reply));
        view.blocking_recv().map_err(|_| BackupError::Cancelled)
    }

    pub(super) fn upload(&self, name: &str, object: &Bytes, lane: Lane) -> Result<(), BackupError> {
        self.destination().upload(name, object, lane)?;
        self.update(|status| status.uploaded_bytes += object.len() as u64);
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
        let (begun, mut worked_until) = (Instant::now(), thread_time());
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
                let factor = if begun.elapsed() < LONG_WORK {
                    PAUSE_FACTOR
                } else {
                    LONG_PAUSE_FACTOR
                };
                sleep((worked * factor).min(MAX_PAUSE));
            }
            worked_until = thread_time();
            Ok(())
        }
    }

    /// Fails before temporary files would make the member reject writes.
    pub(super) fn ensure_disk_space(&self) -> Result<(), BackupError> {
        let space = disk::space(&self.scratch)?;
        let needed = space.min_free(self.min_free_disk) + SPARE_BYTES.min(space.total / 4);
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
