//! [`Transport`], the sending side of peer traffic.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::http::StatusCode;
use bytes::Bytes;
use metcd_core::consensus::is_response;
use metcd_core::replica::{LeaderError, LeaderReply, LeaderRequest};
use metcd_core::sender::{Pushed, StreamKind, TransportLimits};
use metcd_setup::tls::Security;
use parking_lot::{Mutex, RwLock};
use raft::eraftpb::{Message, MessageType};
use reqwest::{Method, Url};
use tokio::{
    runtime::Handle,
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, timeout_at},
};

use super::addresses::PeerAddresses;
use super::error::{FetchError, url_of, with_sources};
use super::http::{self, Client};
use super::link::{Destination, Link};
use super::queue::{Queue, StreamMetrics};
use super::resolve::Resolver;
use super::response::{read_problem, read_verified};
use super::snapshot_out::{self, Report};
use super::stream::{PeerStream, RejectionLog};
use super::wire::FIRST_START_PATH;
use super::{Identity, Peer, PeerEvents, SenderIdentity, SnapshotSource, wire};
use crate::telemetry::HistogramView;

/// Time added to the deadline of a relayed request for the response to arrive.
const CALL_SLACK: Duration = Duration::from_millis(100);
/// Maximum number of concurrent relayed requests, each of which uses a connection. Further requests wait, so that many lease renewals
/// through a follower cannot exhaust the file descriptors of either member.
const MAX_CALLS: usize = 64;
/// Idle connections that are kept for relayed requests. Renewals complete in bursts, so a small pool would cost most of them a new
/// connection and TLS handshake.
const MAX_IDLE_CALLS: usize = MAX_CALLS / 2;
/// Maximum response size for [`Transport::call`] and [`Transport::fetch_members`].
const MAX_ANSWER_BYTES: usize = 4 << 20;

/// The body of `POST /raft/call`.
#[derive(serde::Serialize)]
#[serde(untagged)]
enum Call<'a> {
    One(&'a LeaderRequest),
    Renewals(&'a [LeaderRequest]),
}

impl Call<'_> {
    fn is_about_leases(&self) -> bool {
        matches!(
            self,
            Call::Renewals(_) | Call::One(LeaderRequest::KeepAlive { .. } | LeaderRequest::TimeToLive { .. })
        )
    }
}

/// Sends messages to peers. Cheap to clone. The streams close when [`Transport::set_peers`] gets an empty list or the last clone is
/// dropped.
#[derive(Clone)]
pub(crate) struct Transport(Arc<Inner>);

struct Inner {
    identity: Identity,
    limits: Arc<TransportLimits>,
    events: Arc<dyn PeerEvents>,
    peers: RwLock<HashMap<u64, Arc<PeerHandle>>>,
    /// Peer URLs from the configuration.
    listed: RwLock<BTreeMap<u64, String>>,
    resolver: Resolver,
    /// Client for member tables, whose server need not be a peer.
    fetch_client: Client,
    security: Security,
    calls: Semaphore,
    runtime: Handle,
    rejections: Arc<RejectionLog>,
}

struct PeerHandle {
    link: Arc<Link>,
    snapshot_underway: Arc<Mutex<bool>>,
}

impl Drop for PeerHandle {
    fn drop(&mut self) {
        self.link.control.close();
        self.link.append.close();
    }
}

/// Metrics of the streams to one peer.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct PeerMetrics {
    /// ID of the peer.
    pub peer: u64,
    pub control: StreamMetrics,
    pub append: StreamMetrics,
    /// Bytes of Raft messages received from the peer.
    pub received_bytes: u64,
    /// Durations of requests on the control stream.
    pub round_trips: HistogramView,
}

impl Transport {
    /// Creates a transport without peers. Its tasks run on `runtime`.
    pub(crate) fn start(
        identity: Identity,
        limits: TransportLimits,
        events: Arc<dyn PeerEvents>,
        runtime: Handle,
        security: Security,
    ) -> reqwest::Result<Transport> {
        let resolver = Resolver::system(runtime.clone());
        Ok(Transport(Arc::new(Inner {
            fetch_client: Client::new(&limits, MAX_IDLE_CALLS, resolver.clone(), security.clone())?,
            security,
            calls: Semaphore::new(MAX_CALLS),
            identity,
            limits: Arc::new(limits),
            events,
            peers: RwLock::default(),
            listed: RwLock::default(),
            resolver,
            runtime,
            rejections: Arc::default(),
        })))
    }

