//! Record encoding of the index and revision tables.
//!
//! An index record holds the metadata of a version. A row of the revision table also holds the value. To save space, both omit fields that
//! are zero or can be derived from the record's key.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use prost::encoding::{decode_varint, encode_varint};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use crate::state::error::StateError;
use crate::state::log::compression::Stored;
use crate::state::log::outcome::KeyValue;

const TOMBSTONE: u8 = 1;
const HAS_POSITION: u8 = 2;
/// The create revision and version are stored. Without this flag, they are the row's revision and 1.
const REWRITTEN: u8 = 4;
const HAS_LEASE: u8 = 8;
/// The write time is stored. Rows only, since feature level 2.
const HAS_TIME: u8 = 16;
/// The user name is stored. Rows only, since feature level 2.
const HAS_USER: u8 = 32;
/// The value is compressed. Rows only, since feature level 4.
const COMPRESSED: u8 = 64;
const KNOWN_FLAGS: u8 = TOMBSTONE | HAS_POSITION | REWRITTEN | HAS_LEASE | HAS_TIME | HAS_USER | COMPRESSED;

/// Approximate storage overhead of a version's two records.
const VERSION_OVERHEAD: u64 = 64;

/// Time and author of a change. Informational only.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::state) struct Origin<'a> {
    /// The leader's Unix time in milliseconds when it accepted the change.
    pub(in crate::state) time_ms: Option<u64>,
    /// The name of the user at that time.
    pub(in crate::state) user: Option<&'a str>,
}

/// Metadata of one version of a key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::state) struct Version {
    pub(in crate::state) revision: u64,
    pub(in crate::state) position: u32,
    pub(in crate::state) create_revision: u64,
    pub(in crate::state) version: u64,
    pub(in crate::state) lease: u64,
    pub(in crate::state) value_len: u64,
    /// xxh3-64 of the value, so that the state hash can be updated without reading it again.
    pub(in crate::state) value_digest: u64,
    pub(in crate::state) is_tombstone: bool,
}

impl Version {
    pub(in crate::state) fn tombstone(revision: u64, position: u32) -> Version {
        Version {
            revision,
            position,
            is_tombstone: true,
            ..Version::default()
        }
    }

    /// Returns the successor of the live version `old`, or the first version of a new key.
    pub(in crate::state) fn next(old: Option<&Version>, revision: u64, position: u32, value: &[u8], lease: u64) -> Version {
        Version {
            revision,
            position,
            create_revision: old.map_or(revision, |old| old.create_revision),
            version: old.map_or(1, |old| old.version + 1),
            lease,
            value_len: value.len() as u64,
            value_digest: xxh3_64(value),
            is_tombstone: false,
        }
    }

    fn flags(&self) -> u8 {
        let mut flags = 0;
        if self.is_tombstone {
            flags |= TOMBSTONE;
        } else if self.version != 1 || self.create_revision != self.revision {
            flags |= REWRITTEN;
        }
        if self.position != 0 {
            flags |= HAS_POSITION;
        }
        if self.lease != 0 {
            flags |= HAS_LEASE;
        }
        flags
    }

    /// Replaces the contents of `out` with the index record.
    pub(in crate::state) fn encode_index(&self, out: &mut Vec<u8>) {
        out.clear();
        out.push(self.flags());
        if self.position != 0 {
            encode_varint(u64::from(self.position), out);
        }
        self.encode_history(out);
        if !self.is_tombstone {
            encode_varint(self.value_len, out);
            out.extend_from_slice(&self.value_digest.to_le_bytes());
        }
    }

    /// Replaces the contents of `out` with the row. See [`Row::dead_bytes`] for `dead_bytes`.
    pub(in crate::state) fn encode_row(&self, key: &[u8], value: Stored<'_>, dead_bytes: u64, origin: Origin<'_>, out: &mut Vec<u8>) {
        out.clear();
        let mut flags = self.flags() & !HAS_POSITION;
        if origin.time_ms.is_some() {
            flags |= HAS_TIME;
        }
        if origin.user.is_some() {
            flags |= HAS_USER;
        }
        if value.is_compressed {
            flags |= COMPRESSED;
        }
        out.push(flags);
        self.encode_history(out);
        if let Some(time_ms) = origin.time_ms {
            encode_varint(time_ms, out);
        }
        if let Some(user) = origin.user {
            encode_varint(user.len() as u64, out);
            out.extend_from_slice(user.as_bytes());
        }
        encode_varint(dead_bytes, out);
        encode_varint(key.len() as u64, out);
        out.extend_from_slice(key);
        out.extend_from_slice(value.bytes);
    }

