//! Validation of combinations of settings, and startup warnings.

use std::collections::BTreeSet;

use metcd_client::member_url::MemberUrl;
use metcd_core::units::format_duration;
use metcd_storage::store::StoreBackend;
use metcd_storage::wal::WalEngine;

use super::advice::{ID_SETTING, JOIN_SETTING, LISTEN_PEER};
use super::error::{ConfigError, Problem};
use super::settings::Settings;
use super::{Config, InsecurePort, PeerCredential, PlainHttp, member_of};

/// Rejects inconsistent settings. Returns the warnings to log at startup.
pub(super) fn between_values(config: &Config, settings: &Settings) -> Result<Vec<String>, ConfigError> {
    let mut problems = Problems {
        settings,
        found: Vec::new(),
    };
    raft(config, &mut problems);
    timeouts(config, &mut problems);
    listeners(config, &mut problems);
    members(config, &mut problems);
    engines(config, &mut problems);
    tls(config, &mut problems);
    if problems.found.is_empty() {
        Ok(warnings(config, settings))
    } else {
        Err(ConfigError { problems: problems.found })
    }
}

struct Problems<'a> {
    settings: &'a Settings,
    found: Vec<Problem>,
}

impl Problems<'_> {
    /// Records a problem at the origin of the first explicitly set key in `paths`.
    fn add(&mut self, paths: &[&str], message: String) {
        let blamed = paths.iter().find(|path| self.settings.is_given(path)).or(paths.first());
        let origin = blamed.map_or("configuration", |path| self.settings.origin(path));
        self.found.push(Problem {
            origin: origin.to_owned(),
            message,
            is_rejection: true,
        });
    }
}

fn raft(config: &Config, problems: &mut Problems<'_>) {
    let raft = &config.raft;
    if raft.election_ticks <= raft.heartbeat_ticks {
        let message = format!(
            "raft.election_ticks = {} must be greater than raft.heartbeat_ticks = {}: the valid range is {} to 1000",
            raft.election_ticks,
            raft.heartbeat_ticks,
            raft.heartbeat_ticks + 1
        );
        problems.add(&["raft.election_ticks", "raft.heartbeat_ticks"], message);
    }
}

fn timeouts(config: &Config, problems: &mut Problems<'_>) {
    let limits = &config.limits;
    if limits.request_timeout > limits.max_timeout {
        let (request, max) = (format_duration(limits.request_timeout), format_duration(limits.max_timeout));
        let message = format!("limits.request_timeout = {request:?} must be at most limits.max_timeout = {max:?}");
        problems.add(&["limits.request_timeout", "limits.max_timeout"], message);
    }
}

fn listeners(config: &Config, problems: &mut Problems<'_>) {
    let listen = &config.listen;
    if listen.sockets_only && listen.sockets.is_empty() && listen.extra_client_urls.is_empty() {
        let message = "listen.sockets_only requires listen.sockets: set it too".to_owned();
        problems.add(&["listen.sockets_only"], message);
    }
    if let Some(url) = listen.sockets.iter().find(|url| url.is_secure && config.tls_client.cert.is_none()) {
        let message = format!("listen.sockets contains {url}: set tls.client.cert and tls.client.key");
        problems.add(&["listen.sockets"], message);
    }
    if !config.etcd.host_whitelist.is_empty() && !config.etcd.drop_in {
        let message = "etcd.host_whitelist requires etcd.drop_in: set it too, or use http.allowed_hosts".to_owned();
        problems.add(&["etcd.host_whitelist"], message);
    }
    if listen.client == listen.peer && listen.client.port() != 0 && !listen.sockets_only {
        let message = format!(
            "listen.client and listen.peer are both \"{}\": give them different ports",
            listen.client
        );
        problems.add(&["listen.peer", "listen.client"], message);
    }
    for (key, urls) in [
        ("listen.extra_client_urls", &listen.extra_client_urls),
        ("listen.metrics_urls", &listen.metrics_urls),
    ] {
        if let Some(url) = urls.iter().find(|url| url.is_secure && config.tls_client.cert.is_none()) {
            problems.add(&[key], format!("{key} contains {url}: set tls.client.cert and tls.client.key"));
        }
    }
}

