//! Single-key requests.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::{Server, wait_until};

const JSON: (&str, &str) = ("Accept", "application/json");

#[test]
fn put_get_head_delete() {
    let server = Server::start();
    let created = server.put("/a", "one");
    assert_eq!((created.status, created.header("etag"), created.revision()), (201, "\"2\"", 2));
    let replaced = server.put("/v1/kv/a", "");
    assert_eq!((replaced.status, replaced.header("etag"), replaced.revision()), (204, "\"3\"", 3));
    server.put("/a", "three");
    let got = server.get("/a");
    assert_eq!(
        (got.status, got.text().as_str(), got.header("etag"), got.revision()),
        (200, "three", "\"4\"", 4)
    );
    assert_eq!(
        (got.header("content-type"), got.header("vary")),
        ("application/octet-stream", "Accept")
    );
    assert_eq!(
        got.header("content-security-policy"),
        "sandbox",
        "a value must not get the origin of the server"
    );
    let head = server.send("HEAD", "/a", &[], b"");
    assert_eq!(
        (head.status, head.header("content-length"), head.header("etag"), head.body.len()),
        (200, "5", "\"4\"", 0)
    );
    let object = server.send("GET", "/a", &[JSON], b"");
    assert_eq!(object.header("etag"), "\"4-json\"");
    assert_eq!(
        object.json(),
        json!({"key": "a", "value": "three", "create_revision": 2, "mod_revision": 4, "version": 3})
    );
    let gone = server.delete("/a");
    assert_eq!((gone.status, gone.revision()), (204, 5));
    let again = server.delete("/a");
    again.refused(404, "not_found");
    assert_eq!(again.revision(), 5);
    server.get("/a").refused(404, "not_found");
    assert_eq!(server.send("HEAD", "/a", &[], b"").status, 404);
}

#[test]
fn binary_data_is_base64_in_json() {
    let server = Server::start();
    server.send("PUT", "/%ff", &[], b"\0\xfe");
    let object = server.send("GET", "/%ff", &[JSON], b"").json();
    assert_eq!((&object["key_base64"], &object["value_base64"]), (&json!("/w=="), &json!("AP4=")));
    assert!(object.get("key").is_none() && object.get("value").is_none());
}

#[test]
fn a_failed_condition_changes_nothing() {
    let server = Server::start();
    let put = |name, tag| server.send("PUT", "/a", &[(name, tag)], b"x");
    put("If-Match", "*").refused(412, "precondition_failed");
    assert_eq!(put("If-None-Match", "*").status, 201);
    let failed = put("If-None-Match", "*");
    failed.refused(412, "precondition_failed");
    assert_eq!(
        (failed.header("etag"), failed.json()["outcome"].as_str(), failed.revision()),
        ("\"2\"", Some("not_applied"), 2)
    );
    put("If-Match", "\"9\"").refused(412, "precondition_failed");
    put("If-Match", "W/\"2\"").refused(412, "precondition_failed");
    assert_eq!(put("If-Match", "\"9\", \"2-json\"").status, 204);
    put("If-Match", "3").invalid();
    let delete = |tag| server.send("DELETE", "/a", &[("If-Match", tag)], b"");
    delete("\"2\"").refused(412, "precondition_failed");
    assert_eq!(delete("\"3\"").status, 204);
}

#[test]
fn a_delete_supports_if_none_match() {
    let server = Server::start();
    let delete = |tag| server.send("DELETE", "/a", &[("If-None-Match", tag)], b"");
    // The condition is true, but the key does not exist.
    delete("*").refused(404, "not_found");
    server.put("/a", "x");
    for tag in ["*", "\"2\"", "\"2-json\"", "W/\"2\"", "\"9\", \"2\""] {
        let failed = delete(tag);
        failed.refused(412, "precondition_failed");
        assert_eq!((failed.header("etag"), failed.revision()), ("\"2\"", 2), "{tag}");
    }
    assert_eq!(server.get("/a").text(), "x");
    assert_eq!(delete("\"9\"").status, 204);
    server.get("/a").refused(404, "not_found");
}

