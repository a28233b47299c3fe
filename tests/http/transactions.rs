//! The limits of large transactions, and transactions without writes.

use serde_json::{Value, json};

use super::support::{Answer, Server};

fn many(count: usize, element: impl Fn(usize) -> Value) -> Vec<Value> {
    (0..count).map(element).collect()
}

fn put(key: &str) -> Value {
    json!({"put": {"key": key, "value": "1"}})
}

fn range(number: usize) -> Value {
    json!({(["get", "delete"][number % 2]): {"prefix": format!("r{number}/")}})
}

fn last_index(server: &Server) -> u64 {
    server.get("/status").json()["wal"]["last_index"].as_u64().unwrap()
}

fn keyed(server: &Server, target: &str, key: &str, txn: &Value) -> Answer {
    server.send("POST", target, &[("Idempotency-Key", key)], txn.to_string().as_bytes())
}

#[track_caller]
fn assert_too_many_ranges(response: &Answer) {
    response.invalid();
    assert!(response.text().contains("limits.max_txn_range_ops"), "{}", response.text());
}

#[test]
fn a_transaction_that_writes_has_at_most_128_operations_on_ranges() {
    // The setting of a copied file of 0.9.0.
    let server = Server::start_with(&["limits.max_txn_ops=10000"]);
    let nested = |count| json!({"txn": {"else": many(count, range)}});
    let token = server.send("POST", "/v1/locks/job?ttl=1h", &[], b"").json()["fencing_token"].clone();
    for target in ["/v1/txn".to_owned(), format!("/v1/txn?lock=job&fencing_token={token}")] {
        for txn in [
            json!({"then": many(128, range), "else": many(128, range)}),
            json!({"then": [nested(64), nested(64)]}),
            json!({"then": many(5000, |key| json!({(["get", "delete"][key % 2]): {"key": key.to_string()}}))}),
            json!({"then": many(5000, |_| range(0))}),
        ] {
            assert_eq!(server.post(&target, &txn).status, 200);
        }
        for txn in [
            json!({"then": many(129, range)}),
            json!({"then": [put("a")], "else": many(129, |_| range(0))}),
            json!({"then": [nested(64), nested(65)]}),
        ] {
            assert_too_many_ranges(&server.post(&target, &txn));
        }
    }
    let of_etcd = |count, operation: Value| server.post("/v3/kv/txn", &json!({"failure": many(count, |_| operation.clone())}));
    let deletion = json!({"requestDeleteRange": {"key": "YQ==", "rangeEnd": "Yg=="}});
    assert_eq!(of_etcd(128, deletion.clone()).status, 200);
    assert_eq!(
        of_etcd(129, deletion).json()["message"],
        "etcdserver: too many operations in txn request"
    );
    let kept = many(129, |key| json!({"requestPut": {"key": format!("{key:04}"), "ignoreValue": true}}));
    assert!(
        server
            .post("/v3/kv/txn", &json!({"failure": kept}))
            .text()
            .contains("too many operations")
    );

    let raised = Server::start_with(&["limits.max_txn_range_ops=500"]);
    assert_eq!(raised.post("/v1/txn", &json!({"then": many(500, range)})).status, 200);
}

#[test]
fn comparisons_of_ranges_count_only_where_they_overlap() {
    let server = Server::start();
    let is_empty = |start: usize, end: usize| json!({"start": format!("{start:05}"), "end": format!("{end:05}"), "target": "version", "op": "=", "value": 0});
    let guarded = |compare: Vec<Value>| server.post("/v1/txn", &json!({"compare": compare, "then": [put("a")]}));
    assert_eq!(guarded(many(5000, |at| is_empty(5000 - at, 5001 - at))).status, 200);
    assert_eq!(guarded(many(5000, |at| is_empty(at, at + 128))).status, 200);
    assert_too_many_ranges(&guarded(many(5000, |at| is_empty(at, at + 129))));
    let value = |op: &'static str| move |_| json!({"key": "a", "target": "value", "op": op, "value": "00"});
    assert_eq!(guarded(many(5000, value("!="))).json()["succeeded"], true);
    assert_eq!(guarded(many(128, value(">"))).json()["succeeded"], true);
    assert_too_many_ranges(&guarded(many(129, value(">"))));
}

#[test]
fn a_transaction_without_writes_is_neither_logged_nor_stored() {
    let server = Server::start();
    let token = server.send("POST", "/v1/locks/job?ttl=1h", &[], b"").json()["fencing_token"].clone();
    let fenced = format!("/v1/txn?lock=job&fencing_token={token}");
    let get = json!({"then": [{"get": {"key": "a"}}]});
    for (target, txn) in [("/v1/txn", &get), ("/v1/txn", &json!({"then": [{"txn": get}]})), (&fenced, &get)] {
        for value in ["first", "second"] {
            server.put("/a", value);
            let before = last_index(&server);
            for _ in 0..20 {
                let response = keyed(&server, target, "one key", txn);
                assert!(response.text().contains(value), "{}", response.text());
                assert_eq!(response.header("idempotency-key-ignored"), "true");
            }
            // The leader appends periodic entries.
            assert!(last_index(&server) - before < 10, "{target} {txn}");
        }
    }
    assert!(server.get("/metrics").text().contains("\nmetcd_idempotency_bytes 0\n"));
    server.delete(&format!("/v1/locks/job?fencing_token={token}"));
    keyed(&server, &fenced, "one key", &get).refused(412, "lock_lost");
}

#[test]
#[ignore = "extended: stores 224 MiB of responses"]
fn large_stored_responses_name_their_limit_and_do_not_stop_puts() {
    let server = Server::start();
    server.put("/large", &metcd_harness::noise(2_000_000));
    let mut operations = many(8, |_| json!({"get": {"key": "large"}}));
    operations.push(put("a"));
    let txn = json!({"then": operations});
    let mut responses = (0..20).map(|number| keyed(&server, "/v1/txn", &number.to_string(), &txn));
    let rejected = responses.find(|response| response.status != 200).expect("a rejection");
    rejected.refused(429, "overloaded");
    assert!(rejected.text().contains("224 MiB") && !rejected.text().contains("max_entries"));
    assert_eq!(server.send("PUT", "/b", &[("Idempotency-Key", "put")], b"1").status, 201);
    assert_eq!(keyed(&server, "/v1/txn", "write", &json!({"then": [put("c")]})).status, 200);
}
