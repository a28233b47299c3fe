//! Snapshot completeness, verification and isolation from later writes.

use std::io::Cursor;
use std::sync::Arc;

use metcd_core::kv_store::{KvStore, MemoryStore, Table};
use metcd_core::state::auth::command::{AuthChange, AuthCommand, PutUser};
use metcd_core::state::command::{Body, Compact, FEATURE_LEVEL, LeaseGrant};
use metcd_core::state::{Record, State};
use metcd_storage::snapshot::{SnapshotError, SnapshotReader, SnapshotWriter, fill, install, verify_file, write_file};

use crate::support::{CLUSTER, Node, delete, idempotency, put_with_lease};

/// A state with something in every table.
fn populated() -> Node {
    let mut node = Node::new();
    node.run(Body::LeaseGrant(LeaseGrant { ttl_ms: 5000, id: 0 }));
    for n in 0..300u32 {
        let value = vec![n as u8; 2000];
        node.run(Body::Put(put_with_lease(&(n % 50).to_be_bytes(), &value, u64::from(n % 3 == 0))));
    }
    node.run_with(delete(&7u32.to_be_bytes()), idempotency("retry", b"f", 10));
    node.run(Body::Compact(Compact { revision: 120 }));
    node
}

fn stream(state: &State) -> Vec<u8> {
    let mut writer = SnapshotWriter::new(state.snapshot_view());
    let mut bytes = Vec::new();
    while let Some(chunk) = writer.next_chunk().unwrap() {
        bytes.extend_from_slice(&chunk);
    }
    bytes
}

fn read(bytes: &[u8]) -> Result<Vec<Record>, SnapshotError> {
    let mut reader = SnapshotReader::new(Cursor::new(bytes))?;
    let mut all = Vec::new();
    while let Some(records) = reader.next_records()? {
        all.extend(records);
    }
    Ok(all)
}

#[test]
fn installed_snapshot_equals_its_source_state() {
    let node = populated();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("snapshot");
    let written = write_file(node.state.snapshot_view(), &path).unwrap();
    assert_eq!(verify_file(&path).unwrap(), written);
    assert_eq!(
        (written.cluster_id, &written.applied, written.revision),
        (CLUSTER, &node.state.applied(), node.reader().revision())
    );

    let store = Arc::new(MemoryStore::new());
    let mut garbage = metcd_core::kv_store::WriteBatch::default();
    garbage.put(Table::Member, b"\x01whatever".to_vec(), Vec::new());
    store.write(garbage).unwrap();
    assert_eq!(install(&path, &*store).unwrap(), written);
    let copy = State::open(store).unwrap();
    let (copied, original) = (copy.reader(), node.reader());
    assert_eq!(copied.hash(None).unwrap(), original.hash(None).unwrap());
    assert_eq!(copied.recompute_hash(150).unwrap(), original.recompute_hash(150).unwrap());
    assert_eq!(crate::support::records_of(&copy), node.records());
    assert_eq!(
        (copied.leases(), copied.members(), copied.idempotency_len()),
        (original.leases(), original.members(), 1)
    );
    assert_eq!(copied.logical_bytes(), original.logical_bytes());
}

#[test]
fn every_table_is_in_a_snapshot() {
    let mut records = populated().records();
    let mut with_users = Node::at_level(2);
    let change = Some(AuthChange::PutUser(PutUser::default()));
    assert!(with_users.run(Body::Auth(AuthCommand { change })).result.is_ok());
    records.extend(with_users.records());
    for table in metcd_core::kv_store::TABLES {
        assert!(records.iter().any(|record| record.table == table), "no record of {table:?}");
    }
}

#[test]
fn view_is_unaffected_by_writes_compaction_and_gc() {
    let mut node = populated();
    let expected = node.records();
    let mut view = node.state.snapshot_view();
    let mut seen = Vec::new();
    while let Some(records) = view.next_records(4000).unwrap() {
        seen.extend(records);
        node.put(&(seen.len() as u32 % 50).to_be_bytes(), b"later");
        node.run(delete(&((seen.len() as u32 + 13) % 50).to_be_bytes()));
        node.compact_all();
        node.collect_all_garbage();
    }
    assert_eq!(seen.len(), expected.len());
    assert!(seen.iter().all(|record| expected.contains(record)));
}

