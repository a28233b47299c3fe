//! Read costs. Pages and counts do not depend on the number of keys, and point reads touch only their own key.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use metcd_core::kv_store::{KvStore, Order, Table, WriteBatch};
use metcd_core::state::command::{Body, Compact, KeySpan, SortBy, Txn, TxnOpBody};
use metcd_core::state::outcome::CommandError;
use metcd_core::state::reader::RangeQuery;
use metcd_core::state::{Record, State};

use crate::observed::{ObservedStore, Reads};
use crate::support::{
    Node, all_keys, command, count_of, delete, delete_at_most, delete_prefix, delete_span, payload, put, refusal, txn_op_of,
};

/// More keys than one store scan covers.
const KEYS: usize = 5000;

/// Maximum rows scanned at the two edges of a count, for keys with one version.
const EDGES: usize = 2 * 256;

/// Versions of one key that are scanned before a seek skips the rest.
const RUN: usize = 16;

fn observed() -> (Node, Arc<ObservedStore>) {
    let store = Arc::new(ObservedStore::default());
    (Node::of(store.clone(), &[1]), store)
}

fn key(number: usize) -> Vec<u8> {
    format!("k/{number:04}").into_bytes()
}

/// Applies puts in entries of 500.
fn put_all(node: &mut Node, keys: impl Iterator<Item = Vec<u8>>, value: &[u8]) {
    let keys: Vec<Vec<u8>> = keys.collect();
    for keys in keys.chunks(500) {
        let first = node.seq;
        let commands = (first..).zip(keys).map(|(seq, key)| command(seq, Body::Put(put(key, value))));
        let outcomes = node.apply(&payload(1, 1, first, commands.collect()));
        assert!(outcomes.iter().all(|outcome| outcome.result.is_ok()));
        node.seq += keys.len() as u64;
    }
}

/// Creates `KEYS` keys with one version each, and one key on either side of their range.
fn filled() -> (Node, Arc<ObservedStore>) {
    let (mut node, store) = observed();
    put_all(&mut node, (0..KEYS).map(key), &[7; 1000]);
    for outside in [b"a", b"z"] {
        node.put(outside, b"outside the span");
    }
    (node, store)
}

fn of_the_span() -> RangeQuery {
    RangeQuery {
        span: KeySpan::prefix(b"k/"),
        ..all_keys()
    }
}

fn rows(reads: &BTreeMap<Table, Reads>) -> usize {
    reads[&Table::Index].rows
}

#[test]
fn count_reads_only_the_range_edges_and_no_values() {
    let (node, store) = filled();
    let query = count_of(of_the_span());
    let (page, reads) = store.reads_of(|| node.reader().range(&query).unwrap());
    assert_eq!((page.count, page.kvs.len()), (KEYS as u64, 0));
    assert_eq!(reads.keys().collect::<Vec<_>>(), [&Table::Index]);
    assert!(rows(&reads) <= EDGES, "{reads:?}");
    let everything = count_of(all_keys());
    let (page, reads) = store.reads_of(|| node.reader().range(&everything).unwrap());
    assert_eq!((page.count, reads.len()), (KEYS as u64 + 2, 0));
}

#[test]
fn count_at_a_past_revision_reads_only_later_changes() {
    let (mut node, store) = filled();
    let reader = node.reader();
    let before = reader.revision();
    put_all(&mut node, (0..20).map(|n| [&key(n)[..], b"/new"].concat()), b"");
    node.run(delete_prefix(b"k/4"));
    let query = |revision| RangeQuery {
        revision,
        count_only: true,
        ..of_the_span()
    };
    assert_eq!(reader.range(&query(None)).unwrap().count, KEYS as u64 + 20 - 1000);
    let (page, reads) = store.reads_of(|| reader.range(&query(Some(before))).unwrap());
    assert_eq!(page.count, KEYS as u64);
    assert_eq!(
        reads[&Table::Revision],
        Reads {
            gets: 0,
            scans: 2,
            rows: 1020
        }
    );
    assert!(rows(&reads) <= EDGES + 1000, "{reads:?}");
}

#[test]
fn the_oldest_and_the_newest_keys_are_found_among_many() {
    let (mut node, _) = observed();
    let scattered = |n: usize| (n * 7919) % 7000;
    put_all(&mut node, (0..7000).map(|n| key(scattered(n))), b"");
    let first = |descending| {
        let query = RangeQuery {
            sort_by: SortBy::CreateRevision,
            descending,
            limit: 3,
            ..of_the_span()
        };
        let page = node.reader().range(&query).unwrap();
        assert_eq!((page.count, page.more), (7000, true));
        page.kvs.into_iter().map(|kv| kv.key.to_vec()).collect::<Vec<_>>()
    };
    assert_eq!(first(false), [0, 1, 2].map(|n| key(scattered(n))));
    assert_eq!(first(true), [6999, 6998, 6997].map(|n| key(scattered(n))));
}

