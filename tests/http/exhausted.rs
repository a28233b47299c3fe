//! Exhausted limits: their reports, and the requests that still work.

use serde_json::json;

use crate::support::{Server, wait_until};

fn assert_reported(server: &Server, limit: &str) {
    wait_until(|| server.get("/status").json()["exhausted_limits"][0]["limit"] == limit);
    let metrics = server.get("/metrics").text();
    let (_, count) = metrics
        .split_once(&format!("metcd_limit_rejections_total{{limit=\"{limit}\"}} "))
        .unwrap();
    assert!(!count.starts_with('0'), "{metrics}");
}

#[test]
fn full_idempotency_table_is_reported_and_blocks_no_release_or_session() {
    let server = Server::start_with(&["idempotency.max_entries=1"]);
    let send = |method, target: &str, key: &str| server.send(method, target, &[("Idempotency-Key", key)], b"");
    let lease = server.post("/v1/leases", &json!({"ttl": 600})).json()["id"].clone();
    let token = server.send("POST", "/v1/locks/job?ttl=10m", &[], b"").json()["fencing_token"].clone();
    assert_eq!(send("PUT", "/k", "1").status, 201);
    assert_eq!(server.get("/status").json()["exhausted_limits"], json!([]));
    send("PUT", "/k", "2").refused(429, "overloaded");
    assert_reported(&server, "idempotency");
    assert_eq!(server.get("/health").json()["exhausted_limits"][0]["limit"], "idempotency");

    assert_eq!(send("DELETE", &format!("/v1/leases/{}", lease.as_str().unwrap()), "3").status, 200);
    assert_eq!(send("DELETE", &format!("/v1/locks/job?fencing_token={token}"), "4").status, 204);
    let retry = send("DELETE", &format!("/v1/locks/job?fencing_token={token}"), "4");
    assert_eq!(retry.header("idempotent-replayed"), "true");
    assert_eq!(server.get("/v1/leases").json()["leases"], json!([]));
    assert_eq!(send("PUT", "/new", &format!("metcd-session:{:032x}:1", 1)).status, 201);
}

#[test]
fn limit_of_watchers_is_reported() {
    let server = Server::start_with(&["limits.max_watchers=1"]);
    let mut watch = server.begin("GET", "/v1/watch?prefix=a", &[], b"");
    assert_eq!(watch.head().status, 200);
    server.get("/v1/watch?prefix=a").refused(429, "too_many_watchers");
    assert_reported(&server, "watchers");
}

#[test]
fn limit_of_connections_is_reported() {
    let server = Server::start_with(&["limits.max_connections=16"]);
    let mut watches = Vec::new();
    wait_until(|| {
        watches.push(server.begin("GET", "/v1/watch?prefix=a", &[], b""));
        watches.last_mut().unwrap().head().status == 429
    });
    drop(watches);
    assert_reported(&server, "connections");
}
