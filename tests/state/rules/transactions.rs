//! Atomicity and limits of transactions and range deletes.

use super::*;

#[test]
fn comparisons_see_the_initial_state_and_operations_see_earlier_operations() {
    let mut node = Node::new();
    node.put(b"a", b"1");
    let compare = Compare {
        key: Bytes::from_static(b"a"),
        number: 1,
        target: 1,
        ..Compare::default()
    };
    let get = get_span(KeySpan::prefix(b""));
    let all = delete_span(KeySpan::prefix(b""));
    let ops = [
        TxnOpBody::Put(put(b"b", b"2")),
        TxnOpBody::Get(get.clone()),
        TxnOpBody::Delete(all),
        TxnOpBody::Get(get),
    ];
    let then = ops.into_iter().map(txn_op_of).collect();
    let outcome = node.run(Body::Txn(Txn {
        compare: vec![compare],
        then,
        ..Txn::default()
    }));
    let Ok(Success::Txn(TxnResult {
        succeeded: true,
        responses,
    })) = outcome.result
    else {
        panic!("{outcome:?}")
    };
    let counts: Vec<u64> = responses
        .iter()
        .filter_map(|response| match response {
            TxnResponse::Get { count, .. } => Some(*count),
            TxnResponse::Put { .. } | TxnResponse::Delete { .. } | TxnResponse::Txn { .. } => None,
        })
        .collect();
    assert_eq!(counts, [2, 0]);
    assert_eq!(outcome.revision, 3);
}

#[test]
fn txn_with_a_missing_lease_changes_nothing() {
    let mut node = Node::new();
    let outcome = node.run(txn_of(vec![
        TxnOpBody::Put(put(b"a", b"1")),
        TxnOpBody::Put(put_with_lease(b"b", b"1", 99)),
    ]));
    assert_rejected(&outcome, CommandError::LeaseNotFound { id: 99 });
    assert_eq!((node.value(b"a"), node.reader().revision()), (None, 1));
}

#[test]
fn first_failing_operation_decides_the_error_from_level_4() {
    let future = TxnOpBody::Get(metcd_core::state::command::TxnGet {
        span: KeySpan::single(b"a"),
        revision: Some(99),
        ..Default::default()
    });
    let no_lease = TxnOpBody::Put(put_with_lease(b"b", b"1", 99));
    let no_key = TxnOpBody::Put(Put {
        keep_value: true,
        ..put(b"c", b"")
    });
    // The order of precedence below level 4.
    let failing = [
        (future, CommandError::FutureRevision { current: 1 }),
        (no_lease, CommandError::LeaseNotFound { id: 99 }),
        (no_key, CommandError::NotFound),
    ];
    for level in [3, 4] {
        let mut node = Node::at_level(level);
        for (first, second) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
            let outcome = node.run(txn_of(vec![failing[first].0.clone(), failing[second].0.clone()]));
            let reported = if level == 4 { first } else { first.min(second) };
            assert_eq!(refusal(&outcome), Some(&failing[reported].1), "level {level}: {first}, {second}");
        }
    }
}

#[test]
fn oversized_range_delete_changes_nothing() {
    let mut node = Node::new();
    node.put(b"a", b"1");
    node.put(b"b", b"1");
    let too_many = delete_at_most(KeySpan::prefix(b""), 1);
    let expected = CommandError::RangeTooLarge { keys: 2, max: 1 };
    assert_eq!(refusal(&node.run(Body::DeleteRange(too_many.clone()))), Some(&expected));
    assert_eq!(refusal(&node.run(txn_of(vec![TxnOpBody::Delete(too_many)]))), Some(&expected));
    assert_eq!(node.reader().revision(), 3);
}

