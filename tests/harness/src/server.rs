//! The launcher of all server processes.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};

use tempfile::{NamedTempFile, TempPath};

use crate::{Running, request, wait_for};

/// A request timeout that outlasts repeated elections on a busy machine. `--set` overrides it.
pub const REQUEST_TIMEOUT: (&str, &str) = ("METCD__LIMITS__REQUEST_TIMEOUT", "60s");

/// Returns the arguments of a server on these loopback ports.
pub fn serve_args(client: u16, peer: u16) -> [String; 5] {
    let [client, peer] = [client, peer].map(|port| format!("127.0.0.1:{port}"));
    ["serve", "--listen-client", &client, "--listen-peer", &peer].map(str::to_owned)
}

/// Returns the flags that list the members 1, 2, … with these peer ports.
pub fn member_flags(peers: impl IntoIterator<Item = u16>) -> Vec<String> {
    let flag = |(id, peer)| format!("--member={id}=http://127.0.0.1:{peer}");
    (1..).zip(peers).map(flag).collect()
}

/// A server and its log, running or not. A drop kills it, and after a panic prints the end of the log.
#[derive(Default)]
pub struct ServerProcess {
    /// The subject of failure messages.
    pub name: String,
    /// Each start appends its output to this file.
    pub log: PathBuf,
    /// A separate file for the standard output.
    pub stdout: Option<PathBuf>,
    /// The length of the log before the last start.
    pub(crate) log_offset: usize,
    child: Option<Running>,
    temporary_log: Option<TempPath>,
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            let log = fs::read(&self.log).unwrap_or_default();
            let end = String::from_utf8_lossy(&log[log.len().saturating_sub(6_000)..]);
            eprintln!("---- the end of the log of {} ----\n{end}", self.name);
        }
    }
}

impl ServerProcess {
    /// Returns a server that has not started yet.
    pub fn new(log: impl Into<PathBuf>) -> ServerProcess {
        let mut server = ServerProcess::default();
        server.log = log.into();
        server.name = format!("the server ({})", server.log.display());
        server
    }

    /// Starts a server with a temporary log.
    pub fn spawn(command: &mut Command) -> ServerProcess {
        let log = NamedTempFile::new().unwrap().into_temp_path();
        let mut server = ServerProcess::spawn_with_log(command, &log);
        server.temporary_log = Some(log);
        server
    }

    /// Starts a server with an empty log at this path.
    pub fn spawn_with_log(command: &mut Command, log: &Path) -> ServerProcess {
        File::create(log).unwrap();
        let mut server = ServerProcess::new(log);
        server.start(command);
        server
    }

    /// Starts the command, after it has killed the previous process.
    pub fn start(&mut self, command: &mut Command) {
        self.kill();
        let log = File::options().create(true).append(true).open(&self.log).unwrap();
        self.log_offset = log.metadata().unwrap().len() as usize;
        let stdout = self.stdout.as_ref().map_or_else(|| log.try_clone(), File::create).unwrap();
        self.child = Some(Running::spawn(command.stdin(Stdio::null()).stdout(stdout).stderr(log)));
    }

    /// Returns the output of all starts.
    pub fn log_text(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Returns the output since the last start.
    pub fn last_log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap()[self.log_offset..]).into_owned()
    }

    /// Polls until the condition is true. Returns the exit status if the process exits first.
    #[track_caller]
    pub fn try_until(&mut self, what: &str, mut condition: impl FnMut(&Self) -> bool) -> Result<(), ExitStatus> {
        wait_for(what, || {
            // The order ensures that the condition sees the complete log of an exited process.
            let status = self.child().0.try_wait().unwrap();
            if condition(self) { Some(Ok(())) } else { status.map(Err) }
        })
    }

    /// Polls until the condition is true. Panics if the process exits first.
    #[track_caller]
    pub fn until(&mut self, what: &str, condition: impl FnMut(&Self) -> bool) {
        if let Err(status) = self.try_until(what, condition) {
            panic!("{} exited ({status}) during the wait for: {what}\n{}", self.name, self.last_log());
        }
    }

    /// Waits until `GET /readyz` returns 200. Returns the exit status if the process exits first.
    #[track_caller]
    pub fn try_ready(&mut self, port: u16) -> Result<(), ExitStatus> {
        self.try_until("the server is ready", |_| is_ok(port, "/readyz"))
    }

    /// Waits until `GET probe` returns 200.
    #[track_caller]
    pub fn ready(&mut self, port: u16, probe: &str) {
        self.until("the server is ready", |_| is_ok(port, probe));
    }

    /// Waits until the output of the last start contains `text`.
    #[track_caller]
    pub fn logs(&mut self, text: &str) {
        self.until(text, |server| server.last_log().contains(text));
    }

    /// Waits until the process fails, and asserts that its output contains `text`.
    #[track_caller]
    pub fn fails_with(&mut self, text: &str) {
        let (status, log) = (self.end(), self.last_log());
        assert!(!status.success() && log.contains(text), "{text}: {status}: {log}");
    }

    fn child(&mut self) -> &mut Running {
        self.child.as_mut().expect("the server was started")
    }

    fn running(&self) -> &Running {
        self.child.as_ref().expect("the server was started")
    }

    pub fn is_running(&mut self) -> bool {
        self.child.as_mut().is_some_and(|child| matches!(child.0.try_wait(), Ok(None)))
    }

    pub fn pid(&self) -> u32 {
        self.running().0.id()
    }

    /// Sends a signal, such as `TERM`.
    pub fn signal(&self, name: &str) {
        self.running().signal(name);
    }

    pub fn pause(&self) {
        self.running().pause();
    }

    pub fn resume(&self) {
        self.signal("CONT");
    }

    pub fn terminate(&self) {
        self.signal("TERM");
    }

    /// Sends SIGKILL and waits for the exit. Returns false if no start has happened since the last kill.
    pub fn kill(&mut self) -> bool {
        self.child.take().is_some()
    }

    /// Waits for the exit status, with a deadline.
    pub fn end(&mut self) -> ExitStatus {
        self.child().end()
    }

    /// Shuts the server down gracefully, which flushes its logs.
    pub fn stop(&mut self) -> ExitStatus {
        self.terminate();
        self.end()
    }

    /// Resets the peak resident set size. See `clear_refs` in proc(5).
    pub fn forget_peak(&self) {
        fs::write(format!("/proc/{}/clear_refs", self.pid()), "5").unwrap();
    }

    /// Returns the resident bytes, peak resident bytes and open descriptors from /proc.
    pub fn figures(&self) -> (u64, u64, usize) {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap_or_default();
        let kibibytes = |name: &str| status.split_once(name)?.1.split_whitespace().next()?.parse::<u64>().ok();
        let [resident, peak] = ["VmRSS:", "VmHWM:"].map(|name| kibibytes(name).unwrap_or(0) << 10);
        let descriptors = fs::read_dir(format!("/proc/{}/fd", self.pid())).map_or(0, Iterator::count);
        (resident, peak, descriptors)
    }
}

fn is_ok(port: u16, probe: &str) -> bool {
    request(port, &format!("GET {probe}"), "").is_some_and(|response| response.starts_with("HTTP/1.1 200"))
}
