//! The decisions of an outbound stream: when a batch is sent, in which request, and when a silence is a failure.
//!
//! The [`Sender`] has no socket and no clock. Its caller reports each [`Event`], executes the [`Effect`]s, and then polls until it must
//! wait. Times count from the creation of the stream. [`Sender::next_batch_size`] has all limits on the batches in flight.
//!
//! *Invariants*
//! - Appends are in flight on only one connection, so they arrive in order.
//! - A message leaves the [`Outbox`] once (rule 17). Only Raft repeats it, after the report of a loss.
//! - While a batch is in flight or the peer is down, a timer is set.
//! - While the peer is down, empty batches probe it. A follower can piggyback all its messages indefinitely, so without probes neither side
//!   would detect the failure or recovery of this direction.

mod limits;
mod mode;
mod outbox;
pub mod sizes;

use std::collections::VecDeque;
use std::time::Duration;

pub use limits::{IDLE_TIMEOUT, TransportLimits};
use mode::Mode;
pub use mode::{Moment, Route, Turn};
pub use outbox::{Batch, Outbox, Pushed, StreamKind};

const FIRST_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_millis(500);
/// Lowest supported bandwidth without a duplex request.
const MIN_BYTES_PER_SECOND: f64 = 64.0 * 1024.0;
/// Size from which the transfer of a batch can take long.
const SMALL_BATCH_BYTES: usize = 32 * 1024;
/// Number of batches in flight at which a duplex request takes no further one. It equals the default of `raft.max_inflight`.
const MAX_IN_FLIGHT: usize = 256;
/// The same for control batches in their own requests, each of which needs a connection.
const MAX_SINGLE_IN_FLIGHT: usize = 2;
/// Checks of the progress per control timeout.
const CHECKS_PER_TIMEOUT: u32 = 10;

fn longest_transfer(bytes: usize) -> Duration {
    Duration::from_secs_f64(bytes as f64 / MIN_BYTES_PER_SECOND)
}

/// An input of the sender.
#[derive(Debug)]
pub enum Event {
    /// The handshake is complete.
    DuplexOpened,
    /// The handshake has failed, or the peer or a proxy has ended the duplex request.
    DuplexEnded { reason: String },
    /// The peer has received a further part of a batch.
    Progress,
    /// The request of a batch has a result.
    Result { number: u64, outcome: BatchResult },
    /// The time of [`Next::Wait`] has come.
    Timer(LinkFacts),
    /// After [`Effect::Failed`], the link has switched to an address that is untried in this cycle.
    UntriedAddress,
}

/// The result of a batch.
#[derive(Debug)]
pub enum BatchResult {
    /// The peer queued the messages.
    Queued,
    /// The receiver's queue is full.
    Busy,
    /// The peer rejected the sender.
    Refused { code: String, detail: String },
    /// No process listens on the peer's port.
    PortClosed(String),
    /// The peer is unreachable or returned an unexpected error.
    Failed(String),
}

/// The knowledge that both streams to a peer share.
#[derive(Debug, Clone, Copy)]
pub struct LinkFacts {
    /// Number of [`Effect::TimedOut`].
    pub timeouts: u64,
    /// Time since the last request or response from the peer.
    pub since_contact: Option<Duration>,
}

/// An order or a report for the caller.
#[derive(Debug, PartialEq, Eq)]
pub enum Effect {
    /// Begin a handshake. With `is_tested`, the previous one succeeded.
    OpenDuplex { is_tested: bool },
    /// Close the duplex request.
    CloseDuplex,
    /// Close all requests of this stream.
    Abort,
    /// A large batch is arriving at the peer.
    Transferring,
    /// Discard all connections to the peer.
    TimedOut,
    /// An outage has ended.
    CameUp { was_down: Duration },
    /// A request has failed. Unless it is the first of the outage, `leave` the address that it used.
    Failed { reason: String, leave: Option<Turn> },
    /// The peer rejected this member.
    Refused { code: String, detail: String },
    /// Report that the process of the peer has just stopped.
    ConnectionRefused,
    /// Report a loss to Raft, which then repeats all appends in flight.
    Unreachable,
    /// Report it unless the append stream [is busy](Outbox::is_busy). Only that stream knows whether its appends are lost.
    UnreachableUnlessAppending,
}

