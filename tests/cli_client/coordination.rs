//! watch, lease, lock, elect.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use metcd::client::watch::{Message, WatchOptions};
use metcd::client::{Client, Range};
use metcd_harness::{free_port, output_of, program, request};

use crate::support::{Running, SOON, Server, TIMEOUT, metcd, until};

/// Starts a watch at the next revision. Returns the process and a function that reads its next line.
fn watch(server: &Server, args: &[&str]) -> (Running, impl FnMut() -> String + use<>) {
    let from = (server.json(&["ls", "--count"])["revision"].as_u64().unwrap() + 1).to_string();
    let mut child = server
        .command()
        .arg("watch")
        .args(["--from-revision", &from])
        .args(args)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    (Running(child), move || lines.next().unwrap().unwrap())
}

#[test]
fn a_watch_prints_every_change_in_order() {
    let server = Server::start();
    let (_one, mut one) = watch(&server, &["a"]);
    let (_all, mut all) = watch(&server, &["--prefix", "", "--prev", "-o", "json"]);
    server.ok(&["put", "a", "1"]);
    server.ok(&["put", "b", "2"]);
    server.ok(&["del", "a"]);
    assert_eq!(one(), "2\tput\ta\t1");
    assert_eq!(one(), "4\tdelete\ta");
    let changes: Vec<serde_json::Value> = (0..3).map(|_| serde_json::from_str(&all()).unwrap()).collect();
    assert_eq!(changes[1]["events"][0]["kv"]["key"], "b");
    assert_eq!(
        changes[2]["events"][0],
        serde_json::json!({"type": "delete", "kv": {"key": "a", "mod_revision": 4},
        "prev": {"key": "a", "value": "1", "create_revision": 2, "mod_revision": 2, "version": 1}})
    );
}

#[test]
fn a_watch_prints_a_long_history_without_waiting_for_a_further_event() {
    let server = Server::start();
    let (_waiting, mut next) = watch(&server, &["a"]);
    let value = "v".repeat(1_000);
    let script = format!("set a \"{value}\\x1b\"\n").repeat(150);
    assert_eq!(server.metcd_with(&["shell"], script.as_bytes()).code, 0);
    let lines: Vec<String> = (2..152).map(|revision| format!("{revision}\tput\ta\t{value}\\x1b")).collect();
    assert!(lines.iter().all(|line| *line == next()));

    let mut late = Running::spawn(server.command().args(["watch", "a", "--from-revision", "2"]).stdout(Stdio::piped()));
    let printed = BufReader::new(late.0.stdout.take().unwrap()).lines();
    assert_eq!(printed.take(150).map(Result::unwrap).collect::<Vec<_>>(), lines);
    let counted = server.ok(&["watch", "a", "--from-revision", "2", "--count", "149"]);
    assert_eq!(counted.lines().collect::<Vec<_>>(), lines[..149]);
}

#[test]
fn a_watch_runs_a_command_for_each_change() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let out = dir.path().join("out");
    let script = format!("echo \"$METCD_REVISION $METCD_EVENT $METCD_KEY $(cat)\" >> {}", out.display());
    server.ok(&["put", "a", "1"]);
    server.ok(&["del", "a"]);
    server.ok(&["watch", "a", "--from-revision", "2", "--count", "2", "--", "sh", "-c", &script]);
    assert_eq!(std::fs::read_to_string(out).unwrap(), "2 put a 1\n3 delete a \n");
    let failing = [
        "watch",
        "a",
        "--from-revision",
        "2",
        "--count",
        "2",
        "--",
        "sh",
        "-c",
        "test $METCD_EVENT = put",
    ];
    let done = server.metcd(&failing);
    assert_eq!((done.code, done.stderr.lines().count()), (1, 2), "{}", done.stderr);
    assert!(done.stderr.contains("the command failed for 1 of 2 changes"), "{}", done.stderr);
}

