//! The online restore from the history, a snapshot file and the continuous backup, in a cluster that is in use.

mod hints;
mod import;
mod leases;
mod messages;
mod space;
mod way_back;

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, mpsc};

use metcd_harness::{output_of, request, signal};
use serde_json::Value;

use crate::etcd_snapshots::download;
use crate::import::imports;
use crate::support::{Done, Server, metcd, run, until};

/// A member with a continuous backup.
struct Source {
    server: Server,
    backup: tempfile::TempDir,
}

impl Source {
    fn start() -> Source {
        let backup = tempfile::tempdir().unwrap();
        let url = format!("--set=backup.url={}", backup.path().display());
        let server = Server::start_with(&[&url, "--set=backup.max_lag=200ms"]);
        let source = Source { server, backup };
        source.uploaded();
        source
    }

    fn put(&self, key: &str, value: &str) {
        self.server.ok(&["put", key, value]);
    }

    /// Waits until the backup contains the current revision, and returns the revision.
    fn uploaded(&self) -> String {
        let revision = self.server.json(&["ls", "--count"])["revision"].clone();
        until("the upload", || {
            let backup = &self.server.json(&["status"])["members"][0]["status"]["backup"];
            backup["revision"] == revision && backup["verification"] == "passed"
        });
        revision.to_string()
    }

    /// Returns a copy of the backup, which receives no later changes.
    fn frozen(&self) -> tempfile::TempDir {
        let copy = tempfile::tempdir().unwrap();
        until("a copy without a temporary file that vanishes", || {
            let mut command = Command::new("cp");
            command.arg("-a").arg(self.backup.path().join(".")).arg(copy.path());
            command.status().unwrap().success()
        });
        copy
    }
}

/// Returns the command that restores the prefix `app/`. `source` is the command up to its flags.
fn command(source: &[&str], url: &str, more: &[&str]) -> Command {
    let mut command = metcd();
    command
        .args(source)
        .args(["--prefix=app/", "--into", url, "--timeout=60s", "--output=json"]);
    command.args(more);
    command
}

/// Returns the result of the command, and its summary if it has one.
fn result_of(command: &mut Command) -> (Done, Value) {
    let done = run(command, b"");
    let summary = serde_json::from_slice(&done.stdout).unwrap_or_default();
    (done, summary)
}

fn restore(source: &[&str], url: &str, more: &[&str]) -> (Done, Value) {
    result_of(&mut command(source, url, more))
}

fn undo(backup: &tempfile::TempDir, url: &str, more: &[&str]) -> (Done, Value) {
    restore(&["backup", "restore", backup.path().to_str().unwrap()], url, more)
}

fn port_of(server: &Server) -> u16 {
    server.url.rsplit(':').next().unwrap().parse().unwrap()
}

fn revision_of(server: &Server) -> String {
    server.json(&["ls", "--count"])["revision"].to_string()
}

#[track_caller]
fn assert_result((done, summary): &(Done, Value), code: i32, counts: &[(&str, u64)], message: &str) {
    assert!(done.code == code && done.stderr.contains(message), "{}: {}", done.code, done.stderr);
    for (field, count) in counts {
        assert_eq!(summary[field], *count, "{field}: {summary}");
    }
}

fn values(server: &Server) -> String {
    server.ok(&["ls", "--values"]).replace('\t', "=").replace('\n', " ")
}

#[test]
fn restore_adapts_to_the_limits_of_the_target() {
    let source = Source::start();
    let lines: String = (0..120).map(|n| format!("app/{n}=v\n")).collect();
    imports(&source.server, &["--format", "env"], lines, 120);
    let zeros = vec![0; 1_500_000];
    assert_eq!(source.server.metcd_with(&["put", "app/5-zeros", "-"], &zeros).code, 0);
    source.uploaded();

    let target = Server::start_with(&["--set=limits.max_txn_ops=32", "--set=idempotency.max_entries=1"]);
    assert_result(&undo(&source.backup, &target.url, &[]), 0, &[("written", 121)], "");
    assert!(target.metcd(&["get", "app/5-zeros"]).stdout == zeros);
    target.ok(&["put", "other", "v"]);

    let target = Server::start_with(&["--set=limits.max_request_bytes=1KiB", "--set=limits.max_value_bytes=1KiB"]);
    let result = undo(&source.backup, &target.url, &[]);
    assert_result(&result, 1, &[("written", 120), ("too_large", 1)], "(app/5-zeros) have values above");
    assert_eq!(target.json(&["ls", "--count"])["count"], 120);
}

