//! Locks and elections of both API layers. They are built from transactions and watches, so they need no command of their own.
//!
//! Each contender has a leased key `NAME/HEX`, its *entry*. The entry with the lowest create revision holds the lock or leads the
//! election, and that revision is its fencing token. etcd's clients use the same keys and order. [`lock_of_entry`] tells entries
//! from data.
//!
//! Invariants:
//! - A new entry is always last. An entry that is first therefore stays first until it is deleted, unless a client
//!   takes the lease from an older entry and attaches it again.
//! - Each change of an entry compares its create revision, so it never affects a later entry with the same key.

mod acquire;
mod fence;
mod list;
mod reads;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};

pub(crate) use self::acquire::Claim;
pub(crate) use self::acquire::Tenure;
pub(crate) use self::fence::Fence;
pub(super) use self::reads::QueueReads;
use metcd_client::v1::lock_of_entry;
use metcd_core::state::command::{Body, Compare, CompareOp, CompareTarget, DeleteRange, KeySpan, Put, Txn, TxnGet, TxnOp, TxnOpBody};
use metcd_core::state::folders::FolderQuery;
use metcd_core::state::outcome::{KeyValue, TxnResult};
use metcd_core::state::reader::{RangeQuery, ReadError, StateReader};
use metcd_core::state::watch::WatchFilter;

use super::context::{Caller, Consistency, Context, IdempotencyKey, WriteResult, Written};
use super::error::{FailedRequest, RequestError};
use super::request::Request;
use super::{Api, CommandError, GetResult, Stages, Unavailable, Watch};

/// Delay before a step is retried after a transient error.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Interval at which a waiter without a watch reads the queue.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Lowest limit of such waiters on a member. `limits.max_watchers` raises it. Further waiters fail.
const MIN_POLLING: usize = 10_000;
/// No further values of a queue are read beyond this size.
const MAX_VALUE_BYTES: usize = 4 << 20;

/// The entries of a lock that was not acquired.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Held {
    /// The first entry.
    pub holder: KeyValue,
    /// The entry of the contender, if it keeps its place.
    pub waiter: Option<KeyValue>,
}

/// The cause of a failed request that concerns a lock or an election.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum LockError {
    /// The time for the acquisition is over.
    Held(Box<Held>),
    /// The entry does not exist, or is not the holder.
    Lost {
        /// The revision at which this was determined.
        revision: u64,
        /// The error is that of an earlier request with the same idempotency key.
        replayed: bool,
    },
    /// The member became unavailable during the wait. The entry may still be in the queue.
    Interrupted(Unavailable),
    /// Any other error.
    Failed(FailedRequest),
}

impl LockError {
    fn lost_at(revision: u64) -> LockError {
        LockError::Lost { revision, replayed: false }
    }
}

impl From<FailedRequest> for LockError {
    fn from(failed: FailedRequest) -> LockError {
        LockError::Failed(failed)
    }
}

impl From<RequestError> for LockError {
    fn from(rejection: RequestError) -> LockError {
        LockError::Failed(rejection.into())
    }
}

/// The differences between the API layers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dialect {
    /// A waiter fails if its member is unavailable.
    Native,
    /// As in etcd, a waiter outlasts a quorum loss and polls at the limit of watches.
    Etcd,
}

/// The first entries of a lock at one revision.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Queue {
    /// The name of the lock.
    pub name: Bytes,
    /// The revision of the read.
    pub revision: u64,
    /// The holder, then the first waiters in their order.
    pub entries: Vec<KeyValue>,
    /// The number of all entries.
    pub length: usize,
}

/// All entries of a lock at one revision. No request keeps it, because a copy for each waiter would need quadratic memory.
struct WholeQueue {
    name: Bytes,
    revision: u64,
    entries: Vec<KeyValue>,
    /// The number of leading entries that include their value.
    with_values: usize,
}

impl WholeQueue {
    /// Returns the holder and the waiters that have their value.
    fn head(&self) -> Queue {
        Queue {
            name: self.name.clone(),
            revision: self.revision,
            entries: Vec::from_iter(self.entries.iter().take(self.with_values.max(1)).cloned()),
            length: self.entries.len(),
        }
    }
}

