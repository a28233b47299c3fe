//! Watches: ordered, unique, atomic, gap-free, resumable (rule 29).

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use metcd_core::state::StateError;
use metcd_core::state::command::{Body, Compact, KeySpan, RevisionJump};
use metcd_core::state::history::HistoryQuery;
use metcd_core::state::outcome::Success;
use metcd_core::state::reader::{RangeQuery, ReadError};
use metcd_core::state::watch::{Changes, EventKind, LargeRevision, PrevValues, WatchFilter, WatchMark, Watcher};

use crate::support::{
    Node, all_keys, batch_of, command, delete, delete_prefix, delete_span, drain, everything, history_query, key_range, payload, put,
    txn_op_of,
};

fn prefix(prefix: &[u8]) -> WatchFilter {
    WatchFilter {
        span: KeySpan::prefix(prefix),
        ..everything(false)
    }
}

fn revisions(changes: &[metcd_core::state::watch::RevisionEvents]) -> Vec<u64> {
    changes.iter().map(|change| change.revision).collect()
}

/// Puts `key` `count` times in one entry.
fn put_many(node: &mut Node, key: &[u8], count: u64) {
    let commands = (0..count)
        .map(|n| command(node.seq + n, Body::Put(put(key, &n.to_be_bytes()))))
        .collect();
    let low_water = node.seq;
    node.seq += count;
    node.apply(&payload(1, 1, low_water, commands));
}

#[test]
fn watch_delivers_each_later_revision_once() {
    let mut node = Node::new();
    node.put(b"a", b"1");
    let mut watcher = node.reader().watch(everything(false), 1).unwrap();
    node.put(b"a", b"2");
    assert_eq!(revisions(&drain(&mut watcher)), [2, 3]);
    assert_eq!(revisions(&drain(&mut watcher)), [] as [u64; 0]);
    assert!(matches!(
        node.reader().watch(everything(false), 4),
        Err(ReadError::FutureRevision { revision: 4, current: 3 })
    ));
}

#[test]
fn events_of_one_revision_are_delivered_together() {
    let mut node = Node::new();
    (b'a'..=b'e').for_each(|key| drop(node.put(&[key], b"1")));
    let mut watcher = node.reader().watch(everything(true), 6).unwrap();
    node.run(delete_prefix(b""));
    let changes = drain(&mut watcher);
    assert_eq!((changes.len(), changes[0].events.len()), (1, 5));
    assert!(
        changes[0]
            .events
            .iter()
            .all(|event| event.kind == EventKind::Delete && event.prev.as_ref().unwrap().value == "1")
    );
}

#[test]
fn filter_selects_keys_and_event_types() {
    let mut node = Node::new();
    let reader = node.reader();
    let mut puts = reader
        .watch(
            WatchFilter {
                deletes: false,
                ..everything(false)
            },
            1,
        )
        .unwrap();
    let mut deletes = reader
        .watch(
            WatchFilter {
                puts: false,
                ..everything(false)
            },
            1,
        )
        .unwrap();
    let mut single = reader
        .watch(
            WatchFilter {
                span: KeySpan::single(b"a"),
                ..everything(false)
            },
            1,
        )
        .unwrap();
    let span = key_range("b", "d");
    let mut range = reader.watch(WatchFilter { span, ..everything(false) }, 1).unwrap();
    for key in [&b"a"[..], b"a\0", b"b", b"c", b"d"] {
        node.put(key, b"1");
    }
    node.run(delete(b"a"));
    assert_eq!(revisions(&drain(&mut puts)), [2, 3, 4, 5, 6]);
    assert_eq!(revisions(&drain(&mut deletes)), [7]);
    assert_eq!(revisions(&drain(&mut single)), [2, 7]);
    assert_eq!(revisions(&drain(&mut range)), [4, 5]);
    assert!([&puts, &deletes, &single, &range].iter().all(|watcher| watcher.position() == 7));
}

