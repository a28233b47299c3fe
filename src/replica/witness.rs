//! Snapshots for witnesses, and the report of a witness that cannot transfer leadership. See `consensus::witness` for the protocol.

use super::{Fatal, Job, Replica};
use crate::consensus::{Input, View};
use crate::state::command::MemberRecord;

/// Election timeouts after which a witness that is still the leader logs an error.
const STUCK_TIMEOUTS: u64 = 5;

/// State of the work for witnesses.
#[derive(Debug, Default)]
pub(super) struct Witnesses {
    /// Receivers of the snapshots in flight, once per snapshot.
    receivers: Vec<u64>,
    /// The member table at the last refresh.
    members: Vec<MemberRecord>,
    /// Number of consecutive checks in which this witness was the leader.
    leading_ticks: u64,
}

impl Witnesses {
    /// Records the end of a snapshot transfer. Returns `false` if it was not a snapshot for a witness.
    pub(super) fn end_transfer(&mut self, to: u64) -> bool {
        let position = self.receivers.iter().position(|receiver| *receiver == to);
        position.map(|position| self.receivers.swap_remove(position)).is_some()
    }
}

impl<F> Replica<F> {
    /// Whether the member is a witness according to its record or its responses.
    pub(super) fn is_witness(&self, id: u64) -> bool {
        self.core.is_witness(id) || self.reader.members().iter().any(|member| member.id == id && member.witness)
    }

    pub(super) fn send_witness_snapshot(&mut self, to: u64) {
        let view = match self.reader.witness_view() {
            Ok(view) => Box::new(view),
            Err(error) => return self.jobs.push(Job::Stop(Fatal::new(error))),
        };
        if let Some(message) = self.core.begin_witness_snapshot(to, &view.applied) {
            self.witnesses.receivers.push(to);
            self.jobs.push(Job::SendSnapshot { message, view });
        }
    }

    /// Sends a changed member table to the witnesses, which need it to admit and reach their peers.
    pub(super) fn refresh_witnesses(&mut self, view: &View) {
        if !view.voters.iter().any(|id| self.core.is_witness(*id)) {
            return;
        }
        let members = self.reader.members();
        if members != self.witnesses.members {
            self.witnesses.members = members;
            self.core.step(Input::RefreshWitnesses);
        }
    }

    /// Logs an error if this witness remains the leader. Called on every tick.
    pub(super) fn check_witness_leadership(&mut self, view: &View) {
        let ticks = &mut self.witnesses.leading_ticks;
        *ticks = if self.core.is_leading_witness() { *ticks + 1 } else { 0 };
        if *ticks == STUCK_TIMEOUTS * self.options.election_ticks {
            tracing::error!(
                first_index = view.log_start.index + 1,
                "no reachable member has caught up from the log of this witness, the cluster is unavailable. Start the member that \
                 was running last"
            );
        }
    }
}
