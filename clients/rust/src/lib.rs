//! The asynchronous client of metcd, a key-value server that is replicated by Raft. It runs on Tokio.
//!
#![doc = concat!("```no_run\n", include_str!("../examples/tour.rs"), "```")]
//!
//! # Tasks
//!
//! | Task | Methods of [`Client`] |
//! |---|---|
//! | Read and write keys | [`get`](Client::get), [`put`](Client::put), [`delete`](Client::delete), [`delete_range`](Client::delete_range) |
//! | Compare-and-swap, keys with a TTL | [`put_with`](Client::put_with) with [`PutOptions`] |
//! | List keys | [`list`](Client::list) for one page, [`scan`](Client::scan) for any number of keys |
//! | Change several keys atomically | [`transact`](Client::transact) with a [`Txn`] |
//! | Follow changes | [`watch`](Client::watch) for events, [`local_copy`](Client::local_copy) for the current values |
//! | Leases | [`keep_lease`](Client::keep_lease) renews itself. Otherwise [`grant_lease`](Client::grant_lease), [`keep_lease_alive`](Client::keep_lease_alive), [`revoke_lease`](Client::revoke_lease) |
//! | Locks and elections | [`lock`](Client::lock), [`try_lock`](Client::try_lock), [`campaign`](Client::campaign), [`observe`](Client::observe) |
//! | Monitor and manage a cluster | [`member_status`](Client::member_status), [`member_health`](Client::member_health), [`membership`](Client::membership), [`snapshot`](Client::snapshot) |
//!
//! Keys and values are bytes, and [`key`](Client::key) also takes text.
//! Reads are linearizable, unless [`with_serializable_reads`](Client::with_serializable_reads) is set.
//!
//! # Connections, TLS and authentication
//!
//! Create one client and clone it for each task. Clones share a pool of HTTP/1.1 connections. An endpoint is an `http://`, `https://` or
//! `unix://` URL. The client uses no proxy and follows no redirect.
//!
//! ```no_run
//! # fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = metcd_client::Client::new(["https://m1:3379", "https://m2:3379", "https://m3:3379"])?
//!     .with_ca(std::fs::read("ca.pem")?)?
//!     .with_token(&std::env::var("METCD_TOKEN")?)?
//!     .with_timeout(std::time::Duration::from_secs(10));
//! # Ok(())
//! # }
//! ```
//!
//! # Errors and retries
//!
//! [`ClientError::code`] returns the stable code of a server error, such as `precondition_failed`. [`ClientError::outcome`] reports
//! whether a failed write can have been applied.
//!
//! ```no_run
//! # async fn example(client: metcd_client::Client) {
//! use metcd_client::{Condition, Outcome, PutOptions};
//!
//! let create = PutOptions { condition: Condition::Absent, ..PutOptions::default() };
//! match client.put_with(b"orders/17", "paid", &create).await {
//!     Ok(put) => println!("created at revision {}", put.revision),
//!     Err(error) if error.code() == Some("precondition_failed") => println!("the order exists"),
//!     Err(error) if error.outcome() == Outcome::Unknown => println!("read the key before a retry: {error}"),
//!     Err(error) => println!("not applied: {error}"),
//! }
//! # }
//! ```
//!
//! - Each request has one deadline for all attempts ([`Client::with_timeout`]).
//! - A request fails over to the next endpoint if the attempt cannot have had an effect: the connection failed, or the response was 429 or
//!   503 with `not_applied`.
//! - A response that does not come from metcd counts as a lost connection.
//! - A single endpoint can be a load balancer. The client repeats an unanswered request on a new connection, and takes the first result.
//! - A write without a response may have been applied. It is retried only with an `Idempotency-Key`, which the client sends on all routes
//!   that support it. Otherwise, and at the deadline, the error reports [`Outcome::Unknown`]. An error never reports
//!   [`Outcome::NotApplied`] if an earlier attempt may have been applied.
//! - An interrupted [`Watch`](watch::Watch) resumes after the last received revision on any available endpoint.
//!
//! # Features
//!
//! `p521` adds certificates with the curve P-521, or with ECDSA and SHA-512. It is disabled by default, because it lengthens the build.