#[test]
fn idle_watch_position_advances_up_to_the_next_pending_change() {
    let mut node = Node::new();
    let mut watcher = node.reader().watch(prefix(b"mine/"), 1).unwrap();
    node.put(b"other", b"1");
    assert!(watcher.next().now_or_never().is_none());
    node.put(b"other", b"2");
    assert_eq!(watcher.position(), 3);
    node.put(b"mine/a", b"1");
    node.put(b"other", b"3");
    assert_eq!(watcher.position(), 3);
    assert_eq!(revisions(&drain(&mut watcher)), [4]);
    assert_eq!(watcher.position(), 5);
}

#[test]
fn idle_watch_survives_compaction_of_unrelated_changes() {
    let mut node = Node::new();
    let mut watcher = node.reader().watch(prefix(b"mine/"), 1).unwrap();
    put_many(&mut node, b"other", 100);
    node.run(Body::Compact(Compact { revision: 90 }));
    node.collect_all_garbage();
    node.put(b"mine/a", b"1");
    assert_eq!(revisions(&drain(&mut watcher)), [102]);
}

#[test]
fn a_watch_that_fell_far_behind_reads_every_change_from_history() {
    let mut node = Node::new();
    let mut watcher = node.reader().watch(prefix(b"mine"), 1).unwrap();
    for _ in 0..20 {
        put_many(&mut node, b"mine", 1000);
        put_many(&mut node, b"other", 500);
    }
    let seen = revisions(&drain(&mut watcher));
    let expected: Vec<u64> = (0..20).flat_map(|round| (0..1000).map(move |n| 2 + round * 1500 + n)).collect();
    assert_eq!(seen, expected);
    assert_eq!(watcher.position(), node.reader().revision());
}

#[test]
fn watch_behind_the_compacted_revision_fails() {
    let mut node = Node::new();
    let mut behind = node.reader().watch(everything(false), 1).unwrap();
    put_many(&mut node, b"a", 2000);
    node.run(Body::Compact(Compact { revision: 1900 }));
    node.collect_all_garbage();
    let rejected = behind.next().now_or_never().unwrap();
    assert!(matches!(rejected, Err(ReadError::Compacted { compacted_revision: 1900 })));
    assert!(matches!(
        node.reader().watch(everything(false), 1899),
        Err(ReadError::Compacted { .. })
    ));
    let mut at = node.reader().watch(everything(false), 1900).unwrap();
    assert_eq!(drain(&mut at).len(), 101);
}

/// An up-to-date watch must not fail because of the compaction that a revision jump causes.
#[test]
fn revision_jump_compacts_history_and_open_watches_continue() {
    let mut node = Node::at_level(2);
    node.put(b"a", b"1");
    node.put(b"b", b"1");
    let mut open = node.reader().watch(everything(true), 3).unwrap();
    let leap = |revision| Body::RevisionJump(RevisionJump { revision });
    let compacted_revision = 5_000;
    let leapt = node.run(leap(5_000));
    assert_eq!((leapt.revision, leapt.result), (5_000, Ok(Success::Compact { compacted_revision })));
    for revision in [4, 5_000] {
        let again = node.run(leap(revision));
        assert_eq!((again.revision, again.result), (5_000, Ok(Success::Compact { compacted_revision })));
    }
    assert!(drain(&mut open).is_empty());
    for after in [2, 3, 4_000, 4_998] {
        let rejected = node.reader().watch(everything(false), after);
        assert!(
            matches!(rejected, Err(ReadError::Compacted { compacted_revision: 5_000 })),
            "after {after}"
        );
    }
    node.state.reload().unwrap();
    node.collect_all_garbage();
    assert_eq!(node.put(b"a", b"2").revision, 5_001);
    assert_eq!(revisions(&drain(&mut open)), [5_001]);
    assert!(node.reader().get(b"b", Some(5_000)).unwrap().1.is_some());
}

/// The jump and later writes can occur before the watcher polls.
#[test]
fn open_watch_receives_changes_from_before_a_revision_jump() {
    let mut node = Node::at_level(2);
    let mut open = node.reader().watch(everything(false), 1).unwrap();
    let put = |key: &[u8]| Body::Put(put(key, b"1"));
    let bodies = [
        put(b"a"),
        put(b"b"),
        Body::RevisionJump(RevisionJump { revision: 5_000 }),
        put(b"c"),
        put(b"d"),
    ];
    let commands = (1..).zip(bodies).map(|(seq, body)| command(seq, body)).collect();
    node.apply(&payload(1, 1, 1, commands));
    assert_eq!(revisions(&drain(&mut open)), [2, 3, 5_001, 5_002]);
}

