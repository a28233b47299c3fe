//! The directory of a mirror.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use metcd_harness::{SmallDisk, assert_contains, metcd_path, not_tested, program};

use super::{Host, deploy, files_of};
use crate::support::{Server, TIMEOUT, run, until};

fn hundred(value: &str) -> impl Iterator<Item = (String, &str)> {
    (0..100).map(move |number| (format!("{}/{number}", number % 3), value))
}

#[test]
fn files_have_the_exact_values_and_follow_each_change() {
    let (server, host) = (Server::start(), Host::new());
    deploy(&server, [("db/host", "a\n"), ("empty", ""), ("old", "1")]);
    server.ok(&["put", "app/peers/x", "up", "--ttl", "1h"]);
    server.ok(&["put", "apple", "no"]);
    let _mirror = host.start(&server, &[]);
    host.reaches(&[("db/host", "a\n"), ("empty", ""), ("old", "1"), ("peers/x", "up")]);
    assert_eq!(fs::read_link(host.path("live/db")).unwrap().to_str(), Some("..data/db"));
    assert!(fs::read_link(host.path("live/..data")).unwrap().is_relative());

    server.metcd_with(&["put", "app/old", "-"], b"\xff\0\r\n").reports(0, &[]);
    until("the bytes arrive", || fs::read(host.path("live/old")).unwrap() == b"\xff\0\r\n");
    server.ok(&["del", "--prefix", "app/"]);
    host.reaches(&[]);
    deploy(&server, [("db", "file"), ("old/x", "directory")]);
    host.reaches(&[("db", "file"), ("old/x", "directory")]);
    until("the replaced versions are removed", || host.hidden() == 2);
    assert_eq!(host.read("log"), "");
}

#[test]
fn a_reader_of_a_version_sees_no_mixture() {
    let (server, host) = (Server::start(), Host::new());
    deploy(&server, hundred("0"));
    let _mirror = host.start(&server, &[]);
    host.has("live/0/0", "0");
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            (1..=20).for_each(|round| deploy(&server, hundred(&round.to_string())));
            is_done.store(true, Ordering::Relaxed);
        });
        until("the last deployment arrives", || {
            let begun = Instant::now();
            let files = host.path("live/..data").canonicalize().and_then(|version| files_of(&version));
            // A slow reader can outlast its version.
            if begun.elapsed() >= Duration::from_secs(2) {
                return false;
            }
            let files = files.unwrap();
            let values = BTreeSet::from_iter(files.values());
            assert_eq!((files.len(), values.len()), (100, 1), "{values:?}");
            is_done.load(Ordering::Relaxed) && files["0/0"] == "20"
        });
    });
}

#[test]
fn files_are_private_and_follow_a_changed_mode() {
    let (server, host) = (Server::start(), Host::new());
    deploy(&server, [("db/host", "a")]);
    let modes = || ["live", "live/..data", "live/db", "live/db/host"].map(|name| fs::metadata(host.path(name)).unwrap().mode() & 0o7777);
    host.once(&server, &[]).reports(0, &[]);
    assert_eq!(modes(), [0o700, 0o700, 0o700, 0o600]);
    // The umask does not reduce the mode, and the command inherits it.
    let mut shell = program("sh");
    shell.args(["-c", "umask 077; exec \"$@\"", "sh", metcd_path(), "--endpoints", &server.url]);
    shell.args(TIMEOUT);
    let done = run(&mut host.mirror(shell, &["--once", "--mode=0644", "--", "sh", "-c", "umask"]), b"");
    assert_eq!((done.code, done.text().trim()), (0, "0077"));
    assert_eq!(modes(), [0o755, 0o755, 0o755, 0o644]);
    host.once(&server, &["--mode=440"]).reports(0, &[]);
    assert_eq!(modes(), [0o750, 0o750, 0o750, 0o440]);
    for mode in ["4755", "044", "rw", "648"] {
        host.once(&server, &["--mode", mode]).reports(2, &["such as 640"]);
    }
}

#[test]
fn unchanged_files_are_not_written_again() {
    let (server, host) = (Server::start(), Host::new());
    deploy(&server, hundred("1"));
    let inodes = || Vec::from_iter(hundred("").map(|(name, _)| fs::metadata(host.path("live").join(name)).unwrap().ino()));
    let version = || fs::read_link(host.path("live/..data")).unwrap();
    host.once(&server, &[]).reports(0, &[]);
    let (first_inodes, first_version) = (inodes(), version());
    let _mirror = host.start(&server, &["--", "touch", "ran"]);
    until("the command runs after a restart", || host.path("ran").exists());
    assert_eq!(version(), first_version);
    deploy(&server, [("0/0", "2")]);
    host.has("live/0/0", "2");
    assert_eq!(inodes()[1..], first_inodes[1..]);
}

