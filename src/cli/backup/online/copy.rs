//! A temporary copy of keys, which is read in key order. Large copies use files without a name in `$TMPDIR`.
//!
//! The versions are appended to one file. Only their keys and locations are sorted, so large values do not add to the memory of the merge.

use std::io::{self, BufReader, BufWriter, Read as _, Seek as _, SeekFrom, Write as _};

use bytes::Bytes;
use metcd_core::state::outcome::KeyValue;
use metcd_storage::snapshot::etcd::Sorter;
use prost::Message as _;
use tempfile::SpooledTempFile;

use crate::cli::CliError;

/// Memory for the versions, and for their keys, before a file is used.
const MEMORY_BYTES: usize = 4 << 20;
/// The end of a sorted record: the inverted offset of the version, which sorts the newest version first, and its length.
const LOCATION_BYTES: usize = 16;

/// Collects the versions of keys.
pub(in crate::cli::backup) struct CopyWriter {
    locations: Sorter,
    versions: BufWriter<SpooledTempFile>,
    bytes: u64,
}

impl CopyWriter {
    pub(in crate::cli::backup) fn new() -> CopyWriter {
        CopyWriter {
            locations: Sorter::new(&std::env::temp_dir(), MEMORY_BYTES),
            versions: BufWriter::new(SpooledTempFile::new(MEMORY_BYTES)),
            bytes: 0,
        }
    }

    /// Adds a version, which replaces the earlier versions of its key. The `version` 0 is a deletion.
    pub(in crate::cli::backup) fn push(&mut self, kv: &KeyValue) -> Result<(), CliError> {
        let encoded = kv.encode_to_vec();
        let mut record = terminated(&kv.key);
        record.extend((!self.bytes).to_be_bytes());
        record.extend((encoded.len() as u64).to_be_bytes());
        self.locations.push(&record).map_err(unusable)?;
        self.versions.write_all(&encoded).map_err(unusable)?;
        self.bytes += encoded.len() as u64;
        Ok(())
    }

    pub(in crate::cli::backup) fn finish(self) -> Result<KeyCopy, CliError> {
        self.select_newest().map_err(unusable)
    }

    fn select_newest(self) -> io::Result<KeyCopy> {
        let mut sorted = self.locations.finish()?;
        let mut locations = BufWriter::new(SpooledTempFile::new(MEMORY_BYTES));
        let mut count = 0;
        while let Some(record) = sorted.pop()? {
            let (key, location) = record.split_last_chunk::<LOCATION_BYTES>().ok_or(io::ErrorKind::InvalidData)?;
            locations.write_all(location)?;
            count += 1;
            while sorted.peek().is_some_and(|older| older.starts_with(key)) {
                sorted.pop()?;
            }
        }
        locations.rewind()?;
        Ok(KeyCopy {
            locations: BufReader::new(locations.into_inner()?),
            versions: self.versions.into_inner()?,
            count,
            unread: count,
        })
    }
}

/// The existing keys of a copy.
pub(in crate::cli::backup) struct KeyCopy {
    /// The newest version of each key, in key order.
    locations: BufReader<SpooledTempFile>,
    versions: SpooledTempFile,
    /// Number of keys, including deleted keys.
    pub(super) count: u64,
    pub(super) unread: u64,
}

impl KeyCopy {
    pub(super) fn rewind(&mut self) -> Result<(), CliError> {
        self.unread = self.count;
        self.locations.rewind().map_err(unusable)
    }

    pub(super) fn next_key(&mut self) -> Result<Option<KeyValue>, CliError> {
        while self.unread > 0 {
            self.unread -= 1;
            let newest = self.read_next().map_err(unusable)?;
            if newest.version != 0 {
                return Ok(Some(newest));
            }
        }
        Ok(None)
    }

    fn read_next(&mut self) -> io::Result<KeyValue> {
        let mut location = [0; LOCATION_BYTES];
        self.locations.read_exact(&mut location)?;
        let location = u128::from_be_bytes(location);
        let mut encoded = vec![0; location as u64 as usize];
        self.versions.seek(SeekFrom::Start(!((location >> 64) as u64)))?;
        self.versions.read_exact(&mut encoded)?;
        Ok(KeyValue::decode(Bytes::from(encoded))?)
    }
}

/// Encodes a key in the same order, so that no result is a prefix of another.
fn terminated(key: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(key.len() + 2 + LOCATION_BYTES);
    for &byte in key {
        encoded.push(byte);
        if byte == 0 {
            encoded.push(1);
        }
    }
    encoded.extend([0, 0]);
    encoded
}

fn unusable(error: io::Error) -> CliError {
    CliError::Failed(format!(
        "cannot use a temporary file in {}: {error}: set TMPDIR to a directory with space for the keys and values of the prefix",
        std::env::temp_dir().display()
    ))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn a_copy_returns_the_newest_version_of_each_existing_key_in_order() {
        let mut random = StdRng::seed_from_u64(1);
        let (mut writer, mut expected) = (CopyWriter::new(), BTreeMap::new());
        // The long common prefix makes both parts of the copy use a file.
        for mod_revision in 0..3000 {
            let mut key = vec![b'k'; 3000];
            for _ in 0..random.random_range(0..5) {
                key.push([0, 1, 0xff][random.random_range(0..3)]);
            }
            let kv = KeyValue {
                key: key.into(),
                mod_revision,
                version: random.random_range(0..3),
                ..KeyValue::default()
            };
            writer.push(&kv).unwrap();
            expected.insert(kv.key.clone(), kv);
        }
        let mut copy = writer.finish().unwrap();
        assert!(copy.versions.is_rolled());
        let found = std::iter::from_fn(|| copy.next_key().unwrap());
        assert!(found.eq(expected.into_values().filter(|kv| kv.version != 0)));
        assert_eq!(copy.unread, 0);
    }
}
