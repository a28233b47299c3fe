//! The store directory: one engine directory per *generation*, and a `STORE` file that names the current generation.
//!
//! ```text
//! store/STORE              engine, format, generation, `fence` (checksummed, replaced atomically)
//! store/CLEAN              generation and newest batch (checksummed), present only after a clean close
//! store/<engine>-3/        the engine's files
//! store/<engine>-history/  the segments of the history, for each generation
//! ```
//!
//! *Invariants*
//! - Clearing a store starts a new generation. The new directory is complete before `STORE` names it, and the old directory is removed
//!   afterwards. A crash leaves one of the two intact.
//! - `fence` is the durability record: the number of the last synced batch. The engine also stores that number. If RocksDB
//!   recovers to a lower number, it may have lost acknowledged data, and the member starts only with a proof of the opposite (rule 11).
//! - sled can be inconsistent after a power failure, so it uses `CLEAN` instead. The marker is written after the final sync and durably
//!   removed before the engine is reopened. A store without it is discarded.
//! - Create, rename and remove are followed by an fsync of the file, directory and parent (rule 4).

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use metcd_core::kv_store::StoreError;
use parking_lot::Mutex;

use crate::disk;
use crate::store::StoreBackend;

const FILE_NAME: &str = "STORE";
const CLEAN_NAME: &str = "CLEAN";
const HISTORY: &str = "history";
/// Releases up to 0.5.0 name this field of `CLEAN` `batch`. They cannot read escaped keys, and rebuild a store without their field.
const ESCAPED_BATCH: &str = "escaped_batch";

/// Returns the oldest format that this build reads, and the current one. Up to 0.9.0, an engine on disk had the history too. sled's
/// format 1 had neither `CLEAN` nor a snapshot to rebuild from.
fn formats_of(engine: &str) -> (u64, u64) {
    match engine {
        "sled" => (2, 3),
        "rocksdb" => (1, 2),
        _ => (1, 1),
    }
}

/// Contents of the `STORE` file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Marker {
    /// Number of the current engine directory.
    pub(super) generation: u64,
    /// Number of the last batch known to be durable in it.
    pub(super) fence: u64,
    /// Whether the store has the older of its [formats](formats_of).
    pub(super) needs_migration: bool,
}

/// Contents of the `CLEAN` file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CleanClose {
    pub(super) batch: u64,
    pub(super) has_escaped_keys: bool,
    /// A read has met corruption or an I/O error. Earlier releases ignore this field.
    pub(super) has_failed_read: bool,
}

/// A store's directory, opened for one engine.
#[derive(Debug)]
pub(super) struct StoreDir {
    dir: PathBuf,
    engine: &'static str,
    marker: Mutex<Marker>,
}

impl StoreDir {
    /// Opens or creates the directory and removes leftovers of an interrupted `clear`.
    pub(super) fn open(dir: &Path, engine: &'static str) -> Result<StoreDir, StoreError> {
        let marker = match read(dir, engine)? {
            Some(marker) => marker,
            None => create(dir, engine, 1)?,
        };
        let opened = StoreDir {
            dir: dir.to_owned(),
            engine,
            marker: Mutex::new(marker),
        };
        opened.remove_other_generations()?;
        Ok(opened)
    }

    pub(super) fn marker(&self) -> Marker {
        *self.marker.lock()
    }

    /// The directory of all generations.
    pub(super) fn root(&self) -> &Path {
        &self.dir
    }

    /// The current engine directory.
    pub(super) fn current(&self) -> PathBuf {
        engine_dir(&self.dir, self.engine, self.marker().generation)
    }

    pub(super) fn history(&self) -> PathBuf {
        self.dir.join(format!("{}-{HISTORY}", self.engine))
    }

    /// Whether the current generation has no files yet.
    pub(super) fn is_new(&self) -> Result<bool, StoreError> {
        let current = self.current();
        let mut entries = fs::read_dir(&current).map_err(|error| io_error("listing", &current, error))?;
        Ok(entries.next().is_none())
    }

    /// Records that the current generation is durable up to `batch`. No writes may follow before [`take_clean`](Self::take_clean).
    pub(super) fn mark_clean(&self, closed: CleanClose) -> Result<(), StoreError> {
        let name = if closed.has_escaped_keys { ESCAPED_BATCH } else { "batch" };
        let mut body = format!("generation {}\n{name} {}", self.marker().generation, closed.batch);
        if closed.has_failed_read {
            body += "\nfailed_read 1";
        }
        write_durably(&self.dir, CLEAN_NAME, &body)
    }

