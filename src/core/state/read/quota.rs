//! The usage of the prefixes that have a quota. A [`QuotaMeter`] counts it outside of apply: one scan of the index at the compacted
//! revision, and then each row of the history twice, when it is written and when it is compacted.
//!
//! *Invariant*: a counter equals the share of its keys in [`StateReader::logical_bytes`] at the position of the meter.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use imbl::OrdMap;

use super::reader::{Pin, StateReader};
use super::usage::child_len;
use crate::resources::history::{Filling, MAX_BUDGET};
use crate::state::error::StateError;
use crate::state::log::command::{Body, KeySpan, Put, SetQuota, Txn, TxnOp, TxnOpBody};
use crate::state::mvcc::key::{IndexSpan, unescape};
use crate::state::mvcc::row::{Row, Version};
use crate::state::mvcc::{kv, rows};
use crate::state::shared::Published;
use crate::state::tables::quota::Quotas;

/// Ends the name of a child.
const DELIMITER: &[u8] = b"/";

/// The keys that share a limit: all keys of a quota, or those of one child.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Counter {
    /// For a quota per child, the length of its prefix. The counters of a quota are adjacent in the order of this type.
    parent_len: Option<usize>,
    /// The prefix of the keys. For the keys directly under a quota per child, the prefix of that quota.
    pub prefix: Vec<u8>,
}

impl Counter {
    /// Returns the prefix of the quota if it is a quota per child.
    pub fn parent(&self) -> Option<&[u8]> {
        self.prefix.get(..self.parent_len?)
    }
}

/// Calls `visit` with each counter of a key and its limit.
fn counters(quotas: &Quotas, key: &[u8], mut visit: impl FnMut(Counter, u64)) {
    let counter = |parent_len, prefix: &[u8]| Counter {
        parent_len,
        prefix: prefix.to_vec(),
    };
    for (prefix, limits) in quotas.matching(key) {
        if limits.total > 0 {
            visit(counter(None, prefix), limits.total);
        }
        if limits.per_child > 0 {
            let child = child_len(key, prefix.len(), DELIMITER).map(|len| &key[..len]);
            // The quota of a child replaces the quota per child.
            if child.is_none_or(|child| quotas.get(child).total == 0) {
                visit(counter(Some(prefix.len()), child.unwrap_or(prefix)), limits.per_child);
            }
        }
    }
}

fn logical_size(key: &[u8], value_len: usize) -> u64 {
    Version {
        value_len: value_len as u64,
        ..Version::default()
    }
    .logical_size(key)
}

/// The quotas and the totals of the state at one applied index.
#[derive(Debug, Clone, Default)]
struct Position {
    quotas: Quotas,
    applied_index: u64,
    revision: u64,
    compacted_revision: u64,
    written_bytes: u64,
    logical_bytes: u64,
    history_bytes: u64,
}

impl Position {
    fn of(published: &Published) -> Position {
        let meta = &published.meta;
        Position {
            quotas: published.quotas.clone(),
            applied_index: meta.applied_index,
            revision: meta.revision,
            compacted_revision: meta.compacted_revision,
            written_bytes: meta.written_bytes,
            logical_bytes: meta.logical_bytes(),
            history_bytes: meta.history_bytes(),
        }
    }
}

/// The bytes that a command can add to a counter, and the limit of that counter.
#[derive(Debug, Clone, Copy)]
struct Added {
    bytes: u64,
    max_bytes: u64,
}

type AddedByCounter = BTreeMap<Counter, Added>;

fn add_put(quotas: &Quotas, put: &Put, added: &mut AddedByCounter) {
    counters(quotas, &put.key, |counter, max_bytes| {
        added.entry(counter).or_insert(Added { bytes: 0, max_bytes }).bytes += logical_size(&put.key, put.value.len());
    });
}

