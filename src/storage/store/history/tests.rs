//! The tests of the history that the conformance tests of all stores do not cover. Segments have 64 KiB here.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use metcd_core::testing::random::Random;

use super::cleaner::PATIENCE_ROUNDS;
use super::*;
use crate::store::conformance::{row_key, scan_all, value_of};
use crate::store::{StoreBackend, has_failed_read, open_unchecked};

const ROW_BYTES: u64 = 1000;

/// Runs a test with each engine on disk.
fn with_each_engine(test: impl Fn(StoreBackend, &Path)) {
    for backend in [StoreBackend::Sled, StoreBackend::RocksDb] {
        if backend == StoreBackend::Sled || cfg!(feature = "rocksdb") {
            println!("{backend:?}");
            test(backend, tempfile::tempdir().unwrap().path());
        }
    }
}

fn serving(backend: StoreBackend, dir: &Path) -> Arc<dyn MemberStore> {
    let store = open_unchecked(backend, dir).unwrap();
    store.begin_service();
    store
}

fn value(number: u64) -> Vec<u8> {
    value_of(2 * number, ROW_BYTES as usize - CHECKSUM_BYTES)
}

fn put(store: &dyn KvStore, numbers: Range<u64>) {
    for number in numbers {
        let mut batch = WriteBatch::default();
        batch.put(Table::Revision, row_key(number), value(number));
        store.write(batch).unwrap();
    }
}

fn delete(store: &dyn KvStore, numbers: impl Iterator<Item = u64>) {
    let mut batch = WriteBatch::default();
    numbers.for_each(|number| batch.delete(Table::Revision, row_key(number)));
    store.write(batch).unwrap();
}

fn assert_rows(store: &dyn KvStore, numbers: impl Iterator<Item = u64>) {
    let expected = Vec::from_iter(numbers.map(|number| (row_key(number).to_vec(), value(number))));
    assert!(scan_all(store, Table::Revision) == expected);
}

/// Returns the size of each segment with rows.
fn files(backend: StoreBackend, dir: &Path) -> BTreeMap<PathBuf, u64> {
    let entries = fs::read_dir(dir.join(format!("{}-history", backend.name()))).unwrap();
    let sizes = entries.flatten().map(|entry| (entry.path(), entry.metadata().unwrap().len()));
    sizes.filter(|(_, bytes)| *bytes > 0).collect()
}

fn used_bytes(backend: StoreBackend, dir: &Path) -> u64 {
    files(backend, dir).values().sum()
}

fn rounds(store: &dyn MemberStore, count: u64) {
    (0..count).for_each(|_| store.maintain().unwrap());
}

#[test]
fn space_returns_although_a_few_rows_stay_in_each_segment() {
    with_each_engine(|backend, dir| {
        let store = serving(backend, dir);
        put(&*store, 0..1000);
        delete(&*store, (0..1000).filter(|number| number % 20 != 0));
        rounds(&*store, PATIENCE_ROUNDS);
        assert!(
            used_bytes(backend, dir) >= 1000 * ROW_BYTES,
            "a running collection must cause no move"
        );
        rounds(&*store, 1);
        assert_eq!(used_bytes(backend, dir), 50 * ROW_BYTES);
        store.close().unwrap();
        drop(store);
        assert_rows(&*serving(backend, dir), (0..1000).step_by(20));
    });
}

#[test]
fn empty_segment_is_deleted_in_the_next_round() {
    with_each_engine(|backend, dir| {
        let store = serving(backend, dir);
        put(&*store, 0..1000);
        let bytes = store.bytes();
        delete(&*store, 0..900);
        rounds(&*store, 1);
        assert!(used_bytes(backend, dir) < 170 * ROW_BYTES && (backend == StoreBackend::RocksDb || store.bytes() < bytes));
        assert_rows(&*store, 900..1000);
    });
}

#[test]
fn segment_with_few_deletions_is_rewritten_only_for_a_full_disk() {
    with_each_engine(|backend, dir| {
        let store = serving(backend, dir);
        put(&*store, 0..990);
        let before = files(backend, dir);
        delete(&*store, (0..990).step_by(3));
        rounds(&*store, 2 * PATIENCE_ROUNDS);
        assert_eq!(files(backend, dir), before);
        let need = SpaceNeed {
            live_bytes: 660 * ROW_BYTES,
            can_log_wait: true,
        };
        store.reclaim_space(need).unwrap();
        assert_eq!(used_bytes(backend, dir), 660 * ROW_BYTES);
        assert_rows(&*store, (0..990).filter(|number| number % 3 != 0));
    });
}

#[test]
fn start_or_tool_frees_space_without_rounds() {
    with_each_engine(|backend, dir| {
        let store = open_unchecked(backend, dir).unwrap();
        put(&*store, 0..1000);
        delete(&*store, (0..1000).filter(|number| number % 20 != 0));
        assert_eq!(used_bytes(backend, dir), 50 * ROW_BYTES);
    });
}