/// A 304 must not refer to a representation that the client never received.
#[test]
fn a_conditional_get_compares_the_requested_representation() {
    let server = Server::start();
    server.put("/a", "x");
    let get = |headers: &[(&str, &str)]| server.send("GET", "/a", headers, b"");
    for tags in ["\"2\"", "W/\"2\"", "\"8\", \"2\"", "\"2-json\", \"2\"", "*"] {
        let response = get(&[("If-None-Match", tags)]);
        assert_eq!((response.status, response.header("etag")), (304, "\"2\""), "{tags}");
    }
    for tags in ["\"2-json\"", "W/\"2-json\"", "\"2\", \"2-json\"", "*"] {
        let response = get(&[JSON, ("If-None-Match", tags)]);
        assert_eq!(
            (response.status, response.header("etag"), response.header("vary")),
            (304, "\"2-json\"", "Accept"),
            "{tags}"
        );
    }
    assert_eq!(get(&[("If-None-Match", "\"3\"")]).status, 200);
    assert_eq!(get(&[("If-None-Match", "\"2-json\"")]).text(), "x");
    assert_eq!(get(&[JSON, ("If-None-Match", "\"2\"")]).json()["value"], "x");
    get(&[("If-Match", "\"3\"")]).refused(412, "precondition_failed");
    for tag in ["\"2\"", "\"2-json\""] {
        assert_eq!(get(&[("If-Match", tag)]).status, 200, "{tag}");
    }
}

/// PUT returns the raw tag. A JSON long poll with that tag must block.
#[test]
fn a_long_poll_accepts_the_tag_of_either_representation() {
    let server = Server::start();
    server.put("/a", "x");
    for (headers, tag) in [
        (&[("If-None-Match", "\"2\""), JSON][..], "\"2-json\""),
        (&[("If-None-Match", "\"2-json\"")], "\"2\""),
    ] {
        let unchanged = server.send("GET", "/a?wait=50ms", headers, b"");
        assert_eq!((unchanged.status, unchanged.header("etag")), (304, tag));
    }
}

/// nginx makes tags weak when it compresses.
#[test]
fn the_error_for_a_weak_tag_names_it() {
    let server = Server::start();
    server.put("/a", "x");
    for method in ["PUT", "DELETE", "GET"] {
        let rejected = server.send(method, "/a", &[("If-Match", "W/\"2\"")], b"");
        rejected.refused(412, "precondition_failed");
        let detail = rejected.json()["detail"].as_str().unwrap().to_owned();
        assert!(detail.contains("weak") && detail.contains("`W/\"2\"`"), "{method}: {detail}");
        let other = server.send(method, "/a", &[("If-Match", "\"9\"")], b"");
        assert!(!other.text().contains("weak"), "{other:?}");
    }
    assert_eq!(server.get("/a").text(), "x");
}

#[test]
fn the_raw_parameter_overrides_accept() {
    let server = Server::start();
    server.put("/a", "x");
    let get = |target| server.send("GET", target, &[("Accept", "application/json")], b"");
    for target in ["/a?raw=true", "/v1/kv/a?raw"] {
        let response = get(target);
        assert_eq!(
            (response.text().as_str(), response.header("content-type"), response.header("etag")),
            ("x", "application/octet-stream", "\"2\"")
        );
    }
    assert_eq!(get("/a?raw=false").json()["value"], "x");
    get("/a?raw=yes").invalid();
}