fn members(config: &Config, problems: &mut Problems<'_>) {
    if !config.cluster.join.is_empty() && !config.cluster.join_peers.is_empty() {
        let message = "cluster.join and cluster.join_peers are alternatives: set only one of them".to_owned();
        problems.add(&["cluster.join_peers"], message);
    }
    if config.cluster.joins() && !config.cluster.future_peers.is_empty() {
        let message = format!("cluster.future_peers applies only to a member that can create a cluster: remove it or {JOIN_SETTING}");
        problems.add(&["cluster.future_peers"], message);
    }
    let (mut ids, mut urls) = (BTreeSet::new(), BTreeSet::new());
    for member in &config.cluster.members {
        if !ids.insert(member.id) {
            problems.add(&["cluster.members"], format!("cluster.members has the id {} twice", member.id));
        }
        if !urls.insert(&member.peer_url) {
            problems.add(
                &["cluster.members"],
                format!("cluster.members has the peer_url {:?} twice", member.peer_url),
            );
        }
    }
    // An initialized member reads only addresses from the list. It may have joined later and need not be listed.
    if member_of(&config.node.data_dir).is_some() {
        return;
    }
    if ids.len() > 1 && !config.cluster.joins() && !config.id_is_given {
        let message = format!("cluster.members lists several members: set {ID_SETTING} to the ID of this member");
        return problems.add(&["cluster.members"], message);
    }
    let own_is_listed = config.node.id.is_some_and(|id| ids.contains(&id));
    if !config.cluster.joins() && !own_is_listed {
        let own = config.node.id.unwrap_or_default();
        let listed = ids.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
        let message = format!(
            "node.id = {own} is not in cluster.members (IDs {listed}): set {ID_SETTING} to a listed ID, or add this member to \
             the list"
        );
        problems.add(&["node.id", "cluster.members"], message);
    }
}

fn engines(config: &Config, problems: &mut Problems<'_>) {
    for (key, others) in engines_not_built(config, cfg!(feature = "rocksdb")) {
        let message = format!(
            "{key} = \"rocksdb\": this build has no RocksDB: rebuild with `cargo build --release --features rocksdb`, or choose {others}"
        );
        problems.add(&[key], message);
    }
}

/// Returns the keys that select an engine missing from this build, each with the available alternatives.
fn engines_not_built(config: &Config, has_rocksdb: bool) -> Vec<(&'static str, &'static str)> {
    let wal = (config.wal.engine == WalEngine::RocksDb).then_some(("wal.engine", "\"sled\" or \"raft-engine\""));
    let store = (config.store.backend == StoreBackend::RocksDb).then_some(("store.backend", "\"memory\" or \"sled\""));
    wal.into_iter().chain(store).filter(|_| !has_rocksdb).collect()
}

