//! The durability record (the file `fence`): a copy of the newest meta record, stored outside the engine.
//!
//! Engines discard a corrupted tail as a torn write, so data loss looks like a shorter log. The durability record detects this: a log with
//! a lower sequence number has lost acknowledged data (rule 9). The number increases even on truncation and reset, so the record never has
//! to be lowered. The engine is normally ahead of it.
//!
//! The file has two 4 KiB slots. The writer changes the slot only after a sync, so a torn write affects only one slot.
//!
//! The record is not on the append path. A unit is durable after the engine's sync, and the record only detects *later* corruption. A
//! background thread writes it [`LAG`] after the first change and on close. A written record survives a crash of the process. It is synced
//! with a new term or vote, after [`SYNC_UNITS`] units or after [`SYNC_LAG`], which halves the flushes of an idle cluster.
//!
//! As a trade-off, the loss of the newest units goes undetected if they are corrupted on disk *and* the process exits within [`LAG`], or the
//! power fails before the record is synced.

use std::{
    fs::{File, OpenOptions},
    io,
    os::unix::fs::FileExt,
    path::Path,
    sync::Arc,
    thread::JoinHandle,
    time::{Duration, Instant},
};

use metcd_core::wal::WalError;
use parking_lot::{Condvar, Mutex};

use super::error::io_error;
use super::files::read_own;
use super::record::Meta;

const SLOT_BYTES: usize = 4096;
const MAGIC: &[u8; 8] = b"mcfence1";

/// Delay before a change is written to the file.
pub(crate) const LAG: Duration = Duration::from_millis(50);
/// Maximum delay before a written record is synced.
const SYNC_LAG: Duration = Duration::from_secs(10);
/// Number of units after which a written record is synced immediately.
const SYNC_UNITS: u64 = 32;

/// The open durability record and its writer thread.
pub(crate) struct DurabilityRecord {
    found: Meta,
    shared: Arc<WriterShared>,
    writer: Option<JoinHandle<()>>,
}

struct WriterShared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    newest: Option<Meta>,
    closing: bool,
    failed: Option<String>,
    syncs: u64,
}

impl State {
    fn check(&self) -> Result<(), WalError> {
        match &self.failed {
            Some(reason) => Err(WalError::Engine(format!("the durability record cannot be written: {reason}"))),
            None => Ok(()),
        }
    }
}

impl DurabilityRecord {
    /// Creates the file of an empty log. The caller syncs the directory.
    pub(crate) fn create(path: &Path) -> Result<(), WalError> {
        let empty = Meta::empty(0, metcd_core::wal::LogStart::default(), raft::eraftpb::HardState::default());
        let mut content = slot(&empty);
        content.resize(2 * SLOT_BYTES, 0);
        super::files::write_synced(path, &content)
    }

    /// Opens the file. `Corrupt` if it is missing or neither slot is intact.
    pub(crate) fn open(path: &Path, sync: bool) -> Result<Self, WalError> {
        let (found, newest_slot) = read(path)?;
        let file = OpenOptions::new().write(true).open(path).map_err(io_error("open", path))?;
        if sync {
            // After a crash, the newest slot can be unsynced, and the writer overwrites the other slot.
            file.sync_data().map_err(io_error("fdatasync", path))?;
        }
        let shared = Arc::new(WriterShared {
            state: Mutex::default(),
            changed: Condvar::new(),
        });
        let for_writer = Arc::clone(&shared);
        let file = RecordFile {
            file,
            slot: 1 - newest_slot,
            synced: found.clone(),
            unsynced: None,
        };
        let writer = std::thread::Builder::new()
            .name("wal-fence".to_owned())
            .spawn(move || for_writer.run(file, sync))
            .map_err(io_error("start the thread for", path))?;
        Ok(Self {
            found,
            shared,
            writer: Some(writer),
        })
    }

    /// Returns the record found on open.
    pub(crate) fn found(&self) -> &Meta {
        &self.found
    }

    /// Queues `meta` for writing. Fails if an earlier write failed.
    pub(crate) fn raise(&self, meta: &Meta) -> Result<(), WalError> {
        let mut state = self.shared.state.lock();
        state.check()?;
        let was_idle = state.newest.replace(meta.clone()).is_none();
        if was_idle {
            self.shared.changed.notify_all();
        }
        Ok(())
    }

