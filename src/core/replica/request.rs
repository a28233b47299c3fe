//! Leader requests and their responses. Members exchange them as JSON.

use serde::{Deserialize, Serialize};

use crate::consensus::PeerProgress;
use crate::state::outcome::ConflictCode;
use crate::steps::Steps;

/// A member to add.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewMember {
    /// Requested ID. If `None`, the cluster assigns an ID.
    pub id: Option<u64>,
    pub peer_url: String,
    /// Client URL, if known.
    pub client_url: Option<String>,
    /// Name, if known.
    pub name: Option<String>,
    /// Whether the member is promoted automatically once it has caught up. Otherwise it stays a learner.
    pub voter: bool,
    /// Identifies the member's data directory. `None` for a manually added member, which is bound at first contact.
    pub incarnation: Option<u64>,
    /// Whether the member stores no keys. Requires feature level 3.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
}

/// A request that the leader executes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LeaderRequest {
    /// Renews a lease to its full TTL or to `left_ms`, which older releases ignore. The leader responds only after a quorum has confirmed
    /// its leadership since the request arrived.
    KeepAlive {
        lease: u64,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        left_ms: Option<u64>,
    },
    /// Returns the remaining TTL of a lease.
    TimeToLive { lease: u64 },
    /// `POST /members`.
    AddMember(NewMember),
    /// `POST /members/{id}/promote`.
    Promote { id: u64 },
    /// `DELETE /members/{id}`.
    Remove { id: u64, force: bool },
    /// `POST /members/replace`. Returns on completion, or with [`LeaderReply::Underway`] shortly before the deadline.
    Replace { remove: u64, add: NewMember },
    /// `POST /members` with `cluster.replace_lost_members`, for a new data directory, which can [succeed](NewMember::succeeds) a member.
    /// Returns when the learner is added.
    ReplaceLost(NewMember),
    /// `POST /leader`. Returns when the new leader is elected.
    Transfer { to: u64 },
    /// The leader's view of the members, for `GET /members`.
    Progress,
}

/// Response to a [`LeaderRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LeaderReply {
    /// Granted and remaining TTL in milliseconds.
    Lease { ttl_ms: u64, remaining_ms: u64 },
    /// The added member. `existed` is true if it was already a member with the same address.
    Member { id: u64, existed: bool },
    /// The change is applied.
    Done,
    /// The change was accepted, and the leader completes it automatically.
    Underway { id: u64 },
    /// See [`LeaderRequest::Progress`].
    Progress { term: u64, peers: Vec<PeerProgress> },
    /// Member `id` is the leader in `term`.
    Transferred { id: u64, term: u64 },
}

/// Error of a [`LeaderRequest`]. It is serialized for the relaying member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum LeaderError {
    /// No leader was available before the deadline. The request was not started.
    #[error("no leader was elected within the request's timeout")]
    NoLeader,
    /// The request was started, and its outcome is unknown at the deadline.
    #[error("the request timed out and may still take effect")]
    Timeout,
    /// The request conflicts with the cluster's state (409).
    #[error("{detail}")]
    Conflict {
        code: ConflictCode,
        detail: String,
        /// The parts of `detail`. A leader of 0.9.0 sends none.
        #[serde(skip_serializing_if = "Option::is_none")]
        steps: Option<Box<Steps>>,
    },
    /// The member does not exist (404).
    #[error("there is no member {id}")]
    MemberNotFound { id: u64 },
    /// The lease does not exist (404).
    #[error("there is no lease {id}")]
    LeaseNotFound { id: u64 },
    /// The request is invalid (400).
    #[error("{0}")]
    Invalid(String),
    /// The member is stopping. The request was not started.
    #[error("the member is shutting down")]
    ShuttingDown,
}

/// Maps the error of a retry to success if it shows that an earlier attempt completed the request.
pub(super) fn map_retry_result(request: &LeaderRequest, result: Result<LeaderReply, LeaderError>) -> Result<LeaderReply, LeaderError> {
    match (request, result) {
        (LeaderRequest::Remove { .. }, Err(LeaderError::MemberNotFound { .. })) => Ok(LeaderReply::Done),
        (
            LeaderRequest::Promote { .. },
            Err(LeaderError::Conflict {
                code: ConflictCode::NotALearner,
                ..
            }),
        ) => Ok(LeaderReply::Done),
        (_, result) => result,
    }
}

pub(super) fn conflict(code: ConflictCode, detail: String) -> LeaderError {
    conflict_with(code, Steps::of_text(detail))
}

/// Returns a conflict whose message can advise a command.
pub(super) fn conflict_with(code: ConflictCode, steps: Steps) -> LeaderError {
    let (detail, steps) = (steps.message("metcd"), Some(Box::new(steps)));
    LeaderError::Conflict { code, detail, steps }
}

/// Advises a removal for both command lines, because the leader does not know that of a joining member.
pub(super) fn advise_removal(cause: String, id: u64, rest: &str) -> Steps {
    Steps::new(
        cause,
        format!("member remove {id}"),
        format!(" (`etcdctl member remove {id:x}`){rest}"),
    )
}

/// A leader request from a client of this member.
pub(super) struct LeaderCall {
    pub(super) request: LeaderRequest,
    pub(super) deadline_ms: u64,
    pub(super) retry_at_ms: u64,
    /// Number of the current attempt. Results of earlier attempts are ignored.
    pub(super) attempt: u32,
    /// Member that is executing the current attempt.
    pub(super) asked: Option<u64>,
    /// An earlier attempt may have taken effect.
    pub(super) has_begun: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_of_a_completed_request_succeeds_and_other_errors_remain() {
        let gone = Err(LeaderError::MemberNotFound { id: 2 });
        assert_eq!(
            map_retry_result(&LeaderRequest::Remove { id: 2, force: false }, gone.clone()),
            Ok(LeaderReply::Done)
        );
        assert_eq!(map_retry_result(&LeaderRequest::Promote { id: 2 }, gone.clone()), gone);
        let unsafe_change = Err(LeaderError::Conflict {
            code: ConflictCode::UnsafeChange,
            detail: String::new(),
            steps: None,
        });
        assert_eq!(
            map_retry_result(&LeaderRequest::Promote { id: 2 }, unsafe_change.clone()),
            unsafe_change
        );
    }
}
