//! Reads and verifies snapshots.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::path::Path;
use std::sync::Arc;

use metcd_core::kv_store::Table;
use metcd_core::state::command::FEATURE_LEVEL;
use metcd_core::state::{ContentTally, Record};
use prost::Message as _;

use super::format::{
    CHUNK, CHUNK_BYTES, FRAME_HEAD, HEADER, HeaderRecord, MAGIC, MAX_FRAME, SnapshotMeta, TRAILER, TrailerRecord, read_record,
};
use super::{SnapshotError, corrupt, io_error};
use crate::progress::Progress;

/// Callback for the table, key and value of a record.
type Visit<'a> = dyn FnMut(Table, &[u8], &[u8]) + 'a;

/// Streaming snapshot reader. The records are fully verified only after [`next_records`](Self::next_records) has returned `None`.
pub struct SnapshotReader<R> {
    input: R,
    hasher: blake3::Hasher,
    pub(super) header: HeaderRecord,
    meta: SnapshotMeta,
    chunks: u64,
    is_finished: bool,
    /// Frames were skipped, so the trailer cannot be verified.
    has_gap: bool,
    progress: Option<Progress>,
}

impl<R: Seek> SnapshotReader<R> {
    /// Continues with the frame at `position`, in a stream that was verified earlier.
    pub(super) fn skip_to(&mut self, position: u64) -> io::Result<()> {
        self.meta.bytes = self.input.seek(SeekFrom::Start(position))?;
        self.has_gap = true;
        Ok(())
    }
}

impl<R: Read> SnapshotReader<R> {
    /// Reads the magic bytes and the header.
    pub fn new(input: R) -> Result<SnapshotReader<R>, SnapshotError> {
        SnapshotReader::new_as(input, FEATURE_LEVEL)
    }

    /// Like [`new`](Self::new), for a build with feature level `own`. Tests use it to emulate other releases.
    pub fn new_as(mut input: R, own: u32) -> Result<SnapshotReader<R>, SnapshotError> {
        let mut magic = [0; MAGIC.len()];
        input.read_exact(&mut magic).map_err(read_error)?;
        if magic != *MAGIC {
            return Err(corrupt("not a metcd snapshot"));
        }
        let mut hasher = blake3::Hasher::new();
        hasher.update(&magic);
        let meta = SnapshotMeta {
            bytes: magic.len() as u64,
            ..SnapshotMeta::default()
        };
        let mut reader = SnapshotReader {
            input,
            hasher,
            header: HeaderRecord::default(),
            meta,
            chunks: 0,
            is_finished: false,
            has_gap: false,
            progress: None,
        };
        let (kind, head, payload) = reader.read_frame()?;
        let mut header = HeaderRecord::decode(&payload[..]).map_err(|error| corrupt(format!("header: {error}")))?;
        if kind != HEADER {
            return Err(corrupt("the header is missing"));
        }
        header.version = header.version.max(std::mem::take(&mut header.level));
        if header.version > own {
            let found = header.version;
            return Err(SnapshotError::TooNew { found, own });
        }
        reader.hash(&head, &payload);
        reader.header = header.clone();
        reader.meta = SnapshotMeta {
            bytes: reader.meta.bytes,
            ..header.into()
        };
        Ok(reader)
    }

    /// Returns the feature level of the records.
    pub fn feature_level(&self) -> u32 {
        self.header.version
    }

    /// Returns the snapshot metadata.
    pub fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    /// Returns the records of the next chunk, or `None` after the trailer has been verified.
    pub fn next_records(&mut self) -> Result<Option<Vec<Record>>, SnapshotError> {
        let mut records = Vec::new();
        let has_more = self.next_chunk(&mut |table, key, value| {
            records.push(Record {
                table,
                key: key.to_vec(),
                value: Arc::from(value),
            });
        })?;
        Ok(has_more.then_some(records))
    }

    /// Calls `visit` for each record of the next chunk. Returns `false` at the end.
    pub(super) fn next_chunk(&mut self, visit: &mut Visit<'_>) -> Result<bool, SnapshotError> {
        if self.is_finished {
            return Ok(false);
        }
        let (kind, head, payload) = self.read_frame()?;
        match kind {
            CHUNK => {
                self.hash(&head, &payload);
                let mut rest = &payload[..];
                while !rest.is_empty() {
                    let (table, key, value) = read_record(&mut rest).ok_or_else(|| corrupt("a record cannot be decoded"))?;
                    visit(table, key, value);
                    self.meta.records += 1;
                }
                self.chunks += 1;
                Ok(true)
            }
            TRAILER => self.finish(&decode_trailer(&payload)?).map(|()| false),
            other => Err(corrupt(format!("unknown frame type {other}"))),
        }
    }

