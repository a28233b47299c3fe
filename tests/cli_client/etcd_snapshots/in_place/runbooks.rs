//! Procedures for etcd that save, move, replace and delete `member`.

use metcd_harness::assert_contains;

use super::*;
use crate::support::succeeds;

impl Member {
    /// Stops the member, and runs a script in its data directory.
    #[track_caller]
    pub(super) fn shell(&mut self, script: &str) -> &mut Member {
        self.kill();
        succeeds(program("sh").args(["-ec", script]).current_dir(&self.dir));
        self
    }
}

#[test]
fn whatever_happens_to_member_happens_to_the_data() {
    let root = tempfile::tempdir().unwrap();
    let mut a = Member::new(root.path(), "a");
    a.start(Metcd).put("old");
    a.shell("cp -a member ../saved");
    for (script, keys) in [
        ("rm member/snap/db || true", "new old"),
        ("rm -r member/snap/db; cp -a ../saved/snap/db member/snap", "old"),
        ("rm -r member/wal", "new old"),
        ("find member -name '*.snap' -delete", "new old"),
        ("rm -r member; test -z \"$(ls -A)\"", ""),
        ("rm -r member/*", ""),
        ("rm -r member/snap member/wal", ""),
        ("rm -r member; cp -a ../saved member", "old"),
        ("rm -r member/*; cp -a ../saved/snap ../saved/wal member", "old"),
        ("mv member ../elsewhere; ln -s ../elsewhere member", "new old"),
    ] {
        a.shell("rm -r member; cp -a ../saved member").start(Metcd).put("new");
        a.shell(&format!("test \"$(ls member/snap)\" = db; ls member/wal/*.wal; {script}"));
        assert_eq!(a.start(Metcd).keys(), keys, "{script}");
        a.shell("test \"$(ls -A)\" = member; ! ls member/snap/db/before-recovery-1");
    }

    // etcd does not start empty without its `snap` either.
    a.shell("mv member/snap ..").check(1, "only the placeholders");
    a.start(Metcd).exits("only the placeholders");
    assert_eq!(a.shell("mv ../snap member").start(Metcd).keys(), "new old");
    for script in ["rm -r member/snap/db/*", "rmdir member/snap/db"] {
        a.shell(script).start(Metcd).exits("only the placeholders");
    }
    assert_eq!(a.shell("rm -r member/snap; rm -r member/*").start(Metcd).keys(), "");
}

#[test]
fn a_copy_of_the_database_has_the_data_or_fails() {
    for first in [Metcd, Etcd] {
        if first == Etcd && !has_etcd("a copy of the database after a conversion") {
            return;
        }
        let root = tempfile::tempdir().unwrap();
        let mut a = Member::new(root.path(), "a");
        a.start(first).put("first");
        a.start(Metcd).put("second");
        for command in ["cp member/snap/db ../plain", "cat member/snap/db >../plain"] {
            a.shell(&format!("if {command}; then exit 1; fi"));
        }
        run(metcd().args(["snapshot", "status"]).arg(&a.dir), b"").reports(1, &["no database of etcd"]);
        a.shell("cp -r member/snap/db ../saved; rm -r member; mkdir -p member/snap; mv ../saved member/snap/db");
        assert_eq!(a.start(Metcd).keys(), "first second");

        // After a revert, the copy is a database of etcd. A start of metcd takes its place again.
        a.revert(&[]).shell("cp member/snap/db ../plain");
        let status = succeeds(metcd().args(["snapshot", "status", "-o", "json"]).arg(root.path().join("plain")));
        assert_contains(&status.text(), &["\"keys\":2"]);
        assert_eq!(a.start(Metcd).keys(), "first second");

        // A copy in the other direction goes into the directory.
        a.shell("cp ../plain member/snap/db").check(1, "has not replaced the data");
        a.start(Metcd).exits("has not replaced the data");
        a.shell("rm member/snap/db/plain; cp -a member/snap/db member/snap/metcd");
        a.start(Metcd).exits("two members of metcd");
        assert_eq!(a.shell("rm -r member/snap/metcd").start(Metcd).keys(), "first second");
    }
}

#[test]
fn a_restored_member_and_the_saved_one_can_be_swapped() {
    if !has_etcd("the restore of a runbook") {
        return;
    }
    let root = tempfile::tempdir().unwrap();
    let mut a = Member::new(root.path(), "a");
    let file = root.path().join("snapshot").display().to_string();
    a.start(Etcd).put("old");
    ok(&a.url, &format!("snapshot save {file}"));
    a.start(Metcd).put("new");
    a.reports("the conversion is complete");
    // etcd 3.4 also rejects an empty directory.
    a.shell("mv member ../saved; rmdir \"$PWD\"");
    let flags = a
        .flags
        .iter()
        .filter(|flag| ["--name", "--data-dir", "--initial-"].iter().any(|name| flag.starts_with(name)));
    offline(&Vec::from_iter(
        ["snapshot", "restore", &file].into_iter().chain(flags.map(String::as_str)),
    ));
    a.shell("cp -a member ../restored");
    assert_eq!(a.start(Metcd).keys(), "old");
    assert_eq!(a.shell("rm -r member; mv ../saved member").start(Metcd).keys(), "new old");

    // A restore that only overwrites the files of etcd fails, or after a revert leaves a copy of the newer data.
    a.shell("! cp -a ../restored/. member").start(Metcd).exits("has a log of etcd");
    // With --wal-dir, `member` gets only the snapshot file.
    a.shell("rm member/wal/*.wal").start(Metcd).exits("has a log of etcd");
    assert_eq!(a.shell("rm member/snap/*.snap").start(Metcd).keys(), "new old");
    // An interrupted revert leaves the same files, also after a start that fails.
    a.shell("! cp -a ../restored/. member; mkdir member/snap/db/member.reverting");
    let taken = std::net::TcpListener::bind(a.peer_url.trim_start_matches("http://")).unwrap();
    a.start(Metcd).exits("in use");
    drop(taken);
    assert_eq!(a.start(Metcd).keys(), "new old");
    a.revert(&[])
        .shell("rm -r member/wal member/snap/*.snap; cp -a ../restored/. member");
    assert_eq!(a.start(Metcd).keys(), "old");
    assert!(a.own("before-recovery-1/identity.toml").exists());
}

