//! Tests of the safeguards around sled.

use std::collections::BTreeMap;
use std::ops::RangeBounds;

use metcd_core::testing::random::Random;

use super::*;
use crate::store::files::create_old_store;
use crate::store::{StoreBackend, migrate};

fn write(store: &SledStore, keys: std::ops::Range<u64>, key_len: usize, value_len: usize) {
    for i in keys {
        let mut key = i.to_be_bytes().to_vec();
        key.resize(key_len, b'k');
        let mut batch = WriteBatch::default();
        batch.put(Table::Revision, key, vec![i as u8; value_len]);
        store.write(batch).unwrap();
    }
}

fn blobs(store: &SledStore) -> usize {
    fs::read_dir(store.files.current().join("blobs")).unwrap().count()
}

#[test]
fn large_values_and_long_keys_leave_no_blobs() {
    let dir = tempfile::tempdir().unwrap();
    let store = SledStore::open(dir.path(), DEFAULT_CACHE_BYTES).unwrap();
    write(&store, 0..8, 12, 1 << 20);
    write(&store, 100..400, metcd_core::kv_store::MAX_KEY_BYTES, 5000);
    write(&store, 0..8, 12, 1 << 19);
    store.sync().unwrap();
    assert_eq!(blobs(&store), 0);
}

#[test]
fn few_segments_wait_for_the_threads_of_sled() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    for (records, bytes) in [(3000, 100), (1, 20 << 20), (1, 1)] {
        write(&store, 0..records, 12, bytes);
        assert!(store.writer.lock().unflushed_bytes <= SEGMENT_BYTES + 2 * CHUNK_BYTES);
        let unwritten = store.engine.read().db.flush().unwrap();
        assert!(unwritten < 6 * SEGMENT_BYTES, "{unwritten} bytes");
    }
}

fn open(dir: &Path) -> SledStore {
    SledStore::open(dir, DEFAULT_CACHE_BYTES).unwrap()
}

fn records(store: &SledStore) -> usize {
    let mut count = 0;
    let all = (Bound::Unbounded, Bound::Unbounded);
    let count_one = &mut |_: &[u8], _: &[u8]| {
        count += 1;
        ControlFlow::Continue(())
    };
    store.scan(Table::Revision, all, Order::Asc, count_one).unwrap();
    count
}

#[test]
fn closed_store_reopens_and_consumes_the_clean_marker() {
    let dir = tempfile::tempdir().unwrap();
    let mark = dir.path().join("CLEAN");
    for round in 0..3 {
        let store = open(dir.path());
        assert!(!mark.exists(), "a crash from here on must be seen");
        assert_eq!(records(&store), round as usize * 10);
        write(&store, round * 10..(round + 1) * 10, 12, 6000);
        store.close().unwrap();
        store.close().unwrap();
        assert!(mark.exists());
        assert_eq!(records(&store), (round as usize + 1) * 10, "it can still be read");
    }
}

/// Closes a store as 0.5.0 does, with 400 keys that defeat its descending scan.
fn close_unescaped(dir: &Path, is_corrupted: bool) -> Vec<Vec<u8>> {
    create_old_store(dir, StoreBackend::Sled);
    let store = open(dir);
    let keys = Vec::from_iter((0..400_u64).map(|n| [&[(n / 40) as u8][..], &(u64::MAX - 39 + n % 40).to_be_bytes()].concat()));
    let db = &store.engine.read().db;
    for key in &keys {
        let tree_key = tagged(Table::Index, key);
        let mut sealed = seal(&tree_key, 0, &[&9_u32.to_le_bytes(), key]);
        sealed[0] ^= u8::from(is_corrupted && *key == keys[300]);
        db.insert(tree_key, sealed).unwrap();
    }
    store.close().unwrap();
    let marker = "generation 1\nbatch 0";
    fs::write(
        dir.join("CLEAN"),
        format!("{marker}\ncrc32c {:08x}\n", crc32c::crc32c(marker.as_bytes())),
    )
    .unwrap();
    keys
}

