//! A small file system that a test can fill. Mounting it requires root.

use std::io::{ErrorKind, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::process::Command;

use rustix::fs::{FallocateFlags, fallocate};

use crate::{Cluster, not_tested};

/// Name of the file that fills the disk.
pub const FILLER: &str = "filler";

pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts a tmpfs on the data directory of member 1 before it starts. Returns `None` without permission to mount.
    pub fn mount(cluster: &mut Cluster, megabytes: u64) -> Option<SmallDisk> {
        SmallDisk::mount_at(cluster.node(1).data_dir.clone(), megabytes)
    }

    /// Like [`mount`](Self::mount), for `tmpfs` or a file system on a loop device, such as `xfs`.
    pub fn mount_as(file_system: &str, cluster: &mut Cluster, megabytes: u64) -> Option<SmallDisk> {
        if file_system == "tmpfs" {
            return SmallDisk::mount(cluster, megabytes);
        }
        let disk = cluster.node(1).data_dir.clone();
        let image = disk.with_extension("image");
        std::fs::create_dir_all(&disk).unwrap();
        std::fs::File::create(&image).unwrap().set_len(megabytes << 20).unwrap();
        let succeeds = |command: &mut Command| command.output().is_ok_and(|output| output.status.success());
        if succeeds(Command::new(format!("mkfs.{file_system}")).arg("-q").arg(&image))
            && succeeds(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(&disk))
        {
            return Some(SmallDisk(disk));
        }
        not_tested(&format!("a full {file_system}. It needs root, loop devices and mkfs.{file_system}"));
        None
    }

    /// Creates a directory and mounts a tmpfs on it.
    pub fn mount_at(disk: PathBuf, megabytes: u64) -> Option<SmallDisk> {
        std::fs::create_dir_all(&disk).unwrap();
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={megabytes}m"), "tmpfs"])
            .arg(&disk)
            .output();
        if mounted.is_ok_and(|output| output.status.success()) {
            return Some(SmallDisk(disk));
        }
        not_tested("a full disk. It needs a tmpfs, so run this as root: sudo -E cargo test --test cluster full_disk");
        None
    }

    pub fn free_bytes(&self) -> u64 {
        let free = rustix::fs::statvfs(&self.0).unwrap();
        free.f_bavail * free.f_frsize
    }

    /// btrfs updates its free space only with the next commit.
    fn sync(&self) {
        assert!(Command::new("sync").arg("-f").arg(&self.0).status().unwrap().success());
    }

    /// Fills the disk until `leave` bytes are free.
    pub fn fill(&self, leave: u64) {
        let path = self.0.join(FILLER);
        let file = std::fs::OpenOptions::new().create(true).append(true).open(path).unwrap();
        let allocate = |bytes: u64| fallocate(&file, FallocateFlags::empty(), file.metadata().unwrap().len(), bytes);
        // An allocation is much faster than a write to a loop device. Near the end of the disk, only a smaller one succeeds.
        let mut step = u64::MAX;
        while step >= 64 << 10 {
            self.sync();
            step = step.min(self.free_bytes().saturating_sub(leave));
            if step > 0 && allocate(step).is_err() {
                step /= 2;
            }
        }
        // btrfs counts written data only after a sync, so writing until the free space drops would fill far too much.
        loop {
            self.sync();
            let excess = self.free_bytes().saturating_sub(leave);
            if excess == 0 {
                break;
            }
            // A write is the last resort, because XFS then reserves many megabytes beyond the end of the file.
            if allocate(excess).is_err()
                && let Err(error) = std::io::copy(&mut std::io::repeat(1).take(excess), &mut &file)
            {
                assert_eq!(error.kind(), ErrorKind::StorageFull, "the harness failed to fill the disk: {error}");
                break;
            }
        }
        // Such a reservation would take the space that the member frees, and the test would blame the member.
        let filler = file.metadata().unwrap();
        let reserved = (filler.blocks() * 512).saturating_sub(filler.len());
        assert!(
            reserved <= 8 << 20,
            "the harness overfilled the disk: its file has reserved {reserved} further bytes"
        );
    }

    /// Removes the file that [`fill`](Self::fill) wrote.
    pub fn make_room(&self) {
        std::fs::remove_file(self.0.join(FILLER)).unwrap();
        self.sync();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmount lazily, because the member is still running after a panic.
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}
