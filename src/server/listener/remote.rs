//! Per-connection information about the client.

use std::any::Any;
use std::hint::black_box;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::http::HeaderValue;
use metcd_core::state::auth::Credentials;
use metcd_setup::tls::ClientCertificate;
use parking_lot::Mutex;

use super::activity::Activity;
use super::{LocalListener, Slot};

tokio::task_local! {
    /// The client address and the connection of the running handler.
    pub(super) static CONNECTION: (IpAddr, Arc<Activity>);
}

/// Returns the address of the client whose handler is running. Unlike [`Remote`], it costs no allocation and exists for all requests, but
/// not in response bodies and spawned tasks.
pub(crate) fn client_address() -> Option<IpAddr> {
    CONNECTION.try_with(|(address, _)| *address).ok()
}

/// Cancels the running handler as soon as its client closes an HTTP/1 connection.
///
/// Until the server writes, a closed connection looks like a half-closed one, so other handlers continue. This function is for a handler
/// whose success harms others if the client has left.
pub(crate) fn cancel_at_half_close() {
    let _ = CONNECTION.try_with(|(_, activity)| activity.needs_client.set(true));
}

/// Notes on the connection of the running handler that its client has sent the first request of a health check.
pub(crate) fn begin_health_check() {
    let _ = CONNECTION.try_with(|(_, activity)| activity.checks_health.set(true));
}

/// Removes the note of [`begin_health_check`], and returns whether it existed.
pub(crate) fn end_health_check() -> bool {
    let end = |(_, activity): &(IpAddr, Arc<Activity>)| {
        let has_begun = activity.checks_health.is_set();
        activity.checks_health.set(false);
        has_begun
    };
    CONNECTION.try_with(end).unwrap_or(false)
}

/// Request extension that describes the client of the connection.
#[derive(Debug, Clone)]
pub(crate) struct Remote {
    pub addr: SocketAddr,
    /// Most recent token on this connection.
    pub token: Arc<LastToken>,
    /// Protects the connection from eviction.
    pub slot: Arc<Slot>,
    /// The verified client certificate.
    pub certificate: Option<Arc<ClientCertificate>>,
    /// The credentials of requests without a token or password, if the client certificate names a user.
    pub certificate_user: Option<Arc<Credentials>>,
    pub(super) listener: Option<LocalListener>,
}

impl Remote {
    pub(super) fn new(addr: SocketAddr, listener: Option<LocalListener>, slot: Arc<Slot>) -> Remote {
        Remote {
            addr,
            listener,
            token: Arc::default(),
            slot,
            certificate: None,
            certificate_user: None,
        }
    }
}

/// Caches the last `Authorization` token of a connection and its parsed value. Consecutive requests usually send the same token.
#[derive(Default)]
pub(crate) struct LastToken(Mutex<Option<Remembered>>);

struct Remembered {
    header: Box<[u8]>,
    made: Arc<dyn Any + Send + Sync>,
}

impl LastToken {
    /// Returns the cached value if the header matches.
    pub(crate) fn get<T: Send + Sync + 'static>(&self, header: &HeaderValue) -> Option<Arc<T>> {
        let last = self.0.lock();
        let last = last.as_ref().filter(|last| is_same(&last.header, header.as_bytes()))?;
        last.made.clone().downcast().ok()
    }

    /// Replaces the cached entry.
    pub(crate) fn set<T: Send + Sync + 'static>(&self, header: &HeaderValue, made: Arc<T>) {
        let header = header.as_bytes().into();
        *self.0.lock() = Some(Remembered { header, made });
    }
}

/// Omits the token.
impl std::fmt::Debug for LastToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LastToken").finish_non_exhaustive()
    }
}

/// Compares in constant time. Behind a proxy, the cached token can belong to another user.
fn is_same(known: &[u8], given: &[u8]) -> bool {
    known.len() == given.len() && black_box(known.iter().zip(given).fold(0, |differs, (a, b)| differs | (a ^ b))) == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_matches_only_an_identical_header() {
        let (token, first) = (LastToken::default(), HeaderValue::from_static("Bearer mct_7_aa"));
        assert_eq!(token.get::<u8>(&first), None);
        token.set(&first, Arc::new(7_u8));
        assert_eq!(token.get(&first), Some(Arc::new(7_u8)));
        for other in ["Bearer mct_7_ab", "Bearer mct_7_a", "Bearer mct_7_aaa", "cearer mct_7_aa", ""] {
            assert_eq!(token.get::<u8>(&HeaderValue::from_static(other)), None, "{other}");
        }
        let second = HeaderValue::from_static("Bearer mct_8_bb");
        token.set(&second, Arc::new(8_u8));
        assert_eq!((token.get::<u8>(&first), token.get(&second)), (None, Some(Arc::new(8_u8))));
    }
}
