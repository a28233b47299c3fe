//! The client and metrics listeners. They accept requests during startup and report a failed start: see [`router::ClientService`].

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use metcd_client::socket_url::SocketUrl;
use metcd_setup::config::advice::{LISTEN_CLIENT, LISTEN_EXTRA_CLIENTS, LISTEN_METRICS};
use metcd_setup::config::{Config, ListenUrl};
use metcd_setup::datadir::address::{LocalAddress, RecordedAddress};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::{Descriptors, ServerError, bind, certificate, serve_limits, spawn, spawn_while_running};
use crate::api::router;
use crate::listener::{self, Listener, Listening, ServeLimits, ServeStats, SocketFile};
use crate::raft_loop::{NodeShared, Phase, Unavailable};

/// Time for sending the last responses after a failed start.
const LAST_ANSWERS_WITHIN: Duration = Duration::from_secs(1);
/// These connections use descriptors that are reserved for peers.
const MAX_METRICS_CONNECTIONS: usize = 32;
/// Time limit of one attempt to catch up. A slow disk or link needs a long one.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
const CATCH_UP_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Serves clients while the member starts.
pub(crate) struct Clients {
    api: router::ClientService,
    member: Arc<AtomicU64>,
    stats: Arc<ServeStats>,
    running: oneshot::Sender<Arc<NodeShared>>,
    server: JoinHandle<()>,
    /// The bound address of `listen.client`, whose port can be 0.
    address: SocketAddr,
}

impl Clients {
    /// Binds the listeners. `id` is `None` if the member ID is not assigned yet.
    pub(crate) async fn listen(config: &Config, id: Option<u64>) -> Result<Clients, ServerError> {
        let mut listeners = Vec::new();
        for (position, url) in config.client_listeners().enumerate() {
            let setting = if position == 0 && !config.listen.sockets_only {
                LISTEN_CLIENT.text()
            } else {
                LISTEN_EXTRA_CLIENTS.text()
            };
            // As in etcd, an address can be listed with both schemes.
            let is_twin = |other: ListenUrl| other.address == url.address && other.is_secure != url.is_secure;
            if url.address.port() == 0 || !config.client_listeners().any(is_twin) {
                listeners.push(listener(config, "clients", setting, url).await?);
            } else if url.is_secure {
                listeners.push(Listener {
                    socket: Listening::Mixed(bind(config, "clients", setting, url.address).await?),
                    is_plaintext: false,
                });
            }
        }
        let address = match listeners.first().map(|first| &first.socket) {
            Some(Listening::Tcp(socket)) if config.listen.client.port() == 0 => socket.local_addr()?,
            Some(_) | None => config.listen.client,
        };
        for url in &config.listen.sockets {
            listeners.push(socket_listener(url).await?);
        }
        let mut metrics_listeners = Vec::new();
        for url in &config.listen.metrics_urls {
            metrics_listeners.push(listener(config, "metrics", LISTEN_METRICS.text(), *url).await?);
        }
        let member = Arc::new(AtomicU64::new(id.unwrap_or(0)));
        let api = router::ClientService::new(config, member.clone());
        let stats = Arc::new(ServeStats::default());
        // `metcd serve` and a witness respond to gRPC liveness probes without a quorum, and a handshake does not show its purpose.
        if config.as_etcd.is_some() && !config.node.witness {
            stats.http2_hold.begin();
        }
        let tls = certificate::acceptor(config, &stats)?;
        let (running, is_running) = oneshot::channel();
        let shutdown = async {
            // The channel is closed if the start fails.
            if let Ok(shared) = is_running.await {
                stopping(shared).await;
            }
        };
        let shutdown = shutdown.shared();
        let descriptors = Descriptors::of(config);
        let mut limits = ServeLimits {
            open_files: descriptors.clients,
            // Just too small to fill a buffer of 32 KiB.
            max_read_bytes: (32 << 10) - 1,
            idle_timeout: config.limits.idle_timeout,
            // The host check distinguishes the listeners only if both kinds exist.
            marks_loopback: config.etcd.drop_in && config.client_listeners().any(|url| !url.address.ip().to_canonical().is_loopback()),
            ..serve_limits(config, member.clone())
        };
        let mut max_metrics_connections = MAX_METRICS_CONNECTIONS;
        let mut metrics_files = descriptors.peers;
        // etcd lacks both limits.
        if config.as_etcd.is_some() {
            limits.max_streams = i32::MAX.cast_unsigned();
            max_metrics_connections = max_metrics_connections.max(config.limits.max_connections);
            metrics_files = descriptors.for_metrics();
        }
        if !metrics_listeners.is_empty() {
            // Separate limits keep the probes working while clients use all their connections.
            let limits = ServeLimits {
                max_connections: max_metrics_connections,
                open_files: metrics_files,
                ..limits.clone()
            };
            let (service, stats) = (router::Monitoring(api.clone()), Arc::default());
            tokio::spawn(listener::serve_all(
                metrics_listeners,
                tls.clone(),
                service,
                limits,
                stats,
                shutdown.clone(),
            ));
        }
        limits.allow_watches(config.limits.max_watchers);
        let server = tokio::spawn(listener::serve_all(listeners, tls, api.clone(), limits, stats.clone(), shutdown));
        Ok(Clients {
            api,
            member,
            stats,
            running,
            server,
            address,
        })
    }

