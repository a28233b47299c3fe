//! Replicas with instant disks and links. A tick can take any time, so an idle month costs one step.

use std::sync::Arc;

use metcd_core::consensus::proposals::Proposal;
use metcd_core::consensus::{self, Consensus, Role};
use metcd_core::kv_store::{KvStore as _, MemoryStore};
use metcd_core::replica::applier::Applier;
use metcd_core::replica::{
    ApplyJob, Checkpoint, CheckpointJob, Event, Job, LeaderError, LeaderReply, LeaderRequest, LogJob, Observed, Options, Replica,
};
use metcd_core::state::command::{Command, FEATURE_LEVEL, MemberRecord};
use metcd_core::state::outcome::CommandResult;
use metcd_core::state::{State, StateReader};
use metcd_core::wal::{Wal as _, WalBatch, WalError};
use metcd_storage::replay::reconcile;
use metcd_storage::wal::memory::{self, Disk, MemoryWal};
use raft::eraftpb::Message;

use crate::node::start::{install, peer_url, write_snapshot};

const TICK_MS: u64 = 100;

#[derive(Debug, Clone, Copy)]
pub struct Settings {
    pub members: u64,
    pub retain_history_ms: u64,
    pub retain_small_history_ms: u64,
    pub compaction_interval_ms: u64,
    pub retain_idempotency_ms: u64,
}

struct Member {
    replica: Replica<()>,
    applier: Applier,
    /// Survives a crash, as RocksDB does.
    store: Arc<MemoryStore>,
    wal: MemoryWal,
    started_ms: u64,
}

pub struct Cluster {
    pub settings: Settings,
    pub now_ms: u64,
    /// Applies to each member from its next start.
    pub election_ticks: u64,
    /// Applies to each member from its next start.
    pub retain_revisions: u64,
    pub history_over_budget: u64,
    members: Vec<Member>,
    /// Source of boot counters, tickets and cluster IDs.
    last_number: u64,
    results: Vec<(usize, u64, CommandResult)>,
    reply: Option<Result<LeaderReply, LeaderError>>,
    /// The writes that wait while all disks hang.
    unsynced: Option<Vec<(usize, Job<()>)>>,
}

impl Cluster {
    pub fn new(settings: Settings) -> Cluster {
        let mut cluster = Cluster {
            settings,
            now_ms: 0,
            election_ticks: 10,
            retain_revisions: u64::MAX,
            history_over_budget: 0,
            members: Vec::new(),
            last_number: 0,
            results: Vec::new(),
            reply: None,
            unsynced: None,
        };
        cluster.replace(None);
        cluster
    }

    /// Starts a new cluster, empty or from a backup.
    pub fn replace(&mut self, backup: Option<&[u8]>) {
        self.last_number += 1;
        let record = |id| MemberRecord {
            id,
            peer_url: peer_url(id),
            feature_level: FEATURE_LEVEL,
            ..MemberRecord::default()
        };
        let records: Vec<MemberRecord> = (1..=self.settings.members).map(record).collect();
        let store = backup.map_or_else(|| Arc::new(MemoryStore::new()), load);
        let mut state = State::open(store).unwrap();
        if backup.is_some() {
            state.force_new_cluster(self.last_number, &records, 1_000_000).unwrap();
            if records.len() > 1 {
                state = first_start(&state);
            }
        } else {
            state.bootstrap(self.last_number, &records).unwrap();
        }
        let first = write_snapshot(state.snapshot_view()).unwrap();
        self.members = records
            .iter()
            .map(|record| self.start(record.id, load(&first), &Disk::new()))
            .collect();
        self.elect();
    }

