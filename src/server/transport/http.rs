//! HTTP client for peer traffic: reqwest without retries, redirects or proxies.

use std::collections::HashMap;
use std::error::Error as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use metcd_core::sender::{IDLE_TIMEOUT, TransportLimits};
use metcd_setup::tls::{Counted, Gauge, PeerKeys, Security, TrustError, no_server_config, verdict_of};
use parking_lot::{Mutex, RwLock};
use reqwest::{Method, Request, RequestBuilder, Response, Url};
use tokio::time::sleep;

use super::checksum;
use super::resolve::{self, Resolver};

/// Time after which TLS is retried with a peer that responded in plaintext.
const PLAIN_FOR: Duration = Duration::from_secs(10);

/// A request that got no response.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    /// The peer's identity could not be verified. The request was not sent.
    #[error(transparent)]
    Untrusted(TrustError),
    /// The peer has no TLS, which this member requires. The request was not sent.
    #[error(
        "the peer uses plaintext, and this member requires TLS: during a rolling change, set tls.peer.plain (METCD__TLS__PEER__PLAIN) to accept"
    )]
    Plaintext,
    /// Any other error.
    #[error(transparent)]
    Http(#[from] reqwest::Error),
}

impl Error {
    /// Whether the peer's machine reported that no process listens on the port.
    pub(super) fn is_connection_refused(&self) -> bool {
        let causes = std::iter::successors(self.source(), |error| (*error).source());
        let mut causes = causes.filter_map(|error| error.downcast_ref::<std::io::Error>());
        causes.any(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
    }

    /// Whether the request was certainly not sent.
    pub(super) fn is_unsent(&self) -> bool {
        match self {
            Error::Untrusted(_) | Error::Plaintext => true,
            Error::Http(error) => error.is_connect() || error.is_builder(),
        }
    }
}

/// The peer client. Cheap to clone, and clones share connections.
#[derive(Clone)]
pub(super) struct Client(Arc<Inner>);

struct Inner {
    max_idle: usize,
    connect_timeout: Duration,
    resolver: Resolver,
    security: Security,
    discards: AtomicU64,
    plain: RwLock<reqwest::Client>,
    /// Set only if peer TLS is enabled.
    secure: RwLock<Option<Secure>>,
    /// Peers that did not support TLS at the last attempt, by host and port.
    plain_peers: Mutex<HashMap<String, Counted>>,
}

/// A connection pool for one version of the peer keys.
struct Secure {
    version: u64,
    client: reqwest::Client,
}

impl Client {
    /// Creates a client that keeps up to `max_idle` idle connections per peer.
    pub(super) fn new(limits: &TransportLimits, max_idle: usize, resolver: Resolver, security: Security) -> reqwest::Result<Client> {
        // The lookup of a cached name must not use up the connect timeout.
        let connect_timeout = limits.connect_timeout + resolve::TIMEOUT;
        let plain = build(max_idle, connect_timeout, &resolver, &Security::None)?;
        let client = Client(Arc::new(Inner {
            max_idle,
            connect_timeout,
            resolver,
            security,
            discards: AtomicU64::new(0),
            plain: RwLock::new(plain),
            secure: RwLock::default(),
            plain_peers: Mutex::default(),
        }));
        if let Security::ByKeys { keys, .. } = &client.0.security {
            // Report a TLS configuration error at startup instead of on every message.
            client.secure(keys)?;
        }
        Ok(client)
    }

    /// Builds a request for [`send`](Self::send).
    pub(super) fn request(&self, method: Method, url: Url) -> RequestBuilder {
        self.plain().request(method, url)
    }

    /// Sends a request with checksums and the configured peer security. A streaming body must contain its own checksums.
    pub(super) async fn send(&self, mut request: Request) -> Result<Response, Error> {
        let mut headers = std::mem::take(request.headers_mut());
        checksum::add_for_headers(&mut headers);
        if let Some(body) = request.body().and_then(reqwest::Body::as_bytes) {
            checksum::add_for_body(&mut headers, body);
        }
        *request.headers_mut() = headers;
        let result = self.send_secured(request).await;
        // The other connections of the pool are probably dead too.
        if matches!(&result, Err(Error::Http(error)) if error.is_timeout()) {
            self.discard_connections();
        }
        result
    }