fn migrate_and_open(dir: &Path) -> SledStore {
    migrate(StoreBackend::Sled, dir, None, &mut || Ok(())).unwrap();
    open(dir)
}

#[test]
fn store_with_unescaped_keys_is_copied_once() {
    let dir = tempfile::tempdir().unwrap();
    let keys = close_unescaped(dir.path(), false);
    for _ in 0..2 {
        let store = migrate_and_open(dir.path());
        let mut unseen = keys.clone();
        let check = &mut |key: &[u8], value: &[u8]| {
            assert!(key == value && key == unseen.pop().unwrap());
            ControlFlow::Continue(())
        };
        store
            .scan(Table::Index, (Bound::Unbounded, Bound::Unbounded), Order::Desc, check)
            .unwrap();
        assert!(unseen.is_empty());
        assert!(store.files.current().ends_with("sled-2") && !dir.path().join("sled-1").exists());
        store.close().unwrap();
    }
}

#[test]
fn store_that_cannot_be_copied_keeps_its_records_and_its_format() {
    let dir = tempfile::tempdir().unwrap();
    let keys = close_unescaped(dir.path(), true);
    for expected in [&keys[0][..], b"new"] {
        let store = migrate_and_open(dir.path());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "STORE and one generation");
        assert_eq!(store.get(Table::Index, &keys[0]).unwrap().as_deref(), Some(expected));
        let mut batch = WriteBatch::default();
        batch.put(Table::Index, keys[0].clone(), *b"new");
        store.write(batch).unwrap();
        store.close().unwrap();
    }
}

#[test]
fn rule_13_unclosed_store_is_discarded_even_if_synced() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    write(&store, 0..10, 12, 100);
    store.close().unwrap();
    drop(store);
    let store = open(dir.path());
    assert_eq!(records(&store), 10);
    write(&store, 10..20, 12, 100);
    store.sync().unwrap();
    drop(store);
    let store = open(dir.path());
    assert_eq!(records(&store), 0);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "STORE and one generation");
    write(&store, 0..5, 12, 100);
    store.close().unwrap();
    drop(store);
    assert_eq!(records(&open(dir.path())), 5);
}

#[test]
fn stale_or_corrupted_store_is_discarded() {
    type Harm = fn(&Path, &Path);
    let older: Harm = |db, before| assert!(fs::copy(before, db).unwrap() > 0);
    let truncated: Harm = |db, _| File::options().write(true).open(db).unwrap().set_len(SEGMENT_BYTES as u64).unwrap();
    for harm in [older, truncated] {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        write(&store, 0..10, 12, 100);
        store.sync().unwrap();
        let (db, before) = (store.files.current().join("db"), dir.path().join("before"));
        fs::copy(&db, &before).unwrap();
        write(&store, 10..1000, 12, 5000);
        store.close().unwrap();
        drop(store);
        // Wait until sled has released its file, which happens asynchronously after the drop.
        drop(engines::sled::open(sled::Config::new().segment_size(SEGMENT_BYTES), db.parent().unwrap()).unwrap());
        harm(&db, &before);
        // sled panics on some corruption. That is acceptable, because the process exits without serving data.
        let found = std::panic::catch_unwind(|| records(&open(dir.path())));
        assert!(matches!(found, Ok(0) | Err(_)), "{found:?}");
    }
}

#[test]
fn nothing_is_written_after_the_close() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    write(&store, 0..1, 12, 100);
    store.close().unwrap();
    let mut batch = WriteBatch::default();
    batch.put(Table::Revision, *b"late", *b"1");
    assert!(store.write(batch).is_err() && store.clear().is_err());
    drop(store);
    assert_eq!(records(&open(dir.path())), 1);
}

