//! Revisions and key versions.

use super::*;

#[test]
fn an_empty_store_is_at_revision_1_and_each_request_that_changes_something_adds_one() {
    let mut node = Node::new();
    assert_eq!(node.reader().revision(), 1);
    assert_eq!(node.put(b"a", b"1").revision, 2);
    let both = txn_of(vec![TxnOpBody::Put(put(b"a", b"2")), TxnOpBody::Put(put(b"b", b"2"))]);
    assert_eq!(node.run(both).revision, 3);
    assert_eq!(node.run(delete_prefix(b"")).revision, 4);
}

#[test]
fn commands_without_key_changes_keep_the_revision() {
    let mut node = Node::new();
    node.put(b"a", b"1");
    assert_rejected(&node.run(delete(b"none")), CommandError::NotFound);
    node.run(delete_prefix(b"none"));
    node.run(txn_of(Vec::new()));
    node.run(Body::LeaseGrant(LeaseGrant { ttl_ms: 1, id: 0 }));
    assert_eq!(node.reader().revision(), 2);
}

#[test]
fn version_counts_from_1_again_after_a_delete() {
    let mut node = Node::new();
    node.put(b"a", b"1");
    node.put(b"a", b"2");
    assert_eq!(node.reader().get(b"a", None).unwrap().1.unwrap().version, 2);
    node.run(delete(b"a"));
    assert!(created(&node.put(b"a", b"3")));
    let kv = node.reader().get(b"a", None).unwrap().1.unwrap();
    assert_eq!((kv.version, kv.create_revision, kv.mod_revision), (1, 5, 5));
}

#[test]
fn put_returns_the_previous_value_from_the_same_entry() {
    let mut node = Node::new();
    let want_prev = |value: &[u8]| Body::Put(put_with_prev(b"a", value));
    let outcomes = node.apply(&payload(1, 1, 1, vec![command(1, want_prev(b"1")), command(2, want_prev(b"2"))]));
    let prev_of = |outcome: &CommandResult| match &outcome.result {
        Ok(Success::Put(PutResult { prev, .. })) => prev.as_ref().map(|kv| kv.value.clone()),
        other => panic!("{other:?}"),
    };
    assert_eq!(prev_of(&outcomes[0]), None);
    assert_eq!(prev_of(&outcomes[1]), Some(Bytes::from_static(b"1")));
}

#[test]
fn put_can_keep_the_value_or_lease_of_an_existing_key() {
    let mut node = Node::at_level(2);
    let lease = lease_of(&node.run(Body::LeaseGrant(LeaseGrant { ttl_ms: 9000, id: 0 })));
    let keep = |value: &[u8], keep_value, keep_lease| Put {
        keep_value,
        keep_lease,
        ..put(b"a", value)
    };
    for (keep_value, keep_lease) in [(true, false), (false, true)] {
        let missing = keep(b"", keep_value, keep_lease);
        assert_rejected(&node.run(Body::Put(missing.clone())), CommandError::NotFound);
        assert_rejected(&node.run(txn_of(vec![TxnOpBody::Put(missing)])), CommandError::NotFound);
    }
    node.run(Body::Put(put_with_lease(b"a", b"1", lease)));
    let mut seen = |put: Put| {
        node.run(Body::Put(put));
        let kv = node.reader().get(b"a", None).unwrap().1.unwrap();
        (kv.value.to_vec(), kv.lease, kv.version)
    };
    assert_eq!(seen(keep(b"2", false, true)), (b"2".to_vec(), lease, 2));
    assert_eq!(seen(keep(b"", true, false)), (b"2".to_vec(), 0, 3));
}
