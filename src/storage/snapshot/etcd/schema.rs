//! The buckets of etcd and the encoding of their records. Field numbers match etcd's `mvccpb`, `leasepb` and `authpb`.

use bytes::{Buf as _, BufMut as _, Bytes};
use metcd_core::state::HistoryEntry;
use metcd_core::state::outcome::KeyValue;
use prost::Message;

use super::{EtcdFileError, corrupt};

/// [`revision_key`] → [`KeyValueRecord`].
pub(super) const KEYS: &str = "key";
/// Lease ID → [`LeaseRecord`].
pub(super) const LEASES: &str = "lease";
/// Name → [`UserRecord`].
pub(super) const USERS: &str = "authUsers";
/// Name → [`RoleRecord`].
pub(super) const ROLES: &str = "authRoles";
/// Hexadecimal member ID → JSON.
pub(super) const MEMBERS: &str = "members";
/// The keys are hexadecimal member IDs.
pub(super) const REMOVED_MEMBERS: &str = "members_removed";
/// The keys are [`AlarmRecord`]s.
pub(super) const ALARMS: &str = "alarm";
/// The kind of alarm of a full database.
pub(super) const NO_SPACE: i32 = 1;
/// The kind of alarm after a failed comparison of hashes.
pub(super) const CORRUPT: i32 = 2;

/// An active alarm.
#[derive(Clone, PartialEq, Message)]
pub(super) struct AlarmRecord {
    #[prost(uint64, tag = "1")]
    pub(super) member_id: u64,
    #[prost(int32, tag = "2")]
    pub(super) kind: i32,
}

pub(super) const CLUSTER: &str = "cluster";
/// The oldest release among the members, such as `3.5.0`.
pub(super) const CLUSTER_VERSION: &[u8] = b"clusterVersion";

pub(super) const AUTH: &str = "auth";
/// One byte, 0 or 1.
pub(super) const AUTH_ENABLED: &[u8] = b"authEnabled";
/// A big-endian `u64`.
pub(super) const AUTH_REVISION: &[u8] = b"authRevision";

pub(super) const META: &str = "meta";
/// A [`revision_key`].
pub(super) const FINISHED_COMPACTION: &[u8] = b"finishedCompactRev";
/// A [`revision_key`]. Exceeds the finished compaction while etcd deletes records.
pub(super) const SCHEDULED_COMPACTION: &[u8] = b"scheduledCompactRev";
/// A version such as `3.6.0`. Absent before etcd 3.6.
pub(super) const STORAGE_VERSION: &[u8] = b"storageVersion";
/// The voters and learners in JSON. Absent before etcd 3.5.
pub(super) const CONFIGURATION: &[u8] = b"confState";
/// A big-endian `u64`.
pub(super) const APPLIED_INDEX: &[u8] = b"consistent_index";
/// A big-endian `u64`. Absent before etcd 3.5.
pub(super) const APPLIED_TERM: &[u8] = b"term";

/// The limit of etcd and of metcd.
pub(super) const MAX_TTL_S: i64 = 9_000_000_000;

const SEPARATOR: u8 = b'_';
const DELETION: u8 = b't';

#[derive(Clone, PartialEq, Message)]
struct KeyValueRecord {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(uint64, tag = "2")]
    create_revision: u64,
    #[prost(uint64, tag = "3")]
    mod_revision: u64,
    #[prost(uint64, tag = "4")]
    version: u64,
    #[prost(bytes = "bytes", tag = "5")]
    value: Bytes,
    #[prost(uint64, tag = "6")]
    lease: u64,
}

/// Omits the remaining TTL, so a restored lease starts with its full TTL.
#[derive(Clone, PartialEq, Message)]
pub(super) struct LeaseRecord {
    #[prost(uint64, tag = "1")]
    pub(super) id: u64,
    #[prost(int64, tag = "2")]
    pub(super) ttl_s: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct UserRecord {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    /// A bcrypt hash, or empty.
    #[prost(bytes = "vec", tag = "2")]
    pub(super) password: Vec<u8>,
    /// Sorted.
    #[prost(string, repeated, tag = "3")]
    pub(super) roles: Vec<String>,
    #[prost(message, optional, tag = "4")]
    pub(super) options: Option<UserOptions>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct UserOptions {
    /// etcd never sets a password for this user.
    #[prost(bool, tag = "1")]
    pub(super) no_password: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct RoleRecord {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    /// Sorted by key.
    #[prost(message, repeated, tag = "2")]
    pub(super) permissions: Vec<PermissionRecord>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct PermissionRecord {
    #[prost(int32, tag = "1")]
    pub(super) access: i32,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) key: Bytes,
    /// Empty for one key, and a zero byte for no upper bound.
    #[prost(bytes = "bytes", tag = "3")]
    pub(super) range_end: Bytes,
}

/// Encodes a revision and a position within it.
pub(super) fn revision_key(revision: u64, position: u32) -> Vec<u8> {
    let mut key = Vec::with_capacity(18);
    key.put_u64(revision);
    key.put_u8(SEPARATOR);
    key.put_u64(position.into());
    key
}

/// Returns the revision, the position and whether the key marks a deletion.
pub(super) fn split_revision_key(key: &[u8]) -> Result<(u64, u32, bool), EtcdFileError> {
    let split = |mut key: &[u8]| {
        let revision = u64::try_from(key.try_get_i64().ok()?).ok()?;
        let separator = key.try_get_u8().ok()?;
        let position = u32::try_from(key.try_get_u64().ok()?).ok()?;
        let is_valid = separator == SEPARATOR && position < u32::MAX && matches!(key, [] | [DELETION]);
        is_valid.then_some((revision, position, !key.is_empty()))
    };
    split(key).ok_or_else(|| corrupt("a revision cannot be decoded"))
}

/// Returns the key of a record in [`KEYS`], and replaces the content of `value` with its value.
pub(super) fn encode_entry(entry: HistoryEntry, value: &mut Vec<u8>) -> Vec<u8> {
    let HistoryEntry { kv, position, is_deletion } = entry;
    let mut key = revision_key(kv.mod_revision, position);
    let record = if is_deletion {
        key.push(DELETION);
        KeyValueRecord {
            key: kv.key,
            ..KeyValueRecord::default()
        }
    } else {
        KeyValueRecord {
            key: kv.key,
            create_revision: kv.create_revision,
            mod_revision: kv.mod_revision,
            version: kv.version,
            value: kv.value,
            lease: kv.lease,
        }
    };
    value.clear();
    // A vector grows as needed.
    let _ = record.encode(value);
    key
}

/// Decodes a record of [`KEYS`]. An entry with an empty key only advances the revision.
pub(super) fn decode_entry(key: &[u8], value: Bytes) -> Result<HistoryEntry, EtcdFileError> {
    let (revision, position, is_deletion) = split_revision_key(key)?;
    let invalid = || corrupt(format!("a record of revision {revision} is invalid"));
    let record = KeyValueRecord::decode(value).map_err(|_| invalid())?;
    let is_consistent = record.mod_revision == revision
        && (1..=revision).contains(&record.create_revision)
        && (1..=i64::MAX.cast_unsigned()).contains(&record.version);
    if !is_consistent && !is_deletion && !record.key.is_empty() {
        return Err(invalid());
    }
    let kv = KeyValue {
        key: record.key,
        value: record.value,
        create_revision: record.create_revision,
        mod_revision: revision,
        version: record.version,
        lease: record.lease,
    };
    Ok(HistoryEntry { kv, position, is_deletion })
}
