//! The continuous backup: full snapshots and the applied log entries between them, in an object store or a directory.
//!
//! A restore loads a full backup and applies the entries after it, which reproduces the state because apply is deterministic (rule 12).
//!
//! ```text
//! owner/GENERATION                                      the cluster that writes to this destination
//! parts/FULL/NUMBER                                     a snapshot stream in parts
//! full/FULL                                             the manifest, written after all parts; FULL = SEQUENCE-INDEX-REVISION-TIME
//! changes/LAST-FIRST-REVISION-TIME-BYTES                the entries FIRST to LAST
//! checks/FULL-SEQUENCE-REVISION-TIME-PASSED             the result of a verification
//! CLUSTER_ID/…                                          the same names for each restored or recovered cluster (`rules`)
//! CLUSTER_ID-NUMBER/…                                   the same names for each later history of a cluster, as after a rollback
//! ```
//!
//! *Invariants*
//! - Objects contain only committed data and are never changed. Any member can therefore upload, and two uploaders only create overlapping
//!   objects.
//! - Each object is authenticated together with its name (`envelope`), and records the hash that the live cluster had.
//! - Each object with changes identifies the state before them, so objects of two histories never form a chain (`history`).
//! - An unusable object affects only the revisions that need it.
//! - The names are the only index. A listing shows what can be restored, so no separate record can become stale.
//! - The order of objects never depends on a clock.
//! - Apply never waits for the backup, and an upload never pins history.
//!
//! The apply thread of every member copies applied entries into a bounded queue (`raft_loop/backlog.rs`). The leader, or its
//! substitute, compares the end of the stored backup with its own history (`history.rs`) and uploads the later entries (`uploader.rs`). A
//! second thread writes, verifies and deletes full backups (`scheduler.rs`). `rebuild.rs` restores.
//!
//! The backup adds no replicated state. Its objects contain snapshots and log entries, so a later release must keep reading both.

mod catalog;
mod clusters;
mod connect;
mod destination;
mod directory;
mod envelope;
mod environment;
mod full;
pub(crate) mod fuzzing;
mod history;
mod http_client;
mod listing;
mod location;
mod member;
mod names;
mod owner;
mod rebuild;
mod records;
mod request;
mod retention;
mod rules;
mod scheduler;
mod service;
mod standby;
mod throttle;
mod uploader;
mod verify;

use std::io;

pub use self::catalog::{Catalog, Target, Window};
pub(crate) use self::clusters::has_history;
pub use self::clusters::{ClusterBackup, Found, exact_url, find, is_below, url_of_setting};
pub use self::destination::Destination;
pub use self::names::{FullName, Point, format_time};
pub use self::owner::check_key;
pub use self::rebuild::{Rebuilt, rebuild, scratch_directory};
pub(crate) use self::service::Service;
pub use self::verify::verify;
use metcd_core::kv_store::StoreError;
use metcd_core::state::StateError;
use metcd_storage::snapshot::SnapshotError;

use crate::recovery::RecoveryError;

/// The reason why a backup operation failed.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The destination is unavailable or rejected a request. A retry can succeed.
    #[error("{0}")]
    Unavailable(String),
    /// An object is missing, truncated or altered.
    #[error("the object {name} {problem}")]
    Corrupted {
        /// The name, relative to the URL.
        name: String,
        /// A predicate, such as "is missing".
        problem: String,
    },
    /// No available key opens an object.
    #[error("the object {name} {problem}")]
    WrongKey {
        /// The name, relative to the URL.
        name: String,
        /// A predicate with the remedy.
        problem: &'static str,
    },
    /// The destination works, but does not return one object, such as an archived one.
    #[error("the object {name} is unreadable: {problem}")]
    Unreadable {
        /// The name, relative to the URL.
        name: String,
        /// The error of the store.
        problem: String,
    },
    /// The destination belongs to another cluster.
    #[error("{0}")]
    Foreign(String),
    /// The destination has the backup of another copy of this cluster, such as its state before a rollback of all data directories.
    #[error("{0} contains the backup of another copy of this cluster: the leader continues the backup in a new directory")]
    Diverged(String),
    /// The requested point is not in the backup.
    #[error("{0}")]
    NotCovered(String),
    /// The restored state differs from that of the cluster.
    #[error("{0}")]
    Mismatch(String),
    /// A setting, the local disk or the local state prevents the operation.
    #[error("{0}")]
    Local(String),
    /// This member is no longer the uploader.
    #[error("the backup was interrupted by a leader change or a shutdown")]
    Cancelled,
}

impl BackupError {
    fn corrupted(name: &str, problem: impl Into<String>) -> BackupError {
        let (name, problem) = (name.to_owned(), problem.into());
        BackupError::Corrupted { name, problem }
    }

    /// Returns whether the error shows that the stored backup is unusable, in contrast to a failure of the attempt.
    pub(crate) fn is_defect(&self) -> bool {
        matches!(
            self,
            BackupError::Corrupted { .. } | BackupError::Unreadable { .. } | BackupError::Mismatch(_)
        )
    }

    /// Returns whether the destination belongs to another cluster or to another history of this one.
    fn is_foreign(&self) -> bool {
        matches!(self, BackupError::Foreign(_) | BackupError::Diverged(_))
    }

    /// Returns the name of the object if the error concerns only that object.
    fn object(&self) -> Option<&str> {
        match self {
            BackupError::Corrupted { name, .. } | BackupError::WrongKey { name, .. } | BackupError::Unreadable { name, .. } => Some(name),
            BackupError::Unavailable(_)
            | BackupError::Foreign(_)
            | BackupError::Diverged(_)
            | BackupError::NotCovered(_)
            | BackupError::Mismatch(_)
            | BackupError::Local(_)
            | BackupError::Cancelled => None,
        }
    }
}

macro_rules! local_errors {
    ($($Error:ty),*) => {$(
        impl From<$Error> for BackupError {
            fn from(error: $Error) -> BackupError {
                BackupError::Local(error.to_string())
            }
        }
    )*};
}

local_errors!(io::Error, RecoveryError, SnapshotError, StateError, StoreError);

/// Called between the steps of a long operation. It can pause the operation, or cancel it with an error.
pub(crate) type Pace<'a> = dyn FnMut() -> Result<(), BackupError> + 'a;
