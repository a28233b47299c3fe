//! Snapshots in the format of etcd, between real processes. `scripts/compat snapshots` runs a longer test with etcd 3.7.

mod check;
pub mod etcd;
mod in_place;
mod logs;

use std::path::Path;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use metcd_harness::{assert_contains, noise, program};
use serde_json::{Value, json};

use self::etcd::{Etcd, etcdctl, has_etcd, ok};
use crate::support::{Done, Server, free_port, metcd, run};

const ROOT: &str = "--user=root:root-password";

fn path(dir: &Path, name: &str) -> String {
    dir.join(name).to_str().unwrap().to_owned()
}

/// Starts a single member and waits for the feature level that has bcrypt hashes.
fn start(data_dir: &str, args: &[&str]) -> Server {
    let server = Server::spawn(&[&["--data-dir", data_dir], args].concat());
    server.ready();
    // Calls of the etcd API wait for the feature level.
    post(&server.url, "auth/status", "", json!({}));
    server
}

/// Returns the fingerprint of a restore, which covers the history, the leases, the users and the roles.
fn fingerprint(source: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    let members = ["--id=1", "--member=1=http://a:1", "--member=2=http://b:1", "--data-dir"];
    let done = run(
        metcd()
            .args(["snapshot", "restore", source])
            .args(members)
            .arg(dir.path().join("data")),
        b"",
    );
    let text = done.text();
    text.split_once("fingerprint")
        .unwrap_or_else(|| panic!("{}", done.stderr))
        .1
        .to_owned()
}

fn restore(source: &str, data_dir: &str, input: &[u8]) -> Done {
    run(metcd().args(["snapshot", "restore", source, "--data-dir", data_dir]), input)
}

/// Calls the JSON gateway and returns the documents of the response.
fn post(url: &str, route: &str, token: &str, request: Value) -> Vec<Value> {
    let (url, header) = (format!("{url}/v3/{route}"), format!("Authorization: {token}"));
    let args = ["-sS", "--max-time", "100", "--data-binary", "@-", "-H", &header, &url];
    let done = run(program("curl").args(args), request.to_string().as_bytes());
    assert_eq!(done.code, 0, "{}", done.stderr);
    serde_json::Deserializer::from_slice(&done.stdout)
        .into_iter()
        .map(Result::unwrap)
        .collect()
}

fn login(url: &str, name: &str, password: &str) -> String {
    let response = post(url, "auth/authenticate", "", json!({"name": name, "password": password}));
    response[0]["token"].as_str().unwrap_or_else(|| panic!("{response:?}")).to_owned()
}

/// Downloads a snapshot over JSON. Returns the message of an error.
pub fn download(url: &str, token: &str) -> Result<Vec<u8>, String> {
    let mut file = Vec::new();
    for message in post(url, "maintenance/snapshot", token, json!({})) {
        let blob = message["result"]["blob"].as_str().ok_or_else(|| message.to_string())?;
        assert_eq!(message["result"]["version"], "3.6.0");
        file.extend(BASE64_STANDARD.decode(blob).unwrap());
    }
    Ok(file)
}

fn add_users(url: &str, users: &[(&str, &str, &str)]) {
    for (name, password, role) in users {
        for (route, request) in [
            ("auth/user/add", json!({"name": name, "password": password})),
            ("auth/user/grant", json!({"user": name, "role": role})),
        ] {
            let response = post(url, route, "", request);
            assert!(response[0].get("error").is_none(), "{response:?}");
        }
    }
    assert!(post(url, "auth/enable", "", json!({}))[0].get("error").is_none());
}

/// Writes revisions 2 to 8, compacts revision 4 and enables authentication.
fn fill(url: &str) {
    post(url, "lease/grant", "", json!({"ID": 0x7001, "TTL": 5000}));
    let large = format!("put large {}", "v".repeat(100_000));
    let keys = [
        "put a 1",
        "put b 1",
        "put a 2",
        &large,
        "del b",
        "put a 3 --lease=7001",
        "put b 2",
        "compaction 4",
    ];
    let users = [
        "role add root",
        "role add app",
        "role grant-permission app read a",
        "user add machine --no-password",
    ];
    for line in keys.into_iter().chain(users) {
        ok(url, line);
    }
    add_users(url, &[("root", "root-password", "root"), ("alice", "alice-password", "app")]);
}

