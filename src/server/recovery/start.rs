//! Opens the log and the store at startup.
//!
//! Renaming a verified snapshot file to its index commits its installation. If that file is newer than the store, it is installed again and
//! the log starts after it.
//!
//! For stores that do not survive crashes (memory, sled), the newest snapshot file is kept and the log is never compacted beyond it, so the
//! store can be rebuilt. A cleanly closed sled store is used directly.

use std::path::Path;
use std::sync::{Arc, mpsc};
use std::thread;

use metcd_core::consensus::LogImage;
use metcd_core::kv_store::KvStore;
use metcd_core::state::auth::AccountChange;
use metcd_core::state::{State, StateError, run_length};
use metcd_core::wal::{Recovered, Wal};
use metcd_setup::config::Config;
use metcd_setup::datadir::{DataDir, WAY_OUT};
use metcd_storage::disk::{self, create_dir_durably};
use metcd_storage::replay::{log, replay_within};
use metcd_storage::snapshot::{self, Check, SnapshotError, files};
use metcd_storage::store::{self, MemberStore};
use metcd_storage::wal;
use raft::eraftpb::Entry;

use super::{RecoveryError, suspect};

/// Maximum size of the unapplied entries in memory after startup.
const HELD_BYTES: u64 = 16 << 20;

/// The batches that wait for apply. They cover the next read from the log, and delay a stop.
const RUNS_AHEAD: usize = 8;

/// The recovered data of a member.
pub struct RecoveredMember {
    pub store: Arc<dyn KvStore>,
    pub state: State,
    pub wal: Box<dyn Wal>,
    /// The log content for the consensus module.
    pub image: LogImage,
    /// The last known commit index.
    pub committed_index: u64,
    /// The index up to which the state is durable without the log.
    pub durable_index: u64,
}

/// The reason for opening a store.
#[derive(Clone, Copy)]
pub(crate) enum Purpose {
    /// A store of an earlier release is migrated. The replay already gets the member's memory for the key index.
    Serve { index_cache_bytes: Option<u64> },
    /// The store keeps its format, so that an earlier release can still open it.
    Read,
}

/// Checks all format markers before opening any engine. Engines write when they are opened, and sled loses its clean-shutdown marker, so a
/// later failure would force a rebuild of the store.
///
/// # Errors
/// A marker belongs to another engine or a newer release.
pub(crate) fn check_formats(config: &Config, data_dir: &DataDir) -> Result<(), RecoveryError> {
    wal::check(config.wal.engine, &data_dir.wal_dir())?;
    store::check(config.store.backend, &data_dir.store_dir())?;
    let snapshot_dir = data_dir.snapshot_dir();
    if snapshot_dir.exists()
        && let Some((_, file)) = files::newest(&snapshot_dir)?
        && let Err(error @ SnapshotError::TooNew { .. }) = snapshot::open_reader(&file)
    {
        return Err(error.into());
    }
    Ok(())
}

/// Opens the data of a member. If `founds` is set and the directory has no data, it becomes that of a new cluster with this ID. The server
/// decides that before, and calls [`create`](super::create).
///
/// # Errors
/// Data is corrupted, missing or belongs to another member.
pub fn open(config: &Config, data_dir: &DataDir, founds: Option<u64>) -> Result<RecoveredMember, RecoveryError> {
    Ok(open_checked(config, data_dir, founds, Purpose::Serve { index_cache_bytes: None }, &mut || Ok(()))?.0)
}

