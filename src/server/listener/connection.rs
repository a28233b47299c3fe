//! Sets up one connection: the handshake, the client certificate, and the service that tracks its requests.

use std::convert::Infallible;
use std::{
    future::Future,
    net::SocketAddr,
    pin::{Pin, pin},
    sync::{Arc, atomic::AtomicU64},
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::http::{
    Method, Request, Response, Version,
    header::{AUTHORIZATION, CONTENT_TYPE},
};
use bytes::Bytes;
use futures_util::TryFutureExt as _;
use futures_util::future::{self, MapOk, MaybeDone, Ready, maybe_done};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use metcd_core::state::auth::Credentials;
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::either::Either;
use tower::util::Oneshot;

use super::activity::Activity;
use super::body::{InFlight, RequestBody, ResponseBody, limit_response};
use super::budget::{self, Charge};
use super::driver::drive;
use super::holder::{Holder, SharesMemory};
use super::io::Watched;
use super::shared::ListenerShared;
use super::timeouts::{DRAIN_TIMEOUT, NO_TIMEOUT};
use super::tls::{Accepted, Acceptor, Socket, TLS_HANDSHAKE};
use super::{Remote, ServeStats, hold, problem};

/// Response extension for long-lived, low-priority responses such as watches. At most `background_turns` such connections run
/// concurrently, so that 10,000 watches woken by one change do not delay other requests. Ignored for HTTP/2, where requests share the
/// connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Background;

/// Response extension for a body that runs the handler after the headers are sent. The response gets the [`Charge`] of that handler.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HandlerInBody;

/// Response extension that overrides [`write_timeout`](super::ServeLimits::write_timeout). `None` disables the timeout. Use it only for bodies that are produced
/// on demand, so that a stalled client costs only the socket buffers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WriteTimeout(pub Option<Duration>);

/// Request extension that marks a TLS connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OverTls;

/// A connection permit, released on drop.
pub(super) struct ConnectionPermit(Option<OwnedSemaphorePermit>, Arc<ServeStats>);

impl ConnectionPermit {
    /// Returns `None` at the connection limit.
    pub(super) fn take(shared: &ListenerShared) -> Option<ConnectionPermit> {
        let permit = shared.permits.clone().try_acquire_owned().ok()?;
        shared.stats.note_opened();
        Some(ConnectionPermit(Some(permit), shared.stats.clone()))
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        // Release the permit first, so that it is available when the metric decreases.
        self.0 = None;
        self.1.note_closed();
    }
}

/// The protocols that a listening socket accepts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    /// TLS if the listener has a certificate.
    Configured,
    Plaintext,
    /// The first byte of a connection selects TLS or plaintext.
    Any,
}

/// Performs the TLS handshake. Returns `None` if the connection was rejected or closed.
async fn secure(socket: TcpStream, protocol: Protocol, remote: SocketAddr, tls: &Acceptor, shared: &ListenerShared) -> Option<Socket> {
    let shutdown = async {
        shared.draining.wait().await;
        sleep(DRAIN_TIMEOUT).await;
    };
    let accepted = tokio::select! {
        accepted = timeout(shared.limits.header_timeout, tls.accept(socket, shared.stats.http2_hold.is_active())) => accepted,
        () = shutdown => return None,
    };
    let accepted = match accepted {
        Ok(Ok(Accepted::Plain(socket))) if protocol == Protocol::Any => return Some(Either::Left(socket)),
        other => other,
    };
    let is_rejected = |error: &std::io::Error| error.kind() == std::io::ErrorKind::InvalidData;
    if (accepted.as_ref()).is_ok_and(|accepted| {
        accepted
            .as_ref()
            .map_or_else(is_rejected, |socket| matches!(socket, Accepted::Plain(_)))
    }) {
        shared.stats.note_tls_mismatch();
    }
    match accepted {
        Ok(Ok(Accepted::Served(socket))) => return Some(socket),
        Ok(Ok(Accepted::Plain(socket))) => problem::reject_plain(socket, remote, &shared.limits.member, tls).await,
        // A peer closes its connection during the handshake if this member was paused or unreachable.
        Ok(Err(error)) if is_rejected(&error) && tls.is_for_members() && tls.may_warn() => {
            tracing::warn!(
                %remote, error = %describe(&error),
                "rejected connection on peer endpoint. TLS handshake failed on the peer port: all members need the same \
                 tls.peer.secret_file, or a certificate of tls.peer.ca"
            );
        }
        Ok(Err(error)) if is_certificate_error(&error) && tls.may_warn() => {
            tracing::warn!(
                %remote, error = %describe(&error),
                "rejected connection on client endpoint: client certificate is missing or invalid"
            );
        }
        Ok(Err(error)) => tracing::debug!(%remote, %error, "TLS handshake failed"),
        Err(_elapsed) => shared.stats.note_head_timeout(),
    }
    None
}