impl Queue {
    fn holder_with(&self, token: u64) -> Option<&KeyValue> {
        self.entries.first().filter(|holder| holder.create_revision == token)
    }
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Acquired {
    /// A revision at which the lock was held.
    pub revision: u64,
    /// The holder's entry.
    pub entry: KeyValue,
    /// The granted TTL of its lease.
    pub ttl_ms: u64,
}

/// Selects an entry of a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EntryId {
    /// By its fencing token.
    Token(u64),
    /// By its lease.
    Lease(u64),
}

/// A caller's handle to one lock or election. An operation can outlive its request, so each step gets a new deadline.
#[derive(Clone)]
pub(crate) struct Lock {
    api: Api,
    name: Bytes,
    dialect: Dialect,
    caller: Caller,
    address: Option<IpAddr>,
    /// Time limit of each step.
    timeout: Duration,
    stages: Arc<Stages>,
}

impl Api {
    /// Returns a handle to a lock. Each step has the time that is left in `context` now.
    pub(crate) fn lock(&self, context: &Context<'_>, name: Bytes, dialect: Dialect) -> Lock {
        Lock {
            api: self.clone(),
            name,
            dialect,
            caller: context.caller.clone(),
            address: context.address,
            timeout: context.deadline.saturating_duration_since(Instant::now()),
            stages: Arc::default(),
        }
    }

    /// Reads a key that a client presents as an entry. A data key counts as missing.
    pub(crate) async fn lock_entry(&self, context: &Context<'_>, key: &[u8]) -> Result<GetResult, FailedRequest> {
        let mut found = self.get(context, key, None).await?;
        found.kv = found.kv.filter(is_entry);
        Ok(found)
    }

    /// Reads the queue of a lock with the values of up to `values` entries. It is the same in each dialect.
    pub(crate) async fn queue(
        &self,
        context: &Context<'_>,
        name: &Bytes,
        _dialect: Dialect,
        values: usize,
    ) -> Result<Queue, FailedRequest> {
        self.select_in_queue(context, name, values, WholeQueue::head).await
    }

    async fn select_in_queue<T>(
        &self,
        context: &Context<'_>,
        name: &Bytes,
        values: usize,
        select: impl FnOnce(&WholeQueue) -> T,
    ) -> Result<T, FailedRequest> {
        let find = |reader| self.0.queue_reads.select(reader, name, values, select);
        self.0.access.find_with(context, Request::Range(&span_of(name)), find).await
    }
}

impl Lock {
    /// Reads the whole queue with the holder's value, and returns a part of it.
    async fn select<T>(&self, select: impl FnOnce(&WholeQueue) -> T) -> Result<T, FailedRequest> {
        self.api.select_in_queue(&self.context(), &self.name, 1, select).await
    }

    /// Reads the holder with its value.
    pub(crate) async fn queue(&self) -> Result<Queue, FailedRequest> {
        self.api.queue(&self.context(), &self.name, self.dialect, 1).await
    }

    /// Waits until the holder of `seen` or its value may have changed, at most until `until`. Returns the queue after the wait.
    pub(crate) async fn queue_after(&self, seen: &Queue, until: Instant) -> Result<Queue, FailedRequest> {
        let span = match seen.entries.first() {
            Some(holder) => KeySpan::single(&holder.key),
            None => span_of(&self.name),
        };
        let changed = async { self.watch(WatchFilter::of(span), seen.revision)?.next_unless_cut_off(until).await };
        if let Err(failed) = changed.await {
            self.outlast(failed).await?;
        }
        self.current_queue().await
    }

    /// Like [`queue`](Self::queue), but retries the errors that the dialect outlasts.
    pub(crate) async fn current_queue(&self) -> Result<Queue, FailedRequest> {
        loop {
            match self.queue().await {
                Ok(queue) => return Ok(queue),
                Err(failed) => self.outlast(failed).await?,
            }
        }
    }

    /// Renews the lease of the holder with this token, and replaces its value if one is given.
    pub(crate) async fn renew(&self, token: u64, value: Option<Bytes>) -> Result<Acquired, LockError> {
        let queue = self.queue().await?;
        let mut revision = queue.revision;
        let mut entry = queue.holder_with(token).ok_or(LockError::lost_at(revision))?.clone();
        // Otherwise a missing permission would be reported as a missing lease.
        self.check_write_permission(&entry.key).await?;
        let ttl_ms = self.renew_lease(entry.lease).await?.ok_or(LockError::lost_at(revision))?;
        if let Some(value) = value.filter(|value| *value != entry.value) {
            revision = self.proclaim(&entry.key, token, None, value.clone()).await?;
            entry.value = value;
        }
        Ok(Acquired { revision, entry, ttl_ms })
    }

