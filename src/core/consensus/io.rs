//! Inputs and effects of the consensus layer, as plain data.

use std::collections::BTreeSet;

use raft::Error;
use raft::eraftpb::{Entry, HardState, Message, Snapshot};

use super::log::FetchRequest;
use super::log_size::LogSize;
use super::units::{LogIndex, Term};
use crate::wal::{LogStart, Recovered};

/// Static configuration of the consensus layer.
#[derive(Debug, Clone)]
pub struct Options {
    /// ID of this member.
    pub id: u64,
    /// Boot ID of this member.
    pub boot: u64,
    /// Ticks between heartbeats.
    pub heartbeat_ticks: usize,
    /// T: elections start after [T, 1.4 T) ticks without a leader.
    pub election_ticks: usize,
    /// Maximum number of in-flight append messages per follower.
    pub max_inflight: usize,
    /// Maximum size of an append message.
    pub max_message_bytes: u64,
    /// Ticks for which the leader keeps replicating to a removed member that has not acknowledged its removal.
    pub linger_ticks: u64,
    /// Maximum size of unapplied entries in memory. Above the limit, a follower drops appends and a leader stops proposing until the state
    /// machine catches up.
    pub max_unapplied_bytes: usize,
    /// Maximum time for which a request waits for a larger batch.
    pub batch_delay_ms: u64,
    /// Seed of the election timeouts.
    pub seed: u64,
    /// This member is a witness.
    pub witness: bool,
}

/// The log at startup: the WAL's recovery result, the terms of all entries, and the unapplied tail.
#[derive(Debug, Clone, Default)]
pub struct LogImage {
    /// Result of WAL recovery.
    pub recovered: Recovered,
    /// (first index, term) of each run of equal terms.
    pub term_runs: Vec<(LogIndex, Term)>,
    /// Suffix of the log that includes all entries after the applied index.
    pub tail: Vec<Entry>,
    /// Sizes of the entries.
    pub size: LogSize,
}

/// Inconsistency on disk that prevents startup (rule 7).
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The state is ahead of the log.
    #[error(
        "the state has applied index {applied}, but the log ends at {last}: the log lost data. Remove this member and add it \
         again with a new ID"
    )]
    StateAhead { applied: LogIndex, last: LogIndex },
    /// The log begins after the state ends.
    #[error(
        "the state has applied index {applied}, but the log begins after {start}: the store lost data. Remove this member and add \
         it again with a new ID"
    )]
    StateBehind { applied: LogIndex, start: LogIndex },
    /// The log and the state have different terms at the applied index.
    #[error(
        "index {index} has term {state_term} in the state and term {log_term} in the log: their histories differ. Remove this member \
     and add it again with a new ID"
    )]
    TermMismatch { index: LogIndex, state_term: Term, log_term: Term },
    /// raft-rs returned an error.
    #[error("raft: {0}")]
    Raft(#[from] Error),
}

/// An input to the consensus layer.
#[derive(Debug)]
pub enum Input {
    /// One tick passed.
    Tick,
    /// A peer message that the transport accepted. A snapshot message is delivered after its data is complete and verified.
    Message(Message),
    /// Requests a read index for the batch of reads with this token.
    Read(u64),
    /// All WAL batches up to this number are durable.
    Persisted(u64),
    /// The state machine has applied `index`, which completed the local proposals with the sequence numbers in `settled`.
    Applied {
        index: LogIndex,
        cluster_time_ms: u64,
        settled: Vec<u64>,
    },
    /// Entries that were read from the WAL on request.
    Fetched(FetchRequest, Vec<Entry>),
    /// Sets or withdraws the snapshot (metadata only) that is offered to followers.
    SnapshotOffered(Option<Snapshot>),
    /// A snapshot transfer to a follower finished.
    SnapshotSent { to: u64, ok: bool },
    /// A peer could not be reached.
    Unreachable(u64),
    /// A peer that was reachable refuses connections, so its process has probably exited.
    ConnectionRefused(u64),
    /// The log is being compacted up to this position. The replica issues the WAL job.
    Compacted(LogStart),
    /// Transfers leadership to the given member.
    TransferLeader(u64),
    /// A peer reports that this member was removed and is no longer needed. See [`Consensus::has_left`](super::Consensus::has_left).
    RemovalNotice,
    /// Whether the processors were the limit during the last tick.
    Load { is_busy: bool },
    /// Sends the current state to the witnesses on standby.
    RefreshWitnesses,
    /// Starts an election immediately. A sole voter does this at startup.
    Campaign,
}

/// Why a configuration change was not proposed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConfChangeError {
    /// This member is not the leader, or a leadership transfer is in progress.
    NotLeader,
    /// Another change is pending, or no entry of this term has been applied yet.
    Busy,
}

/// An atomic batch for the WAL.
#[derive(Debug, Default)]
pub struct Persist {
    /// Batch number, reported back in [`Input::Persisted`].
    pub number: u64,
    /// Position of a received snapshot to install first. The log is reset to start after it.
    pub snapshot: Option<LogStart>,
    /// Entries to append.
    pub entries: Vec<Entry>,
    /// Hard state to write.
    pub hard_state: Option<HardState>,
}

/// Effects to execute, in field order.
#[derive(Debug, Default)]
pub struct Effects {
    /// Messages to send immediately.
    pub messages: Vec<Message>,
    /// Batches to make durable and then report with [`Input::Persisted`].
    pub persist: Vec<Persist>,
    /// Committed entries for the state machine.
    pub apply: Vec<Entry>,
    /// (token, index) of reads that can be served once the index is applied.
    pub reads: Vec<(u64, LogIndex)>,
    /// Entries to fetch from the WAL.
    pub fetch: Vec<FetchRequest>,
    /// A follower needs a snapshot. The caller provides it with [`Input::SnapshotOffered`].
    pub snapshot_wanted: bool,
    /// Witnesses that need a snapshot. The caller sends it with [`begin_witness_snapshot`](super::Consensus::begin_witness_snapshot).
    pub witness_snapshots: BTreeSet<u64>,
    /// Sequence numbers of local proposals whose deadline has passed.
    pub expired: Vec<u64>,
}
