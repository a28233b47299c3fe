//! Conformance tests for all store engines. Add a new engine to `engines!`.

use std::{
    collections::BTreeMap,
    ops::Bound,
    ops::ControlFlow,
    path::Path,
    sync::Arc,
    sync::atomic::{AtomicBool, Ordering},
};

use proptest::{prelude::*, test_runner::TestRunner};

#[cfg(feature = "rocksdb")]
use super::rocksdb::cache_states::CacheState;
use crate::store::StoreBackend;
use metcd_core::kv_store::{KvStore, MAX_KEY_BYTES, Op, Order, ROW_KEY_LEN, StoreError, TABLES, Table, WriteBatch};
use metcd_core::testing::random::Random;

type Records = Vec<(Vec<u8>, Vec<u8>)>;
type Model = BTreeMap<(Table, Vec<u8>), Vec<u8>>;

#[derive(Clone, Copy)]
enum Engine {
    Backend(StoreBackend),
    #[cfg(feature = "rocksdb")]
    RocksDb(CacheState),
}

impl Engine {
    fn open(self, dir: &Path) -> Result<Arc<dyn KvStore>, StoreError> {
        match self {
            Engine::Backend(backend) => super::open(backend, dir),
            #[cfg(feature = "rocksdb")]
            Engine::RocksDb(cache) => cache.open(dir),
        }
    }
}

fn open(engine: Engine, dir: &Path) -> Arc<dyn KvStore> {
    engine.open(dir).unwrap()
}

fn get(store: &dyn KvStore, table: Table, key: &[u8]) -> Option<Vec<u8>> {
    store.get(table, key).unwrap().map(|value| value.to_vec())
}

fn put(store: &dyn KvStore, table: Table, key: &[u8], value: &[u8]) {
    let mut batch = WriteBatch::default();
    batch.put(table, key, value);
    store.write(batch).unwrap();
}

fn scan(store: &dyn KvStore, table: Table, range: (Bound<&[u8]>, Bound<&[u8]>), order: Order) -> Records {
    let mut found = Vec::new();
    let visit = &mut |key: &[u8], value: &[u8]| {
        found.push((key.to_vec(), value.to_vec()));
        ControlFlow::Continue(())
    };
    store.scan(table, range, order, visit).unwrap();
    found
}

pub(super) fn scan_all(store: &dyn KvStore, table: Table) -> Records {
    scan(store, table, (Bound::Unbounded, Bound::Unbounded), Order::Asc)
}

/// Returns ascending keys with three positions per revision.
pub(super) fn row_key(number: u64) -> [u8; ROW_KEY_LEN] {
    let key = [&(number / 3).to_be_bytes()[..], &(number as u32 % 3).to_be_bytes()].concat();
    key.try_into().unwrap()
}

/// Generates an incompressible pseudorandom value.
pub(super) fn value_of(seed: u64, len: usize) -> Vec<u8> {
    let mut state = seed | 1;
    let next = || {
        state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        (state >> 56) as u8
    };
    std::iter::repeat_with(next).take(len).collect()
}

fn in_bounds(key: &[u8], (low, high): (Bound<&[u8]>, Bound<&[u8]>)) -> bool {
    let above = match low {
        Bound::Included(bound) => key >= bound,
        Bound::Excluded(bound) => key > bound,
        Bound::Unbounded => true,
    };
    let below = match high {
        Bound::Included(bound) => key <= bound,
        Bound::Excluded(bound) => key < bound,
        Bound::Unbounded => true,
    };
    above && below
}

fn model_scan(model: &Model, table: Table, range: (Bound<&[u8]>, Bound<&[u8]>), order: Order) -> Records {
    let in_range = model.iter().filter(|((t, key), _)| *t == table && in_bounds(key, range));
    let mut records: Records = in_range.map(|((_, key), value)| (key.clone(), value.clone())).collect();
    if order == Order::Desc {
        records.reverse();
    }
    records
}

fn apply_to_model(model: &mut Model, batch: &WriteBatch) {
    for op in &batch.ops {
        match op {
            Op::Put { table, key, value } => model.insert((*table, key.clone()), value.to_vec()),
            Op::Delete { table, key } => model.remove(&(*table, key.clone())),
        };
    }
}

