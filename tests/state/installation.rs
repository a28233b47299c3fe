//! A received snapshot releases its disk space during the installation, which continues after a crash at any step.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use metcd_core::kv_store::{KeyRange, KvStore, MemoryStore, Order, StoreError, Table, Visitor, WriteBatch};
use metcd_core::state::State;
use metcd_core::state::command::FEATURE_LEVEL;
use metcd_storage::snapshot::{consume, files, verify_file, write_file};
use parking_lot::Mutex;

use crate::support::{Node, records_of};

/// A store that loses its unsynced writes. It fails after a number of calls, and a failed sync can have taken effect.
struct Crashing {
    durable: Arc<MemoryStore>,
    unsynced: Mutex<Vec<WriteBatch>>,
    calls_left: Mutex<usize>,
}

impl Crashing {
    fn over(durable: &Arc<MemoryStore>, calls: usize) -> Crashing {
        Crashing {
            durable: durable.clone(),
            unsynced: Mutex::default(),
            calls_left: Mutex::new(calls),
        }
    }

    fn call(&self) -> Result<(), StoreError> {
        let mut left = self.calls_left.lock();
        *left = left.checked_sub(1).ok_or(StoreError::Engine("crash".into()))?;
        Ok(())
    }
}

impl KvStore for Crashing {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Arc<[u8]>>, StoreError> {
        self.durable.get(table, key)
    }
    fn scan(&self, table: Table, range: KeyRange<'_>, order: Order, visit: Visitor<'_>) -> Result<(), StoreError> {
        self.durable.scan(table, range, order, visit)
    }
    fn write(&self, batch: WriteBatch) -> Result<(), StoreError> {
        self.call().map(|()| self.unsynced.lock().push(batch))
    }
    fn sync(&self) -> Result<(), StoreError> {
        self.call()?;
        self.unsynced.lock().drain(..).try_for_each(|batch| self.durable.write(batch))?;
        self.call()
    }
    fn clear(&self) -> Result<(), StoreError> {
        self.call().and_then(|()| self.durable.clear())
    }
    fn survives_crashes(&self) -> bool {
        true
    }
    fn keeps_records(&self) -> bool {
        true
    }
    fn bytes(&self) -> u64 {
        0
    }
    fn backend(&self) -> &'static str {
        "crashing"
    }
}

/// Returns a state of 10 MB, which takes three steps.
fn large(level: u32) -> Node {
    let mut node = Node::at_level(level);
    (0..10).for_each(|key| drop(node.put(&[key], &vec![key; 1 << 20])));
    node
}

fn receive(node: &Node, directory: &Path) -> PathBuf {
    let path = files::path_of(directory, node.state.applied().index);
    write_file(node.state.snapshot_view(), &path).unwrap();
    path
}

fn newest(directory: &Path) -> PathBuf {
    files::newest(directory).unwrap().unwrap().1
}

#[test]
fn installation_continues_after_a_crash_in_any_call_of_the_store() {
    let node = large(FEATURE_LEVEL);
    let mut crashes_after_a_step = 0;
    for calls in 0.. {
        let (directory, store) = (tempfile::tempdir().unwrap(), Arc::new(MemoryStore::new()));
        Node::of(store.clone(), &[7]).put(b"old", b"state");
        let is_complete = consume(&receive(&node, directory.path()), &Crashing::over(&store, calls)).is_ok();
        crashes_after_a_step += usize::from(!is_complete && files::installed_bytes(&newest(directory.path())).unwrap().is_some());
        consume(&newest(directory.path()), &Crashing::over(&store, usize::MAX)).unwrap();
        assert!(records_of(&State::open(store.clone()).unwrap()) == node.records(), "{calls}");

        let rest = newest(directory.path());
        // Only Linux frees the installed part of the file.
        if cfg!(target_os = "linux") {
            assert!(rest.metadata().unwrap().blocks() * 512 < 1 << 20, "{calls}");
        }
        if is_complete {
            consume(&rest, &Crashing::over(&store, 0)).expect("a later start does not touch the store");
            break;
        }
    }
    assert!(crashes_after_a_step >= 5, "{crashes_after_a_step}");
}

#[test]
fn file_stays_complete_for_an_older_release_a_hard_link_and_a_store_that_a_crash_empties() {
    let crash_safe = || Box::new(Crashing::over(&Arc::new(MemoryStore::new()), usize::MAX));
    let cases: [(u32, bool, Box<dyn KvStore>); 3] = [
        (3, false, crash_safe()),
        (FEATURE_LEVEL, true, crash_safe()),
        (FEATURE_LEVEL, false, Box::new(MemoryStore::new())),
    ];
    for (level, is_linked, store) in cases {
        let directory = tempfile::tempdir().unwrap();
        let path = receive(&large(level), directory.path());
        let kept = if is_linked { directory.path().join("link") } else { path.clone() };
        if is_linked {
            std::fs::hard_link(&path, &kept).unwrap();
        }
        consume(&path, &*store).unwrap();
        verify_file(&kept).unwrap();
    }
}
