//! Decides on full backups, verifications and deletions while this member is the uploader.
//!
//! Each decision starts from a new listing. A gap, a lost object and the unfinished work of a previous uploader therefore need no separate
//! handling. Listings are billed like uploads, so an idle member only probes for a reason to list again.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::BackupError;
use super::catalog::Catalog;
use super::full::Spooled;
use super::member::{Backoff, BackupContext, Cursor, Progress, Role, Survey, sleep_unless};
use super::names::{self, FullName, Object, Point, owner_name};
use super::throttle::Lane;
use super::verify;
use crate::raft_loop::now_ms;

/// Objects with changes in a scheduled verification. The limit bounds its duration on a busy cluster.
const VERIFIED_OBJECTS: usize = 8;
/// The longest wait of a verification for the first object with changes.
const MAX_VERIFY_DELAY: Duration = Duration::from_secs(10);
/// The longest delay after a failed attempt.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(600);
/// An idle uploader lists the whole destination after this number of check intervals.
pub(super) const SURVEY_INTERVALS: u32 = 60;
/// Objects that an idle uploader probes per check.
const PROBED_OBJECTS: usize = 4;
/// The largest difference between two clocks that counts as a skew, and not as a jump.
const MAX_SKEW_MS: u64 = 60_000;

/// Returns the interval at which every member checks the destination.
pub(super) fn check_interval(member: &BackupContext) -> Duration {
    (6 * member.config.max_lag).min(Duration::from_secs(60))
}

/// The next action.
enum Step {
    /// A full backup, for this reason.
    Full(&'static str),
    /// A full backup that replaces an unusable one, for this reason.
    Repair(&'static str),
    Verify,
    Wait(Duration),
}

/// Runs until the role ends.
pub(super) fn run(member: &BackupContext, progress: &Progress) {
    let mut scheduler = Scheduler {
        member,
        progress,
        listing: Backoff::up_to(member.config.max_lag / 2),
        work: Backoff::up_to(MAX_RETRY_DELAY.min(member.config.full_interval)),
        work_error: None,
        has_written: false,
        compared: progress.cursor.lock().index,
        idle: None,
    };
    if progress.role == Role::Substitute {
        // Most substitutions end with the next election.
        sleep_unless(check_interval(member), || member.ensure_uploader(progress).is_err());
    }
    while member.ensure_uploader(progress).is_ok() {
        let skips = progress.cursor.lock().skips;
        let delay = scheduler.advance();
        // A gap ends the wait, unless the wait follows a failure that a new attempt would repeat.
        let has_new_gap = || scheduler.work_error.is_none() && progress.cursor.lock().skips != skips;
        sleep_unless(delay, || has_new_gap() || member.ensure_uploader(progress).is_err());
    }
}

struct Scheduler<'a> {
    member: &'a BackupContext,
    progress: &'a Progress,
    listing: Backoff,
    work: Backoff,
    /// The error of the last full backup, verification or deletion. A successful listing does not clear it.
    work_error: Option<BackupError>,
    /// The last step was a full backup.
    has_written: bool,
    /// The objects with changes up to this index belong to the history of this member.
    compared: u64,
    idle: Option<Idle>,
}

/// The result of the last listing, if no work was due.
struct Idle {
    catalog: Catalog,
    cursor: Cursor,
    incarnations: Vec<u64>,
    /// The objects that a restore of the end needs.
    needed: Vec<String>,
    probes: u32,
}

impl Scheduler<'_> {
    /// Executes one step, and returns the delay before the next one.
    fn advance(&mut self) -> Duration {
        if let Some(remaining) = self.probe() {
            return remaining.min(check_interval(self.member));
        }
        // All changes up to this position were stored before the listing.
        let uploaded = *self.progress.cursor.lock();
        let (survey, step) = match self.survey(uploaded) {
            Ok(surveyed) => surveyed,
            Err(error) => {
                self.report(Some(&error));
                let is_lagging = self.progress.role == Role::Substitute && matches!(error, BackupError::Cancelled);
                let is_revoked = is_lagging || error.is_foreign();
                self.progress.is_revoked.fetch_or(is_revoked, Ordering::AcqRel);
                return self.listing.delay();
            }
        };
        self.listing.reset();
        self.report(self.work_error.as_ref());
        let has_written = std::mem::take(&mut self.has_written);
        let result = match step {
            Step::Wait(remaining) => {
                // After an error, each check lists again.
                if self.work_error.is_none() {
                    self.idle = Some(self.idle_state(survey.catalog, uploaded));
                }
                return remaining.min(check_interval(self.member));
            }
            Step::Repair(reason) if has_written => {
                let problems = survey.catalog.corrupted().join("; ");
                Err(BackupError::Unavailable(format!(
                    "the new full backup is unusable, because {reason}. {problems}"
                )))
            }
            Step::Full(reason) | Step::Repair(reason) => self.write_full(&survey, reason).inspect(|()| self.has_written = true),
            Step::Verify => self.verify_and_prune(&survey.catalog),
        };
        self.work_error = result.err().filter(|error| !matches!(error, BackupError::Cancelled));
        self.report(self.work_error.as_ref());
        match self.work_error {
            None if self.has_written => Duration::ZERO,
            None => self.listing.delay(),
            Some(_) => self.work.delay(),
        }
    }

