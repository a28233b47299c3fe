//! snapshot save, status, restore; recover; wal.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Stdio;

use metcd_harness::{assert_contains, member_flags};

use crate::support::{Done, Running, Server, free_port, metcd, run, until};

fn tool(args: &[&str]) -> Done {
    run(metcd().args(args), b"")
}

/// A directory's files with their contents.
fn content(dir: &Path) -> Vec<(String, Vec<u8>)> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten() {
        let path = entry.unwrap().path();
        match path.is_dir() {
            true => found.extend(content(&path)),
            false => found.push((path.display().to_string(), fs::read(&path).unwrap())),
        }
    }
    found.sort();
    found
}

/// Returns the JSON body of a GET response with any status.
fn get(server: &Server, target: &str) -> serde_json::Value {
    let address = server.url.strip_prefix("http://").unwrap();
    let mut stream = TcpStream::connect(address).unwrap();
    // HTTP/1.0: the body ends with the connection.
    write!(stream, "GET {target} HTTP/1.0\r\nHost: {address}\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let (_, body) = response.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{response}"));
    serde_json::from_str(body).unwrap_or_else(|error| panic!("{error}: {response}"))
}

/// A server with some history, and a backup of it.
fn saved(dir: &Path) -> (Server, String) {
    let server = Server::start();
    for value in ["1", "2", "3"] {
        server.ok(&["put", "a", value]);
    }
    server.ok(&["put", "leased", "x", "--ttl", "10m"]);
    server.ok(&["put", "gone", "x"]);
    server.ok(&["del", "gone"]);
    let file = dir.join("backup.snap").to_str().unwrap().to_owned();
    assert!(server.ok(&["snapshot", "save", &file]).starts_with("saved revision 7, "));
    (server, file)
}

#[test]
fn backup_is_restored_as_a_cluster_of_three() {
    let dir = tempfile::tempdir().unwrap();
    let (old, file) = saved(dir.path());
    let status = tool(&["snapshot", "status", &file]);
    assert!(status.code == 0 && status.text().starts_with("OK\n"), "{}", status.stderr);
    let hash = old.ok(&["hash"]);
    let hash = hash.split_whitespace().next().unwrap();
    assert!(status.text().contains(&format!("keys      2, hash {hash}\n")), "{}", status.text());

    let ports: Vec<(u16, u16)> = (0..3).map(|_| (free_port(), free_port())).collect();
    let members = member_flags(ports.iter().map(|(_, peer)| *peer));
    let mut made = Vec::new();
    let mut servers = Vec::new();
    for (id, (client, peer)) in (1..).zip(&ports) {
        let data_dir = dir.path().join(format!("d{id}"));
        let own = [
            format!("--id={id}"),
            format!("--data-dir={}", data_dir.display()),
            format!("--listen-client=127.0.0.1:{client}"),
            format!("--listen-peer=127.0.0.1:{peer}"),
        ];
        let args: Vec<&str> = own.iter().chain(&members).map(String::as_str).collect();
        let restored = tool(&[&["snapshot", "restore", &file][..], &args].concat());
        assert_eq!(restored.code, 0, "{}", restored.stderr);
        made.push(restored.text().split("cluster ").nth(1).unwrap().to_owned());
        assert_eq!(
            tool(&[&["snapshot", "restore", &file][..], &args].concat()).code,
            1,
            "existing data must not be overwritten"
        );
        // The member list comes from the restored data.
        servers.push(Server::with(*client, *peer, &[own[0].as_str(), own[1].as_str()]));
    }
    assert!(made.iter().all(|cluster| *cluster == made[0]), "one cluster: {made:?}");
    servers.iter().for_each(Server::ready);
    let new = &servers[0];
    assert_eq!(new.ok(&["get", "a"]), "3");
    assert_eq!(new.json(&["get", "a"])["mod_revision"], 4);
    new.fails(3, &["get", "gone"]);
    let list = new.json(&["ls", "--count"]);
    let first = list["revision"].as_u64().unwrap();
    assert!(first >= 1_000_000_007 && list["count"] == 2, "{list}");
    for old_revision in ["4", "7", "500000000", &(first - 1).to_string()] {
        assert!(new.fails(1, &["get", "a", "--revision", old_revision]).contains("(compacted)"));
        new.fails_with(1, &["watch", "a", "--from-revision", old_revision], "(compacted)");
    }
    assert_eq!(new.ok(&["put", "b", "1"]), format!("revision {}\n", first + 1));
    assert_ne!(
        new.json(&["member", "list"])["cluster_id"],
        old.json(&["member", "list"])["cluster_id"]
    );
    let hashes: Vec<_> = servers
        .iter()
        .map(|server| server.ok(&["hash", "--revision", &(first + 1).to_string()]))
        .collect();
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
    let lease = new.ok(&["lease", "list"]).trim().to_owned();
    new.ok(&["lease", "revoke", &lease]);
    new.fails(3, &["get", "leased"]);
}

