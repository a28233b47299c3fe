//! The move of a directory to `member/snap/db`, at the first start with etcd's command line.

use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use metcd_harness::{FILLER, ServerProcess, SmallDisk, free_port, metcd_path, not_tested, program, request, succeeds, wait_for};
use serde_json::Value;

use crate::{extract, fixture};

/// The last release that kept its files next to `member`.
const RELEASE: &str = "5476724";
/// The release that kept its files in [`BESIDE`].
const RELEASE_BESIDE: &str = "4b00a72";
const BESIDE: &str = "member/snap/metcd";
const BELOW: &str = "member/snap/db";

struct Member {
    root: tempfile::TempDir,
    dir: PathBuf,
    port: u16,
    flags: Vec<String>,
    release: &'static str,
    wal_engine: &'static str,
}

impl Member {
    fn new() -> Member {
        let root = tempfile::tempdir().unwrap();
        let (dir, port) = (root.path().join("etcd"), free_port());
        let flags = format!(
            "--data-dir={} --listen-client-urls=http://127.0.0.1:{port} --advertise-client-urls=http://127.0.0.1:{port} \
             --listen-peer-urls=http://127.0.0.1:{} --heartbeat-interval=10 --election-timeout=100",
            dir.display(),
            free_port()
        );
        Member {
            root,
            dir,
            port,
            flags: flags.split(' ').map(str::to_owned).collect(),
            release: RELEASE,
            wal_engine: "sled",
        }
    }

    fn of(name: &str) -> Member {
        Member::of_release(RELEASE, name)
    }

    fn of_release(release: &'static str, name: &str) -> Member {
        let mut member = Member::new();
        member.extract(release, name);
        member
    }

    fn extract(&mut self, release: &'static str, name: &str) {
        extract(release, name, &self.dir);
        self.release = release;
        self.wal_engine = match name {
            "etcd-flags-sled" => "raft-engine",
            "etcd-flags-rocksdb" => "rocksdb",
            _ => "sled",
        };
    }

    fn shell(&self, script: &str) {
        succeeds(program("sh").args(["-ec", script]).current_dir(&self.dir));
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.root.path().join("log")).unwrap()
    }

    fn spawn(&self, command: &mut Command) -> ServerProcess {
        let command = command.args(&self.flags).env("METCD__WAL__ENGINE", self.wal_engine);
        ServerProcess::spawn_with_log(command, &self.root.path().join("log"))
    }

    #[track_caller]
    fn start(&self) -> ServerProcess {
        let mut server = self.spawn(program(metcd_path()).arg("etcd"));
        server.ready(self.port, "/readyz");
        server
    }

    #[track_caller]
    fn fails(&self, command: &mut Command, text: &str) {
        self.spawn(command).fails_with(text);
    }

    fn get(&self, path: &str) -> String {
        wait_for(path, || request(self.port, &format!("GET {path}"), ""))
    }

    /// Starts the member, and compares its keys with those of the release.
    #[track_caller]
    fn has_all_keys(&self, name: &str) {
        let _server = self.start();
        self.serves_all_keys(name);
    }

    #[track_caller]
    fn serves_all_keys(&self, name: &str) {
        let kept: Value = serde_json::from_slice(&std::fs::read(fixture(self.release, &format!("{name}.json"))).unwrap()).unwrap();
        let response = self.get("/v1/hash");
        assert!(response.contains(kept["hash"].as_str().unwrap()), "{response}");
    }

    fn names(&self) -> String {
        let names = std::fs::read_dir(&self.dir).unwrap();
        let mut names = Vec::from_iter(names.map(|entry| entry.unwrap().file_name().into_string().unwrap()));
        names.sort();
        names.join(" ")
    }
}

