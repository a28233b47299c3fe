//! Writes many keys in transactions that fit the limits of the server. Used by `import`, the restores, `revert` and `sync --batches`.
//!
//! The limits are not published, and members can have different limits. A transaction that the server rejects for its size, or whose
//! comparison fails, is therefore split in half. A single key is sent as a raw value, so each value that `metcd put` can write is accepted.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use metcd_client::{Client, ClientError, Compare, CompareOp, Condition, KeyValue, Op, Outcome, PutOptions, Txn, TxnResponse};
use metcd_server::api::MAX_KEY_BYTES;
use metcd_setup::config::MAX_VALUE_BYTES;
use xxhash_rust::xxh3::xxh3_64;

use super::compare::read_keys;
use crate::cli::client::Session;

/// Keys per batch, below the default of `limits.max_txn_ops` with etcd's flags and before 0.9.0.
pub(in crate::cli) const BATCH_KEYS: usize = 100;
/// Bytes per batch, below the default of `limits.max_request_bytes` even if JSON escapes every byte.
const BATCH_BYTES: usize = 1 << 20;
/// Transactions of an atomic write before it gives up, if other clients keep changing further keys.
const ATOMIC_ATTEMPTS: usize = 10;
/// Concurrent puts with a TTL, which transactions do not support.
const CONCURRENT_PUTS: usize = 32;
/// The leader compacts the history once per second, and overwrites can fill the store in between. So a rejected request is repeated.
const TRIES_WITHOUT_SPACE: u32 = 6;
const PAUSE_WITHOUT_SPACE: Duration = Duration::from_millis(500);

/// The new state of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Change {
    /// `lease` is an existing lease, or 0.
    Put {
        value: Bytes,
        lease: u64,
    },
    /// The key gets its own lease, as with `put --ttl`.
    Expiring {
        value: Bytes,
        ttl: Duration,
    },
    Delete,
}

impl Change {
    pub(crate) fn value(&self) -> Option<&Bytes> {
        match self {
            Self::Put { value, .. } | Self::Expiring { value, .. } => Some(value),
            Self::Delete => None,
        }
    }
}

/// Whether the maximum of `limits.max_value_bytes` admits a change.
pub(in crate::cli) fn can_fit(key: &[u8], change: &Change) -> bool {
    key.len() <= MAX_KEY_BYTES && change.value().is_none_or(|value| value.len() as u64 <= MAX_VALUE_BYTES)
}

/// A change of one key.
#[derive(Debug)]
pub(crate) struct Write<T> {
    pub(crate) key: Bytes,
    pub(crate) change: Change,
    /// The `mod_revision` that the key must still have, or 0 if it must not exist.
    pub(crate) expected_revision: Option<u64>,
    /// Data of the caller, such as a line number.
    pub(crate) origin: T,
}

impl<T> Write<T> {
    pub(in crate::cli) fn bytes(&self) -> usize {
        let keys = 1 + usize::from(self.expected_revision.is_some());
        keys * self.key.len() + self.change.value().map_or(0, Bytes::len)
    }

    /// Rejects a long key as the server does. A much longer key does not fit in a URL.
    pub(in crate::cli) fn check_key(&self) -> Result<(), String> {
        let bytes = self.key.len();
        if bytes > MAX_KEY_BYTES {
            return Err(format!(
                "the key has {bytes} bytes, at most {MAX_KEY_BYTES} are allowed (key_too_large)"
            ));
        }
        Ok(())
    }

    /// An earlier attempt whose response was lost can be the change that failed the condition.
    fn result_after_conflict(&self, current: Option<&KeyValue>) -> KeyResult {
        let is_written = current.map(|kv| &kv.value[..]) == self.change.value().map(|value| &value[..]);
        if is_written { KeyResult::Written } else { KeyResult::Conflict }
    }

    pub(super) fn comparison(&self) -> Option<Compare> {
        Some(has_revision(&self.key, self.expected_revision?))
    }

    /// Returns `None` if a transaction cannot express the change.
    pub(super) fn operation(&self) -> Option<Op> {
        match &self.change {
            Change::Delete => Some(Op::delete(&self.key)),
            Change::Expiring { .. } => None,
            Change::Put { value, lease } => {
                let put = Op::put_shared(self.key.clone(), value.clone());
                Some(if *lease == 0 { put } else { put.with_lease(*lease) })
            }
        }
    }
}

/// Returns the comparison of a key's `mod_revision`, which is 0 if the key does not exist.
pub(in crate::cli) fn has_revision(key: &[u8], revision: u64) -> Compare {
    Compare::mod_revision(key, CompareOp::Equal, revision)
}

/// Writes of distinct keys, which can be applied in any order.
#[derive(Debug)]
pub(crate) struct Batch<T> {
    writes: Vec<Write<T>>,
    /// The hashes of the added keys. A collision only ends the batch early.
    hashes: Vec<u64>,
    bytes: usize,
}

impl<T> Default for Batch<T> {
    fn default() -> Batch<T> {
        Batch {
            writes: Vec::new(),
            hashes: Vec::new(),
            bytes: 0,
        }
    }
}