#[test]
fn page_with_count_reads_only_the_returned_values() {
    let (node, store) = filled();
    let reader = node.reader();
    for (descending, keys_only) in [(false, false), (false, true), (true, false), (true, true)] {
        let first = RangeQuery {
            limit: 10,
            with_count: true,
            descending,
            keys_only,
            ..of_the_span()
        };
        let (page, reads) = store.reads_of(|| reader.range(&first).unwrap());
        assert_eq!((page.count, page.kvs.len(), page.more), (KEYS as u64, 10, true));
        assert!(rows(&reads) <= EDGES + 12, "{reads:?}");
        let values = reads.get(&Table::Revision).copied().unwrap_or_default();
        let wanted = if keys_only { 0 } else { 10 };
        assert_eq!(
            (values.gets, values.scans),
            (wanted, 0),
            "descending {descending}, keys only {keys_only}"
        );
        assert!(
            reads.keys().all(|table| matches!(table, Table::Index | Table::Revision)),
            "{reads:?}"
        );

        // Without a count, the cost depends only on the page size.
        let next = RangeQuery {
            after: page.kvs.last().map(|kv| kv.key.to_vec()),
            with_count: false,
            ..first.clone()
        };
        let (page, reads) = store.reads_of(|| reader.range(&next).unwrap());
        assert_eq!((page.kvs.len(), page.more), (10, true));
        assert!(rows(&reads) <= 12, "{reads:?}");

        let counted = RangeQuery { with_count: true, ..next };
        let (page, reads) = store.reads_of(|| reader.range(&counted).unwrap());
        assert_eq!((page.count, page.kvs.len()), (KEYS as u64, 10));
        assert!(rows(&reads) <= EDGES + 12, "{reads:?}");
        assert_eq!(reads.get(&Table::Revision).map_or(0, |values| values.gets), wanted);
    }
}

#[test]
fn count_skips_long_version_runs() {
    const VERSIONS: usize = 200;
    let (mut node, store) = observed();
    let keys = 20;
    for _ in 0..VERSIONS {
        put_all(&mut node, (0..keys).map(key), b"v");
    }
    let reader = node.reader();
    let counted = |revision: Option<u64>| {
        let query = RangeQuery {
            revision,
            count_only: true,
            ..of_the_span()
        };
        let (page, reads) = store.reads_of(|| reader.range(&query).unwrap());
        assert_eq!(page.count, keys as u64);
        assert_eq!(reads.keys().collect::<Vec<_>>(), [&Table::Index]);
        rows(&reads)
    };
    assert!(counted(None) <= keys * RUN, "{} rows", counted(None));
    // At a past revision, the scan reads one run of newer versions and one run of visible versions.
    let middle = 1 + (keys * VERSIONS / 2) as u64;
    assert!(counted(Some(middle)) <= 2 * keys * RUN, "{} rows", counted(Some(middle)));
}

#[test]
fn oversized_range_delete_is_rejected_without_reading_values() {
    let (mut node, store) = filled();
    let delete = delete_at_most(KeySpan::prefix(b"k/"), 100);
    let (outcome, reads) = store.reads_of(|| node.run(Body::DeleteRange(delete)));
    let too_large = CommandError::RangeTooLarge {
        keys: KEYS as u64,
        max: 100,
    };
    assert_eq!(refusal(&outcome), Some(&too_large));
    assert!(rows(&reads) <= EDGES, "{reads:?}");
    assert_eq!(reads.get(&Table::Revision), None);
}

#[test]
fn point_lookup_reads_only_the_rows_of_its_key() {
    let (mut node, store) = filled();
    let reader = node.reader();
    let index_rows = |step: &dyn Fn()| store.reads_of(step).1.get(&Table::Index).map_or(0, |index| index.rows);
    let absent = || assert_eq!(reader.get(b"b", None).unwrap().1, None);
    assert_eq!(index_rows(&absent), 0);
    let there = || assert!(reader.get(b"a", None).unwrap().1.is_some());
    assert_eq!(index_rows(&there), 1);
    let not_yet = || assert_eq!(reader.get(b"z", Some(1)).unwrap().1, None);
    assert_eq!(index_rows(&not_yet), 0);
    for (key, rows) in [(b"b", 0), (b"a", 1)] {
        let (_, reads) = store.reads_of(|| node.put(key, b"v"));
        assert_eq!(reads.get(&Table::Index).map_or(0, |index| index.rows), rows);
    }
}

