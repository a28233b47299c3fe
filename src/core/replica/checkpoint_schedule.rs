//! Scheduling of checkpoints, which make the state durable outside the log and allow log compaction. The schedule considers log growth, a
//! shrinking state, low disk space and earlier failures. Times are milliseconds of the replica's clock.
//!
//! Snapshots yield to writes. They are throttled, and members take them at 70 to 100 % of the threshold, so that they rarely coincide. An
//! idle member takes them earlier.

/// Log growth that triggers a checkpoint. The size of the last snapshot is used if it is larger.
const MIN_BYTES_BETWEEN: u64 = 128 << 20;
/// The same if the log holds little but large live values. A snapshot would free no space. It would only halve the restart time,
/// which is a few seconds at this size.
const LIVE_BYTES_BETWEEN: u64 = 1 << 30;
/// The number of entries up to which that applies, unless a count is configured. Many smaller entries are slow to replay.
const MAX_LIVE_ENTRIES: u64 = 250_000;
/// [`MIN_BYTES_BETWEEN`] for a witness. Its snapshot is tiny, and its disk is often small.
const WITNESS_BYTES_BETWEEN: u64 = 32 << 20;
/// Minimum interval between optional checkpoints, for example on a nearly full disk. Ten times the duration of the last checkpoint is used
/// if it is longer.
const MIN_INTERVAL_MS: u64 = 10_000;
/// Maximum of the exponential retry backoff, which starts at [`MIN_INTERVAL_MS`]. A snapshot that does not fit fills the disk on each attempt.
const MAX_BACKOFF_MS: u64 = 160_000;
/// Minimum snapshot size at which deleting a third of the data triggers a checkpoint, after the minimum interval. This keeps the snapshot
/// within 1.5 times the size of the state.
const MIN_SHRUNK_BYTES: u64 = 16 << 20;
/// Log size that triggers a checkpoint under low write load, to shorten the next startup. An eighth of the last snapshot's size is used if
/// it is larger.
const MIN_BYTES_WHEN_QUIET: u64 = 32 << 20;
/// The write load is low if the log grows by less than `QUIET_BYTES` in `QUIET_MS`.
const QUIET_BYTES: u64 = 1 << 20;
const QUIET_MS: u64 = 10_000;
/// Minimum space that a checkpoint must free on a nearly full disk.
const MIN_GAIN: u64 = 1 << 20;

/// The default of `raft.snapshot_entries` and `raft.keep_entries`, with which only bytes limit the log.
pub(super) const UNLIMITED_ENTRIES: u64 = 1_000_000_000;
/// Without a limit of entries, each entry counts this many bytes in addition to the 64 of `LogSize`. Even a tiny entry costs the default log
/// several hundred bytes of disk space and memory, and time at each start.
pub(super) const ENTRY_CHARGE: u64 = 448;

/// Changes since the last checkpoint.
#[derive(Debug, Clone, Copy)]
pub(super) struct Since {
    /// Entries applied.
    pub entries: u64,
    /// Bytes appended to the log.
    pub log_bytes: u64,
    /// Current size of all keys and values.
    pub state_bytes: u64,
}

/// Decides when the next checkpoint is due.
#[derive(Debug)]
pub(super) struct CheckpointSchedule {
    snapshot_entries: u64,
    min_bytes_between: u64,
    live_bytes_between: u64,
    /// See [`stagger`](Self::stagger).
    threshold_percent: u64,
    begun_ms: Option<u64>,
    ended_ms: Option<u64>,
    rest_ms: u64,
    failed: bool,
    /// Size of the keys and values in the last attempt.
    tried_state_bytes: u64,
    /// Size of the last snapshot file, or 0 for a store that only needs a sync.
    last_bytes: u64,
    /// Size of the keys and values in the last checkpoint. `u64::MAX` at startup and after a failure, when the possible gain is unknown.
    last_state_bytes: u64,
    /// (log size, time) at the start of the current period of low write load.
    quiet_since: (u64, u64),
}

