//! An outbound stream: the task that sends one queue of messages to one peer.
//!
//! The [`Sender`] makes the decisions. This task has the connections and the timer, and encodes, logs and counts.

use std::{
    collections::HashSet,
    pin::pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use axum::http::{HeaderValue, header::CONTENT_TYPE};
use bytes::Bytes;
use futures_util::future::{BoxFuture, OptionFuture};
use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use metcd_core::replica::admission::{LEAVING, UNKNOWN};
use metcd_core::sender::{Batch, BatchResult, Effect, Event, LinkFacts, Moment, Next, Route, Sender, StreamKind, TransportLimits, Turn};
use metcd_setup::config::advice::ADVERTISE_PEER;
use parking_lot::Mutex;
use reqwest::{Method, Request};
use tokio::time::sleep_until;

use super::addresses::{SUCCESSION, WRONG_SERVER_CODES};
use super::checksum::{OLD_RELEASE, UPGRADE_STEP};
use super::duplex::{Duplex, DuplexEvent};
use super::http::Client;
use super::link::{Destination, Link};
use super::queue::Queue;
use super::response::{PeerResponse, SendResult, post};
use super::ride::probes_reachability;
use super::wire::{self, decode_batch, encode_into};
use super::{MEMBER_REMOVED, PeerEvents, validate};

/// Downtime after which a warning is logged. A normal restart takes less time.
const WARN_AFTER: Duration = Duration::from_secs(5);

/// The task of a stream.
pub(super) struct PeerStream {
    sender: Sender,
    queue: Arc<Queue>,
    client: Client,
    duplex: Option<Duplex>,
    /// The requests with a single batch. Each returns the number of its batch.
    posts: FuturesUnordered<BoxFuture<'static, (u64, SendResult)>>,
    limits: Arc<TransportLimits>,
    events: Arc<dyn PeerEvents>,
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
            sender: Sender::new(kind, &limits),
            queue: link.queue(kind).clone(),
            client: link.client(kind).clone(),
            duplex: None,
            posts: FuturesUnordered::new(),
            limits,
            events,
            rejections,
            link,
            warned: false,
            is_unreached: false,
        }
    }

    /// Sends batches until the queue is closed.
    pub(super) async fn run(mut self) {
        // One timer per stream, reset only when its deadline changes. A timer per batch would cost more than all other bookkeeping.
        let mut deadline = Duration::ZERO;
        let mut timer = pin!(sleep_until(self.queue.origin));
        while !self.queue.is_closed() {
            let moment = self.moment();
            let can_ride = self.queue.kind == StreamKind::Control && self.link.rides.is_any();
            let next = self.sender.poll(&mut self.queue.outbox.lock(), can_ride, moment);
            self.run_effects();
            let wake_at = match next {
                Next::Batch(batch) => {
                    if let Some(body) = self.encode(&batch)
                        && let Some(body) = self.ride(body, &batch)
                    {
                        self.start(body, moment.route);
                    }
                    continue;
                }
                Next::Probe => {
                    self.start(Bytes::new(), moment.route);
                    continue;
                }
                Next::Wait(wake_at) => wake_at,
            };
            if let Some(at) = wake_at
                && at != deadline
            {
                deadline = at;
                timer.as_mut().reset(self.queue.origin + at);
            }
            tokio::select! {
                biased;
                Some(event) = OptionFuture::from(self.duplex.as_mut().map(Duplex::next)) => self.handle_duplex(event),
                Some((number, result)) = self.posts.next() => self.handle_result(number, result),
                () = &mut timer, if wake_at.is_some() => self.step(Event::Timer(self.link_facts())),
                () = self.queue.arrived.notified() => {}
            }
        }
    }

    fn moment(&self) -> Moment {
        let route = Route {
            turn: self.link.destination.addresses.turn(),
            known_boot: self.link.destination.known_boot(),
            generation: self.client.generation(),
        };
        Moment {
            now: self.queue.now(),
            route,
        }
    }

    fn link_facts(&self) -> LinkFacts {
        let contacts = [self.link.answer.elapsed(), self.link.request.elapsed()];
        LinkFacts {
            timeouts: self.link.timeouts(),
            since_contact: contacts.into_iter().flatten().min(),
        }
    }

    fn step(&mut self, event: Event) {
        let moment = self.moment();
        self.sender.step(event, &mut self.queue.outbox.lock(), moment);
        self.run_effects();
    }

    fn run_effects(&mut self) {
        let peer = self.link.destination.peer;
        while let Some(effect) = self.sender.next_effect() {
            match effect {
                Effect::OpenDuplex { is_tested } => {
                    // A path that has passed the handshake has no proxy that delays frames. Lost packets could make it look like one.
                    let untested = if is_tested { None } else { Some(self.link.clone()) };
                    self.duplex = Some(Duplex::new(self.client.clone(), self.request(), &self.limits, untested));
                }
                // Dropping a request closes its connection.
                Effect::CloseDuplex => self.duplex = None,
                Effect::Abort => {
                    self.duplex = None;
                    self.posts.clear();
                }
                Effect::Transferring => {
                    self.link.transferred.fetch_add(1, Relaxed);
                }
                Effect::TimedOut => {
                    if self.queue.kind == StreamKind::Append {
                        self.link.append_timeout.note();
                    }
                    self.link.note_timeout();
                }
                Effect::CameUp { was_down } => {
                    if std::mem::take(&mut self.warned) {
                        let url = self.link.destination.addresses.base();
                        tracing::info!(peer, url, ?was_down, "peer is reachable again");
                    }
                }
                Effect::Failed { reason, leave } => self.handle_failure(&reason, leave),
                Effect::Refused { code, detail } => {
                    self.rejections.note(peer, &code, &detail);
                    if code == MEMBER_REMOVED {
                        self.events.removed(detail);
                    } else {
                        self.events.refused(peer, &code, detail);
                    }
                }
                Effect::ConnectionRefused => self.events.connection_refused(peer),
                Effect::Unreachable => self.events.unreachable(peer),
                Effect::UnreachableUnlessAppending => {
                    let is_appending = self.link.append.outbox.lock().is_busy();
                    if !is_appending {
                        self.events.unreachable(peer);
                    }
                }
            }
        }
    }

    /// Piggybacks a batch on a pending response. Returns the batch if it must be sent in a request.
    fn ride(&self, body: Bytes, batch: &Batch) -> Option<Bytes> {
        if self.queue.kind != StreamKind::Control || batch.messages.iter().any(|(message, _)| probes_reachability(message)) {
            return Some(body);
        }
        let returned = self.link.rides.give(body).err();
        if returned.is_none() {
            self.queue.counters.rides.fetch_add(1, Relaxed);
        }
        returned
    }

    fn encode(&self, Batch { messages, bytes }: &Batch) -> Option<Bytes> {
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
    fn start(&mut self, body: Bytes, route: Route) {
        self.queue.counters.posts.fetch_add(1, Relaxed);
        let moment = Moment {
            now: self.queue.now(),
            route,
        };
        let started = self.sender.start(body.len(), &mut self.queue.outbox.lock(), moment);
        let number = started.number;
        if started.is_duplex
            && let Some(duplex) = &mut self.duplex
        {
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
            headers.insert(wire::STREAM, HeaderValue::from_static("append"));
        }
        request
    }

    fn handle_duplex(&mut self, event: Result<DuplexEvent, String>) {
        match event {
            Ok(DuplexEvent::Opened) => self.step(Event::DuplexOpened),
            Ok(DuplexEvent::Progress) => {
                self.step(Event::Progress);
                self.link.answer.note();
            }
            Ok(DuplexEvent::Result { number, result }) => self.handle_result(number, result),
            Err(reason) => self.step(Event::DuplexEnded { reason }),
        }
    }

    fn handle_result(&mut self, number: u64, result: SendResult) {
        let Some(started_at) = self.sender.started_at(number) else { return };
        let outcome = match result {
            SendResult::Queued { answer, unreached } => {
                self.note_round_trip(self.queue.now().saturating_sub(started_at));
                // The outage must end first, or the outbox would drop Raft's reaction to the piggybacked messages.
                let outcome = BatchResult::Queued;
                self.step(Event::Result { number, outcome });
                return self.take_response(answer, unreached);
            }
            SendResult::Busy => BatchResult::Busy,
            SendResult::Refused { code, detail }
                if WRONG_SERVER_CODES.contains(&&*code) && !self.link.destination.addresses.is_single() =>
            {
                BatchResult::Failed(format!("{code}: {detail}"))
            }
            SendResult::Refused { code, detail } => BatchResult::Refused { code, detail },
            SendResult::PortClosed(reason) => BatchResult::PortClosed(reason),
            SendResult::Failed(reason) => BatchResult::Failed(reason),
        };
        self.step(Event::Result { number, outcome });
    }

    fn note_round_trip(&self, took: Duration) {
        self.link.shortest_round_trip.note(took);
        if self.queue.kind == StreamKind::Control {
            self.link.round_trips.observe(took);
            *self.link.last_round_trip.lock() = took;
        }
    }

    fn take_response(&mut self, answer: Option<PeerResponse>, unreached: Option<Duration>) {
        self.link.answer.note();
        // Skip the notification in the common case of a healthy link.
        if unreached.is_some() || self.is_unreached {
            self.is_unreached = unreached.is_some();
            self.events.unreached(self.link.destination.peer, unreached);
        }
        if let Some(answer) = answer {
            self.take_answer(answer);
        }
    }

    /// Validates piggybacked messages like the messages of a request, and delivers them (rule 27).
    fn take_answer(&self, answer: PeerResponse) {
        let Destination { peer, identity, .. } = &self.link.destination;
        self.link.note_received(answer.body.len());
        if answer.is_from_old_release {
            return self.rejections.note(*peer, OLD_RELEASE, UPGRADE_STEP);
        }
        let sender = answer
            .addressing
            .as_deref()
            .filter(|addressing| (addressing.cluster_id, addressing.from, addressing.to) == (identity.cluster_id, *peer, identity.member));
        let checked = sender
            .ok_or_else(|| "the response is not addressed from the expected peer to this member".to_owned())
            .and_then(|addressing| {
                let messages = decode_batch(&answer.body).map_err(|err| err.to_string())?;
                validate::check_batch(&messages, *peer, identity.member)?;
                Ok((addressing.sender(), messages))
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

    fn handle_failure(&mut self, reason: &str, leave: Option<Turn>) {
        let peer = self.link.destination.peer;
        let url = self.link.destination.addresses.base();
        match leave {
            None => tracing::debug!(peer, url, reason, stream = ?self.queue.kind, "peer unreachable"),
            Some(turn) => {
                if self.link.destination.addresses.leave(turn) {
                    let moment = self.moment();
                    self.sender.step(Event::UntriedAddress, &mut self.queue.outbox.lock(), moment);
                }
            }
        }
        if !self.warned && self.queue.kind == StreamKind::Control && self.queue.fails_for() >= Some(WARN_AFTER) {
            self.warned = true;
            tracing::warn!(
                peer,
                url,
                reason,
                "peer is unreachable. Check that it is running and its port is open. If its address changed, start it with the \
                 new {ADVERTISE_PEER}"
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
        } else if code == UNKNOWN || code == SUCCESSION {
            // Until a member has learned of a replacement, it rejects the new member and sends to the old one.
            tracing::info!(peer, code, detail, "request between peers was rejected");
        } else {
            tracing::warn!(peer, code, detail, "request between peers was rejected");
        }
    }
}
