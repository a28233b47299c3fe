//! The certificates and keys of a member. The listener of the server handles incoming connections, and the client crate outgoing connections.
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
pub mod time;
mod verify;

pub use metcd_client::tls::anchors::{Anchors, Usage};
pub use metcd_client::tls::provider;
pub use metcd_client::tls::unsupported::Unsupported;
use metcd_client::tls::{anchors, chain, connect, keys, pem, trust, unsupported};
use metcd_client::verify_signatures;
pub use policy::Policy;
pub use policy::cipher_suites;

pub use connect::{Connector, Socket, secure};
pub use describe::{Description, describe, describe_pem};
pub use describe::{describe_ca_pem, describe_server_pem, rejection_of_chain, unsupported_in_ca_file, without_usage_in_ca_file};
pub use files::CertFiles;
pub use files::{CertError, Contents, Usable};
pub use issue::{Authority, Issued, SERVER_DAYS, self_signed};
pub use peer::{PeerFiles, PeerKeys};
pub use peer::{PeerKeyError, Verification};
pub(crate) use pem::KeyError;
pub use pem::private_key;
pub use probe::presented_by;
pub use revocation::{RevocationError, RevocationGaps, expired_lists, revoked_in_ca_file};
pub use secret::PeerSecret;
pub use security::Counted;
pub use security::{Gauge, Security};
pub use trust::TLS_FAILED;
pub use trust::no_server_config;
pub use trust::{TrustError, handshake_failure, verdict_of};
pub use verify::{CaVerifier, ClientCertificate};
