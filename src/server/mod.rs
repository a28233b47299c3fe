//! A member from start to stop. [`run`] reads as the diagram of the node: what is on disk, the protocol over it, the two listeners, the
//! duties, and the way back in the opposite order.

mod addresses;
mod certificate;
mod clients;
pub mod descriptors;
pub mod files;
mod first_admin;
mod free_space;
mod join;
mod level;
mod open_ports;
mod peer_thread;
mod peer_tls;
mod peers;
mod stop;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::sync::mpsc::{Sender, channel, unbounded_channel};

use addresses::keep_addresses;
use clients::Clients;
use descriptors::Descriptors;
use join::Settled;
use peer_thread::PeerThread;
use stop::Running;

use crate::api::{Administration, Api};
use crate::config::Config;
use crate::consensus::{self, Consensus};
use crate::datadir::DataDir;
use crate::datadir::advertised::{Advertised, Told};
use crate::http::{self, AppState};
use crate::node::Node;
use crate::recovery::{self, RecoveryError};
use crate::replica::admission::Admissions;
use crate::replica::{self, Fatal, Replica, Verdict};
use crate::runtime::{self, Phase, Shared, SharedParts};
use crate::serve::{self, Acceptor, ServeLimits, ServeStats};
use crate::telemetry::LogHandle;
use crate::tls::Security;
use crate::transport::{Identity, PeerServer, Transport, TransportLimits};

/// The whole stop takes no longer than this.
const STOP_WITHIN: Duration = Duration::from_secs(9);
/// Far beyond what a slow disk, or an engine that tidies up, takes for one thing.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);
/// A removed member is accompanied, or goes on as a voter of the old configuration, so long at most.
const LINGER: Duration = Duration::from_secs(10);
/// How long an offered snapshot is kept for followers that may ask for it again.
const OFFER_TICKS: u64 = 600;
/// Entries that wait for the state machine in memory. The replay at a start may hold more: the log is bounded by other limits.
const MAX_UNAPPLIED_BYTES: usize = 128 << 20;

/// Why a member did not start, or could not go on. One sentence with the way out.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The data directory.
    #[error(transparent)]
    DataDir(#[from] crate::datadir::DataDirError),
    /// What is in it.
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
    /// Log and state do not belong together.
    #[error(transparent)]
    Start(#[from] consensus::StartError),
    /// A socket.
    #[error("cannot listen on {address} for {what}: {source}. {} Choose another with {flag}", doubt(source))]
    #[expect(missing_docs, reason = "the message says what each field is")]
    Listen {
        what: &'static str,
        flag: &'static str,
        address: std::net::SocketAddr,
        source: std::io::Error,
    },
    /// Threads and the like.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// Joining, or a founder whose peers know better.
    #[error("{0}")]
    Refused(String),
    /// The member could not go on.
    #[error("{0}")]
    Failed(String),
}

/// What is most likely wrong with an address.
fn doubt(error: &std::io::Error) -> &'static str {
    if error.kind() == std::io::ErrorKind::AddrNotAvailable {
        "Does this machine have that address?"
    } else if error.kind() == std::io::ErrorKind::PermissionDenied {
        "Ports below 1024 are for the system's services."
    } else {
        "Is another process using the port?"
    }
}

