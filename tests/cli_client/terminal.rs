//! Output that appears only on a terminal.

use std::io::{Read as _, Write as _};
use std::path::Path;
use std::process::{ChildStdin, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use metcd_harness::{noise, not_tested, program};

use crate::support::{Running, Server, TIMEOUT, until};

/// A command on a pseudo-terminal.
pub struct Terminal {
    _process: Running,
    keyboard: ChildStdin,
    screen: Arc<Mutex<Vec<u8>>>,
    watched: JoinHandle<()>,
}

impl Terminal {
    /// Prints a warning and returns `None` if `script` is not installed.
    pub fn open(server: &Server, args: &str, state: &Path) -> Option<Terminal> {
        Terminal::open_with(server, args, state, &[])
    }

    pub fn open_with(server: &Server, args: &str, state: &Path, environment: &[(&str, &str)]) -> Option<Terminal> {
        let line = format!("{} {} {args}", env!("CARGO_BIN_EXE_metcd"), TIMEOUT.join(" "));
        Terminal::run(server, &line, state, environment)
    }

    /// Like [`Terminal::open`], for any shell command.
    pub fn run(server: &Server, line: &str, state: &Path, environment: &[(&str, &str)]) -> Option<Terminal> {
        // util-linux's `script` gives a command a terminal.
        let is_here = Command::new("script").arg("--version").stdout(Stdio::null()).status().is_ok();
        let mut command = program("script");
        command.args(["-qfec", line, "/dev/null"]);
        command
            .env("METCD_ENDPOINTS", &server.url)
            .env("XDG_STATE_HOME", state)
            .env("TERM", "xterm")
            .env_remove("NO_COLOR")
            .envs(environment.iter().copied());
        if !is_here {
            not_tested(&format!("`{line}` at a terminal. There is no `script` here (package bsdutils)"));
            return None;
        }
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let keyboard = child.stdin.take().unwrap();
        let mut output = child.stdout.take().unwrap();
        let screen = Arc::new(Mutex::new(Vec::new()));
        let shown = screen.clone();
        let watched = std::thread::spawn(move || {
            let mut chunk = [0; 1024];
            while let Ok(read @ 1..) = output.read(&mut chunk) {
                shown.lock().unwrap().extend_from_slice(&chunk[..read]);
            }
        });
        Some(Terminal {
            _process: Running(child),
            keyboard,
            screen,
            watched,
        })
    }

    pub fn types(&mut self, text: &str) {
        self.screen.lock().unwrap().clear();
        self.keyboard.write_all(text.as_bytes()).unwrap();
        self.keyboard.flush().unwrap();
    }

    /// Types `text`, then presses Tab until it is completed. One attempt can exceed the completion timeout of 500 ms.
    pub fn completes(&mut self, text: &str, completed: &str) {
        self.types(text);
        let mut next = Instant::now();
        until(completed, || {
            if Instant::now() >= next {
                self.keyboard.write_all(b"\t").unwrap();
                self.keyboard.flush().unwrap();
                next = Instant::now() + Duration::from_secs(2);
            }
            self.screen().contains(completed)
        });
    }

    pub fn shows(&self, text: &str) {
        until(text, || self.screen().contains(text));
    }

    /// Waits for the command to exit and returns its output.
    pub fn end(self) -> String {
        until("the command exits", || self.watched.is_finished());
        self.screen()
    }

    fn screen(&self) -> String {
        String::from_utf8_lossy(&self.screen.lock().unwrap()).into_owned()
    }
}

#[test]
fn table_header_is_bold_unless_no_color_is_set() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let Some(bold) = Terminal::open(&server, "status", dir.path()) else {
        return;
    };
    let bold = bold.end();
    assert!(bold.contains("\x1b[1mENDPOINT") && bold.contains("\x1b[0m"), "{bold:?}");
    let plain = Terminal::open_with(&server, "status", dir.path(), &[("NO_COLOR", "1")])
        .unwrap()
        .end();
    assert!(plain.contains("ENDPOINT") && !plain.contains('\x1b'), "{plain:?}");
    let piped = server.status();
    assert!(piped.starts_with("ENDPOINT") && !piped.contains('\x1b'), "{piped:?}");
}

#[test]
fn bench_shows_progress() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let Some(mut bench) = Terminal::open(&server, "bench put --duration 10m --warm-up 0s", dir.path()) else {
        return;
    };
    until("progress is shown", || {
        let shown = bench.screen();
        let mut responded = shown.split("/s, ").skip(1);
        responded.any(|text| text.starts_with(|c| ('1'..='9').contains(&c)) && text.contains(" requests, 0 failed"))
    });
    assert!(!bench.screen().contains("p99.99"), "{:?}", bench.screen());
    bench.types("\x03");
    let shown = bench.end();
    assert!(shown.contains("p99.99"), "{shown:?}");
    // `ok` asserts that stderr is empty.
    let piped = server.ok(&["bench", "put", "-n", "100", "--warm-up", "0s"]);
    assert!(!piped.contains("requests, 0 failed"), "{piped}");
}