#[test]
fn backup_is_restored_as_a_single_member() {
    let dir = tempfile::tempdir().unwrap();
    let (old, file) = saved(dir.path());
    let (client, peer) = (free_port(), free_port());
    let data_dir = format!("--data-dir={}", dir.path().join("d").display());
    let restored = tool(&["snapshot", "restore", &file, &data_dir, &format!("--listen-peer=127.0.0.1:{peer}")]);
    assert_eq!((restored.code, restored.stderr.as_str()), (0, ""));
    let first: u64 = restored.text().split_whitespace().last().unwrap().parse().unwrap();
    let new = Server::start_at(client, peer, &[&data_dir]);
    assert_eq!(new.ok(&["ls", "--values"]), old.ok(&["ls", "--values"]));
    assert_eq!(new.ok(&["ls"]), "a\nleased\n");
    assert_eq!(
        new.json(&["get", "leased"])["lease"].to_string(),
        format!("\"{}\"", new.ok(&["lease", "list"]).trim())
    );
    assert_eq!(new.ok(&["put", "a", "4"]), format!("revision {}\n", first + 1));
    let second = old.json(&["snapshot", "restore", &file, &format!("{data_dir}2")]);
    assert!(
        first >= 1_000_000_007 && second["revision"].as_u64() > Some(first + 1),
        "{first} {second}"
    );
    let members = new.json(&["member", "list"]);
    assert_eq!((members["members"].as_array().unwrap().len(), &members["leader"]), (1, &1.into()));
    assert_eq!(old.ok(&["get", "a"]), "3", "the original cluster is unaffected");
}

#[test]
fn restore_keeps_users_and_can_drop_tokens() {
    let dir = tempfile::tempdir().unwrap();
    let (old, file) = (Server::start(), dir.path().join("users.snap").display().to_string());
    old.ok(&["put", "a", "1"]);
    let token = old.ok(&["auth", "enable"]);
    let as_root = |server: &Server, args: &[&str]| run(server.command().env("METCD_TOKEN", token.trim()).args(args), b"");
    assert_eq!(as_root(&old, &["snapshot", "save", &file]).code, 0);
    for (name, more, code) in [("kept", &[][..], 0), ("left-out", &["--drop-tokens"], 1)] {
        let (client, peer, data) = (free_port(), free_port(), dir.path().join(name));
        let data_dir = format!("--data-dir={}", data.display());
        let restore = ["snapshot", "restore", &file, &data_dir, &format!("--listen-peer=127.0.0.1:{peer}")];
        let restored = tool(&[&restore[..], more].concat());
        assert_eq!(restored.code, 0, "{}", restored.stderr);
        assert_eq!(restored.stderr.contains("are valid again"), more.is_empty());
        let new = Server::start_at(client, peer, &[&data_dir]);
        assert!(
            new.fails(1, &["get", "a"]).contains("unauthenticated"),
            "authentication must stay enabled"
        );
        assert_eq!(as_root(&new, &["get", "a"]).code, code, "{name}");
        // The admin token in the data directory still works.
        let config = dir.path().join("metcd.toml");
        let text = format!(
            "[node]\ndata_dir = \"{}\"\n[listen]\nclient = \"127.0.0.1:{client}\"\npeer = \"127.0.0.1:{peer}\"\n",
            data.display()
        );
        std::fs::write(&config, text).unwrap();
        let made = tool(&[&format!("--local={}", config.display()), "token", "new", "root"]);
        let found = run(new.command().env("METCD_TOKEN", made.text().trim()).args(["get", "a"]), b"");
        assert_eq!((found.code, found.text().as_str()), (0, "1"), "{}", found.stderr);
    }
}

