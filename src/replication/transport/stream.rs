//! An outbound stream: the task that sends one queue of messages to one peer.
//!
//! Batches travel in one [duplex request](super::duplex). Until its handshake succeeds, each batch has its own request.

use std::{
    collections::{HashSet, VecDeque},
    pin::pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use axum::http::{HeaderValue, header::CONTENT_TYPE};
use bytes::Bytes;
use futures_util::future::{BoxFuture, OptionFuture};
use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use raft::eraftpb::Message;
use reqwest::{Method, Request};
use tokio::time::{Instant, sleep};

use super::{
    MEMBER_REMOVED, PeerEvents, TransportLimits,
    addresses::{Turn, WRONG_SERVER_CODES},
    duplex::{Duplex, DuplexEvent, Route},
    http::Client,
    link::{Destination, Last, Link},
    queue::{BatchSize, Queue, StreamKind, Taken},
    response::{PeerResponse, SendResult, post},
    ride::probes_reachability,
    validate,
    wire::{self, decode_batch, encode_into},
};
use crate::replication::replica::admission::LEAVING;

const FIRST_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_millis(500);
/// Downtime after which a warning is logged. A normal restart takes less time.
const WARN_AFTER: Duration = Duration::from_secs(5);
/// Lowest supported bandwidth without a duplex request.
const MIN_BYTES_PER_SECOND: f64 = 64.0 * 1024.0;
/// Time between two attempts of a duplex request. An older release and some proxies never accept one.
const REOPEN_AFTER: Duration = Duration::from_secs(10);
/// A smaller batch waits while [`SMALL_IN_FLIGHT`] batches are in flight. It grows meanwhile, which saves CPU time.
const SMALL_BATCH_BYTES: usize = 32 * 1024;
const SMALL_IN_FLIGHT: usize = 2;
/// Checks of the progress per control timeout.
const CHECKS_PER_TIMEOUT: u32 = 10;

fn longest_transfer(bytes: usize) -> Duration {
    Duration::from_secs_f64(bytes as f64 / MIN_BYTES_PER_SECOND)
}

/// A batch in flight.
#[derive(Clone, Copy)]
struct Started {
    number: u64,
    at: Instant,
    turn: Turn,
    bytes: usize,
    is_duplex: bool,
}

/// The task of a stream.
///
/// While the peer is down, the task probes it with empty batches. A follower can piggyback all its messages indefinitely, so without probes
/// neither side would detect the failure or recovery of this direction.
pub(super) struct PeerStream {
    queue: Arc<Queue>,
    client: Client,
    duplex: Option<Duplex>,
    reopen_at: Instant,
    /// The last handshake succeeded.
    supports_duplex: bool,
    /// The last delivery of at least [`SMALL_BATCH_BYTES`].
    large_batch: Last,
    /// The requests with a single batch. Each returns the number of its batch.
    posts: FuturesUnordered<BoxFuture<'static, (u64, SendResult)>>,
    /// All batches in flight, oldest first.
    started: VecDeque<Started>,
    last_number: u64,
    /// Time without progress of the oldest batch. It grows with each check, so a pause of this process does not count.
    silence: Duration,
    /// The timeouts of the link before that time.
    earlier_timeouts: u64,
    limits: Arc<TransportLimits>,
    events: Arc<dyn PeerEvents>,
    backoff: Duration,
    rejections: Arc<RejectionLog>,
    link: Arc<Link>,
    /// A warning was logged for the current outage.
    warned: bool,
    /// The peer last reported that it cannot reach this member.
    is_unreached: bool,
}

impl PeerStream {
    pub(super) fn new(
        link: Arc<Link>,
        kind: StreamKind,
        limits: Arc<TransportLimits>,
        events: Arc<dyn PeerEvents>,
        rejections: Arc<RejectionLog>,
    ) -> PeerStream {
        PeerStream {
            queue: link.queue(kind).clone(),
            client: link.client(kind).clone(),
            duplex: None,
            reopen_at: Instant::now(),
            supports_duplex: false,
            large_batch: Last::default(),
            posts: FuturesUnordered::new(),
            started: VecDeque::new(),
            last_number: 0,
            silence: Duration::ZERO,
            earlier_timeouts: 0,
            limits,
            events,
            backoff: FIRST_BACKOFF,
            rejections,
            link,
            warned: false,
            is_unreached: false,
        }
    }

    /// Sends batches until the queue is closed.
    pub(super) async fn run(mut self) {
        let interval = self.limits.control_timeout / CHECKS_PER_TIMEOUT;
        // One timer per stream, reset only when it fires. A timer per batch would cost more than all other bookkeeping.
        let mut check = pin!(sleep(interval));
        let mut probe = pin!(sleep(interval));
        loop {
            let route = self.route();
            let is_duplex = self.check_duplex(route);
            match self.queue.take(self.next_batch_size(is_duplex)) {
                Taken::Closed => return,
                Taken::Batch { messages, bytes } => {
                    if let Some(body) = self.encode(&messages, bytes)
                        && let Some(body) = self.ride(body, &messages)
                    {
                        self.start(body, route.turn, is_duplex);
                    }
                    continue;
                }
                Taken::Nothing => {}
            }
            self.queue.note_in_flight(self.started.front().map(|oldest| oldest.at));
            // A batch in flight makes a probe unnecessary.
            let next_try = if self.started.is_empty() { self.queue.next_try() } else { None };
            if let Some(at) = next_try {
                if at <= Instant::now() {
                    self.start(Bytes::new(), route.turn, is_duplex);
                    continue;
                }
                probe.as_mut().reset(at);
            }
            tokio::select! {
                biased;
                Some(event) = OptionFuture::from(self.duplex.as_mut().map(Duplex::next)) => self.handle_duplex(event),
                Some((number, result)) = self.posts.next() => self.finish(number, result),
                () = &mut check, if !self.started.is_empty() => {
                    self.check_progress(interval);
                    check.as_mut().reset(Instant::now() + interval);
                }
                () = self.queue.arrived.notified() => {}
                () = &mut probe, if next_try.is_some() => {}
            }
        }
    }

    fn route(&self) -> Route {
        Route {
            turn: self.link.destination.addresses.turn(),
            known_boot: self.link.destination.known_boot(),
            generation: self.client.generation(),
        }
    }

    /// Returns whether the duplex request can take a batch. Replaces an outdated request after its last result.
    fn check_duplex(&mut self, route: Route) -> bool {
        if let Some(duplex) = &self.duplex {
            if !duplex.is_outdated(route) {
                return duplex.is_open();
            }
            if self.started.iter().any(|batch| batch.is_duplex) {
                return false;
            }
        }
        self.duplex = None;
        if self.supports_duplex && !self.queue.down.load(Relaxed) && self.queue.bytes() > 0 {
            self.open_duplex();
        }
        false
    }

    fn open_duplex(&mut self) {
        // A path that has passed the handshake has no proxy that delays frames. Lost packets could make it look like one.
        let untested = if self.supports_duplex { None } else { Some(self.link.clone()) };
        self.duplex = Some(Duplex::new(
            self.client.clone(),
            self.request(),
            self.route(),
            &self.limits,
            untested,
        ));
    }

    /// Returns `None` if the next batch must wait for a result.
    fn next_batch_size(&self, is_duplex: bool) -> Option<BatchSize> {
        let mut size = BatchSize {
            min_bytes: 0,
            max_bytes: self.limits.batch_bytes,
        };
        let is_busy = self.started.len() >= SMALL_IN_FLIGHT;
        if self.queue.kind == StreamKind::Control {
            // A batch that can be piggybacked needs no request.
            if is_busy && !self.link.rides.is_any() {
                return None;
            }
        } else if !is_duplex && self.awaits_duplex() {
            return None;
        } else if !is_duplex || !self.posts.is_empty() {
            // Appends on two connections could overtake each other.
            if !self.started.is_empty() {
                return None;
            }
            size.max_bytes = self.limits.window_bytes;
        } else if is_busy {
            if self.started.iter().map(|batch| batch.bytes).sum::<usize>() >= self.limits.window_bytes {
                return None;
            }
            size.min_bytes = SMALL_BATCH_BYTES;
        }
        Some(size)
    }

    /// Whether appends wait for the next duplex request. A single request reports no progress, so a large one needs a long timeout.
    fn awaits_duplex(&self) -> bool {
        // A link that has just carried a large batch continues during the routine replacement of its request.
        let is_proven = self.large_batch.elapsed().is_some_and(|age| age < self.limits.control_timeout);
        self.supports_duplex && self.queue.bytes() > SMALL_BATCH_BYTES && !is_proven
    }

    fn check_progress(&mut self, interval: Duration) {
        let Some(&oldest) = self.started.front() else { return };
        if self.silence.is_zero() {
            self.earlier_timeouts = self.link.timeouts();
        }
        self.silence += interval;
        let allowed = self.allowed_silence(oldest);
        let is_append = self.queue.kind == StreamKind::Append;
        // A single request is presumed to be arriving for as long as its size justifies.
        if is_append && !oldest.is_duplex && self.silence < longest_transfer(oldest.bytes) {
            self.link.transferred.fetch_add(1, Relaxed);
        }
        if self.silence > allowed {
            if is_append {
                self.link.append_timeout.note();
            }
            self.link.note_timeout();
            self.queue.mark_down_since(oldest.at);
            self.handle_result(oldest.turn, SendResult::Failed(format!("no response within {allowed:.1?}")));
        }
    }

    fn allowed_silence(&self, oldest: Started) -> Duration {
        if self.queue.kind == StreamKind::Control {
            return self.limits.control_timeout;
        }
        let mut allowed = self.limits.append_timeout;
        // The other stream has timed out, so this connection is probably dead too. A transfer that makes progress continues.
        if self.link.timeouts() != self.earlier_timeouts {
            allowed = allowed.min(self.limits.control_timeout);
        }
        // A single request reports no progress. With a fixed timeout, a large entry would never pass a slow link to a live peer.
        let is_recent = |last: &Last| last.elapsed().is_some_and(|since| since < 2 * self.limits.append_timeout);
        if !oldest.is_duplex && (is_recent(&self.link.answer) || is_recent(&self.link.request)) {
            allowed += longest_transfer(oldest.bytes);
        }
        allowed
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
                    peer = self.link.destination.peer, error = %err,
                    "failed to encode a Raft message"
                );
                self.events.unreachable(self.link.destination.peer);
                return None;
            }
        }
        if body.len() > self.limits.max_body_bytes {
            tracing::error!(
                peer = self.link.destination.peer,
                bytes = body.len(),
                "Raft message exceeds the peer's size limit"
            );
            self.events.unreachable(self.link.destination.peer);
            return None;
        }
        let counters = &self.queue.counters;
        counters.messages.fetch_add(messages.len() as u64, Relaxed);
        counters.bytes.fetch_add(body.len() as u64, Relaxed);
        Some(body.into())
    }

    /// Sends a batch in the duplex request or in its own request.
    fn start(&mut self, body: Bytes, turn: Turn, is_duplex: bool) {
        self.queue.counters.posts.fetch_add(1, Relaxed);
        self.queue.wants_probe.store(false, Relaxed);
        self.last_number += 1;
        let number = self.last_number;
        self.started.push_back(Started {
            number,
            at: Instant::now(),
            turn,
            bytes: body.len(),
            is_duplex,
        });
        if is_duplex && let Some(duplex) = &mut self.duplex {
            self.queue.counters.duplex.fetch_add(1, Relaxed);
            return duplex.send(number, body);
        }
        let mut request = self.request();
        *request.body_mut() = Some(body.into());
        let result = post(self.client.clone(), request, self.limits.max_body_bytes);
        self.posts.push(result.map(move |result| (number, result)).boxed());
    }

    /// Returns a request without a body.
    fn request(&self) -> Request {
        let mut request = Request::new(Method::POST, self.link.destination.addresses.url());
        let headers = request.headers_mut();
        *headers = self.link.destination.headers();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
        if self.queue.kind == StreamKind::Append {
            headers.insert(wire::STREAM, wire::next_stream_position(self.link.destination.identity.boot));
        }
        request
    }

    fn handle_duplex(&mut self, event: Result<DuplexEvent, String>) {
        match event {
            Ok(DuplexEvent::Opened) => {
                self.supports_duplex = true;
                self.reopen_at = Instant::now() + MAX_BACKOFF;
            }
            Ok(DuplexEvent::Progress) => {
                self.silence = Duration::ZERO;
                self.link.transferred.fetch_add(1, Relaxed);
                self.link.answer.note();
            }
            Ok(DuplexEvent::Result { number, result }) => self.finish(number, result),
            Err(reason) => {
                // The handshake has failed, or a proxy ends duplex requests early, for example at its limit for bodies.
                let was_open = self.duplex.take().is_some_and(|duplex| duplex.is_open());
                if !was_open || Instant::now() < self.reopen_at {
                    self.supports_duplex = false;
                    self.reopen_at = Instant::now() + REOPEN_AFTER;
                }
                if let Some(&lost) = self.started.iter().find(|batch| batch.is_duplex) {
                    self.handle_result(lost.turn, SendResult::Failed(reason));
                }
            }
        }
    }

    fn finish(&mut self, number: u64, result: SendResult) {
        let position = self.started.iter().position(|batch| batch.number == number);
        let Some(batch) = position.and_then(|position| self.started.remove(position)) else {
            return;
        };
        // The result of a later batch can come from another connection.
        if position == Some(0) {
            self.silence = Duration::ZERO;
        }
        if matches!(result, SendResult::Queued { .. }) {
            let took = batch.at.elapsed();
            self.link.shortest_round_trip.note(took);
            if self.queue.kind == StreamKind::Control {
                self.link.round_trips.observe(took);
                *self.link.last_round_trip.lock() = took;
            }
        }
        if batch.bytes >= SMALL_BATCH_BYTES && matches!(result, SendResult::Queued { .. }) {
            self.large_batch.note();
        }
        self.handle_result(batch.turn, result);
    }

    /// Validates piggybacked messages like the messages of a request, and delivers them (rule 27).
    fn take_answer(&self, answer: PeerResponse) {
        let Destination { peer, identity, .. } = &self.link.destination;
        self.link.note_received(answer.body.len());
        let sender = answer
            .addressing
            .as_deref()
            .filter(|addressing| (addressing.cluster_id, addressing.from, addressing.to) == (identity.cluster_id, *peer, identity.member));
        let checked = sender
            .ok_or_else(|| "the response is not addressed from the expected peer to this member".to_owned())
            .and_then(|addressing| {
                let messages = decode_batch(&answer.body).map_err(|err| err.to_string())?;
                Ok((addressing.sender(), validate::check_batch(messages, *peer, identity.member)?))
            });
        match checked {
            Ok((sender, messages)) => {
                if let Some(url) = sender.peer_url {
                    self.link.destination.addresses.note_named(url);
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
                peer = self.link.destination.peer,
                url = self.link.destination.addresses.base(),
                ?was_down,
                "peer is reachable again"
            );
        }
    }

    fn handle_result(&mut self, turn: Turn, outcome: SendResult) {
        let peer = self.link.destination.peer;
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
            if self.duplex.is_none() && Instant::now() >= self.reopen_at {
                self.open_duplex();
            }
            return;
        }
        self.queue.counters.failures.fetch_add(1, Relaxed);
        // Dropping the requests closes their connections.
        if !matches!(outcome, SendResult::Busy) {
            self.duplex = None;
            self.posts.clear();
            self.started.clear();
            self.silence = Duration::ZERO;
        }
        match outcome {
            SendResult::Queued { .. } => {}
            // A busy peer is reachable.
            SendResult::Busy => self.come_up(),
            SendResult::Refused { code, detail }
                if WRONG_SERVER_CODES.contains(&&*code) && !self.link.destination.addresses.is_single() =>
            {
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
                // A handshake with the stopped process says nothing about the next one.
                self.reopen_at = Instant::now();
                self.fail(turn, &reason);
                if self.queue.fails_for().is_some_and(|outage| outage < self.limits.control_timeout) {
                    self.events.connection_refused(peer);
                }
            }
            SendResult::Failed(reason) => self.fail(turn, &reason),
        }
        // After the report, Raft repeats all appends in flight. The append stream knows whether they are lost.
        if self.queue.kind == StreamKind::Append || !self.link.append.is_busy() {
            self.events.unreachable(peer);
        }
    }

    /// Handles a failed request. The first failure may be transient, so the address is retried once. The other addresses are then tried
    /// immediately, and the cycle repeats after a backoff.
    fn fail(&mut self, turn: Turn, reason: &str) {
        let peer = self.link.destination.peer;
        let url = self.link.destination.addresses.base();
        let was_down = self.queue.down.load(Relaxed);
        if !was_down {
            tracing::debug!(peer, url, reason, stream = ?self.queue.kind, "peer unreachable");
        }
        if was_down && self.link.destination.addresses.leave(turn) {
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
        if seen.len() >= MAX_REFUSALS || !seen.insert((peer, code.to_owned())) {
            return;
        }
        // A removed member learns from these rejections when it can stop.
        if code == MEMBER_REMOVED || code == LEAVING {
            tracing::info!(peer, code, detail, "request of a removed member was rejected");
        } else {
            tracing::warn!(peer, code, detail, "request between peers was rejected");
        }
    }
}
