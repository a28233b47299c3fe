//! The lifecycle of a member. [`run`] opens the data, starts Raft, the listeners and the background tasks, and stops them in reverse order.

mod addresses;
mod backup_peers;
mod certificate;
mod clients;
pub(crate) mod cluster_check;
mod contacts;
mod conversion;
pub mod descriptors;
mod error;
mod etcd_lines;
pub mod files;
mod first_admin;
pub(crate) mod first_start;
mod forced;
mod free_space;
mod full_store;
mod level;
mod lost_files;
mod memory;
mod open_ports;
mod options;
mod orphans;
mod peer_port;
mod peer_thread;
mod peer_tls;
mod peers;
pub(crate) mod probe;
mod readiness;
mod reclaim;
pub mod reload;
mod stop;
mod store_setting;
#[cfg(test)]
mod tests;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, FusedFuture as _, LocalBoxFuture};
use metcd_core::consensus::{Consensus, stall_limit};
use metcd_core::replica::admission::Admissions;
use metcd_core::replica::{Fatal, Replica, Verdict};
use metcd_core::state::level::WITNESSES;
use metcd_setup::config::{Config, Ui};
use metcd_setup::datadir::{self, DataDir, origin};
use metcd_setup::tls::Security;
use tokio::net::TcpListener;
use tokio::sync::mpsc::{Sender, channel, unbounded_channel};

use addresses::{keep_addresses, listed_urls};
use clients::Clients;
use descriptors::Descriptors;
pub use first_start::dry_run::obstacles_at_peers;
use first_start::{Listening, Settled, join};
use peer_port::PeerPort;
use peer_thread::PeerThread;
use stop::Running;
pub use store_setting::{StoreSetting, keep_stored_backend};

pub use self::error::ServerError;
use self::error::no_transport;
use self::first_admin::bootstrap_auth;
use self::options::{
    advertised_info, backup_destination, election_timeout, protocol_options, replica_options, serve_limits, transport_limits,
};
use crate::api::node::Node;
use crate::api::{Administration, Api, router};
use crate::raft_loop::{self, NodeShared, Phase, SharedParts};
use crate::telemetry::LogHandle;
use crate::transport::{Identity, PeerServer, Transport};
use crate::{backup, recovery};

/// Time limit of a graceful shutdown.
const STOP_WITHIN: Duration = Duration::from_secs(9);
/// Far longer than any single operation on a slow disk or during engine compaction.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a member until `stop` resolves or the member fails.
///
/// The futures are boxed, because the caller of an `async fn` would compile the handlers again in its own crate.
pub fn run(
    config: Config,
    store: StoreSetting,
    log: LogHandle,
    stop: BoxFuture<'static, ()>,
) -> LocalBoxFuture<'static, Result<(), ServerError>> {
    Box::pin(run_member(config, store, log, stop))
}

