//! Checks that no member serves requests with an authentication state that it could know to be outdated (rule 31).

use std::collections::BTreeMap;

use metcd_core::consensus::Consensus;
use metcd_core::state::StateReader;
use metcd_core::state::command::{Body, EntryPayload};
use prost::Message as _;
use raft::eraftpb::{Entry, EntryType};

#[derive(Default)]
pub struct AuthOracle {
    /// The term of each committed authentication change, by index. Each acknowledged change is among them.
    committed: BTreeMap<u64, u64>,
    /// The highest auth revision with which each member has served requests, across restarts.
    served: BTreeMap<u64, u64>,
}

impl AuthOracle {
    pub fn note_committed(&mut self, entries: &[Entry]) {
        for entry in entries.iter().filter(|entry| entry.get_entry_type() == EntryType::EntryNormal) {
            let commands = EntryPayload::decode(entry.data.clone()).unwrap().commands;
            if commands.iter().any(|command| matches!(command.body, Some(Body::Auth(_)))) {
                self.committed.insert(entry.index, entry.term);
            }
        }
    }

    /// Checks a member that would authorize a request with its local state now.
    pub fn check_serving(&mut self, member: u64, state: &StateReader, log: &Consensus) -> Result<(), String> {
        let (_, revision) = state.auth();
        if let Some(earlier) = self.served.insert(member, revision).filter(|&earlier| earlier > revision) {
            return Err(format!(
                "n{member} serves with auth revision {revision} after it served with {earlier}"
            ));
        }
        // The start of the log can be a snapshot that the member has neither installed nor acknowledged.
        let is_in_log = |index, term| log.term_at(index) == Some(term) && log.term_at(index - 1).is_some();
        match self
            .committed
            .range(state.applied_index() + 1..)
            .find(|&(&index, &term)| is_in_log(index, term))
        {
            Some((index, _)) => Err(format!(
                "n{member} serves without the committed authentication change at index {index} of its log"
            )),
            None => Ok(()),
        }
    }
}
