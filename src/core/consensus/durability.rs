//! The Readies that wait for a sync of the log, with their messages (rules 2 and 3).
//!
//! *Invariants*
//! - Readies complete in order. One that writes nothing completes with its predecessor, so the oldest pending Ready has a write.
//! - An unsynced term or vote belongs to a pending Ready.
//! - An unwritten hard state has the latest term and vote.

use std::collections::VecDeque;

use raft::eraftpb::{HardState, Message};

use super::units::{ReadyNumber, Term};

#[derive(Debug)]
struct PendingReady {
    number: ReadyNumber,
    has_write: bool,
    /// Messages to send when the Ready is durable.
    held: Vec<Message>,
}

/// The part of Raft's output that is not durable yet.
#[derive(Debug)]
pub(super) struct Durability {
    pending: VecDeque<PendingReady>,
    /// Term and vote of the latest hard state.
    term_and_vote: (Term, u64),
    /// The Ready that last changed the term or vote, until it is durable.
    unsynced_vote: Option<ReadyNumber>,
    /// The latest hard state, until a batch takes it. If only its commit index has changed, it gets a separate sync only for a
    /// configuration change.
    unwritten: Option<HardState>,
}

impl Durability {
    pub(super) fn new(recovered: &HardState) -> Durability {
        Durability {
            pending: VecDeque::new(),
            term_and_vote: (recovered.term, recovered.vote),
            unsynced_vote: None,
            unwritten: None,
        }
    }

    /// Records the hard state of a Ready.
    pub(super) fn note_hard_state(&mut self, number: ReadyNumber, hard_state: HardState) {
        let term_and_vote = (hard_state.term, hard_state.vote);
        if term_and_vote != self.term_and_vote {
            self.term_and_vote = term_and_vote;
            self.unsynced_vote = Some(number);
        }
        self.unwritten = Some(hard_state);
    }

    pub(super) fn take_hard_state(&mut self) -> Option<HardState> {
        self.unwritten.take()
    }

    pub(super) fn term_and_vote(&self) -> (Term, u64) {
        self.term_and_vote
    }

    pub(super) fn is_vote_durable(&self) -> bool {
        self.unsynced_vote.is_none()
    }

    /// Whether no write is in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    /// Holds the messages of a Ready until its write is durable.
    pub(super) fn await_write(&mut self, number: ReadyNumber, held: Vec<Message>) {
        self.pending.push_back(PendingReady {
            number,
            has_write: true,
            held,
        });
    }

    /// Holds the messages of a Ready without a write until the writes in flight are durable.
    pub(super) fn await_earlier_writes(&mut self, number: ReadyNumber, held: Vec<Message>) {
        self.pending.push_back(PendingReady {
            number,
            has_write: false,
            held,
        });
    }

    /// Records that all writes up to `synced` are durable, and appends the released messages. Returns the last completed Ready.
    pub(super) fn complete(&mut self, synced: ReadyNumber, messages: &mut Vec<Message>) -> ReadyNumber {
        let mut completed = synced;
        while let Some(ready) = self.pending.front_mut()
            && (ready.number <= synced || !ready.has_write)
        {
            completed = completed.max(ready.number);
            messages.append(&mut ready.held);
            self.pending.pop_front();
        }
        self.unsynced_vote.take_if(|number| *number <= completed);
        completed
    }

    /// Whether a sync will complete this Ready.
    pub(super) fn is_pending(&self, number: ReadyNumber) -> bool {
        let ends = self.pending.front().zip(self.pending.back());
        ends.is_some_and(|(oldest, newest)| oldest.number <= number && number <= newest.number)
    }

    pub(super) fn assert_invariants(&self) {
        if let Some(oldest) = self.pending.front() {
            assert!(oldest.has_write, "no sync will release the messages of {:?}", oldest.number);
        }
        if let Some(number) = self.unsynced_vote {
            assert!(self.is_pending(number), "no sync covers the term and vote of {number:?}");
        }
        if let Some(unwritten) = &self.unwritten {
            assert_eq!((unwritten.term, unwritten.vote), self.term_and_vote, "outdated hard state");
        }
    }
}
