//! The sled store engine, with additional safeguards. sled 0.34 is not durable on Linux and can silently lose flushed data. After a power
//! failure it can recover any subset of the unsynced writes, so its contents are trusted only after a clean close.
//!
//! All tables share one tree. Tree keys:
//! ```text
//! tag | key                    head: total length and first bytes of the value
//! tag + 0x80 | key | n (u16)   chunk n = 1, 2, … of a value longer than a head
//! 0                            number of the newest batch at the last close
//! ```
//!
//! *Invariants*
//! - Every tree value has a CRC32C over its tree key, batch number and bytes, which is verified on every read (rule 8). A record with
//!   chunks from different batches is corrupted.
//! - The store uses no batch of sled, which queues any number of writes ([`MAX_UNFLUSHED_BYTES`]) and blocks the sled of the log.
//!   A lock keeps readers from seeing a part of a record or of a small batch.
//! - `sync` calls sled's flush (which only writes), then fsyncs `blobs/`, then fdatasyncs `db` through a separate descriptor.
//! - `close` syncs all pending writes and creates the `CLEAN` marker with the newest batch number. No writes follow. `open` removes the
//!   marker before sled touches a file. A generation without a matching marker is discarded and rebuilt from a snapshot and the log.
//! - sled gets each tree key in the form of [`escape`](mod@escape). A store that 0.5.0 or an earlier release has closed is copied into that form.
//!   If the copy fails, the store keeps its form until the next start.
//! - Values are split at 4 KiB and segments are 2 MiB, so a leaf of 17 records with the longest keys stays below sled's blob threshold (a
//!   quarter of a segment). Only an inner node of keys with long common prefixes can exceed it, and such blobs are also synced.

mod escape;

use std::{
    borrow::Cow,
    fs::{self, File},
    ops::{Bound, ControlFlow},
    os::unix::fs::MetadataExt,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

use self::escape::{escape, unescape};
use super::files::{CleanClose, StoreDir, disk_bytes, io_error, sync_dir};
use super::{ATOMIC_SCAN_RECORDS, KeyRange, KvStore, Op, Order, StoreError, Table, Visitor, WriteBatch, check_keys};
use crate::storage::{disk, engines};
use crate::telemetry::Progress;

/// Default page cache size.
pub(super) const DEFAULT_CACHE_BYTES: u64 = 64 << 20;
const SEGMENT_BYTES: usize = 2 << 20;
/// Payload of a head or chunk; with headers a tree value stays within 4 KiB.
const CHUNK_BYTES: usize = 4096 - HEAD_HEADER;
/// CRC32C (u32), batch (u64), total length (u32).
const HEAD_HEADER: usize = 16;
/// CRC32C (u32), batch (u64).
const CHUNK_HEADER: usize = 12;
/// Tag bit of continuation chunks.
const CHUNK_TAG: u8 = 0x80;
const BATCH_KEY: &[u8] = &[0];
const MAX_VALUE_BYTES: usize = CHUNK_BYTES * u16::MAX as usize;
/// The changes between two waits for sled's writes. If these writes occupy all seven threads of sled, a queued truncation never runs, and
/// sled waits for it with a lock that the writes need.
const MAX_UNFLUSHED_BYTES: usize = SEGMENT_BYTES / 2;
/// The smallest size that a change counts for, because sled also rewrites its leaf after ten changes.
const MIN_CHANGE_BYTES: usize = 2048;
/// Records between two flushes of a copy. Their values fill at most half a segment.
const COPIED_PER_FLUSH: u64 = 256;
/// A copy stops at this free disk space, which the log needs.
const MIN_FREE_DURING_COPY: u64 = 64 << 20;

/// The sled [`KvStore`].
#[derive(Debug)]
pub struct SledStore {
    files: StoreDir,
    cache_bytes: u64,
    /// Replaced when the store is cleared.
    engine: RwLock<Engine>,
    /// Serialises writers.
    writer: Mutex<Writer>,
    /// A writer has this lock exclusively. It follows the other locks.
    records: RwLock<()>,
    /// Last measured size of `blobs/`.
    blob_bytes: AtomicU64,
}

#[derive(Debug)]
struct Writer {
    newest_batch: u64,
    /// See [`MAX_UNFLUSHED_BYTES`].
    unflushed_bytes: usize,
    /// The `CLEAN` marker exists, so further writes are not allowed.
    closed: bool,
}

/// One generation: the database and a separate descriptor for syncing its file.
#[derive(Debug)]
struct Engine {
    db: sled::Db,
    file: File,
    /// False only for a store of an earlier release that is not copied yet.
    has_escaped_keys: bool,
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
            writer: Mutex::new(Writer {
                newest_batch,
                unflushed_bytes: 0,
                closed: false,
            }),
            records: RwLock::new(()),
            blob_bytes: AtomicU64::new(0),
        };
        store.measure_blobs();
        Ok(store)
    }

    fn measure_blobs(&self) {
        self.blob_bytes
            .store(disk_bytes(&self.files.current().join("blobs")), Ordering::Relaxed);
    }
}

