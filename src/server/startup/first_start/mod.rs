//! The first start of a directory that is empty, restored or from etcd. The member listens on its peer port and probes its peers until [`decide`] selects a
//! cluster. `serve`, `witness`, `etcd`, the chart and the first start after each restore or recovery run this code.
//!
//! The directory stays unbound until then, so a member that is stopped or rejected can start again with other settings.

mod agreement;
pub(crate) mod decision;
pub(super) mod dry_run;
mod from_etcd;
pub(super) mod join;
mod lookup;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use metcd_setup::config::{Config, default_name};
use metcd_setup::datadir::DataDir;
use metcd_setup::datadir::origin::{Founding, Origin, Source, is_restored_open};
use metcd_setup::datadir::unbound::Unbound;
use metcd_storage::snapshot::etcd::Directory;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::clients::Clients;
use super::contacts::Contacts;
use super::peer_port::PeerPort;
use super::probe::{self, EarlierBackup, Report, Response};
use super::{ServerError, advertised_info};
use crate::api::router::Waiting;
use crate::raft_loop::now_ms;
use crate::recovery;
use crate::transport::{FirstStartServer, FirstStartService, SenderIdentity, Transport};
use decision::{Decision, Join, Own, Survey, decide};
use from_etcd::EtcdData;
use lookup::Lookup;

/// Interval between decisions, and between the probes of a peer that is also starting.
const INTERVAL: Duration = Duration::from_millis(40);
/// Interval between probes while this member waits for an operator or for a machine.
const SLOW_INTERVAL: Duration = Duration::from_millis(200);
/// A wait is logged after this time.
const QUIET_FOR: Duration = Duration::from_secs(1);

/// The identity of this member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Settled {
    pub id: u64,
    pub cluster_id: u64,
    /// The peers that the first start has found.
    pub peer_urls: Vec<String>,
}

/// The state that the peer listener shares with the decisions.
struct Listener {
    contacts: Contacts,
    report: Mutex<Report>,
}

impl FirstStartService for Listener {
    fn request(&self, sender: &SenderIdentity<'_>, to: u64) {
        self.contacts.note(sender, to);
    }

    fn report(&self) -> serde_json::Value {
        serde_json::json!(*self.report.lock())
    }
}

/// The peer listener of the first start.
pub(crate) struct Listening {
    /// Dropping the sender closes the listener.
    is_open: oneshot::Sender<()>,
    serving: JoinHandle<()>,
}

impl Listening {
    /// Closes the listener and its connections.
    pub(crate) async fn close(self) {
        drop(self.is_open);
        let _ = timeout(QUIET_FOR, self.serving).await;
    }
}

/// Returns the identity in the directory, or binds the directory to a cluster. Runs until it succeeds, fails or is dropped.
///
/// After a conversion, the listener stays open while the member loads its state. Its peers would otherwise select another member.
pub(crate) async fn find_identity(
    config: &Config,
    data_dir: &mut DataDir,
    etcd: Option<Directory>,
    port: &PeerPort,
    clients: &Clients,
) -> Result<(Settled, Option<Listening>), ServerError> {
    let Some(directory) = data_dir.unbound()? else {
        let bound = data_dir.node_id().zip(data_dir.identity().cluster_id);
        let (id, cluster_id) =
            bound.ok_or_else(|| ServerError::Refused("identity.toml has no member ID: use an empty --data-dir".into()))?;
        // The member can have stopped before it received its first state.
        let peer_urls = Source::read(data_dir.path()).unwrap_or_default().peer_urls;
        return Ok((Settled { id, cluster_id, peer_urls }, None));
    };
    let etcd = match etcd {
        Some(files) => Some(EtcdData::new(config, data_dir, files).await?),
        None => None,
    };
    let own = own(config, data_dir, &directory, etcd.as_ref());
    let probing_as = own.fingerprint().unwrap_or(0);
    let transport = join::probing_transport(config, data_dir, probing_as, port.security.clone())?;
    let creates_empty = match &etcd {
        Some(etcd) => config.backup.url.is_some() && etcd.is_unwritten(data_dir).await?,
        None => own.fingerprint().is_some() && !own.is_restored(),
    };
    let lookup = Lookup::start(config, creates_empty)?;
    let listener = Arc::new(Listener {
        contacts: Contacts::default(),
        report: Mutex::new(Report {
            earlier_backup: lookup.result(),
            ..own.report(false)
        }),
    });
    let (is_open, closed) = oneshot::channel::<()>();
    let serving = tokio::spawn(port.serve(FirstStartServer(listener.clone()), async { drop(closed.await) })?);
    let mut start = FirstStart {
        config,
        data_dir,
        directory,
        etcd,
        clients,
        port,
        listener,
    };
    let settled = start.run(&transport, probing_as, lookup).await;
    let mut listening = Some(Listening { is_open, serving });
    let has_converted = start.etcd.is_some_and(|etcd| etcd.log.is_converting);
    if !has_converted && let Some(listening) = listening.take() {
        // A peer must not find an empty member on an open connection after the directory is bound.
        listening.close().await;
    }
    clients.set_waiting(None);
    Ok((settled?, listening))
}

