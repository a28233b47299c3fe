//! Rejects writes that grow the store (507) while disk space is low. Writes resume automatically. Also checks the disk of a witness.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use metcd_core::resources::Shortage;
use metcd_core::resources::disk::{TOO_SMALL, WITNESS_BYTES, bytes_for_snapshots, next_check, shortage};
use metcd_setup::config::Config;
use metcd_setup::config::advice::ETCDS_COMPACTION;
use metcd_setup::datadir::{copies, reserve};
use metcd_storage::disk::{self, Space};
use tokio::task::JoinHandle;

use super::ServerError;
use crate::raft_loop::NodeShared;

/// The interval of the checks that list directories or log a failure.
const LONG_INTERVAL: Duration = Duration::from_secs(1);
/// The time after a failed attempt to create the reserve file. Each attempt briefly takes the rest of a quota, which can stop RocksDB.
const RESERVE_INTERVAL: Duration = Duration::from_secs(60);

/// Rejects a new witness whose log would not fit. A witness cannot reject writes, and its log grows only when its vote is needed. An
/// existing witness starts with a warning, because the cluster can need its vote.
pub(super) fn check_witness_disk(config: &Config, is_new: bool) -> Result<(), ServerError> {
    if !config.node.witness {
        return Ok(());
    }
    let path = &config.node.data_dir;
    let space = disk::space(path)?;
    let usable = match is_new {
        true => space.free + if reserve::exists(path) { reserve::BYTES } else { 0 },
        false => space.total,
    };
    if usable >= WITNESS_BYTES {
        return Ok(());
    }
    let problem = format!(
        "a witness needs {} MiB of disk space for its Raft log while a data member is down, but {} has {} MiB: use a larger disk",
        WITNESS_BYTES >> 20,
        path.display(),
        usable >> 20
    );
    if is_new {
        return Err(ServerError::Config(problem));
    }
    tracing::warn!("{problem}");
    Ok(())
}

/// Monitors the free space of the data directory. `log_and_snapshots` are the directories whose space a new snapshot frees.
pub(super) async fn watch(config: Arc<Config>, log_and_snapshots: [PathBuf; 2], shared: Arc<NodeShared>) {
    let path = &config.node.data_dir;
    let mut pause = Duration::ZERO;
    let mut next_long_check = Instant::now();
    let mut reserve_attempt: Option<JoinHandle<()>> = None;
    loop {
        tokio::time::sleep(pause).await;
        let space = match disk::space(path) {
            Ok(space) => space,
            Err(error) => {
                tracing::warn!(%error, "cannot determine the free space of the data directory");
                pause = LONG_INTERVAL;
                continue;
            }
        };
        let (free, min_free) = (space.free, space.min_free(config.limits.min_free_disk));
        let spare_bytes = free.saturating_sub(min_free);
        *shared.resources.spare_disk_bytes.write() = Some(spare_bytes);
        pause = next_check(spare_bytes);
        let is_long_check = Instant::now() >= next_long_check;
        if is_long_check {
            next_long_check = Instant::now() + LONG_INTERVAL;
        }
        if is_long_check && !shared.store.survives_crashes() {
            check_space_for_snapshot(path, space, &log_and_snapshots, &shared);
        }
        if disk::is_space_awaited() {
            release_reserve(path).await;
        }
        let low_disk = shortage(free, space.total, min_free, shared.store.survives_crashes());
        let earlier = std::mem::replace(&mut *shared.resources.low_disk.write(), low_disk.clone());
        match (&low_disk, earlier) {
            (Some(reason), None) => {
                // A compaction cannot help if the limit exceeds the disk.
                let compaction = if matches!(reason, Shortage::DiskSize { .. }) {
                    ""
                } else {
                    ETCDS_COMPACTION.text()
                };
                tracing::warn!(
                    free,
                    min_free,
                    "writes fail with 507: {reason}{compaction}{}",
                    copies::in_warning(path)
                );
            }
            (None, Some(_)) => tracing::info!("disk space is available again; writes resume"),
            (Some(_), Some(_)) | (None, None) => {}
        }
        if low_disk.is_some() || !is_long_check {
            continue;
        }
        // Recreate a deleted reserve file, unless that would bring free space below the limit.
        let is_paused = reserve_attempt.as_ref().is_some_and(|attempt| !attempt.is_finished());
        if spare_bytes >= 2 * reserve::BYTES && !is_paused && !reserve::exists(path) {
            reserve_attempt = Some(tokio::spawn(create_reserve(path.clone())));
        }
    }
}

/// Warns if the disk cannot hold two snapshots.
fn check_space_for_snapshot(data_dir: &Path, space: Space, log_and_snapshots: &[PathBuf], shared: &NodeShared) {
    let live_bytes = live_bytes(shared);
    let is_warning = &shared.resources.is_disk_too_small;
    let needed = bytes_for_snapshots(live_bytes, is_warning.load(Ordering::Relaxed));
    // A sled store and other programs keep their part of the disk.
    let usable = || space.free + log_and_snapshots.iter().map(|dir| disk::used_bytes(dir)).sum::<u64>();
    let is_too_small = needed > space.free && needed > usable();
    if is_too_small && !is_warning.load(Ordering::Relaxed) {
        let copies = copies::in_warning(data_dir);
        tracing::warn!(live_bytes, usable_bytes = usable(), total = space.total, "{TOO_SMALL}{copies}");
    }
    is_warning.store(is_too_small, Ordering::Relaxed);
}

/// Deletes the reserve file if the disk is completely full. Another program could take that space, so call this only for a pending write.
pub(super) async fn release_reserve(data_dir: &Path) {
    let path = data_dir.to_owned();
    if let Ok(Err(error)) = tokio::task::spawn_blocking(move || reserve::release_if_full(&path)).await {
        tracing::warn!(%error, "cannot delete the reserve file");
    }
}

/// Estimates the size of a snapshot without history.
fn live_bytes(shared: &NodeShared) -> u64 {
    // Only the store knows the size of its compressed values, but its size includes the history.
    let live_bytes = shared.reader.live_bytes();
    let stored_share = shared.store.bytes() as f64 / shared.reader.logical_bytes().max(1) as f64;
    (live_bytes as f64 * stored_share.min(1.0)) as u64
}

/// Ends after [`RESERVE_INTERVAL`] if the attempt fails.
async fn create_reserve(path: PathBuf) {
    match tokio::task::spawn_blocking(move || reserve::keep(&path)).await {
        Ok(Ok(true)) => return,
        Ok(Err(error)) => tracing::warn!(%error, "cannot create the reserve file"),
        Ok(Ok(false)) | Err(_) => {}
    }
    tokio::time::sleep(RESERVE_INTERVAL).await;
}