impl<T> Batch<T> {
    pub(crate) fn writes(&self) -> &[Write<T>] {
        &self.writes
    }

    /// Keeps the writes for which `keep` returns true. Calls it in their order.
    pub(in crate::cli) fn retain(&mut self, keep: impl FnMut(&Write<T>) -> bool) {
        self.writes.retain(keep);
        self.bytes = self.writes.iter().map(Write::bytes).sum();
    }

    /// Adds a write. If the batch is full or contains the key, returns the earlier writes, which the caller must send first.
    #[must_use]
    pub(crate) fn push(&mut self, write: Write<T>) -> Option<Batch<T>> {
        let is_full = self.writes.len() >= BATCH_KEYS || (!self.writes.is_empty() && self.bytes + write.bytes() > BATCH_BYTES);
        let hash = xxh3_64(&write.key);
        let earlier = (is_full || self.hashes.contains(&hash)).then(|| std::mem::take(self));
        self.bytes += write.bytes();
        self.hashes.push(hash);
        self.writes.push(write);
        earlier
    }
}

/// The result of one write.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum KeyResult {
    Written,
    /// Another client has changed the key after `expected_revision`.
    Conflict,
    /// The key or the value exceeds a limit of the server. Contains the error message.
    TooLarge(String),
}

/// An error that is not specific to one key, with the first and the last write of the failed request.
#[derive(Debug)]
pub(crate) struct BatchError<'a, T> {
    pub(crate) first: &'a Write<T>,
    pub(crate) last: &'a Write<T>,
    pub(crate) error: ClientError,
}

/// Sends batches, and stores the sizes of the smallest transactions that the server has rejected. Clones share that knowledge.
#[derive(Debug, Clone)]
pub(crate) struct BatchWriter {
    client: Client,
    rejected_keys: Arc<AtomicUsize>,
    rejected_bytes: Arc<AtomicUsize>,
    has_sent: Arc<AtomicBool>,
}

impl BatchWriter {
    pub(crate) fn new(client: Client) -> BatchWriter {
        BatchWriter {
            client: client.with_serializable_reads(false),
            rejected_keys: Arc::new(AtomicUsize::new(usize::MAX)),
            rejected_bytes: Arc::new(AtomicUsize::new(usize::MAX)),
            has_sent: Arc::default(),
        }
    }

    /// Whether this writer or a clone can have changed a key.
    pub(in crate::cli) fn has_sent(&self) -> bool {
        self.has_sent.load(Ordering::Relaxed)
    }

