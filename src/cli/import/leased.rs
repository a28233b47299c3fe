//! Finds the existing keys that an import would detach from their lease, after which they would never expire.
//!
//! A batch without such a key costs one read. A key that gets its lease between that read and the write is overwritten. So is a key that
//! the user cannot read, with a warning: each comparison needs read permission.

use std::collections::HashSet;

use futures_util::future::try_join_all;
use metcd_client::{Client, ClientError, KeyValue};
use xxhash_rust::xxh3::xxh3_64;

use crate::cli::changes::batch::{BATCH_KEYS, Batch, Change};
use crate::cli::changes::compare::read_keys;
use crate::cli::changes::wire::{Txn, comparison};
use crate::cli::client::Session;
use crate::cli::io::output::warn;

const CONCURRENT_READS: usize = 16;
const UNREADABLE: &str = "warning: leases are not checked for keys without read permission. If such a key has a lease, the import \
    detaches it, and the key never expires. To skip keys with a lease, import as a user who can read them";

/// The state of one pass.
#[derive(Default)]
pub(super) struct LiveLeases {
    /// The hashes of the keys that the input itself has given a TTL. A later entry can remove it.
    own: HashSet<u64>,
    /// Unknown until a read was denied. Each read of a user who can only write would fail.
    can_only_write: Option<bool>,
    /// The member has rejected a transaction, so further reads have at most [`BATCH_KEYS`].
    has_low_limit: bool,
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
        let mut leased = Vec::new();
        for part in keys.chunks(if self.has_low_limit { BATCH_KEYS } else { usize::MAX }) {
            if self.can_only_write != Some(true) && self.can_have_a_lease(session, part).await? {
                // These reads return the values too.
                for keys in part.chunks(BATCH_KEYS) {
                    leased.extend(self.read(session, keys).await?);
                }
            }
        }
        Ok(leased)
    }

    async fn can_have_a_lease(&mut self, session: &Session, keys: &[&[u8]]) -> Result<bool, ClientError> {
        let client = session.linearizable().client.without_idempotency_keys();
        let compare = &Vec::from_iter(keys.iter().map(|key| comparison(key, "lease", "=", 0)));
        match client.txn_text(Txn { compare, ..Txn::default() }.text()?).await {
            Ok(response) => Ok(response["succeeded"] != true),
            // The transaction can exceed a limit of the member or of a proxy, or include a key that the user cannot read.
            Err(ClientError::Refused(problem)) if problem.status < 500 => {
                self.has_low_limit = true;
                Ok(true)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the readable keys that have a lease.
    async fn read(&mut self, session: &Session, keys: &[&[u8]]) -> Result<Vec<Vec<u8>>, ClientError> {
        match read_keys(session, keys, None).await {
            Err(error) if error.code() == Some("permission_denied") => {}
            found => {
                return Ok(found?
                    .into_iter()
                    .flatten()
                    .filter(|kv| kv.lease.is_some())
                    .map(|kv| kv.key)
                    .collect());
            }
        }
        let client = session.linearizable().client;
        if self.can_only_write.is_none() {
            let permissions = client.own_permissions().await?;
            self.can_only_write = Some(permissions.iter().all(|permission| permission["access"] == "write"));
            warn(UNREADABLE);
        }
        if self.can_only_write == Some(true) {
            return Ok(Vec::new());
        }
        with_a_lease(&client, keys).await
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
