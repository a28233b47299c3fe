//! The checks of a member that does not upload: it has access to the destination, and that is the destination of the uploader.

use std::time::{Duration, Instant};

use super::location::{self, Location};
use super::member::{BackupContext, Role};
use super::scheduler::{SURVEY_INTERVALS, check_interval, publish_verification};
use super::{BackupError, owner};
use crate::raft_loop::OwnerId;

/// The checks of one member.
pub(super) struct Standby<'a> {
    member: &'a BackupContext,
    /// The owner record that the uploader reported at the last check.
    checked: Option<OwnerId>,
    wrote_at: Option<Instant>,
}

impl Standby<'_> {
    pub(super) fn new(member: &BackupContext) -> Standby<'_> {
        let (checked, wrote_at) = (None, None);
        Standby { member, checked, wrote_at }
    }

    fn reported(&self) -> Option<(u64, OwnerId)> {
        let (id, report) = self.member.shared.uploading_peer()?;
        Some((id, report.owner?))
    }

    /// Returns whether the uploader has written an owner record since the last check.
    pub(super) fn has_new_owner(&self) -> bool {
        self.reported().is_some_and(|(_, owner)| Some(owner) != self.checked)
    }

    /// Runs one check, and returns the delay before the next one.
    pub(super) fn advance(&mut self) -> Duration {
        let reported = self.reported();
        self.checked = reported.map(|(_, owner)| owner);
        let result = match reported {
            Some((uploader, owner)) => self.compare(uploader, owner),
            None => self.list(),
        };
        // Without a quorum, only this test can show that an earlier error has ended.
        let is_failing = self.member.shared.status.lock().maintenance_error.is_some();
        let result = match result {
            Err(BackupError::Cancelled) if is_failing => self.member.test_write(),
            result => result,
        };
        self.member.report(|status| &mut status.maintenance_error, result.as_ref().err());
        if result.as_ref().is_err_and(BackupError::is_foreign) {
            self.member.forget_backup();
        }
        match result {
            Err(BackupError::Cancelled) => Duration::from_secs(1),
            Ok(()) | Err(_) => check_interval(self.member),
        }
    }

    /// Reads the owner record of the uploader. The rest of the status comes from the report of the uploader.
    fn compare(&mut self, uploader: u64, reported: OwnerId) -> Result<(), BackupError> {
        let member = self.member;
        // A record that this member has read before needs no listing.
        let is_known = *member.shared.owner.lock() == Some(reported);
        let current = member.location.lock().clone();
        if !is_known || with_record(vec![current], reported)?.is_none() {
            let histories = match location::histories(member) {
                // The cluster has a backup elsewhere, so the advice to restore would be wrong.
                Err(BackupError::Foreign(_)) => Vec::new(),
                histories => histories?,
            };
            let Some(location) = with_record(histories, reported)? else {
                return Err(BackupError::Foreign(format!(
                    "{} on this member lacks the backup that member {uploader} writes: set backup.url to the same bucket or shared \
                     directory on all members",
                    member.top.url()
                )));
            };
            member.follow(location)?;
        }
        *member.shared.owner.lock() = Some(reported);
        if self
            .wrote_at
            .is_none_or(|at| at.elapsed() >= SURVEY_INTERVALS * check_interval(member))
        {
            member.test_write()?;
            self.wrote_at = Some(Instant::now());
        }
        Ok(())
    }

    /// Reads the status from the destination while no peer reports an upload, as with a leader of 0.2.0.
    fn list(&self) -> Result<(), BackupError> {
        let member = self.member;
        // A member that cannot catch up cannot compare the backup with its history.
        member.catch_up()?;
        let is_published = member.node.reader.member(member.node.id).is_some_and(|own| own.incarnation != 0);
        if matches!(member.role(), Some(Role::Leader(_))) || !is_published {
            return Err(BackupError::Cancelled);
        }
        let (_, survey) = location::find(member, Role::Substitute)?;
        publish_verification(member, &survey.catalog);
        if !member.shared.status.lock().is_uploader {
            member.set_restorable(survey.end.map(|end| (end.index, end.revision)));
        }
        Ok(())
    }
}

/// Returns the first location that has the owner record.
fn with_record(locations: Vec<Location>, reported: OwnerId) -> Result<Option<Location>, BackupError> {
    let mut failure = None;
    for location in locations {
        match owner::read(&location.destination, reported.generation) {
            Ok(record) if record.process == reported.process => return Ok(Some(location)),
            // Only a missing or altered record shows that this is another destination.
            Ok(_) | Err(BackupError::Corrupted { .. }) => {}
            Err(error) => failure = failure.or(Some(error)),
        }
    }
    failure.map_or(Ok(None), Err)
}
