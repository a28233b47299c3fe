//! The most recently applied entries, kept in memory for the continuous backup. Every member keeps them, so that any member can continue
//! where the previous uploader stopped.
//!
//! The size is bounded. A full backlog drops its oldest entries, and never delays apply.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use metcd_core::state::command::Stamp;
use metcd_core::state::{State, StateReader};
use parking_lot::Mutex;
use protobuf::{CodedOutputStream, ProtobufResult};
use raft::eraftpb::Entry;

use super::time_of_day;

/// The protobuf field number of each entry in [`AppliedBatch::encoded`].
const ENTRY_FIELD: u32 = 15;
/// Memory of a batch in addition to its entries.
const BATCH_OVERHEAD: u64 = 208;

/// Identifies the history that leads to an index. Copies of a data directory repeat indexes and terms, but not the times of their entries.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct Link {
    /// The term of the entry.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// The cluster time after the entry.
    #[prost(uint64, tag = "2")]
    pub cluster_time_ms: u64,
}

impl Link {
    /// Returns the link at the applied index.
    pub(crate) fn of(state: &State) -> Link {
        Link {
            term: state.applied().term,
            cluster_time_ms: state.reader().cluster_time_ms(),
        }
    }

    /// Returns the link after those of the following `entries` that do not exceed `index`.
    pub(crate) fn at(self, entries: &[Entry], index: u64) -> Link {
        let applied = entries.iter().take_while(|entry| entry.index <= index);
        applied.fold(self, |link, entry| Link {
            term: entry.term,
            cluster_time_ms: link.cluster_time_ms.max(Stamp::decode(&entry.context).map_or(0, |stamp| stamp.0)),
        })
    }
}

/// The state before an entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Predecessor {
    /// Its history.
    pub link: Link,
    /// The hash of its store.
    pub hash: u128,
}

impl Predecessor {
    /// Describes the state before its next entry.
    pub(crate) fn of(state: &State) -> Predecessor {
        Predecessor {
            link: Link::of(state),
            hash: state.reader().hash(None).map_or(0, |(_, hash)| hash),
        }
    }
}

/// Consecutive applied entries, and the state after the last of them.
#[derive(Debug, Clone)]
pub(crate) struct AppliedBatch {
    /// The state before the first entry.
    pub before: Predecessor,
    /// Index of the first entry.
    pub first: u64,
    /// Index of the last entry.
    pub last: u64,
    /// The revision after the last entry.
    pub revision: u64,
    /// The hash of the store at `revision`.
    pub hash: u128,
    /// The leader's wall-clock time of the last entry.
    pub time_ms: u64,
    /// The entries as a repeated protobuf field. This is a copy, because an entry can keep a much larger network buffer alive.
    pub encoded: Bytes,
    /// The time of the apply.
    pub applied_at: Instant,
}

impl AppliedBatch {
    /// Describes `entries`, which `reader` has just applied. Returns `None` if there are none. The caller sets `before`.
    pub(crate) fn of(entries: &[Entry], reader: &StateReader) -> Option<AppliedBatch> {
        let (first, last) = (entries.first()?, entries.last()?);
        let (revision, hash) = reader.hash(None).ok()?;
        let time_ms = entries.iter().rev().find_map(|entry| Stamp::time_of_day(&entry.context));
        Some(AppliedBatch {
            before: Predecessor::default(),
            first: first.index,
            last: last.index,
            revision,
            hash,
            time_ms: time_ms.unwrap_or_else(time_of_day::now_ms),
            encoded: encode(entries).ok()?,
            applied_at: Instant::now(),
        })
    }

    fn size(&self) -> u64 {
        self.encoded.len() as u64 + BATCH_OVERHEAD
    }
}

