//! Lists of binary keys on each store, and lists during garbage collection.

use std::collections::BTreeSet;
use std::sync::Arc;

use metcd_core::state::command::KeySpan;
use metcd_core::state::reader::{RangeQuery, StateReader};
use metcd_storage::store::open;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::backends::BACKENDS;
use crate::observed::ObservedStore;
use crate::support::{Node, delete};

fn keys(reader: &StateReader, prefix: &[u8], descending: bool, limit: usize) -> Vec<Vec<u8>> {
    let query = RangeQuery {
        descending,
        limit,
        keys_only: true,
        ..RangeQuery::of(KeySpan::prefix(prefix))
    };
    reader.range(&query).unwrap().kvs.into_iter().map(|kv| kv.key.to_vec()).collect()
}

/// Compacts after a further revision, because the changes of the compacted revision stay.
fn compact(node: &mut Node) {
    node.put(b"z", b"v");
    node.compact_all().result.unwrap();
}

#[test]
fn each_store_lists_keys_with_runs_of_extreme_bytes_in_both_directions() {
    for backend in BACKENDS {
        let (dir, mut random) = (tempfile::tempdir().unwrap(), StdRng::seed_from_u64(1));
        let store = open(backend, dir.path()).unwrap();
        let mut node = Node::of(store.clone(), &[1]);
        let mut draw = |runs: usize| {
            let mut key = vec![b'k'; [1, 200][random.random_range(0..2)]];
            for _ in 0..runs {
                key.extend(vec![[0, 1, 0xfe, 0xff, 0xff][random.random_range(0..5)]; random.random_range(1..7)]);
            }
            key
        };
        let mut model = BTreeSet::from_iter((0..3000).map(|number| draw(1 + number % 5)));
        for key in &model {
            node.put(key, b"v").result.unwrap();
        }
        // The versions of a key are then in several files of RocksDB.
        store.sync().unwrap();
        let written = model.clone();
        for key in written.iter().step_by(4) {
            node.run(delete(key)).result.unwrap();
            model.remove(key);
        }
        for _ in 0..2 {
            store.sync().unwrap();
            for key in &written {
                assert_eq!(node.value(key).is_some(), model.contains(key), "{backend:?} {key:?}");
            }
            for prefix in (0..20).map(|number| draw(number.min(1 + number % 2))) {
                let mut expected = Vec::from_iter(model.iter().filter(|key| key.starts_with(&prefix)).cloned());
                for descending in [false, true] {
                    for limit in [1, usize::MAX] {
                        let found = keys(&node.reader(), &prefix, descending, limit);
                        assert!(
                            found.iter().eq(expected.iter().take(limit)),
                            "{backend:?} {prefix:?} {descending} {limit}"
                        );
                    }
                    expected.reverse();
                }
            }
            compact(&mut node);
            node.collect_all_garbage();
        }
    }
}

#[test]
fn each_store_lists_the_values_of_near_and_distant_revisions() {
    for backend in BACKENDS {
        let dir = tempfile::tempdir().unwrap();
        let mut node = Node::of(open(backend, dir.path()).unwrap(), &[1]);
        let mut random = StdRng::seed_from_u64(2);
        let mut model = std::collections::BTreeMap::new();
        for _ in 0..1500 {
            let key = vec![b"aaaabbc"[random.random_range(0..7)], random.random()];
            let length = if random.random_range(0..40) == 0 { 20_000 } else { 8 };
            let value = Vec::from_iter((0..length).map(|_| random.random::<u8>()));
            node.put(&key, &value).result.unwrap();
            model.insert(key, value);
        }
        for prefix in [&b""[..], b"a", b"b", b"c"] {
            let query = RangeQuery {
                limit: usize::MAX,
                max_bytes: usize::MAX,
                ..RangeQuery::of(KeySpan::prefix(prefix))
            };
            let found = node.reader().range(&query).unwrap().kvs;
            let expected = model
                .iter()
                .filter(|(key, _)| key.starts_with(prefix))
                .map(|(key, value)| (&key[..], &value[..]));
            assert!(
                found.iter().map(|kv| (&kv.key[..], &kv.value[..])).eq(expected),
                "{backend:?} {prefix:?}"
            );
        }
    }
}

/// Deletes each second key, and compacts without garbage collection.
fn with_garbage(count: u32) -> (Arc<ObservedStore>, Node) {
    let store = Arc::new(ObservedStore::default());
    let mut node = Node::of(store.clone(), &[1]);
    for number in 0..count {
        let key = format!("k{number:04}");
        node.put(key.as_bytes(), b"v");
        if number % 2 == 1 {
            node.run(delete(key.as_bytes()));
        }
    }
    compact(&mut node);
    (store, node)
}

#[test]
fn collection_between_two_steps_of_a_list_returns_no_deleted_key() {
    for (count, descending) in [(800, true), (801, true), (800, false)] {
        let (store, mut node) = with_garbage(count);
        let reader = node.reader();
        *store.after_scan.lock() = Some(Box::new(move || node.collect_all_garbage()));
        assert_eq!(keys(&reader, b"k", descending, usize::MAX).len(), count.div_ceil(2) as usize);
    }
}

#[test]
fn list_within_a_batch_of_the_collection_returns_no_deleted_key() {
    let (store, mut node) = with_garbage(4);
    let reader = node.reader();
    let check = move || assert_eq!(keys(&reader, b"k", false, usize::MAX), [b"k0000", b"k0002"]);
    *store.after_change.lock() = Some(Box::new(check));
    node.collect_all_garbage();
}
