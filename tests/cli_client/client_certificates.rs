//! Client certificates over HTTP, gRPC and JSON, in the command line and in the Rust client.

use std::path::PathBuf;
use std::process::Stdio;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper_util::client::legacy::{self, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use metcd::client::{Client, Outcome, Trust};
use metcd_harness::{ServerProcess, free_ports, program};
use metcd_setup::tls::Connector;
use prost_reflect::{DescriptorPool, Kind};

use crate::launcher::launch;
use crate::support::{Done, Running, SOON, TIMEOUT, free_port, metcd, run, succeeds, until};

/// The member that `metcd cert new` configures, with certificates for these users. The revocation list contains `revoked`.
struct Member {
    url: String,
    root_token: String,
    process: ServerProcess,
    dir: tempfile::TempDir,
}

const USERS: [&str; 6] = ["root", "app", "monitor", "powerless", "unknown", "revoked"];

impl Member {
    fn start(settings: &[&str]) -> Member {
        let dir = tempfile::tempdir().unwrap();
        let [port, peer] = free_ports();
        let offline = |line: &str| {
            succeeds(metcd().args(line.split(' ')).current_dir(&dir));
        };
        offline(&format!(
            "cert new . --member 1=127.0.0.1:{peer} --client {}",
            USERS.join(" --client ")
        ));
        offline("cert revoke . clients/revoked/cert.pem");
        offline("cert new other --client root");
        let mut server = metcd();
        server.args(["serve", "--config", "member1/metcd.toml"]).current_dir(&dir);
        for setting in ["tls.client.crl=crl.pem", "wal.sync=false"].iter().chain(settings) {
            server.args(["--set", setting]);
        }
        let member = Member {
            url: format!("https://127.0.0.1:{port}"),
            root_token: std::fs::read_to_string(dir.path().join("root.token")).unwrap().trim().to_owned(),
            process: launch(&mut server, &dir.path().join("log")),
            dir,
        };
        until("authentication is enabled", || {
            let status = member.run("root", &member.root_token, "auth status --timeout 1s");
            status.text() == "authentication is enabled\n" && member.run("root", &member.root_token, "user list").code == 0
        });
        for line in [
            "user certificate root",
            "role add app",
            "role grant app readwrite --prefix a",
            "user add app --role app --certificate",
            "user add monitor --role monitor --certificate",
            "user add powerless --certificate",
            "user add revoked --role root --certificate",
        ] {
            let done = member.run("root", &member.root_token, line);
            assert_eq!(done.code, 0, "{line}: {}", done.stderr);
        }
        member
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn read(&self, name: &str) -> Vec<u8> {
        std::fs::read(self.file(name)).unwrap()
    }

    /// Returns a client command. An empty `certificate` or `token` is omitted.
    fn command(&self, certificate: &str, token: &str, line: &str) -> std::process::Command {
        let mut command = metcd();
        command.current_dir(&self.dir).env("METCD_TOKEN", token);
        command.args(["--endpoints", &self.url, "--cacert", "ca.pem"]).args(TIMEOUT);
        if !certificate.is_empty() {
            command.args(["--cert", &format!("clients/{certificate}/cert.pem")]);
            command.env("METCD_CLIENT_KEY", format!("clients/{certificate}/key.pem"));
        }
        command.args(line.split(' '));
        command
    }

    fn run(&self, certificate: &str, token: &str, line: &str) -> Done {
        run(&mut self.command(certificate, token, line), b"")
    }

    #[track_caller]
    fn fails(&self, certificate: &str, token: &str, line: &str, expected: &str) {
        let done = self.run(certificate, token, line);
        assert!(
            done.code == 1 && done.stderr.contains(expected),
            "{certificate}: {line}: {}",
            done.stderr
        );
    }

    fn token_of(&self, user: &str) -> String {
        self.run("root", "", &format!("token new {user}")).text().trim().to_owned()
    }

    /// Returns an HTTP/2 client with the certificate of a user, or without a certificate.
    fn connect(&self, certificate: Option<&str>) -> Http2 {
        let files = certificate.map(|user| ["cert", "key"].map(|file| self.read(&format!("clients/{user}/{file}.pem"))));
        let identity = files.as_ref().map(|[cert, key]| (cert.as_slice(), key.as_slice()));
        let trust = Trust::only(&self.read("ca.pem")).unwrap().for_http2(identity).unwrap();
        let connector = Connector::new(HttpConnector::new(), trust);
        legacy::Client::builder(TokioExecutor::new()).http2_only(true).build(connector)
    }
}

type Http2 = legacy::Client<Connector, Full<Bytes>>;

struct Request {
    method: String,
    path: String,
    /// A message for gRPC, otherwise JSON.
    is_grpc: bool,
    body: Vec<u8>,
}

impl Request {
    /// Returns whether the request was rejected for its credentials or permissions. A stream is judged by its first message.
    async fn is_denied(&self, member: &Member, client: &Http2, token: Option<&str>) -> bool {
        let mut request = http::Request::builder()
            .method(&*self.method)
            .uri(format!("{}{}", member.url, self.path));
        if let Some(token) = token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        if self.is_grpc {
            request = request.header("content-type", "application/grpc");
        }
        let sent = async {
            let request = request.body(Full::from(self.body.clone())).unwrap();
            let (head, mut body) = client.request(request).await.unwrap().into_parts();
            let first = body.frame().await.map(Result::unwrap);
            (head.status, format!("{:?} {first:?}", head.headers))
        };
        let (status, text) = tokio::time::timeout(SOON, sent).await.expect(&self.path);
        let reasons = [
            "permission denied",
            "permission%20denied",
            "invalid auth token",
            "user name is empty",
        ];
        matches!(status.as_u16(), 401 | 403) || self.path != "/openapi.json" && reasons.iter().any(|reason| text.contains(reason))
    }
}

/// Returns a request for each operation of the HTTP API, each gRPC method and each path of the JSON gateway. `name` is the key, user or
/// role that they refer to.
fn all_requests(name: &str) -> Vec<Request> {
    let mut requests = Vec::new();
    let mut add = |method: &str, path: String, is_grpc, body: Vec<u8>| {
        // These would wait for another client, or make the remaining requests meaningless.
        if !["disable", "observe", "campaign", "lock/lock"]
            .iter()
            .any(|word| path.to_lowercase().contains(word) && name != "b")
        {
            let method = method.to_uppercase();
            requests.push(Request {
                method,
                path,
                is_grpc,
                body,
            });
        }
    };
    let document: serde_json::Value = serde_json::from_str(include_str!("../../src/server/api/http/openapi.json")).unwrap();
    for (path, item) in document["paths"].as_object().unwrap() {
        for method in item.as_object().unwrap().keys().filter(|method| *method != "parameters") {
            let path = path.replace("{key}", name).replace("{id}", "999").replace("{name}", name);
            let has_range = ["/v1/kv", "/v1/watch", "/v1/changes"].contains(&path.as_str());
            let query = if has_range { format!("?prefix={name}") } else { String::new() };
            let body = if ["put", "post", "patch"].contains(&method.as_str()) {
                "{}"
            } else {
                ""
            };
            add(method, path + &query, false, body.into());
        }
    }
    let pool = DescriptorPool::decode(&include_bytes!("../../src/storage/etcd_proto/descriptors.bin")[..]).unwrap();
    let field = |value: &[u8]| [&[0x0a, value.len() as u8], value].concat();
    for method in pool.services().flat_map(|service| service.methods().collect::<Vec<_>>()) {
        let message = match method
            .input()
            .get_field(1)
            .filter(|field| !field.is_list())
            .map(|field| field.kind())
        {
            Some(Kind::Bytes | Kind::String) if method.name() != "Check" && method.name() != "Watch" => field(name.as_bytes()),
            Some(Kind::Message(inner)) if inner.name() == "WatchCreateRequest" => field(&field(name.as_bytes())),
            _ => Vec::new(),
        };
        let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
        add("post", path, true, [&[0, 0, 0, 0, message.len() as u8], &message[..]].concat());
    }
    let key = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, name);
    let gateway = include_str!("../../src/server/api/etcd/paths.rs")
        .lines()
        .filter(|line| line.contains("pb."));
    for path in gateway.filter_map(|line| line.strip_prefix("    (\"")?.split('"').next()) {
        let body = match path {
            "watch" => format!(r#"{{"create_request":{{"key":"{key}"}}}}"#),
            "kv/range" | "kv/put" | "kv/deleterange" => format!(r#"{{"key":"{key}"}}"#),
            _ => "{}".to_owned(),
        };
        add("post", format!("/v3/{path}"), false, body.into());
    }
    assert!(requests.iter().any(|request| request.path == "/v3/kv/put"));
    requests
}

#[tokio::test]
async fn every_route_and_method_treats_a_certificate_like_a_token_of_its_user() {
    let member = Member::start(&[]);
    let anonymous = member.connect(None);
    let mut denials = Vec::new();
    // `app` has permissions for the key `a`. Only root has permissions for `b`.
    for (user, name) in [("powerless", "b"), ("monitor", "b"), ("app", "b"), ("app", "a"), ("root", "a")] {
        let (token, certified, mut denied) = (member.token_of(user), member.connect(Some(user)), 0);
        let requests = all_requests(name);
        assert!(requests.len() > 150, "{}", requests.len());
        for request in requests {
            let with_token = request.is_denied(&member, &anonymous, Some(&token)).await;
            let with_certificate = request.is_denied(&member, &certified, None).await;
            assert_eq!(with_certificate, with_token, "{user}: {} {}", request.method, request.path);
            denied += usize::from(with_token);
        }
        denials.push(denied);
    }
    let [powerless, monitor, elsewhere, permitted, root] = denials[..] else {
        unreachable!()
    };
    assert!(
        powerless > monitor && elsewhere > permitted && permitted > 40 && root < 5,
        "{denials:?}"
    );

    // A certificate without a user gets no further than a request without credentials.
    let unknown = member.connect(Some("unknown"));
    for request in all_requests("b") {
        let is_closed = request.is_denied(&member, &anonymous, None).await;
        assert!(
            !is_closed || request.is_denied(&member, &unknown, None).await,
            "{} {}",
            request.method,
            request.path
        );
    }
    // A token takes precedence, whether it is valid or not.
    let (root, weak) = (member.connect(Some("root")), member.token_of("powerless"));
    let puts = all_requests("a").into_iter();
    let puts: Vec<Request> = puts
        .filter(|put| ["/a", "/etcdserverpb.KV/Put", "/v3/kv/put"].contains(&put.path.as_str()))
        .collect();
    for request in &puts {
        for token in [&weak, "mct_1_00"] {
            assert!(request.is_denied(&member, &root, Some(token)).await, "{}", request.path);
        }
        assert!(
            !request.is_denied(&member, &unknown, Some(&member.root_token)).await,
            "{}",
            request.path
        );
    }
}

#[test]
fn revocation_closes_open_connections_and_errors_name_the_cause() {
    let member = Member::start(&[]);
    assert_eq!(member.run("app", "", "put a/1 one").code, 0);
    member.fails("app", "", "put b one", "permission_denied");
    member.fails("app", "", "token new app", "only administrators");
    member.fails("unknown", "", "get a/1", "metcd user certificate NAME");
    member.fails("revoked", "", "put a/1 two", "it was revoked");
    member.fails("../other/clients/root", "", "put a/1 two", "not signed by the CA");
    member.fails("../member1", "", "put a/1 two", "client certificate");
    until("the audit log names the users", || {
        let log = member.process.log_text();
        let has = |user: &str| log.lines().any(|line| line.contains(user) && line.contains("certificate=true"));
        has(" user=\"app\"") && has("claimed_user=\"unknown\"") && log.contains("client certificate is missing or invalid")
    });

    let output = member.file("watch");
    let mut curl = program("curl");
    curl.args([
        "-sSN",
        "--http1.1",
        "--cacert",
        "ca.pem",
        "--cert",
        "clients/app/cert.pem",
        "--key",
        "clients/app/key.pem",
    ]);
    curl.arg(format!("{}/v1/watch?prefix=a", member.url)).current_dir(&member.dir);
    let mut watch = Running::spawn(curl.stdout(std::fs::File::create(&output).unwrap()).stderr(Stdio::null()));
    until("the watch is open", || output.metadata().unwrap().len() > 0);
    assert_eq!(
        run(
            metcd()
                .args(["cert", "revoke", ".", "clients/app/cert.pem"])
                .current_dir(&member.dir),
            b""
        )
        .code,
        0
    );
    member.process.signal("HUP");
    assert!(!watch.end().success());
    member.fails("app", "", "get a/1", "it was revoked");
    assert_eq!(member.run("root", "", "get a/1").text(), "one");

    assert_eq!(member.run("root", "", "user certificate monitor --disable").code, 0);
    member.fails("monitor", "", "get a/1", "unauthenticated");
}

#[tokio::test]
async fn required_certificate_leaves_only_metrics_and_probes_on_their_own_listener() {
    let metrics = format!("http://127.0.0.1:{}", free_port());
    let member = Member::start(&["tls.client.require_cert=true", &format!("listen.metrics_urls={metrics}")]);
    member.fails("", &member.root_token, "put a one", "--cert FILE");
    let status = |args: &[&str]| {
        let output = program("curl")
            .args(["-s", "-o", "/dev/null", "-w", "%{http_code}"])
            .args(args)
            .output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    };
    for path in ["/metrics", "/health", "/livez", "/readyz", "/readyz/linearizable_read"] {
        until(path, || status(&[&format!("{metrics}{path}")]) == "200");
    }
    assert_eq!(status(&["-H", "Host: node1.example.com", &format!("{metrics}/metrics")]), "200");
    let bearer = format!("Authorization: Bearer {}", member.root_token);
    for path in ["/a", "/status", "/v1/snapshot", "/v3/kv/range", "/metrics/../a"] {
        assert_eq!(
            status(&["--path-as-is", "-H", &bearer, &format!("{metrics}{path}")]),
            "404",
            "{path}"
        );
    }
    let grpc = [
        "--http2-prior-knowledge",
        "-H",
        "content-type: application/grpc",
        "-d",
        "",
        &format!("{metrics}/metrics"),
    ];
    assert_eq!(status(&grpc), "404");

    // The order of the builder's methods does not matter.
    let client = Client::new([&member.url]).unwrap().with_timeout(SOON);
    let certified = client
        .clone()
        .with_certificate(member.read("clients/app/cert.pem"), member.read("clients/app/key.pem"));
    certified
        .unwrap()
        .with_ca(member.read("ca.pem"))
        .unwrap()
        .put(b"a", "one")
        .await
        .unwrap();
    let rejected = client.with_ca(member.read("ca.pem")).unwrap().put(b"a", "two").await.unwrap_err();
    assert_eq!(rejected.outcome(), Outcome::NotApplied, "{rejected}");
}
