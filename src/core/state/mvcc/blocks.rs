//! Partitions the key space into blocks with live key counts. Counts sum entire blocks, and scans skip blocks without live keys.
//!
//! *Invariants*
//! - Blocks are contiguous. The first starts at the empty key, and each extends to the start of the next.
//! - Blocks form groups that cache their sum. Ten million keys need about 200 groups.
//! - Deleted keys remain in the store until compaction. They count towards the split threshold, which bounds the scan at the edges of a
//!   range.

use std::cmp::Reverse;

use crate::state::log::command::KeySpan;

/// Split threshold of a block, including deleted keys.
pub(in crate::state) const MAX_KEYS: u64 = 256;
/// Keys per block after a split.
pub(in crate::state) const SPLIT_KEYS: u64 = 128;
/// Split threshold of a group, in blocks.
const MAX_GROUP: usize = 512;
/// Blocks per group after a split.
const NEW_GROUP: usize = 256;

/// A contiguous key range with its counts. The store contains it in this encoding.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(in crate::state) struct Block {
    /// Inclusive lower bound.
    #[prost(bytes = "vec", tag = "1")]
    pub(in crate::state) start: Vec<u8>,
    /// Number of live keys.
    #[prost(uint64, tag = "2")]
    pub(in crate::state) keys: u64,
    /// Upper bound on the number of stored keys, including deleted keys.
    #[prost(uint64, tag = "3")]
    pub(in crate::state) stored: u64,
    /// Upper bound on the revision of the last deletion.
    #[prost(uint64, tag = "4")]
    pub(in crate::state) emptied: u64,
}

impl Block {
    /// Whether the block is known to have had no live keys at `revision`.
    fn is_empty_at(&self, revision: u64) -> bool {
        self.keys == 0 && self.emptied <= revision
    }

    /// Upper bound on the stored keys after garbage collection up to revision `collected`.
    fn stored_after(&self, collected: u64) -> u64 {
        if self.emptied <= collected { self.keys } else { self.stored }
    }
}

#[derive(Debug)]
struct Group {
    keys: u64,
    blocks: Vec<Block>,
}

/// Group index and block index. The end position is (number of groups, 0).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::state) struct BlockPosition(usize, usize);

/// Numbers of keys created and deleted in a block.
#[derive(Debug, Clone, Copy)]
pub(in crate::state) struct KeyCountDelta {
    pub(in crate::state) place: BlockPosition,
    pub(in crate::state) created: u64,
    pub(in crate::state) deleted: u64,
}

/// The blocks that are fully contained in a range.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::state) struct Inner {
    /// Key range that the blocks cover.
    pub(in crate::state) span: KeySpan,
    /// Number of live keys.
    pub(in crate::state) keys: u64,
}

/// Position at which a scan continues.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::state) enum ScanSkip {
    /// Continue at the current key.
    Here,
    /// Skip empty blocks up to this block boundary.
    From(Vec<u8>),
    /// Stop, because all remaining blocks are empty.
    Over,
}

/// All blocks, in key order.
#[derive(Debug)]
pub(in crate::state) struct Blocks {
    groups: Vec<Group>,
}

impl Blocks {
    /// `blocks` must be sorted, and the first block must start at the empty key.
    pub(in crate::state) fn new(blocks: Vec<Block>) -> Blocks {
        Blocks { groups: grouped(blocks) }
    }

    pub(in crate::state) fn iter(&self) -> impl Iterator<Item = &Block> {
        self.groups.iter().flat_map(|group| &group.blocks)
    }

    /// Returns the number of live keys.
    pub(in crate::state) fn keys(&self) -> u64 {
        self.groups.iter().map(|group| group.keys).sum()
    }

    /// Returns the position of the block that contains `key`.
    pub(in crate::state) fn place_of(&self, key: &[u8]) -> BlockPosition {
        let starts_before = |group: &Group| group.blocks.first().is_some_and(|block| &block.start[..] <= key);
        let group = self.groups.partition_point(starts_before).saturating_sub(1);
        let blocks = self.groups.get(group).map_or(&[][..], |group| &group.blocks);
        BlockPosition(group, blocks.partition_point(|block| &block.start[..] <= key).saturating_sub(1))
    }

    /// Whether a key belongs to a block.
    pub(in crate::state) fn holds(&self, place: BlockPosition, key: &[u8]) -> bool {
        let starts_before = |place| self.get(place).is_some_and(|block| &block.start[..] <= key);
        starts_before(place) && !starts_before(self.next(place))
    }

    pub(in crate::state) fn get(&self, place: BlockPosition) -> Option<&Block> {
        self.groups.get(place.0)?.blocks.get(place.1)
    }

    fn next(&self, BlockPosition(group, at): BlockPosition) -> BlockPosition {
        let is_last = self.groups.get(group).is_none_or(|group| at + 1 >= group.blocks.len());
        if is_last {
            BlockPosition(group + 1, 0)
        } else {
            BlockPosition(group, at + 1)
        }
    }