    /// Writes a batch and reports each result. After an error, the writes without a result may not have been applied.
    pub(crate) async fn write<'a, T>(
        &self,
        batch: &'a Batch<T>,
        mut report: impl FnMut(&'a Write<T>, KeyResult),
    ) -> Result<(), BatchError<'a, T>> {
        self.has_sent.fetch_or(!batch.writes.is_empty(), Ordering::Relaxed);
        let is_expiring = |write: &&Write<T>| matches!(write.change, Change::Expiring { .. });
        let (expiring, others): (Vec<_>, Vec<_>) = batch.writes.iter().partition(is_expiring);
        let mut parts = vec![others.as_slice()];
        while let Some(part) = parts.pop() {
            let &[first, .., last] = part else {
                self.write_each(part, &mut report).await?;
                continue;
            };
            if self.try_txn(part).await.map_err(|error| BatchError { first, last, error })? == Some(true) {
                part.iter().for_each(|write| report(write, KeyResult::Written));
            } else {
                let (front, back) = part.split_at(part.len() / 2);
                parts.extend([back, front]);
            }
        }
        for part in expiring.chunks(CONCURRENT_PUTS) {
            self.write_each(part, &mut report).await?;
        }
        Ok(())
    }

    /// Writes the batches in one revision, without the keys that other clients have changed. Removes each write that it reports, so
    /// the writes remain if they do not fit.
    pub(in crate::cli) async fn write_atomically<T>(
        &self,
        session: &Session,
        batches: &mut [Batch<T>],
        mut report: impl FnMut(&Write<T>, KeyResult),
    ) -> Result<(), ClientError> {
        for _ in 0..ATOMIC_ATTEMPTS {
            let writes = Vec::from_iter(batches.iter().flat_map(Batch::writes));
            // A single write is atomic in any case.
            if writes.len() < 2 {
                break;
            }
            self.has_sent.store(true, Ordering::Relaxed);
            let Some(has_succeeded) = self.try_txn(&writes).await? else { break };
            for batch in &mut *batches {
                if has_succeeded {
                    std::mem::take(batch)
                        .writes
                        .iter()
                        .for_each(|write| report(write, KeyResult::Written));
                    continue;
                }
                let keys = Vec::from_iter(batch.writes.iter().map(|write| &write.key[..]));
                let mut versions = read_keys(session, &keys, None).await?.into_iter();
                batch.retain(|write| {
                    let current = versions.next().flatten();
                    let is_pending = write.expected_revision == Some(current.as_ref().map_or(0, |kv| kv.mod_revision));
                    if !is_pending {
                        report(write, write.result_after_conflict(current.as_ref()));
                    }
                    is_pending
                });
            }
        }
        Ok(())
    }

    /// Returns whether the transaction has succeeded, or `None` if it exceeds a limit.
    async fn try_txn<T>(&self, writes: &[&Write<T>]) -> Result<Option<bool>, ClientError> {
        let bytes = writes.iter().map(|write| write.bytes()).sum();
        if writes.len() >= self.rejected_keys.load(Ordering::Relaxed) || bytes >= self.rejected_bytes.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let guard = writes.iter().filter_map(|write| write.comparison()).fold(Txn::new(), Txn::when);
        let text = writes
            .iter()
            .filter_map(|write| write.operation())
            .fold(guard, Txn::then)
            .encode()?;
        let error = match outlast_compaction(|| self.client.transact_text::<TxnResponse>(text.clone())).await {
            Ok(response) => return Ok(Some(response.succeeded)),
            Err(error) => error,
        };
        match error.code() {
            Some("key_too_large" | "value_too_large") => {}
            // `limits.max_txn_ops` has no code of its own. Any other cause is reported for a single key.
            Some("invalid_request") => _ = self.rejected_keys.fetch_min(writes.len(), Ordering::Relaxed),
            _ if is_too_large(&error) => _ = self.rejected_bytes.fetch_min(bytes, Ordering::Relaxed),
            _ => return Err(error),
        }
        Ok(None)
    }

    /// Sends one request per key, concurrently.
    async fn write_each<'a, T>(
        &self,
        writes: &[&'a Write<T>],
        report: &mut impl FnMut(&'a Write<T>, KeyResult),
    ) -> Result<(), BatchError<'a, T>> {
        let results = join_all(writes.iter().map(|write| outlast_compaction(|| self.write_one(write)))).await;
        let mut failure = None;
        for (&write, result) in writes.iter().zip(results) {
            let (first, last) = (write, write);
            match result {
                Ok(result) => report(write, result),
                Err(error) => failure = failure.or(Some(BatchError { first, last, error })),
            }
        }
        failure.map_or(Ok(()), Err)
    }

    async fn write_one<T>(&self, write: &Write<T>) -> Result<KeyResult, ClientError> {
        if let Err(why) = write.check_key() {
            return Ok(KeyResult::TooLarge(why));
        }
        let condition = match write.expected_revision {
            None => Condition::Always,
            Some(0) => Condition::Absent,
            Some(revision) => Condition::Revision(revision),
        };
        let put = async |value: &Bytes, lease, ttl| {
            let options = PutOptions {
                ttl,
                lease,
                condition,
                prev: false,
            };
            self.client.put_with(&write.key, value.clone(), &options).await.map(drop)
        };
        let sent = match &write.change {
            Change::Put { value, lease } => put(value, Some(*lease).filter(|&lease| lease != 0), None).await,
            Change::Expiring { value, ttl } => put(value, None, Some(*ttl)).await,
            Change::Delete => self.client.delete(&write.key, condition).await.map(drop),
        };
        match sent {
            Ok(()) => Ok(KeyResult::Written),
            Err(error) if is_too_large(&error) => Ok(KeyResult::TooLarge(error.to_string())),
            Err(error) if error.code() == Some("precondition_failed") => {
                Ok(write.result_after_conflict(self.client.get(&write.key).await?.as_ref()))
            }
            Err(error) => Err(error),
        }
    }
}

async fn outlast_compaction<T, F: Future<Output = Result<T, ClientError>>>(request: impl Fn() -> F) -> Result<T, ClientError> {
    for _ in 1..TRIES_WITHOUT_SPACE {
        match request().await {
            // A further error would hide an unknown outcome from the undo.
            Err(error) if error.code() == Some("quota_exceeded") && error.outcome() == Outcome::NotApplied => {
                tokio::time::sleep(PAUSE_WITHOUT_SPACE).await;
            }
            result => return result,
        }
    }
    request().await
}

/// Also covers the limits of a proxy.
pub(super) fn is_too_large(error: &ClientError) -> bool {
    error.problem().is_some_and(|problem| matches!(problem.status, 413 | 414))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the lengths of the batches for keys with values of these sizes.
    fn lengths(writes: impl IntoIterator<Item = (usize, usize)>) -> Vec<usize> {
        let mut batch = Batch::default();
        let write = |(key, bytes): (usize, usize)| Write {
            key: key.to_string().into(),
            change: Change::Put {
                value: vec![0; bytes].into(),
                lease: 0,
            },
            expected_revision: None,
            origin: (),
        };
        let full: Vec<_> = writes.into_iter().filter_map(|sizes| batch.push(write(sizes))).collect();
        full.iter().chain([&batch]).map(|batch| batch.writes.len()).collect()
    }

    #[test]
    fn batch_ends_at_its_limits_and_before_a_repeated_key() {
        assert_eq!(lengths((0..250).map(|key| (key, 1))), [100, 100, 50]);
        assert_eq!(lengths([(1, 2 * BATCH_BYTES), (2, 1), (3, 1), (4, BATCH_BYTES)]), [1, 2, 1]);
        assert_eq!(lengths([(1, 1), (2, 1), (1, 1)]), [2, 1]);
    }
}