    /// Durably removes the `CLEAN` marker. Returns its contents if it was valid for the current generation.
    pub(super) fn take_clean(&self) -> Result<Option<CleanClose>, StoreError> {
        let path = self.dir.join(CLEAN_NAME);
        // A crash during a close leaves the unfinished marker.
        let unfinished = disk::temporary_name(&path);
        if unfinished.exists() {
            fs::remove_file(&unfinished).map_err(|error| io_error("removing", &unfinished, error))?;
            sync_dir(&self.dir)?;
        }
        let closed = match fs::read(&path) {
            Ok(bytes) => parse_clean(&bytes, self.marker().generation),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(io_error("reading", &path, error)),
        };
        fs::remove_file(&path).map_err(|error| io_error("removing", &path, error))?;
        sync_dir(&self.dir)?;
        Ok(closed)
    }

    /// Replaces the current generation with an empty generation.
    pub(super) fn discard(&self) -> Result<(), StoreError> {
        self.prepare_next()?;
        self.switch_to_next()?;
        self.remove_other_generations()
    }

    /// Fails if `batch`, the newest batch in the engine, is older than the durability record.
    #[cfg(any(test, feature = "rocksdb"))]
    pub(super) fn check_durability_record(&self, batch: u64) -> Result<(), StoreError> {
        let fence = self.marker().fence;
        if batch >= fence {
            return Ok(());
        }
        Err(StoreError::Refused(format!(
            "{} lost data: it recovered to batch {batch}, but batch {fence} was durable. The disk or the file system dropped \
             acknowledged writes. Remove this member and add it again under a new id with an empty data directory",
            self.current().display()
        )))
    }

    /// Records that all batches up to `batch` are durable. Call it only after the sync.
    #[cfg(any(test, feature = "rocksdb"))]
    pub(super) fn update_durability_record(&self, batch: u64) -> Result<(), StoreError> {
        if batch > self.marker().fence {
            self.set_durability_record(batch)?;
        }
        Ok(())
    }

    /// The caller must exclude a concurrent change of the generation, which `batch` would not describe.
    #[cfg(any(test, feature = "rocksdb"))]
    pub(super) fn set_durability_record(&self, batch: u64) -> Result<(), StoreError> {
        let changed = Marker {
            fence: batch,
            ..self.marker()
        };
        replace(&self.dir, self.engine, changed)?;
        *self.marker.lock() = changed;
        Ok(())
    }

    /// Creates the directory of the next generation, empty.
    pub(super) fn prepare_next(&self) -> Result<PathBuf, StoreError> {
        let next = engine_dir(&self.dir, self.engine, self.marker().generation + 1);
        remove_tree(&next)?;
        create_dir_durably(&next)?;
        Ok(next)
    }

    /// Makes the next generation the current one, durably.
    pub(super) fn switch_to_next(&self) -> Result<(), StoreError> {
        let mut marker = self.marker.lock();
        let next = Marker {
            generation: marker.generation + 1,
            fence: 0,
            ..*marker
        };
        replace(&self.dir, self.engine, next)?;
        *marker = next;
        Ok(())
    }

    /// Removes every engine directory but the current one, and the history of an interrupted migration.
    pub(super) fn remove_other_generations(&self) -> Result<(), StoreError> {
        let mut kept = vec![self.current()];
        if !self.marker().needs_migration {
            kept.push(self.history());
        }
        let prefix = format!("{}-", self.engine);
        let failed = |error| io_error("listing", &self.dir, error);
        for entry in fs::read_dir(&self.dir).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            if entry.file_name().to_string_lossy().starts_with(&prefix) && !kept.contains(&entry.path()) {
                remove_tree(&entry.path())?;
            }
        }
        Ok(())
    }
}

impl Marker {
    fn new(generation: u64) -> Marker {
        Marker {
            generation,
            fence: 0,
            needs_migration: false,
        }
    }
}

/// Creates an empty store.
pub(super) fn create(dir: &Path, engine: &str, generation: u64) -> Result<Marker, StoreError> {
    create_dir_durably(&engine_dir(dir, engine, generation))?;
    replace(dir, engine, Marker::new(generation))?;
    Ok(Marker::new(generation))
}