/// Caches remove condition headers and cannot handle a 304 for an unconditional request.
#[test]
fn a_long_poll_accepts_the_revision_in_the_url() {
    let server = Server::start();
    server.put("/a", "one");
    let unchanged = server.get("/a?wait=50ms&after=2");
    assert_eq!(
        (unchanged.status, unchanged.text().as_str(), unchanged.header("etag")),
        (200, "one", "\"2\"")
    );
    let blocked = || server.get("/status").json()["watchers"] == 1;
    let waiting = server.begin("GET", "/a?wait=60s&after=2", &[], b"");
    wait_until(blocked);
    server.put("/b", "another key");
    server.put("/a", "two");
    assert_eq!(waiting.finish(false).text(), "two");
    // The key has already changed, so the response is immediate.
    assert_eq!(server.get("/a?wait=60s&after=3").text(), "two");
    let waiting = server.begin("GET", "/a?wait=60s&after=4", &[], b"");
    wait_until(blocked);
    server.delete("/a");
    waiting.finish(false).refused(404, "not_found");
    server.get("/a?wait=60s&after=4").refused(404, "not_found");
    // The key stays deleted and is then recreated.
    server.get("/a?wait=50ms&after=5").refused(404, "not_found");
    let waiting = server.begin("GET", "/a?wait=60s&after=5", &[], b"");
    wait_until(blocked);
    server.put("/a", "three");
    assert_eq!(waiting.finish(false).text(), "three");

    server.get("/a?after=2").invalid();
    server.get("/a?wait=60s&after=99").refused(400, "future_revision");
    // A lagging member waits for the revision, as with `min_revision`.
    server
        .get("/a?wait=60s&after=99&consistency=serializable&timeout=50ms")
        .refused(504, "timeout");
    // After compaction, an existing key is known to be unchanged. A missing key may have been deleted.
    server.post("/v1/compact", &json!({"revision": 6}));
    assert_eq!(server.get("/a?wait=50ms&after=6").text(), "three");
    server.get("/b2?wait=60s&after=2").refused(404, "not_found");
}

#[test]
fn prev_returns_the_previous_version() {
    let server = Server::start();
    assert_eq!(server.put("/a?prev=true", "one").json(), json!({"revision": 2, "prev": null}));
    let second = server.put("/a?prev=true", "two");
    assert_eq!((second.status, &second.json()["prev"]["value"]), (200, &json!("one")));
    let deleted = server.delete("/a?prev=true").json();
    assert_eq!((&deleted["revision"], &deleted["prev"]["value"]), (&json!(4), &json!("two")));
}

#[test]
fn history_can_be_read_until_it_is_compacted() {
    let server = Server::start();
    server.put("/a", "one");
    server.put("/a", "two");
    let past = server.get("/a?revision=2");
    assert_eq!((past.text().as_str(), past.revision()), ("one", 2));
    server.get("/a?revision=9").refused(400, "future_revision");
    assert_eq!(
        server.post("/v1/compact", &json!({"revision": 3})).json(),
        json!({"revision": 3, "compacted_revision": 3})
    );
    let gone = server.get("/a?revision=2");
    gone.refused(410, "compacted");
    assert_eq!(gone.json()["compacted_revision"], 3);
    server.post("/v1/compact", &json!({"revision": 9})).refused(400, "future_revision");
}

#[test]
fn a_long_poll_blocks_until_the_key_changes() {
    let server = Server::start();
    server.put("/a", "one");
    let at_2 = [("If-None-Match", "\"2\"")];
    let begun = Instant::now();
    let unchanged = server.send("GET", "/a?wait=200ms", &at_2, b"");
    assert_eq!((unchanged.status, unchanged.header("etag")), (304, "\"2\""));
    assert!(begun.elapsed().as_millis() >= 200);
    let waiting = server.begin("GET", "/a?wait=60s", &at_2, b"");
    server.put("/a", "two");
    let changed = waiting.finish(false);
    assert_eq!((changed.status, changed.text().as_str()), (200, "two"));
    // The key has already changed, so the response is immediate.
    assert_eq!(server.send("GET", "/a?wait=60s", &at_2, b"").text(), "two");
    let waiting = server.begin("GET", "/a?wait=60s", &[("If-None-Match", "\"3\"")], b"");
    server.delete("/a");
    waiting.finish(false).refused(404, "not_found");
    server.get("/a?wait=11m").invalid();
    server.get("/a?wait=1s&revision=2").invalid();
}

