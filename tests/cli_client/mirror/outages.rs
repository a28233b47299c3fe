//! A mirror whose cluster fails, changes, or rejects it.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;

use metcd_harness::free_ports;

use super::{Host, deploy};
use crate::support::{Server, metcd, run, until};
use serde_json::json;

#[test]
fn a_mirror_waits_for_the_cluster_and_handles_a_compaction_a_restore_and_a_new_cluster() {
    let (host, [client, peer]) = (Host::new(), free_ports());
    let path = |name: &str| host.path(name).to_str().unwrap().to_owned();
    let start = |name: &str| Server::start_at(client, peer, &["--data-dir", &path(name)]);
    let mut server = start("first");
    deploy(&server, [("a", "1"), ("b", "1")]);
    server.ok(&["snapshot", "save", &path("saved")]);
    host.once(&server, &[]).reports(0, &[]);
    server.kill();

    let mirror = host.start(&server, &["--", "touch", "ran"]);
    host.logs("the cluster is unavailable");
    host.reaches(&[("a", "1"), ("b", "1")]);
    assert!(!host.path("ran").exists());
    let mut server = start("first");
    deploy(&server, [("a", "2")]);
    host.reaches(&[("a", "2"), ("b", "1")]);

    server.kill();
    host.logs("the files can be stale");
    host.reaches(&[("a", "2"), ("b", "1")]);
    mirror.pause();
    let mut server = start("first");
    server.ok(&["del", "app/b"]);
    server.ok(&["compact", &server.json(&["put", "other", ""])["revision"].to_string()]);
    mirror.signal("CONT");
    host.reaches(&[("a", "2")]);
    host.logs("the mirror has resumed");

    server.kill();
    let listen = format!("--listen-peer=127.0.0.1:{peer}");
    let restore = ["snapshot", "restore", &path("saved"), "--data-dir", &path("restored"), &listen];
    run(metcd().args(restore), b"").reports(0, &[]);
    let mut server = start("restored");
    host.reaches(&[("a", "1"), ("b", "1")]);

    server.kill();
    let mut server = start("empty");
    host.logs("the files stay");
    host.reaches(&[("a", "1"), ("b", "1")]);
    deploy(&server, [("d", "1")]);
    host.reaches(&[("d", "1")]);

    // Only its ID shows that a cluster with a higher revision is new.
    mirror.pause();
    server.kill();
    let server = start("new");
    deploy(&server, [("c", "1")]);
    server.ok(&["put", "other", ""]);
    mirror.signal("CONT");
    host.reaches(&[("c", "1")]);
}

#[test]
fn only_their_own_cluster_and_prefix_remove_all_files() {
    let (first, second, host) = (Server::start(), Server::start(), Host::new());
    deploy(&first, [("a", "1")]);
    host.once(&first, &[]).reports(0, &[]);
    let done = host.once(&second, &["--", "touch", "ran"]);
    assert!(done.code == 3 && done.stderr.contains("the files stay"), "{}", done.stderr);
    let unset = ["mirror", "--prefix=/", "--directory=live", "--once"];
    run(first.command().args(unset).current_dir(host.path("")), b"").reports(3, &["the files stay"]);
    host.reaches(&[("a", "1")]);
    assert!(!host.path("ran").exists());

    // Equal keys make it the cluster of the files.
    deploy(&second, [("a", "1")]);
    host.once(&second, &[]).reports(0, &[]);
    second.ok(&["del", "app/a"]);
    host.once(&second, &[]).reports(0, &[]);
    host.reaches(&[]);
    host.once(&first, &[]).reports(0, &[]);
    host.reaches(&[("a", "1")]);
    fs::remove_dir_all(host.path("live")).unwrap();
    host.once(&second, &[]).reports(0, &[]);
    host.reaches(&[]);
}

#[test]
fn a_running_mirror_follows_the_deletions_of_a_new_cluster_with_equal_keys() {
    let (host, [client, peer]) = (Host::new(), free_ports());
    let start = |name: &str| Server::start_at(client, peer, &["--data-dir", host.path(name).to_str().unwrap()]);
    let mut server = start("first");
    deploy(&server, [("a", "1")]);
    let mirror = host.start(&server, &[]);
    host.reaches(&[("a", "1")]);
    let version = || fs::read_link(host.path("live/..data")).unwrap();
    let first = version();
    mirror.pause();
    server.kill();
    let server = start("second");
    deploy(&server, [("a", "1")]);
    mirror.signal("CONT");
    until("the files belong to the second cluster", || version() != first);
    server.ok(&["del", "app/a"]);
    host.reaches(&[]);
}