#[test]
fn garbage_collection_does_not_read_adjacent_keys() {
    let (mut node, store) = filled();
    put_all(&mut node, (0..KEYS).map(key), b"again");
    let revision = node.reader().revision();
    assert!(node.run(Body::Compact(Compact { revision })).result.is_ok());
    let (is_more, reads) = store.reads_of(|| node.state.collect_garbage(10 * KEYS).unwrap());
    assert!(!is_more);
    // Two versions per overwritten key. Creations need no index lookup.
    assert_eq!(rows(&reads), 2 * KEYS);
    assert_eq!(node.value(&key(KEYS - 1)), Some(b"again".to_vec()));
}

/// Runs a transaction that puts or deletes each key, and compacts it. Before that, `retained_step` collects while it is the last revision.
fn change_and_compact(node: &mut Node, changes: impl Iterator<Item = (Vec<u8>, bool)>, retained_step: Option<usize>) {
    let operation = |(key, is_put): (Vec<u8>, bool)| {
        txn_op_of(match is_put {
            true => TxnOpBody::Put(put(&key, b"v")),
            false => TxnOpBody::Delete(delete_span(KeySpan::prefix(&key))),
        })
    };
    let txn = Txn {
        then: changes.map(operation).collect(),
        ..Txn::default()
    };
    assert!(node.run(Body::Txn(txn)).result.is_ok());
    if let Some(step) = retained_step {
        let revision = node.reader().revision();
        assert!(node.run(Body::Compact(Compact { revision })).result.is_ok());
        node.state.collect_garbage(step).unwrap();
    }
    node.put(b"last", b"v");
    let revision = node.reader().revision();
    assert!(node.run(Body::Compact(Compact { revision })).result.is_ok());
}

#[test]
fn garbage_collection_does_not_look_up_the_new_keys_of_a_transaction() {
    let (mut node, store) = observed();
    change_and_compact(&mut node, (0..100).map(|number| (key(number), true)), None);
    let (_, reads) = store.reads_of(|| node.state.collect_garbage(KEYS).unwrap());
    assert!(rows(&reads) <= 1, "{}", rows(&reads));
}

/// Each transaction has four changes of a new key and of one that exists. The first step ends at each row, and a restart follows it.
#[test]
fn garbage_collection_leaves_one_version_of_each_key() {
    for (bits, case) in (0..256).flat_map(|bits| (0..14).map(move |case| (bits, case))) {
        let (first_step, is_retained) = (1 + case / 2, case % 2 == 1);
        let (mut node, store) = observed();
        node.put(&key(0), b"old");
        let change = |pair: usize| (key(pair & 1), pair & 2 == 0);
        change_and_compact(
            &mut node,
            (0..4).map(|at| change(bits >> (2 * at))),
            is_retained.then_some(first_step),
        );
        node.state.collect_garbage(first_step).unwrap();
        let mut state = State::open(store.clone()).unwrap();
        while state.collect_garbage(100).unwrap() {}
        let keys = state.reader().range(&all_keys()).unwrap().kvs.len();
        for table in [Table::Index, Table::Revision] {
            let mut records = 0;
            let mut count = |_: &[u8], _: &[u8]| {
                records += 1;
                ControlFlow::Continue(())
            };
            store
                .scan(table, (Bound::Unbounded, Bound::Unbounded), Order::Asc, &mut count)
                .unwrap();
            assert_eq!(records, keys, "{table:?} {bits:08b} {case}");
        }
    }
}

/// Maximum rows scanned before skipping empty blocks, plus the rows from the start of a block to its live key.
const PASSED: usize = 256 + 2 * 256;

#[test]
fn page_skips_many_deleted_keys_at_bounded_cost() {
    for (deleted, descending, found) in [(0..4, false, 4000), (1..5, true, 999)] {
        let (mut node, store) = filled();
        let full = node.reader().revision();
        for digit in deleted {
            node.run(delete_prefix(format!("k/{digit}").as_bytes()));
        }
        let first = |revision| {
            let query = RangeQuery {
                limit: 1,
                descending,
                revision,
                ..of_the_span()
            };
            let (page, reads) = store.reads_of(|| node.reader().range(&query).unwrap());
            (page.kvs[0].key.to_vec(), rows(&reads))
        };
        let (key_now, rows_now) = first(None);
        assert_eq!(key_now, key(found));
        assert!(rows_now <= PASSED + 2, "{rows_now} rows");
        assert_eq!(first(Some(full)).0, key(if descending { KEYS - 1 } else { 0 }));
    }
}

#[test]
fn single_live_key_is_found_cheaply_among_tombstones() {
    let (mut node, store) = observed();
    let name = |n: usize| key(n * 7919 % KEYS);
    for first in (0..KEYS).step_by(250) {
        let seq = node.seq;
        let bodies = (first..first + 250).flat_map(|n| [delete(&name(n.wrapping_sub(1) % KEYS)), Body::Put(put(&name(n), b"v"))]);
        let commands: Vec<_> = (seq..).zip(bodies).map(|(seq, body)| command(seq, body)).collect();
        node.seq += commands.len() as u64;
        node.apply(&payload(1, 1, seq, commands));
    }
    let (page, reads) = store.reads_of(|| node.reader().range(&of_the_span()).unwrap());
    assert_eq!(page.kvs.iter().map(|kv| kv.key.to_vec()).collect::<Vec<_>>(), [name(KEYS - 1)]);
    assert!(rows(&reads) <= 2 * PASSED, "{reads:?}");
}

