//! The backup threads of a member. The leader uploads. The other members read the destination, which also tests their credentials.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::catalog::Catalog;
use super::destination::Destination;
use super::member::{Backoff, Member, Progress, sleep_unless};
use super::owner::{self, Claimant};
use super::rebuild::scratch_directory;
use super::{BackupError, scheduler, uploader};
use crate::config::Config;
use crate::runtime::{BackupShared, NodeShared};

/// Time for the last upload of a graceful shutdown.
const LAST_UPLOAD: Duration = Duration::from_secs(3);

/// The running backup of one member.
pub struct Service {
    member: Arc<Member>,
    /// Closed when the uploader has exited.
    finished: oneshot::Receiver<()>,
}

impl Service {
    /// Starts the backup. It must precede the apply thread, so that the backlog receives the replayed entries.
    ///
    /// # Errors
    /// The directory for temporary files or a thread cannot be created.
    pub fn start(destination: Destination, config: &Config, data_dir: &Path, node: Arc<NodeShared>) -> std::io::Result<Service> {
        let scratch = scratch_directory(data_dir)?;
        let shared = node
            .backup
            .get_or_init(|| Arc::new(BackupShared::new(config.backup.buffer_bytes)))
            .clone();
        let member = Arc::new(Member {
            node,
            shared,
            destination,
            config: config.backup.clone(),
            scratch,
            min_free_disk: config.limits.min_free_disk,
            process: rand::random(),
            pruned_at: Mutex::default(),
            is_stopping: AtomicBool::new(false),
            is_stopped: AtomicBool::new(false),
        });
        let (finishing, finished) = oneshot::channel();
        // The scheduler has a thread of its own, so that a full backup or a slow listing never delays the changes.
        let current: Arc<Mutex<Option<Arc<Progress>>>> = Arc::default();
        let (uploading, scheduling) = ((member.clone(), current.clone()), (member.clone(), current));
        std::thread::Builder::new().name("backup-changes".into()).spawn(move || {
            upload(&uploading.0, &uploading.1);
            drop(finishing);
        })?;
        std::thread::Builder::new()
            .name("backup-full".into())
            .spawn(move || schedule(&scheduling.0, &scheduling.1))?;
        Ok(Service { member, finished })
    }

    /// Must precede the graceful shutdown of the member, which transfers the leadership.
    pub fn begin_shutdown(&self) {
        self.member.is_stopping.store(true, Ordering::Release);
    }

    /// Uploads the remaining changes after the member has stopped.
    pub async fn finish(self, deadline: tokio::time::Instant) {
        self.member.is_stopped.store(true, Ordering::Release);
        if tokio::time::timeout_at(deadline.min(tokio::time::Instant::now() + LAST_UPLOAD), self.finished)
            .await
            .is_err()
        {
            tracing::warn!("backup of the last changes timed out, the next leader uploads them");
        }
    }
}

/// The thread for the changes. `current` has the progress while this member is attached to the destination.
fn upload(member: &Member, current: &Mutex<Option<Arc<Progress>>>) {
    let mut backoff = Backoff::up_to(member.config.max_lag / 2);
    while !member.is_stopping() {
        let leading = member.leading_term();
        member.update(|status| status.is_uploader = leading.is_some());
        let has_changed = || member.is_stopping() || member.leading_term() != leading;
        let Some(term) = leading else {
            member.update(|status| status.upload_error = None);
            backoff.reset();
            sleep_unless(Duration::MAX, has_changed);
            continue;
        };
        let attached = uploader::attach(member, term);
        member.report(|status| &mut status.upload_error, attached.as_ref().err());
        let Ok(cursor) = attached else {
            sleep_unless(backoff.delay(), has_changed);
            continue;
        };
        tracing::info!(url = %member.destination.url(), after_index = cursor.index, "uploading the backup");
        let progress = Arc::new(Progress {
            term,
            cursor: Mutex::new(cursor),
            is_revoked: AtomicBool::new(false),
        });
        *current.lock() = Some(progress.clone());
        uploader::run(member, &progress);
        progress.is_revoked.store(true, Ordering::Release);
        *current.lock() = None;
    }
}

/// The thread for full backups on the leader, and for listings on the other members.
fn schedule(member: &Member, current: &Mutex<Option<Arc<Progress>>>) {
    let active = || current.lock().clone().filter(|progress| member.ensure_uploader(progress).is_ok());
    while !member.is_stopping() {
        if let Some(progress) = active() {
            scheduler::run(member, &progress);
            continue;
        }
        let result = observe(member);
        member.report(|status| &mut status.maintenance_error, result.as_ref().err());
        let delay = match result {
            Err(BackupError::Cancelled) => Duration::from_secs(1),
            Ok(()) | Err(_) => scheduler::survey_interval(member),
        };
        sleep_unless(delay, || member.is_stopping() || active().is_some());
    }
}

/// Reads the status from the destination without writing to it.
fn observe(member: &Member) -> Result<(), BackupError> {
    // A lagging member may not know the members in the owner record.
    member.catch_up()?;
    let claimant = Claimant::of(&member.node.reader);
    if member.leading_term().is_some() || !claimant.record.incarnations.contains_key(&member.node.id) {
        return Err(BackupError::Cancelled);
    }
    owner::check(&member.destination, &claimant)?;
    let catalog = Catalog::load_recent(&member.destination)?;
    scheduler::publish_verification(member, &catalog);
    let end = catalog.current_full().map(|full| catalog.end_of(&full));
    if member.leading_term().is_none() {
        member.shared.backlog.set_restorable(end.map_or(0, |end| end.index));
        member.update(|status| status.revision = end.map(|end| end.revision));
    }
    Ok(())
}