    /// Replaces the value of an entry, and its lease if one is given. Returns the revision.
    pub(crate) async fn proclaim(&self, key: &Bytes, token: u64, lease: Option<u64>, value: Bytes) -> Result<u64, LockError> {
        let put = Put {
            key: key.clone(),
            value,
            lease: lease.unwrap_or(0),
            keep_lease: lease.is_none(),
            ..Put::default()
        };
        let written = self.write(vec![is_created_at(key, token)], vec![TxnOpBody::Put(put)]).await?;
        Ok(require_success(written)?.revision)
    }

    /// Deletes the entry of a holder or a waiter.
    pub(crate) async fn release(&self, id: EntryId, idempotency: Option<IdempotencyKey>) -> Result<WriteResult<TxnResult>, LockError> {
        let is_wanted = |entry: &&KeyValue| match id {
            EntryId::Token(token) => entry.create_revision == token,
            EntryId::Lease(lease) => entry.lease == lease,
        };
        let (queue, entry) = self
            .select(|queue| (queue.head(), queue.entries.iter().find(is_wanted).cloned()))
            .await?;
        let condition = existence_of(entry.as_ref(), &queue, idempotency.as_ref())?;
        let then = vec![delete(&condition.key)];
        require_success(self.api.txn(&self.context(), txn(vec![condition], then), idempotency).await?)
    }

    /// Deletes an entry if it still exists. Returns the resulting revision.
    pub(crate) async fn remove(&self, key: &Bytes, token: u64) -> Result<u64, FailedRequest> {
        Ok(self.write(vec![is_created_at(key, token)], vec![delete(key)]).await?.revision)
    }

    async fn check_write_permission(&self, key: &Bytes) -> Result<(), FailedRequest> {
        let delete = Body::Txn(txn(Vec::new(), vec![delete(key)]));
        self.api.0.access.admit(&self.context(), Request::Command(&delete)).await.map(drop)
    }

    fn context(&self) -> Context<'_> {
        Context {
            caller: self.caller.clone(),
            address: self.address,
            deadline: Instant::now() + self.timeout,
            consistency: Consistency::default(),
            stages: &self.stages,
        }
    }

    async fn write(&self, compare: Vec<Compare>, then: Vec<TxnOpBody>) -> Written<TxnResult> {
        self.api.txn(&self.context(), txn(compare, then), None).await
    }

    fn watch(&self, filter: WatchFilter, after: u64) -> Result<Watch, FailedRequest> {
        self.api.watch(&self.context(), filter, Some(after))?.open()
    }

    /// Renews the lease of an entry. Returns its TTL, or `None` if it has ended.
    async fn renew_lease(&self, id: u64) -> Result<Option<u64>, FailedRequest> {
        match self.api.keep_lease_alive(&self.context(), id, None).await {
            Ok(ttl_ms) => Ok(Some(ttl_ms)),
            Err(failed) if matches!(failed.rejection, RequestError::State(CommandError::LeaseNotFound { .. })) => Ok(None),
            Err(failed) => Err(failed),
        }
    }

    /// Pauses before a retry if a waiter of this dialect continues after the error. Returns other errors.
    async fn outlast(&self, failed: FailedRequest) -> Result<(), FailedRequest> {
        if self.dialect == Dialect::Etcd && matches!(failed.rejection, RequestError::TooManyWatchers { .. }) {
            let inner = &self.api.0;
            let limit = inner.config.limits.max_watchers.max(MIN_POLLING);
            let _permit = inner.polling.acquire(inner.access.consumer(&self.caller), 0, limit).ok_or(failed)?;
            sleep(POLL_INTERVAL).await;
            return Ok(());
        }
        let is_compacted = matches!(failed.rejection, RequestError::State(CommandError::Compacted { .. }));
        if !(is_compacted || self.dialect == Dialect::Etcd && is_transient(&failed)) {
            return Err(failed);
        }
        sleep(RETRY_DELAY).await;
        Ok(())
    }
}

