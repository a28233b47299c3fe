//! Log backend for TiKV's raft-engine.
//!
//! Records are stored as entries of one *region*. A reset switches to the next region, so that one atomic batch discards the old log and
//! starts the new log. The meta record and the region number are key-values of [`META_REGION`].
//!
//! Workarounds for raft-engine 0.4:
//! - It does not sync the directory after creating its first files, so this is done on open.
//! - Syncing an empty batch has no effect, so each unit is written and synced as one batch.
//! - Recovery truncates the last file at the first corrupted batch, even if valid batches follow. The durability record detects this.

use std::{ops::ControlFlow, path::Path};

use ::raft_engine::{Command, Config, Engine, LogBatch, MessageExt, ReadableSize, RecoveryMode};
use metcd_core::wal::{WalError, WalStats};
use raft::eraftpb::Entry;

use super::checked::{Backend, Visit};
use super::engine_files::EngineFiles;
use super::files::sync_tree;
use super::record::{Meta, Remove, Unit};

/// Holds the key-values; entries are in regions above it.
const META_REGION: u64 = 1;
const META_KEY: &[u8] = b"meta";
const REGION_KEY: &[u8] = b"region";
const FILE_BYTES: u64 = 16 * 1024 * 1024;
/// Log size above which files are purged. Live entries can span two files.
const PURGE_BYTES: u64 = 64 * 1024 * 1024;

/// Each record is stored as the data of a Raft entry.
struct Stored;

impl MessageExt for Stored {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

/// The raft-engine [`Backend`].
pub(crate) struct RaftEngineBackend {
    engine: Engine,
    region: u64,
    files: EngineFiles,
}

impl RaftEngineBackend {
    /// Opens or creates the log.
    pub(crate) fn open(dir: &Path, sync: bool) -> Result<Self, WalError> {
        let (engine, files) = EngineFiles::open(dir, "raft-engine", sync, |files, _| open_engine(files, sync))?;
        let region = match engine.get(META_REGION, REGION_KEY) {
            Some(raw) => u64::from_le_bytes(
                raw.try_into()
                    .map_err(|_| WalError::Corrupt("the region number is invalid".to_owned()))?,
            ),
            None => META_REGION + 1,
        };
        Ok(Self { engine, region, files })
    }
}

fn open_engine(files: &Path, sync: bool) -> Result<Engine, WalError> {
    let config = Config {
        dir: files.to_string_lossy().into_owned(),
        recovery_mode: RecoveryMode::TolerateTailCorruption,
        recovery_threads: 2,
        batch_compression_threshold: ReadableSize(0),
        target_file_size: ReadableSize(FILE_BYTES),
        purge_threshold: ReadableSize(PURGE_BYTES),
        // A recycled file would end with stale frames.
        enable_log_recycle: false,
        ..Config::default()
    };
    let engine = Engine::open(config).map_err(engine_error)?;
    if sync {
        sync_tree(files)?;
    }
    Ok(engine)
}

impl Backend for RaftEngineBackend {
    fn name(&self) -> &'static str {
        "raft-engine"
    }

    fn meta(&self) -> Result<Option<Vec<u8>>, WalError> {
        Ok(self.engine.get(META_REGION, META_KEY))
    }

    fn fence(&self) -> Result<Option<Meta>, WalError> {
        Ok(Some(self.files.fence.found().clone()))
    }

    fn update_durability_record(&mut self, meta: &Meta) -> Result<(), WalError> {
        self.files.fence.raise(meta)
    }

    fn read(&self, low: u64, high: u64, visit: &mut Visit<'_>) -> Result<(), WalError> {
        let Some((first, last)) = self.engine.first_index(self.region).zip(self.engine.last_index(self.region)) else {
            return Ok(());
        };
        let mut fetched = Vec::new();
        // The visitor can stop at any entry. The engine caches its last block, so the entries of a block need only one read.
        for index in low.max(first)..high.min(last + 1) {
            self.engine
                .fetch_entries_to::<Stored>(self.region, index, index + 1, None, &mut fetched)
                .map_err(engine_error)?;
            if let Some(entry) = fetched.pop()
                && visit(entry.index, &entry.data)? == ControlFlow::Break(())
            {
                break;
            }
        }
        Ok(())
    }

    fn commit(&mut self, unit: Unit) -> Result<(), WalError> {
        let mut batch = LogBatch::with_capacity(unit.records.len() + 4);
        match unit.remove {
            // raft-engine truncates automatically when new entries overlap the log.
            Remove::Nothing | Remove::Suffix { .. } => {}
            Remove::Prefix { to } => batch.add_command(self.region, Command::Compact { index: to + 1 }),
            Remove::All => {
                batch.add_command(self.region, Command::Clean);
                self.region += 1;
                batch
                    .put(META_REGION, REGION_KEY.to_vec(), self.region.to_le_bytes().to_vec())
                    .map_err(engine_error)?;
            }
        }
        let entries: Vec<Entry> = unit
            .records
            .into_iter()
            .map(|(index, record)| Entry {
                index,
                data: record,
                ..Entry::default()
            })
            .collect();
        batch.add_entries::<Stored>(self.region, &entries).map_err(engine_error)?;
        batch.put(META_REGION, META_KEY.to_vec(), unit.meta).map_err(engine_error)?;
        self.files.write(|sync| self.engine.write(&mut batch, sync)).map_err(engine_error)?;
        if matches!(unit.remove, Remove::Prefix { .. } | Remove::All) {
            self.engine.purge_expired_files().map_err(engine_error)?;
        }
        Ok(())
    }

    fn check_background(&self) -> Result<(), WalError> {
        self.files.fence.check()
    }

    fn close(&mut self) -> Result<(), WalError> {
        self.files.fence.close()
    }

    fn stats(&self) -> WalStats {
        self.files.stats()
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "all other errors are internal to the engine")]
fn engine_error(error: ::raft_engine::Error) -> WalError {
    match error {
        ::raft_engine::Error::Io(source) => WalError::Io {
            what: "raft-engine".to_owned(),
            source,
        },
        ::raft_engine::Error::Corruption(what) => WalError::Corrupt(what),
        other => WalError::Engine(format!("raft-engine: {other}")),
    }
}
