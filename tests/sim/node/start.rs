//! Startup of a process from a machine's disk. Mirrors `src/server/recovery/start.rs`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use metcd_core::consensus::{self, Consensus};
use metcd_core::kv_store::{KvStore, MemoryStore};
use metcd_core::replica::admission::Admissions;
use metcd_core::replica::applier::Applier;
use metcd_core::replica::{Advertised, AdvertisedInfo, Options, Replica, SteadyClock};
use metcd_core::state::command::{MemberRecord, MemberRole};
use metcd_core::state::{SnapshotView, State};
use metcd_core::wal::Wal as _;
use metcd_storage::replay::{reconcile, replay};
use metcd_storage::snapshot::{self, SnapshotReader, SnapshotWriter};
use metcd_storage::wal::memory;
use raft::eraftpb::Entry;

use super::{Failure, Process};
use crate::machine::Machine;
use crate::oracle::history::Auditor;
use crate::oracle::raft::{RaftOracle, Written};
use crate::plan::{ELECTION_TICKS, MS, Micros, Plan, TICK};

/// Maximum time for which a removed member is replicated to or keeps running.
const LINGER_TICKS: u64 = 100;

/// Log size above which entries are replayed during recovery.
const LONG_LOG: u64 = 2_000;

/// How long an offered snapshot is kept.
const OFFER_TICKS: u64 = 50;

pub const CLUSTER_ID: u64 = 0xc1;

/// Returns the bootstrap snapshot of all initial members: index 1, term 1, and the initial members as voters.
pub fn bootstrap_snapshot(initial_members: u64) -> Arc<[u8]> {
    let voter = |id| MemberRecord {
        id,
        peer_url: peer_url(id),
        wanted_role: MemberRole::Voter as i32,
        ..MemberRecord::default()
    };
    let members: Vec<MemberRecord> = (1..=initial_members).map(voter).collect();
    let mut state = State::open(Arc::new(MemoryStore::new())).expect("an empty store opens");
    state.bootstrap(CLUSTER_ID, &members).expect("bootstrap succeeds on an empty state");
    write_snapshot(state.snapshot_view()).expect("a snapshot of memory")
}

pub fn peer_url(id: u64) -> String {
    format!("http://machine-{id}:3380")
}

/// Encodes a complete snapshot.
pub fn write_snapshot(view: SnapshotView) -> Result<Arc<[u8]>, snapshot::SnapshotError> {
    let mut writer = SnapshotWriter::new(view);
    let mut file = Vec::new();
    while let Some(chunk) = writer.next_chunk()? {
        file.extend_from_slice(&chunk);
    }
    Ok(file.into())
}

/// Verifies a snapshot and replaces the store's contents with it.
pub fn install(file: &[u8], store: &dyn KvStore, level: u32) -> Result<(), snapshot::SnapshotError> {
    snapshot::verify(SnapshotReader::new_as(file, level)?)?;
    snapshot::load(SnapshotReader::new_as(file, level)?, store)?;
    Ok(())
}

