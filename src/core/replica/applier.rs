//! Applies committed entries to the state machine and collects the results. The owner does no other work on the state while entries wait.

use raft::eraftpb::{ConfChangeV2, ConfState, Entry};

use super::ApplyProgress;
use crate::state::auth::AccountChange;
use crate::state::lease::LeaseChange;
use crate::state::outcome::CommandResult;
use crate::state::{ConfDecision, MAX_BATCH_RECORDS, ProposalId, State, StateError};

/// The state machine for one boot of a member.
pub struct Applier {
    /// The replicated state.
    pub state: State,
    id: u64,
    boot: u64,
    settled: Vec<u64>,
}

/// Results of applying entries.
#[derive(Debug, Default)]
pub struct ApplyResults {
    /// Lease changes. They must reach the replica before a grant is acknowledged, because a renewal can follow immediately.
    pub leases: Vec<LeaseChange>,
    /// Results of local proposals by sequence number. Writes are acknowledged only from these results (rule 1).
    pub answers: Vec<(u64, CommandResult)>,
    /// Changes of users, roles and tokens. Every member logs them, regardless of the proposer.
    pub accounts: Vec<AccountChange>,
}

impl Applier {
    /// Creates the applier for boot `boot` of member `id`.
    pub fn new(mut state: State, id: u64, boot: u64) -> Applier {
        state.set_member(id);
        Applier {
            state,
            id,
            boot,
            settled: Vec::new(),
        }
    }

    /// Applies a [run](crate::state::run_length) of entries. Calls `pulse` to report progress, because an entry holds many commands and
    /// a command can change millions of keys.
    ///
    /// # Errors
    /// A local failure, which is fatal for this member.
    pub fn apply(&mut self, run: &[Entry], pulse: &dyn Fn()) -> Result<ApplyResults, StateError> {
        let results = self.state.apply_watched(run, pulse)?;
        Ok(self.sort_out(results))
    }

    /// Like [`apply`](Self::apply), but leaves the rest of a run that changes many records. Also returns the number of applied entries.
    ///
    /// A batch needs several times the memory of its records, and one run of a replay or of a lagging member can delete all keys.
    pub fn apply_part(&mut self, run: &[Entry], pulse: &dyn Fn()) -> Result<(ApplyResults, usize), StateError> {
        let results = self.state.apply_within(run, MAX_BATCH_RECORDS, pulse)?;
        let applied_index = self.state.reader().applied_index();
        Ok((self.sort_out(results), run.partition_point(|entry| entry.index <= applied_index)))
    }

    /// Validates a configuration change. The caller must apply the returned change to Raft immediately (rule 22) and pass the result to
    /// [`finish_conf`](Self::finish_conf). Returns `None` if the state rejects the change, which completes the entry.
    ///
    /// # Errors
    /// See [`apply`](Self::apply).
    pub fn begin_conf(&mut self, entry: &Entry) -> Result<Option<ConfChangeV2>, StateError> {
        match self.state.begin_conf(entry)? {
            ConfDecision::Apply(change) => Ok(Some(change)),
            ConfDecision::Refuse => {
                let unchanged = self.state.applied().conf_state;
                self.state.finish_conf(entry, unchanged)?;
                Ok(None)
            }
        }
    }

    /// Stores the resulting Raft configuration at the entry's index.
    ///
    /// # Errors
    /// See [`apply`](Self::apply).
    pub fn finish_conf(&mut self, entry: &Entry, conf_state: ConfState) -> Result<(), StateError> {
        self.state.finish_conf(entry, conf_state).map(drop)
    }

    /// Returns the apply progress since the last report.
    pub fn report(&mut self) -> ApplyProgress {
        ApplyProgress {
            index: self.state.applied().index,
            cluster_time_ms: self.state.reader().cluster_time_ms(),
            settled: std::mem::take(&mut self.settled),
            hash_report: self.state.take_hash_report(self.id),
        }
    }

    fn sort_out(&mut self, results: Vec<(ProposalId, CommandResult)>) -> ApplyResults {
        let is_own = |id: &ProposalId| id.member == self.id && id.boot == self.boot;
        let answers: Vec<(u64, CommandResult)> = results
            .into_iter()
            .filter(|(id, _)| is_own(id))
            .map(|(id, outcome)| (id.seq, outcome))
            .collect();
        self.settled.extend(answers.iter().map(|&(seq, _)| seq));
        ApplyResults {
            leases: self.state.take_lease_changes(),
            answers,
            accounts: self.state.take_account_changes(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv_store::MemoryStore;
    use crate::testing::fixtures::{entry_of, put_of, single_member};
    use std::sync::Arc;

    fn puts(index: u64, numbers: std::ops::Range<u64>) -> Entry {
        entry_of(index, numbers.start, numbers.map(|seq| put_of(seq.to_string())))
    }

    #[test]
    fn batch_ends_after_the_entry_that_fills_it() {
        let state = single_member(Arc::new(MemoryStore::new())).unwrap();
        let next = state.applied().index + 1;
        let mut applier = Applier::new(state, 1, 1);
        let many = MAX_BATCH_RECORDS as u64 / 2;
        let run = [puts(next, 1..2), puts(next + 1, 2..many + 2), puts(next + 2, many + 2..many + 3)];
        let (results, count) = applier.apply_part(&run, &|| {}).unwrap();
        assert_eq!((results.answers.len() as u64, count), (many + 1, 2));
        let (results, count) = applier.apply_part(&run[count..], &|| {}).unwrap();
        assert_eq!((results.answers.len(), count), (1, 1));
    }
}
