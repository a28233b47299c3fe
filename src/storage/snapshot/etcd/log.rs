//! Reads the write-ahead log of etcd.
//!
//! The log is a series of files `SEQUENCE-INDEX.wal`. A frame has a little-endian `u64` with the length of its record in the low 56 bits.
//! If the top bit is set, the next three bits count the padding after the record. A length of zero ends a file. The checksum of a record is
//! the CRC-32C of its data and of all earlier data.
//!
//! *Invariants*
//! - As in etcd, only the last file can end with an interrupted write. Any other invalid record is an error.
//! - Only entries that the database lacks, and changes of members, stay in memory.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use prost::Message;

use super::members::Change;
use super::{EtcdFileError, corrupt};

pub(super) const METADATA: i64 = 1;
pub(super) const ENTRY: i64 = 2;
pub(super) const HARD_STATE: i64 = 3;
pub(super) const CHECKSUM: i64 = 4;
pub(super) const SNAPSHOT: i64 = 5;
const NORMAL_ENTRY: i32 = 0;
/// An interrupted write leaves at least one sector of its record empty.
const SECTOR_BYTES: u64 = 512;
const READ_BYTES: usize = 1 << 20;

/// The term and index of an entry. In a majority of members, the log with the highest last position has all acknowledged writes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// The term of the entry.
    pub term: u64,
    /// The index of the entry.
    pub index: u64,
}

#[derive(Message)]
pub(super) struct Record {
    #[prost(int64, tag = "1")]
    pub(super) kind: i64,
    #[prost(uint32, tag = "2")]
    pub(super) checksum: u32,
    #[prost(bytes = "bytes", tag = "3")]
    pub(super) data: Bytes,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Metadata {
    #[prost(uint64, tag = "1")]
    pub(super) member_id: u64,
    #[prost(uint64, tag = "2")]
    pub(super) cluster_id: u64,
}

#[derive(Message)]
pub(super) struct EntryRecord {
    #[prost(int32, tag = "1")]
    pub(super) kind: i32,
    #[prost(uint64, tag = "2")]
    pub term: u64,
    #[prost(uint64, tag = "3")]
    pub index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    pub(super) data: Bytes,
}

#[derive(Message)]
pub(super) struct HardState {
    #[prost(uint64, tag = "1")]
    pub term: u64,
    #[prost(uint64, tag = "3")]
    pub(super) commit: u64,
}

#[derive(Message)]
struct SnapshotRecord {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
}

/// The effect of an entry.
#[derive(Debug, Clone)]
pub(super) enum Content {
    /// An encoded request for the database. Empty for the first entry of a term.
    Request(Bytes),
    /// A change that etcd keeps in the store of its v2 API.
    Other(Change),
}

/// An entry that is still needed.
#[derive(Debug, Clone)]
pub(super) struct Entry {
    pub(super) content: Content,
    /// The number of snapshot records before it.
    snapshots: usize,
}

/// A snapshot record.
#[derive(Debug, Clone, Copy)]
struct Snapshot {
    position: Position,
    /// It came from the leader and replaced the log.
    is_received: bool,
}

/// The content of a log.
#[derive(Debug, Default)]
pub(super) struct Log {
    /// Entries up to this index are in the database.
    applied: u64,
    pub(super) metadata: Option<Metadata>,
    pub term: u64,
    pub(super) commit: u64,
    pub(super) entries: BTreeMap<u64, Entry>,
    /// The first and last index of each run of entries with one term.
    runs: Vec<(u64, Position)>,
    snapshots: Vec<Snapshot>,
    checksum: u32,
}

/// Returns the files of a log in order. A missing directory has none.
///
/// # Errors
/// The directory cannot be listed.
pub fn files(directory: &Path) -> Result<Vec<PathBuf>, EtcdFileError> {
    let failed = |source| EtcdFileError::Open {
        path: directory.to_owned(),
        source,
    };
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(failed)?,
    };
    let mut files = BTreeMap::new();
    for entry in entries {
        let path = entry.map_err(failed)?.path();
        files.extend(numbers_in_name(&path, ".wal").map(|numbers| (numbers, path)));
    }
    Ok(files.into_values().collect())
}

/// Parses a file name with two hexadecimal numbers.
fn numbers_in_name(path: &Path, suffix: &str) -> Option<(u64, u64)> {
    let (first, second) = path.file_name()?.to_str()?.strip_suffix(suffix)?.split_once('-')?;
    Some((u64::from_str_radix(first, 16).ok()?, u64::from_str_radix(second, 16).ok()?))
}

impl Log {
    /// Returns an empty log for a database with this applied index.
    pub(super) fn after(applied: u64) -> Log {
        Log { applied, ..Log::default() }
    }

