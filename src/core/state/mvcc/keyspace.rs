//! View of the keys at one revision: the store, overlaid with the unwritten changes of the current batch.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use super::counts::Counts;
use super::gaps::Gaps;
use super::kv::{self, AsOf, Hit};
use super::row::{Version, is_compressed, key_value, missing_row, share};
use crate::kv_store::{KvStore, StoreError};
use crate::state::error::StateError;
use crate::state::log::command::{KeySpan, RevisionFilter, SortBy};
use crate::state::log::outcome::KeyValue;
use crate::state::work;

/// Keys per step of a full scan.
pub(in crate::state) const STEP: usize = 1000;
/// The memory of a selected key without its bytes, including the copies in the sort and in the listing.
pub(in crate::state) const CHOSEN_KEY_BYTES: u64 = 350;

/// Fails if a read needs more memory than it may use.
pub(in crate::state) fn check_memory(bytes: u64, max_bytes: u64) -> Result<(), StoreError> {
    if bytes > max_bytes {
        let (what, source) = ("selecting keys".into(), std::io::ErrorKind::OutOfMemory.into());
        return Err(StoreError::Io { what, source });
    }
    Ok(())
}

/// The newest version of a key that a batch has written.
pub(in crate::state) struct Pending {
    pub(in crate::state) version: Version,
    pub(in crate::state) row: Arc<[u8]>,
    /// The earlier versions of the same batch and their rows, oldest first.
    pub(in crate::state) earlier: Vec<(Version, Arc<[u8]>)>,
    /// Whether the key was live before this batch.
    pub(in crate::state) is_live_in_store: bool,
}

/// The pending changes of a batch, by key.
pub(in crate::state) type Changed = BTreeMap<Bytes, Pending>;

/// The compressed rows that a batch or a read has loaded, by revision and position. Any number of comparisons and results then share one
/// decompressed value.
pub(in crate::state) type Decompressed = RefCell<BTreeMap<(u64, u32), KeyValue>>;

/// The newest version of a live key.
pub(in crate::state) struct Current {
    pub(in crate::state) version: Version,
    /// The row, if already loaded.
    row: Option<Arc<[u8]>>,
}

/// The keys at one revision.
#[derive(Clone, Copy)]
pub(in crate::state) struct Keyspace<'a> {
    pub(in crate::state) store: &'a dyn KvStore,
    /// Key counts of the store, without pending changes.
    pub(in crate::state) counts: &'a Counts,
    /// Stored versions after this revision are ignored.
    pub(in crate::state) at: u64,
    /// Pending changes by key.
    pub(in crate::state) changed: &'a Changed,
    pub(in crate::state) decompressed: &'a Decompressed,
    /// Describes the store, without pending changes.
    pub(in crate::state) gaps: &'a Gaps,
    /// Reports progress during a long scan.
    pub(in crate::state) pulse: &'a dyn Fn(),
    /// Ends a read before its next range or row. Apply never stops.
    pub(in crate::state) must_stop: &'a dyn Fn() -> bool,
    /// The memory for selected keys. Apply has no limit, because its results must not depend on the member.
    pub(in crate::state) max_bytes: u64,
}

/// Filter, order and limit of a range read.
pub(in crate::state) struct Choice {
    pub(in crate::state) sort_by: SortBy,
    pub(in crate::state) descending: bool,
    pub(in crate::state) filter: Option<RevisionFilter>,
    pub(in crate::state) limit: usize,
}

impl Choice {
    fn memory_of(&self, keys: &[(Bytes, Current)]) -> u64 {
        // A sort by value has the row and, if that is compressed, the original value.
        let copies = if self.sort_by == SortBy::Value { 2 } else { 0 };
        keys.iter()
            .map(|(key, current)| CHOSEN_KEY_BYTES + key.len() as u64 + copies * current.version.value_len)
            .sum()
    }
}

/// The selected keys.
pub(in crate::state) struct Chosen {
    pub(in crate::state) keys: Vec<(Bytes, Current)>,
    /// Number of keys in the range before filtering.
    pub(in crate::state) count: u64,
    /// Whether the limit truncated the result.
    pub(in crate::state) more: bool,
}

impl<'a> Keyspace<'a> {
    /// Returns the current version of a key, if it exists. Overwrites `scratch`.
    pub(in crate::state) fn current(&self, key: &[u8], scratch: &mut Vec<u8>) -> Result<Option<Current>, StateError> {
        if let Some(pending) = self.changed.get(key) {
            return Ok((!pending.version.is_tombstone).then(|| pending.current()));
        }
        let version = kv::newest(self.store, key, self.at, scratch)?;
        Ok(version
            .filter(|version| !version.is_tombstone)
            .map(|version| Current { version, row: None }))
    }

