//! Cluster time, compaction and garbage collection.

use super::*;

#[test]
fn cluster_time_is_monotonic_and_maps_to_revisions() {
    let mut node = Node::new();
    let at = |index, stamp_ms, seq| entry(index, stamp_ms, &payload(1, 1, 1, vec![command(seq, Body::Put(put(b"a", b"1")))]));
    node.state.apply(&[at(2, 10_000, 1), at(3, 4_000, 2), at(4, 20_000, 3)]).unwrap();
    let reader = node.reader();
    assert_eq!(reader.cluster_time_ms(), 20_000);
    assert_eq!(reader.revision_before(9_999), None);
    assert_eq!(reader.revision_before(15_000), Some(1));
    assert_eq!(reader.revision_before(20_000), Some(3));
}

#[test]
fn compaction_rejects_future_and_compacted_revisions() {
    let mut node = Node::new();
    (0..5).for_each(|_| drop(node.put(b"a", b"1")));
    let compact = |revision| Body::Compact(Compact { revision });
    assert_rejected(&node.run(compact(9)), CommandError::FutureRevision { current: 6 });
    assert_eq!(node.run(compact(4)).result, Ok(Success::Compact { compacted_revision: 4 }));
    assert_rejected(&node.run(compact(4)), CommandError::Compacted { compacted_revision: 4 });
    assert!(matches!(
        node.reader().get(b"a", Some(3)),
        Err(ReadError::Compacted { compacted_revision: 4 })
    ));
    assert!(node.reader().get(b"a", Some(4)).unwrap().1.is_some());
}

#[test]
fn a_pinned_revision_stays_readable_though_it_is_compacted() {
    let mut node = Node::new();
    node.put(b"a", b"old");
    node.put(b"b", b"old");
    let pin = node.reader().pin(None).unwrap();
    node.put(b"a", b"new");
    node.run(delete(b"b"));
    node.run(Body::Compact(Compact { revision: 5 }));
    node.collect_all_garbage();
    let page = node
        .reader()
        .range(&RangeQuery {
            revision: Some(pin.revision),
            ..all_keys()
        })
        .unwrap();
    assert_eq!(page.kvs.iter().map(|kv| &kv.value[..]).collect::<Vec<_>>(), [b"old", b"old"]);
    let revision = pin.revision;
    drop(pin);
    assert!(matches!(node.reader().pin(Some(revision)), Err(ReadError::Compacted { .. })));
}

#[test]
fn garbage_collection_retains_only_live_records() {
    let mut node = Node::new();
    for round in 0..10u8 {
        node.put(b"a", &[round]);
        node.put(b"b", &[round]);
        node.run(delete(b"b"));
    }
    node.compact_all();
    node.collect_all_garbage();
    let rows = |table| {
        let mut rows = 0;
        let all = (std::ops::Bound::Unbounded, std::ops::Bound::Unbounded);
        let count = &mut |_: &[u8], _: &[u8]| {
            rows += 1;
            std::ops::ControlFlow::Continue(())
        };
        node.store.scan(table, all, metcd_core::kv_store::Order::Asc, count).unwrap();
        rows
    };
    assert_eq!(
        (
            rows(metcd_core::kv_store::Table::Index),
            rows(metcd_core::kv_store::Table::Revision)
        ),
        (1, 1)
    );
    assert_eq!(node.reader().logical_bytes(), 1 + 1 + 64);
}
