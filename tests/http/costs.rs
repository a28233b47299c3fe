//! The memory and the visited records of the largest request of each route and each gRPC method, on aged data.

#![cfg(target_os = "linux")]

use std::collections::BTreeSet;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use prost::Message as _;
use prost_reflect::DynamicMessage;
use serde_json::{Value, json};

use super::etcd::{descriptors, grpc};
use super::support::Server;

/// Values of 1 MiB below `big/`, and as many deleted ones below `gone/`. They are stored compressed, so each read allocates them.
const BIG_VALUES: u64 = 100;
/// Keys below `small/`, all of one lease.
const SMALL_KEYS: u64 = 20_000;
/// Keys below `jobs/` that were created and deleted, 100 at a time.
const JOBS: u64 = 3_000;
/// Versions of `hot`, and keys below `ttl/` that each have a lease.
const VERSIONS: u64 = 1_500;
/// The keys in the index, with the deleted ones.
const KEYS: u64 = 2 * BIG_VALUES + SMALL_KEYS + JOBS + VERSIONS;
/// The records of the index, and as many rows.
const RECORDS: u64 = KEYS + BIG_VALUES + JOBS + VERSIONS;
const FEW: u64 = 50;

/// The calls that read no key, history or lease.
const WITHOUT_DATA: &str = "
    GET / | GET /version | GET /openapi.json | GET /ui | GET /ui/{file} | GET /debug/log | PUT /debug/log |
    GET /v1/auth | PUT /v1/auth | GET /v1/auth/me | POST /v1/auth/login | POST /v1/auth/check | GET /v1/auth/users |
    GET /v1/auth/users/{name} | PUT /v1/auth/users/{name} | PATCH /v1/auth/users/{name} | DELETE /v1/auth/users/{name} |
    GET /v1/auth/roles | GET /v1/auth/roles/{name} | PUT /v1/auth/roles/{name} | DELETE /v1/auth/roles/{name} |
    GET /v1/auth/tokens | POST /v1/auth/tokens | DELETE /v1/auth/tokens/{id} |
    GET /members | POST /members | POST /members/replace | PATCH /members/{id} | DELETE /members/{id} | POST /members/{id}/promote |
    GET /leader | POST /leader | GET /livez | GET /livez/{check} | GET /readyz | GET /readyz/{check} | GET /health |
    Auth/AuthEnable | Auth/AuthDisable | Auth/AuthStatus | Auth/Authenticate | Auth/UserAdd | Auth/UserGet | Auth/UserList |
    Auth/UserDelete | Auth/UserChangePassword | Auth/UserGrantRole | Auth/UserRevokeRole | Auth/RoleAdd | Auth/RoleGet | Auth/RoleList |
    Auth/RoleDelete | Auth/RoleGrantPermission | Auth/RoleRevokePermission |
    Cluster/MemberAdd | Cluster/MemberRemove | Cluster/MemberUpdate | Cluster/MemberList | Cluster/MemberPromote |
    Maintenance/Alarm | Maintenance/Defragment | Maintenance/MoveLeader | Maintenance/Downgrade | Health/Check | Health/Watch";

/// The revisions and IDs in the aged data.
#[derive(Default)]
struct Aged {
    lease: String,
    /// The deletion of `gone/`.
    deletion: u64,
    /// A revision at which `jobs/` had keys.
    queue: u64,
    last: u64,
    /// The holders of the lock `small` and the election `ttl`, whose names are prefixes of many keys.
    lock_token: Value,
    election_token: Value,
    /// The leader of etcd's election `vote`.
    leader: Value,
}

