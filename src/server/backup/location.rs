//! Selects the directory of the backup for a running member.
//!
//! After a rollback of all data directories, or in a clone, the backup of the cluster has another history. The leader then starts a new
//! directory, and leaves the old one unchanged. No state records the choice: a member finds its directory by a comparison with its own
//! history, or by the owner record that the uploader reports.

use std::sync::Arc;

use super::destination::Destination;
use super::member::{BackupContext, Role, Survey};
use super::names::ClusterDirectory;
use super::rules::{self, Below, Facts, Place, Top};
use super::{BackupError, clusters, owner};
use crate::raft_loop::CheckState;

/// The top level of `backup.url`, or a directory in it.
#[derive(Clone)]
pub(super) struct Location {
    /// `None` for the top level.
    pub(super) directory: Option<ClusterDirectory>,
    pub(super) destination: Arc<Destination>,
}

impl Location {
    fn of(member: &BackupContext, directory: Option<ClusterDirectory>) -> Location {
        let current = member.location.lock().clone();
        // The current destination has the results of earlier comparisons.
        if current.directory == directory {
            return current;
        }
        let destination = directory.map_or_else(|| member.top.clone(), |directory| Arc::new(member.top.below(directory)));
        Location { directory, destination }
    }
}

fn own_directory(member: &BackupContext) -> ClusterDirectory {
    ClusterDirectory::of(member.node.reader.cluster_id())
}

fn facts(member: &BackupContext) -> Result<Facts, BackupError> {
    // A joining member learns the cluster ID with its first state.
    if member.node.reader.applied_index() == 0 {
        return Err(BackupError::Cancelled);
    }
    let (own, current) = (own_directory(member), member.location.lock().directory);
    let report = member.node.cluster_check.report();
    let has_used_top = current.is_none() && member.shared.owner.lock().is_some();
    let has_directory = current == Some(own) || clusters::is_in_use(&member.top, Some(own))?;
    // The objects of an earlier cluster must not delay or stop a running backup, so they are not read.
    let top = match has_directory {
        true => Top::Unreadable,
        false => clusters::top_level(&member.top, own.cluster_id)?,
    };
    Ok(Facts {
        is_restored: report.recovered_from.is_some() || report.founding.is_some_and(|founding| founding.is_restored),
        has_directory,
        has_used_top,
        top,
    })
}

fn first_history(member: &BackupContext, place: Place) -> Result<Location, BackupError> {
    match place {
        Place::Top => Ok(Location::of(member, None)),
        Place::Directory => Ok(Location::of(member, Some(own_directory(member)))),
        // A joining member learns in its first check whether the cluster was restored.
        Place::Refused if member.node.cluster_check.report().state == CheckState::Starting => Err(BackupError::Cancelled),
        Place::Refused => Err(owner::foreign(&member.top, "another cluster")),
    }
}

/// Returns the location of each history of this cluster, the newest first. The first history is always included, and can be empty.
pub(super) fn histories(member: &BackupContext) -> Result<Vec<Location>, BackupError> {
    histories_with(member, facts(member)?)
}

fn histories_with(member: &BackupContext, facts: Facts) -> Result<Vec<Location>, BackupError> {
    let (own, directories) = (own_directory(member), member.top.cluster_directories()?);
    let mut histories = Vec::new();
    for &directory in directories.iter().rev() {
        if directory != own && rules::selects(own, directory) && clusters::is_in_use(&member.top, Some(directory))? {
            histories.push(Location::of(member, Some(directory)));
        }
    }
    let place = match rules::place_without_listing(facts) {
        Some(place) => place,
        None if histories.is_empty() => rules::place(facts, clusters::others(&member.top, directories)?),
        None => rules::place(facts, Below::Own),
    };
    histories.push(first_history(member, place)?);
    Ok(histories)
}

/// Returns the newest history that this member can continue without a gap, or else the newest one. If that belongs to another copy of the
/// cluster, the leader gets a new directory.
pub(super) fn find(member: &BackupContext, role: Role) -> Result<(Location, Survey), BackupError> {
    let survey = |location: &Location| {
        let survey = member.survey_of(&location.destination, role, u64::MAX)?;
        Ok((location.clone(), survey))
    };
    // A member without a leader cannot compare itself with a clone that is ahead, so it keeps a known location.
    if role == Role::Substitute && member.shared.owner.lock().is_some() {
        let current = member.location.lock().clone();
        return survey(&current);
    }
    let facts = facts(member)?;
    // Most clusters have one history. Their uploads do not wait for a listing of the top level, which passes all delete markers.
    if let Some(place) = rules::place_without_listing(facts)
        && !clusters::is_in_use(&member.top, Some(own_directory(member).numbered(ClusterDirectory::FIRST + 1)))?
    {
        match survey(&first_history(member, place)?) {
            Ok(only) if only.1.end.is_some() => return Ok(only),
            Err(error) if is_inconclusive(&error) => return Err(error),
            Ok(_) | Err(_) => {}
        }
    }
    let histories = histories_with(member, facts)?;
    let (newest, older) = histories.split_first().ok_or(BackupError::Cancelled)?;
    let found: Result<(Location, Survey), BackupError> = survey(newest);
    let needs_search = match &found {
        Ok((_, survey)) => survey.end.is_none(),
        Err(error) => !is_inconclusive(error),
    };
    if !needs_search {
        return found;
    }
    // The newest history can be that of a clone, also with a retired key or archived objects.
    for location in older {
        match survey(location) {
            Ok(own) if own.1.end.is_some() => return Ok(own),
            Err(error) if is_inconclusive(&error) => return Err(error),
            Ok(_) | Err(_) => {}
        }
    }
    if !matches!(found, Err(BackupError::Diverged(_))) || role == Role::Substitute {
        return found;
    }
    // A deposed leader must not start a directory that its successor does not use.
    member.catch_up()?;
    if member.role() != Some(role) {
        return Err(BackupError::Cancelled);
    }
    let last = newest.directory.and_then(|directory| directory.history);
    let number = last.unwrap_or(ClusterDirectory::FIRST).saturating_add(1);
    survey(&Location::of(member, Some(own_directory(member).numbered(number))))
}

/// Returns whether a later attempt can have another result. Such an error must not change the directory.
fn is_inconclusive(error: &BackupError) -> bool {
    matches!(error, BackupError::Unavailable(_) | BackupError::Local(_) | BackupError::Cancelled)
}
