//! Content of the audit log, and absence of secrets from all files.

use super::*;

#[test]
fn secrets_do_not_appear_in_logs_data_or_responses() {
    let logs = tempfile::tempdir().unwrap();
    let directory = format!("log.directory={}", logs.path().display());
    let mut guarded = Guarded::on(Server::start_with(&[
        &directory,
        "log.rotation=never",
        "log.level=trace",
        "log.access_log=true",
        "log.audit_keys=true",
        "store.backend=sled",
    ]));
    let alice = guarded.user("alice", &json!([{"access": "read", "prefix": ""}]));
    assert_eq!(guarded.send(&alice, "GET /v1/kv", "").status, 200);
    guarded.root("PATCH /v1/auth/users/alice", r#"{"password":"correct horse"}"#);
    let login = json!({"user": "alice", "password": "correct horse"});
    let session = token(&guarded.server.post("/v1/auth/login", &login));
    let login = json!({"name": "alice", "password": "correct horse"});
    let [_, shared] = [(); 2].map(|()| guarded.server.post("/v3/auth/authenticate", &login).json()["token"].clone());
    let shared = shared.as_str().unwrap().to_owned();
    let basic = base64("alice:correct horse");
    let authorization = [("Authorization", &*format!("Basic {basic}"))];
    assert_eq!(guarded.server.send("GET", "/v1/kv", &authorization, b"").status, 200);
    // No URL authenticates. The error names the alternative, and the logs omit the secret.
    let event_stream = [("Accept", "text/event-stream")];
    for query in [format!("token={alice}"), format!("t={alice}"), format!("Password={basic}")] {
        let watch = guarded
            .server
            .send("GET", &format!("/v1/watch?prefix=&{query}"), &event_stream, b"");
        watch.refused(401, "unauthenticated");
        assert!(watch.text().contains("/ui/metcd.js"), "{}", watch.text());
    }
    assert_eq!(guarded.send(&alice, &format!("GET /{alice}/a"), "").status, 404);
    let mut secrets = vec!["correct horse".to_owned(), basic];
    secrets.extend([&guarded.root, &alice, &session, &shared].map(|token| token.rsplit('_').next().unwrap().to_owned()));
    let mut pages = vec![guarded.root("GET /v1/snapshot", "").body];
    for page in ["/metrics", "/status", "/v1/auth/users", "/v1/auth/tokens", "/v1/auth/roles"] {
        pages.push(guarded.root(&format!("GET {page}"), "").body);
    }
    // Each log is written in order by its own thread.
    let last = guarded.server.get("/last").header("traceparent").to_owned();
    let trace = last.split('-').nth(1).unwrap();
    wait_until(|| {
        let is_written = |log: &str| String::from_utf8_lossy(&std::fs::read(logs.path().join(log)).unwrap()).contains(trace);
        ["metcd.log", "access.log", "audit.log"].into_iter().all(is_written)
    });
    // A running server could replace files while they are read.
    guarded.server.process.kill();
    let mut directories = vec![logs.path().to_owned(), guarded.server.data_dir()];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            match path.is_dir() {
                true => directories.push(path),
                false => pages.push(std::fs::read(path).unwrap()),
            }
        }
    }
    assert!(pages.len() > 10, "{}", pages.len());
    let mut audited = false;
    for page in &pages {
        let text = String::from_utf8_lossy(page);
        assert!(!secrets.iter().any(|secret| text.contains(secret)), "{text}");
        let is_log = text.contains("metcd::audit");
        assert!(!is_log || !text.contains("$argon2id"), "a log contains a password hash");
        audited |= is_log && text.contains("/v1/auth/users/{name}");
    }
    assert!(audited, "administrative requests are audited");
}

#[test]
fn audit_log_records_callers_and_account_changes() {
    for keys in [false, true] {
        let logs = tempfile::tempdir().unwrap();
        let settings = [
            format!("log.directory={}", logs.path().display()),
            format!("log.audit_keys={keys}"),
            "log.rotation=never".to_owned(),
        ];
        let guarded = Guarded::on(Server::start_with(&settings.each_ref().map(String::as_str)));
        let alice = guarded.user("alice", &json!([{"access": "read", "prefix": "a/"}]));
        guarded.send(&alice, "PUT /b/hidden", "x").refused(403, "permission_denied");
        // Requests to the etcd API are audited too.
        assert_eq!(guarded.send("", "POST /v3/kv/range", r#"{"key":"YQ=="}"#).status, 400);
        let headers = [("Authorization", &*alice)];
        let mut watch = guarded
            .server
            .begin("POST", "/v3/watch", &headers, br#"{"create_request":{"key":"YmI="}}"#);
        assert_eq!(watch.head().status, 200);
        assert!(String::from_utf8(watch.chunk().unwrap()).unwrap().contains("permission denied"));
        guarded.root("PUT /v1/auth", r#"{"enabled":false}"#);
        guarded.root("PUT /v1/auth", r#"{"enabled":true}"#);
        guarded.send("", "GET /b/hidden", "").refused(401, "unauthenticated");
        let id: u64 = alice.split('_').nth(1).unwrap().parse().unwrap();
        let mut lines: Vec<serde_json::Value> = Vec::new();
        wait_until(|| {
            let text = std::fs::read_to_string(logs.path().join("audit.log")).unwrap();
            let whole = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
            lines = whole.map(|line| serde_json::from_str(line).unwrap()).collect();
            lines.iter().any(|line| line["fields"]["status"] == 401)
        });
        let fields = |field: &str, value: serde_json::Value| {
            let found = lines.iter().map(|line| &line["fields"]).find(|fields| fields[field] == value);
            found.unwrap_or_else(|| panic!("no {field} {value}: {lines:?}")).clone()
        };
        let rejected = fields("status", 403.into());
        assert_eq!((&rejected["user"], &rejected["token"]), (&"alice".into(), &id.into()));
        assert_eq!(rejected["trace_id"].as_str().unwrap().len(), 32, "{rejected}");
        assert_eq!(rejected["url"], if keys { json!("/b/hidden") } else { json!(null) });
        let nobody = fields("status", 401.into());
        assert!(nobody["client"].as_str().unwrap().starts_with("127.0.0.1:"), "{nobody}");
        assert_eq!(nobody.get("user"), None);
        assert_eq!(fields("route", "/v3/{call}".into())["status"], 400);
        let requests = lines
            .iter()
            .map(|line| &line["fields"])
            .filter(|fields| fields["route"].is_string());
        assert!(
            requests.clone().all(|fields| fields["client"].is_string()),
            "every request has a client address: {lines:?}"
        );
        let switched = requests
            .filter(|fields| fields["route"] == "/v1/auth")
            .map(|fields| &fields["token"]);
        assert_eq!(
            switched.collect::<Vec<_>>(),
            [&json!(null), &json!(1), &json!(1)],
            "on, off, on: {lines:?}"
        );
        assert_eq!(fields("route", "/etcdserverpb.Watch/Watch".into())["user"], "alice");
        let made = fields("name", "alice".into());
        assert_eq!((&made["changed"], &made["now"]), (&"user".into(), &"of-alice".into()));
        assert_eq!((&made["user"], &made["token"]), (&"root".into(), &1.into()));
        assert_eq!(fields("changed", "users".into())["now"], "on");
        assert!(keys || !format!("{lines:?}").contains("hidden"));
    }
}