#[test]
fn backup_shows_progress_with_an_estimated_total() {
    let server = Server::start();
    let line = |n: u32| format!("{{\"key\":\"k{n}\",\"value\":\"{}\"}}\n", noise(10_000));
    let lines: String = (0..300).map(line).collect();
    let done = server.metcd_with(&["import"], format!("{lines}{{\"end\":true}}\n").as_bytes());
    assert_eq!(done.code, 0, "{}", done.stderr);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup.snap");
    let file = file.to_str().unwrap();
    let Some(save) = Terminal::open(&server, &format!("snapshot save {file}"), dir.path()) else {
        return;
    };
    let shown = save.end();
    let progress = shown.split("saved revision").next().unwrap_or_default();
    // 300 values of 10,000 bytes plus metadata.
    assert!(progress.contains("save ") && progress.contains(" of about 2.88 MiB, "), "{shown:?}");
    assert!(shown.contains("saved revision"), "{shown:?}");
    // `ok` asserts that stderr is empty.
    server.ok(&["snapshot", "save", file]);
}

#[test]
fn export_and_import_show_progress() {
    let server = Server::start();
    let line = |n: u32| format!("{{\"key\":\"k{n}\",\"value\":\"{}\"}}\n", "v".repeat(10_000));
    let lines: String = (0..300).map(line).collect();
    let dir = tempfile::tempdir().unwrap();
    let (given, taken) = (dir.path().join("given.jsonl"), dir.path().join("taken.jsonl"));
    std::fs::write(&given, format!("{lines}{{\"end\":true}}\n")).unwrap();
    let Some(import) = Terminal::open(&server, &format!("import {}", given.display()), dir.path()) else {
        return;
    };
    let shown = import.end();
    let progress = shown.split("imported 300 keys").next().unwrap_or_default();
    // 300 values of 10,000 bytes plus JSON syntax.
    assert!(progress.contains("import ") && progress.contains(" of 2.87 MiB, "), "{shown:?}");
    assert!(shown.contains("imported 300 keys"), "{shown:?}");

    let export = Terminal::open(&server, &format!("export --file {}", taken.display()), dir.path()).unwrap();
    let shown = export.end();
    let progress = shown.split("exported 300 keys").next().unwrap_or_default();
    assert!(progress.contains("export ") && progress.contains(" of 300 keys, "), "{shown:?}");
    assert!(shown.contains("exported 300 keys"), "{shown:?}");

    // `ok` asserts that stderr is empty.
    server.ok(&["import", given.to_str().unwrap()]);
    server.ok(&["export", "--file", taken.to_str().unwrap()]);
}

/// Many programs skip their cleanup on a second SIGINT.
#[test]
fn ctrl_c_reaches_the_command_of_a_lock_once() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let script = dir.path().join("script");
    // Ctrl-C may come before a sleep has begun.
    std::fs::write(
        &script,
        "trap 'echo got it; got=it' INT; trap 'echo told to end' TERM; echo ready; until [ $got ]; do sleep 0.05; done; sleep 0.5; echo finished; exit 4\n",
    )
    .unwrap();
    let args = format!("lock l -- sh {}", script.display());
    let Some(mut lock) = Terminal::open(&server, &args, dir.path()) else {
        return;
    };
    lock.shows("ready");
    let typed = Instant::now();
    lock.types("\x03");
    let shown = lock.end();
    assert_eq!(shown.matches("got it").count(), 1, "{shown:?}");
    // On a busy machine, the command can run long enough to get SIGTERM.
    let took_long = typed.elapsed() > Duration::from_secs(2);
    assert!(took_long || !shown.contains("told to end"), "{shown:?}");
    assert!(shown.contains("finished") && shown.contains("failed with exit code 4"), "{shown:?}");
    assert_eq!(server.ok(&["lease", "list"]), "");
}

#[test]
fn a_closed_terminal_ends_a_lock_whose_command_survives_sighup() {
    let (server, dir) = (Server::start(), tempfile::tempdir().unwrap());
    let command = "sh -c 'trap \"\" HUP; echo began; sleep 600'";
    let line = format!(
        "exec {} {} lock l --ttl 1h -- {command}",
        env!("CARGO_BIN_EXE_metcd"),
        TIMEOUT.join(" ")
    );
    let Some(terminal) = Terminal::run(&server, &line, dir.path(), &[]) else {
        return;
    };
    terminal.shows("began");
    drop(terminal);
    until("the lock is released", || server.ok(&["ls"]).is_empty());
}