#[test]
fn a_watch_starts_with_the_current_values_and_bridges_a_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("data").to_str().unwrap().to_owned();
    let (client, peer) = (free_port(), free_port());
    let start = || Server::start_at(client, peer, &["--data-dir", &data_dir]);
    let mut server = start();
    server.put_each(&["c/kept", "c/deleted", "c/changed", "c/changed2"], "1");
    assert_eq!(
        server.ok(&["watch", "c/changed", "--initial", "--count", "1"]),
        "4\tput\tc/changed\t1\n"
    );
    let script = "echo $METCD_EVENT $METCD_KEY $(cat)";
    let mut watch = server.command();
    watch.args(["watch", "--prefix", "c/", "--initial", "--", "sh", "-c", script]);
    let mut watch = Running::spawn(watch.stdin(Stdio::null()).stdout(Stdio::piped()));
    let mut lines = BufReader::new(watch.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    let mut expect = |expected: &[&str]| assert_eq!(Vec::from_iter(lines.by_ref().take(expected.len())), expected);
    expect(&["put c/kept 1", "put c/deleted 1", "put c/changed 1", "put c/changed2 1"]);

    watch.pause();
    server.kill();
    let server = start();
    server.ok(&["del", "c/deleted"]);
    server.ok(&["put", "c/changed", "2"]);
    let revision = server.json(&["put", "other", ""])["revision"].to_string();
    server.ok(&["compact", &revision]);
    watch.signal("CONT");
    expect(&["put c/changed 2", "delete c/deleted"]);
    server.ok(&["put", "c/new", "3"]);
    expect(&["put c/new 3"]);
}

#[test]
fn a_batch_has_the_whole_state_and_then_all_revisions_since_the_last_run() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    server.put_each(&["c/1", "c/2", "c/3"], "1");
    // The first run lasts until the test has written, and the watch has had a second to receive the events.
    let script =
        "printf '%s ' $METCD_REVISION $(cat); echo; until [ -e written ]; do sleep 0.05; done; rm slow 2>/dev/null && sleep 1; true";
    let mut watch = server.command();
    watch.args([
        "watch",
        "--prefix",
        "c/",
        "--initial",
        "--batch",
        "--count",
        "6",
        "--",
        "sh",
        "-c",
        script,
    ]);
    let mut watch = Running::spawn(watch.current_dir(dir.path()).stdin(Stdio::null()).stdout(Stdio::piped()));
    let mut lines = BufReader::new(watch.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    let mut next_run = || {
        let line = lines.next().unwrap();
        let mut values = serde_json::Deserializer::from_str(&line)
            .into_iter::<serde_json::Value>()
            .map(Result::unwrap);
        let revision = values.next().unwrap();
        let events = Vec::from_iter(values.map(|event| format!("{} {}", event["type"], event["kv"]["key"]).replace('"', "")));
        format!("{revision}: {}", events.join(", "))
    };
    assert_eq!(next_run(), "4: put c/1, put c/2, put c/3");
    server.ok(&["put", "c/4", "two\nlines"]);
    server.ok(&["del", "c/4"]);
    server.ok(&["del", "--prefix", "c/"]);
    for name in ["slow", "written"] {
        std::fs::write(dir.path().join(name), "").unwrap();
    }
    // `--count` ends within the last revision.
    assert_eq!(next_run(), "7: put c/4, delete c/4, delete c/1, delete c/2, delete c/3");
    assert_eq!(watch.end().code(), Some(0));
}

#[test]
fn a_batch_needs_a_command_and_reports_its_failure() {
    let server = Server::start();
    server.put_each(&["c/1", "c/2"], "1");
    let run = |command: &[&str]| {
        let mut watch = server.command();
        watch.args(["watch", "--prefix", "c/", "--initial", "--batch", "--count", "1"]);
        let done = watch.args(command).stdin(Stdio::null()).output().unwrap();
        (done.status.code(), String::from_utf8([done.stdout, done.stderr].concat()).unwrap())
    };
    let (code, text) = run(&[]);
    assert!(code == Some(2) && text.contains("CMD"), "{text}");
    let (code, text) = run(&["--", "sh", "-c", "echo lines $(wc -l); exit 7"]);
    assert_eq!(code, Some(1));
    metcd_harness::assert_contains(&text, &["lines 2", "exit code 7 for revision 3", "failed for 1 of 1 batches"]);
}