#[test]
fn a_chunk_is_bounded() {
    let node = populated();
    let mut writer = SnapshotWriter::new(node.state.snapshot_view());
    let mut chunks = 0;
    while let Some(chunk) = writer.next_chunk().unwrap() {
        assert!(chunk.len() <= metcd_storage::snapshot::CHUNK_BYTES + 8192, "{} bytes", chunk.len());
        chunks += 1;
    }
    assert!(chunks >= 4, "{chunks} chunks");
}

#[test]
fn truncated_snapshot_is_rejected_at_any_length() {
    let bytes = stream(&populated().state);
    assert!(read(&bytes).is_ok());
    for end in (0..bytes.len()).step_by(997).chain(bytes.len() - 60..bytes.len()) {
        assert!(
            matches!(read(&bytes[..end]), Err(SnapshotError::Corrupt(_))),
            "truncated at {end} of {}",
            bytes.len()
        );
    }
}

#[test]
fn bit_flip_in_a_snapshot_is_detected() {
    let mut bytes = stream(&populated().state);
    for at in (0..bytes.len()).step_by(1009).chain(0..80).chain(bytes.len() - 60..bytes.len()) {
        bytes[at] ^= 0x10;
        assert!(read(&bytes).is_err(), "byte {at}");
        bytes[at] ^= 0x10;
    }
    bytes.push(0);
    assert!(matches!(read(&bytes), Err(SnapshotError::Corrupt(_))));
}

#[test]
fn corrupted_file_leaves_the_store_unchanged() {
    let node = populated();
    let before = node.records();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("snapshot");
    write_file(node.state.snapshot_view(), &path).unwrap();
    let mut bytes = std::fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&path, &bytes).unwrap();
    assert!(install(&path, &*node.store).is_err());
    assert_eq!(crate::support::records_of(&State::open(node.store.clone()).unwrap()), before);
}

#[test]
fn rule_8_filling_a_memory_store_requires_a_complete_file() {
    let node = populated();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("snapshot");
    write_file(node.state.snapshot_view(), &path).unwrap();
    let store = Arc::new(MemoryStore::new());
    fill(&path, &*store).unwrap();
    assert_eq!(crate::support::records_of(&State::open(store.clone()).unwrap()), node.records());
    // A missing last byte is detected only at the end of the file.
    let bytes = std::fs::read(&path).unwrap();
    std::fs::write(&path, &bytes[..bytes.len() - 1]).unwrap();
    assert!(matches!(fill(&path, &*store), Err(SnapshotError::Corrupt(_))));
}

#[test]
fn writing_a_snapshot_leaves_no_temporary_file() {
    let directory = tempfile::tempdir().unwrap();
    write_file(populated().state.snapshot_view(), &directory.path().join("snapshot")).unwrap();
    let names: Vec<_> = std::fs::read_dir(directory.path())
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .collect();
    assert_eq!(names, ["snapshot"]);
}

#[test]
fn download_of_a_newer_level_is_verified_but_not_loaded() {
    let node = Node::at_level(FEATURE_LEVEL + 1);
    let mut writer = SnapshotWriter::new(node.state.snapshot_view());
    let bytes: Vec<u8> = std::iter::from_fn(|| writer.next_chunk().unwrap()).flatten().collect();
    assert!(matches!(read(&bytes), Err(SnapshotError::TooNew { found, .. }) if found == FEATURE_LEVEL + 1));
    let file = tempfile::NamedTempFile::new().unwrap();
    let verify = |bytes: &[u8]| {
        std::fs::write(file.path(), bytes).unwrap();
        metcd_storage::snapshot::verify_checksums(file.path())
    };
    assert_eq!(verify(&bytes).unwrap().bytes, bytes.len() as u64);
    for at in 0..bytes.len() {
        let mut changed = bytes.clone();
        changed[at] ^= 1;
        assert!(verify(&changed).is_err() && verify(&bytes[..at]).is_err(), "byte {at}");
    }
}
