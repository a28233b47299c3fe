//! Hints for the conventions of other tools, credentials from files, and messages of blocked locks.

use std::io::{BufRead as _, BufReader, Read};
use std::process::Stdio;

use serde_json::Value;

use crate::support::{Running, Server, metcd, run};

fn first_line(pipe: &mut Option<impl Read>) -> String {
    BufReader::new(pipe.as_mut().unwrap()).lines().next().unwrap().unwrap()
}

fn spawn(server: &Server, args: &[&str]) -> Running {
    Running(
        server
            .command()
            .args(args)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap(),
    )
}

#[test]
fn at_sign_before_an_existing_file_causes_a_hint() {
    let server = Server::start();
    let file = tempfile::NamedTempFile::new().unwrap();
    let value = format!("@{}", file.path().display());
    for (value, hint) in [("@-", "`metcd put a -`"), (&value, "`metcd put a - < /")] {
        let done = server.metcd(&["put", "a", value]);
        assert!(done.code == 0 && done.stderr.contains(hint), "{}", done.stderr);
        assert_eq!(server.ok(&["get", "a"]), value);
        server.ok(&["put", "a", "--", value]);
    }
    server.ok(&["put", "a", "@alice"]);
}

#[test]
fn dash_directly_after_the_separator_is_a_value() {
    let server = Server::start();
    server.metcd_with(&["put", "a", "--", "-"], b"input");
    server.metcd_with(&["put", "--", "-b", "-"], b"input");
    server.metcd_with(&["shell"], b"set c -- -\n");
    assert_eq!(server.ok(&["ls", "--values"]), "-b\tinput\na\t-\nc\t-\n");
}

#[test]
fn star_suggests_a_prefix_and_role_list_is_unambiguous() {
    let server = Server::start();
    server.ok(&["put", "app/a", "1"]);
    server.ok(&["role", "add", "r"]);
    for command in [
        "role grant r read app/*",
        "role grant r read app/",
        "role grant r read --prefix app/*",
        "get app/*",
        "get --prefix app/*",
        "del app/*",
        "del --prefix app/*",
        "ls app/**",
        "export app/*",
        "log app/*",
    ] {
        let stderr = server.metcd(&command.split(' ').collect::<Vec<_>>()).stderr;
        assert!(
            stderr.trim_end_matches([')', '\n']).ends_with("use --prefix app/"),
            "{command}: {stderr}"
        );
    }
    assert!(first_line(&mut spawn(&server, &["watch", "*"]).0.stderr).ends_with("--prefix ''"));
    server.ok(&["role", "grant", "r", "write", "--prefix", "app/"]);
    let list = server.ok(&["role", "list"]);
    for permission in ["read key 'app/*'", "read key app/", "read prefix 'app/*'", "write prefix app/"] {
        assert!(list.contains(permission), "{list}");
    }
}

#[test]
fn byte_order_mark_is_not_part_of_a_password_or_token() {
    let server = Server::start();
    let added = server.metcd_with(&["user", "add", "alice", "--password"], "\u{feff}first password\r\n".as_bytes());
    assert_eq!(added.code, 0, "{}", added.stderr);
    server.ok(&["auth", "enable"]);
    let token = format!("\u{feff}{}", server.metcd_with(&["login", "alice"], b"first password").text());
    let both: Vec<u8> = "\u{feff}first password\r\nnext password\r\n"
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    let changed = run(server.command().env("METCD_TOKEN", token).args(["user", "password"]), &both);
    assert_eq!(changed.code, 0, "{}", changed.stderr);
    assert_eq!(server.metcd_with(&["login", "alice"], b"next password").code, 0);
}

#[test]
fn capped_token_ttl_causes_a_warning() {
    let server = Server::start();
    let new = |token: &str, args: &[&str]| run(server.command().env("METCD_TOKEN", token).args(["token", "new"]).args(args), b"");
    let parent = new(&server.ok(&["auth", "enable"]), &["--ttl", "1h"]);
    assert_eq!(parent.stderr, "");
    for args in [&[][..], &["--ttl", "2h"]] {
        let stderr = new(&parent.text(), args).stderr;
        assert!(stderr.contains("metcd --local token new root"), "{stderr}");
    }
}

#[test]
fn local_reports_a_missing_admin_token() {
    let server = Server::start();
    server.ok(&["auth", "enable"]);
    let dir = tempfile::tempdir().unwrap();
    let config = format!("[listen]\nclient = \"{}\"\n", server.url.trim_start_matches("http://"));
    std::fs::write(dir.path().join("c.toml"), config).unwrap();
    let done = run(
        metcd()
            .args(["--local=c.toml", "--timeout=60s", "token", "new", "root"])
            .current_dir(&dir),
        b"",
    );
    assert!(done.code == 1 && done.stderr.contains("admin-token"), "{}", done.stderr);
}

#[test]
fn blocked_lock_reports_holder_acquisition_time_and_release_command() {
    let server = Server::start();
    let try_once = ["lock", "l", "--wait", "0s", "--", "true"];
    server.ok(&try_once);
    let value_of = |process: &Running| {
        let list = server.ok(&["ls", "lock/", "--values"]);
        let mut values = list
            .lines()
            .map(|line| serde_json::from_str::<Value>(line.split_once('\t').unwrap().1).unwrap());
        values.find(|value| value["pid"] == process.0.id()).unwrap()
    };
    let description =
        |value: &Value| format!("process {} on host {} since {}", value["pid"], value["host"], value["since"]).replace('"', "");

    let mut first = spawn(&server, &["lock", "l", "--ttl", "1h"]);
    first_line(&mut first.0.stdout);
    let crashed = description(&value_of(&first));
    drop(first);
    let mut second = spawn(&server, &["lock", "l", "--ttl", "1h"]);
    assert!(first_line(&mut second.0.stderr).contains(&crashed));
    let queued = value_of(&second);
    let error = server.fails(3, &try_once);
    assert!(error.contains(&crashed), "{error}");

    let release: Vec<&str> = error.split('`').nth(1).unwrap().split(' ').skip(1).collect();
    server.ok(&release);
    first_line(&mut second.0.stdout);
    // The second process printed its report after waiting for at least one second.
    let acquired = value_of(&second);
    assert_ne!(acquired["since"], queued["since"]);
    assert!(server.fails(3, &try_once).contains(&description(&acquired)));
}

#[test]
fn blocked_candidate_reports_the_leader() {
    let server = Server::start();
    let mut leader = spawn(&server, &["elect", "e", "alpha", "--wait", "0", "--ttl", "1h"]);
    first_line(&mut leader.0.stdout);
    let error = server.fails(3, &["elect", "e", "beta", "--wait", "0s"]);
    assert!(
        error.contains("held by alpha, a candidate since") && error.contains("metcd lease revoke"),
        "{error}"
    );
}

#[test]
fn quoted_list_variables_are_accepted() {
    let show = |list: &str| run(metcd().args(["config", "show", "--id=1"]).env("METCD__CLUSTER__MEMBERS", list), b"").text();
    let (a, b) = ("1=http://127.0.0.1:3380", "2=http://127.0.0.1:4380");
    let expected = show(&format!("{a},{b}"));
    assert!(expected.contains("4380"));
    for list in [
        format!("\"{a},{b}\""),
        format!("'{a},{b}'"),
        format!("\"{a}\",\"{b}\""),
        format!("'[\"{a}\",\"{b}\"]'"),
    ] {
        assert_eq!(show(&list), expected, "{list}");
    }
}
