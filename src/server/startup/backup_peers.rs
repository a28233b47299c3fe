//! Collects the backup reports of the peers. They show which member uploads, and which members have no destination.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::Deserialize as _;
use serde_json::Value;

use crate::raft_loop::{NodeShared, PeerBackup, PeerReport};
use crate::transport::Transport;

const MIN_INTERVAL: Duration = Duration::from_millis(250);
const MAX_INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(1);

/// Runs until it is dropped. Returns at once on a member without a backup.
pub(crate) async fn follow(max_lag: Duration, shared: Arc<NodeShared>, transport: Transport) {
    let Some(backup) = shared.backup.get() else { return };
    loop {
        let members = shared.reader.members().into_iter();
        let polls = members
            .filter(|member| member.id != shared.id && !member.witness)
            .map(async |member| {
                let table = transport.fetch_members(&member.peer_url, TIMEOUT).await;
                // A slow response does not replace a leader that still sends heartbeats.
                let previous = || {
                    backup
                        .peers
                        .lock()
                        .get(&member.id)
                        .cloned()
                        .filter(|_| shared.leader() == Some(member.id))
                };
                Some((member.id, table.ok().map(|table| parse(&table)).or_else(previous)?))
            });
        let peers: BTreeMap<u64, PeerBackup> = join_all(polls).await.into_iter().flatten().collect();
        let error = without_destination(&peers, &shared.view().voters);
        if std::mem::replace(&mut backup.status.lock().members_error, error.clone()) != error
            && let Some(error) = error
        {
            tracing::warn!("{error}");
        }
        *backup.peers.lock() = peers;
        backup.follow_uploading_peer();
        tokio::time::sleep((max_lag / 2).clamp(MIN_INTERVAL, MAX_INTERVAL)).await;
    }
}

fn parse(table: &Value) -> PeerBackup {
    match table.get("backup") {
        Some(Value::Null) => PeerBackup::Disabled,
        Some(report) => PeerReport::deserialize(report).map_or(PeerBackup::Unknown, PeerBackup::Enabled),
        None => PeerBackup::Unknown,
    }
}

fn without_destination(peers: &BTreeMap<u64, PeerBackup>, voters: &[u64]) -> Option<String> {
    let disabled = voters.iter().filter(|id| peers.get(id) == Some(&PeerBackup::Disabled));
    let mut ids: Vec<u64> = disabled.copied().collect();
    ids.sort_unstable();
    let names: Vec<String> = ids.iter().map(|id| format!("member {id}")).collect();
    (!names.is_empty()).then(|| {
        format!(
            "backup.url is not set on {}: use the same value on all members",
            names.join(" and ")
        )
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn older_peer_without_a_report_is_not_taken_for_a_member_without_a_destination() {
        let peers = BTreeMap::from([(2, parse(&json!({"members": []}))), (3, parse(&json!({"backup": null})))]);
        assert_eq!(peers[&2], PeerBackup::Unknown);
        assert!(peers[&2].can_upload() && !peers[&3].can_upload());
        assert!(without_destination(&peers, &[1, 2, 3]).unwrap().contains("on member 3:"));
    }
}
