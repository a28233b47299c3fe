//! The state that all traffic with one peer shares: its addresses, queues and connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use axum::http::HeaderMap;
use metcd_core::sender::{StreamKind, TransportLimits};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::addresses::PeerAddresses;
use super::http::Client;
use super::queue::Queue;
use super::ride::Rides;
use super::wire::{RECEIVER_BOOT, own_headers};
use super::{Identity, Peer};
use crate::telemetry::Histogram;

/// Time after which [`Shortest`] starts a new window.
const WINDOW: Duration = Duration::from_secs(10);

pub(super) struct Link {
    pub(super) destination: Destination,
    pub(super) control: Arc<Queue>,
    pub(super) append: Arc<Queue>,
    /// The three clients share no connections, so that small requests never wait behind entries.
    control_client: Client,
    append_client: Client,
    /// Client for relayed requests and snapshots.
    pub(super) side_client: Client,
    timeouts: AtomicU64,
    /// Wakes its waiters at each timeout.
    pub(super) timed_out: Notify,
    /// Last timeout of the append stream.
    pub(super) append_timeout: Last,
    /// Rises while a large batch is arriving at the peer.
    pub(super) transferred: AtomicU64,
    pub(super) rides: Rides,
    /// Last response from the peer on either stream.
    pub(super) answer: Last,
    /// Last request from the peer. Only a request proves that the peer can reach this member.
    pub(super) request: Last,
    /// Bytes of Raft messages from the peer, in requests and responses.
    pub(super) received_bytes: AtomicU64,
    /// Durations of successful requests on the control stream, which do not wait for a disk.
    pub(super) round_trips: Histogram,
    pub(super) shortest_round_trip: Shortest,
    /// The last of the `round_trips`.
    pub(super) last_round_trip: Mutex<Duration>,
}

impl Link {
    pub(super) fn new(
        destination: Destination,
        limits: &TransportLimits,
        client: impl Fn() -> reqwest::Result<Client>,
    ) -> reqwest::Result<Link> {
        Ok(Link {
            destination,
            control: Arc::new(Queue::new(StreamKind::Control, limits)),
            append: Arc::new(Queue::new(StreamKind::Append, limits)),
            control_client: client()?,
            append_client: client()?,
            side_client: client()?,
            timeouts: AtomicU64::new(0),
            timed_out: Notify::new(),
            append_timeout: Last::default(),
            transferred: AtomicU64::new(0),
            rides: Rides::default(),
            answer: Last::default(),
            request: Last::default(),
            received_bytes: AtomicU64::new(0),
            round_trips: Histogram::default(),
            shortest_round_trip: Shortest::default(),
            last_round_trip: Mutex::default(),
        })
    }

    /// Estimates the time that a small request takes now, including the queues of a full link.
    pub(super) fn current_round_trip(&self) -> Duration {
        let last = *self.last_round_trip.lock();
        let pending = self.control.fails_for().unwrap_or_default();
        last.max(pending).max(self.shortest_round_trip.get().unwrap_or_default())
    }

    pub(super) fn queue(&self, kind: StreamKind) -> &Arc<Queue> {
        match kind {
            StreamKind::Control => &self.control,
            StreamKind::Append => &self.append,
        }
    }

    pub(super) fn client(&self, kind: StreamKind) -> &Client {
        match kind {
            StreamKind::Control => &self.control_client,
            StreamKind::Append => &self.append_client,
        }
    }

    /// Discards all connections to the peer. A firewall forgets them together, and each would cost another timeout.
    pub(super) fn note_timeout(&self) {
        for client in [&self.control_client, &self.append_client, &self.side_client] {
            client.discard_connections();
        }
        self.timeouts.fetch_add(1, Relaxed);
        self.timed_out.notify_waiters();
    }

    pub(super) fn timeouts(&self) -> u64 {
        self.timeouts.load(Relaxed)
    }

    pub(super) fn note_received(&self, bytes: usize) {
        self.received_bytes.fetch_add(bytes as u64, Relaxed);
    }
}

/// Addressing information that the streams to a peer share.
pub(crate) struct Destination {
    pub(super) peer: u64,
    pub(super) addresses: PeerAddresses,
    /// Headers that identify the sender and the receiver.
    addressing: HeaderMap,
    /// Latest known boot ID of the peer, or 0.
    known_boot: AtomicU64,
    pub(super) identity: Identity,
}

impl Destination {
    pub(super) fn new(identity: &Identity, peer: &Peer, addresses: PeerAddresses) -> Destination {
        Destination {
            peer: peer.id,
            addresses,
            addressing: own_headers(identity, peer.id),
            known_boot: AtomicU64::new(peer.boot),
            identity: identity.clone(),
        }
    }

    pub(super) fn known_boot(&self) -> u64 {
        self.known_boot.load(Relaxed)
    }

    pub(super) fn set_known_boot(&self, boot: u64) {
        self.known_boot.store(boot, Relaxed);
    }

    /// Returns the headers of every request: sender, receiver and the receiver's latest known boot ID.
    pub(super) fn headers(&self) -> HeaderMap {
        let mut headers = self.addressing.clone();
        let known_boot = self.known_boot();
        if known_boot != 0 {
            headers.insert(RECEIVER_BOOT, known_boot.into());
        }
        headers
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

/// The shortest duration in the last two windows with a measurement. Load and pauses lengthen most round trips, but rarely all.
#[derive(Default)]
pub(super) struct Shortest(Mutex<Option<Windows>>);

struct Windows {
    since: Instant,
    current: Duration,
    previous: Duration,
}

impl Shortest {
    pub(super) fn note(&self, took: Duration) {
        let now = Instant::now();
        let mut windows = self.0.lock();
        let windows = windows.get_or_insert(Windows {
            since: now,
            current: took,
            previous: took,
        });
        if now >= windows.since + WINDOW {
            (windows.since, windows.previous, windows.current) = (now, windows.current, took);
        }
        windows.current = windows.current.min(took);
    }

    pub(super) fn get(&self) -> Option<Duration> {
        self.0.lock().as_ref().map(|windows| windows.current.min(windows.previous))
    }
}
