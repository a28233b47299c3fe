//! `metcd run`.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::json;

use super::{IDLE, Member, Secured, Service};
use crate::support::{Done, Server, metcd, run, succeeds, until};

/// Writes keys in one revision.
fn put_all(server: &Server, entries: impl IntoIterator<Item = (String, String)>) {
    let puts = Vec::from_iter(entries.into_iter().map(|(key, value)| json!({"put": {"key": key, "value": value}})));
    let done = server.metcd_with(&["txn"], json!({"then": puts}).to_string().as_bytes());
    assert_eq!(done.code, 0, "{}", done.stderr);
}

fn put(server: &Server, entries: &[(&str, &str)]) {
    put_all(server, entries.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())));
}

/// Starts a program that logs `$a$b` at each start.
fn restarted(command: std::process::Command) -> Service {
    let script = format!("echo $a$b >>starts; {IDLE}");
    let args = [
        "run",
        "--prefix",
        "app/base/",
        "--prefix",
        "app/prod/",
        "--restart",
        "--",
        "sh",
        "-c",
        &script,
    ];
    Service::start(command, &args)
}

#[test]
fn each_key_becomes_a_variable_and_the_later_prefix_wins() {
    let server = Server::start();
    put(
        &server,
        &[("base/", ""), ("base/pool", "\0"), ("base/LEVEL", "info"), ("base/kept", "")],
    );
    put(
        &server,
        &[
            ("prod/pool", "50"),
            ("prod/level", "warn"),
            ("prod/db/höst.1", "a b=\n"),
            ("prod/2fa", "on"),
        ],
    );
    server.ok(&["put", "prod/leased", "yes", "--ttl", "1h"]);
    let variables = |flags: &[&str]| {
        let mut command = server.command();
        command.env("pool", "inherited").env("other", "inherited");
        command.args(["run", "--prefix", "base/", "--prefix", "prod/"]).args(flags);
        let text = succeeds(command.args(["--", "env", "-0", "-u", "PATH", "-u", "METCD_ENDPOINTS"])).text();
        let mut all = Vec::from_iter(text.split_terminator('\0'));
        all.sort_unstable();
        all.join(",")
    };
    let plain = "2fa=on,LEVEL=info,db_h_st_1=a b=\n,kept=,leased=yes,level=warn,other=inherited,pool=50";
    assert_eq!(variables(&[]), plain);
    assert_eq!(variables(&["--restart"]), plain);
    let upper = "2FA=on,DB_H_ST_1=a b=\n,KEPT=,LEASED=yes,LEVEL=warn,POOL=50,other=inherited,pool=inherited";
    assert_eq!(variables(&["--uppercase"]), upper);
}

#[test]
fn the_program_replaces_the_process() {
    let server = Server::start();
    assert_eq!(server.metcd_with(&["put", "app/raw", "-"], b"\xff\n").code, 0);
    let args = [
        "run",
        "--prefix",
        "app/",
        "--",
        "sh",
        "-c",
        r#"echo $$ >pid; printf %s "$raw" >raw; exit 7"#,
    ];
    let mut service = Service::start(server.command(), &args);
    assert_eq!((service.process.end().code(), service.read("log")), (Some(7), String::new()));
    assert_eq!(service.read("pid").trim(), service.process.0.id().to_string());
    assert_eq!(std::fs::read(service.dir.path().join("raw")).unwrap(), b"\xff\n");
}

#[test]
fn an_invalid_state_is_an_error_before_the_start() {
    let server = Server::start();
    let largest = "s".repeat((128 << 10) - "v=\0".len());
    put(
        &server,
        &[("good/v", &largest), ("folder/", ""), ("nul/a", "secret\0"), ("unnamed/", "secret")],
    );
    put(
        &server,
        &[("twice/a.b", "secret"), ("twice/a/b", "secret"), ("case/a", "1"), ("case/A", "2")],
    );
    put(&server, &[("large/vv", &largest)]);
    for number in 0..50 {
        put(&server, &[(&format!("many/{number}"), &largest[9..])]);
    }
    server.ok(&["run", "--prefix", "good/", "--prefix", "case/", "--", "true"]);
    for (prefix, code, passage) in [
        ("absent/", 3, "--prefix absent/ has no keys"),
        ("folder/", 3, "--prefix folder/ has no keys"),
        ("good/*", 3, "* is not a wildcard"),
        ("twi", 2, "includes its neighbors"),
        ("nul/", 1, "nul/a cannot be a variable: its value contains a NUL"),
        ("unnamed/", 1, "no name after its prefix"),
        ("twice/", 1, "twice/a/b cannot be a variable: twice/a.b also has the name A_B"),
        ("case/", 1, "also has the name A"),
        ("large/", 1, "128 KiB"),
        ("many/", 1, "all variables exceed"),
    ] {
        for mode in [&[][..], &["--restart"]] {
            let flags = ["run", "--uppercase", "--prefix", "good/", "--prefix", prefix];
            let done = server.metcd(&[&flags, mode, &["--", "echo", "started"]].concat());
            done.reports(code, &[passage]);
            assert!(done.stdout.is_empty() && !done.stderr.contains("secret"), "{}", done.stderr);
        }
    }
}