#[test]
fn an_idempotency_key_replays_the_first_response() {
    let server = Server::start();
    let put = |target, body: &[u8]| server.send("PUT", target, &[("Idempotency-Key", "k1")], body);
    let first = put("/a", b"one");
    assert_eq!((first.status, first.header("idempotent-replayed")), (201, ""));
    server.put("/a", "two");
    // The URL form and the timeout are not part of the fingerprint.
    let again = put("/v1/kv/a?timeout=9s", b"one");
    assert_eq!(
        (again.status, again.header("idempotent-replayed"), again.header("etag")),
        (201, "true", "\"2\"")
    );
    assert_eq!(server.get("/a").text(), "two");
    for (target, body) in [("/a", "other"), ("/b", "one"), ("/a?prev=true", "one")] {
        put(target, body.as_bytes()).refused(422, "idempotency_key_reused");
    }
    let delete = || server.send("DELETE", "/none", &[("Idempotency-Key", "k2")], b"");
    delete().refused(404, "not_found");
    server.put("/none", "x");
    let replayed = delete();
    replayed.refused(404, "not_found");
    assert_eq!(replayed.header("idempotent-replayed"), "true");
    for bad in ["", &"k".repeat(65), "\u{e9}"] {
        for (method, target) in [("PUT", "/a"), ("DELETE", "/v1/auth/roles/none")] {
            let response = server.send(method, target, &[("Idempotency-Key", bad)], b"");
            response.invalid();
        }
    }
}

/// Method, target and conditions of a request without a body.
type Asked<'a> = (&'a str, &'a str, &'a [(&'a str, &'a str)]);

#[test]
fn an_idempotency_key_is_bound_to_method_conditions_and_parameters() {
    let server = Server::start();
    let leases = [(); 2].map(|()| {
        let granted = server.post("/v1/leases", &json!({"ttl": 600})).json();
        format!("/l?lease={}", granted["id"].as_str().unwrap())
    });
    let send = |key: &str, (method, target, condition): Asked<'_>| {
        let headers: Vec<(&str, &str)> = condition.iter().copied().chain([("Idempotency-Key", key)]).collect();
        server.send(method, target, &headers, b"")
    };
    let none: &[(&str, &str)] = &[];
    let (exists, is_2): (&[_], &[_]) = (&[("If-Match", "*")], &[("If-Match", "\"2\"")]);
    let (is_3, is_new): (&[_], &[_]) = (&[("If-Match", "\"3\"")], &[("If-None-Match", "*")]);
    let is_not_2: &[_] = &[("If-None-Match", "\"2\"")];
    let both: &[_] = &[("If-Match", "\"2\""), ("If-None-Match", "\"9\"")];
    // The first request of each group is stored. The remaining requests reuse its key and have the same empty body.
    let lines: [Vec<Asked<'_>>; 5] = [
        vec![
            ("PUT", "/a", none),
            ("DELETE", "/a", none),
            ("PUT", "/a", exists),
            ("PUT", "/a", is_2),
            ("PUT", "/a", is_new),
            ("PUT", "/a", is_not_2),
            ("PUT", "/a?prev=true", none),
            ("PUT", "/a?ttl=10m", none),
            ("PUT", "/a?lease=1", none),
        ],
        vec![
            ("PUT", "/a", is_2),
            ("PUT", "/a", none),
            ("PUT", "/a", exists),
            ("PUT", "/a", is_3),
            ("PUT", "/a", is_not_2),
            ("PUT", "/a", both),
            ("DELETE", "/a", is_2),
        ],
        vec![
            ("PUT", "/t?ttl=10m", none),
            ("PUT", "/t", none),
            ("PUT", "/t?ttl=20m", none),
            ("PUT", "/t?ttl=10m&prev=true", none),
        ],
        vec![("PUT", &leases[0], none), ("PUT", "/l", none), ("PUT", &leases[1], none)],
        vec![("DELETE", "/t", none), ("DELETE", "/t?prev=true", none), ("PUT", "/t", none)],
    ];
    for (number, line) in lines.iter().enumerate() {
        let key = format!("line {number}");
        let first = send(&key, line[0]);
        assert!(first.status < 300, "{:?}: {first:?}", line[0]);
        for &another in &line[1..] {
            let rejected = send(&key, another);
            rejected.refused(422, "idempotency_key_reused");
            assert_eq!(
                (rejected.header("idempotent-replayed"), rejected.revision()),
                ("", first.revision()),
                "{another:?}"
            );
        }
        // The timeout is not part of the fingerprint.
        let (method, target, condition) = line[0];
        let separator = if target.contains('?') { '&' } else { '?' };
        let again = send(&key, (method, &format!("{target}{separator}timeout=9s"), condition));
        assert_eq!(
            (again.status, again.header("idempotent-replayed"), again.revision()),
            (first.status, "true", first.revision()),
            "{method} {target}"
        );
    }
}

