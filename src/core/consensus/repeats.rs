//! Entries are sent to a peer again only after a rejection or a reported loss.
//!
//! raft-rs takes the response to a heartbeat as a sign that its probe was lost, and repeats the probe. But that response overtakes the
//! acknowledgement of entries that wait for a slow link or disk. A repetition therefore loses the entries that were already sent. The
//! remaining append follows the last of them, so a peer that lacks them rejects it.
//!
//! Each resulting append is one that Raft could have sent itself, so safety does not depend on this module.

use raft::ProgressState;
use raft::eraftpb::{Message, MessageType};

use super::Consensus;
use super::units::LogIndex;

impl Consensus {
    /// Corrects and shortens the outgoing appends.
    pub(super) fn omit_sent_entries(&mut self) {
        let raft = &self.node.raft;
        self.effects.messages.retain_mut(|message| {
            if message.get_msg_type() != MessageType::MsgAppend {
                return true;
            }
            // raft-rs 0.7 adds entries to an empty append of the same Ready, even if it has gone back in the log since.
            if let Some(previous) = message.entries.first().map(|first| first.index - 1)
                && previous != message.index
            {
                let log_term = raft.raft_log.term(previous).unwrap_or(0);
                // The log was compacted since, or another leader can have changed it.
                if log_term == 0 || message.term != raft.term {
                    return false;
                }
                (message.index, message.log_term) = (previous, log_term);
            }
            self.sent.shorten(message, self.tick);
            true
        });
    }

    /// Steps the response to the heartbeat of a read round. raft-rs would send an append to a peer with entries in flight, or build a whole
    /// probe for a lagging one. That finds losses, for which the peer's first response in a tick is enough.
    pub(super) fn step_without_append(&mut self, response: Message) -> raft::Result<()> {
        let peer = response.from;
        let Some(progress) = self.node.raft.mut_prs().get_mut(peer) else {
            return self.node.step(response);
        };
        let was_paused = progress.paused;
        // raft-rs sends nothing in this state. A response of the current term does not change the state.
        let state = std::mem::replace(&mut progress.state, ProgressState::Snapshot);
        let stepped = self.node.step(response);
        if let Some(progress) = self.node.raft.mut_prs().get_mut(peer) {
            progress.state = state;
            progress.paused = was_paused;
        }
        stepped
    }

    /// Returns the part of a peer's progress that a rejection changes, unless Raft ignores it.
    pub(super) fn position_of(&self, peer: u64) -> Option<(ProgressState, LogIndex)> {
        self.node.raft.prs().get(peer).map(|progress| (progress.state, progress.next_idx))
    }

    /// Called after Raft has processed the rejection of an append that followed `index`. `before` is the earlier position of the peer.
    pub(super) fn note_rejection(&mut self, peer: u64, index: LogIndex, before: Option<(ProgressState, LogIndex)>) {
        // Raft has gone back in the log, or it does not track the peer (`leaving`).
        if before.is_none() || before != self.position_of(peer) {
            return self.sent.note_loss(peer);
        }
        // Raft does not know the shortened appends, so it has ignored their rejection.
        let Some(since_tick) = self.sent.shortened_since(peer, index) else {
            return;
        };
        // One gap causes a burst of rejections, of which the first has started this run.
        if self.tick < since_tick + self.options.heartbeat_ticks as u64 {
            return;
        }
        // The peer would drop the entries again.
        if self.health.reports_saturation(peer) {
            return;
        }
        self.sent.note_loss(peer);
        if let Some(progress) = self.node.raft.mut_prs().get_mut(peer) {
            progress.resume();
            self.node.raft.send_append(peer);
        }
    }
}
