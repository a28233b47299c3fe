//! The queued messages of a stream, and its outage. Raft adds messages, and the [`Sender`](super::Sender) takes them.

use std::collections::VecDeque;
use std::time::Duration;

use raft::eraftpb::{Message, MessageType};

use crate::sender::TransportLimits;

/// The two kinds of stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamKind {
    /// Small messages that can be reordered.
    Control,
    /// Large messages, delivered in order.
    Append,
}

impl StreamKind {
    /// Append responses use the control stream, so that they never wait behind a forwarded proposal. Raft detects stale responses.
    pub(crate) fn of(kind: MessageType) -> StreamKind {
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

/// Result of queuing a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pushed {
    /// Added to an empty queue. The stream's task must be woken.
    First,
    /// Added to a non-empty queue.
    Behind,
    /// The peer is down, or the queue is full.
    Dropped,
    /// Entries were dropped because the peer is down. Raft repeats them only if it learns of that.
    Lost,
}

/// Messages in their order, each with its size.
#[derive(Default)]
pub struct Batch {
    pub messages: VecDeque<(Message, usize)>,
    pub bytes: usize,
}

/// The time from a failed request to the next successful one. The peer is *down* during this time.
#[derive(Clone, Copy)]
struct Outage {
    since: Duration,
    /// New messages are dropped until then.
    retry_at: Duration,
}

/// A bounded send queue. New messages are dropped if it is full or the peer is down.
pub struct Outbox {
    queued: Batch,
    max_messages: usize,
    max_bytes: usize,
    outage: Option<Outage>,
    /// Start time of the oldest batch in flight.
    unanswered_since: Option<Duration>,
    /// An append did not fit, and earlier messages are still queued or in flight.
    has_overflowed: bool,
    /// The path has passed no handshake, so each batch needs its own request.
    pub(super) has_single_requests: bool,
    /// An empty batch is requested although the peer is not down.
    pub wants_probe: bool,
    /// Number of dropped messages.
    pub dropped: u64,
    /// Number of failed requests.
    pub failures: u64,
}

impl Outbox {
    pub fn new(kind: StreamKind, limits: &TransportLimits) -> Outbox {
        Outbox {
            queued: Batch::default(),
            max_messages: limits.queue_messages,
            max_bytes: match kind {
                StreamKind::Append => limits.queue_bytes,
                StreamKind::Control => limits.queue_bytes / 16,
            },
            outage: None,
            unanswered_since: None,
            has_overflowed: false,
            has_single_requests: false,
            wants_probe: false,
            dropped: 0,
            failures: 0,
        }
    }

    /// Queues a message of size `bytes`. With `can_ride`, it can be piggybacked on a pending response and is queued even if the peer is
    /// down. `now` is called only during an outage.
    pub fn push(&mut self, message: Message, bytes: usize, can_ride: bool, now: impl FnOnce() -> Duration) -> Pushed {
        let has_entries = message.get_msg_type() == MessageType::MsgAppend && !message.entries.is_empty();
        if !can_ride && self.outage.is_some_and(|outage| now() < outage.retry_at) {
            self.dropped += 1;
            return if has_entries { Pushed::Lost } else { Pushed::Dropped };
        }
        let first = self.queued.messages.is_empty();
        let is_full = !first && (self.messages() >= self.max_messages || self.bytes() + bytes > self.max_bytes);
        // The peer would reject the appends behind a gap, and a report would make Raft repeat those before it. The stream therefore
        // drains first. The peer then rejects one append, and Raft continues at the gap.
        if is_full || self.has_overflowed {
            self.has_overflowed |= has_entries;
            self.dropped += 1;
            return Pushed::Dropped;
        }
        self.queued.bytes += bytes;
        self.queued.messages.push_back((message, bytes));
        if first { Pushed::First } else { Pushed::Behind }
    }

    /// Selects the stream of a message. This must be the outbox of the append stream.
    pub fn stream_for(&self, message: &Message) -> StreamKind {
        let is_empty_append = message.get_msg_type() == MessageType::MsgAppend && message.entries.is_empty();
        // A new commit index would occupy the only request for appends, and delay the client's next write by a round trip. While that
        // stream is idle, there are no entries to overtake.
        if is_empty_append && self.has_single_requests && !self.is_busy() && !self.is_down() {
            return StreamKind::Control;
        }
        StreamKind::of(message.get_msg_type())
    }

    /// Returns the number of queued messages.
    pub fn messages(&self) -> usize {
        self.queued.messages.len()
    }

    /// Returns the size of the queued messages.
    pub(super) fn bytes(&self) -> usize {
        self.queued.bytes
    }

    pub fn is_down(&self) -> bool {
        self.outage.is_some()
    }

    /// Whether messages are queued or in flight.
    pub fn is_busy(&self) -> bool {
        self.unanswered_since.is_some() || !self.queued.messages.is_empty()
    }

    /// Returns the duration for which requests have been failing or pending.
    pub fn fails_for(&self, now: Duration) -> Option<Duration> {
        let down_since = self.outage.map(|outage| outage.since);
        let since = [self.unanswered_since, down_since].into_iter().flatten().min()?;
        Some(now.saturating_sub(since))
    }

    /// Records the start of the oldest batch in flight, or that all batches have a result.
    pub(super) fn note_in_flight(&mut self, since: Option<Duration>) {
        self.unanswered_since = since;
        if !self.is_busy() {
            self.has_overflowed = false;
        }
    }

    /// Returns the time of the next probe if the peer is down or a probe is requested.
    pub(super) fn next_probe(&self, now: Duration) -> Option<Duration> {
        match self.outage {
            Some(outage) => Some(outage.retry_at),
            None if self.wants_probe => Some(now),
            None => None,
        }
    }

    /// Takes the oldest messages. A single message can exceed `max_bytes`.
    pub(super) fn take(&mut self, max_bytes: usize) -> Option<Batch> {
        if self.queued.messages.is_empty() {
            return None;
        }
        // In the common case, take the entire queue without moving messages.
        if self.bytes() <= max_bytes {
            return Some(std::mem::take(&mut self.queued));
        }
        let mut count = 0;
        let mut bytes = 0;
        for (_, next) in &self.queued.messages {
            if count > 0 && bytes + next > max_bytes {
                break;
            }
            count += 1;
            bytes += next;
        }
        self.queued.bytes -= bytes;
        let messages = self.queued.messages.drain(..count).collect();
        Some(Batch { messages, bytes })
    }

    /// Drops all queued messages, and new messages until `retry_at`. An outage that is not yet known began at `since`.
    pub(super) fn go_down(&mut self, since: Duration, retry_at: Duration) {
        self.dropped += self.messages() as u64;
        self.queued.messages.clear();
        self.queued.bytes = 0;
        let since = self.outage.map_or(since, |outage| outage.since);
        self.outage = Some(Outage { since, retry_at });
    }

    /// Ends the outage, and returns its duration.
    pub(super) fn come_up(&mut self, now: Duration) -> Option<Duration> {
        self.outage.take().map(|outage| now.saturating_sub(outage.since))
    }
}
