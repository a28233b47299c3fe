//! The mode of a stream: whether its batches share a duplex request, and when the next handshake begins.
//!
//! ```text
//!          result            handshake          outdated              last result
//! Single ─────────▶ Testing ──────────▶ Duplex ─────────▶ Draining ─────────────▶ Closed
//!                                         ▲     handshake              message or   │
//!                                         └─────────────── Reopening ◀── result ────┘
//! ```
//!
//! A failed batch closes the request ([`Mode::closed`]). A failed handshake or an early end leads to `Single` ([`Mode::ended`]).
//!
//! In `Single`, each batch is a `POST /raft`, and entries wait for the previous response. They also wait during a handshake.

use std::time::Duration;

use crate::sender::IDLE_TIMEOUT;

/// Time between two attempts of a duplex request. An older release and some proxies never accept one.
const REOPEN_AFTER: Duration = Duration::from_secs(10);
/// A proxy that ends a request within this time, for example at its limit for bodies, does not support duplex requests.
const MIN_AGE: Duration = Duration::from_millis(500);
/// Age at which a request is replaced. Many proxies abort a request after 60 s, also a busy one.
const MAX_AGE: Duration = Duration::from_secs(IDLE_TIMEOUT.as_secs() / 2);

/// Identifies the address selection that a request used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Turn(pub u64);

/// The values that are fixed at the start of a request. If one changes, the duplex request is replaced.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Route {
    pub turn: Turn,
    pub known_boot: u64,
    /// Rises when the connections to the peer are discarded.
    pub generation: u64,
}

/// A time, and the route of a request that starts then.
#[derive(Debug, Clone, Copy)]
pub struct Moment {
    pub now: Duration,
    pub route: Route,
}

/// Except in `Duplex`, each new batch has its own request. `settled_at` is [`MIN_AGE`] after the last handshake.
#[derive(Debug, Clone, Copy)]
pub(super) enum Mode {
    /// The path has passed no handshake. The first delivery from `test_at` on begins one.
    Single { test_at: Duration },
    /// The handshake tests the path.
    Testing { began: Moment },
    /// The duplex request takes batches.
    Duplex { began: Moment, settled_at: Duration },
    /// The duplex request is outdated, and waits for its last result.
    Draining { settled_at: Duration },
    /// The path supports duplex requests. The next one begins with a queued message, or with a delivery from `settled_at` on.
    Closed { settled_at: Duration },
    /// The handshake runs on a tested path.
    Reopening { began: Moment, settled_at: Duration },
}

impl Mode {
    /// Whether the last handshake succeeded.
    pub(super) fn is_tested(self) -> bool {
        !matches!(self, Mode::Single { .. } | Mode::Testing { .. })
    }

    /// Whether there is a duplex request that must get no further batch.
    pub(super) fn is_outdated(self, moment: Moment) -> bool {
        match self {
            Mode::Single { .. } | Mode::Closed { .. } => false,
            Mode::Testing { began } | Mode::Duplex { began, .. } | Mode::Reopening { began, .. } => {
                began.route != moment.route || moment.now > began.now + MAX_AGE
            }
            Mode::Draining { .. } => true,
        }
    }

    /// Returns the mode after a successful handshake.
    pub(super) fn opened(self, now: Duration) -> Mode {
        match self {
            Mode::Testing { began } | Mode::Reopening { began, .. } => Mode::Duplex {
                began,
                settled_at: now + MIN_AGE,
            },
            Mode::Single { .. } | Mode::Duplex { .. } | Mode::Draining { .. } | Mode::Closed { .. } => self,
        }
    }

    /// Returns the mode after this member has closed the duplex request, if there is one.
    pub(super) fn closed(self) -> Mode {
        match self {
            Mode::Single { .. } | Mode::Closed { .. } => self,
            Mode::Testing { began } => Mode::Single { test_at: began.now },
            Mode::Duplex { settled_at, .. } | Mode::Draining { settled_at } | Mode::Reopening { settled_at, .. } => {
                Mode::Closed { settled_at }
            }
        }
    }

    /// Returns the mode after the peer or a proxy has ended the duplex request or its handshake.
    pub(super) fn ended(self, now: Duration) -> Mode {
        if let Mode::Duplex { settled_at, .. } | Mode::Draining { settled_at } = self
            && now >= settled_at
        {
            return Mode::Closed { settled_at };
        }
        Mode::Single {
            test_at: now + REOPEN_AFTER,
        }
    }

    /// Returns the mode after the process of the peer has stopped. A handshake with that process says nothing about the next one.
    pub(super) fn port_closed(self, now: Duration) -> Mode {
        if self.is_tested() {
            Mode::Closed { settled_at: now }
        } else {
            Mode::Single { test_at: now }
        }
    }
}
