//! Reads the memory limit and the memory in use from Linux. Each `root` contains `proc` and `sys`.

use std::fs;
use std::path::Path;

/// The memory of the machine, or the lowest limit of this process's control groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Limit {
    pub memory: u64,
    /// The size at which the kernel kills the process, or almost stops it. It includes the swap space that Linux would use.
    pub with_swap: u64,
    /// Whether a control group has less memory than the machine.
    pub is_of_group: bool,
}

pub(super) fn limit(root: &Path) -> Option<Limit> {
    let machine = read(root, "proc/meminfo");
    let total = bytes_in(&machine, "MemTotal:")?;
    let own_swap = bytes_in(&read(root, "proc/self/status"), "VmSwap:").unwrap_or(0);
    let free_swap = bytes_in(&machine, "SwapFree:").unwrap_or(0);
    let mut memory = total;
    let mut swap = free_swap.saturating_add(own_swap);
    // Version 1 limits the sum of memory and swap space, and version 2 limits each of them.
    let mut sum = u64::MAX;
    let mut swappiness = number_in(root, "proc/sys/vm/swappiness");
    for line in read(root, "proc/self/cgroup").lines() {
        match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => {
                let mount = root.join("sys/fs/cgroup");
                // Above `high`, Linux throttles the process until it has reclaimed the excess. Only swap space can take the store.
                for level in ["max", "high"] {
                    memory = memory.min(lowest(&mount, group, &format!("memory.{level}")));
                    swap = swap.min(lowest(&mount, group, &format!("memory.swap.{level}")));
                }
            }
            [_, "memory", group] => {
                let mount = root.join("sys/fs/cgroup/memory");
                memory = memory.min(lowest(&mount, group, "memory.limit_in_bytes"));
                sum = lowest(&mount, group, "memory.memsw.limit_in_bytes");
                swappiness = numbers(&mount, group, "memory.swappiness").next().or(swappiness);
            }
            _ => {}
        }
    }
    let is_of_group = memory < total;
    // With a swappiness of 0, Linux still swaps if the machine lacks memory, but never for the limit of a group.
    if is_of_group && swappiness == Some(0) {
        swap = swap.min(own_swap);
    }
    Some(Limit {
        memory,
        with_swap: sum.min(memory.saturating_add(swap)),
        is_of_group,
    })
}

/// Returns the memory of this process that the kernel cannot reclaim. The usage of a control group would include the page cache.
pub(super) fn used(root: &Path) -> Option<u64> {
    let status = read(root, "proc/self/status");
    Some(bytes_in(&status, "RssAnon:")? + bytes_in(&status, "VmSwap:").unwrap_or(0))
}

/// Returns the numbers in `file` of a group and then of its ancestors. A container can see its own group at the mount point, under any name.
fn numbers(mount: &Path, group: &str, file: &str) -> impl Iterator<Item = u64> {
    let groups = Path::new(group.trim_start_matches('/')).ancestors();
    groups.filter_map(move |group| number_in(&mount.join(group), file))
}

fn lowest(mount: &Path, group: &str, file: &str) -> u64 {
    numbers(mount, group, file).min().unwrap_or(u64::MAX)
}

fn number_in(dir: &Path, file: &str) -> Option<u64> {
    read(dir, file).trim().parse().ok()
}

fn read(dir: &Path, file: &str) -> String {
    fs::read_to_string(dir.join(file)).unwrap_or_default()
}

/// Parses a line such as `MemTotal: 8 kB`.
fn bytes_in(text: &str, label: &str) -> Option<u64> {
    let kib = text.lines().find_map(|line| line.strip_prefix(label)?.strip_suffix("kB"))?;
    Some(kib.trim().parse::<u64>().ok()?.saturating_mul(1024))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(root: &Path, file: &str, content: &str) {
        let path = root.join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    #[test]
    fn lowest_limit_of_both_cgroup_versions_applies() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(limit(root.path()), None);
        for (file, content, memory, with_swap) in [
            ("proc/meminfo", "MemTotal:       8 kB\nMemFree: 1 kB\n", 8192, 8192),
            ("proc/self/cgroup", "4:memory:/docker/1\n3:cpu:/\n0::/pods/a\n", 8192, 8192),
            ("sys/fs/cgroup/pods/a/memory.max", "max\n", 8192, 8192),
            ("sys/fs/cgroup/pods/b/memory.max", "1\n", 8192, 8192),
            ("sys/fs/cgroup/pods/memory.max", "4096\n", 4096, 4096),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "2048\n", 2048, 2048),
            ("proc/meminfo", "MemTotal: 8 kB\nSwapTotal: 9 kB\nSwapFree: 2 kB\n", 2048, 4096),
            ("proc/self/status", "VmSwap:\t1 kB\n", 2048, 5120),
            ("sys/fs/cgroup/memory/memory.memsw.limit_in_bytes", "3000\n", 2048, 3000),
            ("sys/fs/cgroup/pods/a/memory.swap.max", "0\n", 2048, 2048),
        ] {
            write(root.path(), file, content);
            let expected = Limit {
                memory,
                with_swap,
                is_of_group: memory < 8192,
            };
            assert_eq!(limit(root.path()), Some(expected), "{file}");
        }
    }

    #[test]
    fn only_usable_swap_space_extends_the_limit() {
        let root = tempfile::tempdir().unwrap();
        write(root.path(), "proc/meminfo", "MemTotal: 8 kB\nSwapFree: 4 kB\n");
        write(root.path(), "proc/self/cgroup", "4:memory:/a/b\n0::/a/b\n");
        for (file, content, memory, with_swap) in [
            ("proc/sys/vm/swappiness", "0\n", 8192, 12_288),
            ("sys/fs/cgroup/a/memory.max", "4096\n", 4096, 4096),
            ("sys/fs/cgroup/a/b/memory.high", "max\n", 4096, 4096),
            ("sys/fs/cgroup/a/memory.high", "2048\n", 2048, 2048),
            ("proc/sys/vm/swappiness", "1\n", 2048, 6144),
            ("sys/fs/cgroup/a/memory.swap.high", "3072\n", 2048, 5120),
            ("sys/fs/cgroup/memory/memory.swappiness", "0\n", 2048, 2048),
            ("proc/self/status", "VmSwap:\t1 kB\n", 2048, 3072),
            ("sys/fs/cgroup/memory/a/b/memory.swappiness", "60\n", 2048, 5120),
        ] {
            write(root.path(), file, content);
            let limit = limit(root.path()).unwrap();
            assert_eq!((limit.memory, limit.with_swap), (memory, with_swap), "{file}");
        }
    }

    #[test]
    fn mapped_files_do_not_count() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(used(root.path()), None);
        let status = "VmRSS:\t9 kB\nRssAnon:\t2 kB\nRssFile:\t7 kB\nVmSwap:\t1 kB\n";
        write(root.path(), "proc/self/status", status);
        assert_eq!(used(root.path()), Some(3072));
    }
}
