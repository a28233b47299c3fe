//! The child process of `run --restart` and `register`.

use std::cell::RefCell;
use std::ffi::OsString;
use std::process::Command;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{FutureExt as _, LocalBoxFuture};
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
    current: Rc<RefCell<Option<Family>>>,
    termination: LocalBoxFuture<'static, u8>,
}

impl Supervisor {
    /// Must precede all other child processes, or orphans are not adopted.
    pub(super) fn new(grace: Duration) -> Supervisor {
        adopt_orphans();
        let current = Rc::new(RefCell::new(None));
        let family = Rc::clone(&current);
        Supervisor {
            grace,
            watchdog: Watchdog::start(),
            current,
            termination: termination(interrupted(), move || family.borrow().iter().for_each(Family::hang_up)).boxed_local(),
        }
    }

    pub(super) fn start(&mut self, words: &[OsString], configure: impl FnOnce(&mut Command)) -> Result<Running, CliError> {
        // The first poll installs the handlers, so that a signal cannot orphan the program.
        if let Some(number) = self.termination.as_mut().now_or_never() {
            return Err(CliError::Interrupted(number));
        }
        let running = spawn(words, configure)?;
        self.watchdog.iter().for_each(|watchdog| watchdog.guard(running.family()));
        self.current.replace(Some(running.family().clone()));
        Ok(running)
    }

    /// Waits for a signal or for the exit of the program. Cancel safe.
    pub(super) async fn end(&mut self, running: &mut Running) -> End {
        tokio::select! {
            biased;
            number = &mut self.termination => End::Signal(number),
            ended = running.wait() => ended.map_or_else(End::Error, End::Exit),
        }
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
