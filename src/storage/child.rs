//! Runs disk engine tests in a child process with a timeout. Third-party engines can hang: for example,
//! RocksDB can loop on a corrupted manifest.

use std::io::Read;
use std::process::{Command, Stdio};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

/// Much longer than any engine test takes on a busy machine.
const DEADLINE: Duration = Duration::from_secs(840);
const CHILD: &str = "METCD_TEST_CHILD";

/// Runs `body` of the named test (its path without the crate) in a child process. A failed assertion or a timeout fails the test.
pub(crate) fn run(test: &str, body: impl FnOnce()) {
    if std::env::var_os(CHILD).is_some() {
        return body();
    }
    let Some((passed, output)) = run_child(test) else {
        panic!("{test}: timed out after {} s", DEADLINE.as_secs());
    };
    assert!(
        passed && output.contains("1 passed"),
        "{test} failed in the child process:\n{output}"
    );
}

/// Returns whether the child passed, and its output. Returns `None` on timeout.
fn run_child(test: &str) -> Option<(bool, String)> {
    let mut child = Command::new(std::env::current_exe().expect("path of the test binary"))
        .args(["--exact", test, "--include-ignored", "--nocapture"])
        .env(CHILD, "1")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("a child process");
    let (done, ended) = sync_channel(2);
    let (stdout, stderr) = (child.stdout.take().expect("piped"), child.stderr.take().expect("piped"));
    let pipes: [Box<dyn Read + Send>; 2] = [Box::new(stdout), Box::new(stderr)];
    for mut pipe in pipes {
        let done = done.clone();
        std::thread::spawn(move || {
            let mut bytes = Vec::new();
            let _ = pipe.read_to_end(&mut bytes);
            let _ = done.send(String::from_utf8_lossy(&bytes).into_owned());
        });
    }
    let mut output = String::new();
    for _ in 0..2 {
        match ended.recv_timeout(DEADLINE) {
            Ok(text) => output += &text,
            Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => {
                child.kill().expect("kill the child");
                child.wait().expect("wait for the child");
                return None;
            }
        }
    }
    Some((child.wait().expect("wait for the child").success(), output))
}
