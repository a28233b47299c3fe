//! A command and its descendants.
//!
//! A process group is not sufficient: a command at a terminal has none of its own, and programs such as `timeout` create further ones.
//! Without `/proc`, only the command and its group are known.

use std::collections::BTreeSet;
use std::time::Duration;

use rustix::process::{Pid, Signal, getpid, kill_process, kill_process_group, test_kill_process, test_kill_process_group};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

/// Interval for polling processes.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Default time from the first signal to SIGKILL.
pub(crate) const GRACE: Duration = Duration::from_secs(5);

/// Identifies a process even if its PID is reused. Ordered by creation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct ProcessId {
    start_ticks: u64,
    pid: i32,
}

struct Process {
    id: ProcessId,
    parent: i32,
    group: i32,
    has_exited: bool,
}

impl Process {
    fn read(name: &str) -> Option<Process> {
        let stat = std::fs::read(format!("/proc/{name}/stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        // The preceding process name can contain parentheses.
        let fields: Vec<&str> = stat.rsplit(')').next()?.split_whitespace().collect();
        Some(Process {
            id: ProcessId {
                start_ticks: fields.get(19)?.parse().ok()?,
                pid: stat.split(' ').next()?.parse().ok()?,
            },
            parent: fields.get(1)?.parse().ok()?,
            group: fields.get(2)?.parse().ok()?,
            // The state is that of the first thread.
            has_exited: *fields.first()? == "Z" && *fields.get(17)? == "1",
        })
    }

    fn running() -> Vec<Process> {
        let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        let all = names
            .filter(|name| name.parse::<u32>().is_ok())
            .filter_map(|name| Process::read(&name));
        all.filter(|process| !process.has_exited).collect()
    }

    /// Returns whether the signal was sent.
    fn signal(&self, signal: Signal) -> bool {
        Pid::from_raw(self.id.pid).is_some_and(|pid| kill_process(pid, signal).is_ok())
    }
}

/// The processes of one command.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Family {
    pub(super) pid: i32,
    /// The command leads its own process group.
    pub(super) leads_group: bool,
    /// The process that has started the command. It can adopt orphans. `None` if those belong to another command.
    pub(super) starter: Option<i32>,
    /// The processes seen so far, starting with the command. Empty without `/proc`.
    known: BTreeSet<ProcessId>,
}

impl Family {
    /// `pid` is a child of this process that has not been reaped.
    pub(super) fn of(pid: u32, leads_group: bool) -> Family {
        let starter = getpid().as_raw_nonzero().get();
        let mut known = BTreeSet::new();
        // `/proc` can belong to another PID namespace.
        if Process::read("self").is_some_and(|own| own.id.pid == starter) {
            known.extend(Process::read(&pid.to_string()).map(|command| command.id));
        }
        Family {
            pid: pid.cast_signed(),
            leads_group,
            starter: Some(starter),
            known,
        }
    }

    /// Sends `first`, then SIGTERM after half of `grace`, because the command may not exit on other signals. SIGKILL follows after
    /// `grace`, or as soon as `is_overdue` is true. Returns when all processes have exited.
    pub(super) async fn stop(mut self, first: Option<Signal>, grace: Duration, is_overdue: impl Fn() -> bool) {
        let begun = Instant::now();
        // The exit of a process hides the origin of its children.
        let mut members = self.members();
        if let Some(signal) = first {
            self.signal(signal);
        }
        let mut is_terminated = first == Some(Signal::TERM);
        let mut has_command = true;
        while begun.elapsed() < grace && !is_overdue() {
            if members.is_empty() && !self.has_unlisted_process() {
                return;
            }
            if !is_terminated && begun.elapsed() >= grace / 2 {
                is_terminated = true;
                self.signal(Signal::TERM);
            }
            // A running command can forward the signal, and many programs skip their cleanup on a second one.
            if has_command && is_terminated && members.iter().all(|member| member.id.pid != self.pid) {
                has_command = false;
                for member in members.iter().filter(|member| member.group != self.pid) {
                    member.signal(Signal::TERM);
                }
            }
            sleep(POLL_INTERVAL).await;
            members = self.members();
        }
        self.signal(Signal::KILL);
        // A process can fork between the listing and the signal.
        while self.members().iter().filter(|member| member.signal(Signal::KILL)).count() > 0 {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends SIGKILL to all processes, without waiting for their exit.
    pub(crate) fn kill(mut self) {
        let members = self.members();
        self.signal(Signal::KILL);
        for member in members {
            member.signal(Signal::KILL);
        }
    }

    /// Sends SIGHUP only to the command. A server that reloads on this signal can have workers that exit on it.
    pub(crate) fn hang_up(&self) {
        if let Some(pid) = Pid::from_raw(self.pid)
            && !self.is_pid_reused()
        {
            // The command may have exited already.
            let _ = kill_process(pid, Signal::HUP);
        }
    }

    /// Sends a signal to the command, and to its process group if it has one.
    pub(crate) fn signal(&self, signal: Signal) {
        let Some(pid) = Pid::from_raw(self.pid) else { return };
        if self.is_pid_reused() {
            return;
        }
        // The processes may have exited already.
        let _ = if self.leads_group {
            kill_process_group(pid, signal)
        } else {
            kill_process(pid, signal)
        };
    }

    fn is_pid_reused(&self) -> bool {
        !self.known.is_empty() && Process::read(&self.pid.to_string()).is_some_and(|process| !self.known.contains(&process.id))
    }

    /// Returns whether the command or its group is running on a system without `/proc`.
    fn has_unlisted_process(&self) -> bool {
        let test = if self.leads_group {
            test_kill_process_group
        } else {
            test_kill_process
        };
        self.known.is_empty() && Pid::from_raw(self.pid).is_some_and(|pid| test(pid).is_ok())
    }

    /// Returns the running processes, and remembers them.
    fn members(&mut self) -> Vec<Process> {
        let Some(&command) = self.known.first() else { return Vec::new() };
        let has_group = !self.is_pid_reused();
        let mut processes = Process::running();
        // The starter can have older children, such as the reader of its output.
        processes.retain(|process| process.id >= command);
        processes.sort_unstable_by_key(|process| process.id);
        let mut parents = BTreeSet::from_iter(self.starter);
        processes.retain(|process| {
            let is_member = self.known.contains(&process.id) || parents.contains(&process.parent) || has_group && process.group == self.pid;
            if is_member {
                parents.insert(process.id.pid);
                self.known.insert(process.id);
            }
            is_member
        });
        processes
    }
}
