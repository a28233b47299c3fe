//! Log backend for RocksDB (Cargo feature `rocksdb`).
//!
//! Each unit is one synced write batch. RocksDB syncs the files and directories that it creates. Its own WAL is recovered up to the first
//! invalid record, which is treated as a torn write. If the durability record shows later acknowledged data, opening fails and the log
//! remains unchanged.

use std::{ops::ControlFlow, path::Path};

use ::rocksdb::{DB, DBRecoveryMode, Direction, IteratorMode, Options, ReadOptions, WriteBatch, WriteOptions};
use metcd_core::wal::{WalError, WalStats};

use super::checked::{Backend, Visit, agree};
use super::engine_files::EngineFiles;
use super::error::io_error;
use super::fence;
use super::record::{Meta, Remove, Unit};
use crate::engines::rocksdb::cut_torn_manifest;

const META_KEY: &[u8] = b"m";
const MEMTABLE_BYTES: usize = 16 * 1024 * 1024;
const LOG_BYTES: u64 = 32 * 1024 * 1024;
const KEY_BYTES: usize = 9;
/// If fewer entries remain after log compaction, disk space is reclaimed immediately.
const SHORT_LOG: usize = 64;

/// The RocksDB [`Backend`].
pub(crate) struct RocksDbBackend {
    db: DB,
    write: WriteOptions,
    files: EngineFiles,
}

impl RocksDbBackend {
    /// Opens or creates the log.
    pub(crate) fn open(dir: &Path, sync: bool) -> Result<Self, WalError> {
        let (db, files) = EngineFiles::open(dir, "rocksdb", sync, open_db)?;
        Ok(Self {
            db,
            write: WriteOptions::default(),
            files,
        })
    }
}

/// Opens or creates the database, which may end in a write that was torn.
fn open_db(files: &Path, fence: &Path) -> Result<DB, WalError> {
    cut_torn_manifest(files).map_err(io_error("repair", files))?;
    match DB::open(&options(DBRecoveryMode::TolerateCorruptedTailRecords), files) {
        Err(error) if error.kind() == ::rocksdb::ErrorKind::Corruption => {}
        opened => return opened.map_err(engine_error),
    }
    // Opening for writing discards all data after the invalid record. First check in read-only mode that none of it was acknowledged.
    let up_to_the_damage = options(DBRecoveryMode::PointInTime);
    let found = DB::open_for_read_only(&up_to_the_damage, files, false).map_err(engine_error)?;
    agree(found.get(META_KEY).map_err(engine_error)?, Some(fence::read(fence)?.0))?;
    drop(found);
    tracing::info!(
        path = %files.display(),
        "discarded a torn write at the end of the log that was never acknowledged"
    );
    DB::open(&up_to_the_damage, files).map_err(engine_error)
}

fn options(recovery: DBRecoveryMode) -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.set_paranoid_checks(true);
    options.set_wal_recovery_mode(recovery);
    options.set_write_buffer_size(MEMTABLE_BYTES);
    options.set_max_write_buffer_number(2);
    options.set_max_total_wal_size(LOG_BYTES);
    options.set_max_background_jobs(2);
    // One large flush at the end of a table file would delay appends to the log.
    options.set_bytes_per_sync(2 << 20);
    options.set_max_manifest_file_size(crate::engines::rocksdb::MAX_MANIFEST_BYTES);
    options.set_keep_log_file_num(2);
    options.set_max_open_files(64);
    options
}

fn entry_key(index: u64) -> [u8; KEY_BYTES] {
    let mut key = [b'e'; KEY_BYTES];
    key[1..].copy_from_slice(&index.to_be_bytes());
    key
}

impl RocksDbBackend {
    fn is_short_behind(&self, index: u64) -> Result<bool, WalError> {
        let mut read = ReadOptions::default();
        read.set_iterate_upper_bound(entry_key(u64::MAX).to_vec());
        let mut entries = self.db.raw_iterator_opt(read);
        entries.seek(entry_key(index + 1));
        for _ in 0..SHORT_LOG {
            if !entries.valid() {
                break;
            }
            entries.next();
        }
        entries.status().map_err(engine_error)?;
        Ok(!entries.valid())
    }

    /// Reclaims disk space. The log is compacted this far only if the disk is nearly full, and RocksDB would otherwise retain about 100 MB
    /// until more data is written.
    fn reclaim_space(&self) -> Result<(), WalError> {
        self.db.flush().map_err(engine_error)?;
        self.db.compact_range(Some(entry_key(0)), Some(entry_key(u64::MAX)));
        Ok(())
    }
}

impl Backend for RocksDbBackend {
    fn name(&self) -> &'static str {
        "rocksdb"
    }

    fn meta(&self) -> Result<Option<Vec<u8>>, WalError> {
        self.db.get(META_KEY).map_err(engine_error)
    }

    fn fence(&self) -> Result<Option<Meta>, WalError> {
        Ok(Some(self.files.fence.found().clone()))
    }

    fn update_durability_record(&mut self, meta: &Meta) -> Result<(), WalError> {
        self.files.fence.raise(meta)
    }

    fn read(&self, low: u64, high: u64, visit: &mut Visit<'_>) -> Result<(), WalError> {
        let mut read = ReadOptions::default();
        read.set_verify_checksums(true);
        read.set_iterate_upper_bound(entry_key(high).to_vec());
        for item in self.db.iterator_opt(IteratorMode::From(&entry_key(low), Direction::Forward), read) {
            let (key, record) = item.map_err(engine_error)?;
            let index = key.strip_prefix(b"e").and_then(|rest| rest.try_into().ok()).map(u64::from_be_bytes);
            let index = index.ok_or_else(|| WalError::Corrupt(format!("invalid key {key:?}")))?;
            if visit(index, &record)? == ControlFlow::Break(()) {
                break;
            }
        }
        Ok(())
    }

    fn commit(&mut self, unit: Unit) -> Result<(), WalError> {
        let mut batch = WriteBatch::default();
        match unit.remove {
            Remove::Nothing => {}
            Remove::Suffix { from, to } => batch.delete_range(entry_key(from), entry_key(to + 1)),
            Remove::Prefix { to } => batch.delete_range(entry_key(0), entry_key(to + 1)),
            Remove::All => batch.delete_range(entry_key(0), entry_key(u64::MAX)),
        }
        for (index, record) in &unit.records {
            batch.put(entry_key(*index), record);
        }
        batch.put(META_KEY, &unit.meta);
        self.files
            .write(|sync| {
                self.write.set_sync(sync);
                self.db.write_opt(batch, &self.write)
            })
            .map_err(engine_error)?;
        if let Remove::Prefix { to } = unit.remove {
            // Delete files below the log start immediately instead of waiting for a RocksDB compaction.
            self.db.delete_file_in_range(entry_key(0), entry_key(to)).map_err(engine_error)?;
            if self.is_short_behind(to)? {
                self.reclaim_space()?;
            }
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
fn engine_error(error: ::rocksdb::Error) -> WalError {
    match error.kind() {
        ::rocksdb::ErrorKind::Corruption => WalError::Corrupt(error.into_string()),
        ::rocksdb::ErrorKind::IOError => WalError::Io {
            what: "rocksdb".to_owned(),
            source: std::io::Error::other(error.into_string()),
        },
        _ => WalError::Engine(format!("rocksdb: {}", error.into_string())),
    }
}