    fn finish(&mut self, trailer: &TrailerRecord) -> Result<(), SnapshotError> {
        let digest = self.hasher.finalize();
        let matches = trailer.chunks == self.chunks && trailer.records == self.meta.records && trailer.blake3[..] == digest.as_bytes()[..];
        if !matches && !self.has_gap {
            return Err(corrupt("the trailer does not match the content"));
        }
        let mut one = [0];
        match self.input.read(&mut one) {
            Ok(0) => {}
            Ok(_) => return Err(corrupt("unexpected data after the trailer")),
            Err(error) => return Err(read_error(error)),
        }
        self.meta.digest = *digest.as_bytes();
        self.is_finished = true;
        Ok(())
    }

    fn hash(&mut self, head: &[u8], payload: &[u8]) {
        self.hasher.update(head);
        self.hasher.update(payload);
    }

    /// Returns the kind, raw header and payload of the next frame.
    fn read_frame(&mut self) -> Result<(u8, [u8; FRAME_HEAD], Vec<u8>), SnapshotError> {
        let mut head = [0; FRAME_HEAD];
        self.input.read_exact(&mut head).map_err(read_error)?;
        let [kind, a, b, c, d, e, f, g, h] = head;
        let length = u32::from_be_bytes([a, b, c, d]) as usize;
        let crc = u32::from_be_bytes([e, f, g, h]);
        if length > MAX_FRAME {
            return Err(corrupt("a frame exceeds the maximum size"));
        }
        // Grow the buffer as data arrives, so that a corrupted length cannot cause a large allocation.
        let mut payload = Vec::with_capacity(length.min(CHUNK_BYTES * 2));
        let got = (&mut self.input)
            .take(length as u64)
            .read_to_end(&mut payload)
            .map_err(read_error)?;
        if got != length {
            return Err(corrupt("the data is truncated"));
        }
        if crc32c::crc32c_append(crc32c::crc32c(&head[..5]), &payload) != crc {
            return Err(corrupt("a frame fails its checksum"));
        }
        self.meta.bytes += (FRAME_HEAD + length) as u64;
        if let Some(progress) = &mut self.progress {
            progress.reach(self.meta.bytes);
        }
        Ok((kind, head, payload))
    }
}

fn read_error(source: io::Error) -> SnapshotError {
    if source.kind() == io::ErrorKind::UnexpectedEof {
        return corrupt("the data is truncated");
    }
    SnapshotError::Io {
        what: "reading".into(),
        source,
    }
}

/// Opens a snapshot file for reading. Verification completes at the end of the file.
pub fn open_reader(path: &Path) -> Result<SnapshotReader<BufReader<File>>, SnapshotError> {
    open_for(path, "reading the snapshot")
}

/// Like [`open_reader`], with the name of the step for progress reports.
pub fn open_for(path: &Path, step: &'static str) -> Result<SnapshotReader<BufReader<File>>, SnapshotError> {
    open_as(path, step, FEATURE_LEVEL)
}

fn open_as(path: &Path, step: &'static str, own: u32) -> Result<SnapshotReader<BufReader<File>>, SnapshotError> {
    let file = File::open(path).map_err(io_error("opening", path))?;
    let size = file.metadata().map_err(io_error("reading", path))?.len();
    let mut reader = SnapshotReader::new_as(BufReader::with_capacity(1 << 20, file), own)?;
    reader.progress = Some(Progress::new(step, size));
    Ok(reader)
}

/// Verifies an entire snapshot file.
pub fn verify_file(path: &Path) -> Result<SnapshotMeta, SnapshotError> {
    verify(open_for(path, "verifying the snapshot")?)
}

/// Verifies the checksums of a snapshot file of any feature level. It does not decode the records.
pub fn verify_checksums(path: &Path) -> Result<SnapshotMeta, SnapshotError> {
    let mut reader = open_as(path, "verifying the snapshot", u32::MAX)?;
    loop {
        let (kind, head, payload) = reader.read_frame()?;
        if kind == TRAILER {
            // The digest covers all frames, so their numbers need no check.
            let trailer = decode_trailer(&payload)?;
            reader.chunks = trailer.chunks;
            reader.meta.records = trailer.records;
            reader.finish(&trailer)?;
            return Ok(reader.meta);
        }
        reader.hash(&head, &payload);
    }
}

fn decode_trailer(payload: &[u8]) -> Result<TrailerRecord, SnapshotError> {
    TrailerRecord::decode(payload).map_err(|error| corrupt(format!("trailer: {error}")))
}

/// Verifies an entire snapshot stream.
pub fn verify(mut reader: SnapshotReader<impl Read>) -> Result<SnapshotMeta, SnapshotError> {
    while reader.next_chunk(&mut |_, _, _| {})? {}
    Ok(reader.meta)
}

/// Verifies an entire snapshot file and counts its live keys.
pub fn tally_file(path: &Path) -> Result<(SnapshotMeta, ContentTally), SnapshotError> {
    let mut reader = open_for(path, "verifying the keys")?;
    let mut tally = ContentTally::default();
    while let Some(records) = reader.next_records()? {
        for record in &records {
            tally.note(record)?;
        }
    }
    Ok((reader.meta, tally))
}
