//! The sled store engine, with additional safeguards. sled 0.34 is not durable on Linux and can silently lose flushed data. After a power
//! failure it can recover any subset of the unsynced writes, so its contents are trusted only after a clean close.
//!
//! [`entry`] has the format of the tree, and [`write`](mod@write) empties the [`buffer`] in front of it.
//!
//! *Invariants*
//! - The store uses no batch of sled, which queues any number of writes and blocks the sled of the log. The lock of the buffer makes a
//!   batch atomic for readers.
//! - `sync` calls sled's flush (which only writes), then fsyncs `blobs/`, then fdatasyncs `db` through a separate descriptor.
//!   It leaves the buffer alone, because a crash discards the store.
//! - `close` syncs all pending writes and creates the `CLEAN` marker with the newest batch number. No writes follow. `open` removes the
//!   marker before sled touches a file. A generation without a matching marker is discarded and rebuilt from a snapshot and the log.
//! - The marker records a failed read. The next start then rebuilds the store too, if the snapshot and the log are intact.
//! - sled gets each tree key in the form of [`escape`](mod@escape). A store that 0.5.0 or an earlier release has closed gets that form
//!   with its [migration](super::migrate).

mod buffer;
mod entry;
mod escape;
mod read;
mod shrink;
mod write;

use std::{
    borrow::Cow,
    fs::{self, File},
    ops::{Bound, ControlFlow},
    os::unix::fs::MetadataExt,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
};

use metcd_core::kv_store::{ATOMIC_SCAN_RECORDS, KeyRange, KvStore, Op, Order, StoreError, Table, Visitor, WriteBatch, check_keys};
use parking_lot::{Mutex, RwLock, RwLockWriteGuard};

use self::buffer::Buffer;
use self::entry::{CHUNK_BYTES, seal, unseal};
use self::escape::{escape, unescape};
use self::write::{MAX_BUFFER_BYTES, MIN_BUFFER_BYTES, Writer};
use super::files::{CleanClose, StoreDir, io_error, sync_dir};
use super::member::DiskEngine;
use super::tagged::{lower_bound, tagged, upper_bound};
use super::{MemberStore, SpaceNeed};
use crate::disk::{self, SpaceWait};
use crate::engines;
use crate::progress::Progress;

/// The size of the page cache. With the buffer of the smallest member, the caches have 56 MiB.
pub(super) const DEFAULT_CACHE_BYTES: u64 = 48 << 20;
const SEGMENT_BYTES: usize = 2 << 20;
const BATCH_KEY: &[u8] = &[0];
const MAX_VALUE_BYTES: usize = CHUNK_BYTES * u16::MAX as usize;
/// Records between two flushes of a copy. Their values fill at most half a segment.
const COPIED_PER_FLUSH: u64 = 256;

/// The sled [`KvStore`].
#[derive(Debug)]
pub(crate) struct SledStore {
    files: StoreDir,
    cache_bytes: u64,
    /// Replaced when the store is cleared.
    engine: RwLock<Engine>,
    /// Serialises writers.
    writer: Mutex<Writer>,
    /// This lock also protects the heads and packs of the tree. It follows the other locks.
    buffer: RwLock<Buffer>,
    /// The memory of the buffer and its limit, for callers that must not wait for a step of a write.
    buffered_bytes: AtomicUsize,
    max_buffered_bytes: AtomicUsize,
    /// Last measured size of `blobs/`.
    blob_bytes: AtomicU64,
    /// Whether the store has failed a read since it was cleared.
    has_failed_read: AtomicBool,
    /// The size of the keys, in percent of the free space, with which the last copy of [`shrink`] has failed.
    failed_percent: AtomicU64,
}

/// One generation: the database and a separate descriptor for syncing its file.
#[derive(Debug)]
struct Engine {
    db: sled::Db,
    file: File,
    /// False only for a store of an earlier release before its migration.
    has_escaped_keys: bool,
    /// Each generation passes it on to the next one.
    space: SpaceWait,
}

