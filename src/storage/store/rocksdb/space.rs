//! Keeps RocksDB working on a small or full disk.
//!
//! A compaction writes its output before it deletes its input. RocksDB's own limit for that, the `SstFileManager`, has no Rust bindings,
//! and it would also reject the compaction that frees the disk, because it judges a compaction by its input. So there are three rules:
//!
//! 1. The sizes of the files follow the default of `limits.min_free_disk`, so that an ordinary compaction fits into that margin.
//! 2. Automatic compactions pause while the next one could fill the disk. RocksDB then also stops delaying writes for them.
//! 3. After deletions, a manual compaction is tried even if its input does not fit. Its output is small if enough keys were deleted.

use std::path::Path;
use std::time::Duration;

use metcd_core::kv_store::StoreError;
use rocksdb::{DB, DEFAULT_COLUMN_FAMILY_NAME, Options};

use super::{MAX_MEMTABLES, RocksDbStore, check_writable, failed, flush_memtables, open_db, options};
use crate::disk::{self, Space};
use crate::store::SpaceNeed;
use crate::store::files::{file_bytes, io_error, require_writable};

/// With four new files, this level takes half of the margin.
const FILES_IN_FIRST_LEVEL: u64 = 4;
const FILES_PER_COMPACTION: u64 = 8;
/// RocksDB's defaults for the files in level 0. The first one also slows writes down.
pub(super) const FILES_THAT_STOP_FLUSHES: u64 = 20;
pub(super) const FILES_THAT_STOP_WRITES: u64 = 36;
/// The files of a new manifest, of the options and of RocksDB's own log.
const BYTES_TO_REOPEN: u64 = 2 << 20;
/// The space that a manual compaction leaves to a log that cannot wait.
const BYTES_FOR_LOG: u64 = 4 << 20;

/// The sizes for one disk.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sizes {
    /// The size of a memtable and of a table file.
    file_bytes: u64,
}

impl Sizes {
    pub(super) fn for_disk_of(dir: &Path) -> Sizes {
        Sizes {
            file_bytes: file_bytes(dir),
        }
    }

    pub(super) fn apply_to(self, options: &mut Options) {
        options.set_write_buffer_size(self.file_bytes as usize);
        options.set_target_file_size_base(self.file_bytes);
        options.set_max_bytes_for_level_base(FILES_IN_FIRST_LEVEL * self.file_bytes);
        options.set_max_compaction_bytes(FILES_PER_COMPACTION * self.file_bytes);
    }
}

/// The state of the automatic compactions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Compactions {
    Running,
    Paused,
}

impl RocksDbStore {
    pub(super) fn pause_or_resume_compactions(&self) {
        let Ok(space) = disk::space(self.files.root()) else { return };
        let wanted = if self.has_space_for_compaction(space) {
            Compactions::Running
        } else {
            Compactions::Paused
        };
        // The next call follows the sync that holds the lock.
        let Some(mut compactions) = self.maintenance.try_lock() else {
            return;
        };
        if *compactions != wanted {
            *compactions = wanted;
            let is_paused = if wanted == Compactions::Paused { "true" } else { "false" };
            // The option takes effect even if the disk has no space for its file.
            let _ = self.db.read().set_options(&[("disable_auto_compactions", is_paused)]);
        }
    }

    fn has_space_for_compaction(&self, space: Space) -> bool {
        if self.has_failed_in_background() {
            // RocksDB now requires twice the input, and would block all writes until it has that space.
            return space.free >= 2 * self.next_compaction_bytes();
        }
        // Above the margin, clients still write, and a pause would only fill the disk with overwritten records.
        space.free >= space.min_free(None) || space.free >= self.next_compaction_bytes()
    }

