//! Invariant checks. Each oracle is small and independent of the implementation.

pub mod auth;
pub mod deletes;
pub mod history;
pub mod lease;
pub mod raft;
pub mod state;

use std::collections::BTreeSet;

use metcd_harness::oracles::floor::Floor;

use crate::plan::Micros;
pub use metcd_harness::oracles::linear;

/// All oracles of a run.
#[derive(Default)]
pub struct Oracle {
    pub auth: auth::AuthOracle,
    pub raft: raft::RaftOracle,
    pub state: state::StateOracle,
    pub history: history::History,
    pub deletes: deletes::Deletes,
    pub lease: lease::LeaseOracle,
    pub linear: linear::Linear,
    /// Members whose removal was requested.
    pub removals: BTreeSet<u64>,
    floor: Floor,
    fault: Option<String>,
}

impl Oracle {
    pub fn fault(&mut self, what: String) {
        self.fault.get_or_insert(what);
    }

    pub fn take_fault(&mut self) -> Option<String> {
        self.fault
            .take()
            .or_else(|| self.state.take_fault())
            .or_else(|| self.lease.take_fault())
    }

    /// Returns the highest revision in any response so far, a lower bound for later requests.
    pub fn floor(&self) -> u64 {
        self.floor.known()
    }

    /// Checks the revision of a linearizable response against `floor`, the lower bound when the request started. A change must exceed it.
    pub fn note_revision(&mut self, revision: u64, floor: u64, is_change: bool, what: &str) {
        if let Err(late) = self.floor.note(revision, floor, is_change, what) {
            self.fault(late);
        }
    }

    /// Runs the checks that need the complete history.
    pub fn check_end(&mut self) -> Result<linear::Checked, String> {
        self.history.check_end()?;
        self.deletes.check_end(&self.history)?;
        self.lease.check_end()?;
        self.linear.check()
    }
}

/// Formats a time in seconds.
pub fn at(time: Micros) -> String {
    format!("{:.6} s", time as f64 / 1e6)
}
