//! Inherited signal dispositions and the terminal of the process.

use std::io::{IsTerminal as _, stderr, stdin, stdout};
use std::process::Command;

use tokio::signal::unix::SignalKind;

/// Returns whether the signal is ignored, as SIGHUP is under `nohup`. Installing a handler overrides that. Returns false if unknown.
pub(crate) fn is_ignored(kind: SignalKind) -> bool {
    match std::fs::read_to_string("/proc/self/status") {
        Ok(status) => holds(&status, "SigIgn:", kind),
        Err(_) => kind == SignalKind::hangup() && child_ignores_hangup(),
    }
}

/// Returns whether the signal is blocked, so that its handler never runs. Returns true if unknown.
pub(super) fn can_be_blocked(kind: SignalKind) -> bool {
    std::fs::read_to_string("/proc/self/status").map_or(true, |status| holds(&status, "SigBlk:", kind))
}

/// Replaces `sigaction`, which needs unsafe code: a child inherits ignored signals. Shells treat SIGINT and SIGQUIT specially.
fn child_ignores_hangup() -> bool {
    let output = Command::new("/bin/sh").args(["-c", "kill -HUP $$"]).env_clear().output();
    output.is_ok_and(|output| output.status.success())
}

fn holds(status: &str, field: &str, kind: SignalKind) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix(field));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
    let bit = u32::try_from(kind.as_raw_value() - 1).unwrap_or(u32::MAX);
    mask.checked_shr(bit).is_some_and(|rest| rest & 1 == 1)
}

/// Returns whether the process has a controlling terminal and a standard stream that is a terminal.
pub(crate) fn has_terminal() -> bool {
    (stdin().is_terminal() || stdout().is_terminal() || stderr().is_terminal()) && has_controlling_terminal()
}

/// Returns whether the process has a controlling terminal. It loses the terminal when that is closed.
pub(crate) fn has_controlling_terminal() -> bool {
    std::fs::File::open("/dev/tty").is_ok()
}

/// Returns whether this process is in the foreground process group of its terminal. Returns false if unknown.
pub(crate) fn is_in_foreground() -> bool {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    owns_terminal(&stat)
}

fn owns_terminal(stat: &str) -> bool {
    // The preceding process name can contain parentheses.
    let mut fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    let group = fields.nth(2);
    let of_terminal = fields.nth(2);
    group.is_some() && group == of_terminal
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mask_has_a_bit_for_each_signal() {
        let status = "Name:\tmetcd\nSigBlk:\tffffffffffffffff\nSigIgn:\t0000000000000001\nSigCgt:\t0000000000000000\n";
        assert!(holds(status, "SigIgn:", SignalKind::hangup()));
        assert!(holds(status, "SigBlk:", SignalKind::child()));
        assert!(!holds(status, "SigIgn:", SignalKind::interrupt()));
        assert!(!holds("", "SigIgn:", SignalKind::hangup()));
    }

    #[test]
    fn detects_the_foreground_process_group() {
        assert!(owns_terminal("100 (a ) b) S 99 100 99 34816 100 4194304 1"));
        assert!(!owns_terminal("100 (metcd) S 99 100 99 34816 99 4194304 1"));
        assert!(!owns_terminal("100 (metcd) S 99 100 99 0 -1 4194304 1"));
        assert!(!owns_terminal(""));
    }
}
