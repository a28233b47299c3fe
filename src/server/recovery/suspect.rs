//! Decides at the start what happens to a store that may be corrupted or incomplete.

use metcd_core::state::State;
use metcd_core::wal::Wal;
use metcd_setup::datadir::DataDir;
use metcd_storage::progress::Progress;
use metcd_storage::replay::log;
use metcd_storage::snapshot::{self, Check, SnapshotError, files};
use metcd_storage::store::{self, MemberStore};

use super::RecoveryError;

/// Discards a closed sled store that has failed a read, if the snapshot and the log can replace it. Opening the log has verified its entries.
pub(super) fn discard_corrupted_store(data_dir: &DataDir, wal: &dyn Wal, check: Check<'_>) -> Result<(), RecoveryError> {
    let dir = data_dir.store_dir();
    if !store::has_failed_read(&dir) {
        return Ok(());
    }
    let mut is_stopped = false;
    let mut intact_index = 0;
    if let Some((index, file)) = files::newest(&data_dir.snapshot_dir())? {
        match snapshot::verify_checked(&file, &mut || check().inspect_err(|_| is_stopped = true)) {
            Ok(()) => intact_index = index,
            Err(error @ SnapshotError::Io { .. }) if is_stopped => return Err(error.into()),
            // The store has the only copy of its intact keys.
            Err(error) => {
                tracing::warn!(file = %file.display(), %error, "the corrupted store is kept, because its snapshot cannot be read either");
                return Ok(());
            }
        }
    }
    if intact_index < wal.recovered().start.index {
        tracing::warn!("the corrupted store is kept, because the snapshot before its log is missing");
        return Ok(());
    }
    tracing::warn!("the store has failed a read, rebuilding it from the newest snapshot and the log");
    Ok(store::discard_at_next_open(&dir)?)
}

/// Fails if the store is older than its durability record, and has only a part of a snapshot. The rest would hide a gap in that part.
pub(super) fn check_installation(store: &dyn MemberStore, data_dir: &DataDir) -> Result<(), RecoveryError> {
    if let Some(loss) = store.suspected_loss()
        && let Some((_, file)) = files::newest(&data_dir.snapshot_dir())?
        && snapshot::is_partly_installed(&file)?
    {
        return Err(loss.into());
    }
    Ok(())
}

/// Fails if the store is older than its durability record, unless the store and the log prove that nothing is missing.
///
/// Up to 0.6.0, a sync could record the batch of a replaced store. A real loss leaves a prefix of the batches. That is an older state, which
/// the log may complete, or the start of a snapshot. The members and the users precede the keys in a snapshot.
pub(super) fn check_for_loss(
    store: &dyn MemberStore,
    state: &State,
    wal: &mut dyn Wal,
    snapshot_index: Option<u64>,
    check: Check<'_>,
) -> Result<(), RecoveryError> {
    let Some(loss) = store.suspected_loss() else { return Ok(()) };
    let applied = state.applied();
    let bounds = log::reconcile_bounds(wal, &applied, snapshot_index)?;
    if !log::agrees(wal, bounds.start, bounds.last_index, &applied)? {
        return Err(loss.into());
    }
    let reader = state.reader();
    let lacks_members = applied.index > 0 && reader.members().is_empty();
    let lacks_users = reader.is_auth_enabled() && reader.users().is_empty();
    if lacks_members || lacks_users {
        return Err(loss.into());
    }
    let mut checked = Ok(());
    let mut progress = Progress::new("verifying the history", 0);
    let has_whole_history = reader.has_whole_history(&mut || {
        progress.reach(0);
        checked = check();
        checked.is_ok()
    })?;
    checked?;
    if !has_whole_history {
        return Err(loss.into());
    }
    if hash_of_values(state, "verifying the store", check)? != Some(state.snapshot_view().hash()) {
        return Err(loss.into());
    }
    store.dismiss_loss()?;
    tracing::warn!("the store was older than its durability record, but the store and the log are complete; the record is corrected");
    Ok(())
}

/// Reads each current value. Returns `None` if one is missing or corrupted.
pub(super) fn hash_of_values(state: &State, step: &'static str, check: Check<'_>) -> std::io::Result<Option<u128>> {
    let reader = state.reader();
    let mut checked = Ok(());
    let mut progress = Progress::new(step, 0);
    let hash = reader.recompute_hash_paced(reader.revision(), &mut || {
        progress.reach(0);
        checked = check();
        checked.is_ok()
    });
    checked?;
    Ok(hash.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read a value of the store");
        None
    }))
}
