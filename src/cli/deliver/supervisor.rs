//! The child process of `run --restart` and `register`.

use std::cell::RefCell;
use std::ffi::OsString;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;

use crate::cli::CliError;
use crate::cli::io::family::Family;
use crate::cli::io::process::{Ended, Running, adopt_orphans, interrupted, spawn, termination};
use crate::cli::io::watchdog::Watchdog;

pub(super) const SIGNALS: &str = "Signals are forwarded, and the program and its descendants are stopped, as by `metcd lock`. They are also stopped if \
     metcd is killed. If the program exits, metcd exits with the same code.";

/// The reason why the supervision ends.
pub(super) enum End {
    Signal(u8),
    Exit(Ended),
    Error(CliError),
}

/// Starts one program at a time.
pub(super) struct Supervisor {
    grace: Duration,
    watchdog: Option<Watchdog>,
    current: RefCell<Option<Family>>,
}

impl Supervisor {
    /// Must precede all other child processes, or orphans are not adopted.
    pub(super) fn new(grace: Duration) -> Supervisor {
        adopt_orphans();
        let (watchdog, current) = (Watchdog::start(), RefCell::default());
        Supervisor { grace, watchdog, current }
    }

    /// Resolves to the signal that ends the program. Its first poll must precede the start, so that a signal cannot orphan the program.
    pub(super) async fn termination(&self) -> u8 {
        termination(interrupted(), || self.current.borrow().iter().for_each(Family::hang_up)).await
    }

    pub(super) fn start(&self, words: &[OsString], configure: impl FnOnce(&mut Command)) -> Result<Running, CliError> {
        let running = spawn(words, configure)?;
        self.watchdog.iter().for_each(|watchdog| watchdog.guard(running.family()));
        self.current.replace(Some(running.family().clone()));
        Ok(running)
    }

    pub(super) async fn stop(&self, running: &mut Running) -> Result<Ended, CliError> {
        running.stop_with(Signal::TERM.as_raw(), self.grace, || false).await
    }

    /// Stops the program, and returns the result of metcd.
    pub(super) async fn finish(&self, mut running: Running, end: End) -> Result<(), CliError> {
        match end {
            End::Signal(number) => running.stop_with(number.into(), self.grace, || false).await?.passed_on(),
            // A program that completes may have started a service on purpose.
            End::Exit(ended) if !ended.is_by_signal() => ended.passed_on(),
            End::Exit(_) => self.stop(&mut running).await?.passed_on(),
            End::Error(error) => self.stop(&mut running).await.and(Err(error)),
        }
    }
}
