//! Segment files for records that are too large for sled.
//!
//! sled copies and rewrites its data several times, which costs half of a member's CPU time with 64 KiB entries. A large record is
//! therefore appended once to a segment, and sled stores only its [`RecordLocation`].
//!
//! ```text
//! segments/NUMBER          concatenated records, or a former journal half (NUMBER has 16 hexadecimal digits)
//! segments/NUMBER.spare    an empty file that will take the place of that half
//! segments/trial/          scratch files, while the exchange of two names is tried
//! ```
//!
//! *Invariants*
//! - Only one segment is appended to at a time. Each open starts a new segment and each sync starts a new block, so a torn write cannot
//!   affect synced data.
//! - A segment is deleted when the log start reaches the highest index ever written to it, or on open if the verified log does not
//!   reference it. Rewriting a record elsewhere does not free its segment, because sled can revert to its last checkpoint.
//! - Missing or stale locations in sled are repaired from the journal before any read. A segment can therefore be deleted as soon as the
//!   journal contains the meta record that makes it obsolete.
//! - [`Segments::sync`] makes all appended data and file names durable.

use std::{
    collections::BTreeMap,
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use metcd_core::wal::WalError;
use parking_lot::Mutex;

use super::super::checked::lost;
use super::super::error::io_error;
use super::super::files::{make_dir, sync_dir};
use super::super::record::Fields;
use crate::disk::{SpaceWait, segment_number};

pub(super) const SPARE_EXTENSION: &str = "spare";
const BLOCK_BYTES: u64 = 4096;
/// Larger lengths are checked against the segment size before memory is allocated.
const MAX_TRUSTED_BYTES: u32 = 1 << 20;

/// Location of a record in a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RecordLocation {
    pub segment: u64,
    pub offset: u64,
    pub length: u32,
}

impl RecordLocation {
    /// Encoded size. Smaller than any record, which distinguishes the two.
    pub(super) const BYTES: usize = 20;

    pub(super) fn encode(self) -> [u8; Self::BYTES] {
        let mut out = [0; Self::BYTES];
        out[..8].copy_from_slice(&self.segment.to_le_bytes());
        out[8..16].copy_from_slice(&self.offset.to_le_bytes());
        out[16..].copy_from_slice(&self.length.to_le_bytes());
        out
    }

    /// Returns `None` if `raw` is a record or its first chunk.
    pub(super) fn decode(raw: &[u8]) -> Option<Self> {
        let mut fields = Fields((raw.len() == Self::BYTES).then_some(raw)?);
        Some(Self {
            segment: fields.u64()?,
            offset: fields.u64()?,
            length: fields.u32()?,
        })
    }
}

/// A shared handle for the segment files.
#[derive(Clone)]
pub(super) struct Segments(Arc<SegmentsShared>);

struct SegmentsShared {
    dir: PathBuf,
    /// Size at which a new segment is started.
    segment_bytes: u64,
    sync: bool,
    syncs: AtomicU64,
    space: SpaceWait,
    state: Mutex<State>,
}

struct State {
    /// Highest index written to or read from each segment, or 0.
    newest: BTreeMap<u64, u64>,
    /// Number of the next segment.
    next_number: u64,
    /// The active segment, written by only one thread.
    current: Option<Current>,
    /// The most recently read segment.
    read: Option<(u64, Arc<File>)>,
}

#[derive(Clone)]
struct Current {
    number: u64,
    file: Arc<File>,
    end: u64,
    synced: u64,
}

