//! The thread that loads the key index into the [`RangeCache`], and keeps tombstones from slowing scans down.
//!
//! An iterator passes each tombstone in its range, and RocksDB drops tombstones only when further writes cause a compaction. The thread
//! therefore copies the range of a slow scan to the cache. It compacts a range in two cases:
//! - A burst of deletes has left many adjacent tombstones.
//! - Scans have spent about as much time on tombstones as the last compaction took, which bounds the cost of both. The cache does not serve
//!   a range that is too large, or scans that begin before the cached range, such as the lookups of a key at a growing revision.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use metcd_core::kv_store::{Op, StoreError, Table, WriteBatch};
use parking_lot::{Mutex, RwLock};
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
use rocksdb::{BottommostLevelCompaction, CompactOptions, DB};

use super::range_cache::{Part, RangeCache, Span};
use crate::disk;
use crate::store::tagged::Change;

/// A scan can pass this many tombstones, and one per record, without counting as slow.
pub(super) const FEW_TOMBSTONES: u64 = 128;
/// Approximate time that a scan needs for one tombstone.
const TOMBSTONE_NANOS: u64 = 400;
/// Slow scans pass at least this many tombstones between two compactions.
const MIN_PASSED: u64 = 50_000;
/// Number of ranges that can wait for the thread. A further range is added by a later scan.
const MAX_UNCACHED: usize = 64;
/// One step of a load ends at either limit. Readers and writes wait while its records enter the cache.
const LOADED_RECORDS: usize = if cfg!(test) { 16 } else { 2048 };
const LOADED_BYTES: usize = 256 << 10;
/// Number of deletes that count as a burst.
const MANY_DELETES: u64 = 8192;
/// A burst has ended after this time without deletes.
const QUIET: Duration = Duration::from_secs(1);
/// A compaction that fills the disk would stop the member.
const MIN_FREE_BYTES: u64 = 512 << 20;

/// Returns the number of tombstones that the iterators of this thread have passed.
pub(super) fn passed_tombstones() -> u64 {
    thread_local! {
        static COUNTERS: PerfContext = {
            set_perf_stats(PerfStatsLevel::EnableCount);
            PerfContext::default()
        };
    }
    COUNTERS.with(|counters| counters.metric(PerfMetric::InternalDeleteSkippedCount))
}

/// The handle of the thread. Dropping it ends all background work of the database.
pub(super) struct Sweeper {
    work: Arc<Work>,
    thread: Option<(SyncSender<()>, JoinHandle<()>)>,
}

struct Work {
    db: Arc<RwLock<DB>>,
    cache: Arc<RangeCache>,
    dir: PathBuf,
    burst: Mutex<Burst>,
    slow: Mutex<SlowScans>,
}

#[derive(Default)]
struct Burst {
    deletes: u64,
    /// One of the deleted engine keys, once there are many.
    sample: Option<Vec<u8>>,
}

/// The slow scans since the last compaction.
#[derive(Default)]
struct SlowScans {
    passed: u64,
    /// The cost of the last compaction, in tombstones.
    cost: u64,
    /// The range of the scan that has exceeded that cost.
    due: Option<Span>,
    /// The ranges to copy to the cache.
    uncached: Vec<Span>,
}

impl Sweeper {
    pub(super) fn start(db: Arc<RwLock<DB>>, cache: Arc<RangeCache>, dir: PathBuf) -> std::io::Result<Sweeper> {
        let work = Arc::new(Work {
            db,
            cache,
            dir,
            burst: Mutex::default(),
            slow: Mutex::default(),
        });
        let (wake, woken) = sync_channel(1);
        let shared = work.clone();
        let thread = std::thread::Builder::new()
            .name("metcd-sweeper".to_owned())
            .spawn(move || shared.run(&woken))?;
        Ok(Sweeper {
            work,
            thread: Some((wake, thread)),
        })
    }

    /// Records the deletes of a batch in the key index.
    pub(super) fn note_deletes(&self, batch: &WriteBatch) {
        let mut burst = self.work.burst.lock();
        let before = burst.deletes;
        for op in &batch.ops {
            let Op::Delete { table: Table::Index, key } = op else { continue };
            burst.deletes += 1;
            if burst.deletes == MANY_DELETES {
                burst.sample = Some([&[Table::Index as u8], &key[..]].concat());
            }
        }
        if burst.deletes > before && burst.sample.is_some() {
            self.wake();
        }
    }

