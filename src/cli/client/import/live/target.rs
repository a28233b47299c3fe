//! The client for the target cluster. All writes are idempotent, so a write with an unknown outcome is retried.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::json;
use tokio::time::sleep;

use super::report::Report;
use crate::cli::CliError;
use crate::client::{Client, ClientError, Condition, ListOptions, PutOptions, Range, Scan, delete_operation, put_operation};

/// Keys in a transaction, below the server's default of 128 operations.
const TXN_KEYS: usize = 100;
/// Approximate size of a transaction, well below the server's limit even as base64.
const TXN_BYTES: usize = 1 << 20;
/// Maximum number of transactions in flight.
const TXNS_AT_ONCE: usize = 8;
const PAUSE: Duration = Duration::from_millis(500);

/// The new state of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Change {
    Put { value: Bytes, lease: i64 },
    Delete,
}

impl Change {
    fn bytes(&self) -> usize {
        match self {
            Self::Put { value, .. } => value.len(),
            Self::Delete => 0,
        }
    }
}

/// At most one change per key, so they can be applied in any order.
pub(super) type Changes = BTreeMap<Bytes, Change>;

/// The result of [`Target::write`].
#[derive(Debug, Default)]
pub(super) struct Written {
    /// Oversized keys with their error messages.
    pub(super) refused: Vec<(Bytes, String)>,
    /// A lease has expired. These changes and the earlier keys of the lease must be written again.
    pub(super) lacks_lease: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LeaseState {
    Alive,
    Gone,
}

/// The target cluster. Cheap to clone.
#[derive(Clone)]
pub(super) struct Target {
    client: Client,
    report: Report,
    /// An outage was reported. Prevents duplicate messages from concurrent calls.
    is_silent: Arc<AtomicBool>,
}

impl Target {
    pub(super) fn new(client: Client, report: Report) -> Target {
        Target {
            client,
            report,
            is_silent: Arc::default(),
        }
    }

    /// Returns the number of keys in the range and the current revision.
    pub(super) async fn count(&self, range: &Range) -> Result<(u64, u64), CliError> {
        let page = self.persist(async || self.client.count(range, None).await).await?;
        Ok((page.count, page.revision))
    }

    pub(super) async fn scan(&self, range: &Range) -> Result<Scan, ClientError> {
        self.client.scan(range, &ListOptions::default()).await
    }

    /// Applies changes in transactions of up to [`TXN_KEYS`] keys.
    pub(super) async fn write(&self, changes: &Changes) -> Result<Written, CliError> {
        let written = stream::iter(portions(changes)).map(|portion| self.write_portion(portion));
        let each: Vec<Written> = written.buffer_unordered(TXNS_AT_ONCE).try_collect().await?;
        Ok(Written {
            lacks_lease: each.iter().any(|written| written.lacks_lease),
            refused: each.into_iter().flat_map(|written| written.refused).collect(),
        })
    }

    async fn write_portion(&self, portion: Vec<(&Bytes, &Change)>) -> Result<Written, CliError> {
        let mut written = Written::default();
        let rejected = match portion.as_slice() {
            [] => return Ok(written),
            [(key, change)] => self.persist_refusable(async || self.write_one(key, change).await).await?,
            many => {
                let txn = json!({"then": many.iter().map(|(key, change)| operation(key, change)).collect::<Vec<_>>()});
                self.persist_refusable(async || self.client.txn(&txn).await.map(drop)).await?
            }
        };
        match (rejected, portion.as_slice()) {
            (None, _) => {}
            (Some(Refused::Lease), _) => written.lacks_lease = true,
            (Some(Refused::Size(why)), [(key, _)]) => written.refused.push(((*key).clone(), why)),
            // Write the keys individually to find the oversized ones.
            (Some(Refused::Size(_)), many) => {
                for (key, change) in many {
                    match self.persist_refusable(async || self.write_one(key, change).await).await? {
                        None => {}
                        Some(Refused::Lease) => written.lacks_lease = true,
                        Some(Refused::Size(why)) => written.refused.push(((*key).clone(), why)),
                    }
                }
            }
        }
        Ok(written)
    }

    /// Sends the raw value, so that JSON encoding cannot push it over the size limit.
    async fn write_one(&self, key: &[u8], change: &Change) -> Result<(), ClientError> {
        match change {
            Change::Delete => self.client.delete(key, Condition::Always).await.map(drop),
            Change::Put { value, lease } => {
                let options = PutOptions {
                    lease: Some(lease.cast_unsigned()).filter(|&lease| lease != 0),
                    ..PutOptions::default()
                };
                self.client.put_with(key, value.clone(), &options).await.map(drop)
            }
        }
    }