// Set here instead of in Cargo.toml, so that tests can use `unwrap` and `expect`.
#![warn(missing_docs)]
#![cfg_attr(not(test), warn(clippy::expect_used, clippy::unwrap_used))]

mod auth;
mod cluster;
mod connection;
mod credentials;
mod encode;
mod endpoint;
mod error;
mod history;
mod json;
mod kept_lease;
mod key;
mod kv;
mod lease;
mod local_copy;
mod lock;
mod request;
mod retry;
mod scan;
mod session;
mod socket;
mod stream;
#[cfg(test)]
mod tests;
mod txn;
mod usage;
mod wait;
pub mod watch;

// Shared with the server, which requires the exact version of this crate. Hidden items can change in any release.
// A new documented type is `#[non_exhaustive]`.
#[doc(hidden)]
pub mod member_url;
#[doc(hidden)]
pub mod remedy;
#[doc(hidden)]
pub mod socket_url;
#[doc(hidden)]
pub mod text;
#[doc(hidden)]
pub mod tls;
#[doc(hidden)]
pub mod v1;

use std::sync::Arc;
use std::time::Duration;

pub use encode::percent_encode;
#[doc(hidden)]
pub use error::NO_PROBLEM;
pub use error::{ClientError, Outcome, Problem};
pub use history::HistoryOptions;
pub use kept_lease::KeptLease;
pub use key::Key;
pub use kv::{Condition, GetOptions, ListOptions, Put, PutOptions, Range};
pub use local_copy::LocalCopy;
pub use lock::{Lock, LockError, Observer};
pub use scan::Scan;
pub use stream::ByteStream;
pub use tls::trust::{Trust, TrustError};
pub use txn::{Compare, CompareOp, Keys, Op, OpResponse, Txn, TxnResponse};
pub use wait::Waited;

pub use crate::v1::status::{Health, Impairment, RaftRole, Shortage, Status, StoreStatus};
pub use crate::v1::{
    Access, AuthStatus, Changes, Compacted, Deleted, KeyValue, Leader, Lease, LeaseDetail, Member, MemberDetail, Membership, NewMember,
    NewToken, Page, PastChange, Permission, PermissionCheck, Role, StoreHash, Token, UpdateMember, User,
};

use connection::Connections;
use credentials::Credentials;
use endpoint::Endpoints;
#[doc(hidden)]
pub use endpoint::{etcd_spelled_out, peer_spelled_out, spelled_out, spelled_out_as};

/// Default request timeout, equal to the server's default.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// Default client URL of a server.
pub const DEFAULT_ENDPOINT: &str = "http://127.0.0.1:3379";

/// A client for a cluster. Clones are cheap and share the connection pool and the preferred endpoint.
#[derive(Debug, Clone)]
pub struct Client {
    endpoints: Arc<Endpoints>,
    connections: Connections,
    timeout: Duration,
    serializable: bool,
    sends_idempotency_keys: bool,
    credentials: Option<Credentials>,
    /// The name of the lock and the fencing token that writes require.
    fence: Option<(Vec<u8>, u64)>,
    /// Takes precedence over the remedies of the process in TLS errors.
    remedies: Option<&'static remedy::Remedies>,
}

impl Client {
    /// Creates a client for the given client URLs. Connections are opened on demand.
    ///
    /// An item can also be raw user input: `host:port`, a quoted URL or a comma-separated list.
    ///
    /// # Errors
    /// Fails if the list is empty or an endpoint is not a valid `http://host:port`, `https://host:port`, `unix://PATH` or `unixs://PATH` URL.
    pub fn new<E: AsRef<str>>(endpoints: impl IntoIterator<Item = E>) -> Result<Client, ClientError> {
        Ok(Client {
            endpoints: Arc::new(Endpoints::parse(endpoints)?),
            connections: Connections::new(Trust::system()),
            timeout: DEFAULT_TIMEOUT,
            serializable: false,
            sends_idempotency_keys: true,
            credentials: None,
            fence: None,
            remedies: None,
        })
    }

