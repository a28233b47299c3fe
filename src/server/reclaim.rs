//! Frees the disk space of deleted keys while the disk is nearly full. Without new writes, no engine would do that.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;

use super::free_space::release_reserve;
use crate::config::{Config, WalEngine};
use crate::replication::raft_loop::NodeShared;
use crate::replication::replica::Fatal;
use crate::storage::disk;
use crate::storage::store::{MemberStore, Shortage};

const INTERVAL: Duration = Duration::from_millis(250);
/// The deletions that are worth an attempt.
const MIN_FREED_BYTES: u64 = 1 << 20;
/// The further disk space with which a failed attempt is repeated.
const MIN_GAINED_BYTES: u64 = 8 << 20;

/// Decides when an attempt can succeed. It is expensive, and a failed one fills the disk for a moment.
#[derive(Debug)]
struct Schedule {
    /// The size of the keys and their history.
    live_bytes: u64,
    /// The sum of its decreases since the last attempt.
    freed_bytes: u64,
    /// The free disk space after the last attempt, if that has failed.
    failed_at_bytes: Option<u64>,
}

impl Schedule {
    fn new() -> Schedule {
        Schedule {
            live_bytes: 0,
            // The deletions before this start are unknown.
            freed_bytes: MIN_FREED_BYTES,
            failed_at_bytes: None,
        }
    }

    fn note_size(&mut self, live_bytes: u64) {
        self.freed_bytes += self.live_bytes.saturating_sub(live_bytes);
        self.live_bytes = live_bytes;
    }

    fn is_due(&self, free_bytes: u64) -> bool {
        self.freed_bytes >= MIN_FREED_BYTES || self.failed_at_bytes.is_some_and(|bytes| free_bytes >= bytes + MIN_GAINED_BYTES)
    }
}

/// Runs until the member fails.
pub(super) async fn watch(config: Arc<Config>, store: Arc<dyn MemberStore>, shared: Arc<NodeShared>) {
    if !store.keeps_records() {
        return;
    }
    let data_dir = &config.node.data_dir;
    let free_bytes = || disk::free_bytes(data_dir).unwrap_or(0);
    let mut schedule = Schedule::new();
    let mut rest_until = Instant::now();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let adapted = store.clone();
        let _ = spawn_blocking(move || adapted.adapt_to_disk()).await;
        // The keys of a compaction leave the store only with their collection, which a slow reader delays.
        if shared.serving().is_err() || !shared.reader.is_collected() {
            continue;
        }
        let live_bytes = shared.reader.logical_bytes();
        schedule.note_size(live_bytes);
        if !shared.quota.is_refused() || Instant::now() < rest_until || !schedule.is_due(free_bytes()) {
            continue;
        }
        let begun = Instant::now();
        let reclaimed = store.clone();
        let shortage = Shortage {
            live_bytes,
            can_log_wait: config.wal.engine == WalEngine::Sled,
        };
        let Ok(result) = spawn_blocking(move || reclaimed.reclaim_space(shortage)).await else {
            return;
        };
        // Reads get the disk for at least half of the time.
        rest_until = Instant::now() + begun.elapsed();
        schedule.freed_bytes = 0;
        schedule.failed_at_bytes = None;
        match result {
            Ok(()) => {}
            Err(error) if error.is_disk_full() => {
                tracing::info!(%error, "the store cannot return the space of its deleted keys yet");
                schedule.failed_at_bytes = Some(free_bytes());
                release_reserve(data_dir).await;
            }
            Err(error) => return shared.fail(Fatal::new(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn attempt_is_repeated_only_after_deletions_or_with_more_space() {
        let mut schedule = Schedule::new();
        assert!(schedule.is_due(0));
        schedule.freed_bytes = 0;
        schedule.note_size(100 * MIB);
        assert!(!schedule.is_due(50 * MIB));
        schedule.failed_at_bytes = Some(10 * MIB);
        assert!(!schedule.is_due(17 * MIB) && schedule.is_due(18 * MIB));
        schedule.note_size(99 * MIB);
        schedule.note_size(120 * MIB);
        assert!(schedule.is_due(0));
    }
}
