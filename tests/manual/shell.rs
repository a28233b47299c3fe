//! Runs a script in a temporary directory, with free loopback ports in place of the documented addresses.

use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use metcd_harness::free_ports;
use rustix::process::{Pid, Signal, kill_process_group};

use crate::page::{read, repository};

const PROGRAM: &str = env!("CARGO_BIN_EXE_metcd");
/// A page takes seconds. The limit stops a command that hangs.
const LIMIT: Duration = Duration::from_secs(300);
/// Time for the script to report its step and to stop its members.
const CLEANUP_LIMIT: Duration = Duration::from_secs(30);

/// Gives each documented pair of a client and a peer address its own ports, so that a command for the wrong member fails.
fn with_free_ports(script: &str) -> String {
    let machines = (1..=9).map(|n| (format!("10.0.0.{n}"), 3379));
    let local = [3379, 4379, 5379, 7379].map(|port| ("127.0.0.1".to_owned(), port));
    let mut script = script.replace("localhost:", "127.0.0.1:").replace("10.0.0.$n:", "machine$n:");
    for (host, client) in machines.chain(local).chain([("10.0.1.1".to_owned(), 2379)]) {
        for (documented, free) in (client..).zip(free_ports::<2>()) {
            script = script.replace(&format!("{host}:{documented}"), &format!("127.0.0.1:{free}"));
        }
    }
    assert!(!script.contains("10.0."), "an address has no replacement:\n{script}");
    script
}

/// Returns the search path: the `metcd` wrapper, the etcd programs that scripts/compat has built, and the system's path.
fn search_path() -> String {
    let target = Path::new(PROGRAM).ancestors().nth(2).unwrap();
    let system = std::env::var("PATH").unwrap();
    format!(
        "{}/tests/manual/bin:{}/etcd-tools:{system}",
        repository().display(),
        target.display()
    )
}

/// Redirects the packaged configuration to the directory of the test.
pub fn with_own_files(script: &str) -> String {
    script.replace("/etc/metcd", "etc/metcd")
}

pub fn is_installed(program: &str) -> bool {
    if program == "root" {
        let probe = Command::new("unshare")
            .args(["--mount", "setpriv", "--reuid=3379", "true"])
            .output();
        return probe.is_ok_and(|probe| probe.status.success());
    }
    std::env::split_paths(&search_path()).any(|directory| directory.join(program).is_file())
}

/// Waits for the leader of a process group, and stops the group after [`LIMIT`].
fn wait_with_limit(mut leader: Child) -> ExitStatus {
    let group = Pid::from_child(&leader);
    let (sender, exit) = sync_channel(1);
    std::thread::spawn(move || sender.send(leader.wait().unwrap()));
    for (limit, signal) in [(LIMIT, Signal::TERM), (CLEANUP_LIMIT, Signal::KILL)] {
        if let Ok(status) = exit.recv_timeout(limit) {
            return status;
        }
        // The group can have exited just now.
        let _ = kill_process_group(group, signal);
    }
    exit.recv().unwrap()
}

/// Runs `script` after prelude.sh. The error contains the output of the failed step.
pub fn run(script: &str) -> Result<(), String> {
    let directory = tempfile::tempdir().unwrap();
    let home = directory.path();
    symlink(repository().join("scripts"), home.join("scripts")).unwrap();
    let script = with_free_ports(&(with_own_files(&read("tests/manual/prelude.sh")) + script));
    std::fs::write(home.join("page.sh"), script).unwrap();
    let report = std::fs::File::create(home.join("report")).unwrap();
    let bash = Command::new("bash")
        .arg("page.sh")
        .process_group(0)
        .current_dir(home)
        .env_clear()
        .env("PATH", search_path())
        .env("HOME", home)
        .env("METCD_BIN", PROGRAM)
        .env("REPOSITORY", repository())
        .stdin(Stdio::null())
        .stdout(report.try_clone().unwrap())
        .stderr(report)
        .spawn()
        .unwrap();
    let status = wait_with_limit(bash);
    let report = std::fs::read(home.join("report")).unwrap();
    if status.success() {
        Ok(())
    } else {
        Err(format!("{status}\n{}", String::from_utf8_lossy(&report)))
    }
}