#[test]
fn watch_from_the_compacted_revision_includes_its_deletions() {
    let mut node = Node::at_level(2);
    for key in [b"a", b"b", b"c"] {
        node.put(key, b"1");
    }
    let deleted = node.run(delete_prefix(b"")).revision;
    let see = |node: &Node| {
        let mut watcher = node.reader().watch(everything(true), deleted - 1).unwrap();
        drain(&mut watcher)
    };
    node.run(Body::Compact(Compact { revision: deleted }));
    node.collect_all_garbage();
    let seen = see(&node);
    assert_eq!((revisions(&seen), seen[0].events.len()), (vec![deleted], 3));
    assert!(
        seen[0]
            .events
            .iter()
            .all(|event| event.kind == EventKind::Delete && event.prev.is_none())
    );
    assert!(matches!(
        node.reader().watch(everything(false), deleted - 2),
        Err(ReadError::Compacted { compacted_revision }) if compacted_revision == deleted
    ));

    // A snapshot includes these events, and the next compaction deletes them from both states.
    let mut copy = Node::at_level(2);
    copy.store.clear().unwrap();
    copy.store.write(batch_of(node.records())).unwrap();
    copy.state.reload().unwrap();
    copy.seq = node.seq;
    assert_eq!(see(&copy), seen);
    for node in [&mut node, &mut copy] {
        node.put(b"d", b"1");
        node.run(Body::Compact(Compact { revision: deleted + 1 }));
        node.collect_all_garbage();
        let mut rows = 0;
        let all = (std::ops::Bound::Unbounded, std::ops::Bound::Unbounded);
        for table in [metcd_core::kv_store::Table::Index, metcd_core::kv_store::Table::Revision] {
            let count = &mut |_: &[u8], _: &[u8]| {
                rows += 1;
                std::ops::ControlFlow::Continue(())
            };
            node.store.scan(table, all, metcd_core::kv_store::Order::Asc, count).unwrap();
        }
        assert_eq!(rows, 2, "one key with its row");
    }
}

#[test]
fn watch_from_a_future_revision_waits_for_it() {
    let mut node = Node::new();
    let mut ahead = node.reader().watch_ahead(everything(false), 3).unwrap();
    let marks = [ahead.mark()];
    for key in [b"a", b"b"] {
        assert_eq!(revisions(&drain(&mut ahead)), [] as [u64; 0]);
        assert_eq!(WatchMark::common_position(&marks), None, "it begins later");
        node.put(key, b"1");
    }
    assert_eq!(WatchMark::common_position(&marks), Some(3));
    node.put(b"c", b"1");
    assert_eq!(revisions(&drain(&mut ahead)), [4]);
}

#[test]
fn common_position_requires_all_watches_to_be_up_to_date() {
    let mut node = Node::new();
    node.put(b"a/1", b"1");
    let reader = node.reader();
    let mut watchers = [reader.watch(prefix(b"a/"), 1).unwrap(), reader.watch(prefix(b"b/"), 2).unwrap()];
    let marks = watchers.each_ref().map(|watcher| watcher.mark());
    let common = || WatchMark::common_position(&marks);
    assert_eq!((WatchMark::common_position([]), common()), (None, None), "the first has not begun");
    assert_eq!(revisions(&drain(&mut watchers[0])), [2]);
    assert_eq!(common(), Some(2));
    node.put(b"other", b"1");
    assert_eq!(common(), Some(3));
    node.put(b"b/1", b"1");
    assert_eq!(common(), None);
    // A batch counts as delivered only at the next poll.
    let changes = watchers[1].next().now_or_never().unwrap().unwrap();
    assert_eq!((revisions(&changes), common()), (vec![4], None));
    assert!(watchers[1].next().now_or_never().is_none());
    assert_eq!(common(), Some(4));
}

