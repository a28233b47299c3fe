//! Concurrent requests share the reads of a queue, so a burst of waiters holds one copy and one thread.
//!
//! A request waits for at most two reads of its own lock, and for no other lock or scan: a holder must renew its lock during any overload.
//! It never waits for another request, whose connection can be polled rarely.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use metcd_core::state::reader::StateReader;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::{WholeQueue, read_queue};
use crate::api::operations::scans::blocking;
use crate::api::operations::{FailedRequest, RequestError};

/// The name of a lock, and the number of values to read.
type Query = (Bytes, usize);

/// The queues that requests are reading now.
#[derive(Clone, Default)]
pub(in crate::api::operations) struct QueueReads(Arc<Mutex<HashMap<Query, Weak<SharedRead>>>>);

/// Exists while a request waits for its result.
struct SharedRead {
    query: Query,
    latest: watch::Sender<Latest>,
    reads: QueueReads,
}

#[derive(Default)]
struct Latest {
    queue: Option<WholeQueue>,
    is_reading: bool,
}

/// The one read in progress. Its thread wakes the requests, also after a failure.
struct Reading(Arc<SharedRead>);

impl Reading {
    fn begin(shared: &Arc<SharedRead>) -> Option<Reading> {
        let mut was_reading = false;
        shared.latest.send_if_modified(|latest| {
            was_reading = std::mem::replace(&mut latest.is_reading, true);
            false
        });
        if was_reading { None } else { Some(Reading(shared.clone())) }
    }

    fn finish(self, queue: WholeQueue) {
        self.0.latest.send_if_modified(|latest| {
            latest.queue = Some(queue);
            false
        });
    }
}

impl Drop for Reading {
    fn drop(&mut self) {
        self.0.latest.send_modify(|latest| latest.is_reading = false);
    }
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
        let mut latest = shared.latest.subscribe();
        let reading = loop {
            // An earlier revision can lack a write that the caller has seen.
            if let Some(queue) = &latest.borrow_and_update().queue
                && queue.revision >= needed_revision
            {
                return Ok(select(queue));
            }
            if let Some(reading) = Reading::begin(&shared) {
                break reading;
            }
            latest.changed().await.map_err(|_| RequestError::Internal)?;
        };
        let name = name.clone();
        blocking(move || {
            let pin = reader.pin(None)?;
            reading.finish(read_queue(&reader, name, pin.revision, values)?);
            Ok(())
        })
        .await?;
        latest
            .borrow()
            .queue
            .as_ref()
            .map(select)
            .ok_or_else(|| RequestError::Internal.into())
    }

    fn join(&self, query: Query) -> Arc<SharedRead> {
        let mut reads = self.0.lock();
        if let Some(shared) = reads.get(&query).and_then(Weak::upgrade) {
            return shared;
        }
        let shared = Arc::new(SharedRead {
            query: query.clone(),
            latest: watch::Sender::default(),
            reads: self.clone(),
        });
        reads.insert(query, Arc::downgrade(&shared));
        shared
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;
    use metcd_core::kv_store::MemoryStore;
    use metcd_core::state::State;
    use std::time::Duration;

    fn state() -> State {
        metcd_core::testing::fixtures::single_member(Arc::new(MemoryStore::new())).unwrap()
    }

    #[tokio::test]
    async fn a_read_is_shared_unless_it_is_outdated_and_ends_with_its_last_request() {
        let state = state();
        let (reads, name, current) = (QueueReads::default(), Bytes::from("job"), state.reader().revision());
        let shared = reads.join((name.clone(), 1));
        for (revision, is_shared) in [(current, true), (current - 1, false)] {
            Reading::begin(&shared).unwrap().finish(WholeQueue {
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

    /// The connection of an observer is polled only with a turn.
    #[test]
    fn request_that_is_not_polled_delays_no_other_request() {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.max_blocking_threads(1).enable_time().build().unwrap().block_on(async {
            let (state, reads, name) = (state(), QueueReads::default(), Bytes::from("job"));
            // The first read cannot end within the first poll.
            let (release, released) = std::sync::mpsc::sync_channel::<()>(0);
            tokio::task::spawn_blocking(move || released.recv());
            let mut observers = [(); 2].map(|()| Box::pin(reads.select(state.reader(), &name, 1, |_| ())));
            for observer in &mut observers {
                assert!(observer.now_or_never().is_none());
            }
            drop(release);
            let holder = reads.select(state.reader(), &name, 1, |_| ());
            assert!(matches!(tokio::time::timeout(Duration::from_secs(30), holder).await, Ok(Ok(()))));
        });
    }
}