    /// Fails if a background write failed.
    pub(crate) fn check(&self) -> Result<(), WalError> {
        self.shared.state.lock().check()
    }

    /// Writes the pending record and stops the thread. Fails if any write failed.
    pub(crate) fn close(&mut self) -> Result<(), WalError> {
        self.end();
        self.check()
    }

    fn end(&mut self) {
        self.shared.state.lock().closing = true;
        self.shared.changed.notify_all();
        if let Some(writer) = self.writer.take() {
            // If the writer panicked, the record lags behind the log, which is allowed.
            let _ = writer.join();
        }
    }

    /// fdatasyncs of the file so far.
    pub(crate) fn syncs(&self) -> u64 {
        self.shared.state.lock().syncs
    }
}

impl Drop for DurabilityRecord {
    fn drop(&mut self) {
        self.end();
    }
}

impl WriterShared {
    /// Writes the newest meta record until closed.
    fn run(&self, mut file: RecordFile, sync: bool) {
        loop {
            let (meta, is_closing) = self.next(file.sync_deadline());
            let synced = file.update(meta, is_closing, sync);
            let mut state = self.state.lock();
            match synced {
                Ok(is_synced) => state.syncs += u64::from(is_synced && sync),
                Err(error) => state.failed = Some(error.to_string()),
            }
            if is_closing || state.failed.is_some() {
                return;
            }
        }
    }

    /// Waits for a change, then for [`LAG`] to coalesce further changes. Also returns at the deadline. The flag reports the close.
    fn next(&self, deadline: Option<Instant>) -> (Option<Meta>, bool) {
        let mut state = self.state.lock();
        let is_idle = |state: &mut State| state.newest.is_none() && !state.closing;
        match deadline {
            Some(deadline) => drop(self.changed.wait_while_until(&mut state, is_idle, deadline)),
            None => self.changed.wait_while(&mut state, is_idle),
        }
        self.changed.wait_while_for(&mut state, |state| !state.closing, LAG);
        (state.newest.take(), state.closing)
    }
}

/// The file, owned by the writer thread.
struct RecordFile {
    file: File,
    /// The slot that is written. The other slot is durable.
    slot: u64,
    synced: Meta,
    /// The written record and the time of the first write since the last sync.
    unsynced: Option<(Meta, Instant)>,
}

impl RecordFile {
    fn sync_deadline(&self) -> Option<Instant> {
        self.unsynced.as_ref().map(|(_, since)| *since + SYNC_LAG)
    }

    /// Writes `meta`, and syncs the file if that is due. Returns whether it was due.
    fn update(&mut self, meta: Option<Meta>, is_closing: bool, sync: bool) -> io::Result<bool> {
        if let Some(meta) = meta {
            self.file.write_all_at(&slot(&meta), self.slot * SLOT_BYTES as u64)?;
            let since = self.unsynced.take().map_or_else(Instant::now, |(_, since)| since);
            self.unsynced = Some((meta, since));
        }
        let ballot = |meta: &Meta| (meta.hard_state.term, meta.hard_state.vote);
        let is_due = |(meta, since): &mut (Meta, Instant)| {
            is_closing || ballot(meta) != ballot(&self.synced) || meta.seq >= self.synced.seq + SYNC_UNITS || since.elapsed() >= SYNC_LAG
        };
        let Some((meta, _)) = self.unsynced.take_if(is_due) else {
            return Ok(false);
        };
        if sync {
            self.file.sync_data()?;
        }
        (self.synced, self.slot) = (meta, 1 - self.slot);
        Ok(true)
    }
}

fn slot(meta: &Meta) -> Vec<u8> {
    let mut raw = MAGIC.to_vec();
    raw.extend_from_slice(&meta.encode());
    raw.resize(SLOT_BYTES, 0);
    raw
}

