//! The state of the continuous backup that apply, the backup threads and the API share.

use std::time::Duration;

use parking_lot::Mutex;

use super::backlog::Backlog;
use super::time_of_day;

/// Exists on a member with `backup.url`.
#[derive(Debug)]
pub struct BackupShared {
    /// The entries to upload.
    pub backlog: Backlog,
    /// Written by the backup threads.
    pub status: Mutex<BackupStatus>,
}

/// The status of the continuous backup, as this member knows it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackupStatus {
    /// The age of the oldest change that cannot be restored. `None` unless this member is the uploader.
    pub time_at_risk: Option<Duration>,
    /// Whether this member uploads. Other members only read the destination.
    pub is_uploader: bool,
    /// The newest revision that can be restored.
    pub revision: Option<u64>,
    /// The last upload of changes failed with this error.
    pub upload_error: Option<String>,
    /// The last listing, full backup, verification or deletion failed with this error.
    pub maintenance_error: Option<String>,
    /// The revision and wall-clock time of the last successful verification.
    pub verified: Option<(u64, u64)>,
    /// The reason why the most recent verification failed.
    pub verification_error: Option<String>,
    /// Gaps that this member has caused or found.
    pub gaps: u64,
    /// Bytes that this member has uploaded.
    pub uploaded_bytes: u64,
}

impl BackupShared {
    /// Creates the shared state with a backlog of `buffer_bytes`.
    pub fn new(buffer_bytes: u64) -> BackupShared {
        BackupShared {
            backlog: Backlog::new(buffer_bytes),
            status: Mutex::default(),
        }
    }

    /// Returns the current status.
    pub fn report(&self) -> BackupStatus {
        let status = self.status.lock().clone();
        let time_at_risk = status.is_uploader.then(|| self.backlog.time_at_risk());
        BackupStatus { time_at_risk, ..status }
    }
}

impl BackupStatus {
    /// Returns the current error, if any.
    pub fn error(&self) -> Option<&str> {
        self.upload_error.as_deref().or(self.maintenance_error.as_deref())
    }

    /// Returns the time since the last successful verification. A time in the future counts as an age too, so that a wrong clock cannot
    /// hide an old verification.
    pub fn verified_age(&self) -> Option<Duration> {
        let (_, time_ms) = self.verified?;
        Some(Duration::from_millis(time_of_day::now_ms().abs_diff(time_ms)))
    }
}
