//! Opens the log with the configured engine.

use std::path::Path;

#[cfg(feature = "rocksdb")]
use super::rocksdb;
use super::{checked, files, raft_engine, sled};
use crate::wal::WalEngine;
use metcd_core::wal::{Wal, WalError};

/// Opens the log in `dir` and verifies every record. Creates the log if the directory is empty or missing.
///
/// If `sync` is false, a power failure can lose data. Use this only in tests.
///
/// # Errors
/// - `Refused` if the directory is in use, has another engine or a newer format, or this build lacks the engine.
/// - `Lost` if acknowledged data is missing (rule 9).
/// - `Corrupt` if a record is invalid.
///
/// In these cases, the stored entries remain unchanged.
pub fn open(engine: WalEngine, dir: &Path, sync: bool) -> Result<Box<dyn Wal>, WalError> {
    if !sync {
        tracing::warn!(path = %dir.display(), "wal.sync = false: a power failure can lose acknowledged writes");
    }
    open_quietly(engine, dir, sync)
}

/// Checks the engine and format of a directory like [`open`], without modifying it. A directory without a log passes.
///
/// # Errors
/// Returns `Refused`, or the error from reading the marker.
pub fn check(engine: WalEngine, dir: &Path) -> Result<(), WalError> {
    let marker = dir.join("FORMAT");
    if marker.exists() {
        files::read_format(&marker, Some(engine.name()))?;
    }
    Ok(())
}

/// Like [`open`], without the warning about disabled syncs.
pub(super) fn open_quietly(engine: WalEngine, dir: &Path, sync: bool) -> Result<Box<dyn Wal>, WalError> {
    Ok(match engine {
        WalEngine::Sled => Box::new(checked::Checked::open(sled::SledBackend::open(dir, sled::Options::new(sync))?)?),
        WalEngine::RaftEngine => Box::new(checked::Checked::open(raft_engine::RaftEngineBackend::open(dir, sync)?)?),
        WalEngine::RocksDb => open_rocksdb(dir, sync)?,
    })
}

/// Opens the sled engine with a custom size of the journal halves (default: 8 MiB) and proportional segments. A small journal repairs less
/// after a power failure, which tests use to expose data loss in sled.
///
/// # Errors
/// See [`open`].
pub fn open_sled_with_journal(dir: &Path, sync: bool, half_bytes: u64) -> Result<Box<dyn Wal>, WalError> {
    Ok(Box::new(checked::Checked::open(sled::SledBackend::open(
        dir,
        sled::Options {
            half_bytes,
            segment_bytes: 16 * half_bytes,
            ..sled::Options::new(sync)
        },
    )?)?))
}

#[cfg(feature = "rocksdb")]
fn open_rocksdb(dir: &Path, sync: bool) -> Result<Box<dyn Wal>, WalError> {
    Ok(Box::new(checked::Checked::open(rocksdb::RocksDbBackend::open(dir, sync)?)?))
}

#[cfg(not(feature = "rocksdb"))]
fn open_rocksdb(_dir: &Path, _sync: bool) -> Result<Box<dyn Wal>, WalError> {
    Err(WalError::Refused(
        "this build has no RocksDB: rebuild with `cargo build --release --features rocksdb`, or choose another wal.engine".to_owned(),
    ))
}