fn tls(config: &Config, problems: &mut Problems<'_>) {
    let client = &config.tls_client;
    if client.cert.is_some() != client.key.is_some() {
        let message = "tls.client.cert and tls.client.key must be set together: set both or neither".to_owned();
        problems.add(&["tls.client.cert", "tls.client.key"], message);
    }
    let (peer, cluster) = (&config.tls_peer, &config.cluster);
    // Under the name `etcd`, the system's CAs can replace a CA file.
    let as_etcd = config.as_etcd.as_ref();
    let has_client_ca = client.ca.is_some() || as_etcd.is_some_and(|etcd| etcd.clients_use_system_cas);
    let has_peer_ca = peer.ca.is_some() || as_etcd.is_some() && peer.cert.is_some();
    let (client_ca, peer_ca) = (("tls.client.ca", has_client_ca), ("tls.peer.ca", has_peer_ca));
    let (peer_cert, peer_key) = (("tls.peer.cert", peer.cert.is_some()), ("tls.peer.key", peer.key.is_some()));
    let join_cert = ("cluster.join_cert", cluster.join_cert.is_some());
    let join_key = ("cluster.join_key", cluster.join_key.is_some());
    // A setting that is ignored silently would leave a listener less protected than its operator expects.
    for ((key, is_set), (required, has_required)) in [
        (client_ca, ("tls.client.cert", client.cert.is_some())),
        (("tls.client.crl", client.crl.is_some()), client_ca),
        (("tls.client.require_cert", client.require_cert), client_ca),
        (("tls.client.allowed_names", !client.allowed_names.is_empty()), client_ca),
        (peer_cert, peer_key),
        (peer_cert, peer_ca),
        (peer_key, peer_cert),
        (peer_ca, peer_cert),
        (("tls.peer.crl", peer.crl.is_some()), peer_ca),
        (("tls.peer.allowed_names", !peer.allowed_names.is_empty()), peer_ca),
        (("tls.peer.present", peer.present == PeerCredential::Cert), peer_cert),
        (join_cert, join_key),
        (join_key, join_cert),
    ] {
        if is_set && !has_required {
            problems.add(&[key], format!("{key} requires {required}: set it too"));
        }
    }
    if client.require_cert && client.plain == PlainHttp::Accept {
        let message = "tls.client.plain = \"accept\" admits clients without a certificate: remove it or tls.client.require_cert".to_owned();
        problems.add(&["tls.client.plain"], message);
    }
    if config.listen.insecure == InsecurePort::Refuse {
        for (key, message) in insecure_ports(config) {
            problems.add(&[key], message + ". TLS is required because listen.insecure = \"refuse\"");
        }
    }
}

/// Returns the plaintext listeners that are reachable from other machines.
fn insecure_ports(config: &Config) -> Vec<(&'static str, String)> {
    let (listen, has_peer_tls) = (&config.listen, config.tls_peer.is_enabled());
    let client = ("listen.client", listen.client, "tls.client", config.tls_client.cert.is_some());
    let peer = ("listen.peer", listen.peer, "tls.peer", has_peer_tls);
    let clients = listen.extra_client_urls.iter();
    let clients = clients.map(|url| ("listen.extra_client_urls", url.address, "tls.client", url.is_secure));
    let peers = listen.extra_peers.iter();
    let peers = peers.map(|address| ("listen.extra_peers", *address, "tls.peer", has_peer_tls));
    let open = (!listen.sockets_only)
        .then_some(client)
        .into_iter()
        .chain([peer])
        .chain(clients)
        .chain(peers)
        .filter(|(_, address, _, is_secure)| !is_secure && !address.ip().is_loopback());
    let reported = open.map(|(key, address, section, _)| {
        let message = format!(
            "{key} = \"{address}\" is open to other machines without TLS: anyone who can connect can read and change all data. \
             Run `metcd cert new` to create the files for [{section}]"
        );
        (key, message)
    });
    reported.collect()
}

impl Config {
    /// Whether this member has to join a running cluster at startup.
    pub fn is_to_join(&self) -> bool {
        self.cluster.joins() && member_of(&self.node.data_dir).is_none()
    }

    /// Returns warnings about listeners that remain insecure when authentication is enabled.
    pub fn unauthenticated_ports(&self) -> Vec<String> {
        let (client, peer) = (self.listen.client, self.listen.peer);
        let peer = (!self.tls_peer.is_enabled()).then(|| {
            format!(
                "user authentication does not protect listen.peer = \"{peer}\": anyone who can connect can read and change all \
                 data. Set secret_file in [tls.peer] (`metcd cert secret`)"
            )
        });
        let is_readable = self.tls_client.cert.is_none() && !client.ip().is_loopback() && !self.listen.sockets_only;
        let client = is_readable.then(|| {
            format!(
                "tokens are sent to listen.client = \"{client}\" in plaintext and can be intercepted. Set a certificate in \
                 [tls.client] (`metcd cert new`)"
            )
        });
        peer.into_iter().chain(client).collect()
    }
}

