//! Background thread that copies units from the journal into sled and writes the checkpoints that allow journal reuse.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    sync::Arc,
    thread::JoinHandle,
};

use metcd_core::wal::WalError;
use parking_lot::{Condvar, Mutex};

use super::super::record::{Remove, Unit};
use super::options::CHECKPOINT_BYTES;
use super::removed_at_once;
use super::segments::RecordLocation;
use super::table::{STEP_RECORDS, Table};
use crate::disk::{Reservation, SpaceWait};

/// Write cost of removing a record, for which sled rewrites the leaf.
const LEAF_BYTES: usize = 4000;
/// Maximum backlog in journal bytes. It is smaller than a journal half, so that appends slow down gradually instead of stalling when the
/// journal is full.
const BACKLOG_BYTES: u64 = 4 * 1024 * 1024;
/// Backlog at which the thread wakes. Processing small units in batches is much cheaper.
const WAKE_BYTES: u64 = 256 * 1024;
/// The growth of sled's file between two checkpoints: two of its segments.
const MAX_GROWTH_BYTES: u64 = 1024 * 1024;

/// A unit that is durable in the journal.
pub(super) struct Journaled {
    pub unit: Unit,
    /// The size of its frame.
    pub bytes: u64,
    /// The records that need no copy, by index.
    pub kept: BTreeMap<u64, RecordLocation>,
}

/// Handle of the checkpoint thread. Unprocessed units remain in the journal.
pub(super) struct Checkpointer {
    shared: Arc<CheckpointerShared>,
    thread: Option<JoinHandle<()>>,
    backlog_bytes: u64,
    wake_bytes: u64,
    space: SpaceWait,
}

impl Checkpointer {
    /// Starts the thread. `table` durably holds all units up to `durable_seq` and may still hold compacted entries up to `leftovers_to`.
    pub(super) fn start(table: Table, durable_seq: u64, leftovers_to: u64, half_bytes: u64) -> io::Result<Self> {
        let shared = Arc::new(CheckpointerShared::new(durable_seq, leftovers_to));
        let wake_bytes = WAKE_BYTES.min(half_bytes / 4);
        let mut reservation = Reservation::new(MAX_GROWTH_BYTES);
        table.reserve(&mut reservation);
        let space = table.segments.space().clone();
        space.set_enabled(true);
        let worker = Worker {
            shared: Arc::clone(&shared),
            table,
            wake_bytes,
            unsynced_bytes: 0,
            removals_due: 0,
            reservation,
        };
        let thread = std::thread::Builder::new().name("wal-checkpoints".to_owned());
        Ok(Self {
            shared,
            thread: Some(thread.spawn(move || worker.run())?),
            backlog_bytes: BACKLOG_BYTES.min(half_bytes / 2),
            wake_bytes,
            space,
        })
    }

    /// Waits until the next unit may be written to the journal: a checkpoint has covered `needed_seq`, and the backlog is short. Returns the newest
    /// unit that sled holds.
    pub(super) fn wait_for_space(&self, needed_seq: u64) -> Result<u64, WalError> {
        let mut state = self.shared.state.lock();
        state.wanted_seq = state.wanted_seq.max(needed_seq);
        if needed_seq > state.durable_seq {
            self.shared.work.notify_all();
        }
        while state.failed.is_none() && (state.durable_seq < needed_seq || state.queued_bytes > self.backlog_bytes) {
            self.shared.done.wait(&mut state);
        }
        state.check()?;
        Ok(state.put_seq)
    }

    pub(super) fn enqueue(&self, journaled: Journaled) {
        let unit = &journaled.unit;
        let mut state = self.shared.state.lock();
        let frees_space = matches!(unit.remove, Remove::Prefix { .. } | Remove::All);
        if frees_space {
            // Free the space now. On a full disk, no further append may wake the thread.
            state.wanted_seq = unit.seq;
        }
        state.queued_bytes += journaled.bytes;
        state.queue.push_back(journaled);
        if frees_space || state.queued_bytes >= self.wake_bytes {
            self.shared.work.notify_all();
        }
    }

    /// Fails if the thread has failed.
    pub(super) fn check(&self) -> Result<(), WalError> {
        self.shared.state.lock().check()
    }