#[test]
fn a_restart_repairs_the_directory() {
    let (server, host) = (Server::start(), Host::new());
    deploy(&server, [("a", "1"), ("b", "1")]);
    host.once(&server, &[]).reports(0, &[]);
    server.ok(&["del", "app/b"]);
    host.once(&server, &[]).reports(0, &[]);
    host.reaches(&[("a", "1")]);
    // The remains of a crash before the rename, and an edited file.
    fs::create_dir_all(host.path("live/..metcd-stale/x")).unwrap();
    symlink("..metcd-stale", host.path("live/..metcd-next")).unwrap();
    symlink("..data/x", host.path("live/x")).unwrap();
    fs::write(host.path("live/a"), "2").unwrap();
    host.once(&server, &[]).reports(0, &[]);
    host.reaches(&[("a", "1")]);
    assert_eq!(host.hidden(), 2);
}

#[test]
fn a_key_without_a_safe_name_is_skipped_with_one_warning() {
    let (server, host) = (Server::start(), Host::new());
    deploy(&server, [("file", "1"), ("directory/x", "1")]);
    let (long, deep) = (format!("long/{}", "n".repeat(300)), "d/".repeat(100) + "x");
    let absolute = host.path("outside").display().to_string();
    let names = [
        "",
        "..data",
        "..metcd-x",
        "../outside",
        "a/../../../outside",
        &absolute,
        "a//b",
        "a/",
        "a\nb",
    ];
    let names = [&names[..], &["lost+found", "file/x", "directory", &long, &deep]].concat();
    deploy(&server, names.iter().map(|name| (name, "bad")));
    let _mirror = host.start(&server, &[]);
    host.reaches(&[("directory/x", "1"), ("file", "1")]);
    server.ok(&["del", "app/file"]);
    host.reaches(&[("directory/x", "1"), ("file/x", "bad")]);
    let log = host.read("log");
    assert_eq!(log.matches(" is skipped: ").count(), names.len(), "{log}");
    assert_contains(&log, &["app/directory is skipped: another key needs the same name"]);
    assert_eq!(fs::read_dir(host.path("")).unwrap().count(), 2, "only the directory and the log");
}

#[test]
fn a_running_and_a_new_mirror_resolve_a_conflict_of_names_alike() {
    let (server, host) = (Server::start(), Host::new());
    let _mirror = host.start(&server, &[]);
    let both_reach = |files: &[(&str, &str)]| {
        host.reaches(files);
        let new = Host::new();
        new.once(&server, &[]).reports(0, &["is skipped"]);
        new.reaches(files);
    };
    deploy(&server, [("a/b", "1")]);
    deploy(&server, [("a", "1")]);
    deploy(&server, [("a/b", "2")]);
    both_reach(&[("a/b", "2")]);
    server.ok(&["del", "app/a/b"]);
    deploy(&server, [("a/b", "3")]);
    deploy(&server, [("a", "2")]);
    both_reach(&[("a", "2")]);
}

#[test]
fn foreign_files_and_a_second_mirror_are_rejected() {
    let server = Server::start();
    deploy(&server, [("a", "1")]);
    for script in [
        "touch a",
        "touch .hidden",
        "mkdir ..data",
        "ln -s .. ..data",
        "ln -s ../a a",
        "ln -s ..data/b a",
        "mkdir ..2027; ln -s ..2027 ..data",
    ] {
        let host = Host::new();
        fs::create_dir(host.path("live")).unwrap();
        run(program("sh").args(["-c", script]).current_dir(host.path("live")), b"").reports(0, &[]);
        let names = || fs::read_dir(host.path("live")).unwrap().count();
        let before = names();
        host.once(&server, &[])
            .reports(1, &["cannot mirror into live", "is no file of a mirror"]);
        assert_eq!(names(), before, "{script}");
    }
    let host = Host::new();
    fs::create_dir_all(host.path("live/lost+found")).unwrap();
    let mut mirror = host.start(&server, &[]);
    host.has("live/a", "1");
    host.once(&server, &[]).reports(1, &["another mirror uses it"]);
    host.touch("live/b");
    deploy(&server, [("a", "2"), ("b", "2"), ("aa", "2")]);
    assert_eq!(mirror.end().code(), Some(1));
    host.logs("b is no file of a mirror");
    host.reaches(&[("a", "1"), ("b", ""), ("lost+found/", "")]);
    server.fails_with(
        2,
        &["mirror", "--prefix=app", "--directory", host.path("new").to_str().unwrap()],
        "neighbors",
    );
}

