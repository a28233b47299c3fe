//! The atomic exchange of two names, an optional feature of a file system.
//!
//! A shared folder can execute an exchange as a plain rename and report success, which loses a file. A directory cache can hide that from
//! a trial. An exchange therefore needs both a file system on which the project tests it, and a successful trial with scratch files.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use super::{parent_of, sync_dir};
use crate::linux;

/// The types of statfs(2) for ext4, XFS, btrfs and tmpfs. The tests of power failures or full disks run on each of them.
const TESTED_FILE_SYSTEMS: [u32; 4] = [0xef53, 0x5846_5342, 0x9123_683e, 0x0102_1994];

/// The errors with which a file system declines a particular exchange, for example that of a mount point.
const DECLINED: [Errno; 5] = [Errno::INVAL, Errno::OPNOTSUPP, Errno::XDEV, Errno::PERM, Errno::BUSY];

/// The proof that a file system has passed the trial.
#[derive(Debug, Clone, Copy)]
pub struct Exchanger(());

impl Exchanger {
    /// Runs the trial in the directory `scratch`, which it replaces and deletes. Returns `None` after any failure.
    pub fn after_trial(scratch: &Path) -> Option<Exchanger> {
        if !TESTED_FILE_SYSTEMS.contains(&linux::file_system_type(parent_of(scratch))?) {
            return None;
        }
        // A crash can leave the directory of an earlier trial.
        let _ = fs::remove_dir_all(scratch);
        let result = trial(scratch);
        let _ = fs::remove_dir_all(scratch);
        if let Err(error) = result {
            tracing::info!(path = %scratch.display(), %error, "the trial of an atomic exchange failed, so files are copied or renamed");
            return None;
        }
        Some(Exchanger(()))
    }

    /// Exchanges two names atomically and durably. Returns false if the file system declines that.
    pub fn exchange(self, one: &Path, other: &Path) -> io::Result<bool> {
        match renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE) {
            Ok(()) => {}
            Err(error) if DECLINED.contains(&error) => return Ok(false),
            Err(error) => return Err(error.into()),
        }
        sync_dir(parent_of(one))?;
        if parent_of(other) != parent_of(one) {
            sync_dir(parent_of(other))?;
        }
        Ok(true)
    }
}

fn trial(scratch: &Path) -> io::Result<()> {
    fs::create_dir(scratch)?;
    let (one, other) = (scratch.join("one"), scratch.join("other"));
    let first = File::create_new(&one)?;
    let second = File::create_new(&other)?;
    renameat_with(CWD, &one, CWD, &other, RenameFlags::EXCHANGE)?;
    if one.metadata()?.ino() != second.metadata()?.ino() || other.metadata()?.ino() != first.metadata()?.ino() {
        return Err(io::Error::other("the files have not exchanged their names"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trial_passes_on_a_tested_file_system_and_leaves_no_file() {
        let root = tempfile::tempdir().unwrap();
        let is_tested = linux::file_system_type(root.path()).is_some_and(|kind| TESTED_FILE_SYSTEMS.contains(&kind));
        let scratch = root.path().join("scratch");
        if is_tested {
            // The leftover of a crash.
            fs::create_dir_all(scratch.join("one")).unwrap();
        }
        assert_eq!(Exchanger::after_trial(&scratch).is_some(), is_tested);
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);
    }
}