fn put_get_and_delete_work(engine: Engine) {
    let dir = tempfile::tempdir().unwrap();
    let store = open(engine, dir.path());
    assert_eq!(get(&*store, Table::Meta, b"a"), None);
    put(&*store, Table::Meta, b"a", b"1");
    put(&*store, Table::Meta, b"a", b"2");
    assert_eq!(get(&*store, Table::Meta, b"a").as_deref(), Some(&b"2"[..]));
    let mut batch = WriteBatch::default();
    batch.delete(Table::Meta, *b"a");
    batch.delete(Table::Meta, *b"never there");
    store.write(batch).unwrap();
    assert_eq!(get(&*store, Table::Meta, b"a"), None);
}

fn scans_keep_to_their_bounds_in_both_orders(engine: Engine) {
    let dir = tempfile::tempdir().unwrap();
    let store = open(engine, dir.path());
    let keys: [&[u8]; 9] = [b"", b"\0", b"\0\0", b"a", b"a\0", b"a\0\0\x01", b"b", b"b\xff", b"\xff\xff"];
    let mut model = Model::new();
    let mut batch = WriteBatch::default();
    for (i, key) in keys.iter().enumerate() {
        for table in [Table::Meta, Table::Index, Table::Member] {
            batch.put(table, *key, vec![i as u8, table as u8]);
        }
    }
    apply_to_model(&mut model, &batch);
    store.write(batch).unwrap();
    let bounds = || {
        keys.iter()
            .flat_map(|key| [Bound::Included(*key), Bound::Excluded(*key)])
            .chain([Bound::Unbounded])
    };
    for range in bounds().flat_map(|low| bounds().map(move |high| (low, high))) {
        for order in [Order::Asc, Order::Desc] {
            let expected = model_scan(&model, Table::Index, range, order);
            assert_eq!(scan(&*store, Table::Index, range, order), expected, "{range:?} {order:?}");
        }
    }
}