#[test]
fn snapshot_status_matches_the_member_at_that_revision() {
    let dir = tempfile::tempdir().unwrap();
    let (server, file) = saved(dir.path());
    // This write is not in the backup.
    server.ok(&["put", "a", "later"]);
    let status = tool(&["snapshot", "status", &file, "-o", "json"]);
    assert_eq!((status.code, status.stderr.as_str()), (0, ""));
    let status: serde_json::Value = serde_json::from_slice(&status.stdout).unwrap();
    let hash = |revision: &str| get(&server, &format!("/v1/hash?revision={revision}"))["hash"].clone();
    assert_eq!((&status["revision"], &status["keys"]), (&7.into(), &2.into()), "{status}");
    assert_eq!(status["bytes"], fs::metadata(&file).unwrap().len());
    assert_eq!(status["hash"], hash("7"));
    assert_ne!(status["hash"], hash("8"));
    assert_eq!(status["cluster_id"], get(&server, "/status")["cluster_id"]);
}

#[test]
fn page_token_of_the_old_cluster_is_rejected_after_a_restore() {
    let dir = tempfile::tempdir().unwrap();
    let (old, file) = saved(dir.path());
    let first = get(&old, "/v1/kv?prefix=&limit=1");
    let after = format!("/v1/kv?prefix=&limit=1&after={}", first["next"].as_str().unwrap());
    assert_eq!(get(&old, &after)["kvs"][0]["key"], "leased");
    let (client, peer) = (free_port(), free_port());
    let data_dir = format!("--data-dir={}", dir.path().join("d").display());
    let restored = tool(&["snapshot", "restore", &file, &data_dir, &format!("--listen-peer=127.0.0.1:{peer}")]);
    assert_eq!((restored.code, restored.stderr.as_str()), (0, ""));
    let new = Server::start_at(client, peer, &[&data_dir]);
    let rejected = get(&new, &after);
    assert_eq!(
        (&rejected["status"], &rejected["code"]),
        (&410.into(), &"compacted".into()),
        "{rejected}"
    );
    assert_eq!(get(&new, "/v1/kv?prefix=&limit=1")["kvs"][0]["key"], "a");
}

#[test]
fn a_backup_taken_under_load_is_the_same_content_on_three_fresh_members() {
    let dir = tempfile::tempdir().unwrap();
    let (old, _old_dir) = Server::cluster(3);
    old[0].ok(&["put", "before", "x"]);
    old[0].ok(&["put", "before", "y"]);
    old[0].ok(&["put", "gone", "x"]);
    old[0].ok(&["del", "gone"]);
    let load = [
        "bench",
        "put",
        "--keys",
        "500",
        "--duration",
        "5m",
        "--warm-up",
        "0s",
        "--connections",
        "8",
    ];
    let load = Running::spawn(old[1].command().args(load).stdout(Stdio::null()).stderr(Stdio::null()));
    let revision = |server: &Server| server.json(&["ls", "--count"])["revision"].as_u64().unwrap();
    until("the load has begun", || revision(&old[0]) > 200);
    let file = dir.path().join("backup.snap").to_str().unwrap().to_owned();
    old[2].ok(&["snapshot", "save", &file]);
    let saved = metcd_storage::snapshot::verify_file(Path::new(&file)).unwrap().revision;
    until("writes continue", || revision(&old[0]) > saved);
    drop(load);

    let new_dir = tempfile::tempdir().unwrap();
    let new = Server::cluster_in(new_dir.path(), 3, &[], |peer, args| {
        let peer_port = format!("--listen-peer=127.0.0.1:{peer}");
        let restored = tool(&[&["snapshot", "restore", &file, &peer_port][..], args].concat());
        assert_eq!(restored.code, 0, "{}", restored.stderr);
    });
    let hash = |server: &Server, revision: u64| {
        let revision = revision.to_string();
        server.json(&["hash", "--revision", &revision])["hash"].clone()
    };
    let then = hash(&old[0], saved);
    for server in &new {
        assert!(revision(server) >= saved + 1_000_000_000);
        assert_eq!(hash(server, revision(server)), then);
        assert_eq!(server.ok(&["get", "before", "--serializable"]), "y");
        server.fails(3, &["get", "gone", "--serializable"]);
    }
    assert!(new[1].json(&["ls", "--count"])["count"].as_u64() > Some(100));
    // New writes are replicated to all members.
    new[0].ok(&["put", "before", "z"]);
    let now = revision(&new[0]);
    let hashes: Vec<_> = new.iter().map(|server| hash(server, now)).collect();
    assert!(hashes.iter().all(|hash| *hash == hashes[0] && *hash != then), "{hashes:?}");
}

