//! The settings of a witness. They apply to every command that loads the configuration.

use std::path::Path;

use metcd_storage::store::StoreBackend;
use metcd_storage::wal::WalEngine;

use super::Config;
use super::advice::{IN_MEMBER_LIST, JOIN};

/// Minimum of `raft.keep_entries`. A member that returns while its peer is down can catch up only from these entries.
const KEEP_ENTRIES: u64 = 100_000;
/// Minimum number of initial members, including the witness.
const MIN_MEMBERS: usize = 3;

/// Overrides the settings that do not apply to a witness, so that it can share a configuration file with its peers.
pub(super) fn adapt(config: &mut Config) {
    if config.node.witness {
        config.store.backend = StoreBackend::Memory;
        config.wal.engine = engine(&config.node.data_dir, cfg!(target_os = "linux"));
        config.raft.keep_entries = config.raft.keep_entries.max(KEEP_ENTRIES);
    }
}

/// Returns the engine of the log. sled needs up to 20 MB of additional memory under load, but raft-engine is durable only on Linux.
fn engine(data_dir: &Path, is_linux: bool) -> WalEngine {
    let stored = || {
        let identity: toml::Table = std::fs::read_to_string(data_dir.join("identity.toml")).ok()?.parse().ok()?;
        let name = identity.get("wal_engine")?.as_str()?;
        [WalEngine::Sled, WalEngine::RaftEngine]
            .into_iter()
            .find(|engine| engine.name() == name)
    };
    // The engine of a data directory cannot change.
    stored().unwrap_or(if is_linux { WalEngine::RaftEngine } else { WalEngine::Sled })
}

impl Config {
    /// Rejects a new cluster in which this member is a witness and would not add fault tolerance.
    ///
    /// # Errors
    /// The message names the remedy.
    pub fn check_witness_can_create(&self) -> Result<(), String> {
        match self.node.witness && self.cluster.members.len() < MIN_MEMBERS {
            true => Err(format!(
                "a witness needs two members that store data: list all three {IN_MEMBER_LIST}, or use {JOIN}"
            )),
            false => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_witness_gets_a_durable_log_on_macos_and_an_existing_one_keeps_its_log() {
        let directory = tempfile::tempdir().unwrap();
        let engines = || [true, false].map(|is_linux| engine(directory.path(), is_linux));
        assert_eq!(engines(), [WalEngine::RaftEngine, WalEngine::Sled]);
        for stored in [WalEngine::RaftEngine, WalEngine::Sled] {
            std::fs::write(directory.path().join("identity.toml"), format!("wal_engine = {:?}", stored.name())).unwrap();
            assert_eq!(engines(), [stored; 2]);
        }
    }
}
