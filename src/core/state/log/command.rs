//! The log format: each Raft entry has one [`EntryPayload`] with many [`Command`]s.
//!
//! The encoding is Protobuf, so fields can be added. The payload's feature level guards fields that affect results (see [`super::level`]):
//! a member stops at an entry above its own level instead of ignoring unknown fields.

use bytes::Bytes;

use super::auth_command::{AuthCommand, CallerId};
pub(in crate::state) use super::keys::hold_at;
pub use super::keys::{Conditions, KeySpan};

/// The highest feature level that this build understands.
pub const FEATURE_LEVEL: u32 = 5;

/// The data of one normal raft entry: commands of one member, in the order of their sequence numbers.
///
/// An empty entry (a new leader's first) has no payload at all. The entry's raft `context` holds the leader's stamp, see [`Stamp`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct EntryPayload {
    /// The lowest feature level at which all its commands are understood, see [`super::facts::level`].
    #[prost(uint32, tag = "1")]
    pub feature_level: u32,
    /// The proposing member.
    #[prost(uint64, tag = "2")]
    pub member: u64,
    /// The member's boot ID, which increases with each start. A newer boot supersedes the entries of older boots.
    #[prost(uint64, tag = "3")]
    pub boot: u64,
    /// The lowest sequence number that the member still waits for (Raft thesis §6.3). Lower numbers are discarded.
    #[prost(uint64, tag = "4")]
    pub low_water: u64,
    /// The commands.
    #[prost(message, repeated, tag = "5")]
    pub commands: Vec<Command>,
}

/// The cluster time in milliseconds at which the leader appended an entry, stored in `Entry.context` as 8 bytes big endian. From feature
/// level 2, the leader's Unix time in milliseconds follows in the same encoding, for display only. The proposer leaves the context empty,
/// and the leader fills it in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stamp(pub u64);

impl Stamp {
    /// Encodes the stamp as an entry context.
    pub fn encode(self) -> Bytes {
        Bytes::copy_from_slice(&self.0.to_be_bytes())
    }

    /// Encodes the stamp with an optional wall-clock time.
    pub fn encode_with(self, day_ms: Option<u64>) -> Bytes {
        match day_ms {
            Some(day_ms) => [self.0.to_be_bytes(), day_ms.to_be_bytes()].concat().into(),
            None => self.encode(),
        }
    }

    /// Decodes an entry context. Returns `None` if it is empty or malformed.
    pub fn decode(context: &[u8]) -> Option<Stamp> {
        let (stamp, rest) = context.split_first_chunk()?;
        matches!(rest.len(), 0 | 8).then(|| Stamp(u64::from_be_bytes(*stamp)))
    }

    /// Returns the wall-clock time in an entry context.
    pub fn time_of_day(context: &[u8]) -> Option<u64> {
        let (_, rest) = context.split_first_chunk::<8>()?;
        rest.try_into().ok().map(u64::from_be_bytes)
    }
}

/// One command with its identity within (member, boot).
#[derive(Clone, PartialEq, prost::Message)]
pub struct Command {
    /// Sequence number, from 1, unique within (member, boot).
    #[prost(uint64, tag = "1")]
    pub seq: u64,
    /// The user's `Idempotency-Key`, if the request had one.
    #[prost(message, optional, tag = "2")]
    pub idempotency: Option<Idempotency>,
    /// The caller. Absent for internal commands and while authentication is disabled.
    #[prost(message, optional, tag = "3")]
    pub caller: Option<CallerId>,
    /// The operation.
    #[prost(oneof = "Body", tags = "10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21, 22, 23, 30")]
    pub body: Option<Body>,
}

/// `Idempotency-Key` and the identity of the request it belongs to.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Idempotency {
    /// 1 to 64 printable ASCII characters.
    #[prost(string, tag = "1")]
    pub key: String,
    /// Digest of the method, decoded key, conditions, body and all parameters except `timeout`.
    #[prost(bytes = "bytes", tag = "2")]
    pub fingerprint: Bytes,
    /// Limit on the number of records: `idempotency.max_entries` of the proposing member.
    #[prost(uint64, tag = "3")]
    pub max_entries: u64,
    /// Limit on the size of all records, or 0 for none.
    #[prost(uint64, tag = "4")]
    pub max_bytes: u64,
}