    /// Sets the configured peer URLs, which are tried if a registered URL is unreachable.
    pub(crate) fn set_listed(&self, listed: BTreeMap<u64, String>) {
        // The lock keeps `set_peers` from adding a peer with the earlier list.
        let peers = self.0.peers.read();
        for (id, handle) in peers.iter() {
            handle.link.destination.addresses.set_listed(listed.get(id).map(String::as_str));
        }
        *self.0.listed.write() = listed;
    }

    /// Records a request from an admitted peer.
    pub(super) fn note_request(&self, sender: &SenderIdentity<'_>) {
        let peers = self.0.peers.read();
        let Some(handle) = peers.get(&sender.member) else { return };
        handle.link.request.note();
        if let Some(url) = sender.peer_url {
            handle.link.destination.addresses.note_named(url);
        }
    }

    /// Whether the registered or the configured URL of a peer satisfies `predicate`. Returns `None` for an unknown peer.
    pub(super) fn has_address(&self, peer: u64, predicate: impl Fn(&Url) -> bool) -> Option<bool> {
        Some(self.0.peers.read().get(&peer)?.link.destination.addresses.any_trusted(predicate))
    }

    /// Whether the peer sent a request in the last `within`. A response does not prove that the peer can reach this member.
    pub(crate) fn is_reached_by(&self, peer: u64, within: Duration) -> bool {
        let peers = self.0.peers.read();
        let since = peers.get(&peer).and_then(|handle| handle.link.request.elapsed());
        since.is_some_and(|since| since <= within)
    }

    /// Whether requests with entries or proposals for the peer fail. Probes detect the recovery.
    pub(crate) fn is_append_stream_down(&self, peer: u64) -> bool {
        self.link(peer).is_some_and(|link| link.append.outbox.lock().is_down())
    }

    /// Whether a request with entries or proposals for the peer has timed out, and its repetition would not have timed out yet. Probes pass
    /// a link that loses large packets, so the stream is then down only briefly.
    pub(crate) fn has_append_timed_out(&self, peer: u64) -> bool {
        let age = self.link(peer).and_then(|link| link.append_timeout.elapsed());
        age.is_some_and(|age| age < self.0.limits.append_timeout * 7 / 4)
    }

    /// Returns the shortest recent round trip to each peer that has responded.
    pub(crate) fn round_trips_ms(&self) -> BTreeMap<u64, u64> {
        let peers = self.0.peers.read();
        let of = |(id, handle): (&u64, &Arc<PeerHandle>)| Some((*id, handle.link.shortest_round_trip.get()?.as_millis() as u64));
        peers.iter().filter_map(of).collect()
    }

    /// Returns a counter for each peer that rises while a large batch is arriving there.
    pub(crate) fn transfers(&self) -> std::collections::BTreeMap<u64, u64> {
        let peers = self.0.peers.read();
        peers
            .iter()
            .map(|(id, handle)| (*id, handle.link.transferred.load(Ordering::Relaxed)))
            .collect()
    }

    /// Returns the URL that the peer last advertised, if any.
    pub(crate) fn address_named_by(&self, peer: u64) -> Option<String> {
        self.0.peers.read().get(&peer)?.link.destination.addresses.named()
    }

    /// Whether `member` responds at `url`.
    pub(crate) async fn is_at(&self, member: u64, url: &str, timeout: Duration) -> bool {
        self.fetch_table(&self.0.identity, member, url, timeout).await.is_ok()
    }

    /// Replaces the set of peers, ignoring the local ID. Peers with an unchanged URL keep their streams. All other queues are dropped.
    pub(crate) fn set_peers(&self, peers: Vec<Peer>) {
        let mut current = self.0.peers.write();
        current.retain(|id, handle| {
            peers
                .iter()
                .any(|peer| peer.id == *id && handle.link.destination.addresses.is_known_as(&peer.url))
        });
        for peer in peers {
            if let Some(handle) = current.get(&peer.id) {
                handle.link.destination.set_known_boot(peer.boot);
                continue;
            }
            if peer.id == self.0.identity.member {
                continue;
            }
            match self.connect(&peer) {
                Ok(handle) => drop(current.insert(peer.id, Arc::new(handle))),
                Err(err) => {
                    tracing::error!(
                        peer = peer.id, url = peer.url, error = %err,
                        "cannot send to this peer"
                    )
                }
            }
        }
    }

