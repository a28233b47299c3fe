//! Finds out which cluster responds at a URL.

use std::time::Duration;

use metcd_client::{Client, ClientError, MemberDetail};
use metcd_core::state::command::MemberRecord;
use metcd_setup::datadir::unbound::Votes;
use metcd_storage::snapshot::etcd::Digests;
use serde::{Deserialize, Serialize};

use crate::raft_loop::{CheckReport, CheckState};
use crate::transport::{FetchError, NO_CLUSTER, Transport};

const TIMEOUT: Duration = Duration::from_secs(1);

/// A request that this member has rejected. Until a probe confirms it, it only names a URL to probe.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Contact {
    /// The URL that the sender advertises. In another namespace, it can lead to another server.
    pub peer_url: String,
    /// The cluster of the sender.
    pub cluster_id: u64,
    /// The member that the sender expects here. A probe addresses 0.
    pub addressed: u64,
}

/// The result of a probe.
#[derive(Debug, Clone, Default)]
pub(crate) enum Response {
    /// The first probe is in flight.
    #[default]
    Pending,
    /// No server responds, or only a proxy without a backend.
    Silent,
    /// A server responds that cannot be identified. The text describes the response.
    Foreign(String),
    /// etcd responds, with this version.
    Etcd(String),
    /// A member that belongs to no cluster yet.
    Starting(Report),
    Member(Remote),
}

/// The response of a member that belongs to no cluster yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    pub id: Option<u64>,
    /// Identifies the data directory. It has no default, so that 0.3.0 is a foreign server, which prevents a creation.
    pub incarnation: u64,
    /// The cluster that it would create. `None` for a joining member.
    pub fingerprint: Option<u64>,
    pub is_restored: bool,
    pub level: u32,
    /// The peer URLs in its configuration.
    pub expects: Vec<String>,
    /// It takes part in the agreement on a new cluster.
    pub is_voting: bool,
    pub votes: Votes,
    /// Set if its directory contains the data of etcd.
    pub etcd: Option<EtcdLog>,
    /// With `--force-new-cluster`, the ID that etcd's clients know for its cluster.
    pub forces: Option<u64>,
    /// Missing before 0.10.0.
    #[serde(default)]
    pub earlier_backup: EarlierBackup,
}

/// The result of an empty initial member's search in its `backup.url`. Of several members, the last variant counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum EarlierBackup {
    /// Also the result of a member that does not search.
    #[default]
    Absent,
    Unreachable,
    /// The first attempt is in flight. It has a time limit.
    Pending,
    Found,
}

/// The log in a directory of etcd. A position is a term and an index.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EtcdLog {
    pub cluster_id: u64,
    pub member_id: u64,
    pub last: (u64, u64),
    /// The last entry that is known to be committed.
    pub committed: (u64, u64),
    /// See [`EtcdPast::digest`](metcd_setup::datadir::origin::EtcdPast::digest).
    pub digest: u64,
    /// The voters at the end of the log.
    pub voters: Vec<u64>,
    /// The members with a CORRUPT alarm at the end of the log, or 0 for an unidentified member.
    pub corrupted: Vec<u64>,
    /// The member still computes `content`.
    #[serde(default)]
    pub is_reading: bool,
    /// `None` for a learner, a single voter and an unreadable database.
    pub content: Option<Digests>,
    /// The registered peer URL, if the member can be a copy: it advertises another URL, or another server responds there.
    pub unconfirmed_url: Option<String>,
    /// A running cluster keeps the member from joining a conversion. A peer that counted on it would convert again and again.
    #[serde(default)]
    pub abstains: bool,
    /// The member has won the election, and writes the first state.
    pub is_converting: bool,
}

/// The member of a cluster that responded at a peer URL.
#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct Remote {
    #[serde(skip)]
    pub cluster_id: u64,
    #[serde(default)]
    pub applied_index: u64,
    pub members: Vec<MemberRecord>,
    #[serde(default)]
    pub removed: Vec<u64>,
    /// Removed members whose votes are no longer needed.
    #[serde(default)]
    pub departed: Vec<u64>,
    #[serde(rename = "check")]
    pub report: CheckReport,
    /// It has a leader. A default would hide a running cluster of a release before 0.3.0, which is a foreign server instead.
    pub is_led: bool,
    /// Its log has no unapplied entries from before its start, so the member table is as new as this member can know.
    pub is_current: bool,
}

/// Returns whether the responses show that a cluster accepts writes.
pub(crate) fn can_write<'a>(cluster_id: u64, mut responses: impl Iterator<Item = &'a Remote>) -> bool {
    responses.any(|remote| remote.cluster_id == cluster_id && remote.report.state == CheckState::Serving && remote.is_led)
}

/// Returns whether a member of this cluster responds that has a leader, or whose release does not report that.
pub(crate) async fn can_have_leader(transport: &Transport, url: &str) -> bool {
    transport.fetch_members(url, TIMEOUT).await.as_ref().is_ok_and(allows_leader)
}

