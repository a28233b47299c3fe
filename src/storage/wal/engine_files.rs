//! The directory of an engine that syncs its own files: raft-engine or RocksDB.

use std::path::Path;
use std::time::{Duration, Instant};

use metcd_core::wal::{WalError, WalStats};

use super::fence::DurabilityRecord;
use super::files::{Claim, DirBytes};

/// Holds the lock of the directory, so it must be dropped after the engine.
pub(super) struct EngineFiles {
    pub(super) fence: DurabilityRecord,
    sync: bool,
    syncs: u64,
    sync_time: Duration,
    bytes: DirBytes,
    _claim: Claim,
}

impl EngineFiles {
    /// Locks the directory and opens or creates the engine. `open` gets the paths of the engine and of the durability record.
    pub(super) fn open<E>(
        dir: &Path,
        name: &'static str,
        sync: bool,
        open: impl FnOnce(&Path, &Path) -> Result<E, WalError>,
    ) -> Result<(E, EngineFiles), WalError> {
        let mut claim = Claim::take(dir, name, sync)?;
        let fence_path = dir.join("fence");
        if claim.fresh {
            DurabilityRecord::create(&fence_path)?;
        }
        let engine_path = dir.join(name);
        let engine = open(&engine_path, &fence_path)?;
        claim.commit()?;
        let files = EngineFiles {
            fence: DurabilityRecord::open(&fence_path, sync)?,
            sync,
            syncs: 0,
            sync_time: Duration::ZERO,
            bytes: DirBytes::new(vec![engine_path]),
            _claim: claim,
        };
        Ok((engine, files))
    }

    /// Runs one write of the engine, which must sync if its argument is set.
    pub(super) fn write<T, E>(&mut self, write: impl FnOnce(bool) -> Result<T, E>) -> Result<(), E> {
        let begun = Instant::now();
        write(self.sync)?;
        if self.sync {
            self.syncs += 1;
            self.sync_time += begun.elapsed();
        }
        Ok(())
    }

    pub(super) fn stats(&self) -> WalStats {
        WalStats {
            bytes: self.bytes.get(),
            syncs: self.syncs + self.fence.syncs(),
            sync_time: self.sync_time,
        }
    }
}
