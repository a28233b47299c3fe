//! The location of each row, in about two bytes of memory.
//!
//! A *leaf* describes consecutive rows, each by its difference from the previous one. The engine stores the same bytes under the start of
//! the leaf's key range. All numbers are varints.
//!
//! ```text
//! head                   zigzag difference of the length << 3 | HAS_GAP | kind of the key
//! revisions, position    only with OTHER_KEY
//! gap << 1               only with HAS_GAP: the row follows in the same segment
//! segment << 1 | 1, at   only with HAS_GAP: the row is elsewhere
//! ```

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use metcd_core::kv_store::Order;
use prost::encoding::{decode_varint, encode_varint};

/// A lookup decodes half of a leaf, and a change encodes all of it.
const MAX_ROWS: usize = if cfg!(test) { 16 } else { 128 };
/// A smaller leaf joins the next one.
const MIN_ROWS: usize = MAX_ROWS / 4;
/// The memory of a leaf in addition to its bytes.
const LEAF_OVERHEAD_BYTES: usize = 72;

const NEXT_POSITION: u64 = 0;
const NEXT_REVISION: u64 = 1;
const OTHER_KEY: u64 = 2;
const HAS_GAP: u64 = 4;

/// The key of a row as a number: the revision, and 32 bits for the position.
pub(super) type Key = u128;

/// The bytes of a row in its segment, including the checksum.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Row {
    pub(super) key: Key,
    pub(super) segment: u64,
    pub(super) start: u64,
    pub(super) bytes: u64,
}

impl Row {
    pub(super) fn end(&self) -> u64 {
        self.start.saturating_add(self.bytes)
    }
}

/// The new row of a key, or its deletion.
pub(super) type Change = (Key, Option<Row>);

/// The effect of changes.
#[derive(Default)]
pub(super) struct Update {
    /// The new leaves by their start, or their deletions. A later item wins.
    pub(super) leaves: Vec<(Key, Option<Arc<[u8]>>)>,
    /// The rows that were deleted or replaced.
    pub(super) freed: Vec<Row>,
}

#[derive(Default)]
pub(super) struct Leaves {
    by_start: BTreeMap<Key, Arc<[u8]>>,
    heap_bytes: usize,
}

impl Leaves {
    pub(super) fn heap_bytes(&self) -> usize {
        self.heap_bytes
    }

    pub(super) fn set(&mut self, start: Key, leaf: Option<Arc<[u8]>>) {
        let heap_bytes = |leaf: &Arc<[u8]>| LEAF_OVERHEAD_BYTES + leaf.len();
        self.heap_bytes += leaf.as_ref().map_or(0, heap_bytes);
        let former = match leaf {
            Some(leaf) => self.by_start.insert(start, leaf),
            None => self.by_start.remove(&start),
        };
        self.heap_bytes -= former.as_ref().map_or(0, heap_bytes);
    }

    /// Returns the leaf that can contain a key.
    fn leaf_of(&self, key: Key) -> (Key, &[u8]) {
        let found = self.by_start.range(..=key).next_back();
        found.map_or((0, &[]), |(start, leaf)| (*start, leaf))
    }

    /// Returns the rows of those keys that exist. Ascending keys share the decoding of a leaf.
    pub(super) fn find(&self, keys: impl Iterator<Item = Key>) -> impl Iterator<Item = Row> {
        let (mut current_start, mut previous, mut rows) = (0, Key::MAX, decode(&[]).peekable());
        keys.filter_map(move |key| {
            let (start, leaf) = self.leaf_of(key);
            if start != current_start || key < previous {
                rows = decode(leaf).peekable();
            }
            (current_start, previous) = (start, key);
            while rows.next_if(|row| row.key < key).is_some() {}
            rows.peek().filter(|row| row.key == key).copied()
        })
    }

    /// Returns at least `count` rows from one end of a range, if it has that many, and removes their part from the range.
    pub(super) fn take(&self, rest: &mut Range<Key>, order: Order, count: usize) -> Vec<Row> {
        let mut rows = Vec::new();
        if rest.is_empty() {
            return rows;
        }
        let mut leaves = self.by_start.range(self.leaf_of(rest.start).0..rest.end);
        while rows.len() < count
            && let Some((_, leaf)) = if order == Order::Asc { leaves.next() } else { leaves.next_back() }
        {
            let first = rows.len();
            rows.extend(
                decode(leaf)
                    .skip_while(|row| row.key < rest.start)
                    .take_while(|row| row.key < rest.end),
            );
            if order == Order::Desc {
                rows[first..].reverse();
            }
        }
        match (rows.last(), order) {
            (Some(last), Order::Asc) if rows.len() >= count => rest.start = last.key + 1,
            (Some(last), Order::Desc) if rows.len() >= count => rest.end = last.key,
            _ => rest.start = rest.end,
        }
        rows
    }

