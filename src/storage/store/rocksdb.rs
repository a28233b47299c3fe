//! The RocksDB store engine.
//!
//! All tables share one column family, with a tag byte before each key. RocksDB's own WAL is disabled, because the Raft log provides
//! durability. [`sync`](KvStore::sync) flushes the memtable. A crash loses only the newest memtables, so the surviving data is always a
//! prefix of the batches.
//!
//! *Invariants*
//! - A sync makes the number of the newest batch durable under the key `0`, and then updates the durability record. An engine that
//!   recovers to an older batch keeps that number until the loss is dismissed, so that no later write hides it.
//! - Each flush first syncs the files of the history, also a flush that RocksDB starts itself ([`barrier`]).
//! - No sync overlaps the replacement of the database. It would record the number of the old database for the new one.
//! - The records of a snapshot arrive in key order, so RocksDB can move their files between its levels without rewriting them. A file that
//!   also had the key `0` would overlap all others. Only a batch that changes the first table therefore contains its number.
//! - Blocks are checksummed (XXH3) and verified on every read. With paranoid checks, corruption causes an error instead of missing data
//!   (rule 8).

mod barrier;
#[cfg(test)]
pub(super) mod cache_states;
mod range_cache;
mod space;
mod sweeper;

use std::{ops::ControlFlow, path::Path, sync::Arc};

use metcd_core::kv_store::{KeyRange, KvStore, Op, Order, StoreError, Table, Visitor, WriteBatch, check_keys};
use parking_lot::{Mutex, RwLock};
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, DB, DBCompressionType, DEFAULT_COLUMN_FAMILY_NAME, FlushOptions, LruCacheOptions,
    Options, ReadOptions, SliceTransform, WriteOptions,
};

use self::barrier::Barrier;
use self::range_cache::RangeCache;
use self::space::{Compactions, FILES_THAT_STOP_FLUSHES, FILES_THAT_STOP_WRITES, Sizes};
use self::sweeper::{FEW_TOMBSTONES, Sweeper, passed_tombstones};
use super::files::{StoreDir, io_error, require_writable};
use super::history::Segments;
use super::member::DiskEngine;
use super::tagged::{lower_bound, set_tagged, tagged, upper_bound};
use super::{MemberStore, SpaceNeed};
use crate::disk::SpaceWait;

/// With the [`RangeCache`] of the smallest member, the caches have 64 MiB.
const BLOCK_CACHE_BYTES: usize = 48 << 20;
/// Four shards instead of the default 64. An unpartitioned filter written by an earlier release would fill most of such a small shard,
/// and would be reread from disk for every key.
const CACHE_SHARD_BITS: i32 = 2;
const MAX_MEMTABLES: i32 = 3;
const INDEX_TAG: u8 = Table::Index as u8;
const BATCH_KEY: &[u8] = &[0];

/// The RocksDB [`KvStore`].
pub(crate) struct RocksDbStore {
    files: StoreDir,
    sizes: Sizes,
    barrier: Barrier,
    /// Held during a sync, a replacement of the database and a change of its options. It precedes the other locks.
    maintenance: Mutex<Compactions>,
    /// Replaced when the store is cleared.
    db: Arc<RwLock<DB>>,
    /// Its lock of the writes precedes `batches`, which precedes `db`.
    cache: Arc<RangeCache>,
    sweeper: Sweeper,
    /// Serialises writers.
    batches: Mutex<BatchNumbers>,
    space: SpaceWait,
}

#[derive(Default)]
struct BatchNumbers {
    newest: u64,
    /// The value of [`BATCH_KEY`].
    stored: u64,
    /// Whether `stored` is below the durability record.
    is_behind: bool,
}

impl RocksDbStore {
    #[cfg(test)]
    pub(super) fn open(dir: &Path) -> Result<RocksDbStore, StoreError> {
        let store = RocksDbStore::open_unchecked(dir)?;
        store.suspected_loss().map_or(Ok(store), Err)
    }