impl SledStore {
    /// Opens or creates the store in `dir`. It is empty unless it was closed.
    pub(super) fn open(dir: &Path, cache_bytes: u64) -> Result<SledStore, StoreError> {
        let files = StoreDir::open(dir, "sled")?;
        let was_new = files.is_new()?;
        let whole = match files.take_clean()? {
            Some(closed) => Engine::reopen(&files, cache_bytes, closed)?.map(|engine| (engine, closed.batch)),
            None => None,
        };
        let (engine, newest_batch) = match whole {
            Some(whole) => whole,
            None => {
                if !was_new {
                    tracing::warn!(
                        store = %files.current().display(),
                        "the sled store was not closed cleanly, rebuilding it from the newest snapshot and the log"
                    );
                    files.discard()?;
                }
                (Engine::open(&files.current(), cache_bytes)?, 0)
            }
        };
        let store = SledStore {
            files,
            cache_bytes,
            engine: RwLock::new(engine),
            writer: Mutex::new(Writer::new(newest_batch)),
            buffer: RwLock::new(Buffer::new()),
            buffered_bytes: AtomicUsize::new(0),
            max_buffered_bytes: AtomicUsize::new(MIN_BUFFER_BYTES),
            blob_bytes: AtomicU64::new(0),
            has_failed_read: AtomicBool::new(false),
            failed_percent: AtomicU64::new(u64::MAX),
        };
        store.measure_blobs();
        Ok(store)
    }

    /// Makes the complete next generation the current one. Readers wait until the result is dropped.
    fn switch_to(&self, mut next: Engine) -> Result<RwLockWriteGuard<'_, Engine>, StoreError> {
        next.space = self.engine.read().space.clone();
        // The task that deletes the reserve file also measures the store, so a wait for space must not keep the lock.
        let switch = || {
            let engine = self.engine.write();
            self.files.switch_to_next().map(|()| engine)
        };
        let mut engine = next.space.retry(switch, crate::store::is_disk_full)?;
        *engine = next;
        self.failed_percent.store(u64::MAX, Ordering::Relaxed);
        Ok(engine)
    }

    fn measure_blobs(&self) {
        self.blob_bytes
            .store(disk::used_bytes(&self.files.current().join("blobs")), Ordering::Relaxed);
    }
}

fn check_values(batch: &WriteBatch) -> Result<(), StoreError> {
    for op in &batch.ops {
        if let Op::Put { value, .. } = op
            && value.len() > MAX_VALUE_BYTES
        {
            return Err(StoreError::Engine(format!(
                "a value of {} bytes is over the limit of {MAX_VALUE_BYTES}",
                value.len()
            )));
        }
    }
    Ok(())
}

impl Engine {
    fn open(dir: &Path, cache_bytes: u64) -> Result<Engine, StoreError> {
        let config = sled::Config::new()
            .cache_capacity(cache_bytes)
            .segment_size(SEGMENT_BYTES)
            .flush_every_ms(None);
        let db = engines::sled::open(config, dir).map_err(failed)?;
        let path = dir.join("db");
        let file = File::options()
            .read(true)
            .write(true)
            .open(&path)
            .map_err(|error| io_error("opening", &path, error))?;
        file.sync_all().map_err(|error| io_error("syncing", &path, error))?;
        sync_dir(&dir.join("blobs"))?;
        sync_dir(dir)?;
        Ok(Engine {
            db,
            file,
            has_escaped_keys: true,
            space: SpaceWait::default(),
        })
    }

    /// Opens the current generation after a clean close. Returns `None` if it must be rebuilt.
    fn reopen(files: &StoreDir, cache_bytes: u64, closed: CleanClose) -> Result<Option<Engine>, StoreError> {
        let Some(mut engine) = Engine::open_at(&files.current(), cache_bytes, closed.batch)? else {
            return Ok(None);
        };
        engine.has_escaped_keys = closed.has_escaped_keys;
        Ok(Some(engine))
    }

    /// Makes the generation durable, and creates the `CLEAN` marker. No write may follow while the marker exists.
    fn mark_clean(&self, files: &StoreDir, closed: CleanClose) -> Result<(), StoreError> {
        let dir = files.current();
        self.sync(&dir)?;
        // Also sync sled's page table snapshots, which are stored next to `db`.
        sync_files(&dir)?;
        files.mark_clean(closed)
    }

    fn stored_key(&self, tree_key: &[u8]) -> Vec<u8> {
        if self.has_escaped_keys {
            escape(tree_key)
        } else {
            tree_key.to_vec()
        }
    }

