//! Checks Raft's safety properties (thesis, figure 3.2) after every event: election safety, one vote per term, log matching, leader
//! completeness and state machine safety. Also checks that each committed entry is synced on a majority of the voters.

use std::collections::{BTreeMap, BTreeSet};

use metcd_core::consensus::Consensus;
use metcd_core::state::SnapshotView;
use metcd_core::wal::LogStart;
use raft::eraftpb::{ConfState, Entry, EntryType, Message, MessageType};

/// An entry that is being written to disk.
#[derive(Clone, Copy)]
pub struct Written {
    index: u64,
    term: u64,
    digest: u64,
}

impl From<&Entry> for Written {
    fn from(entry: &Entry) -> Written {
        Written {
            index: entry.index,
            term: entry.term,
            digest: digest(entry),
        }
    }
}

/// The durable part of a log.
#[derive(Default)]
struct Synced {
    /// Last index covered by a snapshot.
    start: u64,
    /// Index → term.
    terms: BTreeMap<u64, u64>,
}

impl Synced {
    fn holds(&self, index: u64, term: u64) -> bool {
        index <= self.start || self.terms.get(&index) == Some(&term)
    }
}

/// Observed Raft history.
#[derive(Default)]
pub struct RaftOracle {
    leaders: BTreeMap<u64, u64>,
    /// (voter, term) → candidate.
    votes: BTreeMap<(u64, u64), u64>,
    /// (index, term) → digest of the entry.
    entries: BTreeMap<(u64, u64), u64>,
    /// Index → (term, digest).
    committed: BTreeMap<u64, (u64, u64)>,
    /// (term, node) that was checked for completeness.
    checked: (u64, u64),
    /// Indexes of appended configuration changes.
    conf_entries: BTreeSet<u64>,
    /// Applied index → the configuration from there on.
    confs: BTreeMap<u64, ConfState>,
    /// Durable log of each member.
    synced: BTreeMap<u64, Synced>,
    fault: Option<String>,
}

impl RaftOracle {
    pub fn take_fault(&mut self) -> Option<String> {
        self.fault.take()
    }

    pub fn committed_index(&self) -> u64 {
        self.committed.last_key_value().map_or(0, |(&index, _)| index)
    }

    /// A configuration entry is in some log and not known to be committed.
    pub fn conf_in_flight(&self) -> bool {
        self.conf_entries.last().is_some_and(|&index| index > self.committed_index())
    }

    /// Returns the highest index of a configuration entry in any log, or 0.
    pub fn last_conf_index(&self) -> u64 {
        self.conf_entries.last().copied().unwrap_or(0)
    }

    pub fn elections(&self) -> usize {
        self.leaders.len()
    }

    fn fault(&mut self, what: String) {
        self.fault.get_or_insert(what);
    }

    /// Records a leader whose vote is durable. A sole voter that crashes before that sync never acted as leader.
    pub fn note_leader(&mut self, node: u64, term: u64, core: &Consensus) {
        if self.checked == (term, node) {
            return;
        }
        self.checked = (term, node);
        let first = *self.leaders.entry(term).or_insert(node);
        if first != node {
            return self.fault(format!("two leaders in term {term}: n{first} and n{node}"));
        }
        // By log matching, checking the last committed entry covers all earlier entries.
        if let Some((&index, &(committed_term, _))) = self.committed.last_key_value()
            && committed_term < term
            && index > core.view().log_start.index
            && core.term_at(index) != Some(committed_term)
        {
            let found = core.term_at(index);
            self.fault(format!(
                "n{node} leads in term {term} without the committed entry {index} of term {committed_term} (it has {found:?})"
            ));
        }
    }

    /// Records a sent message.
    pub fn note_sent(&mut self, node: u64, message: &Message) {
        let candidate = match message.get_msg_type() {
            MessageType::MsgRequestVote => node,
            MessageType::MsgRequestVoteResponse if !message.reject => message.to,
            MessageType::MsgAppend => return message.entries.iter().for_each(|entry| self.note_entry(node, entry.into())),
            _ => return,
        };
        let first = *self.votes.entry((node, message.term)).or_insert(candidate);
        if first != candidate {
            self.fault(format!(
                "n{node} voted twice in term {}: for n{first} and for n{candidate}",
                message.term
            ));
        }
    }

    /// Records entries that are about to be appended.
    pub fn note_appended(&mut self, entries: &[Entry]) {
        let changes = entries.iter().filter(|entry| entry.get_entry_type() != EntryType::EntryNormal);
        self.conf_entries.extend(changes.map(|entry| entry.index));
    }

