//! Runs a single member under strace and parses the trace.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};

use metcd_harness::{REQUEST_TIMEOUT, ServerProcess, free_ports, metcd_path, poll, serve_args};

pub use metcd_harness::{SOON, wait_for};

/// Directory and ports of a member, kept across restarts.
pub struct Place {
    dir: tempfile::TempDir,
    client: String,
    client_port: u16,
    peer_port: u16,
}

impl Place {
    pub fn new() -> Place {
        let [client_port, peer_port] = free_ports();
        Place {
            // Use the canonical path, because strace compares paths and cannot resolve files that do not exist yet.
            dir: tempfile::tempdir_in(std::env::temp_dir().canonicalize().unwrap()).unwrap(),
            client: format!("127.0.0.1:{client_port}"),
            client_port,
            peer_port,
        }
    }

    pub fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Returns the client address.
    pub fn client(&self) -> &str {
        &self.client
    }

    /// Starts the member under strace and waits until it is ready.
    pub fn start(&self, serve: &[&str], strace: &[String]) -> Traced<'_> {
        self.try_start(serve, strace).unwrap_or_else(|ended| {
            panic!(
                "strace exited with {ended:?}: tracing must be allowed (in a container: --cap-add SYS_PTRACE)\n{}",
                self.said()
            )
        })
    }

    /// Like [`start`](Self::start), but returns the exit status if the member exits before it is ready.
    pub fn try_start(&self, serve: &[&str], strace: &[String]) -> Result<Traced<'_>, ExitStatus> {
        let mut command = Command::new("strace");
        command.args(["-f", "-y", "-s", "64", "-e", "signal=none"]).args(strace);
        // Without the filter, the member stops at each call even if none is traced.
        command.args(strace.iter().any(|option| option == "trace=none").then_some("--seccomp-bpf"));
        command.arg("-o").arg(self.dir.path().join("trace")).arg(metcd_path());
        command.args(serve_args(self.client_port, self.peer_port)).args(serve);
        // A stall of the disk must not decide a test.
        command.arg("--data-dir").arg(self.data()).envs([REQUEST_TIMEOUT]);
        let strace = ServerProcess::spawn_with_log(&mut command, &self.dir.path().join("said"));
        let mut traced = Traced { strace, place: self };
        traced.strace.try_ready(self.client_port).map(|()| traced)
    }

    /// Returns the member's stderr since its last start.
    pub fn said(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("said")).unwrap()
    }

    /// Returns the trace since the last start. It includes every response that a client has received.
    pub fn trace(&self) -> String {
        let raw = std::fs::read(self.dir.path().join("trace")).unwrap();
        String::from_utf8_lossy(&raw).into_owned()
    }
}

/// A member under strace. It is killed on drop.
pub struct Traced<'a> {
    strace: ServerProcess,
    place: &'a Place,
}

impl Drop for Traced<'_> {
    fn drop(&mut self) {
        // Kill the member, which also stops strace. Killing strace would only detach it.
        self.signal("KILL");
        poll(SOON, || (!self.strace.is_running()).then_some(()));
    }
}

impl Traced<'_> {
    /// Sends a signal to the member.
    pub fn signal(&self, name: &str) {
        let pid = self.strace.pid();
        let children = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
        for child in children.split_whitespace() {
            metcd_harness::signal(child.parse().unwrap(), name);
        }
    }

    /// Waits for the member to exit. strace exits with the same status.
    pub fn ended(&mut self) -> ExitStatus {
        self.strace.try_until("the member exits", |_| false).unwrap_err()
    }

    /// Sends a request on a new connection and reads the complete response.
    pub fn request(&self, line: &str, body: &str) -> Option<String> {
        metcd_harness::request(self.place.client_port, line, body)
    }
}

/// One line of the trace: thread, call and the rest. A call that another thread's line interrupts has two lines.
#[derive(Debug, PartialEq)]
pub enum Line<'a> {
    Whole(&'a str),
    Begins(&'a str),
    Ends(&'a str),
}

pub fn parse(line: &str) -> Option<(&str, Line<'_>)> {
    let (thread, rest) = line.split_once(' ')?;
    let rest = rest.trim_start();
    let parsed = if let Some(begin) = rest.strip_suffix("<unfinished ...>") {
        Line::Begins(begin)
    } else if rest.starts_with("<... ") {
        Line::Ends(rest)
    } else {
        Line::Whole(rest)
    };
    Some((thread, parsed))
}

/// A completed call, with the numbers of its first and last trace line.
pub struct Call {
    pub text: String,
    pub begun: usize,
    pub ended: usize,
}

/// The calls of a trace, in the order in which they returned.
pub fn calls(trace: &str) -> Vec<Call> {
    let mut begun: BTreeMap<&str, (usize, &str)> = BTreeMap::new();
    let mut calls = Vec::new();
    for (number, (thread, line)) in trace.lines().filter_map(parse).enumerate() {
        match line {
            Line::Whole(call) => calls.push(Call {
                text: call.to_owned(),
                begun: number,
                ended: number,
            }),
            Line::Begins(call) => drop(begun.insert(thread, (number, call))),
            Line::Ends(rest) => {
                let end = rest.split_once("resumed>").map(|(_, end)| end);
                if let (Some((at, call)), Some(end)) = (begun.remove(thread), end) {
                    calls.push(Call {
                        text: format!("{}{end}", call.trim_end()),
                        begun: at,
                        ended: number,
                    });
                }
            }
        }
    }
    calls
}

impl Call {
    pub fn name(&self) -> &str {
        self.text.split_once('(').map_or("", |(name, _)| name)
    }

    pub fn is_one_of(&self, names: &[&str]) -> bool {
        names.contains(&self.name())
    }

    pub fn succeeded(&self) -> bool {
        let result = self.text.rsplit_once("= ").map_or("", |(_, result)| result);
        result.starts_with(|first: char| first.is_ascii_digit())
    }

    /// Returns the path of the file descriptor in the first argument.
    pub fn file(&self) -> Option<&Path> {
        let (_, rest) = self.text.split_once('<')?;
        Some(Path::new(rest.split_once('>')?.0))
    }

    /// Returns the quoted absolute paths among the arguments.
    pub fn paths(&self) -> Vec<&Path> {
        let quoted = self.text.split('"').skip(1).step_by(2);
        quoted.filter(|text| text.starts_with('/')).map(Path::new).collect()
    }
}