#[test]
fn each_store_moves_below_member_and_other_files_stay() {
    let mut cases = vec![("etcd-flags-memory", "member"), ("etcd-flags-sled", "member snapshots wal")];
    if cfg!(feature = "rocksdb") {
        cases.push(("etcd-flags-rocksdb", "member"));
    }
    let places = [(RELEASE, "."), (RELEASE_BESIDE, BESIDE)];
    for ((release, place), (name, remaining)) in places.into_iter().flat_map(|place| cases.iter().map(move |case| (place, *case))) {
        let member = Member::of_release(release, name);
        member.shell(&format!(
            "touch member/snap/monday.db; cd {place}; mkdir before-recovery-1 member.before-metcd-1; touch before-recovery-1/boot"
        ));
        let inode = member.dir.join(place).join("identity.toml").metadata().unwrap().ino();
        member.has_all_keys(name);
        assert!(member.log().contains("moved the files") && !member.dir.join(BESIDE).exists());
        assert_eq!(member.names(), remaining);
        member.shell("find member -name '*.snap' -delete");
        assert_eq!(member.dir.join(BELOW).join("identity.toml").metadata().unwrap().ino(), inode);
        member.shell(&format!("cd {BELOW}; ls before-recovery-1/boot member.before-metcd-1 ../monday.db"));
        member.has_all_keys(name);
        assert!(!member.log().contains("moved"), "{}", member.log());
    }
}

#[test]
fn a_conversion_and_a_revert_of_the_release_continue() {
    for (release, name) in [RELEASE, RELEASE_BESIDE]
        .into_iter()
        .flat_map(|release| [(release, "converting"), (release, "reverted")])
    {
        let member = Member::of_release(release, name);
        let server = member.start();
        assert!(member.get("/before").ends_with("from etcd"));
        assert_eq!(member.get("/after").ends_with("from metcd"), name == "reverted");
        let kept = member.dir.join(BELOW).join("member.before-metcd-1/wal");
        wait_for("the files of etcd", || kept.exists().then_some(()));
        assert_eq!(member.names(), "member");
        drop(server);

        let member = Member::of_release(release, name);
        let dir = member.dir.to_str().unwrap();
        crate::metcd(&["etcd", "revert", "--data-dir", dir]);
        let status: Value = serde_json::from_slice(&crate::metcd(&["snapshot", "status", dir, "-o", "json"]).stdout).unwrap();
        assert_eq!(status["keys"], if name == "reverted" { 2 } else { 1 }, "{status}");
    }
}

#[test]
fn the_state_of_member_before_the_upgrade_has_its_effect() {
    const NAME: &str = "etcd-flags-memory";
    for script in ["rm -r member", "rm -r member/*"] {
        let member = Member::of(NAME);
        member.shell(script);
        let server = member.start();
        assert!(member.get("/once").contains(" 404 "), "{script}");
        drop(server);
        // Nothing is deleted.
        member.shell(&format!("mv {BELOW}/before-recovery-1/* .; rm -r member member.sealed"));
        member.has_all_keys(NAME);
    }

    // A copy of the release has no data.
    let member = Member::of(NAME);
    member.shell("mkdir ../all; mv ./* ../all; cp -a ../all/member .");
    member.fails(program(metcd_path()).arg("etcd"), "needs the entire data directory");
    member.shell("cp -a ../all/* .");
    member.has_all_keys(NAME);

    member.shell("mv member ../moved; cp -a ../all/* .; rm -r member; mv ../moved member");
    member.fails(program(metcd_path()).arg("etcd"), "contains two members");
    member.shell("mv member ../moved; rm member.sealed");
    member.has_all_keys(NAME);
}

#[test]
fn a_rejected_start_moves_nothing() {
    let member = Member::of("etcd-flags-memory");
    let before = member.names();
    member.fails(
        program(metcd_path()).args(["etcd", "--initial-cluster-state=old"]),
        "is not new or existing",
    );
    assert_eq!(member.names(), before);

    let lock = std::fs::File::create(member.dir.join("LOCK")).unwrap();
    lock.lock().unwrap();
    member.fails(program(metcd_path()).arg("etcd"), "is in use");
    assert_eq!(member.names(), format!("LOCK {before}"));

    let member = Member::of_release(RELEASE_BESIDE, "etcd-flags-memory");
    member.fails(
        program(metcd_path()).args(["etcd", "--initial-cluster-state=old"]),
        "is not new or existing",
    );
    let lock = std::fs::File::create(member.dir.join(BESIDE).join("LOCK")).unwrap();
    lock.lock().unwrap();
    member.fails(program(metcd_path()).arg("etcd"), "is in use");
    assert!(member.dir.join(BELOW).is_file());
}

