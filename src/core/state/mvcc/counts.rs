//! Counts the live keys of a range without scanning it. Contained [blocks](super::blocks) are summed, and only the two edges are scanned.
//!
//! *Invariants*
//! - The sums are local, derived data and are not part of snapshots or hashes. They reflect the newest stored revision and are updated
//!   before it is published. A reader at an older revision subtracts the later changes.
//! - A checkpoint is stored under [`KEY`], so that startup only replays later rows. If it is missing or older than the retained history (an
//!   older release ran in between), startup scans the index once.

use std::ops::ControlFlow;

use bytes::Bytes;
use parking_lot::RwLock;
use prost::Message;

use super::blocks::{Block, BlockPosition, Blocks, Inner, KeyCountDelta, MAX_KEYS, SPLIT_KEYS, ScanSkip};
use super::gaps::Gaps;
use super::key::{IndexSpan, unescape};
use super::kv::{self, AsOf, SkipsEmptyBlocks};
use super::rows;
use crate::kv_store::{KvStore, Table, WriteBatch};
use crate::state::error::StateError;
use crate::state::log::command::KeySpan;
use crate::state::log::level::decode_whole;
use crate::state::tables::meta::MetaRecord;

/// Key of the checkpoint in [`Table::Meta`].
const KEY: &[u8] = b"counts";
/// Logical bytes written between checkpoints. This bounds the replay at startup.
const COPY_AFTER_BYTES: u64 = 8 << 20;
/// Minimum ratio of written bytes to checkpoint size.
const COPY_SHARE: u64 = 32;
/// The ratio that applies if compaction is about to invalidate the checkpoint.
const URGENT_COPY_SHARE: u64 = 4;

/// Minimum row budget for adjusting a count to an older revision.
const FEW: u64 = 1000;

/// Creation or deletion of a key.
#[derive(Debug)]
pub(in crate::state) struct Life {
    pub(in crate::state) key: Bytes,
    pub(in crate::state) begins: bool,
}

/// Live key counts. Only the apply thread modifies them.
pub(in crate::state) struct Counts(RwLock<Sums>);

struct Sums {
    blocks: Blocks,
    /// The newest revision included.
    revision: u64,
    copied: Checkpoint,
    /// Revision up to which garbage had been collected at the last merge.
    joined: u64,
}

/// Metadata of the stored checkpoint.
#[derive(Clone, Copy, Default)]
struct Checkpoint {
    revision: u64,
    /// [`MetaRecord::written_bytes`] at the time of the checkpoint.
    written_bytes: u64,
    len: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct CountsRecord {
    #[prost(uint64, tag = "1")]
    revision: u64,
    #[prost(uint64, tag = "2")]
    written_bytes: u64,
    #[prost(message, repeated, tag = "3")]
    blocks: Vec<Block>,
}

impl Counts {
    /// Loads the counts from the checkpoint, or rebuilds them.
    pub(in crate::state) fn load(store: &dyn KvStore, meta: &MetaRecord) -> Result<Counts, StateError> {
        let record = store.get(Table::Meta, KEY)?;
        let copy = record.and_then(|record| Some((record.len() as u64, decode_whole::<CountsRecord>(&record)?)));
        // The checkpoint is usable only if all later changes are retained.
        let usable = copy.filter(|(_, copy)| (meta.oldest_changes()..=meta.revision + 1).contains(&(copy.revision + 1)));
        if let Some((len, copy)) = usable
            && copy.blocks.first().is_some_and(|first| first.start.is_empty())
        {
            let copied = Checkpoint {
                revision: copy.revision,
                written_bytes: copy.written_bytes,
                len,
            };
            let blocks = Blocks::new(copy.blocks);
            let counts = Counts::of(blocks, copied.revision, copied);
            counts.advance(store, meta.revision, &lives_between(store, (copied.revision, meta.revision))?)?;
            return Ok(counts);
        }
        let blocks = Blocks::new(cut(store, &KeySpan::prefix(b""), meta.revision)?);
        let keys = blocks.keys();
        let counts = Counts::of(blocks, meta.revision, Checkpoint::default());
        if keys > 0 && store.keeps_records() {
            tracing::info!(keys, "rebuilt the key counts with a full scan and saved them for later starts");
            counts.copy(store, meta)?;
        }
        Ok(counts)
    }

