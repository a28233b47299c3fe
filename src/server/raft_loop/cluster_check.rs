//! The result of comparing the cluster of this member with its configuration. `startup::cluster_check` computes it.

use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use metcd_setup::datadir::origin::{EtcdPast, Founding};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

/// Whether the check allows a member to serve keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum CheckState {
    /// The member has not had a leader since it started.
    #[default]
    Starting,
    /// The member rejects requests for keys and leases.
    Blocked,
    /// The member has had a leader and passed the check.
    #[serde(other)]
    Serving,
}

/// The part of the result that peers receive with the member table.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CheckReport {
    pub state: CheckState,
    /// The cluster that `metcd recover` replaced on this member.
    pub recovered_from: Option<u64>,
    /// The log has never contained an entry.
    pub is_unused: bool,
    /// See [`Origin::founding`](metcd_setup::datadir::origin::Origin::founding).
    pub founding: Option<Founding>,
    /// The ID of this member. Missing before 0.5.0.
    pub member: u64,
    /// The other clusters that take this member for one of theirs, and currently send requests to it. Missing before 0.5.0.
    pub reached_by: BTreeSet<u64>,
    /// Another cluster that lists the address of this member, and to which this member yields.
    pub listed_by: Option<u64>,
    /// Both clusters could write, so the data directory records the claim. Missing before 0.5.0.
    pub has_stored_claim: bool,
}

/// The latest result.
#[derive(Debug, Default)]
pub(crate) struct ClusterCheck {
    /// Lets requests skip the lock.
    is_blocked: AtomicBool,
    etcd_past: OnceLock<EtcdPast>,
    latest: RwLock<(CheckReport, Option<String>)>,
}

impl ClusterCheck {
    pub(crate) fn publish(&self, report: CheckReport, conflict: Option<String>) {
        if let Some(past) = report.founding.and_then(|founding| founding.etcd) {
            self.etcd_past.get_or_init(|| past);
        }
        let mut latest = self.latest.write();
        self.is_blocked.store(report.state == CheckState::Blocked, Ordering::Relaxed);
        *latest = (report, conflict);
    }

    pub(crate) fn report(&self) -> CheckReport {
        self.latest.read().0.clone()
    }

    /// Returns [`Founding::etcd`] without a lock.
    pub(crate) fn etcd_past(&self) -> Option<&EtcdPast> {
        self.etcd_past.get()
    }

    /// Describes the conflict and its remedy.
    pub(crate) fn conflict(&self) -> Option<String> {
        self.latest.read().1.clone()
    }

    /// Returns the conflict if it blocks requests.
    pub(crate) fn blocking_conflict(&self) -> Option<String> {
        self.is_blocked.load(Ordering::Relaxed).then(|| self.conflict()).flatten()
    }
}