#[test]
fn corrupted_backup_is_rejected_before_anything_is_written() {
    let dir = tempfile::tempdir().unwrap();
    let (_server, file) = saved(dir.path());
    let whole = fs::read(&file).unwrap();
    let bad = dir.path().join("bad.snap");
    let bad_name = bad.to_str().unwrap();
    let data_dir = dir.path().join("d");
    let mut altered = whole.clone();
    altered[whole.len() / 2] ^= 1;
    for corrupted in [
        &whole[..whole.len() - 1],
        &whole[..20],
        &b""[..],
        &altered[..],
        &[&whole[..], b"x"].concat()[..],
    ] {
        fs::write(&bad, corrupted).unwrap();
        let status = tool(&["snapshot", "status", bad_name]);
        assert_eq!(
            (
                status.code,
                status.stderr.contains("use another backup"),
                status.stderr.contains("written")
            ),
            (1, true, false),
            "{}",
            status.stderr
        );
        let restored = tool(&["snapshot", "restore", bad_name, "--data-dir", data_dir.to_str().unwrap()]);
        assert_eq!(
            (restored.code, restored.stderr.contains("corrupted")),
            (1, true),
            "{}",
            restored.stderr
        );
        assert!(!data_dir.exists());
    }
    assert_eq!(tool(&["snapshot", "restore", "/nonexistent", "--data-dir", "/nonexistent"]).code, 1);
    assert_eq!(tool(&["snapshot", "restore"]).code, 2);
}

#[test]
fn recover_creates_a_new_cluster_and_keeps_the_old_files() {
    for store in ["memory", "sled"] {
        let (mut servers, dir) = Server::cluster_with(3, &["--store", store]);
        servers[0].ok(&["put", "a", "1"]);
        until("the third member has it", || {
            servers[2].metcd(&["get", "a", "--serializable"]).stdout == b"1"
        });
        servers.iter_mut().for_each(Server::kill);
        let last = dir.path().join("d3");
        let last_name = last.to_str().unwrap();
        let unasked = tool(&["recover", "--data-dir", last_name]);
        assert_eq!((unasked.code, unasked.stderr.lines().count()), (2, 1), "the flag is required");
        assert_contains(
            &unasked.stderr,
            &["abandons the old cluster", "--force-new-cluster", "restart the other members"],
        );
        for url in ["http://127.0.0.1:0", "http://0.0.0.0:5", "ftp://127.0.0.1:1", "x", ""] {
            let rejected = tool(&["recover", "--data-dir", last_name, "--force-new-cluster", "--peer-url", url]);
            assert_eq!(
                (rejected.code, rejected.stderr.lines().count()),
                (2, 1),
                "{url}: {}",
                rejected.stderr
            );
            assert!(rejected.stderr.contains("--peer-url"), "{url}: {}", rejected.stderr);
        }
        let kept = last.join("before-recovery-1");
        assert!(!kept.exists(), "nothing was touched");
        let recovered = tool(&["recover", "--data-dir", last_name, "--force-new-cluster"]);
        assert_eq!(recovered.code, 0, "{}", recovered.stderr);
        assert_contains(
            &recovered.stderr,
            &["warning: ", "are lost", "must stay stopped", "their old IDs are allowed"],
        );
        assert!(recovered.text().contains(kept.to_str().unwrap()), "{}", recovered.text());
        assert!(kept.join("identity.toml").exists());
        assert_eq!(kept.join("store").join("CLEAN").exists(), store == "sled", "the tool has closed it");
        let (client, peer) = (free_port(), free_port());
        let alone = Server::start_at(client, peer, &["--id=3", "--data-dir", last_name, "--store", store]);
        assert_eq!(alone.ok(&["get", "a"]), "1");
        assert!(alone.json(&["put", "a", "2"])["revision"].as_u64() >= Some(1_000_000_003));
        let members = alone.json(&["member", "list"]);
        assert_eq!((members["members"].as_array().unwrap().len(), &members["leader"]), (1, &3.into()));
        // A former member can join again with its old ID.
        alone.ok(&["member", "update", "3", "--peer-url", &format!("http://127.0.0.1:{peer}")]);
        let again = dir.path().join("again");
        let _again = Server::spawn(&["--id=1", "--data-dir", again.to_str().unwrap(), "--join", &alone.url]);
        until("the old id is a voter again", || {
            let members = alone.json(&["member", "list"]);
            let mut members = members["members"].as_array().unwrap().iter();
            members.any(|member| member["id"] == 1 && member["role"] == "voter")
        });
    }
}

