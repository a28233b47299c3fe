//! Tests of the etcd API that need no etcd client. `scripts/compat` runs the tests with real clients.

use std::io::{Read as _, Write as _};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage};

use super::support::{Server, TIMEOUT, wait_until};

pub fn descriptors() -> DescriptorPool {
    DescriptorPool::decode(&include_bytes!("../../src/storage/etcd_proto/descriptors.bin")[..]).unwrap()
}

fn grpc_request(url: &str, message: &[u8]) -> http::Request<Full<bytes::Bytes>> {
    let frame = [&[0], &(message.len() as u32).to_be_bytes()[..], message].concat();
    let request = http::Request::post(url).header("content-type", "application/grpc");
    request.header("te", "trailers").body(Full::new(frame.into())).unwrap()
}

/// Makes a gRPC call. Returns the framed response messages and the status.
pub fn grpc(server: &Server, path: &str, message: &[u8]) -> (Vec<u8>, String) {
    let request = grpc_request(&format!("http://some.name.elsewhere{path}"), message);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let socket = tokio::net::TcpStream::connect(&server.address).await.unwrap();
        let (mut sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(socket))
            .await
            .unwrap();
        tokio::spawn(connection);
        let response = sender.send_request(request).await.unwrap();
        let in_head = response.headers().get("grpc-status").cloned();
        let body = response.into_body().collect().await.unwrap();
        let status = body
            .trailers()
            .and_then(|trailers| trailers.get("grpc-status").cloned())
            .or(in_head);
        (body.to_bytes().to_vec(), status.unwrap().to_str().unwrap().to_owned())
    })
}

