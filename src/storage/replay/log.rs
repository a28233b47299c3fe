//! Reconciles the log with the state at startup (rule 7). PURE except for the given log, so that the simulator can use it.

use metcd_core::consensus::LogImage;
use metcd_core::mutant;
use metcd_core::state::LogPosition;
use metcd_core::wal::{LogStart, Recovered, Wal, WalError};
use raft::eraftpb::{Entry, HardState};

/// Size of one read from the log.
const READ_BYTES: u64 = 8 << 20;

/// Reads the log for the consensus module. `snapshot_index` is the newest complete snapshot, which the state already contains.
///
/// Resets the log if a crash interrupted the installation of that snapshot. If more than `held_bytes` are unapplied, committed entries are
/// passed to `apply` in log order to limit memory use.
pub fn reconcile<E: From<WalError>>(
    wal: &mut dyn Wal,
    applied: &LogPosition,
    snapshot_index: Option<u64>,
    held_bytes: u64,
    apply: &mut dyn FnMut(Vec<Entry>) -> Result<(), E>,
) -> Result<LogImage, E> {
    let recovered = reconcile_bounds(wal, applied, snapshot_index)?;
    let last_index = recovered.last_index;
    let mut image = LogImage::default();
    let (mut applied_index, mut next) = (applied.index, recovered.start.index + 1);
    while next <= last_index {
        let entries = wal.entries(next, last_index + 1, READ_BYTES)?;
        image.size.note(&entries);
        for entry in entries {
            next = entry.index + 1;
            if image.term_runs.last().is_none_or(|&(_, term)| term != entry.term) {
                image.term_runs.push((entry.index, entry.term));
            }
            // The last entry is always kept, because it marks the end of the log.
            if entry.index > applied_index || (entry.index == last_index && !mutant!(ForgetLogEnd)) {
                image.tail.push(entry);
            }
        }
        let committed_index = recovered.hard_state.commit.min(last_index - 1);
        let committed = image.tail.partition_point(|entry| entry.index <= committed_index);
        if committed > 0 && image.size.bytes_after(applied_index) > held_bytes {
            applied_index = image.tail[committed - 1].index;
            apply(image.tail.drain(..committed).collect())?;
        }
    }
    image.recovered = recovered;
    Ok(image)
}

/// Determines the bounds of the log without loading its entries. First step of [`reconcile`].
pub fn reconcile_bounds(wal: &mut dyn Wal, applied: &LogPosition, snapshot_index: Option<u64>) -> Result<Recovered, WalError> {
    let Recovered {
        mut hard_state,
        mut start,
        mut last_index,
    } = wal.recovered().clone();
    // If the log starts after the applied index, it was compacted too far or its snapshot is missing. A reset would drop acknowledged
    // entries, so the log is kept and the consensus module fails to start.
    let is_installed = snapshot_index == Some(applied.index) && applied.index >= start.index;
    if is_installed && !agrees(wal, start, last_index, applied)? {
        start = LogStart {
            index: applied.index,
            term: applied.term,
        };
        hard_state = HardState {
            term: hard_state.term.max(applied.term),
            commit: applied.index,
            ..hard_state
        };
        wal.reset(start, &hard_state)?;
        last_index = start.index;
    }
    Ok(Recovered {
        hard_state,
        start,
        last_index,
    })
}

