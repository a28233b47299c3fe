//! Determines the member ID and the cluster ID at startup. An initial member checks that its peers do not know its ID with another data
//! directory. A joining member registers with a running cluster. With `cluster.replace_lost_members`, a member whose ID is used
//! registers without an ID, and the cluster decides whether it replaces a member.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use raft::eraftpb::Message;
use serde::Deserialize;
use tokio::runtime::Handle;

use super::cluster_check::probe;
use super::{ServerError, join_added, peer_tls};
use crate::client::{Client, ClientError, NO_PROBLEM};
use crate::config::Config;
use crate::datadir::origin::Origin;
use crate::datadir::{DataDir, initial_cluster_id};
use crate::replica::admission::MemberTable;
use crate::runtime::Event;
use crate::runtime::{NodeShared, Phase};
use crate::text;
use crate::transport::{FetchError, Identity, Peer, PeerEvents, SenderIdentity, Transport, TransportLimits};
use crate::v1::AddMember;

/// Interval between attempts to join.
const RETRY: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);
/// A joining member logs a warning after this time without a leader.
const SILENCE: Duration = Duration::from_secs(10);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The identity of this member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Settled {
    pub id: u64,
    pub cluster_id: u64,
    /// Whether this is the first start of an initial member.
    pub founds: bool,
}

/// Determines the identity. A joining member retries until it is registered or the future is dropped.
pub async fn settle(config: &Config, data_dir: &mut DataDir) -> Result<Settled, ServerError> {
    if let (Some(cluster_id), Some(id)) = (data_dir.identity().cluster_id, data_dir.node_id()) {
        return Ok(Settled {
            id,
            cluster_id,
            founds: false,
        });
    }
    let (urls, id) = match config.cluster.joins() {
        true => (config.cluster.join.clone(), data_dir.node_id()),
        false => match found(config, data_dir).await? {
            FirstStart::New(settled) => return Ok(settled),
            FirstStart::Lost { client_urls } => (client_urls, None),
        },
    };
    let incarnation = data_dir.identity().incarnation;
    // Fails for invalid TLS files, before a member that cannot start is registered.
    let transport = probing_transport(config, data_dir, 0)?;
    let (id, cluster_id) = if urls.is_empty() {
        join_added::find_own_record(config, incarnation, &transport).await?
    } else {
        let client = client_at(config, &urls)?;
        check_one_cluster(&urls, &client).await?;
        register(config, &urls, id, incarnation, &client).await?
    };
    data_dir.set_cluster(cluster_id, id)?;
    let origin = Origin {
        recovered_from: None,
        join: Some(config.cluster.join.clone()),
    };
    origin.write(data_dir.path())?;
    Ok(Settled {
        id,
        cluster_id,
        founds: false,
    })
}

/// Rejects URLs of different clusters, because their order would decide which cluster this member joins.
async fn check_one_cluster(urls: &[String], client: &Client) -> Result<(), ServerError> {
    if urls.len() < 2 {
        return Ok(());
    }
    let ids = join_all(urls.iter().map(|url| probe::endpoint(client, url))).await;
    let clusters: BTreeMap<u64, &String> = ids.into_iter().zip(urls).filter_map(|(id, url)| Some((id.ok()??.0, url))).collect();
    if clusters.len() < 2 {
        return Ok(());
    }
    let clusters: Vec<String> = clusters.iter().map(|(id, url)| format!("{id:016x} at {url}")).collect();
    Err(ServerError::Config(format!(
        "--join (cluster.join) lists different clusters ({}): keep only the URLs of one cluster",
        clusters.join(", ")
    )))
}

/// Creates a client for `cluster.join`.
pub(super) fn client(config: &Config) -> Result<Client, ServerError> {
    client_at(config, &config.cluster.join)
}

