//! A cluster of [`Consensus`] instances with a network, logs and state machines that the test drives. [`Cluster::settle`] runs all work
//! that the test has not blocked.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use metcd_core::consensus::proposals::{Gate, Proposal};
use metcd_core::consensus::{ConfChangeError, Consensus, Effects, Input, LogImage, Options, Persist, StartError, View, Vitals};
use metcd_core::state::LogPosition;
use metcd_core::state::command::{Body, Command, Delete, EntryPayload};
use metcd_core::wal::{LogStart, Recovered};
use prost::Message as _;
use protobuf::Message as _;
use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState, Entry, EntryType, HardState};
use raft::eraftpb::{Message, MessageType};

pub const ELECTION_TICKS: u64 = 10;
pub const HEARTBEAT_TICKS: u64 = 1;
pub const LINGER_TICKS: u64 = 100;
pub const BATCH_DELAY_MS: u64 = 5;
pub const MAX_UNAPPLIED_BYTES: usize = 4 << 20;

/// Maximum number of message rounds in one `settle` call, to detect a livelock.
const MAX_ROUNDS: usize = 1_000;

/// Durable state of a member.
#[derive(Clone, Default)]
pub struct Disk {
    pub entries: BTreeMap<u64, Entry>,
    pub hard_state: HardState,
}

/// One member.
pub struct Member {
    id: u64,
    boot: u64,
    pub core: Consensus,
    pub disk: Disk,
    /// Batches that wait for a sync.
    pub unsynced: VecDeque<Persist>,
    /// Committed entries that wait for the state machine.
    pub unapplied: VecDeque<Entry>,
    pub applied: Vec<Entry>,
    /// Blocks all syncs.
    pub holds_syncs: bool,
    /// Blocks the state machine.
    pub holds_applies: bool,
    /// Applies committed entries before their sync.
    pub applies_unsynced: bool,
    /// The index of an entry that needs the sync anyway, like an authentication change.
    pub needs_sync: Option<u64>,
    pub has_watches: bool,
    /// Blocks the reads from the log.
    pub holds_fetches: bool,
    /// The input of the health check, which adds the pending sync.
    pub vitals: Vitals,
    /// The gates that the callers of pending commands hold.
    pub callers: BTreeMap<u64, Arc<Gate>>,
}

pub struct Cluster {
    pub members: BTreeMap<u64, Member>,
    wire: VecDeque<Message>,
    /// All sent messages, including dropped messages.
    pub sent: Vec<Message>,
    cut: BTreeSet<(u64, u64)>,
    /// Messages of this type are lost.
    pub drops: Option<MessageType>,
    /// Followers send no health reports, like those of 0.3.0.
    pub omits_reports: bool,
    initial_conf: ConfState,
    witness: Option<u64>,
    next_boot: u64,
    now_ms: u64,
}

pub fn options(id: u64, boot: u64) -> Options {
    Options {
        id,
        boot,
        heartbeat_ticks: HEARTBEAT_TICKS as usize,
        election_ticks: ELECTION_TICKS as usize,
        max_inflight: 64,
        max_message_bytes: 1 << 20,
        linger_ticks: LINGER_TICKS,
        max_unapplied_bytes: MAX_UNAPPLIED_BYTES,
        batch_delay_ms: BATCH_DELAY_MS,
        seed: id,
        witness: false,
    }
}

/// Starts the consensus layer from a disk and an applied position.
pub fn start(options: Options, disk: &Disk, applied: LogPosition) -> Result<Consensus, StartError> {
    let mut term_runs: Vec<(u64, u64)> = Vec::new();
    for entry in disk.entries.values() {
        if term_runs.last().is_none_or(|&(_, term)| term != entry.term) {
            term_runs.push((entry.index, entry.term));
        }
    }
    let image = LogImage {
        recovered: Recovered {
            hard_state: disk.hard_state.clone(),
            start: LogStart { index: 1, term: 1 },
            last_index: disk.entries.last_key_value().map_or(1, |(&index, _)| index),
        },
        term_runs,
        tail: disk.entries.values().cloned().collect(),
        ..LogImage::default()
    };
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    Consensus::start(options, image, applied, 0, &logger)
}

