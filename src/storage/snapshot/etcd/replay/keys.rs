//! Executes etcd's transactions on the keys that the replayed entries name.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use metcd_core::state::HistoryEntry;
use metcd_core::state::outcome::KeyValue;

use super::spans::{Span, Spans};
use crate::etcd_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::etcd_proto::etcdserverpb::request_op::Request as Operation;
use crate::etcd_proto::etcdserverpb::{Compare, PutRequest, RequestOp, TxnRequest};
use crate::snapshot::etcd::EtcdFileError;
use crate::snapshot::etcd::content::Content;

pub(super) fn operations(branch: &[RequestOp]) -> impl Iterator<Item = &Operation> {
    branch.iter().filter_map(|operation| operation.request.as_ref())
}

/// Returns the operations of both branches, without those of nested transactions.
pub(super) fn both_branches(txn: &TxnRequest) -> impl Iterator<Item = &Operation> {
    operations(&txn.success).chain(operations(&txn.failure))
}

/// The parts of the database on which the entries depend.
#[derive(Default)]
pub(super) struct Needed {
    keys: Vec<Span>,
    values: Vec<Span>,
    /// All keys of these leases.
    pub(super) leases: BTreeSet<u64>,
}

impl Needed {
    pub(super) fn add(&mut self, txn: &TxnRequest) {
        for compare in &txn.compare {
            self.add_span(
                Span::new(&compare.key, &compare.range_end),
                compare.target == CompareTarget::Value as i32,
            );
        }
        for operation in both_branches(txn) {
            match operation {
                Operation::RequestPut(put) => {
                    self.add_span(Span::single(&put.key), put.ignore_value);
                    self.leases.insert(put.lease.cast_unsigned());
                }
                Operation::RequestDeleteRange(delete) => self.add_span(Span::new(&delete.key, &delete.range_end), false),
                Operation::RequestTxn(nested) => self.add(nested),
                Operation::RequestRange(_) => {}
            }
        }
    }

    fn add_span(&mut self, span: Span, needs_value: bool) {
        self.values.extend(needs_value.then(|| span.clone()));
        self.keys.push(span);
    }
}

/// The current versions of the needed keys.
#[derive(Default)]
pub(super) struct Keys {
    pub(super) revision: u64,
    current: BTreeMap<Bytes, KeyValue>,
    attached: BTreeMap<u64, BTreeSet<Bytes>>,
    /// The new versions.
    pub(super) history: Vec<HistoryEntry>,
}

impl Keys {
    /// Reads the history once.
    pub(super) fn load(content: &Content, needed: Needed) -> Result<Keys, EtcdFileError> {
        let (named, values) = (Spans::union(needed.keys), Spans::union(needed.values));
        let (mut keys, mut history) = (Keys::default(), content.history("preparing the replay of etcd's log")?);
        keys.revision = content.meta.compacted_revision.max(1);
        while let Some(HistoryEntry { mut kv, is_deletion, .. }) = history.next_entry()? {
            keys.revision = keys.revision.max(kv.mod_revision);
            keys.remove(&kv.key);
            let is_needed = named.contains(&kv.key) || (kv.lease != 0 && needed.leases.contains(&kv.lease));
            if is_needed && !is_deletion && !kv.key.is_empty() {
                // The copies release the page.
                kv.value = Bytes::copy_from_slice(if values.contains(&kv.key) { &kv.value } else { &[] });
                kv.key = Bytes::copy_from_slice(&kv.key);
                keys.insert(kv);
            }
        }
        Ok(keys)
    }

    fn insert(&mut self, kv: KeyValue) {
        if kv.lease != 0 {
            self.attached.entry(kv.lease).or_default().insert(kv.key.clone());
        }
        self.current.insert(kv.key.clone(), kv);
    }

    fn remove(&mut self, key: &[u8]) -> Option<KeyValue> {
        let old = self.current.remove(key)?;
        if let Some(keys) = self.attached.get_mut(&old.lease) {
            keys.remove(key);
        }
        Some(old)
    }

    /// Returns the keys of a lease in order.
    pub(super) fn of_lease(&self, lease: u64) -> impl Iterator<Item = &Bytes> {
        self.attached.get(&lease).into_iter().flatten()
    }

