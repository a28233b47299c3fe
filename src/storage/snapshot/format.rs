//! Encoding of snapshot frames and records.

use bytes::Bytes;
use metcd_core::kv_store::{TABLES, Table};
use metcd_core::state::{Record, SnapshotView};
use prost::encoding::{decode_varint, encode_varint};

use super::{SnapshotError, corrupt};

/// The first bytes of every snapshot.
pub const MAGIC: &[u8; 8] = b"metcdsnp";
/// Target size of a chunk. A single large record can exceed it.
pub const CHUNK_BYTES: usize = 256 << 10;

pub(super) const HEADER: u8 = 1;
pub(super) const CHUNK: u8 = 2;
pub(super) const TRAILER: u8 = 3;
pub(super) const FRAME_HEAD: usize = 9;
/// Maximum frame size, far above the size of any record.
pub(super) const MAX_FRAME: usize = 1 << 30;

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct HeaderRecord {
    /// The feature level of the records, unless `level` is set.
    #[prost(uint32, tag = "1")]
    pub(super) version: u32,
    #[prost(uint64, tag = "2")]
    pub cluster_id: u64,
    #[prost(uint64, tag = "3")]
    pub(super) applied_index: u64,
    #[prost(uint64, tag = "4")]
    pub(super) applied_term: u64,
    #[prost(uint64, tag = "5")]
    pub revision: u64,
    #[prost(uint64, tag = "6")]
    pub compacted_revision: u64,
    #[prost(uint64, repeated, tag = "7")]
    pub(super) voters: Vec<u64>,
    #[prost(uint64, repeated, tag = "8")]
    pub(super) learners: Vec<u64>,
    #[prost(uint64, repeated, tag = "9")]
    pub(super) voters_outgoing: Vec<u64>,
    #[prost(uint64, repeated, tag = "10")]
    pub(super) learners_next: Vec<u64>,
    #[prost(bool, tag = "11")]
    pub(super) auto_leave: bool,
    /// The feature level of the records in a download from 0.4.0 to 0.8.0, otherwise 0.
    #[prost(uint32, tag = "12")]
    pub(super) level: u32,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct TrailerRecord {
    #[prost(uint64, tag = "1")]
    pub(super) chunks: u64,
    #[prost(uint64, tag = "2")]
    pub records: u64,
    #[prost(bytes = "bytes", tag = "3")]
    pub(super) blake3: Bytes,
}

/// Snapshot metadata. `records`, `bytes` and `digest` are valid only after the entire snapshot has been read.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SnapshotMeta {
    pub cluster_id: u64,
    /// Index, term and configuration.
    pub applied: metcd_core::state::LogPosition,
    /// The current revision.
    pub revision: u64,
    /// The snapshot contains no history below this revision.
    pub compacted_revision: u64,
    /// Number of records.
    pub records: u64,
    /// Total size of the stream.
    pub bytes: u64,
    /// BLAKE3 hash of all bytes before the trailer. Identifies the snapshot.
    pub digest: [u8; 32],
}

impl From<&SnapshotView> for HeaderRecord {
    fn from(view: &SnapshotView) -> HeaderRecord {
        let conf = &view.applied.conf_state;
        HeaderRecord {
            version: view.feature_level,
            cluster_id: view.cluster_id,
            applied_index: view.applied.index,
            applied_term: view.applied.term,
            revision: view.revision,
            compacted_revision: view.compacted_revision,
            voters: conf.voters.clone(),
            learners: conf.learners.clone(),
            voters_outgoing: conf.voters_outgoing.clone(),
            learners_next: conf.learners_next.clone(),
            auto_leave: conf.auto_leave,
            level: 0,
        }
    }
}

impl From<HeaderRecord> for SnapshotMeta {
    fn from(header: HeaderRecord) -> SnapshotMeta {
        let mut meta = SnapshotMeta {
            cluster_id: header.cluster_id,
            revision: header.revision,
            compacted_revision: header.compacted_revision,
            ..SnapshotMeta::default()
        };
        meta.applied.index = header.applied_index;
        meta.applied.term = header.applied_term;
        let conf = &mut meta.applied.conf_state;
        conf.set_voters(header.voters);
        conf.set_learners(header.learners);
        conf.set_voters_outgoing(header.voters_outgoing);
        conf.set_learners_next(header.learners_next);
        conf.set_auto_leave(header.auto_leave);
        meta
    }
}

pub(super) fn push_frame(out: &mut Vec<u8>, kind: u8, payload: &[u8]) -> Result<(), SnapshotError> {
    // A reader rejects a larger frame, so the snapshot could not be restored.
    if payload.len() > MAX_FRAME {
        return Err(corrupt(format!("a record of {} bytes is too large for a snapshot", payload.len())));
    }
    let length = payload.len() as u32;
    let start = out.len();
    out.push(kind);
    out.extend_from_slice(&length.to_be_bytes());
    let crc = crc32c::crc32c_append(crc32c::crc32c(&out[start..]), payload);
    out.extend_from_slice(&crc.to_be_bytes());
    out.extend_from_slice(payload);
    Ok(())
}

pub(super) fn push_record(out: &mut Vec<u8>, record: &Record) {
    out.push(record.table as u8);
    encode_varint(record.key.len() as u64, out);
    out.extend_from_slice(&record.key);
    encode_varint(record.value.len() as u64, out);
    out.extend_from_slice(&record.value);
}

/// Table, key and value.
pub(super) fn read_record<'a>(rest: &mut &'a [u8]) -> Option<(Table, &'a [u8], &'a [u8])> {
    let (tag, after) = rest.split_first()?;
    *rest = after;
    let table = TABLES.into_iter().find(|table| *table as u8 == *tag)?;
    Some((table, read_part(rest)?, read_part(rest)?))
}

pub(super) fn read_part<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(decode_varint(rest).ok()?).ok()?;
    let (part, after) = rest.split_at_checked(length)?;
    *rest = after;
    Some(part)
}
