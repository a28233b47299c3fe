//! Converts etcd's flags to metcd's settings. The defaults are etcd's. [`crate::config`] validates the result.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt::Display;
use std::path::Path;
use std::time::Duration;

use super::flags::Effect;
use super::input::{Input, parse_duration};
use crate::config::{Flag, FlagValue, InitialMember, ListenUrl, parse_peer_url};
use crate::datadir::advertised::Advertised;
use crate::datadir::origin::Origin;
use crate::datadir::{Identity, initial_cluster_id};

const DEFAULT_CLIENT_URL: &str = "http://localhost:2379";
const DEFAULT_PEER_URL: &str = "http://localhost:2380";
const DEFAULT_QUOTA_BYTES: i64 = 2 << 30;
/// The upper bounds of `history.retain` and `history.retain_revisions`, which disable automatic compaction in practice.
const MAX_RETENTION: Duration = Duration::from_secs(3_650 * 86_400);
const MAX_REVISIONS: u64 = 1_000_000_000_000;
/// Defaults of metcd that a larger `--max-request-bytes` must raise.
const MAX_VALUE_BYTES: i64 = 2 << 20;
const MAX_REQUEST_BYTES: i64 = 8 << 20;

/// A data directory that belongs to a cluster. As in etcd, it takes precedence over the `--initial-` flags.
pub(super) struct Directory {
    identity: Identity,
    /// The last advertised peer URL.
    peer_url: Option<String>,
    /// The fingerprint of its cluster.
    fingerprint: Option<u64>,
}

/// metcd's settings, and a note for each flag that has no effect.
type Translated = (Vec<Flag>, Vec<String>);

/// Translates the flags for the data directory that they name.
pub(super) fn translate(input: &Input, env: &[(OsString, OsString)]) -> Result<Translated, String> {
    let path = data_dir(input);
    // `serve` reports an unreadable identity.
    let identity = Identity::read(Path::new(&path)).ok().flatten();
    if Path::new(&path).join("member/snap/db").exists() {
        return Err(format!(
            "{path} contains data of etcd, which metcd does not convert in place. Save a snapshot with `etcdctl snapshot save FILE`, stop \
             all members, move {path} away, and run `metcd snapshot restore FILE --data-dir {path}` (docs/migration.md)"
        ));
    }
    let directory = identity.filter(|identity| identity.cluster_id.is_some()).map(|identity| Directory {
        fingerprint: (Origin::read(Path::new(&path)).founding.map(|founding| founding.fingerprint)).or(identity.cluster_id),
        identity,
        peer_url: Advertised::read(Path::new(&path)).peer_url().map(str::to_owned),
    });
    settings(input, env, directory.as_ref())
}

fn name(input: &Input) -> &str {
    input.text("name").unwrap_or("default")
}

fn is_same(a: &str, b: &str) -> bool {
    parse_peer_url(a).is_ok_and(|a| Ok(a) == parse_peer_url(b))
}

fn data_dir(input: &Input) -> String {
    input
        .text("data-dir")
        .map_or_else(|| format!("{}.etcd", name(input)), str::to_owned)
}

/// Like [`translate`], without access to the disk.
pub(super) fn settings(input: &Input, env: &[(OsString, OsString)], directory: Option<&Directory>) -> Result<Translated, String> {
    let mut translation = Translation {
        input,
        env,
        flags: Vec::new(),
        notes: Vec::new(),
    };
    translation.unsupported()?;
    translation.set("name", "node.name", name(input));
    translation.set("data-dir", "node.data_dir", data_dir(input));
    translation.clients()?;
    translation.peers()?;
    translation.cluster(directory)?;
    translation.raft()?;
    translation.history()?;
    translation.limits();
    translation.logs()?;
    Ok((translation.flags, translation.notes))
}

struct Translation<'a> {
    input: &'a Input,
    env: &'a [(OsString, OsString)],
    flags: Vec<Flag>,
    notes: Vec<String>,
}