    /// Opens or creates the store in `dir`.
    pub(super) fn open_unchecked(dir: &Path) -> Result<RocksDbStore, StoreError> {
        let files = StoreDir::open(dir, "rocksdb")?;
        let sizes = Sizes::for_disk_of(dir);
        let barrier = Barrier::default();
        let db = open_db(&files.current(), &options(sizes, &barrier)?)?;
        let batch = newest_batch(&db)?;
        let batches = BatchNumbers {
            newest: batch,
            stored: batch,
            is_behind: files.check_durability_record(batch).is_err(),
        };
        let db = Arc::new(RwLock::new(db));
        let cache = Arc::new(RangeCache::new());
        let sweeper = Sweeper::start(db.clone(), cache.clone(), dir.to_owned());
        Ok(RocksDbStore {
            files,
            sizes,
            barrier,
            maintenance: Mutex::new(Compactions::Running),
            sweeper: sweeper.map_err(|error| io_error("starting a thread for", dir, error))?,
            db,
            cache,
            batches: Mutex::new(batches),
            space: SpaceWait::default(),
        })
    }

    fn write_numbered(&self, ops: &[&Op], stores_number: bool) -> Result<(), StoreError> {
        let mut encoded = rocksdb::WriteBatch::with_capacity_bytes(ops.iter().map(|op| encoded_bytes(op)).sum());
        let mut key = Vec::new();
        for op in ops {
            set_tagged(&mut key, op.table(), op.key());
            match op {
                Op::Put { value, .. } => encoded.put(&key, value),
                Op::Delete { .. } => encoded.delete(&key),
            }
        }
        if ops.iter().any(|op| op.table() == Table::Revision) {
            self.barrier.add_to_batch(&mut encoded);
        }
        let mut batches = self.batches.lock();
        let newest = batches.newest + 1;
        let stores_number = stores_number && !batches.is_behind;
        if stores_number {
            encoded.put(BATCH_KEY, newest.to_le_bytes());
        }
        let mut unlogged = WriteOptions::default();
        unlogged.disable_wal(true);
        self.db.read().write_opt(encoded, &unlogged).map_err(failed)?;
        batches.newest = newest;
        if stores_number {
            batches.stored = newest;
        }
        Ok(())
    }

    fn replace_database(&self) -> Result<(), StoreError> {
        let mut batches = self.batches.lock();
        let open_next = || open_db(&self.files.prepare_next()?, &options(self.sizes, &self.barrier)?);
        let next = self.space.retry(open_next, crate::store::is_disk_full)?;
        self.space.retry(|| self.files.switch_to_next(), crate::store::is_disk_full)?;
        // A manual compaction would keep the lock until its end.
        self.db.read().cancel_all_background_work(false);
        let mut db = self.db.write();
        drop(std::mem::replace(&mut *db, next));
        *batches = BatchNumbers::default();
        self.files.remove_other_generations()
    }

    /// A flush without space would also block the deletions.
    fn flush_if_it_fits(&self) -> Result<(), StoreError> {
        require_writable("flushing", self.files.root(), self.property("rocksdb.cur-size-all-mem-tables"))?;
        self.flush_numbered()
    }

    /// Makes all earlier batches and the number of the newest one durable.
    fn flush_numbered(&self) -> Result<(), StoreError> {
        let _maintenance = self.maintenance.lock();
        if !self.flush()? {
            self.write_numbered(&[], true)?;
            self.flush()?;
        }
        Ok(())
    }

    /// Flushes the memtable, and updates the durability record. Returns whether the record covers all earlier batches.
    fn flush(&self) -> Result<bool, StoreError> {
        let BatchNumbers { newest, stored, .. } = *self.batches.lock();
        flush_memtables(&self.db.read())?;
        self.files.update_durability_record(stored)?;
        Ok(stored == newest)
    }

    fn property(&self, name: &str) -> u64 {
        self.db.read().property_int_value(name).ok().flatten().unwrap_or(0)
    }
}

/// Returns enough space for a change and the number of its batch, so that RocksDB copies each value only once.
fn encoded_bytes(op: &Op) -> usize {
    const FRAME_BYTES: usize = 36;
    match op {
        Op::Put { key, value, .. } => FRAME_BYTES + key.len() + value.len(),
        Op::Delete { key, .. } => FRAME_BYTES + key.len(),
    }
}

