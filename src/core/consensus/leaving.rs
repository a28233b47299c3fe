//! Safe shutdown of removed members.
//!
//! raft-rs stops tracking a member when its removal is applied, so the member would never learn that the removal is committed. This affects
//! the cluster: a peer that has not learned of the commit either still uses the old configuration and can need the member's vote. A member
//! that stops before the commit is on its disk also restarts as a voter. Therefore:
//!
//! - The leader keeps replicating to the member until it acknowledges the commit of its removal, for at most
//!   [`Options::linger_ticks`](super::Options::linger_ticks).
//! - The removal notice, which stops the member permanently, is sent only after the commit of the removal is durable on a majority of the
//!   remaining voters. Any later leader needs votes from that majority and learns of the commit. Only the leader can verify this
//!   ([`Consensus::knows_the_departed`]), so followers query it (`replica::admission`).
//! - A member that receives the notice before it has applied its removal keeps running while it has a leader, because the commit is in
//!   flight.
//! - A member that has applied its removal keeps running until it receives the notice.
//!
//! The leader verifies durability in one of two ways. If it applied the removal as leader, it uses the commit indexes in acknowledgements:
//! an acknowledgement that covers a configuration change is sent only after that commit index is durable (`ready`). If it applied the
//! removal before its election, it waits for a commit in its own term. Each follower that acknowledged that entry wrote it atomically with
//! a commit index that covers the removal.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};
use raft::{GetEntriesContext, StateRole};

use super::Consensus;
use super::units::{LogIndex, Term, Tick};

/// The leader's replication state for a removed member.
#[derive(Debug)]
struct Departing {
    term: Term,
    since_tick: Tick,
    /// Commit index that the member must learn, at or slightly after its removal.
    target: LogIndex,
    /// Highest index known to be in the member's log.
    matched: LogIndex,
    acknowledged: bool,
}

/// State of removals in progress.
#[derive(Debug, Default)]
pub(super) struct Leaving {
    departing: BTreeMap<u64, Departing>,
    /// The local configuration no longer contains this member.
    is_out: bool,
    /// Tick of the first removal notice from a peer.
    notified_at: Option<Tick>,
    ticks: usize,
}

impl Consensus {
    /// Returns the removed members that this leader still replicates to. They must not receive a removal notice yet.
    pub fn leaving(&self) -> Vec<u64> {
        self.leaving.departing.keys().copied().collect()
    }

    /// Whether this member is the leader and can confirm that removed members outside [`leaving`](Self::leaving) are no longer needed.
    pub(crate) fn knows_the_departed(&self) -> bool {
        self.is_leader() && self.node.raft.commit_to_current_term()
    }

    /// Whether this member was removed and can safely stop permanently.
    pub fn has_left(&self) -> bool {
        let Some(notified_at) = self.leaving.notified_at else {
            return false;
        };
        let waited = self.tick - notified_at;
        let is_alone = waited >= self.options.election_ticks as u64 && !self.is_led();
        self.leaving.is_out || is_alone || waited >= self.options.linger_ticks
    }

    /// Records a removal notice from a peer.
    pub(super) fn handle_removal_notice(&mut self) {
        if self.leaving.notified_at.is_none() {
            self.leaving.notified_at = Some(self.tick);
        }
    }

    /// Records whether the local configuration contains this member.
    pub(super) fn note_own_membership(&mut self) {
        let prs = self.node.raft.prs();
        // A joining member has an empty configuration.
        let is_out = prs.get(self.options.id).is_none() && prs.iter().next().is_some();
        if is_out && !self.leaving.is_out {
            tracing::info!(
                id = self.options.id,
                "this member was removed, it stops when the leader confirms that its vote is no longer needed"
            );
        }
        self.leaving.is_out = is_out;
    }

    /// Returns the ID and match index of each member before a configuration change. Empty except on the leader.
    pub(super) fn matched_before_change(&self) -> Vec<(u64, LogIndex)> {
        if self.node.raft.state != StateRole::Leader {
            return Vec::new();
        }
        let peers = self.node.raft.prs().iter();
        peers.map(|(&id, progress)| (id, progress.matched)).collect()
    }

