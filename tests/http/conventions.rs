//! Conventions of all routes: key encoding, parameters, response headers, limits and origins.

use metcd_harness::assert_contains;
use serde_json::json;

use crate::support::{STATUS_PATHS, Server};

#[test]
fn a_key_is_everything_after_the_first_slash_decoded_once() {
    let server = Server::start();
    let spellings = [
        ("/a/b", "/a%2Fb"),
        ("//a/../b/.", "/v1/kv//a/../b/."),
        ("/p+q", "/p%2Bq"),
        ("/%00%ff", "/v1/kv/%00%FF"),
        ("/%2541", "/%25%34%31"),
    ];
    for (at, (one, other)) in spellings.into_iter().enumerate() {
        let value = format!("value {at}");
        assert_eq!(server.put(one, &value).status, 201, "{one}");
        assert_eq!(server.get(other).text(), value, "{one} read as {other}");
    }
    for (target, code) in [("/%zz", "invalid_key"), ("/a%", "invalid_key"), ("/v1/kv/", "invalid_key")] {
        server.get(target).refused(400, code);
        server.put(target, "").refused(400, code);
    }
    server.put("/", "x").refused(400, "invalid_key");
    let longest = "k".repeat(4096);
    assert_eq!(server.put(&format!("/{longest}"), "").status, 201);
    server.put(&format!("/{longest}k"), "").refused(400, "key_too_large");
}

#[test]
fn responses_have_the_member_id_and_data_responses_the_revision() {
    let server = Server::start();
    let cases = [
        ("GET", "/nothing"),
        ("PUT", "/a"),
        ("GET", "/%zz"),
        ("PATCH", "/a"),
        ("GET", "/v2/x"),
        ("PUT", "/health"),
        ("GET", "/members"),
        ("OPTIONS", "/a"),
        ("HEAD", "/a"),
        ("GET", "/v1/kv?limit=0"),
        ("GET", "/"),
    ];
    for (method, target) in cases {
        let response = server.send(method, target, &[], b"");
        assert_eq!(response.header("metcd-member"), "1", "{method} {target}");
        assert_eq!(response.header("x-content-type-options"), "nosniff", "{method} {target}");
        let is_data = !["/v2/x", "/health", "/members", "/"].contains(&target);
        assert_eq!(!response.header("metcd-revision").is_empty(), is_data, "{method} {target}");
    }
}

#[test]
fn unknown_and_repeated_parameters_change_nothing() {
    let server = Server::start();
    let rejected = server.put("/a?tll=30s", "x");
    rejected.refused(400, "unknown_parameter");
    assert!(rejected.json()["detail"].as_str().unwrap().contains("tll"));
    assert_eq!(rejected.json()["outcome"], "not_applied");
    server.put("/a?ttl=30s&ttl=30s", "x").invalid();
    server.get("/a?timeout=61s").invalid();
    server.get("/a").refused(404, "not_found");
}

#[test]
fn a_body_over_the_limit_is_rejected_while_it_streams() {
    let server = Server::start_with(&["limits.max_value_bytes=1000", "limits.max_request_bytes=2000"]);
    assert_eq!(server.put("/a", &"x".repeat(1000)).status, 201);
    server.put("/a", &"x".repeat(1001)).refused(413, "value_too_large");
    // The response arrives before the body is complete.
    let mut endless = server.begin("PUT", "/a", &[("Transfer-Encoding", "chunked")], b"");
    endless.write(format!("3e9\r\n{}\r\n", "x".repeat(1001)).as_bytes());
    endless.finish(false).refused(413, "value_too_large");
    // The declared length is too large, so the server sends no 100 Continue.
    let promised = server.begin("PUT", "/a", &[("Content-Length", "1001"), ("Expect", "100-continue")], b"");
    let rejected = promised.finish(false);
    rejected.refused(413, "value_too_large");
    assert_eq!(rejected.header("connection"), "close", "the declared body may never arrive");
    server
        .post("/v1/txn", &json!({"then": [], "pad": "x".repeat(2000)}))
        .refused(413, "request_too_large");
    assert_eq!(server.get("/a").body.len(), 1000);
}