/// Runs a member until `stop` resolves (then in order, exit 0) or it cannot go on.
pub async fn run(config: Config, log: LogHandle, stop: impl Future<Output = ()>) -> Result<(), ServerError> {
    let drain = config.server.drain;
    let mut data_dir = DataDir::open(&config)?;
    recovery::check_formats(&config, &data_dir)?;
    let clients = Clients::listen(&config, data_dir.node_id()).await?;
    let mut stop = pin!(stop);
    let settled = tokio::select! {
        settled = join::settle(&config, &mut data_dir) => settled.map(Some),
        () = &mut stop => Ok(None),
    };
    let started = match settled {
        Ok(Some(settled)) => start(config, log, &mut data_dir, settled, &clients).await.map(Some),
        Ok(None) => Ok(None),
        Err(error) => Err(error),
    };
    let (member, api) = match started {
        Ok(Some(started)) => started,
        not_started => {
            clients.give_up().await;
            return not_started.map(|_| ());
        }
    };
    let client_server = clients.started(api, member.shared.clone());

    let shared = member.shared.clone();
    let failure = tokio::select! {
        () = &mut stop => stop::drain(&shared, drain).await,
        fatal = failed(&shared) => Some(fatal),
    };
    let noted = match failure.as_ref().map(|fatal| fatal.verdict) {
        Some(Verdict::Removed) => data_dir.note_departure(),
        Some(Verdict::Outdated) => data_dir.note_outdated(),
        Some(Verdict::Startable) | None => Ok(()),
    };
    if let Err(error) = noted {
        // Whoever starts it again has to ask the others.
        tracing::warn!(%error, "could not note in the data directory that it must not be started again");
    }
    let orderly = stop::shut_down(member, client_server);
    if tokio::time::timeout(STOP_WITHIN, orderly).await.is_err() {
        tracing::warn!("the orderly stop took too long and was cut short; nothing acknowledged is lost");
    }
    match failure.or_else(|| failed_in_stopping(&shared)) {
        None => Ok(()),
        Some(fatal) => Err(ServerError::Failed(fatal.reason)),
    }
}

/// The last appends, what is written behind them, and what the store keeps, are synced while a member stops: a sync that fails then is no orderly
/// end (rule 5), although nothing acknowledged is lost.
fn failed_in_stopping(shared: &Shared) -> Option<Fatal> {
    match &*shared.phases().borrow() {
        Phase::Failed(fatal) if fatal.verdict == Verdict::Startable => Some(fatal.clone()),
        Phase::Failed(_) | Phase::Running | Phase::Stopping | Phase::GivenUp | Phase::Closed => None,
    }
}