/// Returns all revisions, the lease, the users and the role of [`fill`], and checks the authentication.
fn content(url: &str) -> Vec<Value> {
    let (root, alice) = (login(url, "root", "root-password"), login(url, "alice", "alice-password"));
    let call = |route: &str, token: &str, request| post(url, route, token, request).remove(0);
    let all = |revision: u64| json!({"key": "AA==", "range_end": "AA==", "revision": revision});
    for (rejected, expected) in [
        (call("kv/range", &root, all(3)), "compacted"),
        (call("kv/range", &alice, all(0)), "permission denied"),
        (call("kv/range", "", all(0)), "user name is empty"),
        (
            call("auth/authenticate", "", json!({"name": "alice", "password": "root-password"})),
            "authentication failed",
        ),
        (
            call("auth/authenticate", "", json!({"name": "machine", "password": ""})),
            "authentication failed",
        ),
    ] {
        assert!(rejected.to_string().contains(expected), "{expected}: {rejected}");
    }
    let mut content: Vec<Value> = (4..=8)
        .map(|revision| call("kv/range", &root, all(revision))["kvs"].take())
        .collect();
    let (mut lease, mut readable) = (
        call("lease/timetolive", &root, json!({"ID": 0x7001, "keys": true})),
        call("kv/range", &alice, json!({"key": "YQ=="})),
    );
    content.extend([
        readable["header"]["revision"].take(),
        readable["kvs"].take(),
        lease["grantedTTL"].take(),
        lease["keys"].take(),
        call("auth/user/list", &root, json!({}))["users"].take(),
        call("auth/role/get", &root, json!({"role": "app"}))["perm"].take(),
    ]);
    assert!(!content.contains(&Value::Null), "{content:?}");
    content
}

#[test]
fn etcd_restores_a_snapshot_of_metcd() {
    if !has_etcd("a snapshot of metcd in etcd") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let (server, file) = (
        start(&path(dir.path(), "metcd"), &["--set", "auth.store_bcrypt=true"]),
        path(dir.path(), "file"),
    );
    fill(&server.url);
    ok(&server.url, &format!("{ROOT} snapshot save {file}"));
    let etcd = Etcd::start(&dir.path().join("etcd"), Some(&file));
    assert!(content(&etcd.url) == content(&server.url));
}

#[test]
fn etcd_compacts_a_file_whose_last_branch_is_as_small_as_possible() {
    if !has_etcd("the compaction of a snapshot of metcd in etcd") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let (server, file) = (Server::start(), path(dir.path(), "file"));
    // Each value fills a leaf, and a branch has space for 123 children.
    let put = |n| json!({"request_put": {"key": BASE64_STANDARD.encode(format!("k{n:03}")), "value": "v".repeat(4000)}});
    post(&server.url, "kv/txn", "", json!({"success": (0..124).map(put).collect::<Vec<_>>()}));
    ok(&server.url, &format!("snapshot save {file}"));
    let etcd = Etcd::start(&dir.path().join("etcd"), Some(&file));
    // The first compaction empties the leaves of the last branch.
    assert_eq!(ok(&etcd.url, "del k122 k124"), "2\n");
    ok(&etcd.url, "compaction --physical 3");
    assert_eq!(ok(&etcd.url, "del --prefix k"), "122\n");
    ok(&etcd.url, "compaction --physical 4");
    assert_eq!(ok(&etcd.url, "put k 1"), "OK\n");
}

#[test]
fn etcd_continues_after_a_revision_jump() {
    if !has_etcd("a revision jump of metcd in etcd") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let (server, file) = (Server::start(), path(dir.path(), "file"));
    server.ok(&["put", "a", "1"]);
    let jump = [
        "-sSf",
        &format!("{}/v1/compact", server.url),
        "-d",
        r#"{"revision":5000,"leap":true}"#,
    ];
    assert_eq!(run(program("curl").args(jump), b"").code, 0);
    ok(&server.url, &format!("snapshot save {file}"));
    assert_eq!(etcd::revision_of(&file), 5000);
    let etcd = Etcd::start(&dir.path().join("etcd"), Some(&file));
    ok(&etcd.url, "put b 2");
    ok(&etcd.url, "compaction --physical 5001");
    let all = post(&etcd.url, "kv/range", "", json!({"key": "AA==", "range_end": "AA=="})).remove(0);
    assert_eq!((&all["header"]["revision"], &all["count"]), (&json!("5001"), &json!("2")));
}

