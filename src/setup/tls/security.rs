//! The authentication of outgoing peer connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use tokio_rustls::rustls::ClientConfig;

use super::peer::PeerKeys;

/// Authentication of peer connections. The URL scheme is ignored.
#[derive(Debug, Clone)]
pub enum Security {
    /// Plaintext without authentication.
    None,
    /// Mutual TLS with the peer secret or with certificates.
    ByKeys {
        /// The keys, which can be reloaded at any time.
        keys: Arc<PeerKeys>,
        /// TLS configuration that uses `keys`.
        config: Arc<ClientConfig>,
        /// Counts connections that fell back to plaintext. `None` disables the fallback.
        plain: Option<Gauge>,
    },
}

/// A shared count of live objects.
#[derive(Debug, Clone, Default)]
pub struct Gauge(Arc<AtomicUsize>);

/// Guard that decrements its [`Gauge`] when dropped.
#[derive(Debug)]
pub struct Counted(Gauge);

impl Gauge {
    /// Returns the current count.
    #[must_use]
    pub fn get(&self) -> usize {
        self.0.load(Relaxed)
    }

    /// Increments the count until the guard is dropped.
    #[must_use]
    pub fn enter(&self) -> Counted {
        self.0.fetch_add(1, Relaxed);
        Counted(self.clone())
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Relaxed);
    }
}
