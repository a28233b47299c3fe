//! Joins through `cluster.join_peers`. The member was added to the cluster before, and finds its ID in the member table of a peer.

use std::time::Duration;

use futures_util::future::join_all;

use super::ServerError;
use super::cluster_check::probe::{self, Remote};
use crate::config::Config;
use crate::state::command::MemberRecord;
use crate::transport::Transport;

/// Interval between attempts.
const RETRY: Duration = Duration::from_millis(250);
/// Attempts before the warning. A peer may not have applied the addition yet.
const QUIET_ATTEMPTS: u32 = 8;
/// No cluster has this ID.
const UNKNOWN_CLUSTER: u64 = 0;

/// Returns the member ID and the cluster ID. Retries until a peer lists this member or the future is dropped.
pub async fn find_own_record(config: &Config, incarnation: u64, transport: &Transport) -> Result<(u64, u64), ServerError> {
    let (urls, own_url) = (&config.cluster.join_peers, &config.advertise.peer_url);
    for attempt in 1.. {
        let remotes = join_all(urls.iter().map(|url| probe::peer(transport, UNKNOWN_CLUSTER, url))).await;
        let remotes: Vec<Remote> = remotes.into_iter().flatten().collect();
        let found = select(&remotes, own_url, incarnation).map_err(ServerError::Refused)?;
        if let Some(found) = found {
            return Ok(found);
        }
        if attempt == QUIET_ATTEMPTS {
            let reason = match remotes.is_empty() {
                true => "no peer responds: check cluster.join_peers and the peer TLS settings",
                false => "the cluster has no new member with this peer URL: run `metcd member add` or `etcdctl member add`",
            };
            tracing::warn!(peer_url = own_url, reason, "cannot join the cluster yet; retrying");
        }
        tokio::time::sleep(RETRY).await;
    }
    Err(ServerError::Refused("the cluster has not added this member".to_owned()))
}

/// Finds the record with this peer URL that no other data directory has used.
fn select(remotes: &[Remote], own_url: &str, incarnation: u64) -> Result<Option<(u64, u64)>, String> {
    let Some(cluster_id) = remotes.first().map(|remote| remote.cluster_id) else {
        return Ok(None);
    };
    if let Some(other) = remotes.iter().find(|remote| remote.cluster_id != cluster_id) {
        return Err(format!(
            "cluster.join_peers lists members of the clusters {cluster_id:016x} and {:016x}: keep only the URLs of one cluster",
            other.cluster_id
        ));
    }
    // A lagging peer can list a removed member with the same URL, or lack the incarnation of a member.
    let newest = remotes.iter().max_by_key(|remote| remote.applied_index);
    let mut records = newest.iter().flat_map(|remote| &remote.members);
    match records.find(|record| record.peer_url == own_url) {
        Some(MemberRecord {
            id, incarnation: known, ..
        }) if [0, incarnation].contains(known) => Ok(Some((*id, cluster_id))),
        Some(MemberRecord { id, .. }) => Err(format!(
            "the data directory is empty, and the cluster knows member {id} at this peer URL with another data directory: a member that \
             lost its data must not vote again. Remove member {id}, add a new member with this peer URL, then start this member again"
        )),
        None => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remote(cluster_id: u64, applied_index: u64, id: u64, incarnation: u64) -> Remote {
        let record = MemberRecord {
            id,
            incarnation,
            peer_url: "http://new:1".to_owned(),
            ..MemberRecord::default()
        };
        Remote {
            cluster_id,
            applied_index,
            members: vec![record],
            removed: vec![],
            departed: vec![],
            report: crate::runtime::CheckReport::default(),
        }
    }

    #[test]
    fn newest_table_decides_and_a_used_record_is_rejected() {
        let select = |remotes: &[Remote]| select(remotes, "http://new:1", 55);
        assert_eq!(select(&[]), Ok(None));
        assert_eq!(select(&[remote(7, 10, 2, 99), remote(7, 12, 4, 0)]), Ok(Some((4, 7))));
        assert_eq!(select(&[remote(7, 12, 4, 55)]), Ok(Some((4, 7))));
        assert!(select(&[remote(7, 10, 4, 0), remote(7, 12, 4, 99)]).is_err_and(|error| error.contains("Remove member 4")));
        assert!(select(&[remote(7, 10, 4, 0), remote(8, 10, 4, 0)]).is_err_and(|error| error.contains("one cluster")));
        assert_eq!(super::select(&[remote(7, 10, 4, 0)], "http://other:1", 55), Ok(None));
    }
}