#[test]
fn buffer_packs_and_chunks_agree_with_a_model() {
    const TABLES: [Table; 2] = [Table::Index, Table::Revision];
    let any_key = |random: &mut Random| Vec::from_iter((0..random.below(7)).map(|_| [0, 1, 0xff][random.below(3) as usize]));
    for (seed, max_buffered_bytes) in [(1, 0), (2, 3_000), (3, 40_000)] {
        let mut random = Random(seed);
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        store.max_buffered_bytes.store(max_buffered_bytes, Ordering::Relaxed);
        let mut model = BTreeMap::new();
        for round in 0..200 {
            let mut batch = WriteBatch::default();
            // The store grows and shrinks in turn.
            let deletes_of_ten = [1, 8][round / 50 % 2];
            for _ in 0..random.below(60) {
                let table = TABLES[random.below(2) as usize];
                let key = any_key(&mut random);
                if random.below(10) < deletes_of_ten {
                    model.remove(&(table, key.clone()));
                    batch.delete(table, key);
                    continue;
                }
                let long = [
                    2_000,
                    CHUNK_BYTES - 5,
                    CHUNK_BYTES,
                    CHUNK_BYTES + 1,
                    3 * CHUNK_BYTES,
                    20 * CHUNK_BYTES,
                ];
                let bytes = long.get(random.below(80) as usize).copied().unwrap_or(random.below(40) as usize);
                let value = vec![random.draw() as u8; bytes];
                model.insert((table, key.clone()), value.clone());
                batch.put(table, key, value);
            }
            store.write(batch).unwrap();
            for (table, order) in TABLES.into_iter().flat_map(|table| [(table, Order::Asc), (table, Order::Desc)]) {
                let keys = [any_key(&mut random), any_key(&mut random)];
                let expected = model.get(&(table, keys[0].clone())).map(Vec::as_slice);
                assert_eq!(
                    store.get(table, &keys[0]).unwrap().as_deref(),
                    expected,
                    "seed {seed}, round {round}"
                );
                let mut bound = |key| [Bound::Included(key), Bound::Excluded(key), Bound::Unbounded][random.below(3) as usize];
                let range = (bound(&keys[0][..]), bound(&keys[1][..]));
                let in_range = model
                    .iter()
                    .filter(|((of, key), _)| *of == table && RangeBounds::<[u8]>::contains(&range, &key[..]));
                let mut expected = Vec::from_iter(in_range.map(|((_, key), value)| (key.clone(), value.clone())));
                if order == Order::Desc {
                    expected.reverse();
                }
                let limit = [1, 20, usize::MAX][round % 3];
                expected.truncate(limit);
                let mut found = Vec::new();
                let visit = &mut |key: &[u8], value: &[u8]| {
                    found.push((key.to_vec(), value.to_vec()));
                    if found.len() < limit {
                        ControlFlow::Continue(())
                    } else {
                        ControlFlow::Break(())
                    }
                };
                store.scan(table, range, order, visit).unwrap();
                assert!(found == expected, "seed {seed}, round {round}, {range:?} {order:?}");
            }
        }
        let ops = model.into_keys().map(|(table, key)| Op::Delete { table, key }).collect();
        store.write(WriteBatch { ops }).unwrap();
        assert!(store.buffer.read().bytes() == 0 && store.engine.read().db.is_empty(), "seed {seed}");
    }
}

#[test]
fn small_records_share_entries_unless_the_store_has_the_old_format() {
    for (is_old, expected) in [(false, 100..120), (true, 1_600..1_602)] {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        store.engine.write().has_escaped_keys = !is_old;
        store.max_buffered_bytes.store(50_000, Ordering::Relaxed);
        write(&store, 0..1_600, 12, 100);
        assert!(store.buffer.read().bytes() <= 50_000);
        store.close().unwrap();
        let entries = store.engine.read().db.len();
        assert!(expected.contains(&entries), "{entries}");
    }
}