#[test]
fn metcd_restores_a_snapshot_and_the_data_directory_of_etcd() {
    if !has_etcd("a snapshot and a data directory of etcd in metcd") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let [old, file, first, second] = ["etcd", "file", "first", "second"].map(|name| path(dir.path(), name));
    let etcd = Etcd::start(old.as_ref(), None);
    fill(&etcd.url);
    let expected = content(&etcd.url);
    ok(&etcd.url, &format!("{ROOT} snapshot save {file}"));
    let locked = restore(&old, &second, b"");
    locked.reports(1, &["locked by a running etcd"]);
    etcd.stop();

    let (from_file, from_directory) = (restore(&file, &first, b""), restore(&old, &second, b""));
    assert_eq!((from_file.code, from_file.stderr.as_str()), (0, ""));
    assert_eq!((from_directory.code, from_directory.stderr.as_str()), (0, ""));
    // Equal content has the same fingerprint, so both sources can be members of one cluster.
    let fingerprints = [&file, &old].map(|source| fingerprint(source));
    assert_eq!(fingerprints[0], fingerprints[1]);
    for data_dir in [first, second] {
        let server = start(&data_dir, &[]);
        assert!(content(&server.url) == expected);
        // The hashes of etcd return to etcd without `auth.store_bcrypt`.
        assert_eq!(etcdctl(&server.url, &format!("{ROOT} snapshot save {file}")).code, 0);
    }
}

#[test]
fn snapshot_needs_a_role_and_an_administrator_with_a_bcrypt_hash() {
    let dir = tempfile::tempdir().unwrap();
    let [data_dir, copy] = ["data", "copy"].map(|name| path(dir.path(), name));
    let mut server = start(&data_dir, &[]);
    let long = "p".repeat(100);
    add_users(
        &server.url,
        &[
            ("root", &long, "root"),
            ("saver", "saver-password", "backup"),
            ("bob", "bob-password", "monitor"),
        ],
    );
    let [saver, bob] = ["saver", "bob"].map(|name| login(&server.url, name, &format!("{name}-password")));
    for (token, expected) in [
        ("", "user name is empty"),
        (&bob, "permission denied"),
        (&saver, "restored users would need new passwords"),
    ] {
        let error = download(&server.url, token).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }

    server.kill();
    let server = start(&data_dir, &["--set", "auth.store_bcrypt=true"]);
    assert!(download(&server.url, &saver).is_err());
    login(&server.url, "root", &long);
    let restored = restore("-", &copy, &download(&server.url, &saver).unwrap());
    restored.reports(0, &["no bcrypt hash for them: bob, saver"]);
    login(&start(&copy, &[]).url, "root", &long);
}

#[test]
fn cluster_at_an_older_feature_level_stores_no_bcrypt_hash() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(
        &path(dir.path(), "data"),
        &["--set", "auth.store_bcrypt=true", "--set", "cluster.feature_level=2"],
    );
    add_users(&server.url, &[("root", "root-password", "root")]);
    let error = download(&server.url, &login(&server.url, "root", "root-password")).unwrap_err();
    assert!(error.contains("restored users would need new passwords"), "{error}");
}

