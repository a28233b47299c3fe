//! The results of the health check.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A resource for which the work of a member can wait. The numbers are part of the peer protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Resource {
    /// The process misses its ticks.
    Cpu = 1,
    /// Writes and syncs of the log.
    Disk = 2,
    /// Writes of the store.
    Store = 3,
    /// The links to the peers.
    Network = 4,
}

impl Resource {
    pub(super) const ALL: [Resource; 4] = [Resource::Cpu, Resource::Disk, Resource::Store, Resource::Network];

    /// Returns the name in the status and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Resource::Cpu => "cpu",
            Resource::Disk => "disk",
            Resource::Store => "store",
            Resource::Network => "network",
        }
    }
}

/// A resource of a running member that is slow or stalled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Impairment {
    /// ID of the impaired member.
    pub member: u64,
    pub resource: Resource,
    /// The resource makes no progress. Otherwise it is slow.
    pub stalled: bool,
    /// Duration so far.
    pub seconds: u64,
}

impl Impairment {
    /// Whether the member has measured the cause itself. A link has two ends, so its fault can be that of the peers.
    pub(super) fn is_local(&self) -> bool {
        self.resource != Resource::Network
    }

    /// Whether the disk or the store hangs.
    pub(crate) fn is_hung(&self) -> bool {
        self.stalled && self.is_local()
    }
}

impl fmt::Display for Impairment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Impairment { member, seconds, .. } = self;
        let state = if self.stalled { "stalled" } else { "slow" };
        let (subject, remedy) = match self.resource {
            Resource::Cpu => ("CPU", "its CPU limit, swapping and the load of its host"),
            Resource::Disk => ("disk", "the device and other programs that write to it"),
            Resource::Store => ("store", "its disk and its memory"),
            Resource::Network => ("peer network", "packet loss, the MTU, its peer URL and its peer port"),
        };
        write!(
            f,
            "the {subject} of member {member} has been {state} for {seconds} s: check {remedy}"
        )
    }
}

/// The step of a write that makes no progress although a leader exists. It is an effect of an [`Impairment`] of any member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Stall {
    #[error("the leader cannot commit its entries: check the logs, disks and peer connections of the voters")]
    Commit,
    #[error("this member makes no progress after entry {0}")]
    Apply(u64),
    #[error("this member cannot forward writes to the leader: check the peer URL and the peer port of the leader")]
    Forward,
}

/// The health of a member at its last tick.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HealthVerdict {
    /// At most one for each member. Only the leader knows those of its peers.
    pub impairments: Vec<Impairment>,
    /// The reason why this member is not ready.
    pub stall: Option<Stall>,
    /// The cluster can have changes that this member does not get, so its watches and waits must end.
    pub is_cut_off: bool,
}

impl HealthVerdict {
    /// Returns the impairment of a member.
    pub fn of(&self, member: u64) -> Option<Impairment> {
        self.impairments.iter().copied().find(|impairment| impairment.member == member)
    }
}