fn encode(entries: &[Entry]) -> ProtobufResult<Bytes> {
    let size = |entry: &Entry| {
        let size = protobuf::Message::compute_size(entry);
        (protobuf::rt::tag_size(ENTRY_FIELD) + protobuf::rt::compute_raw_varint32_size(size) + size) as usize
    };
    let mut encoded = vec![0; entries.iter().map(size).sum()];
    let mut output = CodedOutputStream::bytes(&mut encoded);
    entries.iter().try_for_each(|entry| output.write_message(ENTRY_FIELD, entry))?;
    drop(output);
    Ok(encoded.into())
}

/// The backlog no longer contains the requested entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Dropped {
    /// Index of the newest entry in the backlog.
    pub newest: u64,
}

/// A bounded queue of consecutive [`AppliedBatch`]es.
#[derive(Debug)]
pub(crate) struct Backlog {
    max_bytes: u64,
    queue: Mutex<Queue>,
}

#[derive(Debug, Default)]
struct Queue {
    batches: VecDeque<AppliedBatch>,
    bytes: u64,
    /// The entries up to this index can be restored from the backup.
    restorable: u64,
    /// The apply time of the oldest dropped batch that cannot be restored.
    dropped_since: Option<Instant>,
}

impl Queue {
    fn after(&self, index: u64) -> impl Iterator<Item = &AppliedBatch> {
        self.batches.range(self.batches.partition_point(|batch| batch.last <= index)..)
    }

    fn drop_oldest(&mut self) {
        let Some(oldest) = self.batches.pop_front() else { return };
        self.bytes -= oldest.size();
        if oldest.last > self.restorable {
            self.dropped_since.get_or_insert(oldest.applied_at);
        }
    }
}

impl Backlog {
    /// Creates a backlog of at most `max_bytes`. The newest batch is kept even if it is larger.
    pub(crate) fn new(max_bytes: u64) -> Backlog {
        let queue = Mutex::default();
        Backlog { max_bytes, queue }
    }

    /// Returns the size limit.
    pub(crate) fn max_bytes(&self) -> u64 {
        self.max_bytes
    }

    /// Appends a batch. A batch that does not follow the previous one, as after the installation of a snapshot, replaces all batches.
    pub(crate) fn push(&self, batch: AppliedBatch) {
        let mut queue = self.queue.lock();
        let is_detached = queue.batches.back().is_some_and(|newest| batch.first != newest.last + 1);
        while !queue.batches.is_empty() && (is_detached || queue.bytes + batch.size() > self.max_bytes) {
            queue.drop_oldest();
        }
        queue.bytes += batch.size();
        queue.batches.push_back(batch);
    }

    /// Returns the batches after `index`, up to about `max_bytes`. The first batch can also contain earlier entries.
    ///
    /// # Errors
    /// The entry after `index` was dropped.
    pub(crate) fn read_after(&self, index: u64, max_bytes: u64) -> Result<Vec<AppliedBatch>, Dropped> {
        let mut batches = Vec::new();
        self.visit_after(index, max_bytes, |batch| batches.push(batch.clone()))?;
        Ok(batches)
    }

    /// Returns the batch that contains the entry `index`, or that starts directly after it.
    pub(crate) fn batch_at(&self, index: u64) -> Option<AppliedBatch> {
        let queue = self.queue.lock();
        let batch = queue.after(index.saturating_sub(1)).next();
        batch.filter(|batch| batch.first <= index + 1).cloned()
    }

    /// Returns the index of the newest entry, or 0.
    pub(crate) fn newest(&self) -> u64 {
        self.queue.lock().batches.back().map_or(0, |newest| newest.last)
    }

    /// Returns the index up to which the backup can be restored.
    pub(crate) fn restorable(&self) -> u64 {
        self.queue.lock().restorable
    }

    /// Returns whether the entries after `index` have reached `max_bytes` or `max_age`, or were dropped.
    pub(crate) fn is_due(&self, index: u64, max_bytes: u64, max_age: Duration) -> bool {
        let mut oldest = None;
        let is_full = self.visit_after(index, max_bytes, |batch| _ = oldest.get_or_insert(batch.applied_at));
        is_full != Ok(false) || oldest.is_some_and(|oldest| oldest.elapsed() >= max_age)
    }