    fn connect(&self, peer: &Peer) -> Result<PeerHandle, FetchError> {
        let inner = &self.0;
        let listed = inner.listed.read().get(&peer.id).cloned();
        let addresses = PeerAddresses::new(&peer.url, listed.as_deref()).ok_or_else(|| FetchError::BadUrl(peer.url.clone()))?;
        let destination = Destination::new(&inner.identity, peer, addresses);
        let client = || Client::new(&inner.limits, MAX_IDLE_CALLS, inner.resolver.clone(), inner.security.clone());
        let link = Link::new(destination, &inner.limits, client).map_err(|err| FetchError::Unreachable(with_sources(&err)))?;
        let link = Arc::new(link);
        for kind in [StreamKind::Control, StreamKind::Append] {
            let stream = PeerStream::new(
                link.clone(),
                kind,
                inner.limits.clone(),
                inner.events.clone(),
                inner.rejections.clone(),
            );
            inner.runtime.spawn(stream.run());
        }
        Ok(PeerHandle {
            link,
            snapshot_underway: Arc::default(),
        })
    }

    /// Queues messages without blocking. Messages that cannot be queued are dropped. Snapshots use
    /// [`send_snapshot`](Self::send_snapshot).
    pub(crate) fn send(&self, messages: Vec<Message>) {
        let peers = self.0.peers.read();
        // Wake the streams after all messages are queued, so that they are sent as one batch.
        let mut wake: [Option<&Arc<Queue>>; 8] = [None; 8];
        let mut waiting = 0;
        for message in messages.into_iter().flat_map(metcd_core::sender::sizes::split) {
            let (to, kind) = (message.to, message.get_msg_type());
            debug_assert_ne!(kind, MessageType::MsgSnapshot, "snapshots go through send_snapshot");
            let Some(peer) = peers.get(&to) else {
                // The peer has no known URL, so Raft must not wait for it.
                self.0.events.unreachable(to);
                continue;
            };
            // Only Raft responses qualify. Piggybacked requests would make an unreachable peer appear reachable.
            let can_ride = is_response(&message) && peer.link.rides.is_any();
            let stream = peer.link.append.outbox.lock().stream_for(&message);
            let queue = peer.link.queue(stream);
            match queue.push(message, can_ride) {
                Pushed::First => match wake.get_mut(waiting) {
                    Some(slot) => (*slot, waiting) = (Some(queue), waiting + 1),
                    None => queue.wake(),
                },
                Pushed::Lost => self.0.events.unreachable(to),
                Pushed::Behind | Pushed::Dropped => {}
            }
        }
        wake.into_iter().flatten().for_each(|queue| queue.wake());
    }

    /// Sends an empty batch to a peer, unless a request is in flight or the peer is known to be down. A follower otherwise sends no
    /// requests to an idle leader, and would not notice that its port is closed.
    pub(crate) fn probe(&self, peer: u64) {
        if let Some(handle) = self.0.peers.read().get(&peer) {
            handle.link.control.outbox.lock().wants_probe = true;
            handle.link.control.wake();
        }
    }

    /// Streams a snapshot to `message.to` and calls [`PeerEvents::snapshot_sent`] exactly once. Fails immediately if a transfer to that
    /// peer is in progress.
    pub(crate) fn send_snapshot(&self, message: Message, body: Box<dyn SnapshotSource>) {
        let report = Report::new(message.to, self.0.events.clone());
        let Some(peer) = self.0.peers.read().get(&message.to).cloned() else {
            return;
        };
        let Some(underway) = snapshot_out::TransferPermit::begin(&peer.snapshot_underway) else {
            return;
        };
        let link = peer.link.clone();
        let limits = self.0.limits.clone();
        let rejections = self.0.rejections.clone();
        let own_events = self.0.events.clone();
        self.0.runtime.spawn(async move {
            let _underway = underway;
            let destination = &link.destination;
            match snapshot_out::send(&link.side_client, destination, &message, body, &limits).await {
                Ok(()) => report.sent(),
                Err(snapshot_out::SendError::Refused { code, detail }) => {
                    rejections.note(destination.peer, &code, &detail);
                    if code == super::MEMBER_REMOVED {
                        own_events.removed(detail);
                    }
                }
                Err(snapshot_out::SendError::Failed { status, code, detail }) => {
                    tracing::debug!(
                        peer = destination.peer, %status, code, detail,
                        "peer rejected a snapshot"
                    );
                    // Warn only once, because Raft keeps retrying.
                    rejections.note(destination.peer, &code, &detail);
                }
                Err(err) => tracing::warn!(
                    peer = destination.peer, error = %err,
                    "failed to send a snapshot"
                ),
            }
        });
    }

