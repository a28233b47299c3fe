//! A simulated machine. Its disk, identity and clock outlive its process.

use std::collections::BTreeMap;
use std::sync::Arc;

use metcd_storage::wal::memory::Disk;

use crate::node::Process;
use crate::plan::{Micros, SECOND};

/// Maximum clock rate, per mille of real time. Lease guarantees are checked against it.
pub const FASTEST_CLOCK: u64 = 1200;
/// Minimum clock rate.
pub const SLOWEST_CLOCK: u64 = 850;

/// A machine. Its slot is the member ID minus one. IDs and slots are never reused.
#[derive(Default)]
pub struct Machine {
    pub member: u64,
    pub incarnation: u64,
    pub name: String,
    /// The number in its peer URL. A successor can have that of its predecessor.
    pub address: u64,
    pub is_witness: bool,
    /// An initial member that runs the newest release from its first start.
    pub starts_upgraded: bool,
    /// Its heartbeat responses say nothing about its apply, like those of 0.7.0.
    pub omits_apply_report: bool,
    /// Slot of the member that this machine is replacing automatically.
    pub succeeds: Option<usize>,
    /// The process was running when the cluster accepted its successor.
    pub was_alive_when_succeeded: bool,
    pub boot: u64,
    pub disk: Disk,
    /// Complete snapshot files by index.
    pub snapshots: BTreeMap<u64, Arc<[u8]>>,
    pub process: Option<Box<Process>>,
    pub is_paused: bool,
    /// The process must not start.
    pub is_held: bool,
    /// Number of crash points until the process crashes, or 0 if no crash is planned.
    pub crash_points: u64,
    /// Events that reached a paused process.
    pub stalled: Vec<crate::world::Event>,
    pub clock: Clock,
    pub is_slow: bool,
    pub impaired: Impaired,
    pub rates: Rates,
    /// The size of the entries that peers have transmitted to this machine.
    pub received_bytes: u64,
    /// Ticks during the current pause.
    pub missed_ticks: u64,
    /// The disk has no space for snapshots.
    pub is_full: bool,
    pub trap: Trap,
    /// An injected fault corrupted or wiped the disk, so startup is allowed to fail.
    pub is_corrupted: bool,
    /// The member never returns, because it was removed, was wiped or failed to start.
    pub is_gone: bool,
}

/// A lasting impairment of a machine. See [`crate::impairments`].
#[derive(Debug, Default, Clone, Copy)]
pub struct Impaired {
    pub is_disk_hung: bool,
    pub is_store_hung: bool,
    pub sync_delay: Micros,
    pub is_throttled: bool,
    /// Snapshots and messages with commands are lost in both directions.
    pub loses_large: bool,
    pub loses_handover: bool,
    /// Bandwidth for the commands to each peer.
    pub bytes_per_second: Option<u64>,
}

/// The bytes per second at which a machine handles entries. Without a rate, their size costs no time.
#[derive(Debug, Default, Clone, Copy)]
pub struct Rates {
    /// From each peer to this machine.
    pub link: Option<u64>,
    pub log: Option<u64>,
    pub store: Option<u64>,
}

pub fn time_for(bytes: u64, rate: Option<u64>) -> Micros {
    rate.map_or(0, |rate| bytes * SECOND / rate)
}

impl Machine {
    /// Returns the feature level of the installed release. Initial members start at level 1 and are upgraded at a later boot, some of
    /// them by way of level 2. Joining members and witnesses run the newest release.
    pub fn level(&self, initial_members: u64) -> u32 {
        let is_initial = self.member <= initial_members && !self.is_witness && !self.starts_upgraded;
        if is_initial && self.boot <= 1 + self.member % 3 {
            1
        } else if is_initial && self.boot <= 3 {
            2
        } else {
            metcd_core::state::command::FEATURE_LEVEL
        }
    }
}

/// See [`FaultKind::ChangeTrap`](crate::plan::FaultKind::ChangeTrap).
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub enum Trap {
    #[default]
    None,
    /// Waits for a configuration change.
    Set,
    /// A configuration change is being written.
    Entered,
    /// The change is durable. No further sync completes before the crash.
    Sprung,
}

/// A monotonic clock with an adjustable rate. No wall clock is simulated, because a replica cannot read one.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    base: Micros,
    since: Micros,
    rate: u64,
}

impl Default for Clock {
    fn default() -> Clock {
        Clock {
            base: 0,
            since: 0,
            rate: 1000,
        }
    }
}

impl Clock {
    pub fn now_ms(&self, now: Micros) -> u64 {
        self.at(now) / 1000
    }

    pub fn at(&self, now: Micros) -> Micros {
        self.base + (now - self.since) * self.rate / 1000
    }

    pub fn set_rate(&mut self, now: Micros, rate: u64) {
        *self = Clock {
            base: self.at(now),
            since: now,
            rate,
        };
    }

    /// Sets the clock to `own_time`.
    pub fn set(&mut self, now: Micros, own_time: Micros) {
        *self = Clock {
            base: own_time,
            since: now,
            rate: self.rate,
        };
    }

    /// Converts a duration on this clock to real time.
    pub fn real(&self, own: Micros) -> Micros {
        own * 1000 / self.rate
    }
}