/// Adds the larger branch for each counter, because the comparisons are not evaluated before the proposal.
fn add_txn(quotas: &Quotas, txn: &Txn, added: &mut AddedByCounter) {
    let of_branch = |ops: &[TxnOp]| {
        let mut added = AddedByCounter::new();
        for op in ops {
            match &op.body {
                Some(TxnOpBody::Put(put)) => add_put(quotas, put, &mut added),
                Some(TxnOpBody::Txn(txn)) => add_txn(quotas, txn, &mut added),
                Some(TxnOpBody::Get(_) | TxnOpBody::Delete(_)) | None => {}
            }
        }
        added
    };
    let mut larger = of_branch(&txn.then);
    for (counter, other) in of_branch(&txn.or_else) {
        let known = larger.entry(counter).or_insert(other);
        known.bytes = known.bytes.max(other.bytes);
    }
    for (counter, more) in larger {
        added.entry(counter).or_insert(Added { bytes: 0, ..more }).bytes += more.bytes;
    }
}

/// The growth of a command that may exceed a quota.
#[derive(Debug)]
pub struct Growth {
    at: Position,
    added: AddedByCounter,
}

impl Growth {
    /// Returns a counter that the command would take beyond its limit, and that limit.
    pub fn exceeded(&self, usage: &QuotaUsage) -> Option<(&Counter, u64)> {
        self.exceeded_with(usage, 0)
    }

    /// Returns the bytes of a counter after the command.
    pub fn needed_bytes(&self, counter: &Counter, usage: &QuotaUsage) -> u64 {
        usage.used.get(counter).copied().unwrap_or(0) + self.added.get(counter).map_or(0, |added| added.bytes)
    }

    /// Returns whether the command would fit after a compaction of the whole history.
    pub fn fits_without_history(&self, usage: &QuotaUsage) -> bool {
        let history_bytes = |counter| usage.history.get(counter).copied().unwrap_or(0);
        let mut added = self.added.iter();
        added.all(|(counter, added)| self.needed_bytes(counter, usage).saturating_sub(history_bytes(counter)) <= added.max_bytes)
    }

    /// Returns whether a newer `usage` is unnecessary for [`exceeded`](Self::exceeded). That is the case far from the limits, even if all
    /// uncounted writes went to these counters, and beyond a limit without a new compaction.
    pub fn is_decided_by(&self, usage: &QuotaUsage) -> bool {
        let uncounted = self.at.written_bytes.saturating_sub(usage.at.written_bytes);
        let stays_full = || usage.at.compacted_revision >= self.at.compacted_revision && self.exceeded(usage).is_some();
        usage.at.applied_index >= self.at.applied_index
            || usage.at.quotas.is_clone_of(&self.at.quotas) && (self.exceeded_with(usage, uncounted).is_none() || stays_full())
    }

    fn exceeded_with(&self, usage: &QuotaUsage, uncounted: u64) -> Option<(&Counter, u64)> {
        let used = |counter| usage.used.get(counter).copied().unwrap_or(0) + uncounted;
        let mut added = self.added.iter();
        let exceeded = added.find(|(counter, added)| used(*counter) + added.bytes > added.max_bytes);
        exceeded.map(|(counter, added)| (counter, added.max_bytes))
    }
}

/// A quota with its usage.
#[derive(Debug, Clone, PartialEq)]
pub struct QuotaReport {
    /// The prefix and its limit.
    pub quota: SetQuota,
    /// The logical bytes of the prefix, or of its largest child.
    pub bytes: u64,
    /// For a quota per child, the largest child if there are keys.
    pub largest_child: Option<Vec<u8>>,
}

/// The counters at one applied index. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct QuotaUsage {
    at: Position,
    /// Has no entries of 0.
    used: OrdMap<Counter, u64>,
    /// The part of `used` that a compaction can delete. Has no entries of 0.
    history: OrdMap<Counter, u64>,
}

impl QuotaUsage {
    /// Returns the applied index of the counted state.
    pub fn applied_index(&self) -> u64 {
        self.at.applied_index
    }

    /// Returns the revision of the counted state.
    pub fn revision(&self) -> u64 {
        self.at.revision
    }

    /// Lists the quotas. The cost is proportional to the number of children.
    pub fn report(&self) -> Vec<QuotaReport> {
        let report = |quota: SetQuota| {
            let first = Counter {
                parent_len: quota.per_child.then_some(quota.prefix.len()),
                prefix: quota.prefix.to_vec(),
            };
            let is_own = |counter: &Counter| *counter == first || quota.per_child && counter.parent() == Some(&quota.prefix[..]);
            let own = self.used.range(first.clone()..).take_while(|(counter, _)| is_own(counter));
            let largest = own.max_by_key(|(_, bytes)| **bytes);
            QuotaReport {
                bytes: largest.map_or(0, |(_, bytes)| *bytes),
                largest_child: largest.filter(|_| quota.per_child).map(|(counter, _)| counter.prefix.clone()),
                quota,
            }
        };
        self.at.quotas.all().map(report).collect()
    }

