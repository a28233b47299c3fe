//! An outbound stream: the task that sends one queue of messages to one peer.

use std::{
    collections::{HashSet, VecDeque},
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use axum::http::{HeaderMap, HeaderValue, header::CONTENT_TYPE};
use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use raft::eraftpb::Message;
use reqwest::{Method, Request};
use tokio::time::{Instant, sleep};

use super::{
    Identity, MEMBER_REMOVED, Peer, PeerEvents, TransportLimits,
    addresses::{PeerAddresses, Turn, WRONG_SERVER_CODES},
    duplex::Duplex,
    http::Client,
    queue::{Queue, StreamKind, Taken},
    response::{PeerResponse, SendResult, post},
    ride::{Rides, probes_reachability},
    validate,
    wire::{Addressing, Epoch, RECEIVER_BOOT, StreamPosition, decode_batch, encode_into, own_headers},
};
use crate::telemetry::Histogram;

const FIRST_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_millis(500);
/// Downtime after which a warning is logged. A normal restart takes less time.
const WARN_AFTER: Duration = Duration::from_secs(5);
/// Lowest supported bandwidth to a peer that responds on its other stream.
const MIN_BYTES_PER_SECOND: f64 = 64.0 * 1024.0;

/// Addressing information that the streams to a peer share.
#[derive(Clone)]
pub(super) struct Destination {
    pub(super) peer: u64,
    pub(super) addresses: Arc<PeerAddresses>,
    /// Headers that identify the sender and the receiver.
    addressing: HeaderMap,
    /// Process-wide epoch counter. Streams are recreated when an address changes, and the peer rejects an epoch below its latest.
    streams: Arc<AtomicU64>,
    /// Latest known boot ID of the peer, or 0.
    known_boot: Arc<AtomicU64>,
    pub(super) identity: Identity,
}

impl Destination {
    pub(super) fn new(identity: &Identity, peer: &Peer, addresses: PeerAddresses, streams: Arc<AtomicU64>) -> Destination {
        Destination {
            peer: peer.id,
            addresses: Arc::new(addresses),
            addressing: own_headers(identity, peer.id),
            streams,
            known_boot: Arc::new(AtomicU64::new(peer.boot)),
            identity: identity.clone(),
        }
    }

    /// Returns an epoch above all earlier epochs.
    fn next_epoch(&self) -> u64 {
        self.streams.fetch_add(1, Relaxed)
    }

    pub(super) fn set_known_boot(&self, boot: u64) {
        self.known_boot.store(boot, Relaxed);
    }

    /// Returns the headers of every request: sender, receiver and the receiver's latest known boot ID.
    pub(super) fn headers(&self) -> HeaderMap {
        let mut headers = self.addressing.clone();
        let known_boot = self.known_boot.load(Relaxed);
        if known_boot != 0 {
            headers.insert(RECEIVER_BOOT, known_boot.into());
        }
        headers
    }
}

/// A batch in flight.
#[derive(Clone, Copy)]
struct Started {
    id: u64,
    at: Instant,
    turn: Turn,
    bytes: usize,
}

/// The task of a stream.
///
/// While the peer is down, the task probes it with empty batches. A follower can piggyback all its messages indefinitely, so without probes
/// neither side would detect the failure or recovery of this direction.
pub(super) struct PeerStream {
    queue: Arc<Queue>,
    client: Client,
    duplex: Duplex,
    limits: Arc<TransportLimits>,
    events: Arc<dyn PeerEvents>,
    destination: Destination,
    epoch: u64,
    seq: u64,
    backoff: Duration,
    rejections: Arc<RejectionLog>,
    link: Arc<Link>,
    /// A warning was logged for the current outage.
    warned: bool,
    /// The peer last reported that it cannot reach this member.
    is_unreached: bool,
}

/// State that the streams to a peer share.
#[derive(Default)]
pub(super) struct Link {
    pub(super) rides: Rides,
    /// Last response from the peer on either stream.
    pub(super) answer: Last,
    /// Last request from the peer. Only a request proves that the peer can reach this member.
    pub(super) request: Last,
    /// Bytes of Raft messages from the peer, in requests and responses.
    pub(super) received_bytes: AtomicU64,
    /// Durations of successful requests on the control stream, which do not wait for a disk.
    pub(super) round_trips: Histogram,
}

impl Link {
    pub(super) fn note_received(&self, bytes: usize) {
        self.received_bytes.fetch_add(bytes as u64, Relaxed);
    }
}

/// Time of the last occurrence of an event.
#[derive(Default)]
pub(super) struct Last(Mutex<Option<Instant>>);

impl Last {
    pub(super) fn note(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    /// Returns the time since the event, or `None` if it has not occurred.
    pub(super) fn elapsed(&self) -> Option<Duration> {
        self.0.lock().map(|at| at.elapsed())
    }
}

impl PeerStream {
    pub(super) fn new(
        queue: Arc<Queue>,
        client: Client,
        limits: Arc<TransportLimits>,
        events: Arc<dyn PeerEvents>,
        destination: Destination,
        rejections: Arc<RejectionLog>,
        link: Arc<Link>,
    ) -> PeerStream {
        PeerStream {
            queue,
            client,
            duplex: Duplex::new(),
            limits,
            events,
            epoch: destination.next_epoch(),
            destination,
            seq: 0,
            backoff: FIRST_BACKOFF,
            rejections,
            link,
            warned: false,
            is_unreached: false,
        }
    }

    /// Sends batches until the queue is closed.
    pub(super) async fn run(mut self) {
        let timeout = match self.queue.kind {
            StreamKind::Control => self.limits.control_timeout,
            StreamKind::Append => self.limits.append_timeout,
        };
        let mut in_flight = FuturesUnordered::new();
        let mut started: VecDeque<Started> = VecDeque::new();
        let mut post_id = 0;
        // One timer per stream, reset only when it fires. A timer per request would cost more than all other bookkeeping.
        let mut watchdog = pin!(sleep(timeout));
        let mut probe = pin!(sleep(timeout));
        loop {
            let taken = self.in_flight_for_queue(in_flight.len());
            match self.queue.take(taken, &self.limits) {
                Taken::Closed => return,
                Taken::Batch { messages, bytes } => {
                    if let Some(body) = self.encode(&messages, bytes)
                        && let Some(body) = self.ride(body, &messages)
                    {
                        post_id += 1;
                        let (batch, result) = self.start(post_id, body);
                        started.push_back(batch);
                        in_flight.push(result);
                    }
                    continue;
                }
                Taken::Nothing => {}
            }
            *self.queue.unanswered_since.lock() = started.front().map(|oldest| oldest.at);
            // An in-flight request makes a probe unnecessary.
            let next_try = self.queue.next_try().filter(|_| in_flight.is_empty());
            if let Some(at) = next_try
                && probe.deadline() != at
            {
                probe.as_mut().reset(at);
            }
            tokio::select! {
                biased;
                Some((id, epoch, outcome)) = in_flight.next(), if !in_flight.is_empty() => {
                    if let Some(at) = started.iter().position(|request| request.id == id)
                        && let Some(Started { at: sent, turn, .. }) = started.remove(at)
                    {
                        if self.queue.kind == StreamKind::Control && matches!(outcome, SendResult::Queued { .. }) {
                            self.link.round_trips.observe(sent.elapsed());
                        }
                        self.handle_result(epoch, turn, outcome);
                    }
                }
                () = self.queue.arrived.notified() => {}
                () = &mut probe, if next_try.is_some() => {
                    post_id += 1;
                    let (batch, result) = self.start(post_id, Bytes::new());
                    started.push_back(batch);
                    in_flight.push(result);
                }
                () = &mut watchdog => {
                    let allowed = timeout + self.transfer_time(&started, timeout);
                    let hangs = started.front().filter(|oldest| oldest.at.elapsed() >= allowed).copied();
                    if let Some(Started { at: oldest, turn, .. }) = hangs {
                        // The peer hangs. Dropping the requests closes their connections.
                        in_flight.clear();
                        self.duplex.abort();
                        started.clear();
                        self.queue.mark_down_since(oldest);
                        self.handle_result(self.epoch, turn, SendResult::Failed(format!("no response within {allowed:.1?}")));
                        watchdog.as_mut().reset(Instant::now() + timeout);
                    } else {
                        let now = Instant::now();
                        let oldest = started.front().map_or(now, |oldest| oldest.at);
                        // The peer can fall silent during the transfer time.
                        let next = if oldest + timeout > now { oldest + timeout } else { now + timeout };
                        watchdog.as_mut().reset(next.min(oldest + allowed));
                    }
                }
            }
        }
    }

    /// Returns the time that appends get in addition to `timeout`, as long as the peer shows that it is alive. With a fixed timeout, a large
    /// entry would never pass a slow link, and no later entry could commit.
    fn transfer_time(&self, started: &VecDeque<Started>, timeout: Duration) -> Duration {
        let is_recent = |last: &Last| last.elapsed().is_some_and(|since| since < timeout);
        if self.queue.kind == StreamKind::Control || !(is_recent(&self.link.answer) || is_recent(&self.link.request)) {
            return Duration::ZERO;
        }
        let bytes: usize = started.iter().map(|request| request.bytes).sum();
        Duration::from_secs_f64(bytes as f64 / MIN_BYTES_PER_SECOND)
    }

    /// Returns the in-flight count that limits the next batch. A batch that can be piggybacked needs no slot.
    fn in_flight_for_queue(&self, posts: usize) -> usize {
        if self.queue.kind == StreamKind::Control && self.link.rides.is_any() {
            0
        } else {
            posts
        }
    }

    /// Piggybacks a batch on a pending response. Returns the batch if it must be sent in a request.
    fn ride(&self, body: Bytes, messages: &VecDeque<(Message, usize)>) -> Option<Bytes> {
        if self.queue.kind != StreamKind::Control || messages.iter().any(|(message, _)| probes_reachability(message)) {
            return Some(body);
        }
        let returned = self.link.rides.give(body).err();
        if returned.is_none() {
            self.queue.counters.rides.fetch_add(1, Relaxed);
        }
        returned
    }

    fn encode(&self, messages: &VecDeque<(Message, usize)>, bytes: usize) -> Option<Bytes> {
        let mut body = Vec::with_capacity(bytes + 5 * messages.len());
        for (message, _) in messages {
            if let Err(err) = encode_into(&mut body, message) {
                tracing::error!(
                    peer = self.destination.peer, error = %err,
                    "failed to encode a Raft message"
                );
                self.events.unreachable(self.destination.peer);
                return None;
            }
        }
        if body.len() > self.limits.max_body_bytes {
            tracing::error!(
                peer = self.destination.peer,
                bytes = body.len(),
                "Raft message exceeds the peer's size limit"
            );
            self.events.unreachable(self.destination.peer);
            return None;
        }
        let counters = &self.queue.counters;
        counters.messages.fetch_add(messages.len() as u64, Relaxed);
        counters.bytes.fetch_add(body.len() as u64, Relaxed);
        Some(body.into())
    }

    /// Sends a batch in the duplex request or in its own request. The future returns `id`, the epoch and the result.
    fn start(&mut self, id: u64, body: Bytes) -> (Started, impl Future<Output = (u64, u64, SendResult)> + use<>) {
        let (at, bytes, epoch, counters) = (Instant::now(), body.len(), self.epoch, &self.queue.counters);
        let (known_boot, max_bytes) = (self.destination.known_boot.load(Relaxed), self.limits.max_body_bytes);
        counters.posts.fetch_add(1, Relaxed);
        self.queue.wants_probe.store(false, Relaxed);
        self.seq += 1;
        let (turn, result) = match self.duplex.send(self.seq, known_boot, &body) {
            Some((turn, result)) => {
                counters.duplex.fetch_add(1, Relaxed);
                (turn, result.left_future())
            }
            None => {
                let (turn, mut request) = self.request(self.seq);
                *request.body_mut() = Some(body.into());
                // The future is large, and would be copied with each batch of a duplex request.
                (turn, Box::pin(post(self.client.clone(), request, max_bytes)).right_future())
            }
        };
        if self.duplex.note_batch(at) && !self.queue.down.load(Relaxed) {
            self.duplex.open(self.client.clone(), self.request(0), known_boot, max_bytes);
        }
        (Started { id, at, turn, bytes }, result.map(move |result| (id, epoch, result)))
    }

    /// Returns a request without a body for the batch at position `seq`.
    fn request(&self, seq: u64) -> (Turn, Request) {
        let (turn, url) = self.destination.addresses.now();
        let mut request = Request::new(Method::POST, url);
        let headers = request.headers_mut();
        *headers = self.destination.headers();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
        if self.queue.kind == StreamKind::Append {
            let position = StreamPosition {
                epoch: Epoch {
                    boot: self.destination.identity.boot,
                    count: self.epoch,
                },
                seq,
            };
            headers.insert(super::wire::STREAM, position.header());
        }
        (turn, request)
    }

    /// Validates piggybacked messages like the messages of a request, and delivers them (rule 27).
    fn take_answer(&self, answer: PeerResponse) {
        let Destination { peer, identity, .. } = &self.destination;
        self.link.note_received(answer.body.len());
        let sender = Addressing::parse(&answer.headers).filter(|addressing| {
            (addressing.sender.cluster_id, addressing.sender.member, addressing.to) == (identity.cluster_id, *peer, identity.member)
        });
        let checked = sender
            .ok_or_else(|| "the response is not addressed from the expected peer to this member".to_owned())
            .and_then(|addressing| {
                let messages = decode_batch(&answer.body).map_err(|err| err.to_string())?;
                Ok((addressing.sender, validate::check_batch(messages, *peer, identity.member)?))
            });
        match checked {
            Ok((sender, messages)) => {
                if let Some(url) = sender.peer_url {
                    self.destination.addresses.note_named(url);
                }
                self.events.answered(&sender, messages);
            }
            Err(reason) => self.rejections.note(*peer, "invalid_answer", &reason),
        }
    }

    fn come_up(&mut self) {
        if let Some(was_down) = self.queue.come_up()
            && std::mem::take(&mut self.warned)
        {
            tracing::info!(
                peer = self.destination.peer,
                url = self.destination.addresses.base(),
                ?was_down,
                "peer is reachable again"
            );
        }
    }

    fn handle_result(&mut self, epoch: u64, turn: Turn, outcome: SendResult) {
        let peer = self.destination.peer;
        if let SendResult::Queued { answer, unreached } = outcome {
            self.backoff = FIRST_BACKOFF;
            self.come_up();
            self.link.answer.note();
            // Skip the notification in the common case of a healthy link.
            if unreached.is_some() || self.is_unreached {
                self.is_unreached = unreached.is_some();
                self.events.unreached(peer, unreached);
            }
            if let Some(answer) = answer {
                self.take_answer(answer);
            }
            return;
        }
        self.queue.counters.failures.fetch_add(1, Relaxed);
        // Start a new epoch, so that the receiver does not wait for the lost batch. A failure in an older epoch needs no reset.
        if epoch == self.epoch {
            self.epoch = self.destination.next_epoch();
            self.seq = 0;
            self.duplex.close();
        }
        match outcome {
            SendResult::Queued { .. } => {}
            // A busy peer is reachable.
            SendResult::Busy => self.come_up(),
            SendResult::Refused { code, detail } if WRONG_SERVER_CODES.contains(&&*code) && !self.destination.addresses.is_single() => {
                self.fail(turn, &format!("{code}: {detail}"));
            }
            SendResult::Refused { code, detail } => {
                self.queue.go_down(MAX_BACKOFF);
                self.rejections.note(peer, &code, &detail);
                if code == MEMBER_REMOVED {
                    self.events.removed(detail);
                } else {
                    self.events.refused(peer, &code, detail);
                }
            }
            SendResult::PortClosed(reason) => {
                self.fail(turn, &reason);
                if self.queue.fails_for().is_some_and(|outage| outage < self.limits.control_timeout) {
                    self.events.connection_refused(peer);
                }
            }
            SendResult::Failed(reason) => self.fail(turn, &reason),
        }
        self.events.unreachable(peer);
    }

    /// Handles a failed request. The first failure may be transient, so the address is retried once. The other addresses are then tried
    /// immediately, and the cycle repeats after a backoff.
    fn fail(&mut self, turn: Turn, reason: &str) {
        let peer = self.destination.peer;
        let url = self.destination.addresses.base();
        let was_down = self.queue.down.load(Relaxed);
        if !was_down {
            tracing::debug!(peer, url, reason, stream = ?self.queue.kind, "peer unreachable");
        }
        if was_down && self.destination.addresses.leave(turn) {
            self.queue.go_down(Duration::ZERO);
        } else {
            self.queue.go_down(self.backoff);
            self.backoff = (self.backoff * 2).min(MAX_BACKOFF);
        }
        if !self.warned && self.queue.kind == StreamKind::Control && self.queue.fails_for() >= Some(WARN_AFTER) {
            self.warned = true;
            tracing::warn!(
                peer,
                url,
                reason,
                "peer is unreachable. Check that it is running and its port is open. If its address changed, start it with the \
                 new --advertise-peer-url"
            );
        }
    }
}

/// Logs each rejection once per peer and code.
#[derive(Default)]
pub(super) struct RejectionLog(Mutex<HashSet<(u64, String)>>);

/// Maximum number of logged rejections, so that unknown peers cannot exhaust memory or flood the log.
const MAX_REFUSALS: usize = 256;

impl RejectionLog {
    pub(super) fn note(&self, peer: u64, code: &str, detail: &str) {
        let mut seen = self.0.lock();
        if seen.len() < MAX_REFUSALS && seen.insert((peer, code.to_owned())) {
            tracing::warn!(peer, code, detail, "request between peers was rejected");
        }
    }
}
