//! Finds the existing keys that an import would detach from their lease, after which they would never expire, or would
//! replace with an expiring copy.
//!
//! A batch without such a key costs one read. A key that gets its lease between that read and the write is overwritten. Each comparison
//! needs read permission, so a key that the user cannot read counts as a permanent one, with a warning.

use std::collections::HashSet;

use bytes::Bytes;
use futures_util::future::try_join_all;
use metcd_client::{Client, ClientError, Compare, CompareOp, KeyValue, Range, Txn};
use xxhash_rust::xxh3::xxh3_64;

use crate::cli::changes::batch::{Batch, Change, has_revision};
use crate::cli::changes::compare::{read_keys, readable_ranges};
use crate::cli::client::Session;
use crate::cli::io::output::warn;

const CONCURRENT_READS: usize = 16;
const UNREADABLE: &str = "warning: leases are not checked for keys without read permission. If such a key has a lease, the import \
    detaches it, and the key never expires. To skip such keys, import as a user who can read them";

/// The state of one pass.
#[derive(Default)]
pub(super) struct LiveLeases {
    /// The hashes of the keys that the input itself has given a TTL. A later entry can remove it.
    own: HashSet<u64>,
    /// The keys of the next batch whose entry has the TTL of an export. Such a copy must not replace an existing key.
    pub(super) copies: HashSet<Bytes>,
    /// The ranges to check, once a read was denied.
    readable: Option<Vec<Range>>,
}

impl LiveLeases {
    /// Returns the keys of the batch that would lose their lease, or get the TTL of a copy.
    pub(super) async fn find(&mut self, session: &Session, batch: &Batch<u64>) -> Result<Vec<Vec<u8>>, ClientError> {
        let copies = std::mem::take(&mut self.copies);
        let is_expiring = |change: &Change| matches!(change, Change::Expiring { .. });
        let (mut keys, mut found) = (Vec::new(), Vec::new());
        for write in batch.writes() {
            let can_replace = (is_expiring(&write.change) && !copies.contains(&write.key)) || self.own.contains(&xxh3_64(&write.key));
            if can_replace || write.check_key().is_err() {
                continue;
            }
            match self.is_readable(&write.key) {
                true => keys.push(&write.key[..]),
                false => found.push(unreadable(&write.key)),
            }
        }
        if !keys.is_empty() && can_be_protected(session, &keys, &copies).await? {
            found.extend(self.read(session, keys).await?);
        }
        let protected = found.into_iter().filter(|kv| kv.lease.is_some() || copies.contains(&kv.key[..]));
        let leased = Vec::from_iter(protected.map(|kv| kv.key));
        for write in batch.writes() {
            if is_expiring(&write.change) && !leased.iter().any(|key| write.key == *key) {
                self.own.insert(xxh3_64(&write.key));
            }
        }
        Ok(leased)
    }

    fn is_readable(&self, key: &[u8]) -> bool {
        let contains = |range: &Range| match range {
            Range::Prefix(prefix) => key.starts_with(prefix),
            Range::Between { start, end } => {
                start.as_deref().is_none_or(|start| start <= key) && end.as_deref().is_none_or(|end| key < end)
            }
        };
        self.readable.as_ref().is_none_or(|ranges| ranges.iter().any(contains))
    }

    /// Returns the keys that can exist.
    async fn read(&mut self, session: &Session, keys: Vec<&[u8]>) -> Result<Vec<KeyValue>, ClientError> {
        match read_keys(session, &keys, None).await {
            Err(error) if error.code() == Some("permission_denied") => {}
            found => return Ok(found?.into_iter().flatten().collect()),
        }
        if self.readable.is_none() {
            self.readable = Some(match readable_ranges(session).await {
                // `anonymous` cannot list its permissions, and a proxy can reject the request. Each key is then tried.
                Err(ClientError::Refused(problem)) if problem.status < 500 => vec![Range::prefix("")],
                ranges => ranges?,
            });
            warn(UNREADABLE);
        }
        let (keys, denied): (Vec<_>, Vec<_>) = keys.into_iter().partition(|key| self.is_readable(key));
        let mut found = read_each(&session.linearizable().client, &keys).await?;
        found.extend(denied.into_iter().map(unreadable));
        Ok(found)
    }
}

fn unreadable(key: &[u8]) -> KeyValue {
    KeyValue {
        key: key.to_vec(),
        ..KeyValue::default()
    }
}

async fn can_be_protected(session: &Session, keys: &[&[u8]], copies: &HashSet<Bytes>) -> Result<bool, ClientError> {
    let client = session.linearizable().client.without_idempotency_keys();
    let compare = keys.iter().map(|key| match copies.contains(*key) {
        true => has_revision(key, 0),
        false => Compare::lease(key, CompareOp::Equal, 0),
    });
    match client.transact(&compare.fold(Txn::new(), Txn::when)).await {
        Ok(response) => Ok(!response.succeeded),
        // The transaction can exceed a limit of the member or of a proxy, or include a key that the user cannot read.
        Err(ClientError::Refused(problem)) if problem.status < 500 => Ok(true),
        Err(error) => Err(error),
    }
}

/// For a user who can read only some of the keys.
async fn read_each(client: &Client, keys: &[&[u8]]) -> Result<Vec<KeyValue>, ClientError> {
    let mut existing = Vec::new();
    for part in keys.chunks(CONCURRENT_READS) {
        let found = try_join_all(part.iter().map(|key| get_if_readable(client, key))).await?;
        existing.extend(found.into_iter().flatten());
    }
    Ok(existing)
}

async fn get_if_readable(client: &Client, key: &[u8]) -> Result<Option<KeyValue>, ClientError> {
    match client.get(key).await {
        Err(error) if error.code() == Some("permission_denied") => Ok(Some(unreadable(key))),
        found => found,
    }
}
