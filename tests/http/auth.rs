//! Users, roles and tokens.

mod credentials;
mod etcd;
mod limits;
mod locks;
mod logs;
mod retries;
mod usage;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use metcd_harness::assert_contains;
use serde_json::json;

use crate::support::{Answer, Server, wait_until};

/// A server with authentication enabled, and the token of `root`.
struct Guarded {
    server: Server,
    root: String,
}

impl Guarded {
    fn start() -> Guarded {
        Guarded::on(Server::start())
    }

    fn on(server: Server) -> Guarded {
        assert_eq!(server.put("/v1/auth/users/root", r#"{"roles":["root"]}"#).status, 201);
        let root = token(&server.post("/v1/auth/tokens", &json!({"user": "root"})));
        assert_eq!(server.put("/v1/auth", r#"{"enabled":true}"#).json()["enabled"], true);
        Guarded { server, root }
    }

    fn send(&self, token: &str, request: &str, body: &str) -> Answer {
        self.send_with(token, request, &[], body)
    }

    fn send_with(&self, token: &str, request: &str, headers: &[(&str, &str)], body: &str) -> Answer {
        let (method, target) = request.split_once(' ').unwrap();
        let bearer = format!("Bearer {token}");
        let mut all = headers.to_vec();
        if !token.is_empty() {
            all.push(("Authorization", &bearer));
        }
        self.server.send(method, target, &all, body.as_bytes())
    }

    fn root(&self, request: &str, body: &str) -> Answer {
        let response = self.send(&self.root, request, body);
        assert!(response.status < 300, "{request}: {response:?}");
        response
    }

    /// Creates a user with its own role and returns a token.
    fn user(&self, name: &str, permissions: &serde_json::Value) -> String {
        self.root(
            &format!("PUT /v1/auth/roles/of-{name}"),
            &json!({"permissions": permissions}).to_string(),
        );
        self.root(
            &format!("PUT /v1/auth/users/{name}"),
            &json!({"roles": [format!("of-{name}")]}).to_string(),
        );
        self.token_of(name)
    }

    fn token_of(&self, name: &str) -> String {
        token(&self.root("POST /v1/auth/tokens", &json!({"user": name}).to_string()))
    }
}

fn token(response: &Answer) -> String {
    assert_eq!(response.status, 201, "{response:?}");
    response.json()["token"].as_str().unwrap().to_owned()
}

#[test]
fn token_authenticates_only_as_bearer_or_basic_password() {
    let guarded = Guarded::start();
    let server = &guarded.server;
    guarded.root("PUT /hello", "world");
    let basic = |text: &str| format!("Basic {}", base64(text));
    for (authorization, status) in [
        (format!("bearer {}", guarded.root), 200),
        (basic(&format!("root:{}", guarded.root)), 200),
        (basic(&format!("alice:{}", guarded.root)), 401),
        (format!("Bearer {}0", guarded.root), 401),
        ("Bearer mct_1_".to_owned(), 401),
        ("Bearer".to_owned(), 401),
        (basic("root:"), 401),
    ] {
        let response = server.send("GET", "/hello", &[("Authorization", &authorization)], b"");
        assert_eq!(response.status, status, "{authorization}: {response:?}");
    }
    // A common mistake: the scheme is missing.
    let bare = server.send("GET", "/hello", &[("Authorization", &guarded.root)], b"");
    bare.refused(401, "unauthenticated");
    assert!(
        bare.text().contains("Authorization: Bearer TOKEN") && !bare.text().contains("mct_"),
        "{bare:?}"
    );
    let nobody = server.get("/hello");
    nobody.refused(401, "unauthenticated");
    assert_eq!(nobody.header("metcd-revision"), "");
    assert!(nobody.header("www-authenticate").starts_with("Bearer"), "{nobody:?}");
    // Credentials are ignored while authentication is disabled.
    guarded.root("PUT /v1/auth", r#"{"enabled":false}"#);
    assert_eq!(guarded.send("mct_9_x", "GET /hello", "").status, 200);
}

fn base64(text: &str) -> String {
    use base64::Engine as _;
    base64::engine::general_purpose::STANDARD.encode(text)
}

#[test]
fn password_authenticates_until_it_is_changed() {
    let guarded = Guarded::start();
    let server = &guarded.server;
    let token = guarded.user("alice", &json!([{"access": "readwrite", "prefix": "a/"}]));
    let set = |password: &str| json!({ "password": password }).to_string();
    let login = |user: &str, password: &str| server.login(user, password);
    let basic = |password: &str| format!("Basic {}", base64(&format!("alice:{password}")));
    let put_as = |password: &str| server.send("PUT", "/a/1", &[("Authorization", &basic(password))], b"x").status;

    guarded.user("bob", &json!([]));
    let response = guarded.root("PATCH /v1/auth/users/alice", &set("correct horse"));
    assert!(
        !response.text().contains("argon") && !response.text().contains("password"),
        "{response:?}"
    );
    assert!(!guarded.root("GET /v1/auth/users", "").text().contains("argon"));
    // The second request uses the cache.
    assert_eq!(
        [put_as("correct horse"), put_as("correct horse"), put_as("battery staple")],
        [201, 204, 401]
    );
    let made = login("alice", "correct horse");
    assert_eq!((made.status, &made.json()["ttl"]), (201, &json!(43200)), "{made:?}");
    let session = self::token(&made);
    assert_eq!(guarded.send(&session, "GET /a/1", "").status, 200);
    // A wrong password, a user without a password and an unknown user get the same response.
    let rejected = [("alice", "battery staple"), ("bob", "battery staple"), ("carol", "battery staple")];
    let rejected = rejected.map(|(user, password)| login(user, password));
    rejected[0].refused(401, "unauthenticated");
    assert!(
        rejected
            .iter()
            .all(|response| (response.status, response.text()) == (401, rejected[0].text())),
        "{rejected:?}"
    );

    login("alice", &"x".repeat(20_000)).invalid();

    // Users can change only their own password, and need the old one.
    let change = |old: &str| json!({"old_password": old, "password": "battery staple"}).to_string();
    guarded
        .send(&token, "PATCH /v1/auth/users/alice", &set("battery staple"))
        .refused(403, "permission_denied");
    guarded
        .send(&token, "PATCH /v1/auth/users/bob", &change("x"))
        .refused(403, "permission_denied");
    guarded.send(&token, "PATCH /v1/auth/users/alice", &change("wrong")).invalid();
    guarded.root("PUT /v1/auth/users/alice", r#"{"roles":["of-alice"]}"#);
    assert_eq!(
        guarded
            .send(&session, "PATCH /v1/auth/users/alice", &change("correct horse"))
            .status,
        200
    );
    // The change revokes the login, but not the token that root issued.
    assert_eq!([put_as("correct horse"), put_as("battery staple")], [401, 204]);
    guarded.send(&session, "GET /a/1", "").refused(401, "unauthenticated");
    assert_eq!(guarded.send(&token, "GET /a/1", "").status, 200);
    guarded.root("PATCH /v1/auth/users/alice", r#"{"password":null}"#);
    assert_eq!(put_as("battery staple"), 401);
    let short = guarded.send(&guarded.root, "PATCH /v1/auth/users/alice", &set("seven77"));
    short.invalid();
}

/// A user can have 1,000 tokens, and etcd clients log in at each start.
#[test]
fn etcd_logins_share_a_token_while_it_is_valid() {
    let guarded = Guarded::start();
    let server = &guarded.server;
    guarded.root("PUT /v1/auth/users/alice", r#"{"password":"correct horse"}"#);
    let sign_in = |password: &str| server.post("/v3/auth/authenticate", &json!({"name": "alice", "password": password}));
    let shared = || {
        let response = sign_in("correct horse");
        assert_eq!(response.status, 200, "{response:?}");
        response.json()["token"].as_str().unwrap().to_owned()
    };
    let is_known = |token: &str| guarded.send(token, "GET /v1/auth/me", "").status == 200;

    let begun = Instant::now();
    let given: Vec<String> = std::thread::scope(|scope| {
        let hosts: Vec<_> = (0..8).map(|_| scope.spawn(|| [(); 8].map(|()| shared()))).collect();
        hosts.into_iter().flat_map(|host| host.join().unwrap()).collect()
    });
    let different: BTreeSet<&String> = given.iter().collect();
    // At most one token per minute.
    assert!(different.len() as u64 <= 1 + begun.elapsed().as_secs() / 60, "{different:?}");
    assert!(given.iter().all(|token| is_known(token)));

    let wrong = sign_in("battery staple");
    assert!(wrong.status == 400 && !wrong.text().contains("mct_"), "{wrong:?}");
    // HTTP logins are not shared, because logging out revokes them.
    let login = || token(&server.login("alice", "correct horse"));
    let own = [login(), login()];
    assert!(own[0] != own[1] && !given.contains(&own[0]) && !given.contains(&own[1]));

    let id = |token: &str| token.split('_').nth(1).unwrap().to_owned();
    let ends = [
        ("token revoked", "DELETE /v1/auth/tokens/", ""),
        ("password changed", "PATCH /v1/auth/users/alice", r#"{"password":"battery staple"}"#),
        ("user recreated", "DELETE /v1/auth/users/alice", ""),
    ];
    for (when, request, body) in ends {
        let before = shared();
        let argument = if request.ends_with('/') { id(&before) } else { String::new() };
        guarded.root(&format!("{request}{argument}"), body);
        assert!(!is_known(&before), "{when}");
        if argument.is_empty() {
            assert_eq!(sign_in("correct horse").status, 400, "{when}");
            guarded.root("PUT /v1/auth/users/alice", r#"{"password":"correct horse"}"#);
        }
        let after = shared();
        assert!(after != before && is_known(&after), "{when}");
    }
}

#[test]
fn all_routes_except_the_public_ones_require_credentials() {
    const OPEN: [&str; 11] = [
        "/",
        "/health",
        "/livez",
        "/livez/{check}",
        "/readyz",
        "/readyz/{check}",
        "/version",
        "/openapi.json",
        "/ui",
        "/ui/{file}",
        "/v1/auth",
    ];
    let guarded = Guarded::start();
    let document = guarded.server.get("/openapi.json").json();
    let mut closed = 0;
    for (path, item) in document["paths"].as_object().unwrap() {
        let concrete = path.replace("{key}", "a").replace("{id}", "1").replace("{name}", "root");
        let methods = item.as_object().unwrap().keys().filter(|method| *method != "parameters");
        for method in methods {
            let reads = ["get", "head"].contains(&method.as_str());
            for query in ["", "?consistency=serializable"] {
                let request = format!("{} {concrete}{query}", method.to_uppercase());
                let response = guarded.send("", &request, "{}");
                let is_open = reads && OPEN.contains(&path.as_str()) || path == "/v1/auth/login";
                assert_eq!(response.status == 401, !is_open, "{request}: {response:?}");
                closed += usize::from(!is_open);
            }
        }
    }
    assert!(closed > 80, "{closed}");
    // Responses before authentication do not reveal the revision.
    for (request, status) in [("OPTIONS /a", 204), ("PATCH /a", 405), ("GET /a?x=%zz", 400), ("GET /%zz", 400)] {
        let responses = ["", &guarded.root].map(|token| guarded.send(token, request, ""));
        assert_eq!(responses.each_ref().map(|response| response.status), [status; 2], "{request}");
        assert_eq!(
            responses.map(|response| response.header("metcd-revision").is_empty()),
            [true, false],
            "{request}"
        );
    }
}

#[test]
fn permissions_must_cover_the_whole_range_and_errors_reveal_nothing() {
    let guarded = Guarded::start();
    for key in ["a", "a/1", "a/2", "b", "one"] {
        guarded.root(&format!("PUT /{key}"), "secret");
    }
    let both = guarded.user(
        "both",
        &json!([{"access": "readwrite", "prefix": "a/"}, {"access": "read", "key": "one"}, {"access": "write", "prefix": "blind/"}]),
    );
    let before = guarded.root("GET /v1/hash", "").json();
    let txn = |then: &str, or_else: &str| {
        format!(r#"{{"compare":[{{"key":"a/1","target":"version","op":">","value":0}}],"then":[{then}],"else":[{or_else}]}}"#)
    };
    let cases = [
        ("GET /a/1", String::new(), 200),
        ("GET /one", String::new(), 200),
        ("GET /v1/kv?prefix=a/", String::new(), 200),
        ("GET /v1/kv?start=a/1&end=a/5", String::new(), 200),
        ("GET /a", String::new(), 403),
        ("GET /a?revision=2", String::new(), 403),
        ("GET /v1/kv?prefix=a", String::new(), 403),
        ("GET /v1/kv?start=a/&end=b", String::new(), 403),
        ("GET /v1/kv?start=a/&end=b&count_only=true", String::new(), 403),
        ("GET /v1/kv", String::new(), 403),
        ("GET /v1/watch?start=one", String::new(), 403),
        ("GET /v1/watch?prefix=", String::new(), 403),
        ("DELETE /v1/kv?prefix=a", String::new(), 403),
        ("PUT /one", "x".to_owned(), 403),
        ("DELETE /one", String::new(), 403),
        ("PUT /blind/1?prev=true", "x".to_owned(), 403),
        ("GET /v1/leases", String::new(), 403),
        ("GET /metrics", String::new(), 403),
        ("GET /v1/hash", String::new(), 403),
        ("GET /v1/snapshot", String::new(), 403),
        ("GET /debug/log", String::new(), 403),
        ("PUT /debug/log", "info".to_owned(), 403),
        ("GET /status", String::new(), 200),
        ("GET /members", String::new(), 200),
        ("DELETE /members/1", String::new(), 403),
        ("GET /v1/auth/users", String::new(), 403),
        ("GET /v1/auth/users/root", String::new(), 403),
        ("GET /v1/auth/users/both", String::new(), 200),
        ("PUT /v1/auth/users/both", r#"{"roles":["root"]}"#.to_owned(), 403),
        ("POST /v1/auth/tokens", r#"{"user":"root"}"#.to_owned(), 403),
        ("PUT /v1/auth", r#"{"enabled":false}"#.to_owned(), 403),
        (
            "POST /v1/auth/check",
            r#"{"user":"root","access":"read","key":"a"}"#.to_owned(),
            403,
        ),
        ("POST /v1/txn", txn(r#"{"get":{"key":"a/2"}}"#, ""), 200),
        // The branch that does not run is checked too.
        ("POST /v1/txn", txn("", r#"{"put":{"key":"b","value":"x"}}"#), 403),
        (
            "POST /v1/txn",
            txn(r#"{"put":{"key":"a/9","value":"x"}},{"get":{"key":"b"}}"#, ""),
            403,
        ),
        (
            "POST /v1/txn",
            r#"{"compare":[{"key":"b","target":"version","op":">","value":0}]}"#.to_owned(),
            403,
        ),
    ];
    for (request, body, status) in cases {
        let response = guarded.send(&both, request, &body);
        assert_eq!(response.status, status, "{request} {body}: {response:?}");
        if status == 403 {
            response.refused(403, "permission_denied");
            assert!(
                !response.text().contains("secret") && !response.text().contains("root\""),
                "{response:?}"
            );
            if !request.starts_with("GET") {
                assert_eq!(response.json()["outcome"], "not_applied", "{request}");
            }
        }
    }
    let page = guarded.root("GET /v1/kv?limit=1", "").json();
    let next = page["next"].as_str().unwrap();
    for (range, status) in [("", 403), ("prefix=a/&", 400)] {
        let response = guarded.send(&both, &format!("GET /v1/kv?{range}limit=1&after={next}"), "");
        assert_eq!(response.status, status, "page token of another user: {response:?}");
    }
    assert_eq!(guarded.send_with(&both, "PUT /blind/1", &[("If-None-Match", "*")], "x").status, 403);
    assert_eq!(guarded.root("GET /v1/hash", "").json(), before, "nothing was changed");
    // Existing and missing keys get the same response.
    let [there, missing] = ["b", "c"].map(|key| {
        guarded
            .send(&both, &format!("GET /{key}"), "")
            .text()
            .replace(&format!("`{key}`"), "``")
    });
    assert_eq!(there, missing);
    assert_eq!(guarded.send(&both, "PUT /blind/1", "x").status, 201);
}

#[test]
fn revocation_takes_effect_immediately() {
    let guarded = Guarded::start();
    let permissions = json!([{"access": "readwrite", "prefix": "a/"}]);
    let alice = guarded.user("alice", &permissions);
    let bob = guarded.user("bob", &permissions);
    let key = [("Idempotency-Key", "k")];
    let first = guarded.send_with(&alice, "PUT /a/1", &key, "alice");
    assert_eq!(first.status, 201);
    let again = guarded.send_with(&alice, "PUT /a/1", &key, "alice");
    assert_eq!((again.status, again.header("idempotent-replayed")), (201, "true"));
    // Each user, including `anonymous`, has its own idempotency keys.
    assert_eq!(guarded.send_with(&bob, "PUT /a/2", &key, "bob").status, 201);
    guarded.root("PUT /v1/auth/users/anonymous", r#"{"roles":["of-alice"]}"#);
    let used = [("Idempotency-Key", "everybody's")];
    for who in ["", &alice[..], &bob[..]] {
        let response = guarded.send_with(who, "PUT /a/4", &used, "x");
        assert_eq!(response.header("idempotent-replayed"), "", "{who}: {}", response.text());
    }
    guarded.root("DELETE /v1/auth/users/anonymous", "");

    let bearer = format!("Bearer {alice}");
    let mut watch = guarded
        .server
        .begin("GET", "/v1/watch?prefix=a/", &[("Authorization", &bearer)], b"");
    assert_eq!(watch.head().status, 200);
    while !String::from_utf8(watch.chunk().unwrap()).unwrap().contains("event: open") {}
    guarded.root("PUT /v1/auth/roles/of-alice", "{}");
    guarded.root("PUT /a/3", "later");
    let mut rest = String::new();
    while let Some(chunk) = watch.chunk() {
        rest.push_str(&String::from_utf8(chunk).unwrap());
    }
    assert_contains(&rest, &["event: error", "permission_denied"]);
    assert!(!rest.contains("a/3"), "{rest}");
    guarded
        .send_with(&alice, "PUT /a/1", &key, "alice")
        .refused(403, "permission_denied");

    // A recreated user does not inherit tokens.
    guarded.root("DELETE /v1/auth/users/bob", "");
    guarded.send(&bob, "GET /a/2", "").refused(401, "unauthenticated");
    guarded.root("PUT /v1/auth/users/bob", r#"{"roles":["of-bob"]}"#);
    guarded.send(&bob, "GET /a/2", "").refused(401, "unauthenticated");
    let bob = guarded.token_of("bob");
    assert_eq!(guarded.send(&bob, "GET /a/2", "").status, 200);
    let id = bob.split('_').nth(1).unwrap().to_owned();
    assert_eq!(guarded.send(&bob, &format!("DELETE /v1/auth/tokens/{id}"), "").status, 204);
    guarded.send(&bob, "GET /a/2", "").refused(401, "unauthenticated");
    // Tokens expire by cluster time.
    let short = guarded.root("POST /v1/auth/tokens", r#"{"user":"bob","ttl":0.3}"#);
    let short = token(&short);
    wait_until(|| {
        guarded.root("PUT /tick", "");
        guarded.send(&short, "GET /a/2", "").status == 401
    });
}

#[test]
fn retry_is_replayed_after_authentication_is_disabled() {
    let guarded = Guarded::start();
    let permissions = json!([{"access": "readwrite", "prefix": "a/"}]);
    let [alice, bob] = ["alice", "bob"].map(|user| guarded.user(user, &permissions));
    let local = guarded.server.local_token();
    let txn = r#"{"then":[{"put":{"key":"a/2","value":"x"}}]}"#;
    let requests = [
        (&alice, "PUT /a/1", "one", "x"),
        (&bob, "DELETE /a/1", "two", ""),
        (&alice, "POST /v1/txn", "three", txn),
        (&local, "PUT /a/3", "four", "x"),
    ];
    let send = |token: &str, request: &str, key: &str, body: &str| guarded.send_with(token, request, &[("Idempotency-Key", key)], body);
    let first = requests.map(|(token, request, key, body)| send(token, request, key, body));
    guarded.root("PUT /v1/auth", r#"{"enabled":false}"#);
    for ((token, request, key, body), first) in requests.into_iter().zip(&first) {
        // Credentials are now ignored.
        for token in [token, ""] {
            let again = send(token, request, key, body);
            assert_eq!(
                (again.status, again.revision(), again.header("idempotent-replayed")),
                (first.status, first.revision(), "true"),
                "{request}: {again:?}"
            );
        }
    }
    // A different request with the same key is a new request.
    let other = send("", "PUT /b", "one", "y");
    assert_eq!((other.status, other.header("idempotent-replayed")), (201, ""));
    send("", "PUT /b", "one", "z").refused(422, "idempotency_key_reused");
}

/// Even a 304 response reveals information.
#[test]
fn long_poll_checks_permissions_when_it_ends() {
    let guarded = Guarded::start();
    let revision = guarded.root("PUT /a/1", "x").revision();
    let wait = Duration::from_secs(2);
    loop {
        let alice = guarded.user("alice", &json!([{"access": "read", "prefix": "a/"}]));
        let headers = [
            ("Authorization", format!("Bearer {alice}")),
            ("If-None-Match", format!("\"{revision}\"")),
        ];
        let begun = Instant::now();
        let headers = headers.each_ref().map(|(name, value)| (*name, value.as_str()));
        let waiting = guarded.server.begin("GET", "/a/1?wait=2s", &headers, b"");
        wait_until(|| guarded.root("GET /status", "").json()["watchers"] == 1 || begun.elapsed() > wait);
        guarded.root("PUT /v1/auth/roles/of-alice", "{}");
        let is_in_time = begun.elapsed() < wait;
        let response = waiting.finish(false);
        if is_in_time {
            return response.refused(403, "permission_denied");
        }
    }
}

#[test]
fn inaccessible_lease_is_reported_as_missing() {
    let guarded = Guarded::start();
    let alice = guarded.user("alice", &json!([{"access": "readwrite", "prefix": "a/"}]));
    let bob = guarded.user("bob", &json!([{"access": "readwrite", "prefix": "b/"}]));
    let lease = |token: &str| {
        let made = guarded.send(token, "POST /v1/leases", r#"{"ttl":600}"#);
        assert_eq!(made.status, 201, "{made:?}");
        made.json()["id"].as_str().unwrap().to_owned()
    };
    let id = lease(&alice);
    let requests = |id: &str| {
        [
            (format!("GET /v1/leases/{id}"), ""),
            (format!("POST /v1/leases/{id}/keepalive"), ""),
            (format!("PUT /b/1?lease={id}"), "x"),
            (format!("DELETE /v1/leases/{id}"), ""),
        ]
    };
    let unknown = requests("999").map(|(request, body)| guarded.send(&bob, &request, body).text().replace("999", "ID"));
    for attached in [false, true] {
        if attached {
            assert_eq!(guarded.send(&alice, &format!("PUT /a/1?lease={id}"), "x").status, 201);
        }
        for ((request, body), unknown) in requests(&id).into_iter().zip(&unknown) {
            let response = guarded.send(&bob, &request, body);
            response.refused(404, "lease_not_found");
            assert_eq!(response.text().replace(&format!("lease {id} "), "lease ID "), *unknown, "{request}");
        }
    }
    // Failing conditions and other errors do not reveal the difference either.
    let used = [("Idempotency-Key", "lease")];
    assert_eq!(guarded.send_with(&bob, "PUT /b/there", &used, "x").status, 201);
    let put = |id: &str| format!(r#"{{"put":{{"key":"b/there","value":"x","lease":"{id}"}}}}"#);
    for then in [|put: String| put, |put: String| put + r#",{"get":{"key":"a/1"}}"#] {
        let [foreign, unknown] = [&id[..], "999"].map(|id| {
            let attach = format!("PUT /b/there?lease={id}");
            let failing = guarded.send_with(&bob, &attach, &[("If-None-Match", "*")], "x");
            let reused = guarded.send_with(&bob, &attach, &used, "x");
            let not_run = format!(
                r#"{{"compare":[{{"key":"b/there","target":"version","op":"=","value":0}}],"then":[{}]}}"#,
                then(put(id))
            );
            let two = format!(r#"{{"then":[{},{}]}}"#, put("998"), put(id).replace("there", "else"));
            let txns = [not_run, two].map(|txn| guarded.send(&bob, "POST /v1/txn", &txn));
            [&failing, &reused, &txns[0], &txns[1]]
                .map(|response| (response.status, response.text().replace(&format!("lease {id} "), "lease ID ")))
        });
        assert_eq!(foreign, unknown);
        assert_eq!(foreign[0].0, 404, "{foreign:?}");
    }
    for (request, body) in requests(&id) {
        if !request.contains("/b/") {
            assert!(guarded.send(&alice, &request, body).status < 300, "{request}");
        }
    }
}

#[test]
fn last_administrator_cannot_be_removed() {
    let guarded = Guarded::start();
    for (request, body) in [
        ("DELETE /v1/auth/users/root", ""),
        ("PUT /v1/auth/users/root", r#"{"roles":[]}"#),
        ("PATCH /v1/auth/users/root", r#"{"roles":[]}"#),
        ("DELETE /v1/auth/tokens/1", ""),
    ] {
        guarded.send(&guarded.root, request, body).refused(409, "last_admin");
    }
    // Removal succeeds once another administrator has credentials.
    guarded.root("PUT /v1/auth/users/eve", r#"{"roles":["root"]}"#);
    guarded
        .send(&guarded.root, "DELETE /v1/auth/users/root", "")
        .refused(409, "last_admin");
    let eve = guarded.token_of("eve");
    guarded.root("DELETE /v1/auth/users/root", "");
    assert_eq!(guarded.send(&eve, "GET /v1/auth/users", "").status, 200);
    guarded
        .send(&eve, "PUT /v1/auth/users/anonymous", r#"{"roles":["root"]}"#)
        .invalid();
    // The roles of `anonymous` apply without credentials, but not with an invalid token.
    assert_eq!(
        guarded
            .send(&eve, "PUT /v1/auth/users/anonymous", r#"{"roles":["monitor"]}"#)
            .status,
        201
    );
    assert_eq!(guarded.send("", "GET /metrics", "").status, 200);
    guarded.send("", "GET /a", "").refused(403, "permission_denied");
    guarded.send("mct_1_x", "GET /metrics", "").refused(401, "unauthenticated");
}

#[test]
fn admin_token_file_creates_a_root_token() {
    let guarded = Guarded::start();
    let local = guarded.server.local_token();
    let token = token(&guarded.send(&local, "POST /v1/auth/tokens", r#"{"user":"root"}"#));
    assert_eq!(guarded.send(&token, "GET /v1/auth/users", "").status, 200);
    guarded
        .send(&format!("{local}0"), "GET /status", "")
        .refused(401, "unauthenticated");
    assert_eq!(guarded.send(&local, "PUT /v1/auth", r#"{"enabled":false}"#).status, 200);
}

#[test]
fn new_cluster_starts_with_authentication_enabled() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("token");
    let token = format!("mct_1_{}", "0123456789abcdef".repeat(4));
    // With a byte-order mark and CRLF, as some editors save it.
    std::fs::write(&file, format!("\u{feff}{token}\r\n")).unwrap();
    let server = Server::start_with(&[&format!("auth.root_token_file={}", file.display())]);
    server.get("/a").refused(401, "unauthenticated");
    let bearer = format!("Bearer {token}");
    assert_eq!(server.send("PUT", "/a", &[("Authorization", &bearer)], b"1").status, 201);
}

#[test]
fn check_route_lists_missing_permissions() {
    let guarded = Guarded::start();
    let alice = guarded.user("alice", &json!([{"access": "read", "prefix": "a/"}]));
    let missing = |token: &str, body: &str| {
        let response = guarded.send(token, "POST /v1/auth/check", body);
        assert_eq!(response.status, 200, "{body}: {response:?}");
        let response = response.json();
        assert_eq!(response["allowed"], response["missing"] == json!([]), "{response}");
        response["missing"].clone()
    };
    assert_eq!(missing(&alice, r#"{"access":"read","key":"a/1"}"#), json!([]));
    let write = json!([{"access": "write", "prefix": "a/"}]);
    assert_eq!(missing(&alice, r#"{"access":"readwrite","prefix":"a/"}"#), write);
    assert_eq!(
        missing(&guarded.root, r#"{"user":"alice","access":"readwrite","prefix":"a/"}"#),
        write
    );
    assert_eq!(missing(&guarded.root, r#"{"access":"readwrite","prefix":""}"#), json!([]));
    guarded.root("PUT /v1/auth/users/anonymous", r#"{"roles":["of-alice"]}"#);
    assert_eq!(missing("", r#"{"access":"read","prefix":"a/"}"#), json!([]));
    assert_eq!(
        missing("", r#"{"access":"read","prefix":""}"#),
        json!([{"access": "read", "prefix": ""}])
    );
}

#[test]
fn an_initial_state_needs_the_permission_until_its_end() {
    let guarded = Guarded::start();
    // The state exceeds the socket buffers.
    let value = "x".repeat(200_000);
    (0..120).for_each(|at| drop(guarded.root(&format!("PUT /a/{at}"), &value)));
    let token = guarded.user("reader", &json!([{"access": "read", "prefix": "a/"}]));
    assert_eq!(guarded.send(&token, "GET /v1/watch?prefix=&initial=true", "").status, 403);
    let bearer = format!("Bearer {token}");
    let target = "/v1/watch?prefix=a/&initial=true";
    let mut watch = guarded.server.begin("GET", target, &[("Authorization", &bearer)], b"");
    assert_eq!(watch.head().status, 200);
    guarded.root("PUT /v1/auth/roles/of-reader", r#"{"permissions":[]}"#);
    let body = String::from_utf8(Vec::from_iter(std::iter::from_fn(|| watch.chunk())).concat()).unwrap();
    let last = body.trim_end().rsplit("\n\n").next().unwrap();
    assert_contains(last, &["event: error", "permission_denied"]);
    assert!(!body.contains("event: synced"));
}