/// The commands.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Body {
    /// Sets one key.
    #[prost(message, tag = "10")]
    Put(Put),
    /// Deletes one key.
    #[prost(message, tag = "11")]
    Delete(Delete),
    /// Deletes a range.
    #[prost(message, tag = "12")]
    DeleteRange(DeleteRange),
    /// Runs a transaction.
    #[prost(message, tag = "13")]
    Txn(Txn),
    /// Grants a lease.
    #[prost(message, tag = "14")]
    LeaseGrant(LeaseGrant),
    /// Revokes a lease and deletes its keys.
    #[prost(message, tag = "15")]
    LeaseRevoke(LeaseRevoke),
    /// Expires a lease. Proposed by the leader, and void unless the entry's term is `term`.
    #[prost(message, tag = "16")]
    LeaseExpire(LeaseExpire),
    /// Compacts history.
    #[prost(message, tag = "17")]
    Compact(Compact),
    /// The leader evicts idempotency records. Void unless the entry's term is `term`.
    #[prost(message, tag = "18")]
    Evict(Evict),
    /// A member publishes its name and client URL, or an operator changes them (PATCH).
    #[prost(message, tag = "19")]
    MemberUpdate(MemberUpdate),
    /// A member's state hash at an applied index, for comparison in band.
    #[prost(message, tag = "20")]
    HashReport(HashReport),
    /// Changes users, roles or tokens.
    #[prost(message, tag = "21")]
    Auth(AuthCommand),
    /// Jumps to a later revision.
    #[prost(message, tag = "22")]
    RevisionJump(RevisionJump),
    /// The leader records when leases expire, or withdraws that for a renewal. Void unless the entry's term is `term`.
    #[prost(message, tag = "23")]
    LeaseExpiries(LeaseExpiries),
    /// Sets or removes the quota of a prefix.
    #[prost(message, tag = "30")]
    SetQuota(SetQuota),
}

/// `PUT /{key}`, and a put within a txn.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Put {
    /// Key bytes.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// Value bytes. A slice of the entry, so copy it before storing it.
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
    /// Conditions.
    #[prost(message, optional, tag = "3")]
    pub conditions: Option<Conditions>,
    /// Attach this lease (0 = none). Fails with `LeaseNotFound` if it does not exist.
    #[prost(uint64, tag = "4")]
    pub lease: u64,
    /// Attach a new lease with this TTL that belongs only to this key (0 = none).
    #[prost(uint64, tag = "5")]
    pub ttl_ms: u64,
    /// Return the previous key-value.
    #[prost(bool, tag = "6")]
    pub want_prev: bool,
    /// Keep the current value. Fails with `NotFound` if the key does not exist. `value` must be empty.
    #[prost(bool, tag = "7")]
    pub keep_value: bool,
    /// Keep the current lease. Fails with `NotFound` if the key does not exist. `lease` and `ttl_ms` must be 0.
    #[prost(bool, tag = "8")]
    pub keep_lease: bool,
    /// `value` is [compressed](super::compression). Only a proposal sets this field.
    #[prost(bool, tag = "9")]
    pub compressed: bool,
}

/// `DELETE /{key}`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Delete {
    /// Key bytes.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// Conditions.
    #[prost(message, optional, tag = "3")]
    pub conditions: Option<Conditions>,
    /// Return the previous key-value.
    #[prost(bool, tag = "6")]
    pub want_prev: bool,
}

/// `DELETE /v1/kv?prefix=`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct DeleteRange {
    /// The key range.
    #[prost(message, required, tag = "1")]
    pub span: KeySpan,
    /// If the range has more keys, the command fails with `RangeTooLarge`.
    #[prost(uint64, tag = "2")]
    pub max_keys: u64,
    /// Return the deleted key-values.
    #[prost(bool, tag = "3")]
    pub want_prev: bool,
    /// Size limit of the returned key-values (`ResponseTooLarge`), or 0 for none. In a transaction, the transaction's limit applies.
    #[prost(uint64, tag = "4")]
    pub max_response_bytes: u64,
}