impl Segments {
    /// Opens the segments in `dir`, creating the directory if necessary.
    pub(super) fn open(dir: &Path, segment_bytes: u64, sync: bool) -> Result<Self, WalError> {
        make_dir(dir)?;
        let mut newest = BTreeMap::new();
        for entry in fs::read_dir(dir).map_err(io_error("list", dir))? {
            let entry = entry.map_err(io_error("list", dir))?;
            let is_file = entry.file_type().map_err(io_error("stat", &entry.path()))?.is_file();
            // The replay of the journal can need the space of a spare file.
            if is_file && entry.path().extension().is_some_and(|extension| extension == SPARE_EXTENSION) {
                fs::remove_file(entry.path()).map_err(io_error("remove", &entry.path()))?;
            }
            // Ignore unrelated files.
            if let Some(number) = entry.file_name().to_str().and_then(segment_number).filter(|_| is_file) {
                newest.insert(number, 0);
            }
        }
        if sync {
            // The directory may have been copied or written without syncs.
            sync_dir(dir)?;
        }
        let next_number = match newest.last_key_value() {
            None => Some(1),
            Some((number, _)) => number.checked_add(1),
        };
        Ok(Self(Arc::new(SegmentsShared {
            dir: dir.to_owned(),
            segment_bytes,
            sync,
            syncs: AtomicU64::new(0),
            space: SpaceWait::default(),
            state: Mutex::new(State {
                newest,
                next_number: next_number
                    .ok_or_else(|| WalError::Corrupt(format!("{}: a segment has the highest possible number", dir.display())))?,
                current: None,
                read: None,
            }),
        })))
    }

    /// Appends the record of entry `index`. Must not be called concurrently.
    pub(super) fn append(&self, index: u64, record: &[u8]) -> Result<RecordLocation, WalError> {
        let length = u32::try_from(record.len()).map_err(|_| WalError::Engine(format!("entry {index} is larger than 4 GiB")))?;
        let current = self.0.state.lock().current.clone();
        let mut current = match current {
            Some(current) if current.end < self.0.segment_bytes => current,
            full => {
                if let Some(full) = full {
                    self.sync_file(&full)?;
                }
                self.begin()?
            }
        };
        let place = RecordLocation {
            segment: current.number,
            offset: current.end,
            length,
        };
        let path = self.path(current.number);
        let written = self.0.space.write_all_at(&current.file, record, current.end);
        written.map_err(io_error("write", &path))?;
        current.end += u64::from(length);
        let mut state = self.0.state.lock();
        state.note(index, current.number);
        state.current = Some(current);
        Ok(place)
    }

    /// Returns the wait for disk space, which all files of the log share.
    pub(super) fn space(&self) -> &SpaceWait {
        &self.0.space
    }

    /// Returns an unused segment number.
    pub(super) fn take_number(&self) -> Result<u64, WalError> {
        let mut state = self.0.state.lock();
        let number = state.next_number;
        state.next_number = number
            .checked_add(1)
            .ok_or_else(|| WalError::Engine("segment numbers are exhausted".to_owned()))?;
        Ok(number)
    }

    /// Adds a durable file at [`Segments::path`], whose highest entry is `newest`.
    pub(super) fn add(&self, number: u64, newest: u64) {
        self.0.state.lock().newest.insert(number, newest);
    }

    /// Creates the next segment.
    fn begin(&self) -> Result<Current, WalError> {
        let number = self.take_number()?;
        let path = self.path(number);
        // XFS needs free space even for an empty file.
        let created = self.0.space.retry_io(|| {
            let mut state = self.0.state.lock();
            let file = OpenOptions::new().read(true).write(true).create_new(true).open(&path)?;
            state.newest.insert(number, 0);
            Ok(file)
        });
        let file = Arc::new(created.map_err(io_error("create", &path))?);
        if self.0.sync {
            sync_dir(&self.0.dir)?;
        }
        Ok(Current {
            number,
            file,
            end: 0,
            synced: 0,
        })
    }

    /// Reads the record of entry `index` at `place`.
    pub(super) fn read(&self, index: u64, place: RecordLocation) -> Result<Vec<u8>, WalError> {
        let record = self.content(index, place)?;
        self.0.state.lock().note(index, place.segment);
        Ok(record)
    }