/// Recovery replays membership changes, so it also applies log entries that were proposed by members that joined later.
#[test]
fn recover_applies_writes_of_members_that_joined_after_the_last_snapshot() {
    for store in ["memory", "sled"] {
        let dir = tempfile::tempdir().unwrap();
        let path = |id: u64| dir.path().join(format!("d{id}")).to_str().unwrap().to_owned();
        let member = |id: u64, more: &[&str]| {
            let own = [format!("--id={id}"), format!("--data-dir={}", path(id)), format!("--store={store}")];
            let args: Vec<&str> = own.iter().map(String::as_str).chain(more.iter().copied()).collect();
            let server = Server::spawn(&args);
            server.ready();
            server
        };
        let mut first = member(1, &[]);
        first.ok(&["put", "first", "1"]);
        let mut others: Vec<Server> = (2..=3).map(|id| member(id, &["--join", &first.url])).collect();
        for (id, other) in (2..).zip(&others) {
            until("it votes", || {
                let members = first.json(&["member", "list"]);
                let mut members = members["members"].as_array().unwrap().iter();
                members.any(|member| member["id"] == id && member["role"] == "voter")
            });
            other.ok(&["put", &format!("through{id}"), "1"]);
        }
        first.ok(&["member", "remove", "3"]);
        others[0].ok(&["put", "after", "1"]);
        let before = first.ok(&["ls"]);
        assert_eq!(before, "after\nfirst\nthrough2\nthrough3\n");
        first.kill();
        others.iter_mut().for_each(Server::kill);
        let recovered = tool(&["recover", "--data-dir", &path(1), "--force-new-cluster"]);
        assert_eq!(recovered.code, 0, "{}", recovered.stderr);
        let alone = member(1, &[]);
        assert_eq!(alone.ok(&["ls"]), before, "{store}");
        assert_eq!(alone.json(&["member", "list"])["members"].as_array().unwrap().len(), 1);
    }
}

#[test]
fn backup_and_export_follow_links_and_reject_pipes_and_directories() {
    let server = Server::start();
    server.ok(&["put", "a", "1"]);
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    std::fs::write(path("real"), "old").unwrap();
    std::os::unix::fs::symlink(path("real"), path("link")).unwrap();
    assert!(std::process::Command::new("mkfifo").arg(path("pipe")).status().unwrap().success());
    let commands: [&[&str]; 2] = [&["snapshot", "save"], &["export", "--file"]];
    for command in commands {
        std::fs::write(path("real"), "old").unwrap();
        server.ok(&[command, &[&path("link")]].concat());
        assert!(std::fs::symlink_metadata(path("link")).unwrap().is_symlink());
        assert!(std::fs::read(path("real")).unwrap().len() > 3, "{command:?}");
        for (name, what) in [("pipe", "a device or a pipe"), ("", "a directory")] {
            let rejected = server.fails(1, &[command, &[&path(name)]].concat());
            assert!(rejected.contains(what), "{rejected}");
        }
        server.fails(1, &[command, &["/dev/null"]].concat());
    }
    assert!(!std::fs::metadata("/dev/null").unwrap().is_file());
    assert!(server.fails(2, &["snapshot", "save", "-"]).contains("/v1/snapshot"));
    let mut left: Vec<_> = std::fs::read_dir(dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .collect();
    left.sort();
    assert_eq!(left, ["link", "pipe", "real"]);
}

/// Names in a directory.
fn listed(dir: &Path) -> Vec<String> {
    let names = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name());
    let mut names: Vec<String> = names.map(|name| name.into_string().unwrap()).collect();
    names.sort();
    names
}

