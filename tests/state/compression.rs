//! Compressed values have the results, hashes and sizes of their original bytes. `backends` checks this with random commands.

use futures_util::FutureExt as _;
use metcd_core::state::command::{Body, KeySpan, Put, TxnOpBody};
use metcd_core::state::compression::compress;
use metcd_core::state::history::HistoryQuery;
use metcd_core::state::outcome::{CommandResult, Success, TxnResponse};
use metcd_core::state::{StateError, StateExport, facts, level};

use crate::support::{Node, command, delete, drain, entry, everything, get_span, payload, put, txn_with};

const MIB: usize = 1 << 20;

fn compressed(key: &[u8], value: &[u8]) -> Body {
    let command = compress(&command(1, Body::Put(put(key, value)))).into_owned();
    assert_eq!(facts::level(&command), level::FOURTH);
    command.body.unwrap()
}

#[test]
fn only_the_stored_size_differs() {
    let (mut plain, mut small, value) = (Node::new(), Node::new(), vec![7; MIB]);
    assert_eq!(plain.put(b"a", &value), small.run(compressed(b"a", &value)));
    let observe = |node: &Node| (node.reader().hash(None).unwrap(), node.reader().logical_bytes(), node.value(b"a"));
    assert!(observe(&plain) == observe(&small));
    let stored = |node: &Node| node.records().iter().map(|record| record.value.len()).sum::<usize>();
    assert!(stored(&plain) > MIB && stored(&small) < MIB / 100);
}

#[test]
fn batches_are_limited_by_the_original_size() {
    let mut node = Node::new();
    let mut live = node.reader().watch(everything(false), 1).unwrap();
    for _ in 0..24 {
        node.run(compressed(b"a", &vec![7; MIB]));
    }
    let mut past = node.reader().watch(everything(false), 1).unwrap();
    for watcher in [&mut live, &mut past] {
        let revisions = watcher.next().now_or_never().unwrap().unwrap().len();
        assert_eq!(revisions, 1);
    }
    for span in [KeySpan::single(b"a"), KeySpan::prefix(b"")] {
        let query = HistoryQuery {
            span,
            before: None,
            limit: 100,
            max_bytes: 2 * MIB,
            want_prev: false,
            keys_only: false,
            max_value_bytes: u64::MAX,
        };
        assert_eq!(node.reader().history(&query).unwrap().changes.len(), 2);
    }
    let mut export = StateExport::new(&node.state.snapshot_view());
    let steps = Vec::from_iter(std::iter::from_fn(|| export.next_entries(2 * MIB).unwrap()).map(|step| step.len()));
    assert_eq!((steps.iter().max(), steps.iter().sum()), (Some(&2), 24));
}

#[test]
fn results_of_a_batch_share_one_decompressed_value() {
    let mut node = Node::new();
    node.run(compressed(b"a", &vec![7; MIB]));
    let get = TxnOpBody::Get(get_span(KeySpan::single(b"a")));
    let txn = txn_with([get]);
    let results = node.apply(&payload(2, 1, 0, (1..=3).map(|seq| command(seq, Body::Txn(txn.clone()))).collect()));
    let address = |result: &CommandResult| {
        let Ok(Success::Txn(txn)) = &result.result else {
            panic!("no transaction")
        };
        let TxnResponse::Get { kvs, .. } = &txn.responses[0] else {
            panic!("no get")
        };
        kvs[0].value.as_ptr()
    };
    assert_eq!(Vec::from_iter(results.iter().map(address)), [address(&results[0]); 3]);
}

#[test]
fn recent_revisions_do_not_keep_large_previous_values() {
    let mut node = Node::new();
    node.run(compressed(b"a", &vec![7; MIB]));
    let mut watcher = node.reader().watch(everything(true), node.reader().revision()).unwrap();
    node.run(delete(b"a"));
    let prev = drain(&mut watcher)[0].events[0].prev.clone().unwrap();
    assert!(prev.value.len() == MIB && prev.value.is_unique());
}

#[test]
fn undecodable_value_stops_the_member() {
    let mut node = Node::new();
    let body = Body::Put(Put {
        compressed: true,
        ..put(b"a", b"\x05no block")
    });
    let entry = entry(node.next_index(), 2000, &payload(1, 1, 0, vec![command(1, body)]));
    assert!(matches!(node.state.apply(&[entry]), Err(StateError::Corrupt(_))));
}
