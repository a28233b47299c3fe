//! Power failure workload for on-disk stores. Each batch is derived from a seed and its number, and some batches are made durable.
//!
//! A crash-safe store is synced, as before a log compaction. It must retain all synced batches, and later batches must be atomic. Any other
//! store is closed and reopened after a pause. It must then be empty or match a close at or after the last acknowledged close.

use std::{collections::BTreeMap, io::Write, ops::Bound, ops::ControlFlow, path::Path, sync::Arc, time::Duration};

use metcd_core::kv_store::{KvStore, Order, StoreError, Table, WriteBatch};
use metcd_storage::store::{self, StoreBackend};

use super::Random;

const KEYS: u64 = 3_000;
const COUNTER: &[u8] = b"batch";

/// Parses the backend from a name such as `store-sled`. Returns `None` for other workloads.
pub fn backend(engine: &str) -> Option<StoreBackend> {
    match engine {
        "store-sled" => Some(StoreBackend::Sled),
        "store-rocksdb" => Some(StoreBackend::RocksDb),
        _ => None,
    }
}

/// The history has its own files, and the engine has the other table.
const TABLES: [Table; 2] = [Table::Index, Table::Revision];

type Key = (Table, Vec<u8>);
/// Key → number of the batch that wrote it.
type Model = BTreeMap<Key, u64>;

fn key(number: u64) -> Key {
    let mut key = format!("key/{number:08}").into_bytes();
    // Some are long.
    key.extend(std::iter::repeat_n(b'x', if number.is_multiple_of(50) { 2_000 } else { 0 }));
    (TABLES[number as usize % 2], key)
}

fn value(seed: u64, batch: u64, key: &[u8]) -> Arc<[u8]> {
    let mut random = Random(seed ^ (batch << 24) ^ key.iter().fold(7, |sum: u64, &byte| sum.wrapping_mul(31) ^ u64::from(byte)));
    let bytes = [10, 200, 200, 4_000, 9_000, 60_000][random.below(6) as usize];
    let words = std::iter::repeat_with(|| random.draw().to_le_bytes());
    words.flatten().take(bytes).collect()
}

/// Writes a batch into the model; returns the keys it puts (`true`) or deletes.
fn step(model: &mut Model, seed: u64, number: u64) -> Vec<(Key, bool)> {
    let mut random = Random(seed ^ (number << 32));
    let changes: Vec<(Key, bool)> = (0..1 + random.below(12))
        .map(|_| (key(random.below(KEYS)), random.below(4) > 0))
        .collect();
    for (key, is_put) in &changes {
        match is_put {
            true => model.insert(key.clone(), number),
            false => model.remove(key),
        };
    }
    changes
}

fn batch(seed: u64, number: u64, changes: Vec<(Key, bool)>) -> WriteBatch {
    let mut batch = WriteBatch::default();
    for ((table, key), is_put) in changes {
        if is_put {
            let value = value(seed, number, &key);
            batch.put(table, key, value);
        } else {
            batch.delete(table, key);
        }
    }
    batch.put(Table::Meta, COUNTER, number.to_le_bytes().to_vec());
    batch
}

fn newest(store: &dyn KvStore) -> Result<u64, StoreError> {
    let counter = store.get(Table::Meta, COUNTER)?;
    Ok(counter.map_or(0, |raw| u64::from_le_bytes(raw[..].try_into().unwrap())))
}

/// Whether the store is made durable after this batch. In the long gaps, RocksDB flushes by itself.
fn is_last(seed: u64, number: u64) -> bool {
    number % 300 < 100 && Random(seed ^ number).below(10) == 0
}

/// Writes until killed, and prints the batch number after each sync or close. Without `sync`, it falsely reports batches as durable.
pub fn append(backend: StoreBackend, dir: &Path, seed: u64, sync: bool) {
    let mut store = store::open(backend, dir).unwrap();
    let closes = sync && !store.survives_crashes();
    let mut model = Model::new();
    let first = newest(store.as_ref()).unwrap();
    (1..=first).for_each(|number| drop(step(&mut model, seed, number)));
    let mut out = std::io::stdout();
    for number in first + 1.. {
        store.write(batch(seed, number, step(&mut model, seed, number))).unwrap();
        if !is_last(seed, number) {
            continue;
        }
        if closes {
            store.close().unwrap();
        } else if sync {
            store.sync().unwrap();
        }
        if writeln!(out, "\nacknowledged {number}").and_then(|()| out.flush()).is_err() {
            return;
        }
        if closes {
            // A power failure during this pause must leave the store intact.
            std::thread::sleep(Duration::from_millis(Random(!seed ^ number).below(60)));
            drop(store);
            store = store::open(backend, dir).unwrap();
            assert_eq!(newest(store.as_ref()).unwrap(), number, "closed and opened again");
        }
    }
}

/// Opens, checks and closes the store after a power failure. Returns a verdict as for a log, or `empty` for a discarded store.
pub fn verify(backend: StoreBackend, dir: &Path, seed: u64, acknowledged: u64) -> String {
    let store = match store::open(backend, dir) {
        Ok(store) => store,
        Err(error) if acknowledged == 0 => return format!("whole 0 ({error})"),
        Err(error) => return format!("refused {error}"),
    };
    let verdict = match check(store.as_ref(), seed) {
        Ok(0) if !store.survives_crashes() => "empty".to_owned(),
        Ok(newest) if newest < acknowledged => format!("silent: batch {acknowledged} was made durable, the newest is {newest}"),
        Ok(newest) if !store.survives_crashes() && !is_last(seed, newest) => format!("silent: it was never closed at batch {newest}"),
        Ok(newest) => format!("whole {newest}"),
        Err(what) => format!("silent: {what}"),
    };
    match store.close() {
        Ok(()) => verdict,
        Err(error) => format!("refused {error}"),
    }
}

/// Checks the store against the model and returns the number of its newest batch.
fn check(store: &dyn KvStore, seed: u64) -> Result<u64, String> {
    let newest = newest(store).map_err(|error| error.to_string())?;
    let mut model = Model::new();
    (1..=newest).for_each(|number| drop(step(&mut model, seed, number)));
    let mut fault = None;
    let all = (Bound::Unbounded, Bound::Unbounded);
    for table in TABLES {
        let scanned = store.scan(table, all, Order::Asc, &mut |key, found| {
            let batch = model.remove(&(table, key.to_vec()));
            if batch.is_some_and(|batch| value(seed, batch, key)[..] == *found) {
                return ControlFlow::Continue(());
            }
            fault = Some(format!("after batch {newest}: {} has a wrong value", String::from_utf8_lossy(key)));
            ControlFlow::Break(())
        });
        scanned.map_err(|error| error.to_string())?;
    }
    match (fault, model.pop_first()) {
        (Some(fault), _) => Err(fault),
        (None, Some(((_, key), batch))) => Err(format!(
            "after batch {newest}: {} of batch {batch} is missing",
            String::from_utf8_lossy(&key)
        )),
        (None, None) => Ok(newest),
    }
}