    /// Records the address for `metcd --local` until the result is dropped.
    pub(super) fn record_address(&self, config: &Config) -> Option<RecordedAddress> {
        let recorded = LocalAddress::new(config, self.address).record(&config.node.data_dir);
        recorded
            .inspect_err(|error| tracing::warn!(%error, "cannot record the client address: `metcd --local` uses the configuration file"))
            .ok()
    }

    /// Sets the member ID once it is assigned.
    pub(crate) fn set_member(&self, id: u64) {
        self.member.store(id, Ordering::Relaxed);
    }

    /// Sets the reason why this member has no cluster yet, for the responses to clients.
    pub(crate) fn set_waiting(&self, waiting: Option<router::Waiting>) {
        self.api.set_waiting(waiting);
    }

    pub(crate) fn stats(&self) -> Arc<ServeStats> {
        self.stats.clone()
    }

    /// Routes requests to the member.
    pub(crate) fn route_to(&self, api: router::Service) {
        self.api.started(api);
    }

    /// The returned task ends when the last connection closes during shutdown.
    pub(crate) fn started(self, shared: Arc<NodeShared>) -> JoinHandle<()> {
        spawn(expose_addresses(self.stats.clone(), shared.clone()));
        if self.stats.http2_hold.is_active() {
            spawn_while_running(&shared, end_hold(self.stats.clone(), shared.clone()));
        }
        // Fails only if the listener has stopped.
        let _ = self.running.send(shared);
        self.server
    }

    /// Fails the waiting requests after a failed start.
    pub(crate) async fn give_up(self) {
        self.api.give_up();
        drop(self.running);
        // Remaining connections are closed at exit.
        let _ = timeout(LAST_ANSWERS_WITHIN, self.server).await;
    }
}

async fn listener(config: &Config, what: &'static str, setting: &'static str, url: ListenUrl) -> Result<Listener<Listening>, ServerError> {
    Ok(Listener {
        socket: bind(config, what, setting, url.address).await?.into(),
        is_plaintext: !url.is_secure,
    })
}

async fn socket_listener(url: &SocketUrl) -> Result<Listener<Listening>, ServerError> {
    let file = SocketFile::bind(url.path.as_ref()).await.map_err(|error| {
        let message =
            format!("cannot listen on {url} for clients: {error}. Choose an unused path in a writable directory (listen.sockets)");
        std::io::Error::new(error.kind(), message)
    })?;
    Ok(Listener {
        socket: Listening::Unix(file),
        is_plaintext: !url.is_secure,
    })
}

/// Admits gRPC clients when this member has caught up with a leader. Readiness would be too strict, because etcdctl must reach a learner
/// and a member with an alarm.
async fn end_hold(stats: Arc<ServeStats>, shared: Arc<NodeShared>) {
    loop {
        match shared.read_barrier(Instant::now() + CATCH_UP_TIMEOUT).await {
            Ok(()) | Err(Unavailable::Quarantined(_)) => return stats.http2_hold.end(),
            Err(_) => sleep(CATCH_UP_RETRY_DELAY).await,
        }
    }
}

/// Records client addresses once authentication is enabled.
async fn expose_addresses(stats: Arc<ServeStats>, shared: Arc<NodeShared>) {
    tokio::select! {
        () = shared.reader.wait_auth_enabled() => {
            stats.expose_addresses();
            stats.set_authentication(true);
        }
        () = stopping(shared.clone()) => {}
    }
}

/// Resolves when shutdown begins.
async fn stopping(shared: Arc<NodeShared>) {
    // A closed channel also means shutdown.
    let _ = shared.phases().wait_for(|phase| *phase != Phase::Running).await;
}
