//! The delivery of committed entries to the state machine.
//!
//! *Invariants*
//! - Each entry is delivered once and in order, although Raft still returns the entries that were taken before their sync (`unsynced`).
//! - Only committed entries are delivered and applied.
//! - While the commit of a configuration change is not durable, all entries that Raft returns wait behind a gate.

use raft::eraftpb::Entry;

use super::units::{LogIndex, ReadyNumber};

/// Committed entries that wait until a Ready is durable.
#[derive(Debug)]
struct ConfGate {
    /// The last Ready that committed a configuration change.
    ready: ReadyNumber,
    entries: Vec<Entry>,
}

/// The positions of the entries on their way from Raft's commit index to the state machine.
#[derive(Debug)]
pub(super) struct Delivery {
    /// Highest commit index that was scanned for configuration changes.
    scanned_index: LogIndex,
    /// Last committed index that Raft returned.
    returned_index: LogIndex,
    /// Last index that was taken for the state machine, including the entries behind the gate.
    delivered_index: LogIndex,
    /// Applied index of the state machine. It is ahead of `delivered_index` after a snapshot.
    applied_index: LogIndex,
    gate: Option<ConfGate>,
}

impl Delivery {
    pub(super) fn new(applied_index: LogIndex, commit_index: LogIndex) -> Delivery {
        Delivery {
            scanned_index: commit_index,
            returned_index: applied_index,
            delivered_index: applied_index,
            applied_index,
            gate: None,
        }
    }

    /// Records a commit index. Returns the previous one, after which the caller scans for configuration changes.
    pub(super) fn note_commit(&mut self, commit_index: LogIndex) -> LogIndex {
        let previous = self.scanned_index;
        self.scanned_index = previous.max(commit_index);
        previous
    }

    /// Holds all further entries until `ready` is durable.
    pub(super) fn close_gate(&mut self, ready: ReadyNumber) {
        let entries = self.gate.take().map_or_else(Vec::new, |gate| gate.entries);
        self.gate = Some(ConfGate { ready, entries });
    }

    /// Appends the held entries to `apply` if the Ready of the gate is durable.
    pub(super) fn maybe_open_gate(&mut self, durable: ReadyNumber, apply: &mut Vec<Entry>) {
        if let Some(gate) = self.gate.take_if(|gate| gate.ready <= durable) {
            apply.extend(gate.entries);
        }
    }

    /// Returns the Ready for which the gate waits.
    pub(super) fn awaited_ready(&self) -> Option<ReadyNumber> {
        self.gate.as_ref().map(|gate| gate.ready)
    }

    pub(super) fn first_held_index(&self) -> Option<LogIndex> {
        self.gate.as_ref()?.entries.first().map(|entry| entry.index)
    }

    /// Appends the committed entries of a Ready to `apply`, unless they are already delivered or must wait.
    pub(super) fn deliver(&mut self, mut committed: Vec<Entry>, apply: &mut Vec<Entry>) {
        let Some(last) = committed.last() else { return };
        self.returned_index = last.index;
        committed.retain(|entry| entry.index > self.delivered_index);
        self.note_delivered(&committed);
        match &mut self.gate {
            Some(gate) => gate.entries.extend(committed),
            None => apply.extend(committed),
        }
    }

    /// Records entries that were taken for the state machine.
    pub(super) fn note_delivered(&mut self, entries: &[Entry]) {
        if let Some(last) = entries.last() {
            self.delivered_index = last.index;
        }
    }

    pub(super) fn note_applied(&mut self, index: LogIndex) {
        self.applied_index = self.applied_index.max(index);
    }

    pub(super) fn applied_index(&self) -> LogIndex {
        self.applied_index
    }

    pub(super) fn is_applying(&self) -> bool {
        self.delivered_index > self.applied_index
    }

    /// Returns the index up to which the state machine needs no further entry.
    pub(super) fn taken_index(&self) -> LogIndex {
        self.delivered_index.max(self.applied_index)
    }

    /// Returns the index up to which neither Raft nor the state machine needs the cached entries.
    pub(super) fn settled_index(&self) -> LogIndex {
        self.applied_index.min(self.returned_index)
    }

    pub(super) fn assert_invariants(&self, commit_index: LogIndex) {
        assert!(self.returned_index <= self.delivered_index, "an entry was not delivered: {self:?}");
        assert!(
            self.taken_index().max(self.scanned_index) <= commit_index,
            "the delivery is ahead of the commit index {commit_index}: {self:?}"
        );
        if let Some(last) = self.gate.as_ref().and_then(|gate| gate.entries.last()) {
            assert_eq!(last.index, self.delivered_index, "an entry has overtaken a configuration change");
        }
    }
}
