//! Stops a member whose data directory is deleted, moved or replaced.
//!
//! The engines keep writing to their open files, so the member would acknowledge writes that no restart finds. A periodic check of the
//! paths adds no work to a write.

use std::fs::{File, Metadata, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use metcd_core::replica::Fatal;
use metcd_setup::datadir::{WAY_OUT, names};

use crate::raft_loop::{NodeShared, Phase};

const INTERVAL: Duration = Duration::from_millis(250);

/// The paths that a restart needs, for all engines. A parent precedes its content, so that the error names the cause.
const NEEDED: [(&str, Rule); 16] = [
    ("", Rule::Exists),
    ("identity.toml", Rule::Exists),
    ("boot", Rule::Exists),
    ("snapshots", Rule::Exists),
    ("store", Rule::Exists),
    ("store/STORE", Rule::Exists),
    ("wal", Rule::Exists),
    ("wal/FORMAT", Rule::Exists),
    ("wal/fence", Rule::IsOpen),
    ("wal/journal-0", Rule::IsJournal),
    ("wal/journal-1", Rule::IsJournal),
    ("wal/sled/db", Rule::IsOpen),
    ("wal/segments", Rule::Exists),
    ("wal/raft-engine", Rule::Exists),
    ("wal/raft-engine/LOCK", Rule::IsOpen),
    ("wal/rocksdb/CURRENT", Rule::Exists),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rule {
    Exists,
    /// The member keeps the file open, so its inode number is stable and cannot be reused.
    IsOpen,
    /// Like `IsOpen`, but the log can exchange the file.
    IsJournal,
}

/// A path that existed at the start, with the device and inode of an open file.
struct Anchor {
    path: PathBuf,
    inode: Option<(u64, u64)>,
    rule: Rule,
}

impl Anchor {
    fn new(path: PathBuf, rule: Rule) -> Option<Anchor> {
        let found = path.metadata().ok()?;
        let inode = (rule != Rule::Exists).then(|| (found.dev(), found.ino()));
        Some(Anchor { path, inode, rule })
    }

    /// Describes the loss of the path. Other errors prove nothing, and a failing disk is noticed by the log.
    fn loss(&self, shared: &NodeShared) -> Option<String> {
        let event = match self.path.metadata() {
            Ok(found) if self.inode.is_some_and(|inode| inode != (found.dev(), found.ino())) && self.is_foreign(shared) => "replaced",
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => "deleted or moved",
            Ok(_) | Err(_) => return None,
        };
        Some(format!("{} was {event}", self.path.display()))
    }

    /// The log itself replaces a journal half that becomes a segment. It locks the new file for as long as that file has this path.
    fn is_foreign(&self, shared: &NodeShared) -> bool {
        if self.rule != Rule::IsJournal {
            return true;
        }
        let inode = |found: Metadata| found.ino();
        let file = match File::open(&self.path) {
            Ok(file) => file,
            Err(error) => return error.kind() == ErrorKind::PermissionDenied,
        };
        let is_locked = matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock));
        let has_the_path = file.metadata().map(inode).ok() == self.path.metadata().map(inode).ok();
        // A member that stops closes its log, which releases the lock.
        !is_locked && has_the_path && *shared.phases().borrow() == Phase::Running
    }
}

/// Records the current files, and returns the task that stops the member after their loss.
pub(super) fn watch(data_dir: &Path, shared: Arc<NodeShared>) -> impl Future<Output = ()> + use<> {
    let anchor = |(name, rule): &(&str, Rule)| Anchor::new(names::locate(data_dir, name), *rule);
    let anchors: Arc<[Anchor]> = NEEDED.iter().filter_map(anchor).collect();
    async move {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let (anchors, member) = (anchors.clone(), shared.clone());
            if let Ok(Some(loss)) = tokio::task::spawn_blocking(move || anchors.iter().find_map(|anchor| anchor.loss(&member))).await {
                return shared.fail_without_directory(Fatal::new(format!(
                    "the data directory is incomplete: {loss} while the member was running. Move the original back and restart the \
                     member. If it is lost, {WAY_OUT}"
                )));
            }
        }
    }
}
