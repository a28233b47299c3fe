//! The program under the name `etcd`, with the flags and the join sequence of kubeadm.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::time::{Duration, Instant};

use metcd::client::Trust;
use metcd_harness::{REQUEST_TIMEOUT, ServerProcess, assert_contains, free_port, free_ports, program};
use metcd_setup::tls::{Authority, Issued};
use serde_json::{Value, json};
use tokio_rustls::rustls::{ClientConnection, StreamOwned};

use crate::launcher::{fetch, launch};
use crate::support::{SOON, run, succeeds, until};

/// The flags of curl and metcd for the client certificate.
const CLIENT_FILES: [&str; 6] = ["--cacert", "ca.crt", "--cert", "client.crt", "--key", "client.key"];

struct Node {
    name: String,
    /// The second client URL, which is advertised.
    client_url: String,
    peer_url: String,
    metrics_url: String,
    flags: Vec<String>,
}

impl Node {
    fn new(number: usize) -> Node {
        let [first, client, peer, metrics] = free_ports().map(|port| format!("127.0.0.1:{port}"));
        let (name, client_url, peer_url) = (format!("node{number}"), format!("https://{client}"), format!("https://{peer}"));
        let flags = format!(
            "--name={name} --data-dir={name} --listen-client-urls=https://{first},{client_url} --advertise-client-urls={client_url} \
             --listen-peer-urls={peer_url} --initial-advertise-peer-urls={peer_url} --listen-metrics-urls=http://{metrics} \
             --cert-file=member.crt --key-file=member.key --trusted-ca-file=ca.crt --client-cert-auth=true --peer-cert-file=member.crt \
             --peer-key-file=member.key --peer-trusted-ca-file=ca.crt --peer-client-cert-auth=true --snapshot-count=10000 \
             --feature-gates=InitialCorruptCheck=true --watch-progress-notify-interval=5s --unsafe-no-fsync"
        );
        Node {
            name,
            client_url,
            peer_url,
            metrics_url: format!("http://{metrics}"),
            flags: flags.split(' ').map(str::to_owned).collect(),
        }
    }

    /// Removes the flags that start with one of the prefixes, and adds `flags`.
    fn with(mut self, prefixes: &[&str], flags: &str) -> Node {
        self.flags.retain(|flag| !prefixes.iter().any(|prefix| flag.starts_with(prefix)));
        self.flags.extend(flags.split_whitespace().map(str::to_owned));
        self
    }

    fn log(&self, dir: &Path) -> String {
        std::fs::read_to_string(dir.join(format!("{}.log", self.name))).unwrap()
    }

    fn command(&self, dir: &Path) -> std::process::Command {
        let mut command = program(dir.join("etcd"));
        command.args(&self.flags).env_clear().current_dir(dir);
        command.envs([REQUEST_TIMEOUT]);
        command
    }

    fn start(&self, dir: &Path) -> ServerProcess {
        let log = dir.join(format!("{}.log", self.name));
        launch(self.command(dir).env("NOTIFY_SOCKET", dir.join("notify")), &log)
    }

    fn wait_until_ready(&self, dir: &Path) {
        until("the readiness probe succeeds", || {
            curl(dir, &[&format!("{}/readyz", self.metrics_url)]).is_some()
        });
    }

    /// Calls the JSON gateway with the client certificate.
    fn call(&self, dir: &Path, path: &str, body: &Value) -> Option<Value> {
        let url = format!("{}/v3/{path}", self.client_url);
        let text = fetch(dir, &[&CLIENT_FILES[..], &["-d", &body.to_string(), &url]].concat())?;
        Some(serde_json::from_str(&text).unwrap())
    }
}

fn curl(dir: &Path, args: &[&str]) -> Option<String> {
    fetch(dir, &[&["--cacert", "ca.crt"], args].concat())
}

fn save(dir: &Path, name: &str, issued: &Issued) {
    std::fs::write(dir.join(format!("{name}.crt")), &issued.cert).unwrap();
    std::fs::write(dir.join(format!("{name}.key")), &issued.key).unwrap();
}

