//! Shifts the wall clock of one member with libfaketime. The monotonic clock is unaffected.

use std::path::{Path, PathBuf};

use metcd_harness::{Cluster, not_tested};

pub struct WallClock {
    /// File with the offset. It is reread on every clock access.
    offset: PathBuf,
}

/// Finds the multithreaded library of Debian's package for any architecture.
fn library() -> Option<PathBuf> {
    let architectures = std::fs::read_dir("/usr/lib").ok()?;
    let below = |directory: std::fs::DirEntry| directory.path().join("faketime/libfaketimeMT.so.1");
    architectures.flatten().map(below).find(|library| library.exists())
}

impl WallClock {
    /// Attaches a clock with offset zero to a member before it starts. Returns `None` if libfaketime is not installed.
    pub fn of(cluster: &mut Cluster, id: u64) -> Option<WallClock> {
        let Some(library) = library() else {
            not_tested("a wrong wall clock. It needs libfaketime, for example from apt-get install libfaketime");
            return None;
        };
        let clock = WallClock {
            offset: cluster.dir().join(format!("clock{id}")),
        };
        clock.set("+0d");
        let node = cluster.node(id);
        node.add_env("LD_PRELOAD", library);
        node.add_env("FAKETIME_TIMESTAMP_FILE", &clock.offset);
        node.add_env("FAKETIME_NO_CACHE", "1");
        // Newer and older versions use different names for this option.
        node.add_env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        node.add_env("DONT_FAKE_MONOTONIC", "1");
        Some(clock)
    }

    /// Sets the offset, for example `+366d`.
    pub fn set(&self, offset: &str) {
        // Replace the file atomically, because it can be read at any time.
        let whole: &Path = &self.offset.with_extension("new");
        std::fs::write(whole, offset).unwrap();
        std::fs::rename(whole, &self.offset).unwrap();
    }
}
