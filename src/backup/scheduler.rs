//! Decides on full backups, verifications and deletions while this member is the leader.
//!
//! Each decision starts from a new listing. A gap, a lost object and the unfinished work of a previous leader therefore need no separate
//! handling.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::BackupError;
use super::catalog::Catalog;
use super::full::Spooled;
use super::member::{Backoff, Cursor, Member, Progress, sleep_unless};
use super::names::{FullName, Point};
use super::verify;
use crate::runtime::now_ms;

/// Objects with changes in a scheduled verification. The limit bounds its duration on a busy cluster.
const VERIFIED_OBJECTS: usize = 8;
/// The longest delay after a failed attempt.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(600);

/// Returns the interval at which every member lists the destination.
pub(super) fn survey_interval(member: &Member) -> Duration {
    (6 * member.config.max_lag).min(Duration::from_secs(60))
}

/// The next action.
enum Step {
    /// A full backup, for this reason.
    Full(&'static str),
    Verify,
    Wait(Duration),
}

/// Runs until the role ends.
pub(super) fn run(member: &Member, progress: &Progress) {
    let mut scheduler = Scheduler {
        member,
        progress,
        listing: Backoff::up_to(member.config.max_lag / 2),
        work: Backoff::up_to(MAX_RETRY_DELAY.min(member.config.full_interval)),
        work_error: None,
    };
    while member.ensure_uploader(progress).is_ok() {
        let skips = progress.cursor.lock().skips;
        let delay = scheduler.advance();
        // A gap ends the wait, unless the wait follows a failure that a new attempt would repeat.
        let has_new_gap = || scheduler.work_error.is_none() && progress.cursor.lock().skips != skips;
        sleep_unless(delay, || has_new_gap() || member.ensure_uploader(progress).is_err());
    }
}

struct Scheduler<'a> {
    member: &'a Member,
    progress: &'a Progress,
    listing: Backoff,
    work: Backoff,
    /// The error of the last full backup, verification or deletion. A successful listing does not clear it.
    work_error: Option<BackupError>,
}

