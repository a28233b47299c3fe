//! Leases and revision jumps.

use metcd_harness::until;
use serde_json::json;

use crate::support::{Server, wait_until};

#[test]
fn a_lease_is_granted_shown_kept_alive_and_revoked() {
    let server = Server::start();
    let granted = server.post("/v1/leases", &json!({"ttl": 60}));
    assert_eq!((granted.status, &granted.json()["ttl"], granted.revision()), (201, &json!(60), 1));
    let id = granted.json()["id"].as_str().unwrap().to_owned();
    assert_eq!(server.put(&format!("/a?lease={id}"), "x").status, 201);
    assert_eq!(server.put(&format!("/%ff?lease={id}"), "x").status, 201);
    let shown = server.get(&format!("/v1/leases/{id}")).json();
    assert_eq!(
        (&shown["id"], &shown["keys"], &shown["keys_base64"]),
        (&json!(id), &json!(["a"]), &json!(["/w=="]))
    );
    let remaining = shown["remaining"].as_f64().unwrap();
    assert!(remaining > 0.0 && remaining <= 60.0, "{remaining}");
    assert_eq!(server.get("/v1/leases").json()["leases"], json!([{"id": id, "ttl": 60}]));
    assert_eq!(
        server.post(&format!("/v1/leases/{id}/keepalive"), &json!({})).json(),
        json!({"id": id, "ttl": 60})
    );
    let object = server.send("GET", "/a", &[("Accept", "application/json")], b"").json();
    assert_eq!(object["lease"], json!(id));
    let revoked = server.delete(&format!("/v1/leases/{id}"));
    assert_eq!(revoked.json(), json!({"revision": 4, "deleted": 2}));
    server.get("/a").refused(404, "not_found");
    server.delete(&format!("/v1/leases/{id}")).refused(404, "lease_not_found");
    server
        .post(&format!("/v1/leases/{id}/keepalive"), &json!({}))
        .refused(404, "lease_not_found");
    server.put(&format!("/a?lease={id}"), "x").refused(404, "lease_not_found");
    server.get("/v1/leases/abc").invalid();
    server.post("/v1/leases", &json!({"ttl": 0})).invalid();
}

#[test]
fn a_key_with_a_ttl_expires_unless_it_is_rewritten() {
    let server = Server::start();
    server.put("/goes?ttl=300ms", "x");
    server.put("/stays?ttl=300ms", "x");
    server.put("/stays", "y");
    until("the key expires", || server.get("/goes").status == 404);
    assert_eq!(server.get("/stays").text(), "y");
    assert_eq!(server.get("/v1/leases").json()["leases"], json!([]));
    server.put("/a?ttl=1s&lease=1", "").invalid();
    server.put("/a?ttl=1x", "").invalid();
}

#[test]
fn an_expired_lease_deletes_its_keys_in_one_revision() {
    let server = Server::start();
    let id = server.grant(600);
    for key in ["a", "b", "c"] {
        assert_eq!(server.put(&format!("/{key}?lease={id}"), "x").status, 201);
    }
    server.post(&format!("/v1/leases/{id}/keepalive?remaining=300ms"), &json!({}));
    wait_until(|| server.get("/a").status == 404);
    let left = server.get("/v1/kv");
    assert_eq!((&left.json()["kvs"], left.revision()), (&json!([]), 5));
    server.get(&format!("/v1/leases/{id}")).refused(404, "lease_not_found");
}

#[test]
fn a_keepalive_resets_the_ttl() {
    let server = Server::start();
    let id = server.grant(600);
    server.put(&format!("/a?lease={id}"), "x");
    let remaining = || server.get(&format!("/v1/leases/{id}")).json()["remaining"].as_f64().unwrap();
    wait_until(|| remaining() < 599.5);
    // Repeat the check, because a slow request can hide the increase.
    wait_until(|| {
        let before = remaining();
        assert_eq!(server.post(&format!("/v1/leases/{id}/keepalive"), &json!({})).status, 200);
        remaining() > before
    });
}

#[test]
fn a_lease_can_be_migrated_with_its_id_and_remaining_ttl() {
    let server = Server::start();
    let known = json!({"ttl": 600, "id": "7587891234567890123"});
    assert_eq!(
        server.post("/v1/leases", &known).json(),
        json!({"id": "7587891234567890123", "ttl": 600})
    );
    server.post("/v1/leases", &known).refused(409, "lease_exists");
    server.post("/v1/leases", &json!({"ttl": 600, "id": 0})).invalid();
    let lease = "/v1/leases/7587891234567890123";
    let remaining = || server.get(lease).json()["remaining"].as_f64().unwrap();
    let renewed = server.post(&format!("{lease}/keepalive?remaining=60s"), &json!({}));
    assert_eq!((renewed.status, &renewed.json()["ttl"]), (200, &json!(600)));
    assert!((1.0..=60.0).contains(&remaining()), "{}", remaining());
    server.post(&format!("{lease}/keepalive?remaining=1h"), &json!({}));
    assert!(
        (61.0..=600.0).contains(&remaining()),
        "the remaining TTL is limited to the granted TTL: {}",
        remaining()
    );
}

#[test]
fn the_revision_can_jump_forward() {
    let server = Server::start();
    server.put("/a", "1");
    let leap = |revision: u64| server.post("/v1/compact", &json!({"revision": revision, "leap": true}));
    assert_eq!(leap(7_000).json(), json!({"revision": 7_000, "compacted_revision": 7_000}));
    assert_eq!(
        leap(5).json(),
        json!({"revision": 7_000, "compacted_revision": 7_000}),
        "the revision never decreases"
    );
    server.get("/a?revision=2").refused(410, "compacted");
    assert_eq!((server.get("/a").text().as_str(), server.put("/a", "2").revision()), ("1", 7_001));
    leap(u64::MAX).invalid();
}

#[test]
fn leases_and_tokens_accept_a_duration_as_ttl() {
    let server = Server::start();
    assert_eq!(server.post("/v1/leases", &json!({"ttl": "1m30s"})).json()["ttl"], 90);
    server.post("/v1/leases", &json!({"ttl": "soon"})).invalid();
    assert_eq!(server.put("/v1/auth/users/alice", "{}").status, 201);
    assert_eq!(
        server.post("/v1/auth/tokens", &json!({"user": "alice", "ttl": "8h"})).json()["ttl"],
        28_800
    );
}

#[test]
fn revocation_of_a_large_lease_responds_after_its_last_step() {
    // Without optimization, the revocation takes seconds of CPU time.
    let server = Server::start_with(&["limits.max_txn_ops=10000", "limits.request_timeout=5m", "limits.max_timeout=5m"]);
    server.reaches(4);
    let id = server.post("/v1/leases", &json!({"ttl": 86_400})).json()["id"].clone();
    for part in 0..6 {
        let puts = (0..8400).map(|n| json!({"put": {"key": format!("{part}/{n}"), "value": "", "lease": id}}));
        assert_eq!(server.post("/v1/txn", &json!({"then": Vec::from_iter(puts)})).status, 200);
    }
    let before = server.put("/other", "x").revision();
    let lease = format!("/v1/leases/{}", id.as_str().unwrap());
    let revoked = server.delete(&lease);
    assert_eq!((&revoked.json()["deleted"], revoked.revision()), (&json!(50_400), before + 2));
    assert_eq!(server.get("/v1/kv?count_only=true").json()["count"], 1);
    server.get(&lease).refused(404, "lease_not_found");
}