/// Like [`open`], with a check between the steps that rebuild the store. Also returns the store with its methods for a member.
pub(crate) fn open_checked(
    config: &Config,
    data_dir: &DataDir,
    founds: Option<u64>,
    purpose: Purpose,
    check: Check<'_>,
) -> Result<(RecoveredMember, Arc<dyn MemberStore>), RecoveryError> {
    let snapshot_dir = data_dir.snapshot_dir();
    create_dir_durably(&snapshot_dir)?;
    let mut wal = wal::open(config.wal.engine, &data_dir.wal_dir(), config.wal.sync)?;

    files::remove_incomplete(&snapshot_dir)?;
    if let Some(cluster_id) = founds
        && wal.recovered().last_index == 0
        && files::newest(&snapshot_dir)?.is_none()
    {
        super::new_cluster::write_empty(config, &snapshot_dir, cluster_id, 0)?;
    }
    let (store, mut state) = open_store(config, data_dir, wal.as_mut(), purpose, check)?;
    if config.node.witness {
        state.make_witness()?;
    } else if state.reader().is_witness() {
        return Err(RecoveryError::Refused(format!(
            "the snapshot belongs to a witness and contains no keys: {WAY_OUT}"
        )));
    }
    if let Some(id) = data_dir.identity().node_id {
        state.set_member(id);
    }
    let newest = files::newest(&snapshot_dir)?;
    let spare_disk_bytes = || {
        let space = disk::space(&snapshot_dir);
        space.map_or(0, |space| space.free.saturating_sub(space.min_free(config.limits.min_free_disk)))
    };
    let snapshot_index = newest.as_ref().map(|(index, _)| *index);
    let image = read_log(wal.as_mut(), &mut state, snapshot_index, &spare_disk_bytes, check);
    // Only the check returns this error. The store is intact, so the next start can continue the replay.
    if let Err(RecoveryError::Io(_)) = image {
        store.close()?;
    }
    let image = image?;
    let applied = state.applied();
    if let Some((_, file)) = &newest
        && store.survives_crashes()
    {
        store.sync()?;
        files::remove(file)?;
    }
    let log = &image.recovered;
    let committed_index = log.hard_state.commit.max(applied.index).min(log.last_index);
    let durable_index = match &newest {
        _ if store.survives_crashes() => log.start.index,
        Some((index, _)) => *index,
        None => 0,
    };
    let member = RecoveredMember {
        store: store.clone(),
        state,
        wal,
        image,
        committed_index,
        durable_index,
    };
    Ok((member, store))
}

/// Opens the store and its state, and repairs what a start can repair.
fn open_store(
    config: &Config,
    data_dir: &DataDir,
    wal: &mut dyn Wal,
    purpose: Purpose,
    check: Check<'_>,
) -> Result<(Arc<dyn MemberStore>, State), RecoveryError> {
    suspect::discard_corrupted_store(data_dir, wal, check)?;
    if let Purpose::Serve { .. } = purpose {
        store::migrate(config.store.backend, &data_dir.store_dir(), config.limits.min_free_disk, check)?;
    }
    let open = || store::open_unchecked(config.store.backend, &data_dir.store_dir());
    let store = match open() {
        // The opening itself has failed a read.
        Err(_) if store::has_failed_read(&data_dir.store_dir()) => {
            suspect::discard_corrupted_store(data_dir, wal, check)?;
            open()?
        }
        opened => opened?,
    };
    if let Purpose::Serve {
        index_cache_bytes: Some(bytes),
    } = purpose
    {
        store.limit_index_cache(bytes);
    }
    suspect::check_installation(&*store, data_dir)?;
    let state = open_state(&(store.clone() as Arc<dyn KvStore>), data_dir, check)?;
    let newest = files::newest(&data_dir.snapshot_dir())?.map(|(index, _)| index);
    suspect::check_for_loss(&*store, &state, wal, newest, check)?;
    Ok((store, state))
}

/// Reads the log. A second thread applies the entries that exceed [`HELD_BYTES`].
fn read_log(
    wal: &mut dyn Wal,
    state: &mut State,
    snapshot_index: Option<u64>,
    spare_disk_bytes: &(dyn Fn() -> u64 + Sync),
    check: Check<'_>,
) -> Result<LogImage, RecoveryError> {
    let applied = state.applied();
    let (read, chunks) = mpsc::sync_channel::<Vec<Entry>>(RUNS_AHEAD);
    thread::scope(|scope| {
        let applying = scope.spawn(move || {
            for entries in chunks {
                replay_within(state, &entries, spare_disk_bytes(), &mut |state| {
                    state.take_account_changes().iter().for_each(AccountChange::log);
                })?;
            }
            Ok::<_, RecoveryError>(())
        });
        let mut begun = false;
        let image = log::reconcile(wal, &applied, snapshot_index, HELD_BYTES, &mut |mut entries| {
            if !std::mem::replace(&mut begun, true) {
                tracing::info!(after = applied.index, "applying a long log");
            }
            while !entries.is_empty() {
                check()?;
                let run = entries.drain(..run_length(&entries).max(1)).collect();
                read.send(run)
                    .map_err(|_| RecoveryError::Refused("the Raft log could not be applied".into()))?;
            }
            Ok(())
        });
        drop(read);
        // An apply error is the cause of a send error, so it takes precedence.
        match applying.join() {
            Ok(result) => result.and(image),
            Err(panic) => std::panic::resume_unwind(panic),
        }
    })
}

