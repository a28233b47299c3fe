//! Members and leadership.

use serde::{Deserialize, Serialize};

use super::status::Impairment;

/// A cluster member.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
pub struct Member {
    /// Member ID. Never reused after removal.
    pub id: u64,
    /// Display name.
    #[serde(default)]
    pub name: String,
    /// URL for peer traffic.
    #[serde(default)]
    pub peer_url: String,
    /// URL for clients. Empty until the member has advertised it.
    #[serde(default)]
    pub client_url: String,
    /// `voter` or `learner`.
    #[serde(default)]
    pub role: String,
    /// Role that the member gets after it has caught up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wanted_role: Option<String>,
    /// ID of the member that this member replaces or replaced.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaces: Option<u64>,
    /// Whether the member responds to the leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthy: Option<bool>,
    /// Highest log index known to be replicated to the member.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub match_index: Option<u64>,
}

/// The response to `POST /members`. The released type [`Member`] cannot get new fields.
#[derive(Deserialize, Serialize)]
pub struct AddedMember {
    #[serde(flatten)]
    pub member: Member,
    /// The shell command that starts the member.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
}

/// The members of a cluster, from [`Client::membership`](crate::Client::membership).
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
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
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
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
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wanted_role: Option<String>,
    /// ID of the member that this member replaces or replaced.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaces: Option<u64>,
    /// Whether the member responds to the leader. A serializable read can leave this unknown.
    pub healthy: Option<bool>,
    /// Highest log index known to be replicated to the member.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub match_index: Option<u64>,
    /// Whether the member is a witness, which votes but stores no keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    /// Set while a resource of the member is slow or stalled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub impairment: Option<Impairment>,
    /// Only with `?versions=true`, and `null` if the member did not respond.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<Option<String>>,
}

impl From<MemberDetail> for Member {
    fn from(detail: MemberDetail) -> Member {
        Member {
            id: detail.id,
            name: detail.name,
            peer_url: detail.peer_url,
            client_url: detail.client_url,
            role: detail.role,
            wanted_role: detail.wanted_role,
            replaces: detail.replaces,
            healthy: detail.healthy,
            match_index: detail.match_index,
        }
    }
}

/// A member to be added.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct NewMember {
    /// Member ID. If omitted, the cluster assigns an ID.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<u64>,
    /// URL for peer traffic.
    pub peer_url: String,
    /// URL for clients.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_url: Option<String>,
    /// Display name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// `voter` (the default) or `learner`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub role: Option<&'static str>,
}

/// The leader.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
pub struct Leader {
    /// Member ID.
    pub id: u64,
    /// Raft term.
    pub term: u64,
    /// URL for clients.
    pub client_url: Option<String>,
}

/// The body of `POST /leader`.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Transfer {
    pub id: u64,
}

/// The body of `POST /members`. [`NewMember`] is the released subset for applications.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct AddMember {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<u64>,
    pub peer_url: String,
    pub client_url: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub role: Option<MemberRole>,
    /// The decimal ID of the data directory. Sent by a member that registers itself.
    pub incarnation: Option<String>,
    /// Sent by a witness that registers itself.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
}

#[derive(Clone, Copy, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberRole {
    Voter,
    Learner,
}

/// The changes of [`Client::update_member`](crate::Client::update_member). Start with the default, which changes no field.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct UpdateMember {
    /// URL for peer traffic.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_url: Option<String>,
    /// URL for clients.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_url: Option<String>,
    /// Display name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

/// The body of `POST /members/replace`.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct ReplaceMember<A> {
    pub remove: u64,
    pub add: A,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_member_is_a_valid_request() {
        let member = NewMember {
            id: Some(4),
            peer_url: "http://a:1".to_owned(),
            client_url: Some("http://a:2".to_owned()),
            name: Some("a".to_owned()),
            role: Some("learner"),
        };
        let request: AddMember = serde_json::from_value(serde_json::json!(member)).unwrap();
        assert!(request.id == member.id && request.name == member.name && request.role == Some(MemberRole::Learner));
    }
}
