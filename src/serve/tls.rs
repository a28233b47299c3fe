//! Accepts TLS connections. The configuration can be replaced at run time ([`Acceptor::replace`]).
//!
//! - The first byte distinguishes TLS from plaintext HTTP, which is rejected with an explanation or served ([`Acceptor::new`]).
//! - Handshakes use a limited number of threads, which leaves CPU time for requests. The connection limit bounds their queue.
//! - All connections can be closed gracefully while the listener stays open ([`Acceptor::end_connections`]).

use std::{
    future::{Future as _, poll_fn},
    io::{self, ErrorKind},
    pin::pin,
    sync::Arc,
    task::ready,
    time::Duration,
};

use parking_lot::{Mutex, RwLock};
use tokio::{
    net::TcpStream,
    sync::{Semaphore, watch},
    time::Instant,
};
use tokio_rustls::{TlsAcceptor, rustls::ServerConfig, server::TlsStream};
use tokio_util::either::Either;

use super::{connection::background_turns, turns::Turns};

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
        }
    }

    /// Configures the acceptor for the peer port. It shares a thread with Raft, so at most one handshake starts per `pause`. Clients are
    /// referred to `client_url`.
    #[must_use]
    pub fn for_members(self, pause: Duration, client_url: String) -> Acceptor {
        let pace = Turns::every(pause);
        let members = Some(ForMembers { pace, client_url });
        Acceptor { members, ..self }
    }

    /// Sets the configuration for new connections.
    pub fn replace(&self, config: Arc<ServerConfig>) {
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
    pub fn end_connections(&self) {
        self.endings.send_modify(|endings| *endings += 1);
    }

    /// Returns a receiver that changes at the next [`Acceptor::end_connections`].
    pub(super) fn endings(&self) -> watch::Receiver<u64> {
        self.endings.subscribe()
    }

    /// Performs the handshake. The caller must apply a timeout.
    pub(super) async fn accept(&self, socket: TcpStream) -> io::Result<Accepted> {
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
            members.pace.wait(socket.peer_addr()?.ip()).await;
        }
        let config = self.config.read().clone();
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
