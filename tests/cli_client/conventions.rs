//! Hints for the conventions of other tools, credentials from files, and messages of blocked locks.

use std::io::{BufRead as _, BufReader, Read};
use std::process::Stdio;

use metcd_harness::{assert_contains, metcd_path, not_tested, program, signal};
use serde_json::Value;

use crate::support::{Running, Server, free_port, marked_utf16, metcd, run};

fn first_line(pipe: &mut Option<impl Read>) -> String {
    BufReader::new(pipe.as_mut().unwrap()).lines().next().unwrap().unwrap()
}

fn spawn(server: &Server, args: &[&str]) -> Running {
    Running::spawn(server.command().args(args).stdout(Stdio::piped()).stderr(Stdio::piped()))
}

#[test]
fn at_sign_before_an_existing_file_causes_a_hint() {
    let server = Server::start();
    let file = tempfile::NamedTempFile::new().unwrap();
    let value = format!("@{}", file.path().display());
    for (value, hint) in [("@-", "`metcd put a -`"), (&value, "`metcd put a - < /")] {
        let done = server.metcd(&["put", "a", value]);
        done.reports(0, &[hint]);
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
fn dash_after_the_separator_and_a_key_is_a_value_without_input() {
    let server = Server::start();
    let empty = tempfile::tempfile().unwrap();
    for (key, stdin) in [("null", Stdio::null()), ("file", empty.into())] {
        let done = server.command().args(["put", "--", key, "-"]).stdin(stdin).output().unwrap();
        assert!(done.status.success() && done.stderr.is_empty(), "{done:?}");
    }
    assert!(server.metcd(&["put", "--", "pipe", "-"]).stderr.contains("the value is a dash"));
    server.metcd_with(&["shell"], b"set -- shell -\n");
    server.ok(&["put", "plain", "-"]);
    assert_eq!(server.ok(&["ls", "--values"]), "file\t\nnull\t-\npipe\t-\nplain\t\nshell\t-\n");
}

#[test]
fn file_arguments_expand_a_tilde_and_explain_an_at_sign() {
    let (server, home) = (Server::start(), tempfile::tempdir().unwrap());
    std::fs::write(home.path().join("file"), "[").unwrap();
    let stderr = |args: &[&str]| run(server.command().env("HOME", home.path()).current_dir(&home).args(args), b"").stderr;
    for command in [&["import"][..], &["txn"], &["snapshot", "status"], &["status", "--cacert"]] {
        let error = stderr(&[command, &["@file"]].concat());
        assert!(error.ends_with("Omit the @: write file\n"), "{error}");
        assert!(!stderr(&[command, &["@absent"]].concat()).contains("Omit"));
    }
    assert!(stderr(&["import", "@-"]).ends_with("write -\n"));
    assert!(stderr(&["status", "--cacert=~/file"]).contains("no certificate"));
    let done = run(
        server
            .command()
            .env("HOME", home.path())
            .env("METCD_CACERT", "~/file")
            .arg("status"),
        b"",
    );
    assert!(done.stderr.contains("no certificate"), "{}", done.stderr);
}

#[test]
fn endless_input_is_rejected() {
    let server = Server::start();
    for (args, setting) in [
        (&["put", "k", "-"][..], "limits.max_value_bytes"),
        (&["txn"], "limits.max_request_bytes"),
    ] {
        let zeros = std::fs::File::open("/dev/zero").unwrap();
        let done = server.command().args(args).stdin(zeros).output().unwrap();
        assert!(
            done.status.code() == Some(1) && String::from_utf8_lossy(&done.stderr).contains(setting),
            "{done:?}"
        );
    }
}

#[test]
fn transaction_reaches_the_server_as_written() {
    let server = Server::start();
    let compare = r#"[{"key":"a","target":"version","op":"=","value":9}]"#;
    for repeated in [
        format!(r#"{{"compare":{compare},"compare":[],"then":[{{"put":{{"key":"a","value":"1"}}}}]}}"#),
        r#"{"then":[{"put":{"key":"b","key":"a","value":"1"}}]}"#.to_owned(),
    ] {
        assert!(server.fails(1, &["txn", &repeated]).contains("duplicate field"));
        assert_contains(
            &server.metcd_with(&["shell"], format!("txn {repeated}").as_bytes()).stderr,
            &["duplicate field"],
        );
    }
    assert_eq!(server.ok(&["ls"]), "");
    let misspelled = "\u{feff}{\r\n\"then\": [\r\n{\"put\": {\"key\": \"a\", \"vaule\": \"1\"}}\r\n]}\r\n";
    let error = server.metcd_with(&["txn"], misspelled.as_bytes()).stderr;
    assert!(error.contains("line 3"), "{error}");
}

#[test]
fn revoking_a_role_that_the_user_lacks_is_reported() {
    let server = Server::start();
    server.ok(&["user", "add", "alice", "--role", "backup"]);
    server.fails_with(3, &["user", "revoke", "alice", "bakcup"], "role bakcup does not exist");
    server.fails_with(0, &["user", "revoke", "alice", "monitor"], "nothing was revoked");
    assert_eq!(server.ok(&["user", "revoke", "alice", "backup"]), "alice\n");
}

#[test]
fn lease_show_distinguishes_a_binary_key_from_its_base64() {
    let server = Server::start();
    let lease = server.ok(&["lease", "grant", "1h"]);
    let script = format!("set \"\\xff\\xfe\\xfd\" v --lease {lease}set //79 v --lease {lease}");
    server.metcd_with(&["shell"], script.as_bytes());
    assert!(server.ok(&["lease", "show", lease.trim()]).ends_with("\n//79\n\\xff\\xfe\\xfd\n"));
}

#[test]
fn diff_of_two_long_values_without_common_lines_is_complete() {
    let server = Server::start();
    for end in ["\n", "\r\n"] {
        let value: String = (0..50_000).map(|line| format!("{line}{end}")).collect();
        assert_eq!(server.metcd_with(&["put", "k", "-"], value.as_bytes()).code, 0);
    }
    let diff = server.ok(&["diff", "k", "2"]);
    let count = |sign: char| diff.lines().skip(2).filter(|line| line.starts_with(sign)).count();
    assert_eq!((count('-'), count('+')), (50_000, 50_000));
}

#[test]
fn suggested_commands_work_as_printed_with_local_and_authentication() {
    let dir = tempfile::tempdir().unwrap();
    let (client, data) = (free_port(), dir.path().join("data"));
    let server = Server::with(client, free_port(), &["--data-dir", data.to_str().unwrap()]);
    server.ready();
    server.ok(&["auth", "enable"]);
    let config = format!("[node]\ndata_dir = \"data\"\n[listen]\nclient = \"127.0.0.1:{client}\"\n");
    std::fs::write(dir.path().join("my config"), &config).unwrap();
    let shell = |line: &str| {
        let script = format!("set -eo pipefail; metcd() {{ \"$0\" --timeout 60s \"$@\"; }}; {line}");
        run(program("bash").args(["-c", &script, metcd_path()]).current_dir(&dir), b"")
    };
    let local = |args: &str| shell(&format!("metcd --local='my config' {args}"));
    let follow = |args: &str, start: &str| {
        let stderr = local(args).stderr;
        let command = stderr.split_once(start).unwrap_or_else(|| panic!("{stderr}")).1;
        let done = shell(command.split('`').next().unwrap());
        assert_eq!(done.code, 0, "{stderr}: {}", done.stderr);
    };
    follow("put --ttl 1h -- -k '@my config'", "run `");
    let stored: Value = serde_json::from_slice(&local("get -o json -- -k").stdout).unwrap();
    assert!(stored["value"] == config && stored["lease"].is_string(), "{stored}");
    local("put k v");
    follow("del --prefix '' --yes", "): ");
    assert_eq!(local("get k").text(), "v");
    follow("role revoke monitor k", "see `");
    local("put l/ff00000000000001 v --ttl 1h");
    follow("lock l --wait 0s -- true", "release it with `");
    assert_eq!(local("lock l --wait 0s -- true").code, 0);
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
    assert_contains(
        &list,
        &["read key 'app/*'", "read key app/", "read prefix 'app/*'", "write prefix app/"],
    );
}

#[test]
fn byte_order_mark_is_not_part_of_a_password_or_token() {
    let server = Server::start();
    let added = server.metcd_with(&["user", "add", "alice", "--password"], "\u{feff}first password\r\n".as_bytes());
    assert_eq!(added.code, 0, "{}", added.stderr);
    server.ok(&["auth", "enable"]);
    let token = format!("\u{feff}{}", server.metcd_with(&["login", "alice"], b"first password").text());
    let both = marked_utf16("first password\r\nnext password\r\n");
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
    done.reports(1, &["admin-token"]);
}

#[test]
fn blocked_lock_reports_holder_acquisition_time_and_release_command() {
    let server = Server::start();
    let try_once = ["lock", "l", "--wait", "0s", "--", "true"];
    server.ok(&try_once);
    let value_of = |process: &Running| {
        let list = server.ok(&["ls", "l/", "--values"]);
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

/// Like macOS, the mount namespace of the holder has no `/proc`.
#[test]
fn lock_without_proc_names_its_host_and_respects_nohup() {
    const SCRIPT: &str = r#"mount -t tmpfs empty /proc && exec "$@""#;
    let without_proc = |launcher: &str| {
        let mut command = program("unshare");
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
        command.args(["--map-root-user", "--mount", "sh", "-c", SCRIPT, "sh", launcher]);
        command
    };
    let host = run(without_proc("uname").arg("-n"), b"");
    if host.code != 0 {
        not_tested("a lock without /proc. It needs `unshare -rm`");
        return;
    }
    let server = Server::start();
    // SIGHUP releases the lock, except under `nohup`.
    for (launcher, wait, code) in [("env", "30s", 0), ("nohup", "1s", 3)] {
        let mut command = without_proc(launcher);
        command.args([metcd_path(), "--timeout=60s", "lock", "l", "--ttl", "1h"]);
        command.env("METCD_ENDPOINTS", &server.url).stdin(Stdio::null());
        let mut holder = Running::spawn(command.stdout(Stdio::piped()).stderr(Stdio::null()));
        first_line(&mut holder.0.stdout);
        let error = server.fails(3, &["lock", "l", "--wait", "0s", "--", "true"]);
        assert!(error.contains(&format!("on host {} since", host.text().trim())), "{error}");
        assert!(signal(holder.0.id(), "HUP"));
        let waiter = server.metcd(&["lock", "l", "--wait", wait, "--", "true"]);
        assert_eq!(waiter.code, code, "{launcher}: {}", waiter.stderr);
    }
}

#[test]
fn blocked_candidate_reports_the_leader() {
    let server = Server::start();
    let mut leader = spawn(&server, &["elect", "e", "alpha", "--wait", "0", "--ttl", "1h"]);
    first_line(&mut leader.0.stdout);
    let error = server.fails(3, &["elect", "e", "beta", "--wait", "0s"]);
    assert_contains(&error, &["held by alpha, a candidate since", "metcd lease revoke"]);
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

#[test]
fn the_flags_of_a_wrapper_cause_only_a_warning() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    for (line, warnings) in [
        ("snapshot save backup.snap", 0),
        ("snapshot restore backup.snap --data-dir restored", 1),
        ("cert secret", 1),
        ("version", 1),
    ] {
        let mut wrapper = metcd();
        wrapper.args(["--endpoints", &server.url]).args(line.split(' ')).current_dir(&dir);
        if warnings == 0 {
            wrapper.args(crate::support::TIMEOUT);
        }
        let done = run(&mut wrapper, b"");
        let found = done.stderr.matches("--endpoints has no effect").count();
        assert_eq!((done.code, found), (0, warnings), "{line}: {}", done.stderr);
    }
    let flags = "--endpoints a --cacert ca.pem --cert cert.pem --key key.pem --timeout 1m --output json";
    for (line, code) in [
        ("cert new secure --member 1=127.0.0.1", 0),
        ("cert secret", 0),
        ("config check secure/member1/metcd.toml", 0),
        ("recover --force-new-cluster --data-dir restored", 0),
        // The log is missing, which is no usage error.
        ("wal verify absent", 1),
        ("wal dump absent", 2),
        ("config show", 2),
        ("serve", 2),
    ] {
        let done = run(metcd().args(flags.split(' ')).args(line.split(' ')).current_dir(&dir), b"");
        assert_eq!(done.code, code, "{line}: {}", done.stderr);
    }
}