async fn run_member(mut config: Config, store: StoreSetting, log: LogHandle, stop: BoxFuture<'static, ()>) -> Result<(), ServerError> {
    spawn(orphans::collect());
    let drain = config.server.drain;
    // An invalid key file is reported before the member joins a cluster.
    backup_destination(&config)?;
    first_admin::read_root_token(&config.auth).map_err(ServerError::Config)?;
    let mut data_of_etcd = recovery::find_data_of_etcd(&mut config)?;
    if data_of_etcd.is_none() && config.forces_new_cluster() {
        forced::force_new_cluster(&config, store).await?;
        data_of_etcd = recovery::find_data_of_etcd(&mut config)?;
    }
    datadir::nearby::reject_nested(&config)?;
    let mut data_dir = DataDir::open(&store.before_change(&config)).inspect_err(|error| etcd_lines::not_opened(&config, error))?;
    check_witness(&config, &data_dir)?;
    data_dir.finish_store_change()?;
    recovery::check_formats(&store.before_change(&config), &data_dir)?;
    free_space::check_witness_disk(&config, data_dir.is_new())?;
    let clients = Clients::listen(&config, data_dir.node_id()).await?;
    let address = clients.record_address(&config);
    let (mut config, signals) = (Arc::new(config), Arc::new(cluster_check::Signals::default()));
    if config.tls_client.ca.is_some() || config.tls_peer.ca.is_some() {
        spawn(files::watch_trust(config.clone()));
    }
    let mut stop = pin!(stop.fuse());
    let changed = store.apply(&config, &mut data_dir, &mut || check_stop(stop.as_mut()));
    let settle = async {
        changed?;
        let port = PeerPort::bind(&config).await?;
        let (settled, listening) = first_start::find_identity(&config, &mut data_dir, data_of_etcd, &port, &clients).await?;
        if config.as_etcd.is_some() {
            data_dir.seal(&datadir::etcd::Marker::of(&config))?;
        }
        Ok(Prepared { settled, listening, port })
    };
    let settled = tokio::select! {
        settled = settle => settled.map(Some),
        () = &mut stop => Ok(None),
    };
    // With etcd's command line, the first start moves the directory.
    let _address = if data_dir.path() == config.node.data_dir {
        address
    } else {
        drop(address);
        data_dir.path().clone_into(&mut Arc::make_mut(&mut config).node.data_dir);
        clients.record_address(&config)
    };
    let started = match settled {
        Ok(Some(settled)) => {
            let check = || check_stop(stop.as_mut());
            start(config.clone(), log, &mut data_dir, settled, &clients, signals.clone(), check)
                .await
                .map(Some)
        }
        not_settled => not_settled.map(|_| None),
    };
    let (member, backup) = match started {
        Ok(Some(started)) => started,
        not_started => {
            clients.give_up().await;
            return if stop.is_terminated() { Ok(()) } else { not_started.map(|_| ()) };
        }
    };
    let client_server = clients.started(member.shared.clone());

    let shared = member.shared.clone();
    let mut starts_again = false;
    let failure = tokio::select! {
        () = signals.start_again.notified() => {
            starts_again = true;
            None
        }
        () = &mut stop => stop::drain(&shared, drain).await,
        fatal = failed(&shared) => Some(fatal),
    };
    failure.iter().for_each(|fatal| etcd_lines::stopped(&config, fatal.verdict));
    let noted = match failure.as_ref().map(|fatal| fatal.verdict) {
        Some(Verdict::Removed) => data_dir.note_departure(),
        Some(Verdict::Outdated) => data_dir.note_outdated(),
        Some(Verdict::Startable) | None => Ok(()),
    };
    if let Err(error) = noted {
        // The next start learns it from the peers again.
        tracing::warn!(%error, "cannot mark the data directory as unusable");
    }
    let deadline = tokio::time::Instant::now() + STOP_WITHIN;
    backup.iter().for_each(backup::Service::begin_shutdown);
    if tokio::time::timeout_at(deadline, stop::shut_down(member, client_server))
        .await
        .is_err()
    {
        tracing::warn!("graceful shutdown timed out; no acknowledged write is lost");
        if starts_again {
            return Err(ServerError::StartAgain);
        }
    }
    if let Some(backup) = backup {
        backup.finish(deadline).await;
    }
    match failure.or_else(|| failed_in_stopping(&shared)) {
        None if starts_again && stop.now_or_never().is_none() => {
            if datadir::etcd::is_converting(data_dir.path()) {
                // A vote can have been in flight.
                if conversion::is_unused(&shared) {
                    data_dir.note_discarded()?;
                }
                return Err(ServerError::ConvertAgain);
            }
            // A write can have been in flight when the member began to reject requests.
            if cluster_check::is_unused_cluster(&config, &shared.reader) {
                data_dir.note_discarded()?;
            }
            Err(ServerError::StartAgain)
        }
        None => Ok(()),
        Some(fatal) => Err(ServerError::Failed(fatal.reason)),
    }
}

/// Ends a step that blocks the start, once `stop` has resolved.
fn check_stop(stop: impl Future<Output = ()>) -> std::io::Result<()> {
    match stop.now_or_never() {
        Some(()) => Err(std::io::ErrorKind::Interrupted.into()),
        None => Ok(()),
    }
}

/// Rejects a feature level without witnesses, and a witness that would create a cluster without two data members.
fn check_witness(config: &Config, data_dir: &DataDir) -> Result<(), ServerError> {
    if config.node.witness && config.cluster.feature_level.is_some_and(|level| level < WITNESSES) {
        return Err(ServerError::Config(format!(
            "a witness needs feature level {WITNESSES}: remove cluster.feature_level on all members"
        )));
    }
    match data_dir.is_new() && !config.cluster.joins() {
        true => config.check_witness_can_create().map_err(ServerError::Config),
        false => Ok(()),
    }
}

/// Returns a failure during shutdown. A failed final sync must produce an error exit (rule 5), although no acknowledged write is lost.
fn failed_in_stopping(shared: &NodeShared) -> Option<Fatal> {
    match &*shared.phases().borrow() {
        Phase::Failed(fatal) if fatal.verdict == Verdict::Startable => Some(fatal.clone()),
        Phase::Failed(_) | Phase::Running | Phase::Stopping | Phase::GivenUp | Phase::Closed => None,
    }
}

