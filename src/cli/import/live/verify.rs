//! Verifies a copy with a read of the source: its number of keys, and the `mod_revision` of each key. The read has the revision that the
//! mirror claims to have reached, so writes do not affect the result.
//!
//! A source that misreads a range counts it wrongly too. Other requests therefore confirm the range: an import fails without keys, and
//! kine must return its health key and count no key outside of the range.
//!
//! metcd has acknowledged each received key, so only its clients or a lease can have removed a key. The count of metcd therefore starts
//! no new pass, which would revert the writes of clients that have switched early.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use bytes::Bytes;
use metcd_server::api::etcd::client::{Code, Trouble};
use tokio::time::sleep;

use super::kine;
use super::leases::Fault;
use super::mirror::Mirror;
use crate::cli::CliError;
use crate::cli::io::output::shortened;

/// Checks before and after a new comparison of all keys. A check can meet a compaction, late events or the expiry of a lease.
const CHECKS: u32 = 3;
const ALL_CHECKS: u32 = 2 * CHECKS;
const PAUSE: Duration = Duration::from_millis(200);

/// The `mod_revision` of each key, by the hash of the key. A new map has other hashes, so a collision does not repeat.
#[derive(Default)]
pub(super) struct Versions {
    revisions: HashMap<u64, i64>,
    hasher: RandomState,
}

impl Versions {
    pub(super) fn insert(&mut self, key: &[u8], revision: i64) {
        self.revisions.insert(self.hasher.hash_one(key), revision);
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        self.revisions.remove(&self.hasher.hash_one(key));
    }

    pub(super) fn revision(&self, key: &[u8]) -> Option<i64> {
        self.revisions.get(&self.hasher.hash_one(key)).copied()
    }

    fn count(&self) -> u64 {
        self.revisions.len() as u64
    }
}

/// A set of hashes that can name one of its keys in a message.
#[derive(Default)]
pub(super) struct KeySample {
    hashes: HashSet<u64>,
    hasher: RandomState,
    /// The first keys that were inserted.
    examples: Vec<Vec<u8>>,
}

impl KeySample {
    const EXAMPLES: usize = 10;

    pub(super) fn insert(&mut self, key: &[u8]) {
        self.hashes.insert(self.hasher.hash_one(key));
        if self.examples.len() < Self::EXAMPLES {
            self.examples.push(key.to_vec());
        }
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        self.hashes.remove(&self.hasher.hash_one(key));
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.hashes.contains(&self.hasher.hash_one(key))
    }

    pub(super) fn count(&self) -> usize {
        self.hashes.len()
    }

    /// Returns a set for [`merge`](Self::merge), which needs equal hashes.
    pub(super) fn empty_part(&self) -> KeySample {
        KeySample {
            hasher: self.hasher.clone(),
            ..KeySample::default()
        }
    }

    pub(super) fn merge(&mut self, part: KeySample) {
        self.hashes.extend(part.hashes);
        self.examples.extend(part.examples);
        self.examples.truncate(Self::EXAMPLES);
    }

    pub(super) fn example(&self) -> Option<&[u8]> {
        self.examples.iter().map(Vec::as_slice).find(|key| self.contains(key))
    }
}

/// Returns the number of copied keys and the revision at which the copy is complete.
pub(super) async fn verify(mirror: &mut Mirror) -> Result<(i64, i64), CliError> {
    verify_after(mirror, 0).await
}

/// Like [`verify`], for a copy that is confirmed up to the revision `confirmed`. Lists no keys if events cover the later revisions.
///
/// A read with `min_mod_revision` cannot replace the list: etcd ignores its limit, and loads all values of the range.
pub(super) async fn verify_after(mirror: &mut Mirror, confirmed: i64) -> Result<(i64, i64), CliError> {
    let span = mirror.scope.read.clone();
    let mut number = 0;
    loop {
        let revision = mirror.source.revision(&span).await.map_err(Fault::Source)?;
        mirror.reach(revision).await?;
        number += 1;
        let problem = match find_problem(mirror, confirmed).await {
            Ok(None) => return Ok((mirror.keys.count().cast_signed(), mirror.position)),
            Ok(Some(problem)) => problem,
            Err(Trouble::Refused(status)) if status.code == Code::OutOfRange => {
                "etcd compacts its history before the keys can be compared: stop its clients".to_owned()
            }
            Err(trouble) => return Err(Fault::Source(trouble).into()),
        };
        match number {
            CHECKS => mirror.repair(),
            ALL_CHECKS => return Err(CliError::Failed(problem)),
            _ => mirror.take_late_events().await?,
        }
        sleep(PAUSE).await;
    }
}

/// Returns the reason why the source does not confirm the copy at the position of the mirror.
async fn find_problem(mirror: &mut Mirror, confirmed: i64) -> Result<Option<String>, Trouble> {
    let (counted, _) = mirror.source.count_at(&mirror.scope.read, mirror.position).await?;
    let received = mirror.keys.count() + mirror.unwanted.count();
    let returned = if received != counted.cast_unsigned() || mirror.has_events_after(confirmed) {
        received
    } else {
        // A new connection does not wait behind the backlog of the watch.
        let (mut source, mut next, mut listed) = (mirror.source.for_keys(), Some(mirror.scope.read.start.clone()), 0);
        while let Some(start) = next {
            let page = source.page_of_keys(&mirror.scope.read.from(start), mirror.position).await?;
            if let Some(kv) = page.kvs.iter().find(|kv| copied_revision(mirror, &kv.key) != Some(kv.mod_revision)) {
                let (key, revision) = (shortened(&kv.key), kv.mod_revision);
                return Ok(Some(format!(
                    "etcd has not sent the change of the key {key} at revision {revision}: stop its clients"
                )));
            }
            (next, listed) = (page.next, listed + page.kvs.len() as u64);
        }
        listed
    };
    if returned != counted.cast_unsigned() {
        return Ok(Some(format!(
            "etcd counts {counted} keys, but has returned {returned}: if it is another server with etcd's API, copy each --prefix \
             separately"
        )));
    }
    if lacks_health_key(mirror).await? {
        return Ok(Some(
            "kine has the key /registry/health, but omits it from its list: use a kine from 0.14 on".to_owned(),
        ));
    }
    let expired = Vec::from_iter(mirror.expired.keys().cloned());
    let current = mirror.source.get(&expired).await?;
    let without_lease = current.iter().find(|kv| mirror.expired.get(&kv.key) == Some(&kv.lease));
    Ok(without_lease.map(|kv| {
        let (key, lease) = (shortened(&kv.key), kv.lease);
        format!("etcd has the key {key} without its lease {lease:x}: write that key again")
    }))
}

fn copied_revision(mirror: &Mirror, key: &[u8]) -> Option<i64> {
    mirror.keys.revision(key).or_else(|| mirror.unwanted.revision(key))
}

/// Whether a single read of kine finds the one key that must have been in its pages.
async fn lacks_health_key(mirror: &mut Mirror) -> Result<bool, Trouble> {
    let key = kine::HEALTH_KEY;
    if !mirror.source.is_kine() || !mirror.scope.read.contains(key) || copied_revision(mirror, key).is_some() {
        return Ok(false);
    }
    let found = mirror.source.get(&[Bytes::from_static(key)]).await?;
    Ok(!found.is_empty())
}
