//! Converts etcd's flags to metcd's settings. The defaults are etcd's. [`metcd_setup::config`] validates the result.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::Duration;

use metcd_client::member_url::{Flaw, MemberUrl, without_password};
use metcd_client::socket_url::SocketUrl;
use metcd_setup::config::{self, AsEtcd, Flag, FlagValue, InitialMember, ListenUrl, TokenLifetime, parse_etcd_peer_url as parse_peer_url};
use metcd_setup::datadir::etcd::DEFAULT_QUOTA_BYTES;
use metcd_setup::datadir::initial_cluster_id;

use super::directory::Directory;
use super::flags::{DEFAULT_PEER_URL, Effect};
use super::go::parse_duration;
use super::input::Input;
use super::network::Network;

const DEFAULT_CLIENT_URL: &str = "http://localhost:2379";
/// The flags that can contain Unix sockets.
const CLIENT_LISTENERS: [&str; 2] = ["listen-client-urls", "listen-client-http-urls"];
/// The upper bounds of `history.retain` and `history.retain_revisions`, which disable automatic compaction in practice.
const MAX_RETENTION: Duration = Duration::from_secs(3_650 * 86_400);
const MAX_REVISIONS: u64 = 1_000_000_000_000;
/// The upper bounds of `limits.max_store_bytes` and `raft.keep_entries`.
const MAX_QUOTA_BYTES: i64 = 1 << 50;
const MAX_KEPT_ENTRIES: i64 = 1_000_000_000;
/// The default of etcd's `--max-txn-ops`.
const DEFAULT_TXN_OPS: i64 = 128;
/// etcd's intervals of the automatic compaction. A shorter periodic retention is its own interval.
const REVISION_INTERVAL: Duration = Duration::from_secs(300);
const PERIODIC_INTERVAL: Duration = Duration::from_secs(3_600);
/// Defaults of metcd that a larger `--max-request-bytes` must raise.
const MAX_VALUE_BYTES: i64 = 2 << 20;
const MAX_REQUEST_BYTES: i64 = 8 << 20;

/// metcd's settings.
#[derive(Debug)]
pub(super) struct Translated {
    pub flags: Vec<Flag>,
    pub as_etcd: AsEtcd,
    /// A note for each flag that has no effect.
    pub notes: Vec<String>,
    pub warnings: Vec<String>,
}

/// Translates the flags for the data directory that they name.
pub(super) fn translate(input: &Input, env: &[(OsString, OsString)]) -> Result<Translated, String> {
    let directory = Directory::find(Path::new(&data_dir(input)), wal_dir(input).as_deref(), input);
    settings(input, env, directory.as_ref(), directory.is_some(), Network::SYSTEM)
}

fn name(input: &Input) -> &str {
    input.text("name").unwrap_or("default")
}

fn with_lowercase_scheme(url: &str) -> String {
    url.split_once(':')
        .map_or_else(|| url.to_owned(), |(scheme, rest)| format!("{}:{rest}", scheme.to_lowercase()))
}

/// Returns the distinct IP addresses of the listeners.
fn hosts(urls: &[ListenUrl]) -> Vec<String> {
    let hosts: std::collections::BTreeSet<String> = urls.iter().map(|url| url.address.ip().to_string()).collect();
    hosts.into_iter().collect()
}

/// Returns the form that browsers send, which has no default port.
fn origin(url: &str) -> String {
    let origin = url::Url::parse(url).map(|url| url.origin()).ok().filter(url::Origin::is_tuple);
    origin.map_or_else(|| url.to_owned(), |origin| origin.ascii_serialization())
}

fn is_wildcard(url: &str) -> bool {
    MemberUrl::parse(url).and_then(MemberUrl::reachable) == Err(Flaw::Wildcard)
}

/// Whether other machines can use the URL. Names are not resolved, because the result could differ between starts.
fn is_for_other_machines(url: &str) -> bool {
    let Ok(url) = MemberUrl::parse(url).and_then(MemberUrl::reachable) else {
        return false;
    };
    let host = url.host().trim_end_matches('.').to_ascii_lowercase();
    let is_local_name = ["localhost", "localhost.localdomain", "ip6-localhost"].contains(&host.as_str()) || host.ends_with(".localhost");
    !is_local_name && !url.ip().is_some_and(|ip| ip.to_canonical().is_loopback())
}

