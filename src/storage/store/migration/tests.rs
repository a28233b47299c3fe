//! `tests/released` has the stores of the real releases.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::*;
use crate::store::conformance::{row_key, scan_all, value_of};

type Content = Vec<Vec<(Vec<u8>, Vec<u8>)>>;

/// Returns the records of a store, and whether it has the old format.
fn read(backend: StoreBackend, dir: &Path) -> (Content, bool) {
    let store = open(backend, dir).unwrap();
    let content = TABLES.map(|table| scan_all(&*store, table)).into();
    store.close().unwrap();
    let is_old = files::read(dir, backend.name()).unwrap().unwrap().needs_migration;
    assert_eq!(dir.join(format!("{}-history", backend.name())).exists(), !is_old);
    (content, is_old)
}

fn with_each_old_store(test: impl Fn(StoreBackend, &Path, Content)) {
    for backend in [StoreBackend::Sled, StoreBackend::RocksDb] {
        if backend == StoreBackend::RocksDb && !cfg!(feature = "rocksdb") {
            continue;
        }
        let dir = tempfile::tempdir().unwrap();
        files::create_old_store(dir.path(), backend);
        let store = open(backend, dir.path()).unwrap();
        let mut batch = WriteBatch::default();
        for (table, number) in TABLES.into_iter().flat_map(|table| (0..20).map(move |number| (table, number))) {
            batch.put(table, row_key(number), value_of(number, (number * number * 30) as usize));
        }
        store.write(batch).and_then(|()| store.close()).unwrap();
        drop(store);
        test(backend, dir.path(), read(backend, dir.path()).0);
    }
}

fn has_copy(backend: StoreBackend, dir: &Path) -> bool {
    dir.join(format!("{}-migration", backend.name())).exists()
}

/// Returns a check that fails after some steps.
fn after_steps(mut steps: u32, fail: fn() -> io::Result<()>) -> impl FnMut() -> io::Result<()> {
    move || {
        steps -= 1;
        if steps == 0 { fail() } else { Ok(()) }
    }
}

#[test]
fn store_is_copied_once() {
    with_each_old_store(|backend, dir, content| {
        migrate(backend, dir, None, &mut || Ok(())).unwrap();
        migrate(backend, dir, None, &mut || panic!("a second copy")).unwrap();
        assert!(read(backend, dir) == (content, false));
        assert!(!dir.join(format!("{}-1", backend.name())).exists() && !has_copy(backend, dir));
    });
}

#[test]
fn copy_leaves_the_configured_disk_space() {
    with_each_old_store(|backend, dir, content| {
        migrate(backend, dir, Some(u64::MAX), &mut || Ok(())).unwrap();
        assert!(read(backend, dir) == (content, true) && !has_copy(backend, dir));
    });
}

#[test]
fn stop_ends_the_start_and_keeps_the_old_store() {
    with_each_old_store(|backend, dir, content| {
        migrate(backend, dir, None, &mut after_steps(40, || Err(io::ErrorKind::Interrupted.into()))).unwrap_err();
        let copy = dir.join(format!("{}-migration", backend.name()));
        assert_eq!(std::fs::read_dir(copy).unwrap().count(), 0);
        // A supervisor would stop a second copy too.
        for is_old in [true, false] {
            migrate(backend, dir, None, &mut || Ok(())).unwrap();
            assert!(read(backend, dir) == (content.clone(), is_old) && !has_copy(backend, dir));
        }
    });
}

#[test]
fn copy_that_has_crashed_is_repeated_by_the_second_start() {
    with_each_old_store(|backend, dir, content| {
        let crashed = catch_unwind(AssertUnwindSafe(|| {
            migrate(backend, dir, None, &mut after_steps(40, || panic!("a crash")))
        }));
        assert!(crashed.is_err());
        for is_old in [true, false] {
            migrate(backend, dir, None, &mut || Ok(())).unwrap();
            assert!(read(backend, dir) == (content.clone(), is_old));
        }
    });
}

#[test]
fn crashed_store_gets_the_current_format() {
    with_each_old_store(|backend, dir, content| {
        drop(open(backend, dir).unwrap());
        migrate(backend, dir, None, &mut || Ok(())).unwrap();
        let kept = if backend == StoreBackend::Sled {
            vec![Vec::new(); TABLES.len()]
        } else {
            content
        };
        assert!(read(backend, dir) == (kept, false));
    });
}