/// A member that knows its cluster.
struct Prepared {
    settled: Settled,
    /// The service of the first start, which still responds on the peer port.
    listening: Option<Listening>,
    port: PeerPort,
}

/// Opens the data, and starts the member. The numbered steps have a required order.
async fn start(
    config: Arc<Config>,
    log: LogHandle,
    data_dir: &mut DataDir,
    prepared: Prepared,
    clients: &Clients,
    signals: Arc<cluster_check::Signals>,
    mut check_stop: impl FnMut() -> std::io::Result<()>,
) -> Result<(Running, Option<backup::Service>), ServerError> {
    let Prepared {
        settled,
        listening,
        mut port,
    } = prepared;
    let Settled { id, cluster_id, peer_urls } = settled;
    clients.set_member(id);
    port.limits.member.store(id, Ordering::Relaxed);
    port.limits.detects_tls = false;
    // Logged after the checks above, so that a rejected start prints only its error.
    let (wal, store) = (config.wal.engine.name(), config.store.backend.name());
    tracing::info!(version = env!("CARGO_PKG_VERSION"), data_dir = %config.node.data_dir.display(), %wal, %store, "starting");

    // The stored member ID overrides the default of the configuration.
    let name = config.node.name.clone().unwrap_or_else(|| metcd_setup::config::default_name(id));
    log.set_node(&name);
    memory::warn_of_large_quota(&config);

    // 1. The log and the store. A member whose log is missing must not create an empty one, with which it could vote twice (rule 9).
    data_dir.check_log()?;
    let purpose = recovery::Purpose::Serve {
        index_cache_bytes: memory::for_index_cache(),
    };
    let (found, member_store) = recovery::open_checked(&config, data_dir, None, purpose, &mut check_stop)?;
    member_store.begin_service();
    if found.state.applied().index == 0 {
        datadir::advertised::write_first(data_dir.path(), &advertised_info(&config, &name))?;
    }
    data_dir.note_log()?;
    let identity = Identity {
        cluster_id,
        member: id,
        incarnation: data_dir.identity().incarnation,
        boot: data_dir.boot(),
        peer_url: config.advertise.peer_url.as_str().into(),
    };
    let applied_index = found.state.applied().index;
    // Index 1 is the initial snapshot of a new cluster.
    let is_restart = found.image.recovered.last_index > 1;
    let committed_index = found.committed_index;
    let first_token = first_admin::read_root_token(&config.auth).map_err(ServerError::Config)?;

    // 2. Raft. It gets no requests from peers or clients yet.
    let (unknown_peers_tx, unknown_peers_rx) = channel(1);
    let protocol = start_protocol(&config, data_dir, &identity, &name, found, unknown_peers_tx, port.security.clone())?;
    let shared = protocol.shared;
    let transport = protocol.transport;
    if is_restart && !config.node.witness {
        shared.clone().catch_up_after_restart(election_timeout(&config));
    }
    if !config.node.witness {
        shared.clone().track_data_age(stall_limit(election_timeout(&config)));
    }
    let node = Node::new(shared.clone(), transport.clone());
    let peer_service = Arc::new(peers::Service::new(
        node.clone(),
        protocol.intake,
        data_dir.snapshot_dir(),
        signals.clone(),
    ));
    let peer_app = PeerServer::new(peer_service, identity.clone(), transport_limits(&config), Some(transport.clone()));
    // This future accepts no connection until step 3 spawns it.
    let serve_peers = port.serve(peer_app, closing(shared.clone()))?;
    drop(port);

    spawn(peers::ask_unknown_peers(shared.clone(), transport.clone(), unknown_peers_rx));
    // Without a member table, the addresses of the peers must come from elsewhere.
    if applied_index == 0 {
        spawn(join::find_peers(
            config.clone(),
            cluster_id,
            peer_urls,
            shared.clone(),
            transport.clone(),
        ));
    }
    spawn_maintenance(&config, data_dir, &shared, &transport);
    spawn_while_running(&shared, memory::watch(config.clone(), member_store.clone(), shared.clone()));
    spawn_while_running(&shared, reclaim::watch(config.clone(), member_store, shared.clone()));
    if datadir::etcd::is_converting(data_dir.path()) {
        let path = data_dir.path().to_owned();
        let timeout = election_timeout(&config);
        spawn_while_running(&shared, conversion::follow(path, timeout, shared.clone(), signals.clone()));
    }

    // 3. The peer port. Both services accept on the same sockets, so the service of the first start must close now.
    if let Some(listening) = listening {
        listening.close().await;
    }
    let check = cluster_check::Checker::new(config.clone(), cluster_id, shared.clone(), transport.clone(), signals);
    // The responses to peers contain the report of the check.
    let peer_server = protocol.peer_thread.handle().spawn(serve_peers);

    // 4. The clients, after the check for another cluster with the same members has started.
    check.start(committed_index).await;
    // The member list has `http://` for each peer URL, and the transport selects the scheme.
    let scheme = if config.tls_peer.is_enabled() { "https://" } else { "http://" };
    let peer_url = config.advertise.peer_url.replacen("http://", scheme, 1);
    tracing::info!(id, client = %config.advertise.client_url, peer = %peer_url, "serving");
    // A browser cannot open a Unix socket.
    if config.http.ui != Ui::Off && config.advertise.client_url.starts_with("http") {
        tracing::info!("the web UI is at {}/ui", config.advertise.client_url.trim_end_matches('/'));
    }
    let administration = administration(&config, data_dir.path(), first_token, &node);
    let api = Api::new(node.clone(), config.clone(), administration);
    serve_clients(config, api, &shared, clients, log);
    let running = Running {
        shared,
        node,
        transport,
        threads: protocol.threads,
        peer_thread: protocol.peer_thread,
        peer_server,
    };
    Ok((running, protocol.backup))
}

