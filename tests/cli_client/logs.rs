//! Request logging.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;

use serde_json::Value;

use crate::support::{SOON, Server, free_port, until};

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

/// Sends a raw HTTP request and returns the response.
fn ask(port: u16, request: &str) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(SOON)).unwrap();
    let request = request.replacen("\r\n", "\r\nHost: localhost\r\nConnection: close\r\n", 1);
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

/// Waits for a matching JSON log line and returns it.
fn line(file: &Path, wanted: impl Fn(&Value) -> bool) -> Value {
    line_after(|| {}, file, wanted)
}

/// Like [`line`], but calls `act` before each check.
fn line_after(act: impl Fn(), file: &Path, wanted: impl Fn(&Value) -> bool) -> Value {
    let mut found = None;
    until("the line is in the log", || {
        act();
        let text = std::fs::read_to_string(file).unwrap_or_default();
        let mut lines = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        found = lines.find(&wanted);
        found.is_some()
    });
    found.unwrap()
}

#[test]
fn request_span_has_the_trace_id_when_enabled() {
    let dir = tempfile::tempdir().unwrap();
    let (client, peer) = (free_port(), free_port());
    let logs = dir.path().join("logs");
    let server = Server::with(
        client,
        peer,
        &[
            &format!("--data-dir={}", dir.path().join("d").display()),
            "--set=log.format=json",
            "--set=log.access_log=true",
            &format!("--set=log.directory={}", logs.display()),
        ],
    );
    server.ready();
    let get = |path: &str| {
        ask(
            client,
            &format!("GET {path} HTTP/1.1\r\ntraceparent: 00-{TRACE}-00f067aa0ba902b7-01\r\n\r\n"),
        )
    };
    get("/before");
    let logged = line(&logs.join("access.log"), |line| line["fields"]["target"] == "/before");
    assert_eq!(logged["fields"]["trace_id"], TRACE, "{logged}");
    let sent = logged["fields"]["sent"].as_u64().expect("response size");
    assert!(sent > 0 && logged["fields"]["received"] == 0, "{logged}");
    let client_addr = logged["fields"]["client"].as_str().expect("client address");
    assert!(client_addr.starts_with("127.0.0.1:"), "{logged}");

    let set = ask(client, "PUT /debug/log HTTP/1.1\r\nContent-Length: 18\r\n\r\nwarn,request=debug");
    assert!(set.starts_with("HTTP/1.1 200"), "{set}");
    get("/after?consistency=serializable");
    let ended = line(&logs.join("metcd.log"), |line| line["target"] == "request");
    let span = &ended["span"];
    assert_eq!(
        (&span["trace_id"], &span["parent_id"], &span["method"]),
        (&TRACE.into(), &"00f067aa0ba902b7".into(), &"GET".into()),
        "{ended}"
    );
    assert_eq!(ended["fields"]["status"], 404);
    let text = std::fs::read_to_string(logs.join("metcd.log")).unwrap();
    assert!(!text.contains("/before"), "spans are disabled by default: {text}");
}

#[test]
fn slow_request_is_logged_with_its_breakdown_except_long_polls() {
    let dir = tempfile::tempdir().unwrap();
    let ports: Vec<(u16, u16)> = (0..2).map(|_| (free_port(), free_port())).collect();
    let members: Vec<String> = (1..)
        .zip(&ports)
        .map(|(id, (_, peer))| format!("--member={id}=http://127.0.0.1:{peer}"))
        .collect();
    let logs = dir.path().join("logs");
    let own = [
        "--id=1".to_owned(),
        format!("--data-dir={}", dir.path().join("d").display()),
        "--set=log.format=json".to_owned(),
        format!("--set=log.directory={}", logs.display()),
    ];
    let args: Vec<&str> = own.iter().chain(&members).map(String::as_str).collect();
    let (client, peer) = ports[0];
    let server = Server::with(client, peer, &args);
    let other = ["--id=2".to_owned(), format!("--data-dir={}", dir.path().join("e").display())];
    let other: Vec<&str> = other.iter().chain(&members).map(String::as_str).collect();
    let other = Server::with(ports[1].0, ports[1].1, &other);
    server.ready();
    // Without the other member, writes wait for a leader.
    drop(other);
    until("the leader is lost", || {
        ask(client, "GET /status HTTP/1.1\r\n\r\n").contains("\"leader\":null")
    });
    let traced = format!("traceparent: 00-{TRACE}-00f067aa0ba902b7-00\r\n");
    let waited = ask(
        client,
        // The member may still be starting.
        &format!("GET /waits?consistency=serializable&wait=300ms&timeout=30s HTTP/1.1\r\n{traced}\r\n"),
    );
    assert!(waited.starts_with("HTTP/1.1 304"), "{waited}");
    let put = || {
        let rejected = ask(
            client,
            &format!("PUT /a?timeout=400ms HTTP/1.1\r\n{traced}Content-Length: 1\r\n\r\nx"),
        );
        assert!(rejected.starts_with("HTTP/1.1 503"), "{rejected}");
    };
    let log = logs.join("metcd.log");
    // Retry, because on a busy machine a request can spend its time outside the queue.
    let expected = line_after(put, &log, |line| {
        let fields = &line["fields"];
        fields["message"] == "slow request" && fields["queue_ms"].as_u64() >= fields["took_ms"].as_u64().map(|took| took / 2)
    });
    let text = std::fs::read_to_string(log).unwrap();
    assert!(!text.contains("/waits"), "{text}");
    let fields = &expected["fields"];
    assert_eq!(
        (&fields["trace_id"], &fields["target"], &fields["status"]),
        (&TRACE.into(), &"/a?timeout=400ms".into(), &503.into()),
        "{expected}"
    );
    assert!(fields["took_ms"].as_u64() >= Some(100), "{expected}");
    assert_eq!((&fields["replicate_ms"], &fields["apply_ms"]), (&0.into(), &0.into()), "{expected}");
}
