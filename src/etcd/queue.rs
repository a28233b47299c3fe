//! The wait queue behind locks and elections, compatible with etcd's clients. Each waiter has the key `<name>/<lease ID in hex>`. The key
//! with the lowest create revision is first.

use std::time::Duration;

use super::status::Status;
use bytes::Bytes;
use tokio::time::{Instant, sleep};

use super::{Front, error};
use crate::api::{
    CommandError, Compare, CompareOp, CompareTarget, DeleteRange, FailedRequest, KeySpan, KeyValue, LeaseGrant, Put, RangePage, RangeQuery,
    RequestError, RevisionFilter, SortBy, Txn, TxnGet, TxnOp, TxnOpBody, TxnResponse, Unavailable, WatchFilter,
};

/// TTL of the lease granted for a request without a lease. It is never renewed.
const OWN_LEASE: Duration = Duration::from_secs(60);
/// Delay before a failed read is retried.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Interval at which an unchanged queue is read again, which also checks the waiter's permission.
const RECHECK_INTERVAL: Duration = Duration::from_secs(300);

/// A queue entry. Its key is deleted if the entry is dropped while waiting.
pub(super) struct QueueEntry {
    front: Front,
    name: Bytes,
    pub(super) key: Bytes,
    pub(super) lease: u64,
    /// Create revision of the key.
    pub(super) created: u64,
    /// Value of the key if it already existed.
    pub(super) value: Option<Bytes>,
    is_waiting: bool,
}

/// Maps an error to `UNKNOWN`, as etcd does for locks and elections.
pub(super) fn failed(rejected: FailedRequest) -> Status {
    Status::unknown(error::refused(rejected).message)
}

/// Returns the key range of a queue.
fn prefix(name: &[u8]) -> KeySpan {
    KeySpan::prefix(&[name, b"/"].concat())
}

/// Returns a comparison of a key's create revision.
pub(super) fn is_created_at(key: &Bytes, revision: u64) -> Compare {
    Compare {
        key: key.clone(),
        target: CompareTarget::CreateRevision as i32,
        op: CompareOp::Equal as i32,
        number: revision,
        ..Compare::default()
    }
}

pub(super) fn operation(body: TxnOpBody) -> Vec<TxnOp> {
    vec![TxnOp { body: Some(body) }]
}

impl Front {
    /// Adds an entry to the queue, or returns the existing entry of this lease.
    pub(super) async fn queue_up(&self, name: Bytes, lease: i64, value: Bytes) -> Result<QueueEntry, Status> {
        let call = self.call_now();
        let lease = match lease {
            0 => {
                let grant = LeaseGrant {
                    ttl_ms: OWN_LEASE.as_millis() as u64,
                    id: 0,
                };
                let granted = self.api.grant_lease(&call.context(), grant, None).await;
                granted.map_err(failed)?.result.id
            }
            lease => lease.cast_unsigned(),
        };
        let key = Bytes::from([&name[..], format!("/{lease:x}").as_bytes()].concat());
        let put = Put {
            key: key.clone(),
            value,
            lease,
            ..Put::default()
        };
        let get = TxnGet {
            span: KeySpan::single(&key),
            ..TxnGet::default()
        };
        let txn = Txn {
            compare: vec![is_created_at(&key, 0)],
            then: operation(TxnOpBody::Put(put)),
            or_else: operation(TxnOpBody::Get(get)),
            ..Txn::default()
        };
        let applied = self.api.txn(&call.context(), txn, None).await.map_err(failed)?;
        let there = match applied.result.responses.into_iter().next() {
            Some(TxnResponse::Get { kvs, .. }) => kvs.into_iter().next(),
            _ => None,
        };
        Ok(QueueEntry {
            front: self.clone(),
            name,
            key,
            lease,
            created: there.as_ref().map_or(applied.revision, |kv| kv.create_revision),
            value: there.map(|kv| kv.value),
            is_waiting: true,
        })
    }

    /// Returns the read revision and the first entry of a queue.
    pub(super) async fn first(&self, name: &[u8]) -> Result<(u64, Option<KeyValue>), FailedRequest> {
        let query = RangeQuery {
            limit: 1,
            sort_by: SortBy::CreateRevision,
            ..RangeQuery::of(prefix(name))
        };
        self.one(query).await
    }