    /// Reads the result of [`files`].
    pub(super) fn read(files: &[PathBuf], applied: u64) -> Result<Log, EtcdFileError> {
        let mut log = Log::after(applied);
        for (at, path) in files.iter().enumerate() {
            let file = match File::open(path) {
                // A running etcd deletes its oldest files.
                Err(error) if error.kind() == io::ErrorKind::NotFound && log.metadata.is_none() => continue,
                file => file.map_err(|source| EtcdFileError::Open {
                    path: path.clone(),
                    source,
                })?,
            };
            let reader = BufReader::with_capacity(READ_BYTES, file);
            log.read_file(reader, at + 1 == files.len(), &path.display().to_string())?;
        }
        log.finish();
        Ok(log)
    }

    pub(super) fn read_file(&mut self, mut file: impl Read, is_last: bool, name: &str) -> Result<(), EtcdFileError> {
        let mut offset = 0;
        loop {
            let invalid = || corrupt(format!("the record at offset {offset} of {name} is invalid"));
            let mut head = Vec::with_capacity(8);
            file.by_ref().take(8).read_to_end(&mut head)?;
            let frame = match <[u8; 8]>::try_from(&head[..]).map(u64::from_le_bytes) {
                Ok(frame @ 1..) => frame,
                Err(_) if !head.is_empty() && !is_last => return Err(invalid()),
                Ok(0) | Err(_) => return Ok(()),
            };
            let length = frame & (u64::MAX >> 8);
            let padded = length + if frame >> 63 == 1 { (frame >> 56) & 7 } else { 0 };
            // The file bounds the allocation, not the length.
            let mut bytes = Vec::with_capacity(padded.min(READ_BYTES as u64) as usize);
            let is_whole = file.by_ref().take(padded).read_to_end(&mut bytes)? as u64 == padded;
            let bytes = Bytes::from(bytes);
            match is_whole.then(|| self.verified(bytes.slice(..length as usize))).flatten() {
                Some(record) => self.add(record).ok_or_else(invalid)?,
                None if is_last && (!is_whole || has_empty_sector(&bytes, offset + 8)) => return Ok(()),
                None => return Err(invalid()),
            }
            offset += 8 + padded;
        }
    }

    fn verified(&mut self, bytes: Bytes) -> Option<Record> {
        let record = Record::decode(bytes).ok()?;
        let expected = match record.kind {
            // The first file continues the checksum of a deleted one.
            CHECKSUM if self.metadata.is_none() => record.checksum,
            CHECKSUM => self.checksum,
            _ => crc32c::crc32c_append(self.checksum, &record.data),
        };
        self.checksum = expected;
        (record.checksum == expected).then_some(record)
    }

    fn add(&mut self, Record { kind, data, .. }: Record) -> Option<()> {
        match kind {
            METADATA => {
                let metadata = Metadata::decode(data).ok()?;
                (*self.metadata.get_or_insert(metadata) == metadata).then_some(())?;
            }
            ENTRY => self.append(EntryRecord::decode(data).ok()?)?,
            HARD_STATE => {
                HardState {
                    term: self.term,
                    commit: self.commit,
                } = HardState::decode(data).ok()?
            }
            SNAPSHOT => {
                let SnapshotRecord { index, term } = SnapshotRecord::decode(data).ok()?;
                let is_received = self.term_at(index).map_or(index > self.last().index, |known| known != term);
                let position = Position { term, index };
                self.snapshots.push(Snapshot { position, is_received });
            }
            CHECKSUM => {}
            _ => return None,
        }
        Some(())
    }

    fn append(&mut self, EntryRecord { kind, term, index, data }: EntryRecord) -> Option<()> {
        (1..u64::MAX).contains(&index).then_some(())?;
        self.truncate(index);
        match self.runs.last_mut() {
            Some((_, last)) if last.term == term && last.index + 1 == index => last.index = index,
            Some(_) | None => self.runs.push((index, Position { term, index })),
        }
        let content = match kind {
            NORMAL_ENTRY => Change::of_request(&data).map_or(Content::Request(data), Content::Other),
            _ => Content::Other(Change::of_configuration(data)?),
        };
        if index > self.applied || matches!(&content, Content::Other(change) if !matches!(change, Change::Nothing)) {
            let snapshots = self.snapshots.len();
            self.entries.insert(index, Entry { content, snapshots });
        }
        Some(())
    }

    /// Deletes the entries from `index` on.
    pub(super) fn truncate(&mut self, index: u64) {
        if index > self.last().index {
            return;
        }
        self.entries.split_off(&index);
        self.runs.truncate(self.runs.partition_point(|(first, _)| *first < index));
        if let Some((_, last)) = self.runs.last_mut() {
            last.index = last.index.min(index - 1);
        }
    }

    /// Deletes the entries that a received snapshot replaced, unless later entries have overwritten them.
    pub(super) fn finish(&mut self) {
        let Some((at, Snapshot { position, is_received })) = self.newest_snapshot() else {
            return;
        };
        let next = position.index.saturating_add(1);
        if is_received && self.entries.get(&next).is_none_or(|entry| entry.snapshots <= at) && next > self.applied {
            self.truncate(position.index.max(1));
        }
    }

