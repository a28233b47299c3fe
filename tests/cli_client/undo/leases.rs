//! Neither an import nor the restore of a key makes a copy of an expiring key permanent.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};

use metcd_harness::{assert_contains, program};

use super::{enable_auth, port_of, prepare, revision_of};
use crate::import::imports;
use crate::support::{Server, advised_commands, as_printed, run, succeeds};

const UNCHECKED: &str = "leases are not checked for keys without read permission";

#[test]
fn an_import_skips_and_counts_keys_with_a_lease_unless_they_get_a_ttl() {
    let server = Server::start();
    let lease = server.ok(&["lease", "grant", "1h"]);
    let put = |key| format!("put {key} 1 --lease={}", lease.trim());
    prepare(&server, &["put config 1", &put("live"), &put("ended")]);
    let (export, list) = (server.ok(&["export"]), server.ok(&["ls", "--values", "-ojson"]));
    prepare(&server, &["del ended"]);
    let live = server.json(&["get", "live"]);
    for (flag, output) in [
        ("-oplain", "imported 1 keys, 2 skipped\n"),
        ("-ojson", "{\"imported\":1,\"not_imported\":{\"leases\":2}}\n"),
        ("--skip-unchanged", "imported 0 keys, 1 unchanged, 2 skipped\n"),
        (
            "--dry-run",
            "skip ended\nskip live\ndry run: 0 created, 0 overwritten, 1 unchanged, 2 skipped\n",
        ),
    ] {
        for input in [&export, &list] {
            let done = server.metcd_with(&["import", flag], input.as_bytes());
            assert_eq!((done.code, done.text().as_str()), (0, output), "{}", done.stderr);
            assert!(done.stderr.contains(r#""ttl":"1h""#), "{}", done.stderr);
            assert_eq!(server.json(&["get", "live"]), live);
            server.fails(3, &["get", "ended"]);
        }
    }
    let done = server.metcd_with(&["import"], export.replace(r#""lease""#, r#""ttl":"1h","lease""#).as_bytes());
    assert_eq!((done.code, done.text().as_str()), (0, "imported 3 keys\n"), "{}", done.stderr);
    assert_ne!(server.json(&["get", "live"])["lease"], live["lease"]);
    assert!(server.json(&["get", "ended"])["lease"].is_string());
}

#[test]
fn an_exported_ttl_lets_no_permanent_key_expire() {
    for limit in ["max_txn_ops=128", "max_txn_ops=1"] {
        let server = Server::start_with(&[&format!("--set=limits.{limit}")]);
        prepare(&server, &["put flag trial --ttl=1h", "put marker 1 --ttl=1h"]);
        let export = server.ok(&["export"]);
        prepare(&server, &["put flag permanent", "del marker"]);
        let permanent = server.json(&["get", "flag"]);
        let done = server.metcd_with(&["import"], export.as_bytes());
        done.reports(0, &["1 keys with an exported TTL already exist"]);
        assert_eq!(done.text(), "imported 1 keys, 1 skipped\n");
        assert_eq!(server.json(&["get", "flag"]), permanent);
    }
}

#[test]
fn an_exported_ttl_lets_no_unreadable_key_expire() {
    let server = Server::start_with(&["--set=limits.max_txn_ops=1"]);
    prepare(&server, &["put inbox/a trial --ttl=1h", "put inbox/b trial --ttl=1h"]);
    let export = server.ok(&["export"]);
    prepare(&server, &["put inbox/a permanent", "put inbox/b permanent"]);
    let grants = ["role add inbox", "role grant inbox write --prefix inbox/"];
    prepare(&server, &[grants[0], grants[1], "user add anonymous --role inbox"]);
    let tokens = enable_auth(&server);
    let as_root = |line: &str| succeeds(server.command().env("METCD_TOKEN", &tokens.root).args(line.split(' '))).text();
    as_root("role grant app write --prefix inbox/");
    let permanent = as_root("export");
    // Only `alice` can list her permissions.
    for token in [Some(&tokens.alice), None] {
        let mut import = server.command();
        import.envs(token.map(|token| ("METCD_TOKEN", token))).arg("import");
        let done = run(&mut import, export.as_bytes());
        assert_eq!(
            (done.code, done.text().as_str()),
            (0, "imported 0 keys, 2 skipped\n"),
            "{}",
            done.stderr
        );
        assert_eq!(as_root("export"), permanent);
    }
}

#[test]
fn a_serializable_export_of_an_inaccessible_lease_needs_no_quorum() {
    let server = Server::start();
    let lease = server.ok(&["lease", "grant", "1h"]);
    for key in ["app/worker", "other/worker"] {
        server.ok(&["put", key, "1", "--lease", lease.trim()]);
    }
    let (tokens, port) = (enable_auth(&server), port_of(&server));
    let endpoint = proxy(move |head| head.contains("consistency=serializable").then_some(port));
    let export = ["export", "--prefix=app/", "--serializable", &endpoint];
    let done = succeeds(server.command().env("METCD_TOKEN", &tokens.alice).args(export));
    assert!(
        done.text().contains("app/worker") && !done.text().contains("ttl"),
        "{}",
        done.text()
    );
}

#[test]
fn an_export_reads_an_inaccessible_shared_lease_once() {
    let server = Server::start();
    let lease = server.ok(&["lease", "grant", "1h"]);
    for key in ["app/a", "app/b", "app/c", "other"] {
        server.ok(&["put", key, "1", "--lease", lease.trim()]);
    }
    let (tokens, port) = (enable_auth(&server), port_of(&server));
    let (sender, reads) = std::sync::mpsc::sync_channel(100);
    let endpoint = proxy(move |head| {
        if head.contains("/leases/") {
            sender.send(()).unwrap();
        }
        Some(port)
    });
    let export = ["export", "--prefix=app/", &endpoint];
    let done = succeeds(server.command().env("METCD_TOKEN", &tokens.alice).args(export));
    assert!(done.text().contains("app/c") && !done.text().contains("ttl"), "{}", done.text());
    assert_eq!(reads.try_iter().count(), 1);
}

#[test]
fn an_export_has_the_remaining_ttl_of_each_key_that_is_no_lock_and_shares_no_lease() {
    let (source, target) = (Server::start(), Server::start());
    let lease_of = |server: &Server, key| server.json(&["get", key])["lease"].as_str().unwrap().to_owned();
    let post = |path: &str| succeeds(program("curl").args(["-sSf", "-XPOST", &format!("{}/v1/{path}", source.url)]));
    let markers = String::from_iter((0..40).map(|n| format!(r#"{{"key":"cron/{n}","value":"x","ttl":"48h"}}"#)));
    imports(&source, &[], markers, 40);
    let shared = format!("put session 1 --lease={}", source.ok(&["lease", "grant", "1h"]).trim());
    prepare(&source, &["put config 1", &shared]);
    post(&format!("leases/{}/keepalive?remaining=1h", lease_of(&source, "cron/7")));
    post("locks/job?ttl=1h");
    post("elections/leader?ttl=1h");

    let export = source.ok(&["export"]);
    let done = target.metcd_with(&["import"], export.as_bytes());
    assert_eq!((done.code, done.text().as_str()), (0, "imported 41 keys, 3 skipped\n"), "{export}");
    for (key, seconds) in [("cron/7", 3600.0), ("cron/39", 48.0 * 3600.0)] {
        let lease = target.json(&["lease", "show", &lease_of(&target, key)]);
        let ttl = lease["ttl"].as_f64().unwrap();
        assert!(lease["owned"] == true && (seconds - 600.0..=seconds).contains(&ttl), "{lease}");
    }
    let local = source.ok(&["export", "cron/7", "--serializable"]);
    let local: serde_json::Value = serde_json::from_str(local.lines().next().unwrap()).unwrap();
    assert_eq!(local["ttl"].as_f64(), Some(48.0 * 3600.0), "it must not ask the leader");
    // The marker stays with its live lease.
    let lease = lease_of(&source, "cron/7");
    let done = source.metcd_with(&["import"], export.as_bytes());
    assert_eq!(
        (done.code, done.text().as_str()),
        (0, "imported 1 keys, 43 skipped\n"),
        "{}",
        done.stderr
    );
    assert_eq!(lease_of(&source, "cron/7"), lease);
    // A key whose lease has ended since the revision must not return.
    let revision = revision_of(&source);
    prepare(&source, &["del cron/7"]);
    let earlier = source.ok(&["export", "cron/7", "--revision", &revision]);
    assert!(earlier.contains("\"lease\"") && !earlier.contains("\"ttl\""), "{earlier}");
}

#[test]
fn an_export_has_the_ttl_of_a_key_that_is_written_again_after_its_start() {
    let server = Server::start();
    let value = "v".repeat(16 << 10);
    imports(
        &server,
        &[],
        String::from_iter((0..32).map(|n| format!(r#"{{"key":"a/{n}","value":"{value}"}}"#))),
        32,
    );
    prepare(&server, &["put heartbeat 1 --ttl=1h"]);
    // The full pipe stops the export before it reads the lease.
    let mut export = crate::support::Running(server.command().arg("export").stdout(Stdio::piped()).spawn().unwrap());
    let (mut stdout, mut text) = (export.0.stdout.take().unwrap(), String::new());
    stdout.read_exact(&mut [0]).unwrap();
    prepare(&server, &["put heartbeat 2 --ttl=2h"]);
    stdout.read_to_string(&mut text).unwrap();
    assert!(export.end().success());
    assert_contains(text.lines().nth(32).unwrap(), &["heartbeat", "\"ttl\""]);
}

/// Returns the flag for a proxy that selects a port by the headers of each request. Without a port, it closes the connection.
fn proxy(port_for: impl Fn(&str) -> Option<u16> + Send + 'static) -> String {
    let forward = move |mut client: TcpStream| {
        let lines = BufReader::new(&client).lines().map_while(Result::ok);
        let head = Vec::from_iter(lines.take_while(|line| !line.is_empty())).join("\r\n");
        let mut server = TcpStream::connect(("127.0.0.1", port_for(&head).ok_or(io::ErrorKind::ConnectionRefused)?))?;
        server.write_all(format!("{head}\r\nconnection: close\r\n\r\n").as_bytes())?;
        io::copy(&mut server, &mut client)
    };
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("--endpoints=http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || listener.incoming().for_each(|client| drop(client.and_then(&forward))));
    endpoint
}

#[test]
fn a_serializable_export_keeps_a_ttl_that_a_lagging_member_lacks() {
    let (current, lagging) = (Server::start(), Server::start());
    prepare(&current, &["put marker 1 --ttl=1h"]);
    let ports = [port_of(&current), port_of(&lagging)];
    let lags = |head: &str| {
        head.contains("consistency=serializable")
            && !head.contains("min_revision")
            && (head.contains("/leases/") || head.contains("/marker"))
    };
    let endpoint = proxy(move |head| Some(ports[usize::from(lags(head))]));
    for flag in ["-oplain".to_owned(), format!("--revision={}", revision_of(&current))] {
        assert_contains(&current.ok(&["export", "--serializable", &endpoint, &flag]), &["marker", "\"ttl\""]);
    }
}

#[test]
fn a_serializable_export_needs_no_quorum_if_a_lease_is_missing_once() {
    let (current, lagging) = (Server::start(), Server::start());
    prepare(&current, &["put marker 1 --ttl=1h"]);
    let (ports, has_lagged) = ([port_of(&current), port_of(&lagging)], AtomicBool::new(false));
    let endpoint = proxy(move |head| {
        let lags = head.contains("/leases/") && !has_lagged.swap(true, Ordering::Relaxed);
        head.contains("consistency=serializable").then_some(ports[usize::from(lags)])
    });
    assert_contains(&current.ok(&["export", "--serializable", &endpoint]), &["marker", "\"ttl\":3600"]);
}

#[test]
fn an_import_detaches_no_existing_key_from_its_lease() {
    for limit in ["max_txn_ops=128", "max_txn_ops=1"] {
        let server = Server::start_with(&[&format!("--set=limits.{limit}")]);
        prepare(&server, &["put live 1 --ttl=1h"]);
        let live = server.json(&["get", "live"]);
        let import = |flag| server.metcd_with(&["import", "--format=env", flag], b"a=1\nlive=1\n");
        for (flag, output) in [
            (
                "--dry-run",
                "skip live\ncreate a\ndry run: 1 created, 0 overwritten, 0 unchanged, 1 skipped\n",
            ),
            ("-oplain", "imported 1 keys, 1 skipped\n"),
            ("-ojson", "{\"imported\":1,\"not_imported\":{\"live_leases\":1}}\n"),
            ("--skip-unchanged", "imported 0 keys, 1 unchanged, 1 skipped\n"),
        ] {
            let done = import(flag);
            assert_eq!((done.code, done.text().as_str()), (1, output), "{}", done.stderr);
            assert!(done.stderr.contains("delete it and repeat the import"), "{}", done.stderr);
            assert_eq!(server.json(&["get", "live"]), live);
        }
        imports(&server, &[], r#"{"key":"live","value":"2","ttl":"1h"}"#, 1);
        prepare(&server, &["del live"]);
        assert_eq!(import("-oplain").text(), "imported 2 keys\n");
    }
}

#[test]
fn an_unreadable_key_hides_no_lease_of_another_key() {
    let server = Server::start();
    prepare(&server, &["put app/live 1 --ttl=1h"]);
    let tokens = enable_auth(&server);
    let grant = ["role", "grant", "app", "write", "--prefix", "inbox/"];
    succeeds(server.command().env("METCD_TOKEN", &tokens.root).args(grant));
    let import = ["import", "--format=env"];
    let done = run(
        server.command().env("METCD_TOKEN", &tokens.alice).args(import),
        b"inbox/a=1\napp/live=2\n",
    );
    assert_eq!(
        (done.code, done.text().as_str()),
        (1, "imported 1 keys, 1 skipped\n"),
        "{}",
        done.stderr
    );
    assert_contains(&done.stderr, &[UNCHECKED]);
}

#[test]
fn an_import_without_read_permission_warns_once_of_leases() {
    for limit in ["max_txn_ops=128", "max_txn_ops=1"] {
        let server = Server::start_with(&[&format!("--set=limits.{limit}")]);
        let tokens = enable_auth(&server);
        let root = |line: &str| succeeds(server.command().env("METCD_TOKEN", &tokens.root).args(line.split(' ')));
        // The repeated key starts a second batch.
        let import = |token| {
            let input = br#"{"key":"app/a","value":"1"} {"key":"app/b","value":"1"} {"key":"app/a","value":"2"}"#;
            let done = run(server.command().env("METCD_TOKEN", token).arg("import"), input);
            assert_eq!((done.code, done.text().as_str()), (0, "imported 3 keys\n"), "{}", done.stderr);
            done.stderr.matches(UNCHECKED).count()
        };
        assert_eq!(import(&tokens.alice), 0);
        root("role revoke app --prefix app/");
        root("role grant app write --prefix app/");
        assert_eq!(import(&tokens.alice), 1);
    }
}

#[test]
fn an_anonymous_import_needs_no_read_permission() {
    let server = Server::start();
    prepare(
        &server,
        &[
            "put shared/live 1 --ttl=1h",
            "role add inbox",
            "role grant inbox write --prefix inbox/",
            "role grant inbox readwrite --prefix shared/",
            "user add anonymous --role inbox",
        ],
    );
    enable_auth(&server);
    let done = server.metcd_with(&["import", "--format=env"], b"inbox/a=1\ninbox/b=1\n");
    assert_eq!((done.code, done.text().as_str()), (0, "imported 2 keys\n"), "{}", done.stderr);
    assert_contains(&done.stderr, &[UNCHECKED]);
    let done = server.metcd_with(&["import", "--format=env"], b"inbox/a=2\nshared/live=2\n");
    assert_eq!(done.text(), "imported 1 keys, 1 skipped\n", "{}", done.stderr);
}

#[test]
fn a_key_of_consul_outlives_its_session() {
    let server = Server::start();
    let stderr = imports(&server, &[], r#"[{"Key":"a","Flags":0,"Value":"MQ==","Session":"adf4238a"}]"#, 1);
    assert!(stderr.contains("sessions are not imported"), "{stderr}");
}

#[test]
fn a_key_that_had_a_lease_is_restored_only_by_the_advised_commands() {
    let (server, dir) = (Server::start(), tempfile::tempdir().unwrap());
    for key in ["host", "-host 1"] {
        server.ok(&["put", "--ttl=1h", "--", key, "10.0.0.1"]);
        let revision = format!("--revision={}", revision_of(&server));
        server.ok(&["del", "--", key]);
        let preview = server.metcd(&["restore", &revision, "--dry-run", "--", key]);
        assert!(preview.code == 1 && preview.text().starts_with("skip "), "{}", preview.text());
        let done = server.metcd(&["restore", &revision, "--include-leased", "--", key]);
        assert!(done.code == 1 && done.text().ends_with(", 1 skipped\n"), "{}", done.text());
        server.fails(3, &["get", "--", key]);
        for command in advised_commands(&done.stderr) {
            succeeds(as_printed(command, dir.path()).env("METCD_ENDPOINTS", &server.url));
        }
        let restored = server.ok(&["get", "-ojson", "--", key]);
        assert_contains(&restored, &["10.0.0.1", "\"lease\""]);
    }
}

#[test]
fn a_key_with_a_live_lease_is_restored_only_on_request() {
    let server = Server::start();
    prepare(&server, &["put a old", "put a new --ttl=1h"]);
    let live = server.json(&["get", "a"]);
    let done = server.metcd(&["restore", "a", "--revision=2"]);
    done.reports(1, &["--include-leased"]);
    assert_eq!(server.json(&["get", "a"]), live);
    server.ok(&["restore", "a", "--revision=2", "--include-leased"]);
    assert_eq!(server.ok(&["get", "a"]), "old");
}