/// The current records have 13 MB.
#[test]
#[ignore = "extended: writes 2 GB"]
fn file_stays_small_under_updates_and_compactions() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    store.max_buffered_bytes.store(8 << 20, Ordering::Relaxed);
    let index_key = |key: u64, revision: u64| [key.to_be_bytes(), (!revision).to_be_bytes()].concat();
    let mut random = Random(1);
    let mut current = BTreeMap::new();
    let mut revision = 0_u64;
    let kinds = [(1_000, 15_000, 300), (5_000, 5_000, 300), (200, 250, 12_000), (4, 3, 1_000_000)];
    for (puts, keys, bytes) in kinds.repeat(60) {
        let mut updates = WriteBatch::default();
        let mut garbage = WriteBatch::default();
        for _ in 0..puts {
            revision += 1;
            let key = random.below(keys) << 16 | keys;
            updates.put(Table::Index, index_key(key, revision), vec![1; 30]);
            updates.put(Table::Revision, revision.to_be_bytes(), vec![1; bytes]);
            if let Some(former) = current.insert(key, revision) {
                garbage.delete(Table::Index, index_key(key, former));
                garbage.delete(Table::Revision, former.to_be_bytes());
            }
        }
        store.write(updates).unwrap();
        store.write(garbage).unwrap();
    }
    assert!(store.bytes() < 70 << 20, "{} MiB", store.bytes() >> 20);
}

#[test]
fn failed_copy_is_repeated_only_with_a_better_chance() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    store.max_buffered_bytes.store(0, Ordering::Relaxed);
    write(&store, 0..1, 12, 100);
    // A copy measures the free space before its start, at its first record, and after a failure.
    let is_copied = |free_mib: &[u64]| {
        let measurements = Mutex::new(free_mib.iter());
        let result = store.copy_if_it_fits(10 << 20, &|| measurements.lock().next().unwrap() << 20);
        assert!(measurements.lock().next().is_none(), "{free_mib:?}");
        result
            .inspect_err(|error| assert!(crate::store::is_disk_full(error), "{error}"))
            .is_ok()
    };
    assert!(!is_copied(&[100, 0, 0]), "another program takes the space");
    assert!(!is_copied(&[100, 0, 100]), "the copy itself fills the disk");
    assert!(!is_copied(&[100]));
    assert!(is_copied(&[200, 200]));
}

#[test]
#[ignore = "extended: needs a file system with fallocate"]
fn new_generation_of_a_serving_store_reserves_disk_space() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    store.begin_service();
    store.clear().unwrap();
    assert!(store.bytes() >= 8 << 20, "{} bytes", store.bytes());
}

#[test]
fn records_that_fit_into_the_buffer_of_a_member_cause_no_write() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    store.limit_index_cache(2 << 20);
    store.engine.read().db.flush().unwrap();
    write(&store, 0..1000, 8, 100);
    assert!((100_000..200_000).contains(&store.index_cache_bytes()));
    let mut batch = WriteBatch::default();
    (0..900_u64).for_each(|key| batch.delete(Table::Revision, key.to_be_bytes()));
    store.write(batch).unwrap();
    assert_eq!(store.engine.read().db.flush().unwrap(), 0);
    store.limit_index_cache(0);
    store.write(WriteBatch::default()).unwrap();
    assert!(store.index_cache_bytes() <= MIN_BUFFER_BYTES as u64 && records(&store) == 100);
}

#[test]
fn versions_of_a_long_key_count_with_their_size_in_the_tree() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    store.max_buffered_bytes.store(200_000, Ordering::Relaxed);
    for version in (0..1000_u32).chain(900..1000) {
        let mut batch = WriteBatch::default();
        batch.put(Table::Index, [&[b'k'; 2000][..], &version.to_be_bytes()].concat(), *b"v");
        store.write(batch).unwrap();
    }
    assert!((1..100).contains(&store.buffer.read().first(&[]..&[u8::MAX], usize::MAX).len()));
    store.close().unwrap();
    assert_eq!(store.buffer.read().bytes(), 0);
}