/// Returns the bootstrap position at index 1.
pub fn bootstrapped(conf_state: ConfState) -> LogPosition {
    LogPosition {
        index: 1,
        term: 1,
        conf_state,
    }
}

pub fn bootstrap_disk() -> Disk {
    Disk {
        entries: BTreeMap::new(),
        hard_state: HardState {
            term: 1,
            commit: 1,
            ..HardState::default()
        },
    }
}

pub fn change_of(changes: &[(ConfChangeType, u64)]) -> ConfChangeV2 {
    let single = |&(kind, node_id): &(ConfChangeType, u64)| ConfChangeSingle {
        change_type: kind,
        node_id,
        ..ConfChangeSingle::default()
    };
    let mut change = ConfChangeV2::default();
    change.set_transition(ConfChangeTransition::Auto);
    change.set_changes(changes.iter().map(single).collect::<Vec<_>>().into());
    change
}

pub fn removal(id: u64) -> ConfChangeV2 {
    change_of(&[(ConfChangeType::RemoveNode, id)])
}

impl Cluster {
    /// Creates a cluster of these voters without a leader.
    pub fn of(voters: &[u64]) -> Cluster {
        let mut cluster = Cluster {
            members: BTreeMap::new(),
            wire: VecDeque::new(),
            sent: Vec::new(),
            cut: BTreeSet::new(),
            drops: None,
            omits_reports: false,
            initial_conf: ConfState::from((voters.to_vec(), Vec::new())),
            witness: None,
            next_boot: 0,
            now_ms: 0,
        };
        for &id in voters {
            cluster.start(id, bootstrap_disk());
        }
        cluster
    }

    /// Creates a cluster of these voters and elects `leader`.
    pub fn led_by(leader: u64, voters: &[u64]) -> Cluster {
        let mut cluster = Cluster::of(voters);
        cluster.campaign(leader);
        // Propagate the commit of the leader's first entry.
        cluster.tick(1);
        assert!(cluster.member(leader).core.is_leader());
        cluster
    }

    /// Creates a cluster of the leader 1, the data member 2 and the witness 3.
    pub fn with_witness() -> Cluster {
        let mut cluster = Cluster::of(&[1, 2, 3]);
        cluster.witness = Some(3);
        cluster.restart(3);
        cluster.campaign(1);
        cluster.tick(1);
        cluster
    }

    pub fn campaign(&mut self, id: u64) {
        self.member(id).core.step(Input::Campaign);
        self.settle();
    }

    fn start(&mut self, id: u64, disk: Disk) {
        self.next_boot += 1;
        let options = Options {
            witness: self.witness == Some(id),
            ..options(id, self.next_boot)
        };
        let core = start(options, &disk, bootstrapped(self.initial_conf.clone())).expect("starts");
        let member = Member {
            id,
            boot: self.next_boot,
            core,
            disk,
            unsynced: VecDeque::new(),
            unapplied: VecDeque::new(),
            applied: Vec::new(),
            holds_syncs: false,
            holds_applies: false,
            applies_unsynced: false,
            needs_sync: None,
            has_watches: false,
            holds_fetches: false,
            vitals: Vitals::default(),
            callers: BTreeMap::new(),
        };
        self.members.insert(id, member);
    }

    /// Restarts a member. Unsynced data is lost, and the state is rebuilt from the log.
    pub fn restart(&mut self, id: u64) {
        let disk = self.member(id).disk.clone();
        self.start(id, disk);
        self.settle();
    }

    pub fn member(&mut self, id: u64) -> &mut Member {
        self.members.get_mut(&id).expect("a member")
    }

    pub fn view(&mut self, id: u64) -> View {
        self.member(id).core.view()
    }

