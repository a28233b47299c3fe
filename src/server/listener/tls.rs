//! Accepts TLS connections. The configuration can be replaced at run time ([`Acceptor::replace`]).
//!
//! - The first byte distinguishes TLS from plaintext HTTP, which is rejected with an explanation or served ([`Acceptor::new`]).
//! - Handshakes use a limited number of threads, which leaves CPU time for requests. The connection limit bounds their queue.
//! - All connections can be closed gracefully while the listener stays open ([`Acceptor::end_connections`]).
//! - A connection is aborted when its client certificate expires, is revoked or loses its CA ([`Acceptor::verify_with`]).

use std::{
    future::{Future as _, poll_fn},
    io::{self, ErrorKind},
    pin::pin,
    sync::Arc,
    task::ready,
    time::Duration,
};

use futures_util::FutureExt as _;
use metcd_setup::tls::{ClientCertificate, time::seconds_until};
use parking_lot::{Mutex, RwLock};
use tokio::{
    io::Interest,
    net::TcpStream,
    sync::{Semaphore, watch},
    time::Instant,
};
use tokio_rustls::{
    TlsAcceptor,
    rustls::{self, HandshakeKind, ServerConfig, server::danger::ClientCertVerifier},
    server::TlsStream,
};
use tokio_util::either::Either;

use super::limits::background_turns;
use super::turns::Turns;

/// A plaintext or TLS connection.
pub(super) type Socket = Either<TcpStream, Box<TlsStream<TcpStream>>>;

/// Returns the underlying TCP stream.
pub(super) fn tcp(socket: &Socket) -> &TcpStream {
    match socket {
        Either::Left(tcp) => tcp,
        Either::Right(tls) => tls.get_ref().0,
    }
}

/// First byte of a TLS connection. No HTTP request starts with it.
pub(super) const TLS_HANDSHAKE: u8 = 22;

const WARN_EVERY: Duration = Duration::from_secs(60);
/// Maximum interval between verifications of a client certificate. It covers changes of the wall clock and the expiry of intermediates.
const VERIFY_EVERY_SECONDS: i64 = 60;

type Verifier = Option<Arc<dyn ClientCertVerifier>>;

/// TLS state of one listener.
pub struct Acceptor {
    config: RwLock<Arc<ServerConfig>>,
    accepts_plain: bool,
    turns: Semaphore,
    /// Set on the peer port.
    members: Option<ForMembers>,
    /// Incremented to close all connections.
    endings: watch::Sender<u64>,
    warned_at: Mutex<Option<Instant>>,
    /// Verifies the client certificates of open connections.
    verifier: watch::Sender<Verifier>,
    /// The common name of a client certificate is a user name.
    pub(super) authenticates_users: bool,
    /// See [`ClientCertificate::identifies_any_peer`].
    has_separate_peer_certificates: bool,
}

/// Settings of the peer port.
struct ForMembers {
    /// Rate limit for handshakes.
    pace: Turns,
    /// Reported to clients that connect to the peer port.
    client_url: String,
}

/// Result of accepting a connection.
pub(super) enum Accepted {
    /// The connection can be served.
    Served(Socket),
    /// The connection uses plaintext and must be rejected.
    Plain(TcpStream),
}

impl Acceptor {
    /// Creates an acceptor for the current runtime. `accepts_plain` also allows plaintext HTTP, for a migration to TLS.
    pub fn new(config: Arc<ServerConfig>, accepts_plain: bool) -> Acceptor {
        Acceptor {
            config: RwLock::new(config),
            accepts_plain,
            turns: Semaphore::new(background_turns()),
            members: None,
            endings: watch::Sender::new(0),
            warned_at: Mutex::default(),
            verifier: watch::Sender::new(None),
            authenticates_users: false,
            has_separate_peer_certificates: false,
        }
    }

    /// Selects whether a client certificate authenticates the user in its common name.
    #[must_use]
    pub(crate) fn authenticating_users(self, authenticates_users: bool) -> Acceptor {
        Acceptor {
            authenticates_users,
            ..self
        }
    }

    /// Selects whether peers can connect with another certificate than that of their listener.
    #[must_use]
    pub(crate) fn with_separate_peer_certificates(self, has_separate_peer_certificates: bool) -> Acceptor {
        Acceptor {
            has_separate_peer_certificates,
            ..self
        }
    }

    /// Verifies the client certificates of open connections with `verifier` from now on. Call it after [`replace`](Self::replace), so that
    /// no handshake with the previous configuration is missed.
    pub(crate) fn verify_with(&self, verifier: Arc<dyn ClientCertVerifier>) {
        self.verifier.send_replace(Some(verifier));
    }

    /// Returns the monitor for a new connection. Call it before the handshake.
    pub(super) fn monitor(&self) -> Monitor {
        Monitor(self.verifier.subscribe(), self.has_separate_peer_certificates)
    }

