//! Cache control, proxy buffering and compression.

use std::io::{BufReader, Read as _, Write as _};
use std::net::TcpStream;

use crate::support::{STATUS_PATHS, Server, TIMEOUT};

const JSON: (&str, &str) = ("Accept", "application/json");
const NDJSON: (&str, &str) = ("Accept", "application/x-ndjson");

#[test]
fn no_response_is_cached_or_compressed() {
    let server = Server::start();
    let found = |headers: &[(&str, &str)], target: &str| {
        for method in ["GET", "HEAD"] {
            let response = server.send(method, target, headers, b"");
            assert_eq!(
                response.header("cache-control"),
                "no-store, no-transform",
                "{method} {target}: {response:?}"
            );
            assert!(!response.header("etag").is_empty(), "{method} {target}: {response:?}");
        }
    };
    let kept_by_nobody = |method: &str, target: &str, headers: &[(&str, &str)], body: &str| {
        let response = server.send(method, target, headers, body.as_bytes());
        assert_eq!(
            response.header("cache-control"),
            "no-store, no-transform",
            "{method} {target}: {response:?}"
        );
        response.status
    };
    assert_eq!(kept_by_nobody("GET", "/a", &[], ""), 404);
    assert_eq!(kept_by_nobody("PUT", "/a", &[], "one"), 201);
    assert_eq!(kept_by_nobody("PUT", "/a", &[], "two"), 204);
    found(&[], "/a");
    found(&[JSON], "/v1/kv/a");
    found(&[("If-None-Match", "\"3\"")], "/a");
    found(&[], "/a?revision=2");
    found(&[], "/a?wait=1ms");
    assert_eq!(kept_by_nobody("GET", "/b?wait=1ms", &[], ""), 304);
    assert_eq!(kept_by_nobody("GET", "/a", &[("If-Match", "\"2\"")], ""), 412);
    assert_eq!(kept_by_nobody("POST", "/v1/compact", &[], r#"{"revision":3}"#), 200);
    assert_eq!(kept_by_nobody("GET", "/a?revision=2", &[], ""), 410);
    for target in STATUS_PATHS {
        assert_eq!(kept_by_nobody("GET", target, &[], ""), 200, "{target}");
        assert_eq!(kept_by_nobody("HEAD", target, &[], ""), 200, "{target}");
    }
    for target in [
        "/members",
        "/leader",
        "/v1/kv",
        "/v1/hash",
        "/v1/leases",
        "/debug/log",
        "/v1/snapshot",
    ] {
        assert_eq!(kept_by_nobody("GET", target, &[], ""), 200, "{target}");
    }
    assert_eq!(kept_by_nobody("GET", "/v1/kv", &[NDJSON], ""), 200);
    assert_eq!(kept_by_nobody("GET", "/v1/nope", &[], ""), 404);
    assert_eq!(kept_by_nobody("GET", "/%zz", &[], ""), 400);
    assert_eq!(kept_by_nobody("PATCH", "/a", &[], ""), 405);
    assert_eq!(kept_by_nobody("OPTIONS", "/a", &[], ""), 204);
    assert_eq!(kept_by_nobody("GET", "/a", &[("Host", "evil.example")], ""), 403);
    assert_eq!(kept_by_nobody("DELETE", "/a", &[], ""), 204);
}

#[test]
fn streams_disable_proxy_buffering() {
    let server = Server::start();
    for (target, accept) in [
        ("/v1/watch?key=a", "text/event-stream"),
        ("/v1/watch?key=a", "application/x-ndjson"),
        ("/v1/kv", "application/x-ndjson"),
        ("/v1/snapshot", "*/*"),
    ] {
        let head = server.begin("GET", target, &[("Accept", accept)], b"").head();
        assert_eq!(
            (head.status, head.header("x-accel-buffering"), head.header("cache-control")),
            (200, "no", "no-store, no-transform"),
            "{target} as {accept}"
        );
    }
    assert_eq!(server.get("/v1/kv").header("x-accel-buffering"), "");
}

/// These errors occur before a request is parsed.
#[test]
fn connection_errors_are_not_cached() {
    let (server, hasty) = (Server::start(), Server::start_with(&["limits.header_timeout=2s"]));
    let send = |server: &Server, bytes: &[u8]| -> String {
        let mut stream = TcpStream::connect(&server.address).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.write_all(bytes).unwrap();
        let mut text = Vec::new();
        // A reset may follow the response.
        let _ = BufReader::new(stream).read_to_end(&mut text);
        String::from_utf8(text).unwrap().to_ascii_lowercase()
    };
    let many: String = (0..200).map(|number| format!("x-{number}: y\r\n")).collect();
    for (status, server, request) in [
        (400, &server, "nonsense\r\n\r\n".to_owned()),
        (408, &hasty, "GET /a HTTP/1.1\r\nHost: local".to_owned()),
        (431, &server, format!("GET /a HTTP/1.1\r\nHost: localhost\r\n{many}\r\n")),
    ] {
        let text = send(server, request.as_bytes());
        assert!(text.starts_with(&format!("http/1.1 {status} ")), "{status}: {text}");
        assert!(text.contains("\r\ncache-control: no-store, no-transform\r\n"), "{status}: {text}");
    }
}

#[test]
fn only_pages_are_compressed_and_only_on_request() {
    let server = Server::start();
    let value = "v".repeat(4000);
    server.put("/a", &value);
    let gzip = ("Accept-Encoding", "gzip, br");
    for target in ["/v1/kv?prefix=", "/openapi.json", "/metrics"] {
        let page = server.send("GET", target, &[gzip], b"");
        assert_eq!(page.header("content-encoding"), "gzip", "{target}");
        assert!(page.header("vary").contains("accept-encoding"), "{target}: {page:?}");
        let mut text = String::new();
        flate2::read::GzDecoder::new(&*page.body).read_to_string(&mut text).unwrap();
        assert!(
            text.len() > 2 * page.body.len(),
            "{target}: {} of {} bytes",
            page.body.len(),
            text.len()
        );
        assert_eq!(server.get(target).header("content-encoding"), "", "{target}");
        let head = server.send("HEAD", target, &[gzip], b"");
        assert_eq!((head.status, head.header("content-length")), (200, ""), "{target}: {head:?}");
    }
    for (target, accept) in [
        ("/a", JSON),
        ("/a", ("Accept", "*/*")),
        ("/v1/kv/a", JSON),
        ("/v1/kv?prefix=", NDJSON),
        ("/v1/snapshot", JSON),
    ] {
        let response = server.send("GET", target, &[gzip, accept], b"");
        assert!(
            response.status == 200 && response.header("content-encoding").is_empty(),
            "{target}: {response:?}"
        );
    }
}
