//! The settings of a witness. They apply to every command that loads the configuration.

use super::{Config, StoreBackend, WalEngine};

/// Minimum of `raft.keep_entries`. A member that returns while its peer is down can catch up only from these entries.
const KEEP_ENTRIES: u64 = 100_000;
/// Minimum number of initial members, including the witness.
const MIN_MEMBERS: usize = 3;

/// Overrides the settings that do not apply to a witness, so that it can share a configuration file with its peers.
pub(super) fn adapt(config: &mut Config) {
    if config.node.witness {
        config.store.backend = StoreBackend::Memory;
        // sled needs up to 20 MB of additional memory under load.
        config.wal.engine = WalEngine::RaftEngine;
        config.raft.keep_entries = config.raft.keep_entries.max(KEEP_ENTRIES);
    }
}

impl Config {
    /// Rejects a new cluster in which this member is a witness and would not add fault tolerance.
    ///
    /// # Errors
    /// The message names the remedy.
    pub fn check_witness_can_create(&self) -> Result<(), String> {
        match self.node.witness && self.cluster.members.len() < MIN_MEMBERS {
            true => Err("a witness needs two members that store data: list all three with --member, or use --join".into()),
            false => Ok(()),
        }
    }
}