impl<'a> Translation<'a> {
    fn origin(&self, flag: &str) -> String {
        self.input
            .get(flag)
            .map_or_else(|| format!("--{flag}"), |given| given.origin.clone())
    }

    /// Returns whether a `METCD__` variable sets this key.
    fn has_variable(&self, key: &str) -> bool {
        let variable = format!("METCD__{}", key.to_uppercase().replace('.', "__"));
        self.env.iter().any(|(name, _)| *name == *variable)
    }

    /// Sets a key. If the flag is absent, the value is a default of etcd, and a `METCD__` variable takes precedence.
    fn push(&mut self, flag: &str, key: &str, value: FlagValue) {
        if self.input.get(flag).is_some() || !self.has_variable(key) {
            let (path, origin) = (key.to_owned(), self.origin(flag));
            self.flags.push(Flag { path, value, origin });
        }
    }

    fn set(&mut self, flag: &str, key: &str, value: impl Display) {
        // Without quotes, the loader would remove quotes and spaces from the value.
        let quoted = toml::Value::from(value.to_string()).to_string();
        self.push(flag, key, FlagValue::Text(quoted));
    }

    fn set_list(&mut self, flag: &str, key: &str, items: impl IntoIterator<Item = impl Display>) {
        let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
        if !items.is_empty() {
            self.push(flag, key, FlagValue::List(items));
        }
    }

    /// Sets a key to the value of a flag, if the flag is given.
    fn copy(&mut self, flag: &str, key: &str) {
        if let Some(value) = self.input.text(flag) {
            self.set(flag, key, value);
        }
    }

    fn note(&mut self, flag: &str, text: impl Display) {
        self.notes.push(format!("{} {text}", self.origin(flag)));
    }

    fn unsupported(&mut self) -> Result<(), String> {
        for given in self.input.given.values().filter(|given| !given.value.is_empty()) {
            match given.flag.effect {
                Effect::Ignored(reason) => self.note(given.flag.name, format_args!("has no effect: {reason}")),
                Effect::Rejected(remedy) if !["false", "off"].contains(&given.value.as_str()) => {
                    return Err(format!("{} is not supported: {remedy}", given.origin));
                }
                Effect::Rejected(_) | Effect::Translated(_) => {}
            }
        }
        // With only a public key, etcd issues no tokens and accepts the tokens of another issuer.
        let tokens = self.input.text("auth-token").unwrap_or_default();
        if tokens.starts_with("jwt") && !tokens.contains("priv-key=") {
            let origin = self.origin("auth-token");
            return Err(format!(
                "{origin}: metcd cannot verify tokens of another issuer: use passwords or client certificates"
            ));
        }
        Ok(())
    }

    fn listen_urls(&self, flag: &str, default: &str) -> Result<Vec<ListenUrl>, String> {
        let urls = Some(self.input.list(flag)).filter(|urls| !urls.is_empty());
        let urls = urls.unwrap_or_else(|| default.split_terminator(',').collect());
        let urls: Result<Vec<ListenUrl>, String> = urls.into_iter().map(str::parse).collect();
        urls.map_err(|error| format!("{}: {error}", self.origin(flag)))
    }

