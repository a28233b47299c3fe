//! Concurrent requests share the reads of a queue, so a burst of waiters holds one copy and one thread.
//!
//! A request waits for at most two reads of its own lock, and for no other lock or scan: a holder must renew its lock during any overload.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;

use super::{WholeQueue, read_queue};
use crate::api::operations::scans::blocking;
use crate::api::operations::{FailedRequest, RequestError};
use crate::state::reader::StateReader;

/// The name of a lock, and the number of values to read.
type Query = (Bytes, usize);

/// The queues that requests are reading now.
#[derive(Clone, Default)]
pub(in crate::api::operations) struct QueueReads(Arc<Mutex<HashMap<Query, Weak<SharedRead>>>>);

/// Exists while a request waits for its result.
struct SharedRead {
    query: Query,
    latest: Arc<tokio::sync::Mutex<Option<WholeQueue>>>,
    reads: QueueReads,
}

impl Drop for SharedRead {
    fn drop(&mut self) {
        let mut reads = self.reads.0.lock();
        // A later request can have replaced this entry.
        if reads.get(&self.query).is_some_and(|read| read.strong_count() == 0) {
            reads.remove(&self.query);
        }
    }
}

impl QueueReads {
    /// Passes the queue to `select`, at the current revision of `reader` or a later one.
    pub(super) async fn select<T>(
        &self,
        reader: StateReader,
        name: &Bytes,
        values: usize,
        select: impl FnOnce(&WholeQueue) -> T,
    ) -> Result<T, FailedRequest> {
        let needed_revision = reader.revision();
        let shared = self.join((name.clone(), values));
        let mut latest = shared.latest.clone().lock_owned().await;
        // An earlier revision can lack a write that the caller has seen.
        if let Some(queue) = &*latest
            && queue.revision >= needed_revision
        {
            return Ok(select(queue));
        }
        let name = name.clone();
        // The guard moves into the thread, so the next request gets the result even if this client leaves.
        let latest = blocking(move || {
            *latest = None;
            let pin = reader.pin(None)?;
            *latest = Some(read_queue(&reader, name, pin.revision, values)?);
            Ok(latest)
        })
        .await?;
        latest.as_ref().map(select).ok_or_else(|| RequestError::Internal.into())
    }

    fn join(&self, query: Query) -> Arc<SharedRead> {
        let mut reads = self.0.lock();
        if let Some(shared) = reads.get(&query).and_then(Weak::upgrade) {
            return shared;
        }
        let shared = Arc::new(SharedRead {
            query: query.clone(),
            latest: Arc::default(),
            reads: self.clone(),
        });
        reads.insert(query, Arc::downgrade(&shared));
        shared
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::State;
    use crate::storage::store::MemoryStore;

    #[tokio::test]
    async fn a_read_is_shared_unless_it_is_outdated_and_ends_with_its_last_request() {
        let mut state = State::open(Arc::new(MemoryStore::new())).unwrap();
        let member = crate::state::command::MemberRecord {
            id: 1,
            ..Default::default()
        };
        state.bootstrap(1, &[member]).unwrap();
        let (reads, name, current) = (QueueReads::default(), Bytes::from("job"), state.reader().revision());
        let shared = reads.join((name.clone(), 1));
        for (revision, is_shared) in [(current, true), (current - 1, false)] {
            *shared.latest.lock().await = Some(WholeQueue {
                name: "earlier".into(),
                revision,
                entries: Vec::new(),
                with_values: 0,
            });
            let selected = reads.select(state.reader(), &name, 1, |queue| queue.name == "earlier").await;
            assert_eq!(selected.ok(), Some(is_shared));
        }
        drop(shared);
        assert!(reads.0.lock().is_empty());
    }
}
