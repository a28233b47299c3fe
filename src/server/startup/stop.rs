//! Graceful shutdown: stop accepting connections, finish requests in flight while transferring leadership, then stop the threads.
//!
//! A request that arrives before its client learns of the shutdown is executed normally, because gRPC clients do not retry rejected writes.
//!
//! If all members stop together, the last ones lose the quorum. A stopping member therefore polls its peers. Once no commit is possible,
//! proposed requests fail with `unknown` and all other requests with `not_applied`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use metcd_core::replica::reconcile::sound_successor;
use metcd_core::replica::{Fatal, LeaderRequest};
use tokio::task::{JoinError, JoinHandle};
use tokio::time::{Instant, timeout};

use super::failed;
use super::peer_thread::PeerThread;
use super::peers::fetch_table;
use crate::api::node::Node;
use crate::raft_loop::{self, Event, NodeShared};
use crate::transport::Transport;

/// Time limit of the leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A peer that does not respond within this time counts as down.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);
/// Consecutive polls that must show that no commit is possible.
const QUORUM_LOSS_POLLS: u32 = 3;

/// The polled state of a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PeerState {
    Serving,
    Stopping,
    Gone,
}

/// The components of a running member.
pub(super) struct Running {
    pub shared: Arc<NodeShared>,
    pub node: Node,
    pub transport: Transport,
    pub peer_server: JoinHandle<()>,
    pub threads: raft_loop::Threads,
    pub peer_thread: PeerThread,
}

/// Serves normally while `/readyz` fails, so that load balancers remove this member. Returns the reason if the member fails during the drain.
pub(super) async fn drain(shared: &NodeShared, time: Duration) -> Option<Fatal> {
    if time.is_zero() {
        return None;
    }
    tracing::info!(
        ?time,
        "draining before shutdown (server.drain): /readyz returns 503, requests are still served"
    );
    shared.life.begin_drain();
    timeout(time, failed(shared)).await.ok()
}

/// Shuts the member down gracefully.
pub(super) async fn shut_down(running: Running, mut client_server: JoinHandle<()>) {
    let shared = &running.shared;
    shared.life.begin_stop();
    let drained = async {
        running.transfer_leadership().await;
        log_join((&mut client_server).await);
        // This member may have become the leader during the wait.
        running.transfer_leadership().await;
    };
    let is_quorum_lost = tokio::select! {
        () = drained => false,
        () = running.until_quorum_loss() => true,
    };
    if is_quorum_lost {
        tracing::info!("quorum lost during shutdown; failing pending requests");
        shared.give_up();
        if !client_server.is_finished() {
            log_join(client_server.await);
        }
    }
    shared.send(Event::Stop);
    running.threads.join().await;
    shared.life.close();
    log_join(running.peer_server.await);
    running.peer_thread.stop().await;
}

fn log_join(result: Result<(), JoinError>) {
    if let Err(error) = result {
        tracing::error!(%error, "a server task exited abnormally");
    }
}

impl Running {
    /// Polls all other voters concurrently.
    async fn poll(&self) -> BTreeMap<u64, PeerState> {
        let voters = self.shared.view().voters;
        let members = self.shared.reader.members().into_iter();
        let others = members.filter(|member| member.id != self.shared.id && voters.contains(&member.id));
        join_all(others.map(async |member| (member.id, self.poll_peer(&member.peer_url).await)))
            .await
            .into_iter()
            .collect()
    }

    async fn poll_peer(&self, url: &str) -> PeerState {
        match fetch_table(&self.transport, url, POLL_TIMEOUT).await {
            Ok(table) if table.stopping => PeerState::Stopping,
            Ok(_) => PeerState::Serving,
            Err(_) => PeerState::Gone,
        }
    }

    /// Transfers leadership to a voter that is not stopping, if this member is the leader.
    async fn transfer_leadership(&self) {
        let deadline = Instant::now() + TRANSFER_TIMEOUT;
        while Instant::now() < deadline && self.shared.leader() == Some(self.shared.id) {
            let mut seen = self.poll().await;
            seen.retain(|_, state| *state == PeerState::Serving);
            let candidates = Vec::from_iter(seen.into_keys());
            if candidates.is_empty() {
                return;
            }
            let (view, peers) = (self.shared.view(), self.shared.peers());
            let Some(to) = sound_successor(self.shared.id, &view, &peers, |id| candidates.contains(&id)) else {
                tracing::info!("no voter is reachable for a leadership transfer; the remaining members will elect a leader");
                return;
            };
            tokio::select! {
                result = self.node.execute_relayed(self.shared.id, LeaderRequest::Transfer { to }, deadline) => return match result {
                    Ok(_) => tracing::info!("transferred leadership"),
                    Err(error) => tracing::info!(%error, "leadership transfer failed; the remaining members will elect a leader"),
                },
                () = self.until_gone(&candidates) => {}
            }
        }
    }

    /// Resolves when one of these members is down.
    async fn until_gone(&self, members: &[u64]) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let seen = self.poll().await;
            if members.iter().any(|id| seen.get(id) == Some(&PeerState::Gone)) {
                return;
            }
        }
    }

    /// Resolves when no further commit is possible.
    async fn until_quorum_loss(&self) {
        let mut failed_polls = 0;
        while failed_polls < QUORUM_LOSS_POLLS {
            tokio::time::sleep(POLL_INTERVAL).await;
            let seen = self.poll().await;
            let view = self.shared.view();
            let can_commit = can_commit(self.shared.id, self.shared.leader(), &view.voters, &seen);
            failed_polls = if can_commit { 0 } else { failed_polls + 1 };
        }
    }
}

/// Returns whether a majority is up and has a leader or a possible successor. A joint configuration is treated as one set: at worst, a
/// request that could commit fails with `unknown`.
fn can_commit(own: u64, leader: Option<u64>, voters: &[u64], seen: &BTreeMap<u64, PeerState>) -> bool {
    let is_there = |id: u64| id == own || seen.get(&id).is_some_and(|seen| *seen != PeerState::Gone);
    let there = voters.iter().filter(|&&voter| is_there(voter)).count();
    let is_led = leader.is_some_and(is_there);
    let has_successor = seen.values().any(|seen| *seen == PeerState::Serving);
    there > voters.len() / 2 && (is_led || has_successor)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(second: PeerState, third: PeerState) -> BTreeMap<u64, PeerState> {
        BTreeMap::from([(2, second), (3, third)])
    }

    #[test]
    fn commit_requires_a_majority_and_a_leader_or_successor() {
        use PeerState::{Gone, Serving, Stopping};
        let voters = [1, 2, 3];
        for (leader, second, third, hope) in [
            (Some(1), Gone, Stopping, true),
            (Some(1), Gone, Gone, false),
            (Some(2), Stopping, Gone, true),
            (Some(2), Gone, Serving, true),
            (Some(2), Gone, Stopping, false),
            (None, Stopping, Stopping, false),
            (None, Serving, Gone, true),
        ] {
            assert_eq!(
                can_commit(1, leader, &voters, &seen(second, third)),
                hope,
                "{leader:?} {second:?} {third:?}"
            );
        }
        assert!(can_commit(1, Some(1), &[1], &BTreeMap::new()), "a single voter is a quorum");
        assert!(
            !can_commit(4, Some(2), &voters, &seen(Stopping, Gone)),
            "a learner does not count for the quorum"
        );
    }
}
