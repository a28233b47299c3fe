//! Typed status and health of a member. Fields that an older release lacks have their default value.

use serde::Deserialize;

/// The status of one member, from [`Client::member_status`](crate::Client::member_status).
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[non_exhaustive]
pub struct Status {
    /// Member ID.
    pub id: u64,
    /// Display name.
    pub name: String,
    /// Release of the server.
    pub version: String,
    /// 16 hexadecimal digits. All are 0 until the member has a cluster.
    pub cluster_id: String,
    /// Role in Raft.
    pub role: RaftRole,
    /// Whether the member is a witness, which stores no keys.
    #[serde(default)]
    pub witness: bool,
    /// Raft term.
    pub term: u64,
    /// ID of the leader, if the member knows one.
    pub leader: Option<u64>,
    /// Index of the last committed entry.
    pub commit_index: u64,
    /// Index of the last applied entry.
    pub applied_index: u64,
    /// The current revision.
    pub revision: u64,
    /// The history before this revision is deleted.
    pub compacted_revision: u64,
    /// Engine and size of the store.
    pub store: StoreStatus,
    /// Whether the member serves requests.
    pub ready: bool,
    /// The cause, if `ready` is false.
    pub not_ready_reason: Option<String>,
    /// Cause and remedy while the member rejects writes with `quota_exceeded`.
    pub writes_refused: Option<String>,
    /// Set while the store uses at least 80 % of its limit and is not full, cannot be read, or has no disk space for a snapshot.
    pub store_warning: Option<String>,
    /// The cause, if the member's data differs from the data of its peers.
    pub quarantined: Option<String>,
    /// A conflict between the member's cluster and its configuration or peers, with the remedy.
    pub cluster_conflict: Option<String>,
    /// Number of leases in the cluster.
    pub leases: u64,
    /// Number of watches on this member.
    pub watchers: u64,
    /// The feature level that all members support.
    pub feature_level: u32,
    /// The member has applied each write that was acknowledged at least this long ago.
    pub data_age_seconds: Option<f64>,
    /// Time since the start of the process.
    pub uptime_seconds: u64,
}

/// The role of a member in Raft.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RaftRole {
    /// Orders all writes.
    Leader,
    /// A voter that replicates the leader's log.
    Follower,
    /// A voter that has started an election.
    Candidate,
    /// Replicates the log without a vote.
    Learner,
    /// A role of a newer release.
    #[serde(other)]
    Unknown,
}

/// The store of a member.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct StoreStatus {
    /// `memory`, `sled` or `rocksdb`.
    pub backend: String,
    /// Size of the keys, the values and their history.
    pub bytes: u64,
    /// `limits.max_store_bytes`. 0 means that there is no limit, or that the member does not report it.
    #[serde(default)]
    pub max_bytes: u64,
}

/// The warnings of a healthy member, from [`Client::member_health`](crate::Client::member_health).
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Health {
    /// Cause and remedy while the member serves reads but rejects writes with `quota_exceeded`.
    pub writes_refused: Option<String>,
    /// Set while the store uses at least 80 % of its limit and is not full, cannot be read, or has no disk space for a snapshot.
    pub store_warning: Option<String>,
}
