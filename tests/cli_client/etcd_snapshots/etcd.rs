//! Runs the installed etcd and its tools, of any release from 3.4.

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use metcd_harness::program;

use crate::support::{Done, Running, nowhere, run, until};

pub fn is_installed(name: &str) -> bool {
    std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).any(|directory| directory.join(name).is_file())
}

/// Returns whether etcd and etcdctl are installed, and reports `test` as not tested otherwise.
pub fn has_etcd(test: &str) -> bool {
    let has_both = is_installed("etcd") && is_installed("etcdctl");
    if !has_both {
        let _ = writeln!(
            std::io::stderr(),
            "!!! NOT TESTED: {test}. It needs the packages etcd-server and etcd-client"
        );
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
    let done = run(tool(if is_installed("etcdutl") { "etcdutl" } else { "etcdctl" }).args(args), b"");
    assert_eq!(done.code, 0, "{args:?}: {}", done.stderr);
    done.text()
}

/// Verifies the pages of a snapshot and returns its revision.
pub fn revision_of(snapshot: &str) -> u64 {
    let status: serde_json::Value = serde_json::from_str(&offline(&["snapshot", "status", snapshot, "-w", "json"])).unwrap();
    status["revision"].as_u64().unwrap()
}

/// A single member of etcd.
pub struct Etcd {
    pub url: String,
    process: Running,
}

impl Etcd {
    /// Starts etcd in a new directory, from a snapshot if there is one.
    pub fn start(data_dir: &Path, snapshot: Option<&str>) -> Etcd {
        Etcd::start_with(data_dir, snapshot, &[])
    }

    pub fn start_with(data_dir: &Path, snapshot: Option<&str>, flags: &[&str]) -> Etcd {
        let (url, peer) = (nowhere(), nowhere());
        let cluster = format!("default={peer}");
        let member = [
            "--data-dir",
            data_dir.to_str().unwrap(),
            "--initial-advertise-peer-urls",
            &peer,
            "--initial-cluster",
            &cluster,
        ];
        if let Some(snapshot) = snapshot {
            revision_of(snapshot);
            offline(&[&["snapshot", "restore", snapshot][..], &member].concat());
        }
        let child = tool("etcd")
            .args(member)
            .args([
                "--listen-client-urls",
                &url,
                "--advertise-client-urls",
                &url,
                "--listen-peer-urls",
                &peer,
            ])
            .args(["--bcrypt-cost=4", "--heartbeat-interval=20", "--election-timeout=200"])
            .args(flags)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        let process = Running(child.unwrap());
        let health = format!("{url}/health");
        until("etcd is healthy", || {
            run(tool("curl").args(["-sf", "--max-time", "5", &health]), b"").code == 0
        });
        Etcd { url, process }
    }

    /// Shuts etcd down gracefully.
    pub fn stop(mut self) {
        assert_eq!(run(tool("kill").arg(self.process.0.id().to_string()), b"").code, 0);
        self.process.end();
    }
}
