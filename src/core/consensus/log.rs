//! Log storage for raft-rs: a cached tail, the terms of all entries, and requests to fetch older entries from the WAL.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use protobuf::Message as _;
use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Result, Storage, StorageError};

use super::units::{LogIndex, Term};
use crate::state::probe;
use crate::wal::LogStart;

/// A request for entries that are no longer cached.
#[derive(Debug)]
pub struct FetchRequest {
    /// First requested index.
    pub low: LogIndex,
    /// End of the range, exclusive.
    pub high: LogIndex,
    /// Size limit of the result.
    pub max_bytes: u64,
    /// Passed back to raft-rs when the fetch completes.
    pub context: GetEntriesContext,
}

/// The log that raft-rs reads. An entry stays cached until it is both applied and durable. Older entries can be evicted and fetched again.
pub(crate) struct LogCache {
    initial: RaftState,
    start: LogStart,
    /// (first index, term) of each run of equal terms, beginning with the log start.
    term_runs: Vec<(LogIndex, Term)>,
    entries: VecDeque<Entry>,
    cached_bytes: usize,
    fetch_requests: RefCell<Vec<FetchRequest>>,
    /// First indexes of in-flight fetches. Avoids duplicates: raft-rs requests a follower's missing entries again on every proposal.
    fetching: RefCell<BTreeSet<LogIndex>>,
    fetched: RefCell<BTreeMap<LogIndex, Vec<Entry>>>,
    snapshot: RefCell<Option<Snapshot>>,
    snapshot_wanted: Cell<bool>,
    /// Peers that have responded as witnesses. They never get the offered snapshot.
    witnesses: BTreeSet<u64>,
    witness_requests: RefCell<BTreeSet<u64>>,
}

impl LogCache {
    /// The log begins after `start`; `term_runs` covers (start, last], `tail` is its cached end.
    pub(crate) fn new(
        hard_state: HardState,
        conf_state: ConfState,
        start: LogStart,
        term_runs: Vec<(LogIndex, Term)>,
        tail: Vec<Entry>,
    ) -> LogCache {
        let mut log = LogCache {
            initial: RaftState { hard_state, conf_state },
            start,
            term_runs: vec![(start.index, start.term)],
            entries: VecDeque::new(),
            cached_bytes: 0,
            fetch_requests: RefCell::default(),
            fetching: RefCell::default(),
            fetched: RefCell::default(),
            snapshot: RefCell::default(),
            snapshot_wanted: Cell::new(false),
            witnesses: BTreeSet::new(),
            witness_requests: RefCell::default(),
        };
        // Runs that begin in the tail are added with its entries. Adding them twice would break the order that binary search needs.
        let tail_begins = match tail.first() {
            Some(entry) if !mutant!(NoteTermsTwice) => entry.index,
            Some(_) | None => u64::MAX,
        };
        for (index, term) in term_runs.into_iter().take_while(|&(index, _)| index < tail_begins) {
            log.push_term(index, term);
        }
        for entry in tail {
            log.push(entry);
        }
        log
    }

    fn push_term(&mut self, index: LogIndex, term: Term) {
        if self.term_runs.last().is_none_or(|&(_, last)| last != term) {
            self.term_runs.push((index, term));
        }
    }

    fn push(&mut self, entry: Entry) {
        self.push_term(entry.index, entry.term);
        self.cached_bytes += weight(&entry);
        self.entries.push_back(entry);
    }

    fn last(&self) -> LogIndex {
        self.entries.back().map_or(self.start.index, |entry| entry.index)
    }

    pub(super) fn cached_after(&self, index: LogIndex) -> impl DoubleEndedIterator<Item = &Entry> {
        self.entries.iter().skip((index + 1).saturating_sub(self.first_cached()) as usize)
    }

    pub(super) fn first_cached(&self) -> LogIndex {
        self.entries.front().map_or(self.start.index + 1, |entry| entry.index)
    }