fn own<'a>(config: &'a Config, data_dir: &DataDir, directory: &'a Unbound, etcd: Option<&'a EtcdData>) -> Own<'a> {
    Own {
        config,
        id: etcd.map(|etcd| etcd.log.member_id).or(data_dir.node_id()),
        incarnation: data_dir.identity().incarnation,
        directory,
        etcd: etcd.map(|etcd| &etcd.log),
        etcd_peers: etcd.map_or(&[], |etcd| &etcd.peer_urls),
    }
}

struct FirstStart<'a> {
    config: &'a Config,
    data_dir: &'a mut DataDir,
    directory: Unbound,
    etcd: Option<EtcdData>,
    clients: &'a Clients,
    port: &'a PeerPort,
    listener: Arc<Listener>,
}

impl FirstStart<'_> {
    fn own(&self) -> Own<'_> {
        own(self.config, self.data_dir, &self.directory, self.etcd.as_ref())
    }

    async fn run(&mut self, transport: &Transport, probing_as: u64, lookup: Lookup) -> Result<Settled, ServerError> {
        let original = self.url_of_original();
        if let Some(url) = &original {
            self.note_original(&probe::respond(transport, probing_as, url).await);
        }
        let begun = Instant::now();
        let mut expected = self.own().expected_urls();
        // The original can start later than its copy.
        expected.extend(original.clone());
        let mut survey = Survey::default();
        let mut probes = FuturesUnordered::new();
        let mut in_flight = BTreeSet::new();
        let mut causes = BTreeMap::new();
        let mut logged = None;
        let mut mismatches = 0;
        let expects_users = self.config.auth.root_token_file.is_some() || self.config.cluster.join_token_file.is_some();
        let has_users = self.etcd.is_some() || (self.directory.restored.is_some() && !is_restored_open(self.data_dir.path()));
        let public = if expects_users || has_users {
            None
        } else {
            Some(Arc::new(self.config.clone()))
        };
        loop {
            let contacts = self.listener.contacts.recent();
            survey.peers.retain(|url, _| expected.contains(url) || contacts.contains_key(url));
            for url in expected.iter().chain(contacts.keys()) {
                let is_new = !survey.peers.contains_key(url);
                let peer = survey.peers.entry(url.clone()).or_default();
                peer.addressed = contacts.get(url).copied();
                let is_voting = matches!(&peer.response, Response::Starting(report) if report.is_voting);
                let delay = match (is_new, is_voting || logged.is_none()) {
                    (true, _) => Duration::ZERO,
                    (false, true) => INTERVAL,
                    (false, false) => SLOW_INTERVAL,
                };
                if in_flight.insert(url.clone()) {
                    let url = url.clone();
                    probes.push(async move {
                        sleep(delay).await;
                        let response = probe::respond_with_cause(transport, probing_as, &url).await;
                        (url, response)
                    });
                }
            }
            survey.elapsed = begun.elapsed();
            survey.random_id = recovery::random_cluster_id();
            survey.now_ms = now_ms();
            survey.earlier_backup = lookup.result();
            if std::mem::replace(&mut mismatches, self.port.stats.tls_mismatches()) != mismatches {
                survey.tls_mismatch_at = Some(survey.elapsed);
            }
            self.update_log(&survey);
            let wait = match decide(&self.own(), &survey) {
                Decision::Create { cluster_id, founding } => {
                    if survey.earlier_backup == EarlierBackup::Unreachable {
                        tracing::warn!("backup.url is unavailable, so this empty member starts without a search for an earlier backup");
                    }
                    return self.create(cluster_id, founding);
                }
                Decision::Convert(founding) => return self.convert(founding, &survey).await,
                Decision::Join(Join::Listed { cluster_id, id, peer_urls }) => {
                    tracing::info!(
                        id,
                        cluster = format!("{cluster_id:016x}"),
                        "joining the cluster that lists this peer URL"
                    );
                    source(&survey, &peer_urls).write(self.data_dir.path())?;
                    let settled = Settled { id, cluster_id, peer_urls };
                    return match founding_after_etcd(&survey, cluster_id) {
                        Some(founding) => self.continue_etcd(settled, founding),
                        None => self.joined(settled),
                    };
                }
                Decision::Join(Join::Register(urls)) => return self.register(&urls, self.data_dir.node_id()).await,
                Decision::Replace(urls) => {
                    tracing::warn!("the data directory is empty, and its cluster knows this member with other data; joining with a new ID");
                    return self.register(&urls, None).await;
                }
                Decision::Refuse(message) => return Err(ServerError::Refused(message)),
                Decision::Wait(wait) => wait,
            };
            if wait.votes.is_some() && wait.votes != self.directory.votes {
                self.directory.votes = wait.votes;
                self.data_dir.write_unbound(&self.directory)?;
            }
            if let Some(etcd) = &mut self.etcd {
                etcd.log.abstains = wait.abstains;
            }
            *self.listener.report.lock() = Report {
                earlier_backup: survey.earlier_backup,
                ..self.own().report(wait.votes.is_some())
            };
            if survey.elapsed > QUIET_FOR && wait.reason != logged {
                if let Some(reason) = &wait.reason {
                    tracing::warn!(peers = describe(&survey, &causes), "this member has no cluster yet: {reason}");
                }
                logged.clone_from(&wait.reason);
            }
            self.clients.set_waiting(wait.reason.map(|reason| Waiting {
                reason,
                public: public.clone(),
            }));
            tokio::select! {
                Some((url, (response, cause))) = probes.next() => {
                    in_flight.remove(&url);
                    if original.as_ref() == Some(&url) {
                        self.note_original(&response);
                    }
                    if expected.contains(&url) {
                        causes.insert(url.clone(), cause);
                    }
                    if let Some(peer) = survey.peers.get_mut(&url) {
                        if std::mem::discriminant(&response) != std::mem::discriminant(&peer.response) {
                            peer.since = begun.elapsed();
                        }
                        peer.response = response;
                    }
                }
                () = sleep(INTERVAL) => {}
            }
        }
    }

    fn create(&mut self, cluster_id: u64, founding: Option<Founding>) -> Result<Settled, ServerError> {
        let id = self.data_dir.node_id().unwrap_or_default();
        recovery::create(self.config, self.data_dir, cluster_id, founding)?;
        let path = self.data_dir.path();
        if self.directory.restored.is_none() {
            let info = advertised_info(self.config, &self.config.name().unwrap_or_else(|| default_name(id)));
            metcd_setup::datadir::advertised::write(path, &info)?;
        }
        let join = Some(Vec::new());
        let origin = match self.directory.restored {
            Some(_) => Origin::read(path),
            None => Origin { join, ..Origin::default() },
        };
        Origin { founding, ..origin }.write(path)?;
        self.data_dir.bind(cluster_id, id)?;
        tracing::info!(
            cluster = format!("{cluster_id:016x}"),
            "this member is an initial member of a new cluster"
        );
        let peer_urls = Vec::new();
        Ok(Settled { id, cluster_id, peer_urls })
    }

    async fn register(&mut self, urls: &[String], id: Option<u64>) -> Result<Settled, ServerError> {
        // The member no longer takes part in the creation of a cluster.
        self.listener.report.lock().fingerprint = None;
        self.clients.set_waiting(None);
        let (id, cluster_id) = join::register(self.config, urls, id, self.data_dir.identity().incarnation).await?;
        let peer_urls = self.own().expected_urls();
        self.joined(Settled { id, cluster_id, peer_urls })
    }

    fn joined(&mut self, settled: Settled) -> Result<Settled, ServerError> {
        let join = Some(self.config.cluster.join.clone());
        Origin { join, ..Origin::default() }.write(self.data_dir.path())?;
        self.data_dir.bind(settled.cluster_id, settled.id)?;
        Ok(settled)
    }
}

