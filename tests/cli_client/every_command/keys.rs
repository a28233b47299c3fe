//! The commands for keys and their history.

use super::{Case, FUTURE};

pub(super) const CASES: &[Case] = &[
    (
        "put",
        |stage| assert!(stage.ok(&["put", "put", "1"]).starts_with("revision ")),
        |stage| stage.fails(3, &["put", "put", "2", "--if-absent"], ""),
    ),
    (
        "get",
        |stage| assert_eq!(stage.ok(&["get", "stage/a"]), "3"),
        |stage| stage.fails(3, &["get", "missing"], "no such key"),
    ),
    (
        "del",
        |stage| {
            stage.ok(&["put", "del", "1"]);
            assert!(stage.ok(&["del", "del"]).starts_with("revision "));
        },
        |stage| stage.fails(3, &["del", "del"], "no such key"),
    ),
    (
        "ls",
        |stage| assert_eq!(stage.ok(&["ls", "stage/"]), "stage/a\n"),
        |stage| stage.fails(1, &["ls", "--revision", FUTURE], "(future_revision)"),
    ),
    (
        "watch",
        |stage| {
            let from = stage.revision.to_string();
            let seen = stage.ok(&["watch", "stage/a", "--from-revision", &from, "--count", "1"]);
            assert_eq!(seen, format!("{from}\tput\tstage/a\t3\n"));
        },
        |stage| stage.fails(1, &["watch", "stage/a", "--from-revision", "1"], "(compacted)"),
    ),
    (
        "mirror",
        |stage| {
            stage.ok(&["mirror", "--prefix=stage/", "--directory", &stage.path("mirror"), "--once"]);
            assert_eq!(std::fs::read_to_string(stage.path("mirror/a")).unwrap(), "3");
        },
        |stage| {
            stage.fails(
                1,
                &["mirror", "--prefix=stage/", "--directory", &stage.path("")],
                "no file of a mirror",
            )
        },
    ),
    (
        "log",
        |stage| {
            let done = stage.server().metcd(&["log", "stage/a", "-n", "1"]);
            assert_eq!(done.code, 0, "{}", done.stderr);
            let newest = done.text();
            let fields: Vec<&str> = newest.trim_end().split('\t').collect();
            assert_eq!(
                (fields[0], &fields[3..]),
                (&*stage.revision.to_string(), &["put", "stage/a", "3"][..])
            );
            let all = stage.server().metcd(&["log", "--prefix", "stage/"]);
            assert!(all.code == 0 && all.text().starts_with(&newest), "{}", all.stderr);
        },
        |stage| stage.fails(3, &["log", "stage/a "], "no history for 'stage/a ' (did you mean stage/a?)"),
    ),
    (
        "diff",
        |stage| {
            let before = (stage.revision - 1).to_string();
            let shown = stage.ok(&["diff", "stage/a", &before]);
            assert!(
                shown.starts_with("--- stage/a (revision") && shown.contains("\n-2") && shown.contains("\n+3"),
                "{shown}"
            );
        },
        |stage| stage.fails(1, &["diff", "stage/a", "1"], "(compacted)"),
    ),
    (
        "sync",
        |stage| {
            let done = stage.server().metcd_with(&["sync", "-", "--prefix=synced/"], br#"{"a":"1"}"#);
            assert!(done.text().contains("1 created"), "{}", done.stderr);
        },
        |stage| stage.fails(1, &["sync", "missing.env", "--prefix=synced/"], "cannot read"),
    ),
    (
        "revert",
        |stage| {
            let put = stage.ok(&["put", "reverted", "1"]);
            assert!(
                stage
                    .ok(&["revert", put.trim().trim_start_matches("revision ")])
                    .contains("1 deleted")
            );
        },
        |stage| stage.fails(1, &["revert", FUTURE], "(future_revision)"),
    ),
    (
        "restore",
        |stage| {
            let old = stage.ok(&["put", "restored", "old"]);
            stage.ok(&["del", "restored"]);
            stage.ok(&["restore", "restored", "--revision", old.trim().trim_start_matches("revision ")]);
            assert_eq!(stage.ok(&["get", "restored"]), "old");
        },
        |stage| {
            stage.fails(
                3,
                &["restore", "/stage/a", "--revision", &stage.revision.to_string()],
                "did you mean stage/a?",
            )
        },
    ),
    (
        "txn",
        |stage| {
            let txn = r#"{"compare":[{"key":"stage/a","target":"value","op":"=","value":"3"}],"then":[{"get":{"key":"stage/a"}}]}"#;
            let done = stage.ok(&["txn", txn]);
            assert!(done.starts_with("revision ") && done.contains(r#""value":"3""#), "{done}");
        },
        |stage| {
            let txn = r#"{"compare":[{"key":"stage/a","target":"value","op":"=","value":"4"}]}"#;
            stage.fails(3, &["txn", txn], "comparison failed");
        },
    ),
];
