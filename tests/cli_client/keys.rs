//! put, get, del, ls, txn, compact, hash.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use metcd_harness::assert_contains;
use serde_json::json;

use crate::support::{Running, Server, TIMEOUT, metcd, nowhere, run, until};

#[test]
fn a_value_comes_back_byte_for_byte_from_arguments_and_from_stdin() {
    let server = Server::start();
    assert_eq!(server.ok(&["put", "greeting", "hello"]), "revision 2\n");
    assert_eq!(server.ok(&["get", "greeting"]), "hello", "no newline into a pipe");
    let every_byte: Vec<u8> = (0..=255).collect();
    assert_eq!(server.metcd_with(&["put", "bytes", "-"], &every_byte).code, 0);
    assert_eq!(server.metcd(&["get", "bytes"]).stdout, every_byte);
    assert_eq!(server.ok(&["put", "empty", ""]), "revision 4\n");
    assert_eq!(server.ok(&["get", "empty"]), "");
}

#[test]
fn keys_are_not_normalized() {
    let server = Server::start();
    let keys: [&[u8]; 9] = [b".", b"..", b"a/../b", b"//", b"a b+c%2F", b"\xff\xfe", b"v1", b"-x", b"?a=b&c#d"];
    for (number, key) in keys.iter().enumerate() {
        let value = number.to_string();
        let mut put = server.command();
        put.args(["put", "--"]).arg(OsStr::from_bytes(key)).arg(&value);
        assert_eq!(run(&mut put, b"").code, 0, "{key:?}");
    }
    for (number, key) in keys.iter().enumerate() {
        let mut get = server.command();
        get.args(["get", "--"]).arg(OsStr::from_bytes(key));
        assert_eq!(run(&mut get, b"").text(), number.to_string(), "{key:?}");
    }
    let mut sorted = keys.to_vec();
    sorted.sort_unstable();
    assert_eq!(server.metcd(&["ls"]).stdout, [sorted.join(&b"\n"[..]), b"\n".to_vec()].concat());
}

#[test]
fn not_found_and_unmet_conditions_are_exit_code_3() {
    let server = Server::start();
    assert_eq!(server.fails(3, &["get", "a"]), "metcd: no such key: a\n");
    assert_eq!(server.fails(3, &["del", "a"]), "metcd: no such key: a\n");
    server.ok(&["put", "a", "1", "--if-absent"]);
    assert!(server.fails(3, &["put", "a", "2", "--if-absent"]).contains("precondition failed"));
    assert!(server.fails(3, &["put", "a", "2", "--if-match", "7"]).contains("revision 2"));
    assert!(server.fails(3, &["del", "a", "--if-match", "7"]).contains("revision 2"));
    assert_eq!(server.ok(&["put", "a", "2", "--if-match", "2"]), "revision 3\n");
    assert_eq!(server.ok(&["put", "a", "3", "--if-match", "*"]), "revision 4\n");
    assert!(server.fails(3, &["get", "a", "--wait", "50ms"]).contains("did not change"));
    assert_eq!(server.ok(&["get", "a"]), "3");
}

#[test]
fn wrong_usage_is_exit_code_2_and_nothing_is_sent() {
    let server = Server::start();
    for args in [
        &["put", "a"][..],
        &["put", "", "x"],
        &["put", "a", "b", "--ttl", "soon"],
        &["put", "a", "b", "--ttl", "1s", "--lease", "1"],
        &["put", "a", "b", "--if-match", "x"],
        &["get", "a", "--output", "xml"],
        &["get", "a", "--endpoints", "127.0.0.1:x"],
        &["get", "a", "--endpoints", "ftp://127.0.0.1:1"],
        &["ls", "--limit", "0"],
        &["watch"],
        &["txn", "--frobnicate"],
        &["serve", "--endpoints", "http://127.0.0.1:1"],
        &["config", "show", "--output", "json"],
        &["elect", "e", "--", "true"],
    ] {
        server.fails(2, args);
    }
    assert_eq!(server.metcd_with(&["txn"], b"{").code, 2);
    assert_eq!(server.json(&["ls", "--count"])["revision"], 1);
}

#[test]
fn timeout_above_the_server_limit_is_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("data").to_str().unwrap().to_owned();
    let times = ["--set", "limits.max_timeout=1s", "--set", "limits.request_timeout=1s"];
    let server = Server::spawn(&[&["--data-dir", &data_dir], &times[..]].concat());
    server.ready();
    assert_eq!(server.ok(&["put", "a", "1"]), "revision 2\n");
    assert_eq!(server.ok(&["get", "a", "--timeout", "20s"]), "1");
    assert_eq!(
        server.ok(&["get", "a", "--timeout", "20s", "-o", "json", "--timeout", "10s", "-o", "plain"]),
        "1"
    );
}