impl Process {
    /// Starts a process from the machine's disk.
    pub fn start(machine: &mut Machine, plan: &Plan, seed: u64, now: Micros, oracle: &mut RaftOracle) -> Result<Process, Failure> {
        let disk = |error: &dyn std::fmt::Display| Failure::Disk(error.to_string());
        machine.boot += 1;
        let mut wal = memory::open(&machine.disk).map_err(|error| disk(&error))?;
        let store = Arc::new(MemoryStore::new());
        let level = machine.level(plan.initial_members);
        let mut state = State::open_as(store.clone(), level).map_err(|error| disk(&error))?;
        if machine.is_witness {
            state.make_witness().map_err(|error| disk(&error))?;
        }
        let newest = machine.snapshots.last_key_value().map(|(&index, file)| (index, file.clone()));
        if let Some((_, file)) = &newest {
            install(file, store.as_ref(), level).map_err(|error| disk(&error))?;
            state.reload().map_err(|error| disk(&error))?;
        }
        state.set_member(machine.member);
        let found = state.applied();
        // The replay can be the first apply of a revision on any member.
        let auditor = Auditor::open(&state.reader());
        // A long log is replayed before consensus starts. Every second boot uses a low threshold to cover that path.
        let held_bytes = if machine.boot.is_multiple_of(2) { LONG_LOG } else { u64::MAX };
        let mut apply = |entries: Vec<Entry>| replay(&mut state, &entries, &mut |_| {}).map_err(Box::<dyn std::error::Error>::from);
        let image = reconcile(&mut wal, &found, newest.map(|(index, _)| index), held_bytes, &mut apply);
        let image = image.map_err(|error| disk(&error))?;
        let applied = state.applied();
        let log = &image.recovered;
        let entries = wal.entries(log.start.index + 1, log.last_index + 1, u64::MAX);
        let held = entries.map_err(|error| disk(&error))?;
        let held: Vec<Written> = held.iter().map(Written::from).collect();
        oracle.note_begin(machine.member, log.start);
        oracle.note_synced(machine.member, &held);
        oracle.note_conf(applied.index, &applied.conf_state);
        let serve_from = log.hard_state.commit.max(applied.index).min(log.last_index);
        // The upper bits hold the boot count, see `replica::boot`.
        let boot = machine.boot << 16;
        let options = consensus::Options {
            id: machine.member,
            boot,
            heartbeat_ticks: plan.heartbeat_ticks,
            election_ticks: ELECTION_TICKS as usize,
            max_inflight: plan.max_inflight,
            max_message_bytes: plan.max_message_bytes,
            linger_ticks: LINGER_TICKS,
            max_unapplied_bytes: plan.max_unapplied_bytes,
            batch_delay_ms: plan.batch_delay_ms,
            seed: seed ^ machine.incarnation ^ machine.boot,
            witness: machine.is_witness,
        };
        let reader = state.reader();
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let core = Consensus::start(options, image, applied.clone(), reader.cluster_time_ms(), &logger)
            .map_err(|error| Failure::Disk(error.to_string()))?;
        oracle.note_started(machine.member, &held, &core);
        let options = Options {
            id: machine.member,
            boot,
            incarnation: machine.incarnation,
            feature_level: level,
            tick_ms: TICK / MS,
            heartbeat_ticks: plan.heartbeat_ticks,
            election_ticks: ELECTION_TICKS,
            snapshot_entries: plan.snapshot_entries,
            keep_entries: if machine.is_witness && plan.witness_keeps_all {
                u64::MAX
            } else {
                plan.keep_entries
            },
            offer_ticks: OFFER_TICKS,
            store_survives_crashes: false,
            applies_unsynced: plan.applies_unsynced,
            retain_history_ms: 3_600_000,
            retain_small_history_ms: 3_600_000,
            retain_revisions: plan.retain_revisions,
            compaction_interval_ms: 0,
            retain_idempotency_ms: plan.idempotency_retain_ms,
            own: AdvertisedInfo {
                name: machine.name.clone(),
                client_url: format!("http://machine-{}:3379", machine.member),
                peer_url: Some(peer_url(machine.address)),
            },
            advertised: Advertised::default(),
        };
        let replica = Replica::new(core, reader.clone(), options, found.index);
        let view = replica.view();
        let leadership = replica.consensus().leadership();
        Ok(Process {
            slot: machine.member as usize - 1,
            id: machine.member,
            boot: machine.boot,
            level,
            is_witness: machine.is_witness,
            auth_barrier: replica.initial_auth_barrier(),
            replica,
            applier: Applier::new(state, machine.member, boot),
            reader: reader.clone(),
            store,
            wal,
            steady: SteadyClock::new(machine.clock.now_ms(now), TICK / MS),
            inbox: VecDeque::new(),
            is_wake_due: false,
            batch_deadline_ms: None,
            log_jobs: VecDeque::new(),
            syncing: None,
            unsynced: Vec::new(),
            apply_jobs: VecDeque::new(),
            is_apply_due: false,
            applying: None,
            checkpoints: VecDeque::new(),
            ticks: 0,
            peers: Vec::new(),
            links: BTreeMap::new(),
            reached_at: BTreeMap::new(),
            admissions: Admissions::new(machine.member, CLUSTER_ID, machine.incarnation),
            unknown_peers: BTreeSet::new(),
            may_ask_at: 0,
            asked_leader: None,
            relayed: BTreeMap::new(),
            last_ticket: 0,
            progress: Vec::new(),
            view,
            leadership,
            replies: BTreeMap::new(),
            gathering: Vec::new(),
            asked: BTreeMap::new(),
            next_token: 0,
            waiting: Vec::new(),
            serve_from,
            is_installing: false,
            auditor,
            failed: None,
        })
    }
}