    fn content(&self, index: u64, place: RecordLocation) -> Result<Vec<u8>, WalError> {
        let missing = || {
            lost(format!(
                "entry {index} is missing: its segment {:016x} was deleted or truncated",
                place.segment
            ))
        };
        let failed = |what| move |error| io_error(what, &self.path(place.segment))(error);
        let Some(file) = self.file(place.segment)? else {
            return Err(missing());
        };
        if place.length > MAX_TRUSTED_BYTES {
            let file_bytes = file.metadata().map_err(failed("stat"))?.len();
            if place.offset.checked_add(u64::from(place.length)).is_none_or(|end| end > file_bytes) {
                return Err(missing());
            }
        }
        let mut record = vec![0; place.length as usize];
        match file.read_exact_at(&mut record, place.offset) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(missing()),
            read => read.map(|()| record).map_err(failed("read")),
        }
    }

    /// Whether `record` is stored at `place`.
    pub(super) fn holds(&self, index: u64, place: RecordLocation, record: &[u8]) -> Result<bool, WalError> {
        if place.length as usize != record.len() {
            return Ok(false);
        }
        match self.content(index, place) {
            Err(WalError::Lost(_)) => Ok(false),
            found => Ok(found? == record),
        }
    }

    /// Opens a segment, or returns `None` if it does not exist.
    fn file(&self, number: u64) -> Result<Option<Arc<File>>, WalError> {
        let mut state = self.0.state.lock();
        if let Some(current) = state.current.as_ref().filter(|current| current.number == number) {
            return Ok(Some(Arc::clone(&current.file)));
        }
        if let Some((_, file)) = state.read.as_ref().filter(|(read, _)| *read == number) {
            return Ok(Some(Arc::clone(file)));
        }
        if !state.newest.contains_key(&number) {
            return Ok(None);
        }
        let path = self.path(number);
        let file = Arc::new(File::open(&path).map_err(io_error("open", &path))?);
        state.read = Some((number, Arc::clone(&file)));
        Ok(Some(file))
    }

    /// Makes all appended records durable.
    pub(super) fn sync(&self) -> Result<(), WalError> {
        let current = self.0.state.lock().current.clone();
        let Some(mut current) = current else { return Ok(()) };
        self.sync_file(&current)?;
        if current.end > current.synced {
            current.end = current.end.next_multiple_of(BLOCK_BYTES);
            current.synced = current.end;
            self.0.state.lock().current = Some(current);
        }
        Ok(())
    }

    fn sync_file(&self, current: &Current) -> Result<(), WalError> {
        if current.end > current.synced && self.0.sync {
            let synced = current.file.sync_data();
            synced.map_err(io_error("fdatasync", &self.path(current.number)))?;
            self.0.syncs.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Deletes the segments without entries after `start`, which must already be recorded in the journal. After the log scan on open, a
    /// `start` of 0 deletes the unreferenced segments.
    pub(super) fn release(&self, start: u64) -> Result<(), WalError> {
        let mut state = self.0.state.lock();
        let needless: Vec<u64> = state
            .newest
            .iter()
            .filter(|(_, newest)| **newest <= start)
            .map(|(number, _)| *number)
            .collect();
        for number in needless {
            self.remove(&mut state, number)?;
        }
        Ok(())
    }

    fn remove(&self, state: &mut State, number: u64) -> Result<(), WalError> {
        state.newest.remove(&number);
        state.current.take_if(|current| current.number == number);
        state.read.take_if(|(read, _)| *read == number);
        let path = self.path(number);
        crate::disk::remove_gradually(&path).map_err(io_error("remove", &path))
    }

    pub(super) fn path(&self, number: u64) -> PathBuf {
        self.0.dir.join(format!("{number:016x}"))
    }

    pub(super) fn trial_path(&self) -> PathBuf {
        self.0.dir.join("trial")
    }

    /// fdatasyncs so far.
    pub(super) fn syncs(&self) -> u64 {
        self.0.syncs.load(Ordering::Relaxed)
    }
}

impl State {
    fn note(&mut self, index: u64, segment: u64) {
        if let Some(newest) = self.newest.get_mut(&segment) {
            *newest = index.max(*newest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::record::HEADER_BYTES;

    const BYTES: u64 = 64 * 1024;

    fn names(dir: &Path) -> Vec<String> {
        let mut names: Vec<String> = fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    fn name(number: u64) -> String {
        format!("{number:016x}")
    }

    #[test]
    fn segment_is_deleted_when_all_its_entries_are_compacted() {
        let place = tempfile::tempdir().unwrap();
        let dir = place.path().join("segments");
        let half = vec![7; BYTES as usize / 2];
        let segments = Segments::open(&dir, BYTES, false).unwrap();
        segments.release(0).unwrap();
        let places: Vec<RecordLocation> = (11..=16).map(|index| segments.append(index, &half).unwrap()).collect();
        assert_eq!(names(&dir), [name(1), name(2), name(3)]);
        segments.release(11).unwrap();
        assert_eq!(names(&dir).len(), 3, "the first still has entry 12");
        segments.release(12).unwrap();
        assert_eq!(names(&dir), [name(2), name(3)]);
        assert_eq!(segments.read(13, places[2]).unwrap(), half);
        assert!(matches!(segments.read(12, places[1]), Err(WalError::Lost(_))));
        assert!(!segments.holds(12, places[1], &half).unwrap());
        segments.release(15).unwrap();
        assert_eq!(names(&dir), [name(3)], "the newest still has entry 16");
        segments.release(16).unwrap();
        assert!(names(&dir).is_empty());
        let again = segments.append(17, b"small").unwrap();
        assert_eq!(names(&dir), [name(4)], "numbers are not used twice");
        assert!(segments.holds(17, again, b"small").unwrap());
        assert!(!segments.holds(17, again, b"other").unwrap());
        segments.release(u64::MAX).unwrap();
        assert!(names(&dir).is_empty());
    }

    #[test]
    fn reopening_starts_a_new_segment_and_deletes_unreferenced_segments() {
        let place = tempfile::tempdir().unwrap();
        let dir = place.path().join("segments");
        let first = Segments::open(&dir, BYTES, false).unwrap().append(1, b"one").unwrap();
        Segments::open(&dir, BYTES, false).unwrap().append(1, b"one again").unwrap();
        let strangers = ["strange", "000000000000000A"];
        for stranger in strangers {
            fs::write(dir.join(stranger), "not a segment").unwrap();
        }
        fs::create_dir(dir.join(name(7))).unwrap();
        let segments = Segments::open(&dir, BYTES, false).unwrap();
        let second = segments.append(2, b"two").unwrap();
        assert_eq!(segments.read(1, first).unwrap(), b"one");
        segments.release(0).unwrap();
        assert_eq!(names(&dir), [&name(1), &name(3), &name(7), strangers[1], strangers[0]]);
        assert_eq!(segments.read(2, second).unwrap(), b"two");
        let beyond = RecordLocation {
            length: u32::MAX,
            ..second
        };
        assert!(matches!(segments.read(2, beyond), Err(WalError::Lost(_))));
        segments.release(1).unwrap();
        assert_eq!(names(&dir), [&name(3), &name(7), strangers[1], strangers[0]]);
    }

    #[test]
    fn synced_data_shares_no_block_with_later_writes() {
        let place = tempfile::tempdir().unwrap();
        let segments = Segments::open(&place.path().join("segments"), BYTES, true).unwrap();
        let offsets: Vec<u64> = (1..=4)
            .map(|index| {
                let place = segments.append(index, &[1; 5_000]).unwrap();
                if index % 2 == 0 {
                    segments.sync().unwrap();
                    segments.sync().unwrap();
                }
                place.offset
            })
            .collect();
        assert_eq!(offsets, [0, 5_000, 3 * 4_096, 3 * 4_096 + 5_000]);
        assert_eq!(segments.syncs(), 2);
    }

    #[test]
    fn location_is_distinguishable_from_a_record() {
        let place = RecordLocation {
            segment: 3,
            offset: 1 << 40,
            length: 70_000,
        };
        assert_eq!(RecordLocation::decode(&place.encode()), Some(place));
        assert_eq!(RecordLocation::decode(&[0; HEADER_BYTES]), None, "the shortest record");
    }
}
