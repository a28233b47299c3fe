//! Propagation of the commit index.
//!
//! A follower gets an empty append after each commit, because its clients can wait for it in a write, a read, a watch or a lock. A follower
//! without such clients marks its acknowledgements as *idle*, and gets the index with the next append. That halves the messages for the
//! writes of one client. An older release never sets the mark.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};

use super::Consensus;
use super::message_fields::IDLE_MARK;
use super::units::{LogIndex, Term};

/// Time after which an idle follower gets the commit index without a further append. Its serializable reads lag that much more.
const MAX_IDLE_LAG_MS: u64 = 2;

#[derive(Debug, Default)]
struct Follower {
    /// Highest commit index in an append or heartbeat.
    sent_commit: LogIndex,
    is_idle: bool,
}

/// The commit indexes that the leader has sent in its term.
#[derive(Debug, Default)]
pub(super) struct Announcements {
    term: Term,
    followers: BTreeMap<u64, Follower>,
    /// Time at which the idle followers get the commit index that they lack.
    deadline_ms: Option<u64>,
}

impl Announcements {
    pub(super) fn deadline_ms(&self) -> Option<u64> {
        self.deadline_ms
    }

    pub(super) fn note_received(&mut self, message: &Message) {
        let Some(follower) = self.followers.get_mut(&message.from) else {
            return;
        };
        let kind = message.get_msg_type();
        if kind == MessageType::MsgAppendResponse {
            follower.is_idle = message.commit_term == IDLE_MARK;
        } else if kind == MessageType::MsgPropose || kind == MessageType::MsgReadIndex {
            follower.is_idle = false;
        }
    }

    pub(super) fn note_sent(&mut self, messages: &[Message]) {
        for message in messages {
            if matches!(message.get_msg_type(), MessageType::MsgAppend | MessageType::MsgHeartbeat)
                && let Some(follower) = self.followers.get_mut(&message.to)
            {
                follower.sent_commit = follower.sent_commit.max(message.commit);
            }
        }
    }
}

impl Consensus {
    /// Sends the commit index to the followers that have not received it in an append.
    pub(super) fn announce_commit(&mut self) {
        if !self.is_leader() || self.announcements.term != self.node.raft.term {
            self.announcements = Announcements {
                term: self.node.raft.term,
                ..Announcements::default()
            };
        }
        if !self.is_leader() {
            return;
        }
        let raft = &mut self.node.raft;
        let lag_ms = MAX_IDLE_LAG_MS.min(self.options.batch_delay_ms);
        let deadline_ms = self.announcements.deadline_ms.take().unwrap_or(self.now_ms + lag_ms);
        let mut receivers = Vec::new();
        for (&id, _) in raft.prs().iter() {
            let follower = self.announcements.followers.entry(id).or_default();
            if id == raft.id || follower.sent_commit >= raft.raft_log.committed {
                continue;
            }
            if follower.is_idle && self.now_ms < deadline_ms {
                self.announcements.deadline_ms = Some(deadline_ms);
                continue;
            }
            // Recorded even if Raft holds the message back: a paused peer gets the index when it responds again.
            follower.sent_commit = raft.raft_log.committed;
            receivers.push(id);
        }
        for id in receivers {
            raft.send_append(id);
        }
    }

    /// Marks the acknowledgements among the drained `messages` if no client of this member waits for a commit.
    pub fn mark_idle(&self, messages: &mut [Message], may_have_watches: impl Fn() -> bool) {
        if self.proposals.waiting() > 0 || !self.reads.is_idle() {
            return;
        }
        for message in messages {
            if message.get_msg_type() == MessageType::MsgAppendResponse && !may_have_watches() {
                message.commit_term = IDLE_MARK;
            }
        }
    }
}
