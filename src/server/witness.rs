//! The settings of a witness.

use super::ServerError;
use crate::config::{Config, StoreBackend, WalEngine};
use crate::datadir::DataDir;
use crate::state::level::THIRD;

/// Minimum of `raft.keep_entries`. A member that returns while its peer is down can catch up only from these entries.
const KEEP_ENTRIES: u64 = 100_000;
/// Minimum number of initial members, including the witness.
const MIN_MEMBERS: usize = 3;

/// Overrides the settings that do not apply to a witness, so that it can share a configuration file with its peers.
pub(super) fn adapt(mut config: Config) -> Config {
    if config.node.witness {
        config.store.backend = StoreBackend::Memory;
        // sled needs up to 20 MB of additional memory under load.
        config.wal.engine = WalEngine::RaftEngine;
        config.raft.keep_entries = config.raft.keep_entries.max(KEEP_ENTRIES);
    }
    config
}

/// Rejects a feature level without witnesses, and a new cluster in which the witness would not add fault tolerance.
pub(super) fn check_first_start(config: &Config, data_dir: &DataDir) -> Result<(), ServerError> {
    if config.node.witness && config.cluster.feature_level.is_some_and(|level| level < THIRD) {
        return Err(ServerError::Config(format!(
            "a witness needs feature level {THIRD}: remove cluster.feature_level on all members"
        )));
    }
    if config.node.witness && data_dir.is_new() && !config.cluster.joins() && config.cluster.members.len() < MIN_MEMBERS {
        return Err(ServerError::Config(
            "a witness needs two members that store data: list all three with --member, or use --join".into(),
        ));
    }
    Ok(())
}
