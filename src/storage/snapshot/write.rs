//! Writes snapshots to a stream or file.

use std::fs::File;
use std::io::{BufReader, Write as _};
use std::path::Path;

use bytes::Bytes;
use metcd_core::state::{Record, SnapshotView, level};
use prost::Message as _;

use super::format::{
    CHUNK, CHUNK_BYTES, FRAME_HEAD, HEADER, HeaderRecord, MAGIC, SnapshotMeta, TRAILER, TrailerRecord, push_frame, push_record,
};
use super::{SnapshotError, SnapshotReader, io_error, open_reader};
use crate::disk::{GradualWriter, Headroom, NewFile, ensure_space, parent_of};

/// Source of snapshot records.
pub trait RecordSource: Send {
    /// Returns about `max_bytes` of records, or `None` at the end.
    fn next_records(&mut self, max_bytes: usize) -> Result<Option<Vec<Record>>, SnapshotError>;

    /// Returns the approximate size of all records, or 0 if it is unknown.
    fn expected_bytes(&self) -> u64 {
        0
    }
}

impl RecordSource for SnapshotView {
    fn next_records(&mut self, max_bytes: usize) -> Result<Option<Vec<Record>>, SnapshotError> {
        Ok(SnapshotView::next_records(self, max_bytes)?)
    }
}

/// Produces a snapshot stream in chunks. It reads the store, so use it on a blocking thread.
pub struct SnapshotWriter {
    header: HeaderRecord,
    source: Box<dyn RecordSource>,
    estimated_bytes: u64,
    hasher: blake3::Hasher,
    step: Step,
    chunks: u64,
    records: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Header,
    Chunks,
    End,
}

impl SnapshotWriter {
    /// Creates a writer for `view`.
    pub fn new(view: SnapshotView) -> SnapshotWriter {
        SnapshotWriter {
            estimated_bytes: view.estimated_bytes().unwrap_or(0),
            ..SnapshotWriter::of(HeaderRecord::from(&view), Box::new(view))
        }
    }

    /// Returns the estimated size of the stream, or 0 if it is unknown.
    pub fn estimated_bytes(&self) -> u64 {
        self.estimated_bytes
    }

    fn of(header: HeaderRecord, source: Box<dyn RecordSource>) -> SnapshotWriter {
        SnapshotWriter {
            header,
            source,
            estimated_bytes: 0,
            hasher: blake3::Hasher::new(),
            step: Step::Header,
            chunks: 0,
            records: 0,
        }
    }

    /// Returns the next chunk, or `None` at the end.
    pub fn next_chunk(&mut self) -> Result<Option<Bytes>, SnapshotError> {
        match self.step {
            Step::End => Ok(None),
            Step::Header => {
                self.step = Step::Chunks;
                let mut chunk = MAGIC.to_vec();
                push_frame(&mut chunk, HEADER, &self.header.encode_to_vec())?;
                self.hasher.update(&chunk);
                Ok(Some(chunk.into()))
            }
            Step::Chunks => match self.source.next_records(CHUNK_BYTES)? {
                Some(records) => {
                    let mut payload = Vec::with_capacity(CHUNK_BYTES + 4096);
                    records.iter().for_each(|record| push_record(&mut payload, record));
                    self.chunks += 1;
                    self.records += records.len() as u64;
                    let mut chunk = Vec::with_capacity(payload.len() + FRAME_HEAD);
                    push_frame(&mut chunk, CHUNK, &payload)?;
                    self.hasher.update(&chunk);
                    Ok(Some(chunk.into()))
                }
                None => {
                    self.step = Step::End;
                    let blake3 = Bytes::copy_from_slice(self.hasher.finalize().as_bytes());
                    let trailer = TrailerRecord {
                        chunks: self.chunks,
                        records: self.records,
                        blake3,
                    };
                    let mut chunk = Vec::new();
                    push_frame(&mut chunk, TRAILER, &trailer.encode_to_vec())?;
                    Ok(Some(chunk.into()))
                }
            },
        }
    }
}

/// Writes a snapshot file atomically and durably.
pub fn write_file(view: SnapshotView, path: &Path) -> Result<SnapshotMeta, SnapshotError> {
    write_file_paced(view, path, &mut |_| {})
}

