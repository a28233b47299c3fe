//! See `metcd_server::fuzzing`.

#![cfg(any(feature = "fuzzing", debug_assertions))]

use std::collections::BTreeMap;
use std::fs;
use std::ops::ControlFlow;
use std::sync::Arc;

use metcd_core::kv_store::{KeyRange, KvStore, MemoryStore, Order, StoreError, Table, Visitor, WriteBatch};

use super::leaves::{decode, encode};
use super::{EVERYTHING, History, key_bytes};
use crate::store::MemberStore;
use crate::store::files::StoreDir;
use crate::store::member::DiskEngine;

type Records = BTreeMap<Vec<u8>, Vec<u8>>;

/// Corrupts a segment or a leaf of a small history. The start or a read can then fail, but no read returns a wrong value, and no
/// corruption of a segment hides a row. The input has the kind of the corruption, its position and its bytes.
pub fn history_files(data: &[u8]) {
    let [kind, position, bytes @ ..] = data else { return };
    leaf(bytes);
    let prepared = corrupt_and_read(kind % 4, usize::from(*position), bytes);
    assert!(prepared.is_ok(), "{prepared:?}");
}

/// Decodes arbitrary bytes, and checks that plausible rows survive another encoding.
pub(super) fn leaf(bytes: &[u8]) {
    let rows = Vec::from_iter(decode(bytes));
    if rows.is_sorted_by(|a, b| a.key < b.key) && rows.iter().all(|row| row.key < 1 << 96 && (row.start | row.bytes) < 1 << 48) {
        assert_eq!(Vec::from_iter(decode(&encode(&rows))), rows);
    }
}

fn corrupt_and_read(kind: u8, position: usize, bytes: &[u8]) -> Result<(), Box<dyn std::error::Error>> {
    let (dir, memory) = (tempfile::tempdir()?, Arc::new(MemoryStore::new()));
    let open = || History::open(Box::new(Engine(memory.clone(), StoreDir::open(dir.path(), "fuzzed")?)));
    // These rows need two leaves, and each kind of key.
    let row = |number: u8| {
        (
            key_bytes(u128::from(number / 5 * 2 / 3) << 32 | u128::from(number % 10)).to_vec(),
            vec![number; usize::from(number % 7)],
        )
    };
    let written = Records::from_iter((0..200).map(row));
    let mut batch = WriteBatch::default();
    written
        .iter()
        .for_each(|(key, value)| batch.put(Table::Revision, key.clone(), value.clone()));
    let history = open()?;
    history.write(batch)?;
    let segments = history.segments.all();
    drop(history);

    // A change by XOR keeps the fuzzer from inserting the checksum that it has seen in a comparison.
    let corrupt = |content: &mut Vec<u8>| {
        let start = content.len() * position / 256;
        content[start..].iter_mut().zip(bytes).for_each(|(byte, change)| *byte ^= change);
        if kind % 2 == 1 {
            content.truncate(start);
        }
    };
    if kind < 2 {
        let mut content = fs::read(&segments[0].path)?;
        corrupt(&mut content);
        fs::write(&segments[0].path, content)?;
    } else {
        let leaves = Vec::from_iter(records(&*memory, Order::Asc)?);
        let (start, mut leaf) = leaves[position % leaves.len()].clone();
        corrupt(&mut leaf);
        leaf.extend(if kind == 3 { bytes } else { &[] });
        let mut batch = WriteBatch::default();
        batch.put(Table::Revision, start, leaf);
        memory.write(batch)?;
    }

    let Ok(history) = open() else { return Ok(()) };
    for read in [Order::Asc, Order::Desc].into_iter().flat_map(|order| records(&history, order)) {
        assert!(read.iter().all(|(key, value)| written.get(key) == Some(value)));
        assert!(kind >= 2 || read.len() == written.len());
    }
    for (key, value) in &written {
        match history.get(Table::Revision, key) {
            Ok(Some(read)) => assert_eq!(*read, **value),
            Ok(None) => assert!(kind >= 2),
            Err(_) => {}
        }
    }
    Ok(())
}

fn records(store: &dyn KvStore, order: Order) -> Result<Records, StoreError> {
    let mut records = Records::new();
    store.scan(Table::Revision, EVERYTHING, order, &mut |key, value| {
        records.insert(key.to_vec(), value.to_vec());
        ControlFlow::Continue(())
    })?;
    Ok(records)
}

/// An engine on disk would take most of the time.
struct Engine(Arc<MemoryStore>, StoreDir);

impl KvStore for Engine {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Arc<[u8]>>, StoreError> {
        self.0.get(table, key)
    }

    fn scan(&self, table: Table, range: KeyRange<'_>, order: Order, visit: Visitor<'_>) -> Result<(), StoreError> {
        self.0.scan(table, range, order, visit)
    }

    fn write(&self, batch: WriteBatch) -> Result<(), StoreError> {
        self.0.write(batch)
    }

    fn sync(&self) -> Result<(), StoreError> {
        Ok(())
    }

    fn survives_crashes(&self) -> bool {
        true
    }

    fn keeps_records(&self) -> bool {
        true
    }

    fn clear(&self) -> Result<(), StoreError> {
        self.0.clear()
    }

    fn bytes(&self) -> u64 {
        self.0.bytes()
    }

    fn backend(&self) -> &'static str {
        self.0.backend()
    }
}

impl MemberStore for Engine {}

impl DiskEngine for Engine {
    fn files(&self) -> &StoreDir {
        &self.1
    }
}