impl CheckpointSchedule {
    /// Creates a schedule. `snapshot_bytes` is the estimated snapshot size, or 0 for a store that only needs a sync.
    pub(super) fn new(snapshot_entries: u64, snapshot_bytes: u64) -> CheckpointSchedule {
        CheckpointSchedule {
            snapshot_entries,
            min_bytes_between: MIN_BYTES_BETWEEN,
            live_bytes_between: LIVE_BYTES_BETWEEN,
            threshold_percent: 100,
            begun_ms: None,
            ended_ms: None,
            rest_ms: 0,
            failed: false,
            tried_state_bytes: 0,
            last_bytes: snapshot_bytes,
            last_state_bytes: u64::MAX,
            quiet_since: (0, 0),
        }
    }

    /// Adapts the schedule to a witness.
    pub(super) fn shorten_for_witness(&mut self) {
        self.min_bytes_between = WITNESS_BYTES_BETWEEN;
    }

    /// Adapts the schedule to a store that only needs a sync. Its checkpoint frees the log even if all values in it are live.
    pub(super) fn shorten_for_durable_store(&mut self) {
        self.live_bytes_between = self.min_bytes_between;
    }

    /// Resets the schedule after a snapshot installation. See [`CheckpointSchedule::new`] for `snapshot_bytes`.
    pub(super) fn installed(&mut self, snapshot_bytes: u64) {
        *self = CheckpointSchedule {
            min_bytes_between: self.min_bytes_between,
            live_bytes_between: self.live_bytes_between,
            begun_ms: self.begun_ms,
            quiet_since: self.quiet_since,
            ..CheckpointSchedule::new(self.snapshot_entries, snapshot_bytes)
        };
    }

    /// Whether a checkpoint is in progress.
    pub(super) fn is_busy(&self) -> bool {
        self.begun_ms.is_some()
    }

    /// Lowers the thresholds by up to 30 %, depending on the position of this member in the member list.
    ///
    /// All members have the same log. With equal thresholds, checkpoints would slow down a quorum at the same time.
    pub(super) fn stagger(&mut self, position: usize, members: usize) {
        self.threshold_percent = 100 - (30 * position / members.saturating_sub(1).max(1)) as u64;
    }

    fn has_reached(&self, value: u64, threshold: u64) -> bool {
        value.saturating_mul(100) >= threshold.saturating_mul(self.threshold_percent)
    }

    /// Whether the write load is low. Must be called on every tick.
    fn is_quiet(&mut self, log_bytes: u64, now_ms: u64) -> bool {
        let (bytes, since_ms) = self.quiet_since;
        if log_bytes.abs_diff(bytes) >= QUIET_BYTES {
            self.quiet_since = (log_bytes, now_ms);
            return false;
        }
        now_ms.saturating_sub(since_ms) >= QUIET_MS
    }

    /// Whether a checkpoint is due.
    pub(super) fn is_due(&mut self, since: Since, is_disk_full: bool, now_ms: u64) -> bool {
        let is_quiet = self.is_quiet(since.log_bytes, now_ms);
        if self.is_busy() || since.entries == 0 {
            return false;
        }
        // Only a checkpoint frees the disk space of the log and of data deleted from an in-memory store.
        let deleted = self.last_state_bytes.saturating_sub(since.state_bytes);
        let gain = deleted.saturating_add(since.log_bytes);
        // A snapshot with compressed values is smaller than its state, so only the sizes of the states are compared.
        let held = if self.last_state_bytes == u64::MAX {
            self.last_bytes
        } else {
            self.last_state_bytes
        };
        // The state counts 64 bytes per version and the original size of a value, so small or compressed values outgrow their entries.
        let grown = since.state_bytes.saturating_sub(held);
        let is_live = grown >= since.log_bytes / 8 * 7 && grown <= since.log_bytes + since.log_bytes / 64;
        let is_short = since.entries <= MAX_LIVE_ENTRIES || self.snapshot_entries < UNLIMITED_ENTRIES;
        let bytes_between = if is_live && is_short {
            self.live_bytes_between
        } else {
            self.min_bytes_between
        };
        let charge = if self.snapshot_entries >= UNLIMITED_ENTRIES {
            ENTRY_CHARGE
        } else {
            0
        };
        let charged_bytes = since.log_bytes + since.entries * charge;
        let is_much =
            self.has_reached(since.entries, self.snapshot_entries) || self.has_reached(charged_bytes, bytes_between.max(self.last_bytes));
        let has_shrunk = held.min(self.last_bytes) >= MIN_SHRUNK_BYTES && since.state_bytes < held / 3 * 2;
        let shortens_start = is_quiet && since.log_bytes >= MIN_BYTES_WHEN_QUIET.max(self.last_bytes / 8);
        let is_worth_it = has_shrunk || shortens_start || (is_disk_full && gain >= MIN_GAIN.max(self.last_bytes / 4));
        // A smaller snapshot can fit where the last one failed, and writes may be waiting for it.
        let may_fit_now = self.failed && since.state_bytes < self.tried_state_bytes / 8 * 7;
        let rest_ms = if may_fit_now { MIN_INTERVAL_MS } else { self.rest_ms };
        let has_rested = self.ended_ms.is_none_or(|ended_ms| now_ms.saturating_sub(ended_ms) >= rest_ms);
        match self.failed {
            true => has_rested && (is_much || is_worth_it),
            false => is_much || (has_rested && is_worth_it),
        }
    }