    async fn one(&self, query: RangeQuery) -> Result<(u64, Option<KeyValue>), FailedRequest> {
        let call = self.call_now();
        let first = |_: &RangeQuery, page: RangePage| (page.revision, page.kvs.into_iter().next());
        self.api.range(&call.context(), query, first).await
    }

    /// Waits for a change in a key range after a revision.
    pub(super) async fn next_change(&self, span: KeySpan, puts: bool, after: u64) -> Result<(), FailedRequest> {
        let filter = WatchFilter {
            puts,
            ..WatchFilter::of(span)
        };
        let call = self.call_now();
        let mut watch = self.api.watch(&call.read(true), filter, Some(after))?.open()?;
        watch.next(Instant::now() + RECHECK_INTERVAL).await.map(drop)
    }

    /// Waits for a change of any entry in a queue.
    pub(super) async fn next_arrival(&self, name: &[u8], after: u64) -> Result<(), FailedRequest> {
        self.next_change(prefix(name), true, after).await
    }
}

/// Sleeps before a retry if the error is transient, such as a missing leader or a compaction. Returns other errors.
pub(super) async fn pass(rejected: FailedRequest) -> Result<(), FailedRequest> {
    let is_passing = matches!(
        rejected.rejection,
        RequestError::Unavailable(Unavailable::NoLeader | Unavailable::Timeout(_))
            | RequestError::State(CommandError::Compacted { .. })
            | RequestError::Unavailable(Unavailable::NotReady(_))
            | RequestError::QueueFull
    );
    if !is_passing {
        return Err(rejected);
    }
    sleep(RETRY_DELAY).await;
    Ok(())
}

impl QueueEntry {
    /// Waits without a timeout until the entry is first. Returns the revision at which this was observed.
    pub(super) async fn turn(mut self) -> Result<(QueueEntry, u64), Status> {
        loop {
            match self.check().await {
                Ok(Some(revision)) => {
                    self.is_waiting = false;
                    return Ok((self, revision));
                }
                Ok(None) => {}
                Err(rejected) => pass(rejected).await.map_err(failed)?,
            }
        }
    }

    /// Returns the revision if the entry is first. Otherwise waits for the deletion of its predecessor.
    async fn check(&self) -> Result<Option<u64>, FailedRequest> {
        let before = RangeQuery {
            limit: 1,
            descending: true,
            sort_by: SortBy::CreateRevision,
            filter: Some(RevisionFilter {
                max_create: Some(self.created - 1),
                ..RevisionFilter::default()
            }),
            ..RangeQuery::of(prefix(&self.name))
        };
        match self.front.one(before).await? {
            (revision, None) => Ok(Some(revision)),
            (revision, Some(kv)) => {
                self.front.next_change(KeySpan::single(&kv.key), false, revision).await?;
                Ok(None)
            }
        }
    }

    /// Returns whether the entry's key still exists.
    pub(super) async fn is_kept(&self) -> Result<bool, Status> {
        let (_, kv) = self.front.one(RangeQuery::of(KeySpan::single(&self.key))).await.map_err(failed)?;
        Ok(kv.is_some_and(|kv| kv.create_revision == self.created))
    }
}

impl Drop for QueueEntry {
    fn drop(&mut self) {
        if !self.is_waiting {
            return;
        }
        let (front, key, created) = (self.front.clone(), self.key.clone(), self.created);
        tokio::spawn(async move {
            // After a failure, the key is deleted when its lease expires.
            let _ = front.leave(&key, created).await;
        });
    }
}

impl Front {
    /// Deletes a key if it has this create revision. Returns the resulting revision.
    pub(super) async fn leave(&self, key: &Bytes, created: u64) -> Result<u64, FailedRequest> {
        let delete = DeleteRange {
            span: KeySpan::single(key),
            ..DeleteRange::default()
        };
        let txn = Txn {
            compare: vec![is_created_at(key, created)],
            then: operation(TxnOpBody::Delete(delete)),
            ..Txn::default()
        };
        let call = self.call_now();
        Ok(self.api.txn(&call.context(), txn, None).await?.revision)
    }
}
