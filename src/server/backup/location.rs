//! Selects the directory of the backup for a running member.
//!
//! After a rollback of all data directories, or in a clone, the backup of the cluster has another history. The leader then starts a new
//! directory, and leaves the old one unchanged. No state records the choice: a member finds its directory by a comparison with its own
//! history, or by the owner record that the uploader reports.

use std::sync::Arc;

use super::destination::Destination;
use super::member::{BackupContext, Role, Survey};
use super::names::ClusterDirectory;
use super::{BackupError, clusters};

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

/// Returns the location of each history of this cluster, the newest first. The first history is always included, and can be empty.
pub(super) fn histories(member: &BackupContext) -> Result<Vec<Location>, BackupError> {
    // A joining member learns the cluster ID with its first state.
    if member.node.reader.applied_index() == 0 {
        return Err(BackupError::Cancelled);
    }
    let own = ClusterDirectory::of(member.node.reader.cluster_id());
    let is_below = member.location.lock().directory == Some(own);
    let first = (is_below || clusters::needs_directory(&member.top, own.cluster_id)?).then_some(own);
    let later = clusters::later_histories(&member.top, own.cluster_id)?;
    let directories = later.into_iter().map(Some).chain([first]);
    Ok(directories.map(|directory| Location::of(member, directory)).collect())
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
    let histories = histories(member)?;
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
    let next = ClusterDirectory::of(member.node.reader.cluster_id()).numbered(number);
    survey(&Location::of(member, Some(next)))
}

/// Returns whether a later attempt can have another result. Such an error must not change the directory.
fn is_inconclusive(error: &BackupError) -> bool {
    matches!(error, BackupError::Unavailable(_) | BackupError::Local(_) | BackupError::Cancelled)
}