    /// Appends the entries of a Ready, replacing the log from the first entry's index (rule 10).
    pub(crate) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        assert!(
            first.index > self.start.index && first.index <= self.last() + 1,
            "log gap: {} after {}",
            first.index,
            self.last()
        );
        while self.entries.back().is_some_and(|entry| entry.index >= first.index) {
            self.cached_bytes -= self.entries.pop_back().as_ref().map_or(0, weight);
        }
        while self.term_runs.len() > 1 && self.term_runs.last().is_some_and(|&(index, _)| index >= first.index) {
            self.term_runs.pop();
        }
        self.fetched.borrow_mut().clear();
        for entry in entries {
            self.push(entry.clone());
        }
    }

    /// Resets the log after a snapshot has replaced it.
    pub(crate) fn reset(&mut self, start: LogStart) {
        self.start = start;
        self.term_runs = vec![(start.index, start.term)];
        self.entries.clear();
        self.cached_bytes = 0;
        self.fetched.borrow_mut().clear();
    }

    /// Discards entries up to `to` for a log compaction.
    pub(crate) fn compact(&mut self, to: LogStart) {
        if to.index <= self.start.index {
            return;
        }
        while self.entries.front().is_some_and(|entry| entry.index <= to.index) {
            self.cached_bytes -= self.entries.pop_front().as_ref().map_or(0, weight);
        }
        self.start = to;
        let kept = self.term_runs.partition_point(|&(index, _)| index <= to.index);
        self.term_runs.drain(..kept);
        self.term_runs.insert(0, (to.index, to.term));
    }

    /// Evicts entries up to `settled` (applied and durable) while the cache is larger than `max_bytes`.
    pub(crate) fn trim(&mut self, settled: LogIndex, max_bytes: usize) {
        while self.cached_bytes > max_bytes && self.entries.len() > 1 && self.entries.front().is_some_and(|entry| entry.index <= settled) {
            self.cached_bytes -= self.entries.pop_front().as_ref().map_or(0, weight);
        }
    }

    /// Takes the fetch requests recorded since the last call.
    pub(crate) fn take_fetch_requests(&mut self) -> Vec<FetchRequest> {
        self.fetch_requests.take()
    }

    /// Stores the entries fetched from `low` for a single read by raft-rs.
    pub(crate) fn fetched(&mut self, low: LogIndex, entries: Vec<Entry>) {
        self.fetching.borrow_mut().remove(&low);
        if let Some(first) = entries.first() {
            self.fetched.borrow_mut().insert(first.index, entries);
        }
    }

    /// Whether entries for a follower are being read from the WAL.
    pub(super) fn is_fetching(&self) -> bool {
        !self.fetching.borrow().is_empty()
    }

    /// Whether raft-rs requested a snapshot since the last call.
    pub(crate) fn take_snapshot_request(&mut self) -> bool {
        self.snapshot_wanted.take()
    }

    pub(super) fn note_witness(&mut self, id: u64) {
        self.witnesses.insert(id);
    }

    pub(super) fn is_witness(&self, id: u64) -> bool {
        self.witnesses.contains(&id)
    }

    pub(super) fn witnesses(&self) -> impl Iterator<Item = u64> {
        self.witnesses.iter().copied()
    }

    pub(super) fn request_witness_snapshot(&self, id: u64) {
        self.witness_requests.borrow_mut().insert(id);
    }

    /// Takes the witnesses for which a snapshot was requested since the last call.
    pub(super) fn take_witness_requests(&mut self) -> BTreeSet<u64> {
        self.witness_requests.take()
    }

    /// Offers (or withdraws) a snapshot: metadata only, the data is streamed.
    pub(crate) fn offer_snapshot(&mut self, snapshot: Option<Snapshot>) {
        *self.snapshot.borrow_mut() = snapshot;
    }

    /// Whether a configuration change or a new peer URL is among the cached entries in (after, upto].
    pub(super) fn changes_conf_within(&self, after: LogIndex, upto: LogIndex) -> bool {
        let mut entries = self.cached_after(after).take_while(|entry| entry.index <= upto);
        entries.any(|entry| entry.get_entry_type() != EntryType::EntryNormal || probe::sets_peer_url(entry))
    }

    /// Returns the position before the first entry.
    pub(crate) fn start(&self) -> LogStart {
        self.start
    }

    /// Returns the size of the cached entries.
    pub(crate) fn cached_bytes(&self) -> usize {
        self.cached_bytes
    }

    /// The cache must have all entries of the log after `settled`.
    pub(super) fn assert_invariants(&self, settled: LogIndex) {
        let Some(last) = self.entries.back() else {
            return assert_eq!(self.cached_bytes, 0, "an empty cache has a size");
        };
        let first_index = self.first_cached();
        assert!(first_index > self.start.index, "the compacted entry {first_index} is cached");
        assert!(
            first_index - 1 <= settled.max(self.start.index),
            "the entries between {settled} and {first_index} were evicted too early"
        );
        assert_eq!(last.index - first_index + 1, self.entries.len() as u64, "the cache has a gap");
        assert_eq!(self.term_runs.last().map(|&(_, term)| term), Some(last.term), "wrong last term");
    }
}

