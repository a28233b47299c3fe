//! Definitions of all configuration keys: name, type, default, bounds and help. The fields of [`Config`], parsing, error messages, `metcd
//! config show` and `config/metcd.toml` are derived from this table.
//!
//! To add a key, add an entry and regenerate `config/metcd.toml` with `cargo test -p metcd-setup --lib config::template -- --ignored`.
//!
//! ```text
//! /// Help: the comment in config/metcd.toml, and the documentation of the field.
//! name: Type, default VALUE, Kind(bounds);
//! name: Type, example VALUE, Kind(bounds);      a key without a default: an `Option`, or derived in load.rs
//! ```

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use metcd_client::socket_url::SocketUrl;
use metcd_core::replica::MAX_MEMBER_ID;
use metcd_storage::store::StoreBackend;
use metcd_storage::wal::WalEngine;
use serde::{Deserialize, Serialize};

use super::backup_url::BackupUrl;
use super::kind::{Kind, days, hours, mins, ms, secs};
use super::texts;
use super::types::{InitialMember, InsecurePort, ListenUrl, LogFormat, LogRotation, PeerCredential, PlainHttp, TlsVersion, Ui};

/// Definition of a configuration key.
pub(super) struct Key {
    /// `section.key`.
    pub path: &'static str,
    /// Name of the section's field in [`Config`].
    pub section: &'static str,
    /// Type and bounds.
    pub kind: Kind,
    /// Default value in TOML syntax, if any.
    pub default: Option<&'static str>,
    /// Example value for a key without a default.
    pub example: Option<&'static str>,
    /// Lines of help.
    #[cfg_attr(not(test), expect(dead_code, reason = "a test generates config/metcd.toml from it"))]
    pub help: &'static [&'static str],
}

impl Key {
    /// Returns a value for an error message. A general example can be outside of the range of this key, or conflict with other keys.
    pub(super) fn example_value(&self) -> &'static str {
        match self.example.or(self.default) {
            // Zero disables a feature, and shows no unit.
            Some("0") => "\"64MiB\"",
            Some("\"0s\"") => "\"10s\"",
            value => value.unwrap_or_default(),
        }
    }
}