#[test]
fn unreachable_server_is_exit_code_1_with_a_remedy() {
    let began = std::time::Instant::now();
    let output = run(metcd().args(["get", "a", "--endpoints", &nowhere(), "--timeout", "5m"]), b"");
    assert_eq!(output.code, 1);
    assert!(began.elapsed() < crate::support::SOON, "the command must not wait for the timeout");
    assert_contains(&output.stderr, &["refused", "--endpoints"]);
    assert_eq!(output.stderr.lines().count(), 1);
}

#[test]
fn old_revisions_are_read_until_they_are_compacted() {
    let server = Server::start();
    server.ok(&["put", "a", "1"]);
    server.ok(&["put", "a", "2"]);
    assert_eq!(server.ok(&["get", "a", "--revision", "2"]), "1");
    assert_eq!(server.ok(&["compact", "3"]), "compacted to revision 3\n");
    // Compaction is idempotent.
    for again in ["3", "2"] {
        assert_eq!(server.ok(&["compact", again]), "compacted to revision 3 already\n");
        assert_eq!(server.json(&["compact", again])["compacted_revision"], 3);
    }
    server.fails(1, &["compact", "99"]);
    assert!(server.fails(1, &["get", "a", "--revision", "2"]).contains("(compacted)"));
    assert!(server.fails(1, &["get", "a", "--revision", "99"]).contains("(future_revision)"));
    // The version that survives a compaction can be compared and restored by its own revision.
    server.ok(&["put", "a", "3"]);
    server.ok(&["compact", "4"]);
    server.ok(&["put", "b", "x"]);
    server.ok(&["compact", "5"]);
    server.ok(&["put", "a", "4"]);
    assert!(server.metcd(&["log", "a"]).text().contains("\n4\t"));
    assert_eq!(server.json(&["diff", "a", "4"])["from"]["value"], "3");
    assert!(server.ok(&["diff", "a", "4"]).ends_with("@@ -1 +1 @@\n-3\n+4\n"));
    server.ok(&["restore", "a", "--revision", "4"]);
    assert_eq!(server.ok(&["get", "a"]), "3");
    assert!(server.fails(1, &["restore", "a", "--revision", "3"]).contains("(compacted)"));
    let hash = server.json(&["hash"]);
    assert_eq!((&hash["revision"], hash["hash"].as_str().unwrap().len()), (&json!(7), 32));
    // These values are equal after escaping.
    server.ok(&["put", "b", "\\x01"]);
    let revision = server.ok(&["put", "b", "\x01"]);
    let before = revision.trim().trim_start_matches("revision ").parse::<u64>().unwrap() - 1;
    assert!(server.ok(&["diff", "b", &before.to_string()]).ends_with(" differ\n"));
}

#[test]
fn ls_paginates_counts_reverses_and_shows_values() {
    let server = Server::start();
    let lines: String = (0..1_500)
        .map(|n| format!("{{\"key\":\"k/{n:04}\",\"value\":\"v{n}\"}}\n"))
        .chain(["{\"end\":true}\n".to_owned()])
        .collect();
    assert_eq!(
        server.metcd_with(&["import", "-o", "json"], lines.as_bytes()).text(),
        "{\"imported\":1500}\n"
    );
    assert_eq!(server.ok(&["ls"]).lines().count(), 1_500, "more than one page");
    assert_eq!(server.ok(&["ls", "k/001"]).lines().count(), 10);
    assert_eq!(server.ok(&["ls", "--count"]), "1500\n");
    assert_eq!(server.metcd(&["ls", "--desc", "--limit", "2"]).text(), "k/1499\nk/1498\n");
    assert_eq!(server.ok(&["ls", "k/0007", "--values"]), "k/0007\tv7\n");
    assert_eq!(server.json(&["ls", "k/0007"])["kvs"][0].get("value"), None);
    assert_eq!(server.json(&["ls", "k/0007", "--values"])["kvs"][0]["value"], "v7");
    assert_eq!(server.ok(&["ls", "nothing"]), "");
    let table = server.ok(&["ls", "k/0007", "--output", "table"]);
    assert!(
        table.starts_with("KEY ") && table.contains("k/0007") && !table.contains('\x1b'),
        "{table}"
    );
    assert_eq!(server.ok(&["del", "--prefix", "k/1"]), "deleted 500, revision 17\n");
    assert_eq!(server.ok(&["ls", "--count"]), "1000\n");
}

#[test]
fn key_expires_after_its_ttl_and_prev_prints_the_old_value() {
    let server = Server::start();
    server.ok(&["put", "session", "alice", "--ttl", "10m"]);
    assert!(server.json(&["get", "session"])["lease"].is_string());
    assert_eq!(server.ok(&["put", "session", "bob", "--ttl", "1s", "--prev"]), "alice");
    let waited = server.fails(3, &["get", "session", "--wait", "60s", "--since", "3"]);
    assert_eq!(waited, "metcd: no such key: session\n");
}

