//! Errors of snapshot streams.

use std::io;
use std::path::Path;

use metcd_core::kv_store::StoreError;
use metcd_core::state::StateError;

/// Error writing, reading or installing a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// An I/O operation failed.
    #[error("snapshot: {what}: {source}")]
    Io {
        /// The operation.
        what: String,
        /// The I/O error.
        source: io::Error,
    },
    /// The input is not a snapshot, or is truncated or altered. Nothing was changed.
    #[error("snapshot is corrupted: {0}")]
    Corrupt(String),
    /// The snapshot has a higher feature level than this build supports.
    #[error("snapshot has feature level {found}, but this build supports up to {own}: use the release that wrote it, or a newer one")]
    TooNew {
        /// Level of the snapshot.
        found: u32,
        /// Level of this build.
        own: u32,
    },
    /// The source state could not be read.
    #[error(transparent)]
    State(#[from] StateError),
    /// The target store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

pub(super) fn corrupt(what: impl Into<String>) -> SnapshotError {
    SnapshotError::Corrupt(what.into())
}

pub(super) fn io_error(what: &str, path: &Path) -> impl FnOnce(io::Error) -> SnapshotError {
    let what = format!("{what} {}", path.display());
    move |source| SnapshotError::Io { what, source }
}
