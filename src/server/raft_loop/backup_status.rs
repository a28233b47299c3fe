//! The state of the continuous backup that apply, the backup threads and the API share.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::backlog::Backlog;
use super::time_of_day;

/// Exists on a member with `backup.url`.
#[derive(Debug)]
pub(crate) struct BackupShared {
    /// The entries to upload.
    pub backlog: Backlog,
    /// Written by the backup threads.
    pub status: Mutex<BackupStatus>,
    /// The owner record that this member has last read in its destination.
    pub(crate) owner: Mutex<Option<OwnerId>>,
    /// The latest responses of the peers, by ID.
    pub(crate) peers: Mutex<BTreeMap<u64, PeerBackup>>,
}

/// Identifies an owner record. Two members that read the same record use the same destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OwnerId {
    pub generation: u64,
    /// The random number of the process that claimed the destination. Renewals keep it.
    pub process: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PeerBackup {
    /// It has no `backup.url`.
    Disabled,
    /// Its release sends no report.
    Unknown,
    Enabled(PeerReport),
}

impl PeerBackup {
    pub(crate) fn can_upload(&self) -> bool {
        match self {
            PeerBackup::Disabled => false,
            // A leader of 0.2.0 uploads without a report.
            PeerBackup::Unknown => true,
            PeerBackup::Enabled(report) => !report.is_failing,
        }
    }
}

/// The part of the status that peers receive with the member table. It replaces listings of the destination, which are billed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PeerReport {
    pub is_uploader: bool,
    /// Its last attempt to upload changes failed.
    pub is_failing: bool,
    pub owner: Option<OwnerId>,
    /// The entries up to this index can be restored.
    pub index: u64,
    pub revision: Option<u64>,
    pub verified: Option<(u64, u64)>,
    pub verification_error: Option<String>,
}

impl PeerReport {
    fn is_uploading(&self) -> bool {
        self.is_uploader && !self.is_failing && self.owner.is_some()
    }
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
    /// The last listing, full backup or verification failed with this error.
    pub maintenance_error: Option<String>,
    /// Names the voters without `backup.url`.
    pub members_error: Option<String>,
    /// The backup continues in the directory of a later history, which a restore from `backup.url` does not select.
    pub history_error: Option<String>,
    /// The last deletion of obsolete objects failed with this error. The backup itself continues.
    pub retention_error: Option<String>,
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
    pub(crate) fn new(buffer_bytes: u64) -> BackupShared {
        BackupShared {
            backlog: Backlog::new(buffer_bytes),
            status: Mutex::default(),
            owner: Mutex::default(),
            peers: Mutex::default(),
        }
    }

    /// Returns the current status.
    pub(crate) fn report(&self) -> BackupStatus {
        let status = self.status.lock().clone();
        let time_at_risk = status.is_uploader.then(|| self.backlog.time_at_risk());
        BackupStatus { time_at_risk, ..status }
    }

    pub(crate) fn report_for_peers(&self) -> PeerReport {
        let status = self.status.lock().clone();
        PeerReport {
            is_uploader: status.is_uploader,
            is_failing: status.upload_error.is_some(),
            owner: *self.owner.lock(),
            index: self.backlog.restorable(),
            revision: status.revision,
            verified: status.verified,
            verification_error: status.verification_error,
        }
    }

    /// Returns the peer with the lowest ID that uploads without an error.
    pub(crate) fn uploading_peer(&self) -> Option<(u64, PeerReport)> {
        self.peers.lock().iter().find_map(|(id, peer)| match peer {
            PeerBackup::Enabled(report) if report.is_uploading() => Some((*id, report.clone())),
            PeerBackup::Enabled(_) | PeerBackup::Disabled | PeerBackup::Unknown => None,
        })
    }

    /// Copies the progress of a peer that uploads to the destination of this member, unless this member uploads without an error.
    pub(crate) fn follow_uploading_peer(&self) {
        let Some((_, report)) = self.uploading_peer() else { return };
        let process = |owner: Option<OwnerId>| owner.map(|owner| owner.process);
        let is_same_destination = process(*self.owner.lock()) == process(report.owner);
        let mut status = self.status.lock();
        if is_same_destination && (!status.is_uploader || status.upload_error.is_some()) {
            self.backlog.set_restorable(report.index);
            (status.revision, status.verified, status.verification_error) = (report.revision, report.verified, report.verification_error);
        }
    }
}

impl BackupStatus {
    /// Returns the current error, if any.
    pub(crate) fn error(&self) -> Option<&str> {
        let errors = [
            &self.upload_error,
            &self.maintenance_error,
            &self.members_error,
            &self.history_error,
        ];
        errors.into_iter().find_map(Option::as_deref)
    }

    /// Returns the time since the last successful verification. A time in the future counts as an age too, so that a wrong clock cannot
    /// hide an old verification.
    pub(crate) fn verified_age(&self) -> Option<Duration> {
        let (_, time_ms) = self.verified?;
        Some(Duration::from_millis(time_of_day::now_ms().abs_diff(time_ms)))
    }
}
