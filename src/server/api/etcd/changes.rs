//! Rejects transactions that can modify a key twice. Clients rely on this check of etcd.

use std::collections::{BTreeMap, BTreeSet};

use super::status::Status;
use bytes::Bytes;

use super::error;
use crate::api::{KeySpan, Txn, TxnOp, TxnOpBody};

/// Keys that a branch can modify, for any result of its nested transactions.
#[derive(Default)]
struct Changes {
    puts: BTreeSet<Bytes>,
    /// Disjoint, non-adjacent key ranges, indexed by start key for fast lookup.
    deletes: BTreeMap<Bytes, Bytes>,
}

/// Checks both branches.
pub(crate) fn changes_each_key_once(txn: &Txn) -> Result<(), Status> {
    changes_of(&txn.then)?;
    changes_of(&txn.or_else)?;
    Ok(())
}

/// A put conflicts with all deletes in its own list and with deletes of earlier nested transactions, but not of later ones.
fn changes_of(ops: &[TxnOp]) -> Result<Changes, Status> {
    let bodies = || ops.iter().filter_map(|op| op.body.as_ref());
    let mut changes = Changes::default();
    for body in bodies() {
        if let TxnOpBody::Delete(delete) = body {
            // An open-ended delete never conflicts, so that "delete all, then put" is possible.
            if let KeySpan { start, end: Some(end) } = &delete.span {
                changes.delete(start, end);
            }
        }
    }
    for body in bodies() {
        if let TxnOpBody::Txn(txn) = body {
            let (then, or_else) = (changes_of(&txn.then)?, changes_of(&txn.or_else)?);
            // Only one branch runs, so both may put the same key.
            for key in then.puts.union(&or_else.puts) {
                changes.put(key)?;
            }
            for (start, end) in then.deletes.iter().chain(&or_else.deletes) {
                changes.delete(start, end);
            }
        }
    }
    for body in bodies() {
        if let TxnOpBody::Put(put) = body {
            changes.put(&put.key)?;
        }
    }
    Ok(changes)
}

impl Changes {
    fn put(&mut self, key: &Bytes) -> Result<(), Status> {
        let before = self.deletes.range(..=key.clone()).next_back();
        let is_deleted = before.is_some_and(|(_, end)| key < end);
        if is_deleted || !self.puts.insert(key.clone()) {
            return Err(error::invalid("duplicate key given in txn request"));
        }
        Ok(())
    }

    fn delete(&mut self, start: &Bytes, end: &Bytes) {
        if start >= end {
            return;
        }
        let (mut start, mut end) = (start.clone(), end.clone());
        while let Some((from, to)) = self.deletes.range(..=end.clone()).next_back().filter(|(_, to)| **to >= start) {
            let from = from.clone();
            end = end.max(to.clone());
            start = start.min(from.clone());
            self.deletes.remove(&from);
        }
        self.deletes.insert(start, end);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_and_overlapping_deletes_are_merged() {
        let mut changes = Changes::default();
        let delete = |changes: &mut Changes, start: &'static str, end: &'static str| changes.delete(&start.into(), &end.into());
        for (start, end) in [("c", "d"), ("f", "g"), ("x", "x"), ("h", "k"), ("i", "j")] {
            delete(&mut changes, start, end);
        }
        assert_eq!(changes.deletes.len(), 3);
        delete(&mut changes, "d", "h");
        assert_eq!(changes.deletes.into_iter().collect::<Vec<_>>(), [("c".into(), "k".into())]);
    }
}
