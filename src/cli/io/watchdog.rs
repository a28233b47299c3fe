//! A second process that stops a command if metcd is killed, and the command of a lock also if metcd is paused.
//!
//! It reads one JSON line per renewal from a pipe, and `null` when the command has ended. The end of the pipe means that metcd has exited.

use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use rustix::fs::{OFlags, fcntl_setfl};
use rustix::process::Signal;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::family::{Family, GRACE, POLL_INTERVAL};
use super::output::warn;
use crate::cli::CliError;

/// The only argument of the watchdog process.
pub(crate) const ARGUMENT: &str = "--lock-watchdog";

#[derive(Serialize, Deserialize)]
struct Order {
    family: Family,
    /// A value of [`clock`], so that a late delivery does not postpone it.
    kill_at: Duration,
}

/// The pipe to a watchdog, which exits on drop.
pub(crate) struct Watchdog(io::PipeWriter);

impl Watchdog {
    /// Starts a watchdog, or prints a warning.
    pub(crate) fn start() -> Option<Watchdog> {
        let effect = "if metcd is killed, the command keeps running";
        let report = |error: &io::Error| warn(&format!("warning: cannot start the watchdog ({error}): {effect}"));
        Watchdog::spawn().inspect_err(report).ok()
    }

    fn spawn() -> io::Result<Watchdog> {
        // This link also works after an upgrade has replaced the program.
        let mut program = PathBuf::from("/proc/self/exe");
        if !program.exists() {
            program = std::env::current_exe()?;
        }
        let (reader, writer) = io::pipe()?;
        // A paused watchdog must not block the renewals.
        fcntl_setfl(&writer, OFlags::NONBLOCK)?;
        let mut command = Command::new(program);
        command.arg(ARGUMENT).stdin(reader).stdout(Stdio::null()).stderr(Stdio::null());
        // Signals for the process group of metcd must not reach it.
        command.process_group(0).spawn()?;
        Ok(Watchdog(writer))
    }

    /// Sets the time at which the command is killed.
    pub(crate) fn arm(&self, family: &Family, kill_at: Instant) {
        self.send(Some(Order {
            family: family.clone(),
            kill_at: clock() + kill_at.saturating_duration_since(Instant::now()),
        }));
    }

    /// Stops the command only if metcd is killed.
    pub(crate) fn guard(&self, family: &Family) {
        let (family, kill_at) = (family.clone(), Duration::MAX);
        self.send(Some(Order { family, kill_at }));
    }

    fn send(&self, order: Option<Order>) {
        let line = serde_json::to_string(&order).unwrap_or_default() + "\n";
        // Without its watchdog, metcd still stops the command itself.
        let _ = (&self.0).write_all(line.as_bytes());
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.send(None);
    }
}

/// Returns the monotonic time that all processes share.
fn clock() -> Duration {
    clock_gettime(ClockId::Monotonic).try_into().unwrap_or_default()
}

/// Runs the watchdog process.
pub(crate) fn run(runtime: &tokio::runtime::Runtime) -> Result<(), CliError> {
    // The reader blocks while the channel is full.
    let (sender, lines) = mpsc::sync_channel(16);
    std::thread::spawn(move || io::stdin().lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
    let mut line = lines.recv().map_err(CliError::failed)?;
    while let Some(Order { family, kill_at }) = serde_json::from_str(&line).map_err(CliError::failed)? {
        // After a slow start of this process, an expired order can have a successor in the pipe.
        let Ok(next) = lines.recv_timeout(kill_at.saturating_sub(clock()).max(POLL_INTERVAL)) else {
            // An overdue command must not get the chance to report a success.
            let first = if clock() < kill_at { Some(Signal::TERM) } else { None };
            runtime.block_on(family.stop(first, GRACE, || clock() >= kill_at));
            break;
        };
        line = next;
    }
    Ok(())
}
