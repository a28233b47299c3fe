//! The reasons why a member does not start, or stops.

use metcd_core::consensus;
use metcd_setup::datadir::DataDirError;

use crate::recovery::RecoveryError;

/// The reason why a member failed to start or stopped. Each message includes the remedy.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The stored data cannot be recovered.
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
    /// The log and the state are inconsistent.
    #[error(transparent)]
    Start(#[from] consensus::StartError),
    /// A listener cannot be bound.
    #[error(
        "cannot listen on {address} for {what}: {source}. {} Choose another with {flag}",
        bind_hint(source)
    )]
    Listen {
        what: &'static str,
        flag: &'static str,
        address: std::net::SocketAddr,
        source: std::io::Error,
    },
    /// An operating system error.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// The member cannot create or join its cluster.
    #[error("{0}")]
    Refused(String),
    /// The running member failed.
    #[error("{0}")]
    Failed(String),
    /// A setting, or a file that it refers to, is invalid.
    #[error("{0}")]
    Config(String),
    /// The member has discarded a cluster without data. The caller starts the process again, because the engines can still be open.
    #[error("another cluster lists this member, whose own cluster had no data and was discarded: start this member again")]
    StartAgain,
    /// Like `StartAgain`, for a cluster from the data of etcd that has never had a leader.
    #[error("the conversion of etcd's data has got no majority and was discarded: start this member again")]
    ConvertAgain,
}

impl ServerError {
    /// Returns whether the start cannot succeed without a change of the configuration.
    pub fn is_configuration(&self) -> bool {
        matches!(
            self,
            ServerError::Config(_) | ServerError::DataDir(DataDirError::Mismatch { .. } | DataDirError::Foreign { .. })
        )
    }
}

/// Returns the likely cause of a bind error.
fn bind_hint(error: &std::io::Error) -> &'static str {
    if error.kind() == std::io::ErrorKind::AddrNotAvailable {
        "Does this machine have that address?"
    } else if error.kind() == std::io::ErrorKind::PermissionDenied {
        "Ports below 1024 require privileges."
    } else {
        "Is another process using the port?"
    }
}

pub(super) fn no_transport(error: reqwest::Error) -> ServerError {
    ServerError::Refused(format!("cannot create an HTTP client: {error}"))
}
