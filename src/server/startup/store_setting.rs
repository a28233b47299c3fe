//! Decides whether a start changes the store, and bounds the disk space and the memory of that change.

use std::io;

use metcd_setup::config::{Config, Loaded};
use metcd_setup::datadir::{self, DataDir, Identity};
use metcd_storage::disk;
use metcd_storage::snapshot::Check;
use metcd_storage::store::StoreBackend;

use super::{ServerError, memory};
use crate::recovery::store_change;

const KEY: &str = "store.backend";

/// Without a setting, selects the store that the data directory has. Returns a line for the log if that is not the default.
pub fn keep_stored_backend(loaded: &mut Loaded) -> Option<String> {
    if loaded.is_given(KEY) || loaded.config.node.witness {
        return None;
    }
    let stored = datadir::store_backend_of(&loaded.config.node.data_dir)?;
    if stored == loaded.config.store.backend {
        return None;
    }
    loaded.config.store.backend = stored;
    loaded.origins.insert(KEY, "the data directory".to_owned());
    Some(format!(
        "{KEY} is not set, so this member keeps the {} store of its data directory",
        stored.name()
    ))
}

/// Whether a start can change the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreSetting {
    /// The configuration of another program does not show whether its value was chosen, so a directory with another store is an error.
    Default,
    /// The value was chosen, or comes from [`keep_stored_backend`].
    Explicit,
}

impl StoreSetting {
    /// Returns the configuration with which the data directory is opened.
    pub(super) fn before_change(self, config: &Config) -> Config {
        // Opening the directory reports an unreadable identity.
        let identity = Identity::read(&config.node.data_dir).ok().flatten();
        let bound = identity.filter(|identity| self == StoreSetting::Explicit && identity.cluster_id.is_some());
        let stored = bound.and_then(|identity| StoreBackend::named(&identity.store_backend));
        store_change::with_backend(config, stored.unwrap_or(config.store.backend))
    }

    /// Changes the store if the setting asks for that.
    pub(super) fn apply(self, config: &Config, data_dir: &mut DataDir, check_stop: Check<'_>) -> Result<(), ServerError> {
        let from = self.before_change(config).store.backend;
        if from == config.store.backend {
            return Ok(());
        }
        let dir = data_dir.store_dir();
        let check = &mut || {
            check_stop()?;
            if config.store.backend == StoreBackend::Memory {
                return memory::check_reserve();
            }
            let space = disk::space(&dir)?;
            let min_free = space.min_free(config.limits.min_free_disk);
            if space.free < min_free {
                return Err(io::Error::other(format!(
                    "the free disk space has fallen below {} MiB (limits.min_free_disk)",
                    min_free >> 20
                )));
            }
            Ok(())
        };
        Ok(store_change::change(config, from, data_dir, check)?)
    }
}
