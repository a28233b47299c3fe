//! Runs the installed etcd and its tools, of any release from 3.4.

use std::path::Path;
use std::process::Command;

use metcd_harness::{ServerProcess, not_tested, program};

use crate::launcher::url_flags;
use crate::support::{Done, nowhere, run, succeeds, until};

pub fn is_installed(name: &str) -> bool {
    std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).any(|directory| directory.join(name).is_file())
}

/// Returns whether etcd and etcdctl are installed, and reports `test` as not tested otherwise.
pub fn has_etcd(test: &str) -> bool {
    let has_both = is_installed("etcd") && is_installed("etcdctl");
    if !has_both {
        not_tested(&format!("{test}. It needs the packages etcd-server and etcd-client"));
    }
    has_both
}

fn tool(name: &str) -> Command {
    let mut command = program(name);
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
    command
}

/// Returns 4 for etcd 3.4.
pub fn minor_release() -> u32 {
    let version = run(tool("etcd").arg("--version"), b"").text();
    version.split('.').nth(1).unwrap().parse().unwrap()
}

/// Runs etcdctl with the words of `line`.
pub fn etcdctl(url: &str, line: &str) -> Done {
    let options = ["--endpoints", url, "--dial-timeout=60s", "--command-timeout=60s"];
    run(tool("etcdctl").args(options).args(line.split(' ')), b"")
}

/// Like [`etcdctl`]. Asserts success and returns stdout.
pub fn ok(url: &str, line: &str) -> String {
    let done = etcdctl(url, line);
    assert_eq!(done.code, 0, "{line}: {}", done.stderr);
    done.text()
}

/// Runs a command that etcd 3.6 moved from etcdctl to etcdutl. Asserts success and returns stdout.
pub fn offline(args: &[&str]) -> String {
    succeeds(tool(if is_installed("etcdutl") { "etcdutl" } else { "etcdctl" }).args(args)).text()
}

/// Verifies the pages of a snapshot and returns its revision.
pub fn revision_of(snapshot: &str) -> u64 {
    let status: serde_json::Value = serde_json::from_str(&offline(&["snapshot", "status", snapshot, "-w", "json"])).unwrap();
    status["revision"].as_u64().unwrap()
}

/// A single member of etcd.
pub struct Etcd {
    pub url: String,
    process: ServerProcess,
}

impl Etcd {
    /// Starts etcd in a new directory, from a snapshot if there is one.
    pub fn start(data_dir: &Path, snapshot: Option<&str>) -> Etcd {
        Etcd::start_with(data_dir, snapshot, &[])
    }

    pub fn start_with(data_dir: &Path, snapshot: Option<&str>, flags: &[&str]) -> Etcd {
        let (url, peer) = (nowhere(), nowhere());
        let cluster = format!("default={peer}");
        let (data_dir, peer_url) = (
            format!("--data-dir={}", data_dir.display()),
            format!("--initial-advertise-peer-urls={peer}"),
        );
        let member = [&data_dir, &peer_url, "--initial-cluster", &cluster];
        if let Some(snapshot) = snapshot {
            revision_of(snapshot);
            offline(&[&["snapshot", "restore", snapshot][..], &member].concat());
        }
        let mut command = tool("etcd");
        command.args(member).args(url_flags(&url, &peer));
        command.args(["--bcrypt-cost=4", "--heartbeat-interval=20", "--election-timeout=200"]);
        let process = ServerProcess::spawn(command.args(flags));
        let health = format!("{url}/health");
        until("etcd is healthy", || {
            run(tool("curl").args(["-sf", "--max-time", "5", &health]), b"").code == 0
        });
        Etcd { url, process }
    }

    /// Shuts etcd down gracefully.
    pub fn stop(mut self) {
        self.process.stop();
    }
}