/// `POST /v1/txn`, or a nested transaction. All comparisons, including nested ones, see the state before the transaction.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Txn {
    /// The comparisons.
    #[prost(message, repeated, tag = "1")]
    pub compare: Vec<Compare>,
    /// Runs if all comparisons are true.
    #[prost(message, repeated, tag = "2")]
    pub then: Vec<TxnOp>,
    /// Runs otherwise.
    #[prost(message, repeated, tag = "3")]
    pub or_else: Vec<TxnOp>,
    /// Size limit of the get results (`ResponseTooLarge`, checked before any write), or 0 for none. Every member builds the result and may
    /// store it for an `Idempotency-Key`. The limits of nested transactions are ignored.
    #[prost(uint64, tag = "4")]
    pub max_response_bytes: u64,
    /// Limit on the keys that gets and deletes visit (`TooManyKeys`), or 0 for none. Bounds the time for which apply is blocked.
    #[prost(uint64, tag = "5")]
    pub max_keys: u64,
}

/// The attribute that a comparison reads. The serde names belong to the HTTP API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration, serde::Deserialize)]
#[repr(i32)]
#[serde(rename_all = "snake_case")]
pub enum CompareTarget {
    /// The value's bytes.
    Value = 0,
    /// Number of writes since the key was created; 0 if absent.
    Version = 1,
    /// Revision that created the key; 0 if absent.
    CreateRevision = 2,
    /// Revision of the last change; 0 if absent.
    ModRevision = 3,
    /// Attached lease; 0 if none.
    Lease = 4,
}

/// The operator of a comparison. The serde names belong to the HTTP API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration, serde::Deserialize)]
#[repr(i32)]
pub enum CompareOp {
    /// Equal.
    #[serde(rename = "=")]
    Equal = 0,
    /// Not equal.
    #[serde(rename = "!=")]
    NotEqual = 1,
    /// The attribute is less than the operand.
    #[serde(rename = "<")]
    Less = 2,
    /// The attribute is greater than the operand.
    #[serde(rename = ">")]
    Greater = 3,
}

/// One comparison. As in etcd, a value comparison on a missing key is false for every operator.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Compare {
    /// Key bytes.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// Left side.
    #[prost(enumeration = "CompareTarget", tag = "2")]
    pub target: i32,
    /// Operator.
    #[prost(enumeration = "CompareOp", tag = "3")]
    pub op: i32,
    /// Right side for numbers.
    #[prost(uint64, tag = "4")]
    pub number: u64,
    /// Right side for values.
    #[prost(bytes = "bytes", tag = "5")]
    pub value: Bytes,
    /// Compare every key of this range instead of `key`. All must match. An empty range is treated as a missing key.
    #[prost(message, optional, tag = "6")]
    pub span: Option<KeySpan>,
    /// The right side is negative, and therefore less than the attribute of any key.
    #[prost(bool, tag = "7")]
    pub is_negative: bool,
}

/// One operation of a txn's branch.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TxnOp {
    /// The operation.
    #[prost(oneof = "TxnOpBody", tags = "1, 2, 3, 4")]
    pub body: Option<TxnOpBody>,
}

/// The operations of a transaction.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum TxnOpBody {
    /// A put without conditions.
    #[prost(message, tag = "1")]
    Put(Put),
    /// A read that sees the earlier writes of the transaction.
    #[prost(message, tag = "2")]
    Get(TxnGet),
    /// Deletes a key or a range.
    #[prost(message, tag = "3")]
    Delete(DeleteRange),
    /// A nested transaction.
    #[prost(message, tag = "4")]
    Txn(Txn),
}

/// The sort target of a range. Ties are ordered by key. The serde names belong to the HTTP API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration, serde::Deserialize)]
#[repr(i32)]
#[serde(rename_all = "snake_case")]
pub enum SortBy {
    /// The key's bytes.
    Key = 0,
    /// Number of writes since the key was created.
    Version = 1,
    /// Revision that created the key.
    CreateRevision = 2,
    /// Revision of the last change.
    ModRevision = 3,
    /// The value's bytes.
    Value = 4,
}

/// Filters key-values by revision. Absent bounds do not apply.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct RevisionFilter {
    /// Changed at this revision or later.
    #[prost(uint64, optional, tag = "1")]
    pub min_mod: Option<u64>,
    /// Changed at this revision or earlier.
    #[prost(uint64, optional, tag = "2")]
    pub max_mod: Option<u64>,
    /// Created at this revision or later.
    #[prost(uint64, optional, tag = "3")]
    pub min_create: Option<u64>,
    /// Created at this revision or earlier.
    #[prost(uint64, optional, tag = "4")]
    pub max_create: Option<u64>,
}

