//! The keys of a range read, whose values are loaded later.
//!
//! One walk of the index finds the size of the result. A large result can then be sent in chunks, and is never in memory as a whole.

use std::collections::VecDeque;
use std::ops::ControlFlow;

use super::range::{RangePage, RangeQuery};
use super::reader::{Pin, StateReader};
use crate::state::error::{ReadError, StateError};
use crate::state::log::command::SortBy;
use crate::state::log::outcome::KeyValue;
use crate::state::mvcc::key::{IndexSpan, unescape, unescaped_len};
use crate::state::mvcc::keyspace::{CHOSEN_KEY_BYTES, Choice, STEP};
use crate::state::mvcc::kv::{self, Hit, break_if, corrupt_index};
use crate::state::mvcc::row::Version;

/// The properties of a key-value that determine its encoded size.
pub struct KeyShape {
    pub key_len: u64,
    /// 0 if the query omits values.
    pub value_len: u64,
    pub create_revision: u64,
    pub mod_revision: u64,
    pub version: u64,
    pub lease: u64,
}

impl KeyShape {
    fn of(query: &RangeQuery, key_len: usize, version: &Version) -> KeyShape {
        KeyShape {
            key_len: key_len as u64,
            value_len: if query.keys_only { 0 } else { version.value_len },
            create_revision: version.create_revision,
            mod_revision: version.revision,
            version: version.version,
            lease: version.lease,
        }
    }

    fn memory(&self) -> u64 {
        RangeQuery::MEMORY_PER_KEY + self.key_len + self.value_len
    }
}

/// Returns the size of a key-value in the encoding of a response.
pub type EncodedLen = fn(&KeyShape) -> u64;

/// Limits of the keys that a listing keeps. It reads the other keys from the index again. A sorted or filtered listing keeps all keys.
#[derive(Debug, Clone, Copy, Default)]
pub struct KeptKeys {
    /// All keys of a page with at most this memory are kept.
    pub page_bytes: u64,
    /// Further keys are kept until the keys have this memory.
    pub key_bytes: u64,
}

impl KeptKeys {
    const ALL: KeptKeys = KeptKeys {
        page_bytes: u64::MAX,
        key_bytes: u64::MAX,
    };
}

/// The result of a [`RangeQuery`] without its key-values. See [`RangePage`] for the common fields.
#[derive(Debug, Clone, Default)]
pub struct RangeSummary {
    pub revision: u64,
    pub count: u64,
    pub more: bool,
    pub is_cut: bool,
    /// Empty if the result is empty.
    pub last_key: Vec<u8>,
    /// The estimated memory of all key-values.
    pub memory: u64,
    /// The sum of [`EncodedLen`].
    pub encoded_len: u64,
    keys: usize,
    /// The size that `max_bytes` limits.
    bytes: u64,
}

impl RangeSummary {
    /// Adds the next key. Returns `false` if the page has ended before it.
    fn add(&mut self, query: &RangeQuery, shape: &KeyShape, encoded_len: EncodedLen) -> bool {
        if self.keys == query.limit {
            self.more = true;
            return false;
        }
        self.bytes += shape.key_len + shape.value_len;
        // The first key is always returned.
        if !query.keys_only && self.keys > 0 && self.bytes > query.max_bytes as u64 {
            self.more = true;
            self.is_cut = true;
            return false;
        }
        self.keys += 1;
        self.memory += shape.memory();
        self.encoded_len += encoded_len(shape);
        true
    }
}

/// The keys of a range read that have not been loaded.
pub struct Listing {
    pub summary: RangeSummary,
    /// Its `after` is the last key that was in `hits`.
    query: RangeQuery,
    /// The next keys.
    hits: VecDeque<Hit>,
    /// The memory of `hits` when it was filled.
    key_bytes: u64,
    /// Number of keys after `hits`.
    unlisted: usize,
}

impl StateReader {
    /// Like [`range`](Self::range), but asks `admit` with the memory of the page before it loads the values. If `admit` returns `false`,
    /// the page has no keys and must be discarded.
    pub fn range_if(&self, query: &RangeQuery, admit: &mut dyn FnMut(u64) -> bool) -> Result<RangePage, ReadError> {
        let pin = self.pin(query.revision)?;
        self.list(query, &pin, KeptKeys::ALL, |_| 0)?.into_page(self, &pin, admit)
    }

