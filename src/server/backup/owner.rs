//! Ensures that only one cluster writes to a destination.
//!
//! The cluster ID is not sufficient, because releases before 0.3.0 derive it from the configuration: a cluster that is started again with
//! empty data directories has the same ID. The owner record therefore also lists the incarnations of the members.
//!
//! A copy of the data directories has the same incarnations. The record therefore also names the leader and its term. A cluster has one
//! leader per term, so a confirmed leader that finds another uploader with the same or a higher term has found a copy.

use metcd_core::state::StateReader;
use metcd_setup::config::advice::BACKUP_RESTORE;
use prost::Message as _;

use super::BackupError;
use super::destination::Destination;
use super::names::{self, owner_name, parse_owner};
use super::records::OwnerRecord;
use crate::raft_loop::OwnerId;

/// The local cluster, as it appears in an owner record.
pub(super) struct Claimant {
    pub(super) record: OwnerRecord,
    pub(super) removed: Vec<u64>,
}

impl Claimant {
    pub(super) fn of(reader: &StateReader) -> Claimant {
        let members = reader.members().into_iter();
        let record = OwnerRecord {
            cluster_id: reader.cluster_id(),
            term: 0,
            process: 0,
            incarnations: members
                .filter(|member| member.incarnation != 0)
                .map(|member| (member.id, member.incarnation))
                .collect(),
        };
        let removed = reader.removed();
        Claimant { record, removed }
    }

    fn owns(&self, owner: &OwnerRecord) -> bool {
        let mut members = owner.incarnations.iter();
        let has_common_member = members.any(|(id, incarnation)| self.record.incarnations.get(id) == Some(incarnation));
        let has_replaced_all = owner.incarnations.keys().all(|id| self.removed.contains(id));
        owner.cluster_id == self.record.cluster_id && (has_common_member || has_replaced_all)
    }
}

/// The owner records of a destination.
#[derive(Debug, Default)]
pub(super) struct Owner {
    /// The highest generation, or 0.
    pub(super) highest: u64,
    /// The newest usable record and its generation.
    newest: Option<(u64, OwnerRecord)>,
    /// The store does not return the highest generation.
    pub(super) unreadable: Option<BackupError>,
}

impl Owner {
    pub(super) fn cluster_id(&self) -> Option<u64> {
        self.newest.as_ref().map(|(_, record)| record.cluster_id)
    }
}

pub(super) fn read(destination: &Destination, generation: u64) -> Result<OwnerRecord, BackupError> {
    destination.read_record(&owner_name(generation))
}

/// Reads the owner records. Fails if there are records, but only for other keys.
pub(super) fn newest(destination: &Destination) -> Result<Owner, BackupError> {
    let objects = destination.list(names::OWNER, None)?;
    let mut generations: Vec<u64> = objects.iter().filter_map(|object| parse_owner(&object.name)).collect();
    generations.sort_unstable();
    let mut owner = Owner {
        highest: generations.last().copied().unwrap_or(0),
        ..Owner::default()
    };
    let mut wrong_key = None;
    for generation in generations.into_iter().rev() {
        match read(destination, generation) {
            Ok(record) => {
                owner.newest = Some((generation, record));
                return Ok(owner);
            }
            Err(error @ BackupError::WrongKey { .. }) => wrong_key = wrong_key.or(Some(error)),
            Err(error @ BackupError::Unreadable { .. }) if generation == owner.highest => owner.unreadable = Some(error),
            Err(error) if error.is_defect() => {}
            Err(error) => return Err(error),
        }
    }
    wrong_key.map_or(Ok(owner), Err)
}

/// Checks the key with the owner records. Afterwards, an object that the key does not open is treated like a corrupted one.
///
/// # Errors
/// The key is wrong or missing, or the destination is unavailable.
pub fn check_key(destination: &Destination) -> Result<(), BackupError> {
    newest(destination).map(drop)
}

/// Like [`newest`], but fails if a record names another cluster. Without a record, the objects decide (`history::check`).
pub(super) fn check(destination: &Destination, claimant: &Claimant) -> Result<Owner, BackupError> {
    let owner = newest(destination)?;
    if let Some((_, record)) = &owner.newest {
        let own = &claimant.record;
        if record.cluster_id != own.cluster_id {
            return Err(foreign(destination, &format!("another cluster ({:016x})", record.cluster_id)));
        }
        // The term of all members except the leader is 0.
        let has_other_leader = (1..=record.term).contains(&own.term) && record.process != own.process;
        if has_other_leader || !claimant.owns(record) {
            return Err(diverged(destination));
        }
    }
    Ok(owner)
}

/// Becomes or remains the owner, after [`check`] has returned `owner`. A new record is written if the members or the leader have changed, or if
/// `is_renewal` is set. Renewals apply a new key, and keep the record younger than a lifecycle rule of the bucket.
pub(super) fn claim(destination: &Destination, claimant: &Claimant, owner: &Owner, is_renewal: bool) -> Result<OwnerId, BackupError> {
    let mut record = claimant.record.clone();
    if let Some((generation, stored)) = &owner.newest {
        // A substitute must not look like a copy to the leader.
        if record.term == 0 {
            (record.term, record.process) = (stored.term, stored.process);
        }
        if *stored == record && *generation == owner.highest && !is_renewal {
            let (generation, process) = (*generation, record.process);
            return Ok(OwnerId { generation, process });
        }
    }
    let (generation, process) = (owner.highest + 1, record.process);
    destination.create(&owner_name(generation), &record.encode_to_vec())?;
    if read(destination, generation)? == record {
        return Ok(OwnerId { generation, process });
    }
    // Another cluster or another member has created this generation first.
    check(destination, claimant)?;
    Err(BackupError::Cancelled)
}

/// Tests the permission to write with an existing record.
pub(super) fn test_write(destination: &Destination, generation: u64) -> Result<(), BackupError> {
    let name = owner_name(generation);
    destination.test_write(&name, &destination.read(&name)?)
}

/// Returns the error for a destination that contains the backup of `owner`.
pub(super) fn foreign(destination: &Destination, owner: &str) -> BackupError {
    let url = destination.url();
    BackupError::Foreign(format!(
        "{url} contains the backup of {owner}, so this cluster writes no backup. If this cluster has lost its data, stop all members, \
         move their data directories away, and run {BACKUP_RESTORE}. Otherwise set backup.url to an unused prefix or directory"
    ))
}

/// Returns the error for a destination that contains another history with the ID of this cluster.
pub(super) fn diverged(destination: &Destination) -> BackupError {
    BackupError::Diverged(destination.url().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(cluster_id: u64, members: &[(u64, u64)]) -> OwnerRecord {
        let incarnations = members.iter().copied().collect();
        OwnerRecord {
            cluster_id,
            incarnations,
            ..OwnerRecord::default()
        }
    }

    #[test]
    fn a_cluster_owns_its_backup_across_membership_changes_but_not_after_a_wipe() {
        let owner = record(7, &[(1, 11), (2, 22)]);
        let owns = |record, removed: &[u64]| {
            Claimant {
                record,
                removed: removed.to_vec(),
            }
            .owns(&owner)
        };
        assert!(owns(record(7, &[(2, 22), (3, 33)]), &[1]));
        assert!(owns(record(7, &[(3, 33)]), &[1, 2]));
        assert!(!owns(record(7, &[(1, 98), (2, 99)]), &[]));
        assert!(!owns(record(7, &[(2, 99)]), &[1]));
        assert!(!owns(record(8, &[(1, 11), (2, 22)]), &[]));
    }
}
