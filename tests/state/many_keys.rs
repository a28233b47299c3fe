//! Compares current and past key counts with a naive model while thousands of keys are created and deleted, on every engine.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use metcd_core::state::State;
use metcd_core::state::command::{Body, Compact, DeleteRange, KeySpan, Txn, TxnOpBody};
use metcd_core::state::reader::RangeQuery;
use metcd_storage::snapshot::{install, write_file};
use metcd_storage::store::{StoreBackend, open};
use proptest::prelude::*;
use tempfile::TempDir;

use crate::backends::BACKENDS;
use crate::support::{Node, all_keys, command, delete, delete_at_most, key_range, payload, put, txn_op_of};

/// Keys are two-byte numbers below this limit.
const NUMBERS: u16 = 4000;

fn key(number: u16) -> Vec<u8> {
    number.to_be_bytes().to_vec()
}

fn span(numbers: &Range<u16>) -> KeySpan {
    key_range(key(numbers.start), key(numbers.end))
}

#[derive(Debug, Clone)]
enum Step {
    /// Every `nth` number, one command each.
    Put(Range<u16>, usize),
    Delete(Range<u16>, usize),
    DeleteRange(Range<u16>),
    /// Puts two keys, deletes a range and puts the first key again, in one revision.
    Txn(u16, Range<u16>),
    /// Compacts half of the history and collects garbage with this budget.
    Compact(usize),
    Restart,
    /// Installs the state's own snapshot.
    Install,
}

fn numbers() -> impl Strategy<Value = Range<u16>> {
    (0..NUMBERS, 0..1500u16).prop_map(|(start, length)| start..(start + length).min(NUMBERS))
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (numbers(), 1..5usize).prop_map(|(numbers, nth)| Step::Put(numbers, nth)),
        2 => (numbers(), 1..5usize).prop_map(|(numbers, nth)| Step::Delete(numbers, nth)),
        2 => numbers().prop_map(Step::DeleteRange),
        2 => (0..NUMBERS - 1, numbers()).prop_map(|(number, numbers)| Step::Txn(number, numbers)),
        2 => prop_oneof![Just(10usize), Just(100_000)].prop_map(Step::Compact),
        1 => Just(Step::Restart),
        1 => Just(Step::Install),
    ]
}

/// A state and its expected keys at selected revisions.
struct Member {
    backend: StoreBackend,
    directory: TempDir,
    node: Node,
    model: BTreeSet<u16>,
    past: BTreeMap<u64, BTreeSet<u16>>,
}

impl Member {
    fn new(backend: StoreBackend) -> Member {
        let directory = tempfile::tempdir().unwrap();
        Member {
            backend,
            node: Node::of(open(backend, directory.path()).unwrap(), &[1]),
            directory,
            model: BTreeSet::new(),
            past: BTreeMap::new(),
        }
    }

    fn run_all(&mut self, bodies: impl Iterator<Item = Body>) {
        let node = &mut self.node;
        let first = node.seq;
        let commands: Vec<_> = (first..).zip(bodies).map(|(seq, body)| command(seq, body)).collect();
        node.seq += commands.len() as u64;
        node.apply(&payload(1, 1, first, commands));
    }

    fn take(&mut self, step: &Step) {
        match step {
            Step::Put(numbers, nth) => {
                self.run_all(numbers.clone().step_by(*nth).map(|number| Body::Put(put(&key(number), b"v"))));
                self.model.extend(numbers.clone().step_by(*nth));
            }
            Step::Delete(numbers, nth) => {
                self.run_all(numbers.clone().step_by(*nth).map(|number| delete(&key(number))));
                let gone: BTreeSet<u16> = numbers.clone().step_by(*nth).collect();
                self.model.retain(|number| !gone.contains(number));
            }
            Step::DeleteRange(numbers) => {
                self.run_all(std::iter::once(Body::DeleteRange(delete_range(numbers))));
                self.model.retain(|number| !numbers.contains(number));
            }
            Step::Txn(number, numbers) => {
                let of = txn_op_of;
                let ops = [
                    TxnOpBody::Put(put(&key(*number), b"1")),
                    TxnOpBody::Put(put(&key(*number + 1), b"2")),
                    TxnOpBody::Delete(delete_range(numbers)),
                    TxnOpBody::Put(put(&key(*number), b"3")),
                ];
                let then = ops.into_iter().map(of).collect();
                self.run_all(std::iter::once(Body::Txn(Txn { then, ..Txn::default() })));
                self.model.insert(*number + 1);
                self.model.retain(|number| !numbers.contains(number));
                self.model.insert(*number);
            }
            Step::Compact(garbage) => {
                let reader = self.node.reader();
                let revision = reader.compacted_revision().midpoint(reader.revision()) + 1;
                self.node.run(Body::Compact(Compact { revision }));
                self.node.state.collect_garbage(*garbage).unwrap();
            }
            Step::Restart => {
                let store = &mut self.node.store;
                if store.keeps_records() {
                    // Drop all handles of the store before reopening it.
                    self.node.state = State::open(Arc::new(metcd_core::kv_store::MemoryStore::new())).unwrap();
                    store.close().unwrap();
                    *store = Arc::new(metcd_core::kv_store::MemoryStore::new());
                    *store = open(self.backend, self.directory.path()).unwrap();
                }
                self.node.state = State::open(store.clone()).unwrap();
            }
            Step::Install => {
                let path = self.directory.path().join("snapshot");
                write_file(self.node.state.snapshot_view(), &path).unwrap();
                install(&path, &*self.node.store).unwrap();
                self.node.state.reload().unwrap();
            }
        }
        self.past.insert(self.node.reader().revision(), self.model.clone());
    }

    fn check(&self, requested: &[Range<u16>]) {
        let reader = self.node.reader();
        let readable = self.past.range(reader.compacted_revision()..);
        for (revision, keys) in readable {
            for numbers in requested {
                let counted = reader.range(&RangeQuery {
                    span: span(numbers),
                    revision: Some(*revision),
                    count_only: true,
                    ..all_keys()
                });
                let expected = keys.range(numbers.start..numbers.end.max(numbers.start)).count() as u64;
                assert_eq!(counted.unwrap().count, expected, "{:?}: {numbers:?} at {revision}", self.backend);
            }
        }
    }
}

fn delete_range(numbers: &Range<u16>) -> DeleteRange {
    delete_at_most(span(numbers), u64::from(NUMBERS))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, max_shrink_iters: 100, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn counts_match_a_naive_model(
        steps in proptest::collection::vec(step(), 1..16), requested in proptest::collection::vec(numbers(), 3), backend in 0..BACKENDS.len(),
    ) {
        let mut member = Member::new(BACKENDS[backend]);
        let requested: Vec<Range<u16>> = requested.into_iter().chain(std::iter::once(0..NUMBERS)).collect();
        for step in &steps {
            member.take(step);
            member.check(&requested);
        }
    }
}
