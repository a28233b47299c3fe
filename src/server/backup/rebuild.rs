//! Rebuilds the state of a moment in a scratch store on disk.
//!
//! The objects must belong to one history, and the hash is computed from the restored values. If an object is unusable, an older full
//! backup and its changes replace it. A full backup whose verification failed is the last resort, and is never used if it differed from the
//! cluster.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use metcd_core::kv_store::KvStore as _;
use metcd_core::state::command::Stamp;
use metcd_core::state::reader::ReadError;
use metcd_core::state::{State, StateError, run_length};
use metcd_storage::disk::{ensure_space, parent_of};
use metcd_storage::progress::Progress;
use metcd_storage::replay::replay;
use metcd_storage::snapshot::{SnapshotError, SnapshotReader};
use metcd_storage::store::Scratch;
use raft::eraftpb::{Entry, EntryType};

use super::catalog::{Catalog, Plan, Target};
use super::destination::Destination;
use super::names::{ChangesName, FullName, Object, Point};
use super::records::{ChangesRecord, Manifest, decode, decode_hash};
use super::{BackupError, Pace, history};
use crate::raft_loop::Link;

/// Records per step of the garbage collection in the scratch store.
const GARBAGE_STEP: usize = 1000;
/// A high estimate of the bytes that one byte of changes adds to the store. Changes are compressed, and have no index.
const GROWTH_PER_BYTE: u64 = 16;

/// The start of a stored defect that only the live cluster can reveal.
pub(super) const DIFFERS_FROM_CLUSTER: &str = "the backup has the hash";

/// A state from a backup. Its files are deleted on drop.
pub struct Rebuilt {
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
    let scratch = data_dir.join(metcd_setup::datadir::names::BACKUP_SCRATCH);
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
        let plan = catalog.plan(target)?;
        // Most keys can be newer than the full backup.
        let growth = plan.changes.iter().map(|changes| changes.bytes.saturating_mul(GROWTH_PER_BYTE));
        let growth_bytes = growth.fold(0, u64::saturating_add);
        let rebuilt = ensure_trusted(destination, catalog, &plan.full).and_then(|()| {
            // An object of 0.2.0 names no predecessor. Only the hash after its last entry shows that it continues this history.
            if target != Target::Latest
                && let Some(last) = plan.changes.last()
                && history::tip(destination, Object::Changes(*last))?.link.is_none()
            {
                execute(destination, catalog, &plan, Target::Latest, scratch, growth_bytes, pace)?;
            }
            execute(destination, catalog, &plan, target, scratch, growth_bytes, pace)
        });
        match rebuilt {
            Ok(rebuilt) => return Ok(rebuilt),
            Err(error) => catalog.exclude(error)?,
        }
    }
}

/// Fails if a verification has found that the cluster had another state. A restore repeats all other checks of a verification.
fn ensure_trusted(destination: &Destination, catalog: &Catalog, full: &FullName) -> Result<(), BackupError> {
    let Some(check) = catalog.check_of(full).filter(|check| !check.has_passed) else {
        return Ok(());
    };
    let defect = match destination.read(&check.name()) {
        Ok(defect) if !defect.starts_with(DIFFERS_FROM_CLUSTER.as_bytes()) => return Ok(()),
        Ok(defect) => String::from_utf8_lossy(&defect).into_owned(),
        Err(error) if error.object().is_some() => error.to_string(),
        Err(error) => return Err(error),
    };
    Err(BackupError::corrupted(
        &full.manifest(),
        format!("failed its verification ({defect})"),
    ))
}

/// Reads the objects of a plan, and compares the state with the hash in each of them. Then computes the hash from the restored values.
///
/// The size of the full backup plus `growth_bytes` selects the engine of the scratch store.
pub(super) fn execute(
    destination: &Destination,
    catalog: &Catalog,
    plan: &Plan,
    target: Target,
    scratch: &Path,
    growth_bytes: u64,
    pace: &mut Pace<'_>,
) -> Result<Rebuilt, BackupError> {
    let mut rebuilt = load(destination, catalog, plan.full, scratch, growth_bytes, pace)?;
    if let Target::Revision(revision) = target {
        rebuilt.state.stop_at_revision(revision);
    }
    let mut progress = Progress::new("applying the changes", plan.changes.len() as u64);
    for (done, changes) in (0..).zip(&plan.changes) {
        progress.reach(done);
        apply(&mut rebuilt, destination, changes, target, pace)?;
        while rebuilt.state.collect_garbage(GARBAGE_STEP)? {
            pace()?;
        }
        // After a clock was set back, later objects can have earlier times.
        if rebuilt.point.index < changes.end.index {
            break;
        }
    }
    recompute_hash(&rebuilt, &plan.full, pace)?;
    Ok(rebuilt)
}

