//! Helpers for running servers and commands. Processes are killed when their handles are dropped.

use std::process::Command;

use metcd_harness::{REQUEST_TIMEOUT, ServerProcess, assert_contains, free_ports, member_flags, metcd_path, program, serve_args};

pub use metcd_harness::{Done, Running, SOON, run, succeeds, until};
pub use metcd_harness::{free_port, nowhere};

/// Replaces the default of 5 s, which is too short on a busy machine. A later `--timeout` overrides it.
pub const TIMEOUT: [&str; 2] = ["--timeout", "60s"];
/// Offline commands, which reject `--timeout`.
pub const OFFLINE: [&str; 9] = [
    "cert",
    "completions",
    "config",
    "etcd",
    "recover",
    "serve",
    "version",
    "wal",
    "witness",
];

pub fn metcd() -> Command {
    let mut command = program(metcd_path());
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
    command
}

/// One member.
pub struct Server {
    pub url: String,
    process: ServerProcess,
    _dir: Option<tempfile::TempDir>,
}

impl Server {
    /// Starts a single member and waits until it is ready.
    pub fn start() -> Server {
        Server::start_with(&[])
    }

    /// Like [`start`](Self::start), with further flags.
    pub fn start_with(flags: &[&str]) -> Server {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = dir.path().join("data").to_str().unwrap().to_owned();
        let mut server = Server::with(free_port(), free_port(), &[&["--data-dir", &data_dir], flags].concat());
        server._dir = Some(dir);
        server.ready();
        server
    }

    /// Starts a member on these ports and waits until it is ready.
    pub fn start_at(client: u16, peer: u16, args: &[&str]) -> Server {
        let server = Server::with(client, peer, args);
        server.ready();
        server
    }

    /// Starts a member without waiting for it.
    pub fn spawn(args: &[&str]) -> Server {
        Server::with(free_port(), free_port(), args)
    }

    pub fn with(client: u16, peer: u16, args: &[&str]) -> Server {
        let mut command = metcd();
        command.args(serve_args(client, peer)).args(["--set", "log.level=warn"]).args(args);
        Server {
            url: format!("http://127.0.0.1:{client}"),
            process: ServerProcess::spawn(command.envs([REQUEST_TIMEOUT])),
            _dir: None,
        }
    }

    /// Starts a cluster and waits until all members are ready.
    pub fn cluster(count: u16) -> (Vec<Server>, tempfile::TempDir) {
        Server::cluster_with(count, &[])
    }

    pub fn cluster_with(count: u16, more: &[&str]) -> (Vec<Server>, tempfile::TempDir) {
        let dir = tempfile::tempdir().unwrap();
        (Server::cluster_in(dir.path(), count, more, |_, _| {}), dir)
    }

    /// Calls `prepare` with the peer port and the flags of each member, before its start.
    pub fn cluster_in(dir: &std::path::Path, count: u16, more: &[&str], prepare: impl Fn(u16, &[&str])) -> Vec<Server> {
        let ports = Vec::from_iter((0..count).map(|_| free_ports()));
        let members = member_flags(ports.iter().map(|[_, peer]| *peer));
        let start = |(id, [client, peer]): (u16, [u16; 2])| {
            let own = [format!("--id={id}"), format!("--data-dir={}/d{id}", dir.display())];
            let args: Vec<&str> = own.iter().chain(&members).map(String::as_str).chain(more.iter().copied()).collect();
            prepare(peer, &args);
            Server::with(client, peer, &args)
        };
        let servers = Vec::from_iter((1..).zip(ports).map(start));
        servers.iter().for_each(Server::ready);
        servers
    }

    pub fn ready(&self) {
        until("the server is healthy", || self.metcd(&["health", "--timeout", "1s"]).code == 0);
    }

    /// kill -STOP
    pub fn pause(&self) {
        self.process.pause();
    }

    /// kill -9
    pub fn kill(&mut self) {
        self.process.kill();
    }

    /// Returns a client command for this server.
    pub fn command(&self) -> Command {
        let mut command = metcd();
        command.env("METCD_ENDPOINTS", &self.url).args(TIMEOUT);
        command
    }

    pub fn metcd(&self, args: &[&str]) -> Done {
        self.metcd_with(args, b"")
    }

    pub fn metcd_with(&self, args: &[&str], input: &[u8]) -> Done {
        let is_offline = args.first().is_some_and(|name| OFFLINE.contains(name));
        let mut command = if is_offline { metcd() } else { self.command() };
        run(command.args(args), input)
    }

    /// Asserts success with an empty stderr, and returns stdout.
    pub fn ok(&self, args: &[&str]) -> String {
        let done = self.metcd(args);
        assert_eq!((done.code, done.stderr.as_str()), (0, ""), "{args:?}");
        done.text()
    }

    pub fn put_each(&self, keys: &[&str], value: &str) {
        for &key in keys {
            self.ok(&["put", key, value]);
        }
    }

    /// Returns the table of `metcd status`, and asserts that stderr has at most a warning about the quorum.
    pub fn status(&self) -> String {
        let done = self.metcd(&["status"]);
        assert!(done.code == 0 && done.stderr.lines().count() <= 1, "{}", done.stderr);
        let is_warning = done.stderr.contains("warning: ") && done.stderr.contains("a quorum is");
        assert!(done.stderr.is_empty() || is_warning, "{}", done.stderr);
        done.text()
    }

    /// Like `ok`, with JSON output.
    pub fn json(&self, args: &[&str]) -> serde_json::Value {
        let text = self.ok(&[args, &["--output", "json"]].concat());
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{args:?}: {error}: {text}"))
    }

    /// Asserts the exit code and a single error, and returns it.
    pub fn fails(&self, code: i32, args: &[&str]) -> String {
        let done = self.metcd(args);
        assert_eq!(done.code, code, "{args:?}: {}", done.stderr);
        assert!(is_one_error(&done.stderr), "{args:?}: {}", done.stderr);
        done.stderr
    }

    /// Like [`fails`](Self::fails), and asserts that the error contains `passage`.
    #[track_caller]
    pub fn fails_with(&self, code: i32, args: &[&str], passage: &str) {
        assert_contains(&self.fails(code, args), &[passage]);
    }
}

/// Returns the commands that a message advises.
pub fn advised_commands(message: &str) -> Vec<&str> {
    message.split('`').filter(|span| span.starts_with("metcd ")).collect()
}

/// Returns whether the output is one line, or one error with a line for each of its commands.
pub fn is_one_error(stderr: &str) -> bool {
    if advised_commands(stderr).len() < 2 {
        return stderr.lines().count() == 1;
    }
    stderr.lines().all(|line| advised_commands(line).len() < 2) && stderr.lines().skip(1).all(|line| line.starts_with("  "))
}

/// Returns a shell that runs a printed command in a directory.
pub fn as_printed(line: &str, dir: &std::path::Path) -> Command {
    let script = format!("metcd() {{ \"$0\" {} \"$@\"; }}; {line}", TIMEOUT.join(" "));
    let mut shell = program("/bin/sh");
    shell.env_clear().args(["-c", &script, metcd_path()]).current_dir(dir);
    shell
}

/// Encodes text as UTF-16 with a byte-order mark, as some Windows editors do.
pub fn marked_utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
}