fn prepare() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_metcd"), dir.path().join("etcd")).unwrap();
    let save = |name: &str, issued: &Issued| save(dir.path(), name, issued);
    let (authority, ca) = Authority::create().unwrap();
    save("ca", &ca);
    save("member", &authority.sign_peer(&["127.0.0.1".to_owned()], 365).unwrap());
    save("client", &authority.sign_client("kube-apiserver-etcd-client", 365).unwrap());
    dir
}

#[test]
fn members_join_as_with_kubeadm_and_restart_with_their_first_flags() {
    let dir = prepare();
    let dir = dir.path();
    let manager = UnixDatagram::bind(dir.join("notify")).unwrap();
    manager.set_read_timeout(Some(SOON)).unwrap();
    let (mut nodes, mut running): (Vec<Node>, Vec<ServerProcess>) = Default::default();
    for number in 1..=3 {
        nodes.push(Node::new(number));
        let list: Vec<String> = nodes.iter().map(|node| format!("{}={}", node.name, node.peer_url)).collect();
        let state = if number == 1 { "new" } else { "existing" };
        let flags = [
            format!("--initial-cluster={}", list.join(",")),
            format!("--initial-cluster-state={state}"),
        ];
        nodes[number - 1].flags.extend(flags);
        let (first, node) = (&nodes[0], &nodes[number - 1]);
        let added = (number > 1).then(|| {
            let urls = ["https://localhost:1", &node.peer_url];
            let added = first.call(dir, "cluster/member/add", &json!({"peerURLs": urls, "isLearner": true}));
            added.unwrap()["member"].clone()
        });
        running.push(node.start(dir));
        let mut message = [0; 16];
        let length = manager.recv(&mut message).unwrap();
        assert_eq!(&message[..length], b"READY=1");
        if let Some(added) = added {
            assert_eq!(added["peerURLs"], json!([node.peer_url]));
            until("the learner is promoted", || {
                first.call(dir, "cluster/member/promote", &json!({"ID": added["ID"]})).is_some()
            });
        }
    }
    let expected: Vec<Value> = (1..)
        .zip(&nodes)
        .map(|(id, node): (u64, _)| json!({"ID": id.to_string(), "name": node.name, "peerURLs": [node.peer_url], "clientURLs": [node.client_url]}))
        .collect();
    until("all members have published their names", || {
        nodes[0].call(dir, "cluster/member/list", &json!({})).unwrap()["members"] == json!(expected)
    });
    nodes[2].call(dir, "kv/put", &json!({"key": "YQ==", "value": "Yg=="})).unwrap();
    assert_eq!(
        curl(dir, &[&format!("{}/version", nodes[0].client_url)]),
        None,
        "a certificate is required"
    );
    let log = std::fs::read_to_string(dir.join("node1.log")).unwrap();
    assert_eq!(log.matches("--snapshot-count has no effect").count(), 1, "{log}");

    running.clear();
    running.extend(nodes[..2].iter().map(|node| node.start(dir)));
    for node in &nodes[..2] {
        node.wait_until_ready(dir);
        assert_eq!(
            node.call(dir, "kv/range", &json!({"key": "YQ=="})).unwrap()["kvs"][0]["value"],
            "Yg=="
        );
    }
    std::fs::remove_dir_all(dir.join("node3")).unwrap();
    let wiped = run(&mut nodes[2].command(dir), b"");
    wiped.reports(1, &["member remove 3"]);
}

#[test]
fn restore_without_a_member_list_accepts_no_write_under_the_unchanged_list() {
    let dir = prepare();
    let (dir, mut node) = (dir.path(), Node::new(1));
    let running = node.start(dir);
    node.wait_until_ready(dir);
    let metcd = |args: &[&str]| {
        succeeds(program(env!("CARGO_BIN_EXE_metcd")).args(args).env_clear().current_dir(dir));
    };
    let access = [&["--endpoints", &node.client_url][..], &CLIENT_FILES].concat();
    metcd(&[&["snapshot", "save", "backup"], &access[..]].concat());
    drop(running);
    std::fs::remove_dir_all(dir.join("node1")).unwrap();
    metcd(&["snapshot", "restore", "backup", "--data-dir", "node1"]);
    let [second, third] = [2, 3].map(|number| Node::new(number).peer_url);
    (node.flags).push(format!("--initial-cluster=node1={},node2={second},node3={third}", node.peer_url));
    let _running = node.start(dir);
    until("the member reports the conflict", || {
        std::fs::read_to_string(dir.join("node1.log"))
            .unwrap()
            .contains("contains a single-member cluster")
    });
    assert_eq!(node.call(dir, "kv/put", &json!({"key": "YQ==", "value": "Yg=="})), None);
}

