//! Applies log entries without running Raft.

use raft::RawNode;
use raft::eraftpb::{ConfChangeV2, ConfState, Entry};
use raft::storage::MemStorage;

use super::RecoveryError;
use crate::state::{ConfDecision, State, run_length};

/// Applies entries, including configuration changes, and calls `after` after each batch.
///
/// # Errors
/// The state machine fails.
pub fn replay(state: &mut State, entries: &[Entry], after: &mut dyn FnMut(&mut State)) -> Result<(), RecoveryError> {
    let mut rest = entries;
    while let Some(first) = rest.first() {
        let (run, others) = rest.split_at(run_length(rest));
        if run.is_empty() {
            reconfigure(state, first)?;
            rest = &rest[1..];
            continue;
        }
        state.apply(run)?;
        after(state);
        rest = others;
    }
    Ok(())
}

fn reconfigure(state: &mut State, entry: &Entry) -> Result<(), RecoveryError> {
    let current = state.applied().conf_state;
    let conf_state = match state.begin_conf(entry)? {
        ConfDecision::Refuse => current,
        ConfDecision::Apply(change) => conf_after(current, &change).map_err(|error| {
            RecoveryError::Refused(format!(
                "the configuration change at index {} cannot be applied: {error}",
                entry.index
            ))
        })?,
    };
    state.finish_conf(entry, conf_state)?;
    Ok(())
}

/// Computes the new configuration with a temporary `RawNode`, because raft-rs has no other complete interface for it.
fn conf_after(current: ConfState, change: &ConfChangeV2) -> raft::Result<ConfState> {
    let config = raft::Config {
        id: current.voters.first().copied().unwrap_or(1),
        ..raft::Config::default()
    };
    let storage = MemStorage::new_with_conf_state(current);
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    RawNode::new(&config, storage, &logger)?.apply_conf_change(change)
}
