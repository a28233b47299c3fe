//! The sled store engine, with additional safeguards. sled 0.34 is not durable on Linux and can silently lose flushed data. After a power
//! failure it can recover any subset of the unsynced writes, so its contents are trusted only after a clean close.
//!
//! All tables share one tree, so that `apply_batch` is atomic across tables. Tree keys:
//! ```text
//! tag | key                    head: total length and first bytes of the value
//! tag + 0x80 | key | n (u16)   chunk n = 1, 2, … of a value longer than a head
//! 0                            number of the newest batch
//! ```
//!
//! *Invariants*
//! - Every tree value has a CRC32C over its tree key, batch number and bytes, which is verified on every read (rule 8). A record with
//!   chunks from different batches is reread, and is reported as corrupted if the mismatch persists.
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
    collections::BTreeMap,
    fs::{self, File},
    ops::{Bound, ControlFlow},
    os::unix::fs::MetadataExt,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::{Mutex, RwLock};

use self::escape::{escape, unescape};
use super::files::{CleanClose, StoreDir, disk_bytes, io_error, sync_dir};
use super::{KeyRange, KvStore, Op, Order, StoreError, Table, Visitor, WriteBatch, check_keys};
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
/// Maximum attempts to read a record that is modified concurrently. Each retry requires another write to the same record.
const READ_ATTEMPTS: usize = 100;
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
    /// Last measured size of `blobs/`.
    blob_bytes: AtomicU64,
}

#[derive(Debug)]
struct Writer {
    newest_batch: u64,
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
                closed: false,
            }),
            blob_bytes: AtomicU64::new(0),
        };
        store.measure_blobs();
        Ok(store)
    }

    fn measure_blobs(&self) {
        self.blob_bytes
            .store(disk_bytes(&self.files.current().join("blobs")), Ordering::Relaxed);
    }

    /// Adds one operation to the tree's batch: heads and chunks to write, chunks of the former value to remove.
    fn plan(engine: &Engine, op: &Op, number: u64, tree: &mut sled::Batch) -> Result<(), StoreError> {
        let head_key = head_key(op.table(), op.key());
        let chunks_before = match engine.db.get(engine.stored_key(&head_key)).map_err(failed)? {
            Some(head) => Head::decode(&head_key, &head)?.chunks(),
            None => 0,
        };
        let chunks_now = match op {
            Op::Put { value, .. } => put_record(engine, tree, op, &head_key, value, number)?,
            Op::Delete { .. } => {
                tree.remove(engine.stored_key(&head_key));
                0
            }
        };
        for n in chunks_now + 1..=chunks_before {
            tree.remove(engine.stored_key(&chunk_key(op.table(), op.key(), n)));
        }
        Ok(())
    }
}

impl Writer {
    fn check_open(&self) -> Result<(), StoreError> {
        if self.closed {
            return Err(StoreError::Engine("sled: a write after the store was closed".into()));
        }
        Ok(())
    }
}