    pub(in crate::state) fn load(&self, current: &Current) -> Result<KeyValue, StateError> {
        (self.pulse)();
        let Version { revision, position, .. } = current.version;
        if let Some(known) = self.decompressed.borrow().get(&(revision, position)) {
            return Ok(known.clone());
        }
        let row = share(self.row(current)?);
        let kv = key_value(revision, &row)?;
        if is_compressed(&row) {
            self.decompressed.borrow_mut().insert((revision, position), kv.clone());
        }
        Ok(kv)
    }

    /// Like [`load`](Self::load), but keeps no decompressed copy.
    pub(in crate::state) fn load_once(&self, current: &Current) -> Result<KeyValue, StateError> {
        key_value(current.version.revision, &share(self.row(current)?))
    }

    fn check_stop(&self) -> Result<(), StateError> {
        if (self.must_stop)() { Err(StateError::Stopped) } else { Ok(()) }
    }

    /// Loads the keys, without their values if `keys_only` is set.
    pub(in crate::state) fn load_all(&self, keys: Vec<(Bytes, Current)>, keys_only: bool) -> Result<Vec<KeyValue>, StateError> {
        let load = |(key, current): (Bytes, Current)| match keys_only {
            true => Ok(current.version.without_value(key)),
            false => self.load(&current),
        };
        keys.into_iter().map(load).collect()
    }

    fn row(&self, current: &Current) -> Result<Arc<[u8]>, StateError> {
        self.check_stop()?;
        match &current.row {
            Some(row) => Ok(row.clone()),
            None => kv::row_of(self.store, &current.version)?.ok_or_else(|| missing_row(&current.version)),
        }
    }

