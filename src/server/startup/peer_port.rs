//! The peer listeners. They stay bound from the first start to the running member, which serve them in turn.

use std::io;
use std::sync::Arc;

use metcd_setup::config::Config;
use metcd_setup::config::advice::LISTEN_PEER;
use metcd_setup::tls::Security;
use tokio::net::TcpListener;

use super::descriptors::MIN_PEER_CONNECTIONS;
use super::{Descriptors, ServerError, bind, peer_tls, serve_limits};
use crate::listener::{self, Acceptor, ServeLimits, ServeStats};

pub(crate) struct PeerPort {
    sockets: Vec<std::net::TcpListener>,
    /// The TLS settings for connections in both directions.
    pub security: Security,
    tls: Option<Arc<Acceptor>>,
    pub limits: ServeLimits,
    pub stats: Arc<ServeStats>,
}

impl PeerPort {
    /// Fails for a used address or invalid TLS files, before a member that cannot start is registered with a cluster.
    pub(crate) async fn bind(config: &Config) -> Result<PeerPort, ServerError> {
        let mut sockets = vec![bind(config, "peers", LISTEN_PEER.text(), config.listen.peer).await?.into_std()?];
        for address in &config.listen.extra_peers {
            sockets.push(bind(config, "peers", "listen.extra_peers", *address).await?.into_std()?);
        }
        let security = peer_tls::security(config)?;
        Ok(PeerPort {
            sockets,
            tls: peer_tls::acceptor(&security, config)?,
            stats: Arc::new(ServeStats::of_peers(&security)),
            security,
            limits: ServeLimits {
                open_files: Descriptors::of(config).peers,
                detects_tls: true,
                max_connections: config.limits.max_connections.max(MIN_PEER_CONNECTIONS),
                ..serve_limits(config, Arc::default())
            },
        })
    }

    /// Returns a future that serves on the runtime that polls it. The ports close when it has ended and `self` is dropped.
    pub(crate) fn serve<S: listener::HttpService, F: Future<Output = ()>>(
        &self,
        app: S,
        shutdown: F,
    ) -> io::Result<impl Future<Output = ()> + use<S, F>> {
        let sockets: Vec<_> = self
            .sockets
            .iter()
            .map(std::net::TcpListener::try_clone)
            .collect::<io::Result<_>>()?;
        let (tls, limits, stats) = (self.tls.clone(), self.limits.clone(), self.stats.clone());
        Ok(async move {
            // A listener is bound to the runtime that registers it.
            let is_plaintext = false;
            let register = |socket| TcpListener::from_std(socket).map(|socket| listener::Listener { socket, is_plaintext });
            match sockets.into_iter().map(register).collect() {
                Ok(listeners) => listener::serve_all(listeners, tls, app, limits, stats, shutdown).await,
                Err(error) => tracing::error!(%error, "cannot serve the peers"),
            }
        })
    }
}
