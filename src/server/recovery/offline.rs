//! Reads the data of a stopped member.

use std::path::Path;
use std::sync::Arc;

use metcd_core::kv_store::KvStore;
use metcd_core::state::State;
use metcd_setup::config::Config;
use metcd_setup::datadir::DataDir;
use metcd_storage::progress::Progress;
use metcd_storage::replay::replay;
use metcd_storage::snapshot::CHUNK_BYTES;
use metcd_storage::store::{Scratch, StoreBackend};

use super::{RecoveryError, start};

/// Size of one read from the log.
const READ_BYTES: u64 = 4 << 20;

/// Returns the state after applying the entire log, including entries not known to be committed, because a quorum may have acknowledged
/// them. Configuration changes are applied too: they determine whose proposals are valid, and thus the results of later commands.
///
/// The entries are not applied to the member's files. A disk store is first copied to `scratch`, which is deleted with the state.
///
/// # Errors
/// The same as at startup.
pub(super) fn latest_state(config: &Config, data_dir: &DataDir, scratch: &Path) -> Result<State, RecoveryError> {
    Ok(latest_with_committed_revision(config, data_dir, scratch)?.0)
}

/// Like [`latest_state`]. Also returns the last revision that is known to be committed.
pub(super) fn latest_with_committed_revision(config: &Config, data_dir: &DataDir, scratch: &Path) -> Result<(State, u64), RecoveryError> {
    let identity = data_dir.identity();
    if identity.cluster_id.is_none() || identity.node_id.is_none() {
        return Err(RecoveryError::Refused(
            "this member has not created or joined a cluster: there is nothing to recover".into(),
        ));
    }
    let (found, wal, log) = start::open_offline(config, data_dir)?;
    let mut state = match config.store.backend {
        StoreBackend::Memory => found,
        StoreBackend::Sled => copy(&found, Scratch::for_size(scratch, found.reader().logical_bytes())?)?,
        // The engine for small copies is sled, which needs more memory than this member did.
        StoreBackend::RocksDb => copy(&found, Scratch::for_size(scratch, u64::MAX)?)?,
    };
    let mut next = state.applied().index + 1;
    let mut apply_through = |last: u64| -> Result<u64, RecoveryError> {
        while next <= last {
            let entries = wal.entries(next, last + 1, READ_BYTES)?;
            next += entries.len() as u64;
            replay(&mut state, &entries, &mut |_| {})?;
        }
        Ok(state.reader().revision())
    };
    let committed_revision = apply_through(log.hard_state.commit.min(log.last_index))?;
    apply_through(log.last_index)?;
    Ok((state, committed_revision))
}

fn copy(state: &State, copy: Arc<dyn KvStore>) -> Result<State, RecoveryError> {
    let mut view = state.snapshot_view();
    let mut progress = Progress::new("copying the store", view.estimated_bytes().unwrap_or(0));
    while let Some(records) = view.next_records(CHUNK_BYTES)? {
        progress.reach(copy.bytes());
        copy.write(records.into())?;
    }
    Ok(State::open(copy)?)
}
