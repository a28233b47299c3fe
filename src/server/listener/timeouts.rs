//! The single timer of a connection.
//!
//! hyper's `header_read_timeout` also runs on idle connections, does not cover version detection, and allocates for each request. This
//! timer costs one clock read per request and is reset only after it fires or for an earlier deadline. HTTP/2 relies on hyper's pings.

use std::future::Future;
use std::sync::Arc;
use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::sync::SetOnce;
use tokio::time::{Instant, Sleep, sleep};

use super::{
    ServeLimits,
    activity::{Activity, Phase},
};

/// An effectively infinite timeout that can be added to an `Instant` without overflow.
pub(super) const NO_TIMEOUT: Duration = Duration::from_secs(10 * 365 * 86_400);

/// Header, body and write timeout during shutdown.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Tracks the deadline of a connection's current phase.
pub(super) struct Timeouts<'a> {
    limits: &'a ServeLimits,
    activity: &'a Activity,
    timer: Pin<&'a mut Sleep>,
    phase: Phase,
    since: Instant,
    /// End of the grace period, set at shutdown.
    cut_at: Option<Instant>,
}

impl<'a> Timeouts<'a> {
    pub(super) fn new(limits: &'a ServeLimits, activity: &'a Activity, timer: Pin<&'a mut Sleep>) -> Timeouts<'a> {
        Timeouts {
            limits,
            activity,
            timer,
            phase: activity.phase(),
            since: Instant::now(),
            cut_at: None,
        }
    }

    /// Starts the grace period.
    pub(super) fn drain(&mut self) {
        self.since = Instant::now();
        self.cut_at = Some(self.since + self.limits.shutdown_grace);
    }

    /// Resolves with the phase that timed out. Must be called after each poll of the connection.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Phase> {
        let phase = self.activity.phase();
        if phase != self.phase {
            (self.phase, self.since) = (phase, Instant::now());
        }
        let deadline = self.deadline();
        if deadline < self.timer.deadline() {
            self.timer.as_mut().reset(deadline);
        }
        loop {
            ready!(self.timer.as_mut().poll(cx));
            if deadline <= Instant::now() {
                return Poll::Ready(self.phase);
            }
            self.timer.as_mut().reset(deadline);
        }
    }

    fn deadline(&self) -> Instant {
        let deadline = self.since + self.timeout().min(NO_TIMEOUT);
        self.cut_at.map_or(deadline, |cut_at| cut_at.min(deadline))
    }

    fn timeout(&self) -> Duration {
        let is_draining = self.cut_at.is_some();
        if self.activity.http2.is_set() && !is_draining {
            return NO_TIMEOUT;
        }
        let timeout = match self.phase {
            Phase::Service => return NO_TIMEOUT,
            // A half-close ends a watch and the acquisition of a lock.
            Phase::HalfClosed(_) if self.activity.background.is_set() || self.activity.needs_client.is_set() => return Duration::ZERO,
            Phase::HalfClosed(_) => return self.limits.half_closed_timeout,
            Phase::Head(_) => self.limits.header_timeout,
            Phase::Idle(_) => self.limits.idle_timeout,
            Phase::Write(_) => self.activity.write_timeout(),
        };
        if is_draining { timeout.min(DRAIN_TIMEOUT) } else { timeout }
    }
}

/// Timeout for a stalled transfer.
pub(super) struct StallTimer {
    timeout: Duration,
    timer: Pin<Box<Sleep>>,
    /// `None` after the shutdown has started.
    drained: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl StallTimer {
    pub(super) fn new(timeout: Duration, draining: &Arc<SetOnce<()>>) -> StallTimer {
        let (timeout, draining) = (timeout.min(NO_TIMEOUT), draining.clone());
        StallTimer {
            timeout,
            timer: Box::pin(sleep(timeout)),
            drained: Some(Box::pin(async move {
                draining.wait().await;
            })),
        }
    }

    /// Restarts the timeout after progress.
    pub(super) fn restart(&mut self) {
        self.timer.as_mut().reset(Instant::now() + self.timeout);
    }

    /// Resolves with the timeout when it expires.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Duration> {
        if let Some(drained) = &mut self.drained
            && drained.as_mut().poll(cx).is_ready()
        {
            self.drained = None;
            self.timeout = self.timeout.min(DRAIN_TIMEOUT);
            self.restart();
        }
        self.timer.as_mut().poll(cx).map(|()| self.timeout)
    }
}
