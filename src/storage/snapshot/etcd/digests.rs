//! Hashes with which the members of a stopped etcd compare their content.
//!
//! The members have stopped at different entries, and none knows those of its peers. Each therefore hashes its state at revisions that
//! are dense near its end and sparse before. Two members that are `n` revisions apart share one within `n / 4` of the older end.
//!
//! *Invariant*: intact members never differ. The hashes omit what depends on the member: password hashes, TTLs, and compacted versions.

use std::collections::BTreeSet;
use std::path::Path;

use bytes::Buf as _;
use metcd_core::state::HistoryEntry;
use prost::Message as _;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{Xxh3Default, xxh3_128};

use super::content::Content;
use super::import::{RUN_BYTES, scratch_error};
use super::replay::replay;
use super::sort::Sorter;
use super::{Directory, EtcdFileError};

/// The number of samples at each distance. The distances are the powers of 4.
const SAMPLES_PER_DISTANCE: u64 = 17;

/// The content of one member after its entire log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digests {
    /// The term of the last entry.
    pub term: u64,
    /// The last entry.
    pub last: Reached,
    /// The last entry that is known to be committed.
    pub committed: Reached,
    /// The revision of the last compaction, or 0.
    pub compacted_revision: u64,
    /// A hash of the lease IDs, users and roles, which have no history.
    pub rest: u64,
    /// In the order of their revisions.
    pub samples: Vec<Sample>,
}

/// The revision after an entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reached {
    pub index: u64,
    pub revision: u64,
}

/// The state at one revision.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample {
    pub revision: u64,
    /// A hash of the existing keys.
    pub keys: u64,
    /// A hash of the versions since the last compaction.
    pub history: u64,
}

/// The result of [`Digests::compare`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Comparison {
    /// The members agree at the newest revision that both have sampled.
    Equal,
    /// At least one member is corrupted.
    Different,
    /// The members have no revision in common.
    Unknown,
}

impl Digests {
    /// Reads the entire database. Large files need unnamed temporary files in `scratch`.
    ///
    /// # Errors
    /// See [`EtcdFileError`].
    pub fn of(directory: &Directory, scratch: &Path) -> Result<Digests, EtcdFileError> {
        let file = directory.file_through(directory.last.index)?;
        let mut content = file.content()?;
        let changes = replay(&mut content, file.requests.as_deref().unwrap_or_default())?;
        let compacted_revision = content.meta.compacted_revision;
        let failed = scratch_error(scratch);

        let mut revision = compacted_revision.max(1);
        let mut sorter = Sorter::new(scratch, RUN_BYTES);
        let mut history = content.history("hashing the history of etcd")?;
        while let Some(entry) = history.next_entry()? {
            revision = revision.max(entry.kv.mod_revision);
            if !entry.kv.key.is_empty() {
                sorter.push(&encode(&entry)).map_err(&failed)?;
            }
        }
        let mut versions = sorter.finish().map_err(&failed)?;
        let mut sampler = Sampler::new(compacted_revision, revision);
        while let Some(version) = versions.pop().map_err(&failed)? {
            sampler.add(&version);
        }
        let uncommitted = changes.iter().filter(|index| **index > directory.commit).count() as u64;
        Ok(Digests {
            term: directory.last.term,
            last: Reached {
                index: directory.last.index,
                revision,
            },
            committed: Reached {
                index: directory.commit,
                revision: revision.saturating_sub(uncommitted),
            },
            compacted_revision,
            rest: hash_of_rest(&content),
            samples: sampler.finish(),
        })
    }

    /// Compares two members of one cluster. The order does not matter.
    pub fn compare(&self, other: &Digests) -> Comparison {
        // Of two logs that end in one term, one is a prefix of the other. Otherwise their uncommitted entries can differ.
        let is_same_term = self.term == other.term;
        let own = if is_same_term { self.last } else { self.committed };
        let theirs = if is_same_term { other.last } else { other.committed };
        // A member has skipped or repeated an entry.
        if (own.index >= theirs.index && own.revision < theirs.revision) || (theirs.index >= own.index && theirs.revision < own.revision) {
            return Comparison::Different;
        }
        if is_same_term && own.index == theirs.index && self.rest != other.rest {
            return Comparison::Different;
        }
        let common = own.revision.min(theirs.revision);
        for sample in self.samples.iter().rev().filter(|sample| sample.revision <= common) {
            let Some(twin) = other.samples.iter().find(|twin| twin.revision == sample.revision) else {
                continue;
            };
            let has_other_history = self.compacted_revision == other.compacted_revision && sample.history != twin.history;
            if sample.keys != twin.keys || has_other_history {
                return Comparison::Different;
            }
            return Comparison::Equal;
        }
        Comparison::Unknown
    }
}

/// Encodes a version so that those of one key sort together, the oldest first. A deletion has the hash 0.
fn encode(entry: &HistoryEntry) -> Vec<u8> {
    let kv = &entry.kv;
    let mut encoded = xxh3_128(&kv.key).to_be_bytes().to_vec();
    let mut hasher = Xxh3Default::new();
    hasher.update(&encoded);
    for number in [kv.create_revision, kv.mod_revision, kv.version, kv.lease] {
        hasher.update(&number.to_be_bytes());
    }
    hasher.update(&kv.value);
    let hash = if entry.is_deletion { 0 } else { hasher.digest() };
    for number in [kv.mod_revision, entry.position.into(), hash] {
        encoded.extend_from_slice(&number.to_be_bytes());
    }
    encoded
}

