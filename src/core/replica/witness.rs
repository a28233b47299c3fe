//! Snapshots for witnesses. See `consensus::witness` for the protocol.

use super::{Fatal, Job, Replica};
use crate::consensus::{Input, View};
use crate::state::command::MemberRecord;

/// State of the work for witnesses.
#[derive(Debug, Default)]
pub(super) struct Witnesses {
    /// Receivers of the snapshots in flight, once per snapshot.
    receivers: Vec<u64>,
    /// The member table at the last refresh.
    members: Vec<MemberRecord>,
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
}