#[test]
fn unsupported_conditions_are_rejected() {
    let server = Server::start();
    let condition = [("If-Match", "\"1\"")];
    server.send("POST", "/v1/txn", &condition, b"{}").invalid();
    server.send("POST", "/v1/leases", &condition, b"{\"ttl\":3}").invalid();
    server.send("POST", "/v1/compact", &condition, b"{\"revision\":1}").invalid();
    server.send("PUT", "/a", &[("Content-Range", "bytes 0-2/5")], b"abc").invalid();
    for (method, target) in [("PUT", "/a"), ("POST", "/v1/elections/a")] {
        for coding in ["gzip", "identity, br"] {
            let response = server.send(method, target, &[("Content-Encoding", coding)], b"abc");
            response.invalid();
        }
    }
    assert_eq!(server.get("/a").status, 404);
    assert_eq!(server.send("PUT", "/a", &[("Content-Encoding", "Identity")], b"abc").status, 201);
}

#[test]
fn expect_100_continue_gets_an_interim_response() {
    let server = Server::start();
    let mut exchange = server.begin("PUT", "/a", &[("Content-Length", "1"), ("Expect", "100-continue")], b"");
    assert_eq!(exchange.head().status, 100);
    exchange.write(b"x");
    assert_eq!(exchange.finish(false).status, 201);
}

#[test]
fn other_origins_and_unknown_hosts_are_rejected() {
    let server = Server::start_with(&[
        "http.allowed_origins=[\"https://console.example\"]",
        "http.allowed_hosts=[\"kv.example\"]",
    ]);
    let own = format!("http://{}", server.address);
    let get = |headers: &[(&str, &str)]| server.send("GET", "/v1/kv", headers, b"");
    assert_eq!(get(&[("Origin", &own)]).status, 200);
    get(&[("Origin", "http://evil.example")]).refused(403, "cross_origin");
    get(&[("Origin", "null")]).refused(403, "cross_origin");
    get(&[("Sec-Fetch-Site", "cross-site")]).refused(403, "cross_origin");
    get(&[("Host", "evil.example")]).refused(403, "unknown_host");
    assert_eq!(get(&[("Host", "kv.example:3379")]).status, 200);
    assert_eq!(get(&[]).header("access-control-allow-origin"), "");
    assert!(
        get(&[]).header("vary").contains("Origin"),
        "a cache must not give this to a page of a listed origin"
    );
    let listed = get(&[("Origin", "https://console.example"), ("Sec-Fetch-Site", "cross-site")]);
    assert_eq!(
        (listed.status, listed.header("access-control-allow-origin")),
        (200, "https://console.example")
    );
    // A proxy rewrote `Host` or added TLS. `Sec-Fetch-Site` identifies the origin.
    let behind = [("Origin", "https://kv.shop.example"), ("Sec-Fetch-Site", "same-origin")];
    assert_eq!(server.send("PUT", "/page", &behind, b"x").status, 201);
    server.send("PUT", "/page", &behind[..1], b"x").refused(403, "cross_origin");
    let link = [("Sec-Fetch-Site", "cross-site"), ("Sec-Fetch-Mode", "navigate")];
    assert_eq!(server.send("GET", "/", &link, b"").status, 200);
    server.send("GET", "/page", &link, b"").refused(403, "cross_origin");
    let preflight = server.send("OPTIONS", "/v1/kv", &[("Origin", "https://console.example")], b"");
    assert_eq!((preflight.status, preflight.header("access-control-max-age")), (204, "600"));
}

