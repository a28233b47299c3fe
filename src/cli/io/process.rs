//! Child processes of `lock`, `elect` and `watch`, and signal handling.

use std::ffi::{OsStr, OsString};
use std::io::{IsTerminal as _, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process, kill_process_group, test_kill_process_group};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::signals::{is_ignored, is_in_foreground};
use crate::cli::CliError;

/// Interval for polling a process group, and the exit status if SIGCHLD is blocked.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time from the first signal to SIGKILL.
const GRACE: Duration = Duration::from_secs(5);

/// A child process, killed on drop.
pub(crate) struct Running {
    name: OsString,
    child: Child,
    ended: bool,
    /// The child leads its own process group, which includes its descendants.
    leads_group: bool,
}

/// The exit status of a child process.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ended(ExitStatus);

fn cannot_run(name: &OsStr, error: &std::io::Error) -> CliError {
    let name = name.to_string_lossy();
    CliError::Failed(match name.split_once(char::is_whitespace) {
        // A quoted command line can contain a password, so only the program is shown.
        Some((program, _)) => format!("cannot run {program}…: {error}: pass the command and its arguments as separate words"),
        None => format!("cannot run {name}: {error}"),
    })
}

/// Starts the command in a new process group, so that its descendants can be stopped too. At a terminal, the command stays in the
/// foreground group, which can read the terminal and receives Ctrl-C.
pub(crate) fn spawn(words: &[OsString], configure: impl FnOnce(&mut Command)) -> Result<Running, CliError> {
    let (name, args) = words.split_first().ok_or_else(|| CliError::usage("no command given after --"))?;
    let mut command = Command::new(name);
    configure(command.args(args));
    let leads_group = !std::io::stdin().is_terminal();
    if leads_group {
        command.process_group(0);
    }
    let child = command.spawn().map_err(|error| cannot_run(name, &error))?;
    Ok(Running {
        name: name.clone(),
        child,
        ended: false,
        leads_group,
    })
}

impl Running {
    /// Writes standard input in the background. The command is not required to read it.
    pub(crate) fn feed(mut self, input: Vec<u8>) -> Running {
        if let Some(mut stdin) = self.child.stdin.take() {
            std::thread::spawn(move || {
                let _ = stdin.write_all(&input);
            });
        }
        self
    }

    /// Waits for the process to exit. Cancel safe.
    pub(crate) async fn wait(&mut self) -> Result<Ended, CliError> {
        loop {
            // Subscribe before the check, so that no exit is missed.
            let exits = signal(SignalKind::child());
            match self.child.try_wait() {
                Ok(Some(status)) => {
                    self.ended = true;
                    return Ok(Ended(status));
                }
                Ok(None) => match exits {
                    Ok(mut exits) => drop(timeout(POLL_INTERVAL, exits.recv()).await),
                    Err(_) => sleep(POLL_INTERVAL).await,
                },
                Err(error) => return Err(CliError::Failed(format!("cannot wait for {}: {error}", self.name.display()))),
            }
        }
    }

    /// Sends SIGTERM, then SIGKILL after [`GRACE`]. Returns when the process has exited.
    pub(crate) async fn stop(&mut self) -> Result<Ended, CliError> {
        self.stop_with(SignalKind::terminate().as_raw_value()).await
    }

    /// Like [`Self::stop`], but sends signal `number` first. SIGTERM follows after half of the grace period, because the command may not
    /// exit on other signals.
    pub(crate) async fn stop_with(&mut self, number: i32) -> Result<Ended, CliError> {
        // The terminal already sent the signal to the foreground group. Many programs skip their cleanup on a second one.
        let is_from_terminal = [SignalKind::interrupt(), SignalKind::quit()]
            .map(|kind| kind.as_raw_value())
            .contains(&number);
        let has_it = is_from_terminal && !self.leads_group && is_in_foreground();
        if let Some(signal) = Signal::from_named_raw(number).filter(|_| !has_it) {
            self.signal(signal);
        }
        let begun = Instant::now();
        let deadline = begun + GRACE;
        let mut ended = timeout_at(begun + GRACE / 2, self.wait()).await;
        if ended.is_err() {
            if number != SignalKind::terminate().as_raw_value() {
                self.signal(Signal::TERM);
            }
            ended = timeout_at(deadline, self.wait()).await;
        }
        let ended = match ended {
            Ok(ended) => ended?,
            Err(_elapsed) => {
                self.signal(Signal::KILL);
                self.wait().await?
            }
        };
        self.stop_group(deadline).await;
        Ok(ended)
    }

    /// Waits for the remaining processes of the group, and kills them at the deadline.
    async fn stop_group(&self, deadline: Instant) {
        let Some(group) = self.pid().filter(|_| self.leads_group) else {
            return;
        };
        while test_kill_process_group(group).is_ok() {
            if Instant::now() >= deadline {
                let _ = kill_process_group(group, Signal::KILL);
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn pid(&self) -> Option<Pid> {
        i32::try_from(self.child.id()).ok().and_then(Pid::from_raw)
    }

    fn signal(&self, signal: Signal) {
        // The PID cannot be reused, because the child is not reaped until `ended` is set. The child may have exited already.
        if let Some(pid) = self.pid().filter(|_| !self.ended) {
            let _ = if self.leads_group {
                kill_process_group(pid, signal)
            } else {
                kill_process(pid, signal)
            };
        }
    }
}

/// Resolves to the signal number on SIGINT, SIGTERM, SIGQUIT or SIGHUP. The first poll disables the default action of these signals.
pub(crate) async fn interrupted() -> u8 {
    tokio::select! {
        number = arrival(SignalKind::interrupt()) => number,
        number = arrival(SignalKind::terminate()) => number,
        number = unless_ignored(SignalKind::quit()) => number,
        number = unless_ignored(SignalKind::hangup()) => number,
    }
}

/// Runs `work` until a signal arrives. The future is then dropped, which runs its cleanup.
pub(crate) async fn unless_interrupted<T>(work: impl Future<Output = Result<T, CliError>>) -> Result<T, CliError> {
    tokio::select! {
        // Install the signal handlers before the work starts.
        biased;
        number = interrupted() => Err(CliError::Interrupted(number)),
        done = work => done,
    }
}

async fn unless_ignored(kind: SignalKind) -> u8 {
    if is_ignored(kind) {
        return std::future::pending().await;
    }
    arrival(kind).await
}

/// Like [`interrupted`], but only for SIGINT.
pub(crate) async fn ctrl_c() -> u8 {
    arrival(SignalKind::interrupt()).await
}

async fn arrival(kind: SignalKind) -> u8 {
    // If no handler can be installed, the default action applies.
    let Ok(mut arrivals) = signal(kind) else {
        return std::future::pending().await;
    };
    arrivals.recv().await;
    u8::try_from(kind.as_raw_value()).unwrap_or(0)
}

impl Drop for Running {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
    }
}

impl Ended {
    /// Returns the exit code, or 128 plus the signal number if the process was killed.
    pub(crate) fn code(self) -> u8 {
        use std::os::unix::process::ExitStatusExt as _;
        let code = self.0.code().or_else(|| self.0.signal().map(|signal| 128 + signal));
        code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
    }

    /// Describes an unsuccessful exit.
    pub(crate) fn trouble(self) -> Option<String> {
        use std::os::unix::process::ExitStatusExt as _;
        match (self.0.code(), self.0.signal()) {
            (Some(0), _) => None,
            (Some(code), _) => Some(format!("failed with exit code {code}")),
            (None, signal) => Some(format!("was killed by signal {}", signal.unwrap_or(0))),
        }
    }
}
