//! The log thread. All queued entries share one sync (group commit). Entries for lagging followers are read between syncs, one message at a
//! time, so that catch-up does not stall writes.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use metcd_core::consensus::Persist;
use metcd_core::consensus::log::FetchRequest;
use metcd_core::replica::{self, Fatal, LogJob};
use metcd_core::wal::{Wal, WalBatch, WalError};
use raft::eraftpb::Entry;

use super::{Event, NodeShared};

/// Maximum size of the entries in one sync.
const MAX_BATCH_BYTES: usize = 8 << 20;

/// Interval between checks for failed background writes of the WAL.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Work items, executed in order.
pub(super) enum LogWork {
    Job(LogJob),
    /// Closes the WAL and stops the thread.
    Close,
}

pub(super) fn spawn(wal: Box<dyn Wal>, work: Receiver<LogWork>, shared: Arc<NodeShared>) -> std::io::Result<JoinHandle<()>> {
    shared.metrics.wal.set_stats(wal.stats());
    let thread = WalThread {
        wal,
        shared,
        batch: WalBatch::default(),
        bytes: 0,
        number: None,
        fetches: VecDeque::new(),
    };
    std::thread::Builder::new().name("log".into()).spawn(move || thread.run(&work))
}

struct WalThread {
    wal: Box<dyn Wal>,
    shared: Arc<NodeShared>,
    batch: WalBatch,
    bytes: usize,
    number: Option<u64>,
    /// Pending fetch requests.
    fetches: VecDeque<FetchRequest>,
}

impl WalThread {
    /// Runs the thread. A failed write or sync terminates the process, because the disk contents are then unknown (rule 5).
    fn run(mut self, work: &Receiver<LogWork>) {
        if let Err(error) = self.work(work) {
            self.shared.fail(Fatal::new(error));
        }
    }

    fn work(&mut self, work: &Receiver<LogWork>) -> Result<(), WalError> {
        let mut checked = Instant::now();
        loop {
            if checked.elapsed() >= CHECK_INTERVAL {
                checked = Instant::now();
                self.wal.check_background()?;
            }
            let mut next = match work.recv_timeout(if self.fetches.is_empty() { CHECK_INTERVAL } else { Duration::ZERO }) {
                Ok(job) => Some(job),
                Err(RecvTimeoutError::Timeout) if self.fetches.is_empty() => continue,
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            };
            while let Some(job) = next.take() {
                self.shared.metrics.wal.turns.begin();
                match job {
                    LogWork::Job(LogJob::Persist(unit)) if unit.snapshot.is_none() => self.gather(unit),
                    LogWork::Job(LogJob::Persist(unit)) => {
                        self.flush()?;
                        self.reset(unit)?;
                    }
                    LogWork::Job(LogJob::Compact(to)) => {
                        self.flush()?;
                        self.wal.compact(to)?;
                        self.shared.metrics.wal.set_stats(self.wal.stats());
                    }
                    LogWork::Job(LogJob::Fetch(fetch_request)) => self.fetches.push_back(fetch_request),
                    LogWork::Close => {
                        self.flush()?;
                        return self.wal.close();
                    }
                }
                if self.bytes < MAX_BATCH_BYTES {
                    next = work.try_recv().ok();
                }
            }
            self.flush()?;
            if let Some(fetch_request) = self.fetches.pop_front() {
                self.shared.metrics.wal.turns.begin();
                self.fetch(fetch_request)?;
            }
            self.shared.metrics.wal.turns.end();
        }
    }

    fn gather(&mut self, unit: Persist) {
        merge(&mut self.batch.entries, unit.entries, &mut self.bytes);
        if unit.hard_state.is_some() {
            self.batch.hard_state = unit.hard_state;
        }
        self.number = Some(unit.number);
    }

    fn flush(&mut self) -> Result<(), WalError> {
        let Some(number) = self.number.take() else { return Ok(()) };
        let batch = std::mem::take(&mut self.batch);
        let bytes = std::mem::take(&mut self.bytes);
        if !batch.entries.is_empty() || batch.hard_state.is_some() {
            let begun = Instant::now();
            self.wal.append(&batch)?;
            let stats = self.wal.stats();
            self.shared.metrics.wal.record(begun.elapsed(), batch.entries.len(), bytes, stats);
        }
        self.shared.send(persisted(number));
        Ok(())
    }

    fn reset(&mut self, unit: Persist) -> Result<(), WalError> {
        if let (Some(start), Some(hard_state)) = (unit.snapshot, &unit.hard_state) {
            self.wal.reset(start, hard_state)?;
        }
        if !unit.entries.is_empty() {
            self.wal.append(&WalBatch {
                entries: unit.entries,
                hard_state: None,
            })?;
        }
        self.shared.send(persisted(unit.number));
        Ok(())
    }

    fn fetch(&self, fetch_request: FetchRequest) -> Result<(), WalError> {
        let entries = match self.wal.entries(fetch_request.low, fetch_request.high, fetch_request.max_bytes) {
            Ok(entries) => entries,
            // The entries were compacted after the request. Raft retries and falls back to a snapshot.
            Err(WalError::Compacted { .. }) => Vec::new(),
            Err(error) => return Err(error),
        };
        self.shared.send(Event::Replica(replica::Event::Fetched(fetch_request, entries)));
        Ok(())
    }
}

fn persisted(number: u64) -> Event {
    Event::Replica(replica::Event::Persisted(number))
}

/// Appends `newer` to `entries`, after removing the suffix that it overwrites.
fn merge(entries: &mut Vec<Entry>, newer: Vec<Entry>, bytes: &mut usize) {
    let Some(first) = newer.first() else { return };
    while entries.last().is_some_and(|entry| entry.index >= first.index) {
        *bytes -= entries.pop().map_or(0, |entry| entry.data.len());
    }
    *bytes += newer.iter().map(|entry| entry.data.len()).sum::<usize>();
    entries.extend(newer);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_batch_overwrites_the_suffix_of_an_earlier_one() {
        let entry = |index, term| Entry {
            index,
            term,
            ..Default::default()
        };
        let mut merged = vec![entry(1, 1), entry(2, 1), entry(3, 1)];
        let mut bytes = 0;
        merge(&mut merged, vec![entry(2, 2)], &mut bytes);
        assert_eq!(
            merged.iter().map(|entry| (entry.index, entry.term)).collect::<Vec<_>>(),
            [(1, 1), (2, 2)]
        );
    }
}
