//! See `metcd_server::fuzzing`.

#![cfg(any(feature = "fuzzing", debug_assertions))]

use std::path::Path;
use std::sync::Arc;

use metcd_core::kv_store::{KvStore as _, MemoryStore, WriteBatch};
use metcd_core::state::State;
use metcd_core::state::command::MemberRecord;

use super::bbolt::{Writer, seal_meta};
use super::directory::Stored;
use super::log::{self, Log};
use super::members::Members;
use super::{Directory, EtcdFile, Export, Import, Summary, schema};
use crate::snapshot::{CHUNK_BYTES, RecordSource};

/// Uses the input as a file, then as a database with a valid length and a valid checksum in its first meta page, then as a log.
pub fn etcd_file(data: &[u8]) {
    round_trip(data.to_vec());
    let mut sealed = data.to_vec();
    sealed.resize(data.len().next_multiple_of(512), 0);
    seal_meta(&mut sealed);
    round_trip(sealed);
    read_log(data);
    let _ = Members::of_snap_file(data.to_vec().into());
    // The byte 0xff separates records, which get valid checksums. The first byte of each is its kind.
    let records = data.split(|byte| *byte == 0xff).filter_map(<[u8]>::split_first);
    read_log(&log::encode(records.map(|(kind, data)| (i64::from(*kind), data))));
}

/// Checks that an accepted log produces a valid state from an empty database.
fn read_log(file: &[u8]) {
    let mut writer = Writer::new(128);
    writer.end_bucket(schema::KEYS);
    let empty = [writer.finish().meta_pages(), writer.take_pages()].concat();
    let read = || {
        let (mut log, database) = (Log::after(0), EtcdFile::from_source(Arc::new(empty))?);
        log.read_file(file, true, "input")?;
        log.finish();
        let stored = Stored::read(&database.database)?;
        let directory = Directory::new(database, stored, log, Path::new("/dev/null"))?;
        Import::replay(&directory, directory.last.index, &std::env::temp_dir())
    };
    if let Ok(import) = read() {
        assert!(load(import).is_ok(), "a replayed log must load");
    }
}

/// Checks that an accepted file produces a valid state, and that the export of this state has the same content.
fn round_trip(file: Vec<u8>) {
    let Some((first, state)) = import(file) else { return };
    let Ok(mut export) = Export::new(state.snapshot_view()) else {
        return;
    };
    let mut again = Vec::new();
    while let Ok(Some(chunk)) = export.next_chunk() {
        again.extend_from_slice(&chunk.bytes);
    }
    let content = |summary: Summary| {
        (
            summary.revision,
            summary.compacted_revision,
            summary.keys,
            summary.hash,
            summary.leases,
            summary.users,
        )
    };
    assert_eq!(import(again).map(|(second, _)| content(second)), Some(content(first)));
}

fn import(file: Vec<u8>) -> Option<(Summary, State)> {
    let import = Import::read(EtcdFile::from_source(Arc::new(file)).ok()?, &std::env::temp_dir()).ok()?;
    let summary = import.summary.clone();
    let state = load(import);
    assert!(state.is_ok(), "a verified file must load: {:?}", state.err());
    Some((summary, state.ok()?))
}

fn load(import: Import) -> Result<State, Box<dyn std::error::Error>> {
    let member = MemberRecord {
        id: 1,
        ..MemberRecord::default()
    };
    let (state, mut keys) = import.into_cluster(1, &[member])?;
    let store = Arc::new(MemoryStore::new());
    for source in [&mut state.snapshot_view() as &mut dyn RecordSource, &mut keys] {
        while let Some(records) = source.next_records(CHUNK_BYTES)? {
            let mut batch = WriteBatch::default();
            records
                .into_iter()
                .for_each(|record| batch.put(record.table, record.key, record.value));
            store.write(batch)?;
        }
    }
    Ok(State::open(store)?)
}
