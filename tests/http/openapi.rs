//! Checks parameters and response bodies against the OpenAPI document.

use std::collections::BTreeSet;

use metcd_harness::free_ports;
use serde_json::Value;

use crate::schema::Schemas;
use crate::support::{Answer, Server};

/// Resolves a `$ref`.
fn resolved<'a>(document: &'a Value, value: &'a Value) -> &'a Value {
    let Some(reference) = value["$ref"].as_str() else {
        return value;
    };
    document.pointer(reference.trim_start_matches('#')).unwrap()
}

/// Returns the query parameters of an operation with sample values.
fn query_parameters(document: &Value, item: &Value, operation: &Value) -> Vec<(String, String)> {
    let lists = [&item["parameters"], &operation["parameters"]];
    let parameters = lists.into_iter().filter_map(Value::as_array).flatten();
    let parameters = parameters.map(|parameter| resolved(document, parameter));
    parameters
        .filter(|parameter| parameter["in"] == "query")
        .map(|parameter| (parameter["name"].as_str().unwrap().to_owned(), plausible(document, parameter)))
        .collect()
}

/// Returns a valid value that causes no long wait.
fn plausible(document: &Value, parameter: &Value) -> String {
    if parameter["name"] == "wait" {
        return "1ms".to_owned();
    }
    let schema = resolved(document, &parameter["schema"]);
    for listed in [&schema["enum"][0], &schema["examples"][0]] {
        if let Some(text) = listed.as_str() {
            return text.to_owned();
        }
    }
    match schema["type"].as_str() {
        Some("boolean") => "true",
        // A string may be the id of a lease.
        Some("integer" | "string" | "array") => "1",
        other => panic!("{other:?}: {parameter}"),
    }
    .to_owned()
}

/// Returns the key range and body that an operation requires in addition to the parameter `name`.
fn needed(path: &str, method: &str, name: &str) -> (&'static str, &'static str) {
    let query = match (path, method, name) {
        ("/v1/kv" | "/v1/watch" | "/v1/changes", "get" | "head" | "delete", "end") => "start=0&",
        ("/v1/kv", "delete", "prefix" | "start") | ("/v1/watch" | "/v1/changes", _, "key" | "prefix" | "start") => "",
        ("/v1/quotas", "put" | "delete", "prefix" | "all") | ("/v1/top", _, "wait") => "",
        ("/v1/quotas", "put" | "delete", _) => "prefix=unused&",
        ("/v1/top", _, _) => "wait=1ms&",
        ("/v1/kv", "delete", _) | ("/v1/watch" | "/v1/changes", _, _) => "prefix=a&",
        _ => "",
    };
    let body = match (path, method) {
        ("/v1/txn", _) => r#"{"then":[]}"#,
        ("/v1/leases", "post") => r#"{"ttl":30}"#,
        ("/v1/compact", _) => r#"{"revision":1}"#,
        ("/v1/quotas", "put") => r#"{"max_bytes":1000000}"#,
        ("/debug/log", "put") => "info",
        ("/v1/auth", "put") => r#"{"enabled":false}"#,
        ("/v1/auth/check", _) => r#"{"access":"read","key":"a"}"#,
        (_, "post" | "put" | "patch") => "{}",
        _ => "",
    };
    (query, body)
}

/// Reads the body only for errors, because a watch never completes.
fn ask(server: &Server, method: &str, target: &str, body: &str) -> Answer {
    let mut exchange = server.begin(&method.to_uppercase(), target, &[], body.as_bytes());
    let mut response = exchange.head();
    if response.status >= 400 && method != "head" {
        exchange.body_of(&mut response);
    }
    response
}