/// The next action of the caller.
pub enum Next {
    /// Piggyback these messages, or [start](Sender::start) them.
    Batch(Batch),
    /// Start an empty batch.
    Probe,
    /// Wait for an event, a message in the empty outbox, or this time.
    Wait(Option<Duration>),
}

/// A batch in flight.
#[derive(Debug, Clone, Copy)]
pub struct Started {
    pub number: u64,
    /// It travels in the duplex request instead of its own.
    pub is_duplex: bool,
    at: Duration,
    turn: Turn,
    bytes: usize,
}

/// A period without progress of the oldest batch.
#[derive(Clone, Copy)]
struct Silence {
    /// Grows with each check, so a pause of this process does not count.
    lasted: Duration,
    /// The timeouts of the link at the first check.
    earlier_timeouts: u64,
}

/// The state machine of one stream.
pub struct Sender {
    kind: StreamKind,
    limits: TransportLimits,
    mode: Mode,
    /// Oldest first.
    in_flight: VecDeque<Started>,
    last_number: u64,
    /// The last delivery of at least [`SMALL_BATCH_BYTES`].
    large_batch_at: Option<Duration>,
    silence: Option<Silence>,
    /// Changes only with a check, so that a batch does not cost a reset of the timer.
    check_at: Duration,
    /// Number of backoffs since the last delivery.
    backoffs: u32,
    effects: VecDeque<Effect>,
}

impl Sender {
    pub fn new(kind: StreamKind, limits: &TransportLimits) -> Sender {
        Sender {
            kind,
            limits: limits.clone(),
            mode: Mode::Single { test_at: Duration::ZERO },
            in_flight: VecDeque::new(),
            last_number: 0,
            large_batch_at: None,
            silence: None,
            check_at: limits.control_timeout / CHECKS_PER_TIMEOUT,
            backoffs: 0,
            effects: VecDeque::new(),
        }
    }

    /// Returns the next effect of [`step`](Self::step) or [`poll`](Self::poll).
    pub fn next_effect(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }

    /// Returns the start time of a batch that is still in flight.
    pub fn started_at(&self, number: u64) -> Option<Duration> {
        self.in_flight.iter().find(|batch| batch.number == number).map(|batch| batch.at)
    }

    // ---- sending

    /// Returns the next action. With `can_ride`, a response to the peer waits for a batch to piggyback.
    pub fn poll(&mut self, outbox: &mut Outbox, can_ride: bool, moment: Moment) -> Next {
        self.maybe_replace_duplex(outbox, moment);
        outbox.has_single_requests = !self.mode.is_tested();
        if let Some(size) = self.next_batch_size(outbox, can_ride, moment.now)
            && let Some(batch) = outbox.take(size)
        {
            return Next::Batch(batch);
        }
        outbox.note_in_flight(self.in_flight.front().map(|oldest| oldest.at));
        // A batch in flight makes a probe unnecessary.
        if !self.in_flight.is_empty() {
            return Next::Wait(Some(self.check_at));
        }
        match outbox.next_probe(moment.now) {
            Some(at) if at <= moment.now => Next::Probe,
            probe_at => Next::Wait(probe_at),
        }
    }

    /// Records that the batch of the last poll is sent in a request, with a body of size `bytes`.
    pub fn start(&mut self, bytes: usize, outbox: &mut Outbox, moment: Moment) -> Started {
        outbox.wants_probe = false;
        self.last_number += 1;
        let started = Started {
            number: self.last_number,
            is_duplex: matches!(self.mode, Mode::Duplex { .. }),
            at: moment.now,
            turn: moment.route.turn,
            bytes,
        };
        self.in_flight.push_back(started);
        started
    }

