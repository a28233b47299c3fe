//! A command is applied exactly once, even if it is proposed repeatedly (rules 13 to 15).

use super::*;

#[test]
fn duplicate_command_is_applied_once_and_returns_its_first_result() {
    let mut node = Node::new();
    let first = node.apply(&payload(1, 1, 1, vec![command(1, Body::Put(put(b"a", b"1")))]));
    node.apply(&payload(2, 1, 1, vec![command(1, Body::Put(put(b"a", b"2")))]));
    let again = node.apply(&payload(1, 1, 1, vec![command(1, Body::Put(put(b"a", b"1")))]));
    assert_eq!(again, [replay_of(&first[0])]);
    assert_eq!(node.value(b"a").as_deref(), Some(&b"2"[..]));
}

#[test]
fn duplicate_command_without_a_stored_result_returns_already_applied() {
    let mut node = Node::new();
    let range = payload(1, 1, 1, vec![command(1, delete_prefix(b"x"))]);
    node.apply(&range);
    assert_rejected(&node.apply(&range)[0], CommandError::AlreadyApplied);
}

/// After a leader change, a request is proposed again and its caller still needs the result.
#[test]
fn duplicate_txn_returns_its_first_result_unless_it_contains_previous_values() {
    let mut node = Node::at_level(2);
    let mut twice = |body: Body| {
        let once = payload(1, 1, node.seq, vec![command(node.seq, body)]);
        node.seq += 1;
        let first = node.apply(&once).pop().unwrap();
        // Restart the state and apply another member's write in between.
        node.state = State::open(node.store.clone()).unwrap();
        node.apply(&payload(2, node.seq, 1, vec![command(1, Body::Put(put(b"k", b"of another")))]));
        let again = node.apply(&once).pop().unwrap();
        assert!(again.replayed);
        (first, again)
    };
    let update = |then: TxnOpBody| {
        let (get, compare) = (
            get_span(KeySpan::single(b"k")),
            Compare {
                key: "k".into(),
                target: CompareTarget::ModRevision as i32,
                ..Compare::default()
            },
        );
        let op = |body| vec![txn_op_of(body)];
        Body::Txn(Txn {
            compare: vec![compare],
            then: op(then),
            or_else: op(TxnOpBody::Get(get)),
            ..Txn::default()
        })
    };
    let created = twice(update(TxnOpBody::Put(put(b"k", b"1"))));
    assert!(matches!(&created.0.result, Ok(Success::Txn(TxnResult { succeeded: true, .. }))));
    assert_eq!(created.0.result, created.1.result);
    // The get of a failed transaction returns the original value, although the key has changed.
    let failed = twice(update(TxnOpBody::Put(put(b"k", b"2"))));
    assert!(
        matches!(&failed.0.result, Ok(Success::Txn(TxnResult { succeeded: false, responses })) if matches!(&responses[..], [TxnResponse::Get { kvs, .. }] if kvs.len() == 1))
    );
    assert_eq!((&failed.0.result, failed.0.revision), (&failed.1.result, failed.1.revision));
    let granted = twice(Body::LeaseGrant(LeaseGrant { ttl_ms: 1, id: 0 }));
    assert_eq!(granted.0.result, granted.1.result);
    let replaced = twice(txn_of(vec![TxnOpBody::Put(put_with_prev(b"k", b"3"))]));
    assert_rejected(&replaced.1, CommandError::AlreadyApplied);
}

#[test]
fn below_the_low_water_mark_nothing_is_applied() {
    let mut node = Node::new();
    node.apply(&payload(1, 1, 1000, vec![command(1000, Body::Put(put(b"a", b"1")))]));
    let late = node.apply(&payload(1, 1, 5, vec![command(999, Body::Put(put(b"a", b"late")))]));
    assert_eq!(late, []);
    assert_eq!(node.value(b"a").as_deref(), Some(&b"1"[..]));
}

#[test]
fn a_newer_boot_supersedes_the_older_one() {
    let mut node = Node::new();
    node.apply(&payload(1, 7, 1, vec![command(1, Body::Put(put(b"a", b"7")))]));
    let newer = node.apply(&payload(1, 8, 1, vec![command(1, Body::Put(put(b"a", b"8")))]));
    assert!(!newer[0].replayed);
    assert_eq!(node.apply(&payload(1, 7, 1, vec![command(2, Body::Put(put(b"a", b"old")))])), []);
    assert_eq!(node.value(b"a").as_deref(), Some(&b"8"[..]));
}