fn a_scan_stops_where_the_visitor_breaks(engine: Engine) {
    let dir = tempfile::tempdir().unwrap();
    let store = open(engine, dir.path());
    let mut batch = WriteBatch::default();
    for i in 0..2000_u32 {
        batch.put(Table::Index, i.to_be_bytes(), *b"x");
    }
    store.write(batch).unwrap();
    for (order, last) in [(Order::Asc, 699), (Order::Desc, 1300_u32)] {
        let mut seen = Vec::new();
        let visit = &mut |key: &[u8], _: &[u8]| {
            seen.push(key.to_vec());
            if seen.len() == 700 {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        };
        store
            .scan(Table::Index, (Bound::Unbounded, Bound::Unbounded), order, visit)
            .unwrap();
        assert_eq!((seen.len(), seen.last().unwrap().as_slice()), (700, &last.to_be_bytes()[..]));
    }
}

fn the_last_operation_of_a_batch_on_a_key_wins(engine: Engine) {
    let dir = tempfile::tempdir().unwrap();
    let store = open(engine, dir.path());
    let mut batch = WriteBatch::default();
    batch.put(Table::Index, *b"put last", value_of(1, 20_000));
    batch.delete(Table::Index, *b"put last");
    batch.put(Table::Index, *b"put last", *b"short");
    batch.put(Table::Index, *b"deleted last", value_of(2, 20_000));
    batch.delete(Table::Index, *b"deleted last");
    store.write(batch).unwrap();
    assert_eq!(scan_all(&*store, Table::Index), [(b"put last".to_vec(), b"short".to_vec())]);
}

fn keys_and_values_of_every_size_round_trip(engine: Engine) {
    let dir = tempfile::tempdir().unwrap();
    let store = open(engine, dir.path());
    let mut model = Model::new();
    for (i, len) in [0, 1, 1023, 1024, 1025, 4079, 4080, 4081, 4095, 4096, 4097, 65_536, 1 << 20]
        .into_iter()
        .enumerate()
    {
        for key_len in [1, 100, 4108, MAX_KEY_BYTES] {
            let mut batch = WriteBatch::default();
            let mut key = vec![b'k'; key_len - 1];
            key.push(i as u8);
            batch.put(Table::Idempotency, key, value_of(i as u64, len));
            apply_to_model(&mut model, &batch);
            store.write(batch).unwrap();
        }
    }
    for ((table, key), value) in &model {
        assert!(
            get(&*store, *table, key).as_ref() == Some(value),
            "key of {} bytes, value of {}",
            key.len(),
            value.len()
        );
    }
    let expected = model_scan(&model, Table::Idempotency, (Bound::Unbounded, Bound::Unbounded), Order::Desc);
    assert!(scan(&*store, Table::Idempotency, (Bound::Unbounded, Bound::Unbounded), Order::Desc) == expected);
    // Long values replaced by short ones and short by long leave nothing behind.
    let (last, first) = (model.len() - 1, 0);
    for (i, ((table, key), value)) in model.iter_mut().enumerate() {
        *value = value_of(9, if i == first { 300_000 } else { last - i });
        put(&*store, *table, key, value);
    }
    let expected = model_scan(&model, Table::Idempotency, (Bound::Unbounded, Bound::Unbounded), Order::Asc);
    assert!(scan_all(&*store, Table::Idempotency) == expected);
}

fn oversized_key_rejects_the_entire_batch(engine: Engine) {
    let dir = tempfile::tempdir().unwrap();
    let store = open(engine, dir.path());
    let mut batch = WriteBatch::default();
    batch.put(Table::Meta, *b"a", *b"1");
    batch.put(Table::Meta, vec![0; MAX_KEY_BYTES + 1], *b"1");
    assert!(matches!(store.write(batch), Err(StoreError::Engine(_))));
    assert_eq!(get(&*store, Table::Meta, b"a"), None);
}

fn tables_are_independent_and_clear_empties_all(engine: Engine) {
    let dir = tempfile::tempdir().unwrap();
    let store = open(engine, dir.path());
    let mut batch = WriteBatch::default();
    for table in TABLES {
        batch.put(table, row_key(1), [table as u8]);
        batch.put(table, [0xff; ROW_KEY_LEN], value_of(table as u64, 10_000));
    }
    store.write(batch).unwrap();
    for table in TABLES {
        assert_eq!(get(&*store, table, &row_key(1)), Some(vec![table as u8]));
        assert_eq!(scan_all(&*store, table).len(), 2);
    }
    store.sync().unwrap();
    store.clear().unwrap();
    assert!(TABLES.iter().all(|table| scan_all(&*store, *table).is_empty()));
    put(&*store, Table::Lease, b"after", b"1");
    store.close().unwrap();
    drop(store);
    let reopened = open(engine, dir.path());
    let expected = usize::from(reopened.keeps_records());
    assert_eq!(
        TABLES.iter().map(|table| scan_all(&*reopened, *table).len()).sum::<usize>(),
        expected
    );
}

fn data_survives_close_and_reopen(engine: Engine) {
    let dir = tempfile::tempdir().unwrap();
    let mut model = Model::new();
    for round in 0..3_u64 {
        let store = open(engine, dir.path());
        if !store.keeps_records() {
            return;
        }
        for i in 0..200 {
            let mut batch = WriteBatch::default();
            batch.put(Table::Revision, row_key(round * 1000 + i), value_of(i, (i * i / 4) as usize));
            batch.put(Table::Meta, *b"applied", i.to_be_bytes());
            batch.delete(Table::Revision, row_key(round * 500 + i));
            apply_to_model(&mut model, &batch);
            store.write(batch).unwrap();
        }
        store.close().unwrap();
        drop(store);
        let store = open(engine, dir.path());
        for table in [Table::Meta, Table::Revision] {
            let expected = model_scan(&model, table, (Bound::Unbounded, Bound::Unbounded), Order::Asc);
            assert!(scan_all(&*store, table) == expected, "round {round}, {table:?}");
        }
        assert!(store.bytes() > 0);
        store.close().unwrap();
    }
}

/// An engine that is not crash-safe must reopen empty.
fn synced_data_survives_without_close_on_crash_safe_engines(engine: Engine) {
    let dir = tempfile::tempdir().unwrap();
    let store = open(engine, dir.path());
    (0..100_u64).for_each(|i| put(&*store, Table::Index, &i.to_be_bytes(), &value_of(i, 300)));
    store.sync().unwrap();
    let expected = if store.survives_crashes() { 100 } else { 0 };
    drop(store);
    assert_eq!(scan_all(&*open(engine, dir.path()), Table::Index).len(), expected);
}

fn concurrent_reader_sees_only_complete_values(engine: Engine) {
    let dir = tempfile::tempdir().unwrap();
    let store = open(engine, dir.path());
    let done = AtomicBool::new(false);
    let keys = 40_u64;
    let write_all = |round: u64| {
        for key in 0..keys {
            let len = ((round * 7 + key) % 5 * 3000) as usize;
            put(&*store, Table::Index, &key.to_be_bytes(), &vec![round as u8; len + 1]);
        }
    };
    write_all(0);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            (1..100).for_each(write_all);
            done.store(true, Ordering::Release);
        });
        let is_whole = |value: &[u8]| value.iter().all(|byte| *byte == value[0]) && value.len() % 3000 == 1;
        let mut least = vec![0; keys as usize];
        while !done.load(Ordering::Acquire) {
            for key in 0..keys {
                let value = get(&*store, Table::Index, &key.to_be_bytes()).unwrap();
                assert!(is_whole(&value) && value[0] >= least[key as usize]);
                least[key as usize] = value[0];
            }
            let all = scan_all(&*store, Table::Index);
            assert!(all.len() == keys as usize && all.iter().all(|(_, value)| is_whole(value)));
        }
    });
}

