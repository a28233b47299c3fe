//! `metcd register`.

use serde_json::Value;

use super::{IDLE, Member, Secured, Service};
use crate::support::{Server, run, until};

/// Registers `app/up` for a program that logs its start.
fn registered(command: std::process::Command, value: &str, flags: &[&str]) -> Service {
    let script = format!("echo start >>events; {IDLE}");
    let service = Service::start(
        command,
        &[&["register", "app/up", value], flags, &["--", "sh", "-c", &script]].concat(),
    );
    service.reaches("events", "start\n");
    service
}

fn has_value(server: &Server, value: &str) {
    until(&format!("the value is {value:?}"), || {
        server.metcd(&["get", "app/up"]).text() == value
    });
}

fn stored(server: &Server) -> Value {
    server.json(&["get", "app/up"])
}

/// Asserts that the first program has run until now.
fn ends_by_request(mut service: Service) {
    assert_eq!((service.terminate(), service.read("events").as_str()), (Some(143), "start\n"));
}

#[test]
fn the_key_follows_a_check_that_flaps() {
    let server = Server::start();
    // Only a revocation can delete the key in time.
    let service = registered(server.command(), "a", &["--ttl", "1h", "--check", "echo output; test -e healthy"]);
    service.logs("the check failed with exit code 1");
    server.fails_with(3, &["log", "--prefix", "app/"], "no history");
    for _ in 0..2 {
        service.set("healthy", true);
        has_value(&server, "a");
        service.set("healthy", false);
        has_value(&server, "");
        assert_eq!(server.ok(&["lease", "list"]), "");
    }
    assert_eq!(service.read("log").matches("the check failed").count(), 3);
    ends_by_request(service);
    server.fails_with(2, &["register", "k", "v", "--check", " "], "--check is empty");
}

#[test]
fn a_check_that_hangs_has_failed_and_is_killed_without_the_program() {
    let server = Server::start();
    // `timeout` creates its own process group.
    let check = format!("rm hang 2>/dev/null || {{ test -e healthy; exit; }}; exec 9>held; flock 9; timeout 1h sh -c '{IDLE}'; true");
    let orphan = format!("until [ ! -e healthy ]; do sleep 0.05; done; exec 9>orphan; flock 9; setsid --fork sh -c '{IDLE}'");
    let script = format!("touch healthy; ({orphan}); echo start >>events; {IDLE}");
    let args = [
        "register", "app/up", "a", "--ttl", "3s", "--check", &check, "--", "sh", "-c", &script,
    ];
    let service = Service::start(server.command(), &args);
    has_value(&server, "a");
    service.set("hang", true);
    until("the check hangs", || !service.dir.path().join("hang").exists());
    service.set("healthy", false);
    service.logs("has not finished");
    has_value(&server, "");
    until("the check is killed", || !service.holds("held"));
    service.reaches("events", "start\n");
    assert!(service.holds("orphan"), "an orphan of the program is no part of the check");
    service.set("healthy", true);
    has_value(&server, "a");
    ends_by_request(service);
}

#[test]
fn a_check_leaves_no_processes() {
    let server = Server::start();
    let check = format!("exec 9>held; flock 9; sh -c '{IDLE}' & echo >>checks; [ ! -e hang ] || {{ echo >hangs; wait; }}");
    for signal in ["TERM", "KILL"] {
        let mut service = Service::start(server.command(), &["register", "app/up", "a", "--ttl", "1h", "--check", &check]);
        until("the second check gets the lock", || service.read("checks").len() >= 2);
        service.set("hang", true);
        service.reaches("hangs", "\n");
        service.process.signal(signal);
        assert_eq!(service.process.end().success(), signal == "TERM");
        until("the check is stopped", || !service.holds("held"));
    }
}

#[test]
fn a_slow_check_does_not_delay_the_renewals() {
    let server = Server::start();
    // The second check ends only when the remaining TTL has grown.
    let remaining = r#"$M --timeout 60s lease show $(cat lease) -o json | sed 's/.*"remaining":\([0-9]*\).*/\1/'"#;
    let wait = format!("old=99; while new=$({remaining}); [ $new -le $old ]; do old=$new; sleep 0.2; done; echo >renewed");
    let check = format!("[ -s lease ] || exit 0; {wait}");
    let service = registered(server.command(), "a", &["--ttl", "15s", "--check", &check]);
    has_value(&server, "a");
    let before = stored(&server);
    std::fs::write(service.dir.path().join("lease"), before["lease"].as_str().unwrap()).unwrap();
    service.reaches("renewed", "\n");
    assert_eq!(stored(&server), before);
}