    /// Returns whether the visited batches have reached `max_bytes`.
    fn visit_after(&self, index: u64, max_bytes: u64, mut visit: impl FnMut(&AppliedBatch)) -> Result<bool, Dropped> {
        let queue = self.queue.lock();
        if let (Some(oldest), Some(newest)) = (queue.batches.front(), queue.batches.back())
            && oldest.first > index + 1
        {
            return Err(Dropped { newest: newest.last });
        }
        let mut bytes = 0;
        Ok(queue.after(index).any(|batch| {
            visit(batch);
            bytes += batch.size();
            bytes >= max_bytes
        }))
    }

    /// Records the index up to which the backup can be restored.
    pub(crate) fn set_restorable(&self, index: u64) {
        let mut queue = self.queue.lock();
        queue.restorable = index;
        if queue.batches.front().is_none_or(|oldest| oldest.first <= index + 1) {
            queue.dropped_since = None;
        } else {
            let oldest = queue.batches.front().map(|oldest| oldest.applied_at);
            queue.dropped_since = queue.dropped_since.or(oldest);
        }
    }

    /// Returns the age of the oldest applied entry that cannot be restored from the backup.
    pub(crate) fn time_at_risk(&self) -> Duration {
        let queue = self.queue.lock();
        let oldest = queue.after(queue.restorable).next().map(|batch| batch.applied_at);
        queue.dropped_since.or(oldest).map_or(Duration::ZERO, |since| since.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BATCH: u64 = 1000;

    fn batch(first: u64, last: u64, age_seconds: u64) -> AppliedBatch {
        AppliedBatch {
            before: Predecessor::default(),
            first,
            last,
            revision: last,
            hash: 0,
            time_ms: 0,
            encoded: vec![0; (BATCH - BATCH_OVERHEAD) as usize].into(),
            applied_at: Instant::now().checked_sub(Duration::from_secs(age_seconds)).unwrap(),
        }
    }

    fn read(backlog: &Backlog, index: u64, max_bytes: u64) -> Result<Vec<u64>, Dropped> {
        Ok(backlog.read_after(index, max_bytes)?.iter().map(|batch| batch.last).collect())
    }

    #[test]
    fn a_full_backlog_drops_the_oldest_entries_and_reports_the_gap() {
        let backlog = Backlog::new(3 * BATCH);
        (0..4).for_each(|n| backlog.push(batch(10 * n + 1, 10 * n + 10, 0)));
        assert_eq!(read(&backlog, 9, u64::MAX), Err(Dropped { newest: 40 }));
        assert_eq!(read(&backlog, 10, u64::MAX), Ok(vec![20, 30, 40]));
        assert_eq!(read(&backlog, 25, BATCH), Ok(vec![30]));
        assert_eq!(read(&backlog, 40, BATCH), Ok(vec![]));
        backlog.push(batch(100, 101, 0));
        assert_eq!(read(&backlog, 40, BATCH), Err(Dropped { newest: 101 }));
    }

    #[test]
    fn the_time_at_risk_includes_dropped_entries() {
        let backlog = Backlog::new(BATCH);
        backlog.push(batch(1, 10, 9));
        backlog.push(batch(11, 20, 0));
        assert!(backlog.time_at_risk() >= Duration::from_secs(9));
        backlog.set_restorable(5);
        assert!(backlog.time_at_risk() >= Duration::from_secs(9));
        backlog.set_restorable(20);
        assert_eq!(backlog.time_at_risk(), Duration::ZERO);
    }

    #[test]
    fn an_upload_is_due_by_size_or_by_age() {
        let backlog = Backlog::new(9 * BATCH);
        backlog.push(batch(1, 10, 5));
        let (never, brief) = (Duration::MAX, Duration::from_secs(5));
        assert!(backlog.is_due(0, BATCH, never) && backlog.is_due(0, u64::MAX, brief));
        assert!(!backlog.is_due(0, u64::MAX, never) && !backlog.is_due(10, 1, Duration::ZERO));
    }
}