/// The newer intact slot and its number.
pub(crate) fn read(path: &Path) -> Result<(Meta, u64), WalError> {
    let raw = read_own(path)?;
    slots(&raw).flatten().max_by_key(|(meta, _)| meta.seq).ok_or_else(|| {
        WalError::Corrupt(format!(
            "{}: neither slot is intact, so the acknowledged state of the log is unknown",
            path.display()
        ))
    })
}

/// Whether a used slot is torn or corrupted. The remaining slot may be slightly older.
pub(crate) fn has_corruption(path: &Path) -> Result<bool, WalError> {
    let raw = std::fs::read(path).map_err(io_error("read", path))?;
    let is_blank = |slot: &[u8]| slot.len() == SLOT_BYTES && slot.iter().all(|&byte| byte == 0);
    let written = raw.chunks(SLOT_BYTES).zip(slots(&raw)).filter(|(slot, _)| !is_blank(slot));
    Ok(raw.len() != 2 * SLOT_BYTES || written.into_iter().any(|(_, meta)| meta.is_none()))
}

/// Decodes both slots. Yields `None` for an invalid slot.
fn slots(raw: &[u8]) -> impl Iterator<Item = Option<(Meta, u64)>> {
    let meta_bytes = slot_meta_bytes();
    raw.chunks(SLOT_BYTES).take(2).enumerate().map(move |(number, slot)| {
        let meta = slot.strip_prefix(MAGIC)?.get(..meta_bytes)?;
        Some((Meta::decode(meta)?, number as u64))
    })
}

fn slot_meta_bytes() -> usize {
    Meta::empty(0, metcd_core::wal::LogStart::default(), raft::eraftpb::HardState::default())
        .encode()
        .len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use metcd_core::wal::LogStart;

    fn meta(seq: u64) -> Meta {
        Meta::empty(seq, LogStart { index: seq, term: 1 }, raft::eraftpb::HardState::default())
    }

    #[test]
    fn record_is_written_immediately_and_synced_when_due() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("fence");
        DurabilityRecord::create(&path).unwrap();
        let mut file = RecordFile {
            file: OpenOptions::new().write(true).open(&path).unwrap(),
            slot: 1,
            synced: meta(0),
            unsynced: None,
        };
        for seq in 1..=SYNC_UNITS {
            assert_eq!(file.update(Some(meta(seq)), false, true).unwrap(), seq == SYNC_UNITS);
            assert_eq!(read(&path).unwrap(), (meta(seq), 1), "the durable slot must not be overwritten");
        }
        let mut voted = meta(SYNC_UNITS + 1);
        voted.hard_state.vote = 2;
        assert!(file.update(Some(voted.clone()), false, true).unwrap());
        assert_eq!(read(&path).unwrap(), (voted.clone(), 0));
        assert_eq!(file.sync_deadline(), None);

        voted.seq += 1;
        file.unsynced = Some((voted.clone(), Instant::now().checked_sub(SYNC_LAG).unwrap()));
        assert!(file.update(None, false, true).unwrap());
        voted.seq += 1;
        assert!(file.update(Some(voted), true, true).unwrap());
        assert!(!file.update(None, true, true).unwrap());
    }

    #[test]
    fn record_survives_close_and_falls_back_to_the_other_slot() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("fence");
        DurabilityRecord::create(&path).unwrap();
        assert!(!has_corruption(&path).unwrap(), "the second slot was never written");
        for seq in 1..=3 {
            let fence = DurabilityRecord::open(&path, true).unwrap();
            assert_eq!(fence.found().seq, seq - 1);
            fence.raise(&meta(seq)).unwrap();
        }
        let (newest, slot_number) = read(&path).unwrap();
        assert_eq!(newest, meta(3));
        assert!(!has_corruption(&path).unwrap());
        let mut raw = std::fs::read(&path).unwrap();
        raw[slot_number as usize * SLOT_BYTES + 20] ^= 1;
        std::fs::write(&path, &raw).unwrap();
        assert_eq!(read(&path).unwrap().0, meta(2));
        assert!(has_corruption(&path).unwrap());
        raw[(1 - slot_number as usize) * SLOT_BYTES + 20] ^= 1;
        std::fs::write(&path, &raw).unwrap();
        assert!(matches!(DurabilityRecord::open(&path, true), Err(WalError::Corrupt(_))));
    }
}