/// Fails while RocksDB rejects writes because of an earlier error.
///
/// After a lack of space, RocksDB looks for space every 5 s, and then recovers as soon as no background job is scheduled. Until then, each
/// requested flush fails and keeps its thread for a second. Repeated requests would thus prevent the recovery. An empty write costs no job.
fn check_writable(db: &DB) -> Result<(), StoreError> {
    let mut options = WriteOptions::default();
    options.disable_wal(true);
    options.set_no_slowdown(true);
    match db.write_opt(rocksdb::WriteBatch::default(), &options) {
        // RocksDB only delays writes.
        Err(error) if error.kind() == rocksdb::ErrorKind::Incomplete => Ok(()),
        result => result.map_err(failed),
    }
}

fn flush_memtables(db: &DB) -> Result<(), StoreError> {
    check_writable(db)?;
    let mut wait = FlushOptions::default();
    wait.set_wait(true);
    db.flush_opt(&wait).map_err(failed)
}

fn open_db(dir: &Path, options: &Options) -> Result<DB, StoreError> {
    crate::engines::rocksdb::cut_torn_manifest(dir).map_err(|error| io_error("repairing", dir, error))?;
    // A lookup of several keys needs the handle of the column family.
    DB::open_cf_with_opts(options, dir, [(DEFAULT_COLUMN_FAMILY_NAME, options.clone())]).map_err(failed_to_open)
}

/// An open database never recovers from an exceeded quota, so only its opening can wait for that space.
fn failed_to_open(error: rocksdb::Error) -> StoreError {
    // The C libraries begin this text differently.
    if error.as_ref().to_lowercase().contains("quota exceeded") {
        return StoreError::Io {
            what: "rocksdb".into(),
            source: std::io::Error::new(std::io::ErrorKind::QuotaExceeded, error),
        };
    }
    failed(error)
}

/// Options for a bounded memory (cache, memtables, open files) and a disk close to the live bytes.
fn options(sizes: Sizes, barrier: &Barrier) -> Result<Options, StoreError> {
    let mut cache = LruCacheOptions::default();
    cache.set_capacity(BLOCK_CACHE_BYTES);
    cache.set_num_shard_bits(CACHE_SHARD_BITS);
    let mut blocks = BlockBasedOptions::default();
    blocks.set_block_cache(&Cache::new_lru_cache_opts(&cache));
    // A get reads two uncached blocks, so they are small. Memory-mapped files would be faster, but count as resident memory.
    blocks.set_block_size(4 << 10);
    blocks.set_bloom_filter(10.0, false);
    // Partition indexes and filters, so that a read loads only one partition.
    blocks.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    blocks.set_partition_filters(true);
    // The top level stays in memory, and has one key of each partition. With keys of 4 kB, it has a quarter of their bytes.
    blocks.set_metadata_block_size(16 << 10);
    blocks.set_pin_top_level_index_and_filter(true);
    blocks.set_cache_index_and_filter_blocks(true);
    blocks.set_pin_l0_filter_and_index_blocks_in_cache(true);
    blocks.set_format_version(6);

    // A compaction keeps the uncompressed index of its output in memory. Between two versions of a key, the index needs that whole key,
    // so it can be a hundred times as large as the compressed records. It must count toward the size of the file. RocksDB
    // splits no file of level 0, so a merge within that level can still need more.
    let size_with_index = "target_file_size_is_upper_bound=true";
    let mut options = Options::default().get_options_from_string(size_with_index).map_err(failed)?;
    barrier.add_to(&mut options);
    options.create_if_missing(true);
    options.set_block_based_table_factory(&blocks);
    // The filters then also serve the scan for the newest version of a key. RocksDB ignores this for a file of an earlier release.
    options.set_prefix_extractor(SliceTransform::create(
        "metcd.user-key",
        |key| user_part(key).unwrap_or(key),
        Some(|key| user_part(key).is_some()),
    ));
    options.set_memtable_prefix_bloom_ratio(0.02);
    options.set_memtable_whole_key_filtering(true);
    options.set_max_write_buffer_number(MAX_MEMTABLES);
    sizes.apply_to(&mut options);
    options.set_level_compaction_dynamic_level_bytes(true);
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_max_background_jobs(2);
    // One large flush at the end of a table file would delay appends to the log.
    options.set_bytes_per_sync(2 << 20);
    options.set_max_open_files(160);
    options.set_max_manifest_file_size(crate::engines::rocksdb::MAX_MANIFEST_BYTES);
    options.set_keep_log_file_num(2);
    options.set_max_log_file_size(1 << 20);
    options.set_paranoid_checks(true);
    // Compacting files that are mostly tombstones reclaims their space automatically.
    options.add_compact_on_deletion_collector_factory(4096, 1024, 0.5);
    Ok(options)
}