    /// Blocks a link in both directions.
    pub fn cut(&mut self, one: u64, other: u64) {
        self.cut.extend([(one, other), (other, one)]);
    }

    /// Blocks a link in one direction.
    pub fn cut_one_way(&mut self, from: u64, to: u64) {
        self.cut.insert((from, to));
    }

    pub fn isolate(&mut self, id: u64) {
        for other in self.members.keys().copied().collect::<Vec<_>>() {
            self.cut(id, other);
        }
    }

    /// Lets the held syncs of a member complete, and processes their effects.
    pub fn release_syncs(&mut self, id: u64) {
        self.member(id).holds_syncs = false;
        self.settle();
    }

    pub fn heal(&mut self) {
        self.cut.clear();
    }

    /// Advances all members by `ticks` ticks.
    pub fn tick(&mut self, ticks: u64) {
        for _ in 0..ticks {
            for member in self.members.values_mut() {
                member.core.step(Input::Tick);
            }
            self.pass_ms(BATCH_DELAY_MS);
        }
    }

    /// Like [`tick`](Self::tick), with a health check after each tick. An election timeout counts as one second.
    pub fn tick_with_health(&mut self, ticks: u64) {
        for _ in 0..ticks {
            self.tick(1);
            for member in self.members.values_mut() {
                member.vitals.log_operation = member.unsynced.front().map(|unit| unit.number);
                member.core.check_health(1_000 / ELECTION_TICKS, &member.vitals, &[]);
                member.core.resign_if_impaired(|_| true);
            }
            self.settle();
        }
    }

    /// Advances the clocks of all members without a tick.
    pub fn pass_ms(&mut self, ms: u64) {
        self.now_ms += ms;
        for member in self.members.values_mut() {
            member.core.set_now(self.now_ms);
        }
        self.settle();
    }

    /// Ticks until one of the candidates is the leader.
    pub fn elect(&mut self, candidates: &[u64]) -> u64 {
        for _ in 0..10 * ELECTION_TICKS {
            self.tick(1);
            if let Some(&leader) = candidates
                .iter()
                .find(|&&id| self.members.get(&id).is_some_and(|member| member.core.is_leader()))
            {
                return leader;
            }
        }
        panic!("none of {candidates:?} is elected");
    }

    /// Proposes a command and returns its sequence number.
    pub fn propose(&mut self, id: u64) -> u64 {
        self.propose_bytes(id, 1)
    }

    /// Proposes a command of the given size, and waits for the batch delay.
    pub fn propose_bytes(&mut self, id: u64, bytes: usize) -> u64 {
        let seq = self.queue(id, bytes);
        self.pass_ms(BATCH_DELAY_MS);
        seq
    }

    /// Proposes a command without advancing the clocks.
    pub fn queue(&mut self, id: u64, bytes: usize) -> u64 {
        let delete = Delete {
            key: vec![0; bytes].into(),
            ..Delete::default()
        };
        let command = Command {
            body: Some(Body::Delete(delete)),
            ..Command::default()
        };
        let gate = Arc::new(Gate::default());
        let proposal = Proposal::new(&command, 1, gate.clone(), 1_000).expect("feature level 1 is enough");
        let seq = self.member(id).core.propose(proposal);
        self.member(id).callers.insert(seq, gate);
        self.settle();
        seq
    }

    pub fn change(&mut self, leader: u64, change: &ConfChangeV2) -> Result<(u64, u64), ConfChangeError> {
        let proposed = self.member(leader).core.propose_conf_change(change);
        self.settle();
        proposed
    }

    /// Messages sent by `from` since the test last cleared [`Cluster::sent`].
    pub fn sent_by(&self, from: u64, kind: MessageType) -> Vec<&Message> {
        let is_it = |message: &&Message| message.from == from && message.get_msg_type() == kind;
        self.sent.iter().filter(is_it).collect()
    }