enum Request {
    Http(String, Vec<u8>),
    /// A stream without an end, until it contains this text.
    Stream(String, Vec<u8>, &'static str),
    Grpc(Value),
}

struct Row {
    call: &'static str,
    request: Request,
    /// The status of HTTP, or the code of gRPC.
    status: u16,
    max_mebibytes: usize,
    max_records: u64,
}

fn row(call: &'static str, request: Request, status: u16, max_mebibytes: usize, max_records: u64) -> Row {
    Row {
        call,
        request,
        status,
        max_mebibytes,
        max_records,
    }
}

fn http(target: impl Into<String>) -> Request {
    Request::Http(target.into(), Vec::new())
}

fn with_json(target: &str, body: &Value) -> Request {
    Request::Http(target.to_owned(), body.to_string().into())
}

fn base64(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}

/// Adds the range of a prefix that ends in a slash to a message of etcd.
fn of_prefix(prefix: &str, mut message: Value) -> Value {
    message["key"] = base64(prefix).into();
    message["range_end"] = base64(&prefix.replace('/', "0")).into();
    message
}

fn repeated(count: u64, element: impl Fn(u64) -> Value) -> Vec<Value> {
    (0..count).map(element).collect()
}

fn big_value() -> Vec<u8> {
    "lorem ipsum ".repeat((1 << 20) / 12).into()
}

/// The requests run in this order.
#[rustfmt::skip]
fn table(Aged { lease, deletion, queue, last, lock_token, election_token, leader }: &Aged) -> Vec<Row> {
    use Request::{Grpc, Http, Stream};
    let after_deletion = deletion + 1;
    let put = json!({"put": {"key": "report", "value": ""}});
    let count = json!({"get": {"prefix": "jobs/", "count_only": true, "revision": queue}});
    let with_put = |operation: &Value, times| json!({"then": ([repeated(times, |_| operation.clone()), vec![put.clone()]].concat())});
    let compare = |op: &str| json!({"key": "big/001", "target": "value", "op": op, "value": "a"});
    let compared = |op, times| json!({"compare": repeated(times, |_| compare(op)), "then": [put]});
    let of_all_values = json!({"prefix": "big/", "target": "value", "op": ">", "value": ""});
    let puts = json!({"then": repeated(10_000, |key| json!({"put": {"key": format!("new/{key}"), "value": "1"}}))});
    let etcd_put = json!({"request_put": {"key": base64("report")}});
    let etcd_count = json!({"request_range": of_prefix("jobs/", json!({"count_only": true, "revision": queue}))});
    let etcd_counts = |times| json!({"success": ([repeated(times, |_| etcd_count.clone()), vec![etcd_put.clone()]].concat())});
    let etcd_watch = json!({"create_request": of_prefix("gone/", json!({"start_revision": deletion}))});
    let etcd_lease = lease.parse::<u64>().unwrap();
    let entry = |name: &str| base64(&format!("{name}/{etcd_lease:x}"));
    vec![
        row("POST /v1/locks/{name}", http("/v1/locks/small?ttl=1h"), 409, 16, 4 * SMALL_KEYS),
        row("POST /v1/elections/{name}", http("/v1/elections/ttl?ttl=1h"), 409, 16, 4 * VERSIONS),
        row("Election/Campaign", Grpc(json!({"name": base64("vote"), "lease": etcd_lease})), 0, 16, FEW),
        row("GET /v1/locks/{name}", http("/v1/locks/small"), 200, 16, 2 * SMALL_KEYS),
        row("GET /v1/elections/{name}", http("/v1/elections/ttl"), 200, 16, 2 * VERSIONS),
        row("Election/Leader", Grpc(json!({"name": base64("small")})), 0, 16, 2 * SMALL_KEYS),
        row("GET /v1/locks", http("/v1/locks?limit=1000"), 200, 16, 2 * KEYS),
        row("PUT /v1/locks/{name}", http(format!("/v1/locks/small?fencing_token={lock_token}")), 200, 16, 2 * SMALL_KEYS),
        row("PUT /v1/elections/{name}", http(format!("/v1/elections/ttl?fencing_token={election_token}")), 200, 16, 2 * VERSIONS),
        row("DELETE /v1/locks/{name}", http(format!("/v1/locks/small?fencing_token={lock_token}")), 204, 16, 2 * SMALL_KEYS),
        row("DELETE /v1/elections/{name}", http(format!("/v1/elections/ttl?fencing_token={election_token}")), 204, 16, 2 * VERSIONS),
        row("Election/Proclaim", Grpc(json!({"leader": leader, "value": base64("1")})), 0, 16, FEW),
        row("Election/Observe", Stream("/v3/election/observe".into(), json!({"name": base64("vote")}).to_string().into(), "kv"), 200, 16, FEW),
        row("Election/Resign", Grpc(json!({"leader": leader})), 0, 16, FEW),
        row("Lock/Lock", Grpc(json!({"name": base64("jobs"), "lease": etcd_lease})), 0, 16, 8 * JOBS),
        row("Lock/Unlock", Grpc(json!({"key": entry("jobs")})), 0, 16, FEW),

        row("GET /{key}", http("/big/001"), 200, 16, FEW),
        row("GET /v1/kv/{key}", http(format!("/v1/kv/hot?revision={queue}")), 200, 16, FEW),
        row("GET /v1/kv", http("/v1/kv?prefix=&limit=10000"), 200, 48, 2 * RECORDS),
        row("GET /v1/kv", http(format!("/v1/kv?prefix=&limit=10000&order=desc&revision={queue}")), 200, 48, 3 * RECORDS),
        row("GET /v1/kv", http("/v1/kv?prefix=big/&limit=10000&delimiter=/"), 200, 80, 4 * BIG_VALUES),
        row("GET /v1/kv", Stream("/v1/kv?prefix=".into(), Vec::new(), r#""end":true"#), 200, 32, 2 * RECORDS),
        row("KV/Range", Grpc(json!({"key": "AA==", "range_end": "AA=="})), 0, 48, 3 * RECORDS),
        row("KV/Range", Grpc(of_prefix("small/", json!({"sort_target": "VALUE", "sort_order": "DESCEND"}))), 0, 48, 4 * SMALL_KEYS),
        row("KV/RangeStream", Grpc(json!({"key": "AA==", "range_end": "AA=="})), 0, 32, 3 * RECORDS),

        row("GET /v1/changes", http(format!("/v1/changes?prefix=gone/&prev=true&before={after_deletion}")), 400, 16, 4 * BIG_VALUES),
        row("GET /v1/changes", http(format!("/v1/changes?prefix=gone/&prev=true&values=false&before={after_deletion}")), 200, 16, 4 * BIG_VALUES),
        row("GET /v1/changes", http("/v1/changes?prefix=big/&prev=true&limit=1000&totals=true"), 200, 48, RECORDS),
        row("GET /v1/changes", http("/v1/changes?prefix=small/&prev=true&limit=1000"), 200, 48, 2 * RECORDS),
        row("GET /v1/changes", http("/v1/changes?key=hot&prev=true&limit=1000"), 200, 16, 6 * 1000),
        row("GET /v1/watch", Stream(format!("/v1/watch?prefix=gone/&from_revision={deletion}"), Vec::new(), "gone/099"), 200, 16, 2 * RECORDS),
        row("GET /v1/watch", Stream("/v1/watch?prefix=big/&from_revision=2".into(), Vec::new(), "big/099"), 200, 48, 2 * RECORDS),
        row("GET /v1/watch", Stream("/v1/watch?prefix=big/&initial=true".into(), Vec::new(), "big/099"), 200, 32, 2 * RECORDS),
        row("Watch/Watch", Stream("/v3/watch".into(), etcd_watch.to_string().into(), "DELETE"), 200, 16, 2 * RECORDS),

        row("GET /v1/hash", http(format!("/v1/hash?revision={queue}")), 200, 16, 3 * RECORDS),
        row("Maintenance/Hash", Grpc(json!({})), 0, 16, 3 * RECORDS),
        row("Maintenance/HashKV", Grpc(json!({"revision": queue})), 0, 16, 3 * RECORDS),
        row("GET /v1/usage", http("/v1/usage?prefix=&depth=2&limit=1000"), 200, 16, 2 * RECORDS),
        // A revision is never split, so a watch has its events and their encoding. The next request waits while they are freed.
        row("GET /v1/watch", Stream(format!("/v1/watch?prefix=gone/&prev=true&from_revision={deletion}"), Vec::new(), "gone/099"), 200, 2 * BIG_VALUES as usize + 32, 10 * BIG_VALUES),
        row("GET /v1/top", http("/v1/top?prefix=&wait=100ms"), 200, 16, FEW),
        row("GET /status", http("/status"), 200, 16, 1000),
        row("GET /metrics", http("/metrics"), 200, 16, 1000),
        row("Maintenance/Status", Grpc(json!({})), 0, 16, 1000),
        row("GET /v1/snapshot", http("/v1/snapshot"), 200, 32, 3 * RECORDS),
        row("Maintenance/Snapshot", Grpc(json!({})), 0, 64, 8 * RECORDS),

        row("POST /v1/leases", with_json("/v1/leases", &json!({"ttl": 3600})), 201, 16, FEW),
        row("GET /v1/leases", http("/v1/leases"), 200, 16, FEW),
        row("GET /v1/leases/{id}", http(format!("/v1/leases/{lease}")), 200, 16, FEW),
        row("POST /v1/leases/{id}/keepalive", http(format!("/v1/leases/{lease}/keepalive")), 200, 16, FEW),
        row("Lease/LeaseGrant", Grpc(json!({"TTL": 3600, "ID": 7})), 0, 16, FEW),
        row("Lease/LeaseLeases", Grpc(json!({})), 0, 16, FEW),
        row("Lease/LeaseTimeToLive", Grpc(json!({"ID": etcd_lease, "keys": true})), 0, 16, FEW),
        row("Lease/LeaseKeepAlive", Grpc(json!({"ID": etcd_lease})), 0, 16, FEW),

        row("POST /v1/txn", with_json("/v1/txn", &with_put(&count, 128)), 200, 16, 128 * 6 * JOBS),
        row("POST /v1/txn", with_json("/v1/txn", &with_put(&count, 9_999)), 400, 32, FEW),
        row("POST /v1/txn", with_json("/v1/txn", &with_put(&json!({"get": {"prefix": "big/"}}), 1)), 400, 16, 8 * BIG_VALUES),
        row("POST /v1/txn", with_json("/v1/txn", &json!({"then": [{"get": {"prefix": "big/", "limit": 15}}]})), 200, 80, 8 * BIG_VALUES),
        row("POST /v1/txn", with_json("/v1/txn?timeout=1s", &json!({"then": repeated(10_000, |_| count.clone())})), 504, 32, 5000 * 6 * JOBS),
        row("POST /v1/txn", with_json("/v1/txn", &compared("!=", 10_000)), 200, 32, 10_000 + FEW),
        row("POST /v1/txn", with_json("/v1/txn", &compared(">", 10_000)), 400, 32, FEW),
        row("POST /v1/txn", with_json("/v1/txn", &json!({"compare": [of_all_values]})), 200, 16, 4 * BIG_VALUES),
        row("POST /v1/txn", with_json("/v1/txn?timeout=1s", &json!({"compare": repeated(9_000, |_| of_all_values.clone())})), 504, 32, 2000 * BIG_VALUES),
        row("POST /v1/txn", with_json("/v1/txn", &puts), 200, 48, 4 * 10_000),
        row("KV/Txn", Grpc(etcd_counts(128)), 0, 16, 128 * 6 * JOBS),
        row("KV/Txn", Grpc(etcd_counts(9_999)), 3, 32, FEW),

        row("PUT /{key}", Http("/big/002?prev=true".into(), big_value()), 200, 16, FEW),
        row("PUT /v1/kv/{key}", Http("/v1/kv/hot".into(), big_value()), 204, 16, FEW),
        row("KV/Put", Grpc(json!({"key": base64("big/003"), "ignore_value": true, "prev_kv": true})), 0, 16, FEW),
        row("DELETE /{key}", http("/big/004?prev=true"), 200, 16, FEW),
        row("DELETE /v1/kv/{key}", http("/v1/kv/hot"), 204, 16, FEW),
        row("KV/DeleteRange", Grpc(of_prefix("big/", json!({"prev_kv": true}))), 8, 16, 8 * BIG_VALUES),
        row("DELETE /v1/kv", http("/v1/kv?prefix=new/"), 200, 32, 4 * 10_000),
        row("Lease/LeaseRevoke", Grpc(json!({"ID": 7})), 0, 16, FEW),
        row("DELETE /v1/leases/{id}", http(format!("/v1/leases/{lease}")), 200, 48, 4 * SMALL_KEYS),

        // The work of these requests continues in the background.
        row("PUT /v1/quotas", with_json("/v1/quotas?all=true", &json!({"max_bytes": 1 << 30})), 204, 16, 8 * RECORDS),
        row("GET /v1/quotas", http("/v1/quotas"), 200, 16, 8 * RECORDS),
        row("DELETE /v1/quotas", http("/v1/quotas?all=true"), 204, 16, 4 * RECORDS),
        row("POST /v1/compact", with_json("/v1/compact", &json!({"revision": deletion})), 200, 16, 8 * RECORDS),
        row("KV/Compact", Grpc(json!({"revision": last, "physical": true})), 0, 32, 8 * RECORDS),
    ]
}

fn age(server: &Server) -> Aged {
    let write = |operations: Vec<Value>| {
        let response = server.post("/v1/txn", &json!({"then": operations}));
        assert_eq!(response.status, 200, "{}", response.text());
        response.revision()
    };
    let mut aged = Aged::default();
    for key in 0..BIG_VALUES {
        for prefix in ["big", "gone"] {
            assert_eq!(server.send("PUT", &format!("/{prefix}/{key:03}"), &[], &big_value()).status, 201);
        }
    }
    aged.deletion = server.delete("/v1/kv?prefix=gone/").revision();
    aged.lease = server.grant(3600);
    for half in 0..2 {
        let put = |key| json!({"put": {"key": format!("small/{half}{key:05}"), "value": "1", "lease": aged.lease}});
        write(repeated(SMALL_KEYS / 2, put));
    }
    for version in 0..VERSIONS {
        server.put("/hot", &version.to_string());
        server.put(&format!("/ttl/{version}?ttl=1h"), "");
    }
    for batch in 0..JOBS / 100 {
        let revision = write(repeated(
            100,
            |job| json!({"put": {"key": format!("jobs/{batch:03}{job:02}"), "value": ""}}),
        ));
        if batch == 0 {
            aged.queue = revision;
        }
        aged.last = server.delete("/v1/kv?prefix=jobs/").revision();
    }
    let token = |target| server.send("POST", target, &[], b"").json()["fencing_token"].take();
    aged.lock_token = token("/v1/locks/small?ttl=1h");
    aged.election_token = token("/v1/elections/ttl?ttl=1h");
    let campaign = json!({"name": base64("vote"), "lease": aged.lease});
    aged.leader = server.post("/v3/election/campaign", &campaign).json()["leader"].take();
    aged
}

fn methods_of_etcd() -> Vec<(String, prost_reflect::MethodDescriptor)> {
    let methods = Vec::from_iter(descriptors().services().flat_map(|service| Vec::from_iter(service.methods())));
    let named = |method: prost_reflect::MethodDescriptor| (format!("{}/{}", method.parent_service().name(), method.name()), method);
    methods.into_iter().map(named).collect()
}

fn send(server: &Server, Row { call, request, .. }: &Row) -> (u16, String) {
    let method = call.split_once(' ').map_or("POST", |(method, _)| method);
    match request {
        Request::Http(target, body) => {
            let response = server.send(method, target, &[], body);
            (response.status, format!("{target} {:.200}", response.text()))
        }
        Request::Stream(target, body, end) => {
            let mut stream = server.begin(method, target, &[("Accept", "application/x-ndjson")], body);
            let status = stream.head().status;
            let mut text = String::new();
            while status == 200 && !text.contains(end) {
                text = text.split_off(text.len().saturating_sub(end.len())) + &String::from_utf8_lossy(&stream.chunk().expect(target));
            }
            (status, target.clone())
        }
        Request::Grpc(message) => {
            let (_, method) = methods_of_etcd().into_iter().find(|(name, _)| name == call).unwrap();
            let encoded = DynamicMessage::deserialize(method.input(), message).unwrap().encode_to_vec();
            let (_, status) = grpc(
                server,
                &format!("/{}/{}", method.parent_service().full_name(), method.name()),
                &encoded,
            );
            (status.parse().unwrap(), format!("{:.100}", message.to_string()))
        }
    }
}

fn records_read(server: &Server) -> u64 {
    let metrics = server.get("/metrics").text();
    let value = metrics
        .lines()
        .find_map(|line| line.strip_prefix("metcd_store_records_read_total "));
    value.unwrap().parse().unwrap()
}

#[test]
#[ignore = "extended: writes 200 MiB and 30,000 keys"]
fn each_largest_request_stays_within_its_memory_and_its_records() {
    // Freed memory that the allocator keeps would hide the allocations of the next request. A snapshot would add to the records.
    let settings = ["raft.snapshot_entries=1000000", "limits.request_timeout=60s"];
    let server = Server::start_in(&[("MIMALLOC_PURGE_DELAY", "0")], "/readyz", &settings);
    let aged = age(&server);
    let mut failures = Vec::new();
    for row in table(&aged) {
        let records = records_read(&server);
        // Resets the peak.
        std::fs::write(format!("/proc/{}/clear_refs", server.process.pid()), "5").unwrap();
        let bytes = server.peak_bytes();
        let (status, text) = send(&server, &row);
        let mebibytes = server.peak_bytes().saturating_sub(bytes) >> 20;
        let records = records_read(&server) - records;
        let line = format!("{}: {status}, {mebibytes} MiB, {records} records. {text}", row.call);
        println!("{line}");
        if status != row.status || mebibytes > row.max_mebibytes || records > row.max_records {
            failures.push(format!(
                "expected {}, {} MiB, {} records. {line}",
                row.status, row.max_mebibytes, row.max_records
            ));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn each_route_and_method_has_a_row_or_reads_no_data() {
    let api: Value = serde_json::from_str(include_str!("../../src/server/api/http/openapi.json")).unwrap();
    let mut calls = BTreeSet::from_iter(methods_of_etcd().into_iter().map(|(name, _)| name));
    for (path, operations) in api["paths"].as_object().unwrap() {
        let methods = ["get", "put", "post", "patch", "delete"].into_iter();
        let methods = methods.filter(|method| operations.get(method).is_some());
        calls.extend(methods.map(|method| format!("{} {path}", method.to_uppercase())));
    }
    let lease = "1".to_owned();
    let rows = table(&Aged { lease, ..Aged::default() });
    let listed = rows.iter().map(|row| row.call).chain(WITHOUT_DATA.split('|').map(str::trim));
    let listed = BTreeSet::from_iter(listed.map(str::to_owned));
    assert_eq!(Vec::from_iter(calls.symmetric_difference(&listed)), Vec::<&String>::new());
}
