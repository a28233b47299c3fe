//! The files of the history. A *segment* has the rows back to back, and is named by its number in 16 hexadecimal digits.
//!
//! *Invariants*
//! - Only a *tail* is appended to. Each start begins new tails, and each sync a new block, so a torn write cannot affect synced rows.
//! - No number is used twice while the store is open, and a file outlasts its last reader.
//! - A failed sync is never repeated (rule 5).

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};

use metcd_core::kv_store::StoreError;
use parking_lot::{Mutex, RwLock};

use super::leaves::{Key, Row};
use crate::store::files::{file_bytes, io_error};
use crate::{disk, linux};

const BLOCK_BYTES: u64 = 4096;
/// The rows of about 4,000 deletions.
const RESERVED_BYTES: u64 = 256 << 10;
const MAX_OPEN_FOR_READS: usize = if cfg!(test) { 4 } else { 62 };
/// These files stay open, because only then Linux reports each failed write to the sync.
const MAX_UNSYNCED: usize = 16;
/// The descriptors of the history, including those of its two tails and of a running sync.
pub const MAX_HISTORY_FILES: u64 = (MAX_OPEN_FOR_READS + 2 * MAX_UNSYNCED + 2) as u64;

/// The segment that receives a row.
#[derive(Clone, Copy)]
pub(super) enum Tail {
    New,
    /// Rows that have outlived their neighbors. Among new rows, they would be moved again and again.
    Moved,
}

#[derive(Default)]
pub(super) struct Segment {
    pub(super) number: u64,
    pub(super) path: PathBuf,
    pub(super) bytes: AtomicU64,
    /// The bytes of the rows that a leaf or a write in progress refers to.
    pub(super) live_bytes: AtomicU64,
    /// Contains the key of each row.
    pub(super) keys: Mutex<Range<Key>>,
    /// The rounds of maintenance that have found it half empty.
    pub(super) age: AtomicU64,
    /// A move has failed to read it.
    pub(super) is_unreadable: AtomicBool,
    reader: Mutex<Option<Arc<File>>>,
    is_removed: AtomicBool,
}

impl Segment {
    pub(super) fn dead_bytes(&self) -> u64 {
        self.bytes.load(Relaxed).saturating_sub(self.live_bytes.load(Relaxed))
    }

    /// Counts ascending rows as live.
    pub(super) fn add(&self, rows: &[Row]) {
        let (Some(first), Some(last)) = (rows.first(), rows.last()) else {
            return;
        };
        self.live_bytes.fetch_add(rows.iter().map(|row| row.bytes).sum(), Relaxed);
        let mut keys = self.keys.lock();
        let start = if keys.is_empty() { first.key } else { keys.start.min(first.key) };
        *keys = start..keys.end.max(last.key + 1);
    }
}

impl Drop for Segment {
    fn drop(&mut self) {
        if *self.is_removed.get_mut()
            && let Err(error) = fs::remove_file(&self.path)
        {
            tracing::warn!(path = %self.path.display(), %error, "cannot remove an obsolete file of the store, the next start removes it");
        }
    }
}

type OpenSegment = (Arc<Segment>, Arc<File>);

#[derive(Default)]
struct Appends {
    tails: [Option<OpenSegment>; 2],
    next_number: u64,
    /// The segment and the end of the last allocation.
    reserved: (u64, u64),
    /// The oldest segment is the first.
    unsynced: VecDeque<OpenSegment>,
    unsynced_bytes: u64,
    has_unsynced_names: bool,
}

pub(in crate::store) struct Segments {
    pub(super) dir: PathBuf,
    /// The size at which a tail ends.
    max_bytes: u64,
    /// Held during a sync, so that a second one cannot end earlier. It precedes `appends`, which precedes `by_number`.
    syncing: Mutex<()>,
    failure: OnceLock<(PathBuf, String)>,
    /// No holder waits for a sync or for disk space.
    appends: Mutex<Appends>,
    by_number: RwLock<BTreeMap<u64, Arc<Segment>>>,
    /// The sum of their sizes.
    bytes: AtomicU64,
    /// The segments with a reader, in the order of their opening.
    opened: Mutex<VecDeque<Weak<Segment>>>,
}