    /// Runs one round of work on all members and delivers their messages. Returns `false` if there was no work.
    pub fn step_all(&mut self) -> bool {
        let mut has_worked = false;
        for id in self.members.keys().copied().collect::<Vec<_>>() {
            has_worked |= self.work(id);
        }
        while let Some(mut message) = self.wire.pop_front() {
            has_worked = true;
            if self.omits_reports && message.get_msg_type() == MessageType::MsgHeartbeatResponse {
                // The other fields of a healthy member's report are already 0.
                message.index = 0;
            }
            let is_cut = self.cut.contains(&(message.from, message.to)) || self.drops == Some(message.get_msg_type());
            if let Some(member) = self.members.get_mut(&message.to).filter(|_| !is_cut) {
                member.core.step(Input::Message(message));
            }
        }
        has_worked
    }

    /// Runs until only blocked work remains.
    pub fn settle(&mut self) {
        for _ in 0..MAX_ROUNDS {
            if !self.step_all() {
                return;
            }
        }
        let last: Vec<&Message> = self.sent.iter().rev().take(6).collect();
        panic!("the cluster does not quiesce, last sent: {last:?}");
    }

    /// Executes a member's effects. Returns whether there were any.
    fn work(&mut self, id: u64) -> bool {
        let member = self.members.get_mut(&id).expect("a member");
        let Effects {
            mut messages,
            persist,
            mut apply,
            fetch,
            ..
        } = member.core.drain();
        member.core.mark_idle(&mut messages, || member.has_watches);
        if member.applies_unsynced {
            apply.extend(member.core.take_unsynced(|entry| member.needs_sync == Some(entry.index)));
        }
        let mut has_worked = !messages.is_empty() || !persist.is_empty() || !apply.is_empty() || !fetch.is_empty();
        self.sent.extend(messages.iter().cloned());
        self.wire.extend(messages);
        member.unsynced.extend(persist);
        member.unapplied.extend(apply);
        for wish in fetch.into_iter().filter(|_| !member.holds_fetches) {
            let entries = member
                .disk
                .entries
                .range(wish.low..wish.high)
                .map(|(_, entry)| entry.clone())
                .collect();
            member.core.step(Input::Fetched(wish, entries));
        }
        if !member.holds_syncs {
            has_worked |= member.sync();
        }
        if !member.holds_applies {
            has_worked |= member.apply();
        }
        has_worked
    }
}

impl Member {
    /// Makes all pending batches durable, in order.
    fn sync(&mut self) -> bool {
        let has_work = !self.unsynced.is_empty();
        while let Some(unit) = self.unsynced.pop_front() {
            assert!(unit.snapshot.is_none(), "these tests never compact the log");
            if let Some(first) = unit.entries.first() {
                self.disk.entries.split_off(&first.index);
            }
            self.disk.entries.extend(unit.entries.into_iter().map(|entry| (entry.index, entry)));
            if let Some(hard_state) = unit.hard_state {
                self.disk.hard_state = hard_state;
            }
            self.core.step(Input::Persisted(unit.number));
        }
        has_work
    }

    /// Records the committed entries and applies configuration changes to Raft in log order (rule 22).
    fn apply(&mut self) -> bool {
        let has_work = !self.unapplied.is_empty();
        while let Some(entry) = self.unapplied.pop_front() {
            let mut settled = Vec::new();
            if entry.get_entry_type() == EntryType::EntryNormal {
                let payload = EntryPayload::decode(&*entry.data).unwrap_or_default();
                if (payload.member, payload.boot) == (self.id, self.boot) {
                    settled.extend(payload.commands.iter().map(|command| command.seq));
                }
            } else {
                let change = ConfChangeV2::parse_from_bytes(&entry.data).expect("a change");
                self.core.apply_conf_change(&change).expect("Raft accepts a committed change");
            }
            self.callers.retain(|seq, _| !settled.contains(seq));
            let index = entry.index;
            self.applied.push(entry);
            self.core.step(Input::Applied {
                index,
                cluster_time_ms: 0,
                settled,
            });
        }
        has_work
    }
}