/// The command is in its own process group, so the signal does not reach it directly.
#[test]
fn a_watch_that_is_interrupted_stops_its_command() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    server.ok(&["put", "a", "1"]);
    for (signal, number) in [("INT", 2), ("TERM", 15), ("HUP", 1), ("QUIT", 3)] {
        let script = format!(
            "cd {} && rm -f began stopped && trap 'touch stopped; exit' TERM && touch began && while :; do sleep 0.05; done",
            dir.path().display()
        );
        let mut watch = server.command();
        watch
            .args(["watch", "a", "--from-revision", "2", "--", "sh", "-c", &script])
            .stdin(Stdio::null())
            .stderr(Stdio::null());
        let mut watch = Running::spawn(&mut watch);
        until("the command runs", || dir.path().join("began").exists());
        watch.signal(signal);
        assert_eq!(watch.end().code(), Some(128 + number), "128 plus the signal number");
        assert!(dir.path().join("stopped").exists(), "the command must get SIGTERM first");
        std::fs::remove_file(dir.path().join("began")).unwrap();
    }
}

#[test]
fn watch_resumes_after_a_restart_and_fails_at_a_compacted_revision() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("data").to_str().unwrap().to_owned();
    let (client, peer) = (free_port(), free_port());
    let mut server = Server::start_at(client, peer, &["--data-dir", &data_dir]);
    let (_watch, mut line) = watch(&server, &["a"]);
    server.ok(&["put", "a", "1"]);
    assert_eq!(line(), "2\tput\ta\t1");
    server.kill();
    let server = Server::start_at(client, peer, &["--data-dir", &data_dir]);
    server.ok(&["put", "a", "2"]);
    assert_eq!(line(), "3\tput\ta\t2", "no gap and no duplicate");
    server.ok(&["compact", "3"]);
    assert!(server.fails(1, &["watch", "a", "--from-revision", "1"]).contains("(compacted)"));
}

#[test]
fn a_candidate_and_a_keepalive_survive_an_outage() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("data").to_str().unwrap().to_owned();
    let (client, peer) = (free_port(), free_port());
    let mut server = Server::start_at(client, peer, &["--data-dir", &data_dir]);
    let start = |args: &[&str]| {
        let mut command = server.command();
        Running::spawn(command.args(args).stdout(Stdio::piped()).stderr(Stdio::piped()))
    };
    let lease = server.ok(&["lease", "grant", "45s"]).trim().to_owned();
    let mut keepalive = start(&["lease", "keepalive", &lease, "--forever", "--timeout", "5s"]);
    let mut renewals = BufReader::new(keepalive.0.stdout.take().unwrap()).lines();
    renewals.next().unwrap().unwrap();
    let held = request(client, "POST /v1/locks/e?ttl=1h", "").unwrap();
    assert!(held.starts_with("HTTP/1.1 200"), "{held}");
    let holder = server.json(&["elect", "e"])["key"].as_str().unwrap().to_owned();
    // The candidate reports the outage after 90 % of its TTL, when a renewal of the keepalive has failed too.
    let mut candidate = start(&["elect", "e", "me", "--ttl", "20s", "--", "true"]);
    let mut notices = BufReader::new(candidate.0.stderr.take().unwrap()).lines();
    assert!(notices.next().unwrap().unwrap().contains("waiting"));
    server.kill();
    let notice = notices.next().unwrap().unwrap();
    assert!(notice.contains("queue again"), "{notice}");

    let server = Server::start_at(client, peer, &["--data-dir", &data_dir]);
    assert!(renewals.next().is_some(), "the keepalive has exited");
    server.ok(&["del", &holder]);
    assert!(candidate.end().success());
}

#[test]
fn leases_are_granted_shown_kept_and_revoked() {
    let server = Server::start();
    let id = server.ok(&["lease", "grant", "30s"]).trim().to_owned();
    server.ok(&["put", "a", "1", "--lease", &id]);
    assert_eq!(server.json(&["lease", "show", &id])["keys"], serde_json::json!(["a"]));
    assert_eq!(server.json(&["lease", "keepalive", &id])["ttl"], 30.0);
    assert_eq!(server.ok(&["lease", "list"]), format!("{id}\n"));
    server.ok(&["lease", "revoke", &id]);
    server.fails(3, &["get", "a"]);
    for verb in ["show", "keepalive", "revoke"] {
        assert!(server.fails(3, &["lease", verb, &id]).contains("not found"), "{verb}");
    }
    assert!(server.fails(3, &["put", "a", "1", "--lease", "999"]).contains("not found"));
    server.fails(2, &["lease", "show", "x"]);
}