#[test]
fn txn_over_the_response_or_scan_limit_changes_nothing() {
    let mut node = Node::new();
    for key in [b"a", b"b"] {
        node.put(key, &[b'v'; 500]);
    }
    let get = |count_only, keys_only, limit| {
        TxnOpBody::Get(metcd_core::state::command::TxnGet {
            span: KeySpan::prefix(b""),
            count_only,
            keys_only,
            limit,
            ..Default::default()
        })
    };
    let mut run = |ops: Vec<TxnOpBody>| {
        let Body::Txn(txn) = txn_of(ops) else { panic!("a txn") };
        node.run(Body::Txn(Txn {
            max_response_bytes: 1000,
            max_keys: 4,
            ..txn
        }))
        .result
    };
    let write = || TxnOpBody::Put(put(b"c", b"1"));
    assert_eq!(
        run(vec![write(), get(false, false, 0)]),
        Err(CommandError::ResponseTooLarge { max: 1000 })
    );
    assert!(run(vec![get(false, false, 1)]).is_ok());
    assert!(run(vec![get(false, true, 0)]).is_ok());
    assert!(run(vec![get(true, false, 0), get(true, false, 0)]).is_ok());
    let three = vec![write(), get(true, false, 0), get(true, false, 0), get(true, false, 0)];
    assert_eq!(run(three), Err(CommandError::TooManyKeys { max: 4 }));
    let deletes = TxnOpBody::Delete(delete_span(KeySpan::prefix(b"")));
    assert_eq!(
        run(vec![get(true, false, 0), get(true, false, 0), deletes]),
        Err(CommandError::TooManyKeys { max: 4 })
    );
    assert_eq!((node.value(b"c"), node.reader().revision()), (None, 3), "nothing was applied");
}

/// As in etcd, the nested comparison sees the state before the outer put, and gets see all earlier operations.
#[test]
fn nested_txn_is_evaluated_first_and_executed_in_order() {
    let mut node = Node::at_level(2);
    let absent = |key: &'static [u8]| Compare {
        key: Bytes::from_static(key),
        target: CompareTarget::Version as i32,
        ..Compare::default()
    };
    let ops = |ops: Vec<TxnOpBody>| ops.into_iter().map(txn_op_of).collect();
    let all = || TxnOpBody::Get(get_span(KeySpan::prefix(b"")));
    let inner = Txn {
        compare: vec![absent(b"a")],
        then: ops(vec![all(), TxnOpBody::Put(put(b"a", b"again")), TxnOpBody::Put(put(b"b", b"1"))]),
        ..Txn::default()
    };
    let outcome = node.run(txn_of(vec![TxnOpBody::Put(put(b"a", b"1")), TxnOpBody::Txn(inner), all()]));
    let Ok(Success::Txn(TxnResult { responses, .. })) = &outcome.result else {
        panic!("{outcome:?}")
    };
    let count = |response: &TxnResponse| {
        let TxnResponse::Get { count, .. } = response else {
            panic!("{response:?}")
        };
        *count
    };
    let TxnResponse::Txn {
        succeeded: true,
        responses: inner,
    } = &responses[1]
    else {
        panic!("{responses:?}")
    };
    assert_eq!((count(&inner[0]), count(&responses[2]), outcome.revision), (1, 2, 2));

    // The key that was written twice has two events and one live version.
    let kv = node.reader().get(b"a", None).unwrap().1.unwrap();
    assert_eq!((&kv.value[..], kv.version, kv.mod_revision), (&b"again"[..], 2, 2));
    let mut watcher = node.reader().watch(crate::support::everything(true), 1).unwrap();
    let changes = crate::support::drain(&mut watcher);
    let values: Vec<&[u8]> = changes[0].events.iter().map(|event| &event.kv.value[..]).collect();
    assert_eq!(values, [&b"1"[..], b"again", b"1"]);
}

