//! Idempotency keys (rule 14).

use super::*;

#[test]
fn idempotency_key_replays_the_first_result_without_changes() {
    let mut node = Node::new();
    let first = node.run_with(Body::Put(put(b"a", b"1")), idempotency("k", b"f", 10));
    node.put(b"a", b"2");
    let again = node.run_with(Body::Put(put(b"a", b"1")), idempotency("k", b"f", 10));
    assert_eq!(again, CommandResult { replayed: true, ..first });
    assert_eq!(node.value(b"a").as_deref(), Some(&b"2"[..]));
    let other = node.run_with(Body::Put(put(b"a", b"3")), idempotency("k", b"another request", 10));
    assert_rejected(&other, CommandError::IdempotencyKeyReused);
}

#[test]
fn result_size_counts_towards_the_table_limit() {
    let mut node = Node::new();
    node.put(b"a", &[b'v'; 1000]);
    let bounded = |key| metcd_core::state::command::Idempotency {
        max_bytes: 1000,
        ..idempotency(key, b"f", 10)
    };
    let with_prev = |value: &'static [u8]| Body::Put(put_with_prev(b"a", value));
    assert!(node.run_with(with_prev(b"1"), bounded("1")).result.is_ok());
    let rejected = node.run_with(with_prev(b"2"), bounded("2"));
    assert_rejected(&rejected, CommandError::IdempotencyTableFull);
    assert!(
        node.run_with(with_prev(b"1"), bounded("1")).replayed,
        "stored results are still replayed"
    );
    let up_to_stamp = node.reader().oldest_idempotency_stamp().unwrap();
    node.run(Body::Evict(evict_up_to(up_to_stamp, TERM)));
    assert!(node.run_with(with_prev(b"2"), bounded("2")).result.is_ok());
}

#[test]
fn full_idempotency_table_rejects_new_keys_until_eviction() {
    let mut node = Node::new();
    node.run_with(delete(b"none"), idempotency("1", b"f", 1));
    let rejected = node.run_with(Body::Put(put(b"a", b"1")), idempotency("2", b"f", 1));
    assert_rejected(&rejected, CommandError::IdempotencyTableFull);
    assert_eq!((node.value(b"a"), node.reader().idempotency_len()), (None, 1));
    let up_to_stamp = node.reader().oldest_idempotency_stamp().unwrap();
    node.run(Body::Evict(evict_up_to(up_to_stamp - 1, TERM)));
    node.run(Body::Evict(evict_up_to(up_to_stamp, TERM + 1)));
    assert_eq!(node.reader().idempotency_len(), 1);
    node.run(Body::Evict(evict_up_to(up_to_stamp, TERM)));
    assert_eq!(node.reader().idempotency_len(), 0);
    assert!(created(&node.run_with(Body::Put(put(b"a", b"1")), idempotency("2", b"f", 1))));
}

/// Puts the number of a write in a client session. The table has space for one plain key.
fn put_in_session(node: &mut Node, session: u64, number: u64) -> CommandResult {
    let key = format!("metcd-session:{session:032x}:{number}");
    node.run_with(Body::Put(put(b"a", number.to_string().as_bytes())), idempotency(&key, b"f", 1))
}

#[test]
fn rule_14_session_has_one_record_and_rejects_delayed_duplicates() {
    let mut node = Node::at_level(FEATURE_LEVEL);
    node.run_with(delete(b"none"), idempotency("fills the table", b"f", 1));
    for number in 1..=50 {
        let first = put_in_session(&mut node, 7, number);
        assert!(first.result.is_ok() && !first.replayed, "{first:?}");
        assert_eq!(put_in_session(&mut node, 7, number), CommandResult { replayed: true, ..first });
    }
    let bytes = node.reader().idempotency_bytes();
    node.state = State::open(node.store.clone()).unwrap();
    let reader = node.reader();
    assert_eq!(
        (reader.idempotency_len(), reader.idempotency_sessions(), reader.idempotency_bytes()),
        (1, 1, bytes)
    );
    assert_rejected(&put_in_session(&mut node, 7, 49), CommandError::IdempotencyKeyReused);
    assert_eq!(node.value(b"a").as_deref(), Some(&b"50"[..]));
    // A full store admits only the retry.
    let stored = [50, 51].map(|number| reader.has_stored_result(&format!("metcd-session:{:032x}:{number}", 7), None));
    assert_eq!(stored, [true, false]);

    // The retention counts from the last write.
    let up_to_stamp = node.time_ms;
    assert!(put_in_session(&mut node, 7, 60).result.is_ok());
    node.run(Body::Evict(evict_up_to(up_to_stamp, TERM)));
    assert!(put_in_session(&mut node, 7, 60).replayed);
    node.run(Body::Evict(evict_up_to(u64::MAX, TERM)));
    assert_eq!((reader.idempotency_sessions(), reader.idempotency_bytes()), (0, 0));
}

#[test]
fn rule_14_session_continues_across_an_upgrade() {
    let mut node = Node::of(Arc::new(MemoryStore::new()), &[1]);
    assert!(created(&put_in_session(&mut node, 7, 1)));
    assert_rejected(&put_in_session(&mut node, 7, 2), CommandError::IdempotencyTableFull);
    node.run(Body::MemberUpdate(MemberUpdate {
        id: 1,
        feature_level: Some(FEATURE_LEVEL),
        ..MemberUpdate::default()
    }));
    assert!(put_in_session(&mut node, 7, 2).result.is_ok());
    assert!(put_in_session(&mut node, 7, 1).replayed);
    assert_eq!(node.value(b"a").as_deref(), Some(&b"2"[..]));
}
