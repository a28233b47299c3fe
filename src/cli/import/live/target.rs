//! The client for the target cluster. All writes are idempotent, so a write with an unknown outcome is retried.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use metcd_client::{Client, ClientError, ListOptions, NO_PROBLEM, Range, Scan};
use tokio::time::sleep;

use super::report::Report;
use crate::cli::CliError;
use crate::cli::changes::batch::{Batch, BatchWriter, Change, KeyResult, Write};
use crate::cli::client::advice;

/// Maximum number of transactions in flight.
const TXNS_AT_ONCE: usize = 8;
const PAUSE: Duration = Duration::from_millis(500);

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
    writer: BatchWriter,
    report: Report,
    /// An outage was reported. Prevents duplicate messages from concurrent calls.
    is_silent: Arc<AtomicBool>,
}

impl Target {
    pub(super) fn new(client: Client, report: Report) -> Target {
        Target {
            // Idempotency keys prevent that a delayed attempt overwrites a later change of the same key.
            writer: BatchWriter::new(client.clone()),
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

    /// Applies changes in concurrent transactions.
    pub(super) async fn write(&self, changes: &Changes) -> Result<Written, CliError> {
        let written = stream::iter(batches(changes)).map(|batch| self.write_batch(batch));
        let each: Vec<Written> = written.buffer_unordered(TXNS_AT_ONCE).try_collect().await?;
        Ok(Written {
            lacks_lease: each.iter().any(|written| written.lacks_lease),
            refused: each.into_iter().flat_map(|written| written.refused).collect(),
        })
    }

    async fn write_batch(&self, batch: Batch<()>) -> Result<Written, CliError> {
        self.persist(async || {
            let mut refused = Vec::new();
            let note = |write: &Write<()>, result| {
                if let KeyResult::TooLarge(why) = result {
                    refused.push((write.key.clone(), why));
                }
            };
            let result = self.writer.write(&batch, note).await;
            let lacks_lease = found(result.map_err(|failure| failure.error))?.is_none();
            Ok(Written { refused, lacks_lease })
        })
        .await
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
                "metcd already has a different lease {id}: run `{} lease revoke {id}` or use a cluster without leases, then \
                 run the import again",
                advice::metcd()
            ))),
            Some(_) | None => Ok(false),
        }
    }

    /// Whether this run can have changed a key.
    pub(super) fn has_written(&self) -> bool {
        self.writer.has_sent()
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
        let status = self.client.member_status().await;
        status.map_or(0, |status| status.compacted_revision)
    }

    /// Performs a revision jump.
    pub(super) async fn jump_to(&self, revision: u64) -> Result<(), CliError> {
        self.persist(async || self.client.jump_to_revision(revision).await).await.map(drop)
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
        // The page of a proxy is a connection failure, unless it rejects the size of the request.
        ClientError::Refused(problem) if problem.code == NO_PROBLEM => !matches!(problem.status, 413 | 414 | 431),
        ClientError::Refused(problem) => matches!(problem.status, 429 | 502..=504),
        ClientError::Invalid(_) | ClientError::Protocol(_) => false,
    }
}

fn batches(changes: &Changes) -> Vec<Batch<()>> {
    let writes = changes.iter().map(|(key, change)| Write {
        key: key.clone(),
        change: change.clone(),
        expected_revision: None,
        origin: (),
    });
    let mut last = Batch::default();
    let mut batches: Vec<_> = writes.filter_map(|write| last.push(write)).collect();
    batches.push(last);
    batches
}
