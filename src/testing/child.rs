//! Runs disk engine tests in a child process with a timeout. Third-party engines can hang: the batches of the sled store can deadlock
//! sled 0.34.7, and RocksDB can loop on a corrupted manifest.

use std::io::{Read, Write};
use std::process::{Command, Stdio};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

/// Much longer than any engine test takes on a busy machine.
const DEADLINE: Duration = Duration::from_secs(240);
/// Three consecutive hangs of an optional engine indicate a bug in metcd.
const ATTEMPTS: usize = 3;
/// The modules whose tests are repeated after a hang. A hang of a default engine must fail its test.
const OPTIONAL_ENGINES: [&str; 4] = [
    "storage::wal::conformance::on_raft_engine::",
    "storage::wal::conformance::on_rocksdb::",
    "storage::store::conformance::sled::",
    "storage::store::conformance::rocksdb::",
];
const CHILD: &str = "METCD_TEST_CHILD";

/// Runs `body` of the named test (its path without the crate) in a child process. A failed assertion fails the test. Only a timeout of an
/// optional engine is repeated, and the summary of `scripts/test` lists each repetition.
pub(crate) fn run(test: &str, body: impl FnOnce()) {
    if std::env::var_os(CHILD).is_some() {
        return body();
    }
    // The test harness hides the output of `eprintln!` if the test passes.
    let Some((passed, output)) = with_repetitions(test, &mut std::io::stderr(), || attempted(test)) else {
        panic!("{test}: timed out after {} s", DEADLINE.as_secs());
    };
    assert!(
        passed && output.contains("1 passed"),
        "{test} failed in the child process:\n{output}"
    );
}

/// Returns the first result of `attempt`, or `None` if each permitted attempt timed out.
fn with_repetitions<T>(test: &str, notices: &mut impl Write, mut attempt: impl FnMut() -> Option<T>) -> Option<T> {
    let is_optional = OPTIONAL_ENGINES.iter().any(|module| test.starts_with(module));
    let attempts = if is_optional { ATTEMPTS } else { 1 };
    for number in 1..attempts {
        if let Some(result) = attempt() {
            return Some(result);
        }
        // One write keeps the line whole. The harness can have left its own line unfinished.
        let notice = format!("\n!!! REPEATED: {test} timed out in attempt {number} of {attempts}\n");
        notices.write_all(notice.as_bytes()).expect("write the notice");
    }
    attempt()
}

/// Returns whether the child passed, and its output. Returns `None` on timeout.
fn attempted(test: &str) -> Option<(bool, String)> {
    let mut child = Command::new(std::env::current_exe().expect("path of the test binary"))
        .args(["--exact", test, "--nocapture"])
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of attempts and of notices for a test that always hangs.
    fn hang(test: &str) -> (usize, usize) {
        let (mut attempts, mut notices) = (0, Vec::new());
        let result = with_repetitions(test, &mut notices, || {
            attempts += 1;
            None::<()>
        });
        assert_eq!(result, None);
        let notices = String::from_utf8(notices).unwrap();
        (attempts, notices.lines().filter(|line| line.starts_with("!!! REPEATED: ")).count())
    }

    #[test]
    fn only_optional_engines_are_repeated_and_never_silently() {
        assert_eq!(hang("storage::wal::conformance::on_sled::stats_count_bytes"), (1, 0));
        assert_eq!(hang("storage::store::conformance::memory::put_get_and_delete_work"), (1, 0));
        assert_eq!(hang("storage::store::conformance::sled::put_get_and_delete_work"), (3, 2));
    }
}
