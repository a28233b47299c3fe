//! Brings a state up to its log, without running Raft.

pub mod log;

use metcd_core::state::{ConfDecision, MAX_BATCH_RECORDS, State, StateError, run_length};
use raft::RawNode;
use raft::eraftpb::{ConfChangeV2, ConfState, Entry};
use raft::storage::MemStorage;

pub use log::{agrees, reconcile, reconcile_bounds};

/// The reason why an entry cannot be replayed.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    /// The state machine has failed.
    #[error(transparent)]
    State(#[from] StateError),
    /// Raft rejects the configuration change at this index.
    #[error("the configuration change at index {0} cannot be applied: {1}")]
    ConfChange(u64, raft::Error),
}

/// The changes that one step of the garbage collection scans. A transaction costs less if it lies within a step.
const GARBAGE_STEP: usize = 1024;

/// Applies entries, including configuration changes, and calls `after` after each batch.
///
/// The batches are as small as those of a running member, and the store collects its garbage before it grows.
///
/// # Errors
/// The state machine fails.
pub fn replay(state: &mut State, entries: &[Entry], after: &mut dyn FnMut(&mut State)) -> Result<(), ReplayError> {
    replay_within(state, entries, 0, after)
}

/// Like [`replay`]. With enough disk space above `limits.min_free_disk`, a store on disk keeps its garbage.
pub fn replay_within(
    state: &mut State,
    entries: &[Entry],
    spare_disk_bytes: u64,
    after: &mut dyn FnMut(&mut State),
) -> Result<(), ReplayError> {
    let mut rest = entries;
    while let Some(first) = rest.first() {
        let run = &rest[..run_length(rest)];
        if run.is_empty() {
            reconfigure(state, first)?;
            rest = &rest[1..];
            continue;
        }
        state.apply_within(run, MAX_BATCH_RECORDS, &|| {})?;
        after(state);
        while state.has_outgrown_its_compaction(spare_disk_bytes) {
            state.collect_garbage(GARBAGE_STEP)?;
        }
        let applied_index = state.reader().applied_index();
        rest = &rest[run.partition_point(|entry| entry.index <= applied_index)..];
    }
    Ok(())
}

fn reconfigure(state: &mut State, entry: &Entry) -> Result<(), ReplayError> {
    let current = state.applied().conf_state;
    let conf_state = match state.begin_conf(entry)? {
        ConfDecision::Refuse => current,
        ConfDecision::Apply(change) => conf_after(current, &change).map_err(|error| ReplayError::ConfChange(entry.index, error))?,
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{self, StoreBackend};
    use metcd_core::kv_store::{KvStore, MemoryStore};
    use metcd_core::state::command::{Body, Compact, Put};
    use metcd_core::testing::fixtures::{entry_of, single_member};
    use std::sync::Arc;

    /// Replays one entry for each list of commands. Returns the size of the store after each batch.
    fn sizes_of_replay(lists: impl IntoIterator<Item = Vec<Body>>) -> Vec<u64> {
        replay_into(Arc::new(MemoryStore::new()), u64::MAX, lists).0
    }

    /// Also returns whether garbage remains.
    fn replay_into(store: Arc<dyn KvStore>, spare_disk_bytes: u64, lists: impl IntoIterator<Item = Vec<Body>>) -> (Vec<u64>, bool) {
        let mut state = single_member(store.clone()).unwrap();
        let mut next_seq = 1;
        let entries = Vec::from_iter((2..).zip(lists).map(|(index, bodies)| {
            let first_seq = next_seq;
            next_seq += bodies.len() as u64;
            entry_of(index, first_seq, bodies)
        }));
        let mut sizes = Vec::new();
        replay_within(&mut state, &entries, spare_disk_bytes, &mut |_| sizes.push(store.bytes())).unwrap();
        assert_eq!(state.applied().index, entries.len() as u64 + 1);
        (sizes, state.has_garbage())
    }

    fn put(key: u64, bytes: usize) -> Body {
        Body::Put(Put {
            key: key.to_string().into(),
            value: vec![7; bytes].into(),
            ..Put::default()
        })
    }

    #[test]
    fn overwrites_with_compactions_do_not_accumulate() {
        let round = |number: u64| {
            let puts = (0..10).map(|key| vec![put(key, 100_000)]);
            puts.chain([vec![Body::Compact(Compact { revision: 1 + 10 * number })]])
        };
        let peak = sizes_of_replay((1..=40).flat_map(round)).into_iter().max().unwrap();
        assert!(peak < 4_000_000, "1 MB of keys and 1 MB of history need {peak} bytes");
    }

    /// Replays rounds that overwrite 10 MB of keys and compact them, and then 4 MB of puts.
    fn replay_into_sled(rounds: u64, spare_disk_bytes: u64) -> (Vec<u64>, bool) {
        let puts = |count: u64| (0..count).map(|key| vec![put(key, 100_000)]);
        let round = |number: u64| puts(100).chain([vec![Body::Compact(Compact { revision: 100 * number })]]);
        let dir = tempfile::tempdir().unwrap();
        let store = store::open(StoreBackend::Sled, dir.path()).unwrap();
        replay_into(store, spare_disk_bytes, (1..=rounds).flat_map(round).chain(puts(40)))
    }

    #[test]
    fn garbage_of_sled_waits_only_on_an_ample_disk() {
        assert!(replay_into_sled(2, 2 << 30).1);
        assert!(!replay_into_sled(2, 1 << 30).1);
    }

    #[test]
    fn garbage_of_many_compactions_does_not_accumulate_in_sled() {
        let peak = replay_into_sled(20, u64::MAX).0.into_iter().max().unwrap();
        assert!(peak < 120_000_000, "10 MB of keys and 10 MB of history need {peak} bytes");
    }

    #[test]
    fn short_entries_with_many_changes_are_separate_batches() {
        let many = Vec::from_iter((0..MAX_BATCH_RECORDS as u64 / 2).map(|key| put(key, 0)));
        assert_eq!(sizes_of_replay([many.clone(), many]).len(), 2);
    }
}
