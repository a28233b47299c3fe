//! Outgoing TLS connections, and the checks of certificates that the client shares with the server.
//!
//! *Invariants*
//! - The crypto provider is always passed explicitly, so the process-wide default of an application has no effect.
//! - The server certificate is verified before any data is sent. Verification errors include a remedy.
//! - A chain is valid if one of two verifiers accepts it, so each rule must be in both. `tests/compat/chains` compares them with Go.

pub mod anchors;
pub mod chain;
pub mod connect;
#[cfg(feature = "p521")]
mod curves;
pub mod keys;
pub mod pem;
mod restriction;
pub mod signatures;
pub mod trust;
pub mod unsupported;
mod web_pki;

use std::sync::{Arc, LazyLock};

use tokio_rustls::rustls::crypto::{CryptoProvider, ring};

/// Returns the ring crypto provider, with the additions of the feature `p521`.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but aws-lc-rs takes minutes to compile"
)]
pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
        let provider = ring::default_provider();
        #[cfg(feature = "p521")]
        let provider = curves::extend(provider);
        Arc::new(provider)
    });
    PROVIDER.clone()
}
