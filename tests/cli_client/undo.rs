//! `metcd backup restore --into` in a cluster that is in use.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use serde_json::Value;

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
            let mut command = std::process::Command::new("cp");
            command.arg("-a").arg(self.backup.path().join(".")).arg(copy.path());
            command.status().unwrap().success()
        });
        copy
    }
}

/// Restores the prefix `app/`. Returns the result of the command and its summary.
fn undo(backup: &tempfile::TempDir, url: &str, more: &[&str]) -> (Done, Value) {
    let mut command = metcd();
    command.args(["backup", "restore"]).arg(backup.path());
    command.args(["--prefix=app/", "--into", url, "--timeout=60s", "--output=json"]);
    let done = run(command.args(more), b"");
    let summary = serde_json::from_slice(&done.stdout).unwrap_or_else(|_| panic!("{more:?}: {}", done.stderr));
    (done, summary)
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

/// The action of a proxy at the first transaction.
enum Fault {
    /// Another client sends these requests first.
    Writes(&'static [&'static str]),
    LostResponse,
}

/// Starts a proxy in front of `server`, and returns its URL.
fn proxy(server: &Server, fault: Fault) -> String {
    let port: u16 = server.url.rsplit(':').next().unwrap().parse().unwrap();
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
    // The thread ends at the first response that it cannot forward.
    let responder = std::thread::spawn(move || std::io::copy(&mut responses, &mut back));
    let mut chunk = vec![0; 64 << 10];
    loop {
        let count = client.read(&mut chunk)?;
        if count == 0 {
            return server.shutdown(Shutdown::Both);
        }
        let fault = fault.lock().unwrap().take_if(|_| chunk.starts_with(b"POST /v1/txn"));
        match fault {
            Some(Fault::Writes(lines)) => lines
                .iter()
                .for_each(|line| drop(crate::program::request(port, line, "busy").unwrap())),
            Some(Fault::LostResponse) => {
                client.shutdown(Shutdown::Write)?;
                server.write_all(&chunk[..count])?;
                return responder.join().unwrap().map(drop);
            }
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

    let result = undo(Fault::Writes(&["PUT /app/b", "PUT /app/c", "PUT /app/e"]));
    let counts = [("written", 2), ("deleted", 1), ("kept_busy", 3)];
    assert_result(&result, 1, &counts, "(app/b, app/c, app/e) were changed by other clients");
    assert_eq!(values(&source.server), "app/a=1 app/b=busy app/c=busy app/d=1 app/e=busy ");

    assert_result(&undo(Fault::LostResponse), 0, &[("written", 2), ("deleted", 1)], "");
    assert_eq!(values(&source.server), "app/a=1 app/b=1 app/c=1 app/d=1 ");
    assert_eq!(source.server.json(&["get", "app/b"])["version"], 4, "the retry has no effect");
}
