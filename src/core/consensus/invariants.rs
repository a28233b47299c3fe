//! Checks of the bookkeeping. Debug builds, and therefore the simulation, run them after each step and each drain.
//!
//! Each check takes constant time, and holds for every message of a peer. `validate` rejects wrong messages.

use raft::Storage;

use super::Consensus;

impl Consensus {
    /// Panics in a debug build if the bookkeeping is inconsistent.
    pub(super) fn debug_assert_invariants(&self) {
        // These bugs test the oracles of the simulation, so they must reach them.
        let tests_oracle = mutant!(ApplyAtAppend, CompactTooFar, NewSequence);
        if cfg!(debug_assertions) && !tests_oracle {
            self.assert_invariants();
        }
    }

    fn assert_invariants(&self) {
        let raft = &self.node.raft;
        let log = &raft.raft_log;
        self.durability.assert_invariants();
        self.delivery.assert_invariants(log.committed);
        self.elections.assert_invariants();
        self.clock.assert_invariants(raft.term, self.now_ms);
        self.proposals.assert_invariants();
        log.store.assert_invariants(self.delivery.settled_index());
        if let Some(number) = self.delivery.awaited_ready() {
            assert!(self.durability.is_pending(number), "no sync will open the gate of {number:?}");
        }
        assert!(
            log.applied <= self.delivery.applied_index(),
            "Raft is ahead of the state machine: {:?}",
            self.delivery
        );
        // Until the next drain, Raft can be ahead of these copies.
        if !self.node.has_ready() {
            assert_eq!(self.durability.term_and_vote(), (raft.term, raft.vote), "a term or vote was missed");
            assert_eq!(
                log.store.last_index(),
                Ok(log.unstable.offset - 1),
                "the cache differs from the log"
            );
        }
    }
}

#[cfg(test)]
#[cfg(debug_assertions)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use raft::eraftpb::{Entry, HardState};

    use super::super::units::ReadyNumber;
    use super::super::{Consensus, Input, fuzzing};

    /// Returns the panic of the step that follows a bug.
    fn panic_after(bug: impl FnOnce(&mut Consensus)) -> String {
        let mut core = fuzzing::initial_member().unwrap();
        core.step(Input::Tick);
        core.drain();
        bug(&mut core);
        let panic = catch_unwind(AssertUnwindSafe(|| core.step(Input::Load { is_busy: false }))).expect_err("the check fails");
        *panic.downcast::<String>().unwrap()
    }

    #[test]
    fn step_detects_wrong_bookkeeping() {
        let number = ReadyNumber(7);
        let entries = [Entry {
            index: 2,
            term: 1,
            ..Entry::default()
        }];
        let new_term = HardState {
            term: 2,
            ..HardState::default()
        };
        let cases = [
            (
                panic_after(|core| core.durability.await_earlier_writes(number, Vec::new())),
                "no sync will release",
            ),
            (
                panic_after(|core| core.durability.note_hard_state(number, new_term)),
                "no sync covers",
            ),
            (panic_after(|core| core.delivery.close_gate(number)), "no sync will open"),
            (
                panic_after(|core| core.delivery.note_delivered(&entries)),
                "ahead of the commit index",
            ),
            (panic_after(|core| core.clock.run(2, 0)), "the clock starts after"),
            (panic_after(|core| core.node.mut_store().append(&entries)), "the cache differs"),
        ];
        for (panic, expected) in cases {
            assert!(panic.contains(expected), "{expected}: {panic}");
        }
    }
}