#[test]
fn reads_and_deletions_agree_with_concurrent_moves() {
    with_each_engine(|backend, dir| {
        let store = serving(backend, dir);
        let is_done = AtomicBool::new(false);
        put(&*store, 0..100);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Relaxed) {
                    store.maintain().unwrap();
                }
            });
            scope.spawn(|| {
                while !is_done.load(Relaxed) {
                    let first = scan_all(&*store, Table::Revision)
                        .into_iter()
                        .filter(|(key, _)| key[..] < row_key(100)[..]);
                    assert!(first.filter(|(key, _)| (0..100).step_by(10).any(|n| row_key(n) == key[..])).count() == 10);
                    assert_eq!(store.get(Table::Revision, &row_key(50)).unwrap().as_deref(), Some(&value(50)[..]));
                }
            });
            let written = scope.spawn(|| {
                for start in (0..3000).step_by(100) {
                    put(&*store, start + 100..start + 200);
                    delete(&*store, (start..start + 100).filter(|number| number % 10 > 1));
                    delete(&*store, (start.saturating_sub(200)..start).filter(|number| number % 10 == 1));
                }
            });
            let written = written.join();
            is_done.store(true, Relaxed);
            written.unwrap();
        });
        rounds(&*store, 2 * PATIENCE_ROUNDS + 2);
        let expected = (0..3100).filter(|number| number % 10 == 0 || (*number >= 2900 && number % 10 == 1) || *number >= 3000);
        assert_rows(&*store, expected);
        assert!(used_bytes(backend, dir) < 2 * 410 * ROW_BYTES);
    });
}

#[test]
fn corrupted_row_fails_only_its_own_reads_also_after_a_move() {
    with_each_engine(|backend, dir| {
        let store = serving(backend, dir);
        put(&*store, 0..100);
        let (first, _) = files(backend, dir).pop_first().unwrap();
        let mut bytes = fs::read(&first).unwrap();
        bytes[ROW_BYTES as usize + 500] ^= 1;
        fs::write(&first, bytes).unwrap();
        delete(&*store, 3..100);
        for _ in 0..2 {
            assert!(store.get_rows(&[&row_key(0), &row_key(2)]).unwrap().iter().all(Option::is_some));
            let error = store.get(Table::Revision, &row_key(1)).unwrap_err();
            assert!(matches!(error, StoreError::Corrupt(_)), "{error}");
            rounds(&*store, PATIENCE_ROUNDS + 1);
            assert!(!first.exists());
        }
        store.close().unwrap();
        assert_eq!(has_failed_read(dir), backend == StoreBackend::Sled);
    });
}

#[test]
fn missing_or_truncated_segment_is_found_at_the_start() {
    let harms: [fn(&Path); 2] = [|path| fs::remove_file(path).unwrap(), |path| fs::write(path, [0; 5000]).unwrap()];
    for harm in harms {
        with_each_engine(|backend, dir| {
            let store = serving(backend, dir);
            put(&*store, 0..200);
            store.close().unwrap();
            drop(store);
            let (first, _) = files(backend, dir).pop_first().unwrap();
            harm(&first);
            let error = open_unchecked(backend, dir).err().unwrap().to_string();
            assert!(error.contains(first.to_str().unwrap()), "{error}");
            assert!(files(backend, dir).len() >= 3, "the other rows must stay");
            assert_eq!(has_failed_read(dir), backend == StoreBackend::Sled);
        });
    }
}

#[test]
fn start_deletes_the_files_of_lost_batches_and_appends_to_none() {
    with_each_engine(|backend, dir| {
        let store = serving(backend, dir);
        put(&*store, 0..10);
        store.close().unwrap();
        drop(store);
        let (first, bytes) = files(backend, dir).pop_first().unwrap();
        fs::write(first.with_file_name("00000000000000ff"), b"never committed").unwrap();
        put(&*serving(backend, dir), 10..11);
        assert_eq!(Vec::from_iter(files(backend, dir).into_values()), [bytes, ROW_BYTES]);
    });
}

#[test]
fn append_after_a_sync_begins_a_new_block_and_few_files_stay_open() {
    let dir = tempfile::tempdir().unwrap();
    let segments = Segments::open(dir.path().to_owned()).unwrap();
    let append = |bytes: usize| {
        let mut rows = [Row {
            bytes: bytes as u64,
            ..Row::default()
        }];
        segments.append(Tail::New, &vec![1; bytes], &mut rows).unwrap();
        segments
            .read(&segments.get(rows[0].segment).unwrap(), rows[0].start, &mut [0])
            .unwrap();
        rows[0].start
    };
    assert_eq!([append(10), append(10)], [0, 10]);
    segments.sync().unwrap();
    assert_eq!(append(10), 4096);
    (0..100).for_each(|_| _ = append(64 << 10));
    if cfg!(target_os = "linux") {
        let targets = fs::read_dir("/proc/self/fd")
            .unwrap()
            .flatten()
            .flat_map(|entry| fs::read_link(entry.path()));
        let count = targets.filter(|target| target.starts_with(dir.path())).count() as u64;
        assert!((1..=MAX_HISTORY_FILES).contains(&count), "{count}");
    }
}