    /// Grants a lease with the source's ID. Returns false if a lease with this ID and TTL already exists.
    pub(super) async fn grant(&self, id: i64, ttl: Duration) -> Result<bool, CliError> {
        let id = id.cast_unsigned();
        let granted = self.persist(async || match self.client.grant_lease_as(id, ttl).await {
            Err(error) if error.code() == Some("lease_exists") => Ok(false),
            granted => granted.map(|_| true),
        });
        if granted.await? {
            return Ok(true);
        }
        let there = self.persist(async || found(self.client.lease(&id.to_string()).await)).await?;
        match there {
            Some(lease) if lease.owned || lease.ttl != ttl.as_secs_f64() => Err(CliError::Failed(format!(
                "metcd already has a different lease {id}: run `metcd lease revoke {id}` or use a cluster without leases, then \
                 run the import again"
            ))),
            Some(_) | None => Ok(false),
        }
    }

    /// Sets the remaining TTL of a lease.
    pub(super) async fn renew(&self, id: i64, left: Duration) -> Result<LeaseState, ClientError> {
        let id = id.cast_unsigned().to_string();
        let renewed = found(self.client.keep_lease_alive_for(&id, left).await)?;
        Ok(renewed.map_or(LeaseState::Gone, |_| LeaseState::Alive))
    }

    /// Revokes a lease if it exists.
    pub(super) async fn revoke(&self, id: i64) -> Result<(), ClientError> {
        found(self.client.revoke_lease(&id.cast_unsigned().to_string()).await).map(drop)
    }

    /// Returns the compacted revision, or 0 if it is unknown.
    pub(super) async fn compacted_revision(&self) -> u64 {
        let status = self.client.status().await;
        status.map_or(0, |status| status["compacted_revision"].as_u64().unwrap_or(0))
    }

    /// Performs a revision jump.
    pub(super) async fn leap(&self, revision: i64) -> Result<(), ClientError> {
        self.client.leap(revision.cast_unsigned()).await.map(drop)
    }

    /// Retries until the request succeeds or fails permanently.
    pub(super) async fn persist<T>(&self, attempt: impl AsyncFn() -> Result<T, ClientError>) -> Result<T, CliError> {
        loop {
            match attempt().await {
                Ok(done) => {
                    if self.is_silent.swap(false, Ordering::Relaxed) {
                        self.report.say("metcd is available again");
                    }
                    return Ok(done);
                }
                Err(error) if is_transient(&error) => {
                    if !self.is_silent.swap(true, Ordering::Relaxed) {
                        self.report.say(&format!("{error}: retrying"));
                    }
                    sleep(PAUSE).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Like [`Self::persist`], but returns errors that affect only this change as a value.
    async fn persist_refusable(&self, attempt: impl AsyncFn() -> Result<(), ClientError>) -> Result<Option<Refused>, CliError> {
        self.persist(async || match attempt().await {
            Ok(()) => Ok(None),
            Err(error) => match error.code() {
                Some("lease_not_found") => Ok(Some(Refused::Lease)),
                Some("value_too_large" | "request_too_large" | "key_too_large") => Ok(Some(Refused::Size(error.to_string()))),
                _ => Err(error),
            },
        })
        .await
    }
}

/// The reason why a change was rejected.
enum Refused {
    Lease,
    Size(String),
}

fn found<T>(response: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match response {
        Err(error) if error.code() == Some("lease_not_found") => Ok(None),
        response => response.map(Some),
    }
}

/// Returns whether a retry can succeed.
fn is_transient(error: &ClientError) -> bool {
    match error {
        ClientError::Unreachable(_) | ClientError::Lost { .. } | ClientError::Deadline { .. } => true,
        ClientError::Refused(problem) => matches!(problem.status, 429 | 502..=504),
        ClientError::Invalid(_) | ClientError::Protocol(_) => false,
    }
}

fn operation(key: &[u8], change: &Change) -> serde_json::Value {
    match change {
        Change::Delete => delete_operation(key),
        Change::Put { value, lease } => {
            let mut operation = put_operation(key, value);
            if *lease != 0 {
                operation["put"]["lease"] = lease.cast_unsigned().to_string().into();
            }
            operation
        }
    }
}

/// Splits changes into batches that fit in a transaction.
fn portions(changes: &Changes) -> Vec<Vec<(&Bytes, &Change)>> {
    let mut portions = Vec::new();
    let (mut portion, mut bytes) = (Vec::new(), 0);
    for (key, change) in changes {
        let size = key.len() + change.bytes();
        if portion.len() >= TXN_KEYS || (bytes > 0 && bytes + size > TXN_BYTES) {
            portions.push(std::mem::take(&mut portion));
            bytes = 0;
        }
        portion.push((key, change));
        bytes += size;
    }
    portions.push(portion);
    portions
}