#[test]
fn newest_boot_ids_are_published_and_survive_a_restart() {
    let mut node = Node::new();
    assert_eq!(node.reader().boots().len(), 0);
    // An empty payload also registers a boot.
    node.apply(&payload(1, 7, 1, vec![]));
    node.apply(&payload(2, 3, 1, vec![command(1, Body::Put(put(b"a", b"3")))]));
    node.apply(&payload(1, 8, 1, vec![]));
    node.apply(&payload(1, 7, 1, vec![]));
    let known = [(1, 8), (2, 3)];
    assert!(node.reader().boots().iter().map(|(id, boot)| (*id, *boot)).eq(known));
    node.state = State::open(node.store.clone()).unwrap();
    assert!(node.reader().boots().iter().map(|(id, boot)| (*id, *boot)).eq(known));
}

/// The watchdog must see progress even during an expensive entry.
#[test]
fn each_command_of_an_entry_reports_progress() {
    let mut node = Node::new();
    let commands = (1..=30).map(|seq| command(seq, Body::Put(put(b"a", b"1")))).collect();
    let entry = crate::support::entry(node.next_index(), 1, &payload(1, 1, 1, commands));
    let signs = std::cell::Cell::new(0);
    node.state.apply_watched(&[entry], &|| signs.set(signs.get() + 1)).unwrap();
    assert_eq!(signs.get(), 30);
}

#[test]
fn a_large_command_reports_progress_while_it_reads_and_writes() {
    let store = Arc::new(crate::observed::ObservedStore::default());
    let mut node = Node::of(store.clone(), &[1]);
    node.run(txn_of((0..10_000u32).map(|n| TxnOpBody::Put(put(&n.to_be_bytes(), b""))).collect()));
    let entry = entry(node.next_index(), 1, &payload(1, 1, 2, vec![command(2, delete_prefix(b""))]));
    store.batches.lock().clear();
    // The number of signs after each number of writes.
    let signs = std::cell::RefCell::new([0; 3]);
    let pulse = || signs.borrow_mut()[store.batches.lock().len()] += 1;
    node.state.apply_watched(&[entry], &pulse).unwrap();
    let signs = signs.into_inner();
    assert!(signs[0] >= 20_000 && signs[1..] == [1, 1], "{signs:?}");
    assert_eq!(node.reader().range(&all_keys()).unwrap().kvs, []);
}

#[test]
fn sessions_survive_a_restart_of_the_state() {
    let mut node = Node::new();
    let commands: Vec<_> = (1..=700)
        .map(|seq| command(seq, Body::Put(put(b"a", &seq.to_be_bytes()))))
        .collect();
    node.apply(&payload(1, 1, 1, commands.clone()));
    let revision = node.reader().revision();
    node.state = State::open(node.store.clone()).unwrap();
    let again = node.apply(&payload(1, 1, 300, commands));
    assert_eq!(again.len(), 401);
    assert!(again.iter().all(|outcome| outcome.replayed));
    assert_eq!(node.reader().revision(), revision);
    let sessions = node
        .records()
        .into_iter()
        .filter(|record| record.table == metcd_core::kv_store::Table::Session)
        .count();
    assert_eq!(sessions, 1 + 2, "a header, and the blocks that hold 300 to 700");
}

#[test]
fn results_below_the_low_water_mark_are_deleted_from_their_block_since_level_3() {
    let commands: Vec<_> = (1..=200).map(|seq| command(seq, Body::Put(put(b"a", b"1")))).collect();
    let session_bytes = |node: &Node| -> usize {
        let records = node.records().into_iter();
        let sessions = records.filter(|record| record.table == metcd_core::kv_store::Table::Session);
        sessions.map(|record| record.value.len()).sum()
    };
    for (level, is_trimmed) in [(2, false), (3, true)] {
        let mut node = Node::at_level(level);
        node.apply(&payload(1, 1, 1, commands.clone()));
        let (revision, before) = (node.reader().revision(), session_bytes(&node));
        node.apply(&payload(1, 1, 198, Vec::new()));
        assert_eq!(session_bytes(&node) < before / 10, is_trimmed, "level {level}");

        node.state = State::open(node.store.clone()).unwrap();
        let again = node.apply(&payload(1, 1, 1, commands.clone()));
        let again: Vec<_> = again.iter().map(|outcome| (outcome.replayed, outcome.revision)).collect();
        assert_eq!(again, [revision - 2, revision - 1, revision].map(|revision| (true, revision)));
        assert_eq!(node.reader().revision(), revision);
    }
}
