//! Detects the loss of the leader, for streams of the etcd API.

use std::time::Duration;

use tokio::time::timeout;

use super::Api;

/// A stream that requires a leader ends after this many election timeouts without one.
const ELECTIONS: u32 = 3;

impl Api {
    /// Resolves when a stream or a wait that requires a leader must end. A stalled member knows the leader, but gets no changes from it.
    pub(crate) async fn leader_lost(&self) {
        tokio::select! {
            () = self.leaderless() => {}
            _ = self.0.access.cut_off(false) => {}
        }
    }

    /// Resolves after three election timeouts without a leader.
    pub(crate) async fn leaderless(&self) {
        let raft = &self.0.config.raft;
        let longest: Duration = raft.tick * raft.election_ticks as u32 * ELECTIONS;
        let mut leaderships = self.0.access.leaderships();
        loop {
            // An error means that the node has stopped.
            if leaderships.wait_for(|(_, leader)| *leader == 0).await.is_err() {
                return;
            }
            if !matches!(timeout(longest, leaderships.wait_for(|(_, leader)| *leader != 0)).await, Ok(Ok(_))) {
                return;
            }
        }
    }
}