/// Opens what is on disk, and sets the protocol, its peers and its duties going. What it returns is ready for clients.
async fn start(
    config: Config,
    log: LogHandle,
    data_dir: &mut DataDir,
    settled: Settled,
    clients: &Clients,
) -> Result<(Running, http::Service), ServerError> {
    let config = Arc::new(config);
    let id = settled.id;
    clients.set_member(id);
    let peer_listener = bind("peers", "--listen-peer", config.listen.peer).await?.into_std()?;
    // Not before it may: whoever is refused reads one line, the reason.
    tracing::info!(version = env!("CARGO_PKG_VERSION"), data_dir = %config.node.data_dir.display(), "starting");

    // The id is the data directory's, whatever the configuration's default says.
    let name = config.node.name.clone().unwrap_or_else(|| crate::config::default_name(id));
    log.set_node(&name);
    data_dir.check_log()?;
    let found = recovery::open(&config, data_dir, settled.founds.then_some(settled.cluster_id))?;
    if settled.founds || found.state.applied().index == 0 {
        told(&config, &name).write_first(data_dir.path())?;
    }
    data_dir.set_cluster(settled.cluster_id, id)?;
    data_dir.note_log()?;
    let identity = Identity {
        cluster_id: settled.cluster_id,
        member: id,
        incarnation: data_dir.identity().incarnation,
        boot: data_dir.boot(),
        peer_url: config.advertise.peer_url.as_str().into(),
    };
    let applied_index = found.state.applied().index;
    let first_token = first_admin::read_root_token(&config.auth).map_err(ServerError::Refused)?;

    let (unknown_peers_tx, unknown_peers_rx) = channel(1);
    let security = peer_tls::security(&config)?;
    let peer_tls = peer_tls::acceptor(&security, &config.advertise.client_url)?;
    let peer_stats = Arc::new(ServeStats::of_peers(&security));
    let protocol = start_protocol(&config, data_dir, &identity, &name, found, unknown_peers_tx, security)?;
    let (shared, transport) = (protocol.shared, protocol.transport);
    let node = Node::new(shared.clone(), transport.clone());
    let peer_service = Arc::new(peers::Service::new(node.clone(), protocol.intake, data_dir.snapshot_dir()));
    let peer_app = PeerServer::new(peer_service, identity.clone(), transport_limits(&config), Some(transport.clone()));
    let limits = ServeLimits {
        open_files: Descriptors::of(&config).peers,
        ..serve_limits(&config, Arc::new(AtomicU64::new(id)))
    };
    let peer_server =
        protocol
            .peer_thread
            .handle()
            .spawn(serve_peers(peer_listener, peer_tls, peer_app, limits, peer_stats, shared.clone()));

    tokio::spawn(peers::ask_unknown_peers(shared.clone(), transport.clone(), unknown_peers_rx));
    tokio::spawn(release_memory(shared.clone()));
    if applied_index == 0 {
        tokio::spawn(join::find_peers(config.clone(), shared.clone()));
    }
    tokio::spawn(peers::ask_who_departed(shared.clone(), transport.clone()));
    tokio::spawn(free_space::watch(
        shared.clone(),
        data_dir.path().to_owned(),
        config.limits.min_free_disk,
    ));
    tokio::spawn(keep_addresses(shared.clone(), transport.clone()));
    tokio::spawn(open_ports::warn_of(config.ports_without_users(), shared.clone()));
    tokio::spawn(level::follow(
        shared.clone(),
        data_dir.path().to_owned(),
        level::advertised(&config.cluster),
    ));
    tracing::info!(id, client = %config.advertise.client_url, peer = %config.advertise.peer_url, "serving");
    let administration = administration(&config, data_dir.path(), first_token, &node);
    let api = http::service(AppState::new(
        Api::new(node.clone(), config.clone(), administration),
        config,
        clients.stats(),
        Some(Arc::new(log)),
    ));
    let running = Running {
        shared,
        node,
        transport,
        threads: protocol.threads,
        peer_thread: protocol.peer_thread,
        peer_server,
    };
    Ok((running, api))
}

/// Whoever can read the data directory may everything, and a new cluster may begin with users.
fn administration(config: &Config, data_dir: &std::path::Path, first_token: Option<[u8; 32]>, node: &Node) -> Administration {
    let local_token = first_admin::write_local_token(data_dir)
        .inspect_err(|error| tracing::warn!(%error, "cannot write admin-token into the data directory: `metcd --local` does not work"))
        .ok();
    let is_known = node.reader().has_users() || (first_token.is_none() && config.cluster.join_token_file.is_none());
    let awaits_users = (!is_known).then(|| Arc::new(AtomicBool::new(true)));
    if let Some(awaits_users) = awaits_users.clone() {
        match first_token {
            Some(hash) => drop(tokio::spawn(first_admin::found_users(node.clone(), hash, awaits_users))),
            None => drop(tokio::spawn(first_admin::learn_users(node.clone(), awaits_users))),
        }
    }
    Administration { local_token, awaits_users }
}

/// The protocol over what was found on disk, without anybody who asks it for something.
struct Protocol {
    shared: Arc<Shared>,
    transport: Transport,
    intake: Arc<peers::Intake>,
    threads: runtime::Threads,
    peer_thread: PeerThread,
}

/// Without a client for HTTP there is no talking to the others.
fn no_transport(error: reqwest::Error) -> ServerError {
    ServerError::Refused(format!("cannot make an HTTP client: {error}"))
}

