//! Application of committed entries before the local sync.
//!
//! raft-rs returns a committed entry only after it is durable locally, so one slow disk would delay all requests to its member. A committed
//! entry is durable on a quorum and never changes. A member that applies it early and crashes restarts like a lagging follower.
//!
//! *Invariants*
//! - The caller must not make the state durable beyond [`View::persisted_index`](super::View::persisted_index) (rule 7).
//! - Configuration changes, and all entries after them, wait for the sync.
//! - Raft still returns these entries after the sync. `handle_ready` skips them, and they stay cached until then.

use raft::eraftpb::{Entry, EntryType};

use super::{Consensus, MAX_COMMITTED_BYTES};

impl Consensus {
    /// Takes the committed entries that follow those of the last [`drain`](Self::drain), up to the first entry that `needs_sync`.
    pub fn take_unsynced(&mut self, needs_sync: impl Fn(&Entry) -> bool) -> Vec<Entry> {
        let (after, committed) = (self.delivery.taken_index(), self.node.raft.raft_log.committed);
        let is_changing = self.delivery.awaited_ready().is_some() || !self.is_bound() || self.is_installing();
        if after >= committed || is_changing || after + 1 < self.node.store().first_cached() {
            return Vec::new();
        }
        let mut bytes = 0;
        let entries = self.node.store().cached_after(after).take_while(|entry| {
            let has_space = bytes < MAX_COMMITTED_BYTES;
            bytes += entry.data.len() as u64;
            has_space && entry.index <= committed && entry.get_entry_type() == EntryType::EntryNormal && !needs_sync(entry)
        });
        let entries: Vec<Entry> = entries.cloned().collect();
        self.delivery.note_delivered(&entries);
        entries
    }
}