#[test]
fn json_has_its_fields_in_one_order() {
    let server = Server::start();
    server.ok(&["put", "a", "1"]);
    server.ok(&["put", "b", "2", "--ttl", "10m"]);
    server.ok(&["del", "a"]);
    server.ok(&["put", "a", "1"]);
    let order = r#"{"revision":5,"count":2,"kvs":[{"key":"a","create_revision":5,"mod_revision":5,"version":1},{"key":"b","create_revision":3,"mod_revision":3,"version":1,"lease":"#;
    let listed = server.ok(&["ls", "-o", "json"]);
    assert!(listed.starts_with(order), "{listed}");
}

#[test]
fn put_and_watch_support_table_output() {
    let server = Server::start();
    let table = |args: &[&str]| {
        let text = server.ok(&[args, &["-o", "table"]].concat());
        let rows = text
            .lines()
            .map(|line| line.split("  ").map(str::trim).filter(|cell| !cell.is_empty()));
        rows.map(|row| row.map(str::to_owned).collect::<Vec<_>>()).collect::<Vec<_>>()
    };
    let head = ["REVISION", "CREATED", "PREVIOUS REVISION", "PREVIOUS VALUE"];
    assert_eq!(table(&["put", "a", "1", "--prev"]), [head, ["2", "true", "-", "-"]]);
    assert_eq!(table(&["put", "a", "2", "--prev"]), [head, ["3", "false", "2", "1"]]);
    server.ok(&["del", "a"]);
    let watched = ["watch", "--prefix", "", "--from-revision", "2", "--count", "3"];
    assert_eq!(
        table(&watched),
        [
            ["REVISION", "EVENT", "KEY", "VALUE"],
            ["2", "put", "a", "1"],
            ["3", "put", "a", "2"],
            ["4", "delete", "a", "-"]
        ]
    );
    let with_prev = table(&[&watched[..], &["--prev"]].concat());
    assert_eq!(
        (with_prev[0][4].as_str(), with_prev[2][4].as_str()),
        ("PREVIOUS", "1"),
        "{with_prev:?}"
    );
}

#[test]
fn transaction_reports_the_executed_branch() {
    let server = Server::start();
    let txn = br#"{"compare":[{"key":"a","target":"version","op":"=","value":0}],
                   "then":[{"put":{"key":"a","value":"1"}}],"else":[{"get":{"key":"a"}}]}"#;
    let first = server.metcd_with(&["txn", "-o", "json"], txn);
    assert_eq!(
        (first.code, first.text().contains("\"succeeded\":true")),
        (0, true),
        "{}",
        first.stderr
    );
    let second = server.metcd_with(&["txn", "-o", "json"], txn);
    assert_eq!((second.code, second.text().contains("\"succeeded\":false")), (3, true));
    server.ok(&["txn", r#"{"then":[{"put":{"key":"inline","value":"x"}}]}"#]);
    assert_eq!(server.ok(&["get", "inline"]), "x");
    let wrong = server.metcd_with(&["txn"], br#"{"then":[{"frob":{}}]}"#);
    assert_eq!(wrong.code, 1);
    assert!(wrong.stderr.contains("frob"), "{}", wrong.stderr);
}

#[test]
fn options_are_accepted_before_the_command_and_from_the_environment() {
    let server = Server::start();
    let done = run(
        metcd()
            .args(TIMEOUT)
            .args(["--endpoints", &server.url, "--output", "json", "put", "a", "b"]),
        b"",
    );
    assert_eq!(done.text(), "{\"revision\":2,\"created\":true}\n", "{}", done.stderr);
    let done = run(
        metcd()
            .env("METCD_ENDPOINTS", format!("{}, {}", nowhere(), server.url))
            .args(TIMEOUT)
            .args(["get", "a", "--serializable"]),
        b"",
    );
    assert_eq!(done.text(), "b", "{}", done.stderr);
}

#[test]
fn watch_exits_successfully_when_stdout_is_closed() {
    use std::io::BufRead as _;
    let server = Server::start();
    let mut watch = server.command();
    watch.args(["watch", "--prefix", "x/"]).stdout(std::process::Stdio::piped());
    let mut watch = Running::spawn(&mut watch);
    let mut reader = std::io::BufReader::new(watch.0.stdout.take().unwrap());
    let (line_tx, line_rx) = std::sync::mpsc::sync_channel(1);
    std::thread::spawn(move || {
        let mut line = String::new();
        reader.read_line(&mut line).unwrap();
        drop(reader);
        // The receiver may have timed out.
        let _ = line_tx.send(line);
    });
    // Repeat the put until the watch is open.
    until("the first line is read", || {
        server.ok(&["put", "x/1", "1"]);
        line_rx.try_recv().is_ok()
    });
    until("the watch has exited", || {
        server.ok(&["put", "x/2", "2"]);
        watch.0.try_wait().unwrap().is_some_and(|status| status.success())
    });
}