fn is_same(a: &str, b: &str) -> bool {
    parse_peer_url(a).is_ok_and(|a| Ok(a) == parse_peer_url(b))
}

pub(super) fn data_dir(input: &Input) -> String {
    input.text("data-dir").map_or_else(|| path(&format!("{}.etcd", name(input))), path)
}

pub(super) fn wal_dir(input: &Input) -> Option<PathBuf> {
    input.text("wal-dir").map(|text| path(text).into())
}

/// etcd does not expand `~`. metcd 0.2.0 did, so a path that exists only in the home directory stays in use.
pub(super) fn path(text: &str) -> String {
    let literal = Path::new(text);
    if !literal.starts_with("~") {
        return text.to_owned();
    }
    let expanded = config::expand_home(literal)
        .ok()
        .filter(|expanded| expanded.exists() && !literal.exists());
    expanded.map_or_else(|| format!("./{text}"), |expanded| expanded.display().to_string())
}

/// Like [`translate`], without reading the data directory. `is_member` is set if it has the data of metcd or etcd.
pub(super) fn settings(
    input: &Input,
    env: &[(OsString, OsString)],
    directory: Option<&Directory>,
    is_member: bool,
    network: Network,
) -> Result<Translated, String> {
    let mut translation = Translation {
        input,
        env,
        network,
        flags: Vec::new(),
        as_etcd: AsEtcd::default(),
        notes: Vec::new(),
        warnings: Vec::new(),
        errors: Vec::new(),
    };
    translation.unsupported(is_member);
    translation.set("name", "node.name", name(input));
    translation.set("data-dir", "node.data_dir", data_dir(input));
    translation.as_etcd.wal_dir = wal_dir(input);
    translation.as_etcd.force_new_cluster = input.is_true("force-new-cluster");
    translation.attempt(Translation::tls_versions);
    translation.attempt(Translation::clients);
    translation.attempt(Translation::peers);
    translation.attempt(|translation| translation.cluster(directory));
    translation.attempt(Translation::raft);
    translation.attempt(Translation::history);
    translation.limits();
    translation.attempt(Translation::tokens);
    translation.attempt(Translation::logs);
    if !translation.errors.is_empty() {
        let of_values = config::etcd_flag_problems(&translation.flags);
        translation.errors.extend(of_values.iter().map(ToString::to_string));
        return Err(translation.errors.join("\n"));
    }
    Ok(Translated {
        flags: translation.flags,
        as_etcd: translation.as_etcd,
        notes: translation.notes,
        warnings: translation.warnings,
    })
}

pub(super) struct Translation<'a> {
    pub input: &'a Input,
    env: &'a [(OsString, OsString)],
    network: Network,
    flags: Vec<Flag>,
    pub as_etcd: AsEtcd,
    notes: Vec<String>,
    warnings: Vec<String>,
    pub errors: Vec<String>,
}

impl<'a> Translation<'a> {
    /// Runs a step and keeps its error, so that later steps can report their own.
    pub(super) fn attempt(&mut self, step: impl FnOnce(&mut Self) -> Result<(), String>) {
        let result = step(self);
        self.errors.extend(result.err());
    }

    pub(super) fn origin(&self, flag: &str) -> String {
        self.input
            .get(flag)
            .map_or_else(|| format!("--{flag}"), |given| given.origin.clone())
    }