    fn of(blocks: Blocks, revision: u64, copied: Checkpoint) -> Counts {
        Counts(RwLock::new(Sums {
            blocks,
            revision,
            copied,
            joined: 0,
        }))
    }

    /// Replaces the counts after a snapshot was installed.
    pub(in crate::state) fn replace(&self, new: Counts) {
        *self.0.write() = new.0.into_inner();
    }

    // ---- queries

    /// Counts the live keys of a range at revision `at`. A scan stops once the count exceeds `max`.
    pub(in crate::state) fn count_within(
        &self,
        store: &dyn KvStore,
        gaps: &Gaps,
        span: &KeySpan,
        at: u64,
        max: u64,
    ) -> Result<u64, StateError> {
        let (inner, newest) = {
            let sums = self.0.read();
            (sums.blocks.inside(span), sums.revision)
        };
        let index = AsOf {
            store,
            at,
            counts: Some(self),
        };
        let walk = |span: &KeySpan, max| {
            let mut keys = 0;
            gaps.walk(index, span, false, &mut |_, _| {
                keys += 1;
                kv::break_if(keys > max)
            })?;
            Ok(keys)
        };
        let Some(Inner { span: inner, keys }) = inner else {
            return walk(span, max);
        };
        let since = if at < newest {
            growth(store, &inner, (at, newest), keys.saturating_mul(2) + FEW)?
        } else {
            Some(0)
        };
        let Some(keys) = since.and_then(|since| keys.checked_add_signed(-since)) else {
            return walk(span, max);
        };
        let before = KeySpan {
            start: span.start.clone(),
            end: Some(inner.start),
        };
        let mut count = keys + walk(&before, max)?;
        if let Some(start) = inner.end {
            let behind = KeySpan {
                start,
                end: span.end.clone(),
            };
            count += walk(&behind, max)?;
        }
        Ok(count)
    }

    /// Returns the total number of live keys.
    pub(in crate::state) fn keys(&self) -> u64 {
        self.0.read().blocks.keys()
    }

    // ---- maintenance

    /// Applies the creations and deletions of a stored batch that ends at `revision`.
    pub(in crate::state) fn advance(&self, store: &dyn KvStore, revision: u64, lives: &[Life]) -> Result<(), StateError> {
        let changes = self.changes(lives);
        let mut full: Vec<BlockPosition> = Vec::new();
        let mut sums = self.0.write();
        sums.revision = revision;
        for change in changes {
            if sums.blocks.take(change, revision) > MAX_KEYS {
                full.push(change.place);
            }
        }
        drop(sums);
        if full.is_empty() {
            return Ok(());
        }
        full.sort_unstable();
        full.dedup();
        let cuts = full.into_iter().map(|place| Ok((place, self.cut(store, place)?)));
        let cuts = cuts.collect::<Result<_, StateError>>()?;
        self.0.write().blocks.replace(cuts);
        Ok(())
    }

    /// Sums creations and deletions per block under the read lock. Consecutive keys of a range delete share one lookup.
    fn changes(&self, lives: &[Life]) -> Vec<KeyCountDelta> {
        let mut changes: Vec<KeyCountDelta> = Vec::new();
        let blocks = &self.0.read().blocks;
        for life in lives {
            let (created, deleted) = (u64::from(life.begins), u64::from(!life.begins));
            match changes.last_mut() {
                Some(last) if blocks.holds(last.place, &life.key) => {
                    (last.created, last.deleted) = (last.created + created, last.deleted + deleted)
                }
                _ => changes.push(KeyCountDelta {
                    place: blocks.place_of(&life.key),
                    created,
                    deleted,
                }),
            }
        }
        changes
    }

    fn cut(&self, store: &dyn KvStore, place: BlockPosition) -> Result<Vec<Block>, StateError> {
        let (span, block) = {
            let blocks = &self.0.read().blocks;
            (blocks.span_of(place), blocks.get(place).cloned())
        };
        let Some(Block { emptied, .. }) = block else {
            return Ok(Vec::new());
        };
        // Trust the stored keys even if they are corrupted. The hash comparison between members detects corruption.
        cut(store, &span, emptied)
    }

