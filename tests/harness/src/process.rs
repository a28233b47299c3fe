//! Processes, signals and waits with a deadline.

use std::ffi::OsStr;
use std::io::{Read, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, LazyLock, Once};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use signal_hook::low_level::signal_name;

/// Deadline for conditions. It is generous because the machine may be busy.
pub const SOON: Duration = Duration::from_secs(120);
pub(crate) const POLL: Duration = Duration::from_millis(20);

/// Reports a test that cannot run. It bypasses the output capture, which hides the output of passing tests.
pub fn not_tested(what: &str) {
    let _ = writeln!(std::io::stderr(), "!!! NOT TESTED: {what}");
}

/// Returns the program of this build.
pub fn metcd_path() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| {
        let path = std::env::var("CARGO_BIN_EXE_metcd").expect("run the suite with cargo, or set CARGO_BIN_EXE_metcd to the program");
        assert!(
            std::path::Path::new(&path).exists(),
            "{path} does not exist: set CARGO_BIN_EXE_metcd to the program"
        );
        path
    });
    &PATH
}

/// Polls until the closure returns `Some`. Returns `None` after `within`.
pub fn poll<T>(within: Duration, mut look: impl FnMut() -> Option<T>) -> Option<T> {
    let begin = Instant::now();
    loop {
        let found = look();
        if found.is_some() || begin.elapsed() > within {
            return found;
        }
        // Most client commands exit within a few milliseconds.
        std::thread::sleep((begin.elapsed() / 8).clamp(POLL / 4, POLL));
    }
}

/// Like [`poll`], in an asynchronous test. Panics with `what` after `within`.
pub async fn eventually<T>(what: &str, within: Duration, mut look: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + within;
    loop {
        if let Some(found) = look().await {
            return found;
        }
        assert!(Instant::now() < deadline, "timed out after {within:?} waiting for {what}");
        tokio::time::sleep(POLL).await;
    }
}

/// Like [`until`], in an asynchronous test.
pub async fn soon(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    eventually(what, SOON, async || condition().await.then_some(())).await;
}

/// Returns the output of `future`. Panics with `what` after [`SOON`].
pub async fn in_time<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(SOON, future).await.expect(what)
}

/// Polls until the closure returns `Some`. Panics with `what` at the deadline.
#[track_caller]
pub fn wait_for<T>(what: &str, look: impl FnMut() -> Option<T>) -> T {
    let Some(found) = poll(SOON, look) else {
        panic!("timed out after {SOON:?}: {what}")
    };
    found
}

/// Polls until the condition is true.
#[track_caller]
pub fn until(what: &str, mut condition: impl FnMut() -> bool) {
    wait_for(what, || condition().then_some(()));
}

/// Returns a command with default signal dispositions. Under `nohup` or in a background job, a child would inherit ignored signals.
pub fn program(path: impl AsRef<OsStr>) -> Command {
    static HANDLERS: Once = Once::new();
    // exec keeps an ignored signal, and resets a handled one. In this process, the handlers take the default action.
    HANDLERS.call_once(|| {
        for signal in [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::TSTP] {
            signal_hook::flag::register_conditional_default(signal.as_raw(), Arc::new(AtomicBool::new(true))).unwrap();
        }
    });
    Command::new(path)
}

/// Sends `line`, such as `GET /key`, on a new connection. Returns the complete response, or `None` if the connection failed.
pub fn request(port: u16, line: &str, body: &str) -> Option<String> {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).ok()?;
    stream.set_read_timeout(Some(SOON)).ok()?;
    let length = body.len();
    let request = format!("{line} HTTP/1.1\r\nhost: 127.0.0.1:{port}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    Some(response)
}

/// Sends a signal, such as `TERM`, to a process. Returns whether the process existed.
pub fn signal(pid: u32, name: &str) -> bool {
    let number = (1..32).find(|number| signal_name(*number) == Some(&format!("SIG{name}")));
    let signal = number.and_then(Signal::from_named_raw).expect("the name of a signal");
    kill_process(Pid::from_raw(pid as i32).unwrap(), signal).is_ok()
}

/// A process that is killed on drop.
pub struct Running(pub Child);