    /// Returns whether a `METCD__` variable sets this key.
    pub(super) fn has_variable(&self, key: &str) -> bool {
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

    pub(super) fn set(&mut self, flag: &str, key: &str, value: impl Display) {
        // Without quotes, the loader would remove quotes and spaces from the value.
        let quoted = toml::Value::from(value.to_string()).to_string();
        self.push(flag, key, FlagValue::Text(quoted));
    }

    pub(super) fn set_list(&mut self, flag: &str, key: &str, items: impl IntoIterator<Item = impl Display>) {
        let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
        if !items.is_empty() {
            self.push(flag, key, FlagValue::List(items));
        }
    }

    pub(super) fn note(&mut self, flag: &str, text: impl Display) {
        self.notes.push(format!("{} {text}", self.origin(flag)));
    }

    pub(super) fn warn(&mut self, flag: &str, text: impl Display) {
        self.warnings.push(format!("{} {text}", self.origin(flag)));
    }

    /// Notes each of these flags that is set.
    pub(super) fn ignore(&mut self, flags: &[&str], reason: &str) {
        let input = self.input;
        for flag in flags.iter().filter(|flag| input.text(flag).is_some_and(|value| value != "false")) {
            self.note(flag, format_args!("has no effect: {reason}"));
        }
    }

    fn unsupported(&mut self, is_member: bool) {
        for given in self.input.given.values().filter(|given| !given.value.is_empty()) {
            match given.flag.effect {
                Effect::Ignored(reason) => self.note(given.flag.name, format_args!("has no effect: {reason}")),
                Effect::Rejected(_) if ["false", "off"].contains(&given.value.as_str()) => {}
                Effect::Rejected(_) if is_member => {
                    self.note(given.flag.name, "has no effect: the data directory belongs to a cluster");
                }
                Effect::Rejected(remedy) => self.errors.push(format!("{} is not supported: {remedy}", given.origin)),
                Effect::Translated(_) => {}
            }
        }
    }

    fn tokens(&mut self) -> Result<(), String> {
        let origin = self.origin("auth-token");
        let options = self.input.list("auth-token");
        let option = |name: &str| options.iter().find_map(|option| option.strip_prefix(name)?.strip_prefix('='));
        let default = TokenLifetime::default();
        self.as_etcd.tokens = match options.first().copied() {
            None | Some("simple") => {
                let seconds = self.input.number("auth-token-ttl").filter(|seconds| *seconds > 0);
                seconds.map_or(default, |seconds| {
                    TokenLifetime::Idle(Duration::from_secs(seconds.unsigned_abs()).min(MAX_RETENTION))
                })
            }
            // With only a public key, etcd issues no tokens and accepts the tokens of another issuer.
            Some("jwt") if option("priv-key").is_none() => {
                return Err(format!(
                    "{origin}: metcd cannot verify tokens of another issuer: use passwords or client certificates"
                ));
            }
            Some("jwt") => {
                let text = option("ttl").filter(|text| !text.is_empty()).unwrap_or("5m");
                let ttl = parse_duration(text).ok_or_else(|| format!("{origin}: ttl={text:?} is not a duration, such as 10m"))?;
                self.note(
                    "auth-token",
                    "sets only the lifetime: metcd issues its own replicated tokens instead of JWT",
                );
                TokenLifetime::Fixed(ttl.clamp(Duration::from_secs(1), MAX_RETENTION))
            }
            Some(other) => return Err(format!("{origin}: {other:?} is not simple or jwt")),
        };
        Ok(())
    }

    fn listen_urls(&self, flag: &str, default: &str) -> Result<Vec<ListenUrl>, String> {
        let urls = Some(self.input.list(flag)).filter(|urls| !urls.is_empty());
        let urls = urls.unwrap_or_else(|| default.split_terminator(',').collect());
        let urls = urls
            .into_iter()
            .filter(|url| !CLIENT_LISTENERS.contains(&flag) || SocketUrl::parse(url).is_none());
        let urls: Result<Vec<ListenUrl>, String> = urls.map(|url| with_lowercase_scheme(url).parse()).collect();
        urls.map_err(|error| format!("{}: {error}", self.origin(flag)))
    }

    /// Returns the Unix sockets that [`Self::listen_urls`] omits.
    fn sockets(&self) -> Result<Vec<SocketUrl>, String> {
        let mut sockets = Vec::new();
        for flag in CLIENT_LISTENERS {
            for socket in self.input.list(flag).into_iter().filter_map(SocketUrl::parse) {
                sockets.push(socket.map_err(|error| format!("{}: {error}", self.origin(flag)))?);
            }
        }
        Ok(sockets)
    }

    /// Returns the first of the advertised peer URLs. A member has only one, and another choice would move it.
    fn advertised(&mut self, flag: &str, default: &'a str) -> &'a str {
        let urls = self.input.list(flag);
        if urls.len() > 1 {
            self.note(flag, "has several URLs: a metcd member advertises only one");
        }
        urls.first().copied().unwrap_or(default)
    }

    /// Returns the URL that replaces the default of an advertised URL. As in etcd, a listener on 0.0.0.0 has the address of the default route.
    fn detected_url(&self, listen_flag: &str) -> Option<String> {
        let first = self
            .listen_urls(listen_flag, "")
            .ok()?
            .into_iter()
            .min_by_key(ToString::to_string)?
            .address;
        let host = (first.is_ipv4() && first.ip().is_unspecified()).then(self.network.default_host)??;
        Some(format!("http://{}", std::net::SocketAddr::new(host, first.port())))
    }

    fn clients(&mut self) -> Result<(), String> {
        let input = self.input;
        let mut urls = self.listen_urls("listen-client-urls", DEFAULT_CLIENT_URL)?;
        urls.extend(self.listen_urls("listen-client-http-urls", "")?);
        // `listen.client` uses TLS whenever a certificate is set, so an https URL must come first.
        urls.sort_by_key(|url| !url.is_secure);
        let metrics = self.listen_urls("listen-metrics-urls", "")?;
        let sockets = self.sockets()?;
        let has_secure_socket = sockets.iter().any(|url| url.is_secure);
        let is_secure = has_secure_socket || urls.iter().chain(&metrics).any(|url| url.is_secure);
        self.set_list("listen-client-urls", "listen.sockets", sockets);
        let first = urls.first().filter(|first| first.is_secure == is_secure);
        match first {
            Some(first) => self.set("listen-client-urls", "listen.client", first.address),
            None => self.set("listen-client-urls", "listen.sockets_only", true),
        }
        let others = urls.iter().skip(usize::from(first.is_some()));
        self.set_list("listen-client-urls", "listen.extra_client_urls", others);
        self.set_list("listen-metrics-urls", "listen.metrics_urls", metrics);
        self.advertise_to_clients();
        self.set_list("host-whitelist", "etcd.host_whitelist", input.list("host-whitelist"));
        let origins = input.list("cors");
        match origins.contains(&"*") {
            true => self.note("cors", "is \"*\", which has no effect: metcd accepts only listed origins"),
            false => self.set_list("cors", "http.allowed_origins", origins.into_iter().map(origin)),
        }
        if is_secure {
            let mut names = hosts(&urls);
            names.extend(has_secure_socket.then(|| "localhost".to_owned()));
            return self.client_tls(names);
        }
        if input.get("cert-file").is_some() || input.is_true("client-cert-auth") || input.is_true("auto-tls") {
            let text = "has no https URL: the TLS flags for clients have no effect, and clients need no certificate";
            self.note("listen-client-urls", text);
        }
        Ok(())
    }

    fn advertise_to_clients(&mut self) {
        const FLAG: &str = "advertise-client-urls";
        let input = self.input;
        // etcd does not apply this rule to a file, or to an empty flag.
        if !input.is_file && input.get("listen-client-urls").is_some() && !input.given.contains_key(FLAG) {
            let error = "--listen-client-urls requires --advertise-client-urls: set it to a URL that clients can reach";
            self.errors.push(error.to_owned());
        }
        let urls = input.list(FLAG);
        let first = urls.first().copied().unwrap_or(DEFAULT_CLIENT_URL);
        // Clients such as Patroni connect only to the URLs in the member list.
        let advertised = urls.iter().copied().find(|url| is_for_other_machines(url)).unwrap_or(first);
        if urls.len() > 1 {
            let shown = without_password(advertised);
            self.note(FLAG, format_args!("has several URLs: a metcd member advertises only {shown}"));
        }
        let is_secure = |url: &str| with_lowercase_scheme(url).starts_with("https:");
        if is_secure(advertised) != is_secure(first) {
            let text = "has another scheme than the first URL: local clients that discover the members must support it too";
            self.warn(FLAG, format_args!("selects {advertised}, which {text}"));
        }
        let is_default = advertised == DEFAULT_CLIENT_URL && urls.len() <= 1;
        let detected = is_default.then(|| self.detected_url("listen-client-urls")).flatten();
        self.set(FLAG, "advertise.client_url", detected.as_deref().unwrap_or(advertised));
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
            if input.get("peer-cert-file").is_some() || input.is_true("peer-client-cert-auth") || input.is_true("peer-auto-tls") {
                let text = "has no https URL: the TLS flags for peers have no effect, and peers are not authenticated";
                self.note("listen-peer-urls", text);
            }
            return Ok(());
        }
        self.peer_tls(hosts(&urls))
    }

    /// Returns the entries of `--initial-cluster` as names and URLs. As in etcd, the default list also stands for a member with a name.
    fn initial_entries(&self) -> Result<Vec<(&'a str, &'a str)>, String> {
        let entries = self.input.list("initial-cluster");
        if entries == [format!("default={DEFAULT_PEER_URL}")] && name(self.input) != "default" {
            return Ok(Vec::new());
        }
        let split = |entry: &'a str| {
            let invalid = || format!("{}: {entry:?} is not NAME=PEER_URL", self.origin("initial-cluster"));
            entry.split_once('=').map(|(name, url)| (name, url.trim())).ok_or_else(invalid)
        };
        entries.into_iter().map(split).collect()
    }

