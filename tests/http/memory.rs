//! The peak memory of a member during requests that are long lists, and during a burst of waiters.

#![cfg(target_os = "linux")]

use serde_json::json;

use super::etcd::grpc;
use super::support::{Server, wait_until};

/// Covers the code and the threads that a member uses for the first time.
const FIXED_BYTES: usize = 8 << 20;
/// Below `limits.max_request_bytes`, and below the limits of gRPC and the gateway.
const BODY_BYTES: usize = 2_000_000;

/// Sends a request to a new member, and compares the growth of its peak memory with the body.
fn measure(case: &str, body: &[u8], failures: &mut Vec<String>, send: impl Fn(&Server, &[u8]) -> String, expected: &str) {
    let server = Server::start();
    let before = server.peak_bytes();
    let response = send(&server, body);
    let growth = server.peak_bytes() - before;
    if growth > 10 * body.len() + FIXED_BYTES || !response.contains(expected) || response.len() > 4096 {
        failures.push(format!("{case}: {} MiB for {} bytes, {response:.300}", growth >> 20, body.len()));
    }
}

fn over_http(method: &'static str, path: &'static str) -> impl Fn(&Server, &[u8]) -> String {
    move |server, body| {
        let response = server.send(method, path, &[], body);
        format!("{} {}", response.status, response.text())
    }
}

/// Replaces the `*` in `template` by as many elements as fit.
fn filled(template: &str, element: &str) -> Vec<u8> {
    let elements = vec![element; BODY_BYTES / (element.len() + 1)];
    template.replace('*', &elements.join(",")).into_bytes()
}

