//! Export and import of snapshots in the format of etcd. `tests/cli_client/etcd_snapshots.rs` exchanges files with a real etcd.

mod accounts;
mod files;
mod pages;

use std::sync::Arc;

use metcd_core::kv_store::{KvStore as _, MemoryStore, Table, WriteBatch};
use metcd_core::state::command::{Body, Compact, FEATURE_LEVEL, KeySpan, LeaseGrant, LeaseRevoke, RevisionJump, TxnOpBody};
use metcd_core::state::{HistoryEntry, Record, State, StateExport};
use metcd_storage::snapshot::RecordSource;
use metcd_storage::snapshot::etcd::{EtcdFile, EtcdFileError, Export, Import, Summary};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::support::*;

fn export(node: &Node) -> Vec<u8> {
    finish(Export::new(node.state.snapshot_view()).unwrap(), || {})
}

/// Collects the file, and calls `between` after each step.
fn finish(mut export: Export, mut between: impl FnMut()) -> Vec<u8> {
    let (mut file, mut totals) = (Vec::new(), Vec::new());
    while let Some(chunk) = export.next_chunk().unwrap() {
        file.extend_from_slice(&chunk.bytes);
        totals.extend((chunk.bytes.len() > 32).then_some(file.len() as u64 + chunk.remaining_bytes));
        between();
    }
    assert!(totals.iter().all(|total| total + 32 == file.len() as u64), "{totals:?}");
    file
}

fn import(file: Vec<u8>) -> Result<(Summary, Node), EtcdFileError> {
    let import = Import::read(EtcdFile::from_source(Arc::new(file))?, &std::env::temp_dir())?;
    let summary = import.summary.clone();
    let (small, mut keys) = import.into_cluster(CLUSTER, &[1, 2, 3].map(member)).unwrap();
    let mut records = records_of(&small);
    while let Some(more) = keys.next_records(1000).unwrap() {
        records.extend(more);
    }
    let (store, mut batch) = (Arc::new(MemoryStore::new()), WriteBatch::default());
    records
        .iter()
        .cloned()
        .for_each(|Record { table, key, value }| batch.put(table, key, value));
    store.write(batch).unwrap();
    let state = State::open(store.clone()).unwrap();
    assert!(records_of(&state) == records, "the records differ from a snapshot of their state");
    let (seq, time_ms) = (1, 0);
    Ok((
        summary,
        Node {
            store,
            state,
            seq,
            time_ms,
        },
    ))
}

fn history(node: &Node) -> Vec<HistoryEntry> {
    let mut export = StateExport::verifying(&node.state.snapshot_view());
    std::iter::from_fn(|| export.next_entries(1000).unwrap()).flatten().collect()
}

fn random_command(random: &mut StdRng, revision: u64) -> Body {
    let keys: [&[u8]; 8] = [b"\0", b"\0\0", b"\0\xff", b"a", b"a\0", b"a\0\x01", b"ab", b"\xff"];
    let key = keys[random.random_range(0..keys.len())];
    let lease = random.random_range(1..4);
    let size = [0, 1, 100, 4000, 9000][random.random_range(0..5)];
    let value = vec![random.random::<u8>(); size];
    let delete = |span| TxnOpBody::Delete(delete_span(span));
    let txn = |ops: Vec<TxnOpBody>| Body::Txn(txn_with(ops));
    match random.random_range(0..40) {
        0..12 => Body::Put(put(key, &value)),
        12..18 => Body::Put(put_with_lease(key, &value, lease)),
        18..22 => crate::support::delete(key),
        22..24 => delete_prefix(key),
        24..27 => txn(vec![TxnOpBody::Put(put(b"txn", &value)), delete(KeySpan::prefix(key))]),
        // One revision changes a key twice.
        27..29 => txn(vec![delete(KeySpan::single(key)), TxnOpBody::Put(put(key, &value))]),
        29..31 => txn(vec![TxnOpBody::Put(put(key, &value)), delete(KeySpan::single(key))]),
        31..35 => Body::LeaseGrant(LeaseGrant {
            ttl_ms: lease * 1000,
            id: lease,
        }),
        35 => Body::LeaseRevoke(LeaseRevoke { id: lease }),
        36 => Body::RevisionJump(RevisionJump { revision: revision + 1000 }),
        _ => Body::Compact(Compact {
            revision: revision.saturating_sub(random.random_range(0..6)),
        }),
    }
}

