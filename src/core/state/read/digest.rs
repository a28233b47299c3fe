//! Hash of the live keys at any retained revision, and a check of the history.

use std::collections::BTreeSet;
use std::ops::Bound;

use super::reader::{Pin, StateReader};
use crate::kv_store::{Order, Table};
use crate::state::error::{ReadError, StateError};
use crate::state::mvcc::key::{IndexSpan, escaped, last_of};
use crate::state::mvcc::row::{Row, missing_row};
use crate::state::mvcc::{kv, rows};
use crate::state::tables::try_scan;

/// Minimum row budget for the incremental computation.
const FEW: u64 = 1000;

impl StateReader {
    /// Returns the hash of the live keys at a revision. It is identical on all members and backends. The cost is proportional to the later
    /// changes or to the number of keys, if that is smaller.
    pub fn hash(&self, revision: Option<u64>) -> Result<(u64, u128), ReadError> {
        let current = || self.shared.with(|published| (published.meta.revision, published.meta.hash()));
        let Some(revision) = revision else { return Ok(current()) };
        let pin = self.pin(Some(revision))?;
        let hash = self.hash_before(revision, current());
        pin.check()?;
        match hash? {
            Some(hash) => Ok((revision, hash)),
            None => Ok((revision, self.recompute_hash(revision)?)),
        }
    }

    /// Derives the hash of a revision from a later hash by replacing the digests of the keys that changed in between.
    fn hash_before(&self, revision: u64, (later, mut hash): (u64, u128)) -> Result<Option<u128>, StateError> {
        let store = &*self.shared.store;
        let mut changed = BTreeSet::new();
        let budget = self.shared.counts.keys() / 2 + FEW;
        let is_whole = rows::walk_within(store, (revision, later), budget, &mut |row| {
            if !changed.contains(row.key) {
                changed.insert(row.key.to_vec());
            }
        })?;
        if !is_whole {
            return Ok(None);
        }
        let (mut scratch, mut numbers) = (Vec::new(), Vec::new());
        for key in changed {
            let mut digest_at = |revision| {
                let version = kv::newest(store, &key, revision, &mut scratch)?;
                let live = version.filter(|version| !version.is_tombstone);
                Ok::<u128, StateError>(live.map_or(0, |version| version.digest(&key, &mut numbers)))
            };
            hash = hash.wrapping_sub(digest_at(later)?).wrapping_add(digest_at(revision)?);
        }
        Ok(Some(hash))
    }

    /// Recomputes the hash from the stored rows in bounded memory. Fails if a value does not match its index record.
    pub fn recompute_hash(&self, revision: u64) -> Result<u128, ReadError> {
        Ok(self.recompute_hash_paced(revision, &mut || true)?.unwrap_or_default())
    }

    /// Like [`recompute_hash`](Self::recompute_hash), but calls `proceed` between groups of keys. Returns `None` if it returns false.
    pub fn recompute_hash_paced(&self, revision: u64, proceed: &mut dyn FnMut() -> bool) -> Result<Option<u128>, ReadError> {
        let pin = self.pin(Some(revision))?;
        let hash = self.hash_rows(&pin, proceed);
        pin.check()?;
        hash
    }

    /// Returns whether the store has the end of a snapshot: the index, and then a row for each of its versions. No write may be in progress.
    /// The result is `false` if `proceed` ends the check.
    pub fn has_whole_history(&self, proceed: &mut dyn FnMut() -> bool) -> Result<bool, StateError> {
        const VERSIONS_AT_ONCE: usize = 1000;
        let store = &*self.shared.store;
        let mut last_key: Option<Vec<u8>> = None;
        while proceed() {
            let after = last_key.clone();
            let range = (after.as_deref().map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
            let mut versions = Vec::new();
            try_scan(store, Table::Index, range, Order::Asc, |key, record| {
                versions.push(kv::version_of(key, record)?);
                last_key = Some(key.to_vec());
                Ok(kv::break_if(versions.len() == VERSIONS_AT_ONCE))
            })?;
            for version in &versions {
                if kv::row_of(store, version)?.is_none() {
                    return Ok(false);
                }
            }
            if versions.is_empty() {
                // The first revision is 1, and each later one has a version until it is compacted.
                let has_history = self.revision() > self.compacted_revision().max(1);
                return Ok(last_key.is_some() || !has_history);
            }
        }
        Ok(false)
    }

    fn hash_rows(&self, pin: &Pin, proceed: &mut dyn FnMut() -> bool) -> Result<Option<u128>, ReadError> {
        const KEYS_AT_ONCE: usize = 1000;
        let store = &*self.shared.store;
        let mut scratch = Vec::new();
        let mut hash = 0u128;
        let mut lower = Bound::Unbounded;
        while proceed() {
            let span = IndexSpan {
                lower,
                upper: Bound::Unbounded,
            };
            let hits = kv::list(self.index(pin.revision), span, false, KEYS_AT_ONCE)?;
            let Some(last) = hits.last() else {
                return Ok(Some(hash));
            };
            lower = Bound::Excluded(last_of(&escaped(&last.key)));
            for hit in &hits {
                let record = kv::row_of(store, &hit.version)?.ok_or_else(|| missing_row(&hit.version))?;
                let row = Row::checked(hit.version.revision, &record)?;
                if row.key != hit.key || xxhash_rust::xxh3::xxh3_64(&row.value.original()?) != hit.version.value_digest {
                    let detail = format!("the row of revision {} does not match its index record", hit.version.revision);
                    return Err(StateError::Corrupt(detail).into());
                }
                hash = hash.wrapping_add(hit.version.digest(&hit.key, &mut scratch));
            }
        }
        Ok(None)
    }
}
