//! Finds the entries of a file of settings that a later entry overrides. An import would otherwise publish their values to watches.
//!
//! *Invariants*
//! - The last entry of a key is never skipped.
//! - The memory is bounded: a filter of fixed size selects the keys that can be repeated, and only these are stored.

use std::collections::{HashMap, HashSet};

use crate::cli::io::output::warn;
use crate::cli::keys::kv::shortened;

const MIN_FILTER_BYTES: u64 = 4 << 10;
/// Mistakes about 1 % of the keys for repeated ones after 10 million keys.
const MAX_FILTER_BYTES: u64 = 16 << 20;
/// Needs 13 MB.
const MAX_SUSPECTS: usize = 400_000;
/// Number of overridden entries that are named.
const NAMED: u64 = 10;

type Digest = [u8; 16];

fn digest(key: &[u8]) -> Digest {
    let mut digest = Digest::default();
    blake3::Hasher::new().update(key).finalize_xof().fill(&mut digest);
    digest
}

/// A Bloom filter of the keys that were read.
pub(super) struct SeenKeys {
    bits: Vec<u8>,
}

impl SeenKeys {
    pub(super) fn for_input(input_bytes: u64) -> SeenKeys {
        SeenKeys {
            bits: vec![0; input_bytes.clamp(MIN_FILTER_BYTES, MAX_FILTER_BYTES) as usize],
        }
    }

    /// Adds a key. Returns false for each repeated key, and rarely for a new one.
    pub(super) fn insert(&mut self, key: &[u8]) -> bool {
        let (digest, mut is_new) = (u128::from_le_bytes(digest(key)), false);
        for shift in [0, 32, 64, 96] {
            let bit = (digest >> shift) as u32 as usize % (self.bits.len() * 8);
            let (byte, mask) = (&mut self.bits[bit / 8], 1 << (bit % 8));
            is_new |= *byte & mask == 0;
            *byte |= mask;
        }
        is_new
    }
}

/// The position of an entry in the input. A line of JSON can have several entries.
#[derive(Clone, Copy)]
struct Position {
    number: u64,
    line: u64,
}

/// The last entry of each key that can be repeated.
#[derive(Default)]
pub(super) struct Repeats {
    last: HashMap<Digest, Position>,
    is_incomplete: bool,
}

impl Repeats {
    /// Reads the line and the key of each entry.
    pub(super) fn find(entries: impl Iterator<Item = (u64, Vec<u8>)>, input_bytes: u64) -> Repeats {
        let (mut seen, mut repeats) = (SeenKeys::for_input(input_bytes), Repeats::default());
        for (number, (line, key)) in (1..).zip(entries) {
            if seen.insert(&key) {
                continue;
            }
            let digest = digest(&key);
            if repeats.last.len() < MAX_SUSPECTS || repeats.last.contains_key(&digest) {
                repeats.last.insert(digest, Position { number, line });
            } else {
                repeats.is_incomplete = true;
            }
        }
        if repeats.is_incomplete {
            warn(&format!(
                "warning: the input can repeat more than {MAX_SUSPECTS} keys. Each value of the further keys is written, so watches can \
                 receive overridden values"
            ));
        }
        repeats
    }

    /// Whether the entries that are not overridden have distinct keys.
    pub(super) fn is_complete(&self) -> bool {
        !self.is_incomplete
    }

    /// Returns the line that overrides an entry. The first entry has the number 1.
    pub(super) fn overriding_line(&self, number: u64, key: &[u8]) -> Option<u64> {
        let last = self.last.get(&digest(key))?;
        if last.number > number { Some(last.line) } else { None }
    }
}

/// The warnings about the entries that one pass has skipped.
#[derive(Default)]
pub(super) struct Overridden {
    named: Vec<String>,
    count: u64,
}

impl Overridden {
    pub(super) fn add(&mut self, key: &[u8], line: u64, overriding_line: u64) {
        self.count += 1;
        if self.count <= NAMED {
            self.named.push(format!(
                "the key {} is repeated: line {overriding_line} overrides line {line}, and only the last value is imported",
                shortened(key)
            ));
        }
    }

    pub(super) fn warnings(&self) -> impl Iterator<Item = String> {
        let further = (self.count > NAMED).then(|| format!("{} further values are overridden", self.count - NAMED));
        self.named.iter().cloned().chain(further)
    }
}

/// Names the repeated keys of a stream, whose earlier values may already be written. It remembers the first [`MAX_SUSPECTS`] keys.
#[derive(Default)]
pub(super) struct StreamedKeys {
    seen: HashSet<Digest>,
    named: u64,
}

impl StreamedKeys {
    pub(super) fn add(&mut self, key: &[u8], line: u64) {
        let digest = digest(key);
        if !self.seen.contains(&digest) {
            self.seen.extend((self.seen.len() < MAX_SUSPECTS).then_some(digest));
        } else if self.named < NAMED {
            self.named += 1;
            warn(&format!(
                "warning: the key {} is repeated in line {line}, and watches receive each of its values. To prevent that, import a file",
                shortened(key)
            ));
        }
    }
}