#[test]
fn restored_members_form_a_cluster_and_serve_a_snapshot_without_a_quorum() {
    let dir = tempfile::tempdir().unwrap();
    let (source, file) = (Server::start(), path(dir.path(), "file"));
    for value in ["1", "2"] {
        source.ok(&["put", "a", value]);
    }
    std::fs::write(&file, download(&source.url, "").unwrap()).unwrap();
    let peers = [free_port(), free_port(), free_port()];
    let members = (1..).zip(peers).map(|(id, peer)| format!("--member={id}=http://127.0.0.1:{peer}"));
    let start_member = |(id, peer): (u32, u16)| {
        let own = [format!("--id={id}"), format!("--data-dir={}", path(dir.path(), &format!("d{id}")))];
        let args: Vec<String> = own.into_iter().chain(members.clone()).collect();
        let listen = format!("--listen-peer=127.0.0.1:{peer}");
        let done = run(metcd().args(["snapshot", "restore", &file, &listen]).args(&args), b"");
        assert!(done.text().ends_with("at revision 3\n"), "{}", done.stderr);
        Server::with(free_port(), peer, &args.iter().map(String::as_str).collect::<Vec<_>>())
    };
    let mut servers: Vec<Server> = (1..).zip(peers).map(start_member).collect();
    servers.iter().for_each(Server::ready);
    servers[0].ok(&["put", "b", "1"]);
    assert_eq!(servers[1].ok(&["get", "a", "--revision", "2"]).trim(), "1");

    servers.truncate(1);
    std::fs::write(&file, download(&servers[0].url, "").unwrap()).unwrap();
    let status = source.json(&["snapshot", "status", &file]);
    assert_eq!((&status["revision"], &status["keys"]), (&json!(4), &json!(2)));
}

#[test]
fn offline_commands_verify_a_file_and_change_nothing_after_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let (server, [file, data_dir]) = (Server::start(), ["file", "data"].map(|name| path(dir.path(), name)));
    server.metcd_with(&["put", "a", "-"], noise(300_000).as_bytes());
    let intact = download(&server.url, "").unwrap();
    let status = run(metcd().args(["snapshot", "status", "-"]), &intact);
    let hash = server.json(&["hash"]).to_string();
    let printed = status.text().split_once("hash ").map(|(_, rest)| rest[..32].to_owned());
    assert!(
        printed.is_some_and(|printed| hash.contains(&printed)),
        "{hash}: {}{}",
        status.text(),
        status.stderr
    );

    let mut altered = intact.clone();
    altered[100_000] ^= 1;
    for (bytes, expected) in [(&intact[..200_000], "truncated to 200000 of"), (&altered, "fails its SHA-256")] {
        std::fs::write(&file, bytes).unwrap();
        for done in [restore(&file, &data_dir, b""), server.metcd(&["snapshot", "status", &file])] {
            done.reports(1, &[&file, expected]);
        }
        assert!(!Path::new(&data_dir).exists());
    }
    std::fs::write(&file, intact).unwrap();
    assert_eq!(restore(&file, &data_dir, b"").code, 0);
    assert_contains(&restore(&file, &data_dir, b"").stderr, &["already contains the data of a member"]);
}

#[test]
fn du_of_both_snapshot_formats_equals_du_of_the_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(&path(dir.path(), "data"), &[]);
    for (key, value) in [
        ("/r/a/1", "compacted"),
        ("/r/a/1", "old"),
        ("/r/b/1", "deleted"),
        ("/r/a/1", "live"),
        ("other", ""),
    ] {
        server.ok(&["put", key, value]);
    }
    server.ok(&["del", "/r/b/1"]);
    server.ok(&["compact", "3"]);
    let (own, of_etcd) = (path(dir.path(), "own"), path(dir.path(), "etcd"));
    server.ok(&["snapshot", "save", &own]);
    std::fs::write(&of_etcd, download(&server.url, "").unwrap()).unwrap();
    let expected = server.json(&["du", "/r/"]);
    let entries = json!([
        {"prefix": "/r/a/", "depth": 1, "keys": 1, "live_bytes": 74, "history_bytes": 73},
        {"prefix": "/r/b/", "depth": 1, "keys": 0, "live_bytes": 0, "history_bytes": 77 + 70},
    ]);
    assert_eq!(expected["entries"], entries);
    for file in [own, of_etcd] {
        let done = run(metcd().args(["du", "/r/", "-o", "json", "--snapshot", &file]), b"");
        assert_eq!(
            serde_json::from_slice::<Value>(&done.stdout).ok().as_ref(),
            Some(&expected),
            "{}",
            done.stderr
        );
        let hint = server.metcd(&["du", &file]).stderr;
        assert!(hint.contains("--snapshot"), "{hint}");
    }
}
