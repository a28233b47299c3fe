//! See `metcd_server::fuzzing`.

#![cfg(any(feature = "fuzzing", debug_assertions))]

use std::sync::Arc;

use metcd_core::kv_store::MemoryStore;
use metcd_core::state::State;
use prost::Message as _;

use super::format::{CHUNK, HEADER, HeaderRecord, MAGIC, TRAILER, TrailerRecord, push_frame, read_record};
use super::{SnapshotReader, SnapshotWriter, load, verify};

/// Uses the input as a raw stream, then as the header and records of a stream with valid checksums.
pub fn snapshot_stream(data: &[u8]) {
    install(data);
    if let Some(stream) = sealed(data) {
        install(&stream);
    }
}

/// Verifies and loads a snapshot, opens the state and writes a new snapshot.
fn install(stream: &[u8]) {
    let Ok(meta) = SnapshotReader::new(stream).and_then(verify) else {
        return;
    };
    let store = Arc::new(MemoryStore::new());
    let loaded = SnapshotReader::new(stream).and_then(|reader| load(reader, store.as_ref()));
    assert!(loaded.is_ok(), "a verified snapshot must load");
    let Ok(state) = State::open(store) else { return };
    let mut writer = SnapshotWriter::new(state.snapshot_view());
    let mut again = Vec::new();
    while let Ok(Some(chunk)) = writer.next_chunk() {
        again.extend_from_slice(&chunk);
    }
    drop((meta, SnapshotReader::new(&again[..]).map(verify)));
}

/// Builds a valid stream from input of the form: header length (u16), header, records.
fn sealed(data: &[u8]) -> Option<Vec<u8>> {
    let (length, rest) = data.split_first_chunk::<2>()?;
    let (header, records) = rest.split_at_checked(usize::from(u16::from_le_bytes(*length)))?;
    let mut stream = MAGIC.to_vec();
    push_frame(&mut stream, HEADER, header).ok()?;
    push_frame(&mut stream, CHUNK, records).ok()?;
    // Count the records as the reader does.
    let mut rest = records;
    let count = std::iter::from_fn(|| read_record(&mut rest)).count();
    let trailer = TrailerRecord {
        chunks: 1,
        records: count as u64,
        blake3: blake3::hash(&stream).as_bytes().to_vec().into(),
    };
    push_frame(&mut stream, TRAILER, &trailer.encode_to_vec()).ok()?;
    // Skip undecodable headers, which the reader rejects immediately.
    HeaderRecord::decode(header).ok().map(|_| stream)
}