fn assert_same_content(one: &Node, other: &Node, seed: u64) {
    let content = |node: &Node| {
        let reader = node.reader();
        // The format of etcd has no expiries, so the records of leases differ.
        let tables = [Table::Index, Table::LeaseKey];
        let records: Vec<_> = node.records().into_iter().filter(|record| tables.contains(&record.table)).collect();
        let hash = reader.hash(None).unwrap();
        assert_eq!(reader.recompute_hash(hash.0).unwrap(), hash.1, "seed {seed}");
        (reader.compacted_revision(), hash, reader.logical_bytes(), reader.leases(), records)
    };
    assert_eq!(content(one), content(other), "seed {seed}");
    assert!(history(one) == history(other), "seed {seed}");
}

#[test]
fn imported_state_equals_the_exported_state_and_continues_like_it() {
    for seed in 0..150 {
        let (mut random, mut node) = (StdRng::seed_from_u64(seed), Node::at_level(FEATURE_LEVEL));
        for _ in 0..seed {
            node.run(random_command(&mut random, node.reader().revision()));
        }
        if seed % 2 == 0 {
            node.collect_all_garbage();
        }
        let (summary, mut copy) = import(export(&node)).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert_eq!((summary.revision, summary.hash), node.reader().hash(None).unwrap(), "seed {seed}");
        assert!(summary.has_checksum && summary.warnings.is_empty(), "{summary:?}");
        assert_same_content(&node, &copy, seed);
        for _ in 0..30 {
            let command = random_command(&mut random, node.reader().revision());
            assert_eq!(node.run(command.clone()), copy.run(command), "seed {seed}");
        }
        node.collect_all_garbage();
        copy.collect_all_garbage();
        assert_same_content(&node, &copy, seed);
    }
}

#[test]
fn export_ignores_later_writes_and_compactions_and_has_bounded_chunks() {
    let mut node = Node::at_level(FEATURE_LEVEL);
    for n in 0..400_u32 {
        node.put(&(n % 100).to_be_bytes(), &[n as u8; 5000]);
    }
    let expected = export(&node);
    let mut steps = 0_u32;
    let file = finish(Export::new(node.state.snapshot_view()).unwrap(), || {
        node.run(delete(&steps.to_be_bytes()));
        let revision = node.put(b"later", b"").revision;
        node.run(Body::Compact(Compact { revision }));
        node.collect_all_garbage();
        steps += 1;
    });
    assert!(file == expected);
    assert!(steps as usize > 2 * file.len() / (512 << 10), "{steps} steps");
}

#[test]
fn lease_ttl_is_rounded_up_and_the_lease_of_one_key_becomes_ordinary() {
    let mut node = Node::at_level(FEATURE_LEVEL);
    node.run(Body::Put(put_with_ttl(b"a", b"", 1001)));
    for id in 2..5000 {
        node.run(Body::LeaseGrant(LeaseGrant { ttl_ms: 1, id }));
    }
    let reader = import(export(&node)).unwrap().1.reader();
    let assigned = crate::model::lease_base(FEATURE_LEVEL) + 1;
    let lease = |id| reader.lease(id).map(|lease| (lease.ttl_ms, lease.owned));
    assert_eq!(
        (lease(assigned), lease(4999), reader.lease_count()),
        (Some((2000, false)), Some((1000, false)), 4999)
    );
    assert_eq!(reader.lease_keys(assigned).unwrap(), ["a"]);
}