/// Returns a transaction with three levels whose lists are within the limit. `last` is its last operation.
fn tree(list: &str, nested: &str, leaf: &str, last: &str) -> Vec<u8> {
    let of = |elements: &[&str]| format!(r#"{{"{list}":[{}]}}"#, elements.join(","));
    let nest = |elements: &[&str]| format!(r#"{{"{nested}":{}}}"#, of(elements));
    let lower = nest(&[leaf; 42]);
    let middle = nest(&[lower.as_str(); 42]);
    let mut top = vec![middle.as_str(); (BODY_BYTES / middle.len()).min(41)];
    top.push(last);
    of(&top).into_bytes()
}

#[test]
fn rejected_json_costs_at_most_ten_times_its_body() {
    let get = r#"{"get":{"key":"a"}}"#;
    let compare = r#"{"key":"a","target":"version","op":"=","value":0}"#;
    let too_long = format!(r#"{{"txn":{{"else":[{}]}}}}"#, [get; 128].join(","));
    let mut failures = Vec::new();
    let transactions = [
        (
            filled(r#"{"then":[*]}"#, get),
            "`then` has 100000 elements, at most 128 are allowed",
        ),
        (filled(r#"{"else":[*]}"#, "{}"), "else[0]: exactly one of"),
        (filled(r#"{"then":[*]}"#, r#"{"txn":{}}"#), "at most 128"),
        (filled(r#"{"compare":[*]}"#, compare), "`compare` has"),
        (filled(r#"{"then":[{"txn":{"else":[*]}}]}"#, get), "at most 127"),
        (
            tree("then", "txn", "{}", "{}"),
            "then[0]: txn: then[0]: txn: then[0]: exactly one of",
        ),
        (tree("then", "txn", r#"{"txn":{}}"#, "{}"), "then[41]: exactly one of"),
        (tree("then", "txn", get, &too_long), "`else` has 128 elements, at most 86"),
        (
            filled(r#"{"compare":[{"value":[*]}]}"#, "0"),
            "expected a string or a non-negative number",
        ),
        (
            filled(r#"{"then":[{"put":{"lease":[*]}}]}"#, "[0]"),
            "expected a string or a non-negative number",
        ),
        (filled(r#"{"*":1}"#, "a"), "unknown field"),
    ];
    for (at, (body, expected)) in transactions.into_iter().enumerate() {
        measure(
            &format!("transaction {at}"),
            &body,
            &mut failures,
            over_http("POST", "/v1/txn"),
            expected,
        );
    }
    for (method, path, template, element, expected) in [
        ("POST", "/v1/leases", r#"{"ttl":[*]}"#, "0", "400"),
        ("POST", "/v1/leases", r#"{"ttl":1,"id":[*]}"#, "[[0]]", "400"),
        ("POST", "/v1/auth/tokens", r#"{"ttl":[*]}"#, "0", "400"),
        ("POST", "/v1/auth/check", r#"{"key":[*]}"#, "0", "400"),
        ("PUT", "/v1/auth/users/u", r#"{"roles":[*]}"#, r#""a""#, "400"),
        (
            "PUT",
            "/v1/auth/roles/r",
            r#"{"permissions":[*]}"#,
            r#"{"access":"read"}"#,
            "permissions[0]",
        ),
        (
            "PUT",
            "/v1/auth/roles/r",
            r#"{"permissions":[*,{"access":"read"}]}"#,
            r#"{"access":"read","key":"a"}"#,
            "400",
        ),
        ("PUT", "/debug/log", "*,a=b=c", "a", "400"),
        ("POST", "/v3/kv/txn", r#"{"success":[*]}"#, "{}", "too many operations"),
        (
            "POST",
            "/v3/kv/txn",
            r#"{"compare":[*]}"#,
            r#"{"key":"YQ=="}"#,
            "too many operations",
        ),
        (
            "POST",
            "/v3/kv/txn",
            r#"{"failure":[{"requestTxn":{"success":[*]}}]}"#,
            r#"{"requestTxn":{}}"#,
            "too many operations",
        ),
        ("POST", "/v3/cluster/member/add", r#"{"peerURLs":[*]}"#, r#""""#, "400"),
        ("POST", "/v3/cluster/member/update", r#"{"peerURLs":[*]}"#, r#""a""#, "400"),
    ] {
        let case = format!("{path} {template}");
        measure(&case, &filled(template, element), &mut failures, over_http(method, path), expected);
    }
    let body = tree("success", "requestTxn", r#"{"requestPut":{}}"#, "{}");
    measure(
        "tree of the gateway",
        &body,
        &mut failures,
        over_http("POST", "/v3/kv/txn"),
        "key is not provided",
    );
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

fn field(number: u32, content: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::new();
    prost::encoding::bytes::encode(number, &content.to_vec(), &mut encoded);
    encoded
}

#[test]
fn rejected_protobuf_costs_at_most_ten_times_its_body() {
    let many = |element: Vec<u8>| element.repeat(BODY_BYTES / element.len());
    let nested = |txn: &[u8]| field(2, &field(4, txn));
    let tree = |leaf: &[u8], top: usize| nested(&nested(&nested(&leaf.repeat(32)).repeat(32)).repeat(32)).repeat(top);
    let mut failures = Vec::new();
    for (case, method, body) in [
        ("operations", "KV/Txn", many(field(2, b""))),
        ("comparisons", "KV/Txn", many(field(1, b""))),
        ("nested", "KV/Txn", nested(&many(field(3, b"")))),
        ("merged", "KV/Txn", field(2, &many(field(4, &field(2, b""))))),
        ("tree of empty operations", "KV/Txn", tree(&field(2, b""), 28)),
        ("tree of empty comparisons", "KV/Txn", tree(&field(1, b""), 28)),
        (
            "tree with an invalid end",
            "KV/Txn",
            [tree(&nested(b""), 10), field(3, b"")].concat(),
        ),
        ("tree above the size limit", "KV/Txn", tree(&nested(b""), 14)),
        ("new URLs", "Cluster/MemberAdd", many(field(1, b""))),
        ("changed URLs", "Cluster/MemberUpdate", many(field(2, b""))),
    ] {
        let send = |server: &Server, body: &[u8]| grpc(server, &format!("/etcdserverpb.{method}"), body).1;
        // INVALID_ARGUMENT
        measure(case, &body, &mut failures, send, "3");
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// The limit applies to each path through the nested transactions, and not to their sum.
#[test]
fn nested_transactions_within_the_limit_are_complete_in_each_api() {
    let server = Server::start();
    let of = |operation: &dyn Fn(usize) -> serde_json::Value| Vec::from_iter((0..64).map(operation));
    let lower = |upper| of(&|lower| json!({"put": {"key": format!("{upper}/{lower}"), "value": ""}}));
    let response = server.post("/v1/txn", &json!({"then": of(&|upper| json!({"txn": {"then": lower(upper)}}))}));
    assert_eq!(response.status, 200, "{}", response.text());
    let lower = |upper| of(&|lower| json!({"requestPut": {"key": format!("{upper:04}{lower:04}")}}));
    let response = server.post(
        "/v3/kv/txn",
        &json!({"success": of(&|upper| json!({"requestTxn": {"success": lower(upper)}}))}),
    );
    assert_eq!(response.status, 200, "{}", response.text());
    assert_eq!(server.get("/v1/kv?prefix=&limit=1").json()["count"], 2 * 64 * 64);
}

/// Below the usual limit of 1,024 descriptors.
const WAITERS: usize = 400;
/// A copy of the queue for each waiter would take 600 MB.
const NAME_BYTES: usize = 3_900;

#[test]
fn waiters_and_observers_that_arrive_together_share_the_queue() {
    let name = "a".repeat(NAME_BYTES);
    let encoded = "YWFh".repeat(NAME_BYTES / 3);
    let of_etcd = format!(r#"{{"name":"{encoded}"}}"#);
    for (path, body) in [
        (format!("/v1/locks/{name}?ttl=10m&wait=10m"), ""),
        ("/v3/lock/lock".to_owned(), &of_etcd[..]),
        ("/v3/election/campaign".to_owned(), &of_etcd[..]),
    ] {
        let server = Server::start();
        let before = server.peak_bytes();
        server.signal("STOP");
        let _waiters = Vec::from_iter((0..WAITERS).map(|_| server.begin("POST", &path, &[], body.as_bytes())));
        server.signal("CONT");
        // Each waiter watches its predecessor after it has read the queue.
        wait_until(|| {
            server
                .get("/metrics")
                .text()
                .contains(&format!("\nmetcd_watchers {}\n", WAITERS - 1))
        });
        assert_eq!(server.get(&format!("/v1/locks/{name}")).json()["waiting"], WAITERS - 1);
        let observe = |_| server.begin("GET", &format!("/v1/elections/{name}?observe=true"), &[], b"");
        let mut observers = Vec::from_iter((0..WAITERS).map(observe));
        observers.iter_mut().for_each(|observer| assert_eq!(observer.head().status, 200));
        let growth = server.peak_bytes() - before;
        assert!(growth < 2 * WAITERS * (160 << 10), "{path:.20}: {} MiB", growth >> 20);
    }
}