/// Locks and elections find their first waiter by sorting on the create revision.
#[test]
fn get_filters_and_sorts_before_the_limit_and_reads_past_revisions() {
    let mut node = Node::at_level(2);
    for key in [b"c", b"a", b"b"] {
        node.put(key, b"1");
    }
    node.put(b"a", b"2");
    let get = |get: TxnGet| {
        TxnOpBody::Get(TxnGet {
            span: KeySpan::prefix(b""),
            ..get
        })
    };
    let by = |sort_by: SortBy, descending, limit| {
        get(TxnGet {
            sort_by: sort_by as i32,
            descending,
            limit,
            ..TxnGet::default()
        })
    };
    let old = RevisionFilter {
        max_mod: Some(4),
        ..RevisionFilter::default()
    };
    let gets = [
        by(SortBy::CreateRevision, false, 1),
        by(SortBy::ModRevision, true, 2),
        by(SortBy::Value, true, 1),
        get(TxnGet {
            filter: Some(old),
            limit: 2,
            ..TxnGet::default()
        }),
        get(TxnGet {
            revision: Some(3),
            ..TxnGet::default()
        }),
    ];
    let put_before = [TxnOpBody::Put(put(b"d", b"0"))];
    let ops: Vec<TxnOpBody> = put_before.into_iter().chain(gets.clone()).collect();
    // Run the gets in a write transaction, then in a read-only transaction.
    let found = |result: &Result<Success, CommandError>| -> Vec<(String, u64, bool)> {
        let Ok(Success::Txn(TxnResult { responses, .. })) = result else {
            panic!("{result:?}")
        };
        let get = |response: &TxnResponse| {
            let TxnResponse::Get { kvs, count, more } = response else {
                return None;
            };
            let keys = kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned());
            Some((keys.collect(), *count, *more))
        };
        responses.iter().filter_map(get).collect()
    };
    let expect = |keys: [&str; 5], count, more: [bool; 5]| -> Vec<(String, u64, bool)> {
        let counts = [count, count, count, count, 2];
        (0..5).map(|n| (keys[n].to_owned(), counts[n], more[n])).collect()
    };
    let result = node.run(txn_of(ops)).result;
    assert_eq!(
        found(&result),
        expect(["c", "da", "a", "bc", "ac"], 4, [true, true, true, false, false])
    );
    let Body::Txn(reads) = txn_of(gets.to_vec()) else { panic!("a txn") };
    let (revision, result) = node.reader().read_txn(&reads).unwrap();
    assert_eq!(revision, 6);
    assert_eq!(
        found(&result),
        expect(["c", "da", "a", "bc", "ac"], 4, [true, true, true, false, false])
    );
    for (revision, rejected) in [
        (7, CommandError::FutureRevision { current: 6 }),
        (2, CommandError::Compacted { compacted_revision: 3 }),
    ] {
        if revision == 2 {
            node.run(Body::Compact(Compact { revision: 3 }));
        }
        let at = get(TxnGet {
            revision: Some(revision),
            ..TxnGet::default()
        });
        let body = txn_of(vec![at]);
        let Body::Txn(read) = &body else { panic!("a txn") };
        assert_eq!(node.reader().read_txn(read).unwrap().1, Err(rejected.clone()));
        assert_eq!(node.run(body).result, Err(rejected));
    }
}

#[test]
fn comparisons_support_ranges_and_negative_numbers() {
    let mut node = Node::at_level(2);
    for key in [b"a/1", b"a/2"] {
        node.put(key, b"1");
    }
    let mut holds = |prefix: &[u8], target: CompareTarget, op: CompareOp, number: i64, value: &'static str| {
        let compare = Compare {
            span: Some(KeySpan::prefix(prefix)),
            target: target as i32,
            op: op as i32,
            number: number.unsigned_abs(),
            is_negative: number < 0,
            value: value.into(),
            ..Compare::default()
        };
        let txn = Txn {
            compare: vec![compare],
            ..Txn::default()
        };
        match node.run(Body::Txn(txn)).result {
            Ok(Success::Txn(TxnResult { succeeded, .. })) => succeeded,
            other => panic!("{other:?}"),
        }
    };
    assert!(holds(b"a/", CompareTarget::Value, CompareOp::Equal, 0, "1"));
    assert!(
        !holds(b"a/", CompareTarget::CreateRevision, CompareOp::Equal, 2, ""),
        "the second key was created at revision 3"
    );
    assert!(holds(b"none", CompareTarget::CreateRevision, CompareOp::Equal, 0, ""));
    assert!(!holds(b"none", CompareTarget::Value, CompareOp::NotEqual, 0, "1"));
    assert!(holds(b"a/", CompareTarget::Version, CompareOp::Greater, -5, ""));
    assert!(!holds(b"a/", CompareTarget::Version, CompareOp::Equal, -1, ""));
}