#[test]
fn an_unused_member_below_gives_way() {
    let mut member = Member::new();
    let mut waiting = program(metcd_path());
    let peer = |name: &str| format!("{name}=http://127.0.0.1:{}", free_port());
    let own = peer("default");
    waiting.args(["etcd", "--initial-advertise-peer-urls", own.split_once('=').unwrap().1]);
    let server = member.spawn(waiting.arg(format!("--initial-cluster={own},{}", peer("absent"))));
    wait_for("the identity", || member.dir.join(BESIDE).join("boot").exists().then_some(()));
    drop(server);
    member.extract(RELEASE, "etcd-flags-memory");
    member.has_all_keys("etcd-flags-memory");
    assert_eq!(member.names(), "member");
}

#[test]
fn links_and_mount_points_keep_their_place() {
    const NAME: &str = "etcd-flags-memory";
    let member = Member::of(NAME);
    member.shell("mv member wal ..; ln -s ../member ../wal .");
    member.has_all_keys(NAME);
    assert!(member.dir.join("member").is_symlink() && member.log().contains("like a --wal-dir"));
    assert_eq!(member.names(), "member");

    // A link to a missing disk must not empty the member.
    let member = Member::of(NAME);
    member.shell("mv member ../saved; ln -s ../member .");
    member.fails(program(metcd_path()).arg("etcd"), "cannot move the files");
    member.shell("mv ../saved ../member");
    member.has_all_keys(NAME);

    // The mount point hides the marker.
    let member = Member::of(NAME);
    let Some(volume) = SmallDisk::mount_at(member.dir.join("member"), 400) else {
        return;
    };
    volume.fill(1 << 20);
    let before = member.names();
    member.fails(program(metcd_path()).arg("etcd"), "is on another file system");
    assert_eq!(member.names(), format!("LOCK {before}"));
    volume.make_room();
    member.has_all_keys(NAME);
    assert_eq!(member.names(), "member");

    let member = Member::of(NAME);
    member.shell("mv wal ..");
    let _volume = SmallDisk::mount_at(member.dir.join("wal"), 400).unwrap();
    member.shell("mv ../wal/* wal");
    member.has_all_keys(NAME);
    assert_eq!(member.dir.join(BELOW).join("wal").read_link().unwrap(), member.dir.join("wal"));
}

#[test]
fn a_directory_with_a_mount_point_stays_behind_a_link() {
    const NAME: &str = "etcd-flags-memory";
    for part in [BESIDE, "member/snap/metcd/wal"] {
        let member = Member::of_release(RELEASE_BESIDE, NAME);
        member.shell(&format!("mv {part} ../content"));
        let Some(_volume) = SmallDisk::mount_at(member.dir.join(part), 400) else {
            return;
        };
        member.shell(&format!("mv ../content/* {part}"));
        member.has_all_keys(NAME);
        assert!(member.log().contains("is only a link"), "{}", member.log());
        member.shell(&format!("test -L {BELOW}; ! cp {BELOW} ../plain"));
        crate::metcd(&["etcd", "revert", "--data-dir", member.dir.to_str().unwrap()]);
        member.shell(&format!("cp {BELOW} ../plain"));
        member.has_all_keys(NAME);
    }

    // A link moves like a directory.
    let member = Member::of_release(RELEASE_BESIDE, NAME);
    member.shell(&format!("mv {BESIDE} ../content; ln -s ../../../content {BESIDE}"));
    member.has_all_keys(NAME);
    member.shell(&format!("test -L {BELOW}; test ! -e {BESIDE}"));
}

#[test]
fn a_copy_that_has_gone_into_the_database_is_rejected() {
    let member = Member::of_release(RELEASE_BESIDE, "etcd-flags-memory");
    member.has_all_keys("etcd-flags-memory");
    member.shell(&format!("cp -a {BELOW}/. saved; cp -a saved {BELOW}"));
    member.fails(program(metcd_path()).arg("etcd"), "saved is a copy of a data directory");
    member.shell(&format!("rm -r {BELOW}; mv saved {BELOW}"));
    member.has_all_keys("etcd-flags-memory");
}