    /// Returns the [budget of the history](crate::resources::history) that all quotas permit. The cost is proportional to the number of
    /// counters with history.
    pub fn history_budget(&self) -> u64 {
        let budget = |(counter, own_bytes): (&Counter, &u64)| {
            let max_bytes = match counter.parent() {
                Some(parent) => self.at.quotas.get(parent).per_child,
                None => self.at.quotas.get(&counter.prefix).total,
            };
            let bytes = self.used.get(counter).copied().unwrap_or(0);
            Filling { bytes, max_bytes }.budget_for_prefix(*own_bytes, self.at.history_bytes)
        };
        self.history.iter().map(budget).fold(MAX_BUDGET, u64::min)
    }

    /// Counts a version of a key, which makes `obsolete_bytes` of that key history.
    fn add(&mut self, key: &[u8], bytes: u64, obsolete_bytes: u64) {
        counters(&self.at.quotas, key, |counter, _| {
            if obsolete_bytes > 0 {
                *self.history.entry(counter.clone()).or_default() += obsolete_bytes;
            }
            *self.used.entry(counter).or_default() += bytes;
        });
    }

    fn subtract(&mut self, key: &[u8], bytes: u64) {
        counters(&self.at.quotas, key, |counter, _| {
            for sums in [&mut self.used, &mut self.history] {
                match sums.get_mut(&counter) {
                    Some(sum) if *sum > bytes => *sum -= bytes,
                    Some(_) | None => drop(sums.remove(&counter)),
                }
            }
        });
    }
}

/// Follows the state and counts the usage of the quotas. While quotas exist, garbage collection waits for the meter.
#[derive(Debug, Default)]
pub struct QuotaMeter {
    usage: QuotaUsage,
    /// Protects the history after the counted compaction. `None` if there are no counters to continue.
    pin: Option<Pin>,
    /// [`Row::dead_bytes`] at the counted compaction, if it is known.
    dead_bytes: Option<u64>,
}

impl QuotaMeter {
    /// Returns whether quotas existed at the last count. The meter then needs another count to release its pin.
    pub fn is_counting(&self) -> bool {
        self.pin.is_some()
    }

    /// Counts up to the current state. Counts all keys again after a quota was added or removed, or a snapshot was installed.
    ///
    /// Returns `None` if `proceed` returns false. `proceed` is called for each record and must be fast.
    pub fn advance(&mut self, reader: &StateReader, proceed: &dyn Fn() -> bool) -> Result<Option<QuotaUsage>, StateError> {
        // The pin stays absent after an error or an interruption, so the next call starts again.
        let old_pin = self.pin.take();
        let (new_pin, now) = reader.pin_history(Position::of)?;
        let names = |quota: SetQuota| (quota.prefix, quota.per_child);
        let old = &self.usage.at.quotas;
        let has_same_counters = old.is_clone_of(&now.quotas) || old.all().map(names).eq(now.quotas.all().map(names));
        let continues = has_same_counters && old_pin.as_ref().is_some_and(|pin| pin.check().is_ok());
        let has_quotas = !now.quotas.is_empty();
        let counted = self.count(reader, now, continues, proceed);
        new_pin.check()?;
        if !counted? {
            return Ok(None);
        }
        self.pin = has_quotas.then_some(new_pin);
        Ok(Some(self.usage.clone()))
    }