/// Creates an empty store of 0.9.0.
#[cfg(test)]
pub(super) fn create_old_store(dir: &Path, backend: StoreBackend) {
    let mut marker = create(dir, backend.name(), 1).unwrap();
    marker.needs_migration = true;
    replace(dir, backend.name(), marker).unwrap();
}

/// Assigns the directory to an engine without files. Fails if it belongs to another engine.
pub(super) fn claim(dir: &Path, engine: &str) -> Result<(), StoreError> {
    if read(dir, engine)?.is_none() {
        create_dir_durably(dir)?;
        replace(dir, engine, Marker::new(1))?;
    }
    Ok(())
}

/// Rejects a directory of another engine or format.
pub(crate) fn check(dir: &Path, engine: &str) -> Result<(), StoreError> {
    read(dir, engine).map(drop)
}

/// Returns the engine that owns a directory, if any.
pub fn stored_backend(dir: &Path) -> Result<Option<StoreBackend>, StoreError> {
    let path = dir.join(FILE_NAME);
    let text = match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        text => text.map_err(|error| io_error("reading", &path, error))?,
    };
    let backend = checked_body(&text).and_then(|body| StoreBackend::named(field(body, "engine")?));
    backend
        .map(Some)
        .ok_or_else(|| StoreError::Corrupt(format!("{} is corrupted", path.display())))
}

/// Returns whether a sled store has failed a read before its clean close.
pub fn has_failed_read(dir: &Path) -> bool {
    // Opening the store reports an unreadable marker.
    let (Ok(Some(marker)), Ok(bytes)) = (read(dir, "sled"), fs::read(dir.join(CLEAN_NAME))) else {
        return false;
    };
    parse_clean(&bytes, marker.generation).is_some_and(|closed| closed.has_failed_read)
}

/// Makes a closed sled store open empty, as after a crash.
pub fn discard_at_next_open(dir: &Path) -> Result<(), StoreError> {
    StoreDir::open(dir, "sled")?.discard()
}

/// Moves the closed store in `next` to `dir`, which has another engine or an older generation until the last rename.
pub fn adopt(next: &Path, dir: &Path) -> Result<(), StoreError> {
    let failed = |error| io_error("moving", next, error);
    for entry in fs::read_dir(next)
        .and_then(Iterator::collect::<io::Result<Vec<_>>>)
        .map_err(failed)?
    {
        if entry.file_name() != FILE_NAME {
            fs::rename(entry.path(), dir.join(entry.file_name())).map_err(failed)?;
        }
    }
    sync_dir(dir)?;
    fs::rename(next.join(FILE_NAME), dir.join(FILE_NAME)).map_err(failed)?;
    sync_dir(dir)?;
    sync_dir(next)
}

/// Removes the files that do not belong to `owner`.
pub fn remove_other_engines(dir: &Path, owner: StoreBackend) -> Result<(), StoreError> {
    let failed = |error| io_error("removing the other store from", dir, error);
    for entry in fs::read_dir(dir).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name().to_string_lossy().into_owned();
        if name == CLEAN_NAME && owner != StoreBackend::Sled {
            fs::remove_file(dir.join(name)).map_err(failed)?;
        } else if let Some((engine, generation)) = name.split_once('-')
            && (generation == HISTORY || generation.parse::<u64>().is_ok())
            && StoreBackend::named(engine).is_some_and(|engine| engine != owner)
        {
            remove_tree(&dir.join(name))?;
        }
    }
    sync_dir(dir)
}

/// The marker, if there is one.
pub(super) fn read(dir: &Path, engine: &str) -> Result<Option<Marker>, StoreError> {
    let path = dir.join(FILE_NAME);
    match fs::read_to_string(&path) {
        Ok(text) => parse(&text, engine, &path).map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(StoreError::Corrupt(format!("{} is corrupted", path.display()))),
        Err(error) => Err(io_error("reading", &path, error)),
    }
}

fn engine_dir(dir: &Path, engine: &str, generation: u64) -> PathBuf {
    dir.join(format!("{engine}-{generation}"))
}