fn start_protocol(
    config: &Config,
    data_dir: &DataDir,
    identity: &Identity,
    name: &str,
    found: recovery::Found,
    unknown_peers: Sender<peers::UnknownPeer>,
    security: Security,
) -> Result<Protocol, ServerError> {
    #[expect(clippy::disallowed_methods, reason = "its senders are bounded one by one: see `runtime`")]
    let (events_tx, events_rx) = unbounded_channel();
    let core = Consensus::start(
        protocol_options(config, identity),
        found.image,
        found.state.applied(),
        found.state.reader().cluster_time_ms(),
        &slog_bridge(),
    )?;
    let shared = Arc::new(Shared::new(SharedParts {
        id: identity.member,
        boot: identity.boot,
        reader: found.state.reader(),
        store: found.store,
        events: events_tx,
        view: core.view(),
        max_waiting: config.raft.proposal_queue,
        tick: config.raft.tick,
        serve_from_index: found.committed_index,
        max_store_bytes: config.limits.max_store_bytes,
        wal_engine: config.wal.engine.name(),
        admissions: Admissions::new(identity.member, identity.cluster_id, identity.incarnation),
    }));
    let peer_thread = PeerThread::start()?;
    let intake = Arc::new(peers::Intake::new(shared.clone(), unknown_peers));
    let transport = Transport::start(
        identity.clone(),
        transport_limits(config),
        Arc::new(peers::Events::new(shared.clone(), intake.clone())),
        peer_thread.handle().clone(),
        security,
    )
    .map_err(no_transport)?;
    let listed = config.cluster.members.iter();
    transport.set_listed(listed.map(|member| (member.id, member.peer_url.clone())).collect());
    let options = replica_options(config, identity, name, data_dir, shared.store.survives_crashes());
    let replica = Replica::new(core, found.state.reader(), options, found.durable_index);
    let options = runtime::Options {
        tick: config.raft.tick,
        election_timeout: election_timeout(config),
        data_dir: data_dir.path().to_owned(),
        snapshot_dir: data_dir.snapshot_dir(),
        hang_timeout: HANG_TIMEOUT,
    };
    let threads = runtime::start(
        replica,
        found.wal,
        found.state,
        shared.clone(),
        transport.clone(),
        options,
        (events_rx, peer_thread.handle()),
    )?;
    Ok(Protocol {
        shared,
        transport,
        intake,
        threads,
        peer_thread,
    })
}

/// Serves the peers, on the runtime that polls this.
async fn serve_peers<S: serve::HttpService>(
    listener: std::net::TcpListener,
    tls: Option<Arc<Acceptor>>,
    app: S,
    limits: ServeLimits,
    stats: Arc<ServeStats>,
    shared: Arc<Shared>,
) {
    // Made anew, because a listener belongs to the runtime on which it was made.
    match TcpListener::from_std(listener) {
        Ok(listener) => serve::serve_with(listener, tls, app, limits, stats, closing(shared)).await,
        Err(error) => tracing::error!(%error, "cannot serve the peers"),
    }
}

async fn bind(what: &'static str, flag: &'static str, address: std::net::SocketAddr) -> Result<TcpListener, ServerError> {
    TcpListener::bind(address).await.map_err(|source| ServerError::Listen {
        what,
        flag,
        address,
        source,
    })
}

async fn failed(shared: &Shared) -> Fatal {
    let mut phases = shared.phases();
    loop {
        if let Phase::Failed(fatal) = &*phases.borrow_and_update() {
            return fatal.clone();
        }
        if phases.changed().await.is_err() {
            return Fatal::new("the node is gone");
        }
    }
}

/// Resolves when the peers need not be heard any more.
async fn closing(shared: Arc<Shared>) {
    let _ = shared
        .phases()
        .wait_for(|phase| matches!(phase, Phase::Closed | Phase::Failed(_)))
        .await;
}

fn protocol_options(config: &Config, identity: &Identity) -> consensus::Options {
    consensus::Options {
        id: identity.member,
        boot: identity.boot,
        heartbeat_ticks: config.raft.heartbeat_ticks,
        election_ticks: config.raft.election_ticks,
        max_inflight: config.raft.max_inflight,
        max_message_bytes: config.raft.max_message_bytes,
        max_unapplied_bytes: MAX_UNAPPLIED_BYTES,
        linger_ticks: (LINGER.as_millis() / config.raft.tick.as_millis().max(1)) as u64,
        seed: identity.incarnation ^ identity.boot,
    }
}