fn client_at(config: &Config, urls: &[String]) -> Result<Client, ServerError> {
    let wrong = |error: ClientError| ServerError::Config(error.to_string());
    let read = |key: &str, file: &Path| {
        let read = text::read_file(file);
        read.map_err(|error| ServerError::Config(format!("{key}: {}: {error}", file.display())))
    };
    let mut client = Client::new(urls).map_err(wrong)?.with_timeout(REQUEST_TIMEOUT);
    if let Some(file) = &config.cluster.join_ca {
        client = client.with_ca(read("cluster.join_ca", file)?).map_err(wrong)?;
    }
    if let Some((cert, key)) = config.cluster.join_cert.as_ref().zip(config.cluster.join_key.as_ref()) {
        let (cert, key) = (read("cluster.join_cert", cert)?, read("cluster.join_key", key)?);
        client = client.with_certificate(cert, key).map_err(wrong)?;
    }
    if let Some(file) = &config.cluster.join_token_file {
        client = client.with_token(&read("cluster.join_token_file", file)?).map_err(wrong)?;
    }
    Ok(client)
}

/// Discards the events of a transport that is only used for probes.
struct NoEvents;

impl PeerEvents for NoEvents {
    fn unreachable(&self, _peer: u64) {}
    fn snapshot_sent(&self, _peer: u64, _ok: bool) {}
    fn answered(&self, _sender: &SenderIdentity<'_>, _messages: Vec<Message>) {}
    fn unreached(&self, _: u64, _: Option<Duration>) {}
    fn removed(&self, _detail: String) {}
    fn refused(&self, _peer: u64, _code: &str, _detail: String) {}
}

fn probing_transport(config: &Config, data_dir: &DataDir, cluster_id: u64) -> Result<Transport, ServerError> {
    let identity = Identity {
        cluster_id,
        member: data_dir.node_id().unwrap_or(0),
        incarnation: data_dir.identity().incarnation,
        boot: data_dir.boot(),
        peer_url: config.advertise.peer_url.as_str().into(),
    };
    let (limits, security) = (TransportLimits::default(), peer_tls::security(config)?);
    Transport::start(identity, limits, Arc::new(NoEvents), Handle::current(), security).map_err(super::no_transport)
}

/// The result of the checks of an initial member with an empty data directory.
enum FirstStart {
    New(Settled),
    /// Another data directory has used the ID, and this member can replace it through these URLs.
    Lost {
        client_urls: Vec<String>,
    },
}

async fn found(config: &Config, data_dir: &DataDir) -> Result<FirstStart, ServerError> {
    let id = data_dir
        .node_id()
        .ok_or_else(|| ServerError::Refused("an initial member needs an ID: specify --id".into()))?;
    let cluster_id = initial_cluster_id(&config.cluster.name, &config.cluster.members);
    let own_incarnation = data_dir.identity().incarnation;
    let transport = probing_transport(config, data_dir, cluster_id)?;
    for member in config.cluster.members.iter().filter(|member| member.id != id) {
        let (path, peer, url) = (data_dir.path().display(), member.id, &member.peer_url);
        let rejection = |what: String| ServerError::Refused(format!("{path} is empty, and member {peer} at {url} {what}"));
        match transport.fetch_members(url, PROBE_TIMEOUT).await {
            Ok(table) => {
                let Err(what) = check_is_new(&table, id, own_incarnation) else {
                    continue;
                };
                let client_urls = client_urls_of_peers(&table, config);
                if config.cluster.replace_lost_members && !client_urls.is_empty() {
                    tracing::warn!("the data directory is empty, and member {peer} {what}; joining with a new ID");
                    return Ok(FirstStart::Lost { client_urls });
                }
                return Err(rejection(format!(
                    "{what}: a member that lost its data must not vote again. Run `metcd member remove {id}`, then start this member \
                     with a new ID and --join"
                )));
            }
            Err(FetchError::Unreachable(error)) => tracing::debug!(member = peer, error, "initial member is not reachable yet"),
            // Empty members could otherwise form a second cluster with the same configuration.
            Err(FetchError::Refused { code, .. }) if code == "cluster_mismatch" => {
                let remote = probe::peer(&transport, cluster_id, url).await;
                return Err(rejection(describe_mismatch(id, peer, remote)));
            }
            Err(error) => tracing::warn!(member = peer, url,
                %error,
                "cannot get the member list from an initial member"
            ),
        }
    }
    Ok(FirstStart::New(Settled {
        id,
        cluster_id,
        founds: true,
    }))
}

fn client_urls_of_peers(table: &serde_json::Value, config: &Config) -> Vec<String> {
    let members = MemberTable::deserialize(table).map(|table| table.members).unwrap_or_default();
    let urls = members.into_iter().map(|member| member.client_url);
    urls.filter(|url| !url.is_empty() && *url != config.advertise.client_url).collect()
}

/// Describes an initial member that belongs to another cluster, and the remedy.
fn describe_mismatch(id: u64, peer: u64, remote: Option<probe::Remote>) -> String {
    match remote {
        Some(remote) if remote.report.is_unused => {
            let members: Vec<String> = remote
                .members
                .iter()
                .map(|member| format!("{}={}", member.id, member.peer_url))
                .collect();
            format!(
                "was first started with a different cluster.name or cluster.members ({}) and has never had a leader. If those settings were \
                 wrong, stop member {peer}, delete the data directory of member {peer}, which contains no keys, and start all members again. \
                 Otherwise use the same settings here",
                members.join(",")
            )
        }
        Some(_) | None => format!(
            "belongs to a different cluster, which was created with another cluster.name or cluster.members, or was restored or recovered. To \
             add this member, start it with --join CLIENT_URL instead of --member, and with a new ID if that cluster has used ID {id}. If it \
             is an initial member of that cluster, use the same settings or the same `metcd snapshot restore` as on member {peer}"
        ),
    }
}

/// Checks that no other data directory has used `id`. The caller puts the name of the peer before the error.
fn check_is_new(table: &serde_json::Value, id: u64, own_incarnation: u64) -> Result<(), String> {
    let table = MemberTable::deserialize(table).map_err(|error| format!("returned an invalid member list ({error})"))?;
    if table.removed.contains(&id) {
        return Err(format!("knows member {id} as removed"));
    }
    let known = table.members.iter().find(|there| there.id == id);
    if known.is_some_and(|known| ![0, own_incarnation].contains(&known.incarnation)) {
        return Err(format!("knows member {id} with another data directory"));
    }
    Ok(())
}

async fn register(config: &Config, urls: &[String], id: Option<u64>, incarnation: u64, client: &Client) -> Result<(u64, u64), ServerError> {
    let mut request = AddMember {
        id,
        peer_url: config.advertise.peer_url.clone(),
        client_url: Some(config.advertise.client_url.clone()),
        name: config.name(),
        role: None,
        incarnation: Some(incarnation.to_string()),
        witness: config.node.witness,
    };
    let mut said = BTreeMap::new();
    loop {
        for url in urls {
            match register_at(config, client, url.trim_end_matches('/'), &mut request).await? {
                Ok(registered) => return Ok(registered),
                // Log each reason once.
                Err(reason) if said.get(url) == Some(&reason) => {}
                Err(reason) => {
                    tracing::warn!(url, reason, "cannot join the cluster yet; retrying every second");
                    said.insert(url, reason);
                }
            }
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// The outer error is permanent. The inner error can be retried. Deletes a used ID from the request if this member can replace a member.
async fn register_at(
    config: &Config,
    client: &Client,
    url: &str,
    request: &mut AddMember,
) -> Result<Result<(u64, u64), String>, ServerError> {
    let client = client
        .with_endpoints([url])
        .map_err(|error| ServerError::Refused(error.to_string()))?;
    let id = match client.register(request).await {
        Ok(member) => member.id,
        // The conflict ends when the old member stops, a majority returns or the leader is upgraded.
        Err(ClientError::Refused(problem)) if config.cluster.replace_lost_members && problem.status == 409 => {
            if matches!(problem.code.as_str(), "member_exists" | "member_id_used") {
                request.id = None;
            }
            return Ok(Err(problem.detail));
        }
        Err(ClientError::Refused(problem)) if problem.status == 400 && problem.detail.contains("`witness`") => {
            return Ok(Err(
                "this member does not support witnesses: upgrade every member to 0.2.0".to_owned()
            ));
        }
        Err(error) => return rejection(url, error),
    };
    match client.members().await {
        Ok(cluster) => match u64::from_str_radix(&cluster.cluster_id, 16) {
            Ok(cluster_id) => Ok(Ok((id, cluster_id))),
            Err(_) => Err(ServerError::Refused(format!(
                "{url} returned the invalid cluster ID {:?}: check that it is a metcd member",
                cluster.cluster_id
            ))),
        },
        Err(error) => Ok(Err(error.to_string())),
    }
}

/// Classifies a failed registration as permanent or retryable.
fn rejection<T>(url: &str, error: ClientError) -> Result<Result<T, String>, ServerError> {
    // `serve` has no --cacert flag.
    let as_setting = |text: &str| {
        text.replace("--cert FILE and --key FILE", "cluster.join_cert and cluster.join_key")
            .replace("--cacert FILE", "--cacert")
            .replace("--cacert", "--set cluster.join_ca=FILE")
    };
    if let ClientError::Unreachable(reason) = error {
        return Ok(Err(as_setting(&reason)));
    }
    let ClientError::Refused(problem) = error else {
        return Ok(Err(error.to_string()));
    };
    let (status, code, detail) = (problem.status, problem.code, as_setting(&problem.detail));
    if !(400..500).contains(&status) || status == 429 || code == "change_in_progress" {
        return Ok(Err(detail));
    }
    Err(ServerError::Refused(match code.as_str() {
        NO_PROBLEM => format!("{url} returned {status} without a metcd error code: --join requires the client URL of a member"),
        code => format!("{url} rejected this member ({status} {code}): {detail}"),
    }))
}

/// Polls the cluster for peer URLs until the first snapshot arrives. A joining member needs them to respond to the leader.
pub async fn find_peers(config: Arc<Config>, cluster_id: u64, shared: Arc<NodeShared>, transport: Transport) {
    let mut phases = shared.phases();
    let client = client(&config);
    let peer = |id, url| Peer { id, url, boot: 0 };
    let mut peer_urls = config.cluster.join_peers.clone();
    if config.cluster.replace_lost_members {
        let listed = config.cluster.members.iter().map(|member| member.peer_url.clone());
        peer_urls.extend(listed.filter(|url| *url != config.advertise.peer_url));
    }
    if config.cluster.join.is_empty() && peer_urls.is_empty() {
        tracing::warn!("this member has no state yet and cluster.join is empty: specify --join until it has caught up");
    }
    let (begun, mut is_said) = (Instant::now(), false);
    while shared.applied_index() == 0 && *phases.borrow_and_update() == Phase::Running {
        if !is_said && begun.elapsed() > SILENCE && shared.view().leader.is_none() {
            tracing::warn!(
                address = config.advertise.peer_url,
                "no leader has reached this member since it was added: open the peer port, or restart with a reachable \
                 --listen-peer address (--advertise-peer-url behind a proxy)"
            );
            is_said = true;
        }
        // Configuration errors were reported at startup.
        if let Ok(client) = &client {
            match client.members().await {
                Ok(cluster) => {
                    let peers = cluster.members.into_iter().map(|member| peer(member.id, member.peer_url));
                    shared.send(Event::PeersFound(peers.collect()));
                }
                Err(error) => tracing::debug!(%error, "cannot get the member list"),
            }
        }
        for url in &peer_urls {
            let remote = probe::peer(&transport, cluster_id, url).await;
            if let Some(remote) = remote.filter(|remote| remote.cluster_id == cluster_id) {
                let peers = remote.members.into_iter().map(|member| peer(member.id, member.peer_url));
                shared.send(Event::PeersFound(peers.collect()));
                break;
            }
        }
        // Shutdown interrupts the wait.
        let _ = tokio::time::timeout(RETRY, phases.changed()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn initial_member_is_new_unless_its_id_is_bound_or_removed() {
        let record = |id, incarnation| crate::state::command::MemberRecord {
            id,
            incarnation,
            ..Default::default()
        };
        let table = json!({ "cluster_id": "c1", "members": [record(1, 0), record(2, 77)], "removed": [3] });
        assert_eq!(check_is_new(&table, 1, 55), Ok(()));
        assert_eq!(check_is_new(&table, 2, 77), Ok(()));
        assert_eq!(check_is_new(&table, 4, 55), Ok(()));
        assert!(check_is_new(&table, 2, 55).unwrap_err().contains("another data directory"));
        assert!(check_is_new(&table, 3, 55).unwrap_err().contains("removed"));
        assert!(check_is_new(&json!([]), 1, 55).is_err());
    }
}