fn concurrent_scan_is_ordered_and_sees_unchanged_keys(engine: Engine) {
    let dir = tempfile::tempdir().unwrap();
    let store = open(engine, dir.path());
    let stays = |i: u32| i.is_multiple_of(10);
    let mut batch = WriteBatch::default();
    (0..5000_u32)
        .filter(|i| stays(*i))
        .for_each(|i| batch.put(Table::Index, i.to_be_bytes(), vec![1; 100]));
    store.write(batch).unwrap();
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for round in 0..6 {
                for from in (0..5000_u32).step_by(50) {
                    let mut batch = WriteBatch::default();
                    for i in (from..from + 50).filter(|i| !stays(*i)) {
                        if round % 2 == 0 {
                            batch.put(Table::Index, i.to_be_bytes(), vec![2; 100])
                        } else {
                            batch.delete(Table::Index, i.to_be_bytes())
                        }
                    }
                    store.write(batch).unwrap();
                }
            }
            done.store(true, Ordering::Release);
        });
        while !done.load(Ordering::Acquire) {
            for order in [Order::Asc, Order::Desc] {
                let found = scan(&*store, Table::Index, (Bound::Unbounded, Bound::Unbounded), order);
                assert!(found.is_sorted_by(|a, b| if order == Order::Asc { a.0 < b.0 } else { a.0 > b.0 }));
                assert_eq!(found.iter().filter(|(_, value)| value[0] == 1).count(), 500);
            }
        }
    });
    assert_eq!(scan_all(&*store, Table::Index).len(), 500);
}

fn a_flipped_bit_is_an_error_and_never_other_data(engine: Engine) {
    for table in [Table::Revision, Table::Index] {
        flip_a_bit(engine, table);
    }
}

fn flip_a_bit(engine: Engine, table: Table) {
    let dir = tempfile::tempdir().unwrap();
    let store = open(engine, dir.path());
    if !store.keeps_records() {
        return;
    }
    let records = 200_u64;
    let value = |i: u64| value_of(2 * i, 500);
    for i in 0..records {
        put(&*store, table, &row_key(i), &value(i));
    }
    store.close().unwrap();
    drop(store);
    let needle = &value(100)[100..164];
    let (path, offset) = find_in_files(dir.path(), needle).expect("the value is in a file, uncompressed");
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[offset] ^= 0x10;
    std::fs::write(&path, &bytes).unwrap();
    let Ok(store) = engine.open(dir.path()) else { return };
    let is_empty = || matches!(store.get(table, &row_key(0)), Ok(None)) && scan_all(&*store, table).is_empty();
    if !store.survives_crashes() && is_empty() {
        // The store detected the corruption on open and was discarded.
        return;
    }
    let mut errors = 0;
    for i in 0..records {
        match store.get(table, &row_key(i)) {
            Ok(Some(found)) => assert_eq!(*found, *value(i), "record {i} differs from the written value"),
            Ok(None) => panic!("record {i} was lost silently"),
            Err(_) => errors += 1,
        }
    }
    assert!(errors > 0, "the corruption was not detected");
    let scanned = store.scan(table, (Bound::Unbounded, Bound::Unbounded), Order::Asc, &mut |_, _| {
        ControlFlow::Continue(())
    });
    assert!(scanned.is_err(), "a scan has passed the corruption");
    let rows = store.get_rows(&[&row_key(99), &row_key(100)]);
    assert_eq!(rows.is_err(), table == Table::Revision);
}

/// Returns the last file that contains `needle`, and the offset.
fn find_in_files(dir: &Path, needle: &[u8]) -> Option<(std::path::PathBuf, usize)> {
    let mut entries: Vec<_> = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    entries.sort();
    entries.into_iter().rev().find_map(|path| {
        if path.is_dir() {
            return find_in_files(&path, needle);
        }
        let bytes = std::fs::read(&path).unwrap();
        let offset = bytes.windows(needle.len()).rposition(|window| window == needle)?;
        Some((path, offset))
    })
}