/// Returns the part of an engine key that all versions of a user key share. It ends with the first `00 01` (`state::mvcc::key`).
fn user_part(key: &[u8]) -> Option<&[u8]> {
    let [INDEX_TAG, user @ ..] = key else { return None };
    let mut rest = user;
    loop {
        match rest {
            [0, 1, revision @ ..] => return Some(&key[..key.len() - revision.len()]),
            [_, others @ ..] => rest = others,
            [] => return None,
        }
    }
}

/// Returns the options of an iterator that passes several user keys, for which the filters would skip needed files.
fn unfiltered() -> ReadOptions {
    let mut read = ReadOptions::default();
    read.set_total_order_seek(true);
    read
}

fn newest_batch(db: &DB) -> Result<u64, StoreError> {
    match db.get_pinned(BATCH_KEY).map_err(failed)? {
        Some(bytes) => match <[u8; 8]>::try_from(&*bytes) {
            Ok(bytes) => Ok(u64::from_le_bytes(bytes)),
            Err(_) => Err(StoreError::Corrupt("rocksdb: the batch number is not 8 bytes".into())),
        },
        None => Ok(0),
    }
}

impl KvStore for RocksDbStore {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Arc<[u8]>>, StoreError> {
        let db = self.db.read();
        let value = db.get_pinned(tagged(table, key)).map_err(failed)?;
        Ok(value.map(|bytes| Arc::from(&*bytes)))
    }

    fn scan(&self, table: Table, range: KeyRange<'_>, order: Order, visit: Visitor<'_>) -> Result<(), StoreError> {
        let mut rest = lower_bound(table, range.0)..upper_bound(table, range.1);
        if rest.is_empty() {
            return Ok(());
        }
        // Only a start reads the leaves of the history.
        let is_swept = table != Table::Revision;
        let mut delayed_writes = None;
        if is_swept {
            match self.cache.scan(&mut rest, order, visit) {
                ControlFlow::Continue(guard) => delayed_writes = guard,
                ControlFlow::Break(()) => return Ok(()),
            }
        }
        let mut read = unfiltered();
        if order == Order::Asc && user_part(&rest.start).is_some_and(|user| rest.end.starts_with(user)) {
            read.set_total_order_seek(false);
            read.set_prefix_same_as_start(true);
        }
        read.set_iterate_range(rest.clone());
        read.fill_cache(is_swept);
        let db = self.db.read();
        let passed_before = passed_tombstones();
        let mut visited = 0;
        let mut records = db.raw_iterator_opt(read);
        drop(delayed_writes);
        match order {
            Order::Asc => records.seek(&rest.start),
            Order::Desc => records.seek_to_last(),
        }
        while let Some((key, value)) = records.item() {
            if visit(key.get(1..).unwrap_or_default(), value).is_break() {
                break;
            }
            visited += 1;
            match order {
                Order::Asc => records.next(),
                Order::Desc => records.prev(),
            }
        }
        let passed = passed_tombstones() - passed_before;
        if is_swept && passed > FEW_TOMBSTONES + visited {
            let mut scanned = rest;
            match (records.key(), order) {
                (Some(last), Order::Asc) => scanned.end = [last, &[0]].concat(),
                (Some(last), Order::Desc) => scanned.start = last.to_vec(),
                (None, _) => {}
            }
            self.sweeper.note_slow_scan(scanned, passed);
        }
        records.status().map_err(failed)
    }

