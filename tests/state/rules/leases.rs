//! Lease revocation, expiry and ownership.

use super::*;

#[test]
fn revoking_a_lease_deletes_its_keys_in_one_revision() {
    let mut node = Node::new();
    let id = lease_of(&node.run(Body::LeaseGrant(LeaseGrant { ttl_ms: 5000, id: 0 })));
    for key in [b"a", b"b"] {
        node.run(Body::Put(put_with_lease(key, b"1", id)));
    }
    assert_eq!(node.reader().lease_keys(id).unwrap(), [&b"a"[..], &b"b"[..]]);
    let outcome = node.run(Body::LeaseRevoke(LeaseRevoke { id }));
    assert_eq!((outcome.revision, outcome.result), (4, Ok(Success::LeaseRevoke { deleted: 2 })));
    assert_eq!((node.value(b"a"), node.reader().lease(id)), (None, None));
}

#[test]
fn an_expiry_decided_in_another_term_is_void() {
    let mut node = Node::new();
    let id = lease_of(&node.run(Body::Put(put_with_ttl(b"a", b"1", 5000))));
    assert_rejected(&node.run(Body::LeaseExpire(LeaseExpire { id, term: TERM - 1 })), CommandError::Void);
    assert!(node.value(b"a").is_some());
    node.run(Body::LeaseExpire(LeaseExpire { id, term: TERM }));
    assert_eq!(node.value(b"a"), None);
}

#[test]
fn owned_lease_is_removed_when_its_key_is_overwritten_or_deleted() {
    let endings: [fn() -> Body; 4] = [
        || Body::Put(put(b"a", b"2")),
        || Body::Put(put_with_ttl(b"a", b"2", 9000)),
        || delete(b"a"),
        || txn_of(vec![TxnOpBody::Delete(delete_span(KeySpan::prefix(b"a")))]),
    ];
    for end in endings {
        let mut node = Node::new();
        let id = lease_of(&node.run(Body::Put(put_with_ttl(b"a", b"1", 5000))));
        assert_eq!(node.state.take_lease_changes(), [LeaseChange::Granted { id, ttl_ms: 5000 }]);
        node.run(end());
        assert!(node.state.take_lease_changes().contains(&LeaseChange::Removed { id }));
        assert_eq!(node.reader().lease(id), None);
        assert_eq!(node.reader().lease_keys(id).unwrap(), Vec::<Bytes>::new());
    }
}

#[test]
fn rejected_put_with_ttl_creates_no_lease() {
    let mut node = Node::new();
    node.put(b"a", b"1");
    let conditions = Some(metcd_core::state::command::Conditions {
        if_none_match_any: true,
        ..Default::default()
    });
    let outcome = node.run(Body::Put(Put {
        ttl_ms: 5000,
        conditions,
        ..put(b"a", b"2")
    }));
    assert_rejected(&outcome, CommandError::PreconditionFailed { current: Some(2) });
    assert_eq!(node.reader().leases(), []);
}

#[test]
fn other_keys_cannot_attach_to_an_owned_lease() {
    let mut node = Node::new();
    let id = lease_of(&node.run(Body::Put(put_with_ttl(b"a", b"1", 5000))));
    let outcome = node.run(Body::Put(put_with_lease(b"b", b"1", id)));
    assert_rejected(&outcome, CommandError::LeaseNotFound { id });
}

#[test]
fn assigned_lease_ids_are_never_used_again() {
    let mut node = Node::new();
    node.run(Body::LeaseGrant(LeaseGrant { ttl_ms: 1, id: 2 }));
    let first = lease_of(&node.run(Body::LeaseGrant(LeaseGrant { ttl_ms: 1, id: 0 })));
    node.run(Body::LeaseRevoke(LeaseRevoke { id: first }));
    let second = lease_of(&node.run(Body::LeaseGrant(LeaseGrant { ttl_ms: 1, id: 0 })));
    assert!(second != first && second != 2);
    assert_rejected(
        &node.run(Body::LeaseGrant(LeaseGrant { ttl_ms: 1, id: second })),
        CommandError::LeaseExists { id: second },
    );
}

/// A member of the previous release deletes each lease in one revision, so the steps begin with level 4.
#[test]
#[ignore = "extended: writes many keys"]
fn a_large_lease_is_deleted_in_steps() {
    use metcd_core::state::lease::{MAX_ATOMIC_KEYS, STEP_KEYS};
    let mut node = Node::at_level(3);
    let (id, count) = (1, MAX_ATOMIC_KEYS + 1);
    node.run(Body::LeaseGrant(LeaseGrant { ttl_ms: 5000, id }));
    let attach = |n: usize| put_with_lease(&n.to_be_bytes(), b"", id);
    node.run(txn_of((0..count).map(attach).map(TxnOpBody::Put).collect()));
    let restored = |node: &Node| {
        let store = Arc::new(MemoryStore::new());
        store.write(batch_of(node.records())).unwrap();
        let state = State::open(store.clone()).unwrap();
        Node { store, state, ..*node }
    };
    let mut upgraded = restored(&node);
    let revoke = Body::LeaseRevoke(LeaseRevoke { id });
    let all = Ok(Success::LeaseRevoke { deleted: count as u64 });
    assert_eq!((node.run(revoke.clone()).result, node.reader().lease(id)), (all.clone(), None));

    for member in 1..=3 {
        upgraded.run(Body::MemberUpdate(MemberUpdate {
            id: member,
            feature_level: Some(4),
            ..MemberUpdate::default()
        }));
    }
    assert_eq!(upgraded.run(revoke).result, all);
    assert_eq!(upgraded.state.take_lease_changes(), [LeaseChange::Granted { id, ttl_ms: 0 }]);
    upgraded.state = State::open(upgraded.store.clone()).unwrap();
    let reader = upgraded.reader();
    assert_eq!(
        (reader.lease(id).unwrap().ttl_ms, reader.count_lease_keys(id, count)),
        (0, count - STEP_KEYS)
    );
    assert_rejected(&upgraded.run(Body::Put(attach(0))), CommandError::LeaseNotFound { id });
    upgraded.run(Body::LeaseExpire(LeaseExpire { id, term: TERM }));
    assert_eq!((reader.lease(id), reader.range(&all_keys()).unwrap().kvs), (None, vec![]));
}
