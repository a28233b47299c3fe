//! The connection layer of both listeners: accept, HTTP/1.1 and HTTP/2, timeouts and shutdown.
//!
//! axum's server has no timeouts or limits, so this module drives hyper directly. [`timeouts`], [`body`], [`stream`], [`io`], [`problem`]
//! and [`framing`] describe what they add to hyper and tower-http.
//!
//! Invariants:
//! - Requests reach hyper unchanged, except for a malformed `:authority` ([`authority`]).
//! - The first HTTP/1 request headers or the HTTP/2 preface must arrive within `header_timeout` after accept. Later HTTP/1 headers have the
//!   same limit, measured from their first byte.
//! - An idle HTTP/1 connection is closed after `idle_timeout`. An HTTP/2 connection is closed only if it ignores pings for `idle_timeout`,
//!   because gRPC clients connect in advance and a paused client must keep its watches.
//! - A response that is not read for `write_timeout` (or its [`WriteTimeout`]) is aborted. HTTP/2 resets only that stream.
//! - A stuck client cannot hold the memory for which other requests wait ([`budget`], [`holder`]).
//! - A request body that stalls for `body_timeout` fails in the handler ([`is_body_timeout`]). gRPC requests are exempt, as are HTTP/1
//!   requests whose response has started.
//! - At most `max_connections` are served, and none above the [`OpenFiles`] limit. Excess connections get `429`, so health checks fail
//!   immediately instead of waiting in the backlog.
//! - While authentication is enabled, anonymous clients or one user cannot hold all connections ([`slots`]).
//! - The backlog of an HTTP/2 client after a pause does not close its connection ([`frames`], [`pacing`]).
//! - A connection to an unreachable client is closed after [`TCP_USER_TIMEOUT`].
//! - An incomplete close-delimited response (HTTP/1.0 without a length) ends with a TCP reset, even if the process is killed.
//! - A half-closed HTTP/1 connection still gets its response, except for a watch or a lock. It is closed after `half_closed_timeout`
//!   without a write.
//! - A member that has not joined its cluster can delay the HTTP/2 handshake ([`hold`]).
//! - If `accept` fails for lack of descriptors, the listener waits before it retries.
//! - At shutdown, the backlog is accepted and all requests that were already sent are served. HTTP/2 connections get GOAWAY. Remaining
//!   connections are aborted after `shutdown_grace`. [`serve`] returns when all connections are closed.

mod activity;
mod authority;
mod body;
mod budget;
mod connection;
mod date;
mod driver;
mod frames;
mod framing;
pub(crate) mod fuzzing;
mod hold;
mod holder;
mod io;
mod limits;
mod listening;
mod others;
mod pacing;
mod problem;
mod remote;
mod shared;
mod slots;
mod stats;
mod stream;
mod timeouts;
mod tls;
mod turns;

use std::future::Future;
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use body::is_body_timeout;
pub(crate) use budget::{Admission, Charge, ResponseBudget, charge_compression};
pub(crate) use connection::{Background, HandlerInBody, HttpService, OverTls, WriteTimeout};
use connection::{ConnectionPermit, Protocol, run_connection};
use futures_util::FutureExt as _;
use futures_util::future::join_all;
pub(crate) use hold::Downgraded;
pub(crate) use holder::{SharedCharge, SharesMemory};
use http_body_util::BodyExt as _;
use hyper_util::{rt::TokioTimer, server::conn::auto};
use io::TCP_USER_TIMEOUT;
use limits::background_turns;
pub use limits::{OpenFiles, ServeLimits};
pub(crate) use listening::{Listening, LocalListener, SocketFile, bind_dual_stack, bind_tcp};
use metcd_storage::linux::set_user_timeout;
pub(crate) use remote::Remote;
pub(crate) use remote::{begin_health_check, cancel_at_half_close, client_address, end_health_check};
use shared::ListenerShared;
pub(crate) use slots::Slot;
use slots::Slots;
use socket2::{SockRef, TcpKeepalive};
pub use stats::ServeStats;
use stream::Streams;
pub(crate) use tls::Acceptor;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Semaphore,
    task::unconstrained,
    time::{Instant, sleep, timeout},
};

/// Serves until `shutdown` resolves and all connections are closed. The module documentation lists the limits.
pub async fn serve<S: HttpService>(
    listener: TcpListener,
    tls: Option<Arc<Acceptor>>,
    service: S,
    limits: ServeLimits,
    stats: Arc<ServeStats>,
    shutdown: impl Future<Output = ()>,
) {
    let listeners = vec![Listener {
        socket: listener,
        is_plaintext: false,
    }];
    serve_all(listeners, tls, service, limits, stats, shutdown).await;
}

/// A listening socket.
pub(crate) struct Listener<S = TcpListener> {
    pub socket: S,
    /// The socket serves plaintext even if the other sockets use TLS.
    pub is_plaintext: bool,
}

