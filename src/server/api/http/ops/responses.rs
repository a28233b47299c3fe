//! Converts the state of a member to the parts of `/status` and `/health`.

use std::time::Duration;

use metcd_client::v1::status::{self, Backup, ExhaustedLimit, Impairment, Peer, Sample};
use metcd_core::resources::{Commands, Shortage};
use serde_json::json;

use crate::api::{self, BackupStatus, Limit, PeerProgress};

pub fn shortage(shortage: &Shortage) -> status::Shortage {
    let mut field = status::Shortage::default();
    field.limit = shortage.limit().to_owned();
    field.cause = shortage.cause();
    field.remedy = shortage.remedy(Commands::PLAIN);
    field.details = Some(json!(shortage));
    field
}

impl From<Limit> for ExhaustedLimit {
    fn from(limit: Limit) -> Self {
        ExhaustedLimit {
            limit: limit.name().to_owned(),
            detail: limit.detail().to_owned(),
        }
    }
}

pub(crate) fn impairment(impairment: api::Impairment) -> Impairment {
    let mut field = Impairment::default();
    field.member = impairment.member;
    field.resource = impairment.resource.name().to_owned();
    field.stalled = impairment.stalled;
    field.seconds = impairment.seconds;
    field.detail = impairment.to_string();
    field
}

pub(super) fn peer(peer: PeerProgress) -> Peer {
    let mut impairment = peer.impairment.map(impairment);
    if let Some(impairment) = &mut impairment {
        impairment.detail.clear();
    }
    Peer {
        id: peer.id,
        match_index: peer.match_index,
        active: peer.active,
        snapshot: peer.snapshot,
        impairment,
    }
}

impl From<BackupStatus> for Backup {
    fn from(status: BackupStatus) -> Self {
        let verification = match (&status.verification_error, status.verified) {
            (Some(_), _) => "failed",
            (None, Some(_)) => "passed",
            (None, None) => "pending",
        };
        Backup {
            role: if status.is_uploader { "uploader" } else { "standby" }.to_owned(),
            error: status.error().map(str::to_owned),
            retention_error: status.retention_error.clone(),
            revision: status.revision,
            seconds_at_risk: status.time_at_risk.map(seconds),
            gaps: status.gaps,
            verification: verification.to_owned(),
            verification_error: status.verification_error.clone(),
            verified_revision: status.verified.map(|(revision, _)| revision),
            verified_age_seconds: status.verified_age().map(|age| age.as_secs()),
        }
    }
}

impl From<api::Sample> for Sample {
    fn from(sample: api::Sample) -> Self {
        Sample {
            age_seconds: seconds(sample.at.elapsed()),
            revision: sample.revision,
            term: sample.term,
            leader: sample.leader,
            lag: sample.lag,
        }
    }
}

/// Converts a duration to seconds with three decimal places.
pub(super) fn seconds(duration: Duration) -> f64 {
    duration.as_millis() as f64 / 1000.0
}