/// Returns a state on a store that claims to be persistent.
fn kept() -> (Node, Arc<ObservedStore>) {
    let store = Arc::new(ObservedStore::kept());
    (Node::of(store.clone(), &[1]), store)
}

fn count(state: &State) -> u64 {
    let query = count_of(of_the_span());
    state.reader().range(&query).unwrap().count
}

/// Reopens the state. Returns the key count and the numbers of index and history rows read.
fn opened(store: &Arc<ObservedStore>) -> (u64, usize, usize) {
    let (state, reads) = store.reads_of(|| State::open(store.clone()).unwrap());
    let rows = |table| reads.get(&table).map_or(0, |reads: &Reads| reads.rows);
    (count(&state), rows(Table::Index), rows(Table::Revision))
}

#[test]
fn startup_reads_only_rows_after_the_count_checkpoint() {
    let (mut node, store) = kept();
    put_all(&mut node, (0..KEYS).map(key), b"v");
    assert_eq!(opened(&store), (KEYS as u64, KEYS, 0), "counted for the first time");
    assert_eq!(opened(&store), (KEYS as u64, 0, 0));
    node.put(b"k/new", b"v");
    node.put(&key(0), b"again");
    assert_eq!(opened(&store), (KEYS as u64 + 1, 0, 2));
    // Garbage collection writes a checkpoint before it deletes history that startup would need.
    let revision = node.reader().revision();
    assert!(node.run(Body::Compact(Compact { revision })).result.is_ok());
    while node.state.collect_garbage(KEYS).unwrap() {}
    assert_eq!(opened(&store), (KEYS as u64 + 1, 0, 0));
    // A large amount of writes also triggers a checkpoint.
    put_all(&mut node, (0..KEYS).map(key), &[7; 4000]);
    let (keys, index, history) = opened(&store);
    assert!(
        keys == KEYS as u64 + 1 && index == 0 && history < KEYS,
        "{index} rows of the index, {history} of history"
    );
}

#[test]
fn writes_of_an_older_release_are_counted() {
    let copy = |store: &ObservedStore| store.get(Table::Meta, b"counts").unwrap();
    for compacts in [false, true] {
        let (mut node, store) = kept();
        put_all(&mut node, (0..KEYS).map(key), b"v");
        assert_eq!(opened(&store).0, KEYS as u64);
        let old = copy(&store);
        assert!(old.is_some());
        node.run(delete_prefix(b"k/1"));
        put_all(&mut node, (0..7).map(|n| [&key(n)[..], b"/new"].concat()), b"");
        if compacts {
            let revision = node.reader().revision();
            assert!(node.run(Body::Compact(Compact { revision })).result.is_ok());
            while node.state.collect_garbage(KEYS).unwrap() {}
        }
        // An older release does not update the checkpoint.
        let mut batch = WriteBatch::default();
        batch.put(Table::Meta, *b"counts", old.unwrap());
        store.write(batch).unwrap();
        let (keys, index, _) = opened(&store);
        assert_eq!((keys, index > 0), (KEYS as u64 - 1000 + 7, compacts));
        assert!(
            node.records().iter().all(|Record { key, .. }| key != b"counts"),
            "snapshots exclude the checkpoint"
        );
    }
}

#[test]
fn count_matches_the_page_revision_during_concurrent_writes() {
    let (mut node, _) = filled();
    let reader = node.reader();
    let is_over = std::sync::atomic::AtomicBool::new(false);
    let check = || {
        let first = reader.range(&RangeQuery {
            limit: 1,
            with_count: true,
            ..of_the_span()
        });
        let first = first.unwrap();
        let all = reader.range(&RangeQuery {
            revision: Some(first.revision),
            keys_only: true,
            ..RangeQuery::of(KeySpan::prefix(b"k/"))
        });
        assert_eq!(first.count, all.unwrap().kvs.len() as u64, "at revision {}", first.revision);
    };
    std::thread::scope(|scope| {
        let reading = scope.spawn(|| {
            while !is_over.load(std::sync::atomic::Ordering::Relaxed) {
                check();
            }
            check();
        });
        for round in 0..40usize {
            let first = round * 131 % KEYS;
            node.run(delete_prefix(format!("k/{:02}", first / 100).as_bytes()));
            put_all(&mut node, (first..first + 300).map(key), b"again");
            if reading.is_finished() {
                break;
            }
        }
        is_over.store(true, std::sync::atomic::Ordering::Relaxed);
    });
}