    /// Computes the effect of changes with ascending keys.
    pub(super) fn plan(&self, changes: &[Change]) -> Update {
        let mut update = Update::default();
        let mut changes = changes.iter().peekable();
        let mut rows = Vec::new();
        while let Some((first_key, _)) = changes.peek() {
            let (start, mut leaf) = self.leaf_of(*first_key);
            let mut later = self.by_start.range(start + 1..);
            let is_last = loop {
                let next = later.next();
                let mut former = decode(leaf).peekable();
                while let Some((key, row)) = changes.next_if(|(key, _)| next.is_none_or(|(end, _)| key < end)) {
                    rows.extend(std::iter::from_fn(|| former.next_if(|row| row.key < *key)));
                    update.freed.extend(former.next_if(|row| row.key == *key));
                    rows.extend(row);
                }
                rows.extend(former);
                match next {
                    Some((next_start, next_leaf)) if (1..MIN_ROWS).contains(&rows.len()) => {
                        update.leaves.push((*next_start, None));
                        leaf = next_leaf;
                    }
                    _ => break next.is_none(),
                }
            };
            if rows.is_empty() {
                update.leaves.push((start, None));
                continue;
            }
            // New rows fill the last leaf.
            let leaf_count = rows.len().div_ceil(MAX_ROWS);
            let size = if is_last { MAX_ROWS } else { rows.len().div_ceil(leaf_count) };
            for (number, part) in rows.chunks(size).enumerate() {
                update
                    .leaves
                    .push((if number == 0 { start } else { part[0].key }, Some(encode(part))));
            }
            rows.clear();
        }
        update
    }
}

pub(super) fn encode(rows: &[Row]) -> Arc<[u8]> {
    let mut leaf = Vec::with_capacity(4 * rows.len() + 16);
    let mut previous = &Row::default();
    for row in rows {
        let revisions = ((row.key >> 32) - (previous.key >> 32)) as u64;
        let kind = match (revisions, row.key as u32) {
            _ if row.key == previous.key + 1 => NEXT_POSITION,
            (1, 0) => NEXT_REVISION,
            _ => OTHER_KEY,
        };
        let gap = row.start.checked_sub(previous.end()).filter(|_| row.segment == previous.segment);
        let growth = row.bytes.wrapping_sub(previous.bytes).cast_signed();
        let zigzag = (growth << 1 ^ growth >> 63).cast_unsigned();
        let mut put = |number: u64| put_number(number, &mut leaf);
        put(zigzag << 3 | if gap == Some(0) { 0 } else { HAS_GAP } | kind);
        if kind == OTHER_KEY {
            put(revisions);
            put((row.key as u32).into());
        }
        match gap {
            Some(0) => {}
            Some(gap) => put(gap << 1),
            None => {
                put(row.segment << 1 | 1);
                put(row.start);
            }
        }
        previous = row;
    }
    leaf.into()
}

/// Most numbers are short, and a collection encodes a leaf for each row.
#[inline]
fn put_number(number: u64, leaf: &mut Vec<u8>) {
    match number {
        ..0x80 => leaf.push(number as u8),
        0x80..0x4000 => leaf.extend([number as u8 | 0x80, (number >> 7) as u8]),
        _ => encode_varint(number, leaf),
    }
}

#[inline]
fn take_number(leaf: &mut &[u8]) -> Option<u64> {
    let (number, rest) = match **leaf {
        [low @ ..0x80, ref rest @ ..] => (u64::from(low), rest),
        [low, high @ ..0x80, ref rest @ ..] => (u64::from(low & 0x7f) | u64::from(high) << 7, rest),
        [] => return None,
        _ => return decode_varint(leaf).ok(),
    };
    *leaf = rest;
    Some(number)
}

/// Returns the rows up to the first incomplete one. The engine has verified the checksum of the leaf.
pub(super) fn decode(mut leaf: &[u8]) -> impl Iterator<Item = Row> {
    let mut row = Row::default();
    std::iter::from_fn(move || {
        let mut number = || take_number(&mut leaf);
        let head = number()?;
        row.key = match head & (HAS_GAP - 1) {
            NEXT_POSITION => row.key + 1,
            NEXT_REVISION => ((row.key >> 32) + 1) << 32,
            _ => ((row.key >> 32) + Key::from(number()?)) << 32 | Key::from(number()? as u32),
        };
        row.start = row.end();
        if head & HAS_GAP != 0 {
            match number()? {
                gap if gap & 1 == 0 => row.start = row.start.wrapping_add(gap >> 1),
                segment => (row.segment, row.start) = (segment >> 1, number()?),
            }
        }
        let zigzag = head >> 3;
        row.bytes = row.bytes.wrapping_add(zigzag >> 1 ^ (zigzag & 1).wrapping_neg());
        Some(row)
    })
}