/// Writes the head and chunks. Returns the number of continuation chunks.
fn put_record(engine: &Engine, tree: &mut sled::Batch, op: &Op, head_key: &[u8], value: &[u8], number: u64) -> Result<usize, StoreError> {
    if value.len() > MAX_VALUE_BYTES {
        return Err(StoreError::Engine(format!(
            "a value of {} bytes is over the limit of {MAX_VALUE_BYTES}",
            value.len()
        )));
    }
    let mut parts = value.chunks(CHUNK_BYTES);
    let total = (value.len() as u32).to_le_bytes();
    tree.insert(
        engine.stored_key(head_key),
        seal(head_key, number, &[&total, parts.next().unwrap_or_default()]),
    );
    let mut chunks = 0;
    for part in parts {
        chunks += 1;
        let key = chunk_key(op.table(), op.key(), chunks);
        let sealed = seal(&key, number, &[part]);
        tree.insert(engine.stored_key(&key), sealed);
    }
    Ok(chunks)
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
            // As in `write`, queued writes must not occupy all threads of sled.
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

    /// Joins the chunks of a value. Returns `None` if the record was modified concurrently.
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
        for _ in 0..READ_ATTEMPTS {
            let Some(sealed) = self.db.get(self.stored_key(&head_key)).map_err(failed)? else {
                return Ok(None);
            };
            let head = Head::decode(&head_key, &sealed)?;
            if head.chunks() == 0 {
                return head.whole(&head_key).map(|bytes| Some(bytes.into()));
            }
            if let Some(value) = self.assemble(table, key, &head)? {
                return Ok(Some(value.into()));
            }
        }
        Err(damaged("chunks are missing", &head_key))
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
        self.engine.read().get(table, key)
    }

    fn scan(&self, table: Table, range: KeyRange<'_>, order: Order, visit: Visitor<'_>) -> Result<(), StoreError> {
        let Some((low, high)) = tree_range(table, range) else {
            return Ok(());
        };
        let engine = self.engine.read();
        let stored = |key: Vec<u8>| engine.stored_key(&key);
        let mut records = engine.db.range((low.map(stored), high.map(stored)));
        loop {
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
        let mut writer = self.writer.lock();
        writer.check_open()?;
        let engine = self.engine.read();
        let number = writer.newest_batch + 1;
        let last_ops: BTreeMap<_, _> = batch.ops.iter().map(|op| ((op.table(), op.key()), op)).collect();
        let mut tree = sled::Batch::default();
        for op in last_ops.values() {
            SledStore::plan(&engine, op, number, &mut tree)?;
        }
        tree.insert(BATCH_KEY, seal(BATCH_KEY, number, &[]));
        // Waits until the previous batch is written. Each batch queues writes for sled's seven threads. If writes occupy all threads,
        // a queued truncation never runs, and sled waits for it with a lock that those writes need.
        engine.db.flush().map_err(failed)?;
        engine.db.apply_batch(tree).map_err(failed)?;
        writer.newest_batch = number;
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
mod tests {
    use super::*;

    fn write(store: &SledStore, keys: std::ops::Range<u64>, key_len: usize, value_len: usize) {
        for i in keys {
            let mut key = i.to_be_bytes().to_vec();
            key.resize(key_len, b'k');
            let mut batch = WriteBatch::default();
            batch.put(Table::Revision, key, vec![i as u8; value_len]);
            store.write(batch).unwrap();
        }
    }

    fn blobs(store: &SledStore) -> usize {
        fs::read_dir(store.files.current().join("blobs")).unwrap().count()
    }

    #[test]
    fn large_values_and_long_keys_leave_no_blobs() {
        let dir = tempfile::tempdir().unwrap();
        let store = SledStore::open(dir.path(), DEFAULT_CACHE_BYTES).unwrap();
        write(&store, 0..8, 12, 1 << 20);
        write(&store, 100..400, super::super::MAX_KEY_BYTES, 5000);
        write(&store, 0..8, 12, 1 << 19);
        store.sync().unwrap();
        assert_eq!(blobs(&store), 0);
    }

    #[test]
    fn only_the_newest_batch_waits_for_the_threads_of_sled() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        // All batches fit into the first segment, so no padding counts.
        for _ in 0..20 {
            (0..25).for_each(|_| write(&store, 0..1, 12, 1000));
            let unwritten = store.engine.read().db.flush().unwrap();
            assert!(unwritten < 4000, "{unwritten} bytes");
        }
    }

    fn open(dir: &Path) -> SledStore {
        SledStore::open(dir, DEFAULT_CACHE_BYTES).unwrap()
    }

    fn records(store: &SledStore) -> usize {
        let mut count = 0;
        let all = (Bound::Unbounded, Bound::Unbounded);
        let count_one = &mut |_: &[u8], _: &[u8]| {
            count += 1;
            ControlFlow::Continue(())
        };
        store.scan(Table::Revision, all, Order::Asc, count_one).unwrap();
        count
    }

    #[test]
    fn closed_store_reopens_and_consumes_the_clean_marker() {
        let dir = tempfile::tempdir().unwrap();
        let mark = dir.path().join("CLEAN");
        for round in 0..3 {
            let store = open(dir.path());
            assert!(!mark.exists(), "a crash from here on must be seen");
            assert_eq!(records(&store), round as usize * 10);
            write(&store, round * 10..(round + 1) * 10, 12, 6000);
            store.close().unwrap();
            store.close().unwrap();
            assert!(mark.exists());
            assert_eq!(records(&store), (round as usize + 1) * 10, "it can still be read");
        }
    }

    /// Closes a store as 0.5.0 does, with 400 keys that defeat its descending scan.
    fn close_unescaped(dir: &Path, is_corrupted: bool) -> Vec<Vec<u8>> {
        let store = open(dir);
        let keys = Vec::from_iter((0..400_u64).map(|n| [&[(n / 40) as u8][..], &(u64::MAX - 39 + n % 40).to_be_bytes()].concat()));
        let db = &store.engine.read().db;
        for key in &keys {
            let tree_key = head_key(Table::Revision, key);
            let mut sealed = seal(&tree_key, 0, &[&9_u32.to_le_bytes(), key]);
            sealed[0] ^= u8::from(is_corrupted && *key == keys[300]);
            db.insert(tree_key, sealed).unwrap();
        }
        store.close().unwrap();
        let marker = "generation 1\nbatch 0";
        fs::write(
            dir.join("CLEAN"),
            format!("{marker}\ncrc32c {:08x}\n", crc32c::crc32c(marker.as_bytes())),
        )
        .unwrap();
        keys
    }

    #[test]
    fn store_with_unescaped_keys_is_copied_once() {
        let dir = tempfile::tempdir().unwrap();
        let keys = close_unescaped(dir.path(), false);
        for _ in 0..2 {
            let store = open(dir.path());
            let mut unseen = keys.clone();
            let check = &mut |key: &[u8], value: &[u8]| {
                assert!(key == value && key == unseen.pop().unwrap());
                ControlFlow::Continue(())
            };
            store
                .scan(Table::Revision, (Bound::Unbounded, Bound::Unbounded), Order::Desc, check)
                .unwrap();
            assert!(unseen.is_empty());
            assert!(store.files.current().ends_with("sled-2") && !dir.path().join("sled-1").exists());
            store.close().unwrap();
            let marker = fs::read_to_string(dir.path().join("CLEAN")).unwrap();
            assert!(!marker.contains("\nbatch "), "0.5.0 would read the escaped keys: {marker}");
        }
    }

    #[test]
    fn store_that_cannot_be_copied_keeps_its_records_and_its_format() {
        let dir = tempfile::tempdir().unwrap();
        let keys = close_unescaped(dir.path(), true);
        for expected in [&keys[0][..], b"new"] {
            let store = open(dir.path());
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "STORE and one generation");
            assert_eq!(store.get(Table::Revision, &keys[0]).unwrap().as_deref(), Some(expected));
            let mut batch = WriteBatch::default();
            batch.put(Table::Revision, keys[0].clone(), *b"new");
            store.write(batch).unwrap();
            store.close().unwrap();
        }
    }

    #[test]
    fn store_survives_a_crash_before_the_switch_to_its_copy() {
        let dir = tempfile::tempdir().unwrap();
        let keys = close_unescaped(dir.path(), false);
        let files = StoreDir::open(dir.path(), "sled").unwrap();
        let closed = files.take_clean().unwrap().unwrap();
        let engine = Engine::open(&files.current(), DEFAULT_CACHE_BYTES).unwrap();
        engine.escaped_copy(&files, DEFAULT_CACHE_BYTES, closed).unwrap();
        drop(engine);
        // The copy can be the cause of the crash, so only the second start repeats it.
        for is_copied in [false, true] {
            let store = open(dir.path());
            assert_eq!(records(&store), keys.len());
            assert_eq!(store.engine.read().has_escaped_keys, is_copied);
            store.close().unwrap();
        }
    }

    #[test]
    fn rule_13_unclosed_store_is_discarded_even_if_synced() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        write(&store, 0..10, 12, 100);
        store.close().unwrap();
        drop(store);
        let store = open(dir.path());
        assert_eq!(records(&store), 10);
        write(&store, 10..20, 12, 100);
        store.sync().unwrap();
        drop(store);
        let store = open(dir.path());
        assert_eq!(records(&store), 0);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "STORE and one generation");
        write(&store, 0..5, 12, 100);
        store.close().unwrap();
        drop(store);
        assert_eq!(records(&open(dir.path())), 5);
    }

    #[test]
    fn stale_or_corrupted_store_is_discarded() {
        type Harm = fn(&Path, &Path);
        let older: Harm = |db, before| assert!(fs::copy(before, db).unwrap() > 0);
        let truncated: Harm = |db, _| File::options().write(true).open(db).unwrap().set_len(SEGMENT_BYTES as u64).unwrap();
        for harm in [older, truncated] {
            let dir = tempfile::tempdir().unwrap();
            let store = open(dir.path());
            write(&store, 0..10, 12, 100);
            store.sync().unwrap();
            let (db, before) = (store.files.current().join("db"), dir.path().join("before"));
            fs::copy(&db, &before).unwrap();
            write(&store, 10..1000, 12, 5000);
            store.close().unwrap();
            drop(store);
            // Wait until sled has released its file, which happens asynchronously after the drop.
            drop(engines::sled::open(sled::Config::new().segment_size(SEGMENT_BYTES), db.parent().unwrap()).unwrap());
            harm(&db, &before);
            // sled panics on some corruption. That is acceptable, because the process exits without serving data.
            let found = std::panic::catch_unwind(|| records(&open(dir.path())));
            assert!(matches!(found, Ok(0) | Err(_)), "{found:?}");
        }
    }

    #[test]
    fn nothing_is_written_after_the_close() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        write(&store, 0..1, 12, 100);
        store.close().unwrap();
        let mut batch = WriteBatch::default();
        batch.put(Table::Revision, *b"late", *b"1");
        assert!(store.write(batch).is_err() && store.clear().is_err());
        drop(store);
        assert_eq!(records(&open(dir.path())), 1);
    }
}