#[test]
fn newer_writes_are_reverted_only_for_a_chosen_moment_and_with_a_warning() {
    let source = Source::start();
    source.put("app/changed", "old");
    source.put("app/deleted", "old");
    let (revision, backup) = (source.uploaded(), source.frozen());
    source.put("app/changed", "new");
    source.put("app/created", "new");
    assert_eq!(source.server.metcd(&["del", "app/deleted"]).code, 0);

    let url = &source.server.url;
    for more in [&[][..], &["--dry-run"], &["--at=2099-01-01T00:00:00Z"]] {
        let result = undo(&backup, url, &[more, &["--delete-new"]].concat());
        assert_result(&result, 1, &[("kept_newer", 3)], &format!("use --revision {revision}"));
        assert_eq!(values(&source.server), "app/changed=new app/created=new ");
    }
    let result = undo(&backup, url, &["--revision", &revision, "--delete-new"]);
    assert_result(
        &result,
        0,
        &[("written", 2), ("deleted", 1)],
        "(app/changed, app/created) can be newer",
    );
    assert_eq!(values(&source.server), "app/changed=old app/deleted=old ");

    // The revisions of another cluster do not show which value is newer.
    let other = Server::start();
    other.ok(&["put", "app/changed", "other"]);
    assert_result(&undo(&backup, &other.url, &[]), 1, &[("kept_newer", 1)], "(app/changed)");
    assert_eq!(values(&other), "app/changed=other app/deleted=old ");
}

#[test]
fn keys_of_live_leases_are_changed_only_on_request() {
    let source = Source::start();
    source.put("app/config", "good");
    let revision = source.uploaded();
    let put_leased = |key| source.server.ok(&["put", key, "held", "--ttl=1h"]);
    let undo = |more: &[&str]| {
        undo(
            &source.backup,
            &source.server.url,
            &[&["--revision", &revision, "--delete-new"], more].concat(),
        )
    };
    put_leased("app/lock");
    assert_result(&undo(&[]), 0, &[("new_leased", 1)], "(app/lock) are attached to a live lease");
    put_leased("app/config");
    assert_result(&undo(&[]), 1, &[("kept_leased", 1)], "(app/config) are attached to a live lease");
    assert_eq!(values(&source.server), "app/config=held app/lock=held ");
    source.uploaded();
    let result = undo(&["--include-leased"]);
    assert_result(&result, 0, &[("written", 1), ("deleted", 1), ("reverted_newer", 0)], "");
    assert_eq!(values(&source.server), "app/config=good ");
}