    /// Configures the acceptor for the peer port. It shares a thread with Raft, so at most one handshake starts per `pause`. Clients are
    /// referred to `client_url`.
    #[must_use]
    pub(crate) fn for_members(self, pause: Duration, client_url: String) -> Acceptor {
        let pace = Turns::every(pause);
        let members = Some(ForMembers { pace, client_url });
        Acceptor { members, ..self }
    }

    /// Sets the configuration for new connections.
    pub(crate) fn replace(&self, config: Arc<ServerConfig>) {
        *self.config.write() = config;
    }

    /// Returns whether this is the peer port, where a failed handshake deserves a warning.
    pub(super) fn is_for_members(&self) -> bool {
        self.members.is_some()
    }

    /// Returns the client URL if this is the peer port.
    pub(super) fn client_url(&self) -> Option<&str> {
        self.members.as_ref().map(|members| members.client_url.as_str())
    }

    /// Limits warnings about clients to one per minute.
    pub(super) fn may_warn(&self) -> bool {
        let mut warned_at = self.warned_at.lock();
        let may = warned_at.is_none_or(|at| at.elapsed() >= WARN_EVERY);
        if may {
            *warned_at = Some(Instant::now());
        }
        may
    }

    /// Closes all open connections after their requests complete.
    pub(crate) fn end_connections(&self) {
        self.endings.send_modify(|endings| *endings += 1);
    }

    /// Returns a receiver that changes at the next [`Acceptor::end_connections`].
    pub(super) fn endings(&self) -> watch::Receiver<u64> {
        self.endings.subscribe()
    }

    /// Performs the handshake. The caller must apply a timeout.
    pub(super) async fn accept(&self, socket: TcpStream, prefers_http1: bool) -> io::Result<Accepted> {
        let mut first = [0];
        if socket.peek(&mut first).await? == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        if first != [TLS_HANDSHAKE] {
            return Ok(match self.accepts_plain {
                true => Accepted::Served(Either::Left(socket)),
                false => Accepted::Plain(socket),
            });
        }
        if let Some(members) = &self.members {
            let readiness = || socket.ready(Interest::READABLE).now_or_never();
            let is_abandoned = || readiness().is_some_and(|ready| ready.is_ok_and(|ready| ready.is_read_closed()));
            if !members.pace.wait(socket.peer_addr()?.ip(), is_abandoned).await {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        let mut config = self.config.read().clone();
        if prefers_http1 {
            // The order of the server decides.
            Arc::make_mut(&mut config).alpn_protocols.sort_by_key(|protocol| protocol == b"h2");
        }
        let mut handshake = pin!(TlsAcceptor::from(config).accept(socket));
        let mut turn = pin!(self.turns.acquire());
        let stream = poll_fn(|cx| {
            let _turn = ready!(turn.as_mut().poll(cx));
            turn.set(self.turns.acquire());
            handshake.as_mut().poll(cx)
        });
        Ok(Accepted::Served(Either::Right(Box::new(stream.await?))))
    }
}

/// Tracks the validity of the client certificate of one connection.
pub(super) struct Monitor(watch::Receiver<Verifier>, bool);

impl Monitor {
    /// Returns the client certificate of the connection, if the listener has a CA.
    pub(super) fn certificate(&self, socket: &Socket) -> Result<Option<ClientCertificate>, rustls::Error> {
        let (Either::Right(tls), Some(verifier)) = (socket, self.0.borrow().clone()) else {
            return Ok(None);
        };
        let session = tls.get_ref().1;
        let Some(chain) = session.peer_certificates() else {
            return Ok(None);
        };
        let mut certificate = ClientCertificate::of(chain).ok_or(rustls::CertificateError::BadEncoding)?;
        certificate.can_be_separate = self.1;
        // The handshake of a resumed session verifies no certificate.
        if session.handshake_kind() == Some(HandshakeKind::Resumed) || self.0.has_changed().unwrap_or(false) {
            certificate.verify(&*verifier)?;
        }
        Ok(Some(certificate))
    }

    /// Resolves when the certificate has become invalid.
    pub(super) async fn invalid(mut self, certificate: Arc<ClientCertificate>) -> rustls::Error {
        loop {
            let seconds = seconds_until(certificate.expires).saturating_add(1).clamp(1, VERIFY_EVERY_SECONDS);
            // The connection keeps the acceptor, and therefore the sender, alive.
            let _ = tokio::time::timeout(Duration::from_secs(seconds.unsigned_abs()), self.0.changed()).await;
            let verifier = self.0.borrow_and_update().clone();
            if let Some(Err(error)) = verifier.map(|verifier| certificate.verify(&*verifier)) {
                return error;
            }
        }
    }
}
