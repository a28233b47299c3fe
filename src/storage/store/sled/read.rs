//! Reads of the buffer and the tree. The caller has the lock of the buffer.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use metcd_core::kv_store::{Order, StoreError, Visitor};

use super::buffer::{Buffer, successor};
use super::entry::{Entry, Head, chunk_count, chunk_key, damaged, unseal};
use super::{Engine, failed};

/// The value of a record in the tree. Its chunks are valid only if the buffer has no change of the key.
enum Stored<'a> {
    Whole(&'a [u8]),
    Chunked(&'a Head<'a>),
}

impl Engine {
    /// Returns the heads and packs of a table, from the one that can contain `key`.
    pub(super) fn entries_from(&self, key: &[u8]) -> sled::Iter {
        self.db.range(&self.stored_key(key)[..]..&[key[0] + 1][..])
    }

    pub(super) fn get(&self, buffer: &Buffer, key: &[u8]) -> Result<Option<Arc<[u8]>>, StoreError> {
        if let Some(change) = buffer.first(key..&successor(key), 1).pop() {
            return Ok(change.value);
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
        // The keys whose changes are not visited yet.
        let mut rest = span.start.to_vec()..span.end.to_vec();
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
            let entry = Entry::decode(tree_key, &sealed)?;
            let mut stored = match &entry {
                Entry::Records(records) => Vec::from_iter(records.iter().map(|record| (record.key, Stored::Whole(record.value)))),
                Entry::Chunked(head) => vec![(tree_key, Stored::Chunked(head))],
            };
            stored.retain(|(key, _)| span.contains(key));
            if let (Some((first, _)), Some((last, _))) = (stored.first(), stored.last()) {
                let keys = match order {
                    Order::Asc => std::mem::replace(&mut rest.start, successor(last))..rest.start.clone(),
                    Order::Desc => first.to_vec()..std::mem::replace(&mut rest.end, first.to_vec()),
                };
                if self.merge(buffer, &keys, order, stored, visit)?.is_break() {
                    return Ok(());
                }
            }
            if order == Order::Asc && tree_key >= span.end {
                break;
            }
        }
        self.merge(buffer, &rest, order, Vec::new(), visit).map(drop)
    }

    /// Visits ascending records of the tree, together with the changes of their range.
    fn merge(
        &self,
        buffer: &Buffer,
        keys: &Range<Vec<u8>>,
        order: Order,
        stored: Vec<(&[u8], Stored<'_>)>,
        visit: Visitor<'_>,
    ) -> Result<ControlFlow<()>, StoreError> {
        let mut stored = in_order(stored.into_iter(), order).peekable();
        // Visits the records before a change, and then that change. Without one, it visits all remaining records.
        let mut advance = |change: Option<(&[u8], Option<&[u8]>)>| {
            let is_due = |key: &[u8]| change.is_none_or(|(changed, _)| if order == Order::Asc { key <= changed } else { key >= changed });
            while let Some((key, record)) = stored.next_if(|(key, _)| is_due(key)) {
                let flow = match record {
                    _ if change.is_some_and(|(changed, _)| changed == key) => continue,
                    Stored::Whole(value) => visit(&key[1..], value),
                    Stored::Chunked(head) => visit(&key[1..], &self.assemble(key, head)?),
                };
                if flow.is_break() {
                    return Ok(flow);
                }
            }
            Ok(match change {
                Some((key, Some(value))) => visit(&key[1..], value),
                Some((_, None)) | None => ControlFlow::Continue(()),
            })
        };
        let mut result = Ok(ControlFlow::Continue(()));
        let flow = buffer.scan(&keys.start[..]..&keys.end[..], order, &mut |key, value| {
            result = advance(Some((key, value)));
            *result.as_ref().unwrap_or(&ControlFlow::Break(()))
        });
        if flow.is_break() { result } else { advance(None) }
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
