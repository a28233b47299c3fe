//! The log directory: its lock, its marker file, and the syncs required by creations and renames (rule 4).
//!
//! ```text
//! LOCK         held by the process that has the log open
//! FORMAT       engine, format version and a random ID in one checksummed line, written last during creation
//! CREATING     present during creation (without FORMAT, the directory can be discarded)
//! fence        the durability record
//! journal-0/1  sled only, see sled::journal
//! segments/    sled only, see sled::segments
//! sled/ raft-engine/ rocksdb/   the engine's files
//! ```

use std::{
    cell::Cell,
    fs::{self, File, OpenOptions, TryLockError},
    hash::{BuildHasher, Hasher, RandomState},
    io::{self, Read as _},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use metcd_core::wal::WalError;

use super::error::io_error;
use crate::disk::{self, Locked};

/// Version of the log format. Since version 2, sled can store the location of a large record instead of the record.
fn format_version(engine: &str) -> u32 {
    if engine == "sled" { 2 } else { 1 }
}

/// Reads a required file of the log. A missing file is reported as corruption.
pub(crate) fn read_own(path: &Path) -> Result<Vec<u8>, WalError> {
    let mut content = Vec::new();
    open_own(path)?.read_to_end(&mut content).map_err(io_error("read", path))?;
    Ok(content)
}

/// Opens a required file of the log for reading.
pub(crate) fn open_own(path: &Path) -> Result<File, WalError> {
    File::open(path).map_err(|error| {
        if error.kind() == io::ErrorKind::NotFound {
            WalError::Corrupt(format!("{} is missing", path.display()))
        } else {
            io_error("open", path)(error)
        }
    })
}

/// fsync of a directory, so that names made or removed in it are durable.
pub(crate) fn sync_dir(dir: &Path) -> Result<(), WalError> {
    disk::sync_dir(dir).map_err(io_error("fsync directory", dir))
}

/// Recursively syncs `dir`. Used for files that an engine creates without syncing them.
pub(crate) fn sync_tree(dir: &Path) -> Result<(), WalError> {
    for entry in fs::read_dir(dir).map_err(io_error("list", dir))? {
        let path = entry.map_err(io_error("list", dir))?.path();
        if path.is_dir() {
            sync_tree(&path)?;
        } else {
            File::open(&path)
                .and_then(|file| file.sync_all())
                .map_err(io_error("fsync", &path))?;
        }
    }
    sync_dir(dir)
}

/// Cache lifetime of a directory size.
const SIZE_CACHE_TTL: Duration = Duration::from_secs(1);

/// Total size of the files in some directories (not recursive). Cached, because it is queried after every batch.
pub(crate) struct DirBytes {
    dirs: Vec<PathBuf>,
    known: Cell<Option<(Instant, u64)>>,
}

impl DirBytes {
    pub(crate) fn new(dirs: Vec<PathBuf>) -> Self {
        Self {
            dirs,
            known: Cell::new(None),
        }
    }

    pub(crate) fn get(&self) -> u64 {
        let now = Instant::now();
        match self.known.get() {
            Some((at, bytes)) if now.duration_since(at) < SIZE_CACHE_TTL => bytes,
            _ => {
                let bytes = self.dirs.iter().map(|dir| dir_bytes(dir)).sum();
                self.known.set(Some((now, bytes)));
                bytes
            }
        }
    }
}

fn dir_bytes(dir: &Path) -> u64 {
    fs::read_dir(dir).map_or(0, |entries| {
        entries.flatten().filter_map(|e| e.metadata().ok()).map(|m| m.len()).sum()
    })
}

/// An open, locked log directory.
pub(crate) struct Claim {
    dir: PathBuf,
    engine: &'static str,
    /// Random ID assigned at creation. Distinguishes this log's frames from frames of other logs.
    pub(crate) id: u64,
    /// The directory holds no log yet: the engine creates its files, then calls [`Claim::commit`].
    pub(crate) fresh: bool,
    _lock: Locked,
}

impl Claim {
    /// Creates `dir` if necessary and locks it for `engine`. Returns `Refused` if it is in use, has another engine or a newer format, or is
    /// not a log directory. With `sync`, an existing log is evicted from the page cache.
    pub(crate) fn take(dir: &Path, engine: &'static str, sync: bool) -> Result<Self, WalError> {
        make_dir(dir)?;
        let lock = lock(dir)?;
        let format_path = dir.join("FORMAT");
        let creating_path = dir.join("CREATING");
        if format_path.exists() {
            let format = read_format(&format_path, Some(engine))?;
            if format.version < format_version(engine) {
                write_format(dir, engine, format.id)?;
            }
            remove_if_exists(&creating_path)?;
            if sync {
                super::page_cache::reload_from_disk(dir, true)?;
            }
            return Ok(Self {
                dir: dir.to_owned(),
                engine,
                id: format.id,
                fresh: false,
                _lock: lock,
            });
        }
        if creating_path.exists() {
            empty(dir)?;
        } else if let Some(name) = first_foreign(dir)? {
            return Err(WalError::Refused(format!(
                "{} is not a log directory: it contains {name} but no FORMAT file. Restore the file or use an empty directory",
                dir.display()
            )));
        }
        write_synced(&creating_path, b"")?;
        sync_dir(dir)?;
        Ok(Self {
            dir: dir.to_owned(),
            engine,
            id: RandomState::new().build_hasher().finish(),
            fresh: true,
            _lock: lock,
        })
    }

    /// Completes the creation of a new directory by syncing it and writing the marker.
    pub(crate) fn commit(&mut self) -> Result<(), WalError> {
        if !self.fresh {
            return Ok(());
        }
        sync_tree(&self.dir)?;
        write_format(&self.dir, self.engine, self.id)?;
        remove_if_exists(&self.dir.join("CREATING"))?;
        sync_dir(&self.dir)?;
        self.fresh = false;
        Ok(())
    }
}

/// Atomically and durably writes the marker with the current format version.
fn write_format(dir: &Path, engine: &str, id: u64) -> Result<(), WalError> {
    let version = format_version(engine);
    let head = format!("metcd-wal format={version} engine={engine} id={id:016x}");
    let line = format!("{head} crc={:08x}\n", crc32c::crc32c(head.as_bytes()));
    let path = dir.join("FORMAT");
    disk::write_atomically(&path, line.as_bytes()).map_err(io_error("write", &path))
}

/// Contents of the `FORMAT` file.
pub(crate) struct Format {
    /// Never newer than the version of this build.
    version: u32,
    /// Name of the engine.
    pub(crate) engine: String,
    /// See [`Claim::id`].
    pub(crate) id: u64,
}

/// Reads the marker. If `engine` is given, the marker must match it.
pub(crate) fn read_format(path: &Path, engine: Option<&str>) -> Result<Format, WalError> {
    let raw = fs::read(path).map_err(io_error("read", path))?;
    let corrupted = || WalError::Corrupt(format!("{} is corrupted or is not a metcd log marker", path.display()));
    let text = std::str::from_utf8(&raw).map_err(|_| corrupted())?;
    let rest = text.strip_prefix("metcd-wal format=").ok_or_else(corrupted)?;
    let (version, _) = rest.split_once(' ').ok_or_else(corrupted)?;
    let version: u32 = version.parse().map_err(|_| corrupted())?;
    let named = rest.split(' ').find_map(|field| field.strip_prefix("engine="));
    let newest = format_version(named.unwrap_or_default());
    if version > newest {
        return Err(WalError::Refused(format!(
            "{} has format {version}, but this build supports up to {newest}: use the newer release",
            path.display()
        )));
    }
    let (head, crc) = text
        .strip_suffix('\n')
        .and_then(|line| line.rsplit_once(" crc="))
        .ok_or_else(corrupted)?;
    if crc != format!("{:08x}", crc32c::crc32c(head.as_bytes())) {
        return Err(corrupted());
    }
    let field = |name: &str| head.split(' ').find_map(|field| field.strip_prefix(name));
    let found = field("engine=").ok_or_else(corrupted)?;
    if let Some(engine) = engine.filter(|engine| *engine != found) {
        return Err(WalError::Refused(format!(
            "{} holds a log of engine {found}, not {engine}: set wal.engine = \"{found}\", or give the member an empty data directory",
            path.parent().unwrap_or(path).display()
        )));
    }
    let id = u64::from_str_radix(field("id=").ok_or_else(corrupted)?, 16).map_err(|_| corrupted())?;
    Ok(Format {
        version,
        engine: found.to_owned(),
        id,
    })
}

/// Creates `dir` and its ancestors and makes their names durable.
pub(crate) fn make_dir(dir: &Path) -> Result<(), WalError> {
    disk::create_dir_durably(dir).map_err(io_error("create", dir))
}

fn lock(dir: &Path) -> Result<Locked, WalError> {
    let path = dir.join("LOCK");
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .map_err(io_error("open", &path))?;
    match file.try_lock() {
        Ok(()) => Ok(Locked(file)),
        Err(TryLockError::WouldBlock) => Err(WalError::Refused(format!("{} is in use by another process", dir.display()))),
        Err(TryLockError::Error(source)) => Err(io_error("lock", &path)(source)),
    }
}

/// The first name in `dir` that a new log directory would not have.
fn first_foreign(dir: &Path) -> Result<Option<String>, WalError> {
    let mut names = names(dir)?;
    names.sort();
    Ok(names.into_iter().find(|name| name != "LOCK"))
}

fn names(dir: &Path) -> Result<Vec<String>, WalError> {
    let entries = fs::read_dir(dir).map_err(io_error("list", dir))?;
    entries
        .map(|entry| {
            entry
                .map(|e| e.file_name().to_string_lossy().into_owned())
                .map_err(io_error("list", dir))
        })
        .collect()
}

/// Removes the leftovers of an interrupted creation.
fn empty(dir: &Path) -> Result<(), WalError> {
    for name in names(dir)?.iter().filter(|name| *name != "LOCK" && *name != "CREATING") {
        let path = dir.join(name);
        let removed = if path.is_dir() {
            fs::remove_dir_all(&path)
        } else {
            fs::remove_file(&path)
        };
        removed.map_err(io_error("remove", &path))?;
    }
    sync_dir(dir)
}

fn remove_if_exists(path: &Path) -> Result<(), WalError> {
    match fs::remove_file(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(io_error("remove", path)(e)),
        _ => Ok(()),
    }
}

/// Creates `path` with `content`, synced; its name is not durable until the directory is synced.
pub(crate) fn write_synced(path: &Path, content: &[u8]) -> Result<(), WalError> {
    fs::write(path, content)
        .and_then(|()| File::open(path)?.sync_all())
        .map_err(io_error("write", path))
}