/// etcdctl prints 16 hexadecimal digits, which look decimal for small IDs.
#[test]
fn hexadecimal_lease_id_is_not_read_as_decimal() {
    let server = Server::start();
    let client = Client::new([&server.url]).unwrap().with_timeout(SOON);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    for id in [10, 16] {
        runtime.block_on(client.grant_lease_as(id, SOON * 10)).unwrap();
    }
    server.ok(&["put", "ten", "1", "--lease", "10"]);
    server.ok(&["put", "sixteen", "1", "--lease", "0000000000000010"]);
    assert_eq!(
        server.json(&["lease", "show", "0000000000000010"])["keys"],
        serde_json::json!(["sixteen"])
    );
    assert_eq!(server.json(&["lease", "keepalive", "0000000000000010"])["id"], "16");
    assert_eq!(server.ok(&["lease", "revoke", "0000000000000010"]), "lease 16 revoked\n");
    assert_eq!(server.ok(&["ls"]), "ten\n");
}

#[test]
fn a_lock_runs_one_command_at_a_time_with_growing_tokens_and_passes_exit_codes_on() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let script = format!(
        "cd {} && mkdir held && echo $METCD_FENCING_TOKEN >> tokens && sleep 0.1 && rmdir held",
        dir.path().display()
    );
    let mut children: Vec<Running> = (0..4)
        .map(|_| Running::spawn(server.command().args(["lock", "l", "--", "sh", "-c", &script])))
        .collect();
    for child in &mut children {
        assert!(child.end().success(), "concurrent commands fail in `mkdir held`");
    }
    let tokens = std::fs::read_to_string(dir.path().join("tokens")).unwrap();
    let tokens: Vec<u64> = tokens.lines().map(|token| token.parse().unwrap()).collect();
    assert!(tokens.len() == 4 && tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
    assert!(server.fails(7, &["lock", "l", "--", "sh", "-c", "exit 7"]).contains("exit code 7"));
    server.fails(1, &["lock", "l", "--", "/nonexistent"]);
    assert_eq!(server.ok(&["ls", "l/", "--count"]), "0\n", "every lease was revoked");
}

#[test]
fn a_signal_is_passed_on_to_the_command_and_its_exit_code_back() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let began = dir.path().join("began");
    let cases = [
        ("TERM", "trap 'exit 5' TERM", 5),
        ("INT", "trap 'exit 6' INT; trap 'exit 9' TERM", 6),
        ("HUP", "trap 'exit 7' HUP; trap 'exit 9' TERM", 7),
        ("TERM", "trap 'exit 0' TERM", 0),
        ("TERM", "true", 128 + 15),
        ("HUP", "trap 'exit 9' TERM", 128 + 1),
    ];
    for hold in [&["lock", "l"][..], &["elect", "l", "me"]] {
        for (signal, trap, code) in cases {
            let script = format!("{trap}; touch {}; while :; do sleep 0.05; done", began.display());
            let mut holder = server.command();
            holder.args(hold).args(["--ttl", "1h", "--", "sh", "-c", &script]);
            holder.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
            let mut holder = Running::spawn(&mut holder);
            until("the command runs", || began.exists());
            holder.signal(signal);
            assert_eq!(holder.end().code(), Some(code), "{hold:?} {signal} {trap}");
            let stderr = std::io::read_to_string(holder.0.stderr.take().unwrap()).unwrap();
            let reported = stderr.lines().filter(|line| line.starts_with("metcd: ")).count();
            assert_eq!(reported, usize::from(code != 0), "{stderr}");
            assert_eq!(server.ok(&["lease", "list"]), "", "the lease must be revoked");
            std::fs::remove_file(&began).unwrap();
        }
    }
}