impl Segments {
    /// Lists the files of a directory, which it creates if necessary. No row is live yet.
    pub(super) fn open(dir: PathBuf) -> Result<Segments, StoreError> {
        let list = || {
            disk::create_dir_durably(&dir)?;
            let mut by_number = BTreeMap::new();
            for entry in fs::read_dir(&dir)? {
                let entry = entry?;
                if let Some(number) = entry.file_name().to_str().and_then(disk::segment_number) {
                    let segment = segment(&dir, number);
                    segment.bytes.store(entry.metadata()?.len(), Relaxed);
                    by_number.insert(number, segment);
                }
            }
            Ok(by_number)
        };
        let by_number = list().map_err(|error| io_error("listing", &dir, error))?;
        let next_number = by_number.last_key_value().map_or(1, |(number, _)| number + 1);
        Ok(Segments {
            max_bytes: if cfg!(test) { 64 << 10 } else { file_bytes(&dir) },
            dir,
            syncing: Mutex::new(()),
            failure: OnceLock::new(),
            appends: Mutex::new(Appends {
                next_number,
                ..Appends::default()
            }),
            bytes: by_number.values().map(|segment| segment.bytes.load(Relaxed)).sum::<u64>().into(),
            by_number: RwLock::new(by_number),
            opened: Mutex::default(),
        })
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    pub(super) fn all(&self) -> Vec<Arc<Segment>> {
        self.by_number.read().values().cloned().collect()
    }

    pub(super) fn get(&self, number: u64) -> Result<Arc<Segment>, StoreError> {
        let found = self.by_number.read().get(&number).cloned();
        found.ok_or_else(|| StoreError::Corrupt(format!("{} is missing", path_of(&self.dir, number).display())))
    }

    /// Stops counting rows as live.
    pub(super) fn release(&self, rows: &[Row]) {
        let by_number = self.by_number.read();
        for rows in rows.chunk_by(|a, b| a.segment == b.segment) {
            if let Some(segment) = by_number.get(&rows[0].segment) {
                segment.live_bytes.fetch_sub(rows.iter().map(|row| row.bytes).sum(), Relaxed);
            }
        }
    }

    /// Appends the bytes of ascending rows, sets their locations, and counts them as live. It can be repeated after a lack of space.
    pub(super) fn append(&self, tail: Tail, bytes: &[u8], rows: &mut [Row]) -> Result<(), StoreError> {
        self.sync_oldest(MAX_UNSYNCED - 1)?;
        let mut appends = self.appends.lock();
        let (segment, file) = self.tail(&mut appends, tail)?;
        let is_synced = !appends.unsynced.iter().any(|(other, _)| other.number == segment.number);
        let former_end = segment.bytes.load(Relaxed);
        let mut end = former_end.next_multiple_of(if is_synced { BLOCK_BYTES } else { 1 });
        file.write_all_at(bytes, end)
            .map_err(|error| io_error("writing", &segment.path, error))?;
        for row in &mut *rows {
            (row.segment, row.start) = (segment.number, end);
            end = row.end();
        }
        segment.add(rows);
        segment.bytes.store(end, Relaxed);
        self.bytes.fetch_add(end - former_end, Relaxed);
        appends.unsynced_bytes += bytes.len() as u64;
        if is_synced {
            appends.unsynced.push_back((segment, file));
        }
        if end >= self.max_bytes {
            end_tail(appends.tails[tail as usize].take());
        }
        Ok(())
    }

    /// Returns a tail, which it creates if necessary.
    fn tail(&self, appends: &mut Appends, tail: Tail) -> Result<OpenSegment, StoreError> {
        if let Some(open) = &appends.tails[tail as usize] {
            return Ok(open.clone());
        }
        let segment = segment(&self.dir, appends.next_number);
        let file = File::create_new(&segment.path).map_err(|error| io_error("creating", &segment.path, error))?;
        appends.next_number += 1;
        appends.has_unsynced_names = true;
        self.by_number.write().insert(segment.number, segment.clone());
        Ok(appends.tails[tail as usize].insert((segment, Arc::new(file))).clone())
    }

    /// Allocates space for the next rows if possible. The deletions that free a completely full disk have rows too.
    pub(super) fn reserve(&self) {
        let mut appends = self.appends.lock();
        let Ok((segment, file)) = self.tail(&mut appends, Tail::New) else {
            return;
        };
        let end = segment.bytes.load(Relaxed);
        if appends.reserved >= (segment.number, end + RESERVED_BYTES / 2) {
            return;
        }
        let has_unsynced_names = appends.has_unsynced_names;
        drop(appends);
        // A partial allocation would take the last blocks from the small files of the member.
        if disk::writable_bytes(&file).is_ok_and(|bytes| bytes >= 4 * RESERVED_BYTES) {
            let _ = linux::allocate_without_growth(&file, end, RESERVED_BYTES);
            self.appends.lock().reserved = (segment.number, end + RESERVED_BYTES);
        }
        if has_unsynced_names {
            // Rule 4. The next write or round reports a failure.
            let _ = self.sync();
        }
    }

    pub(super) fn read(&self, segment: &Arc<Segment>, start: u64, buffer: &mut [u8]) -> Result<(), StoreError> {
        let read = self.reader_of(segment).and_then(|file| file.read_exact_at(buffer, start));
        read.map_err(|error| io_error("reading", &segment.path, error))
    }

    fn reader_of(&self, segment: &Arc<Segment>) -> io::Result<Arc<File>> {
        let mut reader = segment.reader.lock();
        if let Some(file) = &*reader {
            return Ok(file.clone());
        }
        let file = reader.insert(Arc::new(File::open(&segment.path)?)).clone();
        drop(reader);
        let mut opened = self.opened.lock();
        opened.push_back(Arc::downgrade(segment));
        let is_full = opened.len() > MAX_OPEN_FOR_READS;
        let oldest = opened.pop_front_if(|_| is_full);
        drop(opened);
        if let Some(oldest) = oldest.and_then(|oldest| oldest.upgrade()) {
            *oldest.reader.lock() = None;
        }
        Ok(file)
    }

    pub(in crate::store) fn unsynced_bytes(&self) -> u64 {
        self.appends.lock().unsynced_bytes
    }

    /// Makes all appended rows and the names of their files durable.
    pub(in crate::store) fn sync(&self) -> Result<(), StoreError> {
        let _syncing = self.syncing.lock();
        let mut appends = self.appends.lock();
        let files = std::mem::take(&mut appends.unsynced);
        let has_unsynced_names = std::mem::take(&mut appends.has_unsynced_names);
        appends.unsynced_bytes = 0;
        drop(appends);
        for (segment, file) in files {
            self.sync_once(&segment.path, || file.sync_data())?;
        }
        self.sync_once(&self.dir, || if has_unsynced_names { disk::sync_dir(&self.dir) } else { Ok(()) })
    }

    /// Syncs the oldest file if more than `count` are not synced. The kernel has usually written it already.
    fn sync_oldest(&self, count: usize) -> Result<(), StoreError> {
        if self.appends.lock().unsynced.len() <= count {
            return self.check_syncs();
        }
        let _syncing = self.syncing.lock();
        let oldest = self.appends.lock().unsynced.pop_front();
        oldest.map_or(Ok(()), |(segment, file)| self.sync_once(&segment.path, || file.sync_data()))
    }

    fn sync_once(&self, path: &Path, sync: impl FnOnce() -> io::Result<()>) -> Result<(), StoreError> {
        self.check_syncs()?;
        if let Err(error) = sync() {
            self.failure.get_or_init(|| (path.to_owned(), error.to_string()));
        }
        self.check_syncs()
    }

    /// Fails after a failed sync. The error never counts as a lack of space, which the caller would wait for.
    pub(super) fn check_syncs(&self) -> Result<(), StoreError> {
        let failure = self.failure.get();
        failure.map_or(Ok(()), |(path, cause)| {
            Err(io_error("syncing", path, io::Error::other(cause.clone())))
        })
    }

    /// Ends the appends to a segment.
    pub(super) fn seal(&self, segment: &Segment) {
        for tail in &mut self.appends.lock().tails {
            end_tail(tail.take_if(|(tail, _)| tail.number == segment.number));
        }
    }

    /// Returns the sealed segments without live rows.
    pub(super) fn empty(&self) -> Vec<Arc<Segment>> {
        let appends = self.appends.lock();
        let is_tail = |segment: &Segment| appends.tails.iter().flatten().any(|(tail, _)| tail.number == segment.number);
        let by_number = self.by_number.read();
        let is_empty = |segment: &&Arc<Segment>| segment.live_bytes.load(Relaxed) == 0 && !is_tail(segment);
        by_number.values().filter(is_empty).cloned().collect()
    }

    /// Deletes segments after their last read. No durable leaf may refer to them. A file that returns after a crash is deleted again.
    pub(super) fn remove(&self, segments: Vec<Arc<Segment>>) {
        for segment in segments {
            self.seal(&segment);
            self.appends.lock().unsynced.retain(|(other, _)| other.number != segment.number);
            if self.by_number.write().remove(&segment.number).is_some() {
                self.bytes.fetch_sub(segment.bytes.load(Relaxed), Relaxed);
                segment.is_removed.store(true, Relaxed);
            }
        }
    }
}

/// Frees the reserved space of a former tail if possible.
fn end_tail(tail: Option<OpenSegment>) {
    if let Some((segment, file)) = tail {
        let _ = file.set_len(segment.bytes.load(Relaxed));
    }
}

fn path_of(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:016x}"))
}

fn segment(dir: &Path, number: u64) -> Arc<Segment> {
    let mut segment = Segment::default();
    (segment.number, segment.path) = (number, path_of(dir, number));
    Arc::new(segment)
}
