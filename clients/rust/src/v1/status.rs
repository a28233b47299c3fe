//! The responses of `/status` and `/health`. A missing field has its default value, so the response of any release can be read.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The status of one member, from [`Client::member_status`](crate::Client::member_status).
#[derive(Debug, Clone, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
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
    /// The time for which this member, as the leader, keeps history of any size: `history.retain`, or one hour without that setting.
    /// `history.retain_revisions` and a manual compaction can end the history earlier. Releases before 0.10.0 do not report it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_history_seconds: Option<u64>,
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
    /// The parts of `writes_refused`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shortage: Option<Shortage>,
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub store_warning_details: Option<Value>,
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub free_memory_bytes: Option<u64>,
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub free_disk_bytes: Option<u64>,
    #[doc(hidden)]
    pub exhausted_limits: Vec<ExhaustedLimit>,
    /// `auth.root_token_file` is set, but authentication is disabled.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub root_token_unused: bool,
    #[doc(hidden)]
    pub wal: Wal,
    #[doc(hidden)]
    pub impairments: Vec<Impairment>,
    #[doc(hidden)]
    pub boot_id: u64,
    #[doc(hidden)]
    pub proposals_pending: usize,
    #[doc(hidden)]
    pub peers: Vec<Peer>,
    #[doc(hidden)]
    pub own_feature_level: u32,
    #[doc(hidden)]
    pub backup: Option<Backup>,
    /// Only with `?samples=true`.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub samples: Option<Vec<Sample>>,
}

/// The role of a member in Raft.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize)]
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
    #[default]
    #[serde(other)]
    Unknown,
}

/// The store of a member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
#[non_exhaustive]
pub struct StoreStatus {
    /// `memory`, `sled` or `rocksdb`.
    pub backend: String,
    /// Size of the keys, the values and their history.
    pub bytes: u64,
    /// `limits.max_store_bytes`. 0 means that there is no limit, or that the member does not report it.
    pub max_bytes: u64,
}

/// The warnings of a healthy member, from [`Client::member_health`](crate::Client::member_health).
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Health {
    /// Not read, because it is a string with `etcd.drop_in`. The HTTP status has the same information.
    #[doc(hidden)]
    #[serde(skip_deserializing)]
    pub health: bool,
    /// Cause and remedy while the member serves reads but rejects writes with `quota_exceeded`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub writes_refused: Option<String>,
    /// Set while the store uses at least 80 % of its limit and is not full, cannot be read, or has no disk space for a snapshot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub store_warning: Option<String>,
    /// The parts of `writes_refused`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shortage: Option<Shortage>,
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub store_warning_details: Option<Value>,
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub exhausted_limits: Vec<ExhaustedLimit>,
}

/// The cause of `quota_exceeded`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Shortage {
    /// `prefix_quota`, `store`, `memory` or `disk`.
    pub limit: String,
    /// The message without its advice.
    pub cause: String,
    /// An instruction that deletes neither keys nor history.
    pub remedy: String,
    /// The values from which the command line writes its own advice.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub details: Option<Value>,
}

/// A slow or stalled resource of a member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Impairment {
    /// Member ID.
    pub member: u64,
    /// `cpu`, `disk`, `store` or `network`.
    pub resource: String,
    /// Whether the resource makes no progress. Otherwise it is slow.
    pub stalled: bool,
    /// Duration so far.
    pub seconds: u64,
    /// Cause and remedy.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub detail: String,
}

/// The log of a member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct Wal {
    pub engine: String,
    pub bytes: u64,
    pub first_index: u64,
    pub last_index: u64,
    pub syncs: u64,
}

/// A limit that has recently rejected a request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct ExhaustedLimit {
    pub limit: String,
    pub detail: String,
}

/// The leader's view of a member. Its impairment has no `detail`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct Peer {
    pub id: u64,
    pub match_index: u64,
    pub active: bool,
    pub snapshot: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub impairment: Option<Impairment>,
}

/// The continuous backup.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct Backup {
    pub role: String,
    pub error: Option<String>,
    pub retention_error: Option<String>,
    pub revision: Option<u64>,
    pub seconds_at_risk: Option<f64>,
    pub gaps: u64,
    pub verification: String,
    pub verification_error: Option<String>,
    pub verified_revision: Option<u64>,
    pub verified_age_seconds: Option<u64>,
}

/// A past state of a member.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct Sample {
    pub age_seconds: f64,
    pub revision: u64,
    pub term: u64,
    pub leader: Option<u64>,
    pub lag: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The format of 0.4.0, with all optional fields.
    const COMPLETE: &str = concat!(
        r#"{"id":1,"name":"a","version":"0.4.0","cluster_id":"00000000000000c1","role":"leader","witness":false,"term":2,"leader":1,"#,
        r#""commit_index":9,"applied_index":8,"revision":5,"compacted_revision":3,"store":{"backend":"memory","bytes":7,"max_bytes":0},"#,
        r#""writes_refused":null,"store_warning":"w","exhausted_limits":[{"limit":"leases","detail":"d"}],"#,
        r#""wal":{"engine":"sled","bytes":6,"first_index":1,"last_index":9,"syncs":4},"ready":true,"not_ready_reason":null,"#,
        r#""quarantined":null,"cluster_conflict":null,"impairments":[{"member":2,"resource":"disk","stalled":true,"seconds":4,"#,
        r#""detail":"d"}],"boot_id":1,"proposals_pending":0,"leases":0,"watchers":0,"peers":[{"id":1,"match_index":9,"active":true,"#,
        r#""snapshot":false},{"id":2,"match_index":7,"active":false,"snapshot":false,"impairment":{"member":2,"resource":"disk","#,
        r#""stalled":true,"seconds":4}}],"feature_level":5,"own_feature_level":5,"data_age_seconds":0.25,"uptime_seconds":60,"#,
        r#""backup":{"role":"uploader","error":null,"retention_error":null,"revision":5,"seconds_at_risk":0.0,"gaps":0,"#,
        r#""verification":"passed","verification_error":null,"verified_revision":4,"verified_age_seconds":30},"#,
        r#""samples":[{"age_seconds":1.0,"revision":5,"term":2,"leader":1,"lag":null}]}"#
    );

    #[test]
    fn status_has_the_released_fields() {
        let status: Status = serde_json::from_str(COMPLETE).unwrap();
        assert_eq!(serde_json::json!(status), serde_json::from_str::<Value>(COMPLETE).unwrap());
    }

    #[test]
    fn status_of_an_older_or_newer_release_is_read() {
        let mut of_0_3_0: serde_json::Map<String, serde_json::Value> = serde_json::from_str(COMPLETE).unwrap();
        of_0_3_0.retain(|name, _| !["exhausted_limits", "impairments"].contains(&name.as_str()));
        let status: Status = serde_json::from_value(of_0_3_0.into()).unwrap();
        assert!(status.revision == 5 && status.impairments.is_empty() && status.exhausted_limits.is_empty());

        let newer = COMPLETE
            .replace("disk", "memory")
            .replace(r#""role":"leader""#, r#""role":"observer","zone":"b""#);
        assert_eq!(serde_json::from_str::<Status>(&newer).unwrap().role, RaftRole::Unknown);
    }
}
