//! Run parameters derived from the seed: cluster size, latencies and fault kinds.

use crate::impairments::{CASES, Victim};
use crate::rng::Rng;
use crate::schedules::Schedule;

/// Microseconds of virtual time.
pub use metcd_harness::oracles::Micros;
pub const MS: Micros = 1_000;
pub const SECOND: Micros = 1_000_000;

/// Length of a member's tick.
pub const TICK: Micros = 100 * MS;
/// T of the election timeout, in ticks.
pub const ELECTION_TICKS: u64 = 10;

/// Fault kinds. Shrinking disables them one at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultKind {
    /// Messages are lost.
    Loss,
    /// Messages are duplicated.
    Duplication,
    /// Long delays reorder messages.
    Delay,
    /// The cluster is split into two partitions.
    Partition,
    /// One direction of a link is blocked.
    OneWay,
    /// Each member reaches only its two neighbors.
    Ring,
    /// All links of a member fail and then recover one at a time.
    Swizzle,
    /// A process crashes. Unsynced data can be lost or torn.
    Crash,
    /// All processes crash at once.
    Blackout,
    /// A process crashes between dependent steps: a write and its sync, a snapshot and the log reset, or an entry and its effects.
    CrashPoint,
    /// A process is paused and later resumed.
    Pause,
    /// A monotonic clock runs too fast or too slow.
    Clock,
    /// A machine is suspended together with its monotonic clock, which then lags real time.
    Suspend,
    /// A monotonic clock jumps forward.
    ClockJump,
    /// Syncs and state machine writes are slow.
    SlowDisk,
    /// A disk stalls right after syncing a configuration change, and the process crashes. It restarts without knowing that the change is
    /// committed.
    ChangeTrap,
    /// A log write fails because the disk is full.
    FullDisk,
    /// Writing or receiving a snapshot fails for lack of space. The log still works.
    FullSnapshotDisk,
    /// A sync fails.
    FailedSync,
    /// A bit on a disk flips.
    BitFlip,
    /// A disk is lost, and the member is replaced with a new ID.
    Wipe,
    /// No sync completes on any machine, as with shared storage.
    StorageStall,
}

/// All fault kinds.
pub const FAULT_KINDS: [FaultKind; 22] = [
    FaultKind::Loss,
    FaultKind::Duplication,
    FaultKind::Delay,
    FaultKind::Partition,
    FaultKind::OneWay,
    FaultKind::Ring,
    FaultKind::Swizzle,
    FaultKind::Crash,
    FaultKind::Blackout,
    FaultKind::CrashPoint,
    FaultKind::Pause,
    FaultKind::Clock,
    FaultKind::SlowDisk,
    FaultKind::FullDisk,
    FaultKind::FailedSync,
    FaultKind::BitFlip,
    FaultKind::Wipe,
    FaultKind::Suspend,
    FaultKind::ChangeTrap,
    FaultKind::FullSnapshotDisk,
    FaultKind::ClockJump,
    FaultKind::StorageStall,
];

/// Inputs of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    pub seed: u64,
    /// Time after which no faults are injected. Shrinking lowers it.
    pub faults_until: Micros,
    /// Disabled fault kinds.
    pub without: Vec<FaultKind>,
    /// Print every event.
    pub trace: bool,
    /// The bug to inject.
    #[cfg(feature = "mutants")]
    pub mutant: Option<metcd_core::testing::mutants::Mutant>,
}

impl Settings {
    pub fn new(seed: u64) -> Settings {
        Settings {
            seed,
            faults_until: Micros::MAX,
            without: Vec::new(),
            trace: false,
            #[cfg(feature = "mutants")]
            mutant: None,
        }
    }
}

/// The machines behind a proxy without duplex requests.
#[derive(Debug, Clone, Copy)]
pub enum Proxies {
    None,
    Quarter,
    All,
}

/// Parameters derived from a seed.
#[derive(Debug, Clone)]
pub struct Plan {
    pub initial_members: u64,
    /// The last initial member is a witness.
    pub has_witness: bool,
    /// The witness retains all entries, so the cluster tolerates the loss of any disk. Otherwise it retains `keep_entries`.
    pub witness_keeps_all: bool,
    /// All members run the newest release from the start. Only this release puts a witness on standby.
    pub starts_upgraded: bool,
    pub proxies: Proxies,
    /// Runs before the safety phase.
    pub schedule: Option<Schedule>,
    pub clients: usize,
    /// Duration of the safety phase, with faults and client load.
    pub safety_for: Micros,
    /// Time limit of the liveness phase, in which all pending work must finish.
    pub liveness_for: Micros,
    pub heartbeat_ticks: usize,
    pub max_inflight: usize,
    pub batch_delay_ms: u64,
    /// The members periodically report busy processors, so that they collect batches.
    pub has_busy_periods: bool,
    pub applies_unsynced: bool,
    pub max_message_bytes: u64,
    pub max_unapplied_bytes: usize,
    pub snapshot_entries: u64,
    pub keep_entries: u64,
    /// Minimum and maximum one-way message delay.
    pub latency: (Micros, Micros),
    pub loss_per_mille: u64,
    pub duplicate_per_mille: u64,
    /// Minimum and maximum duration of a sync.
    pub sync: (Micros, Micros),
    /// Maximum pause between two operations of a client.
    pub think: Micros,
    /// Maximum interval between faults.
    pub fault_pause: Micros,
    /// Probability that a single-machine fault targets the leader.
    pub leader_per_mille: u64,
    /// Maximum interval between administrator actions.
    pub admin_pause: Micros,
    /// Percentage of client operations that use leases.
    pub lease_share: u64,
    pub faults: Vec<FaultKind>,
    /// Members are added, removed and replaced.
    pub membership: bool,
    /// Successors replace members automatically, and the administrator changes no members.
    pub replaces_lost: bool,
    pub keys: u64,
    pub retain_revisions: u64,
    pub idempotency_retain_ms: u64,
}