#[test]
fn a_command_reloads_on_sighup_and_has_the_grace_time_to_exit() {
    let server = Server::start();
    // The shutdown outlasts the default of 5 s. The worker shows that SIGHUP reaches only the command.
    let script = "sleep 600 & trap 'kill -0 $! && echo reload' HUP; trap 'echo stopping; sleep $0; exit 8' TERM; echo began; \
                  while :; do sleep 0.05; done";
    for (shutdown, code) in [("6", 8), ("600", 128 + 9)] {
        let mut leader = server.command();
        leader.args([
            "elect", "e", "me", "--ttl", "1h", "--grace", "1h", "--", "sh", "-c", script, shutdown,
        ]);
        let mut leader = Running::spawn(leader.stdin(Stdio::null()).stdout(Stdio::piped()));
        let mut lines = BufReader::new(leader.0.stdout.take().unwrap()).lines().map(Result::unwrap);
        assert_eq!(lines.next().unwrap(), "began");
        for (signal, line) in [("HUP", "reload"), ("HUP", "reload"), ("TERM", "stopping")] {
            leader.signal(signal);
            assert_eq!(lines.next().unwrap(), line);
        }
        if shutdown == "600" {
            server.ok(&["lease", "revoke", server.ok(&["lease", "list"]).trim()]);
        }
        assert_eq!(leader.end().code(), Some(code));
    }
}

#[test]
fn held_lock_is_exit_code_3_and_a_signal_releases_it() {
    let server = Server::start();
    for signal in ["TERM", "HUP"] {
        let mut holder = Running::spawn(server.command().args(["lock", "l"]).stdout(Stdio::piped()));
        // Wait for the output, because the key exists before the holder knows that it has the lock.
        let mut lines = BufReader::new(holder.0.stdout.take().unwrap()).lines();
        assert!(lines.next().unwrap().unwrap().starts_with("acquired, "));
        server.fails_with(3, &["lock", "l", "--wait", "300ms", "--", "true"], "held by process");
        assert_eq!(
            server.ok(&["ls", "l/", "--count"]),
            "1\n",
            "a timed-out candidate must leave the queue"
        );
        holder.signal(signal);
        assert!(holder.end().success());
        server.ok(&["lock", "l", "--wait", "60s", "--", "true"]);
    }
}

/// Runs a command under a lock or election, calls `take` with its environment, and asserts that the command is stopped. Returns stderr.
fn stopped_when_it_is_taken_away(hold: &[&str], take: impl FnOnce(&mut Server, &str)) -> String {
    let mut server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let script = format!(
        "cd {} && trap 'touch stopped; exit' TERM && env > new && mv new began && while :; do sleep 0.05; done",
        dir.path().display()
    );
    let mut holder = server.command();
    holder
        .args(hold)
        .args(["--", "sh", "-c", &script])
        .stdin(Stdio::null())
        .stderr(Stdio::piped());
    let mut holder = Running::spawn(&mut holder);
    let began = dir.path().join("began");
    until("the command runs", || began.exists());
    take(&mut server, &std::fs::read_to_string(began).unwrap());
    until("the command is stopped", || holder.0.try_wait().unwrap().is_some());
    let stderr = std::io::read_to_string(holder.0.stderr.take().unwrap()).unwrap();
    assert_eq!(holder.end().code(), Some(1), "{stderr}");
    assert!(dir.path().join("stopped").exists(), "the command must get SIGTERM first");
    // The shell also prints "Terminated".
    assert_eq!(stderr.lines().filter(|line| line.starts_with("metcd: ")).count(), 1, "{stderr}");
    stderr
}

#[test]
fn descendants_of_the_command_are_stopped() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let started = dir.path().join("started");
    let script = format!("sleep 600 & echo $! > {0}.new; mv {0}.new {0}; wait", started.display());
    let mut holder = server.command();
    holder
        .args(["lock", "l", "--", "sh", "-c", &script])
        .stdin(Stdio::null())
        .stderr(Stdio::piped());
    let holder = holder.spawn().unwrap();
    until("the command runs", || started.exists());
    let pid = std::fs::read_to_string(&started).unwrap();
    let lease = server.ok(&["lease", "list"]).trim().to_owned();
    server.ok(&["lease", "revoke", &lease]);
    assert_eq!(output_of(holder).status.code(), Some(1));
    // The process may still be exiting, or may be a zombie.
    until("the process has exited", || {
        let state = std::fs::read_to_string(format!("/proc/{}/stat", pid.trim())).unwrap_or_default();
        state.is_empty() || state.contains(") Z ")
    });
}