    fn changed_in(&self, span: &KeySpan) -> impl Iterator<Item = (&'a Bytes, &'a Pending)> + use<'a> {
        let changed = self.changed;
        let end = span.end.as_ref().map_or(Bound::Unbounded, |end| Bound::Excluded(&end[..]));
        let range = (!span.is_empty()).then(|| changed.range::<[u8], _>((Bound::Included(&span.start[..]), end)));
        range.into_iter().flatten().inspect(|_| work::step())
    }

    /// Counts the live keys in `span`.
    pub(in crate::state) fn count(&self, span: &KeySpan) -> Result<u64, StateError> {
        self.count_within(span, u64::MAX)
    }

    /// Counts the live keys, and may stop once the count exceeds `max`. For determinism, whether the result exceeds `max` must not depend
    /// on batch boundaries.
    pub(in crate::state) fn count_within(&self, span: &KeySpan, max: u64) -> Result<u64, StateError> {
        (self.pulse)();
        self.check_stop()?;
        let replaced = self.changed_in(span).filter(|(_, pending)| pending.is_live_in_store).count() as u64;
        let pending = self.changed_in(span).filter(|(_, pending)| !pending.version.is_tombstone).count() as u64;
        let in_store = self
            .counts
            .count_within(self.store, self.gaps, span, self.at, max.saturating_add(replaced))?;
        Ok(in_store - replaced + pending)
    }

    /// The first `limit` live keys of the span in order.
    pub(in crate::state) fn list(&self, span: &KeySpan, is_descending: bool, limit: usize) -> Result<Vec<(Bytes, Current)>, StateError> {
        self.check_stop()?;
        // Stored versions of changed keys are stale, so read one extra key per change.
        let from_store = limit.saturating_add(self.changed_in(span).count());
        let from_store = from_store.min(usize::try_from(self.max_bytes / CHOSEN_KEY_BYTES + 1).unwrap_or(usize::MAX));
        let index = AsOf {
            store: self.store,
            at: self.at,
            counts: Some(self.counts),
        };
        let hits = kv::collect(|visit| self.gaps.walk(index, span, is_descending, visit), from_store, self.pulse)?;
        check_memory(hits.len() as u64 * CHOSEN_KEY_BYTES, self.max_bytes)?;
        let untouched = hits.into_iter().filter(|hit| !self.changed.contains_key(&hit.key[..]));
        let mut keys: Vec<(Bytes, Current)> = untouched
            .map(|Hit { key, version }| (Bytes::from(key), Current { version, row: None }))
            .collect();
        let pending = self.changed_in(span).filter(|(_, pending)| !pending.version.is_tombstone);
        keys.extend(pending.map(|(key, pending)| (key.clone(), pending.current())));
        keys.sort_unstable_by(|(a, _), (b, _)| if is_descending { b.cmp(a) } else { a.cmp(b) });
        keys.truncate(limit);
        Ok(keys)
    }

    /// Selects keys from `span`.
    pub(in crate::state) fn choose(&self, span: &KeySpan, choice: &Choice) -> Result<Chosen, StateError> {
        if choice.sort_by == SortBy::Key && choice.filter.is_none() {
            let keys = self.list(span, choice.descending, choice.limit)?;
            let is_all = keys.len() < choice.limit;
            let count = if is_all { keys.len() as u64 } else { self.count(span)? };
            let more = count > keys.len() as u64;
            return Ok(Chosen { keys, count, more });
        }
        self.choose_among_all(span, choice)
    }

    /// Scans the entire range with memory proportional to the limit.
    fn choose_among_all(&self, span: &KeySpan, choice: &Choice) -> Result<Chosen, StateError> {
        let (mut keys, mut count, mut more) = (Vec::new(), 0, false);
        let mut rest = span.clone();
        let mut bytes = 0;
        loop {
            let step = self.list(&rest, false, STEP)?;
            let is_last = step.len() < STEP;
            if let Some((last, _)) = step.last() {
                rest.start = [last, &b"\0"[..]].concat().into();
            }
            count += step.len() as u64;
            let wanted = |(_, current): &(Bytes, Current)| choice.filter.is_none_or(|filter| filter.passes(&current.version));
            let known = keys.len();
            keys.extend(step.into_iter().filter(wanted));
            bytes += choice.memory_of(&keys[known..]);
            check_memory(bytes, self.max_bytes)?;
            if is_last || keys.len() / 2 > choice.limit.max(STEP) {
                self.sort(&mut keys, choice)?;
                more |= keys.len() > choice.limit;
                keys.truncate(choice.limit);
                bytes = choice.memory_of(&keys);
            }
            if is_last {
                return Ok(Chosen { keys, count, more });
            }
        }
    }

    /// Stable sort. Ties remain in key order.
    fn sort(&self, keys: &mut [(Bytes, Current)], choice: &Choice) -> Result<(), StateError> {
        let number: fn(&Version) -> u64 = match choice.sort_by {
            SortBy::Key if choice.descending => {
                keys.sort_unstable_by(|(a, _), (b, _)| b.cmp(a));
                return Ok(());
            }
            SortBy::Key => return Ok(()),
            SortBy::Value => return self.sort_by_value(keys, choice.descending),
            SortBy::Version => |version| version.version,
            SortBy::CreateRevision => |version| version.create_revision,
            SortBy::ModRevision => |version| version.revision,
        };
        if choice.descending {
            keys.sort_by_key(|(_, current)| Reverse(number(&current.version)));
        } else {
            keys.sort_by_key(|(_, current)| number(&current.version));
        }
        Ok(())
    }

    fn sort_by_value(&self, keys: &mut [(Bytes, Current)], is_descending: bool) -> Result<(), StateError> {
        for (_, current) in keys.iter_mut() {
            (self.pulse)();
            current.row = Some(self.row(current)?);
        }
        // Decoding errors are reported later, when the response is built.
        let value = |current: &Current| {
            let row = current.row.clone().map(share).unwrap_or_default();
            key_value(current.version.revision, &row).map(|kv| kv.value).unwrap_or_default()
        };
        if is_descending {
            keys.sort_by_cached_key(|(_, current)| Reverse(value(current)));
        } else {
            keys.sort_by_cached_key(|(_, current)| value(current));
        }
        Ok(())
    }

    /// Calls `look` with the keys at `revision`, or with the current keys for `None`. The revision must not be compacted or in the future.
    /// `look` must read only within `span`.
    pub(in crate::state) fn at<T>(
        &self,
        revision: Option<u64>,
        span: &KeySpan,
        look: impl FnOnce(Keyspace<'_>) -> Result<T, StateError>,
    ) -> Result<T, StateError> {
        let Some(at) = revision else { return look(*self) };
        let until = |(key, pending): (&Bytes, &Pending)| Some((key.clone(), pending.until(at)?));
        look(Keyspace {
            at,
            changed: &self.changed_in(span).filter_map(until).collect(),
            ..*self
        })
    }
}

impl Pending {
    /// Returns the newest change up to revision `at`, if the batch has one.
    fn until(&self, at: u64) -> Option<Pending> {
        let (version, row) = match self.version.revision <= at {
            true => (self.version, self.row.clone()),
            false => self.earlier[..self.earlier.partition_point(|(version, _)| version.revision <= at)]
                .last()?
                .clone(),
        };
        Some(Pending {
            version,
            row,
            earlier: Vec::new(),
            is_live_in_store: self.is_live_in_store,
        })
    }

    fn current(&self) -> Current {
        Current {
            version: self.version,
            row: Some(self.row.clone()),
        }
    }
}

impl RevisionFilter {
    fn passes(&self, version: &Version) -> bool {
        let within = |revision: u64, min: Option<u64>, max: Option<u64>| {
            min.is_none_or(|min| revision >= min) && max.is_none_or(|max| revision <= max)
        };
        within(version.revision, self.min_mod, self.max_mod) && within(version.create_revision, self.min_create, self.max_create)
    }
}