/// Starts the background tasks that depend on nothing but Raft. Their order does not matter.
fn spawn_maintenance(config: &Arc<Config>, data_dir: &DataDir, shared: &Arc<NodeShared>, transport: &Transport) {
    spawn_while_running(shared, release_memory());
    spawn_while_running(shared, peers::ask_who_departed(shared.clone(), transport.clone()));
    spawn_while_running(
        shared,
        backup_peers::follow(config.backup.max_lag, shared.clone(), transport.clone()),
    );
    spawn(lost_files::watch(data_dir.path(), shared.clone()));
    spawn(free_space::watch(
        config.clone(),
        [data_dir.wal_dir(), data_dir.snapshot_dir()],
        shared.clone(),
    ));
    spawn_while_running(shared, full_store::watch(shared.clone()));
    spawn_while_running(shared, raft_loop::count_quotas(shared.clone()));
    spawn_while_running(shared, raft_loop::follow_history_budget(shared.clone(), transport.clone()));
    spawn_while_running(shared, keep_addresses(config.clone(), shared.clone(), transport.clone()));
    spawn_while_running(shared, open_ports::warn_of(config.unauthenticated_ports(), shared.clone()));
    spawn_while_running(shared, level::follow(config.clone(), shared.clone()));
}

/// Passes the waiting and all further client requests to the API.
fn serve_clients(config: Arc<Config>, api: Api, shared: &NodeShared, clients: &Clients, log: LogHandle) {
    spawn_while_running(shared, api.clone().take_samples());
    let connections = clients.stats();
    spawn_while_running(
        shared,
        api.clone().count_rejected_connections(move || connections.view().turned_away),
    );
    clients.route_to(router::Service::new(
        api.clone(),
        config.clone(),
        clients.stats(),
        Some(Arc::new(log)),
    ));
    // A client that waits for this report must not get the responses of a starting member.
    spawn(readiness::report(config, api));
}

/// Sets up the local administrator token and the initial root token.
fn administration(config: &Config, data_dir: &std::path::Path, first_token: Option<[u8; 32]>, node: &Node) -> Administration {
    if config.node.witness {
        // A witness has no users.
        return Administration::default();
    }
    let local_token = first_admin::write_local_token(data_dir)
        .inspect_err(|error| tracing::warn!(%error, "cannot write admin-token into the data directory: `metcd --local` does not work"))
        .ok();
    let is_restored = origin::is_restored_open(data_dir);
    if is_restored {
        spawn(first_admin::finish_restore(node.clone(), data_dir.to_owned()));
    }
    if first_token.is_some() {
        spawn(first_admin::finish_bootstrap(node.clone()));
    }
    let is_known = node.reader().is_auth_enabled() || (first_token.is_none() && config.cluster.join_token_file.is_none());
    let mut awaits_auth = None;
    // The cluster requires authentication, but this member has no users yet. It would serve every caller until it has them.
    if !is_known {
        let is_waiting = Arc::new(AtomicBool::new(true));
        awaits_auth = Some(is_waiting.clone());
        match first_token {
            Some(hash) => spawn(bootstrap_auth(node.clone(), hash, is_restored, is_waiting)),
            None => spawn_while_running(node.shared(), first_admin::learn_users(node.clone(), is_waiting)),
        }
    }
    spawn(open_ports::warn_without_authentication(
        config.open_client_listener(),
        node.shared().clone(),
        awaits_auth.clone(),
    ));
    Administration { local_token, awaits_auth }
}