#[test]
fn the_key_returns_after_changes_of_other_clients() {
    let server = Server::start();
    let service = registered(server.command(), "a", &["--ttl", "1h"]);
    has_value(&server, "a");
    let lease = stored(&server)["lease"].as_str().unwrap().to_owned();
    for change in [
        &["del", "app/up"][..],
        &["put", "app/up", "permanent"],
        &["put", "app/up", "b", "--lease", &lease],
        &["lease", "revoke", &lease],
    ] {
        assert_eq!(server.metcd(change).code, 0);
        has_value(&server, "a");
        assert!(stored(&server)["lease"].is_string());
    }
    ends_by_request(service);
    assert_eq!(server.ok(&["ls"]) + &server.ok(&["lease", "list"]), "");
}

#[test]
fn a_permanent_key_is_not_taken_over() {
    let server = Server::start();
    server.ok(&["put", "app/up", "setting"]);
    let before = stored(&server);
    server.fails_with(2, &["register", "app/up", "a", "--", "sleep", "3600"], "is a permanent key");
    assert_eq!((stored(&server), server.ok(&["lease", "list"])), (before, String::new()));
    server.ok(&["del", "app/up"]);
    let service = registered(server.command(), "a", &[]);
    has_value(&server, "a");
    ends_by_request(service);
}

#[test]
fn the_key_returns_after_an_outage_also_at_the_start() {
    let mut member = Member::start();
    member.server.kill();
    let service = registered(member.server.command(), "a", &["--ttl", "1h"]);
    service.logs("cannot register app/up, retrying");
    for data in ["first", "second"] {
        member.resume(data);
        has_value(&member.server, "a");
        member.server.kill();
    }
    ends_by_request(service);
}

#[test]
fn a_check_that_fails_during_an_outage_deletes_the_key_afterwards() {
    let mut member = Member::start();
    let service = registered(member.server.command(), "a", &["--ttl", "1h", "--check", "test ! -e ill"]);
    has_value(&member.server, "a");
    member.server.kill();
    service.set("ill", true);
    service.logs("cannot delete app/up, retrying");
    member.resume("first");
    has_value(&member.server, "");
}

#[test]
fn a_newer_instance_takes_over_and_keeps_the_key() {
    let server = Server::start();
    let instance = |value| {
        let service = registered(server.command(), value, &["--ttl", "1h"]);
        has_value(&server, value);
        service
    };
    let (first, second) = (instance("first"), instance("second"));
    first.logs("another instance has app/up");
    let before = stored(&server);
    assert_eq!(before["version"], 2);
    ends_by_request(first);
    assert_eq!(stored(&server), before);
    // A rollback ends the newer instance.
    ends_by_request(instance("third"));
    has_value(&server, "second");
    ends_by_request(second);
}

#[test]
fn the_key_is_deleted_before_the_program_is_stopped() {
    let server = Server::start();
    let script = format!("trap '$M --timeout 60s ls --count >events; exit 0' TERM; echo start >events; {IDLE}");
    let start = |command| {
        let args = ["register", "app/up", "a", "--ttl", "1h", "--grace", "1h", "--", "sh", "-c", &script];
        let service = Service::start(command, &args);
        service.reaches("events", "start\n");
        has_value(&server, "a");
        service
    };
    let mut service = start(server.command());
    assert_eq!((service.terminate(), service.read("events").as_str()), (Some(0), "0\n"));

    let mut service = registered(server.command(), "b", &["--ttl", "1h", "--timeout", "1h"]);
    has_value(&server, "b");
    server.pause();
    assert_eq!(service.terminate(), Some(143));
    service.logs("cannot delete app/up, which expires");
}

#[test]
fn a_rejection_ends_only_a_registration_that_never_existed() {
    // Without the permission to read, the key cannot be watched.
    for access in ["readwrite", "write"] {
        let secured = Secured::start(access);
        run(secured.as_user().args(["register", "other", "a", "--", "sleep", "3600"]), b"").reports(1, &["permission_denied"]);
        let service = registered(secured.as_user(), "a", &["--ttl", "6s"]);
        let exists = || secured.as_root("ls") == "app/up\n";
        until("the key exists", exists);
        secured.as_root("user revoke app app");
        secured.as_root("del --prefix app/ --yes");
        service.logs("permission_denied");
        secured.as_root("user grant app app");
        until("the key returns", exists);
        ends_by_request(service);
    }
}