/// Returns a variable from the output of `env`.
fn variable<'a>(environment: &'a str, name: &str) -> &'a str {
    let of_name = |line: &'a str| line.strip_prefix(name)?.strip_prefix('=');
    environment
        .lines()
        .find_map(of_name)
        .unwrap_or_else(|| panic!("no {name}: {environment}"))
}

const LOCK: &[&str] = &["lock", "l"];

#[test]
fn a_command_is_stopped_when_its_lease_is_lost() {
    let stderr = stopped_when_it_is_taken_away(LOCK, |server, _| {
        let lease = server.ok(&["lease", "list"]).trim().to_owned();
        server.ok(&["lease", "revoke", &lease]);
    });
    assert!(stderr.contains("lease is lost"), "{stderr}");
}

#[test]
fn a_command_is_stopped_when_its_key_is_deleted_or_loses_its_lease() {
    for (verb, value) in [("del", &[][..]), ("put", &["data"])] {
        let stderr = stopped_when_it_is_taken_away(LOCK, |server, environment| {
            let key = variable(environment, "METCD_LOCK_KEY");
            server.ok(&["put", key, "a note", "--lease", variable(environment, "METCD_LEASE_ID")]);
            server.ok(&[&[verb, key], value].concat());
        });
        assert!(stderr.contains("or the key l/"), "{stderr}");
    }
}

#[test]
fn data_below_the_name_is_no_holder() {
    let server = Server::start();
    server.ok(&["put", "e/1001", "data"]);
    server.ok(&["put", "e/cafe", "data", "--ttl", "1h"]);
    server.fails(3, &["elect", "e"]);
    server.ok(&["elect", "e", "me", "--wait", "0s", "--", "true"]);
    assert_eq!(
        server.metcd_with(&["import"], server.ok(&["export"]).as_bytes()).text(),
        "imported 1 keys, 1 skipped\n"
    );
}

/// Without a server, the holder must detect the expiry with its own clock.
#[test]
fn a_command_is_stopped_when_the_server_is_killed_and_its_lease_cannot_be_kept() {
    let stderr = stopped_when_it_is_taken_away(LOCK, |server, _| server.kill());
    assert!(stderr.contains("lease is lost"), "{stderr}");
}

#[test]
fn a_leaders_command_knows_token_key_and_lease_and_is_stopped_when_the_lease_is_revoked() {
    let stderr = stopped_when_it_is_taken_away(&["elect", "e", "one"], |server, environment| {
        let key = variable(environment, "METCD_LOCK_KEY");
        let lease = variable(environment, "METCD_LEASE_ID");
        assert_eq!(key, format!("e/{:x}", lease.parse::<u64>().unwrap()));
        assert_eq!(server.ok(&["lease", "list"]), format!("{lease}\n"));
        let kv = server.json(&["get", key]);
        assert_eq!((&kv["value"], &kv["lease"]), (&"one".into(), &lease.into()));
        assert_eq!(kv["create_revision"].to_string(), variable(environment, "METCD_FENCING_TOKEN"));
        assert_eq!(server.ok(&["elect", "e"]), "one");
        server.ok(&["lease", "revoke", lease]);
    });
    assert!(stderr.contains("lease is lost"), "{stderr}");
}

#[test]
fn elect_passes_on_the_exit_code_and_resigns() {
    let server = Server::start();
    server.fails_with(7, &["elect", "e", "one", "--", "sh", "-c", "exit 7"], "exit code 7");
    assert!(server.fails(3, &["elect", "e"]).contains("no leader"));
    assert_eq!(server.ok(&["ls", "e/", "--count"]), "0\n", "its lease was revoked");
}

/// The key that is written last.
const END: &str = "end";

