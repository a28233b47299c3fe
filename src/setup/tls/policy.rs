//! The TLS versions, cipher suites and certificate names that a connection must have.

use std::sync::Arc;

use tokio_rustls::rustls::SupportedCipherSuite;
use tokio_rustls::rustls::crypto::CryptoProvider;

use super::provider;

/// Requirements for the other side of a connection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Policy {
    /// A handshake without a certificate fails.
    pub require_cert: bool,
    /// A certificate needs one of these names, unless the list is empty.
    pub allowed_names: Vec<String>,
    /// TLS 1.2 is rejected.
    pub require_tls13: bool,
    /// TLS 1.3 is rejected.
    pub require_tls12: bool,
    /// The cipher suites for TLS 1.2. All are enabled if the list is empty.
    pub cipher_suites: Vec<String>,
    /// The system's CAs replace the CA file.
    pub uses_system_cas: bool,
    /// As in etcd, the member's own certificate can have version 1 or lack a usage.
    pub follows_etcd: bool,
}

impl Policy {
    pub(super) fn provider(&self) -> Arc<CryptoProvider> {
        let mut provider = CryptoProvider::clone(&provider());
        let is_enabled = |suite: &SupportedCipherSuite| self.cipher_suites.iter().any(|name| suite.suite().as_str() == Some(name));
        provider
            .cipher_suites
            .retain(|suite| self.cipher_suites.is_empty() || suite.tls13().is_some() || is_enabled(suite));
        Arc::new(provider)
    }
}

/// Returns the names of the supported cipher suites for TLS 1.2.
pub fn cipher_suites() -> Vec<&'static str> {
    let suites = provider().cipher_suites.clone().into_iter();
    let suites = suites.filter(|suite| suite.tls13().is_none());
    suites.filter_map(|suite| suite.suite().as_str()).collect()
}