    /// Estimates the memory of the result of a query, and of the selection of its keys. It uses the first keys of the index.
    pub fn memory_of(&self, query: &RangeQuery) -> Result<(u64, u64), ReadError> {
        let mut walk = query.clone();
        walk.with_count = true;
        // A sort collects twice its limit before it discards keys.
        let (mut max_keys, mut copies) = ((query.limit as u64).saturating_mul(2), 0);
        if std::mem::replace(&mut walk.sort_by, SortBy::Key) == SortBy::Value {
            // Apply lists the whole range. The sort has each row, and can need a decompressed copy.
            (max_keys, copies) = (u64::MAX, 2);
            (walk.limit, walk.max_bytes) = (2 * query.limit.max(STEP) + STEP, usize::MAX);
            walk.keys_only = false;
        }
        let of_key = |shape: &KeyShape| CHOSEN_KEY_BYTES + shape.key_len;
        let found = self.list(&walk, &self.pin(query.revision)?, KeptKeys::default(), of_key)?.summary;
        let of_keys = found.encoded_len / found.keys.max(1) as u64 * found.count.min(max_keys);
        Ok((found.memory, of_keys + copies * found.memory))
    }

    /// Finds the keys of a query at the revision of `pin`.
    pub fn list(&self, query: &RangeQuery, pin: &Pin, kept: KeptKeys, encoded_len: EncodedLen) -> Result<Listing, ReadError> {
        let mut listing = Listing {
            summary: RangeSummary {
                revision: pin.revision,
                ..RangeSummary::default()
            },
            query: query.clone(),
            hits: VecDeque::new(),
            key_bytes: 0,
            unlisted: 0,
        };
        let listed = if query.count_only {
            self.count(&query.span, pin.revision).map(|count| listing.summary.count = count)
        } else if is_in_index_order(query) {
            listing.walk(self, kept, encoded_len)
        } else {
            listing.choose(self, encoded_len)
        };
        pin.check()?;
        listed?;
        Ok(listing)
    }
}

fn is_in_index_order(query: &RangeQuery) -> bool {
    query.sort_by == SortBy::Key && query.filter.is_none()
}

fn memory_of_hit(key: &[u8]) -> u64 {
    (size_of::<Hit>() + key.len()) as u64
}

impl Listing {
    /// Lists the keys in their order.
    fn walk(&mut self, reader: &StateReader, kept: KeptKeys, encoded_len: EncodedLen) -> Result<(), StateError> {
        let (query, at) = (&self.query, self.summary.revision);
        let span = IndexSpan::new(&query.span, query.after.as_deref(), query.descending);
        let mut last_unlisted = Vec::new();
        let mut is_corrupted = false;
        kv::walk(reader.index(at), span, query.descending, &mut |user, version| {
            let shape = KeyShape::of(query, unescaped_len(user), &version);
            if !self.summary.add(query, &shape, encoded_len) {
                return ControlFlow::Break(());
            }
            // The first key is kept, because the next walk continues after a kept key.
            if !self.hits.is_empty() && self.summary.memory > kept.page_bytes && self.key_bytes >= kept.key_bytes {
                self.unlisted += 1;
                user.clone_into(&mut last_unlisted);
            } else if let Some(key) = unescape(user) {
                self.key_bytes += memory_of_hit(&key);
                self.hits.push_back(Hit { key, version });
            } else {
                is_corrupted = true;
            }
            break_if(is_corrupted)
        })?;
        if is_corrupted {
            return Err(corrupt_index());
        }
        self.summary.count = if query.with_count && (self.summary.more || query.after.is_some()) {
            reader.count(&query.span, at)?
        } else {
            self.summary.keys as u64
        };
        self.query.after = self.hits.back().map(|hit| hit.key.clone());
        self.summary.last_key = match self.unlisted {
            0 => self.query.after.clone().unwrap_or_default(),
            _ => unescape(&last_unlisted).ok_or_else(corrupt_index)?,
        };
        Ok(())
    }

    /// Scans the entire range in order to filter and sort it.
    fn choose(&mut self, reader: &StateReader, encoded_len: EncodedLen) -> Result<(), StateError> {
        let query = &self.query;
        let choice = Choice {
            sort_by: query.sort_by,
            descending: query.descending,
            filter: query.filter,
            limit: query.limit,
        };
        let nothing = Default::default();
        let chosen = reader.keys_at(self.summary.revision, &nothing).choose(&query.span, &choice)?;
        self.summary.count = chosen.count;
        self.summary.more = chosen.more;
        for (key, current) in chosen.keys {
            let version = current.version;
            if !self.summary.add(query, &KeyShape::of(query, key.len(), &version), encoded_len) {
                break;
            }
            self.key_bytes += memory_of_hit(&key);
            self.hits.push_back(Hit { key: key.into(), version });
        }
        self.summary.last_key = self.hits.back().map(|hit| hit.key.clone()).unwrap_or_default();
        Ok(())
    }

