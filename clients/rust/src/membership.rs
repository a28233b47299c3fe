//! The complete member list. Fields that an older release lacks have their default value.

use serde::Deserialize;

/// The members of a cluster, from [`Client::membership`](crate::Client::membership).
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Membership {
    /// 16 hexadecimal digits.
    pub cluster_id: String,
    /// ID of the leader, if there is one.
    pub leader: Option<u64>,
    /// All members, including witnesses.
    pub members: Vec<MemberDetail>,
}

/// An entry of [`Membership`].
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct MemberDetail {
    /// Member ID. Never reused after removal.
    pub id: u64,
    /// Display name.
    pub name: String,
    /// URL for peer traffic.
    pub peer_url: String,
    /// URL for clients. Empty until the member has advertised it.
    pub client_url: String,
    /// `voter` or `learner`.
    pub role: String,
    /// Role that the member gets after it has caught up.
    pub wanted_role: Option<String>,
    /// ID of the member that this member replaces or replaced.
    pub replaces: Option<u64>,
    /// Whether the member responds to the leader. A serializable read can leave this unknown.
    pub healthy: Option<bool>,
    /// Highest log index known to be replicated to the member.
    pub match_index: Option<u64>,
    /// Whether the member is a witness, which votes but stores no keys.
    #[serde(default)]
    pub witness: bool,
    /// Set while a resource of the member is slow or stalled.
    pub impairment: Option<Impairment>,
}

/// A slow or stalled resource of a member.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Impairment {
    /// `cpu`, `disk`, `store` or `network`.
    pub resource: String,
    /// Whether the resource makes no progress. Otherwise it is slow.
    pub stalled: bool,
    /// Duration so far.
    pub seconds: u64,
    /// Cause and remedy.
    pub detail: String,
}