/// Collects revisions and keys with the library's watch until [`END`] is written. Notifies `opened` when the watch is open.
fn watch_in_the_library(endpoints: &str, opened: std::sync::mpsc::SyncSender<()>) -> std::thread::JoinHandle<Vec<(u64, Vec<String>)>> {
    let endpoints: Vec<String> = endpoints.split(',').map(str::to_owned).collect();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let client = Client::new(&endpoints).unwrap().with_timeout(SOON);
            let mut watch = client.watch(WatchOptions::range(Range::Prefix(Vec::new()))).await.unwrap();
            let mut changes = Vec::new();
            loop {
                let (revision, events) = match tokio::time::timeout(SOON * 2, watch.next()).await.expect("a message").unwrap() {
                    Message::Open { .. } => {
                        opened.send(()).unwrap();
                        continue;
                    }
                    Message::Change { revision, events } => (revision, events),
                    Message::Progress { .. } | Message::Interrupted { .. } => continue,
                };
                let keys = events.into_iter().map(|event| String::from_utf8(event.kv.key).unwrap());
                let keys: Vec<String> = keys.collect();
                let is_end = keys.iter().any(|key| key == END);
                changes.push((revision, keys));
                if is_end {
                    return changes;
                }
            }
        })
    })
}

#[test]
fn watches_resume_on_another_member_without_gaps_or_duplicates() {
    let (mut servers, _dir) = Server::cluster(3);
    let endpoints = servers.iter().map(|server| server.url.clone()).collect::<Vec<_>>().join(",");
    let watchers_of = |url: &str| {
        let status = servers[1].json(&["status"]);
        let mut members = status["members"].as_array().unwrap().iter();
        // A member registers its client URL shortly after it starts.
        let member = members.find(|member| member["endpoint"] == url);
        member.and_then(|member| member["status"]["watchers"].as_u64()).unwrap_or(0)
    };
    let first = servers[1].json(&["ls", "--count"])["revision"].as_u64().unwrap() + 1;
    let (opened_tx, opened) = std::sync::mpsc::sync_channel(1);
    let library = watch_in_the_library(&endpoints, opened_tx);
    opened.recv_timeout(SOON).unwrap();
    let mut child = metcd()
        .args([
            "--endpoints",
            &endpoints,
            "watch",
            "--prefix",
            "",
            "--from-revision",
            &first.to_string(),
        ])
        // The client tries the first member for half of the timeout.
        .args(TIMEOUT)
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let _child = Running(child);
    until("the first member serves both", || watchers_of(&servers[0].url) == 2);

    let put = |on: &Server, key: &str| {
        let revision = on.ok(&["put", key, "x"]);
        let revision = revision.trim().trim_start_matches("revision ").parse().unwrap();
        (revision, vec![key.to_owned()])
    };
    let mut written: Vec<(u64, Vec<String>)> = (0..10).map(|n| put(&servers[1], &format!("before{n}"))).collect();
    servers[0].kill();
    written.extend((0..10).map(|n| put(&servers[1], &format!("after{n}"))));
    written.push(put(&servers[1], END));

    assert_eq!(library.join().unwrap(), written);
    for (revision, keys) in &written {
        assert_eq!(lines.next().unwrap().unwrap(), format!("{revision}\tput\t{}\tx", keys[0]));
    }
}

#[test]
fn locks_with_a_slash_in_their_names_are_locks_of_their_own() {
    let server = Server::start();
    let inner = server.ok(&["lock", "a/b", "--", "sh", "-c", "echo $METCD_LOCK_KEY"]);
    assert!(inner.starts_with("a/b/"), "{inner}");
    let mut holder = Running::spawn(server.command().args(["lock", "a/b"]).stdout(Stdio::piped()));
    let mut lines = BufReader::new(holder.0.stdout.take().unwrap()).lines();
    assert!(lines.next().unwrap().unwrap().starts_with("acquired, "));
    assert_eq!(server.ok(&["lock", "a", "--wait", "60s", "--", "echo", "got"]), "got\n");
    assert_eq!(server.metcd(&["lock", "a/b", "--wait", "100ms", "--", "true"]).code, 3);

    // An import must not restore the lock.
    let before = server.ok(&["export"]);
    assert!(before.contains("a/b/"), "{before}");
    drop(holder);
    server.ok(&["del", "a/", "--prefix", "--yes"]);
    let imported = server.metcd_with(&["import"], before.as_bytes());
    assert!(imported.stderr.contains("keys had a lease"), "{}", imported.stderr);
    assert_eq!(server.ok(&["lock", "a/b", "--wait", "60s", "--", "echo", "got"]), "got\n");
}

