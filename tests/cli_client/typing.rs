//! Argument handling: leading dashes, the syntax of other tools, pasted endpoints and secrets.

use metcd_harness::program;

use crate::support::{Server, TIMEOUT, metcd, nowhere, run, succeeds};
use crate::terminal::Terminal;

const PRIVATE_KEY: &str = "-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEIHunter2\n-----END PRIVATE KEY-----\n";

#[test]
fn a_value_may_begin_with_a_dash() {
    let server = Server::start();
    for value in [PRIVATE_KEY, "-5", "-12.5", "--verbose", "-Xmx512m -server", "--", "-v", "--a=b"] {
        let args: &[&str] = if value == "--" {
            &["put", "a", "--", value]
        } else {
            &["put", "a", value]
        };
        server.ok(args);
        assert_eq!(server.ok(&["get", "a"]), value);
        let line = format!("set b \"{}\"\n", value.replace('\n', "\\n"));
        if value != "--" {
            assert_eq!(server.metcd_with(&["shell"], line.as_bytes()).code, 0, "{line}");
            assert_eq!(server.ok(&["get", "b"]), value);
        }
    }
    // Flags are recognized before and after the value.
    server.ok(&["put", "--ttl", "10m", "c", "-5", "--if-absent", "-ojson"]);
    server.ok(&["put", "d", "-ojson", "5", "--ttl", "10m"]);
    assert_eq!(
        (server.ok(&["get", "c"]), server.ok(&["get", "d"])),
        ("-5".to_owned(), "5".to_owned())
    );
    let led = server.ok(&["elect", "e", "-7", "--", "sh", "-c", "echo $METCD_LOCK_KEY"]);
    assert!(led.starts_with("e/"), "{led}");
    // A misspelled flag is not a value.
    assert!(server.fails(2, &["put", "e", "--if-absnt"]).contains("'--if-absent'"));
    assert!(server.fails(2, &["put", "e", "5", "--tll", "10m"]).contains("'--ttl'"));
    server.fails(3, &["get", "e"]);
    server.ok(&["put", "e", "--", "--if-absnt"]);
    assert_eq!(server.ok(&["get", "e"]), "--if-absnt");
}