/// Starts two initial members that have `flags` instead of the TLS flags for peers, and waits until they are ready.
fn start_pair(dir: &Path, flags: &str) -> ([Node; 2], [ServerProcess; 2]) {
    let nodes = [1, 2].map(Node::new);
    let flags = format!("{flags} --initial-cluster=node1={},node2={}", nodes[0].peer_url, nodes[1].peer_url);
    let nodes = nodes.map(|node| node.with(&["--peer-"], &flags));
    let running = nodes.each_ref().map(|node| node.start(dir));
    nodes.iter().for_each(|node| node.wait_until_ready(dir));
    (nodes, running)
}

#[test]
fn generated_certificates_connect_members_and_outlive_a_restart() {
    let dir = prepare();
    let dir = dir.path();
    let ([first, second], [_running, stopped]) = start_pair(dir, "--peer-auto-tls");
    first.call(dir, "kv/put", &json!({"key": "YQ==", "value": "Yg=="})).unwrap();
    assert_contains(
        &first.log(dir),
        &["--peer-auto-tls encrypts connections, but authenticates neither"],
    );
    let certificate = || std::fs::read(dir.join("node2/fixtures/peer/cert.pem")).unwrap();
    let before = certificate();
    drop(stopped);
    let second = second.with(&["--cert-file", "--key-file"], "--auto-tls");
    let _running = second.start(dir);
    second.wait_until_ready(dir);
    assert_eq!(certificate(), before);
    let url = format!("{}/v3/kv/range", second.client_url);
    let read = curl(
        dir,
        &["--cacert", "node2/fixtures/client/cert.pem", "-d", r#"{"key":"YQ=="}"#, &url],
    );
    assert!(read.unwrap().contains("Yg=="));
}

#[test]
fn separate_client_certificate_of_a_peer_needs_its_address_or_no_name() {
    let dir = prepare();
    let dir = dir.path();
    let (authority, ca) = Authority::create().unwrap();
    std::fs::write(dir.join("peers.crt"), ca.cert).unwrap();
    for (name, issued) in [
        ("server", authority.sign_server(&["127.0.0.1".to_owned()], 1)),
        ("nameless", authority.sign_client("peer", 1)),
        ("elsewhere", authority.sign_peer(&["10.0.0.1".to_owned()], 1)),
    ] {
        save(dir, name, &issued.unwrap());
    }
    let flags = |name: &str| format!("--peer-client-cert-file={name}.crt --peer-client-key-file={name}.key");
    let common = "--peer-cert-file=server.crt --peer-key-file=server.key --peer-trusted-ca-file=peers.crt";
    let ([first, second], [running, stopped]) = start_pair(dir, &format!("{common} {}", flags("nameless")));
    drop(stopped);
    let second = second.with(&["--peer-client-"], &flags("elsewhere"));
    let _running = second.start(dir);
    until("the certificate is rejected", || {
        (first.log(dir) + &second.log(dir)).contains("certificate of the sender is not valid")
    });
    drop(running);
    let first = first.with(&[], "--peer-skip-client-san-verification");
    let _running = first.start(dir);
    second.wait_until_ready(dir);
}

#[test]
#[expect(clippy::disallowed_methods, reason = "a request would renew the token")]
fn token_expires_when_unused_and_history_is_kept_until_the_interval_ends() {
    let dir = prepare();
    let dir = dir.path();
    let flags = "--auth-token-ttl=1 --auto-compaction-mode=revision --auto-compaction-retention=1";
    let node = Node::new(1).with(&["--client-cert-auth"], flags);
    let _running = node.start(dir);
    node.wait_until_ready(dir);
    let (put, root) = (json!({"key": "YQ=="}), json!({"name": "root", "password": "secret"}));
    for (path, body) in [
        ("kv/put", &put),
        ("kv/put", &put),
        ("kv/put", &put),
        ("auth/user/add", &root),
        ("auth/user/grant", &json!({"user": "root", "role": "root"})),
        ("auth/enable", &json!({})),
    ] {
        node.call(dir, path, body).unwrap();
    }
    let login = || {
        node.call(dir, "auth/authenticate", &root).unwrap()["token"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let read_first_revision = |token: &str| {
        let (header, url) = (format!("Authorization: {token}"), format!("{}/v3/kv/range", node.client_url));
        let body = r#"{"key":"YQ==","revision":2}"#;
        curl(
            dir,
            &["--cert", "client.crt", "--key", "client.key", "-H", &header, "-d", body, &url],
        )
        .is_some()
    };
    until("a token in use outlives its stored TTL", || {
        let (token, begun) = (login(), Instant::now());
        let mut times = std::iter::from_fn(|| {
            let before_read = begun.elapsed();
            read_first_revision(&token).then_some(before_read)
        });
        times.any(|time| time > Duration::from_millis(2_500))
    });
    let token = login();
    until("an unused token expires", || {
        std::thread::sleep(Duration::from_millis(2_500));
        !read_first_revision(&token)
    });
    until("the first revision is readable", || read_first_revision(&login()));
}

#[test]
fn version_and_exit_codes_match_etcd() {
    let dir = prepare();
    let etcd = |flags: &[&str]| run(program(dir.path().join("etcd")).args(flags).env_clear().current_dir(&dir), b"");
    let version = etcd(&["--version"]).text();
    assert!(version.starts_with("etcd Version: 3.7.") && version.contains(env!("CARGO_PKG_VERSION")));
    assert_eq!(version.to_lowercase().matches("etcd version").count(), 1, "{version}");
    let as_command = run(crate::support::metcd().args(["etcd", "--version"]), b"").text();
    assert!(as_command.ends_with(concat!("\nmetcd Version: ", env!("CARGO_PKG_VERSION"), "\n")));
    assert!(etcd(&["--help"]).text().contains("--peer-trusted-ca-file"));
    assert_eq!(etcd(&["--no-such-flag"]).code, 2);
    assert_eq!(etcd(&["--discovery-srv=example.invalid"]).code, 1);
    let url = format!("https://127.0.0.1:{}", free_port());
    let urls = ["--listen-client-urls", &url, "--advertise-client-urls", &url];
    let unreadable = etcd(&[&urls[..], &["--cert-file=absent.crt", "--key-file=member.key"]].concat());
    unreadable.reports(1, &["absent.crt"]);
}

/// Starts an HTTP/2 handshake, over TLS if `protocols` are offered. Returns the socket, and the reader for the frames of the server.
fn begin_http2(dir: &Path, url: &str, protocols: &[&str]) -> (TcpStream, Box<dyn Read>) {
    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    let mut socket = TcpStream::connect(url.split_once("//").unwrap().1).unwrap();
    socket.set_read_timeout(Some(SOON)).unwrap();
    let handle = socket.try_clone().unwrap();
    if protocols.is_empty() {
        socket.write_all(PREFACE).unwrap();
        return (handle, Box::new(socket));
    }
    let mut config = Trust::only(&std::fs::read(dir.join("ca.crt")).unwrap()).unwrap().config().unwrap();
    std::sync::Arc::make_mut(&mut config).alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
    let mut tls = StreamOwned::new(ClientConnection::new(config, "127.0.0.1".try_into().unwrap()).unwrap(), socket);
    tls.write_all(PREFACE).and_then(|()| tls.flush()).unwrap();
    (handle, Box::new(tls))
}

#[test]
fn member_without_its_peers_serves_http_and_delays_the_handshake_of_grpc() {
    let dir = prepare();
    let dir = dir.path();
    let [node, peer] = [1, 2].map(Node::new);
    let members = format!("--initial-cluster=node1={},node2={}", node.peer_url, peer.peer_url);
    let url = node.client_url.clone();
    let both_schemes = format!("{members} --listen-client-urls={url},{}", url.replace("https", "http"));
    let node = node.with(&["--listen-client-urls", "--trusted-ca-file", "--client-cert-auth"], &both_schemes);
    let peer = peer.with(&[], &members);
    // curl offers both versions of HTTP.
    let get = |path: &str| curl(dir, &["-i", &format!("{url}{path}")]).unwrap_or_default();
    let at_first_start = ["/livez", "/metrics"].as_slice();
    let after_restart = ["/livez", "/metrics", "/status", "/v1/kv/a?consistency=serializable"].as_slice();
    for paths in [at_first_start, after_restart] {
        let _running = node.start(dir);
        until("the liveness probe succeeds", || !get("/livez").is_empty());
        let mut connections = [&[][..], &["h2"], &["http/1.1", "h2"]].map(|protocols| begin_http2(dir, &url, protocols));
        for path in paths {
            until(path, || !get(path).is_empty());
        }
        for (socket, frames) in &mut connections {
            socket.set_nonblocking(true).unwrap();
            assert_eq!(frames.read(&mut [0]).map_err(|error| error.kind()), Err(ErrorKind::WouldBlock));
            socket.set_nonblocking(false).unwrap();
        }
        assert!(get("/livez").contains("connection: close"));
        let call = format!("{url}/etcdserverpb.Watch/Watch");
        let through_proxy = curl(dir, &["-i", "--no-fail", "-Hcontent-type: application/grpc", "-d", "", &call]).unwrap();
        assert!(through_proxy.starts_with("HTTP/1.1 503"), "{through_proxy}");

        let _peer = peer.start(dir);
        for (_, frames) in &mut connections {
            let mut header = [0; 9];
            frames.read_exact(&mut header).unwrap();
            assert_eq!(header[3], 4, "the type SETTINGS");
        }
        assert!(get("/livez").starts_with("HTTP/2 200"));
        // The second write makes the commit index of the first durable.
        for _ in 0..2 {
            until("a put succeeds", || node.call(dir, "kv/put", &json!({ "key": "YQ==" })).is_some());
        }
    }
}

/// Three initial members with certificates for peers, whose peer URLs can change.
struct Trio {
    nodes: [Node; 3],
    running: [Option<ServerProcess>; 3],
    dir: tempfile::TempDir,
}

impl Trio {
    fn start(scheme: &str) -> Trio {
        let mut trio = Trio {
            nodes: [1, 2, 3].map(Node::new),
            running: Default::default(),
            dir: prepare(),
        };
        (0..3).for_each(|at| trio.set_scheme(at, scheme));
        (0..3).for_each(|at| trio.restart(at, false));
        trio.all_write();
        trio
    }

    fn set_scheme(&mut self, at: usize, scheme: &str) {
        self.nodes[at].peer_url = self.url_with(at, scheme);
    }

    fn url_with(&self, at: usize, scheme: &str) -> String {
        format!("{scheme}:{}", self.nodes[at].peer_url.split_once(':').unwrap().1)
    }

    /// Starts a member with the current peer URLs, which override its first flags.
    fn restart(&mut self, at: usize, accepts_plaintext: bool) {
        self.running[at] = None;
        let list = self.nodes.each_ref().map(|node| format!("{}={}", node.name, node.peer_url));
        let (node, dir) = (&self.nodes[at], self.dir.path());
        let mut command = node.command(dir);
        command.args(["listen", "initial-advertise"].map(|kind| format!("--{kind}-peer-urls={}", node.peer_url)));
        command.arg(format!("--initial-cluster={}", list.join(",")));
        command.envs(accepts_plaintext.then_some(("METCD__TLS__PEER__PLAIN", "accept")));
        self.running[at] = Some(launch(&mut command, &dir.join(format!("{}.log", node.name))));
    }

    fn all_write(&self) {
        for node in &self.nodes {
            node.wait_until_ready(self.dir.path());
            until("each member writes", || {
                node.call(self.dir.path(), "kv/put", &json!({"key": "YQ=="})).is_some()
            });
        }
    }

    /// Waits until the first member lists the names and the current peer URLs of all members.
    fn wait_for_list(&self) {
        let expected = self.nodes.each_ref().map(|node| json!([node.name, [node.peer_url]]));
        until("the list has the peer URLs", || {
            let list = self.nodes[0]
                .call(self.dir.path(), "cluster/member/list", &json!({}))
                .unwrap_or_default();
            let members = list["members"].as_array().into_iter().flatten();
            members
                .map(|member| json!([member["name"], member["peerURLs"]]))
                .eq(expected.clone())
        });
    }

    /// Returns the response to an update of the third member, also if it is an error.
    fn update(&self, urls: &[&str]) -> String {
        self.change("update", &json!({"ID": "3", "peerURLs": urls}))
    }

    fn change(&self, method: &str, body: &serde_json::Value) -> String {
        let body = body.to_string();
        let url = format!("{}/v3/cluster/member/{method}", self.nodes[0].client_url);
        run(
            program("curl")
                .args(CLIENT_FILES)
                .args(["-s", "-d", &body, &url])
                .current_dir(&self.dir),
            b"",
        )
        .text()
    }
}

#[test]
fn update_of_the_scheme_names_the_setting_that_keeps_each_member_healthy() {
    let mut trio = Trio::start("http");
    for (old, new) in [("http", "https"), ("https", "http")] {
        let (current, changed) = (trio.url_with(2, old), trio.url_with(2, new));
        for urls in [&[&*changed][..], &[&current, &changed], &[&format!("{new}://127.0.0.1:1")]] {
            let response = trio.update(urls);
            assert!(response.contains("METCD__TLS__PEER__PLAIN=accept"), "{urls:?}: {response}");
        }
        let added = trio.change("add", &json!({"peerURLs": [format!("{new}://127.0.0.1:1")]}));
        assert!(added.contains("METCD__TLS__PEER__PLAIN=accept"), "{added}");
        assert!(trio.update(&[&current]).contains("\"members\""));
        trio.wait_for_list();
        // The advised steps.
        for (scheme, accepts_plaintext) in [(old, true), (new, true), (new, false)] {
            for at in 0..3 {
                trio.set_scheme(at, scheme);
                trio.restart(at, accepts_plaintext);
                trio.all_write();
            }
            // Scripts for etcd always update the member before its restart.
            assert!(!accepts_plaintext || trio.update(&[&changed]).contains("\"members\""));
        }
        trio.wait_for_list();
    }
}

#[test]
fn member_with_tls_does_not_fall_back_to_plaintext_and_logs_the_setting() {
    let mut trio = Trio::start("http");
    trio.set_scheme(2, "https");
    trio.restart(2, false);
    let (node, dir) = (&trio.nodes[2], trio.dir.path());
    until("the log names the setting", || node.log(dir).contains("METCD__TLS__PEER__PLAIN"));
    assert_eq!(curl(dir, &[&format!("{}/readyz", node.metrics_url)]), None);
}

#[test]
fn members_that_have_all_moved_find_each_other() {
    for scheme in ["http", "https"] {
        let mut trio = Trio::start(scheme);
        trio.wait_for_list();
        trio.all_write();
        trio.running = Default::default();
        for (node, port) in trio.nodes.iter_mut().zip(free_ports::<3>()) {
            node.peer_url = format!("{scheme}://127.0.0.1:{port}");
            // The state of a member that has joined, as with kubeadm.
            node.flags
                .extend((scheme == "https").then(|| "--initial-cluster-state=existing".to_owned()));
        }
        (0..3).for_each(|at| trio.restart(at, false));
        trio.all_write();
        trio.wait_for_list();
    }
}

#[test]
fn error_names_a_file_as_typed_even_if_it_contains_a_flag() {
    let dir = prepare();
    let node = Node::new(1).with(&["--cert-file"], "--cert-file=etcd--member1.pem");
    let done = run(&mut node.command(dir.path()), b"");
    assert!(done.code != 0 && done.stderr.contains("etcd--member1.pem"), "{}", done.stderr);
}
