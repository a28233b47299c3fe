//! Builds a validated [`Config`] from defaults, a file, the environment and flags.
//!
//! Later layers take precedence: defaults → TOML file → `METCD__SECTION__KEY` → flags. Each layer is validated against the table in
//! `keys.rs` while the origin of its values is known. The layers are then merged and checked for conflicts.
//!
//! *Invariants*
//! - Each key is defined once, in `keys.rs`.
//! - A [`Config`] is always valid. Other modules do not validate it again or read settings from the environment or from files.
//! - Unknown keys and out-of-range values are errors, so that a typo never silently selects the default.
//! - Keys contain the paths of secret files, never the secrets.

pub mod advice;
mod as_etcd;
mod backup_url;
mod check;
mod environment;
mod error;
mod filter;
pub mod fuzzing;
pub mod generated;
mod home;
mod keys;
mod kind;
mod layer;
mod load;
mod names;
#[cfg(test)]
mod rolling;
mod settings;
mod show;
#[cfg(test)]
mod template;
mod texts;
mod types;
mod typos;
mod unquoted;
mod witness;

pub use as_etcd::ETCD_RESPONSE_BYTES;
pub use as_etcd::{AsEtcd, GeneratedCertificate, LIFTED_LIMITS, PeersWithoutCa, TokenLifetime, peer_url as parse_etcd_peer_url};
pub use backup_url::{BackupLocation, BackupUrl};
pub use backup_url::{Bucket, Provider};
pub use environment::{DATA_AND_ACCESS, misspelled_variables};
pub use error::ConfigError;
pub use filter::parse_filter;
pub(crate) use home::below_member;
pub use home::given_directory;
use home::member_of;
pub use home::{expand_home, find_home, own_directory};
pub use keys::*;
pub use layer::{Flag, FlagValue};
pub use load::{Loaded, Sources, data_dir, etcd_flag_problems, load, load_as_etcd, load_for};
pub use show::show;
pub use texts::peer_url as parse_peer_url;
pub use types::{InitialMember, ListenUrl, LogPeriod, TlsVersion};
pub use types::{InsecurePort, LogFormat, LogRotation, PeerCredential, PlainHttp, Ui};

/// The documented configuration: every key with its default.
pub const DEFAULTS: &str = include_str!("../../../config/metcd.toml");

/// Maximum length of a member or cluster name, in bytes.
pub const MAX_NAME_BYTES: usize = 128;

impl Config {
    /// Returns the configured member name or `node<id>`. Returns `None` for a joining member without a name or an ID.
    pub fn name(&self) -> Option<String> {
        self.node.name.clone().or_else(|| self.node.id.map(default_name))
    }

    /// Returns all TCP listeners for client requests, starting with `listen.client`.
    pub fn client_listeners(&self) -> impl Iterator<Item = ListenUrl> + '_ {
        let first = ListenUrl {
            is_secure: self.tls_client.cert.is_some(),
            address: self.listen.client,
        };
        let first = (!self.listen.sockets_only).then_some(first);
        first.into_iter().chain(self.listen.extra_client_urls.iter().copied())
    }

    /// Returns all addresses for peer traffic, starting with `listen.peer`.
    pub fn peer_listeners(&self) -> impl Iterator<Item = std::net::SocketAddr> + '_ {
        std::iter::once(self.listen.peer).chain(self.listen.extra_peers.iter().copied())
    }

    /// Returns the first client listener that other machines can use without a client certificate.
    pub fn open_client_listener(&self) -> Option<std::net::SocketAddr> {
        let is_open = |url: &ListenUrl| !(url.address.ip().to_canonical().is_loopback() || url.is_secure && self.tls_client.require_cert);
        self.client_listeners().find(is_open).map(|url| url.address)
    }
}

impl Loaded {
    /// Whether a file, a variable or a flag sets the key.
    pub fn is_given(&self, path: &str) -> bool {
        self.origins.get(path).is_some_and(|origin| origin != layer::DEFAULT_ORIGIN)
    }
}

impl ClusterConfig {
    /// Whether a member with an empty data directory joins a running cluster instead of creating one.
    pub fn joins(&self) -> bool {
        !self.join.is_empty() || !self.join_peers.is_empty()
    }
}

impl TlsPeerConfig {
    /// Whether peers use TLS and authenticate each other.
    pub fn is_enabled(&self) -> bool {
        self.secret_file.is_some() || self.cert.is_some()
    }
}

/// Returns the default name of a member.
pub fn default_name(id: u64) -> String {
    format!("node{id}")
}
