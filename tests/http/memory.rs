//! The peak memory of a member during requests that are long lists, and during a burst of waiters, and the return of freed memory.

#![cfg(target_os = "linux")]

use serde_json::json;

use super::etcd::grpc;
use super::support::{Server, wait_until};

/// Below `limits.max_request_bytes`, and below the limits of gRPC and the gateway.
const BODY_BYTES: usize = 2_000_000;
/// Below `limits.max_request_bytes`.
const LARGE_BODY_BYTES: usize = 8_000_000;

/// The expected errors name this limit.
fn start() -> Server {
    Server::start_with(&["limits.max_txn_ops=128"])
}

/// Sends a request to a new member, and compares the growth of its peak memory with the body.
fn measure(case: &str, body: &[u8], failures: &mut Vec<String>, send: impl Fn(&Server, &[u8]) -> String, expected: &str) {
    let (growth, response) = growth_during(body, send);
    if growth > 10 * body.len() || !response.contains(expected) || response.len() > 4096 {
        failures.push(format!("{case}: {} MiB for {} bytes, {response:.300}", growth >> 20, body.len()));
    }
}

fn growth_during(body: &[u8], send: impl Fn(&Server, &[u8]) -> String) -> (usize, String) {
    let server = start();
    // The first request loads code and starts threads.
    send(&server, b"?");
    let before = server.peak_bytes();
    let response = send(&server, body);
    (server.peak_growth(before), response)
}

fn over_grpc(method: &'static str) -> impl Fn(&Server, &[u8]) -> String {
    move |server, body| format!("status {}.", grpc(server, &format!("/etcdserverpb.{method}"), body).1)
}

fn over_http(method: &'static str, path: &'static str) -> impl Fn(&Server, &[u8]) -> String {
    move |server, body| {
        let response = server.send(method, path, &[], body);
        format!("{} {}", response.status, response.text())
    }
}

/// Replaces the `*` in `template` by as many elements as fit.
fn filled(template: &str, element: &str) -> Vec<u8> {
    filled_to(BODY_BYTES, template, element)
}

