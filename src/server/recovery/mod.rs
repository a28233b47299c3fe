//! Recovers a consistent state and log from files (rules 7 and 11).
//!
//! - [`open`] opens the log and the store at startup, and rebuilds the store from a snapshot if necessary.
//! - [`create`] writes the first state of an initial member.
//! - [`restore`] prepares a member of a new cluster from a backup.
//! - [`restore_from_etcd`] does the same from a snapshot or a data directory of etcd.
//! - [`force_new_cluster`] creates a new cluster from the state and the log of one member after quorum loss.
//! - [`convert`] and [`revert()`] change the owner of a directory between etcd and metcd, and [`keep_only_member`] is etcd's recovery.
//!
//! [`reconcile`] is PURE, and the simulation also uses it.

mod conversion;
mod forced;
mod from_etcd;
mod log;
mod new_cluster;
mod offline;
mod replay;
mod revert;
mod start;
pub(crate) mod store_change;
mod survivor;
mod suspect;

use std::io;
use std::path::PathBuf;

pub(crate) use conversion::{competing_data, conversion_obstacle, other_registered_url};
pub use conversion::{convert, digest_of_restored, find_data_of_etcd, has_log_of_etcd, peer_url_of};
pub use forced::keep_only_member;
pub use from_etcd::restore_from_etcd;
pub use log::reconcile;
pub use new_cluster::{REVISION_JUMP, Restored, create, prepare_restore, random_cluster_id, restore};
pub use replay::replay;
pub use revert::{RevertOptions, RevertedCluster, revert};
pub(crate) use start::open_checked;
pub use start::{RecoveredMember, check_formats, open};
pub use survivor::force_new_cluster;

use crate::datadir::{DataDirError, WAY_OUT};
use crate::snapshot::SnapshotError;
use crate::snapshot::etcd::EtcdFileError;
use crate::state::StateError;
use crate::storage::store::StoreError;
use crate::storage::wal::WalError;

/// The reason why stored data cannot be used. Each message includes the remedy.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error("{}", of_the_log(.0))]
    Wal(#[from] WalError),
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The state in the store.
    #[error(transparent)]
    State(#[from] StateError),
    /// A snapshot file.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The snapshot file that contains the state is corrupted.
    #[error("{}: {source}: put an intact copy of this file there, or {WAY_OUT}", file.display())]
    #[expect(missing_docs, reason = "the message describes the fields")]
    StateFile { file: PathBuf, source: SnapshotError },
    /// A snapshot or a data directory of etcd.
    #[error("{}: {source}", file.display())]
    #[expect(missing_docs, reason = "the message describes the fields")]
    EtcdFile { file: PathBuf, source: EtcdFileError },
    /// An I/O error.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The requested operation is not possible.
    #[error("{0}")]
    Refused(String),
}

impl RecoveryError {
    /// Adds the path and the remedy if the snapshot file with the state is corrupted.
    fn of_state_file(file: PathBuf, source: SnapshotError) -> RecoveryError {
        match matches!(source, SnapshotError::Corrupt(_)) {
            true => RecoveryError::StateFile { file, source },
            false => source.into(),
        }
    }
}

/// Adds the remedy to corruption errors, because the engines have no knowledge of the cluster.
fn of_the_log(error: &WalError) -> String {
    match error {
        WalError::Corrupt(_) => format!("{error}: {WAY_OUT}"),
        WalError::Io { .. } | WalError::Engine(_) | WalError::Lost(_) | WalError::Compacted { .. } | WalError::Refused(_) => {
            error.to_string()
        }
    }
}
