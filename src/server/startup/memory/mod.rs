//! Measures the memory, so that a member rejects requests (507) before the kernel kills it. Warns of a quota that does not fit into memory.

mod system;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use metcd_core::resources::memory::{MemberState, MemoryRule, MemoryUse, Usage, reserve};
use metcd_setup::config::{Config, RaftConfig};
use metcd_storage::store::{MemberStore, StoreBackend};

use crate::raft_loop::NodeShared;
use system::Limit;

/// Memory per byte of the store, as in docs/sizing.md.
const FACTOR: u64 = 2;
const SMALL_MEMORY: u64 = 1 << 30;
const DEFAULT_QUOTA: u64 = 4 << 30;
/// The limit of a running container can change.
const READ_LIMIT_AFTER: Duration = Duration::from_secs(1);

fn index_cache_bytes(memory: u64) -> u64 {
    (memory / 16).clamp(8 << 20, 512 << 20)
}

/// Returns the memory for the key index of a store on disk, if the memory of this member is known.
pub(super) fn for_index_cache() -> Option<u64> {
    system::limit(Path::new("/")).map(|limit| index_cache_bytes(limit.memory))
}

fn has_keys_in_memory(config: &Config) -> bool {
    config.store.backend == StoreBackend::Memory && !config.node.witness
}

pub(super) fn warn_of_large_quota(config: &Config) {
    if has_keys_in_memory(config)
        && let Some(limit) = system::limit(Path::new("/"))
        && let Some(problem) = problem(config.limits.max_store_bytes, limit, config.as_etcd.is_some())
    {
        tracing::warn!("{problem}");
    }
}

/// Returns the settings of Raft for the memory of this member.
pub(super) fn raft_settings(config: &Config) -> RaftConfig {
    raft_settings_within(config, system::limit(Path::new("/")).map_or(u64::MAX, |limit| limit.memory))
}

/// Without counts, a log of small entries takes up to 80 MB more, which a small member needs for its store.
fn raft_settings_within(config: &Config, memory: u64) -> RaftConfig {
    let (mut raft, default) = (config.raft.clone(), Config::default().raft);
    if memory >= SMALL_MEMORY || config.node.witness {
        return raft;
    }
    if raft.snapshot_entries == default.snapshot_entries {
        raft.snapshot_entries = 100_000;
    }
    if raft.keep_entries == default.keep_entries {
        raft.keep_entries = 10_000;
    }
    raft
}

/// A quota of 0 is unlimited.
fn problem(quota: u64, limit: Limit, is_etcd: bool) -> Option<String> {
    let fitting = limit.memory / FACTOR;
    let mebibytes = limit.memory >> 20;
    if quota != 0 && quota <= fitting {
        return None;
    }
    // etcd keeps its values on disk, so its users can have a quota far above their memory.
    if is_etcd {
        return Some(format!(
            "--quota-backend-bytes does not fit into the {mebibytes} MiB of memory, so the kernel can kill this member before its store is full: \
             set --quota-backend-bytes={fitting} or less, or restart the member with METCD__STORE__BACKEND=rocksdb"
        ));
    }
    // With the default quota or none, and without a memory limit, the operator has chosen no size that could be wrong.
    if !limit.is_of_group && (quota == 0 || quota == DEFAULT_QUOTA) {
        return None;
    }
    let effect = match quota {
        0 => "is 0, so the kernel kills this member if its store outgrows",
        _ => "does not fit, so writes fail with 507 as soon as the store fills",
    };
    Some(format!(
        "limits.max_store_bytes {effect} the {mebibytes} MiB of memory: set it to {} MiB or less, or add memory (docs/sizing.md)",
        mebibytes / FACTOR
    ))
}

/// Fails if this process uses its reserve, so that a memory store of this size would be full.
pub(super) fn check_reserve() -> std::io::Result<()> {
    let root = Path::new("/");
    let (Some(limit), Some(used)) = (system::limit(root), system::used(root)) else {
        return Ok(());
    };
    if used + reserve(limit.with_swap) > limit.with_swap {
        let problem = format!("the new store does not fit into {} MiB of memory", limit.with_swap >> 20);
        return Err(std::io::Error::other(problem));
    }
    Ok(())
}

