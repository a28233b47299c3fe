//! The command of a mirror.

use std::time::{Duration, Instant};

use super::{Host, deploy};
use crate::support::{Server, until};

#[test]
fn the_command_runs_for_an_empty_state_and_once_for_all_changes_during_a_run() {
    let (server, host) = (Server::start(), Host::new());
    let script = "echo $METCD_REVISION $(ls live) >>runs; until [ -e go ]; do sleep 0.05; done";
    let _mirror = host.start(&server, &["--", "sh", "-c", script]);
    host.has("runs", "1\n");
    for name in ["a", "b", "c"] {
        deploy(&server, [(name, "1")]);
        host.has(&format!("live/{name}"), "1");
    }
    host.touch("go");
    host.has("runs", "1\n4 a b c\n");
    // Neither an equal value nor a skipped key changes a file.
    deploy(&server, [("a", "1")]);
    deploy(&server, [(".hidden", "1")]);
    host.logs("is skipped");
    deploy(&server, [("d", "1")]);
    host.has("runs", "1\n4 a b c\n7 a b c d\n");
}

#[test]
fn the_version_of_a_run_stays_until_its_end() {
    let (server, host) = (Server::start(), Host::new());
    deploy(&server, [("a", "1")]);
    let script = "touch began; until [ -e go ]; do sleep 0.05; done; cat \"$METCD_MIRROR_DIR/a\" >>seen";
    let _mirror = host.start(&server, &["--", "sh", "-c", script]);
    until("the command runs", || host.path("began").exists());
    for value in ["2", "3"] {
        deploy(&server, [("a", value)]);
        host.has("live/a", value);
    }
    until("the second version is removed", || host.hidden() == 3);
    host.touch("go");
    host.has("seen", "13");
    until("the first version is removed", || host.hidden() == 2);
}

#[test]
fn a_failed_run_is_logged_and_repeated_with_a_growing_pause() {
    let (server, host) = (Server::start(), Host::new());
    deploy(&server, [("a", "1")]);
    let begun = Instant::now();
    let _mirror = host.start(&server, &["--", "sh", "-c", "cat live/a >>runs; [ $(cat runs) = 1111 ] || exit 7"]);
    host.has("runs", "1111");
    assert!(begun.elapsed() >= Duration::from_millis(500 + 1_000 + 2_000));
    let failures = "metcd: the command failed with exit code 7 for revision 2\n".repeat(3);
    host.has("log", &format!("{failures}metcd: the reload has succeeded\n"));
}

#[test]
fn a_command_that_cannot_start_is_a_failed_run() {
    let (server, host) = (Server::start(), Host::new());
    let _mirror = host.start(&server, &["--", "./sh", "-c", "cat live/a >seen"]);
    host.logs("cannot run ./sh");
    deploy(&server, [("a", "1")]);
    host.reaches(&[("a", "1")]);
    std::os::unix::fs::symlink("/bin/sh", host.path("sh")).unwrap();
    host.has("seen", "1");
}

#[test]
fn once_exits_after_a_successful_run_or_three_failures() {
    let (server, host) = (Server::start(), Host::new());
    deploy(&server, [("a", "1")]);
    let done = host.once(&server, &["--", "sh", "-c", "cat live/a; exit 7"]);
    done.reports(1, &["exit code 7", "the files are written"]);
    assert_eq!(done.text(), "111");
    host.touch("busy");
    let done = host.once(&server, &["--", "sh", "-c", "cat live/a; ! rm busy"]);
    assert_eq!((done.code, done.text().as_str()), (0, "11"));
    host.once(&server, &["--", "./missing"]).reports(1, &["cannot run ./missing"]);
}

#[test]
fn a_signal_stops_the_command_and_keeps_the_files() {
    let (server, host) = (Server::start(), Host::new());
    deploy(&server, [("a", "1")]);
    let script = "trap 'touch stopped; exit' TERM; touch began; while :; do sleep 0.05; done";
    let mut mirror = host.start(&server, &["--", "sh", "-c", script]);
    until("the command runs", || host.path("began").exists());
    deploy(&server, [("a", "2")]);
    host.reaches(&[("a", "2")]);
    mirror.signal("TERM");
    assert_eq!(mirror.end().code(), Some(143));
    assert!(host.path("stopped").exists());
    assert_eq!((host.read("live/a").as_str(), host.hidden()), ("2", 2));
}
