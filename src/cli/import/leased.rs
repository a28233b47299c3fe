//! Finds the existing keys that an import would detach from their lease, after which they would never expire.
//!
//! A batch without such a key costs one read. A key that gets its lease between that read and the write is overwritten, and so are the
//! keys of a user who cannot read them.

use std::collections::HashSet;

use futures_util::future::try_join_all;
use metcd_client::{Client, ClientError, Compare, CompareOp, KeyValue, Txn};
use xxhash_rust::xxh3::xxh3_64;

use crate::cli::changes::batch::{Batch, Change};
use crate::cli::changes::compare::read_keys;
use crate::cli::client::Session;

const CONCURRENT_READS: usize = 16;

/// The state of one pass.
#[derive(Default)]
pub(super) struct LiveLeases {
    /// The hashes of the keys that the input itself has given a TTL. A later entry can remove it.
    own: HashSet<u64>,
    /// Unknown until a read was denied. Each read of a user who can only write would fail.
    can_only_write: Option<bool>,
}

impl LiveLeases {
    /// Returns the keys of the batch that have a lease, and would lose it.
    pub(super) async fn find(&mut self, session: &Session, batch: &Batch<u64>) -> Result<Vec<Vec<u8>>, ClientError> {
        let mut keys = Vec::new();
        for write in batch.writes() {
            let hash = xxh3_64(&write.key);
            if matches!(write.change, Change::Expiring { .. }) {
                self.own.insert(hash);
            } else if !self.own.contains(&hash) && write.check_key().is_ok() {
                keys.push(&write.key[..]);
            }
        }
        if keys.is_empty() || self.can_only_write == Some(true) {
            return Ok(Vec::new());
        }
        let client = session.linearizable().client.without_idempotency_keys();
        let comparisons = keys.iter().map(|key| Compare::lease(key, CompareOp::Equal, 0));
        match client.transact(&comparisons.fold(Txn::new(), Txn::when)).await {
            Ok(response) if response.succeeded => return Ok(Vec::new()),
            Ok(_) => {}
            Err(error) if error.code() == Some("permission_denied") && self.can_only_write.is_none() => {
                let permissions = client.own_permissions().await?;
                if *self
                    .can_only_write
                    .insert(permissions.iter().all(|permission| permission["access"] == "write"))
                {
                    return Ok(Vec::new());
                }
            }
            // The transaction can exceed a limit of the member or of a proxy, or include a key that the user cannot read.
            Err(ClientError::Refused(problem)) if problem.status < 500 => {}
            Err(error) => return Err(error),
        }
        match read_keys(session, &keys, None).await {
            Err(error) if error.code() == Some("permission_denied") => with_a_lease(&client, &keys).await,
            found => Ok(found?
                .into_iter()
                .flatten()
                .filter(|kv| kv.lease.is_some())
                .map(|kv| kv.key)
                .collect()),
        }
    }
}

/// For a user who can read only some of the keys.
async fn with_a_lease(client: &Client, keys: &[&[u8]]) -> Result<Vec<Vec<u8>>, ClientError> {
    let mut leased = Vec::new();
    for part in keys.chunks(CONCURRENT_READS) {
        let found = try_join_all(part.iter().map(|key| get_if_readable(client, key))).await?;
        leased.extend(found.into_iter().flatten().filter(|kv| kv.lease.is_some()).map(|kv| kv.key));
    }
    Ok(leased)
}

async fn get_if_readable(client: &Client, key: &[u8]) -> Result<Option<KeyValue>, ClientError> {
    match client.get(key).await {
        Err(error) if error.code() == Some("permission_denied") => Ok(None),
        found => found,
    }
}