#[test]
fn no_secret_is_in_an_error() {
    let server = Server::start();
    let with_secret: &[&[&str]] = &[
        &["put", "a", "correct", "Hunter2"],
        &["put", "a", "correct", "-Hunter2"],
        &["put", "a", "correct", "--Hunter2"],
        &["put", "a", "correct", "--password=Hunter2"],
        &["put", "a", PRIVATE_KEY, "more"],
        &["put", "--ttl", "Hunter2", "a", "b"],
        &["put", "a", "b", "--if-match", "Hunter2"],
        &["put", "a", "b", "--lease", "Hunter2"],
        &["put", "a", "b", "-o", "Hunter2"],
        &["put", "a", "--prev=Hunter2", "b"],
        &["set", "a", "Hunter2"],
        &["set a Hunter2"],
        &[PRIVATE_KEY],
        &["get", PRIVATE_KEY],
        &["elect", "a", "correct", "Hunter2"],
        &["txn", r#"[{"put":{"key":"a","value":"Hunter2"}}]"#],
        &["txn", r#"{"then":[{"put":{"key":"a","value":"Hunter2"}]}"#],
        &["txn", "{}", "Hunter2"],
        &["lock", "a", "--", "./login --password Hunter2"],
        &["get", "a", "--endpoints", "http://root:Hunter2@127.0.0.1:9"],
        &["get", "a", "--endpoints", "root:Hunter2@127.0.0.1:9"],
        &["get", "a", "--endpoints", "https://root:Hunter2@127.0.0.1:9"],
        &["bench", "put", "--endpoints", "http://root:Hunter2@127.0.0.1:x"],
    ];
    for args in with_secret {
        let done = server.metcd(args);
        assert!(done.code == 2 || done.code == 1, "{args:?}: {}", done.stderr);
        assert!(!done.stderr.contains("unter2"), "{args:?}: {}", done.stderr);
        assert_eq!(done.stderr.lines().count(), 1, "{args:?}: {}", done.stderr);
    }
    for line in [
        &b"set a Hunter2\xff\n"[..],
        b"set a correct Hunter2\n",
        b"set a 'Hunter2\n",
        b"put a b --ttl Hunter2\n",
        b"txn [{\"put\":{\"value\":\"Hunter2\"}}]\n",
    ] {
        let done = server.metcd_with(&["shell"], line);
        let line = String::from_utf8_lossy(line);
        assert!(done.code == 2 && !done.stderr.contains("unter2"), "{line}: {}", done.stderr);
    }
}

#[test]
fn pasted_endpoints_are_accepted() {
    let server = Server::start();
    server.ok(&["put", "a", "1"]);
    let address = server.url.trim_start_matches("http://");
    for endpoints in [
        address.to_owned(),
        format!("{}/", server.url),
        format!("{address}/,"),
        format!("\"{}\"", server.url),
        format!("'{address}', "),
        format!("\"{},{address}\"", nowhere()),
        format!("{} {address}\n", nowhere().trim_start_matches("http://")),
        format!("localhost:{}", address.rsplit(':').next().unwrap()),
    ] {
        let by_flag = run(metcd().args(TIMEOUT).args(["get", "a", "--endpoints", &endpoints]), b"");
        assert_eq!((by_flag.text(), by_flag.stderr), ("1".to_owned(), String::new()), "{endpoints:?}");
        let by_environment = run(metcd().env("METCD_ENDPOINTS", &endpoints).args(TIMEOUT).args(["get", "a"]), b"");
        assert_eq!(by_environment.text(), "1", "{endpoints:?}: {}", by_environment.stderr);
    }
    let load = ["bench", "put", "-n", "10", "--warm-up", "0s", "-c", "1", "--endpoints"];
    succeeds(metcd().args(load).arg(format!("'{address}/',")));
}

#[test]
fn prefix_is_accepted_before_and_after_the_flag() {
    let server = Server::start();
    for (key, value) in [("p/a", "1"), ("p/b", "2"), ("q", "3")] {
        server.ok(&["put", key, value]);
    }
    for args in [
        &["get", "--prefix", "p/"][..],
        &["get", "p/", "--prefix"],
        &["get", "--prefix=p/"],
        &["get", "p/a", "p/b"],
        &["ls", "p/", "--values"],
        &["ls", "p/", "--prefix", "--values"],
        &["ls", "--prefix", "p/", "--values"],
    ] {
        assert_eq!(server.ok(args), "p/a\t1\np/b\t2\n", "{args:?}");
    }
    for args in [
        &["watch", "--prefix", "p/"][..],
        &["watch", "p/", "--prefix"],
        &["watch", "--prefix=p/"],
    ] {
        let args = [args, &["--from-revision", "2", "--count", "2"]].concat();
        assert_eq!(server.ok(&args), "2\tput\tp/a\t1\n3\tput\tp/b\t2\n", "{args:?}");
    }
    for args in [&["export", "p/"][..], &["export", "--prefix", "p/"], &["export", "p/", "--prefix"]] {
        assert_eq!(server.ok(args).lines().count(), 3, "{args:?}");
    }
    let several = server.json(&["get", "q", "p/a"]);
    assert_eq!((&several["revision"], &several["count"]), (&4.into(), &2.into()));
    assert_eq!((&several["kvs"][0]["key"], &several["kvs"][1]["value"]), (&"q".into(), &"1".into()));
    assert_eq!(server.ok(&["get", "p/a", "q", "--revision", "4"]), "p/a\t1\nq\t3\n");
    // Existing keys are printed, and missing keys are reported.
    let done = server.metcd(&["get", "q", "r"]);
    assert_eq!((done.code, done.text().as_str()), (3, "q\t3\n"));
    assert_eq!(done.stderr, "metcd: no such key: r\n");
    assert!(server.fails(3, &["get", "--prefix", "r"]).contains("no keys with the prefix r"));
    // Ambiguous arguments are rejected.
    for args in [
        &["get", "p/a", "--prefix", "p/"][..],
        &["watch", "p/a", "--prefix", "p/"],
        &["watch", "--prefix"],
        &["del", "--prefix"],
        &["del", "p/a", "p/b"],
        &["get"],
        &["get", "p/a", "q", "--wait", "1s"],
    ] {
        server.fails(2, args);
    }
    for args in [&["del", "p/a", "--prefix"][..], &["del", "--prefix=p/b"], &["del", "--prefix", "q"]] {
        assert!(server.ok(args).starts_with("deleted 1, revision "), "{args:?}");
    }
}

#[test]
fn commands_of_other_tools_get_a_hint_and_are_not_executed() {
    let server = Server::start();
    server.ok(&["put", "a", "1"]);
    for (typed, expected) in [
        (&["endpoint", "health"][..], "metcd health"),
        (&["endpoint", "status", "-w", "table"], "metcd status"),
        (&["kv", "get", "a"], "metcd get KEY"),
        (&["kv", "put", "a", "Hunter2"], "metcd put KEY VALUE"),
        (&["kv", "delete", "-recurse", "a"], "metcd del "),
        (&["ping"], "metcd health"),
        (&["keys", "*"], "metcd ls"),
        (&["KEYS", "*"], "metcd ls"),
        (&["GET", "a"], "metcd get KEY"),
        (&["mget", "a", "b"], "metcd get KEY"),
        (&["ttl", "a"], "metcd lease show ID"),
        (&["flushall"], "metcd del --prefix ''"),
        (&["auth", "Hunter2"], "METCD_TOKEN"),
        (&["user", "grant-role", "a", "b"], "metcd user grant NAME ROLE"),
        (&["move-leader", "2"], "metcd leader transfer ID"),
        (&["lease", "timetolive", "7"], "metcd lease show ID"),
        (&["operator", "raft", "list-peers"], "metcd member list"),
        (&["get", "a", "-w", "json"], "--output"),
        (&["get", "a", "--rev", "2"], "--revision"),
        (&["get", "a", "--keys-only"], "metcd ls"),
        (&["put", "a", "b", "--prev-kv"], "--prev"),
        (&["put", "a", "b", "EX", "10"], "--ttl"),
        (&["put", "a"], "- reads it from standard input"),
        (&["lease", "-o", "json"], "'metcd lease' requires a subcommand"),
    ] {
        let line = server.fails(2, typed);
        assert!(line.contains(expected) && !line.contains("Hunter2"), "{typed:?}: {line}");
    }
    // Spelling suggestions exclude commands that change data.
    for typed in ["dle", "dell", "ptu", "txm", "comapct", "imprt", "recovr"] {
        let line = server.fails(2, &[typed, "a"]);
        assert!(!line.contains("mean") && !line.contains("similar"), "{line}");
    }
    assert!(!server.fails(2, &["member", "remov", "1"]).contains("remove'"));
    for (line, expected) in [
        ("ping", "(did you mean 'health'? health)"),
        ("backup save", "metcd snapshot save FILE"),
        ("keys *", "ls"),
        ("ttl a", "which names the lease, then lease show ID)"),
    ] {
        let done = server.metcd_with(&["shell"], line.as_bytes());
        assert!(done.code == 2 && done.stderr.contains(expected), "{line}: {}", done.stderr);
    }
    assert_eq!(server.ok(&["ls", "--values"]), "a\t1\n");
}

#[test]
fn missing_key_error_suggests_a_similar_key() {
    let server = Server::start();
    server.ok(&["put", "dos\r", "1"]);
    server.ok(&["put", "/config/a", "1"]);
    server.ok(&["put", "b", "1"]);
    let expected = |args: &[&str]| server.fails(3, args);
    assert_eq!(expected(&["get", "b\r"]), "metcd: no such key: $'b\\r' (did you mean b?)\n");
    assert_eq!(expected(&["get", "dos"]), "metcd: no such key: dos (did you mean $'dos\\r'?)\n");
    assert_eq!(expected(&["del", "b "]), "metcd: no such key: 'b ' (did you mean b?)\n");
    assert_eq!(
        expected(&["get", "config/a"]),
        "metcd: no such key: config/a (did you mean /config/a?)\n"
    );
    assert_eq!(expected(&["get", "/b"]), "metcd: no such key: /b (did you mean b?)\n");
    assert_eq!(expected(&["get", "c\u{200b}"]), "metcd: no such key: $'c\\xe2\\x80\\x8b'\n");
    // The quoted form is valid input.
    let done = server.metcd_with(&["shell"], b"get \"dos\\r\"\nget \"b\\u{200b}\"\n");
    assert_eq!((done.code, done.text().as_str()), (3, "1\n"), "{}", done.stderr);
    assert!(done.stderr.contains("key: \"b\\u{200b}\""), "{}", done.stderr);
}

#[test]
fn shell_stores_json_and_backslashes_verbatim() {
    let server = Server::start();
    for (typed, stored) in [
        (r#"{"a":1}"#, r#"{"a":1}"#),
        (
            r#"{"a": {"b c": [1, "it's # 1"]}, "d": "\"\\"}"#,
            r#"{"a": {"b c": [1, "it's # 1"]}, "d": "\"\\"}"#,
        ),
        (r#"["x", "y"] --ttl 10m"#, r#"["x", "y"]"#),
        (r#"{'a':1}"#, r#"{'a':1}"#),
        (r#"'{"a":1}'"#, r#"{"a":1}"#),
        (r#""a \"b\"""#, r#"a "b""#),
        (r"C:\dir\new", r"C:\dir\new"),
        (r#""\d+""#, r"\d+"),
        (r"a\ b", "a b"),
        ("[a", "[a"),
    ] {
        let done = server.metcd_with(&["shell"], format!("set cfg {typed}\n").as_bytes());
        assert_eq!((done.code, done.stderr.as_str()), (0, ""), "{typed}");
        assert_eq!(server.ok(&["get", "cfg"]), stored, "{typed}");
    }
    let txn = br#"txn {"then": [{"put": {"key": "t", "value": "a b"}}]} -o json # as it stands"#;
    let done = server.metcd_with(&["shell"], txn);
    assert!(done.code == 0 && done.text().starts_with("{\"revision\""), "{}", done.stderr);
    assert_eq!(server.ok(&["get", "t"]), "a b");
}

#[test]
fn deleting_all_keys_prints_an_undo_command() {
    let server = Server::start();
    server.put_each(&["a", "b/1", "b/2"], "1");
    let done = server.metcd(&["del", "--prefix", "", "--yes"]);
    assert_eq!((done.code, done.text().as_str()), (0, "deleted 3, revision 5\n"));
    let undo = "metcd restore --revision 4 --prefix '' --yes";
    assert!(done.stderr.lines().count() == 1 && done.stderr.contains(undo), "{}", done.stderr);
    // The suggested command works.
    let path = std::path::Path::new(env!("CARGO_BIN_EXE_metcd")).parent().unwrap();
    let mut shell = program("/bin/sh");
    shell.args(["-c", undo]).env("PATH", path).env("METCD_ENDPOINTS", &server.url);
    let undone = run(&mut shell, b"");
    let summary = "restored revision 4: 3 written, 0 deleted, 0 unchanged\n";
    assert_eq!((undone.code, undone.text().as_str()), (0, summary), "{}", undone.stderr);
    assert_eq!(server.ok(&["ls"]), "a\nb/1\nb/2\n");
    // The hint repeats `--endpoints`.
    let done = run(
        metcd()
            .args(TIMEOUT)
            .args(["--endpoints", &server.url, "del", "", "--prefix", "-y"]),
        b"",
    );
    let flag = format!("metcd restore --revision 6 --prefix '' --yes --endpoints {}", server.url);
    assert!(done.stderr.contains(&flag), "{}", done.stderr);
    // No hint if nothing was deleted.
    assert_eq!(server.ok(&["del", "--prefix", "", "--yes"]), "deleted 0, revision 7\n");
}

#[test]
fn deleting_all_keys_requires_confirmation_at_a_terminal() {
    let server = Server::start();
    let state = tempfile::tempdir().unwrap();
    let left = || server.ok(&["ls", "--count"]);
    for (response, keys) in [("\r", "2\n"), ("n\r", "2\n"), ("\x03", "2\n"), ("y\r", "0\n")] {
        server.ok(&["put", "a", "1"]);
        server.ok(&["put", "b", "1"]);
        let Some(mut terminal) = Terminal::open(&server, "del --prefix \"\"", state.path()) else {
            return;
        };
        terminal.shows("all 2 keys");
        terminal.types(response);
        let shown = terminal.end();
        assert_eq!(left(), keys, "{response:?}: {shown}");
        let expected = if keys == "0\n" {
            "metcd restore --revision"
        } else {
            "nothing was deleted"
        };
        assert!(shown.contains(expected), "{response:?}: {shown}");
    }
    server.ok(&["put", "a", "1"]);
    let mut shell = Terminal::open(&server, "shell", state.path()).unwrap();
    shell.shows("metcd> ");
    shell.types("del --prefix ''\r");
    shell.shows("all 1 key");
    shell.types("n\r");
    shell.shows("nothing was deleted");
    shell.shows("metcd> ");
    assert_eq!(left(), "1\n");
    shell.types("del --prefix '' --yes\r");
    shell.shows("metcd restore --revision");
    assert_eq!(left(), "0\n");
}
