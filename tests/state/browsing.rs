//! Tests of folder listings and the change history.

use std::collections::BTreeSet;
use std::sync::Arc;

use metcd_core::kv_store::Table;
use metcd_core::state::StateReader;
use metcd_core::state::command::{Body, Compact, KeySpan, Stamp};
use metcd_core::state::folders::FolderQuery;
use metcd_core::state::history::{HistoryQuery, PastChange};
use metcd_core::state::reader::{RangeQuery, ReadError};
use proptest::prelude::*;

use crate::observed::ObservedStore;
use crate::support::{Node, command, delete, delete_prefix, entry, history_query, payload, put};

fn level(prefix: &[u8], limit: usize, descending: bool) -> FolderQuery {
    FolderQuery {
        range: RangeQuery {
            limit,
            descending,
            ..RangeQuery::of(KeySpan::prefix(prefix))
        },
        prefix_len: prefix.len(),
        delimiter: b"/".to_vec(),
    }
}

/// Collects the keys and folders of all pages, in order.
fn rows(reader: &StateReader, mut query: FolderQuery) -> Vec<Vec<u8>> {
    let mut all = Vec::new();
    loop {
        let page = reader.folders(&query).unwrap();
        let keys = page.kvs.iter().map(|kv| kv.key.to_vec());
        let mut rows: Vec<_> = keys.chain(page.folders.iter().map(|folder| folder.to_vec())).collect();
        assert!(rows.len() <= query.range.limit);
        rows.sort();
        if query.range.descending {
            rows.reverse();
        }
        all.extend(rows);
        match page.next {
            Some(next) => query.range.after = Some(next),
            None => return all,
        }
    }
}

fn small_key() -> impl Strategy<Value = Vec<u8>> {
    proptest::collection::vec(prop_oneof![Just(b'/'), Just(b'a'), Just(0u8), Just(0xffu8)], 1..5)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn a_level_has_each_key_and_each_folder_once(
        keys in proptest::collection::btree_set(small_key(), 0..30), gone in small_key(), prefix in proptest::collection::vec(prop_oneof![Just(b'/'), Just(b'a')], 0..2),
        limit in 1usize..5, descending: bool,
    ) {
        let mut node = Node::new();
        keys.iter().for_each(|key| drop(node.put(key, b"1")));
        node.run(delete(&gone));
        let there = keys.iter().filter(|key| **key != gone && key.starts_with(&prefix));
        let expected: BTreeSet<Vec<u8>> = there
            .map(|key| match key[prefix.len()..].iter().position(|byte| *byte == b'/') {
                Some(at) => key[..=prefix.len() + at].to_vec(),
                None => key.clone(),
            })
            .collect();
        let mut expected: Vec<_> = expected.into_iter().collect();
        if descending {
            expected.reverse();
        }
        prop_assert_eq!(rows(&node.reader(), level(&prefix, limit, descending)), expected);
    }
}

/// Only the prefix is authorized, and a client can send an arbitrary cursor.
#[test]
fn arbitrary_cursor_cannot_escape_the_prefix() {
    let mut node = Node::new();
    for key in ["a", "a/1", "b/1", "b/2/x", "c", "c/1"] {
        node.put(key.as_bytes(), b"1");
    }
    for descending in [false, true] {
        for after in ["", "a", "a/", "b", "b/1", "b/2/", "c", "c/", "d"] {
            let mut query = level(b"b/", 10, descending);
            query.range.after = Some(after.as_bytes().to_vec());
            let found = rows(&node.reader(), query);
            assert!(
                found.iter().all(|key| key.starts_with(b"b/")),
                "after {after}, {descending}: {found:?}"
            );
        }
    }
}

#[test]
fn folder_contents_are_not_scanned() {
    let store = Arc::new(ObservedStore::default());
    let mut node = Node::of(store.clone(), &[1]);
    for number in 0..3000 {
        node.put(format!("large/{number}").as_bytes(), b"1");
    }
    node.put(b"small", b"1");
    for descending in [false, true] {
        let (found, reads) = store.reads_of(|| rows(&node.reader(), level(b"", 10, descending)));
        assert_eq!(found.len(), 2);
        assert!(reads[&Table::Index].rows < 10, "{reads:?}");
    }
}

fn changes(node: &Node, span: KeySpan, limit: usize) -> Vec<(u64, Vec<String>)> {
    let mut query = history_query(span, limit, 1 << 20);
    let mut all = Vec::new();
    loop {
        let page = node.reader().history(&query).unwrap();
        assert!(page.changes.len() <= limit);
        for PastChange { change, .. } in page.changes {
            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            let events = change.events.iter().map(|event| {
                let before = event.prev.as_ref().map_or_else(|| "-".to_owned(), |prev| text(&prev.value));
                format!("{} {before}>{}", text(&event.kv.key), text(&event.kv.value))
            });
            all.push((change.revision, events.collect()));
        }
        match page.next {
            Some(next) => query.before = Some(next),
            None => return all,
        }
    }
}

