//! Starts members whose log a test reads, and sends requests to them with curl.

use std::path::Path;
use std::process::Command;

use metcd_harness::{REQUEST_TIMEOUT, ServerProcess, program};

use crate::support::run;

/// Returns the flags of etcd that listen on these URLs and advertise them. Later flags override them.
pub fn url_flags(client: &str, peer: &str) -> Vec<String> {
    vec![
        format!("--listen-client-urls={client}"),
        format!("--advertise-client-urls={client}"),
        format!("--listen-peer-urls={peer}"),
        format!("--initial-advertise-peer-urls={peer}"),
    ]
}

/// Starts a member that writes its output to `log`. Its request timeout outlasts a busy machine.
pub fn launch(command: &mut Command, log: &Path) -> ServerProcess {
    ServerProcess::spawn_with_log(command.envs([REQUEST_TIMEOUT]), log)
}

/// Returns the body of a successful response. Paths in `args` are relative to `dir`.
pub fn fetch(dir: &Path, args: &[&str]) -> Option<String> {
    let done = run(program("curl").arg("-sf").args(args).current_dir(dir), b"");
    (done.code == 0).then(|| done.text())
}