    fn previous(&self, BlockPosition(group, at): BlockPosition) -> Option<BlockPosition> {
        match at.checked_sub(1) {
            Some(at) => Some(BlockPosition(group, at)),
            None => {
                let group = group.checked_sub(1)?;
                Some(BlockPosition(group, self.groups.get(group)?.blocks.len().checked_sub(1)?))
            }
        }
    }

    /// Returns the key range of a block.
    pub(in crate::state) fn span_of(&self, place: BlockPosition) -> KeySpan {
        self.span(place, self.next(place))
    }

    /// Returns the key range of the blocks `from..to`.
    fn span(&self, from: BlockPosition, to: BlockPosition) -> KeySpan {
        let start = |place| self.get(place).map(|block| block.start.clone().into());
        KeySpan {
            start: start(from).unwrap_or_default(),
            end: start(to),
        }
    }

    /// Returns the blocks that are fully contained in `span`, if any.
    pub(in crate::state) fn inside(&self, span: &KeySpan) -> Option<Inner> {
        let mut from = self.place_of(&span.start);
        if self.get(from).is_some_and(|block| block.start[..] < span.start[..]) {
            from = self.next(from);
        }
        let to = match &span.end {
            Some(end) => self.place_of(end),
            None => BlockPosition(self.groups.len(), 0),
        };
        (from < to).then(|| Inner {
            span: self.span(from, to),
            keys: self.sum(from, to),
        })
    }

    /// Sums the live keys of the blocks `from..to`.
    fn sum(&self, from: BlockPosition, to: BlockPosition) -> u64 {
        let within = |group: usize, from: usize, to: usize| {
            let blocks = self.groups.get(group).and_then(|group| group.blocks.get(from..to));
            blocks.into_iter().flatten().map(|block| block.keys).sum::<u64>()
        };
        if from.0 == to.0 {
            return within(from.0, from.1, to.1);
        }
        let rest_of_first = self.groups.get(from.0).map_or(0, |group| group.keys) - within(from.0, 0, from.1);
        let between = self.groups.get(from.0 + 1..to.0).into_iter().flatten();
        rest_of_first + between.map(|group| group.keys).sum::<u64>() + within(to.0, 0, to.1)
    }

    /// Returns where a scan at `key` must continue to find the next key that was live at `revision`.
    pub(in crate::state) fn skip_empty(&self, key: &[u8], revision: u64, is_descending: bool) -> ScanSkip {
        let here = self.place_of(key);
        let is_dead = |place| self.get(place).is_some_and(|block| block.is_empty_at(revision));
        if !is_dead(here) {
            return ScanSkip::Here;
        }
        let mut place = here;
        while is_dead(place) {
            place = match is_descending {
                false => self.next(place),
                true => match self.previous(place) {
                    Some(previous) => previous,
                    None => return ScanSkip::Over,
                },
            };
        }
        let border = if is_descending { self.next(place) } else { place };
        self.get(border).map_or(ScanSkip::Over, |block| ScanSkip::From(block.start.clone()))
    }

    /// Applies creations and deletions. Returns the new upper bound on the block's stored keys.
    pub(in crate::state) fn take(&mut self, change: KeyCountDelta, revision: u64) -> u64 {
        let BlockPosition(group, at) = change.place;
        let Some(group) = self.groups.get_mut(group) else { return 0 };
        let Some(block) = group.blocks.get_mut(at) else { return 0 };
        let taken = |keys: u64| (keys + change.created).saturating_sub(change.deleted);
        (group.keys, block.keys) = (taken(group.keys), taken(block.keys));
        block.stored += change.created;
        if change.deleted > 0 {
            block.emptied = revision;
        }
        block.stored
    }

    /// Replaces blocks with the results of their splits. The first part must have the start of the original block.
    pub(in crate::state) fn replace(&mut self, mut cuts: Vec<(BlockPosition, Vec<Block>)>) {
        // Work backwards, so that the remaining positions stay valid.
        cuts.sort_unstable_by_key(|(place, _)| Reverse(*place));
        for (BlockPosition(group, at), chunks) in cuts {
            if let Some(group) = self.groups.get_mut(group) {
                group.blocks.splice(at..=at, chunks);
                group.keys = group.blocks.iter().map(|block| block.keys).sum();
            }
        }
        let mut groups = Vec::with_capacity(self.groups.len() + 1);
        for group in std::mem::take(&mut self.groups) {
            if group.blocks.len() > MAX_GROUP {
                groups.extend(grouped(group.blocks));
            } else {
                groups.push(group);
            }
        }
        self.groups = groups;
    }

