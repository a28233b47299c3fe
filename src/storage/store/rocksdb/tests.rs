//! The tests of the RocksDB store that the conformance tests of all stores do not cover.

use std::ops::Bound;

use super::*;

fn write(store: &RocksDbStore, table: Table) {
    let mut batch = WriteBatch::default();
    batch.put(table, b"k".to_vec(), b"v".to_vec());
    store.write(batch).and_then(|()| store.sync()).unwrap();
}

fn put_and_delete(store: &RocksDbStore, keys: std::ops::Range<u32>) {
    let mut batch = WriteBatch::default();
    for key in keys {
        batch.put(Table::Index, key.to_be_bytes().to_vec(), b"v".to_vec());
        batch.delete(Table::Index, key.to_be_bytes().to_vec());
    }
    store.write(batch).unwrap();
}

/// Repeats a read until it passes few tombstones. Returns whether the first read did.
#[expect(clippy::disallowed_methods, reason = "a thread is polled, with a deadline")]
fn becomes_cheap(mut read: impl FnMut()) -> bool {
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
    let mut attempt = 0;
    loop {
        let before = passed_tombstones();
        read();
        let passed = passed_tombstones() - before;
        if passed <= FEW_TOMBSTONES {
            return attempt == 0;
        }
        assert!(std::time::Instant::now() < deadline, "read {attempt} passes {passed} tombstones");
        std::thread::sleep(std::time::Duration::from_millis(1));
        attempt += 1;
    }
}