/// A get in a transaction.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TxnGet {
    /// The key range.
    #[prost(message, required, tag = "1")]
    pub span: KeySpan,
    /// Maximum number of keys. 0 is the default limit of a list, unless `is_unlimited` is set.
    #[prost(uint64, tag = "2")]
    pub limit: u64,
    /// Descending order.
    #[prost(bool, tag = "3")]
    pub descending: bool,
    /// Without values.
    #[prost(bool, tag = "4")]
    pub keys_only: bool,
    /// Only the number of keys.
    #[prost(bool, tag = "5")]
    pub count_only: bool,
    /// The request named a single key. Affects only the response format.
    #[prost(bool, tag = "6")]
    pub single: bool,
    /// Ignore `limit` and return all keys.
    #[prost(bool, tag = "7")]
    pub is_unlimited: bool,
    /// The sort target.
    #[prost(enumeration = "SortBy", tag = "8")]
    pub sort_by: i32,
    /// Filtering and sorting precede the limit.
    #[prost(message, optional, tag = "9")]
    pub filter: Option<RevisionFilter>,
    /// Read at this revision, without the writes of the transaction.
    #[prost(uint64, optional, tag = "10")]
    pub revision: Option<u64>,
}

/// `POST /v1/leases`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct LeaseGrant {
    /// Time to live in milliseconds.
    #[prost(uint64, tag = "1")]
    pub ttl_ms: u64,
    /// The requested ID, or 0 to assign one at apply.
    #[prost(uint64, tag = "2")]
    pub id: u64,
}

/// `DELETE /v1/leases/{id}`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct LeaseRevoke {
    /// Lease id.
    #[prost(uint64, tag = "1")]
    pub id: u64,
}

/// Expiry of a lease, decided by the leader of `term`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct LeaseExpire {
    /// Lease id.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The term of the deciding leader. The command is void in an entry of another term, because a new leader may have renewed the lease.
    #[prost(uint64, tag = "2")]
    pub term: u64,
}

/// Changes the recorded expiries of leases, from which a later leader continues. Missing leases are skipped.
#[derive(Clone, PartialEq, prost::Message)]
pub struct LeaseExpiries {
    /// See [`LeaseExpire::term`].
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// The changes, in order.
    #[prost(message, repeated, tag = "2")]
    pub leases: Vec<LeaseExpiry>,
}

/// One change of [`LeaseExpiries`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct LeaseExpiry {
    /// The lease ID.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The expiry in cluster time. `None` withdraws it.
    #[prost(uint64, optional, tag = "2")]
    pub ends_ms: Option<u64>,
}

/// `POST /v1/compact`, or automatic compaction according to `[history]`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Compact {
    /// History before this revision is deleted. Reads *at* this revision still work.
    #[prost(uint64, tag = "1")]
    pub revision: u64,
}

/// Jumps to a revision and compacts all earlier history. After a migration, clients with revisions of the old store then get a compaction
/// error instead of unrelated data. Has no effect if the store has reached the revision.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RevisionJump {
    /// The revision.
    #[prost(uint64, tag = "1")]
    pub revision: u64,
}

/// The quota of a prefix. Members check it before they propose a write, so it has no effect on apply.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetQuota {
    /// The prefix. With `per_child`, it identifies the quota.
    #[prost(bytes = "bytes", tag = "1")]
    pub prefix: Bytes,
    /// The limit applies to each child of the prefix.
    #[prost(bool, tag = "2")]
    pub per_child: bool,
    /// The limit in logical bytes. 0 removes the quota, and fails with `NotFound` if there is none.
    #[prost(uint64, tag = "3")]
    pub max_bytes: u64,
}

/// Evicts idempotency records whose stamp is at most `up_to_stamp`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Evict {
    /// Records created at or before this cluster time (ms) are deleted.
    #[prost(uint64, tag = "1")]
    pub up_to_stamp: u64,
    /// See [`LeaseExpire::term`].
    #[prost(uint64, tag = "2")]
    pub term: u64,
}