/// rustls would print the explanation of a verifier in its debug format.
fn describe(error: &std::io::Error) -> String {
    match metcd_setup::tls::Unsupported::of_handshake(error) {
        Some(cause) => format!("invalid peer certificate: {cause}"),
        None => error.to_string(),
    }
}

fn is_certificate_error(error: &std::io::Error) -> bool {
    use tokio_rustls::rustls::Error::{InvalidCertificate, NoCertificatesPresented};
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(InvalidCertificate(_) | NoCertificatesPresented))
}

/// Serves one connection.
pub(super) async fn run_connection<S: HttpService>(
    (socket, protocol): (TcpStream, Protocol),
    mut client: Remote,
    service: S,
    _place: ConnectionPermit,
    shared: Arc<ListenerShared>,
) {
    // Read before the TLS handshake, during which the hold can end.
    let is_held = shared.stats.http2_hold.is_active();
    let Some(tls) = shared.tls.as_ref().filter(|_| protocol != Protocol::Plaintext) else {
        let mut first = [0];
        if shared.limits.detects_tls && timeout(DRAIN_TIMEOUT, socket.peek(&mut first)).await.is_ok() && first == [TLS_HANDSHAKE] {
            shared.stats.note_tls_mismatch();
        }
        return serve_http(Either::Left(socket), client, service, None, is_held, &shared).await;
    };
    let (remote, endings, monitor) = (client.addr, Some(tls.endings()), tls.monitor());
    let Some(socket) = secure(socket, protocol, remote, tls, &shared).await else {
        return;
    };
    let error = match monitor.certificate(&socket) {
        Ok(None) => return serve_http(socket, client, service, endings, is_held, &shared).await,
        Ok(Some(certificate)) => {
            let user = certificate.common_name.as_deref().filter(|_| tls.authenticates_users);
            client.certificate_user = user.map(|user| Arc::new(Credentials::certificate(user)));
            let certificate = client.certificate.insert(Arc::new(certificate)).clone();
            // A separate task keeps its timer and its channel off the path of each request.
            let mut invalid = JoinSet::from_iter([monitor.invalid(certificate)]);
            tokio::select! {
                biased;
                Some(Ok(error)) = invalid.join_next() => error,
                () = serve_http(socket, client, service, endings, is_held, &shared) => return,
            }
        }
        Err(error) => error,
    };
    if tls.may_warn() {
        tracing::warn!(%remote, %error, "client certificate has become invalid, connection closed");
    }
}

/// Serves the requests of an established connection. `endings` is set if the connection was accepted on a TLS port.
async fn serve_http<S: HttpService>(
    mut socket: Socket,
    client: Remote,
    service: S,
    endings: Option<watch::Receiver<u64>>,
    is_held: bool,
    shared: &ListenerShared,
) {
    if is_held && !Box::pin(hold::pass(&mut socket, shared)).await {
        return;
    }
    let can_be_downgraded = is_held && matches!(socket, Either::Right(_));
    let http = if can_be_downgraded {
        &shared.http_without_keep_alive
    } else {
        &shared.http
    };
    let remote = client.addr;
    let is_plain = endings.is_some() && matches!(socket, Either::Left(_));
    let _plain = is_plain.then(|| shared.stats.note_plain());
    let activity = Arc::new(Activity::new(shared.draining.clone()));
    let service = Tracked {
        inner: service,
        activity: activity.clone(),
        body_timeout: shared.limits.body_timeout,
        write_timeout: shared.limits.write_timeout,
        exposes_remote: shared.limits.expose_remote_addr || client.certificate.is_some(),
        remote: client,
        stats: shared.stats.clone(),
        member: shared.limits.member.clone(),
        secure: matches!(socket, Either::Right(_)).then_some(OverTls),
        can_be_downgraded,
    };
    let io = Watched::new(socket, activity.clone(), &shared.limits);
    let connection = http.serve_connection(TokioIo::new(io), service);
    drive(pin!(connection), remote, &activity, endings, shared).await;
}

/// Service wrapper that tracks requests in flight.
struct Tracked<S> {
    inner: S,
    activity: Arc<Activity>,
    body_timeout: Duration,
    write_timeout: Duration,
    remote: Remote,
    exposes_remote: bool,
    stats: Arc<ServeStats>,
    member: Arc<AtomicU64>,
    secure: Option<OverTls>,
    can_be_downgraded: bool,
}