#[test]
fn a_link_at_the_earlier_path_prevents_neither_a_start_nor_a_revert() {
    let member = Member::of_release(RELEASE_BESIDE, "converted");
    member.start().stop();
    member.shell(&format!("ln -s db {BESIDE}"));
    member.start().stop();
    assert!(!member.log().contains("is only a link"), "{}", member.log());
    crate::metcd(&["etcd", "revert", "--data-dir", member.dir.to_str().unwrap()]);
    member.shell(&format!("test -f {BELOW}; test -f {BESIDE}/identity.toml"));
}

#[test]
fn a_full_disk_does_not_prevent_the_exchange() {
    let mut member = Member::new();
    let Some(disk) = SmallDisk::mount_at(member.dir.clone(), 100) else {
        return;
    };
    member.extract(RELEASE_BESIDE, "etcd-flags-sled");
    disk.fill(0);
    // Without a reserve file, the release also fails.
    member.fails(program(metcd_path()).arg("etcd"), "No space left");
    assert!(member.dir.join(BELOW).is_file());
    disk.make_room();
    member.shell(&format!("head -c 16777216 /dev/zero >{BESIDE}/reserve"));
    disk.fill(0);
    member.has_all_keys("etcd-flags-sled");
    assert!(member.dir.join(BELOW).is_dir());
}

#[test]
fn a_full_disk_needs_only_the_reserve_file() {
    for has_reserve in [true, false] {
        let mut member = Member::new();
        let Some(disk) = SmallDisk::mount_at(member.dir.clone(), 100) else {
            return;
        };
        member.extract(RELEASE, "etcd-flags-sled");
        member.shell("mkdir before-recovery-1; echo only copy >before-recovery-1/boot");
        if has_reserve {
            member.shell("head -c 16777216 /dev/zero >reserve");
        }
        disk.fill(0);
        if !has_reserve {
            // The release also fails without any space.
            member.fails(program(metcd_path()).arg("etcd"), "No space left");
            disk.make_room();
            disk.fill(16 << 20);
        }
        member.has_all_keys("etcd-flags-sled");
        assert_eq!(member.names(), format!("{FILLER} member snapshots wal"));
        member.shell(&format!("grep -q 'only copy' {BELOW}/before-recovery-1/boot"));
    }
}

#[test]
fn a_revert_by_root_leaves_the_files_with_their_user() {
    if !rustix::process::geteuid().is_root() {
        not_tested("the owner of moved files. It needs root");
        return;
    }
    for release in [RELEASE, RELEASE_BESIDE] {
        let member = Member::of_release(release, "converted");
        member.shell("chown -R 3379:3379 .");
        crate::metcd(&["etcd", "revert", "--data-dir", member.dir.to_str().unwrap()]);
        member.shell("! find . -user 0 | grep .");
    }
}

fn has_strace() -> bool {
    let is_installed = program("strace").arg("-V").output().is_ok();
    if !is_installed {
        not_tested("an interrupted move. It needs strace");
    }
    is_installed
}

/// Kills the move before each sync. `prepare` creates the directory, and `check` starts the member.
fn kill_at_each_step(prepare: impl Fn(&mut Member), check: impl Fn(&Member)) {
    let steps = kill_at_each_step_with("-etrace=fsync", prepare, check);
    assert!(steps > 20, "{steps}");
}

/// Like [`kill_at_each_step`], with a further option of strace. Returns the number of steps.
fn kill_at_each_step_with(option: &str, prepare: impl Fn(&mut Member), check: impl Fn(&Member)) -> u32 {
    let has_etcd = program("etcd").arg("--version").output().is_ok();
    let mut number = 0;
    loop {
        number += 1;
        let mut member = Member::new();
        prepare(&mut member);
        let inject = format!("-einject=fsync:signal=KILL:when={number}");
        member.fails(program("strace").args(["-o/dev/null", option, &inject, metcd_path(), "etcd"]), "");
        let is_complete = member.dir.join(BELOW).is_dir() && !member.dir.join(BESIDE).exists();
        if has_etcd {
            member.fails(&mut program("etcd"), "member");
        }
        check(&member);
        if is_complete {
            return number;
        }
    }
}

