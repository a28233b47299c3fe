//! Starting child processes and waiting for their exit.

#![allow(dead_code, reason = "some tests need only a part")]

use std::ffi::OsStr;
use std::io::Read;
use std::process::{Child, Command, ExitStatus, Output};
use std::time::{Duration, Instant};

/// Deadline for an exit. It is generous because the machine may be busy.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Returns a command with default signal dispositions. Under `nohup` or in a background job, a child would inherit ignored signals.
pub fn program(path: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("/usr/bin/env");
    command.arg("--default-signal").arg(path);
    command
}

/// Waits for a process to exit. Kills it and panics after the timeout.
#[expect(clippy::disallowed_methods, reason = "a poll with a deadline, in a process that does nothing else")]
pub fn end_of(child: &mut Child) -> ExitStatus {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(status) = child.try_wait().unwrap() {
            return status;
        }
        if Instant::now() > deadline {
            // Killing the process also unblocks the readers of its output.
            let _ = child.kill();
            let _ = child.wait();
            panic!("process {} did not exit within {TIMEOUT:?}", child.id());
        }
        std::thread::sleep(Duration::from_millis(5));
    }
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