#[test]
fn http_and_etcd_apis_share_their_keys() {
    let server = Server::start();
    assert_eq!(server.put("/a", "by curl").revision(), 2);
    // The field `key` with one byte.
    let (response, status) = grpc(&server, "/etcdserverpb.KV/Range", b"\x0a\x01a");
    assert_eq!(status, "0");
    assert!(response.windows(7).any(|bytes| bytes == b"by curl"), "{response:?}");

    let put = server.send("POST", "/v3/kv/put", &[], br#"{"key":"YQ==","value":"YnkgSlNPTg=="}"#);
    assert_eq!((put.status, &put.json()["header"]["revision"]), (200, &"3".into()));
    assert_eq!(server.get("/a").text(), "by JSON");
    let old = server.send("POST", "/v3beta/kv/range", &[], br#"{"key":"YQ==","revision":"2"}"#);
    assert_eq!(old.json()["kvs"][0]["value"], "YnkgY3VybA==");
    // A duplicate field is ambiguous.
    let twice = server.send("POST", "/v3/kv/range", &[], br#"{"key":"YQ==","key":"Yg=="}"#);
    assert_eq!(twice.status, 400);
}

#[test]
fn large_range_is_one_canonical_message_over_grpc_and_json() {
    let server = Server::start();
    let sizes = (0..60).map(|at| [12_000, 0, 70, 300_000, 9_000, 12_000][at % 6]);
    let values = Vec::from_iter(sizes.enumerate().map(|(at, size)| format!("{at:02}").repeat(size / 2)));
    for (at, value) in values.iter().enumerate() {
        server.put(&format!("/{at:02}"), value);
    }
    // All keys, with a limit of 50.
    let (framed, status) = grpc(&server, "/etcdserverpb.KV/Range", b"\x0a\x01\0\x12\x01\0\x18\x32");
    let (prefix, message) = framed.split_at(5);
    assert_eq!((&status[..], prefix), ("0", &(message.len() as u64).to_be_bytes()[3..]));
    let sent = format!("etcd_network_client_grpc_sent_bytes_total {}\n", framed.len());
    assert!(server.get("/metrics").text().contains(&sent), "{sent}");
    let descriptor = descriptors().get_message_by_name("etcdserverpb.RangeResponse").unwrap();
    let response = DynamicMessage::decode(descriptor, message).unwrap();
    assert!(response.encode_to_vec() == message, "the bytes differ from a single encoding");

    let over_json = server.send("POST", "/v3/kv/range", &[], br#"{"key":"AA==","range_end":"AA==","limit":"50"}"#);
    for page in [serde_json::to_value(&response).unwrap(), over_json.json()] {
        let summary = serde_json::json!([page["header"]["revision"], page["more"], page["count"]]);
        assert_eq!(summary, serde_json::json!(["61", true, "60"]));
        let value = |kv: &serde_json::Value| BASE64_STANDARD.decode(kv["value"].as_str().unwrap_or_default()).unwrap();
        let listed = page["kvs"].as_array().unwrap().iter().map(value);
        assert!(listed.eq(values[..50].iter().map(String::as_bytes)));
    }
}

#[test]
fn range_stream_sorts_across_messages() {
    let server = Server::start();
    let values = ["c", "a", "b"].map(|first| first.repeat(1 << 20));
    for (key, value) in ["/1", "/2", "/3"].into_iter().zip(&values) {
        server.put(key, value);
    }
    // All keys, sorted by VALUE. The default order is ascending.
    let (mut rest, status) = grpc(&server, "/etcdserverpb.KV/RangeStream", b"\x0a\x01\0\x12\x01\0\x30\x04");
    assert_eq!(status, "0");
    let mut order = Vec::new();
    while let Some(head) = rest.get(..5) {
        let length = u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
        let message: Vec<u8> = rest.drain(..5 + length).skip(5).collect();
        assert!(length < 2 << 20, "clients accept at most 4 MiB per message: {length}");
        order.extend(
            values
                .iter()
                .filter(|value| message.windows(1000).any(|part| part == &value.as_bytes()[..1000])),
        );
    }
    let order: Vec<&str> = order.into_iter().map(|value| &value[..1]).collect();
    assert_eq!(order, ["a", "b", "c"]);
}

#[test]
fn compacted_watch_reports_the_compact_revision() {
    let server = Server::start();
    for value in ["1", "2", "3"] {
        server.put("/a", value);
    }
    assert_eq!(server.send("POST", "/v3/kv/compaction", &[], br#"{"revision":"3"}"#).status, 200);
    let body = br#"{"create_request":{"key":"YQ==","start_revision":"2"}}"#;
    let mut watch = server.begin("POST", "/v3/watch", &[], body);
    assert_eq!(watch.head().status, 200);
    let mut message = || serde_json::from_slice::<serde_json::Value>(&watch.chunk().unwrap()).unwrap()["result"].clone();
    let messages = [message(), message()];
    assert_eq!(
        (&messages[0]["created"], &messages[0]["canceled"]),
        (&true.into(), &serde_json::Value::Null)
    );
    // Clients interpret a cancel reason as a different error.
    let end = (
        &messages[1]["canceled"],
        &messages[1]["compact_revision"],
        &messages[1]["cancel_reason"],
    );
    assert_eq!(end, (&true.into(), &"3".into(), &serde_json::Value::Null));
}

/// `etcdctl endpoint status` of etcd 3.4 sends a URL such as `http://localhost:48231` in `:authority`.
#[test]
fn url_in_authority_is_accepted() {
    let server = Server::start();
    let begin = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
    let get = |stream: u8, block: &[u8]| [&[0, 0, block.len() as u8, 1, 5, 0, 0, 0, stream], block].concat();
    let url = b"\x82\x84\x86\x41\x90\x9d\x29\xae\xe3\x0c\x50\x72\x0e\x89\xce\x84\xdc\x65\xe0\x81\xbf";
    // The second request refers to the HPACK entry of the first.
    let requests = [get(1, url), get(3, b"\x82\x84\x86\xbe")].concat();
    for chunks in [vec![[begin.clone(), requests.clone()].concat()], vec![begin, requests]] {
        let mut socket = std::net::TcpStream::connect(&server.address).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut responded = 0;
        let mut next = |socket: &mut std::net::TcpStream| {
            let mut head = [0; 9];
            socket.read_exact(&mut head).unwrap();
            let length = u64::from(head[1]) << 8 | u64::from(head[2]);
            std::io::copy(&mut socket.take(length), &mut std::io::sink()).unwrap();
            assert!(![3, 7].contains(&head[3]), "RST_STREAM or GOAWAY: {head:?}");
            responded += u8::from(head[3] == 1);
            responded
        };
        for chunk in chunks {
            socket.write_all(&chunk).unwrap();
            next(&mut socket);
        }
        while next(&mut socket) < 2 {}
    }
}

#[test]
fn grpc_errors_are_statuses() {
    let server = Server::start();
    let (response, status) = grpc(&server, "/etcdserverpb.KV/Range", b"");
    assert_eq!((response.len(), &status[..]), (0, "3"), "no key");
    assert_eq!(grpc(&server, "/etcdserverpb.KV/Unknown", b"").1, "12");
    assert_eq!(grpc(&server, "/no.such.Service/Call", b"").1, "12");
    // The feature level rises when all members are upgraded, even if no new feature is used.
    let downgrade = server.post(
        "/v3/maintenance/downgrade",
        &serde_json::json!({"action": "VALIDATE", "version": "3.6"}),
    );
    assert!(downgrade.text().contains("until every member has the new release"), "{downgrade:?}");
    let invalid = server.post("/v3/maintenance/downgrade", &serde_json::json!({"version": "3.0"}));
    assert!(invalid.text().contains("invalid downgrade target version"), "{invalid:?}");
}

#[test]
fn calls_need_a_token_if_authentication_is_enabled() {
    let server = Server::start();
    assert_eq!(server.put("/v1/auth/users/root", r#"{"roles":["root"]}"#).status, 201);
    assert_eq!(server.put("/v1/auth/users/alice", "{}").status, 201);
    let [token, alice] =
        ["root", "alice"].map(|user| server.post("/v1/auth/tokens", &serde_json::json!({ "user": user })).json()["token"].clone());
    assert_eq!(server.put("/v1/auth", r#"{"enabled":true}"#).status, 200);
    // `Watch` reports authentication errors in a response message.
    const OPEN: [&str; 3] = [
        "/etcdserverpb.Auth/AuthStatus",
        "/etcdserverpb.Auth/Authenticate",
        "/etcdserverpb.Watch/Watch",
    ];
    let descriptions = descriptors();
    let methods: Vec<_> = descriptions
        .services()
        .flat_map(|service| service.methods().collect::<Vec<_>>())
        .collect();
    let calls = methods
        .iter()
        .map(|method| format!("/{}/{}", method.parent_service().full_name(), method.name()));
    let closed: Vec<_> = calls
        .filter(|call| !OPEN.contains(&&**call) && !call.starts_with("/grpc.health.v1."))
        .collect();
    assert!(closed.len() > 45, "{closed:?}");
    for call in closed {
        assert_eq!(grpc(&server, &call, b"\x0a\x01a").1, "3", "{call}");
    }
    let range = |headers: &[(&str, &str)]| server.send("POST", "/v3/kv/range", headers, br#"{"key":"YQ=="}"#);
    assert_eq!(range(&[]).json()["message"], "etcdserver: user name is empty");
    assert_eq!(range(&[("Authorization", "nonsense")]).status, 401);
    // The body of an anonymous request is not read.
    let broken = server.send("POST", "/v3/kv/put", &[], b"no JSON");
    assert_eq!(broken.json()["message"], "etcdserver: user name is empty");
    assert_eq!(range(&[("Authorization", token.as_str().unwrap())]).status, 200);
    // Calls without an effect also check permissions.
    for (token, status) in [(&token, 200), (&alice, 403)] {
        let headers = [("Authorization", token.as_str().unwrap())];
        for (call, body) in [("defragment", "{}"), ("alarm", r#"{"action":"DEACTIVATE"}"#)] {
            let response = server.send("POST", &format!("/v3/maintenance/{call}"), &headers, body.as_bytes());
            assert_eq!(response.status, status, "{call}: {response:?}");
        }
    }
}

/// Covers each header in which etcd's clients send a token.
#[test]
fn audit_log_names_authenticated_callers() {
    let logs = tempfile::tempdir().unwrap();
    let server = Server::start_with(&[&format!("log.directory={}", logs.path().display()), "log.rotation=never"]);
    let roles = [("root", r#"{"roles":["root"]}"#), ("alice", r#"{"roles":["app"]}"#)];
    assert_eq!(server.put("/v1/auth/roles/app", "{}").status, 201);
    let [root, alice] = roles.map(|(user, roles)| {
        assert_eq!(server.put(&format!("/v1/auth/users/{user}"), roles).status, 201);
        let made = server.post("/v1/auth/tokens", &serde_json::json!({ "user": user }));
        made.json()["token"].as_str().unwrap().to_owned()
    });
    assert_eq!(grpc(&server, "/etcdserverpb.Auth/AuthEnable", b"").1, "0");
    let bearer = |token: &str| format!("Bearer {token}");
    let ask = |header: &str, token: &str, call: &str| server.send("POST", call, &[(header, token)], br#"{"key":"YQ==","role":"app"}"#);
    let ways = ["Authorization", "Grpc-Metadata-Token", "Grpc-Metadata-Authorization"];
    for header in ways {
        assert_eq!(ask(header, &root, "/v3/kv/range").status, 200, "{header}");
        assert_eq!(ask(header, &alice, "/v3/kv/range").status, 403, "{header}");
        // The permission error takes precedence over the missing grant.
        assert_eq!(ask(header, &alice, "/v3/auth/role/revoke").status, 403, "{header}");
    }
    // An anonymous watch is rejected, although its stream starts with 200.
    let mut watch = server.begin("POST", "/v3/watch", &[], br#"{"create_request":{"key":"YQ=="}}"#);
    assert_eq!(watch.head().status, 200);
    assert!(String::from_utf8(watch.chunk().unwrap()).unwrap().contains("user name is empty"));
    // All failures of locks and elections have the same code.
    let lock = server.send("POST", "/v3/lock/lock", &[("Authorization", &alice)], br#"{"name":"YQ=="}"#);
    assert_eq!(
        (lock.status, &lock.json()["message"]),
        (500, &"etcdserver: permission denied".into())
    );
    let login = serde_json::json!({ "name": "alice", "password": &alice });
    assert_eq!(server.post("/v3/auth/authenticate", &login).status, 200);
    let password = server.send(
        "PATCH",
        "/v1/auth/users/alice",
        &[("Authorization", &bearer(&root))],
        br#"{"password":"correct horse"}"#,
    );
    assert_eq!(password.status, 200, "{password:?}");
    for name in ["/v1/auth/login", "/v3/auth/authenticate"] {
        let user = if name.starts_with("/v1") { "user" } else { "name" };
        let made = server.post(name, &serde_json::json!({ user: "alice", "password": "correct horse" }));
        assert!(made.status < 300, "{made:?}");
    }
    let message = [&b"\x0a\x05alice\x12\x0d"[..], b"correct horse"].concat();
    assert_eq!(grpc(&server, "/etcdserverpb.Auth/Authenticate", &message).1, "0");
    let metrics = server.send("GET", "/metrics", &[("Authorization", &bearer(&root))], b"").text();
    assert!(metrics.contains("\nmetcd_anonymous_requests_total 0\n"), "{metrics}");
    server.get("/last").refused(401, "unauthenticated");
    let mut lines = String::new();
    wait_until(|| {
        lines = std::fs::read_to_string(logs.path().join("audit.log")).unwrap();
        lines.contains("/{key}")
    });
    assert!(lines.contains(r#""route":"/etcdserverpb.Auth/AuthEnable""#), "{lines}");
    let count = |route: &str, user: &str| {
        let route = format!(r#""route":"{route}""#);
        lines.lines().filter(|line| line.contains(&route) && line.contains(user)).count()
    };
    let alice = r#""user":"alice""#;
    // The rejected requests, including the anonymous watch, and the logins.
    let rejected = 2 * ways.len();
    assert_eq!(
        [count("/v3/{call}", alice), count("/v3/{call}", "")],
        [rejected + 2, rejected + 3],
        "{lines}"
    );
    for route in ["/v3lockpb.Lock/Lock", "/v1/auth/login", "/etcdserverpb.Auth/Authenticate"] {
        assert_eq!([count(route, alice), count(route, "")], [1, 1], "{route}: {lines}");
    }
}

/// Events that were queued before the permission was revoked are not sent afterwards.
#[test]
fn slow_watcher_gets_no_events_after_losing_its_permission() {
    let server = Server::start();
    let send = |token: &str, method: &str, target: &str, body: &str| {
        let response = server.send(method, target, &[("Authorization", &format!("Bearer {token}"))], body.as_bytes());
        assert!(response.status < 300, "{target}: {response:?}");
        response
    };
    send(
        "",
        "PUT",
        "/v1/auth/roles/app",
        r#"{"permissions":[{"access":"read","prefix":"a/"}]}"#,
    );
    let [root, alice] = [("root", "root"), ("alice", "app")].map(|(user, role)| {
        send("", "PUT", &format!("/v1/auth/users/{user}"), &format!(r#"{{"roles":["{role}"]}}"#));
        let made = send("", "POST", "/v1/auth/tokens", &format!(r#"{{"user":"{user}"}}"#));
        made.json()["token"].as_str().unwrap().to_owned()
    });
    send("", "PUT", "/v1/auth", r#"{"enabled":true}"#);
    // One revision with four fragments, each larger than the client's window.
    let value = "x".repeat(1_300_000);
    let puts: Vec<String> = (1..=4)
        .map(|key| format!(r#"{{"put":{{"key":"a/{key}","value":"{value}"}}}}"#))
        .collect();
    send(&root, "POST", "/v1/txn", &format!(r#"{{"then":[{}]}}"#, puts.join(",")));

    // From `a/` up to `a0`, from revision 2 on, in fragments.
    let create = b"\x0a\x0c\x0a\x02a/\x12\x02a0\x18\x02\x40\x01";
    let mut request = grpc_request("http://localhost/etcdserverpb.Watch/Watch", create);
    request.headers_mut().insert("authorization", alice.parse().unwrap());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let told = runtime.block_on(async {
        let socket = tokio::net::TcpStream::connect(&server.address).await.unwrap();
        let mut builder = hyper::client::conn::http2::Builder::new(TokioExecutor::new());
        builder.initial_stream_window_size(65_535).initial_connection_window_size(65_535);
        let (mut sender, connection) = builder.handshake(TokioIo::new(socket)).await.unwrap();
        tokio::spawn(connection);
        let mut body = sender.send_request(request).await.unwrap().into_body();
        let mut told = Vec::new();
        let mut is_revoked = false;
        while !told.windows(16).rev().take(1_000).any(|text| text == b"PermissionDenied") {
            let frame = tokio::time::timeout(TIMEOUT, body.frame()).await.unwrap();
            told.extend_from_slice(&frame.unwrap().unwrap().into_data().unwrap());
            if told.len() > 1_000 && !is_revoked {
                send(&root, "PUT", "/v1/auth/roles/app", "{}");
                is_revoked = true;
            }
        }
        told
    });
    let has = |key: &[u8]| told.windows(key.len()).any(|bytes| bytes == key);
    assert!(has(b"a/1") && !has(b"a/3") && !has(b"a/4"), "{} bytes", told.len());
}

#[test]
fn new_cluster_has_the_feature_level_of_its_members() {
    let server = Server::start();
    // Both requests need a feature level above that of the first release.
    let role = server.put("/v1/auth/roles/early", r#"{"permissions":[]}"#);
    assert!(role.status < 300, "{role:?}");
    let (_, status) = grpc(&server, "/etcdserverpb.Auth/RoleAdd", b"\x0a\x01r");
    assert_eq!(status, "0");
}

#[test]
fn gateway_spells_header_names_as_etcd_and_the_http_api_in_lowercase() {
    let server = Server::start();
    let request = |target: &str, body: &str| {
        let length = body.len();
        format!(
            "{target} HTTP/1.1\r\nHost: {}\r\nContent-Length: {length}\r\n\r\n{body}",
            server.address
        )
    };
    let of_http_api = (request("GET /missing", ""), ["content-length", "content-type", "date"]);
    let of_etcd = ["Content-Length", "Content-Type", "Date"];
    let watch = request("POST /v3/watch", r#"{"create_request":{"key":"YQ=="}}"#);
    // All requests share one connection, as behind a proxy.
    let mut connection = std::io::BufReader::new(std::net::TcpStream::connect(&server.address).unwrap());
    connection.get_ref().set_read_timeout(Some(TIMEOUT)).unwrap();
    for (request, expected) in [
        of_http_api.clone(),
        (request("POST /v3/lease/grant", r#"{"TTL":60}"#), of_etcd),
        (request("POST /v3beta/kv/range", "invalid"), of_etcd),
        of_http_api,
        (watch, ["Transfer-Encoding", "Content-Type", "Date"]),
    ] {
        connection.get_mut().write_all(request.as_bytes()).unwrap();
        let lines = std::io::BufRead::lines(&mut connection).map(Result::unwrap);
        let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
        let value = |name: &str| head.iter().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        assert!(expected.iter().all(|name| value(name).is_some()), "{request}: {head:?}");
        let length = value(expected[0]).unwrap().parse().unwrap_or(0);
        connection.read_exact(&mut vec![0; length]).unwrap();
    }
}

/// Requests that are rejected before the end of a large body, with their status.
const EARLY_REJECTIONS: [(&str, u16); 4] = [
    ("/v1/txn", 413),
    ("/v3/kv/put", 400),
    ("/v3/watch", 400),
    ("/v3/lease/keepalive", 400),
];

/// Returns an unfinished JSON document that exceeds the buffers of the sockets and the windows of HTTP/2.
fn endless_document() -> Vec<u8> {
    [&b"{\"key\":\""[..], &vec![b'a'; 16 << 20]].concat()
}

#[test]
fn a_client_that_is_still_sending_gets_its_rejection() {
    let server = Server::start();
    let body = endless_document();
    for (target, status) in EARLY_REJECTIONS {
        assert_eq!(server.send("POST", target, &[], &body).status, status, "{target}");
    }
}

/// After a reset, curl 7.88 discards the response.
#[test]
fn a_rejection_does_not_reset_an_http2_request() {
    use futures_util::StreamExt as _;

    let server = Server::start();
    let document = bytes::Bytes::from(endless_document());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let socket = tokio::net::TcpStream::connect(&server.address).await.unwrap();
        let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(socket));
        let (mut sender, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        for (target, status) in EARLY_REJECTIONS {
            let chunks = Vec::from_iter(document.chunks(64 << 10).map(|chunk| document.slice_ref(chunk)));
            let (sent, was_sent) = tokio::sync::oneshot::channel();
            let last = futures_util::stream::once(async { sent.send(()).map(|()| bytes::Bytes::new()).unwrap() });
            let body = futures_util::stream::iter(chunks).chain(last).map(Ok::<_, std::io::Error>);
            let request = http::Request::post(format!("http://{}{target}", server.address));
            let response = sender.send_request(request.body(axum::body::Body::from_stream(body)).unwrap());
            let response = tokio::time::timeout(TIMEOUT, response).await.unwrap().unwrap();
            assert_eq!(response.status(), status, "{target}");
            let was_sent = tokio::time::timeout(TIMEOUT, was_sent).await.unwrap();
            assert!(was_sent.is_ok(), "{target}: the stream was reset");
        }
    });
}

#[test]
fn a_rejection_of_the_gateway_keeps_the_connection() {
    let server = Server::start();
    assert_eq!(server.put("/v1/auth/users/root", r#"{"roles":["root"]}"#).status, 201);
    assert_eq!(server.post("/v1/auth/tokens", &serde_json::json!({"user": "root"})).status, 201);
    assert_eq!(server.put("/v1/auth", r#"{"enabled":true}"#).status, 200);
    let mut connection = std::io::BufReader::new(std::net::TcpStream::connect(&server.address).unwrap());
    connection.get_ref().set_read_timeout(Some(TIMEOUT)).unwrap();
    let head = |target: &str, framing: &str| format!("POST {target} HTTP/1.1\r\nHost: {}\r\n{framing}\r\n\r\n", server.address);
    let (sized, chunked) = ("Content-Length: 2", "Transfer-Encoding: chunked");
    for (request, status) in [
        (head("/v3/kv/put", sized) + "{}", " 400 "),
        (head("/v3/kv/put", chunked) + "2\r\n{}\r\n0\r\n\r\n", " 400 "),
        (head("/v3/auth/status", sized) + "{}", " 200 "),
    ] {
        connection.get_mut().write_all(request.as_bytes()).unwrap();
        let lines = std::io::BufRead::lines(&mut connection).map(|line| line.unwrap().to_lowercase());
        let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
        assert!(head.first().is_some_and(|line| line.contains(status)), "{request}: {head:?}");
        assert!(!head.contains(&"connection: close".into()), "{request}: {head:?}");
        let length = head.iter().find_map(|line| line.strip_prefix("content-length: "));
        connection.read_exact(&mut vec![0; length.unwrap().parse().unwrap()]).unwrap();
    }
}

#[test]
fn a_body_that_arrives_after_its_rejection_closes_the_connection() {
    let server = Server::start();
    server.put("/a", "keep");
    for repeats in [1, 100_000] {
        let mut connection = std::net::TcpStream::connect(&server.address).unwrap();
        connection.set_read_timeout(Some(TIMEOUT)).unwrap();
        let (host, body) = (&server.address, "\n{}".repeat(repeats));
        let head = format!("PUT /v3/kv/put HTTP/1.1\r\nHost: {host}\r\nContent-Length: {}\r\n\r\n", body.len());
        connection.write_all(head.as_bytes()).unwrap();
        let lines = std::io::BufRead::lines(std::io::BufReader::new(&connection)).map(|line| line.unwrap().to_lowercase());
        let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
        assert!(head[0].contains(" 501 ") && head.contains(&"connection: close".into()), "{head:?}");
        let next = format!("DELETE /a#b HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
        // Each call fails if the server has closed the connection.
        let _ = connection.write_all((body + &next).as_bytes());
        let mut rest = Vec::new();
        let _ = connection.read_to_end(&mut rest);
        assert!(!String::from_utf8_lossy(&rest).contains("HTTP/1.1"), "{repeats}");
        assert_eq!(server.get("/a").text(), "keep");
    }
}

#[test]
fn status_has_an_empty_downgrade_info() {
    let status = Server::start().post("/v3/maintenance/status", &serde_json::json!({})).json();
    assert_eq!(status["downgradeInfo"], serde_json::json!({}), "{status}");
}
