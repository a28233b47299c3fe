//! The redo journal that makes units durable before they are written to sled.
//!
//! Two preallocated files, the halves, are filled alternately. Each unit is one frame, written by one `pwrite` and one `fdatasync`. The
//! blocks already exist, so the sync writes no metadata. Frames are aligned to 4 KiB and never share a block, so a torn write affects only
//! the current frame.
//!
//! ```text
//! frame: magic u32 · CRC32C u32 of the rest · log ID u64 · generation u64 · number u64 in its generation · seq u64 · length u64 · unit
//! ```
//!
//! A generation is one pass through a half. A half is reused only after all its units are durable in sled. On open, the frames of both
//! halves are sorted by sequence number, and the contiguous run that ends with the newest frame is replayed. An invalid last frame is
//! treated as an unacknowledged torn write, which the durability record verifies. An earlier invalid frame is corruption. sled must then
//! contain the missing units, which the log scan verifies.
//!
//! If the file system supports it, writes use `O_DIRECT`, because data that is synced immediately does not benefit from the page cache. The
//! sync then flushes only the disk cache and the metadata of a file that grew.
//!
//! A unit that does not fit extends the half beyond its nominal size. The file is truncated when the half is reused.

use std::{
    fs::{File, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::{FileExt, MetadataExt as _},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use metcd_core::wal::WalError;

use super::super::error::io_error;
use super::super::files::open_own;
use super::super::page_cache::BLOCK_BYTES;
use super::super::record::{Fields, Unit};
use crate::disk::SpaceWait;
use crate::linux;

/// Default size of a half.
pub(super) const HALF_BYTES: u64 = 8 * 1024 * 1024;
/// Larger frame buffers are freed after use.
const KEPT_BUFFER_BYTES: usize = 8 * 1024 * 1024;
const HEADER_BYTES: usize = 48;
const MAGIC: u32 = 0x6d63_6a31;

/// The open journal.
pub(super) struct Journal {
    halves: [File; 2],
    paths: [PathBuf; 2],
    id: u64,
    half_bytes: u64,
    sync: bool,
    /// The half being filled.
    current: usize,
    generation: u64,
    number: u64,
    offset: u64,
    /// Newest seq in each half, 0 if none.
    last_seq: [u64; 2],
    /// Holds the current frame at offset [`Journal::frame`], which is aligned to [`BLOCK_BYTES`] in memory.
    buffer: Vec<u8>,
    frame: usize,
    syncs: u64,
    sync_time: Duration,
    /// Only a frame that extends its half needs new space.
    pub(super) space: SpaceWait,
}

struct Frame {
    generation: u64,
    half: usize,
    unit: Unit,
}

/// Creates both halves, full of zeros and synced. The caller syncs the directory.
pub(super) fn create(dir: &Path, half_bytes: u64) -> Result<(), WalError> {
    let zeros = vec![0; 256 * BLOCK_BYTES];
    for path in &paths(dir) {
        let write = || {
            let mut file = File::create(path)?;
            let mut left = half_bytes as usize;
            while left > 0 {
                let bytes = left.min(zeros.len());
                file.write_all(&zeros[..bytes])?;
                left -= bytes;
            }
            file.sync_all()
        };
        write().map_err(io_error("write", path))?;
    }
    Ok(())
}

impl Journal {
    /// Opens the journal and returns the contiguous run of units that ends with the newest unit. These units must be durable in sled before
    /// the first append, which starts a new generation in the older half.
    pub(super) fn open(dir: &Path, id: u64, half_bytes: u64, sync: bool) -> Result<(Self, Vec<Unit>), WalError> {
        let paths = paths(dir);
        let frames = frames(&paths, id)?;
        let newest = frames
            .iter()
            .max_by_key(|frame| frame.generation)
            .map(|frame| (frame.half, frame.generation));
        let (newest_half, generation) = newest.unwrap_or((1, 0));
        let open = |path: &PathBuf| open_half(path, sync).map_err(io_error("open", path));
        let journal = Self {
            halves: [open(&paths[0])?, open(&paths[1])?],
            paths,
            id,
            half_bytes,
            sync,
            current: newest_half,
            generation,
            number: 0,
            offset: u64::MAX,
            last_seq: [0; 2],
            buffer: Vec::new(),
            frame: 0,
            syncs: 0,
            sync_time: Duration::ZERO,
            space: SpaceWait::default(),
        };
        Ok((journal, newest_run(frames).into_iter().map(|frame| frame.unit).collect()))
    }

    /// Returns the sequence number that must be durable in sled before the next append, or 0 if the current half has space.
    pub(super) fn required_checkpoint(&self) -> u64 {
        if self.offset < self.half_bytes {
            0
        } else {
            self.last_seq[1 - self.current]
        }
    }

    /// Whether the next append starts a generation in the older half.
    pub(super) fn is_half_full(&self) -> bool {
        self.offset >= self.half_bytes
    }

    /// Returns the position that the next unit gets in its half.
    pub(super) fn next_unit_offset(&self) -> u64 {
        let frame = if self.is_half_full() { 0 } else { self.offset };
        frame + HEADER_BYTES as u64
    }

    pub(super) fn older_path(&self) -> &Path {
        &self.paths[1 - self.current]
    }

    pub(super) fn current_path(&self) -> &Path {
        &self.paths[self.current]
    }

    /// Fails if another program has replaced the older half.
    pub(super) fn check_older(&self) -> io::Result<()> {
        let (open, named) = (self.halves[1 - self.current].metadata()?, self.older_path().metadata()?);
        if (open.dev(), open.ino()) != (named.dev(), named.ino()) {
            return Err(io::Error::other("the file was replaced while the member was running"));
        }
        Ok(())
    }

    /// Uses `file`, which now has the path of the older half.
    pub(super) fn replace_older(&mut self, file: File) {
        self.halves[1 - self.current] = file;
    }

    /// Writes one unit and makes it durable; returns the bytes it takes in the journal.
    pub(super) fn append(&mut self, unit: &Unit) -> Result<u64, WalError> {
        if self.is_half_full() {
            self.turn_over()?;
        }
        self.encode(unit);
        let (file, path) = (&self.halves[self.current], &self.paths[self.current]);
        let frame = &self.buffer[self.frame..];
        // Include the write in the sync time, because it waits for the disk with `O_DIRECT`.
        let begun = Instant::now();
        self.space.write_all_at(file, frame, self.offset).map_err(io_error("write", path))?;
        let bytes = frame.len() as u64;
        if self.sync {
            file.sync_data().map_err(io_error("fdatasync", path))?;
            self.syncs += 1;
            self.sync_time += begun.elapsed();
        }
        self.offset += bytes;
        self.number += 1;
        self.last_seq[self.current] = unit.seq;
        if self.buffer.capacity() > KEPT_BUFFER_BYTES {
            self.buffer = Vec::new();
        }
        Ok(bytes)
    }

    /// Returns the half of the last append.
    pub(super) fn current_half(&self) -> usize {
        self.current
    }

    /// Reads a part of a frame. `O_DIRECT` needs whole blocks and an aligned buffer.
    pub(super) fn read(&self, half: usize, offset: u64, length: usize) -> Result<Vec<u8>, WalError> {
        let skipped = (offset % BLOCK_BYTES as u64) as usize;
        let whole_blocks = (skipped + length).next_multiple_of(BLOCK_BYTES);
        let mut buffer = vec![0; whole_blocks + BLOCK_BYTES];
        let begin = buffer.as_ptr().align_offset(BLOCK_BYTES);
        let blocks = &mut buffer[begin..begin + whole_blocks];
        let read = self.halves[half].read_exact_at(blocks, offset - skipped as u64);
        read.map_err(io_error("read", &self.paths[half]))?;
        Ok(blocks[skipped..skipped + length].to_vec())
    }

    /// fdatasyncs so far.
    pub(super) fn syncs(&self) -> u64 {
        self.syncs
    }

    /// Total time spent in syncs.
    pub(super) fn sync_time(&self) -> Duration {
        self.sync_time
    }

    fn turn_over(&mut self) -> Result<(), WalError> {
        self.current = 1 - self.current;
        self.generation += 1;
        self.number = 0;
        self.offset = 0;
        let (file, path) = (&self.halves[self.current], &self.paths[self.current]);
        let bytes = file.metadata().map_err(io_error("stat", path))?.len();
        if bytes > self.half_bytes {
            file.set_len(self.half_bytes).map_err(io_error("truncate", path))?;
        }
        Ok(())
    }

    fn encode(&mut self, unit: &Unit) {
        let length = unit.encoded_bytes();
        let whole_blocks = (HEADER_BYTES + length).next_multiple_of(BLOCK_BYTES);
        // A later reallocation would change the alignment.
        if self.buffer.capacity() < whole_blocks + BLOCK_BYTES {
            self.buffer = Vec::with_capacity(whole_blocks + BLOCK_BYTES);
        }
        let out = &mut self.buffer;
        self.frame = out.as_ptr().align_offset(BLOCK_BYTES);
        out.clear();
        out.resize(self.frame, 0);
        out.extend_from_slice(&MAGIC.to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        for field in [self.id, self.generation, self.number, unit.seq, length as u64] {
            out.extend_from_slice(&field.to_le_bytes());
        }
        unit.encode(out);
        let frame = &mut out[self.frame..];
        let crc = crc32c::crc32c(&frame[8..]);
        frame[4..8].copy_from_slice(&crc.to_le_bytes());
        out.resize(self.frame + whole_blocks, 0);
    }
}

/// Opens a half with `O_DIRECT` if syncs are enabled and the file system supports it.
pub(super) fn open_half(path: &Path, sync: bool) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(true);
    if sync && let Ok(file) = linux::open_direct(&options, path) {
        // Some file systems accept the flag and fail on the first I/O.
        let mut block = vec![0; 2 * BLOCK_BYTES];
        let begin = block.as_ptr().align_offset(BLOCK_BYTES);
        if file.read_at(&mut block[begin..begin + BLOCK_BYTES], 0).is_ok() {
            return Ok(file);
        }
    }
    options.open(path)
}

/// Paths of the two halves.
pub(super) fn paths(dir: &Path) -> [PathBuf; 2] {
    [dir.join("journal-0"), dir.join("journal-1")]
}

/// The intact frames of each half's newest generation.
fn frames(paths: &[PathBuf; 2], id: u64) -> Result<Vec<Frame>, WalError> {
    let mut all = Vec::new();
    for (half, path) in paths.iter().enumerate() {
        let file = open_own(path)?;
        let file_bytes = file.metadata().map_err(io_error("stat", path))?.len();
        // Read frame by frame to avoid buffering both halves, which may be empty.
        let (mut raw, mut found, mut at) = (Vec::new(), Vec::new(), 0);
        while at < file_bytes {
            let left = (file_bytes - at) as usize;
            read_to(&file, at, left.min(BLOCK_BYTES), &mut raw).map_err(io_error("read", path))?;
            let header = Header::read(&raw, id).filter(|header| header.bytes <= left);
            if let Some(header) = &header
                && header.bytes > raw.len()
            {
                read_to(&file, at, header.bytes, &mut raw).map_err(io_error("read", path))?;
            }
            // The length of an invalid frame cannot be trusted, so advance by one block.
            let mut frame_bytes = BLOCK_BYTES;
            if let Some(header) = header
                && let Some(unit) = header.unit(&raw)
            {
                frame_bytes = header.bytes.next_multiple_of(BLOCK_BYTES);
                let generation = header.generation;
                found.push(Frame { generation, half, unit });
            }
            at += frame_bytes as u64;
        }
        let newest = found.iter().map(|frame| frame.generation).max();
        all.extend(found.into_iter().filter(|frame| Some(frame.generation) == newest));
    }
    Ok(all)
}

/// The longest run without a gap in the sequence numbers that ends with the highest.
fn newest_run(mut frames: Vec<Frame>) -> Vec<Frame> {
    frames.sort_by_key(|frame| (frame.unit.seq, frame.generation));
    let gap = frames.windows(2).rposition(|pair| pair[0].unit.seq + 1 != pair[1].unit.seq);
    frames.split_off(gap.map_or(0, |before| before + 1))
}

/// Replaces the contents of `out` with `bytes` bytes read at offset `at`.
fn read_to(file: &File, at: u64, bytes: usize, out: &mut Vec<u8>) -> io::Result<()> {
    out.resize(bytes, 0);
    file.read_exact_at(out, at)
}

/// A frame header.
struct Header {
    crc: u32,
    generation: u64,
    seq: u64,
    /// Frame size, including the header.
    bytes: usize,
}

impl Header {
    /// `None` if no frame of the log `id` begins here.
    fn read(raw: &[u8], id: u64) -> Option<Header> {
        let mut fields = Fields(raw);
        let (magic, crc, frame_id) = (fields.u32()?, fields.u32()?, fields.u64()?);
        let (generation, _number, seq, length) = (fields.u64()?, fields.u64()?, fields.u64()?, fields.u64()?);
        let bytes = HEADER_BYTES.checked_add(usize::try_from(length).ok()?)?;
        // Bytes that look like a frame of another log must not be replayed.
        if magic != MAGIC || frame_id != id {
            return None;
        }
        Some(Header {
            crc,
            generation,
            seq,
            bytes,
        })
    }

    /// The unit of this frame, if it is intact.
    fn unit(&self, raw: &[u8]) -> Option<Unit> {
        let frame = raw.get(..self.bytes)?;
        if crc32c::crc32c(frame.get(8..)?) != self.crc {
            return None;
        }
        Unit::decode(frame.get(HEADER_BYTES..)?).filter(|unit| unit.seq == self.seq)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::record::Remove;
    use bytes::Bytes;

    const HALF: u64 = 16 * 1024;

    fn read(dir: &Path, id: u64) -> Vec<Unit> {
        Journal::open(dir, id, HALF, false).unwrap().1
    }

    fn unit(seq: u64, bytes: usize) -> Unit {
        Unit {
            seq,
            meta: vec![1; 80],
            remove: Remove::Nothing,
            records: vec![(seq, Bytes::from(vec![seq as u8; bytes]))],
        }
    }

    fn seqs(dir: &Path) -> Vec<u64> {
        read(dir, 9).iter().map(|unit| unit.seq).collect()
    }

    /// `O_DIRECT` requires this alignment.
    #[test]
    fn frames_are_block_aligned_in_memory_and_on_disk() {
        let dir = tempfile::tempdir().unwrap();
        create(dir.path(), HALF).unwrap();
        let (mut journal, _) = Journal::open(dir.path(), 9, HALF, true).unwrap();
        for (seq, bytes) in (1..).zip([0, 1, 3_950, 5_000, 100, 200_000, 7, 1_000_000]) {
            let written = journal.append(&unit(seq, bytes)).unwrap();
            let frame = &journal.buffer[journal.frame..];
            assert_eq!(frame.as_ptr().align_offset(BLOCK_BYTES), 0);
            assert_eq!((frame.len() % BLOCK_BYTES, frame.len() as u64), (0, written));
            assert_eq!(read(dir.path(), 9).last(), Some(&unit(seq, bytes)));
        }
    }

    #[test]
    fn journal_retains_at_least_one_half_in_order_across_wraps() {
        let dir = tempfile::tempdir().unwrap();
        create(dir.path(), HALF).unwrap();
        let (mut journal, found) = Journal::open(dir.path(), 9, HALF, true).unwrap();
        assert!(found.is_empty());
        for seq in 1..=30 {
            journal.append(&unit(seq, 100)).unwrap();
            let found = seqs(dir.path());
            assert_eq!(found.last(), Some(&seq));
            assert!(found.len() as u64 >= seq.min(4), "{found:?}");
            assert!(found.windows(2).all(|pair| pair[0] + 1 == pair[1]));
        }
        assert!(read(dir.path(), 8).is_empty(), "frames of another log");
    }

    #[test]
    fn half_is_reused_only_after_a_checkpoint() {
        let dir = tempfile::tempdir().unwrap();
        create(dir.path(), HALF).unwrap();
        let (mut journal, _) = Journal::open(dir.path(), 9, HALF, true).unwrap();
        for seq in 1..=8 {
            assert_eq!(journal.required_checkpoint(), 0, "before {seq}");
            journal.append(&unit(seq, 100)).unwrap();
        }
        assert_eq!(journal.required_checkpoint(), 4);
    }

    #[test]
    fn a_unit_larger_than_a_half_fits_and_the_file_shrinks_again() {
        let dir = tempfile::tempdir().unwrap();
        create(dir.path(), HALF).unwrap();
        let (mut journal, _) = Journal::open(dir.path(), 9, HALF, true).unwrap();
        journal.append(&unit(1, 100_000)).unwrap();
        assert_eq!(read(dir.path(), 9), [unit(1, 100_000)]);
        (2..=7).for_each(|seq| assert!(journal.append(&unit(seq, 100)).is_ok()));
        assert!(paths(dir.path()).iter().all(|path| path.metadata().unwrap().len() == HALF));
    }

    #[test]
    fn a_corrupted_frame_ends_the_run() {
        let dir = tempfile::tempdir().unwrap();
        create(dir.path(), HALF).unwrap();
        let (mut journal, _) = Journal::open(dir.path(), 9, HALF, true).unwrap();
        (1..=3).for_each(|seq| assert!(journal.append(&unit(seq, 100)).is_ok()));
        let path = &paths(dir.path())[journal.current];
        let mut raw = std::fs::read(path).unwrap();
        raw[BLOCK_BYTES + 100] ^= 4;
        std::fs::write(path, &raw).unwrap();
        assert_eq!(seqs(dir.path()), [3]);
        raw[2 * BLOCK_BYTES + 100] ^= 4;
        std::fs::write(path, &raw).unwrap();
        assert_eq!(seqs(dir.path()), [1]);
    }
}