#[test]
fn a_kill_at_each_step_loses_nothing() {
    if !has_strace() {
        return;
    }
    let has_first_key = |member: &Member| {
        let _server = member.start();
        assert!(member.get("/before").ends_with("from etcd"));
        assert_eq!(member.names(), "member");
    };
    // `member` of 0.3.0 is a regular file.
    kill_at_each_step(|member| member.extract("9eb1860", "converted"), has_first_key);
    kill_at_each_step(|member| member.extract(RELEASE, "converting"), has_first_key);
}

/// The faults of a file system with and without an atomic exchange.
const EXCHANGES: [&str; 2] = ["-etrace=fsync", "-einject=renameat2:error=EINVAL"];

#[test]
fn a_kill_at_each_step_of_the_exchange_loses_nothing() {
    const NAME: &str = "etcd-flags-memory";
    for option in EXCHANGES.into_iter().filter(|_| has_strace()) {
        let check = |member: &Member| {
            member.has_all_keys(NAME);
            member.shell("test \"$(ls member/snap)\" = db");
        };
        let steps = kill_at_each_step_with(option, |member| member.extract(RELEASE_BESIDE, NAME), check);
        assert!(steps > 2, "{steps}");
    }
}

#[test]
#[ignore = "upgrade: needs METCD_OLD"]
fn the_previous_release_has_all_keys_or_exits_at_each_step() {
    const NAME: &str = "etcd-flags-memory";
    let old = std::env::var_os("METCD_OLD").expect("METCD_OLD names the older program");
    for option in EXCHANGES.into_iter().filter(|_| has_strace()) {
        let check = |member: &Member| {
            if member.dir.join(BELOW).is_dir() {
                member.fails(program(&old).arg("etcd"), "directory");
                let mut serve = program(&old);
                let log = member.root.path().join("log");
                ServerProcess::spawn_with_log(serve.args(["serve", "--data-dir"]).arg(&member.dir), &log).fails_with("data");
            } else {
                let mut server = member.spawn(program(&old).arg("etcd"));
                server.ready(member.port, "/readyz");
                member.serves_all_keys(NAME);
            }
            member.has_all_keys(NAME);
        };
        kill_at_each_step_with(option, |member| member.extract(RELEASE_BESIDE, NAME), check);
    }
}

#[test]
fn a_kill_at_each_step_of_a_copy_loses_nothing() {
    let root = tempfile::tempdir().unwrap();
    let volume = root.path().join("volume");
    let Some(_volume) = SmallDisk::mount_at(volume.clone(), 400).filter(|_| has_strace()) else {
        return;
    };
    let prepare = |member: &mut Member| {
        member.extract(RELEASE, "etcd-flags-sled");
        member.shell(&format!("rm -rf {0}/member; mv member {0}", volume.display()));
        symlink(volume.join("member"), member.dir.join("member")).unwrap();
    };
    kill_at_each_step(prepare, |member| {
        member.has_all_keys("etcd-flags-sled");
        member.shell("ls wal/other snapshots/other");
        assert_eq!(member.names(), "member snapshots wal");
    });
}

/// With this order, a power failure leaves one of the states that a kill leaves.
#[test]
fn each_rename_is_durable_before_the_next_one() {
    if !has_strace() {
        return;
    }
    let member = Member::of("converting");
    let trace = member.root.path().join("trace");
    let mut strace = program("strace");
    strace.args(["-y", "-etrace=?rename,?renameat,?renameat2,fsync", "-o"]).arg(&trace);
    succeeds(strace.args([metcd_path(), "etcd", "revert", "--data-dir"]).arg(&member.dir));
    let (mut pending, mut renames) = (Vec::<String>::new(), 0);
    for line in std::fs::read_to_string(trace).unwrap().lines() {
        if line.starts_with("fsync") {
            pending.retain(|directory| !line.contains(&format!("<{directory}>")));
        } else if line.starts_with("rename") && line.ends_with("= 0") && !line.contains("exchange-trial") {
            assert_eq!(pending, [""; 0], "{line}");
            let paths = line.split('"').skip(1).step_by(2);
            pending.extend(paths.map(|path| Path::new(path).parent().unwrap().display().to_string()));
            renames += 1;
        }
    }
    assert!(pending.is_empty() && renames > 10, "{renames}: {pending:?}");
}