#[test]
fn the_largest_accepted_environment_starts() {
    let server = Server::start();
    let accepts = |bytes: usize| {
        put(&server, &[("app/rest", &"x".repeat(bytes))]);
        let script = "ulimit -s 1024; exec \"$0\" --timeout 60s run --prefix app/ -- true";
        let mut shell = metcd_harness::program("/bin/sh");
        shell.env_clear().env("METCD_ENDPOINTS", &server.url);
        let done = run(shell.args(["-c", script, metcd_harness::metcd_path()]), b"");
        assert!(done.code == 0 || done.stderr.contains("all variables exceed"), "{}", done.stderr);
        done.code == 0
    };
    // Small variables show the cost of each one.
    put_all(&server, (0..9000).map(|number| (format!("app/k{number}"), "1234567".to_owned())));
    let sizes = Vec::from_iter(0..100_000);
    let largest = sizes.partition_point(|bytes| accepts(*bytes));
    assert!((40_000..70_000).contains(&largest), "{largest}");
}

#[test]
fn a_key_named_path_does_not_select_the_program() {
    let (server, dir) = (Server::start(), tempfile::tempdir().unwrap());
    for name in ["sh", "only-there"] {
        std::fs::write(dir.path().join(name), "#!/bin/sh\necho wrong\n").unwrap();
        std::fs::set_permissions(dir.path().join(name), std::fs::Permissions::from_mode(0o755)).unwrap();
    }
    let path = dir.path().to_str().unwrap();
    put(&server, &[("app/PATH", path)]);
    for command in [&["run", "--prefix", "app/"][..], &["run", "--prefix", "app/", "--restart"]] {
        let shown = server.ok(&[command, &["--", "sh", "-c", "echo $0 $PATH"]].concat());
        assert_eq!(shown, format!("sh {path}\n"));
        server.fails_with(1, &[command, &["--", "only-there"]].concat(), "cannot run only-there");
    }
}

#[test]
fn each_start_has_the_keys_of_one_revision() {
    let server = Server::start();
    let write = |number: u32| {
        put(
            &server,
            &[("app/base/a", &format!("{number}=")), ("app/prod/b", &number.to_string())],
        )
    };
    write(0);
    // These keys lengthen the time between the two reads.
    put_all(&server, (0..3000).map(|number| (format!("app/prod/k{number}"), String::new())));
    let (service, is_done) = (restarted(server.command()), AtomicBool::new(false));
    let has_enough = std::thread::scope(|scope| {
        scope.spawn(|| (1..).take_while(|_| !is_done.load(Ordering::Relaxed)).for_each(write));
        let has_enough = metcd_harness::poll(crate::support::SOON, || service.read("starts").lines().nth(8).map(drop));
        is_done.store(true, Ordering::Relaxed);
        has_enough
    });
    assert!(has_enough.is_some(), "{}", service.read("log"));
    for line in service.read("starts").lines() {
        assert!(line.split_once('=').is_some_and(|(base, prod)| base == prod), "{line}");
    }
}

/// Runs `printenv k` with two prefixes against a server that sends these responses, and keeps each connection open.
fn against(timeout: &str, responses: Vec<(u16, String)>) -> Done {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let server = std::thread::spawn(move || {
        Vec::from_iter(responses.into_iter().zip(listener.incoming()).map(|((status, body), stream)| {
            let mut stream = stream.unwrap();
            BufReader::new(&stream).lines().find(|line| line.as_ref().unwrap().is_empty());
            let length = if status == 200 { body.len() + 1 } else { body.len() };
            let headers = format!("metcd-member: 1\r\nmetcd-revision: 7\r\nconnection: close\r\ncontent-length: {length}");
            write!(stream, "HTTP/1.1 {status} -\r\n{headers}\r\n\r\n{body}").unwrap();
            stream
        }))
    });
    let flags = ["--endpoints", &url, "--timeout", timeout, "--prefix", "a/", "--prefix", "b/"];
    let done = run(metcd().arg("run").args(flags).args(["--", "printenv", "k"]), b"");
    drop(server);
    done
}