/// Opens the durable state and the log of a stopped member. The only modifications are those of a start: completing a snapshot installation
/// and rebuilding a sled store. The store is closed on return, so only a memory store can be written.
pub(super) fn open_offline(config: &Config, data_dir: &DataDir) -> Result<(State, Box<dyn Wal>, Recovered), RecoveryError> {
    if data_dir.identity().witness {
        return Err(RecoveryError::Refused(
            "this data directory belongs to a witness and contains no keys: use the directory of a member that stores data".into(),
        ));
    }
    check_formats(config, data_dir)?;
    let snapshot_dir = data_dir.snapshot_dir();
    let mut wal = wal::open(config.wal.engine, &data_dir.wal_dir(), config.wal.sync)?;
    let (store, state) = open_store(config, data_dir, wal.as_mut(), Purpose::Read, &mut || Ok(()))?;
    let newest = files::newest(&snapshot_dir)?.map(|(index, _)| index);
    let recovered = log::reconcile_bounds(wal.as_mut(), &state.applied(), newest)?;
    store.close()?;
    Ok((state, wal, recovered))
}

/// Opens the state from the store or a newer snapshot. A crash-safe store has a snapshot file only during an installation. It may then
/// contain partial data with any index, so the installation is repeated or continued. Other stores are empty after a crash.
fn open_state(store: &Arc<dyn KvStore>, data_dir: &DataDir, check: Check<'_>) -> Result<State, RecoveryError> {
    let newest = files::newest(&data_dir.snapshot_dir())?;
    if let Some((index, file)) = &newest
        && files::installed_bytes(file)?.is_some()
    {
        return continue_installation(store, *index, file);
    }
    let opened = State::open(store.clone());
    if let Err(error @ StateError::NewerState { .. }) = opened {
        // Close the store cleanly for the newer release.
        store.close()?;
        return Err(error.into());
    }
    let Some((index, file)) = newest else {
        return Ok(opened?);
    };
    let is_older = |state: &State| {
        let applied_index = state.applied().index;
        index > applied_index || (store.survives_crashes() && index == applied_index)
    };
    match opened {
        Ok(state) if !is_older(&state) => return Ok(state),
        Ok(_) => tracing::info!(index, "loading a snapshot"),
        Err(error) if store.survives_crashes() => {
            tracing::warn!(index, %error, "snapshot installation was interrupted; installing it again")
        }
        Err(error) => return Err(error.into()),
    }
    let loaded = if !store.keeps_records() {
        snapshot::fill_checked(&file, store.as_ref(), check).map(drop)
    } else if !store.survives_crashes() {
        snapshot::verify_checked(&file, check).and_then(|()| snapshot::fill_checked(&file, store.as_ref(), check).map(drop))
    } else if data_dir.unbound()?.is_some() {
        // The first start of a restored member needs the file again.
        snapshot::install(&file, store.as_ref()).map(drop)
    } else {
        snapshot::verify_file(&file).and_then(|_| snapshot::consume(&file, store.as_ref()))
    };
    loaded.map_err(|source| RecoveryError::of_state_file(file, source))?;
    Ok(State::open(store.clone())?)
}

/// Installs the rest of a snapshot, if there is any. The state is not opened earlier, because that can write to the store.
fn continue_installation(store: &Arc<dyn KvStore>, index: u64, file: &Path) -> Result<State, RecoveryError> {
    let lost = |problem: String| {
        RecoveryError::Refused(format!(
            "the installation of {} cannot continue: {problem}: {WAY_OUT}",
            file.display()
        ))
    };
    snapshot::consume(file, store.as_ref()).map_err(|error| match matches!(error, SnapshotError::Corrupt(_)) {
        true => lost(error.to_string()),
        false => error.into(),
    })?;
    let state = State::open(store.clone())?;
    match state.applied().index >= index {
        true => Ok(state),
        false => Err(lost("the store lacks the installed part".into())),
    }
}