fn is_transient(failed: &FailedRequest) -> bool {
    !failed.rejection.is_failed_read()
        && matches!(
            failed.rejection,
            RequestError::Unavailable(Unavailable::NoLeader | Unavailable::Timeout(_) | Unavailable::NotReady(_)) | RequestError::QueueFull
        )
}

fn is_entry(kv: &KeyValue) -> bool {
    lock_of_entry(&kv.key, kv.lease, kv.version).is_some()
}

fn span_of(name: &[u8]) -> KeySpan {
    KeySpan::prefix(&[name, b"/"].concat())
}

fn key_of(name: &[u8], id: u64) -> Bytes {
    [name, format!("/{id:x}").as_bytes()].concat().into()
}

/// Reads a queue at a pinned revision.
fn read_queue(reader: &StateReader, name: Bytes, revision: u64, values: usize) -> Result<WholeQueue, ReadError> {
    // The name can also be a prefix of any number of other keys.
    const CHILDREN_AT_ONCE: usize = 1000;
    let range = RangeQuery {
        revision: Some(revision),
        keys_only: true,
        limit: CHILDREN_AT_ONCE,
        ..RangeQuery::of(span_of(&name))
    };
    let mut children = FolderQuery {
        prefix_len: range.span.start.len(),
        delimiter: b"/".to_vec(),
        range,
    };
    let mut entries = Vec::new();
    loop {
        let page = reader.folders(&children)?;
        entries.extend(page.kvs.into_iter().filter(is_entry));
        children.range.after = page.next;
        if children.range.after.is_none() {
            break;
        }
    }
    entries.sort_by_key(|entry| entry.create_revision);
    let (mut with_values, mut bytes) = (0, 0);
    for entry in entries.iter_mut().take(values) {
        if bytes > MAX_VALUE_BYTES {
            break;
        }
        entry.value = reader.get(&entry.key, Some(revision))?.1.map(|kv| kv.value).unwrap_or_default();
        bytes += entry.value.len();
        with_values += 1;
    }
    Ok(WholeQueue {
        name,
        revision,
        entries,
        with_values,
    })
}

/// Returns the comparison that an entry still exists. Without an entry, a request that may be a retry gets a comparison that is always
/// false: only apply can return its stored result.
fn existence_of(entry: Option<&KeyValue>, queue: &Queue, idempotency: Option<&IdempotencyKey>) -> Result<Compare, LockError> {
    match (entry, idempotency) {
        (Some(entry), _) => Ok(is_created_at(&entry.key, entry.create_revision)),
        (None, Some(_)) => Ok(is_created_at(&key_of(&queue.name, 0), u64::MAX)),
        (None, None) => Err(LockError::lost_at(queue.revision)),
    }
}

fn require_success(written: WriteResult<TxnResult>) -> Result<WriteResult<TxnResult>, LockError> {
    if !written.result.succeeded {
        let WriteResult { revision, replayed, .. } = written;
        return Err(LockError::Lost { revision, replayed });
    }
    Ok(written)
}

fn compare(key: &Bytes, target: CompareTarget, op: CompareOp, number: u64) -> Compare {
    Compare {
        key: key.clone(),
        target: target as i32,
        op: op as i32,
        number,
        ..Compare::default()
    }
}

fn is_created_at(key: &Bytes, revision: u64) -> Compare {
    compare(key, CompareTarget::CreateRevision, CompareOp::Equal, revision)
}

fn operations(bodies: Vec<TxnOpBody>) -> Vec<TxnOp> {
    bodies.into_iter().map(|body| TxnOp { body: Some(body) }).collect()
}

fn txn(compare: Vec<Compare>, then: Vec<TxnOpBody>) -> Txn {
    Txn {
        compare,
        then: operations(then),
        ..Txn::default()
    }
}

fn get(key: &[u8], keys_only: bool) -> TxnOpBody {
    TxnOpBody::Get(TxnGet {
        span: KeySpan::single(key),
        keys_only,
        ..TxnGet::default()
    })
}

fn delete(key: &[u8]) -> TxnOpBody {
    TxnOpBody::Delete(DeleteRange {
        span: KeySpan::single(key),
        ..DeleteRange::default()
    })
}

/// Returns the key that the last operation of a transaction read.
fn last_read(mut result: TxnResult) -> Option<KeyValue> {
    let Some(super::TxnResponse::Get { kvs, .. }) = result.responses.pop() else {
        return None;
    };
    kvs.into_iter().next()
}
