//! Kills `metcd recover` and `metcd snapshot restore` before their changes to files. The data directory is a mount point whose parent the
//! user does not own. A member that starts afterwards must have all data or report the remedy.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use metcd_harness::{copy_dir, not_tested};

use super::kill_points::{KillPoint, TRACE_CHANGES, assert_enough_kills, kill_points, sampled};
use super::traced::{Place, calls};

/// An unprivileged user.
const USER: u32 = 65_534;
const NONE: [&str; 2] = ["-e", "trace=none"];

/// A tmpfs mount, which requires root.
struct Mounted(PathBuf);

impl Mounted {
    fn on(dir: PathBuf) -> Option<Mounted> {
        fs::create_dir_all(&dir).unwrap();
        let mount = Command::new("mount")
            .args(["-t", "tmpfs", "-o", "size=256m", "tmpfs"])
            .arg(&dir)
            .output();
        if mount.is_ok_and(|output| output.status.success()) {
            return Some(Mounted(dir));
        }
        not_tested("a recovery on a mount point. It needs a tmpfs, so run this as root");
        None
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

/// Recursively changes the owner to [`USER`].
fn give_away(path: &Path) {
    std::os::unix::fs::lchown(path, Some(USER), Some(USER)).unwrap();
    if path.is_dir() {
        fs::read_dir(path).unwrap().for_each(|entry| give_away(&entry.unwrap().path()));
    }
}

fn empty(dir: &Path) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        match path.is_dir() {
            true => fs::remove_dir_all(path).unwrap(),
            false => fs::remove_file(path).unwrap(),
        }
    }
}

/// A mounted data directory and a copy of the binary that [`USER`] can execute.
struct Volume {
    place: Place,
    _mounted: Mounted,
}

impl Volume {
    fn new() -> Option<Volume> {
        let place = Place::new();
        let _mounted = Mounted::on(place.data())?;
        let volume = Volume { place, _mounted };
        fs::set_permissions(volume.beside("."), fs::Permissions::from_mode(0o755)).unwrap();
        fs::copy(env!("CARGO_BIN_EXE_metcd"), volume.beside("metcd")).unwrap();
        Some(volume)
    }

    fn beside(&self, name: &str) -> PathBuf {
        self.place.data().with_file_name(name)
    }

    /// Runs a tool on the data as [`USER`].
    fn run(&self, tool: &[&str], strace: &[&str]) -> Output {
        let trace = self.beside("trace-of-tool");
        fs::write(&trace, "").unwrap();
        fs::set_permissions(&trace, fs::Permissions::from_mode(0o666)).unwrap();
        let mut command = Command::new("strace");
        command.args(["-f", "-y", "-e", "signal=none"]).args(strace).arg("-o").arg(&trace);
        command
            .arg(self.beside("metcd"))
            .args(tool)
            .arg("--data-dir")
            .arg(self.place.data());
        command.stdin(Stdio::null()).current_dir("/").uid(USER).gid(USER).output().unwrap()
    }

    /// Runs a tool to its end, and returns the points before its changes.
    fn run_whole(&self, tool: &[&str]) -> Vec<KillPoint> {
        let whole = self.run(tool, &[TRACE_CHANGES]);
        assert!(whole.status.success(), "{}", String::from_utf8_lossy(&whole.stderr));
        kill_points(&fs::read_to_string(self.beside("trace-of-tool")).unwrap(), &[self.place.data()])
    }

    /// Like [`run`](Self::run), but kills the tool. Returns its last call, or `None` if it completed.
    fn run_killed(&self, tool: &[&str], point: &KillPoint) -> Option<String> {
        let killed = self.run(tool, &point.strace_options().each_ref().map(String::as_str));
        if killed.status.success() {
            return None;
        }
        assert_eq!(killed.status.signal(), Some(9), "{}", String::from_utf8_lossy(&killed.stderr));
        let trace = fs::read_to_string(self.beside("trace-of-tool")).unwrap();
        Some(calls(&trace).pop().map(|call| call.text).unwrap_or_default())
    }