#[test]
fn serializable_reads_wait_for_min_revision() {
    let server = Server::start();
    let revision = server.put("/a", "x").revision();
    assert_eq!(
        server.get(&format!("/a?consistency=serializable&min_revision={revision}")).text(),
        "x"
    );
    server
        .get("/a?consistency=serializable&min_revision=99&timeout=100ms")
        .refused(504, "timeout");
    server.get("/a?consistency=eventual").invalid();
}

#[test]
fn a_long_poll_without_a_tag_waits_for_the_next_change() {
    let server = Server::start();
    server.put("/a", "one");
    let unchanged = server.get("/a?wait=100ms");
    assert_eq!((unchanged.status, unchanged.header("etag")), (304, "\"2\""));
    let watching = || server.get("/status").json()["watchers"] == 1;
    let waiting = server.begin("GET", "/a?wait=60s", &[], b"");
    wait_until(watching);
    server.put("/b", "another key");
    server.put("/a", "two");
    let changed = waiting.finish(false);
    assert_eq!(
        (changed.status, changed.text().as_str(), changed.header("etag")),
        (200, "two", "\"4\"")
    );
}

#[test]
fn a_ttl_leaves_no_orphaned_lease() {
    let server = Server::start();
    let leases = || server.get("/v1/leases").json()["leases"].as_array().unwrap().len();
    server.put("/a?ttl=60s", "x");
    assert_eq!(leases(), 1);
    server
        .send("PUT", "/a?ttl=60s", &[("If-None-Match", "*")], b"y")
        .refused(412, "precondition_failed");
    assert_eq!(leases(), 1);
    // A new TTL replaces the lease.
    server.put("/a?ttl=90s", "y");
    assert_eq!(leases(), 1);
    let shared = server.grant(60);
    server.put(&format!("/a?lease={shared}"), "z");
    assert_eq!(leases(), 1);
    server.put("/b?ttl=60s", "x");
    server.delete("/b");
    assert_eq!(leases(), 1);
    // An explicitly granted lease outlives its keys.
    server.delete("/a");
    assert_eq!(server.get("/v1/leases").json()["leases"], json!([{"id": shared, "ttl": 60}]));
}

