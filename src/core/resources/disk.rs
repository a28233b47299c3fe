//! The rules for the disk of the data directory.

use std::time::Duration;

use super::Shortage;

/// The longest wait of a write for space. It ends before the watchdog reports a hung thread, so that the error names the cause.
pub const MAX_WAIT: Duration = Duration::from_secs(45);
/// Disk space of a witness: up to 96 MiB of log, the copies that raft-engine makes to free old files, and the reserve file.
pub const WITNESS_BYTES: u64 = 240 << 20;
/// Less freed data is not worth a copy or a compaction of the store.
const MIN_FREED_BYTES: u64 = 1 << 20;
/// The further disk space with which a failed attempt is repeated. The log alone varies by less.
const MIN_GAINED_BYTES: u64 = 8 << 20;
/// The warning in the server log and in `/status`.
pub const TOO_SMALL: &str = "the disk is too small for a snapshot of the keys, so the log will fill it: enlarge the disk";

/// Returns the default of `limits.min_free_disk`, the space for deletions and their compaction. A small volume must still accept writes.
pub fn default_min_free(total: u64) -> u64 {
    (total / 8).min(256 << 20)
}

/// Returns the reason why the store must not grow.
pub fn shortage(free: u64, total: u64, min_free: u64, frees_in_place: bool) -> Option<Shortage> {
    (free < min_free).then_some(match frees_in_place {
        _ if total <= min_free => Shortage::DiskSize { free, min_free, total },
        true => Shortage::Disk { free, min_free },
        false => Shortage::DiskForCopy { free, min_free },
    })
}

/// Returns a time in which writes, at up to 1 MiB per ms, cannot take the space above the limit. Another program can do so at any time.
pub fn next_check(spare_bytes: u64) -> Duration {
    Duration::from_millis((spare_bytes >> 20).clamp(25, 200))
}

/// Returns the space that the log and the snapshots need. Only a new snapshot frees the log, and the old one stays until then. The estimate
/// of a snapshot varies with the history, so a warning continues until the space exceeds the need by an eighth.
pub fn bytes_for_snapshots(snapshot_bytes: u64, is_warning: bool) -> u64 {
    if is_warning { snapshot_bytes / 4 * 9 } else { snapshot_bytes * 2 }
}

/// Returns whether a restart can leave the garbage of a sled store for later. The file of its index never shrinks.
///
/// So the files must stay within the size that docs/sizing.md plans for, five times the keys and their history. The disk
/// must also keep space for a snapshot and the log. Neither is larger than the file, except for a log of up to 1 GiB.
pub(crate) fn can_garbage_wait(file_bytes: u64, logical_bytes: u64, spare_bytes: u64) -> bool {
    file_bytes <= 5 * logical_bytes && spare_bytes >= (1 << 30) + 2 * file_bytes
}

/// Decides when the store can return the space of deleted keys. An attempt is expensive, and a failed one fills the disk for a moment.
#[derive(Debug, Default)]
pub struct Reclaim {
    /// The size of the keys and their history.
    live_bytes: u64,
    /// The sum of its decreases since the last attempt. The deletions before the first attempt are unknown.
    freed_bytes: Option<u64>,
    /// The free disk space after the last attempt, if that has failed.
    failed_at_bytes: Option<u64>,
}

impl Reclaim {
    pub fn note_size(&mut self, live_bytes: u64) {
        self.freed_bytes = self.freed_bytes.map(|freed| freed + self.live_bytes.saturating_sub(live_bytes));
        self.live_bytes = live_bytes;
    }

    pub fn note_attempt(&mut self, failed_at_bytes: Option<u64>) {
        (self.freed_bytes, self.failed_at_bytes) = (Some(0), failed_at_bytes);
    }

    pub fn is_due(&self, free_bytes: u64) -> bool {
        let has_more_space = self.failed_at_bytes.is_some_and(|bytes| free_bytes >= bytes + MIN_GAINED_BYTES);
        has_more_space || self.freed_bytes.is_none_or(|freed| freed >= MIN_FREED_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn writes_fail_below_the_limit() {
        assert_eq!(shortage(10, 100, 10, true), None);
        assert_eq!(shortage(9, 100, 10, true), Some(Shortage::Disk { free: 9, min_free: 10 }));
        assert_eq!(shortage(9, 100, 10, false), Some(Shortage::DiskForCopy { free: 9, min_free: 10 }));
        assert_eq!(
            shortage(9, 10, 10, true),
            Some(Shortage::DiskSize {
                free: 9,
                min_free: 10,
                total: 10
            })
        );
    }

    #[test]
    fn attempt_is_repeated_only_after_deletions_or_with_more_space() {
        let mut schedule = Reclaim::default();
        assert!(schedule.is_due(0));
        schedule.note_attempt(None);
        schedule.note_size(100 * MIB);
        assert!(!schedule.is_due(50 * MIB));
        schedule.note_attempt(Some(10 * MIB));
        assert!(!schedule.is_due(17 * MIB) && schedule.is_due(18 * MIB));
        schedule.note_size(99 * MIB);
        schedule.note_size(120 * MIB);
        assert!(schedule.is_due(0));
    }
}