/// Sums the hashes of sorted versions.
struct Sampler {
    compacted_revision: u64,
    /// Each has only the change since the previous one.
    samples: Vec<Sample>,
    previous_key: u128,
    previous_hash: u64,
}

impl Sampler {
    fn new(compacted_revision: u64, last: u64) -> Sampler {
        let mut revisions = BTreeSet::from([compacted_revision]);
        for shift in (0..u64::BITS).step_by(2) {
            revisions.extend((0..SAMPLES_PER_DISTANCE).map(|back| (last >> shift).saturating_sub(back) << shift));
        }
        let retained = revisions.range(compacted_revision.max(1)..);
        Sampler {
            compacted_revision,
            samples: retained
                .map(|&revision| Sample {
                    revision,
                    ..Sample::default()
                })
                .collect(),
            previous_key: 0,
            previous_hash: 0,
        }
    }

    fn add(&mut self, mut version: &[u8]) {
        let key = version.get_u128();
        let [revision, _position, hash] = std::array::from_fn(|_| version.get_u64());
        let replaced = if key == self.previous_key { self.previous_hash } else { 0 };
        self.previous_key = key;
        self.previous_hash = hash;
        let first = self.samples.partition_point(|sample| sample.revision < revision);
        let Some(sample) = self.samples.get_mut(first) else { return };
        sample.keys = sample.keys.wrapping_add(hash).wrapping_sub(replaced);
        if revision > self.compacted_revision {
            sample.history = sample.history.wrapping_add(hash);
        }
    }

    fn finish(mut self) -> Vec<Sample> {
        let mut previous = Sample::default();
        for sample in &mut self.samples {
            sample.keys = sample.keys.wrapping_add(previous.keys);
            sample.history = sample.history.wrapping_add(previous.history);
            previous = *sample;
        }
        self.samples
    }
}

fn hash_of_rest(content: &Content) -> u64 {
    let accounts = &content.accounts;
    let mut sum = u64::from(accounts.is_enabled);
    let mut add = |parts: &[&[u8]]| sum = sum.wrapping_add(xxhash_rust::xxh3::xxh3_64(&parts.join(&0)));
    for id in content.leases.keys() {
        add(&[b"lease", &id.to_be_bytes()]);
    }
    for user in &accounts.users {
        add(&[b"user", user.name.as_bytes()]);
        for role in &user.roles {
            add(&[b"user", user.name.as_bytes(), role.as_bytes()]);
        }
    }
    for role in &accounts.roles {
        add(&[b"role", role.name.as_bytes()]);
        for permission in &role.permissions {
            add(&[b"role", role.name.as_bytes(), &permission.encode_to_vec()]);
        }
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;
    use metcd_core::state::outcome::KeyValue;

    /// Each entry writes one of seven keys. The value of the revision `wrong` is corrupted.
    fn member(compacted_revision: u64, revision: u64, wrong: u64) -> Digests {
        let version = |mod_revision: u64| {
            let kv = KeyValue {
                key: vec![(mod_revision % 7) as u8].into(),
                value: vec![u8::from(mod_revision == wrong)].into(),
                mod_revision,
                ..KeyValue::default()
            };
            encode(&HistoryEntry {
                kv,
                position: 0,
                is_deletion: mod_revision.is_multiple_of(10),
            })
        };
        let mut sampler = Sampler::new(compacted_revision, revision);
        let retained = compacted_revision.saturating_sub(6).max(2)..=revision;
        BTreeSet::from_iter(retained.map(version))
            .iter()
            .for_each(|version| sampler.add(version));
        let last = Reached { index: revision, revision };
        Digests {
            last,
            committed: last,
            compacted_revision,
            samples: sampler.finish(),
            ..Digests::default()
        }
    }

    #[test]
    fn members_differ_only_by_a_corruption_in_their_common_history() {
        use Comparison::*;
        let uncommitted = Digests {
            term: 1,
            committed: Reached { index: 998, revision: 998 },
            ..member(0, 999, 999)
        };
        let skipped = Digests {
            last: Reached { index: 999, revision: 998 },
            ..member(0, 998, 0)
        };
        let intact = member(0, 999, 0);
        for (name, other, expected) in [
            ("lagging", member(0, 333, 0), Equal),
            ("compacted", member(990, 1500, 0), Equal),
            ("uncommitted", uncommitted, Equal),
            ("compacted after the end", member(1200, 1500, 0), Unknown),
            ("current value", member(990, 1005, 999), Different),
            ("old value", member(0, 5000, 11), Different),
            ("skipped entry", skipped, Different),
            ("users", Digests { rest: 1, ..intact.clone() }, Different),
        ] {
            assert_eq!([intact.compare(&other), other.compare(&intact)], [expected; 2], "{name}");
        }
    }
}
