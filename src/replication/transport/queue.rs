//! Send queue and health of one stream to a peer.

use std::{
    collections::VecDeque,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use parking_lot::Mutex;
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use tokio::{sync::Notify, time::Instant};

use super::TransportLimits;

/// The two kinds of stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StreamKind {
    /// Small messages that can be reordered.
    Control,
    /// Large messages, delivered in order.
    Append,
}

impl StreamKind {
    /// Append responses use the control stream, so that they never wait behind a forwarded proposal. Raft detects stale responses.
    pub(super) fn of(kind: MessageType) -> StreamKind {
        match kind {
            MessageType::MsgAppend | MessageType::MsgPropose | MessageType::MsgSnapshot => StreamKind::Append,
            MessageType::MsgHup
            | MessageType::MsgBeat
            | MessageType::MsgAppendResponse
            | MessageType::MsgRequestVote
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgHeartbeat
            | MessageType::MsgHeartbeatResponse
            | MessageType::MsgUnreachable
            | MessageType::MsgSnapStatus
            | MessageType::MsgCheckQuorum
            | MessageType::MsgTransferLeader
            | MessageType::MsgTimeoutNow
            | MessageType::MsgReadIndex
            | MessageType::MsgReadIndexResp
            | MessageType::MsgRequestPreVote
            | MessageType::MsgRequestPreVoteResponse => StreamKind::Control,
        }
    }
}

/// Counters of a stream.
#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) posts: AtomicU64,
    pub(super) duplex: AtomicU64,
    pub(super) messages: AtomicU64,
    pub(super) bytes: AtomicU64,
    pub(super) rides: AtomicU64,
    pub(super) dropped: AtomicU64,
    pub(super) failures: AtomicU64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StreamMetrics {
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

/// A bounded send queue. New messages are dropped if it is full or the peer is down.
pub(super) struct Queue {
    pub(super) kind: StreamKind,
    waiting: Mutex<Waiting>,
    pub(super) arrived: Notify,
    pub(super) down: AtomicBool,
    /// An empty batch is requested although the peer is not down.
    pub(super) wants_probe: AtomicBool,
    pub(super) counters: Counters,
    max_messages: usize,
    max_bytes: usize,
}

#[derive(Default)]
struct Waiting {
    messages: VecDeque<(Message, usize)>,
    bytes: usize,
    down_since: Option<Instant>,
    down_until: Option<Instant>,
    closed: bool,
    /// Start time of the oldest batch in flight.
    unanswered_since: Option<Instant>,
    /// An append did not fit, and earlier messages are still queued or in flight.
    has_overflowed: bool,
}

/// The limits of a batch. A single message can exceed the maximum.
#[derive(Clone, Copy)]
pub(super) struct BatchSize {
    pub(super) min_bytes: usize,
    pub(super) max_bytes: usize,
}

/// Result of queuing a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pushed {
    /// Added to an empty queue. The stream's task must be woken.
    First,
    /// Added to a non-empty queue.
    Behind,
    /// The peer is down, or the queue is full.
    Dropped,
    /// Entries were dropped because the peer is down. Raft repeats them only if it learns of that.
    Lost,
}

impl Queue {
    pub(super) fn new(kind: StreamKind, limits: &TransportLimits) -> Queue {
        Queue {
            kind,
            waiting: Mutex::default(),
            arrived: Notify::new(),
            down: AtomicBool::new(false),
            wants_probe: AtomicBool::new(false),
            counters: Counters::default(),
            max_messages: limits.queue_messages,
            max_bytes: if kind == StreamKind::Append {
                limits.queue_bytes
            } else {
                limits.queue_bytes / 16
            },
        }
    }

    /// Queues a message. With `can_ride`, it can be piggybacked on a pending response and is queued even if the peer is down.
    pub(super) fn push(&self, message: Message, can_ride: bool) -> Pushed {
        let bytes = message.compute_size() as usize;
        let has_entries = message.get_msg_type() == MessageType::MsgAppend && !message.entries.is_empty();
        let mut waiting = self.waiting.lock();
        if self.down.load(Relaxed) && !can_ride && waiting.down_until.is_some_and(|until| Instant::now() < until) {
            self.counters.dropped.fetch_add(1, Relaxed);
            return if has_entries { Pushed::Lost } else { Pushed::Dropped };
        }
        let first = waiting.messages.is_empty();
        let is_full = !first && (waiting.messages.len() >= self.max_messages || waiting.bytes + bytes > self.max_bytes);
        // The peer would reject the appends behind a gap, and a report would make Raft repeat those before it. The stream therefore
        // drains first. The peer then rejects one append, and Raft continues at the gap.
        if is_full || waiting.has_overflowed {
            waiting.has_overflowed |= has_entries;
            self.counters.dropped.fetch_add(1, Relaxed);
            return Pushed::Dropped;
        }
        waiting.bytes += bytes;
        waiting.messages.push_back((message, bytes));
        if first { Pushed::First } else { Pushed::Behind }
    }

