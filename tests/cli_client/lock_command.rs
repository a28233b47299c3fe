//! The command of `lock` and `elect` never overlaps with its successor.

use std::process::Stdio;

use crate::support::{Running, Server, until};

/// Runs a command whose processes ignore SIGTERM, calls `disturb`, and asserts that the successor finds none of them.
///
/// The holder uses the first server, and the successor the last.
fn assert_no_overlap(servers: &mut [Server], hold: &[&str], launcher: &str, disturb: impl FnOnce(&Running, &mut Server)) -> Running {
    let dir = tempfile::tempdir().unwrap();
    // The file lock lasts while any of the processes exists. They exit when the directory is deleted.
    let work = "touch began; while [ -e began ]; do sleep 0.1; done";
    let script = format!("trap '' TERM; exec 9>held; flock 9; {launcher} sh -c '{work}' & until [ -e began ]; do sleep 0.1; done; {work}");
    let mut holder = servers[0].command();
    holder.args(hold).args(["--ttl", "2s", "--", "sh", "-c", &script]).current_dir(&dir);
    let holder = Running::spawn(holder.stdin(Stdio::null()).stderr(Stdio::null()));
    until("the command runs", || dir.path().join("began").exists());
    disturb(&holder, &mut servers[0]);
    let held = dir.path().join("held");
    let done = servers
        .last()
        .unwrap()
        .metcd(&[hold, &["--", "flock", "-n", held.to_str().unwrap(), "true"]].concat());
    assert_eq!(done.code, 0, "{}", done.stderr);
    holder
}

#[test]
fn after_the_loss_of_the_connection() {
    let (mut servers, _dir) = Server::cluster(3);
    servers[2].ok(&["leader", "transfer", "3"]);
    let mut holder = assert_no_overlap(&mut servers, &["lock", "l"], "setsid --fork", |_, server| server.kill());
    assert_eq!(holder.end().code(), Some(1));
}

#[test]
fn after_metcd_is_killed() {
    assert_no_overlap(&mut [Server::start()], &["elect", "e", "me"], "setsid", |holder, _| {
        holder.signal("KILL")
    });
}

#[test]
fn while_metcd_is_paused() {
    let mut servers = [Server::start()];
    let mut holder = assert_no_overlap(&mut servers, &["lock", "l"], "setsid --fork", |holder, _| holder.pause());
    holder.signal("CONT");
    assert_eq!(holder.end().code(), Some(1));
}

#[test]
fn after_a_forwarded_signal() {
    assert_no_overlap(&mut [Server::start()], &["lock", "l"], "setsid --fork", |holder, _| {
        holder.signal("TERM")
    });
}

#[test]
fn a_failover_does_not_stop_the_command() {
    let (mut servers, dir) = Server::cluster(3);
    servers[0].ok(&["leader", "transfer", "1"]);
    let endpoints = Vec::from_iter(servers.iter().map(|server| server.url.as_str())).join(",");
    let mut holder = servers[0].command();
    // The command outlasts the first deadline of the watchdog.
    holder.args([
        "lock",
        "l",
        "--endpoints",
        &endpoints,
        "--ttl",
        "5s",
        "--",
        "sh",
        "-c",
        "touch began; sleep 11",
    ]);
    let mut holder = Running::spawn(holder.current_dir(&dir).stdin(Stdio::null()));
    until("the command runs", || dir.path().join("began").exists());
    servers[0].kill();
    assert!(holder.end().success());
}

#[test]
#[cfg(target_os = "linux")]
fn command_has_the_huge_pages_of_the_caller() {
    let server = Server::start();
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let Some(own) = status.lines().find(|line| *line == "THP_enabled:\t1") else {
        return metcd_harness::not_tested("huge pages of a command. This process has none");
    };
    for hold in [&["lock", "l"][..], &["elect", "e", "me"]] {
        let done = server.metcd(&[hold, &["--", "grep", "THP_enabled", "/proc/self/status"]].concat());
        assert_eq!(done.text().trim_end(), own, "{}", done.stderr);
    }
    // The allocator of metcd itself requests none. They would multiply the memory of each command.
    let mappings = server.ok(&["lock", "l", "--", "sh", "-c", "grep VmFlags /proc/$PPID/smaps"]);
    assert!(!mappings.contains(" hg"), "{mappings}");
}