    fn encode_history(&self, out: &mut Vec<u8>) {
        let flags = self.flags();
        if flags & REWRITTEN != 0 {
            encode_varint(self.create_revision, out);
            encode_varint(self.version, out);
        }
        if flags & HAS_LEASE != 0 {
            encode_varint(self.lease, out);
        }
    }

    pub(in crate::state) fn decode_index(revision: u64, record: &[u8]) -> Option<Version> {
        let (flags, mut rest) = record.split_first()?;
        let position = if flags & HAS_POSITION != 0 {
            u32::try_from(decode_varint(&mut rest).ok()?).ok()?
        } else {
            0
        };
        let (create_revision, version, lease) = decode_history(*flags, revision, &mut rest)?;
        if flags & TOMBSTONE != 0 {
            return Some(Version::tombstone(revision, position));
        }
        let value_len = decode_varint(&mut rest).ok()?;
        let value_digest = u64::from_le_bytes(rest.try_into().ok()?);
        Some(Version {
            revision,
            position,
            create_revision,
            version,
            lease,
            value_len,
            value_digest,
            is_tombstone: false,
        })
    }

    /// Builds a key-value with an empty value, without reading the row.
    pub(in crate::state) fn without_value(&self, key: Bytes) -> KeyValue {
        KeyValue {
            key,
            value: Bytes::new(),
            create_revision: self.create_revision,
            mod_revision: self.revision,
            version: self.version,
            lease: self.lease,
        }
    }

    /// Bytes this version counts for in [`StateReader::logical_bytes`](crate::state::read::reader::StateReader::logical_bytes).
    pub(in crate::state) fn logical_size(&self, key: &[u8]) -> u64 {
        key.len() as u64 + self.value_len + VERSION_OVERHEAD
    }

    /// This version's part of the state hash, which is the wrapping sum over all live keys.
    pub(in crate::state) fn digest(&self, key: &[u8], scratch: &mut Vec<u8>) -> u128 {
        scratch.clear();
        for number in [self.create_revision, self.revision, self.version, self.lease, self.value_digest] {
            scratch.extend_from_slice(&number.to_le_bytes());
        }
        scratch.extend_from_slice(key);
        xxh3_128(scratch)
    }
}

/// Returns `None` for unknown flags, because their fields would be misinterpreted.
fn decode_history(flags: u8, revision: u64, rest: &mut &[u8]) -> Option<(u64, u64, u64)> {
    if flags & !KNOWN_FLAGS != 0 {
        return None;
    }
    let (mut create_revision, mut version, mut lease) = (revision, 1, 0);
    if flags & REWRITTEN != 0 {
        create_revision = decode_varint(rest).ok()?;
        version = decode_varint(rest).ok()?;
    }
    if flags & HAS_LEASE != 0 {
        lease = decode_varint(rest).ok()?;
    }
    Some((create_revision, version, lease))
}

/// A decoded row of the revision table; key and value are slices of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::state) struct Row<'a> {
    pub(in crate::state) key: &'a [u8],
    pub(in crate::state) value: Stored<'a>,
    pub(in crate::state) create_revision: u64,
    pub(in crate::state) version: u64,
    pub(in crate::state) lease: u64,
    pub(in crate::state) is_tombstone: bool,
    /// Cumulative logical size of all versions that a compaction at this revision discards. Compaction uses it to compute the freed space
    /// without a scan.
    pub(in crate::state) dead_bytes: u64,
    /// Time and author.
    pub(in crate::state) origin: Origin<'a>,
}

