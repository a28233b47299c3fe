//! Rebuilds the state of a moment in a scratch store on disk.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use super::catalog::{Catalog, Plan, Target};
use super::destination::Destination;
use super::names::{ChangesName, FullName, Point};
use super::records::{ChangesRecord, Manifest, decode_hash};
use super::{BackupError, Pace};
use crate::recovery::replay;
use crate::snapshot::{SnapshotError, SnapshotReader};
use crate::state::command::Stamp;
use crate::state::{State, run_length};
use crate::store::{KvStore as _, Scratch};

/// Records per step of the garbage collection in the scratch store.
const GARBAGE_STEP: usize = 1000;

/// A state from a backup. Its files are deleted on drop.
pub struct Rebuilt {
    /// The state.
    pub state: State,
    /// The moment of the state.
    pub point: Point,
    /// The hash of the store.
    pub hash: u128,
}

/// Returns the empty directory for the temporary files of backups and restores in a data directory.
///
/// # Errors
/// The directory cannot be created.
pub fn scratch_directory(data_dir: &Path) -> io::Result<PathBuf> {
    let scratch = data_dir.join("backup-scratch");
    if scratch.exists() {
        std::fs::remove_dir_all(&scratch)?;
    }
    std::fs::create_dir(&scratch)?;
    Ok(scratch)
}

/// Rebuilds `target` in the directory `scratch`. A corrupted object is excluded from `catalog`, and other objects are tried.
///
/// # Errors
/// No intact objects cover the target, or the destination or the local disk fails.
pub fn rebuild(
    destination: &Destination,
    catalog: &mut Catalog,
    target: Target,
    scratch: &Path,
    pace: &mut Pace<'_>,
) -> Result<Rebuilt, BackupError> {
    loop {
        match execute(destination, &catalog.plan(target)?, target, scratch, pace) {
            Ok(rebuilt) => return Ok(rebuilt),
            Err(error) => catalog.exclude(error)?,
        }
    }
}

/// Reads the objects of a plan, and compares the state with the hash in each of them.
pub(super) fn execute(
    destination: &Destination,
    plan: &Plan,
    target: Target,
    scratch: &Path,
    pace: &mut Pace<'_>,
) -> Result<Rebuilt, BackupError> {
    let mut rebuilt = load(destination, plan.full, scratch, pace)?;
    if let Target::Revision(revision) = target {
        rebuilt.state.stop_at_revision(revision);
    }
    for changes in &plan.changes {
        apply(&mut rebuilt, destination, changes, target, pace)?;
        while rebuilt.state.collect_garbage(GARBAGE_STEP)? {
            pace()?;
        }
    }
    Ok(rebuilt)
}

fn load(destination: &Destination, full: FullName, scratch: &Path, pace: &mut Pace<'_>) -> Result<Rebuilt, BackupError> {
    let name = full.manifest();
    let manifest: Manifest = destination.read_record(&name)?;
    let parts = (0..manifest.part_bytes.len()).map(|number| destination.read(&full.part(number)));
    let of_parts = |error| snapshot_error(&name, error);
    let mut reader = SnapshotReader::new(Concatenated {
        parts,
        current: io::Cursor::default(),
    })
    .map_err(of_parts)?;
    let store = Scratch::create(scratch)?;
    while let Some(records) = reader.next_records().map_err(of_parts)? {
        store.write(records.into())?;
        pace()?;
    }
    let rebuilt = Rebuilt {
        state: State::open(store)?,
        point: full.point,
        hash: decode_hash(&name, &manifest.hash)?,
    };
    compare(&rebuilt.state, &name, full.point, rebuilt.hash)?;
    Ok(rebuilt)
}

/// Recovers the error of a part from the error of the snapshot stream.
fn snapshot_error(manifest: &str, error: SnapshotError) -> BackupError {
    match error {
        SnapshotError::Io { source, .. } => source.downcast().unwrap_or_else(BackupError::from),
        SnapshotError::Corrupt(why) => BackupError::corrupted(manifest, format!("describes a corrupted snapshot ({why})")),
        SnapshotError::TooNew { .. } | SnapshotError::State(_) | SnapshotError::Store(_) => error.into(),
    }
}

/// Applies the entries of one object, up to the target.
fn apply(
    rebuilt: &mut Rebuilt,
    destination: &Destination,
    changes: &ChangesName,
    target: Target,
    pace: &mut Pace<'_>,
) -> Result<(), BackupError> {
    let name = changes.name();
    let record: ChangesRecord = destination.read_record(&name)?;
    let reader = rebuilt.state.reader();
    let mut entries = record.decode_entries(&name)?;
    if record.cluster_id != reader.cluster_id() || !entries.iter().map(|entry| entry.index).eq(changes.first..=changes.end.index) {
        return Err(BackupError::corrupted(&name, "belongs to another backup"));
    }
    entries.retain(|entry| entry.index > rebuilt.point.index);
    let is_late = |time_ms: u64| matches!(target, Target::Time(limit) if time_ms > limit);
    let late = entries
        .iter()
        .position(|entry| Stamp::time_of_day(&entry.context).is_some_and(is_late));
    let mut rest = &entries[..late.unwrap_or(entries.len())];
    let is_stopped = || matches!(target, Target::Revision(revision) if reader.revision() >= revision);
    while !rest.is_empty() && !is_stopped() {
        // Single entries near the target keep its time and its log position exact.
        let is_near = matches!(target, Target::Revision(revision) if changes.end.revision >= revision);
        let (run, others) = rest.split_at(if is_near { 1 } else { run_length(rest).max(1) });
        replay(&mut rebuilt.state, run, &mut |_| {})?;
        let time_ms = run.iter().rev().find_map(|entry| Stamp::time_of_day(&entry.context));
        rebuilt.point.time_ms = time_ms.unwrap_or(rebuilt.point.time_ms);
        rest = others;
        pace()?;
    }
    rebuilt.point.index = reader.applied_index();
    (rebuilt.point.revision, rebuilt.hash) = current_hash(&rebuilt.state)?;
    if rebuilt.point.revision >= changes.end.revision || (late.is_none() && !is_stopped()) {
        compare(&rebuilt.state, &name, changes.end, decode_hash(&name, &record.hash)?)?;
    }
    Ok(())
}

fn current_hash(state: &State) -> Result<(u64, u128), BackupError> {
    state.reader().hash(None).map_err(|error| BackupError::Local(error.to_string()))
}

/// Fails unless the state has the revision and the hash that the live cluster recorded in an object.
fn compare(state: &State, name: &str, point: Point, recorded: u128) -> Result<(), BackupError> {
    let (revision, hash) = current_hash(state)?;
    if (revision, hash) == (point.revision, recorded) {
        return Ok(());
    }
    let expected = point.revision;
    let problem = format!("yields the hash {hash:032x} at revision {revision}, but the cluster had {recorded:032x} at revision {expected}");
    Err(BackupError::corrupted(name, problem))
}

/// The parts of a full backup as one stream. Only one part is in memory.
struct Concatenated<I> {
    parts: I,
    current: io::Cursor<Vec<u8>>,
}

impl<I: Iterator<Item = Result<Vec<u8>, BackupError>>> Read for Concatenated<I> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.current.read(buffer)?;
            if read > 0 || buffer.is_empty() {
                return Ok(read);
            }
            match self.parts.next() {
                Some(part) => self.current = io::Cursor::new(part.map_err(io::Error::other)?),
                None => return Ok(0),
            }
        }
    }
}