    /// Makes all later requests use new connections. Requests in flight continue.
    pub(super) fn discard_connections(&self) {
        let inner = &self.0;
        if let Ok(fresh) = build(inner.max_idle, inner.connect_timeout, &inner.resolver, &Security::None) {
            *inner.plain.write() = fresh;
        }
        *inner.secure.write() = None;
        inner.discards.fetch_add(1, Relaxed);
    }

    /// Returns a number that changes when the connections are discarded or their keys are outdated.
    pub(super) fn generation(&self) -> u64 {
        let discards = self.0.discards.load(Relaxed);
        match &self.0.security {
            Security::ByKeys { keys, .. } => discards + keys.version(),
            Security::None => discards,
        }
    }

    async fn execute(&self, mut pool: reqwest::Client, request: Request) -> reqwest::Result<Response> {
        // A streaming request would keep a connection of the pool, and the next message would have to wait for a new one.
        if request.body().is_some_and(|body| body.as_bytes().is_none()) {
            pool = build(0, self.0.connect_timeout, &self.0.resolver, &self.0.security)?;
        }
        pool.execute(request).await
    }

    async fn send_secured(&self, mut request: Request) -> Result<Response, Error> {
        let Security::ByKeys { keys, plain, .. } = &self.0.security else {
            return Ok(self.execute(self.plain(), request).await?);
        };
        let peer = request.url().authority().to_owned();
        let in_plain = plain.as_ref().map(|gauge| (gauge, request.try_clone()));
        if in_plain.is_some() && self.0.plain_peers.lock().contains_key(&peer) {
            return Ok(self.execute(self.plain(), request).await?);
        }
        use_tls(request.url_mut());
        let error = match self.execute(self.secure(keys)?, request).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        match (verdict_of(error.source()), in_plain) {
            // The handshake failed, so the request was not sent.
            (Some(TrustError::Plain), Some((gauge, copy))) => {
                self.note_plain(peer, gauge);
                match copy {
                    Some(copy) => Ok(self.plain().execute(copy).await?),
                    // A streaming body cannot be cloned. The caller must retry.
                    None => Err(error.into()),
                }
            }
            (Some(TrustError::Plain), None) => Err(Error::Plaintext),
            (Some(reason), _) => Err(Error::Untrusted(reason)),
            (None, _) => Err(error.into()),
        }
    }

    fn secure(&self, keys: &PeerKeys) -> reqwest::Result<reqwest::Client> {
        let inner = &self.0;
        let version = keys.version();
        if let Some(secure) = inner.secure.read().as_ref().filter(|secure| secure.version == version) {
            return Ok(secure.client.clone());
        }
        // In-flight requests complete with the old keys.
        let client = build(inner.max_idle, inner.connect_timeout, &inner.resolver, &inner.security)?;
        *inner.secure.write() = Some(Secure {
            version,
            client: client.clone(),
        });
        Ok(client)
    }

    fn plain(&self) -> reqwest::Client {
        self.0.plain.read().clone()
    }

    /// Uses plaintext for a peer for [`PLAIN_FOR`], then retries TLS. This allows enabling TLS with a rolling restart.
    fn note_plain(&self, peer: String, gauge: &Gauge) {
        if self.0.plain_peers.lock().insert(peer.clone(), gauge.enter()).is_some() {
            return;
        }
        let client = self.clone();
        tokio::spawn(async move {
            sleep(PLAIN_FOR).await;
            client.0.plain_peers.lock().remove(&peer);
            client.discard_connections();
        });
    }
}

fn build(max_idle: usize, connect_timeout: Duration, resolver: &Resolver, security: &Security) -> reqwest::Result<reqwest::Client> {
    let tls = match security {
        Security::ByKeys { config, .. } => config.as_ref().clone(),
        // Without a configuration, reqwest builds its own, which needs a process-wide default crypto provider.
        Security::None => no_server_config(),
    };
    reqwest::Client::builder()
        .tls_backend_preconfigured(tls)
        .dns_resolver(resolver.clone())
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .retry(reqwest::retry::never())
        .referer(false)
        .http1_only()
        .tcp_nodelay(true)
        .connect_timeout(connect_timeout)
        .pool_max_idle_per_host(max_idle)
        .pool_idle_timeout(IDLE_TIMEOUT)
        .build()
}

/// Switches the scheme to `https` and preserves the port, including an implicit port.
fn use_tls(url: &mut Url) {
    let port = url.port_or_known_default();
    // Neither fails for a URL with a host.
    let _ = url.set_scheme("https");
    let _ = url.set_port(port);
}