fn parse(text: &str, engine: &str, path: &Path) -> Result<Marker, StoreError> {
    let corrupted = || StoreError::Corrupt(format!("{} is corrupted", path.display()));
    let body = checked_body(text).ok_or_else(corrupted)?;
    let number = |name: &str| field(body, name).and_then(|value| value.parse::<u64>().ok()).ok_or_else(corrupted);
    let found = field(body, "engine").ok_or_else(corrupted)?;
    let (format, (oldest, known)) = (number("format")?, formats_of(found));
    if format > known {
        return Err(StoreError::Refused(format!(
            "{} has format {format}, this build reads up to {known}: start the newer version, or use another data directory",
            path.display()
        )));
    }
    if format < oldest {
        return Err(StoreError::Refused(format!(
            "{} has format {format}, this build reads {oldest} or later: start the older version and take a backup to restore with this one, or remove \
             this member and add it again under a new id with an empty data directory",
            path.display()
        )));
    }
    if found != engine {
        return Err(StoreError::Refused(format!(
            "{} belongs to the engine {found}, not {engine}: set store.backend = \"{found}\", or use another data directory",
            path.display()
        )));
    }
    Ok(Marker {
        generation: number("generation")?,
        fence: number("fence")?,
        needs_migration: format < known,
    })
}

/// Verifies the checksum and returns the text before it.
fn checked_body(text: &str) -> Option<&str> {
    let (body, crc) = text.trim_end().rsplit_once("\ncrc32c ")?;
    if u32::from_str_radix(crc, 16).ok()? != crc32c::crc32c(body.as_bytes()) {
        return None;
    }
    Some(body)
}

fn field<'a>(body: &'a str, name: &str) -> Option<&'a str> {
    body.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))
}

/// Returns the contents of a valid `CLEAN` file of this generation.
fn parse_clean(bytes: &[u8], generation: u64) -> Option<CleanClose> {
    let body = checked_body(str::from_utf8(bytes).ok()?)?;
    let number = |name: &str| field(body, name)?.parse::<u64>().ok();
    if number("generation")? != generation {
        return None;
    }
    let escaped_batch = number(ESCAPED_BATCH);
    Some(CleanClose {
        batch: escaped_batch.or(number("batch"))?,
        has_escaped_keys: escaped_batch.is_some(),
        has_failed_read: number("failed_read").is_some(),
    })
}

fn replace(dir: &Path, engine: &str, marker: Marker) -> Result<(), StoreError> {
    let Marker { generation, fence, .. } = marker;
    let (oldest, current) = formats_of(engine);
    let format = if marker.needs_migration { oldest } else { current };
    write_durably(
        dir,
        FILE_NAME,
        &format!("metcd-store\nformat {format}\nengine {engine}\ngeneration {generation}\nfence {fence}"),
    )
}

/// Replaces a file by this text and its checksum.
fn write_durably(dir: &Path, name: &str, body: &str) -> Result<(), StoreError> {
    let text = format!("{body}\ncrc32c {:08x}\n", crc32c::crc32c(body.as_bytes()));
    let path = dir.join(name);
    disk::write_atomically(&path, text.as_bytes()).map_err(|error| io_error("writing", &path, error))
}

fn create_dir_durably(dir: &Path) -> Result<(), StoreError> {
    disk::create_dir_durably(dir).map_err(|error| io_error("creating", dir, error))
}

/// Makes the entries of a directory durable.
pub(super) fn sync_dir(dir: &Path) -> Result<(), StoreError> {
    disk::sync_dir(dir).map_err(|error| io_error("syncing", dir, error))
}

pub(super) fn remove_tree(dir: &Path) -> Result<(), StoreError> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_error("removing", dir, error)),
        _ => Ok(()),
    }
}

/// Fails as a write on a full disk would, unless `bytes` can be written.
pub(super) fn require_writable(what: &str, dir: &Path, bytes: u64) -> Result<(), StoreError> {
    let writable = fs::File::open(dir).and_then(|dir| disk::writable_bytes(&dir));
    if writable.map_err(|error| io_error("measuring the free space of", dir, error))? < bytes {
        return Err(io_error(what, dir, rustix::io::Errno::NOSPC.into()));
    }
    Ok(())
}

/// Returns the size for the files of a store: a sixteenth of the default of `limits.min_free_disk`, so that rewrites fit into that margin.
pub(super) fn file_bytes(dir: &Path) -> u64 {
    let margin = disk::space(dir).map_or(u64::MAX, |space| space.min_free(None));
    (margin / 16).clamp(1 << 20, 16 << 20)
}