/// Like [`serve`], for several sockets that share the limits. `listeners` must not be empty.
pub(crate) async fn serve_all<S: HttpService>(
    listeners: Vec<Listener<impl Into<Listening>>>,
    tls: Option<Arc<Acceptor>>,
    service: S,
    limits: ServeLimits,
    stats: Arc<ServeStats>,
    shutdown: impl Future<Output = ()>,
) {
    let shared = listener_state(tls, limits, stats);
    let listeners = Vec::from_iter(listeners.into_iter().map(|listener| Listener::<Listening> {
        socket: listener.socket.into(),
        is_plaintext: listener.is_plaintext,
    }));
    let accept = |service: S| join_all(listeners.iter().map(|listener| accept_all(listener, service.clone(), &shared)));
    tokio::select! {
        biased;
        () = shutdown => {}
        _ = accept(service.clone()) => {}
    }
    // Closing a socket would reset the connections in its backlog.
    let _ = timeout(LAST_ACCEPTS, accept(service.clone())).await;
    let deadline = Instant::now() + BACKLOG_WITHIN;
    for listener in listeners {
        accept_backlog(listener, service.clone(), &shared, deadline).await;
    }
    drain(&shared).await;
}

fn listener_state(tls: Option<Arc<Acceptor>>, limits: ServeLimits, stats: Arc<ServeStats>) -> Arc<ListenerShared> {
    let mut http_without_keep_alive = http_builder(&limits, &stats);
    http_without_keep_alive.http1().keep_alive(false);
    Arc::new(ListenerShared {
        http_without_keep_alive,
        http: http_builder(&limits, &stats),
        permits: Arc::new(Semaphore::new(limits.max_connections.min(Semaphore::MAX_PERMITS))),
        lingering: Arc::new(Semaphore::new(problem::MAX_LINGERING)),
        turns: Semaphore::new(background_turns()),
        draining: Arc::default(),
        slots: Slots::new(
            limits
                .max_connections
                .min(usize::try_from(limits.open_files.serving).unwrap_or(usize::MAX)),
        ),
        tls,
        stats,
        limits,
    })
}

/// Time at shutdown in which the runtime learns of the latest connections.
const LAST_ACCEPTS: Duration = Duration::from_millis(5);
/// Time limit for the rest of the backlog, which a flood of connections would never leave empty.
const BACKLOG_WITHIN: Duration = Duration::from_secs(1);
/// The connections that Linux queues by default. They are accepted after the time limit too, because a starved process needs longer.
const BACKLOG_CONNECTIONS: usize = 4097;

impl Listener<Listening> {
    fn local(&self, limits: &ServeLimits) -> Option<LocalListener> {
        let is_marked = |local: &LocalListener| *local == LocalListener::Socket || limits.marks_loopback;
        self.socket.local().filter(is_marked)
    }

    fn protocol(&self) -> Protocol {
        match self.socket {
            _ if self.is_plaintext => Protocol::Plaintext,
            Listening::Mixed(_) => Protocol::Any,
            Listening::Tcp(_) | Listening::Unix(_) => Protocol::Configured,
        }
    }
}

/// Accepts the queued connections, and closes the socket.
async fn accept_backlog<S: HttpService>(listener: Listener<Listening>, service: S, shared: &Arc<ListenerShared>, deadline: Instant) {
    let local = listener.local(&shared.limits);
    let mut accepted = 0;
    // Without `unconstrained`, the end of the task's budget would look like an empty queue.
    while (accepted < BACKLOG_CONNECTIONS || Instant::now() < deadline)
        && let Some(Ok((stream, remote))) = unconstrained(listener.socket.accept()).now_or_never()
    {
        start_connection(stream, remote, local, listener.protocol(), service.clone(), shared).await;
        accepted += 1;
    }
}

