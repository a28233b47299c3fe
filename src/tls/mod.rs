//! Certificates, keys and outgoing TLS connections. [`crate::listener`] handles incoming connections.
//!
//! *Invariants*
//! - The crypto provider is always passed explicitly. Only the client of the object store uses the process-wide default.
//! - The server certificate is verified before any data is sent ([`probe`] sends no data). Verification errors include a remedy.

#[macro_use]
mod signatures;

mod anchors;
mod chain;
mod connect;
mod curves;
mod describe;
mod files;
mod issue;
mod peer;
mod pem;
mod probe;
mod revocation;
mod secret;
pub(crate) mod time;
mod trust;
mod verify;

use std::sync::{Arc, LazyLock};

use tokio_rustls::rustls::crypto::{CryptoProvider, ring};

pub use connect::{Connection, Connector, Counted, Gauge, Security, Socket, secure};
pub use describe::{Description, describe, describe_ca_pem, describe_pem, describe_server_pem};
pub use files::{CertError, CertFiles, Contents, Policy, Usable, cipher_suites};
pub use issue::{Authority, IssueError, Issued, SERVER_DAYS, self_signed};
pub use peer::{PeerFiles, PeerKeyError, PeerKeys, Verification};
pub use pem::{KeyError, private_key};
pub use probe::presented_by;
pub use revocation::{RevocationError, expired_lists};
pub use secret::{PeerSecret, SecretError};
pub(crate) use trust::{TLS_FAILED, handshake_failure};
pub use trust::{Trust, TrustError, no_server_config, verdict_of};
pub use verify::{CaVerifier, ClientCertificate};

/// Returns the ring crypto provider, with the additions of [`curves`].
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but aws-lc-rs takes minutes to compile"
)]
pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| Arc::new(curves::extend(ring::default_provider())));
    PROVIDER.clone()
}
