//! Writes large records once. Under a load of large units, a journal half is kept as a segment instead of being copied to one.
//!
//! 1. When the half is started, it gets a segment number and an empty spare file. sled stores locations in that future segment.
//! 2. When the half would be reused, the spare file gets the name of the segment, and both files exchange their names atomically.
//!
//! Before the exchange, the segment is missing or empty. Reads then use the journal, and a restart copies the records from there,
//! as it does for each location that does not hold its record. Older releases therefore open the log in each state.
//!
//! Without an [`Exchanger`] for the file system, no half is kept.
//!
//! A half is kept only if large records made up more than three quarters of the previous half.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use metcd_core::wal::WalError;
use rustix::fs::{FallocateFlags, fallocate};

use super::super::error::io_error;
use super::super::record::Unit;
use super::journal::{Journal, open_half};
use super::options::{Options, SMALL_BYTES};
use super::segments::{RecordLocation, SPARE_EXTENSION, Segments};
use crate::disk::{self, Exchanger, SpaceWait};

/// Smallest average of large records per unit. Each sync of a new file also writes metadata, which costs more than the copy of a small unit.
const MIN_UNIT_BYTES: u64 = 32 * 1024;

/// The halves of the journal that become segments.
pub(super) struct KeptHalves {
    segments: Segments,
    options: Options,
    older: Option<KeptHalf>,
    current: Option<KeptHalf>,
    /// The content of the current half, which predicts that of the next one.
    load: Load,
    exchange: Exchange,
}

/// Whether the file system can exchange a half. The first large load starts the trial.
#[derive(Clone, Copy)]
enum Exchange {
    Untried,
    Works(Exchanger),
    Unavailable,
}

struct KeptHalf {
    segment: u64,
    first_seq: u64,
    /// Highest index of a large record.
    newest: Option<u64>,
    spare: Spare,
}

#[derive(Default)]
struct Load {
    units: u64,
    bytes: u64,
    large_bytes: u64,
}

impl Load {
    /// Small records are also stored in sled, so they would waste the space of a segment.
    fn is_large(&self) -> bool {
        self.large_bytes > self.units * MIN_UNIT_BYTES && self.large_bytes > self.bytes / 4 * 3
    }
}

impl KeptHalves {
    pub(super) fn new(segments: Segments, options: Options) -> Self {
        Self {
            segments,
            options,
            older: None,
            current: None,
            load: Load::default(),
            exchange: Exchange::Untried,
        }
    }

    /// Must precede each append, after the checkpoint that the journal requires. Returns the records of `unit` that need no copy.
    pub(super) fn prepare(&mut self, journal: &mut Journal, unit: &Unit) -> Result<BTreeMap<u64, RecordLocation>, WalError> {
        if journal.is_half_full() {
            if let Some(older) = self.older.take() {
                self.make_segment(older, journal)?;
            }
            self.older = self.current.take();
            if std::mem::take(&mut self.load).is_large() && self.can_exchange() {
                self.current = self.reserve(unit.seq)?;
            }
        }
        self.load.units += 1;
        let mut kept = BTreeMap::new();
        for ((index, record), offset) in unit.records.iter().zip(unit.record_offsets()) {
            self.load.bytes += record.len() as u64;
            if record.len() <= SMALL_BYTES {
                continue;
            }
            self.load.large_bytes += record.len() as u64;
            if let Some(half) = &mut self.current {
                half.newest = half.newest.max(Some(*index));
                let place = RecordLocation {
                    segment: half.segment,
                    offset: journal.next_unit_offset() + offset as u64,
                    length: record.len() as u32,
                };
                kept.insert(*index, place);
            }
        }
        Ok(kept)
    }

    /// Returns the first unit whose records cannot be read from a segment yet.
    pub(super) fn first_unreadable_seq(&self) -> u64 {
        self.older
            .as_ref()
            .or(self.current.as_ref())
            .map_or(u64::MAX, |half| half.first_seq)
    }

    /// Copies the pending halves into the space of their spare files, so that the next start also works on a full disk.
    pub(super) fn close(&mut self, journal: &Journal) {
        for (half, path) in [
            (self.older.take(), journal.older_path()),
            (self.current.take(), journal.current_path()),
        ] {
            let Some(half) = half else { continue };
            let segment = self.segments.path(half.segment);
            if let Err(error) = fs::rename(&half.spare.name.0, &segment).and_then(|()| copy(path, &segment)) {
                tracing::warn!(path = %path.display(), %error, "cannot copy a journal half, the next start repeats that");
            }
        }
    }