#[test]
fn the_server_accepts_the_documented_parameters() {
    let server = Server::start();
    let document = server.get("/openapi.json").json();
    let (mut operations, mut requested) = (0, 0);
    for (path, item) in document["paths"].as_object().unwrap() {
        // No member or lease has this ID, so the requests have no effect.
        let concrete = path
            .replace("{key}", "no-such-key")
            .replace("{id}", "99")
            .replace("{check}", "serializable_read")
            .replace("{file}", "app.js");
        let methods = item.as_object().unwrap().iter();
        for (method, operation) in methods.filter(|(method, _)| !["parameters", "summary"].contains(&method.as_str())) {
            operations += 1;
            let (query, body) = needed(path, method, "");
            let mistyped = ask(&server, method, &format!("{concrete}?{query}tiemout=1s"), body);
            assert_eq!(mistyped.status, 400, "{method} {path}: {mistyped:?}");
            if method != "head" {
                mistyped.refused(400, "unknown_parameter");
                assert!(mistyped.text().contains("tiemout"), "{method} {path}: {mistyped:?}");
            }
            for (name, value) in query_parameters(&document, item, operation) {
                requested += 1;
                let (query, body) = needed(path, method, &name);
                let target = format!("{concrete}?{query}{name}={value}");
                let response = ask(&server, method, &target, body);
                if response.status == 400 && method != "head" {
                    assert_ne!(response.json()["code"], "unknown_parameter", "{method} {target}: {response:?}");
                }
                // Reads must succeed, except with an invalid page token.
                if ["get", "head"].contains(&method.as_str()) && name != "after" {
                    // The member can be briefly unready under load.
                    let is_served = response.status < 400 || response.status == 404 || path == "/readyz" && response.status == 503;
                    assert!(is_served, "{method} {target}: {response:?}");
                }
            }
        }
    }
    assert!(
        operations > 50 && requested > 100,
        "{operations} operations, {requested} parameters"
    );
}

/// Validates responses against the server's OpenAPI document.
struct Judge<'a> {
    server: &'a Server,
    schemas: Schemas<'a>,
    judged: usize,
}

impl<'a> Judge<'a> {
    /// Sends a request for the operation at `path`. Asserts the status, and that the status and body are documented.
    #[track_caller]
    fn send(&mut self, status: u16, request: &str, path: &str, headers: &[(&str, &str)], body: &str) -> Answer {
        let (method, target) = request.split_once(' ').unwrap();
        let answer = self.server.send(method, target, headers, body.as_bytes());
        assert_eq!(answer.status, status, "{request}: {answer:?}");
        let document: &'a Value = self.schemas.document;
        let responses = &document["paths"][path][method.to_lowercase()]["responses"];
        let response = responses.get(status.to_string()).or(responses.get("default"));
        let response = resolved(
            document,
            response.unwrap_or_else(|| panic!("{request}: {status} is not documented")),
        );
        self.judged += 1;
        let Some(content) = response["content"].as_object() else {
            assert!(answer.body.is_empty(), "{request}: a body is not documented: {answer:?}");
            return answer;
        };
        let kind = answer.header("content-type").split(';').next().unwrap().trim();
        let described = content.get(kind).unwrap_or_else(|| panic!("{request}: {kind} is not documented"));
        if kind.ends_with("json") {
            let verdict = self.schemas.check(&described["schema"], &answer.json(), "");
            verdict.unwrap_or_else(|why| panic!("{request}: {why}"));
        } else {
            assert_eq!(described["schema"]["type"], "string", "{request}");
        }
        answer
    }

    fn get(&mut self, status: u16, target: &str, path: &str) -> Answer {
        self.send(status, &format!("GET {target}"), path, &[], "")
    }
}

const AS_JSON: [(&str, &str); 1] = [("Accept", "application/json")];

