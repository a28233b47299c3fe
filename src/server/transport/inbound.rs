//! [`PeerServer`]: the `Router` and the handlers of the peer port.

use std::{
    convert::Infallible,
    fmt::Display,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use axum::{
    Router,
    body::{Body, HttpBody},
    extract::{FromRequestParts, State},
    http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header, request::Parts},
    response::IntoResponse,
    routing::{get, post},
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use metcd_core::replica::{LeaderError, LeaderReply, LeaderRequest};
use metcd_core::sender::{StreamKind, TransportLimits};
use metcd_setup::config::advice::MEMBER_UPDATE;
use metcd_setup::tls::ClientCertificate;
use reqwest::Url;
use serde_json::json;

use super::addresses::{SUCCESSION, WRONG_RECEIVER};
use super::checksum::{self, Corrupted, OLD_RELEASE, UPGRADE_STEP};
use super::duplex::{self, Frame, FrameError};
use super::snapshot_in::{ReceiveError, Receiver};
use super::stream::RejectionLog;
use super::wire::{self, Addressing};
use super::{Busy, Identity, OUTDATED, PeerRejection, PeerService, SenderIdentity, Transport, ride, validate};
use crate::listener::{ReadBodyError, Remote, read_body};

/// Maximum body size of `POST /raft/call`.
const MAX_CALL_BYTES: usize = 1 << 20;
/// Time without a response after which a peer is notified that this member cannot reach it.
const UNREACHED_AFTER: Duration = Duration::from_millis(500);
/// Maximum timeout of a relayed request.
const MAX_CALL_DEADLINE: Duration = Duration::from_secs(600);
/// Time for which the first result of a batch of renewals waits for the others.
const WAIT_FOR_BATCH: Duration = Duration::from_millis(250);

pub(super) type PeerResponse = Response<Body>;

/// The response to a batch that was queued.
struct Receipt {
    /// Piggybacked messages.
    ride: Bytes,
    /// The time for which this member has been unable to reach the sender, or 0.
    unreached_ms: u32,
}

/// The peer listener's service. Cheap to clone.
#[derive(Clone)]
pub(crate) struct PeerServer {
    router: Router,
    member: u64,
}

struct Inner {
    service: Arc<dyn PeerService>,
    identity: Identity,
    limits: TransportLimits,
    snapshots: Receiver,
    rejections: RejectionLog,
    /// Source of piggybacked messages.
    transport: Option<Transport>,
}

/// Error code for an unknown path, typically from a client that connects to the peer port.
const UNKNOWN_ROUTE: &str = "unknown_route";

/// An error response.
pub(super) struct Problem {
    status: StatusCode,
    code: &'static str,
    detail: String,
    /// The allowed method, for status `405`.
    allow: Option<Method>,
}

impl Problem {
    pub(super) fn new(status: StatusCode, code: &'static str, detail: impl Display) -> Problem {
        Problem {
            status,
            code,
            detail: detail.to_string(),
            allow: None,
        }
    }

    pub(super) fn unknown_route() -> Problem {
        let detail = "this is the listener for other members; clients are served at listen.client (port 3379 unless configured)";
        Problem::new(StatusCode::NOT_FOUND, UNKNOWN_ROUTE, detail)
    }

    fn document(&self) -> serde_json::Value {
        tracing::debug!(
            status = self.status.as_u16(), code = self.code, detail = %self.detail,
            "peer request rejected"
        );
        let Problem { status, code, detail, .. } = self;
        let title = status.canonical_reason().unwrap_or("Error");
        let mut document = json!({ "type": "about:blank", "title": title, "status": status.as_u16(), "detail": detail, "code": code });
        if *code == UNKNOWN_ROUTE {
            // Signal to a client at the wrong port that its request had no effect.
            document["outcome"] = "not_applied".into();
        }
        document
    }

    pub(super) fn response(&self) -> PeerResponse {
        let mut answer = json_response(self.status, &self.document());
        answer
            .headers_mut()
            .insert(header::CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        if let Some(allow) = self.allow.as_ref().and_then(|method| HeaderValue::from_str(method.as_str()).ok()) {
            answer.headers_mut().insert(header::ALLOW, allow);
        }
        answer
    }

    fn only(method: Method) -> Problem {
        let detail = format!("only {method} is allowed for this path");
        Problem {
            allow: Some(method),
            ..Problem::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", detail)
        }
    }

    fn invalid(detail: impl Display) -> Problem {
        Problem::new(StatusCode::BAD_REQUEST, "invalid_request", detail)
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> PeerResponse {
        self.response()
    }
}

impl From<PeerRejection> for Problem {
    fn from(PeerRejection { code, detail }: PeerRejection) -> Self {
        Problem::new(StatusCode::PRECONDITION_FAILED, code, detail)
    }
}

impl From<Busy> for Problem {
    fn from(busy: Busy) -> Self {
        Problem::new(StatusCode::TOO_MANY_REQUESTS, "overloaded", busy)
    }
}

impl From<ReceiveError> for Problem {
    fn from(err: ReceiveError) -> Self {
        let (status, code) = match &err {
            ReceiveError::Occupied | ReceiveError::Busy => (StatusCode::TOO_MANY_REQUESTS, "overloaded"),
            ReceiveError::Malformed(_) | ReceiveError::Invalid(_) | ReceiveError::Broken(_) => (StatusCode::BAD_REQUEST, "invalid_request"),
            ReceiveError::Corrupt(_) => (StatusCode::UNPROCESSABLE_ENTITY, "corrupt_snapshot"),
            ReceiveError::Stalled(_) => (StatusCode::REQUEST_TIMEOUT, "request_timeout"),
            ReceiveError::Io(err) if metcd_storage::disk::is_full(err) => (StatusCode::INSUFFICIENT_STORAGE, "disk_full"),
            ReceiveError::Io(_) => (StatusCode::INTERNAL_SERVER_ERROR, "internal"),
        };
        Problem::new(status, code, err)
    }
}

impl PeerServer {
    /// Serves `service` as `identity`. If `transport` is given, its control messages can be piggybacked on responses.
    pub(crate) fn new(
        service: Arc<dyn PeerService>,
        identity: Identity,
        limits: TransportLimits,
        transport: Option<Transport>,
    ) -> PeerServer {
        let member = identity.member;
        let inner = Inner {
            service,
            identity,
            limits,
            snapshots: Receiver::new(),
            rejections: RejectionLog::default(),
            transport,
        };
        let only_get = async || Problem::only(Method::GET);
        let router = Router::new()
            .route("/raft", post(messages))
            .route("/raft/stream", post(message_stream))
            .route("/raft/call", post(call))
            .route("/raft/snapshot", post(snapshot))
            .method_not_allowed_fallback(async || Problem::only(Method::POST))
            .route("/raft/members", get(members).head(only_get).fallback(only_get))
            .fallback(async || Problem::unknown_route())
            .with_state(Arc::new(inner));
        PeerServer { router, member }
    }
}

impl<B> tower::Service<Request<B>> for PeerServer
where
    B: HttpBody<Data = Bytes> + Send + 'static,
    B::Error: Into<axum::BoxError>,
{
    type Response = PeerResponse;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<PeerResponse, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let member = self.member;
        let response = self.router.call(request);
        Box::pin(async move {
            let Ok(response) = response.await;
            if response.status().is_success() {
                return Ok(response);
            }
            Ok(signed(response, member))
        })
    }
}

/// A member that can send messages to this member (rule 27).
struct Sender(Addressing);

impl FromRequestParts<Arc<Inner>> for Sender {
    type Rejection = Problem;

    async fn from_request_parts(head: &mut Parts, inner: &Arc<Inner>) -> Result<Sender, Problem> {
        let addressing = addressing_of(head)?;
        inner.admit(&addressing, head)?;
        Ok(Sender(addressing))
    }
}

fn addressing_of(head: &Parts) -> Result<Addressing, Problem> {
    Addressing::parse(&head.headers).ok_or_else(|| Problem::invalid("the metcd-peer header is missing, malformed or corrupted"))
}

/// `POST /raft`
async fn messages(State(inner): State<Arc<Inner>>, Sender(addressing): Sender, request: Request<Body>) -> Result<PeerResponse, Problem> {
    let (head, body) = request.into_parts();
    inner.take_messages(addressing.from, &head.headers, body).await
}

/// `POST /raft/stream`
async fn message_stream(State(inner): State<Arc<Inner>>, Sender(addressing): Sender, head: Parts, body: Body) -> PeerResponse {
    inner.take_duplex(addressing, head, body)
}

/// `POST /raft/call`
async fn call(
    State(inner): State<Arc<Inner>>,
    Sender(addressing): Sender,
    headers: HeaderMap,
    body: Body,
) -> Result<PeerResponse, Problem> {
    inner.relay(addressing.from, &headers, body).await
}

/// `POST /raft/snapshot`
async fn snapshot(State(inner): State<Arc<Inner>>, Sender(addressing): Sender, headers: HeaderMap, body: Body) -> Result<(), Problem> {
    let ends = (addressing.from, inner.identity.member);
    let idle_timeout = inner.limits.snapshot_idle_timeout;
    Ok(inner.snapshots.receive(&inner.service, ends, &headers, body, idle_timeout).await?)
}

/// `GET /raft/members`
async fn members(State(inner): State<Arc<Inner>>, head: Parts) -> Result<PeerResponse, Problem> {
    // The cluster ID is sufficient: an initial member with an empty data directory uses this route to check whether its ID is taken.
    let addressing = addressing_of(&head)?;
    inner.check_origin(&addressing, &head)?;
    // Receiver 0 matches any member.
    if addressing.to != 0 {
        inner.check_receiver(&addressing)?;
    }
    Ok(signed(
        json_response(StatusCode::OK, &inner.service.members()),
        inner.identity.member,
    ))
}

impl Inner {
    /// Checks the certificate and the cluster of the sender.
    fn check_origin(&self, addressing: &Addressing, head: &Parts) -> Result<(), PeerRejection> {
        if let Some(certificate) = certificate_with_names(&head.extensions) {
            self.check_certificate(addressing, certificate)?;
        }
        self.check_cluster(addressing)
    }

    /// Checks that the sender can send messages to this member.
    fn admit(&self, addressing: &Addressing, head: &Parts) -> Result<(), Problem> {
        // This check notes the contact of another cluster, also of an old release.
        self.check_origin(addressing, head)?;
        // The later checks can stop either member. A 400 stops no release.
        if checksum::is_from_old_release(&head.headers) {
            self.rejections.note(addressing.from, OLD_RELEASE, UPGRADE_STEP);
            return Err(Problem::new(StatusCode::BAD_REQUEST, OLD_RELEASE, UPGRADE_STEP));
        }
        self.check_sender(addressing)?;
        Ok(self.check_own_boot(addressing, &head.headers)?)
    }

    /// A CA can also sign certificates of clients and of other members. The certificate must therefore be valid for the registered or the
    /// configured host of the sender. Only a sender without a known address can use the URL that it advertises.
    fn check_certificate(&self, addressing: &Addressing, certificate: &ClientCertificate) -> Result<(), PeerRejection> {
        let sender = &addressing.sender();
        let is_valid = |url: &Url| url.host_str().is_some_and(|host| certificate.identifies_peer(host));
        let mut known = None;
        // The same ID in another cluster is another member.
        if let Some(transport) = &self.transport
            && sender.cluster_id == self.identity.cluster_id
        {
            known = transport.has_address(sender.member, is_valid);
        }
        if known.unwrap_or_else(|| is_valid_for_sender(certificate, sender)) {
            return Ok(());
        }
        let detail = format!(
            "the certificate of the sender is not valid for the peer URL of member {}. If the member has moved, run {MEMBER_UPDATE}",
            sender.member
        );
        let code = "certificate_mismatch";
        self.note(addressing, PeerRejection { code, detail })
    }

    fn check_cluster(&self, addressing: &Addressing) -> Result<(), PeerRejection> {
        let (theirs, own) = (addressing.cluster_id, self.identity.cluster_id);
        if theirs == own {
            return Ok(());
        }
        let detail = format!(
            "member {} belongs to cluster {own:016x}, the sender to {theirs:016x}",
            self.identity.member
        );
        self.service.foreign_request(&addressing.sender(), addressing.to);
        let code = "cluster_mismatch";
        match addressing.to {
            // The rejection tells a probing member the cluster ID, so it is no sign of a fault.
            0 => Err(PeerRejection { code, detail }),
            _ => self.note(addressing, PeerRejection { code, detail }),
        }
    }

    fn check_receiver(&self, addressing: &Addressing) -> Result<(), PeerRejection> {
        if addressing.to == self.identity.member {
            return Ok(());
        }
        let (code, cause) = match self.service.may_succeed(addressing.to) {
            true => (SUCCESSION, "a new member has this address"),
            false => (WRONG_RECEIVER, "a peer URL is wrong"),
        };
        let detail = format!("this is member {}, not {}: {cause}", self.identity.member, addressing.to);
        self.note(addressing, PeerRejection { code, detail })
    }

    fn check_sender(&self, addressing: &Addressing) -> Result<(), PeerRejection> {
        self.check_receiver(addressing)?;
        if addressing.from == self.identity.member {
            let detail = format!("the sender uses this member's ID {}", addressing.from);
            return self.note(
                addressing,
                PeerRejection {
                    code: "unknown_member",
                    detail,
                },
            );
        }
        self.service
            .admit(&addressing.sender())
            .or_else(|rejection| self.note(addressing, rejection))?;
        if let Some(transport) = &self.transport {
            transport.note_request(&addressing.sender());
        }
        Ok(())
    }

    /// Rejects the request and stops this member if the sender has seen a later boot, or a different boot with the same count.
    fn check_own_boot(&self, addressing: &Addressing, headers: &HeaderMap) -> Result<(), PeerRejection> {
        if !wire::number(headers, wire::RECEIVER_BOOT).is_some_and(|known| self.service.end_if_outdated(known)) {
            return Ok(());
        }
        let detail = format!(
            "member {} runs on an older copy of its data directory and is stopping",
            self.identity.member
        );
        self.note(addressing, PeerRejection { code: OUTDATED, detail })
    }

    fn note(&self, addressing: &Addressing, rejection: PeerRejection) -> Result<(), PeerRejection> {
        self.rejections.note(addressing.from, rejection.code, &rejection.detail);
        Err(rejection)
    }

    /// Reads a body into a dedicated buffer, because entries reference it for as long as Raft keeps them.
    async fn read_verified(&self, from: u64, headers: &HeaderMap, body: Body, max_bytes: usize) -> Result<Bytes, Problem> {
        let body = read_body(body, max_bytes).await.map_err(body_problem)?;
        if checksum::verify_body(headers, &body).is_err() {
            self.rejections.note(from, checksum::MISMATCH, &Corrupted.to_string());
            return Err(Problem::new(StatusCode::BAD_REQUEST, checksum::MISMATCH, Corrupted));
        }
        Ok(body)
    }

    async fn take_messages(&self, from: u64, headers: &HeaderMap, body: Body) -> Result<PeerResponse, Problem> {
        let body = self.read_verified(from, headers, body, self.limits.max_body_bytes).await?;
        let expects_response = self.take_batch(from, &body)?;
        let Receipt { ride, unreached_ms } = self.receipt(from, stream_of(headers), expects_response).await;
        let mut answer = self.messages_response(from, ride.clone().into(), unreached_ms);
        checksum::add_for_body(answer.headers_mut(), &ride);
        Ok(answer)
    }

    /// Admits the sender again for each batch, because it can be removed during the request.
    fn take_duplex(self: &Arc<Self>, addressing: Addressing, head: Parts, body: Body) -> PeerResponse {
        let from = addressing.from;
        let inner = self.clone();
        let kind = stream_of(&head.headers);
        let take = move |frame: Result<Frame, FrameError>| {
            let Frame { number, body, .. } = frame.inspect_err(|error| inner.note_invalid_frame(from, error)).ok()?;
            let taken = inner.admit(&addressing, &head).and_then(|()| inner.take_batch(from, &body));
            let inner = inner.clone();
            Some(async move {
                match taken {
                    Ok(expects_response) => {
                        let receipt = inner.receipt(from, kind, expects_response).await;
                        Frame {
                            number,
                            status: StatusCode::OK.as_u16(),
                            unreached_ms: receipt.unreached_ms,
                            body: receipt.ride,
                        }
                    }
                    Err(problem) => Frame {
                        number,
                        status: problem.status.as_u16(),
                        unreached_ms: 0,
                        body: problem.document().to_string().into(),
                    },
                }
            })
        };
        let results = duplex::answer(body, self.limits.max_body_bytes, self.service.stopped(), take);
        self.messages_response(from, results, 0)
    }

    fn note_invalid_frame(&self, from: u64, error: &FrameError) {
        let code = match error {
            FrameError::Corrupted(_) => checksum::MISMATCH,
            FrameError::TooLarge(_) => "request_too_large",
        };
        self.rejections.note(from, code, &error.to_string());
    }

    /// Queues the messages of a batch, and returns whether Raft responds to them.
    fn take_batch(&self, from: u64, body: &Bytes) -> Result<bool, Problem> {
        if let Some(link) = self.transport.as_ref().and_then(|transport| transport.link(from)) {
            link.note_received(body.len());
        }
        let messages = wire::decode_batch(body).map_err(Problem::invalid)?;
        validate::check_batch(&messages, from, self.identity.member).map_err(Problem::invalid)?;
        let expects_response = ride::expects_response(&messages);
        self.service.step(from, messages)?;
        Ok(expects_response)
    }

    /// Waits briefly for messages to piggyback if Raft responds to the batch.
    async fn receipt(&self, from: u64, kind: StreamKind, expects_response: bool) -> Receipt {
        let transport = self.transport.as_ref();
        let ride = match transport.filter(|_| expects_response).and_then(|transport| transport.link(from)) {
            Some(link) => link.rides.wait(kind).await,
            None => Bytes::new(),
        };
        let fails_for = transport.and_then(|transport| transport.fails_for(from));
        let age = fails_for.filter(|age| *age >= UNREACHED_AFTER).unwrap_or_default();
        let unreached_ms = u32::try_from(age.as_millis()).unwrap_or(u32::MAX);
        Receipt { ride, unreached_ms }
    }

    /// Returns a response with the headers that identify this member as the sender of its messages.
    fn messages_response(&self, from: u64, body: Body, unreached_ms: u32) -> PeerResponse {
        let mut answer = Response::new(body);
        let headers = answer.headers_mut();
        *headers = wire::own_headers(&self.identity, from);
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
        if unreached_ms > 0 {
            headers.insert(wire::UNREACHED_MS, unreached_ms.into());
        }
        checksum::add_for_headers(headers);
        answer
    }

    async fn relay(&self, from: u64, headers: &HeaderMap, body: Body) -> Result<PeerResponse, Problem> {
        let deadline_ms = wire::number(headers, wire::DEADLINE_MS);
        let deadline = Duration::from_millis(deadline_ms.ok_or_else(|| Problem::invalid("the metcd-deadline-ms header is missing"))?);
        let body = self.read_verified(from, headers, body, MAX_CALL_BYTES).await?;
        if body.starts_with(b"[") {
            let renewals: Vec<LeaderRequest> = serde_json::from_slice(&body).map_err(Problem::invalid)?;
            let calls = renewals
                .into_iter()
                .map(|renewal| self.service.call(from, renewal, deadline.min(MAX_CALL_DEADLINE)));
            return Ok(json_response(StatusCode::OK, &gather(calls).await));
        }
        let request: LeaderRequest = serde_json::from_slice(&body).map_err(Problem::invalid)?;
        let outcome = self.service.call(from, request, deadline.min(MAX_CALL_DEADLINE)).await;
        Ok(json_response(StatusCode::OK, &outcome))
    }
}

/// Returns the results of a batch of renewals. One that waits for a commit must not delay the others, so its sender repeats it.
async fn gather(
    calls: impl Iterator<Item = impl Future<Output = Result<LeaderReply, LeaderError>>>,
) -> Vec<Result<LeaderReply, LeaderError>> {
    let mut pending: FuturesUnordered<_> = calls
        .enumerate()
        .map(|(position, call)| async move { (position, call.await) })
        .collect();
    let mut results = vec![Err(LeaderError::Timeout); pending.len()];
    let mut next = pending.next().await;
    let deadline = tokio::time::Instant::now() + WAIT_FOR_BATCH;
    while let Some((position, result)) = next {
        results[position] = result;
        next = tokio::time::timeout_at(deadline, pending.next()).await.unwrap_or(None);
    }
    results
}

/// Adds the member ID header, as the client listener does. Regular Raft responses omit it.
fn signed(mut answer: PeerResponse, member: u64) -> PeerResponse {
    let headers = answer.headers_mut();
    headers.insert(wire::MEMBER, member.into());
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    answer
}

/// Returns the certificate of the connection if its names must match the sender.
pub(super) fn certificate_with_names(extensions: &::http::Extensions) -> Option<&ClientCertificate> {
    let remote = extensions.get::<Remote>()?;
    (remote.certificate.as_deref()).filter(|certificate| !certificate.identifies_any_peer(remote.addr.ip()))
}

/// Whether the certificate is valid for the URL that the sender advertises.
pub(super) fn is_valid_for_sender(certificate: &ClientCertificate, sender: &SenderIdentity<'_>) -> bool {
    let url = sender.peer_url.and_then(|url| url.parse::<Url>().ok());
    url.is_some_and(|url| url.host_str().is_some_and(|host| certificate.identifies_peer(host)))
}

fn body_problem<E: Display>(err: ReadBodyError<E>) -> Problem {
    match err {
        ReadBodyError::TooLarge => Problem::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            "request_too_large",
            "the request body exceeds this member's size limit",
        ),
        ReadBodyError::Broken(err) => Problem::invalid(err),
    }
}

fn stream_of(headers: &HeaderMap) -> StreamKind {
    if headers.contains_key(wire::STREAM) {
        StreamKind::Append
    } else {
        StreamKind::Control
    }
}

pub(super) fn json_response(status: StatusCode, value: &impl serde::Serialize) -> PeerResponse {
    let Ok(body) = serde_json::to_vec(value) else {
        return StatusCode::INTERNAL_SERVER_ERROR.into_response();
    };
    let mut headers = HeaderMap::from_iter([(header::CONTENT_TYPE, HeaderValue::from_static("application/json"))]);
    checksum::add_for_body(&mut headers, &body);
    (status, headers, Body::from(body)).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_pending_renewal_does_not_hold_back_its_batch() {
        let call = async |id| match id {
            1 => std::future::pending().await,
            id => Err(LeaderError::LeaseNotFound { id }),
        };
        let expected = [
            LeaderError::LeaseNotFound { id: 0 },
            LeaderError::Timeout,
            LeaderError::LeaseNotFound { id: 2 },
        ];
        assert_eq!(gather((0..3).map(call)).await, expected.map(Err));
    }
}