    fn can_exchange(&mut self) -> bool {
        if matches!(self.exchange, Exchange::Untried) {
            self.exchange = Exchanger::after_trial(&self.segments.trial_path()).map_or(Exchange::Unavailable, Exchange::Works);
        }
        matches!(self.exchange, Exchange::Works(_))
    }

    fn reserve(&self, first_seq: u64) -> Result<Option<KeptHalf>, WalError> {
        let segment = self.segments.take_number()?;
        match Spare::create(self.segments.path(segment).with_extension(SPARE_EXTENSION), self.options) {
            Ok(spare) => Ok(Some(KeptHalf {
                segment,
                first_seq,
                newest: None,
                spare,
            })),
            Err(error) => {
                tracing::debug!(%error, "cannot allocate a spare journal file, large entries are copied");
                Ok(None)
            }
        }
    }

    fn make_segment(&mut self, half: KeptHalf, journal: &mut Journal) -> Result<(), WalError> {
        let Some(newest) = half.newest else { return Ok(()) };
        let path = self.segments.path(half.segment);
        journal.check_older().map_err(io_error("keep", journal.older_path()))?;
        let space = self.segments.space();
        let renamed = space.retry_io(|| fs::rename(&half.spare.name.0, &path));
        renamed.map_err(io_error("rename a spare file to", &path))?;
        let is_exchanged = match self.exchange {
            // An exchange would move a link instead of its target.
            Exchange::Works(exchanger) if !journal.older_path().is_symlink() => {
                let exchanged = exchange(exchanger, journal.older_path(), &half.spare.file, &path, space);
                exchanged.map_err(io_error("move a journal half to", &path))?
            }
            Exchange::Works(_) | Exchange::Untried | Exchange::Unavailable => false,
        };
        if is_exchanged {
            journal.replace_older(half.spare.file);
        } else {
            self.exchange = Exchange::Unavailable;
            copy(journal.older_path(), &path).map_err(io_error("copy a journal half to", &path))?;
        }
        self.segments.add(half.segment, newest);
        Ok(())
    }
}

/// The spare file and its name become durable first, so that no power failure leaves the journal without a half.
fn exchange(exchanger: Exchanger, half: &Path, spare: &File, segment: &Path, space: &SpaceWait) -> io::Result<bool> {
    spare.sync_all()?;
    disk::sync_dir(disk::parent_of(segment))?;
    // Only the exchange itself reports a lack of space, so no retry undoes it.
    space.retry_io(|| exchanger.exchange(half, segment))
}

/// Avoids `io::copy`, which makes both files share their blocks on XFS. Each write to the half would then need a new block.
fn copy(half: &Path, segment: &Path) -> io::Result<()> {
    let mut file = File::options().write(true).open(segment)?;
    file.write_all(&fs::read(half)?)?;
    file.sync_all()?;
    disk::sync_dir(disk::parent_of(segment))
}

/// The next file of a half. Its space is allocated, because the journal must accept a compaction on a full disk.
struct Spare {
    file: File,
    name: RemovedOnDrop,
}

impl Spare {
    fn create(path: PathBuf, options: Options) -> io::Result<Spare> {
        let name = RemovedOnDrop(path);
        fallocate(File::create_new(&name.0)?, FallocateFlags::empty(), 0, options.half_bytes)?;
        let file = open_half(&name.0, options.sync)?;
        // The lock tells `startup::lost_files` that no other program has replaced the half.
        file.try_lock()?;
        Ok(Spare { file, name })
    }
}

struct RemovedOnDrop(PathBuf);