/// Returns the index up to which the log can be compacted once the state is durable at `durable_index`.
///
/// `keep_entries` entries are retained for lagging followers, except for entries up to `bulky_index`, which exceed the size limit. Entries
/// after a snapshot offered at `offered_index` are always retained. The result never exceeds `durable_index` (rule 11).
pub(crate) fn compaction_point(
    durable_index: LogIndex,
    keep_entries: u64,
    bulky_index: LogIndex,
    offered_index: Option<LogIndex>,
) -> LogIndex {
    if mutant!(CompactTooFar) {
        return durable_index + 2;
    }
    let wanted = durable_index.saturating_sub(keep_entries).max(bulky_index);
    wanted.min(offered_index.unwrap_or(u64::MAX)).min(durable_index)
}

fn weight(entry: &Entry) -> usize {
    entry.data.len() + entry.context.len() + 64
}

impl Storage for LogCache {
    fn initial_state(&self) -> Result<RaftState> {
        Ok(self.initial.clone())
    }

    fn entries(&self, low: LogIndex, high: LogIndex, max_size: impl Into<Option<u64>>, context: GetEntriesContext) -> Result<Vec<Entry>> {
        let max_bytes = max_size.into().unwrap_or(u64::MAX);
        if low <= self.start.index {
            return Err(Error::Store(StorageError::Compacted));
        }
        assert!(
            high <= self.last() + 1,
            "entries {low}..{high} requested, but the last index is {}",
            self.last()
        );
        if low >= self.first_cached() {
            let from = (low - self.first_cached()) as usize;
            let upto = (high - self.first_cached()) as usize;
            return Ok(limit(self.entries.range(from..upto).cloned(), max_bytes));
        }
        if let Some(entries) = self.fetched.borrow_mut().remove(&low) {
            return Ok(limit(entries.into_iter().take_while(|entry| entry.index < high), max_bytes));
        }
        if !context.can_async() {
            return Err(Error::Store(StorageError::Unavailable));
        }
        if self.fetching.borrow_mut().insert(low) {
            self.fetch_requests.borrow_mut().push(FetchRequest {
                low,
                high,
                max_bytes,
                context,
            });
        }
        Err(Error::Store(StorageError::LogTemporarilyUnavailable))
    }

    fn term(&self, index: LogIndex) -> Result<Term> {
        if index < self.start.index {
            return Err(Error::Store(StorageError::Compacted));
        }
        if index > self.last() {
            return Err(Error::Store(StorageError::Unavailable));
        }
        let run = self.term_runs.partition_point(|&(first, _)| first <= index);
        Ok(self.term_runs[run - 1].1)
    }

    fn first_index(&self) -> Result<LogIndex> {
        Ok(self.start.index + 1)
    }

    fn last_index(&self) -> Result<LogIndex> {
        Ok(self.last())
    }

    fn snapshot(&self, request_index: LogIndex, to: u64) -> Result<Snapshot> {
        if self.is_witness(to) {
            self.request_witness_snapshot(to);
            return Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }
        // The receiver silently discards a snapshot whose configuration does not contain it, so the snapshot must have been created after
        // the receiver was added.
        let suits = |snapshot: &Snapshot| {
            let metadata = snapshot.get_metadata();
            let conf = metadata.get_conf_state();
            let mut members = conf
                .voters
                .iter()
                .chain(&conf.learners)
                .chain(&conf.voters_outgoing)
                .chain(&conf.learners_next);
            metadata.index >= request_index.max(self.start.index) && members.any(|&member| member == to || mutant!(OldOffer))
        };
        match self.snapshot.borrow().as_ref() {
            Some(snapshot) if suits(snapshot) => Ok(snapshot.clone()),
            _ => {
                self.snapshot_wanted.set(true);
                Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable))
            }
        }
    }
}