#[test]
fn unsupported_methods_get_405_with_allow_and_the_correct_url() {
    let server = Server::start();
    for (method, target, code, allow) in [
        ("PATCH", "/hello", "method_not_allowed", "GET, HEAD, PUT, DELETE, OPTIONS"),
        ("POST", "/v1/kv/x", "method_not_allowed", "GET, HEAD, PUT, DELETE, OPTIONS"),
        ("GET", "/v1/txn", "method_not_allowed", "POST, OPTIONS"),
        ("PUT", "/members", "reserved_key", "GET, HEAD, POST, OPTIONS"),
        ("DELETE", "/v1/x%20y", "reserved_key", "OPTIONS"),
    ] {
        let response = server.send(method, target, &[], b"");
        response.refused(405, code);
        assert_eq!(response.header("allow"), allow, "{method} {target}");
    }
    assert_contains(server.delete("/v1/x%20y").json()["detail"].as_str().unwrap(), &["/v1/kv/v1/x%20y"]);
    for method in ["GET", "OPTIONS"] {
        server.send(method, "/v1/nope", &[], b"").refused(404, "unknown_route");
    }
    assert_eq!(server.send("OPTIONS", "/a", &[], b"").status, 204);
    // `*` addresses the server and is not a key.
    assert_eq!(server.send("OPTIONS", "*", &[], b"").status, 204);
    for method in ["GET", "PUT", "DELETE"] {
        server.send(method, "*", &[], b"").invalid();
    }
    assert_eq!(server.put("/*", "a key").status, 201);
}