    fn write(&self, batch: WriteBatch) -> Result<(), StoreError> {
        check_keys(&batch)?;
        if !self.space.is_enabled() {
            self.wait_for_background_jobs(FILES_THAT_STOP_WRITES)?;
        }
        self.sweeper.note_deletes(&batch);
        let stores_number = batch.ops.iter().any(|op| op.table() == Table::Meta);
        let mut sorted = Vec::from_iter(&batch.ops);
        // The memtable starts each search at the previous key. The sort is stable, so the last change of a key still wins.
        sorted.sort_by_key(|op| (op.table(), op.key()));
        self.cache.write(&batch.ops, || {
            // After a flush without space, RocksDB rejects each write completely, until it has repeated that flush.
            self.space
                .retry(|| self.write_numbered(&sorted, stores_number), crate::store::is_disk_full)
        })?;
        if self.cache.wants_index() {
            self.sweeper.wake();
        }
        Ok(())
    }

    fn sync(&self) -> Result<(), StoreError> {
        if !self.space.is_enabled() {
            // It can flush twice.
            self.wait_for_background_jobs(FILES_THAT_STOP_FLUSHES - 1)?;
            return self.flush_numbered();
        }
        self.space.retry(|| self.flush_if_it_fits(), crate::store::is_disk_full)
    }

    fn close(&self) -> Result<(), StoreError> {
        if !self.space.is_enabled() {
            return self.sync();
        }
        self.space.set_enabled(false);
        self.flush_numbered()
    }

    fn survives_crashes(&self) -> bool {
        true
    }

    fn keeps_records(&self) -> bool {
        true
    }

    fn clear(&self) -> Result<(), StoreError> {
        let mut compactions = self.maintenance.lock();
        *compactions = Compactions::Running;
        self.cache.clear(|| self.replace_database())
    }

    fn bytes(&self) -> u64 {
        self.property("rocksdb.total-sst-files-size") + self.property("rocksdb.size-all-mem-tables")
    }

    fn backend(&self) -> &'static str {
        "rocksdb"
    }
}

impl MemberStore for RocksDbStore {
    fn suspected_loss(&self) -> Option<StoreError> {
        let stored = self.batches.lock().stored;
        self.files.check_durability_record(stored).err()
    }

    fn dismiss_loss(&self) -> Result<(), StoreError> {
        let _maintenance = self.maintenance.lock();
        let mut batches = self.batches.lock();
        self.files.set_durability_record(batches.stored)?;
        batches.is_behind = false;
        Ok(())
    }

    fn begin_service(&self) {
        self.space.set_enabled(true);
    }

    fn limit_index_cache(&self, bytes: u64) {
        if self.cache.set_max_bytes(usize::try_from(bytes).unwrap_or(usize::MAX)) {
            self.sweeper.wake();
        }
    }

    fn index_cache_bytes(&self) -> u64 {
        self.cache.bytes() as u64
    }

    fn maintain(&self) -> Result<(), StoreError> {
        self.pause_or_resume_compactions();
        Ok(())
    }

    fn reclaim_space(&self, need: SpaceNeed) -> Result<(), StoreError> {
        self.compact_deletions(need)
    }
}

impl DiskEngine for RocksDbStore {
    fn files(&self) -> &StoreDir {
        &self.files
    }

    fn sync_first(&self, segments: Arc<Segments>) {
        self.barrier.guard(segments);
    }

    fn prevent_rollback(&self) -> Result<(), StoreError> {
        if self.space.is_enabled() {
            self.flush_if_it_fits()
        } else {
            self.sync()
        }
    }
}

fn failed(error: rocksdb::Error) -> StoreError {
    if error.kind() == rocksdb::ErrorKind::Corruption {
        StoreError::Corrupt(format!("rocksdb: {error}"))
    // The bindings have no code for this cause. The text is a constant of RocksDB. It can also come from the sync of a directory, but
    // each further attempt creates its files anew, and so relies on no entry of the failed sync (rule 5).
    } else if error.as_ref().contains("No space left on device") {
        StoreError::Io {
            what: "rocksdb".into(),
            source: std::io::Error::new(std::io::ErrorKind::StorageFull, error),
        }
    } else if error.kind() == rocksdb::ErrorKind::IOError {
        StoreError::Io {
            what: "rocksdb".into(),
            source: std::io::Error::other(error),
        }
    } else {
        StoreError::Engine(format!("rocksdb: {error}"))
    }
}

#[cfg(test)]
mod tests;