/// Returns whether the log has the applied term at the applied index.
pub fn agrees(wal: &dyn Wal, start: LogStart, last_index: u64, applied: &LogPosition) -> Result<bool, WalError> {
    let index = applied.index;
    if index == start.index {
        return Ok(applied.term == start.term);
    }
    if index < start.index || index > last_index {
        return Ok(false);
    }
    let entries = wal.entries(index, index + 1, u64::MAX)?;
    Ok(entries.first().is_some_and(|entry| entry.term == applied.term))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::memory::{Disk, open};
    use metcd_core::consensus::{Consensus, Options, StartError};
    use metcd_core::wal::WalBatch;

    fn log(last: u64) -> Disk {
        let disk = Disk::new();
        let mut wal = open(&disk).unwrap();
        let hard_state = HardState {
            term: 3,
            vote: 2,
            ..HardState::default()
        };
        wal.reset(LogStart { index: 1, term: 1 }, &hard_state).unwrap();
        let entries = (2..=last).map(|index| Entry {
            index,
            term: 3,
            ..Entry::default()
        });
        wal.append(&WalBatch {
            entries: entries.collect(),
            hard_state: None,
        })
        .unwrap();
        disk
    }

    /// Reconciles without a memory limit.
    fn hold(wal: &mut dyn Wal, applied: &LogPosition, snapshot_index: Option<u64>) -> Result<LogImage, WalError> {
        reconcile(wal, applied, snapshot_index, u64::MAX, &mut |_| Ok(()))
    }

    fn at(index: u64, term: u64) -> LogPosition {
        LogPosition {
            index,
            term,
            ..LogPosition::default()
        }
    }

    #[test]
    fn fully_applied_log_keeps_its_last_entry() {
        let mut wal = open(&log(5)).unwrap();
        let image = hold(&mut wal, &at(5, 3), Some(5)).unwrap();
        assert_eq!(image.recovered.last_index, 5);
        assert_eq!(image.tail.iter().map(|entry| entry.index).collect::<Vec<_>>(), [5]);
    }

    #[test]
    fn committed_entries_of_a_long_log_are_applied() {
        let disk = log(1);
        let mut wal = open(&disk).unwrap();
        let entries = (2..=20).map(|index| Entry {
            index,
            term: 3,
            data: vec![0; 2 << 20].into(),
            ..Entry::default()
        });
        let hard_state = HardState {
            term: 3,
            commit: 18,
            ..HardState::default()
        };
        wal.append(&WalBatch {
            entries: entries.collect(),
            hard_state: Some(hard_state),
        })
        .unwrap();
        let read = |held_bytes| {
            let mut applied = Vec::new();
            let mut wal = open(&disk).unwrap();
            let image = reconcile(&mut wal, &at(4, 3), Some(1), held_bytes, &mut |entries| {
                applied.extend(entries.iter().map(|entry| entry.index));
                Ok::<_, WalError>(())
            });
            let image = image.unwrap();
            assert_eq!(image.size.bytes_after(10), 10 * ((2 << 20) + 64));
            (applied, image.tail.first().map(|entry| entry.index), image.tail.len())
        };
        assert_eq!(read(u64::MAX), (vec![], Some(5), 16));
        let (applied, first, held) = read(5 << 20);
        let last = applied.last().copied().unwrap();
        assert!(applied.iter().copied().eq(5..=last) && last <= 18, "{applied:?}");
        assert_eq!((first, held as u64), (Some(last + 1), 20 - last));
        assert!(held <= 5, "{held} entries are held");
    }

    #[test]
    fn rule_7_gap_between_state_and_log_is_rejected_and_the_log_is_kept() {
        let disk = log(5);
        open(&disk).unwrap().compact(LogStart { index: 4, term: 3 }).unwrap();
        let mut wal = open(&disk).unwrap();
        let image = hold(&mut wal, &at(3, 3), Some(3)).unwrap();
        assert_eq!((image.recovered.start.index, image.recovered.last_index), (4, 5));
        assert_eq!(open(&disk).unwrap().recovered(), &image.recovered, "the log is unchanged");
        let options = Options {
            id: 1,
            boot: 1,
            heartbeat_ticks: 2,
            election_ticks: 20,
            max_inflight: 64,
            max_message_bytes: 1 << 20,
            seed: 7,
            witness: false,
            linger_ticks: 100,
            max_unapplied_bytes: 64 << 20,
            batch_delay_ms: 0,
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let failed = Consensus::start(options, image, at(3, 3), 0, &logger).err();
        assert!(
            matches!(failed, Some(StartError::StateBehind { applied: 3, start: 4 })),
            "{failed:?}"
        );
    }

    #[test]
    fn interrupted_snapshot_installation_resets_the_log_and_keeps_the_vote() {
        let mut wal = open(&log(5)).unwrap();
        let image = hold(&mut wal, &at(9, 3), Some(9)).unwrap();
        assert_eq!(image.recovered.start, LogStart { index: 9, term: 3 });
        assert_eq!((image.recovered.hard_state.vote, image.recovered.hard_state.commit), (2, 9));
        assert!(image.tail.is_empty());
    }
}