#[test]
fn leaves_agree_with_a_model_and_stay_filled() {
    for seed in 1..=20 {
        let mut random = Random(seed);
        let (mut leaves, mut model) = (Leaves::default(), BTreeMap::new());
        for round in 0..60 {
            let mut changes = BTreeMap::new();
            for _ in 0..random.below(80) {
                let key = Key::from([random.below(300), u64::MAX][usize::from(random.below(50) == 0)]) << 32
                    | Key::from([0, 1, 2, u32::MAX][random.index(4)]);
                let row = Row {
                    key,
                    segment: random.below(3),
                    start: 100 * random.below(4),
                    bytes: [4, 100, 1 << 30][random.index(3)],
                };
                changes.insert(key, (random.below(10) >= [1, 9][round / 20 % 2]).then_some(row));
            }
            let update = leaves.plan(&Vec::from_iter(changes.clone()));
            let freed = changes.into_iter().filter_map(|(key, row)| match row {
                Some(row) => model.insert(key, row),
                None => model.remove(&key),
            });
            assert_eq!(update.freed, Vec::from_iter(freed), "seed {seed}");
            update.leaves.into_iter().for_each(|(start, leaf)| leaves.set(start, leaf));
            let rows = leaves.take(&mut (0..Key::MAX), Order::Asc, usize::MAX);
            assert!(rows.iter().eq(model.values()), "seed {seed}");
            assert!(leaves.find(model.keys().rev().copied()).eq(rows.into_iter().rev()), "seed {seed}");
            assert!(leaves.heap_bytes() <= 200 + 45 * model.len(), "seed {seed}: {} rows", model.len());
        }
    }
}

#[test]
fn rows_of_similar_size_need_two_bytes_of_a_leaf() {
    let mut random = Random(1);
    let mut end = 0;
    let changes = Vec::from_iter((1..=10_000).map(|revision: Key| {
        let row = Row {
            key: revision << 32,
            segment: 1,
            start: end,
            bytes: 100 + random.below(1000),
        };
        end = row.end();
        (row.key, Some(row))
    }));
    let leaves = Leaves::default().plan(&changes).leaves;
    let bytes: usize = leaves.iter().map(|(_, leaf)| leaf.as_ref().unwrap().len()).sum();
    // The first row of a leaf has no predecessor.
    assert!(bytes <= 2 * changes.len() + 8 * leaves.len(), "{bytes}");
}

#[test]
#[cfg(debug_assertions)]
fn arbitrary_leaf_is_decoded_without_a_panic() {
    let mut random = Random(1);
    for _ in 0..20_000 {
        let byte = |_| [random.below(16), random.below(256), 0xff][random.index(3)] as u8;
        fuzzing::leaf(&Vec::from_iter((0..24).map(byte)));
    }
}

#[test]
#[cfg(debug_assertions)]
fn corrupted_segment_or_leaf_gives_no_wrong_value() {
    let mut random = Random(1);
    for _ in 0..200 {
        let input = Vec::from_iter((0..3 + random.below(12)).map(|_| random.below(256) as u8));
        println!("{input:?}");
        fuzzing::history_files(&input);
    }
}

#[test]
fn unreadable_segment_does_not_stop_the_cleaning() {
    with_each_engine(|backend, dir| {
        let store = serving(backend, dir);
        put(&*store, 0..1000);
        let (first, _) = files(backend, dir).pop_first().unwrap();
        fs::write(&first, [0]).unwrap();
        delete(&*store, (0..1000).filter(|number| number % 20 != 0));
        rounds(&*store, PATIENCE_ROUNDS + 1);
        assert_eq!(used_bytes(backend, dir), 1 + 46 * ROW_BYTES);
    });
}

#[test]
#[cfg(feature = "rocksdb")]
fn many_new_rows_make_rocksdb_flush() {
    let dir = tempfile::tempdir().unwrap();
    let store = serving(StoreBackend::RocksDb, dir.path());
    let has_flushed = || !fs::read_to_string(dir.path().join("STORE")).unwrap().contains("fence 0\n");
    for (numbers, expected) in [(0..2000, false), (2000..2100, true)] {
        put(&*store, numbers);
        rounds(&*store, 1);
        assert_eq!(has_flushed(), expected);
    }
}

#[test]
fn full_segments_keep_no_reserved_space() {
    with_each_engine(|backend, dir| {
        let store = serving(backend, dir);
        for start in (0..1000).step_by(10) {
            put(&*store, start..start + 10);
            rounds(&*store, 1);
        }
        let allocated = crate::disk::used_bytes(&dir.join(format!("{}-history", backend.name())));
        assert!(allocated < 2 * used_bytes(backend, dir), "{allocated}");
    });
}