impl Drop for Running {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Running {
    #[track_caller]
    pub fn spawn(command: &mut Command) -> Running {
        let started = command.spawn();
        Running(started.unwrap_or_else(|error| panic!("cannot run {:?} ({error}): install it", command.get_program())))
    }

    /// Sends a signal, such as `TERM`.
    pub fn signal(&self, name: &str) {
        assert!(signal(self.0.id(), name), "kill -{name} {}", self.0.id());
    }

    /// Sends SIGSTOP and waits for its effect. All threads keep running until one of them receives the signal.
    pub fn pause(&self) {
        self.signal("STOP");
        until("the process does not stop", || {
            let Ok(threads) = std::fs::read_dir(format!("/proc/{}/task", self.0.id())) else {
                // macOS has no /proc.
                let state = Command::new("ps").args(["-o", "state=", "-p", &self.0.id().to_string()]).output();
                return matches!(state.unwrap().stdout.trim_ascii_start(), [b'T' | b'Z', ..]);
            };
            let mut states = threads.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("stat")).ok());
            states.any(|state| state.contains(") T ") || state.contains(") Z "))
        });
    }

    /// Sends SIGKILL and waits for the exit.
    pub fn kill(&mut self) {
        // The process may have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }

    /// Waits for the exit status, with a deadline.
    pub fn end(&mut self) -> ExitStatus {
        end_of(&mut self.0)
    }
}

/// Waits for a process to exit. Kills it and panics after the timeout.
pub fn end_of(child: &mut Child) -> ExitStatus {
    poll(SOON, || child.try_wait().unwrap()).unwrap_or_else(|| {
        // Killing the process also unblocks the readers of its output.
        let _ = child.kill();
        let _ = child.wait();
        panic!("process {} did not exit within {SOON:?}", child.id());
    })
}

/// Like [`end_of`], and also collects the piped output.
pub fn output_of(mut child: Child) -> Output {
    let stdout = child.stdout.take().map(read_all);
    let stderr = child.stderr.take().map(read_all);
    let status = end_of(&mut child);
    let read = |reader: Option<std::thread::JoinHandle<Vec<u8>>>| reader.map(|reader| reader.join().unwrap()).unwrap_or_default();
    Output {
        status,
        stdout: read(stdout),
        stderr: read(stderr),
    }
}

fn read_all(mut pipe: impl Read + Send + 'static) -> std::thread::JoinHandle<Vec<u8>> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        pipe.read_to_end(&mut bytes).unwrap();
        bytes
    })
}

/// The result of a command.
pub struct Done {
    pub code: i32,
    pub stdout: Vec<u8>,
    pub stderr: String,
}

impl Done {
    pub fn text(&self) -> String {
        String::from_utf8(self.stdout.clone()).unwrap()
    }

    /// Asserts the exit code, and that the standard error contains each of the passages.
    #[track_caller]
    pub fn reports(&self, code: i32, passages: &[&str]) {
        assert_eq!(self.code, code, "{}", self.stderr);
        assert_contains(&self.stderr, passages);
    }
}

/// Runs a command with this standard input, and a deadline.
pub fn run(command: &mut Command, input: &[u8]) -> Done {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let input = input.to_vec();
    let feeder = std::thread::spawn(move || {
        // A command that does not read its input is fine.
        let _ = stdin.write_all(&input);
    });
    let Output { status, stdout, stderr } = output_of(child);
    feeder.join().unwrap();
    Done {
        code: status.code().unwrap_or(-1),
        stdout,
        stderr: String::from_utf8_lossy(&stderr).into_owned(),
    }
}

/// Asserts that a command succeeds.
#[track_caller]
pub fn succeeds(command: &mut Command) -> Done {
    let done = run(command, b"");
    assert_eq!(
        done.code,
        0,
        "{command:?}: {}{}",
        String::from_utf8_lossy(&done.stdout),
        done.stderr
    );
    done
}

/// Asserts that `text` contains each of the passages.
#[track_caller]
pub fn assert_contains(text: &str, passages: &[&str]) {
    for passage in passages {
        assert!(text.contains(passage), "{passage:?} is missing in: {text}");
    }
}

/// Asserts that `text` contains none of the passages.
#[track_caller]
pub fn assert_lacks(text: &str, passages: &[&str]) {
    for passage in passages {
        assert!(!text.contains(passage), "{passage:?} is unexpected in: {text}");
    }
}
