//! Locks, elections and fenced writes.

use metcd_harness::assert_contains;
use serde_json::{Value, json};

use crate::support::{Answer, Exchange, Server, wait_until};

fn post(server: &Server, target: &str, value: &str) -> Answer {
    server.send("POST", target, &[], value.as_bytes())
}

#[track_caller]
fn token(response: &Answer) -> u64 {
    assert_eq!(response.status, 200, "{response:?}");
    response.json()["fencing_token"].as_u64().unwrap()
}

fn grant(server: &Server, id: u64) {
    assert_eq!(server.post("/v1/leases", &json!({"ttl": 600, "id": id})).status, 201);
}

fn wait_for_waiters(server: &Server, count: usize) {
    wait_until(|| server.get("/v1/locks/job").json()["waiting"] == count);
}

/// Sends a request for the lock `job` and returns when it is the last of `count` waiters.
fn queue_up(server: &Server, query: &str, headers: &[(&str, &str)], count: usize) -> Exchange {
    let exchange = server.begin("POST", &format!("/v1/locks/job?wait=10m{query}"), headers, b"");
    wait_for_waiters(server, count);
    exchange
}

#[track_caller]
fn release(server: &Server, token: u64) {
    let response = server.delete(&format!("/v1/locks/job?fencing_token={token}"));
    assert_eq!(response.status, 204, "{response:?}");
}

fn holder(server: &Server) -> Value {
    server.get("/v1/locks/job").json()["holder"].take()
}

#[test]
fn a_lock_is_acquired_renewed_and_released_without_leaving_a_key_or_lease() {
    let server = Server::start();
    let acquired = post(&server, "/v1/locks/job?ttl=25h", "host-1");
    let (first, described) = (token(&acquired), acquired.json());
    assert_eq!((&described["name"], &described["ttl"]), (&json!("job"), &json!(90_000)));
    let lease = server.get(&format!("/v1/leases/{}", described["lease"].as_str().unwrap())).json();
    assert_eq!((&lease["ttl"], &lease["keys"]), (&json!(90_000), &json!([described["key"]])));

    let held = post(&server, "/v1/locks/job", "");
    held.refused(409, "lock_held");
    assert_eq!(held.json()["holder"]["value"], "host-1");
    assert_eq!(held.revision(), acquired.revision(), "an attempt without a wait writes nothing");
    post(&server, "/v1/locks/job?wait=50ms", "").refused(409, "lock_held");
    assert_eq!(server.get("/v1/locks/job").json()["waiting"], 0);

    let own = format!("/v1/locks/job?fencing_token={first}");
    assert_eq!(server.put(&own, "").json(), described);
    let retry = [("Idempotency-Key", "release")];
    assert_eq!(server.send("DELETE", &own, &retry, b"").status, 204);
    assert_eq!(server.get("/v1/kv?prefix=").json()["count"], 0);
    assert_eq!(server.get("/v1/leases").json()["leases"], json!([]));

    let second: u64 = post(&server, "/v1/locks/job?raw=true", "").text().trim().parse().unwrap();
    assert!(second > first);
    assert_eq!(server.send("DELETE", &own, &retry, b"").header("idempotent-replayed"), "true");
    server.delete(&own).refused(412, "lock_lost");
    server.put(&own, "").refused(412, "lock_lost");
    assert_eq!(holder(&server)["fencing_token"], second);
}