    /// Checks that a process reports the correct terms for the entries that it last wrote.
    pub fn note_known<'a>(&mut self, node: u64, entries: impl Iterator<Item = &'a Entry>, core: &Consensus) {
        for entry in entries {
            let (index, term) = (entry.index, entry.term);
            if let Some(found) = core.term_at(index).filter(|found| *found != term) {
                self.fault(format!("n{node} wrote entry {index} in term {term}, but reports term {found}"));
            }
        }
    }

    /// Checks that a sent or synced entry is unique for its index and term. A sole voter can lose an unsynced entry together with its term.
    /// That entry was never visible, so its index and term can be reused.
    fn note_entry(&mut self, node: u64, entry: Written) {
        let Written { index, term, digest } = entry;
        if *self.entries.entry((index, term)).or_insert(digest) != digest {
            self.fault(format!("n{node} has a conflicting entry at index {index} in term {term}"));
        }
    }

    /// Records the configuration that takes effect at `index`.
    pub fn note_conf(&mut self, index: u64, conf: &ConfState) {
        self.confs.entry(index).or_insert_with(|| conf.clone());
    }

    /// Records an empty log that starts after a snapshot.
    pub fn note_begin(&mut self, node: u64, start: LogStart) {
        let terms = BTreeMap::new();
        self.synced.insert(node, Synced { start: start.index, terms });
    }

    /// Checks that a started process reports the correct term for each log entry. Log matching depends on this.
    pub fn note_started(&mut self, node: u64, log: &[Written], core: &Consensus) {
        if let Some(entry) = log.iter().find(|entry| core.term_at(entry.index) != Some(entry.term)) {
            let (index, term, found) = (entry.index, entry.term, core.term_at(entry.index));
            self.fault(format!(
                "n{node} starts with entry {index} of term {term}, but reports term {found:?}"
            ));
        }
    }

    /// Records synced entries, in write order.
    pub fn note_synced(&mut self, node: u64, entries: &[Written]) {
        let mut next = 0;
        for &entry in entries {
            self.note_entry(node, entry);
            let terms = &mut self.synced.entry(node).or_default().terms;
            if entry.index != next {
                // Rule 10: an append truncates the log from its index.
                terms.split_off(&entry.index);
            }
            terms.insert(entry.index, entry.term);
            next = entry.index + 1;
        }
    }

    /// Checks that a committed entry is synced on a quorum of the newest preceding configuration, or of the previous configuration if the
    /// leader had not applied the newest.
    ///
    /// Older configurations cannot apply. A leader proposes a change only after applying the previous change, and followers write it
    /// atomically with a commit index that covers the previous change. A member with two changes in its log has therefore durably committed
    /// the first, and applies it before campaigning. Quorums of adjacent configurations intersect.
    fn check_quorum(&mut self, index: u64, term: u64) {
        let holds = |id: &&u64| self.synced.get(*id).is_some_and(|log| log.holds(index, term));
        let agree = |voters: &[u64]| voters.is_empty() || 2 * voters.iter().filter(holds).count() > voters.len();
        // A configuration can appear at several indexes, because it is also recorded at each startup.
        let mut confs = self.confs.range(..index).rev().map(|(_, conf)| conf);
        let agrees = |conf: &ConfState| agree(&conf.voters) && agree(&conf.voters_outgoing);
        let Some(newest) = confs.next() else { return };
        if agrees(newest) || confs.find(|conf| voters_of(conf) != voters_of(newest)).is_some_and(agrees) {
            return;
        }
        let holders: Vec<u64> = self
            .synced
            .iter()
            .filter(|(_, log)| log.holds(index, term))
            .map(|(&id, _)| id)
            .collect();
        let conf = self.confs.range(..index).next_back();
        self.fault(format!(
            "entry {index} of term {term} is committed, and only {holders:?} hold it on a synced disk: no majority of {conf:?}"
        ));
    }

    /// Records entries that a member considers committed.
    pub fn note_committed(&mut self, node: u64, entries: &[Entry]) {
        for entry in entries {
            let now = (entry.term, digest(entry));
            let is_new = !self.committed.contains_key(&entry.index);
            let first = *self.committed.entry(entry.index).or_insert(now);
            if is_new {
                self.check_quorum(entry.index, entry.term);
            }
            if first != now {
                self.fault(format!(
                    "n{node} commits a conflicting entry at index {}: term {}, previously term {}",
                    entry.index, entry.term, first.0
                ));
            }
        }
    }
}

/// Returns the sorted incoming and outgoing voters.
fn voters_of(conf: &ConfState) -> (Vec<u64>, Vec<u64>) {
    let (mut incoming, mut outgoing) = (conf.voters.clone(), conf.voters_outgoing.clone());
    incoming.sort_unstable();
    outgoing.sort_unstable();
    (incoming, outgoing)
}

/// Checks that a snapshot's configuration contains its receiver. Otherwise it would be silently discarded and resent indefinitely.
pub fn check_offer(message: &Message, view: &SnapshotView) -> Result<(), String> {
    let conf = &view.applied.conf_state;
    let mut named = conf
        .voters
        .iter()
        .chain(&conf.learners)
        .chain(&conf.voters_outgoing)
        .chain(&conf.learners_next);
    if named.any(|&id| id == message.to) {
        return Ok(());
    }
    Err(format!(
        "n{} sends n{} a snapshot at index {} that does not contain the receiver",
        message.from, message.to, view.applied.index
    ))
}

fn digest(entry: &Entry) -> u64 {
    let kind = entry.get_entry_type() as u64;
    xxhash_rust::xxh3::xxh3_64(&entry.data) ^ xxhash_rust::xxh3::xxh3_64_with_seed(&entry.context, kind + 1).rotate_left(7)
}
