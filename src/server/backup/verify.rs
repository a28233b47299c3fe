//! Verification: a restore into a scratch directory, and the record of its result.

use std::path::Path;

use super::catalog::{Catalog, Plan, Target};
use super::destination::Destination;
use super::names::{CheckName, FullName, Point};
use super::rebuild::{DIFFERS_FROM_CLUSTER, execute};
use super::{BackupError, Pace};
use crate::raft_loop::now_ms;

/// The result of a restore into a scratch directory.
#[derive(Debug)]
pub struct Verification {
    /// The full backup that was restored.
    pub full: FullName,
    /// The restored moment and its hash, or the defect.
    pub result: Result<(Point, u128), BackupError>,
    sequence: u64,
}

/// Restores the newest full backup and at most `max_objects` objects with later changes. Then computes the hash from the restored values,
/// and compares it with the hash that the cluster recorded.
///
/// # Errors
/// The attempt failed, so the backup was not tested. A defect of the backup is a [`Verification::result`].
pub fn verify(
    destination: &Destination,
    catalog: &Catalog,
    max_objects: usize,
    scratch: &Path,
    pace: &mut Pace<'_>,
) -> Result<Verification, BackupError> {
    let Some(&full) = catalog.fulls.last() else {
        let url = destination.url();
        return Err(BackupError::NotCovered(format!(
            "{url} contains no full backup: check the URL and `metcd status`"
        )));
    };
    let changes = catalog.chain(full.point.index).take(max_objects).collect();
    // This also runs in the leader, where an estimate of the growth would add the buffers of RocksDB to a small store.
    let rebuilt = execute(destination, catalog, &Plan { full, changes }, Target::Latest, scratch, 0, pace);
    let result = rebuilt.map(|rebuilt| (rebuilt.point, rebuilt.hash));
    let sequence = catalog.checks.iter().map(|check| check.sequence + 1).max().unwrap_or(1);
    match result {
        Err(error) if !error.is_defect() => Err(error),
        result => Ok(Verification { full, result, sequence }),
    }
}

impl Verification {
    /// Compares the result with the hash that the live cluster reports for the restored revision.
    pub(crate) fn compare_with_cluster(&mut self, live: u128) {
        if let Ok((point, hash)) = self.result
            && hash != live
        {
            let message = format!("{DIFFERS_FROM_CLUSTER} {hash:032x} at {point}, but the cluster has {live:032x}");
            self.result = Err(BackupError::Mismatch(message));
        }
    }

    /// Stores the result in the destination, where all members read it.
    ///
    /// # Errors
    /// The destination is unavailable or read-only.
    pub fn record(&self, destination: &Destination) -> Result<(), BackupError> {
        let name = CheckName {
            full: self.full,
            sequence: self.sequence,
            revision: self.result.as_ref().map_or(self.full.point, |(point, _)| *point).revision,
            time_ms: now_ms(),
            has_passed: self.result.is_ok(),
        };
        let defect = self.result.as_ref().err().map(ToString::to_string);
        destination.write(&name.name(), defect.unwrap_or_default().as_bytes())
    }
}