#[test]
fn history_is_newest_first_and_ends_at_the_compacted_revision() {
    let mut node = Node::new();
    node.put(b"a", b"1"); // revision 2
    node.put(b"b", b"1");
    node.put(b"a", b"2");
    node.run(delete_prefix(b""));
    node.put(b"a", b"3"); // revision 6
    let as_text = |list: &[(u64, &[&str])]| -> Vec<(u64, Vec<String>)> {
        list.iter()
            .map(|(revision, events)| (*revision, events.iter().map(|event| (*event).to_owned()).collect()))
            .collect()
    };
    for limit in [1, 2, 100] {
        let of_a = as_text(&[(6, &["a ->3"]), (5, &["a 2>"]), (4, &["a 1>2"]), (2, &["a ->1"])]);
        assert_eq!(changes(&node, KeySpan::single(b"a"), limit), of_a);
        let of_all = as_text(&[
            (6, &["a ->3"]),
            (5, &["a 2>", "b 1>"]),
            (4, &["a 1>2"]),
            (3, &["b ->1"]),
            (2, &["a ->1"]),
        ]);
        assert_eq!(changes(&node, KeySpan::prefix(b""), limit), of_all);
    }
    node.run(Body::Compact(Compact { revision: 4 }));
    for _ in 0..2 {
        // A key's history includes its version at the compacted revision, even if that version was written earlier.
        assert_eq!(
            changes(&node, KeySpan::single(b"b"), 1),
            as_text(&[(5, &["b 1>"]), (3, &["b ->1"])])
        );
        let revisions: Vec<_> = changes(&node, KeySpan::prefix(b""), 1)
            .into_iter()
            .map(|(revision, _)| revision)
            .collect();
        assert!(revisions.starts_with(&[6, 5]) && !revisions.contains(&3), "{revisions:?}");
        node.collect_all_garbage();
    }
}

#[test]
fn change_reports_the_wall_clock_time_of_its_entry() {
    let mut node = Node::new();
    let day_ms = 1_800_000_000_123;
    for (seq, context) in [(1, Stamp(1000).encode()), (2, Stamp(2000).encode_with(Some(day_ms)))] {
        let put = Body::Put(put(b"a", b"1"));
        let mut entry = entry(node.next_index(), 0, &payload(1, 1, seq, vec![command(seq, put)]));
        entry.context = context;
        node.state.apply(&[entry]).unwrap();
    }
    assert_eq!(node.reader().cluster_time_ms(), 2000, "the wall clock does not affect cluster time");
    let query = HistoryQuery {
        span: KeySpan::single(b"a"),
        before: None,
        limit: 9,
        want_prev: false,
        keys_only: false,
        max_bytes: 1 << 20,
        max_value_bytes: u64::MAX,
    };
    let times: Vec<_> = node
        .reader()
        .history(&query)
        .unwrap()
        .changes
        .iter()
        .map(|past| past.time_ms)
        .collect();
    assert_eq!(times, [Some(day_ms), None]);
}

#[test]
fn a_page_ends_before_a_revision_that_exceeds_a_limit_and_loads_none_of_its_values() {
    let mut node = Node::new();
    (0..8).for_each(|key| drop(node.put(&[1, key], &[key; 1000])));
    node.run(delete_prefix(&[1]));
    node.put(b"later", &[0; 9000]);
    let (mut reader, deletion) = (node.reader().clone(), node.reader().revision() - 1);
    let mut query = history_query(KeySpan::prefix(b""), 10, 1 << 20);
    query.max_value_bytes = 7999;
    let page = reader.history(&query).unwrap();
    assert_eq!(
        (page.changes.len(), page.next),
        (1, Some(deletion + 1)),
        "a single key has no limit"
    );

    query.before = page.next;
    let before = reader.records_read();
    assert!(matches!(reader.history(&query), Err(ReadError::RevisionTooLarge { revision, .. }) if revision == deletion));
    // The rows of nine revisions, and the index records of the previous versions.
    assert_eq!(reader.records_read() - before, 16 + 8);

    query.max_value_bytes = 8000;
    assert_eq!(reader.history(&query).unwrap().changes.len(), 9);
    let mut bytes = 0;
    let postponed = reader.history_if(&query, &mut |needed| {
        bytes = needed;
        false
    });
    assert!(postponed.unwrap().changes.is_empty() && bytes > 16_000, "{bytes}");

    // Without the memory for a revision, no part of it is returned.
    query.keys_only = true;
    for (want_prev, max_bytes) in [(false, 2000), (true, 5000)] {
        (query.want_prev, reader.max_selected_bytes) = (want_prev, max_bytes);
        assert!(matches!(reader.history(&query), Err(ReadError::State(_))));
    }
}
