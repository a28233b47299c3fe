//! Finds out which cluster responds at a URL.

use std::time::Duration;

use serde::Deserialize;

use crate::client::{Client, ClientError, Member};
use crate::runtime::{CheckReport, CheckState};
use crate::state::command::MemberRecord;
use crate::transport::{FetchError, Transport};

const TIMEOUT: Duration = Duration::from_secs(1);

/// The server that responded at a peer URL.
#[derive(Debug, Clone)]
pub struct Remote {
    pub cluster_id: u64,
    pub applied_index: u64,
    pub members: Vec<MemberRecord>,
    pub removed: Vec<u64>,
    /// Removed members whose votes are no longer needed.
    pub departed: Vec<u64>,
    pub report: CheckReport,
}

/// The relevant fields of `GET /raft/members`.
#[derive(Deserialize)]
struct Table {
    #[serde(default)]
    applied_index: u64,
    members: Vec<MemberRecord>,
    #[serde(default)]
    removed: Vec<u64>,
    #[serde(default)]
    departed: Vec<u64>,
    /// Missing in release 0.1.0, which never blocks requests.
    check: Option<CheckReport>,
}

/// Probes a peer URL. Returns `None` if no member of any cluster responds.
pub async fn peer(transport: &Transport, own_cluster: u64, url: &str) -> Option<Remote> {
    let (cluster_id, table) = match transport.fetch_members(url, TIMEOUT).await {
        Ok(table) => (own_cluster, table),
        Err(FetchError::Refused { code, detail, .. }) if code == "cluster_mismatch" => {
            let other = other_cluster(&detail, own_cluster)?;
            (other, transport.fetch_members_of(other, url, TIMEOUT).await.ok()?)
        }
        Err(_) => return None,
    };
    let Table {
        applied_index,
        members,
        removed,
        departed,
        check,
    } = Table::deserialize(table).ok()?;
    let report = check.unwrap_or(CheckReport {
        state: CheckState::Serving,
        ..CheckReport::default()
    });
    Some(Remote {
        cluster_id,
        applied_index,
        members,
        removed,
        departed,
        report,
    })
}

/// All releases put both cluster IDs into the detail of `cluster_mismatch`.
fn other_cluster(detail: &str, own_cluster: u64) -> Option<u64> {
    let words = detail.split(|c: char| !c.is_ascii_hexdigit()).filter(|word| word.len() == 16);
    let mut ids = words.filter_map(|word| u64::from_str_radix(word, 16).ok());
    ids.rfind(|id| *id != own_cluster)
}

/// Returns the ID and the members of the cluster at a client URL, or `None` if that member has no state yet. Requires no quorum.
pub async fn endpoint(client: &Client, url: &str) -> Result<Option<(u64, Vec<Member>)>, ClientError> {
    let client = client.with_endpoints([url])?.with_serializable_reads(true).with_timeout(TIMEOUT);
    let cluster = client.members().await?;
    let id = u64::from_str_radix(&cluster.cluster_id, 16).ok().filter(|id| *id != 0);
    Ok(id.map(|id| (id, cluster.members)))
}