    /// Records the start of the oldest batch in flight, or that all batches have a result.
    pub(super) fn note_in_flight(&self, since: Option<Instant>) {
        let mut waiting = self.waiting.lock();
        waiting.unanswered_since = since;
        if since.is_none() && waiting.messages.is_empty() {
            waiting.has_overflowed = false;
        }
    }

    /// Returns the size of the queued messages.
    pub(super) fn bytes(&self) -> usize {
        self.waiting.lock().bytes
    }

    /// Whether messages are queued or in flight.
    pub(super) fn is_busy(&self) -> bool {
        let waiting = self.waiting.lock();
        waiting.unanswered_since.is_some() || !waiting.messages.is_empty()
    }

    pub(super) fn wake(&self) {
        self.arrived.notify_one();
    }

    /// Stops the stream's task.
    pub(super) fn close(&self) {
        self.waiting.lock().closed = true;
        self.arrived.notify_one();
    }

    pub(super) fn metrics(&self) -> StreamMetrics {
        StreamMetrics {
            posts: self.counters.posts.load(Relaxed),
            duplex: self.counters.duplex.load(Relaxed),
            rides: self.counters.rides.load(Relaxed),
            messages: self.counters.messages.load(Relaxed),
            bytes: self.counters.bytes.load(Relaxed),
            dropped: self.counters.dropped.load(Relaxed),
            failures: self.counters.failures.load(Relaxed),
            queued: self.waiting.lock().messages.len(),
            down: self.down.load(Relaxed),
        }
    }

    /// Returns the duration for which requests have been failing or pending.
    pub(super) fn fails_for(&self) -> Option<Duration> {
        let unanswered = self.waiting.lock().unanswered_since;
        let down_since = match self.down.load(Relaxed) {
            true => self.waiting.lock().down_since,
            false => None,
        };
        let since = [unanswered, down_since].into_iter().flatten().min()?;
        Some(since.elapsed())
    }

    /// Returns the time of the next probe if the peer is down or a probe is requested.
    pub(super) fn next_try(&self) -> Option<Instant> {
        if !self.down.load(Relaxed) {
            return self.wants_probe.load(Relaxed).then(Instant::now);
        }
        self.waiting.lock().down_until
    }

    /// Takes the next batch, unless `size` is `None`.
    pub(super) fn take(&self, size: Option<BatchSize>) -> Taken {
        let mut waiting = self.waiting.lock();
        if waiting.closed {
            return Taken::Closed;
        }
        let Some(BatchSize { min_bytes, max_bytes }) = size else {
            return Taken::Nothing;
        };
        if waiting.messages.is_empty() || waiting.bytes < min_bytes {
            return Taken::Nothing;
        }
        let (mut count, mut bytes) = (0, 0);
        for (_, size) in &waiting.messages {
            if count > 0 && bytes + size > max_bytes {
                break;
            }
            (count, bytes) = (count + 1, bytes + size);
        }
        waiting.bytes = waiting.bytes.saturating_sub(bytes);
        // In the common case, take the entire queue without moving messages.
        let messages = if count == waiting.messages.len() {
            std::mem::take(&mut waiting.messages)
        } else {
            waiting.messages.drain(..count).collect()
        };
        Taken::Batch { messages, bytes }
    }

    /// Records that a request that started at `began` has failed.
    pub(super) fn mark_down_since(&self, began: Instant) {
        self.waiting.lock().down_since.get_or_insert(began);
    }

    /// Drops all queued messages, and new messages until `backoff` has passed.
    pub(super) fn go_down(&self, backoff: Duration) {
        let mut waiting = self.waiting.lock();
        self.counters.dropped.fetch_add(waiting.messages.len() as u64, Relaxed);
        waiting.messages.clear();
        waiting.bytes = 0;
        let now = Instant::now();
        waiting.down_since.get_or_insert(now);
        waiting.down_until = Some(now + backoff);
        self.down.store(true, Relaxed);
    }

    /// Marks the peer as up and returns its downtime, if any.
    pub(super) fn come_up(&self) -> Option<Duration> {
        if !self.down.swap(false, Relaxed) {
            return None;
        }
        let mut waiting = self.waiting.lock();
        waiting.down_until = None;
        waiting.down_since.take().map(|since| since.elapsed())
    }
}

/// Result of [`Queue::take`].
pub(super) enum Taken {
    Batch {
        messages: VecDeque<(Message, usize)>,
        bytes: usize,
    },
    Nothing,
    Closed,
}