fn limit(entries: impl Iterator<Item = Entry>, max_bytes: u64) -> Vec<Entry> {
    let mut size = 0u64;
    let mut taken = Vec::new();
    for entry in entries {
        size = size.saturating_add(u64::from(entry.compute_size()));
        if !taken.is_empty() && size > max_bytes {
            break;
        }
        taken.push(entry);
    }
    taken
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64, term: u64) -> Entry {
        Entry {
            index,
            term,
            ..Default::default()
        }
    }

    fn log() -> LogCache {
        let tail = (6..=10).map(|index| entry(index, 2 + index / 8)).collect();
        LogCache::new(
            HardState::default(),
            ConfState::default(),
            LogStart { index: 3, term: 1 },
            vec![(4, 1), (5, 2)],
            tail,
        )
    }

    #[test]
    fn terms_of_uncached_entries_are_known() {
        let log = log();
        let terms: Vec<u64> = (3..=10).map(|index| log.term(index).unwrap()).collect();
        assert_eq!(terms, [1, 1, 2, 2, 2, 3, 3, 3]);
        assert_eq!(log.term(2), Err(Error::Store(StorageError::Compacted)));
        assert_eq!(log.term(11), Err(Error::Store(StorageError::Unavailable)));
    }

    #[test]
    fn terms_are_correct_when_tail_spans_several_terms() {
        let tail = [(6, 2), (7, 2), (8, 3), (9, 3), (10, 5)].map(|(index, term)| entry(index, term));
        let runs = vec![(4, 1), (5, 2), (8, 3), (10, 5)];
        let start = LogStart { index: 3, term: 1 };
        let mut log = LogCache::new(HardState::default(), ConfState::default(), start, runs, tail.to_vec());
        let terms = |log: &LogCache| (3..=log.last()).map(|index| log.term(index).unwrap()).collect::<Vec<u64>>();
        assert_eq!(terms(&log), [1, 1, 2, 2, 2, 3, 3, 5]);
        log.append(&[entry(9, 6)]);
        assert_eq!(terms(&log), [1, 1, 2, 2, 2, 3, 6]);
    }

    #[test]
    fn appending_replaces_the_suffix_with_its_terms() {
        let mut log = log();
        log.append(&[entry(7, 5)]);
        assert_eq!(log.last_index().unwrap(), 7);
        assert_eq!(log.term(6).unwrap(), 2);
        assert_eq!(log.term(7).unwrap(), 5);
    }

    #[test]
    fn evicted_entries_are_fetched_and_served_once() {
        let mut log = log();
        let wanted = log.entries(4, 6, None, GetEntriesContext::empty(true));
        assert_eq!(wanted, Err(Error::Store(StorageError::LogTemporarilyUnavailable)));
        let fetch_request = log.take_fetch_requests().remove(0);
        assert_eq!((fetch_request.low, fetch_request.high), (4, 6));
        let again = log.entries(4, 6, None, GetEntriesContext::empty(true));
        assert_eq!(again, Err(Error::Store(StorageError::LogTemporarilyUnavailable)));
        assert_eq!(log.take_fetch_requests().len(), 0, "the fetch is already in flight");
        log.fetched(4, vec![entry(4, 1), entry(5, 2)]);
        assert_eq!(log.entries(4, 6, None, GetEntriesContext::empty(true)).unwrap().len(), 2);
        assert!(log.entries(4, 6, None, GetEntriesContext::empty(true)).is_err());
        assert_eq!(log.take_fetch_requests().len(), 1, "another follower can need the same entries");
    }

    #[test]
    fn compaction_keeps_the_term_before_the_first_entry() {
        let mut log = log();
        log.compact(LogStart { index: 8, term: 3 });
        assert_eq!(log.first_index().unwrap(), 9);
        assert_eq!(log.term(8).unwrap(), 3);
        assert_eq!(log.term(9).unwrap(), 3);
        assert_eq!(
            log.entries(8, 9, None, GetEntriesContext::empty(true)),
            Err(Error::Store(StorageError::Compacted))
        );
    }

    #[test]
    fn snapshot_is_not_offered_to_a_member_added_later() {
        let mut log = log();
        let mut snapshot = Snapshot::default();
        snapshot.mut_metadata().index = 9;
        snapshot.mut_metadata().mut_conf_state().set_voters(vec![1, 2]);
        log.offer_snapshot(Some(snapshot));
        assert!(log.snapshot(0, 2).is_ok());
        assert!(!log.take_snapshot_request());
        assert_eq!(log.snapshot(0, 3), Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable)));
        assert!(log.take_snapshot_request());
        assert_eq!(log.snapshot(10, 2), Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable)));
    }

    #[test]
    fn rule_11_compaction_stops_at_the_durable_index() {
        assert_eq!(compaction_point(100, 30, 0, None), 70);
        assert_eq!(
            compaction_point(100, 30, 90, None),
            90,
            "the size limit reduces the retained entries"
        );
        assert_eq!(
            compaction_point(100, 30, 90, Some(60)),
            60,
            "entries after an offered snapshot are retained"
        );
        assert_eq!(compaction_point(100, 0, 0, Some(250)), 100);
        assert_eq!(compaction_point(100, 0, 120, None), 100);
        assert_eq!(compaction_point(10, 30, 0, None), 0);
    }

    #[test]
    fn only_settled_entries_are_trimmed() {
        let mut log = log();
        log.trim(7, 0);
        assert_eq!(log.first_cached(), 8);
        assert_eq!(log.entries(8, 11, None, GetEntriesContext::empty(false)).unwrap().len(), 3);
    }
}
