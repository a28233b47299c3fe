//! The files of the Web UI and the API features that it uses: folder lists, history and watches without values.

use serde_json::{Value, json};

use crate::support::Server;

const NDJSON: [(&str, &str); 1] = [("Accept", "application/x-ndjson")];

#[test]
fn folder_pages_share_one_revision() {
    let server = Server::start();
    for key in ["a/1", "a/b/2", "a/b/3", "a/c", "a/%ff/x", "z"] {
        server.put(&format!("/v1/kv/{key}"), "v");
    }
    let root = server.get("/v1/kv?delimiter=/&keys_only=true").json();
    assert_eq!((&root["folders"], &root["more"]), (&json!([{"key": "a/"}]), &false.into()));
    assert_eq!((&root["kvs"][0]["key"], root["kvs"][0].get("value")), (&"z".into(), None));
    assert_eq!(root["count"], 6, "keys in folders count, too");

    let first = server.get("/v1/kv?prefix=a/&delimiter=/&limit=2");
    let page = first.json();
    assert_eq!(
        (&page["kvs"][0]["value"], &page["folders"]),
        (&"v".into(), &json!([{"key": "a/b/"}]))
    );
    server.delete("/v1/kv?prefix=a/");
    assert!(
        first.header("link").starts_with("</v1/kv?prefix=a/&delimiter=/&limit=2&after="),
        "{first:?}"
    );
    let next = server
        .get(&format!(
            "/v1/kv?prefix=a/&delimiter=/&limit=2&after={}",
            page["next"].as_str().unwrap()
        ))
        .json();
    assert_eq!((&next["revision"], &next["next"]), (&page["revision"], &Value::Null));
    assert_eq!((&page["count"], &next["count"]), (&5.into(), &5.into()));
    assert_eq!(
        (&next["kvs"][0]["key"], &next["folders"]),
        (&"a/c".into(), &json!([{"key_base64": "YS//Lw=="}]))
    );

    for rejected in ["delimiter=", "start=a&delimiter=/", "count_only=true&delimiter=/"] {
        server.get(&format!("/v1/kv?{rejected}")).invalid();
    }
    server.send("GET", "/v1/kv?delimiter=/", &NDJSON, b"").invalid();
}

#[test]
fn changes_are_listed_newest_first_with_or_without_values() {
    let server = Server::start();
    server.put("/a", "1");
    server.put("/a", "2");
    server.delete("/a");
    let all = server.get("/v1/changes?key=a&prev=true");
    assert_eq!(all.revision(), 4);
    let kv = |value: &str, revision: u64, version: u64| json!({"key": "a", "value": value, "create_revision": 2, "mod_revision": revision, "version": version});
    let expected = json!({"changes": [
        {"revision": 4, "events": [{"type": "delete", "kv": {"key": "a", "mod_revision": 4}, "prev": kv("2", 3, 2)}]},
        {"revision": 3, "events": [{"type": "put", "kv": kv("2", 3, 2), "prev": kv("1", 2, 1)}]},
        {"revision": 2, "events": [{"type": "put", "kv": kv("1", 2, 1)}]},
    ]});
    let mut told = all.json();
    for change in told["changes"].as_array_mut().unwrap() {
        let time = change.as_object_mut().unwrap().remove("time").expect("a time");
        assert!(
            time.as_str().unwrap().starts_with("20") && time.as_str().unwrap().ends_with('Z'),
            "{time}"
        );
    }
    assert_eq!(told, expected);
    let page = server.get("/v1/changes?prefix=&limit=1&before=4&values=false").json();
    assert_eq!((&page["changes"][0]["revision"], &page["next"]), (&3.into(), &3.into()));
    assert!(page["changes"][0]["events"][0]["kv"].get("value").is_none());
    for rejected in ["", "key=a&prefix=a", "key=a&limit=0", "key=a&values=no"] {
        server.get(&format!("/v1/changes?{rejected}")).invalid();
    }
    server.post("/v1/compact", &json!({"revision": 4}));
    assert_eq!(server.get("/v1/changes?prefix=&before=4").json(), json!({"changes": []}));
}

#[test]
fn a_keys_only_watch_does_not_affect_other_watches() {
    let server = Server::start();
    server.put("/a", "value");
    for (query, has_value) in [("&keys_only=true", false), ("", true), ("&keys_only=true", false)] {
        let mut watch = server.begin("GET", &format!("/v1/watch?key=a&from_revision=2{query}"), &NDJSON, b"");
        watch.head();
        let mut text = String::new();
        while !text.contains("change") {
            text.push_str(&String::from_utf8(watch.chunk().unwrap()).unwrap());
        }
        assert_eq!(text.contains("\"value\":\"value\""), has_value, "{text}");
    }
}

