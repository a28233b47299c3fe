//! The default log backend. Entries are stored in one sled tree, and a redo journal makes them durable.
//!
//! sled 0.34.7 can silently lose data in a power failure. Its `flush` only calls `sync_file_range`, it can overwrite a freed segment before
//! the replacement is durable, and it never syncs directories. The newest data therefore never depends on sled:
//!
//! 1. A unit is written to the [journal] with one fdatasync. It is then durable and `append` returns.
//! 2. The [checkpointer] thread writes it to sled. Records above `SMALL_BYTES` are appended to a [segment](segments), and sled stores
//!    only their location. (sled would move large items and leaves to `blobs/`, which it never syncs. That directory must stay empty.)
//!    After every `CHECKPOINT_BYTES`, the thread syncs the segment, flushes sled and calls fdatasync on a separate descriptor of
//!    `sled/db`. This interval is much smaller than a sled segment (512 KiB), so a freed segment is not reused before its replacement is
//!    synced.
//! 3. A journal half is reused only after a checkpoint has covered all its units. A half of large units is [kept](kept_halves) as a segment.
//! 4. On open, units that differ between the journal and sled are rewritten, followed by a checkpoint. This repairs any loss within the
//!    last one to two halves. The log scan detects older losses, and opening fails.
//!
//! Syncing sled and the durability record on each append would cost two fdatasyncs plus sled's write path, and could detect losses but not
//! repair them.
//!
//! sled deadlocks if a writer extends the file while a truncation is queued behind writes that occupy all seven of its threads: the writer
//! waits for the truncation, and holds a lock that each of these writes needs. A checkpoint waits for the queued writes, and the changes
//! between two checkpoints fill only a few sled segments. Only threads that get no processor time after an earlier write could
//! complete the seven. A flush for each sled segment would exclude that too, but it waits for the disk and slows down a lagging member.
//!
//! `flush_async` is not used, because it can hang. `apply_batch` is not used, because it writes keys in random order and seals sled's
//! buffer twice, and the journal already makes units atomic. Records are removed in steps of [`STEP_RECORDS`](table::STEP_RECORDS). Entries
//! that are not in sled yet are read from memory or from the journal.

mod checkpointer;
mod journal;
mod kept_halves;
mod options;
mod segments;
mod table;

use std::{
    collections::{BTreeMap, VecDeque},
    fs::File,
    path::Path,
};

use bytes::Bytes;
use metcd_core::wal::{WalError, WalStats};

use super::checked::{Backend, Visit};
use super::error::io_error;
use super::fence::DurabilityRecord;
use super::files::{Claim, DirBytes};
use super::record::{Meta, Remove, Unit};
use crate::{disk, linux};
use checkpointer::{Checkpointer, Journaled};
use journal::Journal;
use kept_halves::KeptHalves;
pub(crate) use options::Options;
use segments::RecordLocation;
use table::Table;

enum TailRecord {
    InMemory(Bytes),
    /// A large record stays in the tail until its half has become a segment. In memory, that would cost the size of the entire journal.
    InJournal {
        half: usize,
        place: RecordLocation,
    },
}

/// The sled [`Backend`]. The field order stops the thread first and releases the lock last.
pub(crate) struct SledBackend {
    checkpointer: Checkpointer,
    journal: Journal,
    kept: KeptHalves,
    /// Records that sled may not have yet, as ascending (index, unit sequence number, record). They shadow sled from their first index on.
    tail: VecDeque<(u64, u64, TailRecord)>,
    meta: Option<Vec<u8>>,
    table: Table,
    fence: DurabilityRecord,
    files: DirBytes,
    _claim: Claim,
}

impl SledBackend {
    /// Opens or creates the log and replays the journal into sled.
    pub(crate) fn open(dir: &Path, options: Options) -> Result<Self, WalError> {
        let mut claim = Claim::take(dir, "sled", options.sync)?;
        let fence_path = dir.join("fence");
        if claim.fresh {
            journal::create(dir, options.half_bytes)?;
            DurabilityRecord::create(&fence_path)?;
        }
        let table = Table::open(dir, options.segment_bytes, options.sync)?;
        if claim.fresh {
            table.checkpoint()?;
            claim.commit()?;
        }
        let (mut journal, units) = Journal::open(dir, claim.id, options.half_bytes, options.sync)?;
        let durable_seq = units.last().map_or(0, |unit| unit.seq);
        table.restore(units)?;
        unshare_blocks(dir, options);
        journal.space = table.segments.space().clone();
        let meta = table.meta()?;
        let log_start = meta.as_deref().and_then(Meta::decode).map_or(0, |meta| meta.start.index);
        let checkpointer = Checkpointer::start(table.clone(), durable_seq, log_start, options.half_bytes);
        Ok(Self {
            checkpointer: checkpointer.map_err(io_error("start the thread for", dir))?,
            journal,
            kept: KeptHalves::new(table.segments.clone(), options),
            tail: VecDeque::new(),
            meta,
            table,
            fence: DurabilityRecord::open(&fence_path, options.sync)?,
            files: DirBytes::new(vec![dir.to_owned(), dir.join("sled"), dir.join("segments")]),
            _claim: claim,
        })
    }