    /// Acquires one of [`MAX_CALLS`] permits and returns it with the remaining time.
    async fn acquire_call_permit(&self, deadline: Duration) -> Option<(SemaphorePermit<'_>, Duration)> {
        if let Ok(place) = self.0.calls.try_acquire() {
            return Some((place, deadline));
        }
        let until = Instant::now() + deadline;
        let place = timeout_at(until, self.0.calls.acquire()).await.ok()?.ok()?;
        Some((place, until.saturating_duration_since(Instant::now())))
    }

    /// Relays a request to `to`, which executes it if it is the leader. `NoLeader` means that the request was not started. After `Timeout`,
    /// the outcome is unknown.
    pub(crate) async fn call(&self, to: u64, request: &LeaderRequest, deadline: Duration) -> Result<LeaderReply, LeaderError> {
        let body = self.post_call(to, Call::One(request), deadline).await?;
        serde_json::from_slice(&body).unwrap_or(Err(LeaderError::Timeout))
    }

    /// Like [`call`](Self::call), for several renewals. Returns one result for each. Needs feature level 5.
    pub(crate) async fn renew(&self, to: u64, renewals: &[LeaderRequest], deadline: Duration) -> Vec<Result<LeaderReply, LeaderError>> {
        let error = match self.post_call(to, Call::Renewals(renewals), deadline).await {
            Ok(body) => match serde_json::from_slice::<Vec<_>>(&body) {
                Ok(results) if results.len() == renewals.len() => return results,
                Ok(_) | Err(_) => LeaderError::Timeout,
            },
            Err(error) => error,
        };
        vec![Err(error); renewals.len()]
    }

    async fn post_call(&self, to: u64, call: Call<'_>, deadline: Duration) -> Result<Bytes, LeaderError> {
        let Some(peer) = self.0.peers.read().get(&to).cloned() else {
            return Err(LeaderError::NoLeader);
        };
        let (_place, deadline) = self.acquire_call_permit(deadline).await.ok_or(LeaderError::NoLeader)?;
        let url = url_of(&peer.link.destination.addresses.base(), "raft/call").map_err(|_| LeaderError::NoLeader)?;
        let client = &peer.link.side_client;
        let request = client
            .request(Method::POST, url)
            .headers(peer.link.destination.headers())
            .header(wire::DEADLINE_MS, deadline.as_millis().to_string())
            .timeout(deadline + CALL_SLACK)
            .json(&call)
            .build()
            .map_err(|_| LeaderError::NoLeader)?;
        let result = tokio::select! {
            result = client.send(request) => result,
            // The caller retries on a new connection before the lease expires. A change of the cluster could conflict with its retry.
            () = peer.link.timed_out.notified(), if call.is_about_leases() => return Err(LeaderError::Timeout),
        };
        let mut response = match result {
            Ok(response) => response,
            Err(err) if err.is_unsent() => return Err(LeaderError::NoLeader),
            Err(_) => return Err(LeaderError::Timeout),
        };
        match response.status() {
            StatusCode::OK => {}
            StatusCode::PRECONDITION_FAILED => {
                // The request was rejected before execution.
                let (code, detail) = read_problem(response).await;
                self.0.rejections.note(to, &code, &detail);
                if code == super::MEMBER_REMOVED {
                    self.0.events.removed(detail);
                } else {
                    self.0.events.refused(to, &code, detail);
                }
                return Err(LeaderError::NoLeader);
            }
            status if status.is_client_error() => return Err(LeaderError::NoLeader),
            _ => return Err(LeaderError::Timeout),
        }
        read_verified(&mut response, MAX_ANSWER_BYTES)
            .await
            .map_err(|_| LeaderError::Timeout)
    }

    /// Sends `GET /raft/members` to any member at `url`. Works before this member has joined.
    pub(crate) async fn fetch_members(&self, url: &str, timeout: Duration) -> Result<serde_json::Value, FetchError> {
        self.fetch_table(&self.0.identity, 0, url, timeout).await
    }

    /// Fetches the member table of another cluster, to diagnose a `cluster_mismatch`.
    pub(crate) async fn fetch_members_of(&self, cluster_id: u64, url: &str, timeout: Duration) -> Result<serde_json::Value, FetchError> {
        let sender = Identity {
            cluster_id,
            ..self.0.identity.clone()
        };
        self.fetch_table(&sender, 0, url, timeout).await
    }