/// The action of a proxy, which happens once.
pub enum Fault {
    /// Runs before a request whose first line contains the text.
    Before(&'static str, Box<dyn FnOnce() + Send>),
    /// Runs before the first transaction that is small enough for a batch of short keys.
    BeforeBatch(Box<dyn FnOnce() + Send>),
    /// Loses the response to a transaction with a put.
    LostResponse,
}

pub const TXN: &str = "POST /v1/txn";

impl Fault {
    /// Another client sends these requests, and then compacts the history if `compacts` is set.
    fn writes(server: &Server, before: &'static str, lines: &'static [&'static str], compacts: bool) -> Fault {
        let port = port_of(server);
        let mut compact = server.command();
        let mut count = server.command();
        let send = move || {
            lines.iter().for_each(|line| drop(request(port, line, "busy").unwrap()));
            if compacts {
                let revision = result_of(count.args(["ls", "--count", "--output=json"])).1["revision"].to_string();
                assert_eq!(run(compact.args(["compact", &revision]), b"").code, 0);
            }
        };
        Fault::Before(before, Box::new(send))
    }

    fn is_due(&self, chunk: &[u8]) -> bool {
        let request = String::from_utf8_lossy(chunk);
        match self {
            Fault::Before(text, _) => request.lines().next().is_some_and(|line| line.contains(text)),
            Fault::BeforeBatch(_) => {
                let length = request
                    .lines()
                    .find_map(|line| line.strip_prefix("content-length: ")?.parse::<usize>().ok());
                request.starts_with(TXN) && length.is_some_and(|length| length < 20_000)
            }
            Fault::LostResponse => request.contains(r#"{"put":"#),
        }
    }
}

/// Starts a proxy in front of `server`, and returns its URL.
pub fn proxy(server: &Server, fault: Fault) -> String {
    let port = port_of(server);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let fault = Arc::new(Mutex::new(Some(fault)));
    std::thread::spawn(move || {
        for client in listener.incoming() {
            let fault = fault.clone();
            std::thread::spawn(move || forward(client?, port, &fault));
        }
    });
    url
}

fn forward(mut client: TcpStream, port: u16, fault: &Mutex<Option<Fault>>) -> std::io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", port))?;
    let (mut responses, mut back) = (server.try_clone()?, client.try_clone()?);
    let (lose_response, losses) = mpsc::sync_channel(1);
    std::thread::spawn(move || {
        let mut chunk = vec![0; 64 << 10];
        loop {
            let count = responses.read(&mut chunk)?;
            if count == 0 || losses.try_recv().is_ok() {
                return back.shutdown(Shutdown::Both);
            }
            back.write_all(&chunk[..count])?;
        }
    });
    let mut chunk = vec![0; 64 << 10];
    loop {
        let count = client.read(&mut chunk)?;
        if count == 0 {
            return server.shutdown(Shutdown::Both);
        }
        let fault = fault.lock().unwrap().take_if(|fault| fault.is_due(&chunk[..count]));
        match fault {
            Some(Fault::Before(_, action) | Fault::BeforeBatch(action)) => action(),
            Some(Fault::LostResponse) => lose_response.send(()).unwrap(),
            None => {}
        }
        server.write_all(&chunk[..count])?;
    }
}

#[test]
fn busy_keys_are_kept_and_a_lost_response_is_no_conflict() {
    let source = Source::start();
    imports(&source.server, &["--format=env"], "app/a=1\napp/b=1\napp/c=1\napp/d=1\n", 4);
    let revision = source.uploaded();
    imports(
        &source.server,
        &["--format=env"],
        "app/a=2\napp/b=2\napp/d=2\napp/e=2\napp/f=2\n",
        5,
    );
    assert_eq!(source.server.metcd(&["del", "app/c"]).code, 0);
    let undo = |fault| {
        undo(
            &source.backup,
            &proxy(&source.server, fault),
            &["--revision", &revision, "--delete-new"],
        )
    };

    let result = undo(Fault::writes(
        &source.server,
        TXN,
        &["PUT /app/b", "PUT /app/c", "PUT /app/e"],
        false,
    ));
    let counts = [("written", 2), ("deleted", 1), ("kept_busy", 3)];
    assert_result(&result, 1, &counts, "(app/b, app/c, app/e) were changed by other clients");
    assert_eq!(values(&source.server), "app/a=1 app/b=busy app/c=busy app/d=1 app/e=busy ");

    assert_result(&undo(Fault::LostResponse), 0, &[("written", 2), ("deleted", 1)], "");
    assert_eq!(values(&source.server), "app/a=1 app/b=1 app/c=1 app/d=1 ");
    assert_eq!(source.server.json(&["get", "app/b"])["version"], 4, "the retry has no effect");

    // The command asks for the status after it has rebuilt the backup, which can take minutes.
    source.put("app/a", "2");
    let result = undo(Fault::writes(&source.server, "GET /status", &["PUT /app/a"], false));
    assert_result(&result, 1, &[("written", 0), ("kept_busy", 1)], "(app/a) were changed");
}

#[test]
fn each_source_restores_the_same_keys_and_skips_leased_keys() {
    let (source, files) = (Source::start(), tempfile::tempdir().unwrap());
    let (server, url) = (&source.server, &source.server.url);
    let send = |line: &str, body: &str| drop(request(port_of(server), line, body).unwrap());
    for key in ["app/%00", "app/%FF", "app/changed", "app/same", "app/taken", "app/gone", "other"] {
        send(&format!("PUT /{key}"), "old");
    }
    send("DELETE /app/gone", "");
    for key in ["app/ended", "app/instance"] {
        send(&format!("PUT /{key}?ttl=1h"), "old");
    }
    let revision = source.uploaded();
    let [own, of_etcd] = ["own", "etcd"].map(|name| files.path().join(name).to_str().unwrap().to_owned());
    server.ok(&["snapshot", "save", &own]);
    std::fs::write(&of_etcd, download(url, "").unwrap()).unwrap();
    send("DELETE /app/ended", "");
    send("PUT /app/taken?ttl=1h", "held");
    send("PUT /other", "new");
    let untouched = || ["app/instance", "app/same", "app/taken", "other"].map(|key| server.json(&["get", key]));
    let before = untouched();

    for source in [
        &["restore", "--revision", &revision][..],
        &["snapshot", "restore", &own],
        &["snapshot", "restore", &of_etcd],
        &["backup", "restore", source.backup.path().to_str().unwrap(), "--revision", &revision],
    ] {
        for line in ["DELETE /app/%00", "DELETE /app/%FF", "PUT /app/changed", "PUT /app/gone"] {
            send(line, if line.starts_with("PUT") { "new" } else { "" });
        }
        let start = revision_of(server);
        let counts = [
            ("written", 3),
            ("unchanged", 1),
            ("new", 1),
            ("skipped_leased", 2),
            ("kept_leased", 1),
        ];
        assert_result(&restore(source, url, &["--dry-run"]), 1, &counts, "(app/taken)");
        assert_eq!(revision_of(server), start);
        assert_result(&restore(source, url, &[]), 1, &counts, "(app/taken) are attached to a live lease");
        // A watch reads the same events.
        let change = &server.json(&["log", "--prefix", "app/", "--limit=1"])["changes"][0];
        assert_eq!(change["events"].as_array().unwrap().len(), 3, "{change}");
        let counts = [("written", 0), ("deleted", 1), ("unchanged", 4)];
        assert_result(&restore(source, url, &["--delete-new"]), 1, &counts, "");
        assert_eq!(server.ok(&["get", "app/changed"]), "old");
        assert_eq!(server.json(&["ls", "--count"])["count"], 7);
        assert_eq!(untouched(), before, "{source:?}");
    }

    let single = server.metcd(&["restore", "app/ended", "--revision", &revision]);
    assert!(single.code == 1 && single.stderr.contains("had a lease"), "{}", single.stderr);
    assert!(server.fails(2, &["restore", "--revision", &revision]).contains("--prefix ''"));
}

#[test]
fn a_moment_must_be_in_the_source_and_a_corrupted_snapshot_changes_nothing() {
    let (server, files) = (Server::start(), tempfile::tempdir().unwrap());
    let time_of = |key| server.json(&["log", key])["changes"][0]["time"].as_str().unwrap().to_owned();
    server.ok(&["put", "app/a", "old"]);
    server.ok(&["put", "other", "v"]);
    server.ok(&["compact", "3"]);
    let good = time_of("other");
    until("a change in a later millisecond", || {
        server.ok(&["put", "later", "v"]);
        time_of("later") != good
    });
    server.ok(&["put", "app/a", "new"]);
    let file = files.path().join("file").to_str().unwrap().to_owned();
    server.ok(&["snapshot", "save", &file]);
    let snapshot = ["snapshot", "restore", &file];

    for source in [&["restore"][..], &snapshot] {
        server.ok(&["put", "app/a", "newest"]);
        for moment in ["--revision=2", "--revision=999999", "--at=2001-01-01T00:00:00Z"] {
            assert_result(&restore(source, &server.url, &[moment]), 1, &[], "revision");
        }
        assert_eq!(server.ok(&["get", "app/a"]), "newest");
        assert_result(&restore(source, &server.url, &["--at", &good]), 0, &[("written", 1)], "");
        assert_eq!(server.ok(&["get", "app/a"]), "old");
    }
    let result = restore(&snapshot, &server.url, &["--at=2099-01-01T00:00:00Z"]);
    assert_result(&result, 1, &[("kept_newer", 1)], "before the requested time");
    let result = restore(&["restore"], &server.url, &["--at=2099-01-01T00:00:00Z"]);
    assert_result(&result, 0, &[("written", 0)], "nothing is restored");

    // All keys precede the last byte.
    let content = std::fs::read(&file).unwrap();
    std::fs::write(&file, &content[..content.len() - 1]).unwrap();
    assert_result(&restore(&snapshot, &server.url, &[]), 1, &[], "corrupted");
    assert_eq!(server.ok(&["get", "app/a"]), "old");
}

#[test]
fn a_long_restore_survives_concurrent_writes_a_compaction_and_an_interruption() {
    let server = Server::start_with(&["--set=limits.max_txn_ops=128"]);
    let files = tempfile::tempdir().unwrap();
    // The last 100 keys are on a second page. A page can end with a key of the maximum length.
    let key = |n: u32| format!("app/{n:04}{}", "k".repeat(if n == 999 { 4088 } else { 0 }));
    let fill = |value: &str| {
        let lines: String = (0..1100).map(|n| format!("{}={value}\n", key(n))).collect();
        imports(&server, &["--format=env"], lines, 1100);
        revision_of(&server)
    };
    let good = format!("--revision={}", fill("old"));
    let file = files.path().join("file").to_str().unwrap().to_owned();
    server.ok(&["snapshot", "save", &file]);
    fill("new");

    // A list without a page token would count the remaining keys again, so the cost would be quadratic.
    let (counted_tx, counted_rx) = mpsc::sync_channel(1);
    let recount = Fault::Before("start=", Box::new(move || counted_tx.send(()).unwrap()));
    let result = restore(&["restore", &good], &proxy(&server, recount), &["--dry-run"]);
    assert_result(&result, 0, &[("written", 1100)], "");
    assert!(counted_rx.try_recv().is_err(), "a later page started a new list");

    let (pid_tx, pid_rx) = mpsc::sync_channel(1);
    let stop = Fault::BeforeBatch(Box::new(move || assert!(signal(pid_rx.recv().unwrap(), "TERM"))));
    let mut stopped = command(&["restore", &good], &proxy(&server, stop), &[]);
    let child = stopped.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    pid_tx.send(child.id()).unwrap();
    let output = output_of(child);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(143) && stderr.contains("100 keys written"), "{stderr}");
    assert!(stderr.contains("is not atomic"), "{stderr}");