fn allows_leader(table: &serde_json::Value) -> bool {
    table["members"].is_array() && table["is_led"] != false
}

/// Probes a peer URL. Returns `None` if no member of any cluster responds.
pub(crate) async fn peer(transport: &Transport, own_cluster: u64, url: &str) -> Option<Remote> {
    member(transport, own_cluster, url).await.ok()
}

/// Probes a peer URL, and identifies any server.
pub(crate) async fn respond(transport: &Transport, own_cluster: u64, url: &str) -> Response {
    respond_with_cause(transport, own_cluster, url).await.0
}

/// Like [`respond`], and also returns the error of a failed connection, for the log.
pub(crate) async fn respond_with_cause(transport: &Transport, own_cluster: u64, url: &str) -> (Response, Option<String>) {
    match member(transport, own_cluster, url).await {
        Ok(remote) => (Response::Member(remote), None),
        Err(FetchError::Unreachable(cause)) => (Response::Silent, Some(cause)),
        Err(error) => (identify(transport, url, error).await, None),
    }
}

/// Identifies a server that has returned no member table.
async fn identify(transport: &Transport, url: &str, error: FetchError) -> Response {
    if matches!(&error, FetchError::Refused { code, .. } if code == NO_CLUSTER) {
        return match transport.fetch_first_start(url, TIMEOUT).await {
            Ok(report) => Report::deserialize(report).map_or_else(|error| Response::Foreign(error.to_string()), Response::Starting),
            // The member has just selected its cluster.
            Err(_) => Response::Pending,
        };
    }
    if matches!(error, FetchError::Refused { status: 400..500, .. })
        && let Ok(versions) = transport.fetch_version(url, TIMEOUT).await
        && let Some(version) = versions["etcdserver"].as_str()
    {
        return Response::Etcd(version.to_owned());
    }
    match error {
        FetchError::Unreachable(_) | FetchError::Refused { status: 500.., .. } => Response::Silent,
        FetchError::BadUrl(_) | FetchError::Untrusted(_) | FetchError::Plaintext | FetchError::Refused { .. } => {
            Response::Foreign(error.to_string())
        }
    }
}

async fn member(transport: &Transport, own_cluster: u64, url: &str) -> Result<Remote, FetchError> {
    let invalid = |detail: String| FetchError::Refused {
        status: 200,
        code: "invalid_answer".to_owned(),
        detail,
    };
    let (cluster_id, table) = match transport.fetch_members(url, TIMEOUT).await {
        Err(FetchError::Refused { code, detail, .. }) if code == "cluster_mismatch" => {
            let other = other_cluster(&detail, own_cluster).ok_or_else(|| invalid(detail))?;
            // A cluster has responded, so a failure must not look like silence.
            let table = transport.fetch_members_of(other, url, TIMEOUT).await;
            (other, table.map_err(|error| invalid(error.to_string()))?)
        }
        result => (own_cluster, result?),
    };
    let remote = Remote::deserialize(table).map_err(|error| invalid(error.to_string()))?;
    Ok(Remote { cluster_id, ..remote })
}

/// All releases put both cluster IDs into the detail of `cluster_mismatch`.
fn other_cluster(detail: &str, own_cluster: u64) -> Option<u64> {
    let words = detail.split(|c: char| !c.is_ascii_hexdigit()).filter(|word| word.len() == 16);
    let mut ids = words.filter_map(|word| u64::from_str_radix(word, 16).ok());
    ids.rfind(|id| *id != own_cluster)
}

/// Returns the ID and the members of the cluster at a client URL, or `None` if that member has no state yet. Requires no quorum.
pub(crate) async fn endpoint(client: &Client, url: &str) -> Result<Option<(u64, Vec<MemberDetail>)>, ClientError> {
    let client = client.with_endpoints([url])?.with_serializable_reads(true).with_timeout(TIMEOUT);
    let cluster = client.membership().await?;
    let id = u64::from_str_radix(&cluster.cluster_id, 16).ok().filter(|id| *id != 0);
    Ok(id.map(|id| (id, cluster.members)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn peer_that_does_not_report_its_leader_can_have_one() {
        assert!(allows_leader(&json!({"members": []})) && allows_leader(&json!({"members": [], "is_led": true})));
        assert!(!allows_leader(&json!({"members": [], "is_led": false})) && !allows_leader(&json!({})));
    }

    /// An error makes the server [`Response::Foreign`].
    #[test]
    fn response_of_an_old_release_gets_no_defaults() {
        let table = json!({"members": [], "check": {}, "is_led": true, "is_current": true});
        assert!(Remote::deserialize(&table).is_ok());
        for field in ["is_led", "is_current"] {
            let mut old = table.clone();
            old.as_object_mut().unwrap().remove(field);
            assert!(Remote::deserialize(old).is_err(), "{field}");
        }
        let mut report = json!(Report::default());
        assert!(Report::deserialize(&report).is_ok());
        report.as_object_mut().unwrap().remove("incarnation");
        assert!(Report::deserialize(report).is_err());
    }
}
