//! Runs the background work of a store on disk. While the disk is nearly full, it also frees the space that the store would keep.

use std::sync::Arc;
use std::time::{Duration, Instant};

use metcd_core::replica::Fatal;
use metcd_core::resources::disk::Reclaim;
use metcd_setup::config::Config;
use metcd_storage::disk;
use metcd_storage::store::{MemberStore, SpaceNeed};
use metcd_storage::wal::WalEngine;
use tokio::task::spawn_blocking;

use super::free_space::release_reserve;
use crate::raft_loop::NodeShared;

const INTERVAL: Duration = Duration::from_millis(250);

/// Runs until the member fails.
pub(super) async fn watch(config: Arc<Config>, store: Arc<dyn MemberStore>, shared: Arc<NodeShared>) {
    if !store.keeps_records() {
        return;
    }
    let data_dir = &config.node.data_dir;
    let free_bytes = || disk::free_bytes(data_dir).unwrap_or(0);
    let mut schedule = Reclaim::default();
    let mut rest_until = Instant::now();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let maintained = store.clone();
        if let Ok(Err(error)) = spawn_blocking(move || maintained.maintain()).await {
            return shared.fail(Fatal::new(error));
        }
        // The keys of a compaction leave the store only with their collection, which a slow reader delays.
        if shared.serving().is_err() || !shared.reader.is_collected() {
            continue;
        }
        let live_bytes = shared.reader.logical_bytes();
        schedule.note_size(live_bytes);
        if shared.resources.low_disk.read().is_none() || Instant::now() < rest_until || !schedule.is_due(free_bytes()) {
            continue;
        }
        let begun = Instant::now();
        let reclaimed = store.clone();
        let need = SpaceNeed {
            live_bytes,
            can_log_wait: config.wal.engine == WalEngine::Sled,
        };
        let Ok(result) = spawn_blocking(move || reclaimed.reclaim_space(need)).await else {
            return;
        };
        // Reads get the disk for at least half of the time.
        rest_until = Instant::now() + begun.elapsed();
        schedule.note_attempt(result.is_err().then(free_bytes));
        match result {
            Ok(()) => {}
            Err(error) if metcd_storage::store::is_disk_full(&error) => {
                tracing::info!(%error, "the store cannot return the space of its deleted keys yet");
                release_reserve(data_dir).await;
            }
            Err(error) => return shared.fail(Fatal::new(error)),
        }
    }
}