impl<'a> Row<'a> {
    pub(in crate::state) fn decode(revision: u64, record: &'a [u8]) -> Option<Row<'a>> {
        let (flags, mut rest) = record.split_first()?;
        let (create_revision, version, lease) = decode_history(*flags, revision, &mut rest)?;
        let time_ms = match flags & HAS_TIME {
            0 => None,
            _ => Some(decode_varint(&mut rest).ok()?),
        };
        let user = match flags & HAS_USER {
            0 => None,
            _ => {
                let user_len = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
                let (user, behind) = rest.split_at_checked(user_len)?;
                rest = behind;
                Some(std::str::from_utf8(user).ok()?)
            }
        };
        let dead_bytes = decode_varint(&mut rest).ok()?;
        let key_len = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
        let (key, bytes) = rest.split_at_checked(key_len)?;
        let is_compressed = flags & COMPRESSED != 0;
        Some(Row {
            key,
            value: Stored { bytes, is_compressed },
            create_revision,
            version,
            lease,
            is_tombstone: flags & TOMBSTONE != 0,
            dead_bytes,
            origin: Origin { time_ms, user },
        })
    }

    /// Returns `Some(true)` for a creation, `Some(false)` for a deletion and `None` for an update.
    pub(in crate::state) fn begins(&self) -> Option<bool> {
        // Tombstones are written only for live keys.
        match self.is_tombstone {
            true => Some(false),
            false => (self.version == 1).then_some(true),
        }
    }

    /// Returns the metadata of this row, without the digest of its value.
    pub(in crate::state) fn version_at(&self, revision: u64, position: u32) -> Version {
        if self.is_tombstone {
            return Version::tombstone(revision, position);
        }
        Version {
            revision,
            position,
            create_revision: self.create_revision,
            version: self.version,
            lease: self.lease,
            value_len: self.value.original_len() as u64,
            ..Version::default()
        }
    }

    /// Like [`decode`](Self::decode), but returns a corruption error.
    pub(in crate::state) fn checked(revision: u64, record: &'a [u8]) -> Result<Row<'a>, StateError> {
        Row::decode(revision, record).ok_or_else(|| StateError::Corrupt(format!("a row of revision {revision} cannot be decoded")))
    }
}

pub(in crate::state) fn is_compressed(record: &[u8]) -> bool {
    record.first().is_some_and(|flags| flags & COMPRESSED != 0)
}

/// Returns the size of a row with its original value. Limits on the memory of decoded rows count this size.
pub(in crate::state) fn original_size(record: &[u8]) -> usize {
    match is_compressed(record).then(|| Row::decode(0, record)).flatten() {
        Some(row) => record.len() - row.value.bytes.len() + row.value.original_len(),
        None => record.len(),
    }
}

/// The key-value of a row, which shares its memory unless the value is compressed. A tombstone has its key and revision only.
pub(in crate::state) fn key_value(revision: u64, record: &Bytes) -> Result<KeyValue, StateError> {
    let row = Row::checked(revision, record)?;
    let key = record.slice_ref(row.key);
    let value = match row.value.original()? {
        Cow::Borrowed(value) => record.slice_ref(value),
        Cow::Owned(value) => value.into(),
    };
    let live = !row.is_tombstone;
    Ok(KeyValue {
        key,
        value,
        create_revision: if live { row.create_revision } else { 0 },
        mod_revision: revision,
        version: if live { row.version } else { 0 },
        lease: row.lease,
    })
}

/// Wraps a record as `Bytes` without copying.
pub(in crate::state) fn share(record: Arc<[u8]>) -> Bytes {
    Bytes::from_owner(record)
}

/// A key change for watchers: revision and encoded row.
pub(in crate::state) type RowEvent = (u64, Arc<[u8]>);

pub(in crate::state) fn missing_row(version: &Version) -> StateError {
    StateError::Corrupt(format!(
        "the row of revision {} at {} is missing",
        version.revision, version.position
    ))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn version_records_round_trip(
            position: u32, created in 1u64..9, later in 0u64..9, version in 1u64..9, lease in prop_oneof![Just(0u64), any::<u64>()],
            key: Vec<u8>, value: Vec<u8>, dead: u64, time_ms: Option<u64>, user: Option<String>, is_compressed: bool,
        ) {
            let version = Version {
                revision: created + later, position, create_revision: created, version, lease,
                value_len: value.len() as u64, value_digest: xxh3_64(&value), is_tombstone: false,
            };
            let mut record = Vec::new();
            version.encode_index(&mut record);
            prop_assert_eq!(Version::decode_index(version.revision, &record), Some(version));
            let origin = Origin { time_ms, user: user.as_deref() };
            let value = Stored { bytes: &value, is_compressed };
            version.encode_row(&key, value, dead, origin, &mut record);
            let row = Row::decode(version.revision, &record).unwrap();
            prop_assert_eq!((row.key, row.value, row.dead_bytes, row.origin), (&key[..], value, dead, origin));
            prop_assert_eq!((row.create_revision, row.version, row.lease), (version.create_revision, version.version, lease));
        }

        #[test]
        fn corrupted_records_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..40)) {
            let _ = Version::decode_index(5, &bytes);
            original_size(&bytes);
            let _ = key_value(5, &bytes.into());
        }
    }

    #[test]
    fn tombstones_round_trip() {
        let tombstone = Version::tombstone(7, 3);
        let mut record = Vec::new();
        tombstone.encode_index(&mut record);
        assert_eq!(Version::decode_index(7, &record), Some(tombstone));
        tombstone.encode_row(b"k", Stored::default(), 9, Origin::default(), &mut record);
        assert!(Row::decode(7, &record).is_some_and(|row| row.is_tombstone && row.key == b"k"));
    }
}