#[tokio::test]
async fn physical_compaction_completes_after_garbage_collection() {
    let mut node = Node::new();
    (0..10).for_each(|_| drop(node.put(b"a", b"1")));
    node.run(Body::Compact(Compact { revision: 9 }));
    let reader = node.reader();
    let mut waiting = Box::pin(reader.wait_collected(9));
    assert!((&mut waiting).now_or_never().is_none());
    assert!(node.state.is_collection_awaited());
    node.collect_all_garbage();
    waiting.await;
    assert!(!node.state.is_collection_awaited());
}

#[test]
fn watchers_of_the_same_events_share_them_and_their_encoding() {
    let mut node = Node::new();
    let reader = node.reader();
    let mut watchers = [reader.watch(prefix(b"a"), 1).unwrap(), reader.watch(everything(false), 1).unwrap()];
    node.put(b"a", b"1");
    let [first, second] = watchers.each_mut().map(|watcher| drain(watcher).pop().unwrap());
    assert!(Arc::ptr_eq(&first.events, &second.events));
    first.encoded.json_lines.set("encoded once".into()).unwrap();
    assert_eq!(second.encoded.json_lines.get().unwrap(), "encoded once");
}

#[test]
fn a_watch_survives_the_installation_of_a_snapshot_that_still_has_its_history() {
    let mut node = Node::new();
    let mut watcher = node.reader().watch(everything(false), 1).unwrap();
    let mut leader = Node::new();
    put_many(&mut leader, b"a", 10);
    node.store.clear().unwrap();
    node.store.write(batch_of(leader.records())).unwrap();
    node.state.reload().unwrap();
    assert_eq!(revisions(&drain(&mut watcher)), (2..=11).collect::<Vec<_>>());
    node.seq = leader.seq;
    put_many(&mut node, b"b", 1);
    assert_eq!(revisions(&drain(&mut watcher)), [12]);
}