    fn incarnations(&self) -> Vec<u64> {
        let members = self.member.node.reader.members().into_iter();
        members.map(|member| member.incarnation).collect()
    }

    fn idle_state(&self, catalog: Catalog, cursor: Cursor) -> Idle {
        let mut needed = catalog.current_parts.clone();
        if let Some(full) = catalog.current_full() {
            needed.push(full.manifest());
            needed.extend(catalog.chain(full.point.index).map(|changes| changes.name()));
        }
        Idle {
            catalog,
            cursor,
            incarnations: self.incarnations(),
            needed,
            probes: 0,
        }
    }

    /// Returns the time until the next full backup, or `None` if the destination must be listed.
    fn probe(&mut self) -> Option<Duration> {
        // Each early return discards the idle state.
        let mut idle = self.idle.take()?;
        idle.probes += 1;
        if !self.is_still_idle(&idle) {
            return None;
        }
        let newest = idle.catalog.fulls.last()?;
        // A full backup without a result still needs its verification.
        let check = idle.catalog.check_of(newest)?;
        // Work starts only from a new listing.
        let Step::Wait(remaining) = self.next_step(&idle.catalog, newest) else {
            return None;
        };
        // An error is left to the listing, which reports it.
        if !self.is_destination_unchanged(&idle, check).unwrap_or(false) {
            return None;
        }
        self.idle = Some(idle);
        Some(remaining)
    }

    /// Returns whether this member has no reason of its own to list again.
    fn is_still_idle(&self, idle: &Idle) -> bool {
        // Probes see only a part of the destination.
        if idle.probes >= SURVEY_INTERVALS {
            return false;
        }
        // Only a listing confirms new uploads, and finds the gap that skipped entries have left.
        let cursor = *self.progress.cursor.lock();
        if cursor.revision != idle.cursor.revision || cursor.skips != idle.cursor.skips {
            return false;
        }
        // The owner record names the members.
        idle.incarnations == self.incarnations()
    }

    /// Looks for changes by others. `check` is the last known verification of the newest full backup.
    fn is_destination_unchanged(&self, idle: &Idle, check: names::CheckName) -> Result<bool, BackupError> {
        let destination = self.member.destination();
        let Some(owner) = *self.member.shared.owner.lock() else {
            return Ok(false);
        };
        // The destination was emptied or rolled back.
        if !destination.exists(&owner_name(owner.generation))? {
            return Ok(false);
        }
        // A copy of this cluster has claimed the destination.
        if destination.exists(&owner_name(owner.generation + 1))? {
            return Ok(false);
        }
        // Each object that a restore needs can be lost or archived. Each probe continues with the next ones.
        let next = idle.needed.iter().cycle().skip(idle.probes as usize * PROBED_OBJECTS);
        for name in next.take(PROBED_OBJECTS.min(idle.needed.len())) {
            destination.probe(name)?;
        }
        // `metcd backup verify` writes a later result.
        let listed = destination.list(names::CHECKS, None)?;
        let checks = listed.iter().filter_map(|object| names::CheckName::parse(&object.name));
        Ok(checks.filter(|other| other.full == check.full).max() == Some(check))
    }

    fn report(&self, error: Option<&BackupError>) {
        self.member.report(|status| &mut status.maintenance_error, error);
    }

    fn survey(&mut self, uploaded: Cursor) -> Result<(Survey, Step), BackupError> {
        let (member, role) = (self.member, self.progress.role);
        let mut survey = member.survey(role, self.compared)?;
        self.compared = self.compared.max(uploaded.index);
        member.claim(role, &survey.owner, false)?;
        if member
            .shared
            .owner
            .lock()
            .is_some_and(|claimed| claimed.generation != survey.owner.highest)
        {
            survey = member.survey(role, self.compared)?;
        }
        let catalog = &survey.catalog;
        publish_verification(member, catalog);
        let is_restorable = self.compare(uploaded, survey.end);
        let step = match catalog.fulls.last() {
            None => Step::Repair("the destination has no intact full backup"),
            Some(newest) if newest.sequence < catalog.last_sequence => Step::Repair("the newest full backup is incomplete"),
            Some(_) if !is_restorable => Step::Full("the backup has a gap"),
            Some(newest) => self.next_step(catalog, newest),
        };
        Ok((survey, step))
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
        let mut restorable = end.map(|end| (end.index, end.revision));
        // Uploads since the listing count only if no gap precedes them.
        if is_restorable && let Some(revision) = cursor.revision {
            restorable = restorable.max(Some((cursor.index, revision)));
        }
        self.member.set_restorable(restorable);
        is_restorable
    }

