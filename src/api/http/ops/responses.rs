//! The responses of `/status` and `/health`. The server writes them, and the command line reads them.
//!
//! Invariants:
//! - Fields are serialized in the order of their declaration.
//! - The response of any release can be read. A missing field has its default value, and a name is a string, because a newer release can
//!   have further roles, resources and limits.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::api::{self, BackupStatus, PeerProgress, Rejected};

/// The response of `GET /status`.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Status {
    pub id: u64,
    pub name: String,
    pub version: String,
    pub cluster_id: String,
    pub role: String,
    pub witness: bool,
    pub term: u64,
    pub leader: Option<u64>,
    pub commit_index: u64,
    pub applied_index: u64,
    pub revision: u64,
    pub compacted_revision: u64,
    pub store: Store,
    pub writes_refused: Option<String>,
    pub store_warning: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub free_memory_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub free_disk_bytes: Option<u64>,
    pub exhausted_limits: Vec<ExhaustedLimit>,
    pub wal: Wal,
    pub ready: bool,
    pub not_ready_reason: Option<String>,
    pub quarantined: Option<String>,
    pub cluster_conflict: Option<String>,
    pub impairments: Vec<Impairment>,
    pub boot_id: u64,
    pub proposals_pending: usize,
    pub leases: usize,
    pub watchers: usize,
    pub peers: Vec<Peer>,
    pub feature_level: u32,
    pub own_feature_level: u32,
    pub data_age_seconds: Option<f64>,
    pub uptime_seconds: u64,
    pub backup: Option<Backup>,
    /// Only with `?samples=true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub samples: Option<Vec<Sample>>,
}

/// The response of `GET /status` while the first start waits. It has a subset of the fields of [`Status`], in another order.
#[derive(Default, Serialize)]
pub(super) struct StatusWithoutCluster {
    pub id: u64,
    pub name: String,
    pub version: &'static str,
    pub cluster_id: String,
    pub role: &'static str,
    pub witness: bool,
    pub leader: Option<u64>,
    pub store: Store,
    pub wal: Wal,
    pub ready: bool,
    pub not_ready_reason: String,
    pub quarantined: Option<String>,
    pub cluster_conflict: Option<String>,
    pub impairments: Vec<Impairment>,
    pub peers: Vec<Peer>,
    pub own_feature_level: u32,
    pub data_age_seconds: Option<f64>,
    pub backup: Option<Backup>,
    pub term: u64,
    pub commit_index: u64,
    pub applied_index: u64,
    pub revision: u64,
    pub compacted_revision: u64,
    pub proposals_pending: usize,
    pub leases: usize,
    pub watchers: usize,
    pub feature_level: u32,
    pub uptime_seconds: u64,
}

/// The response of `GET /health` for a healthy member.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Health {
    /// Not read, because it is a string with `etcd.drop_in`. The HTTP status has the same information.
    #[serde(skip_deserializing)]
    pub health: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub writes_refused: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub store_warning: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub exhausted_limits: Vec<ExhaustedLimit>,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Store {
    pub backend: String,
    pub bytes: u64,
    /// Missing while the first start waits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_bytes: Option<u64>,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Wal {
    pub engine: String,
    pub bytes: u64,
    pub first_index: u64,
    pub last_index: u64,
    pub syncs: u64,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct ExhaustedLimit {
    pub limit: String,
    pub detail: String,
}

impl From<Rejected> for ExhaustedLimit {
    fn from(limit: Rejected) -> Self {
        ExhaustedLimit {
            limit: limit.name.to_owned(),
            detail: limit.detail.to_owned(),
        }
    }
}

/// A slow or stalled resource of a member. The member list has this type too.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Impairment {
    pub member: u64,
    pub resource: String,
    pub stalled: bool,
    pub seconds: u64,
    /// Cause and remedy. Missing in a [`Peer`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}

impl From<api::Impairment> for Impairment {
    fn from(impairment: api::Impairment) -> Self {
        Impairment {
            member: impairment.member,
            resource: impairment.resource.name().to_owned(),
            stalled: impairment.stalled,
            seconds: impairment.seconds,
            detail: Some(impairment.to_string()),
        }
    }
}

/// The leader's view of a member.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Peer {
    pub id: u64,
    pub match_index: u64,
    pub active: bool,
    pub snapshot: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub impairment: Option<Impairment>,
}