    fn tree_key<'a>(&self, stored_key: &'a [u8]) -> Cow<'a, [u8]> {
        if self.has_escaped_keys {
            unescape(stored_key)
        } else {
            Cow::Borrowed(stored_key)
        }
    }

    /// Creates a generation with the same entries. Ends at the first error of `check`.
    fn copy_to(&self, dir: &Path, cache_bytes: u64, check: &dyn Fn() -> Result<(), StoreError>) -> Result<Engine, StoreError> {
        let copy = Engine::open(dir, cache_bytes)?;
        let mut progress = Progress::new("copying the sled store", 0);
        for (count, record) in (0_u64..).zip(self.db.iter()) {
            let (stored_key, sealed) = record.map_err(failed)?;
            let tree_key = self.tree_key(&stored_key);
            unseal(&tree_key, &sealed)?;
            copy.db.insert(escape(&tree_key), sealed).map_err(failed)?;
            // See `write::MAX_UNFLUSHED_BYTES`.
            if count.is_multiple_of(COPIED_PER_FLUSH) {
                copy.db.flush().map_err(failed)?;
                check()?;
                progress.reach(count);
            }
        }
        copy.sync(dir)?;
        Ok(copy)
    }

    /// Opens a generation that was closed at `batch`. Returns `None` if it is corrupted or at another batch.
    fn open_at(dir: &Path, cache_bytes: u64, batch: u64) -> Result<Option<Engine>, StoreError> {
        let opened = Engine::open(dir, cache_bytes).and_then(|engine| Ok((engine.newest_batch()?, engine)));
        match opened {
            Ok((found, engine)) if found == batch => Ok(Some(engine)),
            Ok((found, _)) => {
                tracing::warn!(
                    found,
                    closed = batch,
                    "the sled store does not match the batch at which it was closed"
                );
                Ok(None)
            }
            Err(error @ StoreError::Corrupt(_)) => {
                tracing::warn!(%error, "the sled store is corrupted");
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    fn newest_batch(&self) -> Result<u64, StoreError> {
        let Some(value) = self.db.get(BATCH_KEY).map_err(failed)? else {
            return Ok(0);
        };
        Ok(unseal(BATCH_KEY, &value)?.0)
    }

    /// Makes all earlier writes durable.
    fn sync(&self, dir: &Path) -> Result<(), StoreError> {
        // Flush until idle, so that sled writes nothing when it is dropped.
        while self.db.flush().map_err(failed)? > 0 {}
        sync_files(&dir.join("blobs"))?;
        self.file.sync_data().map_err(|error| io_error("syncing", &dir.join("db"), error))
    }
}

/// Syncs a directory and its files. Ignores files that sled removes concurrently.
fn sync_files(dir: &Path) -> Result<(), StoreError> {
    let sync = || -> std::io::Result<()> {
        for entry in fs::read_dir(dir)? {
            match File::open(entry?.path()) {
                Ok(file) => file.sync_all()?,
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    };
    sync().map_err(|error| io_error("syncing", dir, error))?;
    sync_dir(dir)
}

impl KvStore for SledStore {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Arc<[u8]>>, StoreError> {
        let engine = self.engine.read();
        let value = engine.get(&self.buffer.read(), &tagged(table, key));
        value.inspect_err(|error| self.note_failed_read(error))
    }

    fn scan(&self, table: Table, range: KeyRange<'_>, order: Order, visit: Visitor<'_>) -> Result<(), StoreError> {
        let mut rest = lower_bound(table, range.0)..upper_bound(table, range.1);
        let engine = self.engine.read();
        // A long scan releases the lock in between, because further readers queue behind a waiting writer.
        while !rest.is_empty() {
            let mut count = 0;
            let mut last = None;
            let scanned = engine.scan(&self.buffer.read(), &rest.start[..]..&rest.end[..], order, &mut |key, value| {
                visit(key, value)?;
                count += 1;
                if count < ATOMIC_SCAN_RECORDS {
                    return ControlFlow::Continue(());
                }
                last = Some(key.to_vec());
                ControlFlow::Break(())
            });
            scanned.inspect_err(|error| self.note_failed_read(error))?;
            let Some(last) = last else { break };
            match order {
                Order::Asc => rest.start = lower_bound(table, Bound::Excluded(&last)),
                Order::Desc => rest.end = upper_bound(table, Bound::Excluded(&last)),
            }
        }
        Ok(())
    }

    fn write(&self, batch: WriteBatch) -> Result<(), StoreError> {
        check_keys(&batch)?;
        check_values(&batch)?;
        let mut writer = self.writer.lock();
        writer.check_open()?;
        let engine = self.engine.read();
        writer.write(&engine, &self.buffer, batch)?;
        writer.shrink_to(self.max_buffered_bytes.load(Ordering::Relaxed), &engine, &self.buffer)?;
        self.buffered_bytes.store(self.buffer.read().bytes(), Ordering::Relaxed);
        Ok(())
    }

    fn sync(&self) -> Result<(), StoreError> {
        let engine = self.engine.read();
        engine.sync(&self.files.current())?;
        self.measure_blobs();
        Ok(())
    }

    fn survives_crashes(&self) -> bool {
        false
    }

    fn keeps_records(&self) -> bool {
        true
    }

    fn close(&self) -> Result<(), StoreError> {
        let mut writer = self.writer.lock();
        if writer.closed {
            return Ok(());
        }
        writer.check_open()?;
        let engine = self.engine.read();
        engine.space.set_enabled(false);
        writer.shrink_to(0, &engine, &self.buffer)?;
        let closed = CleanClose {
            batch: writer.newest_batch,
            has_escaped_keys: engine.has_escaped_keys,
            has_failed_read: self.has_failed_read.load(Ordering::Relaxed),
        };
        writer.set(&engine, BATCH_KEY, Some(seal(BATCH_KEY, closed.batch, &[])))?;
        engine.mark_clean(&self.files, closed)?;
        writer.closed = true;
        Ok(())
    }

    fn clear(&self) -> Result<(), StoreError> {
        let mut writer = self.writer.lock();
        writer.check_open()?;
        let space = self.engine.read().space.clone();
        let open_next = || {
            let dir = self.files.prepare_next()?;
            let next = Engine::open(&dir, self.cache_bytes)?;
            next.sync(&dir).map(|()| next)
        };
        let engine = self.switch_to(space.retry(open_next, crate::store::is_disk_full)?)?;
        *self.buffer.write() = Buffer::new();
        self.has_failed_read.store(false, Ordering::Relaxed);
        drop(engine);
        *writer = Writer::new(0);
        self.files.remove_other_generations()?;
        self.measure_blobs();
        if space.is_enabled() {
            writer.reserve(&self.engine.read());
        }
        Ok(())
    }

    fn bytes(&self) -> u64 {
        let log = self.engine.read().file.metadata().map_or(0, |metadata| metadata.blocks() * 512);
        log + self.blob_bytes.load(Ordering::Relaxed)
    }

    fn is_compact(&self) -> bool {
        false
    }

    fn backend(&self) -> &'static str {
        "sled"
    }
}

impl MemberStore for SledStore {
    fn begin_service(&self) {
        let mut writer = self.writer.lock();
        let engine = self.engine.read();
        writer.reserve(&engine);
        engine.space.set_enabled(true);
    }

    fn limit_index_cache(&self, bytes: u64) {
        // The page cache of sled has the index too.
        let bytes = (bytes as usize / 4).clamp(MIN_BUFFER_BYTES, MAX_BUFFER_BYTES);
        self.max_buffered_bytes.store(bytes, Ordering::Relaxed);
    }

    fn index_cache_bytes(&self) -> u64 {
        self.buffered_bytes.load(Ordering::Relaxed) as u64
    }

    fn reclaim_space(&self, need: SpaceNeed) -> Result<(), StoreError> {
        self.shrink(need.live_bytes)
    }
}

impl DiskEngine for SledStore {
    fn files(&self) -> &StoreDir {
        &self.files
    }

    fn note_failed_read(&self, error: &StoreError) {
        if error.is_fault_of_disk() {
            self.has_failed_read.store(true, Ordering::Relaxed);
        }
    }
}

fn failed(error: sled::Error) -> StoreError {
    match error {
        sled::Error::Corruption { at, .. } => StoreError::Corrupt(crate::engines::sled::describe_corruption(at)),
        sled::Error::Io(source) => StoreError::Io {
            what: "sled".into(),
            source,
        },
        other @ (sled::Error::CollectionNotFound(_) | sled::Error::Unsupported(_) | sled::Error::ReportableBug(_)) => {
            StoreError::Engine(format!("sled: {other}"))
        }
    }
}

#[cfg(test)]
mod tests;
