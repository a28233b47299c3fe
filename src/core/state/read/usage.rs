//! Keys, live bytes and history bytes per prefix, from one scan of the index. Values are not read.
//!
//! The sizes are those of [`StateReader::logical_bytes`]. The index lacks a version that its own transaction overwrote.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::{Bound, ControlFlow};

use super::reader::{Pin, StateReader};
use crate::kv_store::{Order, Table};
use crate::state::error::{ReadError, StateError};
use crate::state::log::command::KeySpan;
use crate::state::mvcc::key::{IndexSpan, as_bound, split_index_key, unescape};
use crate::state::mvcc::kv::corrupt_index;
use crate::state::mvcc::row::Version;
use crate::state::shared::Published;
use crate::state::tables::try_scan;

/// Maximum records per store scan. Bounds the time for which an engine lock is held.
const STEP: usize = 1000;

/// Returns the length of the child of `key[..parent]` that contains `key`, or `None` if the key is directly under the parent. A child's
/// name has at least one byte before the delimiter, so `/registry/` is a child of the empty prefix.
pub fn child_len(key: &[u8], parent: usize, delimiter: &[u8]) -> Option<usize> {
    let rest = key.get(parent + 1..)?;
    let at = match delimiter {
        [] => None,
        [only] => rest.iter().position(|byte| byte == only),
        _ => rest.windows(delimiter.len()).position(|window| window == delimiter),
    };
    Some(parent + 1 + at? + delimiter.len())
}

/// The size of a set of keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Amount {
    /// Number of existing keys.
    pub keys: u64,
    /// Size of their current versions.
    pub live_bytes: u64,
    /// Size of the older versions and the deletions, which a compaction frees.
    pub history_bytes: u64,
}

impl Amount {
    fn bytes(&self) -> u64 {
        self.live_bytes + self.history_bytes
    }
}

/// A prefix, or a key that is directly under a listed prefix.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct UsageEntry {
    /// The level below the prefix of the query, from 1.
    pub depth: usize,
    /// The complete key or prefix.
    pub name: Vec<u8>,
    /// `name` is a key.
    pub is_key: bool,
    /// For a prefix, the sum of all its levels.
    pub amount: Amount,
}

/// Selects and groups the keys of a [`Usage`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UsageQuery {
    /// Only keys with this prefix count.
    pub prefix: Vec<u8>,
    /// Ends the name of a level.
    pub delimiter: Vec<u8>,
    /// Number of levels below the prefix.
    pub depth: usize,
    /// Maximum number of entries.
    pub limit: usize,
}

/// The result of a [`UsageQuery`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Usage {
    /// The revision of the scan.
    pub revision: u64,
    /// The start of the counted history.
    pub compacted_revision: u64,
    /// The sum of all keys with the prefix.
    pub total: Amount,
    /// The largest entries, largest first. A prefix precedes the entries that it contains.
    pub entries: Vec<UsageEntry>,
    /// Number of entries beyond the limit.
    pub omitted: u64,
}

/// A level that contains the current key.
struct Open {
    /// Length of its name.
    len: usize,
    is_key: bool,
    /// Excludes the deeper open levels.
    amount: Amount,
}

/// Computes a [`Usage`] from the records of a store or a snapshot. Its memory is proportional to the limit.
pub struct UsageTally {
    query: UsageQuery,
    usage: Usage,
    /// The current key, and its escaped form.
    key: Vec<u8>,
    escaped: Vec<u8>,
    /// No newer version of the current key was counted.
    is_newest: bool,
    /// The remaining versions of the current key do not count.
    is_done: bool,
    open: Vec<Open>,
    /// The top of the heap is the entry to omit first.
    largest: BinaryHeap<(Reverse<u64>, UsageEntry)>,
}

impl UsageTally {
    /// Starts a tally of the state with these revisions.
    pub fn new(query: UsageQuery, revision: u64, compacted_revision: u64) -> UsageTally {
        UsageTally {
            query,
            usage: Usage {
                revision,
                compacted_revision,
                total: Amount::default(),
                entries: Vec::new(),
                omitted: 0,
            },
            key: Vec::new(),
            escaped: Vec::new(),
            is_newest: false,
            is_done: true,
            open: Vec::new(),
            largest: BinaryHeap::new(),
        }
    }