fn warnings(config: &Config, settings: &Settings) -> Vec<String> {
    let mut warnings: Vec<String> = insecure_ports(config).into_iter().map(|(_, message)| message).collect();
    for (key, plain) in [
        ("tls.client.plain", config.tls_client.plain),
        ("tls.peer.plain", config.tls_peer.plain),
    ] {
        if plain == PlainHttp::Accept {
            warnings.push(format!(
                "{key} = \"accept\": plaintext connections are also accepted; remove this setting when the migration to TLS is \
                 complete"
            ));
        }
    }
    if settings.is_given("etcd.max_request_bytes") && config.etcd.max_request_bytes > config.limits.max_value_bytes {
        warnings.push(format!(
            "etcd.max_request_bytes exceeds limits.max_value_bytes, so values are still limited to {} bytes: raise both for larger values",
            config.limits.max_value_bytes
        ));
    }
    if !config.wal.sync {
        warnings.push("wal.sync = false: acknowledged writes can be lost in a power failure; use this setting only for tests".to_owned());
    }
    if config.is_to_join() && settings.is_given("cluster.members") {
        warnings.push("cluster.members is ignored because cluster.join is set: this member joins a running cluster".to_owned());
    }
    if config.node.data_dir.starts_with("~") {
        warnings.push(format!(
            "node.data_dir = {:?} refers to existing data in a directory named ~ in the working directory: to use the home \
             directory, stop the member and move the data",
            config.node.data_dir.display()
        ));
    }
    warnings.extend(peer_url_warning(config));
    if config.raft.election_ticks < 5 * config.raft.heartbeat_ticks {
        warnings.push(format!(
            "raft.election_ticks = {} is less than five heartbeats ({} ticks each): a short pause of the leader causes an election",
            config.raft.election_ticks, config.raft.heartbeat_ticks
        ));
    }
    warnings
}

/// Compares the advertised peer URL with the listener. A mismatch is only a warning, because it can be intentional (a proxy, a moved
/// member).
fn peer_url_warning(config: &Config) -> Option<String> {
    let advertised = &config.advertise.peer_url;
    let url = MemberUrl::parse(advertised).ok()?;
    if config.peer_listeners().all(|address| address.ip().is_loopback()) && !url.is_loopback() {
        return Some(format!(
            "the advertised peer URL is {advertised}, but listen.peer = \"{}\" accepts only local connections: set it \
             ({LISTEN_PEER}) to an address that peers can reach, unless a proxy forwards to it",
            config.listen.peer
        ));
    }
    let own = config.cluster.members.iter().find(|member| Some(member.id) == config.node.id)?;
    if own.peer_url != *advertised {
        return Some(format!(
            "cluster.members lists this member at {}, but advertise.peer_url is {advertised}",
            own.peer_url
        ));
    }
    let listening = config.listen.peer.port();
    let reached = url.port().unwrap_or(80);
    (listening != 0 && reached != listening).then(|| {
        format!("the advertised peer URL is {advertised}, but listen.peer has port {listening}: this requires a proxy or port forwarding")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rocksdb_is_rejected_by_a_build_without_it() {
        let mut config = Config::default();
        assert!(engines_not_built(&config, false).is_empty());
        (config.wal.engine, config.store.backend) = (WalEngine::RocksDb, StoreBackend::RocksDb);
        let keys: Vec<&str> = engines_not_built(&config, false).into_iter().map(|(key, _)| key).collect();
        assert_eq!(keys, ["wal.engine", "store.backend"]);
        assert!(engines_not_built(&config, true).is_empty());
    }
}
