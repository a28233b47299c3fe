//! The limits of the transport.

use std::time::Duration;

use super::sizes;

/// Timeout for idle connections. It is shorter than the listener's idle timeout, so that the client closes first.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Size limits and timeouts. The defaults suit an election timeout of one second.
#[derive(Debug, Clone)]
pub struct TransportLimits {
    /// Maximum body size of `POST /raft`. Must be equal on all members, see [`sizes`].
    pub max_body_bytes: usize,
    /// Maximum batch size. A batch always carries at least one message.
    pub batch_bytes: usize,
    /// Maximum number of queued messages per stream.
    pub queue_messages: usize,
    /// Maximum queued bytes per append stream. A control stream gets a sixteenth. One message always fits.
    pub queue_bytes: usize,
    /// Bytes in flight at which an append stream waits for a result. A duplex request can always have two batches in flight.
    pub window_bytes: usize,
    /// Connect timeout. A slower DNS lookup continues, and the next attempt uses its result.
    pub connect_timeout: Duration,
    /// Timeout of a control request. Its messages are useless after about one election timeout.
    pub control_timeout: Duration,
    /// Time without progress after which the append stream fails.
    pub append_timeout: Duration,
    /// Time without progress after which either side aborts a snapshot transfer.
    pub snapshot_idle_timeout: Duration,
    /// Timeout from the last byte of a snapshot until the receiver confirms that it is verified and durable.
    pub snapshot_finish_timeout: Duration,
}

impl Default for TransportLimits {
    fn default() -> Self {
        TransportLimits {
            max_body_bytes: sizes::MAX_BODY_BYTES,
            batch_bytes: 1 << 20,
            queue_messages: 4096,
            queue_bytes: 64 << 20,
            window_bytes: 4 << 20,
            connect_timeout: Duration::from_millis(500),
            control_timeout: Duration::from_secs(1),
            append_timeout: Duration::from_secs(2),
            snapshot_idle_timeout: Duration::from_secs(30),
            snapshot_finish_timeout: Duration::from_secs(300),
        }
    }
}