impl From<PeerProgress> for Peer {
    fn from(peer: PeerProgress) -> Self {
        Peer {
            id: peer.id,
            match_index: peer.match_index,
            active: peer.active,
            snapshot: peer.snapshot,
            impairment: peer.impairment.map(|impairment| Impairment {
                detail: None,
                ..impairment.into()
            }),
        }
    }
}

/// The continuous backup.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Backup {
    pub role: String,
    pub error: Option<String>,
    pub retention_error: Option<String>,
    pub revision: Option<u64>,
    pub seconds_at_risk: Option<f64>,
    pub gaps: u64,
    pub verification: String,
    pub verification_error: Option<String>,
    pub verified_revision: Option<u64>,
    pub verified_age_seconds: Option<u64>,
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

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Sample {
    pub age_seconds: f64,
    pub revision: u64,
    pub term: u64,
    pub leader: Option<u64>,
    pub lag: Option<u64>,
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

#[cfg(test)]
mod tests {
    use super::*;

    /// The format of 0.4.0, with all optional fields.
    const COMPLETE: &str = concat!(
        r#"{"id":1,"name":"a","version":"0.4.0","cluster_id":"00000000000000c1","role":"leader","witness":false,"term":2,"leader":1,"#,
        r#""commit_index":9,"applied_index":8,"revision":5,"compacted_revision":3,"store":{"backend":"memory","bytes":7,"max_bytes":0},"#,
        r#""writes_refused":null,"store_warning":"w","exhausted_limits":[{"limit":"leases","detail":"d"}],"#,
        r#""wal":{"engine":"sled","bytes":6,"first_index":1,"last_index":9,"syncs":4},"ready":true,"not_ready_reason":null,"#,
        r#""quarantined":null,"cluster_conflict":null,"impairments":[{"member":2,"resource":"disk","stalled":true,"seconds":4,"#,
        r#""detail":"d"}],"boot_id":1,"proposals_pending":0,"leases":0,"watchers":0,"peers":[{"id":1,"match_index":9,"active":true,"#,
        r#""snapshot":false},{"id":2,"match_index":7,"active":false,"snapshot":false,"impairment":{"member":2,"resource":"disk","#,
        r#""stalled":true,"seconds":4}}],"feature_level":5,"own_feature_level":5,"data_age_seconds":0.25,"uptime_seconds":60,"#,
        r#""backup":{"role":"uploader","error":null,"retention_error":null,"revision":5,"seconds_at_risk":0.0,"gaps":0,"#,
        r#""verification":"passed","verification_error":null,"verified_revision":4,"verified_age_seconds":30},"#,
        r#""samples":[{"age_seconds":1.0,"revision":5,"term":2,"leader":1,"lag":null}]}"#
    );

    #[test]
    fn status_has_the_released_fields_in_their_order() {
        let status: Status = serde_json::from_str(COMPLETE).unwrap();
        assert_eq!(serde_json::to_string(&status).unwrap(), COMPLETE);
    }

    #[test]
    fn status_of_an_older_or_newer_release_is_read() {
        let mut of_0_3_0: serde_json::Map<String, serde_json::Value> = serde_json::from_str(COMPLETE).unwrap();
        of_0_3_0.retain(|name, _| !["exhausted_limits", "impairments"].contains(&name.as_str()));
        let status: Status = serde_json::from_value(of_0_3_0.into()).unwrap();
        assert!(status.revision == 5 && status.impairments.is_empty() && status.exhausted_limits.is_empty());

        let newer = COMPLETE
            .replace("disk", "memory")
            .replace(r#""role":"leader""#, r#""role":"observer","zone":"b""#);
        assert_eq!(serde_json::from_str::<Status>(&newer).unwrap().role, "observer");
    }

    #[test]
    fn status_without_a_cluster_is_read_as_a_status() {
        let starting = StatusWithoutCluster {
            id: 2,
            ..StatusWithoutCluster::default()
        };
        let status: Status = serde_json::from_value(serde_json::json!(starting)).unwrap();
        assert!(status.id == 2 && !status.ready);
    }
}
