//! With `--initial`, the command of a watch reaches the current state.

use super::{Host, deploy};
use crate::support::{Running, Server, until};

/// Appends the input of each successful run to `runs`. A run fails for the value `bad`, and once if the file `busy` exists.
const SCRIPT: &str = r#"
    case $1 in
    --batch) input=$(sed -E 's/^\{"type":"([a-z]+)","kv":\{"key":"app.([a-z]+)"(,"value":"([a-z0-9]*)")?.*/\1 \2=\4/' | paste -sd ,) ;;
    *) input=${METCD_KEY#app/}=$(cat) ;;
    esac
    while [ -e hold ]; do touch held; sleep 0.05; done
    case $input in *bad*) exit 7 ;; esac
    if rm busy 2>/dev/null; then exit 7; fi
    echo $METCD_EVENT $input >>runs"#;

fn watch(server: &Server, host: &Host, flags: &[&str]) -> Running {
    let mut command = server.command();
    command.args(["watch", "--prefix", "app/"]).args(flags);
    host.spawn(command.args(["--", "sh", "-c", SCRIPT, "sh"]).args(flags))
}

#[test]
fn a_batch_runs_for_an_empty_state_and_repeats_a_failed_change() {
    let (server, host) = (Server::start(), Host::new());
    host.touch("busy");
    let _watch = watch(&server, &host, &["--batch", "--initial"]);
    host.has("runs", "state\n");
    host.logs("exit code 7 for revision 1");
    host.touch("busy");
    deploy(&server, [("a", "1")]);
    host.has("runs", "state\nchange put a=1\n");
}

#[test]
fn a_corrected_value_replaces_a_rejected_one_in_a_batch() {
    let (server, host) = (Server::start(), Host::new());
    deploy(&server, [("a", "1"), ("b", "bad")]);
    let _watch = watch(&server, &host, &["--batch", "--initial"]);
    host.logs("for revision 2");
    server.ok(&["del", "app/b"]);
    // The failed run can have stored `b`.
    host.has("runs", "state put a=1\nchange delete b=\n");
    deploy(&server, [("a", "bad"), ("b", "2")]);
    host.logs("for revision 4");
    server.ok(&["del", "app/a"]);
    host.has("runs", "state put a=1\nchange delete b=\nchange put b=2,delete a=\n");
}

#[test]
fn a_batch_of_deletions_is_no_state() {
    let (server, host) = (Server::start(), Host::new());
    let _watch = watch(&server, &host, &["--batch", "--initial", "--only=delete"]);
    until("the command runs", || {
        deploy(&server, [("a", "1")]);
        server.ok(&["del", "app/a"]);
        host.read("runs").contains('\n')
    });
    assert!(host.read("runs").starts_with("change delete a="), "{}", host.read("runs"));
}

#[test]
fn a_failed_event_is_repeated_before_later_events() {
    let (server, host) = (Server::start(), Host::new());
    deploy(&server, [("a", "1"), ("b", "1")]);
    host.touch("busy");
    host.touch("hold");
    let mut watch = watch(&server, &host, &["--initial", "--count=3"]);
    until("the command runs", || host.path("held").exists());
    deploy(&server, [("a", "2")]);
    std::fs::remove_file(host.path("hold")).unwrap();
    assert!(watch.end().success());
    assert_eq!(host.read("runs"), "put a=1\nput b=1\nput a=2\n");
}

#[test]
fn a_rejected_event_blocks_neither_other_keys_nor_its_correction() {
    let (server, host) = (Server::start(), Host::new());
    deploy(&server, [("a", "bad"), ("b", "1")]);
    assert_eq!(watch(&server, &host, &["--initial", "--count=2"]).end().code(), Some(1));
    assert_eq!(host.read("runs"), "put b=1\n");
    std::fs::remove_file(host.path("runs")).unwrap();
    let _watch = watch(&server, &host, &["--initial"]);
    host.has("runs", "put b=1\n");
    // The rejected event is still repeated.
    until("a fourth run fails", || host.read("log").lines().count() >= 4);
    deploy(&server, [("a", "2")]);
    host.has("runs", "put b=1\nput a=2\n");
}

#[test]
fn a_command_that_cannot_start_ends_the_watch_only_before_its_first_run() {
    for flags in [&["--initial"][..], &["--initial", "--batch"]] {
        let (server, host) = (Server::start(), Host::new());
        let start = || {
            let script = ["--", "./sh", "-c", "echo $METCD_REVISION >>runs"];
            host.spawn(server.command().args(["watch", "--prefix", "app/"]).args(flags).args(script))
        };
        let install = || std::os::unix::fs::symlink("/bin/sh", host.path("sh")).unwrap();
        deploy(&server, [("a", "1")]);
        assert_eq!(start().end().code(), Some(1));
        install();
        let _watch = start();
        host.has("runs", "2\n");
        std::fs::remove_file(host.path("sh")).unwrap();
        deploy(&server, [("a", "2")]);
        host.logs("cannot run ./sh");
        install();
        host.has("runs", "2\n3\n");
    }
}

#[test]
fn without_initial_a_failed_run_is_not_repeated() {
    let (server, host) = (Server::start(), Host::new());
    deploy(&server, [("a", "bad")]);
    let mut watch = watch(&server, &host, &["--batch", "--from-revision=2", "--count=2"]);
    host.logs("for revision 2");
    deploy(&server, [("b", "1")]);
    assert_eq!((watch.end().code(), host.read("runs").as_str()), (Some(1), "change put b=1\n"));
}