#[test]
fn once_waits_for_the_cluster() {
    let (host, [client, peer]) = (Host::new(), free_ports());
    let mut command = metcd();
    command.env("METCD_ENDPOINTS", format!("127.0.0.1:{client}"));
    let mut mirror = host.spawn(&mut host.mirror(command, &["--once"]));
    host.logs("the cluster is unavailable");
    let _server = Server::start_at(client, peer, &["--data-dir", host.path("data").to_str().unwrap()]);
    assert!(mirror.end().success());
    host.reaches(&[]);
}

/// A member without a quorum cannot know whether it lags.
#[test]
fn a_mirror_never_reads_from_a_member_that_can_lag() {
    let ((mut servers, _data), host) = (Server::cluster(3), Host::new());
    deploy(&servers[0], [("a", "1")]);
    host.once(&servers[0], &[]).reports(0, &[]);
    deploy(&servers[0], [("a", "2")]);
    servers[1..].iter_mut().for_each(Server::kill);
    until("the quorum is lost", || {
        servers[0].metcd(&["get", "app/a", "--timeout=1s"]).code == 1
    });
    let _mirror = host.start(&servers[0], &["--serializable", "--timeout=1s"]);
    host.logs("--serializable has no effect");
    host.logs("the cluster is unavailable");
    host.reaches(&[("a", "1")]);
}

#[test]
fn a_lost_permission_or_token_keeps_the_files_and_is_an_error() {
    for (loss, code) in [
        ("role revoke app --prefix app/", "permission_denied"),
        ("user remove alice", "unauthenticated"),
    ] {
        let (server, host) = (Server::start(), Host::new());
        deploy(&server, [("a", "1")]);
        for line in ["role add app", "role grant app read --prefix app/", "user add alice --role app"] {
            server.ok(&Vec::from_iter(line.split(' ')));
        }
        let root = server.metcd(&["auth", "enable"]).text();
        let as_root = |line: &str| metcd_harness::succeeds(server.command().args(line.split(' ')).env("METCD_TOKEN", root.trim()));
        fs::write(host.path("token"), as_root("token new alice").stdout).unwrap();
        let start = || host.spawn(host.mirror(server.command(), &[]).env("METCD_TOKEN_FILE", "token"));
        let mut mirror = start();
        host.reaches(&[("a", "1")]);
        as_root(loss);
        as_root("put app/a 2");
        assert_eq!(mirror.end().code(), Some(1));
        host.logs(code);
        assert_eq!(start().end().code(), Some(1));
        host.logs(code);
        host.reaches(&[("a", "1")]);
    }
}

#[test]
fn an_idle_mirror_sends_no_request() {
    let (server, host) = (Server::start(), Host::new());
    let _mirror = host.start(&server, &[]);
    host.reaches(&[]);
    deploy(&server, [("a", "1")]);
    host.reaches(&[("a", "1")]);
    let port = server.url.rsplit(':').next().unwrap().parse().unwrap();
    let reads = || {
        let metrics = metcd_harness::request(port, "GET /metrics", "").unwrap();
        let counts = metrics.lines().filter(|line| line.starts_with("metcd_http_requests_total"));
        Vec::from_iter(counts.filter(|line| line.contains("/v1/")).map(str::to_owned))
    };
    let before = reads();
    // The removal is the last timer of an update.
    until("the replaced version is removed", || host.hidden() == 2);
    assert!(!before.is_empty());
    assert_eq!(reads(), before);
}

/// Runs a member whose watches end with `quota_exceeded`. Each list has a newer value of `app/a`, up to 3.
fn member_without_memory() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        let mut revision = 1;
        for mut client in listener.incoming().flatten() {
            let lines = BufReader::new(&client).lines().map_while(Result::ok);
            let body = if String::from_iter(lines.take_while(|line| !line.is_empty())).contains("/v1/watch") {
                let error = json!({"type": "error", "code": "quota_exceeded", "detail": "no memory"});
                format!("{}\n{error}\n", json!({"type": "open", "revision": revision}))
            } else {
                revision = 3.min(revision + 1);
                let kv =
                    json!({"key": "app/a", "value": revision.to_string(), "create_revision": 2, "mod_revision": revision, "version": 1});
                json!({"revision": revision, "kvs": [kv], "count": 1, "more": false, "next": null}).to_string()
            };
            let _ = write!(
                client,
                "HTTP/1.1 200 OK\r\nmetcd-member: 1\r\nmetcd-cluster: 1\r\nconnection: close\r\n\r\n{body}"
            );
        }
    });
    url
}

#[test]
fn a_revision_above_the_memory_fails_a_watch_and_is_skipped_by_a_mirror() {
    let (host, mut command) = (Host::new(), metcd());
    command.env("METCD_ENDPOINTS", member_without_memory());
    let _mirror = host.spawn(&mut host.mirror(command, &[]));
    host.reaches(&[("a", "3")]);
    let watch = ["watch", "--prefix=app/", "--endpoints", &member_without_memory()];
    run(metcd().args(watch), b"").reports(1, &["quota_exceeded"]);
}