impl Drop for RemovedOnDrop {
    fn drop(&mut self) {
        // After a failure, the next open removes the file.
        let _ = fs::remove_file(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::super::{SledBackend, TailRecord};
    use super::*;
    use crate::wal::checked::Backend as _;
    use crate::wal::record::{Meta, Remove, encode_entry};
    use bytes::Bytes;
    use metcd_core::wal::LogStart;
    use raft::eraftpb::{Entry, HardState};
    use std::ops::ControlFlow;
    use std::os::unix::fs::MetadataExt as _;

    const OPTIONS: Options = Options {
        sync: false,
        half_bytes: 128 * 1024,
        segment_bytes: 1 << 20,
    };
    /// Three units fill a half.
    const LARGE: usize = 50_000;

    struct Log {
        backend: SledBackend,
        records: Vec<Bytes>,
    }

    impl Log {
        fn open(dir: &Path, records: Vec<Bytes>) -> Log {
            let log = Log {
                backend: SledBackend::open(dir, OPTIONS).unwrap(),
                records,
            };
            log.check();
            log
        }

        /// Appends units that each have a small record and one of `bytes`.
        fn append(&mut self, units: usize, bytes: usize) {
            for _ in 0..units {
                let records = [10, bytes].map(|bytes| {
                    let index = self.records.len() as u64 + 1;
                    let entry = Entry {
                        index,
                        data: vec![index as u8; bytes].into(),
                        ..Entry::default()
                    };
                    let record = encode_entry(&entry, 0).unwrap().0;
                    self.records.push(record.clone());
                    (index, record)
                });
                let seq = self.records.len() as u64 / 2;
                let meta = Meta::empty(seq, LogStart::default(), HardState::default()).encode();
                self.backend
                    .commit(Unit {
                        seq,
                        meta,
                        remove: Remove::Nothing,
                        records: records.into(),
                    })
                    .unwrap();
                self.check();
            }
        }

        fn check(&self) {
            let mut found = Vec::new();
            let mut visit = |_, record: &[u8]| {
                found.push(Bytes::copy_from_slice(record));
                Ok(ControlFlow::Continue(()))
            };
            self.backend.read(1, u64::MAX, &mut visit).unwrap();
            assert!(found == self.records, "{} of {} records", found.len(), self.records.len());
        }

        fn close(self) -> Vec<Bytes> {
            self.records
        }
    }

    fn inodes(paths: impl IntoIterator<Item = PathBuf>) -> Vec<u64> {
        paths.into_iter().map(|path| path.metadata().unwrap().ino()).collect()
    }

    fn halves(dir: &Path) -> Vec<u64> {
        inodes(super::super::journal::paths(dir))
    }

    #[test]
    fn only_halves_of_large_units_become_segments() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = Log::open(dir.path(), Vec::new());
        let first = halves(dir.path());
        log.append(40, 12_000);
        assert_eq!(halves(dir.path()), first);
        log.append(20, LARGE);
        let segments = inodes(
            fs::read_dir(dir.path().join("segments"))
                .unwrap()
                .map(|entry| entry.unwrap().path()),
        );
        let can_exchange = Exchanger::after_trial(&dir.path().join("trial")).is_some();
        assert!(first.iter().all(|half| segments.contains(half) == can_exchange));
        log.append(130, 100);
        assert_eq!(log.backend.kept.first_unreadable_seq(), u64::MAX);
    }

    #[test]
    fn kept_records_are_read_from_the_journal_with_direct_io() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = Log {
            backend: SledBackend::open(dir.path(), Options { sync: true, ..OPTIONS }).unwrap(),
            records: Vec::new(),
        };
        log.append(14, LARGE);
        let can_exchange = Exchanger::after_trial(&dir.path().join("trial")).is_some();
        let mut tail = log.backend.tail.iter();
        let has_copy = tail.any(|(.., record)| matches!(record, TailRecord::InMemory(bytes) if bytes.len() > LARGE));
        assert_eq!(has_copy, !can_exchange);
    }

    #[test]
    fn the_log_opens_after_each_unit_and_between_the_renames() {
        for (units, is_renamed) in (3..14).flat_map(|units| [(units, false), (units, true)]) {
            let dir = tempfile::tempdir().unwrap();
            let mut log = Log::open(dir.path(), Vec::new());
            log.append(units, LARGE);
            if is_renamed && let Some(half) = &log.backend.kept.older {
                fs::rename(&half.spare.name.0, log.backend.kept.segments.path(half.segment)).unwrap();
            }
            let mut log = Log::open(dir.path(), log.close());
            log.backend.verified().unwrap();
            log.append(10, LARGE);
            Log::open(dir.path(), log.close());
        }
    }

    #[test]
    fn halves_are_copied_if_the_file_system_cannot_exchange_names() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = Log::open(dir.path(), Vec::new());
        let first = halves(dir.path());
        log.append(8, LARGE);
        let kept = &mut log.backend.kept;
        assert_eq!(kept.older.is_some() && kept.current.is_some(), kept.can_exchange());
        kept.exchange = Exchange::Unavailable;
        log.append(12, LARGE);
        assert_eq!(halves(dir.path()), first);
        Log::open(dir.path(), log.close());
    }
}