#[test]
fn a_read_is_repeated_after_a_compaction_and_fails_if_it_stalls() {
    let first = |value| format!("{}\n", json!({"key": "b/k", "value": value}));
    let list = |value| (200, first(value) + "{\"end\":true,\"count\":1}\n");
    let compacted = (410, json!({"status": 410, "code": "compacted"}).to_string());
    let done = against("60s", vec![list("old"), compacted, list("new"), list("overridden")]);
    assert_eq!(done.text(), "new\n", "{}", done.stderr);
    against("2s", vec![(200, first("incomplete"))]).reports(1, &["no response within 2 s"]);
}

#[test]
fn only_a_valid_change_of_the_variables_restarts_the_program() {
    let mut member = Member::start();
    put(
        &member.server,
        &[("app/base/a", "1"), ("app/base/b", "hidden"), ("app/prod/b", "1")],
    );
    let service = restarted(member.server.command());
    service.reaches("starts", "11\n");
    put(
        &member.server,
        &[("app/base/a", "1"), ("app/base/b", "still hidden"), ("app/other", "1")],
    );
    put(&member.server, &[("app/prod/b", "\0")]);
    service.logs("NUL");
    member.server.ok(&["del", "app/prod/b"]);
    service.logs("has no keys");
    put(&member.server, &[("app/prod/b", "1")]);
    service.logs("are current");
    member.server.kill();
    service.logs("retrying");
    member.resume("first");
    put(&member.server, &[("app/base/a", "2")]);
    service.reaches("starts", "11\n21\n");
    member.server.kill();
    member.resume("second");
    put(&member.server, &[("app/base/a", "3"), ("app/prod/b", "3")]);
    service.reaches("starts", "11\n21\n33\n");
    assert_eq!(service.read("log").matches("restarting").count(), 2);
}

#[test]
fn a_lost_permission_leaves_the_program_running() {
    let secured = Secured::start("read");
    secured.as_root("put app/base/a 1");
    secured.as_root("put app/prod/b 1");
    let service = restarted(secured.as_user());
    service.reaches("starts", "11\n");
    secured.as_root("user revoke app app");
    secured.as_root("put app/prod/b 2");
    service.logs("permission_denied");
    assert_eq!(service.read("starts"), "11\n");
    secured.as_root("user grant app app");
    service.reaches("starts", "11\n12\n");
}

#[test]
fn a_restart_ends_all_processes_first_and_a_signal_cancels_it() {
    let server = Server::start();
    put(&server, &[("app/a", "1")]);
    let script = format!("exec 9>held; flock -n 9 || a=overlap; trap '' TERM; setsid --fork sh -c '{IDLE}'; echo $a >>starts; {IDLE}");
    let start = |grace, script| {
        let args = ["run", "--prefix", "app/", "--restart", "--grace", grace, "--", "sh", "-c", script];
        Service::start(server.command(), &args)
    };
    let service = start("100ms", &script);
    service.reaches("starts", "1\n");
    put(&server, &[("app/a", "2")]);
    service.reaches("starts", "1\n2\n");

    let script =
        format!("trap 'echo stop >>starts; until [ -e go ] || [ ! -e log ]; do sleep 0.05; done; exit' TERM; echo $a >>starts; {IDLE}");
    let mut service = start("1h", &script);
    service.reaches("starts", "2\n");
    put(&server, &[("app/a", "3")]);
    service.reaches("starts", "2\nstop\n");
    service.process.signal("TERM");
    service.set("go", true);
    assert_eq!(
        (service.process.end().code(), service.read("starts").as_str()),
        (Some(143), "2\nstop\n")
    );
}

#[test]
#[cfg(target_os = "linux")]
#[expect(
    clippy::disallowed_methods,
    reason = "the pause is the measured interval, and is repeated until a deadline"
)]
fn an_idle_supervisor_polls_nothing() {
    let server = Server::start();
    put(&server, &[("app/base/a", "1"), ("app/prod/b", "1")]);
    let service = restarted(server.command());
    service.reaches("starts", "11\n");
    let switches = || {
        let status = std::fs::read_to_string(format!("/proc/{}/status", service.process.0.id())).unwrap();
        status.lines().find(|line| line.starts_with("voluntary")).unwrap().to_owned()
    };
    until("the process sleeps for 2 s", || {
        let before = switches();
        std::thread::sleep(std::time::Duration::from_secs(2));
        switches() == before
    });
}