/// gRPC requests have no body timeout here, because a stream can be idle for days.
fn is_grpc(request: &Request<Incoming>) -> bool {
    let content_type = request.headers().get(CONTENT_TYPE);
    request.version() == Version::HTTP_2 && content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// The response of the service, or the rejection of the listener.
type Reply<B> = Response<http_body_util::Either<B, Full<Bytes>>>;
type Served<S, B> = MapOk<Oneshot<S, Request<RequestBody>>, fn(Response<B>) -> Reply<B>>;
type Rejected<B> = Ready<Result<Reply<B>, Infallible>>;

impl<S: HttpService> hyper::service::Service<Request<Incoming>> for Tracked<S> {
    type Response = Response<ResponseBody<http_body_util::Either<S::Body, Full<Bytes>>>>;
    type Error = std::convert::Infallible;
    type Future = TrackedFuture<future::Either<Served<S, S::Body>, Rejected<S::Body>>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        let in_flight = InFlight::begin(&self.activity);
        let may_be_open_ended = request.version() == Version::HTTP_10 && request.method() != Method::HEAD;
        let body_timeout = if is_grpc(&request) { NO_TIMEOUT } else { self.body_timeout };
        let mut request = request.map(|body| RequestBody::new(body, body_timeout, self.activity.clone()));
        // Some credentials are valid only from a loopback address.
        if self.exposes_remote || self.stats.exposes_addresses() || request.headers().contains_key(AUTHORIZATION) {
            request.extensions_mut().insert(self.remote.clone());
        }
        if let Some(listener) = self.remote.listener {
            request.extensions_mut().insert(listener);
        }
        if let Some(secure) = self.secure {
            request.extensions_mut().insert(secure);
        }
        if self.can_be_downgraded && request.version() != Version::HTTP_2 {
            request.extensions_mut().insert(hold::Downgraded);
        }
        // The target that hyper has parsed can lack a part of what the client has sent.
        let reply = if request.version() == Version::HTTP_2 || self.activity.take_approval() {
            let served: fn(Response<S::Body>) -> Reply<S::Body> = |response| response.map(http_body_util::Either::Left);
            future::Either::Left(Oneshot::new(self.inner.clone(), request).map_ok(served))
        } else {
            future::Either::Right(future::ok(problem::invalid_target(&self.member).map(http_body_util::Either::Right)))
        };
        TrackedFuture {
            inner: maybe_done(reply),
            in_flight: Some(in_flight),
            charge: None,
            activity: self.activity.clone(),
            write_timeout: self.write_timeout,
            may_be_open_ended,
            address: self.remote.addr.ip(),
        }
    }
}

pin_project_lite::pin_project! {
    /// Response future that moves the in-flight guard into the response body.
    struct TrackedFuture<F: Future> {
        #[pin]
        inner: MaybeDone<F>,
        in_flight: Option<InFlight>,
        charge: Option<Charge>,
        activity: Arc<Activity>,
        write_timeout: Duration,
        may_be_open_ended: bool,
        address: std::net::IpAddr,
    }
}

impl<F, B, E> Future for TrackedFuture<F>
where
    F: Future<Output = Result<Response<B>, E>>,
    B: axum::body::HttpBody,
{
    type Output = Result<Response<ResponseBody<B>>, E>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut this = self.project();
        let connection = (*this.address, this.activity.clone());
        let poll = || budget::with_attached(this.charge, || this.inner.as_mut().poll(cx));
        ready!(super::remote::CONNECTION.sync_scope(connection, poll));
        // In its next poll, hyper reads the rest of a dropped body if it has arrived, and otherwise decides to close the connection. The
        // response must announce that.
        if this.activity.body_dropped.take() {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        // Both are present because a future is not polled after completion.
        let (Some(response), Some(in_flight)) = (this.inner.take_output(), this.in_flight.take()) else {
            return Poll::Pending;
        };
        let response = response?;
        let charge = this.charge.take();
        if let Some(charge) = &charge {
            if let Some(bytes) = response.body().size_hint().exact() {
                charge.resize(bytes);
            }
            charge.note_poll(true);
        }
        let timeout = match response.extensions().get() {
            Some(WriteTimeout(timeout)) => timeout.unwrap_or(NO_TIMEOUT),
            None => *this.write_timeout,
        };
        let holder = response.extensions().get::<SharesMemory>().map(|_| Arc::<Holder>::default());
        limit_response(this.activity, timeout, charge.as_ref(), holder.as_ref());
        let late_timeout = response.extensions().get::<HandlerInBody>().map(|_| timeout);
        if !this.activity.http2.is_set() {
            this.activity.answered.set(true);
            this.activity.needs_client.set(false);
            this.activity.background.set(response.extensions().get::<Background>().is_some());
            let has_end = !*this.may_be_open_ended || response.body().size_hint().exact().is_some();
            this.activity.open_ended.set(!has_end);
        }
        Poll::Ready(Ok(
            response.map(|body| ResponseBody::new(body, in_flight, charge, holder, late_timeout))
        ))
    }
}

/// A service that a listener can serve, for example an axum `Router`.
pub trait HttpService:
    tower::Service<Request<RequestBody>, Response = Response<Self::Body>, Error = Infallible, Future: Send + 'static> + Clone + Send + 'static
{
    /// Type of the response body.
    type Body: axum::body::HttpBody<Data = Bytes, Error: Into<axum::BoxError>> + Send + 'static;
}

impl<S, B> HttpService for S
where
    S: tower::Service<Request<RequestBody>, Response = Response<B>, Error = Infallible, Future: Send + 'static> + Clone + Send + 'static,
    B: axum::body::HttpBody<Data = Bytes, Error: Into<axum::BoxError>> + Send + 'static,
{
    type Body = B;
}