/// Updates a member record. Absent fields are unchanged.
#[derive(Clone, PartialEq, prost::Message)]
pub struct MemberUpdate {
    /// Member id.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// New name.
    #[prost(string, optional, tag = "2")]
    pub name: Option<String>,
    /// New client URL.
    #[prost(string, optional, tag = "3")]
    pub client_url: Option<String>,
    /// New peer URL.
    #[prost(string, optional, tag = "4")]
    pub peer_url: Option<String>,
    /// Binds the member to a data directory at first contact. Fails if another directory is bound.
    #[prost(uint64, optional, tag = "5")]
    pub incarnation: Option<u64>,
    /// Feature level the member advertises.
    #[prost(uint32, optional, tag = "6")]
    pub feature_level: Option<u32>,
    /// New wanted role, see [`MemberRole`].
    #[prost(enumeration = "MemberRole", optional, tag = "7")]
    pub wanted_role: Option<i32>,
    /// Records permanently that the member is a witness.
    #[prost(bool, tag = "8")]
    pub witness: bool,
}

/// A member's state hash at an applied index.
#[derive(Clone, PartialEq, prost::Message)]
pub struct HashReport {
    /// The reporting member.
    #[prost(uint64, tag = "1")]
    pub member: u64,
    /// The applied index.
    #[prost(uint64, tag = "2")]
    pub index: u64,
    /// The digest, 16 bytes.
    #[prost(bytes = "bytes", tag = "3")]
    pub hash: Bytes,
}

/// Role of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum MemberRole {
    /// Votes.
    Voter = 0,
    /// Receives the log, does not vote.
    Learner = 1,
}

/// The `context` of a Raft configuration change: its effect on the member table. Must be consistent with the `ConfChangeV2`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct MembershipChange {
    /// The proposing member. With `boot` and `seq`, identifies the waiting request.
    #[prost(uint64, tag = "1")]
    pub proposer: u64,
    /// See [`EntryPayload::boot`].
    #[prost(uint64, tag = "2")]
    pub boot: u64,
    /// Like [`Command::seq`], but a separate sequence.
    #[prost(uint64, tag = "3")]
    pub seq: u64,
    /// New members, added as learners. For an existing member that becomes a voter, only the ID is set.
    #[prost(message, repeated, tag = "4")]
    pub add: Vec<MemberRecord>,
    /// Ids to promote to voter.
    #[prost(uint64, repeated, tag = "5")]
    pub promote: Vec<u64>,
    /// Ids to remove.
    #[prost(uint64, repeated, tag = "6")]
    pub remove: Vec<u64>,
    /// The member that the new learner replaces (`POST /members/replace`). Stored with the learner until the replacement is complete.
    #[prost(uint64, tag = "7")]
    pub replaces: u64,
    /// Like [`EntryPayload::feature_level`]. 0 for level 1, whose builds lack this field.
    #[prost(uint32, tag = "8")]
    pub feature_level: u32,
}

/// The replicated record of a member.
#[derive(Clone, PartialEq, Eq, prost::Message, serde::Serialize, serde::Deserialize)]
pub struct MemberRecord {
    /// The member ID. Never reused after removal.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// Name; may be empty until the member publishes it.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The URL for peers.
    #[prost(string, tag = "3")]
    pub peer_url: String,
    /// The URL for clients. Empty until published.
    #[prost(string, tag = "4")]
    pub client_url: String,
    /// Data directory it is bound to, 0 before first contact.
    #[prost(uint64, tag = "5")]
    pub incarnation: u64,
    /// The target role. A learner with the target role voter is promoted when it has caught up.
    #[prost(enumeration = "MemberRole", tag = "6")]
    pub wanted_role: i32,
    /// Member that this one replaces once caught up, 0 = none.
    #[prost(uint64, tag = "7")]
    pub replaces: u64,
    /// Feature level it advertises.
    #[prost(uint32, tag = "8")]
    pub feature_level: u32,
    /// The member was added manually, before its data directory was known. The first directory that connects from `peer_url` is bound.
    #[prost(bool, tag = "9")]
    #[serde(default)]
    pub bound_by_url: bool,
    /// The member stores no keys. A witness publishes this at feature level 3.
    #[prost(bool, tag = "10")]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
}
