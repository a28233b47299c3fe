//! [`PeerProgress`], from which the leader selects successors and admits membership changes.

use super::health::Impairment;
use super::units::LogIndex;

/// The leader's view of a member.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct PeerProgress {
    pub id: u64,
    /// Highest index known to be in its log.
    pub match_index: LogIndex,
    /// The member responded within the last election timeout, and its disk and store do not hang.
    pub active: bool,
    /// A snapshot is being sent to the member.
    pub snapshot: bool,
    /// The slow or stalled resource of the member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub impairment: Option<Impairment>,
    /// The member lacks an entry that is older than an election timeout. The replica adds a limit in bytes. Used only on the leader.
    #[serde(skip)]
    pub lags: bool,
    /// The member can initiate requests to the leader, which a response does not prove. Used only on the leader.
    #[serde(skip)]
    pub reaches_leader: bool,
    /// The member has responded as a witness. Used only on the leader.
    #[serde(skip)]
    pub witness: bool,
    /// The member lacks neither an entry nor a response to a heartbeat for more than a moment, and reports no backlog of unapplied entries.
    /// No transfer to it has just failed.
    /// Used only on the leader.
    #[serde(skip)]
    pub keeps_up: bool,
    /// The shortest recent round trip from the leader. Used only on the leader.
    #[serde(skip)]
    pub round_trip_ms: Option<u64>,
}

#[cfg(test)]
impl PeerProgress {
    /// Returns an active member without lag or impairment.
    pub(crate) fn healthy(id: u64, match_index: u64) -> PeerProgress {
        PeerProgress {
            id,
            match_index,
            active: true,
            snapshot: false,
            lags: false,
            reaches_leader: true,
            impairment: None,
            witness: false,
            keeps_up: true,
            round_trip_ms: None,
        }
    }
}