fn keys_and_ranges(judge: &mut Judge) {
    let key = "/v1/kv/{key}";
    judge.send(201, "PUT /v1/kv/a?ttl=10m", key, &[], "1");
    judge.send(204, "PUT /v1/kv/a", key, &[], "2");
    judge.send(200, "PUT /b?prev=true", "/{key}", &[], "1");
    judge.send(200, "PUT /b?prev=true", "/{key}", &[], "2");
    judge.send(201, "PUT /%ff", "/{key}", &[("Idempotency-Key", "k")], "");
    judge.get(200, "/a", "/{key}");
    judge.send(200, "GET /v1/kv/b", key, &AS_JSON, "");
    judge.server.send("PUT", "/%ff", &[], b"\xff");
    judge.send(200, "GET /%ff", "/{key}", &AS_JSON, "");
    judge.send(200, "PUT /leased?ttl=10m&prev=true", "/{key}", &[], "1");
    let leased = judge.send(200, "GET /leased", "/{key}", &AS_JSON, "").json();
    let owned = leased["lease"].as_str().unwrap();
    judge.get(200, &format!("/v1/leases/{owned}"), "/v1/leases/{id}");
    judge.get(200, "/v1/kv?prefix=&limit=1", "/v1/kv");
    judge.get(200, "/v1/kv?prefix=", "/v1/kv");
    judge.get(200, "/v1/kv?prefix=&count_only=true", "/v1/kv");
    judge.get(200, "/v1/kv?prefix=&keys_only=true", "/v1/kv");
    judge.send(201, "PUT /v1/kv/folder/%ff/a", key, &[], "1");
    judge.get(200, "/v1/kv?prefix=folder/&delimiter=/", "/v1/kv");
    judge.get(200, "/v1/kv?delimiter=/&limit=1", "/v1/kv");
    judge.get(200, "/v1/changes?prefix=&prev=true&totals=true&limit=3", "/v1/changes");
    judge.send(200, "DELETE /b?prev=true", "/{key}", &[], "");
    judge.send(204, "DELETE /v1/kv/a", key, &[], "");
    judge.send(200, "DELETE /v1/kv?prefix=b", "/v1/kv", &[], "");
    let everything = r#"{"compare":[{"key":"t","target":"version","op":"=","value":0}],
        "then":[{"put":{"key":"t","value":"1"}},{"get":{"prefix":"t"}},{"delete":{"key":"u"}}]}"#;
    judge.send(200, "POST /v1/txn", "/v1/txn", &[], everything);
    judge.server.reaches(2);
    let newer = r#"{"compare":[{"prefix":"none","target":"version","op":"=","value":0}],"then":[{"put":{"key":"t","value":"2","prev":true}},
        {"txn":{"then":[{"get":{"prefix":"","sort_by":"create_revision","limit":1}},{"delete":{"prefix":"t","prev":true}}]}}]}"#;
    judge.send(200, "POST /v1/txn", "/v1/txn", &[], newer);
    judge.get(200, "/v1/hash", "/v1/hash");
    judge.get(200, "/v1/usage?depth=2", "/v1/usage");
    judge.get(200, "/v1/top?wait=1ms", "/v1/top");
    let quota = "/v1/quotas?prefix=folder/&per_child=true";
    judge.send(204, &format!("PUT {quota}"), "/v1/quotas", &[], r#"{"max_bytes":1}"#);
    judge.send(507, "PUT /v1/kv/folder/a", key, &[], "1");
    judge.get(200, "/v1/quotas", "/v1/quotas");
    judge.send(204, &format!("DELETE {quota}"), "/v1/quotas", &[], "");
    judge.send(404, &format!("DELETE {quota}"), "/v1/quotas", &[], "");
    judge.send(200, "POST /v1/compact", "/v1/compact", &[], r#"{"revision":3}"#);
}

fn leases_and_members(judge: &mut Judge) {
    let granted = judge.send(201, "POST /v1/leases", "/v1/leases", &[], r#"{"ttl":60}"#).json();
    let id = granted["id"].as_str().unwrap();
    judge.send(201, &format!("PUT /held?lease={id}"), "/{key}", &[], "1");
    judge.send(201, &format!("PUT /held%ff?lease={id}"), "/{key}", &[], "1");
    let one = "/v1/leases/{id}";
    judge.get(200, "/v1/leases", "/v1/leases");
    judge.get(200, &format!("/v1/leases/{id}"), one);
    judge.send(
        200,
        &format!("POST /v1/leases/{id}/keepalive"),
        "/v1/leases/{id}/keepalive",
        &[],
        "",
    );
    judge.send(200, &format!("DELETE /v1/leases/{id}"), one, &[], "");
    judge.get(404, &format!("/v1/leases/{id}"), one);

    judge.get(200, "/members", "/members");
    judge.get(200, "/members?versions=true", "/members");
    judge.get(200, "/status?samples=true", "/status");
    let [port] = free_ports();
    let nobody = format!(r#"{{"id":7,"peer_url":"http://127.0.0.1:{port}"}}"#);
    judge.send(201, "POST /members", "/members", &[], &nobody);
    judge.send(200, "POST /members", "/members", &[], &nobody);
    judge.get(200, "/members", "/members");
    judge.send(409, "POST /members", "/members", &[], r#"{"id":1,"peer_url":"http://127.0.0.1:9"}"#);
    judge.send(200, "PATCH /members/1", "/members/{id}", &[], r#"{"name":"bob"}"#);
    judge.send(200, "DELETE /members/7", "/members/{id}", &[], "");
    judge.send(404, "DELETE /members/9", "/members/{id}", &[], "");
    judge.send(409, "POST /members/1/promote", "/members/{id}/promote", &[], "");
    judge.get(200, "/leader", "/leader");
    judge.send(200, "POST /leader", "/leader", &[], r#"{"id":1}"#);
    judge.send(404, "POST /leader", "/leader", &[], r#"{"id":9}"#);
}

fn locks(judge: &mut Judge) {
    for (kind, name, value) in [("locks", "a", &b"a"[..]), ("elections", "%ff", b"\xff")] {
        let (path, url) = (format!("/v1/{kind}/{{name}}"), format!("/v1/{kind}/{name}"));
        judge.get(200, &url, &path);
        let token = judge.server.send("POST", &url, &[], value).json()["fencing_token"].clone();
        let held = format!("{url}?fencing_token={token}");
        judge.send(200, &format!("PUT {held}"), &path, &[], "");
        judge.send(409, &format!("POST {url}"), &path, &[], "");
        judge.get(200, &format!("/v1/locks/{name}"), "/v1/locks/{name}");
        judge.get(200, &format!("/v1/elections/{name}"), "/v1/elections/{name}");
        judge.get(200, &format!("/v1/elections/{name}?raw=true"), "/v1/elections/{name}");
        judge.send(200, &format!("POST {url}/other?raw=true"), &path, &[], "");
        judge.send(
            409,
            &format!("POST {url}/other?keep_place=true&ttl=1h"),
            &path,
            &[("Idempotency-Key", kind)],
            "",
        );
        judge.get(200, "/v1/locks?limit=1", "/v1/locks");
        judge.send(204, &format!("DELETE {held}"), &path, &[], "");
        judge.send(412, &format!("DELETE {held}"), &path, &[], "");
    }
    judge.send(412, "POST /v1/txn?lock=a&fencing_token=1", "/v1/txn", &[], "{}");
    judge.get(404, "/v1/elections/a?raw=true", "/v1/elections/{name}");
}

fn users(judge: &mut Judge) {
    let (role, user, token) = ("/v1/auth/roles/{name}", "/v1/auth/users/{name}", "/v1/auth/tokens/{id}");
    let permissions = r#"{"permissions":[
        {"access":"read","key":"a"},{"access":"write","key_base64":"/w=="},{"access":"readwrite","prefix":"a/"},{"access":"read","prefix_base64":"/w=="},
        {"access":"read","start":"a","end":"c"},{"access":"read","start_base64":"/wA=","end_base64":"/wI="}]}"#;
    judge.send(201, "PUT /v1/auth/roles/app", role, &[], permissions);
    judge.send(200, "PUT /v1/auth/roles/app", role, &[], permissions);
    judge.send(400, "PUT /v1/auth/roles/monitor", role, &[], "{}");
    judge.get(200, "/v1/auth/roles", "/v1/auth/roles");
    judge.get(200, "/v1/auth/roles/app", role);
    judge.send(201, "PUT /v1/auth/users/alice", user, &[], r#"{"roles":["app"]}"#);
    judge.send(404, "PUT /v1/auth/users/alice", user, &[], r#"{"roles":["none"]}"#);
    judge.send(412, "PUT /v1/auth/users/alice", user, &[("If-Match", "\"1\"")], "{}");
    judge.send(200, "PATCH /v1/auth/users/alice", user, &[], r#"{"certificate":true}"#);
    judge.send(404, "PATCH /v1/auth/users/bob", user, &[], "{}");
    judge.send(200, "PATCH /v1/auth/users/alice", user, &[], r#"{"password":"correct horse"}"#);
    let change = r#"{"password":"battery staple","old_password":"correct horse"}"#;
    judge.send(200, "PATCH /v1/auth/users/alice", user, &[], change);
    let login = "/v1/auth/login";
    judge.send(
        201,
        "POST /v1/auth/login",
        login,
        &[],
        r#"{"user":"alice","password":"battery staple"}"#,
    );
    judge.send(
        401,
        "POST /v1/auth/login",
        login,
        &[],
        r#"{"user":"alice","password":"correct horse"}"#,
    );
    judge.get(200, "/v1/auth/users", "/v1/auth/users");
    judge.get(200, "/v1/auth/users/alice", user);
    judge.get(200, "/v1/auth", "/v1/auth");
    judge.send(409, "PUT /v1/auth", "/v1/auth", &[], r#"{"enabled":true}"#);
    judge.send(200, "PUT /v1/auth", "/v1/auth", &[], r#"{"enabled":false}"#);
    judge.get(200, "/v1/auth/me", "/v1/auth/me");
    let check = r#"{"access":"readwrite","key":"x","user":"alice"}"#;
    judge.send(200, "POST /v1/auth/check", "/v1/auth/check", &[], check);
    judge.send(
        400,
        "POST /v1/auth/check",
        "/v1/auth/check",
        &[],
        r#"{"access":"read","key":"x","usr":"alice"}"#,
    );
    judge.send(
        404,
        "POST /v1/auth/check",
        "/v1/auth/check",
        &[],
        r#"{"access":"read","key":"x","user":"bob"}"#,
    );
    judge.send(
        201,
        "POST /v1/auth/tokens",
        "/v1/auth/tokens",
        &[],
        r#"{"user":"alice","label":"x"}"#,
    );
    judge.send(201, "POST /v1/auth/tokens", "/v1/auth/tokens", &[], r#"{"user":"alice","ttl":60}"#);
    judge.send(400, "POST /v1/auth/tokens", "/v1/auth/tokens", &[], "{}");
    judge.get(200, "/v1/auth/tokens", "/v1/auth/tokens");
    // Two passwords and a login have used the IDs 1 to 3.
    judge.send(204, "DELETE /v1/auth/tokens/4", token, &[], "");
    judge.send(404, "DELETE /v1/auth/tokens/4", token, &[], "");
    judge.send(201, "PUT /v1/auth/users/root", user, &[], r#"{"roles":["root"]}"#);
    let made = judge.send(201, "POST /v1/auth/tokens", "/v1/auth/tokens", &[], r#"{"user":"root"}"#);
    let bearer = format!("Bearer {}", made.json()["token"].as_str().unwrap());
    for enabled in [r#"{"enabled":true}"#, r#"{"enabled":false}"#] {
        judge.send(200, "PUT /v1/auth", "/v1/auth", &[("Authorization", &bearer)], enabled);
    }
    judge.send(204, "DELETE /v1/auth/users/alice", user, &[], "");
    judge.send(204, "DELETE /v1/auth/roles/app", role, &[], "");
}

fn the_member_itself(judge: &mut Judge) {
    for path in [
        "/",
        "/health",
        "/livez",
        "/readyz",
        "/status",
        "/version",
        "/metrics",
        "/openapi.json",
        "/debug/log",
        "/ui",
    ] {
        judge.get(200, path, path);
    }
    judge.get(200, "/livez/serializable_read", "/livez/{check}");
    judge.get(200, "/readyz/non_learner", "/readyz/{check}");
    judge.get(200, "/ui/app.js", "/ui/{file}");
    judge.send(200, "PUT /debug/log", "/debug/log", &[], "info");
    judge.send(400, "PUT /debug/log", "/debug/log", &[], "metcd=loud");
}

fn refusals(judge: &mut Judge) {
    let key = "/{key}";
    judge.get(404, "/nothing", key);
    judge.get(410, "/leased?revision=2", key);
    judge.get(400, "/leased?revision=x", key);
    judge.get(504, "/leased?min_revision=999999&timeout=50ms", key);
    judge.send(412, "PUT /leased", key, &[("If-Match", "\"1\"")], "1");
    judge.send(422, "PUT /leased", key, &[("Idempotency-Key", "k")], "1");
    judge.send(413, "PUT /big", key, &[], &"v".repeat(2048));
    judge.send(404, "PUT /leased?lease=99", key, &[], "1");
    judge.get(400, "/v1/kv?prefix=&limit=0", "/v1/kv");
    judge.get(400, "/v1/hash?revision=999999", "/v1/hash");
    judge.send(400, "POST /v1/txn", "/v1/txn", &[], "{");
    judge.send(410, "POST /v1/compact", "/v1/compact", &[], r#"{"revision":2}"#);
}

/// Validates each message of a watch up to the last change.
fn a_watch(judge: &mut Judge) {
    let server = judge.server;
    let first = server.put("/watched", "1").revision();
    server.put("/watched", "2");
    server.delete("/watched");
    server.put("/watched%ff", "1");
    server.delete("/watched%ff");
    watch_until(judge, &format!("prefix=watched&prev=true&from_revision={first}"), "change", 5);
    watch_until(judge, "prefix=&initial=true", "synced", 1);
}

fn watch_until(judge: &mut Judge, query: &str, last: &str, count: usize) {
    let ndjson = [("Accept", "application/x-ndjson")];
    let mut watch = judge.server.begin("GET", &format!("/v1/watch?{query}"), &ndjson, b"");
    assert_eq!(watch.head().status, 200);
    let content = &judge.schemas.document["paths"]["/v1/watch"]["get"]["responses"]["200"]["content"];
    let (mut text, mut seen) = (String::new(), 0);
    while seen < count {
        text.push_str(&String::from_utf8(watch.chunk().expect("more")).unwrap());
        while let Some((line, rest)) = text.split_once('\n') {
            let message: Value = serde_json::from_str(line).unwrap();
            seen += usize::from(message["type"] == last);
            let verdict = judge.schemas.check(&content["application/x-ndjson"]["schema"], &message, "");
            verdict.unwrap_or_else(|why| panic!("{why}"));
            text = rest.to_owned();
        }
    }
}

/// Every returned field is documented, and every documented field is returned.
#[test]
fn response_bodies_match_the_document() {
    let server = Server::start_with(&["limits.max_value_bytes=1KiB"]);
    let document = server.get("/openapi.json").json();
    let mut judge = Judge {
        server: &server,
        schemas: Schemas {
            document: &document,
            seen: BTreeSet::new(),
        },
        judged: 0,
    };
    keys_and_ranges(&mut judge);
    leases_and_members(&mut judge);
    locks(&mut judge);
    users(&mut judge);
    the_member_itself(&mut judge);
    refusals(&mut judge);
    a_watch(&mut judge);
    assert!(judge.judged > 60, "{}", judge.judged);

    // A healthy single member never returns these fields. Other tests cover them.
    let elsewhere: BTreeSet<_> = [
        "Member.replaces",
        "Impairment.detail",
        "Impairment.member",
        "Impairment.resource",
        "Impairment.seconds",
        "Impairment.stalled",
        "Member.impairment",
        "Problem.client_url",
        "Problem.health",
        "Member.witness",
        "Problem.reason",
        "Problem.waited_for",
        "Status.root_token_unused",
        "Status.shortage",
        "Status.store_warning_details",
        "WatchMessage.code",
        "WatchMessage.detail",
        "WatchMessage.compacted_revision",
    ]
    .map(str::to_owned)
    .into();
    let of_requests = ["UserChange", "Txn", "Compare", "Operation", "NewMember"];
    let schemas = document["components"]["schemas"].as_object().unwrap().iter();
    let documented: BTreeSet<String> = schemas
        .filter(|(name, _)| !of_requests.contains(&name.as_str()))
        .flat_map(|(name, schema)| {
            let fields = schema["properties"].as_object().into_iter().flatten();
            fields.map(move |(field, _)| format!("{name}.{field}"))
        })
        .collect();
    let never: Vec<_> = documented
        .difference(&judge.schemas.seen)
        .filter(|field| !elsewhere.contains(*field))
        .collect();
    assert!(never.is_empty(), "documented and never seen: {never:?}");
}