#[test]
fn all_writes_support_idempotency_keys() {
    let server = Server::start();
    let send = |method, target, key, body: &str| server.send(method, target, &[("Idempotency-Key", key)], body.as_bytes());
    let twice = |method, target, key, body: &str| {
        let (first, again) = (send(method, target, key, body), send(method, target, key, body));
        assert_eq!(
            (again.status, &again.body, again.header("idempotent-replayed")),
            (first.status, &first.body, "true")
        );
        first
    };
    let txn = json!({"then": [{"put": {"key": "a", "value": "1"}}]}).to_string();
    assert_eq!(twice("POST", "/v1/txn", "txn", &txn).status, 200);
    assert_eq!(server.get("/a").header("etag"), "\"2\"");
    assert_eq!(twice("POST", "/v1/leases", "grant", r#"{"ttl":60}"#).status, 201);
    assert_eq!(server.get("/v1/leases").json()["leases"].as_array().unwrap().len(), 1);
    assert_eq!(twice("PUT", "/b?prev=true", "prev", "x").json()["prev"], json!(null));
    assert_eq!(twice("DELETE", "/v1/kv?prefix=b", "range", "").json()["deleted"], 1);
    let conditional = || server.send("PUT", "/a", &[("Idempotency-Key", "412"), ("If-None-Match", "*")], b"x");
    conditional().refused(412, "precondition_failed");
    server.delete("/a");
    let replayed = conditional();
    replayed.refused(412, "precondition_failed");
    assert_eq!(replayed.header("idempotent-replayed"), "true");
    // A request that fails validation does not use up its key.
    send("PUT", "/c?ttl=1x", "refused", "x").invalid();
    assert_eq!(send("PUT", "/c", "refused", "x").status, 201);
}

#[test]
fn a_full_idempotency_table_rejects_new_keys_and_evicts_none() {
    let server = Server::start_with(&["idempotency.max_entries=2"]);
    let put = |key| server.send("PUT", "/a", &[("Idempotency-Key", key)], b"x");
    assert_eq!((put("one").status, put("two").status), (201, 204));
    let full = put("three");
    full.refused(429, "overloaded");
    assert_eq!(
        (full.json()["outcome"].as_str(), full.header("retry-after")),
        (Some("not_applied"), "1")
    );
    assert_eq!(put("one").header("idempotent-replayed"), "true");
    assert_eq!(server.put("/a", "y").status, 204);
}

#[test]
fn an_idempotency_key_expires_after_its_retention_time() {
    let server = Server::start_with(&["idempotency.retain=4s"]);
    let entries = || {
        let metrics = server.get("/metrics").text();
        let value = metrics.lines().find_map(|line| line.strip_prefix("metcd_idempotency_entries "));
        value.expect("the metric").to_owned()
    };
    let put = |body: &[u8]| server.send("PUT", "/a", &[("Idempotency-Key", "k")], body);
    // On a slow machine, the key may expire before a later request.
    let is_kept = |since: Instant| since.elapsed() < Duration::from_secs(3);
    let begun = Instant::now();
    assert_eq!(put(b"one").status, 201);
    wait_until(|| {
        let again = put(b"one");
        let is_replayed = (again.status, again.header("idempotent-replayed")) == (201, "true");
        assert!(is_replayed || !is_kept(begun), "{again:?}");
        begun.elapsed() >= Duration::from_secs(2)
    });
    let other = put(b"two");
    if is_kept(begun) {
        other.refused(422, "idempotency_key_reused");
    }
    assert!(entries() == "1" || !is_kept(begun));
    wait_until(|| entries() == "0");
    let begun = Instant::now();
    let fresh = put(b"two");
    assert_eq!((fresh.status, fresh.header("idempotent-replayed")), (204, ""));
    assert_eq!(server.get("/a").text(), "two");
    assert!(entries() == "1" || !is_kept(begun), "the key is stored again");
}

#[test]
fn a_long_poll_waits_while_its_tag_matches_unless_if_match_fails() {
    let server = Server::start();
    server.put("/a", "1");
    server.put("/a", "2");
    let failed = server.send("GET", "/a?wait=30s", &[("If-Match", "\"2\"")], b"");
    failed.refused(412, "precondition_failed");
    let waited = std::thread::scope(|scope| {
        let waiting = scope.spawn(|| server.send("GET", "/a?wait=30s", &[("If-None-Match", "*")], b""));
        wait_until(|| server.get("/status").json()["watchers"] == 1);
        // `*` still matches, so the long poll continues.
        server.put("/a", "3");
        server.delete("/a");
        waiting.join().unwrap()
    });
    waited.refused(404, "not_found");
    assert_eq!(waited.revision(), 5);
}