/// An [`StoreError::Io`] that names the file.
pub(super) fn io_error(what: &str, path: &Path, source: io::Error) -> StoreError {
    StoreError::Io {
        what: format!("{what} {}", path.display()),
        source,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rejection(result: Result<StoreDir, StoreError>) -> String {
        match result {
            Err(StoreError::Refused(text)) => text,
            other => panic!("not rejected: {other:?}"),
        }
    }

    #[test]
    fn another_engine_is_rejected_by_name() {
        let dir = tempfile::tempdir().unwrap();
        StoreDir::open(dir.path(), "sled").unwrap();
        let text = rejection(StoreDir::open(dir.path(), "rocksdb"));
        assert!(text.contains("store.backend = \"sled\""), "{text}");
        assert!(claim(dir.path(), "memory").is_err());
    }

    #[test]
    fn another_format_is_rejected_without_changes() {
        for (format, engine, advice) in [
            (4, "sled", "start the newer version"),
            (1, "sled", "add it again under a new id"),
            (3, "rocksdb", "start the newer version"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let body = format!("metcd-store\nformat {format}\nengine {engine}\ngeneration 1\nfence 0");
            write_durably(dir.path(), FILE_NAME, &body).unwrap();
            let data = engine_dir(dir.path(), engine, 1).join("db");
            create_dir_durably(data.parent().unwrap()).unwrap();
            fs::write(&data, b"x").unwrap();
            let text = rejection(StoreDir::open(dir.path(), engine));
            assert!(text.contains(&format!("format {format}")) && text.contains(advice), "{text}");
            assert!(data.exists());
        }
    }

    #[test]
    fn clean_marker_is_consumed_once_and_must_be_valid() {
        let dir = tempfile::tempdir().unwrap();
        let opened = StoreDir::open(dir.path(), "sled").unwrap();
        assert_eq!(opened.take_clean().unwrap(), None);
        let closed = CleanClose {
            batch: 7,
            has_escaped_keys: true,
            has_failed_read: true,
        };
        opened.mark_clean(closed).unwrap();
        let path = dir.path().join(CLEAN_NAME);
        let good = fs::read(&path).unwrap();
        assert_eq!(opened.take_clean().unwrap(), Some(closed));
        assert!(!path.exists());
        assert_eq!(opened.take_clean().unwrap(), None);
        for i in 0..good.len() - 1 {
            let mut bad = good.clone();
            bad[i] ^= 1;
            fs::write(&path, &bad).unwrap();
            assert_eq!(opened.take_clean().unwrap(), None, "byte {i}");
        }
        fs::write(&path, &good[..good.len() / 2]).unwrap();
        assert_eq!(opened.take_clean().unwrap(), None);
        fs::write(&path, &good).unwrap();
        opened.discard().unwrap();
        assert_eq!(opened.take_clean().unwrap(), None, "the marker belongs to another generation");
        assert!(opened.is_new().unwrap());
    }

    #[test]
    fn every_corrupted_byte_of_the_marker_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        StoreDir::open(dir.path(), "sled").unwrap().update_durability_record(77).unwrap();
        let path = dir.path().join(FILE_NAME);
        let good = fs::read(&path).unwrap();
        for i in 0..good.len() - 1 {
            let mut bad = good.clone();
            bad[i] ^= 1;
            fs::write(&path, &bad).unwrap();
            let result = StoreDir::open(dir.path(), "sled");
            assert!(matches!(result, Err(StoreError::Corrupt(_))), "byte {i}: {result:?}");
        }
    }

    #[test]
    fn engine_behind_the_durability_record_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        StoreDir::open(dir.path(), "sled").unwrap().update_durability_record(5).unwrap();
        let opened = StoreDir::open(dir.path(), "sled").unwrap();
        assert!(opened.check_durability_record(5).is_ok() && opened.check_durability_record(9).is_ok());
        let error = opened.check_durability_record(4).unwrap_err().to_string();
        assert!(error.contains("lost data") && error.contains("new id"), "{error}");
    }

    #[test]
    fn an_interrupted_clear_leaves_the_old_generation() {
        let dir = tempfile::tempdir().unwrap();
        let opened = StoreDir::open(dir.path(), "sled").unwrap();
        let next = opened.prepare_next().unwrap();
        let reopened = StoreDir::open(dir.path(), "sled").unwrap();
        assert_eq!(reopened.marker().generation, 1);
        assert!(!next.exists() && reopened.current().exists());
    }
}
