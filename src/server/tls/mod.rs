//! The certificates and keys of a member. [`crate::listener`] handles incoming connections, and the client crate outgoing connections.
//!
//! *Invariants*
//! - The crypto provider is always passed explicitly. Only the client of the object store uses the process-wide default.
//! - The server certificate is verified before any data is sent ([`probe`] sends no data). Verification errors include a remedy.

#[cfg(test)]
mod chain_tests;
mod describe;
mod files;
mod issue;
mod peer;
mod policy;
mod probe;
mod revocation;
mod secret;
mod security;
#[cfg(test)]
mod tests;
pub(crate) mod time;
mod verify;

pub(crate) use metcd_client::tls::anchors::{Anchors, Usage};
pub use metcd_client::tls::provider;
pub(crate) use metcd_client::tls::unsupported::Unsupported;
use metcd_client::tls::{anchors, chain, connect, keys, pem, trust, unsupported};
use metcd_client::verify_signatures;
pub use policy::{Policy, cipher_suites};

pub use connect::{Connection, Connector, Socket, secure};
pub use describe::{Description, describe, describe_ca_pem, describe_pem, describe_server_pem};
pub(crate) use describe::{rejection_of_chain, unsupported_in_ca_file, without_usage_in_ca_file};
pub use files::{CertError, CertFiles, Contents, Usable};
pub use issue::{Authority, IssueError, Issued, SERVER_DAYS, self_signed};
pub use peer::{PeerFiles, PeerKeyError, PeerKeys, Verification};
pub use pem::{KeyError, private_key};
pub use probe::presented_by;
pub use revocation::{RevocationError, expired_lists};
pub(crate) use revocation::{ambiguous_in_ca_file, revoked_in_ca_file, unchecked_issuers};
pub use secret::{PeerSecret, SecretError};
pub use security::{Counted, Gauge, Security};
pub(crate) use trust::{TLS_FAILED, handshake_failure};
pub use trust::{Trust, TrustError, no_server_config, verdict_of};
pub use verify::{CaVerifier, ClientCertificate};
