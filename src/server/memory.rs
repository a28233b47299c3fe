//! Warns if etcd's quota does not fit into memory. etcd keeps its values on disk, so its users can have a quota far above their memory.

use std::fs;
use std::path::Path;

use crate::config::{Config, StoreBackend};

/// Memory per byte of the store, as in docs/sizing.md.
const FACTOR: u64 = 2;

pub(super) fn warn_of_large_quota(config: &Config) {
    let has_keys_in_memory = config.store.backend == StoreBackend::Memory && !config.node.witness;
    if config.as_etcd.is_some()
        && has_keys_in_memory
        && let Some(memory) = available(Path::new("/"))
        && let Some(problem) = problem(config.limits.max_store_bytes, memory)
    {
        tracing::warn!("{problem}");
    }
}

/// A quota of 0 is unlimited.
fn problem(quota: u64, memory: u64) -> Option<String> {
    let fitting = memory / FACTOR;
    (quota == 0 || quota > fitting).then(|| {
        format!(
            "--quota-backend-bytes does not fit into the {} MiB of memory, so the kernel can kill this member before its store is full: \
             set --quota-backend-bytes={fitting} or less, or replace the member with one that has METCD__STORE__BACKEND=rocksdb",
            memory >> 20
        )
    })
}

/// Returns the memory of the machine, or the lowest limit of this process's control groups. `root` contains `proc` and `sys`.
fn available(root: &Path) -> Option<u64> {
    let read = |path: &Path| fs::read_to_string(path).unwrap_or_default();
    let (memory, groups) = (read(&root.join("proc/meminfo")), read(&root.join("proc/self/cgroup")));
    let kib = memory.lines().find_map(|line| line.strip_prefix("MemTotal:")?.strip_suffix("kB"));
    let mut lowest = kib?.trim().parse::<u64>().ok()?.saturating_mul(1024);
    for line in groups.lines() {
        let (mount, file, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("sys/fs/cgroup", "memory.max", group),
            [_, "memory", group] => ("sys/fs/cgroup/memory", "memory.limit_in_bytes", group),
            _ => continue,
        };
        // A container can see its own group at the mount point, under any name.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            lowest = lowest.min(read(&root.join(mount).join(group).join(file)).trim().parse().unwrap_or(u64::MAX));
        }
    }
    Some(lowest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_limit_of_both_cgroup_versions_applies() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(available(root.path()), None);
        for (file, content, expected) in [
            ("proc/meminfo", "MemTotal:       8 kB\nMemFree: 1 kB\n", 8192),
            ("proc/self/cgroup", "4:memory:/docker/1\n3:cpu:/\n0::/pods/a\n", 8192),
            ("sys/fs/cgroup/pods/a/memory.max", "max\n", 8192),
            ("sys/fs/cgroup/pods/b/memory.max", "1\n", 8192),
            ("sys/fs/cgroup/pods/memory.max", "4096\n", 4096),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "2048\n", 2048),
        ] {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
            assert_eq!(available(root.path()), Some(expected), "{file}");
        }
    }

    #[test]
    fn suggested_quota_fits() {
        assert!(problem(501, 1000).unwrap().contains("--quota-backend-bytes=500 "));
        assert!(problem(500, 1000).is_none() && problem(0, 1000).is_some());
    }
}
