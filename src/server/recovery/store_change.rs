//! Moves the state of a starting member into the store of another engine.
//!
//! The new store is built in `store/next`, from a snapshot of the old store and the committed entries after it.
//!
//! *Invariants*
//! - The rename of the file `STORE` is the commit point. The new store is durable and verified before it, and the old store is intact.
//! - `store/next` exists until `identity.toml` and the files of the engines agree with `STORE`.
//! - No entry of the log is removed, and a store that does not survive crashes has its snapshot before the commit point.

use std::path::{Path, PathBuf};

use metcd_core::state::State;
use metcd_core::wal::Wal;
use metcd_setup::config::Config;
use metcd_setup::datadir::DataDir;
use metcd_storage::progress::Progress;
use metcd_storage::replay::{log, replay};
use metcd_storage::snapshot::{self, Check, files};
use metcd_storage::store::{self, StoreBackend};
use metcd_storage::{disk, wal};

use super::{RecoveryError, start, suspect};

/// The snapshot of a store on disk. Each start removes a file with such a name.
const COPY_NAME: &str = "store-change.tmp";
/// The entries between two checks.
const READ_BYTES: u64 = 1 << 20;

/// Returns the configuration with another store.
pub(crate) fn with_backend(config: &Config, backend: StoreBackend) -> Config {
    let mut config = config.clone();
    config.store.backend = backend;
    config
}

fn finish(data_dir: &mut DataDir) -> Result<(), RecoveryError> {
    files::remove_incomplete(&data_dir.snapshot_dir())?;
    Ok(data_dir.finish_store_change()?)
}

/// Changes the store from the engine `from` to that of the configuration.
pub(crate) fn change(config: &Config, from: StoreBackend, data_dir: &mut DataDir, check: Check<'_>) -> Result<(), RecoveryError> {
    let (dir, to) = (data_dir.store_dir(), config.store.backend);
    // A restored member has only a snapshot before its first start.
    if store::stored_backend(&dir)?.is_none() && !data_dir.identity().has_log {
        return Ok(data_dir.note_store_backend(to)?);
    }
    data_dir.check_log()?;
    tracing::info!(from = from.name(), to = to.name(), "changing the store");
    let next = data_dir.next_store_dir();
    if let Err(error) = build(&with_backend(config, from), to, data_dir, &next, check) {
        if let Err(error) = finish(data_dir) {
            tracing::warn!(%error, "cannot remove the incomplete store, the next start removes it");
        }
        let (from, to) = (from.name(), to.name());
        return Err(RecoveryError::Refused(format!(
            "cannot change the store in {} from {from} to {to}: {error}. The old store is kept: correct the cause, or start with \
             store.backend = \"{from}\"",
            dir.display()
        )));
    }
    store::adopt(&next, &dir)?;
    finish(data_dir)?;
    tracing::info!(to = to.name(), "changed the store");
    Ok(())
}

/// Creates the closed and verified store in `next`.
fn build(old: &Config, to: StoreBackend, data_dir: &DataDir, next: &Path, check: Check<'_>) -> Result<(), RecoveryError> {
    let snapshot_dir = data_dir.snapshot_dir();
    disk::create_dir_durably(next)?;
    let Some((index, file)) = snapshot_of_store(old, data_dir, check)? else {
        return Ok(store::open(to, next)?.close()?);
    };
    let mut store = store::open(to, next)?;
    snapshot::fill_checked(&file, &*store, check)?;
    let mut state = State::open(store.clone())?;
    state.set_member(data_dir.node_id().unwrap_or_default());
    // The log can hold most of the data. A lack of space must show while the old store exists.
    apply_committed(
        &mut *wal::open(old.wal.engine, &data_dir.wal_dir(), old.wal.sync)?,
        &mut state,
        check,
    )?;
    state.prepare_close()?;
    let expected = (state.applied(), Some(state.snapshot_view().hash()));
    store.close()?;
    if store.keeps_records() {
        drop((state, store));
        store = store::open(to, next)?;
        state = State::open(store.clone())?;
    }
    if (state.applied(), suspect::hash_of_values(&state, "verifying the new store", check)?) != expected {
        return Err(RecoveryError::Refused("the hash of the new store differs".into()));
    }
    store.close()?;
    if !store.survives_crashes() {
        files::adopt(&file, &snapshot_dir, index)?;
        files::remove_older(&snapshot_dir, index)?;
    }
    Ok(())
}

/// Returns the index and the file of a snapshot after which the log continues, or `None` if the new store can start empty.
fn snapshot_of_store(old: &Config, data_dir: &DataDir, check: Check<'_>) -> Result<Option<(u64, PathBuf)>, RecoveryError> {
    let snapshot_dir = data_dir.snapshot_dir();
    let newest = files::newest(&snapshot_dir)?;
    // The first start of a restored member still changes its snapshot.
    if newest.is_some() && data_dir.unbound()?.is_some() {
        return Ok(None);
    }
    // The data can have outgrown the memory, so this store is not loaded.
    if old.store.backend == StoreBackend::Memory {
        store::open(StoreBackend::Memory, &data_dir.store_dir())?;
        return Ok(newest);
    }
    let (found, _) = start::open_checked(old, data_dir, None, start::Purpose::Read, check)?;
    found.store.close()?;
    let view = found.state.snapshot_view();
    let index = view.applied.index;
    let log = &found.image.recovered;
    if !(log.start.index..=log.last_index).contains(&index) {
        return Err(RecoveryError::Refused(format!(
            "the log does not contain entry {index} of the old store"
        )));
    }
    if index == 0 {
        return Ok(None);
    }
    let file = snapshot_dir.join(COPY_NAME);
    let mut progress = Progress::new("copying the old store", view.estimated_bytes().unwrap_or(0));
    snapshot::write_file_checked(view, &file, &mut |bytes| {
        progress.reach(bytes);
        check()
    })?;
    Ok(Some((index, file)))
}

fn apply_committed(wal: &mut dyn Wal, state: &mut State, check: Check<'_>) -> Result<(), RecoveryError> {
    let first = state.applied().index;
    let log = log::reconcile_bounds(wal, &state.applied(), Some(first))?;
    let last = log.hard_state.commit.min(log.last_index);
    let mut progress = Progress::new("applying the Raft log to the new store", last.saturating_sub(first));
    while state.applied().index < last {
        check()?;
        let entries = wal.entries(state.applied().index + 1, last + 1, READ_BYTES)?;
        replay(state, &entries, &mut |_| {})?;
        progress.reach(state.applied().index - first);
    }
    Ok(())
}