impl Writer {
    fn check_open(&self) -> Result<(), StoreError> {
        if self.closed {
            return Err(StoreError::Engine("sled: a write after the store was closed".into()));
        }
        Ok(())
    }

    /// Writes the head and the chunks of a record, and removes the further chunks of its former value.
    fn apply(&mut self, engine: &Engine, op: &Op) -> Result<(), StoreError> {
        let (head_key, batch) = (head_key(op.table(), op.key()), self.newest_batch);
        let mut chunks = 0;
        let former_head = match op {
            Op::Put { table, key, value } => {
                let mut parts = value.chunks(CHUNK_BYTES);
                let total = (value.len() as u32).to_le_bytes();
                let head = seal(&head_key, batch, &[&total, parts.next().unwrap_or_default()]);
                for part in parts {
                    chunks += 1;
                    let chunk_key = chunk_key(*table, key, chunks);
                    self.set(engine, &chunk_key, Some(seal(&chunk_key, batch, &[part])))?;
                }
                self.set(engine, &head_key, Some(head))?
            }
            Op::Delete { .. } => self.set(engine, &head_key, None)?,
        };
        let Some(former_head) = former_head else { return Ok(()) };
        for n in chunks + 1..=Head::decode(&head_key, &former_head)?.chunks() {
            self.set(engine, &chunk_key(op.table(), op.key(), n), None)?;
        }
        Ok(())
    }

    /// Sets or removes a tree value, and returns the former one.
    fn set(&mut self, engine: &Engine, tree_key: &[u8], sealed: Option<Vec<u8>>) -> Result<Option<sled::IVec>, StoreError> {
        // Only a very large record gets here. Its readers must wait for the disk.
        if self.unflushed_bytes >= 2 * MAX_UNFLUSHED_BYTES {
            self.flush(engine)?;
        }
        self.unflushed_bytes += MIN_CHANGE_BYTES.max(tree_key.len() + sealed.as_ref().map_or(0, Vec::len));
        let stored_key = engine.stored_key(tree_key);
        let former = match sealed {
            Some(sealed) => engine.db.insert(stored_key, sealed),
            None => engine.db.remove(stored_key),
        };
        former.map_err(failed)
    }