    /// Merges small blocks after garbage collection up to `collected`. Returns `None` unless this at least halves their number.
    pub(in crate::state) fn joined(&self, collected: u64) -> Option<Blocks> {
        let (mut blocks, mut joined, mut stored) = (0, 0, u64::MAX);
        for block in self.iter() {
            let more = block.stored_after(collected);
            let fits = stored.saturating_add(more) <= SPLIT_KEYS;
            (blocks, joined) = (blocks + 1, joined + usize::from(!fits));
            stored = if fits { stored + more } else { more };
        }
        if joined > blocks / 2 {
            return None;
        }
        let mut all: Vec<Block> = Vec::with_capacity(joined);
        for block in self.iter() {
            let stored = block.stored_after(collected);
            match all.last_mut() {
                Some(last) if last.stored + stored <= SPLIT_KEYS => {
                    last.keys += block.keys;
                    last.stored += stored;
                    last.emptied = last.emptied.max(block.emptied);
                }
                _ => all.push(Block { stored, ..block.clone() }),
            }
        }
        Some(Blocks::new(all))
    }
}

fn grouped(blocks: Vec<Block>) -> Vec<Group> {
    let mut groups = Vec::with_capacity(blocks.len() / NEW_GROUP + 1);
    let mut blocks = blocks.into_iter().peekable();
    while blocks.peek().is_some() {
        let blocks: Vec<Block> = blocks.by_ref().take(NEW_GROUP).collect();
        groups.push(Group {
            keys: blocks.iter().map(|block| block.keys).sum(),
            blocks,
        });
    }
    groups
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn key(n: u16) -> Vec<u8> {
        n.to_be_bytes().to_vec()
    }

    /// Creates a block. A `start` of 0 means the empty key.
    fn block(start: u16, keys: u64) -> Block {
        Block {
            start: if start == 0 { Vec::new() } else { key(start) },
            keys,
            stored: 10,
            emptied: 7,
        }
    }

    /// Blocks that start at every tenth number.
    fn every_tenth(keys: impl Fn(u16) -> u64) -> Blocks {
        Blocks::new((0..1000).map(|n| block(n * 10, keys(n))).collect())
    }

    #[test]
    fn sparse_blocks_are_merged() {
        let blocks = every_tenth(|_| 1);
        let counted = |collected| blocks.joined(collected).map(|joined| (joined.keys(), joined.iter().count()));
        assert_eq!(counted(6), Some((1000, 1000 / 12 + 1)), "deleted keys are still stored");
        assert_eq!(counted(7), Some((1000, 8)));
        assert!(blocks.joined(7).unwrap().joined(7).is_none());
    }

    #[test]
    fn scans_skip_empty_blocks() {
        let blocks = every_tenth(|n| u64::from(n == 5 || n == 900));
        let border = |n| ScanSkip::From(key(n));
        for (at, up, down) in [
            (20, border(50), ScanSkip::Over),
            (55, ScanSkip::Here, ScanSkip::Here),
            (100, border(9000), border(60)),
            (9999, ScanSkip::Over, border(9010)),
        ] {
            assert_eq!(
                (blocks.skip_empty(&key(at), 7, false), blocks.skip_empty(&key(at), 7, true)),
                (up, down),
                "{at}"
            );
            assert_eq!(
                blocks.skip_empty(&key(at), 6, false),
                ScanSkip::Here,
                "the block may have had keys before revision 7"
            );
        }
    }

    proptest! {
        #[test]
        #[ignore = "extended: tries many sequences"]
        fn block_sums_match_the_key_counts(
            ends in prop::array::uniform2(0u16..12_000), is_open: bool, births in prop::collection::vec((0u16..10_000, 1u64..9), 0..20),
            cut in prop::collection::vec(0u16..2000, 0..60),
        ) {
            let mut blocks = every_tenth(|_| 10);
            let mut keys = vec![1u64; 10_000];
            for (at, created) in births {
                blocks.take(KeyCountDelta { place: blocks.place_of(&key(at)), created, deleted: 0 }, 1);
                keys[usize::from(at)] += created;
            }
            let places: BTreeSet<BlockPosition> = cut.into_iter().map(|at| blocks.place_of(&key(at))).collect();
            let cuts = places.into_iter().map(|place| {
                let span = blocks.span_of(place);
                // One block per key, which also forces group splits.
                let numbers = (0..10_000).filter(|n| span.contains(&key(*n)));
                (place, numbers.map(|n| block(n, keys[usize::from(n)])).collect())
            });
            let cuts = cuts.collect();
            blocks.replace(cuts);
            let [start, end] = ends;
            let end = if is_open { None } else { Some(end) };
            let span = KeySpan { start: key(start).into(), end: end.map(|end| key(end).into()) };
            match blocks.inside(&span) {
                None => prop_assert!(end.is_some_and(|end| end < start.saturating_add(20)) || start > 9_980),
                Some(inner) => {
                    prop_assert!(inner.span.start >= span.start);
                    prop_assert!(end.is_none() || (inner.span.end.is_some() && inner.span.end <= span.end));
                    let is_inside = |n: &u16| inner.span.contains(&key(*n));
                    let expected: u64 = (0..10_000).filter(is_inside).map(|n| keys[usize::from(n)]).sum();
                    prop_assert_eq!(inner.keys, expected);
                }
            }
        }
    }
}
