//! The error for a first mistake names the right request, and that request works.

use crate::support::{Answer, Server};

fn send(server: &Server, request: &str, body: &str) -> Answer {
    let (method, target) = request.split_once(' ').unwrap();
    let mut exchange = server.begin(method, target, &[], body.as_bytes());
    let mut response = exchange.head();
    // A watch never completes.
    if response.status >= 400 {
        exchange.body_of(&mut response);
    }
    response
}

fn detail(server: &Server, request: &str, body: &str, status: u16) -> String {
    let response = send(server, request, body);
    assert_eq!(response.status, status, "{request}: {response:?}");
    response.json()["detail"].as_str().unwrap().to_owned()
}

/// Sends a request as an error prints it: `METHOD TARGET`, or `curl -X METHOD TARGET -d BODY`.
fn follow(server: &Server, named: &str) -> Answer {
    let named = named.trim_start_matches("curl -X ");
    let (request, body) = named.split_once(" -d ").unwrap_or((named, ""));
    send(server, request, body.trim_matches('\''))
}

#[test]
fn the_named_request_works() {
    let server = Server::start();
    assert_eq!(send(&server, "POST /v1/leases", r#"{"id":"1","ttl":"10m"}"#).status, 201);
    assert_eq!(server.put("/config/a", "1").status, 201);
    assert_eq!(server.put("/v1/kv/status/a", "1").status, 201);
    let (list, grant) = ("GET /v1/kv?prefix=config/", r#"curl -X POST /v1/leases -d '{"ttl":30}'"#);
    for (mistake, body, status, named) in [
        ("GET /config/", "", 404, list),
        ("GET /config", "", 404, list),
        ("GET /config/*", "", 404, list),
        ("GET /v1/kv/config/", "", 404, list),
        ("GET /a%20b%26c/", "", 404, "GET /v1/kv?prefix=a%20b%26c/"),
        ("GET /config/?recurse", "", 400, list),
        ("GET /v1/kv/config/?keys", "", 400, list),
        ("GET /config/?recursive=true", "", 400, list),
        ("GET /config/?prefix=true", "", 400, list),
        ("GET /?prefix=config/", "", 400, list),
        ("GET /kv?prefix=config/", "", 400, list),
        ("GET /v1/keys?prefix=config/", "", 404, list),
        ("GET /v1/kv?prefix=config/&recurse", "", 400, list),
        ("GET /v1/kv?key=config/a", "", 400, "GET /v1/kv/config/a"),
        ("GET /v2/keys/config/a", "", 404, "GET /v1/kv/config/a"),
        ("GET /kv/config/a", "", 404, "GET /v1/kv/config/a"),
        ("GET /api/v1/kv/config/a", "", 404, "GET /v1/kv/config/a"),
        ("DELETE /old/", "", 404, "DELETE /v1/kv?prefix=old/"),
        ("DELETE /old/?recurse", "", 400, "DELETE /v1/kv?prefix=old/"),
        ("GET /config/a?watch=true", "", 400, "GET /v1/watch?key=config/a"),
        ("GET /v1/kv?prefix=config/&watch", "", 400, "GET /v1/watch?prefix=config/"),
        ("GET /v1/watch/config/", "", 404, "GET /v1/watch?prefix=config/"),
        ("GET /watch?prefix=config/", "", 400, "GET /v1/watch?prefix=config/"),
        ("GET /v1/watch?key=config/&recursive", "", 400, "GET /v1/watch?prefix=config/"),
        ("POST /hello", "world", 405, "curl -X PUT /hello -d VALUE"),
        ("PATCH /v1/kv/hello", "world", 405, "curl -X PUT /v1/kv/hello -d VALUE"),
        ("PUT /hello?value=world", "", 400, "curl -X PUT /v1/kv/hello -d VALUE"),
        ("POST /v1/kv", r#"{"key":"a"}"#, 405, "curl -X PUT /v1/kv/KEY -d VALUE"),
        ("POST /version", "1.2", 405, "curl -X PUT /v1/kv/version -d VALUE"),
        ("PUT /v2/keys/hello", "value=a", 405, "PUT /v1/kv/hello"),
        ("POST /v1/leases", "", 400, grant),
        ("POST /v1/leases", "ttl=30", 400, grant),
        ("POST /v1/leases", r#"{"TTL":30}"#, 400, grant),
        ("POST /v1/leases?ttl=30", "", 400, grant),
        ("PUT /v1/leases", r#"{"ttl":30}"#, 405, grant),
        ("GET /leases", "", 404, "GET /v1/leases"),
        ("GET /v1/lease/1", "", 404, "GET /v1/leases/1"),
        ("POST /v1/leases/1/renew", "", 404, "POST /v1/leases/1/keepalive"),
        ("PUT /v1/leases/1", "", 405, "curl -X POST /v1/leases/1/keepalive"),
        ("GET /v1/leases/1/keepalive", "", 405, "curl -X POST /v1/leases/1/keepalive"),
        ("GET /v1/kv/?prefix=config/", "", 400, list),
        ("GET /v1/watch?key=config/&prefix=true", "", 400, "GET /v1/watch?prefix=config/"),
        ("GET /members/1", "", 405, "GET /members"),
        ("POST /v1/leases/1/revoke", "", 404, "DELETE /v1/leases/1"),
        ("POST /v1/lock/a", "", 404, "POST /v1/locks/a"),
        ("POST /locks/b", "", 405, "POST /v1/locks/b"),
        ("PUT /c?acquire=1", "", 400, "POST /v1/locks/c"),
        ("GET /v1/elections", "", 404, "GET /v1/locks"),
        ("GET /v1/users", "", 404, "GET /v1/auth/users"),
        ("GET /healthz", "", 404, "GET /health"),
        ("GET /v1/status", "", 404, "GET /status"),
    ] {
        let detail = detail(&server, mistake, body, status);
        assert!(detail.contains(&format!("`{named}`")), "{mistake}: {detail}");
        let response = follow(&server, named);
        assert!(response.status < 300, "{named}: {response:?}");
    }
    assert!(detail(&server, "POST /4", "http://127.0.0.1:1", 405).contains("`POST /members`"));
    for route in [
        "POST /v1/txn",
        "POST /v1/compact",
        "PUT /v1/auth/roles/app",
        "PUT /v1/auth/users/alice",
    ] {
        let detail = detail(&server, route, "a=b", 400);
        let response = follow(&server, detail.rsplit('`').nth(1).unwrap());
        assert!(response.status < 300, "{detail}: {response:?}");
    }
}

#[test]
fn advice_names_the_mechanism_and_does_not_mislead() {
    let server = Server::start();
    for (mistake, status, named, absent) in [
        ("POST /hello", 405, "-X PUT", "txn"),
        ("POST /txn", 405, "`POST /v1/txn`", "?"),
        ("PUT /a?cas=7", 400, "If-Match", "takes"),
        ("PUT /a?prevExist=false", 400, "If-None-Match: *", "takes"),
        ("PUT /a?ex=5", 400, "?ttl=", "takes"),
        ("GET /a?stale", 400, "consistency=serializable", "takes"),
        ("GET /a?token=abc", 400, "Authorization: Bearer", "abc"),
        ("GET /v1/watch?key=a&since=3", 400, "from_revision", "takes"),
        ("GET /status/a", 404, "`/v1/kv/status/a`", "did you mean"),
        ("PUT /version", 405, "`/v1/kv/version`", "POST"),
        ("POST /v1/leases/9/keepalive", 404, "expired", "?ttl="),
        ("GET /v1/leases/9", 404, "expired", "?ttl="),
        ("PUT /a?lease=9", 404, "?ttl=", "prefix"),
        ("GET /users/alice", 404, "prefix=users/alice/", "/v1/auth"),
        ("PUT /v1/leases", 405, "POST /v1/leases", "/v1/kv"),
        ("PUT /leader", 405, "`/v1/kv/leader`", "?"),
        ("POST /v1/leases/keepalive", 405, "/v1/leases/ID/keepalive", "keepalive/keepalive"),
        ("POST /members/add", 405, "`POST /members`", "/v1/kv"),
        ("DELETE /v1/leases", 405, "`DELETE /v1/leases/ID`", "/v1/kv"),
        ("POST /v1/locks", 405, "`POST /v1/locks/NAME`", "/v1/kv"),
        ("DELETE /v1/locks/a?token=7", 400, "fencing_token", "Authorization"),
        ("DELETE /a", 404, "key not found", "prefix"),
        ("DELETE /*", 404, "prefix=PREFIX", "prefix=`"),
        ("DELETE /v1/kv?recurse", 400, "prefix=PREFIX", "prefix=`"),
    ] {
        let detail = detail(&server, mistake, "", status);
        assert!(detail.contains(named) && !detail.contains(absent), "{mistake}: {detail}");
    }
}

#[test]
fn the_manual_lists_the_reserved_names() {
    let server = Server::start();
    let mut lines = include_str!("../../docs/http-api.md").lines();
    let list = lines
        .find_map(|line| line.strip_prefix("These first segments are reserved:"))
        .unwrap();
    let names: Vec<&str> = list.split('`').skip(1).step_by(2).collect();
    for name in &names {
        server.put(&format!("/{name}/a/b"), "").refused(405, "reserved_key");
    }
    for path in server.get("/openapi.json").json()["paths"].as_object().unwrap().keys() {
        let first = path.split('/').nth(1).unwrap();
        assert!(["", "{key}"].contains(&first) || names.contains(&first), "{path}");
    }
}