    fn apply_to_tail(&mut self, unit: &Unit, kept: &BTreeMap<u64, RecordLocation>) {
        let from = removed_at_once(unit.remove).map_or(u64::MAX, |(from, _)| from);
        while self.tail.back().is_some_and(|(index, ..)| *index >= from) {
            self.tail.pop_back();
        }
        let half = self.journal.current_half();
        for (index, record) in &unit.records {
            let record = match kept.get(index) {
                Some(&place) => TailRecord::InJournal { half, place },
                None => TailRecord::InMemory(record.clone()),
            };
            self.tail.push_back((*index, unit.seq, record));
        }
    }
}

impl Backend for SledBackend {
    fn name(&self) -> &'static str {
        "sled"
    }

    fn meta(&self) -> Result<Option<Vec<u8>>, WalError> {
        Ok(self.meta.clone())
    }

    fn fence(&self) -> Result<Option<Meta>, WalError> {
        Ok(Some(self.fence.found().clone()))
    }

    fn update_durability_record(&mut self, meta: &Meta) -> Result<(), WalError> {
        self.fence.raise(meta)
    }

    fn read(&self, low: u64, high: u64, visit: &mut Visit<'_>) -> Result<(), WalError> {
        let tail_first = self.tail.front().map_or(u64::MAX, |(index, ..)| *index);
        if low < tail_first && self.table.read(low, high.min(tail_first), visit)?.is_break() {
            return Ok(());
        }
        let skip = usize::try_from(low.saturating_sub(tail_first)).unwrap_or(usize::MAX);
        for (index, _, record) in self.tail.iter().skip(skip).take_while(|(index, ..)| *index < high) {
            let flow = match record {
                TailRecord::InMemory(record) => visit(*index, record)?,
                TailRecord::InJournal { half, place } => visit(*index, &self.journal.read(*half, place.offset, place.length as usize)?)?,
            };
            if flow.is_break() {
                break;
            }
        }
        Ok(())
    }

    fn commit(&mut self, unit: Unit) -> Result<(), WalError> {
        let put_seq = self.checkpointer.wait_for_space(self.journal.required_checkpoint())?;
        let kept = self.kept.prepare(&mut self.journal, &unit)?;
        let first_unreadable = self.kept.first_unreadable_seq();
        while self
            .tail
            .front()
            .is_some_and(|(_, seq, _)| *seq <= put_seq && *seq < first_unreadable)
        {
            self.tail.pop_front();
        }
        let bytes = self.journal.append(&unit)?;
        self.apply_to_tail(&unit, &kept);
        self.meta = None;
        self.checkpointer.enqueue(Journaled { unit, bytes, kept });
        Ok(())
    }

    fn verified(&mut self) -> Result<(), WalError> {
        self.table.release(0)
    }

    fn check_background(&self) -> Result<(), WalError> {
        self.fence.check()?;
        self.checkpointer.check()
    }

    fn close(&mut self) -> Result<(), WalError> {
        self.checkpointer.end();
        let fence = self.fence.close();
        self.checkpointer.check()?;
        self.kept.close(&self.journal);
        fence
    }

    fn stats(&self) -> WalStats {
        let syncs = self.journal.syncs() + self.table.syncs() + self.fence.syncs();
        WalStats {
            bytes: self.files.get(),
            syncs,
            sync_time: self.journal.sync_time(),
        }
    }
}

/// Makes the journal and the durability record writable on a full XFS. They share their blocks with other files after `cp`, or after a
/// shutdown of 0.4.0, so each write would need a new block.
fn unshare_blocks(dir: &Path, options: Options) {
    // The rest of the start must not lose the last free space to the copies of both halves.
    if !disk::free_bytes(dir).is_ok_and(|free| free >= 4 * options.half_bytes) {
        return;
    }
    for path in journal::paths(dir).into_iter().chain([dir.join("fence")]) {
        // Other file systems reject the call.
        let _ = File::options().write(true).open(path).and_then(|file| linux::unshare_blocks(&file));
    }
}

/// Returns the entries that must be removed before the unit's records are written.
fn removed_at_once(remove: Remove) -> Option<(u64, u64)> {
    match remove {
        Remove::Nothing | Remove::Prefix { .. } => None,
        Remove::Suffix { from, to } => Some((from, to)),
        Remove::All => Some((0, u64::MAX)),
    }
}
