//! Reads of the buffer and the tree. The caller has the lock of the buffer.

use std::ops::{Bound, ControlFlow, Range};
use std::sync::Arc;

use metcd_core::kv_store::{Order, StoreError, Visitor};

use super::entry::{Entry, Head, chunk_count, chunk_key, damaged, unseal};
use super::{Buffer, Engine, failed};

/// The value of a record in the tree. Its chunks are valid only if the buffer has no change of the key.
enum Stored<'a> {
    Whole(&'a [u8]),
    Chunked(Head<'a>),
}

impl Engine {
    /// Returns the heads and packs of a table, from the one that can contain `key`.
    pub(super) fn entries_from(&self, key: &[u8]) -> sled::Iter {
        self.db.range(&self.stored_key(key)[..]..&[key[0] + 1][..])
    }

    pub(super) fn get(&self, buffer: &Buffer, key: &[u8]) -> Result<Option<Arc<[u8]>>, StoreError> {
        if let Some(value) = buffer.get(key) {
            return Ok(value.clone());
        }
        let Some((stored_key, sealed)) = self.entries_from(key).next().transpose().map_err(failed)? else {
            return Ok(None);
        };
        let tree_key = self.tree_key(&stored_key);
        Ok(match Entry::decode(&tree_key, &sealed)? {
            Entry::Records(records) => records.iter().find(|record| record.key == key).map(|record| record.value.into()),
            Entry::Chunked(head) if *tree_key == *key => Some(self.assemble(key, &head)?.into()),
            Entry::Chunked(_) => None,
        })
    }

    /// Visits the records of a range of tagged keys, which must not be empty.
    pub(super) fn scan(&self, buffer: &Buffer, span: Range<&[u8]>, order: Order, visit: Visitor<'_>) -> Result<(), StoreError> {
        let bounds = (Bound::Included(span.start), Bound::Excluded(span.end));
        let mut buffered = in_order(buffer.range::<[u8], _>(bounds), order).peekable();
        let mut visit = |key: &[u8], value: Option<&[u8]>| value.map_or(ControlFlow::Continue(()), |value| visit(&key[1..], value));
        let flow = self.scan_tree(span, order, |key, stored| {
            let is_due = |changed: &[u8]| if order == Order::Asc { changed <= key } else { changed >= key };
            while let Some((changed, value)) = buffered.next_if(|(changed, _)| is_due(changed)) {
                let flow = visit(changed, value.as_deref());
                if flow.is_break() || changed == key {
                    return Ok(flow);
                }
            }
            Ok(match stored {
                Stored::Whole(value) => visit(key, Some(value)),
                Stored::Chunked(head) => visit(key, Some(&self.assemble(key, &head)?)),
            })
        })?;
        if flow.is_continue() {
            let _ = buffered.try_for_each(|(key, value)| visit(key, value.as_deref()));
        }
        Ok(())
    }

    fn scan_tree(
        &self,
        span: Range<&[u8]>,
        order: Order,
        mut visit: impl FnMut(&[u8], Stored<'_>) -> Result<ControlFlow<()>, StoreError>,
    ) -> Result<ControlFlow<()>, StoreError> {
        let entries: &mut dyn Iterator<Item = _> = match order {
            Order::Asc => &mut self.entries_from(span.start),
            Order::Desc => {
                // The first pack after the range can begin within it.
                let is_in_table = span.end[0] == span.start[0];
                let next = self.entries_from(span.end).take(usize::from(is_in_table));
                &mut next.chain(self.db.range(self.stored_key(span.start)..self.stored_key(span.end)).rev())
            }
        };
        for entry in entries {
            let (stored_key, sealed) = entry.map_err(failed)?;
            let tree_key = &*self.tree_key(&stored_key);
            match Entry::decode(tree_key, &sealed)? {
                Entry::Records(records) => {
                    let first = records.partition_point(|record| record.key < span.start);
                    let end = records.partition_point(|record| record.key < span.end);
                    for record in in_order(records.iter().take(end).skip(first), order) {
                        if visit(record.key, Stored::Whole(record.value))?.is_break() {
                            return Ok(ControlFlow::Break(()));
                        }
                    }
                }
                Entry::Chunked(head) => {
                    if tree_key < span.end && visit(tree_key, Stored::Chunked(head))?.is_break() {
                        return Ok(ControlFlow::Break(()));
                    }
                }
            }
            if order == Order::Asc && tree_key >= span.end {
                break;
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Joins the chunks of a value.
    fn assemble(&self, key: &[u8], head: &Head<'_>) -> Result<Vec<u8>, StoreError> {
        let mut value = Vec::with_capacity(head.total);
        value.extend_from_slice(head.bytes);
        for n in 1..=chunk_count(head.total) {
            let chunk_key = chunk_key(key, n);
            let chunk = self.db.get(self.stored_key(&chunk_key)).map_err(failed)?;
            let chunk = chunk.ok_or_else(|| damaged("chunks are missing", key))?;
            let (batch, bytes) = unseal(&chunk_key, &chunk)?;
            if batch != head.batch {
                return Err(damaged("its chunks are from different batches", key));
            }
            value.extend_from_slice(bytes);
        }
        if value.len() != head.total {
            return Err(damaged("the chunks do not match the total length", key));
        }
        Ok(value)
    }
}

fn in_order<T>(mut items: impl DoubleEndedIterator<Item = T>, order: Order) -> impl Iterator<Item = T> {
    std::iter::from_fn(move || match order {
        Order::Asc => items.next(),
        Order::Desc => items.next_back(),
    })
}