    /// Returns the maximum size of the next batch, or `None` if it must wait for a result or a handshake.
    fn next_batch_size(&self, outbox: &Outbox, can_ride: bool, now: Duration) -> Option<usize> {
        let is_duplex = matches!(self.mode, Mode::Duplex { .. });
        match self.kind {
            StreamKind::Control => {
                // A batch that can be piggybacked needs no request. It can still turn out to have a heartbeat.
                let max_singles = if can_ride { 4 * MAX_SINGLE_IN_FLIGHT } else { MAX_SINGLE_IN_FLIGHT };
                let is_full = if is_duplex {
                    self.in_flight.len() >= MAX_IN_FLIGHT && !can_ride
                } else {
                    self.in_flight.iter().filter(|batch| !batch.is_duplex).count() >= max_singles
                };
                if is_full {
                    return None;
                }
                Some(self.limits.batch_bytes)
            }
            StreamKind::Append if is_duplex => {
                // Appends on two connections could overtake each other.
                if self.in_flight.iter().any(|batch| !batch.is_duplex) {
                    return None;
                }
                // A batch above the window must not leave the link idle until its result.
                let bytes: usize = self.in_flight.iter().map(|batch| batch.bytes).sum();
                let is_window_full = self.in_flight.len() > 1 && bytes >= self.limits.window_bytes;
                if is_window_full || self.in_flight.len() >= MAX_IN_FLIGHT {
                    return None;
                }
                Some(self.limits.batch_bytes)
            }
            StreamKind::Append => {
                // Each request can use another connection, so only one is in flight. It carries the entire window.
                if !self.in_flight.is_empty() || self.awaits_duplex(outbox, now) {
                    return None;
                }
                Some(self.limits.window_bytes)
            }
        }
    }

    /// Whether appends wait for the next duplex request. A single request reports no progress, so a large one needs a long timeout.
    fn awaits_duplex(&self, outbox: &Outbox, now: Duration) -> bool {
        // A link that has just carried a large batch continues during the routine replacement of its request.
        let is_proven = self.large_batch_at.is_some_and(|at| now < at + self.limits.control_timeout);
        self.mode.is_tested() && outbox.bytes() > SMALL_BATCH_BYTES && !is_proven
    }

    /// Closes an outdated request after its last result, and begins the next one if messages need it.
    fn maybe_replace_duplex(&mut self, outbox: &Outbox, moment: Moment) {
        if self.mode.is_outdated(moment) {
            if !self.in_flight.iter().any(|batch| batch.is_duplex) {
                self.mode = self.mode.closed();
                self.effects.push_back(Effect::CloseDuplex);
            } else if let Mode::Duplex { settled_at, .. } = self.mode {
                self.mode = Mode::Draining { settled_at };
            }
        }
        if let Mode::Closed { settled_at } = self.mode
            && !outbox.is_down()
            && outbox.bytes() > 0
        {
            self.open_duplex(Mode::Reopening { began: moment, settled_at });
        }
    }

    fn open_duplex(&mut self, mode: Mode) {
        self.mode = mode;
        self.effects.push_back(Effect::OpenDuplex {
            is_tested: mode.is_tested(),
        });
    }

    // ---- results

    pub fn step(&mut self, event: Event, outbox: &mut Outbox, moment: Moment) {
        let now = moment.now;
        match event {
            Event::DuplexOpened => self.mode = self.mode.opened(now),
            Event::DuplexEnded { reason } => {
                self.mode = self.mode.ended(now);
                self.effects.push_back(Effect::CloseDuplex);
                if let Some(&lost) = self.in_flight.iter().find(|batch| batch.is_duplex) {
                    self.handle_outcome(lost, BatchResult::Failed(reason), outbox, moment);
                }
            }
            Event::Progress => {
                self.silence = None;
                self.effects.push_back(Effect::Transferring);
            }
            Event::Result { number, outcome } => {
                let position = self.in_flight.iter().position(|batch| batch.number == number);
                // The result of a later batch can come from another connection.
                if position == Some(0) {
                    self.silence = None;
                }
                if let Some(batch) = position.and_then(|position| self.in_flight.remove(position)) {
                    self.handle_outcome(batch, outcome, outbox, moment);
                }
            }
            Event::Timer(link) => self.check_progress(link, outbox, moment),
            Event::UntriedAddress => {
                self.backoffs = self.backoffs.saturating_sub(1);
                outbox.go_down(now, now);
            }
        }
    }

    fn handle_outcome(&mut self, batch: Started, outcome: BatchResult, outbox: &mut Outbox, moment: Moment) {
        let now = moment.now;
        match outcome {
            BatchResult::Queued => return self.handle_delivery(batch, outbox, moment),
            // A busy peer is reachable.
            BatchResult::Busy => self.come_up(outbox, now),
            BatchResult::Refused { code, detail } => {
                self.abort();
                outbox.go_down(now, now + MAX_BACKOFF);
                self.effects.push_back(Effect::Refused { code, detail });
            }
            BatchResult::PortClosed(reason) => {
                self.fail(batch.turn, reason, now, outbox, moment);
                self.mode = self.mode.port_closed(now);
                // A port that has been closed for longer is no sign of a crash.
                if outbox.fails_for(now).is_some_and(|outage| outage < self.limits.control_timeout) {
                    self.effects.push_back(Effect::ConnectionRefused);
                }
            }
            BatchResult::Failed(reason) => self.fail(batch.turn, reason, now, outbox, moment),
        }
        self.report_loss(outbox);
    }