const TO_A_FILE: [&[&str]; 2] = [&["snapshot", "save"], &["export", "--file"]];

#[test]
fn a_link_to_a_pipe_or_to_nothing_is_not_replaced() {
    let server = Server::start();
    server.ok(&["put", "a", "1"]);
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    std::os::unix::fs::symlink("/proc/self/fd/1", path("stdout")).unwrap();
    for command in TO_A_FILE {
        for place in [path("stdout"), "/proc/self/fd/1".to_owned()] {
            // The harness reads it from a pipe.
            let rejected = server.fails(1, &[command, &[&place]].concat());
            assert!(rejected.contains("is a device or a pipe: specify a regular file"), "{rejected}");
            assert_eq!(rejected.contains("- for standard output"), command[0] == "export", "{rejected}");
        }
        std::os::unix::fs::symlink("target", path("dangling")).unwrap();
        server.ok(&[command, &[&path("dangling")]].concat());
        assert_eq!(fs::read_link(path("dangling")).unwrap(), Path::new("target"));
        assert!(fs::symlink_metadata(path("target")).unwrap().is_file());
        fs::remove_file(path("dangling")).unwrap();
        fs::remove_file(path("target")).unwrap();
    }
    assert_eq!(fs::read_link(path("stdout")).unwrap(), Path::new("/proc/self/fd/1"));
    assert_eq!(listed(dir.path()), ["stdout"]);
}

#[test]
fn a_backup_and_an_export_touch_no_other_file_and_keep_the_mode_of_the_one_they_replace() {
    let server = Server::start();
    server.ok(&["put", "a", "1"]);
    let dir = tempfile::tempdir().unwrap();
    // A name of maximum length cannot take a suffix.
    let long = "f".repeat(255);
    for command in TO_A_FILE {
        let file = dir.path().join(&long);
        let neighbour = dir.path().join("f.partial");
        fs::write(&neighbour, "somebody's").unwrap();
        for name in [&long, "f"] {
            server.ok(&[command, &[dir.path().join(name).to_str().unwrap()]].concat());
        }
        let mode = || fs::metadata(&file).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(), 0o600, "a new file must be private");
        for kept in [0o640, 0o600] {
            fs::set_permissions(&file, fs::Permissions::from_mode(kept)).unwrap();
            server.ok(&[command, &[file.to_str().unwrap()]].concat());
            assert_eq!(mode(), kept);
        }
        assert_eq!(fs::read_to_string(&neighbour).unwrap(), "somebody's");
        assert_eq!(listed(dir.path()), ["f", "f.partial", &long]);
        fs::remove_file(file).unwrap();
    }
}

/// Starts a mock server that stalls in the response body.
fn stalled() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        let mut kept = Vec::new();
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            // The client may have disconnected.
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nmetcd-member: 1\r\ncontent-length: 100000\r\n\r\nbegun");
            kept.push(stream);
        }
    });
    url
}

#[test]
fn interrupted_backup_and_export_leave_no_files() {
    let url = stalled();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    for command in TO_A_FILE {
        for (signal, number) in [("INT", 2), ("TERM", 15), ("HUP", 1)] {
            let mut child = metcd();
            child.args(["--endpoints", &url, "--timeout", "1h"]).args(command).arg(&file);
            let mut child = Running::spawn(child.stdin(Stdio::null()));
            until("it is being written", || listed(dir.path()).len() == 1);
            child.signal(signal);
            assert_eq!(child.end().code(), Some(128 + number), "{command:?}");
            assert_eq!(listed(dir.path()), [""; 0], "{command:?} {signal}");
        }
    }
}

#[test]
fn recover_rejects_a_missing_or_locked_directory() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("d");
    let name = data_dir.to_str().unwrap();
    let nothing = tool(&["recover", "--data-dir", name, "--force-new-cluster"]);
    assert_eq!((nothing.code, nothing.stderr.lines().count()), (1, 1), "{}", nothing.stderr);
    let server = Server::spawn(&["--data-dir", name]);
    server.ready();
    let used = tool(&["recover", "--data-dir", name, "--force-new-cluster"]);
    assert_eq!((used.code, used.stderr.contains("in use")), (1, true), "{}", used.stderr);
}