    /// Processes a record. Index records must be in order: by key, newest first.
    ///
    /// # Errors
    /// Fails if the record cannot be decoded.
    pub fn note(&mut self, table: Table, key: &[u8], record: &[u8]) -> Result<(), StateError> {
        if table != Table::Index {
            return Ok(());
        }
        let (escaped, revision) = split_index_key(key).ok_or_else(corrupt_index)?;
        if escaped != self.escaped {
            self.begin_key(unescape(escaped).ok_or_else(corrupt_index)?);
            escaped.clone_into(&mut self.escaped);
        }
        if self.is_done || revision > self.usage.revision {
            return Ok(());
        }
        let version = Version::decode_index(revision, record).ok_or_else(corrupt_index)?;
        let (size, is_newest) = (version.logical_size(&self.key), std::mem::take(&mut self.is_newest));
        self.is_done = revision <= self.usage.compacted_revision;
        let amount = self.open.last_mut().map_or(&mut self.usage.total, |level| &mut level.amount);
        if is_newest && !version.is_tombstone {
            amount.keys += 1;
            amount.live_bytes += size;
        } else if !(self.is_done && version.is_tombstone) {
            amount.history_bytes += size;
        }
        Ok(())
    }

    fn begin_key(&mut self, key: Vec<u8>) {
        while self
            .open
            .last()
            .is_some_and(|level| level.is_key || !key.starts_with(&self.key[..level.len]))
        {
            self.close_level();
        }
        (self.is_newest, self.is_done) = (true, !key.starts_with(&self.query.prefix));
        while !self.is_done && self.open.len() < self.query.depth {
            let parent = self.open.last().map_or(self.query.prefix.len(), |level| level.len);
            let child = child_len(&key, parent, &self.query.delimiter);
            self.open.push(Open {
                len: child.unwrap_or(key.len()),
                is_key: child.is_none(),
                amount: Amount::default(),
            });
            if child.is_none() {
                break;
            }
        }
        self.key = key;
    }

    fn close_level(&mut self) {
        let depth = self.open.len();
        let Some(Open { len, is_key, amount }) = self.open.pop().filter(|level| level.amount.bytes() > 0) else {
            return;
        };
        let parent = self.open.last_mut().map_or(&mut self.usage.total, |level| &mut level.amount);
        parent.keys += amount.keys;
        parent.live_bytes += amount.live_bytes;
        parent.history_bytes += amount.history_bytes;
        let rank = Reverse(amount.bytes());
        if self.largest.len() >= self.query.limit {
            self.usage.omitted += 1;
            if self
                .largest
                .peek()
                .is_none_or(|(last, entry)| (rank, depth) >= (*last, entry.depth))
            {
                return;
            }
            self.largest.pop();
        }
        let name = self.key[..len].to_vec();
        self.largest.push((
            rank,
            UsageEntry {
                depth,
                name,
                is_key,
                amount,
            },
        ));
    }

    /// Returns the result after the last record.
    pub fn finish(mut self) -> Usage {
        while !self.open.is_empty() {
            self.close_level();
        }
        let entries = self.largest.into_sorted_vec().into_iter().map(|(_, entry)| entry).collect();
        Usage { entries, ..self.usage }
    }
}

impl StateReader {
    /// Pins the compacted revision, and with it the entire history. `look` sees the state that the pin belongs to.
    pub(super) fn pin_history<T>(&self, look: impl Fn(&Published) -> T) -> Result<(Pin, T), StateError> {
        loop {
            let epoch = self.shared.epoch();
            let (compacted_revision, seen) = self.shared.with(|published| (published.meta.compacted_revision, look(published)));
            let pin = Pin::new(compacted_revision, &self.shared);
            self.shared.check_epoch(epoch)?;
            if let Some(pin) = pin {
                return Ok((pin, seen));
            }
        }
    }

    /// Scans the index at the current revision. Calls `proceed` between steps without a lock, and returns `None` if it returns false.
    pub fn usage(&self, query: &UsageQuery, proceed: &mut dyn FnMut() -> bool) -> Result<Option<Usage>, ReadError> {
        let (pin, revision) = self.pin_history(|published| published.meta.revision)?;
        let span = IndexSpan::new(&KeySpan::prefix(&query.prefix), None, false);
        let usage = self.scan_usage(UsageTally::new(query.clone(), revision, pin.revision), span, proceed);
        pin.check()?;
        Ok(usage?)
    }

    fn scan_usage(
        &self,
        mut tally: UsageTally,
        mut span: IndexSpan,
        proceed: &mut dyn FnMut() -> bool,
    ) -> Result<Option<Usage>, StateError> {
        while proceed() {
            let (mut seen, mut resume) = (0, None);
            let range = (as_bound(&span.lower), as_bound(&span.upper));
            try_scan(&*self.shared.store, Table::Index, range, Order::Asc, |key, record| {
                seen += 1;
                if seen > STEP {
                    resume = Some(key.to_vec());
                    return Ok(ControlFlow::Break(()));
                }
                tally.note(Table::Index, key, record).map(ControlFlow::Continue)
            })?;
            match resume {
                Some(key) => span.lower = Bound::Included(key),
                None => return Ok(Some(tally.finish())),
            }
        }
        Ok(None)
    }
}
