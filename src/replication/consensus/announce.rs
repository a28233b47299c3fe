//! Propagation of the commit index.
//!
//! By default, raft-rs sends an empty append to every follower after each commit. Under load, the next append carries the same index
//! shortly afterwards. A follower is therefore notified immediately only if a command that it forwarded was committed. Other followers
//! learn the index from the next append, or through [`super::Input::Announce`] if no append follows.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};

use super::Consensus;
use super::units::LogIndex;

/// Commit indexes that the leader has sent to its peers.
#[derive(Debug, Default)]
pub(super) struct Announcements {
    /// Highest commit index in an append or heartbeat to a peer.
    sent_commit: BTreeMap<u64, LogIndex>,
    /// For each peer, the index of the last pending entry that it forwarded.
    waits_for: BTreeMap<u64, LogIndex>,
}

impl Announcements {
    pub(super) fn forwarded(&mut self, peer: u64, index: LogIndex) {
        self.waits_for.insert(peer, index);
    }

    pub(super) fn note(&mut self, messages: &[Message]) {
        for message in messages {
            if matches!(message.get_msg_type(), MessageType::MsgAppend | MessageType::MsgHeartbeat) {
                let sent_commit = self.sent_commit.entry(message.to).or_default();
                *sent_commit = message.commit.max(*sent_commit);
            }
        }
    }

    fn knows(&self, peer: u64, commit: LogIndex) -> bool {
        self.sent_commit.get(&peer).is_some_and(|&sent_commit| sent_commit >= commit)
    }

    pub(super) fn clear(&mut self) {
        self.sent_commit.clear();
        self.waits_for.clear();
    }
}

impl Consensus {
    /// Notifies peers whose forwarded commands are committed, and records whether other peers still lack the commit index.
    pub(super) fn announce_to_waiting(&mut self) {
        if !self.is_leader() {
            self.announcements.clear();
            self.effects.commit_unannounced = false;
            return;
        }
        let commit = self.node.raft.raft_log.committed;
        let mut waiting = Vec::new();
        self.announcements.waits_for.retain(|&peer, &mut index| {
            let is_committed = index <= commit;
            if is_committed {
                waiting.push(peer);
            }
            !is_committed
        });
        for peer in waiting {
            self.send_commit(peer, commit);
        }
        let is_incomplete = self.lacking_commit(commit).next().is_some();
        self.effects.commit_unannounced = is_incomplete;
    }

    /// Sends the commit index to all peers that have not received it in an append.
    pub(super) fn announce_to_all(&mut self) {
        if self.is_leader() {
            let commit = self.node.raft.raft_log.committed;
            let lacking_commit: Vec<u64> = self.lacking_commit(commit).collect();
            for peer in lacking_commit {
                self.send_commit(peer, commit);
            }
        }
    }

    fn lacking_commit(&self, commit: LogIndex) -> impl Iterator<Item = u64> {
        let own = self.options.id;
        let peers = self.node.raft.prs().iter().map(|(&id, _)| id);
        peers.filter(move |&id| id != own && !self.announcements.knows(id, commit))
    }

    fn send_commit(&mut self, peer: u64, commit: LogIndex) {
        if !self.announcements.knows(peer, commit) && self.node.raft.prs().get(peer).is_some() {
            self.node.raft.send_append(peer);
            // Recorded even if Raft holds the message back: a paused peer gets the index when it responds again.
            self.announcements.sent_commit.insert(peer, commit);
        }
    }
}
