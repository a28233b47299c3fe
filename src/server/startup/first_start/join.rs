//! Registers a joining member with a running cluster, and finds its peers. With `cluster.replace_lost_members`, a member whose ID is used
//! registers without an ID, and the cluster decides whether it replaces a member.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use metcd_client::v1::AddMember;
use metcd_client::{Client, ClientError, NO_PROBLEM, remedy, text};
use metcd_core::sender::TransportLimits;
use metcd_setup::config::Config;
use metcd_setup::config::advice::{ADVERTISE_PEER, JOIN_AND_SETTING, JOIN_SETTING, LISTEN_PEER, WITH_JOIN_CA};
use metcd_setup::datadir::DataDir;
use metcd_setup::tls::Security;
use raft::eraftpb::Message;
use tokio::runtime::Handle;

use super::decision::{has_member_table, peers_to_ask};
use crate::raft_loop::{Event, NodeShared, Phase};
use crate::startup::{ServerError, no_transport, probe};
use crate::transport::{Identity, Peer, PeerEvents, SenderIdentity, Transport};

/// Interval between attempts to join.
const RETRY: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);
/// A joining member logs a warning after this time without a leader.
const SILENCE: Duration = Duration::from_secs(10);

static REMEDIES: LazyLock<remedy::Remedies> = LazyLock::new(|| remedy::Remedies {
    ca: WITH_JOIN_CA.text(),
    certificate: "with cluster.join_cert and cluster.join_key",
    ..remedy::OF_LIBRARY
});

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
        "{JOIN_AND_SETTING} lists different clusters ({}): keep only the URLs of one cluster",
        clusters.join(", ")
    )))
}

/// Creates a client for `cluster.join`.
pub(crate) fn client(config: &Config) -> Result<Client, ServerError> {
    client_at(config, &config.cluster.join)
}

fn client_at(config: &Config, urls: &[String]) -> Result<Client, ServerError> {
    let wrong = |error: ClientError| ServerError::Config(error.to_string());
    let read = |key: &str, file: &Path| {
        let read = text::read_file(file);
        read.map_err(|error| ServerError::Config(format!("{key}: {}: {error}", file.display())))
    };
    let mut client = Client::new(urls)
        .map_err(wrong)?
        .with_timeout(REQUEST_TIMEOUT)
        .with_remedies(&REMEDIES);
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

pub(crate) fn probing_transport(
    config: &Config,
    data_dir: &DataDir,
    cluster_id: u64,
    security: Security,
) -> Result<Transport, ServerError> {
    let identity = Identity {
        cluster_id,
        member: data_dir.node_id().unwrap_or(0),
        incarnation: data_dir.identity().incarnation,
        boot: data_dir.boot(),
        peer_url: config.advertise.peer_url.as_str().into(),
    };
    transport_as(identity, security)
}

/// Returns a transport that is only used for probes.
pub(super) fn transport_as(identity: Identity, security: Security) -> Result<Transport, ServerError> {
    Transport::start(
        identity,
        TransportLimits::default(),
        Arc::new(NoEvents),
        Handle::current(),
        security,
    )
    .map_err(no_transport)
}

/// Returns the member ID and the cluster ID. Retries until this member is registered or the future is dropped.
pub(super) async fn register(config: &Config, urls: &[String], id: Option<u64>, incarnation: u64) -> Result<(u64, u64), ServerError> {
    let client = &client_at(config, urls)?;
    check_one_cluster(urls, client).await?;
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
        // The conflict ends when the old member stops or a majority returns.
        Err(ClientError::Refused(problem)) if config.cluster.replace_lost_members && problem.status == 409 => {
            if matches!(problem.code.as_str(), "member_exists" | "member_id_used") {
                request.id = None;
            }
            return Ok(Err(problem.detail));
        }
        Err(error) => return rejection(url, error),
    };
    match client.membership().await {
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
    if let ClientError::Unreachable(reason) = error {
        return Ok(Err(reason));
    }
    let ClientError::Refused(problem) = error else {
        return Ok(Err(error.to_string()));
    };
    let (status, code, detail) = (problem.status, problem.code, problem.detail);
    if !(400..500).contains(&status) || status == 429 || code == "change_in_progress" {
        return Ok(Err(detail));
    }
    Err(ServerError::Refused(match code.as_str() {
        NO_PROBLEM => format!("{url} returned {status} without a metcd error code: {JOIN_SETTING} requires the client URL of a member"),
        // The detail advises a flag of the client commands.
        "tls_required" if let Some(client_url) = &problem.client_url => {
            format!("{url} requires TLS: set {JOIN_SETTING} to {client_url}. For a private CA, start this member {WITH_JOIN_CA}")
        }
        code if matches!(status, 401 | 403) => format!(
            "{url} rejected this member ({status} {code}): {detail}. Set cluster.join_token_file to a current token of a user with the \
             role join"
        ),
        code => format!("{url} rejected this member ({status} {code}): {detail}"),
    }))
}

/// Polls the cluster for peer URLs until the first snapshot arrives. A joining member needs them to respond to the leader.
pub(crate) async fn find_peers(
    config: Arc<Config>,
    cluster_id: u64,
    peer_urls: Vec<String>,
    shared: Arc<NodeShared>,
    transport: Transport,
) {
    let mut phases = shared.phases();
    let client = client(&config);
    let peer = |id, url| Peer { id, url, boot: 0 };
    let peer_urls = peers_to_ask(&config, peer_urls);
    let (begun, mut is_said) = (Instant::now(), false);
    while shared.applied_index() == 0 && *phases.borrow_and_update() == Phase::Running {
        if !is_said && begun.elapsed() > SILENCE && shared.view().leader.is_none() {
            tracing::warn!(
                address = config.advertise.peer_url,
                "no leader has reached this member since it was added: open the peer port, or restart with a reachable \
                 {LISTEN_PEER} address ({ADVERTISE_PEER} behind a proxy)"
            );
            is_said = true;
        }
        // Configuration errors were reported at startup.
        if let Ok(client) = &client {
            match client.membership().await {
                Ok(cluster) => {
                    let peers = cluster.members.into_iter().map(|member| peer(member.id, member.peer_url));
                    shared.send(Event::PeersFound(peers.collect()));
                }
                Err(error) => tracing::debug!(%error, "cannot get the member list"),
            }
        }
        for url in &peer_urls {
            let remote = probe::peer(&transport, cluster_id, url).await;
            if let Some(remote) = remote
                && has_member_table(&remote, cluster_id)
            {
                let peers = remote.members.into_iter().map(|member| peer(member.id, member.peer_url));
                shared.send(Event::PeersFound(peers.collect()));
                break;
            }
        }
        // Shutdown interrupts the wait.
        let _ = tokio::time::timeout(RETRY, phases.changed()).await;
    }
}