#[test]
fn delete_and_put_return_previous_values() {
    let mut node = Node::at_level(2);
    for (key, value) in [(b"a", b"1"), (b"b", b"2")] {
        node.put(key, value);
    }
    let all = DeleteRange {
        span: KeySpan::prefix(b""),
        want_prev: true,
        ..DeleteRange::default()
    };
    let values = |prev: &[KeyValue]| -> Vec<Vec<u8>> { prev.iter().map(|kv| kv.value.to_vec()).collect() };
    let small = DeleteRange {
        max_response_bytes: 100,
        ..all.clone()
    };
    let rejected = node.run(Body::DeleteRange(small)).result;
    assert_eq!(rejected, Err(CommandError::ResponseTooLarge { max: 100 }));
    let replace = put_with_prev(b"a", b"3");
    let result = node
        .run(txn_of(vec![TxnOpBody::Put(replace), TxnOpBody::Delete(all.clone())]))
        .result;
    let Ok(Success::Txn(TxnResult { responses, .. })) = result else {
        panic!("{result:?}")
    };
    let [
        TxnResponse::Put { prev: Some(prev), .. },
        TxnResponse::Delete { deleted: 2, prev: deleted },
    ] = &responses[..]
    else {
        panic!("{responses:?}")
    };
    assert_eq!((&prev.value[..], values(deleted)), (&b"1"[..], vec![b"3".to_vec(), b"2".to_vec()]));
    node.put(b"c", b"4");
    let result = node.run(Body::DeleteRange(all)).result;
    assert!(
        matches!(&result, Ok(Success::DeleteRange(DeleteRangeResult { deleted: 1, prev })) if values(prev) == [b"4"]),
        "{result:?}"
    );
}

/// Members of the previous release accept these transactions, so the limits begin with level 4.
#[test]
fn limits_bound_the_time_for_which_a_txn_blocks_apply() {
    let delete = |span| TxnOpBody::Delete(delete_at_most(span, 3));
    let get = |prefix: &[u8], sort_by: SortBy| {
        TxnOpBody::Get(TxnGet {
            span: KeySpan::prefix(prefix),
            sort_by: sort_by as i32,
            keys_only: true,
            ..TxnGet::default()
        })
    };
    for level in [3, 4] {
        let mut node = Node::at_level(level);
        let keys = ["a1", "a2", "b1", "b2", "c1", "c2", "c3", "c4"];
        keys.iter().for_each(|key| drop(node.put(key.as_bytes(), b"")));
        node.put(b"large", &vec![0; 16 << 20]);
        let mut rejection = |compare, ops| {
            let Body::Txn(txn) = txn_of(ops) else { panic!("a txn") };
            let max_keys = 1_000_000;
            node.run(Body::Txn(Txn { compare, max_keys, ..txn })).result.err()
        };
        let at_level_4 = |error| (level == 4).then_some(error);
        let ranges = [b"a", b"b"].map(|prefix| delete(KeySpan::prefix(prefix)));
        assert_eq!(
            rejection(vec![], ranges.into()),
            at_level_4(CommandError::RangeTooLarge { keys: 4, max: 3 })
        );
        let single_keys = keys[4..].iter().map(|key| delete(KeySpan::single(key.as_bytes())));
        assert_eq!(rejection(vec![], single_keys.collect()), None);

        let too_many = at_level_4(CommandError::TooManyKeys { max: 1_000_000 });
        assert_eq!(rejection(vec![], vec![get(b"large", SortBy::Value); 8]), too_many);
        assert_eq!(rejection(vec![], vec![get(b"large", SortBy::Version); 8]), None);
        let compare = Compare {
            span: Some(KeySpan::prefix(b"large")),
            op: CompareOp::NotEqual as i32,
            ..Compare::default()
        };
        assert_eq!(rejection(vec![compare; 8], vec![]), too_many);
        let puts = (0..1001).map(|n| TxnOpBody::Put(put(format!("new/{n}").as_bytes(), b"")));
        let gets_then_puts = std::iter::repeat_n(get(b"new/", SortBy::Key), 100).chain(puts);
        assert_eq!(rejection(vec![], gets_then_puts.collect()), too_many);
    }
}
