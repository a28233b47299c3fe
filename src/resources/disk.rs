//! The rules for the disk of the data directory.

use std::time::Duration;

use super::Shortage;

/// The longest wait of a write for space. It ends before the watchdog reports a hung thread, so that the error names the cause.
pub(crate) const MAX_WAIT: Duration = Duration::from_secs(45);
/// Disk space of a witness: up to 96 MiB of log, the copies that raft-engine makes to free old files, and the reserve file.
pub(crate) const WITNESS_BYTES: u64 = 240 << 20;
/// The log and the store together take disk space no faster.
const MAX_BYTES_PER_MS: u64 = 1 << 20;
/// Less freed data is not worth a copy or a compaction of the store.
const MIN_FREED_BYTES: u64 = 1 << 20;
/// The further disk space with which a failed attempt is repeated. The log alone varies by less.
const MIN_GAINED_BYTES: u64 = 8 << 20;
pub(crate) const TOO_SMALL: &str = "the disk is too small for a snapshot of the keys, so the Raft log will fill it: enlarge the disk";

/// Returns the default of `limits.min_free_disk`, the space for deletions and their compaction. A small volume must still accept writes.
pub(crate) fn default_min_free(total: u64) -> u64 {
    (total / 8).min(256 << 20)
}

/// One measurement, in bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Disk {
    pub free: u64,
    pub total: u64,
    pub min_free: u64,
    /// Whether the store frees space only through a copy of its remaining keys.
    pub needs_copy: bool,
}

impl Disk {
    pub(crate) fn shortage(self) -> Option<Shortage> {
        let Disk {
            free,
            total,
            min_free,
            needs_copy,
        } = self;
        (free < min_free).then_some(match total <= min_free {
            true => Shortage::DiskSize(free, min_free, total),
            false => Shortage::Disk {
                free,
                min_free,
                needs_copy,
            },
        })
    }

    /// Returns the space that writes can take.
    pub(crate) fn spare_bytes(self) -> u64 {
        self.free.saturating_sub(self.min_free)
    }

    /// The margin of a small volume fills quickly, and another program can fill any disk at any time.
    pub(crate) fn next_check(self) -> Duration {
        Duration::from_millis((self.spare_bytes() / MAX_BYTES_PER_MS).clamp(25, 200))
    }
}

/// Returns the space that the log and the snapshots need. Only a new snapshot frees the log, and the old one stays until then. A warning
/// ends with more space than it begins, because the estimate of a snapshot varies with the history.
pub(crate) fn bytes_for_snapshots(snapshot_bytes: u64, is_warning: bool) -> u64 {
    if is_warning { snapshot_bytes / 4 * 9 } else { snapshot_bytes * 2 }
}

/// Decides when the store can return the space of deleted keys. An attempt is expensive, and a failed one fills the disk for a moment.
#[derive(Debug, Default)]
pub(crate) struct Reclaim {
    /// The size of the keys and their history.
    live_bytes: u64,
    /// The sum of its decreases since the last attempt. The deletions before the first attempt are unknown.
    freed_bytes: Option<u64>,
    /// The free disk space after the last attempt, if that has failed.
    failed_at_bytes: Option<u64>,
}

impl Reclaim {
    pub(crate) fn note_size(&mut self, live_bytes: u64) {
        self.freed_bytes = self.freed_bytes.map(|freed| freed + self.live_bytes.saturating_sub(live_bytes));
        self.live_bytes = live_bytes;
    }

    pub(crate) fn note_attempt(&mut self, failed_at_bytes: Option<u64>) {
        (self.freed_bytes, self.failed_at_bytes) = (Some(0), failed_at_bytes);
    }

    pub(crate) fn is_due(&self, free_bytes: u64) -> bool {
        let has_more_space = self.failed_at_bytes.is_some_and(|bytes| free_bytes >= bytes + MIN_GAINED_BYTES);
        has_more_space || self.freed_bytes.is_none_or(|freed| freed >= MIN_FREED_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn default_limit_scales_with_small_disks() {
        assert_eq!(default_min_free(100 << 30), 256 * MIB);
        assert_eq!(default_min_free(400 * MIB), 50 * MIB);
    }

    #[test]
    fn writes_fail_below_the_limit() {
        let (min_free, needs_copy) = (10, true);
        let shortage = |free, total| {
            Disk {
                free,
                total,
                min_free,
                needs_copy,
            }
            .shortage()
        };
        assert_eq!(shortage(10, 100), None);
        assert!(matches!(shortage(9, 100), Some(Shortage::Disk { free: 9, .. })));
        assert_eq!(shortage(9, 10), Some(Shortage::DiskSize(9, 10, 10)));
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
