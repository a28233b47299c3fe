//! Keeps a member recoverable on a volume that is too small for its data.
//!
//! Only a new snapshot frees the space of deleted data, and the old files stay until it is complete. If the current keys need more than
//! half of the volume, no snapshot fits, so further writes could only fill the volume. After that, almost all keys would have to be
//! deleted. Writes therefore stop while two fifths are free, which is enough for a snapshot of about two thirds of the keys.

use crate::storage::disk::Space;

/// One measurement.
#[derive(Debug, Clone, Copy)]
pub(super) struct Usage {
    pub space: Space,
    /// The size of a snapshot without history: the current keys and values, as they are stored.
    pub live_bytes: u64,
    /// The number of snapshots since the start.
    pub snapshots: u64,
}

/// Decides whether writes must leave the free space to the next snapshot.
#[derive(Debug, Default)]
pub(super) struct SmallVolume {
    only_warns: bool,
    /// A third of the volume has been free since the start. A member that starts with less has little left to keep.
    had_space: bool,
    has_warned: bool,
    /// While writes are rejected, the number of snapshots at the first rejection.
    rejects_at: Option<u64>,
}

impl SmallVolume {
    /// Under etcd's command line, the member only warns, because etcd accepts writes until its disk is full.
    pub(super) fn new(is_etcd: bool) -> SmallVolume {
        SmallVolume {
            only_warns: is_etcd,
            ..SmallVolume::default()
        }
    }

    /// Returns the error message if writes must be rejected.
    pub(super) fn rejection(&mut self, usage: Usage) -> Option<String> {
        let Space { free, total } = usage.space;
        self.had_space |= free >= total / 3;
        if free >= total / 5 * 2 {
            self.rejects_at = None;
            return None;
        }
        let is_too_small = usage.live_bytes > total / 2;
        // After a deletion, new writes would take the space before the snapshot has used it.
        let awaits_snapshot = self.rejects_at == Some(usage.snapshots);
        if !is_too_small && !awaits_snapshot {
            self.rejects_at = None;
            return None;
        }
        if self.only_warns || !self.had_space {
            if !std::mem::replace(&mut self.has_warned, true) {
                tracing::warn!(
                    live_bytes = usage.live_bytes,
                    total,
                    "the disk is too small for a snapshot of the keys, so the log will fill it: enlarge the disk"
                );
            }
            return None;
        }
        self.rejects_at = Some(usage.snapshots);
        Some(format!(
            "this member's disk has {total} bytes, and its free space is needed for the next snapshot: enlarge the disk, or delete \
             half of the data and compact the history. limits.min_free_disk replaces this limit"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rejects(volume: &mut SmallVolume, free: u64, live_bytes: u64, snapshots: u64) -> bool {
        let usage = Usage {
            space: Space { free, total: 600 },
            live_bytes,
            snapshots,
        };
        volume.rejection(usage).is_some()
    }

    #[test]
    fn writes_wait_for_the_snapshot_that_follows_a_deletion() {
        let volume = &mut SmallVolume::default();
        assert!(!rejects(volume, 240, 328, 0));
        assert!(rejects(volume, 190, 378, 0), "a fast writer has passed the limit");
        assert!(rejects(volume, 190, 150, 0), "the log still holds the deleted data");
        assert!(!rejects(volume, 40, 150, 1));
    }

    #[test]
    fn other_files_history_and_snapshots_in_progress_reject_no_write() {
        let volume = &mut SmallVolume::default();
        assert!(!rejects(volume, 500, 0, 0));
        assert!(!rejects(volume, 80, 300, 0));
    }

    #[test]
    fn command_line_of_etcd_only_warns() {
        let volume = &mut SmallVolume::new(true);
        assert!(!rejects(volume, 500, 0, 0));
        assert!(!rejects(volume, 190, 378, 0));
        assert!(volume.has_warned);
    }

    #[test]
    fn restart_keeps_the_limit_but_does_not_stop_a_member_far_beyond_it() {
        assert!(rejects(&mut SmallVolume::default(), 235, 333, 0));
        assert!(!rejects(&mut SmallVolume::default(), 150, 418, 0));
    }
}
