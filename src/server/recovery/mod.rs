//! Recovers a consistent state and log from files (rules 7 and 11).
//!
//! - [`open`] opens the log and the store at startup, and rebuilds the store from a snapshot if necessary.
//! - [`create`] writes the first state of an initial member.
//! - [`restore`] prepares a member of a new cluster from a backup.
//! - [`restore_from_etcd`] does the same from a snapshot or a data directory of etcd.
//! - [`force_new_cluster`] creates a new cluster from the state and the log of one member after quorum loss.
//! - [`convert`] and [`revert()`] change the owner of a directory between etcd and metcd, and [`keep_only_member`] is etcd's recovery.
//!
//! `metcd_storage::replay::reconcile` is PURE, and the simulation also uses it.

mod conversion;
mod forced;
mod from_etcd;
mod new_cluster;
mod offline;
mod revert;
mod start;
pub(crate) mod store_change;
mod survivor;
mod suspect;

use std::io;
use std::path::PathBuf;

pub use conversion::{competing_data, conversion_obstacle, has_log_of_etcd, other_registered_url, peer_url_of};
pub(crate) use conversion::{convert, digest_of_restored, find_data_of_etcd, is_unwritten};
pub(crate) use forced::keep_only_member;
pub use from_etcd::restore_from_etcd;
pub(crate) use new_cluster::create;
pub(crate) use new_cluster::random_cluster_id;
pub use new_cluster::{Restored, prepare_restore, restore};
pub use revert::{RevertOptions, revert};
pub(crate) use start::{Purpose, check_formats, open_checked};
pub use start::{RecoveredMember, open};
pub use survivor::force_new_cluster;

use metcd_core::kv_store::StoreError;
use metcd_core::state::StateError;
use metcd_core::wal::WalError;
use metcd_setup::datadir::{DataDirError, WAY_OUT};
use metcd_storage::replay::ReplayError;
use metcd_storage::snapshot::SnapshotError;
use metcd_storage::snapshot::etcd::EtcdFileError;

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
    StateFile { file: PathBuf, source: SnapshotError },
    /// A snapshot or a data directory of etcd.
    #[error("{}: {source}", file.display())]
    EtcdFile { file: PathBuf, source: EtcdFileError },
    /// An I/O error.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The requested operation is not possible.
    #[error("{0}")]
    Refused(String),
}

impl From<ReplayError> for RecoveryError {
    fn from(error: ReplayError) -> Self {
        match error {
            ReplayError::State(error) => error.into(),
            ReplayError::ConfChange(..) => RecoveryError::Refused(error.to_string()),
        }
    }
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
