//! Transactions with many ranges over the same deleted keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metcd_core::kv_store::Table;
use metcd_core::state::command::{Body, KeySpan, TxnGet, TxnOpBody};
use metcd_core::state::outcome::{Success, TxnResponse};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::observed::ObservedStore;
use crate::support::{Node, delete_at_most, delete_span, get_span, key_range, put, txn_with};

fn key(number: usize) -> String {
    format!("k/{number:04}")
}

fn range(start: usize, end: usize) -> KeySpan {
    key_range(key(start), key(end))
}

fn put_of(number: usize) -> TxnOpBody {
    TxnOpBody::Put(put(key(number).as_bytes(), b"v"))
}

fn run(node: &mut Node, operations: impl IntoIterator<Item = TxnOpBody>) -> Vec<TxnResponse> {
    let result = node.run(Body::Txn(txn_with(operations))).result;
    let Ok(Success::Txn(result)) = result else { panic!("{result:?}") };
    result.responses
}

#[test]
fn operations_do_not_scan_the_same_deleted_keys_again() {
    const KEYS: usize = 2000;
    const OPERATIONS: usize = 200;
    let store = Arc::new(ObservedStore::default());
    let mut node = Node::of(store.clone(), &[1]);
    run(&mut node, (0..KEYS).map(put_of));
    run(&mut node, [range(0, 700), range(701, KEYS)].map(delete_span).map(TxnOpBody::Delete));
    let kinds: [fn(usize) -> TxnOpBody; 3] = [
        |n| TxnOpBody::Get(get_span(range(n, KEYS - n))),
        |n| {
            let get = get_span(range(OPERATIONS - n, KEYS));
            TxnOpBody::Get(TxnGet { descending: true, ..get })
        },
        |n| TxnOpBody::Delete(delete_at_most(range(n, KEYS - n), 100_000)),
    ];
    for (kind, operation) in kinds.into_iter().enumerate() {
        let (_, reads) = store.reads_of(|| run(&mut node, (0..OPERATIONS).map(operation)));
        // Each key has two records. An operation takes up to six scans of a gap, with 8 keys each.
        let rows = reads[&Table::Index].rows;
        assert!(rows < 2 * (KEYS + OPERATIONS * 6 * 10), "kind {kind}: {rows} records");
    }
}

#[test]
fn ranges_over_deleted_keys_have_the_results_of_a_model() {
    const KEYS: usize = 700;
    for seed in 0..6 {
        let (mut node, mut random) = (Node::new(), StdRng::seed_from_u64(seed));
        run(&mut node, (0..KEYS).map(put_of));
        let mut live = BTreeSet::from_iter(0..KEYS);
        let mut past = BTreeMap::from([(node.reader().revision(), live.clone())]);
        for _ in 0..8 {
            let (mut operations, mut expected) = (Vec::new(), Vec::new());
            for _ in 0..60 {
                let start = random.random_range(0..KEYS);
                let kind = random.random_range(0..12);
                if kind == 0 {
                    operations.push(put_of(start));
                    live.insert(start);
                } else if kind == 1 {
                    let end = start + random.random_range(0..150);
                    operations.push(TxnOpBody::Delete(delete_span(range(start, end))));
                    expected.push((Vec::new(), live.range(start..end).count()));
                    live.retain(|number| !(start..end).contains(number));
                } else {
                    let (end, limit) = (start + random.random_range(0..400), random.random_range(1..6));
                    let earlier = past.iter().nth(random.random_range(0..3 * past.len()));
                    let mut get = TxnGet {
                        limit: limit as u64,
                        descending: random.random(),
                        revision: earlier.map(|(revision, _)| *revision),
                        ..get_span(range(start, end))
                    };
                    if end > KEYS {
                        get.span.end = None;
                    }
                    let mut keys = Vec::from_iter(earlier.map_or(&live, |(_, live)| live).range(start..end).copied().map(key));
                    if get.descending {
                        keys.reverse();
                    }
                    expected.push((keys[..limit.min(keys.len())].to_vec(), keys.len()));
                    operations.push(TxnOpBody::Get(get));
                }
            }
            let found = run(&mut node, operations).into_iter().filter_map(|response| match response {
                TxnResponse::Get { kvs, count, .. } => {
                    let keys = kvs.iter().map(|kv| String::from_utf8(kv.key.to_vec()).unwrap());
                    Some((keys.collect(), count as usize))
                }
                TxnResponse::Delete { deleted, .. } => Some((Vec::new(), deleted as usize)),
                TxnResponse::Put { .. } | TxnResponse::Txn { .. } => None,
            });
            assert_eq!(Vec::from_iter(found), expected, "seed {seed}");
            past.insert(node.reader().revision(), live.clone());
        }
    }
}