    /// Returns the operations that a transaction executes. All comparisons see the state before it.
    pub(super) fn select<'a>(&self, txn: &'a TxnRequest) -> Vec<&'a Operation> {
        let succeeds = txn.compare.iter().all(|compare| self.holds(compare));
        let mut selected = Vec::new();
        for operation in operations(if succeeds { &txn.success } else { &txn.failure }) {
            match operation {
                Operation::RequestTxn(nested) => selected.extend(self.select(nested)),
                Operation::RequestRange(_) | Operation::RequestPut(_) | Operation::RequestDeleteRange(_) => selected.push(operation),
            }
        }
        selected
    }

    fn holds(&self, compare: &Compare) -> bool {
        let span = Span::new(&compare.key, &compare.range_end);
        let mut found = self.current.range::<[u8], _>(span.bounds()).peekable();
        match found.peek() {
            None => compare.target != CompareTarget::Value as i32 && holds_for(compare, &KeyValue::default()),
            Some(_) => found.all(|(_, kv)| holds_for(compare, kv)),
        }
    }

    /// Returns whether etcd executes a selected operation. Otherwise its transaction has no effect.
    pub(super) fn accepts(&self, operation: &Operation, content: &Content) -> bool {
        match operation {
            Operation::RequestRange(range) => {
                let oldest = content.meta.compacted_revision.cast_signed();
                let readable = if oldest == 0 { -1 } else { oldest }..=self.revision.cast_signed();
                range.revision == 0 || readable.contains(&range.revision)
            }
            Operation::RequestPut(put) => {
                (put.lease == 0 || content.leases.contains_key(&put.lease.cast_unsigned()))
                    && (!(put.ignore_value || put.ignore_lease) || self.current.contains_key(&put.key))
            }
            Operation::RequestDeleteRange(_) | Operation::RequestTxn(_) => true,
        }
    }

    /// Executes selected operations as one revision.
    pub(super) fn execute(&mut self, selected: &[&Operation]) {
        let first = self.history.len();
        for operation in selected {
            match operation {
                Operation::RequestPut(put) => self.put(put, first),
                Operation::RequestDeleteRange(delete) => {
                    let span = Span::new(&delete.key, &delete.range_end);
                    let keys = self.current.range::<[u8], _>(span.bounds()).map(|(key, _)| key.clone());
                    self.delete(keys.collect(), first);
                }
                Operation::RequestRange(_) | Operation::RequestTxn(_) => {}
            }
        }
        self.end_revision(first);
    }

    /// Deletes the keys of a lease as one revision.
    pub(super) fn revoke(&mut self, lease: u64) {
        let first = self.history.len();
        self.delete(self.of_lease(lease).cloned().collect(), first);
        self.end_revision(first);
    }

    fn put(&mut self, put: &PutRequest, first: usize) {
        let (revision, old) = (self.revision + 1, self.remove(&put.key));
        let kv = KeyValue {
            key: put.key.clone(),
            value: old
                .as_ref()
                .filter(|_| put.ignore_value)
                .map_or(&put.value, |old| &old.value)
                .clone(),
            create_revision: old.as_ref().map_or(revision, |old| old.create_revision),
            mod_revision: revision,
            version: old.as_ref().map_or(1, |old| old.version + 1),
            lease: old.filter(|_| put.ignore_lease).map_or(put.lease.cast_unsigned(), |old| old.lease),
        };
        self.insert(kv.clone());
        self.record(kv, false, first);
    }

    fn delete(&mut self, keys: Vec<Bytes>, first: usize) {
        for key in keys {
            self.remove(&key);
            let kv = KeyValue {
                key,
                mod_revision: self.revision + 1,
                ..KeyValue::default()
            };
            self.record(kv, true, first);
        }
    }

    /// `first` is the length of the history at the start of the revision.
    fn record(&mut self, kv: KeyValue, is_deletion: bool, first: usize) {
        let position = (self.history.len() - first) as u32;
        self.history.push(HistoryEntry { kv, position, is_deletion });
    }

    fn end_revision(&mut self, first: usize) {
        self.revision += u64::from(self.history.len() > first);
    }
}

fn holds_for(compare: &Compare, kv: &KeyValue) -> bool {
    use CompareTarget::{Create, Lease, Mod, Value, Version};
    let number = |own: u64, expected: i64| own.cast_signed().cmp(&expected);
    let order = match (CompareTarget::try_from(compare.target), &compare.target_union) {
        (Ok(Value), Some(TargetUnion::Value(value))) => kv.value.cmp(value),
        (Ok(Version), Some(TargetUnion::Version(expected))) => number(kv.version, *expected),
        (Ok(Create), Some(TargetUnion::CreateRevision(expected))) => number(kv.create_revision, *expected),
        (Ok(Mod), Some(TargetUnion::ModRevision(expected))) => number(kv.mod_revision, *expected),
        (Ok(Lease), Some(TargetUnion::Lease(expected))) => number(kv.lease, *expected),
        // An operand of another target counts as zero.
        (Ok(Value), _) => kv.value.len().cmp(&0),
        (Ok(Version), _) => number(kv.version, 0),
        (Ok(Create), _) => number(kv.create_revision, 0),
        (Ok(Mod), _) => number(kv.mod_revision, 0),
        (Ok(Lease), _) => number(kv.lease, 0),
        (Err(_), _) => std::cmp::Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Err(_) => true,
    }
}