/// Compares the memory of this process with its limit.
pub(super) async fn watch(config: Arc<Config>, store: Arc<dyn MemberStore>, shared: Arc<NodeShared>) {
    if config.node.witness {
        return;
    }
    let root = Path::new("/");
    let mut rule = MemoryRule::default();
    let mut limit = system::limit(root);
    let mut limit_read_at = Instant::now();
    let mut turn_at = None;
    loop {
        if limit_read_at.elapsed() >= READ_LIMIT_AFTER {
            limit = system::limit(root);
            limit_read_at = Instant::now();
        }
        // A failed measurement must not evict the copy. Where none succeeds, the default of the store stays.
        if let Some(limit) = limit {
            store.limit_index_cache(index_cache_bytes(limit.memory));
        }
        let (Some(limit), Some(used)) = (limit, system::used(root)) else {
            // An old verdict must not outlast its measurement.
            shared.resources.set_memory(MemoryUse::default());
            tokio::time::sleep(READ_LIMIT_AFTER).await;
            continue;
        };
        let usage = Usage {
            limit: limit.with_swap,
            used,
            store: shared.store.bytes(),
        };
        if shared.resources.turns.is_taken() {
            turn_at = Some(Instant::now());
        }
        let member = MemberState {
            // etcd accepts writes up to its quota with any memory, and a quota of 0 asks for no limit. Such a member only warns.
            can_reject: config.as_etcd.is_none() && config.limits.max_store_bytes != 0,
            has_keys_in_memory: has_keys_in_memory(&config),
            is_serving: shared.serving().is_ok(),
            index_cache_bytes: store.index_cache_bytes(),
            compacted_revision: shared.reader.compacted_revision(),
            since_turn: turn_at.map(|at| at.elapsed()),
        };
        let (verdict, valid_for) = rule.judge(usage, member);
        shared.resources.set_memory(verdict);
        tokio::time::sleep(valid_for).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn limit(memory: u64, is_of_group: bool) -> Limit {
        Limit {
            memory,
            with_swap: memory,
            is_of_group,
        }
    }

    #[test]
    fn small_member_counts_the_entries_of_its_log() {
        let mut config = Config::default();
        config.raft.keep_entries = 50_000;
        assert_eq!(raft_settings_within(&config, GIB), config.raft);
        let small = raft_settings_within(&config, GIB / 4);
        assert_eq!((small.snapshot_entries, small.keep_entries), (100_000, 50_000));
    }

    #[test]
    fn index_follows_the_memory() {
        for (memory, index) in [(64, 8), (256, 16), (1024, 64), (4096, 256), (65_536, 512)] {
            assert_eq!(index_cache_bytes(memory << 20), index << 20);
        }
    }

    #[test]
    fn suggested_quota_of_etcd_fits() {
        let problem = |quota| problem(quota, limit(1000, false), true);
        assert!(problem(501).unwrap().contains("--quota-backend-bytes=500 "));
        assert!(problem(500).is_none() && problem(0).is_some());
    }

    #[test]
    fn only_a_chosen_quota_or_memory_limit_causes_a_warning() {
        assert_eq!(DEFAULT_QUOTA, Config::default().limits.max_store_bytes);
        for (quota, is_of_group, warns) in [
            (4 * GIB, true, true),
            (0, true, true),
            (GIB, true, false),
            (4 * GIB, false, false),
            (0, false, false),
            (3 * GIB, false, true),
        ] {
            let problem = problem(quota, limit(2 * GIB, is_of_group), false);
            assert_eq!(problem.is_some(), warns, "{quota} {is_of_group}");
            assert!(problem.is_none_or(|problem| problem.contains("set it to 1024 MiB")));
        }
    }
}