/// Writes a snapshot like [`write_file`], and calls `pace` with the size of the file after each chunk.
pub fn write_file_paced(view: SnapshotView, path: &Path, pace: &mut dyn FnMut(u64)) -> Result<SnapshotMeta, SnapshotError> {
    write_file_checked(view, path, &mut |bytes| {
        pace(bytes);
        Ok(())
    })
}

/// Like [`write_file_paced`], and ends at the first error of `check`.
pub fn write_file_checked(
    view: SnapshotView,
    path: &Path,
    check: &mut dyn FnMut(u64) -> std::io::Result<()>,
) -> Result<SnapshotMeta, SnapshotError> {
    write_to(SnapshotWriter::new(view), path, check)
}

/// Like [`write_file`], but appends the records of `more`. The header comes from `view`. Fails at once if the disk is too small for them.
pub fn write_file_with(view: SnapshotView, more: impl RecordSource + 'static, path: &Path) -> Result<SnapshotMeta, SnapshotError> {
    ensure_space(parent_of(path), more.expected_bytes()).map_err(io_error("writing", path))?;
    let header = HeaderRecord::from(&view);
    write_to(SnapshotWriter::of(header, Box::new(Chained { view, more })), path, &mut |_| Ok(()))
}

/// Replaces a snapshot file atomically with a copy that has another cluster ID. The file must be from a restore, without history.
/// `raise` maps its revision to that of the copy. A file that already has this cluster ID is not changed.
/// All initial members support `level`.
pub fn set_identity(path: &Path, cluster_id: u64, level: u32, raise: impl Fn(u64) -> u64) -> Result<(), SnapshotError> {
    let reader = open_reader(path)?;
    if reader.meta().cluster_id == cluster_id {
        return Ok(());
    }
    let mut header = reader.header.clone();
    let jump_to = Some(raise(header.revision)).filter(|revision| *revision != header.revision);
    header.cluster_id = cluster_id;
    if let Some(revision) = jump_to {
        (header.revision, header.compacted_revision) = (revision, revision);
    }
    write_to(
        SnapshotWriter::of(
            header,
            Box::new(Renamed {
                reader,
                cluster_id,
                jump_to,
                separates: level >= level::CLUSTER_SPECIFIC_IDS,
            }),
        ),
        path,
        &mut |_| Ok(()),
    )
    .map(drop)
}

struct Renamed {
    reader: SnapshotReader<BufReader<File>>,
    cluster_id: u64,
    jump_to: Option<u64>,
    separates: bool,
}

impl RecordSource for Renamed {
    fn next_records(&mut self, _: usize) -> Result<Option<Vec<Record>>, SnapshotError> {
        let mut records = self.reader.next_records()?;
        for record in records.iter_mut().flatten() {
            record.set_identity(self.cluster_id, self.jump_to)?;
            if self.separates {
                record.separate()?;
            }
        }
        Ok(records)
    }
}

struct Chained<S> {
    view: SnapshotView,
    more: S,
}

impl<S: RecordSource> RecordSource for Chained<S> {
    fn next_records(&mut self, max_bytes: usize) -> Result<Option<Vec<Record>>, SnapshotError> {
        match self.view.next_records(max_bytes)? {
            Some(records) => Ok(Some(records)),
            None => self.more.next_records(max_bytes),
        }
    }
}

fn write_to(
    mut writer: SnapshotWriter,
    path: &Path,
    check: &mut dyn FnMut(u64) -> std::io::Result<()>,
) -> Result<SnapshotMeta, SnapshotError> {
    let mut meta = SnapshotMeta::from(writer.header.clone());
    let file = NewFile::create(path).map_err(io_error("creating", path))?;
    let mut output = GradualWriter::new(file.file());
    let mut headroom = Headroom::new(parent_of(path));
    while let Some(chunk) = writer.next_chunk()? {
        headroom.check(chunk.len()).map_err(io_error("writing", path))?;
        output.write_all(&chunk).map_err(io_error("writing", path))?;
        meta.bytes += chunk.len() as u64;
        check(meta.bytes).map_err(io_error("writing", path))?;
    }
    file.finish().map_err(io_error("syncing", path))?;
    meta.records = writer.records;
    meta.digest = *writer.hasher.finalize().as_bytes();
    Ok(meta)
}
