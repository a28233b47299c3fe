//! Processing of Raft's Ready. Safety depends on the order of the steps, so they are kept in one function.

use raft::Storage;
use raft::eraftpb::{HardState, Message, MessageType};

use super::units::{LogIndex, ReadyNumber, Term};
use super::{Consensus, Persist};
use crate::wal::LogStart;

impl Consensus {
    pub(super) fn handle_ready(&mut self) {
        let mut ready = self.node.ready();
        let number = ReadyNumber(ready.number());
        let must_sync = ready.must_sync();

        for state in ready.take_read_states() {
            self.effects.reads.extend(self.reads.finish_round(&state.request_ctx, state.index));
        }

        let mut commits_conf = false;
        if let Some(hard_state) = ready.hs() {
            let scanned_index = self.delivery.note_commit(hard_state.commit);
            commits_conf = self.node.store().changes_conf_within(scanned_index, hard_state.commit) && !mutant!(LazyConfCommit);
            self.durability.note_hard_state(number, hard_state.clone());
        }
        if commits_conf {
            self.delivery.close_gate(number);
        }

        // These entries are already durable: Raft returns committed entries only from the persisted part of the log.
        self.delivery.deliver(ready.take_committed_entries(), &mut self.effects.apply);

        let mut messages = ready.take_messages();
        let mut held = ready.take_persisted_messages();
        // raft-rs holds all messages of a follower until the sync. A forwarded request does not depend on the local log.
        let is_request = |message: &mut Message| matches!(message.get_msg_type(), MessageType::MsgPropose | MessageType::MsgReadIndex);
        messages.extend(held.extract_if(.., is_request));
        // The response to a heartbeat depends only on the term. Behind slow syncs, it would cost a healthy leader its quorum.
        let awaits_sync = must_sync || commits_conf || !self.durability.is_idle();
        if awaits_sync && !mutant!(HoldHeartbeats) {
            for mut response in held.extract_if(.., |message| message.get_msg_type() == MessageType::MsgHeartbeatResponse) {
                // The leader takes this index as proof that the commit of a configuration change is durable (`leaving`).
                response.commit = response.commit.min(self.node.raft.raft_log.applied);
                messages.push(response);
            }
        }
        if !self.durability.is_vote_durable() {
            // Rule 3: after a change of term or vote, all messages are held until the sync completes. This includes a leader's messages and
            // the messages of later Readies.
            held.extend(messages);
        } else {
            self.announcements.note_sent(&messages);
            self.effects.messages.extend(messages);
        }

        if mutant!(SendBeforeSync) {
            self.effects.messages.append(&mut held);
        }

        let mut persist = Persist {
            number: number.0,
            ..Persist::default()
        };
        if !ready.snapshot().is_empty() {
            let metadata = ready.snapshot().get_metadata();
            let start = LogStart {
                index: metadata.index,
                term: metadata.term,
            };
            self.node.mut_store().reset(start);
            persist.snapshot = Some(start);
        }
        persist.entries = ready.take_entries();
        self.node.mut_store().append(&persist.entries);

        if mutant!(ApplyAtAppend) {
            let normal = |entry: &&raft::eraftpb::Entry| entry.get_entry_type() == raft::eraftpb::EntryType::EntryNormal;
            self.effects.apply.extend(persist.entries.iter().take_while(normal).cloned());
        }

        self.node.advance_append_async(ready);

        if must_sync || commits_conf {
            persist.hard_state = self.durability.take_hard_state();
            if persist.snapshot.is_some() && persist.hard_state.is_none() {
                // The log is reset, so the term and vote must be written again.
                persist.hard_state = Some(self.node.raft.hard_state());
            }
            if mutant!(DropHardState) && persist.snapshot.is_none() {
                persist.hard_state = None;
            }
            self.effects.persist.push(persist);
            if mutant!(CountBeforeSync) {
                self.node.on_persist_ready(number.0);
            }
            self.durability.await_write(number, held);
        } else if self.durability.is_idle() {
            // No write is needed or in flight. A new commit index needs no sync because it can be relearned.
            self.effects.messages.extend(held);
            self.node.on_persist_ready(number.0);
        } else {
            self.durability.await_earlier_writes(number, held);
        }
    }

    /// Takes the latest unwritten hard state. It is written during graceful shutdown to preserve the commit index.
    pub(crate) fn take_lazy_hard_state(&mut self) -> Option<HardState> {
        self.durability.take_hard_state()
    }

    /// Returns the term at `index`, or `None` if the index is outside the log.
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        self.node.store().term(index).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Consensus, Input, Options, fuzzing};
    use raft::eraftpb::ConfState;

    /// A sole voter elects itself within one call, and has a learner to send to.
    fn sole_voter_with_a_learner() -> Consensus {
        let options = Options {
            id: 1,
            boot: 1,
            heartbeat_ticks: 2,
            election_ticks: 20,
            max_inflight: 64,
            max_message_bytes: 1 << 20,
            linger_ticks: 100,
            max_unapplied_bytes: 1 << 20,
            batch_delay_ms: 0,
            seed: 7,
            witness: false,
        };
        fuzzing::bootstrapped(options, ConfState::from((vec![1], vec![2]))).unwrap()
    }

    #[test]
    fn rule_3_nothing_of_a_new_term_is_sent_before_the_term_is_durable() {
        let mut core = sole_voter_with_a_learner();
        core.step(Input::Campaign);
        let first = core.drain();
        assert!(core.is_leader());
        assert!(first.messages.is_empty(), "sent before the sync: {:?}", first.messages);
        // Later Readies must not send messages before the sync either.
        core.step(Input::Tick);
        core.step(Input::Tick);
        let second = core.drain();
        assert!(second.messages.is_empty(), "sent before the sync: {:?}", second.messages);
        for unit in first.persist.iter().chain(&second.persist) {
            core.step(Input::Persisted(unit.number));
        }
        assert!(!core.drain().messages.is_empty());
    }
}
