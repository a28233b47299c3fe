//! Sends the probes of a conversion while etcd is still running, for `metcd etcd check`.

use std::time::Duration;

use futures_util::future::join_all;
use metcd_setup::config::Config;
use metcd_setup::tls::TrustError;
use metcd_storage::snapshot::etcd::{Directory, EtcdMember};

use super::join::transport_as;
use crate::recovery;
use crate::startup::probe::{self, Response};
use crate::startup::{ServerError, peer_tls};
use crate::transport::{FetchError, Identity, Transport};

const TIMEOUT: Duration = Duration::from_secs(3);

/// Describes each server for which the conversion would still wait after the members of this etcd have stopped.
pub fn obstacles_at_peers(config: &Config, directory: &Directory) -> Result<Vec<String>, ServerError> {
    let mut peers = directory.members(directory.last.index);
    peers.retain(|member| member.id != directory.member_id);
    let is_forced_copy = config.forces_new_cluster() && recovery::other_registered_url(config, directory).is_some();
    if peers.is_empty() || is_forced_copy {
        return Ok(Vec::new());
    }
    let identity = Identity {
        cluster_id: directory.cluster_id,
        member: 0,
        incarnation: 1,
        boot: 1,
        peer_url: config.advertise.peer_url.as_str().into(),
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let transport = transport_as(identity, peer_tls::security(config)?)?;
        let found = join_all(peers.iter().map(|peer| obstacle(&transport, directory, peer))).await;
        Ok(found.into_iter().flatten().collect())
    })
}

async fn obstacle(transport: &Transport, directory: &Directory, peer: &EtcdMember) -> Option<String> {
    let url = recovery::peer_url_of(peer)?;
    let is_refused = async || {
        matches!(
            transport.fetch_members(&url, TIMEOUT).await,
            Err(FetchError::Untrusted(TrustError::Refused(_)))
        )
    };
    let server = match probe::respond(transport, directory.cluster_id, &url).await {
        Response::Etcd(_) => match transport.fetch_etcd_members(&url, TIMEOUT).await {
            Ok(list)
                if list
                    .as_array()
                    .into_iter()
                    .flatten()
                    .any(|member| member["id"] == directory.member_id) =>
            {
                return None;
            }
            Ok(_) => "an etcd of another cluster".to_owned(),
            Err(error) => format!("an etcd that does not return its members ({error})"),
        },
        // The server is probably a healthy member, whose removal would not help.
        Response::Foreign(detail) if is_refused().await => {
            return Some(format!(
                "the conversion would wait for member {:x} at {url} until its certificate or its peer URL is corrected: {detail}",
                peer.id
            ));
        }
        Response::Foreign(detail) => format!("another program, or a server with other TLS settings ({detail})"),
        Response::Pending | Response::Silent | Response::Starting(_) | Response::Member(_) => return None,
    };
    Some(format!(
        "the peer URL {url} of member {:x} leads to {server}, for which the conversion would wait: stop or correct that server, or run \
         `etcdctl member remove` or `etcdctl member update`",
        peer.id
    ))
}