    /// Records the start of a checkpoint with `state_bytes` of keys and values.
    pub(super) fn begin(&mut self, state_bytes: u64, now_ms: u64) {
        self.begun_ms = Some(now_ms);
        self.last_state_bytes = state_bytes;
        self.tried_state_bytes = state_bytes;
    }

    /// Records the end of a checkpoint with its size, or `None` on failure.
    pub(super) fn end(&mut self, bytes: Option<u64>, now_ms: u64) {
        let took_ms = self.begun_ms.take().map_or(0, |begun_ms| now_ms.saturating_sub(begun_ms));
        self.ended_ms = Some(now_ms);
        self.rest_ms = match (bytes, self.failed) {
            (None, true) => (self.rest_ms * 2).min(MAX_BACKOFF_MS),
            (None, false) => MIN_INTERVAL_MS,
            (Some(_), _) => MIN_INTERVAL_MS.max(took_ms * 10),
        };
        self.failed = bytes.is_none();
        match bytes {
            Some(bytes) => self.last_bytes = bytes,
            // The space is still reclaimable.
            None => self.last_state_bytes = u64::MAX,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn since(entries: u64, log_bytes: u64, state_bytes: u64) -> Since {
        Since {
            entries,
            log_bytes,
            state_bytes,
        }
    }

    #[test]
    fn members_reach_their_thresholds_at_different_log_sizes() {
        let first_due = |position, members| {
            let mut schedule = CheckpointSchedule::new(100, 0);
            schedule.stagger(position, members);
            let entries = (1..).find(|&entries| schedule.is_due(since(entries, 0, 0), false, 0));
            entries
                .zip((1..).find(|&mib| schedule.is_due(since(1, mib * MIB, 0), false, 0)))
                .unwrap()
        };
        assert_eq!(first_due(0, 1), (100, 128));
        assert_eq!([0, 1, 2].map(|position| first_due(position, 3)), [(100, 128), (85, 109), (70, 90)]);
    }

    #[test]
    fn checkpoint_is_due_after_enough_entries_or_bytes() {
        let (mut schedule, now) = (CheckpointSchedule::new(100, 0), 100_000);
        assert!(!schedule.is_due(since(99, 127 * MIB, 0), false, now));
        assert!(schedule.is_due(since(100, 0, 0), false, now));
        assert!(schedule.is_due(since(1, 128 * MIB, 0), false, now));
        assert!(!schedule.is_due(since(0, 0, 0), true, now));
    }

    #[test]
    fn without_a_count_a_larger_store_waits_for_more_small_entries() {
        let thousands_until_due = |limit, store_mib: u64| {
            let mut schedule = CheckpointSchedule::new(limit, store_mib * MIB);
            (1..).find(|thousands| schedule.is_due(since(thousands * 1_000, thousands * 100_000, store_mib * MIB), false, 0))
        };
        assert_eq!(thousands_until_due(UNLIMITED_ENTRIES, 1), Some(245));
        assert_eq!(thousands_until_due(UNLIMITED_ENTRIES, 1_024), Some(1_960));
        assert_eq!(thousands_until_due(100_000, 1_024), Some(100));
        assert_eq!(thousands_until_due(1_000_000, 1), Some(1_000));
    }

    #[test]
    fn witness_compacts_a_shorter_log() {
        let mut schedule = CheckpointSchedule::new(100, 0);
        schedule.shorten_for_witness();
        schedule.installed(0);
        assert!(!schedule.is_due(since(1, 31 * MIB, 0), false, 0));
        assert!(schedule.is_due(since(1, 32 * MIB, 0), false, 0));
    }

    #[test]
    fn full_disk_triggers_rate_limited_checkpoints_that_free_space() {
        let (mut schedule, start) = (CheckpointSchedule::new(100, 40 * MIB), 100_000);
        let at = |seconds: u64| start + seconds * 1_000;
        assert!(!schedule.is_due(since(3, 100, 40 * MIB), false, start), "the disk has free space");
        assert!(
            schedule.is_due(since(3, 100, 40 * MIB), true, start),
            "the gain is unknown at startup"
        );
        schedule.begin(40 * MIB, start - 60_000);
        schedule.end(Some(40 * MIB), start - 60_000);
        assert!(!schedule.is_due(since(3, 100, 40 * MIB), true, start), "no space would be freed");
        assert!(schedule.is_due(since(3, 100, 2 * MIB), true, start));
        schedule.begin(2 * MIB, at(0));
        assert!(!schedule.is_due(since(3, 100, 0), true, at(1)), "a checkpoint is in progress");
        schedule.end(Some(2 * MIB), at(3));
        assert!(
            !schedule.is_due(since(3, 9 * MIB, 2 * MIB), true, at(32)),
            "the last checkpoint took 3 s"
        );
        assert!(schedule.is_due(since(3, 9 * MIB, 2 * MIB), true, at(33)));
        assert!(!schedule.is_due(since(3, 100, 2 * MIB), true, at(33)), "no space would be freed");
        assert!(
            schedule.is_due(since(100, 100, 2 * MIB), true, at(4)),
            "regular checkpoints are not rate-limited"
        );
    }

    #[test]
    fn shrunken_state_triggers_a_checkpoint() {
        let (mut schedule, start) = (CheckpointSchedule::new(100, 30 * MIB), 100_000);
        let at = |seconds: u64| start + seconds * 1_000;
        assert!(!schedule.is_due(since(1, 0, 20 * MIB), false, start));
        assert!(
            schedule.is_due(since(1, 0, 19 * MIB), false, start),
            "the snapshot size is known at startup"
        );
        schedule.begin(19 * MIB, start);
        // A snapshot is larger than its keys and values.
        schedule.end(Some(29 * MIB), at(1));
        assert!(!schedule.is_due(since(1, 0, 19 * MIB), false, at(60)), "no data was deleted");
        assert!(
            !schedule.is_due(since(1, 0, 12 * MIB), false, at(10)),
            "the minimum interval has not passed"
        );
        assert!(schedule.is_due(since(1, 0, 12 * MIB), false, at(11)));
        assert!(!schedule.is_due(since(0, 0, 12 * MIB), false, at(11)), "no entry was applied");
        schedule.begin(12 * MIB, at(11));
        schedule.end(Some(13 * MIB), at(12));
        assert!(
            !schedule.is_due(since(1, 0, 0), false, at(60)),
            "the snapshot is below the minimum size"
        );
        schedule.begin(120 * MIB, at(60));
        schedule.end(Some(30 * MIB), at(61));
        assert!(schedule.is_due(since(1, 0, 79 * MIB), false, at(99)), "the values are compressed");
        let mut synced = CheckpointSchedule::new(100, 0);
        assert!(
            !synced.is_due(since(1, 0, 0), false, start),
            "a store on disk has no snapshot that could shrink"
        );
    }

    #[test]
    fn low_write_load_triggers_a_checkpoint_to_shorten_startup() {
        let (mut schedule, start) = (CheckpointSchedule::new(1_000, 800 * MIB), 100_000);
        let at = |seconds: u64| start + seconds * 1_000;
        assert!(!schedule.is_due(since(10, 99 * MIB, 800 * MIB), false, at(0)));
        assert!(
            !schedule.is_due(since(11, 100 * MIB, 800 * MIB), false, at(9)),
            "the write load is high"
        );
        assert!(
            !schedule.is_due(since(12, 100 * MIB + 100, 800 * MIB), false, at(18)),
            "the quiet period is too short"
        );
        assert!(schedule.is_due(since(13, 100 * MIB + 200, 800 * MIB), false, at(19)));
        schedule.begin(800 * MIB, at(19));
        schedule.end(Some(800 * MIB), at(21));
        assert!(!schedule.is_due(since(1, 0, 800 * MIB), false, at(40)), "the log is short");
        for second in 50..90 {
            assert!(!schedule.is_due(since(10, (second - 50) * 2 * MIB, 800 * MIB), false, at(second)));
        }
    }

    #[test]
    fn failed_checkpoint_is_retried_with_backoff() {
        let (mut schedule, mut now) = (CheckpointSchedule::new(100, 0), 100_000);
        let much = since(100, 0, 0);
        for seconds in [10, 20, 40, 80, 160, 160] {
            schedule.begin(0, now);
            schedule.end(None, now);
            now += seconds * 1_000 - 1;
            assert!(!schedule.is_due(much, true, now), "{seconds}");
            now += 1;
            assert!(schedule.is_due(much, true, now), "{seconds}");
            assert!(schedule.is_due(since(1, 0, 0), true, now), "a retry can free space");
        }
        schedule.begin(0, now);
        schedule.end(None, now);
        assert!(
            !schedule.is_due(much, false, now + MIN_INTERVAL_MS),
            "the backoff still applies after removing the partial file has freed space"
        );
        assert!(schedule.is_due(much, false, now + MAX_BACKOFF_MS));
        schedule.installed(0);
        assert!(schedule.is_due(much, false, now));
    }

    #[test]
    fn deleted_data_ends_the_backoff() {
        let mut schedule = CheckpointSchedule::new(100, 0);
        for _ in 0..5 {
            schedule.begin(300 * MIB, 0);
            schedule.end(None, 0);
        }
        assert!(!schedule.is_due(since(1, 300 * MIB, 290 * MIB), true, MIN_INTERVAL_MS));
        assert!(!schedule.is_due(since(1, 300 * MIB, 200 * MIB), true, MIN_INTERVAL_MS - 1));
        assert!(schedule.is_due(since(1, 300 * MIB, 200 * MIB), true, MIN_INTERVAL_MS));
    }

    #[test]
    fn a_log_of_large_live_values_grows_further() {
        let is_due = |log_mib: u64, state_mib: u64| {
            let since = Since {
                entries: 1000,
                log_bytes: log_mib << 20,
                state_bytes: state_mib << 20,
            };
            CheckpointSchedule::new(100_000, 0).is_due(since, false, 0)
        };
        assert!(!is_due(1000, 1001));
        assert!(is_due(1024, 1025));
        assert!(is_due(128, 100), "a part of the log is compacted history");
        assert!(is_due(128, 150), "small values are slow to replay");
        let small_entries = since(300_000, 128 * MIB, 128 * MIB);
        assert!(CheckpointSchedule::new(u64::MAX, 0).is_due(small_entries, false, 0));
    }

    #[test]
    fn a_durable_store_keeps_no_long_log_of_live_values() {
        let mut schedule = CheckpointSchedule::new(100_000, 0);
        schedule.shorten_for_durable_store();
        assert!(!schedule.is_due(since(1000, 127 * MIB, 128 * MIB), false, 0));
        assert!(schedule.is_due(since(1000, 128 * MIB, 129 * MIB), false, 0));
        schedule.installed(0);
        assert!(schedule.is_due(since(1000, 128 * MIB, 129 * MIB), false, 0));
    }
}