    /// Waits until the thread has drained the queue and written a final checkpoint, or has failed.
    pub(super) fn end(&mut self) {
        self.space.set_enabled(false);
        self.shared.state.lock().closing = true;
        self.shared.work.notify_all();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl Drop for Checkpointer {
    fn drop(&mut self) {
        self.end();
    }
}

struct CheckpointerShared {
    state: Mutex<State>,
    /// Signals new work to the thread.
    work: Condvar,
    /// Signals progress or failure of the thread.
    done: Condvar,
}

struct State {
    /// Bounded: [`Checkpointer::wait_for_space`] waits while there are more than [`BACKLOG_BYTES`].
    queue: VecDeque<Journaled>,
    /// Journal bytes of the units in the queue.
    queued_bytes: u64,
    /// Newest unit that sled holds, readable but perhaps not durable.
    put_seq: u64,
    /// Newest unit that a checkpoint covered.
    durable_seq: u64,
    /// Newest unit for which a checkpoint was requested.
    wanted_seq: u64,
    /// Entries up to here are compacted but may still be in sled; 0 if none.
    leftovers_to: u64,
    closing: bool,
    failed: Option<String>,
}

impl CheckpointerShared {
    fn new(durable_seq: u64, leftovers_to: u64) -> Self {
        let state = State {
            queue: VecDeque::new(),
            queued_bytes: 0,
            put_seq: durable_seq,
            durable_seq,
            wanted_seq: 0,
            leftovers_to,
            closing: false,
            failed: None,
        };
        Self {
            state: Mutex::new(state),
            work: Condvar::new(),
            done: Condvar::new(),
        }
    }
}

impl State {
    fn check(&self) -> Result<(), WalError> {
        match &self.failed {
            Some(reason) => Err(WalError::Engine(reason.clone())),
            None => Ok(()),
        }
    }

    /// Dequeues units until their size reaches `enough_bytes`.
    fn take(&mut self, enough_bytes: u64) -> Vec<Journaled> {
        let (mut units, mut taken_bytes) = (Vec::new(), 0);
        while taken_bytes < enough_bytes
            && let Some(unit) = self.queue.pop_front()
        {
            taken_bytes += unit.bytes;
            units.push(unit);
        }
        self.queued_bytes -= taken_bytes;
        units
    }
}

/// The thread that puts units into sled.
struct Worker {
    shared: Arc<CheckpointerShared>,
    table: Table,
    wake_bytes: u64,
    unsynced_bytes: usize,
    /// Compacted records to remove before the next write. Twice the number last written, so that removal keeps up under any load.
    removals_due: usize,
    reservation: Reservation,
}

enum Task {
    Put(Vec<Journaled>),
    Checkpoint,
    RemoveLeftovers { to: u64 },
    Close,
}

impl Worker {
    fn run(mut self) {
        loop {
            let task = self.next();
            let closing = matches!(task, Task::Close);
            if let Err(error) = self.execute(task) {
                self.shared.state.lock().failed = Some(format!("cannot write entries to sled: {error}"));
                self.shared.done.notify_all();
                return;
            }
            if closing {
                return;
            }
        }
    }

    fn next(&mut self) -> Task {
        let mut state = self.shared.state.lock();
        loop {
            if state.leftovers_to == 0 {
                self.removals_due = 0;
            } else if self.removals_due > 0 {
                return Task::RemoveLeftovers { to: state.leftovers_to };
            }
            let wanted = state.wanted_seq > state.durable_seq;
            if wanted && state.put_seq >= state.wanted_seq {
                return Task::Checkpoint;
            }
            if !state.queue.is_empty() && (wanted || state.closing || state.queued_bytes >= self.wake_bytes) {
                return Task::Put(state.take(self.wake_bytes));
            }
            if state.closing {
                return Task::Close;
            }
            if state.leftovers_to > 0 {
                return Task::RemoveLeftovers { to: state.leftovers_to };
            }
            self.shared.work.wait(&mut state);
        }
    }

    fn execute(&mut self, task: Task) -> Result<(), WalError> {
        match task {
            Task::Put(units) => {
                self.put(&units)?;
                self.removals_due = 2 * units.iter().map(|put| put.unit.records.len()).sum::<usize>();
                let mut state = self.shared.state.lock();
                for Journaled { unit, .. } in units {
                    state.put_seq = unit.seq;
                    match unit.remove {
                        Remove::Prefix { to } => state.leftovers_to = to,
                        // A reset leaves no compacted entries, and their indexes may be reused.
                        Remove::All => state.leftovers_to = 0,
                        Remove::Nothing | Remove::Suffix { .. } => {}
                    }
                }
                self.shared.done.notify_all();
            }
            Task::Checkpoint | Task::Close => self.checkpoint()?,
            Task::RemoveLeftovers { to } => {
                let removed = self.table.remove_step(0, to)?;
                self.removals_due = self.removals_due.saturating_sub(STEP_RECORDS);
                self.count(removed * LEAF_BYTES)?;
                let mut state = self.shared.state.lock();
                if removed == 0 && state.leftovers_to == to {
                    state.leftovers_to = 0;
                }
            }
        }
        Ok(())
    }

    fn put(&mut self, units: &[Journaled]) -> Result<(), WalError> {
        for Journaled { unit, kept, .. } in units {
            if let Some((from, to)) = removed_at_once(unit.remove) {
                self.remove(from, to)?;
            }
            match unit.remove {
                Remove::All => self.table.release(u64::MAX)?,
                Remove::Prefix { to } => self.table.release(to)?,
                Remove::Nothing | Remove::Suffix { .. } => {}
            }
            for (index, record) in &unit.records {
                let bytes = match kept.get(index) {
                    Some(place) => self.table.put_location(*index, *place)?,
                    None => self.table.put(*index, record)?,
                };
                self.count(bytes)?;
            }
        }
        match units.last() {
            Some(newest) => self.table.put_meta(&newest.unit.meta),
            None => Ok(()),
        }
    }

    fn remove(&mut self, from: u64, to: u64) -> Result<(), WalError> {
        loop {
            let removed = self.table.remove_step(from, to)?;
            self.count(removed * LEAF_BYTES)?;
            if removed == 0 {
                return Ok(());
            }
        }
    }

    /// Accounts for written bytes and writes a checkpoint at the threshold.
    fn count(&mut self, bytes: usize) -> Result<(), WalError> {
        self.unsynced_bytes += bytes;
        if self.unsynced_bytes >= CHECKPOINT_BYTES {
            self.checkpoint()
        } else {
            Ok(())
        }
    }

    /// Makes all writes durable. `durable_seq` advances only to the last completely written unit.
    fn checkpoint(&mut self) -> Result<(), WalError> {
        let put_seq = self.shared.state.lock().put_seq;
        self.table.checkpoint()?;
        self.unsynced_bytes = 0;
        self.shared.state.lock().durable_seq = put_seq;
        self.shared.done.notify_all();
        self.table.reserve(&mut self.reservation);
        Ok(())
    }
}
