//! A compaction and its garbage collection interrupt each kind of read, before each of its calls of the store.

use std::fmt::Debug;
use std::sync::Arc;

use metcd_core::kv_store::{KvStore, Order, Table};
use metcd_core::state::command::{Body, FEATURE_LEVEL, KeySpan, SortBy, TxnGet, TxnOpBody};
use metcd_core::state::folders::FolderQuery;
use metcd_core::state::reader::{RangeQuery, ReadError};
use metcd_core::state::usage::UsageQuery;
use metcd_core::state::{SnapshotView, StateReader};
use parking_lot::Mutex;

use crate::observed::ObservedStore;
use crate::support::{Node, delete_prefix, drain, everything, history_query, put, txn_with};

/// The revision of the first compaction. It deletes keys, and puts one key twice.
const OLD: u64 = 14;

fn compact(node: &mut Node) {
    node.compact_all().result.unwrap();
}

/// Returns a state that is compacted at [`OLD`], with later changes of most keys. No garbage is collected.
fn with_history(store: Arc<ObservedStore>) -> Node {
    let mut node = Node::at_level_in(store, FEATURE_LEVEL);
    for key in ["a/", "b/"]
        .map(|prefix| (0..6).map(move |n| format!("{prefix}{n}")))
        .into_iter()
        .flatten()
    {
        node.put(key.as_bytes(), b"old");
    }
    let Body::DeleteRange(delete) = delete_prefix(b"a/") else {
        unreachable!()
    };
    let twice = [b"1", b"2"].map(|value| TxnOpBody::Put(put(b"b/0", value)));
    assert_eq!(
        node.run(Body::Txn(txn_with([TxnOpBody::Delete(delete)].into_iter().chain(twice))))
            .revision,
        OLD
    );
    compact(&mut node);
    for n in 0..5 {
        node.put(format!("b/{n}").as_bytes(), b"new");
    }
    node.run(delete_prefix(b"b/1"));
    node.put(b"c", b"last");
    node
}

/// Returns the number of interrupted reads that failed as compacted. All others must have the result of an undisturbed read.
#[track_caller]
fn count_compacted<T: PartialEq + Debug>(read: impl Fn(&StateReader) -> Result<T, ReadError>) -> usize {
    let expected = read(&with_history(Arc::default()).reader()).unwrap();
    let mut compacted = 0;
    for calls in 0.. {
        let store = Arc::new(ObservedStore::default());
        let node = Arc::new(Mutex::new(with_history(store.clone())));
        let reader = node.lock().reader();
        let writer = node.clone();
        store.interrupt_after(calls, move || {
            let mut node = writer.lock();
            compact(&mut node);
            node.collect_all_garbage();
        });
        let result = read(&reader);
        if store.cancel_interruption() {
            assert!(calls > 0, "the read does not use the store");
            break;
        }
        match result {
            Err(ReadError::Compacted { .. }) => compacted += 1,
            result => assert_eq!(result.unwrap(), expected, "after {calls} calls"),
        }
    }
    compacted
}

fn old_range() -> RangeQuery {
    RangeQuery {
        revision: Some(OLD),
        with_count: true,
        ..RangeQuery::of(KeySpan::prefix(b""))
    }
}

#[test]
fn ranges_counts_folders_and_hashes_survive_a_compaction() {
    for (sort_by, count_only, limit) in [(SortBy::Key, false, 3), (SortBy::Value, false, 100), (SortBy::Key, true, 100)] {
        let query = RangeQuery {
            sort_by,
            count_only,
            limit,
            ..old_range()
        };
        assert_eq!(count_compacted(|reader| reader.range(&query)), 0);
    }
    let folders = FolderQuery {
        prefix_len: 0,
        delimiter: b"-".to_vec(),
        range: old_range(),
    };
    assert_eq!(count_compacted(|reader| reader.folders(&folders)), 0);
    assert_eq!(count_compacted(|reader| reader.hash(Some(OLD))), 0);
    assert_eq!(count_compacted(|reader| reader.recompute_hash(OLD)), 0);
}

#[test]
fn transaction_at_past_revisions_survives_a_compaction() {
    let get = |revision, sort_by: SortBy| {
        TxnOpBody::Get(TxnGet {
            span: KeySpan::prefix(b"b/"),
            revision,
            sort_by: sort_by as i32,
            ..TxnGet::default()
        })
    };
    let nested = TxnOpBody::Txn(txn_with([get(Some(OLD), SortBy::Value)]));
    let txn = txn_with([get(None, SortBy::Key), get(Some(OLD + 2), SortBy::Key), nested]);
    assert_eq!(count_compacted(|reader| reader.read_txn(&txn)), 0);
}

#[test]
fn history_keeps_its_oldest_changes_and_its_previous_values() {
    for span in [KeySpan::prefix(b""), KeySpan::single(b"a/1"), KeySpan::single(b"b/1")] {
        let query = history_query(span, 100, usize::MAX);
        assert_eq!(count_compacted(|reader| reader.history(&query)), 0);
    }
}

#[test]
fn usage_survives_a_compaction() {
    let query = UsageQuery {
        prefix: Vec::new(),
        delimiter: b"/".to_vec(),
        depth: 1,
        limit: 100,
    };
    assert_eq!(count_compacted(|reader| reader.usage(&query, &mut || true)), 0);
}

/// These readers pin nothing.
#[test]
fn get_and_watch_are_complete_or_compacted() {
    assert!(count_compacted(|reader| reader.get(b"b/1", Some(OLD))) > 0);
    let watch = |reader: &StateReader| {
        let mut watcher = reader.watch(everything(false), OLD - 1)?;
        let first = futures_util::FutureExt::now_or_never(watcher.next()).expect("changes")?;
        Ok([first.to_vec(), drain(&mut watcher)].concat())
    };
    count_compacted(watch);
}

#[test]
fn snapshot_keeps_the_changes_of_its_compacted_revision() {
    let records = |mut view: SnapshotView| Vec::from_iter(std::iter::from_fn(|| view.next_records(100).unwrap()).flatten());
    let mut node = with_history(Arc::default());
    let expected = records(node.state.snapshot_view());
    let view = node.state.snapshot_view();
    compact(&mut node);
    node.collect_all_garbage();
    assert_eq!(records(view), expected);
}

#[test]
fn changes_of_a_pinned_revision_are_collected_later() {
    let stored = |steps_with_pin: usize| {
        let store = Arc::new(ObservedStore::default());
        let mut node = with_history(store.clone());
        let pin = node.reader().pin(Some(OLD)).unwrap();
        compact(&mut node);
        for _ in 0..steps_with_pin {
            node.state.collect_garbage(1).unwrap();
        }
        drop(pin);
        node.collect_all_garbage();
        let mut records = 0;
        for table in [Table::Index, Table::Revision] {
            let all = (std::ops::Bound::Unbounded, std::ops::Bound::Unbounded);
            let mut count = |_: &[u8], _: &[u8]| {
                records += 1;
                std::ops::ControlFlow::Continue(())
            };
            store.scan(table, all, Order::Asc, &mut count).unwrap();
        }
        records
    };
    for steps in 0..30 {
        assert_eq!(stored(steps), 2 * 6, "{steps}");
    }
}