    /// Starts tracking the members that a configuration change removed.
    pub(super) fn note_departures(&mut self, before: Vec<(u64, LogIndex)>) {
        let raft = &self.node.raft;
        for (id, matched) in before {
            if id != self.options.id && raft.prs().get(id).is_none() {
                let departing = Departing {
                    term: raft.term,
                    since_tick: self.tick,
                    target: raft.raft_log.committed,
                    matched,
                    acknowledged: false,
                };
                self.leaving.departing.insert(id, departing);
            }
        }
    }

    /// Processes a response from a removed member, which raft-rs no longer tracks.
    pub(super) fn note_departing(&mut self, message: &Message) {
        let Some(departing) = self.leaving.departing.get_mut(&message.from) else {
            return;
        };
        let kind = message.get_msg_type();
        if message.term != departing.term || !matches!(kind, MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse) {
            return;
        }
        if kind == MessageType::MsgAppendResponse {
            departing.matched = if message.reject {
                departing.matched.min(message.reject_hint)
            } else {
                departing.matched.max(message.index)
            };
        }
        departing.acknowledged |= message.commit >= departing.target;
    }

    /// Replicates to removed members once per heartbeat, and stops tracking completed removals.
    pub(super) fn replicate_to_departing(&mut self) {
        if self.leaving.departing.is_empty() {
            return;
        }
        let (term, is_leader, now, timeout) = (self.node.raft.term, self.is_leader(), self.tick, self.options.linger_ticks);
        let mut departing = std::mem::take(&mut self.leaving.departing);
        departing.retain(|_, member| {
            let is_notified = member.acknowledged || now - member.since_tick >= timeout;
            let is_done = is_notified && self.is_commit_durable_on_quorum(member.target);
            is_leader && member.term == term && !is_done
        });
        self.leaving.ticks += 1;
        if self.leaving.ticks >= self.options.heartbeat_ticks {
            self.leaving.ticks = 0;
            for (&id, member) in &departing {
                self.replicate_to(id, member);
            }
        }
        self.leaving.departing = departing;
    }

    /// Whether a quorum has durably committed `target`. The leader counts because it has applied the change.
    fn is_commit_durable_on_quorum(&self, target: LogIndex) -> bool {
        let prs = self.node.raft.prs();
        let conf = prs.conf().to_conf_state();
        let knows = |id: &&u64| **id == self.options.id || prs.get(**id).is_some_and(|progress| progress.committed_index >= target);
        let has_majority = |voters: &[u64]| voters.iter().filter(knows).count() > voters.len() / 2;
        has_majority(&conf.voters) && (conf.voters_outgoing.is_empty() || has_majority(&conf.voters_outgoing))
    }

    /// Sends a heartbeat with the commit index capped at the member's match index, and the missing entries if they are cached. A member
    /// that lags further gets the removal notice after the leader's timeout.
    fn replicate_to(&mut self, id: u64, member: &Departing) {
        let log = &self.node.raft.raft_log;
        let message = |kind: MessageType, commit: LogIndex| {
            let mut message = Message {
                from: self.options.id,
                to: id,
                term: member.term,
                commit,
                ..Message::default()
            };
            message.set_msg_type(kind);
            message
        };
        let mut messages = vec![message(MessageType::MsgHeartbeat, member.matched.min(member.target))];
        // Do not request evicted entries: raft-rs treats unavailable entries as log corruption and panics.
        let is_cached = member.matched + 1 >= log.store.first_cached().max(log.store.start().index + 1);
        if member.matched < member.target
            && is_cached
            && let Ok(log_term) = log.term(member.matched)
            && let Ok(entries) = log.slice(
                member.matched + 1,
                member.target + 1,
                self.options.max_message_bytes,
                GetEntriesContext::empty(false),
            )
        {
            let mut append = message(MessageType::MsgAppend, member.target);
            (append.index, append.log_term) = (member.matched, log_term);
            append.set_entries(entries.into());
            messages.push(append);
        }
        self.effects.messages.extend(messages);
    }
}