#[test]
fn the_web_ui_is_served_with_a_strict_content_security_policy() {
    let server = Server::start();
    let page = server.get("/ui");
    assert_eq!((page.status, page.header("content-type")), (200, "text/html; charset=utf-8"));
    let text = page.text();
    let linked: Vec<&str> = text.split(['"']).filter(|part| part.starts_with("ui/")).collect();
    assert!(linked.len() >= 3, "{text}");
    for path in linked.iter().copied().chain(["ui"]) {
        let file = server.get(&format!("/{path}"));
        assert_eq!(file.status, 200, "{path}");
        let policy = file.header("content-security-policy");
        assert!(
            policy.starts_with("default-src 'none'; script-src 'self';") && !policy.contains("unsafe"),
            "{policy}"
        );
        assert_eq!(
            (file.header("cache-control"), file.header("x-content-type-options")),
            ("no-cache", "nosniff")
        );
        let known = [("If-None-Match", file.header("etag"))];
        assert_eq!(server.send("GET", &format!("/{path}"), &known, b"").status, 304, "{path}");
    }
    // A link from another member's Web UI or from another site.
    let link = [("Sec-Fetch-Site", "cross-site"), ("Sec-Fetch-Mode", "navigate")];
    assert_eq!(server.send("GET", "/ui", &link, b"").status, 200);
    server.send("GET", "/ui/app.js", &link, b"").refused(403, "cross_origin");
    let beside = server.get("/ui/");
    assert_eq!((beside.status, beside.header("location")), (308, "../ui"));
    server.get("/ui/none.js").refused(404, "unknown_route");
    server.put("/ui", "a value").refused(405, "reserved_key");
}

#[test]
fn the_web_ui_can_be_read_only_or_off() {
    let read_only = Server::start_with(&["http.ui=read-only"]);
    assert!(read_only.get("/ui").text().contains("data-mode=\"read-only\""));
    let off = Server::start_with(&["http.ui=off"]);
    for path in ["/ui", "/ui/", "/ui/app.js"] {
        off.get(path).refused(404, "unknown_route");
    }
    assert_eq!(off.get("/ui/metcd.js").status, 200, "applications import this module");
    assert_eq!(off.send("GET", "/", &[("Accept", NAVIGATION)], b"").status, 200);
}

/// The `Accept` header of a browser that opens a page.
const NAVIGATION: &str = "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8";

#[test]
fn only_a_browser_is_redirected_from_the_overview_to_the_web_ui() {
    let server = Server::start();
    let browser = server.send("GET", "/", &[("Accept", NAVIGATION)], b"");
    assert_eq!((browser.status, browser.header("location")), (302, "ui"));
    for accept in ["*/*", "text/plain", "text/html, image/gif, image/jpeg, *; q=.2, */*; q=.2"] {
        let program = server.send("GET", "/", &[("Accept", accept)], b"");
        assert_eq!((program.status, program.header("vary")), (200, "Accept"), "{accept}");
    }
}

#[test]
fn a_rejected_origin_or_host_is_logged_once_with_the_key_that_allows_it() {
    let logs = tempfile::tempdir().unwrap();
    let mut server = Server::start_with(&[&format!("log.directory={}", logs.path().display()), "log.rotation=never"]);
    let reject = |method, name, value: &str| assert_eq!(server.send(method, "/v1/watch", &[(name, value)], b"").status, 403);
    for method in ["OPTIONS", "GET", "GET"] {
        reject(method, "Origin", "http://localhost:5173");
        reject(method, "Origin", "null");
        reject(method, "Host", "kv.example");
    }
    (0..50).for_each(|number| reject("GET", "Origin", &format!("https://page{number}.example")));
    server.process.stop();
    let log = std::fs::read_to_string(logs.path().join("metcd.log")).unwrap();
    let warnings = |text: &str| log.lines().filter(|line| line.contains("WARN") && line.contains(text)).count();
    for text in [
        "--set http.allowed_origins=http://localhost:5173",
        "a page from a file",
        "`http.allowed_hosts`",
    ] {
        assert_eq!(warnings(text), 1, "{text}: {log}");
    }
    assert_eq!(warnings("http.allowed_"), 20, "{log}");
}

#[test]
fn samples_and_versions_are_reported_on_request() {
    let server = Server::start();
    let revision = server.put("/a", "1").revision();
    let samples = || server.get("/status?samples=true").json()["samples"].take();
    crate::support::wait_until(|| samples().as_array().unwrap().iter().any(|sample| sample["revision"] == revision));
    assert!(server.get("/status").json().get("samples").is_none());
    let version = |target| server.get(target).json()["members"][0].get("version").cloned();
    assert_eq!(version("/members?versions=true"), Some(env!("CARGO_PKG_VERSION").into()));
    assert_eq!(version("/members"), None);
}

#[test]
fn all_web_ui_files_are_served_and_insert_no_markup() {
    let server = Server::start();
    let directory = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/ui")).unwrap();
    let page = server.get("/ui").text();
    for file in directory.map(Result::unwrap) {
        let (name, text) = (
            file.file_name().into_string().unwrap(),
            std::fs::read_to_string(file.path()).unwrap(),
        );
        assert_eq!(
            server.get(&format!("/ui/{name}")).text(),
            text,
            "add {name} to src/server/api/http/ui.rs"
        );
        if name.ends_with(".js") {
            // Preloading fetches all modules in parallel.
            assert!(
                page.contains(&format!("href=\"ui/{name}\"")) || name == "app.js" || name == "metcd.js",
                "add {name} to ui/index.html"
            );
            for banned in ["innerHTML", "outerHTML", "insertAdjacentHTML", "document.write", "eval("] {
                assert!(!text.contains(banned), "{name}: {banned}");
            }
        }
    }
}