#[test]
fn an_etcd_without_writes_does_not_hide_the_loss_of_a_volume() {
    if !has_etcd("the backup after a lost volume") {
        return;
    }
    let root = tempfile::tempdir().unwrap();
    let (mut a, backup) = (Member::new(root.path(), "a"), root.path().join("backup"));
    let start = |a: &mut Member| {
        let mut command = program(metcd_path());
        a.process
            .start(command.arg("etcd").args(&a.flags).env("METCD__BACKUP__URL", &backup));
    };
    std::fs::create_dir(&backup).unwrap();
    start(&mut a);
    a.put("old");
    crate::support::until("the backup exists", || {
        run(metcd().args(["backup", "list"]).arg(&backup), b"")
            .text()
            .contains("to revision")
    });
    assert_eq!(a.shell("rm -r member").start(Etcd).keys(), "");
    start(&mut a);
    a.reports("backup.url has the backup of a cluster");
    a.start(Etcd).put("new");
    start(&mut a);
    assert_eq!(a.keys(), "new");
}

#[test]
fn member_and_its_log_can_be_links_during_a_conversion_and_a_revert() {
    if !has_etcd("a conversion with links") {
        return;
    }
    let root = tempfile::tempdir().unwrap();
    // Usually another file system.
    let other = tempfile::tempdir_in("/dev/shm").unwrap();
    let mut a = Member::new(root.path(), "a");
    a.start(Etcd).put("first");
    let wal = other.path().join("wal").display().to_string();
    a.shell(&format!(
        "touch member/snap/monday.db; rm -f member/wal/*.tmp; mv member/wal {wal}; ln -s {wal} member; mv member ..; ln -s ../member ."
    ));
    a.start(Metcd).put("second");
    a.reports("the conversion is complete");
    assert_eq!(a.revert(&[]).start(Etcd).keys(), "first second");
    a.shell("test -L member; test -L member/wal; ls member/snap/monday.db");
    let kept = a.own("member.before-metcd-1");
    assert_contains(
        &succeeds(metcd().args(["snapshot", "status", "-o", "json"]).arg(kept)).text(),
        &["\"keys\":1"],
    );
}

#[test]
fn an_outdated_wal_directory_is_not_converted_after_a_wipe() {
    if !has_etcd("a wipe with --wal-dir") {
        return;
    }
    let root = tempfile::tempdir().unwrap();
    let mut a = Member::new(root.path(), "a");
    a.flags.push(format!("--wal-dir={}", root.path().join("wal").display()));
    a.start(Etcd).put("first");
    // Only the log has the keys.
    a.shell("rm -r member/snap").start(Metcd).exits("can be outdated");
    assert_eq!(a.shell("mkdir member/snap; touch member/snap/db").start(Metcd).keys(), "first");
    a.shell("rm -r member/*").start(Metcd).exits("can be outdated");
    let absent = Member::new(root.path(), "absent");
    let both = list([&a, &absent]);
    a.shell("rm -r member").flags.push(both);
    a.start(Metcd).reports("waiting for a majority");
    a.flags.pop();
    assert_eq!(a.start(Metcd).keys(), "");
}

#[test]
fn the_commands_of_metcd_find_the_files_below_member() {
    let root = tempfile::tempdir().unwrap();
    let mut a = Member::new(root.path(), "a");
    let (dir, snapshot) = (a.dir.clone(), root.path().join("snapshot"));
    a.start(Metcd).put("first");
    let local = || {
        let mut command = metcd();
        command.env("METCD__NODE__DATA_DIR", &dir).arg("--local");
        command
    };
    assert_eq!(succeeds(local().args(["get", "first"])).text().trim(), "first");
    succeeds(local().args(["snapshot", "save"]).arg(&snapshot));
    a.put("second");
    a.kill();
    for path in ["", "member/snap/db", "member/snap/metcd"] {
        succeeds(metcd().args(["wal", "verify"]).arg(dir.join(path)));
    }
    let restore = || {
        run(
            metcd().args(["snapshot", "restore"]).arg(&snapshot).arg("--data-dir").arg(&dir),
            b"",
        )
    };
    assert!(restore().stderr.contains("belongs to a cluster"), "{}", restore().stderr);
    let nested = run(metcd().args(["serve", "--data-dir"]).arg(dir.join("member")), b"");
    assert!(nested.stderr.contains("an existing cluster"), "{}", nested.stderr);
    succeeds(metcd().args(["recover", "--force-new-cluster", "--data-dir"]).arg(&dir));
    assert_eq!(a.start(Metcd).keys(), "first second");

    for wipe in ["rm -r member", "rm -r member/*"] {
        a.shell(wipe);
        assert_eq!(restore().code, 0);
        assert_eq!(a.start(Metcd).keys(), "first");
        a.shell("test \"$(ls -A)\" = member; ! find member -name '*.snap' | grep .");
    }
}