    /// Returns the URL from `--initial-advertise-peer-urls`, or its default.
    fn own_peer_url(&mut self, last_url: Option<&'a str>) -> String {
        const FLAG: &str = "initial-advertise-peer-urls";
        let advertised = self.advertised(FLAG, last_url.unwrap_or(DEFAULT_PEER_URL));
        let is_default = advertised == DEFAULT_PEER_URL && self.input.list(FLAG).len() <= 1;
        match is_default.then(|| self.detected_url("listen-peer-urls")).flatten() {
            // The address of a container changes, and only a changed flag moves a member.
            Some(detected) => last_url.map_or(detected, str::to_owned),
            // Peers cannot reach a member that moves to a wildcard.
            None if is_wildcard(advertised) && self.input.list("initial-cluster").len() > 1 => last_url.unwrap_or(advertised).to_owned(),
            None => advertised.to_owned(),
        }
    }

    /// Whether an entry of `--initial-cluster` is one of the advertised URLs. As in etcd, a host name matches its addresses.
    fn is_own_entry(&self, entry: &str, own_urls: &[&str], directory: Option<&Directory>) -> bool {
        if own_urls.iter().any(|own| is_same(entry, own)) {
            return true;
        }
        let Some(directory) = directory else {
            return own_urls
                .iter()
                .any(|own| self.network.is_same_address(entry, own, true) == Some(true));
        };
        // A member keeps the URL of its first start, also while a name does not resolve.
        let is_registered = directory.peer_url.as_deref().is_some_and(|last| is_same(entry, last));
        is_registered
            && own_urls
                .iter()
                .any(|own| self.network.is_same_address(entry, own, false) != Some(false))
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
        let advertised = &self.own_peer_url(last_url);
        let mut entries = match self.initial_entries() {
            // etcd does not read the list after the first start.
            Err(_) if directory.is_some() => Vec::new(),
            entries => entries?,
        };
        entries.retain(|(_, url)| directory.is_none() || parse_peer_url(url).is_ok());
        if entries.is_empty() {
            entries.push((own_name, advertised));
        }
        let mut members: BTreeMap<&str, &str> = BTreeMap::new();
        for (name, url) in entries.iter().copied() {
            // The smallest URL does not depend on the order of the list, which can differ between members.
            members.entry(name).and_modify(|first| *first = url.min(first)).or_insert(url);
        }
        let parsed = |(name, url): (&&str, &&str)| Some(((*name).to_owned(), parse_peer_url(url).ok()?));
        self.as_etcd.peer_urls_by_name = members.iter().filter_map(parsed).collect();
        let own_urls = [input.list("initial-advertise-peer-urls"), vec![advertised]].concat();
        // The URL of a joining member is the one that `member add` has registered, so it needs no flag.
        let is_added = directory.is_none() && input.text("initial-cluster-state") == Some("existing");
        let is_added = is_added && input.text("initial-advertise-peer-urls").is_none_or(is_wildcard);
        let listed = members.get(own_name).copied();
        let listed = listed.filter(|url| is_added || self.is_own_entry(url, &own_urls, directory));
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
        if let Some(Directory { cluster_name, member, .. }) = directory {
            if !cluster_name.is_empty() {
                self.set("initial-cluster-token", "cluster.name", cluster_name);
            }
            // The original list still provides addresses, and shows that the first start was correct.
            let initial = numbered().filter_map(|(id, (_, url))| {
                Some(InitialMember {
                    id,
                    peer_url: parse_peer_url(url).ok()?,
                })
            });
            let listed_cluster = initial_cluster_id(cluster_name, &initial.collect::<Vec<_>>());
            if let Some((id, _)) = member.filter(|(_, fingerprint)| *fingerprint == listed_cluster && !is_joining) {
                self.set_list(FLAG, "cluster.members", list());
                self.set(FLAG, "node.id", id);
            } else if !is_joining && !self.has_variable("cluster.join") && !self.has_variable("cluster.future_peers") {
                // Only the state has the IDs for a changed list. Its URLs show whether the directory wrongly contains a cluster of one member.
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
        // Several entries with one name are one member with several URLs. As in etcd, the member must advertise all of them.
        let mut further = entries.iter().filter(|(name, url)| *name == own_name && Some(*url) != listed);
        if let Some((_, url)) = further.find(|(_, url)| !is_added && !self.is_own_entry(url, &own_urls, None)) {
            return Err(format!(
                "{} lists {own_name}={url}, which is not in --initial-advertise-peer-urls: give each member its own --name",
                self.origin(FLAG)
            ));
        }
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

    fn raft(&mut self) -> Result<(), String> {
        let input = self.input;
        if let Some(entries) = input.number("snapshot-catchup-entries") {
            self.set("snapshot-catchup-entries", "raft.keep_entries", entries.min(MAX_KEPT_ENTRIES));
        }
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
        // `raft.heartbeat_ticks` is at most 100, and `raft.election_ticks` at most 1000.
        let tick = heartbeat.clamp(10, 50).max((heartbeat + 99) / 100).max((election + 999) / 1_000);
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
            Some("revision") => {
                // etcd reads the nanoseconds of a duration as revisions.
                let nanoseconds = parse_duration(retention).map(|time| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX));
                let revisions = count.or(nanoseconds).ok_or_else(|| invalid("a number of revisions"))?;
                if count.is_none() {
                    let text = format!("= {retention} retains {revisions} revisions, as in etcd: use the mode periodic for a duration");
                    self.warn(FLAG, text);
                }
                (Duration::ZERO, revisions)
            }
            Some(other) => {
                return Err(format!(
                    "{}: {other:?} is not periodic or revision",
                    self.origin("auto-compaction-mode")
                ));
            }
        };
        self.as_etcd.compaction_interval = if revisions > 0 {
            REVISION_INTERVAL
        } else {
            age.min(PERIODIC_INTERVAL)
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
            quota.unwrap_or(DEFAULT_QUOTA_BYTES).clamp(0, MAX_QUOTA_BYTES),
        );
        let operations = input.number("max-txn-ops").unwrap_or(DEFAULT_TXN_OPS);
        self.set("max-txn-ops", "limits.max_txn_ops", operations.min(u32::MAX.into()));
        // Unlike etcd's limit, this one is a total of the nested transactions, so a low value must not lower it.
        if operations > DEFAULT_TXN_OPS {
            self.set("max-txn-ops", "limits.max_txn_range_ops", operations.min(u32::MAX.into()));
        }
        if let Some(requested) = input.number("max-request-bytes") {
            let bytes = requested.min(config::MAX_VALUE_BYTES as i64);
            if bytes < requested {
                self.warn(
                    "max-request-bytes",
                    format_args!("is above the maximum of metcd: requests are limited to {bytes} bytes"),
                );
            }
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
        for (key, value) in config::LIFTED_LIMITS {
            if !self.has_variable(key) {
                self.set("name", key, value);
            }
        }
        // etcd accepts passwords of any length, and verifies only bcrypt hashes after a restore.
        for (key, value) in [("auth.min_password", "1"), ("auth.store_bcrypt", "true"), ("etcd.drop_in", "true")] {
            if !self.has_variable(key) {
                self.set("name", key, value);
            }
        }
    }
}