    fn next_step(&self, catalog: &Catalog, newest: &FullName) -> Step {
        // A time in the future counts as an age, so that a corrected clock does not postpone the next backup.
        let age = Duration::from_millis(now_ms().abs_diff(newest.point.time_ms));
        let remaining = self.member.config.full_interval.saturating_sub(age);
        // The verification includes changes if they are about to be uploaded.
        let is_busy = self.member.node.reader.revision() > newest.point.revision && catalog.chain(newest.point.index).next().is_none();
        let delay = self.member.config.max_lag.min(MAX_VERIFY_DELAY).saturating_sub(age);
        match catalog.check_of(newest) {
            None if is_busy && !delay.is_zero() => Step::Wait(delay),
            Some(check) if !check.has_passed => Step::Full("the verification failed"),
            // A verification that cannot run must not prevent full backups.
            None if !remaining.is_zero() || self.work_error.is_none() => Step::Verify,
            Some(_) | None if remaining.is_zero() => Step::Full("backup.full_interval has passed"),
            Some(_) | None => Step::Wait(remaining),
        }
    }

    fn write_full(&self, survey: &Survey, reason: &str) -> Result<(), BackupError> {
        let (member, begun) = (self.member, Instant::now());
        let destination = member.destination();
        member.ensure_disk_space()?;
        member
            .claim(self.progress.role, &survey.owner, true)
            .inspect_err(|_| member.prune_after_failure())?;
        let view = member.snapshot_view()?;
        // The last change can have the time of a leader whose clock is ahead. `--at` must not select this backup for an earlier time.
        let (now_ms, last) = (now_ms(), member.shared.backlog.batch_at(view.applied.index));
        let time_ms = last
            .map(|batch| batch.time_ms)
            .filter(|time_ms| (now_ms..now_ms + MAX_SKEW_MS).contains(time_ms));
        let name = (survey.catalog.last_sequence + 1, time_ms.unwrap_or(now_ms));
        let spooled = Spooled::write(view, name, &destination, &member.scratch, &mut member.pacer(self.progress))?;
        let (revision, bytes) = (spooled.name.point.revision, spooled.bytes());
        destination.tips.insert(Object::Full(spooled.name), spooled.tip);
        *member.in_flight.lock() = Some(spooled.name);
        let uploaded = spooled.upload(&destination, &mut |name, object| self.upload_patiently(name, &object));
        *member.in_flight.lock() = None;
        uploaded?;
        tracing::info!(revision, bytes, seconds = begun.elapsed().as_secs(), reason, "full backup written");
        Ok(())
    }

    /// Retries one part until it is stored or the role ends, so that an outage does not restart the whole upload.
    fn upload_patiently(&self, name: &str, object: &bytes::Bytes) -> Result<(), BackupError> {
        let mut backoff = Backoff::up_to(self.member.config.max_lag / 2);
        loop {
            self.member.ensure_uploader(self.progress)?;
            let result = self.member.upload(name, object, Lane::Bulk);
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
            &member.destination(),
            catalog,
            VERIFIED_OBJECTS,
            &scratch,
            &mut member.pacer(self.progress),
        )?;
        if let Some((_, live)) = live {
            verification.compare_with_cluster(live);
        }
        verification.record(&member.destination())?;
        let (point, _) = verification.result.inspect_err(|error| {
            tracing::error!(%error, "backup verification failed, a new full backup follows");
            member.update(|status| status.verification_error = Some(error.to_string()));
        })?;
        tracing::info!(revision = point.revision, seconds = begun.elapsed().as_secs(), "backup verified");
        self.work.reset();
        member.ensure_uploader(self.progress)?;
        member.prune();
        Ok(())
    }
}

/// Copies the verification results of a listing to the status.
pub(super) fn publish_verification(member: &BackupContext, catalog: &Catalog) {
    let failed = catalog.checks.last().filter(|check| !check.has_passed);
    let reason = failed.map(|check| match member.destination().read(&check.name()) {
        Ok(reason) => String::from_utf8_lossy(&reason).into_owned(),
        Err(_) => format!("the verification of {} failed", check.full.manifest()),
    });
    member.update(|status| {
        status.verified = catalog.last_verified().map(|check| (check.revision, check.time_ms));
        status.verification_error = reason;
    });
}