fn filled_to(bytes: usize, template: &str, element: &str) -> Vec<u8> {
    let elements = vec![element; bytes / (element.len() + 1)];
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
        (filled_to(LARGE_BODY_BYTES, r#"{"then":[*]}"#, get), "`then` has 400000 elements"),
        (filled_to(LARGE_BODY_BYTES, r#"{"then":[*]}"#, "{}"), "then[0]: exactly one of"),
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
        ("POST", "/v3/kv/txn", r#"{"success":"*"}"#, "a", "expected a list"),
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

fn nested(txn: &[u8]) -> Vec<u8> {
    field(2, &field(4, txn))
}

const INVALID_ARGUMENT: &str = "status 3.";
/// The status for a message that cannot be decoded, as in etcd.
const INTERNAL: &str = "status 13.";

#[test]
fn rejected_protobuf_costs_at_most_ten_times_its_body() {
    let many = |element: Vec<u8>| element.repeat(BODY_BYTES / element.len());
    let tree = |leaf: &[u8], top: usize| nested(&nested(&nested(&leaf.repeat(32)).repeat(32)).repeat(32)).repeat(top);
    let valid_tree = tree(&nested(b""), 10);
    let mut failures = Vec::new();
    for (case, method, body) in [
        ("operations", "KV/Txn", many(field(2, b""))),
        ("comparisons", "KV/Txn", many(field(1, b""))),
        ("nested", "KV/Txn", nested(&many(field(3, b"")))),
        ("merged", "KV/Txn", field(2, &many(field(4, &field(2, b""))))),
        ("tree of empty operations", "KV/Txn", tree(&field(2, b""), 28)),
        ("tree of empty comparisons", "KV/Txn", tree(&field(1, b""), 28)),
        ("tree with an invalid end", "KV/Txn", [&valid_tree[..], &field(3, b"")].concat()),
        ("tree above the size limit", "KV/Txn", tree(&nested(b""), 14)),
        ("new URLs", "Cluster/MemberAdd", many(field(1, b""))),
        ("changed URLs", "Cluster/MemberUpdate", many(field(2, b""))),
    ] {
        measure(case, &body, &mut failures, over_grpc(method), INVALID_ARGUMENT);
    }
    let body = [&valid_tree[..], b"\x12\x05"].concat();
    measure("tree with a truncated end", &body, &mut failures, over_grpc("KV/Txn"), INTERNAL);
    // The operation ends after the length of its nested transaction. The decoder notices that only after the whole tree.
    let body = [b"\x12\x04", &field(4, &valid_tree)[..]].concat();
    measure("tree outside its operation", &body, &mut failures, over_grpc("KV/Txn"), INTERNAL);
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// The default limit lets a parser hold 30,000 elements before it has checked the request.
#[test]
fn long_lists_are_rejected_with_little_memory_at_the_default_limit() {
    let json = filled(r#"{"then":[*]}"#, r#"{"get":{"key":"a"}}"#);
    let (http, grpc) = (over_http("POST", "/v1/txn"), over_grpc("KV/Txn"));
    let server = Server::start();
    http(&server, b"?");
    let before = server.peak_bytes();
    assert!(http(&server, &json).contains("at most 10000 are allowed"));
    for elements in [10_001, 30_000, BODY_BYTES / 4] {
        assert_eq!(grpc(&server, &nested(b"").repeat(elements)), INVALID_ARGUMENT);
    }
    let growth = server.peak_growth(before);
    assert!(growth < 16 * BODY_BYTES, "{} MiB", growth >> 20);
}

/// etcd accepts these transactions, so no bound on the memory may reject them.
#[test]
fn large_trees_within_the_limit_are_accepted() {
    let put = |key: String| field(2, &field(2, &field(1, key.as_bytes())));
    let list = |length: usize, element: &dyn Fn(usize) -> Vec<u8>| Vec::from_iter((0..length).flat_map(element));
    let puts = |name: String, length| nested(&list(length, &|at| put(format!("{name}/{at}"))));
    let wide = list(200, &|upper| puts(upper.to_string(), 200));
    let deep = list(32, &|upper| nested(&list(32, &|middle| puts(format!("{upper}/{middle}"), 32))));
    for (limit, body) in [("limits.max_txn_ops=1024", wide), ("limits.max_txn_ops=128", deep)] {
        assert_eq!(over_grpc("KV/Txn")(&Server::start_with(&[limit]), &body), "status 0.", "{limit}");
    }
}

/// `limits.max_txn_ops` applies to each path through the nested transactions, and not to their sum.
#[test]
fn nested_transactions_within_the_limit_are_complete_in_each_api() {
    let server = start();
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

/// Returns the growth of the peak memory while this many waiters arrive together, and then as many observers.
fn growth_with(waiters: usize, name: &str, path: &str, body: &str) -> usize {
    let server = Server::start();
    let before = server.peak_bytes();
    server.process.signal("STOP");
    let _waiters = Vec::from_iter((0..waiters).map(|_| server.begin("POST", path, &[], body.as_bytes())));
    server.process.signal("CONT");
    // Each waiter watches its predecessor after it has read the queue.
    let watchers = format!("\nmetcd_watchers {}\n", waiters - 1);
    wait_until(|| server.get("/metrics").text().contains(&watchers));
    assert_eq!(server.get(&format!("/v1/locks/{name}")).json()["waiting"], waiters - 1);
    let observe = |_| server.begin("GET", &format!("/v1/elections/{name}?observe=true"), &[], b"");
    let mut observers = Vec::from_iter((0..waiters).map(observe));
    observers.iter_mut().for_each(|observer| assert_eq!(observer.head().status, 200));
    server.peak_growth(before)
}

#[test]
fn memory_of_waiters_and_observers_that_arrive_together_grows_linearly() {
    let name = "a".repeat(NAME_BYTES);
    let encoded = "YWFh".repeat(NAME_BYTES / 3);
    let of_etcd = format!(r#"{{"name":"{encoded}"}}"#);
    for (path, body) in [
        (format!("/v1/locks/{name}?ttl=10m&wait=10m"), ""),
        ("/v3/lock/lock".to_owned(), &of_etcd[..]),
        ("/v3/election/campaign".to_owned(), &of_etcd[..]),
    ] {
        let [quarter, all] = [WAITERS / 4, WAITERS].map(|waiters| growth_with(waiters, &name, &path, body));
        // Quadratic growth has the factor 16.
        let is_linear = all < 6 * quarter && all < 2 * WAITERS * (160 << 10);
        assert!(is_linear, "{path:.20}: {} MiB, and {} MiB for a quarter", all >> 20, quarter >> 20);
    }
}

#[test]
fn an_idle_member_returns_the_memory_of_compacted_values() {
    let server = Server::start();
    let value = metcd_harness::noise(1 << 20);
    for key in 0..100 {
        assert_eq!(server.put(&format!("/a/{key}"), &value).status, 201);
    }
    let (full, ..) = server.process.figures();
    server.delete("/v1/kv?prefix=a/");
    let revision = server.put("/b", "1").revision();
    assert_eq!(server.post("/v1/compact", &json!({"revision": revision})).status, 200);
    // A further request could make the allocator return the memory.
    wait_until(|| (1..full - (60 << 20)).contains(&server.process.figures().0));
}
