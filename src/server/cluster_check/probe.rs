//! Finds out which cluster responds at a URL.

use std::time::Duration;

use serde::Deserialize;

use crate::client::{Client, ClientError, Member};
use crate::runtime::{CheckReport, CheckState};
use crate::state::command::MemberRecord;
use crate::transport::{FetchError, Transport};

const TIMEOUT: Duration = Duration::from_secs(1);

/// The server that responded at a peer URL.
#[derive(Debug, Clone, Deserialize)]
pub struct Remote {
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
    #[serde(rename = "check", default = "serving")]
    pub report: CheckReport,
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
    let remote = Remote::deserialize(table).ok()?;
    Some(Remote { cluster_id, ..remote })
}

/// Returns the report of release 0.1.0, which sends none and never blocks requests.
fn serving() -> CheckReport {
    CheckReport {
        state: CheckState::Serving,
        ..CheckReport::default()
    }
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