    /// Merges sparse blocks after garbage collection up to revision `collected`.
    pub(in crate::state) fn join(&self, collected: u64) {
        let joined = {
            let sums = self.0.read();
            if collected <= sums.joined {
                return;
            }
            sums.blocks.joined(collected)
        };
        let mut sums = self.0.write();
        sums.joined = collected;
        if let Some(joined) = joined {
            sums.blocks = joined;
        }
    }

    /// Writes a checkpoint if the last checkpoint is old, or depends on history before revision `removed`, which is about to be deleted.
    pub(in crate::state) fn copy_if_due(&self, store: &dyn KvStore, meta: &MetaRecord, removed: u64) -> Result<(), StateError> {
        let copied = self.0.read().copied;
        let written = meta.written_bytes.saturating_sub(copied.written_bytes);
        let is_old = written >= COPY_AFTER_BYTES.max(copied.len * COPY_SHARE);
        if is_old || (copied.revision < removed && written >= copied.len * URGENT_COPY_SHARE) {
            self.copy(store, meta)?;
        }
        Ok(())
    }

    /// Writes a checkpoint. Must be called between batches, when the store matches `meta`.
    pub(in crate::state) fn copy(&self, store: &dyn KvStore, meta: &MetaRecord) -> Result<(), StateError> {
        if !store.keeps_records() {
            return Ok(());
        }
        let record = CountsRecord {
            revision: meta.revision,
            written_bytes: meta.written_bytes,
            blocks: self.0.read().blocks.iter().cloned().collect(),
        };
        let encoded = record.encode_to_vec();
        let copied = Checkpoint {
            revision: meta.revision,
            written_bytes: meta.written_bytes,
            len: encoded.len() as u64,
        };
        let mut batch = WriteBatch::default();
        batch.put(Table::Meta, KEY, encoded);
        store.write(batch)?;
        self.0.write().copied = copied;
        Ok(())
    }
}

/// Splits a range into blocks of equal size, starting at the start of the range. No key was deleted after revision `emptied`.
fn cut(store: &dyn KvStore, span: &KeySpan, emptied: u64) -> Result<Vec<Block>, StateError> {
    let block = |start: &[u8]| Block {
        start: start.into(),
        keys: 0,
        stored: 0,
        emptied,
    };
    let mut current_block = block(&span.start);
    let mut blocks = Vec::new();
    let mut is_corrupted = false;
    let newest = AsOf {
        store,
        at: u64::MAX,
        counts: None,
    };
    kv::walk(newest, IndexSpan::new(span, None, false), false, &mut |user, version| {
        if current_block.stored == SPLIT_KEYS {
            let Some(start) = unescape(user) else {
                is_corrupted = true;
                return ControlFlow::Break(());
            };
            blocks.push(std::mem::replace(&mut current_block, block(&start)));
        }
        current_block.stored += 1;
        current_block.keys += u64::from(!version.is_tombstone);
        ControlFlow::Continue(())
    })?;
    blocks.push(current_block);
    if is_corrupted { Err(kv::corrupt_index()) } else { Ok(blocks) }
}

/// Returns the net change of the key count in the revisions `(from, to]`, or `None` if the cost exceeds `budget` keys.
fn growth(store: &dyn KvStore, span: &KeySpan, between: (u64, u64), budget: u64) -> Result<Option<i64>, StateError> {
    let mut growth = 0;
    let is_whole = rows::walk_within(store, between, budget, &mut |row| {
        if let Some(begins) = row.begins()
            && span.contains(row.key)
        {
            growth += if begins { 1 } else { -1 };
        }
    })?;
    Ok(is_whole.then_some(growth))
}

/// Returns the creations and deletions in the revisions `(from, to]`.
fn lives_between(store: &dyn KvStore, between: (u64, u64)) -> Result<Vec<Life>, StateError> {
    let mut lives = Vec::new();
    rows::walk(store, between, &mut |row, _| {
        lives.extend(row.begins().map(|begins| Life {
            key: Bytes::copy_from_slice(row.key),
            begins,
        }));
        ControlFlow::Continue(())
    })?;
    Ok(lives)
}

impl SkipsEmptyBlocks for Counts {
    fn skip_empty(&self, key: &[u8], at: u64, is_descending: bool) -> ScanSkip {
        self.0.read().blocks.skip_empty(key, at, is_descending)
    }
}