/// An operation applied to both the engine and the model.
#[derive(Debug, Clone)]
enum Action {
    Write(Vec<(Table, u16, Option<usize>)>),
    Scan(Table, Bound<u16>, Bound<u16>, Order),
    Sync,
    Reopen,
    Clear,
}

fn any_action() -> impl Strategy<Value = Action> {
    let table = || prop::sample::select(vec![Table::Index, Table::Revision, Table::Session]);
    let value_len = prop_oneof![8 => 0..400_usize, 1 => 900..1200_usize, 1 => 4000..13_000_usize];
    let ops = prop::collection::vec((table(), 0..600_u16, prop::option::weighted(0.6, value_len)), 1..120);
    let bound = || {
        prop_oneof![
            Just(Bound::Unbounded),
            (0..600_u16).prop_map(Bound::Included),
            (0..600_u16).prop_map(Bound::Excluded)
        ]
    };
    let order = prop::sample::select(vec![Order::Asc, Order::Desc]);
    prop_oneof![
        12 => ops.prop_map(Action::Write),
        8 => (table(), bound(), bound(), order).prop_map(|(table, low, high, order)| Action::Scan(table, low, high, order)),
        1 => Just(Action::Sync),
        1 => Just(Action::Reopen),
        1 => Just(Action::Clear),
    ]
}

/// Keys of different lengths, some of them prefixes of others.
fn key_of(table: Table, n: u16) -> Vec<u8> {
    if table == Table::Revision {
        return row_key(n.into()).into();
    }
    let mut key = vec![b'/'; usize::from(n % 7) * 5];
    key.extend_from_slice(&(n / 7).to_be_bytes());
    key
}

/// A bound can be shorter or longer than the key of a row.
fn bound_of(table: Table, n: u16) -> Vec<u8> {
    let mut key = key_of(table, n);
    if table == Table::Revision {
        key.resize([ROW_KEY_LEN, 8, ROW_KEY_LEN + 1, ROW_KEY_LEN, 0][usize::from(n % 5)], 0);
    }
    key
}

fn key_bound(bound: &Bound<Vec<u8>>) -> Bound<&[u8]> {
    bound.as_ref().map(Vec::as_slice)
}

fn run_against_model(engine: Engine, actions: Vec<Action>) {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(engine, dir.path());
    let mut model = Model::new();
    for (step, action) in actions.into_iter().enumerate() {
        match action {
            Action::Write(ops) => {
                let mut batch = WriteBatch::default();
                for (i, (table, key, len)) in ops.into_iter().enumerate() {
                    match len {
                        Some(len) => batch.put(table, key_of(table, key), value_of((step * 1000 + i) as u64, len)),
                        None => batch.delete(table, key_of(table, key)),
                    }
                }
                apply_to_model(&mut model, &batch);
                store.write(batch).unwrap();
            }
            Action::Scan(table, low, high, order) => {
                let (low, high) = (low.map(|n| bound_of(table, n)), high.map(|n| bound_of(table, n)));
                let range = (key_bound(&low), key_bound(&high));
                assert!(
                    scan(&*store, table, range, order) == model_scan(&model, table, range, order),
                    "step {step}: {range:?} {order:?}"
                );
            }
            Action::Sync => store.sync().unwrap(),
            Action::Reopen if store.keeps_records() => {
                store.close().unwrap();
                drop(store);
                store = open(engine, dir.path());
            }
            Action::Reopen => {}
            Action::Clear => {
                store.clear().unwrap();
                model.clear();
            }
        }
    }
    for table in TABLES {
        let expected = model_scan(&model, table, (Bound::Unbounded, Bound::Unbounded), Order::Asc);
        assert!(scan_all(&*store, table) == expected, "{table:?} at the end");
        for (key, value) in expected {
            assert!(get(&*store, table, &key) == Some(value));
        }
    }
    let mut keys = Vec::from_iter((0..600).map(|n| key_of(Table::Revision, n)));
    keys.sort();
    let rows = store.get_rows(&Vec::from_iter(keys.iter().map(Vec::as_slice))).unwrap();
    let expected = keys.into_iter().map(|key| model.get(&(Table::Revision, key)).map(Vec::as_slice));
    assert!(rows.iter().map(Option::as_deref).eq(expected));
}

