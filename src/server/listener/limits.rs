//! The limits of a listener.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

/// Concurrent requests of one HTTP/2 connection, in addition to its watches.
pub(super) const MAX_CALLS: u32 = 10_000;

/// Limits of one listener.
#[derive(Debug, Clone)]
pub struct ServeLimits {
    /// Maximum number of concurrent connections.
    pub max_connections: usize,
    /// Open-file thresholds for new connections.
    pub open_files: OpenFiles,
    /// Time limit for the first request headers or the HTTP/2 preface after accept, and for later HTTP/1 headers after their first byte.
    pub header_timeout: Duration,
    /// Lifetime of an idle HTTP/1 connection, or of an HTTP/2 connection that ignores pings. It should exceed the idle timeout of clients,
    /// so that they close first.
    pub idle_timeout: Duration,
    /// Maximum pause in a non-streaming request body.
    pub body_timeout: Duration,
    /// Maximum time for which a client may stop reading a response.
    pub write_timeout: Duration,
    /// Lifetime of a half-closed connection with a request in flight and no writes. Only a write shows whether the client still exists. The
    /// request keeps its resources during this time.
    pub half_closed_timeout: Duration,
    /// Time after which a shutdown aborts the requests in flight.
    pub shutdown_grace: Duration,
    /// Size limit of the request headers. hyper buffers four times this size before it returns `431`, so that the service can return a more
    /// specific error, such as `414`.
    pub max_header_bytes: usize,
    /// Size limit of one read from an HTTP/1 connection. hyper doubles its buffer after each read that fills it, and keeps up to two buffers
    /// per connection. No other limit counts them.
    pub max_read_bytes: u64,
    /// Concurrent requests of one HTTP/2 connection.
    pub max_streams: u32,
    /// Adds [`Remote`](super::Remote) to all requests instead of only those with credentials. The access log needs it. Costs one allocation.
    pub expose_remote_addr: bool,
    /// Counts TLS handshakes on a plaintext port as mismatches. Costs one system call per connection.
    pub detects_tls: bool,
    /// Adds `LocalListener::Loopback` to the requests of loopback listeners. Costs one allocation.
    pub marks_loopback: bool,
    /// Member ID for the `Metcd-Member` header of this module's responses. While it is 0 (before joining), the header is omitted.
    pub member: Arc<AtomicU64>,
}

impl ServeLimits {
    /// Lets one connection hold this number of watches and still make calls. Some clients open a stream for each watch.
    pub(crate) fn allow_watches(&mut self, watches: usize) {
        let streams = u32::try_from(watches).unwrap_or(u32::MAX).saturating_add(MAX_CALLS);
        self.max_streams = self.max_streams.max(streams.min(i32::MAX.cast_unsigned()));
    }
}

impl Default for ServeLimits {
    fn default() -> Self {
        ServeLimits {
            max_connections: 10_000,
            open_files: OpenFiles::default(),
            header_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(120),
            body_timeout: Duration::from_secs(30),
            write_timeout: Duration::from_secs(60),
            half_closed_timeout: Duration::from_secs(5),
            shutdown_grace: Duration::from_secs(8),
            max_header_bytes: 64 * 1024,
            max_read_bytes: u64::MAX,
            max_streams: MAX_CALLS,
            expose_remote_addr: false,
            detects_tls: false,
            marks_loopback: false,
            member: Arc::default(),
        }
    }
}

/// Thresholds that reserve file descriptors for the rest of the process. The kernel assigns the lowest free descriptor, so the descriptor
/// of a new connection indicates the number of open files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenFiles {
    /// From this number on, new connections get `429`.
    pub serving: u64,
    /// From this number on, new connections are closed without waiting for the client to read the `429`.
    pub answering: u64,
}

impl Default for OpenFiles {
    fn default() -> Self {
        OpenFiles {
            serving: u64::MAX,
            answering: u64::MAX,
        }
    }
}

/// Returns half the number of worker threads, and at least one.
pub(super) fn background_turns() -> usize {
    (tokio::runtime::Handle::current().metrics().num_workers() / 2).max(1)
}