/// Converts the expansion of `$(...)?` to an `Option`.
const fn only(items: &[&'static str]) -> Option<&'static str> {
    match items {
        [item, ..] => Some(*item),
        [] => None,
    }
}

/// Generates the section structs, [`Config`] and [`KEYS`].
macro_rules! configuration {
    ($($section:ident: $Section:ident in $path:literal {$(
        $(#[doc = $help:literal])*
        $key:ident: $Type:ty, $(default $default:tt)? $(example $example:tt)?, $Kind:ident $(($($bound:expr),*))?;
    )*})*) => {
        $(
            #[doc = concat!("`[", $path, "]`")]
            #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
            pub struct $Section {$(
                $(#[doc = $help])*
                $(#[doc = concat!("\n\nFor example `", stringify!($example), "`.")] #[serde(default)])?
                pub $key: $Type,
            )*}
        )*

        /// The complete, validated configuration.
        #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
        pub struct Config {
            $(
                #[doc = concat!("`[", $path, "]`")]
                pub $section: $Section,
            )*
            /// Whether `node.id` was set explicitly and must match the data directory. Otherwise the stored ID is used.
            #[serde(skip)]
            pub id_is_given: bool,
            /// Set under the name `etcd`.
            #[serde(skip)]
            pub as_etcd: Option<super::AsEtcd>,
        }

        /// Every key, in the order of `config/metcd.toml`.
        pub(super) const KEYS: &[Key] = &[$($(Key {
            path: concat!($path, ".", stringify!($key)),
            section: stringify!($section),
            kind: Kind::$Kind $(($($bound),*))?,
            default: only(&[$(stringify!($default))?]),
            example: only(&[$(stringify!($example))?]),
            help: &[$($help),*],
        },)*)*];
    };
}

/// Upper bound of `limits.max_value_bytes`.
pub const MAX_VALUE_BYTES: u64 = 32 * MIB;
/// Upper bound of `limits.max_txn_ops`, except with etcd's flags.
pub const MAX_TXN_OPS: u64 = 10_000;
/// Upper bound of `limits.max_request_bytes`.
pub const MAX_REQUEST_BYTES: u64 = 64 * MIB;
/// Sanity limit for keys without a natural upper bound.
const BILLION: u64 = 1_000_000_000;
const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const TIB: u64 = 1 << 40;

configuration! {
    node: NodeConfig in "node" {
        /// Member ID. Must be unique in the cluster and cannot be reused after the member is removed.
        /// If omitted with `cluster.join`, the cluster assigns an ID, which is stored in the data directory.
        id: Option<u64>, default 1, Integer(1, MAX_MEMBER_ID);
        /// Member name, shown by `metcd status`. Default: `node` followed by the ID.
        name: Option<String>, example "node1", Text(texts::name);
        /// Directory for all persistent data. It belongs to one member permanently and is locked by the running process.
        /// A relative path is resolved against the working directory.
        data_dir: PathBuf, default "metcd-data", Directory;
        /// Run as a witness: a voter that stores no keys and serves no data. Cannot be changed for an existing data directory.
        witness: bool, default false, Bool;
    }
    listen: ListenConfig in "listen" {
        /// IP address and port for client requests. Port 0 selects a free port and requires `advertise.client_url`.
        client: SocketAddr, default "127.0.0.1:3379", Text(texts::client_address);
        /// IP address and port for peer traffic. Without `tls.peer`, use a network that only members can reach.
        peer: SocketAddr, default "127.0.0.1:3380", Text(texts::peer_address);
        /// Additional listeners for client requests, such as "http://127.0.0.1:2379". An https URL uses `tls.client`. An http URL is
        /// plaintext and needs no client certificate.
        extra_client_urls: Vec<ListenUrl>, default [], TextList(texts::listen_url);
        /// Unix sockets for client requests, such as "unix:///run/metcd/metcd.sock". A unixs URL uses `tls.client`. The permissions of the
        /// directory and the umask decide who can connect.
        sockets: Vec<SocketUrl>, default [], TextList(texts::socket_url);
        /// Do not listen on `listen.client`. `--listen-client unix://PATH` sets this key and `listen.sockets`.
        sockets_only: bool, default false, Bool;
        /// Additional IP addresses and ports for peer traffic.
        extra_peers: Vec<SocketAddr>, default [], TextList(texts::extra_peer_address);
        /// Listeners that serve only `/metrics`, `/health`, `/livez` and `/readyz`, such as "http://127.0.0.1:3381". They need no
        /// credentials, even if authentication is enabled. An https URL uses `tls.client`.
        metrics_urls: Vec<ListenUrl>, default [], TextList(texts::listen_url);
        /// Action if other machines can reach a listener without TLS: "warn" logs a warning, "refuse" prevents startup.
        insecure: InsecurePort, default "warn", Choice(InsecurePort::NAMES);
    }
    advertise: AdvertiseConfig in "advertise" {
        /// URL advertised to clients. Default: `listen.client` with `http://`, or with `https://` if `tls.client` is set.
        /// Required when listening on 0.0.0.0, `[::]` or port 0.
        client_url: String, example "http://127.0.0.1:3379", Text(texts::client_url);
        /// URL advertised to peers. Default: this member's entry in `cluster.members`, otherwise `listen.peer` with `http://`.
        peer_url: String, example "http://127.0.0.1:3380", Text(texts::peer_url);
    }
    cluster: ClusterConfig in "cluster" {
        /// Cluster name. Initial members with different names do not form a cluster. Ignored when joining.
        name: String, default "metcd", Text(texts::name);
        /// Initial members, including this member. The list must be identical on all of them. Default: a single-member cluster.
        /// A new cluster waits until all of them have started.
        /// After the first start, the list only provides addresses: this member advertises its own entry, and the other entries are
        /// fallbacks for peers that do not respond at their registered URL. Use `POST /members` to change the membership.
        members: Vec<InitialMember>, example [
            { id = 1, peer_url = "http://127.0.0.1:3380" },
            { id = 2, peer_url = "http://127.0.0.1:4380" },
            { id = 3, peer_url = "http://127.0.0.1:5380" }
        ], Members(texts::peer_url);
        /// Client URLs of a running cluster to join instead of creating a new cluster. Only an empty data directory can join.
        join: Vec<String>, default [], TextList(texts::join_url);
        /// CA certificate (PEM) of the cluster to join. Required for https URLs if the CA is not in the system trust store.
        join_ca: Option<PathBuf>, example "ca.pem", File;
        /// File with the token of a user with the role `join`. Required if authentication is enabled in the cluster to join.
        join_token_file: Option<PathBuf>, example "join.token", File;
        /// Client certificate (PEM) for `join`. Required if the cluster sets `tls.client.require_cert`.
        join_cert: Option<PathBuf>, example "join.pem", File;
        /// Private key (PEM) for `join_cert`.
        join_key: Option<PathBuf>, example "join-key.pem", File;
        /// Peer URLs of a running cluster that has already added this member with its peer URL (`metcd member add`). An alternative to
        /// `join` that needs no client credentials.
        join_peers: Vec<String>, default [], TextList(texts::peer_url);
        /// Peer URLs of the members that will join this member. An empty member creates its cluster only after each of them has responded
        /// as empty. If one belongs to a cluster, this member joins that cluster instead. No effect on a directory with data.
        future_peers: Vec<String>, default [], TextList(texts::peer_url);
        /// Let a member with an empty data directory replace the unreachable member with the same name or peer URL, without a command.
        /// The new member gets a new ID, which overrides `node.id`. Set it on all members.
        replace_lost_members: bool, default false, Bool;
        /// Highest feature level that this member advertises. Set it during an upgrade to keep a rollback possible: new formats are written
        /// only after all members advertise a higher level. A value above the level of this release has no effect.
        /// Default: the level of this release.
        feature_level: Option<u32>, example 1, Integer(1, 1_000);
    }
    raft: RaftConfig in "raft" {
        /// Duration of a Raft tick, the unit of the heartbeat interval and the election timeout.
        tick: Duration, default "50ms", Duration(ms(10), secs(1));
        /// Heartbeat interval, in ticks.
        heartbeat_ticks: usize, default 2, Integer(1, 100);
        /// Election timeout, in ticks. A follower starts an election after 1 to 1.4 times this timeout without contact with the leader.
        /// Must be greater than `heartbeat_ticks`.
        election_ticks: usize, default 20, Integer(2, 1_000);
        /// Maximum number of unacknowledged append messages per follower.
        max_inflight: usize, default 256, Integer(1, 1_024);
        /// Maximum size of an append message. It is sent in parts of 1MiB, and a larger entry in a separate message.
        max_message_bytes: u64, default "1MiB", Size(4 * KIB, 64 * MIB);
        /// Maximum time for which a member with busy processors or a busy log collects concurrent requests in one batch. A single
        /// client never waits. "0s" uses more CPU time under load.
        batch_delay: Duration, default "5ms", Duration(secs(0), ms(100));
        /// Maximum number of queued proposals on this member. If the queue is full, writes fail with 429.
        proposal_queue: usize, default 4096, Integer(1, 1_000_000);
        /// Number of log entries that triggers a snapshot and log compaction. By default, only the size of the log triggers them.
        snapshot_entries: u64, default 1000000000, Integer(1, BILLION);
        /// Number of log entries retained before the snapshot, so that slow followers can catch up. At most 64 MiB are retained.
        keep_entries: u64, default 1000000000, Integer(0, BILLION);
    }
    wal: WalConfig in "wal" {
        /// Storage engine of the write-ahead log. Cannot be changed for an existing data directory.
        /// "rocksdb" requires a build with `--features rocksdb`.
        engine: WalEngine, default "sled", Choice(WalEngine::NAMES);
        /// Sync the log before acknowledging a write. If false, a power failure can lose acknowledged writes and a warning is logged at
        /// startup. Disable only for tests.
        sync: bool, default true, Bool;
    }
    store: StoreConfig in "store" {
        /// Storage backend of the key-value store. Without this key, a member keeps the store of its data directory. Another value changes
        /// that store at the start.
        /// "memory" is rebuilt from the snapshot and the log at each start, "sled" only after a crash.
        /// "rocksdb" requires a build with `--features rocksdb`.
        backend: StoreBackend, default "memory", Choice(StoreBackend::NAMES);
    }
    history: HistoryConfig in "history" {
        /// History retention time. Watches, reads at a past revision and pagination use the history. Revisions are compacted automatically
        /// when they exceed this age or `retain_revisions`. Default: one hour, and up to seven days while the history is small (at most
        /// 64 MiB, and less near a quota or a limit of the store, the memory or the disk).
        retain: Option<Duration>, example "1h", Duration(secs(1), days(3_650));
        /// Maximum number of revisions in the history.
        retain_revisions: u64, default 1000000, Integer(1, 1_000 * BILLION);
    }
    limits: LimitsConfig in "limits" {
        /// Maximum size of a value.
        max_value_bytes: u64, default "2MiB", Size(1, MAX_VALUE_BYTES);
        /// Maximum number of comparisons, and of operations per branch, in a transaction. Two derived limits also apply: the size of the
        /// read results (16 MiB, or the request or value limit if larger) and the number of keys in the ranges (1000000, or
        /// `max_range_delete` if larger). A transaction that exceeds a limit fails with 400 and changes nothing.
        max_txn_ops: usize, default 10000, Integer(1, MAX_TXN_OPS);
        /// Maximum number of gets and deletes of ranges in a transaction that writes, including nested transactions. Other writes wait
        /// while they run. Puts that keep their value count too. The same number of its comparisons can overlap in their ranges, or
        /// compare values with `<` or `>`.
        max_txn_range_ops: usize, default 128, Integer(1, MAX_TXN_OPS);
        /// Maximum size of a JSON request body.
        max_request_bytes: u64, default "8MiB", Size(KIB, MAX_REQUEST_BYTES);
        /// Maximum number of keys that one DELETE of a prefix or range can remove, or all range deletes of one transaction. Other requests
        /// wait during the delete.
        max_range_delete: u64, default 100000, Integer(1, 10_000_000);
        /// Maximum time for which a streamed list protects its revision from compaction.
        max_stream: Duration, default "5m", Duration(secs(1), days(1));
        /// Minimum free disk space for `node.data_dir`. Below it, writes fail with 507, but deletes and compaction still work.
        /// 0 disables the check. Default: 256MiB, or an eighth of the disk if that is less.
        min_free_disk: Option<u64>, example "256MiB", Size(0, 1_024 * TIB);
        /// Storage quota. If the stored data reaches this size, writes fail with 507. 0 disables the limit.
        max_store_bytes: u64, default "4GiB", Size(0, 1_024 * TIB);
        /// Maximum number of open connections per listener. The peer listener accepts at least 512.
        max_connections: usize, default 8192, Integer(1, 1_000_000);
        /// Maximum number of open watches on this member. With authentication, a reserve of 50 % above it serves users with few watches.
        max_watchers: usize, default 10000, Integer(1, 1_000_000);
        /// Maximum number of leases per user if authentication is enabled. Administrators are exempt. Users without any key permission
        /// get at most 100.
        max_leases_per_user: u64, default 1000000, Integer(1, 1_000_000_000);
        /// Timeout of requests without `?timeout=`. Must not exceed `max_timeout`.
        request_timeout: Duration, default "5s", Duration(ms(10), mins(10));
        /// Maximum value of `?timeout=`.
        max_timeout: Duration, default "60s", Duration(ms(10), mins(10));
        /// Timeout for receiving the request headers, measured from connection setup or the first byte of a later request.
        header_timeout: Duration, default "30s", Duration(ms(100), mins(10));
        /// Timeout for idle connections. Set it above the idle timeout of the load balancer (commonly 600 s), so that the load balancer
        /// never sends a request on a connection that is being closed.
        idle_timeout: Duration, default "620s", Duration(secs(1), days(365));
    }
    idempotency: IdempotencyConfig in "idempotency" {
        /// Retention time of the response to a request with an Idempotency-Key.
        retain: Duration, default "10m", Duration(secs(1), days(7));
        /// Maximum number of stored responses to plain keys. At this limit, or at 256 MiB of responses, requests with a new Idempotency-Key
        /// fail with 429. The sustainable rate of such requests is max_entries / retain (833 per second by default). Client sessions
        /// have a separate limit of the same size, at least 100000. Each entry uses about 600 bytes of memory, plus any values in the
        /// response (prev, gets of a transaction).
        max_entries: u64, default 500000, Integer(1, 10_000_000);
    }
    backup: BackupConfig in "backup" {
        /// Destination of the continuous backup: `s3://bucket/prefix`, `gs://bucket/prefix`, `az://container/prefix` or an existing
        /// directory. Use the same value on all members. If it has a backup, empty members create no cluster, and a restored cluster
        /// writes below its own ID. Default: no backup.
        url: Option<BackupUrl>, example "s3://backups/metcd", Text(texts::backup_url);
        /// File with the encryption key, which `metcd cert secret` creates. A restore needs the key. For rotation, list one key per line:
        /// the first encrypts and all decrypt. Default: no encryption.
        key_file: Option<PathBuf>, example "backup.key", File;
        /// Maximum age of a change that is not in the backup, while the destination is available.
        max_lag: Duration, default "10s", Duration(ms(200), hours(1));
        /// Interval of full backups. Each full backup is verified with a restore.
        full_interval: Duration, default "1h", Duration(secs(1), days(30));
        /// Number of hours for which one full backup and all changes are retained. Hours without a full backup do not count.
        keep_hourly: usize, default 24, Integer(0, 100_000);
        /// Number of days for which one full backup is retained.
        keep_daily: usize, default 7, Integer(0, 100_000);
        /// Number of weeks for which one full backup is retained.
        keep_weekly: usize, default 4, Integer(0, 100_000);
        /// Limit of uploads and downloads, in bytes per second. 0 disables the limit.
        max_bandwidth: u64, default 0, Size(0, TIB);
        /// Memory for recent changes on each member. If more changes accumulate during an outage of the destination, the backup has a gap
        /// and continues with a full backup.
        buffer_bytes: u64, default "64MiB", Size(64 * KIB, TIB);
    }
    auth: AuthConfig in "auth" {
        /// Enables authentication at the start, also in a cluster with keys. The file contains the token of the user `root` (`mct_1_` and
        /// 64 random hexadecimal digits) or its hash. All members that set this key must use the same token. If the user `root` exists,
        /// `metcd auth enable` and `metcd auth disable` decide instead, except after a restore.
        root_token_file: Option<PathBuf>, example "root.token", File;
        /// Minimum password length, in bytes.
        min_password: usize, default 8, Integer(1, 128);
        /// Also stores a bcrypt hash of each password, at the next password change or login. etcd verifies only these hashes, so users need
        /// them after `etcdctl snapshot save` and a restore in etcd. bcrypt is weaker than Argon2id against a stolen backup.
        store_bcrypt: bool, default false, Bool;
    }
    http: HttpConfig in "http" {
        /// Additional origins that can call the API from a browser (CORS), such as `https://console.example.com`.
        allowed_origins: Vec<String>, default [], TextList(texts::origin);
        /// Additional host names accepted in the Host header, such as `kv.example.com` or `*.example.com`. IP addresses, localhost and the
        /// advertised hosts are always accepted. Unless `listen.client` is a loopback address, names that cannot be registered publicly are
        /// also accepted: single labels (container names) and names that end in .local, .internal, .lan, .home.arpa, .test, .svc or
        /// .cluster.local.
        allowed_hosts: Vec<String>, default [], TextList(texts::host);
        /// Web UI at `/ui`. "read-only" hides the controls that write. This prevents accidents, but is not access control.
        ui: Ui, default "on", Choice(Ui::NAMES);
    }
    etcd: EtcdConfig in "etcd" {
        /// Interval of progress notifications on idle etcd watches that request them. Kubernetes recommends 5 s.
        progress_interval: Duration, default "5s", Duration(ms(100), hours(1));
        /// Maximum size of a put or transaction in the etcd API (etcd: `--max-request-bytes`). `limits.max_value_bytes` also applies.
        max_request_bytes: u64, default "1536KiB", Size(KIB, 32 * MIB);
        /// Behave like etcd where the defaults of metcd differ: the responses of probes, `/metrics` without credentials, host names on etcd's
        /// routes, IPv6 on 0.0.0.0, and the log lines that entry scripts wait for. Enabled with etcd's command line.
        drop_in: bool, default false, Bool;
        /// The only host names that etcd's routes accept over plaintext HTTP (etcd: `--host-whitelist`). "*" accepts all names. Requires
        /// `etcd.drop_in`. Default: all names, except on a loopback listener.
        host_whitelist: Vec<String>, default [], TextList(texts::whitelisted_host);
    }
    server: ServerConfig in "server" {
        /// Drain period after SIGTERM. `/readyz` returns 503 while requests are still served, so that load balancers can remove the member.
        /// The graceful shutdown that follows takes at most 10 s. Set this above the load balancer's check interval times its failure
        /// threshold. The kill timeout (TimeoutStopSec in systemd, a container's grace period) must exceed the drain period plus 10 s.
        drain: Duration, default "0s", Duration(secs(0), hours(1));
    }
    tls_client: TlsClientConfig in "tls.client" {
        /// Certificate chain (PEM) for client TLS: the server certificate, then any intermediates. `metcd cert new` creates a certificate.
        /// Relative paths of TLS files are resolved against the directory of the configuration file. The files are checked every 10 s and
        /// reloaded without a restart.
        cert: Option<PathBuf>, example "cert.pem", File;
        /// Private key (PEM) for `cert`.
        key: Option<PathBuf>, example "key.pem", File;
        /// CA certificates (PEM) for client certificates. A connection with an invalid certificate is rejected.
        ca: Option<PathBuf>, example "ca.pem", File;
        /// Certificate revocation list (PEM or DER) for `ca`. Open connections with a revoked certificate are closed.
        crl: Option<PathBuf>, example "crl.pem", File;
        /// Reject TLS connections without a client certificate. Probes without a certificate can use `listen.metrics_urls`.
        require_cert: bool, default false, Bool;
        /// Authenticate requests without a token or password as the user in the common name of the client certificate. The user needs
        /// the attribute `certificate`.
        cert_auth: bool, default true, Bool;
        /// Names of which a client certificate needs one: a host name, `*.example.com`, an IP address or `CN=name`. Default: any name.
        allowed_names: Vec<String>, default [], TextList(texts::certificate_name);
        /// Lowest accepted TLS version.
        min_version: TlsVersion, default "tls1.2", Choice(TlsVersion::NAMES);
        /// Cipher suites for TLS 1.2, such as "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384". Default: ECDHE with AES-GCM or ChaCha20-Poly1305.
        cipher_suites: Vec<String>, default [], TextList(texts::cipher_suite);
        /// Handling of plaintext HTTP on the TLS port. Use "accept" while clients migrate to TLS.
        plain: PlainHttp, default "refuse", Choice(PlainHttp::NAMES);
    }
    tls_peer: TlsPeerConfig in "tls.peer" {
        /// File with the shared secret for peer TLS and peer authentication, identical on all members. `metcd cert secret` creates a
        /// secret.
        /// For rotation, list one secret per line: the first is used and all are accepted.
        secret_file: Option<PathBuf>, example "peer.secret", File;
        /// Certificate chain (PEM) of this member, as an alternative to the secret. It must be valid for the host of the peer URL, as a
        /// server and as a client.
        cert: Option<PathBuf>, example "peer.pem", File;
        /// Private key (PEM) for `cert`.
        key: Option<PathBuf>, example "peer-key.pem", File;
        /// CA certificates (PEM) for the certificates of peers. Required with `cert`.
        ca: Option<PathBuf>, example "peer-ca.pem", File;
        /// Certificate revocation list (PEM or DER) for `ca`.
        crl: Option<PathBuf>, example "peer-crl.pem", File;
        /// Names of which a peer certificate needs one: a host name, `*.example.com`, an IP address or `CN=name`. Set it if the CA also
        /// signs certificates of other machines. Default: any name.
        allowed_names: Vec<String>, default [], TextList(texts::certificate_name);
        /// The credential that this member presents if both `secret_file` and `cert` are set. Both are accepted from peers.
        present: PeerCredential, default "secret", Choice(PeerCredential::NAMES);
        /// Handling of plaintext peer connections. Use "accept" while enabling or disabling TLS with a rolling restart.
        plain: PlainHttp, default "refuse", Choice(PlainHttp::NAMES);
    }
    log: LogConfig in "log" {
        /// Log level: "error", "warn", "info", "debug", "trace", "off", or a list with targets, such as "info,metcd::consensus=debug".
        /// `PUT /debug/log` changes the level at run time.
        level: String, default "info", Text(texts::log_filter);
        /// Format of log lines. "zap" is JSON with the fields of etcd's log.
        format: LogFormat, default "text", Choice(LogFormat::NAMES);
        /// Directory for metcd.log, access.log and audit.log. Default: log to stderr.
        directory: Option<PathBuf>, example "/var/log/metcd", Directory;
        /// Destinations of the log: "stderr", "stdout" or file paths. They replace the default, and are additional to `directory`.
        outputs: Vec<String>, default [], TextList(texts::path);
        /// Log rotation: "never", "hourly", "daily" (UTC), or a size such as "100MiB".
        /// With a period and a size, such as "daily,100MiB", either limit triggers the rotation.
        rotation: LogRotation, default "daily", Text(texts::rotation);
        /// Number of rotated files retained per log. The oldest files are deleted.
        keep_files: usize, default 14, Integer(0, 10_000);
        /// Age at which a rotation also deletes the files that `keep_files` retains. Default: no limit.
        keep_age: Option<Duration>, example "30d", Duration(hours(1), days(3_650));
        /// Compress rotated files with gzip.
        compress: bool, default false, Bool;
        /// Log one line per request.
        access_log: bool, default false, Bool;
        /// Include the keys from request URLs in the audit log. Once users exist, the audit log records denied and administrative requests.
        audit_keys: bool, default false, Bool;
    }
}