    fn flush(&mut self, engine: &Engine) -> Result<(), StoreError> {
        self.unflushed_bytes = 0;
        engine.db.flush().map(drop).map_err(failed)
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
        })
    }

    /// Opens the current generation after a clean close. Returns `None` if it must be rebuilt.
    fn reopen(files: &StoreDir, cache_bytes: u64, closed: CleanClose) -> Result<Option<Engine>, StoreError> {
        let Some(mut engine) = Engine::open_at(&files.current(), cache_bytes, closed.batch)? else {
            return Ok(None);
        };
        engine.has_escaped_keys = closed.has_escaped_keys;
        if engine.has_escaped_keys {
            return Ok(Some(engine));
        }
        match engine.escaped_copy(files, cache_bytes, closed) {
            Ok(copy) => {
                files.switch_to_next()?;
                engine = copy;
                // The deletion of the old generation can take long.
                engine.mark_clean(
                    files,
                    CleanClose {
                        has_escaped_keys: true,
                        ..closed
                    },
                )?;
            }
            Err(error) => tracing::warn!(
                %error,
                "the sled store keeps its old format, in which a descending list of binary keys can abort this member: correct the \
                 cause, and restart the member"
            ),
        }
        files.remove_other_generations()?;
        files.take_clean()?;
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

    /// Fills the next generation. A change of single keys would not suffice, because the boundary of a leaf can contain a deleted key.
    fn escaped_copy(&self, files: &StoreDir, cache_bytes: u64, closed: CleanClose) -> Result<Engine, StoreError> {
        // A copy that exceeds the memory or the patience of a supervisor must not prevent each start.
        if closed.is_being_copied {
            return Err(StoreError::Engine("the previous start exited during the copy".into()));
        }
        check_space_for_copy(&files.current())?;
        // The snapshot for a rebuild can be corrupted, so a crash during the copy must not discard this store.
        self.mark_clean(
            files,
            CleanClose {
                is_being_copied: true,
                ..closed
            },
        )?;
        tracing::info!("copying the sled store of an earlier release into the current format");
        let dir = &files.prepare_next()?;
        let copy = Engine::open(dir, cache_bytes)?;
        let mut progress = Progress::new("copying the sled store", 0);
        for (count, record) in (0_u64..).zip(self.db.iter()) {
            let (tree_key, sealed) = record.map_err(failed)?;
            unseal(&tree_key, &sealed)?;
            copy.db.insert(escape(&tree_key), sealed).map_err(failed)?;
            // See `MAX_UNFLUSHED_BYTES`.
            if count.is_multiple_of(COPIED_PER_FLUSH) {
                copy.db.flush().map_err(failed)?;
                check_space_for_copy(dir)?;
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

    /// Joins the chunks of a value. Returns `None` if one of them is missing.
    fn assemble(&self, table: Table, key: &[u8], head: &Head<'_>) -> Result<Option<Vec<u8>>, StoreError> {
        let mut value = Vec::with_capacity(head.total);
        value.extend_from_slice(head.bytes);
        for n in 1..=head.chunks() {
            let chunk_key = chunk_key(table, key, n);
            let Some(chunk) = self.db.get(self.stored_key(&chunk_key)).map_err(failed)? else {
                return Ok(None);
            };
            let (batch, bytes) = unseal(&chunk_key, &chunk)?;
            if batch != head.batch {
                return Ok(None);
            }
            value.extend_from_slice(bytes);
        }
        if value.len() != head.total {
            return Err(damaged("the chunks do not match the total length", &head_key(table, key)));
        }
        Ok(Some(value))
    }

    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Arc<[u8]>>, StoreError> {
        let head_key = head_key(table, key);
        let Some(sealed) = self.db.get(self.stored_key(&head_key)).map_err(failed)? else {
            return Ok(None);
        };
        let head = Head::decode(&head_key, &sealed)?;
        if head.chunks() == 0 {
            return head.whole(&head_key).map(|bytes| Some(bytes.into()));
        }
        match self.assemble(table, key, &head)? {
            Some(value) => Ok(Some(value.into())),
            None => Err(damaged("chunks are missing", &head_key)),
        }
    }

    /// Passes one record to the visitor. Skips a record that was removed concurrently.
    fn visit(&self, table: Table, tree_key: &[u8], sealed: &[u8], visit: Visitor<'_>) -> Result<ControlFlow<()>, StoreError> {
        let key = tree_key.get(1..).unwrap_or_default();
        let head = Head::decode(tree_key, sealed)?;
        if head.chunks() == 0 {
            return Ok(visit(key, head.whole(tree_key)?));
        }
        match self.get(table, key)? {
            Some(value) => Ok(visit(key, &value)),
            None => Ok(ControlFlow::Continue(())),
        }
    }
}

fn check_space_for_copy(dir: &Path) -> Result<(), StoreError> {
    let free = disk::free_bytes(dir).map_err(|error| io_error("measuring the free space of", dir, error))?;
    if free < MIN_FREE_DURING_COPY {
        return Err(io_error("copying", dir, std::io::ErrorKind::StorageFull.into()));
    }
    Ok(())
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
        let _records = self.records.read();
        engine.get(table, key)
    }

    fn scan(&self, table: Table, range: KeyRange<'_>, order: Order, visit: Visitor<'_>) -> Result<(), StoreError> {
        let Some((low, high)) = tree_range(table, range) else {
            return Ok(());
        };
        let engine = self.engine.read();
        let stored = |key: Vec<u8>| engine.stored_key(&key);
        let mut records = engine.db.range((low.map(stored), high.map(stored)));
        let (mut lock, mut count) = (self.records.read(), 0);
        loop {
            if count == ATOMIC_SCAN_RECORDS {
                RwLockReadGuard::bump(&mut lock);
                count = 0;
            }
            count += 1;
            let next = match order {
                Order::Asc => records.next(),
                Order::Desc => records.next_back(),
            };
            let Some(record) = next else { return Ok(()) };
            let (stored_key, sealed) = record.map_err(failed)?;
            if engine.visit(table, &engine.tree_key(&stored_key), &sealed, visit)?.is_break() {
                return Ok(());
            }
        }
    }

    fn write(&self, batch: WriteBatch) -> Result<(), StoreError> {
        check_keys(&batch)?;
        check_values(&batch)?;
        let mut writer = self.writer.lock();
        writer.check_open()?;
        let engine = self.engine.read();
        writer.newest_batch += 1;
        // A small batch then needs no flush, and stays atomic for readers.
        if writer.unflushed_bytes >= MAX_UNFLUSHED_BYTES / 4 * 3 {
            writer.flush(&engine)?;
        }
        let mut lock = self.records.write();
        for op in &batch.ops {
            if writer.unflushed_bytes >= MAX_UNFLUSHED_BYTES {
                RwLockWriteGuard::unlocked_fair(&mut lock, || writer.flush(&engine))?;
            }
            writer.apply(&engine, op)?;
        }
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
        let engine = self.engine.read();
        let closed = CleanClose {
            batch: writer.newest_batch,
            has_escaped_keys: engine.has_escaped_keys,
            is_being_copied: false,
        };
        writer.set(&engine, BATCH_KEY, Some(seal(BATCH_KEY, closed.batch, &[])))?;
        engine.mark_clean(&self.files, closed)?;
        writer.closed = true;
        Ok(())
    }

    fn clear(&self) -> Result<(), StoreError> {
        let mut writer = self.writer.lock();
        writer.check_open()?;
        let mut engine = self.engine.write();
        let dir = self.files.prepare_next()?;
        let next = Engine::open(&dir, self.cache_bytes)?;
        next.sync(&dir)?;
        self.files.switch_to_next()?;
        drop(std::mem::replace(&mut *engine, next));
        writer.newest_batch = 0;
        self.files.remove_other_generations()?;
        self.measure_blobs();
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

fn head_key(table: Table, key: &[u8]) -> Vec<u8> {
    [&[table as u8], key].concat()
}

fn chunk_key(table: Table, key: &[u8], n: usize) -> Vec<u8> {
    [&[table as u8 | CHUNK_TAG], key, &(n as u16).to_be_bytes()].concat()
}

type TreeRange = (Bound<Vec<u8>>, Bound<Vec<u8>>);

/// The range in the tree, or `None` if it is empty: sled panics on a range that ends before it begins.
fn tree_range(table: Table, (low, high): KeyRange<'_>) -> Option<TreeRange> {
    let low = match low {
        Bound::Included(key) => Bound::Included(head_key(table, key)),
        Bound::Excluded(key) => Bound::Excluded(head_key(table, key)),
        Bound::Unbounded => Bound::Included(vec![table as u8]),
    };
    let high = match high {
        Bound::Included(key) => Bound::Included(head_key(table, key)),
        Bound::Excluded(key) => Bound::Excluded(head_key(table, key)),
        Bound::Unbounded => Bound::Excluded(vec![table as u8 + 1]),
    };
    let is_empty = match (&low, &high) {
        (Bound::Included(low), Bound::Included(high)) => low > high,
        (Bound::Included(low) | Bound::Excluded(low), Bound::Included(high) | Bound::Excluded(high)) => low >= high,
        _ => false,
    };
    (!is_empty).then_some((low, high))
}

/// A decoded head.
struct Head<'a> {
    batch: u64,
    total: usize,
    bytes: &'a [u8],
}

impl<'a> Head<'a> {
    fn decode(tree_key: &[u8], sealed: &'a [u8]) -> Result<Head<'a>, StoreError> {
        let (batch, rest) = unseal(tree_key, sealed)?;
        let (total, bytes) = rest.split_first_chunk::<4>().ok_or_else(|| damaged("too short", tree_key))?;
        Ok(Head {
            batch,
            total: u32::from_le_bytes(*total) as usize,
            bytes,
        })
    }

    /// Number of continuation chunks.
    fn chunks(&self) -> usize {
        self.total.div_ceil(CHUNK_BYTES).saturating_sub(1)
    }

    /// The value of a record without further chunks.
    fn whole(&self, tree_key: &[u8]) -> Result<&'a [u8], StoreError> {
        if self.bytes.len() == self.total {
            Ok(self.bytes)
        } else {
            Err(damaged("wrong length", tree_key))
        }
    }
}

/// CRC32C over tree key, batch and parts; then batch and parts.
fn seal(tree_key: &[u8], batch: u64, parts: &[&[u8]]) -> Vec<u8> {
    let mut sealed = Vec::with_capacity(CHUNK_HEADER + parts.iter().map(|part| part.len()).sum::<usize>());
    sealed.extend_from_slice(&[0; 4]);
    sealed.extend_from_slice(&batch.to_le_bytes());
    parts.iter().for_each(|part| sealed.extend_from_slice(part));
    let crc = crc32c::crc32c_append(crc32c::crc32c(tree_key), &sealed[4..]);
    sealed[..4].copy_from_slice(&crc.to_le_bytes());
    sealed
}

/// Batch and bytes of a sealed tree value.
fn unseal<'a>(tree_key: &[u8], sealed: &'a [u8]) -> Result<(u64, &'a [u8]), StoreError> {
    let (crc, covered) = sealed.split_first_chunk::<4>().ok_or_else(|| damaged("too short", tree_key))?;
    if u32::from_le_bytes(*crc) != crc32c::crc32c_append(crc32c::crc32c(tree_key), covered) {
        return Err(damaged("its checksum does not match", tree_key));
    }
    let (batch, bytes) = covered.split_first_chunk::<8>().ok_or_else(|| damaged("too short", tree_key))?;
    Ok((u64::from_le_bytes(*batch), bytes))
}

fn damaged(what: &str, tree_key: &[u8]) -> StoreError {
    let shown = &tree_key[..tree_key.len().min(64)];
    StoreError::Corrupt(format!("sled: {what} (tree key {})", shown.escape_ascii()))
}

fn failed(error: sled::Error) -> StoreError {
    match error {
        sled::Error::Corruption { at, .. } => StoreError::Corrupt(crate::storage::engines::sled::describe_corruption(at)),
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
