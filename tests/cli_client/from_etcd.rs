//! `import --from-etcd`, with the etcd API of a second metcd as the source. `tests/compat/moving` uses a real etcd.

use std::io::{self, BufRead as _, BufReader, Read as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use metcd_harness::{assert_contains, assert_lacks, program};
use serde_json::Value;

use crate::etcd_snapshots::etcd::{Etcd, etcdctl, has_etcd};
use crate::kine::{Behavior, Proxy};
use crate::support::{Done, Running, Server, free_port, run, succeeds, until};

/// A running import.
struct Import {
    process: Running,
    said: Arc<Mutex<String>>,
    reader: std::thread::JoinHandle<()>,
}

impl Import {
    fn start(source: &Server, target: &Server, args: &[&str]) -> Import {
        Import::start_at(&source.url, target, args)
    }

    fn start_at(url: &str, target: &Server, args: &[&str]) -> Import {
        let mut child = target
            .command()
            .args(["import", "--from-etcd", url])
            .args(args)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let said = Arc::new(Mutex::new(String::new()));
        let (heard, stderr) = (said.clone(), BufReader::new(child.stderr.take().unwrap()));
        let reader = std::thread::spawn(move || {
            for line in stderr.lines() {
                heard.lock().unwrap().push_str(&(line.unwrap() + "\n"));
            }
        });
        Import {
            process: Running(child),
            said,
            reader,
        }
    }

    fn said(&self) -> String {
        self.said.lock().unwrap().clone()
    }

    /// Waits until stderr contains `text`.
    fn says(&self, text: &str) {
        until(text, || self.said().contains(text));
    }

    /// Sends SIGINT and waits for the import to finish.
    fn switch(mut self) -> Done {
        self.process.signal("INT");
        let code = self.process.end().code().unwrap_or(-1);
        let mut stdout = Vec::new();
        self.process.0.stdout.take().unwrap().read_to_end(&mut stdout).unwrap();
        self.reader.join().unwrap();
        let stderr = self.said.lock().unwrap().clone();
        Done { code, stdout, stderr }
    }
}

fn once(source: &Server, target: &Server, args: &[&str]) -> Done {
    once_at(&source.url, target, args)
}

fn once_at(url: &str, target: &Server, args: &[&str]) -> Done {
    run(target.command().args(["import", "--from-etcd", url, "--once"]).args(args), b"")
}

/// Returns all keys without their revisions and versions.
fn content(server: &Server) -> Vec<Value> {
    let export = server.ok(&["export"]);
    let objects = export.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    objects
        .map(|mut object| {
            let fields = object.as_object_mut().unwrap();
            fields.retain(|name, _| !name.ends_with("revision") && name != "version");
            object
        })
        .collect()
}

/// Sets many keys at once.
fn put_all(server: &Server, keys: impl Iterator<Item = String>) {
    let keys: String = keys.map(|key| format!("{{\"key\":\"{key}\",\"value\":\"1\"}}\n")).collect();
    let done = run(server.command().arg("import"), format!("{keys}{{\"end\":true}}\n").as_bytes());
    assert_eq!(done.code, 0, "{}", done.stderr);
}

fn assert_no_cutover(done: &Done, reason: &str) {
    let output = done.text() + &done.stderr;
    assert!(done.code == 1 && done.stderr.contains(reason), "{}: {output}", done.code);
    assert_lacks(&output, &["switch the clients", "Stop all writes"]);
}

fn post(server: &Server, path: &str, body: &str) -> Value {
    let url = format!("{}{path}", server.url);
    let done = program("curl").args(["-sSf", "-XPOST", &url, "-d", body]).output().unwrap();
    assert!(done.status.success(), "{done:?}");
    serde_json::from_slice(&done.stdout).unwrap()
}

#[test]
fn an_etcd_in_use_is_copied_and_followed_until_the_switch() {
    let (source, target) = (Server::start(), Server::start());
    source.ok(&["put", "a", "1"]);
    source.ok(&["put", "empty", ""]);
    source.metcd_with(&["put", "bytes", "-"], b"\xff\0");
    let many: String = (0..1500).map(|n| format!("{{\"key\":\"many/{n}\",\"value\":\"{n}\"}}\n")).collect();
    assert_eq!(source.metcd_with(&["import"], format!("{many}{{\"end\":true}}").as_bytes()).code, 0);
    // Leases must keep their IDs and remaining TTLs.
    for lease in ["7587891234567890123", "42", "-42"] {
        post(&source, "/v1/leases", &format!("{{\"ttl\":3000,\"id\":\"{lease}\"}}"));
    }
    source.ok(&["put", "leased", "x", "--lease", "7587891234567890123"]);
    source.ok(&["put", "negative", "x", "--lease", "-42"]);
    post(&source, "/v1/leases/7587891234567890123/keepalive?remaining=1500s", "");

    let import = Import::start(&source, &target, &[]);
    import.says("all keys are copied");
    assert_eq!(content(&target), content(&source));
    source.ok(&["put", "a", "2"]);
    source.ok(&["put", "new", "x"]);
    source.ok(&["del", "empty"]);
    source.ok(&["del", "--prefix", "many/1"]);
    let lease = source.ok(&["lease", "grant", "50m"]);
    source.ok(&["put", "session", "x", "--lease", lease.trim()]);
    until("changes follow", || target.metcd(&["get", "session"]).code == 0);
    source.ok(&["lease", "revoke", lease.trim()]);
    source.ok(&["put", "last", "x"]);
    let done = import.switch();

    assert_eq!(done.code, 0, "{}", done.stderr);
    assert_eq!(content(&target), content(&source));
    let revision = source.json(&["status"])[0]["revision"].as_u64();
    assert!(
        done.text().contains("3 leases, up to revision") && done.text().contains("next: "),
        "{revision:?}: {}",
        done.text()
    );
    let lease = target.json(&["lease", "show", "7587891234567890123"]);
    let remaining = lease["remaining"].as_f64().unwrap();
    assert!(lease["ttl"] == 3000 && (1000.0..=1501.0).contains(&remaining), "{lease}");
    assert_eq!(
        target.json(&["lease", "show", "42"])["ttl"],
        3000,
        "leases without keys are copied too"
    );
    // Revisions of the source are compacted in the target.
    let rejected = target.fails(1, &["get", "a", "--revision", "5"]);
    assert!(rejected.contains("compacted"), "{rejected}");
}

#[test]
fn repeated_import_copies_differences_and_needs_a_decision_on_other_keys() {
    let (source, target) = (Server::start(), Server::start());
    target.ok(&["put", "own", "x"]);
    source.put_each(&["a", "b", "c"], "1");
    let done = once(&source, &target, &["--keep", "--yes"]);
    assert_eq!(done.code, 0, "{}", done.stderr);
    assert!(done.stderr.contains("1 keys exist only in metcd"), "{}", done.stderr);
    // The advised import would revert the writes of such a client.
    assert!(done.stderr.contains("If no client has written to metcd"), "{}", done.stderr);
    let before = target.json(&["get", "a"])["mod_revision"].clone();
    // Changes between two imports.
    source.ok(&["del", "b"]);
    source.ok(&["put", "c", "2"]);
    // Without `--once`, the import must end before it asks for the cutover.
    for args in [&["--once"][..], &[]] {
        let done = run(target.command().args(["import", "--from-etcd", &source.url]).args(args), b"");
        assert_no_cutover(&done, "2 keys exist only in metcd, such as b");
        assert_contains(&done.stderr, &["--delete", "--keep"]);
    }
    assert_eq!(once(&source, &target, &["--prefix", "c"]).code, 0);
    let done = once(&source, &target, &["--keep"]);
    done.reports(0, &["2 keys exist only in metcd"]);
    assert_eq!(target.ok(&["ls", "--values"]), "a\t1\nb\t1\nc\t2\nown\tx\n");
    assert_eq!(
        target.json(&["get", "a"])["mod_revision"],
        before,
        "unchanged keys must not be written"
    );
    let done = once(&source, &target, &["--prefix", "b", "--delete"]);
    assert_no_cutover(&done, "no matching keys");
    assert_eq!(target.ok(&["get", "b"]).trim(), "1");
    assert_eq!(once(&source, &target, &["--delete"]).code, 0);
    assert_eq!(content(&target), content(&source));
}

#[test]
fn history_of_the_target_is_compacted_only_after_a_confirmation_and_keeps_overwritten_values() {
    let (source, target) = (Server::start(), Server::start());
    source.ok(&["put", "a", "etcd"]);
    for (key, value) in [("own", "old"), ("own", "new"), ("a", "metcd")] {
        target.ok(&["put", key, value]);
    }
    once(&source, &target, &["--keep"]).reports(2, &["revisions 1 to 4", "snapshot save", "--yes"]);
    assert_eq!(target.ok(&["get", "own", "--revision", "2"]).trim(), "old");
    assert_eq!(target.ok(&["get", "a"]).trim(), "metcd");

    assert_eq!(once(&source, &target, &["--keep", "--yes"]).code, 0);
    let before = (target.json(&["get", "a"])["mod_revision"].as_u64().unwrap() - 1).to_string();
    // A repeated import compacts nothing.
    source.ok(&["put", "a", "later"]);
    assert_eq!(once(&source, &target, &["--keep"]).code, 0);
    assert_eq!(target.ok(&["get", "a", "--revision", &before]).trim(), "metcd");
}

#[test]
fn source_that_passes_the_compacted_revision_needs_a_jump_before_the_cutover() {
    for args in [&[][..], &["--yes"]] {
        let (source, target) = (Server::start(), Server::start());
        source.ok(&["put", "a", "1"]);
        post(&target, "/v1/compact", r#"{"revision":3,"leap":true}"#);
        let import = Import::start(&source, &target, args);
        import.says("all keys are copied");
        source.put_each(&["b", "c"], "1");
        let done = import.switch();
        if args.is_empty() {
            done.reports(1, &["would miss events", "--yes"]);
            assert_eq!(done.text(), "");
        } else {
            assert_eq!(done.code, 0, "{}", done.stderr);
            assert_contains(&target.metcd(&["get", "a", "--revision", "4"]).stderr, &["compacted"]);
        }
    }
}

#[test]
fn killed_import_is_resumed_without_a_confirmation() {
    let (source, target) = (Server::start(), Server::start());
    source.ok(&["put", "a", "1"]);
    let mut import = Import::start(&source, &target, &[]);
    import.says("all keys are copied");
    import.process.signal("KILL");
    import.process.end();
    source.ok(&["put", "a", "2"]);
    let done = once(&source, &target, &[]);
    assert_eq!((done.code, done.stderr.as_str()), (0, ""));
    assert_eq!(content(&target), content(&source));
}

#[test]
fn compaction_during_a_source_outage_restarts_the_comparison() {
    compact_during_an_outage(|_, target| drop(target.ok(&["put", "own", "x"])), &["--keep", "--yes"], "own\tx\n");
}

#[test]
fn missed_deletion_of_a_key_from_an_earlier_import_is_copied() {
    compact_during_an_outage(|source, target| assert_eq!(once(source, target, &[]).code, 0), &[], "");
}

/// `own` has the keys of the target that must stay.
fn compact_during_an_outage(prepare: fn(&Server, &Server), args: &[&str], own: &str) {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data").to_str().unwrap().to_owned();
    let (port, peer, elsewhere) = (free_port(), free_port(), free_port());
    let start = |port| {
        let server = Server::with(port, peer, &["--data-dir", &data]);
        server.ready();
        server
    };
    let (mut source, target) = (start(port), Server::start());
    source.put_each(&["a", "b", "c"], "1");
    prepare(&source, &target);
    let import = Import::start(&source, &target, args);
    import.says("all keys are copied");
    source.kill();
    import.says("etcd does not respond");
    // Restart on a port that the import does not use.
    let mut hidden = start(elsewhere);
    hidden.ok(&["del", "b"]);
    let last = hidden.ok(&["put", "c", "2"]);
    hidden.ok(&["compact", last.trim().trim_start_matches("revision ")]);
    hidden.ok(&["put", "d", "2"]);
    hidden.kill();
    source = start(port);
    import.says("comparing all keys again");
    source.ok(&["put", "last", "x"]);
    let done = import.switch();
    assert_eq!(done.code, 0, "{}", done.stderr);
    assert!(done.stderr.contains("etcd is available again"), "{}", done.stderr);
    assert_eq!(target.ok(&["ls", "--values"]), format!("a\t1\nc\t2\nd\t2\nlast\tx\n{own}"));
}

#[test]
fn unevenly_distributed_keys_are_copied() {
    let (source, target) = (Server::start(), Server::start());
    let names = (0..9000).map(|n| match n % 3 {
        0 => format!("{n:05}"),
        1 => format!("a/long/way/down/{}/{n}", n % 7),
        _ => format!("a/long/way/up/{}", n * 7919 % 10_000),
    });
    put_all(&source, names);
    assert_eq!(once(&source, &target, &[]).code, 0);
    assert_eq!(content(&target), content(&source));
}

#[test]
fn target_outage_is_reported_once() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data").to_str().unwrap().to_owned();
    let (port, peer) = (free_port(), free_port());
    let start = || {
        let server = Server::with(port, peer, &["--data-dir", &data]);
        server.ready();
        server
    };
    let (source, mut target) = (Server::start(), start());
    source.ok(&["put", "a", "1"]);
    let import = Import::start(&source, &target, &[]);
    import.says("all keys are copied");
    target.kill();
    put_all(&source, (0..900).map(|n| n.to_string()));
    import.says(": retrying");
    target = start();
    import.says("metcd is available again");
    let done = import.switch();
    assert_eq!(done.code, 0, "{}", done.stderr);
    // A second message is possible if one request fails after another has succeeded.
    assert!(done.stderr.matches(": retrying").count() <= 2, "{}", done.stderr);
    assert_eq!(content(&target), content(&source));
}

#[test]
fn oversized_key_is_reported_and_skipped() {
    let source = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data").to_str().unwrap().to_owned();
    let target = Server::spawn(&["--data-dir", &data, "--set", "limits.max_value_bytes=100"]);
    target.ready();
    source.ok(&["put", "a", "1"]);
    source.ok(&["put", "big", &"v".repeat(101)]);
    source.ok(&["put", "c", "3"]);
    let done = once(&source, &target, &[]);
    done.reports(1, &["key big", "1 keys are too large", "raise limits.max_value_bytes"]);
    assert_eq!(target.ok(&["ls", "--values"]), "a\t1\nc\t3\n");
}

#[test]
fn import_authenticates_to_the_source() {
    let (source, target) = (Server::start(), Server::start());
    source.ok(&["put", "app/a", "1"]);
    source.ok(&["put", "b", "2"]);
    source.ok(&["role", "add", "app"]);
    source.ok(&["role", "grant", "app", "read", "--prefix", "app/"]);
    assert_eq!(
        source
            .metcd_with(&["user", "add", "mover", "--role", "app", "--password"], b"correct horse\n")
            .code,
        0
    );
    source.ok(&["auth", "enable"]);
    let import = |args: &[&str], password: &str| {
        let mut command = target.command();
        command.args(["import", "--from-etcd", &source.url, "--once"]).args(args);
        run(command.env("ETCDCTL_PASSWORD", password), b"")
    };
    let signed_in = ["--etcd-user", "mover", "--prefix", "app/"];
    for (args, password, why) in [
        (&[][..], "", "user name is empty"),
        (&signed_in[..2], "correct horse", "permission denied"),
        (&signed_in, "wrong", "authentication failed"),
    ] {
        let done = import(args, password);
        assert!(done.code == 1 && done.stderr.contains(why), "{why}: {}: {}", done.code, done.stderr);
        assert_eq!(done.stderr.lines().count(), 1, "{}", done.stderr);
        assert!(!done.stderr.contains(password) || password.is_empty(), "{}", done.stderr);
    }
    let done = import(&signed_in, "correct horse");
    assert_eq!(done.code, 0, "{}", done.stderr);
    assert_eq!(target.ok(&["ls", "--values"]), "app/a\t1\n");
}

#[test]
fn invalid_source_is_rejected() {
    let server = Server::start();
    let nobody = format!("http://127.0.0.1:{}", free_port());
    for (args, code, why) in [
        (&["--from-etcd", &server.url][..], 2, "the same cluster"),
        (&["--from-etcd", &nobody], 1, "refused"),
        (&["--from-etcd", "ftp://a"], 2, "http://host:2379"),
        (&["--from-etcd", &server.url, "file"], 2, "cannot be used"),
        (&["--delete"], 2, "--from-etcd"),
        (&["--keep"], 2, "--from-etcd"),
        (&["--from-etcd", &server.url, "--keep", "--delete"], 2, "cannot be used"),
        (
            &["--from-etcd", "https://127.0.0.1:1", "--etcd-cert", "/dev/null"],
            2,
            "must be used together",
        ),
    ] {
        let line = server.fails(code, &[&["import"], args].concat());
        assert!(line.contains(why), "{args:?}: {line}");
    }
}

#[test]
fn source_that_omits_keys_fails_the_import_and_deletes_none_of_them() {
    let (source, target) = (Server::start(), Server::start());
    put_all(&source, (0..700).map(|n| format!("a/{n:03}")));
    // The total of the target must not hide the missing keys.
    put_all(&target, (0..300).map(|n| format!("own/{n}")));
    let proxy = Proxy::start(&source.url, Behavior::OnlyFirstPage);
    let done = once_at(&proxy.url, &target, &["--yes"]);
    done.reports(1, &["counts 700 keys"]);
    assert_eq!(done.text(), "");

    // The advised step.
    for prefix in ["a/5", "a/6"] {
        assert_eq!(once_at(&proxy.url, &target, &["--prefix", prefix]).code, 0);
    }
    assert_eq!(once_at(&proxy.url, &target, &["--delete"]).code, 1);
    assert_eq!(content(&target), content(&source));
}

#[test]
fn source_without_open_ranges_is_copied() {
    let (source, target) = (Server::start(), Server::start());
    put_all(&source, (0..700).map(|n| format!("a/{n:03}")));
    let proxy = Proxy::start(&source.url, Behavior::NoOpenRanges);
    let done = once_at(&proxy.url, &target, &[]);
    assert_eq!(done.code, 0, "{}", done.stderr);
    assert_eq!(content(&target), content(&source));
}

#[test]
fn empty_source_advises_no_cutover() {
    let (source, target) = (Server::start(), Server::start());
    assert_no_cutover(&once(&source, &target, &[]), "no matching keys");
    source.ok(&["put", "a", "1"]);
    let follows = run(target.command().args(["import", "--from-etcd", &source.url, "--prefix", "b"]), b"");
    assert_no_cutover(&follows, "no matching keys");
}

#[test]
fn new_kine_is_an_empty_source_despite_its_health_key() {
    let (source, target) = (Server::start(), Server::start());
    source.ok(&["put", "/registry/health", "{}"]);
    target.ok(&["put", "/registry/pods/a", "1"]);
    let proxy = Proxy::start(&source.url, Behavior::Kine);
    for args in [&["--delete"][..], &["--keep", "--prefix", "/registry/"]] {
        assert_no_cutover(&once_at(&proxy.url, &target, args), "no matching keys");
    }
    assert_eq!(target.ok(&["ls"]), "/registry/pods/a\n");
}

#[test]
fn kine_is_copied_with_its_leases() {
    for behavior in [Behavior::Kine, Behavior::OlderKine] {
        let (source, target) = (Server::start(), Server::start());
        put_all(&source, (0..699).map(|n| format!("/registry/{n:03}")));
        source.ok(&["put", "compact_rev_key", "1"]);
        for (key, lease) in [("/event", "3660"), ("/other", "900")] {
            post(&source, "/v1/leases", &format!("{{\"ttl\":{lease},\"id\":\"{lease}\"}}"));
            source.ok(&["put", key, "x", "--lease", lease]);
        }
        put_all(
            &target,
            ["!obsolete", "/obsolete", "compact_rev_key", "obsolete"]
                .map(str::to_owned)
                .into_iter(),
        );
        let proxy = Proxy::start(&source.url, behavior);
        let import = Import::start_at(&proxy.url, &target, &["--delete", "--yes"]);
        import.says("all keys are copied");
        source.ok(&["put", "/later", "x", "--lease", "3660"]);
        source.ok(&["put", "compact_rev_key", "7"]);
        source.ok(&["del", "/other"]);
        let done = import.switch();
        assert!(done.code == 0 && done.text().contains("copied 701 keys"), "{}", done.stderr);
        source.ok(&["del", "compact_rev_key"]);
        assert_eq!(content(&target), content(&source));
        assert_eq!(target.json(&["lease", "show", "3660"])["ttl"], 3660);
    }
}

#[test]
fn prefix_of_kine_need_not_be_a_folder() {
    let (source, target) = (Server::start(), Server::start());
    put_all(&source, (0..700).map(|n| format!("/registry/{n:03}")));
    put_all(&target, ["/own", "/registry/49x", "/registry/600"].map(str::to_owned).into_iter());
    let proxy = Proxy::start(&source.url, Behavior::OlderKine);
    assert_no_cutover(&once_at(&proxy.url, &target, &["--prefix", "/o", "--delete"]), "no matching keys");
    assert_eq!(once_at(&proxy.url, &target, &["--prefix", "registry"]).code, 2);
    let import = Import::start_at(&proxy.url, &target, &["--prefix", "/registry/49", "--delete", "--yes"]);
    import.says("all keys are copied");
    put_all(&source, ["/registry/49a", "/registry/new"].map(str::to_owned).into_iter());
    source.ok(&["del", "/registry/600"]);
    source.ok(&["del", "--prefix", "/registry/490"]);
    let done = import.switch();
    assert!(done.code == 0 && done.text().contains("copied 10 keys"), "{}", done.stderr);
    let copied = String::from_iter("123456789a".chars().map(|last| format!("/registry/49{last}\n")));
    assert_eq!(target.ok(&["ls"]), format!("/own\n{copied}/registry/600\n"));
}

#[test]
fn keys_of_kine_outside_of_the_read_range_fail_the_import() {
    let (source, target) = (Server::start(), Server::start());
    put_all(&source, ["/a", "/registry/health"].map(str::to_owned).into_iter());
    let short = Proxy::start(&source.url, Behavior::ShortKine);
    assert_no_cutover(&once_at(&short.url, &target, &[]), "omits it from its list");

    put_all(&source, ["app/a", "compact_rev_key"].map(str::to_owned).into_iter());
    let proxy = Proxy::start(&source.url, Behavior::Kine);
    assert_no_cutover(&once_at(&proxy.url, &target, &[]), "1 keys that do not start with `/`");
    // The advised step.
    for prefix in ["/", "app/"] {
        assert_eq!(once_at(&proxy.url, &target, &["--prefix", prefix]).code, 0);
    }
    assert_eq!(target.ok(&["ls"]), "/a\n/registry/health\napp/a\n");
}

#[test]
fn oversized_watch_message_starts_a_new_pass_or_fails() {
    let (source, target) = (Server::start(), Server::start());
    source.ok(&["put", "a", "1"]);
    let proxy = Proxy::start(&source.url, Behavior::OversizedWatches(1));
    let import = Import::start_at(&proxy.url, &target, &[]);
    import.says("too many changes in one message: comparing all keys again");
    import.says("all keys are copied");
    source.ok(&["put", "b", "1"]);
    let done = import.switch();
    assert_eq!(done.code, 0, "{}", done.stderr);
    assert_eq!(content(&target), content(&source));

    let proxy = Proxy::start(&source.url, Behavior::OversizedWatches(u32::MAX));
    let done = run(target.command().args(["import", "--from-etcd", &proxy.url]), b"");
    done.reports(1, &["repeatedly sends"]);
}

#[test]
fn changes_that_a_progress_notification_has_overtaken_are_copied() {
    // Each of these changes keeps the number of keys.
    for (behavior, changes) in [
        (Behavior::NoEvents, &[&["put", "a", "2"][..]][..]),
        (Behavior::NoEvents, &[&["del", "a"], &["put", "c", "1"]]),
        (Behavior::EarlyProgress, &[&["put", "a", "2"]]),
    ] {
        let (source, target) = (Server::start(), Server::start());
        source.put_each(&["a", "b"], "1");
        let proxy = Proxy::start(&source.url, behavior);
        let import = Import::start_at(&proxy.url, &target, &[]);
        import.says("all keys are copied");
        target.ok(&["put", "own", "x"]);
        for change in changes {
            source.ok(change);
        }
        let done = import.switch();
        assert_eq!(done.code, 0, "{}", done.stderr);
        assert_eq!(target.ok(&["ls", "--values"]), source.ok(&["ls", "--values"]) + "own\tx\n");
        // A resumed watch sends the missed events.
        let has_compared = done.stderr.contains("comparing all keys again");
        assert_eq!(has_compared, behavior == Behavior::NoEvents, "{}", done.stderr);
    }
}

#[test]
fn compaction_before_a_progress_notification_keeps_the_keys_of_early_clients() {
    let (source, target) = (Server::start(), Server::start());
    source.put_each(&["a", "b"], "1");
    let proxy = Proxy::start(&source.url, Behavior::EarlyProgress);
    let import = Import::start_at(&proxy.url, &target, &[]);
    import.says("all keys are copied");
    target.ok(&["put", "own", "x"]);
    source.put_each(&["a", "b"], "2");
    source.ok(&["compact", &source.json(&["get", "b"])["mod_revision"].to_string()]);
    let done = import.switch();
    assert_eq!(done.code, 0, "{}", done.stderr);
    assert_eq!(target.ok(&["ls", "--values"]), "a\t2\nb\t2\nown\tx\n", "{}", done.stderr);
}

#[test]
fn change_during_each_verification_is_copied_and_does_not_fail_the_switch() {
    let (source, target) = (Server::start(), Server::start());
    source.ok(&["put", "a", "1"]);
    let proxy = Proxy::start(&source.url, Behavior::BusyLists);
    let import = Import::start_at(&proxy.url, &target, &[]);
    import.says("all keys are copied");
    let done = import.switch();
    assert_eq!(done.code, 0, "{}", done.stderr);
    // One list follows the first copy, and one the switch.
    let busy = source.json(&["get", "busy"]);
    assert_eq!(busy["version"], 2);
    assert_contains(&done.text(), &[&format!("up to revision {} of etcd", busy["mod_revision"])]);
    // The signal can make the import repeat a write.
    assert!(target.json(&["get", "busy"])["version"].as_u64() >= Some(2));
}

#[test]
fn verification_lists_large_values_in_small_pages() {
    let (source, target) = (Server::start(), Server::start());
    assert_eq!(source.metcd_with(&["put", "a", "-"], &vec![b'v'; 1 << 20]).code, 0);
    let proxy = Proxy::start(&source.url, Behavior::SmallLists(4));
    let done = once_at(&proxy.url, &target, &[]);
    assert_eq!(done.code, 0, "{}", done.stderr);
}

/// Forwards one connection to etcd. Its responses stall after each MiB for longer than the import waits for an event.
#[expect(clippy::disallowed_methods, reason = "the link is slow")]
fn forward_unevenly(client: TcpStream, etcd_url: &str) {
    let etcd = TcpStream::connect(etcd_url.trim_start_matches("http://")).unwrap();
    let (mut requests, mut to_etcd) = (client.try_clone().unwrap(), etcd.try_clone().unwrap());
    std::thread::spawn(move || {
        let _ = io::copy(&mut requests, &mut to_etcd);
        to_etcd.shutdown(Shutdown::Both)
    });
    std::thread::spawn(move || {
        while io::copy(&mut (&etcd).take(1 << 20), &mut &client).is_ok_and(|bytes| bytes > 0) {
            std::thread::sleep(Duration::from_millis(400));
        }
    });
}

/// Before 3.4.25 and 3.5.8, as in Debian 12, etcd sends a progress notification ahead of its queued events.
#[test]
#[ignore = "extended: sends 30 MB over a slow link"]
fn backlog_of_the_installed_etcd_is_copied() {
    if !has_etcd("an import with a backlog") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let (source, target) = (Etcd::start(&dir.path().join("etcd"), None), Server::start());
    let put = |key: &str, value: &str| assert_eq!(etcdctl(&source.url, &format!("put {key} {value}")).code, 0);
    put("busy", "first");
    put("owner", "alice");
    let (listener, etcd_url) = (TcpListener::bind("127.0.0.1:0").unwrap(), source.url.clone());
    let link = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || listener.incoming().for_each(|client| forward_unevenly(client.unwrap(), &etcd_url)));
    let import = Import::start_at(&link, &target, &[]);
    import.says("all keys are copied");
    import.process.signal("STOP");
    let body = dir.path().join("body");
    std::fs::write(&body, format!(r#"{{"key":"YnVzeQ==","value":"{}"}}"#, "eHh4".repeat(100_000))).unwrap();
    let urls = vec![format!("{}/v3/kv/put", source.url); 100];
    succeeds(program("curl").args(["-sSf", "-d", &format!("@{}", body.display())]).args(urls));
    put("owner", "bob");
    import.process.signal("CONT");
    let done = import.switch();
    assert_eq!((done.code, target.ok(&["get", "owner"]).trim()), (0, "bob"), "{}", done.stderr);
}

#[test]
fn writes_during_the_copy_do_not_fail_the_verification() {
    let (source, target) = (Server::start(), Server::start());
    put_all(&source, (0..1500).map(|n| format!("m/{n}")));
    let is_done = AtomicBool::new(false);
    let results = std::thread::scope(|scope| {
        scope.spawn(|| {
            for n in (1..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                let lease = source.ok(&["lease", "grant", "50m"]);
                source.ok(&["put", &format!("a/{}", n % 3), "x", "--lease", lease.trim()]);
                source.ok(&["put", &format!("z/{n}"), "x"]);
                source.ok(&["lease", "revoke", lease.trim()]);
            }
        });
        let results = [&[][..], &["--keep"], &["--delete"]].map(|args| once(&source, &target, args));
        is_done.store(true, Ordering::Relaxed);
        results
    });
    for done in results {
        assert_eq!(done.code, 0, "{}", done.stderr);
    }
}

#[test]
fn expiry_of_a_key_that_only_the_target_has_does_not_fail_the_verification() {
    let (source, target) = (Server::start(), Server::start());
    source.ok(&["put", "a", "1"]);
    post(&target, "/v1/leases", r#"{"ttl":600,"id":"7"}"#);
    target.ok(&["put", "own", "1", "--lease", "7"]);
    let import = Import::start(&source, &target, &["--keep", "--yes"]);
    import.says("all keys are copied");
    target.ok(&["lease", "revoke", "7"]);
    let done = import.switch();
    assert_eq!(done.code, 0, "{}", done.stderr);
    assert_eq!(done.stderr.matches("all keys are copied").count(), 1, "{}", done.stderr);
    assert_eq!(target.ok(&["ls"]), "a\n");
}

#[test]
fn verification_keeps_the_changes_of_clients_that_have_switched_early() {
    for (deleted, remaining) in [(&["own"][..], "a\t1\nb\tnew\n"), (&["a", "own"], "b\tnew\n")] {
        let (source, target) = (Server::start(), Server::start());
        put_all(&source, ["a", "b"].map(str::to_owned).into_iter());
        target.ok(&["put", "own", "1"]);
        let import = Import::start(&source, &target, &["--keep", "--yes"]);
        import.says("all keys are copied");
        target.ok(&["put", "b", "new"]);
        for key in deleted {
            target.ok(&["del", key]);
        }
        let done = import.switch();
        assert_eq!(done.code, 0, "{}", done.stderr);
        assert_eq!(target.ok(&["ls", "--values"]), remaining);
        assert_eq!(done.stderr.contains("only 1 of the 2"), deleted.contains(&"a"), "{}", done.stderr);
    }
}
