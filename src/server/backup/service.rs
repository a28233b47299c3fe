//! The backup threads of a member. The leader uploads. If it cannot, or if the cluster has no leader, another member substitutes for it. At a
//! graceful shutdown, every member uploads the changes that the backup lacks.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metcd_setup::config::Config;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::destination::Destination;
use super::location::Location;
use super::member::{Backoff, BackupContext, Cursor, Progress, Role, sleep, sleep_unless};
use super::rebuild::scratch_directory;
use super::standby::Standby;
use super::{BackupError, scheduler, uploader};
use crate::raft_loop::{BackupShared, CheckState, NodeShared};

/// Time for the last upload of a graceful shutdown while a peer continues the backup.
const LAST_UPLOAD: Duration = Duration::from_secs(3);

/// The progress, while this member is attached to the destination.
type Current = Mutex<Option<Arc<Progress>>>;

/// The running backup of one member.
pub(crate) struct Service {
    member: Arc<BackupContext>,
    /// Closed when the uploader has exited.
    finished: oneshot::Receiver<()>,
}

impl Service {
    /// Starts the backup. It must precede the apply thread, so that the backlog receives the replayed entries.
    ///
    /// # Errors
    /// The directory for temporary files or a thread cannot be created.
    pub(crate) fn start(destination: Destination, config: &Config, data_dir: &Path, node: Arc<NodeShared>) -> std::io::Result<Service> {
        let scratch = scratch_directory(data_dir)?;
        let shared = node
            .backup
            .get_or_init(|| Arc::new(BackupShared::new(config.backup.buffer_bytes)))
            .clone();
        let destination = Arc::new(destination);
        let member = Arc::new(BackupContext {
            node,
            shared,
            top: destination.clone(),
            location: Mutex::new(Location {
                directory: None,
                destination,
            }),
            config: config.backup.clone(),
            scratch,
            min_free_disk: config.limits.min_free_disk,
            process: rand::random(),
            pruned_at: Mutex::default(),
            in_flight: Mutex::default(),
            unconfirmed: Mutex::default(),
            is_stopping: AtomicBool::new(false),
            is_stopped: AtomicBool::new(false),
        });
        let (finishing, finished) = oneshot::channel();
        // The scheduler has a thread of its own, so that a full backup or a slow listing never delays the changes.
        let current: Arc<Current> = Arc::default();
        let (uploading, scheduling) = ((member.clone(), current.clone()), (member.clone(), current));
        std::thread::Builder::new().name("backup-changes".into()).spawn(move || {
            upload(&uploading.0, &uploading.1);
            upload_rest(&uploading.0, &uploading.1);
            drop(finishing);
        })?;
        std::thread::Builder::new()
            .name("backup-full".into())
            .spawn(move || schedule(&scheduling.0, &scheduling.1))?;
        Ok(Service { member, finished })
    }

    /// Must precede the graceful shutdown of the member, which transfers the leadership.
    pub(crate) fn begin_shutdown(&self) {
        self.member.is_stopping.store(true, Ordering::Release);
    }

    /// Uploads the remaining changes after the member has stopped.
    pub(crate) async fn finish(self, deadline: tokio::time::Instant) {
        let shared = &self.member.shared;
        self.member.is_stopped.store(true, Ordering::Release);
        let deadline = match shared.uploading_peer() {
            Some(_) => deadline.min(tokio::time::Instant::now() + LAST_UPLOAD),
            None => deadline,
        };
        let is_in_time = tokio::time::timeout_at(deadline, self.finished).await.is_ok();
        let (status, revision) = (shared.report(), self.member.node.reader.revision());
        if status.revision.is_none_or(|stored| stored < revision) {
            let result = if is_in_time { "failed" } else { "timed out" };
            tracing::warn!(
                revision,
                backup_revision = status.revision,
                error = status.error(),
                "backup of the last changes {result}: unless another member uploads them, start the cluster again before a restore"
            );
        }
    }
}

/// The thread for the changes, until the shutdown.
fn upload(member: &BackupContext, current: &Current) {
    let mut backoff = Backoff::up_to(member.config.max_lag / 2);
    // A substitute starts only if changes are waiting, so that an election causes no requests.
    let wanted = || {
        let is_needed = |role: &Role| *role != Role::Substitute || uploader::is_due(member, member.shared.backlog.restorable());
        member.role().filter(is_needed)
    };
    while !member.is_stopping() {
        let role = wanted();
        member.update(|status| status.is_uploader = role.is_some());
        let has_changed = || member.is_stopping() || wanted() != role;
        let Some(role) = role else {
            member.update(|status| (status.upload_error, status.retention_error) = (None, None));
            backoff.reset();
            sleep_unless(Duration::MAX, has_changed);
            continue;
        };
        let attached = uploader::attach(member, role);
        member.report(|status| &mut status.upload_error, attached.as_ref().err());
        match attached {
            Ok(cursor) => {
                tracing::info!(url = %member.destination().url(), ?role, after_index = cursor.index, "uploading the backup");
                run(member, role, cursor, current);
                sleep_unless(backoff.delay(), has_changed);
            }
            // These errors need an operator or a leader.
            Err(BackupError::Foreign(_) | BackupError::Diverged(_) | BackupError::WrongKey { .. }) => {
                member.forget_backup();
                sleep_unless(scheduler::check_interval(member), has_changed);
            }
            Err(_) => sleep_unless(backoff.delay(), has_changed),
        }
    }
}

fn run(member: &BackupContext, role: Role, cursor: Cursor, current: &Current) {
    let progress = Arc::new(Progress {
        role,
        cursor: Mutex::new(cursor),
        is_revoked: AtomicBool::new(false),
    });
    *current.lock() = Some(progress.clone());
    uploader::run(member, &progress);
    progress.is_revoked.store(true, Ordering::Release);
    *current.lock() = None;
}

/// Uploads the changes that the backup lacks after this member has stopped, in any role.
fn upload_rest(member: &BackupContext, current: &Current) {
    sleep_unless(Duration::MAX, || member.is_stopped.load(Ordering::Acquire));
    let (node, backlog) = (&member.node, &member.shared.backlog);
    let is_sound = node.cluster_check.report().state != CheckState::Blocked && node.reader.divergence(node.id).is_none();
    let mut backoff = Backoff::up_to(Duration::from_secs(1));
    while is_sound && uploader::is_due(member, backlog.restorable()) {
        let attached = uploader::attach(member, Role::Substitute);
        member.report(|status| &mut status.upload_error, attached.as_ref().err());
        match attached {
            Ok(cursor) => return run(member, Role::Substitute, cursor, current),
            Err(BackupError::Unavailable(_)) => sleep(backoff.delay()),
            Err(_) => return,
        }
    }
}

/// The thread for full backups on the uploader, and for the checks of the other members.
fn schedule(member: &BackupContext, current: &Current) {
    let active = || current.lock().clone().filter(|progress| member.ensure_uploader(progress).is_ok());
    let mut standby = Standby::new(member);
    while !member.is_stopping() {
        match active() {
            Some(progress) => scheduler::run(member, &progress),
            None => sleep_unless(standby.advance(), || {
                member.is_stopping() || active().is_some() || standby.has_new_owner()
            }),
        }
    }
}