/// The state maintains its hash incrementally, so only this pass reads the values of the full backup.
fn recompute_hash(rebuilt: &Rebuilt, full: &FullName, pace: &mut Pace<'_>) -> Result<(), BackupError> {
    let (mut paused, mut progress) = (Ok(()), Progress::new("computing the hash of the values", 0));
    let computed = rebuilt.state.reader().recompute_hash_paced(rebuilt.point.revision, &mut || {
        progress.reach(0);
        paused = pace();
        paused.is_ok()
    });
    paused?;
    let problem = match computed {
        Ok(hash) if hash == Some(rebuilt.hash) => return Ok(()),
        Ok(_) => "that do not have the hash of the cluster".to_owned(),
        Err(ReadError::State(StateError::Store(error))) => return Err(error.into()),
        Err(error) => format!("that cannot be read ({error})"),
    };
    let point = rebuilt.point;
    Err(BackupError::corrupted(
        &full.manifest(),
        format!("yields values at {point} {problem}"),
    ))
}

fn load(
    destination: &Destination,
    catalog: &Catalog,
    full: FullName,
    scratch: &Path,
    growth_bytes: u64,
    pace: &mut Pace<'_>,
) -> Result<Rebuilt, BackupError> {
    let name = full.manifest();
    let manifest: Manifest = destination.read_record(&name)?;
    catalog.ensure_own(&name, manifest.cluster_id)?;
    let bytes = manifest.part_bytes.iter().fold(0, |sum: u64, bytes| sum.saturating_add(*bytes));
    ensure_space(parent_of(scratch), bytes)?;
    let mut progress = Progress::new("reading the full backup", manifest.part_bytes.len() as u64);
    let parts = (0..manifest.part_bytes.len()).map(|number| {
        progress.reach(number as u64);
        destination.read_in_turn(&full.part(number))
    });
    let of_parts = |error| snapshot_error(&name, error);
    let mut reader = SnapshotReader::new(Concatenated {
        parts,
        current: io::Cursor::default(),
    })
    .map_err(of_parts)?;
    let store = Scratch::for_size(scratch, bytes.saturating_add(growth_bytes))?;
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
    let record: ChangesRecord = decode(&name, destination.read_in_turn(&name)?)?;
    let reader = rebuilt.state.reader();
    let mut entries = record.decode_entries(&name)?;
    if record.cluster_id != reader.cluster_id() || !entries.iter().map(|entry| entry.index).eq(changes.first..=changes.end.index) {
        return Err(BackupError::corrupted(&name, "belongs to another backup"));
    }
    ensure_successor(rebuilt, changes, &record, &entries)?;
    entries.retain(|entry| entry.index > rebuilt.point.index);
    let late = match target {
        Target::Time(limit) => first_late(&entries, limit, (rebuilt.point, changes.end))?,
        Target::Latest | Target::Revision(_) => None,
    };
    let mut rest = &entries[..late.unwrap_or(entries.len())];
    let is_stopped = || matches!(target, Target::Revision(revision) if reader.revision() >= revision);
    while !rest.is_empty() && !is_stopped() {
        // Single entries near the target keep its time and its log position exact.
        let is_near = matches!(target, Target::Revision(revision) if changes.end.revision >= revision);
        let (run, others) = rest.split_at(if is_near { 1 } else { run_length(rest).max(1) });
        replay(&mut rebuilt.state, run, &mut |_| {}).map_err(crate::recovery::RecoveryError::from)?;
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

/// Fails unless the object continues the history of the state. The object can start before the applied index.
fn ensure_successor(rebuilt: &Rebuilt, changes: &ChangesName, record: &ChangesRecord, entries: &[Entry]) -> Result<(), BackupError> {
    let Some(previous) = record.previous else { return Ok(()) };
    let (name, point) = (changes.name(), rebuilt.point);
    let has_hash = changes.first <= point.index || decode_hash(&name, &record.previous_hash)? == rebuilt.hash;
    match has_hash && previous.at(entries, point.index) == Link::of(&rebuilt.state) {
        true => Ok(()),
        false => Err(BackupError::corrupted(
            &name,
            format!("continues another history than that of {point}"),
        )),
    }
}

/// Returns the position of the first entry after the time `limit`. The entries lead from the moment `start` to `end`.
fn first_late(entries: &[Entry], limit: u64, (start, end): (Point, Point)) -> Result<Option<usize>, BackupError> {
    let time_of = |entry: &Entry| Stamp::time_of_day(&entry.context);
    let late = entries
        .iter()
        .position(|entry| time_of(entry).is_some_and(|time_ms| time_ms > limit));
    // An entry without a time is known to be early only if an early time follows it.
    let mut undated = entries[..late.unwrap_or(entries.len())]
        .iter()
        .rev()
        .take_while(|entry| time_of(entry).is_none());
    let has_commands = |entry: &Entry| entry.entry_type == EntryType::EntryNormal && !entry.data.is_empty();
    if (late.is_some() || end.time_ms > limit) && undated.any(has_commands) {
        return Err(BackupError::NotCovered(format!(
            "{} cannot be restored: the changes between {start} and {end} have no times, because the cluster had feature level 1. Use \
             --revision {} or a later revision",
            Target::Time(limit),
            start.revision
        )));
    }
    Ok(late)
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