impl Plan {
    /// Whether clients mainly hold leases and renew them across leader changes.
    pub fn keeps_leases(&self) -> bool {
        self.lease_share > 50
    }

    pub fn new(settings: &Settings, rng: &mut Rng) -> Plan {
        let mut initial_members = [1, 1, 2, 3, 3, 3, 3, 3, 3, 3, 4, 5, 5, 5, 6, 7][rng.range(0, 16) as usize];
        let mut faults = Vec::new();
        // Enable a random subset, because other faults can mask a bug that needs one specific kind.
        let share = [150, 300, 500, 800][rng.range(0, 4) as usize];
        for kind in FAULT_KINDS {
            if rng.chance(share) && !settings.without.contains(&kind) {
                faults.push(kind);
            }
        }
        let has = |kind| faults.contains(&kind);
        let base = [200, MS, 10 * MS][rng.range(0, 3) as usize];
        let loss = if has(FaultKind::Loss) {
            [5, 30, 100][rng.range(0, 3) as usize]
        } else {
            0
        };
        let duplicate = if has(FaultKind::Duplication) {
            [10, 100][rng.range(0, 2) as usize]
        } else {
            0
        };
        let slow = has(FaultKind::Delay);
        let traps = has(FaultKind::ChangeTrap);
        if traps && rng.chance(300) {
            // With two voters, every vote is needed.
            initial_members = 2;
        }
        // These choices draw no random number, so the other seeds keep their histories.
        let class = settings.seed % 16;
        let has_witness = matches!(class, 2 | 5 | 10 | 11);
        let replaces_lost = matches!(class, 10 | 14 | 15);
        let schedule = match settings.seed % 32 {
            2 => Some(Schedule::LaggingCopy),
            5 => Some(Schedule::OutrunMember),
            7 => Some(Schedule::MissedReplacement),
            _ => None,
        };
        let mut plan = Plan {
            schedule,
            initial_members: if schedule.is_some() {
                3
            } else if has_witness || replaces_lost {
                initial_members.max(3)
            } else {
                initial_members
            },
            has_witness,
            proxies: Proxies::Quarter,
            starts_upgraded: matches!(class, 2 | 5 | 10),
            replaces_lost,
            witness_keeps_all: matches!(class, 2 | 10),
            clients: rng.range(2, 7) as usize,
            safety_for: rng.range(40, 120) * SECOND,
            liveness_for: 90 * SECOND,
            heartbeat_ticks: rng.range(1, 4) as usize,
            max_inflight: [1, 4, 64][rng.range(0, 3) as usize],
            batch_delay_ms: [5, 0, 5, 50][(settings.seed / 16 % 4) as usize],
            has_busy_periods: true,
            applies_unsynced: settings.seed % 5 != 4,
            max_message_bytes: [0, 200, 1 << 20][rng.range(0, 3) as usize],
            max_unapplied_bytes: 1 << 20,
            snapshot_entries: [5, 20, 100][rng.range(0, 3) as usize],
            keep_entries: [0, 3, 30][rng.range(0, 3) as usize],
            latency: (base, if slow { 400 * MS } else { 5 * base }),
            loss_per_mille: loss,
            duplicate_per_mille: duplicate,
            sync: (100, [MS, 20 * MS][rng.range(0, 2) as usize]),
            think: [500 * MS, 2 * SECOND, 8 * SECOND][rng.range(0, 3) as usize],
            fault_pause: [SECOND, 4 * SECOND, 12 * SECOND][rng.range(0, 3) as usize],
            leader_per_mille: [0, 400, 800][rng.range(0, 3) as usize],
            admin_pause: [2 * SECOND, 10 * SECOND][rng.range(0, 2) as usize],
            lease_share: [9, 9, 60][rng.range(0, 3) as usize],
            membership: rng.chance(400) || traps,
            keys: [1, 3, 8][rng.range(0, 3) as usize],
            retain_revisions: [20, 100, 100_000][rng.range(0, 3) as usize],
            idempotency_retain_ms: 600_000,
            faults,
        };
        if schedule == Some(Schedule::MissedReplacement) {
            // As with the default settings, the promotion then precedes the first proposal of the new member.
            plan.heartbeat_ticks = 1;
        }
        if matches!(class, 1 | 9) {
            let (fault, victim) = CASES[(settings.seed / 8) as usize % CASES.len()];
            plan.schedule = Some(Schedule::Impairment(fault, victim));
            plan.has_witness = victim.has_witness();
            plan.starts_upgraded = true;
            // The time limits of an impairment assume a direct path.
            plan.proxies = Proxies::None;
            plan.initial_members = if victim.needs_three_members() {
                3
            } else {
                plan.initial_members.clamp(3, 5)
            };
            match victim {
                Victim::LeaderWithStoreOnDisk => plan.applies_unsynced = false,
                Victim::LeaderAndFollower => (plan.initial_members, plan.applies_unsynced) = (5, true),
                _ => {}
            }
            // The limits in seconds do not hold for a cluster that replicates one entry per round trip or retains no entries.
            (plan.max_inflight, plan.max_message_bytes, plan.keep_entries) = (64, 1 << 20, 100);
        }
        plan
    }
}