    /// A snapshot record counts only if the commit index has reached it.
    fn newest_snapshot(&self) -> Option<(usize, Snapshot)> {
        let mut snapshots = self.snapshots.iter().copied().enumerate();
        snapshots.rfind(|(_, snapshot)| snapshot.position.index <= self.commit)
    }

    /// Returns the position of the newest snapshot. Its index is 0 if there is none.
    pub(super) fn snapshot(&self) -> Position {
        self.newest_snapshot().map(|(_, snapshot)| snapshot.position).unwrap_or_default()
    }

    /// Returns the position of the last entry.
    pub(super) fn last(&self) -> Position {
        self.runs.last().map(|(_, last)| *last).unwrap_or_default()
    }

    pub(super) fn term_at(&self, index: u64) -> Option<u64> {
        let (first, last) = self.runs.get(self.runs.partition_point(|(_, last)| last.index < index))?;
        (*first <= index).then_some(last.term)
    }
}

/// Returns whether the bytes at this offset of a file are zero within one of their sectors.
fn has_empty_sector(bytes: &[u8], offset: u64) -> bool {
    let (first, rest) = bytes.split_at(bytes.len().min((SECTOR_BYTES - offset % SECTOR_BYTES) as usize));
    let mut sectors = std::iter::once(first).chain(rest.chunks(SECTOR_BYTES as usize));
    sectors.any(|sector| sector.iter().all(|byte| *byte == 0))
}

/// Returns a file with these kinds of records and their data.
pub(super) fn encode<'a>(records: impl IntoIterator<Item = (i64, &'a [u8])>) -> Vec<u8> {
    let (mut file, mut checksum) = (Vec::new(), 0);
    for (kind, data) in records {
        checksum = crc32c::crc32c_append(checksum, data);
        let data = Bytes::copy_from_slice(data);
        let record = Record { kind, checksum, data }.encode_to_vec();
        let padding = record.len().next_multiple_of(8) - record.len();
        let flags = if padding == 0 { 0 } else { (0x80 | padding as u64) << 56 };
        file.extend((record.len() as u64 | flags).to_le_bytes());
        file.extend(record.into_iter().chain(std::iter::repeat_n(0, padding)));
    }
    file
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(term: u64, index: u64) -> (i64, Vec<u8>) {
        let (kind, data) = (NORMAL_ENTRY, vec![7; 1200].into());
        (ENTRY, EntryRecord { kind, term, index, data }.encode_to_vec())
    }

    fn commit(commit: u64) -> (i64, Vec<u8>) {
        (HARD_STATE, HardState { term: 9, commit }.encode_to_vec())
    }

    fn snapshot(term: u64, index: u64) -> (i64, Vec<u8>) {
        (SNAPSHOT, SnapshotRecord { index, term }.encode_to_vec())
    }

    fn file(records: &[(i64, Vec<u8>)]) -> Vec<u8> {
        encode(records.iter().map(|(kind, data)| (*kind, &data[..])))
    }

    /// Returns the index and term of each entry.
    fn read(file: &[u8], is_last: bool) -> Result<Vec<(u64, u64)>, EtcdFileError> {
        let mut log = Log::after(0);
        log.read_file(file, is_last, "file")?;
        log.finish();
        Ok(log.entries.keys().map(|index| (*index, log.term_at(*index).unwrap())).collect())
    }

    #[test]
    fn a_later_entry_replaces_all_entries_from_its_index() {
        let log = file(&[entry(1, 1), entry(1, 2), entry(1, 3), entry(2, 2)]);
        assert_eq!(read(&log, true).unwrap(), [(1, 1), (2, 2)]);
    }

    #[test]
    fn only_a_committed_snapshot_of_the_leader_replaces_entries() {
        let old = [entry(1, 1), entry(1, 2), entry(1, 3)];
        for (later, expected) in [
            (vec![snapshot(1, 2), commit(2)], vec![(1, 1), (2, 1), (3, 1)]),
            (vec![snapshot(2, 2), commit(1)], vec![(1, 1), (2, 1), (3, 1)]),
            (vec![snapshot(2, 2), commit(2)], vec![(1, 1)]),
            (vec![snapshot(2, 2), entry(2, 3), commit(2)], vec![(1, 1), (2, 1), (3, 2)]),
        ] {
            assert_eq!(read(&file(&[&old[..], &later].concat()), true).unwrap(), expected);
        }
    }

    #[test]
    fn an_interrupted_write_ends_only_the_last_file() {
        let (first, whole) = (file(&[entry(1, 1)]).len(), file(&[entry(1, 1), entry(1, 2)]));
        let mut with_empty_sector = whole.clone();
        with_empty_sector[1536..2048].fill(0);
        for torn in [&whole[..first + 3], &whole[..first + 600], &with_empty_sector] {
            assert_eq!(read(torn, true).unwrap(), [(1, 1)]);
            assert!(read(torn, false).is_err());
        }
        let mut altered = whole;
        altered[first + 600] ^= 1;
        let error = read(&altered, true).unwrap_err().to_string();
        assert!(error.contains(&format!("offset {first} of file")), "{error}");
    }
}
