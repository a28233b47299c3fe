//! Rejects writes that grow the store (507) while disk space is low. Writes resume automatically. Also checks the disk of a witness.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::ServerError;
use crate::config::Config;
use crate::datadir::{copies, reserve};
use crate::replication::raft_loop::{DISK_TOO_SMALL, NodeShared};
use crate::storage::disk::{self, Space};

/// Another program can fill the disk at any time.
const INTERVAL: Duration = Duration::from_millis(200);
/// The interval of the checks that list directories or log a failure.
const LONG_INTERVAL: Duration = Duration::from_secs(1);
/// The interval near the limit. The margin of a small volume fills quickly.
const SHORT_INTERVAL: Duration = Duration::from_millis(25);
/// The time after a failed attempt to create the reserve file. Each attempt briefly takes the rest of a quota, which can stop RocksDB.
const RESERVE_INTERVAL: Duration = Duration::from_secs(60);
/// The log and the store together take disk space no faster.
const MAX_BYTES_PER_MS: u64 = 1 << 20;

/// Disk space of a witness: up to 96 MiB of log, the copies that raft-engine makes to free old files, and the reserve file.
const WITNESS_BYTES: u64 = 240 << 20;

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
    let mut failed = false;
    let mut next_long_check = Instant::now();
    let mut next_reserve_attempt = Instant::now();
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
        let min_free = space.min_free(config.limits.min_free_disk);
        *shared.quota.free_disk_bytes.write() = Some(space.free.saturating_sub(min_free));
        pause = Duration::from_millis(space.free.saturating_sub(min_free) / MAX_BYTES_PER_MS).clamp(SHORT_INTERVAL, INTERVAL);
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
        if let Some(reason) = rejection(space, min_free, shared.store.survives_crashes()) {
            if !failed {
                tracing::warn!(
                    free = space.free,
                    min_free,
                    "writes fail with 507: {reason}{}",
                    copies::in_warning(path)
                );
            }
            failed = true;
            shared.quota.set_disk_error(Some(reason));
            continue;
        }
        if failed {
            failed = false;
            tracing::info!("disk space is available again; writes resume");
            shared.quota.set_disk_error(None);
        }
        if !is_long_check {
            continue;
        }
        // Recreate a deleted reserve file, unless that would bring free space below the limit.
        if reserve::exists(path) {
            next_reserve_attempt = Instant::now();
        } else if space.free >= min_free + 2 * reserve::BYTES && Instant::now() >= next_reserve_attempt {
            next_reserve_attempt = Instant::now() + RESERVE_INTERVAL;
            let path = path.clone();
            tokio::task::spawn_blocking(move || keep_reserve(&path));
        }
    }
}

/// Warns if the disk cannot hold two snapshots. Only a new snapshot frees the log, and the old files stay until it is complete.
fn check_space_for_snapshot(data_dir: &Path, space: Space, log_and_snapshots: &[PathBuf], shared: &NodeShared) {
    let live_bytes = live_bytes(shared);
    let is_warning = &shared.quota.is_disk_too_small;
    // The warning ends at a lower size than it begins, because the estimate varies with the history.
    let needed = if is_warning.load(Ordering::Relaxed) {
        live_bytes / 4 * 9
    } else {
        live_bytes * 2
    };
    // A sled store and other programs keep their part of the disk.
    let usable = || space.free + log_and_snapshots.iter().map(|dir| disk::used_bytes(dir)).sum::<u64>();
    let is_too_small = needed > space.free && needed > usable();
    if is_too_small && !is_warning.load(Ordering::Relaxed) {
        let copies = copies::in_warning(data_dir);
        tracing::warn!(live_bytes, usable_bytes = usable(), total = space.total, "{DISK_TOO_SMALL}{copies}");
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

/// Returns the error message if disk space is low. Only RocksDB frees space without a copy of the remaining keys.
fn rejection(Space { free, total }: Space, min_free: u64, frees_in_place: bool) -> Option<String> {
    if free >= min_free {
        return None;
    }
    let says = format!("{free} bytes are free on this member's disk and limits.min_free_disk is {min_free}");
    Some(if total <= min_free {
        format!("{says}, but the disk size is only {total}: lower or unset limits.min_free_disk")
    } else if frees_in_place {
        format!("{says}: delete keys and compact the history with `metcd compact --all`, or free disk space to resume writes")
    } else {
        format!(
            "{says}: delete keys and compact the history with `metcd compact --all` until the rest fits into the free space, or free \
             disk space to resume writes"
        )
    })
}

fn keep_reserve(path: &Path) {
    if let Err(error) = reserve::keep(path) {
        tracing::warn!(%error, "cannot create the reserve file");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn default_limit_scales_with_small_disks() {
        let disk = |total| Space { free: total, total };
        assert_eq!(disk(100 << 30).min_free(None), 256 * MIB);
        assert_eq!(disk(400 * MIB).min_free(None), 50 * MIB);
        assert_eq!(disk(200 * MIB).min_free(Some(300 * MIB)), 300 * MIB, "an explicit limit is kept");
        assert_eq!(disk(100 << 30).min_free(Some(0)), 0);
        assert_eq!(
            rejection(disk(64 * MIB), disk(64 * MIB).min_free(None), true),
            None,
            "an empty disk accepts writes"
        );
    }

    #[test]
    fn error_includes_the_remedy() {
        let reason = |free, total| rejection(Space { free, total }, 10, true).unwrap_or_default();
        assert_eq!(reason(10, 100), "");
        assert!(reason(9, 100).ends_with("free disk space to resume writes"));
        let shortage = serde_json::json!(crate::api::Shortage::of(&reason(9, 100)));
        assert_eq!(shortage["remedy"], "free disk space or enlarge the disk");
        assert!(reason(9, 9).ends_with("lower or unset limits.min_free_disk"));
    }
}