/// `peer_urls` starts with the member that has the newest state.
fn source(survey: &Survey, peer_urls: &[String]) -> Source {
    let url = peer_urls.first().cloned().unwrap_or_default();
    let mut member = format!("the member at {url}");
    if let Some(Response::Member(remote)) = survey.peers.get(&url).map(|peer| &peer.response)
        && let Some(record) = remote.members.iter().find(|record| record.peer_url == url)
    {
        member = format!("member {:x} ({}) at {url}", record.id, record.name.escape_debug());
    }
    let peer_urls = peer_urls.to_vec();
    Source { member, peer_urls }
}

/// Returns the founding of a cluster that continues one of etcd. Its members need it for their first response.
fn founding_after_etcd(survey: &Survey, cluster_id: u64) -> Option<Founding> {
    survey.peers.values().find_map(|peer| {
        let Response::Member(remote) = &peer.response else { return None };
        (remote.report.founding).filter(|founding| remote.cluster_id == cluster_id && founding.etcd.is_some())
    })
}

/// Lists the responses for the log. `causes` has the errors of failed connections by URL.
fn describe(survey: &Survey, causes: &BTreeMap<String, Option<String>>) -> String {
    let peers = survey.peers.iter().map(|(url, peer)| match &peer.response {
        Response::Pending | Response::Silent => format!("{url}: {}", causes.get(url).and_then(Option::as_deref).unwrap_or("no response")),
        Response::Foreign(detail) => format!("{url}: {detail}"),
        Response::Etcd(version) => format!("{url}: etcd {}", version.escape_debug()),
        Response::Starting(Report { etcd: Some(log), .. }) => format!("{url}: data of etcd, term {}, index {}", log.last.0, log.last.1),
        Response::Starting(report) if report.is_restored => format!("{url}: restored"),
        Response::Starting(_) => format!("{url}: empty"),
        Response::Member(remote) => format!("{url}: cluster {:016x}", remote.cluster_id),
    });
    peers.collect::<Vec<_>>().join("; ")
}