    let fault = Fault::writes(&server, TXN, &["PUT /app/1050", "DELETE /app/1051"], true);
    let result = restore(&["restore", &good], &proxy(&server, fault), &[]);
    assert_result(
        &result,
        1,
        &[("unchanged", 100), ("written", 998)],
        "(app/1050, app/1051) were changed",
    );
    assert_result(&restore(&["restore", &good], &server.url, &[]), 1, &[], "Nothing was written");

    // The current keys are compacted between their pages.
    let fault = Fault::writes(&server, "after=", &["PUT /app/1052"], true);
    let result = restore(&["snapshot", "restore", &file], &proxy(&server, fault), &[]);
    assert_result(&result, 1, &[("written", 2), ("kept_busy", 1)], "(app/1052) were changed");
    assert_eq!(result.0.stderr.matches("the history was compacted").count(), 1);
    let fault = Fault::writes(&server, "after=", &["DELETE /app/1052"], false);
    let result = restore(&["snapshot", "restore", &file], &proxy(&server, fault), &[]);
    assert_result(&result, 1, &[("written", 0), ("kept_busy", 1)], "(app/1052) were changed");

    // The old keys are compacted between their pages.
    let latest = format!("--revision={}", revision_of(&server));
    let fault = Fault::writes(&server, "after=", &["PUT /app/1052"], true);
    let result = restore(&["restore", &latest], &proxy(&server, fault), &[]);
    assert_result(&result, 1, &[], "Nothing was written");
}

#[test]
fn a_user_of_one_prefix_restores_it_within_its_quota() {
    let server = Server::start();
    server.ok(&["put", "app/a", &"v".repeat(2000)]);
    let good = server.json(&["log", "app/a"])["changes"][0]["time"].as_str().unwrap().to_owned();
    until("a change in a later millisecond", || {
        server.ok(&["put", "app/later", "v"]);
        server.json(&["log", "app/later"])["changes"][0]["time"] != good
    });
    server.ok(&["del", "app/a"]);
    server.ok(&["quota", "set", "app/", "3KiB"]);
    let Tokens { root, alice } = enable_auth(&server);
    let as_root = |args: &[&str]| run(server.command().env("METCD_TOKEN", &root).args(args), b"");
    let undo = || result_of(command(&["restore", "--at", &good], &server.url, &[]).env("METCD_TOKEN", &alice));
    assert_result(&undo(), 1, &[], "Nothing was written");
    assert_eq!(as_root(&["quota", "remove", "app/"]).code, 0);
    assert_result(&undo(), 0, &[("written", 1)], "");
}

/// Runs commands whose arguments contain no spaces.
fn prepare(server: &Server, lines: &[&str]) {
    for line in lines {
        let done = server.metcd(&Vec::from_iter(line.split(' ')));
        assert_eq!(done.code, 0, "{line}: {}", done.stderr);
    }
}

struct Tokens {
    root: String,
    /// Has access only to `app/`.
    alice: String,
}

fn enable_auth(server: &Server) -> Tokens {
    prepare(
        server,
        &[
            "role add app",
            "role grant app readwrite --prefix app/",
            "user add alice --role app",
        ],
    );
    let root = server.metcd(&["auth", "enable"]).text();
    let alice = run(server.command().env("METCD_TOKEN", &root).args(["token", "new", "alice"]), b"").text();
    Tokens { root, alice }
}

#[test]
fn advice_names_the_cluster_of_into() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", silent.local_addr().unwrap());
    let error = Server::start().fails(1, &["restore", "--prefix=p/", "--revision=1", "--into", &url, "--timeout=200ms"]);
    assert!(error.contains(&format!("`metcd --endpoints {url} status`")), "{error}");
}