    /// Starts a member and returns its response for the key, or its stderr if it exits.
    fn serve(&self) -> Result<String, String> {
        let node = self.place.try_start(&[], &NONE.map(str::to_owned)).map_err(|_| self.place.said())?;
        Ok(node.request("GET /k", "").expect("a response"))
    }

    fn begin(&self) {
        let node = self.place.start(&[], &NONE.map(str::to_owned));
        assert!(node.request("PUT /k", "before").unwrap().starts_with("HTTP/1.1 201"));
    }
}

#[test]
fn recovery_on_a_mount_point_is_atomic_if_killed() {
    const RECOVER: [&str; 2] = ["recover", "--force-new-cluster"];
    let Some(volume) = Volume::new() else { return };
    let (data, before) = (volume.place.data(), volume.beside("before"));
    volume.begin();
    copy_dir(&data, &before);
    let again = || {
        empty(&data);
        copy_dir(&before, &data);
        give_away(&data);
    };
    let holds_it = |when: &str| {
        let response = volume.serve().unwrap_or_else(|reported| panic!("{when}: {reported}"));
        assert!(response.ends_with("before"), "{when}: {response}");
        assert!(!data.join("next").exists() && !data.join("replacing").exists(), "{when}");
        data.join("before-recovery-1/identity.toml").exists()
    };

    again();
    let points = sampled(volume.run_whole(&RECOVER));
    assert!(holds_it("after the recovery"), "the previous data is retained");

    let (mut old, mut new) = (0, 0);
    for point in &points {
        again();
        let Some(last) = volume.run_killed(&RECOVER, point) else { continue };
        match holds_it(&format!("killed at {point:?}, in {last}")) {
            true => new += 1,
            false => old += 1,
        }
    }
    println!(
        "killed {} times: the old member started {old} times, the recovered member {new} times",
        old + new
    );
    assert!(old > 0 && new > 0);
    assert_enough_kills(old + new, points.len());
}

#[test]
fn killed_restore_to_a_mount_point_is_complete_or_can_be_repeated() {
    let Some(volume) = Volume::new() else { return };
    let (data, file) = (volume.place.data(), volume.beside("backup.snap"));
    let node = volume.place.start(&[], &NONE.map(str::to_owned));
    assert!(node.request("PUT /k", "before").unwrap().starts_with("HTTP/1.1 201"));
    let saved = Command::new(volume.beside("metcd"))
        .args(["--endpoints", &format!("http://{}", volume.place.client()), "snapshot", "save"])
        .arg(&file)
        .output();
    assert!(saved.unwrap().status.success());
    drop(node);
    fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
    let restore = ["snapshot", "restore", file.to_str().unwrap()];

    let reset = || {
        empty(&data);
        give_away(&data);
    };
    reset();
    let points = volume.run_whole(&restore);
    assert!(volume.serve().unwrap().ends_with("before"));

    let (mut rejected, mut killed) = (0, 0);
    for point in &points {
        reset();
        let Some(last) = volume.run_killed(&restore, point) else { continue };
        let when = format!("killed at {point:?}, in {last}");
        killed += 1;
        // Before the first change, the directory is indistinguishable from an empty directory.
        if fs::read_dir(&data).unwrap().all(|entry| entry.unwrap().file_name() != "restoring") && !data.join("identity.toml").exists() {
            continue;
        }
        let response = volume.serve().or_else(|reported| {
            assert!(reported.contains("run metcd snapshot restore again"), "{when}: {reported}");
            rejected += 1;
            give_away(&data);
            let again = volume.run(&restore, &NONE);
            assert!(again.status.success(), "{when}: {}", String::from_utf8_lossy(&again.stderr));
            volume.serve()
        });
        assert!(
            response.as_ref().is_ok_and(|response| response.ends_with("before")),
            "{when}: {response:?}"
        );
    }
    println!("{killed} restores killed, {rejected} of them repeated");
    assert!(rejected > 0);
    assert_enough_kills(killed, points.len());
}
