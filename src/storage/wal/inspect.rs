//! Read-only inspection of a log directory.
//!
//! Engines modify their files on open, so a temporary copy is opened instead.

use std::{
    fs::{self, File, Permissions, TryLockError},
    os::unix::fs::PermissionsExt as _,
    path::Path,
};

use metcd_core::wal::{Wal, WalError};
use tempfile::TempDir;

use super::error::io_error;
use super::fence;
use super::files::read_format;
use super::page_cache::reload_from_disk;
use crate::disk::Locked;
use crate::wal::WalEngine;

/// A log opened from a copy.
pub struct Inspected {
    wal: Result<Box<dyn Wal>, WalError>,
    facts: Facts,
    _copy: TempDir,
}

/// Metadata that is available even if the log cannot be opened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Facts {
    /// The engine that the marker file names.
    pub engine: String,
    /// The durability record, or the error from reading it.
    pub fence: Result<DurabilityFacts, String>,
}

/// The newest acknowledged state according to the durability record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DurabilityFacts {
    /// Number of atomic changes to the log.
    pub seq: u64,
    /// Term of the hard state.
    pub term: u64,
    /// Vote of the hard state, 0 for none.
    pub vote: u64,
    /// Index of the last entry.
    pub last_index: u64,
    /// Whether one of the two slots is corrupted. The reported state may then be outdated.
    pub is_corrupted: bool,
}

impl Inspected {
    /// Returns the metadata read without opening the log.
    #[must_use]
    pub fn facts(&self) -> &Facts {
        &self.facts
    }

    /// Returns the verified log, or the error that the server would report.
    pub fn wal(&self) -> Result<&dyn Wal, &WalError> {
        self.wal.as_deref()
    }
}

/// Replaces the path of the temporary copy with the original path in an error.
fn in_place_of(error: WalError, copy: &Path, dir: &Path) -> WalError {
    let relocate = |text: String| text.replace(&copy.display().to_string(), &dir.display().to_string());
    match error {
        WalError::Io { what, source } => WalError::Io {
            what: relocate(what),
            source,
        },
        WalError::Engine(text) => WalError::Engine(relocate(text)),
        WalError::Corrupt(text) => WalError::Corrupt(relocate(text)),
        WalError::Lost(text) => WalError::Lost(relocate(text)),
        WalError::Refused(text) => WalError::Refused(relocate(text)),
        WalError::Compacted { .. } => error,
    }
}

/// Copies the log in `dir` and opens the copy.
///
/// # Errors
/// Fails if `dir` is not a log directory, is in use, or cannot be copied. Corruption is reported by [`Inspected::wal`].
pub fn inspect(dir: &Path) -> Result<Inspected, WalError> {
    let format = read_format(&dir.join("FORMAT"), None)?;
    let _lock = lock_shared(&dir.join("LOCK"))?;
    reload_from_disk(dir, false)?;
    let copy = copy_of(dir)?;
    let fence = fence::read(&dir.join("fence"))
        .map_err(|e| e.to_string())
        .map(|(meta, _)| DurabilityFacts {
            seq: meta.seq,
            term: meta.hard_state.term,
            vote: meta.hard_state.vote,
            last_index: meta.last_index,
            is_corrupted: fence::has_corruption(&dir.join("fence")).unwrap_or(true),
        });
    let engine = match format.engine.as_str() {
        "sled" => WalEngine::Sled,
        "raft-engine" => WalEngine::RaftEngine,
        "rocksdb" => WalEngine::RocksDb,
        other => return Err(WalError::Refused(format!("unknown log engine {other}"))),
    };
    let wal = super::open::open_quietly(engine, copy.path(), false).map_err(|error| in_place_of(error, copy.path(), dir));
    Ok(Inspected {
        wal,
        facts: Facts {
            engine: format.engine,
            fence,
        },
        _copy: copy,
    })
}

fn lock_shared(path: &Path) -> Result<Option<Locked>, WalError> {
    let Ok(file) = File::open(path) else { return Ok(None) };
    match file.try_lock_shared() {
        Ok(()) => Ok(Some(Locked(file))),
        Err(TryLockError::WouldBlock) => Err(WalError::Refused(format!(
            "{} is in use by a running server",
            path.parent().unwrap_or(path).display()
        ))),
        Err(TryLockError::Error(source)) => Err(io_error("lock", path)(source)),
    }
}

/// A temporary copy of a directory, for this user only, and removed when dropped.
fn copy_of(dir: &Path) -> Result<TempDir, WalError> {
    let mut place = tempfile::Builder::new();
    let place = place.prefix("metcd-wal-").permissions(Permissions::from_mode(0o700));
    let copy = place.tempdir().map_err(io_error("make a copy of", dir))?;
    copy_content(dir, copy.path())?;
    Ok(copy)
}

/// Copies files and directories, byte for byte.
pub(crate) fn copy_tree(from: &Path, to: &Path) -> Result<(), WalError> {
    fs::create_dir(to).map_err(io_error("create", to))?;
    copy_content(from, to)
}

fn copy_content(from: &Path, to: &Path) -> Result<(), WalError> {
    for entry in fs::read_dir(from).map_err(io_error("list", from))? {
        let path = entry.map_err(io_error("list", from))?.path();
        let Some(name) = path.file_name() else { continue };
        if path.is_dir() {
            copy_tree(&path, &to.join(name))?;
        } else {
            fs::copy(&path, to.join(name)).map_err(io_error("copy", &path))?;
        }
    }
    Ok(())
}