#[test]
fn waiters_of_both_apis_are_served_in_order_and_leave_when_they_disconnect() {
    let server = Server::start();
    let first = token(&post(&server, "/v1/locks/job?ttl=10m", ""));
    [0x2a, 9, 8].into_iter().for_each(|id| grant(&server, id));
    let leased = queue_up(&server, "&lease=42", &[], 1);
    let quitters = [
        queue_up(&server, "", &[], 2),
        queue_up(&server, "&lease=8", &[], 3),
        queue_up(&server, "", &[("Idempotency-Key", "quits")], 4),
    ];
    let etcd = server.begin("POST", "/v3/lock/lock", &[], br#"{"name":"am9i","lease":9}"#);
    wait_for_waiters(&server, 5);
    let last = queue_up(&server, "", &[], 6);
    drop(quitters);
    wait_for_waiters(&server, 3);

    release(&server, first);
    let second = leased.finish(false);
    assert_eq!((&second.json()["key"], &second.json()["ttl"]), (&json!("job/2a"), &json!(600)));
    assert_eq!(server.delete("/v1/locks/job?lease=42").status, 204);
    assert_eq!(server.get("/v1/leases/42").status, 200, "the client's lease remains");
    assert_eq!(etcd.finish(false).status, 200);
    assert_eq!(holder(&server)["key"], "job/9");
    server.delete("/v1/leases/9");
    assert!(token(&last.finish(false)) > token(&second));
}

/// On HTTP/1, a closed connection looks like a half-closed one, whose other requests are still answered.
#[test]
fn a_waiter_that_has_just_disconnected_does_not_get_the_lock() {
    let server = Server::start();
    [8, 9].into_iter().for_each(|id| grant(&server, id));
    let first = token(&post(&server, "/v1/locks/job?ttl=10m", ""));
    let mut quitters = vec![
        queue_up(&server, "&ttl=10m", &[], 1),
        queue_up(&server, "&lease=8", &[], 2),
        queue_up(&server, "&ttl=10m", &[("Idempotency-Key", "quits")], 3),
    ];
    quitters.push(server.begin("POST", "/v3/lock/lock", &[], br#"{"name":"am9i","lease":9}"#));
    wait_for_waiters(&server, 4);
    drop(quitters);
    // The server processes the disconnects during these writes.
    (0..20).for_each(|_| assert!(server.put("/other", "").status < 300));
    release(&server, first);
    wait_until(|| holder(&server).is_null());
}

#[test]
fn the_member_keeps_a_waiter_alive_and_an_unrenewed_holder_expires() {
    let server = Server::start();
    // The holder outlasts the 3 s lease of the waiting entry.
    let first = token(&post(&server, "/v1/locks/job?ttl=4s", ""));
    let second = post(&server, "/v1/locks/job?ttl=1ms&wait=1m", "");
    assert!(token(&second) > first);
    wait_until(|| holder(&server).is_null());
}

#[test]
fn a_retry_continues_its_acquisition_and_outlives_the_first_attempt() {
    let server = Server::start();
    grant(&server, 7);
    for (query, headers) in [("&lease=7", &[][..]), ("&ttl=10m", &[("Idempotency-Key", "k")][..])] {
        let blocker = token(&post(&server, "/v1/locks/job", ""));
        let attempt = queue_up(&server, query, headers, 1);
        let place = server.get("/v1/locks/job").json()["waiters"][0]["fencing_token"].clone();
        let retry = queue_up(&server, query, headers, 1);
        release(&server, blocker);
        let acquired = [attempt, retry].map(|exchange| token(&exchange.finish(false)));
        assert_eq!(json!(acquired), json!([place, place]), "{query}");
        let again = server.send("POST", &format!("/v1/locks/job?wait=0{query}"), headers, b"");
        assert_eq!(token(&again), acquired[0]);
        release(&server, acquired[0]);

        // The disconnect of the first attempt does not cost the place.
        let blocker = token(&post(&server, "/v1/locks/job", ""));
        let attempt = queue_up(&server, query, headers, 1);
        let place = server.get("/v1/locks/job").revision();
        let retry = queue_up(&server, query, headers, 1);
        wait_until(|| server.get("/v1/locks/job").revision() > place);
        drop(attempt);
        // The server processes the disconnect during these writes.
        (0..20).for_each(|_| assert!(server.put("/other", "").status < 300));
        release(&server, blocker);
        let response = retry.finish(false);
        let acquired = token(&response);
        assert_eq!((acquired, &response.json()["ttl"]), (place, &json!(600)), "{query}");
        assert_eq!(holder(&server)["fencing_token"], acquired, "{query}");
        release(&server, acquired);
    }
    // Hosts that send the same key with their own values are different contenders.
    let shared = [("Idempotency-Key", "today")];
    token(&server.send("POST", "/v1/locks/job", &shared, b"host-1"));
    server.send("POST", "/v1/locks/job", &shared, b"host-2").refused(409, "lock_held");
}

#[test]
fn a_retry_marks_its_entry_at_each_level() {
    for level in [4, 5] {
        let server = Server::start_with(&[&format!("cluster.feature_level={level}")]);
        token(&post(&server, "/v1/locks/job?ttl=1h", ""));
        let attempt = |query: &str| server.send("POST", &format!("/v1/locks/job?ttl=1h{query}"), &[("Idempotency-Key", "k")], b"");
        attempt("&keep_place=true").refused(409, "lock_held");
        let queued = server.get("/v1/locks/job").revision();
        // The retry adopts the entry, and deletes it with one revision.
        attempt("").refused(409, "lock_held");
        assert_eq!(server.get("/v1/locks/job").revision(), queued + 2, "level {level}");
    }
}

#[test]
fn keep_place_outlasts_the_wait_and_a_disconnect() {
    let server = Server::start();
    grant(&server, 7);
    post(&server, "/v1/locks/job?keep_place=true", "").invalid();
    for (tenure, headers) in [("lease=7", &[][..]), ("ttl=10m", &[("Idempotency-Key", "k")][..])] {
        let query = format!("&{tenure}&keep_place=true");
        let poll = |wait: &str| server.send("POST", &format!("/v1/locks/job?wait={wait}{query}"), headers, b"");
        let blocker = token(&post(&server, "/v1/locks/job", ""));
        let attempt = queue_up(&server, &query, headers, 1);
        let place = server.get("/v1/locks/job").revision();
        drop(attempt);
        for wait in ["0", "50ms", "0"] {
            poll(wait).refused(409, "lock_held");
        }
        assert_eq!(server.get("/v1/locks/job").revision(), place, "a poll creates no revision");
        release(&server, blocker);
        assert_eq!(token(&poll("0")), place);
        release(&server, place);
    }
    // A waiter that stops polling expires.
    token(&post(&server, "/v1/locks/job?ttl=1h", ""));
    server
        .send("POST", "/v1/locks/job?ttl=1s&keep_place=true", &[("Idempotency-Key", "k")], b"")
        .refused(409, "lock_held");
    wait_for_waiters(&server, 0);
}

#[test]
fn a_waiter_leaves_the_queue_with_the_token_of_its_409() {
    let server = Server::start();
    let holder = token(&post(&server, "/v1/locks/job", ""));
    let attempt = |query: &str| server.send("POST", &format!("/v1/locks/job{query}"), &[("Idempotency-Key", "k")], b"");
    assert_eq!(attempt("?wait=10ms").json().get("waiter"), None, "this contender has left");
    let held = attempt("?keep_place=true").json();
    assert_eq!(held["holder"]["fencing_token"], holder);
    assert_eq!(held["waiter"], server.get("/v1/locks/job").json()["waiters"][0]);
    release(&server, held["waiter"]["fencing_token"].as_u64().unwrap());
    let queue = server.get("/v1/locks/job").json();
    assert_eq!((&queue["holder"], queue["waiting"].as_u64()), (&held["holder"], Some(0)));
}

#[test]
fn a_waiter_learns_that_its_entry_was_deleted() {
    let server = Server::start();
    token(&post(&server, "/v1/locks/job", ""));
    let waiter = queue_up(&server, "&ttl=1s", &[], 1);
    let place = server.get("/v1/locks/job").json()["waiters"][0]["fencing_token"].as_u64().unwrap();
    server
        .put(&format!("/v1/locks/job?fencing_token={place}"), "")
        .refused(412, "lock_lost");
    server
        .put(&format!("/k?lock=job&fencing_token={place}"), "")
        .refused(412, "lock_lost");
    release(&server, place);
    waiter.finish(false).refused(412, "lock_lost");
}

#[test]
fn a_waiter_beyond_the_limit_of_watches_leaves_the_queue() {
    let server = Server::start_with(&["limits.max_watchers=1"]);
    token(&post(&server, "/v1/locks/job", ""));
    let mut watch = server.begin("GET", "/v1/watch?key=k", &[], b"");
    assert_eq!(watch.head().status, 200);
    post(&server, "/v1/locks/job?wait=1m", "").refused(429, "too_many_watchers");
    assert_eq!(server.get("/v1/locks/job").json()["waiting"], 0);
}

#[test]
fn nested_names_and_data_do_not_block_and_are_listed_correctly() {
    let server = Server::start();
    server.put("/job/result", "data");
    server.put("/sessions/cafe?ttl=10m", "not a lock");
    server.put("/v1/kv/v1/locks/job", "a key with the path of the lock");
    grant(&server, 10);
    server.put("/old/10?lease=10", "metcd lock of 0.2.0");
    for name in ["job/a", "job", "job-2"] {
        token(&post(&server, &format!("/v1/locks/{name}"), name));
    }
    assert_eq!(server.get("/v1/kv/v1/locks/job").text(), "a key with the path of the lock");
    let names = |page: &Value| {
        page["locks"]
            .as_array()
            .unwrap()
            .iter()
            .map(|lock| lock["name"].clone())
            .collect::<Value>()
    };
    assert_eq!(names(&server.get("/v1/locks").json()), json!(["job", "job-2", "job/a", "old"]));
    let first = server.get("/v1/locks?prefix=job&limit=2").json();
    assert_eq!(
        (names(&first), &first["locks"][1]["holder"]["value"]),
        (json!(["job", "job-2"]), &json!("job-2"))
    );
    let second = server
        .get(&format!("/v1/locks?prefix=job&after={}", first["next"].as_str().unwrap()))
        .json();
    assert_eq!((names(&second), &second["more"]), (json!(["job/a"]), &json!(false)));

    // Lease 16 has the key `old/10` too, but is another contender.
    grant(&server, 16);
    post(&server, "/v1/locks/old?lease=16", "").invalid();
    let etcd = post(&server, "/v3/lock/lock", r#"{"name":"b2xk","lease":16}"#);
    assert!(etcd.text().contains("use another lease"), "{etcd:?}");
    post(&server, "/v1/locks/old", "").refused(409, "lock_held");
}

#[test]
fn no_lock_request_waits_for_data_returns_it_or_deletes_it() {
    let server = Server::start();
    grant(&server, 77);
    let created = server.put("/job/1001", "data").revision();
    for target in ["/job/1002?lease=77", "/job/cafe?ttl=10m", "/job/result", "/job/nested/4d?lease=77"] {
        server.put(target, "data");
    }
    let content = || server.get("/v1/kv?prefix=job/").json()["kvs"].take();
    let before = content();
    assert_eq!(holder(&server), Value::Null);
    assert_contains(&server.post("/v3/election/leader", &json!({"name": "am9i"})).text(), &["no leader"]);
    server
        .delete(&format!("/v1/locks/job?fencing_token={created}"))
        .refused(412, "lock_lost");
    server.delete("/v1/locks/job?lease=77").refused(412, "lock_lost");
    server
        .put(&format!("/k?lock=job&fencing_token={created}"), "")
        .refused(412, "lock_lost");
    let data = json!({"name": "am9i", "key": "am9iLzEwMDE=", "rev": created});
    assert_contains(
        &server.post("/v3/election/proclaim", &json!({"leader": data})).text(),
        &["not leader"],
    );
    assert_eq!(server.post("/v3/election/resign", &json!({"leader": data})).status, 200);
    assert_eq!(server.post("/v3/lock/unlock", &json!({"key": data["key"]})).status, 200);

    release(&server, token(&post(&server, "/v1/locks/job", "")));
    let mut leader = server.post("/v3/election/campaign", &json!({"name": "am9i", "lease": 77})).json()["leader"].take();
    leader["lease"] = 0.into();
    assert_eq!(server.post("/v3/election/proclaim", &json!({"leader": leader})).status, 200);
    assert_eq!(holder(&server)["lease"], "77");
    server.post("/v3/lock/unlock", &json!({"key": leader["key"]}));
    assert_eq!(content(), before);

    token(&post(&server, "/v1/locks/job?lease=77", ""));
    let waiter = queue_up(&server, "", &[], 1);
    server.put("/job/4d", "data in place of the holder");
    token(&waiter.finish(false));
}

#[test]
fn fenced_writes_behave_like_plain_writes_until_the_lock_is_lost() {
    let server = Server::start();
    let held = token(&post(&server, "/v1/locks/job?ttl=10m", ""));
    let fence = format!("lock=job&fencing_token={held}");
    let txn = r#"{"compare":[{"key":"KEY","target":"version","op":">","value":0}],"then":[{"delete":{"key":"KEY"}}],
        "else":[{"put":{"key":"KEY","value":"t"}}]}"#;
    let steps = [
        ("PUT /KEY?", ("If-Match", "*"), "a"),
        ("PUT /KEY?", ("If-Match", "\"0\""), "a"),
        ("DELETE /KEY?", ("Accept", "*/*"), ""),
        ("PUT /KEY?", ("If-None-Match", "*"), "a"),
        ("PUT /KEY?", ("If-None-Match", "*"), "b"),
        ("PUT /KEY?", ("If-None-Match", "\"1\", TAG"), "b"),
        ("PUT /KEY?", ("If-Match", "W/TAG"), "b"),
        ("PUT /KEY?prev=true&ttl=10m&", ("If-Match", "TAG"), "b"),
        ("PUT /KEY?lease=99&", ("Accept", "*/*"), "c"),
        ("DELETE /KEY?", ("If-Match", "\"1\""), ""),
        ("DELETE /KEY?prev=true&", ("If-Match", "TAG"), ""),
        ("POST /v1/txn?", ("Accept", "*/*"), txn),
        ("POST /v1/txn?", ("Accept", "*/*"), txn),
        ("PUT /KEY?", ("If-None-Match", "\"0\""), "d"),
        ("DELETE /v1/kv?prefix=KEY&", ("Accept", "*/*"), ""),
    ];
    let run = |(request, (header, condition), body): (&str, (&str, &str), &str), key: &str, query: &str| {
        let (method, target) = request.split_once(' ').unwrap();
        let condition = condition.replace("TAG", server.get(&format!("/{key}")).header("etag"));
        let target = format!("{}{query}", target.replace("KEY", key));
        server.send(method, &target, &[(header, &condition)], body.replace("KEY", key).as_bytes())
    };
    for step in steps {
        let [plain, fenced] = [("p", ""), ("f", &fence)].map(|(key, query)| {
            let response = run(step, key, query);
            let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
            let fields = ["/code", "/prev/value", "/deleted", "/succeeded", "/responses"].map(|field| body.pointer(field).cloned());
            let stored = server.get(&format!("/{key}"));
            (
                response.status,
                fields,
                response.header("etag").is_empty(),
                (stored.status == 200).then(|| stored.text()),
            )
        });
        assert_eq!(plain, fenced, "{step:?}");
    }
    let once = || server.send("PUT", &format!("/f?{fence}"), &[("Idempotency-Key", "k")], b"once");
    assert_eq!(once().status, 201);
    release(&server, held);
    let revision = post(&server, "/v1/locks/job", "").revision();
    for step in steps {
        run(step, "f", &fence).refused(412, "lock_lost");
    }
    assert_eq!((once().status, once().header("idempotent-replayed")), (201, "true"));
    let late = server.send("PUT", &format!("/f?{fence}"), &[("Idempotency-Key", "late")], b"");
    late.refused(412, "lock_lost");
    assert_eq!(server.get("/f").revision(), revision);
}

#[test]
fn an_election_is_observed_from_campaign_to_resignation() {
    let server = Server::start();
    let mut stream = server.begin("GET", "/v1/elections/job?observe=true", &[("Accept", "application/x-ndjson")], b"");
    assert_eq!(stream.head().status, 200);
    let mut observed = || loop {
        if let Ok(message) = serde_json::from_slice::<Value>(&stream.chunk().unwrap()) {
            return message["leader"]["value"].clone();
        }
    };
    assert_eq!(observed(), Value::Null);
    let ann = token(&post(&server, "/v1/elections/job", "ann"));
    assert_eq!(observed(), "ann");
    let bob = server.begin("POST", "/v1/elections/job?wait=1m", &[], b"bob");
    wait_for_waiters(&server, 1);
    token(&server.put(&format!("/v1/elections/job?fencing_token={ann}"), "ann 2"));
    assert_eq!(observed(), "ann 2");
    assert_eq!(
        post(&server, "/v3/election/leader", r#"{"name":"am9i"}"#).json()["kv"]["value"],
        "YW5uIDI="
    );
    server.delete(&format!("/v1/elections/job?fencing_token={ann}"));
    assert_eq!(observed(), "bob");
    assert_eq!(server.get("/v1/elections/job?raw=true").text(), "bob");
    let mut events = server.begin("GET", "/v1/elections/job?observe=true", &[], b"");
    assert_eq!(events.head().header("content-type"), "text/event-stream; charset=utf-8");
    assert!(events.chunk().unwrap().starts_with(b"event: leader\ndata: {"));
    release(&server, token(&bob.finish(false)));
    assert_eq!(observed(), Value::Null);
}

#[test]
fn mistakes_are_rejected_with_the_right_request() {
    let server = Server::start();
    let long = format!("POST /v1/locks/{}", "n".repeat(4080));
    for (request, code, advice) in [
        ("PUT /v1/locks/job?ttl=30s", "invalid_request", "use POST"),
        ("PUT /v1/locks/job", "invalid_request", "`/v1/kv`"),
        ("DELETE /v1/locks/job", "invalid_request", "`fencing_token`"),
        ("GET /v1/locks/app/", "invalid_key", "`/v1/locks?prefix=`"),
        ("POST /v1/locks/job?ttl=1s&lease=1", "invalid_request", "exclude each other"),
        ("POST /v1/locks/job?wait=25h", "invalid_request", "`wait`"),
        ("POST /v1/locks/job?lease=5", "lease_not_found", "5"),
        ("PUT /k?fencing_token=5", "invalid_request", "`lock`"),
        ("PUT /k?lock=job", "invalid_request", "`fencing_token`"),
        ("GET /v1/elections/job?observe&raw", "invalid_request", "`raw`"),
        (&long, "invalid_key", "4079"),
    ] {
        let (method, target) = request.split_once(' ').unwrap();
        let problem = server.send(method, target, &[], b"").json();
        assert!(
            problem["code"] == code && problem["detail"].to_string().contains(advice),
            "{request}: {problem}"
        );
    }
    assert_eq!(server.get("/v1/kv?prefix=").json()["count"], 0);
}

#[test]
fn guessed_request_acquires_no_lock_and_names_the_right_one() {
    let server = Server::start();
    for (method, target, body, expected) in [
        ("POST", "/v1/locks/job", r#"{"owner":"a","ttl":"5s"}"#, "`ttl` belongs in the URL"),
        ("POST", "/v1/elections/job", "id=a&wait=30s", "`wait` belongs in the URL"),
        ("POST", "/v1/locks/job/release", "", "PUT and DELETE with `?fencing_token=`"),
        (
            "POST",
            "/v1/elections/job/keepalive?raw=true",
            "",
            "PUT and DELETE with `?fencing_token=`",
        ),
        ("GET", "/v1/locks/job?ttl=30s", "", "curl -X POST '/v1/locks/job?ttl=30s"),
        ("POST", "/v1/locks/job?fencing_token=2", "", "release with DELETE"),
        ("DELETE", "/v1/locks/job", r#"{"fencing_token":2}"#, "in the URL"),
    ] {
        let response = server.send(method, target, &[], body.as_bytes());
        let detail = response.json()["detail"].to_string();
        assert!(response.status == 400 && detail.contains(expected), "{target}: {detail}");
    }
    assert_eq!(server.get("/v1/locks").json()["locks"], json!([]));
    for (target, body) in [("/v1/locks/job/release?ttl=60s", r#"{"ttl":1}"#), ("/v1/locks/release", "waiter=a")] {
        token(&post(&server, target, body));
    }
}

#[test]
fn leader_that_moves_to_another_lease_stays_the_only_leader() {
    let server = Server::start();
    let [first, second] = [(); 2].map(|()| server.post("/v1/leases", &json!({"ttl": 600})).json()["id"].clone());
    // The name is `e`.
    let mut leader = server
        .post("/v3/election/campaign", &json!({"name": "ZQ==", "lease": first}))
        .json()["leader"]
        .clone();
    leader["lease"] = second.clone();
    assert_eq!(server.post("/v3/election/proclaim", &json!({"leader": leader})).status, 200);
    assert_eq!(
        server.delete(&format!("/v1/leases/{}", first.as_str().unwrap())).json()["deleted"],
        0
    );
    server.send("POST", "/v1/locks/e", &[], b"").refused(409, "lock_held");
    assert_eq!(server.get("/v1/locks/e").json()["holder"]["lease"], second);
}