/// Returns the keys of the index in the order of the scan.
fn list(store: &RocksDbStore, order: Order, limit: usize) -> Vec<u32> {
    let mut keys = Vec::new();
    let visit = &mut |key: &[u8], _: &[u8]| {
        keys.push(u32::from_be_bytes(key.try_into().unwrap()));
        if keys.len() < limit {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    };
    store
        .scan(Table::Index, (Bound::Included(&[0]), Bound::Unbounded), order, visit)
        .unwrap();
    keys
}

fn put(store: &RocksDbStore, key: u32, bytes: usize) {
    let mut batch = WriteBatch::default();
    batch.put(Table::Index, key.to_be_bytes().to_vec(), vec![7; bytes]);
    store.write(batch).unwrap();
}

/// Returns a store with a first record that ends the load of the index.
fn with_uncached_index(dir: &Path) -> RocksDbStore {
    let store = RocksDbStore::open(dir).unwrap();
    let mut batch = WriteBatch::default();
    batch.put(Table::Index, [], vec![7; range_cache::DEFAULT_MAX_BYTES]);
    store.write(batch).unwrap();
    wait_for_load(&store);
    store
}

#[expect(clippy::disallowed_methods, reason = "a thread is polled, with a deadline")]
fn wait_for_load(store: &RocksDbStore) {
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
    while store.cache.wants_index() {
        assert!(std::time::Instant::now() < deadline, "the load has not ended");
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
}

#[test]
fn index_is_loaded_after_a_start() {
    let dir = tempfile::tempdir().unwrap();
    let store = RocksDbStore::open(dir.path()).unwrap();
    put_and_delete(&store, 100..2000);
    (0..100).for_each(|key| put(&store, key, 1));
    store.close().unwrap();
    drop(store);
    let store = RocksDbStore::open(dir.path()).unwrap();
    wait_for_load(&store);
    let before = passed_tombstones();
    assert_eq!(list(&store, Order::Asc, usize::MAX), Vec::from_iter(0..100));
    assert!(passed_tombstones() == before && store.index_cache_bytes() > 1000);
}

#[test]
fn index_of_long_keys_with_two_versions_needs_little_memory() {
    const KEYS: u64 = 10_000;
    const KEY_BYTES: u64 = 4000;
    let dir = tempfile::tempdir().unwrap();
    let store = RocksDbStore::open(dir.path()).unwrap();
    for version in [1, 2] {
        let mut batch = WriteBatch::default();
        for key in 0..KEYS {
            let key = format!("{key:05}{}{version}", "x".repeat(KEY_BYTES as usize));
            batch.put(Table::Index, key.into_bytes(), b"v".to_vec());
        }
        store.write(batch).and_then(|()| store.sync()).unwrap();
    }
    store.db.read().compact_range::<&[u8], &[u8]>(None, None);
    let files = store.db.read().live_files().unwrap();
    let index_of_file = files.iter().map(|file| file.num_entries / 2 * KEY_BYTES).max().unwrap();
    let top_levels = store.property("rocksdb.block-cache-pinned-usage");
    assert!(
        index_of_file < 20 << 20 && (1..KEYS * KEY_BYTES / 3).contains(&top_levels),
        "the index of a file has {index_of_file} bytes, and {top_levels} stay in memory"
    );
}

/// Returns the tags of the first and the last key of each file.
fn tags_of_files(store: &RocksDbStore) -> Vec<[u8; 2]> {
    let files = store.db.read().live_files().unwrap().into_iter();
    let mut tags = Vec::from_iter(files.map(|file| [file.start_key, file.end_key].map(|key| key.unwrap()[0])));
    tags.sort_unstable();
    tags
}

#[test]
fn list_passes_no_tombstones_under_continuous_deletes() {
    let dir = tempfile::tempdir().unwrap();
    let store = with_uncached_index(dir.path());
    let mut live = Vec::from_iter((0..100).map(|number| number * 401));
    live.iter().for_each(|key| put(&store, *key, 1));
    let churn = |gap: u32| put_and_delete(&store, gap * 401 + 1..(gap + 1) * 401);
    (0..5).for_each(churn);
    // Limited lists copy both ends of the range first.
    for (order, limit) in [(Order::Asc, 3), (Order::Desc, 97)] {
        becomes_cheap(|| assert_eq!(list(&store, order, limit).len(), limit));
    }
    let mut was_cached = false;
    for gap in 5..50 {
        churn(gap);
        was_cached |= becomes_cheap(|| assert_eq!(list(&store, Order::Asc, usize::MAX), live));
    }
    assert!(was_cached, "each first list has passed the new tombstones");
    put(&store, 1, 1);
    live.insert(1, 1);
    live.reverse();
    becomes_cheap(|| assert_eq!(list(&store, Order::Desc, usize::MAX), live));
    assert!(passed_tombstones() > 1000, "RocksDB counts tombstones");
    store.clear().unwrap();
    assert!(list(&store, Order::Asc, usize::MAX).is_empty());
}

#[test]
fn range_that_exceeds_the_cache_is_compacted() {
    let dir = tempfile::tempdir().unwrap();
    let store = RocksDbStore::open(dir.path()).unwrap();
    put(&store, 0, range_cache::DEFAULT_MAX_BYTES);
    for (round, order) in [(0, Order::Asc), (1, Order::Desc)] {
        put_and_delete(&store, round * 2000 + 1..(round + 1) * 2000);
        // Tombstones are in the memtable or in a file.
        if round == 1 {
            store.sync().unwrap();
        }
        becomes_cheap(|| assert_eq!(list(&store, order, usize::MAX), [0]));
    }
}

/// The lookup of a key begins at the current revision, and the index has the newest revision first.
#[test]
fn range_whose_scans_begin_ever_earlier_is_compacted() {
    let dir = tempfile::tempdir().unwrap();
    let store = with_uncached_index(dir.path());
    let mut start: u32 = 1_000_000;
    put_and_delete(&store, start..start + 2000);
    becomes_cheap(|| {
        start -= 1;
        let key = start.to_be_bytes();
        let range = (Bound::Included(&key[..]), Bound::Unbounded);
        store
            .scan(Table::Index, range, Order::Asc, &mut |_, _| ControlFlow::Break(()))
            .unwrap();
    });
}

#[test]
fn tombstones_of_a_burst_disappear_without_scans_or_writes() {
    let dir = tempfile::tempdir().unwrap();
    let store = RocksDbStore::open(dir.path()).unwrap();
    put_and_delete(&store, 0..10_000);
    becomes_cheap(|| store.db.read().raw_iterator_opt(unfiltered()).seek_to_first());
}

#[test]
fn files_with_the_history_of_a_snapshot_overlap_no_other_file() {
    let dir = tempfile::tempdir().unwrap();
    let store = RocksDbStore::open(dir.path()).unwrap();
    write(&store, Table::Meta);
    write(&store, Table::Revision);
    let tags = tags_of_files(&store);
    assert_eq!(tags, [[0, 0], [0, Table::Meta as u8], [Table::Revision as u8; 2]]);
}

#[test]
fn sync_beside_a_replacement_records_no_batch_of_the_old_database() {
    let dir = tempfile::tempdir().unwrap();
    for round in 0..20 {
        let store = RocksDbStore::open(dir.path()).unwrap();
        (0..3).for_each(|_| write(&store, Table::Meta));
        let mut batch = WriteBatch::default();
        batch.put(Table::Meta, b"k".to_vec(), vec![round; 4 << 20]);
        store.write(batch).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| (0..3).for_each(|_| store.sync().unwrap()));
            store.clear().unwrap();
        });
        assert!(store.suspected_loss().is_none(), "round {round}");
    }
}

