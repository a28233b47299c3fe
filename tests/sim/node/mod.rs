//! A simulated process: the production [`Replica`], with its jobs executed on a simulated machine.
//!
//! [`jobs`] is the event loop, [`disk`] runs the log, state machine and checkpoints, [`links`] carries Raft messages, [`peers`]
//! handles the packets of peers, and [`serve`] handles client requests.

mod disk;
mod jobs;
mod links;
mod peers;
mod serve;
pub mod start;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use metcd_core::consensus::proposals::Proposal;
use metcd_core::consensus::{PeerProgress, View};
use metcd_core::kv_store::MemoryStore;
use metcd_core::replica::admission::Admissions;
use metcd_core::replica::applier::Applier;
use metcd_core::replica::{self, ApplyJob, AuthBarrier, CheckpointJob, LogJob, Replica, SteadyClock};
use metcd_core::state::StateReader;
use metcd_core::wal::LogStart;
use metcd_storage::wal::memory::MemoryWal;
use raft::eraftpb::{ConfChangeV2, Entry};

use crate::oracle::history::Auditor;
use crate::oracle::raft::Written;
use crate::plan::Micros;

pub use links::{Flight, LinkEvent, Origin};
pub use serve::Waiter;
pub use start::{bootstrap_snapshot, peer_url};

/// A snapshot file.
pub type File = Arc<[u8]>;

/// An input of the event loop.
pub enum Input {
    Propose { proposal: Proposal, call: Option<u64> },
    ReadWanted,
    ConfChange(ConfChangeV2),
    Replica(replica::Event<File>),
}

/// An unfinished operation of the state machine.
enum Applying {
    /// Waiting for Raft to apply a configuration change.
    Conf(Entry),
    /// The snapshot file is not durable yet.
    Adopting(File, LogStart),
    /// The snapshot file is durable and not loaded into the store yet.
    Adopted(File, LogStart),
}

/// One process.
pub struct Process {
    pub slot: usize,
    pub id: u64,
    /// Boot count of the machine.
    pub boot: u64,
    /// See [`Machine::level`](crate::machine::Machine::level).
    pub level: u32,
    pub is_witness: bool,
    pub replica: Replica<File>,
    applier: Applier,
    pub reader: StateReader,
    store: Arc<MemoryStore>,
    wal: MemoryWal,
    /// The machine's clock without jumps.
    steady: SteadyClock,

    inbox: VecDeque<Input>,
    is_wake_due: bool,
    /// The batch deadline for which a wake-up is scheduled.
    batch_deadline_ms: Option<u64>,
    log_jobs: VecDeque<LogJob>,
    /// Batch number to report when the running sync completes.
    syncing: Option<u64>,
    /// Entries that the running sync covers.
    unsynced: Vec<Written>,
    apply_jobs: VecDeque<ApplyJob<File>>,
    is_apply_due: bool,
    applying: Option<Applying>,
    /// The first job is in progress.
    checkpoints: VecDeque<CheckpointJob<File>>,

    ticks: u64,
    /// Peers with a known address.
    peers: Vec<u64>,
    links: BTreeMap<u64, links::Outbound>,
    /// Time of the last request from each peer.
    reached_at: BTreeMap<u64, Micros>,
    admissions: Admissions,
    /// (member, incarnation) of peers with a pending member table request.
    unknown_peers: BTreeSet<(u64, u64)>,
    may_ask_at: u64,
    /// Leader with a pending request for the departed members.
    asked_leader: Option<u64>,
    /// Relayed requests: local ticket → (origin member, origin ticket, attempt).
    relayed: BTreeMap<u64, (u64, u64, u32)>,
    last_ticket: u64,

    /// Status published at the last tick.
    pub view: View,
    pub progress: Vec<PeerProgress>,
    leadership: (u64, u64),

    /// Waiting calls by sequence number.
    replies: BTreeMap<u64, u64>,
    gathering: Vec<Waiter>,
    asked: BTreeMap<u64, Vec<Waiter>>,
    next_token: u64,
    waiting: Vec<(u64, Waiter)>,
    serve_from: u64,
    auth_barrier: AuthBarrier,
    is_installing: bool,

    /// Watches all state changes for the oracles.
    pub auditor: Option<Auditor>,
    /// Fatal error, if any.
    pub failed: Option<Failure>,
}

/// The reason why a process exited.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// The member was removed from the cluster.
    Removed,
    /// A disk error.
    Disk(String),
    /// An unexpected error.
    Bug(String),
}