/// `own_files` are the files of the engine in the log directory.
fn a_log_is_dumped_and_verified_without_being_changed(engine: &str, own_files: &[&str]) {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("d");
    let mut server = Server::spawn(&["--data-dir", data_dir.to_str().unwrap(), "--wal", engine]);
    server.ready();
    server.ok(&["put", "a", "1"]);
    let wal = data_dir.join("wal");
    // Lost entries are detectable only after the durability record is updated, a few milliseconds after an append. Its second block is zero
    // until then.
    until("the durability record is written", || {
        let fence = fs::read(wal.join("fence")).unwrap();
        fence[4096..].iter().any(|byte| *byte != 0)
    });
    server.kill();
    let before = content(&wal);
    let dump = tool(&["wal", "dump", wal.to_str().unwrap()]);
    let named = format!("engine      {engine}\n");
    assert!(dump.code == 0 && dump.text().starts_with(&named), "{}{}", dump.text(), dump.stderr);
    assert!(dump.text().contains(" normal "), "{}", dump.text());
    assert_eq!(tool(&["wal", "verify", wal.to_str().unwrap()]).code, 0);
    assert_eq!(
        tool(&["wal", "verify", data_dir.to_str().unwrap()]).code,
        0,
        "the data directory is accepted too"
    );
    assert!(content(&wal) == before, "nothing was changed");
    assert_eq!(tool(&["wal", "verify", dir.path().to_str().unwrap()]).code, 1);
    for name in own_files {
        let path = wal.join(name);
        match path.is_dir() {
            true => fs::remove_dir_all(&path).unwrap(),
            false => fs::write(&path, vec![0; 4096]).unwrap(),
        }
    }
    for command in ["dump", "verify"] {
        let lost = tool(&["wal", command, wal.to_str().unwrap()]);
        assert!(
            lost.code == 1 && lost.text().contains("lost data"),
            "{}{}",
            lost.text(),
            lost.stderr
        );
    }
}

#[test]
fn a_log_of_sled_is_dumped_and_verified_without_being_changed() {
    a_log_is_dumped_and_verified_without_being_changed("sled", &["sled", "journal-0", "journal-1"]);
}

#[test]
fn a_log_of_raft_engine_is_dumped_and_verified_without_being_changed() {
    a_log_is_dumped_and_verified_without_being_changed("raft-engine", &["raft-engine"]);
}

#[cfg(feature = "rocksdb")]
#[test]
fn a_log_of_rocksdb_is_dumped_and_verified_without_being_changed() {
    a_log_is_dumped_and_verified_without_being_changed("rocksdb", &["rocksdb"]);
}

#[test]
fn commands_support_table_and_json_output() {
    let dir = tempfile::tempdir().unwrap();
    let (server, file) = saved(dir.path());
    let table = |args: &[&str]| server.ok(&[args, &["-o", "table"]].concat());
    let head = |args: &[&str]| table(args).lines().next().unwrap_or_default().to_owned();
    assert_eq!(head(&["health"]), "HEALTH");
    assert_eq!(head(&["compact", "3"]), "COMPACTED REVISION");
    assert!(head(&["hash"]).starts_with("REVISION"));
    assert!(head(&["ls", "--count"]).starts_with("REVISION"));
    let granted = table(&["lease", "grant", "1m"]);
    let id = granted.lines().nth(1).and_then(|line| line.split_whitespace().next()).unwrap();
    assert!(head(&["lease", "keepalive", id]).starts_with("ID"));
    assert!(head(&["lease", "revoke", id]).starts_with("ID"));
    let copy = dir.path().join("copy.snap");
    assert!(head(&["snapshot", "save", copy.to_str().unwrap()]).starts_with("FILE"));
    assert!(head(&["snapshot", "status", &file]).starts_with("CLUSTER"));

    let restored = dir.path().join("restored");
    let restored = restored.to_str().unwrap();
    let response = server.json(&["snapshot", "restore", &file, "--data-dir", restored]);
    assert_eq!(response["data_dir"], restored);
    assert_eq!(response["id"], 1);
    assert!(response["revision"].as_u64() >= Some(1_000_000_007));
}