/// Accepts connections until it is dropped. Errors of a single connection are ignored. If descriptors or memory run out, it sleeps to avoid
/// a busy loop.
async fn accept_all<S: HttpService>(listener: &Listener<Listening>, service: S, shared: &Arc<ListenerShared>) {
    use std::io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset, Interrupted};
    let local = listener.local(&shared.limits);
    let protocol = listener.protocol();
    loop {
        match listener.socket.accept().await {
            Ok((stream, remote)) => start_connection(stream, remote, local, protocol, service.clone(), shared).await,
            Err(err) if matches!(err.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset | Interrupted) => {}
            Err(err) => {
                shared.stats.note_accept_error();
                tracing::warn!(error = %err, "cannot accept a connection, retrying in 100 ms");
                sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

async fn start_connection<S: HttpService>(
    stream: TcpStream,
    remote: SocketAddr,
    local: Option<LocalListener>,
    protocol: Protocol,
    service: S,
    shared: &Arc<ListenerShared>,
) {
    let open_files = u64::try_from(stream.as_raw_fd()).unwrap_or_default();
    if open_files >= shared.limits.open_files.answering {
        return problem::reject_immediately(&stream, shared);
    }
    let mut permit = if open_files < shared.limits.open_files.serving {
        ConnectionPermit::take(shared)
    } else {
        None
    };
    if permit.is_none() && shared.stats.has_authentication() {
        permit = shared
            .slots
            .evict(shared.stats.view().open)
            .await
            .and_then(|()| ConnectionPermit::take(shared));
    }
    let Some(permit) = permit else {
        return problem::reject(stream, shared);
    };
    // A response is one write, so Nagle's algorithm would only add latency. The options fail only on a broken or a Unix socket.
    let _ = stream.set_nodelay(true);
    let _ = SockRef::from(&stream).set_tcp_keepalive(&keepalive());
    set_user_timeout(&stream, TCP_USER_TIMEOUT);
    shared.slots.spawn(|slot| {
        run_connection(
            (stream, protocol),
            Remote::new(remote, local, slot),
            service,
            permit,
            shared.clone(),
        )
    });
}

/// Detects the dead peer of an idle connection after two minutes.
fn keepalive() -> TcpKeepalive {
    TcpKeepalive::new()
        .with_time(Duration::from_secs(60))
        .with_interval(Duration::from_secs(15))
        .with_retries(4)
}

/// Signals shutdown to all connections and waits for them. Each connection aborts itself after the grace period.
async fn drain(shared: &ListenerShared) {
    let _ = shared.draining.set(());
    let all = u32::try_from(shared.limits.max_connections).unwrap_or(u32::MAX);
    let mut gone = pin!(shared.permits.acquire_many(all));
    if timeout(shared.limits.shutdown_grace, gone.as_mut()).await.is_err() {
        let left = shared.stats.view().open;
        tracing::warn!(
            connections = left,
            "shutdown grace period expired, aborting the remaining connections"
        );
        let _ = gone.await;
    }
}

/// The HTTP/1 read buffer in multiples of `max_header_bytes`.
const HEADER_BUFFER_FACTOR: usize = 4;

/// Limit for the unread request data of an HTTP/2 connection. h2 derives its limit of small unread frames from it: about 33,000.
const CONNECTION_WINDOW: u32 = 16 << 20;

/// Configures hyper. Its HTTP/1 header timer is disabled; see [`timeouts`].
fn http_builder(limits: &ServeLimits, stats: &Arc<ServeStats>) -> auto::Builder<Streams> {
    let mut builder = auto::Builder::new(Streams(stats.clone()));
    // The read buffer limits the headers and the size of body chunks. hyper panics below 8 KiB. It reports any overflow as 431, so the
    // buffer is larger than the limit to distinguish a long target (414).
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(None)
        .half_close(true)
        .max_buf_size((HEADER_BUFFER_FACTOR * limits.max_header_bytes).max(8 * 1024));
    // The client has the rest of `idle_timeout` to acknowledge a ping, which tolerates pauses.
    let ping_interval = limits.idle_timeout / 8;
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(ping_interval)
        .keep_alive_timeout(limits.idle_timeout - ping_interval)
        .max_concurrent_streams(limits.max_streams)
        // The same margin applies here, because hyper rejects larger headers without a problem document.
        .max_header_list_size(u32::try_from(HEADER_BUFFER_FACTOR * limits.max_header_bytes).unwrap_or(u32::MAX))
        .max_frame_size(frames::MAX_PAYLOAD_BYTES as u32)
        .initial_connection_window_size(CONNECTION_WINDOW)
        // Normal clients reach both limits: calls expire during a pause, and messages arrive for streams that have just failed.
        // `pacing` bounds the work and memory of resets instead. h2 remembers its own resets for 5 s, up to twice `max_streams`.
        .max_pending_accept_reset_streams(usize::MAX)
        .max_local_error_reset_streams(None);
    builder
}

/// Reads a request body of at most `max_bytes` into a new buffer, which does not keep hyper's read buffer alive.
pub(crate) async fn read_body<B>(body: B, max_bytes: usize) -> Result<bytes::Bytes, ReadBodyError<B::Error>>
where
    B: axum::body::HttpBody<Data = bytes::Bytes> + Unpin,
{
    let mut body = body;
    let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    if announced > max_bytes {
        return Err(ReadBodyError::TooLarge);
    }
    // `Content-Length` is untrusted, so a large buffer grows as data arrives.
    let mut buffer = Vec::with_capacity(announced.min(256 * 1024));
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame.map_err(ReadBodyError::Broken)?.into_data() else {
            continue;
        };
        if buffer.len() + data.len() > max_bytes {
            return Err(ReadBodyError::TooLarge);
        }
        buffer.extend_from_slice(&data);
    }
    Ok(buffer.into())
}

/// Error of [`read_body`].
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadBodyError<E> {
    /// The body exceeds the limit.
    #[error("the body is too large")]
    TooLarge,
    /// The connection failed or timed out.
    #[error("the body was aborted")]
    Broken(E),
}

#[cfg(test)]
mod tests;