    fn start(&mut self, id: u64, store: Arc<MemoryStore>, disk: &Disk) -> Member {
        self.last_number += 1;
        let boot = self.last_number << 16;
        let state = State::open(store.clone()).unwrap();
        let reader = state.reader();
        let applied = state.applied();
        let mut wal = memory::open(disk).unwrap();
        let image = reconcile::<WalError>(&mut wal, &applied, Some(applied.index), u64::MAX, &mut |_| unreachable!()).unwrap();
        let options = consensus::Options {
            id,
            boot,
            heartbeat_ticks: 3,
            election_ticks: self.election_ticks as usize,
            max_inflight: 256,
            max_message_bytes: 1 << 20,
            linger_ticks: 100,
            max_unapplied_bytes: 1 << 20,
            batch_delay_ms: 0,
            seed: boot,
            witness: false,
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let core = Consensus::start(options, image, applied.clone(), reader.cluster_time_ms(), &logger).unwrap();
        let options = Options {
            id,
            boot,
            incarnation: id,
            feature_level: FEATURE_LEVEL,
            tick_ms: TICK_MS,
            heartbeat_ticks: 3,
            election_ticks: self.election_ticks,
            snapshot_entries: 200,
            keep_entries: 50,
            offer_ticks: 50,
            store_survives_crashes: true,
            applies_unsynced: false,
            retain_history_ms: self.settings.retain_history_ms,
            retain_small_history_ms: self.settings.retain_small_history_ms,
            retain_revisions: self.retain_revisions,
            compaction_interval_ms: self.settings.compaction_interval_ms,
            retain_idempotency_ms: self.settings.retain_idempotency_ms,
            own: metcd_core::replica::AdvertisedInfo {
                name: format!("member{id}"),
                client_url: format!("http://machine-{id}:3379"),
                peer_url: Some(peer_url(id)),
            },
            advertised: Default::default(),
        };
        Member {
            replica: Replica::new(core, reader, options, applied.index),
            applier: Applier::new(state, id, boot),
            store,
            wal,
            started_ms: self.now_ms,
        }
    }

    fn find_leader(&self) -> Option<usize> {
        self.members.iter().position(|member| member.replica.view().role == Role::Leader)
    }

    fn leader(&self) -> usize {
        self.find_leader().expect("the leader has stepped down without a fault")
    }

    fn elect(&mut self) {
        for _ in 0..10 * self.election_ticks {
            self.pass(TICK_MS);
            if self.find_leader().is_some() {
                return self.pass(TICK_MS);
            }
        }
        panic!("no leader is elected");
    }

    /// Crashes and restarts the leader, or all members.
    pub fn restart(&mut self, all: bool) {
        let leader = self.leader();
        for slot in 0..self.members.len() {
            if all || slot == leader {
                let old = self.members.remove(slot);
                let member = self.start(slot as u64 + 1, old.store, old.wal.disk());
                self.members.insert(slot, member);
            }
        }
        self.elect();
    }

    pub fn hang_disks(&mut self) {
        self.unsynced = Some(Vec::new());
    }

    pub fn resume_disks(&mut self) {
        for (slot, job) in self.unsynced.take().unwrap_or_default() {
            self.execute(slot, job);
        }
        self.settle();
    }

    /// Restarts all members without the writes that wait for the disks.
    pub fn cut_power(&mut self) {
        self.unsynced = None;
        self.restart(true);
    }

    pub fn term(&self) -> u64 {
        self.members[self.leader()].replica.view().term
    }

    pub fn transfer(&mut self) {
        let to = (self.leader() as u64 + 1) % self.settings.members + 1;
        self.request(LeaderRequest::Transfer { to }).unwrap();
        self.elect();
    }

    pub fn state(&self) -> &State {
        &self.members[self.leader()].applier.state
    }

    pub fn reader(&self) -> StateReader {
        self.state().reader()
    }

    /// Returns the store and the number of log entries of each member.
    pub fn disks(&self) -> impl Iterator<Item = (&MemoryStore, u64)> {
        self.members.iter().map(|member| {
            let view = member.replica.view();
            (&*member.store, view.last_index - view.log_start.index)
        })
    }

    pub fn write(&mut self, command: &Command) -> CommandResult {
        let slot = self.leader();
        let seq = self.members[slot]
            .replica
            .propose(Proposal::new(command, FEATURE_LEVEL, Arc::default(), 100).unwrap());
        self.results.clear();
        self.settle();
        self.results.drain(..).find(|result| (result.0, result.1) == (slot, seq)).unwrap().2
    }

    /// Appends a command, and commits it `delay_ms` later.
    pub fn write_slowly(&mut self, command: &Command, delay_ms: u64) {
        let slot = self.leader();
        let replica = &mut self.members[slot].replica;
        replica.propose(Proposal::new(command, FEATURE_LEVEL, Arc::default(), 100).unwrap());
        let mut jobs = Vec::new();
        replica.drain(&mut jobs);
        for job in jobs {
            for message in self.execute(slot, job) {
                self.members[message.to as usize - 1].replica.step(Event::Message(message));
            }
        }
        self.pass(delay_ms);
    }

    pub fn request(&mut self, request: LeaderRequest) -> Result<LeaderReply, LeaderError> {
        self.try_request(request).expect("the request waits for a tick or a disk")
    }

    /// Returns `None` if the request has no response yet.
    pub fn try_request(&mut self, request: LeaderRequest) -> Option<Result<LeaderReply, LeaderError>> {
        self.last_number += 1;
        self.reply = None;
        let slot = self.leader();
        self.members[slot].replica.step(Event::Request {
            ticket: self.last_number,
            request,
            within_ms: 5_000,
            // The leader neither retries this request nor counts its sender.
            relayed_by: Some(raft::INVALID_ID),
        });
        self.settle();
        self.reply.take()
    }

    /// Advances the time without a tick.
    pub fn set_now(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        for member in &mut self.members {
            member.replica.set_now(now_ms - member.started_ms);
        }
    }

    /// Lets one tick take `ms`.
    pub fn pass(&mut self, ms: u64) {
        self.now_ms += ms;
        for (slot, member) in self.members.iter_mut().enumerate() {
            let mut observed = Observed {
                history_over_budget: self.history_over_budget,
                ..Observed::default()
            };
            if self.unsynced.iter().flatten().any(|(waiting, _)| *waiting == slot) {
                observed.vitals.log_operation = Some(1);
            }
            member.replica.tick(1, self.now_ms - member.started_ms, observed);
        }
        self.settle();
    }

    /// Executes jobs until none is left.
    fn settle(&mut self) {
        let mut woken: std::collections::BTreeSet<usize> = (0..self.members.len()).collect();
        while let Some(slot) = woken.pop_first() {
            let mut jobs = Vec::new();
            self.members[slot].replica.drain(&mut jobs);
            for job in jobs {
                woken.insert(slot);
                for message in self.execute(slot, job) {
                    let to = message.to as usize - 1;
                    woken.insert(to);
                    self.members[to].replica.step(Event::Message(message));
                }
            }
        }
    }

    /// Returns the messages of the job.
    fn execute(&mut self, slot: usize, job: Job<()>) -> Vec<Message> {
        if let (Job::Log(_), Some(unsynced)) = (&job, &mut self.unsynced) {
            unsynced.push((slot, job));
            return Vec::new();
        }
        let Member { replica, applier, wal, .. } = &mut self.members[slot];
        match job {
            Job::Send(messages) => return messages,
            Job::Log(LogJob::Persist(unit)) => {
                let batch = WalBatch {
                    entries: unit.entries,
                    hard_state: unit.hard_state,
                };
                wal.append(&batch).unwrap();
                replica.step(Event::Persisted(unit.number));
            }
            Job::Log(LogJob::Compact(to)) => wal.compact(to).unwrap(),
            Job::Log(LogJob::Fetch(wish)) => {
                let entries = wal.entries(wish.low, wish.high, wish.max_bytes).unwrap();
                replica.step(Event::Fetched(wish, entries));
            }
            Job::Apply(ApplyJob::Entries(entries)) => {
                let results = applier.apply(&entries, &|| {}).unwrap();
                while applier.state.has_garbage() && applier.state.collect_garbage(1_000).unwrap() {}
                replica.step(Event::Leases(results.leases));
                replica.step(Event::Applied(applier.report()));
                self.results
                    .extend(results.answers.into_iter().map(|(seq, result)| (slot, seq, result)));
            }
            Job::Apply(ApplyJob::View { for_checkpoint }) => {
                let view = Box::new(applier.state.snapshot_view());
                replica.step(Event::View { view, for_checkpoint });
            }
            Job::Checkpoint(CheckpointJob::Make(view)) => {
                let index = view.applied.index;
                replica.step(Event::Durable(Some(Checkpoint { index, bytes: 0 })));
            }
            Job::Answer { result, .. } => self.reply = Some(result),
            Job::Stop(fatal) => panic!("{fatal}"),
            Job::SendSnapshot { .. } => panic!("no member lags"),
            _ => {}
        }
        Vec::new()
    }
}

fn load(snapshot: &[u8]) -> Arc<MemoryStore> {
    let store = Arc::new(MemoryStore::new());
    install(snapshot, &*store, FEATURE_LEVEL).unwrap();
    store
}

/// Rewrites a restored state, as several members do when they create their cluster.
fn first_start(restored: &State) -> State {
    let store = Arc::new(MemoryStore::new());
    let mut view = restored.snapshot_view();
    while let Some(mut records) = view.next_records(usize::MAX).unwrap() {
        records.iter_mut().for_each(|record| record.separate().unwrap());
        store.write(records.into()).unwrap();
    }
    State::open(store).unwrap()
}