/// The running Raft layer, without listeners.
struct Protocol {
    shared: Arc<NodeShared>,
    transport: Transport,
    intake: Arc<peers::Intake>,
    threads: raft_loop::Threads,
    peer_thread: PeerThread,
    backup: Option<backup::Service>,
}

fn start_protocol(
    config: &Config,
    data_dir: &DataDir,
    identity: &Identity,
    name: &str,
    found: recovery::RecoveredMember,
    unknown_peers: Sender<peers::UnknownPeer>,
    security: Security,
) -> Result<Protocol, ServerError> {
    #[expect(clippy::disallowed_methods, reason = "each sender is bounded: see `runtime`")]
    let (events_tx, events_rx) = unbounded_channel();
    let core = Consensus::start(
        protocol_options(config, identity),
        found.image,
        found.state.applied(),
        found.state.reader().cluster_time_ms(),
        &slog_bridge(),
    )?;
    let shared = Arc::new(NodeShared::new(SharedParts {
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
        has_history_budget: config.history.retain.is_none(),
        wal_engine: config.wal.engine.name(),
        admissions: Admissions::new(identity.member, identity.cluster_id, identity.incarnation),
    }));
    let peer_thread = PeerThread::start()?;
    let intake = Arc::new(peers::Intake::new(shared.clone(), unknown_peers));
    let transport = Transport::start(
        identity.clone(),
        transport_limits(config),
        intake.clone(),
        peer_thread.handle().clone(),
        security,
    )
    .map_err(no_transport)?;
    transport.set_listed(listed_urls(config, &shared.reader.members()));
    let options = replica_options(config, identity, name, data_dir, shared.store.survives_crashes());
    let replica = Replica::new(core, found.state.reader(), options, found.durable_index);
    let options = raft_loop::Options {
        tick: config.raft.tick,
        election_timeout: election_timeout(config),
        data_dir: data_dir.path().to_owned(),
        snapshot_dir: data_dir.snapshot_dir(),
        hang_timeout: HANG_TIMEOUT,
    };
    let backup =
        backup_destination(config)?.map(|destination| backup::Service::start(destination, config, data_dir.path(), shared.clone()));
    let backup = backup.transpose()?;
    let threads = raft_loop::start(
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
        backup,
    })
}

async fn bind(config: &Config, what: &'static str, flag: &'static str, address: std::net::SocketAddr) -> Result<TcpListener, ServerError> {
    let bound = match config.etcd.drop_in {
        true => crate::listener::bind_dual_stack(address).await,
        false => crate::listener::bind_tcp(address),
    };
    bound.map_err(|source| ServerError::Listen {
        what,
        flag,
        address,
        source,
    })
}

async fn failed(shared: &NodeShared) -> Fatal {
    let mut phases = shared.phases();
    loop {
        if let Phase::Failed(fatal) = &*phases.borrow_and_update() {
            return fatal.clone();
        }
        if phases.changed().await.is_err() {
            return Fatal::new("the member has stopped");
        }
    }
}

/// Resolves when the peer listener can close.
async fn closing(shared: Arc<NodeShared>) {
    let _ = shared
        .phases()
        .wait_for(|phase| matches!(phase, Phase::Closed | Phase::Failed(_)))
        .await;
}

/// Makes the allocator return freed memory. mimalloc does that only after thousands of further allocations, so an idle member would
/// keep its peak memory.
async fn release_memory() {
    // Freed memory is due after one second instead of four.
    mimalloc::option_set(mimalloc::sys::mi_option_arena_purge_mult, 1);
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        mimalloc::collect(false);
    }
}

/// Forwards the slog records of raft-rs to tracing with the target `raft`.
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

/// Runs a background task. It is boxed, because tokio's code for tasks is compiled again for each type of future.
fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(task.boxed());
}

/// Runs a background task until the shutdown begins.
fn spawn_while_running(shared: &NodeShared, task: impl Future<Output = ()> + Send + 'static) {
    spawn(until_shutdown(shared.phases(), task.boxed()));
}

async fn until_shutdown(mut phases: tokio::sync::watch::Receiver<Phase>, task: BoxFuture<'static, ()>) {
    tokio::select! {
        biased;
        _ = phases.wait_for(|phase| *phase != Phase::Running) => {}
        () = task => {}
    }
}