    /// Returns false if it was interrupted.
    fn count(&mut self, reader: &StateReader, now: Position, continues: bool, proceed: &dyn Fn() -> bool) -> Result<bool, StateError> {
        let (revision, compacted) = (now.revision, now.compacted_revision);
        let old = std::mem::replace(&mut self.usage.at, now);
        let (added_until, subtracted_until) = match continues {
            true => (old.revision, old.compacted_revision),
            false => (compacted, compacted),
        };
        if !continues {
            (self.usage.used, self.usage.history, self.dead_bytes) = (OrdMap::new(), OrdMap::new(), None);
            if self.usage.at.quotas.is_empty() {
                return Ok(true);
            }
            self.add_compacted(reader, proceed)?;
        }
        let store = &*reader.shared.store;
        if added_until < revision {
            let mut dead_bytes = dead_bytes_at(reader, added_until)?.unwrap_or(0);
            rows::walk(store, (added_until, revision), &mut |row, _| {
                let bytes = logical_size(row.key, row.value.original_len());
                self.usage.add(row.key, bytes, row.dead_bytes.saturating_sub(dead_bytes));
                dead_bytes = row.dead_bytes;
                kv::break_if(!proceed())
            })?;
        }
        if subtracted_until < compacted {
            let mut dead_bytes = match self.dead_bytes {
                Some(known) => known,
                None => dead_bytes_at(reader, subtracted_until)?.unwrap_or(0),
            };
            let mut has_rows = false;
            // The bytes that a row adds to the dead bytes belong to its key.
            rows::walk(store, (subtracted_until, compacted), &mut |row: &Row<'_>, _| {
                self.usage.subtract(row.key, row.dead_bytes.saturating_sub(dead_bytes));
                (dead_bytes, has_rows) = (row.dead_bytes, true);
                kv::break_if(!proceed())
            })?;
            self.dead_bytes = has_rows.then_some(dead_bytes);
        }
        Ok(proceed())
    }

    /// Counts the keys that existed at the compacted revision.
    fn add_compacted(&mut self, reader: &StateReader, proceed: &dyn Fn() -> bool) -> Result<(), StateError> {
        let mut outermost: Vec<_> = self.usage.at.quotas.all().map(|quota| quota.prefix).collect();
        outermost.dedup_by(|later, earlier| later.starts_with(earlier));
        let mut result = Ok(());
        for prefix in outermost {
            let span = IndexSpan::new(&KeySpan::prefix(&prefix), None, false);
            kv::walk(
                reader.index(self.usage.at.compacted_revision),
                span,
                false,
                &mut |escaped, version| {
                    match unescape(escaped) {
                        Some(key) => self.usage.add(&key, version.logical_size(&key), 0),
                        None => result = Err(kv::corrupt_index()),
                    }
                    kv::break_if(!proceed())
                },
            )?;
        }
        result
    }
}

/// Returns [`Row::dead_bytes`] at a pinned revision, if a row follows. Uses the next row, because the last one may be deleted.
pub(super) fn dead_bytes_at(reader: &StateReader, revision: u64) -> Result<Option<u64>, StateError> {
    let (store, mut next) = (&*reader.shared.store, None);
    rows::walk(store, (revision, u64::MAX), &mut |row, _| {
        let own = if row.is_tombstone { logical_size(row.key, 0) } else { 0 };
        next = Some((row.key.to_vec(), row.dead_bytes.saturating_sub(own)));
        ControlFlow::Break(())
    })?;
    let Some((key, dead_bytes)) = next else { return Ok(None) };
    let replaced = kv::newest(store, &key, revision, &mut Vec::new())?.filter(|version| !version.is_tombstone);
    let replaced_bytes = replaced.map_or(0, |version| version.logical_size(&key));
    Ok(Some(dead_bytes.saturating_sub(replaced_bytes)))
}

impl StateReader {
    /// Returns the quotas, ordered by prefix.
    pub fn quotas(&self) -> Vec<SetQuota> {
        self.shared.with(|published| published.quotas.clone()).all().collect()
    }

    /// Returns whether a quota exists.
    pub fn has_quotas(&self) -> bool {
        self.shared.with(|published| !published.quotas.is_empty())
    }

    /// Returns the growth of a command, or `None` if it cannot exceed a quota.
    pub fn growth(&self, body: &Body) -> Option<Growth> {
        let at = self
            .shared
            .with(|published| (!published.quotas.is_empty()).then(|| Position::of(published)))?;
        let mut added = AddedByCounter::new();
        if let Body::Put(put) = body {
            add_put(&at.quotas, put, &mut added);
        } else if let Body::Txn(txn) = body {
            add_txn(&at.quotas, txn, &mut added);
        }
        added.retain(|_, added| at.logical_bytes + added.bytes > added.max_bytes);
        (!added.is_empty()).then_some(Growth { at, added })
    }
}