    /// Returns the memory of the kept keys.
    pub fn key_bytes(&self) -> u64 {
        self.key_bytes
    }

    /// Releases the kept keys, if the index can provide them again in the same order.
    pub fn forget_keys(&mut self) {
        let Some(first) = self.hits.front().filter(|_| is_in_index_order(&self.query)).cloned() else {
            return;
        };
        self.unlisted += self.hits.len() - 1;
        self.key_bytes = memory_of_hit(&first.key);
        self.query.after = Some(first.key.clone());
        self.hits = [first].into();
    }

    pub fn is_over(&self) -> bool {
        self.hits.is_empty() && self.unlisted == 0
    }

    /// Loads the page of a listing that has kept all its keys. See [`StateReader::range_if`] for `admit`.
    pub fn into_page(self, reader: &StateReader, pin: &Pin, admit: &mut dyn FnMut(u64) -> bool) -> Result<RangePage, ReadError> {
        let hits = if admit(self.summary.memory) { self.hits.into() } else { Vec::new() };
        let kvs = reader.load(hits, self.query.keys_only);
        pin.check()?;
        Ok(RangePage {
            revision: self.summary.revision,
            kvs: kvs?,
            count: self.summary.count,
            more: self.summary.more,
            is_cut: self.summary.is_cut,
        })
    }

    /// Loads the next keys that fit into `bytes`, at least one. If `admit` returns `false`, it loads none. Fails if the revision is neither
    /// retained nor pinned. A failure changes nothing, so the listing can continue after the installation of a snapshot.
    pub fn load_chunk(&mut self, reader: &StateReader, bytes: u64, admit: &mut dyn FnMut(u64) -> bool) -> Result<Vec<KeyValue>, ReadError> {
        let pin = reader.pin(Some(self.summary.revision))?;
        if self.hits.is_empty() && self.unlisted > 0 {
            let hits = self.next_hits(reader, bytes);
            pin.check()?;
            self.hits = hits?;
            self.unlisted -= self.hits.len();
            self.key_bytes = self.hits.iter().map(|hit| memory_of_hit(&hit.key)).sum();
            self.query.after = self.hits.back().map(|hit| hit.key.clone());
        }
        let (mut keys, mut memory) = (0, 0);
        for hit in &self.hits {
            let with_hit = memory + KeyShape::of(&self.query, hit.key.len(), &hit.version).memory();
            if keys > 0 && with_hit > bytes {
                break;
            }
            memory = with_hit;
            keys += 1;
        }
        if !admit(memory) {
            return Ok(Vec::new());
        }
        let kvs = self.load_first(reader, keys);
        pin.check()?;
        let kvs = kvs?;
        self.hits.drain(..keys);
        if self.hits.is_empty() {
            self.hits = VecDeque::new();
            self.key_bytes = 0;
        }
        Ok(kvs)
    }

    fn load_first(&self, reader: &StateReader, keys: usize) -> Result<Vec<KeyValue>, ReadError> {
        let hits = self.hits.range(..keys);
        if self.query.keys_only {
            return Ok(hits.map(|hit| hit.version.without_value(hit.key.clone().into())).collect());
        }
        reader.load_values(hits)
    }

    /// Reads the keys of one chunk from the index.
    fn next_hits(&self, reader: &StateReader, bytes: u64) -> Result<VecDeque<Hit>, StateError> {
        let query = &self.query;
        let span = IndexSpan::new(&query.span, query.after.as_deref(), query.descending);
        let mut hits = VecDeque::new();
        let mut memory = 0;
        let mut is_corrupted = false;
        kv::walk(reader.index(self.summary.revision), span, query.descending, &mut |user, version| {
            let Some(key) = unescape(user) else {
                is_corrupted = true;
                return ControlFlow::Break(());
            };
            memory += KeyShape::of(query, key.len(), &version).memory();
            if !hits.is_empty() && memory > bytes {
                return ControlFlow::Break(());
            }
            hits.push_back(Hit { key, version });
            break_if(hits.len() == self.unlisted)
        })?;
        // The first walk has seen more keys at the same revision.
        if is_corrupted || hits.is_empty() {
            return Err(corrupt_index());
        }
        Ok(hits)
    }
}
