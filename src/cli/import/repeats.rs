//! Finds the entries of a file of settings that a later entry overrides. An import would otherwise publish their values to watches.

use std::collections::HashMap;

use crate::cli::keys::kv::shortened;

/// Number of overridden entries that are named.
const NAMED: u64 = 10;

type Digest = [u8; 16];

fn digest(key: &[u8]) -> Digest {
    let mut digest = Digest::default();
    blake3::Hasher::new().update(key).finalize_xof().fill(&mut digest);
    digest
}

/// The position of an entry in the input. A line of JSON can have several entries.
#[derive(Clone, Copy)]
struct Position {
    number: u64,
    line: u64,
}

/// The last entry of each key.
pub(super) struct Repeats {
    last: HashMap<Digest, Position>,
}

impl Repeats {
    /// Reads the line and the key of each entry.
    pub(super) fn find(entries: impl Iterator<Item = (u64, Vec<u8>)>) -> Repeats {
        let positions = (1..)
            .zip(entries)
            .map(|(number, (line, key))| (digest(&key), Position { number, line }));
        Repeats { last: positions.collect() }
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
