//! Child processes of all commands, and signal handling.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io::{IsTerminal as _, Write as _};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use metcd_storage::linux;
use parking_lot::Mutex;
use rustix::process::{Signal, WaitOptions};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

use super::family::{Family, GRACE, POLL_INTERVAL};
use super::signals::{can_be_blocked, has_controlling_terminal, is_ignored, is_in_foreground};
use crate::cli::CliError;

/// The PID and the exit status of each [`Running`]. Any of them can reap the process of another.
static CHILDREN: Mutex<BTreeMap<i32, Option<Ended>>> = Mutex::new(BTreeMap::new());

/// A child process, killed on drop.
pub(crate) struct Running {
    name: OsString,
    child: Child,
    family: Family,
}

/// The exit status of a child process.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ended(ExitStatus);

pub(crate) fn cannot_run(name: &OsStr, error: &std::io::Error) -> CliError {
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
    Running::start(&mut command, !std::io::stdin().is_terminal())
}

/// Starts a shell command next to the main command. It never uses the terminal, and the orphans of the main command are not its own.
pub(crate) fn spawn_aside(script: &OsStr) -> Result<Running, CliError> {
    let mut shell = Command::new("/bin/sh");
    let mut running = Running::start(shell.arg("-c").arg(script).stdin(Stdio::null()).stdout(Stdio::null()), true)?;
    running.family.starter = None;
    Ok(running)
}

impl Running {
    fn start(command: &mut Command, leads_group: bool) -> Result<Running, CliError> {
        if leads_group {
            command.process_group(0);
        }
        let child = command.spawn().map_err(|error| cannot_run(command.get_program(), &error))?;
        let family = Family::of(child.id(), leads_group);
        CHILDREN.lock().insert(family.pid, None);
        let name = command.get_program().to_owned();
        Ok(Running { name, child, family })
    }

    fn ended(&self) -> Option<Ended> {
        CHILDREN.lock().get(&self.family.pid).copied().flatten()
    }

    /// Writes standard input in the background. The command is not required to read it.
    pub(crate) fn feed(mut self, input: Vec<u8>) -> Running {
        if let Some(mut stdin) = self.child.stdin.take() {
            std::thread::spawn(move || {
                let _ = stdin.write_all(&input);
            });
        }
        self
    }

    pub(crate) fn family(&self) -> &Family {
        &self.family
    }

    /// Waits for the process to exit. Also reaps all other children, such as adopted orphans. Cancel safe.
    pub(crate) async fn wait(&mut self) -> Result<Ended, CliError> {
        loop {
            if let Some(ended) = self.ended() {
                return Ok(ended);
            }
            // Subscribe before the check, so that no exit is missed.
            let exits = signal(SignalKind::child());
            match rustix::process::wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) => {
                    if let Some(slot @ None) = CHILDREN.lock().get_mut(&pid.as_raw_nonzero().get()) {
                        *slot = Some(Ended(ExitStatus::from_raw(status.as_raw())));
                    }
                }
                Ok(None) => match exits {
                    Ok(mut exits) if can_be_blocked(SignalKind::child()) => drop(timeout(POLL_INTERVAL, exits.recv()).await),
                    Ok(mut exits) => drop(exits.recv().await),
                    Err(_) => sleep(POLL_INTERVAL).await,
                },
                Err(error) => return Err(CliError::Failed(format!("cannot wait for {}: {error}", self.name.display()))),
            }
        }
    }

    /// Stops the command and its descendants, starting with SIGTERM.
    pub(crate) async fn stop(&mut self) -> Result<Ended, CliError> {
        self.stop_with(Signal::TERM.as_raw(), GRACE, || false).await
    }

    /// Like [`Self::stop`], but starts with signal `number`. See [`Family::stop`].
    pub(crate) async fn stop_with(&mut self, number: i32, grace: Duration, is_overdue: impl Fn() -> bool) -> Result<Ended, CliError> {
        let mut first = Signal::from_named_raw(number);
        // The terminal already sent the signal to the foreground group. Many programs skip their cleanup on a second one.
        if matches!(first, Some(Signal::INT | Signal::QUIT)) && !self.family.leads_group && is_in_foreground() {
            first = None;
        }
        let stopped = self.family.clone().stop(first, grace, is_overdue);
        tokio::join!(stopped, self.wait()).1
    }
}

/// Makes this process the parent of orphaned descendants, so that it can still find and stop them.
pub(crate) fn adopt_orphans() {
    // After `sidecar & exec metcd lock`, the orphans of the sidecar could not be told from those of the command.
    let has_children = rustix::process::wait(WaitOptions::NOHANG).is_ok();
    if has_children {
        return;
    }
    // After a failure, only the orphans in the process group of the command are found.
    linux::become_subreaper();
}

/// Resolves to the signal number on SIGINT, SIGTERM, SIGQUIT or SIGHUP. The first poll disables the default action of these signals.
pub(crate) async fn interrupted() -> u8 {
    tokio::select! {
        // SIGHUP must not hide a simultaneous signal, because a caller can continue after it.
        biased;
        number = arrival(SignalKind::interrupt()) => number,
        number = arrival(SignalKind::terminate()) => number,
        number = unless_ignored(SignalKind::quit()) => number,
        number = unless_ignored(SignalKind::hangup()) => number,
    }
}

/// Resolves to the signal that ends a command. `first` is [`interrupted`]. SIGHUP only calls `hang_up`, so that the command can reload.
pub(crate) async fn termination(first: impl Future<Output = u8>, hang_up: impl Fn()) -> u8 {
    let had_terminal = has_controlling_terminal();
    let mut number = first.await;
    while i32::from(number) == Signal::HUP.as_raw() {
        hang_up();
        number = tokio::select! {
            number = interrupted() => number,
            // Otherwise, a command that survives SIGHUP would keep running without its user.
            true = is_terminal_closed_after(GRACE / 2), if had_terminal => u8::try_from(Signal::TERM.as_raw()).unwrap_or(0),
        };
    }
    number
}

/// Returns whether the terminal is closed after a delay. A shell sends SIGHUP before its exit, and the command needs time to handle it.
async fn is_terminal_closed_after(delay: Duration) -> bool {
    sleep(delay).await;
    !has_controlling_terminal()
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
        if CHILDREN.lock().remove(&self.family.pid).flatten().is_none() {
            self.family.clone().kill();
        }
    }
}

impl Ended {
    /// Returns the exit code, or 128 plus the signal number if the process was killed.
    pub(crate) fn code(self) -> u8 {
        let code = self.0.code().or_else(|| self.0.signal().map(|signal| 128 + signal));
        code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
    }

    pub(crate) fn is_by_signal(self) -> bool {
        self.0.signal().is_some()
    }

    /// Returns the result with which this process passes on the exit code.
    pub(crate) fn passed_on(self) -> Result<(), CliError> {
        let Some(trouble) = self.trouble() else { return Ok(()) };
        Err(CliError::Command {
            code: self.code(),
            trouble: format!("the command {trouble}"),
        })
    }

    /// Describes an unsuccessful exit.
    pub(crate) fn trouble(self) -> Option<String> {
        match (self.0.code(), self.0.signal()) {
            (Some(0), _) => None,
            (Some(code), _) => Some(format!("failed with exit code {code}")),
            (None, signal) => Some(format!("was killed by signal {}", signal.unwrap_or(0))),
        }
    }
}
