//! The part of a stream that other threads use: its outbox, its clock and its counters.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use metcd_core::sender::{Outbox, Pushed, StreamKind, TransportLimits};
use parking_lot::Mutex;
use protobuf::Message as _;
use raft::eraftpb::Message;
use tokio::{sync::Notify, time::Instant};

/// Counters of a stream.
#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) posts: AtomicU64,
    pub(super) duplex: AtomicU64,
    pub(super) messages: AtomicU64,
    pub(super) bytes: AtomicU64,
    pub(super) rides: AtomicU64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct StreamMetrics {
    /// Batches sent in requests.
    pub posts: u64,
    /// The part of `posts` that shared a duplex request.
    pub duplex: u64,
    /// Batches piggybacked on responses.
    pub rides: u64,
    /// Messages sent in requests and responses.
    pub messages: u64,
    /// Bytes sent in requests and responses.
    pub bytes: u64,
    /// Messages dropped because the queue was full or the peer was down.
    pub dropped: u64,
    /// Requests that did not get status `200`.
    pub failures: u64,
    /// Messages currently queued.
    pub queued: usize,
    /// The last request failed.
    pub down: bool,
}

pub(super) struct Queue {
    pub(super) kind: StreamKind,
    pub(super) outbox: Mutex<Outbox>,
    pub(super) arrived: Notify,
    pub(super) counters: Counters,
    /// The times of the outbox and the sender count from this instant.
    pub(super) origin: Instant,
    is_closed: AtomicBool,
}

impl Queue {
    pub(super) fn new(kind: StreamKind, limits: &TransportLimits) -> Queue {
        Queue {
            kind,
            outbox: Mutex::new(Outbox::new(kind, limits)),
            arrived: Notify::new(),
            counters: Counters::default(),
            origin: Instant::now(),
            is_closed: AtomicBool::new(false),
        }
    }

    pub(super) fn now(&self) -> Duration {
        self.origin.elapsed()
    }

    /// See [`Outbox::push`].
    pub(super) fn push(&self, message: Message, can_ride: bool) -> Pushed {
        let bytes = message.compute_size() as usize;
        self.outbox.lock().push(message, bytes, can_ride, || self.now())
    }

    pub(super) fn wake(&self) {
        self.arrived.notify_one();
    }

    /// Stops the stream's task.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Relaxed);
        self.wake();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Relaxed)
    }

    pub(super) fn metrics(&self) -> StreamMetrics {
        let outbox = self.outbox.lock();
        StreamMetrics {
            posts: self.counters.posts.load(Relaxed),
            duplex: self.counters.duplex.load(Relaxed),
            rides: self.counters.rides.load(Relaxed),
            messages: self.counters.messages.load(Relaxed),
            bytes: self.counters.bytes.load(Relaxed),
            dropped: outbox.dropped,
            failures: outbox.failures,
            queued: outbox.messages(),
            down: outbox.is_down(),
        }
    }

    /// Returns the duration for which requests have been failing or pending.
    pub(super) fn fails_for(&self) -> Option<Duration> {
        let now = self.now();
        self.outbox.lock().fails_for(now)
    }
}