#[test]
fn a_full_disk_keeps_the_files_until_the_update_fits() {
    let (server, host) = (Server::start(), Host::new());
    let Some(disk) = SmallDisk::mount_at(host.path("disk"), 1) else {
        return;
    };
    fs::create_dir(host.path("disk/live")).unwrap();
    symlink("disk/live", host.path("live")).unwrap();
    deploy(&server, [("a", "1")]);
    let _mirror = host.start(&server, &[]);
    host.reaches(&[("a", "1")]);
    disk.fill(0);
    deploy(&server, [("a", "2"), ("b", "2")]);
    host.logs("the update is repeated");
    host.reaches(&[("a", "1")]);
    disk.make_room();
    host.reaches(&[("a", "2"), ("b", "2")]);
}

/// Runs one update under strace with these options.
fn traced(server: &Server, host: &Host, options: &[&str]) -> Command {
    let mut strace = program("strace");
    strace.args(["-f", "-y", "-o", "trace"]).args(options);
    strace.args([metcd_path(), "--endpoints", &server.url]).args(TIMEOUT);
    host.mirror(strace, &["--once"])
}

fn can_trace() -> bool {
    let can_trace = program("strace").arg("true").output().is_ok_and(|output| output.status.success());
    if !can_trace {
        not_tested("the system calls of a mirror. They need strace");
    }
    can_trace
}

#[test]
fn a_version_is_durable_before_the_rename_and_the_rename_before_a_removal() {
    if !can_trace() {
        return;
    }
    let (server, host) = (Server::start(), Host::new());
    // One letter for each call since the first write: Write, sync of a File, Directory, Root or file System, Move, and Unlink.
    let calls = || {
        run(
            &mut traced(&server, &host, &["-e", "trace=write,fsync,syncfs,/^rename,unlinkat"]),
            b"",
        )
        .reports(0, &[]);
        let letter = |line: &str| match line.split_whitespace().nth(1)?.split('(').next()? {
            "write" => line.contains("..metcd-").then_some('W'),
            "fsync" if line.contains("/0/0>") => Some('F'),
            "fsync" => Some(if line.contains("/live>") { 'R' } else { 'D' }),
            "syncfs" => Some('S'),
            "unlinkat" => line.ends_with("= 0").then_some('U'),
            call => call.starts_with("rename").then_some('M'),
        };
        let letters = String::from_iter(host.read("trace").lines().filter_map(letter).skip_while(|letter| *letter != 'W'));
        letters.trim_end_matches('U').to_owned()
    };
    deploy(&server, hundred("1"));
    assert_eq!(calls(), "W".repeat(100) + "SRMR");
    deploy(&server, [("0/0", "2")]);
    assert_eq!(calls(), "WFDDDDRMR");
}

#[test]
fn a_crash_at_each_step_leaves_a_whole_state() {
    if !can_trace() {
        return;
    }
    let server = Server::start();
    let (old, new) = (["1", "1", "1", ""], ["1", "2", "", "2"]);
    for call in ["/^mkdir", "/^link", "/^symlink", "fsync", "/^rename", "/^unlink"] {
        for number in 1.. {
            let host = Host::new();
            server.metcd(&["del", "app/new"]);
            deploy(&server, [("kept", "1"), ("d/changed", "1"), ("deleted", "1")]);
            host.once(&server, &[]).reports(0, &[]);
            server.ok(&["del", "app/deleted"]);
            deploy(&server, [("d/changed", "2"), ("new", "2")]);
            let inject = format!("inject={call}:signal=KILL:when={number}");
            let status = host.spawn(&mut traced(&server, &host, &["-e", &inject])).end();
            let found = ["kept", "d/changed", "deleted", "new"].map(|name| host.read(&format!("live/{name}")));
            assert!(found == old || found == new, "{inject}: {found:?}");
            host.once(&server, &[]).reports(0, &[]);
            host.reaches(&[("d/changed", "2"), ("kept", "1"), ("new", "2")]);
            assert_eq!(host.hidden(), 2, "{inject}");
            if status.success() {
                assert!(number > 1, "{call} is never called");
                break;
            }
            assert!(host.read("trace").contains("killed by SIGKILL"), "{}", host.read("log"));
        }
    }
}