    /// Returns an upper bound for the space of the next compaction and a flush beside it.
    fn next_compaction_bytes(&self) -> u64 {
        let files = self.db.read().live_files().unwrap_or_default();
        let first_level = files.iter().map(|file| file.level).filter(|level| *level > 0).min();
        // New files overlap the whole first level, so no option limits their compaction.
        let newest = files.iter().filter(|file| file.level <= first_level.unwrap_or(0));
        let input: u64 = newest.map(|file| file.size as u64).sum();
        input.max(FILES_PER_COMPACTION * self.sizes.file_bytes) + self.sizes.file_bytes
    }

    /// RocksDB stops a write or a flush until its background jobs have caught up. If a job lacks space, RocksDB waits for that space without
    /// a limit. A start or a tool must fail instead, so it waits here first. RocksDB stops the next call at `stop_files` in level 0.
    #[expect(clippy::disallowed_methods, reason = "RocksDB would block this thread as long")]
    pub(super) fn wait_for_background_jobs(&self, stop_files: u64) -> Result<(), StoreError> {
        loop {
            // This reports a failed flush. It also replaces a full memtable, which can stop the writes.
            check_writable(&self.db.read())?;
            // After a failed compaction, the remaining records can still fit. A pause lifts the limits of level 0 (rule 2).
            if self.has_failed_in_background() {
                self.pause_or_resume_compactions();
            }
            // Each memtable can become a file before that call.
            let files = self.property("rocksdb.num-files-at-level0") + MAX_MEMTABLES as u64;
            let awaits_compaction = files >= stop_files && *self.maintenance.lock() == Compactions::Running;
            if !awaits_compaction && self.property("rocksdb.is-write-stopped") == 0 {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn has_failed_in_background(&self) -> bool {
        self.property("rocksdb.background-errors") > 0
    }

    /// Moves all tombstones to the records that they delete.
    pub(super) fn compact_deletions(&self, need: SpaceNeed) -> Result<(), StoreError> {
        self.flush_if_it_fits()?;
        if !need.can_log_wait {
            let output_bytes = self.next_compaction_bytes().min(2 * need.live_bytes + self.sizes.file_bytes);
            require_writable("compacting", self.files.root(), output_bytes + BYTES_FOR_LOG)?;
        }
        if self.has_failed_in_background() {
            self.reopen()?;
        }
        self.db.read().compact_range::<&[u8], &[u8]>(None, None);
        // The bindings return no result. RocksDB keeps each other error, and returns it to the next write or sync.
        if self.has_failed_in_background() {
            return Err(io_error("compacting", self.files.root(), rustix::io::Errno::NOSPC.into()));
        }
        Ok(())
    }

    /// Makes RocksDB forget that the disk was full. Writes wait for it.
    pub(super) fn reopen(&self) -> Result<(), StoreError> {
        let mut compactions = self.maintenance.lock();
        let _writers = self.batches.lock();
        // This also fails after each error that RocksDB regards as permanent.
        flush_memtables(&self.db.read())?;
        let dir = self.files.current();
        require_writable("reopening", &dir, BYTES_TO_REOPEN)?;
        let mut options = options(self.sizes, &self.barrier)?;
        self.db.read().cancel_all_background_work(true);
        options.set_disable_auto_compactions(true);
        *compactions = Compactions::Paused;
        let open_for_reads = || {
            let families = [(DEFAULT_COLUMN_FAMILY_NAME, options.clone())];
            DB::open_cf_with_opts_for_read_only(&options, &dir, families, false).map_err(failed)
        };
        let open_for_writes = || {
            // Each failed attempt leaves some files.
            require_writable("reopening", &dir, BYTES_TO_REOPEN)?;
            open_db(&dir, &options)
        };
        let replace = || {
            // The old handle must release its file lock first. Reads continue while another program takes the space after the check.
            *self.db.write() = self.space.retry(open_for_reads, crate::store::is_disk_full)?;
            *self.db.write() = self.space.retry(open_for_writes, crate::store::is_disk_full)?;
            Ok::<(), StoreError>(())
        };
        // The store cannot write anymore, whatever the cause is.
        replace().map_err(|error| StoreError::Engine(format!("cannot reopen {}: {error}", dir.display())))
    }
}