impl Scheduler<'_> {
    /// Executes one step, and returns the delay before the next one.
    fn advance(&mut self) -> Duration {
        let (catalog, step) = match self.survey() {
            Ok(surveyed) => surveyed,
            Err(error) => {
                self.report(Some(&error));
                self.progress
                    .is_revoked
                    .fetch_or(matches!(error, BackupError::Foreign(_)), Ordering::AcqRel);
                return self.listing.delay();
            }
        };
        self.listing.reset();
        self.report(self.work_error.as_ref());
        let result = match step {
            Step::Wait(remaining) => return remaining.min(survey_interval(self.member)),
            Step::Full(reason) => self.write_full(&catalog, reason),
            Step::Verify => self.verify_and_prune(&catalog),
        };
        self.work_error = result.err();
        self.report(self.work_error.as_ref());
        match self.work_error {
            None => Duration::ZERO,
            Some(_) => self.work.delay(),
        }
    }

    fn report(&self, error: Option<&BackupError>) {
        self.member.report(|status| &mut status.maintenance_error, error);
    }

    fn survey(&self) -> Result<(Catalog, Step), BackupError> {
        let member = self.member;
        // All changes up to this position were stored before the listing.
        let uploaded = *self.progress.cursor.lock();
        member.claim(self.progress.term, false)?;
        let catalog = Catalog::load_recent(&member.destination)?;
        publish_verification(member, &catalog);
        let end = catalog.current_full().map(|full| catalog.end_of(&full));
        let is_restorable = self.compare(uploaded, end);
        let step = match catalog.fulls.last() {
            None => Step::Full("the destination has no intact full backup"),
            Some(_) if !is_restorable => Step::Full("the backup has a gap"),
            Some(newest) if newest.sequence < catalog.last_sequence => Step::Full("the newest full backup is incomplete"),
            Some(newest) => self.next_step(&catalog, newest),
        };
        Ok((catalog, step))
    }

    /// Updates the cursor with the end of the listed backup. Returns whether the backup contains all uploaded changes.
    fn compare(&self, uploaded: Cursor, end: Option<Point>) -> bool {
        let mut cursor = self.progress.cursor.lock();
        let is_restorable = end.is_some_and(|end| end.index >= uploaded.index) && cursor.skips == uploaded.skips;
        if cursor.is_restorable && !is_restorable {
            self.member.update(|status| status.gaps += 1);
            tracing::warn!("backup has a gap because an object is missing or corrupted, a full backup follows");
        }
        cursor.is_restorable = is_restorable;
        let listed = end.map(|end| (end.index, end.revision));
        let own = cursor.revision.filter(|_| is_restorable).map(|revision| (cursor.index, revision));
        let newest = listed.max(own);
        self.member.shared.backlog.set_restorable(newest.map_or(0, |(index, _)| index));
        self.member.update(|status| status.revision = newest.map(|(_, revision)| revision));
        is_restorable
    }

    fn next_step(&self, catalog: &Catalog, newest: &FullName) -> Step {
        // A time in the future counts as an age, so that a corrected clock does not postpone the next backup.
        let age = Duration::from_millis(now_ms().abs_diff(newest.point.time_ms));
        let remaining = self.member.config.full_interval.saturating_sub(age);
        match catalog.check_of(newest) {
            Some(check) if !check.has_passed => Step::Full("the verification failed"),
            // A verification that cannot run must not prevent full backups.
            None if !remaining.is_zero() || self.work_error.is_none() => Step::Verify,
            Some(_) | None if remaining.is_zero() => Step::Full("backup.full_interval has passed"),
            Some(_) | None => Step::Wait(remaining),
        }
    }

    fn write_full(&self, catalog: &Catalog, reason: &str) -> Result<(), BackupError> {
        let (member, begun) = (self.member, Instant::now());
        let destination = &member.destination;
        member.ensure_disk_space()?;
        member.claim(self.progress.term, true)?;
        let sequence = catalog.last_sequence + 1;
        let spooled = Spooled::write(
            member.snapshot_view()?,
            sequence,
            destination,
            &member.scratch,
            &mut member.pacer(self.progress),
        )?;
        let (revision, bytes) = (spooled.name.point.revision, spooled.bytes());
        spooled.upload(destination, &mut |name, object| self.upload_patiently(name, &object))?;
        tracing::info!(revision, bytes, seconds = begun.elapsed().as_secs(), reason, "full backup written");
        Ok(())
    }

    /// Retries one part until it is stored or the role ends, so that an outage does not restart the whole upload.
    fn upload_patiently(&self, name: &str, object: &bytes::Bytes) -> Result<(), BackupError> {
        let mut backoff = Backoff::up_to(self.member.config.max_lag / 2);
        loop {
            self.member.ensure_uploader(self.progress)?;
            let result = self.member.upload(name, object.clone());
            self.report(result.as_ref().err());
            if result.is_ok() {
                return Ok(());
            }
            self.member.prune_after_failure();
            // The temporary file occupies the disk in the meantime.
            self.member.ensure_disk_space()?;
            sleep_unless(backoff.delay(), || self.member.ensure_uploader(self.progress).is_err());
        }
    }

    fn verify_and_prune(&mut self, catalog: &Catalog) -> Result<(), BackupError> {
        let (member, begun) = (self.member, Instant::now());
        member.ensure_disk_space()?;
        let scratch = member.scratch.join("verify");
        // The hash of a recent revision is cheap, so it is read before the restore. If the revision is compacted, only the hash that the
        // cluster recorded at the upload is available.
        let end = catalog.fulls.last().map(|full| {
            let changes = catalog.chain(full.point.index).take(VERIFIED_OBJECTS);
            changes.last().map_or(full.point, |changes| changes.end)
        });
        let live = end.and_then(|end| member.node.reader.hash(Some(end.revision)).ok());
        let mut verification = verify(
            &member.destination,
            catalog,
            VERIFIED_OBJECTS,
            &scratch,
            &mut member.pacer(self.progress),
        )?;
        if let Some((_, live)) = live {
            verification.compare_with_cluster(live);
        }
        verification.record(&member.destination)?;
        let (point, _) = verification.result.inspect_err(|error| {
            tracing::error!(%error, "backup verification failed, a new full backup follows");
            member.update(|status| status.verification_error = Some(error.to_string()));
        })?;
        tracing::info!(revision = point.revision, seconds = begun.elapsed().as_secs(), "backup verified");
        self.work.reset();
        member.ensure_uploader(self.progress)?;
        match member.prune() {
            Ok(objects) => tracing::debug!(objects, "obsolete backup objects deleted"),
            Err(error) => tracing::warn!(%error, "obsolete backup objects remain until the next full backup"),
        }
        Ok(())
    }
}

/// Copies the verification results of a listing to the status.
pub(super) fn publish_verification(member: &Member, catalog: &Catalog) {
    let failed = catalog.checks.last().filter(|check| !check.has_passed);
    let reason = failed.map(|check| match member.destination.read(&check.name()) {
        Ok(reason) => String::from_utf8_lossy(&reason).into_owned(),
        Err(_) => format!("the verification of {} failed", check.full.manifest()),
    });
    member.update(|status| {
        status.verified = catalog.last_verified().map(|check| (check.revision, check.time_ms));
        status.verification_error = reason;
    });
}