/// Many keys share each prefix, so the boundaries between the pages of an engine contain the runs.
fn keys_with_runs_of_extreme_bytes_keep_their_order(engine: Engine) {
    let dir = tempfile::tempdir().unwrap();
    let store = open(engine, dir.path());
    let mut random = Random(1);
    let mut random_key = || {
        let mut key = vec![random.below(30) as u8];
        for _ in 0..random.below(4) {
            let byte = [0, 0xfe, 0xff, 0xff][random.index(4)];
            key.extend(std::iter::repeat_n(byte, random.index(10)));
        }
        key
    };
    let mut model = Model::new();
    for round in 0..50 {
        let mut batch = WriteBatch::default();
        for number in 0..100 {
            let key = random_key();
            if number % 10 == 9 {
                batch.delete(Table::Index, key.clone());
                model.remove(&(Table::Index, key));
            } else {
                let value = value_of(round, if number == 0 { 9000 } else { 8 });
                batch.put(Table::Index, key.clone(), value.clone());
                model.insert((Table::Index, key), value);
            }
        }
        store.write(batch).unwrap();
    }
    let check = |range: (Bound<&[u8]>, Bound<&[u8]>)| {
        for order in [Order::Asc, Order::Desc] {
            let expected = model_scan(&model, Table::Index, range, order);
            assert!(scan(&*store, Table::Index, range, order) == expected, "{order:?} in {range:?}");
        }
    };
    check((Bound::Unbounded, Bound::Unbounded));
    for _ in 0..20 {
        let [low, high] = [random_key(), random_key()];
        check((Bound::Included(&low), Bound::Excluded(&high)));
        check((Bound::Excluded(&low), Bound::Included(&high)));
    }
    for ((table, key), value) in &model {
        assert_eq!(get(&*store, *table, key).as_ref(), Some(value), "{key:?}");
    }
}

/// Runs tests of third-party engines in a child process that can be killed if it hangs.
fn bounded(engine: Engine, test: &str, body: impl FnOnce()) {
    if matches!(engine, Engine::Backend(StoreBackend::Memory)) {
        return body();
    }
    crate::child::run(test.trim_start_matches("metcd_storage::"), body);
}

macro_rules! engines {
    ($($(#[$feature:meta])? $engine:ident: $backend:expr, $cases:expr $(, #[$tier:meta])?;)*) => {$(
        $(#[$feature])?
        mod $engine {
            use super::*;

            engines!(@tests $backend;
                put_get_and_delete_work,
                scans_keep_to_their_bounds_in_both_orders,
                keys_with_runs_of_extreme_bytes_keep_their_order,
                a_scan_stops_where_the_visitor_breaks,
                the_last_operation_of_a_batch_on_a_key_wins,
                keys_and_values_of_every_size_round_trip,
                oversized_key_rejects_the_entire_batch,
                tables_are_independent_and_clear_empties_all,
                data_survives_close_and_reopen,
                synced_data_survives_without_close_on_crash_safe_engines,
                concurrent_reader_sees_only_complete_values,
                concurrent_scan_is_ordered_and_sees_unchanged_keys,
                a_flipped_bit_is_an_error_and_never_other_data,
            );

            #[test]
            $(#[$tier])?
            fn random_operations_agree_with_a_model() {
                bounded($backend, concat!(module_path!(), "::random_operations_agree_with_a_model"), || {
                    let config = ProptestConfig { cases: $cases, failure_persistence: None, ..ProptestConfig::default() };
                    let actions = prop::collection::vec(any_action(), 1..60);
                    let run = TestRunner::new(config).run(&actions, |actions| {
                        run_against_model($backend, actions);
                        Ok(())
                    });
                    run.unwrap_or_else(|error| panic!("{error}"));
                });
            }
        }
    )*};
    (@tests $backend:expr; $($name:ident,)*) => {$(
        #[test]
        fn $name() {
            bounded($backend, concat!(module_path!(), "::", stringify!($name)), || super::$name($backend));
        }
    )*};
}

engines! {
    memory: Engine::Backend(StoreBackend::Memory), 200, #[ignore = "extended: tries many sequences"];
    sled: Engine::Backend(StoreBackend::Sled), 12;
    #[cfg(feature = "rocksdb")]
    rocksdb: Engine::RocksDb(CacheState::Complete), 12;
    #[cfg(feature = "rocksdb")]
    rocksdb_with_empty_cache: Engine::RocksDb(CacheState::Empty), 6;
    #[cfg(feature = "rocksdb")]
    rocksdb_with_loading_cache: Engine::RocksDb(CacheState::Loading), 6;
    #[cfg(feature = "rocksdb")]
    rocksdb_with_full_cache: Engine::RocksDb(CacheState::AboveLimit), 6;
}
