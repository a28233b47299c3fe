//! The sled tree, a descriptor for syncing its file, and the [`Segments`] for large records.

use std::{
    collections::BTreeMap,
    fs::{File, OpenOptions},
    ops::ControlFlow,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use ::sled::Db;
use bytes::Bytes;
use metcd_core::wal::WalError;

use super::super::checked::{Visit, lost};
use super::super::error::io_error;
use super::super::files::{sync_dir, sync_tree};
use super::super::record::{Meta, Remove, Unit, record_length};
use super::options::{CHECKPOINT_BYTES, SMALL_BYTES};
use super::segments::{RecordLocation, Segments};
use crate::disk::Reservation;
use crate::engines;

/// Records removed in one step.
pub(super) const STEP_RECORDS: usize = 256;
const CACHE_BYTES: u64 = 16 * 1024 * 1024;
const META_KEY: &[u8] = b"m";
/// Divisor for segment bytes in the checkpoint threshold, which is sized for sled. Up to 1 MiB of segment data can be unsynced.
const SEGMENT_SHARE: usize = 16;

/// A shared handle for the stored log records.
#[derive(Clone)]
pub(super) struct Table {
    db: Db,
    pub(super) segments: Segments,
    file: Arc<File>,
    path: PathBuf,
    sync: bool,
    sled_syncs: Arc<AtomicU64>,
}

const KEY_BYTES: usize = 13;

/// Sorts by index, then by chunk. Format 1 split large records into chunks. Since format 2, chunk 0 holds the record or its [`RecordLocation`].
fn entry_key(index: u64, chunk: u32) -> [u8; KEY_BYTES] {
    let mut key = [b'e'; KEY_BYTES];
    key[1..9].copy_from_slice(&index.to_be_bytes());
    key[9..].copy_from_slice(&chunk.to_be_bytes());
    key
}

fn entry_position(key: &[u8]) -> Option<(u64, u32)> {
    let rest = key.strip_prefix(b"e")?;
    let (index, chunk) = rest.split_first_chunk::<8>()?;
    Some((u64::from_be_bytes(*index), u32::from_be_bytes(chunk.try_into().ok()?)))
}

impl Table {
    /// Opens sled and the segments in `log_dir` and makes their file names durable.
    pub(super) fn open(log_dir: &Path, segment_bytes: u64, sync: bool) -> Result<Self, WalError> {
        let dir = &log_dir.join("sled");
        let config = || {
            ::sled::Config::new()
                .mode(::sled::Mode::HighThroughput)
                .cache_capacity(CACHE_BYTES)
                .flush_every_ms(None)
                .use_compression(false)
        };
        let db = engines::sled::open_repairable(config, dir).map_err(sled_error)?;
        let segments = Segments::open(&log_dir.join("segments"), segment_bytes, sync)?;
        if sync {
            sync_tree(dir)?;
            sync_dir(log_dir)?;
        }
        let file_path = dir.join("db");
        let file = OpenOptions::new()
            .write(true)
            .open(&file_path)
            .map_err(io_error("open", &file_path))?;
        let table = Self {
            db,
            segments,
            file: Arc::new(file),
            path: dir.to_owned(),
            sync,
            sled_syncs: Arc::default(),
        };
        table.check_blobs()?;
        Ok(table)
    }

    /// Waits for the disk space of the writes up to the next checkpoint.
    pub(super) fn reserve(&self, reservation: &mut Reservation) {
        reservation.renew(&self.file, self.segments.space());
    }

    /// fdatasyncs so far.
    pub(super) fn syncs(&self) -> u64 {
        self.sled_syncs.load(Ordering::Relaxed) + self.segments.syncs()
    }

    pub(super) fn meta(&self) -> Result<Option<Vec<u8>>, WalError> {
        Ok(self.db.get(META_KEY).map_err(sled_error)?.map(|value| value.to_vec()))
    }

    /// Sets the meta record.
    pub(super) fn put_meta(&self, meta: &[u8]) -> Result<(), WalError> {
        self.insert(META_KEY, meta)
    }

    /// Writes the record of entry `index`, which must not exist. Returns its cost towards the checkpoint threshold.
    pub(super) fn put(&self, index: u64, record: &[u8]) -> Result<usize, WalError> {
        let key = entry_key(index, 0);
        if record.len() <= SMALL_BYTES {
            self.insert(&key, record)?;
            return Ok(record.len());
        }
        let place = self.segments.append(index, record)?;
        self.insert(&key, &place.encode())?;
        Ok(RecordLocation::BYTES + record.len() / SEGMENT_SHARE)
    }

    /// Like [`Table::put`], for a record that stays in its journal half.
    pub(super) fn put_location(&self, index: u64, place: RecordLocation) -> Result<usize, WalError> {
        self.insert(&entry_key(index, 0), &place.encode())?;
        Ok(RecordLocation::BYTES + SMALL_BYTES / SEGMENT_SHARE)
    }

    /// See [`Segments::release`].
    pub(super) fn release(&self, start: u64) -> Result<(), WalError> {
        self.segments.release(start)
    }

    /// Makes all writes durable. Segments are synced first, because sled references them. sled's flush needs an additional fdatasync.
    pub(super) fn checkpoint(&self) -> Result<(), WalError> {
        self.segments.sync()?;
        let synced = self.db.flush().map_err(sled_error).and_then(|_| self.sync());
        if synced.is_err() {
            // Leak a handle. Dropping the last handle would make sled retry the failed sync (rule 5).
            std::mem::forget(self.db.clone());
        }
        synced?;
        self.check_blobs()
    }

    fn sync(&self) -> Result<(), WalError> {
        if self.sync {
            self.file.sync_data().map_err(io_error("fdatasync", &self.path))?;
            self.sled_syncs.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Fails if `blobs/` is not empty. sled never syncs blobs, and all records should be too small to become blobs.
    fn check_blobs(&self) -> Result<(), WalError> {
        let path = self.path.join("blobs");
        match std::fs::read_dir(&path).map_err(io_error("list", &path))?.next() {
            Some(_) => Err(WalError::Engine(format!(
                "sled moved a record to {}, where it does not sync it",
                path.display()
            ))),
            None => Ok(()),
        }
    }

    /// Visits the records of `low..high`.
    pub(super) fn read(&self, low: u64, high: u64, visit: &mut Visit<'_>) -> Result<ControlFlow<()>, WalError> {
        let mut record: Vec<u8> = Vec::new();
        let mut current = None;
        for item in self.db.range(entry_key(low, 0)..entry_key(high, 0)) {
            let (key, value) = item.map_err(sled_error)?;
            let (index, chunk) = entry_position(&key).ok_or_else(|| WalError::Corrupt(format!("invalid key {key:?}")))?;
            let expected = current.unwrap_or((index, 0));
            if (index, chunk) != expected {
                return Err(lost(format!("chunk {} of entry {} is missing", expected.1, expected.0)));
            }
            match RecordLocation::decode(&value).filter(|_| chunk == 0) {
                Some(place) => record = self.segments.read(index, place)?,
                None => record.extend_from_slice(&value),
            }
            if record_length(&record).is_some_and(|length| length <= record.len()) {
                if visit(index, &record)?.is_break() {
                    return Ok(ControlFlow::Break(()));
                }
                record.clear();
                current = None;
            } else {
                current = Some((index, chunk + 1));
            }
        }
        match current {
            Some((index, chunk)) => Err(lost(format!("chunk {chunk} of entry {index} is missing"))),
            None => Ok(ControlFlow::Continue(())),
        }
    }

    /// Removes at most [`STEP_RECORDS`] records of entries `from..=to`; returns how many there were.
    pub(super) fn remove_step(&self, from: u64, to: u64) -> Result<usize, WalError> {
        let mut removed = 0;
        for key in self
            .db
            .range(entry_key(from, 0)..=entry_key(to, u32::MAX))
            .keys()
            .take(STEP_RECORDS)
        {
            self.db.remove(key.map_err(sled_error)?).map_err(sled_error)?;
            removed += 1;
        }
        Ok(removed)
    }

    fn insert(&self, key: &[u8], value: &[u8]) -> Result<(), WalError> {
        self.db.insert(key, value).map(drop).map_err(sled_error)
    }

    /// Whether sled has exactly `record` at `index`.
    fn holds(&self, index: u64, record: Option<&Bytes>) -> Result<bool, WalError> {
        let mut found: Option<Vec<u8>> = None;
        for item in self.db.range(entry_key(index, 0)..=entry_key(index, u32::MAX)) {
            let (_, value) = item.map_err(sled_error)?;
            match (RecordLocation::decode(&value), record) {
                (Some(place), Some(record)) if found.is_none() && self.segments.holds(index, place, record)? => {
                    found = Some(record.to_vec());
                }
                _ => found.get_or_insert_default().extend_from_slice(&value),
            }
        }
        Ok(found.as_deref() == record.map(|record| &record[..]))
    }

    /// Replays `units` into sled and makes the result durable. Replay is idempotent, because the newest unit determines each index.
    pub(super) fn restore(&self, units: Vec<Unit>) -> Result<(), WalError> {
        let Some(newest) = units.last().map(|unit| unit.meta.clone()) else {
            return Ok(());
        };
        let start = Meta::decode(&newest).map_or(0, |meta| meta.start.index);
        let mut latest: BTreeMap<u64, Option<Bytes>> = BTreeMap::new();
        let mut from_scratch = false;
        for unit in units {
            match unit.remove {
                Remove::Nothing | Remove::Prefix { .. } => {}
                Remove::Suffix { from, to } => latest.extend((from..=to).map(|index| (index, None))),
                Remove::All => {
                    latest.clear();
                    from_scratch = true;
                }
            }
            latest.extend(unit.records.into_iter().map(|(index, record)| (index, Some(record))));
        }
        // Compacted entries are never read, and the checkpointer removes them.
        latest.retain(|index, _| *index > start);
        let mut restored = 0_u64;
        if from_scratch {
            restored += self.remove_others(&latest)?;
        }
        let mut unsynced_bytes = 0;
        for (index, record) in &latest {
            if self.holds(*index, record.as_ref())? {
                continue;
            }
            restored += 1;
            while self.remove_step(*index, *index)? > 0 {}
            if let Some(record) = record {
                unsynced_bytes += self.put(*index, record)?;
                if unsynced_bytes >= CHECKPOINT_BYTES {
                    self.checkpoint()?;
                    unsynced_bytes = 0;
                }
            } else if restored.is_multiple_of(STEP_RECORDS as u64) {
                self.checkpoint()?;
            }
        }
        self.put_meta(&newest)?;
        self.checkpoint()?;
        if restored > 0 {
            tracing::info!(
                entries = restored, path = %self.path.display(),
                "replayed log entries from the journal into sled"
            );
        }
        Ok(())
    }

    /// Removes all entries that `kept` does not name.
    fn remove_others(&self, kept: &BTreeMap<u64, Option<Bytes>>) -> Result<u64, WalError> {
        let mut removed = 0_u64;
        for key in self.db.range(entry_key(0, 0)..=entry_key(u64::MAX, u32::MAX)).keys() {
            let key = key.map_err(sled_error)?;
            if entry_position(&key).is_some_and(|(index, _)| !kept.contains_key(&index)) {
                self.db.remove(key).map_err(sled_error)?;
                removed += 1;
                // Unflushed writes can deadlock sled (see the documentation of the backend).
                if removed.is_multiple_of(STEP_RECORDS as u64) {
                    self.checkpoint()?;
                }
            }
        }
        Ok(removed)
    }
}

fn sled_error(error: ::sled::Error) -> WalError {
    match error {
        ::sled::Error::Io(source) => WalError::Io {
            what: "sled".to_owned(),
            source,
        },
        ::sled::Error::Corruption { at, .. } => WalError::Corrupt(engines::sled::describe_corruption(at)),
        other @ (::sled::Error::CollectionNotFound(_) | ::sled::Error::Unsupported(_) | ::sled::Error::ReportableBug(_)) => {
            WalError::Engine(format!("sled: {other}"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::{self, WalEngine};
    use metcd_core::wal::{LogStart, WalBatch};
    use raft::eraftpb::Entry;

    fn entries(indices: std::ops::RangeInclusive<u64>, bytes: usize) -> Vec<Entry> {
        let entry = |index| Entry {
            index,
            term: 1,
            data: vec![index as u8; bytes].into(),
            ..Entry::default()
        };
        indices.map(entry).collect()
    }

    fn batch(entries: &[Entry]) -> WalBatch {
        WalBatch {
            entries: entries.to_vec(),
            hard_state: None,
        }
    }

    fn segments(dir: &Path) -> usize {
        std::fs::read_dir(dir.join("segments")).unwrap().count()
    }

    #[test]
    fn large_records_use_segments_that_compaction_deletes() {
        let place = tempfile::tempdir().unwrap();
        let dir = place.path().join("log");
        let expected = [entries(1..=2, 20), entries(3..=60, 1_000_000)].concat();
        let mut log = wal::open(WalEngine::Sled, &dir, false).unwrap();
        for entry in &expected {
            log.append(&batch(std::slice::from_ref(entry))).unwrap();
        }
        assert_eq!(log.entries(1, 61, u64::MAX).unwrap(), expected, "while the checkpointer is writing");
        drop(log);
        assert_eq!(segments(&dir), 5, "a copy of the first half, and four former halves");
        let sled_bytes = std::fs::metadata(dir.join("sled/db")).unwrap().len();
        assert!(sled_bytes < 4_000_000, "sled has {sled_bytes} bytes");

        let mut log = wal::open(WalEngine::Sled, &dir, false).unwrap();
        assert_eq!(log.entries(1, 61, u64::MAX).unwrap(), expected);
        log.compact(LogStart { index: 40, term: 1 }).unwrap();
        drop(log);
        assert_eq!(segments(&dir), 2);
        let mut log = wal::open(WalEngine::Sled, &dir, false).unwrap();
        assert_eq!(log.entries(41, 61, u64::MAX).unwrap(), expected[40..]);
        log.compact(LogStart { index: 60, term: 1 }).unwrap();
        drop(log);
        assert_eq!(segments(&dir), 0);
    }

    fn unit(seq: u64, start: u64, records: &[(u64, Bytes)]) -> Unit {
        let last_index = records.last().unwrap().0;
        let meta = Meta {
            last_index,
            ..Meta::empty(seq, LogStart { index: start, term: 1 }, raft::eraftpb::HardState::default())
        };
        Unit {
            seq,
            meta: meta.encode(),
            remove: Remove::Suffix { from: 20, to: last_index },
            records: records.to_vec(),
        }
    }

    fn read_all(table: &Table, start: u64) -> Vec<u64> {
        let mut found = Vec::new();
        let mut visit = |index, record: &[u8]| {
            assert_eq!(record[HEADER..], [index as u8; 10_000]);
            found.push(index);
            Ok(ControlFlow::Continue(()))
        };
        assert!(table.read(start + 1, u64::MAX, &mut visit).unwrap().is_continue());
        found
    }

    const HEADER: usize = crate::wal::record::HEADER_BYTES;

    /// A record as the engine sees it: its length, and 10,000 bytes.
    fn record(index: u64) -> Bytes {
        let mut record = vec![index as u8; HEADER + 10_000];
        let length = record.len() as u32;
        record[4..8].copy_from_slice(&length.to_le_bytes());
        record.into()
    }

    /// The tail is replaced and then restored. The rewritten records are in a new segment, but sled lost their new locations.
    #[test]
    fn segment_referenced_after_a_crash_is_kept_although_its_records_were_rewritten() {
        let place = tempfile::tempdir().unwrap();
        let records: Vec<(u64, Bytes)> = (1..=60).map(|index| (index, record(index))).collect();
        let table = Table::open(place.path(), 1 << 20, false).unwrap();
        table.restore(vec![unit(1, 0, &records)]).unwrap();
        drop(table);
        let lost = Table::open(place.path(), 1 << 20, false).unwrap();
        for (index, record) in &records[19..] {
            lost.segments.append(*index, record).unwrap();
        }
        drop(lost);
        assert_eq!(segments(place.path()), 2);

        let table = Table::open(place.path(), 1 << 20, false).unwrap();
        table.restore(vec![unit(2, 0, &records[19..])]).unwrap();
        assert_eq!(read_all(&table, 0), Vec::from_iter(1..=60));
        table.release(0).unwrap();
        assert_eq!(segments(place.path()), 1, "the unreferenced segment is deleted");
        table.release(30).unwrap();
        assert_eq!(read_all(&table, 30), Vec::from_iter(31..=60));
        table.release(60).unwrap();
        assert_eq!(segments(place.path()), 0);
    }

    #[test]
    fn compacted_entries_are_not_replayed() {
        let place = tempfile::tempdir().unwrap();
        let records: Vec<(u64, Bytes)> = (1..=60).map(|index| (index, record(index))).collect();
        for _ in 0..3 {
            let table = Table::open(place.path(), 1 << 20, false).unwrap();
            table.restore(vec![unit(1, 0, &records), unit(2, 58, &records[58..])]).unwrap();
            assert_eq!(read_all(&table, 0), [59, 60]);
            table.release(0).unwrap();
            assert_eq!(segments(place.path()), 1);
        }
    }

    /// Format 1 stored large records in chunks.
    #[test]
    fn format_1_log_is_read_and_upgraded() {
        let place = tempfile::tempdir().unwrap();
        let dir = place.path().join("log");
        let expected = entries(1..=5, 9_000);
        let mut log = wal::open(WalEngine::Sled, &dir, false).unwrap();
        log.append(&batch(&expected)).unwrap();
        drop(log);
        let table = Table::open(&dir, 1 << 20, false).unwrap();
        let mut records = Vec::new();
        let mut visit = |index, record: &[u8]| {
            records.push((index, record.to_vec()));
            Ok(ControlFlow::Continue(()))
        };
        assert!(table.read(1, 6, &mut visit).unwrap().is_continue());
        while table.remove_step(1, 5).unwrap() > 0 {}
        for (index, record) in records {
            for (chunk, piece) in (0..).zip(record.chunks(4000)) {
                table.insert(&entry_key(index, chunk), piece).unwrap();
            }
        }
        table.release(u64::MAX).unwrap();
        table.checkpoint().unwrap();
        drop(table);
        let marker = dir.join("FORMAT");
        let text = std::fs::read_to_string(&marker).unwrap();
        let (head, _) = text.rsplit_once(" crc=").unwrap();
        let head = head.replace("format=2", "format=1");
        std::fs::write(&marker, format!("{head} crc={:08x}\n", crc32c::crc32c(head.as_bytes()))).unwrap();

        for _ in 0..2 {
            let log = wal::open(WalEngine::Sled, &dir, false).unwrap();
            assert_eq!(log.entries(1, 6, u64::MAX).unwrap(), expected);
            assert_eq!(std::fs::read_to_string(&marker).unwrap(), text);
        }
        assert_eq!(segments(&dir), 0, "nothing was put again");
    }

    /// After a write error, sled recovered from cached pages and recorded their position in its snapshot. The disk never got these pages.
    #[test]
    fn snapshot_of_sled_that_is_ahead_of_its_data_is_discarded() {
        let place = tempfile::tempdir().unwrap();
        let (dir, expected) = (place.path().join("log"), entries(1..=40, 200));
        let reopen_and_append = |entries: &[Entry]| {
            let mut log = wal::open(WalEngine::Sled, &dir, false).unwrap();
            log.append(&batch(entries)).unwrap();
            log.close().unwrap();
        };
        reopen_and_append(&expected[..20]);
        let on_disk = std::fs::read(dir.join("sled/db")).unwrap();
        reopen_and_append(&expected[20..30]);
        reopen_and_append(&expected[30..]);
        std::fs::write(dir.join("sled/db"), on_disk).unwrap();
        for _ in 0..2 {
            let log = wal::open(WalEngine::Sled, &dir, false).unwrap();
            assert_eq!(log.entries(1, 41, u64::MAX).unwrap(), expected);
        }
    }

    #[test]
    fn replay_of_a_reset_flushes_after_each_step() {
        let place = tempfile::tempdir().unwrap();
        let table = Table::open(place.path(), 1 << 20, true).unwrap();
        let records = 2 * STEP_RECORDS as u64;
        for index in 0..records {
            table.put(index, b"record").unwrap();
        }
        assert_eq!(table.remove_others(&BTreeMap::new()).unwrap(), records);
        assert_eq!(table.sled_syncs.load(Ordering::Relaxed), 2);
    }

    #[test]
    fn corruption_without_a_position_names_none() {
        let error = sled_error(::sled::Error::Corruption { at: None, bt: () });
        assert_eq!(error.to_string(), "wal: corrupted: sled's files are inconsistent");
    }

    /// sled never syncs blobs.
    #[test]
    fn sled_blob_fails_open_and_checkpoint() {
        let place = tempfile::tempdir().unwrap();
        let dir = place.path().join("log");
        drop(wal::open(WalEngine::Sled, &dir, false).unwrap());
        let blob = dir.join("sled/blobs/1");

        let table = Table::open(&dir, 1 << 20, false).unwrap();
        table.checkpoint().unwrap();
        std::fs::write(&blob, "a record").unwrap();
        let error = table.checkpoint().unwrap_err();
        assert!(error.to_string().contains("sled/blobs"), "{error}");
        drop(table);

        std::fs::write(&blob, "a record").unwrap();
        let error = wal::open(WalEngine::Sled, &dir, false).map(drop).unwrap_err();
        assert!(
            matches!(error, WalError::Engine(_)) && error.to_string().contains("sled/blobs"),
            "{error}"
        );
        std::fs::remove_file(&blob).unwrap();
        wal::open(WalEngine::Sled, &dir, false).map(drop).unwrap();
    }
}