    /// Verifies `https` endpoints with the CA certificates in `pem` instead of the system trust store.
    ///
    /// # Errors
    /// Fails if `pem` contains no usable certificate.
    pub fn with_ca(self, pem: impl AsRef<[u8]>) -> Result<Client, ClientError> {
        let trust = Trust::only(pem.as_ref()).map_err(|error| ClientError::Invalid(error.to_string()))?;
        Ok(self.with_trust(trust))
    }

    /// Verifies `https` endpoints with `trust`.
    #[must_use]
    pub fn with_trust(mut self, trust: Trust) -> Client {
        self.connections = Connections::new(trust.or_identity_of(&self.connections.trust));
        self
    }

    /// Presents a client certificate to `https` endpoints. Both arguments are PEM. A token takes precedence over the certificate.
    ///
    /// # Errors
    /// Fails if the certificate or the key is unusable, or if they do not match.
    pub fn with_certificate(self, certificate: impl AsRef<[u8]>, key: impl AsRef<[u8]>) -> Result<Client, ClientError> {
        let trust = self.connections.trust.with_identity(certificate.as_ref(), key.as_ref());
        Ok(self.with_trust(trust.map_err(|error| ClientError::Invalid(error.to_string()))?))
    }

    /// Returns a copy of this client with different endpoints.
    ///
    /// The copy keeps the token if each URL uses HTTPS or is an endpoint of this client. Pass only trusted URLs: any user with the role
    /// `join` can add a URL to the member list.
    ///
    /// # Errors
    /// See [`new`](Client::new).
    pub fn with_endpoints<E: AsRef<str>>(&self, endpoints: impl IntoIterator<Item = E>) -> Result<Client, ClientError> {
        let endpoints = Endpoints::parse(endpoints)?;
        let is_trusted = |url: &str| url.starts_with("https:") || self.endpoints().any(|known| known == url);
        let mut client = self.clone();
        // The token must not travel in plaintext to an address that the caller has not configured.
        if !endpoints.urls().all(is_trusted) {
            client.credentials = None;
        }
        client.endpoints = Arc::new(endpoints);
        Ok(client)
    }

    /// Returns a client for a URL from the member list. It has the token only if the URL is an endpoint of this client.
    #[doc(hidden)]
    pub fn with_discovered_endpoint(&self, url: &str) -> Result<Client, ClientError> {
        let mut client = self.with_endpoints([url])?;
        if !client.endpoints().all(|url| self.endpoints().any(|known| known == url)) {
            client.credentials = None;
        }
        Ok(client)
    }

    /// Sets the request timeout. For streams, it applies only until the first message.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Client {
        self.timeout = timeout;
        self
    }

    /// Selects serializable reads, which use the local state of a member. They need no quorum, but can be stale.
    #[must_use]
    pub fn with_serializable_reads(mut self, serializable: bool) -> Client {
        self.serializable = serializable;
        self
    }

    /// Applies puts, deletes and transactions only while a fencing token holds a lock. Otherwise they fail with `lock_lost`.
    #[must_use]
    pub fn with_fence(mut self, name: &[u8], fencing_token: u64) -> Client {
        self.fence = Some((name.to_vec(), fencing_token));
        self
    }

    /// Sets the options that the TLS errors of this client advise.
    #[doc(hidden)]
    #[must_use]
    pub fn with_remedies(mut self, remedies: &'static remedy::Remedies) -> Client {
        self.remedies = Some(remedies);
        self
    }

    /// Omits the `Idempotency-Key`, so that bulk writes do not fill the server's table. A retried write can then be applied twice.
    #[doc(hidden)]
    pub fn without_idempotency_keys(mut self) -> Client {
        self.sends_idempotency_keys = false;
        self
    }

    /// Returns a copy of this client that uses only the endpoint at `index` of [`endpoints`](Client::endpoints).
    ///
    /// # Errors
    /// Fails if `index` is out of range.
    pub fn only(&self, index: usize) -> Result<Client, ClientError> {
        self.with_endpoints(self.endpoints().nth(index))
    }

    /// Returns the base URLs in failover order.
    pub fn endpoints(&self) -> impl Iterator<Item = &str> {
        self.endpoints.urls()
    }

    /// Returns the request timeout.
    #[must_use]
    pub fn timeout(&self) -> Duration {
        self.timeout
    }
}
