//! The state that the connections of a listener share.

use std::sync::Arc;

use hyper_util::server::conn::auto;
use tokio::sync::{Semaphore, SetOnce};

use super::slots::Slots;
use super::stream::Streams;
use super::tls::Acceptor;
use super::{ServeLimits, ServeStats};

/// State shared by the connections of a listener.
pub(super) struct ListenerShared {
    pub(super) http: auto::Builder<Streams>,
    /// Closes an HTTP/1 connection after one request. See [`super::hold`].
    pub(super) http_without_keep_alive: auto::Builder<Streams>,
    pub(super) limits: ServeLimits,
    pub(super) stats: Arc<ServeStats>,
    pub(super) slots: Arc<Slots>,
    /// Permits for served connections.
    pub(super) permits: Arc<Semaphore>,
    /// Permits for rejected connections that wait for the client to read the `429`.
    pub(super) lingering: Arc<Semaphore>,
    /// Limits the [`Background`] connections that run concurrently.
    pub(super) turns: Semaphore,
    /// Set when the listener shuts down.
    pub(super) draining: Arc<SetOnce<()>>,
    pub(super) tls: Option<Arc<Acceptor>>,
}