    /// Records that a scan between two engine keys has passed many tombstones.
    pub(super) fn note_slow_scan(&self, range: Span, passed: u64) {
        let mut slow = self.work.slow.lock();
        slow.passed += passed;
        if slow.passed >= slow.cost.max(MIN_PASSED) && slow.due.is_none() {
            slow.due = Some(range.clone());
        }
        if slow.uncached.len() < MAX_UNCACHED {
            slow.uncached.push(range);
        }
        self.wake();
    }

    pub(super) fn wake(&self) {
        if let Some((wake, _)) = &self.thread {
            // A full channel already wakes the thread.
            let _ = wake.try_send(());
        }
    }
}

impl Drop for Sweeper {
    fn drop(&mut self) {
        if let Some((wake, thread)) = self.thread.take() {
            drop(wake);
            self.work.db.read().cancel_all_background_work(false);
            // The database stays locked while the thread has it.
            let _ = thread.join();
        }
    }
}

impl Work {
    fn run(&self, woken: &Receiver<()>) {
        loop {
            let is_loading = self.cache.wants_index();
            // The member stays ready until a request needs the unreadable block.
            if is_loading && let Err(error) = self.cache.load_index(|gap| self.read(gap)) {
                tracing::error!(%error, "cannot load the key index into memory, so requests read the rest from the disk");
            }
            let timeout = match (is_loading, self.burst.lock().sample.is_some()) {
                (true, _) => Duration::ZERO,
                (false, true) => QUIET,
                (false, false) => Duration::MAX,
            };
            match woken.recv_timeout(timeout) {
                Ok(()) => {
                    self.cache.evict();
                    self.handle_slow_scans();
                }
                Err(RecvTimeoutError::Timeout) if is_loading => {}
                Err(RecvTimeoutError::Timeout) => self.end_burst(),
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    fn handle_slow_scans(&self) {
        let uncached = std::mem::take(&mut self.slow.lock().uncached);
        for mut rest in uncached {
            // The next scan reports an error.
            while let Ok(Some(end)) = self.cache.load_slow_range(&rest, |gap| self.read(gap)) {
                rest.start = end;
            }
        }
        let Some(due) = self.slow.lock().due.clone() else { return };
        self.compact(due);
    }

    fn read(&self, span: &Span) -> Result<Part, StoreError> {
        let mut read = super::unfiltered();
        read.set_iterate_range(span.clone());
        read.fill_cache(false);
        let db = self.db.read();
        let mut stored = db.raw_iterator_opt(read);
        let mut records = Vec::new();
        let mut bytes = 0;
        stored.seek_to_first();
        while let Some((key, value)) = stored.item()
            && records.len() < LOADED_RECORDS
            && bytes < LOADED_BYTES
        {
            bytes += key.len() + value.len();
            records.push(Change {
                key: key.to_vec(),
                value: Some(value.into()),
            });
            stored.next();
        }
        stored.status().map_err(super::failed)?;
        let end = stored.key().unwrap_or(&span.end).to_vec();
        Ok(Part { records, end })
    }

    /// Compacts the range between the two records around the sample, if it has many tombstones.
    fn end_burst(&self) {
        let Some(sample) = std::mem::take(&mut *self.burst.lock()).sample else {
            return;
        };
        let before = passed_tombstones();
        let gap = self.gap_around(&sample);
        if passed_tombstones() - before >= MANY_DELETES / 2 {
            self.compact(gap);
        }
    }

    fn gap_around(&self, key: &[u8]) -> Span {
        let [low, high] = [[Table::Index as u8], [Table::Index as u8 + 1]];
        let mut read = super::unfiltered();
        read.set_iterate_range(low..high);
        let db = self.db.read();
        let mut records = db.raw_iterator_opt(read);
        records.seek_for_prev(key);
        let previous = records.key().unwrap_or(&low).to_vec();
        records.seek(key);
        previous..records.key().unwrap_or(&high).to_vec()
    }

    fn compact(&self, span: Span) {
        let begun = Instant::now();
        // A compaction begins with a flush.
        if self.has_space() && super::check_writable(&self.db.read()).is_ok() {
            let mut options = CompactOptions::default();
            options.set_exclusive_manual_compaction(false);
            // A file that is only moved to the last level keeps its tombstones.
            options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
            // RocksDB keeps an error, and returns it to the next write.
            self.db.read().compact_range_opt(Some(span.start), Some(span.end), &options);
        }
        let mut slow = self.slow.lock();
        slow.cost = begun.elapsed().as_nanos() as u64 / TOMBSTONE_NANOS;
        slow.passed = 0;
        slow.due = None;
    }

    fn has_space(&self) -> bool {
        disk::space(&self.dir).is_ok_and(|space| space.free >= MIN_FREE_BYTES)
    }
}