/// A read during a snapshot installation must fail instead of returning partial data.
#[test]
fn reads_fail_during_snapshot_installation() {
    let mut leader = Node::new();
    put_many(&mut leader, b"a", 2000);
    let records = leader.records();
    let mut node = Node::new();
    put_many(&mut node, b"a", 2000);
    let reader = node.reader();
    // These events are not in memory, so the watch must read the history.
    let mut behind = reader.watch(everything(false), 1).unwrap();
    let pin = reader.pin(Some(1000)).unwrap();
    let mut backup = node.state.snapshot_view();
    backup.next_records(1).unwrap();
    let whole = RangeQuery {
        revision: Some(1000),
        limit: 10,
        ..all_keys()
    };
    assert!(reader.range(&whole).is_ok());

    node.state.begin_replacement();
    let is_replaced = |error: ReadError| matches!(error, ReadError::State(StateError::Replaced));
    let mut assert_unread = || {
        assert_eq!(drain(&mut behind), []);
        assert!(is_replaced(reader.range(&whole).unwrap_err()));
        assert!(is_replaced(reader.get(b"a", None).unwrap_err()));
        assert!(is_replaced(reader.pin(None).unwrap_err()));
        assert!(is_replaced(reader.recompute_hash(2000).unwrap_err()));
        assert!(matches!(backup.next_records(1), Err(StateError::Replaced)));
    };
    assert_unread();
    node.store.clear().unwrap();
    assert_unread();
    for some in records.chunks(500) {
        node.store.write(batch_of(some.to_vec())).unwrap();
        assert_unread();
    }
    node.state.reload().unwrap();

    assert_eq!(
        revisions(&drain(&mut behind)),
        (2..=2001).collect::<Vec<_>>(),
        "each revision exactly once"
    );
    assert!(reader.range(&whole).is_ok() && reader.get(b"a", None).is_ok());
    assert!(
        matches!(backup.next_records(1), Err(StateError::Replaced)),
        "the view stays invalid"
    );
    assert!(matches!(backup.fork().next_records(1), Err(StateError::Replaced)));
    // A stale pin protects nothing, and dropping it does not release newer pins.
    let newer = reader.pin(Some(1000)).unwrap();
    drop(pin);
    node.seq = leader.seq;
    let low_water = node.seq;
    node.apply(&payload(
        1,
        1,
        low_water,
        vec![command(low_water, Body::Compact(Compact { revision: 1500 }))],
    ));
    assert!(reader.range(&whole).is_ok(), "held by the newer pin");
    drop(newer);
    assert!(matches!(reader.range(&whole), Err(ReadError::Compacted { .. })));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_watchers_see_every_revision_once() {
    const ENTRIES: u64 = 300;
    let mut node = Node::new();
    let last = 1 + ENTRIES * 5;
    let follow = |mut watcher: metcd_core::state::watch::Watcher| async move {
        let mut seen = Vec::new();
        while seen.last() != Some(&last) {
            // Dropping the future at any point loses nothing.
            match tokio::time::timeout(Duration::from_micros(50), watcher.next()).await {
                Ok(changes) => seen.extend(changes.unwrap().iter().map(|change| change.revision)),
                Err(_) => tokio::task::yield_now().await,
            }
        }
        seen
    };
    let watchers: Vec<_> = (0..8)
        .map(|_| tokio::spawn(follow(node.reader().watch(prefix(b"a"), 1).unwrap())))
        .collect();
    let node = tokio::task::spawn_blocking(move || {
        (0..ENTRIES).for_each(|_| put_many(&mut node, b"a", 5));
        node
    });
    for watcher in watchers {
        let seen = tokio::time::timeout(Duration::from_secs(60), watcher).await.unwrap().unwrap();
        assert_eq!(seen, (2..=last).collect::<Vec<_>>());
    }
    drop(node.await.unwrap());
}

/// Returns the next batch, which must be ready.
fn take(watcher: &mut Watcher) -> Changes {
    watcher.next().now_or_never().expect("there are changes").unwrap()
}

#[test]
fn watchers_at_the_same_position_share_a_batch_unless_it_is_stale() {
    let mut node = Node::new();
    let mut watchers = [(); 3].map(|()| node.reader().watch(everything(false), 1).unwrap());
    let only_puts = WatchFilter {
        deletes: false,
        ..everything(false)
    };
    let mut puts = node.reader().watch(only_puts, 1).unwrap();
    node.put(b"a", b"1");
    let first = take(&mut watchers[0]);
    first.encoded().json_lines.set("put together once".into()).unwrap();
    assert_eq!(take(&mut watchers[1]).encoded().json_lines.get().unwrap(), "put together once");
    assert!(take(&mut puts).encoded().json_lines.get().is_none(), "another filter");
    node.put(b"a", b"2");
    assert_eq!(revisions(&take(&mut watchers[2])), [2, 3]);
    assert_eq!(revisions(&take(&mut watchers[0])), [3]);
}

#[test]
fn watchers_at_different_positions_converge() {
    let mut node = Node::new();
    put_many(&mut node, b"a", 20);
    let mut watchers = [21, 1].map(|after| node.reader().watch(everything(false), after).unwrap());
    // Exceed both the group's revision list and the batch size.
    put_many(&mut node, b"a", 2000);
    let [ahead, behind] = watchers.each_mut().map(|watcher| {
        let mut ends = vec![0];
        while ends.last() != Some(&2021) {
            ends.push(take(watcher).last().unwrap().revision);
        }
        ends
    });
    assert!(
        behind.len() > 5 && behind.iter().all(|end| ahead.contains(end)),
        "{ahead:?} {behind:?}"
    );
}

/// A watch that reads the index must find the same events as a scan, also if a revision changes a key several times.
#[test]
fn narrow_watches_equal_a_selection_from_all_events() {
    use metcd_core::state::command::{Txn, TxnOpBody};
    use rand::{RngExt as _, SeedableRng as _};
    let key = |n: u32| format!("{n:04}").into_bytes();
    let range = |start, length| key_range(key(start), key(start + length));
    let mut random = rand::rngs::StdRng::seed_from_u64(45);
    let mut node = Node::at_level(4);
    let mut filters = vec![WatchFilter::of(KeySpan::single(b"rare")), WatchFilter::of(range(0, 9000))];
    for n in 0..30 {
        let start = random.random_range(0..200);
        filters.push(WatchFilter {
            span: [KeySpan::single(&key(start)), KeySpan::prefix(&key(start)[..3]), range(start, 60)][n % 3].clone(),
            puts: n % 5 != 0,
            deletes: n % 7 != 0,
            want_prev: n % 2 == 0,
        });
    }
    let open = |node: &Node, after| Vec::from_iter(filters.iter().map(|filter| node.reader().watch(filter.clone(), after).unwrap()));
    // The wide range has too many keys, and `rare` too many versions, for one step of a search.
    let puts = (1000..3500).map(|n| txn_op_of(TxnOpBody::Put(put(&key(n), b""))));
    node.run(Body::Txn(Txn {
        then: puts.collect(),
        ..Txn::default()
    }));
    let mut live = Vec::new();
    for round in 0..60 {
        if round == 30 {
            live = open(&node, 1);
        }
        let operations = (0..[1, 5, 150][round % 3]).map(|_| match (random.random_range(0..200), random.random_range(0..8)) {
            (start, 0) => TxnOpBody::Delete(delete_span(range(start, 20))),
            (n, value) => TxnOpBody::Put(put(&key(n), &[value])),
        });
        let then = operations.map(txn_op_of).collect();
        node.run(Body::Txn(Txn { then, ..Txn::default() }));
        put_many(&mut node, b"rare", 20);
        put_many(&mut node, b"other", 170);
    }
    let all = [false, true].map(|want_prev| drain(&mut node.reader().watch(everything(want_prev), 1).unwrap()));
    let check = |watchers: Vec<Watcher>, after| {
        for (mut watcher, filter) in watchers.into_iter().zip(&filters) {
            let changes = all[usize::from(filter.want_prev)].iter().filter(|change| change.revision > after);
            let mut expected = Vec::from_iter(changes.flat_map(|change| change.events.iter()));
            expected.retain(|event| {
                filter.span.contains(&event.kv.key) && [filter.deletes, filter.puts][usize::from(event.kind == EventKind::Put)]
            });
            let seen = drain(&mut watcher);
            assert!(revisions(&seen).is_sorted_by(|a, b| a < b), "{filter:?}");
            assert!(
                seen.iter().flat_map(|change| change.events.iter()).eq(expected),
                "{filter:?} after {after}"
            );
            assert_eq!(watcher.position(), node.reader().revision());
        }
    };
    check(live, 1);
    for after in [1, 3000, 9000] {
        check(open(&node, after), after);
    }
}

#[test]
fn previous_values_count_toward_a_batch_or_page_and_can_be_omitted() {
    let mut node = Node::new();
    (0..8).for_each(|key| drop(node.put(&[key], &vec![key; 150 << 10])));
    let reader = node.reader().clone();
    let after = reader.revision();
    let early = reader.watch(everything(true), after).unwrap();
    (0..8).for_each(|key| drop(node.run(delete_prefix(&[key]))));
    let late = reader.watch(everything(true), after).unwrap();
    for mut watcher in [early, late] {
        assert_eq!(watcher.next().now_or_never().unwrap().unwrap().len(), 2);
        assert_eq!(revisions(&drain(&mut watcher)), Vec::from_iter(after + 3..=after + 8));
    }
    let query = history_query(KeySpan::prefix(b""), 8, 256 << 10);
    let page = reader.history(&query).unwrap();
    assert_eq!((page.changes.len(), page.next), (2, Some(after + 7)));

    let mut expected = page.changes[0].change.events[0].clone();
    expected.prev.as_mut().unwrap().value.clear();
    let page = reader.history(&HistoryQuery { keys_only: true, ..query }).unwrap();
    assert_eq!((page.changes.len(), &page.changes[0].change.events[0]), (8, &expected));
    let mut watcher = reader.watch(everything(true), after).unwrap().with_prev_values(PrevValues::Omitted);
    assert_eq!(drain(&mut watcher)[7].events[0], expected);
}

/// Writes `keys` values of 1,000 bytes below `a/`, among as many other keys, in one revision.
fn put_large(node: &mut Node, keys: u32) {
    use metcd_core::state::command::{Txn, TxnOpBody};
    let key = |n: u32| format!("{}/{n:04}", ["a", "b"][n as usize % 2]).into_bytes();
    let then = (0..2 * keys)
        .map(|n| txn_op_of(TxnOpBody::Put(put(&key(n), &[n as u8; 1000]))))
        .collect();
    node.run(Body::Txn(Txn { then, ..Txn::default() }));
}

/// The large revisions that watchers have requested.
#[derive(Clone, Default)]
struct Requested(Arc<std::sync::Mutex<Vec<Arc<LargeRevision>>>>);

impl Requested {
    /// Opens a watcher that leaves its large revisions to the test.
    fn watch(&self, node: &Node, filter: WatchFilter, after: u64) -> Watcher {
        let requested = self.0.clone();
        node.reader().watch(filter, after).unwrap().with_loader(Box::new(move |large| {
            large.start(|| {
                requested.lock().unwrap().push(large.clone());
                Box::new(())
            });
            Box::new(())
        }))
    }

    fn only(&self) -> Arc<LargeRevision> {
        let mut requested = self.0.lock().unwrap();
        assert_eq!(requested.len(), 1);
        requested.remove(0)
    }
}

#[test]
fn a_large_revision_is_measured_first_and_loaded_once_for_all_positions() {
    let mut node = Node::new();
    put_many(&mut node, b"a/small", 2);
    // Too large for the cache of batches.
    put_large(&mut node, 5000);
    node.put(b"a/small", b"");
    let requested = Requested::default();
    let mut watchers = [1, 2, 3].map(|after| requested.watch(&node, prefix(b"a/"), after));
    assert_eq!(
        watchers.each_mut().map(|watcher| revisions(&drain(watcher))),
        [vec![2, 3], vec![3], vec![]]
    );
    assert_eq!((watchers[0].position(), watchers[0].mark().delivered_revision()), (3, 3));
    let large = requested.only();
    assert!(
        large.reads_store() && (5_000_000..7_000_000).contains(&large.measure()),
        "{}",
        large.measure()
    );
    large.load();
    drop(large);
    let batches = watchers.each_mut().map(take);
    let late = take(&mut requested.watch(&node, prefix(b"a/"), 3));
    assert_eq!((revisions(&late), late[0].events.len()), (vec![4], 5000));
    assert!(batches.iter().all(|batch| Arc::ptr_eq(&batch[0].events, &late[0].events)));
    assert_eq!(revisions(&drain(&mut watchers[0])), [5]);
    let events = Arc::downgrade(&late[0].events);
    drop((batches, late));
    assert_eq!(events.strong_count(), 0, "an open watcher keeps a revision that it has left");
}

#[test]
fn a_compaction_takes_nothing_from_a_watcher_that_waits_for_a_large_revision() {
    for is_live in [false, true] {
        let mut node = Node::new();
        put_large(&mut node, 500);
        let requested = Requested::default();
        let live = is_live.then(|| requested.watch(&node, everything(true), 2));
        node.run(delete_prefix(b"a/"));
        let mut watcher = live.unwrap_or_else(|| requested.watch(&node, everything(true), 2));
        assert_eq!(drain(&mut watcher), []);
        node.put(b"c", b"");
        node.run(Body::Compact(Compact { revision: 4 }));
        node.collect_all_garbage();
        let large = requested.only();
        assert!(large.measure() > 500_000);
        large.load();
        let changes = take(&mut watcher);
        let sizes = changes[0].events.iter().map(|event| event.prev.as_ref().unwrap().value.len());
        assert!(sizes.eq([1000; 500]));
    }
}

#[test]
fn a_large_revision_of_a_replaced_state_is_read_again() {
    let mut node = Node::new();
    put_large(&mut node, 500);
    let requested = Requested::default();
    let mut watcher = requested.watch(&node, prefix(b"a/"), 1);
    assert_eq!(drain(&mut watcher), []);
    node.state.begin_replacement();
    requested.only().load();
    assert_eq!(drain(&mut watcher), []);
    node.state.reload().unwrap();
    assert_eq!(drain(&mut watcher), []);
    requested.only().load();
    assert_eq!(take(&mut watcher)[0].events.len(), 500);
}

#[test]
fn large_revisions_have_the_events_of_the_history_for_each_filter() {
    let mut node = Node::new();
    let spans = [
        KeySpan::prefix(b""),
        KeySpan::prefix(b"a/"),
        KeySpan::prefix(b"a/0"),
        KeySpan::prefix(b"b/001"),
    ];
    let options = [(true, true, false), (true, true, true), (false, true, true), (true, false, false)];
    let filters = Vec::from_iter(spans.iter().flat_map(|span| {
        options.map(|(puts, deletes, want_prev)| WatchFilter {
            span: span.clone(),
            puts,
            deletes,
            want_prev,
        })
    }));
    let open = |node: &Node, filter: &WatchFilter| node.reader().watch(filter.clone(), 1).unwrap();
    let mut unwatched = Node::new();
    let live = Vec::from_iter(filters.iter().map(|filter| open(&node, filter)));
    for node in [&mut node, &mut unwatched] {
        put_large(node, 700);
        node.put(b"a/0002", b"small");
        put_large(node, 400);
        node.run(delete_prefix(b""));
        node.put(b"a/0002", b"last");
    }
    for (filter, live) in filters.iter().zip(live) {
        let mut query = history_query(filter.span.clone(), 9, usize::MAX);
        query.want_prev = filter.want_prev;
        let history = unwatched.reader().history(&query).unwrap().changes;
        let mut expected = Vec::from_iter(history.iter().rev().flat_map(|past| past.change.events.iter()));
        expected.retain(|event| [filter.deletes, filter.puts][usize::from(event.kind == EventKind::Put)]);
        for mut watcher in [live, open(&unwatched, filter)] {
            let seen = drain(&mut watcher);
            assert!(
                seen.iter().flat_map(|change| change.events.iter()).eq(expected.clone()),
                "{filter:?}"
            );
            assert_eq!(watcher.position(), 6);
        }
    }
}

#[test]
fn watchers_that_pass_a_large_revision_one_after_another_share_its_batch() {
    let mut node = Node::new();
    let requested = Requested::default();
    let [mut first, mut second] = [1, 1].map(|after| requested.watch(&node, prefix(b"a/"), after));
    put_large(&mut node, 500);
    assert_eq!(drain(&mut first), []);
    requested.only().load();
    let events = Arc::downgrade(&take(&mut first)[0].events);
    let changes = take(&mut second);
    assert!(Arc::ptr_eq(&changes[0].events, &events.upgrade().unwrap()));
    assert!(changes.is_large() && requested.only().measure() > 500_000, "its use is counted");
}

#[test]
fn each_watcher_fails_before_a_rejected_revision_and_a_new_one_tries_again() {
    let mut node = Node::new();
    let requested = Requested::default();
    put_large(&mut node, 500);
    node.put(b"a/later", b"");
    let mut watchers = [1, 1].map(|after| requested.watch(&node, prefix(b"a/"), after));
    assert!(watchers.iter_mut().all(|watcher| drain(watcher).is_empty()));
    requested.only().reject();
    let mut new = requested.watch(&node, prefix(b"a/"), 1);
    assert_eq!(drain(&mut new), []);
    requested.only().load();
    assert_eq!(revisions(&drain(&mut new)), [2, 3]);
    for watcher in &mut watchers {
        assert!(watcher.next().now_or_never().unwrap().is_err());
        assert_eq!(watcher.position(), 1);
    }
}

#[test]
fn only_previous_values_make_a_live_revision_read_values() {
    let mut node = Node::new();
    let requested = Requested::default();
    let mut watcher = requested.watch(&node, everything(true), 1);
    for is_overwritten in [false, true] {
        put_large(&mut node, 500);
        assert_eq!(drain(&mut watcher), []);
        let large = requested.only();
        assert_eq!((large.reads_rows(), large.reads_values()), (false, is_overwritten));
        assert!((10_001..15_000).contains(&large.measure_up_to(10_000)));
        large.load();
        assert_eq!(take(&mut watcher)[0].events.len(), 1000);
    }
}