fn election_timeout(config: &Config) -> Duration {
    config.raft.tick * config.raft.election_ticks as u32
}

fn transport_limits(config: &Config) -> TransportLimits {
    // One append and one entry at once: an entry holds at least one request, whatever its size.
    // The floor covers the largest value and etcd request that any member can be configured to accept (32 MiB), plus its batch.
    let max_entry_bytes = (2 * config.limits.max_request_bytes).max(36 << 20);
    let max_body_bytes = (max_entry_bytes + config.raft.max_message_bytes + (1 << 20)) as usize;
    let defaults = TransportLimits::default();
    TransportLimits {
        max_body_bytes,
        control_timeout: election_timeout(config),
        append_timeout: 4 * election_timeout(config),
        ..defaults
    }
}

fn serve_limits(config: &Config, member: Arc<AtomicU64>) -> ServeLimits {
    ServeLimits {
        member,
        max_connections: config.limits.max_connections,
        header_timeout: config.limits.header_timeout,
        expose_remote_addr: config.log.access_log,
        ..ServeLimits::default()
    }
}

/// What this member says of itself.
fn told(config: &Config, name: &str) -> Told {
    Told {
        name: name.to_owned(),
        client_url: config.advertise.client_url.clone(),
        peer_url: Some(config.advertise.peer_url.clone()),
    }
}

fn replica_options(config: &Config, identity: &Identity, name: &str, data_dir: &DataDir, store_survives_crashes: bool) -> replica::Options {
    replica::Options {
        id: identity.member,
        boot: identity.boot,
        incarnation: identity.incarnation,
        feature_level: level::advertised(&config.cluster),
        tick_ms: config.raft.tick.as_millis() as u64,
        heartbeat_ticks: config.raft.heartbeat_ticks,
        election_ticks: config.raft.election_ticks as u64,
        snapshot_entries: config.raft.snapshot_entries,
        keep_entries: config.raft.keep_entries,
        offer_ticks: OFFER_TICKS,
        store_survives_crashes,
        retain_history_ms: config.history.retain.as_millis() as u64,
        retain_revisions: config.history.retain_revisions,
        retain_idempotency_ms: config.idempotency.retain.as_millis() as u64,
        own: told(config, name),
        advertised: Advertised::read(data_dir.path()),
    }
}

/// Lets the allocator give freed memory back. mimalloc does so a second after it was freed, but only when it is given back a block as
/// large as one of its pages: an idle member would keep for ever what a burst, a start or a compaction took.
async fn release_memory(shared: Arc<Shared>) {
    let mut phases = shared.phases();
    loop {
        tokio::select! {
            () = tokio::time::sleep(Duration::from_secs(1)) => drop(std::hint::black_box(Vec::<u8>::with_capacity(1 << 20))),
            _ = phases.wait_for(|phase| *phase != Phase::Running) => return,
        }
    }
}

/// raft-rs logs to slog: its lines go to tracing under the target `raft`, where the filter finds them.
fn slog_bridge() -> slog::Logger {
    struct Bridge;
    impl slog::Drain for Bridge {
        type Ok = ();
        type Err = slog::Never;
        fn log(&self, record: &slog::Record<'_>, _values: &slog::OwnedKVList) -> Result<(), slog::Never> {
            match record.level() {
                slog::Level::Critical | slog::Level::Error => tracing::error!(target: "raft", "{}", record.msg()),
                slog::Level::Warning => tracing::warn!(target: "raft", "{}", record.msg()),
                slog::Level::Info => tracing::debug!(target: "raft", "{}", record.msg()),
                slog::Level::Debug | slog::Level::Trace => tracing::trace!(target: "raft", "{}", record.msg()),
            }
            Ok(())
        }
    }
    slog::Logger::root(Bridge, slog::o!())
}