    /// Returns the first URL of an advertised list, because a member has one URL of each kind.
    fn advertised(&mut self, flag: &str, default: &'a str) -> &'a str {
        let urls = self.input.list(flag);
        if urls.len() > 1 {
            self.note(flag, "has several URLs: a metcd member advertises only one");
        }
        urls.first().copied().unwrap_or(default)
    }

    fn clients(&mut self) -> Result<(), String> {
        let input = self.input;
        let mut urls = self.listen_urls("listen-client-urls", DEFAULT_CLIENT_URL)?;
        urls.extend(self.listen_urls("listen-client-http-urls", "")?);
        // `listen.client` uses TLS whenever a certificate is set, so an https URL must come first.
        urls.sort_by_key(|url| !url.is_secure);
        let metrics = self.listen_urls("listen-metrics-urls", "")?;
        let Some((first, others)) = urls.split_first() else {
            return Err("--listen-client-urls is empty".to_owned());
        };
        self.set("listen-client-urls", "listen.client", first.address);
        self.set_list("listen-client-urls", "listen.extra_client_urls", others);
        self.set_list("listen-metrics-urls", "listen.metrics_urls", metrics);
        if input.get("listen-client-urls").is_some() && input.get("advertise-client-urls").is_none() {
            return Err("--listen-client-urls requires --advertise-client-urls: set it to a URL that clients can reach".to_owned());
        }
        let advertised = self.advertised("advertise-client-urls", DEFAULT_CLIENT_URL);
        self.set("advertise-client-urls", "advertise.client_url", advertised);
        for (flag, key) in [("cors", "http.allowed_origins"), ("host-whitelist", "http.allowed_hosts")] {
            let items = input.list(flag);
            match items.contains(&"*") {
                true => self.note(
                    flag,
                    "is \"*\", which has no effect: metcd accepts only listed origins and host names",
                ),
                false => self.set_list(flag, key, items),
            }
        }
        if first.is_secure {
            return self.client_tls();
        }
        if input.get("cert-file").is_some() || input.is_true("client-cert-auth") {
            let text = "has no https URL: the TLS flags for clients have no effect, and clients need no certificate";
            self.note("listen-client-urls", text);
        }
        Ok(())
    }

    fn client_tls(&mut self) -> Result<(), String> {
        let input = self.input;
        self.require("an https URL in --listen-client-urls", &["cert-file", "key-file"])?;
        self.copy("cert-file", "tls.client.cert");
        self.copy("key-file", "tls.client.key");
        self.copy("client-crl-file", "tls.client.crl");
        self.allowed_names("client")?;
        if input.is_true("client-cert-auth") {
            self.require("--client-cert-auth", &["trusted-ca-file"])?;
        }
        // etcd requires certificates whenever a CA is set. Their names are users only with --client-cert-auth.
        if input.get("trusted-ca-file").is_some() {
            self.copy("trusted-ca-file", "tls.client.ca");
            self.set("trusted-ca-file", "tls.client.require_cert", true);
            self.set("client-cert-auth", "tls.client.cert_auth", input.is_true("client-cert-auth"));
        }
        if let Some(version) = input.text("tls-min-version") {
            self.set("tls-min-version", "tls.client.min_version", version.to_lowercase());
        }
        self.cipher_suites()
    }

    /// Keeps the supported suites. Omitting unsupported suites only makes the policy stricter.
    fn cipher_suites(&mut self) -> Result<(), String> {
        const TLS13_PREFIXES: [&str; 2] = ["TLS_AES_", "TLS_CHACHA20_"];
        let listed = self.input.list("cipher-suites");
        let mut suites = crate::tls::cipher_suites();
        // Go also has the ChaCha20 suites without the suffix.
        suites.retain(|suite| {
            listed
                .iter()
                .any(|name| name == suite || suite.strip_suffix("_SHA256") == Some(name))
        });
        if suites.is_empty()
            && listed
                .iter()
                .any(|name| !TLS13_PREFIXES.iter().any(|prefix| name.starts_with(prefix)))
        {
            let (origin, supported) = (self.origin("cipher-suites"), crate::tls::cipher_suites().join(", "));
            return Err(format!("{origin} contains no supported cipher suite: choose from {supported}"));
        }
        if suites.is_empty() && !listed.is_empty() {
            self.flags.retain(|flag| flag.path != "tls.client.min_version");
            self.set("cipher-suites", "tls.client.min_version", "tls1.3");
        }
        self.set_list("cipher-suites", "tls.client.cipher_suites", suites);
        Ok(())
    }

    fn require(&self, cause: &str, flags: &[&str]) -> Result<(), String> {
        match flags.iter().find(|flag| self.input.get(flag).is_none()) {
            Some(missing) => Err(format!("{cause} requires --{missing}: set it too")),
            None => Ok(()),
        }
    }

    fn peers(&mut self) -> Result<(), String> {
        let input = self.input;
        let urls = self.listen_urls("listen-peer-urls", DEFAULT_PEER_URL)?;
        let Some((first, others)) = urls.split_first() else {
            return Err("--listen-peer-urls is empty".to_owned());
        };
        if others.iter().any(|url| url.is_secure != first.is_secure) {
            let origin = self.origin("listen-peer-urls");
            return Err(format!("{origin} mixes http and https: use one scheme for all peer URLs"));
        }
        self.set("listen-peer-urls", "listen.peer", first.address);
        self.set_list("listen-peer-urls", "listen.extra_peers", others.iter().map(|url| url.address));
        if !first.is_secure {
            if input.get("peer-cert-file").is_some() || input.is_true("peer-client-cert-auth") {
                let text = "has no https URL: the TLS flags for peers have no effect, and peers are not authenticated";
                self.note("listen-peer-urls", text);
            }
            return Ok(());
        }
        if self.has_variable("tls.peer.secret_file") && input.get("peer-cert-file").is_none() {
            return Ok(());
        }
        let files = ["peer-cert-file", "peer-key-file", "peer-trusted-ca-file"];
        self.require("an https URL in --listen-peer-urls", &files)?;
        for (flag, key) in files.into_iter().zip(["tls.peer.cert", "tls.peer.key", "tls.peer.ca"]) {
            self.copy(flag, key);
        }
        self.copy("peer-crl-file", "tls.peer.crl");
        self.allowed_names("peer")
    }

    /// `side` is `client` or `peer`.
    fn allowed_names(&mut self, side: &str) -> Result<(), String> {
        let [by_name, by_host] = ["cn", "hostname"].map(|kind| format!("{side}-cert-allowed-{kind}"));
        let (common_names, hosts) = (self.input.list(&by_name), self.input.list(&by_host));
        if !common_names.is_empty() && !hosts.is_empty() {
            let (one, other) = (self.origin(&by_name), self.origin(&by_host));
            return Err(format!("{one} and {other} exclude each other: remove one of them"));
        }
        let key = format!("tls.{side}.allowed_names");
        self.set_list(&by_name, &key, common_names.iter().map(|name| format!("CN={name}")));
        self.set_list(&by_host, &key, hosts);
        Ok(())
    }

    /// Returns the first URL of each member in `--initial-cluster`, by name.
    fn initial_cluster(&self, own_url: &'a str) -> Result<BTreeMap<&'a str, &'a str>, String> {
        let mut members = BTreeMap::new();
        for entry in self.input.list("initial-cluster") {
            let invalid = || format!("{}: {entry:?} is not NAME=PEER_URL", self.origin("initial-cluster"));
            let (name, url) = entry.split_once('=').ok_or_else(invalid)?;
            // The smallest URL does not depend on the order of the list, which can differ between members.
            members
                .entry(name)
                .and_modify(|first: &mut &str| *first = url.min(first))
                .or_insert(url);
        }
        if members.is_empty() {
            members.insert(name(self.input), own_url);
        }
        Ok(members)
    }

    fn cluster(&mut self, directory: Option<&'a Directory>) -> Result<(), String> {
        const FLAG: &str = "initial-cluster";
        let (input, own_name) = (self.input, name(self.input));
        let last_url = directory.and_then(|directory| directory.peer_url.as_deref());
        if directory.is_some()
            && last_url.or(input.text("initial-advertise-peer-urls")).is_none()
            && input.get("listen-peer-urls").is_some()
        {
            return Err("the data directory does not record the peer URL of this member: set --initial-advertise-peer-urls".to_owned());
        }
        let advertised = self.advertised("initial-advertise-peer-urls", last_url.unwrap_or(DEFAULT_PEER_URL));
        let members = self.initial_cluster(advertised)?;
        let own_urls = input.list("initial-advertise-peer-urls");
        let listed = members.get(own_name).copied();
        let listed = listed.filter(|url| is_same(url, advertised) || own_urls.iter().any(|own| is_same(url, own)));
        self.set("initial-advertise-peer-urls", "advertise.peer_url", listed.unwrap_or(advertised));
        let is_joining = match input.text("initial-cluster-state") {
            None | Some("new") => false,
            Some("existing") => true,
            Some(other) => {
                return Err(format!(
                    "{}: {other:?} is not new or existing",
                    self.origin("initial-cluster-state")
                ));
            }
        };
        // A renamed single member has one entry with another name.
        let is_other = |name: &str| name != own_name && (members.len() > 1 || is_joining);
        let others: Vec<&str> = members.iter().filter(|(name, _)| is_other(name)).map(|(_, url)| *url).collect();
        if is_joining {
            // A member that restarts before it has received the state still needs these URLs.
            self.set_list(FLAG, "cluster.join_peers", &others);
        }
        // All members derive the same IDs from the sorted names.
        let numbered = || (1_u64..).zip(&members);
        let list = || numbered().map(|(id, (_, url))| format!("{id}={url}"));
        if let Some(Directory { identity, fingerprint, .. }) = directory {
            if !identity.cluster_name.is_empty() {
                self.set("initial-cluster-token", "cluster.name", &identity.cluster_name);
            }
            // The original list still provides addresses, and shows that the first start was correct.
            let initial = numbered().filter_map(|(id, (_, url))| {
                Some(InitialMember {
                    id,
                    peer_url: parse_peer_url(url).ok()?,
                })
            });
            let is_original = *fingerprint == Some(initial_cluster_id(&identity.cluster_name, &initial.collect::<Vec<_>>()));
            if let Some(id) = identity.node_id.filter(|_| is_original && !is_joining) {
                self.set_list(FLAG, "cluster.members", list());
                self.set(FLAG, "node.id", id);
            } else if !is_joining && !self.has_variable("cluster.join") && !self.has_variable("cluster.future_peers") {
                // The IDs of a changed list are unknown. Its URLs show whether the directory wrongly contains a cluster of one member.
                self.set_list(FLAG, "cluster.join_peers", others);
            }
            return Ok(());
        }
        if listed.is_none() {
            return Err(format!(
                "{} does not contain {own_name}={advertised}: it must list this member with its --name and --initial-advertise-peer-urls",
                self.origin(FLAG)
            ));
        }
        self.check_own_entries(&own_urls, advertised)?;
        if is_joining && members.len() == 1 {
            return Err("--initial-cluster-state=existing requires the other members in --initial-cluster".to_owned());
        }
        if !is_joining {
            self.set_list(FLAG, "cluster.members", list());
            if let Some((id, _)) = numbered().find(|(_, (name, _))| **name == own_name) {
                self.set(FLAG, "node.id", id);
            }
            let token = input.text("initial-cluster-token").unwrap_or("etcd-cluster");
            self.set("initial-cluster-token", "cluster.name", token);
        }
        Ok(())
    }

    /// Several entries with one name are one member with several URLs. As in etcd, the member must advertise all of them.
    fn check_own_entries(&self, own_urls: &[&str], advertised: &str) -> Result<(), String> {
        let own_name = name(self.input);
        let entries = self.input.list("initial-cluster");
        let mut listed = entries.iter().filter_map(|entry| entry.strip_prefix(own_name)?.strip_prefix('='));
        match listed.find(|url| !own_urls.iter().chain([&advertised]).any(|own| is_same(url, own))) {
            Some(url) => Err(format!(
                "{} lists {own_name}={url}, which is not in --initial-advertise-peer-urls: give each member its own --name",
                self.origin("initial-cluster")
            )),
            None => Ok(()),
        }
    }

    fn raft(&mut self) -> Result<(), String> {
        let input = self.input;
        self.copy("snapshot-catchup-entries", "raft.keep_entries");
        if input.is_true("unsafe-no-fsync") {
            self.set("unsafe-no-fsync", "wal.sync", false);
        }
        let heartbeat = input.number("heartbeat-interval").unwrap_or(100);
        let election = input.number("election-timeout").unwrap_or(1_000);
        if heartbeat <= 0 || election / 5 < heartbeat || election > 50_000 {
            return Err(format!(
                "--election-timeout={election} must be at least five times --heartbeat-interval={heartbeat}, and at most 50000"
            ));
        }
        // `raft.heartbeat_ticks` is at most 100.
        let tick = heartbeat.clamp(10, 50).max(heartbeat / 100);
        self.set("heartbeat-interval", "raft.tick", format_args!("{tick}ms"));
        self.set("heartbeat-interval", "raft.heartbeat_ticks", (heartbeat / tick).max(1));
        self.set("election-timeout", "raft.election_ticks", (election / tick).max(5));
        Ok(())
    }

    /// etcd compacts only on request, unless a retention is set.
    fn history(&mut self) -> Result<(), String> {
        const FLAG: &str = "auto-compaction-retention";
        let retention = self.input.text(FLAG).unwrap_or("0");
        let count = retention.parse::<u64>().ok();
        let invalid = |expected: &str| format!("{}: {retention:?} is not {expected}", self.origin(FLAG));
        let (age, revisions) = match self.input.text("auto-compaction-mode") {
            None | Some("periodic") => {
                let hours = count.map(|hours| Duration::from_secs(hours.saturating_mul(3_600)));
                let age = hours.or_else(|| parse_duration(retention));
                (age.ok_or_else(|| invalid("a number of hours or a duration"))?, 0)
            }
            Some("revision") => (Duration::ZERO, count.ok_or_else(|| invalid("a number of revisions"))?),
            Some(other) => {
                return Err(format!(
                    "{}: {other:?} is not periodic or revision",
                    self.origin("auto-compaction-mode")
                ));
            }
        };
        let age = if age.is_zero() { MAX_RETENTION } else { age.min(MAX_RETENTION) };
        let revisions = if revisions == 0 {
            MAX_REVISIONS
        } else {
            revisions.min(MAX_REVISIONS)
        };
        self.set(FLAG, "history.retain", format_args!("{}s", age.as_secs().max(1)));
        self.set(FLAG, "history.retain_revisions", revisions);
        Ok(())
    }

    fn limits(&mut self) {
        let input = self.input;
        // In etcd, 0 selects the default and a negative value disables the quota.
        let quota = input.number("quota-backend-bytes").filter(|bytes| *bytes != 0);
        self.set(
            "quota-backend-bytes",
            "limits.max_store_bytes",
            quota.unwrap_or(DEFAULT_QUOTA_BYTES).max(0),
        );
        self.copy("max-txn-ops", "limits.max_txn_ops");
        if let Some(bytes) = input.number("max-request-bytes") {
            self.set("max-request-bytes", "etcd.max_request_bytes", bytes);
            self.set("max-request-bytes", "limits.max_value_bytes", bytes.max(MAX_VALUE_BYTES));
            self.set("max-request-bytes", "limits.max_request_bytes", bytes.max(MAX_REQUEST_BYTES));
        }
        let interval = input.text("watch-progress-notify-interval").and_then(parse_duration);
        if let Some(interval) = interval.filter(|interval| !interval.is_zero()) {
            let millis = interval.as_millis().clamp(100, 3_600_000);
            self.set(
                "watch-progress-notify-interval",
                "etcd.progress_interval",
                format_args!("{millis}ms"),
            );
        }
        // etcd accepts passwords of any length, and verifies only bcrypt hashes after a restore.
        for (key, value) in [("auth.min_password", "1"), ("auth.store_bcrypt", "true")] {
            if !self.has_variable(key) {
                self.set("name", key, value);
            }
        }
    }

    fn logs(&mut self) -> Result<(), String> {
        match self.input.text("log-level") {
            Some("panic" | "fatal") => self.set("log-level", "log.level", "error"),
            Some(level) => self.set("log-level", "log.level", level),
            None if self.input.is_true("debug") => self.set("debug", "log.level", "debug"),
            None => {}
        }
        match self.input.text("log-format") {
            None | Some("json") => self.set("log-format", "log.format", "json"),
            Some("console") => self.set("log-format", "log.format", "text"),
            Some(other) => return Err(format!("{}: {other:?} is not json or console", self.origin("log-format"))),
        }
        Ok(())
    }
}