#[test]
fn later_writes_do_not_hide_a_suspected_loss() {
    let dir = tempfile::tempdir().unwrap();
    RocksDbStore::open(dir.path()).unwrap().files.set_durability_record(3).unwrap();
    let store = RocksDbStore::open_unchecked(dir.path()).unwrap();
    (0..5).for_each(|_| write(&store, Table::Meta));
    drop(store);
    let store = RocksDbStore::open_unchecked(dir.path()).unwrap();
    assert!(store.suspected_loss().is_some());
    store.dismiss_loss().unwrap();
    write(&store, Table::Meta);
    assert_eq!(store.files.marker().fence, 1);
    drop(store);
    RocksDbStore::open(dir.path()).unwrap();
}

#[test]
fn reopened_database_has_its_unflushed_records() {
    let dir = tempfile::tempdir().unwrap();
    let store = RocksDbStore::open(dir.path()).unwrap();
    put(&store, 1, 1);
    store.reopen().unwrap();
    put(&store, 2, 1);
    assert_eq!(list(&store, Order::Asc, usize::MAX), [1, 2]);
}

#[test]
fn loss_of_a_synced_batch_is_detected_in_each_table() {
    for table in [Table::Meta, Table::Revision] {
        let (dir, older) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let engine = RocksDbStore::open(dir.path()).unwrap().files.current();
        crate::wal::inspect::copy_tree(&engine, &older.path().join("copy")).unwrap();
        write(&RocksDbStore::open(dir.path()).unwrap(), table);
        assert!(RocksDbStore::open(dir.path()).unwrap().get(table, b"k").unwrap().is_some());
        std::fs::remove_dir_all(&engine).unwrap();
        std::fs::rename(older.path().join("copy"), &engine).unwrap();
        assert!(RocksDbStore::open(dir.path()).is_err(), "{table:?}");
    }
}

/// Returns a store with a history, whose last row is not synced.
fn with_unsynced_row(dir: &Path) -> (Arc<dyn MemberStore>, Arc<RwLock<DB>>, Barrier) {
    let engine = RocksDbStore::open(dir).unwrap();
    let (db, barrier) = (engine.db.clone(), engine.barrier.clone());
    let store = crate::store::open::with_history(engine).unwrap();
    let mut batch = WriteBatch::default();
    batch.put(Table::Revision, [1; 12], *b"row");
    batch.put(Table::Meta, *b"applied", *b"1");
    store.write(batch).unwrap();
    assert!(barrier.unsynced_bytes() > 0);
    (store, db, barrier)
}

#[test]
fn each_flush_of_rocksdb_itself_syncs_the_rows_first() {
    for cause in ["full memtable", "compaction", "end"] {
        let dir = tempfile::tempdir().unwrap();
        let (store, db, barrier) = with_unsynced_row(dir.path());
        while cause == "full memtable" && db.read().live_files().unwrap().is_empty() {
            let mut batch = WriteBatch::default();
            batch.put(Table::Idempotency, *b"k", vec![0; 1 << 20]);
            store.write(batch).unwrap();
        }
        if cause == "compaction" {
            db.read().compact_range::<&[u8], &[u8]>(None, None);
        }
        assert_eq!(barrier.unsynced_bytes() == 0, cause != "end", "{cause}");
        drop((store, db));
        assert_eq!(barrier.unsynced_bytes(), 0, "{cause}");
        let store = crate::store::open(crate::store::StoreBackend::RocksDb, dir.path()).unwrap();
        assert_eq!(store.get(Table::Revision, &[1; 12]).unwrap().as_deref(), Some(&b"row"[..]));
    }
}

#[test]
fn rule_5_failed_sync_of_the_rows_fails_the_flush_and_each_later_write() {
    let dir = tempfile::tempdir().unwrap();
    let (store, db, _) = with_unsynced_row(dir.path());
    let (history, away) = (dir.path().join("rocksdb-history"), dir.path().join("away"));
    std::fs::rename(&history, &away).unwrap();
    db.read().compact_range::<&[u8], &[u8]>(None, None);
    std::fs::rename(&away, &history).unwrap();
    let mut batch = WriteBatch::default();
    batch.put(Table::Meta, *b"applied", *b"2");
    for result in [store.write(batch), store.sync(), store.maintain(), store.close()] {
        let error = result.unwrap_err().to_string();
        assert!(error.contains("syncing") && error.contains("rocksdb-history"), "{error}");
    }
    drop((store, db));
    assert_eq!(RocksDbStore::open(dir.path()).unwrap().get(Table::Meta, b"applied").unwrap(), None);
}