#[test]
fn the_command_line_shares_locks_and_elections_with_the_other_apis() {
    let server = Server::start();
    let port = server.url.rsplit(':').next().unwrap().parse().unwrap();
    let post = |path: &str, body: &str| request(port, &format!("POST {path}"), body).unwrap();
    let printed = server.ok(&["lock", "l", "--", "printenv", "METCD_LOCK_KEY", "METCD_LEASE_ID"]);
    let (key, lease) = printed.trim_end().split_once('\n').unwrap();
    assert_eq!(key, format!("l/{:x}", lease.parse::<u64>().unwrap()));
    assert!(post("/v1/locks/l", "curl").starts_with("HTTP/1.1 200"));
    server.fails_with(3, &["lock", "l", "--wait", "0s", "--", "true"], "held by curl");
    let try_once = |prefix: &str| server.metcd(&["lock", "--prefix", prefix, "m", "--wait", "0s", "--", "true"]).code;
    assert!(post("/v3/lock/lock", r#"{"name":"bQ=="}"#).starts_with("HTTP/1.1 200"));
    assert_eq!((try_once(""), try_once("lock/")), (3, 0));
    post("/v1/elections/scheduler", "node-1");
    assert_eq!(server.ok(&["elect", "scheduler"]), "node-1");

    let mut observer = server.command();
    observer.args(["elect", "--prefix", "app/", "e", "--observe"]);
    let mut observer = Running::spawn(observer.stdout(Stdio::piped()));
    let mut lines = BufReader::new(observer.0.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "");
    post("/v1/elections/app/e", "node-7");
    assert_eq!(lines.next().unwrap().unwrap(), "node-7");
    let exported = server.ok(&["export", "--prefix", "app/"]);
    let imported = server.metcd_with(&["import"], exported.as_bytes());
    assert!(imported.stderr.contains("keys had a lease"), "{}", imported.stderr);
}

#[test]
fn etcdctl_and_the_command_line_wait_for_each_other() {
    if !crate::etcd_snapshots::etcd::has_etcd("the lock of etcdctl") {
        return;
    }
    let server = Server::start();
    let contenders = |count: &str| until("the contenders", || server.ok(&["ls", "job/", "--count"]).trim() == count);
    let mut first = server.command();
    let mut first = Running::spawn(first.args(["lock", "job"]).stdout(Stdio::null()));
    contenders("1");
    let mut etcdctl = program("etcdctl");
    etcdctl.args(["--endpoints", &server.url, "--dial-timeout=60s", "lock", "job"]);
    let mut etcdctl = Running::spawn(etcdctl.stdout(Stdio::piped()));
    contenders("2");
    let try_once = ["lock", "job", "--wait", "0s", "--", "true"];
    assert!(server.fails(3, &try_once).contains("held by process"));
    first.signal("TERM");
    first.end();
    let key = BufReader::new(etcdctl.0.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap();
    assert!(server.fails(3, &try_once).contains(&format!("held by {key}")));
}

#[test]
fn election_has_one_observable_leader() {
    let server = Server::start();
    assert!(server.fails(3, &["elect", "e"]).contains("no leader"));
    let leader = Running::spawn(server.command().args(["elect", "e", "one"]).stdout(Stdio::null()));
    until("one leads", || server.metcd(&["elect", "e"]).stdout == b"one");
    let _second = Running::spawn(server.command().args(["elect", "e", "two"]).stdout(Stdio::null()));
    until("two candidates", || server.ok(&["ls", "e/", "--count"]) == "2\n");
    assert_eq!(server.ok(&["elect", "e"]), "one");
    // The killed leader cannot resign, so its lease must expire.
    drop(leader);
    until("two leads", || server.metcd(&["elect", "e"]).stdout == b"two");
}