    fn handle_delivery(&mut self, batch: Started, outbox: &mut Outbox, moment: Moment) {
        if batch.bytes >= SMALL_BATCH_BYTES {
            self.large_batch_at = Some(moment.now);
        }
        self.backoffs = 0;
        self.come_up(outbox, moment.now);
        if let Mode::Single { test_at } = self.mode
            && moment.now >= test_at
        {
            self.open_duplex(Mode::Testing { began: moment });
        } else if let Mode::Closed { settled_at } = self.mode
            && moment.now >= settled_at
        {
            self.open_duplex(Mode::Reopening { began: moment, settled_at });
        }
    }

    fn come_up(&mut self, outbox: &mut Outbox, now: Duration) {
        if let Some(was_down) = outbox.come_up(now) {
            self.effects.push_back(Effect::CameUp { was_down });
        }
    }

    /// Handles a request that has been failing `since`. The first failure may be transient, so the address is retried once. The other
    /// addresses are then tried immediately, and the cycle repeats after a backoff.
    fn fail(&mut self, turn: Turn, reason: String, since: Duration, outbox: &mut Outbox, moment: Moment) {
        self.abort();
        let leave = if outbox.is_down() { Some(turn) } else { None };
        let backoff = FIRST_BACKOFF.saturating_mul(2_u32.saturating_pow(self.backoffs)).min(MAX_BACKOFF);
        self.backoffs = self.backoffs.saturating_add(1);
        outbox.go_down(since, moment.now + backoff);
        self.effects.push_back(Effect::Failed { reason, leave });
    }

    /// Gives up all batches in flight.
    fn abort(&mut self) {
        self.mode = self.mode.closed();
        self.in_flight.clear();
        self.silence = None;
        self.effects.push_back(Effect::Abort);
    }

    fn report_loss(&mut self, outbox: &mut Outbox) {
        outbox.failures += 1;
        self.effects.push_back(match self.kind {
            StreamKind::Append => Effect::Unreachable,
            StreamKind::Control => Effect::UnreachableUnlessAppending,
        });
    }

    // ---- timeouts

    fn check_progress(&mut self, link: LinkFacts, outbox: &mut Outbox, moment: Moment) {
        let Some(&oldest) = self.in_flight.front() else { return };
        let interval = self.limits.control_timeout / CHECKS_PER_TIMEOUT;
        self.check_at = moment.now + interval;
        let mut silence = self.silence.unwrap_or(Silence {
            lasted: Duration::ZERO,
            earlier_timeouts: link.timeouts,
        });
        silence.lasted += interval;
        self.silence = Some(silence);
        // A single request is presumed to be arriving for as long as its size justifies.
        if self.kind == StreamKind::Append && !oldest.is_duplex && silence.lasted < longest_transfer(oldest.bytes) {
            self.effects.push_back(Effect::Transferring);
        }
        let allowed = self.allowed_silence(oldest, silence, link);
        if silence.lasted > allowed {
            self.effects.push_back(Effect::TimedOut);
            self.fail(oldest.turn, format!("no response within {allowed:.1?}"), oldest.at, outbox, moment);
            self.report_loss(outbox);
        }
    }

    fn allowed_silence(&self, oldest: Started, silence: Silence, link: LinkFacts) -> Duration {
        if self.kind == StreamKind::Control {
            return self.limits.control_timeout;
        }
        let mut allowed = self.limits.append_timeout;
        // The other stream has timed out, so this connection is probably dead too. A transfer that makes progress continues.
        if link.timeouts != silence.earlier_timeouts {
            allowed = allowed.min(self.limits.control_timeout);
        }
        // A single request reports no progress. With a fixed timeout, a large entry would never pass a slow link to a live peer.
        let is_alive = link.since_contact.is_some_and(|since| since < 2 * self.limits.append_timeout);
        if !oldest.is_duplex && is_alive {
            allowed += longest_transfer(oldest.bytes);
        }
        allowed
    }
}

#[cfg(test)]
mod tests;
