//! What differs in the configuration under the name `etcd`: wider ranges of some keys, and settings that only etcd's flags can change.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use metcd_client::member_url::without_password;
use url::Url;

use super::kind::Kind;
use super::{MAX_VALUE_BYTES, texts};

/// The keys of limits that etcd lacks, with their defaults under the name `etcd`.
pub const LIFTED_LIMITS: [(&str, u64); 5] = [
    ("limits.max_connections", MAX_CONNECTIONS as u64),
    ("limits.max_leases_per_user", 1_000_000_000),
    ("limits.max_range_delete", MAX_COUNT),
    ("limits.max_watchers", MAX_COUNT),
    // Writes stay queued after their timeout, so retries would fill the memory during a stall. etcd allows 5,000 unapplied writes.
    ("raft.proposal_queue", 65_536),
];
const MAX_CONNECTIONS: usize = 1_000_000;
const MAX_COUNT: u64 = 1_000_000_000;
/// The largest message that etcd's server and its Go client accept, less a margin for the encoding.
pub const ETCD_RESPONSE_BYTES: u64 = 2_000 << 20;

/// The settings without a key. The default has the behavior of `metcd serve`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AsEtcd {
    /// Self-signed certificates that the start creates if they are missing.
    pub generated: Vec<GeneratedCertificate>,
    /// The system's CAs replace `tls.client.ca`.
    pub clients_use_system_cas: bool,
    /// The client listeners reject TLS 1.3.
    pub clients_need_tls12: bool,
    /// Verification of peers without `tls.peer.ca`.
    pub peers_without_ca: PeersWithoutCa,
    /// Certificate and key for outgoing peer connections, instead of `tls.peer.cert`.
    pub peer_client: Option<(PathBuf, PathBuf)>,
    /// The certificate of a connecting peer can have any host name.
    pub skips_peer_names: bool,
    /// Minimum time between automatic compactions, and before the first one.
    pub compaction_interval: Duration,
    /// Duration above which a unary call of the etcd API is logged.
    pub slow_calls: Option<Duration>,
    /// Lifetime of the tokens of etcd's `Authenticate`.
    pub tokens: TokenLifetime,
    /// The directory of etcd's log, if it is outside of `member`.
    pub wal_dir: Option<PathBuf>,
    /// The start removes all other members.
    pub force_new_cluster: bool,
    /// The entries of `--initial-cluster`. With them, members that have all moved find each other.
    pub peer_urls_by_name: BTreeMap<String, String>,
}

impl super::Config {
    /// Returns [`AsEtcd::force_new_cluster`].
    pub fn forces_new_cluster(&self) -> bool {
        self.as_etcd.as_ref().is_some_and(|etcd| etcd.force_new_cluster)
    }

    /// Returns whether only the limit of open files bounds the connections, as in etcd.
    pub fn has_no_connection_limit(&self) -> bool {
        self.as_etcd.is_some() && self.limits.max_connections == MAX_CONNECTIONS
    }
}

/// A certificate of `--auto-tls` or `--peer-auto-tls`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GeneratedCertificate {
    /// The certificate file.
    pub cert: PathBuf,
    /// The key file.
    pub key: PathBuf,
    /// Host names and IP addresses.
    pub names: Vec<String>,
    /// Validity period.
    pub days: u16,
}

/// Verification of peers that have certificates but no CA file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum PeersWithoutCa {
    /// The system's CAs verify both sides of a connection.
    #[default]
    Mutual,
    /// The system's CAs verify the accepting side. Anyone can connect.
    ServerOnly,
    /// Connections are only encrypted.
    Unverified,
}

/// The minimum lifetime of a login token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenLifetime {
    /// Measured from the last request.
    Idle(Duration),
    /// Measured from the login. Only an open stream extends it.
    Fixed(Duration),
}

impl Default for TokenLifetime {
    fn default() -> Self {
        TokenLifetime::Idle(Duration::from_secs(300))
    }
}

impl AsEtcd {
    /// Whether the start will create this certificate.
    pub fn will_generate(&self, cert: Option<&Path>) -> bool {
        self.generated.iter().any(|one| Some(&*one.cert) == cert && !one.exists())
    }
}

impl GeneratedCertificate {
    /// Whether an earlier start of metcd or etcd has created both files.
    pub fn exists(&self) -> bool {
        self.cert.exists() && self.key.exists()
    }
}

/// Returns the type of a key that accepts more values from etcd's flags.
pub(super) fn wider_kind(path: &str) -> Option<Kind> {
    Some(match path {
        "advertise.client_url" => Kind::Text(client_url),
        "advertise.peer_url" => Kind::Text(peer_url),
        "cluster.members" => Kind::Members(peer_url),
        "cluster.join_peers" => Kind::TextList(peer_url),
        "limits.max_txn_ops" | "limits.max_txn_range_ops" => Kind::Integer(0, u32::MAX.into()),
        "limits.max_range_delete" | "limits.max_watchers" => Kind::Integer(1, MAX_COUNT),
        "etcd.max_request_bytes" => Kind::Size(0, MAX_VALUE_BYTES),
        _ => return None,
    })
}

/// Like [`super::parse_peer_url`], but accepts a wildcard host and port 0.
///
/// # Errors
/// Returns a message with the expected format.
pub fn peer_url(text: &str) -> Result<String, String> {
    if text.starts_with("unix") {
        return Err(format!("{text:?}: peers cannot use Unix sockets: use an http or https URL"));
    }
    let (_, host, port) = parts(text, 2380)?;
    Ok(match port {
        None | Some(80) => format!("http://{host}"),
        Some(port) => format!("http://{host}:{port}"),
    })
}

/// Keeps a default port, because etcd's clients need it.
fn client_url(text: &str) -> Result<String, String> {
    if text.starts_with("unix:") || text.starts_with("unixs:") {
        return Ok(text.to_owned());
    }
    let (scheme, host, port) = parts(text, 2379)?;
    Ok(format!(
        "{scheme}://{host}{}",
        port.map(|port| format!(":{port}")).unwrap_or_default()
    ))
}

/// Returns the scheme, the host and the explicit port. `usual_port` is that of the example in the error.
fn parts(text: &str, usual_port: u16) -> Result<(String, String, Option<u16>), String> {
    let mut url = Url::parse(text).map_err(|error| {
        let shown = without_password(text);
        format!("{shown:?} is not a URL ({error}): use the format \"http://10.0.0.1:{usual_port}\"")
    })?;
    let has_port = (text.trim_end_matches('/').rsplit_once(':')).is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    let port = url.port().or(url.port_or_known_default().filter(|_| has_port));
    // All other rules are those of `metcd serve`.
    let without_port_zero = if port == Some(0) && url.set_port(None).is_ok() {
        url.as_str()
    } else {
        text
    };
    texts::member_url(without_port_zero, usual_port, Ok)?;
    Ok((url.scheme().to_owned(), url.host_str().unwrap_or_default().to_owned(), port))
}