#[test]
fn json_is_parsed_regardless_of_the_content_type() {
    let server = Server::start();
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    assert_eq!(server.send("POST", "/v1/txn", &form, b"{}").status, 200);
    let rejected = server.send("POST", "/v1/leases", &[], br#"{"ttl":3,"tll":3}"#);
    rejected.invalid();
    assert!(rejected.json()["detail"].as_str().unwrap().contains("tll"));
    server.send("POST", "/v1/leases", &[], br#"{"ttl":3} x"#).invalid();
    for (target, body) in [("/v1/txn", &b"[]"[..]), ("/v1/leases", b" [30]")] {
        server.send("POST", target, &[], body).invalid();
    }
    assert_eq!(server.get("/v1/leases").json()["leases"], serde_json::json!([]));
}

#[test]
fn json_has_its_fields_in_the_documented_order() {
    let server = Server::start();
    for (target, beginning) in [
        ("/status", r#"{"id":1,"name":"#),
        ("/leader", r#"{"id":1,"term":"#),
        ("/members", r#"{"cluster_id":"#),
        ("/v1/hash", r#"{"revision":1,"hash":"#),
    ] {
        let text = server.get(target).text();
        assert!(text.starts_with(beginning), "{target}: {text}");
    }
}

#[test]
fn oversized_targets_and_headers_get_distinct_errors() {
    let server = Server::start();
    for length in [40_000, 70_000, 150_000] {
        server.get(&format!("/{}", "k".repeat(length))).refused(414, "uri_too_long");
        let field = "y".repeat(length);
        let response = server.send("GET", "/a", &[("X-One", &field), ("X-Two", &field)], b"");
        response.refused(431, "headers_too_large");
        assert_eq!(response.header("metcd-member"), "1");
    }
    server.get(&format!("/{}", "k".repeat(20_000))).refused(400, "key_too_large");
    // The longest valid list request: two fully escaped keys and a token.
    let bound = "%FF".repeat(4096);
    let token = "A".repeat(5_600);
    server.get(&format!("/v1/kv?start={bound}&end={bound}&after={token}")).invalid();
}

#[test]
fn a_typo_is_reported_before_a_missing_field() {
    let server = Server::start();
    let watch = server.get("/v1/watch?kye=a");
    watch.refused(400, "unknown_parameter");
    assert!(watch.text().contains("`kye`; did you mean `key`?"), "{}", watch.text());
    for then in [r#"{"put":{"key":"a","value":"b"},"x":{}}"#, r#"{"x":{}}"#] {
        let txn = server.send("POST", "/v1/txn", &[], format!(r#"{{"then":[{then}]}}"#).as_bytes());
        txn.invalid();
        assert_contains(&txn.text(), &["then[0]", "`x`"]);
    }
    for then in ["{}", r#"{"put":{"key":"a","value":"b"},"get":{"key":"a"}}"#] {
        let txn = server.send("POST", "/v1/txn", &[], format!(r#"{{"then":[{then}]}}"#).as_bytes());
        txn.invalid();
        assert!(txn.text().contains("exactly one of"), "{}", txn.text());
    }
    let lease = server.grant(60);
    let keepalive = format!("/v1/leases/{lease}/keepalive");
    let renewed = server.send("POST", &keepalive, &[], br#"{"tll":60}"#);
    renewed.invalid();
    assert!(renewed.text().contains("`tll`"), "{}", renewed.text());
    assert_eq!(server.send("POST", &keepalive, &[], b"{}").status, 200);
    server.get("/v1/watch?key=%zz").refused(400, "invalid_key");
}

#[test]
fn every_request_may_have_a_timeout() {
    let server = Server::start();
    for path in STATUS_PATHS.into_iter().chain(["/members", "/leader"]) {
        assert_eq!(server.get(&format!("{path}?timeout=30s")).status, 200, "{path}");
        server.get(&format!("{path}?timeout=soon")).invalid();
    }
}

/// HTTP/2 has a separate limit for header lists.
#[test]
fn oversized_http2_headers_get_the_same_error() {
    use http_body_util::{BodyExt as _, Empty};
    use hyper_util::rt::{TokioExecutor, TokioIo};
    let server = Server::start();
    let mut request = hyper::Request::get(format!("http://{}/a", server.address));
    for number in 0..17 {
        request = request.header(format!("x-{number}"), "y".repeat(4000));
    }
    let request = request.body(Empty::<bytes::Bytes>::new()).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (head, body) = runtime.block_on(async {
        let stream = tokio::net::TcpStream::connect(&server.address).await.unwrap();
        let (mut sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream))
            .await
            .unwrap();
        tokio::spawn(connection);
        let (head, body) = sender.send_request(request).await.unwrap().into_parts();
        (head, body.collect().await.unwrap().to_bytes())
    });
    assert_eq!((head.status.as_u16(), &head.headers["metcd-member"]), (431, &"1".parse().unwrap()));
    let problem: serde_json::Value = serde_json::from_slice(&body).unwrap();
    assert_eq!(problem["code"], "headers_too_large");
}

/// An unescaped `#` must not select another key or delete all keys.
#[test]
fn a_hash_sign_in_a_target_is_rejected() {
    let server = Server::start();
    server.put("/color", "keep");
    for (method, target) in [
        ("PUT", "/color#red"),
        ("DELETE", "/v1/kv?prefix=#tmp/"),
        ("GET", "/color?prev#=true"),
    ] {
        server.send(method, target, &[], b"x").invalid();
    }
    assert_eq!(server.get("/color").text(), "keep");
    server.put("/color%23red", "red");
    assert_eq!(
        (server.get("/color").text(), server.get("/color%23red").text()),
        ("keep".into(), "red".into())
    );
}

/// Otherwise the encoded body would be stored as the value.
#[test]
fn a_coding_other_than_chunked_is_rejected() {
    let server = Server::start();
    for coding in ["gzip, chunked", "foo, chunked"] {
        let response = server.send("PUT", "/a", &[("Transfer-Encoding", coding)], b"1\r\nx\r\n0\r\n\r\n");
        response.invalid();
        assert_eq!(response.json()["outcome"], "not_applied");
    }
    let response = server.send("PUT", "/a", &[("Transfer-Encoding", "Chunked")], b"1\r\nx\r\n0\r\n\r\n");
    assert_eq!((response.status, server.get("/a").text()), (201, "x".into()));
}

#[test]
fn a_form_upload_is_rejected_with_the_alternative() {
    let server = Server::start();
    let form = b"--b\r\nContent-Disposition: form-data; name=\"file\"\r\n\r\n{}\r\n--b--\r\n";
    let content_type = [("Content-Type", "Multipart/Form-Data; boundary=b")];
    for (method, target) in [("PUT", "/a"), ("POST", "/v1/txn")] {
        let response = server.send(method, target, &content_type, form);
        response.invalid();
        assert!(response.text().contains("--data-binary"), "{response:?}");
    }
    // Neither the header nor the bytes are a form without the other.
    assert_eq!(server.send("PUT", "/a", &[], form).status, 201);
    assert_eq!(server.send("PUT", "/a", &content_type, b"value").status, 204);
}

#[test]
fn post_to_a_key_names_the_curl_option_for_a_put() {
    let server = Server::start();
    for path in ["/hello", "/v1/kv/hello"] {
        let response = server.send("POST", path, &[], b"world");
        assert!(response.status == 405 && response.text().contains("-X PUT"), "{}", response.text());
    }
}
