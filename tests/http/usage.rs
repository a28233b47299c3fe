//! Quotas per prefix over both APIs, and the parameters of the usage endpoints.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::json;

use crate::etcd::grpc;
use crate::support::{Server, wait_until};

#[test]
fn a_full_prefix_rejects_only_its_own_growth_until_deletes_are_compacted() {
    let server = Server::start();
    // Each put has 1,000 logical bytes.
    let value = "x".repeat(1000 - 64 - "r/a/0".len());
    let keyed = || server.send("PUT", "/r/a/0", &[("idempotency-key", "first")], value.as_bytes());
    assert_eq!(keyed().status, 201);
    assert_eq!(server.put("/v1/quotas?prefix=r/&per_child", r#"{"max_bytes":3000}"#).status, 204);
    assert_eq!(server.put("/r/a/1", &value).status, 201);
    assert_eq!(server.put("/r/a/1", &value).status, 204);

    let last_index = || server.get("/status").json()["wal"]["last_index"].as_u64().unwrap();
    let before = last_index();
    for _ in 0..30 {
        server.put("/r/a/2", "").refused(507, "quota_exceeded");
    }
    assert!(last_index() - before < 10, "rejected writes must not use the log");
    assert!(server.get("/metrics").text().contains("\nmetcd_quota_rejections_total 30\n"));
    let txn = json!({"then": [{"put": {"key": "free", "value": ""}}, {"put": {"key": "r/a/2", "value": ""}}]});
    let rejected = server.post("/v1/txn", &txn).json();
    assert_eq!(
        (&rejected["code"], &rejected["outcome"]),
        (&json!("quota_exceeded"), &json!("not_applied"))
    );
    let message = "the prefix `r/a/` would exceed its quota of 3000B per child of `r/`";
    assert!(rejected["detail"].as_str().unwrap().starts_with(message), "{rejected}");
    let of_etcd = server.post("/v3/kv/put", &json!({"key": BASE64_STANDARD.encode("r/a/2")}));
    assert!(of_etcd.text().contains(message), "{of_etcd:?}");
    assert_eq!(grpc(&server, "/etcdserverpb.KV/Put", b"\x0a\x05r/a/2").1, "8");
    assert_eq!(keyed().header("idempotent-replayed"), "true");

    assert_eq!(server.put("/r/b/0", &value).status, 201);
    assert_eq!(server.post("/v1/leases", &json!({"ttl": 60})).status, 201);
    assert_eq!(server.get("/health").json(), json!({"health": true}));
    assert_eq!(
        server.get("/v1/quotas").json()["quotas"],
        json!([{"prefix": "r/", "per_child": true, "max_bytes": 3000, "bytes": 3000, "largest_child": {"prefix": "r/a/"}}])
    );

    // The quota of a child replaces the quota per child.
    assert_eq!(server.put("/v1/quotas?prefix=r/a/", r#"{"max_bytes":4000}"#).status, 204);
    assert_eq!(server.put("/r/a/2", &value).status, 201);
    assert_eq!(server.delete("/v1/quotas?prefix=r/a/").status, 204);
    server.delete("/v1/quotas?prefix=r/a/").refused(404, "not_found");

    let revision = server.delete("/v1/kv?prefix=r/a/").revision();
    server.put("/r/a/0", "").refused(507, "quota_exceeded");
    // Garbage collection resumes in an idle cluster after the counters have released their pin.
    let physical = server.post("/v3/kv/compaction", &json!({"revision": revision, "physical": true}));
    assert_eq!(physical.status, 200, "{physical:?}");
    assert_eq!(server.put("/r/a/0", &value).status, 201);
}

#[test]
fn top_names_the_keys_and_addresses_of_grpc_calls_without_credentials() {
    let server = Server::start();
    wait_until(|| {
        let measuring = server.begin("GET", "/v1/top?wait=300ms", &[], b"");
        // Only calls during the measurement count, so a slow machine can need several attempts.
        for _ in 0..3 {
            grpc(&server, "/etcdserverpb.KV/Range", b"\x0a\x03a/\xff");
        }
        let top = measuring.finish(false).json();
        let of = |name: &str, value: &str| json!([{name: value, "writes": 0, "written_bytes": 0, "reads": top["reads"]}]);
        if top["reads"] != 0 {
            assert_eq!((&top["keys"], &top["prefixes"]), (&of("key_base64", "YS//"), &of("prefix", "a/")));
            assert_eq!((&top["addresses"], &top["users"]), (&of("address", "127.0.0.1"), &json!([])));
        }
        top["reads"] != 0
    });
}

#[test]
fn invalid_usage_parameters_and_quotas_are_rejected() {
    let server = Server::start();
    for query in ["depth=33", "limit=0", "limit=10001", "delimiter="] {
        server.get(&format!("/v1/usage?{query}")).invalid();
        server.get(&format!("/v1/top?{query}")).invalid();
    }
    // An unset variable must not limit all keys.
    for query in ["", "?prefix=", "?prefix=a&all=true"] {
        let rejected = server.put(&format!("/v1/quotas{query}"), r#"{"max_bytes":1}"#);
        assert!(rejected.status == 400 && rejected.text().contains("`all=true`"), "{rejected:?}");
    }
    assert_eq!(server.put("/v1/quotas?all=true", r#"{"max_bytes":1}"#).status, 204);
    assert_eq!(server.get("/v1/quotas").json()["quotas"][0]["prefix"], "");
    server.delete("/v1/quotas?prefix=").invalid();
    assert_eq!(server.delete("/v1/quotas?all=true").status, 204);
    server.put("/v1/quotas?prefix=a", r#"{"max_bytes":0}"#).invalid();
    let long = format!("/v1/quotas?prefix={}", "k".repeat(4097));
    server.put(&long, r#"{"max_bytes":1}"#).refused(400, "key_too_large");
    server.put("/a::b::c", "");
    let entries = server.get("/v1/usage?delimiter=::&depth=2").json()["entries"].clone();
    assert_eq!((&entries[0]["prefix"], &entries[1]["prefix"]), (&json!("a::"), &json!("a::b::")));
}

#[test]
fn quotas_are_rejected_while_an_older_member_is_possible() {
    let server = Server::start_with(&["cluster.feature_level=3"]);
    let rejected = server.put("/v1/quotas?prefix=a/", r#"{"max_bytes":1}"#);
    rejected.refused(503, "not_ready");
    assert!(rejected.text().contains("needs feature level 4"), "{rejected:?}");
    assert_eq!(server.put("/a/1", "v").status, 201);
    assert_eq!(server.get("/v1/usage").json()["keys"], 1);
}
