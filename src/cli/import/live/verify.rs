//! Verifies a copy with the number of keys that the source counts. Both numbers refer to one revision, so writes do not affect the result.
//!
//! A source that misreads a range counts it wrongly too. Other requests therefore confirm the range: an import fails without keys, and
//! kine must return its health key and count no key outside of the range.
//!
//! metcd has acknowledged each received key, so only its clients or a lease can have removed a key. The count of metcd therefore starts
//! no new pass, which would revert the writes of clients that have switched early.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use bytes::Bytes;
use metcd_server::api::etcd::client::{Code, Trouble};
use tokio::time::sleep;

use super::kine;
use super::leases::Fault;
use super::mirror::Mirror;
use crate::cli::CliError;

/// Checks before and after a new comparison of all keys. A check can meet a compaction or the expiry of a lease.
const CHECKS: u32 = 3;
const PAUSE: Duration = Duration::from_millis(200);

/// Counts distinct keys with up to 32 bytes each. A new set has other hashes, so a collision does not repeat.
#[derive(Default)]
pub(super) struct KeySet {
    hashes: HashSet<u64>,
    hasher: RandomState,
}

impl KeySet {
    pub(super) fn insert(&mut self, key: &[u8]) {
        self.hashes.insert(self.hasher.hash_one(key));
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        self.hashes.remove(&self.hasher.hash_one(key));
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.hashes.contains(&self.hasher.hash_one(key))
    }

    pub(super) fn count(&self) -> u64 {
        self.hashes.len() as u64
    }
}

/// A set that can name one of its keys in a message.
#[derive(Default)]
pub(super) struct KeySample {
    pub(super) keys: KeySet,
    /// The first keys that were inserted.
    examples: Vec<Vec<u8>>,
}

impl KeySample {
    const EXAMPLES: usize = 10;

    pub(super) fn insert(&mut self, key: &[u8]) {
        self.keys.insert(key);
        if self.examples.len() < Self::EXAMPLES {
            self.examples.push(key.to_vec());
        }
    }

    /// Returns a set for [`merge`](Self::merge), which needs equal hashes.
    pub(super) fn empty_part(&self) -> KeySample {
        let mut part = KeySample::default();
        part.keys.hasher = self.keys.hasher.clone();
        part
    }

    pub(super) fn merge(&mut self, part: KeySample) {
        self.keys.hashes.extend(part.keys.hashes);
        self.examples.extend(part.examples);
        self.examples.truncate(Self::EXAMPLES);
    }

    pub(super) fn example(&self) -> Option<&[u8]> {
        self.examples.iter().map(Vec::as_slice).find(|key| self.keys.contains(key))
    }
}

/// Returns the number of copied keys and the revision at which the copy is complete.
pub(super) async fn verify(mirror: &mut Mirror) -> Result<(i64, i64), CliError> {
    let span = mirror.scope.read.clone();
    let mut number = 0;
    loop {
        let counted = mirror.source.count(&span).await.map_err(Fault::Source)?;
        mirror.reach(counted.1).await?;
        number += 1;
        let problem = match check(mirror, counted).await? {
            Ok(keys) => return Ok((keys, mirror.position)),
            Err(problem) => problem,
        };
        if number == 2 * CHECKS {
            return Err(CliError::Failed(problem));
        }
        if number == CHECKS {
            mirror.look_for_missing_keys();
        }
        sleep(PAUSE).await;
    }
}

/// Returns the number of copied keys at the position of the mirror, or the problem.
async fn check(mirror: &mut Mirror, (mut keys, revision): (i64, i64)) -> Result<Result<i64, String>, CliError> {
    if mirror.position != revision {
        let span = mirror.scope.read.clone();
        keys = match mirror.source.count_at(&span, mirror.position).await {
            Err(Trouble::Refused(status)) if status.code == Code::OutOfRange => {
                return Ok(Err(
                    "etcd compacts its history before the keys can be counted: stop its clients".to_owned()
                ));
            }
            counted => counted.map_err(Fault::Source)?.0,
        };
    }
    let received = mirror.keys.count() + mirror.unwanted.count();
    if received != keys.cast_unsigned() {
        return Ok(Err(format!(
            "etcd counts {keys} keys, but has returned {received}: if it is another server with etcd's API, copy each --prefix separately"
        )));
    }
    if lacks_health_key(mirror).await? {
        return Ok(Err(
            "kine has the key /registry/health, but omits it from its list: use a kine from 0.14 on".to_owned(),
        ));
    }
    let expired = Vec::from_iter(mirror.expired.keys().cloned());
    let current = mirror.source.get(&expired).await.map_err(Fault::Source)?;
    if let Some(kv) = current.iter().find(|kv| mirror.expired.get(&kv.key) == Some(&kv.lease)) {
        let (key, lease) = (crate::cli::keys::kv::shortened(&kv.key), kv.lease);
        return Ok(Err(format!(
            "etcd has the key {key} without its lease {lease:x}: write that key again"
        )));
    }
    Ok(Ok(mirror.keys.count().cast_signed()))
}

/// Whether a single read of kine finds the one key that must have been in its pages.
async fn lacks_health_key(mirror: &mut Mirror) -> Result<bool, Fault> {
    let key = kine::HEALTH_KEY;
    if !mirror.source.is_kine() || !mirror.scope.read.contains(key) || mirror.keys.contains(key) || mirror.unwanted.contains(key) {
        return Ok(false);
    }
    let found = mirror.source.get(&[Bytes::from_static(key)]).await.map_err(Fault::Source)?;
    Ok(!found.is_empty())
}