    /// Fetches the report of a member that has rejected a request with [`NO_CLUSTER`](super::NO_CLUSTER).
    pub(crate) async fn fetch_first_start(&self, url: &str, timeout: Duration) -> Result<serde_json::Value, FetchError> {
        self.fetch(&self.0.identity, 0, url_of(url, FIRST_START_PATH)?, timeout).await
    }

    /// Fetches `/version`, which the peer port of etcd serves.
    pub(crate) async fn fetch_version(&self, url: &str, timeout: Duration) -> Result<serde_json::Value, FetchError> {
        self.fetch(&self.0.identity, 0, url_of(url, "version")?, timeout).await
    }

    /// Fetches the member list from the peer port of etcd.
    pub(crate) async fn fetch_etcd_members(&self, url: &str, timeout: Duration) -> Result<serde_json::Value, FetchError> {
        self.fetch(&self.0.identity, 0, url_of(url, "members")?, timeout).await
    }

    /// Fetches the member table from `member` at `url`. ID 0 matches any member.
    async fn fetch_table(&self, sender: &Identity, member: u64, url: &str, timeout: Duration) -> Result<serde_json::Value, FetchError> {
        self.fetch(sender, member, url_of(url, "raft/members")?, timeout).await
    }

    async fn fetch(&self, sender: &Identity, member: u64, url: Url, timeout: Duration) -> Result<serde_json::Value, FetchError> {
        let unreachable = |err: http::Error| match err {
            http::Error::Untrusted(reason) => FetchError::Untrusted(reason),
            http::Error::Plaintext => FetchError::Plaintext,
            http::Error::Http(_) => FetchError::Unreachable(with_sources(&err)),
        };
        let client = &self.0.fetch_client;
        let request = client
            .request(Method::GET, url)
            .headers(wire::own_headers(sender, member))
            .timeout(timeout)
            .build()
            .map_err(|err| unreachable(err.into()))?;
        let mut response = client.send(request).await.map_err(unreachable)?;
        let status = response.status();
        if status != StatusCode::OK {
            let (code, detail) = read_problem(response).await;
            return Err(FetchError::Refused {
                status: status.as_u16(),
                code,
                detail,
            });
        }
        let body = read_verified(&mut response, MAX_ANSWER_BYTES)
            .await
            .map_err(FetchError::Unreachable)?;
        serde_json::from_slice(&body).map_err(|err| FetchError::Refused {
            status: status.as_u16(),
            code: "invalid_answer".to_owned(),
            detail: format!("the response is not valid JSON: {err}"),
        })
    }

    /// Returns the state that the streams to a peer share.
    pub(super) fn link(&self, peer: u64) -> Option<Arc<Link>> {
        self.0.peers.read().get(&peer).map(|handle| handle.link.clone())
    }

    /// Returns the duration for which the peer has been unreachable, or `None` if no request is failing or pending. A response on either
    /// stream resets it, so that a large request on a slow link does not count as a failure.
    pub(super) fn fails_for(&self, peer: u64) -> Option<Duration> {
        let peers = self.0.peers.read();
        let handle = peers.get(&peer)?;
        let fails_for = handle.link.control.fails_for().max(handle.link.append.fails_for())?;
        Some(handle.link.answer.elapsed().map_or(fails_for, |since| since.min(fails_for)))
    }

    /// Returns the peer IDs in ascending order.
    pub(crate) fn peers(&self) -> Vec<u64> {
        let mut ids: Vec<u64> = self.0.peers.read().keys().copied().collect();
        ids.sort_unstable();
        ids
    }

    /// Returns the number of inbound and outbound plaintext connections in a cluster that otherwise uses TLS.
    pub(crate) fn plain_connections(&self) -> usize {
        match &self.0.security {
            Security::ByKeys { plain: Some(plain), .. } => plain.get(),
            Security::ByKeys { plain: None, .. } | Security::None => 0,
        }
    }

    /// Returns the metrics of all streams, ordered by peer ID.
    pub(crate) fn metrics(&self) -> Vec<PeerMetrics> {
        let of = |(&peer, handle): (&u64, &Arc<PeerHandle>)| PeerMetrics {
            peer,
            control: handle.link.control.metrics(),
            append: handle.link.append.metrics(),
            received_bytes: handle.link.received_bytes.load(Ordering::Relaxed),
            round_trips: handle.link.round_trips.view(),
        };
        let mut all: Vec<_> = self.0.peers.read().iter().map(of).collect();
        all.sort_by_key(|metrics| metrics.peer);
        all
    }
}
