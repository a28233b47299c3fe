//! Rejected credentials: the audit log, the host check, and the effect on other clients.

use std::os::unix::fs::PermissionsExt as _;

use base64::Engine as _;
use metcd_harness::until;
use serde_json::{Value, json};

use crate::etcd::grpc;
use crate::support::Server;

const PASSWORD: &str = "correct horse";
const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";

/// A server with authentication, log files, and the users `root` and `alice`.
struct Fixture {
    server: Server,
    /// The `Authorization` header of `root`.
    root: String,
    directory: tempfile::TempDir,
}

impl Fixture {
    fn start() -> Fixture {
        let directory = tempfile::tempdir().unwrap();
        let logs = format!("log.directory={}/logs", directory.path().display());
        let server = Server::start_with(&[&logs, "log.rotation=never", "log.audit_keys=true", "log.access_log=true"]);
        assert_eq!(server.put("/v1/auth/users/root", r#"{"roles":["root"]}"#).status, 201);
        assert_eq!(
            server
                .put("/v1/auth/users/alice", &json!({"password": PASSWORD}).to_string())
                .status,
            201
        );
        let token = server.post("/v1/auth/tokens", &json!({"user": "root"})).json();
        assert_eq!(server.put("/v1/auth", r#"{"enabled":true}"#).status, 200);
        let root = format!("Bearer {}", token["token"].as_str().unwrap());
        Fixture { server, root, directory }
    }

    /// Stops the server and returns the fields of all audit lines.
    fn audit(&mut self) -> Vec<Value> {
        self.server.process.stop();
        let text = std::fs::read_to_string(self.directory.path().join("logs/audit.log")).unwrap();
        assert!(!text.contains("horse") && !text.contains("mct_"), "a secret was logged: {text}");
        assert!(text.lines().all(|line| line.len() < 1000), "{text}");
        text.lines()
            .map(|line| serde_json::from_str::<Value>(line).unwrap()["fields"].take())
            .collect()
    }
}

fn basic(user: &str, password: &str) -> String {
    format!(
        "Basic {}",
        base64::engine::general_purpose::STANDARD.encode(format!("{user}:{password}"))
    )
}

#[test]
fn the_audit_log_names_the_user_of_a_wrong_password() {
    let mut fixture = Fixture::start();
    let server = &fixture.server;
    for user in ["alice", &"x".repeat(5000), "mct_1_secret"] {
        let login = json!({"user": user, "password": "wrong horse"}).to_string();
        assert_eq!(
            server
                .send("POST", "/v1/auth/login", &[("Authorization", &fixture.root)], login.as_bytes())
                .status,
            401
        );
        assert_eq!(
            server
                .send("GET", "/a", &[("Authorization", &basic(user, "wrong horse"))], b"")
                .status,
            401
        );
    }
    assert_eq!(
        server
            .post("/v3/auth/authenticate", &json!({"name": "alice", "password": "wrong horse"}))
            .status,
        400
    );
    let message = b"\x0a\x05alice\x12\x0bwrong horse";
    assert_eq!(grpc(server, AUTHENTICATE, message).1, "3");
    // The audit would not recognize this path as a login.
    assert_ne!(
        grpc(server, &format!("/{AUTHENTICATE}"), b"\x0a\x05alice\x12\x0dcorrect horse").1,
        "0"
    );
    let mut lines = fixture.audit();
    lines.retain(|line| line["claimed_user"] == "alice" && line["user"].is_null());
    let routes: Vec<_> = lines.iter().map(|line| line["route"].as_str().unwrap()).collect();
    assert_eq!(routes, ["/v1/auth/login", "/{key}", "/v3/{call}", AUTHENTICATE]);
}

/// On a busy machine, a thread of low priority can need longer for one hash than the request timeout.
#[test]
#[cfg(target_os = "linux")]
fn occasional_password_hashes_keep_the_priority_of_the_member() {
    let fixture = Fixture::start();
    assert_eq!(fixture.server.login("alice", PASSWORD).status, 201);
    let values = fixture.server.nice_values();
    assert_eq!(values.len(), 1, "{values:?}");
}

#[test]
fn guesses_of_a_cached_password_are_limited_and_recorded() {
    let mut fixture = Fixture::start();
    let get = |password: &str, timeout: &str| {
        let path = format!("/v1/auth/me?timeout={timeout}&consistency=serializable");
        let response = fixture
            .server
            .send("GET", &path, &[("Authorization", &basic("alice", password))], b"");
        response.status
    };
    assert_eq!(get(PASSWORD, "60s"), 200);
    // No hash finishes in this time, so only the cache can accept a password. On a busy machine, the period of the limit can end early.
    until("the cache is bypassed", || {
        (0..20).for_each(|guess| assert_ne!(get(&format!("horse {guess}"), "1ms"), 200));
        get(PASSWORD, "1ms") == 429
    });
    assert_eq!(get(PASSWORD, "60s"), 200);
    let lines = fixture.audit();
    assert!(
        lines.iter().any(|line| line["claimed_user"] == "alice" && line["status"] == 429),
        "{lines:?}"
    );
}

#[test]
fn rejected_requests_are_summarized_and_hide_no_other_events() {
    let mut fixture = Fixture::start();
    let (server, long) = (&fixture.server, "X".repeat(2000));
    for _ in 0..100 {
        assert_eq!(server.get(&format!("/{long}")).status, 401);
        assert_eq!(server.send(&long, "/members", &[], b"").status, 405);
        assert_eq!(server.send("OPTIONS", "/v1/compact", &[], b"").status, 204);
        assert_eq!(server.post("/v1/auth/login", &json!({})).status, 400);
        assert_eq!(server.post("/v3/kv/range", &json!({"key": "YQ=="})).status, 400);
        assert_ne!(grpc(server, &format!("/etcdserverpb.Auth/{long}"), b"").1, "0");
        assert_eq!(
            server
                .send("PUT", "/debug/log", &[("Authorization", &fixture.root)], b"info")
                .status,
            200
        );
    }
    assert_eq!(server.login("alice", "wrong horse").status, 401);
    let lines = fixture.audit();
    let count = |field: &str, value: &str| lines.iter().filter(|line| line[field] == value).count();
    assert_eq!((count("route", "/debug/log"), count("claimed_user", "alice")), (100, 1));
    let logged = lines
        .iter()
        .filter(|line| line["route"].is_string() && line["status"] != 200)
        .count() as u64;
    let suppressed: u64 = lines.iter().filter_map(|line| line["suppressed"].as_u64()).sum();
    assert!(
        logged + suppressed == 601 && logged < suppressed,
        "{logged} logged, {suppressed} suppressed"
    );
    let access = std::fs::read_to_string(fixture.directory.path().join("logs/access.log")).unwrap();
    assert!(access.matches("status=401").count() < 100);
    assert_eq!(access.matches("/debug/log").count(), 100);
}

#[test]
fn timeouts_of_forbidden_requests_are_summarized() {
    let mut fixture = Fixture::start();
    let login = fixture.server.login("alice", PASSWORD).json();
    let headers = [("Authorization", login["token"].as_str().unwrap()), ("Grpc-Timeout", "1n")];
    for _ in 0..400 {
        assert!(fixture.server.send("POST", "/v3/kv/compaction", &headers, b"{}").status >= 400);
    }
    assert!(fixture.audit().len() < 200);
}

#[test]
fn rejections_within_one_watch_stream_are_summarized() {
    let mut fixture = Fixture::start();
    let login = fixture.server.login("alice", PASSWORD).json();
    let headers = [("Authorization", login["token"].as_str().unwrap())];
    let requests = r#"{"create_request":{"key":"YQ=="}}"#.repeat(300);
    let mut watch = fixture.server.begin("POST", "/v3/watch", &headers, requests.as_bytes());
    assert_eq!(watch.head().status, 200);
    let mut responses = String::new();
    while responses.matches("permission denied").count() < 300 {
        responses.push_str(&String::from_utf8(watch.chunk().unwrap()).unwrap());
    }
    drop(watch);
    let suppressed: u64 = fixture.audit().iter().filter_map(|line| line["suppressed"].as_u64()).sum();
    assert!((1..300).contains(&suppressed), "{suppressed}");
}

#[test]
fn wrong_passwords_do_not_lock_out_other_clients_at_the_same_address() {
    let fixture = Fixture::start();
    let login = |user: &str, password: &str| {
        let body = json!({"user": user, "password": password}).to_string();
        fixture.server.begin("POST", "/v1/auth/login?timeout=60s", &[], body.as_bytes())
    };
    let wrong: Vec<_> = (0..12).map(|n| login(["alice", "mallory"][n % 2], &format!("wrong {n}"))).collect();
    assert_eq!(login("alice", PASSWORD).finish(false).status, 201);
    for attempt in wrong {
        attempt.finish(false).refused(401, "unauthenticated");
    }
}

#[test]
fn only_valid_credentials_replace_the_host_check_and_never_for_a_login() {
    let fixture = Fixture::start();
    let send = |method: &str, target: &str, authorization: &str, body: &str| {
        let headers = [("Host", "other.example"), ("Authorization", authorization)];
        fixture.server.send(method, target, &headers, body.as_bytes())
    };
    for authorization in ["x", "Bearer mct_1_00", &fixture.root] {
        for (target, field) in [
            ("/v1/auth/login", "user"),
            ("/v3/auth/authenticate", "name"),
            ("/v3beta/auth/authenticate", "name"),
        ] {
            let body = json!({field: "alice", "password": PASSWORD}).to_string();
            send("POST", target, authorization, &body).refused(403, "unknown_host");
        }
    }
    for target in ["/", "/health", "/version", "/ui", "/v1/auth"] {
        send("GET", target, "x", "").refused(403, "unknown_host");
        for valid in [&fixture.root, &basic("alice", PASSWORD)] {
            assert_eq!(send("GET", target, valid, "").status, 200, "{target}");
        }
    }
    send("POST", "/v3/auth/status", "x", "{}").refused(403, "unknown_host");
    send("GET", "/v1/kv", "x", "").refused(401, "unauthenticated");
    assert_eq!(send("GET", "/v1/kv", &fixture.root, "").status, 200);
}

#[test]
fn the_admin_token_is_rejected_through_a_local_proxy() {
    let fixture = Fixture::start();
    let token = format!("Bearer {}", fixture.server.local_token());
    let get = |header| {
        fixture
            .server
            .send("GET", "/v1/auth/users", &[("Authorization", &token), header], b"")
    };
    assert_eq!(get(("Accept", "*/*")).status, 200);
    for header in [
        ("X-Forwarded-For", "192.0.2.7"),
        ("Forwarded", "for=192.0.2.7"),
        ("X-Real-IP", "192.0.2.7"),
        ("Via", "1.1 proxy"),
    ] {
        get(header).refused(401, "unauthenticated");
    }
}

#[test]
fn log_files_are_not_world_readable() {
    let mut fixture = Fixture::start();
    let logs = fixture.directory.path().join("logs");
    let assert_private = || {
        for name in [".", "metcd.log", "access.log", "audit.log"] {
            assert_eq!(logs.join(name).metadata().unwrap().permissions().mode() & 0o007, 0, "{name}");
        }
    };
    assert_private();
    fixture.server.process.kill();
    // The mode that earlier releases used.
    std::fs::set_permissions(logs.join("audit.log"), std::fs::Permissions::from_mode(0o644)).unwrap();
    let _server = Server::start_with(&[&format!("log.directory={}", logs.display())]);
    assert_private();
}
