//! Member identity and leader status, for the response headers of the etcd API.

use std::time::Duration;

use tokio::time::timeout;

use super::Api;

/// A stream that requires a leader ends after this many election timeouts without one.
const ELECTIONS: u32 = 3;

/// Identity and Raft status of the responding member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ResponderInfo {
    /// The cluster ID.
    pub cluster_id: u64,
    /// The member ID.
    pub member: u64,
    /// The current term.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<u64>,
}

impl Api {
    /// Returns the current values. Cheap enough to call for every response.
    pub fn standing(&self) -> ResponderInfo {
        let leader = self.0.access.leader();
        ResponderInfo {
            cluster_id: self.0.access.cluster_id(),
            member: self.id(),
            term: self.term(),
            leader,
        }
    }

    /// Resolves after three election timeouts without a leader.
    pub async fn leaderless(&self) {
        let raft = &self.0.config.raft;
        let longest: Duration = raft.tick * raft.election_ticks as u32 * ELECTIONS;
        let mut leaderships = self.0.access.leaderships();
        loop {
            // An error means that the node has stopped.
            if leaderships.wait_for(|(_, leader)| *leader == 0).await.is_err() {
                return;
            }
            match timeout(longest, leaderships.wait_for(|(_, leader)| *leader != 0)).await {
                Ok(Ok(_)) => {}
                Ok(Err(_)) | Err(_) => return,
            }
        }
    }
}
